"""Keep the node's list of GPUs, their health and the warnings about its setup up to date.

To look is to scan for GPUs and update the list. To check is to read their health. A device has a `uuid` only while
NVIDIA's driver has it. An allocation holds the GPUs of one booking or, if `record.guest` is true, of one VM. Its
`held` are their device ids. An address is a PCI address. `host.ports` are the interfaces to the operating system.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from bettercompute.daemon.devices import lending, rules
from bettercompute.daemon.devices.allocation import Host
from bettercompute.daemon.devices.health import address_of
from bettercompute.daemon.devices.ports import DeviceFailed, Reading
from bettercompute.daemon.devices.setup import RESET_BLOCKED
from bettercompute.daemon.devices.sold import BookedGpuTracker
from bettercompute.daemon.tasks import wait_for_event
from bettercompute.protocol import gpu_faults, limits, messages

__all__ = ["Watch"]

_log = structlog.get_logger("bcd.devices")

# The names of two stored documents: the list of devices, and the heartbeat of `note_alive`.
_LISTED: Final = "listed-devices"
_ALIVE: Final = "alive"
# The interval of `find_blockers`. It is long, because the search reads the open files of every process.
_BLOCKERS_S: Final = 600.0
_NAMED_MAX: Final = 3


class Watch:
    """Polls the GPUs. It is the only writer of `Host.devices`."""

    def __init__(self, host: Host, *, boot_id: str, cleared: Callable[[], Iterable[messages.ClearedFault]]) -> None:
        self.look_failure = ""
        """Why the last scan has failed. Empty: it has succeeded."""
        self.stale_cdi: Mapping[str, str] = {}
        """The devices for which the CDI (Container Device Interface) file is outdated: the reason, by UUID."""
        self.dcgm_setting = ""
        """The setting that DCGM's last diagnostic run has rejected, if any."""
        self._host = host
        self._boot_id = boot_id
        self._cleared = cleared
        self._booked_gpus = BookedGpuTracker(host)
        self._mig_parts_by_address: dict[str, frozenset[str]] = {}
        self._blockers_message = ""
        self._blockers_due_s = 0.0
        self._stored_list = b""
        self._is_look_due = False
        self._check_due, self._looking = asyncio.Event(), asyncio.Lock()

    def load(self, documents: dict[str, bytes]) -> int:
        """Load the stored device list and heartbeat, and remove both from `documents`.

        After a reboot, return when the machine was last known to run. Otherwise return 0.
        """
        self._stored_list = documents.pop(_LISTED, b"")
        try:
            self._host.devices = {
                device.device_id: device for device in messages.HostRoom.FromString(self._stored_list).devices
            }
        except DecodeError:
            _log.warning("the stored list of devices is damaged")
        boot_id, _, at_ms = documents.pop(_ALIVE, b"").decode(errors="replace").rpartition(" ")
        has_rebooted = boot_id != self._boot_id
        if has_rebooted and at_ms.isascii() and at_ms.isdigit():
            self._booked_gpus.last_boot_ended_ms = int(at_ms)
        return self._booked_gpus.last_boot_ended_ms

    async def note_alive(self) -> None:
        """Store the boot id and the current time, from which the downtime is counted after a reboot."""
        await self._host.ports.records.write(_ALIVE, f"{self._boot_id} {self._host.now_ms()}".encode())

    def look_soon(self) -> None:
        """List the GPUs again."""
        self._is_look_due = True
        self._check_due.set()

    def check_soon(self) -> None:
        """Check the GPUs' health without waiting for the next round."""
        self._check_due.set()

    def remarks(self) -> list[messages.HostLack]:
        """Return the problems that a provider should fix before a customer meets them."""
        found = list(self._host.room.lacks)  # the host's missing requirements
        if self._blockers_message:
            found.append(messages.HostLack(reason=RESET_BLOCKED, message=self._blockers_message))
        if self.stale_cdi:
            found.append(messages.HostLack(reason="stale-cdi", message=min(self.stale_cdi.values())))
        if self.dcgm_setting:
            message = f"change the setting that DCGM objects to, and run diag.dcgm again: {self.dcgm_setting}"
            found.append(messages.HostLack(reason="dcgm-setting", message=message[: limits.MAX_SENTENCE_CHARS]))
        return found

    async def run(self) -> None:
        """Check the GPUs regularly, until cancelled."""
        while True:
            await wait_for_event(self._check_due, timeout_s=self._host.ports.timing.health_s)
            await self.check()

    async def check(self) -> None:
        """Check the GPUs once, and log any error."""
        try:
            await self._check()
        except Exception as error:  # noqa: BLE001 - it is tried again
            _log.warning("the health of the GPUs is not up to date", why=repr(error))

    async def look(self, *, given_up: Collection[str] = ()) -> None:
        """List the GPUs. One that has vanished stays in the list with its fault.

        `given_up` has the addresses whose faults an admin has just cleared. If such a GPU is gone, it is dropped.
        """
        host = self._host
        async with self._looking:
            try:
                await self._scan_and_store(given_up)
            except Exception as error:  # noqa: BLE001 - it is tried again
                failure = str(error) or type(error).__name__
            else:
                failure = ""
        if failure != self.look_failure:
            self.look_failure = failure
            host.changed()
            if failure:
                _log.warning("the list of GPUs is not up to date", why=failure)

    async def check_cdi(self) -> None:
        """Compare the CDI specification with the devices."""
        found = await self._host.ports.units.stale_cdi(
            [device.uuid for device in self._host.devices.values() if device.uuid]
        )
        if found != self.stale_cdi:
            self.stale_cdi = found
            self._host.changed()

    async def find_blockers(self) -> None:
        """Find the programs that have a free GPU open and are not stopped for a reset, and so would block it."""
        host = self._host
        found: dict[int, str] = {}
        healthy_whole_gpus = (
            device
            for key, device in host.devices.items()
            if device.uuid and not (device.parent_id or host.fault_of(key))
        )
        free = [device for device in healthy_whole_gpus if host.holder_of(device.device_id) is None]
        with contextlib.suppress(DeviceFailed):
            to_reset = free if host.cleaner.settings().reset else []
            for processes in (await host.cleaner.blockers(to_reset)).values():
                found |= {process.pid: process.service or process.name for process in processes}
        named = ", ".join(f"{pid} ({name})" for pid, name in sorted(found.items())[:_NAMED_MAX])
        fix = "end it, or run it as a systemd unit and name that in `[devices] stop_for_reset`"
        blockers = f"pid {named} has a free GPU open, so no booking of it could end: {fix}" if named else ""
        # While there is a warning, search more often, so that it ends soon after the fix.
        self._blockers_due_s = asyncio.get_running_loop().time() + (_BLOCKERS_S / 10 if blockers else _BLOCKERS_S)
        sentence = blockers[: limits.MAX_SENTENCE_CHARS]
        if sentence != self._blockers_message:
            self._blockers_message = sentence
            host.changed()

    async def _scan_and_store(self, given_up: Collection[str]) -> None:
        host = self._host
        seen = await host.driver.look()
        listed = host.addresses(host.devices)
        new = set(map(address_of, seen)) - listed
        without_driver = listed - {address_of(device) for device in seen if device.uuid}
        # Read their health before the list changes: a free GPU that has vanished stays listed only if it has a fault.
        await host.health.check(new | without_driver.difference(given_up))
        held = {key for allocation in host.allocations.values() for key in allocation.held}
        devices = rules.offered(seen, before=host.devices, held=held, remembered=self._to_remember(given_up))
        if devices != host.devices:
            host.devices = devices
            host.changed()
        document = messages.HostRoom(devices=devices.values()).SerializeToString(deterministic=True)
        if document != self._stored_list:
            await host.ports.records.write(_LISTED, document)
            self._stored_list = document

    def _to_remember(self, given_up: Collection[str]) -> set[str]:
        """Return the devices that stay listed while NVIDIA's driver does not see them: the booked and the faulty."""
        host = self._host
        bookings = (allocation for allocation in host.allocations.values() if not allocation.record.guest)
        booked = {key for booking in bookings for key in booking.held}
        faulty = {
            key
            for key, device in host.devices.items()
            if host.health.fault_of(address_of(device)) and address_of(device) not in given_up
        }
        return booked | faulty

    async def _check(self) -> None:
        """Apply cleared faults, read the health, record outages, and then scan again if the list may be outdated."""
        host = self._host
        cleared = host.health.clear(self._cleared())
        if cleared:
            await self.look(given_up=cleared)
        # A GPU that a VM may have had gets a grace period to return to the driver and the NVLink fabric.
        for allocation in lending.with_guests(host):
            host.health.spare(allocation.record.held, for_s=host.ports.timing.fabric_s)
        readings = await host.health.check(host.addresses(host.devices))
        if cleared:
            host.wake()  # allocations that failed on a fault retry now
        await self._booked_gpus.check(readings)
        self._note_mig_parts(readings)
        with contextlib.suppress(OSError):  # it is tried again
            await self._record_outages()
        await host.cleaner.resume()  # restores the monitors and persistence mode after a reset or a VM
        is_readable = all(
            reading.fault not in {gpu_faults.NVML_HANGS, gpu_faults.NVML_FAILED} for reading in readings.values()
        )
        # A GPU has another UUID than the list says if it has returned to the driver, or was replaced.
        has_new_uuid = any(
            (reading := readings.get(key)) is not None and reading.uuid not in {"", device.uuid}
            for key, device in host.devices.items()
        )
        if self._is_look_due or has_new_uuid or (self.look_failure and is_readable):
            self._is_look_due = False
            self._blockers_due_s = 0.0  # search for blockers after the scan
            await self.look()
            await self.check_cdi()
        if asyncio.get_running_loop().time() >= self._blockers_due_s:
            await self.find_blockers()

    def _note_mig_parts(self, readings: Mapping[str, Reading]) -> None:
        """List the GPUs again when MIG parts have come or gone, so that none is sold that does not exist."""
        for address, reading in readings.items():
            if reading.parts is not None:
                if address in self._mig_parts_by_address and reading.parts != self._mig_parts_by_address[address]:
                    self._is_look_due = True
                self._mig_parts_by_address[address] = reading.parts

    async def _record_outages(self) -> None:
        host = self._host
        for allocation in host.bookings():
            await allocation.count_outages()
        if host.bookings():
            await self.note_alive()
