"""The interface by which the API reaches a node through the gateway that holds its session."""

from __future__ import annotations

from typing import Protocol

from bettercompute.protocol import messages
from bettercompute.transport.calls import ClientCall


class TunnelRelay(Protocol):
    """Opens tunnels to nodes. `server.relay` implements it."""

    async def open(self, node_id: str, opening: messages.OpenTunnel) -> ClientCall:
        """Send the request `opening` to the node, and return the streaming call that carries the tunnel.

        Its first message is the node's serialized TunnelFrame with `opened`. Every message is relayed unread in both
        directions. Cancelling the call ends the tunnel at the node.

        Raises:
            Refused: NOT_CONNECTED, NO_TUNNELS or OPEN_TIMEOUT of `session.tunnels.TunnelReason`.
        """
        ...
