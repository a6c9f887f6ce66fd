"""Faults around a storage pool: of its hosts, its agents and its cluster, and an outage of the whole control plane.

A pool is in a Ceph cluster. Its *agents* are the nodes that run the control plane's commands on Ceph, such as *fencing*
a host, which locks it out of the pool. `met` counts the rare situations that a run has exercised.
`network.refresh` holds the messages of paused processes, and releases those of resumed ones. `ceph.now()` gives access
to the simulated cluster's state.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
from collections.abc import Iterator
from typing import Final

from bettercompute.testing.sim.bcd_node import BcdNode
from bettercompute.testing.sim.context import SimulationContext
from bettercompute.testing.sim.invariants import TERMINAL_FROM
from bettercompute.testing.sim.network import Direction

__all__: list[str] = []

_POLL_S: Final = 0.1
_POLLS: Final = 300


async def host_killed(context: SimulationContext, for_s: float) -> None:
    """Cut a host's power, without closing its connections."""
    with _reserve_healthy_host(context) as node:
        if node is not None:
            context.log(f"{node.node_id} loses its power, for {for_s:.1f} s")
            with without_power(context, node):
                await asyncio.sleep(for_s)


async def host_frozen(context: SimulationContext, for_s: float) -> None:
    """Freeze a host with its guests. After the thaw, the guests write to their disks before bcd runs again."""
    with _reserve_healthy_host(context) as node:
        if node is not None and node.process is not None and not node.process.paused:
            context.log(f"{node.node_id} is frozen, for {for_s:.1f} s")
            with frozen(context, node):
                await asyncio.sleep(for_s)


async def host_cut_off(context: SimulationContext, for_s: float) -> None:
    """Cut a host off from the control plane, from Ceph, or from both. The links return one after the other."""
    with _reserve_healthy_host(context) as node:
        if node is not None:
            cut_by_name = {"the control plane": without_control_plane, "Ceph": without_ceph}
            names = context.rng.sample(sorted(cut_by_name), context.rng.choice((1, 2, 2)))  # mostly both
            cuts = [cut_by_name[name] for name in names]
            context.log(f"{node.node_id} is cut off from {' and '.join(names)}, for {for_s:.1f} s")
            with cuts[0](context, node):
                second_cut = cuts[1](context, node) if len(cuts) > 1 else contextlib.nullcontext()
                with second_cut:
                    await asyncio.sleep(for_s)
                await asyncio.sleep(context.rng.uniform(0, 20))


async def control_plane_unreachable(context: SimulationContext, for_s: float) -> None:
    """Cut one host or all hosts off from the control plane.

    The agents stay connected, so only their own rules keep them from fencing those hosts.
    """
    hosts = [node for node in context.nodes if node.node_id in context.pools.hosts]
    hosts = context.rng.sample(hosts, context.rng.choice((1, len(hosts))))
    context.log(f"the control plane is away for {', '.join(node.node_id for node in hosts)}, for {for_s:.1f} s")
    with contextlib.ExitStack() as cuts:
        for node in hosts:
            assert isinstance(node, BcdNode), "hosts run bcd"
            cuts.enter_context(without_control_plane(context, node))
        await asyncio.sleep(for_s)


async def ceph_outage(context: SimulationContext, for_s: float) -> None:
    """Stall the cluster, or fill it."""
    condition = context.rng.choice(("stalled", "full"))
    context.log(f"Ceph is {condition}, for {for_s:.1f} s")
    with context.pools.ceph.now() as state:
        setattr(state, condition, True)
    await asyncio.sleep(for_s)
    with context.pools.ceph.now() as state:
        setattr(state, condition, False)


async def agent_late(context: SimulationContext, for_s: float) -> None:
    """Pause an agent within a command, which it finishes after the other agent has carried out newer ones."""
    # Wait until some agent has a command under way. Give up if none comes.
    for _ in range(_POLLS):
        rows = context.ledger.rows["commands"].values()
        unfinished = [row for row in rows if row["state"] < TERMINAL_FROM and row["kind"] != "storage.status"]
        if busy_node_ids := {row["node_id"] for row in unfinished}:
            break
        await asyncio.sleep(_POLL_S)
    else:
        return
    await asyncio.sleep(context.rng.uniform(0, 0.5))
    node = context.rng.choice([node for node in context.nodes if node.node_id in busy_node_ids])
    if (process := node.process) is not None and not process.paused:
        context.log(f"{node.node_id} is paused within a command, for {for_s:.1f} s")
        context.pools.met["agent-late"] += 1
        process.pause()
        context.network.cut(host=node.node_id)
        await asyncio.sleep(for_s)
        process.resume()
        context.network.refresh()


@contextlib.contextmanager
def _reserve_healthy_host(context: SimulationContext) -> Iterator[BcdNode | None]:
    """Reserve and yield a host that is not already killed, frozen or cut off. None: there is no such host."""
    free = context.pools.hosts.keys() - context.pools.struck
    nodes = [node for node in context.nodes if isinstance(node, BcdNode) and node.node_id in free]
    if not nodes:
        yield None
        return
    node = context.rng.choice(nodes)
    context.pools.struck.add(node.node_id)
    try:
        yield node
    finally:
        context.pools.struck.remove(node.node_id)


@contextlib.contextmanager
def without_control_plane(context: SimulationContext, node: BcdNode) -> Iterator[None]:
    """Drop all packets between a node and the gateways."""
    directions = [Direction(node.node_id, host.name, up) for host in context.gateways for up in (True, False)]
    context.network.block(directions)
    try:
        yield
    finally:
        context.network.unblock(directions)


@contextlib.contextmanager
def without_ceph(context: SimulationContext, node: BcdNode) -> Iterator[None]:
    """Drop all packets between a host and Ceph."""
    with context.pools.ceph.now() as state:
        state.cut.add(address := context.pools.address_of(node.node_id))
    try:
        yield
    finally:
        with context.pools.ceph.now() as state:
            state.cut.remove(address)


@contextlib.contextmanager
def without_power(context: SimulationContext, node: BcdNode) -> Iterator[None]:
    """Turn a host off, and boot it afterwards."""
    with without_control_plane(context, node):
        node.end()
        context.pools.hosts[node.node_id].reboot()
        yield
    node.restart(reboot=True)


@contextlib.contextmanager
def frozen(context: SimulationContext, node: BcdNode) -> Iterator[None]:
    """Let a host stand still with its guests."""
    process = node.process
    assert process is not None, "it was started"
    context.pools.frozen.add(node.node_id)
    with without_ceph(context, node):
        process.pause()
        context.network.refresh()
        yield
    context.pools.frozen.remove(node.node_id)
    context.pools.look()  # lets the guests write, and runs the checks, before bcd resumes
    process.resume()
    context.network.refresh()


@contextlib.contextmanager
def empty_host_without_ceph(context: SimulationContext, node: BcdNode) -> Iterator[None]:
    """Cut a host without guests off from Ceph: at once, or only when it starts a guest.

    In the second case, no earlier check of the host can reveal the fault.
    """
    host = context.pools.hosts[node.node_id]
    with contextlib.ExitStack() as cuts:

        def cut() -> None:
            host.on_call = None
            context.log(f"the spare {node.node_id} loses Ceph")
            cuts.enter_context(without_ceph(context, node))

        async def cut_at_start(method: str, _allocation_id: str) -> None:
            if method == "start":
                context.pools.met["start-without-ceph"] += 1
                cut()

        host.on_call = cut_at_start  # the simulated host runs this hook whenever bcd calls it
        if context.rng.random() < 0.5:
            cut()
        yield
        host.on_call = None


@contextlib.contextmanager
def first_agent_without_ceph(context: SimulationContext) -> Iterator[None]:
    """Let the first agent's calls to Ceph hang, or fail at once, while it stays connected to its gateway."""
    link = context.pools.agent_links[0]
    link.fails_after_s = context.rng.choice((0.1, 20))
    context.log(f"the first agent's calls to Ceph fail after {link.fails_after_s} s")
    yield
    link.fails_after_s = None


def replace_keys(context: SimulationContext) -> None:
    """Give each of Ceph's users another key, as `ceph auth rotate` does. Open connections go on."""
    with context.pools.ceph.now() as state:
        for user in state.users.values():
            user.key = base64.b64encode(context.rng.randbytes(28)).decode()
