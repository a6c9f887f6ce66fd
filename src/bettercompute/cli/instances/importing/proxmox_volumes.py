"""Find and activate the volumes of Proxmox's storage."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from bettercompute.cli.disk_sources import SourceDisk
from bettercompute.cli.instances.importing import shared_disks
from bettercompute.cli.instances.importing.programs import output_of
from bettercompute.cli.instances.importing.source import Drive
from bettercompute.errors import Refused, Unavailable

__all__: list[str] = []

# Perl code that activates or deactivates volumes, for which `pvesm` has no command. `qm start` and `qm stop` call the
# same functions, for every type of storage.
_PERL: Final = "PVE::Cluster::cfs_update(); PVE::Storage::{}_volumes(PVE::Storage::config(), [@ARGV])"
# Captures the template's volume and its format in `local:100/base-100-disk-0.qcow2/101/vm-101-disk-0.qcow2`.
_LINKED_CLONE: Final = re.compile(r"([^:]+:[0-9]+/base-[^/]+\.(raw|qcow2|vmdk))/.+")
# Captures a snapshot's name in the tree that `qm listsnapshot` prints.
_SNAPSHOT: Final = re.compile(r"-> (\S+)")


@contextlib.contextmanager
def open_volume(drive: Drive, *, vmid: str) -> Iterator[SourceDisk]:
    """Yield a volume under the name by which QEMU opens it, and activate it meanwhile if necessary.

    Volumes on LVM, or on Ceph with krbd, have no block device while their VM is off.
    """
    name = _path_of(drive.volume)
    other_files = _backing_files(drive, Path(name), vmid=vmid) if drive.format != "raw" else {}
    disk = SourceDisk(name=name, format=drive.format, other_files=other_files)
    needs_activation = name.startswith("/") and not Path(name).exists()
    if not needs_activation:
        yield disk
        return
    _call_storage("activate", drive.volume)
    try:
        yield disk
    finally:
        # This fails if the VM was started meanwhile. A volume that stays active does no harm.
        with contextlib.suppress(Refused, Unavailable):
            _call_storage("deactivate", drive.volume)


def is_shared(drive: Drive, other: Drive, *, locate: Callable[[Drive], str]) -> bool:
    """Return whether two drives are one disk that can change, even if one names it by a path or another storage.

    `locate` is `location_of`, with the caller's cache.
    """
    if drive.volume == other.volume:
        return shared_disks.is_shared(drive, other, locations=(drive.volume, other.volume))
    # `pvesm` is too slow to be asked about each volume of a cluster.
    has_same_name = re.split("[:/]", drive.volume)[-1] == re.split("[:/]", other.volume)[-1]
    if not (has_same_name or other.volume.startswith("/")):
        return False
    return shared_disks.is_shared(drive, other, locations=(locate(drive), locate(other)))


def location_of(drive: Drive) -> str:
    """Return a drive's path, or its name if this node does not have its storage."""
    try:
        return drive.volume if drive.fault else _path_of(drive.volume)
    except Refused:
        return drive.volume


def _path_of(volume: str) -> str:
    """Return a volume's path, which is the last line: third-party storage plugins print their own lines first."""
    return output_of("pvesm", "path", volume).strip().rpartition("\n")[2]


def _call_storage(verb: str, volume: str) -> None:
    output_of("perl", "-MPVE::Storage", "-e", _PERL.format(verb), "--", volume)


def _backing_files(drive: Drive, path: Path, *, vmid: str) -> dict[str, str]:
    """Return the format, by path, of each backing file that Proxmox may have set: a template's disk or a snapshot."""
    files = {}
    if clone := _LINKED_CLONE.fullmatch(drive.volume):
        files[_path_of(clone[1])] = clone[2]
    # Since Proxmox 9, a storage can keep each snapshot as a volume. These are their names in a folder and on LVM.
    for snapshot in _SNAPSHOT.findall(output_of("qm", "listsnapshot", vmid)):
        for name in (f"snap-{snapshot}-{path.name}", f"snap_{path.stem}_{snapshot}.qcow2"):
            files[str(path.parent / name)] = "qcow2"
    return files
