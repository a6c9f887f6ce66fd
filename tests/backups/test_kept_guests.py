"""An imported guest keeps its devices through backups, restores and recoveries. The test plays the hosts."""

import base64
import json

import pytest

from bettercompute.protocol import capabilities, messages
from bettercompute.store import instances, nodes
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.guest import kept_devices
from tests.instances.reporting_plane import status
from tests.instances.shop import CLAIMS, GIB, api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.streaming_site import STORE
from tests.kept_samples import SEED, proxmox, with_two_nics
from tests.unit.cli import ssh_key_samples

# ruff: noqa: F811 - fixtures

UUID, MAC, ADDRESS = "3f2b8c1e-7a45-4d09-9c6e-5b1d2e8f0a73", "bc:24:11:2a:3b:4c", "203.0.113.11"
DEVICES = proxmox("pc", drives=["scsi0"])
TWO_NICS = {"devices": kept_devices.as_request(with_two_nics()), "join": ["backend=10.0.0.5"]}
[PRIVATE_NIC] = with_two_nics().further_nics


async def imported(shop, *, seed=SEED, **fields):
    """Return the spec of `shop`, which runs and has the backup `nightly`."""
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.8/29"]})
    source = {"source_uuid": UUID, "source_disk_bytes": 10 * GIB, "mac_address": MAC, "addresses": [ADDRESS]}
    source |= {"devices": kept_devices.as_request(DEVICES), "name": "shop", "owner": "acme", "node_id": "h1"}
    files = seed and {path: base64.b64encode(content).decode() for path, content in seed.items()}
    made = await shop.ask("POST", "imports", source | {"seed": files} | fields)
    await shop.obeys("h1")
    await shop.ask("POST", f"imports/{made['instance_id']}/finish")
    await shop.obeys("h1")
    stream = shop.stream

    async def stream_with_seed(backup_id):
        manifest = messages.BackupManifest.FromString((await stream(backup_id)).manifest)
        shop.shelf.files[STORE.part_name(backup_id, 1, 0)] = b"x"
        manifest.files.add(format=backup_chains.SEED, size_bytes=1, sha256=bytes(32))
        return backup_chains.result_of(manifest)

    shop.stream = stream_with_seed if seed else stream
    await shop.ask("POST", "instances/shop/backup", {"name": "nightly", "over_quota": True})
    await shop.work()
    return await entry_of(shop, "shop")


async def entry_of(shop, name):
    return (await instances.get(shop.database, (await shop.ask("GET", f"instances/{name}"))["instance_id"])).entry


async def restored(shop, name, **fields):
    await shop.ask("POST", "instances", {"name": name, "owner": "acme", "image": "nightly", **fields})
    return await entry_of(shop, name)


def identity(entry):
    return entry.machine_uuid, entry.networks[0].mac_address, entry.kept_devices.seed


async def test_it_shows_its_devices_and_takes_a_password(shop):
    await imported(shop)
    shown = (await shop.ask("GET", "instances/shop", who="acme"))["kept_devices"]
    assert shown == "pc, BIOS, virtio NIC at 00:12.0, 1 virtio-scsi disk, its own cloud-init drive"
    await shop.ask("POST", "instances/shop/password", {})
    assert (await entry_of(shop, "shop")).password_ref


async def test_without_a_drive_the_agent_sets_a_password_except_in_a_rescue_system(shop):
    await imported(shop, seed=None)
    assert (await shop.ask("POST", "instances/shop/password", {}))["password_by_agent"]
    await shop.ask("POST", "instances/shop/rescue", {"image": "demo"})
    await shop.ask("POST", "instances/shop/password", {})


async def test_a_clone_has_the_devices_and_an_identity_of_its_own(shop):
    await imported(shop)
    clone = await restored(shop, "clone")
    assert (clone.kept_devices.disks, clone.kept_devices.seed, clone.machine_uuid) == (DEVICES.disks, "", "")
    assert (clone.networks[0].mac_address != MAC, list(clone.volumes)) == (True, [])


@pytest.mark.parametrize(
    ("fields", "seed", "is_readdressed"),
    [({"addresses": [ADDRESS]}, "kept", False), ({}, "kept", True), ({"ssh_keys": [ssh_key_samples.KEY]}, "", False)],
)
async def test_a_deleted_instance_comes_back_as_the_same_machine(shop, fields, seed, is_readdressed):
    await imported(shop)
    await shop.ask("DELETE", "instances/shop")
    await shop.obeys("h1")
    again = await restored(shop, "shop", **fields)
    assert (identity(again), bool(again.addresses_changed_at_ms)) == ((UUID, MAC, seed), is_readdressed)


async def test_a_scan_finds_the_devices_after_the_database_has_lost_the_instance(shop):
    put_back = await shop.copy_database()
    before = await imported(shop)
    [manifest] = (json.loads(content) for name, content in shop.shelf.files.items() if name.endswith(".json"))
    assert manifest["version"] == 4
    await put_back()
    assert (await shop.scan()).adopted == ["nightly"]
    await shop.obeys()
    await shop.excuse_silent_hosts()
    again = await restored(shop, "shop")
    assert (identity(again), again.kept_devices) == (identity(before), before.kept_devices)


async def test_a_rebuild_drops_the_devices_and_a_backup_brings_them_back(shop):
    before = await imported(shop)
    await shop.signs("h1", status(before, before.state, made=True, machine_type="pc-i440fx-7.2"), at_ms=shop.now_ms)
    assert (await entry_of(shop, "shop")).machine_type == "pc-i440fx-7.2"
    await shop.ask("POST", "instances/shop/rebuild", {"image": "demo"})
    await shop.obeys("h1")
    rebuilt = await entry_of(shop, "shop")
    assert (rebuilt.HasField("kept_devices"), rebuilt.machine_type, identity(rebuilt)) == (False, "", (UUID, MAC, ""))
    assert not await shop.database.query("SELECT FROM secrets WHERE position($1 IN name) > 0", before.instance_id)
    await shop.ask("POST", "instances/shop/rebuild", {"image": "nightly"})
    assert (await entry_of(shop, "shop")).kept_devices == before.kept_devices


async def test_a_cancelled_rebuild_has_lost_nothing(shop):
    before = await imported(shop)
    await shop.ask("POST", "instances/shop/rebuild", {"image": "demo"})
    failed = status(await entry_of(shop, "shop"), messages.INSTANCE_STATE_FAILED, made=True, reason="download-failed")
    await shop.signs("h1", failed, at_ms=shop.now_ms)
    await shop.ask("POST", "instances/shop/rebuild/cancel")
    after = await entry_of(shop, "shop")
    assert (after.kept_devices, after.kept_seed_ref) == (before.kept_devices, before.kept_seed_ref)
    assert await shop.database.query("SELECT FROM secrets WHERE position($1 IN name) > 0", before.instance_id)


async def test_a_recovery_at_another_address_keeps_the_machine(shop):
    before = await imported(shop)
    async with shop.database.transaction() as transaction:
        wanted = capabilities.labels([capabilities.INSTANCE_SHUTDOWN])
        await nodes.change_labels(transaction, node_id="h2", source=nodes.SYSTEM, wanted=wanted)
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h1'")
    answer = await shop.ask("POST", "instances/shop/repair", {})
    after, old = await entry_of(shop, "shop"), await entry_of(shop, "shop-old")
    assert (identity(after), after.addresses_changed_at_ms) == (identity(before), after.changed_at_ms)
    assert after.kept_devices == old.kept_devices == before.kept_devices
    assert "host keys" not in json.dumps(answer)


async def test_a_host_with_an_older_bcd_gets_neither_the_guest_nor_its_backup(shop):
    await imported(shop)
    await shop.order("other", node_id="h2")
    async with shop.database.transaction() as transaction:
        removed = list(capabilities.labels([capabilities.INSTANCE_KEPT_DEVICES]))
        await nodes.change_labels(transaction, node_id="h2", source=nodes.SYSTEM, wanted={}, removed=removed)
    clone = {"name": "clone", "owner": "acme", "image": "nightly", "node_id": "h2"}
    for path, body in (("instances/shop/move", {}), ("instances", clone)):
        assert capabilities.INSTANCE_KEPT_DEVICES in await shop.refused("POST", path, body)
    assert "has only virtio devices" in await shop.refused("POST", "instances/other/rebuild", {"image": "nightly"})


async def test_a_boot_order_outlasts_a_restore_and_needs_a_new_host(shop):
    async with shop.database.transaction() as transaction:
        wanted = capabilities.labels([*CLAIMS, capabilities.INSTANCE_BOOT_ORDER])
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=wanted)
    devices = proxmox("pc")
    devices.disks[1].boot_order = 2
    two_disks = {"devices": kept_devices.as_request(devices), "volumes": [GIB]}
    stream = shop.stream

    async def stream_with_volume(backup_id):
        return await stream(backup_id, [(await entry_of(shop, "shop")).volumes[0].volume_id])

    shop.stream = stream_with_volume
    await imported(shop, seed=None, **two_disks)
    [manifest] = (json.loads(content) for name, content in shop.shelf.files.items() if name.endswith(".json"))
    assert manifest["version"] == 7

    twin = {"name": "twin", "source_uuid": UUID[:-1] + "4", "source_disk_bytes": GIB, **two_disks}
    clone = {"name": "clone", "owner": "acme", "image": "nightly"}
    for path, body in (("imports", twin), ("instances/shop/move", {"live": False}), ("instances", clone)):
        assert capabilities.INSTANCE_BOOT_ORDER in await shop.refused("POST", path, body | {"node_id": "h2"})
    again = await restored(shop, "clone")
    places = {disk.volume_id: disk.boot_order for disk in again.kept_devices.disks}
    assert places == {"": 0, again.volumes[0].volume_id: 2}


async def with_backend(shop):
    """Add a private network, and make h2 a host of release 0.4.0."""
    network = {"name": "backend", "owner": "acme", "range": "10.0.0.0/24", "over_quota": True}
    await shop.ask("POST", "private-networks", network)
    for node_id, more in (("h1", [capabilities.INSTANCE_KEPT_MACHINES]), ("h2", [])):
        wanted = capabilities.labels([*CLAIMS, capabilities.INSTANCE_PRIVATE_NETWORKS, *more])
        async with shop.database.transaction() as transaction:
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)


def machine_of(entry):
    return entry.machine_type, [card.mac_address for card in entry.private_cards]


async def test_a_further_nic_and_the_version_outlast_a_leave_and_a_restore(shop):
    await with_backend(shop)
    kept = ("pc-q35-6.0", [PRIVATE_NIC.mac_address])
    assert machine_of(await imported(shop, **TWO_NICS)) == kept
    shown = (await shop.ask("GET", "instances/shop"))["kept_devices"]
    assert shown.startswith("q35 6.0, BIOS, virtio NIC at 06:13.0, e1000 NIC at 06:12.0 in backend,")
    [manifest] = (json.loads(content) for name, content in shop.shelf.files.items() if name.endswith(".json"))
    assert manifest["version"] == 6

    for verb in ("leave", "join"):
        await shop.ask("PATCH", "instances/shop", {verb: ["backend"], "restart": True})
        await shop.obeys("h1")
    assert machine_of(await entry_of(shop, "shop")) == kept
    assert machine_of(await restored(shop, "clone", join=["backend"])) == ("pc-q35-6.0", [""])
    await shop.ask("DELETE", "instances/shop")
    await shop.obeys("h1")
    assert machine_of(await restored(shop, "shop", join=["backend"])) == kept


async def test_a_kept_mac_address_is_unique_in_its_network_and_needs_a_new_host(shop):
    await with_backend(shop)
    await imported(shop, **TWO_NICS)
    twin = {"name": "twin", "owner": "acme", "source_uuid": UUID[:-1] + "4", "source_disk_bytes": GIB}
    twin |= TWO_NICS | {"join": ["backend"]}
    assert f"shop has the MAC address {PRIVATE_NIC.mac_address}" in await shop.refused("POST", "imports", twin)
    await shop.ask("POST", "instances/shop/rebuild", {"image": "demo"})
    await shop.obeys("h1")
    for path, body in (("imports", twin), ("instances/shop/move", {"live": False})):
        assert capabilities.INSTANCE_KEPT_MACHINES in await shop.refused("POST", path, body | {"node_id": "h2"})


async def test_an_import_that_0_4_0_has_begun_goes_on_without_a_version(shop):
    source = {"name": "shop", "source_uuid": UUID, "source_disk_bytes": GIB}
    devices = kept_devices.as_request(DEVICES)
    await shop.ask("POST", "imports", source | {"devices": devices})
    assert (await shop.ask("POST", "imports", source | {"devices": devices | {"machine_version": "5.1"}}))["existed"]
