"""Keyset pagination: limits, cursors, and state names in queries."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, TypeVar

from fastapi import Query
from pydantic import AfterValidator

from bettercompute.delivery.commands import CommandState
from bettercompute.models.fields import Id
from bettercompute.models.nodes import Selector
from bettercompute.models.pages import Page
from bettercompute.pki.identity import is_node_id
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown
from bettercompute.text.uuids import is_uuid

__all__ = [
    "PAGE_ROWS",
    "PAGE_ROWS_MAX",
    "AfterId",
    "AfterNode",
    "IdCursor",
    "Limit",
    "Page",
    "SelectorQuery",
    "SelectorText",
    "command_state",
]

_Row = TypeVar("_Row")
_Cursor = TypeVar("_Cursor")

PAGE_ROWS_MAX = 500
PAGE_ROWS = 100

Limit = Annotated[int, Query(ge=1, le=PAGE_ROWS_MAX, description="Rows per page.")]

_NO_CURSOR = "invalid cursor; pass the previous page's `next` unchanged"


def _check_after_id(text: str) -> str:
    if not is_uuid(text):
        raise ValueError(_NO_CURSOR)
    return text


def _check_after_node(text: str) -> str:
    if not is_node_id(text):
        raise ValueError(_NO_CURSOR)
    return text


_SELECTOR = Query(description="Which nodes: gpu=h100,site!=x; also in (a,b), notin (a,b), key, !key.")
SelectorText = Annotated[Selector, _SELECTOR]
SelectorQuery = Annotated[Selector | None, _SELECTOR]

_AFTER = Query(description="The previous page's `next`.")
IdCursor = Annotated[Id, AfterValidator(_check_after_id)]
AfterId = Annotated[IdCursor | None, _AFTER]
AfterNode = Annotated[Annotated[Id, AfterValidator(_check_after_node)] | None, _AFTER]


def next_cursor(rows: Sequence[_Row], limit: int, key: Callable[[_Row], _Cursor]) -> _Cursor | None:
    """Return a page's `next`: the key of its last row, or None if the page is not full.

    Pass the rows as the store returned them. A page that was filtered for the caller can be short although more follow.
    """
    return key(rows[-1]) if len(rows) == limit else None


def command_state(name: str) -> CommandState:
    """Return the state with this name, or refuse an unknown name. REJECTED is never stored, so it is refused."""
    stored = {state.name.lower(): state for state in CommandState if state is not CommandState.REJECTED}
    if name.lower() not in stored:
        raise refuse(Reason.BAD_REQUEST, f"state {shown(name)}: one of {', '.join(stored)}")
    return stored[name.lower()]
