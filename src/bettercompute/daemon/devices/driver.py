"""Calls to the GPU driver: serialized and time-limited, so that a hung call does not block later ones for ever."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from bettercompute.daemon.devices.ports import PERSISTENCE, DriverHangs, Gpus, Modes, Process, Reading, Timing, Use
from bettercompute.daemon.tasks import cancel_all, run_all
from bettercompute.protocol import gpu_faults, messages

__all__ = ["Driver"]

# Each call has keys, normally device ids. While it hangs, new calls that share a key with it fail at once.
# These two keys stand for listing all GPUs, and for reading the health of several GPUs in one call.
_LIST_KEY: Final = ""
_HEALTH_KEY: Final = "health"
# What a call does, as `DriverHangs` words it.
_RESET: Final = "the reset"
_CHANGE: Final = "a change of its settings"
# How many GPUs the first call may have to initialize, before any is known.
_ASSUMED_GPUS: Final = 8

_T = TypeVar("_T")


class _Call(NamedTuple):
    keys: set[str]
    what: str


async def run_with_expiring_lock(
    turn: asyncio.Lock, work: Callable[[], Coroutine[None, None, _T]], *, turn_s: float
) -> _T:
    """Run `work` under a lock. After `turn_s` the lock is released, and the work overlaps the next holder's."""
    tasks: list[asyncio.Task[_T]] = []
    try:
        async with turn:
            tasks.append(asyncio.create_task(work(), name="turn at the GPUs"))
            await asyncio.wait(tasks, timeout=turn_s)
        return await tasks[0]
    finally:
        await cancel_all(*tasks)


class Driver:
    """Serializes the calls to the GPU driver, and limits their time.

    A call that hangs in the kernel cannot be cancelled. It is abandoned, and its device gets no further call.
    A GPU's `address` is its device id, and a *turn* is one hold of the lock that serializes the calls.
    The driver initializes every GPU without persistence mode on each call, so the time limit grows with their number.
    """

    def __init__(self, gpus: Gpus, timing: Timing) -> None:
        self.is_slow = False
        """Whether the last reading took more than half of `Timing.read_s`."""
        self.on_recovery: Callable[[], None] = lambda: None
        """Called when a call that hung has ended."""
        self._gpus = gpus
        self._timing = timing
        self._lock = asyncio.Lock()
        self._calls: dict[asyncio.Task[Any], _Call] = {}
        """The unfinished calls."""
        self._hung: set[asyncio.Task[Any]] = set()
        self._unresponsive: set[str] = set()
        """The GPUs whose last reading hung."""
        self._persistence: dict[str, int | None] = {}
        """The persistence mode of each GPU. None: it is not known."""

    def without_persistence(self) -> set[str]:
        """Return the GPUs whose persistence mode is known to be off."""
        return {address for address, mode in self._persistence.items() if mode == 0}

    async def look(self) -> Sequence[messages.HostDevice]:
        """Return the host's devices."""
        return await self._call(self._look, {_LIST_KEY}, what="NVML", timeout_s=self._timing.read_s)

    async def use_of(self, device: messages.HostDevice) -> Use | None:
        """Return the processes that use a device. None: the driver does not have it."""
        return await self._call(
            lambda: self._gpus.use_of(device), {device.device_id}, what="NVML", timeout_s=self._timing.read_s
        )

    async def reset(self, devices: Sequence[messages.HostDevice]) -> None:
        """Reset GPUs together."""
        keys = {device.device_id for device in devices}
        await self._call(lambda: self._gpus.reset(devices), keys, what=_RESET, timeout_s=self._timing.reset_s)

    @contextlib.asynccontextmanager
    async def resetting(self) -> AsyncIterator[None]:
        """Keep every other call from the driver, while another part of bcd resets GPUs."""
        async with self._lock:
            yield

    async def configure(self, device: messages.HostDevice, modes: Modes) -> None:
        """Change settings of a whole GPU. If the call hangs, read the GPU to see whether they have changed."""
        address = device.device_id
        if _Call({address}, _CHANGE) in self._calls.values():
            raise DriverHangs(_CHANGE)  # an unfinished change of this GPU could take effect after this one
        if PERSISTENCE in modes:
            self._persistence[address] = None  # unknown, and it stays so if the call fails
        try:
            await self._call(
                lambda: self._gpus.configure(device, modes), {address}, what=_CHANGE, timeout_s=self._timing.read_s
            )
        except DriverHangs:
            reading = (await self.examine([address])).get(address, Reading())
            has_taken_effect = modes.items() <= reading.modes.items()
            if not has_taken_effect:
                raise
        if PERSISTENCE in modes:
            self._persistence[address] = modes[PERSISTENCE]

    async def files_of(self, devices: Sequence[messages.HostDevice]) -> Sequence[str]:
        """Return the files that belong to these devices alone."""
        keys = {device.device_id for device in devices}
        return await self._call(lambda: self._gpus.files_of(devices), keys, what="NVML", timeout_s=self._timing.read_s)

    async def openers(self, devices: Sequence[messages.HostDevice]) -> Mapping[str, Sequence[Process]]:
        """Return, by device id, the processes that have its file open."""
        keys = {device.device_id for device in devices}
        return await self._call(lambda: self._gpus.openers(devices), keys, what="NVML", timeout_s=self._timing.read_s)

    async def examine(self, addresses: Collection[str]) -> dict[str, Reading]:
        """Return a reading of each GPU that is not being reset.

        One call reads all GPUs that answered last time. If it hangs, each GPU is read alone to find the hung one.
        """
        found: dict[str, Reading] = {}
        self._note_gpus(addresses)

        async def read(group: Collection[str], keys: set[str]) -> None:
            task = self._start(lambda: self._examine(group), keys, what="NVML")
            found.update(await self._wait_for_result(task, timeout_s=self._timing.read_s))

        async def read_alone(address: str) -> None:
            try:
                await read([address], {address})
                self._unresponsive.discard(address)
            except DriverHangs as failure:
                self._unresponsive.add(address)
                found[address] = Reading(fault=gpu_faults.NVML_HANGS, message=failure.message)

        async def read_all() -> None:
            under_way = (call for task, call in self._calls.items() if task not in self._hung)
            being_reset = {address for call in under_way if call.what == _RESET for address in call.keys}
            wanted = set(addresses) - being_reset
            together = sorted(wanted - self._unresponsive)
            if len(together) > 1:
                with contextlib.suppress(DriverHangs):
                    await read(together, {_HEALTH_KEY})
            # `sleep(0)` keeps the list of tasks from being empty.
            await run_all(asyncio.sleep(0), *map(read_alone, sorted(wanted - found.keys())))

        await run_with_expiring_lock(self._lock, read_all, turn_s=self._turn_s())
        return found

    async def close(self) -> None:
        """Cancel the calls, and wait a little for their programs to end."""
        for task in self._calls:
            task.cancel()
        if self._calls:
            await asyncio.wait(self._calls, timeout=self._timing.grace_s)

    async def _look(self) -> Sequence[messages.HostDevice]:
        devices = await self._gpus.look()
        self._note_gpus([device.parent_id or device.device_id for device in devices])
        return devices

    def _note_gpus(self, addresses: Collection[str]) -> None:
        """Add the GPUs that are new, with an unknown persistence mode."""
        self._persistence = dict.fromkeys(addresses) | self._persistence

    async def _examine(self, addresses: Collection[str]) -> Mapping[str, Reading]:
        """Read GPUs. Even a reading that is too late for its caller shows how much time the next call needs."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        readings = await self._gpus.examine(addresses)
        self.is_slow = loop.time() - began_s > self._timing.read_s / 2
        self._persistence |= {address: reading.modes.get(PERSISTENCE) for address, reading in readings.items()}
        return readings

    def _startup_allowance_s(self) -> float:
        """Return the time that a call may need to initialize the GPUs whose persistence mode is off or unknown."""
        modes = self._persistence.values()
        gpus_to_initialize = sum(mode in {0, None} for mode in modes) if modes else _ASSUMED_GPUS
        return self._timing.start_s * gpus_to_initialize

    def _turn_s(self) -> float:
        return max(self._timing.turn_s, self._startup_allowance_s())

    async def _call(
        self, work: Callable[[], Coroutine[None, None, _T]], keys: set[str], *, what: str, timeout_s: float
    ) -> _T:
        async def call() -> _T:
            return await self._wait_for_result(self._start(work, keys, what=what), timeout_s=timeout_s)

        return await run_with_expiring_lock(self._lock, call, turn_s=self._turn_s())

    def _start(self, work: Callable[[], Coroutine[None, None, _T]], keys: set[str], *, what: str) -> asyncio.Task[_T]:
        """Start a call as a task. Raises `DriverHangs` if a hung call has one of its keys."""
        for earlier in self._hung:
            if not keys.isdisjoint(self._calls[earlier].keys):
                raise DriverHangs(self._calls[earlier].what)
        task = asyncio.create_task(work(), name="GPU driver")
        self._calls[task] = _Call(keys, what)
        task.add_done_callback(self._on_call_done)
        return task

    async def _wait_for_result(self, task: asyncio.Task[_T], *, timeout_s: float) -> _T:
        await asyncio.wait({task}, timeout=timeout_s)
        extension_s = 0.0
        # Extend the limit for GPU initialization. A reset has nvidia-smi's limit, which already allows for that.
        while not task.done() and self._calls[task].what != _RESET:
            allowance_s = self._startup_allowance_s()  # it may have grown during the last wait
            if allowance_s <= extension_s:
                break
            await asyncio.wait({task}, timeout=allowance_s - extension_s)
            extension_s = allowance_s
        if not task.done():
            self._hung.add(task)
            raise DriverHangs(self._calls[task].what)
        return task.result()

    def _on_call_done(self, task: asyncio.Task[Any]) -> None:
        del self._calls[task]
        if task in self._hung:
            self._hung.remove(task)
            self.on_recovery()
        if not task.cancelled():
            task.exception()  # mark it as retrieved: nothing awaits a hung call
