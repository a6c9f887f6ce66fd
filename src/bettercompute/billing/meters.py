"""The billing meters of a resource, and its use of quotas.

A *meter* is one billable item, such as an instance's plan or its volumes. A `Holding` is an amount of each resource
that has a quota. `entry` is an instance's spec. `left_over` marks the old copy that a migration or a recovery has left
behind, which is neither billed nor counted towards quotas.
"""

from __future__ import annotations

from collections import Counter
from enum import StrEnum
from typing import NamedTuple

from bettercompute.billing.quotas import Holding
from bettercompute.protocol import messages
from bettercompute.vms import imports
from bettercompute.vms.attachments import KINDS
from bettercompute.vms.entries import TEST_OWNER
from bettercompute.vms.storage.pool_disks import own_root_bytes

__all__ = ["Interval", "Kind", "Meter", "holding_of", "meters_of"]


class Kind(StrEnum):
    """What a line of the ledger is for."""

    INSTANCE = "instance"
    VOLUME = "volume"
    SNAPSHOT = "snapshot"
    ADDRESS = "address"
    PREFIX = "prefix"
    PORT = "port"
    NETWORK = "network"
    GPU = "gpu"
    BACKUP = "backup"
    TRAFFIC = "traffic"
    BOOKING = "booking"
    MACHINE = "machine"
    CREDIT = "credit"
    LICENCE = "licence"
    BACKUP_PLAN = "backup-plan"


class Meter(NamedTuple):
    """One item of a resource that costs money for as long as it is held."""

    kind: str
    item: str = ""
    """The plan of an instance or a machine, the model of GPUs, the name of a licence, or the pool of volumes."""
    size: int = 1
    """Bytes, or a number of things."""
    plan_version: int = 0
    """If not 0, the price comes from this version of the instance's plan instead of the price list."""
    vcpus: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    """The size of the root disk.

    On a meter of the kind `volume` it is normally 0. If set, the meter bills the root disk's space beyond the plan.
    """

    @property
    def shown_item(self) -> str:
        """Return the item for bills and quotes. Customers do not see the names of pools."""
        if self.kind == Kind.VOLUME:
            return "root-disk" if self.disk_bytes else ""
        return self.item


class Interval(NamedTuple):
    """The time in which a meter did not change."""

    resource_id: str
    owner: str
    name: str
    reference: str
    """The id of the order in the shop (an external billing system) that sold the resource."""
    meter: Meter
    since_ms: int = 0
    until_ms: int | None = None
    """None: it is still open."""


def holding_of(entry: messages.InstanceSpec) -> Holding:
    """Return what an instance takes of its owner's quotas. GPUs from a booking count for the booking instead."""
    return Holding() if entry.left_over else _size_of(entry)


def quota_usage_increase(before: messages.InstanceSpec, after: messages.InstanceSpec) -> Holding:
    """Return what a change adds to its owner's quota usage. A replaced port counts until the host has closed it."""
    added_ports = 0 if after.left_over else sum(port not in before.ports for port in after.ports)
    added = holding_of(after).less(holding_of(before))._replace(ports=added_ports)
    # If the order now includes fewer snapshots, more of the existing ones count towards the quota. That must not make
    # the change fail, just as lowering a quota leaves existing resources alone.
    return added._replace(snapshots=0) if after.shop.included_snapshots < before.shop.included_snapshots else added


def grows_unmetered_old_copy(before: messages.InstanceSpec, after: messages.InstanceSpec) -> bool:
    """Return whether a change enlarges the old copy that a recovery left behind, which has no quota and no bill."""
    return after.left_over and any(increase > 0 for increase in _size_of(after).less(_size_of(before)))


def _size_of(spec: messages.InstanceSpec) -> Holding:
    """Return the resources that a spec names, even if it is an old copy that counts for no quota."""
    usage = Counter(instances=1, vcpus=spec.vcpus, memory_bytes=spec.memory_bytes)
    # Add what is attached to the instance, such as volumes and GPUs. `counts` returns a kind's quota usage.
    for kind in KINDS.values():
        if kind.counts:
            usage.update(kind.counts(spec))
    return Holding(**usage)


def meters_of(entry: messages.InstanceSpec, *, gpu_model: str) -> set[Meter]:
    """Return what an instance costs money for, once its host has made it."""
    if entry.left_over or imports.is_unfinished(entry) or entry.state == messages.INSTANCE_STATE_DELETED:
        return set()
    if entry.owner == TEST_OWNER:  # a test VM of `capacity check --full`
        return set()
    sizes = (entry.vcpus, entry.memory_bytes, own_root_bytes(entry))
    meters = [Meter(Kind.INSTANCE, entry.plan, 1, entry.plan_version, *sizes)]
    # For each kind of attachment, `costs` returns billable sizes, not money, keyed by the meter's kind.
    attachment_sizes = (pair for kind in KINDS.values() if kind.costs for pair in kind.costs(entry).items())
    item_by_kind: dict[str, str] = {Kind.GPU: gpu_model, Kind.VOLUME: entry.pool.name}
    for meter_kind, size in attachment_sizes:
        # Of all attachments, only GPUs have a price that a plan can include.
        plan_version = entry.plan_version if meter_kind == Kind.GPU else 0
        meters.append(Meter(Kind(meter_kind), item_by_kind.get(meter_kind, ""), size, plan_version))
    # Meter the root disk beyond the plan separately from the volumes, because a shop that has sold this extra disk
    # must leave it out of its usage billing.
    meters.append(Meter(Kind.VOLUME, entry.pool.name, entry.disk_beyond_plan_bytes, disk_bytes=entry.root_disk_bytes))
    # `entry.backups`: the customer has switched on the plan's optional backups. Meters of size 0 are dropped below.
    meters.append(Meter(Kind.BACKUP_PLAN, entry.plan, int(entry.backups), entry.plan_version))
    meters += [Meter(Kind.LICENCE, name) for name in entry.licences]
    return {meter for meter in meters if meter.size}
