"""What a running guest needs of the host to which it migrates live. See docs/vms/moves.md.

Only a known difference counts against a host. If an older host daemon (bcd) does not report a property, the host passes
this check, and refuses the migration itself if it cannot run the guest.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from bettercompute.protocol import capabilities, messages
from bettercompute.text.quoting import printable
from bettercompute.vms.guest import emulators

__all__: list[str] = []

EMULATED: Final = "emulated"
"""The CPU vendor that a host reports if QEMU emulates the CPU."""

NO_LINK: Final = "no-link"
INCOMPATIBLE_CPU: Final = "poorer-cpu"
NO_MACHINE_TYPE: Final = "no-machine-type"
NO_FIRMWARE: Final = "no-firmware"
OTHER_LAYOUT: Final = "other-layout"
REASONS: Final = (NO_LINK, INCOMPATIBLE_CPU, NO_MACHINE_TYPE, NO_FIRMWARE, OTHER_LAYOUT)

_FEATURES_SHOWN: Final = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveMigrationRequirements:
    """The hardware with which a guest was booted. An empty value is not known, or not needed."""

    cpu_vendor: str = ""
    cpu_features: frozenset[str] = frozenset()
    machine_type: str = ""
    firmware: str = ""
    balloon: bool = False


def firmware_name(*, code_bytes: int, variables_bytes: int, smm: bool) -> str:
    """Name a kind of UEFI firmware. Only the file sizes must match, because the contents migrate with the memory."""
    return f"{code_bytes}/{variables_bytes}{'/smm' * smm}"


def requirements_from_report(
    report: messages.AttestedReportBody, status: messages.InstanceStatus
) -> LiveMigrationRequirements:
    """Return a guest's hardware needs from its host's signed report."""
    # `needs_number` is the guest's position in `report.guest_needs`, counted from 1. 0: the host has not reported it.
    if not 0 < status.needs_number <= len(report.guest_needs):
        return LiveMigrationRequirements(machine_type=status.machine_type)
    reported, emulator = report.guest_needs[status.needs_number - 1], report.room.emulator
    return LiveMigrationRequirements(
        cpu_vendor=emulator.cpu_vendor,
        # libvirt lists some features, such as `ht`, for guests only. Even an identical host would seem to lack them.
        cpu_features=frozenset(reported.cpu_features).intersection(emulator.cpu_features),
        machine_type=status.machine_type,
        firmware=reported.firmware,
        balloon=reported.balloon,
    )


def find_host_mismatch(room: messages.HostRoom, needs: LiveMigrationRequirements) -> tuple[str, str]:
    """Return the reason why a host cannot take a guest live, and a clause whose subject is the host. Empty: it can."""
    offered = room.emulator
    if not room.link.endpoint:
        fix = "give it a default route, or set `link_endpoint` under [instances]"
        return NO_LINK, f"has no address at which another host can reach it: {fix}"
    if emulators.lacks_machine(offered, needs.machine_type):
        return NO_MACHINE_TYPE, f"has a QEMU without the VM's machine type {printable(needs.machine_type)}"
    if needs.balloon and capabilities.HOST_MEMORY_OVERCOMMIT not in room.capabilities:
        return OTHER_LAYOUT, "has a bcd that cannot give the VM its memory balloon: upgrade it"
    # A host that reports no CPU vendor reports neither CPU features nor firmware.
    if not offered.cpu_vendor:
        return "", ""
    if needs.cpu_vendor not in ("", offered.cpu_vendor):
        return INCOMPATIBLE_CPU, printable(f"has an {offered.cpu_vendor} CPU, and the VM an {needs.cpu_vendor} one")
    # If the host lists no CPU features, they are unknown, and none counts as missing.
    if offered.cpu_features and (missing := sorted(needs.cpu_features.difference(offered.cpu_features))):
        more = f" and {len(missing) - _FEATURES_SHOWN} more" if len(missing) > _FEATURES_SHOWN else ""
        return INCOMPATIBLE_CPU, f"has a CPU without the VM's {printable(', '.join(missing[:_FEATURES_SHOWN]))}{more}"
    if needs.firmware and needs.firmware not in offered.firmware:
        return NO_FIRMWARE, "has no UEFI firmware of the VM's size: install the same package ovmf or edk2-ovmf"
    return "", ""
