"""Find the disks of an import's source that other VMs use too.

An instance gets a copy of each disk. The copy of a shared disk diverges from the original, which the operator must
accept with `--drop disk-sharing`. It is also torn if another VM writes during the last pass, which no option allows.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path

from bettercompute.cli.instances.importing.source import DiskUser, Drive, Source, join_printable
from bettercompute.protocol.statuses import Code, conflict

__all__: list[str] = []


def is_shared(drive: Drive, other: Drive, *, locations: tuple[str, str]) -> bool:
    """Return whether two drives are one disk that can change. `locations` are their paths, or QEMU's names for them."""
    if drive.is_read_only and other.is_read_only:
        return False
    return all(locations) and _identity(locations[0]) == _identity(locations[1])


def _identity(location: str) -> object:
    """Return a value that is the same for each name of a disk, such as a link or another Ceph user."""
    if not location.startswith("/"):
        return location.split(":")[1] if location.startswith("rbd:") else location
    try:
        status = Path(location).stat()
    except OSError:  # a volume on LVM has no device while it is inactive
        return os.path.realpath(location)
    return status.st_rdev if stat.S_ISBLK(status.st_mode) else (status.st_dev, status.st_ino)


def describe_sharing(disks: Sequence[Drive], users: Sequence[DiskUser]) -> dict[str, str]:
    """Return a clause for each shared disk, by its key, that says how it is shared."""
    found = {}
    first_keys: dict[tuple[str, str], str] = {}
    for disk in disks:
        first_key = first_keys.setdefault((disk.pool, disk.volume), disk.key)
        if names := [user.name for user in users if user.key == disk.key]:
            found[disk.key] = f"{disk.key} is also used by {join_printable(names)}"
        elif disk.is_shareable and not disk.is_read_only:
            found[disk.key] = f"{disk.key} is shareable, so VMs on other hosts may use it"
        elif first_key != disk.key and disk.volume:
            found[disk.key] = f"{disk.key} is the same disk as {first_key}"
    return found


def claim_in_list(disks: Sequence[Drive], taken: dict[str, str], *, line: str) -> Mapping[str, str]:
    """Add a row's disks to `taken`, and return a clause for each that an earlier row has too, by its key.

    Only this finds the disks that archives share, because an archive knows no other VM.
    """
    names = {disk.key: f"disk {disk.pool}{'/' if disk.pool else ''}{disk.volume}" for disk in disks}
    # Unrelated nodes give their volumes the same names. Two such VMs have the same name for the boot disk too.
    namesake = taken.setdefault(f"boot {names[disks[0].key]}", line)
    found = {}
    for disk in disks:
        if not disk.is_read_only and (first := taken.setdefault(names[disk.key], line)) not in (line, namesake):
            found[disk.key] = f"{first} has the same {join_printable([names[disk.key]])} as {disk.key}"
    return found


def writer_obstacles(users: Sequence[DiskUser]) -> list[str]:
    """Return an obstacle to the last pass for each other VM that may write to a disk, as `PROBLEM: FIX`."""
    return [f"{_torn_copy(user)}: shut that VM down, or detach the disk from it" for user in users if user.may_write]


def check_no_writer(source: Source, disks: Sequence[Drive]) -> None:
    """Refuse a last pass during which another VM was started on one of these disks."""
    for user in source.other_users(disks):
        if user.may_write:
            raise conflict(Code.CHANGED_MEANWHILE, _torn_copy(user), "shut that VM down, and repeat the command")


def _torn_copy(user: DiskUser) -> str:
    return f"{join_printable([user.name])} may write to {user.key}, which would corrupt the copy"
