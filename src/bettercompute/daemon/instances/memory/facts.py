"""Read what a host's RAM and swap can hold, what they hold now, and what could kill a guest before they are full."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from bettercompute.daemon import kernel_text
from bettercompute.daemon.inventory.findings import MAX_COUNT, Findings, key_values, kilobytes
from bettercompute.daemon.inventory.host import HostRoot, Unreadable

__all__: list[str] = []

CONTROL_GROUPS: Final = "sys/fs/cgroup"

_GUESTS_CGROUP: Final = f"{CONTROL_GROUPS}/machine.slice"
# Swap devices that do not count. zram is itself in RAM. ZFS volumes (zd), loop, NBD and RBD devices need free memory to
# complete a write, so a host that swaps to them can deadlock.
_UNSOUND_SWAP: Final = re.compile(r"(zram|zd|loop|nbd|rbd)[0-9]")
# These OOM daemons kill the largest process while there is still free swap.
_KILLERS: Final = ("earlyoom", "nohang", "systemd-oomd")
_SETTINGS: Final = (("overcommit_memory", "2", "0"), ("swappiness", "0", "10"))
"""Each `vm.` sysctl, with the value at which QEMU can die despite free swap, and a safe value."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryFacts:
    """One measurement of a host."""

    available_bytes: int
    swap_bytes: int
    """Only the swap that adds to what guests can have."""
    swap_used_bytes: int = 0
    """The RAM that it would take to empty the swap."""
    pressure_percent: int | None = None
    """The share of the last minute in which some task waited for memory (PSI). None: the kernel does not report it."""
    guest_bytes: Mapping[str, int] = field(default_factory=dict)
    """The RAM and swap that each guest takes, by its allocation."""
    guest_pids: tuple[int, ...] = ()
    """The processes that a guest cannot survive without."""
    limit_bytes: int | None = None
    """The RAM to which a control group limits all guests together."""
    zfs_cache_bytes_max: int = 0
    hazards: tuple[str, ...] = ()
    """A message for each setting or service that could kill a guest despite free swap, with its fix."""


class _GuestUsage(NamedTuple):
    pids: tuple[int, ...]
    used_bytes: int


def measure(root: HostRoot, running: Collection[str]) -> MemoryFacts:
    """Measure the host and its guests. Blocks: call it in a thread.

    `running` has the guests' allocation ids. Only guests under QEMU or Cloud Hypervisor are measured.
    """
    files = Findings(root)  # `files.optional` returns a file's text, or "" if it is missing
    # `kilobytes` parses a number of KiB, and returns bytes.
    memory = key_values(files.optional("proc/meminfo"), separator=":")
    swap_bytes, swap_used_bytes = _swap(files, ram_bytes=kilobytes(memory.get("MemTotal", "")))
    # Some of the used swap is in RAM as well: a page that was swapped in again keeps its swap slot, and zswap's pool is
    # RAM. Both are already missing from MemAvailable, so they must not count a second time as used swap.
    resident_bytes = kilobytes(memory.get("SwapCached", "")) + kilobytes(memory.get("Zswap", ""))
    pressure = re.search(r"^some .*avg60=([0-9]+)", files.optional("proc/pressure/memory"), re.MULTILINE)
    # `c_max` is the largest size of ZFS's cache (ARC). The columns are name, type and value.
    zfs_cache = re.search(r"^c_max +[0-9]+ +([0-9]+)", files.optional("proc/spl/kstat/zfs/arcstats"), re.MULTILINE)
    guests = {allocation_id: found for allocation_id in running if (found := _guest_usage(files, allocation_id))}
    return MemoryFacts(
        available_bytes=kilobytes(memory.get("MemAvailable", "")),
        swap_bytes=swap_bytes,
        swap_used_bytes=max(swap_used_bytes - resident_bytes, 0),
        pressure_percent=int(pressure[1]) if pressure else None,
        guest_bytes={allocation_id: guest.used_bytes for allocation_id, guest in guests.items()},
        guest_pids=tuple(pid for guest in guests.values() for pid in guest.pids),
        limit_bytes=_cgroup_limit(files, "memory.max"),
        zfs_cache_bytes_max=int(zfs_cache[1]) if zfs_cache else 0,
        hazards=tuple(_hazards(files)),
    )


def swap_file_bytes(root: HostRoot, folder: Path) -> int:
    """Return what active swap files take of the file system that holds a folder. It blocks."""
    sizes = {path: kilobytes(size) for path, size, _ in _swap_areas(Findings(root)) if not path.startswith("/dev/")}
    if not sizes:
        return 0
    folder_device = _device_of(root, str(folder.resolve()))
    return sum(size for path, size in sizes.items() if folder_device and _device_of_swap(root, path) == folder_device)


def _device_of(root: HostRoot, path: str) -> str:
    """Return the device of the file system that holds a resolved path. Empty: there is none, or it is not known."""
    # Not by `stat`: each subvolume of Btrfs has its own device number, and a swap file's folder may be closed to us.
    try:
        mount = kernel_text.mount_of(path, list(kernel_text.mount_points(root.byte_lines(kernel_text.MOUNTINFO))))
    except Unreadable:
        return ""
    return mount.source if mount and mount.source.startswith("/dev/") else ""


def _device_of_swap(root: HostRoot, path: str) -> str:
    """Return the device that a swap area from /proc/swaps is, or that its file is on."""
    return path if path.startswith("/dev/") else _device_of(root, kernel_text.unescaped(os.fsencode(path)))


def _swap_areas(files: Findings) -> list[tuple[str, str, str]]:
    """Return each swap area's path, and its size and use in KiB."""
    return re.findall(r"^(\S+)\s+\S+\s+([0-9]+)\s+([0-9]+)\s", files.optional("proc/swaps"), re.MULTILINE)


def _swap(files: Findings, *, ram_bytes: int) -> tuple[int, int]:
    """Return the size of the usable swap, and the bytes in use in all swap areas."""
    areas = _swap_areas(files)
    size_bytes = sum(kilobytes(size) for path, size, _ in areas if _is_sound(files, path))
    if (limit_bytes := _cgroup_limit(files, "memory.swap.max")) is not None:
        size_bytes = min(size_bytes, limit_bytes)
    if size_bytes and files.optional("sys/module/zswap/parameters/enabled") == "Y":
        # A page in zswap's pool takes RAM, and its place in the swap too.
        size_bytes -= ram_bytes * (files.number("sys/module/zswap/parameters/max_pool_percent") or 0) // 100
    return max(size_bytes, 0), sum(kilobytes(used) for _, _, used in areas)


def _is_sound(files: Findings, path: str) -> bool:
    """Return whether a swap area and the devices below it are safe. A swap file is as safe as its device."""
    if not (device_path := _device_of_swap(files.root, path)):  # nothing is known against it
        return True
    name = files.root.device_path(device_path.lstrip("/")).rpartition("/")[2]  # /dev/mapper has only symlinks
    below = files.entries(f"sys/class/block/{name}/slaves", expected=False)
    return not _UNSOUND_SWAP.match(name) and all(_is_sound(files, f"/dev/{device}") for device in below)


def _cgroup_limit(files: Findings, name: str) -> int | None:
    """Return the lower limit of machine.slice and the root cgroup, which has limits only in a container."""
    limits = (files.number(f"{group}/{name}", largest=MAX_COUNT) for group in (CONTROL_GROUPS, _GUESTS_CGROUP))
    return min((limit for limit in limits if limit is not None), default=None)


def _guest_usage(files: Findings, allocation_id: str) -> _GuestUsage | None:
    """Return a guest's pids and memory use from /proc. Asking libvirt would block on a QEMU that is swapping."""
    qemu_pid = files.number(f"run/libvirt/qemu/bc-{allocation_id}.pid")
    if qemu_pid and (status := _process_status(files, qemu_pid, "qemu")):
        return _GuestUsage(pids=(qemu_pid,), used_bytes=_taken_bytes(status))
    pid_match = re.search(r'"pid": ([0-9]+)', files.optional(f"run/bcd-cloud-hypervisor/{allocation_id}/status"))
    # Linux cuts a process name to 15 characters. Cloud Hypervisor exits when its parent (our keeper process) does, so
    # both pids count.
    if pid_match and (status := _process_status(files, int(pid_match[1]), "cloud-hyperviso")):
        return _GuestUsage(pids=(int(pid_match[1]), int(status["PPid"])), used_bytes=_taken_bytes(status))
    return None


def _process_status(files: Findings, pid: int, name: str) -> Mapping[str, str]:
    """Return /proc's status of a pid, or nothing if the process has another name: a pid file can be stale."""
    status = key_values(files.optional(f"proc/{pid}/status"), separator=":")
    return status if name in status.get("Name", "") else {}


def _taken_bytes(status: Mapping[str, str]) -> int:
    return kilobytes(status.get("VmRSS", "")) + kilobytes(status.get("VmSwap", ""))


def _hazards(files: Findings) -> Iterator[str]:
    for name, fatal, sound in _SETTINGS:
        if files.optional(f"proc/sys/vm/{name}") == fatal:
            yield f"with vm.{name} = {fatal}, a guest can die beside free swap: set it to {sound} in /etc/sysctl.d"
    for name in _KILLERS:
        if files.root.link_target(f"run/systemd/units/invocation:{name}.service"):
            yield f"{name} kills guests when memory is short: run `systemctl mask --now {name}`"
