"""The rules of a backup: when it may begin, what it is called, when it gives up, and which older ones are deleted."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.vms import imports
from bettercompute.vms.states import State
from bettercompute.workflows.copying import Failed

__all__ = ["KEEP_MAX", "Cancelled", "Stored", "check_begin", "default_name", "interruption", "may_copy", "surplus"]

KEEP_MAX: Final = 1_000
_SETTLES_WITHIN_MS: Final = 6 * 3_600_000
# How much of an instance's name goes into a backup's. With the time and the suffix, that makes 63 characters.
_INSTANCE_CHARS_MAX: Final = 42


@dataclass(frozen=True, slots=True)
class Cancelled:
    """A later request, such as a cancellation or the instance's deletion, has ended the backup."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class Stored:
    """The uploaded backup is accepted."""

    doubt: str = ""
    """Why the backup storage could not confirm the backup, which then replaces no older one. Empty: no problem."""


def check_begin(
    entry: messages.InstanceSpec, state: State, *, host_is_away: bool, keep: int | None, backups: int
) -> None:
    """Refuse a backup that could not be made. `backups` is how many the instance has."""
    if keep is not None and not 1 <= keep <= KEEP_MAX:
        problem = f"cannot be {keep}: it counts the new backup too, so give 1 to {KEEP_MAX:,}"
        raise refuse(Reason.BAD_REQUEST, f"--keep {problem}", for_customer=f"the number of backups to keep {problem}")
    imports.check_finished(entry)
    subject = f"instance {entry.name}"
    if state in {State.DELETING, State.DELETED, State.LOST}:
        fix = "`better-compute images list` shows its earlier backups"
        raise conflict(Code.WRONG_STATE, f"{subject} is {state}, so it has no disks to back up", fix)
    if host_is_away:
        fix = "back it up when the host is connected"
        raise conflict(Code.HOST_OFFLINE, f"{subject} is on a host that is offline", fix, customer_fix=fix)
    if keep is None and backups >= KEEP_MAX:
        problem = f"{subject} has {backups:,} backups, which is the limit"
        raise conflict(Code.LIMIT_REACHED, problem, "give --keep N", customer_fix="delete one first")
    if not entry.made:  # the host has not created the disks yet
        fix = f"wait until `better-compute instances show {entry.name}` says that it runs"
        raise conflict(Code.INSTANCE_BUSY, f"{subject} has no disks yet", fix, customer_fix="wait until it runs")


def default_name(instance: str, *, now_ms: int, random: bytes) -> str:
    """Return a name such as `web-1-20261226-060601-9f3a`. The suffix tells the instances of two owners apart."""
    time = datetime.fromtimestamp(now_ms // 1000, UTC)
    return f"{instance[:_INSTANCE_CHARS_MAX]}-{time:%Y%m%d-%H%M%S}-{random.hex()}"


def interruption(
    state: State | None, *, is_same_allocation: bool, cancelled_by: str, is_uploaded: bool = False
) -> Cancelled | Failed | None:
    """Return what ends a running backup. `state` is None if the instance is unknown."""
    if cancelled_by:
        return Cancelled("cancelled", f"{cancelled_by} has cancelled it")
    if state is None or state in {State.DELETING, State.DELETED}:
        return Cancelled("deleted", "the instance was deleted")
    if is_uploaded:  # the copy is complete, so it no longer depends on the host
        return None
    if not is_same_allocation:  # the instance was recovered on another host
        return Cancelled("repaired", "the instance was made again on another host")
    if state is State.LOST:
        return Failed("lost", "the host has lost the instance's disks")
    return None


def may_copy(state: State, *, waited_ms: int) -> bool | Failed:
    """Return whether the first copy may begin. False: wait for a change such as a rebuild. `Failed`: give up."""
    if state not in {State.STARTING, State.STOPPING}:
        return True
    if waited_ms < _SETTLES_WITHIN_MS:
        return False
    return Failed("not-settled", f"the instance was still {state} after 6 hours: back it up when that has ended")


def surplus(others_newest_first: Sequence[str], *, keep: int | None) -> Sequence[str]:
    """Return the backups to delete after a new one has been made. `keep` counts the new one; None keeps all."""
    return () if keep is None else others_newest_first[keep - 1 :]
