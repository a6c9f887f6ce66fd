"""Clones and mirrors that an admin has made of a disk with `rbd`, on real Ceph."""

import pytest
import structlog.testing

from bettercompute.daemon.storage import trash
from tests.ceph.cluster import needs_ceph
from tests.ceph.lab import lab
from tests.instances.hosting_site import until
from tests.unit.daemon.storage.agents import STATUS, disk

__all__ = ["lab"]

pytestmark = [needs_ceph, pytest.mark.long]
OURS = "snapshot-1.1"


def disk_id(number):
    return f"0190f3a2-7c1e-7000-8000-{number:012d}"


def image(number):
    return f"guests/bc-{disk_id(number)}"


def succeeds(lab, command, spec):
    url = f"rbd:{spec}:conf={lab.ceph.config}"
    return not lab.ceph.run("qemu-io", "-f", "raw", "-c", f"{command} -P 7 0 4k", url, check=False).returncode


async def make(lab, number):
    """Make a disk with data and a snapshot, and return its image's id."""
    made = await lab.run(disk(1, disk_id=disk_id(number)))
    assert succeeds(lab, "write", image(number))
    await lab.run(disk(2, disk_id=disk_id(number), snapshots=[{"name": OURS, "serial": 1}]))
    return made.disk.image_id


def clone(lab, snapshot, target, *, clone_format):
    if clone_format == 1:
        lab.ceph.run("rbd", "snap", "protect", snapshot)
    options = ("--rbd-default-clone-format", clone_format, "--image-feature", "layering")
    lab.ceph.run("rbd", "clone", *options, snapshot, target)


async def delete(lab, *numbers):
    for number in numbers:
        await lab.run(disk(9, disk_id=disk_id(number), deleted=True))
    lab.clock.now += trash.RETENTION_MS


async def purged(lab):
    return [int(removed[-12:]) for removed in (await lab.run(STATUS)).removed_disk_ids]


async def test_a_deleted_disk_stays_while_a_clone_needs_it(lab):
    run = lab.ceph.run
    lab.ceph.add_pool("others")
    run("rbd", "namespace", "create", "others/inner")
    ids = [await make(lab, number) for number in range(6)]
    clones = ["guests/plain", f"others/bc-{disk_id(1)}", "others/inner/nested", "others/binned"]
    run("rbd", "snap", "create", f"{image(1)}@theirs")
    clone(lab, f"{image(0)}@{OURS}", clones[0], clone_format=1)
    clone(lab, f"{image(1)}@theirs", clones[1], clone_format=1)
    clone(lab, f"{image(2)}@{OURS}", clones[2], clone_format=2)
    clone(lab, f"{image(3)}@{OURS}", clones[3], clone_format=2)
    # The agent's removal of a cloned snapshot moves it to the trash namespace.
    await lab.run(disk(3, disk_id=disk_id(2), snapshots=[{"name": OURS, "serial": 1, "deleted": True}]))
    assert "trash" in run("rbd", "snap", "ls", "--all", image(2))
    run("rbd", "trash", "move", clones[3])
    run("rbd", "migration", "prepare", image(4), "others/moved")
    await delete(lab, *range(6))

    with structlog.testing.capture_logs() as logs:
        assert await purged(lab) == [5]
    whys = {entry["image"]: entry["why"] for entry in logs}
    for number, named in enumerate((*clones[:3], "(in `rbd trash`)", "`rbd migration`")):
        assert named in whys[f"bc-{disk_id(number)}"], whys
    run("rbd", "trash", "restore", "others/" + run("rbd", "trash", "list", "others").split()[0])
    assert [succeeds(lab, "read", spec) for spec in (*clones, "others/moved")] == [True] * 5

    # A snapshot of a clone still needs the parent after the clone is flattened.
    run("rbd", "snap", "create", f"{clones[0]}@early")
    for spec in clones[:3]:
        run("rbd", "flatten", spec)
    run("rbd", "remove", clones[3])
    run("rbd", "migration", "abort", "others/moved")
    assert await purged(lab) == [1, 2, 3, 4]
    run("rbd", "snap", "purge", clones[0])
    assert await purged(lab) == [0]
    assert [succeeds(lab, "read", spec) for spec in clones[:3]] == [True] * 3
    assert not [image_id for image_id in ids if f"rbd_header.{image_id}" in lab.objects()]


async def test_a_host_cannot_keep_a_deleted_disk_by_forging_a_clone(lab):
    first, second, third = [await make(lab, number) for number in range(3)]

    def forge(image_id, key, value):
        lab.ceph.run("rados", "-p", "guests", "setomapval", f"rbd_header.{image_id}", key, stdin=value)

    forge(first, "snap_children_0000000000000004", "anything")
    forge(second, "snapshot_\udcff", "anything")
    forge(third, "snapshot_0000000000000001", "anything")
    # A host's key may write its disks' headers, and any object whose name begins like one.
    for child, parent in ((first, second), (second, first), (f"{third}0", third)):
        forge(child, "parent", f"{chr(len(parent))}\0\0\0{parent}")
    await delete(lab, 0, 1, 2)
    assert await purged(lab) == [0, 1, 2]


async def test_a_protected_snapshot_stays_and_later_ones_are_removed(lab):
    await make(lab, 0)
    clone(lab, f"{image(0)}@{OURS}", "guests/plain", clone_format=1)
    wanted = [{"name": OURS, "serial": 1}, {"name": "snapshot-2.1", "serial": 2}]
    await lab.run(disk(3, disk_id=disk_id(0), snapshots=wanted))
    left = await lab.run(disk(4, disk_id=disk_id(0), snapshots=[each | {"deleted": True} for each in wanted]))
    assert [snapshot.name for snapshot in left.disk.snapshots] == [OURS]
    assert succeeds(lab, "read", "guests/plain")


async def test_a_deleted_disk_stays_until_its_mirroring_is_disabled(lab):
    run = lab.ceph.run
    mirrored, _ = [await make(lab, number) for number in range(2)]
    run("rbd", "mirror", "pool", "enable", "guests", "image")
    peer = run("rbd", "mirror", "pool", "peer", "add", "guests", "client.mirror@remote")
    run("rbd", "mirror", "image", "enable", image(0), "snapshot")
    assert succeeds(lab, "write", image(0))
    await delete(lab, 0, 1)

    with structlog.testing.capture_logs() as logs:
        assert await purged(lab) == [1]
    assert "`rbd mirror image disable`" in logs[0]["why"]
    run("rbd", "mirror", "image", "disable", image(0))
    assert await purged(lab) == [0]
    await until(lambda: not [name for name in lab.objects() if mirrored in name])  # Ceph trims snapshots later
    run("rbd", "mirror", "pool", "peer", "remove", "guests", peer)
    run("rbd", "mirror", "pool", "disable", "guests")
