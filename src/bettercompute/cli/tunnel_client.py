"""The command line's end of a tunnel: a WebSocket to the API, on which every message is one frame.

A tunnel is a byte stream through the control plane to a node, for a terminal, a program or a TCP connection.
This module loads fast: neither typer, httpx nor protobuf is imported.
See docs/internals/fleet-design.md, "Tunnels".
"""

from __future__ import annotations

import asyncio
import json
import socket
import struct
from collections import deque
from typing import Final, cast

from websockets.client import ClientProtocol
from websockets.exceptions import InvalidStatus
from websockets.frames import Frame as WebSocketFrame
from websockets.http11 import Response
from websockets.protocol import OPEN
from websockets.typing import Subprotocol
from websockets.uri import WebSocketURI

from bettercompute.api_access.connection import explain_failure
from bettercompute.api_access.http_client import HttpError, HttpResponse
from bettercompute.cli.client import ApiClient, explain_answer, path_of
from bettercompute.errors import Unavailable
from bettercompute.protocol import tunnel_frames
from bettercompute.protocol.addresses import plain_host
from bettercompute.protocol.limits import KIB
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_frames import Closed, Frame, Opened
from bettercompute.protocol.tunnel_requests import TunnelRequest, request_fields
from bettercompute.session.tunnels import ALIVE_INTERVAL_S, DATA_BYTES_MAX, OUTPUT_BYTES_MAX, input_limit
from bettercompute.transport.dialing import DialFailed

SUBPROTOCOL: Final = Subprotocol("bc.tunnel.v1")
CONNECT_TIMEOUT_S: Final = 30.0
# Long enough for the API to publish keys to the node, and for the gateway to wait for the node.
OPEN_TIMEOUT_S: Final = 60.0
# The limit on received but unread bytes. Beyond it, reading pauses. It also limits the write buffer.
BUFFER_BYTES_MAX: Final = 256 * KIB
MESSAGE_BYTES_MAX: Final = OUTPUT_BYTES_MAX + 4 * KIB

# The connection is dead after this long without a TCP ACK. A live API host sends one at least every 120 s, the longest
# interval between TCP zero-window probes. Without this limit, the kernel gives up on a dead connection after 15
# minutes.
UNACKNOWLEDGED_S_MAX: Final = 150
_LAST_ACK_OFFSET: Final = 56
"""The offset of `tcpi_last_ack_recv`, in milliseconds, in Linux's `struct tcp_info`."""


class TunnelLost(Unavailable):
    """The connection to the API ended before it reported the tunnel's outcome."""


class ClientTunnel:
    """An open tunnel. One task receives, and one sends data."""

    def __init__(self, link: _WebSocketLink) -> None:
        self._link = link
        self._input_bytes_max = DATA_BYTES_MAX

    async def receive(self) -> Frame:
        """Return the next frame; `Closed` is the last one. Raises `TunnelLost` if the connection ends first."""
        while True:
            frame = tunnel_frames.decode_frame(await self._link.receive())
            if isinstance(frame, Opened):
                self._input_bytes_max = input_limit(frame.input_bytes_max)
            if frame is not None:  # None is a frame that the caller need not see
                return frame

    async def send(self, data: bytes | memoryview) -> None:
        """Send bytes in as few frames as the node allows, waiting under backpressure."""
        view = memoryview(data)
        for start in range(0, len(view), self._input_bytes_max):
            self._link.send(tunnel_frames.encode_data(view[start : start + self._input_bytes_max]))
            await self._link.drained()

    def resize(self, rows: int, columns: int) -> None:
        """Send the size of the terminal."""
        self._link.send(tunnel_frames.encode_resize(rows, columns))

    def end_input(self) -> None:
        """Tell the node that no more input follows."""
        self._link.send(tunnel_frames.INPUT_END)

    def close(self) -> None:
        """Close the tunnel. The node stops anything that still runs in it."""
        self._link.close()


async def open_tunnel(
    api: ApiClient,
    node_id: str,
    request: TunnelRequest,
    *,
    alive_interval_s: float = ALIVE_INTERVAL_S,
    noun: str = "nodes",
) -> ClientTunnel | Closed:
    """Return an open tunnel, or the `Closed` frame if it was refused.

    `noun` is the API collection of the target. If it is `instances`, `node_id` is an instance's id.

    Raises:
        Refused, Unavailable: as `ApiClient` does; the API did not accept the connection.
    """
    path_prefix = api.http.folder
    path = path_prefix + path_of(noun, node_id, "tunnel")
    link = _WebSocketLink(api, path, alive_interval_s=alive_interval_s)
    try:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await api.http.route.connect_protocol(link)
                await link.upgraded()
        except (OSError, DialFailed) as error:  # includes TimeoutError, which is an OSError
            failure = HttpError(str(error) or f"no connection within {CONNECT_TIMEOUT_S:g} s")
            failure.__cause__ = error  # `explain_failure` chooses its advice by the cause
            raise explain_failure(failure, address=api.address) from None
        link.send_text(json.dumps(request_fields(request)))
        tunnel = ClientTunnel(link)
        async with asyncio.timeout(OPEN_TIMEOUT_S):
            first = await tunnel.receive()
    except TimeoutError:
        link.close()
        raise Unavailable(f"{node_id} did not open the tunnel within {OPEN_TIMEOUT_S:g} s: try again") from None
    except BaseException:
        link.close()
        raise
    if isinstance(first, Opened):
        link.send(tunnel_frames.encode_output_limit(OUTPUT_BYTES_MAX))
        return tunnel
    link.close()
    if isinstance(first, Closed):
        return first
    raise TunnelLost("the API sent tunnel data before opening the tunnel: does it run a different release?")


class _WebSocketLink(asyncio.Protocol):
    """A WebSocket connection with a small buffer, built on the sans-I/O protocol of the `websockets` package."""

    def __init__(self, api: ApiClient, path: str, *, alive_interval_s: float) -> None:
        self._api = api
        route = api.http.route
        uri = WebSocketURI(route.secure, plain_host(route.host), route.port, path, "", None, None)
        self._protocol = ClientProtocol(uri, subprotocols=[SUBPROTOCOL], max_size=MESSAGE_BYTES_MAX)
        self._alive_interval_s = alive_interval_s
        self._keep_alive_timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None
        self._response: Response | None = None
        self._fragments: list[bytes] = []
        self._messages: deque[bytes] = deque()
        self._buffered_bytes = 0
        self._is_reading_paused = False
        self._arrived = asyncio.Event()
        """Set when data has arrived or the connection has ended."""
        self._writable = asyncio.Event()
        self._writable.set()
        self._close_reason = ""
        """Why the connection ended. Empty while it is open."""

    # The caller's side.

    async def upgraded(self) -> None:
        """Wait until the API has accepted the WebSocket. Raises the API's error if it refuses, or `OSError`."""
        while self._response is None:
            if self._close_reason or self._protocol.handshake_exc is not None:
                raise ConnectionResetError(self._close_reason or "its answer is not HTTP")
            await self._next_arrival()
        failure = self._protocol.handshake_exc
        if failure is None:
            self._schedule_keep_alive()
            return
        if isinstance(failure, InvalidStatus):
            from email.message import Message

            headers = Message()
            for name, value in self._response.headers.raw_items():
                headers[name] = value
            answer = HttpResponse(self._response.status_code, bytes(self._response.body), headers)
            raise explain_answer(answer, address=self._api.address)
        raise refuse(
            Reason.INVALID_CONFIG,
            f"the server at {self._api.address} did not open a WebSocket ({failure}): check the address, and the proxy "
            "in front of the API",
        )

    async def receive(self) -> bytes:
        """Return the next message. Raises `TunnelLost` after the last one."""
        while not self._messages:
            if self._close_reason:
                raise TunnelLost(self._close_reason)
            await self._next_arrival()
        message = self._messages.popleft()
        self._buffered_bytes -= len(message)
        if self._is_reading_paused and self._buffered_bytes <= BUFFER_BYTES_MAX // 2 and self._transport is not None:
            self._is_reading_paused = False
            self._transport.resume_reading()
        return message

    def send(self, message: bytes) -> None:
        """Send a binary message. If the connection has ended, drop it: `receive` reports why it ended."""
        if self._protocol.state is OPEN:
            self._protocol.send_binary(message)
            self._flush()

    def send_text(self, message: str) -> None:
        """Send a text message."""
        if self._protocol.state is OPEN:
            self._protocol.send_text(message.encode())
            self._flush()

    async def _next_arrival(self) -> None:
        self._arrived.clear()
        await self._arrived.wait()

    async def drained(self) -> None:
        """Wait until more may be sent."""
        await self._writable.wait()

    def close(self) -> None:
        """End the connection."""
        if self._keep_alive_timer is not None:
            self._keep_alive_timer.cancel()
        if self._transport is not None and not self._transport.is_closing():
            if self._protocol.state is OPEN:
                self._protocol.send_close(1000)  # normal closure
                self._flush()
            self._transport.abort()

    # The connection's side, called by asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the WebSocket handshake."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=BUFFER_BYTES_MAX)
        request = self._protocol.connect()
        for name, value in self._api.http.headers.items():
            request.headers[name] = value
        self._protocol.send_request(request)
        self._flush()

    def data_received(self, data: bytes) -> None:
        """Parse the received bytes into messages."""
        self._protocol.receive_data(data)
        self._take_events()
        self._flush()
        if self._buffered_bytes > BUFFER_BYTES_MAX and not self._is_reading_paused and self._transport is not None:
            self._is_reading_paused = True
            self._transport.pause_reading()

    def eof_received(self) -> None:
        """Let asyncio close the connection."""
        self._protocol.receive_eof()
        self._take_events()

    def connection_lost(self, error: Exception | None) -> None:
        """Wake all waiting tasks."""
        self._protocol.receive_eof()
        self._take_events()
        close = self._protocol.close_rcvd
        if error:
            detail = str(error)
        elif close:
            detail = f"{close.code} {close.reason}".strip()
        else:
            detail = ""
        self._close_reason = (
            f"the connection to the API at {self._api.address} was lost{f' ({detail})' if detail else ''}"
        )
        self._arrived.set()
        self._writable.set()

    def pause_writing(self) -> None:
        """Block senders."""
        self._writable.clear()

    def resume_writing(self) -> None:
        """Unblock senders."""
        self._writable.set()

    def _take_events(self) -> None:
        for event in self._protocol.events_received():
            if isinstance(event, Response):
                self._response = event
            elif isinstance(event, WebSocketFrame) and event.opcode.value < 8:  # not a control frame
                self._fragments.append(bytes(event.data))
                if event.fin:
                    message = b"".join(self._fragments)
                    self._fragments = []
                    self._messages.append(message)
                    self._buffered_bytes += len(message)
        self._arrived.set()

    def _flush(self) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        for data in self._protocol.data_to_send():
            if data:
                self._transport.write(data)
            else:  # the protocol's end-of-stream marker
                self._transport.close()

    def _keep_alive(self) -> None:
        """Send keep-alives to the API, even while local output is blocked."""
        if self._has_stopped_acknowledging():
            self._close_reason = f"the API at {self._api.address} has not answered for {UNACKNOWLEDGED_S_MAX} s"
            self._arrived.set()
            return
        self.send(tunnel_frames.ALIVE)
        self._schedule_keep_alive()

    def _schedule_keep_alive(self) -> None:
        self._keep_alive_timer = asyncio.get_running_loop().call_later(self._alive_interval_s, self._keep_alive)

    def _has_stopped_acknowledging(self) -> bool:
        """Return whether the last TCP ACK is older than `UNACKNOWLEDGED_S_MAX`. False if the kernel cannot say."""
        if self._transport is None or not hasattr(socket, "TCP_INFO"):
            return False
        sock: socket.socket = self._transport.get_extra_info("socket")
        try:
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_ACK_OFFSET + 4)
            (silent_ms,) = struct.unpack_from("=I", info, _LAST_ACK_OFFSET)
        except OSError, struct.error:  # closed, or no TCP
            return False
        return bool(silent_ms > UNACKNOWLEDGED_S_MAX * 1000)
