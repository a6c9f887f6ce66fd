"""Bookings through the API, on real daemons with pretended GPUs: restarts, a restored database, and tokens."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from bettercompute.daemon.device_settings import DevicesSettings
from bettercompute.daemon.instance_settings import InstancesSettings
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture
from tests.instances.hosting_site import hosting as hosting  # noqa: PLC0414 - a fixture
from tests.instances.hosting_site import until


def in_hours(hours):
    return (datetime.now(UTC) + timedelta(hours=hours)).isoformat()


async def add_node(hosting, node_id):
    node = await hosting.site.join(node_id)
    await node.stop()
    node.config = replace(node.config, devices=DevicesSettings(pretend=8), instances=InstancesSettings(runtime="none"))
    node.start()
    await hosting.enable(node_id)
    return node


async def becomes(hosting, booking, state, **fields):
    async def has_state():
        answer = await hosting.send("GET", f"bookings/{booking['booking_id']}")
        return answer.is_success and answer.json().items() >= {"state": state, **fields}.items() and answer.json()

    return await until(has_state)


async def book(hosting, **fields):
    made = await hosting.ask("POST", "bookings", {"gpus": 2, "ends_at": in_hours(1), **fields})
    return await becomes(hosting, made, "active")


def process_of(node, booking):
    return node.config.state_dir / "pretended-gpus/gpus" / booking["allocations"][0]["device_ids"][0] / "process"


async def test_restarts_and_a_restored_database_change_no_assignment(hosting):
    node = await add_node(hosting, "g1")
    kept, extended, ended = [await book(hosting) for _ in range(3)]
    put_back = await hosting.copy_database()

    extended = await hosting.ask("POST", f"bookings/{extended['booking_id']}/extend", {"ends_at": in_hours(5)})
    await hosting.ask("POST", f"bookings/{ended['booking_id']}/end")
    await becomes(hosting, ended, "ended")
    forgotten = await book(hosting, gpus=4, owner="acme", vcpus=2, memory_bytes=1 << 30)
    assert set(forgotten["allocations"][0]["device_ids"]) > set(ended["allocations"][0]["device_ids"])
    live = (kept, extended, forgotten)
    for booking in live:
        process_of(node, booking).touch()

    async def check():
        await hosting.site.all_run()
        for booking in live:
            same = ("owner", "ends_at", "gpus", "model", "vcpus", "memory_bytes", "allocations")
            await becomes(hosting, booking, "active", **{name: booking[name] for name in same})
            assert process_of(node, booking).exists()
        await becomes(hosting, ended, "ended")
        await hosting.host_is("g1", "")
        assert "no-devices" in await hosting.refused("POST", "bookings", {"gpus": 1, "ends_at": in_hours(1)})

    await asyncio.gather(node.stop(), hosting.site.restart())
    node.start()
    await check()

    # The restored database finds the old end of the extended booking in the past, and ends it before the node returns.
    await node.stop()
    await put_back()
    await hosting.database.query(
        "UPDATE allocations SET ends_at = starts_at + interval '1 ms' WHERE booking_id = $1", extended["booking_id"]
    )
    await becomes(hosting, extended, "ending")
    node.start()
    await check()
    assert (await becomes(hosting, forgotten, "active"))["created_by"] == "node/g1"


@pytest.mark.long
async def test_what_each_token_sees_and_may_do(hosting):
    await add_node(hosting, "g1")
    request = {"gpus": 1, "ends_at": in_hours(1), "owner": "acme"}
    own, again = [await hosting.ask("POST", "bookings", request, key="once") for _ in range(2)]
    assert own == again
    other = await book(hosting, owner="lab")

    async def token(name, **scope):
        return (await hosting.ask("POST", "api-tokens", {"name": name, "role": "operator", **scope}))["token"]

    async def listed(**options):
        return [one["booking_id"] for one in (await hosting.ask("GET", "bookings", **options))["items"]]

    customer, elsewhere = await token("acme", owner="acme"), await token("rack9", labels={"rack": "9"})
    assert await listed() == await listed(node_id="g1") == [own["booking_id"], other["booking_id"]]
    assert await listed(token=customer) == await listed(owner="acme") == [own["booking_id"]]
    assert await listed(token=customer, owner="lab") == await listed(token=elsewhere) == []
    assert await listed(**{"from": in_hours(2)}) == await listed(until=in_hours(-1)) == await listed(node_id="g2") == []
    shown = await hosting.ask("GET", f"bookings/{own['booking_id'][:30]}", token=customer)
    assert (shown["created_by"], shown["allocations"][0]["docker_run"]) == (None, own["allocations"][0]["docker_run"])

    assert "Contact support" in await hosting.refused("POST", "bookings", request, token=customer)
    assert "no-room" in await hosting.refused("POST", "bookings", request, token=elsewhere)
    assert "not for g1" in await hosting.refused("POST", "bookings", request | {"node_ids": ["g1"]}, token=elsewhere)
    for verb, body in (("extend", {"ends_at": in_hours(2)}), ("end", None), ("repair", None)):
        for booking, bearer, why in (
            (own, customer, "Contact support"),
            (other, customer, "not-f"),
            (own, elsewhere, "not-f"),
        ):
            assert why in await hosting.refused("POST", f"bookings/{booking['booking_id']}/{verb}", body, token=bearer)

    for _ in range(2):
        await hosting.ask("POST", f"bookings/{own['booking_id']}/end")
    done = await hosting.database.query(
        "SELECT action FROM audit_log WHERE target = $1 AND outcome = 'done' ORDER BY id",
        f"booking/{own['booking_id']}",
    )
    assert [row["action"] for row in done] == ["booking.create", "booking.end"]
