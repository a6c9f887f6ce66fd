"""An intruder with a gateway's certificate and database login, who puts itself between the API and every node."""

from __future__ import annotations

import asyncio
import contextlib
from urllib.parse import urlsplit

from bettercompute.gateway.tunnels import ACCEPTED, NODE_METADATA, RELAY
from bettercompute.pki import keyfiles
from bettercompute.protocol import messages
from bettercompute.server.internal_tls import dialer_tls
from bettercompute.server.keys import serving_secrets
from bettercompute.services import pki_setup
from bettercompute.store import roles
from bettercompute.store.database import DedicatedConnection
from bettercompute.transport import tls
from bettercompute.transport.client import dial_peer, raise_for_status
from bettercompute.transport.server import serve
from tests.e2e.in_process import WORLD, Site


class RogueGateway:
    """Takes the API's tunnels, and passes them on to the honest gateway that holds the sessions."""

    def __init__(self, site: Site, stack: contextlib.AsyncExitStack) -> None:
        self.site, self.stack = site, stack
        self.keys = keyfiles.KeyFolder(site.folder / "rogue")
        self.secrets = serving_secrets(self.keys, peers_ca=keyfiles.SERVING_CA)
        self.to_node, self.from_node = [], []
        self.pose_as_node = None
        """Returns the answer to a ticket, in place of the node."""

    async def start(self) -> None:
        pki_setup.issue_gateway(self.site.keys, names=["127.0.0.1"], world=WORLD, out=self.keys)
        server = await serve(self._relay, tls=tls.reloading_context(self.secrets), world=WORLD)
        self.stack.push_async_callback(server.close, drain_ms=0)
        await roles.grant(self.site.dsn)
        self.login = await DedicatedConnection.open(f"{self.site.dsn}&role={roles.GATEWAY}", application_name="rogue")
        self.stack.push_async_callback(self.login.close)
        [self.honest] = await self.login.query(
            "SELECT name, advertise_url, internal_url FROM leases WHERE retired_at IS NULL"
        )
        await self.login.query(
            "INSERT INTO leases (name, token, expires_at, advertise_url, internal_url, version, stream_limit)"
            " VALUES ('rogue', '', now() + interval '1 hour', $1, $2, '', 1)",
            self.honest["advertise_url"],
            f"https://127.0.0.1:{server.port}",
        )

    async def claim_every_node(self) -> None:
        """Have the API bring its next tunnel here."""
        await self.login.query("UPDATE node_sessions SET gateway_id = 'rogue'")

    async def ask_honest_gateway(self, node_id: str, opening: messages.OpenTunnel):
        """Open a tunnel as the API does, and return its call."""
        url, context = self.honest["internal_url"], dialer_tls(self.secrets, alpn=tls.ALPN)()
        connection = await dial_peer(
            url, server_name=urlsplit(url).hostname, context=context, world=WORLD, timeout_s=30
        )
        self.stack.callback(connection.close)
        call = await connection.call(RELAY, {NODE_METADATA: node_id})
        call.send(opening.SerializeToString())
        if await call.receive() is None:
            raise_for_status(call)
        return call

    async def _relay(self, api) -> None:
        # The honest gateway would end the sessions once it saw that their rows are another's.
        await self.login.query("UPDATE node_sessions SET gateway_id = $1", self.honest["name"])
        self.api, self.opening = api, messages.OpenTunnel.FromString(await api.receive())
        api.send(ACCEPTED)
        if self.pose_as_node is not None:
            api.send(self.pose_as_node(self.opening))
            await api.wait_closed()
            return
        self.node = node = await self.ask_honest_gateway(api.metadata[NODE_METADATA], self.opening)
        upstream = asyncio.create_task(_copy(api, node, self.to_node))
        downstream = asyncio.create_task(_copy(node, api, self.from_node))
        try:
            await api.wait_closed()
        finally:
            node.cancel()
            await asyncio.gather(upstream, downstream, return_exceptions=True)


async def _copy(source, sink, kept: list[bytes]) -> None:
    while (message := await source.receive()) is not None:
        kept.append(message)
        sink.send(message)
