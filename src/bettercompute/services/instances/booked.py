"""Run instances inside GPU bookings.

A *booking* reserves GPUs for a customer for a period, and has one *allocation* on each of its nodes. `room.mark` locks
hosts and queues them for the controller. `lend_room` records how much of the booked capacity the instances use, so that
it is not counted twice. An `entry` is an instance's spec.

An instance has its booking's GPUs for as long as the node confirms that they are assigned to the customer.

See docs/gpus/booked-instances.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from bettercompute.capacity import placement, topology
from bettercompute.capacity.booking_states import Allocation, State
from bettercompute.capacity.room import Share
from bettercompute.protocol import messages
from bettercompute.protocol.assignments import KUBERNETES
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import specs
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import editing, guards, metering
from bettercompute.services.instances.booked_hosts import live_allocations
from bettercompute.store import bookings, capacity, capacity_gpus, instance_workflows, instances
from bettercompute.store.bookings import Booking
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quoting import printable, shown
from bettercompute.vms import changes, handover
from bettercompute.vms.sections import Learned
from bettercompute.workflows import sharing

__all__ = ["enter", "follow", "owner_in"]


async def owner_in(queries: Queries, booking_id: str, *, asked: str, customer: str | None = None) -> str:
    """Return the owner that a new instance in this booking must have, which is the booking's owner.

    `asked` is the owner that the request names, if any, and is refused if it differs. If the caller is a `customer`,
    other customers' bookings are not found.
    """
    booking = await _get(queries, booking_id, owner=customer)
    if asked not in {"", booking.owner}:
        whose = f"is {booking.owner}'s" if booking.owner else "has no owner"
        raise refuse(Reason.BAD_REQUEST, f"booking {booking_id} {whose}, and so must its instance: leave --owner out")
    return booking.owner


async def enter(transaction: Transaction, entry: messages.InstanceSpec, *, node_id: str | None) -> str:
    """Choose one of the booking's nodes for a new instance, and return its id.

    Its spec gets the GPUs only if the booking is already active.
    """
    await room.mark(transaction, (await _get(transaction, entry.booking_id)).node_ids)
    # Read it again, because it may have changed before its hosts were locked.
    booking = await _get(transaction, entry.booking_id)
    for allocation in _usable_allocations(booking, node_id):
        if not await instances.of_booking(transaction, booking.booking_id, node_id=allocation.node_id):
            await _check_passable(transaction, allocation)
            is_active = allocation.state(booking.now_ms) is State.ACTIVE
            changes.give_gpus(entry, sorted(allocation.devices) if is_active else ())
            return allocation.node_id
    where = node_id or "each of its nodes"
    raise conflict(
        Code.IN_USE,
        f"booking {booking.booking_id} has an instance on {where} already, which has all its GPUs there",
        "rebuild or delete that",
        for_customer=f"booking {booking.booking_id} has an instance on each node already: rebuild or delete one",
    )


async def lock_hosts_and_list_allocations(transaction: Transaction, booking_id: str) -> list[Allocation]:
    """Lock a booking's hosts, and return its allocations by node. Refuses if one of them is lost."""
    await room.mark(transaction, (await _get(transaction, booking_id)).node_ids)
    # Read it again, because it may have changed before its hosts were locked.
    booking = await _get(transaction, booking_id)
    live = sorted(_usable_allocations(booking, None), key=lambda allocation: allocation.node_id)
    if lost := sorted(set(booking.node_ids) - {allocation.node_id for allocation in live}):
        raise conflict(
            Code.BOOKING_UNUSABLE,
            f"booking {booking_id} has lost {', '.join(lost)}",
            f"first run `better-compute bookings repair {booking_id}`",
            for_customer=f"booking {booking_id} has lost a node: contact support to repair it",
        )
    return live


async def follow(
    context: ServiceContext,
    transaction: Transaction,
    node_id: str,
    live: Sequence[messages.InstanceSpec],
    granted: Mapping[str, tuple[str, ...] | None],
    *,
    now_ms: int,
) -> list[messages.InstanceSpec]:
    """Start the instances whose bookings have begun, and stop those whose bookings end. Return all the host's specs.

    `live` are the host's specs. `granted` (see `assignments.granted`) maps each booking id to the GPUs whose handover
    the node has confirmed, or to None while the node is about to take them back. The caller holds the host's lock.
    """
    await _lend(transaction, node_id, live)
    await _bill_unused_instances(transaction, live)
    specs_by_id = {spec.instance_id: spec for spec in live}
    served_booking_ids = set()
    # A migration or a recovery may bring a second instance of a booking here. The one that has the GPUs keeps them.
    gpu_holders_first = sorted(filter(_is_booked, live), key=lambda spec: (not spec.device_ids, spec.instance_id))
    for spec in gpu_holders_first:
        is_second_instance = spec.booking_id in served_booking_ids
        served_booking_ids.add(spec.booking_id)
        gpu_ids = () if is_second_instance else granted.get(spec.booking_id, ())
        if gpu_ids is None:  # the node is about to take the GPUs back, so the spec stays as it is
            continue
        if list(gpu_ids) != list(spec.device_ids):
            specs_by_id[spec.instance_id] = await _set_gpus(context, transaction, spec, gpu_ids, now_ms=now_ms)
    return list(specs_by_id.values())


async def take_back_capacity(transaction: Transaction, node_id: str) -> None:
    """Let a locked host's bookings reserve again what an instance had taken whose migration there is given up."""
    await _lend(transaction, node_id, [one.entry for one in await instances.of_host(transaction, node_id, statuses=())])


async def _lend(transaction: Transaction, node_id: str, host_specs: Sequence[messages.InstanceSpec]) -> None:
    """Record what the instances of a host use of their bookings, including those that are migrating to it."""
    arriving_ids = await instance_workflows.arriving_on_booked_host(transaction, node_id)
    arriving = (
        [instance.entry for instance in await instances.get_many(transaction, arriving_ids)] if arriving_ids else []
    )
    await capacity_gpus.lend_room(transaction, node_id, _usage_by_booking([*arriving, *host_specs]))


async def _bill_unused_instances(transaction: Transaction, host_specs: Sequence[messages.InstanceSpec]) -> None:
    """Begin to bill the instances that never started and whose booking is over, because they keep their capacity."""
    for instance_id in await metering.find_unused_after_booking(transaction, host_specs):
        instance = await instances.get(transaction, instance_id)
        if instance is not None and instance.part_of is None:
            item = Learned(
                entry=instance.entry, reported=instance.reported, reason=instance.reason, message=instance.message
            )
            await metering.follow(transaction, [item], node_id=instance.node_id, before={instance_id: instance})


async def _set_gpus(
    context: ServiceContext,
    transaction: Transaction,
    spec: messages.InstanceSpec,
    device_ids: Sequence[str],
    *,
    now_ms: int,
) -> messages.InstanceSpec:
    """Store a spec with these GPUs, which starts the instance, or with none, which stops it.

    Return the new spec, or the old one if the instance cannot be changed now.
    """
    instance = await instances.get(transaction, spec.instance_id)
    workflow = await instance_workflows.running(transaction, spec.instance_id)
    is_busy = workflow is not None and not sharing.admits(workflow.type, "restart")
    if instance is None or instance.part_of is not None:  # `part_of` marks a migration's hidden copy
        return spec
    starts = bool(device_ids)
    if starts and is_busy:  # a running backup or migration delays a start, but never a stop
        return spec
    # Copy the spec with a later `changed_at_ms`.
    changed = handover.later(spec, now_ms=now_ms, state=spec.state)
    changes.give_gpus(changed, device_ids)
    if workflow is not None and not starts:
        await instance_workflows.update(transaction, replace(workflow, stays_stopped=True))
    caller = editing.make_system_caller(context, specs.CONTROLLER, overrules=guards.CANNOT_WAIT)
    verb = "restart" if starts else "stop"
    details = {"booking_id": spec.booking_id}
    await editing.store(
        caller, transaction, changed, node_id=instance.node_id, before=instance, verb=verb, details=details
    )
    return changed


async def _get(queries: Queries, booking_id: str, *, owner: str | None = None) -> Booking:
    found = await bookings.get_many(queries, [booking_id])
    if not found or owner not in {None, found[0].owner}:
        raise refuse(Reason.NOT_FOUND, f"there is no booking {shown(booking_id)}")
    return found[0]


def _usable_allocations(booking: Booking, node_id: str | None) -> list[Allocation]:
    """Return the active and future allocations, or only that on `node_id`. Refuses a booking that VMs cannot use."""
    live = live_allocations(booking)
    if not live:
        fix = "`better-compute bookings create` makes another"
        problem = f"the time of booking {booking.booking_id} is over, or its nodes are lost"
        raise conflict(Code.BOOKING_UNUSABLE, problem, fix, customer_fix="make another booking")
    # A device with a parent is a MIG part, which is a slice of a GPU.
    has_mig_parts = any(parent_id for allocation in live for parent_id in allocation.devices.values())
    if booking.binding == KUBERNETES or has_mig_parts:
        what = "gives its GPUs to the kubelet" if booking.binding == KUBERNETES else "has MIG parts"
        raise refuse(Reason.BAD_REQUEST, f"booking {booking.booking_id} {what}: an instance needs one of whole GPUs")
    if node_id is not None and node_id not in (node_ids := [allocation.node_id for allocation in live]):
        raise refuse(Reason.BAD_REQUEST, f"the booking is not on {node_id}: name one of {', '.join(node_ids)}, or none")
    return [allocation for allocation in live if node_id in {None, allocation.node_id}]


async def _check_passable(queries: Queries, allocation: Allocation) -> None:
    """Refuse an allocation with a GPU that cannot be passed through to a VM."""
    [host] = await capacity.hosts(queries, node_ids=[allocation.node_id])
    booked = [device for device in host.devices if device.device_id in allocation.devices]
    passable = topology.passable(booked, among=host.devices)
    if unpassable := [device for device in booked if device not in passable]:
        device = unpassable[0]
        why = printable(device.no_passthrough) or f"{device.device_id} shares its IOMMU group: book all GPUs of that"
        raise conflict(
            Code.BOOKING_UNUSABLE,
            f"no instance can have the booking's GPUs on {allocation.node_id}, because {why}",
            for_customer="no instance can have the GPUs of this booking: contact support",
        )


def _is_booked(spec: messages.InstanceSpec) -> bool:
    return bool(spec.booking_id) and spec.state != messages.INSTANCE_STATE_DELETED


def _usage_by_booking(host_specs: Iterable[messages.InstanceSpec]) -> dict[str, Share]:
    """Return, by booking id, the capacity that the booking's instance uses."""
    return {spec.booking_id: placement.share_of(spec) for spec in host_specs if _is_booked(spec)}
