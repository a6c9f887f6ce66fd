"""Which disks grow while their guest runs."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.vms.defaults import LIBVIRT_KVM
from bettercompute.vms.guest import kept_devices

__all__: list[str] = []

ROOT: Final = ""
"""In place of a volume's id: the root disk."""
_BUSES_WITHOUT_RESIZE: Final = ("ide", "sata")


def why_growth_needs_reboot(entry: messages.InstanceSpec, volume_ids: Collection[str], *, host_can: bool) -> str:
    """Return why these disks can grow only with a reboot, or an empty string.

    `host_can` says whether the host has the capability `instance.disk-growth`.
    """
    if entry.runtime != LIBVIRT_KVM:
        return f"the runtime {entry.runtime} cannot grow a disk in use"
    # Only a guest with a device layout of its own, as after an import, can have disks on IDE or SATA.
    kept = entry.kept_devices.disks if kept_devices.are_in_use(entry) else ()
    for disk in kept:
        if disk.volume_id in volume_ids and disk.bus in _BUSES_WITHOUT_RESIZE:
            return f"{disk.bus.upper()} does not announce a new size to the guest"
    return "" if host_can else "its host has an older bcd, or runs it through a driver"


def restart_needed_error(entry: messages.InstanceSpec, why: str) -> Refused:
    """Return the error for a disk that can grow only with a restart, for the reason `why`."""
    problem = f"the disk of instance {entry.name} grows only with a restart"
    return conflict(
        Code.INSTANCE_RUNNING,
        f"{problem}, because {why}",
        "add --restart",
        for_customer=f"{problem}: stop it first, or allow a restart",
    )
