"""Rollouts reboot hosts that are also Ceph servers. The test plays the hosts and the storage agent."""

import hashlib

import pytest

from bettercompute.daemon.inventory import network
from bettercompute.daemon.inventory.host import InterfaceAddress
from bettercompute.store import drains
from tests.instances import played_pool
from tests.instances.made_up_hosts import add_node
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.migration.played_reboots import report
from tests.unit.daemon.inventory.recorded import host_at

# ruff: noqa: F811 - fixtures


@pytest.fixture
async def patching(shop, hosts):
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot,script}'")
    await played_pool.add(shop, ["h1", "h2"])
    await report(shop)
    return Patching(shop, hosts)


async def test_a_host_waits_if_ceph_has_degraded_during_its_drain(shop, patching):
    await patching.begin()
    await report(shop, "osd.7 is down")
    await patching.finish_move("h1", "h2")
    assert await patching.node() == "running : the host is empty, and waits for Ceph: pool fast: osd.7 is down"
    await patching.work(after_s=3600)
    assert (await patching.state(), await patching.sent(), await patching.enabled()) == ("running", [], ["h2"])
    await report(shop)
    await patching.work()
    assert await patching.sent() == ["h1"]
    await patching.end_command()
    assert (await patching.node("h2")).startswith("waiting ceph")
    assert await patching.enabled() == ["h1", "h2"]


async def test_only_a_status_that_was_requested_well_after_the_last_reboot_counts(shop, patching):
    await patching.begin(drain=False, max_concurrency="2")
    assert await patching.sent() == ["h1"]
    await patching.end_command(passes_check=False)
    await report(shop)
    await patching.work()
    assert "has just rebooted" in await patching.node("h2")
    await patching.work(after_s=70)
    await report(shop, age_s=20)
    await patching.work()
    assert ("has yet to report" in await patching.node("h2"), await patching.sent()) == (True, [])
    await report(shop)
    await patching.work()
    assert await patching.sent() == ["h2"]


async def test_an_old_status_or_a_failed_one_does_not_count(shop, patching):
    await report(shop, age_s=61)
    await patching.begin(drain=False)
    assert await patching.sent() == []
    await report(shop)
    await shop.database.query("UPDATE pools SET problem = 's1: Ceph does not answer'")
    await patching.work()
    assert await patching.node() == "waiting ceph: pool fast: its health is unknown: s1: Ceph does not answer"


async def test_a_second_rollout_waits_for_the_server_of_the_first_even_if_it_ignores_health(shop, hosts, patching):
    await patching.begin(["h1"], drain=False)
    second = Patching(shop, hosts)
    await second.begin(["h2"], drain=False)
    await shop.ask("POST", f"{second.path}/resume", {"ignore_ceph": True})
    await second.work()
    assert await second.node("h2") == "waiting ceph: pool fast: another of its Ceph servers is rebooting"
    assert await second.sent() == ["h1"]


@pytest.mark.parametrize("drain", [True, False])
@pytest.mark.parametrize(("fields", "waits"), [({}, True), ({"watch_ms": 0}, False)])
async def test_a_script_waits_only_if_its_rollout_awaits_a_reboot(shop, patching, drain, fields, waits):
    await report(shop, "osd.7 is down")
    await patching.begin(["h2"], kind="script.root", payload={"argv": ["true"]}, drain=drain, **fields)
    assert (await patching.node("h2")).startswith("waiting ceph") == waits


async def add_routed_node(shop, root, node_id, address):
    """Add a node with its own address and an anycast address on `lo`."""
    await add_node(shop.database, node_id)
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    addresses = [InterfaceAddress("lo", text) for text in ("127.0.0.1/8", f"{address}/32", "198.51.100.53/32")]
    body = network.collect(host_at(root, addresses=addresses))
    await shop.database.query(
        "INSERT INTO inventory_sections (node_id, section, sha256, body) VALUES ($1, 'network', $2, $3)",
        node_id,
        hashlib.sha256(body.SerializeToString()).digest(),
        body.SerializeToString(),
    )


async def test_a_server_is_recognized_by_an_address_on_its_loopback_interface(shop, patching, tmp_path):
    for number in (1, 2, 3):
        await add_routed_node(shop, tmp_path, f"routed{number}", f"203.0.113.{number}")
    await report(shop, "osd.7 is down", servers=["203.0.113.1", "203.0.113.2"])
    await patching.begin(["routed1", "routed2", "routed3"], drain=False, max_concurrency="3")
    assert await patching.sent() == ["routed3"]


@pytest.mark.parametrize(("canary", "sent"), [("", ["h2"]), ("1", []), ("2", ["h2"])])
async def test_other_nodes_pass_a_held_server_but_not_a_held_canary(shop, patching, canary, sent):
    await report(shop, "osd.7 is down", servers=["192.0.2.1"])
    await patching.begin(drain=False, canary=canary)
    assert await patching.sent() == sent
    await patching.end_command()
    assert await patching.node() == "waiting ceph: pool fast: osd.7 is down"


async def test_a_server_without_a_free_slot_does_not_count_as_rebooting(shop, patching):
    await report(shop, servers=["192.0.2.2"])
    await patching.begin(drain=False)
    assert await patching.sent() == ["h1"]
    await patching.end_command()
    assert await patching.sent() == ["h2"]


async def test_an_excluded_host_that_has_waited_for_ceph_stays_empty_and_gets_no_command(shop, patching):
    await patching.begin(["h1"])
    await report(shop, "osd.7 is down")
    await patching.finish_move("h1", "h2")
    await shop.ask("POST", f"{patching.path}/exclude", {"node_id": "h1"})
    await report(shop)
    await patching.work()
    assert "capacity enable h1" in await patching.node()
    assert (await patching.state(), await patching.sent(), await patching.enabled()) == ("succeeded", [], ["h2"])
    assert await drains.get(shop.database, "h1") is None


async def test_a_host_that_has_its_command_cannot_be_excluded(shop, patching):
    await patching.begin(["h2"])
    assert await patching.sent() == ["h2"]
    assert "commands cancel" in (await shop.send("POST", f"{patching.path}/exclude", {"node_id": "h2"})).text


async def test_a_server_that_is_offline_again_holds_the_next_even_if_health_is_ignored(shop, patching):
    await report(shop, "osd.7 is down")
    await patching.begin(drain=False, max_concurrency="2")
    await shop.ask("POST", f"{patching.path}/resume", {"ignore_ceph": True})
    await patching.work()
    await patching.end_command()
    await shop.database.query(
        "UPDATE nodes SET state = 'disconnected', state_changed_at = compute_now() WHERE node_id = 'h1'"
    )
    await shop.database.query("UPDATE node_sessions SET disconnected_at = compute_now() WHERE node_id = 'h1'")
    await patching.work(after_s=61)
    assert ("h1 has disconnected" in await patching.node("h2"), await patching.sent()) == (True, [])
    await shop.ask("POST", f"{patching.path}/exclude", {"node_id": "h1"})
    await patching.work()
    assert await patching.sent() == ["h2"]


@pytest.mark.parametrize("fullness", ["nearfull", "full"])
async def test_a_pool_that_lacks_space_for_a_recovery_holds_its_servers(shop, patching, fullness):
    await shop.database.query("UPDATE pools SET fullness = $1", fullness)
    await patching.begin(drain=False)
    assert await patching.node() == f"waiting ceph: pool fast: Ceph reports it as {fullness}"
    await shop.ask("POST", f"{patching.path}/resume", {"ignore_ceph": True})
    await patching.work()
    assert await patching.sent() == ["h1"]


@pytest.mark.parametrize("way_out", ["repair", "ignore", "new rollout"])
async def test_a_server_that_returns_with_fewer_osds_holds_the_next(shop, patching, way_out):
    await report(shop, osds=(3, 3))
    await patching.begin(drain=False)
    await patching.end_command(passes_check=False)
    await patching.work(after_s=61)
    await report(shop, osds=(2, 4))
    await patching.work()
    assert (await patching.node("h2")).endswith("192.0.2.1 had 3 OSDs up before its reboot, and now has 2")
    if way_out == "repair":
        await report(shop, osds=(3, 2))  # the other server has not lost its disk by a reboot
    elif way_out == "ignore":
        await shop.ask("POST", f"{patching.path}/resume", {"ignore_ceph": True})
    else:
        await shop.ask("POST", f"{patching.path}/cancel")
        await patching.work()
        await patching.begin(["h2"], drain=False)
    await patching.work()
    assert await patching.sent() == ["h2"]


async def test_lost_osds_also_hold_a_drain_and_a_second_rollout(shop, hosts, patching):
    await report(shop, osds=(3, 3))
    await patching.begin()
    await patching.finish_move("h1", "h2")
    await patching.end_command()
    await patching.work(after_s=61)
    await report(shop, osds=(1, 3))
    second = Patching(shop, hosts)
    await second.begin(["h2"], drain=False)
    assert ["now has 1" in await rollout.node("h2") for rollout in (patching, second)] == [True, True]


async def resume(shop, patching, **fields):
    await shop.ask("POST", f"{patching.path}/resume", fields)
    await patching.work()


@pytest.mark.parametrize("then", ["tolerated", "resume", "retry", "new rollout"])
async def test_a_failed_script_holds_the_next_server_until_ceph_has_seen_its_reboot(shop, patching, then):
    await patching.stop_web()
    await patching.begin_script(max_concurrency="2", max_failures="1" if then == "tolerated" else "0")
    await patching.end_script("h1", 6, "exit-code")
    if then == "new rollout":
        await shop.ask("POST", f"{patching.path}/cancel")
        await patching.work()
        await patching.begin_script(["h2"])
    elif then != "tolerated":
        await resume(shop, patching, retry_failed=then == "retry")
    for after_s, why in ((61, "may still reboot"), (240, "has just rebooted")):
        await patching.work(after_s=after_s)
        await report(shop)
        await patching.work()
        assert (await patching.scripts(), why in await patching.node("h2")) == ([], True)
    for _ in range(2 if then == "retry" else 1):  # the start of a retry counts as the end of the last turn
        await patching.work(after_s=61)
        await report(shop)
        await patching.work()
    assert await patching.scripts() == ["h1" if then == "retry" else "h2"]


async def test_a_server_that_is_down_after_its_failed_script_holds_the_next_even_if_health_is_ignored(shop, patching):
    await patching.stop_web()
    await patching.begin_script(max_concurrency="2")
    await patching.end_script("h1", 6, "exit-code")
    await resume(shop, patching, ignore_ceph=True)
    await patching.work(after_s=60)
    await patching.set_state("h1", "disconnected")
    await patching.work(after_s=400)
    assert (await patching.scripts(), "h1 has disconnected" in await patching.node("h2")) == ([], True)
