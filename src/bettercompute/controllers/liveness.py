"""The liveness controller: marks nodes as disconnected or unreachable if no gateway does.

Normally a gateway records the end of a session. If the gateway itself has died, this controller finds its sessions in
the database. After an outage of the database or of this controller, it changes nothing for 5 minutes, because
heartbeats may have gone unrecorded and healthy nodes would look lost. It changes a row only if the row is still as it
was read. See docs/internals/sessions.md, "Liveness".

A session is *overdue* if its gateway's lease has expired or its heartbeats have stopped. A node is *away* if it has
been disconnected for long. The `OutageWatch` detects outages from the gaps between this controller's runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import structlog

from bettercompute import telemetry
from bettercompute.session import liveness as rules
from bettercompute.session.liveness import Connectivity, NodeLiveness, OutageWatch, Transition
from bettercompute.store import controller_runs, leases
from bettercompute.store import liveness as store
from bettercompute.store.database import Database
from bettercompute.store.liveness import AwayNode, OverdueSession
from bettercompute.world import World

log = structlog.get_logger("bettercompute.controllers.liveness")

NAME = "liveness"
INTERVAL_MS = 5_000
PAGE = 500


@dataclass(frozen=True, slots=True)
class Decision:
    """The changes for one page of rows."""

    lost: tuple[tuple[OverdueSession, Transition], ...]
    """Sessions to mark as disconnected."""
    away: tuple[tuple[AwayNode, Transition], ...]
    """Disconnected nodes to mark as unreachable."""
    retired_gateways: frozenset[str]
    """The dead gateways whose leases are to be retired."""


def decide(
    overdue: Sequence[OverdueSession], away: Sequence[AwayNode], watch: OutageWatch, *, monotonic_ms: int
) -> Decision:
    """Return the changes for these sessions and nodes. There are none during the grace period after an outage."""
    session_transitions = rules.transitions(
        [_liveness_of_session(session) for session in overdue], watch, monotonic_ms=monotonic_ms
    )
    node_transitions = rules.transitions([_liveness_of_node(node) for node in away], watch, monotonic_ms=monotonic_ms)
    lost = tuple(
        (session, transition)
        for session, transition in zip(overdue, session_transitions, strict=True)
        if transition is not None
    )
    return Decision(
        lost=lost,
        away=tuple(
            (node, transition)
            for node, transition in zip(away, node_transitions, strict=True)
            if transition is not None
        ),
        retired_gateways=frozenset(session.gateway_id for session, transition in lost if transition.retire_lease),
    )


def _liveness_of_session(session: OverdueSession) -> NodeLiveness:
    return NodeLiveness(
        connectivity=Connectivity.CONNECTED,
        gateway_lease_expired_ms=session.lease_expired_ms,
        last_seen_age_ms=session.last_seen_age_ms,
        heartbeat_interval_ms=session.heartbeat_interval_ms,
    )


def _liveness_of_node(node: AwayNode) -> NodeLiveness:
    return NodeLiveness(connectivity=Connectivity.DISCONNECTED, disconnected_age_ms=node.disconnected_age_ms)


class LivenessController:
    """Marks lost sessions as disconnected, and nodes that stay disconnected as unreachable."""

    name = NAME
    interval_ms = INTERVAL_MS

    def __init__(self, database: Database, *, world: World, holder: str) -> None:
        self._database = database
        self._world = world
        self._holder = holder
        # The times of the last run, which reveal an outage, and the end of the grace period (`quiet_until_ms`).
        self._watch: OutageWatch | None = None
        # The paging cursor: the last node id of the previous page of overdue sessions.
        self._after = ""

    async def reconcile(self) -> bool:
        """Check a page of overdue sessions, and return whether there is more.

        After the last page of sessions, the same run also checks a page of disconnected nodes.
        A run must be short however many nodes are lost, because a long time between two runs counts as an outage.
        """
        watch = await self._record_run()
        after = self._after
        self._after = ""  # the next run begins at the first page, unless this run finishes a full one
        if rules.in_grace(watch, monotonic_ms=self._world.clock.monotonic_ms()):
            return False
        overdue = await store.overdue(
            self._database,
            after=after,
            page_size=PAGE,
            lost_after_ms=rules.GATEWAY_LOST_AFTER_MS,
            stale_after_ms=rules.stale_after_ms(rules.HEARTBEAT_INTERVAL_MS),
        )
        await self._mark_disconnected(decide(overdue, (), watch, monotonic_ms=self._world.clock.monotonic_ms()))
        if len(overdue) == PAGE:
            self._after = overdue[-1].node_id
            return True
        await leases.retire_abandoned(self._database, expired_for_ms=rules.GATEWAY_LOST_AFTER_MS)
        away = await store.long_disconnected(
            self._database, page_size=PAGE, unreachable_after_ms=rules.UNREACHABLE_AFTER_MS
        )
        decision = decide((), away, watch, monotonic_ms=self._world.clock.monotonic_ms())
        await self._mark_unreachable(decision)
        return len(decision.away) == PAGE

    async def _record_run(self) -> OutageWatch:
        """Record this run, and start a grace period if the last run was long ago."""
        monotonic_ms = self._world.clock.monotonic_ms()
        last_run = await controller_runs.get(self._database, name=NAME)
        now_ms = await controller_runs.now_ms(self._database)
        if self._watch is None:
            # This is the first run of this process, so it continues from the last run of any process.
            self._watch = OutageWatch(database_ms=None if last_run is None else last_run.ran_at_ms)
            if last_run is not None and last_run.grace_until_ms is not None and last_run.grace_until_ms > now_ms:
                # A previous process started a grace period that has not ended.
                left_ms = min(rules.GRACE_MS, last_run.grace_until_ms - now_ms)
                self._watch = OutageWatch(database_ms=last_run.ran_at_ms, quiet_until_ms=monotonic_ms + left_ms)
        previous_watch = self._watch
        watch = rules.record_pass(previous_watch, database_ms=now_ms, monotonic_ms=monotonic_ms)
        in_grace = rules.in_grace(watch, monotonic_ms=monotonic_ms)
        if in_grace and watch.quiet_until_ms != previous_watch.quiet_until_ms:  # this run began the grace period
            log.info(
                "the database or all workers were down: no node is marked as lost during the grace period",
                grace_ms=rules.GRACE_MS,
            )
        grace_until_ms = None
        if in_grace and watch.quiet_until_ms is not None:
            grace_until_ms = now_ms + watch.quiet_until_ms - monotonic_ms  # from the monotonic to the database's clock
        await controller_runs.record(self._database, name=NAME, holder=self._holder, grace_until_ms=grace_until_ms)
        # Count this run only after the write has succeeded. A read-only standby answers the reads above, but is still
        # an outage: no gateway can record heartbeats on it.
        self._watch = watch
        return watch

    async def _mark_disconnected(self, decision: Decision) -> None:
        if not decision.lost:
            return
        lost = [
            store.LostSession(
                session=session,
                reason=transition.reason,
                outbox_id=self._world.ids.uuid7(),
                payload={
                    "nodeId": session.node_id,
                    "gatewayId": session.gateway_id,
                    "sessionId": session.session_id,
                    "epoch": session.session_epoch,
                    "reason": transition.reason,
                },
            )
            for session, transition in decision.lost
        ]
        async with self._database.transaction() as transaction:
            for name in sorted(decision.retired_gateways):
                await leases.retire(transaction, name=name, expired_for_ms=rules.GATEWAY_LOST_AFTER_MS)
            marked = await store.mark_disconnected(transaction, lost, event_type=telemetry.EVENT_NODE_DISCONNECTED)
        log.info("nodes disconnected", nodes=len(marked), gateways=sorted(decision.retired_gateways))

    async def _mark_unreachable(self, decision: Decision) -> None:
        if not decision.away:
            return
        unreachable = [
            store.UnreachableNode(
                node=node,
                reason=transition.reason,
                outbox_id=self._world.ids.uuid7(),
                payload={"nodeId": node.node_id, "epoch": node.session_epoch, "reason": transition.reason},
            )
            for node, transition in decision.away
        ]
        marked = await store.mark_unreachable(self._database, unreachable, event_type=telemetry.EVENT_NODE_UNREACHABLE)
        log.info("nodes unreachable", nodes=len(marked))
