"""Clusters in the control plane: all instances or none, their bill, and their keys. The test plays the hosts."""

import asyncio
import base64
import json
import re

import pytest
from structlog.testing import capture_logs

from bettercompute.services.doctor.bookings import check_billed_after_rollback
from bettercompute.store import bookings
from bettercompute.vms.cluster_states import CREATION_TIMEOUT_MS, OFFLINE_MS, RETRY_MS
from tests.instances.gpu_site import BEFORE_CLUSTERS, CLAIMED, ORDER, Site
from tests.instances.hosting_site import KEY
from tests.instances.shop import CLAIMS, DAY_MS, GIB, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures
NOTHING = {"instances": [], "networks": [], "billed": []}
SEEDS = "SELECT FROM secrets WHERE name LIKE 'system.cluster.%'"
long = pytest.mark.long


@pytest.fixture
async def site(shop):
    made = Site(shop)
    for node_id in ("h1", "h2"):
        await made.claim(node_id, *CLAIMED)
    await made.obey()
    await shop.allow(networks=1, gpus=8)
    return made


async def test_a_customer_makes_a_cluster_that_is_billed_when_it_is_whole_and_deletes_it(shop, site):
    await site.book()
    cluster = await site.create()
    assert [
        (one["name"], one["private_networks"][0]["address"], len(one["device_ids"])) for one in cluster["instances"]
    ] == [
        ("train-1", "10.214.0.1/24", 2),
        ("train-2", "10.214.0.2/24", 2),
    ]
    assert "has the cluster train already" in await shop.refused("POST", site.path, ORDER | {"name": "b"}, who="acme")
    for method, body in (("GET", None), ("POST", ORDER), ("DELETE", None)):
        assert "there is no booking" in await shop.refused(method, site.path, body, who="zeta")

    await site.sign("h1")
    assert (await site.state(), (await site.left())["billed"]) == ("creating", [])
    assert "still being created" in await shop.refused("POST", "instances/train-2/stop", who="acme")
    await site.sign("h2")
    assert (await site.state(), (await site.left())["billed"]) == ("ready", ["train", "train-1", "train-2"])
    await shop.ask("POST", "instances/train-2/restart", who="acme")
    await site.sign("h2", fails="start-failed")
    await site.later(CREATION_TIMEOUT_MS)
    assert await site.state() == "ready"

    await shop.ask("PATCH", "instances/train-2", {"protected": True})
    assert "is protected" in await shop.refused("DELETE", site.path, who="acme")
    assert (await site.left())["instances"] == ["train-1", "train-2"]
    await shop.ask("PATCH", "instances/train-2", {"protected": False})
    await site.vanish("h2")
    assert (await shop.ask("DELETE", site.path, who="acme"))["state"] == "deleted"
    assert await site.left(also_ended=False) == NOTHING
    assert "has no cluster" in await shop.refused("GET", site.path, who="acme")
    events = [json.loads(one) if isinstance(one, str) else one for (one,) in await shop.events("cluster.changed")]
    assert sorted(one["state"] for one in events) == ["creating", "deleted", "ready"]


async def test_a_refusal_of_the_second_instance_leaves_nothing(shop, site):
    await site.book()

    async def refusal(who="acme", **fields):
        said = await shop.refused("POST", site.path, {"name": "train", "image": "demo", **fields}, who=who)
        assert await site.left() == NOTHING
        assert not await shop.database.query("SELECT FROM secrets WHERE name LIKE '%vendor-data%'")
        return said

    assert "needs a plan" in await refusal()
    assert "up to 60 characters" in await refusal("admin", name="a" * 61)
    await shop.allow(instances=1)
    assert "includes 1 of the cluster's 2 instances): give something up" in await refusal(plan="small")
    await shop.allow(instances=2)
    await shop.ask("POST", "networks", {"name": "scarce", "ranges": ["192.0.2.10-192.0.2.10"]})
    assert "no free" in await refusal("admin", network="scarce", over_quota=True)
    await site.claim("h2", *BEFORE_CLUSTERS)
    assert "instance.vendor-data" in await refusal("admin")
    await site.claim("h2", *CLAIMED)
    await site.vanish("h2")
    assert "h2" in await refusal("admin")
    assert "h2" not in await refusal(plan="small")


@pytest.mark.parametrize(
    ("cause", "after_ms"),
    [
        ("image-invalid", RETRY_MS),
        pytest.param("disk-full", RETRY_MS, marks=long),
        ("node-away", OFFLINE_MS),
        pytest.param("timeout", CREATION_TIMEOUT_MS, marks=long),
    ],
)
async def test_an_instance_that_fails_on_its_host_takes_the_others_with_it_unbilled(shop, site, cause, after_ms):
    await site.book()
    await site.create()
    await site.sign("h1")
    if cause == "node-away":
        await site.vanish("h2")
    elif cause != "timeout":
        await site.sign("h2", fails=cause)
    await site.later(after_ms - 1_000)
    assert await site.state() == "creating"
    await site.later(1_000)
    assert (await site.state(), await site.left()) == (f"failed {cause}", NOTHING)
    assert "train-2" in (await shop.ask("GET", site.path))["message"]
    assert "h2" not in json.dumps(await shop.ask("GET", site.path, who="acme"))

    await shop.database.query("UPDATE nodes SET state = 'connected'")
    await site.obey()
    assert await site.left() == NOTHING
    assert not await shop.database.query("SELECT FROM secrets WHERE name LIKE '%vendor-data%'")
    await site.create()
    await site.obey()
    assert await site.state() == "ready"


async def test_a_cluster_waits_for_its_booking_and_can_still_fail_then(site):
    await site.book(in_ms=DAY_MS)
    await site.create()
    await site.obey()
    await site.later(DAY_MS - 1_000)
    assert (await site.state(), (await site.left())["billed"]) == ("waiting", [])
    await site.later(1_000)
    await site.obey()
    await site.sign("h1")
    await site.sign("h2", fails="image-invalid")
    assert await site.state() == "creating"
    await site.later(RETRY_MS)
    assert (await site.state(), await site.left()) == ("failed image-invalid", NOTHING)


@long
async def test_a_start_by_hand_keeps_a_waiting_cluster_and_a_cancelled_booking_does_not(shop, site):
    await site.book(in_ms=DAY_MS)
    await site.create()
    await site.obey()
    await shop.ask("POST", f"{site.booking}/end")
    await site.later(1_000)
    assert (await site.state(), await site.left()) == ("failed booking-ended", NOTHING)

    await site.book(in_ms=DAY_MS)
    await site.create()
    await shop.ask("POST", "instances/train-1/start", who="acme")
    await site.obey()
    assert (await site.state(), (await site.left())["billed"]) == ("ready", ["train", "train-1"])


async def test_a_restored_database_rolls_nothing_back(shop, site):
    await site.book()
    await site.create()
    put_back = await shop.copy_database()
    await site.obey()
    await site.later(CREATION_TIMEOUT_MS)
    await put_back()
    await site.later(1_000)
    await site.obey()
    everything = {"instances": ["train-1", "train-2"], "networks": ["train"], "billed": ["train", "train-1", "train-2"]}
    assert (await site.state(), await site.left()) == ("ready", everything)


@long
async def test_of_two_requests_at_once_one_wins_and_a_network_with_others_stays(shop, site):
    await site.book(vcpus=3, memory_bytes=5 * GIB)
    await shop.allow(networks=2)
    sent = (shop.send("POST", site.path, {"name": name, "image": "demo"}) for name in "ab")
    made, refused = sorted(await asyncio.gather(*sent), key=lambda answer: answer.status_code)
    assert (made.status_code, refused.status_code) == (201, 409)
    assert {(one["vcpus"], one["memory_bytes"]) for one in made.json()["instances"]} == {(3, 5 * GIB)}
    name = made.json()["name"]
    await shop.order("files", join=[name], runs=False)
    await shop.ask("DELETE", site.path)
    assert await site.left() == {"instances": ["files"], "networks": [name], "billed": [name]}
    assert "already" not in await shop.refused("POST", site.path, ORDER | {"image": "absent"})


async def test_only_the_guests_get_the_keys_and_a_rebuild_keeps_them(shop, site):
    await site.book()
    order = ORDER | {"ssh_keys": [KEY], "user_data": base64.b64encode(b"#!/bin/sh\nmine\n").decode()}
    headers = shop.headers("acme") | {"idempotency-key": "once"}
    with capture_logs() as logged:
        first, again = [await shop.http.post(f"/v1/{site.path}", json=order, headers=headers) for _ in range(2)]
        await site.obey()
    assert first.json() == again.json()
    one, other = [await site.seed(instance) for instance in first.json()["instances"]]
    assert (one["user-data"], json.loads(one["meta-data"])["public-keys"]) == (b"#!/bin/sh\nmine\n", [KEY])

    def private_keys(seed):
        """Return of each key the line that has its secret part."""
        return set(
            re.findall(r"BEGIN OPENSSH PRIVATE KEY-----(?:\\+n[^\\]+){3}\\+n([^\\]+)", seed["vendor-data"].decode())
        )

    assert [len(keys) for keys in (private_keys(one), private_keys(one) & private_keys(other))] == [2, 1]
    tables = await shop.database.query("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
    stored = [await shop.database.query(f"SELECT t::text FROM {name} t") for (name,) in tables]
    everything = str([[row[0] for rows in stored for row in rows], logged, first.text])
    for line in private_keys(one) | private_keys(other):
        assert line not in everything
        assert line.encode().hex() not in everything

    await shop.ask("POST", "instances/train-1/rebuild", {"user_data": ""}, who="acme")
    await site.obey()
    rebuilt = await site.seed(first.json()["instances"][0])
    assert (rebuilt["user-data"], rebuilt["vendor-data"]) == (b"", one["vendor-data"])
    await shop.ask("POST", f"{site.booking}/end")
    await site.obey()
    await site.obey()
    assert [one["state"] for one in (await shop.ask("GET", site.path))["instances"]] == ["stopped", "stopped"]


async def test_after_its_booking_a_member_is_transferred_without_the_cluster_and_its_keys(shop, site):
    await site.book()
    sold, kept = (await site.create())["instances"]
    await site.obey()
    await shop.ask("PATCH", "instances/train-1", {"leave": ["train"], "restart": True})
    transfer = ("POST", "instances/train-1/transfer", {"owner": "zeta", "keep_keys": True})
    assert "runs in a booking" in await shop.refused(*transfer)
    await shop.ask("POST", f"{site.booking}/end")
    assert "runs in a booking" in await shop.refused(*transfer)
    await site.obey()
    await site.obey()

    assert (await shop.ask(*transfer))["instance"]["booking_id"] is None
    assert b"PRIVATE KEY" not in (await site.seed(sold))["vendor-data"]
    assert not await shop.database.query("SELECT FROM secrets WHERE strpos(name, $1) > 0", sold["instance_id"])
    assert [one["name"] for one in (await shop.ask("DELETE", site.path, who="acme"))["instances"]] == [kept["name"]]
    assert (await site.left())["instances"] == [sold["name"]]


async def test_a_deleted_member_returns_as_the_others_know_it(shop, site):
    async def known_as(member):
        keys = re.findall(r"ssh-ed25519 [\w+/]+", (await site.seed(member))["vendor-data"].decode())
        assert (len(keys), len(set(keys))) == (4, 3)
        return member["name"], member["private_networks"][0]["address"], member["device_ids"], keys

    await site.book()
    first, second = (await site.create(range="10.9.0.0/24"))["instances"]
    await site.obey()
    before = await known_as(first)
    assert "already" in await shop.refused("POST", site.path, ORDER, who="acme")
    await shop.ask("DELETE", "instances/train-1", who="acme")
    await site.obey()
    assert "already" in await shop.refused("POST", site.path, ORDER | {"name": "other"}, who="acme")
    await shop.allow(instances=1)
    assert "quota instances" in await shop.refused("POST", site.path, ORDER, who="acme")
    await shop.allow(instances=2)

    new, kept = (await site.create())["instances"]
    await site.obey()
    assert (await known_as(new), kept["instance_id"]) == (before, second["instance_id"])
    assert (await site.left(also_ended=False))["billed"] == ["train", "train-1", "train-2"]
    await shop.ask("DELETE", site.path, who="acme")
    assert await site.left(also_ended=False) == NOTHING
    assert not await shop.database.query(SEEDS)


async def test_a_rollback_ends_the_booking_and_its_bill_if_that_was_asked_for(shop, site):
    await site.book()
    await site.create(end_booking_on_failure=True)
    await site.sign("h2", fails="image-invalid")
    await site.later(RETRY_MS)
    await site.obey()
    await site.later(CREATION_TIMEOUT_MS)
    booking = await shop.ask("GET", site.booking)
    assert (await site.state(), booking["state"]) == ("failed image-invalid", "ended")
    assert booking["delivered_seconds"] == 4 * RETRY_MS // 1000


async def test_doctor_names_a_booking_that_is_billed_after_its_rollback(shop, site):
    await site.book()
    booking_id = (await site.create())["booking_id"]
    await site.sign("h2", fails="image-invalid")
    assert not (await shop.doctor(check_billed_after_rollback)).nodes
    await site.later(RETRY_MS)
    assert [one.about for one in (await shop.doctor(check_billed_after_rollback)).nodes] == [booking_id] * 2
    await shop.ask("POST", f"{site.booking}/end")
    assert not (await shop.doctor(check_billed_after_rollback)).nodes


async def test_the_seed_of_the_keys_is_forgotten_with_the_booking(shop, site):
    await site.book()
    await site.create()
    await site.obey()
    await site.later(DAY_MS + 1_000)
    await site.obey()
    assert await shop.database.query(SEEDS)
    assert await bookings.delete_ended(shop.database, older_than_ms=0, batch_size=1) == 1
    assert not await shop.database.query(SEEDS)
