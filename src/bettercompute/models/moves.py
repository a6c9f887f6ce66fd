"""Moves and repairs of instances, and drains of hosts. See docs/vms/moves.md.

A move is a migration of a VM to another host, either live or cold (with a restart). It "turns back" if it fails or is
cancelled, and the VM then stays on its old host. A repair recovers the VM of a lost host: it is created again on
another host, from a backup or an image. A drain migrates all VMs off a host, as before maintenance.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from bettercompute.models.bookings import BookingStateName
from bettercompute.models.fields import Body, NodeId, Text
from bettercompute.models.instances import InstanceShape, InstanceStateName
from bettercompute.models.model import Model, Time
from bettercompute.models.nodes import Selector

__all__ = [
    "CancelMoveRequest",
    "DrainRequest",
    "DrainShape",
    "LeavingShape",
    "MoveRequest",
    "RepairRequest",
    "RepairShape",
    "StayingBookingShape",
    "Whereabouts",
]


class Whereabouts(Body):
    """Where the instance may go. Without `node_id` and `selector`, it goes to the host with the most free memory."""

    node_id: NodeId | None = None
    """The host that it must go to."""
    selector: Selector | None = None
    """The labels that the new host must have, such as `rack!=r7`."""


class MoveRequest(Whereabouts):
    """A migration: where the instance may go, and what it may lose. The default is the host with most free memory."""

    drop_snapshots: bool = False
    """Migrate it cold, and remove its local snapshots instead of copying them. They are kept if it is rolled back."""
    live: bool | None = None
    """True: migrate live, or not at all. False: migrate cold, with a restart. Null: live if that is possible."""
    bandwidth_bits_per_second: Annotated[int, Field(ge=0, le=1 << 50, strict=True)] = 0
    """With `live`: the most that the copy may take of the network. 0: no limit."""
    new_ports: bool = False
    """Migrate it even if it has published ports. It gets new ones, at the IP address of its new host."""
    pool: Annotated[Text, Field(min_length=1)] | None = None
    """The storage pool into which its disks are copied, with a restart. Null: they stay local, or in their pool."""
    no_pool: bool = False
    """Copy its disks out of their pool onto the new host, with a restart."""


class CancelMoveRequest(Body):
    """How a migration is cancelled and rolled back."""

    host_is_off: bool = False
    """The new host is offline, and you know that it runs nothing. The VM then starts on its old host without waiting
    for the new host's confirmation."""


class RepairRequest(Whereabouts):
    """The recovery of a lost host's instance: where it is recreated, and from what."""

    dry_run: bool = False
    """Only say what would be done."""
    host_is_off: bool = False
    """You know that the old guest does not run, so the instance keeps its addresses."""
    image: Text | None = None
    """The name of the image or backup. Null: its newest backup, or else the image that it was made from."""
    network: Text | None = None
    """The network of its new IP addresses, for an instance whose own reaches no other host. Null: its own."""


class RepairShape(Model):
    """What a recovery has done, or would do."""

    dry_run: bool
    """Nothing was changed."""
    node_id: str
    """The host on which it is made again."""
    image: str
    """The name of the image or backup that its disks are made from."""
    backup_at: Time | None
    """When that backup began. Null: the image is no backup."""
    adopts: bool
    """No disk is created, because the host already has the instance, from a migration or recovery that was lost in a
    database restore."""
    keeps_address: bool
    """False: it gets new addresses, because the old guest may still run."""
    loses: list[str]
    """What the instance loses by the recovery, in one sentence for each loss."""
    old_name: str | None
    """The name of the stopped instance that keeps what is on the old host. Null: nothing is kept."""
    instance: InstanceShape
    """The instance afterwards, or as it is after a dry run."""
    warnings: list[str] = Field(default_factory=list)
    """What else to check, such as a contested IP address or backed-up data that is left out. A sentence for each."""


class DrainRequest(Body):
    """The host to empty."""

    node_id: NodeId
    """The host whose instances are migrated away."""
    dry_run: bool = False
    """Only say what would be done."""
    selector: Selector | None = None
    """The labels of the hosts that its instances may go to. Null: any."""
    live: bool | None = None
    """True: running VMs migrate live, or not at all. False: they migrate with a restart. Null: live if possible."""
    leave_stopped: bool = False
    """Move only the guests that run, as before a reboot of the host."""
    new_ports: bool = False
    """Also migrate instances with published ports. They get new ones, at the IP addresses of their new hosts."""


class LeavingShape(Model):
    """An instance that is to leave its host."""

    instance_id: str
    """It stays the same on the new host."""
    name: str
    """The instance's host name."""
    owner: str
    """The customer to tell. Empty: none."""
    state: InstanceStateName
    """As in `GET /v1/instances`."""
    disk_bytes: int
    """At most this much is copied while it is off: its disks and snapshots, unless they stay in a storage pool."""
    snapshot_bytes: int = 0
    """The part of `disk_bytes` that its snapshots reserve."""
    moving: bool
    """Its migration is in progress."""
    node_id: str | None
    """Where it goes, as far as can be said now. Null: it cannot migrate."""
    reason: str
    """Why it cannot migrate. Empty: it can."""
    live: bool = False
    """It migrates while it runs, and not through the backup storage."""
    why_not_live: str = ""
    """Why it migrates cold, through the backup storage, unless a cold migration was requested."""
    copies_disks: bool = True
    """False: its disks stay in their storage pool, so it needs no backup storage even with a restart."""


class StayingBookingShape(Model):
    """A booking on a host that is drained. It is not moved."""

    booking_id: str
    """`POST /v1/bookings/ID/repair` gives it another node."""
    owner: str
    """The customer to tell. Empty: none."""
    state: BookingStateName
    """As in `GET /v1/bookings`."""
    starts_at: Time
    """From when it needs the host."""
    ends_at: Time
    """Until when it needs the host."""


class DrainShape(Model):
    """What is left on a host, and what it takes to empty it."""

    node_id: str
    """The host that is emptied."""
    draining: bool
    """A drain was started, and has not been stopped by `capacity enable` or by the end of the token that started it."""
    moving: bool
    """A migration from or to this host is in progress, even if it only has the old disks left to delete."""
    disk_bytes: int
    """All disks and snapshots of the instances that can migrate."""
    instances: list[LeavingShape]
    """Those that are still on the host."""
    bookings: list[StayingBookingShape]
    """The bookings that reserve capacity on the host, the earliest first. At most 1,000."""
    waits_for: str = ""
    """Why no further migration starts for now, such as a pause of dispatch. Empty: nothing blocks the drain."""
