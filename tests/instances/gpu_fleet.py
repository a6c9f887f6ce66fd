"""The database, the controller, and the daemon's real `DevicesPart` on GPUs in memory. The test carries the messages.

A statement is stored as if it had been verified. The database's clock is the test's.
"""

import asyncio
import itertools

import pytest

from bettercompute.capacity.calendar import BookingDemand
from bettercompute.controllers.instances import InstancesController
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.devices.files import CAPABILITIES
from bettercompute.daemon.devices.part import DevicesPart
from bettercompute.daemon.devices.ports import Timing
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.protocol import messages
from bettercompute.services.bookings import lifecycle
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import hosts
from bettercompute.store import bookings, capacity, controller_runs, specs
from bettercompute.system import system_world
from bettercompute.testing.memory_gpus import MemoryGpus
from tests.e2e.in_process import WAIT_S
from tests.instances.made_up_hosts import add_node

HOUR_MS = 3_600_000
WORLD = system_world()


class GpuNode:
    def __init__(self, node_id, now_ms):
        self.node_id, self.gpus = node_id, MemoryGpus(8, seed=node_id)
        self.gpus.timing = Timing(turn_s=0.0, grace_s=0.0, retry_s=0.1, retry_s_max=0.1, health_s=0.05, fabric_s=0.0)
        self.section, self.connected, self.is_old, self.signed = messages.DevicesSection(), True, False, None
        self.session_id = "first"
        self.part = DevicesPart(
            self.gpus.ports(),
            entries=lambda: self.section,
            refusal=lambda: None,
            report_soon=lambda: None,
            conditions=Conditions(WORLD.clock.now_ms),
            clock=WORLD.clock,
            server_time_ms=now_ms,
        )

    def statement(self):
        body = messages.AttestedReportBody(
            node_id=self.node_id, session_id=self.session_id, knows_assignments=not self.is_old
        )
        if not self.is_old:
            self.part.add_to_statement(body)
        return body


class Fleet:
    def __init__(self, database):
        self.database, self.nodes, self._ahead_ms, self._times = database, {}, 0, itertools.count(1)
        self.context = ServiceContext(database=database, world=WORLD, trust_domain="test")
        self.controller = InstancesController(self.context)

    def now_ms(self):
        return WORLD.clock.now_ms() + self._ahead_ms

    async def add(self, node_id, **labels):
        await add_node(self.database, node_id, claimed=CAPABILITIES, labels=labels)
        async with self.database.transaction() as transaction:
            await capacity.insert(transaction, node_ids=[node_id])
            await capacity.configure(transaction, node_ids=[node_id], enabled=True, terms={})
        node = self.nodes[node_id] = GpuNode(node_id, self.now_ms)
        await node.part.start(DaemonConfig())
        await self.until(lambda: node.signed is not None and node.signed.HasField("room"))
        return node

    async def connect(self, node, connected):
        node.connected, node.signed = connected, None
        await self.database.query(
            "UPDATE nodes SET state = $2, state_changed_at = compute_now() WHERE node_id = $1",
            *(node.node_id, "connected" if connected else "disconnected"),
        )

    async def later(self, by_ms):
        self._ahead_ms += by_ms
        await self.database.query(
            "CREATE OR REPLACE FUNCTION compute_now() RETURNS timestamptz LANGUAGE sql STABLE"
            f" AS $$ SELECT statement_timestamp() + interval '{self._ahead_ms} ms' $$"
        )
        await self.controller.reconcile()

    async def signs(self, body):
        async with self.database.transaction() as transaction:
            await hosts.note_reports(transaction, [body])
            await transaction.query(
                "INSERT INTO node_status (node_id, report, attested_body, attested_at) VALUES ($1, '', $2, at_ms($3))"
                " ON CONFLICT (node_id) DO UPDATE SET attested_body = $2, attested_at = at_ms($3)",
                *(body.node_id, body.SerializeToString(), next(self._times)),
            )
        await self.controller.reconcile()

    async def section(self, node_id):
        newest = await specs.newest(self.database, node_id=node_id)
        return messages.DesiredStateBody.FromString(newest.body or b"").full.devices

    async def until(self, condition):
        """Carry specs and reports until a function, or a coroutine function, returns something true."""
        async with asyncio.timeout(WAIT_S):
            while True:
                await self.controller.reconcile()
                for node in self.nodes.values():
                    if node.connected:
                        node.section = await self.section(node.node_id)
                        if not node.is_old:
                            node.part.spec_changed()
                        await asyncio.sleep(0.01)
                        if (body := node.statement()) != node.signed:
                            node.signed = body
                            await self.signs(body)
                value = condition()
                if value := await value if asyncio.iscoroutine(value) else value:
                    return value

    async def ask(self, work, *arguments, **options):
        async with self.database.transaction() as transaction:
            return await work(self.context, transaction, *arguments, asked_by="test", **options)

    async def book(self, *, gpus=8, hours=1, after=None, in_hours=0, owner="acme", **fields):
        start_ms = after.ends_at_ms if after else await controller_runs.now_ms(self.database) + in_hours * HOUR_MS
        demand = BookingDemand(gpus=gpus, starts_at_ms=start_ms, ends_at_ms=start_ms + hours * HOUR_MS, **fields)
        return await self.ask(lifecycle.create, demand, owner=owner)

    async def get(self, booking):
        return next(iter(await bookings.get_many(self.database, [booking.booking_id])), None)

    async def becomes(self, booking, state, reason=None):
        async def has_state():
            found = await self.get(booking)
            fits = found and found.state == state and reason in {None, *(one.reason for one in found.allocations)}
            return fits and found

        return await self.until(has_state)

    async def events(self, booking):
        """Return `STATE` for each `booking.changed`, `at risk: REASON`, `moved` for other GPUs, and `other end`."""
        found = await self.database.query(
            "SELECT CASE type WHEN 'booking.changed' THEN payload ->> 'state'"
            " WHEN 'booking.gpus-changed' THEN 'moved' WHEN 'booking.end-changed' THEN 'other end'"
            " ELSE 'at risk: ' || (payload ->> 'reason') END AS text"
            " FROM outbox WHERE payload ->> 'bookingId' = $1 ORDER BY id",
            booking.booking_id,
        )
        return [row["text"] for row in found]


@pytest.fixture
async def fleet(database):
    made = Fleet(database)
    yield made
    for node in made.nodes.values():
        await node.part.close()
