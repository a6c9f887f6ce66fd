"""Rollouts, and the work on each of their nodes. Each change runs under the lock on the rollout's row.

A *rollout* applies one change to many nodes, a few at a time. A *workflow* is its work on one node or bare-metal
machine, the *subject*. The *canaries* are the nodes that go first. A *step* is one pass of the controller over a
rollout. Nodes' rows get the rollout's next *revision* when they change, so that watchers can fetch only the changes.
A *forgotten* node is one that has been removed from the control plane.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.selectors import Requirement
from bettercompute.protocol.statuses import Reason
from bettercompute.protocol.versions import UPGRADE_KIND
from bettercompute.rollouts.pace import RolloutProgress
from bettercompute.rollouts.workflows import INSTALLS_RELEASE, ON_MACHINES, READS_REPORT, WorkflowState
from bettercompute.store import channels, json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.errors import Conflict, StatementFailed
from bettercompute.store.label_matching import scope_arguments
from bettercompute.store.notifications import notify_after_commit

INSERT_ROWS = 5_000
PAGE_NODES: Final = 2_000
"""How many nodes of a rollout one statement reads or ends. Other requests run between two statements."""
NEWEST: Final = "g"
"""The cursor of the first page of rollouts. It sorts after every id, because ids are hexadecimal."""
ONE_AT_A_TIME: Final = "workflows_one_at_a_time"
"""The constraint that lets only one rollout work on a node at a time."""
INVENTORY_MS: Final = 60_000
"""How long an upgrade waits for the first inventory of a node, which names its architecture."""

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutTerms:
    """The settings of a rollout: what it changes, how fast, and by when."""

    rollout_id: str
    """Also the id of its batch of commands."""
    type: str
    kind: str = ""
    sections: tuple[str, ...] = ()
    version: str = ""
    """The version of `bcd` that an upgrade leads to."""
    at_once: int
    """The maximum number of nodes in progress."""
    failures_max: int
    canaries: int = 0
    canaries_chosen: bool = False
    """The canary nodes have been picked, by the operator or by the controller."""
    canaries_named: bool = False
    """The operator picked the canaries with a selector."""
    soak_ms: int = 0
    """How long to wait after the canaries before the other nodes start."""
    hours: str = ""
    """The maintenance window. Empty: any time."""
    timeout_ms: int = 0
    not_before_ms: int | None = None
    not_after_ms: int
    """The rollout waits for disconnected nodes until this time."""
    held: bool = False
    """All commands were created at the start, for approvers to sign together. Each is held until its node's turn."""
    unbatched: bool = False
    """Its commands skip approval. The approvers allow only a limited number of such commands per hour."""
    why: str = ""
    created_by: str
    watch_ms: int = 0
    """A node that disconnects within this time of its change keeps its concurrency slot."""
    pause_ms: int = 0
    """A node keeps its concurrency slot for this long after its change."""
    skip_occupied: bool = False
    """A node that a customer depends on is skipped."""
    drain_selector: str = ""
    """The hosts that a rollout of the type `drain` may migrate VMs to."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutInsert(RolloutTerms):
    """A rollout to store."""

    payload: Mapping[str, Any] = field(default_factory=dict)
    spec: bytes | None = None
    """A serialized NodeSpec with the sections to set."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRollout(RolloutTerms):
    """A row of `rollouts`, without its payload and spec."""

    begun: bool
    """Work has started on a node, or the commands were created up front (`held`)."""
    state: str
    waits_for: str
    """Why a running rollout starts no node at present: a value of `WaitsFor`, or empty."""
    waits_until_ms: int | None
    reason: str
    message: str
    created_at_ms: int
    changed_at_ms: int
    ended_at_ms: int | None
    first_not_after_ms: int
    """The rollout's original deadline. Each resume extends `not_after_ms`, but not this."""
    leader: str
    """The operator who last started, paused or resumed the rollout."""
    operator_token_revoked: bool
    """The API token of `leader` was revoked."""
    revision: int
    """Rises with each change."""
    now_ms: int
    step_error: str = ""
    """Why the controller's step keeps failing."""
    image: str = ""
    """The name of the image that it deploys."""
    follows: str | None = None
    """Set if the rollout is a *follower*, which also covers the nodes that match this selector later.

    Empty: all nodes match. None: the rollout is not a follower.
    """
    restored: bool = False
    """It was open in a restored backup, and nobody has resumed it since."""
    ignores_ceph: bool = False
    """An operator lets it reboot Ceph servers whatever the cluster's health."""
    reboots_since_ms: int | None = None
    """When a node first reported that the script reboots it. None: none has, or the rollout drains its hosts."""

    @property
    def watches_boots(self) -> bool:
        """Whether a changed node fails if it reboots unexpectedly."""
        # A follower changes nodes that have just joined, and whose provisioning often ends with a reboot.
        return self.watch_ms > 0 and self.follows is None and self.type not in ON_MACHINES

    @property
    def watches_hosts(self) -> bool:
        """Whether a changed node fails if its machine stops serving its customers."""
        return self.watch_ms > 0 or self.soak_ms > 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NewWorkflow:
    """The work on one node."""

    workflow_id: str
    subject: str
    """The node id."""
    canary: bool = False
    command_id: str | None = None
    agent_id: str | None = None
    """The site agent, if the subject is a machine."""
    data: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadyNode:
    """A waiting node whose work can start now."""

    workflow_id: str
    subject: str
    """The node id."""
    canary: bool
    command_id: str | None
    capabilities: Sequence[str]
    superseded_parts: Sequence[str] = ()
    """The parts of the node's spec that a newer rollout or an operator has set since this rollout was created."""
    spec_bytes: int = 0
    """The size of the node's present spec."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningNode:
    """A node whose work has started."""

    workflow_id: str
    subject: str
    """The node id."""
    command_id: str | None
    tries: int
    data: Mapping[str, Any]
    started_at_ms: int
    command_state: CommandState | None
    command_reason: str
    command_message: str
    report: bytes | None
    """The node's last StatusReport. Set only in a spec rollout."""
    superseded_by: str = ""
    superseded_parts: Sequence[str] = ()
    message: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class StartedNode:
    """A node whose work is being started."""

    workflow_id: str
    command_id: str | None = None
    data: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedSpec:
    """A node's current spec and its last status report, both serialized."""

    node_id: str
    body: bytes
    report: bytes
    since_generation: int
    """The requested sections have not changed since this generation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedNode:
    """How the work on a node ended."""

    workflow_id: str
    state: WorkflowState
    reason: str = ""
    message: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOfRollout:
    """The current state of a rollout's work on one node, and of the node itself."""

    subject: str
    """The node id."""
    canary: bool
    state: str
    reason: str
    message: str
    command_id: str | None
    tries: int
    started_at_ms: int | None
    ended_at_ms: int | None
    connected: bool | None
    """None: the node was forgotten."""
    away_since_ms: int | None
    """Since when the node has been offline."""
    upgrade_only: bool
    """The daemon is too old for this control plane, and gets no command but an upgrade."""
    locked: bool
    other_work: bool
    """Another rollout is working on this node."""
    agent_id: str | None = None
    """The site agent, if the subject is a machine. Then the fields on sessions and locks are the agent's."""
    progress: Mapping[str, Any] = field(default_factory=dict)
    """The stored progress of the work on a machine. `machine_workflows.progress_in` parses it."""
    wipes: bool = False
    """The work erases the machine's disks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HaltedRollout:
    """A rollout that waits for a person."""

    rollout_id: str
    message: str


def pages_of(items: Sequence[_T]) -> Iterator[Sequence[_T]]:
    """Split a list with one item per node into pages of `PAGE_NODES`."""
    return (items[start : start + PAGE_NODES] for start in range(0, len(items), PAGE_NODES))


async def insert(transaction: Transaction, rollout: RolloutInsert, workflows: Sequence[NewWorkflow]) -> None:
    """Store a rollout with its nodes."""
    fields = {name: getattr(rollout, name) for name in RolloutInsert.__dataclass_fields__}
    await transaction.execute(
        "rollouts.insert",
        **{**fields, "payload": json_columns.encode(rollout.payload), "sections": list(rollout.sections)},
    )
    await insert_workflows(transaction, rollout, workflows)


async def insert_workflows(transaction: Transaction, rollout: RolloutInsert, workflows: Sequence[NewWorkflow]) -> None:
    """Add nodes to a rollout that this transaction has stored."""
    for start in range(0, len(workflows), INSERT_ROWS):
        chunk = workflows[start : start + INSERT_ROWS]
        await transaction.execute(
            "rollouts.insert_workflows",
            type=rollout.type,
            rollout_id=rollout.rollout_id,
            workflow_ids=[workflow.workflow_id for workflow in chunk],
            subjects=[workflow.subject for workflow in chunk],
            canaries=[workflow.canary for workflow in chunk],
            command_ids=[workflow.command_id for workflow in chunk],
            agent_ids=[workflow.agent_id for workflow in chunk],
            datas=[json_columns.encode(workflow.data) if workflow.data else "{}" for workflow in chunk],
        )


async def update_statistics(transaction: Transaction) -> None:
    """Analyze after a large new rollout. Otherwise the planner assumes it is empty, and scans it at each step."""
    await transaction.execute("rollouts.analyze")


async def count_running(queries: Queries) -> int:
    """Return the number of running rollouts, without followers (see `StoredRollout.follows`)."""
    [row] = await queries.fetch("rollouts.count_running")
    return int(row["rollouts"])


async def open_ids(queries: Queries, *, paused_max_ms: int) -> list[str]:
    """Return the rollouts that the controller must check, including those paused for `paused_max_ms`."""
    return [row["rollout_id"] for row in await queries.fetch("rollouts.open_ids", paused_max_ms=paused_max_ms)]


async def lock(transaction: Transaction, *, rollout_id: str) -> StoredRollout | None:
    """Lock a rollout for a step, without waiting. None: another worker has it, or it is over."""
    if await transaction.fetch_one("rollouts.lock", rollout_id=rollout_id) is None:
        return None
    [found] = await get(transaction, rollout_ids=[rollout_id])
    return found


async def lock_waiting(transaction: Transaction, *, rollout_id: str) -> StoredRollout | None:
    """Wait for the lock on a rollout. None: there is no such rollout."""
    await transaction.execute("rollouts.lock_waiting", rollout_id=rollout_id)
    found = await get(transaction, rollout_ids=[rollout_id])
    return found[0] if found else None


async def get(queries: Queries, *, rollout_ids: Sequence[str]) -> list[StoredRollout]:
    """Return these rollouts, the newest first."""
    return [_rollout(row) for row in await queries.fetch("rollouts.get", rollout_ids=list(rollout_ids))]


async def page(queries: Queries, *, before: str = NEWEST, page_size: int) -> list[StoredRollout]:
    """Return the next rollouts, the newest first."""
    rows = await queries.fetch("rollouts.page", before=before, page_size=page_size)
    return await get(queries, rollout_ids=[row["rollout_id"] for row in rows]) if rows else []


async def label_scopes(queries: Queries, rollout: StoredRollout) -> list[tuple[str, str]]:
    """Return the labels that a rollout's creator or its leader is limited to. Empty: both reach all nodes."""
    rows = await queries.fetch("rollouts.label_scopes", created_by=rollout.created_by, leader=rollout.leader)
    return [(row["key"], row["value"]) for row in rows]


async def payload_and_spec(queries: Queries, *, rollout_id: str) -> tuple[Mapping[str, Any], bytes]:
    """Return the payload of a rollout's commands, and the serialized NodeSpec with its sections."""
    [row] = await queries.fetch("rollouts.payload_and_spec", rollout_id=rollout_id)
    payload: Mapping[str, Any] = json_columns.decode(row["payload"])
    return payload, row["spec"] or b""


async def has_changed(queries: Queries, *, rollout_id: str, since: int) -> bool:
    """Return whether a rollout has a revision other than `since`, is over, or is gone."""
    row = await queries.fetch_one("rollouts.revision", rollout_id=rollout_id)
    return row is None or row["over"] or row["revision"] != since


async def counts(queries: Queries, *, rollout_ids: Sequence[str]) -> dict[str, dict[str, int]]:
    """Return how many nodes of each rollout are in each state."""
    found: dict[str, dict[str, int]] = {rollout_id: {} for rollout_id in rollout_ids}
    for row in await queries.fetch("rollouts.counts", rollout_ids=list(rollout_ids)):
        found[row["rollout_id"]][row["state"]] = row["nodes"]
    return found


async def count_away(queries: Queries, *, rollout_id: str) -> int:
    """Return how many of the waiting nodes are offline."""
    [row] = await queries.fetch("rollouts.count_away", rollout_id=rollout_id)
    return int(row["nodes"])


async def halted(queries: Queries) -> list[HaltedRollout]:
    """Return the rollouts that wait for a person, the newest first."""
    return [HaltedRollout(**dict(row)) for row in await queries.fetch("rollouts.halted")]


async def progress(transaction: Queries, *, rollout_id: str) -> RolloutProgress:
    """Return the progress of a rollout. `ready` finds the nodes that can start now."""
    row = await transaction.fetch_one("rollouts.progress", rollout_id=rollout_id)
    assert row is not None, "an aggregate has one row"
    return RolloutProgress(**dict(row))


async def ready(transaction: Transaction, *, rollout_id: str, at_most: int) -> list[ReadyNode]:
    """Return nodes whose work can start now, canaries first."""
    rows = await transaction.fetch(
        "rollouts.ready",
        rollout_id=rollout_id,
        at_most=at_most,
        inventory_ms=INVENTORY_MS,
        installs_release=INSTALLS_RELEASE,
    )
    return [ReadyNode(**dict(row)) for row in rows]


async def running(
    transaction: Transaction, *, rollout_id: str, overdue_after_ms: int, after: str = "", at_most: int | None = None
) -> list[RunningNode]:
    """Return the running nodes that may have a result or have run for `overdue_after_ms`, in the order of their ids."""
    rows = await transaction.fetch(
        "rollouts.running",
        rollout_id=rollout_id,
        overdue_after_ms=overdue_after_ms,
        after=after,
        at_most=at_most,
        reads_report=READS_REPORT,
    )
    return [
        RunningNode(
            workflow_id=row["workflow_id"],
            subject=row["subject"],
            command_id=row["command_id"],
            tries=row["tries"],
            data=json_columns.decode(row["data"]),
            started_at_ms=row["started_at_ms"],
            command_state=None if row["command_state"] is None else CommandState(row["command_state"]),
            command_reason=row["command_reason"] or "",
            command_message=row["command_message"] or "",
            report=row["report"],
            superseded_by=row["superseded_by"],
            superseded_parts=row["superseded_parts"],
            message=row["message"],
        )
        for row in rows
    ]


async def start(transaction: Transaction, rollout: StoredRollout, started: Sequence[StartedNode]) -> None:
    """Record that the work on these nodes has started.

    Raises `Conflict` if another rollout has begun to work on one of them at the same moment.
    """
    try:
        await transaction.execute(
            "rollouts.start",
            workflow_ids=[node.workflow_id for node in started],
            command_ids=[node.command_id for node in started],
            datas=[json_columns.encode(node.data) for node in started],
            revision=rollout.revision + 1,
        )
    except StatementFailed as failure:
        if failure.constraint != ONE_AT_A_TIME:
            raise
        raise Conflict("another rollout is running on one of these nodes", reason=Reason.DATABASE) from failure


async def note(
    transaction: Transaction,
    rollout: StoredRollout,
    workflow_id: str,
    *,
    message: str,
    data: Mapping[str, Any],
    sent_command_id: str | None,
) -> None:
    """Record the progress of the work on a running node. `data` is merged into the stored data."""
    await transaction.execute(
        "rollouts.note",
        rollout_id=rollout.rollout_id,
        workflow_id=workflow_id,
        message=message,
        data=json_columns.encode(data),
        sent_command_id=sent_command_id,
        revision=rollout.revision + 1,
    )


async def put_back(transaction: Transaction, rollout: StoredRollout, nodes: Sequence[RunningNode]) -> int:
    """Requeue these nodes and return how many were requeued. Their approved, unsent commands are held back again."""
    if nodes and rollout.held:
        # Each node has only the one command that approvers signed. If a gateway has sent it, the node stays running.
        command_ids = [node.command_id for node in nodes if node.command_id is not None]
        rows = await transaction.fetch("rollouts.hold_again", command_ids=command_ids)
        unsent = {row["command_id"] for row in rows}
        nodes = [node for node in nodes if node.command_id in unsent]
    if nodes:
        await transaction.execute(
            "rollouts.put_back",
            workflow_ids=[node.workflow_id for node in nodes],
            held=rollout.held,
            revision=rollout.revision + 1,
        )
    return len(nodes)


async def end_workflows(transaction: Transaction, rollout: StoredRollout, ended: Sequence[EndedNode]) -> None:
    """Record how the work on these nodes ended."""
    for page in pages_of(ended):
        await transaction.execute(
            "rollouts.end_workflows",
            workflow_ids=[node.workflow_id for node in page],
            states=[node.state.value for node in page],
            reasons=[node.reason for node in page],
            messages=[node.message for node in page],
            remembers_boots=rollout.watches_boots,
            revision=rollout.revision + 1,
        )


async def end_waiting(
    transaction: Transaction,
    rollout: StoredRollout,
    *,
    state: WorkflowState,
    reason: str,
    message: str,
    offline_for_ms: int | None = None,
) -> list[str]:
    """Like `end_waiting_page`, for all nodes that wait. Return the commands that were held for them."""
    command_ids = await end_waiting_page(
        transaction, rollout, state=state, reason=reason, message=message, offline_for_ms=offline_for_ms, at_most=None
    )
    return [command_id for command_id in command_ids if command_id is not None]


async def end_waiting_page(
    transaction: Transaction,
    rollout: StoredRollout,
    *,
    state: WorkflowState,
    reason: str,
    message: str,
    offline_for_ms: int | None = None,
    at_most: int | None,
) -> list[str | None]:
    """End the work on some nodes that wait. Return the command that was held for each, or None.

    `offline_for_ms` limits this to nodes that have been disconnected for that long.
    """
    rows = await transaction.fetch(
        "rollouts.end_waiting",
        rollout_id=rollout.rollout_id,
        state=state.value,
        reason=reason,
        message=message,
        offline_for_ms=offline_for_ms,
        installs_release=INSTALLS_RELEASE,
        revision=rollout.revision + 1,
        at_most=at_most,
    )
    return [row["command_id"] for row in rows]


async def forget_node(transaction: Transaction, *, node_id: str) -> None:
    """Let no work begin or be retried on a node that this transaction has removed. Another machine may take its id."""
    await transaction.execute("rollouts.stop_retrying_node", node_id=node_id)
    for row in await transaction.fetch("rollouts.waiting_for", node_id=node_id):
        rollout = await lock_waiting(transaction, rollout_id=row["rollout_id"])
        if rollout is not None and await end_forgotten(transaction, rollout):
            await touch(transaction, rollout_id=rollout.rollout_id)


async def end_forgotten(transaction: Transaction, rollout: StoredRollout) -> int:
    """End the work on nodes that were forgotten, and return how many."""
    rows = await transaction.fetch(
        "rollouts.end_forgotten", rollout_id=rollout.rollout_id, revision=rollout.revision + 1
    )
    return len(rows)


async def choose_canaries(transaction: Transaction, *, rollout_id: str, workflow_ids: Sequence[str]) -> None:
    """Mark these nodes as canaries, which go first."""
    await transaction.execute("rollouts.choose_canaries", rollout_id=rollout_id, workflow_ids=list(workflow_ids))


async def reopen_canaries(transaction: Transaction, *, rollout_id: str) -> None:
    """Have the next step choose canaries again."""
    await transaction.execute("rollouts.reopen_canaries", rollout_id=rollout_id)


async def at_version(queries: Queries, *, node_ids: Sequence[str], version: str) -> frozenset[str]:
    """Return those of these nodes that run this version of `bcd`."""
    found: set[str] = set()
    for page in pages_of(node_ids):
        rows = await queries.fetch("rollouts.at_version", node_ids=list(page), version=version, kind=UPGRADE_KIND)
        found.update(row["node_id"] for row in rows)
    return frozenset(found)


async def reported_specs(queries: Queries, *, node_ids: Sequence[str], sections: Sequence[str]) -> list[ReportedSpec]:
    """Return the spec and the last status report of each of these nodes that has both."""
    rows = await queries.fetch("rollouts.reported_specs", node_ids=list(node_ids), sections=list(sections))
    return [
        ReportedSpec(
            node_id=row["node_id"],
            body=row["spec_body"],
            report=row["report"],
            since_generation=row["since_generation"],
        )
        for row in rows
    ]


async def ignore_ceph(transaction: Transaction, *, rollout_id: str) -> None:
    """Let a locked rollout reboot Ceph servers whatever the cluster's health."""
    await transaction.execute("rollouts.ignore_ceph", rollout_id=rollout_id)


async def touch(transaction: Transaction, *, rollout_id: str) -> None:
    """Raise the rollout's revision and notify its watchers, so that they read it again.

    The functions that change nodes' rows stamp them with `revision + 1`, which this makes the current revision.
    """
    await transaction.execute("rollouts.touch", rollout_id=rollout_id)
    notify_after_commit(transaction, {channels.ROLLOUTS: [rollout_id]})


async def set_state(
    transaction: Transaction,
    *,
    rollout_id: str,
    state: str,
    ended: bool = False,
    begun: bool = False,
    waits_for: str = "",
    waits_until_ms: int | None = None,
    reason: str = "",
    message: str = "",
    changed_by: str | None = None,
) -> None:
    """Store the state of a locked rollout. `begun`: work has started; `changed_by`: the requesting operator."""
    await transaction.execute(
        "rollouts.set_state",
        rollout_id=rollout_id,
        state=state,
        ended=ended,
        begun=begun,
        waits_for=waits_for,
        waits_until_ms=waits_until_ms,
        reason=reason,
        message=message,
        changed_by=changed_by,
    )
    notify_after_commit(transaction, {channels.ROLLOUTS: [rollout_id]})


async def set_step_error(queries: Queries, *, rollout_id: str, step_error: str) -> None:
    """Store why the rollout's step keeps failing. The empty text says that it works again."""
    await queries.execute("rollouts.set_step_error", rollout_id=rollout_id, step_error=step_error)


async def work_on(transaction: Transaction, *, rollout_id: str, node_id: str) -> tuple[str, str, str | None] | None:
    """Return the id, the state and the command of a node's workflow. None: the node is not in the rollout."""
    row = await transaction.fetch_one("rollouts.work_on", rollout_id=rollout_id, node_id=node_id)
    return None if row is None else (row["workflow_id"], row["state"], row["command_id"])


async def stop_watching(transaction: Transaction, *, workflow_id: str) -> None:
    """End the `watch_ms` period of a node that has succeeded, which frees its concurrency slot. It cannot fail now."""
    await transaction.execute("rollouts.stop_watching", workflow_id=workflow_id)


async def stop_retrying(transaction: Transaction, *, workflow_id: str) -> None:
    """Make `retry_failed` leave a failed node out. Its failure still counts."""
    await transaction.execute("rollouts.stop_retrying", workflow_id=workflow_id)


async def set_limits(
    transaction: Transaction, *, rollout_id: str, at_once: int, failures_max: int, not_after_ms: int
) -> None:
    """Change the limits of a locked rollout."""
    await transaction.execute(
        "rollouts.set_limits",
        rollout_id=rollout_id,
        at_once=at_once,
        failures_max=failures_max,
        not_after_ms=not_after_ms,
    )


async def forgive(transaction: Transaction, *, rollout_id: str) -> None:
    """Stop counting the failures so far towards halting the rollout."""
    await transaction.execute("rollouts.forgive", rollout_id=rollout_id)


async def retry_failed(transaction: Transaction, rollout: StoredRollout) -> int:
    """Requeue the failed nodes and return their number. The failures of the rollout's drains no longer count."""
    await transaction.execute("rollouts.reset_drain_failures", rollout_id=rollout.rollout_id)
    rows = await transaction.fetch(
        "rollouts.retry_failed", rollout_id=rollout.rollout_id, revision=rollout.revision + 1, reads_report=READS_REPORT
    )
    return len(rows)


async def nodes(
    queries: Queries, *, rollout_id: str, after: str = "", page_size: int, state: str | None = None, since: int = 0
) -> list[NodeOfRollout]:
    """Return a page of a rollout's nodes that changed after revision `since`, by id. `state` filters them further."""
    rows = await queries.fetch(
        "rollouts.nodes", rollout_id=rollout_id, after=after, page_size=page_size, state=state, since=since
    )
    return [_node_of_rollout(row) for row in rows]


async def within(queries: Queries, scope: Sequence[Requirement], rollout_ids: Sequence[str]) -> set[str]:
    """Return the ids of the given rollouts that have at least one node, and only nodes within a token's scope."""
    rows = await queries.fetch("rollouts.within", rollout_ids=list(rollout_ids), **scope_arguments(scope))
    return {row["rollout_id"] for row in rows}


async def subjects(queries: Queries, *, rollout_id: str) -> list[str]:
    """Return all nodes of a rollout."""
    [row] = await queries.fetch("rollouts.subjects", rollout_id=rollout_id)
    return list(row["subjects"])


async def outcomes(queries: Queries, *, rollout_id: str) -> dict[tuple[str, str], int]:
    """Return how many nodes of a rollout have each pair of state and reason."""
    rows = await queries.fetch("rollouts.outcomes", rollout_id=rollout_id)
    return {(row["state"], row["reason"]): row["nodes"] for row in rows}


async def delete_ended(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete rollouts that ended long ago. Return their number."""
    rows = await queries.fetch("rollouts.delete_ended", older_than_ms=older_than_ms, batch_size=batch_size)
    return len(rows)


def _node_of_rollout(row: Row) -> NodeOfRollout:
    columns: dict[str, Any] = dict(row, progress=json_columns.decode(row["progress"]))
    return NodeOfRollout(**columns)


def _rollout(row: Row) -> StoredRollout:
    plain = {name: row[name] for name in StoredRollout.__dataclass_fields__ if name != "sections"}
    return StoredRollout(**plain, sections=tuple(row["sections"]))
