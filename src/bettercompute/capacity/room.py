"""The capacity of one host: what it has, what it keeps for itself, what is sold, and what is free.

CPUs, memory and disk space may be overcommitted, each by its own ratio. See docs/vms/capacity.md.

Resources are *sold* once they are allocated to an instance, whether or not the guest uses them. `Terms` are the
operator's overcommit ratios and reserves. A host is *thin* if its disk is overcommitted. An *allocation* is the part
of a host that one instance or booking has. A *booking* reserves GPUs, with vCPUs and memory, for a period of time.
`Host.room` is the host's own report of its hardware and capabilities.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final, NamedTuple

from bettercompute.capacity import gpus
from bettercompute.capacity.gpus import Device, Holder
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.text.quantities import format_size
from bettercompute.vms import lacks, memory_overcommit

__all__ = [
    "ARRIVALS_FAIL",
    "CAPACITY_SHORT",
    "CPUS_MAX",
    "DEFAULT_TERMS",
    "EMULATOR_BYTES",
    "SIZE_BYTES_MAX",
    "VCPU_FACTOR_MAX",
    "Amounts",
    "Host",
    "Share",
    "Terms",
    "check_terms",
    "emulator_bytes",
    "format_cpus",
    "parse_cpus",
]

ARRIVALS_FAIL: Final = "ArrivalsFail"
"""The condition of a host on which too many VMs have crashed or failed soon after their migration."""
CAPACITY_SHORT: Final = "CapacityShort"
"""The condition of a host that has less than was sold."""
EMULATOR_BYTES: Final = 128 << 20
"""The minimum memory overhead of an instance, on top of its guest's memory. In 0.2.0 the overhead was always this."""
VCPU_FACTOR_MAX: Final = 64
DISK_FACTOR_MAX: Final = 20
MEMORY_FACTOR_MAX: Final = 4
WARM_UP_MS: Final = 600_000
"""For this long after a guest starts or arrives, its measured memory is ignored and its full size counts."""
SIZE_BYTES_MAX: Final = 1 << 56
"""More than any host has. Larger numbers are cut to it, so that they fit the database's columns."""
# Linux supports 8,192 CPUs.
CPUS_MAX: Final = 8_192

_DEVICES_SHOWN_MAX: Final = 4
# Placement leaves this much of a thin host to the disks that are growing there.
_THIN_RESERVE_PERCENT: Final = 10
# A host raises its low-memory alert at 10 % free. Placement leaves more, so that it never causes that alert itself.
_MEMORY_RESERVE_PERCENT: Final = 15
_CPU_RANGE = re.compile(r"([0-9]{1,4})(?:-([0-9]{1,4}))?")


class Amounts(NamedTuple):
    """An amount of vCPUs, of ordinary memory (not huge pages) and of disk space."""

    vcpus: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0


class Terms(NamedTuple):
    """How an operator sells a host."""

    vcpu_factor: int
    """How many vCPUs are sold for each logical CPU. With 1, each instance has CPUs of its own."""
    keep_memory_bytes: int
    """The memory that is reserved for the host itself."""
    keep_disk_bytes: int
    """The disk space that is reserved for the host itself."""
    disk_factor: float = 1
    """How many bytes of disk are sold for each byte of space."""
    memory_factor: float = 1
    """How many bytes of memory are sold for each byte of RAM."""


_NOTHING: Final = Amounts()
DEFAULT_TERMS: Final = Terms(vcpu_factor=4, keep_memory_bytes=4 << 30, keep_disk_bytes=20 << 30)


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """What one allocation takes of its host."""

    vcpus: int
    memory_bytes: int
    """Memory that is not in huge pages, including the emulator's overhead."""
    disk_bytes: int
    cpus: tuple[int, ...] = ()
    """The logical CPUs that it has to itself."""
    huge_bytes: int = 0
    huge_page_bytes: int = 0
    numa_node: int | None = None
    """Where its huge pages are. None: anywhere."""

    def covering(self, former: Share) -> Share:
        """Return this share, enlarged to include `former`, which a resized guest keeps using until it restarts."""
        return replace(
            self,
            vcpus=max(self.vcpus, former.vcpus),
            memory_bytes=max(self.memory_bytes, former.memory_bytes),
            cpus=tuple(dict.fromkeys((*self.cpus, *former.cpus))),
            huge_bytes=max(self.huge_bytes, former.huge_bytes),
        )

    @property
    def placement(self) -> messages.InstancePlacement | None:
        """Return the placement for the instance's spec. None: it needs no placement."""
        if not self.cpus and not self.huge_bytes:
            return None
        return messages.InstancePlacement(
            cpus=format_cpus(self.cpus), numa_node=self.numa_node, huge_page_bytes=self.huge_page_bytes
        )


@dataclass(slots=True, kw_only=True)
class Host:
    """The facts about a node that placement needs. It is not frozen, because a refusal builds thousands of them."""

    node_id: str
    enabled: bool = True
    terms: Terms = DEFAULT_TERMS
    room: messages.HostRoom = field(default_factory=messages.HostRoom)
    """The capacity in its last signed report. Empty: it has never reported its capacity."""
    is_reported: bool = True
    """`room` was signed in the node's present session."""
    upgrade_only: bool = False
    """Its daemon is too old for this control plane, and gets no command but an upgrade."""
    barred: str = ""
    """Why the node may get nothing: `locked`, `revoked`, `quarantined` or `tenant-controlled`. Empty: not barred."""
    away_since_ms: int | None = None
    """Since when it has been offline. None: it is connected."""
    labels: dict[str, str] = field(default_factory=dict)
    """Its values for the selector keys that the caller requested. A key's name determines the source of its value."""
    allocations: int = 0
    """How many instances have an allocation on it."""
    sold: Amounts = field(default_factory=Amounts)
    """What its instances take."""
    dedicated: int = 0
    """How many of its allocations have CPUs of their own."""
    taken_cpus: frozenset[int] = frozenset()
    taken_huge_bytes: dict[tuple[int, int | None], int] = field(default_factory=dict)
    """The sold bytes of huge pages, by (page size, NUMA node). The node is None for guests not bound to one."""
    is_draining: bool = False
    """Its instances are being migrated away."""
    is_lost: bool = False
    """An admin has declared it destroyed, and it has signed no report since."""
    bookings: int = 0
    """How many current or future bookings have an allocation on it."""
    booked: Amounts = _NOTHING
    """The most that its bookings take together at any time."""
    is_booked_whole: bool = False
    """One of its bookings reserves the whole server (the binding `node`)."""
    devices: tuple[messages.HostDevice, ...] = ()
    """The GPUs and MIG parts that it offers. If left empty, they are taken from `room`."""
    lacking_devices: tuple[str, ...] = ()
    """Devices that were sold and that it does not list."""
    disabled_gpus: Mapping[str, messages.DeviceFault] = field(default_factory=dict)
    """The GPUs that an operator has taken out of service, by address. In `devices` they appear as faulty."""
    booked_whole_by: frozenset[str] = frozenset()
    """The bookings that reserve the whole server."""
    cpu_model: str = ""
    """The CPU model that its guests get at their next boot. Empty: the host's own model."""

    # These are read only where GPUs matter.
    booked_by_others: dict[str, Amounts] = field(default_factory=dict)
    """By the booking of an instance that is being placed: what `booked` would be without that booking."""
    has_gpus: bool = False
    """It reports no devices, but its inventory lists GPUs. Only for messages: the inventory may come from a gateway."""
    is_old: bool = False
    """Its daemon predates the `devices` section of a node's spec, so `Host.devices` comes from its inventory."""
    is_inventory_signed: bool = False
    """The node itself has signed its inventory, so `devices` can be trusted even if `is_old`."""
    holders: dict[Device, Holder] = field(default_factory=dict)
    """The allocation that has each device now. For an idle device, it is the booking that waits for the device."""
    sold_devices: tuple[Device, ...] = ()
    """The devices of its instances, and of its current and future bookings."""
    iso_bytes_max: int = field(default=SIZE_BYTES_MAX, compare=False)
    """Inserted ISO files take at most this much of the disk space that is for sale."""
    incoming_bytes: int = 0
    """What images, backups, migrations and imports have yet to write to its disk."""

    # These are read only where the memory's ratio is above 1.
    running_memory_bytes: int = 0
    """The memory that was sold to its instances, except to the stopped ones."""
    incoming_memory_bytes: int = 0
    """The part of `running_memory_bytes` that arriving and just-started guests have not begun to use yet."""

    drops_packets: bool = False
    """It has the condition `ForwardingBlocked`."""
    fails_arrivals: bool = False
    """It has the condition `ArrivalsFail`."""
    rebooting_rollout_id: str | None = None
    """The rollout that has sent a command to its machine, and may reboot it at any moment."""
    reboot_pending_for_ms: int | None = None
    """How long ago in this boot a rollout that skips occupied nodes has scheduled its reboot. None: none has."""

    ram_bytes: int = field(init=False)
    """The memory that it would sell at a ratio of 1."""
    processors: int = field(init=False)
    """The number of logical CPUs."""
    total: Amounts = field(init=False)
    """What may be sold. Reserved huge pages are not available to ordinary guests."""
    free: Amounts = field(init=False)
    """A number is negative if the host has returned with less than was sold. Future bookings are deducted."""

    def __post_init__(self) -> None:
        capacity, terms, sold = self.room, self.terms, self.sold
        self.processors = sum([len(parse_cpus(numa.cpus)) for numa in capacity.processors])
        # First what may be sold (`total`), then what is left of it (`free`).
        vcpus = self.processors * terms.vcpu_factor
        huge_bytes = sum([pages.size_bytes * pages.count for pages in capacity.huge_pages])
        self.ram_bytes = min(max(capacity.memory_bytes - huge_bytes - terms.keep_memory_bytes, 0), SIZE_BYTES_MAX)
        if terms.memory_factor > 1 and self.is_overcommitted:
            memory_bytes = min(round(self.ram_bytes * terms.memory_factor), SIZE_BYTES_MAX)
        else:
            memory_bytes = self.ram_bytes
        disk_bytes = min(max(capacity.disk_bytes - terms.keep_disk_bytes, 0), SIZE_BYTES_MAX)
        if self.is_thin:
            disk_bytes = min(round(disk_bytes * terms.disk_factor), SIZE_BYTES_MAX)
        self.total = Amounts(vcpus, memory_bytes, disk_bytes)
        # ISO files take only unsold space. On a sold-out host they use the host's reserve, and cause no shortage.
        iso_bytes = min(capacity.iso_bytes, self.iso_bytes_max, max(disk_bytes - sold.disk_bytes, 0))
        self.free = Amounts(
            vcpus - sold.vcpus - self.booked.vcpus,
            memory_bytes - sold.memory_bytes - self.booked.memory_bytes,
            disk_bytes - sold.disk_bytes - iso_bytes,
        )
        if not self.devices and not self.is_old and capacity.devices:
            self.devices = gpus.offered(capacity.devices)
            if self.disabled_gpus:
                self.devices = gpus.with_disabled(self.devices, self.disabled_gpus)

    @property
    def is_thin(self) -> bool:
        """Return whether its disk may be overcommitted, which needs a daemon that reports the real free space."""
        return self.terms.disk_factor > 1 and self.room.HasField("disk_free_bytes")

    @property
    def disk_reserve_bytes(self) -> int:
        """Return the real free space that placement leaves on a thin host."""
        return max(self.terms.keep_disk_bytes, self.room.disk_bytes * _THIN_RESERVE_PERCENT // 100)

    @property
    def writable_bytes(self) -> int:
        """Return how much more data may be placed on a thin host."""
        return self.room.disk_free_bytes - self.incoming_bytes - self.disk_reserve_bytes

    @property
    def is_overcommitted(self) -> bool:
        """Return whether it sells more memory than it has, which needs a daemon that watches the memory."""
        terms = self.terms
        # A host with dedicated CPUs never overcommits memory, although a 0.5.0 control plane accepts such terms.
        is_wanted = terms.memory_factor > 1 and terms.vcpu_factor > 1
        return is_wanted and capabilities.HOST_MEMORY_OVERCOMMIT in self.room.capabilities

    @property
    def has_enough_ram_and_swap(self) -> bool:
        """Return whether its RAM and swap are known to hold all that it may sell, so that no guest gets killed."""
        if not (self.is_overcommitted and self.room.HasField("memory")) or self._reports_missing(lacks.MEMORY_UNBACKED):
            return False
        # Check the swap here too, because the host's last report may predate a rise of the ratio.
        return self.room.memory.swap_bytes >= self.swap_needed_bytes

    @property
    def swap_needed_bytes(self) -> int:
        """Return the swap that its memory's ratio needs."""
        return memory_overcommit.swap_needed_bytes(for_sale_bytes=self.ram_bytes, ratio=self.terms.memory_factor)

    @property
    def unused_memory_bytes(self) -> int:
        """Return the available RAM minus the used swap, because guests may swap their pages back in at any time."""
        return min(self.room.memory.available_bytes, SIZE_BYTES_MAX) - self.room.memory.swap_used_bytes

    @property
    def memory_reserve_bytes(self) -> int:
        """Return the unused memory that placement leaves to the growth of running guests."""
        return self.room.memory_bytes * _MEMORY_RESERVE_PERCENT // 100

    def memory_headroom_bytes(self, *, reserve_bytes: int | None = None) -> int:
        """Return how much more memory guests may begin to use on a host with a ratio above 1.

        That is never less than at a ratio of 1, where every running guest could use all of its memory.
        """
        certain_bytes = self.ram_bytes - self.running_memory_bytes
        if not self.has_enough_ram_and_swap or self._reports_missing(lacks.MEMORY_LOW):
            return certain_bytes
        reserve_bytes = self.memory_reserve_bytes if reserve_bytes is None else reserve_bytes
        return max(certain_bytes, self.unused_memory_bytes - self.incoming_memory_bytes - reserve_bytes)

    @property
    def placeable_memory_bytes(self) -> int:
        """Return the free memory by which hosts are ranked."""
        if self.terms.memory_factor == 1:
            return self.free.memory_bytes
        return max(min(self.free.memory_bytes, self.memory_headroom_bytes()), -SIZE_BYTES_MAX)

    def _reports_missing(self, reason: str) -> bool:
        """Return whether the host reports a missing requirement with this reason."""
        return any(requirement.reason == reason for requirement in self.room.lacks)

    @property
    def knows_devices(self) -> bool:
        """Return whether `devices` comes from the node itself, so that an unlisted device is really gone."""
        if self.is_old:
            return self.is_inventory_signed
        # `takes_assignments`: its daemon applies the `devices` section of its spec, which assigns GPUs.
        return self.room.takes_assignments or bool(self.devices)

    def free_cpus(self) -> dict[int, list[int]]:
        """Return the CPUs that are dedicated to no instance, by NUMA node and in rising order."""
        taken = set(self.taken_cpus)
        free: dict[int, list[int]] = {}
        for numa in self.room.processors:
            cpus = [cpu for cpu in parse_cpus(numa.cpus) if cpu not in taken]
            taken.update(cpus)
            free.setdefault(numa.numa_node, []).extend(cpus)
        return free

    def free_huge_bytes(self, numa_node: int | None = None) -> dict[int, int]:
        """Return the free memory in huge pages by the size of a page, on one NUMA node or on all.

        A guest that is bound to no NUMA node may have its pages on any, so it counts against each.
        """
        free: Counter[int] = Counter()
        for pages in self.room.huge_pages:
            if pages.size_bytes and numa_node in (None, pages.numa_node):
                free[pages.size_bytes] += pages.size_bytes * pages.count
        for (page_bytes, bound_to), taken_bytes in self.taken_huge_bytes.items():
            if numa_node is None or bound_to in (None, numa_node):
                free[page_bytes] -= taken_bytes
        return dict(free)

    def lacks_huge_pages(self) -> bool:
        """Return whether huge pages were sold that the host does not have."""
        return any(self.free_huge_bytes(numa)[page_bytes] < 0 for page_bytes, numa in self.taken_huge_bytes)

    def lost_cpus(self) -> frozenset[int]:
        """Return the dedicated CPUs of instances that the host does not have."""
        if not self.taken_cpus:
            return frozenset()
        return self.taken_cpus.difference(*(parse_cpus(numa.cpus) for numa in self.room.processors))

    def shortage(self) -> str:
        """Return what was sold and is not there, such as `2 GiB of memory`. Empty: nothing."""
        devices = self.lacking_devices
        lacking = self._missing_capacity()
        if not devices:
            return lacking
        more = f" and {len(devices) - _DEVICES_SHOWN_MAX} more" if len(devices) > _DEVICES_SHOWN_MAX else ""
        gone = f"the GPU{'s' * (len(devices) > 1)} {', '.join(devices[:_DEVICES_SHOWN_MAX])}{more}"
        return f"{gone} and {lacking}" if lacking else gone

    def _missing_capacity(self) -> str:
        # A host that offers neither a VM runtime nor GPU assignments has reported no capacity to compare with.
        if not self.room.runtimes and not self.room.takes_assignments:
            return ""
        free = self.free
        lost = self.lost_cpus()
        if min(free) >= 0 and not lost and not self.taken_huge_bytes:  # a shortcut for the usual case
            return ""
        lacking = (
            (free.memory_bytes < 0, f"{format_size(-free.memory_bytes)} of memory"),
            (self.lacks_huge_pages(), "huge pages"),
            (free.vcpus < 0, f"{-free.vcpus} vCPUs"),
            (bool(lost), f"the CPUs {format_cpus(lost)}"),
            (free.disk_bytes < 0, f"{format_size(-free.disk_bytes)} of disk"),
        )
        return " and ".join(text for is_lacking, text in lacking if is_lacking)

    def for_instance_of(self, booking_id: str) -> Host:
        """Return the host as an instance of this booking sees it, for which the booking's own capacity is free."""
        others = self.booked_by_others.get(booking_id)
        return self if others is None else replace(self, booked=others)

    def emptied(self) -> Host:
        """Return the host as it would be if its instances took no memory, vCPUs or disk space."""
        unpinned = replace(self, dedicated=0, taken_cpus=frozenset(), taken_huge_bytes={})
        return replace(unpinned, allocations=0, sold=Amounts(), running_memory_bytes=0, incoming_memory_bytes=0)

    def without(self, share: Share) -> Host:
        """Return the host as it would be without one of its allocations."""
        vcpus, memory_bytes, disk_bytes = self.sold
        freed_huge_bytes = Counter({(share.huge_page_bytes, share.numa_node): share.huge_bytes})
        iso_bytes = self.total.disk_bytes - disk_bytes - self.free.disk_bytes  # what is neither sold nor free
        return replace(
            self,
            allocations=self.allocations - 1,
            sold=Amounts(vcpus - share.vcpus, memory_bytes - share.memory_bytes, disk_bytes - share.disk_bytes),
            # Keep the ISO files at their present size, so that they do not take the freed space.
            iso_bytes_max=iso_bytes,
            dedicated=self.dedicated - bool(share.cpus),
            taken_cpus=self.taken_cpus.difference(share.cpus),
            taken_huge_bytes=dict(Counter(self.taken_huge_bytes) - freed_huge_bytes),
        )


def emulator_bytes(*, vcpus: int, memory_bytes: int) -> int:
    """Return the memory that an instance takes besides what its guest sees, in whole MiB.

    That is 64 MiB for the emulator and the screen, 8 MiB for each vCPU, and 8 bytes of page table for each 4 KiB.
    """
    page_tables_mib = -(-memory_bytes // (512 << 20))  # 1 MiB for each 512 MiB, rounded up
    overhead_mib = 64 + 8 * vcpus + page_tables_mib
    return max(EMULATOR_BYTES, overhead_mib << 20)


def check_terms(before: Host, after: Host) -> None:
    """Refuse new terms that would take from the host's instances what they were sold."""
    node_id, factor, dedicated = before.node_id, after.terms.vcpu_factor, before.dedicated
    if factor > 1 and before.terms.vcpu_factor == 1 and dedicated:
        problem = (
            f"instances on {node_id} have CPUs of their own, which a vCPU overcommit ratio of {factor} would share"
        )
        raise conflict(Code.IN_USE, problem, "delete them first, or keep --vcpu-factor 1")
    has_unpinned_instances = before.allocations > dedicated
    if factor == 1 and before.terms.vcpu_factor > 1 and has_unpinned_instances:
        raise conflict(
            Code.IN_USE,
            f"instances on {node_id} may run on all its CPUs, so with --vcpu-factor 1 no new one would have "
            "any to itself",
            "delete them first, or choose a --vcpu-factor of 2 or more",
        )
    # A host that has reported no `runtimes` yet is not refused, because its daemon's abilities are unknown.
    if after.terms.disk_factor > before.terms.disk_factor and after.room.runtimes and not after.is_thin:
        problem = f"the bcd of {node_id} does not report its real free space, so its disk cannot be overcommitted"
        raise conflict(Code.HOST_UNSUITABLE, problem, "upgrade it")
    if after.terms.memory_factor > 1 and after.terms != before.terms:
        _check_overcommit(before, after)
    _check_not_oversold(before, after)


def _check_not_oversold(before: Host, after: Host) -> None:
    """Refuse terms that create a shortage of vCPUs, memory or disk space, or deepen one. An existing one may stay."""
    node_id = before.node_id
    holders = "instances and bookings" if any(before.booked) else "instances"
    oversells_vcpus, oversells_memory, oversells_disk = (
        free_after < min(free_before, 0) for free_before, free_after in zip(before.free, after.free, strict=True)
    )
    if oversells_vcpus:
        sold = before.sold.vcpus + before.booked.vcpus
        ratio_min = -(-sold // before.processors)  # rounded up
        problem = f"{holders} on {node_id} have {sold} vCPUs on its {before.processors} CPUs"
        raise conflict(
            Code.IN_USE, problem, f"choose a vCPU overcommit ratio of {ratio_min} or more, or delete some first"
        )
    if oversells_disk and before.is_thin:
        sold_disk, for_sale = format_size(before.sold.disk_bytes), format_size(after.total.disk_bytes)
        problem = f"instances on {node_id} have {sold_disk} of disk, and only {for_sale} would be for sale"
        raise conflict(Code.IN_USE, problem, "choose a higher --disk-factor, keep less, or migrate some away first")
    if oversells_memory and before.is_overcommitted:
        sold_memory, for_sale = format_size(before.sold.memory_bytes), format_size(after.total.memory_bytes)
        problem = f"instances on {node_id} have {sold_memory} of memory, and only {for_sale} would be for sale"
        ratio = math.ceil(100 * before.sold.memory_bytes / max(after.ram_bytes, 1)) / 100
        higher = f"choose a --memory-factor of {ratio:g} or more, " if ratio <= MEMORY_FACTOR_MAX else ""
        raise conflict(Code.IN_USE, problem, f"{higher}keep less, or migrate some away first")
    if oversells_memory or oversells_disk:  # without overcommit, the cause is a reserve that is too large
        if oversells_memory:
            what = "memory"
            sold = before.total.memory_bytes - before.free.memory_bytes
            left = before.terms.keep_memory_bytes + before.free.memory_bytes
        else:
            what = "disk"
            sold = before.sold.disk_bytes
            left = before.terms.keep_disk_bytes + before.free.disk_bytes
        raise conflict(
            Code.IN_USE,
            f"{holders} on {node_id} have {format_size(sold)} of {what}, which leaves {format_size(max(left, 0))} for "
            "the host",
            "keep less, or delete some first",
        )


def _check_overcommit(before: Host, after: Host) -> None:
    """Refuse a memory ratio above 1 on a host with dedicated CPUs, huge pages or GPUs, or with too little swap.

    Guests with those resources must never be swapped out.
    """
    node_id = before.node_id
    if after.terms.vcpu_factor == 1:
        problem = f"with --vcpu-factor 1, {node_id} sells dedicated CPUs, whose guests must not wait for swap"
        raise conflict(Code.HOST_UNSUITABLE, problem, "choose either --memory-factor 1 or a higher --vcpu-factor")
    if after.terms.memory_factor > before.terms.memory_factor:
        problem = f"the memory of {node_id} cannot be overcommitted, because"
        if before.taken_huge_bytes or any(pages.count for pages in before.room.huge_pages):
            fix = "first delete their instances, and take `host.huge_pages` out of its spec"
            raise conflict(Code.HOST_UNSUITABLE, f"{problem} it has huge pages", fix)
        # A GPU without a fault is for sale. Disabled GPUs have a fault.
        if before.holders or before.bookings or any(not device.HasField("fault") for device in before.devices):
            fix = f"use another host, or free them and run `better-compute capacity disable {node_id} --gpu ADDRESS`"
            raise conflict(Code.HOST_UNSUITABLE, f"{problem} it sells GPUs", fix)
        if after.room.runtimes and not after.is_overcommitted:
            raise conflict(Code.HOST_UNSUITABLE, f"{problem} its bcd is too old or has no libvirt", "upgrade it")
    needed_bytes, swap_bytes = after.swap_needed_bytes, after.room.memory.swap_bytes
    # A host that was already short of swap is refused only if the new terms need more of it.
    if after.room.HasField("memory") and needed_bytes > max(swap_bytes, before.swap_needed_bytes):
        problem = f"{node_id} would need {format_size(needed_bytes)} of swap, and has {format_size(swap_bytes)}"
        raise conflict(Code.HOST_UNSUITABLE, problem, "add swap first, or choose a lower --memory-factor")


@lru_cache(maxsize=256)
def parse_cpus(text: str) -> tuple[int, ...]:
    """Return the CPUs of a kernel list such as `0-3,8`, in rising order. A malformed list names none."""
    mask = 0
    for part in text.strip().split(","):
        match = _CPU_RANGE.fullmatch(part)
        if match is None:
            return ()
        first, last = int(match[1]), int(match[2] or match[1])
        if not first <= last < CPUS_MAX:
            return ()
        # Set the bits from `first` to `last`, inclusive.
        mask |= (2 << last) - (1 << first)
    return tuple(cpu for cpu in range(mask.bit_length()) if mask >> cpu & 1)


def format_cpus(cpus: Iterable[int]) -> str:
    """Return CPUs as a kernel list."""
    runs: list[list[int]] = []
    for cpu in sorted(set(cpus)):
        if runs and runs[-1][1] == cpu - 1:
            runs[-1][1] = cpu
        else:
            runs.append([cpu, cpu])
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)
