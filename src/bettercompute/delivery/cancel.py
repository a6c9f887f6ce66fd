"""What a cancel does in each state of a command, in the control plane and at the daemon.

The control plane stores a cancel before it sends one. Cancel frames are not signed, because a gateway that can hold
frames back can stop a command anyway. A cancel stops a command between two actions and never undoes one. See
docs/internals/delivery.md, "Commands".
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.journal_rules import JournalEntry


class ControlPlaneCancel(StrEnum):
    """What the control plane does with a cancel."""

    AT_ONCE = "at-once"
    """Cancelled in the same transaction: no node has it."""
    SEND_FRAME = "send-frame"
    """Stored in the database, and sent to the node on this session or on the next."""
    TOO_LATE = "too-late"


CONTROL_PLANE: Mapping[CommandState, ControlPlaneCancel] = {
    CommandState.PENDING: ControlPlaneCancel.AT_ONCE,
    CommandState.DISPATCHED: ControlPlaneCancel.SEND_FRAME,
    CommandState.ACKED: ControlPlaneCancel.SEND_FRAME,
    CommandState.RUNNING: ControlPlaneCancel.SEND_FRAME,
    CommandState.SUCCEEDED: ControlPlaneCancel.TOO_LATE,
    CommandState.FAILED: ControlPlaneCancel.TOO_LATE,
    CommandState.CANCELLED: ControlPlaneCancel.TOO_LATE,
    CommandState.EXPIRED: ControlPlaneCancel.TOO_LATE,
}


class DaemonCancel(StrEnum):
    """What the daemon does with a cancel frame."""

    REMEMBER = "remember"
    """The id is unknown: answer that it is cancelled, and refuse a late delivery."""
    ANSWER_CANCELLED = "answer-cancelled"
    """The id was remembered by an earlier cancel: answer the same."""
    FINISH = "finish"
    """An earlier daemon process accepted the command and never finished it: end it as cancelled."""
    STOP = "stop"
    """The command runs: stop it between two actions. It may still finish normally."""
    RESEND = "resend"
    """The command has ended: answer with the stored result."""


def daemon_action(entry: JournalEntry | None, *, remembered: bool, process_id: str) -> DaemonCancel:
    """Return what a cancel frame does. `entry` None: the journal does not have the command."""
    if entry is None:
        return DaemonCancel.ANSWER_CANCELLED if remembered else DaemonCancel.REMEMBER
    if entry.done:
        return DaemonCancel.RESEND
    return DaemonCancel.STOP if entry.process_id == process_id else DaemonCancel.FINISH
