"""Compute how much of a booking's time was delivered to its customer. See docs/gpus/gpu-usage.md.

A *booking* reserves GPUs for a period, and an *allocation* is its part on one node. A GPU's time is *delivered* from
the node's handover to the customer until the booking's end, except during outages.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

__all__ = ["DAY_MS", "Delivery", "Outage", "Sums", "add_by_day", "sums_of"]

DAY_MS: Final = 86_400_000
OTHER_MODEL: Final = "other model at "
"""Precedes the device id in an outage that only the control plane knows of: the GPU there is not of the booked model.

It is not a field of `Outage`, because a server of the previous release must still read the stored outages.
"""


class Outage(NamedTuple):
    """A time in which a device was of no use, or in which nothing is known of it."""

    device_id: str
    """Empty: all devices, because the node is offline. Its next report replaces that, unless it was reinstalled."""
    from_ms: int
    until_ms: int = 0
    """0: it is ongoing."""

    @property
    def is_other_model(self) -> bool:
        """Return whether the node had another model in the device's place."""
        return self.device_id.startswith(OTHER_MODEL)

    @property
    def affected_id(self) -> str:
        """Return the id of its device, without `OTHER_MODEL`. Empty: all devices."""
        return self.device_id.removeprefix(OTHER_MODEL)


class Delivery(NamedTuple):
    """The times and outages from which one allocation's usage is computed."""

    starts_at_ms: int
    ends_at_ms: int
    handed_over_ms: int | None
    outages: Sequence[Outage]


class Sums(NamedTuple):
    """The booked and the delivered time, each added up over devices."""

    booked_ms: int = 0
    delivered_ms: int = 0

    def plus(self, other: Sums) -> Sums:
        """Return both together."""
        return Sums(self.booked_ms + other.booked_ms, self.delivered_ms + other.delivered_ms)


def sums_of(delivery: Delivery, device_ids: Iterable[str], *, from_ms: int = 0, until_ms: int) -> Sums:
    """Return for how long these devices were booked within a time, and for how long they were delivered."""
    from_ms, until_ms = max(from_ms, delivery.starts_at_ms), min(until_ms, delivery.ends_at_ms)
    begin_ms = until_ms if delivery.handed_over_ms is None else max(from_ms, delivery.handed_over_ms)
    booked_ms = delivered_ms = 0
    for device_id in device_ids:
        booked_ms += max(until_ms - from_ms, 0)
        outages = [outage for outage in delivery.outages if outage.affected_id in {"", device_id}]
        # Add up the gaps between the device's outages, which may overlap. Time before `at_ms` is accounted for.
        at_ms = begin_ms
        for start_ms, end_ms in sorted((outage.from_ms, outage.until_ms) for outage in outages):
            delivered_ms += max(min(start_ms, until_ms) - at_ms, 0)
            at_ms = max(at_ms, start_ms, end_ms or until_ms)
        delivered_ms += max(until_ms - at_ms, 0)
    return Sums(booked_ms, delivered_ms)


def add_by_day(
    totals: dict[tuple[int, str, str], Sums],
    delivery: Delivery,
    *,
    owner: str,
    models: Mapping[str, Sequence[str]],
    between_ms: tuple[int, int],
) -> None:
    """Add an allocation's times within `between_ms` to `totals`, which is keyed by (day since 1970, owner, model).

    `models` maps each GPU model to the allocation's device ids of that model.
    """
    from_ms, until_ms = max(between_ms[0], delivery.starts_at_ms), min(between_ms[1], delivery.ends_at_ms)
    if from_ms >= until_ms:
        return
    first_day, last_day = from_ms // DAY_MS, (until_ms - 1) // DAY_MS
    for day in range(first_day, last_day + 1):
        day_from_ms, day_until_ms = max(from_ms, day * DAY_MS), min(until_ms, (day + 1) * DAY_MS)
        for model, device_ids in models.items():
            key = day, owner, model
            of_day = sums_of(delivery, device_ids, from_ms=day_from_ms, until_ms=day_until_ms)
            totals[key] = totals.get(key, Sums()).plus(of_day)
