"""How long a daemon's journal keeps commands, and when it is full.

An id that is deleted too early would let a command run twice. So the journal keeps an id until its result is acked, a
day has passed, and no delivery of it can still be valid. Age is measured by the time mark: the daemon's stored lower
bound of server time, which no single gateway can move far ahead.

A full journal answers BUSY and deletes nothing. See docs/internals/delivery.md, "On the node".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from bettercompute.delivery.commands import CommandState
from bettercompute.protocol.limits import MAX_DONE_RESULTS, MAX_NOT_AFTER_MS

KEEP_MS = 24 * 3_600_000
"""How long the id of an ended command is kept: a gateway that was cut off may replay the command for a day."""
DELIVERY_GRACE_MS = 5 * 60_000
"""How far the server time from the last Welcome may lag behind the time mark."""
IDS_MAX = 100_000
"""The most command ids that a journal holds: enough for one command per second for a whole day."""
CANCELLED_MAX = 10_000
"""The most ids kept for commands that were cancelled before their delivery. Normal use stays far below it."""
COMMAND_ID_BYTES_MAX = 64
"""The longest id of a command."""
JOURNAL_BYTES_MAX = 256 * 1024 * 1024
SMALL_SCRIPT_BYTES_MAX = 64 * 1024
"""The largest `Command` with a script that is accepted on a full disk."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalEntry:
    """A command that this node has accepted."""

    command_id: str
    kind: str
    lane: int
    attempt: int
    state: CommandState
    """ACKED: accepted and not begun. RUNNING: it may have begun. Terminal: done."""
    not_after_ms: int
    process_id: str
    """The daemon process that accepted the command, or took it over."""
    started: bool = False
    """Stored before the command begins."""
    start_boot_id: str = ""
    start_role: int = 0
    start_version: str = ""
    update: bytes = b""
    """The serialized terminal `CommandUpdate`: in memory until its ack, afterwards only in the journal."""
    command: bytes = b""
    """The serialized `Command`, for comparison with a redelivery. Set only if an earlier process accepted it."""
    done_mark_ms: int = 0
    """The stored time mark when the command ended."""
    acked: bool = False

    @property
    def done(self) -> bool:
        """Return whether the command has ended."""
        return self.state >= CommandState.SUCCEEDED


def can_delete_entry(entry: JournalEntry, *, mark_ms: int) -> bool:
    """Return whether an ended command may be deleted: acked, after 24 h, and after `not_after` + 5 min."""
    return (
        entry.done
        and entry.acked
        and mark_ms >= entry.done_mark_ms + KEEP_MS
        and mark_ms >= entry.not_after_ms + DELIVERY_GRACE_MS
    )


def can_delete_cancelled(cancelled_mark_ms: int, *, mark_ms: int) -> bool:
    """Return whether the id of a command that was cancelled before its delivery may be deleted.

    The command's deadline is unknown, so the id is kept until the longest possible deadline has passed.
    """
    return mark_ms >= cancelled_mark_ms + MAX_NOT_AFTER_MS + DELIVERY_GRACE_MS


def can_delete_leftover(entry: JournalEntry, *, process_id: str, mark_ms: int) -> bool:
    """Return whether an earlier process's unfinished command may be deleted: it can no longer be delivered."""
    return (
        not entry.done
        and entry.process_id != process_id
        and mark_ms >= entry.not_after_ms + DELIVERY_GRACE_MS + KEEP_MS
    )


def forgettable(
    entries: Iterable[JournalEntry], cancelled: Mapping[str, int], *, process_id: str, mark_ms: int
) -> tuple[str, ...]:
    """Return the ids that may be deleted. `cancelled` has the time mark at which each id was cancelled."""
    return (
        *(
            entry.command_id
            for entry in entries
            if can_delete_entry(entry, mark_ms=mark_ms)
            or can_delete_leftover(entry, process_id=process_id, mark_ms=mark_ms)
        ),
        *(command_id for command_id, at_ms in cancelled.items() if can_delete_cancelled(at_ms, mark_ms=mark_ms)),
    )


def may_remember_cancel(command_id: str, *, cancelled: int) -> bool:
    """Return whether the journal may store a cancel for an unknown command. `cancelled` counts those stored so far.

    Cancels are not signed. Without a bound a gateway could fill the journal, and the node would answer BUSY for a week.
    """
    return 0 < len(command_id.encode()) <= COMMAND_ID_BYTES_MAX and cancelled < CANCELLED_MAX


def is_small_script(kind: str, *, size_bytes: int) -> bool:
    """Return whether a command may use the journal's reserve: a script may be the only way to clean up a full disk."""
    return kind in {"script.run", "script.user", "script.root"} and size_bytes <= SMALL_SCRIPT_BYTES_MAX


def has_room(*, done_unacked: int, ids: int, journal_full: bool) -> bool:
    """Return whether the journal has room for one more command; otherwise the answer is BUSY."""
    return not journal_full and done_unacked < MAX_DONE_RESULTS and ids < IDS_MAX
