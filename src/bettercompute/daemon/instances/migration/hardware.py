"""Describe a running guest's hardware as plain values, and rebuild it on the new host of a live migration.

No XML crosses between hosts, because a domain can name any file. A layout is the version number of a guest's set of
devices, and must be equal on both hosts.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final
from xml.etree.ElementTree import Element, SubElement, fromstring, tostring

from bettercompute.daemon.instances.libvirt import host_capabilities, windows_domain
from bettercompute.daemon.instances.libvirt.domain import BALLOON_LAYOUTS, LAYOUT, layout_of
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_CPU_FEATURES
from bettercompute.vms.guest.hardware import is_cpu_name, is_machine_type
from bettercompute.vms.guest.live_migration_requirements import firmware_name

__all__ = ["describe", "with_hardware"]

# Added to the layout number of a guest with a VM generation ID, so that a bcd without that device refuses the guest
# before the copy.
_WITH_GENERATION_ID: Final = 1_000


def describe(xml: str) -> messages.GuestHardware:
    """Read the definition of a running domain."""
    domain = fromstring(xml)  # noqa: S314 - this host's libvirt has written it
    features = list(domain.iterfind("cpu/feature"))
    hardware = messages.GuestHardware(
        layout=layout_of(domain) + (_WITH_GENERATION_ID if domain.findtext("genid") else 0),
        machine_type=_attribute(domain, "os/type", "machine"),
        emulated=domain.get("type") != "kvm",
        cpu_model=domain.findtext("cpu/model", ""),
        cpu_features=[feature.get("name", "") for feature in features if feature.get("policy") in ("require", "force")],
        cpu_features_off=[feature.get("name", "") for feature in features if feature.get("policy") == "disable"],
        queues=int(_attribute(domain, "devices/interface/driver", "queues") or 1),
        hyperv=windows_domain.has_hyperv(domain),
    )
    if loader := domain.findtext("os/loader"):
        hardware.firmware_bytes = Path(loader).stat().st_size
        hardware.variables_bytes = Path(domain.findtext("os/nvram", "")).stat().st_size
        hardware.smm = _attribute(domain, "os/loader", "secure") == "yes"
    return hardware


def has_balloon(hardware: messages.GuestHardware) -> bool:
    """Return whether the guest was booted with a balloon. It keeps that, whether or not its next host overcommits."""
    return hardware.layout % _WITH_GENERATION_ID in BALLOON_LAYOUTS.values()


def with_hardware(xml: str, hardware: messages.GuestHardware, layout: int = LAYOUT) -> str:
    """Apply the hardware that the old host has reported to this host's XML of the guest.

    `layout` is the layout of `xml`. Raises `InstanceFailed` if the hardware is invalid, or this host cannot provide it.
    """
    domain = fromstring(xml)  # noqa: S314 - `domain_xml` has written it
    names = [*hardware.cpu_features, *hardware.cpu_features_off, hardware.cpu_model or "none"]
    if len(names) > MAX_CPU_FEATURES or not all(map(is_cpu_name, names)) or not is_machine_type(hardware.machine_type):
        raise InstanceFailed("bad-offer", "the old host has reported hardware that cannot be: look at that host")
    expected_layout = layout
    if (generation_id := domain.find("genid")) is not None:
        if hardware.layout == layout:
            # An earlier bcd has started the guest without a generation ID, so it must not get one here.
            domain.remove(generation_id)
        else:
            expected_layout += _WITH_GENERATION_ID
    if hardware.layout != expected_layout:
        fix = "give both hosts the same release of bcd, or migrate it with --no-live"
        raise InstanceFailed("other-layout", f"this host's bcd gives guests other devices than the guest has: {fix}")
    is_emulated_here = domain.get("type") != "kvm"
    is_kvm_without_cpu_model = not hardware.emulated and not hardware.cpu_model
    # A KVM guest has no named CPU model if its host's CPU is passed through, and such a CPU cannot be rebuilt here.
    if hardware.emulated != is_emulated_here or is_kvm_without_cpu_model:
        raise InstanceFailed(
            "poorer-cpu", "only one of the hosts has KVM: choose another, or migrate it with --no-live"
        )
    [system], [cpu] = domain.findall("os"), domain.findall("cpu")
    for kind in system.iterfind("type"):
        kind.set("machine", hardware.machine_type)
    if hardware.cpu_model:
        _set_cpu(cpu, hardware)
    windows_domain.set_hyperv(domain, present=hardware.hyperv)
    # A UEFI guest has `firmware="efi"`, which asks libvirt to choose the UEFI files. Name them instead.
    if system.attrib.pop("firmware", None):
        _set_firmware(domain, system, hardware)
    return tostring(domain, encoding="unicode")


def _set_cpu(cpu: Element, hardware: messages.GuestHardware) -> None:
    # Without the full check, QEMU silently leaves out what this host's CPU lacks.
    cpu.attrib = {"mode": "custom", "match": "exact", "check": "full"}
    for feature in cpu.findall("feature"):
        cpu.remove(feature)
    SubElement(cpu, "model", fallback="forbid").text = hardware.cpu_model
    for policy, names in (("require", hardware.cpu_features), ("disable", hardware.cpu_features_off)):
        for name in names:
            SubElement(cpu, "feature", policy=policy, name=name)


def _set_firmware(domain: Element, system: Element, hardware: messages.GuestHardware) -> None:
    """Name the firmware files. For an incoming guest, libvirt 9 chooses none, and crashes if none is named."""
    code, template = _firmware_like(hardware)
    for choice in system.findall("firmware"):
        system.remove(choice)
    SubElement(system, "loader", readonly="yes", secure="yes" if hardware.smm else "no", type="pflash").text = code
    for variables in system.iterfind("nvram"):
        variables.set("template", template)
    if hardware.smm:
        for features in domain.iterfind("features"):
            SubElement(features, "smm", state="on")


def _firmware_like(hardware: messages.GuestHardware) -> tuple[str, str]:
    """Return this host's firmware code and variables template of the same kind and size as the guest's.

    Their contents may differ, because the guest's firmware is copied with its memory.
    """
    name = firmware_name(code_bytes=hardware.firmware_bytes, variables_bytes=hardware.variables_bytes, smm=hardware.smm)
    if files := host_capabilities.find_firmware_files().get(name):
        return files
    fix = "install the same package ovmf or edk2-ovmf on both hosts, or migrate it with --no-live"
    raise InstanceFailed("no-firmware", f"this host has no UEFI firmware of the guest's size: {fix}")


def _attribute(domain: Element, path: str, name: str) -> str:
    return next((element.get(name, "") for element in domain.iterfind(path)), "")
