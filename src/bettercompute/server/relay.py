"""Connect the API to the gateway that holds a node's session: in memory, or over that gateway's internal listener.

A tunnel is a byte stream between an API client and a node. Each tunnel has its own connection to the gateway. So a
stalled reader blocks no other tunnel, and a cancelled call leaves nothing behind.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable

from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.gateway.gateway import Gateway
from bettercompute.gateway.tunnels import NODE_METADATA, RELAY
from bettercompute.protocol import messages
from bettercompute.protocol.frames import encode_message
from bettercompute.server.gateway_processes import GatewayProcesses
from bettercompute.session.tunnels import BUSY_OPEN_S, TunnelReason, refuse_tunnel
from bettercompute.store import leases
from bettercompute.store.database import Database
from bettercompute.store.leases import SessionHolder
from bettercompute.transport.client import dial_peer, parse_gateway_url, raise_for_status
from bettercompute.transport.streams import ClientCall, Connection
from bettercompute.world import World

DIAL_TIMEOUT_S = 5.0
# Longer than the gateway waits for the node, so that the gateway's error arrives first.
ANSWER_S = BUSY_OPEN_S + 5.0


class GatewayRelay:
    """Opens tunnels through the gateways. It implements `services.tunnel_relay.TunnelRelay`."""

    def __init__(
        self,
        database: Database,
        *,
        gateway: Gateway | None,
        tls: Callable[[], ssl.SSLContext],
        world: World,
        processes: GatewayProcesses | None = None,
    ) -> None:
        """`gateway` and `processes` are this server's own, if any. `tls` returns the context for dialing."""
        self._database = database
        self._gateway = gateway
        self._processes = processes
        self._tls = tls
        self._world = world

    async def open(self, node_id: str, opening: messages.OpenTunnel) -> ClientCall:
        """Ask the node to open a tunnel, and return the call that carries it."""
        refusal = refuse_tunnel(TunnelReason.NOT_CONNECTED, f"{node_id} is not connected: `nodes show {node_id}`")
        tried = set()
        while True:
            holder = await leases.session_holder(self._database, node_id=node_id)
            if holder is None or holder.gateway_id in tried:
                raise refusal
            tried.add(holder.gateway_id)
            try:
                return await self._open_at(holder, node_id, opening)
            except Refused as error:
                # The node may have moved to another gateway since the lookup. The single-use ticket in `opening`
                # is still unused, so retry once.
                if error.reason != TunnelReason.NOT_CONNECTED or len(tried) > 1:
                    raise
                refusal = error

    async def open_here(self, node_id: str, opening: messages.OpenTunnel) -> ClientCall:
        """Open a tunnel for an API elsewhere, through one of this server's gateway processes."""
        holder = await leases.session_holder(self._database, node_id=node_id)
        # Never forward to another server. After a restart the database may still name a gateway of our previous run,
        # under another server id but with our own address, so the request would loop.
        if holder is None or self._processes is None or holder.server != self._processes.server:
            raise _not_here(node_id)
        return await self._open_at(holder, node_id, opening)

    async def _open_at(self, holder: SessionHolder, node_id: str, opening: messages.OpenTunnel) -> ClientCall:
        if self._gateway is not None and holder.gateway_id == self._gateway.gateway_id:
            return await self._gateway.tunnels.open(node_id, opening)
        url: str | None = holder.internal_url
        if self._processes is not None and holder.server == self._processes.server:
            url = self._processes.tunnels_url(holder.gateway_id)
        if url is None:
            raise _not_here(node_id)
        # The gateway has no `internal_url`. Gateways of the first release stored their `advertise_url` in its place.
        if url in ("", holder.advertise_url):
            raise refuse_tunnel(
                TunnelReason.NO_TUNNELS,
                f"{node_id} is connected to {holder.gateway_id}, which this API cannot dial: set internal_url "
                "under [gateway] in its configuration and restart it",
            )
        try:
            connection = await dial_peer(
                url,
                server_name=parse_gateway_url(holder.advertise_url)[0],
                context=self._tls(),
                world=self._world,
                timeout_s=DIAL_TIMEOUT_S,
            )
        except (Unavailable, OSError, Refused) as error:
            why = error.message if isinstance(error, BetterComputeError) else str(error)
            raise refuse_tunnel(
                TunnelReason.NOT_CONNECTED,
                f"this API cannot reach {holder.gateway_id}, the gateway of {node_id}: {why}",
            ) from error
        return await _request_tunnel(connection, node_id, opening)


def _not_here(node_id: str) -> BetterComputeError:
    return refuse_tunnel(TunnelReason.NOT_CONNECTED, f"{node_id} is not connected to this gateway: try again")


async def _request_tunnel(connection: Connection, node_id: str, opening: messages.OpenTunnel) -> ClientCall:
    """Open the tunnel on a connection of its own, which closes with it."""
    try:
        call = await connection.call(RELAY, {NODE_METADATA: node_id})
        connection.close_when_unused()
        call.send(encode_message(opening))
        async with asyncio.timeout(ANSWER_S):
            accepted = await call.receive()
    except (TimeoutError, Unavailable) as error:
        connection.close()
        raise refuse_tunnel(
            TunnelReason.OPEN_TIMEOUT, f"the gateway of {node_id} was lost before the tunnel was open: try again"
        ) from error
    except BaseException:
        connection.close()
        raise
    if accepted is None:  # the call ended without a message, and its status may say why
        raise_for_status(call)
        raise refuse_tunnel(TunnelReason.LOST, f"the gateway of {node_id} ended the tunnel at once: try again")
    return call
