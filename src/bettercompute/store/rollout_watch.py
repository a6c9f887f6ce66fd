"""Watch a rollout's nodes after their change: offline nodes, running pauses, and the health of the canaries.

A *rollout* applies one change to many nodes, a few at a time. Its *canaries* are the nodes that go first, and the
*soak* is the wait in which their health is observed before the others start. After its change, a node keeps its
concurrency slot for the rollout's *pause*, and a disconnect within the *watch time* counts against the rollout.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.rollouts.draining import may_reboot_after_failure, may_reboot_node
from bettercompute.rollouts.pace import WATCH_MS, return_within_ms
from bettercompute.rollouts.soak import CanaryMemory, CanarySnapshot
from bettercompute.rollouts.workflows import ANSWER_GRACE_MS, WorkflowState, WorkflowType
from bettercompute.session import liveness
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.occupancy import hosts_beside
from bettercompute.store.rollouts import EndedNode, StoredRollout

__all__ = ["OfflineNode", "canaries", "has_steady_gateway", "offline", "remember", "resting"]

_RESTARTING_KINDS: Final = [kind.name for kind in KINDS.values() if kind.self_terminating]
REBOOTING_KINDS: Final = [name for name in KINDS if may_reboot_node(name)]
# The last stored heartbeat of a node that crashes at once can be older than the rollout.
_HEARTBEAT_LAG_MS: Final = 5 * 60_000
# Canaries are read in pages, because each row has a whole status report.
_CANARIES_PAGE_ROWS: Final = 500
# In an outage of a site, at least this many other nodes go down within this time of a changed one.
_SITE_OUTAGE_NODES_MIN: Final = 2
_SITE_OUTAGE_SPREAD_MS: Final = 2 * 60_000


@dataclass(frozen=True, slots=True, kw_only=True)
class OfflineNode:
    """A node that disconnected soon after its change, and is not back."""

    workflow_id: str
    subject: str
    """The node that has had the turn."""
    node_id: str = ""
    """The offline node: `subject`, or the host beside it."""
    since_ms: int
    excused: bool
    """The outage is explained: no gateway was up to reconnect to, or another command is restarting the node.

    A node whose script has failed is excused too, because it has its result already.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class RebootedNode:
    """A changed node that has booted again since its turn."""

    workflow_id: str
    subject: str
    """The node id."""
    excused: bool
    """A command or the node's customer may have caused the reboot, or it came before the rollout was reopened."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FencedHost:
    """A host that was fenced from a storage pool after its machine's change."""

    workflow_id: str
    subject: str
    """The node that has had the turn."""
    node_id: str
    """The fenced host: `subject`, or the host beside it."""


async def remember_hosts_beside(transaction: Transaction, rollout: StoredRollout, node_ids: Sequence[str]) -> None:
    """Store the hosts on the machines of these nodes, whose turns begin, so that the watch covers them too."""
    if not rollout.watches_hosts:
        return
    beside = await hosts_beside(transaction, node_ids)
    if pairs := sorted({(host_id, node_id) for node_id, host_ids in beside.items() for host_id in host_ids}):
        await transaction.execute(
            "rollout_watch.remember_hosts_beside",
            rollout_id=rollout.rollout_id,
            host_ids=[host_id for host_id, _ in pairs],
            node_ids=[node_id for _, node_id in pairs],
        )


async def fenced(queries: Queries, rollout: StoredRollout) -> list[FencedHost]:
    """Return the watched hosts that were fenced since their change, except during an announced reboot."""
    if not rollout.watches_hosts:
        return []
    rows = await queries.fetch(
        "rollout_watch.fenced",
        rollout_id=rollout.rollout_id,
        created_at_ms=rollout.created_at_ms,
        watch_ms=rollout.watch_ms,
        soak_ms=rollout.soak_ms,
    )
    return [FencedHost(**dict(row)) for row in rows]


async def offline(queries: Queries, rollout: StoredRollout) -> list[OfflineNode]:
    """Return the changed nodes that disconnected within the rollout's watch time, or at any time if drained."""
    if not rollout.watch_ms:
        return []
    rows = await queries.fetch(
        "rollout_watch.offline",
        rollout_id=rollout.rollout_id,
        created_at_ms=rollout.created_at_ms,
        watch_ms=rollout.watch_ms,
        soak_ms=rollout.soak_ms,
        return_ms=return_within_ms(rollout.watch_ms),  # nodes are excused until a gateway has been up for this long
        restart_ms=ANSWER_GRACE_MS,  # a restarting command excuses its node for this long
        restarting_kinds=_RESTARTING_KINDS,
        rebooting_kinds=REBOOTING_KINDS,
    )
    return [OfflineNode(**dict(row)) for row in rows]


async def expect_reboots(transaction: Transaction, rollout: StoredRollout, ended: Sequence[EndedNode]) -> None:
    """Record that the failed commands among these results may reboot their nodes within the rollout's watch time."""
    workflow_ids = [
        node.workflow_id
        for node in ended
        if node.state is WorkflowState.FAILED
        and may_reboot_after_failure(rollout.kind, watch_ms=rollout.watch_ms, reason=node.reason)
    ]
    await allow_for_reboots(transaction, rollout, workflow_ids)


async def allow_for_reboots(transaction: Transaction, rollout: StoredRollout, workflow_ids: Sequence[str]) -> None:
    """Record that these ended turns may reboot their nodes within the watch time, from any scheduled reboot on."""
    if workflow_ids:
        await transaction.execute(
            "rollout_watch.expect_reboots",
            workflow_ids=list(workflow_ids),
            now_ms=rollout.now_ms,
            watch_ms=rollout.watch_ms,
        )


async def results(queries: Queries, workflow_ids: Sequence[str]) -> dict[str, bytes]:
    """Return the serialized results of these workflows' commands, by workflow id."""
    rows = await queries.fetch("rollout_watch.results", workflow_ids=list(workflow_ids))
    return {row["workflow_id"]: row["result"] or b"" for row in rows}


async def schedule_reboots(
    transaction: Transaction, rollout: StoredRollout, *, due_ms: Mapping[str, int], notes: Mapping[str, str]
) -> None:
    """Store when scripts reboot their nodes, and the message of each. Both are given by workflow id."""
    if due_ms:
        await transaction.execute(
            "rollout_watch.schedule_reboots",
            workflow_ids=list(due_ms),
            due_ms=list(due_ms.values()),
            messages=[notes[workflow_id] for workflow_id in due_ms],
            revision=rollout.revision + 1,
        )


async def mark_rebooting(transaction: Transaction, *, rollout_id: str) -> None:
    """Set a rollout's `reboots_since_ms`, unless it is set."""
    await transaction.execute("rollout_watch.mark_rebooting", rollout_id=rollout_id)


async def finished_waits(queries: Queries, rollout: StoredRollout, *, are_slots_needed: bool) -> dict[str, bool]:
    """Return the workflows that need wait no longer for their script's reboot, and whether each node has rebooted.

    A wait ends without a reboot if that is long overdue, or if no node is left that needs the slot.
    """
    rows = await queries.fetch(
        "rollout_watch.finished_waits",
        rollout_id=rollout.rollout_id,
        overdue_ms=rollout.now_ms - ANSWER_GRACE_MS,
        are_slots_needed=are_slots_needed,
    )
    return {row["workflow_id"]: row["has_rebooted"] for row in rows}


async def awaiting_reboot(queries: Queries, rollout: StoredRollout, *, except_ids: Sequence[str]) -> dict[str, int]:
    """Return by workflow id until when a node keeps its slot, because its failed command may reboot it."""
    drains = rollout.type == WorkflowType.DRAIN
    if not drains and rollout.kind != "node.reboot" and rollout.reboots_since_ms is None:
        return {}
    rows = await queries.fetch(
        "rollout_watch.may_reboot",
        rollout_id=rollout.rollout_id,
        now_ms=rollout.now_ms,
        except_ids=list(except_ids),
        tries_min=0 if drains else 1,  # a retry resets the tries of a drained host
    )
    return {row["workflow_id"]: row["until_ms"] for row in rows}


async def remember_boots(transaction: Transaction, workflow_ids: Sequence[str]) -> None:
    """Store the current boot id of these workflows' nodes, so that `rebooted` can detect a later reboot."""
    if workflow_ids:
        await transaction.execute("rollout_watch.remember_boots", workflow_ids=list(workflow_ids))


async def rebooted(queries: Queries, rollout: StoredRollout) -> list[RebootedNode]:
    """Return the changed nodes that have rebooted within the rollout's watch time, or at any time if drained."""
    if not rollout.watches_boots:
        return []
    since_ms = rollout.created_at_ms - _HEARTBEAT_LAG_MS
    if rollout.type != WorkflowType.DRAIN:  # a node that went down earlier was seen by an earlier step, or is `lost`
        since_ms = max(since_ms, rollout.now_ms - 2 * return_within_ms(rollout.watch_ms))
    rows = await queries.fetch(
        "rollout_watch.rebooted",
        rollout_id=rollout.rollout_id,
        since_ms=since_ms,
        watch_ms=rollout.watch_ms,
        rebooting_kinds=REBOOTING_KINDS,
        delay_ms=WATCH_MS,
    )
    return [RebootedNode(**dict(row)) for row in rows]


async def mark_reopened(transaction: Transaction, *, rollout_id: str) -> None:
    """Watch the drained hosts of an ended rollout again from now on, and ignore what has happened since its end."""
    await transaction.execute("rollout_watch.mark_reopened", rollout_id=rollout_id)


async def in_site_outage(queries: Queries, rollout: StoredRollout, node_ids: Sequence[str]) -> set[str]:
    """Return those of these offline or rebooted hosts that went down together with other nodes of their site.

    Hosts that were changed together can also break together, so a changed node counts only long after its change.
    """
    if not node_ids:
        return set()
    rows = await queries.fetch(
        "rollout_watch.down_together",
        rollout_id=rollout.rollout_id,
        created_at_ms=rollout.created_at_ms,
        node_ids=list(node_ids),
        within_ms=_SITE_OUTAGE_SPREAD_MS,
        settled_ms=rollout.watch_ms + return_within_ms(rollout.watch_ms),
        at_most=_SITE_OUTAGE_NODES_MIN,
    )
    # Both counts stop at the minimum, so one witness is enough if it is the only one of its kind.
    return {row["node_id"] for row in rows if 0 < row["down"] == row["witnesses"]}


async def mark_after_halt(transaction: Transaction, workflow_ids: Sequence[str]) -> None:
    """Mark failures that were found after the rollout halted.

    A resume forgives the failures that the halt reported. The operator has not seen these, so they still count.
    """
    await transaction.execute("rollout_watch.mark_after_halt", workflow_ids=list(workflow_ids))


async def resting(queries: Queries, rollout: StoredRollout, *, except_ids: Sequence[str]) -> tuple[int, int | None]:
    """Return how many nodes are in the pause after their change, and when the first pause ends.

    `except_ids` are the workflow ids of nodes that are not counted.
    """
    if not rollout.pause_ms:
        return 0, None
    [row] = await queries.fetch(
        "rollout_watch.resting", rollout_id=rollout.rollout_id, pause_ms=rollout.pause_ms, except_ids=list(except_ids)
    )
    return row["nodes"], row["first_ends_ms"]


async def canaries(
    queries: Queries, rollout: StoredRollout, *, state: WorkflowState, workflow_ids: Sequence[str] | None = None
) -> dict[str, tuple[CanaryMemory, CanarySnapshot]]:
    """Return the stored and the current health of each connected canary in this state, by workflow id."""
    found: dict[str, tuple[CanaryMemory, CanarySnapshot]] = {}
    after = ""
    while True:
        rows = await queries.fetch(
            "rollout_watch.canaries",
            rollout_id=rollout.rollout_id,
            state=state.value,
            workflow_ids=None if workflow_ids is None else list(workflow_ids),
            restarting_kinds=_RESTARTING_KINDS,
            after=after,
            page_size=_CANARIES_PAGE_ROWS,
        )
        found |= {row["workflow_id"]: (_memory(row), _snapshot(row, now_ms=rollout.now_ms)) for row in rows}
        if len(rows) < _CANARIES_PAGE_ROWS:
            return found
        after = rows[-1]["subject"]


async def has_silent_canary(queries: Queries, *, rollout_id: str) -> bool:
    """Return whether a changed canary counts as connected, although its last heartbeat is stale."""
    row = await queries.fetch_one(
        "rollout_watch.silent_canary",
        rollout_id=rollout_id,
        missed_max=liveness.MISSED_MAX,
        slack_ms=liveness.stale_after_ms(0),
    )
    return row is not None


async def count_faults(queries: Queries, node_ids: Sequence[str]) -> dict[str, int]:
    """Return by node id the number of its conditions and of its VMs that are down."""
    rows = await queries.fetch("rollout_watch.count_faults", node_ids=list(node_ids))
    return {row["node_id"]: row["faults"] for row in rows}


async def remember(transaction: Transaction, memories: Mapping[str, CanaryMemory]) -> None:
    """Store the soak's observations of these canaries, by workflow id."""
    if memories:
        soaks = [json_columns.encode(asdict(memory)) for memory in memories.values()]
        await transaction.execute("rollout_watch.remember", workflow_ids=list(memories), soaks=soaks)


async def remember_cut_off(transaction: Transaction, workflow_ids: Sequence[str]) -> None:
    """Store that the canaries among these nodes were offline for long, so that no new gateway excuses it."""
    if workflow_ids:
        await transaction.execute("rollout_watch.remember_cut_off", workflow_ids=list(workflow_ids))


def _memory(row: Row) -> CanaryMemory:
    stored = json_columns.decode(row["soak"])
    return CanaryMemory(**{field.name: stored[field.name] for field in fields(CanaryMemory) if field.name in stored})


def _snapshot(row: Row, *, now_ms: int) -> CanarySnapshot:
    conditions = [f"condition {name}" for name in row["conditions"]]
    failing_sections = [
        f"failing section {state.section}"
        for state in messages.StatusReport.FromString(row["report"] or b"").sections
        if state.convergence == messages.SECTION_CONVERGENCE_FAILED
    ]
    return CanarySnapshot(
        node_id=row["subject"],
        now_ms=now_ms,
        changed_for_ms=now_ms - row["ended_at_ms"],
        faults=[*conditions, *failing_sections],
        was_unchanged=row["was_unchanged"],
        is_retry=row["is_retry"],
        **{name: row[name] for name in ("session_epoch", "boot_id", "route", "daemon_started", "asked_to_restart")},
    )


async def has_steady_gateway(queries: Queries, *, since_ms: int) -> bool:
    """Return whether a gateway has been up without a break since `since_ms`."""
    return await queries.fetch_one("rollout_watch.steady_gateway", since_ms=since_ms) is not None
