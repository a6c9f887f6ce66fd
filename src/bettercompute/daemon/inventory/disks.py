"""The `disks` section: whole disks with their partitions, and the file systems on them.

Devices that come and go with guests and snapshots are left out: loop and RAM devices, device-mapper volumes, drives
without a medium. Free space changes constantly, so it is left out too.

`Findings` reads the host's files, and collects the *gaps*: what could not be read. Its methods `gap` and `state` each
record one.
"""

from __future__ import annotations

import re

from bettercompute.daemon.inventory.findings import MAX_COUNT, Findings, as_text, key_values
from bettercompute.daemon.inventory.host import MALFORMED, HostRoot, Unreadable, unreadable
from bettercompute.daemon.inventory.places import numa_node, pci_address
from bettercompute.daemon.kernel_text import MOUNTINFO, MountPoint, mount_points
from bettercompute.protocol import messages

BLOCK = "sys/block"
_NVME_CONTROLLERS = "sys/class/nvme"
# sysfs counts 512-byte sectors, whatever the disk's block size.
SECTOR_BYTES = 512
# `zd` to `ublkb` are ZFS and network volumes of guests. `mmcblk...` are the boot and key partitions of an eMMC.
_IGNORED_DEVICES = re.compile(r"(?:loop|ram|zram|dm-|fd|zd|nbd|rbd|drbd|ublkb)\d+|mmcblk\d+(?:boot\d+|rpmb)")
# The size that an optical drive (`sr0`) reports while it is empty.
_NO_MEDIUM_SECTORS = 0x1FFFFF
# With native multipath, `nvme0n1` is a namespace of subsystem 0 and `nvme0c1n1` the path to it by controller 1.
_NVME_NAMESPACE = re.compile(r"nvme(\d+)n(\d+)")
_NVME_CONTROLLER = re.compile(r"nvme\d+")
# What follows a USB device in the path of its disk: the interface, and the SCSI address.
_USB_DISK = re.compile(r"/[\d.-]+:\d+\.\d+/host\d+/target[\d:]+/\d+:\d+:\d+:(?P<lun>\d+)")
# Maps a part of the sysfs device path to the disk's transport. The first match wins.
_TRANSPORTS = (
    ("/usb", "usb"),
    ("/session", "iscsi"),
    ("/rport-", "fc"),
    ("/end_device-", "sas"),
    ("/ata", "sata"),
    ("/virtio", "virtio"),
    ("/mmc_host/", "mmc"),
    ("/vmbus", "vmbus"),
    ("/vbd-", "xen"),
)
# The states of a SCSI path (ALUA) in which it refuses reads and writes.
_PASSIVE_STATES = frozenset({"standby", "unavailable", "offline"})
# Mounts below these paths come and go with guests, images and sessions.
_GUEST_MOUNTS = re.compile(
    r"^(?:/run|/snap|/var/run|/var/snap|/var/lib/(?:docker|containerd|containers|snapd|lxc|lxd|incus|flatpak))/"
    r"|/kubelet/(?:pods|plugins)/|^/var/lib/kubelet/"
)


def collect(root: HostRoot) -> messages.DisksInventory:
    """Return the disks and the file systems that are mounted from them."""
    findings = Findings(root)
    by_id = _links(findings, "dev/disk/by-id")
    by_uuid = _links(findings, "dev/disk/by-partuuid")
    section = messages.DisksInventory()
    names = findings.entries(BLOCK)
    for name in names:
        if _IGNORED_DEVICES.fullmatch(name) or findings.number(f"{BLOCK}/{name}/hidden"):
            continue
        size_sectors = findings.number(f"{BLOCK}/{name}/size", largest=MAX_COUNT) or 0
        is_empty_drive = name.rstrip("0123456789") == "sr" and size_sectors == _NO_MEDIUM_SECTORS
        if size_sectors > 0 and not is_empty_drive:
            disk = _disk(
                findings, name, sysfs_path=_device_path(findings, name, names), size_bytes=size_sectors * SECTOR_BYTES
            )
            disk.by_id = by_id.get(name, "")
            disk.partitions.extend(_partitions(findings, name, by_uuid))
            section.disks.append(disk)
    # A drive keeps its data when its namespaces are detached or deleted, so it must not drop out of the list.
    for controller in nvme_controllers(findings):
        if all(disk.serial != controller.serial for disk in section.disks):
            section.disks.append(controller)
    section.mounts.extend(_mounts(findings))
    section.unreadable.extend(findings.unreadable())
    return section


def nvme_controllers(findings: Findings) -> list[messages.Disk]:
    """Return the working controllers of the machine's own NVMe drives, as disks without a size."""
    found = []
    for name in findings.entries(_NVME_CONTROLLERS, expected=False):
        folder = f"{_NVME_CONTROLLERS}/{name}"
        transport, state, serial = (findings.optional(f"{folder}/{file}") for file in ("transport", "state", "serial"))
        if transport in {"", "pcie"} and state in {"", "live"} and serial:
            controller = messages.Disk(
                name=name,
                model=findings.optional(f"{folder}/model"),
                serial=serial,
                firmware=findings.optional(f"{folder}/firmware_rev"),
                transport="nvme",
                pci_address=pci_address(findings.root.device_path(folder)),
            )
            found.append(controller)
    return found


def _links(findings: Findings, folder: str) -> dict[str, str]:
    """Map each kernel device name to the first udev symlink that points to it."""
    found: dict[str, str] = {}
    for link in findings.entries(folder, expected=False):
        found.setdefault(findings.root.link_name(f"{folder}/{link}"), link)
    return found


def _device_path(findings: Findings, name: str, names: list[str]) -> str:
    """Return a disk's sysfs device path. With native NVMe multipath, use the path through its first controller."""
    sysfs_path = findings.root.device_path(f"{BLOCK}/{name}")
    namespace = _NVME_NAMESPACE.fullmatch(name)
    if namespace is None or "/nvme-subsystem/" not in f"/{sysfs_path}":
        return sysfs_path
    path_pattern = re.compile(rf"nvme{namespace[1]}c\d+n{namespace[2]}")
    paths = [f"{BLOCK}/{other}" for other in names if path_pattern.fullmatch(other)]
    device = f"{BLOCK}/{name}/device"
    # Some kernels do not list the paths. They still have symlinks to the subsystem's controllers.
    controllers = [f"{device}/{entry}" for entry in findings.entries(device) if _NVME_CONTROLLER.fullmatch(entry)]
    sysfs_paths = sorted(findings.root.device_path(candidate) for candidate in paths or controllers)
    return sysfs_paths[0] if sysfs_paths else sysfs_path


def _disk(findings: Findings, name: str, *, sysfs_path: str, size_bytes: int) -> messages.Disk:
    folder = f"{BLOCK}/{name}"
    device = f"{folder}/device"
    disk = messages.Disk(
        name=name,
        model=findings.optional(f"{device}/model"),
        vendor=_scsi_vendor(findings.optional(f"{device}/vendor")),
        serial=_serial(findings, name),
        wwn=findings.optional(f"{folder}/wwid") or findings.optional(f"{device}/wwid"),
        firmware=findings.optional(f"{device}/firmware_rev") or findings.optional(f"{device}/rev"),
        size_bytes=size_bytes,
        rotational=findings.number(f"{folder}/queue/rotational") == 1,
        removable=findings.number(f"{folder}/removable") == 1,
        read_only=findings.number(f"{folder}/ro") == 1,
        transport=_transport(findings, name, sysfs_path),
        logical_block_bytes=findings.number(f"{folder}/queue/logical_block_size") or 0,
        physical_block_bytes=findings.number(f"{folder}/queue/physical_block_size") or 0,
        pci_address=pci_address(sysfs_path),
        numa_node=numa_node(findings, sysfs_path),
        passive=findings.optional(f"{device}/access_state") in _PASSIVE_STATES,
    )
    if disk.transport == "usb" and not (disk.serial or disk.wwn):
        disk.serial = _usb_serial(findings, sysfs_path)
    if raid_level := findings.optional(f"{folder}/md/level"):
        disk.model, disk.transport = f"software {raid_level}", "md"
        disk.wwn = findings.optional(f"{folder}/md/uuid")
    return disk


def _scsi_vendor(text: str) -> str:
    """Return a SCSI vendor name, or "" for virtio's numeric id and the generic "ATA" of SATA disks."""
    return "" if text.startswith("0x") or text == "ATA" else text


def _serial(findings: Findings, name: str) -> str:
    """Return the serial number: NVMe and virtio have a file for it; SCSI has page 80h of vital product data."""
    for path in (f"{BLOCK}/{name}/device/serial", f"{BLOCK}/{name}/serial"):
        if text := findings.optional(path):
            return text
    page = f"{BLOCK}/{name}/device/vpd_pg80"
    if not findings.root.exists(page):
        return ""
    try:
        # Four bytes of header, the last two of them the length.
        return findings.root.data(page)[4:].decode("latin-1").strip(" \0")
    except Unreadable as error:
        findings.state(error)
        return ""


def _usb_serial(findings: Findings, sysfs_path: str) -> str:
    """Return the USB device's own serial, because usb-storage reads no vital product data.

    The slots of a card reader share that serial, so any LUN other than 0 is appended.
    """
    if (match := _USB_DISK.search(sysfs_path)) is None:
        return ""
    usb_device = sysfs_path[: match.start()]
    serial = findings.optional(f"{usb_device}/serial")
    return f"{serial}-{match['lun']}" if serial and match["lun"] != "0" else serial


def _transport(findings: Findings, name: str, sysfs_path: str) -> str:
    if name.startswith("nvme"):
        # The controller is a sibling or an ancestor of the namespace's path.
        candidates = (f"{BLOCK}/{name}/device", sysfs_path, f"{sysfs_path}/device", sysfs_path.rpartition("/")[0])
        fabric = next(filter(None, (findings.optional(f"{folder}/transport") for folder in candidates)), "")
        return "nvme" if fabric in ("", "pcie") else f"nvme-{fabric}"
    return next((transport for marker, transport in _TRANSPORTS if marker in f"/{sysfs_path}"), "")


def _partitions(findings: Findings, disk: str, by_uuid: dict[str, str]) -> list[messages.Partition]:
    found = []
    for name in findings.entries(f"{BLOCK}/{disk}"):
        folder = f"{BLOCK}/{disk}/{name}"
        if not name.startswith(disk):
            continue
        number = findings.number(f"{folder}/partition")
        if number is None:
            continue
        event = key_values(findings.optional(f"{folder}/uevent"), separator="=")
        found.append(
            messages.Partition(
                name=name,
                number=number,
                start_bytes=(findings.number(f"{folder}/start", largest=MAX_COUNT) or 0) * SECTOR_BYTES,
                size_bytes=(findings.number(f"{folder}/size", largest=MAX_COUNT) or 0) * SECTOR_BYTES,
                uuid=event.get("PARTUUID") or by_uuid.get(name, ""),
                label=event.get("PARTNAME", ""),
            )
        )
    return found


def _mounts(findings: Findings) -> list[messages.Mount]:
    """Return the file systems of this machine, each once. Bind mounts, images and guests' mounts are left out.

    A file system is identified by its source, and a btrfs subvolume also by its name. The root is always included, even
    if it is an overlay, a subfolder (as with OSTree), or in memory.
    """
    # By source and `top`, which is the folder within the file system that is mounted.
    mounts: dict[tuple[str, str], MountPoint] = {}
    root: MountPoint | None = None
    for mount in mount_points(findings.byte_lines(MOUNTINFO)):
        if mount.path == "/":
            root = mount  # a later mount hides earlier ones
        elif _is_whole_file_system(mount) and not _GUEST_MOUNTS.search(mount.path):
            key = (mount.source, mount.top)
            # Of several mounts of one file system, keep the path that sorts first, whatever the order of mounting.
            if key not in mounts or mount.path < mounts[key].path:
                mounts[key] = mount
    if root is not None:
        # Drop another mount of the root's file system, such as OSTree's /sysroot. On btrfs, only of its subvolume.
        key_of_root = (root.source, root.top if root.kind == "btrfs" else "/")
        mounts.pop(key_of_root, None)
        mounts["/", "/"] = root
    return [entry for mount in mounts.values() if (entry := _mount(findings, mount)) is not None]


def _is_whole_file_system(mount: MountPoint) -> bool:
    """Return whether a mount shows a whole file system of a disk, or a whole subvolume or dataset of one."""
    if mount.kind == "zfs":
        return mount.top == "/" and "@" not in mount.source  # snapshots are mounted only while in use
    if not mount.source.startswith("/dev/") or mount.source.startswith(("/dev/loop", "/dev/fuse")):
        return False
    return mount.top == "/" or (mount.kind == "btrfs" and f"subvol={mount.top}" in mount.options)


def _mount(findings: Findings, mount: MountPoint) -> messages.Mount | None:
    if (shown := as_text(mount.path)) != mount.path:
        findings.gap(shown, MALFORMED, "its name is not UTF-8")
        return None
    entry = messages.Mount(
        mount_point=mount.path, source=as_text(mount.source), type=mount.kind, read_only=mount.read_only
    )
    try:
        entry.size_bytes = findings.root.calls.file_system_bytes(mount.path)
    except OSError as error:
        findings.state(unreadable(mount.path.lstrip("/"), error))
    return entry
