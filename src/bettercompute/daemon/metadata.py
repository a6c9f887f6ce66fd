"""The metadata service: gives instances that run on this host their identity tokens, by HTTP.

An instance is identified by its address in the node's signed spec. The header `Metadata` and the refusal of
`X-Forwarded-For` keep a proxy or a web page from requesting a token on an instance's behalf (SSRF). See
docs/fleet/workload-identity.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from types import MappingProxyType
from typing import Final
from urllib.parse import parse_qs

import h11
import structlog

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.optional import Offer
from bettercompute.daemon.session.workload_tokens import WorkloadToken
from bettercompute.protocol.limits import MAX_NAME_CHARS
from bettercompute.protocol.statuses import Reason, refuse

log = structlog.get_logger("bcd.metadata")

PATH: Final = "/v1/identity/token"
REQUEST_TIMEOUT_S: Final = 10.0
REQUEST_BYTES_MAX: Final = 16 << 10
# Instances are untrusted: they must not exhaust bcd's file descriptors, and none may take all the connections.
CONNECTIONS_MAX: Final = 256
CONNECTIONS_PER_ADDRESS_MAX: Final = 32
# From <linux/in.h>. A Python that was built for an old C library has no name for it.
IP_FREEBIND: Final = 15

# The control plane's reason for refusing a token -> the HTTP status, and the fix to show.
_REFUSALS: Final[Mapping[str, tuple[HTTPStatus, str]]] = MappingProxyType(
    {
        "audience": (HTTPStatus.BAD_REQUEST, "ask for one of the audiences under [identity] of the control plane"),
        "not-bound": (HTTPStatus.FORBIDDEN, "the newest spec of this host does not have this instance running"),
        "access-denied": (HTTPStatus.FORBIDDEN, "a host that a customer controls gets no tokens"),
        "disabled": (HTTPStatus.FORBIDDEN, "the control plane needs an issuer under [identity]"),
        "rate-limited": (HTTPStatus.TOO_MANY_REQUESTS, "reuse a token until it expires"),
    }
)


@dataclass(frozen=True, slots=True)
class _Response:
    status: HTTPStatus
    body: Mapping[str, object]


class MetadataService:
    """Answers one request for each connection."""

    def __init__(
        self,
        *,
        instance_at: Callable[[str], str | None],
        token: Callable[[str, str], Awaitable[WorkloadToken]],
    ) -> None:
        """`instance_at` maps an address to an instance id. `token` fetches a token for an instance and audience."""
        self._instance_at = instance_at
        self._token = token
        self._server: asyncio.Server | None = None
        self._connection_counts = Counter[str]()

    async def start(self, address: str) -> None:
        """Listen on ADDRESS:PORT. Refuses with INVALID_CONFIG if it cannot be bound."""
        host, _, port = address.rpartition(":")
        try:
            listener = _bind(host.strip("[]"), int(port))
            self._server = await asyncio.start_server(self._serve, sock=listener, limit=REQUEST_BYTES_MAX)
        except OSError as error:
            raise refuse(
                Reason.INVALID_CONFIG, f"imds.listen: cannot listen on {address}: {error.strerror or error}"
            ) from None

    @property
    def port(self) -> int:
        """Return the port that it listens on."""
        assert self._server is not None, "it was started"
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening."""
        if self._server is not None:
            self._server.close()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self._server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        address = (writer.get_extra_info("peername") or ("",))[0]
        if (
            self._connection_counts.total() >= CONNECTIONS_MAX
            or self._connection_counts[address] >= CONNECTIONS_PER_ADDRESS_MAX
        ):
            writer.close()
            return
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
        self._connection_counts[address] += 1
        try:
            async with asyncio.timeout(2 * REQUEST_TIMEOUT_S):  # `_read` may use half; the rest is for the answer
                request = await _read(connection, reader)
                if request is not None:
                    answer = await self._answer(request, address=address)
                    await _write(connection, writer, answer, head_only=request.method == b"HEAD")
        except h11.RemoteProtocolError as error:
            with contextlib.suppress(h11.LocalProtocolError, ConnectionError):
                await _write(connection, writer, _error_response(HTTPStatus.BAD_REQUEST, str(error)))
        except TimeoutError, ConnectionError:
            log.debug("a request was not finished")
        finally:
            self._connection_counts -= Counter([address])  # drops an address at 0
            writer.close()

    async def _answer(self, request: h11.Request, *, address: str) -> _Response:
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in request.headers}
        path, _, query = request.target.decode("latin-1").partition("?")
        if path != PATH:
            return _error_response(HTTPStatus.NOT_FOUND, f"the only path is {PATH}")
        if request.method != b"GET":
            return _error_response(HTTPStatus.METHOD_NOT_ALLOWED, "use GET")
        if headers.get("metadata", "").lower() != "true" or "x-forwarded-for" in headers:
            return _error_response(HTTPStatus.BAD_REQUEST, "send the header `Metadata: true`, and do not use a proxy")
        instance_id = self._instance_at(address)
        if instance_id is None:
            return _error_response(HTTPStatus.FORBIDDEN, f"no instance of this host has the address {address}")
        audience = parse_qs(query).get("audience", [""])[0]
        # The gateway ends the whole session for a frame with a NUL or an overlong text.
        if len(audience) > MAX_NAME_CHARS or not audience.isprintable():
            return _no_token("audience")
        result = await self._token(instance_id, audience)
        if result.error:
            return _no_token(result.error)
        return _Response(HTTPStatus.OK, {"token": result.token, "expires_at": result.expires_at_ms // 1000})


class MetadataPart:
    """The service as an `optional.OptionalPart` of the node. It keeps its first address until bcd restarts."""

    def __init__(self, service: MetadataService) -> None:
        self._service = service
        self._listens = False

    async def start(self, config: DaemonConfig) -> None:
        """Start to listen, unless the service is listening already."""
        if not self._listens and config.metadata_listen:
            await self._service.start(config.metadata_listen)
            self._listens = True

    async def close(self) -> None:
        """Stop listening."""
        await self._service.close()

    def advertised(self) -> Offer:
        """Return an empty offer: this service adds no capability to the node's Hello message."""
        return Offer()


def _bind(host: str, port: int) -> socket.socket:
    """Bind even to an address that the host does not have yet: the instances' bridge may come up after bcd."""
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        listener.bind((host, port))
    except OSError:
        listener.close()
        raise
    return listener


async def _read(connection: h11.Connection, reader: asyncio.StreamReader) -> h11.Request | None:
    """Return the head of the request. None if the client has disconnected."""
    async with asyncio.timeout(REQUEST_TIMEOUT_S):
        while True:
            event = connection.next_event()
            if isinstance(event, h11.Request):
                return event
            if event is not h11.NEED_DATA:
                return None
            connection.receive_data(await reader.read(REQUEST_BYTES_MAX))


async def _write(
    connection: h11.Connection, writer: asyncio.StreamWriter, answer: _Response, *, head_only: bool = False
) -> None:
    body = json.dumps(answer.body).encode() + b"\n"
    headers = [
        ("content-type", "application/json"),
        ("content-length", str(len(body))),
        ("cache-control", "no-store"),
        ("connection", "close"),
    ]
    if answer.status == HTTPStatus.TOO_MANY_REQUESTS:
        headers.append(("retry-after", "10"))
    for event in (
        h11.Response(status_code=answer.status, reason=answer.status.phrase, headers=headers),
        h11.Data(data=b"" if head_only else body),
        h11.EndOfMessage(),
    ):
        writer.write(connection.send(event) or b"")
    await writer.drain()


def _no_token(error: str) -> _Response:
    status, fix = _REFUSALS.get(error, (HTTPStatus.SERVICE_UNAVAILABLE, "try again"))
    return _error_response(status, f"no token ({error}): {fix}")


def _error_response(status: HTTPStatus, message: str) -> _Response:
    return _Response(status, {"error": message})
