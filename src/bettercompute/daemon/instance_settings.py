"""The `[instances]` table of bcd's configuration."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.inventory.host import HostRoot

__all__ = ["FILES", "LIBVIRT_KVM", "NO_RUNTIME", "RUNTIME_KIND", "InstancesSettings", "runtime_of"]

LIBVIRT_KVM: Final = "libvirt-kvm"
FILES: Final = "files"
NO_RUNTIME: Final = "none"
RUNTIME_KIND: Final = "runtime"
"""The kind of driver under which Hello lists a runtime."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InstancesSettings:
    """How this host runs instances."""

    runtime: str = ""
    """Empty: `libvirt-kvm` where virsh is installed. Otherwise `libvirt-kvm`, `files`, `none` or a driver's name."""
    accelerator: str = "kvm"
    """`tcg` emulates the processor. It is never chosen by itself, because customers would pay for a slow guest."""
    folder: Path = Path("/var/lib/bcd-instances")
    uplink: str = ""
    """Empty: the interface of the default route."""
    closed_networks: tuple[str, ...] = ()
    """Guests never reach these."""
    keep_deleted_s: int = 86_400


def runtime_of(settings: InstancesSettings, root: HostRoot) -> str | None:
    """Return the runtime of a host, or None if it has none."""
    if settings.runtime:
        return None if settings.runtime == NO_RUNTIME else settings.runtime
    return LIBVIRT_KVM if any(root.exists(f"{folder}/virsh") for folder in ("usr/bin", "usr/local/bin")) else None
