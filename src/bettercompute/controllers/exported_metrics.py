"""The fleet's metrics as a worker exports them. A scrape reads memory and costs no query.

One worker, the leader, holds a lease in the database. Only it exports the gauges, so a sum over workers counts nothing
twice. Every worker exports the counters, but only the leader increments them. So a new leader's series already exist
before their first increment, and Prometheus's `increase()` misses nothing.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.store.fleet_metrics import EventCounts
from bettercompute.world import Clock

__all__ = ["GAUGES", "FleetMetrics"]

# Each gauge has one label. This maps the metric name to (label name, description).
GAUGES: Final = {
    telemetry.METRIC_NODES: ("state", "Nodes in each state."),
    telemetry.METRIC_GATEWAYS: ("state", "Gateways that are `live`, `draining`, or whose lease has `expired`."),
    telemetry.METRIC_COMMANDS_OPEN: ("state", "Commands that have not ended."),
    telemetry.METRIC_DISPATCH_PAUSED: ("kind", "1 while dispatch is paused, for one kind of command or for `all`."),
    telemetry.METRIC_ROLLOUTS: ("state", "Rollouts that have not ended."),
    telemetry.METRIC_INSTANCES: ("state", "Instances that are not deleted."),
    telemetry.METRIC_MACHINES: ("state", "Bare-metal machines in each state."),
    telemetry.METRIC_GPUS: ("state", "GPUs and MIG parts by `free`, `held`, `not-clean`, `fault` and `unavailable`."),
    telemetry.METRIC_HOST_DISKS: ("state", "Connected hosts whose file system for instances is `low` or `full`."),
    telemetry.METRIC_PAID_CHANGES: ("state", "VMs that still lack a change that a shop has sold."),
    telemetry.METRIC_FAILOVER_HELD: ("brake", "Pooled VMs that should run, by what holds their failover back."),
    telemetry.METRIC_WEBHOOK_DELAY: ("webhook", "The age of the oldest event that a webhook has yet to send or pass."),
    telemetry.METRIC_DOCTOR_LEVEL: ("check", "The result of each check of `doctor`: 0 ok, 1 warning, 2 failed."),
    telemetry.METRIC_CERTIFICATE_LEFT: (
        "what",
        "Time until a certificate expires: each on the worker's server, and the first of the live gateways.",
    ),
}
_OUTCOMES: Final = (CommandState.SUCCEEDED, CommandState.FAILED, CommandState.CANCELLED, CommandState.EXPIRED)
_SECURITY_EVENTS: Final = tuple(
    value for name, value in vars(telemetry).items() if name.startswith("EVENT_") and value.startswith("security.")
)
# An old value would look healthy, so a gauge disappears if it cannot be read for this long.
_VALUE_AGE_MS_MAX: Final = 180_000
_NO_LEASE: Final = -math.inf


class FleetMetrics(Collector):
    """The latest values, and whether this worker may export them."""

    def __init__(self, registry: CollectorRegistry, *, clock: Clock) -> None:
        self._clock = clock
        self._leads_until_ms = _NO_LEASE
        # For each metric name: the monotonic time of the reading, and the values by label value.
        self._gauges: dict[str, tuple[int, Mapping[str, float]]] = {}
        Gauge(
            telemetry.METRIC_WORKER_LEADING,
            "1 on the worker that exports the fleet's gauges, else 0.",
            registry=registry,
        ).set_function(lambda: self.is_leading)
        finished = Counter(
            telemetry.METRIC_COMMANDS_FINISHED,
            "Commands that ended while this worker led.",
            ("outcome",),
            registry=registry,
        )
        security = Counter(
            telemetry.METRIC_SECURITY_EVENTS, "Security events while this worker led.", ("type",), registry=registry
        )
        self._finished = {state: finished.labels(state.name.lower()) for state in _OUTCOMES}
        self._security_events = {event_type: security.labels(event_type) for event_type in _SECURITY_EVENTS}
        registry.register(self)

    @property
    def is_leading(self) -> bool:
        """Return whether the lease still holds. It runs out by the local clock, even if the database hangs."""
        return self._clock.monotonic_ms() < self._leads_until_ms

    def lead(self, *, until_ms: int) -> None:
        """Export the gauges until this monotonic time."""
        self._leads_until_ms = until_ms

    def stand_by(self) -> None:
        """Stop exporting the gauges, and forget their values."""
        self._leads_until_ms = _NO_LEASE
        self._gauges.clear()

    def set(self, name: str, values: Mapping[str, float]) -> None:
        """Replace all series of one of `GAUGES`. The keys are the values of its label."""
        self._gauges[name] = self._clock.monotonic_ms(), values

    def count(self, events: EventCounts) -> None:
        """Add a period's events to the counters."""
        for state, counter in self._finished.items():
            counter.inc(events.finished_commands[state])
        for event_type, counter in self._security_events.items():
            counter.inc(events.by_type[event_type])

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the gauges for a scrape."""
        if not self.is_leading:
            return
        for name, (read_ms, values) in self._gauges.items():
            if self._clock.monotonic_ms() - read_ms <= _VALUE_AGE_MS_MAX:
                label, description = GAUGES[name]
                family = GaugeMetricFamily(name, description, labels=(label,))
                for label_value, value in values.items():
                    family.add_metric((label_value,), value)
                yield family
