"""Whether the customers of bookings can use what they have booked. See docs/gpus/gpu-usage.md.

A fault stops billing. A running program proves that the GPU is usable, so billing resumes, whatever caused the fault.

A booking is a customer's rental of GPUs on this host. An outage is a fault that stops the customer's bill. A MIG part
is one partition of a GPU. Each booking has an `Allocation`, whose `held` lists the ids of its reserved devices.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Mapping
from typing import Final

from bettercompute.daemon.devices import lending
from bettercompute.daemon.devices.allocation import Allocation, Host
from bettercompute.daemon.devices.health import address_of
from bettercompute.daemon.devices.ports import DeviceFailed, Process, Reading
from bettercompute.protocol import gpu_faults, messages
from bettercompute.protocol.assignments import slice_of

__all__: list[str] = []

# The key for a guest, in place of a program's pid and start time.
_GUEST: Final = (0, 0)
# The `first seen` time of a program that may predate the outage. Its run time is never long enough.
_NEVER_COUNTS_S: Final = math.inf
_UNRESPONSIVE: Final = frozenset({gpu_faults.GONE, gpu_faults.NVML_FAILED, gpu_faults.NVML_HANGS})
_PART_MISSING: Final = "this MIG part is gone, as after a reboot: make it again with the same profile and placement"


class BookedGpuTracker:
    """Tracks whether booked GPUs are usable. It is the only writer of `Host.missing_parts`."""

    def __init__(self, host: Host) -> None:
        self.last_boot_ended_ms = 0
        """When the previous boot was last known to run. No running program can be older."""
        self._host = host
        self._first_seen_s: dict[tuple[str, int], dict[tuple[int, int], float]] = {}
        """When each program was first seen: (GPU address, outage start) -> (pid, start ticks) -> time."""

    async def check(self, readings: Mapping[str, Reading]) -> None:
        """Find the booked MIG parts that are gone, and end the outages of GPUs that work again."""
        host = self._host
        missing: dict[str, messages.DeviceFault] = {}
        outages: dict[tuple[str, int], Allocation] = {}
        for allocation in host.bookings():
            for device in map(host.device, allocation.record.held):
                address = address_of(device)
                fault = await self._missing_part_fault(allocation, device, readings.get(address, Reading()))
                if fault is not None:
                    missing[device.device_id] = fault
                if (outage := host.health.lasting_outage(address)) is not None:
                    outages[address, outage.since_ms] = allocation
        if missing != host.missing_parts:
            host.missing_parts = missing
            host.changed()
        self._first_seen_s = {key: programs for key, programs in self._first_seen_s.items() if key in outages}
        for (address, since_ms), allocation in outages.items():
            if address in readings and readings[address].fault not in _UNRESPONSIVE:
                with contextlib.suppress(DeviceFailed):
                    if await self._has_run_new_program(allocation, address, since_ms):
                        await host.health.end_outage(address, since_ms=since_ms)

    async def _missing_part_fault(
        self, allocation: Allocation, part: messages.HostDevice, reading: Reading
    ) -> messages.DeviceFault | None:
        """Return the fault of a MIG part that is gone. A reading that does not list the parts changes nothing."""
        host = self._host
        earlier = host.missing_parts.get(part.device_id)
        if not part.parent_id or reading.parts is None:  # a device without a parent is a whole GPU
            return earlier
        if part.device_id in reading.parts:
            return None
        # The customer may have removed the part to use the rest of the GPU without paying. So keep billing if the GPU
        # runs a program that belongs to no other booking.
        usable = earlier is not None and earlier.usable  # it stays so if the driver cannot list the programs
        with contextlib.suppress(DeviceFailed):
            usable = await self._runs_program_of_no_other_booking(allocation, part.parent_id, reading.parts)
        if earlier is not None and earlier.usable == usable:
            return earlier  # the fault keeps its `since_ms`
        reason = gpu_faults.PART_MISSING
        return messages.DeviceFault(reason=reason, message=_PART_MISSING, since_ms=host.now_ms(), usable=usable)

    async def _runs_program_of_no_other_booking(
        self, allocation: Allocation, address: str, parts: frozenset[str]
    ) -> bool:
        """Return whether a GPU runs a program that is neither in another booking's systemd slice nor on its parts."""
        programs = await self._programs(address)
        for other in self._host.bookings():
            if other is allocation:
                continue
            programs = {program for program in programs if slice_of(other.entry.allocation_id) not in program.slices}
            if programs:
                for part_id in parts.intersection(other.held):
                    programs -= await self._programs(part_id)
        return bool(programs)

    async def _has_run_new_program(self, allocation: Allocation, address: str, since_ms: int) -> bool:
        """Record the GPU's programs, and return whether one that is newer than the outage has run for `lasts_s`."""
        programs = await self._programs(address)
        now_s = asyncio.get_running_loop().time()
        earlier = self._first_seen_s.get((address, since_ms))
        # Programs found at the first look do not count: they may predate the fault and be hung.
        # But if the outage began before the last reboot, every running program is newer than it.
        may_predate_outage = earlier is None and since_ms > self.last_boot_ended_ms
        first_s = _NEVER_COUNTS_S if may_predate_outage else now_s
        first_seen_s = {(program.pid, program.started_ticks): first_s for program in programs}
        if allocation in lending.with_guests(self._host):
            # A running guest counts as a new program, because it initializes the GPU itself. Its own reset may also
            # have caused the fault, by briefly taking the GPU off the bus.
            first_seen_s[_GUEST] = now_s
        if earlier is not None:  # a program that was seen before keeps its time
            first_seen_s = {key: earlier.get(key, at_s) for key, at_s in first_seen_s.items()}
        self._first_seen_s[address, since_ms] = first_seen_s
        # Require a minimum run time: a program that fails at once, as NCCL does without NVLinks, proves nothing.
        return any(now_s - at_s >= self._host.ports.timing.lasts_s for at_s in first_seen_s.values())

    async def _programs(self, device_id: str) -> set[Process]:
        """Return the processes on a device, without those of the provider's services, such as DCGM's tests."""
        use = await self._host.driver.use_of(self._host.device(device_id))
        return {process for process in (use.processes if use is not None else ()) if not process.service}
