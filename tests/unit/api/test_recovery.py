"""The decisions after a restore, through the command line and the API."""

import json
import re
import shlex
from functools import partial

import pytest

from bettercompute.controllers.lost_tail import LostCommitsController
from bettercompute.errors import Refused
from bettercompute.object_storage import Store, StoreKind
from bettercompute.services.doctor.database import check_recovery as doctor
from bettercompute.services.doctor.finding import Level
from bettercompute.services.ledger.lost_time import format_span
from bettercompute.services.network import networks
from bettercompute.store import controller_runs, lost_tail, nodes, recovery, stores
from tests.instances.made_up_hosts import add_host
from tests.instances.shop_restores import fail_over


@pytest.mark.parametrize(("choice", "left"), [(0, 2), (-1, 0)])
async def test_the_listed_commands_empty_the_list(context, two_nodes, bettercompute, database, choice, left):
    bettercompute = partial(bettercompute, token="secret-admin")
    await bettercompute("run", "inventory.refresh", "--all", "--detach")
    await bettercompute("run", "inventory.refresh", "--all", "--max-concurrency", "1", "--detach")
    await recovery.mark(database)
    assert (await doctor(context)).level is Level.WARNING
    assert "asked for inventory.refresh on n1 and 1 more" in (await bettercompute("recovery", "list")).stdout
    listed = list(map(json.loads, (await bettercompute("recovery", "list", "--json")).stdout.splitlines()))
    assert [one["kind"] for one in listed] == ["topic", "rollout", "run"]
    for one in listed:
        done = await bettercompute(*shlex.split(one["choices"][choice]["command"])[1:])
        assert done.exit_code == 0, done.stderr
    assert (await doctor(context)).level is Level.OK
    assert len(await database.query("SELECT FROM commands WHERE state = 1 AND restored_with IS NULL")) == left


async def test_only_an_admin_decides_and_sells_gpus_until_the_bookings_are_confirmed(clients, database):
    await add_host(database, "h1")
    async with database.transaction() as transaction:
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted={"bc.dev/gpus": "8"})
    await recovery.mark(database)

    async def is_held(role):
        return (
            "was restored"
            in (await clients[role].post("/v1/bookings", json={"gpus": 1, "duration_ms": 3_600_000})).text
        )

    assert (await is_held("operator"), await is_held("admin")) == (True, False)
    assert (await clients["operator"].post("/v1/recovery/confirm", json={"topic": "bookings"})).status_code == 403
    await clients["admin"].post("/v1/recovery/confirm", json={"topic": "bookings"})
    assert not await is_held("operator")


async def test_no_public_address_is_leased_until_every_host_has_reported(clients, database):
    async def lease(network):
        async with database.transaction() as transaction:
            return await networks.lease(transaction, network, instance_id=f"in-{network}")

    await add_host(database, "h1")
    assert (
        await clients["admin"].post("/v1/networks", json={"name": "public", "ranges": ["203.0.113.8/29"]})
    ).is_success
    await recovery.mark(database)
    with pytest.raises(Refused, match="have not reported which public addresses"):
        await lease("public")
    assert "on h1 are unknown" in (await clients["admin"].get("/v1/recovery")).text
    assert (await lease(networks.DEFAULT)).nat
    await database.query("UPDATE node_sessions SET connected_at = compute_now()")
    assert (await lease("public")).addresses


async def test_the_listed_commands_end_the_cost_of_a_network_that_came_back(bettercompute, database):
    bettercompute = partial(bettercompute, token="secret-admin")
    await bettercompute("customers", "add", "acme", "--quota", "networks=1")
    await bettercompute("networks", "add", "lan", "--private", "--range", "10.5.0.0/24", "--owner", "acme")
    await recovery.mark(database)
    listed = json.loads((await bettercompute("recovery", "list", "--json")).stdout.splitlines()[-1])
    removed_at = re.search(r"between (\S+)", listed["text"])[1]
    commands = listed["choices"][0]["command"].replace("TIME", removed_at).split(" && ")
    for command in (*commands, f"better-compute prices set --address 1 --since {removed_at}"):
        done = await bettercompute(*shlex.split(command)[1:])
        assert done.exit_code == 0, done.stderr
    assert "private network lan" not in (await bettercompute("recovery", "list")).stdout


async def sells(context):
    await LostCommitsController(context).reconcile()
    return set(await recovery.doubts(context.database)) <= {recovery.Topic.LEDGER}  # which holds no sale


@pytest.mark.parametrize(("span_s", "kinds"), [(30, ["topic"]), (86_400, ["topic", "topic", "run", "cost"])])
async def test_a_new_timeline_asks_only_about_what_its_span_can_have_changed(
    context, two_nodes, bettercompute, database, span_s, kinds
):
    bettercompute = partial(bettercompute, token="secret-admin")
    await bettercompute("customers", "add", "acme", "--quota", "networks=1")
    await bettercompute("networks", "add", "lan", "--private", "--range", "10.5.0.0/24", "--owner", "acme")
    await bettercompute("run", "inventory.refresh", "--all", "--detach")
    await fail_over(database, span_s=span_s)
    assert await sells(context)
    listed = list(map(json.loads, (await bettercompute("recovery", "list", "--json")).stdout.splitlines()))
    assert [one["kind"] for one in listed] == kinds
    span = await lost_tail.get_unconfirmed_period(database)
    assert span.until_ms - span.since_ms >= span_s * 1000
    assert format_span(span) in listed[0]["text"]
    assert format_span(span) in str(await doctor(context))
    for one in listed[:3]:  # confirming the ledger settles the cost
        await bettercompute(*shlex.split(one["choices"][0]["command"])[1:])
    assert (await doctor(context)).level is Level.OK


async def test_the_downtime_after_a_known_failure_is_not_in_the_span(two_nodes, bettercompute, database):
    await bettercompute("run", "inventory.refresh", "--all", "--detach", token="secret-admin")
    failed_ms = await controller_runs.now_ms(database) - 86_100_000
    await fail_over(database, span_s=86_400, failed_ms=failed_ms)
    assert (await lost_tail.get_unconfirmed_period(database)).until_ms == failed_ms
    assert not await recovery.waiting_work(database, at_most=None)


async def test_only_its_own_confirmation_ends_the_wait_for_an_offline_host(context, clients, database):
    await add_host(database, "h1")
    await fail_over(database)
    await clients["admin"].post("/v1/recovery/confirm", json={"topic": "changes"})
    assert not await sells(context)
    await clients["admin"].post("/v1/recovery/confirm", json={"topic": "hosts"})
    assert await sells(context)
    assert await recovery.has_unreported_host(database)


@pytest.mark.parametrize(("offline_s", "span_s", "resumes"), [(9_000, 30, True), (0, 30, False), (9_000, 900, False)])
async def test_a_host_in_repair_delays_sales_only_briefly(context, database, offline_s, span_s, resumes):
    await add_host(database, "h1")
    await database.query("UPDATE node_sessions SET disconnected_at = now() - $1 * interval '1 second'", offline_s)
    await fail_over(database, span_s=span_s)
    assert not await sells(context)
    await database.query("UPDATE lost_tail SET until = until - interval '2 minutes'")
    assert await sells(context) == resumes


async def test_a_host_that_was_once_lost_and_has_returned_is_waited_for(context, database):
    await add_host(database, "h1")
    await database.query("UPDATE capacity SET lost_after_ms = -1")  # before its last report
    await fail_over(database)
    assert not await sells(context)


async def test_a_failover_lifts_nothing_that_a_restore_has_left_to_a_person(context, database):
    await recovery.mark(database)
    await fail_over(database)
    assert not await sells(context)


@pytest.mark.parametrize("is_failover", [False, True])
async def test_the_topic_changes_speaks_only_of_what_is_there(bettercompute, clients, database, is_failover):
    async def text():
        listed = (await clients["admin"].get("/v1/recovery")).json()["decisions"]
        return next(one["text"] for one in listed if one["id"] == "changes")

    await (fail_over(database, span_s=30) if is_failover else recovery.mark(database))
    assert len((await text()).split(". ")) <= 5
    assert not re.search("`|scan|Terraform|wait for the hosts", await text())
    await stores.insert(database, Store(name="s3", url="https://s3.invalid/b", kind=StoreKind.S3))
    assert ("stores scan" in await text(), "Terraform" in await text()) == (True, False)
    await stores.insert(database, Store(name="nas", url="https://nas.invalid/b"))
    assert "Terraform" in await text()


async def test_the_topic_changes_names_what_to_settle_first(bettercompute, clients, database):
    bettercompute = partial(bettercompute, token="secret-admin")
    await add_host(database, "h1")
    await bettercompute("customers", "add", "acme", "--quota", "networks=1")
    await bettercompute("networks", "add", "lan", "--private", "--range", "10.5.0.0/24", "--owner", "acme")
    await recovery.mark(database)
    listed = (await clients["admin"].get("/v1/recovery")).json()["decisions"]
    [text] = [one["text"] for one in listed if one["id"] == "changes"]
    assert "the entries `cost` below" in text
    assert "wait for the hosts" in text
