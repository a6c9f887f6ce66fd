"""The daemon's instances part: it reports the host's capacity, and starts the worker with the first instance.

The *worker* runs the host's VMs, and reaches the hypervisor, disks and network through its `Ports`. `Hosting` measures
the host and opens those ports. `Fitness` checks the host's requirements, such as KVM. A *statement* is the part of a
report that the node signs, and its `room` is the host's capacity. With *thin disks*, disk space is overcommitted.

An `entry` is the spec of one instance, and an *allocation* is that instance's share of this host.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Literal

import structlog

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.instances.disks.disk_usage import DiskUsage
from bettercompute.daemon.instances.fitness import Fitness
from bettercompute.daemon.instances.hosting import Hosting, LocalHosting
from bettercompute.daemon.instances.memory.watch import MemoryWatch
from bettercompute.daemon.instances.runtime import InstanceFailed, is_obeyed
from bettercompute.daemon.optional import Offer
from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.daemon.tasks import cancel_all, wait_for_event
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.tunnel_requests import DiskRequest
from bettercompute.world import Clock

if TYPE_CHECKING:
    from bettercompute.daemon.instances.importing.disk_pass import Line
    from bettercompute.daemon.instances.ports import Ports, Progress, Secret
    from bettercompute.daemon.instances.worker import Worker

__all__ = ["InstancesPart"]

_log = structlog.get_logger("bcd.instances")

# Seconds between capacity measurements: normally, with thin disks, and while the disk is full.
_MEASURE_S: Final = 60.0
_THIN_MEASURE_S: Final = 15.0
_FULL_MEASURE_S: Final = 5.0
# How long `start` waits for the first measurement.
_FIRST_MEASURE_S: Final = 20.0
_NO_SPACE_REASONS: Final = ("disk-full", "no-disk")
# The delay that batches changes into one report, and the minimum gap between two reports.
_GATHER_S: Final = 0.03
_REPORT_GAP_S: Final = 0.2


class InstancesPart:
    """Passes the instances of the signed spec to the worker, and its statuses to the node's reports."""

    def __init__(
        self,
        hosting_of: Callable[[DaemonConfig], Hosting | None],
        *,
        entries: Callable[[], messages.InstancesSection],
        refusal: Callable[[], SectionFailed | None],
        fetch_secret: Callable[[str, str], Awaitable[bytes]],
        report_soon: Callable[[], None],
        conditions: Conditions,
        clock: Clock,
        boot_id: str,
        lend_devices: Callable[[messages.InstanceSpec], Awaitable[None]] | None = None,
        is_enabled: Callable[[], bool] = lambda: True,
        is_connected: Callable[[], bool] = lambda: True,
        gateway_heard_ms: Callable[[], int | None] | None = None,
    ) -> None:
        """`entries` returns the signed spec's `instances` section, and `refusal` why the host must not apply it."""
        self._hosting_of = hosting_of
        self._section = entries
        self._refusal = refusal
        self._fetch_secret = fetch_secret
        self._report_soon = report_soon
        self._conditions = conditions
        self._clock = clock
        self._boot_id = boot_id
        self._lend_devices = lend_devices
        self._is_enabled = is_enabled
        self._is_connected = is_connected
        self._gateway_heard_ms = gateway_heard_ms
        self._config: DaemonConfig | None = None
        self._hosting: Hosting | None = None
        self._capacity: messages.HostRoom | None = None
        """None until the capacity is measured. Until then, no instances are reported."""
        self._storage = messages.VolumeStorage()
        self._usage = DiskUsage()
        self._filled: set[str] = set()
        """The allocations whose disks had all their data before `_usage` was measured."""
        self._reported_free_bytes = 0
        self._is_spec_refused = False
        self._was_empty = False
        """Before its worker began, the host had no instance, neither on its disk nor in its spec."""
        self._worker: Worker | None = None
        self._worker_task: asyncio.Task[None] | None = None
        self._report_due = asyncio.Event()
        self._measure_due = asyncio.Event()
        self._fitness = Fitness(
            conditions,
            may_host=lambda: refusal() is None,
            is_enabled=lambda: self._worker is not None or is_enabled(),
            changed=self._report_due.set,
        )
        self._memory = MemoryWatch(
            section=entries,
            running=lambda: {} if self._worker is None else self._worker.memory.running(),
            judged=self._fitness.record_memory_verdicts,
            changed=self._report_due.set,
        )
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def hosts(self) -> bool:
        """Whether the node can host instances, because it has a runtime."""
        return self._hosting is not None

    async def start(self, config: DaemonConfig) -> None:
        """Apply this configuration. Changed settings restart the worker, which no guest notices."""
        before = self._config
        if before is not None and self._worker is not None:
            config = _keep_runtime_and_folder(config, before=before)
        self._config = config
        has_same_settings = before is not None and before.instances == config.instances
        if self._worker is None or not has_same_settings:
            await self._end_worker()
            self._hosting, self._capacity = self._hosting_of(config), None
            # Schedule a check of the requirements. With the same settings, the last results apply until then.
            self._fitness.follow(self._hosting, is_same=has_same_settings)
            self._report_due.set()
            with contextlib.suppress(TimeoutError):  # a disk that hangs must not keep operators from the node
                async with asyncio.timeout(_FIRST_MEASURE_S):
                    await self._measure()
        self._tasks = self._tasks or [
            asyncio.create_task(self._measure_regularly(), name="room"),
            asyncio.create_task(self._fitness.run(), name="fitness"),
            asyncio.create_task(self._memory.run(), name="memory"),
            asyncio.create_task(self._report_changes(), name="instance reports"),
        ]
        self.spec_changed()

    async def close(self) -> None:
        """End the worker. The guests run on."""
        self._hosting = None
        await cancel_all(*self._tasks)
        # There is no host to check any more.
        self._fitness.follow(None)
        await self._end_worker()

    def advertised(self) -> Offer:
        """Return the runtime drivers and the capabilities that the host advertises when it connects."""
        if self._hosting is None:
            return Offer()
        # The capabilities that are left out here go into the signed report: see `_measure`.
        names = [name for name in self._hosting.capabilities() if not capabilities.is_in_report(name)]
        return Offer(capabilities=names, drivers=self._hosting.manifests())

    def spec_changed(self) -> None:
        """Pass the current specs to the worker. A host that refuses them keeps what it has, and reports nothing."""
        refused = self._refusal() is not None
        if refused != self._is_spec_refused:
            self._is_spec_refused = refused
            self._report_due.set()
        specs = [] if refused else self._section().instances
        if self._worker is None and self._capacity is not None and not refused:
            requests_vm = any(map(is_obeyed, specs))
            if requests_vm or self._section().blocks or self._section().pools:  # `blocks` are null routes
                self._begin_worker()
            else:
                self._was_empty = True
        if self._worker is not None:
            self._worker.take(specs)
        if self._section().pools:  # their statuses repeat parts of the spec
            self._report_due.set()
        # Check the requirements again if the node has become a VM host, or has ceased to be one.
        self._fitness.standing_changed()
        self._memory.spec_changed()

    def measure_soon(self) -> None:
        """Measure the capacity again, because something may have changed it, such as a reservation of huge pages."""
        self._measure_due.set()

    def add_to_report(self, report: messages.StatusReport) -> None:
        """Fill in the instances and the space for disks."""
        if (statuses := self._statuses()) is not None:
            report.instances.extend(statuses)
            for status in report.instances:
                status.ClearField("spec")  # only the signed statement carries specs
            report.volume_storage.CopyFrom(self._storage)
            # An instance has run out of disk space, although the last measurement found some.
            if not self._fitness.is_full and any(status.reason in _NO_SPACE_REASONS for status in statuses):
                self.measure_soon()

    def add_to_statement(self, body: messages.AttestedReportBody) -> None:
        """Fill in the instances and the capacity, which the node signs."""
        statuses = self._statuses()
        # The worker's first poll of the runtime can take minutes, and a host that reports no capacity gets no new VMs.
        # A host that was empty need not wait for that poll: it knows that it has no instances.
        if statuses is None and self._was_empty and self._refusal() is None:
            statuses = []
        if self._capacity is not None and statuses is not None:
            body.instances.extend(statuses)
            body.room.CopyFrom(self._capacity)
            self._add_usage(body)
            self._memory.add_to(body)
            body.room.lacks.extend(self._fitness.lacks)
            if (emulator := self._fitness.emulator) is not None:
                body.room.emulator.CopyFrom(emulator)
            body.cpu_models.extend(self._fitness.cpu_models)
            body.pools.extend(map(self._pool_status, self._section().pools))
            if self._worker is not None:
                body.null_routes.extend(self._worker.ports.network.announced())
                body.nat_leases.extend(self._worker.nat_leases)
                body.guest_needs.extend(self._worker.guest_needs)

    def guests(self) -> set[str] | None:
        """Return the allocations of the instances that are not deleted. None: they are not known."""
        if (statuses := self._statuses()) is None:
            return None
        # A lost instance is reported as deleted with a reason. It returns if its folder is mounted again.
        return {
            status.allocation_id
            for status in statuses
            if status.state != messages.INSTANCE_STATE_DELETED or status.reason
        }

    def guests_up(self) -> dict[str, bool] | None:
        """Return the allocations whose guests may have a process, each with whether it is starting. None: not known."""
        if self._worker is not None:
            return self._worker.guests_up()
        awaits_measurement = self._hosting is not None and self._capacity is None
        return None if awaits_measurement else {}

    async def snapshot(
        self,
        payload: messages.InstanceSnapshotPayload,
        *,
        authorization: bytes,
        progress: Callable[[str, int | None], Awaitable[None]],
    ) -> messages.InstanceSnapshotResult:
        """Upload a plain copy of a disk of an instance. Raises `HandlerFailed`, like `back_up` and `verify`."""
        return await self._require_worker().snapshot(payload, authorization=authorization, progress=progress)

    async def back_up(
        self, payload: messages.InstanceSnapshotPayload, *, secret: Secret, progress: Progress
    ) -> messages.InstanceSnapshotResult:
        """Stream all disks of an instance into backup storage."""
        return await self._require_worker().back_up(payload, secret=_raising_instance_failed(secret), progress=progress)

    async def verify(
        self, payload: messages.InstanceVerifyPayload, *, secret: Secret, progress: Progress
    ) -> messages.InstanceVerifyResult:
        """Say whether a backup can be restored. The host need not have an instance."""
        if self._worker is None and self._capacity is not None and self._refusal() is None:
            self._begin_worker()
        return await self._require_worker().verify(payload, secret=_raising_instance_failed(secret), progress=progress)

    async def probe(self, allocation_id: str) -> messages.InstanceProbeResult:
        """Probe at which IP addresses a guest answers. During an import, probe the source VM."""
        return await self._require_worker().probe(allocation_id)

    async def set_password(self, allocation_id: str, *, user: str, password: str) -> None:
        """Let the guest agent set a user's password. Raises `HandlerFailed`."""
        await self._require_worker().set_password(allocation_id, user=user, password=password)

    async def check(self) -> list[messages.HostCheck]:
        """Inspect and test the host, if it may run guests. Raises `HandlerFailed`."""
        if (refusal := self._refusal()) is not None:
            raise HandlerFailed(refusal.reason, refusal.message)
        await self._measure()
        living = (spec for spec in self._section().instances if spec.state != messages.INSTANCE_STATE_DELETED)
        verdicts = await self._fitness.check(sold_page_bytes={spec.placement.huge_page_bytes for spec in living})
        if self._section().pools and isinstance(self._hosting, LocalHosting) and self._hosting.is_real:
            verdicts = [*verdicts, *await self._hosting.examine_for_pools()]
        if self._worker is not None:
            self._worker.try_firewall_soon()
        return [verdict.check for verdict in verdicts]

    # The next methods serve tunnels. They raise `InstanceFailed` or `RuntimeDown`.

    def entry_of(self, instance_id: str) -> messages.InstanceSpec | None:
        """Return an instance's signed spec, if the host applies it and the instance is not deleted."""
        if self._worker is None or self._refusal() is not None:
            return None
        specs = (spec for spec in self._section().instances if spec.instance_id == instance_id)
        return next(filter(self._worker.hosts, specs), None)

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        """Return a connected, non-blocking socket."""
        return await self._ports().runtime.open_console(allocation_id, name)

    async def read_log(self, allocation_id: str, last_bytes: int) -> bytes:
        """Return the end of what the guest has written to its serial line."""
        return await self._ports().runtime.read_log(allocation_id, last_bytes=last_bytes)

    async def connect(self, entry: messages.InstanceSpec, port: int) -> socket.socket:
        """Return a non-blocking socket that is connected to a port of the guest. Also raises `OSError`."""
        return await self._ports().connect(entry, port)

    async def write_disk(self, allocation_id: str, request: DiskRequest, line: Line) -> None:
        """Let a tunnel write to a disk of an instance that is being imported. Also raises `OSError` and `Refused`."""
        if self._worker is None:
            raise InstanceFailed("interrupted", "the host's worker is restarting")
        await self._worker.write_disk(allocation_id, request, line)

    def _require_worker(self) -> Worker:
        if (refusal := self._refusal()) is not None:
            raise HandlerFailed(refusal.reason, refusal.message)
        if self._worker is None:
            raise HandlerFailed("no-instance", "the host has no instances: see `instances show`")
        return self._worker

    def _ports(self) -> Ports:
        if self._worker is None:
            raise InstanceFailed("not-running", "this host has no instances")
        return self._worker.ports

    def _statuses(self) -> list[messages.InstanceStatus] | None:
        """Return the statuses of the instances. None: they are not known yet, or the host refuses its spec."""
        if self._capacity is None or self._refusal() is not None:
            return None
        return [] if self._worker is None else self._worker.statuses()

    @property
    def _free_bytes(self) -> int:
        """The free disk space, including cached images and trash that can be evicted."""
        return self._storage.available_bytes + self._usage.removable_bytes

    def _add_usage(self, body: messages.AttestedReportBody) -> None:
        body.room.disk_free_bytes = self._reported_free_bytes = self._free_bytes
        for status in body.instances:
            status.disk_filled = status.allocation_id in self._filled
            if status.disk_filled or status.allocation_id in self._usage.used_bytes:
                status.disk_used_bytes = self._usage.used_bytes.get(status.allocation_id, 0)
        # A root disk was created or deleted since the last measurement, so `_usage` is out of date.
        if self._section().thin_disks and _filled_among(body.instances) != self._filled:
            self.measure_soon()

    def _pool_status(self, pool: messages.HostPool) -> messages.PoolStatus:
        if self._worker is None:  # no guest can use the pool, so the host confirms the pool's fence at once
            return messages.PoolStatus(name=pool.name, cleared_fence=pool.fence)
        return self._worker.pool_status(pool)

    def _begin_worker(self) -> None:
        # Imported late: a host without instances must stay small.
        from bettercompute.daemon.instances.worker import Worker

        if self._hosting is None:
            return
        self._worker = Worker(
            self._hosting.open(),
            runtime_name=self._hosting.runtime_name,
            clock=self._clock,
            boot_id=self._boot_id,
            conditions=self._conditions,
            fetch_secret=self._secret,
            changed=self._report_due.set,
            lend_devices=self._lend_devices,
            section=self._section,
            backed_bytes=self._memory.backed_bytes,
            is_connected=self._is_connected,
            gateway_heard_ms=self._gateway_heard_ms,
            # An unsigned spec looks empty, and must not end a null route.
            obeys=lambda: self._refusal() is None and self._is_enabled(),
        )
        self._worker_task = asyncio.create_task(self._worker.run(), name="instances")

    async def _end_worker(self) -> None:
        if self._worker is not None and self._worker_task is not None:
            self._capacity = None  # nothing is reported, and no other worker begins
            await cancel_all(self._worker_task)
            await self._worker.save_usage()
        self._worker = self._worker_task = None
        self._was_empty = False

    async def _secret(self, ref: str, allocation_id: str) -> bytes:
        fetch = _raising_instance_failed(lambda ref: self._fetch_secret(ref, allocation_id))
        return await fetch(ref)

    async def _measure(self) -> None:
        """Measure the capacity and the disks, and start the worker if the host's folder turns out to have instances."""
        if (hosting := self._hosting) is None:
            return
        usage = DiskUsage()
        # Taken before the measurement: a disk that is completed meanwhile may have been measured half written.
        filled = _filled_among(self._statuses() or ())
        try:
            capacity, storage = await hosting.measure()
            capacity.capabilities[:] = filter(capabilities.is_in_report, hosting.capabilities())
            # Tell the memory watch which host to measure, and how much RAM it has.
            await self._memory.follow(hosting, capacity)
            if self._worker is not None:
                disks = self._worker.ports.disks
                usage, storage = await disks.usage(), await disks.storage()
            needs_worker = self._worker is None and await hosting.has_instances()
        except (OSError, InstanceFailed) as error:
            _log.warning("the capacity for instances cannot be measured: check `[instances] folder`", why=str(error))
            return
        # The part was reconfigured or closed during the measurement.
        if hosting is not self._hosting:
            return
        if needs_worker and self._worker is None:
            self._was_empty = False
            self._begin_worker()
        if capacity != self._capacity:
            self._report_due.set()
        self._capacity, self._storage, self._usage = capacity, storage, usage
        # With thin disks, report again when the free space has changed by more than 1 % of the capacity.
        has_drifted = abs(self._free_bytes - self._reported_free_bytes) > capacity.disk_bytes // 100
        if self._section().thin_disks and (has_drifted or filled != self._filled):
            self._report_due.set()
        self._filled = filled
        self._fitness.measured(storage, usage)
        self.spec_changed()

    async def _measure_regularly(self) -> None:
        while True:
            usual_s = _THIN_MEASURE_S if self._section().thin_disks else _MEASURE_S
            await wait_for_event(self._measure_due, timeout_s=_FULL_MEASURE_S if self._fitness.is_full else usual_s)
            if self._worker_task is not None and self._worker_task.done():
                _log.error(
                    "the worker for instances has failed and starts again", exc_info=self._worker_task.exception()
                )
                await self._end_worker()
            await self._measure()

    async def _report_changes(self) -> None:
        while True:
            await wait_for_event(self._report_due, timeout_s=None)
            await asyncio.sleep(_GATHER_S)
            self._report_due.clear()
            self._report_soon()
            await asyncio.sleep(_REPORT_GAP_S)


def _keep_runtime_and_folder(config: DaemonConfig, *, before: DaemonConfig) -> DaemonConfig:
    """Return `config` with the old values of the settings that cannot change while the worker runs."""
    kept = replace(config.instances, runtime=before.instances.runtime, folder=before.instances.folder)
    if kept != config.instances:
        _log.warning("on a host with instances, `runtime` and `folder` change only with a restart")
    return replace(config, instances=kept)


def _filled_among(statuses: Iterable[messages.InstanceStatus]) -> set[str]:
    """Return the undeleted allocations whose root disks the host has finished creating (`made`)."""
    return {
        status.allocation_id for status in statuses if status.made and status.state != messages.INSTANCE_STATE_DELETED
    }


def _raising_instance_failed(fetch: Secret) -> Secret:
    """Wrap a secret fetcher so that it raises `InstanceFailed`, as ports do."""

    async def secret(ref: str) -> bytes:
        try:
            return await fetch(ref)
        except HandlerFailed as failure:
            raise InstanceFailed(failure.reason, failure.message) from None

    return secret
