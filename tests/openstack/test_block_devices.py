"""The disks of an order: what the host gets, what is counted and billed, and what stays."""

import pytest

from bettercompute.daemon.instances import checks
from bettercompute.openstack import pins
from bettercompute.openstack.cloud import GIB
from bettercompute.openstack.images import image_id
from bettercompute.store import instances, intervals, volumes
from bettercompute.vms import entries
from tests.instances import played_pool
from tests.instances.shop import SMALL
from tests.openstack.customer import order
from tests.openstack.pooled import create, let_agent_work, let_hosts_work, pool, shown, statuses

__all__ = ["pool"]

pytestmark = pytest.mark.usefixtures("pool")

DEMO, PLAN_GIB = image_id("demo"), 10


def device(source, uuid=None, size=None, *, index=0, ends=False, **fields):
    kinds = {"source_type": source, "destination_type": "volume", "uuid": uuid, "volume_size": size}
    return kinds | {"boot_index": index, "delete_on_termination": ends} | fields


def disks(*devices, flavor="pooled", image=""):
    return {"flavorRef": flavor, "imageRef": image, "block_device_mapping_v2": devices}


async def settle(shop):
    for _ in range(2):  # a host first reports that it has filled the disks
        await let_agent_work(shop)
        await let_hosts_work(shop)


async def order_spec(cloud, *devices, **options):
    """Return the first spec of a new server."""
    key = await cloud.create(runs=False, **disks(*devices, **options))
    return (await instances.get(cloud.shop.database, key)).entry


async def delete(cloud, spec):
    await cloud.ask("DELETE", f"compute/servers/{spec.instance_id}")
    await settle(cloud.shop)


async def counted_and_billed(shop, *keys):
    """Return the GiB that the quota counts, and those that these resources pay for as volumes."""
    await settle(shop)
    meters = [one.meter for its in (await intervals.open_of(shop.database, keys)).values() for one in its]
    used = (await shop.ask("GET", "customers/acme"))["held"]
    return used["disk_bytes"] / GIB, sum(one.size for one in meters if one.kind == "volume") / GIB


@pytest.mark.parametrize(("destination", "more"), [("volume", -2), ("volume", 5), ("local", 5)])
async def test_a_root_disk_has_its_size_and_pays_for_what_its_plan_lacks(cloud, shop, destination, more):
    root = device("image", DEMO, PLAN_GIB + more, ends=True, destination_type=destination)
    spec = await order_spec(cloud, root, device("blank", size=1, ends=True), flavor="small")
    assert spec.root_disk_bytes == (PLAN_GIB + more) * GIB
    assert await counted_and_billed(shop, spec.instance_id) == (PLAN_GIB + more + 1, max(more, 0) + 1)
    await shop.ask("POST", "plans", SMALL | {"name": "roomy", "disk_bytes": (PLAN_GIB + 3) * GIB})
    await shop.ask("PATCH", "customers/acme", {"plans": ["roomy"]})
    await cloud.act(spec.instance_id, "resize", {"flavorRef": "roomy"})
    size = PLAN_GIB + (more if destination == "volume" else max(more, 3))
    assert await counted_and_billed(shop, spec.instance_id) == (size + 1, max(more - 3, 0) + 1)


async def test_a_server_that_boots_from_a_volume_is_resized_and_back_with_the_same_disk(cloud, shop):
    await shop.ask("POST", "plans", SMALL | {"name": "roomy", "disk_bytes": 2 * PLAN_GIB * GIB})
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "roomy"]})
    key = await cloud.create(**disks(device("image", DEMO, PLAN_GIB, ends=True), flavor="small"))
    for flavor in ("roomy", "small"):
        await cloud.act(key, "resize", {"flavorRef": flavor, "OS-DCF:diskConfig": "AUTO"})
        assert await counted_and_billed(shop, key) == (PLAN_GIB, 0)


async def test_an_image_stays_while_a_volume_waits_for_its_content(cloud, shop):
    await shop.allow(backups=1)
    await cloud.act(await cloud.create(), "createImage", {"name": "golden"})
    await shop.work()
    [image] = (await cloud.ask("GET", "image/images", name="golden"))["images"]
    volume, path = await create(cloud, size=PLAN_GIB, imageRef=image["id"]), f"image/images/{image['id']}"
    assert (await cloud.refused("DELETE", path)).startswith(f"409 volume {volume} gets its content from this image")
    await cloud.ask("DELETE", f"volume/volumes/{volume}")
    await cloud.ask("DELETE", path)


async def test_a_boot_volume_grows_is_rebuilt_and_boots_the_next_server_with_its_data(cloud, shop):
    first = await order_spec(cloud, device("image", DEMO, 12))
    key, server = first.pool.boot_volume_id, first.instance_id
    assert not first.pool.disks[0].filled
    assert await counted_and_billed(shop, key, server) == (12, 12)
    assert (await cloud.server(server))["os-extended-volumes:volumes_attached"] == [{"id": key}]
    assert "boots from this" in await cloud.refused("DELETE", f"compute/servers/{server}/os-volume_attachments/{key}")
    await cloud.ask("POST", f"volume/volumes/{key}/action", {"os-extend": {"new_size": 13}})
    assert (await cloud.server(server))["status"] == "ACTIVE"
    assert await statuses(cloud, key) == ("extending", "extending", "in-use")
    await shop.ask("POST", f"instances/{server}/rebuild", {}, who="acme")
    assert await counted_and_billed(shop, key, server) == (13, 13)
    larger = {"plan": "none", "disk_bytes": 20 * GIB, "restart": True}
    assert "volumes grow" in await shop.refused("PATCH", f"instances/{server}", larger)
    await shop.ask("PATCH", f"instances/{server}", {"licences": ["panel"]})
    [rebuilt] = (await instances.get(shop.database, server)).entry.pool.disks
    await delete(cloud, first)
    assert await shown(cloud, key, "status", "bootable") == ("available", "true")

    await shop.ask("PATCH", "customers/acme", {"quotas": {"disk_bytes": 13 * GIB}})
    second = await order_spec(cloud, device("volume", key, ends=True))
    assert [(one.disk_id, one.filled) for one in second.pool.disks] == [(rebuilt.disk_id, True)]
    assert second.licences == ["panel"]
    before = await system_of(shop, second.instance_id)
    await cloud.act(second.instance_id, "rebuild", {"imageRef": DEMO})
    assert await system_of(shop, second.instance_id) == before
    assert await counted_and_billed(shop, key, second.instance_id) == (13, 13)
    await delete(cloud, second)
    assert await counted_and_billed(shop, key, second.instance_id) == (0, 0)


async def add_image(shop, name="old", **fields):
    image = {"name": name, "format": "qcow2", "sha256": "d" * 64, "url": f"http://127.0.0.1:1/{name}"}
    await shop.ask("POST", "images", image | fields)


async def keep_volume(cloud, spec):
    """Let a server boot, delete it, and return its boot volume."""
    await settle(cloud.shop)
    await delete(cloud, spec)
    return spec.pool.boot_volume_id


async def boot_again(cloud, key):
    """Return the spec of a server that boots a kept volume. Its host and a restored database accept that spec."""
    spec = await order_spec(cloud, device("volume", key))
    assert (spec.pool.boot_volume_id, spec.pool.disks[0].filled, checks.problem_of(spec)) == (key, True, "")
    entries.check_images(spec)
    await settle(cloud.shop)
    assert (await cloud.server(spec.instance_id))["status"] == "ACTIVE"
    return spec


@pytest.mark.parametrize("name_is_reused", [False, True])
async def test_a_kept_volume_boots_as_before_and_pays_its_licence_when_its_image_is_gone(cloud, shop, name_is_reused):
    await add_image(shop, firmware="uefi", licences=["panel"])
    spec = first = await order_spec(cloud, device("image", image_id("old"), PLAN_GIB))
    await shop.ask("DELETE", "images/old")
    if name_is_reused:
        await add_image(shop, sha256="e" * 64, firmware="bios", licences=["other"])
    for _ in range(2):
        spec = await boot_again(cloud, await keep_volume(cloud, spec))
        assert (spec.image, spec.licences) == (first.image, ["panel"])
        [billed] = (await intervals.open_of(shop.database, [spec.instance_id])).values()
        assert "panel" in [one.meter.item for one in billed]


@pytest.mark.parametrize("named", ["old", "demo"])
async def test_an_image_beside_a_kept_volume_does_not_change_its_firmware(cloud, shop, named):
    await add_image(shop, firmware="uefi")
    key = await keep_volume(cloud, await order_spec(cloud, device("image", image_id("old"), PLAN_GIB)))
    await shop.ask("DELETE", "images/old")
    await add_image(shop, sha256="e" * 64, firmware="bios")
    spec = await order_spec(cloud, device("volume", key), image=image_id(named))
    assert spec.image.firmware == "uefi"


async def test_a_kept_volume_from_a_customers_image_boots_when_that_and_its_base_are_gone(cloud, shop):
    await shop.allow(backups=1)
    await add_image(shop, firmware="uefi", licences=["panel"])
    await cloud.act(await cloud.create("source", imageRef=image_id("old")), "createImage", {"name": "golden"})
    await shop.work()
    [image] = (await cloud.ask("GET", "image/images", name="golden"))["images"]
    spec = await order_spec(cloud, device("image", image["id"], PLAN_GIB))
    await settle(shop)
    await cloud.ask("DELETE", f"image/images/{image['id']}")
    await shop.ask("DELETE", "images/old")
    for _ in range(2):
        key = await keep_volume(cloud, spec)
        assert await shown(cloud, key, "bootable") == ("true",)
        spec = await boot_again(cloud, key)
        assert (spec.image.firmware, spec.image.url, spec.licences) == ("uefi", "", ["panel"])
    assert "choose an image" in await shop.refused("POST", f"instances/{spec.instance_id}/rebuild", {}, who="acme")


async def test_a_transferred_volume_boots_without_access_to_its_former_owners_image(cloud, shop):
    await add_image(shop, owner="zeta", firmware="uefi")
    root = {"boot": True, "size_bytes": PLAN_GIB * GIB}
    request = {"name": "theirs", "owner": "zeta", "image": "old", "plan": "pooled", "attach": [root]}
    spec = (await instances.get(shop.database, (await shop.ask("POST", "instances", request))["instance_id"])).entry
    await settle(shop)
    await shop.ask("DELETE", "instances/theirs")
    await settle(shop)
    await shop.ask("POST", f"volumes/{spec.pool.boot_volume_id}/transfer", {"owner": "acme"})
    spec = await boot_again(cloud, spec.pool.boot_volume_id)
    assert (spec.image.firmware, spec.image.url) == ("uefi", "")


async def test_a_kept_volume_that_was_installed_from_an_iso_boots_with_its_hardware(cloud, shop):
    await add_image(shop, "installer", format="iso", os="windows")
    root = {"boot": True, "size_bytes": PLAN_GIB * GIB}
    request = {"name": "desk", "isos": ["installer"], "plan": "pooled", "attach": [root]}
    key = (await shop.ask("POST", "instances", request | {"secure_boot": False}, who="acme"))["instance_id"]
    first = (await instances.get(shop.database, key)).entry
    spec = await boot_again(cloud, await keep_volume(cloud, first))
    for field in ("image", "os", "from_iso", "tpm", "secure_boot", "dhcp", "nested", "shutdown_timeout_ms"):
        assert getattr(spec, field) == getattr(first, field), field


async def test_a_record_that_an_older_release_has_outdated_is_not_used(cloud, shop):
    key = await keep_volume(cloud, await order_spec(cloud, device("image", DEMO, PLAN_GIB)))
    await shop.database.query("UPDATE pool_disks SET system_image = 'gone'")
    assert "from no image" in await cloud.refused("POST", "compute/servers", order(**disks(device("volume", key))))


async def system_of(shop, key):
    """Return what changes if a server is reinstalled or restarted."""
    spec = (await instances.get(shop.database, key)).entry
    return spec.rebuilds, spec.boots, spec.image.name, [one.disk_id for one in spec.pool.disks]


@pytest.mark.parametrize(("source", "ends"), [("volume", False), ("image", False), ("image", True)])
async def test_a_rebuild_keeps_a_boot_volume_and_takes_no_other_image(cloud, shop, source, ends):
    other = {"name": "other", "format": "qcow2", "sha256": "d" * 64, "url": "http://127.0.0.1:1/other"}
    await shop.ask("POST", "images", other)
    origin = await create(cloud, size=PLAN_GIB, imageRef=DEMO) if source == "volume" else DEMO
    key = await cloud.create(runs=False, metadata={"old": "1"}, **disks(device(source, origin, PLAN_GIB, ends=ends)))
    await settle(shop)
    before = await system_of(shop, key)

    assert (await cloud.act(key, "rebuild", {"imageRef": DEMO}))["server"]["metadata"] == {"old": "1"}
    await cloud.act(key, "rebuild", {"imageRef": DEMO, "name": "renamed", "metadata": {"new": "2"}})
    for words, fields in {"another image": {"imageRef": image_id("other")}, "password": {"adminPass": "x" * 9}}.items():
        body = {"rebuild": {"imageRef": DEMO, "name": "refused"} | fields}
        refusal = await cloud.refused("POST", f"compute/servers/{key}/action", body)
        assert (refusal[:3], words in refusal) == ("400", True)
    server = await cloud.server(key)
    assert (server["status"], server["name"], server["metadata"]) == ("ACTIVE", "renamed", {"new": "2"})
    assert await system_of(shop, key) == before


async def test_terraform_keeps_the_boot_volume_of_a_server_that_0_5_0_has_not_marked(cloud, shop):
    async def is_erased(image, agent):
        before, body = await system_of(shop, key), {"rebuild": {"imageRef": image_id(image)}}
        await cloud.ask("POST", f"compute/servers/{key}/action", body, headers={"user-agent": agent})
        await settle(shop)
        return await system_of(shop, key) != before

    other = {"name": "other", "format": "qcow2", "sha256": "d" * 64, "url": "http://127.0.0.1:1/other"}
    await shop.ask("POST", "images", other)
    key = await cloud.create(**disks(device("image", DEMO, PLAN_GIB, ends=True), flavor="small"))
    await shop.ask("PATCH", f"instances/{key}/labels", {"remove": [pins.VOLUME_BACKED]})
    terraform = "HashiCorp Terraform/1.11.5 (+https://www.terraform.io) gophercloud/v2"
    assert not await is_erased("demo", terraform)
    # The same server may have been ordered with a local disk.
    assert await is_erased("demo", "openstacksdk/4.0")
    assert await is_erased("other", terraform)


async def test_a_restored_database_never_copies_an_image_over_a_volume_that_has_booted(cloud, shop):
    key = await create(cloud, size=10, imageRef=DEMO)
    spec = await order_spec(cloud, device("volume", key))
    assert (spec.image.name, spec.pool.disks[0].filled) == ("demo", False)
    await settle(shop)
    await delete(cloud, spec)
    records = await played_pool.records(shop)
    await shop.database.query("UPDATE pool_disks SET awaits_image = true, signed_serial = 1")
    await volumes.require_scan_of_all_pools(shop.database)
    await played_pool.adopt(shop, records)
    assert (await order_spec(cloud, device("volume", key))).pool.disks[0].filled


async def test_the_first_spec_has_all_volumes_in_order_and_only_marked_ones_end_with_it(cloud, shop):
    devices = (
        device("blank", size=2, ends=True),
        device("volume", await create(cloud), index=-1),
        device("blank", size=3),
    )
    spec = await order_spec(cloud, *devices, image=DEMO)
    assert [one.size_bytes // GIB for one in spec.volumes] == [2, 1, 3]
    assert (await cloud.server(spec.instance_id))["status"] == "BUILD"
    keys = [spec.instance_id, *(one.volume_id for one in spec.volumes)]
    assert await counted_and_billed(shop, *keys) == (PLAN_GIB + 6, 6)
    await delete(cloud, spec)
    assert await counted_and_billed(shop, *keys) == (4, 4)


async def test_a_refused_order_leaves_nothing(cloud, shop):
    root, empty, unbooted = device("image", DEMO, 10), await create(cloud), await create(cloud, size=10, imageRef=DEMO)
    foreign = (await shop.ask("POST", "volumes", {"name": "data", "owner": "zeta", "size_bytes": GIB}))["volume_id"]
    await shop.ask("PATCH", "customers/acme", {"quotas": {"disk_bytes": 100 * GIB}})
    for words, fields in {
        "quota": disks(root, device("blank", size=1), device("blank", size=5000)),
        "has local disks": disks(root, flavor="small"),
        "there is no volume": disks(root, device("volume", foreign, index=1)),
        "twice": disks(root, *[device("volume", empty, index=-1)] * 2),
        "only at its first boot": disks(root, device("volume", unbooted, index=1)),
        "from no image": disks(device("volume", empty)),
        "extend it first": disks(device("volume", unbooted, 11)),
        "a second boot device": disks(root, device("volume", empty)),
        "needs a size": disks(device("image", DEMO)),
        "swap disks": disks(root, device("blank", size=1, destination_type="local")),
        "snapshots of volumes": disks(root, device("snapshot", DEMO, 1)),
        "disk_bus": disks(root | {"disk_bus": "ide"}),
    }.items():
        assert words in await cloud.refused("POST", "compute/servers", order(**fields))
    for boot in (True, False):
        native = {"name": "web", "plan": "pooled", "image": "demo", "attach": [{"volume": foreign, "boot": boot}]}
        assert "no volume" in await shop.refused("POST", "instances", native, who="acme")
    assert await cloud.ask("GET", "compute/servers") == {"servers": []}
    assert await counted_and_billed(shop, empty, unbooted) == (11, 11)
