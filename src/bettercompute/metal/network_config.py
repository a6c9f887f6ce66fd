"""Fill a machine's values into cloud-init's network configuration, so that YAML reads each of them as it was given.

Plain replacement would not do: YAML 1.1 reads 52:54:00:12:34:56 as a number, `no` as false and 010 as 8, and a comma or
a colon in a value would change the structure. So the text is split into YAML's scalars, and each that has a variable
is written in quotes. A whole number stays unquoted, because VLAN ids and MTUs must be numbers, and YAML does not alter
it. A variable is written `${name}`.

The same tokenizer detects obvious YAML syntax errors, here and in cloud-init's user data.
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

__all__ = ["CHARACTERS_MAX", "Template", "check_cloud_config", "parse"]

CHARACTERS_MAX: Final = 16_384
"""The size limit of a configuration, both before and after its variables are filled in."""

_VARIABLE_PATTERN: Final = r"\$\{([A-Za-z_][A-Za-z0-9_-]{0,62})\}"
_VARIABLE: Final = re.compile(_VARIABLE_PATTERN)
# A `${` that does not begin a valid variable.
_MALFORMED: Final = re.compile(rf"(?!{_VARIABLE_PATTERN})\$\{{[^\s}}]*\}}?")
_WHOLE_NUMBER: Final = re.compile("0|[1-9][0-9]{0,9}")
_CLOUD_CONFIG: Final = re.compile(r"\s*#cloud-config\s", re.IGNORECASE)
_TAB_INDENTATION: Final = re.compile(r"\n *\t[ \t]*\Z")
_NETWORK: Final = "the network configuration"

# One line of a scalar without quotes. It ends at a comment, and at a colon that ends a key.
_PLAIN: Final = r"(?:[^\s:]|:(?=\S)|[ \t]+(?=[^\s#:]|:\S))+"
# The same inside [] or {}, where brackets and commas end the scalar too, except for the braces of a variable.
_PLAIN_IN_BRACKETS: Final = (
    rf"(?:{_VARIABLE_PATTERN}|[^\s:\[\]{{}},]|:(?=[^\s\[\]{{}},])|[ \t]+(?=[^\s#:\[\]{{}},]|:[^\s\[\]{{}},]))+"
)


class _Style(Enum):
    LAYOUT = auto()
    """Text that is copied unchanged: whitespace, comments, punctuation and, in a `Template`, all without a variable."""
    PLAIN = auto()
    SINGLE_QUOTED = auto()
    DOUBLE_QUOTED = auto()
    UNQUOTABLE = auto()
    """An anchor, a tag, or a scalar of several lines without quotes."""


_PATTERNS: Final = (
    # Space, comments, the markers of documents, and the indicators of lists and mappings.
    (_Style.LAYOUT, re.compile(r"\s+|#.*|(?:^---|^\.\.\.|[-?:])(?!\S)|[\[\]{},]", re.MULTILINE)),
    (_Style.UNQUOTABLE, re.compile(rf"!<[^\s>]*>|[&*!](?:{_VARIABLE_PATTERN}|[^\s\[\]{{}},])*")),
    (_Style.DOUBLE_QUOTED, re.compile(r'"(?:[^"\\]|\\.)*"', re.DOTALL)),
    (_Style.SINGLE_QUOTED, re.compile(r"'(?:[^']|'')*'")),
)


@dataclass(frozen=True, slots=True)
class Template:
    """A checked configuration."""

    pieces: tuple[tuple[_Style, str], ...]
    """The configuration as consecutive (style, text) pairs."""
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
    _check_syntax(text, what=_NETWORK)
    chunks: list[tuple[_Style, str]] = []
    variables: set[str] = set()
    line = 1
    for style, chunk in _split(text, what=_NETWORK):
        if style is _Style.LAYOUT or "${" not in chunk:
            # This text is copied unchanged, so merge it with such text before it.
            if chunks and chunks[-1][0] is _Style.LAYOUT:
                _, previous = chunks[-1]
                chunks[-1] = (_Style.LAYOUT, previous + chunk)
            else:
                chunks.append((_Style.LAYOUT, chunk))
        elif malformed := _MALFORMED.search(chunk):
            raise _refuse(f"has {shown(malformed[0])} in line {line}: write a variable as ${{name}}, without spaces")
        elif style is _Style.UNQUOTABLE:
            raise _refuse(
                f"has a variable in an anchor, a tag or a text of several lines (line {line}): write that value on one "
                "line, in quotes"
            )
        else:
            chunks.append((style, chunk))
            variables.update(map(variable_name, _VARIABLE.findall(chunk)))
        line += chunk.count("\n")
    return Template(tuple(chunks), frozenset(variables))


def check_cloud_config(user_data: bytes) -> None:
    """Refuse a `#cloud-config` whose YAML is plainly broken. Other user data passes. Errors never quote the data."""
    text = user_data.decode("utf-8-sig", "replace")
    if _CLOUD_CONFIG.match(text):
        _check_syntax(text, what="the user data")


def _check_syntax(text: str, *, what: str) -> None:
    """Refuse quotes and brackets that do not match, and tabs as indentation."""
    # Turn all of YAML 1.1's line breaks into \n. Then turn other whitespace that YAML treats as a letter, such as a
    # no-break space, into "x", so that `\s` does not match it.
    text = re.sub(r"[^\S \t\n]", "x", re.sub("\r\n?|[\x85\u2028\u2029]", "\n", text))
    # (bracket, line) for each bracket that is still open.
    opened: list[tuple[str, int]] = []
    line = 1
    is_tab_indented = False
    for style, chunk in _split(text, what=what):
        if is_tab_indented and not opened and not chunk.startswith("#"):
            raise _refuse(f"is indented with a tab in line {line}, which YAML forbids: use spaces", what=what)
        if chunk in {"[", "{"}:
            opened.append((chunk, line))
        elif chunk in {"]", "}"}:
            if not opened:
                raise _refuse(f"has a {chunk} in line {line} that closes nothing: remove it", what=what)
            if opened[-1][0] + chunk not in {"[]", "{}"}:
                break  # the wrong kind of bracket: the open one is reported below
            opened.pop()
        is_tab_indented = style is _Style.LAYOUT and _TAB_INDENTATION.search(chunk) is not None
        line += chunk.count("\n")
    if opened:
        bracket, line = opened[-1]
        raise _refuse(f"has a {bracket} in line {line} that nothing closes: close it, or quote the text", what=what)


def _split(text: str, *, what: str) -> Iterator[tuple[_Style, str]]:
    """Yield YAML's tokens with their styles. `mtu: 9000` gives `mtu`, `:`, a space and `9000`."""
    position = bracket_depth = 0
    # A scalar continues in the lines that are indented further than `parent_column`, the column of the key or dash to
    # which it belongs. `key_column` is where the latest possible key of this line began, until a colon confirms it.
    parent_column, key_column = -1, None
    while position < len(text):
        style, end = _next_token(text, position, in_brackets=bracket_depth > 0, parent_column=parent_column, what=what)
        chunk = text[position:end]
        column = position - text.rfind("\n", 0, position) - 1
        if style is not _Style.LAYOUT:
            key_column = column if key_column is None else key_column
        elif chunk in {"-", "?", ":"} and not bracket_depth:
            parent_column = column if key_column is None else key_column
            key_column = None
        elif "\n" in chunk:
            key_column = None
        if chunk in {"[", "{"}:
            bracket_depth += 1
        elif chunk in {"]", "}"}:
            bracket_depth -= 1
        yield style, chunk
        position = end


def _next_token(text: str, start: int, *, in_brackets: bool, parent_column: int, what: str) -> tuple[_Style, int]:
    """Return the style and the end of the token that begins at `start`."""
    for style, pattern in _PATTERNS:
        if found := pattern.match(text, start):
            return style, found.end()
    if text[start] in "\"'":
        line = text.count("\n", 0, start) + 1
        raise _refuse(f"has a {text[start]} in line {line} that nothing closes: add the second one", what=what)
    # JSON writes a colon directly after a key in quotes.
    if in_brackets and text[start] == ":" and text[start - 1] in "\"'":
        return _Style.LAYOUT, start + 1
    # What remains is a scalar without quotes. Each kind has a pattern for its first line and one for a continuation.
    indentation = rf"\n {{{parent_column + 1}}}"  # a line break, and more spaces than the parent has
    is_block_scalar = text[start] in "|>"
    if is_block_scalar:
        first_line, next_line = ".*", rf"\n *(?=\n)|{indentation}.*"
    elif in_brackets:
        first_line, next_line = _PLAIN_IN_BRACKETS, rf"\s++(?!#){_PLAIN_IN_BRACKETS}"
    else:
        blank_lines = r"(?>(?:[ \t]*+\n(?=[ \t]*\n))*)"
        first_line, next_line = _PLAIN, rf"{blank_lines}[ \t]*+{indentation} *+(?!#){_PLAIN}"
    found = re.compile(f"({first_line}|.)(?:{next_line})*").match(text, start)
    assert found is not None, "a line break is layout, and the pattern takes any other character"
    is_one_line = found.end() == found.end(1)
    is_quotable = is_one_line and not is_block_scalar
    return _Style.PLAIN if is_quotable else _Style.UNQUOTABLE, found.end()


def _filled(style: _Style, text: str, values: Mapping[str, str]) -> str:
    if style is _Style.LAYOUT:
        return text

    def escaped(variable: re.Match[str]) -> str:
        value = values[variable_name(variable[1])]
        if style is _Style.DOUBLE_QUOTED:
            return json.dumps(value, ensure_ascii=False)[1:-1]
        return value.replace("'", "''") if style is _Style.SINGLE_QUOTED else value

    filled = _VARIABLE.sub(escaped, text)
    needs_quotes = style is _Style.PLAIN and not _WHOLE_NUMBER.fullmatch(filled)
    return json.dumps(filled, ensure_ascii=False) if needs_quotes else filled


def _refuse(problem: str, *, what: str = _NETWORK) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"{what} {problem}")
