"""Rollouts: a change that reaches many nodes, a few at a time.

A node is a server that runs our daemon, `bcd`, and its spec is its desired state. A rollout has `max_concurrency`
slots, which the fields below call places. A node's turn is the time for which it occupies one. Canaries are the nodes
that go first. A rollout halts when too many nodes have failed, and then waits for an operator.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import BeforeValidator, Field

from bettercompute.delivery.limits import ROLLOUT_NODES_MAX
from bettercompute.models.fields import Body, Id, NodeId, Text
from bettercompute.models.messages import GivenPayload, GivenSpec
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.nodes import NodeIds, Selector
from bettercompute.models.secret_fields import Secret
from bettercompute.protocol.limits import MAX_NOT_AFTER_MS, MAX_TIMEOUT_MS
from bettercompute.rollouts.pace import RolloutState, WaitsFor

__all__ = [
    "ExcludeNode",
    "NewRollout",
    "NodeCounts",
    "ResumeRollout",
    "RolloutNode",
    "RolloutShape",
    "Share",
    "WorkflowState",
]

Share = Annotated[
    Text, BeforeValidator(lambda value: str(value) if type(value) is int else value, json_schema_input_type=Text | int)
]
"""A number of nodes, or a percentage such as `10%`."""

WorkflowState = Annotated[str, OneOf("rollouts.workflows:WorkflowState")]


class NewRollout(Body):
    """The change and its target nodes. A change is a command (`kind`, `payload`), spec sections or a `bcd` version."""

    kind: Text | None = None
    """The command to run on each node. Give exactly one of `kind`, `sections` and `version`."""
    payload: Secret[GivenPayload] = Field(default_factory=dict)
    """With `kind`: the arguments, in the schema of the kind."""
    sections: GivenSpec | None = None
    """Instead of `kind`: spec sections, or parts of one such as `host.telemetry`, by name. Others are unchanged."""
    version: Id | None = None
    """Instead of `kind`: a version listed by `/v1/releases`. Each node gets the release for its platform."""
    nodes: NodeIds | None = None
    """The ids of the nodes. Give exactly one of `nodes`, `selector` and `all`."""
    selector: Selector | None = None
    """The nodes whose labels and fields match, as in `gpu=h100,site!=x`."""
    all: bool = False
    """Every node in the caller's scope that can take the change."""
    max_concurrency: Share = "1"
    """The most nodes in progress at once: a number, or a percentage such as `10%`."""
    max_failures: Share = "0"
    """The rollout halts when more nodes than this have failed: a number or a percentage."""
    canary: Share = ""
    """The nodes that go first: a number, a percentage or a selector. A single canary failure halts the rollout."""
    soak_ms: Annotated[int, Field(ge=0, le=MAX_NOT_AFTER_MS)] = 0
    """The delay between the canaries and the remaining nodes."""
    pause_ms: Annotated[int, Field(ge=0, le=MAX_NOT_AFTER_MS)] = 0
    """After a node has finished, the delay before the next node takes its slot of `max_concurrency`."""
    watch_ms: Annotated[int, Field(ge=0, le=MAX_NOT_AFTER_MS)] | None = None
    """A node that disconnects within this time of its change keeps its concurrency slot, and fails if it stays offline.

    Default: 5 minutes, or 0 for a kind that only reads.
    """
    window: Text = ""
    """Nodes are started only within these hours: `Mon-Fri 22:00-05:00 Europe/Berlin`."""
    timeout_ms: Annotated[int, Field(ge=1, le=MAX_TIMEOUT_MS)] | None = None
    """How long the work on one node may take. Null: the default of the kind or the change."""
    not_before_ms: Annotated[int, Field(ge=0, le=MAX_NOT_AFTER_MS)] = 0
    """Start the first node this long from now at the earliest."""
    not_after_ms: Annotated[int, Field(ge=1, le=MAX_NOT_AFTER_MS)] | None = None
    """How long to wait for offline nodes. Default: one day, or 7 days with a window."""
    unbatched: bool = False
    """For a destructive kind: skip approval. This counts against each node's hourly allowance of such commands."""
    why: Text = ""
    """An explanation, for other operators, approvers and the audit log."""
    follow: bool = False
    """With `sections`: keep the rollout open, and apply it to each node that matches `selector` or `all` later."""
    max_nodes: Annotated[int, Field(ge=1, le=ROLLOUT_NODES_MAX)] = ROLLOUT_NODES_MAX
    """Refuse the request if `selector` or `all` selects more nodes than this."""
    skip_occupied: bool = False
    """With `kind`: skip each node that a customer depends on, now or when its turn comes."""
    drain: bool = False
    """With `kind`: live-migrate each host's running VMs away before its command, and enable the host again
    afterwards."""


class ResumeRollout(Body):
    """Options for resuming a rollout."""

    retry_failed: bool = False
    """Retry the nodes that have failed."""
    max_concurrency: Share | None = None
    """A new limit of nodes in progress at once: a number or a percentage. Null: as before."""
    max_failures: Share | None = None
    """A new limit of failed nodes: a number or a percentage. Null: as before."""
    ignore_ceph: bool = False
    """From now on, reboot Ceph servers also while Ceph is degraded or its health is unknown. VMs may hang."""


class ExcludeNode(Body):
    """The node to take out of a rollout."""

    node_id: NodeId
    """One of the rollout's nodes."""


class NodeCounts(Model):
    """How many nodes are in each state."""

    total: int
    """All nodes of the rollout."""
    waiting: int = 0
    """Nodes whose turn has not come."""
    away: int | None = None
    """How many of the waiting nodes are offline. Null in lists."""
    running: int = 0
    """Nodes that are in progress."""
    succeeded: int = 0
    """Nodes that have the change."""
    failed: int = 0
    """Nodes on which the change failed, or that never got it in time."""
    cancelled: int = 0
    """Nodes whose work was called off."""
    skipped: int = 0
    """Nodes on which there was nothing to do, or that were taken out."""


class RolloutShape(Model):
    """The status of a rollout. Its commands are the batch with the same id."""

    rollout_id: str
    """A UUID. Routes also take its first 8 or more characters, if they are unique."""
    type: Annotated[str, OneOf("rollouts.workflows:WorkflowType")]
    """`command`, `spec` or `upgrade`. With `inspect`, `check`, `deploy` and `wipe`, its nodes are machines."""
    kind: str
    """The kind of command that it runs. Empty for a spec."""
    sections: list[str]
    """The sections of the spec, or parts of them, that it sets."""
    version: str
    """The release of `bcd` that it installs. Otherwise empty."""
    image: str = ""
    """The image that it deploys."""
    state: Annotated[str, OneOf(RolloutState)]
    """`paused` and `halted` wait for a person. `succeeded`, `failed` and `cancelled` are final."""
    waits_for: Annotated[str, OneOf(WaitsFor, also=[""])]
    """Why a running rollout is not starting any node right now. Empty: nothing holds it."""
    waits_until: Time | None
    """When that wait ends by itself. Null: at no known time."""
    reason: str
    """Why it is in this state, as a code for programs. It may be empty."""
    message: str
    """Why it is in this state, as a sentence for people. It may be empty."""
    nodes: NodeCounts
    """How many of its nodes are in each state."""
    max_concurrency: int
    """The most nodes in progress at once."""
    max_failures: int
    """It halts when more nodes than this have failed."""
    failures_left: int | None = None
    """How many more nodes may fail without halting it. Null in lists."""
    pace_binding: bool = False
    """Its limits are subject to approval, so they can only be lowered, and resuming it does not reset its failures."""
    canaries: int
    """How many nodes go first."""
    canaries_left: bool | None = None
    """Some canaries have not finished yet, and a single failure among them halts the rollout. Null in lists."""
    soak_ms: int
    """The delay between the canaries and the remaining nodes."""
    pause_ms: int = 0
    """After a node has finished, the delay before the next node takes its slot of `max_concurrency`."""
    watch_ms: int = 0
    """A node that disconnects within this time of its change keeps its concurrency slot, and fails if it stays
    offline."""
    offline_after_change: list[str] | None = None
    """The nodes that disconnected after their change, and still count against `max_concurrency`. Null in lists."""
    step_error: str = ""
    """Why the control plane keeps failing to take this rollout's next step. Empty: it works."""
    window: str
    """The hours in which nodes are started, as in `Mon-Fri 22:00-05:00 Europe/Berlin`. Empty: any."""
    timeout_ms: int
    """How long the work on one node may take."""
    not_before: Time | None
    """No node starts before this time."""
    not_after: Time | None
    """Until when it waits for offline nodes. Null: it follows a selector, and waits for ever."""
    approvals_required: int
    """How many approvers must sign before the first node starts. 0: none, or enough have signed."""
    why: str
    """The explanation that its creator gave. It may be empty."""
    created_by: str
    """The name of the API token or user that began it."""
    created_at: Time
    """When it was begun."""
    leader: str
    """The name of the API token that last began, paused or resumed it."""
    changed_at: Time | None
    """When it last changed."""
    ended_at: Time | None
    """When it reached its final state. Null: it is open."""
    revision: int
    """Pass it as `since` to wait for the next change."""
    program: str = ""
    """The first line of its script, if the caller may see it. Only in lists."""
    first_nodes: list[str] = Field(default_factory=list)
    """Up to 50 of its nodes. Only in lists."""
    follows: str | None = None
    """The selector that it follows, which is empty for all nodes. Null: its nodes were chosen once."""
    skip_occupied: bool = False
    """It skips the nodes that customers depend on."""
    drain: bool = False
    """It migrates each host's running VMs away before running the command there."""
    affects: str = ""
    """The instances, bookings and rentals that its command disturbs. Only the answer to its start has this line."""


class RolloutNode(Model):
    """The status of one node in a rollout."""

    node_id: str
    """The node, or the machine in a rollout on machines."""
    state: WorkflowState
    """How far the work on it has come. `skipped`: there was nothing to do."""
    reason: str
    """Why it waits, or how it ended, as a code for programs. It may be empty."""
    message: str
    """Why it waits, or how it ended, as a sentence for people. It may be empty."""
    command_id: str | None
    """Its latest command. Null: it has none."""
    canary: bool
    """It is one of the nodes that go first."""
    tries: int
    """How often the work on it was started."""
    started_at: Time | None
    """When its turn came. Null: not yet."""
    ended_at: Time | None
    """When its work ended. Null: not yet."""
    step: str = ""
    """For a machine: `prepare`, `boot`, `wipe`, `write` or `start`. It stays when the work has ended."""
    boot_step: str = ""
    """What a machine has fetched last: `dhcp`, `script`, `kernel`, `ramdisk` or `secret`."""
    boots: int = 0
    """How often a machine has booted the ramdisk from the network."""
    differences: list[str] = Field(default_factory=list)
    """How a machine's hardware differs from its last inspection."""
    wipes: bool = False
    """A machine's work has the step `wipe`. A deployment may leave that out."""
