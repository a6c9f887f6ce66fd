"""Carry many sockets as streams of one tunnel. The command line and the node run the same code.

The tunnel is always read, so a stalled socket delays no other: a stream may send only as much as the other end has
promised to buffer, its *window*. Sockets are read in turns, and only when the tunnel can take a message, so nothing is
buffered for sending. See docs/internals/protocol-tunnels.md, "Streams in a tunnel".
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from bettercompute.protocol.limits import KIB, MIB
from bettercompute.protocol.stream_frames import (
    HEADER_BYTES,
    INITIAL_WINDOW_BYTES,
    FrameKind,
    StreamFrame,
    decode_frames,
    encode_header,
    encode_reset,
    encode_window,
    invalid_frame,
)

__all__ = ["Multiplexer", "Stream", "WindowReserve", "reset_socket"]

_MESSAGE_BYTES_MAX: Final = 64 * KIB
# Half of it covers 20 MB/s at a round trip of 50 ms, and a `WINDOW` frame follows only every 16th message.
_WINDOW_BYTES_MAX: Final = 2 * MIB
# A stream has only a few control frames waiting. More pile up only if the other end provokes them and never reads.
_CONTROL_FRAMES_MAX: Final = 4_096
# How often the sockets that are not being read are checked for errors.
_CHECK_INTERVAL_S: Final = 5.0


@dataclass(slots=True)
class WindowReserve:
    """The memory from which busy streams get windows larger than the initial one."""

    free_bytes: int = 32 * MIB


class Multiplexer:
    """One end of a shared tunnel. Pass it the tunnel's data with `receive`, while `send_with` runs."""

    def __init__(self, reserve: WindowReserve, *, accept: Callable[[Stream], None] | None = None) -> None:
        """`accept` gets each stream that the other end opens. Without it, this end opens the streams."""
        self._reserve = reserve
        self._accept = accept
        self._streams: dict[int, Stream] = {}
        self._last_id = 0
        self._outbox = _Outbox()
        self._finishing = False
        self._loop = asyncio.get_running_loop()
        self._check_timer = self._loop.call_later(_CHECK_INTERVAL_S, self._check_sockets)

    def __len__(self) -> int:
        return len(self._streams)

    def open(self) -> Stream:
        """Open a stream. Its data may follow at once."""
        stream = self._add(self._last_id + 1)
        self._outbox.add(encode_header(FrameKind.OPEN, self._last_id))
        return stream

    def receive(self, message: bytes | memoryview) -> None:
        """Take the data of one tunnel frame, without waiting. Refuses a breach of the protocol with INVALID_FRAME."""
        for frame in decode_frames(message):
            if frame.kind is FrameKind.OPEN:
                if self._accept is None or frame.stream_id != self._last_id + 1:
                    raise invalid_frame(f"stream {frame.stream_id} cannot be opened now")
                self._accept(self._add(frame.stream_id))
            elif (stream := self._streams.get(frame.stream_id)) is not None:
                stream.receive(frame)
            elif not 0 < frame.stream_id <= self._last_id:  # frames of an ended stream may still be on their way
                raise invalid_frame(f"stream {frame.stream_id} was never opened")
            if len(self._outbox.control_frames) > _CONTROL_FRAMES_MAX:
                raise invalid_frame(f"its sender has left {_CONTROL_FRAMES_MAX} answers unread")

    async def send_with(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Send the frames of all streams. After `finish`, return when the last stream has ended."""
        while True:
            self._outbox.changed.clear()
            if message := self._outbox.next_message():
                await send(message)
                if len(self._streams) > 1:
                    await asyncio.sleep(0)  # so that the other sockets can join the queue
            elif self._outbox.control_frames:
                continue
            elif self._finishing and not self._streams:
                return
            else:
                await self._outbox.changed.wait()

    def finish(self) -> None:
        """Note that no more streams will be opened."""
        self._finishing = True
        self._outbox.changed.set()

    def abort(self) -> None:
        """Reset all sockets, because the tunnel has ended. The owner must call this, however it ends."""
        self._check_timer.cancel()
        for stream in list(self._streams.values()):
            stream.close(reset=True)

    def _add(self, stream_id: int) -> Stream:
        self._last_id = stream_id
        stream = Stream(stream_id, outbox=self._outbox, reserve=self._reserve, on_close=self._remove)
        self._streams[stream_id] = stream
        return stream

    def _remove(self, stream: Stream) -> None:
        del self._streams[stream.stream_id]
        self._outbox.withdraw(stream)

    def _check_sockets(self) -> None:
        for stream in list(self._streams.values()):
            stream.check_socket()
        self._check_timer = self._loop.call_later(_CHECK_INTERVAL_S, self._check_sockets)


class _Outbox:
    """What waits for the tunnel: control frames, and the streams whose sockets can be read."""

    def __init__(self) -> None:
        self.control_frames: deque[bytes] = deque()
        self.changed = asyncio.Event()
        self._readable: deque[Stream] = deque()

    def add(self, frame: bytes) -> None:
        self.control_frames.append(frame)
        self.changed.set()

    def line_up(self, stream: Stream) -> None:
        self._readable.append(stream)
        self.changed.set()

    def withdraw(self, stream: Stream) -> None:
        with suppress(ValueError):
            self._readable.remove(stream)
        self.changed.set()

    def next_message(self) -> bytes:
        """Fill a message. Control frames go first, so `OPEN` precedes data, and `END` follows it in a later message."""
        chunks: list[bytes] = []
        room_bytes = _MESSAGE_BYTES_MAX
        while self.control_frames:
            if len(self.control_frames[0]) > room_bytes:
                return b"".join(chunks)
            chunks.append(self.control_frames.popleft())
            room_bytes -= len(chunks[-1])
        while self._readable and room_bytes > HEADER_BYTES:
            stream = self._readable.popleft()
            if data := stream.read(room_bytes - HEADER_BYTES):
                chunks += (encode_header(FrameKind.DATA, stream.stream_id, len(data)), data)
                room_bytes -= HEADER_BYTES + len(data)
        return b"".join(chunks)


class Stream:
    """One connection in a tunnel. Each direction ends by itself, and a reset ends both, as in TCP.

    Its user calls `attach` and `reset`. The other methods are for the multiplexer.
    """

    def __init__(
        self, stream_id: int, *, outbox: _Outbox, reserve: WindowReserve, on_close: Callable[[Stream], None]
    ) -> None:
        self.stream_id = stream_id
        self._outbox, self._reserve, self._on_close = outbox, reserve, on_close
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[tuple[str, str]] = self._loop.create_future()
        """Done when the stream has ended, with the reason and message of the other end's reset, or two empty texts."""
        self._socket: socket.socket | None = None
        self._closed = False
        # From the socket to the tunnel.
        self._credit_bytes = INITIAL_WINDOW_BYTES
        self._sent_end = False
        # From the tunnel to the socket.
        self._window_bytes = INITIAL_WINDOW_BYTES
        self._unwritten = bytearray()
        self._uncredited_bytes = 0
        """Written to the socket, and not yet returned to the sender as credit."""
        self._received_end = False
        self._write_error: OSError | None = None

    def attach(self, connection: socket.socket) -> None:
        """Begin to relay. The stream closes the socket when it ends."""
        if self._closed:
            reset_socket(connection)
            return
        self._socket = connection
        connection.setblocking(False)
        _keep_alive(connection)
        self._watch()
        self._flush()

    def reset(self, reason: str = "", message: str = "") -> None:
        """Abort the stream at both ends."""
        if not self._closed:
            self._outbox.add(encode_reset(self.stream_id, reason=reason, message=message))
            self.close(reset=True)

    def receive(self, frame: StreamFrame) -> None:
        """Take a frame of the other end."""
        match frame.kind:
            case FrameKind.DATA | FrameKind.END if self._received_end:
                raise invalid_frame(f"stream {self.stream_id} has ended")
            case FrameKind.DATA:
                if len(self._unwritten) + self._uncredited_bytes + len(frame.payload) > self._window_bytes:
                    raise invalid_frame(f"stream {self.stream_id} exceeds its window of {self._window_bytes} bytes")
                self._write(frame.payload)
            case FrameKind.END:
                self._received_end = True
                self._flush()
            case FrameKind.WINDOW:
                was_blocked = not self._credit_bytes
                self._credit_bytes += frame.credit_bytes
                if was_blocked and self._credit_bytes and not self._sent_end:
                    self._watch()
            case FrameKind.BLOCKED:
                self._grow_window()
            case FrameKind.RESET:
                self.close(reset=True, cause=frame.cause)

    # From the socket to the tunnel.

    def _watch(self) -> None:
        if self._socket is not None:
            self._loop.add_reader(self._socket.fileno(), self._take_turn)

    def _take_turn(self) -> None:
        assert self._socket is not None, "only an attached stream waits for its socket"
        self._loop.remove_reader(self._socket.fileno())
        self._outbox.line_up(self)

    def read(self, room_bytes: int) -> bytes:
        """Return the socket's next bytes, and arrange the next turn."""
        assert self._socket is not None, "a closed stream has left the queue"
        wanted_bytes = min(room_bytes, self._credit_bytes)
        try:
            data = self._socket.recv(wanted_bytes)
        except BlockingIOError:
            self._watch()
            return b""
        except OSError as error:
            self._break(error)
            return b""
        self._credit_bytes -= len(data)
        if self._write_error is not None and not (data and self._credit_bytes):
            self._break(self._write_error)
        elif not data:
            self._sent_end = True
            self._outbox.add(encode_header(FrameKind.END, self.stream_id))
            self._flush()
        elif not self._credit_bytes:
            self._outbox.add(encode_header(FrameKind.BLOCKED, self.stream_id))
        elif len(data) == wanted_bytes:
            self._outbox.line_up(self)
        else:
            self._watch()
        return data

    def check_socket(self) -> None:
        """Notice the reset of a socket that is not being read."""
        if self._socket is None or (self._credit_bytes and not self._sent_end):
            return
        if code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._break(OSError(code, os.strerror(code)))

    # From the tunnel to the socket.

    def _write(self, data: memoryview) -> None:
        if self._socket is None or self._unwritten:
            self._unwritten += data
            return
        self._unwritten += data[self._send(data) :]
        self._after_write()

    def _flush(self) -> None:
        if self._socket is None:
            return
        self._loop.remove_writer(self._socket.fileno())
        if self._unwritten:
            del self._unwritten[: self._send(self._unwritten)]
        self._after_write()

    def _send(self, data: memoryview | bytearray) -> int:
        assert self._socket is not None, "the callers check it"
        try:
            sent_bytes = 0 if self._write_error else self._socket.send(data)
        except BlockingIOError:
            return 0
        except OSError as error:
            self._write_error = error
            return 0
        self._uncredited_bytes += sent_bytes
        return sent_bytes

    def _after_write(self) -> None:
        assert self._socket is not None, "the callers check it"
        if self._write_error is not None:
            # What the peer has sent before it broke the connection is still relayed, as far as the credit goes.
            if self._sent_end or not self._credit_bytes:
                self._break(self._write_error)
            return
        if self._unwritten:
            self._loop.add_writer(self._socket.fileno(), self._flush)
        elif self._received_end and self._sent_end:
            self.close(reset=False)
        elif self._received_end:
            with suppress(OSError):  # the next read reports it
                self._socket.shutdown(socket.SHUT_WR)
        if not self._received_end and self._uncredited_bytes >= self._window_bytes // 2:
            self._outbox.add(encode_window(self.stream_id, credit_bytes=self._uncredited_bytes))
            self._uncredited_bytes = 0

    def _grow_window(self) -> None:
        """Enlarge a window that holds up the sender, if the socket keeps pace."""
        # Windows get smaller as the reserve runs low, so that some of it is left for later streams.
        wanted_bytes = min(8 * self._window_bytes, _WINDOW_BYTES_MAX, self._reserve.free_bytes // 8)
        growth_bytes = wanted_bytes - self._window_bytes
        if growth_bytes > 0 and not self._unwritten:
            self._reserve.free_bytes -= growth_bytes
            self._window_bytes += growth_bytes
            self._outbox.add(encode_window(self.stream_id, credit_bytes=growth_bytes))

    # The end.

    def _break(self, error: OSError) -> None:
        if self._sent_end:  # the peer has closed in order: nothing that it sent is missing
            self.reset()
        else:
            self.reset("lost", f"the other end broke the connection: {error.strerror}")

    def close(self, *, reset: bool, cause: tuple[str, str] = ("", "")) -> None:
        """Close the socket, without telling the other end."""
        self._closed = True
        connection, self._socket = self._socket, None
        if connection is not None:
            self._loop.remove_reader(connection.fileno())
            self._loop.remove_writer(connection.fileno())
            if reset:
                reset_socket(connection)
            connection.close()
        self._unwritten = bytearray()
        self._reserve.free_bytes += self._window_bytes - INITIAL_WINDOW_BYTES
        self._on_close(self)
        if not self.ended.done():  # its waiter may have been cancelled
            self.ended.set_result(cause)


def reset_socket(connection: socket.socket) -> None:
    """Close a socket with a reset, so that its peer cannot mistake a failure for the end of the data."""
    with suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


def _keep_alive(connection: socket.socket) -> None:
    """Probe a silent peer. Only a probe tells one that has closed from one that has half-closed and still reads."""
    with suppress(OSError):  # not TCP, or already broken
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 60)
