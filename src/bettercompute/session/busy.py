"""BUSY: the daemon refuses a command for now, and the gateway puts it back to pending after a back-off.

BUSY does not end a command, and the journal does not keep it. It is rare, because the gateway counts credits: the
daemon's free slots for commands. It happens when the credit counts of gateway and daemon differ for a moment, or when
the journal is full. See docs/internals/sessions.md, "BUSY".
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

from bettercompute.delivery import journal_rules
from bettercompute.delivery.lanes import DaemonLane

FIRST_BACK_OFF_MS = 1_000
BACK_OFF_MAX_MS = 30_000
EARLY_ALLOWED_MS = 5 * 60_000
"""How long before its `not_before` a daemon accepts a command.

The database's clock decides when a command is sent, and the daemon's time may lag by a day's clock drift.
"""


def back_off_ms(refusals: int) -> int:
    """Return the back-off after the n-th BUSY of a command in a session: 1 s, doubling to 30 s."""
    assert refusals >= 1, "a back-off follows a refusal"
    return min(BACK_OFF_MAX_MS, FIRST_BACK_OFF_MS << min(refusals - 1, 16))


def on_refused(busy: Mapping[str, int], command_id: str) -> tuple[Mapping[str, int], int]:
    """Count one more BUSY for a command. Return the new counts by command id, and the command's back-off."""
    refusals = busy.get(command_id, 0) + 1
    return {**busy, command_id: refusals}, back_off_ms(refusals)


def on_settled(busy: Mapping[str, int], command_id: str) -> Mapping[str, int]:
    """Return the BUSY counts without a command that was accepted or has ended, which resets its back-off."""
    if command_id not in busy:
        return busy
    return {other: refusals for other, refusals in busy.items() if other != command_id}


class BusyReason(StrEnum):
    """Why a daemon accepts no command now."""

    NO_CREDIT = "no-credit"
    JOURNAL_FULL = "journal-full"
    NOT_BEFORE = "not-before"
    """The command came too early."""


def too_early(*, not_before_ms: int, time_ms: int) -> bool:
    """Return whether a command came too long before its `not_before` (0: none)."""
    return not_before_ms - time_ms > EARLY_ALLOWED_MS


def why_busy(
    lane: DaemonLane, *, done_unacked: int, ids: int, journal_full: bool, kept: bool = False
) -> BusyReason | None:
    """Return why a new command must be refused as BUSY; None if its lane has a credit and the journal has room.

    `done_unacked` and `ids` count the journal's unacked results and command ids. `kept`: the journal has the command
    already, from an earlier process.
    """
    if lane.free == 0:
        return BusyReason.NO_CREDIT
    if not kept and not journal_rules.has_room(done_unacked=done_unacked, ids=ids, journal_full=journal_full):
        return BusyReason.JOURNAL_FULL
    return None
