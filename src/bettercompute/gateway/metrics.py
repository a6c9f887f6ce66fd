"""The gateway's metrics. Their names are defined in `telemetry`."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from bettercompute import telemetry

SECONDS_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5)


class GatewayMetrics:
    """One set of metrics, in a registry of its own unless given one: two gateways may live in one process."""

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        self.registry = registry = registry or CollectorRegistry()
        self.sessions = Gauge(telemetry.METRIC_GATEWAY_SESSIONS, "Live sessions", registry=registry)
        self.tunnels = Gauge(telemetry.METRIC_GATEWAY_TUNNELS, "Open tunnels", registry=registry)
        self.lease_left = Gauge(
            telemetry.METRIC_GATEWAY_LEASE_LEFT,
            "How long the lease is trusted. Below 5 means that renewals are failing",
            registry=registry,
        )
        self.loop_lag = Gauge(
            telemetry.METRIC_GATEWAY_LOOP_LAG,
            "Lag of the main loop. Above 2, new streams are refused `overloaded`",
            registry=registry,
        )
        self.hellos_pending = Gauge(
            telemetry.METRIC_GATEWAY_HELLOS_PENDING, "Running or queued Hello transactions", registry=registry
        )
        self.queue_seconds = Gauge(
            telemetry.METRIC_GATEWAY_QUEUE_SECONDS,
            "How long new nodes wait, for `tls` and then for `admission`",
            ["queue"],
            registry=registry,
        )
        self.connections_dropped = Counter(
            telemetry.METRIC_GATEWAY_CONNECTIONS_DROPPED,
            "Connections that ended `before-tls`, or were cut off for `abuse`",
            ["reason"],
            registry=registry,
        )
        self.refusals = Counter(
            telemetry.METRIC_GATEWAY_REFUSALS, "Refused calls", ["method", "reason"], registry=registry
        )
        self.closes = Counter(telemetry.METRIC_GATEWAY_CLOSES, "Ended sessions", ["reason"], registry=registry)
        self.handed_over = Counter(
            telemetry.METRIC_GATEWAY_HANDED_OVER, "Sessions asked to reconnect", ["reason"], registry=registry
        )
        self.hello_seconds = Histogram(
            telemetry.METRIC_GATEWAY_HELLO_SECONDS, "Hello transactions", buckets=SECONDS_BUCKETS, registry=registry
        )
        self.batch_seconds = Histogram(
            telemetry.METRIC_GATEWAY_BATCH_SECONDS, "Group commits", buckets=SECONDS_BUCKETS, registry=registry
        )
        self.facts_written = Counter(telemetry.METRIC_GATEWAY_FACTS_WRITTEN, "Facts written", registry=registry)
        self.facts_failed = Counter(telemetry.METRIC_GATEWAY_FACTS_FAILED, "Frames not written", registry=registry)
        self.facts_poisoned = Counter(
            telemetry.METRIC_GATEWAY_FACTS_POISONED, "Frames that cannot be stored; see the log", registry=registry
        )
        self.facts_late = Counter(
            telemetry.METRIC_GATEWAY_FACTS_LATE, "Results for finished or unknown commands", registry=registry
        )
        self.facts_backwards = Counter(
            telemetry.METRIC_GATEWAY_FACTS_BACKWARDS,
            "States older than the stored one",
            registry=registry,
        )
        self.dispatched = Counter(telemetry.METRIC_GATEWAY_COMMANDS_DISPATCHED, "Commands sent", registry=registry)
        self.busy = Counter(telemetry.METRIC_GATEWAY_COMMANDS_BUSY, "Commands requeued", registry=registry)
        self.zombies = Counter(
            telemetry.METRIC_GATEWAY_ZOMBIES,
            "Sessions whose node reconnected before the old stream noticed",
            registry=registry,
        )
