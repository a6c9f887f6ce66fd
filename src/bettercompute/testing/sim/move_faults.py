"""Faults around live migrations: a broken link, a gateway that lies, and any other fault in the midst of a handover.

The *handover* is the end of a live migration: the VM is paused on both hosts, until one of them resumes it.
"""

from __future__ import annotations

import asyncio

from bettercompute.testing.sim.context import SimulationContext

__all__ = ["gateway_lies", "handover_hit", "link_cut"]

_POLL_S, _POLLS = 0.2, 75


async def link_cut(context: SimulationContext, for_s: float) -> None:
    """Let nothing pass between the hosts."""
    context.log(f"the link between the hosts is cut for {for_s:.1f} s")
    context.instances.link.cuts += 1
    try:
        await asyncio.sleep(for_s)
    finally:
        context.instances.link.cuts -= 1


async def gateway_lies(context: SimulationContext, for_s: float) -> None:
    """Let the gateway replay a node's old specs and reports, and forge the unsigned migration stages in them."""
    node_id = context.rng.choice(context.nodes).node_id
    context.log(f"the gateway lies to {node_id} and about it for {for_s:.1f} s")
    context.frames.liar.begin(node_id, context.rng)
    try:
        await asyncio.sleep(for_s)
    finally:
        context.frames.liar.end(node_id)
        context.network.cut(host=node_id)  # a new session resends the current spec and report


async def handover_hit(context: SimulationContext, for_s: float) -> None:
    """Wait until a guest has been copied, and break something before or just after it is resumed."""
    rng, hosts = context.rng, context.instances.hosts.values()
    for _ in range(_POLLS):
        # During a handover, there are two paused guests: the source and the target.
        paused = [guest for host in hosts for guest in host.guests.values() if guest.paused and guest.instance_id]
        if len(paused) > 1:
            break
        await asyncio.sleep(_POLL_S)
    else:
        return  # no handover has begun
    await asyncio.sleep(rng.uniform(0, 1.6))
    context.frames.met["handover-hit"] += 1  # `met` counts the rare situations that a run has exercised
    if (fault := rng.choice(("kill", "reboot", "link"))) == "link":
        await link_cut(context, for_s)
        return
    node = rng.choice(context.nodes)
    context.log(f"{node.node_id} is hit by a {fault} during a handover")
    node.restart(reboot=fault == "reboot")
