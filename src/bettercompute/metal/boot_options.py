"""How one machine boots its ramdisk: kernel arguments, a tagged VLAN, and Secure Boot."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from bettercompute.protocol.statuses import Reason, refuse

__all__ = ["VLAN_ARGUMENT", "BootOptions", "check_kernel_args", "check_vlan"]

VLAN_ARGUMENT: Final = "bcd.vlan"
"""Tells the ramdisk its VLAN."""

_CHARACTERS_MAX: Final = 256
_VLAN_MAX: Final = 4094
# Without quotes, `$`, `;` and slashes, an argument is plain text to iPXE and GRUB, and names no file.
_ARGUMENT: Final = re.compile(r"(?P<name>[a-z0-9_][a-z0-9_.-]*)(=[A-Za-z0-9_.,:=+@-]*)?")
# Linux passes unknown arguments to init, where `single` starts a shell and `init=` any program. That would be root
# on the machine without an approver. So we accept only DRIVER.OPTION=VALUE and these hardware arguments.
_HARDWARE_ARGUMENTS: Final = frozenset(
    {"acpi", "acpi_enforce_resources", "acpi_osi", "amd_iommu", "clocksource", "console", "debug", "dis_ucode_ldr"}
    | {"earlycon", "earlyprintk", "efi", "ghes_disable", "hest_disable", "idle", "ignore_loglevel", "intel_iommu"}
    | {
        "initcall_blacklist",
        "intremap",
        "iomem",
        "iommu",
        "irqpoll",
        "loglevel",
        "maxcpus",
        "mce",
        "mem",
        "mitigations",
    }
    | {
        "module_blacklist",
        "no_timer_check",
        "noapic",
        "nokaslr",
        "nolapic",
        "nomodeset",
        "nosmt",
        "nox2apic",
        "nr_cpus",
    }
    | {"numa", "panic", "pci", "pcie_aspm", "pcie_port_pm", "pcie_ports", "quiet", "reboot", "swiotlb", "tsc", "video"}
)
# Prefixes that are refused in DRIVER.OPTION=VALUE, because they configure software and not hardware.
_NOT_DRIVERS: Final = frozenset({"bcd", "block2mtd", "dm_mod", "pstore_blk", "rd", "sysctl", "systemd", "udev"})


@dataclass(frozen=True, slots=True, kw_only=True)
class BootOptions:
    """The boot settings of one machine. The defaults suit most machines."""

    kernel_args: str = ""
    tagged_vlan: int = 0
    """0: the boot network is untagged."""
    secure_boot: bool = False


def check_kernel_args(text: str) -> str:
    """Return kernel arguments with single spaces between them. Raises `Refused`, which does not quote them."""
    arguments = text.split()
    if len(text) > _CHARACTERS_MAX:
        raise refuse(Reason.BAD_REQUEST, f"kernel_args has more than {_CHARACTERS_MAX} characters: leave some out")
    for number, argument in enumerate(arguments, 1):
        found = _ARGUMENT.fullmatch(argument)
        name = found["name"].replace("-", "_") if found else ""  # Linux treats - and _ in a name alike
        driver, dot, _ = name.partition(".")
        is_allowed = (driver not in _NOT_DRIVERS) if dot else (name in _HARDWARE_ARGUMENTS)
        if not is_allowed:
            raise refuse(
                Reason.BAD_REQUEST,
                f"argument {number} of kernel_args is not one for hardware: give such as nomodeset, pci=realloc, "
                "iommu=pt, console=ttyS1,115200 or DRIVER.OPTION=VALUE, without quotes or slashes",
            )
    return " ".join(arguments)


def check_vlan(vlan: int) -> int:
    """Return the id of a VLAN, or 0 for none. Raises `Refused`."""
    if not 0 <= vlan <= _VLAN_MAX:
        raise refuse(Reason.BAD_REQUEST, f"tagged_vlan must be a number from 1 to {_VLAN_MAX}, or 0 for none")
    return vlan
