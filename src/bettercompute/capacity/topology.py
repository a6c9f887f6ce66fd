"""Choose GPUs of one host that are close to each other, and keep the remaining ones close for the next customer.

A *bundle* is a set of devices that are closest to each other: those with one NVLink group, else one IOMMU group, else
the MIG parts of one GPU.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence

from bettercompute.protocol import messages

__all__ = ["closest", "passable", "whole_groups"]

_Devices = Sequence[messages.HostDevice]


def closest(free: _Devices, count: int, *, rather_not: Collection[str] = ()) -> tuple[messages.HostDevice, ...]:
    """Return `count` of the free devices: in the fewest bundles, then on the fewest NUMA nodes, then the tightest fit.

    Among choices that are equal so far, it takes the fewest of `rather_not`.
    """
    if not 0 < count < len(free):
        return tuple(free[:count])
    free = sorted(free, key=lambda device: device.device_id in rather_not)
    numa_nodes = sorted(_grouped(free, _numa_node), key=len, reverse=True)
    pools = [*(pool for pool in numa_nodes if len(pool) >= count), [device for pool in numa_nodes for device in pool]]
    bundles, neighbours = Counter(map(_bundle, free)), Counter(map(_numa_node, free))

    def cost(chosen: _Devices) -> tuple[int, ...]:
        touched, spanned = set(map(_bundle, chosen)), set(map(_numa_node, chosen))
        sizes = sum(bundles[key] for key in touched), sum(neighbours[key] for key in spanned)
        return len(touched), len(spanned), *sizes, sum(device.device_id in rather_not for device in chosen)

    best = min((_fewest_bundles(pool, count) for pool in pools), key=cost)
    return tuple(sorted(best, key=lambda device: device.device_id))


def passable(free: _Devices, *, among: _Devices) -> list[messages.HostDevice]:
    """Return the free GPUs that can be passed through. A guest gets a whole IOMMU group, so all of it must be free."""
    usable = [device for device in free if not device.no_passthrough]
    left = Counter(device.iommu_group for device in among) - Counter(device.iommu_group for device in usable)
    return [device for device in usable if not (device.iommu_group and left[device.iommu_group])]


def whole_groups(free: _Devices, count: int) -> tuple[messages.HostDevice, ...] | None:
    """Return exactly `count` of these passable devices, in whole IOMMU groups. None: no groups add up to that."""
    alone = [device for device in free if not device.iommu_group]
    sums: dict[int, list[messages.HostDevice]] = {0: []}
    for group in _grouped((device for device in free if device.iommu_group), lambda device: device.iommu_group):
        sums = {size + len(group): chosen + group for size, chosen in sums.items() if size + len(group) <= count} | sums
    # Groups go first, because fewer instances can use them.
    size = max(sums)
    return (*sums[size], *closest(alone, count - size)) if count - size <= len(alone) else None


def _fewest_bundles(pool: _Devices, count: int) -> list[messages.HostDevice]:
    bundles, chosen = _grouped(pool, _bundle), list[messages.HostDevice]()
    if len(bundles) == len(pool):
        return list(pool[:count])
    while missing := count - len(chosen):
        taken = min((bundle for bundle in bundles if len(bundle) >= missing), key=len, default=None) or max(
            bundles, key=len
        )
        bundles.remove(taken)
        chosen += taken[:missing]
    return chosen


def _bundle(device: messages.HostDevice) -> str:
    return device.nvlink_group or device.iommu_group or device.parent_id or device.device_id


def _numa_node(device: messages.HostDevice) -> int:
    return device.numa_node


def _grouped(
    devices: Iterable[messages.HostDevice], key: Callable[[messages.HostDevice], object]
) -> list[list[messages.HostDevice]]:
    groups: dict[object, list[messages.HostDevice]] = {}
    for device in devices:
        groups.setdefault(key(device), []).append(device)
    return list(groups.values())
