"""Post signed events to one receiver, over an HTTP/1.1 connection that is kept while events keep coming.

This uses h11 and not httpx, because it must connect to the very addresses that it has checked. A library would resolve
the name again, and could get another answer. Of a response only the status is used, so a webhook cannot read from a
service that it reaches.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cached_property
from http import HTTPStatus
from typing import Final

import h11

import bettercompute
from bettercompute.models.events import EventShape
from bettercompute.pki.web_trust import as_lenient_as_curl
from bettercompute.services.webhooks.bodies import body_of
from bettercompute.services.webhooks.credentials import Credentials
from bettercompute.services.webhooks.destinations import parse_url, why_refused
from bettercompute.text.quoting import printable
from bettercompute.transport import tcp
from bettercompute.transport.calls import DialFailed, DialKind
from bettercompute.transport.proxy import proxy_for
from bettercompute.world import Clock

__all__ = ["Egress", "Outcome", "Receiver"]

# The timeout of an attempt, from the DNS lookup to the HTTP status. Standard Webhooks recommends 15 to 30 s.
_ATTEMPT_S: Final = 15.0
# The body of a response is read only so that the connection can be reused. These limit the time and bytes for that.
_BODY_S: Final = 0.25
_BODY_BYTES_MAX: Final = 64 * 1024
# A firewall may silently drop an idle connection, and a request on it would hang.
_IDLE_MS_MAX: Final = 30_000
_ERROR_CHARACTERS_MAX: Final = 500
# Webhooks have their own threads for DNS lookups. The event loop has only a few, and a name server that hangs must not
# block them for the rest of the process.
_LOOKUPS: Final = ThreadPoolExecutor(max_workers=128, thread_name_prefix="webhook-lookup")


@dataclass(frozen=True, kw_only=True)
class Egress:
    """How this process reaches receivers."""

    allow_loopback: bool = False
    ca_der: bytes = field(default=b"", repr=False)
    """CA certificates that are trusted in addition to the system's trust store."""
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    """May name a proxy."""

    @cached_property
    def tls(self) -> ssl.SSLContext:
        """Return the context for `https`. It takes a while to load, and many installations never need it."""
        context = as_lenient_as_curl(ssl.create_default_context())
        if self.ca_der:
            context.load_verify_locations(cadata=self.ca_der)
        return context


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The result of one delivery attempt."""

    error: str | None
    """None: the receiver has accepted the event."""
    status: int | None = None
    retry_after_ms: int = 0


class Receiver:
    """The client of one webhook, for one request at a time."""

    def __init__(self, credentials: Credentials, *, body_format: str, egress: Egress, clock: Clock) -> None:
        self._credentials = credentials
        self._destination = parse_url(credentials.url)
        self._format = body_format
        self._egress = egress
        self._clock = clock
        self._connection: _Connection | None = None
        self._last_used_at_ms = 0

    async def post(self, event: EventShape) -> Outcome:
        """Make one attempt. Whatever the receiver or the network does is an outcome, and raises nothing."""
        if self._clock.monotonic_ms() - self._last_used_at_ms > _IDLE_MS_MAX:
            self.close()
        try:
            async with asyncio.timeout(_ATTEMPT_S):
                connection, response = await self._exchange(event)
        except (OSError, h11.ProtocolError, DialFailed) as error:
            self.close()
            return Outcome(error=printable(_explain(error))[:_ERROR_CHARACTERS_MAX])
        is_reusable = await connection.finish()
        if not is_reusable:
            self.close()
        self._last_used_at_ms = self._clock.monotonic_ms()
        return _outcome(response)

    def close(self) -> None:
        """Drop the connection. The next request opens another."""
        if self._connection is not None:
            self._connection.abort()
            self._connection = None

    async def _exchange(self, event: EventShape) -> tuple[_Connection, h11.Response]:
        body = body_of(event, body_format=self._format)
        destination = self._destination
        headers = [
            ("host", destination.authority),
            ("user-agent", f"better-compute/{bettercompute.__version__}"),
            ("content-type", "application/json"),
            ("content-length", str(len(body))),
            *self._credentials.signed_headers(message_id=event.id, body=body, now_ms=self._clock.now_ms()),
        ]
        if destination.authorization is not None:
            headers.append(("authorization", destination.authorization))
        request = h11.Request(method="POST", target=destination.target, headers=headers)
        if self._connection is not None:
            # A server may close an idle connection at any time. That is no failure, so retry on a new connection.
            with contextlib.suppress(OSError, h11.RemoteProtocolError):
                return self._connection, await self._connection.send(request, body)
            self.close()
        self._connection = await self._connect()
        return self._connection, await self._connection.send(request, body)

    async def _connect(self) -> _Connection:
        host, port = self._destination.host, self._destination.port
        secure = self._destination.scheme == "https"
        if why := why_refused(host, allow_loopback=self._egress.allow_loopback):
            raise DialFailed(DialKind.BAD_TARGET, f"{host} is {why}")
        # A proxy resolves the name out of our sight. That is safe only with TLS, where the peer must prove its name.
        proxy = proxy_for(host, port, self._egress.environment) if secure else None
        if proxy is not None:
            sock = await tcp.connect(host, port, proxy=proxy)
        else:
            sock = await tcp.connect_first(self._permitted_addresses(await _resolve(host, port)))
        try:
            if secure:
                name = host.removesuffix(".")
                return _Connection(
                    *await asyncio.open_connection(sock=sock, ssl=self._egress.tls, server_hostname=name)
                )
            return _Connection(*await asyncio.open_connection(sock=sock))
        except BaseException:
            sock.close()
            raise

    def _permitted_addresses(self, found: Sequence[tcp.AddressInfo]) -> list[tcp.AddressInfo]:
        # In a result of `getaddrinfo`, `[4][0]` is the IP address.
        refusals = [why_refused(info[4][0], allow_loopback=self._egress.allow_loopback) for info in found]
        if all(refusals):
            resolved = f"{self._destination.host} resolves to {found[0][4][0]}"
            raise DialFailed(DialKind.BAD_TARGET, f"{resolved}, which is {refusals[0]}")
        return [info for info, refusal in zip(found, refusals, strict=True) if refusal is None]


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=_BODY_BYTES_MAX)
        self._received_bytes = 0

    async def send(self, request: h11.Request, body: bytes) -> h11.Response:
        """Send a request, and return the status and headers of its response."""
        if self._writer.is_closing() or self._reader.at_eof():
            raise ConnectionResetError("it has closed the connection")
        self._received_bytes = 0
        parts = (request, h11.Data(data=body), h11.EndOfMessage())
        self._writer.write(b"".join(self._http.send(part) or b"" for part in parts))
        while not isinstance(response := await self._next(), h11.Response):
            pass  # an interim response, such as 100
        return response

    async def finish(self) -> bool:
        """Discard the body of the response. Return whether the connection can take another request."""
        try:
            async with asyncio.timeout(_BODY_S):
                while not isinstance(await self._next(), h11.EndOfMessage):
                    pass
            self._http.start_next_cycle()
        except OSError, h11.ProtocolError:
            return False
        # Surplus bytes would be mistaken for the response to the next event.
        surplus, _ = self._http.trailing_data
        return not surplus

    def abort(self) -> None:
        self._writer.transport.abort()

    async def _next(self) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            data = await self._reader.read(_BODY_BYTES_MAX)
            self._received_bytes += len(data)
            if not data:
                raise ConnectionResetError("it has closed the connection without an answer")
            if self._received_bytes > 2 * _BODY_BYTES_MAX:
                raise h11.RemoteProtocolError("the response is too long")
            self._http.receive_data(data)
        return event


async def _resolve(host: str, port: int) -> Sequence[tcp.AddressInfo]:
    try:
        return await asyncio.get_running_loop().run_in_executor(
            _LOOKUPS, socket.getaddrinfo, host, port, socket.AF_UNSPEC, socket.SOCK_STREAM
        )
    except (OSError, UnicodeError) as error:
        raise DialFailed(DialKind.NAME_LOOKUP, f"{host} has no address: {error}") from error


def _outcome(response: h11.Response) -> Outcome:
    status = response.status_code
    if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
        return Outcome(error=None, status=status)
    error = f"it answers {status}"
    if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
        error += ", and redirects are not followed: set the final URL"
    # Only a number of seconds counts, not a date. Nine digits bound what a hostile receiver can make us parse.
    seconds = dict(response.headers).get(b"retry-after", b"")[:9]
    return Outcome(error=error, status=status, retry_after_ms=int(seconds) * 1000 if seconds.isdigit() else 0)


def _explain(error: OSError | h11.ProtocolError | DialFailed) -> str:
    if isinstance(error, DialFailed):
        return error.message
    if isinstance(error, TimeoutError):
        return f"it does not answer within {_ATTEMPT_S:g} s"
    if isinstance(error, h11.ProtocolError):
        return "its answer is not HTTP/1.1"  # h11's text would quote the answer
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted ({error.verify_message}): a private CA goes into ca_file of [webhooks]"
    if isinstance(error, ssl.SSLError):
        return f"TLS has failed ({error.reason}): check that the port speaks https"
    if isinstance(error, tcp.AllAddressesFailed):
        return f"it cannot be reached ({error})"
    return error.strerror or str(error) or "it has closed the connection"
