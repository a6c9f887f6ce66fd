"""Grow the local disks of a running guest. Only its QEMU may write to them, and it tells the guest their new size.

The only record of progress is the size in each file's header, so the work can be repeated after bcd was killed.
"""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path

from bettercompute.daemon.instance_settings import LIBVIRT_KVM
from bettercompute.daemon.instances.backups.monitors import GuestMonitor, keep_bitmaps, nodes_of
from bettercompute.daemon.instances.disks.local import FileDisks
from bettercompute.daemon.instances.disks.space import size_of
from bettercompute.daemon.instances.folders import COPY_PREFIX, file_errors
from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX
from bettercompute.daemon.instances.libvirt.virsh import plain, virsh
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from bettercompute.vms.states import GROW_FAILED

__all__: list[str] = []


async def grow_disks_online(disks: FileDisks, spec: messages.InstanceSpec) -> None:
    """Make each disk at least as large as the spec says, or fail with `grow-failed`."""
    if spec.runtime != LIBVIRT_KVM:
        return
    # The sizes by volume id. The root disk's id is the empty string, also in `disks.own`.
    sizes = {"": spec.root_disk_bytes} | {
        volume.volume_id: volume.size_bytes for volume in spec.volumes if not volume.read_only
    }
    for volume_id, disk in (await disks.own(spec, running=True, missing_ok=True)).items():
        with file_errors():
            more_bytes = sizes.get(volume_id, 0) - (size_of(disk) or 0)
        if more_bytes <= 0:
            continue
        await disks.space.expect(more_bytes)  # evicts cached images and the trash if space is short
        try:
            await _grow(NAME_PREFIX + spec.allocation_id, disk, sizes[volume_id])
        except InstanceFailed as failure:
            cause = plain(failure.problem) if isinstance(failure, ProgramFailed) else failure.message
            problem = f"the guest runs on, but a disk has not grown yet ({cause})"
            raise InstanceFailed(GROW_FAILED, f"{problem}: the host tries again, also at the next boot") from None


async def _grow(domain: str, disk: Path, size_bytes: int) -> None:
    # A temporary copy means that a backup is in progress, so fail and retry later. QEMU refuses a resize only while it
    # copies, but after a resize the upload that follows would record the new size for the old content.
    if await asyncio.to_thread(lambda: any(disk.parent.glob(f"{COPY_PREFIX}*"))):
        raise InstanceFailed("busy", "it is being backed up")
    # Check the size first, because `blockresize` would also shrink a disk. This query also waits for an earlier resize
    # that timed out or whose bcd was killed.
    capacity = re.search(r"Capacity: *([0-9]+)", await virsh("domblkinfo", domain, os.fspath(disk)))
    if capacity is None:
        raise ProgramFailed("virsh", "it does not state the disk's size")
    if int(capacity[1]) < size_bytes:
        # Remove all dirty bitmaps: QEMU refuses to resize a disk whose bitmap has missed writes, as after a crash.
        # The backup after a resize is a full one anyway.
        monitor = GuestMonitor(domain)
        await keep_bitmaps(monitor, await nodes_of(monitor, [disk]))  # names none to keep
        await virsh("blockresize", domain, os.fspath(disk), f"{size_bytes}B")
