"""Which GPUs of a host a booking or an instance gets, and what it counts as delivered."""

import random

from bettercompute.capacity import topology
from bettercompute.capacity.deliveries import DAY_MS, Delivery, Outage, Sums, add_by_day
from bettercompute.protocol import messages


def host(*, bridges=False, groups=""):
    """Eight GPUs named by their numbers, four on each NUMA node."""
    return [
        messages.HostDevice(
            device_id=str(at),
            numa_node=at // 4,
            nvlink_group=f"bridge{at // 2}" if bridges else "",
            iommu_group=groups[at : at + 1].strip(),
        )
        for at in range(8)
    ]


def among(devices, names):
    return [device for device in devices if device.device_id in names]


def named(devices):
    return devices and "".join(sorted(device.device_id for device in devices))


def test_a_bridge_counts_before_a_numa_node_and_that_before_a_tight_fit():
    for bridges, free, count, chosen in (
        (False, "345", 2, "45"),
        (False, "012367", 1, "6"),
        (False, "0124567", 5, "04567"),
        (True, "12456", 2, "45"),
        (True, "0124567", 1, "2"),
        (True, "0134567", 4, "4567"),
        (True, "01346", 3, "013"),
    ):
        assert named(topology.closest(among(host(bridges=bridges), free), count)) == chosen


def test_a_guest_gets_whole_iommu_groups():
    devices = host(groups="aabbb")
    devices[7].no_passthrough = "it shares its group with a network card"
    free = topology.passable(among(devices, "0123457"), among=devices)
    assert [named(topology.whole_groups(free, count)) for count in range(1, 8)] == [
        *("5", "01", "234", "2345", "01234", "012345", None)
    ]
    assert named(topology.passable(among(devices, "1234"), among=devices)) == "234"


def test_delivered_time_equals_a_count_of_hours():
    hour_ms, dice = DAY_MS // 24, random.Random(1)
    for _ in range(200):
        start, handover, end = sorted(dice.randrange(1, 96) for _ in range(3))
        spans = [
            (dice.choice(["", "a", "b"]), dice.randrange(1, 96), dice.randrange(20)) for _ in range(dice.randrange(5))
        ]
        outages = [Outage(key, at * hour_ms, length and (at + length) * hour_ms) for key, at, length in spans]
        totals, counted = {}, {}
        delivery = Delivery(start * hour_ms, end * hour_ms, handover * hour_ms, outages)
        add_by_day(totals, delivery, owner="acme", models={"H100": ["a", "b"]}, between_ms=(DAY_MS, 3 * DAY_MS))
        for hour, device in ((hour, device) for hour in range(max(start, 24), min(end, 72)) for device in "ab"):
            is_out = any(key in {"", device} and at <= hour < at + (length or 99) for key, at, length in spans)
            delivered_ms = hour_ms * (hour >= handover and not is_out)
            key = hour // 24, "acme", "H100"
            counted[key] = counted.get(key, Sums()).plus(Sums(hour_ms, delivered_ms))
        assert totals == counted
