"""What can happen to a daemon's session: the inputs of `state_machine.step`.

`daemon/session/driver.py` creates them from frames, timers, handlers and the journal. The `now_ms` of a step is the
monotonic clock. An input carries any other time that its rule needs.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from bettercompute.delivery.commands import CommandState
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Status
from bettercompute.session.node.authority import CommandAuthority
from bettercompute.session.node.refusals import Relayed

# The stream


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialed:
    """The Session stream is open, and Hello is next."""

    fresh_nonce: bytes
    """16 random bytes. They are used when the last Welcome was applied; otherwise Hello repeats the stored pair."""
    serving_not_before_ms: int | None = None
    serving_not_after_ms: int | None = None
    """Validity of the gateway's TLS certificate; None where the transport has none (in memory), or not yet."""


@dataclass(frozen=True, slots=True)
class GatewayProven:
    """The gateway has shown its certificate after the first message, as it does over a WebSocket."""

    serving_not_before_ms: int
    serving_not_after_ms: int


@dataclass(frozen=True, slots=True)
class ServerFrameReceived:
    """A decoded frame from the gateway, with the host's wall clock at its arrival."""

    frame: messages.ServerFrame
    wall_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamEnded:
    """The stream ended, or the dial failed."""

    jitter: float
    """A random number from [0, 1)."""
    status: Status | None = None
    """None: no gRPC status came (connection lost, TLS, name resolution)."""
    reason: str = ""
    """The `x-bc-reason` trailer; empty: none."""
    pushback_ms: int | None = None
    """The parsed `grpc-retry-pushback-ms`; None: missing, malformed or negative."""
    message: str = ""


@dataclass(frozen=True, slots=True)
class DaemonTick:
    """Time passed. `state_machine.next_tick_ms` says when the next tick is due."""

    wall_ms: int
    load: messages.NodeLoad
    last_heard_ms: int
    """When the connection last gave a sign of life (any frame or an answered PING), on the monotonic clock."""


@dataclass(frozen=True, slots=True)
class RelayRefused:
    """The daemon refused something that the gateway relayed: a bundle, a spec, an answer, a frame."""

    what: Relayed
    reason: str


# Commands


@dataclass(frozen=True, slots=True)
class HandlerProgressed:
    """Progress or output of a running command, at most once in 500 ms."""

    command_id: str
    progress: messages.CommandProgress | None = None
    output: messages.CommandOutput | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerFinished:
    """A command ended, and all of its processes have been reaped."""

    command_id: str
    state: CommandState
    """SUCCEEDED, FAILED or CANCELLED."""
    result: bytes = b""
    reason: str = ""
    message: str = ""
    signature: messages.Signature | None = None


# The journal


@dataclass(frozen=True, slots=True)
class JournalRefused:
    """The journal had no room for the `AcceptCommand` of a step, so no effect of that step was carried out."""

    command_id: str


@dataclass(frozen=True, slots=True)
class JournalRoom:
    """The journal became full, or has room again."""

    full: bool


@dataclass(frozen=True, slots=True)
class JournalRenewed:
    """The journal has a new id (`TakeNewJournalId`), and its events are numbered from 1."""

    journal_id: str
    last_event_seq: int


@dataclass(frozen=True, slots=True)
class EventsJournaled:
    """Events are durable up to this seq."""

    last_event_seq: int


@dataclass(frozen=True, slots=True)
class EventsSent:
    """A batch of `SendEvents` has been queued, up to this seq."""

    session_id: str
    last_seq: int


# The state of the host


Hashes = Mapping[str, bytes]
"""SHA-256 by inventory section."""


@dataclass(frozen=True, slots=True)
class InventoryCollected:
    """The hashes of the newest inventory."""

    hashes: Hashes


@dataclass(frozen=True, slots=True)
class StatusChanged:
    """The newest status report. It is also sent after each Welcome."""

    report: messages.StatusReport


@dataclass(frozen=True, slots=True)
class SpecHeld:
    """The generations of the desired state that the daemon has read and applied."""

    observed_generation: int
    applied_generation: int
    spec_sha256: bytes


@dataclass(frozen=True, slots=True)
class TrustHeld:
    """The trust bundle in force, at start and after an `ApplyTrust`, and the authority that it gives over commands."""

    trust_version: int
    authority: CommandAuthority


DaemonInput = (
    Dialed
    | GatewayProven
    | ServerFrameReceived
    | StreamEnded
    | DaemonTick
    | RelayRefused
    | HandlerProgressed
    | HandlerFinished
    | JournalRefused
    | JournalRoom
    | JournalRenewed
    | EventsJournaled
    | EventsSent
    | InventoryCollected
    | StatusChanged
    | SpecHeld
    | TrustHeld
)
