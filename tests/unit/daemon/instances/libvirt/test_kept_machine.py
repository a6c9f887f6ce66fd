"""The domain and the cloud-init disk of a guest with kept devices. tests/hosts gives them to the real programs."""

import io
import json
import random
from pathlib import Path
from xml.etree.ElementTree import fromstring, tostring

import pycdlib
import pytest

from bettercompute.daemon.instances.guest import seed_files
from bettercompute.daemon.instances.guest.cloud_init import cidata_disk, cidata_files
from bettercompute.daemon.instances.libvirt.domain import domain_xml
from bettercompute.daemon.instances.passthrough import Card
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed, Plan, Tap
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_PRIVATE_CARDS, MAX_VOLUMES
from bettercompute.vms.guest import kept_devices, kept_seeds
from tests import kept_samples
from tests.kept_samples import CONFIG_DRIVE, SEED, proxmox, virt_install
from tests.unit.daemon.instances.spec_samples import entry

PACKED = kept_seeds.pack(SEED)
GPUS = [
    Card(functions=(f"0000:0{n}:00.0", f"0000:0{n}:00.1"), groups=frozenset(), window_bytes=1 << 30) for n in (1, 2)
]
PRIVATE = [messages.PrivateCard(slot=slot, address=f"10.{slot}.0.2/24") for slot in range(MAX_PRIVATE_CARDS)]


def xml_of(private_cards=PRIVATE, *, balloon=False, **fields):
    """Return the domain of a guest with every kind of further device."""
    spec = entry(private_cards=private_cards, limits=messages.InstanceLimits(disk_iops=500), **fields)
    names = ["root", *(volume.volume_id for volume in spec.volumes if not volume.deleted), "cidata"]
    disks = tuple(Disk(path=Path("/a", name), format="qcow2", serial=name) for name in names)
    plan = Plan(
        entry=spec, disks=disks, tap=Tap(name="tap", mac_address="52:54:00:11:22:33", queues=2), balloon=balloon
    )
    paths = {"serial_socket": Path("/s"), "serial_log": Path("/l")}
    return domain_xml(plan, accelerator="kvm", direct_io=True, cards=GPUS, **paths)


def kept(files=SEED, **fields):
    spec = entry(**kept_samples.fields(proxmox("pc"), has_seed=bool(files)), **fields)
    return spec, Seed(kept_files=kept_seeds.pack(files) if files else b"")


def test_the_domain_of_any_other_guest_is_that_of_release_0_3_0():
    """A running guest migrates only into the very same devices."""
    xml = xml_of(volumes=[messages.InstanceVolume(volume_id="vol-1")], machine_type="pc-q35-7.2")
    assert xml + "\n" == Path(__file__).with_name("usual_domain.xml").read_text()


@pytest.mark.parametrize("chipset", ["", "pc", "q35"])
def test_cd_drives_move_no_other_device(chipset):
    fields = kept_samples.fields(proxmox(chipset), has_seed=True) if chipset else {}
    before, after = (
        {tostring(device).strip() for device in fromstring(xml_of(**fields, cd_drives=drives)).find("devices")}
        for drives in ([], [messages.CdDrive()] * 2)
    )
    assert before - after == {b'<controller type="usb" model="none" />'}
    added = [fromstring(device) for device in after - before]
    assert all(device.find("address") is not None for device in added if device.tag != "input")


@pytest.mark.parametrize("chipset", ["", "pc", "q35"])
def test_a_balloon_moves_no_other_device(chipset):
    fields = kept_samples.fields(proxmox(chipset), has_seed=True) if chipset else {}
    before, after = (
        {tostring(device).strip() for device in fromstring(xml_of(**fields, balloon=balloon)).find("devices")}
        for balloon in (False, True)
    )
    assert before - after == {b'<memballoon model="none" />'}
    [added] = map(fromstring, after - before)
    assert (added.get("freePageReporting"), added.find("address").get("type")) == ("on", "pci")


def test_whatever_is_accepted_gives_each_device_an_address_of_its_own():
    chance, accepted = random.Random(74), 0
    for _ in range(500):
        devices = kept_samples.mutated(chance)
        try:
            kept_devices.check(devices)
            fields = kept_samples.fields(devices, added_volumes=MAX_VOLUMES + 1 - len(devices.disks))
            spec = messages.InstanceSpec(image=messages.InstanceImage(firmware="uefi"), device_ids=["a", "b"], **fields)
            kept_devices.check_entry(spec)
        except Refused:
            continue
        accepted += 1
        domain = fromstring(xml_of(**fields, balloon=True))
        needs_none = {"serial", "channel", "graphics", "panic"}
        placed = [one for one in domain.find("devices") if one.tag not in needs_none and one.get("type") != "usb"]
        addresses = [(one.find("target[@dev]"), one.find("address").attrib) for one in placed]
        keys = [
            (
                at["type"] == "drive" and target.get("bus"),
                *(value for key, value in at.items() if key != "multifunction"),
            )
            for target, at in addresses
        ]
        assert len(set(keys)) == len(keys), devices
        assert len({one.get("dev") for one in domain.iterfind("devices/disk/target")}) == MAX_VOLUMES + 2
        assert {one.get("file").rpartition("/")[0] for one in domain.iterfind("devices/disk/source")} == {"/a"}
    assert accepted > 30


def test_a_removed_volume_moves_no_other_disk():
    fields = kept_samples.fields(proxmox("pc", drives=("scsi0", "virtio0", "scsi3")))
    fields["volumes"][0].deleted = True
    disks = fromstring(xml_of(**fields)).findall("devices/disk")
    found = [(one.find("source").get("file"), one.findtext("serial"), one.find("address").get("unit")) for one in disks]
    assert found == [("/a/root", "drive-scsi0", "0"), ("/a/vol-2", "drive-scsi3", "3"), ("/a/cidata", "cidata", None)]


@pytest.mark.parametrize(
    ("devices", "stated", "machine"),
    [
        (proxmox("pc"), "pc-q35-7.2", "pc"),
        (proxmox("pc"), "pc-i440fx-7.2", "pc-i440fx-7.2"),
        (virt_install(), "", "q35"),
    ],
)
def test_a_machine_type_counts_only_for_its_own_chipset(devices, stated, machine):
    domain = fromstring(xml_of(machine_type=stated, **kept_samples.fields(devices)))
    assert domain.find("os/type").get("machine") == machine


def test_the_old_files_stay_whatever_else_changes():
    spec, seed = kept(hostname="other.example.com", ssh_authorized_keys=["key"], private_cards=PRIVATE)
    assert cidata_files(spec, seed) == SEED
    with_password = cidata_files(spec, Seed(kept_files=PACKED, password_hash="$6$a$b"))
    assert b"root:$6$a$b" in with_password.pop("vendor-data")
    assert with_password.items() <= SEED.items()


def test_other_addresses_are_configured_under_the_old_instance_id():
    files = cidata_files(*kept(addresses_changed_at_ms=5))
    assert (files["meta-data"], files["user-data"]) == (SEED["meta-data"], SEED["user-data"])
    assert b"203.0.113.9/31" in files["network-config"]
    assert b"reboot" in files["vendor-data"]


def test_a_rescue_system_gets_the_usual_files():
    files = cidata_files(*kept(rescue_image=messages.InstanceImage(url="u")))
    assert (json.loads(files["meta-data"])["instance-id"][:2], files["user-data"]) == ("i-", b"")


def test_a_config_drive_keeps_its_label_and_folders():
    files, disk = CONFIG_DRIVE | {"openstack/latest/user-data": b"named alike"}, pycdlib.PyCdlib()
    disk.open_fp(io.BytesIO(cidata_disk(*kept(files))))
    assert disk.pvd.volume_identifier.strip() == b"config-2"
    for path, content in files.items():
        disk.get_file_from_iso_fp(found := io.BytesIO(), rr_path=f"/{path}")
        assert found.getvalue() == content
    disk.close()


def test_the_files_stay_with_the_root_disk_and_pass_to_the_next_host(tmp_path):
    old, new = (tmp_path / host / "root-0.qcow2" for host in ("old", "new"))
    for root in (old, new):
        root.parent.mkdir()
    spec, seed = kept()
    with pytest.raises(InstanceFailed, match="lacks the files"):
        seed_files.write(old, spec, Seed())
    seed_files.write(old, spec, seed)
    seed_files.import_from_migration(new, spec, seed_files.export_for_migration(old, spec))
    assert new.with_name("cidata.iso").read_bytes() == old.with_name("cidata.iso").read_bytes()
    seed_files.write(new, spec, Seed(password_hash="$6$a$b"))
    assert all(part in new.with_name("cidata.iso").read_bytes() for part in (SEED["user-data"], b"$6$a$b"))


def test_a_guest_without_a_drive_has_one_only_during_a_rescue(tmp_path):
    root, (spec, seed) = tmp_path / "root-0.qcow2", kept(None, rescue_image=messages.InstanceImage(url="u"))
    seed_files.write(root, spec, seed)
    assert [disk.path for disk in seed_files.list_attached_disks(tmp_path, spec)] == list(tmp_path.iterdir()) != []
    spec.ClearField("rescue_image")
    seed_files.write(root, spec, seed)
    seed_files.import_from_migration(root, spec, seed_files.export_for_migration(root, spec))
    assert (seed_files.list_attached_disks(tmp_path, spec), list(tmp_path.iterdir())) == ((), [])


@pytest.mark.parametrize(
    ("version", "has_shpc_off"), [("6.0", True), ("2.12", True), ("6.1", False), ("10.0", False), ("", False)]
)
def test_a_further_nic_is_in_its_slot_and_only_old_q35_changes_the_further_bridge(version, has_shpc_off):
    devices = kept_samples.with_two_nics()
    devices.machine_version, mac = version, devices.further_nics[0].mac_address
    cards = [PRIVATE[0], messages.PrivateCard(slot=1, name="backend", address="10.1.0.2/24", mac_address=mac)]
    domain = fromstring(xml_of(private_cards=cards, **kept_samples.fields(devices)))
    parts = (("mac", "address"), ("model", "type"), ("address", "bus"), ("address", "slot"))
    assert [[nic.find(tag).get(name) for tag, name in parts] for nic in domain.iter("interface")] == [
        ["52:54:00:11:22:33", "virtio", "6", "19"],
        ["52:55:0a:00:00:02", "virtio", "7", "4"],
        [mac, "e1000", "6", "18"],
    ]
    assert (domain.find(".//{*}property[@name='shpc']") is not None) == has_shpc_off


@pytest.mark.parametrize(
    ("places", "change", "expected"),
    [
        ((0, 0), {}, ["root"]),
        ((3, 2), {}, ["root", "vol-2", "vol-1"]),
        ((3, 2), {"removed": 1}, ["root", "vol-1"]),
        ((3, 2), {"cd_drives": [messages.CdDrive()]}, ["root", "vol-2", "vol-1", "cdrom"]),
        ((3, 2), {"cd_drives": [messages.CdDrive()], "boots_iso": True}, ["cdrom", "root", "vol-2", "vol-1"]),
        ((3, 2), {"rescue_image": messages.InstanceImage(url="u")}, ["root"]),
    ],
)
def test_volumes_keep_their_places_in_the_boot_order(places, change, expected):
    devices = proxmox("pc", drives=("scsi0", "virtio0", "scsi3"))
    devices.disks[1].boot_order, devices.disks[2].boot_order = places
    fields = kept_samples.fields(devices) | change
    if removed := fields.pop("removed", None):
        fields["volumes"][removed].deleted = True
    found = {
        int(disk.find("boot").get("order")): next((Path(one.get("file")).name for one in disk.iter("source")), "cdrom")
        for disk in fromstring(xml_of(**fields)).iterfind("devices/disk[boot]")
    }
    assert found == dict(enumerate(expected, 1))


@pytest.mark.parametrize("places", [(1, 0, 0), (2, 0, 0), (0, 1, 0), (0, 2, 2), (0, 0, 3)])
def test_a_boot_order_with_a_gap_or_a_tie_is_refused(places):
    devices = proxmox("pc", drives=("scsi0", "scsi1", "scsi2"))
    for disk, place in zip(devices.disks, places, strict=True):
        disk.boot_order = place
    with pytest.raises(Refused, match="the first disk boots first"):
        kept_devices.check(devices)
