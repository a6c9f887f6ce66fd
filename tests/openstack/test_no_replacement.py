"""No answer makes Terraform replace or forget a server that exists. The test plays the hosts."""

import itertools

import pytest

from bettercompute.errors import Unavailable
from bettercompute.openstack.images import image_id
from bettercompute.openstack.networks import SHARED_ID
from bettercompute.protocol import capabilities
from bettercompute.store import backups, nodes
from bettercompute.store.database import Queries
from tests.instances.shop import HOUR_MS
from tests.instances.shop_restores import HOSTS, back_up, fail_over
from tests.openstack.terraform import FAILS, Terraform
from tests.unit.cli.ssh_key_samples import KEY

OTHER = {"name": "other", "url": "https://images.invalid/other", "sha256": "ab" * 32, "format": "raw"}


@pytest.fixture
async def terraform(cloud, shop):
    claims = capabilities.labels(one for one in capabilities.CAPABILITIES if one.startswith("instance."))
    async with shop.database.transaction() as transaction:
        for node_id in HOSTS:
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=claims)
    await shop.allow(backups=9)
    return Terraform(cloud.send)


async def changes_nothing(terraform, shop, *requests):
    """Plan after each request of the provider, and again when the hosts have carried it out."""
    for request in requests:
        await shop.ask(*request)
        assert await terraform.plan() == {}, request
        await shop.obeys()
        assert await terraform.plan() == {}, request


async def backup_of(shop, key, name, **fields):
    await shop.ask("POST", f"instances/{key}/backup", {"name": name, "whole": True, **fields})
    await shop.work()
    return name


async def confirm_all(shop):
    for topic in ("changes", "addresses", "bookings", "ledger"):
        await shop.ask("POST", "recovery/confirm", {"topic": topic})


async def test_a_server_outlives_what_it_was_ordered_with(terraform, cloud, shop):
    await shop.ask("POST", "ssh-keys", {"name": "me", "public_key": KEY}, who="acme")
    key = await terraform.create("web", key_name="me", availability_zone="default")
    await shop.obeys()
    web = f"instances/{key}"
    await changes_nothing(
        terraform,
        shop,
        ("POST", "images", OTHER | {"name": "demo", "title": "Demo 2", "replace": True}),
        ("POST", "ssh-keys", {"name": "new", "public_key": KEY, "owner": "acme"}),
        ("POST", f"{web}/rebuild", {"image": "demo", "ssh_key_names": ["new"]}),
        ("PATCH", f"{web}/labels", {"set": {"env": "prod"}, "replace": True}),
        ("PATCH", web, {"ordered_site": "", "plan": ""}),
        ("DELETE", "images/demo"),
        ("POST", "customers/acme/suspend", {"why": "unpaid"}),
    )
    assert (await cloud.server(key))["metadata"] == {"env": "prod"}


async def test_a_backup_keeps_its_name_while_a_server_is_made_from_it(terraform, cloud, shop):
    source = await cloud.create("source")
    golden = image_id(await backup_of(shop, source, "golden", title="Golden Image"))
    await cloud.ask("PATCH", f"image/images/{golden}", [{"op": "replace", "path": "/os_hidden", "value": False}])
    first = await terraform.create("first", imageRef=golden)
    await shop.obeys()
    await changes_nothing(terraform, shop, ("PATCH", "images/golden/labels", {"title": "Renamed"}))
    [listed] = (await cloud.ask("GET", "image/images", name="Golden Image"))["images"]
    assert listed["id"] == golden
    renaming = [{"op": "replace", "path": "/name", "value": "Other"}]
    as_glance = {"content-type": "application/openstack-images-v2.1-json-patch"}
    refusal = await cloud.refused("PATCH", f"image/images/{golden}", renaming, headers=as_glance)
    assert refusal.startswith("409 a server was made from")
    await changes_nothing(
        terraform,
        shop,
        ("POST", f"instances/{first}/rebuild", {"image": await backup_of(shop, first, "nightly")}),
        ("DELETE", "images/golden"),
    )
    assert terraform.state[first]["image_name"] == {"Golden Image"}

    # Another system is a real change. The labels stay, and must not bring the former image back.
    await shop.ask("POST", "images", OTHER)
    await shop.ask("POST", f"instances/{first}/rebuild", {"image": "other"})
    await shop.obeys()
    assert await terraform.plan() == {first: {"image_id": image_id("other"), "image_name": {"other"}}}
    await terraform.take(first)
    restore = {"image": await backup_of(shop, first, "later")}
    await changes_nothing(terraform, shop, ("POST", f"instances/{first}/rebuild", restore))


async def test_after_a_restore_the_servers_of_a_host_are_unknown_until_it_reports(terraform, cloud, shop):
    await shop.ask("POST", "images", OTHER)
    steady = await terraform.take(await shop.order("steady", node_id="h1"))
    rebuilt, gone = [await shop.order(name, node_id="h2") for name in ("rebuilt", "gone")]
    await shop.ask("DELETE", f"instances/{gone}")
    await shop.obeys()
    await shop.database.query("UPDATE node_status SET attested_at = compute_now()")
    backup = await back_up(shop)
    await shop.turn_to(shop.now_ms + HOUR_MS)
    await cloud.act(rebuilt, "rebuild", {"imageRef": image_id("other")})
    await terraform.take(rebuilt)
    newer = await terraform.take(await shop.order("newer", node_id="h2"))

    await backup.restore(reporting=["h1"])
    assert await terraform.plan(steady) == FAILS
    await confirm_all(shop)
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h2"]})
    await shop.controller.reconcile()  # it reads h2's report from the backup again
    assert [await terraform.plan(key) for key in (steady, rebuilt, newer)] == [{}, FAILS, FAILS]
    for certain in (gone, "newer"):
        assert (await cloud.refused("GET", f"compute/servers/{certain}")).startswith("404")
    await backup.report("h2")
    assert await terraform.plan() == {}

    # The host `old` has still not reported, and may have any server.
    terraform.state[unknown := image_id("no server")] = {}
    assert await terraform.plan(unknown) == FAILS
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'old'")
    await shop.ask("POST", "capacity/old/lost", {"why": "burnt"})
    assert await terraform.plan(unknown) == {unknown: {"exists": False}}


async def test_after_a_restore_no_search_misses_the_image_of_a_server(terraform, cloud, shop):
    async def found(**query):
        listed = (await cloud.ask("GET", "image/images", name="golden", **query))["images"]
        return {one["build"]: one["id"] for one in listed}

    source = await cloud.create("source")
    backup = await back_up(shop)
    for build in ("used", "unused"):
        await cloud.act(source, "createImage", {"name": "golden", "metadata": {"build": build}})
        await shop.work()
    await backup_of(shop, source, "providers", title="golden")
    before = await found()
    await cloud.ask("PUT", tag := f"image/images/{before['used']}/tags/stable")
    await terraform.create("web", imageRef=before["used"])

    await backup.restore()
    await confirm_all(shop)
    assert (await cloud.refused("GET", "image/images")).startswith("503 we are checking our records of images")
    await cloud.ask("GET", "image/images", who="zeta")
    await shop.scan()
    assert (await found(), await terraform.plan()) == (before, {})
    assert "may have lost tags" in await cloud.refused("GET", "image/images", tag="stable")
    await cloud.ask("PUT", tag)
    assert await found(tag="stable") == {"used": before["used"]}
    await cloud.ask("DELETE", f"image/images/{before['unused']}")


@pytest.mark.parametrize("has_shared_password", [False, True])
async def test_searches_and_deletions_also_wait_after_a_short_lost_span(terraform, cloud, shop, has_shared_password):
    await backup_of(shop, await cloud.create("source"), "golden")
    await terraform.create("web", imageRef=image_id("golden"))
    await shop.obeys()
    await shop.ask("DELETE", "images/golden")
    await shop.turn_to(shop.now_ms + HOUR_MS)
    if has_shared_password:
        await shop.database.query("UPDATE stores SET kind = 'http'")
    await fail_over(shop.database)
    await shop.ask("POST", "recovery/confirm", {"topic": "hosts"})
    if not has_shared_password:
        await confirm_all(shop)
    assert "checking our records of images" in await cloud.refused("GET", "image/images")
    assert not await backups.claim_unwanted(shop.database, page_size=1)
    await (confirm_all(shop) if has_shared_password else shop.scan())
    await cloud.ask("GET", "image/images")
    assert await backups.claim_unwanted(shop.database, page_size=1)


@pytest.mark.long
async def test_the_database_may_fail_at_any_statement(terraform, shop, monkeypatch):
    await terraform.create("web")
    await shop.obeys()
    await changes_nothing(terraform, shop, ("DELETE", "images/demo"), ("PATCH", "customers/acme", {"plans": ["large"]}))
    fetch = Queries.fetch

    async def failing(*arguments, **values):
        if next(statements) == fails_at:
            raise Unavailable("the database has gone")
        return await fetch(*arguments, **values)

    monkeypatch.setattr(Queries, "fetch", failing)
    for fails_at in itertools.count():
        statements = itertools.count()
        planned = await terraform.plan()
        if next(statements) <= fails_at:
            break
        assert planned in ({}, FAILS), fails_at
    assert planned == {}
    assert fails_at > 20


@pytest.mark.long
async def test_nothing_that_the_provider_can_do_replaces_a_server(terraform, cloud, shop):
    await shop.ask("POST", "networks", {"name": "internet", "ranges": ["203.0.113.0/26", "2001:db8:100::/56"]})
    await shop.ask("POST", "images", OTHER)
    await shop.ask("POST", "ssh-keys", {"name": "me", "public_key": KEY}, who="acme")
    await shop.allow(networks=1, snapshots=1, addresses=9)
    await shop.ask("POST", "firewalls", {"name": "web", "rules": [{"rule": "tcp/80"}]}, who="acme")
    private = {"name": "lan", "title": "My Net", "range": "10.7.0.0/24"}
    network = await shop.ask("POST", "private-networks", private, who="acme")
    imported = await terraform.take(await shop.order("imported"))
    template = {"name": "template", "from_customer": "acme"}
    await shop.ask("POST", f"images/{await backup_of(shop, imported, 'base')}/publish", template)
    await terraform.create("clone", imageRef=image_id(await backup_of(shop, imported, "own", title="My Own")))
    await terraform.create("templated", imageRef=image_id("template"))
    nics = [{"uuid": SHARED_ID}, {"uuid": network["network_id"], "fixed_ip": "10.7.0.9"}]
    key = await terraform.create("web", key_name="me", networks=nics, security_groups=[{"name": "web"}])
    await shop.obeys()
    web = f"instances/{key}"
    await changes_nothing(
        terraform,
        shop,
        ("POST", f"{web}/rebuild", {"image": await backup_of(shop, key, "nightly")}),
        ("POST", f"instances/{imported}/rebuild", {"image": "own"}),
        ("POST", "images/own/publish", template | {"name": "own"}),
        ("POST", f"{web}/snapshots", {"name": "before"}),
        ("POST", f"{web}/revert", {"snapshot": "before"}),
        ("POST", f"{web}/rescue", {"image": "other"}),
        ("POST", f"{web}/rescue", {"off": True}),
        ("POST", f"{web}/change-address", {"network": "internet", "restart": True}),
        ("POST", f"{web}/change-address", {"next_versions": [4, 6], "restart": True}),
        ("PATCH", "private-networks/lan/labels", {"title": "Renamed"}),
        ("PATCH", web, {"firewalls": []}),
        ("DELETE", "images/template"),
        ("DELETE", "images/nightly"),
        ("PATCH", "customers/acme", {"plans": ["large"]}),
        ("PATCH", "customers/zeta", {"plans": ["large"]}),
        ("DELETE", "plans/small"),
        ("PATCH", web, {"suspended": True}),
        ("PATCH", web, {"suspended": False, "start": True}),
    )
    await cloud.ask("DELETE", "compute/os-keypairs/me")
    assert await terraform.plan() == {}


async def test_a_page_of_servers_reads_no_more_than_it_needs(cloud, monkeypatch):
    keys = [await cloud.create(name, runs=False) for name in ("a", "b", "c", "d")]
    fetch, read = Queries.fetch, []

    async def counted(queries, name, /, **values):
        read.extend(values["instance_ids"] if name == "instances.get" else ())
        return await fetch(queries, name, **values)

    monkeypatch.setattr(Queries, "fetch", counted)
    page = await cloud.ask("GET", "compute/servers/detail", limit=1, marker=keys[0])
    assert ([one["id"] for one in page["servers"]], read) == (keys[1:2], keys[1:3])
    assert page["servers_links"][0]["href"].endswith(keys[1])
    assert [one["id"] for one in (await cloud.ask("GET", "compute/servers", limit=1, uuid=keys[3]))["servers"]] == keys[
        3:
    ]
