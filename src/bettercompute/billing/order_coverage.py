"""Decide which usage the price of a shop's order includes, so that the shop invoices each thing once.

A shop is an external billing system. An *order*, which the shop calls a service, is its sale of one instance, and is
identified by owner and reference. Usage is *covered* if the order's price includes it, and an `OrderCoverage`
lists what is included.
For example, if an order includes 20 GiB of extra disk and the instance has 50 GiB extra, two fifths of that
ledger line are covered and the shop invoices the rest as usage.

Coverage does not change what anything costs. It only splits a day's ledger line into a covered and an uncovered part.
So a monthly price or a cap applies once, however often the order changes.
See docs/customers/shop-invoices.md.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from bettercompute.billing.charges import Charge, Line
from bettercompute.billing.meters import Interval, Kind
from bettercompute.protocol import messages
from bettercompute.vms.backups import snapshots
from bettercompute.vms.images import licences
from bettercompute.vms.network import floating

__all__: list[str] = []

FOREVER_MS: Final = 1 << 62


class OrderCoverage(NamedTuple):
    """What an order has sold with an instance, besides its plan and its own IP addresses."""

    owner: str
    reference: str
    licences: tuple[str, ...]
    extra_disk_bytes: int | None
    """None: the order predates this field, and covers the whole root disk."""
    unsold_snapshot_bytes: int | None
    """The size of the snapshots beyond the included number. None: the order includes no snapshots."""
    backups: int
    """How many manual backups the order includes."""


class CoveragePeriod(NamedTuple):
    """The coverage that is valid from the end of the previous period until `until_ms`."""

    cover: OrderCoverage
    until_ms: int = FOREVER_MS


class ManualBackup(NamedTuple):
    """A backup that an order can include."""

    interval: Interval
    listed_until_ms: int
    """When the backup was removed. It is still billed after that, for as long as later backups need its files."""


class OrderTransfer(NamedTuple):
    """An order that has gone to another customer: its instance was transferred, or deleted and created again."""

    former_owner: str
    reference: str
    instance_id: str
    """The instance that the other customer has got."""


def order_coverage_of(entry: messages.InstanceSpec) -> OrderCoverage:
    """Return what an instance's order covers now."""
    terms = entry.shop
    taken = [snapshot for snapshot in snapshots.kept(entry) if snapshot.taken]
    bytes_beyond_included = sum(snapshot.size_bytes for snapshot in taken[terms.included_snapshots :])
    return OrderCoverage(
        owner=entry.owner,
        reference=entry.reference,
        licences=tuple(sorted(licences.list_sold(entry))) if _sells_licences(entry) else (),
        extra_disk_bytes=terms.extra_disk_bytes if terms.HasField("extra_disk_bytes") else None,
        unsold_snapshot_bytes=bytes_beyond_included if terms.included_snapshots else None,
        backups=terms.included_backups,
    )


def iter_covered_intervals(
    held: Sequence[Interval], history: Sequence[CoveragePeriod], backups: Sequence[ManualBackup]
) -> Iterator[Interval]:
    """Yield the parts of one resource's intervals that its order covers, cut to the covered times and sizes.

    `held` is all of the resource's metered intervals. `history` is its order's coverage over time, and is empty unless
    the resource is an instance.
    """
    yield from filter(_is_always_covered, held)
    since_ms = 0
    for cover, until_ms in history:
        order = (cover.owner, cover.reference)
        parts = [
            _resized(interval, _covered_size(interval, cover))
            for interval in held
            if (interval.owner, interval.reference) == order
        ]
        order_backups = [backup for backup in backups if (backup.interval.owner, backup.interval.reference) == order]
        for part in (*parts, *_included_backups(order_backups, cover.backups)):
            yield from _clipped(part, since_ms, until_ms)
        since_ms = max(since_ms, until_ms)


def split_line_by_coverage(line: Line, *, covered: int, used: int) -> list[Line]:
    """Split a line into its covered part and the rest, unless it is covered fully or not at all.

    `used` is the day's usage of the line's charge, and `covered` is the part of that usage which the order includes.
    """
    if covered in (0, used):
        return [line._replace(covered=bool(covered))]
    quantity, amount = line.quantity * covered // used, line.amount * covered // used
    line_id = hashlib.blake2b(line.line_id + b"covered", digest_size=len(line.line_id)).digest()
    return [
        line._replace(line_id=line_id, quantity=quantity, amount=amount, covered=True),
        line._replace(quantity=line.quantity - quantity, amount=line.amount - amount),
    ]


def assign_invoicing_services(
    lines: Iterable[Line], accounts: Mapping[str, str], moves: Iterable[OrderTransfer]
) -> list[Line]:
    """Return the lines with `service` set to the reference of the order on whose invoice each appears.

    `accounts` maps each customer whose whole account is one order to that order's reference. All lines of such a
    customer are invoiced as usage, so none is covered.
    """
    transferred = {(transfer.former_owner, transfer.reference): transfer.instance_id for transfer in moves}
    assigned = []
    for line in lines:
        if line.charge.owner in accounts:
            assigned.append(line._replace(covered=False, service=accounts[line.charge.owner]))
        elif _is_left_behind(line, transferred):
            assigned.append(line._replace(covered=False, service=""))
        else:
            assigned.append(line._replace(service=line.charge.reference))
    return assigned


def was_covered(charge: Charge, entry: messages.InstanceSpec | None) -> bool:
    """Return whether a charge counted as covered under release 0.5.0.

    `entry` is the instance's spec at the time of the upgrade, or None if the resource is not an instance. Shops have
    already sent invoices by this rule, so it must never change.
    """
    if charge.kind == Kind.ADDRESS:
        return entry is not None or floating.is_ordered(charge.name)
    if charge.kind == Kind.INSTANCE or (charge.kind, charge.item) == (Kind.VOLUME, "root-disk"):
        return True
    if entry is None:
        return False
    if charge.kind == Kind.LICENCE:
        return _sells_licences(entry) and charge.item in licences.installable(entry)
    included = {Kind.SNAPSHOT.value: entry.shop.included_snapshots, Kind.BACKUP.value: entry.shop.included_backups}
    return bool(included.get(charge.kind))


def may_be_left_behind(line: Line) -> bool:
    """Return whether a line is of a kind that can stay with the former owner when its order goes to another."""
    if line.charge.kind == Kind.BACKUP:
        return True
    return not line.covered and line.charge.kind in (Kind.ADDRESS, Kind.PREFIX, Kind.VOLUME)


def _is_left_behind(line: Line, transferred: Mapping[tuple[str, str], str]) -> bool:
    """Return whether a line is for a resource that stayed with the former owner when its order went to another.

    The order's new owner must not pay for it. `transferred` maps (former owner, reference) to the new owner's instance.
    """
    charge = line.charge
    if not may_be_left_behind(line) or (instance_id := transferred.get((charge.owner, charge.reference))) is None:
        return False
    is_of_another_resource = charge.resource_id != instance_id
    # The transferred instance's own backups are covered only until the transfer, so an uncovered one stays behind too.
    return is_of_another_resource or (charge.kind == Kind.BACKUP and not line.covered)


def _sells_licences(spec: messages.InstanceSpec) -> bool:
    """Return whether licences are a part of an order. A customer who may install any licence pays for it by usage."""
    # `billed` says whether a shop bills the instance. Without it, assume so if the instance has an order's reference.
    return spec.shop.billed if spec.shop.HasField("billed") else bool(spec.reference)


def _is_always_covered(interval: Interval) -> bool:
    """Return whether this is an order's instance, its plan's GPUs, or a floating IP address sold with it."""
    kind = interval.meter.kind
    # A meter has a `plan_version` if its price comes from the plan, and not from the price list.
    is_plan = kind == Kind.INSTANCE or (kind == Kind.GPU and interval.meter.plan_version > 0)
    return bool(interval.reference) and (is_plan or (kind == Kind.ADDRESS and floating.is_ordered(interval.name)))


def _covered_size(interval: Interval, cover: OrderCoverage) -> int:
    """Return how much of a meter's size the order includes, apart from backups and from what is always covered."""
    meter = interval.meter
    if meter.kind == Kind.ADDRESS:  # one that is always covered is yielded separately, and must not count twice
        return 0 if _is_always_covered(interval) else meter.size
    if meter.kind == Kind.LICENCE:
        return meter.size if meter.item in cover.licences else 0
    if meter.kind == Kind.VOLUME and meter.disk_bytes:  # the root disk's space beyond the plan
        return meter.size if cover.extra_disk_bytes is None else min(meter.size, cover.extra_disk_bytes)
    if meter.kind == Kind.SNAPSHOT and cover.unsold_snapshot_bytes is not None:
        return max(meter.size - cover.unsold_snapshot_bytes, 0)
    return 0


def _included_backups(backups: Sequence[ManualBackup], count: int) -> Iterator[Interval]:
    """Yield the intervals in which each backup is covered, if the order includes `count` backups.

    `backups` is sorted oldest first. At any moment, the oldest `count` that are not yet removed are covered.
    A removed backup that is still billed is covered too, and does not count towards `count`. Otherwise replacing an
    included backup would cost extra.
    """
    if not count:
        return
    # The set of covered backups changes only at these moments.
    moments = {0, FOREVER_MS}
    for backup in backups:
        moments |= {backup.interval.since_ms, _counted_until_ms(backup)}
    for since_ms, until_ms in pairwise(sorted(moments)):
        begun = [backup for backup in backups if backup.interval.since_ms <= since_ms]
        listed = [backup for backup in begun if _counted_until_ms(backup) > since_ms]
        removed = [backup for backup in begun if _counted_until_ms(backup) <= since_ms]
        for backup in (*listed[:count], *removed):
            yield from _clipped(backup.interval, since_ms, until_ms)


def _counted_until_ms(backup: ManualBackup) -> int:
    """Return when a backup stops taking one of the order's included places."""
    return min(backup.listed_until_ms, _end_ms(backup.interval))


def _end_ms(interval: Interval) -> int:
    return FOREVER_MS if interval.until_ms is None else interval.until_ms


def _resized(interval: Interval, size: int) -> Interval:
    return interval._replace(meter=interval.meter._replace(size=size))


def _clipped(interval: Interval, since_ms: int, until_ms: int) -> Iterator[Interval]:
    """Yield the part of an interval that lies within a period, or nothing if that part has no length or no size."""
    since_ms, until_ms = max(interval.since_ms, since_ms), min(_end_ms(interval), until_ms)
    if interval.meter.size and since_ms < until_ms:
        yield interval._replace(since_ms=since_ms, until_ms=until_ms)
