"""Final checks without faults, after the fleet has settled: every node must still do its work.

Settling alone proves little: if a broken gateway sends nothing, all commands still end by expiry. So every node must
stay connected while idle, and then handle commands, a cancel, a spec and an event. Afterwards gateways are drained and
paused, and nodes are locked, revoked and paused. See docs/internals/testing.md, "Simulator".

`context.ledger` has the rows of the database tables that the simulator watches. A *rule* names an invariant in the
report of a violation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from bettercompute.delivery.commands import CommandState
from bettercompute.services import gateways
from bettercompute.services.commands.cancel import cancel
from bettercompute.testing.sim import convergence, operator_faults, work
from bettercompute.testing.sim.cluster import GatewayHost
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.testing.sim.ledger import Values
from bettercompute.testing.sim.process import SimulatedProcess

# How long idle sessions must stay up: three lifetimes of a lease, and more than three heartbeat intervals.
QUIET_S = 50.0
# Time to finish the work. The longest command takes 25 s, and is cancelled while it runs.
DONE_WITHIN_S = 60.0
# Time to disconnect a locked or revoked node. Gateways read revocations at least every 5 s.
GONE_WITHIN_S = 10.0
# Time to drain a gateway. It sees the request at its next lease renewal, and then gives its nodes 10 s.
DRAINED_WITHIN_S = 30.0
# Time to disconnect a silent node: three heartbeat intervals, half an interval until the next check, and latency.
SILENT_WITHIN_S = 45.0
# Time for nodes to leave a paused gateway: a minute of silence, a dial that times out, and the back-off after it.
ELSEWHERE_WITHIN_S = 120.0
POLL_INTERVAL_S = 0.5

# The kinds of the commands that must succeed, and of those that are cancelled.
KIND_TO_COMPLETE, KIND_TO_CANCEL = "diag.nvml", "logs.collect"
# The range of command deadlines. Long enough even for sessions that began while the database's clock was wrong.
DEADLINE_MS = (900_000, 900_000)
# Commands sent to one node at once: more than its flow control lets through at a time.
BURST = 12


@dataclass(slots=True)
class _SentCommands:
    """The commands that were sent for this check."""

    must_succeed: list[str] = field(default_factory=list)
    to_cancel: dict[str, bool] = field(default_factory=dict)
    """Commands to cancel once they run, mapped to whether the cancel was sent."""
    first_session: dict[str, str] = field(default_factory=dict)
    """For each command in `to_cancel`, the session in which it was first dispatched."""

    def due_to_cancel(self, row: Values) -> bool:
        """Return whether a command is running, or may be running although the report of its start was lost.

        The report is lost if the session ends, which a certificate renewal causes even without a fault. The next
        session does not repeat the report.
        """
        session_id = row["session_id"]
        outlived_session = False
        if session_id is not None:
            first_session_id = self.first_session.setdefault(row["id"], session_id)
            outlived_session = session_id != first_session_id
        return outlived_session or CommandState(row["state"]) is CommandState.RUNNING


async def run_final_checks(context: SimulationContext) -> None:
    """Run all final checks until one finds a violation."""
    for node in context.nodes:
        await context.restore_identity(node)  # an earlier clone may have been detected only now
    await operator_faults.undo_drains(context)  # a restarted gateway may have an old drain
    await _settle(context)
    for check in (_check_idle, _check_work, _check_drain, _check_paused_gateway, _check_disconnects):
        if not context.violations.found:
            await check(context)


async def _check_idle(context: SimulationContext) -> None:
    """Wait, and check that no session ends without a reason.

    A node may reconnect once if it renewed its certificate, and once for each end counted in `ends_with_a_reason`.
    A node never moves its clock back, so after a step of the database's clock it renews early, and may do so twice.
    """
    sessions_before = {node.node_id: context.ledger.row("node_sessions", node.node_id) for node in context.nodes}
    ends_before = context.frames.ends_with_a_reason.copy()
    serials = await _watch_certificates(context, for_s=QUIET_S)
    renewals_max = 2 if context.faults["database-clock-step"] else 1
    for node_id, old in sessions_before.items():
        new = context.ledger.row("node_sessions", node_id)
        assert old is not None, "everything has settled"
        explained_ends = context.frames.ends_with_a_reason[node_id] - ends_before[node_id]
        renewals = len(serials[node_id] - {old["cert_serial"]})
        allowed_reconnects = explained_ends + min(renewals, renewals_max)
        # Each reconnect raises the session's epoch.
        if new is None or new["session_epoch"] - old["session_epoch"] > allowed_reconnects:
            context.violations.add("no session ends without a reason", f"{node_id}: {old} -> {new}")


async def _watch_certificates(context: SimulationContext, *, for_s: float) -> dict[str, set[str]]:
    """Wait, and return the serials of the certificates that each node's sessions have used meanwhile."""
    serials = {node.node_id: set[str]() for node in context.nodes}
    for _ in range(round(for_s / POLL_INTERVAL_S)):
        await asyncio.sleep(POLL_INTERVAL_S)
        for node_id, seen in serials.items():
            if (row := context.ledger.row("node_sessions", node_id)) is not None:
                seen.add(row["cert_serial"])
    return serials


async def _check_work(context: SimulationContext) -> None:
    """Give every node commands, a cancel, a spec and an event, and check that all of it is done."""
    sent = _SentCommands()
    for node in context.nodes:
        command_count = BURST if node is context.nodes[0] else 1
        for _ in range(command_count):
            command_id = await work.enqueue(context, node.node_id, kind=KIND_TO_COMPLETE, within_ms=DEADLINE_MS)
            sent.must_succeed.append(command_id)
        command_id = await work.enqueue(context, node.node_id, kind=KIND_TO_CANCEL, within_ms=DEADLINE_MS)
        sent.to_cancel[command_id] = False
        await work.set_spec(context, node_id=node.node_id)
        node.record_event("{}")
    pending = await _wait_until_none_pending(
        context, lambda: _unfinished_work(context, sent), within_s=DONE_WITHIN_S, sent=sent
    )
    for rule, text in pending:
        context.violations.add(rule, f"{text}, {DONE_WITHIN_S:g} s after the request, with no faults")


def _unfinished_work(context: SimulationContext, sent: _SentCommands) -> list[tuple[str, str]]:
    expected = {
        **dict.fromkeys(sent.must_succeed, CommandState.SUCCEEDED),
        **dict.fromkeys(sent.to_cancel, CommandState.CANCELLED),
    }
    rows = {command_id: context.ledger.row("commands", command_id) for command_id in expected}
    missing = [
        ("a healthy node completes its commands", f"{command_id} is not {expected[command_id].name}: {row}")
        for command_id, row in rows.items()
        if row is None or row["state"] != expected[command_id]
    ]
    return [*missing, *convergence.unsettled(context)]


async def _wait_until_none_pending(
    context: SimulationContext,
    pending: Callable[[], list[tuple[str, str]]],
    *,
    within_s: float,
    sent: _SentCommands | None = None,
) -> list[tuple[str, str]]:
    """Wait until `pending` returns nothing or the time is over, and return what it returned last.

    `pending` returns pairs of a rule and a message. Meanwhile, cancel each command in `sent.to_cancel` once it runs.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + within_s
    while found := pending():
        if loop.time() >= until_s or context.violations.found:
            return found
        if sent is not None:
            await _cancel_running(context, sent)
        await asyncio.sleep(POLL_INTERVAL_S)
    return []


async def _cancel_running(context: SimulationContext, sent: _SentCommands) -> None:
    for command_id, cancel_sent in sent.to_cancel.items():
        row = context.ledger.row("commands", command_id)
        if not cancel_sent and row is not None and sent.due_to_cancel(row):
            sent.to_cancel[command_id] = True
            await cancel(context.services, command_id=command_id, cancelled_by=OPERATOR)


async def _check_disconnects(context: SimulationContext) -> None:
    """Lock a node, revoke another one, pause a third. Check that their sessions end, and that all three reconnect.

    The node is revoked, not its certificate, because a restored database may not know the certificate.
    """
    locked, revoked = context.nodes[0], context.nodes[-1]
    # A small fleet has no third node to pause, and in a fleet of one the node is only revoked.
    process_to_pause = context.nodes[1].process if len(context.nodes) > 2 else None
    context.log(f"{locked.node_id} is locked and {revoked.node_id} revoked, for the final checks")
    rule_by_node = {revoked.node_id: "a revocation ends the session"}
    await operator_faults.revoke(context, revoked)
    if locked is not revoked:
        rule_by_node[locked.node_id] = "a lock ends the session"
        await operator_faults.lock(context, locked, ttl_ms=None)
    await _expect_disconnects(context, rule_by_node, within_s=GONE_WITHIN_S)
    if process_to_pause is not None and not context.violations.found:
        _pause(context, process_to_pause)
        await _expect_disconnects(
            context, {context.nodes[1].node_id: "a silent session ends"}, within_s=SILENT_WITHIN_S
        )
        process_to_pause.resume()
        context.network.refresh()
    await operator_faults.unlock_all(context)
    await context.restore_identity(revoked)
    await _settle(context)


async def _settle(context: SimulationContext) -> None:
    if not context.violations.found:
        await convergence.settle(context, after="the final checks")


def _pause(context: SimulationContext, process: SimulatedProcess) -> None:
    context.log(f"{process.name} is paused, for the final checks")
    process.pause()
    context.network.refresh()


async def _expect_disconnects(context: SimulationContext, rule_by_node: dict[str, str], *, within_s: float) -> None:
    """Check that these nodes lose their sessions in time. Report a node's rule as violated if not."""
    for rule, text in await _wait_until_none_pending(
        context, lambda: _still_connected(context, rule_by_node), within_s=within_s
    ):
        context.violations.add(rule, f"{text}, {within_s:g} s after the request")


def _still_connected(context: SimulationContext, rule_by_node: dict[str, str]) -> list[tuple[str, str]]:
    rows = {node_id: context.ledger.row("node_sessions", node_id) for node_id in rule_by_node}
    return [
        (rule_by_node[node_id], f"{node_id}: {row}")
        for node_id, row in rows.items()
        if row is not None and row["gateway_id"] is not None
    ]


async def _check_drain(context: SimulationContext) -> None:
    """Drain the gateway with the most sessions, and check that it loses all of them."""
    if len(context.gateways) == 1:
        return
    gateway_id = _gateway_id(_busiest_gateway(context))
    context.log(f"{gateway_id} is draining, for the final checks")
    await gateways.drain(context.services, gateway_id=gateway_id, requested_by=OPERATOR)
    await _expect_no_sessions(context, gateway_id, rule="a drain moves every session", within_s=DRAINED_WITHIN_S)
    await gateways.undo_drain(context.services, gateway_id=gateway_id, requested_by=OPERATOR)
    await _settle(context)


async def _check_paused_gateway(context: SimulationContext) -> None:
    """Pause the gateway with the most sessions, and check that its nodes connect to another one."""
    if len(context.gateways) == 1:
        return
    host = _busiest_gateway(context)
    assert host.process is not None, "everything has settled"
    _pause(context, host.process)
    rule = "nodes leave a silent gateway"
    await _expect_no_sessions(context, _gateway_id(host), rule=rule, within_s=ELSEWHERE_WITHIN_S)
    host.process.resume()
    context.network.refresh()
    await _settle(context)


async def _expect_no_sessions(context: SimulationContext, gateway_id: str, *, rule: str, within_s: float) -> None:
    def pending() -> list[tuple[str, str]]:
        connected = [node for node in context.nodes if _is_connected_to(context, node.node_id, gateway_id)]
        return [(rule, f"{node.node_id} has a session at {gateway_id} ({node.why})") for node in connected]

    for violated_rule, text in await _wait_until_none_pending(context, pending, within_s=within_s):
        context.violations.add(violated_rule, f"{text}, {within_s:g} s after the request")


def _busiest_gateway(context: SimulationContext) -> GatewayHost:
    return max(context.gateways, key=lambda host: _session_count(context, _gateway_id(host)))


def _gateway_id(host: GatewayHost) -> str:
    return "" if host.gateway is None else host.gateway.gateway_id


def _is_connected_to(context: SimulationContext, node_id: str, gateway_id: str) -> bool:
    row = context.ledger.row("node_sessions", node_id)
    return row is not None and row["gateway_id"] == gateway_id


def _session_count(context: SimulationContext, gateway_id: str) -> int:
    return sum(_is_connected_to(context, node.node_id, gateway_id) for node in context.nodes)
