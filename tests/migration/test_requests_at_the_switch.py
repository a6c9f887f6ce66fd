"""A request waits for a host's lock, and the migration that holds it switches the instance to another host."""

import asyncio

import pytest

from bettercompute.controllers import instance_workflows
from bettercompute.daemon.instances.migration.handover import RELEASED
from bettercompute.services.instances import lookup
from bettercompute.services.migration import moves
from bettercompute.store import instances
from bettercompute.store.database import Database
from bettercompute.vms.network import rules
from tests.instances.made_up_hosts import until_waiting
from tests.instances.migrating_hosts import hosts
from tests.instances.shop import api_context, context, folder, shop, store

__all__ = ["api_context", "context", "folder", "hosts", "shop", "store"]


@pytest.fixture
def at_the_switch(shop, hosts, monkeypatch):
    """Migrate `web` to h2. The switch commits only when the request waits for one of its locks."""
    take_step = instance_workflows._TYPES[moves.TYPE]

    async def send(*request, meanwhile=None, **options):
        sent = []

        async def step_and_send(context, transaction, workflow):
            has_more = await take_step(context, transaction, workflow)
            if not sent and (await instances.get(transaction, workflow.instance_id)).node_id == "h2":
                sent.append(asyncio.create_task(shop.send(*request, **options)))
                await until_waiting(shop.database)
            return has_more

        monkeypatch.setitem(instance_workflows._TYPES, moves.TYPE, step_and_send)
        await hosts.begin()
        await hosts.sign("h1", RELEASED)
        if meanwhile is not None:
            await meanwhile()
        return await sent[0]

    return send


async def test_a_suspension_follows_the_instance_to_its_new_host(shop, hosts, at_the_switch):
    answer = await at_the_switch("PATCH", "instances/web", {"suspended": True})
    assert answer.status_code == 200, answer.text
    assert [entry.suspended for entry in await hosts.entries("h2")] == [True]
    assert len(await shop.database.query("SELECT FROM audit_log WHERE action = 'instance.set'")) == 1


@pytest.mark.parametrize(
    ("who", "method", "path", "body"),
    [
        ("acme", "POST", "/stop", None),
        ("acme", "POST", "/password", None),
        ("acme", "PATCH", "/labels", {"title": "Shop"}),
        ("acme", "DELETE", "", None),
        ("admin", "POST", "/transfer", {"owner": "zeta"}),
        ("admin", "POST", "/traffic/reset", {}),
        ("admin", "PATCH", "/order", {"terminated": True}),
    ],
)
async def test_a_request_is_answered_like_one_that_came_after_the_switch(shop, at_the_switch, who, method, path, body):
    answer = await at_the_switch(method, f"instances/web{path}", body, who=who)
    later = await shop.send(method, f"instances/web{path}", body, who=who)
    assert (answer.status_code, answer.json().get("code")) == (later.status_code, later.json().get("code"))
    assert answer.status_code not in (400, 404, 405), answer.text


async def test_a_shops_suspension_is_kept_and_carried_out(shop, hosts, at_the_switch):
    await shop.add_token("whmcs", role="shop", customer_prefix="")
    answer = await at_the_switch("PATCH", "instances/web/order", {"suspended": True}, who="whmcs")
    assert answer.is_success, answer.text
    await shop.work()
    assert [entry.suspended for entry in await hosts.entries("h2")] == [True]


async def test_a_firewall_change_reaches_a_member_on_its_new_host(shop, hosts, at_the_switch):
    await shop.ask("POST", "firewalls", {"name": "web", "rules": [{"rule": "tcp/22"}, {"rule": "tcp/443"}]}, who="acme")
    await shop.ask("PATCH", "instances/web", {"firewalls": ["web"]})
    await hosts.sign("h1")
    answer = await at_the_switch("PATCH", "firewalls/web", {"remove_rules": ["tcp/22"]}, who="acme")
    assert answer.status_code == 200, answer.text
    assert [rules.allow_texts(entry.network_policy) for entry in await hosts.entries("h2")] == [["tcp/443"]]


async def test_a_token_for_the_old_host_does_not_reach_the_new_one(shop, hosts, at_the_switch):
    await shop.ask("PATCH", "nodes/h1/labels", {"set": {"rack": "1"}})
    await shop.add_token("rack-1", labels={"rack": "1"})
    await shop.allow(backups=1)
    answer = await at_the_switch("POST", "instances/web/backup", {}, who="rack-1")
    assert (answer.status_code, "there is no instance" in answer.text) == (404, True), answer.text


@pytest.mark.parametrize("who", ["acme", "admin"])
async def test_a_transfer_before_the_repetition_still_refuses_the_request(shop, hosts, at_the_switch, monkeypatch, who):
    find_again, is_transferred = lookup.find_again, asyncio.Event()

    async def after_the_transfer(*arguments):
        await is_transferred.wait()
        return await find_again(*arguments)

    async def transfer():
        for node_id in ("h2", "h1"):
            await hosts.sign(node_id)
        await shop.ask("POST", "instances/web/transfer", {"owner": "zeta"})
        is_transferred.set()

    monkeypatch.setattr(lookup, "find_again", after_the_transfer)
    answer = await at_the_switch("DELETE", "instances/web", who=who, meanwhile=transfer)
    assert (answer.json()["code"], "has just been transferred" in answer.text) == ("changed-meanwhile", True)
    assert (await shop.ask("GET", "instances/web", who="zeta"))["state"] not in ("deleting", "deleted")


async def test_the_refusal_stays_as_the_last_resort(at_the_switch, monkeypatch):
    monkeypatch.setitem(Database.retrying.__kwdefaults__, "attempts", 1)
    answer = await at_the_switch("POST", "instances/web/stop")
    assert (answer.status_code, answer.json()["code"]) == (409, "changed-meanwhile")
    assert answer.json()["detail"] == "instance web has just left h1: try again"
