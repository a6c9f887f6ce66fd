"""The forms in which bash, dash and BusyBox print a value: `set -x`, `echo $K`, `printf %q`, `declare -p` and `set`.

Each form lacks its outer quotes, because the value may be part of a longer word.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

__all__ = ["echoed_forms", "quoted_forms"]

# The letter that follows the backslash for each of these characters in bash's $'...' quoting.
_ESCAPES: Final = dict(zip("\a\b\x1b\f\n\r\t\v\\'", "abEfnrtv\\'", strict=True))
_ECHO_LETTERS: Final = dict(zip(b"abefnrtv\\", b"\a\b\x1b\f\n\r\t\v\\", strict=True))
# An escape of dash's `echo`: an octal number (group 1), a letter (group 2), or \c, which drops the rest.
_ECHO_ESCAPE: Final = re.compile(rb"\\(?:0?([0-7]{1,3})|([abefnrtv\\])|c.*)", re.DOTALL)
_BLANKS: Final = re.compile(rb"[ \t\n]+")
# A character that makes bash quote a word.
_BASH_SPECIAL: Final = rb"""[ \t\n'"\\|&;()<>!{}*\[?\]^$`]|(?<=[=:])~"""
# A word that BusyBox prints without quotes.
_BUSYBOX_BARE: Final = re.compile(rb"[\w%+,./:@-]+")
# The Unicode categories that bash prints as octal escapes.
_UNPRINTABLE: Final = frozenset({"Cc", "Cs", "Cn", "Zl", "Zp"})


def echoed_forms(value: bytes) -> set[bytes]:
    """Return the value as it is, split into words, and with the escapes that the `echo` of dash interprets."""
    plain = {value, value.strip(), b" ".join(_words(value))}
    return plain | {_ECHO_ESCAPE.sub(_unescaped, form) for form in plain}


def quoted_forms(value: bytes) -> set[bytes]:
    """Return the value as the shells quote it, with and without a UTF-8 locale."""
    forms = {value}
    for encoding in ("ascii", "utf-8"):
        text = value.decode(encoding, "surrogateescape")
        forms.add(_dollar_quoted(text))
        # bash traces a quoted pattern, as in [[ $given == "$K" ]], with a backslash before each character.
        forms.add(("\\" + "\\".join(text)).encode(encoding, "surrogateescape"))
        # bash traces an unquoted $K word by word.
        forms.add(_without_outer_quotes(b" ".join(_bash_word(word, encoding) for word in _words(value))))
    # `printf %q` puts a backslash before each special character.
    forms.add(re.sub(_BASH_SPECIAL + b"|,", rb"\\\g<0>", value))
    # `declare -p` escapes what is special inside double quotes.
    forms.add(re.sub(rb'[$`"\\]', rb"\\\g<0>", value))
    forms.add(_without_outer_quotes(_ash_quoted(value)))
    busybox_words = [word if _BUSYBOX_BARE.fullmatch(word) else _ash_quoted(word) for word in _words(value)]
    forms.add(_without_outer_quotes(b" ".join(busybox_words)))
    # Under `set -x`, what `printf %q` has quoted is quoted again.
    return forms | {form.replace(b"'", rb"'\''") for form in forms}


def _words(value: bytes) -> list[bytes]:
    return [word for word in _BLANKS.split(value) if word]


def _unescaped(escape: re.Match[bytes]) -> bytes:
    if escape[1]:
        return bytes([int(escape[1], 8) & 0xFF])
    return bytes([_ECHO_LETTERS[escape[2][0]]]) if escape[2] else b""


def _without_outer_quotes(quoted: bytes) -> bytes:
    return quoted.removeprefix(b"$'").removeprefix(b"'").removesuffix(b"'")


def _ash_quoted(value: bytes) -> bytes:
    """Quote as dash and BusyBox do: in single quotes, with each run of single quotes in double quotes."""
    quoted = b"'" + re.sub(rb"'+", rb"""'"\g<0>"'""", value)
    return quoted[:-1] if value.endswith(b"'") else quoted + b"'"


def _dollar_quoted(text: str) -> bytes:
    """Return the text as it stands inside bash's $'...' quotes."""

    def escaped(letter: str) -> str:
        if letter in _ESCAPES:
            return "\\" + _ESCAPES[letter]
        if unicodedata.category(letter) in _UNPRINTABLE:
            return "".join(f"\\{byte:03o}" for byte in letter.encode(errors="surrogateescape"))
        return letter

    return "".join(map(escaped, text)).encode()


def _bash_word(word: bytes, encoding: str) -> bytes:
    """Return one word as bash prints it under `set -x`."""
    if word == b"'":
        return rb"\'"
    if re.search(_BASH_SPECIAL + b"|^[~#]", word):
        return b"'" + word.replace(b"'", rb"'\''") + b"'"
    quoted = _dollar_quoted(word.decode(encoding, "surrogateescape"))
    return word if quoted == word else b"$'" + quoted + b"'"
