"""A fast path for plain DATA frames and PINGs, which are most frames of a session. It costs a fifth of h2's own path.

h2 passes each frame through an object, two state machines and a dozen log calls. That costs more than the gateway's own
work on a message. A DATA frame without flags, on an open stream and within both flow-control windows, changes only the
windows. So this module updates the windows and passes every other frame, and everything after it in the same read, to
h2. Consecutive frames of one stream become one event. All state stays in h2. The tests compare this class with h2
alone: both must produce the same bytes, data and windows.
"""

from __future__ import annotations

import struct

from h2.connection import ConnectionState
from h2.events import DataReceived, Event, PingReceived
from h2.stream import H2Stream, StreamState
from h2.windows import WindowManager

from bettercompute.transport.h2_bounds import FRAME_HEADER_BYTES, BoundedH2, EnhanceYourCalm, StreamWindow

# Length (24 bits in two parts), type, flags, stream id with its reserved bit.
_HEADER = struct.Struct(">BHBBL")
_DATA = 0
_PING, _PING_ANSWER = (_HEADER.pack(0, 8, 6, flags, 0) for flags in (0, 1))
PING_FRAME_BYTES = FRAME_HEADER_BYTES + 8
CONNECTED = frozenset({ConnectionState.SERVER_OPEN, ConnectionState.CLIENT_OPEN})
READABLE = frozenset({StreamState.OPEN, StreamState.HALF_CLOSED_LOCAL})
WRITABLE = frozenset({StreamState.OPEN, StreamState.HALF_CLOSED_REMOTE})


class FastPathH2(BoundedH2):
    """A `BoundedH2` with a fast path for plain DATA frames, and for a PING that comes alone."""

    def receive_at(self, data: memoryview | bytes, *, now_ms: int) -> list[Event]:
        """Process received bytes. Raises h2's `ProtocolError` after queueing the GOAWAY."""
        if partial := self.incoming_buffer.take_partial_frame():
            # Nearly every read of a bulk transfer ends inside a frame.
            data = b"".join((partial, data))
        if not self.incoming_buffer.is_between_frames or self.state_machine.state not in CONNECTED:
            return super().receive_at(data, now_ms=now_ms)
        if len(data) == PING_FRAME_BYTES and data[:FRAME_HEADER_BYTES] == _PING:
            return self._answer_ping(bytes(data[FRAME_HEADER_BYTES:]), now_ms=now_ms)
        events, offset = self._take_plain(memoryview(data))
        if offset == len(data):
            return events
        return events + super().receive_at(data[offset:], now_ms=now_ms)

    def send_data(
        self, stream_id: int, data: bytes | memoryview, end_stream: bool = False, pad_length: int | None = None
    ) -> None:
        """Queue a DATA frame."""
        self.sent_data_since_ping = True
        size = len(data)
        stream = self.streams.get(stream_id)
        if (
            stream is None
            or end_stream
            or pad_length is not None
            or self.state_machine.state not in CONNECTED
            or stream.state_machine.state not in WRITABLE
            or not 0 < size <= self.max_outbound_frame_size
            or size > min(self.outbound_flow_control_window, stream.outbound_flow_control_window)
        ):
            super().send_data(stream_id, data, end_stream, pad_length)
            return
        self.outbound_flow_control_window -= size
        stream.outbound_flow_control_window -= size
        self._data_to_send += _HEADER.pack(size >> 16, size & 0xFFFF, _DATA, 0, stream_id)
        self._data_to_send += data

    def acknowledge_received_data(self, acknowledged_size: int, stream_id: int) -> None:
        """Record that bytes were consumed. Call h2 only if a WINDOW_UPDATE may be due."""
        stream = self.streams.get(stream_id)
        if (
            stream is None
            or stream.state_machine.state not in READABLE
            or not _needs_no_update(self._inbound_flow_control_window_manager, acknowledged_size, share=2)
            or not _needs_no_update(stream._inbound_window_manager, acknowledged_size, share=StreamWindow.SHARE)
        ):
            super().acknowledge_received_data(acknowledged_size, stream_id)
            return
        for window in (self._inbound_flow_control_window_manager, stream._inbound_window_manager):
            window._bytes_processed += acknowledged_size

    def _answer_ping(self, payload: bytes, *, now_ms: int) -> list[Event]:
        self.now_ms = now_ms
        try:
            self._note_ping(is_answer=False)
        except EnhanceYourCalm as calm:
            self._terminate_connection(calm.error_code)
            raise
        self._data_to_send += _PING_ANSWER + payload
        return [PingReceived(ping_data=payload)]

    def _take_plain(self, data: memoryview) -> tuple[list[Event], int]:
        """Process the plain frames at the start of `data`. Return their events and their length."""
        runs: list[tuple[int, list[memoryview]]] = []
        offset = 0
        left = len(data)
        while left > FRAME_HEADER_BYTES:
            high, low, kind, flags, stream_id = _HEADER.unpack_from(data, offset)
            size = high << 16 | low
            frame_bytes = FRAME_HEADER_BYTES + size
            if kind != _DATA or flags or not size or frame_bytes > left or size > self.max_inbound_frame_size:
                break
            # A stream id with the reserved bit set is not in the table.
            stream = self.streams.get(stream_id)
            if stream is None or not _takes_data(stream):
                break
            connection_window, stream_window = self._inbound_flow_control_window_manager, stream._inbound_window_manager
            if size > min(connection_window.current_window_size, stream_window.current_window_size):
                break
            connection_window.current_window_size -= size
            stream_window.current_window_size -= size
            if not runs or runs[-1][0] != stream_id:
                runs.append((stream_id, []))
            runs[-1][1].append(data[offset + FRAME_HEADER_BYTES : offset + frame_bytes])
            offset += frame_bytes
            left -= frame_bytes
        events: list[Event] = []
        for stream_id, chunks in runs:
            content = b"".join(chunks)
            events.append(DataReceived(stream_id=stream_id, data=content, flow_controlled_length=len(content)))
        return events, offset


def _takes_data(stream: H2Stream) -> bool:
    """Return whether DATA leaves the stream's state unchanged: headers have arrived, without a content-length."""
    state = stream.state_machine
    return state.state in READABLE and bool(state.headers_received) and stream._expected_content_length is None


def _needs_no_update(window: WindowManager, size: int, *, share: int) -> bool:
    """Return whether these consumed bytes need no window update, because they are below 1/`share` of the window."""
    return window.current_window_size > 0 and window._bytes_processed + size < window.max_window_size // share
