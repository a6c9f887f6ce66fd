"""Suggest the correct name for a misspelled one."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches

NEAR = 0.55


def nearest(name: str, known: Iterable[str], *, near: float = NEAR) -> str | None:
    """Return the known name that is most similar to `name`, or None. Case, `-`, `_` and spaces are ignored."""
    plain = {_plain(each): each for each in known}
    found = get_close_matches(_plain(name), plain, n=1, cutoff=near)
    return plain[found[0]] if found else None


def hint(name: str, known: Iterable[str], *, what: str = "keys", near: float = NEAR) -> str:
    """Return a question with the most similar name, or a list of all names. `what` describes them."""
    names = list(known)
    similar = nearest(name, names, near=near)
    return f"did you mean {similar}?" if similar else f"the {what} are {', '.join(names)}"


def _plain(name: str) -> str:
    return name.casefold().replace("-", "_").replace(" ", "_").strip("_")
