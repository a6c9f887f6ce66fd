"""`host.telemetry`: send heartbeat and status metrics by OTLP. See docs/fleet/desired-state.md, "Sections".

Nothing is queued: metrics that the receiver does not accept are dropped.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote, urlsplit

from bettercompute import __version__
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.handlers import _upload as upload
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.units.otlp import Gauge, Point, encode, rejection, status_message
from bettercompute.daemon.units.unit import UnitParts
from bettercompute.protocol import messages
from bettercompute.transport.retry_after import parse_retry_after_s

if TYPE_CHECKING:
    import httpx

INTERVAL_S: Final = 60.0
TIMEOUT_S: Final = 10.0
METRICS_PATH: Final = "/v1/metrics"

# The destinations allowed for log uploads, plus loopback and plain HTTP: a collector often runs on the host itself.
_ALLOWED_DESTINATIONS: Final = LogsSettings(allow_http=True, allow_networks=("127.0.0.0/8", "::1/128"))
_UNAUTHORISED: Final = frozenset({401, 403})
_OVERLOADED: Final = frozenset({429, 503})
_PROTOBUF: Final = "application/x-protobuf"
_ANSWER_BYTES_MAX: Final = 64 * 1024
_MESSAGE_CHARS_MAX: Final = 300
# Shorter words of a secret are not masked. The masking of scripts' output has the same minimum.
_SECRET_CHARS_MIN: Final = 8
_HEADER_LINE = re.compile(r"([^=:]+):(.*)")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Response:
    status: int
    retry_after: str
    body: bytes
    """Empty unless it is protobuf: a spec must not be a way to read what other services on the host answer."""


class Telemetry:
    """The `Unit` that exports the host's metrics."""

    def __init__(self, parts: UnitParts) -> None:
        self._parts = parts
        self._headers: Mapping[str, str] = {}
        self._headers_for: messages.HostTelemetry | None = None
        """The settings that `_headers` was fetched for. The cache keeps exports going without the control plane."""
        self._requested_pause_s: float | None = None
        """The receiver's request to slow down. If set, even to 0, a retry waits at least the configured interval."""

    async def apply(self, host: messages.HostSection) -> None:
        """Send the current metrics."""
        settings = host.telemetry
        self._requested_pause_s = None
        if settings != self._headers_for:
            secret = await self._parts.secret(settings.headers_ref, "telemetry") if settings.headers_ref else b""
            self._headers, self._headers_for = parse_headers(secret), settings
        url = metrics_url(settings.otlp_endpoint)
        answer = await self._post(url, self._encode_metrics())
        if 200 <= answer.status < 300:
            rejected, why = rejection(answer.body)
            if rejected:
                self._requested_pause_s = 0  # no early retry: wait the whole interval
                raise SectionFailed("receiver-refused", f"{url} rejected {rejected} points{self._masked_suffix(why)}")
            return
        if answer.status in _UNAUTHORISED:
            self._headers_for = None  # the secret may have been replaced
        if answer.status in _OVERLOADED:
            self._requested_pause_s = parse_retry_after_s(answer.retry_after, now_ms=self._parts.world.clock.now_ms())
        why = self._masked_suffix(status_message(answer.body))
        raise SectionFailed("receiver-refused", f"{url} answered with status {answer.status}{why}")

    def pause_s(self, host: messages.HostSection, *, failures: int) -> float:
        """Return the time until the next export: normally the configured interval.

        After a failure it is at most `INTERVAL_S`, unless the receiver has rejected points or requested a pause.
        """
        interval_s = host.telemetry.interval_ms / 1000 or INTERVAL_S
        if self._requested_pause_s is not None:
            return max(interval_s, self._requested_pause_s)
        return min(interval_s, INTERVAL_S) if failures else interval_s

    def _masked_suffix(self, message: str) -> str:
        """Return the receiver's message as the end of a sentence. Mask our API keys, which it may quote."""
        secret_words = " ".join(self._headers.values()).split()  # `Bearer KEY` may be quoted without `Bearer`
        for word in sorted(secret_words, key=len, reverse=True):  # longest first: one may contain another
            if len(word) >= _SECRET_CHARS_MIN:
                message = message.replace(word, "***")
        return f": {message[:_MESSAGE_CHARS_MAX]!a}" if message else ""

    async def _post(self, url: str, body: bytes) -> _Response:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                # Log uploads already have the client that we need: it refuses forbidden addresses.
                target = await upload.resolve_target(url, (), settings=_ALLOWED_DESTINATIONS)
                headers = {**self._headers, "content-type": _PROTOBUF, "accept-encoding": "identity"}
                async with upload.request(
                    "POST",
                    replace(target, headers=headers),
                    body,
                    ca_file=None,
                    cure="add it to the host's CAs",
                    transfer="upload to",
                ) as response:
                    return await _read_response(response)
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


async def _read_response(response: httpx.Response) -> _Response:
    body = b""
    if response.headers.get("content-type", "").lower().startswith(_PROTOBUF):
        async for chunk in response.aiter_raw():
            body += chunk
            if len(body) > _ANSWER_BYTES_MAX:
                break
    return _Response(status=response.status_code, retry_after=response.headers.get("retry-after", ""), body=body)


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
    except ValueError, HandlerFailed:
        # The original error messages would quote the secret.
        raise SectionFailed(
            "bad-secret", f"the secret of headers_ref must have up to {upload.HEADERS_MAX} ASCII lines of `Name: value`"
        ) from None


UNIT = Telemetry  # `UnitRunner` looks this name up
