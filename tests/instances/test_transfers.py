"""An admin gives an instance to another customer: the bill, the backups and the history part at that second."""

import asyncio
import json
from decimal import Decimal
from types import SimpleNamespace

import pytest
import typer
from typer.testing import CliRunner

from bettercompute.cli.instances import usage
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.services.instances import lifecycle
from bettercompute.store import instances
from bettercompute.vms.losses import LOSABLE
from bettercompute.vms.transfers import FIELDS_TRANSFERRED_WITH_KEYS, TRANSFERRED_FIELDS
from tests.instances.hosting_site import KEY
from tests.instances.made_up_hosts import host_room
from tests.instances.shop import GIB, api_context, at, context, folder, shop, store

__all__ = ["api_context", "context", "folder", "shop", "store"]


async def transfer(shop, owner="zeta", **fields):
    done = await shop.ask("POST", "instances/web/transfer", {"owner": owner, **fields}, why="sold")
    await shop.obeys()
    return done


async def refusal(shop, owner="zeta", who="admin", instance="web", **fields):
    return await shop.refused("POST", f"instances/{instance}/transfer", {"owner": owner, **fields}, who=who)


async def back_up(shop, name):
    await shop.turn_to(shop.now_ms + 1000)
    await shop.ask("POST", "instances/web/backup", {"name": name, "over_quota": True})
    await shop.work()
    return await shop.ask("GET", f"images/{name}")


async def items(shop, path, who, **query):
    return (await shop.ask("GET", path, who=who, **query))["items"]


def test_every_field_of_the_spec_has_one_answer():
    replaced = "owner reference transferred_at_ms left_by"
    cleared = "firewalls booking_id vendor_data_ref spread_group shop"
    refused = "private_cards rescue_image rescue_ssh_keys rebuilding revert_to_ms"
    answered = f"{TRANSFERRED_FIELDS} {FIELDS_TRANSFERRED_WITH_KEYS} {replaced} {cleared} {refused}".split()
    assert sorted(answered) == sorted(messages.InstanceSpec.DESCRIPTOR.fields_by_name)
    named_with_others = {"ssh_key_names", "withheld_user_data_ref", "first_password_ref"}
    assert set(f"{cleared} {FIELDS_TRANSFERRED_WITH_KEYS}".split()) - LOSABLE.keys() == named_with_others


@pytest.mark.parametrize(("keep_keys", "left"), [(False, ("", False)), (True, ("billing.acme.test", True))])
async def test_the_host_name_and_the_login_by_password_pass_only_with_the_keys(shop, keep_keys, left):
    key = await shop.order("web", hostname="billing.acme.test", password="a long password", ssh_password=True)
    await transfer(shop, keep_keys=keep_keys)
    entry = (await instances.get(shop.database, key)).entry
    assert (entry.hostname, entry.ssh_password) == left


async def test_the_bill_the_quotas_and_the_address_change_at_that_second(shop):
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.0/28"]})
    await shop.ask("POST", "plans", {"name": "public", "network": "public", "hourly": "1"})
    key = await shop.order("web", plan="public", volumes=[GIB], reference="order-1")
    await shop.turn_to(at(1, 3, 30))
    done = await transfer(shop, reference="order-2")
    assert (done["former_owner"], done["instance"]["owner"]) == ("acme", "zeta")
    assert "inside the guest are unchanged" in done["warning"]
    await shop.turn_to(at(1, 5))
    assert [(await shop.costs(who))["web", "instance"] for who in ("acme", "zeta")] == [Decimal("3.5"), Decimal("1.5")]
    held = [(await shop.ask("GET", f"customers/{who}"))["held"]["disk_bytes"] for who in ("acme", "zeta")]
    assert held == [0, 11 * GIB]
    uses = await items(shop, "address-history", "admin", address=done["instance"]["addresses"][0])
    assert [(one["owner"], one["until"]) for one in uses] == [("zeta", None), ("acme", uses[0]["since"])]

    [event] = [json.loads(row["payload"]) for row in await shop.events("instance.transferred")]
    told = [event[name] for name in ("instanceId", "formerOwner", "formerReference", "owner", "reference")]
    assert told == [key, "acme", "order-1", "zeta", "order-2"]
    [audit] = await items(shop, "audit", "admin", action="instance.transfer")
    assert (audit["why"], audit["details"]["former_owner"], audit["details"]["owner"]) == ("sold", "acme", "zeta")


@pytest.mark.parametrize("owner", [None, "acem"])
async def test_an_instance_gets_its_right_owner_and_may_keep_its_keys(shop, owner):
    key = await shop.order("web", owner=owner, ssh_keys=[KEY])
    await transfer(shop, "acme", keep_keys=True)
    assert [one["instance_id"] for one in await items(shop, "instances", "acme")] == [key]
    assert (await instances.get(shop.database, key)).entry.ssh_authorized_keys == [KEY]


async def test_the_former_owner_keeps_nothing_that_leads_to_the_instance(shop):
    private = {"url": "https://i.invalid/b", "sha256": "ab" * 32, "format": "raw", "owner": "acme"}
    await shop.ask("POST", "images", {"name": "private", **private})
    key = await shop.order("web", image="private", ssh_keys=[KEY], user_data="eA==", password="a long password")
    before = await instances.get(shop.database, key)
    tag = (await shop.ask("GET", "instance-table", who="acme"))["tag"]
    stop = {"url": f"/v1/instances/{key}/restart", "headers": shop.headers("acme") | {"idempotency-key": "once"}}
    assert (await shop.http.post(**stop)).status_code == 200
    await transfer(shop)

    assert (await shop.http.post(**stop)).status_code == 404
    assert (await shop.ask("GET", "instance-table", who="acme", since=tag))["gone"] == [key]
    entry = (await instances.get(shop.database, key)).entry
    assert (entry.ssh_authorized_keys, entry.user_data_ref, entry.password_ref) == ([], "", "")
    assert not await shop.database.query("SELECT name FROM secrets WHERE strpos(name, $1) > 0", key)
    assert "image of its former owner" in await shop.refused("POST", "instances/web/rebuild", who="zeta")
    asker = lifecycle.Asker(context=shop.context, name="acme", is_customer=True)
    with pytest.raises(Refused, match="has just been transferred"):
        await shop.database.retrying(lambda transaction: lifecycle.change(asker, transaction, before, "delete"))


async def test_each_customer_reads_only_its_own_history(shop):
    key = await shop.order("web")
    await back_up(shop, "early")
    [workflow] = await items(shop, "instances/web/workflows", "acme")
    for day in (1, 2, 3):
        await shop.turn_to(at(day, 12))
        await shop.sends(key, day)
        await shop.obeys()
        if day == 2:
            await transfer(shop)

    async def usage(who, **query):
        return [(one["owner"], one["sent_bytes"]) for one in await items(shop, "usage", who, **query)]

    assert await usage("admin", instance_id=key) == [("acme", 1), ("zeta", 2), ("zeta", 3)]
    assert (await usage("acme"), await usage("zeta")) == ([("acme", 1)], [("zeta", 3)])
    assert {one["details"]["owner"] for one in await items(shop, "instances/web/timeline", "zeta")} == {"zeta"}
    assert await items(shop, "instances/web/workflows", "zeta") == []
    assert (await shop.ask("GET", "instances/web", who="zeta"))["workflow"] is None
    assert "not-found" in await shop.refused("GET", f"instances/web/workflows/{workflow['workflow_id']}", who="zeta")
    assert any("from acme to zeta" in one["text"] for one in await items(shop, "instances/web/timeline", "admin"))


async def test_backups_that_stay_have_nothing_more_to_do_with_the_instance(shop):
    key = await shop.order("web")
    await back_up(shop, "acmes")
    assert (await transfer(shop))["backups_left"] == ["acmes"]
    assert not (await back_up(shop, "zetas"))["backup"]["incremental"]
    for who in ("acme", "zeta"):
        assert "not-found" in await shop.refused("POST", f"instances/{key}/rebuild", {"image": "acmes"}, who=who)
        assert {one["name"] for one in await items(shop, "images", who)} == {"demo", f"{who}s"}
    await shop.ask("POST", "instances/web/backup", {"name": "only", "keep": 1, "over_quota": True})
    await shop.work()
    assert [one["name"] for one in await items(shop, "images", "admin", backup_of=key)] == ["acmes", "only"]


@pytest.mark.parametrize("later", [False, True])
async def test_backups_follow_with_their_bill_if_that_is_asked_for(shop, later):
    key = await shop.order("web")
    await back_up(shop, "base")
    await back_up(shop, "next")
    await shop.ask("DELETE", "images/base")
    if later:
        await transfer(shop)
    assert (await transfer(shop, with_backups=True))["backups_given"] == ["next"]
    billed = "SELECT owner, until IS NULL FROM intervals WHERE resource_id = $1 AND kind = 'backup' ORDER BY owner"
    assert list(map(tuple, await shop.database.query(billed, key))) == [("acme", False)] * 2 + [("zeta", True)] * 2
    assert "not-found" in await shop.refused("GET", "images/next", who="acme")
    await shop.ask("POST", "instances/web/rebuild", {"image": "next"}, who="zeta")


async def test_what_cannot_be_transferred_is_refused(shop):
    key = await shop.order("web")
    await shop.add_token("operator")
    for who in ("acme", "operator"):
        assert (await refusal(shop, who=who)).startswith("access-denied")
    assert "has no account" in await refusal(shop, "zeat")
    assert "only by case" in await refusal(shop, "Zeta")
    await shop.allow("zeta", instances=0)
    assert "quota instances of zeta" in await refusal(shop)
    await shop.allow("zeta", instances=None)
    await shop.ask("POST", "instances/web/backup", {"over_quota": True})
    assert "a backup of instance web is running" in await refusal(shop)
    await shop.work()
    await shop.ask("POST", "instances/web/rebuild")
    assert "has a rebuild under way" in await refusal(shop)
    await shop.obeys()
    await shop.order("web", owner="zeta")
    assert "of zeta is already named web" in await refusal(shop, instance=key)


@pytest.mark.parametrize(
    ("has", "fix"),
    [
        ({"private_cards": [{"name": "lan"}]}, "--leave lan --restart"),
        ({"floating_addresses": [{"name": "www"}]}, "addresses unassign www"),
        ({"booking_id": "b", "device_ids": ["GPU-1"]}, "runs in a booking"),
        ({"rescue_image": {"name": "demo"}}, "rescue web --off"),
        ({"revert_to_ms": 1}, "revert web --cancel"),
    ],
)
async def test_what_belongs_to_the_owner_holds_a_transfer_up(shop, has, fix):
    key = await shop.order("web")
    more = messages.InstanceSpec(**has).SerializeToString()
    await shop.database.query("UPDATE instances SET entry = entry || $1 WHERE instance_id = $2", more, key)
    assert fix in await refusal(shop)


async def test_the_former_owners_suspension_ends(shop):
    await shop.order("web")
    await shop.ask("POST", "customers/acme/suspend", {"why": "unpaid"})
    await shop.close_days()
    await shop.obeys()
    await transfer(shop)
    shown = await shop.ask("GET", "instances/web", who="zeta")
    assert (shown["state"], shown["suspended"]) == ("running", False)
    assert "acme is suspended" in await refusal(shop, "acme")


@pytest.mark.parametrize("is_restored", [True, False])
async def test_only_a_restored_database_learns_of_a_transfer_from_the_host(shop, is_restored):
    key = await shop.order("web")
    put_back = await shop.copy_database()
    await shop.turn_to(at(1, 1))
    await transfer(shop)
    entry = (await instances.get(shop.database, key)).entry
    await put_back()
    if not is_restored:
        await shop.database.query("DELETE FROM restore_doubts")
    await shop.turn_to(at(1, 2))
    ids = {"instance_id": key, "allocation_id": entry.allocation_id, "changed_at_ms": entry.changed_at_ms}
    status = messages.InstanceStatus(**ids, state=entry.state, made=True, spec=entry)
    await shop.signs("h1", status, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)
    assert [len(await items(shop, "instances", who)) for who in ("acme", "zeta")] == ([0, 1] if is_restored else [1, 0])
    assert [one["owner"] for one in await items(shop, "ledger/adopted", "admin")] == ["zeta"] * is_restored


async def test_the_usage_of_a_period_is_split_between_the_owners(shop, monkeypatch):
    async def send(day, sent_bytes):
        await shop.turn_to(at(day))
        await shop.sends(web, sent_bytes)
        await shop.obeys()

    def pages(path, **query):
        asking = shop.ask("GET", path.removeprefix("/v1/"), **{key: value for key, value in query.items() if value})
        return asyncio.run_coroutine_threadsafe(asking, loop).result()["items"]

    async def sums(*words):
        done = await asyncio.to_thread(CliRunner().invoke, command, [*words, "--json"], catch_exceptions=False)
        return [(row["owner"], row["sent_bytes"]) for row in map(json.loads, done.stdout.splitlines())]

    loop, command = asyncio.get_running_loop(), typer.Typer()
    command.command()(usage.usage)
    monkeypatch.setattr(usage.ApiClient, "from_environment", lambda _: SimpleNamespace(pages=pages))
    web = await shop.order("web")
    await send(2, 100)
    await shop.turn_to(at(3))
    await transfer(shop)
    await send(4, 20)
    assert await sums() == await sums("web") == [("acme", 100), ("zeta", 20)]

    await shop.turn_to(at(5))
    await transfer(shop, "acme")
    await send(6, 3)
    assert await sums() == [("acme", 103), ("zeta", 20)]

    await shop.order("web", owner="zeta")
    assert ("zeta", 20) in await sums("web", "--owner", "zeta"), "its newer instance of that name hides nothing"
