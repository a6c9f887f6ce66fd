"""The two ends of a call in memory, and the simulated one-way links (`Line`) between them."""

from __future__ import annotations

import asyncio
import contextvars
import functools
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.statuses import REASON_TRAILER, Reason, refuse
from bettercompute.transport.calls import NO_METADATA, CallEnded, EndKind, Peer
from bettercompute.transport.grpc_call import PREFIX_BYTES
from bettercompute.transport.h2_connection import check_outbound
from bettercompute.transport.inbox import Inbox
from bettercompute.transport.limits import FRAME_BYTES_MAX, STREAM_WINDOW_BYTES, TransportLimits
from bettercompute.transport.progress import Progress
from bettercompute.world import Clock

# Deliveries run in this empty context, so that they go on when the simulator pauses or kills the sending process.
NETWORK = contextvars.Context()


class Line:
    """One direction of a connection. It delivers in order after its latency, and not at all while it is held."""

    def __init__(self, *, clock: Clock, latency_s: Callable[[], float] | None, changed: Callable[[], None]) -> None:
        self.held = False
        self.bytes_per_s = 0.0
        """The bandwidth. 0: it has no limit."""
        self.progress = Progress(clock)
        # When the line will have carried all earlier bytes, on the loop's clock.
        self._busy_until_s = 0.0
        self._clock = clock
        self._latency_s = latency_s
        self._on_change = changed
        self._loop = asyncio.get_running_loop()
        # Each delivery's arrival time on the loop's clock, and the callback that performs it.
        self._in_transit: deque[tuple[float, Callable[[], None]]] = deque()
        self._handle: asyncio.Handle | None = None
        self._last_arrival_ms = clock.monotonic_ms()
        self._closed = False

    def deliver(self, arrive: Callable[[], None]) -> None:
        """Schedule a delivery at the other end."""
        if self._closed:
            return
        arrival_s = self._busy_until_s  # without a latency, a time in the past means "at once"
        if self._latency_s is not None:
            arrival_s = max(arrival_s, self._loop.time()) + self._latency_s()
        if self._in_transit:  # a short latency must not let this delivery overtake the previous one
            arrival_s = max(arrival_s, self._in_transit[-1][0])
        self._in_transit.append((arrival_s, arrive))
        self._schedule()

    def carry(self, size_bytes: int, arrive: Callable[[], None]) -> None:
        """Deliver a message after the line has carried all its bytes, frame by frame."""
        if self.bytes_per_s:
            for offset in range(0, size_bytes, FRAME_BYTES_MAX):
                frame_bytes = min(FRAME_BYTES_MAX, size_bytes - offset)
                self._busy_until_s = max(self._busy_until_s, self._loop.time()) + frame_bytes / self.bytes_per_s
                self.deliver(functools.partial(self.progress.add, frame_bytes))
        self.deliver(arrive)

    def hold(self) -> None:
        """Stop delivering: a partition in this direction."""
        self.held = True
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
        self._on_change()

    def release(self) -> None:
        """Resume delivery, starting with what was held back."""
        self.held = False
        self._on_change()
        self._schedule()

    def close(self) -> None:
        """Close the line and drop everything in transit."""
        self._closed = True
        self._in_transit.clear()
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def heard_ms(self, *, answering: Line) -> int:
        """Return the time of the last arrival.

        `answering` is the opposite line. While both lines deliver, return the current time, as if PINGs were answered.
        """
        if not self.held and not answering.held and not self._closed:
            return self._clock.monotonic_ms()
        return self._last_arrival_ms

    def _schedule(self) -> None:
        if self._handle is not None or self.held or not self._in_transit:
            return
        arrival_s = self._in_transit[0][0]
        if arrival_s <= self._loop.time():
            self._handle = self._loop.call_soon(self._arrive, context=NETWORK)
        else:
            self._handle = self._loop.call_at(arrival_s, self._arrive, context=NETWORK)

    def _arrive(self) -> None:
        self._handle = None
        now = self._loop.time()
        self._last_arrival_ms = self._clock.monotonic_ms()
        while self._in_transit and self._in_transit[0][0] <= now and not self.held:
            _, arrive = self._in_transit.popleft()
            arrive()
        self._schedule()


@dataclass(frozen=True, slots=True)
class _Ending:
    """The end of one direction of a call. The server's carries a status; the client's half-close has the defaults."""

    status: int = 0
    message: str = ""
    trailers: Mapping[str, str] = field(default_factory=dict)


class _Pipe:
    """Messages of one call in one direction, with the queue and the window that HTTP/2 would give it."""

    def __init__(
        self,
        *,
        limits: TransportLimits,
        line: Line,
        inbox: Inbox,
        on_end_arrived: Callable[[_Ending], None],
        on_queue_empty: Callable[[], None],
    ) -> None:
        self.queued_bytes = 0
        self.message_bytes_max: int | None = None
        # Called with the size of a message above `message_bytes_max`, in place of delivering it.
        self.too_large: Callable[[int], None] | None = None
        self._limits = limits
        self._line = line
        self._inbox = inbox
        self._on_end_arrived = on_end_arrived
        self._on_queue_empty = on_queue_empty
        self._loop = asyncio.get_running_loop()
        self._queue: deque[bytes] = deque()
        self._end: _Ending | None = None
        self._unread_bytes = 0  # on the line or in the receiver's inbox; they take up the window
        self._pump_handle: asyncio.Handle | None = None
        self._closed = False

    @property
    def ending(self) -> bool:
        """Whether nothing more can be queued."""
        return self._closed or self._end is not None

    def send(self, message: bytes) -> None:
        # Over HTTP/2, what exceeds the window stays in the queue while a slow link carries the message.
        queued_bytes = self.queued_bytes
        if self._line.bytes_per_s:
            queued_bytes += max(0, self._unread_bytes - STREAM_WINDOW_BYTES)
        check_outbound(message, queued_bytes=queued_bytes, queued_messages=len(self._queue), limits=self._limits)
        self._queue.append(message)
        self.queued_bytes += PREFIX_BYTES + len(message)
        self._pump_soon()

    def finish(self, end: _Ending, *, now: bool = False) -> None:
        """Send `end` after the queued messages. With `now`, drop them instead."""
        if self._end is None:
            self._end = end
        if now:
            self._queue.clear()
            self.queued_bytes = 0
        self._pump_soon()

    def close(self) -> None:
        """Close the pipe and drop its queue."""
        self._closed = True
        self._queue.clear()
        self.queued_bytes = 0

    def consumed(self, message: bytes) -> None:
        """Free the window space of a message that the receiver has read."""
        self._unread_bytes -= PREFIX_BYTES + len(message)
        if self._queue:
            self._pump_soon()

    def _pump_soon(self) -> None:
        if self._pump_handle is None:
            self._pump_handle = self._loop.call_soon(self._pump, context=NETWORK)

    def _pump(self) -> None:
        """Move queued messages onto the line while the window has space, and then the end, if there is one."""
        self._pump_handle = None
        while self._queue:
            size = PREFIX_BYTES + len(self._queue[0])
            # As over HTTP/2, a message larger than the window still passes once all earlier ones have been read.
            if self._unread_bytes and self._unread_bytes + size > STREAM_WINDOW_BYTES:
                return
            message = self._queue.popleft()
            self.queued_bytes -= size
            self._unread_bytes += size
            self._line.carry(size, functools.partial(self._arrived, message))
        self._on_queue_empty()
        if self._end is not None and not self._closed:
            self._closed = True
            end = self._end
            self._line.deliver(lambda: self._on_end_arrived(end))

    def _arrived(self, message: bytes) -> None:
        if self.message_bytes_max is not None and len(message) > self.message_bytes_max and self.too_large is not None:
            self.too_large(len(message))
        else:
            self._inbox.put(message)


class _CallEndpoint:
    """What both ends of a call in memory share."""

    # `MemoryClientCall.join` sets these for both ends.
    _out: _Pipe
    _in: _Pipe

    def __init__(self, *, limits: TransportLimits) -> None:
        self.inbox = Inbox()
        self._limits = limits
        # Why the call has ended at this end. On the server that includes a normal finish.
        self._lost: CallEnded | None = None
        self._drained = asyncio.Event()
        self._drained.set()

    @property
    def queued_bytes(self) -> int:
        """Return the bytes that are queued and not sent yet."""
        return self._out.queued_bytes

    async def receive(self) -> bytes | None:
        """Return the next message, or None once the peer has finished sending. Raises `CallEnded`."""
        message = await self.inbox.get()
        if message is not None:
            self._in.consumed(message)
        return message

    async def drained(self) -> None:
        """Wait until nothing is queued."""
        await self._drained.wait()
        if self._lost is not None and self._lost.kind is not EndKind.FINISHED:
            raise CallEnded(self._lost.kind, self._lost.message)

    def _queue(self, message: bytes) -> None:
        if self._lost is not None:
            raise CallEnded(self._lost.kind, self._lost.message)
        if self._out.ending:
            raise CallEnded(EndKind.FINISHED, "the call has ended: nothing more can be sent")
        self._out.send(message)
        self._drained.clear()

    def _lose(self, end: CallEnded) -> None:
        if self._lost is None:
            self._lost = end
            self._out.close()
            self._in.close()
            self.inbox.end(end)
            self._drained.set()


class MemoryServerCall(_CallEndpoint):
    """A `ServerCall` in memory."""

    progress: Progress

    def __init__(
        self,
        *,
        path: str,
        metadata: Mapping[str, str],
        peer: Peer,
        limits: TransportLimits,
        heard_ms: Callable[[], int],
    ) -> None:
        super().__init__(limits=limits)
        self.path = path
        self.metadata = metadata
        self.peer = peer
        self._heard_ms = heard_ms
        self._finishing = False
        self._closed = asyncio.Event()

    @property
    def last_heard_ms(self) -> int:
        """Return when anything was last heard on the connection."""
        return self._heard_ms()

    @property
    def ended(self) -> bool:
        """Return whether nothing more can be sent."""
        return self._finishing or self._lost is not None

    def send(self, message: bytes) -> None:
        """Queue a message."""
        try:
            self._queue(message)
        except Refused as refusal:
            self.abort(refusal)
            raise

    def finish(self, status: int, message: str = "", trailers: Mapping[str, str] = NO_METADATA) -> None:
        """End the call after what is queued."""
        if not self.ended:
            self._finishing = True
            self._out.finish(_Ending(int(status), message, dict(trailers)))

    def abort(self, error: BetterComputeError) -> None:
        """End the call at once with the status of `error`."""
        if self._lost is None:
            self._finishing = True
            self._out.finish(_Ending(error.status, error.message, {REASON_TRAILER: str(error.reason)}), now=True)
            self.inbox.end(CallEnded(EndKind.FINISHED, f"the call was refused: {error.message}"))

    def never_bill(self, path: str) -> None:
        """Do nothing. The real transport exempts `path` from its abuse limit, but there is no such limit in memory."""

    def allow_streams(self, streams_max: int) -> None:
        """Do nothing: a connection in memory keeps the limits that it was made with."""

    async def wait_closed(self) -> None:
        """Wait until the call has ended."""
        await self._closed.wait()

    def refuse_large(self, size: int) -> None:
        """End the call because of a message over its path's limit."""
        text = f"a message of {size} bytes; the limit is {self._in.message_bytes_max}: send less in one message"
        self.abort(refuse(Reason.FRAME_TOO_LARGE, text))

    def lose(self, end: CallEnded) -> None:
        """Handle a lost connection or a cancel by the client."""
        self._finishing = True
        self._lose(end)
        self._closed.set()

    def on_sent_all(self) -> None:
        """Record that the queue has been sent, including the final status if there was one."""
        self._drained.set()
        if self._finishing and self._lost is None:
            end = CallEnded(EndKind.FINISHED, "the call was finished here")
            self._lost = end
            self.inbox.end(end)
            self._closed.set()

    def on_half_close(self, end: _Ending) -> None:
        """Handle the client's half-close."""
        del end
        self.inbox.end(None)


class MemoryClientCall(_CallEndpoint):
    """A `ClientCall` in memory."""

    def __init__(self, *, limits: TransportLimits, ended: Callable[[MemoryClientCall], None]) -> None:
        super().__init__(limits=limits)
        self.status: int | None = None
        self.status_message = ""
        self.trailers: Mapping[str, str] = NO_METADATA
        self._on_ended = ended
        self._closed = asyncio.Event()

    def join(self, other: MemoryServerCall, *, to_server: Line, to_client: Line) -> None:
        """Connect the two ends."""
        up = _Pipe(
            limits=self._limits,
            line=to_server,
            inbox=other.inbox,
            on_end_arrived=other.on_half_close,
            on_queue_empty=self._drained.set,
        )
        up.message_bytes_max = self._limits.message_bytes_max_by_path.get(other.path)
        up.too_large = other.refuse_large
        down = _Pipe(
            limits=self._limits,
            line=to_client,
            inbox=self.inbox,
            on_end_arrived=self._on_final_status,
            on_queue_empty=other.on_sent_all,
        )
        self._out, self._in = up, down
        other._out, other._in = down, up  # noqa: SLF001 - the two ends of one call, of one class
        other.progress = to_server.progress
        self._server_call = other
        self._to_server = to_server

    def send(self, message: bytes) -> None:
        """Queue a message."""
        self._queue(message)

    def half_close(self) -> None:
        """Signal that nothing more will be sent."""
        if not self._out.ending:
            self._out.finish(_Ending())

    async def wait_closed(self) -> None:
        """Wait until the call has ended."""
        await self._closed.wait()

    def cancel(self) -> None:
        """End the call at once."""
        if self.status is not None or self._lost is not None:
            return
        self._lose(CallEnded(EndKind.CANCELLED, "the call was cancelled here"))
        reset = CallEnded(EndKind.CANCELLED, "the peer reset the call: CANCEL")
        self._to_server.deliver(lambda: self._server_call.lose(reset))
        self._on_ended(self)

    def cut(self, end: CallEnded) -> None:
        """Handle the loss of the connection at both ends of the call."""
        if self.status is None:
            self._lose(end)
        self._server_call.lose(end)
        self._on_ended(self)

    def _on_final_status(self, end: _Ending) -> None:
        if self.status is None and self._lost is None:
            self.status, self.status_message, self.trailers = end.status, end.message, end.trailers
            self._out.close()
            self._drained.set()
            self.inbox.end(None)
            self._closed.set()
            self._on_ended(self)

    def _lose(self, end: CallEnded) -> None:
        super()._lose(end)
        self._closed.set()
