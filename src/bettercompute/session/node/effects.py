"""What the daemon must do for its session: the effects that `state_machine.step` returns.

`daemon/session/effects.py` carries them out in the order that `DaemonEffect` describes.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.journal_rules import JournalEntry
from bettercompute.pki.quorum import UnbatchedRuns
from bettercompute.protocol import messages

# Writes to the journal


@dataclass(frozen=True, slots=True)
class AcceptCommand:
    """Store a delivered command. This is the only write that a full journal refuses, with `JournalRefused`."""

    entry: JournalEntry
    command: bytes
    """The delivered `Command`, serialized."""


@dataclass(frozen=True, slots=True)
class AdoptCommand:
    """Take over a command that an earlier process left unfinished and that was delivered again."""

    command_id: str
    attempt: int
    process_id: str
    command: bytes


@dataclass(frozen=True, slots=True)
class StartCommand:
    """Record that a command starts. The boot id, role and version later show whether a reboot or upgrade worked."""

    command_id: str
    boot_id: str
    role: int
    daemon_version: str


@dataclass(frozen=True, slots=True)
class CountUnbatched:
    """Store the start times of destructive commands that run without an approval, before the latest one starts."""

    unbatched: UnbatchedRuns


@dataclass(frozen=True, slots=True)
class FinishCommand:
    """Store a terminal update before it is sent. The id is kept for 24 h after `done_mark_ms`, a server time."""

    command_id: str
    state: CommandState
    update: bytes
    """The terminal `CommandUpdate`, serialized."""
    done_mark_ms: int


@dataclass(frozen=True, slots=True)
class AckCommands:
    """Note that the gateway has committed these results."""

    command_ids: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ForgetCommands:
    """Delete ids of done or cancelled commands that have been kept long enough."""

    command_ids: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RememberCancelled:
    """Store the id of a command that was cancelled before it arrived, so that a late delivery is refused."""

    command_id: str
    mark_ms: int
    """The lower bound of server time at the cancel. It decides when the id may be forgotten."""


@dataclass(frozen=True, slots=True)
class AckEvents:
    """Delete events up to this seq: the control plane has stored them."""

    seq: int


@dataclass(frozen=True, slots=True)
class StoreNonces:
    """Store the nonces that link each Hello to the previous one: before a Hello is sent, and after its Welcome."""

    hello_nonce: bytes
    """Empty once its Welcome was applied: the next Hello then uses a fresh nonce."""
    previous_hello_nonce: bytes


@dataclass(frozen=True, slots=True)
class StoreEpoch:
    """Store the epoch of a Welcome that was applied: the next Hello's `last_epoch`."""

    last_epoch: int


@dataclass(frozen=True, slots=True)
class StoreStamp:
    """Store the gateway's last stamp: the next Hello's `history_stamp`."""

    stamp: bytes


@dataclass(frozen=True, slots=True)
class StoreTime:
    """Store the lower bound of server time and the last confirmed time (see `clock`), also in identity.json."""

    mark_ms: int
    confirmed_ms: int | None


@dataclass(frozen=True, slots=True)
class TakeNewJournalId:
    """Give the journal a new id, renumber its events from 1 and mark them recovered. Answered by `JournalRenewed`."""


JournalWrite = (
    AcceptCommand
    | AdoptCommand
    | CountUnbatched
    | StartCommand
    | FinishCommand
    | AckCommands
    | ForgetCommands
    | RememberCancelled
    | AckEvents
    | StoreNonces
    | StoreEpoch
    | StoreStamp
    | StoreTime
    | TakeNewJournalId
)

# The stream


@dataclass(frozen=True, slots=True)
class SendAgentFrame:
    """Queue a frame on the stream; dropped when the stream has ended."""

    frame: messages.AgentFrame


@dataclass(frozen=True, slots=True)
class SendEvents:
    """Queue a frame of events from the journal: at most 500 events or 512 KiB. Answered by `EventsSent`."""

    session_id: str
    journal_id: str
    after_seq: int
    through_seq: int


@dataclass(frozen=True, slots=True)
class SendInventory:
    """Queue these sections as frames, in this order. A section that the host does not have is skipped."""

    sections: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ResendResult:
    """Queue the stored terminal update of a command that is done and acked."""

    command_id: str


# Work on the host


@dataclass(frozen=True, slots=True)
class StartHandler:
    """Run a command that has passed all checks, and end it after `body.timeout_ms`."""

    command_id: str
    attempt: int
    body: messages.CommandBody


@dataclass(frozen=True, slots=True)
class StopHandler:
    """Stop a command between two actions. `HandlerFinished` then reports either the cancel or the real outcome."""

    command_id: str
    reason: str


@dataclass(frozen=True, slots=True)
class ApplyTrust:
    """Verify and apply a trust bundle. Answered by `TrustHeld`. A bundle that does not verify sets a condition."""

    bundle: messages.SignedTrustBundle


@dataclass(frozen=True, slots=True)
class ApplyDesired:
    """Check a desired state with `delivery.desired_state` and converge the host to it."""

    desired: messages.DesiredState


@dataclass(frozen=True, slots=True)
class OpenTunnel:
    """Verify the ticket and open a Tunnel stream on this session's connection."""

    request: messages.OpenTunnel


@dataclass(frozen=True, slots=True)
class DeliverSecret:
    """Pass an answer to the request with its id; an answer without a request is dropped."""

    response: messages.SecretResponse


@dataclass(frozen=True, slots=True)
class DeliverWorkloadToken:
    """Pass an answer to the request with its id; an answer without a request is dropped."""

    response: messages.WorkloadTokenResponse


@dataclass(frozen=True, slots=True)
class SetCondition:
    """Raise or clear a condition of the node. The next status report carries it."""

    type: str
    holds: bool
    reason: str = ""
    message: str = ""


@dataclass(frozen=True, slots=True)
class Warn:
    """Write a warning to the daemon's log."""

    reason: str
    message: str


# The next stream


class Redial(StrEnum):
    """How the next attempt reaches a gateway."""

    SAME_CONNECTION = "same-connection"
    """Keep the connection: the gateway only asks for a short wait."""
    NEW_CONNECTION = "new-connection"
    """Close the connection and dial again, preferring another URL or address."""


@dataclass(frozen=True, slots=True)
class EndSession:
    """End the stream from this side. `StreamEnded` follows, as for any other end."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class WaitThenDial:
    """Wait exactly this long, then open the next Session stream."""

    delay_ms: int
    redial: Redial
    attempt: int
    """The `x-bc-attempt` header: how often the handshake rate limit has refused this node since its last Welcome."""


DaemonEffect = (
    JournalWrite
    | SendAgentFrame
    | SendEvents
    | SendInventory
    | ResendResult
    | StartHandler
    | StopHandler
    | ApplyTrust
    | ApplyDesired
    | OpenTunnel
    | DeliverSecret
    | DeliverWorkloadToken
    | SetCondition
    | Warn
    | EndSession
    | WaitThenDial
)
"""Persist before send: the journal writes of a step come first. They are one transaction, which is on disk before any
other effect of the step.

The other effects follow in order. Several steps may share a transaction, but their effects keep the order of the steps.
When the journal refuses the `AcceptCommand` of a step, no effect of that step is carried out.
"""
