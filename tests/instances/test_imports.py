"""The control plane's side of an import, through the API. The test plays the hosts."""

import base64
import json

import pytest

from bettercompute.client import ApiError, AsyncClient
from bettercompute.models.imports import ImportRequest
from bettercompute.models.instances import InstanceRequest
from bettercompute.protocol import capabilities, messages
from bettercompute.services.doctor.capacity import check_imports
from bettercompute.services.doctor.finding import Level
from bettercompute.services.secrets.references import STORED_SCHEME
from bettercompute.store import instances, nodes
from bettercompute.vms.guest import device_layouts, hardware, kept_devices, kept_seeds
from tests.instances.made_up_hosts import host_room
from tests.instances.reporting_plane import status
from tests.instances.shop import GIB, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_restores import back_up

# ruff: noqa: F811 - fixtures

UUID, MAC = "3f2b8c1e-7a45-4d09-9c6e-5b1d2e8f0a73", "bc:24:11:2a:3b:4c"
OWN, FURTHER = "203.0.113.10", "203.0.113.21"


def devices(chipset="pc"):
    drives = {"scsi0": "", "scsi1": ""}
    return kept_devices.as_request(
        device_layouts.build_proxmox_devices(chipset=chipset, nic_model="virtio", drives=drives)
    )


def seed(password):
    return {"meta-data": "", "user-data": base64.b64encode(password).decode()}


SOURCE = {"source_uuid": UUID, "source_disk_bytes": 8 * GIB, "mac_address": MAC, "volumes": [GIB], "firmware": "uefi"}
SOURCE |= {"addresses": [OWN, FURTHER], "devices": devices(), "seed": seed(b"first")}
REQUEST = {"name": "old", "owner": "acme", "plan": "small", "node_id": "h1", **SOURCE}


@pytest.fixture(autouse=True)
async def old_segment(shop):
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.0/24"]})
    await shop.allow(floating=2, backups=1)
    wanted = capabilities.labels([capabilities.INSTANCE_ADDRESSES, capabilities.INSTANCE_NULL_ROUTES])
    removed = list(capabilities.labels([capabilities.INSTANCE_IMPORT]))
    async with shop.database.transaction() as transaction:
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=wanted)
        await nodes.change_labels(transaction, node_id="h2", source=nodes.SYSTEM, wanted={}, removed=removed)


async def begin(shop, **fields):
    """Return the spec of an import whose host has made the disks."""
    begun = await shop.ask("POST", "imports", REQUEST | fields)
    await shop.obeys("h1")
    return await entry_of(shop, begun["instance_id"])


async def entry_of(shop, instance_id):
    return (await instances.get(shop.database, instance_id)).entry


async def billed(shop):
    rows = await shop.database.query("SELECT name, kind FROM intervals WHERE until IS NULL ORDER BY name, kind")
    return [f"{name} {kind}" for name, kind in rows]


async def events(shop, kind):
    return [json.loads(row["payload"]) for row in await shop.events(kind)]


async def test_doctor_names_a_switch_until_it_ends_and_a_vm_that_arrives_stopped_is_billed(shop):
    await begin(shop)
    await shop.refused("POST", "imports/old/switch", {"under_way": True}, who="acme")
    await shop.ask("POST", "imports/old/switch", {"under_way": True})
    finding = await shop.doctor(check_imports)
    assert (finding.level, [one.about for one in finding.nodes]) == (Level.WARNING, ["old"])
    await shop.turn_to(at(1, 1))
    await shop.ask("POST", "imports/old/finish", {"start": False})
    await shop.obeys("h1")
    assert (await shop.doctor(check_imports)).level is Level.FAILED
    assert (await shop.ask("POST", "imports/old/switch", {"under_way": False}))["state"] == "stopped"
    assert (await shop.doctor(check_imports)).level is Level.OK
    assert await billed(shop) == ["old address", "old instance", "old volume", "old-2 address"]


@pytest.mark.parametrize(
    "suspension",
    [
        ("POST", "customers/acme/suspend"),
        ("PATCH", "customers/acme", {"spending_limit": "0", "suspend_at_limit": True}),
    ],
    ids=["by staff", "by the spending limit"],
)
async def test_no_source_goes_down_for_a_customer_who_was_suspended_during_the_copy(shop, suspension):
    await begin(shop)
    await shop.ask(*suspension)
    assert "acme is suspended" in await shop.refused("POST", "imports/old/switch", {"under_way": True})
    await shop.ask("POST", "imports/old/switch", {"under_way": False})


async def test_an_order_includes_the_licences_that_its_import_named_and_no_later_one(shop):
    await begin(shop, reference="vps-1", licences=["windows"])
    await shop.ask("POST", "imports/old/finish")
    await shop.obeys("h1")
    vm = await shop.ask("PATCH", "instances/old", {"licences": ["windows", "plesk"], "shop_billed": True})
    assert (vm["licences"], vm["sold_licences"]) == (["windows", "plesk"], ["windows"])


async def test_a_thin_host_takes_an_import_only_if_its_data_fits(shop):
    (room := host_room(disk_gib=100)).disk_free_bytes = 27 * GIB
    await shop.signs("h1", at_ms=shop.now_ms, room=room, knows_assignments=True)
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h1"], "disk_factor": 2})
    assert "no-space" in await shop.refused("POST", "imports", REQUEST | {"source_data_bytes": 8 * GIB})
    assert "no-space" in await shop.refused("POST", "imports", REQUEST | {"source_disk_bytes": 10 * GIB})
    assert (await shop.send("POST", "imports", REQUEST | {"source_data_bytes": -1})).status_code == 422
    assert (await shop.ask("POST", "imports", REQUEST | {"source_data_bytes": 7 * GIB}))["node_id"] == "h1"


async def test_an_import_begins_resumes_and_finishes_once_with_a_token_that_has_no_login(shop):
    await shop.add_token("mover", login="none")

    async def post(path, body=None):
        return await shop.ask("POST", path, body, who="mover")

    async def operation(instance):
        return (await shop.ask("GET", f"operations/{instance['operation_id']}"))["state"]

    assert (await post("imports", REQUEST | {"dry_run": True}))["addresses"] == [OWN]
    assert (await shop.ask("GET", "instances"))["items"] == (await shop.ask("GET", "addresses"))["items"] == []

    begun = await post("imports", REQUEST)
    assert (begun["existed"], begun["imported"]) == (False, {"source_uuid": UUID, "ready": False, "finished": False})
    assert begun["disk_bytes"] == 10 * GIB
    assert begun["floating_addresses"] == [{"name": "old-2", "address": FURTHER, "nat": False, "ordered": False}]
    assert await operation(begun) == "running"
    assert "does not have its disks" in await shop.refused("POST", "imports/old/finish")
    await shop.obeys("h1")
    assert await operation(begun) == "succeeded"
    held = (await shop.ask("GET", "customers/acme"))["held"]
    assert (held["instances"], held["disk_bytes"], held["addresses"], held["floating"]) == (1, 11 * GIB, 2, 1)

    again = await post("imports", REQUEST | {"source_uuid": UUID.upper(), "seed": seed(b"second")})
    assert (again["instance_id"], again["existed"], again["imported"]["ready"]) == (begun["instance_id"], True, True)
    entry = await entry_of(shop, begun["instance_id"])
    assert (entry.machine_uuid, entry.networks[0].mac_address, entry.image.firmware) == (UUID, MAC, "uefi")
    packed = await shop.secrets.value(shop.database, name=entry.kept_seed_ref.removeprefix(STORED_SCHEME))
    assert kept_seeds.unpack(packed)["user-data"] == b"second"
    assert (await billed(shop), await events(shop, "address.moved")) == ([], [])

    finished = await post("imports/old/finish")
    assert finished["state"] == "starting"
    assert await post("imports/old/finish") == finished
    entry = await entry_of(shop, begun["instance_id"])
    await shop.signs("h1", status(entry, messages.INSTANCE_STATE_FAILED, made=True, reason="address-in-use"))
    await post("instances/old/stop")
    await shop.obeys("h1")
    assert await billed(shop) == ["old-2 address"]
    await post("instances/old/start")
    await shop.obeys("h1")
    assert await billed(shop) == ["old address", "old instance", "old volume", "old-2 address"]
    again = await post("imports", REQUEST | {"volumes": []})
    assert (again["state"], again["imported"]) == ("running", {"source_uuid": UUID, "ready": False, "finished": True})
    for kind in ("instance.import-begun", "instance.import-finished"):
        assert [(one["sourceUuid"], one["by"]) for one in await events(shop, kind)] == [(UUID, "mover")]
    assert [one["name"] for one in await events(shop, "address.moved")] == ["old-2"]

    assert "has no image" in await shop.refused("POST", "instances/old/rebuild")
    assert (await post("instances/old/rebuild", {"image": "demo"}))["image"] == "demo"


@pytest.mark.long
async def test_each_further_ip_address_becomes_a_floating_one(shop):
    await shop.ask("PATCH", "networks/public", {"add_ranges": ["2001:db8:5::/48"]})
    addresses = ["2001:db8:5::10/64", OWN, "203.0.113.11", "2001:db8:5::11", OWN]
    begun = await shop.ask("POST", "imports", REQUEST | {"addresses": addresses})
    assert begun["addresses"] == [OWN, "2001:db8:5::10"]
    listed = [(one["address"], one["instance_id"]) for one in (await shop.ask("GET", "addresses"))["items"]]
    assert sorted(listed) == [("2001:db8:5::11", begun["instance_id"]), ("203.0.113.11", begun["instance_id"])]


@pytest.mark.long
async def test_what_cannot_be_imported_is_refused_before_any_copy(shop):
    other = await entry_of(shop, await shop.order("web"))
    first = {
        "has 11 GiB, which exceeds the 10 GiB of plan small": {"source_disk_bytes": 11 * GIB},
        "already has the UUID": {"source_uuid": hardware.machine_uuid(other)},
        "already has the MAC address": {"mac_address": other.networks[0].mac_address.upper()},
        "cannot be a virtual machine's UUID": {"source_uuid": "00000000-0000-0000-0000-000000000000"},
        "unicast": {"mac_address": "01:00:5e:00:00:01"},
        "instance.import": {"node_id": "h2", "addresses": [OWN]},
        "kept only with the devices": {"devices": None},
    }
    for text, fields in first.items():
        assert text in await shop.refused("POST", "imports", REQUEST | fields)
    said = await shop.refused("POST", "imports", REQUEST | {"network": "public"})
    assert ("leave out --network" in said, "--dedicated" in said) == (True, False)
    await shop.allow(addresses=1)
    assert "the quota addresses" in await shop.refused("POST", "imports", REQUEST)
    assert "access-denied" in await shop.refused("POST", "imports", REQUEST, who="acme")
    assert "was not imported" in await shop.refused("POST", "imports/web/finish")

    await begin(shop, over_quota=True)
    repeated = {
        "in its boot disk's size": {"source_disk_bytes": 11 * GIB},
        "in its further disks": {"volumes": [2 * GIB]},
        "in its devices": {"devices": devices("q35")},
        "in its cloud-init drive": {"seed": None},
        "in its firmware and MAC address": {"firmware": "bios", "mac_address": "bc:24:11:00:00:01"},
    }
    for text, fields in repeated.items():
        assert text in await shop.refused("POST", "imports", REQUEST | fields)


CHANGEABLE = {"allow": ["tcp/22"], "reference": "ORD-7", "dhcp": False, "backup_plan": "nightly", "licences": ["plesk"]}
FIXED = {
    "name": "other",
    "owner": "zeta",
    "plan": "large",
    "vcpus": 3,
    "memory_bytes": 3 * GIB,
    "disk_bytes": 30 * GIB,
    "addresses": [OWN],
    "network": "other",
    "node_id": "h2",
    "selector": "rack=r9",
    "runtime": "other",
    "pool": "fast",
    "site": "ams",
    "spread_group": "apart",
    "title": "Shop",
    "labels": {"env": "prod"},
    "gpus": 1,
    "gpu_model": "H100",
    "join": ["backend"],
    "publish": ["tcp/22"],
    "deny_out": ["tcp/99"],
    **dict.fromkeys(("dedicated", "huge_pages", "ssh_host_only", "protected", "delete_protection", "backups"), True),
    **dict.fromkeys(("bandwidth_bits_per_second", "disk_iops", "disk_bytes_per_second", "connections"), 123_456),
    "cpu_percent": 33,
    "os": "windows",
    "timezone": "Asia/Tokyo",
    "secure_boot": True,
    "tpm": True,
    "nested": True,
    "shutdown_timeout_ms": 123_000,
}


def test_an_import_takes_what_a_create_takes():
    of_a_new_system = "image isos new_tpm ssh_keys ssh_key_names user_data password ssh_password hostname root_only"
    # A booking would start the guest at its own time, beside the source.
    lacking = InstanceRequest.model_fields.keys() - ImportRequest.model_fields.keys()
    # A shop finds an imported VM by its reference, and sets these with its next change.
    of_a_shops_order = {
        "traffic_reset_day",
        "extra_traffic_bytes",
        "extra_addresses",
        "extra_disk_bytes",
        "shop_billed",
        "included_snapshots",
        "included_backups",
    }
    from_the_source = {"boot_disk_bytes", "attach", "private_only", "for_addresses"}
    assert lacking == {*of_a_new_system.split(), "booking_id", *of_a_shops_order, *from_the_source}


async def test_a_licence_is_billed_from_the_finish_and_only_the_provider_changes_it(shop):
    await begin(shop, licences=["Windows"])
    assert await billed(shop) == []
    await shop.ask("POST", "imports/old/finish")
    await shop.obeys("h1")
    assert "old licence" in await billed(shop)
    assert "only support" in await shop.refused("PATCH", "instances/old", {"licences": []}, who="acme")
    assert "cannot name a licence" in await shop.refused("PATCH", "instances/old", {"licences": ["a b"]})
    for names in ([], ["windows", "plesk"]):
        assert (await shop.ask("PATCH", "instances/old", {"licences": names}))["licences"] == names
        assert (await billed(shop)).count("old licence") == len(names)


async def test_a_repeated_request_has_each_option_applied_or_refused(shop):
    others = {"dry_run", "over_quota", "from_source"} | SOURCE.keys() - {"addresses"}
    others |= {"generation_id", "source_nested"}  # see test_vm_hardware.py
    others |= {"freeze", "source_freezes"}  # see test_guest_agents.py
    others.add("upstream_mac")  # see test_mac_addresses.py
    others.add("source_data_bytes")  # only placement reads it
    others.add("firewalls")  # it excludes `allow`, so test_firewalls.py changes it
    assert ImportRequest.model_fields.keys() == CHANGEABLE.keys() | FIXED.keys() | others
    await shop.ask("POST", "backup-plans", {"name": "nightly"})
    await shop.ask("POST", "spread-groups", {"name": "apart", "owner": "acme"})
    await shop.ask(
        "POST", "private-networks", {"name": "backend", "owner": "acme", "range": "10.0.0.0/24", "over_quota": True}
    )
    async with shop.database.transaction() as transaction:
        wanted = capabilities.labels([capabilities.INSTANCE_DHCP])
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=wanted)
    first = await begin(shop, dhcp=True)
    for name, value in FIXED.items():
        said = await shop.refused("POST", "imports", REQUEST | {name: value})
        assert ("being imported as old with another --" in said, " and --" in said) == (True, False), said
    assert "another --address" in await shop.refused("POST", "imports", REQUEST | {"addresses": ["203.0.113.99"]})
    unchosen = {"name": "web", "dhcp": False, "addresses": [OWN]}
    await shop.ask("POST", "imports", REQUEST | unchosen | {"from_source": list(unchosen)})
    assert CHANGEABLE.items() <= (await shop.ask("POST", "imports", REQUEST | CHANGEABLE | {"dry_run": True})).items()
    assert await entry_of(shop, first.instance_id) == first

    await shop.ask("POST", "imports", REQUEST | CHANGEABLE)
    await shop.ask("POST", "imports", REQUEST)
    await shop.obeys("h1")
    assert await billed(shop) == ["backend network"]
    await shop.ask("POST", "imports/old/finish")
    [shown] = (await shop.ask("GET", "instances", reference="ORD-7"))["items"]
    assert CHANGEABLE.items() <= shown.items()
    await shop.ask("POST", "imports", REQUEST | CHANGEABLE)
    assert "already imported as old, which has another --allow" in await shop.refused(
        "POST", "imports", REQUEST | {"allow": ["tcp/80"]}
    )


async def test_an_importing_instance_takes_only_a_delete(shop):
    await shop.ask("POST", "backup-plans", {"name": "nightly"})
    entry = await begin(shop, protected=True, backup_plan="nightly")
    await shop.ask("POST", "addresses", {"name": "spare", "owner": "acme", "address": "203.0.113.30"})
    plain = ("start", "stop", "restart", "rebuild", "snapshots", "password", "backup", "move", "repair")
    requests = [
        *(("POST", f"instances/old/{verb}", {}) for verb in plain),
        ("POST", "instances/old/move", {"live": True}),
        ("POST", "instances/old/rescue", {"image": "demo"}),
        ("POST", "instances/old/transfer", {"owner": "zeta"}),
        ("PATCH", "instances/old", {"allow": ["tcp/22"]}),
        ("POST", "addresses/spare/assign", {"instance": "old"}),
        ("DELETE", "addresses/old-2", None),
    ]
    for request in requests:
        assert "old is being imported" in await shop.refused(*request), request
    assert [one["name"] for one in (await shop.ask("GET", "instances", who="acme", state="importing"))["items"]] == [
        "old"
    ]
    assert "until support has finished" in await shop.refused("DELETE", "instances/old", who="acme")

    blocked = await shop.ask("POST", "address-blocks", {"address": OWN, "reason": "flood"})
    assert "being imported" in blocked["message"]
    [staying] = (await shop.ask("POST", "capacity/drain", {"node_id": "h1"}))["instances"]
    assert (staying["node_id"], staying["reason"]) == (None, "it is being imported: finish that, or delete it")
    assert "no import" in (await shop.doctor(check_imports)).sentence
    await shop.turn_to(at(9))
    await shop.work()
    assert [one.about for one in (await shop.doctor(check_imports)).nodes] == ["old"]
    await shop.ask("POST", "customers/acme/suspend", {"why": "unpaid"})
    await shop.close_days()
    assert "acme is suspended" in await shop.refused("POST", "imports", REQUEST)
    assert "acme is suspended" in await shop.refused("POST", "imports/old/finish")
    shown = await shop.ask("GET", "instances/old")
    assert (shown["workflow"], shown["backup_overdue"], shown["backup_problem"]) == (None, False, "")
    assert await entry_of(shop, entry.instance_id) == entry

    await shop.ask("DELETE", "instances/old")
    assert [one["name"] for one in (await shop.ask("GET", "addresses"))["items"]] == ["spare"]
    assert "wait until its host has deleted it" in await shop.refused("POST", "imports", REQUEST)
    await shop.obeys("h1")
    await shop.ask("POST", "customers/acme/resume", {})
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h1"]})
    await shop.obeys("h1")
    assert not (await shop.ask("POST", "imports", REQUEST | {"addresses": [FURTHER]}))["existed"]


@pytest.mark.long
@pytest.mark.parametrize("is_finished", [False, True])
async def test_a_database_from_before_the_import_learns_it_from_the_host(shop, is_finished):
    await shop.obeys()
    backup = await back_up(shop)
    await shop.turn_to(at(2))
    instance_id = (await begin(shop)).instance_id
    await shop.turn_to(at(5))
    if is_finished:
        await shop.ask("POST", "imports/old/finish")
    await backup.restore(reporting=())
    assert "database was restored" in await shop.refused("POST", "imports", REQUEST | {"addresses": []})

    await backup.report("h1", "h2")
    assert await shop.problem("h1") == ""
    again = await shop.ask("POST", "imports", REQUEST)
    assert (again["instance_id"], again["state"]) == (instance_id, "running" if is_finished else "importing")
    starts = await shop.database.query("SELECT to_ms(since) / 1000 FROM intervals")
    assert [since_s for (since_s,) in starts] == [at(5) // 1000] * (4 if is_finished else 0)


async def test_a_database_from_during_the_import_does_not_reopen_it(shop):
    entry = await begin(shop)
    backup = await back_up(shop)
    await shop.turn_to(at(2))
    await shop.ask("POST", "imports/old/finish")
    await backup.restore(reporting=())

    assert "database was restored" in await shop.refused("POST", "imports", REQUEST | {"allow": ["tcp/22"]})

    # A report that is full leaves the newer spec out.
    closed = status(entry, made=True, import_closed=True)
    closed.changed_at_ms = at(2)
    await shop.signs("h1", closed, at_ms=shop.now_ms)
    assert (await shop.ask("POST", "imports", REQUEST))["imported"]["finished"]
    await backup.report("h1", "h2")
    assert await shop.problem("h1") == ""
    assert (await shop.ask("GET", "instances/old"))["state"] == "running"
    assert await billed(shop) == ["old address", "old instance", "old volume", "old-2 address"]

    entry.changed_at_ms = at(2) + 1_000
    await shop.signs("h1", status(entry, entry.state, made=True, carried=True), at_ms=shop.now_ms)
    assert "would reopen an import" in await shop.problem("h1")
    assert (await entry_of(shop, entry.instance_id)).imported.finished


@pytest.mark.long
async def test_an_instance_without_an_image_is_recovered_from_its_backup(shop):
    await begin(shop, volumes=[], devices=None, seed=None, addresses=[OWN])
    await shop.ask("POST", "imports/old/finish")
    await shop.obeys()
    image = (await shop.ask("POST", "instances/old/backup"))["image"]
    await shop.work()
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h1'")
    await shop.ask("POST", "instances/old/repair", {"host_is_off": True})
    shown = await shop.ask("GET", "instances/old")
    assert (shown["node_id"], shown["image"], shown["addresses"], shown["mac_address"]) == ("h2", image, [OWN], MAC)


@pytest.mark.long
async def test_the_python_client_tells_why_the_disks_are_not_ready(shop, monkeypatch):
    async def send(method, target, headers, body):
        return await shop.http.request(method, target, headers=headers | shop.headers("admin"), content=body)

    async with AsyncClient("http://api.test", token="admin") as client:
        monkeypatch.setattr(client.imports._session.transport, "send", send)
        begun = await client.imports.begin("old", source_uuid=UUID, source_disk="3GiB", node_id="h1")
        assert (begun.state, begun.disk_bytes) == ("importing", 3 * GIB)
        entry = await entry_of(shop, begun.instance_id)
        await shop.signs("h1", status(entry, messages.INSTANCE_STATE_FAILED, reason="no-disk", message="it is full"))
        with pytest.raises(ApiError, match="not ready: it is full") as raised:
            await client.imports.wait_until_ready("old", "30s")
        assert raised.value.reason == "failed"
        assert (await shop.ask("GET", f"operations/{begun.operation_id}"))["state"] == "failed"
        await shop.obeys("h1")
        assert (await client.imports.wait_until_ready("old", "30s")).imported.ready
        assert (await client.imports.finish("old")).state == "starting"
