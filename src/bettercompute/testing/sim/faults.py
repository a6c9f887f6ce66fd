"""Faults of gateways, workers and the network, and the table of all faults.

A fault chooses its target by the seed, lasts `for_s` seconds, and then undoes itself: a killed process starts again, a
blocked network works again. So the fleet can always recover. Without a suitable target a fault does nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping

from bettercompute.errors import BetterComputeError
from bettercompute.services import gateways
from bettercompute.testing.sim import (
    clock_faults,
    database_faults,
    move_faults,
    node_faults,
    operator_faults,
    pool_faults,
)
from bettercompute.testing.sim.cluster import GatewayHost
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.testing.sim.network import Direction

Fault = Callable[[SimulationContext, float], Awaitable[None]]
# The values of `Direction.up`.
_TO_GATEWAY, _TO_NODE = True, False
# A partition blocks one direction or both.
_PARTITIONS = ((_TO_GATEWAY,), (_TO_NODE,), (_TO_GATEWAY, _TO_NODE))


async def gateway_crash(context: SimulationContext, for_s: float) -> None:
    """Kill a gateway and start it again."""
    host = _choose_gateway(context)
    if host is None:
        return
    context.log(f"{host.name} is killed, for {for_s:.1f} s")
    context.cluster.kill_gateway(host)
    await asyncio.sleep(for_s)
    context.cluster.start_gateway(host)


async def gateway_restart(context: SimulationContext, for_s: float) -> None:
    """Stop a gateway by SIGTERM and start it again."""
    host = _choose_gateway(context)
    if host is None:
        return
    context.log(f"{host.name} is stopped, for {for_s:.1f} s")
    process = host.process
    try:
        async with asyncio.timeout(60):
            await context.cluster.stop_gateway(host)
    except TimeoutError:
        context.log(f"{host.name} does not stop within 60 s")
        if host.process is process:  # otherwise another fault has killed it meanwhile
            context.cluster.kill_gateway(host)
    await asyncio.sleep(for_s)
    if not host.up:
        context.cluster.start_gateway(host)


async def gateway_pause(context: SimulationContext, for_s: float) -> None:
    """Pause a gateway with SIGSTOP, then resume it."""
    host = _choose_gateway(context)
    if host is None or host.process is None:
        return
    context.log(f"{host.name} is paused, for {for_s:.1f} s")
    process = host.process
    process.pause()
    context.network.refresh()  # the network holds back the messages of a paused process
    await asyncio.sleep(for_s)
    process.resume()
    context.network.refresh()


async def gateway_drain(context: SimulationContext, for_s: float) -> None:
    """Drain a gateway, and undo it."""
    host = _choose_gateway(context)
    if host is None or host.gateway is None:
        return
    name = host.gateway.gateway_id
    context.log(f"{name} is draining, for {for_s:.1f} s")
    with contextlib.suppress(BetterComputeError):  # the drain may be committed although the answer was lost
        await gateways.drain(context.services, gateway_id=name, requested_by=OPERATOR)
    await asyncio.sleep(for_s)
    await operator_faults.undo_drain(context, name)


async def worker_crash(context: SimulationContext, for_s: float) -> None:
    """Kill a worker and start it again."""
    host = context.rng.choice(context.workers)
    if host.process is None:
        return
    context.log(f"{host.name} is killed, for {for_s:.1f} s")
    context.cluster.kill_worker(host)
    await asyncio.sleep(for_s)
    context.cluster.start_worker(host)


async def worker_pause(context: SimulationContext, for_s: float) -> None:
    """Pause a worker with SIGSTOP, then resume it with outdated data. Another worker may have taken over."""
    host = context.rng.choice(context.workers)
    process = host.process
    if process is None or process.paused:
        return
    context.log(f"{host.name} is paused, for {for_s:.1f} s")
    process.pause()
    await asyncio.sleep(for_s)
    process.resume()


async def partition(context: SimulationContext, for_s: float) -> None:
    """Block the network between a node and a gateway, in one direction or both."""
    node, host = context.rng.choice(context.nodes), context.rng.choice(context.gateways)
    directions = context.rng.choice(_PARTITIONS)
    await _block_for_a_while(context, [Direction(node.node_id, host.name, up) for up in directions], for_s)


async def gateway_partition(context: SimulationContext, for_s: float) -> None:
    """Block the network between a gateway and all nodes, in one direction or both."""
    host = context.rng.choice(context.gateways)
    directions = context.rng.choice(_PARTITIONS)
    await _block_for_a_while(
        context, [Direction(node.node_id, host.name, up) for node in context.nodes for up in directions], for_s
    )


async def _block_for_a_while(context: SimulationContext, directions: list[Direction], for_s: float) -> None:
    context.log(f"the network blocks {directions[0]} and {len(directions) - 1} more, for {for_s:.1f} s")
    context.network.block(directions)
    await asyncio.sleep(for_s)
    context.network.unblock(directions)


async def connection_loss(context: SimulationContext, for_s: float) -> None:
    """Reset a node's connection, like a firewall that has lost its state."""
    del for_s
    node = context.rng.choice(context.nodes)
    context.log(f"{node.node_id} loses its connection")
    context.network.cut(host=node.node_id)


async def network_slow(context: SimulationContext, for_s: float) -> None:
    """Multiply the latency of the network by 100."""
    normal_latency_s = context.network.latency_s
    context.log(f"the network is slow, for {for_s:.1f} s")
    context.network.latency_s = lambda: 100 * normal_latency_s()
    await asyncio.sleep(for_s)
    context.network.latency_s = normal_latency_s


def _choose_gateway(context: SimulationContext) -> GatewayHost | None:
    """Choose a random gateway. None: the chosen one is already down or paused, so the fault is skipped."""
    host = context.rng.choice(context.gateways)
    return host if host.up and host.process is not None and not host.process.paused else None


FAULTS: Mapping[str, Fault] = {
    "gateway-crash": gateway_crash,
    "gateway-restart": gateway_restart,
    "gateway-pause": gateway_pause,
    "gateway-drain": gateway_drain,
    "gateway-partition": gateway_partition,
    "worker-crash": worker_crash,
    "worker-pause": worker_pause,
    "node-crash": node_faults.node_crash,
    "node-pause": node_faults.node_pause,
    "journal-lost": node_faults.journal_lost,
    "journal-rollback": node_faults.journal_rollback,
    "journal-damage": node_faults.journal_damage,
    "disk-full": node_faults.disk_full,
    "clone": node_faults.clone,
    "revocation": node_faults.revocation,
    "services-away": node_faults.services_away,
    "gateway-lies": move_faults.gateway_lies,
    "link-cut": move_faults.link_cut,
    "handover-hit": move_faults.handover_hit,
    "host-killed": pool_faults.host_killed,
    "host-frozen": pool_faults.host_frozen,
    "host-cut-off": pool_faults.host_cut_off,
    "plane-away": pool_faults.control_plane_unreachable,
    "ceph-outage": pool_faults.ceph_outage,
    "agent-late": pool_faults.agent_late,
    "partition": partition,
    "connection-loss": connection_loss,
    "network-slow": network_slow,
    "database-restart": database_faults.database_restart,
    "database-standby": database_faults.database_standby,
    "database-failover": database_faults.database_failover,
    "database-restored": database_faults.database_restored,
    "database-silent": database_faults.database_silent,
    "database-slow": database_faults.database_slow,
    "lost-commits": database_faults.lost_commits,
    "second-daemon": node_faults.second_daemon,
    "node-locked": operator_faults.node_locked,
    "node-revoked": operator_faults.node_revoked,
    "node-forgotten": operator_faults.node_forgotten,
    "unsigned-intent": operator_faults.unsigned_intent,
    "clock-step": clock_faults.clock_step,
    "host-clock-leap": clock_faults.host_clock_leap,
    "monotonic-leap": clock_faults.monotonic_leap,
    "monotonic-back": clock_faults.monotonic_back,
    "database-clock-step": database_faults.database_clock_step,
}
