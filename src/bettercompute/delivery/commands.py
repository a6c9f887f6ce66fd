"""The states of a command and every transition ("move") between them, in two tables.

`MOVES` has the moves of the control plane: dispatch, put-back (requeue after BUSY), expiry, cancel, and the resume
rules, which settle in-flight commands at Hello. Any other move is a bug and raises. `FACT_MERGE` has every pair of a
stored state and one that a daemon reports. A report never raises. See docs/internals/delivery.md, "Commands".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum, StrEnum

from bettercompute.errors import Bug


class CommandState(IntEnum):
    """The state of a command. The numbers are those used on the wire and in signatures."""

    PENDING = 1
    DISPATCHED = 2
    ACKED = 3
    RUNNING = 4
    SUCCEEDED = 5
    FAILED = 6
    CANCELLED = 7
    EXPIRED = 8
    REJECTED = 9


IN_FLIGHT = frozenset({CommandState.DISPATCHED, CommandState.ACKED, CommandState.RUNNING})
TERMINAL = frozenset({CommandState.SUCCEEDED, CommandState.FAILED, CommandState.CANCELLED, CommandState.EXPIRED})
"""Stored terminal states. REJECTED exists only on the wire: it is stored as failed, with the rejection as reason."""


class Move(StrEnum):
    """A change of a command's state by the control plane."""

    DISPATCH = "dispatch"
    CANCEL_PENDING = "cancel-pending"
    EXPIRE = "expire"
    PUT_BACK = "put-back"
    PUT_BACK_CANCELLED = "put-back-cancelled"
    SUCCEED = "succeed"
    """By a resume rule: Hello proves success, as a new boot id does for a reboot."""
    FAIL = "fail"
    """By a resume rule, `nodes forget` or `commands abandon`."""
    CANCEL = "cancel"
    """By a resume rule: the node may not run this kind, or it lost its journal while a cancel was requested."""


_IN_FLIGHT_MOVES: Mapping[Move, CommandState] = {
    Move.SUCCEED: CommandState.SUCCEEDED,
    Move.FAIL: CommandState.FAILED,
    Move.CANCEL: CommandState.CANCELLED,
}

MOVES: Mapping[tuple[CommandState, Move], CommandState] = {
    (CommandState.PENDING, Move.DISPATCH): CommandState.DISPATCHED,
    (CommandState.PENDING, Move.CANCEL_PENDING): CommandState.CANCELLED,
    (CommandState.PENDING, Move.EXPIRE): CommandState.EXPIRED,
    (CommandState.DISPATCHED, Move.PUT_BACK): CommandState.PENDING,
    # A command that the node has accepted stays in flight: it is held back and sent again later.
    (CommandState.ACKED, Move.PUT_BACK): CommandState.ACKED,
    (CommandState.RUNNING, Move.PUT_BACK): CommandState.RUNNING,
    **{(state, Move.PUT_BACK_CANCELLED): CommandState.CANCELLED for state in IN_FLIGHT},
    **{(state, move): to for state in IN_FLIGHT for move, to in _IN_FLIGHT_MOVES.items()},
}


def moved(state: CommandState, move: Move) -> CommandState:
    """Return the state after a move of the control plane. A move that is not in the table is a bug."""
    try:
        return MOVES[state, move]
    except KeyError:
        raise Bug(f"a command that is {state.name.lower()} cannot {move}; MOVES has no such entry") from None


class Merge(StrEnum):
    """What happens to a state that a daemon reports."""

    STORE = "store"
    REPEAT = "repeat"
    """The same state again: only progress and output are stored."""
    BACKWARDS = "backwards"
    """An older state than the stored one: ignored and counted."""
    LATE = "late"
    """A terminal state for a command that has ended: acked, counted and dropped."""


REPORTABLE = (
    CommandState.ACKED,
    CommandState.RUNNING,
    CommandState.SUCCEEDED,
    CommandState.FAILED,
    CommandState.CANCELLED,
    CommandState.EXPIRED,
)


def _merge(stored: CommandState, reported: CommandState) -> Merge:
    if stored in TERMINAL:
        return Merge.LATE if reported in TERMINAL else Merge.BACKWARDS
    if reported == stored:
        return Merge.REPEAT
    return Merge.STORE if reported > stored else Merge.BACKWARDS


FACT_MERGE: Mapping[tuple[CommandState, CommandState], Merge] = {
    (stored, reported): _merge(stored, reported)
    for stored in CommandState
    if stored is not CommandState.REJECTED
    for reported in REPORTABLE
}


def merge(stored: CommandState | None, reported: CommandState) -> Merge:
    """Return what happens to a reported state; never raises. `stored` None: the node has no such command."""
    if stored is None:
        return Merge.LATE
    return FACT_MERGE.get((stored, reported), Merge.BACKWARDS)


def highest(states: Iterable[CommandState]) -> CommandState:
    """Return the state that wins within one batch: the first terminal one, otherwise the highest."""
    best = CommandState.PENDING
    for state in states:
        if state in TERMINAL:
            return state
        best = max(best, state)
    return best


@dataclass(frozen=True, slots=True, kw_only=True)
class OutgoingCommand:
    """A command that is about to be sent. Its row is already dispatched, or re-sent, in the session's epoch."""

    command_id: str
    kind: str
    lane: int
    seq: int
    attempt: int
    """How often the command has been sent, this time included."""
    seen: CommandState | None
    """The highest state that the node has reported: None, ACKED or RUNNING."""
    body: bytes
    signature: bytes = b""
    """The serialized `Signature`; empty when the command is not signed."""
    batch_approval: bytes = b""
    batch_proof: bytes = b""
