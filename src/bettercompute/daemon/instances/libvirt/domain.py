"""A guest as libvirt's XML: a pure function of its plan. docs/internals/vm-design.md has the reasons.

A plan is the instance's spec with its disks, tap and CPU model. A layout is the version number of a guest's set of
devices. A guest with kept devices is an imported VM that keeps its original devices and their PCI addresses. A `Card`
is a GPU that is passed through.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from string import ascii_lowercase
from xml.etree.ElementTree import Element, fromstring, indent, tostring

from bettercompute.daemon.instances.libvirt import cd_domain, kept_domain, pool_domain, windows_domain
from bettercompute.daemon.instances.libvirt.elements import add as _add
from bettercompute.daemon.instances.libvirt.elements import add_disk_limits, add_qemu_arguments
from bettercompute.daemon.instances.passthrough import Card
from bettercompute.daemon.instances.runtime import Plan, Tap, cpu_weight, has_secure_boot, has_tpm
from bettercompute.daemon.inventory.findings import listed_numbers
from bettercompute.protocol import messages
from bettercompute.vms.guest import kept_devices
from bettercompute.vms.guest.guest_options import WINDOWS, wants_nested_virtualization
from bettercompute.vms.guest.hardware import find_machine_type_for_chipset, first_uuid, is_machine_type, machine_uuid
from bettercompute.vms.network import private_cards

__all__ = [
    "AGENT_CHANNEL",
    "CPU_PERIOD_US",
    "LAYOUT",
    "NAME_PREFIX",
    "Definition",
    "definitions",
    "domain_uuid",
    "domain_xml",
    "layout_for",
    "layout_of",
]

NAME_PREFIX = "bc-"
AGENT_CHANNEL = "org.qemu.guest_agent.0"
CPU_PERIOD_US = 100_000
LAYOUT = 1
"""A guest migrates live only into a domain with identical devices. Adding or moving a device needs new numbers."""
POOLED_LAYOUT = 2
"""The layout of a guest in a storage pool, which has spare ports for volumes."""
BALLOON_LAYOUTS = {LAYOUT: 3, POOLED_LAYOUT: 4}
"""For each layout above, the number of its variant with a memory balloon."""
# Fixed slots on the root PCI bus.
_BALLOON_SLOT, _VIRTIO_SERIAL_SLOT, _FIRST_PRIVATE_NIC_SLOT = 14, 16, 17
_OUR_NAMESPACE = "urn:better-compute:instance:1"
# The path of the element in which a domain records its allocation id, layout and operating system.
_OUR_METADATA = f"metadata/{{{_OUR_NAMESPACE}}}allocation"
# The size of OVMF's 64-bit PCI window by default. The emulated devices keep that much.
_WINDOW_BYTES = 32 << 30
# QEMU's named CPU models are older than Spectre and MDS. A guest needs these features to mitigate both attacks.
_MITIGATIONS = ("spec-ctrl", "ibpb", "ssbd", "md-clear")


@dataclass(frozen=True, slots=True, kw_only=True)
class Definition:
    """The relevant properties of a domain that libvirt has defined."""

    is_ours: bool
    """Whether the domain has our metadata or our UUID. The name alone proves nothing."""
    machine_type: str
    vcpus: int
    is_weighed: bool
    """Whether the domain has a CPU weight (`cputune/shares`)."""
    layout: int = 0
    """0: an earlier release has defined the domain, and recorded no layout."""
    is_windows: bool = False
    is_pooled: bool = False
    """Whether it has a disk in a Ceph storage pool."""


def domain_uuid(allocation_id: str) -> str:
    """Return the UUID that a domain gets in this allocation. An instance that has migrated keeps its earlier UUID."""
    return first_uuid(allocation_id)


def definitions(text: str) -> dict[str, Definition]:
    """Read the output of `virsh dumpxml` for some domains. The keys are their names without our prefix."""
    found = {}
    for xml in re.findall(r"^<domain .*?^</domain>", text, re.MULTILINE | re.DOTALL):
        domain = fromstring(xml)  # noqa: S314 - libvirt has written it
        name = domain.findtext("name", "").removeprefix(NAME_PREFIX)
        machine_type = next((element.get("machine", "") for element in domain.iterfind("os/type")), "")
        found[name] = Definition(
            is_ours=domain.findtext(_OUR_METADATA) == name or domain.findtext("uuid") == domain_uuid(name),
            machine_type=machine_type if is_machine_type(machine_type) else "",
            vcpus=int(domain.findtext("vcpu", "1")),
            is_weighed=domain.find("cputune/shares") is not None,
            layout=layout_of(domain),
            is_windows=domain.find(f"{_OUR_METADATA}[@os='{WINDOWS}']") is not None,
            is_pooled=domain.find("devices/disk/source[@protocol='rbd']") is not None,
        )
    return found


def layout_for(entry: messages.InstanceSpec, *, balloon: bool = False) -> int:
    """Return the version of the devices with which this release boots a guest."""
    layout = POOLED_LAYOUT if entry.HasField("pool") else LAYOUT
    return BALLOON_LAYOUTS[layout] if balloon else layout


def layout_of(domain: Element) -> int:
    """Return the version of a domain's devices. 0: an earlier release has defined it."""
    stated = (element.get("layout", "") for element in domain.iterfind(_OUR_METADATA))
    return next((int(text) for text in stated if re.fullmatch("[0-9]{1,9}", text)), 0)


def domain_xml(
    plan: Plan,
    *,
    accelerator: str,
    serial_socket: Path,
    serial_log: Path,
    direct_io: bool,
    cards: Sequence[Card] = (),
    nested: bool = True,
    on_zfs: bool = False,
) -> str:
    """Return the definition of a guest. `direct_io` says whether its file system can bypass the host's page cache."""
    spec, emulated = plan.entry, accelerator == "tcg"
    domain = Element("domain", type="qemu" if emulated else "kvm")
    _add(domain, "name", NAME_PREFIX + spec.allocation_id)
    _add(domain, "uuid", machine_uuid(spec))
    if spec.generation_id:
        _add(domain, "genid", spec.generation_id)
    layout = layout_for(spec, balloon=plan.balloon)
    metadata = {"layout": layout, **({"os": spec.os} if spec.os else {}), "xmlns:bc": _OUR_NAMESPACE}
    _add(_add(domain, "metadata"), "bc:allocation", spec.allocation_id, **metadata)
    _add(domain, "title", "".join(filter(str.isprintable, spec.name)) or spec.allocation_id)
    _add_memory(domain, spec)
    _add_cpus(domain, plan, emulated=emulated, nested=nested)
    # Otherwise one thread serves the disks and all else, and a guest that writes much stalls its own screen and NIC.
    _add(domain, "iothreads", 1)
    _add_firmware(domain, plan, cards)
    features = _add(domain, "features")
    _add(features, "acpi")
    _add(features, "apic")
    windows_domain.add_clock(domain, spec)
    windows_domain.set_hyperv(domain, present=spec.os == WINDOWS and plan.hyperv and not emulated)
    # libvirt records why the domain ended: `shutdown` or `crashed`. The worker decides whether to start it again.
    _add(domain, "on_poweroff", "destroy")
    _add(domain, "on_crash", "destroy")
    _add(domain, "on_reboot", "restart")
    # Nothing would wake a guest that sleeps.
    power = _add(domain, "pm")
    _add(power, "suspend-to-mem", enabled="no")
    _add(power, "suspend-to-disk", enabled="no")

    devices = _add(domain, "devices")
    _add_disks(devices, plan, direct_io=direct_io, on_zfs=on_zfs)
    if plan.tap is not None and not spec.single_nic:  # with `single_nic`, the guest has only its private NICs
        _add_first_nic(devices, plan.tap)
    _add_gpus(devices, cards)
    _add_private_nics(devices, spec, first_port=len(cards) + 1)
    serial = _add(devices, "serial", type="unix")
    _add(serial, "source", mode="bind", path=serial_socket)
    _add(serial, "log", file=serial_log, append="on")
    # The address is fixed, because one that libvirt chooses would move the disks to other PCI addresses.
    virtio_serial = _add(devices, "controller", type="virtio-serial")
    _add(virtio_serial, "address", type="pci", domain=0, bus=0, slot=_VIRTIO_SERIAL_SLOT, function=0)
    _add(_add(devices, "channel", type="unix"), "target", type="virtio", name=AGENT_CHANNEL)
    # libvirt puts this socket into the domain's own folder, where QEMU may create it and other users cannot look.
    _add(_add(devices, "graphics", type="vnc"), "listen", type="socket")
    _add(_add(devices, "video"), "model", type="vga")
    _add(_add(devices, "rng", model="virtio"), "backend", "/dev/urandom", model="random")
    # Without it the pointer in VNC drifts from the viewer's. On USB it would move the disks to other PCI addresses.
    _add(devices, "input", type="tablet", bus="virtio")
    _add(devices, "panic", model="isa")
    if has_tpm(spec):
        # Without `persistent_state`, libvirt deletes the TPM's state when any program undefines the domain.
        _add(_add(devices, "tpm", model="tpm-crb"), "backend", type="emulator", version="2.0", persistent_state="yes")
    _add(devices, "controller", type="usb", model="none")
    _add_balloon(devices, plan)
    if kept_devices.are_in_use(spec):
        kept_domain.apply_kept_device_layout(domain, plan, cards)
    elif spec.HasField("pool"):
        pool_domain.add_ports(devices)
    cd_domain.add_drives(devices, plan)
    if spec.cd_drives or spec.os == WINDOWS:
        cd_domain.add_usb_tablet(devices, spec)
    indent(domain)
    return tostring(domain, encoding="unicode")


def _add_memory(domain: Element, spec: messages.InstanceSpec) -> None:
    _add(domain, "memory", spec.memory_bytes, unit="bytes")
    backing = _add(domain, "memoryBacking")
    # Merged pages would tell one customer what is in another's memory.
    _add(backing, "nosharepages")
    if spec.placement.huge_page_bytes:
        _add(_add(backing, "hugepages"), "page", size=spec.placement.huge_page_bytes // 1024, unit="KiB")
    if spec.placement.HasField("numa_node"):
        _add(_add(domain, "numatune"), "memory", mode="strict", nodeset=spec.placement.numa_node)


def _add_balloon(devices: Element, plan: Plan) -> None:
    """Add a balloon, which only reports free pages and is never inflated.

    Its address is fixed, because one that libvirt chooses would move other devices to other PCI addresses.
    """
    if not plan.balloon:
        _add(devices, "memballoon", model="none")
        return
    balloon = _add(devices, "memballoon", model="virtio", freePageReporting="on")
    if kept_devices.are_in_use(plan.entry):
        kept_domain.plug_into_extra_bridge(balloon, plan.entry, slot=kept_domain.BALLOON_SLOT)
    else:
        _add(balloon, "address", type="pci", domain=0, bus=0, slot=_BALLOON_SLOT, function=0)


def _add_cpus(domain: Element, plan: Plan, *, emulated: bool, nested: bool) -> None:
    spec = plan.entry
    vcpu = _add(domain, "vcpu", spec.vcpus)
    tuning = _add(domain, "cputune")
    _add(tuning, "shares", cpu_weight(spec.vcpus))
    if spec.limits.cpu_percent:
        _add(tuning, "global_period", CPU_PERIOD_US)
        _add(tuning, "global_quota", spec.limits.cpu_percent * CPU_PERIOD_US // 100)
    if spec.placement.cpus:
        vcpu.set("cpuset", spec.placement.cpus)
        for index, host_cpu in zip(range(spec.vcpus), listed_numbers(spec.placement.cpus), strict=False):
            _add(tuning, "vcpupin", vcpu=index, cpuset=host_cpu)
    cpu = _add(domain, "cpu", mode="maximum" if emulated else "host-model")
    if spec.device_ids and not emulated:
        # QEMU's 40 address bits are too few for large GPUs, and libvirt 9 passes the host's on only in this mode.
        cpu.set("mode", "host-passthrough")
        _add(cpu, "maxphysaddr", mode="passthrough")
    elif plan.cpu_model:
        cpu.set("mode", "custom")
        _add(cpu, "model", plan.cpu_model, fallback="forbid")
        for feature in _MITIGATIONS:
            _add(cpu, "feature", policy="optional", name=feature)
    _add(cpu, "topology", sockets=1, cores=spec.vcpus, threads=1)
    # `nested` is the host's setting. The spec's option is True, False, or None for the CPU model's default.
    if not nested or wants_nested_virtualization(spec) is False:
        for feature in ("vmx", "svm"):
            _add(cpu, "feature", policy="disable", name=feature)
    elif wants_nested_virtualization(spec) and cpu.get("mode") == "custom":
        # A named model has neither Intel's VMX nor AMD's SVM. Hyper-V on AMD also needs `npt` and `nrip-save`.
        for feature in ("vmx", "svm", "npt", "nrip-save"):
            _add(cpu, "feature", policy="optional", name=feature)


def _add_firmware(domain: Element, plan: Plan, gpus: Sequence[Card]) -> None:
    system = _add(domain, "os")
    chipset = kept_devices.chipset_in_use(plan.entry)
    machine_type = find_machine_type_for_chipset(chipset, plan.entry.machine_type) or chipset
    _add(system, "type", "hvm", arch="x86_64", machine=machine_type)
    image = plan.entry.rescue_image if plan.entry.HasField("rescue_image") else plan.entry.image
    if image.firmware == "uefi" or gpus or has_secure_boot(plan.entry):
        system.set("firmware", "efi")
        wanted = _add(system, "firmware")
        _add(wanted, "feature", name="secure-boot", enabled="yes" if has_secure_boot(plan.entry) else "no")
        if has_secure_boot(plan.entry):
            _add(wanted, "feature", name="enrolled-keys", enabled="yes")
        # The variables name the boot loader of one disk, so a rebuild or a rescue must not inherit them.
        _add(system, "nvram", plan.disks[0].path.with_suffix(".vars"))
    if gpus:
        window_mib = (_WINDOW_BYTES + sum(gpu.window_bytes for gpu in gpus)) >> 20
        # libvirt's own element for fw_cfg refuses the names that belong to OVMF.
        add_qemu_arguments(domain, "-fw_cfg", f"name=opt/ovmf/X-PciMmio64Mb,string={window_mib}")


def _add_first_nic(devices: Element, tap: Tap) -> None:
    interface = _add(devices, "interface", type="ethernet")
    _add(interface, "mac", address=tap.mac_address)
    _add(interface, "target", dev=tap.name, managed="no")
    _add(interface, "model", type="virtio")
    if tap.queues > 1:
        # libvirt adds vhost wherever the host has it.
        _add(interface, "driver", queues=tap.queues)
    _add(interface, "rom", enabled="no")


def _add_private_nics(devices: Element, spec: messages.InstanceSpec, *, first_port: int) -> None:
    """Give each private NIC a port in a high slot. On the root bus, Linux would find it first and name it eth0."""
    for port, nic in enumerate(spec.private_cards, first_port):
        # The address is fixed, because one that libvirt chooses would move the disks to other PCI addresses.
        controller = _add(devices, "controller", type="pci", index=port, model="pcie-root-port")
        _add(controller, "address", type="pci", domain=0, bus=0, slot=_FIRST_PRIVATE_NIC_SLOT + nic.slot, function=0)
        interface = _add(devices, "interface", type="ethernet")
        _add(interface, "mac", address=private_cards.mac_address(nic))
        _add(interface, "target", dev=private_cards.tap_name(spec.allocation_id, nic), managed="no")
        _add(interface, "model", type="virtio")
        _add(interface, "mtu", size=private_cards.mtu_of(nic))
        _add(interface, "rom", enabled="no")
        _add(interface, "address", type="pci", domain=0, bus=port, slot=0, function=0)


def _add_gpus(devices: Element, gpus: Sequence[Card]) -> None:
    """Give each GPU a port of its own, where its functions share a slot as they do on the host."""
    for port, gpu in enumerate(gpus, 1):
        _add(devices, "controller", type="pci", index=port, model="pcie-root-port")
        for index, function in enumerate(gpu.functions):
            device = _add(devices, "hostdev", mode="subsystem", type="pci", managed="yes")
            _add(device, "driver", name="vfio")
            # `function` is a PCI address on the host, such as `0000:3b:00.1`.
            numbers = (f"0x{number}" for number in function.replace(".", ":").split(":"))
            on_host = dict(zip(("domain", "bus", "slot", "function"), numbers, strict=True))
            _add(_add(device, "source"), "address", **on_host)
            in_guest = _add(device, "address", type="pci", domain=0, bus=port, slot=0, function=index)
            if index == 0 and len(gpu.functions) > 1:
                in_guest.set("multifunction", "on")


def _file_access(*, direct_io: bool, on_zfs: bool) -> dict[str, str]:
    """Return how QEMU reads and writes a local disk."""
    if on_zfs:
        # No direct I/O on ZFS: a guest may change a buffer during a write, which ZFS reports as a checksum error.
        # Pause on any write error: ZFS returns EDQUOT at its quota, and by default only ENOSPC pauses a guest.
        return {"cache": "writeback", "io": "threads", "error_policy": "stop", "rerror_policy": "report"}
    # Not io_uring, which RHEL's kernel and QEMU turn off. Native I/O is asynchronous only without the page cache.
    return {"cache": "none", "io": "native"} if direct_io else {"cache": "writeback", "io": "threads"}


def _add_disks(devices: Element, plan: Plan, *, direct_io: bool, on_zfs: bool) -> None:
    access = _file_access(direct_io=direct_io, on_zfs=on_zfs)
    hard_disks = [disk for disk in plan.disks if disk != cd_domain.find_cloud_init_cd(plan)]
    for index, disk in enumerate(hard_disks):
        # `image` is set for a disk in a storage pool. Any other disk is a local file.
        if disk.image is not None:
            element = pool_domain.add_image(devices, plan.entry, disk)
            if index == 0:
                _add(element, "boot", order=1)
            continue
        target = pool_domain.target_of(disk) if plan.entry.HasField("pool") else f"vd{ascii_lowercase[index]}"
        element = _add(devices, "disk", type="file", device="disk")
        _add(element, "driver", name="qemu", type=disk.format, **access, iothread=1, discard="unmap")
        _add(element, "source", file=disk.path)
        # Without it libvirt would read the file's header, and open any backing file that is named there.
        _add(element, "backingStore")
        _add(element, "target", dev=target, bus="virtio")
        _add(element, "serial", disk.serial)
        if index == 0:
            _add(element, "boot", order=1)
        if disk.read_only:
            _add(element, "readonly")
        add_disk_limits(element, plan.entry.limits)
