"""A USB disk needs a name, or no wipe could find it."""

from bettercompute.daemon.inventory import disks
from bettercompute.daemon.inventory.host import HostRoot


def test_the_slots_of_a_card_reader_are_named_after_its_usb_serial(tmp_path):
    reader = tmp_path / "sys/devices/pci0000:00/0000:00:14.0/usb2/2-3/2-3.1"
    (tmp_path / "sys/block").mkdir(parents=True)
    for lun, name in enumerate(("sda", "sdb")):
        folder = reader / f"2-3.1:1.0/host6/target6:0:0/6:0:0:{lun}/block/{name}"
        folder.mkdir(parents=True)
        (folder / "size").write_text("2048\n")
        (tmp_path / "sys/block" / name).symlink_to(folder)
    (reader.parent / "serial").write_text("HUB\n")
    root = HostRoot(tmp_path, HostRoot.live().calls)
    assert [disk.serial for disk in disks.collect(root).disks] == ["", ""]
    (reader / "serial").write_text("0123\n")
    assert [disk.serial for disk in disks.collect(root).disks] == ["0123", "0123-1"]
