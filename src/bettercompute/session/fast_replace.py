"""Copies a state with some fields changed, in a tenth of the time of `dataclasses.replace`.

Both ends of a session copy their state for each frame. Copying its many fields one by one in Python takes a tenth of a
command's time. `fast_replace` works for frozen dataclasses without slots and without `__post_init__`.
"""

from __future__ import annotations

from typing import Any, TypeVar

T = TypeVar("T")


def fast_replace(state: T, **changes: Any) -> T:
    """Return a copy of a state with these fields changed. TypeError: it has no such field."""
    values = state.__dict__ | changes
    if len(values) != len(state.__dict__):
        raise TypeError(f"a {type(state).__name__} has no {', '.join(sorted(changes.keys() - state.__dict__.keys()))}")
    copied = object.__new__(type(state))
    object.__setattr__(copied, "__dict__", values)
    return copied
