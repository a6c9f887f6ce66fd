"""Parse the named SQL statements in `queries/*.sql`, which contain nearly all SQL of the product.

A statement begins with `-- name: group.statement`, where the group is the file's name. The next line is its *mark*:

- `-- fenced`: the statement checks the session's epoch, so that a node's replaced session cannot write.
- `-- fact`: it stores what a node reported, whatever the epoch.
- `-- other: reason`: it does neither, and the reason says why.

Arguments are written `:name` and become `$n` in the order of their first use.
A name in braces is replaced by the SQL fragment of that name in `label_matching` or `blamed_turn`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from bettercompute.errors import Bug
from bettercompute.store import blamed_turn, label_matching

QUERIES = Path(__file__).parent / "queries"
MARKS = ("fenced", "fact", "other")
NODE_FIELD_BRANCHES = label_matching.NODE_FIELD_BRANCHES

# Matches a statement's first two lines: its name, and its mark with an optional reason.
_HEADER = re.compile(r"^-- name: (?P<name>[a-z_]+\.[a-z0-9_]+)\n-- (?P<mark>\w+)(?:: (?P<reason>.+))?\n", re.MULTILINE)
# The pattern skips strings, comments and casts, so any other `:word` is an argument.
_TOKEN = re.compile(r"'(?:[^']|'')*'|--[^\n]*|::|:(?P<argument>[a-z_][a-z0-9_]*)")


@dataclass(frozen=True, slots=True)
class Statement:
    """A statement in PostgreSQL's form, and the names of its arguments in order."""

    name: str
    mark: str
    reason: str
    sql: str
    arguments: tuple[str, ...]

    def bind(self, values: Mapping[str, Any]) -> list[Any]:
        """Return the values in the order of the statement's arguments. Raises Bug unless the names match exactly."""
        if values.keys() != frozenset(self.arguments):
            missing = sorted(set(self.arguments) - values.keys())
            unknown = sorted(values.keys() - set(self.arguments))
            raise Bug(f"statement {self.name}: missing arguments {missing}, unknown arguments {unknown}")
        return [values[argument] for argument in self.arguments]


def parse(text: str, *, group: str) -> list[Statement]:
    """Return the statements of one file. Raises Bug for a wrong group, an unknown mark or `other` without a reason."""
    headers = list(_HEADER.finditer(text))
    if len(headers) != text.count("-- name:"):
        raise Bug(f"queries/{group}.sql: each `-- name: {group}.x` needs a mark in the next line: one of {MARKS}")
    found = []
    # A statement's body ends where the next header begins, or with the file.
    body_ends = [*(later.start() for later in headers[1:]), len(text)]
    for header, body_end in zip(headers, body_ends, strict=True):
        name, mark, reason = header["name"], header["mark"], header["reason"] or ""
        if name.partition(".")[0] != group or not _is_valid_mark(mark, reason):
            raise Bug(f"queries/{group}.sql: {name} has the wrong group, an unknown mark, or `other` without a reason")
        found.append(_statement(name, mark, reason, text[header.end() : body_end].strip().removesuffix(";")))
    return found


def _is_valid_mark(mark: str, reason: str) -> bool:
    """Return whether the mark is known. `other` needs a reason, and no other mark may have one."""
    if mark == "other":
        return bool(reason)
    return mark in MARKS and not reason


def _statement(name: str, mark: str, reason: str, body: str) -> Statement:
    positions: dict[str, int] = {}

    def to_placeholder(token: re.Match[str]) -> str:
        argument = token["argument"]
        if argument is None:  # a string, a comment or a cast
            return token[0]
        position = positions.setdefault(argument, len(positions) + 1)
        return f"${position}"

    sql = _TOKEN.sub(to_placeholder, body)
    # Prefix the name as an SQL comment, so that it shows up in pg_stat_activity and the server's log.
    return Statement(name, mark, reason, f"/* {name} */ {sql}", tuple(positions))


@cache
def statements() -> Mapping[str, Statement]:
    """Return every statement by its name."""
    found: dict[str, Statement] = {}
    for path in sorted(QUERIES.glob("*.sql")):
        text = blamed_turn.expand(label_matching.expand(path.read_text(encoding="utf-8")))
        for statement in parse(text, group=path.stem):
            if statement.name in found:
                raise Bug(f"queries/{path.name}: {statement.name} is defined twice")
            found[statement.name] = statement
    return found
