"""64 routing transactions at once beside a gateway's own work: its lease is renewed in time, and nothing deadlocks."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field

import pytest

from bettercompute.gateway.gateway import Gateway
from bettercompute.protocol import messages
from bettercompute.session.gateway.state import DispatchDemand, LaneDemand
from bettercompute.store import delivery, leases
from bettercompute.store.database import Database
from bettercompute.store.limits import GATEWAY_LIMITS, LEASE_LIMITS
from bettercompute.store.sessions import FencingToken
from bettercompute.testing.fake_daemon import FakeDaemon
from bettercompute.testing.fake_dial import in_memory
from bettercompute.testing.profiles import Answer
from bettercompute.testing.thread_connection import ThreadConnection
from tests.contract.gateway.rig import WAIT_S, Rig

AT_ONCE = 64
NODES = 64
MEMBERS_PER_S_MAX = 1_000
# Often enough that a few seconds have a percentile.
RENEW_EVERY_S = 0.02


@dataclass
class Renewals:
    """Renews the lease from a thread of its own, as the gateway does but oftener, and keeps how long each took."""

    dsn: str
    name: str
    token: str
    took_s: list[float] = field(default_factory=list)
    refused: int = 0
    over: threading.Event = field(default_factory=threading.Event)

    def run(self) -> None:
        with ThreadConnection(self.dsn, application_name="renewals", limits=LEASE_LIMITS) as connection:
            while not self.over.wait(RENEW_EVERY_S):
                began = time.perf_counter()
                renewed = connection.run(
                    lambda queries: leases.renew(queries, name=self.name, token=self.token, stream_count=NODES)
                )
                self.took_s.append(time.perf_counter() - began)
                self.refused += renewed is None

    def quantile_s(self, share: float) -> float:
        ordered = sorted(self.took_s)
        return ordered[min(len(ordered) - 1, int(len(ordered) * share))]


@contextlib.asynccontextmanager
async def wide_pool(dsn: str, rig: Rig) -> AsyncIterator[Database]:
    database = await Database.open(
        dsn, dice=rig.world.dice, application_name="routing", pool_size=AT_ONCE, limits=GATEWAY_LIMITS
    )
    try:
        yield database
    finally:
        await database.close()


async def route(database: Database, gateway: Gateway, node_id: str) -> None:
    """Ask for a node's work again and again; what is asked for is the lock and the lease, not the work."""
    assert gateway.incarnation is not None
    lease = FencingToken(gateway_id=gateway.incarnation.lease.gateway_id, token=gateway.incarnation.lease.token)
    while True:
        session = gateway.incarnation.registry.get(node_id)
        if session is None:
            await asyncio.sleep(0.01)
            continue
        lane = LaneDemand(lane=int(messages.LANE_BULK), free=1, held=(), pending=1)
        demand = DispatchDemand(
            node_id=node_id,
            session_id=session.state.session_id,
            epoch=session.state.epoch,
            boot_id=session.state.boot_id,
            lanes=(lane,),
            kinds=None,
            signed_only=False,
        )
        await delivery.dispatch(database, [demand], lease=lease)


async def say_hello_again(daemons: Sequence[FakeDaemon]) -> None:
    """Let one node after another lose its connection."""
    while True:
        for daemon in daemons:
            daemon.hang_up()
            await asyncio.sleep(0.05)


async def have_work(rig: Rig, daemons: Sequence[FakeDaemon]) -> None:
    """Keep commands and events coming: dispatch and ingest."""
    number = 0
    while True:
        number += 1
        for daemon in daemons:
            daemon.record_events([("daemon.started", "{}")])
        node_ids = [daemon.node_id for daemon in daemons]
        await rig.database.query(
            "INSERT INTO commands (id, node_id, kind, lane, body, created_by, not_after, timeout_ms)"
            " SELECT $2 || u.node_id, u.node_id, 'inventory.refresh', 1, u.body, 'test',"
            " compute_now() + interval '1 hour', 60000 FROM unnest($1::text[], $3::bytea[]) AS u (node_id, body)",
            node_ids,
            f"c{number}-",
            [
                messages.CommandBody(
                    command_id=f"c{number}-{node_id}", node_id=node_id, lane=messages.LANE_CONTROL
                ).SerializeToString()
                for node_id in node_ids
            ],
        )
        await rig.database.query("SELECT pg_notify('bc_dispatch', '*')")
        await asyncio.sleep(0.1)


async def flush(gateway: Gateway) -> None:
    """Flush last-seen times all the time."""
    while True:
        assert gateway.incarnation is not None
        await gateway.incarnation.liveness.flush()
        await asyncio.sleep(0.01)


async def multixact_members(database: Database) -> int:
    await database.query("CHECKPOINT")
    [row] = await database.query("SELECT next_multi_offset::text::bigint AS members FROM pg_control_checkpoint()")
    return int(row["members"])


async def deadlocks(database: Database) -> int:
    [row] = await database.query("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()")
    return int(row["deadlocks"])


async def has_worked(database: Database) -> bool:
    """Say whether nodes have done their work and come back meanwhile."""
    done = await database.query("SELECT FROM commands WHERE state = 5")
    hellos = await database.query("SELECT FROM node_sessions WHERE session_epoch > 1")
    return len(done) > NODES and bool(hellos)


@pytest.mark.parametrize("seconds", [5, pytest.param(60, marks=pytest.mark.long)], ids=["short", "long"])
async def test_the_lease_outlives_the_load(rig: Rig, dsn: str, seconds: int, record_property) -> None:
    gateway = rig.gateway
    assert gateway.incarnation is not None
    daemons = []
    for number in range(NODES):
        node = await rig.add_node(f"node-{number:02}")
        dial = in_memory(lambda: rig.server, certificate_chain=node.chain)
        daemons.append(FakeDaemon(node.node_id, dial=dial, world=rig.world))
        daemons[-1].levers.answer = Answer(delay_ms=50)
    running = [asyncio.create_task(daemon.run()) for daemon in daemons]
    renewals = Renewals(dsn, gateway.incarnation.lease.gateway_id, gateway.incarnation.lease.token)
    thread = threading.Thread(target=renewals.run)
    async with wide_pool(dsn, rig) as pool:
        async with asyncio.timeout(3 * WAIT_S):
            for daemon in daemons:
                await daemon.connected()
        members, began = await multixact_members(rig.database), time.perf_counter()
        thread.start()
        load = [
            asyncio.create_task(work)
            for work in (
                *(route(pool, gateway, daemon.node_id) for daemon in daemons),
                say_hello_again(daemons),
                have_work(rig, daemons),
                flush(gateway),
            )
        ]
        await asyncio.wait(load, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        # On a full machine a few seconds may pass before the first node has done anything.
        while time.perf_counter() - began < seconds + 3 * WAIT_S and not any(task.done() for task in load):
            if await has_worked(rig.database):
                break
            await asyncio.sleep(0.1)
        failed = [task.exception() for task in load if task.done()]
        took_s = time.perf_counter() - began
        renewals.over.set()
        await asyncio.to_thread(thread.join)
        for task in (*load, *running):
            task.cancel()
        await asyncio.gather(*load, *running, return_exceptions=True)
    assert failed == [], "nothing of the load failed"
    grown_per_s = (await multixact_members(rig.database) - members) / took_s
    assert renewals.refused == 0
    assert gateway.incarnation.fence.lease_term == 1
    record_property("lease_renewal_p99_s", renewals.quantile_s(0.99))
    assert grown_per_s < MEMBERS_PER_S_MAX
    assert await deadlocks(rig.database) == 0
    assert await has_worked(rig.database)
