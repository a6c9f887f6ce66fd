"""Commands, and the runs (batches) that make one for each of many nodes.

A command is one action on one node, and its kind says which. "Run" and "batch" mean the same. A dangerous batch waits
until approvers have signed it. In a stepwise batch, each command is held back until a step request releases it.
"""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field

from bettercompute.delivery import commands
from bettercompute.delivery.limits import BATCH_NODES_MAX
from bettercompute.models.fields import Body, Id, Text
from bettercompute.models.messages import GivenPayload, Progress
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.nodes import Attestation, NodeIds, NodeState, Selector
from bettercompute.models.occupancy import OccupancyShape
from bettercompute.models.secret_fields import Secret
from bettercompute.protocol.limits import DEFAULT_NOT_AFTER_MS, MAX_NOT_AFTER_MS, MAX_TIMEOUT_MS

__all__ = [
    "ApprovalState",
    "Asked",
    "Batch",
    "BatchItem",
    "BatchOutput",
    "BatchSummary",
    "CancelAnswer",
    "CancelBatchAnswer",
    "CancelBatchRequest",
    "CancelRequest",
    "CommandOutput",
    "CommandShape",
    "CommandState",
    "Made",
    "Output",
    "OutputShape",
    "Preview",
    "RunAnswer",
    "RunRequest",
    "StepAnswer",
    "StepRequest",
    "StopAnswer",
]

# A rejected command is stored, and shown, as failed.
CommandState = Annotated[
    str, OneOf(state.name.lower() for state in commands.CommandState if state is not commands.CommandState.REJECTED)
]
# `OneOf` lists the values in the OpenAPI document. It imports `module:name` only when that document is built.
ApprovalState = Annotated[str, OneOf("store.approvers:SHOWN_STATES")]


class CommandShape(Model):
    """A command and its outcome."""

    id: str
    """A UUID. Routes also take its first 8 or more characters, if they are unique."""
    node_id: str
    """The node that runs it."""
    kind: str
    """What it does, such as `script.root`. `GET /v1/kinds` lists the kinds."""
    lane: str
    """The queue on the node in which it runs: `control`, `bulk` or `script`. Lanes do not block each other."""
    state: CommandState
    """How far it has come. `succeeded`, `failed`, `cancelled` and `expired` are final."""
    reason: str
    """Why it is in this state, as a code for programs. It may be empty."""
    message: str
    """Why it is in this state, as a sentence for people. It may be empty."""
    overdue: bool
    """The command was sent, and is still unfinished after `not_after`."""
    batch_id: str | None
    """The run or rollout that it belongs to. Null: none."""
    payload: dict[str, Any]
    """Its arguments as its creator spelled them. `x-schema-by-kind` names the schema of each kind.

    Lists shorten the long strings of a script. `GET /v1/commands/ID` has them whole.
    """
    result: dict[str, Any] | None
    """What the node answered, in the schema of its kind. Null: it has not finished, has no result, or is withheld."""
    withheld: bool
    """Payload, result and output are hidden, because this is a script that the caller's token may not run."""
    attestation: Attestation
    """`none`, `expected`, `verified`, `unsigned` or `forged`: whether the node's own key signed the outcome."""
    attestation_reason: str
    """Why the signature was not accepted. Otherwise empty."""
    unauthenticated: bool = False
    """The node's report came over a WebSocket and is not `verified`, so a TLS-terminating proxy could have forged
    it."""
    progress: Progress | None
    """The node's last report of progress. Null: there is none, or the command has finished."""
    attempt: int
    """How often it has been sent. It is sent again if a session ends before the node has confirmed it."""
    age_ms: int
    """How long ago it was made, by the database's clock."""
    created_at: Time
    """When it was made."""
    created_by: str
    """The name of the API token or user that made it."""
    not_before: Time | None
    """The earliest time at which it may be sent. A back-off or a pending approval postpones it."""
    asked_not_before: Time | None
    """The earliest send time that its creator requested. Null: immediately."""
    not_after: Time | None
    """It expires if it has not begun by this time."""
    timeout_ms: int
    """How long it may run on the node."""
    cancel_requested_at: Time | None
    """When somebody asked to cancel it. Null: nobody has."""
    dispatched_at: Time | None
    """When a gateway sent it. Null: not yet."""
    acked_at: Time | None
    """When the node confirmed that it has stored the command. Null: no confirmation has come."""
    running_at: Time | None
    """When the control plane learned that it runs. Null: no such report has come."""
    started_at: Time | None
    """When it began, as the node reports it. Null: unknown, or not yet."""
    finished_at: Time | None
    """When it reached its final state. Null: not yet."""


class OutputShape(Model):
    """A piece of a command's output. `dropped_bytes` counts the bytes just before it that are lost for good."""

    offset: int
    """The position of its first byte in the output."""
    data_base64: str
    """The bytes, in base64. A piece may end in the middle of a character."""
    dropped_bytes: int
    """How many bytes just before it are lost for good."""


class RunRequest(Body):
    """The kind of command to run, and where: on named nodes, on those that match a selector, or on all."""

    kind: Text
    """What to do, such as `script.root`. `GET /v1/kinds` lists the kinds."""
    payload: Secret[GivenPayload] = Field(default_factory=dict)
    """The arguments, in the schema of the kind."""
    nodes: NodeIds | None = None
    """The ids of the nodes. Give exactly one of `nodes`, `selector` and `all`."""
    selector: Selector | None = None
    """The nodes whose labels and fields match, as in `gpu=h100,site!=x`."""
    all: bool = False
    """Every node in the caller's scope whose role runs this kind."""
    batch_id: Id | None = None
    """Add the commands to this existing batch. It must have the same creator and the same kind."""
    timeout_ms: Annotated[int, Field(ge=1, le=MAX_TIMEOUT_MS)] | None = None
    """How long each command may run on its node. Null: the kind's default."""
    not_before_ms: Annotated[int, Field(ge=0, le=MAX_NOT_AFTER_MS)] = 0
    """Send the commands this long from now at the earliest, by the database's clock. Less than `not_after_ms`."""
    not_after_ms: Annotated[int, Field(ge=1, le=MAX_NOT_AFTER_MS)] = DEFAULT_NOT_AFTER_MS
    """A command expires if it has not begun this long from now, as when its node stays offline."""
    unbatched: bool = False
    """For a destructive kind: skip approval. This counts against each node's hourly allowance of such commands."""
    stepwise: bool = False
    """Send each command only when `POST /v1/batches/ID/steps` names it, and not before the run has its approvals."""


class Made(Model):
    """A newly created command."""

    id: str
    """Pass it to `/v1/commands/ID` for the state and the result."""
    node_id: str
    """The node that will run it."""


class RunAnswer(Model):
    """The commands of a run. After `gives_up_after_ms` none of them can still begin or run."""

    batch_id: str
    """Pass it to `/v1/batches/ID` to wait for the results."""
    kind: str
    """What the commands do."""
    gives_up_after_ms: int
    """After this long from now, none of the commands can still begin or run."""
    commands: list[Made]
    """One for each node."""
    without_session: list[str]
    """Nodes that were not connected at the request. Their commands wait for a connection until `not_after`."""
    approvals_required: int = 0
    """How many approvers must sign the batch before any command is sent. 0: it needs no approval."""
    affects: str = ""
    """The instances, bookings and rentals that it disturbs, in one line. Empty: none."""


class Output(Model):
    """Output chunks in order. Poll from `next_offset` while the command runs."""

    items: list[OutputShape]
    """The pieces that are kept from `from_offset` on. Empty: nothing new was written."""
    next_offset: int
    """Pass it as `from_offset` to get what follows."""


class CancelRequest(Body):
    """The reason, for the node's log and the audit log."""

    reason: Text = ""
    """An explanation, for the node's log and the audit log."""


class CancelAnswer(Model):
    """The outcome of the request, and the state of the command after it."""

    id: str
    """The whole id of the command."""
    outcome: Annotated[str, OneOf("store.commands:CancelOutcome")]
    """`cancelled`: it was never sent. `requested`: its node is asked to stop it. `too-late`: it had finished."""
    state: CommandState
    """The state of the command after this request."""


class Asked(Model):
    """A node of the run, with its connection state."""

    node_id: str
    """A node that would get a command."""
    state: NodeState
    """Unless it is `connected`, the command would wait for the node."""


class Preview(Model):
    """The nodes that would get a command."""

    kind: str
    """What the commands would do."""
    nodes: list[Asked]
    """The nodes that the request chooses now."""
    approvals_required: int = 0
    """How many approvers would have to sign. 0: it needs no approval."""
    destructive: bool = False
    """The kind interrupts a node, or destroys data."""
    affects: str = ""
    """The instances, bookings and rentals that it disturbs, in one line. Empty: none."""
    occupancy: dict[str, OccupancyShape] = Field(default_factory=dict)
    """The occupied and the enabled nodes, by id. Only for a kind that disturbs them, or with `with_occupancy`."""


class BatchSummary(Model):
    """A summary of a run."""

    batch_id: str
    """Pass it to `/v1/batches/ID` for the state of each command."""
    kind: str
    """The kind of its first command."""
    created_by: str
    """The name of the API token or user that began it."""
    created_at: Time
    """When its first command was made."""
    counts: dict[str, int]
    """How many of its commands are in each state."""
    program: str = ""
    """The first line of its script, if the caller may see it."""
    first_nodes: list[str] = Field(default_factory=list)
    """Up to 50 of its nodes."""
    purpose: str = ""
    """The request that it is a part of, such as `backup of instance web-1`. Empty: the run was requested directly."""


class BatchItem(Model):
    """The status of one command in a batch."""

    id: str
    """Pass it to `/v1/commands/ID` for the result."""
    node_id: str
    """The node that runs it."""
    state: CommandState
    """Its state. Only a final state is guaranteed to be up to date."""
    reason: str
    """Why it is in this state, as a code for programs. It may be empty."""
    message: str
    """Why it is in this state, as a sentence for people. It may be empty."""


class Batch(Model):
    """The status of a batch: all commands, or only those that finished after a cursor."""

    batch_id: str
    """The whole id of the batch."""
    open: int
    """How many commands have not finished."""
    items: list[BatchItem]
    """The commands that finished after `since`. All commands, if `since` is missing or no longer known."""
    cursor: str
    """Pass it as `since` to get only commands that finish later."""


class CommandOutput(Model):
    """A command's output since the requested offset, and its progress."""

    id: str
    """The command that wrote it."""
    pieces: list[OutputShape]
    """What is kept from the requested offset on, in order."""
    next_offset: int
    """The offset to ask for next."""
    progress: Progress | None
    """The node's last report of progress. Null: there is none."""


class BatchOutput(Model):
    """The requested commands that have output or progress to show."""

    items: list[CommandOutput]
    """One entry for each command that has something to show."""


class StepRequest(Body):
    """The commands to send next."""

    commands: Annotated[list[Id], Field(min_length=1, max_length=BATCH_NODES_MAX)]
    """The ids of commands of this batch."""


class StepAnswer(Model):
    """The state of the batch. Commands are released only while it is `approved`."""

    batch_id: str
    """The whole id of the batch."""
    state: ApprovalState
    """Unless it is `approved`, this step has released nothing."""
    released: int
    """How many commands this step released. Commands that were released before do not count."""


class StopAnswer(Model):
    """How many commands were cancelled before their release."""

    batch_id: str
    """The whole id of the batch."""
    cancelled: int
    """How many commands will never be sent."""


class CancelBatchRequest(Body):
    """Which commands of the batch to cancel, and why."""

    reason: Text = ""
    """An explanation, for the nodes' logs and the audit log."""
    only_unacked: bool = False
    """Cancel the commands that no node has acknowledged, and let the others continue."""


class CancelBatchAnswer(Model):
    """The ids of the commands that were unfinished. Finished commands are not changed."""

    batch_id: str
    """The whole id of the batch."""
    cancelled: list[str]
    """Commands that were cancelled before they were sent."""
    requested: list[str]
    """Commands in flight, whose nodes are asked to stop them."""
    rollout_cancelled: bool = False
    """The batch belongs to a rollout that was unfinished. That rollout is cancelled, and starts no more nodes."""
