"""References into the manual: `docs/internals/sessions.md, "Hello"`. Several headings may follow."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

# The beginning of a comment's line in Python, protobuf and SQL: a reference may go over the end of a line.
COMMENT = re.compile(r"^\s*(?:#|//|--|\*)\s?", re.MULTILINE)
PAGE = re.compile(r'\bdocs/(?P<page>[a-z/-]+\.md)(?P<headings>(?:,? (?:and )?"[^"]{1,80}")*)')
QUOTED = re.compile(r'"([^"]+)"')


@dataclass(frozen=True, slots=True, order=True)
class Reference:
    """A page below docs/, and a heading of it; empty: the page as a whole."""

    page: str
    heading: str


def joined(text: str) -> str:
    """Return a text without its comment marks, its lines joined."""
    return " ".join(COMMENT.sub("", text).split())


def pages(text: str) -> Iterator[Reference]:
    """Yield every reference to a page in a text."""
    for match in PAGE.finditer(joined(text)):
        headings = QUOTED.findall(match["headings"])
        yield from (Reference(match["page"], heading) for heading in headings or [""])
