"""What can happen to a session at the gateway: the inputs of `state_machine.step`.

`gateway/session.py` creates them from frames, commits, notifications and timers.
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.delivery.commands import OutgoingCommand
from bettercompute.delivery.desired_state import StoredSpec
from bettercompute.protocol import messages
from bettercompute.session.gateway.hello_records import HeldCommand

# The stream


@dataclass(frozen=True, slots=True)
class FrameReceived:
    """A decoded frame after Hello."""

    frame: messages.AgentFrame


@dataclass(frozen=True, slots=True)
class FrameRefused:
    """The next message is not a valid frame: too large, truncated or undecodable."""

    message: str


@dataclass(frozen=True, slots=True)
class SlowConsumer:
    """The outbound queue exceeded its limit."""

    queued_bytes: int


@dataclass(frozen=True, slots=True)
class StreamEndedByNode:
    """The daemon ended the stream, or the connection was lost."""

    message: str = ""


@dataclass(frozen=True, slots=True)
class Tick:
    """Time passed. The liveness loop sends this input every 5 s."""

    progress_ms: int | None = None
    """When a transfer on the node's connection last made a step. Heartbeats wait behind it, so it counts as one."""


# Dispatch


@dataclass(frozen=True, slots=True)
class CommandsMarked:
    """The dispatch transaction committed: these rows are dispatched (or re-sent) in this session's epoch, in seq order.

    It lists every command marked as dispatched. The session holds back those for which it has no credits.
    """

    commands: tuple[OutgoingCommand, ...]
    settled: tuple[str, ...] = ()
    """Commands that the session had held back and now wanted to send, but that are no longer in flight."""


@dataclass(frozen=True, slots=True)
class MarkedCommandsFound:
    """The commands marked as dispatched to this session, read after a dispatch transaction whose outcome is unknown."""

    commands: tuple[HeldCommand, ...]


@dataclass(frozen=True, slots=True)
class PutBackCommitted:
    """A command refused BUSY is pending again (or cancelled). Dispatch may pick it after its `not_before`."""

    command_id: str


@dataclass(frozen=True, slots=True)
class BackOffOver:
    """The back-off has ended for a BUSY command that stayed in flight because the node had accepted it before."""

    command: HeldCommand


# Facts


@dataclass(frozen=True, slots=True)
class FactsCommitted:
    """Facts of this session are durable: the daemon may forget them."""

    command_ids: tuple[str, ...] = ()
    """Commands with a terminal fact in the batch, including late or unknown ones and those of other nodes."""
    journal_id: str = ""
    acked_event_seq: int = 0
    """The acked event seq in the session row after the commit; 0: the batch held no events of this session."""


@dataclass(frozen=True, slots=True)
class FactsFailed:
    """A batch with facts of this session did not commit, for a transient reason: the daemon must send them again."""

    message: str


@dataclass(frozen=True, slots=True)
class FactsRejected:
    """The database rejected a batch of writes, and bisection traced the fault to a frame of this session."""

    message: str


# Requests of operators and answers of services


@dataclass(frozen=True, slots=True)
class CancelRequested:
    """A cancel was requested for a command in flight on this node. Its row says so already."""

    command_id: str
    reason: str = ""


@dataclass(frozen=True, slots=True)
class SpecPublished:
    """The node's spec has a newer generation, or the answer to `RequestSpec` has been read."""

    spec: StoredSpec
    requested: bool = False
    """True for the answer to `RequestSpec`: sent even when this session was offered the generation before."""


@dataclass(frozen=True, slots=True)
class SecretAnswered:
    """The broker's answer to an `AskSecret`."""

    response: messages.SecretResponse


@dataclass(frozen=True, slots=True)
class WorkloadTokenAnswered:
    """The issuer's answer to an `AskWorkloadToken`."""

    response: messages.WorkloadTokenResponse


@dataclass(frozen=True, slots=True)
class TunnelRequested:
    """A verified ticket for this node: ask the daemon to open a Tunnel stream."""

    tunnel_id: str
    ticket: str


@dataclass(frozen=True, slots=True)
class DrainRequested:
    """The daemon must reconnect after this time: for a drain, a rebalance or a newer trust bundle."""

    reconnect_after_ms: int
    reason: str = "draining"


@dataclass(frozen=True, slots=True)
class GatewaysChanged:
    """The addresses of the live gateways have changed."""

    urls: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StampMade:
    """The newest stamp of the database, for the node to keep. Empty: there is none."""

    stamp: bytes


# Forced ends of the session


@dataclass(frozen=True, slots=True)
class Superseded:
    """A newer session of this node committed its Hello on this gateway."""


@dataclass(frozen=True, slots=True)
class ZombieFound:
    """The flush of last-seen times matched no row: a newer session lives on another gateway."""


@dataclass(frozen=True, slots=True)
class NodeRevoked:
    """The certificate of this session is revoked, for example by an operator or by a quarantine."""

    notice: messages.RevocationNotice


@dataclass(frozen=True, slots=True)
class NodeLocked:
    """An operator has locked the node. Message and pushback are those of `node_locks.refuse_locked`."""

    message: str
    pushback_ms: int


@dataclass(frozen=True, slots=True)
class LeaseLost:
    """The gateway is fenced: it may write nothing more about this session, not even its end."""


@dataclass(frozen=True, slots=True)
class GatewayStopping:
    """The process is shutting down gracefully."""


EndingInput = (
    SlowConsumer
    | StreamEndedByNode
    | FactsFailed
    | FactsRejected
    | Superseded
    | ZombieFound
    | NodeRevoked
    | NodeLocked
    | LeaseLost
    | GatewayStopping
)
"""Inputs that end the session, each with its row in `closing.CLOSINGS`."""

GatewayInput = (
    EndingInput
    | FrameReceived
    | FrameRefused
    | Tick
    | CommandsMarked
    | MarkedCommandsFound
    | PutBackCommitted
    | BackOffOver
    | FactsCommitted
    | CancelRequested
    | SpecPublished
    | SecretAnswered
    | WorkloadTokenAnswered
    | TunnelRequested
    | DrainRequested
    | GatewaysChanged
    | StampMade
)
