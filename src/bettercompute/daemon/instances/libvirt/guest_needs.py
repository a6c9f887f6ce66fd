"""Read the CPU features, firmware and balloon that a running guest needs of a host that it migrates to live.

They are read once after each boot, and the control plane uses them to choose that host.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection
from typing import Final

from bettercompute.daemon.instances.libvirt import host_capabilities
from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX
from bettercompute.daemon.instances.libvirt.virsh import virsh
from bettercompute.daemon.instances.migration.hardware import describe, has_balloon
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.protocol import messages
from bettercompute.vms.guest import live_migration_requirements

__all__: list[str] = []

# Matches the XML of one running domain, and captures its allocation id. Only a running domain has the attribute `id`,
# and only its XML shows the CPU that QEMU has really given it.
_RUNNING: Final = re.compile(rf"(?ms)^<domain [^>]* id=.*?<name>{NAME_PREFIX}([^<]+)<.*?^</domain>")


async def read(allocation_ids: Collection[str]) -> dict[str, messages.GuestNeeds]:
    """Return the requirements of each of these booted guests that libvirt still describes."""
    text = ""
    with contextlib.suppress(ProgramFailed):
        text = await virsh("; ".join(f"dumpxml {NAME_PREFIX}{name}" for name in allocation_ids))
    return {domain[1]: await _needs(domain[0]) for domain in _RUNNING.finditer(text)}


async def _needs(xml: str) -> messages.GuestNeeds:
    try:
        hardware = describe(xml)
    except OSError:  # an update has removed its firmware's file
        return messages.GuestNeeds()
    features = await host_capabilities.expand_cpu_features(
        hardware.cpu_model, added=hardware.cpu_features, removed=hardware.cpu_features_off
    )
    firmware = live_migration_requirements.firmware_name(
        code_bytes=hardware.firmware_bytes, variables_bytes=hardware.variables_bytes, smm=hardware.smm
    )
    if not hardware.firmware_bytes:  # the guest boots with BIOS
        firmware = ""
    return messages.GuestNeeds(cpu_features=features, firmware=firmware, balloon=has_balloon(hardware))
