"""Simulate the placement of several instances, each in the capacity that the earlier ones have left.

A `Demand` is what one instance needs. A `Fit` is a host that can take it, with the *share* of that host's resources
that the instance would get. The members of a *spread group* are to be placed on different hosts.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from bettercompute.capacity import placement
from bettercompute.capacity.gpus import Device
from bettercompute.capacity.placement import Demand, Fit
from bettercompute.capacity.room import Amounts, Host
from bettercompute.errors import Refused

__all__ = ["Rehearsal"]

# Try only this many promising hosts first. Checking thousands for each of hundreds of instances takes many seconds.
_FIRST_HOSTS: Final = 16


class Rehearsal:
    """A simulation: copies of the hosts, from which each placed instance is deducted."""

    def __init__(self, hosts: Iterable[Host]) -> None:
        self._hosts = {host.node_id: host for host in hosts}
        self._fitting: dict[Demand, list[str]] = {}
        """The ids of the hosts on which a similar demand has fitted before. These hosts are tried first."""
        self._refusals: dict[Demand, Refused] = {}
        self._taken: defaultdict[str, list[str]] = defaultdict(list)
        """The ids of the hosts that this rehearsal has given to the members of each spread group, by group id."""

    def fits(self, demand: Demand) -> bool:
        """Return whether any host has the capacity for an instance, without deducting anything."""
        return placement.fits_on_any_host(list(self._hosts.values()), demand)

    def place(self, demand: Demand) -> str:
        """Return the host that an instance would get, and deduct its share. Raises `Refused` if it fits nowhere."""
        if spread := demand.spread:
            demand = replace(demand, spread=spread._replace(taken=(*spread.taken, *self._taken[spread.group_id])))
        if demand in self._refusals:
            raise self._refusals[demand]
        outcome = self._choose(demand)
        if not outcome.fits:
            self._refusals[demand] = outcome.refusal()
            raise self._refusals[demand]
        best = outcome.fits[0]
        self._hosts[best.node_id] = _with_instance(self._hosts[best.node_id], best, demand)
        if spread:
            self._taken[spread.group_id].append(best.node_id)
        return best.node_id

    def _choose(self, demand: Demand) -> placement.Outcome:
        """Like `placement.choose`, but first try only the emptiest hosts on which a similar demand has fitted."""
        # The cache key leaves out the real size of the disks, which differs between most instances.
        similar_demand = replace(demand, data_bytes=None)
        fitted_before = [self._hosts[node_id] for node_id in self._fitting.get(similar_demand, ())]
        # Instances with GPUs do not go to the emptiest host: see `Fit.rank`.
        if fitted_before and not demand.gpus:
            promising = heapq.nlargest(_FIRST_HOSTS, fitted_before, key=lambda host: host.placeable_memory_bytes)
            outcome = placement.choose(promising, demand)
            # If the best has a member of the spread group, or misses a preference, another host may be better.
            if outcome.fits and not any(outcome.fits[0].drawbacks):
                return outcome
        outcome = placement.choose(self._hosts.values(), demand)
        self._fitting[similar_demand] = [fit.node_id for fit in outcome.fits]
        return outcome


def _with_instance(host: Host, fit: Fit, demand: Demand) -> Host:
    """Return the host as it would be with the instance on it."""
    share = fit.share
    vcpus, memory_bytes, disk_bytes = host.sold
    huge = Counter(host.taken_huge_bytes) + Counter({(share.huge_page_bytes, share.numa_node): share.huge_bytes})
    # `incoming_*` is the disk space and memory that arriving instances will take, but do not use yet.
    return replace(
        host,
        sold=Amounts(vcpus + share.vcpus, memory_bytes + share.memory_bytes, disk_bytes + share.disk_bytes),
        incoming_bytes=host.incoming_bytes + demand.incoming_bytes,
        running_memory_bytes=host.running_memory_bytes + demand.incoming_memory_bytes,
        incoming_memory_bytes=host.incoming_memory_bytes + demand.incoming_memory_bytes,
        taken_cpus=host.taken_cpus.union(share.cpus),
        taken_huge_bytes=dict(huge),
        sold_devices=(*host.sold_devices, *(Device(device.device_id) for device in fit.devices)),
    )
