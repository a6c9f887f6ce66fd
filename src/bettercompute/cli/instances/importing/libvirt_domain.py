"""Turn the XML of a libvirt domain, as `virsh dumpxml` prints it, into the description of a VM to import.

A loss is a feature that the new instance cannot keep, and that the operator must accept with `--drop`. Other lost
settings only cause warnings. A drive's `fault` says why the import must not open it.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterator, Mapping, Sequence
from typing import Final
from xml.etree.ElementTree import Element, ParseError, fromstring

from bettercompute.cli.instances.importing import libvirt_devices, libvirt_elements, sector_sizes
from bettercompute.cli.instances.importing.libvirt_devices import attribute, parse_number
from bettercompute.cli.instances.importing.nics import Nic, assign_nic_roles
from bettercompute.cli.instances.importing.source import (
    SECURE_BOOT_ON_PC,
    DiskChoice,
    Drive,
    Feature,
    Hardware,
    SourceVm,
    refuse_source,
    set_boot_order,
)
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown

__all__: list[str] = []

NVRAM: Final = "nvram"
_QEMU_NAMESPACE: Final = "{http://libvirt.org/schemas/domain/qemu/1.0}"
_HOST_DEVICES: Final = ("hostdev", "filesystem", "shmem", "interface[@type='hostdev']", "*[@type='dev']")
_AGENT: Final = "devices/channel/target[@name='org.qemu.guest_agent.0']"
# libvirt's own filters against spoofing. They are no loss, because our hosts filter every instance alike.
_ANTI_SPOOFING: Final = re.compile("clean-traffic|no-(mac|ip|ipv6|arp|arp-ip|arp-mac)-spoofing")
_UEFI_LOADER: Final = re.compile("ovmf|edk2")
_BIOS_LOADER: Final = re.compile(r"seabios|^/usr/share/qemu[^/]*/bios[^/]*\.bin$|/hvmloader$")
_SAFE_CEPH_NAME: Final = re.compile(r"[\w./-]+")


def parse(xml: str) -> Element:
    """Return the root of a domain's XML."""
    try:
        return fromstring(xml)  # noqa: S314 - the host's own libvirt has written it
    except (ParseError, ValueError, LookupError) as error:
        raise refuse_source(f"`virsh dumpxml` has printed no XML ({error})", "check libvirt") from None


def describe(domain: Element, choice: DiskChoice) -> SourceVm:
    """Return the VM of a domain, or refuse it."""
    _refuse_unsupported(domain)
    interfaces = {f"net{index}": nic for index, nic in enumerate(_virtual_nics(domain))}
    roles = assign_nic_roles([_nic(key, nic) for key, nic in interfaces.items()], choice.nics)
    kept_nics = [interfaces[key] for key in roles.kept]
    public_nic = kept_nics[0]  # the others join private networks
    private_nics = [
        joined.to_kept_nic(libvirt_devices.read_nic(domain, interfaces[joined.nic.key])) for joined in roles.joined
    ]
    drives = {attribute(disk, "target", "dev"): disk for disk in domain.findall("devices/disk")}
    cd_keys = [key for key, disk in drives.items() if disk.get("device") in ("cdrom", "floppy")]
    all_disk_keys = [key for key in drives if key not in cd_keys]
    boot_order = _boot_order(drives)
    disk_keys = choice.ordered(all_disk_keys, boot_order=boot_order)  # without skipped disks, and the boot disk first
    firmware, unknown_loader = _choose_firmware(domain, stated=choice.firmware)
    is_uefi = firmware == "uefi"
    devices = libvirt_devices.read_kept_devices(
        domain, nic=public_nic, disks=[drives[key] for key in disk_keys], further_nics=private_nics
    )
    set_boot_order(devices, disk_keys, boot_order=boot_order)
    return SourceVm(
        name=domain.findtext("name", ""),
        hardware=Hardware(
            uuid=_uuid(domain),
            mac_address=attribute(public_nic, "mac", "address").lower(),
            firmware=firmware,
            devices=devices,
            disks=[_drive(key, drives[key]) for key in disk_keys],
        ),
        vcpus=parse_number(attribute(domain, "vcpu", "current") or domain.findtext("vcpu", "1")),
        # libvirt always prints KiB.
        memory_bytes=parse_number(domain.findtext("memory", "")) << 10,
        # An empty CD drive has no `volume`.
        cds=[cd for key in cd_keys if key not in choice.skipped and (cd := _drive(key, drives[key])).volume],
        join=roles.join,
        unknown_loader=unknown_loader,
        uefi_variables=_uefi_variables(domain) if is_uefi and NVRAM not in choice.skipped else None,
        # The IPv4 values of the NIC's anti-spoofing filter count as static addresses, its IPv6 values only as allowed.
        addresses=_filter_values(public_nic, "IP"),
        allowed_addresses=_filter_values(public_nic, "IPV6"),
        has_agent=domain.find(_AGENT) is not None,
        cpu_model=domain.findtext("cpu/model") or attribute(domain, "cpu", "mode", "qemu64"),
        uses_dhcp=public_nic.get("type") in ("user", "network"),
        secure_boot=_has_secure_boot(domain) and devices.chipset == "q35",
        supports_secure_boot=attribute(domain, "os/loader", "secure") == "yes" and devices.chipset == "q35",
        is_windows=_is_windows(domain),
        generation_id=domain.findtext("genid", ""),
        is_nested=_is_nested(domain),
        timezone=_timezone(domain),
        sector_size_settings=_sector_size_settings(domain, {key: drives[key] for key in disk_keys}),
        losses=_losses(domain, kept_nics, chipset=devices.chipset, lost_nics=roles.loss),
        warnings=[
            *choice.skipped_boot_disk_warnings(all_disk_keys, boot_order=boot_order),
            *_warnings(domain, skipped=[drives[key] for key in drives if key in choice.skipped]),
        ],
    )


def attached_disks(domain: Element) -> list[Drive]:
    """Return the disks and CDs of any domain, even of one that cannot be imported."""
    return [_drive(attribute(disk, "target", "dev"), disk) for disk in domain.findall("devices/disk")]


def _sector_size_settings(domain: Element, disks: Mapping[str, Element]) -> list[str]:
    """Return the settings that give these disks logical sectors of another size than 512 bytes."""
    keys = [key for key, disk in disks.items() if attribute(disk, "blockio", "logical_block_size", "512") != "512"]
    settings = [f"logical_block_size of {key}" for key in keys]
    qemu_elements = (element for element in domain.iter() if element.tag.startswith(_QEMU_NAMESPACE))
    arguments = " ".join(f"{element.get('name', '')} {element.get('value', '')}" for element in qemu_elements)
    if sector_sizes.is_set_by_arguments(arguments, skipped=()):
        settings.append("logical_block_size in its arguments for QEMU")
    return settings


def _refuse_unsupported(domain: Element) -> None:
    if domain.findtext("os/type") != "hvm" or attribute(domain, "os/type", "arch") not in ("x86_64", "i686"):
        raise refuse_source("it is no virtual machine for x86", "import only those")
    if domain.find("os/kernel") is not None:
        raise refuse_source(
            "it boots a kernel that is a file of its host", "install a kernel and a boot loader in the guest"
        )


def _virtual_nics(domain: Element) -> list[Element]:
    """Return the NICs that are not passed through from the host, or refuse a domain that has none."""
    nics = [nic for nic in domain.findall("devices/interface") if nic.get("type") != "hostdev"]
    if not nics:
        raise refuse_source("it has no virtual NIC", "give it one")
    return nics


def _boot_order(drives: Mapping[str, Element]) -> list[str]:
    bootable = {
        parse_number(order): key
        for key, disk in drives.items()
        if (order := attribute(disk, "boot", "order", default=""))
    }
    return [bootable[order] for order in sorted(bootable)]


def _choose_firmware(domain: Element, *, stated: str) -> tuple[str, str]:
    """Return the firmware, and the loader's path if that firmware is only a guess. `stated` is `--firmware`."""
    if firmware := _detect_firmware(domain) or stated:
        return firmware, ""
    return "bios", domain.findtext("os/loader", "").strip()


def _detect_firmware(domain: Element) -> str:
    """Return `bios` or `uefi`. Empty: it is unknown. A loader in ROM may be either, and only its path tells which."""
    selected, path = attribute(domain, "os", "firmware"), domain.findtext("os/loader", "").strip().lower()
    if selected == "efi" or attribute(domain, "os/loader", "type") == "pflash":
        return "uefi"
    if selected == "bios" or not path:
        return "bios"
    if _UEFI_LOADER.search(path):
        # With a Compatibility Support Module, OVMF boots guests of both kinds.
        return "" if "csm" in path else "uefi"
    return "bios" if _BIOS_LOADER.search(path) else ""


def _filter_values(interface: Element, name: str) -> list[str]:
    """Return the values of a parameter of the NIC's network filter."""
    return [parameter.get("value", "") for parameter in interface.findall(f"filterref/parameter[@name='{name}']")]


def _nic(key: str, interface: Element) -> Nic:
    addresses = _filter_values(interface, "IP")
    return Nic(key=key, mac_address=attribute(interface, "mac", "address").lower(), addresses=addresses)


def _is_nested(domain: Element) -> bool:
    """Return whether the guest may have VMX or SVM, either by an explicit CPU feature or from the host's CPU."""
    flags = domain.iterfind("cpu/feature")
    if policies := {flag.get("policy") for flag in flags if flag.get("name") in ("vmx", "svm")}:
        return not policies <= {"disable", "forbid"}
    return attribute(domain, "cpu", "mode") in ("host-passthrough", "host-model", "maximum")


def _uuid(domain: Element) -> str:
    try:
        return str(uuid.UUID(domain.findtext("uuid", "")))
    except ValueError:
        raise refuse_source("its XML has no UUID", "check libvirt") from None


def _drive(key: str, disk: Element) -> Drive:
    """Return a disk or CD. Its `volume` is a name in a libvirt pool, a name on Ceph, or a path."""
    pool, path = attribute(disk, "source", "pool"), _path(disk)
    volume, fault = path, ""
    if disk.get("type") == "volume":
        volume = attribute(disk, "source", "volume")
    elif attribute(disk, "source", "protocol") == "rbd":
        volume = _ceph_name(disk)
        fault = "" if volume else "its names on Ceph have unusual characters"
    elif not path:  # other network storage, such as iSCSI, or an empty CD drive
        fault = f"its storage is of the type {shown(attribute(disk, 'source', 'protocol') or disk.get('type'))}"
        volume = attribute(disk, "source", "name")
    elif not _is_safe_path(path):
        fault = f"its path {shown(path)} is not absolute, or has `..`"
    if disk.get("device") == "lun":
        fault = "it is a SCSI device of the host"
    elif disk.find(".//encryption") is not None or disk.find(".//slices") is not None:
        fault = "libvirt decrypts it, or uses only a slice of its file"
    layers = (*disk.iter("backingStore"), *disk.iter("dataStore"))
    return Drive(
        key=key,
        volume=volume,
        pool=pool,
        format=attribute(disk, "driver", "type", "raw"),
        other_files={_path(layer): attribute(layer, "format", "type") for layer in layers if _path(layer)},
        fault=fault,
        is_read_only=disk.find("readonly") is not None,
        is_shareable=disk.find("shareable") is not None,
    )


def _path(element: Element) -> str:
    return attribute(element, "source", "file") or attribute(element, "source", "dev")


def _is_safe_path(path: str) -> bool:
    return path.startswith("/") and ".." not in path.split("/")


def _ceph_name(disk: Element) -> str:
    """Return QEMU's `rbd:` name of an image on Ceph, or an empty string if a part has unsafe characters.

    The name has no secret key, which a process list would show. QEMU reads the key from /etc/ceph.
    """
    name, user = attribute(disk, "source", "name"), attribute(disk, ".//auth", "username", "admin")
    hosts = [(host.get("name", ""), host.get("port", "")) for host in disk.findall("source/host")]
    # A host may be an IPv6 address, so colons are safe in it.
    monitor_words = [word.replace(":", "") for host, port in hosts for word in (host, port) if word]
    if not all(map(_SAFE_CEPH_NAME.fullmatch, (name, user, *monitor_words))):
        return ""
    monitors = ";".join(_monitor_address(host, port) for host, port in hosts)
    if not monitors:
        return f"rbd:{name}:id={user}"
    escaped_monitors = monitors.replace(":", r"\:").replace(";", r"\;")
    return f"rbd:{name}:id={user}:mon_host={escaped_monitors}"


def _monitor_address(host: str, port: str) -> str:
    address = f"[{host}]" if ":" in host else host
    return f"{address}:{port}" if port else address


def _uefi_variables(domain: Element) -> Drive | None:
    nvram = domain.find("os/nvram")
    if nvram is None or not (path := _path(nvram) or (nvram.text or "").strip()):
        return None
    fault = "" if _is_safe_path(path) else f"its path {shown(path)} is not absolute, or has `..`"
    return Drive(key=NVRAM, volume=path, format=nvram.get("format", "raw"), fault=fault)


def _has_secure_boot(domain: Element) -> bool:
    if enrolled_keys := attribute(domain, "os/firmware/feature[@name='enrolled-keys']", "enabled"):
        return enrolled_keys == "yes"
    return attribute(domain, "os/loader", "secure") == "yes"


def _is_windows(domain: Element) -> bool:
    """Detect Windows by virt-install's metadata, or else by Hyper-V features, which only Windows is given."""
    if system := attribute(domain, "metadata/{*}libosinfo/{*}os", "id"):
        return "//microsoft.com/win" in system
    return domain.find("features/hyperv") is not None


def _timezone(domain: Element) -> str | None:
    """Return the time zone of the hardware clock. Empty: UTC. None: the local time of its host."""
    offset = attribute(domain, "clock", "offset")
    if offset == "localtime" or (offset == "variable" and attribute(domain, "clock", "basis") == "localtime"):
        return None
    return attribute(domain, "clock", "timezone")


def _losses(domain: Element, nics: Sequence[Element], *, chipset: str, lost_nics: str) -> dict[Feature, str]:
    host_devices = ", ".join(
        sorted({device.tag for path in _HOST_DEVICES for device in domain.findall(f"devices/{path}")})
    )
    has_arguments = any(domain.find(f"{_QEMU_NAMESPACE}{tag}") is not None for tag in ("commandline", "override"))
    losses = {
        Feature.FIREWALL: _lost_firewall(domain, nics),
        Feature.NICS: lost_nics,
        Feature.VLAN: "a VLAN on its NIC" if nics[0].find("vlan") is not None else "",
        Feature.PASSTHROUGH: host_devices and f"devices of its host ({host_devices})",
        Feature.SECURE_BOOT: SECURE_BOOT_ON_PC if _has_secure_boot(domain) and chipset != "q35" else "",
        Feature.TPM: "a TPM, which may hold the keys of its disks" if domain.find("devices/tpm") is not None else "",
        Feature.QEMU_ARGS: "its own arguments for QEMU" if has_arguments else "",
    }
    return {feature: what for feature, what in losses.items() if what}


def _lost_firewall(domain: Element, nics: Sequence[Element]) -> str:
    if _nova_metadata(domain):
        return "OpenStack's security groups as its firewall"
    names = {attribute(nic, "filterref", "filter") for nic in nics}
    custom_filters = sorted(name for name in names if name and not _ANTI_SPOOFING.fullmatch(name))
    return f"firewall rules ({', '.join(custom_filters)})" if custom_filters else ""


def _nova_metadata(domain: Element) -> list[Element]:
    return [element for element in domain.findall("metadata/*") if "openstack.org/xmlns/libvirt/nova" in element.tag]


def _warnings(domain: Element, *, skipped: Sequence[Element]) -> Iterator[str]:
    # These elements get no warning here, because `_losses` reports them. A CD's read-only flag needs none either.
    losses = [
        device for path in (*_HOST_DEVICES, "tpm", "interface/vlan") for device in domain.findall(f"devices/{path}")
    ]
    cd_flags = domain.findall("devices/disk[@device='cdrom']/readonly")
    yield from libvirt_elements.lost_setting_warnings(
        domain, left_out={*skipped, *losses, *cd_flags, *_nova_metadata(domain)}
    )
    maximum_kib = parse_number(domain.findtext("memory", ""))
    current_kib = parse_number(domain.findtext("currentMemory", "0"))
    if 0 < current_kib < maximum_kib:
        sizes = f"{format_size(current_kib << 10)} of {format_size(maximum_kib << 10)}"
        yield f"its balloon leaves it {sizes}, and an instance has none: without --memory or --plan it gets all"
    # QEMU's own machine types are `pc`, `q35`, and names that end in a version. The rest are a distribution's.
    machine = attribute(domain, "os/type", "machine", "pc")
    if not re.fullmatch(r"pc|q35|.*-[1-9][0-9.]+", machine):
        yield f"its machine type {shown(machine)} is replaced by one of QEMU's own, so Windows may find new devices"
