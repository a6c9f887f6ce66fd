"""Encodes gauges as an `ExportMetricsServiceRequest` of OpenTelemetry, and reads the answer.

The field numbers are those of opentelemetry.proto.metrics.v1, which is stable. Only the tests use the
`opentelemetry-proto` package, because it would restrict the protobuf version on every host.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

_FIXED_64 = 1
_LENGTH_DELIMITED = 2

_Value = TypeVar("_Value", int, bytes)


@dataclass(frozen=True, slots=True)
class Point:
    """One value of a gauge."""

    value: float
    attributes: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Gauge:
    """A metric. Without points it is left out."""

    name: str
    unit: str
    points: Sequence[Point]


def encode(gauges: Iterable[Gauge], *, resource: Mapping[str, str], scope: str, at_ms: int) -> bytes:
    """Return the body of one export."""
    # The numbers are protobuf field numbers. The request has resource_metrics (1), with resource (1) and scope_metrics
    # (2). That has scope (1) and metrics (2). A scope's name and a resource's attributes are field 1.
    metrics = (_field(2, _metric(gauge, at_ms)) for gauge in gauges if gauge.points)
    scope_metrics = _field(2, _field(1, _text(1, scope)), *metrics)
    return _field(1, _field(1, _attributes(1, resource)), scope_metrics)


def rejection(response: bytes) -> tuple[int, str]:
    """Return how many points an `ExportMetricsServiceResponse` rejects, and why."""
    # partial_success (1) has rejected_data_points (1) and error_message (2).
    partial_success = _read(response, 1, b"")
    return _read(partial_success, 1, 0), _read(partial_success, 2, b"").decode(errors="replace")


def status_message(status: bytes) -> str:
    """Return the message of a `google.rpc.Status`, which is the body of a refusal."""
    return _read(status, 2, b"").decode(errors="replace")


def _read(message: bytes, number: int, default: _Value) -> _Value:
    """Return a field of a message, or `default` if it has no such field or is not a message."""
    try:
        fields = UnknownFieldSet(Empty.FromString(message))  # to `Empty`, every field is unknown, so all are kept
    except DecodeError:
        return default
    values = (fields[at].data for at in range(len(fields)) if fields[at].field_number == number)
    return next((value for value in values if isinstance(value, type(default))), default)


def _metric(gauge: Gauge, at_ms: int) -> bytes:
    # A metric has name (1), unit (3) and gauge (5), which has data_points (1). A data point has time_unix_nano (3),
    # as_double (4) and attributes (7).
    time_unix_nano = _tag(3, _FIXED_64) + struct.pack("<Q", at_ms * 1_000_000)
    data_points = (
        _field(1, time_unix_nano, _tag(4, _FIXED_64), struct.pack("<d", point.value), _attributes(7, point.attributes))
        for point in gauge.points
    )
    return _text(1, gauge.name) + _text(3, gauge.unit) + _field(5, *data_points)


def _attributes(number: int, values: Mapping[str, str]) -> bytes:
    # Each KeyValue has key (1) and value (2), which has string_value (1).
    return b"".join(_field(number, _text(1, key), _field(2, _text(1, value))) for key, value in values.items())


def _text(number: int, text: str) -> bytes:
    return _field(number, text.encode(errors="replace"))


def _field(number: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    return _tag(number, _LENGTH_DELIMITED) + _varint(len(content)) + content


def _tag(number: int, wire_type: int) -> bytes:
    return _varint(number << 3 | wire_type)


def _varint(value: int) -> bytes:
    """Encode 7 bits per byte, lowest first. The top bit says that another byte follows."""
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _varint(value >> 7)
