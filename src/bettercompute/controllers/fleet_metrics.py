"""The controllers that read the fleet's metrics. Only one worker, the leader, does so.

See docs/operate/monitoring.md.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

from cryptography import x509

from bettercompute import telemetry
from bettercompute.capacity import calendar, gpus
from bettercompute.capacity.room import Host
from bettercompute.controllers.exported_metrics import FleetMetrics
from bettercompute.errors import BetterComputeError
from bettercompute.pki import certificates
from bettercompute.rollouts import pace
from bettercompute.services.doctor.service import DoctorService
from bettercompute.services.instances import orders
from bettercompute.services.storage import brakes
from bettercompute.store import capacity, dispatch_pauses, doctor, leadership, nodes, webhooks
from bettercompute.store import fleet_metrics as store
from bettercompute.store.database import Database
from bettercompute.store.machines import MachineState
from bettercompute.vms import lacks
from bettercompute.vms.states import State as InstanceState
from bettercompute.workflows.fence import RestartBlocker
from bettercompute.world import Clock

__all__ = ["FleetMetricsController", "SlowMetricsController"]

_INTERVAL_MS = 10_000
_LEASE_MS = 3 * _INTERVAL_MS
_RESIGN_TIMEOUT_S = 1
# An event's timestamp is that of its INSERT, but it is visible only after the commit. So counting lags by this much.
_COMMIT_LAG_MS = 10_000
# How far back a new leader counts events. After a long time without a leader, as after a database restore, counting
# all of them would show a burst that did not happen.
_CATCH_UP_MS_MAX = 600_000
_SLOW_INTERVAL_MS = 60_000
_HOSTS_PAGE = 500

_NODE_STATES = ("joined", "connected", "disconnected", "unreachable")
_GATEWAY_STATES = ("live", "draining", "expired")
_COMMAND_STATES = ("pending", "dispatched", "acked", "running")
_INSTANCE_STATES = tuple(state for state in InstanceState if state is not InstanceState.DELETED)
_GPU_STATES = ("free", "held", "not-clean", "fault", "unavailable")
_DISK_STATES = {lacks.DISK_LOW: "low", lacks.DISK_FULL: "full"}


class FleetMetricsController:
    """Competes for leadership, and as the leader reads the metrics that the database can count by itself."""

    name = "fleet-metrics"
    interval_ms = _INTERVAL_MS

    def __init__(
        self,
        database: Database,
        metrics: FleetMetrics,
        *,
        clock: Clock,
        holder: str,
        authorities: Callable[[], Mapping[str, x509.Certificate]],
    ) -> None:
        self._database = database
        self._metrics = metrics
        self._clock = clock
        # This process's name in the leader lease.
        self._holder = holder
        # Returns this server's certificates, by their value of the metric's `what` label.
        self._read_certificates = authorities

    async def reconcile(self) -> bool:
        """Renew the leader lease, count the events since the last renewal by any worker, and set the gauges.

        Return False, because a run leaves no work for the next.
        """
        # Read the clock before renewing, so that the lease expires locally before another worker can take it.
        requested_ms = self._clock.monotonic_ms()
        renewal = await leadership.renew(self._database, name=self.name, holder=self._holder, lease_ms=_LEASE_MS)
        if renewal is None:  # another worker leads
            self._metrics.stand_by()
            return False
        self._metrics.lead(until_ms=requested_ms + _LEASE_MS)
        # Both ends lag equally, so this window begins where that of the previous renewal ended.
        after_ms = max(renewal.previous_ms, renewal.now_ms - _CATCH_UP_MS_MAX) - _COMMIT_LAG_MS
        until_ms = renewal.now_ms - _COMMIT_LAG_MS
        self._metrics.count(await store.events(self._database, after_ms=after_ms, until_ms=until_ms))
        for name, states, read in (
            (telemetry.METRIC_NODES, _NODE_STATES, nodes.state_counts),
            (telemetry.METRIC_COMMANDS_OPEN, _COMMAND_STATES, store.open_commands),
            (telemetry.METRIC_ROLLOUTS, sorted(pace.OPEN), store.open_rollouts),
            (telemetry.METRIC_INSTANCES, _INSTANCE_STATES, store.instances),
            (telemetry.METRIC_MACHINES, tuple(MachineState), store.machines),
        ):
            self._metrics.set(name, _with_zeros(states, await read(self._database)))
        # A pause without a command kind applies to all kinds.
        paused = {kind or "all": 1 for kind in await dispatch_pauses.kinds(self._database)}
        self._metrics.set(telemetry.METRIC_DISPATCH_PAUSED, {"all": 0} | paused)
        delays_s = {webhook.name: webhook.delay_ms / 1000 for webhook in await webhooks.list_all(self._database)}
        self._metrics.set(telemetry.METRIC_WEBHOOK_DELAY, delays_s)
        await self._read_gateways_and_certificates(now_ms=renewal.now_ms)
        return False

    async def resign(self) -> None:
        """Give up the leader lease. If the database does not answer, the lease runs out instead."""
        if self._metrics.is_leading:
            self._metrics.stand_by()
            with contextlib.suppress(BetterComputeError, OSError, TimeoutError):
                async with asyncio.timeout(_RESIGN_TIMEOUT_S):
                    await leadership.resign(self._database, name=self.name, holder=self._holder)

    async def _read_gateways_and_certificates(self, *, now_ms: int) -> None:
        gateways = await doctor.gateways(self._database)
        states = Counter(_gateway_state(live=gateway.live, draining=gateway.draining) for gateway in gateways)
        self._metrics.set(telemetry.METRIC_GATEWAYS, _with_zeros(_GATEWAY_STATES, states))
        left_ms = {
            what: certificates.not_after_ms(certificate) - now_ms
            for what, certificate in self._read_certificates().items()
        }
        # For `gateway`, report the certificate that expires first: this server's, or that of any live gateway.
        for gateway in gateways:
            if gateway.live and gateway.serving_left_ms is not None:
                left_ms["gateway"] = min(gateway.serving_left_ms, left_ms.get("gateway", gateway.serving_left_ms))
        self._metrics.set(telemetry.METRIC_CERTIFICATE_LEFT, {what: ms / 1000 for what, ms in left_ms.items()})


class SlowMetricsController:
    """Counts GPUs and disks and runs `doctor` once a minute, in its own loop so that it cannot delay the lease."""

    name = "slow-metrics"
    interval_ms = _INTERVAL_MS

    def __init__(self, database: Database, metrics: FleetMetrics, *, clock: Clock, doctor: DoctorService) -> None:
        self._database = database
        self._metrics = metrics
        self._clock = clock
        self._doctor = doctor
        # Delay the first run: the process's other roles are still starting, and `doctor` would report them as missing.
        self._due_ms = clock.monotonic_ms() + _INTERVAL_MS // 2
        self._uncounted_host_ids: list[str] = []
        """The hosts that the current count of GPUs has yet to read."""
        self._gpus_by_state = Counter[str]()
        self._hosts_by_disk_state = Counter[str]()

    async def reconcile(self) -> bool:
        """Count the GPUs of one page of hosts, if this worker leads and a count is due. Return whether more follow."""
        if not self._metrics.is_leading:
            self._uncounted_host_ids = []
            return False
        if not self._uncounted_host_ids:
            if self._clock.monotonic_ms() < self._due_ms:
                return False
            self._due_ms = self._clock.monotonic_ms() + _SLOW_INTERVAL_MS
            await self._set_unpaged_gauges()
            await self._begin_count()
        page = await capacity.hosts(
            self._database,
            node_ids=self._uncounted_host_ids[-_HOSTS_PAGE:],
            label_keys=calendar.LABEL_KEYS,
            with_gpus=True,
            with_peaks=False,
        )
        del self._uncounted_host_ids[-_HOSTS_PAGE:]
        for host in page:
            self._gpus_by_state.update(_gpu_states(host))
            self._hosts_by_disk_state.update(_disk_states(host))
        if not self._uncounted_host_ids:
            self._metrics.set(telemetry.METRIC_GPUS, _with_zeros(_GPU_STATES, self._gpus_by_state))
            self._metrics.set(
                telemetry.METRIC_HOST_DISKS, _with_zeros(_DISK_STATES.values(), self._hosts_by_disk_state)
            )
        return bool(self._uncounted_host_ids)

    async def _set_unpaged_gauges(self) -> None:
        """Run `doctor`, and set its gauge and those of failovers and paid changes."""
        results = await self._doctor.examine()
        self._metrics.set(telemetry.METRIC_DOCTOR_LEVEL, {result.name: result.finding.level for result in results})
        # A `brake` is the reason why the failover of a VM is held back.
        blocked_failovers = Counter(
            failover.brake.value for failover in await brakes.list_blocked_failovers(self._database)
        )
        self._metrics.set(telemetry.METRIC_FAILOVER_HELD, _with_zeros(RestartBlocker, blocked_failovers))
        # A paid change is a change that a shop has sold, and that the instance does not have yet.
        paid_changes = Counter(await orders.states(self._database))
        self._metrics.set(telemetry.METRIC_PAID_CHANGES, _with_zeros((orders.WAITING, orders.BLOCKED), paid_changes))

    async def _begin_count(self) -> None:
        """Begin a new count of GPUs and disks, which `reconcile` carries out a page of hosts at a time."""
        self._uncounted_host_ids, _never_enabled = await capacity.node_ids(self._database)
        self._gpus_by_state.clear()
        self._hosts_by_disk_state.clear()


def _gateway_state(*, live: bool, draining: bool) -> str:
    if not live:
        return "expired"
    return "draining" if draining else "live"


def _gpu_states(host: Host) -> Iterator[str]:
    """Yield the state of each GPU and MIG part. An idle one is `unavailable` if its host takes no bookings."""
    if not host.devices:
        return
    # A device also counts as held if it shares hardware with an allocated one.
    allocated = gpus.blocked(host.devices, host.holders)
    idle_state = "unavailable" if calendar.why_closed(host) else "free"
    for device in host.devices:
        if device.HasField("fault"):
            yield "fault"
        elif device.device_id in allocated:
            yield "held"
        else:
            # `not_clean` says why a device cannot be handed over, for example because a process still uses it.
            yield "not-clean" if device.not_clean else idle_state


def _disk_states(host: Host) -> set[str]:
    # Skip offline hosts, and disabled hosts that are empty.
    if host.away_since_ms is not None or not (host.enabled or host.allocations):
        return set()
    # `room.lacks` lists the requirements that the host reports as missing.
    return {_DISK_STATES[requirement.reason] for requirement in host.room.lacks if requirement.reason in _DISK_STATES}


def _with_zeros(states: Iterable[str], counts: Mapping[str, int]) -> dict[str, int]:
    """Give every state a series, because Prometheus cannot tell a missing one from a failed scrape."""
    return {str(state): counts.get(state, 0) for state in states}
