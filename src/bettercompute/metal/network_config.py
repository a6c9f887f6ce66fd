"""Fill a machine's values into cloud-init's network configuration, so that YAML reads each of them as it was given.

Plain replacement would not do: YAML 1.1 reads 52:54:00:12:34:56 as a number, `no` as false and 010 as 8, and a comma or
a colon in a value would change the structure. So the text is split into YAML's scalars, and each that has a variable
is written in quotes. A whole number stays bare, because VLAN ids and MTUs must be numbers, and it reads back the same.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from bettercompute.errors import Refused
from bettercompute.metal.machine_list import variable_name
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown

__all__ = ["CHARACTERS_MAX", "Template", "parse"]

CHARACTERS_MAX: Final = 16_384
"""Before and after it is filled in."""

_NAME: Final = r"\$\{([A-Za-z_][A-Za-z0-9_-]{0,62})\}"
_VARIABLE: Final = re.compile(_NAME)
_MALFORMED: Final = re.compile(rf"(?!{_NAME})\$\{{[^\s}}]*\}}?")
_WHOLE_NUMBER: Final = re.compile("0|[1-9][0-9]{0,9}")

# Space, comments, the markers of documents, and the indicators of lists and mappings.
_LAYOUT: Final = re.compile(r"\s+|#.*|(?:^---|^\.\.\.|[-?:])(?!\S)|[\[\]{},]", re.MULTILINE)
_PROPERTY: Final = re.compile(rf"[&*!](?:{_NAME}|[^\s\[\]{{}},])*")
_DOUBLE_QUOTED: Final = re.compile(r'"(?:[^"\\]|\\.)*"', re.DOTALL)
_SINGLE_QUOTED: Final = re.compile(r"'(?:[^']|'')*'")
_PLAIN: Final = re.compile(r"(?:[^\s:]|:(?=\S)|[ \t]+(?=[^\s#:]|:\S))+")
_PLAIN_IN_BRACKETS: Final = re.compile(
    rf"(?:{_NAME}|[^\s:\[\]{{}},]|:(?=[^\s\[\]{{}},])|[ \t]+(?=[^\s#:\[\]{{}},]|:[^\s\[\]{{}},]))+"
)
# What stands before the first key or value of a line.
_INDENTATION: Final = re.compile(r" *(?:- +(?=[^|>\s]))*")
_AFTER_KEY: Final = re.compile(r"[ \t]*:(?!\S)")


class _Style(Enum):
    LAYOUT = auto()
    PLAIN = auto()
    SINGLE_QUOTED = auto()
    DOUBLE_QUOTED = auto()
    UNQUOTABLE = auto()
    """An anchor, a tag, or a scalar of several lines without quotes."""


@dataclass(frozen=True, slots=True)
class Template:
    """A checked configuration."""

    pieces: tuple[tuple[_Style, str], ...]
    variables: frozenset[str]
    """The names that it needs, as `variable_name` writes them."""

    def fill(self, values: Mapping[str, str]) -> str:
        """Return the configuration of one machine. `values` has printable text for each of `variables`."""
        return "".join(_filled(style, text, values) for style, text in self.pieces)


def parse(text: str) -> Template:
    """Find the variables of a configuration. Raises `Refused` if one cannot be filled in safely."""
    if len(text) > CHARACTERS_MAX:
        raise _refuse(f"has {len(text):,} characters, and the limit is {CHARACTERS_MAX:,}: leave its comments out")
    text = re.sub(r"\r\n?", "\n", text.removeprefix("\ufeff"))
    pieces: list[tuple[_Style, str]] = []
    variables: set[str] = set()
    line = 1
    for style, piece in _split(text):
        if style is _Style.LAYOUT or "${" not in piece:
            before = pieces.pop()[1] if pieces and pieces[-1][0] is _Style.LAYOUT else ""
            pieces.append((_Style.LAYOUT, before + piece))
        elif malformed := _MALFORMED.search(piece):
            raise _refuse(f"has {shown(malformed[0])} in line {line}: write a variable as ${{name}}, without spaces")
        elif style is _Style.UNQUOTABLE:
            raise _refuse(
                f"has a variable in an anchor, a tag or a text of several lines (line {line}): write that value on one "
                "line, in quotes"
            )
        else:
            pieces.append((style, piece))
            variables.update(map(variable_name, _VARIABLE.findall(piece)))
        line += piece.count("\n")
    return Template(tuple(pieces), frozenset(variables))


def _split(text: str) -> Iterator[tuple[_Style, str]]:
    position = depth = 0
    while position < len(text):
        style, end = _next_piece(text, position, in_brackets=depth > 0)
        piece = text[position:end]
        depth += (piece in {"[", "{"}) - (piece in {"]", "}"})
        yield style, piece
        position = end


def _next_piece(text: str, start: int, *, in_brackets: bool) -> tuple[_Style, int]:
    """Return the style and the end of the piece that begins at `start`."""
    if found := _LAYOUT.match(text, start):
        return _Style.LAYOUT, found.end()
    if found := _PROPERTY.match(text, start):
        return _Style.UNQUOTABLE, found.end()
    for quote, style, pattern in (
        ('"', _Style.DOUBLE_QUOTED, _DOUBLE_QUOTED),
        ("'", _Style.SINGLE_QUOTED, _SINGLE_QUOTED),
    ):
        if text[start] == quote:
            if found := pattern.match(text, start):
                return style, found.end()
            line = text.count("\n", 0, start) + 1
            raise _refuse(f"has a {quote} in line {line} that nothing closes: add the second one")
    if text[start] in "|>":
        return _Style.UNQUOTABLE, _end_of_block(text, start)
    # JSON writes a colon directly after a key in quotes.
    if in_brackets and text[start] == ":" and text[start - 1] in "\"'":
        return _Style.LAYOUT, start + 1
    return _plain(text, start, _PLAIN_IN_BRACKETS if in_brackets else _PLAIN)


def _plain(text: str, start: int, pattern: re.Pattern[str]) -> tuple[_Style, int]:
    """Read a scalar without quotes. It goes on in each following line that has neither a key nor an indicator."""
    first = pattern.match(text, start)
    end = first_end = start + 1 if first is None else first.end()
    while (gap := _LAYOUT.match(text, end)) and "\n" in gap[0] and not _LAYOUT.match(text, gap.end()):
        more = pattern.match(text, gap.end())
        if more is None or _AFTER_KEY.match(text, more.end()) or more[0][0] in "\"'&*!":
            break
        end = more.end()
    return _Style.PLAIN if end == first_end else _Style.UNQUOTABLE, end


def _end_of_block(text: str, start: int) -> int:
    """Return the end of a block scalar: the lines that are indented further than the one in which it begins."""
    indentation = _INDENTATION.match(text, text.rfind("\n", 0, start) + 1)
    assert indentation is not None, "the pattern also matches an empty string"
    block = re.compile(rf".*(?:\n(?: {{{len(indentation[0]) + 1}}}.*| *$))*", re.MULTILINE).match(text, start)
    assert block is not None, "the pattern also matches an empty string"
    return block.end()


def _filled(style: _Style, text: str, values: Mapping[str, str]) -> str:
    if style is _Style.LAYOUT:
        return text

    def escaped(variable: re.Match[str]) -> str:
        value = values[variable_name(variable[1])]
        if style is _Style.DOUBLE_QUOTED:
            return json.dumps(value, ensure_ascii=False)[1:-1]
        return value.replace("'", "''") if style is _Style.SINGLE_QUOTED else value

    filled = _VARIABLE.sub(escaped, text)
    is_bare = style is _Style.PLAIN and not _WHOLE_NUMBER.fullmatch(filled)
    return json.dumps(filled, ensure_ascii=False) if is_bare else filled


def _refuse(problem: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"the network configuration {problem}")
