"""Tunnels that each carry many TCP connections of the command `forward`, and the node's limits on these connections."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Final

from bettercompute.daemon.tasks import cancel_all, run_with_background
from bettercompute.daemon.tunnels.stream import TunnelStream
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.session.tunnels import (
    INSTANCE_CONNECTIONS_PER_NODE_MAX,
    OWNER_CONNECTIONS_PER_NODE_MAX,
    SHARED_CONNECTIONS_MAX,
    TunnelReason,
)
from bettercompute.transport.multiplexer import Multiplexer, Stream, WindowReserve

__all__ = ["SharedConnections"]

# Error messages for customers. The API removes host details from the last frame of a tunnel, but cannot do so for the
# streams inside a tunnel, because it does not read them.
_CUSTOMER_MESSAGES: Final[dict[str, str]] = {
    TunnelReason.CONNECT_REFUSED: "connection refused: nothing listens on that port of the instance, or not yet",
    TunnelReason.NOT_RUNNING: "the instance does not run: `better-compute instances show` says why",
    TunnelReason.OP_OFF: "the host of the instance does not allow this kind of tunnel",
    TunnelReason.NOT_ALLOWED: "the host of the instance does not allow this kind of tunnel",
}
_NO_ANSWER: Final = "the instance does not answer: `better-compute instances console --log` shows how it booted"


class SharedConnections:
    """The connections in all shared tunnels of this node.

    Each connection takes one of the daemon's 1,024 file descriptors, so connections are counted across tunnels.
    Connections to instances have separate limits, as tunnels to instances do. `owner` is the customer of the instance,
    or None for a connection that does not lead to an instance.
    """

    def __init__(self) -> None:
        self._open_by_owner: Counter[str | None] = Counter()
        # Budgets from which the connections' flow-control windows grow.
        self._node_reserve, self._instance_reserve = WindowReserve(), WindowReserve()

    async def relay(
        self, tunnel: TunnelStream, connect: Callable[[], Coroutine[None, None, socket.socket]], *, owner: str | None
    ) -> messages.TunnelClosed:
        """Call `connect` for each stream that the client opens, until it has ended its input and all streams end."""
        tasks: set[asyncio.Task[None]] = set()

        def accept(stream: Stream) -> None:
            # A tunnel can always have one connection, so that other tunnels cannot lock its user out.
            if tasks and (exceeded := self._exceeded_limit(owner)):
                stream.reset(TunnelReason.TOO_MANY, f"{exceeded}: close some, and connect again")
                return
            self._open_by_owner[owner] += 1
            task = asyncio.create_task(_serve(stream, connect, into_instance=owner is not None))
            tasks.add(task)
            task.add_done_callback(release)
            stream.ended.add_done_callback(lambda _: task.cancel())

        def release(task: asyncio.Task[None]) -> None:
            tasks.discard(task)
            self._open_by_owner -= Counter([owner])  # drops an owner at 0

        async def send(message: bytes) -> None:
            await tunnel.send(messages.TunnelFrame(data=messages.TunnelData(data=message)))

        async def receive() -> None:
            while True:
                frame = await tunnel.receive()
                if frame.HasField("input_end"):
                    multiplexer.finish()
                multiplexer.receive(frame.data.data)
                await asyncio.sleep(0)  # a message may hold thousands of frames

        multiplexer = Multiplexer(self._node_reserve if owner is None else self._instance_reserve, accept=accept)
        try:
            await run_with_background(multiplexer.send_with(send), receive())
        finally:
            multiplexer.abort()
            await cancel_all(*tasks)
        return messages.TunnelClosed()

    def _exceeded_limit(self, owner: str | None) -> str:
        """Return the sentence for the limit that one more connection would exceed. Empty: no limit is reached."""
        if owner is None:
            limits = [("this node", self._open_by_owner[None], SHARED_CONNECTIONS_MAX)]
        else:
            into_instances = self._open_by_owner.total() - self._open_by_owner[None]
            limits = [
                ("this owner", self._open_by_owner[owner], OWNER_CONNECTIONS_PER_NODE_MAX),
                ("the host", into_instances, INSTANCE_CONNECTIONS_PER_NODE_MAX),
            ]
        for holder, count, limit in limits:
            if count >= limit:
                return f"{holder} has reached its limit of {limit} forwarded connections"
        return ""


async def _serve(
    stream: Stream, connect: Callable[[], Coroutine[None, None, socket.socket]], *, into_instance: bool
) -> None:
    try:
        stream.attach(await connect())
        await stream.ended
    except Refused as refusal:
        message = _CUSTOMER_MESSAGES.get(refusal.reason, _NO_ANSWER) if into_instance else refusal.message
        stream.reset(refusal.reason, message)
    finally:
        stream.reset()  # after an unexpected error, the client must not wait
