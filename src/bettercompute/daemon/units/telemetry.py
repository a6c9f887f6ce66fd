"""`host.telemetry`: send heartbeat and status metrics by OTLP. See docs/desired-state.md, "Sections".

Nothing is queued: metrics that the receiver does not accept are dropped.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Mapping
from dataclasses import replace
from typing import Final
from urllib.parse import unquote, urlsplit

from bettercompute import __version__
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.handlers import _upload as upload
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.units.otlp import Gauge, Point, encode
from bettercompute.daemon.units.unit import UnitParts
from bettercompute.protocol import messages

INTERVAL_S: Final = 60.0
TIMEOUT_S: Final = 10.0
METRICS_PATH: Final = "/v1/metrics"

# The destinations allowed for log uploads, plus loopback and plain HTTP: a collector often runs on the host itself.
_ALLOWED: Final = LogsSettings(allow_http=True, allow_networks=("127.0.0.0/8", "::1/128"))
_UNAUTHORISED: Final = frozenset({401, 403})
_HEADER_LINE = re.compile(r"([^=:]+):(.*)")


class Telemetry:
    """The `Unit` that exports the host's metrics."""

    def __init__(self, parts: UnitParts) -> None:
        self._parts = parts
        self._headers: Mapping[str, str] = {}
        self._headers_for: messages.HostTelemetry | None = None
        """The settings that `_headers` was fetched for. The cache keeps exports going without the control plane."""

    async def apply(self, host: messages.HostSection) -> None:
        """Send the current metrics."""
        settings = host.telemetry
        if settings != self._headers_for:
            secret = await self._parts.secret(settings.headers_ref, "telemetry") if settings.headers_ref else b""
            self._headers, self._headers_for = parse_headers(secret), settings
        url = metrics_url(settings.otlp_endpoint)
        status = await self._post(url, self._encode_metrics())
        if status in _UNAUTHORISED:
            self._headers_for = None  # the secret may have been replaced
        if not 200 <= status < 300:
            raise SectionFailed("receiver-refused", f"{url} answered with status {status}")

    def pause_s(self, host: messages.HostSection, *, failures: int) -> float:
        """Return the configured interval, capped at `INTERVAL_S` after a failure."""
        interval_s = host.telemetry.interval_ms / 1000 or INTERVAL_S
        return min(interval_s, INTERVAL_S) if failures else interval_s

    async def _post(self, url: str, body: bytes) -> int:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                target = await upload.resolve_target(url, (), settings=_ALLOWED)
                target = replace(target, headers={**self._headers, "content-type": "application/x-protobuf"})
                return await upload.send(
                    "POST", target, body, size_bytes=len(body), ca_file=None, cure="add it to the host's CAs"
                )
        except TimeoutError:
            raise SectionFailed("receiver-away", f"{url} did not answer within {TIMEOUT_S:g} s") from None
        except HandlerFailed as failure:
            if failure.reason == "upload-not-allowed":
                raise SectionFailed(
                    "not-allowed", f"{url} has a link-local, metadata or reserved address: name another receiver"
                ) from None
            raise SectionFailed("receiver-away", failure.message) from None

    def _encode_metrics(self) -> bytes:
        parts = self._parts
        load = parts.load()
        values = [
            ("system.cpu.load_average.1m", "{thread}", load.load1),
            ("system.cpu.load_average.5m", "{thread}", load.load5),
            ("system.cpu.load_average.15m", "{thread}", load.load15),
            ("system.linux.memory.available", "By", load.available_memory_bytes),
            ("system.uptime", "s", load.uptime_ms / 1000),
            ("bcd.commands.running", "{command}", load.running_commands),
            ("bcd.events.pending", "{event}", load.pending_events),
            ("bcd.journal.size", "By", load.journal_bytes),
            *((f"bcd.pressure.{field.name}", "%", value) for field, value in parts.pressure().ListFields()),
        ]
        gauges = [Gauge(name=name, unit=unit, points=[Point(value)]) for name, unit, value in values]
        conditions = [Point(1, {"type": item.type, "reason": item.reason}) for item in parts.conditions()]
        gauges.append(Gauge(name="bcd.condition", unit="{condition}", points=conditions))
        resource = {
            "service.name": "bcd",
            "service.version": __version__,
            "service.instance.id": parts.node_id,
            "host.name": socket.gethostname(),
        }
        return encode(gauges, resource=resource, scope="bcd", at_ms=parts.world.clock.now_ms())


def metrics_url(endpoint: str) -> str:
    """Return the URL for metrics. The endpoint may already include the metrics path."""
    split = urlsplit(endpoint)
    return split._replace(path=split.path.rstrip("/").removesuffix(METRICS_PATH) + METRICS_PATH).geturl()


def parse_headers(secret: bytes) -> Mapping[str, str]:
    """Read lines of `Name: value`, or `name=value,name=value` as in OTEL_EXPORTER_OTLP_HEADERS."""
    pairs = []
    try:
        for line in secret.decode("utf-8-sig").splitlines():
            if header := _HEADER_LINE.fullmatch(line):
                pairs.append((header[1], header[2]))
            else:
                entries = (entry.split("=", 1) for entry in line.split(",") if entry.strip())
                pairs += [(name, unquote(value)) for name, value in entries]
        return upload.checked_headers([(name.strip(), value.strip()) for name, value in pairs])
    except (ValueError, HandlerFailed):
        # The original error messages would quote the secret.
        raise SectionFailed(
            "bad-secret", f"the secret of headers_ref must have up to {upload.HEADERS_MAX} ASCII lines of `Name: value`"
        ) from None


UNIT = Telemetry
