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

    The tightest fit leaves the fewest free devices in the bundles and NUMA nodes that it uses. Among choices that are
    still equal, the one with the fewest device ids from `rather_not` wins.
    """
    if not 0 < count < len(free):
        return tuple(free[:count])
    free = sorted(free, key=lambda device: device.device_id in rather_not)
    numa_nodes = sorted(_grouped(free, _numa_node), key=len, reverse=True)
    # Make one choice within each NUMA node that has enough devices, and one across all. The cheapest wins.
    candidate_sets = [devices for devices in numa_nodes if len(devices) >= count]
    candidate_sets.append([device for devices in numa_nodes for device in devices])
    free_by_bundle, free_by_numa_node = Counter(map(_bundle_id, free)), Counter(map(_numa_node, free))

    def cost(chosen: _Devices) -> tuple[int, ...]:
        used_bundles, used_numa_nodes = set(map(_bundle_id, chosen)), set(map(_numa_node, chosen))
        free_in_bundles = sum(free_by_bundle[bundle] for bundle in used_bundles)
        free_on_numa_nodes = sum(free_by_numa_node[numa_node] for numa_node in used_numa_nodes)
        unwanted = sum(device.device_id in rather_not for device in chosen)
        return len(used_bundles), len(used_numa_nodes), free_in_bundles, free_on_numa_nodes, unwanted

    best = min((_fewest_bundles(devices, count) for devices in candidate_sets), key=cost)
    return tuple(sorted(best, key=lambda device: device.device_id))


def passable(free: _Devices, *, among: _Devices) -> list[messages.HostDevice]:
    """Return the free GPUs that can be passed through to a VM.

    A guest gets a whole IOMMU group, so all of the group must be free. `among` lists all devices of the host.
    """
    usable = [device for device in free if not device.no_passthrough]
    group_sizes = Counter(device.iommu_group for device in among)
    unusable_by_group = group_sizes - Counter(device.iommu_group for device in usable)
    return [device for device in usable if not (device.iommu_group and unusable_by_group[device.iommu_group])]


def whole_groups(free: _Devices, count: int) -> tuple[messages.HostDevice, ...] | None:
    """Return exactly `count` of these passable devices, in whole IOMMU groups. None: no groups add up to that."""
    ungrouped = [device for device in free if not device.iommu_group]
    # A subset sum: for each reachable number of devices up to `count`, one choice of whole groups with that number.
    choice_by_size: dict[int, list[messages.HostDevice]] = {0: []}
    for group in _grouped((device for device in free if device.iommu_group), lambda device: device.iommu_group):
        with_group = {
            size + len(group): chosen + group for size, chosen in choice_by_size.items() if size + len(group) <= count
        }
        choice_by_size = with_group | choice_by_size  # for the same size, the earlier choice stays
    # Take as many devices as possible from groups, because ungrouped devices suit more instances.
    from_groups = choice_by_size[max(choice_by_size)]
    missing = count - len(from_groups)
    if missing > len(ungrouped):
        return None
    return (*from_groups, *closest(ungrouped, missing))


def _fewest_bundles(pool: _Devices, count: int) -> list[messages.HostDevice]:
    """Choose `count` devices. Take the largest bundles whole, until one can supply the rest: the smallest that can."""
    bundles = _grouped(pool, _bundle_id)
    if len(bundles) == len(pool):  # no two devices are linked
        return list(pool[:count])
    chosen: list[messages.HostDevice] = []
    while missing := count - len(chosen):
        large_enough = [bundle for bundle in bundles if len(bundle) >= missing]
        taken = min(large_enough, key=len) if large_enough else max(bundles, key=len)
        bundles.remove(taken)
        chosen += taken[:missing]
    return chosen


def _bundle_id(device: messages.HostDevice) -> str:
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
