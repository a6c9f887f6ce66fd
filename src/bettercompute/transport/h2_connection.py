"""One HTTP/2 connection with gRPC calls, without I/O: takes bytes and commands, and returns bytes and events.

It implements docs/internals/protocol.md, "Transport", with the library h2: complete and bounded messages, trailers, the
stream limit, and flow control that opens the window after the application has consumed the data. `H2Core` is common to
both ends. `h2_server` and `h2_client` add the parts that differ. `h2_bounds` adds limits that h2 lacks.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

import h2.events
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.transport import grpc_call
from bettercompute.transport.calls import CallEnded, EndKind
from bettercompute.transport.grpc_call import LIFECYCLE, PREFIX_BYTES, CallInput, CallState, Headers, MessageReader
from bettercompute.transport.h2_bounds import EnhanceYourCalm
from bettercompute.transport.h2_events import (
    CallLost,
    ConnectionEnded,
    Event,
    GoingAway,
    MessageReceived,
    PingAnswered,
    SettingsReceived,
)
from bettercompute.transport.h2_fast_path import FastPathH2
from bettercompute.transport.limits import FRAME_BYTES_MAX, GOAWAY_TEXT_BYTES_MAX, STREAM_WINDOW_BYTES, TransportLimits

# A message above this size gets flow-control credit while it is still arriving. Otherwise it could stall, because
# WINDOW_UPDATEs are batched. A smaller message always fits into the window, and is credited when it is consumed.
CREDIT_EARLY_ABOVE_BYTES = STREAM_WINDOW_BYTES // 4


@dataclass(slots=True)
class MemoryBudget:
    """A limit on the received bytes that a group of connections may keep in memory."""

    bytes_max: int
    used: int = 0


@dataclass(slots=True)
class CallRecord:
    """The state of one call."""

    stream_id: int
    reader: MessageReader
    state: CallState = CallState.OPEN
    outbound: deque[bytes] = field(default_factory=deque)
    # Bytes of outbound[0] that are already sent.
    head_sent: int = 0
    queued_bytes: int = 0
    headers_sent: bool = False
    # Server: the trailers to send after the queue. Client: an empty list, because the request ends after the queue.
    ending: Headers | None = None
    # Received bytes whose flow-control credit is not returned to the peer yet.
    uncredited: int = 0
    # Bytes whose credit was returned before the application consumed them.
    credited_ahead: int = 0
    # Bytes of complete messages that the application has not consumed.
    unread: int = 0
    # Received bytes that are still in memory: `unread`, and those of an incomplete message.
    held: int = 0
    # The headers of the answer. Client only.
    http_status: str = ""
    fields: dict[str, str] = field(default_factory=dict)
    # Sent bytes whose flow-control credit the peer has not returned yet.
    unconfirmed: int = 0

    def advance(self, happened: CallInput) -> CallState:
        """Apply an input to the lifecycle and return the new state."""
        self.state = LIFECYCLE[self.state, happened]
        return self.state


class H2Core:
    """The common part of both ends. Every method may add events to `events` and bytes to `output`."""

    _client_side: bool

    def __init__(self, *, limits: TransportLimits, now_ms: int, allowance: MemoryBudget | None = None) -> None:
        self.limits = limits
        self.events: list[Event] = []
        self.ended: ConnectionEnded | None = None
        self.pings_received = 0
        self.carried_bytes = 0
        """All bytes that have arrived here, wanted or not, and those that the peer has confirmed by its window."""
        self._h2 = FastPathH2(client_side=self._client_side, limits=limits, now_ms=now_ms)
        self._calls: dict[int, CallRecord] = {}
        self._sendable: dict[int, CallRecord] = {}
        self._held_bytes = 0
        # Shared with other connections. Counts only anonymous clients.
        self._anonymous_budget = allowance
        self._is_anonymous = False
        self._h2.open()

    # Bytes

    def receive(self, data: memoryview | bytes, *, now_ms: int) -> list[Event]:
        """Process bytes from the peer and return the events."""
        if self.ended is None:
            self.carried_bytes += len(data)
            try:
                for event in self._h2.receive_at(data, now_ms=now_ms):
                    self._on_event(event)
            except EnhanceYourCalm as calm:
                self._end(EndKind.ENHANCE_YOUR_CALM, str(calm))
            except ProtocolError as error:
                kind = (
                    EndKind.ENHANCE_YOUR_CALM if error.error_code == ErrorCodes.ENHANCE_YOUR_CALM else EndKind.PROTOCOL
                )
                self._end(kind, f"the peer violated HTTP/2: {str(error) or error.__class__.__name__}")
        return self.take_events()

    def take_events(self) -> list[Event]:
        """Return the events since the last call."""
        events, self.events = self.events, []
        return events

    def output(self, bytes_max: int) -> bytes:
        """Return bytes for the peer: all control frames, and at most `bytes_max` of messages (0: none)."""
        room = bytes_max
        while room > 0 and self._sendable and self.ended is None:
            for call in list(self._sendable.values()):
                room -= self._send_frame(call)
                if room <= 0:
                    break
        return self._h2.data_to_send()

    @property
    def has_output(self) -> bool:
        """Return whether `output` would produce bytes or events. After most frames of an idle call it would not."""
        return bool(self._sendable) or bool(self.events) or self._h2.has_output

    def ping(self, payload: bytes) -> None:
        """Queue a PING of 8 bytes."""
        if self.ended is None:
            self._h2.ping(payload)

    def close(self, kind: EndKind, text: str, *, code: ErrorCodes = ErrorCodes.NO_ERROR) -> None:
        """Queue a GOAWAY with the reason and end every call."""
        if self.ended is None:
            self._h2.close_connection(code, additional_data=text.encode()[:GOAWAY_TEXT_BYTES_MAX])
            self._end(kind, text)

    def lose(self, kind: EndKind, text: str) -> None:
        """Record that the connection is lost. Nothing more can be sent."""
        self._end(kind, text)
        self._h2.release()

    # Calls

    @property
    def call_count(self) -> int:
        """Return the number of open calls."""
        return len(self._calls)

    def send(self, stream_id: int, message: bytes) -> None:
        """Queue a message.

        Raises `Refused` if it is too large or the queue is full, and `CallEnded` if the call has ended.
        """
        call = self._calls.get(stream_id)
        if call is None or call.ending is not None:
            raise CallEnded(EndKind.FINISHED, "the call has ended: nothing more can be sent")
        check_outbound(message, queued_bytes=call.queued_bytes, queued_messages=len(call.outbound), limits=self.limits)
        call.outbound.append(grpc_call.prefix(message) + message)
        call.queued_bytes += PREFIX_BYTES + len(message)
        self._sendable[stream_id] = call

    def queued_bytes(self, stream_id: int) -> int:
        """Return the bytes of a call that are queued and not sent yet."""
        call = self._calls.get(stream_id)
        return call.queued_bytes if call is not None else 0

    def consumed(self, stream_id: int, message: bytes) -> None:
        """Record that the application has consumed a message. This returns its window space to the peer."""
        call = self._calls.get(stream_id)
        if call is None:
            return
        size = PREFIX_BYTES + len(message)
        call.unread -= size
        self._release_memory(call, size)
        ahead = min(call.credited_ahead, size)
        call.credited_ahead -= ahead
        self._credit(call, size - ahead)
        self._credit_early(call)

    # Sending

    def _send_frame(self, call: CallRecord) -> int:
        """Send at most one frame of a call.

        Return the bytes of data sent, or 1 if there were none, so that the loop in `output` always makes progress.
        """
        stream_id = call.stream_id
        if call.outbound and not call.headers_sent:
            self._send_response_headers(call)
        if not call.outbound:
            del self._sendable[stream_id]
            if call.ending is not None:
                self._send_ending(call)
            return 1
        room = min(self._h2.local_flow_control_window(stream_id), FRAME_BYTES_MAX)
        if room <= 0:
            del self._sendable[stream_id]  # until the peer opens its flow-control window
            return 1
        data = self._take(call, room)
        ends_request = self._client_side and call.ending is not None and not call.outbound
        self._h2.send_data(stream_id, data, end_stream=ends_request)
        if ends_request:
            call.advance(CallInput.WE_END)
        if ends_request or (not call.outbound and call.ending is None):
            del self._sendable[stream_id]
        return len(data)

    def _take(self, call: CallRecord, room: int) -> bytes | memoryview:
        chunks: list[bytes | memoryview] = []
        taken = 0
        while call.outbound and taken < room:
            head = call.outbound[0]
            left = len(head) - call.head_sent
            size = min(left, room - taken)
            chunks.append(head if size == len(head) else memoryview(head)[call.head_sent : call.head_sent + size])
            taken += size
            if size == left:
                call.outbound.popleft()
                call.head_sent = 0
            else:
                call.head_sent += size
        call.queued_bytes -= taken
        call.unconfirmed += taken
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def _send_response_headers(self, call: CallRecord) -> None:
        raise NotImplementedError

    def _send_ending(self, call: CallRecord) -> None:
        raise NotImplementedError

    def _reset(self, stream_id: int, code: ErrorCodes) -> None:
        try:
            self._h2.reset_stream(stream_id, code)
        except ProtocolError:
            return  # already closed by a reset from the peer in the same read

    # Receiving

    def _on_event(self, event: h2.events.Event) -> None:
        match event:
            case h2.events.DataReceived():
                self._on_data(event)
            case h2.events.WindowUpdated():
                self._count_confirmed(event)
                self._on_window(event.stream_id)
            case h2.events.StreamEnded():
                if (call := self._calls.get(event.stream_id)) is not None:
                    self._on_peer_ends(call)
            case h2.events.StreamReset():
                if (call := self._calls.get(event.stream_id)) is not None:
                    self._on_reset(call, event)
            case h2.events.PingReceived():
                self.pings_received += 1
            case h2.events.PingAckReceived():
                self.events.append(PingAnswered())
            case h2.events.RemoteSettingsChanged():
                self._on_window(0)
                self.events.append(SettingsReceived())
            case h2.events.ConnectionTerminated():
                self._on_goaway(event)
            case _:
                self._on_headers(event)

    def _on_headers(self, event: h2.events.Event) -> None:
        raise NotImplementedError

    def _on_peer_ends(self, call: CallRecord) -> None:
        raise NotImplementedError

    def _refuse(self, call: CallRecord, refusal: BetterComputeError) -> None:
        raise NotImplementedError

    def _count_confirmed(self, event: h2.events.WindowUpdated) -> None:
        if (call := self._calls.get(event.stream_id)) is not None:
            confirmed = min(call.unconfirmed, event.delta or 0)
            call.unconfirmed -= confirmed
            self.carried_bytes += confirmed

    def _on_window(self, stream_id: int) -> None:
        if stream_id:
            if (call := self._calls.get(stream_id)) is not None and call.outbound:
                self._sendable[stream_id] = call
            return
        self._sendable.update((call.stream_id, call) for call in self._calls.values() if call.outbound)

    def _on_data(self, event: h2.events.DataReceived) -> None:
        data = event.data or b""
        size = event.flow_controlled_length or 0
        call = self._calls.get(event.stream_id)
        if call is None or size > len(data):
            # Return the window space of padding, and of data that arrived after the call had ended here.
            self._h2.acknowledge_received_data(size - (len(data) if call is not None else 0), event.stream_id)
        if call is None or not data:
            return
        call.uncredited += len(data)
        if not self._reserve_memory(call, len(data)):
            self._refuse(
                call,
                refuse(
                    Reason.OVERLOADED,
                    f"the connection holds {self._held_bytes} bytes of messages unread or incomplete; the limit is "
                    f"{self.limits.held_bytes_max}, and anonymous clients also share a limit: send less at once",
                ),
            )
            return
        try:
            messages = call.reader.feed(data)
        except Refused as refusal:
            self._refuse(call, refusal)
            return
        for message in messages:
            call.unread += PREFIX_BYTES + len(message)
            self.events.append(MessageReceived(call.stream_id, message))
        self._credit_early(call)

    def _credit_early(self, call: CallRecord) -> None:
        if not call.unread and call.uncredited and call.reader.needed_bytes > CREDIT_EARLY_ABOVE_BYTES:
            call.credited_ahead += call.uncredited
            self._credit(call, call.uncredited)

    def _credit(self, call: CallRecord, size: int) -> None:
        call.uncredited -= size
        if size and self.ended is None:
            self._h2.acknowledge_received_data(size, call.stream_id)

    def _reserve_memory(self, call: CallRecord, size: int) -> bool:
        call.held += size
        self._held_bytes += size
        if self._anonymous_budget is not None and self._is_anonymous:
            self._anonymous_budget.used += size
            if self._anonymous_budget.used > self._anonymous_budget.bytes_max:
                return False
        return self._held_bytes <= self.limits.held_bytes_max

    def _release_memory(self, call: CallRecord, size: int) -> None:
        call.held -= size
        self._held_bytes -= size
        if self._anonymous_budget is not None and self._is_anonymous:
            self._anonymous_budget.used -= size

    def _on_reset(self, call: CallRecord, event: h2.events.StreamReset) -> None:
        call.advance(CallInput.RESET)
        code = ErrorCodes(event.error_code) if event.error_code in list(ErrorCodes) else None
        kind = {
            ErrorCodes.REFUSED_STREAM: EndKind.REFUSED_STREAM,
            ErrorCodes.ENHANCE_YOUR_CALM: EndKind.ENHANCE_YOUR_CALM,
            ErrorCodes.CANCEL: EndKind.CANCELLED,
        }.get(code or ErrorCodes.INTERNAL_ERROR, EndKind.RESET)
        reset_by = "the peer" if event.remote_reset else "this end"
        self._drop(
            call,
            CallLost(
                call.stream_id, kind, f"{reset_by} reset the call: {event.error_code if code is None else code.name}"
            ),
        )

    def _drop(self, call: CallRecord, event: Event | None) -> None:
        """Remove an ended call, release its memory and window space, and report the event."""
        del self._calls[call.stream_id]
        self._sendable.pop(call.stream_id, None)
        self._h2.forget(call.stream_id)
        self._credit(call, call.uncredited)
        self._release_memory(call, call.held)
        call.outbound.clear()
        if event is not None:
            self.events.append(event)

    def _on_goaway(self, event: h2.events.ConnectionTerminated) -> None:
        why = (event.additional_data or b"").decode("utf-8", "replace")
        if event.error_code != ErrorCodes.NO_ERROR:
            is_abuse = event.error_code == ErrorCodes.ENHANCE_YOUR_CALM
            name = event.error_code.name if isinstance(event.error_code, ErrorCodes) else str(event.error_code)
            text = f"the peer ended the connection: {name}{': ' + why if why else ''}"
            self._end(EndKind.ENHANCE_YOUR_CALM if is_abuse else EndKind.PROTOCOL, text)
            return
        text = why or "the peer is going away"
        self.events.append(GoingAway(text))
        if self._client_side:
            for call in [call for call in self._calls.values() if call.stream_id > (event.last_stream_id or 0)]:
                self._drop(call, CallLost(call.stream_id, EndKind.REFUSED_STREAM, text))

    def _end(self, kind: EndKind, text: str) -> None:
        if self.ended is not None:
            return
        self.ended = ConnectionEnded(kind, text)
        for call in list(self._calls.values()):
            call.advance(CallInput.RESET)
            self._drop(call, CallLost(call.stream_id, kind, text))
        self.events.append(self.ended)


def check_outbound(message: bytes, *, queued_bytes: int, queued_messages: int, limits: TransportLimits) -> None:
    """Raise `Refused` if a message is too large or the queue is full."""
    if len(message) > limits.message_bytes_max:
        raise refuse(
            Reason.FRAME_TOO_LARGE,
            f"a message of {len(message)} bytes; the limit is {limits.message_bytes_max}: send less in one message",
        )
    if queued_messages >= limits.outbound_messages_max or queued_bytes + len(message) > limits.outbound_bytes_max:
        raise refuse(
            Reason.SLOW_CONSUMER,
            f"{queued_messages} messages of {queued_bytes} bytes wait for a slow reader; the limits are "
            f"{limits.outbound_messages_max} and {limits.outbound_bytes_max}: read faster",
        )
