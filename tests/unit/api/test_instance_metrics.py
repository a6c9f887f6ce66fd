"""The graphs of instances, and the numbers of the front page."""

import time
from types import SimpleNamespace

import pytest

from bettercompute.daemon.instances.usage import Meter
from bettercompute.protocol import messages
from bettercompute.store import instance_samples
from bettercompute.vms.samples import FINEST_MS
from tests.unit.api import instance_rows
from tests.unit.api.instance_rows import scoped, seed

DAY_STEPS = 288
connection = instance_rows.connection


async def report(database, at_ms, *, running_ms, instance_ids=("a",)):
    usage = messages.InstanceUsage(running_ms=running_ms, cpu_ms=running_ms // 4, written_bytes=running_ms)
    learned = [
        SimpleNamespace(entry=messages.InstanceSpec(instance_id=one, allocation_id=one), usage=usage)
        for one in instance_ids
    ]
    async with database.transaction() as transaction:
        await instance_samples.put(transaction, learned, at_ms=at_ms)


@pytest.fixture
def now_ms():
    return time.time_ns() // 1_000_000 // FINEST_MS * FINEST_MS


async def test_an_old_instance_has_three_graphs_in_less_than_50_kb(clients, connection, database, now_ms):
    ids = [f"00000000-0000-7000-8000-{number:012}" for number in range(20)]
    for instance_id in ids:
        await seed(connection, instance_id, owner="acme")
    # Of the older reports, only those are sent that the rings keep.
    for ago in range(45 * DAY_STEPS, -1, -1):
        at_ms = now_ms - ago * FINEST_MS
        if at_ms // FINEST_MS % (72 if ago > 2 * DAY_STEPS else 6 if ago > 30 else 1) == 0:
            await report(database, at_ms, running_ms=(45 * DAY_STEPS - ago) * FINEST_MS, instance_ids=ids)
    assert await connection.fetchval("SELECT count(*) FROM instance_samples") <= 186 * len(ids)
    await connection.execute("VACUUM FULL instance_samples")
    assert await connection.fetchval("SELECT pg_total_relation_size('instance_samples')") < 50_000 * len(ids)

    customer = await scoped(clients, "acme", owner="acme")
    for period, steps in (("hour", 12), ("day", 48), ("month", 120)):
        items = (await customer.get(f"/v1/instances/{ids[0]}/metrics", params={"period": period})).json()["items"]
        assert steps - 1 <= len(items) <= steps + 2
        assert {(item["cpu_ms"] / item["running_ms"], item["sent_bytes"]) for item in items} == {(0.25, 0)}
    stranger = await scoped(clients, "globex", owner="globex")
    assert (await stranger.get(f"/v1/instances/{ids[0]}/metrics")).status_code == 404


async def test_only_the_first_report_of_a_step_writes_and_a_move_leaves_a_gap(clients, connection, database, now_ms):
    await seed(connection, "a")
    for ago, running_ms in ((4, 1_000), (3, 3_000), (2, 10), (1, 50)):
        await report(database, now_ms - ago * FINEST_MS, running_ms=running_ms)
    versions = "SELECT array_agg(xmin::text || xmax::text) FROM instance_samples"
    before = await connection.fetchval(versions)
    await report(database, now_ms - FINEST_MS + 1, running_ms=60, instance_ids=("a", "unknown"))
    assert await connection.fetchval(versions) == before
    items = (await clients["viewer"].get("/v1/instances/web/metrics")).json()["items"]
    assert [item["running_ms"] for item in items] == [2_000, 40]


def test_disk_counters_add_up_over_restarts_and_looks_without_them():
    meter = Meter().with_disks(read_bytes=5, written_bytes=7).with_disks(read_bytes=0, written_bytes=0)
    meter = meter.with_disks(read_bytes=6, written_bytes=7).without_readings().with_disks(read_bytes=9, written_bytes=1)
    assert (meter.usage().read_bytes, meter.usage().written_bytes) == (15, 8)


@pytest.mark.usefixtures("two_nodes")
async def test_the_overview_counts_what_is_sold_anywhere_and_what_is_free_on_hosts_that_can_take_it(
    clients, connection
):
    devices = [messages.HostDevice(device_id=f"0000:0{number}:00.0") for number in range(4)]
    devices[0].fault.reason = "remap-failed"
    processors = [messages.NumaProcessors(cpus="0-3")]
    room = messages.HostRoom(
        runtimes=["files"], processors=processors, memory_bytes=100, disk_bytes=50, devices=devices
    )
    await connection.execute(
        "INSERT INTO capacity (node_id, enabled, vcpu_factor, keep_memory_bytes, keep_disk_bytes, room, disabled_gpus) "
        "SELECT node_id, true, 2, 10, 0, $1, '{\"0000:01:00.0\": {}}' FROM nodes",
        room.SerializeToString(),
    )
    await connection.execute("UPDATE nodes SET state = CASE node_id WHEN 'n1' THEN 'connected' ELSE 'unreachable' END")
    await seed(connection, "a", node_id="n1")
    await seed(connection, "b", node_id="n2")
    await connection.execute("INSERT INTO allocation_devices VALUES ('a', 'n1', '0000:02:00.0', '', true)")
    found = (await clients["viewer"].get("/v1/overview")).json()
    assert (found["hosts"], found["nodes_away"], found["instances"]) == (1, 1, {"running": 2})
    assert found["sold"] == {"vcpus": 2, "memory_bytes": 2, "disk_bytes": 2, "gpus": 1}
    assert found["free"] == {"vcpus": 7, "memory_bytes": 89, "disk_bytes": 49, "gpus": 1}
    assert {kind: names for kind, names in found["troubles"].items() if names} == {"hosts_offline": ["n2"]}
    assert (await (await scoped(clients, "acme", owner="acme")).get("/v1/overview")).status_code == 403
