"""Clean GPUs: kill their processes, reset them, restore their settings, and verify the result.

See docs/gpus/gpu-nodes.md, "Cleaning".

A refusal is a failed reset, which is remembered so that it is not retried in vain. Monitors are services such as DCGM
that keep GPUs open and must stop for a reset. *Modes* are a GPU's settings, such as ECC and MIG. The *fabric* is the
NVLink network between GPUs. A device with a `parent_id` is a MIG part, which is not reset.

A *slice* is a systemd slice. `ports` are the interfaces to the host, not network ports. A whole GPU's device id is its
PCI address.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from bettercompute.daemon.device_settings import DevicesSettings
from bettercompute.daemon.devices.driver import Driver, run_with_expiring_lock
from bettercompute.daemon.devices.health import Health, address_of
from bettercompute.daemon.devices.monitors import PAUSED, Monitors, is_companion
from bettercompute.daemon.devices.persistence import PersistenceModeSwitch
from bettercompute.daemon.devices.ports import (
    ECC,
    MIG,
    PERSISTENCE,
    DeviceFailed,
    DriverHangs,
    Modes,
    Ports,
    Process,
    Reading,
    ResetRequired,
    Use,
)
from bettercompute.daemon.handlers import ResetScope
from bettercompute.daemon.tasks import run_all
from bettercompute.protocol import gpu_faults, messages

__all__ = ["PAUSED", "Cleaner", "Neighbours", "require_unused"]

_log = structlog.get_logger("bcd.devices")

# Customers start programs through these services, so their processes do not count as the provider's.
_LOGIN_SERVICES: Final = frozenset(f"{name}.service" for name in ("ssh", "sshd", "bcd", "cron", "crond", "atd"))
# After this many failed resets in a row, retries are suspended.
_REFUSALS_MAX: Final = 2
_REFUSAL_TTL_S: Final = 3_600.0
# How often a GPU is read during one `Timing.grace_s`.
_POLLS: Final = 5
_PROCESSES_NAMED_MAX: Final = 3

OutcomeCallback = Callable[[messages.HostDevice, str], Awaitable[None]]
"""Takes a device and why it is not clean, or an empty text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Neighbours:
    """The devices and slices of the node's live bookings. Their processes are never killed."""

    devices: Sequence[messages.HostDevice]
    slices: Collection[str]


def require_unused(use: Use | None) -> None:
    """Raise `DeviceFailed` with the processes that use a device."""
    if use is None or not use.processes:
        return
    named = ", ".join(
        f"{process.pid} ({process.name or 'name unknown'})" for process in use.processes[:_PROCESSES_NAMED_MAX]
    )
    count = len(use.processes)
    more = f" and {count - _PROCESSES_NAMED_MAX} more" if count > _PROCESSES_NAMED_MAX else ""
    raise DeviceFailed(f"pid {named}{more} still {'uses' if count == 1 else 'use'} it")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Refusal:
    message: str
    had_blockers: bool
    """A program had the GPU open, or may have had."""
    count: int
    at_s: float


class Cleaner:
    """Cleans the devices of all allocations of a node."""

    def __init__(
        self, ports: Ports, driver: Driver, *, settings: Callable[[], DevicesSettings], health: Health | None = None
    ) -> None:
        self.health = health or Health(ports, driver)
        self.monitors = Monitors(ports, settings=settings)
        self.persistence = PersistenceModeSwitch(ports.records, driver)
        self.settings = settings
        self._ports = ports
        self._driver = driver
        self._refusals: dict[str, _Refusal] = {}
        self._reset_lock = asyncio.Lock()
        driver.on_recovery = self.forget_refusals  # a hung driver call may have blocked the resets

    async def clean(
        self,
        devices: Sequence[messages.HostDevice],
        *,
        neighbours: Callable[[], Neighbours] | None,
        outcome: OutcomeCallback,
        modes: Mapping[str, Modes] | None = None,
        had_machine: bool = False,
    ) -> None:
        """Make one attempt, and report each device's outcome when it is known. Without `neighbours`, kill nothing.

        `modes` are the settings to restore. A GPU that is not in `modes` keeps its current settings.
        `had_machine` means that the customer had the whole machine, and may have left processes outside the slice.
        """
        # Check the health first, because a reset erases the error counters.
        readings = await self.health.check(set(map(address_of, devices)))
        wanted_modes = {
            address: {**current, **(modes or {}).get(address, {})}
            for address, current in self.modes_of(readings).items()
        }
        # For each device: its `Use` after the kills, None if the driver does not have it, or an exception.
        uses = await asyncio.gather(
            *(self._kill_users(device, neighbours) for device in devices), return_exceptions=True
        )
        to_reset = []
        for device, use in zip(devices, uses, strict=True):
            if isinstance(use, ResetRequired) and self.settings().reset and not device.parent_id:
                to_reset.append(device)  # its processes are unknown, but the driver refuses the reset if it has any
            elif isinstance(use, DeviceFailed):
                await outcome(device, use.message)
            elif isinstance(use, BaseException):
                raise use
            # There is nothing to reset for a MIG part, or for a GPU that the driver does not have.
            elif use is None or device.parent_id:
                await outcome(device, "")
            elif self.settings().reset:
                to_reset.append(device)
            else:  # resets are switched off in bcd's configuration
                problem = await _problem_of(self._restore_modes(device, wanted_modes.get(device.device_id, {})))
                await outcome(device, problem)
        if had_machine:
            with contextlib.suppress(DeviceFailed):  # if a process is left, the reset fails and reports that
                await self._kill_openers(to_reset)
        await self._reset_unless_refused(to_reset, wanted_modes, outcome)

    def modes_of(self, readings: Mapping[str, Reading]) -> dict[str, Modes]:
        """Return the settings of GPUs, without bcd's temporary changes."""
        return {
            address: self.persistence.modes_after_restore(address, reading.modes)
            for address, reading in readings.items()
        }

    async def resume(self) -> None:
        """Restore the monitors and persistence mode after a reset or a VM, even if an earlier bcd stopped them."""
        await self.monitors.resume()
        await self.persistence.restore()

    def forget_refusals(self) -> None:
        """Try every reset again."""
        self._refusals.clear()

    async def blockers(self, devices: Sequence[messages.HostDevice]) -> Mapping[str, list[Process]]:
        """Return, by device id, the processes for which the driver would refuse a reset."""
        found = await self._driver.openers(devices) if devices else {}
        return {key: list(filter(self.monitors.would_block, processes)) for key, processes in found.items()}

    async def set_persistence(self, device: messages.HostDevice, modes: Modes, *, on: bool) -> None:
        """Turn persistence mode off, or on again if `modes` have it. While it is on, the GPU counts as in use."""
        if not on:
            await self.persistence.turn_off(device.device_id, modes)
        elif modes.get(PERSISTENCE):
            await self.persistence.turn_on([device.device_id])

    @contextlib.asynccontextmanager
    async def ready_for_reset(self, devices: Sequence[messages.HostDevice]) -> AsyncIterator[ResetScope]:
        """Stop the monitors, so that another part of bcd can reset GPUs.

        The caller wraps each reset in the yielded context manager, which takes the UUIDs of the GPUs.
        """
        modes = self.modes_of(await self.health.check([device.device_id for device in devices]))

        @contextlib.asynccontextmanager
        async def scope(uuids: Collection[str]) -> AsyncIterator[None]:
            scoped_modes = {
                device.device_id: modes.get(device.device_id, {}) for device in devices if device.uuid in uuids
            }
            async with self.persistence.off(scoped_modes), self._driver.resetting():
                try:
                    yield
                finally:
                    # Give the GPUs time to rejoin the fabric before their absence counts as a fault.
                    self.health.spare(scoped_modes, for_s=self._ports.timing.fabric_s)

        async with self.monitors.stopped():
            yield scope
        self.forget_refusals()

    async def _kill_users(self, device: messages.HostDevice, neighbours: Callable[[], Neighbours] | None) -> Use | None:
        """Stop a device's processes with SIGTERM, then SIGKILL. Raises `DeviceFailed` if any is left."""
        use = await self._driver.use_of(device)
        for force in (False, True):
            if neighbours is None or use is None:
                break
            to_kill = await self._killable_processes(use, neighbours())
            if not to_kill:
                break
            _log.info("ending processes on a GPU", device=device.device_id, pids=[opener.pid for opener in to_kill])
            await self._ports.gpus.signal(to_kill, force=force)
            for _ in range(_POLLS):
                await asyncio.sleep(self._ports.timing.grace_s / _POLLS)
                use = await self._driver.use_of(device)
                if use is None or not use.processes:
                    break
        require_unused(use)
        return use

    async def _killable_processes(self, use: Use, neighbours: Neighbours) -> list[Process]:
        """Return the processes that no live booking needs. An MPS server, for one, serves several devices."""
        found = {opener.pid: opener for opener in use.processes if opener.slices.isdisjoint(neighbours.slices)}
        for device in neighbours.devices:
            with contextlib.suppress(DeviceFailed):  # a device that hangs serves nobody
                if found and (neighbour_use := await self._driver.use_of(device)) is not None:
                    for process in neighbour_use.processes:
                        found.pop(process.pid, None)
        return list(found.values())

    async def _kill_openers(self, devices: Sequence[messages.HostDevice]) -> None:
        """Kill the processes, such as nvtop, that still have a GPU open after a customer had the whole machine.

        NVML does not list such processes.
        """
        for force in (False, True):
            found = await self._driver.openers(devices) if devices else {}
            to_kill = {
                opener.pid: opener
                for processes in found.values()
                for opener in processes
                if not _belongs_to_provider(opener)
            }
            if not to_kill:
                return
            _log.info("ending processes that have a GPU open", pids=sorted(to_kill))
            await self._ports.gpus.signal(list(to_kill.values()), force=force)
            grace_s = self._ports.timing.grace_s
            await asyncio.sleep(grace_s / _POLLS if force else grace_s)  # a process needs little time after SIGKILL

    async def _reset_unless_refused(
        self, devices: Sequence[messages.HostDevice], wanted_modes: Mapping[str, Modes], outcome: OutcomeCallback
    ) -> None:
        """Reset the GPUs, but do not stop the monitors for a reset that would only be refused again."""
        refusals = {gpu.device_id: refusal for gpu in devices if (refusal := await self._active_refusal(gpu))}
        if refusals and await self.monitors.are_running():  # report the old refusals again, and reset only the others
            for device in devices:
                if device.device_id in refusals:
                    await outcome(device, refusals[device.device_id].message)
            devices = [device for device in devices if device.device_id not in refusals]
        async with contextlib.AsyncExitStack() as stack:
            problem = ""
            # A GPU with a refusal gets here only if no monitor seemed to run. Do not stop the monitors for its sake:
            # one that seemed stopped may be just starting.
            if any(device.device_id not in refusals for device in devices):
                problem = await _problem_of(stack.enter_async_context(self.monitors.stopped()))
            if problem:
                for device in devices:
                    await self._record_refusal(device, problem)
                    await outcome(device, problem)
            elif devices:
                await self._reset(devices, wanted_modes, outcome)

    async def _active_refusal(self, device: messages.HostDevice) -> _Refusal | None:
        """Return the last refusal of a reset, if a retry would be refused too.

        The programs that block a reset come and go, so a change of their pids is no reason to retry. The refusal
        ends when no such program is left, or after `_REFUSAL_TTL_S`.
        """
        last = self._refusals.get(device.device_id)
        if last is None or last.count < _REFUSALS_MAX:
            return None
        is_over = last.at_s + _REFUSAL_TTL_S <= asyncio.get_running_loop().time()
        if is_over:
            return None
        blockers_are_gone = last.had_blockers and not await self._may_be_blocked(device)
        return None if blockers_are_gone else last

    async def _record_refusal(self, device: messages.HostDevice, message: str) -> None:
        last = self._refusals.get(device.device_id)
        self._refusals[device.device_id] = _Refusal(
            message=message,
            had_blockers=await self._may_be_blocked(device),
            count=1 if last is None else last.count + 1,
            at_s=asyncio.get_running_loop().time(),
        )

    async def _may_be_blocked(self, device: messages.HostDevice) -> bool:
        try:
            return bool((await self.blockers([device])).get(device.device_id))
        except DeviceFailed:
            return True

    async def _reset(
        self, devices: Sequence[messages.HostDevice], wanted_modes: Mapping[str, Modes], outcome: OutcomeCallback
    ) -> None:
        """Reset each GPU alone, so that a hung one blocks no other, and then reset the refused ones together.

        Many machines refuse to reset only one of the GPUs that NVLink connects.
        """
        refused: list[tuple[messages.HostDevice, str]] = []

        async def finish_attempt(device: messages.HostDevice, problem: str) -> None:
            modes = wanted_modes.get(device.device_id, {})
            if not problem:
                await self.health.note_reset([device.device_id])
                problem = await _problem_of(self._restore_modes(device, modes, was_reset=True))
            if problem:
                await self._record_refusal(device, problem)
            else:
                self._refusals.pop(device.device_id, None)
            # End the grace period of the reset, so that the check reports any fault.
            self.health.spare([device.device_id], for_s=0)
            await self.health.check([device.device_id])
            await outcome(device, problem)

        async def reset_alone(device: messages.HostDevice) -> None:
            try:
                await self._reset_in_turn([device], wanted_modes)
            except DriverHangs as failure:
                # No reading shows whether its memory was erased, so the next attempt resets it again.
                await finish_attempt(device, failure.message)
            except DeviceFailed as failure:
                refused.append((device, failure.message))
            else:
                await finish_attempt(device, "")

        await run_all(*map(reset_alone, devices))
        joint_reset_succeeded = False
        if len(refused) > 1:
            joint_problem = await _problem_of(self._reset_in_turn([gpu for gpu, _ in refused], wanted_modes))
            joint_reset_succeeded = not joint_problem
        for device, problem in refused:
            await finish_attempt(device, "" if joint_reset_succeeded else problem)

    async def _reset_in_turn(
        self, devices: Sequence[messages.HostDevice], wanted_modes: Mapping[str, Modes], *, pending: Modes | None = None
    ) -> None:
        """Turn persistence mode off, reset the GPUs, and turn the mode on again.

        Resets run one after another, because each GPU without persistence mode slows the driver. The lock expires
        after `turn_s`, and then the next reset may begin.

        `pending` are settings that take effect with the reset.
        """
        timing = self._ports.timing
        modes = {gpu.device_id: wanted_modes.get(gpu.device_id, {}) for gpu in devices}

        async def reset() -> None:
            async with self.persistence.off(modes):
                if pending:
                    for device in devices:
                        await self._driver.configure(device, pending)
                # While a GPU resets and rejoins the fabric, its absence is no fault.
                self.health.spare(modes, for_s=timing.reset_s + timing.fabric_s)
                await self._driver.reset(devices)

        await run_with_expiring_lock(self._reset_lock, reset, turn_s=timing.turn_s)

    async def _restore_modes(
        self, device: messages.HostDevice, wanted_modes: Modes, *, was_reset: bool = False
    ) -> None:
        """Restore a GPU's settings, wait until it has joined the fabric, and verify the result."""
        reading = await self._read(device)
        differing = _differing_modes(reading, wanted_modes)
        if pending := {name: value for name, value in differing.items() if name in {ECC, MIG}}:
            # ECC and MIG changes need a second reset. The first one has removed the MIG parts, which block a change of
            # mode.
            if was_reset:
                await self._reset_in_turn([device], {device.device_id: wanted_modes}, pending=pending)
            else:
                await self._driver.configure(device, pending)
            reading = await self._read(device)
        if differing := _differing_modes(reading, wanted_modes):
            await self._driver.configure(device, differing)
            reading = await self._read(device)
        timing, loop = self._ports.timing, asyncio.get_running_loop()
        # A GPU that already has a fault is out of service anyway, so do not wait for it to join the fabric.
        until_s = loop.time() + (0 if self.health.fault_of(device.device_id) else timing.fabric_s)
        while reading.fault == gpu_faults.FABRIC_DOWN and loop.time() < until_s:
            await asyncio.sleep(timing.grace_s / _POLLS)
            reading = await self._read(device)
        # Tolerate a failure to restore persistence mode: it only slows the start of the next customer's programs.
        if unrestored := sorted(_differing_modes(reading, wanted_modes).keys() - {PERSISTENCE}):
            fix = "set it with nvidia-smi, and reboot the node if that asks for it"
            raise DeviceFailed(f"its {' and '.join(unrestored)} cannot be put back as before the booking: {fix}")
        if (use := await self._driver.use_of(device)) is None:
            raise DeviceFailed("it does not answer after the reset: check the kernel log")
        require_unused(use)

    async def _read(self, device: messages.HostDevice) -> Reading:
        reading = (await self._driver.examine([device.device_id])).get(device.device_id, Reading())
        if not reading.uuid:
            raise DeviceFailed(f"it does not answer: {reading.message or 'it is being reset'}")
        return reading


def _differing_modes(reading: Reading, wanted_modes: Modes) -> dict[str, int]:
    """Return the wanted settings that the GPU does not have. One that it does not report counts as equal."""
    return {name: value for name, value in wanted_modes.items() if reading.modes.get(name, value) != value}


def _belongs_to_provider(process: Process) -> bool:
    """Return whether a process is one of the driver's own daemons, or a system service that no customer uses."""
    return is_companion(process) or ("system.slice" in process.slices and process.service not in _LOGIN_SERVICES)


async def _problem_of(step: Awaitable[object]) -> str:
    """Run a step, and return the message of its failure. Empty: it has succeeded."""
    try:
        await step
    except DeviceFailed as failure:
        return failure.message
    return ""
