"""No VM is placed on a host while a rollout reboots its machine. The test plays the hosts."""

import asyncio

import pytest

from bettercompute.capacity.placement import Demand
from bettercompute.services.capacity import room
from bettercompute.store import capacity
from tests.instances.made_up_hosts import add_node
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.polling import poll_async

# ruff: noqa: F811 - fixtures

SKIP = {"drain": False, "skip_occupied": True}
SCRIPT = {"kind": "script.root", "payload": {"argv": ["true"]}}


@pytest.fixture
async def patching(shop, hosts):
    """h1 has the VM `web`. h2 is empty, and the agent s1 runs on its machine."""
    await add_node(shop.database, "s1", role="storage", claimed=())
    await shop.database.query(
        "UPDATE node_sessions SET capabilities = capabilities || '{reboot,script}',"
        " boot_id = CASE node_id WHEN 'h1' THEN 'one' ELSE 'two' END"
    )
    return Patching(shop, hosts)


async def reasons(shop):
    return [host["reason"] for host in (await shop.ask("GET", "capacity"))["items"] if host["node_id"] in ("h1", "h2")]


@pytest.mark.parametrize("node_id", ["h2", "s1"])
@pytest.mark.parametrize("fields", [{"drain": False}, SKIP])
async def test_a_drain_waits_for_a_host_that_another_rollout_reboots(shop, hosts, patching, node_id, fields):
    await patching.begin([node_id], **fields)
    await Patching(shop, hosts).begin(["h1"])
    assert (await patching.sent(), await patching.moves()) == ([node_id], 0)
    await patching.end_command(passes_check=False)
    await patching.work(after_s=16)
    assert await patching.moves() == 1


@pytest.mark.parametrize("node_id", ["h2", "s1"])
async def test_neither_an_order_nor_a_migration_goes_there(shop, patching, node_id):
    await patching.begin([node_id], **SKIP)
    assert await reasons(shop) == ["", "rebooting"]
    assert "rebooting 1" in (await shop.send("POST", "instances/web/move", {"node_id": "h2", "live": True})).text
    order = {"name": "new", "image": "demo", "plan": "small", "owner": "acme"}
    assert (await shop.ask("POST", "instances", order))["node_id"] == "h1"


@pytest.mark.parametrize(("fields", "reason"), [(SKIP, "rebooting"), ({"drain": False}, "")])
async def test_a_script_closes_a_host_only_if_it_must_find_the_host_empty(shop, patching, fields, reason):
    await patching.begin(["h2"], **SCRIPT, **fields)
    assert await reasons(shop) == ["", reason]


async def test_a_host_stays_closed_after_a_cancel_until_its_command_ends(shop, patching):
    await patching.begin(["h2"], **SKIP)
    await shop.database.query("UPDATE commands SET state = 4 WHERE kind = 'node.reboot'")
    await shop.ask("POST", f"{patching.path}/cancel")
    await patching.work()
    assert await reasons(shop) == ["", "rebooting"]


@pytest.mark.parametrize("fields", [{}, SKIP])
async def test_nobody_enables_a_host_while_an_agent_on_its_machine_reboots(shop, patching, fields):
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await patching.begin(["s1"], **fields)
    assert await patching.sent() == ["s1"]
    assert "may still reboot" in (await shop.send("POST", "capacity/enable", {"node_ids": ["h2"]})).text
    await patching.end_command()
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h2"]})
    assert await reasons(shop) == ["", ""]


async def test_a_customers_node_closes_no_host_by_claiming_its_boot_id(shop, patching):
    await shop.database.query("UPDATE nodes SET tenant_controlled = true WHERE node_id = 's1'")
    await patching.begin(["s1"], drain=False)
    assert (await patching.sent(), await reasons(shop)) == (["s1"], ["", ""])


async def place(transaction):
    demand = Demand(vcpus=1, memory_bytes=1 << 29, disk_bytes=1 << 30, node_id="h2")
    await room.place(transaction, demand, allocation_id="0" * 32)


async def enable(transaction):
    await capacity.configure(transaction, node_ids=["h2"], enabled=True, terms={})


@pytest.mark.parametrize(
    ("node_id", "fields", "change"), [("h2", SKIP, place), ("s1", SKIP, place), ("s1", {}, enable)]
)
async def test_the_guard_waits_for_a_change_that_is_not_committed_yet(shop, patching, node_id, fields, change):
    if change is enable:
        await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"

    async def has_reached_the_lock():
        return rollout.done() or await shop.database.query(waiting)

    async with shop.database.transaction() as transaction:
        await change(transaction)
        rollout = asyncio.create_task(patching.begin([node_id], **fields))
        await poll_async(has_reached_the_lock, timeout_s=120)
    await rollout
    assert (await patching.sent(), "in-use" in await patching.node(node_id)) == ([], True)


@pytest.mark.parametrize(
    ("node_id", "fields", "failure", "reason"),
    [
        ("h2", SKIP, "timeout", "rebooting"),
        ("s1", SKIP, "timeout", "rebooting"),
        ("h2", SKIP | SCRIPT, "timeout", "rebooting"),
        ("h2", SKIP, "exit-code", ""),
        ("h2", {"drain": False}, "timeout", ""),
    ],
)
async def test_an_empty_host_stays_closed_after_a_timeout_until_it_reports_no_shutdown(
    shop, patching, node_id, fields, failure, reason
):
    await patching.begin([node_id], **fields)
    await shop.database.query(
        "UPDATE commands SET state = 6, reason = $1, sent_boot_id = 'two', finished_at = compute_now() WHERE state = 1",
        failure,
    )
    await patching.work()
    assert await reasons(shop) == ["", reason]
    await patching.work(after_s=4 * 60)
    assert await reasons(shop) == ["", ""]
