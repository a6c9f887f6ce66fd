"""Carry out the steps of one instance, one at a time. `rules` chooses them.

The record is the instance's state on the host's disk. The `Situation` adds the newest spec (`entry`) and what the last
poll of the runtime (a look) has found. `around` holds what all instances of the host share, such as the concurrency
limits (`places`, of which `places.quick` is the general one). A pooled guest has its disks in a Ceph pool.
`record.rests` means that the guest should be stopped. Disks are "at rest" while the guest neither starts nor stops.

A spec is identified by its `changed_at_ms`, and the record's `done_ms` is that of the last spec that was carried out.
`made` says that the disks have been created. `rebuilds` is a counter: the root disk is made again when the spec's value
exceeds the one that the disk was made for. The seed is the data for cloud-init. The probe checks that no other machine
uses the guest's IP addresses. `_ports` are the interfaces to the host's runtime, disks and network.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar

import structlog

from bettercompute.daemon.instance_settings import LIBVIRT_KVM
from bettercompute.daemon.instances import rules
from bettercompute.daemon.instances.checks import problem_of
from bettercompute.daemon.instances.failures import sentence_of
from bettercompute.daemon.instances.images.cd_changer import CdChanger
from bettercompute.daemon.instances.importing.importer import Importer
from bettercompute.daemon.instances.migration import handover
from bettercompute.daemon.instances.migration.mover import Mover
from bettercompute.daemon.instances.ports import Seed, Traffic
from bettercompute.daemon.instances.rules import Failure, Phase, Record, Situation, Step
from bettercompute.daemon.instances.runtime import (
    Disk,
    Guest,
    GuestState,
    InstanceFailed,
    NoRoomBeside,
    Plan,
    PoolPending,
    RuntimeDown,
    Tap,
    can_report_free_pages,
    shutdown_s,
)
from bettercompute.daemon.instances.storage import pool_choice
from bettercompute.daemon.instances.storage.instance_disks import InstanceDisks
from bettercompute.daemon.instances.storage.instance_snapshots import InstanceSnapshots
from bettercompute.daemon.instances.surroundings import Surroundings
from bettercompute.daemon.instances.usage import Meter
from bettercompute.daemon.tasks import run_with_background, wait_for_event
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_NAMESERVERS
from bettercompute.vms import imports
from bettercompute.vms.backups import snapshots
from bettercompute.vms.guest import kept_devices
from bettercompute.vms.guest.hardware import find_machine_type_for_chipset
from bettercompute.vms.states import REBUILD_CANCELLED

__all__ = ["Instance", "Surroundings", "sentence_of"]

_log = structlog.get_logger("bcd.instances")

_WITHOUT_RUNTIME: Final = frozenset({Step.ADMIT, Step.ACCEPT, Step.REST, Step.DISCARD})
_RUNTIME_RETRY_S: Final = 1.0
_POLL_S: Final = 0.1
_REPORT_PAUSE_AFTER_S: Final = 5
_START_POLL_S: Final = 0.5
# How long a copy waits for a start or a rebuild to end. For a stop, the guest's shutdown timeout is added.
_AT_REST_S: Final = 600

_T = TypeVar("_T")


def _ip_version(address: str) -> int:
    return 6 if ":" in address else 4


class _Superseded(Exception):
    """A newer spec has made the running step useless."""


class Instance:
    """One allocation on this host."""

    def __init__(self, entry: messages.InstanceSpec, around: Surroundings, *, record: Record | None = None) -> None:
        self.situation = Situation(entry=entry)
        self.touches = 0
        """Incremented before and after each change to the guest, so it is odd during one.

        A poll's result is valid only if this was even when the poll began, and is unchanged when it ends.
        """
        self.idle = True
        """False while a step is under way, and after one was interrupted."""
        self._id = entry.allocation_id
        self._around = around
        self._ports = around.ports
        self._meter = Meter()
        self._machine_type = ""
        self._disks: tuple[Disk, ...] = ()
        self._last_failure: Failure | None = None
        self._save_due = False
        self._writes_disks = False
        self._awaits_resume = False
        """The guest may still be paused from its start, waiting for the probe of its IP addresses."""
        self._has_deferred_snapshots = False
        """The disks were prepared although a snapshot could not be taken or removed."""
        self._wake = asyncio.Event()
        self._deleted = asyncio.Event()
        self.cd_changer = CdChanger(self.situation, around.ports.cd_drives, secret=self._secret, wake=self.wake)
        self.pool = InstanceDisks(self, around, secret=self._secret)
        self.pool_snapshots = InstanceSnapshots(self.situation, self.pool, around)
        self._mover = Mover(self, around)
        self.importer = Importer(self, self.pool, around)
        if record is not None:
            self._restore(record)

    def want(self, entry: messages.InstanceSpec) -> None:
        """Accept a newer spec."""
        failure = self.situation.failure
        has_crashed = failure is not None and failure.reason == "crashed"
        if not (has_crashed and rules.should_still_report_crash(self.situation.entry, entry)):
            self.situation.failure = self._last_failure = None
        self.situation.entry = entry
        self.situation.may_receive = False
        self.situation.pending = None
        if entry.state == messages.INSTANCE_STATE_DELETED:
            self._deleted.set()
        self._wake.set()

    async def fail_when_deleted(self) -> None:
        """Raise `InstanceFailed` as soon as the instance is to be deleted."""
        if self.situation.entry.state != messages.INSTANCE_STATE_DELETED:
            await self._deleted.wait()
        raise InstanceFailed("deleted", "the instance was deleted")

    async def fail_when_started(self) -> None:
        """Raise `InstanceFailed` as soon as a stopped guest is asked to start, so that no backup delays it."""
        was_stopped = self._record.rests  # if the guest was running, this waits for ever
        while not was_stopped or self._record.rests:  # noqa: ASYNC110 - as in `disks_at_rest`
            await asyncio.sleep(_START_POLL_S)
        raise InstanceFailed("interrupted", "the guest was started while its disks were copied: try again")

    @contextlib.asynccontextmanager
    async def disks_at_rest(self, *, must_be_stopped: bool) -> AsyncIterator[tuple[messages.InstanceSpec, bool]]:
        """Yield the spec, and whether the guest runs. A stopped guest is neither started nor rebuilt meanwhile."""
        if self.situation.record is None:  # it is lost, or its first step is still to come
            raise InstanceFailed("no-instance", "the host has no record of this instance: see `instances show`")
        situation = self.situation
        wait_s = _AT_REST_S + shutdown_s(self._record.entry)
        if self._record.import_open:
            raise InstanceFailed("import-incomplete", "its disks are still being imported: finish the import first")
        try:
            async with asyncio.timeout(wait_s):
                while not self._can_be_copied:  # noqa: ASYNC110 - many things end the wait
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            problem = f"the instance has been changing for {wait_s // 60} minutes, or its runtime is down"
            raise InstanceFailed("busy", f"{problem}: see `instances show`, and try again") from None
        record, running = self._record, situation.guest is GuestState.RUNNING
        if must_be_stopped and (running or not record.rests):
            raise InstanceFailed("not-stopped", "the guest is not stopped: stop the instance, and try again")
        self._require_runtime()
        # `held` keeps steps from writing to the disks. `disks_fit` is the spec that the disks are known to match.
        situation.held = not running
        situation.disks_fit = record.entry if record.done_ms == record.entry.changed_at_ms else None
        try:
            yield record.entry, running
        finally:
            situation.held, situation.disks_fit = False, None
            self._wake.set()
            self._around.report_soon()

    async def attached_disks(self) -> tuple[Disk, ...]:
        """Return the guest's disks in the order of booting."""
        return await self.pool.attached() if self._is_pooled else self._ports.disks.attached(self._record.entry)

    def see(self, guest: Guest | None, traffic: Traffic | None) -> None:
        """Record the result of a poll of the runtime."""
        situation = self.situation
        state = None if guest is None else guest.state
        if situation.record is None:
            return
        stalled = guest is not None and guest.stalled  # it waits for space on the host's disk
        # Only a guest that is still paused can still await its resume.
        self._awaits_resume &= guest is not None and guest.paused and self._may_start_paused
        is_suspended = stalled or self._awaits_resume
        is_executing = (
            state is GuestState.RUNNING and not is_suspended and handover.may_run(situation.record.move.stage)
        )
        self._count_time_and_traffic(running=is_executing, traffic=traffic)
        situation.may_have_run |= state in (GuestState.RUNNING, GuestState.SHUT_DOWN)
        # The layout is the version of the guest's set of virtual devices.
        layout = None if guest is None else guest.layout
        if situation.layout != layout:
            situation.layout = layout
            self._around.report_soon()
        if guest is not None and state is GuestState.RUNNING:
            self._count_cpu_and_disks(guest, is_executing=is_executing)
            situation.cleared = False
            if guest.machine_type and guest.machine_type != self._machine_type:
                self._machine_type = guest.machine_type
                self.save_soon()
        if situation.stalled != stalled:
            situation.stalled = stalled
            self._around.report_soon()
        if not situation.looked or situation.guest is not state:
            situation.looked, situation.guest = True, state
            self._wake.set()

    def save_soon(self) -> None:
        """Store the usage if it has grown."""
        if self._is_unsaved:
            self._save_due = True
            self._wake.set()

    async def save(self) -> None:
        """Store the usage if it has grown. No step may be under way."""
        self._save_due = False
        if not self._is_unsaved:
            return
        try:
            async with self._around.places.quick:
                await self.store()
        except OSError as error:
            _log.warning("the usage of an instance could not be stored", allocation_id=self._id, why=str(error))
        self._around.report_soon()

    async def run(self) -> None:
        """Reconcile the instance with its newest spec, until cancelled."""
        try:
            await self._run_steps()
        finally:
            # The next worker would not know of these writers.
            await self.importer.stop_writers(InstanceFailed("interrupted", "the host's worker is restarting"))
            await self._mover.close()
            await self.cd_changer.cancel_downloads()

    def wake(self) -> None:
        """Look for the next step."""
        self._wake.set()

    def count_time(self, *, running: bool) -> None:
        """Count the running time until now, and go on counting only if `running`."""
        self._count_time_and_traffic(running=True, traffic=None)  # adds the time until now
        self._count_time_and_traffic(running=running, traffic=None)

    async def leave_network(self) -> None:
        """Count the last of the guest's traffic, and remove its tap."""
        if (traffic := (await self._ports.network.traffic([self._id])).get(self._id)) is not None:
            self._meter = self._meter.with_traffic(received_bytes=traffic.received_bytes, sent_bytes=traffic.sent_bytes)
        await self._ports.network.detach(self._record.entry)

    async def _run_steps(self) -> None:
        situation = self.situation
        while True:
            if situation.record is not None:
                self._mover.follow()  # opens or closes the control connection of a live migration
            before = rules.status_of(situation)
            step, wait_ms = rules.next_step(situation, now_ms=self._around.clock.monotonic_ms())
            if step is not None and not wait_ms:
                self.idle = False
                await self._attempt(step)
                self.idle = True
            elif step is None and rules.is_failure_obsolete(situation):
                situation.failure = None
            elif self._save_due:
                await self.save()
            else:
                if not (situation.looked or situation.gone):
                    self._around.look_soon()
                await wait_for_event(self._wake, timeout_s=None if step is None else wait_ms / 1000)
            # `fenced`: the host is locked out of the instance's Ceph pool.
            if rules.status_of(situation) != before or situation.fenced:
                self._around.report_soon()

    async def _attempt(self, step: Step) -> None:
        situation, changed_at_ms = self.situation, self.situation.entry.changed_at_ms
        pool = situation.host_pool
        try:
            situation.pending = None
            await self._perform(step)
        except _Superseded:
            return
        except PoolPending as pending:
            # The step must wait for a later spec, unless the spec or its pool has already changed while the step ran.
            if situation.host_pool == pool and situation.entry.changed_at_ms == changed_at_ms:
                situation.pending, situation.failure = (step, pending.message), None
        except RuntimeDown:
            situation.looked = False
            self._around.look_soon()
            await asyncio.sleep(_RUNTIME_RETRY_S)  # a runtime may answer polls and still be down for this step
        except Exception as error:  # noqa: BLE001 - one instance must not end the others; `sentence_of` logs a bug
            if situation.entry.changed_at_ms == changed_at_ms:  # a newer spec gets a fresh attempt
                self._fail(step, *sentence_of(error))
        else:
            if situation.failure is not None and situation.failure.step is step and not rules.retries_iso(situation):
                situation.failure = None

    def _fail(self, step: Step, reason: str, message: str) -> None:
        now_ms = self._around.clock.monotonic_ms()
        failure = rules.failure_after(self._last_failure, step, reason=reason, message=message, now_ms=now_ms)
        self.situation.failure = self._last_failure = failure
        retry_s = (failure.retry_at_ms - now_ms) // 1000
        _log.warning("an instance has failed", allocation_id=self._id, reason=reason, why=message, retry_s=retry_s)

    def _require_runtime(self) -> None:
        if (wanted := self._record.entry.runtime) not in {self._around.runtime_name, *self._ports.other_runtimes}:
            # Its guest may still run in the other runtime, so it is neither started here nor treated as stopped.
            fix = "set `[instances] runtime` on the host back, and restart bcd"
            raise InstanceFailed("no-runtime", f"the host runs {self._around.runtime_name}, not {wanted}: {fix}")

    async def _perform(self, step: Step) -> None:
        if step not in _WITHOUT_RUNTIME:
            self._require_runtime()
        steps: dict[Step, Callable[[], Awaitable[None]]] = {
            Step.ADMIT: self._admit,
            Step.ACCEPT: self._accept,
            Step.PREPARE: self._prepare,
            Step.START: self._start,
            Step.ADJUST: self._adjust,
            Step.CHANGE_MEDIA: self._change_media,
            Step.PRESS: self._press_power_button,
            Step.NOTE_OFF: self._note_off,
            Step.NOTE_CRASH: self._note_crash,
            Step.CLEAR: self._remove_guest,
            Step.REST: self._check_stopped,
            Step.DISCARD: self._discard,
            Step.SEND: partial(self._run_migration_step, self._mover.send),
            Step.RECEIVE: partial(self._run_migration_step, self._mover.receive),
            Step.SETTLE: partial(self._run_migration_step, self._mover.settle),
            Step.MAKE_EMPTY: self._make_empty,
            Step.CLOSE_IMPORT: self._close_import,
            Step.CHANGE_VOLUMES: self.pool.change_volumes,
            Step.RELEASE_DISKS: self.pool.record_closed_images,
        }
        await steps[step]()

    # The steps.

    async def _admit(self) -> None:
        """Load the instance's record, or write its first one."""
        if (stored := await self._ports.records.read(self._id)) is not None:
            self._restore(stored)
            return
        spec = self.situation.entry
        import_open, has_disk = False, True  # the values for a deleted instance, whose disks are not looked at
        if spec.state != messages.INSTANCE_STATE_DELETED:
            await self._check_not_leaving(spec)
            # This raises if disks that were made are missing, before a record is written: their file system may only be
            # unmounted.
            has_disk = await self._check_root_disk(made=spec.made) is not None
            # Never open an existing disk to an import: its record may be lost, and its guest may have run.
            import_open = imports.is_unfinished(spec) and not (has_disk or spec.made)
        elif problem_of(spec):
            # An invalid spec must not block the deletion, so keep only the fields that a deletion needs.
            spec = messages.InstanceSpec(
                instance_id=spec.instance_id,
                allocation_id=self._id,
                runtime=spec.runtime,
                state=spec.state,
                changed_at_ms=spec.changed_at_ms,
            )
        around = self._around
        first = Record(
            entry=spec,
            boot_id=around.boot_id,
            since_ms=around.clock.now_ms(),
            made=spec.made,
            import_open=import_open,
            may_have_run=has_disk,
            # The pooled disks that may be open on this host.
            held_disks=tuple(sorted(pool_choice.allowed_disk_ids(spec))),
        )
        if spec.move.incoming:
            # In the first record, so that no later spec can boot this allocation from its image.
            first = replace(first, move=messages.LiveMoveStatus(move=spec.move, stage=handover.RECEIVING))
        await self._write(first)
        # Do not receive the guest if a newer spec has arrived during the awaits above.
        self.situation.may_receive = spec.move.incoming and spec is self.situation.entry

    async def _check_not_leaving(self, spec: messages.InstanceSpec) -> None:
        """Refuse a pooled guest whose record was lost during an outgoing live migration.

        Only that record could say whether the guest already runs on the new host, which can open its disks too.

        The control plane drops the migration from the spec once that host has the guest or has deleted its copy.
        """
        if spec.HasField("pool") and spec.HasField("move") and not spec.move.incoming:
            await self._ports.runtime.stop(self._id, force=True)  # it may be paused, with memory older than its disks
            await self._ports.network.detach(spec)
            problem = "the host has lost its record of this instance during a live migration"
            raise InstanceFailed(rules.LOST, f"{problem}, and does not run it: wait until that migration has ended")

    async def _accept(self) -> None:
        """Write the newest spec into the record, from which the later steps work."""
        spec = self.situation.entry
        if rules.leaves_network(self._record, spec):
            # Leave the network now. If this waited for the shutdown, the host would keep answering for the IP
            # addresses.
            await self.leave_network()
        await self._write(rules.accept(self._record, spec))
        await self.cd_changer.cancel_downloads(except_for=None if self._record.rests else spec)
        self.situation.prepared = self.situation.awaits_iso = False
        # A guest that is about to stop is polled once more, for the last of its usage.
        if self._record.phase is Phase.STOPPING:
            self.situation.looked = False
        self._around.rules_soon()

    async def _prepare(self) -> None:
        if self._ports.begin_probe is not None and self._record.entry.networks and not self._record.rests:
            self._ports.begin_probe(self._record.entry)
        await self.cd_changer.release(self._record.entry)
        if self._record.made and not self._record.entry.rebuild_cancelled:
            await self._fetch_isos()  # a rebuild must not drop a disk if its installer cannot be downloaded
        self._disks = await self._unless_superseded(self._make_disks())
        if not self._record.made:
            await self.store(made=True)
        await self._fetch_isos()  # after the disks exist, so that the ISO files cannot take their space
        self.situation.prepared = True

    async def _fetch_isos(self) -> None:
        # A VM that has just failed over to this host is down until it starts. If it boots from its disk, it does not
        # wait for its ISO files, which are inserted while it runs.
        waits_for_isos = self._record.entry.boots_iso or not self._record.has_just_arrived
        if self._record.entry.cd_drives and not self._record.rests and waits_for_isos:
            await self._check_root_disk(made=self._record.made)
            fetch = self.cd_changer.fetch(self._record.entry, may_fail=self._record.has_arrived_stopped)
            await self._unless_superseded(fetch, by_any_spec=True)

    async def _make_disks(self) -> tuple[Disk, ...]:
        spec, places = self._record.entry, self._around.places
        rebuilds = await self._check_root_disk(made=self._record.made or self.situation.entry.made)
        self._check_not_cancelled(rebuilds)
        seed = replace(await self._seed(), nameservers=await self._nameservers())
        makes_disk = await self._fetch(spec, rebuilds)
        await self._settle_snapshots_of_stopped(makes_disk=makes_disk)
        if self._is_pooled:
            await self.pool.fill()
            disks = await self.pool.prepare(seed)
        else:
            async with places.copying() if makes_disk else places.quick:
                self._writes_disks = True
                try:
                    disks = await self._ports.disks.prepare(spec, seed)
                finally:
                    self._writes_disks = False
        self.situation.rebuilds = max(rebuilds or 0, spec.rebuilds)
        # Wait while a guest that is about to stop still has an IP address, a GPU or the UUID that this one needs.
        while not self._record.rests and self._around.is_blocked(spec):  # noqa: ASYNC110 - as in `disks_at_rest`
            await asyncio.sleep(_POLL_S)
        return disks

    async def _fetch(self, spec: messages.InstanceSpec, rebuilds: int | None) -> bool:
        """Download without a slot, so that a slow server blocks nobody else. Return whether a disk will be made."""
        makes_disk = rebuilds is None or rebuilds < spec.rebuilds or spec.HasField("rescue_image")
        if self._is_pooled:
            await self.pool.fetch()
        elif makes_disk or any(volume.HasField("image") for volume in spec.volumes):
            await self._ports.disks.fetch(spec, self._secret)
        return makes_disk

    async def _prefetch_for_next_start(self) -> None:
        """Fetch the secrets and images of the next start, while the guest still runs."""
        spec = self._record.entry
        rebuilds = await self._check_root_disk(made=False)
        self._check_not_cancelled(rebuilds)
        await self._seed()
        try:
            # `erases_for` allows a restore to erase the old disks for space, which must not happen while the guest
            # runs. If the backup fits only that way (`NoRoomBeside`) and the spec allows it, it is fetched after the
            # stop.
            await self._fetch(rules.changed(spec, erases_for=0), rebuilds)
        except NoRoomBeside:
            if spec.erases_for != spec.rebuilds:
                raise

    def _check_not_cancelled(self, rebuilds: int | None) -> None:
        spec = self._record.entry
        if spec.rebuild_cancelled and rebuilds is not None and rebuilds < spec.rebuilds:
            raise InstanceFailed(REBUILD_CANCELLED, "the rebuild was cancelled, and the old disk is unchanged")

    async def _settle_snapshots_of_stopped(self, *, makes_disk: bool) -> None:
        """Apply the spec's snapshots. One that cannot be taken or removed is left to the running guest.

        Otherwise a restart, a crash or a reboot of the host would keep the guest off for as long as that fails.
        """
        self._has_deferred_snapshots = False
        try:
            await self._settle_snapshots(running=False)
        except PoolPending:
            raise
        except InstanceFailed:
            is_reverting = self._record.entry.reverted_at_ms > self._record.done_ms
            if self._record.rests or makes_disk or is_reverting:
                raise
            self._has_deferred_snapshots = True

    async def _settle_snapshots(self, *, running: bool) -> None:
        """Apply the spec's snapshots, outside the concurrency limit because removing one may take minutes."""
        pending = snapshots.after(self._record.entry, done_ms=self._record.done_ms)
        if not snapshots.is_settled(pending):
            port = self.pool_snapshots if self._is_pooled else self._ports.snapshots
            if port is None:
                raise InstanceFailed("snapshot-failed", "the host's runtime has no snapshots: remove the snapshot")
            pauses = running and not self._is_pooled and any(snapshot.deleted for snapshot in pending.snapshots)
            with self._reporting_long_pause() if pauses else contextlib.nullcontext():
                await port.settle(pending, running=running)
            self._around.look_soon()  # a freeze may have failed

    @contextlib.contextmanager
    def _reporting_long_pause(self) -> Iterator[None]:
        def note(is_paused: bool) -> None:
            self.situation.is_paused_by_removal = is_paused
            self._around.report_soon()

        timer = asyncio.get_running_loop().call_later(_REPORT_PAUSE_AFTER_S, note, True)
        try:
            yield
        finally:
            timer.cancel()
            if self.situation.is_paused_by_removal:
                note(False)

    async def _start(self) -> None:
        async with self._changing_guest():
            if self.situation.entry.changed_at_ms > self._record.entry.changed_at_ms:
                return  # superseded while it waited for a concurrency slot
            async with self._around.memory.admitting(self._record.entry):
                self.situation.prepared = self.situation.cleared = self.situation.refused = False
                await self.store(phase=Phase.STARTING)
            reserved_tap = await self._reserve_tap()
            tap = reserved_tap or await self._attach()
            # An instance that was created in a booking gets that booking's devices.
            has_gpus = self._record.entry.device_ids or self._record.entry.booking_id
            if has_gpus and self._around.lend_devices is not None:
                await self._around.lend_devices(self._record.entry)
            spec = self._spec_to_boot()
            balloon = self._around.memory.is_overcommitted and can_report_free_pages(spec)
            plan = Plan(entry=spec, disks=self._disks, tap=tap, cpu_model=self._around.cpu_model(), balloon=balloon)
            if reserved_tap:  # QEMU starts paused while `_attach` probes the IP addresses
                self._awaits_resume = True
                await self._resume_after(self._attach(), self._ports.runtime.start(replace(plan, paused=True)))
            else:
                await self._ports.runtime.start(plan)
            self.situation.may_have_run = True
            self.situation.media = rules.iso_hashes_of(spec)
            self.situation.awaits_iso = False
            self._count_time_and_traffic(running=True, traffic=None)
            # `volumes_ms` identifies the last spec whose pooled disks the guest has got.
            volumes_ms = spec.changed_at_ms if self._is_pooled else 0
            # While the spec is not done, `_adjust` tries its snapshots again and reports their failure.
            done_ms = self._record.done_ms if self._has_deferred_snapshots else spec.changed_at_ms
            await self.store(phase=Phase.UP, done_ms=done_ms, volumes_ms=volumes_ms)
        await self._forget_first_password()
        _log.info("a guest was started", allocation_id=self._id, name=self._record.entry.name)

    def _spec_to_boot(self) -> messages.InstanceSpec:
        """Return the spec with the machine type that the guest keeps, and only the ISO files that the host has."""
        spec = self._record.entry
        chipset = kept_devices.chipset_in_use(spec)
        kept_type = kept_devices.machine_type(spec.kept_devices)
        machine_type = find_machine_type_for_chipset(chipset, kept_type, self._machine_type, spec.machine_type)
        return rules.changed(self.cd_changer.spec_with_available_isos(spec), machine_type=machine_type)

    @property
    def _may_start_paused(self) -> bool:
        """Whether the guest may be started paused while its IP addresses are probed.

        A pooled guest may not, because a machine that uses its IP address may also have its disks open.
        """
        return self._ports.resume is not None and self._record.entry.runtime == LIBVIRT_KVM and not self._is_pooled

    async def _reserve_tap(self) -> Tap | None:
        """Reserve a tap, so that QEMU can start paused while the IP addresses are probed. None: probe first.

        After a failure the probe comes first, so that an address conflict does not start a QEMU at each retry.
        """
        reserve, spec = self._ports.reserve_tap, self._record.entry
        if reserve is None or not (spec.networks and self._may_start_paused) or self._last_failure is not None:
            return None
        await self._around.apply_rules()
        return await reserve(spec)

    async def _resume_after(self, *work: Awaitable[object]) -> None:
        """Resume a paused guest when all this work has succeeded. Otherwise stop it, so that it never stays paused."""
        assert self._ports.resume is not None, "`_may_start_paused` has checked it"
        try:
            for outcome in await asyncio.gather(*work, return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome
            await self._ports.resume(self._id)
        except Exception:
            await self._ports.runtime.stop(self._id, force=True)
            raise

    async def _adjust(self) -> None:
        """Apply the spec to a running guest: its network, disk limits, snapshots and disk sizes."""
        record = self._record
        is_new_spec = record.done_ms != record.entry.changed_at_ms
        if self._awaits_resume:  # the start was interrupted while the guest was paused for the probe
            async with self._changing_guest():
                await self._resume_after(self._attach())
        async with self._around.places.quick:
            tap = await self._attach()
            # A pooled guest's limits are set when its volumes change, so that a stalled Ceph cluster cannot delay its
            # network rules.
            if is_new_spec and not self._is_pooled:
                disks = self._ports.disks.attached(record.entry)
                await self._ports.runtime.limit(Plan(entry=record.entry, disks=disks, tap=tap))
        # Undoing the revert of a new volume may take hours, for which a stop or a deletion must not wait.
        may_roll_back = self._is_pooled and record.entry.reverted_at_ms > record.done_ms
        settling = self._settle_snapshots(running=True)
        await (self._unless_superseded(settling) if may_roll_back else settling)
        if self._ports.grow_disks and is_new_spec and not self._is_pooled:
            await self._ports.grow_disks(record.entry)  # a removed snapshot may have freed the space for it
        # After a live migration to this host, fetch the secrets for the next boot.
        if record.entry.took_over and is_new_spec:
            with contextlib.suppress(InstanceFailed):  # the next boot tries again
                await self._seed()
        if record.phase is not Phase.UP or is_new_spec:
            await self.store(phase=Phase.UP, done_ms=record.entry.changed_at_ms, made=True, turned_off=False)
        await self._forget_first_password()

    async def _change_media(self) -> None:
        async with self._around.places.quick:
            await self.cd_changer.change(self._record.entry)

    async def _press_power_button(self) -> None:
        situation = self.situation
        if self._awaits_resume:
            await self._remove_guest()  # it has not booted, and would miss the power button
            return
        if situation.first_press_ms is None and not self._record.rests:
            # Prepare the next start before the stop, so that a failure leaves the guest running.
            await self._unless_superseded(self._prefetch_for_next_start())
            await self._fetch_isos()
        # `untouched_boots` is set only until a shutdown is requested, so clear it before the button is pressed.
        if self._record.phase is not Phase.STOPPING or self._record.untouched_boots is not None:
            await self.store(phase=Phase.STOPPING, untouched_boots=None)
        async with self._changing_guest():
            # The time counts even if the button fails, so that the power is cut in the end.
            situation.last_press_ms = self._around.clock.monotonic_ms()
            if situation.first_press_ms is None:
                situation.first_press_ms = situation.last_press_ms
            await self._ports.runtime.stop(self._id, force=False)

    async def _note_off(self) -> None:
        await self.store(phase=Phase.STOPPING, turned_off=True)
        _log.info("a guest has turned itself off", allocation_id=self._id)

    async def _note_crash(self) -> None:
        spec = self._record.entry
        message = "the guest has crashed and is started again: see `console --log`"
        if self.situation.guest is GuestState.OFF:
            message = "something on the host has ended the guest, which is started again: see the host's journal"
        await self.store(phase=Phase.STOPPING)
        if rules.should_still_report_crash(spec, self.situation.entry):
            self._fail(Step.START, "crashed", message)

    async def _remove_guest(self) -> None:
        situation, network, record = self.situation, self._ports.network, self._record
        shutdown_timed_out = (
            situation.guest is GuestState.RUNNING and situation.first_press_ms is not None and not record.forced
        )
        # A stalled Ceph cluster may occupy all slots of pooled guests, but must not block cutting their power.
        async with self._changing_guest(takes_slot=not self._is_pooled):
            await self._ports.runtime.stop(self._id, force=True)
            self._count_time_and_traffic(running=False, traffic=(await network.traffic([self._id])).get(self._id))
            situation.attached = False
            await network.detach(self._record.entry)
            self._meter = self._meter.without_readings()
            await self.store(phase=Phase.DOWN, power_cut_ms=record.entry.changed_at_ms if shutdown_timed_out else 0)
        situation.cleared = True
        situation.first_press_ms = None
        situation.stalled = False
        if self._is_pooled:
            situation.rested = False  # so that `_check_stopped` runs again, and saves the firmware's state

    async def _check_stopped(self) -> None:
        record = self._record
        await self._check_root_disk(made=record.made or self.situation.entry.made)
        if self._is_pooled:
            await self.pool.save_firmware()  # the next boot may be on another host
        if record.done_ms != record.entry.changed_at_ms:
            await self.store(done_ms=record.entry.changed_at_ms)
        self.situation.rested = True

    async def _make_empty(self) -> None:
        await self._check_root_disk(made=self._record.made or self.situation.entry.made)
        await self.importer.make_disks()
        self.situation.rested = True

    async def _close_import(self) -> None:
        await self._check_root_disk(made=True)
        await self.importer.close_import()
        _log.info("an import was closed", allocation_id=self._id, name=self._record.entry.name)

    async def _run_migration_step(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run a migration step, outside the concurrency limit because a copy may take hours."""
        self.touches += 1
        try:
            await step()
        finally:
            self.touches += 1
            self.situation.looked = False
            self._around.rules_soon()

    async def _discard(self) -> None:
        await self.importer.stop_writers(InstanceFailed("deleted", "the instance was deleted"))
        async with self._around.places.quick:
            await self._ports.disks.discard(self._id)
        self.situation.gone = True
        self._around.rules_soon()
        _log.info("an instance was deleted", allocation_id=self._id, name=self._record.entry.name)

    # Parts of steps.

    @property
    def _record(self) -> Record:
        assert self.situation.record is not None, "the first step makes it"
        return self.situation.record

    @property
    def _is_pooled(self) -> bool:
        return self.situation.pool_name != ""

    @property
    def _can_be_copied(self) -> bool:
        return self.idle and rules.disks_at_rest(self.situation) and not self._awaits_resume

    @property
    def _is_unsaved(self) -> bool:
        record = self.situation.record
        return record is not None and (record.meter, record.machine_type) != (self._meter, self._machine_type)

    def _restore(self, stored: Record) -> None:
        record = self.situation.record = rules.after_boot(stored, self._around.boot_id)
        self._meter, self._machine_type = record.meter, record.machine_type
        self.situation.may_have_run |= stored.phase is not Phase.DOWN  # an earlier process may have started it
        self._awaits_resume = record.phase is Phase.STARTING
        if record.entry.changed_at_ms > self.situation.entry.changed_at_ms:
            self.situation.entry = record.entry

    async def store(self, **values: Any) -> None:
        """Write the record with these values."""
        if values.get("phase", self._record.phase) is not self._record.phase:
            values["since_ms"] = self._around.clock.now_ms()
        await self._write(replace(self._record, **values))

    async def _write(self, record: Record) -> None:
        may_have_run = record.may_have_run or self.situation.may_have_run
        record = replace(record, meter=self._meter, machine_type=self._machine_type, may_have_run=may_have_run)
        await self._ports.records.write(record)
        self.situation.record = record

    def _count_time_and_traffic(self, *, running: bool, traffic: Traffic | None) -> None:
        self._meter = self._meter.with_time(running=running, now_ms=self._around.clock.monotonic_ms())
        if traffic is not None:
            self._meter = self._meter.with_traffic(received_bytes=traffic.received_bytes, sent_bytes=traffic.sent_bytes)

    def _count_cpu_and_disks(self, guest: Guest, *, is_executing: bool) -> None:
        """Meter a running guest's CPU time and disk I/O.

        The CPU time of an incoming live migration is not billed. So a reading only moves the baseline while the guest
        does not execute here yet, or if it is the first reading.
        """
        has_cpu_baseline = self._meter.cpu_reading + self._meter.cpu_ms != 0
        if self._record.move.move.incoming and not (is_executing and has_cpu_baseline):
            self._meter = replace(self._meter, cpu_reading=guest.cpu_ms)
        self._meter = self._meter.with_cpu(guest.cpu_ms)
        self._meter = self._meter.with_disks(read_bytes=guest.read_bytes, written_bytes=guest.written_bytes)

    @contextlib.asynccontextmanager
    async def _changing_guest(self, *, takes_slot: bool = True) -> AsyncIterator[None]:
        """Invalidate the polls that overlap this block. `takes_slot` runs it within the general concurrency limit."""
        async with self._around.places.quick if takes_slot else contextlib.nullcontext():
            self.touches += 1
            try:
                yield
            finally:
                self.touches += 1
                self.situation.looked = False

    async def _unless_superseded(self, work: Coroutine[None, None, _T], *, by_any_spec: bool = False) -> _T:
        """Cancel slow work for a newer spec. Runtime calls are never cancelled, because they could still finish.

        A spec that deletes the instance or needs other disks always cancels it. With `by_any_spec`, any newer one does.
        """

        async def watch() -> None:
            while not rules.overtakes(self.situation.entry, self._record):
                newer = self.situation.entry.changed_at_ms > self._record.entry.changed_at_ms
                if newer and (by_any_spec or self.situation.guest is GuestState.RUNNING):
                    break  # a running guest's new network rules must not wait
                # Do not cancel while disks are written: a thread could still rename the new disk after the old one was
                # reported as unchanged.
                if newer and self.situation.entry.rebuild_cancelled and not self._writes_disks:
                    break
                await wait_for_event(self._wake, timeout_s=None)
            raise _Superseded

        return await run_with_background(work, watch())

    async def _check_root_disk(self, *, made: bool) -> int | None:
        """Return the `rebuilds` that the root disk was made for, and note it in the situation. None: there is no disk.

        With `made`, a missing local disk raises `InstanceFailed`.
        """
        if self._is_pooled:  # such a disk is never lost with the host's folder
            filled = self.situation.record.filled_disks if self.situation.record else ()
            self.situation.rebuilds = pool_choice.newest_filled_rebuild(self.situation.entry, filled)
            return self.situation.rebuilds
        rebuilds = self.situation.rebuilds = await self._ports.disks.rebuilds_of(self._id)
        if made and rebuilds is None:
            fix = "mount the file system that holds it, or delete the instance"
            raise InstanceFailed(rules.LOST, f"the host has no disk of this instance, and makes no new one: {fix}")
        return rebuilds

    async def _seed(self) -> Seed:
        """Return the seed's secrets. Each is fetched once and kept, so that a boot needs no control plane."""
        spec, records = self._record.entry, self._ports.records
        values: dict[str, bytes] = {}
        for ref in filter(None, (spec.user_data_ref, spec.password_ref, spec.vendor_data_ref)):
            value = await records.secret(self._id, ref)
            values[ref] = await self._secret(ref) if value is None else value
        # These two secrets are optional. A restored database may lack the kept seed, but the disk has a copy after its
        # first start (without one, the start fails later).
        # The first password may have expired, and the guest agent can then set another.
        first_password_ref = "" if self._record.done_ms else spec.first_password_ref  # only for the first spec
        for ref in filter(None, (spec.kept_seed_ref, first_password_ref)):
            with contextlib.suppress(InstanceFailed):
                values[ref] = await records.secret(self._id, ref) or await self._secret(ref)
        await records.keep_secrets(self._id, values | await self.pool.stored_keys())
        return Seed(
            user_data=values.get(spec.user_data_ref, b""),
            password_hash=values.get(spec.password_ref, b"").decode(errors="replace"),
            vendor_data=values.get(spec.vendor_data_ref, b""),
            kept_files=values.get(spec.kept_seed_ref, b""),
            first_password=values.get(spec.first_password_ref, b""),
        )

    async def _forget_first_password(self) -> None:
        if (ref := self._record.entry.first_password_ref) and await self._ports.records.secret(self._id, ref):
            await self._seed()  # stores the secrets again, without the first password

    async def _secret(self, ref: str) -> bytes:
        async with self._around.places.secrets:
            return await self._around.fetch_secret(ref, self._id)

    async def _nameservers(self) -> tuple[str, ...]:
        networks = self._record.entry.networks
        configured = [address for network in networks for address in network.nameservers]
        # A guest reaches only servers of an IP version that it has.
        versions = {_ip_version(address) for network in networks for address in network.addresses}
        if self._record.entry.single_nic:  # a guest with only private NICs has no IPv6
            versions.discard(6)
        servers = configured or await self._ports.network.nameservers()
        usable = [server for server in servers if _ip_version(server) in versions]
        if networks and not usable:
            _log.warning("a guest can reach no name server: see `networks set --nameserver`", allocation_id=self._id)
        return tuple(usable[:MAX_NAMESERVERS])

    async def _attach(self) -> Tap | None:
        await self._around.apply_rules()
        tap = await self._ports.network.attach(self._record.entry) if self._record.entry.networks else None
        self.situation.attached = True
        return tap
