"""Read the configuration of a VM on Proxmox, as `qm config` prints it and as an archive stores it.

The result describes the VM for its import. A loss is a feature that the new instance cannot keep, and that the operator
must accept with `--drop`. A drive's `fault` says why the import must not open it.

`NicRoles` says which NIC becomes the public one, which join private networks (`joined`), and which are dropped.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping, Sequence
from ipaddress import ip_interface
from typing import Final
from urllib.parse import unquote

from bettercompute.cli.instances.importing import proxmox_settings, sector_sizes
from bettercompute.cli.instances.importing.addresses import single_addresses
from bettercompute.cli.instances.importing.nics import Nic, NicRoles, assign_nic_roles
from bettercompute.cli.instances.importing.proxmox_firewall import Firewall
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
from bettercompute.protocol import messages
from bettercompute.text.quoting import shown
from bettercompute.vms.guest import device_layouts

__all__: list[str] = []

Config = Mapping[str, str]

_LINE: Final = re.compile(r"([A-Za-z][\w.-]*):\s*(.*)")
# In the order in which Proxmox looks for a disk to boot.
_BUSES: Final = ("ide", "scsi", "virtio", "sata")
# `rootfs` and `mp0` are a container's.
_DISK_KEY: Final = re.compile(rf"({'|'.join(_BUSES)}|mp)[0-9]+|rootfs")
_MAC: Final = re.compile(r"[0-9a-f]{2}(?::[0-9a-f]{2}){5}")
# A volume that Proxmox manages is named `STORAGE:NAME`, and not by a path.
_VOLUME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*:[^/].*")
# The end of a cloud-init volume's name, as in `local:101/vm-101-cloudinit.qcow2`.
_CLOUD_INIT: Final = re.compile(r"[:/](?:vm-[0-9]+-)?cloudinit(?:\.[a-z0-9]+)?$")
# Captures the whole part, the fraction and the unit of a size such as `2.5G`.
_SIZE: Final = re.compile(r"([0-9]{1,18})(?:\.([0-9]{1,9}))?([KMGT]?)")
_UNITS: Final = ("", "K", "M", "G", "T")
_DYNAMIC: Final = ("dhcp", "auto")
_YES: Final = ("1", "on", "yes", "true")
# For deriving a UUID from the MAC address of a VM that has no UUID.
_NAMESPACE: Final = uuid.UUID("6f1f0c52-3f0e-4c0b-9a57-0d5d1c7e4b19")


def parse(text: str) -> dict[str, str]:
    """Return the settings before the first section. Sections hold snapshots and pending changes."""
    config = {}
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if line.startswith("["):
            break
        if found := _LINE.fullmatch(line):
            config[found[1]] = found[2]
        elif line and not line.startswith("#"):
            config[f"line {number}"] = line  # no such key is known, so a warning names it
    return config


def properties(value: str, *, default_key: str = "") -> dict[str, str]:
    """Return the parts of `local:vm-101-disk-0,size=8G`. A part without a name gets `default_key`."""
    parts = (part.strip().partition("=") for part in value.split(",") if part.strip())
    return dict((name, text) if separator else (default_key, name) for name, separator, text in parts)


def is_on(value: str | None) -> bool:
    """Return whether a boolean setting is present and true."""
    return (value or "").lower() in _YES


def describe(config: Config, choice: DiskChoice, *, firewall: Firewall | None = None) -> SourceVm:
    """Return the VM of a configuration, or refuse it."""
    _refuse_unsupported(config)
    nic_keys = _device_keys(config, "net")
    if firewall and not is_on(firewall.options.get("enable")):
        firewall = None
    ip_filters = {key: firewall.ip_sets.get(f"ipfilter-{key}", ()) if firewall else () for key in nic_keys}
    roles = assign_nic_roles([_nic(config, key, ip_filters[key]) for key in nic_keys], choice.nics)
    public_nic_key = roles.public.key
    model, mac_address = _model_and_mac(public_nic_key, properties(config[public_nic_key], default_key="model"))
    drives = {key: properties(config[key], default_key="file") for key in _device_keys(config, *_BUSES)}
    cd_keys = [key for key in drives if drives[key].get("media") == "cdrom" or _drive(key, drives[key]).is_cloud_init]
    all_disk_keys = [key for key in drives if key not in cd_keys]
    boot_order = _boot_order(config)
    disk_keys = choice.ordered(all_disk_keys, boot_order=boot_order)  # without skipped disks, and the boot disk first
    is_uefi = config.get("bios") == "ovmf"
    efi_disk = properties(config.get("efidisk0", ""), default_key="file") if is_uefi else {}
    # Ignore the EFI disk's `size`. vzdump backs up only the part that the firmware uses, which would look truncated.
    uefi_variables = _drive("efidisk0", efi_disk | {"size": ""})
    ip_config = _ip_config(config, public_nic_key)
    devices = _devices(config, roles, nic_model=model, disks={key: drives[key] for key in disk_keys})
    set_boot_order(devices, disk_keys, boot_order=boot_order)
    has_secure_boot = is_on(efi_disk.get("pre-enrolled-keys"))
    losses = _losses(config, roles, firewall=firewall, loses_secure_boot=has_secure_boot and devices.chipset != "q35")
    cores = _number("sockets", config.get("sockets", "1")) * _number("cores", config.get("cores", "1"))
    memory_mib = properties(config.get("memory", ""), default_key="current").get("current", "512")
    agent = properties(config.get("agent", ""), default_key="enabled")
    return SourceVm(
        name=config.get("name", ""),
        hardware=Hardware(
            uuid=_uuid(config, mac_address),
            mac_address=mac_address,
            firmware="uefi" if is_uefi else "bios",
            devices=devices,
            disks=[_drive(key, drives[key]) for key in disk_keys],
        ),
        vcpus=_number("vcpus", config["vcpus"]) if "vcpus" in config else cores,
        uses_dhcp=ip_config.get("ip") == "dhcp",
        # An explicit `onboot: 0` is how a billing system suspends a VM.
        is_held_off="onboot" in config and not is_on(config["onboot"]),
        memory_bytes=_number("memory", memory_mib) << 20,
        # `none` is an empty drive, and `cdrom` the host's own drive.
        cds=[
            drive
            for key in cd_keys
            if key not in choice.skipped and (drive := _drive(key, drives[key])).volume not in ("", "none", "cdrom")
        ],
        join=roles.join,
        uefi_variables=uefi_variables if efi_disk and "efidisk0" not in choice.skipped else None,
        addresses=_static_addresses(ip_config, "ip", "ip6"),
        allowed_addresses=ip_filters[public_nic_key],
        dynamic_versions=_dynamic_versions(ip_config),
        has_agent=is_on(agent.get("enabled")),
        allows_freeze=_allows_freeze(agent),
        cpu_model=properties(config.get("cpu", ""), default_key="cputype").get("cputype", "kvm64"),
        ipv6_gateway="".join(_static_addresses(ip_config, "gw6")),  # the list has at most one address
        secure_boot=has_secure_boot and devices.chipset == "q35",
        supports_secure_boot=_supports_secure_boot(efi_disk, chipset=devices.chipset),
        is_windows=_is_windows(config),
        generation_id=_generation_id(config),
        is_nested=_is_nested(config),
        timezone=_timezone(config),
        sector_size_settings=_sector_size_settings(config, choice),
        losses=losses,
        warnings=[
            *choice.skipped_boot_disk_warnings(all_disk_keys, boot_order=boot_order),
            *proxmox_settings.lost_setting_warnings(config, left_out=[*choice.skipped, *_passed_through(config)]),
        ],
    )


def attached_disks(config: Config) -> list[Drive]:
    """Return the disks of any VM or container, even of one that cannot be imported."""
    keys = [key for key in config if _DISK_KEY.fullmatch(key)]
    drives = {key: properties(config[key], default_key="file") for key in keys}
    return [_drive(key, parts) for key, parts in drives.items() if parts.get("media") != "cdrom"]


def _sector_size_settings(config: Config, choice: DiskChoice) -> list[str]:
    is_set = sector_sizes.is_set_by_arguments(config.get("args", ""), skipped=choice.skipped)
    return ["logical_block_size in its args"] if is_set else []


def _refuse_unsupported(config: Config) -> None:
    if is_on(config.get("template")):
        raise refuse_source(
            "it is a template", "import a clone of it, or add its disk with `better-compute images add`"
        )
    if config.get("arch", "x86_64") != "x86_64":
        raise refuse_source(f"its architecture is {shown(config['arch'])}", "import only x86-64 VMs")
    if not _device_keys(config, "net"):
        raise refuse_source("it has no NIC", "give it one")


def _devices(
    config: Config, roles: NicRoles, *, nic_model: str, disks: Mapping[str, Mapping[str, str]]
) -> messages.KeptDevices:
    """Return the devices as the guest sees them. `disks` has the properties of each disk, the boot disk first."""
    devices = device_layouts.build_proxmox_devices(
        chipset=_chipset(config),
        nic_model=nic_model,
        drives={key: unquote(parts.get("serial", "")) for key, parts in disks.items()},
        scsihw=config.get("scsihw", "lsi"),
        nic=roles.public.key,
        further_nics=[joined.to_kept_nic(_nic_device(config, joined.nic.key)) for joined in roles.joined],
    )
    devices.machine_version = _machine_version(config)
    for key, device in zip(disks, devices.disks, strict=True):
        device.wwn = disks[key].get("wwn", "").lower().removeprefix("0x")
    return devices


def _passed_through(config: Config) -> list[str]:
    """Return the keys of the host's devices that the VM uses."""
    keys = _device_keys(config, "hostpci", "usb", "virtiofs", "parallel", "serial")
    # `spice` and `socket` lead to Proxmox's console, and not to a device of the host.
    return [key for key in keys if not re.match(r"(host=)?spice\b|socket$", config[key])]


def _losses(
    config: Config, roles: NicRoles, *, firewall: Firewall | None, loses_secure_boot: bool
) -> dict[Feature, str]:
    """Return a description of each feature that the instance cannot keep."""
    public_nic = properties(config[roles.public.key], default_key="model")
    passed_through = _passed_through(config)
    is_filtered = any(is_on(properties(config[key]).get("firewall")) for key in roles.kept)
    losses = {
        Feature.FIREWALL: firewall.loss() if firewall and is_filtered else "",
        Feature.NICS: roles.loss,
        Feature.VLAN: f"a VLAN on {roles.public.key}" if public_nic.keys() & {"tag", "trunks"} else "",
        Feature.PASSTHROUGH: f"devices of its host ({', '.join(passed_through)})" if passed_through else "",
        Feature.SECURE_BOOT: SECURE_BOOT_ON_PC if loses_secure_boot else "",
        Feature.TPM: "a TPM, which may hold the keys of its disks" if "tpmstate0" in config else "",
        Feature.QEMU_ARGS: "its own arguments for QEMU (args)" if config.get("args") else "",
    }
    return {feature: what for feature, what in losses.items() if what}


def _dynamic_versions(ip_config: Mapping[str, str]) -> list[int]:
    """Return the IP versions whose address the guest gets by DHCP or SLAAC."""
    return [version for version, name in ((4, "ip"), (6, "ip6")) if ip_config.get(name) in _DYNAMIC]


def _allows_freeze(agent: Mapping[str, str]) -> bool:
    return all(is_on(agent.get(key, "1")) for key in ("freeze-fs", "freeze-fs-on-backup"))


def _supports_secure_boot(efi_disk: Mapping[str, str], *, chipset: str) -> bool:
    """Return whether Proxmox runs the build of OVMF that protects Secure Boot's keys, whoever has enrolled them."""
    return efi_disk.get("efitype") == "4m" and chipset == "q35"


def _generation_id(config: Config) -> str:
    # Neither 0 nor 1 is an ID: 0 turns the device off, and 1 asks Proxmox to generate a UUID when it writes the file.
    return "" if config.get("vmgenid", "0") in ("0", "1") else config["vmgenid"].lower()


def _timezone(config: Config) -> str | None:
    """Return the time zone of the hardware clock. Empty: UTC. None: the host's, which is the default for Windows."""
    return None if is_on(config.get("localtime", "1" if _is_windows(config) else "0")) else ""


def _device_keys(config: Config, *kinds: str) -> list[str]:
    """Return the keys of numbered devices, by kind and then by number."""
    return [key for kind in kinds for number in range(256) if (key := f"{kind}{number}") in config]


def _number(key: str, text: str) -> int:
    if not re.fullmatch(r"[1-9][0-9]{0,8}", text):
        raise refuse_source(f"its setting {key} is {shown(text)}", "make it a whole number")
    return int(text)


def _ip_config(config: Config, nic_key: str) -> dict[str, str]:
    """Return a NIC's settings for cloud-init. Those of `net1` are in `ipconfig1`."""
    return properties(config.get(nic_key.replace("net", "ipconfig"), ""))


def _nic(config: Config, key: str, ip_filter: Sequence[str]) -> Nic:
    ip_config = _ip_config(config, key)
    mac = _MAC.search(config[key].lower())
    addresses = [ip_config.get("ip", ""), ip_config.get("ip6", ""), *single_addresses(ip_filter)]
    return Nic(key=key, mac_address=mac[0] if mac else "", addresses=addresses)


def _nic_device(config: Config, key: str) -> messages.KeptNic:
    model, _ = _model_and_mac(key, properties(config[key], default_key="model"))
    return device_layouts.build_proxmox_nic(key, model, chipset=_chipset(config))


def _model_and_mac(key: str, nic: Mapping[str, str]) -> tuple[str, str]:
    """Return a NIC's model and MAC address. Both `virtio=MAC` and `model=virtio,macaddr=MAC` are valid."""
    for name, value in nic.items():
        if _MAC.fullmatch(value.lower()):
            return nic.get("model", name), value.lower()
    raise refuse_source(f"its NIC {key} has no MAC address", "give it one")


def _chipset(config: Config) -> str:
    machine = properties(config.get("machine", ""), default_key="type").get("type", "pc")
    if "q35" in machine:
        return "q35"
    return "pc" if machine.startswith("pc") else machine  # `kept_devices.check` refuses any other machine type


def _machine_version(config: Config) -> str:
    """Return the version of the QEMU machine type. Empty: Proxmox gives it the newest at each start."""
    # An unknown version is `()`, which compares as older than any other.
    created = _version(properties(config.get("meta", "")).get("creation-qemu", ""))
    version = _version(properties(config.get("machine", ""), default_key="type").get("type", ""))
    if not version and _is_windows(config):
        # Proxmox pins Windows to 5.1, or since 9.1 to the version at the VM's creation. QEMU 5.2 changed the ACPI
        # tables, after which Windows finds a new NIC and takes disks offline.
        version = created if created >= (9, 1) else (5, 1)
    elif not version and created < (6, 1) and (_chipset(config), config.get("ostype")) == ("q35", "l26"):
        # For older Linux (`l26`) VMs on q35, Proxmox turns off the ACPI hotplug of QEMU 6.1, which would rename the
        # NIC ens18 to enp6s18. Version 6.0 has the same effect.
        version = (6, 0)
    return ".".join(map(str, version))


def _version(text: str) -> tuple[int, ...]:
    found = re.search(r"(?:^|-)([0-9]{1,2})\.([0-9]{1,2})", text)
    return tuple(map(int, found.groups())) if found else ()


def _is_windows(config: Config) -> bool:
    # All of Proxmox's types for Windows begin with w, such as `wxp`, `w2k8` and `win11`.
    return config.get("ostype", "").startswith("w")


def _boot_order(config: Config) -> list[str]:
    """Return the keys of the boot devices. Before Proxmox 6.3, `boot` had no `order`, and `bootdisk` named the disk."""
    order = properties(config.get("boot", "")).get("order")
    return re.split(r"[; ]+", order) if order else [config.get("bootdisk", "")]


def _is_nested(config: Config) -> bool:
    """Return whether the guest's CPU may have VMX or SVM, for nested virtualization.

    A named CPU model has neither, unless a flag adds it. A custom model may have any flag.
    """
    if signs := re.findall(r"([+-])(?:vmx|svm|nested-virt)\b", f"{config.get('cpu', '')} {config.get('args', '')}"):
        return "+" in signs
    model = properties(config.get("cpu", ""), default_key="cputype").get("cputype", "")
    return model in ("host", "max") or model.startswith("custom-")


def _uuid(config: Config, mac_address: str) -> str:
    """Return the VM's UUID. If it has none, derive one that is the same in each run of the import."""
    stated = properties(config.get("smbios1", "")).get("uuid", "")
    has_uuid = stated.strip("0-")  # all zeros count as none
    try:
        return str(uuid.UUID(stated) if has_uuid else uuid.uuid5(_NAMESPACE, mac_address))
    except ValueError:
        raise refuse_source(f"its UUID {shown(stated)} is not valid", "correct smbios1") from None


def _drive(key: str, parts: Mapping[str, str]) -> Drive:
    volume = parts.get("file") or parts.get("volume", "")
    is_managed = _VOLUME.fullmatch(volume) and volume.isprintable() and ".." not in re.split("[:/]", volume)
    suffix = re.search(r"\.(raw|qcow2|vmdk)$", volume)
    return Drive(
        key=key,
        volume=volume,
        format=suffix[1] if suffix else parts.get("format", "raw"),
        stated_bytes=_least_bytes(parts.get("size", "")),
        is_read_only=is_on(parts.get("ro")),
        is_cloud_init=_CLOUD_INIT.search(volume) is not None,
        fault="" if is_managed else f"it names {shown(volume)}, which is no volume of Proxmox's storage",
    )


def _least_bytes(size: str) -> int:
    """Return a size's lower bound. Proxmox's own, such as `2252M`, are exact, but a typed fraction may be rounded."""
    if (found := _SIZE.fullmatch(size)) is None:
        return 0
    whole, fraction, unit = found.groups(default="")
    unit_bytes = 1 << (10 * _UNITS.index(unit))
    if not fraction:
        return int(whole) * unit_bytes
    # Subtract one from the last digit: `2.5G` counts as 24 tenths of a GiB.
    digits = max(0, int(whole + fraction) - 1)
    return digits * unit_bytes // int(10 ** len(fraction))


def _static_addresses(ip_config: Mapping[str, str], *names: str) -> list[str]:
    """Return the static IP addresses in these settings of an `ipconfig`, without prefix lengths."""
    addresses = []
    for name in names:
        if (text := ip_config.get(name, "dhcp")) not in _DYNAMIC:
            try:
                addresses.append(str(ip_interface(text).ip))
            except ValueError:
                raise refuse_source(f"its ipconfig has {name}={shown(text)}", "make that an IP address") from None
    return addresses
