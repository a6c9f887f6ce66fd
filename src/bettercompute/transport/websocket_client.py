"""The client of a gateway's HTTP/1.1 listener: Session and FetchRelease over WebSockets, Join and Renew by POST.

A WebSocket carries one call. The upgrade request waits for the first message, because the node's proof of identity
covers that message's hash. No message is sent before the gateway has proved its own identity.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Generator, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any, Protocol, cast

from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.http11 import Response
from websockets.protocol import OPEN
from websockets.streams import StreamReader
from websockets.typing import Subprotocol
from websockets.uri import WebSocketURI

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol import service, websocket
from bettercompute.protocol.addresses import authority_of, plain_host
from bettercompute.protocol.statuses import PUSHBACK_TRAILER, REASON_TRAILER, Status, format_pushback
from bettercompute.transport import https, tls
from bettercompute.transport.address_order import AddressOrder
from bettercompute.transport.calls import (
    FROM_PROXY,
    NO_METADATA,
    CallEnded,
    DialKind,
    EndKind,
    ServerCertificate,
)
from bettercompute.transport.client import CallRefused, parse_gateway_url
from bettercompute.transport.grpc_call import GRPC_STATUS, MessageReader, prefix, response_status
from bettercompute.transport.h2_connection import check_outbound
from bettercompute.transport.inbox import Inbox
from bettercompute.transport.limits import DEFAULT_LIMITS, STREAM_WINDOW_BYTES, TransportLimits
from bettercompute.transport.retry_after import parse_retry_after_s
from bettercompute.transport.tls_dial import TlsDial, dial_each_address
from bettercompute.transport.tls_errors import explain_tls_error
from bettercompute.transport.websocket_bounds import FrameBudget, slices
from bettercompute.world import World

ALPN = "http/1.1"
_RETRY_AFTER_STRETCH_MAX = 1.25
_POST_PATHS = {call: path for path, call in websocket.POST_PATHS.items()}
_STREAM_PATHS = {call: path for path, call in websocket.STREAM_PATHS.items()}


class Handshake(Protocol):
    """Mutual authentication of this node and the gateway."""

    def request_headers(self, first_message: bytes) -> Mapping[str, str]:
        """Return the headers that authenticate this node."""
        ...

    def check(self, headers: Mapping[str, str]) -> ServerCertificate:
        """Return the gateway's certificate. Raises `Refused` if the headers do not authenticate the gateway."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class WebSocketTarget:
    """The address of a gateway's HTTP/1.1 listener, and how to verify and reach it."""

    url: str
    """`wss://HOST[:PORT]`."""
    serving_ca_pins: tuple[bytes, ...]
    proxy_ca_file: Path | None = None
    """The CA of the proxy that terminates TLS. None: the server must present a pinned CA."""
    environment: Mapping[str, str] = field(default_factory=dict)
    handshake: Handshake | None = None
    """None: only for calls by POST."""
    timeout_s: float = 20.0
    address_order: AddressOrder | None = None
    """As in `DialTarget`."""


class WebSocketConnection:
    """A `Connection` for one Session. Each other call uses a TLS connection of its own."""

    def __init__(self, target: WebSocketTarget, *, world: World, limits: TransportLimits = DEFAULT_LIMITS) -> None:
        """Raises `DialFailed` for a malformed URL. Nothing is dialed before the first call."""
        self.serving_ca_pem: bytes | None = None
        self.closed = asyncio.Event()
        self._target = target
        self._world = world
        self._limits = limits
        self._host, self._port = parse_gateway_url("https" + target.url.removeprefix("wss"))
        self._authority = authority_of(self._host, self._port)
        self._call: WebSocketClientCall | None = None

    @property
    def server_certificate(self) -> ServerCertificate | None:
        """Return the certificate in the gateway's proof. None: the gateway is not authenticated yet."""
        return None if self._call is None else self._call.server_certificate

    @property
    def end(self) -> CallEnded | None:
        """Return why the connection ended."""
        return CallEnded(EndKind.CLOSED_HERE, "the WebSocket has ended") if self.closed.is_set() else None

    @property
    def last_heard_ms(self) -> int:
        """Return the monotonic time of the last data."""
        return 0 if self._call is None else self._call.last_heard_ms

    async def call(self, path: str, metadata: Mapping[str, str] = NO_METADATA) -> WebSocketClientCall:
        """Connect for the Session or a FetchRelease. Raises `DialFailed`, and `CallEnded` for any other call."""
        handshake, is_session = self._target.handshake, path == service.SESSION
        session_open = is_session and self._call is not None
        if path not in _STREAM_PATHS or handshake is None or session_open or self.closed.is_set():
            method = path.rpartition("/")[2]
            raise CallEnded(
                EndKind.CLOSED_HERE,
                f"cannot open a {method} call: only one session and release downloads work over WebSocket",
            )
        uri = WebSocketURI(True, plain_host(self._host), self._port, _STREAM_PATHS[path], "", None, None)
        call_type, closed = (WebSocketClientCall, self.closed) if is_session else (_Download, asyncio.Event())
        call = call_type(uri, metadata, handshake=handshake, closed=closed, world=self._world, limits=self._limits)
        await self._connect(call)
        if is_session:
            self._call = call
        return call

    async def unary(
        self, path: str, request: bytes, *, metadata: Mapping[str, str] = NO_METADATA, timeout_s: float
    ) -> bytes:
        """Send one message by POST and return the answer. See `Connection.unary`."""
        fields = {
            "host": self._authority,
            "content-type": websocket.MESSAGE_TYPE,
            "content-length": str(len(request)),
            "connection": "close",
            "user-agent": "better-compute",
            **metadata,
        }
        lines = [f"POST {_POST_PATHS[path]} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
        post = _Post("\r\n".join(lines).encode("ascii") + request)
        try:
            async with asyncio.timeout(timeout_s):
                await self._connect(post)
                answer = await post.answer
        except TimeoutError as error:
            raise Refused(
                f"no answer within {timeout_s} s; try again",
                status=Status.DEADLINE_EXCEEDED,
                reason="deadline-exceeded",
            ) from error
        finally:
            post.close()
        headers = _fields(answer)
        if answer.status_code == 200 and headers.get("content-type") == websocket.MESSAGE_TYPE:
            return bytes(answer.body)
        status, message = _refusal(answer)
        raise CallRefused(status=status, message=message, trailers=_trailers(answer, self._world))

    def close(self) -> None:
        """Close the connection."""
        if self._call is not None:
            self._call.cancel()
        self.closed.set()

    def close_when_unused(self) -> None:
        """Open no new call. The Session goes on until its end."""
        if self._call is None:
            self.closed.set()

    async def wait_closed(self) -> None:
        """Wait until the connection is closed."""
        await self.closed.wait()

    async def _connect(self, protocol: asyncio.BaseProtocol) -> None:
        target = self._target
        dialer = TlsDial(
            self._host,
            self._port,
            name=plain_host(self._host),
            environment=target.environment,
            limits=self._limits,
            order=target.address_order,
        )

        async def attempt() -> None:
            if target.proxy_ca_file is None:
                ca_pem = await dialer.find_pinned(target.serving_ca_pins, alpn=ALPN)
                context = tls.dialer_context(serving_ca_pem=ca_pem, identity=None, alpn=ALPN)
                await dialer.start(protocol, context)
            else:
                context = https.context_for(target.proxy_ca_file, target.environment)
                context.set_alpn_protocols([ALPN])
                await dialer.start(protocol, context, explain=_explain)

        await dial_each_address(attempt, where=self._authority, timeout_s=target.timeout_s, order=target.address_order)


def _explain(error: BaseException) -> tuple[DialKind, str]:
    """Explain a TLS error where the certificate is a proxy's and not the gateway's."""
    kind, text = explain_tls_error(error)
    return kind, https.explain(error, cure="name its CA by proxy_ca_file under [websocket]") or text


def _fields(answer: Response) -> dict[str, str]:
    return {name.lower(): value for name, value in answer.headers.raw_items()}


def _trailers(answer: Response, world: World) -> dict[str, str]:
    """Return the headers of a refusal. `Retry-After` becomes the pushback if there is none, as in a proxy's answer."""
    headers = _fields(answer)
    pause_s = parse_retry_after_s(headers.get("retry-after", ""), now_ms=world.clock.now_ms())
    if pause_s and PUSHBACK_TRAILER not in headers:
        # A proxy names the same pause to every node, so they would all return at once.
        stretch = world.dice.uniform(1, _RETRY_AFTER_STRETCH_MAX)
        headers[PUSHBACK_TRAILER] = format_pushback(int(max(pause_s, 1) * stretch * 1000))
    return headers


def _refusal(answer: Response) -> tuple[int, str]:
    """Return the gRPC status and message of a refusal. The gateway's own refusals have a grpc-status."""
    headers = _fields(answer)
    status, message = response_status(http_status=str(answer.status_code), fields=headers)
    if GRPC_STATUS in headers:
        return status, message
    if answer.status_code == HTTPStatus.UPGRADE_REQUIRED:
        fix = "it must pass WebSockets, with the headers Upgrade and Connection"
    elif answer.status_code >= HTTPStatus.INTERNAL_SERVER_ERROR:
        fix = "check that the gateway runs and that the proxy reaches it"
    else:
        fix = "check the address, and that the proxy's rules let this node through"
    return status, f"{FROM_PROXY} with HTTP status {answer.status_code}: {fix}"


class WebSocketClientCall(asyncio.Protocol):
    """A WebSocket as a `ClientCall`."""

    def __init__(
        self,
        uri: WebSocketURI,
        metadata: Mapping[str, str],
        *,
        handshake: Handshake,
        closed: asyncio.Event,
        world: World,
        limits: TransportLimits,
    ) -> None:
        self.status: int | None = None
        self.status_message = ""
        self.trailers: Mapping[str, str] = NO_METADATA
        self.server_certificate: ServerCertificate | None = None
        self.last_heard_ms = world.clock.monotonic_ms()
        self._protocol = ClientProtocol(
            uri, subprotocols=[Subprotocol(websocket.SUBPROTOCOL)], max_size=websocket.MESSAGE_BYTES_MAX
        )
        self._budget = FrameBudget(now_ms=self.last_heard_ms)
        self._metadata = metadata
        self._handshake = handshake
        self._connection_closed = closed
        self._world = world
        self._limits = limits
        self._transport: asyncio.Transport
        self._reader = MessageReader(limit=limits.message_bytes_max)
        self._inbox = Inbox()
        self._unread_bytes = 0
        self._upgrade_sent = False
        self._waiting: deque[bytes] = deque()
        """Messages held back until the gateway is authenticated."""
        self._writable = asyncio.Event()
        self._writable.set()
        self._ended = asyncio.Event()
        self._lost: CallEnded | None = None
        self._ping_timer: asyncio.TimerHandle | None = None

    # The caller's side

    @property
    def queued_bytes(self) -> int:
        """Return the bytes that are queued and not sent yet."""
        return self._transport.get_write_buffer_size() + sum(map(len, self._waiting))

    async def receive(self) -> bytes | None:
        """Return the next message. None: the answer is complete. Raises `CallEnded` if the call was aborted."""
        message = await self._inbox.get()
        if message is not None:
            self._unread_bytes -= len(message)
            if self._unread_bytes <= STREAM_WINDOW_BYTES // 2 and not self._transport.is_closing():
                self._transport.resume_reading()
        return message

    def send(self, message: bytes) -> None:
        """Queue a message. The first one triggers the upgrade request."""
        if self._ended.is_set():
            raise CallEnded(EndKind.FINISHED if self._lost is None else self._lost.kind, "the call has ended")
        check_outbound(message, queued_bytes=self.queued_bytes, queued_messages=len(self._waiting), limits=self._limits)
        if not self._upgrade_sent:
            self._send_upgrade(message)
        if self.server_certificate is None:
            self._waiting.append(message)
        else:
            self._write(message)

    def half_close(self) -> None:
        """Close the call gracefully. The gateway then closes its own half."""
        if self.server_certificate is None:
            self.cancel()
        elif self._protocol.state is OPEN:
            self._protocol.send_close(websocket.NORMAL_CLOSURE)
            self._flush()

    def cancel(self) -> None:
        """Abort the connection."""
        self._lose(EndKind.CANCELLED, "the call was cancelled here")

    async def drained(self) -> None:
        """Wait until all queued messages are sent."""
        await self._writable.wait()
        if self._lost is not None:
            raise CallEnded(self._lost.kind, self._lost.message)

    async def wait_closed(self) -> None:
        """Wait until the call has ended."""
        await self._ended.wait()

    # The connection's side, called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport. Nothing is sent before the caller's first message."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=0)

    def data_received(self, data: bytes) -> None:
        """Parse the received data into messages."""
        self.last_heard_ms = self._world.clock.monotonic_ms()
        for chunk in slices(data):
            self._protocol.receive_data(chunk)
            if not self._budget.admits(self._protocol, now_ms=self.last_heard_ms):
                self._lose(EndKind.PROTOCOL, "the gateway, or a proxy, sent too many pings or empty frames")
                return
            for event in self._protocol.events_received():
                if not self._ended.is_set():
                    self._on_event(event)
        self._flush()
        failure = self._protocol.handshake_exc or self._protocol.parser_exc
        if failure is not None:
            self._lose(EndKind.PROTOCOL, f"the WebSocket failed: {failure}")
        elif self._unread_bytes > STREAM_WINDOW_BYTES:
            self._transport.pause_reading()

    def connection_lost(self, error: Exception | None) -> None:
        """End the call unless it has already ended."""
        self._lose(EndKind.CONNECTION_LOST, f"the connection was lost{f': {error}' if error else ''}")
        self._writable.set()
        self._connection_closed.set()

    def pause_writing(self) -> None:
        """Note that data is queued."""
        self._writable.clear()

    def resume_writing(self) -> None:
        """Note that all data is sent."""
        self._writable.set()

    # The upgrade

    def _send_upgrade(self, first_message: bytes) -> None:
        request = self._protocol.connect()
        for name, value in {**self._metadata, **self._handshake.request_headers(first_message)}.items():
            request.headers[name] = value
        self._upgrade_sent = True
        self._protocol.send_request(request)
        self._flush()

    def _on_upgrade_response(self, answer: Response) -> None:
        headers, failure = _fields(answer), self._protocol.handshake_exc
        if answer.status_code != 101:
            status, message = _refusal(answer)
            self._end(status, message, _trailers(answer, self._world))
        elif failure is not None:
            self._lose(EndKind.PROTOCOL, f"the server did not open a WebSocket: {failure}")
        else:
            try:
                self.server_certificate = self._handshake.check(headers)
            except BetterComputeError as error:
                self._lose(EndKind.UNPROVEN, f"the gateway did not prove its identity: {error.message}")
                return
            # A close frame in the same read has already changed the state. Its event comes next.
            while self._waiting and self._protocol.state is OPEN:
                self._write(self._waiting.popleft())
            self._schedule_ping()

    # Messages

    def _on_event(self, event: object) -> None:
        if isinstance(event, Response):
            self._on_upgrade_response(event)
        elif isinstance(event, Frame) and event.opcode is Opcode.CLOSE:
            self._closed_by_gateway()
        elif isinstance(event, Frame) and event.opcode in (Opcode.BINARY, Opcode.CONT):
            try:
                messages = self._reader.feed(bytes(event.data))
            except Refused as refusal:
                self._lose(EndKind.PROTOCOL, refusal.message)
                return
            for message in messages:
                self._unread_bytes += len(message)
                self._inbox.put(message)
        elif isinstance(event, Frame) and event.opcode is Opcode.TEXT:
            self._lose(EndKind.PROTOCOL, "the gateway sent a text message")

    def _closed_by_gateway(self) -> None:
        close = self._protocol.close_rcvd
        assert close is not None, "the library keeps the close frame that it reports"
        decoded = websocket.decode_close(close.code, close.reason)
        if decoded is None:
            self._lose(EndKind.CONNECTION_LOST, f"the WebSocket ended with code {close.code} {close.reason}".rstrip())
            return
        status, trailers = decoded
        # A close frame has no room for the gateway's error message, which is in its log.
        self._flush()
        self._end(status, trailers.get(REASON_TRAILER, ""), trailers)

    def _write(self, message: bytes) -> None:
        self._protocol.send_binary(prefix(message) + message)
        self._flush()

    def _flush(self) -> None:
        for data in self._protocol.data_to_send():
            if data and not self._transport.is_closing():
                self._transport.write(data)

    # Keep-alive

    def _schedule_ping(self) -> None:
        if not self._limits.ping_interval_ms:
            return
        self._ping_timer = asyncio.get_running_loop().call_later(self._limits.ping_interval_ms / 1000, self._send_ping)

    def _send_ping(self) -> None:
        silent_ms = self._world.clock.monotonic_ms() - self.last_heard_ms
        if silent_ms >= self._limits.ping_interval_ms * self._limits.pings_unanswered_max:
            self._lose(EndKind.PING_TIMEOUT, f"no data and no reply to a PING for {silent_ms} ms")
        elif self._protocol.state is OPEN:
            self._protocol.send_ping(b"")
            self._flush()
            self._schedule_ping()

    # Closing

    def _end(self, status: int, message: str, trailers: Mapping[str, str]) -> None:
        self.status, self.status_message, self.trailers = status, message, trailers
        self._finish(None)
        self._transport.close()

    def _lose(self, kind: EndKind, text: str) -> None:
        if not self._ended.is_set():
            self._lost = CallEnded(kind, text)
            self._finish(self._lost)
            self._transport.abort()

    def _finish(self, end: CallEnded | None) -> None:
        self._inbox.end(end)
        self._ended.set()
        if self._ping_timer is not None:
            self._ping_timer.cancel()


class _Download(WebSocketClientCall):
    """One request, and a stream as its answer."""

    def half_close(self) -> None:
        """Do nothing: a close frame would end the answer too, and the gateway expects no second message."""


class _Post(asyncio.Protocol):
    """One request, and its answer."""

    def __init__(self, request: bytes) -> None:
        self.answer: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self._request = request
        self._reader = StreamReader()
        self._parser: Generator[None, None, Response] = cast(
            "Any", Response.parse(self._reader.read_line, self._reader.read_exact, self._reader.read_to_eof)
        )
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the request."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.write(self._request)
        self._parse()

    def data_received(self, data: bytes) -> None:
        """Parse the next part of the response."""
        if not self.answer.done():
            self._reader.feed_data(data)
            self._parse()

    def connection_lost(self, error: Exception | None) -> None:
        """Complete a response that has no declared length, or fail if there is no response."""
        if not self.answer.done():
            self._reader.feed_eof()
            self._parse()
        if not self.answer.done():
            self._fail(f"the connection was lost before the answer{f': {error}' if error else ''}")

    def close(self) -> None:
        """Close the connection."""
        self.answer.cancel()
        if self._transport is not None:
            self._transport.abort()

    def _parse(self) -> None:
        try:
            next(self._parser)
        except StopIteration as parsed:
            self.answer.set_result(parsed.value)
        except Exception as error:  # noqa: BLE001 - the parser raises many types of error for invalid HTTP
            self._fail(f"the answer is not HTTP: {error}")

    def _fail(self, text: str) -> None:
        self.answer.set_exception(CallEnded(EndKind.PROTOCOL, text))
        self.answer.exception()  # marks it as retrieved, in case nothing awaits it
