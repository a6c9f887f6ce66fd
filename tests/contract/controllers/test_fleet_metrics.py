"""One worker exports the fleet's gauges, and each event is counted by exactly one."""

import pytest
from prometheus_client import CollectorRegistry

from bettercompute.controllers import fleet_metrics
from bettercompute.controllers.exported_metrics import FleetMetrics
from bettercompute.controllers.fleet_metrics import FleetMetricsController, SlowMetricsController
from bettercompute.protocol import messages
from bettercompute.server.config import validate
from bettercompute.server.host_checks import make_doctor
from bettercompute.store import capacity, dispatch_pauses, outbox, webhooks
from bettercompute.store.sessions import SessionKey
from bettercompute.system import system_world
from tests.contract.gateway import seed
from tests.instances.gpu_fleet import Fleet


class Clock:
    def __init__(self):
        self.ms = 0

    def monotonic_ms(self):
        return self.ms


class Worker:
    def __init__(self, database, name):
        self.registry, self.clock = CollectorRegistry(), Clock()
        self.metrics = FleetMetrics(self.registry, clock=self.clock)
        self.controller = FleetMetricsController(
            database, self.metrics, clock=self.clock, holder=name, authorities=dict
        )

    def value(self, name, **labels):
        return self.registry.get_sample_value(f"better_compute_{name}", labels)


@pytest.fixture
def workers(database):
    return Worker(database, "first"), Worker(database, "second")


async def pass_time(database, seconds):
    await database.query("UPDATE controller_runs SET ran_at = ran_at - make_interval(secs => $1)", seconds)
    await database.query("UPDATE outbox SET created_at = created_at - make_interval(secs => $1)", seconds)


async def publish(database, event_type, payload="{}"):
    await database.query(
        "INSERT INTO outbox (id, type, payload) VALUES (gen_random_uuid(), $1, $2::text::jsonb)", event_type, payload
    )


async def test_only_the_leader_has_gauges_and_it_hands_over_when_it_stops(database, workers):
    first, second = workers
    await seed.add_lease(database)
    await seed.add_node(database, "a")
    key = SessionKey(node_id="a", session_id="s", epoch=1)
    for number, state in enumerate((1, 1, 4, 5)):
        await seed.add_command(database, "a", f"c{number}", state=state, key=key if state > 1 else None)
    async with database.transaction() as transaction:
        await dispatch_pauses.put(transaction, kind="node.reboot", paused_by="ops", reason="a drill", ttl_ms=None)
    for worker in (first, second, first, second):
        await worker.controller.reconcile()
    assert [worker.value("worker_leading") for worker in workers] == [1, 0]
    assert [worker.value("gateways", state="live") for worker in workers] == [1, None]
    assert [first.value("commands_open", state=state) for state in ("pending", "acked", "running")] == [2, 0, 1]
    assert [first.value("dispatch_paused", kind=kind) for kind in ("all", "node.reboot")] == [0, 1]
    await first.controller.resign()
    await second.controller.reconcile()
    assert [worker.value("commands_open", state="pending") for worker in workers] == [None, 2]


async def test_a_webhook_is_as_late_as_its_oldest_waiting_event(database, workers):
    for name in ("late", "punctual"):
        await publish(database, "node.locked")
        await outbox.assign_positions(database)
        async with database.transaction() as transaction:
            await webhooks.insert(
                transaction, webhook_id=name, name=name, origin="", events=["*"], body_format="json", created_by="ops"
            )
    await database.query("UPDATE outbox SET created_at = created_at - interval '1 hour'")
    await workers[0].controller.reconcile()
    assert workers[0].value("webhook_delay_seconds", webhook="late") >= 3_600
    assert workers[0].value("webhook_delay_seconds", webhook="punctual") == 0


@pytest.mark.parametrize("leap_s", [31, -3600], ids=["the lease runs out", "the clock goes back"])
async def test_a_leader_that_hangs_loses_its_gauges_and_is_replaced(database, workers, leap_s):
    first, second = workers
    await first.controller.reconcile()
    first.clock.ms += 30_000
    assert (first.value("worker_leading"), first.value("nodes", state="connected")) == (0, None)
    await pass_time(database, leap_s)
    await second.controller.reconcile()
    await first.controller.reconcile()
    assert [worker.value("nodes", state="connected") for worker in workers] == [None, 0]


async def test_each_event_is_counted_once_across_a_change_of_leader(database, workers):
    first, second = workers
    await first.controller.reconcile()
    await publish(database, "command.finished", '{"state": 6}')
    await publish(database, "instance.changed", '{"state": "failed"}')
    await pass_time(database, 15)
    await first.controller.reconcile()
    for _ in range(2):
        await publish(database, "command.finished", '{"state": 6}')
    await publish(database, "security.node.quarantined")
    await pass_time(database, 31)
    for worker in (second, first, second):
        await worker.controller.reconcile()
    assert [worker.value("commands_finished_total", outcome="failed") for worker in workers] == [1, 2]
    assert [worker.value("security_events_total", type="security.node.quarantined") for worker in workers] == [0, 1]
    await publish(database, "command.finished", '{"state": 6}')
    await pass_time(database, 86_400)
    await second.controller.reconcile()
    assert second.value("commands_finished_total", outcome="failed") == 2, "yesterday's failures are no news"


async def test_gpus_are_counted_a_page_in_each_run_and_only_whole_counts_show(database, workers, monkeypatch):
    class NoChecks:
        async def examine(self):
            return []

    monkeypatch.setattr(fleet_metrics, "_HOSTS_PAGE", 1)
    worker, _ = workers
    fleet = Fleet(database)
    added = [await fleet.add(name) for name in ("g1", "g2")]
    await fleet.controller.reconcile()
    for node in added:
        await node.part.close()
    slow = SlowMetricsController(database, worker.metrics, clock=worker.clock, doctor=NoChecks())
    worker.clock.ms += 10_000
    await worker.controller.reconcile()
    assert await slow.reconcile()
    worker.metrics.stand_by()
    assert not await slow.reconcile()
    worker.clock.ms += 60_000
    await worker.controller.reconcile()
    for more, free in ((True, None), (False, 16), (False, 16)):
        assert (await slow.reconcile(), worker.value("gpus", state="free")) == (more, free)


async def test_gpus_and_doctor_are_read_once_a_minute_and_old_values_go(database, dsn, tmp_path, workers):
    worker, _ = workers
    fleet = Fleet(database)
    node = await fleet.add("g1")
    await fleet.becomes(await fleet.book(gpus=2), "active")
    await node.part.close()
    config = validate({"state_dir": str(tmp_path / "never made")}, where="")
    doctor = make_doctor(config, database=database, dsn=dsn, world=system_world())
    slow = SlowMetricsController(database, worker.metrics, clock=worker.clock, doctor=doctor)

    async def gpus_after(ms):
        worker.clock.ms += ms
        await worker.controller.reconcile()
        await slow.reconcile()
        return [worker.value("gpus", state=state) for state in ("free", "held", "not-clean", "unavailable")]

    assert await gpus_after(10_000) == [6, 2, 0, 0]
    assert worker.value("doctor_level", check="db.migrations") == 0
    assert worker.value("doctor_level", check="worker.controllers") == 2
    assert worker.value("doctor_level", check="host.disk") < 2
    room = messages.HostRoom.FromString(node.signed.room.SerializeToString())
    taken = {device_id for entry in node.section.assignments for device_id in entry.device_ids}
    next(device for device in room.devices if device.device_id not in taken).not_clean = "in use"
    async with database.transaction() as transaction:
        await capacity.set_room(transaction, node_id="g1", room=room, at_ms=1, session_id="first")
    await fleet.connect(node, False)
    assert await gpus_after(10_000) == [6, 2, 0, 0]
    assert await gpus_after(50_000) == [0, 2, 1, 5]
    room.lacks.add(reason="disk-low")
    await fleet.connect(node, True)
    async with database.transaction() as transaction:
        await capacity.set_room(transaction, node_id="g1", room=room, at_ms=2, session_id="first")
    assert worker.value("host_disks", state="low") == 0
    await gpus_after(60_000)
    assert [worker.value("host_disks", state=state) for state in ("low", "full")] == [1, 0]
    worker.clock.ms += 181_000
    await worker.controller.reconcile()
    assert worker.value("gpus", state="free") is None
