"""The interface between each type of workflow and the rollouts' service and controller.

A *rollout* applies one change to many nodes, a few at a time. A *workflow* is its work on one *subject*: a node or a
physical machine. A newer rollout *supersedes* an older one by ending what the older one still plans for the same
subjects.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from bettercompute.delivery.limits import ROLLOUT_NODES_MAX
from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.references import references_in
from bettercompute.protocol.statuses import Reason
from bettercompute.rollouts.workflows import (
    ATTEMPTS_MIN,
    UNCHANGED,
    CommandSnapshot,
    WorkflowSnapshot,
    WorkflowType,
)
from bettercompute.services import scripts, selector_keys
from bettercompute.services.access import check_login
from bettercompute.services.commands import payloads
from bettercompute.services.commands.cancel import cancel_commands
from bettercompute.services.commands.enqueue import (
    EnqueueRequest,
)
from bettercompute.services.commands.targets import Targets, choose_by_role
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines.requests import IN_USE, MachineRequest, PlannedMachine
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import rollouts
from bettercompute.store.api_tokens import Login
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.nodes import SelectedNode
from bettercompute.store.rollouts import (
    NewWorkflow,
    ReadyNode,
    RolloutInsert,
    RunningNode,
    StartedNode,
    StoredRollout,
)

__all__ = ["ACTOR", "Operator", "Plan", "RolloutRequest", "Work", "cancel_commands"]

ACTOR: Final = "controller/rollouts"


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutRequest:
    """A change and its target nodes. One of `kind`, `spec`, `version` and `machines` is given."""

    kind: str = ""
    payload: Mapping[str, Any] = field(default_factory=dict)
    spec: messages.NodeSpec | None = None
    """Its sections replace those of each node."""
    parts: tuple[str, ...] = ()
    """The sections of `spec` to set, or single fields (units) of its section `host`. Empty: all its sections."""
    version: str = ""
    """The version of `bcd` to upgrade to."""
    targets: Targets
    asked_by: str
    login: Login = Login.NONE
    """The account on a node that `asked_by` may run programs as."""
    max_concurrency: str = "1"
    """A number of nodes, or a percentage such as `10%`."""
    max_failures: str = "0"
    canary: str = ""
    """The nodes that go first: a number, a percentage, or a selector."""
    soak_ms: int = 0
    """How long to wait after the canaries before the other nodes start."""
    window: str = ""
    """The maintenance window. Empty: any time."""
    timeout_ms: int | None = None
    not_before_in_ms: int = 0
    not_after_in_ms: int | None = None
    """How long to wait for offline nodes. None: a day, or a week with a window."""
    unbatched: bool = False
    """Its commands get no approval, and count against the hourly number of such commands that the approvers allow."""
    why: str = ""
    idempotency_key: str | None = None
    watch_ms: int | None = None
    """A node that disconnects within this time after its change keeps its concurrency slot.

    None: `WATCH_MS`, or 0 for a command that only reads.
    """
    pause_ms: int = 0
    """How long a node keeps its concurrency slot after its change."""
    machines: MachineRequest | None = None
    """It names its machines itself, so `targets` is not read."""
    secret_store: SecretStore | None = None
    """Where the user data of `machines` is kept."""
    follow: bool = False
    """Also give `spec` to the nodes that match `targets` later."""
    skip_occupied: bool = False
    """With `kind`: skip each node that a customer depends on, now or when its turn comes."""
    drain: bool = False
    """With `kind`: move a host's running guests away first."""
    drain_selector: str = ""
    """With `drain`: the hosts to which the guests may migrate."""

    @property
    def type(self) -> WorkflowType:
        """Return what is done on each node."""
        if self.machines is not None:
            return WorkflowType(self.machines.action)
        if self.follow:
            return WorkflowType.FOLLOW
        if self.drain:
            return WorkflowType.DRAIN
        if self.version:
            return WorkflowType.UPGRADE
        return WorkflowType.COMMAND if self.spec is None else WorkflowType.SPEC

    def as_command(self) -> EnqueueRequest:
        """Return the request for the same command on all targets at once."""
        return EnqueueRequest(
            kind=self.kind,
            payload=self.payload,
            targets=self.targets,
            asked_by=self.asked_by,
            login=self.login,
            timeout_ms=self.timeout_ms,
            unbatched=self.unbatched,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Operator:
    """The person who starts or resumes a rollout, and whose permissions must cover its commands."""

    name: str
    login: Login
    admin: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """A checked request."""

    kind: str
    nodes: Sequence[SelectedNode]
    timeout_ms: int
    needs_approval: bool
    """Approvers must sign its commands."""
    unchanged: frozenset[str] = frozenset()
    """These nodes have the change already. They are skipped at once, so that nothing waits for an offline one."""
    payloads: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The payload of each node that gets a command, in a downgrade that approvers must sign."""
    allow: Mapping[str, Any] | None = None
    """The payload of the `spec.allow` that each node gets together with the spec."""
    parts: tuple[str, ...] = ()
    """The parts of the spec that it sets."""
    unchanged_message: str = ""
    """The message with which the nodes in `unchanged` are skipped."""
    machines: Sequence[PlannedMachine] = ()
    """The plan of each machine, if the subjects in `nodes` are physical machines."""
    occupied: Mapping[str, str] = field(default_factory=dict)
    """The nodes that are skipped because customers depend on them, each with its message."""

    def why_skipped(self, node_id: str) -> tuple[str, str] | None:
        """Return the reason and the message, if the node is skipped at once."""
        if node_id in self.occupied:
            return IN_USE, self.occupied[node_id]
        return (UNCHANGED, self.unchanged_message) if node_id in self.unchanged else None


class Work(ABC):
    """The database reads and writes of one workflow type. Its decision logic is in `rollouts.workflows.RULES`."""

    async def lock_older(self, transaction: Transaction, request: RolloutRequest) -> list[StoredRollout]:
        """Lock the rollouts that this one may supersede, so that they cannot change a node while it is planned."""
        return []

    @abstractmethod
    async def plan(self, context: ServiceContext, transaction: Transaction, request: RolloutRequest) -> Plan:
        """Check the request, and choose its nodes."""

    async def select(self, queries: Queries, plan: Plan, requirements: tuple[Requirement, ...]) -> frozenset[str]:
        """Return those subjects of the plan that a selector matches."""
        await selector_keys.check_for_nodes(queries, requirements)
        targets = Targets(node_ids=None, requirements=requirements, nodes_max=ROLLOUT_NODES_MAX)
        try:
            # `work` is only the name that a refusal gives to the rollout.
            selected = await choose_by_role(queries, targets, roles={node.role for node in plan.nodes}, work="it")
        except Refused as refused:
            if refused.reason != Reason.NOT_FOUND:  # a selector that matches no node is no error here
                raise
            selected = []
        return frozenset(node.node_id for node in selected) & frozenset(node.node_id for node in plan.nodes)

    async def insert(
        self,
        context: ServiceContext,
        transaction: Transaction,
        request: RolloutRequest,
        plan: Plan,
        *,
        rollout: RolloutInsert,
        workflows: Sequence[NewWorkflow],
    ) -> None:
        """Store a new rollout with the workflows of its first nodes, or of all its machines, in the plan's order."""
        await rollouts.insert(transaction, rollout, workflows)

    @abstractmethod
    async def supersede(
        self,
        context: ServiceContext,
        transaction: Transaction,
        request: RolloutRequest,
        plan: Plan,
        *,
        older: Sequence[StoredRollout],
        message: str,
    ) -> None:
        """End what the locked older rollouts still plan for the same nodes."""

    async def check_may_resume(self, queries: Queries, rollout: StoredRollout, operator: Operator) -> None:
        """Refuse an operator whose token lacks the access to nodes (login) that beginning the rollout required."""
        kind = KINDS.get(rollout.kind)
        scripts.check_script_access(kind, operator)
        payload, _ = await rollouts.payload_and_spec(queries, rollout_id=rollout.rollout_id)
        # A payload that refers to secrets needs a login too.
        if kind is not None and payload and references_in(payloads.read(kind, payload)):
            check_login(operator, root=False)

    @abstractmethod
    async def start(
        self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
    ) -> list[StartedNode]:
        """Begin the work on these nodes, and return those on which it runs."""

    def snapshot(self, rollout: StoredRollout, node: RunningNode) -> WorkflowSnapshot:
        """Return the state from which the next step of a running workflow is decided."""
        command = None
        if node.command_state is not None:
            # `held`: all commands were created at the start, so that approvers could sign them together.
            command = CommandSnapshot(
                state=node.command_state, reason=node.command_reason, message=node.command_message, held=rollout.held
            )
        return WorkflowSnapshot(
            now_ms=rollout.now_ms,
            started_at_ms=node.started_at_ms,
            timeout_ms=rollout.timeout_ms,
            last_attempt=rollout.now_ms >= rollout.not_after_ms and node.tries >= ATTEMPTS_MIN,
            command=command,
            superseded_by=node.superseded_by,
        )

    async def after_harm(
        self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout, node_ids: Sequence[str]
    ) -> dict[str, str]:
        """Deal with nodes that have failed after a successful change. Return what to append to their messages."""
        return {}

    async def shortfall(self, queries: Queries, rollout: StoredRollout) -> tuple[str, str] | None:
        """Return the reason and the message if a rollout has missed its aim although no node has failed."""
        return None

    async def clean_up(self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout) -> None:
        """After a rollout has ended, remove the data that only its workflows needed."""
        return
