"""Start a libvirt backup job, and with it a new checkpoint, for all disks of a running guest.

A checkpoint is a dirty bitmap in each disk. We delete its libvirt metadata as soon as the job has started, because
libvirt refuses to undefine or migrate a domain with checkpoint metadata. The bitmaps stay.

In a pull backup we read the disks from QEMU over NBD. In a push backup QEMU writes them to files. The folder of the
disks is named after the allocation id, from which the domain's name is derived.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from xml.sax.saxutils import escape, quoteattr

from bettercompute.daemon.instances.backups.freezing import frozen
from bettercompute.daemon.instances.backups.monitors import PREFIX, Monitor
from bettercompute.daemon.instances.backups.pipes import Argv
from bettercompute.daemon.instances.libvirt.copies import begin_job, devices_of, interrupted
from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX
from bettercompute.daemon.instances.libvirt.virsh import virsh
from bettercompute.transport.memory_file import in_memory

__all__ = ["begin_pull", "begin_push", "survives_pull"]

_PULL_QEMU_MAJOR_MIN: Final = 9


async def survives_pull(monitor: Monitor) -> bool:
    """Return whether QEMU can do a pull backup safely.

    An older QEMU, such as Debian 12's, aborts when an NBD client disconnects from a disk that has an I/O thread.
    """
    return bool((await monitor.ask("query-version", {}))["qemu"]["major"] >= _PULL_QEMU_MAJOR_MIN)


async def begin_pull(disks: Sequence[Path], scratch: Sequence[Path], *, checkpoint: str) -> tuple[bool, list[Argv]]:
    """Return whether the guest was frozen, and for each disk a command that writes its present content to stdout.

    Until the job is aborted, QEMU saves each block into `scratch` before the guest overwrites it.
    """
    domain = NAME_PREFIX + disks[0].parent.name
    devices = await devices_of(domain, disks)
    # Only in the domain's own folder do AppArmor and SELinux let QEMU listen. The VNC socket is in that folder.
    if (vnc_listener := re.search(r"<listen type='socket' socket='([^']+)'", await virsh("dumpxml", domain))) is None:
        raise interrupted()
    socket = Path(vnc_listener[1]).with_name("nbd.sock")
    server = f"<server transport='unix' socket={quoteattr(os.fspath(socket))}/>"
    xml = f"<domainbackup mode='pull'>{server}{_disks_xml(devices, 'scratch', scratch)}</domainbackup>"
    was_frozen = await _begin(disks[0].parent, xml, devices, parent="", checkpoint=checkpoint)
    return was_frozen, [("nbdcopy", f"nbd+unix:///{device}?socket={socket}", "-") for device in devices]


async def begin_push(disks: Sequence[Path], targets: Sequence[Path], *, parent: str, checkpoint: str) -> bool:
    """Start writing the changes since `parent` (all data if it is empty). Return whether the guest was frozen."""
    devices = await devices_of(NAME_PREFIX + disks[0].parent.name, disks)
    since = f"<incremental>{escape(parent)}</incremental>" if parent else ""
    xml = f"<domainbackup mode='push'>{since}{_disks_xml(devices, 'target', targets)}</domainbackup>"
    return await _begin(disks[0].parent, xml, devices, parent=parent, checkpoint=checkpoint)


async def _begin(folder: Path, xml: str, devices: Sequence[str], *, parent: str, checkpoint: str) -> bool:
    """Start the job, and return whether the guest was frozen. An empty `parent` checkpoint means a full backup."""
    domain = NAME_PREFIX + folder.name
    listed = (await virsh("checkpoint-list", domain, "--name")).split()
    await _delete_metadata(domain, [name for name in listed if name.startswith(PREFIX)])
    if parent:
        # libvirt needs the parent's metadata, which we deleted after the last backup.
        redefine = ("checkpoint-create", domain, "/dev/stdin", "--redefine", "--redefine-validate")
        await virsh(*redefine, stdin=_checkpoint_xml(parent, devices).encode())
    with in_memory(_checkpoint_xml(checkpoint, devices).encode()) as checkpoint_file:
        async with frozen(folder) as freeze:
            await begin_job(domain, xml, checkpoint=checkpoint_file)
    await _delete_metadata(domain, [checkpoint, parent] if parent else [checkpoint])
    return freeze.has_held  # whether the guest stayed frozen until the job had started


async def _delete_metadata(domain: str, checkpoints: Sequence[str]) -> None:
    for name in checkpoints:
        await virsh("checkpoint-delete", domain, name, "--metadata")


def _disks_xml(devices: Sequence[str], element: str, files: Sequence[Path]) -> str:
    rows = (
        f"<disk name={quoteattr(device)} type='file'><driver type='qcow2'/>"
        f"<{element} file={quoteattr(os.fspath(path))}/></disk>"
        for device, path in zip(devices, files, strict=True)
    )
    return f"<disks>{''.join(rows)}</disks>"


def _checkpoint_xml(name: str, devices: Sequence[str]) -> str:
    rows = "".join(
        f"<disk name={quoteattr(device)} checkpoint='bitmap' bitmap={quoteattr(name)}/>" for device in devices
    )
    head = f"<name>{escape(name)}</name><creationTime>1</creationTime>"
    return f"<domaincheckpoint>{head}<disks>{rows}</disks></domaincheckpoint>"
