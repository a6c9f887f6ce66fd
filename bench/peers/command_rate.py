"""Signed, durable commands a second, against JetStream: the saturated part of `commands.py`, with signatures.

This process signs and enqueues as the API does, and plays the nodes of both.
"""

from __future__ import annotations

import asyncio

import uvloop

from bench.commands import Acks, saturated
from bench.fakes import connected_fleet
from bench.measure import Figures, needs_more_turns, report, wait_for_turn
from bench.peers.jetstream import jetstream
from bench.peers.sandbox import Sandbox, program, sandbox
from bench.stack import BenchStack, add_nodes, stack
from bettercompute.pki.identity import DEFAULT_TRUST_DOMAIN
from bettercompute.server.keys import worker_signing
from bettercompute.services.context import ServiceContext

__all__ = ["measure"]


def measure(*, nodes: int, count: int, repeats: int) -> None:
    """Send `count` commands in each turn. The first turn does not count."""
    program("nats-server", debian="nats-server")
    with sandbox() as box, stack() as running:
        turns = uvloop.run(_turns(box, running, nodes=nodes, count=count, repeats=repeats))
    report("peers_commands", turns[1:], nodes=nodes, commands=count)


async def _turns(box: Sandbox, running: BenchStack, *, nodes: int, count: int, repeats: int) -> list[Figures]:
    world, turns = running.world, list[Figures]()
    async with running.database() as database:
        joined = await add_nodes(running, database, prefix="commands", count=nodes)
        signing = worker_signing(running.keys, world=world)
        services = ServiceContext(database=database, world=world, trust_domain=DEFAULT_TRUST_DOMAIN, signing=signing)
        identity = joined[0].target.identity
        assert identity is not None
        async with (
            jetstream(box, nodes=nodes, keys=running.keys, identity=identity) as peer,
            connected_fleet(joined, world=world) as daemons,
        ):
            acks, shares = Acks(daemons), running.shares()
            while needs_more_turns(turns[1:], repeats=repeats):
                await asyncio.to_thread(wait_for_turn)
                ours = await saturated(services, daemons, count=count, shares=shares, acks=acks)
                await asyncio.to_thread(wait_for_turn)
                theirs = await peer.saturated(count=count)
                ratio = {"commands_to_jetstream": ours["per_s"] / theirs["per_s"]}
                turns.append({**ratio, **ours, **{f"jetstream_{name}": value for name, value in theirs.items()}})
    return turns
