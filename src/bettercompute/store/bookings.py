"""Bookings and their allocations. An allocation changes only under the lock on its node's row of `capacity`.

A *booking* reserves GPUs for a period, and an *allocation* is its share of one node. An allocation's `entry` is its
device assignment in the node's spec, and `held` are the devices that it has now. A booking is *at risk* if its node may
be unable to provide what was booked.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from bettercompute.capacity.assignments import RISK_AHEAD_MS
from bettercompute.capacity.booking_states import Allocation, State, handed_over_ms
from bettercompute.capacity.calendar import BookingDemand
from bettercompute.capacity.deliveries import Delivery, Outage
from bettercompute.protocol import messages
from bettercompute.store.capacity_gpus import disabled_of
from bettercompute.store.columns import columns
from bettercompute.store.database import Database, Queries, Row, Transaction
from bettercompute.store.instances import EVERYTHING, Scope
from bettercompute.store.label_matching import scope_arguments

__all__ = [
    "AWAY_MS",
    "Booking",
    "Filter",
    "NodeRows",
    "delete_ended",
    "deliveries",
    "due",
    "get_many",
    "insert",
    "lock",
    "mark_due",
    "of_node",
    "search",
    "set_allocations",
    "set_states",
    "span",
]

AWAY_MS: Final = 30_000
"""A node that is disconnected for longer puts its bookings at risk. A restart of its daemon or gateway takes less."""

_DEMAND_FIELDS: Final = ("starts_at_ms", "ends_at_ms", "gpus", "model", "vcpus", "memory_bytes", "binding")
_WRITTEN_COLUMNS: Final = (
    "allocation_id",
    "starts_at_ms",
    "ends_at_ms",
    "stage",
    "reported",
    "reason",
    "message",
    "risk",
    "waited_for",
)
_READ_COLUMNS: Final = (
    *_WRITTEN_COLUMNS,
    "booking_id",
    "node_id",
    "vcpus",
    "memory_bytes",
    "owner",
    "binding",
    "model",
    "replaced_by",
    "handed_over_at_ms",
)
# Pages are kept small, because each is added up on the event loop.
_DELIVERIES_PAGE: Final = 2_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Booking:
    """A booking with all its allocations, and the database's time when it was read."""

    booking_id: str
    owner: str
    starts_at_ms: int
    ends_at_ms: int
    gpus: int
    model: str
    vcpus: int
    memory_bytes: int
    binding: str
    """How the GPUs are given to the customer, such as through Kubernetes."""
    selector: str
    state: State
    state_since_ms: int
    created_at_ms: int
    created_by: str
    now_ms: int
    allocations: Sequence[Allocation]
    booked_from_ms: int = 0
    booked_until_ms: int = 0
    """Its times before it was cancelled or ended early."""
    vm_warnings: Sequence[str] = ()
    """Whether it and other bookings exclude each other's VMs. Only its creation fills this in."""

    @property
    def node_ids(self) -> list[str]:
        """Return the booking's nodes, except those whose allocation a recovery has replaced."""
        return sorted({allocation.node_id for allocation in self.allocations if allocation.replaced_by is None})


@dataclass(frozen=True, slots=True, kw_only=True)
class Filter:
    """Which bookings to list. The times select those that overlap them."""

    beginning: str = ""
    """A prefix of the booking id."""
    node_id: str | None = None
    state: State | None = None
    from_ms: int | None = None
    until_ms: int | None = None
    with_ended: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeRows:
    """What the controller needs to know about the bookings of one node."""

    allocations: Sequence[Allocation]
    foreign_ids: Sequence[str]
    """The reported allocation ids that belong to other nodes or to instances."""
    passed_through: Sequence[str]
    """The ids of the devices that instances hold outside any booking."""
    session_id: str | None
    """None: the node is not connected."""
    is_long_away: bool
    """The node has been offline for longer than `AWAY_MS`."""
    is_enabled: bool = True
    away_since_ms: int = 0
    disabled: Mapping[str, messages.DeviceFault] = field(default_factory=dict)
    """The GPUs that an operator has taken out of service."""
    cleared_ms: Mapping[str, int] = field(default_factory=dict)
    """When an admin last cleared the faults of each GPU."""


async def insert(
    transaction: Transaction, demand: BookingDemand, *, booking_id: str, owner: str, selector: str, created_by: str
) -> bool:
    """Insert a booking without allocations. False: it exists."""
    demanded = {name: getattr(demand, name) for name in _DEMAND_FIELDS}
    return bool(
        await transaction.fetch(
            "bookings.insert", booking_id=booking_id, owner=owner, selector=selector, created_by=created_by, **demanded
        )
    )


async def get_many(queries: Queries, booking_ids: Collection[str]) -> list[Booking]:
    """Return those of these bookings that exist, ordered by id."""
    if not booking_ids:
        return []
    rows = await queries.fetch("bookings.get", booking_ids=list(booking_ids))
    allocations = defaultdict(list)
    for row in await queries.fetch("bookings.allocations", allocation_ids=[], booking_ids=list(booking_ids)):
        allocations[row["booking_id"]].append(_allocation(row))
    names = Booking.__dataclass_fields__.keys() - {"state", "allocations", "vm_warnings"}
    return [
        Booking(
            state=State(row["state"]), allocations=allocations[row["booking_id"]], **{name: row[name] for name in names}
        )
        for row in rows
    ]


async def search(
    database: Database, wanted: Filter, scope: Scope = EVERYTHING, *, after: str = "", page_size: int
) -> list[Booking]:
    """Return bookings in the order of their ids, which is the order of their creation."""
    async with database.transaction() as transaction:
        # Let PostgreSQL plan for the filters that are given: one generic plan for all of them is slow.
        await transaction.execute("instances.plan_for_arguments")
        rows = await transaction.fetch(
            "bookings.choose",
            after=after,
            page_size=page_size,
            owner=scope.owner,
            **scope_arguments(scope.labels),
            **{name: getattr(wanted, name) for name in Filter.__dataclass_fields__},
        )
    return await get_many(database, [row["booking_id"] for row in rows])


async def lock(transaction: Transaction, booking_ids: Collection[str]) -> None:
    """Lock bookings in the order of their ids. Take the locks of their nodes first."""
    await transaction.execute("bookings.lock", booking_ids=list(booking_ids))


async def set_states(transaction: Transaction, changed: Sequence[Booking]) -> None:
    """Store the states and times of bookings."""
    rows = [
        (booking.booking_id, booking.state, booking.state_since_ms, booking.starts_at_ms, booking.ends_at_ms)
        for booking in changed
    ]
    if rows:
        await transaction.execute(
            "bookings.set_states",
            **columns(rows, "booking_ids", "states", "state_since_ms", "starts_at_ms", "ends_at_ms"),
        )


async def get_allocations(queries: Queries, allocation_ids: Sequence[str]) -> list[Allocation]:
    """Return these allocations of bookings, by node and id."""
    if not allocation_ids:
        return []
    found = await queries.fetch("bookings.allocations", allocation_ids=list(allocation_ids), booking_ids=[])
    return list(map(_allocation, found))


async def of_node(
    queries: Queries, node_id: str, *, reported_ids: Sequence[str] = (), all_ahead: bool = False
) -> NodeRows:
    """Return a node's allocations that have begun, start within a day, are at risk, or are named by its report.

    With `all_ahead`, or if the node has a disabled GPU, those that start later are included too.
    """
    [row] = await queries.fetch(
        "bookings.of_node",
        node_id=node_id,
        reported_ids=list(reported_ids),
        ahead_ms=None if all_ahead else RISK_AHEAD_MS,
        away_ms=AWAY_MS,
    )
    plain_fields = NodeRows.__dataclass_fields__.keys() - {"allocations", "disabled", "cleared_ms"}
    return NodeRows(
        disabled=disabled_of(row["disabled"]),
        cleared_ms=json.loads(row["cleared_ms"] or "{}"),
        allocations=await get_allocations(queries, row["allocation_ids"]),
        **{name: row[name] for name in plain_fields},
    )


async def set_allocations(
    transaction: Transaction, changed: Sequence[Allocation], *, before: Mapping[str, Allocation]
) -> None:
    """Update allocations and their hold on devices. The caller has the locks of their nodes."""
    # The statement stores b"", "" and 0 as NULL in `entry`, `replaced_by` and `handed_over_at_ms`.
    rows = [
        (
            *(getattr(allocation, name) for name in _WRITTEN_COLUMNS),
            b"" if allocation.entry is None else allocation.entry.SerializeToString(deterministic=True),
            allocation.replaced_by or "",
            allocation.handed_over_at_ms or 0,
            json.dumps(allocation.outages),
        )
        for allocation in changed
    ]
    names = (*_WRITTEN_COLUMNS, "entry", "replaced_by", "handed_over_at_ms", "outages")
    await transaction.execute("bookings.set_allocations", **columns(rows, *names))
    with_changed_devices = [
        allocation
        for allocation in changed
        if (old := before.get(allocation.allocation_id)) is None or old.held != allocation.held
    ]
    # The unique index is checked row by row, so devices are released before others take them.
    await _store_devices(transaction, with_changed_devices, held=False)
    await _store_devices(transaction, with_changed_devices, held=True)


async def _store_devices(transaction: Transaction, allocations: Sequence[Allocation], *, held: bool) -> None:
    """Store either the devices that these allocations hold now, or those of their devices that they do not hold."""
    devices = [
        (allocation.allocation_id, device_id)
        for allocation in allocations
        for device_id in allocation.devices
        if (device_id in allocation.held) == held
    ]
    if devices:
        await transaction.execute("bookings.set_held", active=held, **columns(devices, "allocation_ids", "device_ids"))


async def span(queries: Queries, *, owner: str | None) -> tuple[int, int]:
    """Return the first start of a booking, and the database's time."""
    [row] = await queries.fetch("bookings.span", owner=owner)
    return row["from_ms"], row["until_ms"]


async def deliveries(
    database: Database, scope: Scope, *, from_ms: int, until_ms: int
) -> AsyncIterator[tuple[str, Delivery, dict[str, list[str]]]]:
    """Yield the owner, the delivery times and the devices by model of each allocation that overlaps this period."""
    arguments = {"from_ms": from_ms, "until_ms": until_ms, "owner": scope.owner, **scope_arguments(scope.labels)}
    after: str | None = ""
    while after is not None:
        async with database.transaction() as transaction:
            await transaction.execute("instances.plan_for_arguments")
            rows = await transaction.fetch("bookings.deliveries", after=after, page_size=_DELIVERIES_PAGE, **arguments)
        after = rows[-1]["allocation_id"] if len(rows) == _DELIVERIES_PAGE else None
        for row in rows:
            models: dict[str, list[str]] = {}
            for device_id, model in zip(row["device_ids"] or (), row["models"] or (), strict=True):
                models.setdefault(model, []).append(device_id)
            since_ms = handed_over_ms(row["handed_over_at_ms"], _entry(row), reported=row["reported"])
            yield row["owner"], Delivery(row["starts_at_ms"], row["ends_at_ms"], since_ms, _outages(row)), models


async def due(queries: Queries) -> list[str]:
    """Return the nodes on which a booking starts or ends, and booked nodes that have gone offline or returned."""
    return [row["node_id"] for row in await queries.fetch("bookings.due", away_ms=AWAY_MS, ahead_ms=RISK_AHEAD_MS)]


async def mark_due(queries: Queries) -> None:
    """Mark the nodes that are `due`, so that the controller looks at them in its next round.

    This does not wake the controller, because a node that stays due would keep it in a busy loop.
    """
    if node_ids := await due(queries):
        await queries.execute("capacity.set_marked", node_ids=node_ids, marked=True)


async def delete_ended(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete bookings that ended long ago, with their allocations. Return their number."""
    return len(await queries.fetch("bookings.delete_ended", older_than_ms=older_than_ms, batch_size=batch_size))


def _allocation(row: Row) -> Allocation:
    return Allocation(
        **dict[str, Any]({name: row[name] for name in _READ_COLUMNS}, stage=State(row["stage"])),
        entry=_entry(row),
        outages=_outages(row),
        devices=dict(zip(row["device_ids"] or (), row["parent_ids"] or (), strict=True)),
        held=frozenset(row["held"] or ()),
    )


def _entry(row: Row) -> messages.DeviceAssignment | None:
    return None if row["entry"] is None else messages.DeviceAssignment.FromString(row["entry"])


def _outages(row: Row) -> tuple[Outage, ...]:
    return tuple(Outage(*fields) for fields in json.loads(row["outages"]))
