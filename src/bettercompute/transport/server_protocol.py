"""A connection on the server, and its calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import cast

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.transport.calls import NO_METADATA, CallEnded, EndKind, Peer
from bettercompute.transport.h2_connection import MemoryBudget
from bettercompute.transport.h2_events import (
    CallDone,
    CallLost,
    CallOpened,
    ConnectionEnded,
    Event,
    GoingAway,
    MessageReceived,
    PeerEnded,
    SettingsReceived,
)
from bettercompute.transport.h2_protocol import H2Protocol, unexpected
from bettercompute.transport.h2_server import H2Server
from bettercompute.transport.inbox import Inbox
from bettercompute.transport.limits import TransportLimits
from bettercompute.transport.tls import ALPN, verified_chain
from bettercompute.world import World


class ServerProtocol(H2Protocol):
    """A client's connection. Creates a `SocketServerCall` for each request."""

    core: H2Server

    def __init__(
        self,
        *,
        world: World,
        limits: TransportLimits,
        buffer: memoryview,
        allowance: MemoryBudget,
        peer: Peer,
        opened: Callable[[ServerProtocol], None],
        closed: Callable[[ServerProtocol], None],
        start_call: Callable[[SocketServerCall], None],
        other_protocol: Callable[[asyncio.Transport, str], None] | None = None,
    ) -> None:
        now_ms = world.clock.monotonic_ms()
        super().__init__(
            core=H2Server(limits=limits, now_ms=now_ms, allowance=allowance),
            world=world,
            limits=limits,
            buffer=buffer,
            reads_while_writing_is_paused=False,
            on_event=self._on_core_event,
        )
        self.peer = peer
        self.never_connected = True
        self.on_tick = self._check_idle
        self._opened = opened
        self._closed = closed
        self._start_call = start_call
        self._other_protocol = other_protocol
        self._calls: dict[int, SocketServerCall] = {}
        self._idle_since_ms = now_ms
        self._pings_received_before = 0
        self._first_call_handle: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Read the client's certificate, if any, and start HTTP/2. Hand on or drop a client of another protocol."""
        ssl_object = transport.get_extra_info("ssl_object")
        if ssl_object is not None:
            if ssl_object.selected_alpn_protocol() != ALPN:
                if self._other_protocol is None:
                    cast("asyncio.Transport", transport).abort()
                else:
                    self._other_protocol(cast("asyncio.Transport", transport), self.peer.address)
                return
            chain = verified_chain(ssl_object)
            self.peer = replace(self.peer, certificate_chain=chain)
            if not chain:
                self.core.treat_as_anonymous()
        self.never_connected = False
        super().connection_made(transport)
        self._opened(self)
        wait_s = self._limits.first_call_ms / 1000
        self._first_call_handle = self._loop.call_later(wait_s, self._first_call_missing)

    def connection_lost(self, exc: Exception | None) -> None:
        """End every call and report the loss."""
        super().connection_lost(exc)
        if self._first_call_handle is not None:
            self._first_call_handle.cancel()
        if not self.never_connected:
            self._closed(self)

    def announce_goaway(self) -> None:
        """Ask the client to open no new calls. A connection without calls closes at once."""
        if not self._calls:
            self.close(EndKind.CLOSED_HERE, "the server is going away")
            return
        self.core.announce_goaway()
        self.flush_soon()

    def close_for_shutdown(self) -> None:
        """Close the connection, because the server stops."""
        self.close(EndKind.CLOSED_HERE, "the server is stopping")

    def refuse(self, text: str) -> None:
        """Close a connection that exceeds a limit."""
        self.close(EndKind.CLOSED_HERE, text)

    def _on_core_event(self, event: Event) -> None:
        match event:
            case MessageReceived(stream_id, message):
                self._calls[stream_id].inbox.put(message)
            case CallOpened(stream_id, path, metadata):
                call = SocketServerCall(self, stream_id, path=path, metadata=metadata)
                self._calls[stream_id] = call
                if self._first_call_handle is not None:
                    self._first_call_handle.cancel()
                    self._first_call_handle = None
                self._start_call(call)
            case PeerEnded(stream_id):
                self._calls[stream_id].inbox.end(None)
            case CallLost(stream_id, kind, text):
                self._end_call(stream_id, CallEnded(kind, text))
            case CallDone(stream_id):
                self._end_call(stream_id, CallEnded(EndKind.FINISHED, "the call was finished here"))
            case ConnectionEnded() | SettingsReceived() | GoingAway():
                pass
            case _:
                raise unexpected(event)

    def _end_call(self, stream_id: int, end: CallEnded) -> None:
        self._calls.pop(stream_id).set_ended(end)
        if not self._calls:
            self._idle_since_ms = self._world.clock.monotonic_ms()

    def _ping(self) -> None:
        """Ping only a client that has not pinged since the last tick: its PING and our answer serve both ends."""
        if self.core.pings_received == self._pings_received_before:
            super()._ping()
        else:
            self._pings_received_before = self.core.pings_received
            self._pings_unanswered = 0

    def _first_call_missing(self) -> None:
        self.close(EndKind.IDLE, f"no request within {self._limits.first_call_ms} ms")

    def _check_idle(self) -> None:
        idle_ms = self._world.clock.monotonic_ms() - self._idle_since_ms
        if not self._calls and idle_ms >= self._limits.idle_ms:
            self.close(EndKind.IDLE, f"no call for {idle_ms} ms; the limit is {self._limits.idle_ms}")


class SocketServerCall:
    """A `ServerCall` on a socket."""

    def __init__(self, link: ServerProtocol, stream_id: int, *, path: str, metadata: Mapping[str, str]) -> None:
        self.path = path
        self.metadata = metadata
        self.peer = link.peer
        self.progress = link.progress
        self.inbox = Inbox()
        self._link = link
        self._stream_id = stream_id
        self._end: CallEnded | None = None
        self._finishing = False
        self._closed = asyncio.Event()

    @property
    def queued_bytes(self) -> int:
        """Return the bytes that are queued and not sent yet."""
        return self._link.core.queued_bytes(self._stream_id)

    @property
    def last_heard_ms(self) -> int:
        """Return the monotonic time of the last data on the connection."""
        return self._link.last_heard_ms

    @property
    def ended(self) -> bool:
        """Return whether nothing more can be sent."""
        return self._finishing or self._end is not None

    async def receive(self) -> bytes | None:
        """Return the next message. None: the client has sent everything. Raises `CallEnded` if the call was aborted."""
        message = await self.inbox.get()
        if message is not None:
            self._link.core.consumed(self._stream_id, message)
            if self._link.core.has_output:
                self._link.flush_soon()
        return message

    def send(self, message: bytes) -> None:
        """Queue a message."""
        if self._end is not None:
            raise CallEnded(self._end.kind, self._end.message)
        try:
            self._link.core.send(self._stream_id, message)
        except Refused as refusal:
            self._link.core.abort(self._stream_id, refusal)
            self._link.flush()
            raise
        self._link.flush_soon()

    def finish(self, status: int, message: str = "", trailers: Mapping[str, str] = NO_METADATA) -> None:
        """End the call after the queued messages."""
        if not self.ended:
            self._finishing = True
            self._link.core.finish(self._stream_id, status, message, trailers)
            self._link.flush_soon()

    def abort(self, error: BetterComputeError) -> None:
        """End the call at once with the status of `error`. Queued messages are dropped."""
        self._finishing = True
        self._link.core.abort(self._stream_id, error)
        self._link.flush_soon()

    def never_bill(self, path: str) -> None:
        """Exempt calls of `path` on this connection from the abuse limit."""
        self._link.core.never_bill(path)

    def allow_streams(self, streams_max: int) -> None:
        """Raise the number of calls that this connection may have at once."""
        self._link.core.allow_streams(streams_max)
        self._link.flush_soon()

    async def drained(self) -> None:
        """Wait until all queued messages are sent."""
        await self._link.drained(self._stream_id)
        if self._end is not None and self._end.kind is not EndKind.FINISHED:
            raise CallEnded(self._end.kind, self._end.message)

    async def wait_closed(self) -> None:
        """Wait until the call has ended."""
        await self._closed.wait()

    def set_ended(self, end: CallEnded) -> None:
        """Record the end of the call."""
        self._end = end
        self.inbox.end(end)
        self._closed.set()

    def handler_done(self) -> None:
        """Release the call's slot on the connection after its handler has returned."""
        self._link.core.handler_done()
