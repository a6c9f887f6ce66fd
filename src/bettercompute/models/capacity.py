"""The responses of `/v1/capacity`: what each host can sell, and what is free.

A booking reserves GPUs for a period, and a MIG part is a partition of an NVIDIA GPU. A GPU is clean if nothing of its
previous user is left on it. A `*_factor` is an overcommit ratio. A lack is a missing requirement of a host, such as
KVM. A full check tries a host with a test VM. `bcd` is the daemon on each host.
"""

from __future__ import annotations

from pydantic import ConfigDict, Field

from bettercompute.models.model import Model, Time
from bettercompute.models.pages import Page

__all__ = [
    "AmountsShape",
    "CapacityList",
    "CapacityShape",
    "ChangedGpus",
    "ChangedHosts",
    "CheckLeaseShape",
    "CpuModels",
    "FindingShape",
    "GpuShape",
    "HostCheckShape",
    "LackShape",
    "PlacementPreview",
    "RefusedHostsShape",
]


class GpuShape(Model):
    """A GPU, or a MIG part of one."""

    device_id: str
    """The PCI address of a GPU, or the UUID of a part."""
    model: str
    """The name of the GPU, or the MIG profile of a part."""
    uuid: str
    """NVIDIA's id of it. Empty: NVIDIA's driver does not see it."""
    parent_id: str
    """For a MIG part: the PCI address of its GPU."""
    not_clean: str
    """Why the node cannot hand it to a new user. Empty: it is clean, or its current holder is using it."""
    allocation_id: str | None
    """The allocation of the booking or the instance that has it now, or else of the booking that waits for it."""
    booking_id: str | None
    """The booking of `allocation_id`. Null: no booking has it."""
    instance_id: str | None
    """The instance of `allocation_id`. Null: no instance has it."""
    fault: str = ""
    """Why it is out of service, such as `remap-failed` or `disabled`. Empty: it is healthy."""
    fault_message: str = ""
    """A sentence about `fault`."""
    fault_since: Time | None = None
    """When the fault was found. Null: it has none."""
    numa_node: int | None = None
    """The NUMA node that it is attached to. Null: it is not known."""
    usable: bool = True
    """The customer who has it can still use it, even if it has a `fault`, so its time is billed."""


class AmountsShape(Model):
    """Capacity for instances and bookings."""

    vcpus: int
    """Virtual CPUs: the host's logical CPUs times the overcommit ratio `vcpu_factor`."""
    memory_bytes: int
    """Memory, without what the host keeps for itself, times `memory_factor`."""
    huge_bytes: int
    """Memory in huge pages, which `memory_bytes` does not include."""
    disk_bytes: int
    """Space for disks, without what the host keeps for itself, times `disk_factor`."""
    devices: int = 0
    """GPUs and MIG parts. One counts as free if it is healthy and clean, and nobody holds it or waits for it now."""


class LackShape(Model):
    """A missing requirement: something that guests need and a host does not have."""

    reason: str
    """Short and stable, such as `no-kvm`."""
    message: str
    """A sentence with the fix."""
    runtime: str
    """The runtime whose guests it concerns. Empty: all."""
    closes: str
    """The new instances that the host cannot take because of this: `instances` means all, and `uefi`, `gpus` or
    `huge-pages` those that need that feature. Empty: it blocks nothing."""


class FindingShape(Model):
    """One thing that a check has tried, or could not try."""

    name: str
    """Such as `login`."""
    outcome: str
    """`ok`, `warning`, `failed` or `skipped`."""
    reason: str
    """The cause, as a word for programs. Empty: nothing is wrong."""
    message: str
    """A sentence with the cause and the fix."""


class HostCheckShape(Model):
    """The result of `capacity check --full`."""

    checked_at: Time
    """When it finished."""
    outcome: str
    """`failed` if anything failed, otherwise `incomplete` if anything was skipped, otherwise `ok`."""
    checks: list[FindingShape]
    """Its findings, in the order in which it checked them."""


class CheckLeaseShape(Model):
    """A full check of a host."""

    check_id: str
    """Its id, which is also the name of its test VM."""
    lease_ms: int
    """It ends after this time, unless it is renewed. 0: it has ended."""
    reason: str = ""
    """The first reason why the host takes no test VM now. Empty: there is none."""
    approval_batch_id: str | None = None
    """The batch that approvers must sign before the host runs any VM."""


class CapacityShape(Model):
    """The capacity of one node."""

    node_id: str
    """The node that is the host."""
    enabled: bool
    """New instances and bookings may be placed on it."""
    reason: str
    """The first reason why it takes no instance at all. For a node that has GPUs but no runtime for instances, the
    first reason why it takes no booking. Empty: there is none."""
    booking_reason: str = ""
    """The first reason why it takes no booking at all."""
    draining: bool = False
    """Its instances are being moved away."""
    lost: bool = False
    """It was declared lost and has not returned. Its amounts are those of its last report, with nothing sold."""
    away_since: Time | None
    """When it went offline. Null: it is connected."""
    rack: str | None
    """Its label `rack`. Null: it has none."""
    runtimes: list[str]
    """What it can run guests with, the default first."""
    vcpu_factor: int
    """How many vCPUs are sold for each logical CPU."""
    keep_memory_bytes: int
    """The memory that the host keeps for itself."""
    keep_disk_bytes: int
    """The disk space that the host keeps for itself."""
    instances: int
    """How many instances reserve capacity on it."""
    bookings: int = 0
    """How many current and future bookings reserve capacity on it."""
    shortage: str
    """The capacity that was sold but is missing, as in the condition `CapacityShort`. Empty: none."""
    total: AmountsShape
    """What may be sold."""
    free: AmountsShape
    """What can still be sold. vCPUs and memory count as free only if no instance has them, and no booking needs them
    now or later."""
    gpus: list[GpuShape] = Field(default_factory=list)
    """Its GPUs and MIG parts, with their holders."""
    lacks: list[LackShape] = Field(default_factory=list)
    """Its missing requirements for running guests, as of its last report. An older `bcd` reports none."""
    cpu_model: str = ""
    """The CPU model that its guests get when they boot. Empty: the host's own."""
    disk_factor: float = 1
    """How many bytes of disk are sold for each byte of space."""
    disk_size_bytes: int = 0
    """The size of the file system that holds the disks."""
    disk_free_bytes: int | None = None
    """The space that is really free on that file system. Cached images and deleted disks count as free, because the
    host removes them when it needs space. Null: its `bcd` is too old to report this."""
    memory_factor: float = 1
    """How many bytes of memory are sold for each byte of RAM."""
    memory_unused_bytes: int | None = None
    """The RAM that is really free, minus what is in swap. Null: its `bcd` is too old, or the host has no libvirt."""
    swap_bytes: int | None = None
    """The swap that can hold the memory of its guests. Null: its `bcd` is too old, or the host has no libvirt."""
    last_check: HostCheckShape | None = None
    """Its last full check. Only `GET /v1/capacity/{node_id}` has it. Null: it has had none."""
    check_failed: bool = False
    """Its last full check has failed. That does not stop placement."""


class CpuModels(Model):
    """The CPUs of the guests of some hosts."""

    chosen: dict[str, str]
    """By host: the model that its guests get when they boot. Empty: the host's own."""
    common: list[str]
    """The models that all these hosts can run."""


class ChangedGpus(CapacityShape):
    """A node after a request about some of its GPUs."""

    changed_device_ids: list[str]
    """Those of `gpus` that the request has named."""


class CapacityList(Page[CapacityShape]):
    """Every node that is or was enabled, or only the changes since an earlier `tag`. Without `limit` it is one page."""

    model_config = ConfigDict(use_attribute_docstrings=True)  # `Page` turns it off

    tag: str = ""
    """A cursor for the current state of the list. Pass the first page's `tag` as `since` to get only later changes."""
    whole: bool = True
    """True: the response lists every host, not just changes."""
    gone: list[str] = Field(default_factory=list)
    """Hosts that were deleted (`nodes forget`)."""


class ChangedHosts(Model):
    """The hosts of a request, as they are after it."""

    items: list[CapacityShape]
    """Each host that was named or selected."""
    approval_batch_id: str | None = None
    """The batch that approvers must sign before the hosts take instances."""


class RefusedHostsShape(Model):
    """The nodes that were ruled out for the same reason."""

    count: int
    """How many nodes they are."""
    node_ids: list[str]
    """The ids of the first 10,000 of them."""


class PlacementPreview(Model):
    """Where an instance or a booking would go now."""

    node_id: str | None
    """The host, or a booking's first node. Null: a create would be refused."""
    text: str
    """The choice or the refusal in one line."""
    fits: int
    """How many hosts have free capacity for it."""
    reasons: dict[str, RefusedHostsShape]
    """The other nodes, grouped by the first reason that rules them out."""
    node_ids: list[str] = Field(default_factory=list)
    """All nodes that it would get."""
    device_ids: dict[str, list[str]] = Field(default_factory=dict)
    """The GPUs that it would get, by node."""
    model: str | None = None
    """The model of those GPUs. Null: it would get none."""
    next_free_at: Time | None = None
    """For a booking that does not fit: the earliest start at which the same length fits. Null: there is none."""
    warnings: list[str] = Field(default_factory=list)
    """For a booking: a warning if its nodes would span several sites or fabrics (GPU interconnects). A customer's
    request for such a booking would be refused."""
