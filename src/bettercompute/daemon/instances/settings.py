"""The `[instances]` table of bcd's configuration."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

__all__ = ["InstancesSettings"]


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
