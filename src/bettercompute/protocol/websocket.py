"""The protocol over HTTP/1.1, for nodes behind a TLS-terminating proxy: paths, headers, statuses and close codes.

Before the upgrade a refusal is an HTTP answer with gRPC's status and trailers as headers. After it the same values are
in the close frame, whose reason has room for 123 bytes. See docs/internals/protocol.md, "WebSocket".
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from types import MappingProxyType
from typing import Final

from bettercompute.protocol import service
from bettercompute.protocol.limits import MIB
from bettercompute.protocol.statuses import (
    PUSHBACK_TRAILER,
    REASON_TRAILER,
    SERVER_TIME_TRAILER,
    STATUS_OF,
    Reason,
    Status,
)

SESSION_PATH: Final = "/v1/session"
STREAM_PATHS: Final[Mapping[str, str]] = MappingProxyType(
    {SESSION_PATH: service.SESSION, "/v1/release": service.FETCH_RELEASE}
)
"""The calls that each use a WebSocket, by path."""
POST_PATHS: Final[Mapping[str, str]] = MappingProxyType({"/v1/join": service.JOIN, "/v1/renew": service.RENEW})
"""The calls with one request and one answer, by their path."""
SUBPROTOCOL: Final = "bc.agent.v1"
MESSAGE_TYPE: Final = "application/x-protobuf"
NONCE_HEADER: Final = "x-bc-nonce"
NODE_PROOF_HEADER: Final = "x-bc-proof"
GATEWAY_PROOF_HEADER: Final = "x-bc-gateway-proof"
# A WebSocket message holds whole frames of the session or parts of them.
MESSAGE_BYTES_MAX: Final = 16 * MIB

NORMAL_CLOSURE: Final = 1000
GOING_AWAY: Final = 1001
PROTOCOL_ERROR: Final = 1002
UNSUPPORTED_DATA: Final = 1003
MESSAGE_TOO_BIG: Final = 1009
SERVICE_RESTART: Final = 1012
STATUS_CODE_BASE: Final = 4000
"""The base of the close codes that carry a gRPC status: code = base + status."""
_REASON_CHARS_MAX: Final = 80
CLOSE_CODES: Final[Mapping[str, int]] = MappingProxyType(
    {
        Reason.STOPPING: GOING_AWAY,
        Reason.COMPRESSED: PROTOCOL_ERROR,
        Reason.FRAME_TOO_LARGE: MESSAGE_TOO_BIG,
    }
)
"""The reasons that have a close code of RFC 6455."""
_STATUS_BY_CODE: Final[Mapping[int, Status]] = MappingProxyType(
    {
        NORMAL_CLOSURE: Status.OK,
        GOING_AWAY: Status.UNAVAILABLE,
        PROTOCOL_ERROR: Status.INVALID_ARGUMENT,
        UNSUPPORTED_DATA: Status.INVALID_ARGUMENT,
        MESSAGE_TOO_BIG: Status.INVALID_ARGUMENT,
        SERVICE_RESTART: Status.UNAVAILABLE,
    }
)
_HTTP_STATUSES: Final[Mapping[Status, HTTPStatus]] = MappingProxyType(
    {
        Status.OK: HTTPStatus.OK,
        Status.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
        Status.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
        Status.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
        Status.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
        Status.NOT_FOUND: HTTPStatus.NOT_FOUND,
        Status.UNIMPLEMENTED: HTTPStatus.NOT_FOUND,
        Status.ALREADY_EXISTS: HTTPStatus.CONFLICT,
        Status.ABORTED: HTTPStatus.CONFLICT,
        Status.FAILED_PRECONDITION: HTTPStatus.CONFLICT,
        Status.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
        Status.CANCELLED: HTTPStatus.SERVICE_UNAVAILABLE,
        Status.DEADLINE_EXCEEDED: HTTPStatus.SERVICE_UNAVAILABLE,
        Status.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    }
)


def http_status(status: int) -> HTTPStatus:
    """Return the HTTP status for a gRPC status. An unknown status, or one that only a server bug causes, gives 500."""
    try:
        return _HTTP_STATUSES.get(Status(status), HTTPStatus.INTERNAL_SERVER_ERROR)
    except ValueError:
        return HTTPStatus.INTERNAL_SERVER_ERROR


def encode_close(status: int, trailers: Mapping[str, str]) -> tuple[int, str]:
    """Return code and reason of the close frame that ends a session."""
    reason = trailers.get(REASON_TRAILER, "")[:_REASON_CHARS_MAX]
    fields = (reason, trailers.get(PUSHBACK_TRAILER, ""), trailers.get(SERVER_TIME_TRAILER, ""))
    return CLOSE_CODES.get(reason, STATUS_CODE_BASE + status), ";".join(fields).rstrip(";")


def decode_close(code: int, text: str) -> tuple[int, dict[str, str]] | None:
    """Return gRPC status and trailers of a close frame. None: the code has no status, as for a lost connection."""
    values = text.split(";") if text else []
    names = (REASON_TRAILER, PUSHBACK_TRAILER, SERVER_TIME_TRAILER)
    trailers = {name: value for name, value in zip(names, values, strict=False) if value}
    if STATUS_CODE_BASE <= code <= STATUS_CODE_BASE + max(Status):
        return code - STATUS_CODE_BASE, trailers
    if code not in _STATUS_BY_CODE:
        return None
    reason = trailers.get(REASON_TRAILER, "")
    return STATUS_OF[Reason(reason)] if reason in CLOSE_CODES else _STATUS_BY_CODE[code], trailers
