"""Public IPv4 addresses that the upstream has bound to a MAC address and to a host."""

from types import SimpleNamespace

import pytest

from bettercompute.daemon.instances.migration.handover import RECEIVING, RELEASED, SENDING
from bettercompute.protocol import capabilities
from bettercompute.services.doctor import mac_addresses as doctor
from bettercompute.store import nodes
from tests.instances.address_site import SHOP, site  # noqa: F401 - a fixture
from tests.instances.shop import GIB, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_restores import back_up, fail_over

# ruff: noqa: F811 - fixtures

ONE, TWO, THREE = "198.51.100.7", "198.51.100.90", "192.0.2.133"
MAC, OTHER, THIRD = "02:00:00:a1:b2:c3", "02:00:00:0d:0e:0f", "00:50:56:00:11:22"
SOURCE = {"source_uuid": "3f2b8c1e-7a45-4d09-9c6e-5b1d2e8f0a73", "source_disk_bytes": GIB, "mac_address": MAC}
CLAIM = capabilities.labels([capabilities.INSTANCE_UPSTREAM_MACS])


@pytest.fixture(autouse=True)
async def capable(shop, site):
    await shop.allow(addresses=9, instances=9)
    async with shop.database.transaction() as transaction:
        for node_id in ("h1", "h2"):
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=CLAIM)


async def downgrade(shop, node_id):
    async with shop.database.transaction() as transaction:
        await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted={}, removed=list(CLAIM))


def request(*rows, **fields):
    items = [dict(zip(("address", "mac_address", "node_id"), row, strict=False)) for row in rows]
    return "POST", "mac-addresses", {"items": items, "network": "rented", **fields}


def order(name, **fields):
    return "POST", "instances", {"name": name, "image": "demo", "owner": "acme", "network": "rented", **fields}


async def listed(shop):
    found = (await shop.ask("GET", "mac-addresses"))["items"]
    return {one["address"]: (one["mac_address"], one["node_id"]) for one in found}


async def in_specs(site, node_id):
    return {one.address: one.mac_address for entry in await site.entries(node_id) for one in entry.upstream_macs}


async def warning(shop):
    return (await doctor.check(SimpleNamespace(database=shop.database))).cure


async def begin_migration(shop, site):
    await shop.ask("POST", "instances/bound/move", {"live": True})
    await site.sign("h1", SENDING, percent=40)
    await site.sign("h2", RECEIVING)


async def finish_migration(site):
    await site.sign("h1", RELEASED)
    for node_id in ("h2", "h1"):
        await site.sign(node_id)


async def test_an_order_goes_to_the_host_that_has_a_free_address_and_gets_that_one(shop, site):
    await shop.ask(*request((ONE, MAC, "h2"), (TWO, OTHER, "h1"), (THREE, THIRD, "h2")))
    assert (await shop.ask(*order("first", node_id="h1")))["addresses"] == [TWO]
    assert "mac-address 1 (too few free addresses" in await shop.refused(*order("second", node_id="h1"))
    assert f"{ONE} is bound to the MAC address {MAC} on h2" in await shop.refused(
        *order("second", node_id="h1", addresses=[ONE])
    )
    assert [(await shop.ask(*order(name)))["node_id"] for name in ("second", "third")] == ["h2", "h2"]
    assert "no free IPv4 address" in await shop.refused(*order("fourth"))
    assert (await in_specs(site, "h1"), await in_specs(site, "h2")) == ({TWO: OTHER}, {ONE: MAC, THREE: THIRD})


async def test_a_running_vm_follows_each_change_without_a_restart(shop, site):
    await site.order("open", "h1", plan=None, network="public", addresses=[SHOP])
    boots = [entry.boots for entry in await site.entries("h1")]
    for spelling, expected in (("0200.00A1.B2C3", MAC), ("2:0:0:d:e:f", OTHER)):
        [item] = (await shop.ask(*request((SHOP, spelling))))["items"]
        assert (item["node_id"], item["instance_name"], item["problem"]) == ("h1", "open", "")
        assert await in_specs(site, "h1") == {SHOP: expected}
    await shop.ask("DELETE", f"mac-addresses/{SHOP}")
    assert (await in_specs(site, "h1"), await listed(shop)) == ({}, {})
    assert [entry.boots for entry in await site.entries("h1")] == boots
    audited = await shop.database.query("SELECT action FROM audit_log WHERE action LIKE 'mac-address.%'")
    assert sorted(action for (action,) in audited) == ["mac-address.remove", "mac-address.set", "mac-address.set"]


@pytest.mark.parametrize(
    ("row", "why"),
    [
        ((TWO, "01:00:5e:00:00:01", "h1"), "multicast"),
        ((TWO, "00:00:00:00:00:00", "h1"), "of nothing"),
        (("2001:db8::1", OTHER, "h1"), "not one IPv4 address"),
        (("198.51.100.8/29", OTHER, "h1"), "not one IPv4 address"),
        ((ONE, OTHER, "h1"), "given twice"),
        ((TWO, MAC, "h2"), "would share the MAC address"),
        ((TWO, OTHER, "h9"), "no node h9"),
        ((TWO, OTHER), "is not known"),
        ((TWO,), "has no MAC address yet"),
    ],
)
async def test_a_bad_row_changes_nothing(shop, row, why):
    assert why in await shop.refused(*request((ONE, MAC, "h1"), row))
    assert (await listed(shop), (await shop.send("GET", "networks/rented")).status_code) == ({}, 404)


async def test_addresses_that_share_a_mac_address_have_one_host_and_move_together(shop):
    assert "on any host" in await shop.refused(*request((ONE, MAC, ""), (TWO, MAC, "")))
    await shop.ask(*request((ONE, MAC, "h1")))
    assert "on h1 and h2" in await shop.refused(*request((TWO, MAC, "h2")))
    await shop.ask(*request((TWO, MAC)))
    await shop.ask(*request((ONE, None, "h2"), dry_run=True))
    assert await listed(shop) == {ONE: (MAC, "h1"), TWO: (MAC, "h1")}
    await shop.ask(*request((ONE, None, "h2")))
    assert await listed(shop) == {ONE: (MAC, "h2"), TWO: (MAC, "h2")}


async def test_a_vm_migrates_only_after_its_address_has_and_the_list_names_the_gap(shop, site):
    await shop.ask(*request((ONE, MAC, "h1")))
    await site.order("bound", "h1", plan=None, network="rented")
    assert f"mac-addresses set {ONE} --node" in await shop.refused("POST", "instances/bound/move", {"live": True})
    [item] = (await shop.ask(*request((ONE, None, "h2"))))["items"]
    assert "on h2, and instance bound is on h1" in item["problem"]
    assert await warning(shop) == item["problem"]
    await begin_migration(shop, site)
    assert await in_specs(site, "h1") == await in_specs(site, "h2") == {ONE: MAC}

    assert list((await shop.ask(*request((ONE, OTHER))))["not_updated"]) != []
    assert await warning(shop)
    await finish_migration(site)
    assert (await in_specs(site, "h1"), await in_specs(site, "h2"), await warning(shop)) == ({}, {ONE: OTHER}, "")


@pytest.mark.parametrize("row", [(ONE, None, "h1"), (TWO, None, "h1"), (SHOP, OTHER)])
async def test_no_address_is_bound_to_the_host_that_its_vm_is_leaving(shop, site, row):
    await shop.ask(*request((ONE, MAC, "h1"), (TWO, MAC, "h1")))
    await site.order("bound", "h1", plan=None, network="rented", addresses=[ONE])
    await site.add(address=SHOP)
    await site.assign("bound")
    await site.sign("h1")
    await shop.ask(*request((ONE, None, "h2")))
    await begin_migration(shop, site)
    assert "instance bound is migrating to h2" in await shop.refused(*request(row))
    await shop.ask("POST", "instances/bound/move/cancel")
    await shop.ask(*request(row))


async def test_a_drain_leaves_a_vm_until_its_own_and_its_floating_address_have_another_host(shop, site):
    async def forecast():
        found = await shop.ask("POST", "capacity/drain", {"node_id": "h1", "dry_run": True})
        return next(one for one in found["instances"] if one["name"] == "bound")

    await shop.ask(*request((ONE, MAC, "h1"), (TWO, OTHER, "h1")))
    await site.order("bound", "h1", plan=None, network="rented", addresses=[ONE])
    await site.add(address=TWO)
    await site.assign("bound")
    await site.sign("h1")
    for address in (TWO, ONE):
        stays = await forecast()
        assert (stays["node_id"], f"{address} is bound" in stays["reason"]) == (None, True)
        await shop.ask(*request((address, None, "h2")))
    assert (await forecast())["node_id"] == "h2"


@pytest.mark.parametrize(("few", "enough"), [("h1", "h2"), ("h2", "h1")])
@pytest.mark.parametrize("has_plain", [False, True])
async def test_an_order_with_extra_addresses_goes_where_it_gets_all_of_them(shop, site, few, enough, has_plain):
    await shop.ask(
        *request((ONE, MAC, few), (TWO, OTHER, enough), (THREE, THIRD, enough), ("192.0.2.9", THIRD, enough))
    )
    if has_plain:
        await shop.ask("DELETE", "mac-addresses/192.0.2.9")
    vm = await shop.ask(*order("mail", extra_addresses=2))
    assert (vm["node_id"], await in_specs(site, few), await warning(shop)) == (enough, {}, "")
    assert (await in_specs(site, enough)).items() >= {TWO: OTHER, THREE: THIRD}.items()
    own = await shop.ask("GET", "mac-addresses", instance_id="mail")
    assert {one["address"]: one["mac_address"] for one in own["items"]} == await in_specs(site, enough)


async def test_neither_a_replaced_nor_a_further_address_is_one_of_another_host(shop, site):
    async with shop.database.transaction() as transaction:
        wanted = capabilities.labels([capabilities.INSTANCE_ADDRESS_CHANGE])
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=wanted)
    await shop.ask(*request((ONE, MAC, "h1"), (TWO, OTHER, "h2")))
    await site.order("bound", "h1", plan=None, network="rented")
    await shop.ask("PATCH", "instances/bound/order", {"extra_addresses": 1})
    assert "bound to another host" in str(await shop.ask("GET", "instances/bound/order"))
    replace = "POST", "instances/bound/change-address"
    assert "bound to another host" in await shop.refused(*replace, {"next_versions": [4], "restart": True})
    assert "would drop its packets" in await shop.refused(*replace, {"addresses": [TWO], "restart": True})
    assert await in_specs(site, "h1") == {ONE: MAC}


async def test_a_recovery_keeps_an_address_that_the_upstream_has_moved_and_given_another_mac_address(shop, site):
    await shop.ask(*request((ONE, MAC, "h1")))
    await site.order("bound", "h1", plan=None, network="rented")
    await site.vanish("h1")
    await shop.ask(*request((ONE, OTHER, "h2")))
    await shop.ask("POST", "instances/bound/repair", {"host_is_off": True})
    assert (await in_specs(site, "h1"), await in_specs(site, "h2"), await warning(shop)) == ({}, {ONE: OTHER}, "")


async def test_a_recovery_keeps_no_address_of_the_lost_host_but_takes_one_of_the_new(shop, site):
    await shop.ask(*request((ONE, MAC, "h1"), (TWO, OTHER, "h2")))
    await site.order("bound", "h1", plan=None, network="rented")
    await site.vanish("h1")
    assert f"{ONE} is bound" in await shop.refused("POST", "instances/bound/repair", {"host_is_off": True})
    await shop.ask("POST", "instances/bound/repair", {})
    assert (await in_specs(site, "h1"), await in_specs(site, "h2")) == ({ONE: MAC}, {TWO: OTHER})


async def test_a_floating_address_takes_its_mac_address_along_and_stays_on_its_host(shop, site):
    await shop.ask(*request((ONE, MAC, "h1"), (TWO, OTHER, "h2")))
    await site.order("zetas", "h2", owner="zeta")
    assert (await site.add("theirs", owner="zeta", network="rented"))["address"] == TWO
    await site.add(network="rented")
    assign = "POST", "addresses/shop-ip/assign", {"instance": "standby", "force": True}
    assert "would drop its packets from h2" in await shop.refused(*assign)
    await site.assign("web")
    assert await in_specs(site, "h1") == {ONE: MAC}
    await site.sign("h1")
    await shop.ask(*request((ONE, None, "h2")))
    await site.assign("standby", force=True)
    assert (await in_specs(site, "h1"), await in_specs(site, "h2")) == ({}, {ONE: MAC})


async def test_a_floating_address_is_one_for_the_instance_that_is_named(shop, site):
    await shop.ask(*request((ONE, MAC, "h1"), (TWO, OTHER, "h2")))
    assert (await site.add(network="rented", for_instance="standby"))["address"] == TWO
    assert "--for-instance web" in await shop.refused("POST", "addresses/shop-ip/assign", {"instance": "web"})
    await site.assign("standby")
    assert await in_specs(site, "h2") == {TWO: OTHER}


async def test_an_owner_without_an_instance_pays_for_no_address_of_one_host(shop, site):
    await shop.ask(*request((ONE, MAC, "h1"), (TWO, OTHER, "")))
    assert (await site.add(network="rented", owner="zeta"))["address"] == TWO
    second = {"name": "second", "network": "rented", "owner": "zeta"}
    assert "create the instance first" in await shop.refused("POST", "addresses", second)
    await shop.ask("POST", "addresses", second | {"address": ONE})


async def test_an_older_bcd_gets_no_such_address(shop, site):
    await downgrade(shop, "h1")
    await shop.ask(*request((ONE, MAC, ""), (SHOP, OTHER, "")))
    assert "capability:instance.upstream-macs" in await shop.refused(*order("old", node_id="h1"))
    [plain, _] = (await shop.ask(*order("old", node_id="h1", network="public")))["addresses"]
    assert plain != SHOP
    assert "upgrade its bcd" in await shop.refused(*request((plain, THIRD)))
    await site.add(address=ONE)
    assert "upgrade its bcd" in await shop.refused("POST", "addresses/shop-ip/assign", {"instance": "web"})


async def test_a_server_of_the_former_release_cannot_give_out_such_an_address(shop):
    await shop.ask(*request((ONE, MAC, "h1")))
    use = (
        "INSERT INTO address_uses (prefix, allocation_id, instance_id, name, owner, node_id) "
        "VALUES ($1::text::cidr, 'a', 'i', 'vm', '', 'h1')"
    )
    await shop.database.query(use, TWO)
    with pytest.raises(Exception, match="finish the upgrade"):
        await shop.database.query(use, ONE)


async def test_a_restored_database_learns_what_was_set_changed_and_removed(shop, site):
    await shop.ask(*request((ONE, MAC, "h1"), (TWO, OTHER, "h1")))
    for name in ("changed", "removed"):
        await site.order(name, "h1", plan=None, network="rented")
    backup = await back_up(shop)
    await shop.turn_to(at(2))
    await shop.ask(*request((ONE, THIRD), (THREE, MAC, "h2")))
    await shop.ask("DELETE", f"mac-addresses/{TWO}")
    await site.order("new", "h2", plan=None, network="rented")
    await site.sign("h1")
    await backup.restore(reporting=("h1", "h2"))
    assert await listed(shop) == {ONE: (THIRD, "h1"), THREE: (MAC, "h2")}


async def test_a_restore_leaves_no_mac_address_on_two_hosts(shop, site):
    await shop.ask(*request((ONE, MAC, "h1"), (TWO, MAC, "h1")))
    backup = await back_up(shop)
    await shop.turn_to(at(2))
    await shop.ask(*request((ONE, None, "h2")))
    await site.order("new", "h2", plan=None, network="rented")
    await backup.restore()
    assert await listed(shop) == {ONE: (MAC, "h2"), TWO: (MAC, "h2")}


async def test_an_import_offers_the_mac_address_of_its_source_and_takes_it_only_if_asked(shop, site):
    further = "203.0.113.12"
    asked = {"name": "moved", "owner": "acme", "addresses": [SHOP, further], "node_id": "h1", **SOURCE}
    assert (await shop.ask("POST", "imports", asked | {"upstream_mac": True, "dry_run": True}))["upstream_macs"][SHOP]
    begun = await shop.ask("POST", "imports", asked)
    assert (begun["upstream_macs"], await listed(shop)) == ({SHOP: None, further: None}, {})
    assert "give --upstream-mac" in begun["warnings"][-1]
    declined = await shop.ask("POST", "imports", asked | {"upstream_mac": False})
    assert declined["warnings"] == begun["warnings"][:-1]
    await shop.ask("POST", "imports", asked | {"upstream_mac": True})
    await shop.obeys("h1")
    await shop.ask("POST", f"imports/{begun['instance_id']}/finish")
    assert await in_specs(site, "h1") == {SHOP: MAC, further: MAC}
    assert await listed(shop) == {SHOP: (MAC, "h1"), further: (MAC, "h1")}


async def test_an_import_goes_to_the_host_of_its_address_and_overwrites_no_mac_address(shop):
    await shop.ask(*request((ONE, OTHER, "h2"), reserve=True))
    assert "reserved" in await shop.refused(*order("sold"))
    asked = {"name": "moved", "addresses": [ONE], **SOURCE}
    assert f"the source has {MAC}" in await shop.refused("POST", "imports", asked | {"upstream_mac": True})
    begun = await shop.ask("POST", "imports", asked)
    assert (begun["node_id"], begun["upstream_macs"]) == ("h2", {ONE: OTHER})
    assert f"the source has {MAC}" in begun["warnings"][-1]


async def test_no_import_binds_an_address_that_is_not_its_sources(shop):
    asked = {"name": "moved", "network": "public", **SOURCE}
    begun = await shop.ask("POST", "imports", asked)
    assert "name that with --address" in begun["warnings"][-1]
    bind = asked | {"upstream_mac": True}
    assert "the one that the source has" in await shop.refused("POST", "imports", bind)
    assert "another --address" in await shop.refused("POST", "imports", bind | {"addresses": ["203.0.113.12"]})
    assert await listed(shop) == {}


@pytest.mark.parametrize("ending", ["deleted", "lost", "declined"])
async def test_an_abandoned_import_takes_back_only_the_mac_addresses_that_it_brought(shop, site, ending):
    brought, confirmed = "203.0.113.12", "203.0.113.14"
    await shop.ask(*request((SHOP, MAC, "h1")))
    asked = {"name": "moved", "owner": "acme", **SOURCE}
    await shop.ask("POST", "imports", asked | {"addresses": [SHOP, brought, confirmed], "upstream_mac": True})
    await shop.ask("POST", "imports", asked | {"upstream_mac": True})
    await shop.ask(*request((confirmed, MAC, "h1")))
    assert brought in await listed(shop)
    if ending == "lost":
        await site.vanish("h1")
    if ending != "declined":
        await shop.ask("DELETE", "instances/moved")
    else:
        await shop.ask("POST", "imports", asked | {"upstream_mac": False})
    assert await listed(shop) == {SHOP: (MAC, "h1"), confirmed: (MAC, "h1")}


async def test_a_finished_import_leaves_its_mac_address_for_the_next_vm(shop):
    asked = {"name": "moved", "addresses": [SHOP], "node_id": "h1", **SOURCE}
    begun = await shop.ask("POST", "imports", asked | {"upstream_mac": True})
    await shop.obeys("h1")
    await shop.ask("POST", f"imports/{begun['instance_id']}/finish")
    await shop.ask("POST", "imports", asked | {"upstream_mac": False})
    await shop.ask("DELETE", "instances/moved")
    assert await listed(shop) == {SHOP: (MAC, "h1")}


async def test_an_import_without_an_address_names_the_one_that_is_stored_for_its_mac_address(shop):
    await shop.ask(*request((ONE, MAC, "h1"), reserve=True))
    await shop.ask(*request((TWO, OTHER, "h2")))
    begun = await shop.ask("POST", "imports", {"name": "moved", "network": "rented", **SOURCE})
    assert f"with --address {ONE}" in begun["warnings"][-1]


@pytest.mark.parametrize(
    ("change", "after"),
    [
        (request((SHOP, OTHER)), {SHOP: (OTHER, "h1")}),
        (request((SHOP, None, "h2")), {SHOP: (MAC, "h2")}),
        (("DELETE", f"mac-addresses/{SHOP}"), {}),
    ],
)
async def test_a_finished_import_can_be_repeated_and_undoes_no_later_change(shop, change, after):
    asked = {"name": "moved", "addresses": [SHOP], "node_id": "h1", "upstream_mac": True, **SOURCE}
    begun = await shop.ask("POST", "imports", asked)
    await shop.obeys("h1")
    await shop.ask("POST", f"imports/{begun['instance_id']}/finish")
    await shop.obeys("h1")
    await shop.ask(*change)
    again = await shop.ask("POST", "imports", asked)
    assert (again["existed"], await listed(shop)) == (True, after)
    assert any(f"gives {SHOP} no MAC address" in one for one in again["warnings"]) == (not after)


@pytest.mark.parametrize("network", ["public", "rented", ""])
async def test_reserve_also_holds_for_addresses_that_a_network_already_has(shop, network):
    await shop.ask(*request((ONE, OTHER, "h1")))
    for _ in range(2):
        await shop.ask(*request((SHOP, MAC, "h1"), (ONE, OTHER, "h1"), network=network, reserve=True))
    assert SHOP not in (await shop.ask(*order("new", network="public", node_id="h1")))["addresses"]
    assert "reserved" in await shop.refused(*order("sold"))


@pytest.mark.parametrize(("node_id", "network"), [("h1", "public"), ("h2", "bound")])
async def test_a_full_check_chooses_a_network_with_an_address_that_its_host_can_use(shop, node_id, network):
    await shop.ask(*request((ONE, MAC, "h2"), network="bound"))
    check_id = (await shop.ask("POST", f"capacity/{node_id}/checks", {}))["check_id"]
    path = f"capacity/{node_id}/checks/{check_id}/instances"
    assert (await shop.ask("POST", path, {"image": "demo", "ssh_keys": []}))["network"] == network


@pytest.fixture
async def own_networks(shop, site):
    """Each host has its own network, and the VM `bound` is on h1, which is offline."""
    for node_id, address, mac_address in (("h1", ONE, MAC), ("h2", TWO, OTHER)):
        await shop.ask("PATCH", f"nodes/{node_id}/labels", {"set": {"server": node_id}})
        ranges = [address, f"2001:db8:{node_id[1]}::/56"]
        await shop.ask("POST", "networks", {"name": f"of-{node_id}", "ranges": ranges, "selector": f"server={node_id}"})
        await shop.ask(*request((address, mac_address, node_id), network=f"of-{node_id}"))
    await site.order("bound", "h1", plan=None, network="of-h1")
    await site.vanish("h1")


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_vm_whose_network_reaches_only_its_dead_host_is_recovered_in_another(shop, site, own_networks, is_lost):
    path = "instances/bound/repair"
    if is_lost:
        await shop.ask("POST", "capacity/h1/lost", {"why": "it has burnt"})
        await site.settle()
    for fields in ({}, {"host_is_off": True}, {"node_id": "h2"}):
        assert "give --network" in await shop.refused("POST", path, fields)
    assert "leave one out" in await shop.refused("POST", path, {"network": "of-h2", "host_is_off": True})
    assert "no network" in await shop.refused("POST", path, {"network": "missing"})
    planned = await shop.ask("POST", path, {"network": "of-h2", "dry_run": True})
    assert (planned["node_id"], planned["instance"]["network"], ONE in planned["loses"][-1]) == ("h2", "of-h1", True)

    recovered = (await shop.ask("POST", path, {"network": "of-h2"}))["instance"]

    assert (recovered["node_id"], recovered["network"], recovered["addresses"][0]) == ("h2", "of-h2", TWO)
    assert recovered["addresses"][1].startswith("2001:db8:2:")
    assert await in_specs(site, "h2") == {TWO: OTHER}
    old = await shop.ask("GET", "instances/bound-old")
    assert (old["network"], old["addresses"][0]) == ("of-h1", ONE)


async def test_no_recovery_takes_a_network_in_which_public_ports_would_not_work(shop, site, own_networks):
    await shop.database.query("UPDATE nodes SET state = 'connected' WHERE node_id = 'h1'")
    for node_id in ("h1", "h2"):
        await site.give_ports(node_id)
    await site.publish("web", "tcp/80")
    await site.vanish("h1")
    for dry_run in (True, False):
        body = {"network": "of-h2", "dry_run": dry_run}
        assert "has public ports" in await shop.refused("POST", "instances/web/repair", body)


async def test_public_ports_that_the_new_host_cannot_give_do_not_stop_a_recovery(shop, site, own_networks):
    await shop.database.query("UPDATE nodes SET state = 'connected' WHERE node_id = 'h1'")
    await site.give_ports("h1")
    await site.publish("web", "tcp/80")
    await site.vanish("h1")
    for dry_run in (True, False):
        await shop.ask("POST", "instances/web/repair", {"network": "of-h2", "dry_run": dry_run})


async def test_a_lost_vm_can_give_up_a_floating_address_that_only_its_host_could_use(shop, site, own_networks):
    await shop.database.query("UPDATE nodes SET state = 'connected' WHERE node_id = 'h1'")
    await shop.ask(*request((THREE, THIRD, "h1"), network="of-h1"))
    await site.add(network="of-h1", for_instance="bound")
    await site.assign("bound")
    await site.sign("h1")
    await site.vanish("h1")
    await shop.ask("POST", "capacity/h1/lost", {"why": "it has burnt"})
    await site.settle()
    repair = "POST", "instances/bound/repair", {"network": "of-h2"}
    assert "addresses unassign shop-ip" in await shop.refused(*repair)
    await shop.ask("POST", "addresses/shop-ip/unassign", {})
    assert (await shop.ask(*repair))["instance"]["addresses"][0] == TWO


async def test_a_host_that_returns_late_after_a_failover_reports_a_changed_mac_address(shop, site):
    await shop.ask(*request((ONE, MAC, "h1")))
    await site.order("changed", "h1", plan=None, network="rented")
    backup = await back_up(shop)
    await shop.turn_to(at(2))
    await shop.ask(*request((ONE, THIRD)))
    await site.sign("h1")
    await backup.restore(reporting=())
    await shop.database.query("DELETE FROM restore_doubts")
    await fail_over(shop.database)
    await shop.ask("POST", "recovery/confirm", {"topic": "hosts"})
    await backup.report("h1")
    assert await listed(shop) == {ONE: (THIRD, "h1")}
