"""The `[instances]` table of bcd's configuration."""

from __future__ import annotations

import os
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from bettercompute.daemon.inventory.host import HostRoot

__all__ = [
    "CLOUD_HYPERVISOR",
    "FILES",
    "LIBVIRT_KVM",
    "LINK_PORT",
    "NO_RUNTIME",
    "RUNTIME_KIND",
    "InstancesSettings",
    "installed_firmware",
    "parse_endpoint",
    "runtime_of",
    "runtimes_of",
]

LIBVIRT_KVM: Final = "libvirt-kvm"
CLOUD_HYPERVISOR: Final = "cloud-hypervisor"
FILES: Final = "files"
"""The runtime that only simulates VMs, with small files as their disks."""
NO_RUNTIME: Final = "none"
RUNTIME_KIND: Final = "runtime"
"""The driver kind of a runtime in Hello, the first message that bcd sends to the control plane."""
LINK_PORT: Final = 51_871

_PROGRAMS: Final = {LIBVIRT_KVM: "virsh", CLOUD_HYPERVISOR: "cloud-hypervisor"}
# The second path is where Debian's package installs the firmware.
_FIRMWARES: Final = (Path("/usr/share/cloud-hypervisor/CLOUDHV.fd"), Path("/usr/share/cloudhv-efi-x86-64/CLOUDHV.fd"))


@dataclass(frozen=True, slots=True, kw_only=True)
class InstancesSettings:
    """How this host runs instances."""

    runtime: str = ""
    """Empty: all installed runtimes. Otherwise the only one to use: a built-in one, `files`, `none` or a driver."""
    accelerator: str = "kvm"
    """`tcg` emulates the CPU. It is never chosen automatically, because customers would pay for a slow guest."""
    folder: Path = Path("/var/lib/bcd-instances")
    uplink: str | tuple[str, ...] = ""
    """One interface or several. Empty: those of the default routes."""
    closed_networks: tuple[str, ...] = ()
    """Guests never reach these."""
    keep_deleted_s: int = 86_400
    """How long deleted disks stay in the trash."""
    firmware: Path = _FIRMWARES[0]
    """The file by which `cloud-hypervisor` boots its guests."""
    nested: bool = True
    """Whether guests may run virtual machines of their own, where the host's KVM allows it."""
    link_endpoint: str = ""
    """Where other hosts reach this one for live migrations. Empty: at the uplink's address."""
    link_port: int = LINK_PORT
    """The UDP port on which WireGuard listens for live migrations. It is also the default port of `link_endpoint`."""
    nat_addresses: tuple[str, ...] = ()
    """The IPv4 source addresses for the outgoing traffic of guests behind NAT. Empty: the host's own."""
    nat_ports_per_instance: int = 512
    """How many source ports each guest behind NAT gets."""
    nat_mac_addresses: tuple[tuple[str, str], ...] = ()
    """The entries of `nat_addresses` that the upstream binds to a MAC address, as pairs of IP and MAC address."""


def installed_firmware() -> Path:
    """Return where this host has Cloud Hypervisor's firmware, or else where to put it."""
    return next((path for path in _FIRMWARES if os.access(path, os.F_OK)), _FIRMWARES[0])


def parse_endpoint(text: str, *, default_port: int = LINK_PORT) -> str:
    """Return `ADDRESS:PORT` in its plain form. The port may be left out. Raises `ValueError`."""
    host, port = text, str(default_port)
    has_port = text.count(":") == 1 or "]:" in text  # a bare IPv6 address has several colons
    if has_port:
        host, _, port = text.rpartition(":")
    address = ip_address(host.removeprefix("[").removesuffix("]"))
    if "%" in host or not (port.isascii() and port.isdigit() and 0 < int(port) < 1 << 16):
        raise ValueError("it is not an address with a port")
    return f"{address}:{int(port)}" if address.version == 4 else f"[{address}]:{int(port)}"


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
