"""Read text files from users, and explain what is wrong with an invalid one.

Editors, Windows and shells add a byte-order mark, write UTF-16 and use different line ends. These are not mistakes of
the user, so this module accepts them. It does not guess at legacy encodings or at a word processor's quotes and
spaces: it reports the line that contains them.

Invalid content raises `ValueError` with a message that the caller prefixes with the name of the file or option. Errors
do not quote text that may contain secrets.
"""

from __future__ import annotations

import codecs
import json
import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

TEXT_BYTES_MAX: Final = 1 << 20
DIGITS_MAX: Final = 1_000
MISSING: Final = "there is no such file"

_UTF8: Final = "utf-8"
# Longer marks come first, because the mark of UTF-32 begins with that of UTF-16.
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, _UTF8),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_LINE_ENDS = re.compile(r"\r\n?")
_QUOTES: Final = "\u201c\u201d\u201e\u201f\u00ab\u00bb\u2018\u2019\u201a\u2032\u2033\uff02"
# Any whitespace but the plain ASCII kinds, and the zero-width characters.
_SPACES = re.compile(r"[^\S\t\n\r ]|[\u200b\u2060\ufeff]")
# tomllib's error message for a repeated table header.
_REPEATED_TABLE = re.compile(r"Cannot declare .* twice \(at (?:line (\d+), column \d+|end of document)\)", re.DOTALL)
_REPEATED_TABLES_MAX: Final = 100
# The position at the end of tomllib's error messages.
_TOML_PLACE = re.compile(r"\s*\(at (?:line (?P<line>\d+), column (?P<column>\d+)|end of document)\)$")
_FENCE: Final = "this is a Markdown code fence: remove it"
# A TOML line whose value is an unquoted word, such as `name = value`.
_BARE_VALUE = re.compile(r"\s*[\w.\"-]+\s*=\s*(?![\d\"'\[{+-]|(?:true|false|inf|nan)\b)\S")


def read(path: Path, *, limit_bytes: int = TEXT_BYTES_MAX) -> str:
    """Return the text of a file. Raises `OSError` if it cannot be read and `ValueError` if it is not text."""
    with path.open("rb") as file:
        data = file.read(limit_bytes + 1)
    if len(data) > limit_bytes:
        raise ValueError(f"it is larger than {limit_bytes} bytes; is it the right file?")
    return decode(data)


def decode(data: bytes, *, line_ends: bool = True) -> str:
    """Return the text without a byte-order mark, and with `\\n` line ends if `line_ends` is set."""
    encoding, start = _detect_encoding(data)
    try:
        text = data[start:].decode(encoding)
    except UnicodeDecodeError as error:
        if encoding == _UTF8:
            before = data[start:][: error.start]
            line = 1 + len(re.findall(rb"\r\n?|\n", before))
            byte = data[start + error.start]
            letter = bytes([byte]).decode("cp1252", "replace")
            raise ValueError(
                f"line {line} is not UTF-8: byte {byte:#x}, which is {letter!r} in Windows-1252 and Latin-1; "
                "save the file as UTF-8"
            ) from None
        raise ValueError(f"it is neither UTF-8 nor {encoding.upper()}: save it as UTF-8") from None
    if "\0" in text:
        raise ValueError("it contains NUL characters, so it is not a text file")
    return _LINE_ENDS.sub("\n", text) if line_ends else text


def _detect_encoding(data: bytes) -> tuple[str, int]:
    """Return the encoding, and the length of its byte-order mark."""
    for mark, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return encoding, len(mark)
    if b"\0" in data[:64]:
        # Text contains no NUL. PowerShell and some editors write UTF-16 without a byte-order mark.
        # There, every second byte of ASCII text is NUL.
        code_units = len(data) // 2
        if data[1::2].count(0) > code_units // 2:
            return "utf-16-le", 0
        if data[::2].count(0) > code_units // 2:
            return "utf-16-be", 0
    return _UTF8, 0


def missing(path: Path) -> str:
    """Return the error text for a missing file. Mention a file whose name differs only by `.txt`."""
    for other in (path.with_name(path.name + ".txt"), path.with_name(path.name.removesuffix(".txt"))):
        if other != path and other.exists():
            return f"{MISSING}, but {other.name} exists: rename it, or use that name"
    return MISSING


def toml_string(text: str) -> str:
    """Quote text as a TOML string."""
    return '"' + re.sub(r'["\\\x00-\x1f\x7f]', lambda found: f"\\u{ord(found[0]):04x}", text) + '"'


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML text. A table's header may be repeated, as it is after a block was pasted at the end of a file."""
    import tomllib  # slow to import, and a command without a profile file reads no TOML

    try:
        return _parse_in_parts(text)
    except RecursionError:
        raise ValueError("it is not valid TOML: it is nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        message = str(error)
        where, line = _locate_toml_error(text, message)
        cause = _typographic_cause(line) or _toml_cause(line) or _TOML_PLACE.sub("", message)
        if message.startswith("Cannot mutate immutable"):
            cause = "an earlier line sets this key with `=`, as in `roles = []`: remove that line"
        raise ValueError(f"it is not valid TOML: {where}: {cause}") from None
    except ValueError as error:  # also for a number with more digits than Python accepts
        raise ValueError(f"it is not valid TOML: {error}") from None


def _locate_toml_error(text: str, message: str) -> tuple[str, str]:
    """Return the position that tomllib's error message names, in words, and the line of `text` at that position."""
    place = _TOML_PLACE.search(message)
    if place is None or place["line"] is None:
        lines = text.splitlines()
        number = len(lines)
        where = "at its end"
    else:
        lines = text.split("\n")
        number = int(place["line"])
        where = f"line {number}, character {place['column']}"
    return where, lines[number - 1] if 0 < number <= len(lines) else ""


def _parse_in_parts(text: str) -> dict[str, Any]:
    """Begin a new document at each repeated header, and merge the documents."""
    import tomllib  # slow to import

    values: dict[str, Any] = {}
    for _ in range(_REPEATED_TABLES_MAX):
        try:
            return _merge_tables(values, tomllib.loads(text))
        except tomllib.TOMLDecodeError as error:
            if (repeated := _REPEATED_TABLE.fullmatch(str(error))) is None:
                raise
        lines = text.split("\n")
        header_line_number = int(repeated[1] or len(lines))  # "end of document" has no number, and is the last line
        header_index = header_line_number - 1
        text_before_header = "\n".join([*lines[:header_index], ""])
        _merge_tables(values, tomllib.loads(text_before_header))
        text = "\n" * header_index + "\n".join(lines[header_index:])  # errors keep their line numbers
    raise ValueError(f"it repeats more than {_REPEATED_TABLES_MAX - 1} headers: join those tables")


def _merge_tables(values: dict[str, Any], additions: dict[str, Any], path: str = "") -> dict[str, Any]:
    """Merge `additions` into `values`, and return `values`. `path` is the table's dotted name, for errors."""
    for key, value in additions.items():
        if key not in values:
            values[key] = value
        elif isinstance(values[key], dict) and isinstance(value, dict):
            _merge_tables(values[key], value, f"{path}{key}.")
        elif _is_list_of_tables(values[key]) and _is_list_of_tables(value):
            values[key] += value
        else:
            raise ValueError(f"{path + key!a} is set twice: remove one of the two lines")
    return values


def _is_list_of_tables(value: object) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(item, dict) for item in value)


def parse_json(text: str) -> Any:
    """Parse a JSON text as strictly as the API: no NaN, and no name with two different values."""
    if not text.strip():
        raise ValueError("it is empty, and JSON is needed")
    try:
        return _JSON.decode(text)
    except RecursionError:
        raise ValueError("it is nested too deeply: maximum recursion depth exceeded") from None
    except json.JSONDecodeError as error:
        cause = _json_cause(text, error)
        raise ValueError(f"it is not valid JSON: line {error.lineno}, character {error.colno}: {cause}") from None


def _toml_cause(line: str) -> str:
    if line.startswith("```"):
        return _FENCE
    if _BARE_VALUE.match(line):
        return 'strings need quotes, as in name = "value"; true and false are lower case'
    if "\\" in line:
        return r"in double quotes a \ begins an escape: write the text in single quotes, or \\"
    return ""


def _json_cause(text: str, error: json.JSONDecodeError) -> str:
    """Name the likely mistake at the error's position."""
    rest = text[error.pos :]
    before = text[: error.pos].rstrip()
    first = rest[:1]
    if first == "," or before.endswith(","):
        following = rest[1:].lstrip() if first == "," else rest
        if following[:1] in ("}", "]"):
            return f"there is a comma before the closing {following[:1]}: remove it"
    if rest.startswith("```"):
        return _FENCE
    if not text.lstrip().startswith(("{", "[")) and _YAML.search(text):
        return "this looks like YAML: convert it, for example with `yq -o json`"
    if first in ("/", "#"):
        return "JSON has no comments: remove it"
    if first == "'":
        return "names and strings need double quotes, not single quotes"
    if rest.startswith(("None", "True", "False")):
        return "write null, true and false in lower case"
    line = text.split("\n")[error.lineno - 1]
    from_error = line[max(0, error.colno - 1) :]
    typographic = _typographic_cause(from_error[:1])
    if typographic:
        return typographic
    if "property name" in error.msg and first:
        return 'names need double quotes, as in {"name": 1}'
    return _JSON_CAUSES.get(error.msg.removesuffix(" at").removesuffix(" starting"), error.msg)


# A line that is `---`, or begins with `key:` or `- key:`.
_YAML: Final = re.compile(r"^(---\s*$|(- )?[\w.-]+:(\s|$))", re.MULTILINE)
_JSON_CAUSES: Final = {
    "Expecting value": "a value is needed here; strings need double quotes",
    "Expecting property name enclosed in double quotes": 'names need double quotes, as in {"name": 1}',
    "Expecting ',' delimiter": "a comma or the closing bracket is missing",
    "Expecting ':' delimiter": "a colon is missing",
    "Unterminated string": "the string that begins here has no closing quote",
    "Invalid control character": r"a line break or tab within a string: write \n or \t",
    "Invalid \\escape": r"a single \ begins an escape: write \\",
    "Extra data": "there is extra text after the JSON value",
}


def _typographic_cause(line: str) -> str:
    """Return the error text for a typographic quote or space in a line, or an empty string."""
    quote = next((letter for letter in line if letter in _QUOTES), "")
    if quote:
        return f"{quote} is a typographic quote: write a plain one"
    space = _SPACES.search(line)
    if space:
        return f"U+{ord(space[0]):04X} is a non-breaking or invisible space: write a plain one"
    return ""


def _reject_constant(name: str) -> float:
    raise ValueError(f"it is not valid JSON: JSON has no number {name}")


def _parse_int(text: str) -> int:
    if len(text) > DIGITS_MAX:
        raise ValueError(f"it holds a number of {len(text)} digits, which is too large")
    return int(text)


def _parse_finite_float(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"it holds the number {text[:40]}, which is too large")
    return number


def _reject_conflicting_keys(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name, value in pairs:
        if name in values and values[name] != value:
            raise ValueError(f"it gives {name[:60]!r} twice, with two values: remove one")
        values[name] = value
    return values


_JSON: Final = json.JSONDecoder(
    parse_constant=_reject_constant,
    parse_int=_parse_int,
    parse_float=_parse_finite_float,
    object_pairs_hook=_reject_conflicting_keys,
)
