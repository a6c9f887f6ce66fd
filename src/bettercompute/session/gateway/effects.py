"""What the gateway must do for a session: the effects that `state_machine.step` returns.

`gateway/session.py` carries them out in order.
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.delivery.facts import Fact
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Status


@dataclass(frozen=True, slots=True)
class SendFrame:
    """Queue a frame on the stream."""

    frame: messages.ServerFrame


@dataclass(frozen=True, slots=True)
class RecordFacts:
    """Queue the node's reports for a commit. Answered by `FactsCommitted`, `FactsFailed` or `FactsRejected`."""

    facts: tuple[Fact, ...]


@dataclass(frozen=True, slots=True)
class PokeDispatch:
    """A command may have become sendable: call `dispatch.dispatch_demand` in the next dispatch transaction."""


@dataclass(frozen=True, slots=True)
class PutBack:
    """Requeue a command that the node refused as BUSY: a fenced write makes it pending again after a back-off.

    It matches only a row in flight with this epoch, session and attempt. With a cancel requested the row becomes
    cancelled. A command that is acked or running keeps its state, and `BackOffOver` follows later. The answer is
    `PutBackCommitted`, also when no row matched.
    """

    command_id: str
    attempt: int
    back_off_ms: int


@dataclass(frozen=True, slots=True)
class RequestSpec:
    """Read the node's spec and answer with `SpecPublished(requested=True)`; without a spec there is no answer."""


@dataclass(frozen=True, slots=True)
class AskSecret:
    """Relay a request to the secrets broker. Answered by `SecretAnswered`."""

    request: messages.SecretRequest


@dataclass(frozen=True, slots=True)
class AskWorkloadToken:
    """Relay a request to the token issuer. Answered by `WorkloadTokenAnswered`."""

    request: messages.WorkloadTokenRequest


@dataclass(frozen=True, slots=True)
class Close:
    """End the stream with this status, after the frames that are queued. Always the last effect of a session.

    With `disconnect_write` the disconnect is recorded, fenced by the epoch, once the facts of this session have
    committed or failed; node.disconnected carries `reason`. Without `disconnect_write` the session row belongs to
    another session and stays as it is.
    """

    status: Status
    reason: str
    message: str
    disconnect_write: bool
    pushback_ms: int | None = None


GatewayEffect = SendFrame | RecordFacts | PokeDispatch | PutBack | RequestSpec | AskSecret | AskWorkloadToken | Close
"""Carried out in order. Commit before ack: an Ack frame comes only out of `FactsCommitted`."""
