"""Lists learn of what a state leaves out: null routes, and paid changes that wait."""

from tests.instances.paid_site import paid  # noqa: F401 - a fixture
from tests.instances.shop import GIB, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


async def table(shop, tag="", who="admin"):
    return await shop.ask("GET", f"instance-table?since={tag}", who=who)


async def test_a_null_route_and_its_end_reach_an_open_list(paid, shop):
    address, tag = (await paid.vm())["addresses"][0], (await table(shop))["tag"]
    await shop.ask("POST", "address-blocks", {"address": address, "reason": "spam"})
    changes = await table(shop, tag)
    assert changes["null_routed"] == {paid.instance_id: [f"{address}/32"]}
    await shop.ask("POST", "address-blocks/lift", {"address": address})
    changes = await table(shop, changes["tag"])
    assert ([row[0] for row in changes["instances"]], changes["null_routed"]) == ([paid.instance_id], {})


async def test_a_paid_change_is_listed_until_it_ends_and_its_customer_sees_no_cause(paid, shop):
    await shop.add_token("own", owner="web-7", self_service=True)
    await shop.ask("POST", "customers", {"name": "other"})
    await shop.add_token("other", owner="other", self_service=True)
    await shop.add_token("rack", role="viewer", labels={"rack": "none"})
    tag = (await table(shop))["tag"]
    for node_id in ("h1", "h2"):
        await paid.fill(node_id)
    change = await paid.sell(plan="l")

    listed = {who: (await table(shop, tag, who))["pending_changes"] for who in ("admin", "own", "other", "rack")}
    blocked = {paid.instance_id: "blocked"}
    assert listed == {"admin": blocked, "own": blocked, "other": {}, "rack": {}}
    [own] = (await shop.ask("GET", "instances", who="own"))["items"]
    assert own["pending_change"] == {"state": "blocked", "since": change["since"], "may_restart": True}

    await shop.ask("POST", f"{paid.path}/order/cancel")
    assert ((await table(shop, tag))["pending_changes"], (await paid.vm())["pending_change"]) == ({}, None)


async def test_a_change_that_waits_for_its_host_says_whether_it_may_restart_the_vm(paid):
    await paid.vanish("h1")
    for fields, may_restart in (({"extra_addresses": 1}, False), ({"extra_disk_bytes": GIB}, True)):
        await paid.sell(**fields)
        change = (await paid.vm())["pending_change"]
        assert (change["state"], change["may_restart"]) == ("waiting", may_restart)
    assert (await paid.settle())["pending_change"] is None
