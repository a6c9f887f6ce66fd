"""The services that keep GPUs open. They are stopped for a reset, and while a guest takes GPUs from the driver.

A monitor is such a service, for example DCGM. A companion is one of the driver's own daemons.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import Final

import structlog

from bettercompute.daemon.device_settings import DevicesSettings
from bettercompute.daemon.devices.ports import DeviceFailed, Ports, Process

__all__ = ["FABRIC_MANAGER", "PAUSED", "Monitors", "is_companion"]

_log = structlog.get_logger("bcd.devices")

PAUSED: Final = "paused-units"
"""The name of the stored document that lists the stopped units."""
FABRIC_MANAGER: Final = "nvidia-fabricmanager.service"
PERSISTENCE_DAEMON: Final = "nvidia-persistenced.service"

# Exporters come first, because they fail if DCGM stops before them.
_KNOWN_MONITORS: Final = (
    "dcgm-exporter.service",
    "nvidia-dcgm-exporter.service",
    "snap.dcgm.dcgm-exporter.service",
    "nvidia-dcgm.service",
    "snap.dcgm.nv-hostengine.service",
    "nvsm.service",
    "gpud.service",
)
# The process names of nvidia-persistenced and nv-fabricmanager, which the kernel cuts to 15 characters.
_COMPANIONS: Final = frozenset({"nvidia-persiste", "nv-fabricmanage"})


def is_companion(process: Process) -> bool:
    """Return whether a process is one of the driver's own daemons, which let go of a GPU for its reset."""
    return process.name in _COMPANIONS


class Monitors:
    """Stops and restarts GPU monitors. It records each unit first, so that it restarts even if bcd was killed."""

    def __init__(self, ports: Ports, *, settings: Callable[[], DevicesSettings]) -> None:
        self.paused: list[str] = []
        """The units that must be started again. When bcd starts, part.py loads them from the document `PAUSED`."""
        self.must_rest: Callable[[str], bool] = lambda _: False
        """Returns whether a guest needs a unit to stay stopped. part.py sets it to `lending.must_rest`."""
        self._ports = ports
        self._settings = settings
        self._resets = 0
        """The number of `stopped` blocks in progress."""
        self._pausing = asyncio.Lock()

    def would_block(self, process: Process) -> bool:
        """Return whether a process that has a GPU open would block a reset: it is no monitor or companion."""
        # The configuration may name a unit with or without its suffix.
        spellings = {process.service, process.service.removesuffix(".service")}
        return not is_companion(process) and spellings.isdisjoint(self._monitor_units())

    async def are_running(self) -> bool:
        """Return whether a reset would stop any monitor."""
        return bool(await self._ports.units.running(self._monitor_units()))

    async def stop(self, *others: str) -> None:
        """Stop the running monitors and the units in `others`, until `resume`."""
        async with self._pausing:
            if running := await self._ports.units.running([*self._monitor_units(), *others]):
                self.paused = sorted({*self.paused, *running})
                await self._store(self.paused)
                await self._ports.units.stop(running)

    @contextlib.asynccontextmanager
    async def stopped(self) -> AsyncIterator[None]:
        """Keep the monitors stopped within the block."""
        self._resets += 1
        try:
            await self.stop()
            yield
        finally:
            self._resets -= 1
            await self.resume()

    async def resume(self) -> None:
        """Start the units that this or an earlier bcd has stopped, unless a reset or a guest needs them stopped."""
        async with self._pausing:
            due = [name for name in self.paused if not self.must_rest(name)]
            # A monitor would block a reset in progress. Fabric Manager does not, and without it the GPUs behind
            # NVSwitches cannot be reset one by one. It is in `paused` if it was stopped for a guest.
            if self._resets:
                due = [name for name in due if name == FABRIC_MANAGER]
            if not due:
                return
            still_paused = [name for name in self.paused if name not in due]
            try:
                await self._ports.units.start(due)
                await self._store(still_paused)
            except (DeviceFailed, OSError) as error:
                _log.warning("units that were stopped for a reset do not start", units=due, why=str(error))
            else:
                self.paused = still_paused

    def _monitor_units(self) -> Sequence[str]:
        return list(dict.fromkeys([*self._settings().stop_for_reset, *_KNOWN_MONITORS]))

    async def _store(self, names: Collection[str]) -> None:
        await self._ports.records.write(PAUSED, "\n".join(names).encode())
