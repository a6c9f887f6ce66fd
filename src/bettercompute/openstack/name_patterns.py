"""The part of regular expressions that clients use to filter servers: `^`, `$`, `.*` and escapes.

Full regular expressions are not supported, because a customer's pattern could backtrack for ever.
"""

from __future__ import annotations

import functools
import re
from typing import Final

from bettercompute.openstack import refusals

__all__: list[str] = []

# Splits a pattern into escaped characters, `.*` and single characters.
_ELEMENTS: Final = re.compile(r"\\.|\.\*|.", re.DOTALL)
# `is_like` wraps the text in these two characters, so that `^` and `$` match like ordinary characters. They are lone
# surrogates, which no stored text contains.
_ANCHORS: Final = {"^": "\ud800", "$": "\ud801"}
# Regex syntax that `is_like` would match literally, and that is unlikely to be part of a name: a range such as
# `[a-z`, the classes `\d`, `\s` and `\w`, `.+`, and an alternation such as `a|b`.
_UNSUPPORTED: Final = re.compile(r"\[\w-\w|\\[dsw]|\.\+|\w\|\w")


def check(pattern: str) -> None:
    """Refuse an unsupported pattern, which would silently leave items out of a list."""
    if _UNSUPPORTED.search(pattern):
        raise refusals.unsupported("this regular expression", "use only ^, $ and .*")


def is_like(text: str, pattern: str) -> bool:
    """Return whether a pattern matches somewhere in a text."""
    if pattern in text:  # most clients do not escape the name that they look for
        return True
    rest = f"{_ANCHORS['^']}{text}{_ANCHORS['$']}"
    for literal in _literals(pattern):
        _, found, rest = rest.partition(literal)
        if not found:
            return False
    return True


@functools.lru_cache(maxsize=8)
def _literals(pattern: str) -> tuple[str, ...]:
    """Return the literal pieces between a pattern's `.*`, which a text must contain in this order."""
    literals = [""]
    for element in _ELEMENTS.findall(pattern):
        if element == ".*":
            literals.append("")
        else:
            literals[-1] += _ANCHORS.get(element, element[-1])  # `[-1]` drops the backslash of an escape
    return tuple(filter(None, literals))
