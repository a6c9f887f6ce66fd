"""A connection on the client, and its calls."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from bettercompute.transport.calls import NO_METADATA, CallEnded, EndKind
from bettercompute.transport.h2_client import H2Client
from bettercompute.transport.h2_events import (
    CallLost,
    ConnectionEnded,
    Event,
    GoingAway,
    MessageReceived,
    PeerEnded,
    SettingsReceived,
)
from bettercompute.transport.h2_protocol import H2Protocol, unexpected
from bettercompute.transport.inbox import Inbox
from bettercompute.transport.limits import TransportLimits
from bettercompute.transport.tls import ALPN
from bettercompute.world import World


class ClientProtocol(H2Protocol):
    """A connection to a server. `first_frame` completes with the server's SETTINGS, or fails if they never arrive."""

    core: H2Client

    def __init__(
        self, *, world: World, limits: TransportLimits, buffer: memoryview, authority: str, scheme: str = "https"
    ) -> None:
        super().__init__(
            core=H2Client(limits=limits, now_ms=world.clock.monotonic_ms(), authority=authority, scheme=scheme),
            world=world,
            limits=limits,
            buffer=buffer,
            reads_while_writing_is_paused=True,
            on_event=self._on_core_event,
        )
        self.server_leaf: bytes | None = None
        self.first_frame: asyncio.Future[None] = self._loop.create_future()
        self._calls: dict[int, SocketClientCall] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the server's certificate, if there is TLS, and start HTTP/2."""
        ssl_object = transport.get_extra_info("ssl_object")
        if ssl_object is not None:
            self.server_leaf = ssl_object.getpeercert(binary_form=True)
        super().connection_made(transport)
        if ssl_object is not None and ssl_object.selected_alpn_protocol() != ALPN:
            self.lose(EndKind.NOT_HTTP2, "the server does not speak HTTP/2 (ALPN h2)")

    def open_call(self, path: str, metadata: Mapping[str, str]) -> SocketClientCall:
        """Open a call. Raises `CallEnded` if the connection accepts no new calls."""
        stream_id = self.core.open_call(path, metadata)
        call = SocketClientCall(self, stream_id)
        self._calls[stream_id] = call
        self.flush_soon()
        return call

    def close_when_unused(self) -> None:
        """Open no new calls, and close the connection after its last call has ended."""
        if self.core.going_away is None:
            self.core.going_away = "this end opens no new calls on the connection"
        self._close_when_unused()

    def _on_core_event(self, event: Event) -> None:
        match event:
            case MessageReceived(stream_id, message):
                self._calls[stream_id].inbox.put(message)
            case PeerEnded(stream_id, status, message, trailers):
                self._pop(stream_id).set_answered(status, message, trailers)
            case CallLost(stream_id, kind, text):
                self._pop(stream_id).set_lost(CallEnded(kind, text))
            case SettingsReceived():
                if not self.first_frame.done():
                    self.first_frame.set_result(None)
            case ConnectionEnded(kind, text):
                if not self.first_frame.done():
                    self.first_frame.set_exception(CallEnded(kind, text))
                    self.first_frame.exception()  # marks it as retrieved, in case nothing awaits it
            case GoingAway():
                self._close_when_unused()
            case _:
                raise unexpected(event)

    def _pop(self, stream_id: int) -> SocketClientCall:
        call = self._calls.pop(stream_id)
        self._loop.call_soon(self._close_when_unused)
        return call

    def _close_when_unused(self) -> None:
        if self.core.going_away is not None and not self._calls and self.core.ended is None:
            self.close(EndKind.GOING_AWAY, self.core.going_away)


class SocketClientCall:
    """A `ClientCall` on a socket."""

    def __init__(self, link: ClientProtocol, stream_id: int) -> None:
        self.status: int | None = None
        self.status_message = ""
        self.trailers: Mapping[str, str] = NO_METADATA
        self.inbox = Inbox()
        self._link = link
        self._stream_id = stream_id
        self._lost: CallEnded | None = None
        self._closed = asyncio.Event()

    @property
    def queued_bytes(self) -> int:
        """Return the bytes that are queued and not sent yet."""
        return self._link.core.queued_bytes(self._stream_id)

    async def receive(self) -> bytes | None:
        """Return the next message. None: the answer is complete. Raises `CallEnded` if the call was aborted."""
        message = await self.inbox.get()
        if message is not None:
            self._link.core.consumed(self._stream_id, message)
            if self._link.core.has_output:
                self._link.flush_soon()
        return message

    def send(self, message: bytes) -> None:
        """Queue a message."""
        if self._lost is not None:
            raise CallEnded(self._lost.kind, self._lost.message)
        self._link.core.send(self._stream_id, message)
        self._link.flush_soon()

    def half_close(self) -> None:
        """End the request."""
        self._link.core.half_close(self._stream_id)
        self._link.flush_soon()

    def cancel(self) -> None:
        """Reset the call."""
        self._link.core.cancel(self._stream_id)
        self._link.flush_soon()

    async def drained(self) -> None:
        """Wait until all queued messages are sent."""
        await self._link.drained(self._stream_id)
        if self._lost is not None:
            raise CallEnded(self._lost.kind, self._lost.message)

    async def wait_closed(self) -> None:
        """Wait until the call has ended."""
        await self._closed.wait()

    def set_answered(self, status: int | None, message: str, trailers: Mapping[str, str]) -> None:
        """Record the end of the answer."""
        self.status, self.status_message, self.trailers = status, message, trailers
        self.inbox.end(None)
        self._closed.set()

    def set_lost(self, end: CallEnded) -> None:
        """Record that the call was aborted."""
        self._lost = end
        self.inbox.end(end)
        self._closed.set()
