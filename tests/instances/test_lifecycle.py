"""An instance's life through the API, with real daemons whose guests are files."""

import asyncio
import base64
from datetime import date, timedelta
from functools import partial

import pytest

from bettercompute.controllers import attestation, instances
from bettercompute.controllers.retention import DAY_MS, RetentionController
from bettercompute.vms import sections
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture
from tests.instances.hosting_site import GIB, KEY, until
from tests.instances.hosting_site import hosting as hosting  # noqa: PLC0414 - a fixture

MIB = 1 << 20


@pytest.fixture
def only_notifications(monkeypatch):
    """Neither controller looks by itself, so a wait ends only if notifications wake them. It must come first."""
    monkeypatch.setattr(attestation.AttestationController, "interval_ms", DAY_MS)
    monkeypatch.setattr(instances.InstancesController, "interval_ms", DAY_MS)


async def secrets_of(hosting):
    rows = await hosting.database.query("SELECT name FROM secrets WHERE name LIKE 'system.instance.%' ORDER BY name")
    return [row["name"].split(".")[3] for row in rows]


async def test_an_instance_from_create_to_delete(only_notifications, hosting):
    await hosting.add_host("h1")
    await hosting.add_image("other")
    empty = (await hosting.host("h1"))["free"]
    user_data = base64.b64encode(b"#cloud-config\n" + b"#" * 65_000).decode()
    web = await hosting.create("web", owner="acme", ssh_keys=[KEY], user_data=user_data, allow=["TCP/80"])
    assert (web["node_id"], web["allow"], web["disk_bytes"], web["host_away_since"]) == (
        "h1",
        ["tcp/80"],
        10 * GIB,
        None,
    )
    assert web["addresses"][0].startswith("10.213.")
    assert (await hosting.host("h1"))["free"]["memory_bytes"] == empty["memory_bytes"] - GIB - 128 * MIB

    assert (await hosting.do(web, "start", "running"))["changed_at"] == web["changed_at"]
    await hosting.do(web, "restart", "running")
    assert hosting.boots(web) == 2

    first = await hosting.ask("POST", "instances/web/password", key="k")
    again = await hosting.ask("POST", "instances/web/password", key="k")
    assert len(first["password"]) == 16
    assert again == first | {"password": None}
    await hosting.becomes(web, "running")
    assert (hosting.boots(web), await secrets_of(hosting)) == (3, ["password", "user-data"])
    for table in ("audit_log", "idempotency_keys", "outbox"):
        assert first["password"] not in str(await hosting.database.query(f"SELECT t::text FROM {table} t"))

    assert "rescue it with another image" in await hosting.refused("POST", "instances/web/rescue", {"image": "demo"})
    rescued = await hosting.do(web, "rescue", "running", {"image": "other"})
    assert (rescued["rescue_image"], len(rescued["password"])) == ("other", 16)
    assert (await hosting.do(web, "rescue", "running", {"off": True}))["password"] is None
    assert await secrets_of(hosting) == ["user-data"]

    assert "instances stop web" in await hosting.refused("PATCH", "instances/web", {"memory_bytes": 2 * GIB})
    await hosting.do(web, "stop", "stopped")
    assert (await hosting.refused("PATCH", "instances/web", {"memory_bytes": 900 * GIB})).startswith("no-room")
    grown = await hosting.do(web, "set", "stopped", {"memory_bytes": 2 * GIB, "add_volumes": [GIB], "protected": True})
    assert [volume["size_bytes"] for volume in grown["volumes"]] == [GIB]
    assert (await hosting.host("h1"))["free"]["disk_bytes"] == empty["disk_bytes"] - 11 * GIB
    assert "--no-protected" in await hosting.refused("DELETE", "instances/web")
    await hosting.do(web, "set", "stopped", {"protected": False, "allow": []})
    rebuilt = await hosting.do(web, "rebuild", "stopped", {"image": "other", "user_data": ""})
    assert (rebuilt["image"], rebuilt["volumes"]) == ("other", grown["volumes"])
    assert await secrets_of(hosting) == []
    await hosting.do(web, "password", "running")
    assert (hosting.folder(web) / "root.disk").read_text() == f"{rebuilt['rebuilds']}\n" != "0\n"

    assert (await hosting.do(web, "delete", "deleted"))["state"] == "deleting"
    assert (await hosting.host("h1"))["free"] == empty
    assert not hosting.folder(web).exists()
    assert (await secrets_of(hosting), await hosting.section("h1")) == ([], {})
    assert not await hosting.database.query("SELECT FROM addresses WHERE instance_id IS NOT NULL")
    assert (await hosting.ask("GET", "instances"))["items"] == []
    assert len((await hosting.ask("GET", "instances", all=True))["items"]) == 1
    assert "--past" in await hosting.refused("GET", "instances/web")
    assert (await hosting.ask("DELETE", f"instances/{web['instance_id']}"))["state"] == "deleted"

    actions = [entry["action"] for entry in (await hosting.ask("GET", "audit", target="instance/web"))["items"]]
    assert " ".join(action.removeprefix("instance.") for action in reversed(actions)) == (
        "create restart password rescue rescue stop set set rebuild password delete"
    )

    async def told():
        events = (await hosting.ask("GET", "events", node_id="h1"))["items"]
        texts = [event["text"] for event in events if event["type"] == "instance.changed"]
        return texts[-1:] == ["instance web on h1 is deleted"] and texts

    assert (await until(told))[:2] == ["instance web on h1 is starting", "instance web on h1 is running"]
    [used] = (await hosting.ask("GET", "usage", owner="acme"))["items"][-1:]
    assert (used["name"], used["instance_id"]) == ("web", web["instance_id"])


async def test_what_is_refused_and_who_sees_what(hosting, monkeypatch):
    await asyncio.gather(hosting.add_host("h1"), hosting.add_host("h2"))
    for fields, cure in (
        ({"vcpus": 0}, "from 1 to 255"),
        ({"disk_bytes": GIB}, "give --disk 2048MiB or more"),
        ({"name": "a<b/>"}, "such as web-1"),
        ({"name": "a\nb"}, "such as web-1"),
        ({"ssh_keys": ["-----BEGIN OPENSSH PRIVATE KEY-----\nhush"]}, "give its .pub file"),
        ({"allow": ["80"]}, "tcp/80"),
        ({"user_data": "#cloud-config"}, "base64 FILE"),
        ({"user_data": base64.b64encode(bytes(70_000)).decode()}, "gzip"),
        ({"image": "absent"}, "images list"),
        ({"network": "absent"}, "networks list"),
        ({"memory_bytes": 900 * GIB}, "no-room: fits nowhere: 2 nodes. no-memory 2"),
    ):
        sentence = await hosting.refused("POST", "instances", {"name": "a", "image": "demo", **fields})
        assert cure in sentence
        assert "hush" not in sentence
    assert not await hosting.database.query("SELECT FROM allocations")

    # Of requests for one name that come together, one wins, and a repeated one gets the first answer.
    request = {"name": "web", "image": "demo", "owner": "acme", "node_id": "h1"}
    answers = await asyncio.gather(*(hosting.send("POST", "instances", request, key=key) for key in "aabcd"))
    [ours] = {answer.json()["instance_id"] for answer in answers if answer.is_success}
    assert {answer.status_code for answer in answers} == {201, 409}
    theirs = await hosting.create("web", owner="other", node_id="h2")
    assert ours in await hosting.refused("GET", "instances/web")
    assert (await hosting.ask("GET", f"instances/{ours[:-1]}"))["instance_id"] == ours
    first = await hosting.ask("GET", "instances", limit=1)
    assert (await hosting.ask("GET", "instances", after=first["next"]))["items"] == [theirs]

    acme = (await hosting.ask("POST", "api-tokens", {"name": "acme", "role": "operator", "owner": "acme"}))["token"]
    await hosting.ask("PATCH", "nodes/h2/labels", {"set": {"rack": "b"}})
    rack = (await hosting.ask("POST", "api-tokens", {"name": "b", "role": "operator", "labels": {"rack": "b"}}))[
        "token"
    ]
    for token, visible, hidden in ((acme, ours, theirs["instance_id"]), (rack, theirs["instance_id"], ours)):
        assert (await hosting.ask("GET", "instances/web", token=token))["instance_id"] == visible
        assert [one["instance_id"] for one in (await hosting.ask("GET", "instances", token=token))["items"]] == [
            visible
        ]
        assert (await hosting.refused("POST", f"instances/{hidden}/stop", token=token)).startswith("not-found")
        assert (await hosting.refused("GET", "usage", token=token, instance_id=hidden)).startswith("not-found")
        assert hidden not in str(await hosting.ask("GET", "usage", token=token))
        assert hidden not in str(
            await hosting.ask("GET", "instances", token=token, owner="other" if token == acme else "acme")
        )
    assert (await hosting.ask("POST", "instances", {"name": "b", "image": "demo"}, token=rack))["node_id"] == "h2"
    await hosting.ask("POST", "instances/web/restart", token=acme)
    await hosting.add_image("large", disk_bytes=20 * GIB)
    for token, cure in ((None, "instances set web --disk 20480MiB"), (acme, "contact support")):
        assert cure in await hosting.refused("POST", f"instances/{ours}/rebuild", {"image": "large"}, token=token)
    assert "Contact support" in await hosting.refused("DELETE", "instances/web", token=acme)
    await hosting.do({"instance_id": ours}, "set", "stopped", {"suspended": True})
    assert (await hosting.refused("POST", "instances/web/rebuild", token=acme)).startswith("access-denied")
    assert "--no-suspended" in await hosting.refused("POST", f"instances/{ours}/start")

    # A full spec takes nothing more, but lets people in and lets go.
    monkeypatch.setattr(sections, "HOST_BYTES_MAX", 128 << 10)
    assert "capacity disable h1" in await hosting.refused("POST", "instances", request | {"name": "more"})
    assert (await hosting.host("h1"))["instances"] == 1
    await hosting.ask("POST", f"instances/{theirs['instance_id']}/password")
    await hosting.do({"instance_id": ours}, "delete", "deleted")


async def test_usage_is_listed_as_differences_and_kept_for_400_days(hosting):
    await hosting.add_host("h1")
    kept, gone = await asyncio.gather(hosting.create("kept"), hosting.create("gone"))
    await hosting.do(gone, "delete", "deleted")
    database, first_day = hosting.database, date(2020, 1, 5)
    # A host whose own disk was restored counts up to an earlier sum again.
    for instance, day, total in ((kept, 0, 10), (kept, 1, 25), (kept, 2, 20), (kept, 5, 40), (gone, 1, 7)):
        await database.query(
            "INSERT INTO usage VALUES ($1, $2, $3, $4, $4, $4, $4)",
            *(instance["allocation_id"], first_day + timedelta(days=day), instance["instance_id"], total),
        )

    async def listed(**query):
        page = await hosting.ask("GET", "usage", limit=2, **{"until": "2021-01-01"} | query)
        rest = await listed(**query | {"after": page["next"]}) if page["next"] else []
        return [(day["name"], day["day"][-2:], day["sent_bytes"]) for day in page["items"]] + rest

    everything = [("kept", "05", 10), ("kept", "06", 15), ("kept", "07", 0), ("kept", "10", 15)]
    assert await listed(instance_id="kept") == everything
    assert sorted(await listed(**{"from": "2020-01-06", "until": "2020-01-07"})) == [("gone", "06", 7), everything[1]]
    assert "the day after" in await hosting.refused("GET", "usage", **{"from": "2020-01-06", "until": "2020-01-06"})

    async def is_left(count):
        await RetentionController(database).reconcile()
        return len(await listed()) == count

    for days, count in ((399, 5), (401, 4)):
        await database.query(
            "UPDATE allocations SET ended_at = now() - $1::interval WHERE state = 'ended'", timedelta(days)
        )
        await until(partial(is_left, count))
    assert (await hosting.send("GET", f"instances/{gone['instance_id']}")).status_code == 404
