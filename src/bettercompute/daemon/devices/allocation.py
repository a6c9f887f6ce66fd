"""The lifecycle of a GPU allocation on a node: check and hand over its devices, then reclaim and clean them.

An allocation is the set of GPUs of one booking or one VM. Its assignment (`entry`) is the desired state from the node's
spec. It holds a device from the handover until the device is clean, and no other allocation gets the device meanwhile.
A booking with a `binding`, such as Kubernetes, has the whole machine. To lend a GPU is to pass it to a VM.

In `record`, `guest` means that the allocation is a VM's rather than a booking's, and `held` lists its devices. A
booking's processes run in its own systemd *slice*. `entry.deleted` means that the allocation must end.
`entry.handed_over` means that the customer was using the devices before the node got the assignment.
`record.gone_ms` is when the cleanup finished, or 0. `record.files` are the device files that the slice may open; if it
is empty, the slice may open all.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import structlog

from bettercompute.daemon.devices import rules
from bettercompute.daemon.devices.cleaning import Cleaner, Neighbours, require_unused
from bettercompute.daemon.devices.driver import Driver
from bettercompute.daemon.devices.health import Health, address_of
from bettercompute.daemon.devices.ports import DeviceFailed, DriverHangs, Modes, Ports
from bettercompute.daemon.devices.rules import Outage, Record
from bettercompute.daemon.tasks import wait_for_event
from bettercompute.protocol import messages
from bettercompute.protocol.assignments import KUBERNETES, OTHER_CLUSTER, slice_of
from bettercompute.world import Clock

__all__ = ["CLUSTER_OWNER", "Allocation", "Host"]

_log = structlog.get_logger("bcd.devices")

CLUSTER_OWNER: Final = "cluster-owner"
"""The document that names the node's cluster, and the customer for whom the kubelet has last run in it."""


@dataclass(slots=True, kw_only=True)
class Host:
    """What the allocations of a node share."""

    ports: Ports
    """The interfaces to the operating system, such as systemd units and stored records."""
    driver: Driver
    cleaner: Cleaner
    clock: Clock
    look: Callable[[], Awaitable[None]]
    """Brings `devices` up to date."""
    changed: Callable[[], None]
    """Signals that the state which the node reports has changed."""
    note_alive: Callable[[], Awaitable[None]] | None = None
    """Stores the current time as a heartbeat. After a reboot, the downtime is counted from the last one."""
    room: messages.HostRoom = field(default_factory=messages.HostRoom)
    """The host's capacity and missing requirements, as the node reports them."""
    claims: Sequence[str] = ()
    """The capabilities that this host offers, such as enforcing resource limits."""
    devices: dict[str, messages.HostDevice] = field(default_factory=dict)
    not_clean: dict[str, str] = field(default_factory=dict)
    """For each device that is not clean, the reason."""
    allocations: dict[str, Allocation] = field(default_factory=dict)
    guests_up: Callable[[], Mapping[str, bool] | None] = dict
    """Returns the allocation ids of VMs that may be running, each with whether it is starting. None: not known."""
    now_ms: Callable[[], int] = int
    """The control plane's time, in which handovers and outages are recorded."""
    cluster_owner: tuple[str, str] | None = None
    """The content of `CLUSTER_OWNER`: (Kubernetes cluster, customer)."""
    missing_parts: Mapping[str, messages.DeviceFault] = field(default_factory=dict)
    """The booked MIG parts that are gone."""

    @property
    def health(self) -> Health:
        """The faults of the devices."""
        return self.cleaner.health

    def addresses(self, device_ids: Iterable[str]) -> set[str]:
        """Return the whole GPUs that these devices are, or are parts of."""
        return {address_of(self.device(device_id)) for device_id in device_ids}

    def fault_of(self, device_id: str) -> messages.DeviceFault | None:
        """Return why a device is out of service. A fault that makes it unusable takes precedence."""
        found = (self.health.fault_of(address_of(self.device(device_id))), self.missing_parts.get(device_id))
        return min(filter(None, found), key=lambda fault: fault.usable, default=None)

    def faults(self) -> dict[str, messages.DeviceFault]:
        """Return the faults of the GPUs by their addresses, and those of missing MIG parts by their ids."""
        addresses = sorted(self.addresses(self.devices))
        found = {address: fault for address in addresses if (fault := self.health.fault_of(address))}
        return {**found, **self.missing_parts}

    def bookings(self) -> list[Allocation]:
        """Return the bookings whose customers have their devices."""
        return [
            allocation
            for allocation in self.allocations.values()
            if allocation.record.active and not allocation.entry.deleted
        ]

    async def bound_owner(self) -> str | None:
        """Return the only customer for whom the kubelet may run. None: any."""
        if self.cluster_owner is None or self.cleaner.settings().shared_cluster:
            return None
        cluster, owner = self.cluster_owner
        return owner if cluster == await self.ports.units.cluster() else None

    def device(self, device_id: str) -> messages.HostDevice:
        """Return a device, or a placeholder if it is not listed."""
        return self.devices.get(device_id) or messages.HostDevice(device_id=device_id)

    def holder_of(self, device_id: str, *, besides: Allocation | None = None) -> Allocation | None:
        """Return the allocation that has this device, its GPU, or a part of it."""
        device = self.device(device_id)
        for other in self.allocations.values():
            if other is not besides and any(rules.overlap(device, self.device(held)) for held in other.held):
                return other
        return None

    def note(self, device_id: str, problem: str) -> None:
        """Record why a device is not clean. An empty text says that it is."""
        earlier = self.not_clean.pop(device_id, "")
        if problem != earlier:
            self.changed()
        if problem:
            self.not_clean[device_id] = problem

    def neighbours(self) -> Neighbours:
        """Return the devices and slices of the live bookings."""
        live = {
            allocation_id: allocation
            for allocation_id, allocation in self.allocations.items()
            if not (allocation.entry.deleted or allocation.record.guest)
        }
        return Neighbours(
            devices=[self.device(device_id) for allocation in live.values() for device_id in allocation.held],
            slices={slice_of(allocation_id) for allocation_id, allocation in live.items() if allocation.held},
        )

    def wake(self, *, besides: Allocation | None = None) -> None:
        """Make each failed allocation retry now."""
        for allocation in self.allocations.values():
            if allocation.failure is not None and allocation is not besides:
                allocation.due.set()


class Allocation:
    """One allocation's state. `entry` is its newest assignment from the node's spec, and `record` the stored state."""

    def __init__(self, host: Host, record: Record) -> None:
        self.record = record
        self.entry = record.entry
        self.failure: DeviceFailed | None = None
        self.due = asyncio.Event()
        """Set to make `run` apply the assignment now."""
        self._host = host
        self._taking: tuple[str, ...] = ()
        """The devices that it is acquiring, until its record has been stored with them."""
        self._slice = slice_of(record.entry.allocation_id)
        self._step_lock, self._release_lock, self._store_lock = asyncio.Lock(), asyncio.Lock(), asyncio.Lock()

    @property
    def held(self) -> tuple[str, ...]:
        """The devices that no other allocation gets."""
        return self.record.held or self._taking

    def want(self, entry: messages.DeviceAssignment) -> None:
        """Accept a newer assignment. An allocation that has ended never begins again."""
        newest = messages.DeviceAssignment()
        newest.CopyFrom(entry)
        newest.deleted |= self.entry.deleted
        self.entry, self.failure = newest, None
        self.due.set()
        self._host.changed()

    async def run(self) -> None:
        """Apply each assignment, with retries, and return once the allocation is fully released."""
        timing = self._host.ports.timing
        pause_s = timing.retry_s
        while not self._is_finished():
            self.due.clear()
            entry = self.entry
            failure = None
            try:
                async with self._step_lock:
                    await (self._end(entry) if entry.deleted else self._apply_live(entry))
            except DeviceFailed as error:
                failure = error
            except OSError as error:
                failure = DeviceFailed(f"the node cannot store its record: {error}")
            except Exception as error:  # noqa: BLE001 - it is reported, and tried again
                _log.exception("an assignment failed", allocation_id=entry.allocation_id)
                failure = DeviceFailed(f"{type(error).__name__}: check the log of bcd")
            # Drop the failure if a newer assignment has arrived meanwhile.
            self.failure = failure if entry is self.entry else None
            self._host.changed()
            if failure is None and entry.deleted:  # released: the loop ends, unless a newer assignment has arrived
                continue
            woken = await wait_for_event(self.due, timeout_s=None if failure is None else pause_s)
            pause_s = timing.retry_s if woken else min(2 * pause_s, timing.retry_s_max)

    async def lend(self, device_ids: Sequence[str]) -> None:
        """Check and hold devices for a guest that is about to start.

        The check matters because unbinding a GPU that a process uses would hang for ever.
        """
        await self._until_cleaned(device_ids)
        async with self._step_lock:
            await self._check_already_held([device_id for device_id in device_ids if device_id in self.record.held])
            new = [device_id for device_id in device_ids if device_id not in self.record.held]
            modes = await self._check_for_handover(new) if new else {}
            await self._take(tuple(dict.fromkeys([*self.record.held, *device_ids])), self.entry, modes)

    async def lend_to(self, guest_id: str, device_ids: Sequence[str]) -> None:
        """Lend GPUs of this booking to a guest that is about to start. The booking cannot end while the guest runs."""
        async with self._step_lock:
            if self.entry.deleted or not self.record.active or not set(device_ids) <= set(self.record.held):
                raise DeviceFailed("its booking does not have these GPUs now", reason=rules.NO_DEVICE)
            if self.record.lent_to != guest_id:
                self._require_guest_down()
                await self._store(lent_to=guest_id)

    async def wait_for_current_step(self) -> None:
        """Wait until the step that is under way has succeeded or failed."""
        async with self._step_lock:
            pass

    async def take_back(self) -> None:
        """Record that the guest which had the GPUs has ended."""
        await self._store(lent_to="")
        self.due.set()

    async def try_out(self, device_id: str) -> None:
        """Hand a free GPU over and clean it, as for a booking. Nothing is stored, so nothing stays held."""
        host = self._host
        problems: list[str] = []

        async def outcome(_: messages.HostDevice, problem: str) -> None:
            problems.append(problem)

        self._require_free([device_id])
        self._taking = (device_id,)
        try:
            modes = await self._check_for_handover([device_id])
            files = await host.driver.files_of([host.device(device_id)])
            try:
                await host.ports.units.open_slice(self._slice, messages.ResourceLimits(), files)
            finally:
                await host.ports.units.close_slice(self._slice)
                await host.ports.units.forget_slice(self._slice)
            await host.cleaner.clean([host.device(device_id)], neighbours=None, outcome=outcome, modes=modes)
        finally:
            self._taking = ()
            host.wake()
        if any(problems):
            raise DeviceFailed(f"{device_id}: {problems[0]}", reason=rules.NOT_CLEAN)

    async def count_outages(self, *, down_since_ms: int = 0) -> None:
        """Record the outages of its devices, including the machine's downtime from `down_since_ms` until now."""
        record, host = self.record, self._host
        outages, now_ms = list(record.outages), host.now_ms()
        is_downtime_recorded = any(outage.from_ms == down_since_ms for outage in outages)
        if down_since_ms and not is_downtime_recorded:
            outages += [Outage(device_id, down_since_ms, max(now_ms, down_since_ms + 1)) for device_id in record.held]
        unusable_since_ms = {
            device_id: fault.since_ms
            for device_id in record.held
            if (fault := host.fault_of(device_id)) and not fault.usable
        }
        if (counted := rules.outages_now(outages, unusable_since_ms, now_ms=now_ms)) != record.outages:
            await self._store(outages=counted)

    def _is_finished(self) -> bool:
        """Return whether the cleanup is done, and the record has the newest assignment."""
        return bool(self.record.gone_ms) and self.record.entry == self.entry

    async def _apply_live(self, entry: messages.DeviceAssignment) -> None:
        """Bring a live booking in line with `entry`: acquire its devices, open its slice, and hand them over."""
        host = self._host
        if self.record.guest:  # a VM gets its GPUs in `lend`, when it starts
            return
        if self.record.entry != entry:
            await self._store(entry=entry)
        if not self.record.held:
            rules.check_entry(entry, claims=host.claims, in_cluster=host.room.in_cluster)
            await self._require_own_cluster(entry)
            modes = {} if entry.handed_over else await self._check_for_handover(entry.device_ids)
            # Do not restrict the slice's device files if the customer already has the devices, or has the whole
            # machine.
            is_confined = not (entry.handed_over or entry.binding)
            files = await host.driver.files_of(list(map(host.device, entry.device_ids))) if is_confined else ()
            # A newer assignment may have arrived during the checks. `run` then starts over with it.
            if entry is not self.entry:
                return
            await self._take(tuple(entry.device_ids), entry, modes, files=tuple(files))
        elif self._changes_devices_or_binding(entry):
            fix = "end the booking, and make another"
            raise DeviceFailed(f"the devices and the binding of an allocation cannot change: {fix}", reason="bad-entry")
        elif self.record.files:
            # A reboot may have renumbered the device files. If the driver cannot list them, keep the stored ones.
            with contextlib.suppress(DeviceFailed):
                files = await host.driver.files_of(list(map(host.device, self.record.held)))
                if tuple(files) != self.record.files:
                    await self._store(files=tuple(files))
        extra_devices = host.cleaner.settings().slice_devices if self.record.files else ()
        await host.ports.units.open_slice(self._slice, entry.limits, (*self.record.files, *extra_devices))
        if self.record.kubelet:
            await self._bind_cluster(entry.owner)
            await host.ports.units.start_kubelet()
        if not self.record.active:
            if host.note_alive is not None:
                await host.note_alive()
            await self._store(active=True, handed_over_ms=0 if entry.handed_over else host.now_ms())
            _log.info("devices handed over", allocation_id=entry.allocation_id, devices=list(self.held))

    def _changes_devices_or_binding(self, entry: messages.DeviceAssignment) -> bool:
        wants_kubelet = entry.binding == KUBERNETES
        return set(entry.device_ids) != set(self.record.held) or wants_kubelet != self.record.kubelet

    async def _require_own_cluster(self, entry: messages.DeviceAssignment) -> None:
        """Refuse a cluster bound to another customer, which would restart or recreate that customer's pods."""
        if entry.binding == KUBERNETES and await self._host.bound_owner() not in {None, entry.owner}:
            fix = "join the node to this customer's cluster, or drain it and set `[devices] shared_cluster = true`"
            raise DeviceFailed(f"the node's cluster has another customer's pods: {fix}", reason=OTHER_CLUSTER)

    async def _bind_cluster(self, owner: str) -> None:
        """Record that the kubelet runs for this customer, so that `_require_own_cluster` refuses others later."""
        host = self._host
        cluster_owner = (await host.ports.units.cluster(), owner)
        if cluster_owner != host.cluster_owner:
            await host.ports.records.write(CLUSTER_OWNER, " ".join(cluster_owner).encode())
            host.cluster_owner = cluster_owner

    async def _check_for_handover(self, device_ids: Sequence[str]) -> dict[str, Modes]:
        """Return the settings of the GPUs. Raises `DeviceFailed` unless they are present, healthy and clean.

        A process that no booking started is not killed.
        """
        host = self._host
        self._require_free(device_ids)
        if any(device_id not in host.devices for device_id in device_ids):
            await host.look()  # list the devices again
        readings = await host.health.check(
            host.addresses(device_id for device_id in device_ids if device_id in host.devices)
        )
        for device_id in device_ids:
            if (fault := host.fault_of(device_id)) is not None:
                raise DeviceFailed(f"{device_id}: {fault.message}", reason=rules.FAULT)
        for device_id in device_ids:
            absent = device_id not in host.devices
            try:
                use = None if absent else await host.driver.use_of(host.device(device_id))
                require_unused(use)
            except DeviceFailed as failure:
                host.note(device_id, failure.message)  # marks it as not clean, so `_require_clean` raises below
                continue
            host.note(device_id, "")
            # `use` is None if NVIDIA's driver does not have the GPU. Only a VM can take such a GPU.
            lacks_driver = use is None and not self.record.guest
            is_divided = use is not None and use.divided
            if absent or lacks_driver or is_divided:
                await host.look()
                what = "is divided by MIG" if is_divided else "is gone, or NVIDIA's driver does not have it"
                raise DeviceFailed(f"{device_id} {what}: put it back, or choose another GPU", reason=rules.NO_DEVICE)
        self._require_clean(device_ids)
        return {
            device_id: modes for device_id, modes in host.cleaner.modes_of(readings).items() if device_id in device_ids
        }

    async def _check_already_held(self, device_ids: Sequence[str]) -> None:
        """Check the GPUs that a VM already holds, before it starts again.

        A fault does not delay the start: only a process on the GPU or a hung driver does.
        The GPUs have passed `_check_for_handover` once, and are cleaned before anybody else gets them.
        """
        host = self._host
        if device_ids:
            await host.health.check(device_ids)  # read the error counters before VFIO's reset erases them
        for device_id in device_ids:
            try:
                use = await host.driver.use_of(host.device(device_id))
            except DriverHangs:
                raise
            except DeviceFailed:
                continue  # NVML has failed, but the VM runtime itself refuses a GPU that is open
            try:
                require_unused(use)
            except DeviceFailed as failure:
                raise DeviceFailed(f"{device_id}: {failure.message}", reason=rules.NOT_CLEAN) from None

    async def _take(
        self,
        device_ids: tuple[str, ...],
        entry: messages.DeviceAssignment,
        modes: Mapping[str, Modes],
        *,
        files: tuple[str, ...] = (),
    ) -> None:
        """Reserve the devices, and store them in the record with the settings (`modes`) to restore afterwards."""
        # Nothing is awaited between the check and `_taking`, so two allocations never take one device.
        self._require_free(device_ids)
        self._taking = device_ids
        try:
            modes = {**modes, **self.record.modes}  # the settings from before the first handover win
            await self._store(
                entry=entry, held=device_ids, kubelet=entry.binding == KUBERNETES, modes=modes, files=files
            )
        finally:
            self._taking = ()

    async def _end(self, entry: messages.DeviceAssignment) -> None:
        """Stop the customer's processes, clean the devices, and record that the allocation is gone."""
        host, is_guest = self._host, self.record.guest
        if entry.handed_over and not (self.record.held or self.record.stopped):
            # The customer had the devices, but the node has no record of that. Hold them for cleaning, unless another
            # allocation has them now.
            free = tuple(
                device_id
                for device_id in entry.device_ids
                if device_id in host.devices and host.holder_of(device_id) is None
            )
            if free:
                await self._take(free, entry, {})
        if self.record.entry != entry:
            await self._store(entry=entry)
        if not self.record.stopped:
            self._require_guest_down()
            if self.record.kubelet:
                await host.ports.units.stop_kubelet()
            if (self.record.held or entry.handed_over) and not is_guest:
                await host.ports.units.close_slice(self._slice)
            await self._store(stopped=True, active=False)
        if self.record.held:
            devices = [host.device(device_id) for device_id in self.record.held]
            # With a `guest_id`, a VM may have had the GPUs. Give them time to return to the driver before that counts
            # as a fault, and restart the services that were stopped for the VM.
            if self.record.guest_id:
                host.health.spare(self.record.held, for_s=host.ports.timing.fabric_s)
                await host.cleaner.resume()
            await host.cleaner.clean(
                devices,
                neighbours=None if is_guest else host.neighbours,
                outcome=self._release_if_clean,
                modes=self.record.modes,
                had_machine=bool(entry.binding),
            )
            self._require_clean(self.record.held)
        if not self.record.gone_ms:
            await self._store(gone_ms=max(1, host.clock.now_ms()))  # 0 would mean that it is not gone

    async def _release_if_clean(self, device: messages.HostDevice, problem: str) -> None:
        """Release a device that is clean. One with a `problem` stays held."""
        if not problem:
            async with self._release_lock:
                await self._store(
                    held=tuple(device_id for device_id in self.record.held if device_id != device.device_id)
                )
            self._host.wake(besides=self)
        self._host.note(device.device_id, problem)

    async def _until_cleaned(self, device_ids: Sequence[str]) -> None:
        """Wait for a cleaning in progress. A deleted instance's GPUs can be sold again before they are clean."""
        for device_id in device_ids:
            if (holder := self._host.holder_of(device_id, besides=self)) is not None and holder.entry.deleted:
                await holder.wait_for_current_step()

    def _require_guest_down(self) -> None:
        running_guests = self._host.guests_up()  # None: not known, so any may be running
        if self.record.lent_to and (running_guests is None or self.record.lent_to in running_guests):
            raise DeviceFailed("the guest that has the booking's GPUs has not shut down yet", reason=rules.IN_USE)

    def _require_free(self, device_ids: Sequence[str]) -> None:
        for device_id in device_ids:
            if (holder := self._host.holder_of(device_id, besides=self)) is not None:
                self._require_clean([device_id])  # a failed cleaning is the more useful error
                holder_kind = "an instance's allocation" if holder.record.guest else "allocation"
                raise DeviceFailed(
                    f"{holder_kind} {holder.entry.allocation_id} still has {device_id}", reason=rules.IN_USE
                )

    def _require_clean(self, device_ids: Sequence[str]) -> None:
        problems = self._host.not_clean
        if sentences := [f"{device_id}: {problems[device_id]}" for device_id in device_ids if device_id in problems]:
            raise DeviceFailed("; ".join(sentences), reason=rules.NOT_CLEAN)

    async def _store(self, **changes: object) -> None:
        async with self._store_lock:
            record = replace(self.record, **changes)  # type: ignore[arg-type]  # the callers name its fields
            await self._host.ports.records.write(record.entry.allocation_id, rules.encode(record))
            self.record = record
        self._host.changed()
