"""Turn persistence mode off for a reset or a guest, and make sure that it is turned on again.

NVIDIA's persistence mode keeps a GPU initialized. While it is on, the GPU counts as in use, and cannot be reset or
passed to a guest. While it is off, every call to the driver must first initialize that GPU.

A GPU's `Modes` are all of its NVML settings by name. Persistence mode is one of them, where 1 is on and 0 is off.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import Final

import structlog

from bettercompute.daemon.devices.driver import Driver
from bettercompute.daemon.devices.ports import PERSISTENCE, DeviceFailed, DriverHangs, Modes, Records
from bettercompute.protocol import messages

__all__: list[str] = []

_log = structlog.get_logger("bcd.devices")

TURNED_OFF_DOCUMENT: Final = "persistence-off"
"""The name of the stored document that lists the GPUs whose mode must be turned on again."""
SLOW_START: Final = "slow-start"


class PersistenceModeSwitch:
    """Switches the persistence mode of GPUs.

    It saves a GPU's PCI address to disk before disabling the mode, so that the mode is restored even if bcd is killed.
    """

    def __init__(self, records: Records, driver: Driver) -> None:
        self.turned_off: set[str] = set()
        """The addresses of the GPUs whose mode must be turned on again."""
        self.must_wait: Callable[[str], bool] = lambda _: False
        """Returns whether a GPU's mode cannot be restored at present: the GPU is a guest's, is gone, or hangs."""
        self._records = records
        self._driver = driver
        self._open_off_blocks = Counter[str]()
        """For each GPU, the number of `off` blocks in progress."""
        self._changing = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._storing = asyncio.Lock()

    def modes_after_restore(self, address: str, modes: Modes) -> Modes:
        """Return a GPU's settings as they will be once its mode has been restored."""
        return {**modes, PERSISTENCE: 1} if address in self.turned_off else modes

    def remarks(self) -> list[messages.HostLack]:
        """Return a warning if the driver is slow, and the provider has left the mode off."""
        # The GPUs in `turned_off` do not count, because bcd itself has turned their mode off.
        if not self._driver.is_slow or self._driver.without_persistence() <= self.turned_off:
            return []
        message = (
            "every program waits for the GPUs to start, because persistence mode is off: run `nvidia-smi -pm 1`, and "
            "have nvidia-persistenced.service turn it on at boot"
        )
        return [messages.HostLack(reason=SLOW_START, message=message)]

    async def turn_off(self, address: str, modes: Modes) -> None:
        """Turn the mode off until `restore`, if `modes` have it on. Raises `DriverHangs` and `OSError`."""
        if PERSISTENCE not in modes:
            return
        async with self._changing[address]:
            if modes[PERSISTENCE]:
                await self._store(address, is_off=True)
            try:
                await self._driver.configure(messages.HostDevice(device_id=address), {PERSISTENCE: 0})
            except DriverHangs:
                raise
            except DeviceFailed as failure:  # not fatal: some drivers release the GPU even with the mode on
                _log.warning("persistence mode cannot be turned off", device=address, why=failure.message)

    @contextlib.asynccontextmanager
    async def off(self, modes: Mapping[str, Modes]) -> AsyncIterator[None]:
        """Keep the mode of these GPUs off within the block. After a cancellation, only `restore` turns it on."""
        is_cancelled = False
        self._open_off_blocks.update(modes.keys())
        try:
            for address, gpu_modes in modes.items():
                await self.turn_off(address, gpu_modes)
            yield
        except asyncio.CancelledError:
            is_cancelled = True  # bcd may be stopping, and must not wait for the driver
            raise
        finally:
            self._open_off_blocks.subtract(modes.keys())
            if not is_cancelled:
                await self.turn_on(modes)

    async def restore(self) -> None:
        """Turn the mode on for each GPU in `turned_off` that is reachable, also if an earlier bcd turned it off."""
        for address in sorted(self.turned_off):
            if not self.must_wait(address):
                await self.turn_on([address])

    async def turn_on(self, addresses: Iterable[str]) -> None:
        """Restore the mode of these GPUs, unless they are being reset. `restore` retries failures."""
        for address in addresses:
            if address not in self.turned_off or self._open_off_blocks[address] or self._changing[address].locked():
                continue
            async with self._changing[address]:
                try:
                    await self._driver.configure(messages.HostDevice(device_id=address), {PERSISTENCE: 1})
                    await self._store(address, is_off=False)
                except (DeviceFailed, OSError) as error:
                    _log.warning("persistence mode is not restored yet", device=address, why=str(error))

    async def _store(self, address: str, *, is_off: bool) -> None:
        async with self._storing:
            addresses = self.turned_off | {address} if is_off else self.turned_off - {address}
            if addresses != self.turned_off:
                await self._records.write(TURNED_OFF_DOCUMENT, "\n".join(sorted(addresses)).encode())
                self.turned_off = addresses
