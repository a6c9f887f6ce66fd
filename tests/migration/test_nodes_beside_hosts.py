"""A second bcd on a VM host, such as a storage agent, must not be a way to reboot that host's VMs."""

import pytest

from tests.instances.made_up_hosts import add_node
from tests.instances.migrating_hosts import hosts  # noqa: F401 - a fixture
from tests.instances.patching import Patching
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures

SKIP = {"drain": False, "skip_occupied": True}


async def set_boot_id(shop, boot_id, *node_ids):
    await shop.database.query("UPDATE node_sessions SET boot_id = $1 WHERE node_id = ANY ($2)", boot_id, node_ids)


@pytest.fixture
async def patching(shop, hosts):
    """The agent s1 runs on h1, which has the VM `web`."""
    await add_node(shop.database, "s1", role="storage", claimed=(), labels={"team": "storage"})
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    await set_boot_id(shop, "one", "h1", "s1")
    await set_boot_id(shop, "two", "h2")
    return Patching(shop, hosts)


async def preview(shop, *node_ids, who="admin"):
    return await shop.ask("POST", "commands/preview", {"kind": "node.reboot", "nodes": node_ids}, who=who)


@pytest.mark.parametrize("role", ["storage", "site", "node"])
@pytest.mark.parametrize(("fields", "outcome"), [({}, "failed in-use"), (SKIP, "skipped in-use")])
async def test_a_rollout_does_not_reboot_vms_through_it(shop, patching, role, fields, outcome):
    await shop.database.query("UPDATE nodes SET role = $1 WHERE node_id = 's1'", role)
    await patching.begin(["s1"], **fields)
    node = await patching.node("s1")
    assert (await patching.sent(), node.startswith(outcome), "h1" in node) == ([], True, False)
    assert await patching.enabled() == ["h1", "h2"]


async def test_a_drain_of_all_nodes_reboots_the_machine_once(patching):
    await patching.begin(["h1", "h2", "s1"])
    for old, new in (("h1", "h2"), ("h2", "h1")):
        await patching.finish_move(old, new)
        assert await patching.sent() == [old]
        await patching.end_command()
    assert (await patching.sent(), await patching.state()) == ([], "succeeded")
    assert (await patching.node("s1")).startswith("skipped in-use")


@pytest.mark.parametrize("host", ["enabled", "in another rollout", "disabled"])
async def test_a_drain_needs_an_empty_host_to_stay_empty(shop, hosts, patching, host):
    await set_boot_id(shop, "two", "s1")
    if host == "disabled":
        await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    elif host == "in another rollout":
        await Patching(shop, hosts).begin(["h2"])
    await patching.begin(["s1"])
    assert ("s1" in await patching.sent()) == (host == "disabled")


@pytest.mark.parametrize("fields", [{}, SKIP])
async def test_it_is_judged_again_at_its_turn(shop, patching, fields):
    await set_boot_id(shop, "old", "s1")
    await patching.begin(["h2", "s1"], max_concurrency="1", **fields)
    await set_boot_id(shop, "one", "s1")
    await patching.end_command()
    assert (await patching.sent(), "in-use" in await patching.node("s1")) == ([], True)


async def test_it_may_reconnect_before_the_host_after_a_reboot(shop, patching):
    await shop.database.query(
        "UPDATE node_sessions SET boot_id = 'next', recent_boots = $1::text::jsonb WHERE node_id = 's1'",
        '[{"boot_id": "one", "seen_ms": 1, "forked": false}, {"boot_id": "next", "seen_ms": 2, "forked": false}]',
    )
    await patching.begin(["s1"], **SKIP)
    assert await patching.sent() == []


async def test_a_run_names_the_customers_once(shop, patching):
    affects = (await preview(shop, "h1"))["affects"]
    assert "(web) of" in affects
    for node_ids in (["s1"], ["h1", "s1"]):
        assert (await preview(shop, *node_ids))["affects"] == affects
    occupancy = (await preview(shop, "s1"))["occupancy"]["s1"]
    assert (occupancy["occupied"], "h1" in occupancy["message"]) == (True, True)
    assert (await shop.ask("POST", "commands", {"kind": "node.reboot", "nodes": ["s1"]}))["affects"] == affects


async def test_a_restricted_token_learns_nothing_about_the_host(shop, patching):
    await shop.add_token("storage", labels={"team": "storage"})
    answer = await preview(shop, "s1", who="storage")
    assert answer["affects"] == "the host that shares a machine with 1 node (on s1)"
    occupancy = answer["occupancy"]["s1"]
    assert (occupancy["occupied"], occupancy["instances"]) == (True, 0)
    assert occupancy["message"] == "it shares its machine with an occupied host"


async def test_a_customers_node_gains_nothing_by_claiming_a_boot_id(shop, patching):
    await shop.database.query("UPDATE nodes SET tenant_controlled = true WHERE node_id = 's1'")
    answer = await preview(shop, "s1")
    assert (answer["affects"], answer["occupancy"]["s1"]["message"]) == (
        "1 rented machine (on s1)",
        "it is rented to a tenant",
    )


async def test_hosts_that_are_simulated_on_one_machine_are_drained_as_usual(shop, patching):
    await set_boot_id(shop, "one", "h2")
    await patching.begin(["h1"])
    await patching.finish_move("h1", "h2")
    assert await patching.sent() == ["h1"]


@pytest.mark.parametrize(("node_ids", "counts"), [(["s1"], True), (["h1"], True), (["h1", "s1"], False)])
async def test_the_host_counts_unless_neither_may_reboot(shop, patching, node_ids, counts):
    await shop.database.query(
        "UPDATE node_sessions SET capabilities = array_remove(capabilities, 'reboot') WHERE node_id = ANY ($1)",
        node_ids,
    )
    body = {"kind": "inventory.refresh", "nodes": ["s1"]}
    answer = await shop.ask("POST", "commands/preview", body, with_occupancy=True)
    assert ("s1" in answer["occupancy"]) == counts


@pytest.mark.parametrize("at_once", ["1", "100%"])
async def test_a_reboot_of_all_nodes_without_a_drain_takes_the_vms_down_once(patching, at_once):
    await patching.begin(["h1", "s1"], drain=False, max_concurrency=at_once)
    assert await patching.sent() == ["h1"]
    await patching.end_command()
    assert (await patching.sent(), await patching.state()) == ([], "succeeded")
    assert (await patching.node("s1")).startswith("skipped in-use")


async def test_it_reboots_its_machine_without_a_drain_if_the_host_has_no_turn(patching):
    await patching.begin(["h2", "s1"], drain=False, max_concurrency="100%")
    assert sorted(await patching.sent()) == ["h2", "s1"]


async def test_a_crash_that_takes_agents_down_with_their_host_is_no_outage_of_the_site(shop, patching):
    await add_node(shop.database, "s2", role="site", claimed=())
    await set_boot_id(shop, "one", "s2")
    await patching.start_gateway()
    await patching.stop_web()
    await patching.begin(canary="1", soak_ms=3_600_000)
    await patching.end_command()
    for node_id in ("h1", "s1", "s2"):
        await patching.set_state(node_id, "disconnected")
    await patching.work(after_s=601)
    assert ((await patching.node()).startswith("failed lost"), await patching.enabled()) == (True, ["h2"])


async def test_it_keeps_its_turn_as_the_canary_of_a_selector(patching):
    await patching.begin(["h1", "h2", "s1"], drain=False, canary="team=storage")
    assert await patching.sent() == ["s1"]


async def test_but_not_if_its_host_is_a_canary_too(shop, patching):
    await shop.ask("PATCH", "nodes/h1/labels", {"set": {"team": "storage"}})
    await patching.begin(["h1", "h2", "s1"], drain=False, canary="team=storage", max_concurrency="1")
    assert await patching.sent() == ["h1"]
    await patching.end_command()
    assert await patching.sent() == ["h2"]


@pytest.mark.parametrize("is_excluded", [False, True])
@pytest.mark.parametrize("kind", ["script", "reboot of a selector's canary"])
async def test_an_excluded_host_is_not_reached_through_it(shop, patching, kind, is_excluded):
    fields = {"drain": False, "window": "22:00-23:59", "max_concurrency": "100%"}
    if kind == "script":
        await patching.begin_script(["h1", "s1"], **fields)
    else:
        await patching.begin(["h1", "s1"], canary="team=storage", **fields)
    if is_excluded:
        await shop.ask("POST", f"{patching.path}/exclude", {"node_id": "h1"})
    await patching.work(after_s=22 * 3600)
    assert ("s1" in [*await patching.scripts(), *await patching.sent()]) != is_excluded


@pytest.mark.parametrize("is_excluded", [False, True])
async def test_a_drain_does_not_reach_an_empty_excluded_host_through_it(shop, patching, is_excluded):
    await set_boot_id(shop, "two", "s1")
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await patching.begin(["h2", "s1"], window="22:00-23:59", max_concurrency="2")
    if is_excluded:
        await shop.ask("POST", f"{patching.path}/exclude", {"node_id": "h2"})
    await patching.work(after_s=22 * 3600)
    assert bool(await patching.sent()) != is_excluded
    assert ("was excluded" in await patching.node("s1")) == is_excluded


@pytest.mark.parametrize("state", [5, 6], ids=["succeeded", "failed"])
async def test_a_host_that_is_excluded_after_its_turn_is_not_reached_through_it(shop, patching, state):
    await patching.begin_script(["h1", "s1"], drain=False, max_concurrency="1", max_failures="1", pause_ms=60_000)
    await patching.end_script("h1", state)
    await shop.ask("POST", f"{patching.path}/exclude", {"node_id": "h1"})
    await patching.work(after_s=600)
    assert (await patching.scripts(), (await patching.node("s1")).startswith("skipped in-use")) == ([], True)
