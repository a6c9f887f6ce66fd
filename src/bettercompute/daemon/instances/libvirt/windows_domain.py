"""What the domain of a Windows guest has beyond the usual one, and the hardware clock of any guest.

Enlightenments are the paravirtual features of Hyper-V that KVM can offer, with which Windows runs faster.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import Element

from bettercompute.daemon.instances.libvirt.elements import add
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from bettercompute.vms.guest import time_zones
from bettercompute.vms.guest.guest_options import WINDOWS

__all__: list[str] = []

NO_HYPERV: Final = re.compile("Hyper-V .* is not supported|host doesn't support hyperv")
"""How QEMU and libvirt refuse an enlightenment that the host's KVM lacks."""

# KVM has had them all since Linux 4.20, on any CPU. Left out are `reenlightenment`, which ties a live migration to
# hosts with one TSC frequency, and `evmcs` and `avic`, which tie it to one maker's CPUs.
_ENLIGHTENMENTS: Final = "relaxed vapic spinlocks vpindex runtime synic stimer frequencies tlbflush ipi"
_ZONES: Final = "/usr/share/zoneinfo"
_SPINLOCK_RETRIES: Final = 8191
_HYPERV_CLOCK: Final = "timer[@name='hypervclock']"


def check_timezone(spec: messages.InstanceSpec) -> None:
    """Refuse a time zone that this host lacks. QEMU would silently take UTC."""
    if spec.timezone and (".." in spec.timezone or not Path(f"{_ZONES}/{_zone_of(spec)}").is_file()):
        fix = "install or update tzdata and tzdata-legacy there, or choose another with `instances set --timezone`"
        raise InstanceFailed("no-timezone", f"the host does not know the time zone {spec.timezone[:64]}: {fix}")


def add_clock(domain: Element, spec: messages.InstanceSpec) -> None:
    """Add the hardware clock, which Windows takes for local time."""
    zone = {"offset": "timezone", "timezone": _zone_of(spec)} if spec.timezone else {"offset": "utc"}
    clock = add(domain, "clock", **zone)
    if spec.os == WINDOWS:
        # Windows counts ticks, so it must get those that it has missed. Each HPET read would exit to QEMU.
        add(clock, "timer", name="rtc", tickpolicy="catchup")
        add(clock, "timer", name="pit", tickpolicy="delay")
        add(clock, "timer", name="hpet", present="no")


def _zone_of(spec: messages.InstanceSpec) -> str:
    """Return the zone's current name. Specs and backups of 0.4.0 may have a former one, whose file a host can lack."""
    with suppress(OSError):
        return time_zones.read_renamed_zones(Path(_ZONES)).get(spec.timezone, spec.timezone)
    return spec.timezone


def has_hyperv(domain: Element) -> bool:
    """Return whether a domain has the enlightenments."""
    return domain.find("features/hyperv") is not None


def set_hyperv(domain: Element, *, present: bool) -> None:
    """Give a domain the enlightenments and Hyper-V's clock, or take them away. Only KVM has them."""
    [features], [clock] = domain.findall("features"), domain.findall("clock")
    for parent, path in ((features, "hyperv"), (clock, _HYPERV_CLOCK)):
        for element in parent.findall(path):
            parent.remove(element)
    if present:
        hyperv = add(features, "hyperv")
        for name in _ENLIGHTENMENTS.split():
            options = {"retries": _SPINLOCK_RETRIES} if name == "spinlocks" else {}
            add(hyperv, name, state="on", **options)
        add(clock, "timer", name="hypervclock", present="yes")
