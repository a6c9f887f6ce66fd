"""The files of cloud-init's disk in an allocation's folder.

An imported guest's original cloud-init files (the kept files) are stored with its root disk, as `root-N.seed`. So a
backup has them when the instance and its secrets are gone, and a rebuild that is cancelled has not lost them.

Packed files are those kept files, serialized by `kept_seeds.pack`. The seed is the data from which cloud-init's disk is
made. `root` is the path of the root disk.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.guest.cloud_init import cidata_disk
from bettercompute.daemon.instances.passthrough import lacks_nvswitches
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import Disk
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.pki.durable_files import LocalFiles, replace_file
from bettercompute.protocol import messages
from bettercompute.vms.guest import kept_devices, kept_seeds

__all__: list[str] = []

# libvirt's AppArmor helper may read files outside its own folders only if they end in .qcow2, .iso and the like.
CIDATA: Final = "cidata.iso"


def list_attached_disks(folder: Path, spec: messages.InstanceSpec) -> tuple[Disk, ...]:
    """Return cloud-init's disk, unless the guest has never had one."""
    if kept_devices.seed_in_use(spec) == kept_devices.NO_SEED:
        return ()
    return (Disk(path=folder / CIDATA, format="raw", serial="cidata", read_only=True),)


def write(root: Path, entry: messages.InstanceSpec, seed: Seed) -> None:
    """Make cloud-init's disk for the next boot from this root disk."""
    if seed.kept_files and not read_packed_files(root):
        store_packed_files(seed.kept_files, disk=root)
    # Skip a stopped guest: each start writes the disk again, and a stop must work on a full host.
    if entry.state == messages.INSTANCE_STATE_STOPPED:
        return
    if not list_attached_disks(root.parent, entry):
        root.with_name(CIDATA).unlink(missing_ok=True)  # a rescue leaves one
        return
    if entry.device_ids and lacks_nvswitches(HostRoot.live(), entry.device_ids):
        seed = replace(seed, lacks_nvswitches=True)
    seed = replace(seed, kept_files=read_packed_files(root))
    replace_file(LocalFiles(), root.with_name(CIDATA), cidata_disk(entry, seed))


def read_packed_files(disk: Path) -> bytes:
    """Return the packed files that belong to a root disk. Empty: it has none."""
    with contextlib.suppress(FileNotFoundError), disk.with_suffix(".seed").open("rb") as file:
        return file.read(kept_seeds.BYTES_MAX)
    return b""


def store_packed_files(packed: bytes, *, disk: Path) -> None:
    """Give a root disk these packed files, if there are any. They are checked when they are used."""
    if packed:
        replace_file(LocalFiles(), disk.with_suffix(".seed"), packed)


def export_for_migration(root: Path, spec: messages.InstanceSpec) -> bytes:
    """Return the bytes of cloud-init's disk for the new host of a live migration (`LiveMoveWord.seed`).

    If the guest uses kept files, they come first, packed and followed by a newline.
    """
    image = b"".join(disk.path.read_bytes() for disk in list_attached_disks(root.parent, spec))
    return read_packed_files(root) + b"\n" + image if spec.kept_devices.seed == kept_devices.KEPT_SEED else image


def import_from_migration(root: Path, spec: messages.InstanceSpec, sent: bytes) -> None:
    """Store what `export_for_migration` has returned on the old host."""
    image = sent
    if spec.kept_devices.seed == kept_devices.KEPT_SEED:
        packed, _, image = sent.partition(b"\n")
        store_packed_files(packed, disk=root)
    for disk in list_attached_disks(root.parent, spec):
        replace_file(LocalFiles(), disk.path, image)
