"""After a restore of the database, a bill is what it was, or `recovery list` says what is in doubt."""

import shlex
from decimal import Decimal

import pytest

from bettercompute.models.times import rfc3339
from bettercompute.protocol import capabilities, messages
from bettercompute.services.doctor import ledger as doctor
from bettercompute.store import instances, nodes
from bettercompute.workflows.backup_plans import Plan
from tests.instances.made_up_hosts import host_room
from tests.instances.shop import CLAIMS, YEAR, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_restores import back_up, decisions, fail_over
from tests.instances.streaming_site import STORE

# ruff: noqa: F811 - fixtures


async def accept_all(shop):
    ids = [one["resource_id"] for one in (await shop.ask("GET", "ledger/adopted"))["items"]]
    await shop.ask("POST", "ledger/accept", {"resource_ids": ids})


async def test_what_the_hosts_know_is_billed_as_without_the_restore(shop):
    for name in ("stays", "grows", "goes"):
        await shop.order(name)
    await shop.turn_to(at(1, 2))
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    await shop.order("new", node_id="h2")
    await shop.ask("PATCH", "instances/grows", {"plan": "large", "restart": True}, who="acme")
    await shop.ask("DELETE", "instances/goes", who="acme")
    await shop.obeys()
    await shop.turn_to(at(1, 10))
    before = await shop.costs()
    assert before["new", "instance"] == Decimal("0.04")

    await backup.restore()
    await accept_all(shop)
    assert await shop.costs() == before


async def test_an_instance_is_billed_from_its_creation_and_a_change_from_the_time_that_an_admin_gives(shop):
    grows = await shop.order("grows")
    await shop.order("slow", node_id="h2", runs=False)
    backup = await back_up(shop)
    await shop.obeys()
    await shop.turn_to(at(1, 5))
    new = await shop.order("new")
    await shop.ask("PATCH", "instances/grows", {"plan": "large", "restart": True})
    await shop.obeys()
    await shop.turn_to(at(1, 8))
    for name in ("new", "grows"):
        await shop.ask("POST", f"instances/{name}/restart")
    await shop.turn_to(at(1, 10))
    before = await shop.costs()

    await backup.restore()
    listed = await decisions(shop, "adopted")
    assert len(listed) == 3
    assert f"not billed from {rfc3339(at(1, 5))}" in listed[new]["text"]
    assert f"between {rfc3339(at(1))} and {rfc3339(at(1, 10))}" in listed[grows]["text"]
    for hour, says in ((9, "waits since then"), (11, "has lost only the time")):
        request = {"resource_ids": [grows], "since": rfc3339(at(1, hour))}
        assert says in await shop.refused("POST", "ledger/accept", request)
    await shop.ask("POST", "ledger/accept", {"resource_ids": [grows], "since": rfc3339(at(1, 5))})
    await accept_all(shop)
    assert (await shop.costs(), await decisions(shop, "adopted")) == (before, {})


async def test_an_order_from_just_before_a_failover_is_billed_without_a_question(shop):
    await shop.order("web", runs=False)
    await shop.turn_to(at(1) + 5_000)
    await fail_over(shop.database)
    await shop.obeys()
    await shop.turn_to(at(1, 10))
    assert await decisions(shop, "adopted") == {}
    assert (await shop.costs())["web", "instance"]


@pytest.mark.parametrize("choice", [0, 1])
async def test_accounts_whose_suspension_or_its_end_was_lost_are_listed(shop, choice):
    async def set_state(name, verb):
        await shop.ask("POST", f"customers/{name}/{verb}", {})
        await shop.obeys()

    await shop.order("shop")
    await shop.order("blog", owner="zeta")
    await set_state("acme", "suspend")
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    await set_state("acme", "resume")
    await set_state("zeta", "suspend")
    await backup.restore()
    listed = await decisions(shop, "customer")
    assert "It is suspended, but hosts report shop as resumed" in listed["acme"]["text"]
    assert "It is active, but hosts report blog as suspended" in listed["zeta"]["text"]
    for one in listed.values():
        _, _, verb, name = shlex.split(one["choices"][choice]["command"])
        await set_state(name, verb)
    assert await decisions(shop, "customer") == {}
    suspensions = await shop.database.query("SELECT DISTINCT suspension FROM instances WHERE state <> 'deleted'")
    assert [row[0] for row in suspensions] == [["with-owner", ""][choice]]


async def test_an_instance_that_was_booting_at_the_backup_is_billed_from_then(shop):
    booting = await instances.get(shop.database, await shop.order("web", runs=False))
    status = messages.InstanceStatus(
        instance_id=booting.instance_id,
        allocation_id=booting.entry.allocation_id,
        changed_at_ms=booting.entry.changed_at_ms,
        state=messages.INSTANCE_STATE_CHANGING,
        made=True,
    )
    await shop.signs("h1", status, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)
    backup = await back_up(shop)
    await shop.obeys()
    await shop.turn_to(at(1, 10))
    before = await shop.costs()
    assert before["web", "instance"]

    await backup.restore()
    assert list(await decisions(shop, "adopted")) == [booting.instance_id]
    await accept_all(shop)
    assert await shop.costs() == before


async def test_forgotten_plans_and_prices_are_entered_again_and_days_get_the_same_lines(shop):
    await shop.ask("PATCH", "prices", {"volume_gib": "1"})
    await shop.order("old", volumes=[1 << 30])
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    await shop.ask("PATCH", "plans/small", {"hourly": "0.01"})
    await shop.ask("PATCH", "prices", {"volume_gib": "2"})
    await shop.ask("POST", "plans", {"name": "tiny", "hourly": "0.002"})
    ids = [await shop.order("web"), await shop.order("cache", plan="tiny")]
    await shop.turn_to(at(3, 6))
    await shop.close_days()
    before = await shop.lines()

    await backup.restore()
    [topic] = [one for key, one in (await decisions(shop, "topic")).items() if key == "ledger"]
    assert f"days from {YEAR}-01-01 to {YEAR}-01-02 are closed again" in topic["text"]
    assert {key: one["choices"][0]["command"] for key, one in (await decisions(shop, "plan")).items()} == {
        "small/2": "better-compute plans set small --as-version 2",
        "tiny/1": "better-compute plans add tiny --as-version 1",
    }
    newest = (await shop.ask("PATCH", "plans/small", {"hourly": "0.5"}))["version"]
    assert newest > 10**8, "versions that no instance has were forgotten too"
    for waive in (False, True):
        refusal = await shop.refused("POST", "ledger/accept", {"resource_ids": ids, "waive": waive})
        assert "forgotten version 2 of plan small" in refusal
    assert "web has no price" in (await shop.doctor(doctor.check)).sentence
    assert "never changes" in await shop.refused("PATCH", "plans/small", {"as_version": 1})
    assert "no instance has" in await shop.refused("PATCH", "plans/small", {"as_version": 3})

    await shop.ask("PATCH", "plans/small", {"as_version": 2, "hourly": "0.01"})
    await shop.ask("POST", "plans", {"name": "tiny", "hourly": "0.002", "as_version": 1})
    on_sale = {one["name"]: one["version"] for one in (await shop.ask("GET", "plans"))["items"]}
    assert on_sale == {"large": 1, "small": newest, "tiny": 1}
    await shop.ask("PATCH", "prices", {"volume_gib": "2", "since": rfc3339(at(1, 5))})
    await accept_all(shop)
    await shop.ask("POST", "recovery/confirm", {"topic": "changes"})
    await shop.close_days()
    assert await shop.lines() == before
    assert "has closed" in await shop.refused("PATCH", "prices", {"volume_gib": "3", "since": rfc3339(at(2, 5))})

    await shop.turn_to(at(4, 6))
    await shop.close_days()
    flags = "SELECT payload ->> 'restored' FROM outbox WHERE type = 'ledger.day-closed' ORDER BY payload ->> 'day'"
    assert [row[0] for row in await shop.database.query(flags)] == ["true", "true", "false"]


async def test_what_a_restore_brings_back_is_listed_and_its_cost_ends_when_it_was_removed(shop):
    async with shop.database.transaction() as transaction:
        wanted = capabilities.labels((*CLAIMS, capabilities.INSTANCE_PRIVATE_NETWORKS))
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=wanted)
    await shop.allow(networks=2, floating=1)
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.0/28"]})
    await shop.ask("PATCH", "prices", {"private_network": "7", "address": "3"})
    for name in ("lan", "kept"):
        await shop.ask("POST", "private-networks", {"name": name, "range": "10.5.0.0/24"}, who="acme")
    await shop.ask("POST", "addresses", {"name": "vip", "owner": "acme"})
    await shop.order("web", join=["lan"])
    await shop.order("public", plan=None, network="public")
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    await shop.ask("PATCH", "instances/web", {"leave": ["lan"], "restart": True})
    removals = ("private-networks/lan", "addresses/vip")
    for path in removals:
        await shop.ask("DELETE", path, who="acme")
    await shop.turn_to(at(1, 10))
    before = await shop.costs()

    await backup.restore()
    listed = {one["text"].split(" of ")[0].split()[-1]: key for key, one in (await decisions(shop, "cost")).items()}
    assert set(listed) == {"lan", "kept", "vip"}
    await shop.turn_to(at(1, 10) + 1)
    for path in removals:
        request = {"id": listed[path.partition("/")[2]], "at": rfc3339(at(1, 5))}
        assert "remove it first" in await shop.refused("POST", "ledger/end", request)
        await shop.ask("DELETE", path, who="acme")
        assert request["id"] in await decisions(shop, "cost")
        await shop.ask("POST", "ledger/end", request)
    assert (await shop.costs(), set(await decisions(shop, "cost"))) == (before, {listed["kept"]})
    assert "is not billed" in await shop.refused("POST", "ledger/end", request | {"id": "other"})
    await shop.ask("POST", "recovery/confirm", {"topic": "ledger"})
    assert await decisions(shop, "cost") == {}


async def test_backups_that_were_made_or_removed_in_the_lost_time_are_billed_for_their_own_time(shop):
    async def amounts():
        found = (await shop.ask("GET", "ledger/costs", owner="acme"))["items"]
        return [one["amount"] for one in found if one["kind"] == "backup"]

    await shop.ask("PATCH", "prices", {"backup_gib": "900000"})
    shop.web = await instances.get(shop.database, await shop.order("web"))
    await shop.follow(Plan(name="nightly", store=STORE.name, spread_ms=0, keep_daily=3))
    await shop.turn_to(at(1, 2))
    await shop.work()
    [first] = await shop.names()
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    await shop.ask("DELETE", f"images/{first}")
    await shop.work()
    await shop.turn_to(at(2, 2))
    await shop.work()
    await shop.turn_to(at(2, 10))
    before = await amounts()
    assert Decimal(before[0]) > 0

    await backup.restore()
    await shop.scan()
    [(cost_id, listed)] = (await decisions(shop, "cost")).items()
    assert listed["choices"][0]["command"].startswith(f"better-compute images remove {first} && ")
    await shop.ask("DELETE", f"images/{first}")
    await shop.ask("POST", "ledger/end", {"id": cost_id, "at": rfc3339(at(1, 5))})
    assert await amounts() == before


async def test_nothing_is_backdated_without_a_restore(shop):
    assert "never restored" in await shop.refused("PATCH", "prices", {"address": "1", "since": rfc3339(at(1))})


async def test_a_plan_is_not_free_by_mistake_and_an_owner_without_an_account_gets_credits(shop):
    assert "plan is free" in await shop.refused("POST", "plans", {"name": "x", "hourly": "0", "monthly": "5"})
    await shop.order("web", owner="walk-in")
    credit = {"amount": "2", "why": "outage"}
    assert (await shop.ask("POST", "ledger/credits", credit | {"owner": "walk-in"}))["amount"] == "-2.00"
    assert "has never had anything" in await shop.refused("POST", "ledger/credits", credit | {"owner": "walkin"})
