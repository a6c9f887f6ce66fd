"""The daemon's GPU part: it applies the spec's `devices` section, and reports devices and assignments.

It touches the host only through the interfaces in `Ports`, so it also runs on virtual time. See docs/gpus/gpu-nodes.md.

The spec is the node's desired state, from the control plane. An allocation is the set of GPUs of one booking (a rental
of GPUs on the host) or of one VM; `record.guest` is true for a VM's. An assignment (`entry`) is the spec's request to
give devices to an allocation. To lend a GPU is to pass it through to a VM. A device is not clean while it may still
have processes or settings of its last user.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final

import structlog

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.device_settings import DevicesSettings, XidAction
from bettercompute.daemon.devices import health, lending, rules, trial
from bettercompute.daemon.devices.allocation import CLUSTER_OWNER, Allocation, Host
from bettercompute.daemon.devices.cleaning import PAUSED, Cleaner, require_unused
from bettercompute.daemon.devices.driver import Driver
from bettercompute.daemon.devices.persistence import TURNED_OFF_DOCUMENT
from bettercompute.daemon.devices.ports import DeviceFailed, Ports
from bettercompute.daemon.devices.rules import Record
from bettercompute.daemon.devices.watch import Watch
from bettercompute.daemon.handlers import HandlerFailed, ResetScope
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.optional import Offer
from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.daemon.tasks import cancel_all, run_all, wait_for_event
from bettercompute.protocol import gpu_faults, limits, messages
from bettercompute.protocol.assignments import slice_of
from bettercompute.world import Clock

__all__ = ["DEVICE_FAULT", "DEVICE_NOT_CLEAN", "DEVICE_SETUP", "DevicesPart"]

_log = structlog.get_logger("bcd.devices")

DEVICE_NOT_CLEAN: Final = "DeviceNotClean"
DEVICE_FAULT: Final = "DeviceFault"
DEVICE_SETUP: Final = "DeviceSetup"

_TIDY_S: Final = 60.0
_RETRY_S: Final = 5.0
_MEASURE_TIMEOUT_S: Final = 20.0
# The delay that batches changes into one report, and the minimum gap between two reports.
_GATHER_S: Final = 0.03
_REPORT_GAP_S: Final = 0.1


class DevicesPart:
    """Assigns the GPUs of one node to bookings and instances."""

    def __init__(
        self,
        ports: Ports,
        *,
        entries: Callable[[], messages.DevicesSection],
        refusal: Callable[[], SectionFailed | None],
        report_soon: Callable[[], None],
        conditions: Conditions,
        clock: Clock,
        guests: Callable[[], Collection[str] | None] = tuple,
        offer_changed: Callable[[], object] = lambda: None,
        guests_up: Callable[[], Mapping[str, bool] | None] = dict,
        server_time_ms: Callable[[], int] | None = None,
        boot_id: str = "",
    ) -> None:
        """`entries` returns the signed spec's `devices` section, and `refusal` why the host must not apply it.

        `guests` returns the allocations of the instances that are not deleted, or None if they are not known.
        `guests_up` returns the allocations of the VMs that may be running, each with whether it is starting.
        """
        self._section = entries
        self._refusal = refusal
        self._report_soon = report_soon
        self._conditions = conditions
        self._instance_allocations = guests
        self._offer_changed = offer_changed
        self._settings = DevicesSettings()
        self._report_due, self._tidy_due = asyncio.Event(), asyncio.Event()
        self._ready, self._check_lock = asyncio.Event(), asyncio.Lock()
        driver = Driver(ports.gpus, ports.timing)
        now_ms = server_time_ms or clock.now_ms
        faults = health.Health(
            ports,
            driver,
            now_ms=now_ms,
            boot_id=boot_id,
            booked=self._booked_gpus,
            in_guests=self._gpus_in_guests,
            changed=self._faults_changed,
            settings=lambda: self._settings,
        )
        host = self._host = Host(
            ports=ports,
            driver=driver,
            note_alive=self._note_alive,
            cleaner=Cleaner(ports, driver, settings=lambda: self._settings, health=faults),
            clock=clock,
            look=self._look,
            changed=self._report_due.set,
            guests_up=guests_up,
            now_ms=now_ms,
        )
        # A monitor such as DCGM keeps GPUs open, so it stays stopped while a VM needs that.
        host.cleaner.monitors.must_rest = partial(lending.must_rest, host)
        # Persistence mode is restored only once the driver can reach the GPU again.
        host.cleaner.persistence.must_wait = self._is_unreachable
        self._watch = Watch(host, boot_id=boot_id, cleared=lambda: self._cleared)
        self._cleared: list[messages.ClearedFault] = []
        """The faults that an admin has cleared, as the spec lists them."""
        self._spec_versions: dict[str, int] = {}
        """`changed_at_ms` of each allocation in the spec."""
        self._refused = False
        self._main_task: asyncio.Task[None] | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def start(self, config: DaemonConfig) -> None:
        """Apply this configuration, and retry failed steps. It does not wait for the first scan of the GPUs."""
        self._settings = config.devices
        await self._measure_host()
        self._main_task = self._main_task or asyncio.create_task(self._run(), name="devices")
        self._host.cleaner.forget_refusals()  # the new settings may allow a reset that the driver has refused
        self._host.wake()  # failed allocations retry now
        self._watch.look_soon()
        self.spec_changed()

    async def close(self) -> None:
        """End the work. Customers keep their devices."""
        self._ready.clear()
        await cancel_all(*filter(None, [self._main_task]), *self._tasks.values())
        await self._host.driver.close()

    def advertised(self) -> Offer:
        """Return the capabilities that this host can enforce."""
        return Offer(capabilities=self._host.claims)

    def spec_changed(self) -> None:
        """Apply the current assignments. An outdated or missing assignment changes nothing."""
        if not self._ready.is_set():
            return
        refused = self._refusal() is not None
        well_formed = [] if refused else list(filter(rules.is_obeyed, self._section().assignments))
        well_formed.sort(key=lambda assignment: assignment.changed_at_ms)
        versions = {assignment.allocation_id: assignment.changed_at_ms for assignment in well_formed}
        if (versions, refused) != (self._spec_versions, self._refused):
            self._spec_versions, self._refused = versions, refused
            self._report_due.set()
        for assignment in well_formed:
            allocation = self._get_or_add_allocation(assignment.allocation_id, guest=False)
            if not allocation.record.guest and assignment.changed_at_ms > allocation.entry.changed_at_ms:
                allocation.want(assignment)  # the allocation's task carries it out
                self._ensure_task(allocation)
        cleared = [] if refused else list(self._section().cleared)
        if cleared != self._cleared:
            self._cleared = cleared
            self._watch.check_soon()
        self._tidy_due.set()

    def inventory_changed(self) -> None:
        """Schedule a new scan of the GPUs."""
        self._watch.look_soon()

    def guests_changed(self) -> None:
        """Reclaim the devices of deleted instances, and resume the steps that waited for a guest."""
        for allocation in self._host.allocations.values():
            if allocation.record.lent_to and allocation.failure is not None:
                allocation.due.set()  # retry: the guest that had the booking's GPUs may have stopped
        if self._host.cleaner.monitors.paused:
            self._tidy_due.set()
        lent = [
            allocation
            for allocation in self._host.allocations.values()
            if allocation.record.guest and not allocation.entry.deleted
        ]
        if lent and self._ready.is_set() and (existing := self._instance_allocations()) is not None:
            for allocation in lent:
                allocation_id = allocation.entry.allocation_id
                if allocation_id not in existing:
                    # The spec has no assignment for a VM's GPUs, so the node makes the one that ends the allocation.
                    allocation.want(messages.DeviceAssignment(allocation_id=allocation_id, deleted=True))

    async def lend(self, entry: messages.InstanceSpec) -> None:
        """Prepare an instance's GPUs for passthrough. Call it before each start. Raises `InstanceFailed`."""
        await self._ready.wait()
        try:
            holder = await (self._lend_booked(entry) if entry.booking_id else self._lend_until_deleted(entry))
            if holder is not None:
                # Stop the host's services that keep these GPUs open.
                await lending.let_go(self._host, holder, entry.device_ids)
        except DeviceFailed as failure:
            raise InstanceFailed(failure.reason, failure.message) from None
        except OSError as error:
            raise InstanceFailed("host-error", f"the node cannot store its record: {error}") from None

    async def check(self) -> list[messages.HostCheck]:
        """Check every GPU's health, and test a handover and reset on a free one. Raises `HandlerFailed`."""
        if (refusal := self._refusal()) is not None:
            raise HandlerFailed(refusal.reason, refusal.message)
        await self._ready.wait()
        async with self._check_lock:
            await self._measure_host()
            return await trial.try_gpus(self._host, self._watch)

    async def condemn(self, problems: Mapping[str, str], *, action: XidAction = XidAction.OUTAGE) -> None:
        """Take GPUs out of service that have failed a test. `problems` maps PCI addresses to the test's messages."""
        await self._ready.wait()
        for address, message in problems.items():
            await self._host.health.condemn(address, reason=gpu_faults.DIAG_FAILED, message=message, action=action)
        self._watch.check_soon()

    def note_dcgm_setting(self, text: str) -> None:
        """Warn about a setting that DCGM's last run has rejected. An empty text clears the warning."""
        self._watch.dcgm_setting = text
        self._report_due.set()

    @contextlib.asynccontextmanager
    async def ready_for_reset(self, uuids: Collection[str], *, force: bool) -> AsyncIterator[ResetScope]:
        """Let a command reset GPUs within the block. Raises `HandlerFailed`, for example if a customer has one."""
        host = self._host
        await self._ready.wait()
        devices = self._whole_gpus(uuids)
        must_be_free = () if force else devices
        for device in must_be_free:
            if (holder := host.holder_of(device.device_id)) is not None and not holder.entry.deleted:
                whose = f"booking {holder.entry.booking_id}" if holder.entry.booking_id else "an instance"
                raise HandlerFailed("gpu-in-use", f"{whose} has {device.uuid}: wait for its end, or set `force`")
        if self._refusal() is not None:  # bcd does not manage this host's GPUs, so it prepares nothing
            yield lambda _: contextlib.nullcontext()
            return
        try:
            async with host.cleaner.ready_for_reset(devices) as scope:
                yield scope
        except (DeviceFailed, OSError) as error:
            raise HandlerFailed("reset-failed", str(error)) from None
        host.wake()
        self._watch.look_soon()

    async def note_reset(self, uuids: Collection[str]) -> None:
        """Clear the faults that a reset of these GPUs fixes."""
        await self._host.health.note_reset([device.device_id for device in self._whole_gpus(uuids)])

    def add_to_statement(self, body: messages.AttestedReportBody) -> None:
        """Add the devices and assignments to a report. On a VM host, the report already has the capacity."""
        if self._ready.is_set() and self._refusal() is None:
            self._add_capacity_and_devices(body)
            self._add_assignments(body)

    def _add_capacity_and_devices(self, body: messages.AttestedReportBody) -> None:
        host = self._host
        # `room` is the host's capacity, and its `lacks` are the warnings about the host's setup.
        if not body.HasField("room"):
            body.room.CopyFrom(host.room)
            body.room.ClearField("lacks")
        body.room.lacks.extend(self._watch.remarks())
        # `cluster_owner` is the only customer for whom the host's kubelet may run.
        if host.room.HasField("cluster_owner"):
            body.room.cluster_owner = host.room.cluster_owner
        body.room.takes_assignments = True
        body.room.in_cluster = host.room.in_cluster
        for device_id, device in host.devices.items():
            body.room.devices.append(device)
            reported = body.room.devices[-1]
            reported.not_clean = host.not_clean.get(device_id, "")[: limits.MAX_NAME_CHARS]
            reported.stale_cdi = self._watch.stale_cdi.get(device.uuid, "")[: limits.MAX_NAME_CHARS]
            if (fault := host.fault_of(device_id)) is not None:
                reported.fault.CopyFrom(fault)

    def _add_assignments(self, body: messages.AttestedReportBody) -> None:
        """Add each booking's status, until it is cleaned up and the spec no longer lists it."""
        for allocation_id, allocation in sorted(self._host.allocations.items()):
            # The dummy allocation of `trial.py` has no `changed_at_ms`.
            is_booking = allocation.entry.changed_at_ms and not allocation.record.guest
            is_cleaned_up = bool(allocation.record.gone_ms)
            if not is_booking or (is_cleaned_up and allocation_id not in self._spec_versions):
                continue
            status = rules.status_of(allocation.record, allocation.entry, allocation.failure)
            # If the spec has no assignment or an older one, also report the node's own copy.
            if self._spec_versions.get(allocation_id, 0) < allocation.entry.changed_at_ms:
                status.spec.CopyFrom(allocation.entry)
            body.assignments.append(status)

    async def _lend_until_deleted(self, spec: messages.InstanceSpec) -> Allocation:
        """Hold the GPUs of an instance until it is deleted."""
        # A host that now refuses new assignments still starts its existing guests, for example after a boot.
        if spec.allocation_id not in self._host.allocations and (refusal := self._refusal()) is not None:
            raise InstanceFailed(refusal.reason, refusal.message)
        allocation = self._get_or_add_allocation(spec.allocation_id, guest=True)
        if not allocation.record.guest or allocation.entry.deleted:
            raise InstanceFailed(rules.IN_USE, "this allocation has ended or is a booking's: delete the instance")
        self._ensure_task(allocation)
        await allocation.lend(spec.device_ids)
        return allocation

    async def _lend_booked(self, spec: messages.InstanceSpec) -> Allocation | None:
        """Lend a booking's GPUs to its instance, and return the booking. None: the instance starts without GPUs."""
        booked = (booking for booking in self._host.bookings() if set(spec.device_ids) & set(booking.held))
        holder = next((booking for booking in booked if booking.entry.booking_id == spec.booking_id), None)
        # The instance may have run with another booking's GPUs before. That guest has ended, as the instance starts.
        for other in list(self._host.allocations.values()):
            if other is not holder and other.record.lent_to == spec.allocation_id:
                await other.take_back()
        if holder is not None:
            await holder.lend_to(spec.allocation_id, spec.device_ids)
        elif spec.device_ids:
            raise InstanceFailed(rules.NO_DEVICE, "its booking does not have these GPUs now")
        return holder

    def _is_unreachable(self, address: str) -> bool:
        """Return whether a GPU is a guest's, is gone, or hangs."""
        host = self._host
        if (fault := host.health.fault_of(address)) and fault.reason in {gpu_faults.GONE, gpu_faults.NVML_HANGS}:
            return True
        return address in self._gpus_in_guests() or address not in host.addresses(host.devices)

    def _gpus_in_guests(self) -> set[str]:
        return {key for allocation in lending.with_guests(self._host) for key in allocation.record.held}

    def _whole_gpus(self, uuids: Collection[str]) -> list[messages.HostDevice]:
        """Return the GPUs that have these UUIDs, also those that are listed only as their MIG parts."""
        host = self._host
        found = (
            host.devices.get(address) or messages.HostDevice(device_id=address, uuid=host.health.card_at(address))
            for address in sorted(host.addresses(host.devices))
        )
        return [device for device in found if device.uuid in uuids]

    def _booked_gpus(self) -> set[str]:
        """Return the addresses of the GPUs that bookings use on the host itself, without a VM."""
        on_host = set(self._host.bookings()).difference(lending.with_guests(self._host))
        return self._host.addresses(key for booking in on_host for key in booking.held)

    def _faults_changed(self) -> None:
        self._report_due.set()
        for allocation in self._host.allocations.values():
            if allocation.failure is not None and allocation.failure.reason == rules.FAULT:
                allocation.due.set()

    def _get_or_add_allocation(self, allocation_id: str, *, guest: bool) -> Allocation:
        if allocation_id not in self._host.allocations:
            record = Record(entry=messages.DeviceAssignment(allocation_id=allocation_id), guest=guest)
            self._host.allocations[allocation_id] = Allocation(self._host, record)
        return self._host.allocations[allocation_id]

    def _ensure_task(self, allocation: Allocation) -> None:
        key = allocation.entry.allocation_id
        if key not in self._tasks or self._tasks[key].done():
            self._tasks[key] = asyncio.create_task(allocation.run(), name=f"assignment {key}")
            self._tasks[key].add_done_callback(lambda _: self._watch.look_soon())  # its user may have enabled MIG

    async def _run(self) -> None:
        await self._load()
        # Check before the first report, so that it includes faults that appeared during a reboot.
        await self._watch.check()
        self._ready.set()
        self._report_due.set()
        self.spec_changed()
        self.guests_changed()
        for allocation in self._host.allocations.values():
            if not allocation.record.gone_ms:
                self._ensure_task(allocation)
        await run_all(self._report_changes(), self._watch.run(), self._tidy_regularly())

    async def _load(self) -> None:
        host = self._host
        documents = None
        while documents is None:
            try:
                documents = await host.ports.records.read_all()
            except OSError as error:
                message = f"the records of assignments cannot be read: {error}"
                self._conditions.set(DEVICE_NOT_CLEAN, holds=True, reason="host-error", message=message)
                await asyncio.sleep(_RETRY_S)
        # A few documents hold the state of the whole host. Each of the remaining ones is an allocation's record.
        host.cleaner.monitors.paused = documents.pop(PAUSED, b"").decode(errors="replace").split()
        host.cleaner.persistence.turned_off = set(
            documents.pop(TURNED_OFF_DOCUMENT, b"").decode(errors="replace").split()
        )
        host.health.load(documents.pop(health.DOCUMENT, b""))
        if cluster_and_owner := documents.pop(CLUSTER_OWNER, b"").decode(errors="replace"):
            cluster, _, owner = cluster_and_owner.partition(" ")
            host.cluster_owner = cluster, owner
        down_since_ms = self._watch.load(documents)  # it pops its own documents too
        for name, document in documents.items():
            if (record := rules.decode(document)) is not None and record.entry.allocation_id == name:
                host.allocations[name] = Allocation(host, record)
            else:
                _log.warning("the record of an assignment is damaged: its spec counts", name=name)
        if down_since_ms:  # the machine has rebooted, and its downtime is an outage of each booking
            with contextlib.suppress(OSError):
                for booking in host.bookings():
                    await booking.count_outages(down_since_ms=max(down_since_ms, booking.record.handed_over_ms))
                await self._watch.note_alive()  # or the next start of bcd would count this downtime again
        await self._measure_host()

    async def _note_alive(self) -> None:
        """Store a heartbeat, from which the downtime is counted after a reboot."""
        await self._watch.note_alive()

    async def _look(self) -> None:
        """Scan the GPUs, and update `host.devices`."""
        await self._watch.look()

    async def _measure_host(self) -> None:
        """Measure the host's capacity, warnings and capabilities, and report any change."""
        host = self._host
        try:
            async with asyncio.timeout(_MEASURE_TIMEOUT_S):
                room, capabilities = await host.ports.units.describe()
                room.lacks.extend(host.cleaner.persistence.remarks())
                if (owner := await host.bound_owner()) is not None:
                    room.cluster_owner = owner
                await self._watch.check_cdi()
        except Exception as error:  # noqa: BLE001 - it is tried again, and must not keep operators from the node
            _log.warning("the capacity for bookings cannot be measured", why=repr(error))
            return
        before = (host.room, host.claims)
        host.room, host.claims = room, capabilities
        if before != (room, capabilities):
            host.changed()
            host.wake()
            self._offer_changed()

    async def _tidy_regularly(self) -> None:
        while True:
            await wait_for_event(self._tidy_due, timeout_s=_TIDY_S)
            await self._measure_host()
            try:
                await self._host.cleaner.resume()
                await self._recheck([key for key in self._host.not_clean if self._host.holder_of(key) is None])
                await self._purge_ended()
            except Exception as error:  # noqa: BLE001 - it is tried again
                _log.warning("ended assignments could not be tidied", why=str(error))

    async def _recheck(self, device_ids: Sequence[str]) -> None:
        """Clear the not-clean mark of devices that are no longer in use."""
        host = self._host
        for key in device_ids:
            try:
                require_unused(await host.driver.use_of(host.device(key)) if key in host.devices else None)
            except DeviceFailed:
                continue
            if host.holder_of(key) is None:
                host.note(key, "")  # an empty problem marks it as clean
                host.wake()

    async def _purge_ended(self) -> None:
        """Delete the records and slice masks of old, ended allocations that the spec no longer lists."""
        host = self._host
        not_in_spec = [
            allocation.record for key, allocation in host.allocations.items() if key not in self._spec_versions
        ]
        for record in rules.to_forget(not_in_spec, now_ms=host.clock.now_ms()):
            key = record.entry.allocation_id
            await host.ports.units.forget_slice(slice_of(key))
            await host.ports.records.write(key, b"")  # an empty document is removed
            if key not in self._spec_versions:  # a new spec may have arrived during the awaits
                del host.allocations[key]
                self._tasks.pop(key, None)

    async def _report_changes(self) -> None:
        while True:
            await wait_for_event(self._report_due, timeout_s=None)
            await asyncio.sleep(_GATHER_S)
            self._report_due.clear()
            message = "; ".join(f"{key}: {why}" for key, why in sorted(self._host.not_clean.items()))
            self._conditions.set(DEVICE_NOT_CLEAN, holds=bool(message), reason=rules.NOT_CLEAN, message=message)
            self._set_health_conditions()
            self._report_soon()
            await asyncio.sleep(_REPORT_GAP_S)

    def _set_health_conditions(self) -> None:
        host = self._host
        addresses_by_fault: dict[tuple[str, str], list[str]] = {}
        for address, fault in host.faults().items():
            addresses_by_fault.setdefault((fault.reason, fault.message), []).append(address)
        faults = [
            (reason, f"{', '.join(addresses)}: {message}")
            for (reason, message), addresses in addresses_by_fault.items()
        ]
        if self._watch.look_failure and not host.devices:
            faults.append((gpu_faults.NVML_FAILED, self._watch.look_failure))
        warnings = [(warning.reason, warning.message) for warning in self._watch.remarks()]
        for name, found in ((DEVICE_FAULT, faults), (DEVICE_SETUP, warnings)):
            message = "; ".join(text for _, text in found)
            self._conditions.set(name, holds=bool(found), reason=found[0][0] if found else "", message=message)
