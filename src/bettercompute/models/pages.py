"""The answer of a list that is read a page at a time."""

from __future__ import annotations

from typing import Generic, TypeVar

from bettercompute.models.model import Model

__all__ = ["Item", "Page"]

Item = TypeVar("Item")


class Page(Model, Generic[Item]):
    """One page of a list."""

    items: list[Item]
    """The entries of this page. There may be fewer than `limit`, even if more pages follow."""
    next: str | None
    """Pass it as `after` for the following page. Null: this is the last one."""
