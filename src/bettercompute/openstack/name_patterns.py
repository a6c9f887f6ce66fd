"""The part of regular expressions that clients use to filter servers: `^`, `$`, `.*` and escapes.

A whole regular expression of a customer's could keep the process busy for ever.
"""

from __future__ import annotations

import functools
import re
from typing import Final

from bettercompute.openstack import refusals

__all__: list[str] = []

_TOKENS: Final = re.compile(r"\\.|\.\*|.", re.DOTALL)
# No stored text has a lone surrogate, so these can mark its ends.
_ANCHORS: Final = {"^": "\ud800", "$": "\ud801"}
# Regex syntax that `is_like` would match literally, and that is unlikely to be part of a name.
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
    literals = [""]
    for chunk in _TOKENS.findall(pattern):
        if chunk == ".*":
            literals.append("")
        else:
            literals[-1] += _ANCHORS.get(chunk, chunk[-1])
    return tuple(filter(None, literals))
