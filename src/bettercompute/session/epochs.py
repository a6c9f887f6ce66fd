"""Epochs number the sessions of a node, so that the writes of an old session can be rejected (fenced).

Writes of routing and liveness are fenced: they name epoch, session and gateway, and match no row after the node has
connected elsewhere. Facts are not fenced: results, events and status are true whichever session carried them. The
daemon only records the epoch, for its next Hello. See docs/internals/sessions.md.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from bettercompute.protocol.limits import MAX_BIGINT

LAST_EPOCH_WITHIN = 1_000_000
"""How far a Hello's `last_epoch` may exceed the stored epoch and still be believed, as after a database restore."""


@dataclass(frozen=True, slots=True)
class NextEpoch:
    """The epoch of a new session."""

    epoch: int
    behind: bool
    """The daemon knows a higher epoch than the database, which was restored, or lost commits in a failover."""


@dataclass(frozen=True, slots=True)
class EpochFence:
    """The columns that every fenced statement compares."""

    node_id: str
    session_epoch: int
    session_id: str
    gateway_id: str


def next_epoch(*, row_epoch: int, last_epoch: int) -> NextEpoch:
    """Return max(row_epoch, last_epoch) + 1, so that epochs keep rising after a database restore.

    A `last_epoch` that is more than `LAST_EPOCH_WITHIN` ahead is ignored.
    """
    base_epoch = last_epoch if is_behind(row_epoch=row_epoch, last_epoch=last_epoch) else row_epoch
    return NextEpoch(epoch=base_epoch + 1, behind=last_epoch > row_epoch)


def is_possible(epoch: int) -> bool:
    """Return whether a number can be an epoch: they count from 1 and are stored as bigint."""
    return 1 <= epoch <= MAX_BIGINT


def epoch_after_welcome(last_epoch: int, *, told: int) -> int:
    """Return the epoch that a daemon stores after a Welcome: `told`, the epoch in the Welcome, even if it is lower.

    A control plane that accepts a Hello's `last_epoch` answers with a higher one. A lower answer means that
    `last_epoch` was implausible, perhaps because an earlier gateway had lied. An impossible epoch changes nothing.
    """
    return told if is_possible(told) else last_epoch


def is_behind(*, row_epoch: int, last_epoch: int) -> bool:
    """Return whether a Hello credibly shows sessions that the database has lost."""
    return row_epoch < last_epoch <= row_epoch + LAST_EPOCH_WITHIN


def holds(fence: EpochFence, *, row_epoch: int, row_session_id: str, row_gateway_id: str) -> bool:
    """Return whether a row still belongs to a session, as the `WHERE` of each fenced statement does."""
    return (
        row_epoch == fence.session_epoch and row_session_id == fence.session_id and row_gateway_id == fence.gateway_id
    )


def zombies(flushed: Iterable[str], *, matched: Collection[str]) -> tuple[str, ...]:
    """Return the nodes whose last-seen update matched no row, because a newer session has replaced theirs."""
    return tuple(node_id for node_id in flushed if node_id not in matched)
