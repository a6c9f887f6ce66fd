"""Read public SSH keys as people paste and save them.

A text that is given by mistake may be a private key, so no error quotes it.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from collections import deque
from typing import Final, NamedTuple

from bettercompute.protocol.limits import MAX_SENTENCE_CHARS
from bettercompute.text.quoting import printable

__all__: list[str] = []

# The last pattern is `openssh-key-v1` in base64, which begins a key that was copied without its first line.
_PRIVATE: Final = re.compile(r"BEGIN [A-Z0-9 ]*PRIVATE KEY|(PuTTY-User-Key-File|Private-Lines:)|b3BlbnNzaC1rZXktdjE")
_TYPE: Final = r"(?:ssh|ecdsa|sk)-[a-z0-9@.-]{1,60}"
# In `authorized_keys`, options such as `from="..."` may stand before the type.
_FLAG: Final = r"restrict|cert-authority|pty|user-rc|no-[a-z0-9-]+|[a-z0-9]+-(forwarding|required)"
_BEGINS_KEY: Final = re.compile(rf'{_TYPE}( |$)|(?i:({_FLAG})[ ,]|[a-z-]+=")')
# The groups are the key's type and its data in base64.
_KEY: Final = re.compile(rf"(?:^| )({_TYPE}) ([A-Za-z0-9+/=]+)(?= |$)")
# The groups are everything up to and including the type, and the rest of the line.
_WRAPPED: Final = re.compile(rf"((?:.* )?{_TYPE})(?: (.*))?")
_RFC_4716_BEGIN: Final = "---- BEGIN SSH2 PUBLIC KEY ----"
_RFC_4716_END: Final = "---- END SSH2 PUBLIC KEY ----"
_LENGTH_BYTES: Final = 4
# How many fields a key has, its type included, by the type's prefix. Any other has at least two.
_FIELD_COUNTS: Final = {"ssh-rsa": 3, "ecdsa-sha2-": 3, "sk-ssh-ed25519": 3, "sk-ecdsa-": 4, "ssh-dss": 5}

# The lines that are still unread, each as its line number and its text.
_Lines = deque[tuple[int, str]]


class PublicKey(NamedTuple):
    """The parts of a line of `authorized_keys`."""

    type: str
    data: bytes
    comment: str

    @property
    def fingerprint(self) -> str:
        """Return what `ssh-keygen -l` prints."""
        return "SHA256:" + base64.b64encode(hashlib.sha256(self.data).digest()).decode().rstrip("=")

    @property
    def is_certificate(self) -> bool:
        """Return whether it is a signed key, as in a file `-cert.pub`."""
        return "-cert-" in self.type


def parse_key_line(line: str) -> PublicKey | None:
    """Return the key of a line. Its framing (RFC 4253, 6.6) is checked, which detects a truncated key."""
    found = _KEY.search(line) if len(line) <= MAX_SENTENCE_CHARS else None
    if found is None:
        return None
    try:
        key = PublicKey(found[1], base64.b64decode(found[2], validate=True), line[found.end() :].strip())
    except binascii.Error:
        return None
    if not key.data.startswith(len(key.type).to_bytes(_LENGTH_BYTES) + key.type.encode()):
        return None
    # A key has data after its type. A certificate's fields cannot be counted, because some have no length prefix.
    return key if key.is_certificate or _count_fields(key.data) > 1 else None


def looks_like_key(text: str) -> bool:
    """Return whether a text is a public or a private key, and not the name of a file."""
    return bool("\n" in text or _PRIVATE.search(text) or re.match(rf"\s*{_TYPE}\s", text))


def parse(text: str, *, never: str = "sent") -> list[str]:
    """Return the public keys in a text as lines of `authorized_keys`. Raises `ValueError` with the cause and the fix.

    `never` is the verb in the error for a private key: "it was not sent".
    """
    if private := _PRIVATE.search(text):
        is_putty_file = bool(private[1])
        fix = (
            'open it in PuTTYgen, and give the file that "Save public key" writes'
            if is_putty_file
            else "give its .pub file, which `ssh-keygen -y -f KEY > KEY.pub` writes"
        )
        raise ValueError(f"this is a private key, and it was not {never}: {fix}")
    if re.search("BEGIN (RSA )?PUBLIC KEY", text):
        raise ValueError("this key is in the PEM format: convert it with `ssh-keygen -i -m PKCS8 -f FILE`")
    # `printable` also drops byte-order marks, which stand in the middle of files that were joined with `cat`.
    numbered = enumerate(map(printable, re.split(r"\r\n?|\n", text)), start=1)
    lines = deque((line_number, line) for line_number, line in numbered if line)
    keys: list[str] = []
    while lines:
        line_number, line = lines.popleft()
        if line == _RFC_4716_BEGIN:
            keys.append(_rfc_4716_key(lines, line_number))
        elif _BEGINS_KEY.match(line):
            keys.append(line if _has_complete_key(line) else _join_wrapped_key(line, lines, line_number))
        elif not line.startswith("#"):
            raise ValueError(f"line {line_number} {_why_no_key(line)}")
    if not keys:
        raise ValueError(
            "there is no key in it: `ssh-keygen -t ed25519` makes one, and its .pub file is the one to give"
        )
    return keys


def _count_fields(data: bytes) -> int:
    """Return the number of length-prefixed fields in a key's data, or 0 if the last field is cut off."""
    position, fields = 0, 0
    while position < len(data):
        position += _LENGTH_BYTES + int.from_bytes(data[position : position + _LENGTH_BYTES])
        fields += 1
    return fields if position == len(data) else 0


def _has_complete_key(line: str) -> bool:
    """Return whether a line has a complete key, also detecting a cut between two fields.

    `parse_key_line` must stay more lenient, because keys in stored specs must remain valid.
    """
    if (key := parse_key_line(line)) is None:
        return False
    needed = max((count for start, count in _FIELD_COUNTS.items() if key.type.startswith(start)), default=0)
    return key.is_certificate or _count_fields(key.data) >= needed


def _join_wrapped_key(line: str, lines: _Lines, line_number: int) -> str:
    """Join a key that a terminal, a mail program or a form has broken with line breaks or spaces."""
    found = _WRAPPED.fullmatch(line) if len(line) <= MAX_SENTENCE_CHARS else None
    if found is None or "-cert-" in found[1]:  # nothing says where a certificate ends
        raise _damaged_key_error(line_number)
    key = f"{found[1]} "
    words = deque((found[2] or "").split())
    # Append base64 fragments until the key is complete. The words that remain are its comment.
    while not _has_complete_key(key):
        if not words and _next_line_continues_key(lines):
            words.extend(lines.popleft()[1].split())
        if not words or len(key) > MAX_SENTENCE_CHARS:
            raise _damaged_key_error(line_number)
        key += words.popleft()
    if not words and _next_line_continues_key(lines):
        words.append(lines.popleft()[1])  # its comment
    return _checked_complete(" ".join([key, *words]), line_number)


def _next_line_continues_key(lines: _Lines) -> bool:
    """Return whether the next line can continue a wrapped key: it is no comment, no marker and no new key."""
    if not lines:
        return False
    _, next_line = lines[0]
    return not (next_line.startswith(("#", "----")) or re.search(f"(^| ){_TYPE}( |$)", next_line))


def _rfc_4716_key(lines: _Lines, line_number: int) -> str:
    """Read the rest of a key as PuTTYgen and `ssh-keygen -e` save it."""
    body = comment = ""
    continued = ""  # the start of a line that ended with a backslash
    while lines:
        line = continued + lines.popleft()[1]
        continued = ""
        if line == _RFC_4716_END:
            return _checked_complete(printable(f"{_key_type_in(body)} {body} {comment}"), line_number)
        header, is_header, value = line.partition(":")
        if line.endswith("\\"):
            continued = line[:-1]
        elif not is_header:
            body += line
        elif header.lower() == "comment":
            comment = value.strip().strip('"')
    raise ValueError(f"the key that begins in line {line_number} has no END line: copy the whole file")


def _key_type_in(base64_data: str) -> str:
    """Return the type with which a key's data begin, or an empty text. RFC 4716 states it nowhere else."""
    start = re.sub("[^A-Za-z0-9+/]", "", base64_data).ljust(64, "A")[:64]  # padded, so that it always decodes
    key_type = re.search(_TYPE.encode(), base64.b64decode(start))
    return key_type[0].decode() if key_type else ""


def _checked_complete(line: str, line_number: int) -> str:
    if not _has_complete_key(line):
        raise _damaged_key_error(line_number)
    return line


def _damaged_key_error(line_number: int) -> ValueError:
    return ValueError(f"the key in line {line_number} is cut off or damaged: copy all of it again")


def _why_no_key(line: str) -> str:
    if line.startswith(_RFC_4716_BEGIN):
        return "has lost its line breaks: paste the key with them, or in the form that begins like `ssh-ed25519 AAAA`"
    if re.search(rf"{_TYPE} AAAA", line):
        return "has a host name or other text before its key: remove that"
    if re.search(r"\bSHA256:[A-Za-z0-9+/]{43}", line):
        return "is the fingerprint of a key: give the key itself, from its .pub file"
    return "is not a public key: a key is one line that begins like `ssh-ed25519 AAAA`"
