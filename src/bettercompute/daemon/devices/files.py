"""Simulated GPUs and slices, as tiny files below one folder. See docs/gpus/gpu-nodes.md, "Simulated GPUs".

A slice is the systemd slice in which a customer's programs run. The classes implement the interfaces in `ports`.
In names, `pretended` means simulated. The file `in-cluster` puts the node into a Kubernetes cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
import uuid
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from bettercompute.daemon.devices.ports import DeviceFailed, Modes, Ports, Process, Reading, Timing, Use, Xid
from bettercompute.daemon.devices.records import FileRecords
from bettercompute.daemon.devices.slices import slice_unit
from bettercompute.protocol import capabilities, gpu_faults, messages

__all__ = ["CAPABILITIES", "pretended_gpus", "pretended_ports", "pretended_room"]

CAPABILITIES: Final = (
    capabilities.BINDING_KUBERNETES,
    capabilities.CDI,
    capabilities.DEVICES_INSTANCES,
    capabilities.DEVICES_LIMITS,
)

_TIMING: Final = Timing(
    read_s=2.0, reset_s=2.0, turn_s=0.0, grace_s=0.25, retry_s=0.5, retry_s_max=2.0, health_s=2.0, start_s=0.0
)
_FAULTS: Final = (
    gpu_faults.GONE,
    gpu_faults.REMAP_FAILED,
    gpu_faults.UNCORRECTED,
    gpu_faults.FABRIC_DOWN,
    *sorted(gpu_faults.SLOW),
)
_POLL_S: Final = 0.2
# The simulated process on a GPU has this pid plus the GPU's index.
_FIRST_PID: Final = 4_000


def pretended_gpus(count: int, *, seed: str = "") -> list[messages.HostDevice]:
    """Return `count` simulated GPUs. Their UUIDs are derived from `seed`."""
    return [
        messages.HostDevice(
            device_id=f"0000:{0x10 + index:02x}:00.0",
            model="NVIDIA H100 80GB HBM3",
            uuid=f"GPU-{uuid.UUID(bytes=hashlib.sha256(f'{seed} {index}'.encode()).digest()[:16])}",
            memory_bytes=80 << 30,
        )
        for index in range(count)
    ]


def pretended_room() -> messages.HostRoom:
    """Return the capacity of a simulated node: 16 CPUs and 64 GiB, as a simulated host for instances has."""
    return messages.HostRoom(processors=[messages.NumaProcessors(numa_node=0, cpus="0-15")], memory_bytes=64 << 30)


def pretended_ports(folder: Path, *, count: int, node_id: str) -> Ports:
    """Return the host interfaces of a simulated node, which keeps all its state below `folder`."""
    return Ports(
        gpus=_Gpus(folder / "gpus", pretended_gpus(count, seed=node_id)),
        units=_Units(folder),
        records=FileRecords(folder / "records"),
        timing=_TIMING,
    )


class _Gpus:
    """Each GPU is a folder, in which files such as `process`, `hangs` and `remap-failed` say what goes wrong."""

    def __init__(self, folder: Path, devices: Sequence[messages.HostDevice]) -> None:
        self._folder = folder
        self._devices = devices

    async def look(self) -> Sequence[messages.HostDevice]:
        for device in self._devices:
            (self._folder / device.device_id).mkdir(parents=True, exist_ok=True)
        return self._devices

    async def use_of(self, device: messages.HostDevice) -> Use | None:
        folder = self._folder / device.device_id
        await self._hang_if_requested(device.device_id)
        index = next((index for index, gpu in enumerate(self._devices) if gpu.device_id == device.device_id), None)
        if index is None:
            return None
        # `signal` removes the file `process`, but not `stuck`.
        used = (folder / "process").exists() or (folder / "stuck").exists()
        return Use(processes=(Process(pid=index + _FIRST_PID, name="pretended"),) if used else ())

    async def signal(self, processes: Sequence[Process], *, force: bool) -> None:
        del force
        for process in processes:
            gpu = self._devices[process.pid - _FIRST_PID]
            (self._folder / gpu.device_id / "process").unlink(missing_ok=True)

    async def reset(self, devices: Sequence[messages.HostDevice]) -> None:
        if any((self._folder / device.device_id / "refuses-reset").exists() for device in devices):
            raise DeviceFailed("the reset failed: In use by another client")

    async def examine(self, addresses: Collection[str]) -> Mapping[str, Reading]:
        found = {}
        for device in (device for device in self._devices if device.device_id in addresses):
            await self._hang_if_requested(device.device_id)
            fault = next((name for name in _FAULTS if (self._folder / device.device_id / name).exists()), "")
            message = f"it simulates {fault}" if fault else ""
            found[device.device_id] = Reading(uuid=device.uuid, fault=fault, message=message)
        return found

    async def xids(self) -> Sequence[Xid]:
        """Log an Xid for each file such as `xid-79`, and remove the file."""
        found = []
        for path in sorted(self._folder.glob("*/xid-*")):
            if (number := path.name.removeprefix("xid-")).isdecimal():
                path.unlink(missing_ok=True)
                sequence = time.monotonic_ns() // 1000
                found.append(Xid(address=path.parent.name, number=int(number), text="simulated", sequence=sequence))
        return found

    async def configure(self, device: messages.HostDevice, modes: Modes) -> None:
        del device, modes  # a simulated GPU has no settings

    async def openers(self, devices: Sequence[messages.HostDevice]) -> Mapping[str, Sequence[Process]]:
        del devices
        return {}

    async def files_of(self, devices: Sequence[messages.HostDevice]) -> Sequence[str]:
        wanted = {device.device_id for device in devices}
        # 195 is the major number of NVIDIA's device files.
        return [f"/dev/char/195:{minor}" for minor, gpu in enumerate(self._devices) if gpu.device_id in wanted]

    async def _hang_if_requested(self, address: str) -> None:
        while (self._folder / address / "hangs").exists():  # noqa: ASYNC110 - a person removes the file
            await asyncio.sleep(_POLL_S)


class _Units:
    """A slice is its unit file in `slices/`, or a link to /dev/null once it is masked."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._slices = folder / "slices"

    async def describe(self) -> tuple[messages.HostRoom, Sequence[str]]:
        room = pretended_room()
        room.in_cluster = (self._folder / "in-cluster").exists()
        return room, CAPABILITIES

    async def stale_cdi(self, uuids: Collection[str]) -> Mapping[str, str]:
        del uuids
        return {}

    async def cluster(self) -> str:
        """Return the cluster's id. Other content in the file `in-cluster` simulates another cluster."""
        with contextlib.suppress(OSError):
            return hashlib.sha256((self._folder / "in-cluster").read_bytes()).hexdigest()
        return ""

    async def open_slice(self, name: str, limits: messages.ResourceLimits, files: Sequence[str] = ()) -> None:
        self._clear_unit_file(name).write_text(slice_unit(limits, files), encoding="ascii")

    async def close_slice(self, name: str) -> None:
        self._clear_unit_file(name).symlink_to("/dev/null")

    async def forget_slice(self, name: str) -> None:
        self._clear_unit_file(name)

    async def start_kubelet(self) -> None:
        await self.open_slice("kubepods.slice", messages.ResourceLimits())

    async def stop_kubelet(self) -> None:
        await self.close_slice("kubepods.slice")

    async def running(self, units: Sequence[str]) -> Sequence[str]:
        del units  # a simulated node has no services
        return ()

    async def stop(self, units: Sequence[str]) -> None:
        del units

    async def start(self, units: Sequence[str]) -> None:
        del units

    def _clear_unit_file(self, name: str) -> Path:
        """Remove a slice's unit file or mask, and return its path."""
        self._slices.mkdir(parents=True, exist_ok=True)
        (self._slices / name).unlink(missing_ok=True)
        return self._slices / name
