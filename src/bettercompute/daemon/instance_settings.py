"""The `[instances]` table of bcd's configuration."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.inventory.host import HostRoot

__all__ = [
    "CLOUD_HYPERVISOR",
    "FILES",
    "LIBVIRT_KVM",
    "NO_RUNTIME",
    "RUNTIME_KIND",
    "InstancesSettings",
    "installed_firmware",
    "runtime_of",
    "runtimes_of",
]

LIBVIRT_KVM: Final = "libvirt-kvm"
CLOUD_HYPERVISOR: Final = "cloud-hypervisor"
FILES: Final = "files"
NO_RUNTIME: Final = "none"
RUNTIME_KIND: Final = "runtime"
"""The kind of driver under which Hello lists a runtime."""

_PROGRAMS: Final = {LIBVIRT_KVM: "virsh", CLOUD_HYPERVISOR: "cloud-hypervisor"}
# The second is that of Debian's package.
_FIRMWARES: Final = (Path("/usr/share/cloud-hypervisor/CLOUDHV.fd"), Path("/usr/share/cloudhv-efi-x86-64/CLOUDHV.fd"))


@dataclass(frozen=True, slots=True, kw_only=True)
class InstancesSettings:
    """How this host runs instances."""

    runtime: str = ""
    """Empty: those whose programs are installed. Otherwise the only one, `files`, `none` or a driver's name."""
    accelerator: str = "kvm"
    """`tcg` emulates the processor. It is never chosen by itself, because customers would pay for a slow guest."""
    folder: Path = Path("/var/lib/bcd-instances")
    uplink: str | tuple[str, ...] = ""
    """One interface or several. Empty: those of the default routes."""
    closed_networks: tuple[str, ...] = ()
    """Guests never reach these."""
    keep_deleted_s: int = 86_400
    firmware: Path = _FIRMWARES[0]
    """The file by which `cloud-hypervisor` boots its guests."""
    nested: bool = True
    """Whether guests may run virtual machines of their own, where the host's KVM allows it."""


def installed_firmware() -> Path:
    """Return where this host has Cloud Hypervisor's firmware, or else where to put it."""
    return next((path for path in _FIRMWARES if os.access(path, os.F_OK)), _FIRMWARES[0])


def runtimes_of(settings: InstancesSettings, root: HostRoot) -> tuple[str, ...]:
    """Return the runtimes of a host, the default first."""
    if settings.runtime:
        return () if settings.runtime == NO_RUNTIME else (settings.runtime,)
    return tuple(
        runtime
        for runtime, program in _PROGRAMS.items()
        if any(root.exists(f"{folder}/{program}") for folder in ("usr/bin", "usr/local/bin"))
    )


def runtime_of(settings: InstancesSettings, root: HostRoot) -> str | None:
    """Return the default runtime of a host, or None if it has none."""
    return next(iter(runtimes_of(settings, root)), None)
