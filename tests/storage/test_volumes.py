"""Volumes outlive instances, have one holder, and are counted and billed once."""

from importlib.resources import files

import pytest

from bettercompute.billing import charges
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.services.storage import reconciler
from bettercompute.store import catalog, controller_runs, instances, intervals, pool_disks
from bettercompute.store import volumes as stored
from bettercompute.vms.states import State
from bettercompute.vms.storage import volumes
from tests.instances.backup_requests import back_up
from tests.instances.hosting_site import GIB, until
from tests.storage.failing_over import finding


async def becomes(storage, name, state, **options):
    async def has_state():
        found = await storage.ask("GET", f"volumes/{name}", **options)
        return found["state"] == state and found

    return await until(has_state)


async def billed(storage):
    rows = await storage.database.query("SELECT name, size FROM intervals WHERE kind = 'volume' AND until IS NULL")
    return sorted((row["name"], row["size"] // GIB) for row in rows)


async def add_customer(storage, name, *, disk_gib):
    await storage.ask(
        "POST", "customers", {"name": name, "plans": ["pooled"], "quotas": {"disk_bytes": disk_gib * GIB}}
    )
    token = {"name": name, "role": "operator", "owner": name, "self_service": True}
    return (await storage.ask("POST", "api-tokens", token))["token"]


async def scan(storage):
    async def is_scanned():
        return (await storage.ask("POST", "pools/fast/scan"))["scanned"]

    await until(is_scanned)


async def in_trash(storage, count=1):
    async def found():
        disks = [one for one in (await storage.ask("GET", "deleted-disks"))["items"] if one["deleted_at"]]
        return len(disks) == count and [disks]

    return (await until(found))[0]


async def let_trash_be_emptied(storage):
    storage.pass_time(86_400)
    await storage.database.query("UPDATE pools SET due_at = compute_now()")


async def add_plan(storage):
    await storage.ask("POST", "plans", {"name": "pooled", "pool": "fast", "disk_bytes": 10 * GIB})


async def test_a_volume_outlives_its_instance_and_attaches_live_on_another_host(storage):
    await storage.add_pool(hosts=("h1", "h2"))
    await storage.ask("POST", "customers", {"name": "acme"})
    web = await storage.create("web", pool="fast", node_id="h1", owner="acme", disk_bytes=10 * GIB)
    db = await storage.create("db", pool="fast", node_id="h2", owner="acme", disk_bytes=10 * GIB)

    await storage.ask("POST", "volumes", {"name": "data", "size_bytes": GIB, "instance": "web"})
    assert (await instances.get(storage.database, web["instance_id"])).shown_state == "running"
    volume_id = (await becomes(storage, "data", "attached"))["volume_id"]
    assert storage.write(web, b"kept", volume_id=volume_id) == "acknowledged"
    await storage.ask("POST", "volumes/data/grow", {"size_bytes": 3 * GIB})
    await becomes(storage, "data", "attached")
    assert (await storage.ask("GET", "customers/acme"))["held"]["disk_bytes"] == 23 * GIB
    assert await billed(storage) == [("data", 3)]

    assert "is attached to web" in await storage.refused("POST", "volumes/data/attach", {"instance": "db"})
    assert "is attached to web" in await storage.refused("DELETE", "volumes/data")
    assert "only attached" in await storage.refused("PATCH", "instances/web", {"grow_volumes": {volume_id: 9 * GIB}})
    await storage.ask("POST", "customers", {"name": "zeta"})
    assert "stays with its owner" in await storage.refused("POST", "instances/web/transfer", {"owner": "zeta"})

    await storage.do(web, "delete", "deleted")
    await becomes(storage, "data", "detached")
    await storage.ask("POST", "volumes/data/attach", {"instance": "db"})
    await becomes(storage, "data", "attached")
    assert b"kept" in storage.content(db, volume_id=volume_id)
    assert storage.content(db).count(b"boot\n") == 1
    await storage.ask("POST", "volumes/data/detach")
    await becomes(storage, "data", "detached")
    assert await billed(storage) == [("data", 3)]
    activity = [one["text"] for one in (await storage.ask("GET", "instances/db/activity"))["items"]]
    assert {"Attached the volume data", "Detached the volume data"} <= set(activity)

    await storage.do(db, "delete", "deleted")
    assert "volumes (1)" in await storage.refused("DELETE", "customers/acme")
    await storage.ask("DELETE", "volumes/data")
    assert (await storage.ask("GET", "customers/acme"))["held"]["disk_bytes"] == 0
    assert await billed(storage) == []


@pytest.mark.long
async def test_a_boot_volume_grows_live_and_boots_its_data_on_another_host(storage):
    await storage.add_pool(hosts=("h1", "h2"))
    web = await storage.create("web", pool="fast", node_id="h1", attach=[{"size_bytes": 10 * GIB, "boot": True}])
    assert storage.write(web, b"kept") == "acknowledged"
    await storage.ask("POST", "volumes/web-boot/grow", {"size_bytes": 11 * GIB})
    await becomes(storage, "web-boot", "attached")
    quote = await storage.ask("GET", "instances/web/quote")
    assert [float(one["quantity"]) for one in quote["lines"] if one["kind"] == "volume"] == [11]
    await storage.do(web, "delete", "deleted")
    await becomes(storage, "web-boot", "detached")
    db = await storage.create("db", pool="fast", node_id="h2", attach=[{"volume": "web-boot", "boot": True}])
    assert b"kept" in storage.content(db)
    assert storage.content(db).count(b"boot\n") == 2
    assert await billed(storage) == [("web-boot", 11)]


@pytest.mark.long
async def test_a_transferred_boot_volume_needs_no_image_of_its_former_owner(storage):
    await storage.add_pool(hosts=("h1",))
    await storage.ask("POST", "customers", {"name": "zeta"})
    private = {"name": "private", "url": "https://i.invalid/b", "sha256": "ab" * 32, "format": "raw", "owner": "acme"}
    await storage.ask("POST", "images", private)
    boot = [{"size_bytes": 10 * GIB, "boot": True}]
    web = await storage.create("web", pool="fast", owner="acme", image="private", attach=boot)
    await storage.do(web, "delete", "deleted")
    await becomes(storage, "web-boot", "detached")
    await storage.ask("POST", "volumes/web-boot/transfer", {"owner": "zeta"})
    db = await storage.create("db", pool="fast", owner="zeta", attach=[{"volume": "web-boot", "boot": True}])
    assert (db["image"], storage.content(db).count(b"boot\n")) == ("demo", 2)


@pytest.mark.long
async def test_an_offline_host_keeps_a_volume_and_a_deleted_disk_comes_back(storage):
    await storage.add_pool(hosts=("h1", "h2"))
    web = await storage.create("web", pool="fast", node_id="h1")
    db = await storage.create("db", pool="fast", node_id="h2")
    await storage.ask("POST", "volumes", {"name": "data", "size_bytes": GIB, "instance": "web"})
    await becomes(storage, "data", "attached")

    await storage.cut_off("h1")
    detaching = await storage.ask("POST", "volumes/data/detach")
    assert (detaching["state"], "is offline" in detaching["message"]) == ("detaching", True)
    assert "still being detached" in await storage.refused("POST", "volumes/data/attach", {"instance": "db"})
    assert "still being detached" in await storage.refused("DELETE", "volumes/data")
    await storage.bring_back("h1")
    await becomes(storage, "data", "detached")

    storage.write(web, b"precious")
    await storage.do(web, "delete", "deleted")

    [disk] = await in_trash(storage)
    assert (disk["instance_name"], disk["volume"]) == ("web", None)
    undelete = f"deleted-disks/{disk['disk_id']}/undelete"
    assert "already" in await storage.refused("POST", undelete, {"name": "data"})
    rescued = await storage.ask("POST", undelete, {"name": "rescued"})
    await becomes(storage, "rescued", "detached")
    assert await billed(storage) == [("data", 1), ("rescued", disk["size_bytes"] // GIB)]
    await storage.ask("POST", "volumes/rescued/attach", {"instance": "db"})
    await becomes(storage, "rescued", "attached")
    assert b"precious" in storage.content(db, volume_id=rescued["volume_id"])
    assert "no pool keeps" in await storage.refused("POST", undelete, {"name": "again"})


@pytest.mark.long
async def test_a_greedy_customer_stays_within_its_quota_and_away_from_others(storage):
    await storage.add_pool(hosts=("h1",))
    await add_plan(storage)
    acme, zeta = [{"token": await add_customer(storage, name, disk_gib=30)} for name in ("acme", "zeta")]
    await storage.create("theirs", plan="pooled", owner="zeta")
    theirs = await storage.ask("POST", "volumes", {"name": "secret", "size_bytes": GIB}, **zeta)
    order = {"name": "data", "size_bytes": 20 * GIB}
    assert (await storage.ask("POST", "volumes", order, **acme))["pool"] is None

    assert [one["name"] for one in (await storage.ask("GET", "volumes", **acme))["items"]] == ["data"]
    for name in ("secret", theirs["volume_id"]):
        for request in (
            ("GET", f"volumes/{name}"),
            ("DELETE", f"volumes/{name}"),
            ("POST", f"volumes/{name}/detach"),
            ("POST", f"volumes/{name}/grow", {"size_bytes": 2 * GIB}),
        ):
            assert (await storage.refused(*request, **acme)).startswith("not-found")
    for request in (("volumes/data/attach", {}), ("volumes", {"name": "more", "size_bytes": GIB})):
        refusal = await storage.refused("POST", request[0], request[1] | {"instance": "theirs"}, **acme)
        assert refusal.startswith("not-found")
    assert "only for instances of acme" in await storage.refused("POST", "volumes/data/attach", {"instance": "theirs"})

    assert "quota disk" in await storage.refused("POST", "volumes", order | {"name": "more"}, **acme)
    assert "quota disk" in await storage.refused("POST", "volumes/data/grow", {"size_bytes": 31 * GIB}, **acme)
    big = {"name": "big", "image": "demo", "plan": "pooled", "volumes": [GIB]}
    assert "quota disk" in await storage.refused("POST", "instances", big, **acme)
    for _ in range(6):
        await becomes(storage, "data", "detached", **acme)
        await storage.ask("DELETE", "volumes/data", **acme)
        await storage.ask("POST", "volumes", order, **acme)
    await becomes(storage, "data", "detached", **acme)
    await storage.ask("DELETE", "volumes/data", **acme)
    assert "140 GiB in all were deleted" in await storage.refused("POST", "volumes", order, **acme)
    assert "in the last day" in await storage.refused("POST", "instances", big, **acme)

    await storage.ask("POST", "customers/zeta/suspend", {"why": "unpaid"})
    assert "suspended" in await storage.refused("DELETE", "volumes/secret", **zeta)


@pytest.mark.long
async def test_after_a_restore_nothing_changes_until_the_scan_has_adopted_the_records(storage):
    await storage.add_pool(hosts=("h1",))
    await storage.ask("POST", "customers", {"name": "acme"})
    web = await storage.create("web", pool="fast", owner="acme")
    await storage.ask("POST", "volumes", {"name": "old", "size_bytes": GIB, "owner": "acme"})
    await becomes(storage, "old", "detached")
    put_back = await storage.copy_database()
    await storage.ask("DELETE", "volumes/old")
    await storage.ask("POST", "volumes", {"name": "new", "size_bytes": 2 * GIB, "instance": "web"})
    new = await becomes(storage, "new", "attached")

    await put_back(finish=True)
    assert "pools scan fast" in str(await storage.ask("GET", "recovery"))
    assert "pools scan fast" in await storage.refused("POST", "volumes/old/attach", {"instance": "web"})
    assert "pools scan fast" in await storage.refused("DELETE", "volumes/old")
    await scan(storage)
    assert "pools scan" not in str(await storage.ask("GET", "recovery"))
    assert [one["name"] for one in (await storage.ask("GET", "volumes"))["items"]] == ["new"]
    assert await billed(storage) == [("new", 2)]
    adopted = (await storage.ask("GET", "ledger/adopted"))["items"]
    assert ("volume", "new") in [(one["kind"], one["name"]) for one in adopted]
    await becomes(storage, "new", "attached")
    assert storage.write(web, b"line", volume_id=new["volume_id"]) == "acknowledged"
    await storage.ask("POST", "volumes/new/detach")
    await becomes(storage, "new", "detached")


def test_an_instance_takes_16_volumes_and_a_detached_one_frees_its_port():
    entry = messages.InstanceSpec(name="web", pool=messages.InstancePool(name="fast"))

    def attach(key):
        volumes.attach(entry, State.RUNNING, volume_id=f"vol-{key}", disk_id=f"disk-{key}", size_bytes=GIB)

    for key in range(16):
        attach(key)
    with pytest.raises(Refused, match="can have 16 volumes"):
        attach(16)
    volumes.detach(entry, State.RUNNING, volume_id="vol-4")
    attach(16)
    assert (len(entry.volumes), entry.pool.disks[-1].port) == (16, 5)


@pytest.mark.long
async def test_a_restore_overwrites_attached_volumes_and_copies_only_deleted_ones(storage):
    await storage.add_pool(hosts=("h1",))
    await storage.ask("POST", "customers", {"name": "acme", "quotas": {"backups": 1, "snapshots": 1}})
    web, ids = await storage.create("web", pool="fast", owner="acme", disk_bytes=10 * GIB), {}
    for name in ("stays", "leaves"):
        await storage.ask("POST", "volumes", {"name": name, "size_bytes": GIB, "instance": "web"})
        ids[name] = (await becomes(storage, name, "attached"))["volume_id"]
        storage.write(web, b"saved", volume_id=ids[name])
    assert (await back_up(storage, web, name="night"))["state"] == "succeeded"
    assert (await storage.ask("GET", "pools/fast"))["backup_bytes"] == 12 * GIB
    storage.write(web, b"later", volume_id=ids["stays"])

    await storage.ask("POST", "instances/web/snapshots", {"name": "before"})
    assert "includes this volume" in await storage.refused("POST", "volumes/leaves/detach")
    await storage.becomes(web, "running")
    await storage.ask("DELETE", "instances/web/snapshots/before")

    async def has_no_snapshot():
        return not (await storage.get(web))["snapshots"]

    await until(has_no_snapshot)
    await storage.ask("POST", "volumes/leaves/detach")
    await becomes(storage, "leaves", "detached")
    restore = {"image": "night", "volumes": True}
    assert "volume leaves, which is not attached" in await storage.refused("POST", "instances/web/rebuild", restore)
    await storage.ask("DELETE", "volumes/leaves")
    await storage.do(web, "rebuild", "running", restore)

    assert (await becomes(storage, "stays", "attached"))["volume_id"] == ids["stays"]
    for volume_id in ids.values():
        assert storage.content(web, volume_id=volume_id).replace(b"boot\n", b"") == b"saved"
    assert await billed(storage) == [("stays", 1), ("web", 1)]
    assert (await storage.ask("GET", "customers/acme"))["held"]["disk_bytes"] == 12 * GIB
    await storage.do(web, "delete", "deleted")
    await becomes(storage, "stays", "detached")
    assert len((await storage.ask("GET", "volumes"))["items"]) == 1


async def test_a_transfer_gives_away_no_backup_of_a_detached_or_deleted_volume(storage):
    await storage.add_pool(hosts=("h1",))
    await storage.ask("POST", "customers", {"name": "zeta", "quotas": {"backups": 2}})
    web = await storage.create("web", pool="fast", volumes=[GIB])
    await back_up(storage, web, name="before")
    await storage.ask("POST", "volumes", {"name": "payroll", "size_bytes": GIB, "instance": "web"})
    await becomes(storage, "payroll", "attached")
    await back_up(storage, web, name="during")
    await back_up(storage, web, name="system", root_only=True)
    await storage.ask("POST", "volumes/payroll/detach")
    await becomes(storage, "payroll", "detached")

    with_backups = ("POST", "instances/web/transfer", {"owner": "zeta", "with_backups": True})
    assert "first remove during with" in await storage.refused(*with_backups)
    await storage.ask("DELETE", "volumes/payroll")
    await storage.ask("POST", "instances/web/transfer", {"owner": "zeta"})
    assert "first remove during with" in await storage.refused(*with_backups)
    await storage.ask("DELETE", "images/during")
    assert sorted((await storage.ask(*with_backups))["backups_given"]) == ["before", "system"]


@pytest.mark.long
async def test_a_scan_leaves_one_disk_to_a_volume_that_was_being_restored(storage):
    await storage.add_pool(hosts=("h1",))
    web = await storage.create("web", pool="fast")
    await storage.ask("POST", "volumes", {"name": "data", "size_bytes": GIB, "instance": "web"})
    volume_id = (await becomes(storage, "data", "attached"))["volume_id"]
    old = await stored.get(storage.database, volume_id)
    assert (await back_up(storage, web, name="night"))["state"] == "succeeded"
    await storage.do(web, "rebuild", "running", {"image": "night", "volumes": True})
    new = await stored.get(storage.database, volume_id)

    async def is_all_signed():
        return not await pool_disks.list_unconfirmed(storage.database, "fast", at_most=1)

    await in_trash(storage, 2)
    # What the rows are if the database is lost when the agent has heard of only one of the two disks.
    for disk_id, forgotten in ((old.disk_id, "deleted = false"), (new.disk_id, "volume_name = ''")):
        await until(is_all_signed)
        await stored.require_scan_of_all_pools(storage.database)
        await storage.database.query(f"UPDATE pool_disks SET {forgotten} WHERE disk_id = $1", disk_id)
        await scan(storage)
        assert [one.disk_id for one in await stored.named(storage.database, "data", owner=None)] == [new.disk_id]
        assert await billed(storage) == [("data", 1)]


@pytest.mark.long
async def test_deleted_disks_fill_the_pool_until_they_are_removed_and_a_customer_has_few(storage):
    await storage.add_pool(hosts=("h1",), size_bytes=35 * GIB)
    await add_plan(storage)
    acme, rebuild = {"token": await add_customer(storage, "acme", disk_gib=10)}, ("POST", "instances/web/rebuild", {})
    web = await storage.create("web", plan="pooled", owner="acme")
    for done in range(5):
        if done == 2:
            assert "20 GiB of deleted disks become free" in await storage.refused(*rebuild)
            await storage.ask("PATCH", "pools/fast", {"size_bytes": 100 * GIB})
        await storage.ask(*rebuild, **acme)
        await in_trash(storage, done + 1)
    assert "50 GiB in all were deleted or reinstalled" in await storage.refused(*rebuild, **acme)
    assert (await storage.ask("GET", "pools/fast"))["free_bytes"] == 40 * GIB

    await let_trash_be_emptied(storage)
    await in_trash(storage, 0)
    assert (await storage.ask("GET", "pools/fast"))["free_bytes"] == 90 * GIB
    await storage.ask(*rebuild, **acme)
    await storage.becomes(web, "running")


@pytest.mark.long
async def test_a_disk_that_is_undeleted_too_late_fails_and_costs_nothing(storage, monkeypatch):
    async def lose_status(*_):
        pass

    await storage.add_pool(hosts=("h1",))
    await storage.ask("POST", "volumes", {"name": "data", "size_bytes": GIB})
    await becomes(storage, "data", "detached")
    await storage.ask("DELETE", "volumes/data")
    [disk] = await in_trash(storage)
    monkeypatch.setattr(reconciler, "record_pool_status", lose_status)
    await let_trash_be_emptied(storage)

    async def is_removed():
        return not storage.ceph.state.images

    await until(is_removed)
    volume = await storage.ask("POST", f"deleted-disks/{disk['disk_id']}/undelete", {"name": "late"})
    assert "had already removed this disk" in (await becomes(storage, "late", "failed"))["message"]
    assert "is lost" in await storage.refused("POST", "volumes/late/grow", {"size_bytes": 2 * GIB})
    assert not await storage.database.query("SELECT FROM intervals WHERE resource_id = $1", volume["volume_id"])
    await storage.ask("DELETE", "volumes/late")

    async def is_forgotten():
        return await pool_disks.get(storage.database, disk["disk_id"]) is None

    await until(is_forgotten)


@pytest.mark.long
async def test_a_fence_frees_a_detaching_volume_and_an_attached_one_follows_its_instance(storage):
    await storage.add_pool(hosts=("h1", "h2"))
    web = await storage.create("web", pool="fast", node_id="h1")
    for name in ("stays", "leaves"):
        await storage.ask("POST", "volumes", {"name": name, "size_bytes": GIB, "instance": "web"})
        await becomes(storage, name, "attached")
    await storage.kill("h1")
    assert (await storage.ask("POST", "volumes/leaves/detach"))["state"] == "detaching"

    storage.pass_time(60)
    await storage.ask("POST", "capacity/h1/lost", {"why": "fire"})
    await becomes(storage, "leaves", "detached")

    async def runs_elsewhere():
        found = await storage.get(web)
        return (found["node_id"], found["state"]) == ("h2", "running") and found

    web = await until(runs_elsewhere)
    stays = await becomes(storage, "stays", "attached")
    assert storage.write(web, b"line", volume_id=stays["volume_id"]) == "acknowledged"
    await storage.ask("POST", "volumes/leaves/attach", {"instance": "web"})
    await becomes(storage, "leaves", "attached")


async def charged(storage, resource_id):
    """Return who pays for the volumes of a resource, their item in the ledger, and their price."""
    tariff, at_ms = await catalog.tariff(storage.database), await controller_runs.now_ms(storage.database) + 1000
    lasting = (await intervals.open_of(storage.database, [resource_id]))[resource_id]
    [interval] = [one for one in lasting if one.meter.kind == "volume"]
    charge = charges.charge_of(interval, charges.day_at(at_ms), tariff.rate(interval.meter, at_ms=at_ms))
    return charge.owner, charge.item, charge.price / 1e6


async def test_a_pool_s_own_price_is_quoted_and_billed_without_its_name(storage):
    await storage.add_pool(hosts=("h1",))
    await add_plan(storage)
    acme = {"token": await add_customer(storage, "acme", disk_gib=99)}
    web = await storage.create("web", pool="fast", owner="acme", volumes=[GIB])
    data = await storage.ask("POST", "volumes", {"name": "data", "size_bytes": GIB}, **acme)
    assert "slow" in await storage.refused("PATCH", "prices", {"pool_volume_gib": {"slow": "1"}})
    await storage.ask("PATCH", "prices", {"volume_gib": "0.04", "pool_volume_gib": {"fast": "0.25"}})

    new = [("quotes/volume", query) for query in ({}, {"plan": "pooled"}, {"name": "data"}, {"instance_id": "web"})]
    for path, query in (*new, ("quotes/order", {"plan": "pooled", "volumes": GIB}), ("instances/web/quote", {})):
        lines = (await storage.ask("GET", path, **acme, **query))["lines"]
        assert [(one["item"], one["price"]) for one in lines if one["kind"] == "volume"] == [("", "0.25")], path
    assert (await storage.ask("GET", "plans/pooled", **acme))["volume_gib"] == "0.25"
    assert (await storage.ask("GET", "prices", **acme))["pool_volume_gib"] == {}
    resources = (web["instance_id"], data["volume_id"])
    assert [await charged(storage, one) for one in resources] == [("acme", "", 0.25)] * 2

    await storage.database.query("UPDATE intervals SET item = '' WHERE kind = 'volume'")  # as 0.4.0 wrote them
    [migration] = (files("bettercompute.store") / "migrations").glob("*_volume_prices.expand.sql")
    await storage.database.query(migration.read_text())
    assert [await charged(storage, one) for one in resources] == [("acme", "", 0.25)] * 2

    await storage.ask("PATCH", "prices", {"pool_volume_gib": {"fast": None}})
    assert await charged(storage, data["volume_id"]) == ("acme", "", 0.04)


async def test_a_detached_volume_goes_to_another_customer_with_its_data_and_its_bill(storage):
    await storage.add_pool(hosts=("h1",))
    await add_plan(storage)
    await storage.ask("PATCH", "prices", {"volume_gib": "1"})
    acme = {"token": await add_customer(storage, "acme", disk_gib=99)}
    await add_customer(storage, "zeta", disk_gib=10)
    web = await storage.create("web", pool="fast", owner="acme")
    db = await storage.create("db", pool="fast", owner="zeta", disk_bytes=10 * GIB)
    await storage.ask("POST", "volumes", {"name": "data", "size_bytes": GIB, "instance": "web", "title": "Private"})
    volume_id = (await becomes(storage, "data", "attached"))["volume_id"]
    storage.write(web, b"kept", volume_id=volume_id)

    transfer = ("POST", f"volumes/{volume_id}/transfer")
    assert "is attached to web" in await storage.refused(*transfer, {"owner": "zeta"})
    await storage.ask("POST", "volumes/data/detach")
    await becomes(storage, "data", "detached")
    assert await storage.refused(*transfer, {"owner": "zeta"}, **acme)
    assert "has no account" in await storage.refused(*transfer, {"owner": "zetta"})
    assert "quota disk" in await storage.refused(*transfer, {"owner": "zeta"})
    given = await storage.ask(*transfer, {"owner": "zeta", "over_quota": True})
    assert (given["owner"], given["title"], given["instance_name"]) == ("zeta", "", None)
    assert await charged(storage, volume_id) == ("zeta", "", 1)
    assert (await storage.ask("GET", "customers/zeta"))["held"]["disk_bytes"] == 11 * GIB
    assert "no volume" in await storage.refused("GET", f"volumes/{volume_id}", **acme)

    await storage.ask("POST", "volumes", {"name": "data", "size_bytes": GIB}, **acme)
    assert "already" in await storage.refused(*transfer, {"owner": "acme"})
    await storage.ask("POST", f"volumes/{volume_id}/attach", {"instance": "db"})
    await becomes(storage, volume_id, "attached")
    assert b"kept" in storage.content(db, volume_id=volume_id)


async def test_doctor_names_a_deleted_disk_that_stays_in_ceph(storage):
    await storage.add_pool()
    await storage.ask("POST", "customers", {"name": "acme"})
    await storage.create("web", pool="fast", node_id="h1", owner="acme")
    await storage.ask("DELETE", "instances/web")
    [deleted] = await in_trash(storage)
    assert (await finding(storage, "pools.space"))["level"] == "ok"
    await storage.database.query("UPDATE pool_disks SET deleted_at = deleted_at - interval '27 hours'")
    found = await finding(storage, "pools.space")
    assert (found["level"], f"rbd children --all fast/bc-{deleted['disk_id']}" in str(found)) == ("warning", True)
    await let_trash_be_emptied(storage)

    async def is_gone():
        return (await finding(storage, "pools.space"))["level"] == "ok"

    await until(is_gone)
