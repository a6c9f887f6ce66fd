"""Update the ledger's billing intervals in the transactions that change instances.

An *interval* is a period during which one meter of an instance is billed. Billing begins at *delivery*, when the host
confirms that it has created the instance. An *adopted* spec comes from a host's report, because a restored database
lacked it. Charges that rest on such a spec are *doubts*, which an admin must accept or waive. A *cover* is the part of
an instance that a shop's order pays for.

`item.entry` is an instance's spec after the write, and `before` has the stored instances by id. If an instance takes
over another's allocation, `before` has that other instance under its id. `spec.made` means that the host has created
the root disk, and `spec.reference` is the shop's id of the order. *Lost time* is the time between a database backup and
its restore. `item.reported` is the state that the host has reported, or `NOTHING` if it has not confirmed the spec.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Final

from bettercompute.billing.meters import Interval, Kind, Meter, meters_of
from bettercompute.billing.order_coverage import order_coverage_of
from bettercompute.billing.tariff import gpu_model_name_for_meter
from bettercompute.protocol import messages
from bettercompute.services.network import uses
from bettercompute.store import (
    bookings,
    capacity_gpus,
    catalog,
    clusters,
    covers,
    instances,
    intervals,
    lost_tail,
    lost_time,
)
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.intervals import Adopted, Change
from bettercompute.store.lost_time import LostTime
from bettercompute.vms import imports
from bettercompute.vms.backups import snapshots
from bettercompute.vms.network import floating
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import NOTHING, State, state_of
from bettercompute.vms.storage import volumes

__all__ = ["catch_up", "follow", "forget", "runs_unreported"]

_DELIVERED: Final = (messages.INSTANCE_STATE_RUNNING, messages.INSTANCE_STATE_STOPPED)
_PAGE: Final = 500
# The two groups of hex digits that hold a UUIDv7's timestamp in milliseconds.
_UUID7: Final = re.compile("([0-9a-f]{8})-([0-9a-f]{4})-7")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Deliveries:
    """The instances whose billing may begin now, and what a restored database has forgotten about them."""

    first_reported: Collection[str]
    """The ids of the instances whose delivery the database has not recorded yet."""
    lost: LostTime | None
    unseen_until_ms: int
    """An instance ordered before this time may have been delivered during the lost time. 0: none was."""


def runs_unreported(item: Learned) -> bool:
    """Return whether a guest has run although its host has not confirmed its spec.

    A stream of changes could keep the host from ever confirming it.
    """
    return item.reported == NOTHING and item.usage is not None and item.usage.running_ms > 0


async def follow(
    transaction: Transaction, items: Sequence[Learned], *, node_id: str, before: Mapping[str, Instance]
) -> None:
    """Begin and end intervals for these instances. Billing starts when the host has confirmed the delivery.

    Each instance's open intervals are compared with the meters that its spec should have. An interval without such a
    meter ends, and a meter without an interval begins one. After a database restore, a change that only the host knew
    of is backdated. If it creates or changes a charge, it is also recorded as a doubt.

    A cluster is delivered as a whole, so its instances wait for each other.
    """
    # Skip the instances that this transaction has just ordered, which have nothing to bill yet.
    items = [item for item in items if item.entry.made or item.adopted or item.entry.instance_id in before]
    open_by_instance = await intervals.open_of(transaction, [item.entry.instance_id for item in items])
    waiting_for_cluster = await clusters.find_provisional_instance_ids(transaction, [item.entry for item in items])
    deliveries = await _find_deliveries(transaction, items, before, open_by_instance)
    unused = await find_unused_after_booking(transaction, [item.entry for item in items])
    ended: list[Change] = []
    begun: list[Change] = []
    for item in items:
        spec, old = item.entry, before.get(item.entry.instance_id)
        open_intervals = open_by_instance.get(spec.instance_id, [])
        if old is not None and old.awaits_host and spec.state == messages.INSTANCE_STATE_DELETED:
            # No host has reported this instance since a restore, so it may have been deleted during the lost time.
            # Waive its doubts, so that its bill ends when it left its last known host.
            await intervals.decide_doubts(transaction, [spec.instance_id], accepted_on=None)
        wanted_meters = await _meters(transaction, spec, open_intervals)
        is_new = spec.instance_id in deliveries.first_reported and not open_intervals
        backdated_ms = _backdated_to_ms(item, deliveries, is_new=is_new, is_in_db_backup=old is not None)
        if backdated_ms is not None and wanted_meters:  # only the host knew of this change, so an admin must confirm it
            changes_cost = is_new or not await _costs_the_same(transaction, spec, old, open_intervals)
            if changes_cost:
                adopted = Adopted(spec.instance_id, Kind.INSTANCE, spec.owner, spec.name, node_id, backdated_ms)
                await intervals.doubt(transaction, adopted)
        if (
            not _is_billable(item, open_intervals, is_unused=spec.instance_id in unused)
            or spec.instance_id in waiting_for_cluster
        ):
            wanted_meters = set()  # end all its intervals, and begin none
        continuing_meters = wanted_meters & _meters_of_same_order(spec, open_intervals)
        ended += [
            Change(interval, backdated_ms) for interval in open_intervals if interval.meter not in continuing_meters
        ]
        begun += [
            Change(_interval(spec, meter), _start_ms(spec, meter, backdated_ms))
            for meter in sorted(wanted_meters - continuing_meters)
        ]
        if attached := _attached_ids(spec):
            # Attached addresses and volumes keep the order's reference after they are detached. Otherwise detaching
            # would remove them from the shop's invoice.
            await intervals.set_order_reference(transaction, attached, owner=spec.owner, reference=spec.reference)
    await intervals.change(transaction, ended=ended, begun=begun)
    await _update_order_references(transaction, items, before)
    ids_with_changed_intervals = {interval.resource_id for interval, _ in (*ended, *begun)}
    await _end_covers(transaction, items, before, metered=ids_with_changed_intervals)


async def find_unused_after_booking(queries: Queries, specs: Sequence[messages.InstanceSpec]) -> list[str]:
    """Return the ids of the instances that never started, and still wait for a booking whose time is over."""
    waiting = [
        spec
        for spec in specs
        if spec.booking_id and spec.state == messages.INSTANCE_STATE_STOPPED and not (spec.made or spec.suspended)
    ]
    found = await bookings.get_many(queries, {spec.booking_id for spec in waiting}) if waiting else []
    over = {booking.booking_id for booking in found if booking.ends_at_ms <= booking.now_ms}
    return [spec.instance_id for spec in waiting if spec.booking_id in over]


async def mark_billing_unconfirmed(
    transaction: Transaction, departed: Sequence[Instance], successors: Sequence[Learned]
) -> None:
    """Mark billing since a forgotten migration or recovery as unconfirmed: the instance may be deleted by now.

    *Forgotten* means that a restored database lacks it. `departed` are the stored instances that have left their host,
    and `successors` include the specs that now hold their allocations.
    """
    left_at_ms = {item.entry.allocation_id: item.entry.changed_at_ms for item in successors}
    open_by_instance = await intervals.open_of(transaction, [instance.instance_id for instance in departed])
    for instance in departed:
        if open_by_instance.get(instance.instance_id):
            spec, at_ms = instance.entry, left_at_ms[instance.entry.allocation_id]
            adopted = Adopted(spec.instance_id, Kind.INSTANCE, spec.owner, spec.name, instance.node_id, at_ms)
            await intervals.doubt(transaction, adopted)


async def forget(transaction: Transaction, instance_ids: Sequence[str]) -> None:
    """End the intervals of instances that no host is known to have."""
    open_by_instance = await intervals.open_of(transaction, instance_ids)
    await intervals.change(
        transaction, ended=[Change(interval) for group in open_by_instance.values() for interval in group]
    )


async def catch_up(transaction: Transaction) -> bool:
    """Start metering the instances that an earlier release has written. Return whether more may remain."""
    found = await instances.lock_uncounted(transaction, page_size=_PAGE)
    items = [
        Learned(entry=instance.entry, reported=instance.reported, reason=instance.reason, message=instance.message)
        for instance in found
    ]
    if items:
        await instances.put(transaction, items, created_by="")
        await uses.follow(
            transaction,
            items,
            wholes={instance.instance_id: instance.part_of for instance in found if instance.part_of},
        )
        # `part_of` marks a migration's hidden copy, which is not billed.
        visible = {instance.instance_id: instance for instance in found if instance.part_of is None}
        await follow(
            transaction, [item for item in items if item.entry.instance_id in visible], node_id="", before=visible
        )
    return len(found) == _PAGE


async def _find_deliveries(
    transaction: Transaction,
    items: Sequence[Learned],
    before: Mapping[str, Instance],
    open_by_instance: Mapping[str, Sequence[Interval]],
) -> _Deliveries:
    first_reported = {item.entry.instance_id for item in items if _is_first_report(item, before)}
    # Disks are made before the guest boots, so a database backup may have an instance as made and still unbilled.
    stored = [old for item in items if (old := before.get(item.entry.instance_id))]
    booting = [old for old in stored if _is_booting(old, open_by_instance)]
    lost = await lost_time.get(transaction) if first_reported or booting else None
    if lost is not None:  # those that began to boot before the restore may have been delivered during the lost time
        first_reported |= {old.instance_id for old in booting if old.state_since_ms < lost.until_ms}
    # Until the restore, a host may have delivered an instance that the database knows only as ordered. After a database
    # failover the lost time is only moments, so it is ignored.
    unseen_until_ms = 0 if lost is None or await lost_tail.is_brief(transaction) else lost.until_ms
    return _Deliveries(first_reported=first_reported, lost=lost, unseen_until_ms=unseen_until_ms)


def _backdated_to_ms(item: Learned, deliveries: _Deliveries, *, is_new: bool, is_in_db_backup: bool) -> int | None:
    """Return the time of a change that only the host knows of. None: the change is as new as this transaction."""
    spec = item.entry
    may_be_delivered_in_lost_time = spec.made and spec.changed_at_ms < deliveries.unseen_until_ms
    # The id of an import has the time at which the copy began, which may be days before its first start.
    if is_new and (item.adopted or may_be_delivered_in_lost_time) and not imports.is_imported(spec):
        return _delivered_at_ms(spec, deliveries.lost, is_in_db_backup=is_in_db_backup)
    return spec.changed_at_ms if item.adopted else None


def _is_billable(item: Learned, open_intervals: Sequence[Interval], *, is_unused: bool) -> bool:
    """Return whether an instance has been delivered and is not lost. `is_unused`: see `find_unused_after_booking`."""
    is_kept_unused = is_unused and item.reported == messages.INSTANCE_STATE_STOPPED
    is_lost = state_of(wanted=item.entry.state, reported=item.reported) is State.LOST
    return (bool(open_intervals) or is_kept_unused or _is_delivered(item)) and not is_lost


def _meters_of_same_order(spec: messages.InstanceSpec, open_intervals: Sequence[Interval]) -> set[Meter]:
    """Return the open meters that may continue.

    An interval names the payer and the order, so a transfer ends all intervals.
    """
    order = (spec.owner, spec.reference)
    return {interval.meter for interval in open_intervals if (interval.owner, interval.reference) == order}


async def _update_order_references(
    transaction: Transaction, items: Sequence[Learned], before: Mapping[str, Instance]
) -> None:
    """Update order references in the ledger when an instance's order or extra IP addresses change.

    An order that takes over an instance gets its backups too. An extra IP address that leaves the instance loses the
    reference.
    """
    for spec in (item.entry for item in items):
        if (old := before.get(spec.instance_id)) is None or old.instance_id != spec.instance_id:
            continue
        if spec.reference not in ("", old.entry.reference):
            await intervals.set_order_reference(
                transaction, [spec.instance_id], owner=spec.owner, reference=spec.reference
            )
        remaining_prefixes = {address.prefix for address in spec.floating_addresses}
        if released_ids := [
            _ledger_id(address, old.entry)
            for address in floating.list_ordered_addresses(old.entry)
            if address.prefix not in remaining_prefixes
        ]:
            await intervals.set_order_reference(transaction, released_ids, owner=old.entry.owner, reference="")


async def _end_covers(
    transaction: Transaction, items: Sequence[Learned], before: Mapping[str, Instance], *, metered: Collection[str]
) -> None:
    """End the cover of each instance whose order now pays for something else, and store what it was.

    `metered` has the ids of the instances whose intervals have also changed in this transaction.
    """
    for item in items:
        instance_id = item.entry.instance_id
        old = before.get(instance_id)
        if old is None or old.instance_id != instance_id or not old.entry.reference:
            continue
        if (cover := order_coverage_of(old.entry)) != order_coverage_of(item.entry):
            at_ms = item.entry.changed_at_ms if item.adopted else None
            await covers.end(transaction, instance_id, cover, at_ms=at_ms, with_intervals=instance_id in metered)


def _attached_ids(spec: messages.InstanceSpec) -> list[str]:
    """Return the ledger's ids of an instance's floating addresses, and of the volumes that outlive it."""
    address_ids = [_ledger_id(address, spec) for address in spec.floating_addresses]
    # `left_over`: a migration or a recovery has left this instance behind, and it is not billed.
    return [] if spec.left_over else [*address_ids, *volumes.standalone_ids(spec)]


def _ledger_id(address: messages.FloatingAddress, spec: messages.InstanceSpec) -> str:
    return floating.id_of(ip_network(address.prefix), owner=spec.owner, name=address.name)


def _is_delivered(item: Learned) -> bool:
    """Return whether billing begins. For an imported instance its first start does that, unless it arrives stopped."""
    spec = item.entry
    has_run = item.usage is not None and item.usage.running_ms > 0
    if imports.is_imported(spec):
        # `boots` counts the requests to start the guest, so this import was never asked to start.
        if spec.imported.finished and not spec.boots:
            return _is_stopped_on_request(item)
        return has_run or state_of(wanted=spec.state, reported=item.reported) in (State.RUNNING, State.OFF)
    is_confirmed = item.reported in _DELIVERED
    usage_proves_delivery = runs_unreported(item) or (item.adopted and has_run)
    return _is_stopped_on_request(item) or (spec.made and (is_confirmed or usage_proves_delivery))


def _is_stopped_on_request(item: Learned) -> bool:
    """Return whether the host has confirmed a requested stop. The VM keeps its capacity, even if it never ran."""
    spec = item.entry
    is_stopped = spec.state == item.reported == messages.INSTANCE_STATE_STOPPED
    return is_stopped and not spec.booking_id and not spec.suspended


def _is_first_report(item: Learned, before: Mapping[str, Instance]) -> bool:
    old = before.get(item.entry.instance_id)
    return old is None or not old.entry.made


def _is_booting(old: Instance, open_by_instance: Mapping[str, Sequence[Interval]]) -> bool:
    return old.state is State.STARTING and not open_by_instance.get(old.instance_id)


def _delivered_at_ms(spec: messages.InstanceSpec, lost: LostTime | None, *, is_in_db_backup: bool) -> int:
    """Estimate when a host made an instance, which the database has forgotten. Its id has the time of the order."""
    # The database backup has the instance as ordered but undelivered, so delivery was no earlier than that backup.
    if is_in_db_backup and lost is not None:
        return lost.since_ms
    id_time = _UUID7.match(spec.instance_id)
    ordered_at_ms = int(id_time[1] + id_time[2], 16) if id_time else spec.changed_at_ms
    # If the id is older than the database backup, the instance is not new: it has migrated to this host.
    if lost is not None and ordered_at_ms < lost.since_ms:
        return spec.changed_at_ms
    return min(ordered_at_ms, spec.changed_at_ms)


def _start_ms(spec: messages.InstanceSpec, meter: Meter, at_ms: int | None) -> int | None:
    """Return the backdated start of a meter, or None for now. Snapshots count no earlier than the newest was taken."""
    if at_ms is None or meter.kind != Kind.SNAPSHOT:
        return at_ms
    return max(at_ms, *(snapshot.taken_at_ms for snapshot in snapshots.kept(spec)))


async def _costs_the_same(
    queries: Queries, spec: messages.InstanceSpec, old: Instance | None, open_intervals: Sequence[Interval]
) -> bool:
    if old is None or old.entry.owner != spec.owner:
        return False
    # The GPU model is stored with the allocation, and the old spec's allocation may have ended. Use the new one.
    former = messages.InstanceSpec.FromString(old.entry.SerializeToString())
    former.allocation_id = spec.allocation_id
    return await _meters(queries, spec, open_intervals) == await _meters(queries, former, open_intervals)


async def billed_gpu_name(queries: Queries, model: str) -> str:
    """Return the name under which a GPU of this model is billed if it is ordered now."""
    lists = await catalog.price_lists(queries) if model else []
    return gpu_model_name_for_meter(model, lists[-1].prices) if lists else model


def metered_gpu_name(open_intervals: Sequence[Interval]) -> str:
    """Return the name under which an instance's GPUs are billed, which never changes."""
    return next((interval.meter.item for interval in open_intervals if interval.meter.kind == Kind.GPU), "")


async def _meters(queries: Queries, spec: messages.InstanceSpec, open_intervals: Sequence[Interval]) -> set[Meter]:
    """Return the meters that a spec should have. GPUs that are billed already keep their name in the price list."""
    model = metered_gpu_name(open_intervals)
    if not model and spec.device_ids and not spec.booking_id:
        model = await billed_gpu_name(queries, await capacity_gpus.model_of(queries, allocation_id=spec.allocation_id))
    meters = meters_of(spec, gpu_model=model)
    # `rebuilding`: the host has not confirmed the new disk of a rebuild or a restore yet.
    if spec.rebuilding and meters and open_intervals:
        # The volumes that a restore adds or grows cost nothing until they exist.
        billed = {interval.meter for interval in open_intervals if interval.meter.kind == Kind.VOLUME}
        return {meter for meter in meters if meter.kind != Kind.VOLUME} | billed
    return meters


def _interval(spec: messages.InstanceSpec, meter: Meter) -> Interval:
    return Interval(spec.instance_id, spec.owner, spec.name, spec.reference, meter)
