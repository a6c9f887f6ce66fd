"""uvicorn's WebSocket protocol, with seven changes.

Oversized headers get an error response. A client that sends data before the handshake response is disconnected. A
client may pause reading. The closing handshake waits for a client that is still reading. Pings and empty frames are
limited. The application can follow the progress of a long message. A handshake with an unsupported WebSocket
version gets a response that names the supported one.
"""

from __future__ import annotations

import asyncio
import json
import socket
from asyncio.transports import BaseTransport
from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from websockets.http11 import MAX_LINE_LENGTH, Request

from bettercompute.transport.websocket import CONNECTION_LOST, DATA_LISTENERS
from bettercompute.transport.websocket_bounds import FrameBudget, slices

if TYPE_CHECKING:
    from uvicorn._types import ASGISendEvent

# A client that has not answered the close frame counts as gone after this much silence.
CLOSE_SILENCE_S: Final = 60.0
_VERSION: Final = "13"


class WebSocketProtocol(WebSocketsSansIOProtocol):
    """A connection that was upgraded to a WebSocket."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._lost = asyncio.Event()
        self._budget = FrameBudget(now_ms=self._now_ms())
        self._data_listeners: list[Callable[[int], None]] = []
        # The application finds both in its ASGI scope's state. Each listener that it adds gets the size of each read.
        self.app_state = {**self.app_state, CONNECTION_LOST: self._lost, DATA_LISTENERS: self._data_listeners}

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the application, even if it is not currently receiving."""
        super().connection_lost(exc)
        self._lost.set()

    def data_received(self, data: bytes) -> None:
        """Process data. The first call gets the request's whole head."""
        if self.handshake_initiated and not self.handshake_complete:
            # RFC 6455 requires clients to wait for the response. Otherwise the library would buffer up to a whole
            # message from an unauthenticated client.
            self.transport.abort()
            return
        for listener in self._data_listeners:
            listener(len(data))
        for chunk in slices(data):
            super().data_received(chunk)
            if self.transport.is_closing():
                break
        if self.conn.handshake_exc is not None and not self.handshake_initiated:
            # The request's head could not be parsed.
            self._mark_handshake_refused()
            self.transport.write(_refusal(data))
            self.transport.close()
        elif self.close_timer is not None:  # we have sent a close frame, and wait for the client's
            self._restart_close_timer()

    def handle_handshake_exception(self) -> None:
        """Leave the refusal to `data_received`, which has the whole head and answers in the API's format."""

    def handle_connect(self, event: Request) -> None:
        """Answer a request. Refuse another version of WebSocket as RFC 6455 asks in 4.4, which `websockets` omits."""
        if event.headers.get_all("Sec-WebSocket-Version") == [_VERSION]:
            super().handle_connect(event)
            return
        response = self.conn.reject(HTTPStatus.BAD_REQUEST, f"Send the header Sec-WebSocket-Version: {_VERSION}.\n")
        response.headers["Sec-WebSocket-Version"] = _VERSION
        self._mark_handshake_refused()
        self.conn.send_response(response)
        self.transport.write(b"".join(self.conn.data_to_send()))
        self.transport.close()

    def handle_events(self) -> None:
        """Pass on the parsed frames, unless too many of them carry nothing."""
        if self._budget.admits(self.conn, now_ms=self._now_ms()):
            super().handle_events()
        else:  # the budget has failed the connection, which has queued a close frame
            self.transport.write(b"".join(self.conn.data_to_send()))
            self.close_sent = True
            self.transport.abort()

    def _mark_handshake_refused(self) -> None:
        """Tell uvicorn that the request has been answered, so that it sends no response of its own."""
        self.handshake_initiated = self.handshake_complete = self.close_sent = True

    def _now_ms(self) -> int:
        return int(self.loop.time() * 1000)

    async def send(self, message: ASGISendEvent) -> None:
        """Send a message. Once accepted, a client may stop reading for long, as when it is piped to `less`."""
        await super().send(message)
        if message["type"] == "websocket.accept":
            _disable_user_timeout(self.transport)
        elif self.close_timer is not None:
            self._restart_close_timer()

    def on_task_complete(self, task: asyncio.Task[None]) -> None:
        """If the application returned without a closing handshake, give the client time to read the rest."""
        super().on_task_complete(task)
        if self.close_timer is None and not self.disconnected:
            self.loop.call_later(CLOSE_SILENCE_S, self.transport.abort)

    def _restart_close_timer(self) -> None:
        """Extend the wait for the client's close frame, because the connection is still active.

        The client sends that frame once it has read everything.
        """
        assert self.close_timer is not None
        self.close_timer.cancel()
        self.close_timer = self.loop.call_later(CLOSE_SILENCE_S, self.transport.abort)


def _disable_user_timeout(transport: BaseTransport) -> None:
    """Turn off TCP_USER_TIMEOUT, with which the kernel would drop a client that has stopped reading."""
    connection = transport.get_extra_info("socket")
    if connection is not None and not transport.is_closing():
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)


def _refusal(head: bytes) -> bytes:
    """Return the HTTP error response for a request whose first line or headers `websockets` has rejected."""
    request, *headers = head.split(b"\r\n")
    longest = max(headers, key=len, default=b"")
    name = longest.partition(b":")[0].decode("ascii", "replace")[:100]
    if len(request) >= MAX_LINE_LENGTH:
        status, reason = HTTPStatus.REQUEST_URI_TOO_LONG, "uri-too-long"
        detail = f"the request line has {len(request)} bytes: a WebSocket needs less than {MAX_LINE_LENGTH}; shorten it"
    elif len(longest) >= MAX_LINE_LENGTH:
        status, reason = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, "headers-too-large"
        detail = f"header {name!a} has {len(longest)} bytes: a WebSocket needs less than {MAX_LINE_LENGTH}; send less"
    else:
        status, reason = HTTPStatus.BAD_REQUEST, "invalid-request"
        detail = "a WebSocket request must be an HTTP/1.1 GET without a body, with at most 128 headers"
    problem = {"type": "about:blank", "title": status.phrase, "status": status, "detail": detail, "reason": reason}
    body = json.dumps(problem).encode()
    return (
        f"HTTP/1.1 {status.value} {status.phrase}\r\ncontent-type: application/problem+json\r\n"
        f"content-length: {len(body)}\r\nconnection: close\r\n\r\n"
    ).encode() + body
