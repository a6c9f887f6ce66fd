"""GPUs over time: which a host has, which allocations hold them, and what is booked. Writers hold the node's lock.

A *hold* is what an allocation has booked on a node for a period. A device's *holder* is the allocation that has it now.
A daemon is *old* if it does not know device assignments, and its GPUs are then read from its inventory.

An *allocation* is the share of one host that an instance or a booking takes. A host's `room` is its capacity report. To
*adopt* is to store what a node reports and the database lacks.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from google.protobuf.message import DecodeError

from bettercompute.capacity import gpus
from bettercompute.capacity.calendar import BookingDemand, Hold
from bettercompute.capacity.gpus import Device, Holder
from bettercompute.capacity.rearranging import Slot
from bettercompute.capacity.room import CPUS_MAX, SIZE_BYTES_MAX, Host, Share
from bettercompute.delivery import selectors
from bettercompute.protocol import gpu_faults, messages
from bettercompute.protocol.assignments import WHOLE_NODE
from bettercompute.store.database import Queries, Row, Transaction

__all__ = [
    "adopt_booked",
    "adopt_devices",
    "complete",
    "disabled_of",
    "drop_devices",
    "extend",
    "follow_states",
    "holds",
    "insert_booked",
    "lend_room",
    "model_of",
    "put_devices",
    "running",
    "set_lacking",
    "set_off_sale",
    "slots",
    "sold",
]


class BookingBilling(NamedTuple):
    """When a booking was made, some of its allocations, and the model names under which its GPUs are billed."""

    made_at_ms: int
    allocation_ids: Sequence[str]
    billed_names: Sequence[str]


async def complete(queries: Queries, hosts: Mapping[str, Host]) -> None:
    """Fill in each host's device holders and, if its daemon is old, its devices. `hosts` is keyed by node id."""
    # A daemon may be old unless it has reported, in its current session, that it carries out device assignments.
    possibly_old = [host for host in hosts.values() if not (host.is_reported and host.room.takes_assignments)]
    if possibly_old:
        inventories = await queries.fetch(
            "capacity_gpus.inventories",
            node_ids=[host.node_id for host in possibly_old],
            are_booked=[host.bookings > 0 for host in possibly_old],
        )
        for row in inventories:
            _fill_in_from_inventory(hosts[row["node_id"]], report_body=row["attested_body"], section=row["body"])
    in_use = [node_id for node_id, host in hosts.items() if host.devices and (host.allocations or host.bookings)]
    if in_use:
        for row in await queries.fetch("capacity_gpus.holders", node_ids=in_use):
            holder = Holder(row["allocation_id"], row["booking_id"], row["is_overdue"], row["instance_id"])
            hosts[row["node_id"]].holders[Device(row["device_id"], row["parent_id"])] = holder


async def sold(queries: Queries, *, node_ids: Sequence[str], with_ending: bool) -> dict[str, tuple[Device, ...]]:
    """Return, by node, the devices of its instances and of its bookings at any time.

    Allocations that have been told to end count only `with_ending`.
    """
    if not node_ids:
        return {}
    rows = await queries.fetch("capacity_gpus.sold", node_ids=list(node_ids), with_ending=with_ending)
    return {row["node_id"]: tuple(sorted(set(_devices(row["device_list"])))) for row in rows}


async def holds(queries: Queries, *, node_ids: Sequence[str], from_ms: int, until_ms: int) -> dict[str, list[Hold]]:
    """Return, by node, what is booked for any part of this time."""
    found: dict[str, list[Hold]] = {}
    if node_ids:
        for row in await queries.fetch(
            "capacity_gpus.holds", node_ids=list(node_ids), from_ms=from_ms, until_ms=until_ms
        ):
            found.setdefault(row["node_id"], []).append(_hold(row))
    return found


async def running(queries: Queries, *, booking_id: str) -> tuple[BookingDemand, dict[str, Hold]] | None:
    """Return a booking's demand and its hold on each node. None: all its allocations are ending or have ended."""
    rows = await queries.fetch("capacity_gpus.running", booking_id=booking_id)
    if not rows:
        return None
    first = rows[0]
    demanded = {name: first[name] for name in ("gpus", "model", "binding", "vcpus", "memory_bytes", "starts_at_ms")}
    selector = selectors.parse(first["selector"]) if first["selector"] else ()
    ends_at_ms = max(row["ends_at_ms"] for row in rows)
    demand = BookingDemand(**demanded, ends_at_ms=ends_at_ms, nodes=len(rows), selector=selector)
    return demand, {row["node_id"]: _hold(row) for row in rows}


async def insert_booked(
    transaction: Transaction, demand: BookingDemand, node_ids: Mapping[str, str], *, booking_id: str, model: str
) -> None:
    """Insert a booking's allocations, and store its GPU model and count. `node_ids` maps allocation ids to nodes."""
    await transaction.execute(
        "capacity_gpus.insert_booked",
        booking_id=booking_id,
        model=model,
        gpus=demand.gpus,
        allocation_ids=list(node_ids),
        node_ids=list(node_ids.values()),
        vcpus=demand.vcpus,
        memory_bytes=demand.memory_bytes,
        starts_at_ms=demand.starts_at_ms,
        ends_at_ms=demand.ends_at_ms,
        whole_node=demand.binding == WHOLE_NODE,
    )


async def adopt_booked(transaction: Transaction, entry: messages.DeviceAssignment, *, node_id: str) -> bool:
    """Insert the allocation of a node's device assignment, or update its times. False: the id is used elsewhere."""
    return bool(
        await transaction.fetch(
            "capacity_gpus.adopt_booked",
            allocation_id=entry.allocation_id,
            node_id=node_id,
            booking_id=entry.booking_id,
            state="ending" if entry.deleted else "active",
            vcpus=min(-(-entry.limits.cpu_millis // 1000), CPUS_MAX),  # rounded up to whole CPUs
            memory_bytes=min(entry.limits.memory_bytes, SIZE_BYTES_MAX),
            starts_at_ms=min(entry.starts_at_ms, entry.ends_at_ms),
            ends_at_ms=entry.ends_at_ms,
            whole_node=entry.binding == WHOLE_NODE,
        )
    )


async def put_devices(
    transaction: Transaction, devices: Mapping[str, Sequence[messages.HostDevice]], *, take: bool
) -> None:
    """Assign devices to allocations. `devices` is keyed by allocation id.

    With `take`, each allocation also becomes the holder of those of its devices that have no holder.
    """
    pairs = [(allocation_id, device) for allocation_id, allocated in devices.items() for device in allocated]
    await transaction.execute(
        "capacity_gpus.put_devices",
        allocation_ids=[allocation_id for allocation_id, _ in pairs],
        device_ids=[device.device_id for _, device in pairs],
        parent_ids=[device.parent_id for _, device in pairs],
        models=[device.model for _, device in pairs],
        take=take,
    )


async def get_reported_devices(queries: Queries, *, node_id: str) -> dict[str, messages.HostDevice]:
    """Return the devices that a node has last listed, by their ids."""
    row = await queries.fetch_one("capacity_gpus.room", node_id=node_id)
    serialized = None if row is None else row["room"]
    capacity = messages.HostRoom.FromString(serialized or b"")
    return {device.device_id: device for device in gpus.offered(capacity.devices)}


async def list_reported_models(queries: Queries) -> set[str]:
    """Return the models that any node lists."""
    rooms = (messages.HostRoom.FromString(row["room"]) for row in await queries.fetch("capacity_gpus.rooms"))
    return {device.model for room in rooms for device in gpus.offered(room.devices)}


async def billed_models(queries: Queries) -> set[str]:
    """Return the names under which instances without a plan pay for GPUs now."""
    return {row["item"] for row in await queries.fetch("capacity_gpus.billed_models")}


async def models_by_billed_name(queries: Queries) -> dict[str, list[str]]:
    """Return, for each name of `billed_models`, the models of the GPUs that its instances have."""
    return {row["item"]: row["models"] for row in await queries.fetch("capacity_gpus.models_by_billed_name")}


async def list_model_names_in_use(queries: Queries) -> set[str]:
    """Return the model names that nodes list, that instances are billed under, or that bookings have."""
    booked = {row["model"] for row in await queries.fetch("capacity_gpus.booked_models")}
    return booked | await billed_models(queries) | await list_reported_models(queries)


async def list_booking_billing(queries: Queries, *, allocation_ids: Sequence[str]) -> list[BookingBilling]:
    """Return these allocations by booking, with what decides the price of their GPUs."""
    rows = await queries.fetch("capacity_gpus.booking_billing", allocation_ids=list(allocation_ids))
    return [BookingBilling(row["made_at_ms"], row["allocation_ids"], row["billed_names"]) for row in rows]


async def describe_devices(
    queries: Queries, *, node_id: str, device_ids: Sequence[str]
) -> Sequence[messages.HostDevice]:
    """Return devices as their node has last listed them. One that it does not list has only its id."""
    listed = await get_reported_devices(queries, node_id=node_id)
    return gpus.offered(listed.get(device_id) or messages.HostDevice(device_id=device_id) for device_id in device_ids)


async def adopt_devices(
    transaction: Transaction, *, node_id: str, allocation_id: str, device_ids: Sequence[str], take: bool = True
) -> None:
    """Give an allocation the devices that its node says it has, also those that the node does not list."""
    if not device_ids:
        return
    devices = await describe_devices(transaction, node_id=node_id, device_ids=device_ids)
    await put_devices(transaction, {allocation_id: devices}, take=take)


async def follow_states(transaction: Transaction, *, node_id: str, allocation_id: str) -> None:
    """Release the devices of an allocation if it has ended, and let the node's instances hold theirs."""
    await transaction.execute("capacity_gpus.release", allocation_id=allocation_id)
    await transaction.execute("capacity_gpus.take_for_instances", node_id=node_id)


async def extend(transaction: Transaction, *, booking_id: str, ends_at_ms: int) -> None:
    """Move the end of a booking, and of those of its allocations that have not been told to end."""
    await transaction.execute("capacity_gpus.extend", booking_id=booking_id, ends_at_ms=ends_at_ms)


async def model_of(queries: Queries, *, allocation_id: str) -> str:
    """Return the model of an instance's GPUs. Empty: it is not known."""
    [row] = await queries.fetch("capacity_gpus.model_of", allocation_id=allocation_id)
    return str(row["model"])


async def set_lacking(transaction: Transaction, *, node_id: str, device_ids: Sequence[str]) -> None:
    """Store the devices that were sold but are missing from the node's report."""
    await transaction.execute("capacity_gpus.set_lacking", node_id=node_id, device_ids=list(device_ids))


async def slots(queries: Queries, *, node_ids: Sequence[str], from_ms: int) -> dict[str, list[Slot]]:
    """Return, by node, the holds beyond this time, each with its allocation and whether it may be moved."""
    found: dict[str, list[Slot]] = {}
    for row in await queries.fetch("capacity_gpus.slots", node_ids=list(node_ids), from_ms=from_ms):
        slot = Slot(row["allocation_id"], row["booking_id"], row["model"], _hold(row), row["is_movable"])
        found.setdefault(row["node_id"], []).append(slot)
    return found


async def drop_devices(transaction: Transaction, allocation_ids: Collection[str]) -> None:
    """Remove the devices assigned to these allocations, which must not be the holder of any device."""
    await transaction.execute("capacity_gpus.drop_devices", allocation_ids=list(allocation_ids))


async def lend_room(
    transaction: Transaction, node_id: str, shares: Mapping[str, Share], *, only_these: bool = False
) -> None:
    """Store what the instances inside a node's bookings use, so that this capacity is not counted twice.

    `shares` has the use of all these instances, by booking id. With `only_these`, other bookings stay as they are.
    """
    await transaction.execute(
        "capacity_gpus.lend_room",
        node_id=node_id,
        only_these=only_these,
        booking_ids=list(shares),
        vcpus=[share.vcpus for share in shares.values()],
        memory_bytes=[share.memory_bytes for share in shares.values()],
    )


async def set_off_sale(
    transaction: Transaction, node_id: str, disabled: Mapping[str, messages.DeviceFault], cleared_ms: Mapping[str, int]
) -> None:
    """Replace a node's GPUs that are out of service, and add to the faults that admins have cleared.

    `cleared_ms` has the start time of each cleared fault. Both mappings are keyed by the GPU's address.
    """
    stored = {key: {"message": fault.message, "since_ms": fault.since_ms} for key, fault in disabled.items()}
    await transaction.execute(
        "capacity_gpus.set_off_sale", node_id=node_id, disabled=json.dumps(stored), cleared=json.dumps(cleared_ms)
    )


def disabled_of(stored: str | None) -> dict[str, messages.DeviceFault]:
    """Return the column `disabled_gpus` as faults."""
    found = json.loads(stored) if stored else {}
    return {key: messages.DeviceFault(reason=gpu_faults.DISABLED, **values) for key, values in found.items()}


def _fill_in_from_inventory(host: Host, *, report_body: bytes | None, section: bytes | None) -> None:
    """Set `has_gpus` from the inventory section `gpus`. If the signed report shows an old daemon, set the devices too.

    An old daemon gets no devices unless that report has the section's hash.
    """
    try:
        inventory = messages.GpusInventory.FromString(section or b"")
    except DecodeError:
        inventory = messages.GpusInventory()
    host.has_gpus = bool(inventory.gpus)
    signed = None if report_body is None else messages.AttestedReportBody.FromString(report_body)
    if signed is None or signed.knows_assignments:
        return
    # A gateway could forge both the stored section and its stored hash, so compare with a hash that the node signed.
    digest = hashlib.sha256(section or b"").digest()
    host.is_old = True
    host.is_inventory_signed = any(
        signed_section.name == "gpus" and signed_section.sha256 == digest for signed_section in signed.inventory
    )
    host.devices = (
        gpus.with_disabled(gpus.from_inventory(inventory), host.disabled_gpus) if host.is_inventory_signed else ()
    )


def _hold(row: Row) -> Hold:
    return Hold(
        row["starts_at_ms"],
        row["ends_at_ms"],
        _devices(row["device_list"]),
        row["vcpus"],
        row["memory_bytes"],
        row["whole_node"],
    )


@lru_cache(maxsize=1024)
def _devices(text: str) -> tuple[Device, ...]:
    """Parse the column `device_list`: `DEVICE_ID PARENT_ID` pairs, joined by commas."""
    return tuple(Device(*device.split(" ")) for device in text.split(",") if device)
