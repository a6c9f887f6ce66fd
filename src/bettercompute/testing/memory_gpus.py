"""A node with GPUs that lives in memory: for tests of the section `devices`, the simulator and the FakeDaemon.

It outlives the daemon that uses it, as a machine does. It uses no threads and no files, so it runs on virtual time.

A port is an interface through which bcd's `DevicesPart` reaches the machine (see `Ports`). A slice is the systemd slice
in which a booking's processes run. A GPU's device id also serves as its PCI address.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from bettercompute.daemon.devices.files import CAPABILITIES, pretended_gpus, pretended_room
from bettercompute.daemon.devices.monitors import FABRIC_MANAGER
from bettercompute.daemon.devices.ports import (
    ECC,
    MIG,
    PERSISTENCE,
    POWER_LIMIT,
    DeviceFailed,
    Modes,
    Ports,
    Process,
    Reading,
    Timing,
    Use,
    Xid,
)
from bettercompute.protocol import gpu_faults, messages

__all__ = ["MemoryGpus"]

_POLL_S = 0.5
_DRIVER_CALLS = frozenset({"look", "use_of", "reset", "examine", "configure", "openers", "files_of"})
_FACTORY_MODES = {PERSISTENCE: 0, POWER_LIMIT: 700_000}


def _unreadable(fault: str) -> Reading:
    """Return the reading of a GPU of which nothing is known but its fault."""
    return Reading(fault=fault, message=f"it shows {fault}")


def _without_pid(by_gpu: Mapping[str, Sequence[Process]], pid: int) -> dict[str, list[Process]]:
    return {gpu_id: [process for process in processes if process.pid != pid] for gpu_id, processes in by_gpu.items()}


class MemoryGpus:
    """All ports of a `DevicesPart`. Devices are named by their ids."""

    def __init__(self, count: int = 8, *, seed: str = "") -> None:
        self.devices = pretended_gpus(count, seed=seed)
        # The host's CPUs and memory (`room`), and the capabilities that it reports (`claims`).
        self.room = pretended_room()
        self.claims = list(CAPABILITIES)
        self.timing = Timing()
        # What the node has.
        self.processes: dict[str, list[Process]] = {}
        self.slices: dict[str, messages.ResourceLimits] = {}
        # The slices that are masked in systemd, so that nothing can start in them.
        self.masks: set[str] = set()
        self.kubelet_runs = True
        self.services: set[str] = set()
        """The monitoring services that run. Each of them, except the fabric manager, blocks all GPU resets."""
        self.linked: set[str] = set()
        """NVLink connects these GPUs, so that they can only be reset together."""
        self.records: dict[str, bytes] = {}
        self.modes = {device.device_id: {**_FACTORY_MODES, PERSISTENCE: 1, ECC: 1, MIG: 0} for device in self.devices}
        """A reset is refused in persistence mode, and restores the GPU's default power limit."""
        self.opened: dict[str, list[Process]] = {}
        """By GPU, the processes that have it open although NVML does not list them."""
        self.slice_files: dict[str, Sequence[str]] = {}
        self.cluster_name = "first"
        self._undivided_gpus = {device.device_id: device for device in self.devices}
        # By GPU, the mode changes that take effect at its next reset.
        self._pending_modes: dict[str, dict[str, int]] = {}
        # Counters for assertions.
        self.resets = Counter[str]()
        # Injected faults.
        self.immortal: set[int] = set()
        """These pids outlive SIGKILL."""
        self.hangs: set[str] = set()
        """NVML does not answer for these devices until they leave the set."""
        self.start_s = 0.0
        """Every call to the driver takes this long for each GPU without persistence mode."""
        self.reset_hangs: set[str] = set()
        self.refuses_reset: set[str] = set()
        self.faults: dict[str, str] = {}
        """By GPU, the fault that `examine` reports. A reset clears the fault `UNCORRECTED`."""
        self.shows: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        """By GPU, further fields of the `Reading` that `examine` returns. A reset clears the field `errors`."""
        self.log: list[Xid] = []
        """The errors that NVIDIA's driver has logged. It calls them Xids."""
        self._xids_read = 0
        self.failures: dict[str, Exception] = {}
        """A method of a port raises this, by the method's name."""
        self.on_call: Callable[[str], Awaitable[None]] | None = None
        """Awaited before each method, with its name. It may wait or raise."""
        self._last_pid = 1_000

    def ports(self) -> Ports:
        """Return the ports for a `DevicesPart`."""
        return Ports(gpus=self, units=self, records=self, timing=self.timing)

    # What happens to a node.

    def run(self, *device_ids: str, slice_name: str = "", immortal: bool = False) -> int:
        """Start a process on these devices, and return its pid."""
        self._last_pid += 1
        process = Process(pid=self._last_pid, name="python", slices=frozenset([slice_name] if slice_name else []))
        for gpu_id in device_ids:
            self.processes.setdefault(gpu_id, []).append(process)
        if immortal:
            self.immortal.add(process.pid)
        return process.pid

    def end(self, pid: int) -> None:
        """End a process."""
        remaining = _without_pid(self.processes, pid)
        self.processes = {gpu_id: processes for gpu_id, processes in remaining.items() if processes}
        self.opened = _without_pid(self.opened, pid)

    def log_xid(self, address: str, number: int, text: str = "made up") -> None:
        """Let the driver log an error."""
        self.log.append(Xid(address=address, number=number, text=text, sequence=len(self.log)))

    def divide(self, device_id: str, parts: int, *, model: str = "1g.10gb") -> list[str]:
        """Divide a GPU by MIG, and return the ids of its parts."""
        gpu = next(device for device in self.devices if device.device_id == device_id)
        ids = [f"MIG-{gpu.uuid[4:-2]}{index:02x}" for index in range(parts)]
        self.devices.remove(gpu)
        self.modes[device_id][MIG] = 1
        self.devices += [
            messages.HostDevice(
                device_id=part_id, uuid=part_id, model=model, parent_id=device_id, memory_bytes=10 << 30
            )
            for part_id in ids
        ]
        return ids

    def join(self, device_id: str) -> None:
        """Remove the MIG parts of a GPU, and turn MIG off."""
        self.modes[device_id][MIG] = 0
        self.devices = [
            *(device for device in self.devices if device.parent_id != device_id),
            self._undivided_gpus[device_id],
        ]

    def reboot(self) -> None:
        """End all processes and hangs. Unit files and masks stay."""
        for collection in (self.processes, self.opened, self.hangs, self.reset_hangs, self.log):
            collection.clear()
        self._xids_read = 0

    # The port `gpus`.

    async def look(self) -> Sequence[messages.HostDevice]:
        """Return copies of `devices`."""
        await self._simulate_call("look")
        return [messages.HostDevice.FromString(device.SerializeToString()) for device in self.devices]

    async def use_of(self, device: messages.HostDevice) -> Use | None:
        """Return the processes of a device. For a GPU divided by MIG, return the processes of all its parts."""
        await self._simulate_call("use_of")
        while device.device_id in self.hangs:  # noqa: ASYNC110 - a test changes the set
            await asyncio.sleep(_POLL_S)
        known_to_nvml = [gpu for gpu in self.devices if gpu.uuid]  # a GPU without a driver has no UUID
        itself_or_parts = [gpu for gpu in known_to_nvml if device.device_id in {gpu.device_id, gpu.parent_id}]
        if not itself_or_parts:
            return None
        gpu_ids = dict.fromkeys([device.device_id, *(gpu.device_id for gpu in itself_or_parts)])
        processes = tuple(process for gpu_id in gpu_ids for process in self.processes.get(gpu_id, ()))
        return Use(processes=processes, divided=itself_or_parts[0].parent_id == device.device_id)

    async def signal(self, processes: Sequence[Process], *, force: bool) -> None:
        """End the processes that are not immortal."""
        await self._simulate_call("kill" if force else "terminate")
        for process in processes:
            if process.pid not in self.immortal:
                self.end(process.pid)

    async def reset(self, devices: Sequence[messages.HostDevice]) -> None:
        """Reset all of the devices, or none."""
        await self._simulate_call("reset")
        gpu_ids = {device.device_id for device in devices}
        while gpu_ids & self.reset_hangs:  # noqa: ASYNC110 - a test changes the set
            await asyncio.sleep(_POLL_S)
        if gpu_ids & self.linked and not self.linked <= gpu_ids:
            raise DeviceFailed("the reset failed: its NVLink peers must be reset with it")
        is_open = any(self.opened.get(gpu_id) or self.modes.get(gpu_id, {}).get(PERSISTENCE) for gpu_id in gpu_ids)
        is_monitored = bool(self.services - {FABRIC_MANAGER})
        has_processes = not gpu_ids.isdisjoint(self.processes)
        if is_open or is_monitored or has_processes or gpu_ids & self.refuses_reset:
            raise DeviceFailed("the reset failed: In use by another client")
        self.resets.update(sorted(gpu_ids))
        for gpu_id in gpu_ids & self.modes.keys():
            self.modes[gpu_id] |= _FACTORY_MODES | self._pending_modes.pop(gpu_id, {})
            self.shows[gpu_id].pop("errors", None)
            if self.faults.get(gpu_id) == gpu_faults.UNCORRECTED:
                del self.faults[gpu_id]
            if not self.modes[gpu_id][MIG] and any(gpu.parent_id == gpu_id for gpu in self.devices):
                self.join(gpu_id)

    async def examine(self, addresses: Collection[str]) -> Mapping[str, Reading]:
        """Build readings from `faults`, `modes` and `shows`. A GPU that is not in `devices` has the fault `GONE`."""
        await self._simulate_call("examine")
        while not self.hangs.isdisjoint(addresses):  # noqa: ASYNC110 - a test changes the set
            await asyncio.sleep(_POLL_S)
        device_by_address = {gpu.parent_id or gpu.device_id: gpu for gpu in self.devices}
        return {address: self._reading_of(address, device_by_address.get(address)) for address in addresses}

    def _reading_of(self, address: str, device: messages.HostDevice | None) -> Reading:
        """Return the reading of one GPU. `device` is the GPU, or one of its parts if MIG has divided it."""
        if device is None:
            return _unreadable(gpu_faults.GONE)
        fault = self.faults.get(address, "")
        if not device.uuid:
            return _unreadable(fault or gpu_faults.NO_DRIVER)
        if fault in {gpu_faults.GONE, gpu_faults.NVML_FAILED}:
            return _unreadable(fault)
        uuid = self._undivided_gpus[address].uuid if device.parent_id else device.uuid
        modes = dict(self.modes.get(address, {}))
        parts = frozenset(gpu.uuid for gpu in self.devices if gpu.parent_id == address)
        reading = Reading(uuid=uuid, fault=fault, message=f"it shows {fault}" if fault else "", modes=modes)
        return replace(reading, parts=parts, **self.shows[address])

    async def xids(self) -> Sequence[Xid]:
        """Return the Xid errors that were added to `log` since the last call."""
        new = self.log[self._xids_read :]
        self._xids_read = len(self.log)
        return new

    async def configure(self, device: messages.HostDevice, modes: Modes) -> None:
        """Change `modes`. ECC and MIG wait for a reset."""
        await self._simulate_call("configure")
        for name, value in modes.items():
            modes_by_gpu = self._pending_modes if name in {ECC, MIG} else self.modes
            modes_by_gpu.setdefault(device.device_id, {})[name] = value

    async def openers(self, devices: Sequence[messages.HostDevice]) -> Mapping[str, Sequence[Process]]:
        """Return the processes that `opened` lists for each device."""
        await self._simulate_call("openers")
        return {device.device_id: self.opened.get(device.device_id, ()) for device in devices}

    async def files_of(self, devices: Sequence[messages.HostDevice]) -> Sequence[str]:
        """Return a fake device file for each device."""
        await self._simulate_call("files_of")
        return [f"/dev/{device.device_id}" for device in devices]

    # The port `units`: systemd and the host.

    async def describe(self) -> tuple[messages.HostRoom, Sequence[str]]:
        """Return copies of `room` and `claims`."""
        return messages.HostRoom.FromString(self.room.SerializeToString()), tuple(self.claims)

    async def stale_cdi(self, uuids: Collection[str]) -> Mapping[str, str]:
        """Report no stale CDI specs."""
        del uuids
        return {}

    async def cluster(self) -> str:
        """Return `cluster_name`."""
        return self.cluster_name

    async def open_slice(self, name: str, limits: messages.ResourceLimits, files: Sequence[str] = ()) -> None:
        """Add the slice to `slices`."""
        await self._simulate_call("open_slice")
        self.slices[name], self.slice_files[name] = limits, files

    async def close_slice(self, name: str) -> None:
        """Move the slice to `masks`, and end its processes."""
        await self._simulate_call("close_slice")
        self.slices.pop(name, None)
        self.masks.add(name)
        pids = {process.pid for processes in self.processes.values() for process in processes if name in process.slices}
        for pid in pids:
            if pid not in self.immortal:
                self.end(pid)

    async def forget_slice(self, name: str) -> None:
        """Remove the slice from `masks`."""
        await self._simulate_call("forget_slice")
        self.masks.discard(name)

    async def start_kubelet(self) -> None:
        """Let the kubelet run."""
        await self._simulate_call("start_kubelet")
        self.masks.discard("kubepods.slice")
        self.kubelet_runs = True

    async def stop_kubelet(self) -> None:
        """End the kubelet and its pods."""
        await self._simulate_call("stop_kubelet")
        self.kubelet_runs = False
        await self.close_slice("kubepods.slice")

    async def running(self, units: Sequence[str]) -> Sequence[str]:
        """Return the units that are in `services`."""
        await self._simulate_call("running")
        return [name for name in units if name in self.services]

    async def stop(self, units: Sequence[str]) -> None:
        """Remove the units from `services`."""
        await self._simulate_call("stop")
        self.services.difference_update(units)

    async def start(self, units: Sequence[str]) -> None:
        """Add the units to `services`."""
        await self._simulate_call("start")
        self.services.update(units)

    # The port `records`: stored documents.

    async def read_all(self) -> dict[str, bytes]:
        """Return a copy of `records`."""
        await self._simulate_call("read_all")
        return dict(self.records)

    async def write(self, name: str, document: bytes) -> None:
        """Store a document in `records`. An empty document deletes the record."""
        await self._simulate_call("write")
        if document:
            self.records[name] = document
        else:
            self.records.pop(name, None)

    async def _simulate_call(self, method: str) -> None:
        """Apply the hook, the delay and the failure that the test has set for a method."""
        await (asyncio.sleep(0) if self.on_call is None else self.on_call(method))
        if self.start_s and method in _DRIVER_CALLS:
            gpus_without_persistence = sum(not modes[PERSISTENCE] for modes in self.modes.values())
            await asyncio.sleep(self.start_s * gpus_without_persistence)
        if method in self.failures:
            raise self.failures[method]
