"""Which GPUs of a node have a fault. See docs/gpus/gpu-health.md.

Every fault takes its GPU out of service. Only one that is not `usable` is an outage, and stops the customer's bill.

A fault is lasting (until an admin clears it), transient (while the readings show it), or ends with the GPU's next reset
or the node's next boot. To condemn a GPU is to record a fault that readings alone do not end. A lasting fault is keyed
by the GPU's UUID, so it follows the GPU into another slot, and does not affect a replacement.

An address is a GPU's PCI address, and a card is a physical GPU, known by its UUID. An Xid is an error that NVIDIA's
driver writes to the kernel log, and an SXid is such an error of an NVSwitch. `Ports` are the interfaces to the host,
real or simulated, not network ports.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

import structlog

from bettercompute.daemon.device_settings import DevicesSettings, XidAction
from bettercompute.daemon.devices import xid_catalogue
from bettercompute.daemon.devices.driver import Driver
from bettercompute.daemon.devices.ports import Ports, Reading, Xid
from bettercompute.daemon.devices.slowness import SlowGpuDetector
from bettercompute.protocol import gpu_faults, limits, messages

__all__ = ["DOCUMENT", "Health", "address_of"]

_log = structlog.get_logger("bcd.devices")

DOCUMENT: Final = "health"

# These faults are normal for a while after a reset, and while a GPU is passed to a guest or taken back.
_FAULTS_WITH_GRACE: Final = frozenset({gpu_faults.FABRIC_DOWN, gpu_faults.NVLINK_DOWN, gpu_faults.NO_DRIVER})
# A GPU with one of these faults still works for its current customer, so the bill goes on.
_USABLE: Final = gpu_faults.SLOW | {
    gpu_faults.NEEDS_RESET,
    gpu_faults.UNCORRECTED,
    gpu_faults.MEMORY_WORN,
    gpu_faults.SWITCH_ERROR,
}
_ENDED_BY_RESET: Final = frozenset({gpu_faults.NEEDS_RESET, gpu_faults.NEEDS_RECOVERY})
# The key, instead of a PCI address, of a fault that all GPUs share.
_ALL_GPUS: Final = ""
_RESET_FIX: Final = "the reset at the end of its booking clears this; if it is free, run gpu.reset"
_TEST_FIX: Final = "run gpu.reset, then diag.dcgm"


def address_of(device: messages.HostDevice) -> str:
    """Return the address of a GPU, or for a MIG partition that of its parent GPU."""
    return device.parent_id or device.device_id


class Health:
    """The faults of a node's GPUs, by their addresses."""

    def __init__(
        self,
        ports: Ports,
        driver: Driver,
        *,
        now_ms: Callable[[], int] = lambda: 0,
        boot_id: str = "",
        booked: Callable[[], Collection[str]] = lambda: (),
        in_guests: Callable[[], Collection[str]] = lambda: (),
        changed: Callable[[], None] = lambda: None,
        settings: Callable[[], DevicesSettings] = DevicesSettings,
    ) -> None:
        """`booked` returns the GPUs that customers use without a VM, which therefore need NVIDIA's driver."""
        self._ports = ports
        self._driver = driver
        self._now_ms = now_ms
        self._boot_id = boot_id
        self._booked = booked
        self._in_guests = in_guests
        self._changed = changed
        self._settings = settings
        self._uuids: dict[str, str] = {}
        """By address: the UUID of the last card that was read there."""
        # Each way in which a fault ends has a table. A GPU can have one fault in each, and `fault_of` picks one.
        self._lasting: dict[str, messages.DeviceFault] = {}
        """By the card's UUID, or by address until that is known: faults that last until an admin clears them."""
        self._transient: dict[str, messages.DeviceFault] = {}
        """By address: faults that last while the readings show them."""
        self._until_reset: dict[str, messages.DeviceFault] = {}
        """By address: faults that last until the GPU's next reset."""
        self._until_boot: dict[str, messages.DeviceFault] = {}
        """Under the single key `_ALL_GPUS`: an NVSwitch's fault, which all GPUs have until the node's next boot."""
        self._cleared: dict[str, messages.DeviceFault] = {}
        """By address: faults that an admin has cleared. Each stays in effect until its GPU has been read again."""
        self._slowness = SlowGpuDetector(lasts_s=ports.timing.lasts_s)
        self._errors: dict[str, int] = {}
        """The last count of each GPU's uncorrected errors."""
        self._accepted_errors: dict[str, int] = {}
        """That count at the time when an admin cleared the GPU's fault. Only a higher count is a new fault."""
        self._contained: set[str] = set()
        """The GPUs for which the driver has logged a contained error since their last reset."""
        self._xid_sequence = -1
        """The kernel log's sequence number of the last Xid that was acted on, or added a GPU to `_contained`."""
        self._has_read_log = False
        self._grace_until_s: dict[str, float] = {}
        """The time until which each GPU gets no new fault from `_FAULTS_WITH_GRACE`."""
        self._unlinked_until_s: dict[str, float] = {}
        """The time until which each GPU may drop its NVLinks, because it is being reset or a guest has it."""
        self._highest_cleared_since_ms = 0
        self._stored_document = b""
        """The document that was last loaded or saved."""
        self._log_and_save_lock = asyncio.Lock()

    def load(self, document: bytes) -> None:
        """Load the state that `save` has stored."""
        try:
            values = json.loads(document or b"null")
            if values is not None:
                self._load(values)
        except ValueError, TypeError, KeyError, AttributeError, OverflowError:
            _log.warning("the stored faults of GPUs are damaged")
        self._stored_document = document

    def card_at(self, address: str) -> str:
        """Return the UUID of the last card that was read at an address, or the address if none was."""
        return self._uuids.get(address, address)

    def fault_of(self, address: str) -> messages.DeviceFault | None:
        """Return why a GPU is out of service. Of several faults, an outage is preferred."""
        found = (faults[key] for faults, key in self._tables_with_fault(address))
        return min(found, key=lambda fault: fault.usable, default=None) or self._cleared.get(address)

    def lasting_outage(self, address: str) -> messages.DeviceFault | None:
        """Return a GPU's lasting fault, if that stops the bill."""
        fault = self._lasting.get(self.card_at(address))
        return None if fault is None or fault.usable else fault

    def spare(self, addresses: Iterable[str], *, for_s: float) -> None:
        """Give GPUs a grace period of `for_s` to regain the driver and the fabric, unless they are already down."""
        until_s = asyncio.get_running_loop().time() + for_s
        already_down = {address for address, fault in self._transient.items() if not fault.usable}
        for address in addresses:
            self._unlinked_until_s[address] = until_s
            if address not in already_down:
                self._grace_until_s[address] = until_s

    async def check(self, addresses: Collection[str]) -> Mapping[str, Reading]:
        """Read these GPUs and the kernel's log, and return the readings. A GPU that is being reset is left out."""
        readings = await self._driver.examine(addresses)
        before = self._snapshot()
        # Note all readings before any is judged, because a GPU's slowness is judged against the other GPUs.
        for address, reading in readings.items():
            self._slowness.note(address, reading)
        for address, reading in readings.items():
            self._apply_reading(address, reading)
        await self._read_log()
        for address, reading in readings.items():
            # Count errors after reading the log, because only the log tells whether an error was contained.
            if reading.uuid:  # the GPU has answered
                self._apply_error_count(address, reading.errors)
            self._cleared.pop(address, None)
        if before != self._snapshot():
            self._changed()
        await self.save()
        return readings

    async def condemn(self, address: str, *, reason: str, message: str, action: XidAction = XidAction.OUTAGE) -> None:
        """Give a GPU a lasting fault, or with `RESET` one that lasts until its next reset.

        `reason` applies only to a lasting fault. With `RESET` the reason is always `NEEDS_RESET`, which says what ends
        the fault, and only `message` names the cause.
        """
        if action is XidAction.RESET:
            self._ask_for_reset(address, message)
        else:
            self._condemn(address, reason, message, usable=action is XidAction.INSPECT)
        self._changed()
        await self.save()

    async def note_reset(self, addresses: Iterable[str]) -> None:
        """End the faults that have waited for a reset of these GPUs."""
        await self._read_log()  # killing the last customer's programs may have logged more
        for address in addresses:
            self._forget_until_reset(address)
            if address in self._transient and self._transient[address].reason in _ENDED_BY_RESET:
                del self._transient[address]
        self._changed()
        await self.save()

    async def end_outage(self, address: str, *, since_ms: int) -> None:
        """Resume billing for a GPU that has run a program since its lasting fault, unless it shows a symptom.

        The fault stays and keeps the GPU out of service, but becomes `usable`.
        """
        fault = self.lasting_outage(address)
        if fault is not None and fault.since_ms == since_ms and not self._shows_symptom(address):
            _log.info("a GPU with a fault is in use again", device=address, reason=fault.reason)
            fault.usable = True
            self._changed()
            await self.save()

    def clear(self, cleared: Iterable[messages.ClearedFault]) -> set[str]:
        """Clear these faults, and return the addresses of their GPUs. The next check may find them again.

        If a fault was about a count of errors, NVLinks or PCIe lanes, the current count is accepted as normal.
        """
        found = set()
        for request in cleared:
            address = request.device_id
            for faults, key in self._tables_with_fault(address):
                if faults[key].since_ms == request.since_ms:
                    fault = self._cleared[address] = faults.pop(key)
                    _log.info("the fault of a GPU was cleared", device=address, reason=fault.reason)
                    self._slowness.accept(address, fault.reason)
                    if fault.reason in {gpu_faults.UNCORRECTED, gpu_faults.NEEDS_RESET}:
                        self._accepted_errors[address] = self._errors.get(address, 0)
                    found.add(address)
            self._highest_cleared_since_ms = max(self._highest_cleared_since_ms, request.since_ms)
        return found

    async def save(self) -> None:
        """Store the state that must outlive bcd. On a full disk the faults are still reported, and stored later."""
        async with self._log_and_save_lock:
            # The faults of replaced cards would pile up, so store only the newest.
            lasting = dict(list(self._lasting.items())[-2 * limits.MAX_DEVICES :])
            cards = self._uuids.values()
            values = {
                "uuids": self._uuids,
                "links": {card: count for card, count in self._slowness.links.items() if card in cards},
                "accepted": {card: counts for card, counts in self._slowness.accepted.items() if card in cards},
                "faults": _encode(lasting),
                # A key of its own, because 0.3.0 would drop all faults for a field that it does not know.
                "usable": [card for card, fault in lasting.items() if fault.usable],
                "boot_id": self._boot_id,
                "xid_sequence": self._xid_sequence,
                "until_reset": _encode(self._until_reset),
                "until_boot": _encode(self._until_boot),
                "errors": self._errors,
                "accepted_errors": self._accepted_errors,
            }
            document = json.dumps(values).encode()
            try:
                if document != self._stored_document:
                    await self._ports.records.write(DOCUMENT, document)
                    self._stored_document = document
            except OSError as error:
                _log.warning("the faults of GPUs cannot be stored", why=str(error))

    def _load(self, values: Mapping[str, Any]) -> None:
        """Load the stored values. A document of 0.3.0 lacks the keys that are read with a default."""
        self._uuids = {str(address): str(uuid) for address, uuid in values["uuids"].items()}
        self._slowness.links = _counts(values["links"])
        self._slowness.accepted = {str(card): _counts(counts) for card, counts in values.get("accepted", {}).items()}
        self._lasting = _decode(values["faults"], usable=values.get("usable", ()))
        if values["boot_id"] == self._boot_id:  # a boot resets every GPU
            self._xid_sequence = int(values["xid_sequence"])
            until_reset = values.get("until_reset", {})
            self._until_reset = _decode(until_reset, usable=until_reset)  # none of them is an outage
            self._until_boot = _decode(values.get("until_boot", {}), usable={_ALL_GPUS})
            self._errors = _counts(values.get("errors", {}))
            self._accepted_errors = _counts(values.get("accepted_errors", {}))

    def _tables_with_fault(self, address: str) -> list[tuple[dict[str, messages.DeviceFault], str]]:
        """Return the tables that have a fault of this GPU, each with its key there."""
        places = (
            (self._lasting, self.card_at(address)),
            (self._transient, address),
            (self._until_boot, _ALL_GPUS),
            (self._until_reset, address),
        )
        return [(faults, key) for faults, key in places if key in faults]

    def _shows_symptom(self, address: str) -> bool:
        """Return whether the last reading shows that a GPU does not work, or works slowly.

        `NEEDS_RESET` is the only transient fault that shows neither: the GPU runs at full speed, and only waits for the
        reset at the end of its booking.
        """
        return address in self._transient and self._transient[address].reason != gpu_faults.NEEDS_RESET

    def _snapshot(self) -> list[dict[str, messages.DeviceFault]]:
        tables = self._lasting, self._transient, self._until_reset, self._until_boot, self._cleared
        return [dict(faults) for faults in tables]

    def _apply_reading(self, address: str, reading: Reading) -> None:
        """Record the lasting faults that a reading shows, and set or end the GPU's transient fault."""
        now_s = asyncio.get_running_loop().time()
        slow = None
        if reading.uuid:  # the GPU has answered
            if address in self._lasting:  # keyed by address: the fault was found before the UUID was known
                self._lasting[reading.uuid] = self._lasting.pop(address)
            self._uuids[address] = reading.uuid
            unsettled = [other for other, until_s in self._unlinked_until_s.items() if now_s < until_s]
            slow = self._slowness.judge(address, now_s=now_s, ignored=self._settings().ignore_slow, unsettled=unsettled)
        is_lasting = reading.fault in gpu_faults.LASTING and not self._may_be_reset_by_guest(address, reading.fault)
        if is_lasting:
            self._condemn(address, reading.fault, reading.message)
        # `wear` says which of NVIDIA's limits on memory errors the GPU has exceeded.
        if reading.wear:
            self._condemn(address, gpu_faults.MEMORY_WORN, f"{reading.wear}: have the GPU replaced")
        if reading.fault and not is_lasting:
            reason, message = reading.fault, reading.message
        else:
            reason, message = self._derived_fault(reading, slow)
        self._set_transient(address, reason, message, now_s=now_s)

    def _derived_fault(self, reading: Reading, slow: tuple[str, str] | None) -> tuple[str, str]:
        """Return (reason, message) for a GPU whose `reading.fault` is not a transient fault. Both empty: none.

        A GPU has only one transient fault, so the first that applies wins.
        """
        recovery = xid_catalogue.action_of_recovery(reading.recovery, self._settings().xids)
        if recovery is XidAction.OUTAGE:
            return gpu_faults.NEEDS_RECOVERY, "the driver has given it up: run gpu.reset, or reboot the node"
        if slow is not None:
            return slow
        if reading.has_pending_repair:
            return gpu_faults.NEEDS_RESET, f"bad memory is not replaced yet: {_RESET_FIX}"
        if recovery is not XidAction.IGNORE:
            return gpu_faults.NEEDS_RESET, f"the driver asks for a reset: {_RESET_FIX}"
        return "", ""

    def _set_transient(self, address: str, reason: str, message: str, *, now_s: float) -> None:
        """Replace a GPU's transient fault, or end it if `reason` is empty. One that continues keeps its start time."""
        earlier = self._transient.pop(address, None)
        # Only a GPU that a customer uses without a VM needs NVIDIA's driver.
        if not reason or (reason == gpu_faults.NO_DRIVER and address not in self._booked()):
            return
        is_in_grace = reason in _FAULTS_WITH_GRACE and now_s < self._grace_until_s.get(address, 0)
        if earlier is not None and earlier.reason == reason:
            self._transient[address] = earlier
        elif not is_in_grace:
            self._transient[address] = self._new_fault(address, reason, message)

    def _may_be_reset_by_guest(self, address: str, reason: str) -> bool:
        """Return whether a GPU may be gone only because its guest resets it, which briefly takes it off the bus."""
        if reason != gpu_faults.GONE or address not in self._in_guests() or self.lasting_outage(address) is not None:
            return False
        earlier = self._transient.get(address)
        gone_ms = self._now_ms() - earlier.since_ms if earlier is not None and earlier.reason == reason else 0
        return gone_ms < 1_000 * self._ports.timing.lasts_s

    def _apply_error_count(self, address: str, count: int) -> None:
        """Act on a GPU's count of uncorrected memory errors. Those that the driver has contained need only a reset."""
        if count < self._errors.get(address, 0):  # the count has dropped, so the GPU was reset
            self._forget_until_reset(address)
        self._errors[address] = count
        if count <= self._accepted_errors.get(address, 0) or address in self._until_reset:
            return
        if address in self._contained:
            self._ask_for_reset(address, f"contained errors of its memory: {count}")
        else:
            self._condemn(address, gpu_faults.UNCORRECTED, f"uncorrected errors of its memory: {count}; {_TEST_FIX}")

    async def _read_log(self) -> None:
        async with self._log_and_save_lock:
            # After a restart of bcd, the first read returns the whole log again.
            xids = [xid for xid in await self._ports.gpus.xids() if xid.sequence > self._xid_sequence]
            last_contained = {xid.address: xid.sequence for xid in xids if xid.number == xid_catalogue.CONTAINED_ERROR}
            self._contained.update(last_contained)
            for xid in xids:
                if xid.is_of_switch:
                    self._apply_sxid(xid)
                else:
                    self._apply_xid(xid, is_contained=self._is_contained(xid, last_contained))
            self._xid_sequence = max([self._xid_sequence, *last_contained.values()])
            self._has_read_log = True

    def _is_contained(self, xid: Xid, last_contained: Mapping[str, int]) -> bool:
        """Return whether the driver has logged a contained error together with this Xid.

        `last_contained` has the sequence number of each GPU's last contained error in the same read. A read usually
        covers seconds. The first one may cover days, so there a contained error says nothing about later Xids.
        """
        sequence = last_contained.get(xid.address)
        return sequence is not None and (self._has_read_log or sequence > xid.sequence)

    def _apply_sxid(self, sxid: Xid) -> None:
        """Record a fatal NVSwitch error for all GPUs, because each GPU is wired to each switch.

        A GPU whose own link has failed also logs an Xid, which stops its bill.
        """
        if not xid_catalogue.is_fatal_for_switch(sxid) or sxid.sequence <= self._xid_sequence:
            return
        self._xid_sequence = sxid.sequence
        links_may_drop = asyncio.get_running_loop().time() < max(self._unlinked_until_s.values(), default=0)
        is_expected = links_may_drop and sxid.number == xid_catalogue.SWITCH_LINK_DOWN
        if not self._until_boot and not is_expected:  # only the first error of a boot is kept
            message = f"the NVSwitch {sxid.address} has logged SXid {sxid.number} ({sxid.text}): reboot the node"
            self._until_boot[_ALL_GPUS] = self._new_fault(_ALL_GPUS, gpu_faults.SWITCH_ERROR, message)

    def _apply_xid(self, xid: Xid, *, is_contained: bool) -> None:
        action = xid_catalogue.action_of(xid, self._settings().xids, is_contained=is_contained)
        if action is XidAction.IGNORE or xid.sequence <= self._xid_sequence:
            return
        self._xid_sequence = xid.sequence
        what = xid_catalogue.describe(xid)
        if action is XidAction.RESET:
            self._ask_for_reset(xid.address, what)
        else:
            self._condemn(xid.address, gpu_faults.XID, f"{what}: {_TEST_FIX}", usable=action is XidAction.INSPECT)

    def _ask_for_reset(self, address: str, what: str) -> None:
        if address not in self._until_reset:
            self._until_reset[address] = self._new_fault(address, gpu_faults.NEEDS_RESET, f"{what}: {_RESET_FIX}")

    def _forget_until_reset(self, address: str) -> None:
        self._until_reset.pop(address, None)
        self._errors.pop(address, None)
        self._accepted_errors.pop(address, None)
        self._contained.discard(address)

    def _condemn(self, address: str, reason: str, message: str, *, usable: bool = False) -> None:
        """Record a lasting fault. The first one stays, unless it left the GPU usable and the new one is an outage."""
        earlier = self._lasting.get(self.card_at(address))
        # A GPU replaces a bad row of its memory with a spare row, which is called remapping. If that has failed once,
        # every later reading says so. `end_outage` may have made the fault usable since, because the GPU runs programs
        # again. The same old failure must not then start a new outage.
        is_repeated = earlier is not None and earlier.reason == reason == gpu_faults.REMAP_FAILED
        is_outage = not (usable or reason in _USABLE or is_repeated)
        if earlier is None or (earlier.usable and is_outage):
            self._lasting[self.card_at(address)] = self._new_fault(address, reason, message, usable=usable)

    def _new_fault(self, address: str, reason: str, message: str, *, usable: bool = False) -> messages.DeviceFault:
        _log.warning("a GPU has a fault", device=address, reason=reason, why=message)
        # `since_ms` identifies a fault when an admin clears it. So it must differ from that of every cleared fault and
        # of this GPU's other faults.
        if address == _ALL_GPUS:
            others = [fault for faults in self._snapshot() for fault in faults.values()]
        else:
            others = [faults[key] for faults, key in self._tables_with_fault(address)]
        highest_used_ms = max([self._highest_cleared_since_ms, *(fault.since_ms for fault in others)])
        return messages.DeviceFault(
            reason=reason,
            message=message[: 2 * limits.MAX_NAME_CHARS],
            since_ms=max(self._now_ms(), highest_used_ms + 1),
            usable=usable or reason in _USABLE,
        )


def _encode(faults: Mapping[str, messages.DeviceFault]) -> dict[str, dict[str, object]]:
    return {
        key: {"reason": fault.reason, "message": fault.message, "since_ms": fault.since_ms}
        for key, fault in faults.items()
    }


def _decode(stored: Mapping[str, Any], *, usable: Collection[str]) -> dict[str, messages.DeviceFault]:
    return {str(key): messages.DeviceFault(**fields, usable=key in usable) for key, fields in stored.items()}


def _counts(stored: Mapping[str, Any]) -> dict[str, int]:
    return {str(key): int(count) for key, count in stored.items()}
