"""The controller that exports the fleet's metrics: nodes by state, and the time until certificates expire.

Every worker exports the same numbers, so a query takes `max` or `min` over workers, not the sum.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from cryptography import x509
from prometheus_client import CollectorRegistry, Gauge

from bettercompute import telemetry
from bettercompute.pki import certificates
from bettercompute.store import doctor, nodes
from bettercompute.store.database import Database

__all__ = ["FleetMetricsController", "fleet_gauges"]

_STATES = ("joined", "connected", "disconnected", "unreachable")


def fleet_gauges(registry: CollectorRegistry) -> tuple[Gauge, Gauge]:
    """Register and return the gauges of nodes and of certificates."""
    return (
        Gauge(telemetry.METRIC_NODES, "Nodes in each state.", ("state",), registry=registry),
        Gauge(
            telemetry.METRIC_CERTIFICATE_LEFT,
            "Time until a certificate expires: each CA in the worker's key folder, and the first of the live gateways.",
            ("what",),
            registry=registry,
        ),
    )


class FleetMetricsController:
    """Reads the numbers periodically, so that a scrape costs no query."""

    name = "fleet-metrics"
    interval_ms = 10_000

    def __init__(
        self,
        database: Database,
        *,
        registry: CollectorRegistry,
        authorities: Callable[[], Mapping[str, x509.Certificate]],
    ) -> None:
        self._database = database
        self._authorities = authorities
        self._nodes, self._certificate_left = fleet_gauges(registry)

    async def reconcile(self) -> bool:
        """Set the gauges. If the database does not answer they have no value, because an old one would look healthy."""
        try:
            counts = await nodes.state_counts(self._database)
            gateways = await doctor.gateways(self._database)
            now_ms = (await doctor.server(self._database)).now_ms
        finally:
            self._nodes.clear()
            self._certificate_left.clear()
        for state in _STATES:
            self._nodes.labels(state=state).set(counts.get(state, 0))
        if serving_ms := [one.serving_left_ms for one in gateways if one.live and one.serving_left_ms is not None]:
            self._certificate_left.labels(what="gateway").set(min(serving_ms) / 1000)
        for what, certificate in self._authorities().items():
            self._certificate_left.labels(what=what).set((certificates.not_after_ms(certificate) - now_ms) / 1000)
        return False
