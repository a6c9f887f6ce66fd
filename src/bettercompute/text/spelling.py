"""Suggest the correct name for a misspelled one."""

from __future__ import annotations

from collections.abc import Iterable

# The lowest similarity (difflib's ratio, 0 to 1) at which a name is suggested.
NEAR = 0.55


def nearest(name: str, known: Iterable[str], *, near: float = NEAR) -> str | None:
    """Return the known name that is most similar to `name`, or None. Case, `-`, `_` and spaces are ignored."""
    from difflib import get_close_matches  # every command imports this module, but only a mistake needs it

    by_normal_form = {_normalize(candidate): candidate for candidate in known}
    found = get_close_matches(_normalize(name), by_normal_form, n=1, cutoff=near)
    return by_normal_form[found[0]] if found else None


def hint(name: str, known: Iterable[str], *, what: str = "keys", near: float = NEAR) -> str:
    """Return "did you mean ...?", or list all names if none is similar. `what` is the plural noun for them."""
    names = list(known)
    similar = nearest(name, names, near=near)
    return f"did you mean {similar}?" if similar else f"the {what} are {', '.join(names)}"


def _normalize(name: str) -> str:
    return name.casefold().replace("-", "_").replace(" ", "_").strip("_")
