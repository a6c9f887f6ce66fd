"""A change that restarts nothing is no boot, and an instance's activity says who did what."""

from bettercompute.protocol import capabilities, messages
from bettercompute.services.instances.activity_texts import of_request
from bettercompute.store import instances, nodes
from tests.event_payloads import documented_events, payloads_of  # noqa: F401 - a fixture
from tests.instances.made_up_hosts import host_room
from tests.instances.shop import HOUR_MS, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


async def seen(shop, agent="curl/8"):
    shop.http.headers["user-agent"] = agent
    shown = await shop.ask("GET", "instances/web")
    return shown["state"], shown["state_since"], shown["confirmed"]


async def report(shop, instance_id, state, **fields):
    await shop.turn_to(shop.now_ms + 60_000)
    entry = (await instances.get(shop.database, instance_id)).entry
    ids = {"instance_id": instance_id, "allocation_id": entry.allocation_id, "changed_at_ms": entry.changed_at_ms}
    status = messages.InstanceStatus(**ids, state=state, made=True, **fields)
    await shop.signs("h1", status, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)


async def test_a_change_that_restarts_nothing_keeps_the_state_and_its_time(shop):
    web = await shop.order("web")
    _, since, _ = await seen(shop)
    changes = len(await payloads_of(shop.database, "instance.changed"))
    intervals = await shop.database.query("SELECT * FROM intervals")
    await shop.turn_to(shop.now_ms + HOUR_MS)
    for change in ({"allow": ["tcp/22"]}, {"protected": True}):
        operation = f"operations/{(await shop.ask('PATCH', 'instances/web', change))['operation_id']}"
    await report(shop, web, messages.INSTANCE_STATE_CHANGING)

    for earlier_client in ("", "python-httpx/0.28.1"):
        assert (await seen(shop, earlier_client))[0] == "starting"
        assert len((await shop.ask("GET", "instances", state="starting"))["items"]) == 1
    assert await seen(shop) == ("running", since, False)
    assert len((await shop.ask("GET", "instances", state="running"))["items"]) == 1
    assert [row[3] for row in (await shop.ask("GET", "instance-table", who="acme"))["instances"]] == ["running"]
    assert (await shop.ask("GET", operation))["state"] == "running"

    await shop.obeys("h1")
    assert await seen(shop, "") == await seen(shop) == ("running", since, True)
    assert (await shop.ask("GET", operation))["state"] == "succeeded"
    assert len(await payloads_of(shop.database, "instance.changed")) == changes
    assert [one["state"] for one in await payloads_of(shop.database, "instance.confirmed")] == ["running"]
    assert await shop.database.query("SELECT * FROM intervals") == intervals

    # A snapshot is not refused behind such a change, and `running` means that it is taken.
    await shop.allow(snapshots=1)
    await shop.ask("PATCH", "instances/web", {"protected": False})
    assert (await shop.ask("POST", "instances/web/snapshots", {"name": "before"}))["state"] == "starting"
    await shop.obeys("h1")
    assert await seen(shop) == ("running", since, True)

    # A real boot still shows: by request, after a crash, and while a change is on its way.
    await shop.ask("POST", "instances/web/restart")
    assert (await shop.ask("PATCH", "instances/web", {"allow": []}))["state"] == "starting"
    await shop.obeys("h1")
    assert (await seen(shop))[1] > since
    await report(shop, web, messages.INSTANCE_STATE_CHANGING)
    assert (await seen(shop))[0] == "starting"
    await report(shop, web, messages.INSTANCE_STATE_RUNNING)
    _, since, _ = await seen(shop)
    await shop.ask("PATCH", "instances/web", {"allow": ["tcp/80"]})
    await report(shop, web, messages.INSTANCE_STATE_RUNNING, since_ms=shop.now_ms + 30_000)
    assert (await seen(shop))[1] > since

    await shop.ask("POST", "instances/web/stop")
    await report(shop, web, messages.INSTANCE_STATE_STOPPED)
    assert (await shop.ask("PATCH", "instances/web", {"allow": []}))["state"] == "stopped"
    assert (await shop.ask("PATCH", "instances/web", {"plan": "large"}))["state"] == "stopping"


async def activity(shop, who, limit=100):
    found, after = [], {}
    while True:
        page = await shop.ask("GET", "instances/web/activity", who=who, limit=limit, **after)
        found += [(one["by"], one["actor"], one["text"]) for one in page["items"]]
        if page["next"] is None:
            return found[::-1]
        after = {"after": page["next"]}


async def test_a_customer_reads_who_did_what_since_the_instance_is_its_own(shop):
    link = await shop.ask("POST", "customers/acme/links", {"self_service": True, "person": "Jane Doe"})
    session = await shop.http.post("/v1/sessions/link", json={"code": link["url"].partition("#link=")[2]})
    shop.tokens["jane"] = session.json()["token"]
    await shop.add_token("ci", who="acme", self_service=True)
    await shop.allow(backups=5)
    web = await shop.order("web")
    await shop.ask("PATCH", "instances/web", {"allow": ["tcp/22", "tcp/443"]}, who="jane")
    await shop.obeys("h1")
    await shop.ask("POST", "instances/web/backup", who="ci")
    await shop.work()
    [backup] = [one["name"] for one in (await shop.ask("GET", "images", backup_of=web))["items"]]
    restored = await shop.ask("POST", "instances/web/rebuild", {"image": backup}, who="jane")
    assert (restored["image"], restored["system_image"]) == (backup, "demo")
    await shop.obeys("h1")
    await shop.ask("PATCH", "instances/web", {"suspended": True}, why="unpaid")
    await report(shop, web, messages.INSTANCE_STATE_FAILED, reason="no-disk", message="h1 is full")

    assert await activity(shop, "acme") == await activity(shop, "acme", limit=1)
    assert await activity(shop, "acme") == [
        ("provider", "", "Created it from demo, on the plan small"),
        ("system", "", "It is running"),
        ("customer", "Jane Doe", "Set its firewall to allow only tcp/22, tcp/443"),
        ("customer", "ci", f"Made the backup {backup}"),
        ("customer", "Jane Doe", f"Restored the backup {backup}"),
        ("system", "", "It is running"),
        ("provider", "", "Suspended it"),
        ("system", "", "It has failed: no disk"),
    ]
    assert ("provider", "a-admin", "Suspended it") in await activity(shop, "admin")
    timeline = [one["text"] for one in (await shop.ask("GET", "instances/web/timeline", who="acme"))["items"]]
    assert f"Jane Doe restored the backup {backup}" in timeline

    for owner in ("zeta", "acme"):
        await shop.turn_to(shop.now_ms + 1000)
        await shop.ask("POST", "instances/web/transfer", {"owner": owner})
        assert await activity(shop, owner) == [("provider", "", "Transferred it to this account")]


async def test_a_backup_names_its_system_also_in_a_clone_of_a_clone_whose_original_is_gone(shop):
    await shop.allow(backups=2)
    source = await shop.order("web")
    for name in ("clone", "second"):
        await shop.ask("POST", f"instances/{source}/backup", {"name": f"for-{name}"})
        await shop.work()
        await shop.ask("DELETE", f"instances/{source}")
        source = await shop.order(name, image=f"for-{name}")
        shown = await shop.ask("GET", f"instances/{name}", who="acme")
        assert (shown["image"], shown["system_image"]) == (f"for-{name}", "demo")


async def test_the_activity_names_an_installer_and_a_snapshot_that_the_request_did_not_name(shop):
    async with shop.database.transaction() as transaction:
        claims = capabilities.labels(name for name in capabilities.CAPABILITIES if name.startswith("instance."))
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=claims)
    for name, system, digit in (("drivers", "", "a"), ("installer", "windows", "b")):
        file = {"url": f"https://images.invalid/{name}.iso", "sha256": digit * 64}
        await shop.ask("POST", "images", {"name": name, "format": "iso", "os": system, **file})
    await shop.allow(snapshots=1)
    await shop.order("web", image="", isos=["drivers", "installer"])
    [snapshot] = (await shop.ask("POST", "instances/web/snapshots", {}))["snapshots"]
    assert [text for by, _, text in await activity(shop, "acme") if by == "provider"] == [
        "Created it from installer, on the plan small",
        f"Took the snapshot {snapshot['name']}",
    ]


def test_stored_entries_without_those_names_still_read_well():
    assert of_request("instance.snapshot", {"snapshot": None}) == "Took a snapshot"
    assert of_request("instance.create", {"image": "", "isos": ["debian"]}) == "Created it from an ISO"
