"""The tunnels of a FakeDaemon. It verifies tickets and encrypts frames as bcd does; the test supplies the handler.

A *tunnel* is an encrypted connection, such as a shell, from an API process into a node. A *ticket* is the signed
permission to open one tunnel. A FakeDaemon that has its node key advertises `tunnel`, and opens a tunnel for
each valid ticket:

    daemon = FakeDaemon("web-7", dial=dial, world=world, node_key=key)

`levers.tunnel` is the handler of each tunnel: `echo` by default, `vanish`, `refusing(reason, message)`, or None, which
opens nothing. A test can write its own. It returns the tunnel's last frame, or None to cut the tunnel:

    async def greet(tunnel: FakeTunnel) -> messages.TunnelClosed | None:
        await tunnel.write(f"hello {tunnel.ticket.opened_by}\\n".encode())
        return messages.TunnelClosed(exit_code=3)

    daemon.levers.tunnel = greet

The keys for tickets come from the `access` section of the spec, so the node needs one. `FakeTunnels.refused` says why
tickets were refused. `testing.tunnel_caller` is the other end, for tests without an API.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki.tickets import Ticket, verify_ticket
from bettercompute.pki.tunnel_cipher import KEY_BYTES, FrameDirection, FrameOpener, FrameSealer, offer_key
from bettercompute.protocol import messages, service
from bettercompute.protocol.tunnel_requests import instance_of
from bettercompute.session.tunnels import FAILED_EXIT_CODE, TUNNELS_PER_INSTANCE_MAX, TUNNELS_PER_NODE_MAX, TunnelReason
from bettercompute.transport.calls import ClientCall, Connection
from bettercompute.world import World

TICKET_USED: Final = "the ticket was used before"


class FakeTunnel:
    """An open tunnel, as the program in it sees it."""

    def __init__(self, call: ClientCall, ticket: Ticket, key: bytes) -> None:
        self.ticket = ticket
        self.call = call
        self._sealer = FrameSealer(key, FrameDirection.FROM_NODE)
        self._opener = FrameOpener(key, FrameDirection.TO_NODE)

    async def read(self) -> messages.TunnelFrame | None:
        """Return the API's next frame, None when it sends nothing more. Raises `CallEnded` when the tunnel is cut."""
        message = await self.call.receive()
        return None if message is None else self._opener.open(message)

    async def send(self, frame: messages.TunnelFrame) -> None:
        """Send a frame, and wait until it is written."""
        self.call.send(self._sealer.seal(frame))
        await self.call.drained()

    async def write(self, data: bytes, *, channel: int = 0) -> None:
        """Send data. Channel 1 is stderr."""
        await self.send(messages.TunnelFrame(data=messages.TunnelData(channel=channel, data=data)))


FakeTunnelHandler = Callable[[FakeTunnel], Awaitable[messages.TunnelClosed | None]]
"""What runs in a tunnel. It returns the last frame, or None to cut the tunnel."""


async def echo(tunnel: FakeTunnel) -> messages.TunnelClosed | None:
    """Send all data back, and end with exit code 0 at the end of input."""
    while (frame := await tunnel.read()) is not None:
        if frame.HasField("data"):
            await tunnel.send(frame)
        elif frame.HasField("input_end"):
            return messages.TunnelClosed(exit_code=0)
    return None


async def vanish(_: FakeTunnel) -> messages.TunnelClosed | None:
    """Cut the tunnel as soon as it is open."""
    return None


def refusing(reason: TunnelReason, message: str = "refused by the host") -> FakeTunnelHandler:
    """Return a `FakeTunnelHandler` that refuses every tunnel, like a host that denies the request of a valid ticket."""

    async def refuse(_: FakeTunnel) -> messages.TunnelClosed | None:
        return messages.TunnelClosed(exit_code=FAILED_EXIT_CODE, reason=reason, message=message)

    return refuse


class FakeTunnels:
    """All tunnels of one FakeDaemon. `play` returns the handler for the next tunnel."""

    def __init__(
        self,
        node_id: str,
        *,
        node_key: ec.EllipticCurvePrivateKey,
        play: Callable[[], FakeTunnelHandler | None],
        time_ms: Callable[[], int],
        world: World,
    ) -> None:
        self.access = messages.AccessSection()
        """The `access` section of the daemon's spec, used to verify tickets."""
        self.refused: list[str] = []
        """The reason for each refused ticket."""
        self.open: set[FakeTunnel] = set()
        self._node_id = node_id
        self._node_key = node_key
        self._current_handler = play
        self._time_ms = time_ms
        self._world = world
        self._used_tunnel_ids: set[str] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    def take_spec(self, desired: messages.DesiredState) -> None:
        """Apply the `access` section of a spec."""
        body = messages.DesiredStateBody.FromString(desired.body)
        if body.HasField("full"):
            self.access = body.full.access
        elif body.patch.spec.HasField("access"):
            self.access = body.patch.spec.access

    def take(self, opening: messages.OpenTunnel, connection: Connection) -> None:
        """Open the tunnel of a ticket on the connection of the session."""
        task = asyncio.create_task(self._run(opening, connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def stop(self) -> None:
        """Cut every tunnel, as the end of the process does."""
        for task in self._tasks:
            task.cancel()

    async def _run(self, opening: messages.OpenTunnel, connection: Connection) -> None:
        try:
            ticket = verify_ticket(
                opening.ticket,
                key_set=self.access.ticket_jwks,
                issuer=self.access.ticket_issuer,
                node_id=self._node_id,
                now_ms=self._time_ms(),
            )
        except Refused as refused:
            self.refused.append(refused.message)
            return
        if ticket.tunnel_id in self._used_tunnel_ids:
            self.refused.append(TICKET_USED)
            return
        self._used_tunnel_ids.add(ticket.tunnel_id)
        handler = self._current_handler()
        if handler is None:  # the test wants a node that never opens the tunnel
            return
        instance = instance_of(ticket.request)
        limit = TUNNELS_PER_INSTANCE_MAX if instance else TUNNELS_PER_NODE_MAX
        # The limit applies to each target separately: an instance, or without one the node itself.
        open_to_same_target = sum(instance_of(other.ticket.request) == instance for other in self.open)
        if open_to_same_target >= limit:
            handler = refusing(TunnelReason.TOO_MANY, f"{limit} tunnels are open: end one")
        # The gateway, or whatever a test has put in its place, may be gone at any moment.
        with contextlib.suppress(BetterComputeError):
            await self._serve(await connection.call(service.TUNNEL), ticket, opening.ticket, handler)

    async def _serve(self, call: ClientCall, ticket: Ticket, compact_ticket: str, handler: FakeTunnelHandler) -> None:
        key = self._world.ids.random_bytes(KEY_BYTES)
        opened = offer_key(
            key, ticket=ticket, compact_ticket=compact_ticket, node_key=self._node_key, now_ms=self._time_ms()
        )
        tunnel = FakeTunnel(call, ticket, key)
        self.open.add(tunnel)
        try:
            call.send(messages.TunnelFrame(opened=opened).SerializeToString())
            await call.drained()
            closed = await handler(tunnel)
            if closed is not None:
                await tunnel.send(messages.TunnelFrame(closed=closed))
                call.half_close()
                # Wait for the other end to finish, so that the `cancel` below does not cut the tunnel first.
                while await call.receive() is not None:
                    pass
        finally:
            self.open.discard(tunnel)
            call.cancel()
