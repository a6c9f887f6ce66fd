"""Inject GPU faults during bookings, and check the recorded usage against a count made on the machine.

A slice is the systemd slice of one booking, and is open while its customer may use the GPUs. Delivered time is the
booked time in which a GPU worked.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import date
from typing import Final

from bettercompute.daemon.devices.ports import Reading, Xid
from bettercompute.protocol import gpu_faults, messages
from bettercompute.protocol.assignments import slice_of
from bettercompute.services.bookings import usage
from bettercompute.store.instances import EVERYTHING
from bettercompute.testing.memory_gpus import MemoryGpus
from bettercompute.testing.sim.context import SimulationContext

__all__ = ["WitnessedGpus", "check_delivered", "fail_for_ever"]

_FATAL_XID: Final = 79
_HARMLESS_XID: Final = 13
_FATAL_XID_FAULT: Final = "xid"
# A fault is drawn from these, so the repeated ones are four times as likely.
_FAULTS: Final = (
    *[gpu_faults.FABRIC_DOWN, gpu_faults.NVML_FAILED] * 4,
    gpu_faults.GONE,
    gpu_faults.UNCORRECTED,
    _FATAL_XID_FAULT,
)
_TICK_MS: Final = 10
# A node learns the control plane's time over the network, so each moment that it states may be off by this much.
_CLOCK_ERROR_MS: Final = 250


class WitnessedGpus(MemoryGpus):
    """Records, by the control plane's clock, what the driver reports to bcd and when each slice is opened."""

    def __init__(self, count: int, *, seed: str, now_ms: Callable[[], int]) -> None:
        super().__init__(count, seed=seed)
        # Simulated programs keep running on a dead GPU, so bcd must not take them as proof that it works.
        self.timing = replace(self.timing, health_s=3.0, fabric_s=3.0, lasts_s=math.inf)
        self.opened_ms: dict[str, int] = {}
        # The GPUs that had a fault when they were handed over to a customer.
        self.given_faulty: list[str] = []
        self.changes: dict[str, list[tuple[int, bool]]] = {device.device_id: [(0, True)] for device in self.devices}
        """For each GPU, its changes of health: the time in ms, and whether it was usable from then on."""
        self.down_ms: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
        """For each slice, the periods of downtime that reboots have caused."""
        self._open_slices: set[str] = set()
        self._now_ms = now_ms
        # For each GPU, the faults seen so far that stay until an admin clears them.
        self._lasting_faults: defaultdict[str, set[str]] = defaultdict(set)
        self._alive_ms = 0

    def is_usable(self, slice_name: str, device_id: str, at_ms: int) -> bool:
        """Return whether a slice's GPU counted as working at a moment."""
        is_healthy = next(usable for since_ms, usable in reversed(self.changes[device_id]) if since_ms <= at_ms)
        return is_healthy and not any(start_ms <= at_ms < end_ms for start_ms, end_ms in self.down_ms[slice_name])

    def reboot(self) -> None:
        """Reboot, and count the time since bcd's last sign of life as downtime."""
        super().reboot()
        for name in self._open_slices:
            self.down_ms[name].append((self._alive_ms, self._now_ms()))

    async def write(self, name: str, document: bytes) -> None:
        """Store a record, and note the time if it is bcd's heartbeat record, `alive`."""
        await super().write(name, document)
        if name == "alive":
            self._alive_ms = self._now_ms()

    async def examine(self, addresses: Collection[str]) -> Mapping[str, Reading]:
        """Record the readings that bcd gets."""
        readings = await super().examine(addresses)
        for address, reading in readings.items():
            self._record_health(address, reading.fault)
        return readings

    async def xids(self) -> Sequence[Xid]:
        """Record the fatal Xid errors."""
        found = await super().xids()
        for xid in (xid for xid in found if xid.number == _FATAL_XID):
            self._record_health(xid.address, gpu_faults.XID)
        return found

    async def open_slice(self, name: str, limits: messages.ResourceLimits, files: Sequence[str] = ()) -> None:
        """Note the handover."""
        await super().open_slice(name, limits, files)
        self._open_slices.add(name)
        if name not in self.opened_ms:
            self.opened_ms[name] = self._now_ms()
            self.given_faulty += [
                gpu for gpu in self.given(name) if self._lasting_faults[gpu] or not self._is_usable_now(gpu)
            ]

    async def close_slice(self, name: str) -> None:
        """Close the slice, so that a later reboot does not count as downtime of its ended booking."""
        self._open_slices.discard(name)
        await super().close_slice(name)

    def given(self, slice_name: str) -> list[str]:
        """Return the GPUs that a slice may open."""
        return [name.removeprefix("/dev/") for name in self.slice_files[slice_name]]

    def _is_usable_now(self, device_id: str) -> bool:
        _since_ms, usable = self.changes[device_id][-1]
        return usable

    def _record_health(self, address: str, fault: str) -> None:
        """Record what bcd has read from a GPU. An empty `fault` means none. The PCI address is also the device id."""
        if fault in gpu_faults.LASTING:
            self._lasting_faults[address].add(fault)
        faults = {fault, *self._lasting_faults[address]} - {""}
        usable = faults <= {gpu_faults.UNCORRECTED}  # a GPU with only uncorrected memory errors counts as usable
        if usable != self._is_usable_now(address):
            self.changes[address].append((self._now_ms(), usable))


async def fail_for_ever(context: SimulationContext) -> None:
    """Inject GPU faults at random, along with harmless Xid 13 errors such as a customer's program causes."""
    rng, every_s = context.rng, context.scenario.work.gpu_fault_every_s
    if not every_s:
        return
    while True:
        await asyncio.sleep(rng.expovariate(1 / every_s))
        gpus = context.bookings.nodes[rng.choice(sorted(context.bookings.nodes))]
        address, fault = rng.choice(gpus.devices).device_id, rng.choice(_FAULTS)
        # `met` counts how often each rare situation has occurred in the run.
        context.frames.met["gpu-fault"] += 1
        if fault == _FATAL_XID_FAULT:
            gpus.log_xid(address, _FATAL_XID)
        else:
            gpus.log_xid(address, _HARMLESS_XID)
            gpus.faults[address] = fault  # the driver reports it for a few seconds
            asyncio.get_running_loop().call_later(rng.uniform(2, 15), gpus.faults.pop, address, "")


async def check_delivered(context: SimulationContext) -> None:
    """Compare the usage with a count of the moments at which each booked GPU was open to its customer and working."""
    counted_ms = transitions = 0
    for (allocation_id,), row in context.ledger.rows["allocations"].items():
        gpus = context.bookings.nodes[row["node_id"]]
        slice_name = slice_of(allocation_id)
        assert isinstance(gpus, WitnessedGpus), "the scenario has failing GPUs"
        handed_over = gpus.given(slice_name) if slice_name in gpus.opened_ms else []
        for gpu in handed_over:
            moments = range(gpus.opened_ms[slice_name], row["ends_at"], _TICK_MS)
            counted_ms += _TICK_MS * sum(gpus.is_usable(slice_name, gpu, at_ms) for at_ms in moments)
            # The handover, and each change of health during the booking, may be dated `_CLOCK_ERROR_MS` wrong.
            transitions += 1 + sum(moments.start <= at_ms < moments.stop for at_ms, _ in gpus.changes[gpu])
        for gpu in gpus.given_faulty:
            context.violations.add("no new customer gets a GPU with a fault", f"{row['node_id']} has given {gpu}")
    days, _ = await usage.days(context.services.database, EVERYTHING, from_day=date.min, until_day=date.max, days_max=9)
    booked_ms = sum(day.sums.booked_ms for day in days)
    delivered_ms = sum(day.sums.delivered_ms for day in days)
    context.frames.met["gpu-seconds-undelivered"] += (booked_ms - delivered_ms) // 1000
    if abs(delivered_ms - counted_ms) > transitions * _CLOCK_ERROR_MS:
        context.violations.add("delivered is what customers had", f"the usage has {delivered_ms} ms, not {counted_ms}")
