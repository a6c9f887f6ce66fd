"""Bookings of GPUs. See docs/gpus/bookings.md.

A booking reserves GPUs on one or more nodes for a customer (its owner) for a period. Its share on one node is an
allocation. A booking is at risk if a node might fail to provide the GPUs, and a repair moves it from such nodes to
others. A MIG part is a partition of an NVIDIA GPU, and a fabric is the fast network between GPU nodes.
"""

from __future__ import annotations

from datetime import date
from typing import Annotated

from pydantic import AwareDatetime, Field

from bettercompute.models.fields import Body, LowerText, NodeId, Text
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.nodes import Selector
from bettercompute.protocol.limits import MAX_BIGINT

__all__ = [
    "BookingAllocationShape",
    "BookingMoveShape",
    "BookingRepairRequest",
    "BookingRepairShape",
    "BookingRequest",
    "BookingShape",
    "BookingSiteShape",
    "BookingStateName",
    "BookingUsageShape",
    "ExtendRequest",
    "OutageShape",
]

BookingStateName = Annotated[str, OneOf("capacity.booking_states:State")]

# The bounds are loose on purpose: the module `calendar` checks the range, and names the option and the fix.
_Number = Annotated[int, Field(ge=-MAX_BIGINT, le=MAX_BIGINT, strict=True)]
_NodeIds = Annotated[list[NodeId], Field(max_length=10_000)]


class BookingRequest(Body):
    """A new booking of GPUs. Its GPUs, vCPUs and memory are per node."""

    gpus: _Number
    """How many GPUs, or MIG parts, on each node."""
    ends_at: AwareDatetime | None = None
    """When it ends, with a time zone. Give this or `duration_ms`."""
    duration_ms: _Number | None = None
    """Its length, in place of `ends_at`. If it starts now, this counts from the beginning of the current second."""
    starts_at: AwareDatetime | None = None
    """When it starts, with a time zone. Null, or a time in the past: now."""
    nodes: _Number | None = None
    """How many nodes. Null: as many as `node_ids` names, or one."""
    model: Text | None = None
    """A GPU's name or a part of it, such as `H100`, or a MIG profile, such as `1g.10gb`."""
    vcpus: _Number = 0
    """The CPUs that are reserved for it, which are also its limit. 0: none are reserved, and there is no limit."""
    memory_bytes: _Number = 0
    """The memory that is reserved for it, which is also its limit. 0: none is reserved, and there is no limit."""
    binding: LowerText = ""
    """`node`: the whole machine. `kubernetes`: all its GPUs, for the kubelet. Empty: only the GPUs asked for."""
    owner: Text | None = None
    """The customer whose tokens see it. Null: none."""
    selector: Selector | None = None
    """The labels that its nodes must have, such as `site=fra`. Null: any nodes."""
    node_ids: _NodeIds = Field(default_factory=list)
    """Choose only among these nodes. Empty: among all."""
    over_quota: bool = False
    """Do it even if the owner has no quota left. Not for customers."""
    site: LowerText | None = None
    """The site of its nodes, also after a repair: one of `GET /v1/booking-sites`. Null: any site that can hold it."""


class ExtendRequest(Body):
    """The new end of a booking."""

    ends_at: AwareDatetime
    """A time after the present end, with a time zone."""


class BookingRepairRequest(Body):
    """Which nodes a booking leaves, and where it goes."""

    dry_run: bool = False
    """Only say what would be done."""
    replace: _NodeIds = Field(default_factory=list)
    """The nodes to leave. Empty: those that are offline or at risk."""
    node_id: NodeId | None = None
    """One more node to add to `node_ids`."""
    node_ids: _NodeIds = Field(default_factory=list)
    """Choose the new nodes only among these. Empty: among all."""


class OutageShape(Model):
    """A period in which booked GPUs were unusable, and which does not count as delivered."""

    device_id: str | None
    """The GPU that had a fault, or whose machine was down. Null: all GPUs count as affected, until the node reconnects
    and reports which ones were."""
    since: Time
    """When it began."""
    until: Time | None
    """When it ended. Null: it is ongoing, or it lasted until the booking's end."""


class BookingAllocationShape(Model):
    """The part of a booking that is on one node."""

    allocation_id: str
    """A UUID, which also names its slice on the node."""
    node_id: str
    """The node that has its GPUs."""
    state: BookingStateName
    """As a booking's state, for this node alone."""
    reason: str
    """A code for programs that says why it waits or has ended early. Empty: nothing is wrong."""
    message: str
    """A sentence about `reason`. It may name other customers' bookings and processes, so it is empty for a customer's
    token."""
    risk: str
    """Why the node may be unable to provide the booked GPUs. Empty: no risk is known."""
    replaced_by: str | None
    """The allocation that a repair has put in its place. Null: there is none."""
    starts_at: Time
    """The booking's start, or the time of the repair that added it."""
    ends_at: Time
    """The booking's end, or the time at which the booking left the node."""
    device_ids: list[str]
    """The PCI addresses of its GPUs, or the UUIDs of its MIG parts."""
    slice: str | None
    """The systemd slice for the customer's processes. Null: the node's daemon is too old to make one."""
    cdi_names: list[str]
    """What a container runtime takes as `--device` for each GPU. Empty once it is ending."""
    docker_run: str | None
    """A command that runs a container with these GPUs, once an image is added to it. Null: there is none."""
    systemd_run: str | None = None
    """A command that runs a program in the slice, once the program is added to it. Null: there is none."""
    faulty_device_ids: list[str] = Field(default_factory=list)
    """Those of its GPUs that are out of service now."""
    handed_over_at: Time | None = None
    """When the customer got the GPUs. Null: not yet, or never."""
    outages: list[OutageShape] = Field(default_factory=list)
    """The periods after `handed_over_at` in which GPUs were unusable."""
    site: str = ""
    """The site of its node. Empty: the node was removed (`nodes forget`)."""


class BookingShape(Model):
    """A booking of GPUs. Its GPUs, vCPUs and memory are per node, and a limit of 0 means no limit."""

    booking_id: str
    """A UUID. A later booking's id sorts after an earlier one's."""
    owner: str
    """The customer whose tokens see it. Empty: none."""
    starts_at: Time
    """The first moment at which the GPUs are the customer's."""
    ends_at: Time
    """When the GPUs are taken back. Extending or ending the booking changes it."""
    state: BookingStateName
    """`waiting`: its start has come, but a node has not confirmed that the customer has the GPUs. `ending`: its time is
    over, but a node has not confirmed that the GPUs are cleaned for the next customer."""
    state_since: Time
    """When `state` last changed."""
    reason: str
    """A code for programs that says why one of its nodes waits or has not delivered. Empty: nothing is wrong."""
    message: str
    """A sentence about `reason`. It is empty for a customer's token."""
    at_risk: bool
    """One of its nodes may be unable to provide the GPUs. That node's entry in `allocations` has the `risk`."""
    gpus: int
    """How many GPUs, or MIG parts, it has on each node. If it has whole nodes of different sizes, the smallest
    number."""
    model: str
    """The name of its GPUs, or their MIG profile."""
    vcpus: int
    """The CPUs that are reserved for it, which are also its limit."""
    memory_bytes: int
    """The memory that is reserved for it, which is also its limit."""
    binding: str
    """`node`: the whole machine. `kubernetes`: all its GPUs, for the kubelet. Empty: only its GPUs."""
    node_ids: list[str]
    """Its nodes, without those that a repair has replaced."""
    created_at: Time
    """When it was booked."""
    created_by: str | None
    """The name of the token or user that booked it. A customer's token gets null."""
    allocations: list[BookingAllocationShape]
    """Its part on each node, also on those that it has left."""
    total_gpus: int = 0
    """How many GPUs, or MIG parts, it has on all its nodes."""
    booked_from: Time | None = None
    """Its start as it was booked, even if it was cancelled."""
    booked_until: Time | None = None
    """Its end as it was booked and extended, even if it was cancelled or ended early."""
    booked_seconds: int = 0
    """GPU-seconds from `starts_at` until `ends_at`, or until now if that is earlier."""
    delivered_seconds: int = 0
    """The part of `booked_seconds` in which the customer had the GPU, and the GPU had no fault."""
    sites: list[str] = Field(default_factory=list)
    """The sites of its nodes. There is one, unless `warnings` says otherwise."""
    warnings: list[str] = Field(default_factory=list)
    """A warning if its nodes span several sites or fabrics (GPU interconnects). Empty once it has ended.

    The answer to its creation also warns an operator if it and bookings of other times cannot each have a VM.
    """


class BookingSiteShape(Model):
    """A site in which GPUs can be booked."""

    site: str
    """What a booking takes as `site`."""
    models: list[str]
    """The names of its GPUs, and its MIG profiles, whether or not they are free."""
    title: str = ""
    """The display name. It equals `site` until the provider sets one."""


class BookingUsageShape(Model):
    """One customer's use of one GPU model on one day (UTC)."""

    day: date
    """Today's row grows until midnight."""
    owner: str
    """The customer to bill. Empty: none."""
    model: str
    """The name of the GPUs, or their MIG profile."""
    booked_seconds: int
    """GPU-seconds that were booked and not given back."""
    delivered_seconds: int
    """The part of `booked_seconds` in which the customer had the GPU, and the GPU had no fault."""


class BookingMoveShape(Model):
    """One node of a booking, and the node that takes its place."""

    from_node_id: str
    """The node that the booking leaves."""
    node_id: str
    """The node that it goes to."""
    device_ids: list[str]
    """The GPUs that it gets there."""


class BookingRepairShape(Model):
    """What a repair has done, or would do. A repair replaces nodes of a booking with others."""

    dry_run: bool
    """Nothing was changed."""
    moves: list[BookingMoveShape]
    """One for each node that is replaced."""
    loses: list[str]
    """What the customer loses by the repair, in one sentence for each loss."""
    booking: BookingShape
    """The booking afterwards, or as it is after a dry run."""
    warnings: list[str] = Field(default_factory=list)
    """A warning if the booking's nodes then span several sites or fabrics (GPU interconnects)."""
