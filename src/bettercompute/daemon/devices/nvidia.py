"""The GPUs of this machine, through NVML and nvidia-smi.

A part is a MIG device: one partition of a GPU. Its `parent_id` is that GPU's PCI address, and a whole GPU has none.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from bettercompute.daemon.blocking import BlockingCalls
from bettercompute.daemon.commands.process_groups import start_ticks
from bettercompute.daemon.devices import readings
from bettercompute.daemon.devices.kernel_log import KernelLog
from bettercompute.daemon.devices.monitors import is_companion
from bettercompute.daemon.devices.ports import (
    DeviceFailed,
    DriverHangs,
    Modes,
    Process,
    Reading,
    ResetRequired,
    Use,
    Xid,
)
from bettercompute.daemon.handlers import HandlerFailed, ProgramRunner
from bettercompute.daemon.handlers._nvml import NeedsReset, describe_processes, open_nvml, processes_of, program_name
from bettercompute.daemon.handlers.gpu_reset import run_reset
from bettercompute.daemon.instances import passthrough
from bettercompute.daemon.inventory import gpus
from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.gpu_holders import DRM_CURE, device_files, holds_drm
from bettercompute.daemon.inventory.host import NO_DRIVER, HostRoot
from bettercompute.daemon.inventory.open_files import open_files
from bettercompute.daemon.inventory.places import PCI
from bettercompute.errors import Unavailable
from bettercompute.protocol import limits, messages
from bettercompute.text.quoting import printable

__all__ = ["NvidiaGpus", "devices_of"]

_PROC: Final = Path("/proc")
_MAJOR: Final = 195  # of /dev/nvidiaN
_MAJOR_MINOR: Final = re.compile(r"[0-9]+:[0-9]+")
_COMPUTE_PROCESSES: Final = "nvmlDeviceGetComputeRunningProcesses"

_T = TypeVar("_T")


def devices_of(inventory: messages.GpusInventory) -> list[messages.HostDevice]:
    """Return the devices that can be assigned to customers. Only those that NVML sees have a UUID."""
    found = []
    for gpu in filter(lambda gpu: gpu.pci_address, inventory.gpus):
        numa_node = gpu.numa_node if gpu.HasField("numa_node") else None
        if gpu.mig:
            found += [
                messages.HostDevice(
                    device_id=part.uuid,
                    uuid=part.uuid,
                    model=part.name.rpartition("MIG ")[2],  # as in `NVIDIA H100 80GB HBM3 MIG 1g.10gb`
                    parent_id=gpu.pci_address,
                    memory_bytes=part.memory_bytes,
                    numa_node=numa_node,
                )
                for part in gpu.mig_devices
                if part.uuid
            ]
        else:
            found.append(
                messages.HostDevice(
                    device_id=gpu.pci_address,
                    uuid=gpu.uuid if gpu.vendor == "nvidia" else "",
                    model=(gpu.name or gpu.vendor)[: limits.MAX_NAME_CHARS],
                    memory_bytes=gpu.memory_bytes,
                    numa_node=numa_node,
                )
            )
    return found


class NvidiaGpus:
    """Implements `ports.Gpus` for real GPUs. It opens NVML for each read: an open NVML blocks reset and passthrough."""

    def __init__(self, root: Callable[[], HostRoot], *, run_program: ProgramRunner, path: str) -> None:
        """`path` is where nvidia-smi is looked for."""
        self._root = root
        self._run_program = run_program
        self._path = path
        # A separate thread pool, so that hung GPUs do not use up the threads of commands. Each device has two calls at
        # most.
        self._threads = BlockingCalls(2 * limits.MAX_DEVICES)
        self._log = KernelLog()

    async def look(self) -> Sequence[messages.HostDevice]:
        """Return the devices."""
        return await self._in_thread(self._look)

    async def use_of(self, device: messages.HostDevice) -> Use | None:
        """Return the processes that use a device. None: NVIDIA's driver does not have it, or the part is gone."""
        return await self._in_thread(partial(self._use_of, device))

    async def signal(self, processes: Sequence[Process], *, force: bool) -> None:
        """Signal the processes, unless their pids were reused. Never signal init or this daemon."""
        for process in processes:
            if process.pid > 1 and process.pid != os.getpid():
                await self._in_thread(partial(self._signal, process, signal.SIGKILL if force else signal.SIGTERM))

    async def reset(self, devices: Sequence[messages.HostDevice]) -> None:
        """Reset GPUs by their PCI addresses."""
        try:
            done, message = await run_reset(
                self._run_program, [device.device_id for device in devices], path=self._path
            )
        except HandlerFailed as failure:
            raise DeviceFailed(failure.message) from None
        if done:
            return
        if done is None:  # nvidia-smi timed out
            raise DriverHangs("the reset")
        fix = "if NVLink ties it to other GPUs, or its model has no reset, set `[devices] reset = false`"
        openers = (await self.openers(devices)).values()
        # A companion is one of the driver's own daemons, which release a GPU for its reset.
        if pids := {process.pid for processes in openers for process in processes if not is_companion(process)}:
            fix = f"pid {describe_processes(pids)} has it open: end it, or name its unit in `[devices] stop_for_reset`"
        elif await self._in_thread(lambda: holds_drm(self._root())):
            fix = DRM_CURE
        raise DeviceFailed(f"the reset failed; {printable(fix)}; nvidia-smi: {printable(message)}")

    async def examine(self, addresses: Collection[str]) -> Mapping[str, Reading]:
        """Return a reading of each of these GPUs."""
        return await self._in_thread(lambda: readings.examine(self._root(), addresses))

    async def xids(self) -> Sequence[Xid]:
        """Return what the driver has logged since the last call."""
        return await self._in_thread(lambda: self._log.read(self._root().folder / "dev/kmsg"))

    async def configure(self, device: messages.HostDevice, modes: Modes) -> None:
        """Change settings of a whole GPU."""
        await self._in_thread(lambda: readings.configure(self._root(), device.device_id, modes))

    async def openers(self, devices: Sequence[messages.HostDevice]) -> Mapping[str, Sequence[Process]]:
        """Return, by device id, the processes that have its file open. Even an idle one prevents a reset."""
        return await self._in_thread(partial(self._openers, devices))

    async def files_of(self, devices: Sequence[messages.HostDevice]) -> Sequence[str]:
        """Return the device files as /dev/char/MAJOR:MINOR, because their usual names are missing early in a boot."""
        return await self._in_thread(partial(self._files_of, devices))

    async def _in_thread(self, work: Callable[[], _T]) -> _T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)
        except Unavailable:
            raise DriverHangs("NVML") from None

    def _look(self) -> list[messages.HostDevice]:
        root = self._root()
        nvlink_groups: dict[str, str] = {}
        # Without persistence mode, opening NVML a second time would initialize every GPU again.
        inventory = gpus.collect(root, while_open=lambda nvml, found: nvlink_groups.update(_nvlink_groups(nvml, found)))
        for failure in inventory.unreadable:
            if failure.what == gpus.NVML and not failure.reason.startswith(NO_DRIVER):
                raise DeviceFailed(f"NVML: {failure.reason}")
        devices = [gpu for gpu in devices_of(inventory) if gpu.parent_id or gpus.is_sellable(root, gpu.device_id)]
        for device in devices:
            if not device.parent_id:
                # Only NVML gives a UUID. AMD's driver names the board, which differs by maker, so prefer our own name.
                if not device.uuid:
                    device.model = gpus.known_name(Findings(root), device.device_id) or device.model
                device.nvlink_group = nvlink_groups.get(device.device_id, "")
                device.iommu_group, problem = passthrough.isolation_of(root, device.device_id)
                device.no_passthrough = problem[: limits.MAX_NAME_CHARS]
        return devices

    def _use_of(self, device: messages.HostDevice) -> Use | None:
        root, address = self._root(), device.parent_id or device.device_id
        try:
            with open_nvml(root.calls.nvml) as nvml:
                # A search by UUID would also touch the other GPUs, of which one may hang.
                handle = nvml.nvmlDeviceGetHandleByPciBusId(address)
                has_mig = _has_mig_enabled(nvml, handle)
                if device.parent_id:
                    # The GPU's own handle would list the processes of all its parts.
                    handle = readings.mig_handles_of(nvml, handle).get(device.device_id) if has_mig else None
                if handle is None:
                    return None
                listed = processes_of(nvml, handle)
        except NeedsReset as failure:
            raise ResetRequired(failure.message) from None
        except HandlerFailed as failure:
            if root.link_name(f"{PCI}/{address}/driver") != "nvidia":  # for example, vfio-pci has it for a VM
                return None
            raise DeviceFailed(failure.message) from None
        if _COMPUTE_PROCESSES in listed.missing:
            raise DeviceFailed("NVML cannot list its processes: upgrade NVIDIA's driver")
        pids = sorted(listed.memory_bytes.keys())
        return Use(processes=tuple(map(_process, pids)), divided=has_mig and not device.parent_id)

    def _openers(self, devices: Sequence[messages.HostDevice]) -> dict[str, list[Process]]:
        root = self._root()
        device_id_by_file: dict[str, str] = {}
        with contextlib.suppress(HandlerFailed), open_nvml(root.calls.nvml) as nvml:
            for device in devices:
                with contextlib.suppress(nvml.NVMLError):  # the driver does not have it
                    minor = nvml.nvmlDeviceGetMinorNumber(nvml.nvmlDeviceGetHandleByPciBusId(device.device_id))
                    for file in device_files(root, device.device_id, minor=minor):
                        device_id_by_file[str(root.folder / file)] = device.device_id
        found: dict[str, list[Process]] = {}
        opened = {(pid, device_id_by_file[target]) for pid, target in open_files(HostRoot.live(), device_id_by_file)}
        for pid, device_id in sorted(opened):
            found.setdefault(device_id, []).append(_process(pid))
        return found

    def _files_of(self, devices: Sequence[messages.HostDevice]) -> list[str]:
        root = self._root()
        found: set[str] = set()
        sysfs = Findings(root)
        try:
            with open_nvml(root.calls.nvml) as nvml:
                for device in devices:
                    address = device.parent_id or device.device_id
                    handle = nvml.nvmlDeviceGetHandleByPciBusId(address)
                    minor = nvml.nvmlDeviceGetMinorNumber(handle)
                    found.add(f"/dev/char/{_MAJOR}:{minor}")
                    if device.parent_id:
                        part = readings.mig_handles_of(nvml, handle).get(device.device_id)
                        found.update(_mig_access_files(sysfs, nvml, part, minor))
                    else:
                        found.update(_drm_files(sysfs, address))
        except HandlerFailed as failure:
            raise DeviceFailed(failure.message) from None
        return sorted(found)

    def _signal(self, process: Process, number: int) -> None:
        # NVML may list a pid long after its process has ended, or one of another pid namespace. So signal the local
        # process with this pid only if it has one of the driver's files open.
        prefixes = tuple(str(self._root().folder / name) for name in ("dev/nvidia", "dev/dri/"))
        with contextlib.suppress(OSError):
            files = (_PROC / str(process.pid) / "fd").iterdir()
            has_gpu_open = any(_target(file).startswith(prefixes) for file in files)
            if has_gpu_open and start_ticks(process.pid) == process.started_ticks:
                os.kill(process.pid, number)


def _has_mig_enabled(nvml: Any, handle: Any) -> bool:
    modes = readings.if_supported(nvml, nvml.nvmlDeviceGetMigMode, handle)  # (current, pending)
    return modes is not None and bool(modes[0] == nvml.NVML_DEVICE_MIG_ENABLE)


def _nvlink_groups(nvml: Any, inventory: messages.GpusInventory) -> dict[str, str]:
    """Map each GPU with direct NVLinks to other GPUs to the lowest PCI address among itself and those peers.

    Links to NVSwitches are left out, because the switches connect all GPUs.
    """
    found: dict[str, str] = {}
    addresses = [gpu.pci_address for gpu in inventory.gpus if gpu.nvlinks]
    for address in addresses:
        with contextlib.suppress(nvml.NVMLError):
            handle = nvml.nvmlDeviceGetHandleByPciBusId(address)
            ends = (nvml.nvmlDeviceGetNvLinkRemotePciInfo(handle, link) for link in readings.links_up(nvml, handle))
            if peers := {gpus.kernel_address(end.busId) for end in ends if end.busId}.intersection(addresses):
                found[address] = min(address, *peers)
    return found


def _mig_access_files(files: Findings, nvml: Any, part: Any, minor: int) -> list[str]:
    """Return the two device files that give access to a MIG part, or the whole device class if they are unknown."""
    major = re.search(r"^ *([0-9]+) nvidia-caps$", files.optional("proc/devices"), re.MULTILINE)
    minors = dict(re.findall(r"(\S+) ([0-9]+)", files.optional("proc/driver/nvidia-caps/mig-minors")))
    if part is None or major is None or not minors:
        return ["char-nvidia-caps"]
    # A part is a compute instance (ci) within a GPU instance (gi), and each of the two has an access file.
    instance = f"gpu{minor}/gi{nvml.nvmlDeviceGetGpuInstanceId(part)}"
    capability_paths = (f"{instance}/access", f"{instance}/ci{nvml.nvmlDeviceGetComputeInstanceId(part)}/access")
    return [f"/dev/char/{major[1]}:{minors[name]}" for name in capability_paths if name in minors]


def _drm_files(sysfs: Findings, address: str) -> list[str]:
    """Return the device files of a whole GPU's DRM nodes, as /dev/char/MAJOR:MINOR."""
    folder = f"{PCI}/{address}/drm"
    found = (sysfs.optional(f"{folder}/{name}/dev") for name in sysfs.entries(folder, expected=False))
    return [f"/dev/char/{numbers}" for numbers in found if _MAJOR_MINOR.fullmatch(numbers)]


def _process(pid: int) -> Process:
    try:
        cgroups = (_PROC / str(pid) / "cgroup").read_text(errors="replace").replace("\n", "/").split("/")
    except OSError:
        cgroups = []
    return Process(
        pid=pid,
        name=printable(program_name(pid)),
        started_ticks=start_ticks(pid) or 0,
        slices=frozenset(name for name in cgroups if name.endswith(".slice")),
        service=next((name for name in cgroups if name.endswith(".service") and "system.slice" in cgroups), ""),
    )


def _target(link: Path) -> str:
    try:
        return str(link.readlink())
    except OSError:
        return ""
