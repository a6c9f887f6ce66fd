"""What must hold some time after the last fault: nodes are connected, commands have ended, results are acked.

These are checks of liveness. While faults last, only the safety rules of `invariants` apply.

The ledger is an in-memory copy of the committed rows. Each check yields pairs of a rule's name and a message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from bettercompute.store.pending_reasons import ABANDONED_REASON
from bettercompute.testing.sim import address_work
from bettercompute.testing.sim.context import SimulationContext
from bettercompute.testing.sim.invariants import TERMINAL_FROM
from bettercompute.testing.sim.ledger import called_for

POLL_INTERVAL_S = 5.0


async def settle(context: SimulationContext, *, after: str) -> float | None:
    """Wait until the fleet has settled, and return how long that took. None: a rule was violated.

    `after` names the cause in the message, for example "the last fault".
    """
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    pending: list[tuple[str, str]] = []
    while loop.time() - began_s < context.scenario.phases.settle_s:
        await asyncio.sleep(POLL_INTERVAL_S)
        if context.violations.found:
            return None
        pending = unsettled(context)
        if not pending:
            return loop.time() - began_s
    for rule, text in pending:
        context.violations.add(rule, f"{text}, {context.scenario.phases.settle_s:g} s after {after}")
    return None


def unsettled(context: SimulationContext) -> list[tuple[str, str]]:
    """Return what has not settled yet: a rule and a message for each item."""
    return [
        *_unsettled_nodes(context),
        *_unsettled_commands(context),
        *_unstored_events(context),
        *_sessions_without_row(context),
        *context.rollouts.unsettled(),
        *_unsettled_instances(context),
        *context.bookings.unsettled(),
        *address_work.unsettled(context),
    ]


def _unsettled_instances(context: SimulationContext) -> Iterator[tuple[str, str]]:
    if context.pools.hosts:  # a scenario with storage pools has its own rules for instances
        return context.pools.unsettled(context.server)
    # After a forgotten live migration, an instance may stay unsettled if an event has alerted an operator to it.
    alerted_instance_ids = called_for(context.server) if context.scenario.work.live_moves else ()
    return context.instances.unsettled(alerted_instance_ids)


def _unsettled_nodes(context: SimulationContext) -> Iterator[tuple[str, str]]:
    for node in context.nodes:
        session_row = context.ledger.row("node_sessions", node.node_id)
        node_row = context.ledger.row("nodes", node.node_id)
        if not node.live or session_row is None or session_row["gateway_id"] is None:
            yield "every reachable node is connected", f"{node.node_id} is not ({session_row}; {node.why})"
        elif node_row is None or node_row["state"] != "connected":
            yield "every reachable node is connected", f"{node.node_id} has a session, and its state is {node_row}"
        elif node_row["applied_generation"] < node_row["spec_generation"]:
            yield "every node reaches its desired state", f"{node.node_id}: {node_row}"
        if not node.idle:
            yield "everything is acked", f"{node.node_id} waits for acks: {node.owed}"


def _unsettled_commands(context: SimulationContext) -> Iterator[tuple[str, str]]:
    for (command_id,), row in sorted(context.ledger.rows["commands"].items()):
        if row["state"] < TERMINAL_FROM:  # the final states have the highest numbers
            yield "every command ends", f"{command_id}: {row}"
        elif row["reason"] != ABANDONED_REASON:
            unstored_outcome = context.frames.lost_end(command_id, row["node_id"], state=row["state"])
            if unstored_outcome is not None:
                yield "every reported outcome is stored", f"{command_id}: {unstored_outcome}, the row says {row}"


def _unstored_events(context: SimulationContext) -> Iterator[tuple[str, str]]:
    """Yield the journaled events that are not stored. A journal rollback renumbers events, so also match by id."""
    # By node id and journal id. A gap is a range of events that the node can no longer send. It counts as stored.
    stored_seqs: dict[tuple[str, str], set[int]] = {}
    stored_ids: set[tuple[str, str]] = set()
    for (node_id, journal_id, seq), row in context.ledger.rows["node_events"].items():
        stored_seqs.setdefault((node_id, journal_id), set()).add(seq)
        stored_ids.add((node_id, row["event_id"]))
    for (node_id, journal_id, first), row in context.ledger.rows["node_event_gaps"].items():
        stored_seqs.setdefault((node_id, journal_id), set()).update(range(first, row["last_seq"] + 1))
    for node in context.nodes:
        journal_id, last_seq = node.journal
        event_id_by_seq = context.frames.sent_events.get((node.node_id, journal_id), {})
        unstored_seqs = set(range(1, last_seq + 1)) - stored_seqs.get((node.node_id, journal_id), set())
        missing = [seq for seq in sorted(unstored_seqs) if (node.node_id, event_id_by_seq.get(seq)) not in stored_ids]
        if missing:
            yield "every journaled event is stored", f"{node.node_id} {journal_id}: {missing} of {last_seq}"


def _sessions_without_row(context: SimulationContext) -> Iterator[tuple[str, str]]:
    for host in context.gateways:
        # An incarnation is a gateway's state under one lease. Its registry holds the open sessions.
        incarnation = None if host.gateway is None else host.gateway.incarnation
        if incarnation is None:
            continue
        for session in incarnation.registry:
            row = context.ledger.row("node_sessions", session.node_id)
            if row is None or row["session_id"] != session.state.session_id:
                yield "no stream without a row", f"{host.name} holds {session.state.session_id}, the row says {row}"
