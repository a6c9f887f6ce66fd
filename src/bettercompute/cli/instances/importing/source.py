"""The source of an import, which is the original VM on another platform: its configuration, and how to control it.

The instance is the new VM on our hosts, which is reserved first and then receives the source's disks.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Protocol

from bettercompute.cli.disk_sources import SourceDisk
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import printable, shown

__all__: list[str] = []


class Feature(StrEnum):
    """A feature that a guest may depend on, but that an instance does not always keep. `--drop` accepts the loss."""

    FIREWALL = "firewall"
    NICS = "nics"
    VLAN = "vlan"
    PASSTHROUGH = "passthrough"
    SECURE_BOOT = "secure-boot"
    TPM = "tpm"
    QEMU_ARGS = "qemu-args"
    ADDRESSES = "addresses"
    DISK_SHARING = "disk-sharing"


SECURE_BOOT_ON_PC: Final = "Secure Boot on the chipset i440fx, which cannot protect it"
LIMITS_LOST: Final = "its limits are not kept ({}): a plan or `instances set` gives it new ones"
SEV_LOST: Final = "its memory will not be encrypted ({}): a disk whose key depends on that needs its recovery key"

# The limits of `join_printable`.
_LISTED_MAX: Final = 200
_NAME_LENGTH_MAX: Final = 120


@dataclass(frozen=True, slots=True, kw_only=True)
class Drive:
    """A disk, a CD or the store of the UEFI variables."""

    key: str
    """What the configuration and `--skip-disk` call it, such as `scsi0` or `vda`."""
    volume: str
    """A path, or a name that its source can resolve."""
    format: str = "raw"
    pool: str = ""
    """libvirt's storage pool, if `volume` is a name in one."""
    other_files: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The backing files that the configuration lists, each with its format."""
    stated_bytes: int = field(default=0, compare=False)
    """Its minimum size according to the configuration, which may be out of date. 0: not stated."""
    is_cloud_init: bool = False
    """The configuration marks it as the cloud-init drive. Any other CD may turn out to be one too."""
    fault: str = ""
    """Why the import must not open it, as a clause for an error message. Empty: it may be opened."""
    is_read_only: bool = field(default=False, compare=False)
    is_shareable: bool = field(default=False, compare=False)
    """The configuration lets several VMs write to it at once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskUser:
    """Another VM, or a container, that uses a disk of the source."""

    key: str
    """The source's key for the disk."""
    name: str
    """What messages call it, such as `VM 102`."""
    may_write: bool
    """It has write access, and is not certainly off."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hardware:
    """The hardware for which the instance is reserved. It must not change before the import has finished."""

    uuid: str
    mac_address: str
    firmware: str
    devices: messages.KeptDevices
    disks: Sequence[Drive]
    """The boot disk comes first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceVm:
    """The configuration of a virtual machine, without the disks that are skipped."""

    name: str
    hardware: Hardware
    vcpus: int
    memory_bytes: int
    cds: Sequence[Drive] = ()
    uefi_variables: Drive | None = None
    unknown_loader: str = ""
    """The path of its firmware, if neither that path nor `--firmware` tells whether it is a BIOS or UEFI."""
    join: Sequence[str] = ()
    """The private networks that the instance will join, in the form `NETWORK[=ADDRESS]`."""
    addresses: Sequence[str] = ()
    """Its static IP addresses, if the configuration has them."""
    allowed_addresses: Sequence[str] = ()
    """The addresses and prefixes that its platform's anti-spoofing filter allows."""
    dynamic_versions: Sequence[int] = ()
    """The IP versions for which its configuration names DHCP or SLAAC."""
    has_agent: bool = False
    allows_freeze: bool = True
    """False: its configuration forbids a freeze by its agent."""
    cpu_model: str = ""
    ipv6_gateway: str = ""
    uses_dhcp: bool = False
    """Its configuration shows that the guest takes the IPv4 address that it is offered."""
    is_held_off: bool = False
    """Its autostart was expressly turned off, as a billing system does when it suspends a VM."""
    secure_boot: bool = False
    """Secure Boot is configured, and the chipset is q35. On other chipsets it cannot be kept, and is in `losses`."""
    supports_secure_boot: bool = False
    """Its firmware, on q35, enforces Secure Boot with any keys that the guest has enrolled itself."""
    is_windows: bool = False
    generation_id: str = ""
    is_nested: bool = True
    """Its CPU may have VMX or SVM."""
    timezone: str | None = ""
    """The time zone of its hardware clock. Empty: UTC. None: that of its host."""
    sector_size_settings: Sequence[str] = ()
    """The settings that give its disks logical sectors of another size than 512 bytes."""
    losses: Mapping[Feature, str] = field(default_factory=dict)
    """A description of each feature that the import would lose, such as `a TPM`."""
    warnings: Sequence[str] = ()
    """Settings that are lost, but that the guest does not depend on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NicChoice:
    """The options `--public-nic`, `--join` and `--address`."""

    public: str = ""
    join: Sequence[str] = ()
    addresses: Sequence[str] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskChoice:
    """The options `--skip-disk`, `--boot-disk` and `--firmware`, and those for the NICs."""

    skipped: Sequence[str] = ()
    boot: str = ""
    nics: NicChoice = field(default_factory=NicChoice)
    firmware: str = ""

    def ordered(self, keys: Sequence[str], *, boot_order: Sequence[str]) -> list[str]:
        """Return the keys of the disks to import, with the boot disk first."""
        if not keys:
            raise refuse_source("it has no disk", "import only VMs that boot from a disk")
        # By default, the first disk in the boot order boots, or else the first disk.
        boot = self.boot or next(key for key in (*boot_order, *keys) if key in keys)
        if boot not in keys:
            raise refuse_source(f"it has no disk {shown(boot)}", f"give --boot-disk one of {', '.join(keys)}")
        if boot in self.skipped:
            raise refuse_source(f"its boot disk {boot} cannot be skipped", "name another with --boot-disk")
        return [boot, *(key for key in keys if key != boot and key not in self.skipped)]

    def skipped_boot_disk_warnings(self, keys: Sequence[str], *, boot_order: Sequence[str]) -> list[str]:
        """Warn of each of these disks that is skipped although it is in the boot order."""
        skipped = [key for key in keys if key in boot_order and key in self.skipped]
        return [
            f"{key} is skipped, but is in its boot order: it will not boot if it needs that disk" for key in skipped
        ]


def set_boot_order(devices: messages.KeptDevices, keys: Sequence[str], *, boot_order: Sequence[str]) -> None:
    """Put the further disks behind the boot disk in the source's boot order. `keys` are those of `devices.disks`."""
    further_keys = dict.fromkeys(key for key in boot_order if key in keys[1:])
    for place, key in enumerate(further_keys, start=2):  # the boot disk has place 1
        devices.disks[keys.index(key)].boot_order = place


class Source(Protocol):
    """A virtual machine on this host. No method starts it, cuts its power or writes to its disks.

    Each raises `Refused` if the platform refuses, and `Unavailable` if it does not answer. A change may have been
    made in both cases.
    """

    def identity(self) -> str:
        """Return a text that distinguishes it from a copy with the same UUID. Records store it, messages show it."""

    def reusable_name(self) -> str:
        """Return its name, such as `proxmox:101`. Empty: the platform never gives this name to a later VM."""

    def describe(self, choice: DiskChoice) -> SourceVm:
        """Return the configuration that it runs with."""

    def opened(self, drive: Drive) -> AbstractContextManager[SourceDisk]:
        """Make a drive readable for the time of a `with` block."""

    def reported_addresses(self, mac_address: str) -> list[str]:
        """Return the IP addresses of a NIC according to the guest agent."""

    def other_users(self, disks: Sequence[Drive]) -> list[DiskUser]:
        """Return the platform's other guests that use these disks. Disks that no guest can write do not count."""

    def obstacles(self, choice: DiskChoice, *, locked_by_us: bool) -> list[str]:
        """Return the reasons why the VM cannot be shut down and kept off, each as `PROBLEM: FIX`."""

    def is_off(self) -> bool:
        """Return whether it is certainly off."""

    def has_autostart(self) -> bool:
        """Return whether it starts when its host boots."""

    def set_autostart(self, *, on: bool) -> None:
        """Change whether it starts when its host boots."""

    def request_shutdown(self, *, timeout_s: int) -> None:
        """Ask the guest to shut down. It may still run when this returns."""

    def lock(self) -> None:
        """Make the platform refuse to start it, if the platform can. This may be repeated."""

    def way_back(self, *, autostart: bool, start: bool = True, unlock: bool = True) -> list[str]:
        """Return the rollback commands, which put the VM into service again. Empty: they are not known."""


def format_lost_settings(names: Iterable[str], consequences: Mapping[str, str]) -> list[str]:
    """Return warnings that name lost settings. Settings with the same consequence share one warning.

    `consequences` maps a pattern of names to a sentence, in which `{}` stands for the matching names.
    """
    groups: dict[str, list[str]] = {}
    for name in sorted(set(names)):
        matching = (sentence for pattern, sentence in consequences.items() if re.fullmatch(pattern, name))
        consequence = next(matching, "these settings are not kept: {}")
        groups.setdefault(consequence, []).append(name)
    return [sentence.format(join_printable(group)) for sentence, group in groups.items()]


def join_printable(names: Sequence[str]) -> str:
    """Join untrusted strings from a configuration or a guest into one printable line of bounded length."""
    more = f" and {len(names) - _LISTED_MAX} more" if len(names) > _LISTED_MAX else ""
    return printable(", ".join(name[:_NAME_LENGTH_MAX] for name in names[:_LISTED_MAX])) + more


def refuse_source(problem: str, fix: str) -> Refused:
    """Return the refusal of a source. The caller raises it."""
    return refuse(Reason.BAD_REQUEST, printable(problem), fix=printable(fix))
