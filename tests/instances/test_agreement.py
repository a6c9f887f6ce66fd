"""Rows and hosts agree again after a host was cut off or reinstalled, a gateway lied, or the database was restored."""

import asyncio
import shutil

from bettercompute.protocol import messages
from bettercompute.store import channels, conditions, delivery
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture
from tests.instances.hosting_site import GIB, until
from tests.instances.hosting_site import hosting as hosting  # noqa: PLC0414 - a fixture

TAKEN_BYTES = GIB + (128 << 20)


async def taken(hosting, node_id):
    """Return how many instances of the default size a host's free memory accounts for."""
    host = await hosting.host(node_id)
    return (host["total"]["memory_bytes"] - host["free"]["memory_bytes"]) / TAKEN_BYTES


def signed_at_ms(report):
    return messages.AttestedReportBody.FromString(report.attested.body).at_ms


async def out_of_step(hosting, node_id):
    found = await conditions.of_node(hosting.database, node_id=node_id)
    return next((one.message for one in found if (one.type, one.status) == ("InstancesOutOfStep", "true")), "")


async def test_while_a_host_is_cut_off_nothing_ends_and_nothing_goes_there(hosting):
    node = await hosting.add_host("h1")
    # This host has no huge pages of that size, so its section `host` never converges.
    await hosting.ask(
        "PATCH", "nodes/h1/spec", {"sections": {"host": {"huge_pages": [{"size_bytes": 1 << 30, "count": 1}]}}}
    )
    stays, goes = await asyncio.gather(hosting.create("stays"), hosting.create("goes"))
    guest = hosting.guest(stays)

    await node.stop()
    await hosting.host_is("h1", "not-connected")
    await hosting.do(goes, "delete", "deleting")
    assert "not-connected 1" in await hosting.refused("POST", "instances", {"name": "new", "image": "demo"})
    await hosting.settled()
    assert await taken(hosting, "h1") == 2
    away = await hosting.get(stays)
    assert (away["state"], away["host_away_since"] is None) == ("running", False)
    assert (await hosting.get(goes))["state"] == "deleting"
    assert len(await hosting.database.query("SELECT FROM addresses WHERE instance_id IS NOT NULL")) == 2

    node.start()
    await hosting.becomes(goes, "deleted")
    assert await taken(hosting, "h1") == 1
    assert (await hosting.get(stays))["host_away_since"] is None
    assert hosting.guest(stays) == guest
    [row] = await hosting.database.query("SELECT applied_generation, spec_generation FROM nodes")
    assert row["applied_generation"] <= 1 < row["spec_generation"]

    # Reinstalled: the disk is not made again, and the room is kept until somebody deletes the instance.
    assert (await hosting.section("h1"))["stays"].made
    await node.stop()
    shutil.rmtree(node.config.state_dir / "instances")
    node.start()
    await hosting.becomes(stays, "lost")
    assert not (hosting.folder(stays) / "root.disk").exists()
    assert await taken(hosting, "h1") == 1
    assert "is lost" in await hosting.refused("POST", "instances/stays/start")
    await hosting.do(stays, "delete", "deleted")
    assert await taken(hosting, "h1") == 0


async def test_a_lying_gateway_ends_and_begins_nothing_and_changes_no_usage(hosting, monkeypatch):
    store, seen, dropping = delivery.store_statuses, [], set()

    async def relay(queries, statuses):
        seen.extend(status for status in statuses if status.report)
        await store(queries, [status for status in statuses if status.node_id not in dropping])

    async def claim(report):
        await store(hosting.database, [delivery.MergedStatus("h1", 0, 0, report.SerializeToString())])
        await hosting.database.query("SELECT pg_notify($1, '')", channels.HOST_REPORTS)
        await hosting.settled()

    def reports(node_id):
        return [messages.StatusReport.FromString(status.report) for status in seen if status.node_id == node_id]

    async def rows():
        tables = ("instances", "allocations", "addresses", "usage")
        return [await hosting.database.query(f"SELECT t::text FROM {name} t ORDER BY 1") for name in tables]

    monkeypatch.setattr(delivery, "store_statuses", relay)
    node, _ = await asyncio.gather(hosting.add_host("h1"), hosting.add_host("h2"))
    earlier, web = [await hosting.create(name, node_id="h1") for name in ("earlier", "web")]
    await hosting.create("elsewhere", node_id="h2")
    await hosting.do(earlier, "delete", "deleted")

    # It drops: the host has deleted the guest, but the rows do not learn of it.
    dropping |= {"h1", "h2"}
    await hosting.do(web, "delete", "deleting")

    async def has_signed_the_end():
        return [status.state for status in reports("h1")[-1].instances if status.instance_id == web["instance_id"]] == [
            messages.INSTANCE_STATE_DELETED
        ]

    await until(has_signed_the_end)
    await node.stop()
    await hosting.host_is("h1", "not-connected")
    await hosting.settled()
    [row] = await hosting.database.query("SELECT report FROM node_status WHERE node_id = 'h1'")
    before, last, honest = await rows(), messages.StatusReport.FromString(row["report"]), reports("h1")
    assert await taken(hosting, "h1") == 1

    # It invents: beside the signed statement, inside it, without it, and with another host's.
    entry = (await hosting.section("h1"))["web"]
    ended = messages.InstanceStatus(
        instance_id=entry.instance_id,
        allocation_id=entry.allocation_id,
        changed_at_ms=entry.changed_at_ms,
        state=messages.INSTANCE_STATE_DELETED,
        usage=messages.InstanceUsage(sent_bytes=1 << 50),
    )
    entry.instance_id, entry.allocation_id = ("f" + key[1:] for key in (entry.instance_id, entry.allocation_id))
    entry.state = messages.INSTANCE_STATE_RUNNING
    begun = messages.InstanceStatus(instance_id=entry.instance_id, allocation_id=entry.allocation_id, spec=entry)
    body = messages.AttestedReportBody.FromString(last.attested.body)
    del body.instances[:]
    body.instances.extend([ended, begun])
    forged = messages.AttestedReport(body=body.SerializeToString(), signature=last.attested.signature)
    for attested in (last.attested, forged, None, reports("h2")[-1].attested):
        await claim(messages.StatusReport(instances=[ended, begun], attested=attested))
        assert await rows() == before

    # It repeats: every report that the rows have already seen, also those in which `earlier` ran.
    repeated = [report for report in honest if signed_at_ms(report) < signed_at_ms(last)]
    assert any(status.instance_id == earlier["instance_id"] for report in repeated for status in report.instances)
    for report in (*repeated, last):
        await claim(report)
        assert await rows() == before

    await claim(honest[-1])
    assert (await hosting.get(web))["state"] == "deleted"
    assert await taken(hosting, "h1") == 0


async def test_a_restored_database_undoes_nothing(hosting):
    first, second = await asyncio.gather(hosting.add_host("h1"), hosting.add_host("h2", enable=False))
    b, c = await asyncio.gather(hosting.create("b"), hosting.create("c"))
    await hosting.do(c, "stop", "stopped")
    put_back = await hosting.copy_database()

    # The copy knows neither the image, nor the network, nor that the second node is a host.
    await hosting.add_image("later")
    await hosting.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.8/29", "2001:db8::/48"]})
    await hosting.enable("h2")
    a = await hosting.create("a", image="later", network="public", owner="acme", user_data="IyE=", node_id="h1")
    d = await hosting.create("d", node_id="h2", volumes=[GIB], allow=["tcp/22@192.0.2.0/24"], deny_out=["tcp/25"])
    await asyncio.gather(hosting.do(b, "delete", "deleted"), hosting.do(c, "start", "running"))
    guests = [hosting.guest(one) for one in (a, c, d)]

    await asyncio.gather(first.stop(), second.stop())
    await put_back()
    assert [(one["name"], one["state"]) for one in (await hosting.ask("GET", "instances", name="c"))["items"]] == [
        ("c", "stopped")
    ]
    first.start()
    second.start()

    found = await hosting.becomes(a, "running")
    unknown = {"created_at": None, "created_by": None, "state_since": None}
    assert found | unknown == a | unknown
    await asyncio.gather(hosting.becomes(b, "deleted"), hosting.becomes(c, "running"))
    assert await taken(hosting, "h1") == 2
    assert not hosting.folder(b).exists()
    held = await hosting.database.query("SELECT FROM addresses WHERE instance_id = $1", a["instance_id"])
    assert len(held) == 2

    # Any node could claim to have instances, so it takes an admin to believe it.
    assert "capacity enable h2" in await until(lambda: out_of_step(hosting, "h2"))
    assert (await hosting.send("GET", "instances/d")).status_code == 404
    await hosting.enable("h2")
    assert await taken(hosting, "h2") == 1, "it takes instances only when its own are counted"
    assert await hosting.becomes(d, "running") | unknown == d | unknown
    assert not await out_of_step(hosting, "h2")
    assert [hosting.guest(one) for one in (a, c, d)] == guests

    # The host has kept the user data that the database has forgotten.
    await hosting.do(a, "rebuild", "running")
    assert hosting.boots(a) == 2
