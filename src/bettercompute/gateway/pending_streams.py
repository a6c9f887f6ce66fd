"""Limit the streams that each node may have without a session, and serialize their Hellos.

Without a bound a single certificate could hold every stream of a gateway, and every slot in the admission queue, while
its Hellos are served at one a second. See docs/internals/sessions.md, "Admission".
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field

from bettercompute.session.gateway import admission
from bettercompute.transport.streams import CallEnded, EndKind, ServerCall
from bettercompute.world import World

# How many nodes' last Hello times are kept. Each matters for 1 s; at 200 handshakes a second this covers 50 s.
LAST_HELLOS_MAX = 10_000


@dataclass(slots=True)
class _NodeStreams:
    calls: list[ServerCall] = field(default_factory=list)
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


class PendingStreams:
    """The pending streams by node. For a node without any, only the time of its last Hello is kept."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._nodes: dict[str, _NodeStreams] = {}
        self._last_hello_ms: dict[str, int] = {}

    @contextlib.contextmanager
    def add(self, call: ServerCall, node_id: str) -> Iterator[None]:
        """Count a stream until it is a session or has failed. Raises `Refused` if the node has too many such streams.

        Streams that the daemon has closed do not count, even if their task has not noticed yet.
        """
        node = self._nodes.setdefault(node_id, _NodeStreams())
        pending = sum(not other.ended for other in node.calls)
        admission.admit_pending_stream(node_id=node_id, opening=pending, drawn=self._world.dice.uniform(0, 1))
        node.calls.append(call)
        try:
            yield
        finally:
            node.calls.remove(call)
            if not node.calls:
                del self._nodes[node_id]

    @contextlib.asynccontextmanager
    async def turn(self, call: ServerCall, node_id: str) -> AsyncIterator[None]:
        """Serialize the node's Hellos, at most one a second. Raises `CallEnded` if the daemon disconnects.

        A closed stream delays no other. Otherwise a daemon that reconnects often would queue behind all the streams
        that it has abandoned.
        """
        async with self._nodes[node_id].turn:
            last_hello_at_ms = self._last_hello_ms.get(node_id)
            now_ms = self._world.clock.monotonic_ms()
            delay_ms = admission.hello_delay_ms(last_hello_at_ms=last_hello_at_ms, now_ms=now_ms)
            if delay_ms and not call.ended:
                await asyncio.sleep(delay_ms / 1000)
            if call.ended:
                raise CallEnded(EndKind.CANCELLED, "the daemon disconnected before its Hello was processed")
            # Move the node to the end: a dict keeps insertion order.
            self._last_hello_ms.pop(node_id, None)
            self._last_hello_ms[node_id] = self._world.clock.monotonic_ms()
            if len(self._last_hello_ms) > LAST_HELLOS_MAX:
                del self._last_hello_ms[next(iter(self._last_hello_ms))]
            yield
