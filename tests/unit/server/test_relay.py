"""An API process reaches nodes through the gateways of other processes, over their internal listener with real TLS."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from bettercompute.errors import Refused
from bettercompute.gateway.config import GatewayConfig
from bettercompute.gateway.gateway import Gateway
from bettercompute.pki import keyfiles
from bettercompute.pki.certificates import generate_key
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol import messages
from bettercompute.server.internal_tls import dialer_tls
from bettercompute.server.keys import serving_secrets
from bettercompute.server.relay import GatewayRelay
from bettercompute.services import pki_setup
from bettercompute.session.tunnels import TunnelReason
from bettercompute.store import leases
from bettercompute.store.leases import SessionHolder
from bettercompute.testing.fake_daemon import FakeDaemon
from bettercompute.testing.fake_dial import in_memory
from bettercompute.testing.fake_tunnels import refusing
from bettercompute.testing.transport.memory import MemoryServer
from bettercompute.testing.tunnel_caller import CalledTunnel, TunnelCaller
from bettercompute.transport import tls
from tests.contract.gateway import seed
from tests.contract.gateway.rig import WAIT_S, Rig, Services, make_world

NODE = "n1"


@dataclass
class Site:
    rig: Rig
    folder: KeyFolder
    relay: GatewayRelay
    caller: TunnelCaller
    daemon: FakeDaemon

    async def open(self) -> CalledTunnel:
        return await self.caller.open(NODE, node_key=self.rig.node_key.public_key())


@pytest.fixture(params=["other process", "this process"])
async def site(request, database, tmp_path) -> AsyncIterator[Site]:
    """A node on a gateway that is reached by its internal listener, or in memory."""
    world = make_world()
    folder = KeyFolder(tmp_path / "pki")
    pki_setup.initialise(folder, world=world)
    pki_setup.issue_gateway(folder, names=["gw.example.com"], world=world)
    peers = serving_secrets(folder, peers_ca=keyfiles.SERVING_CA)
    config = GatewayConfig(name="gw", advertise_url="https://gw.example.com:8443", internal_url="https://127.0.0.1:0")
    gateway = Gateway(
        config, database=database, services=Services(), world=world, tls=None, internal_tls=tls.reloading_context(peers)
    )
    await gateway.start()
    async with asyncio.timeout(WAIT_S):
        await gateway.until_ready()
    server = MemoryServer(gateway.handler, world=world)
    rig = Rig(database, world, Services(), gateway, server, folder.authority(keyfiles.NODE_CA))
    relay = GatewayRelay(
        database,
        gateway=gateway if request.param == "this process" else None,
        tls=dialer_tls(peers, alpn=tls.ALPN),
        world=world,
    )
    caller = TunnelCaller(relay, worker_key=generate_key(), world=world)
    node = await rig.add_node(NODE)
    await seed.publish_access(database, NODE, caller.access)
    daemon = FakeDaemon(
        NODE,
        dial=in_memory(lambda: rig.server, certificate_chain=node.chain),
        world=world,
        node_key=rig.node_key,
    )
    life = asyncio.create_task(daemon.run())
    async with asyncio.timeout(3 * WAIT_S):
        await daemon.until(lambda: daemon.live and daemon.tunnels.access.ticket_jwks != "")
        yield Site(rig, folder, relay, caller, daemon)
    life.cancel()
    await asyncio.gather(life, return_exceptions=True)
    await rig.stop()


async def test_a_tunnel_passes_everything_and_leaves_nothing(site):
    tunnel = await site.open()
    for size in (1, 64 * 1024, 5, 0):
        await tunnel.write(b"x" * size)
        assert len((await tunnel.read()).data.data) == size
    await tunnel.end_input()
    assert (await tunnel.read()).closed == messages.TunnelClosed(exit_code=0)
    assert await tunnel.read() is None
    assert tunnel.call.status == 0
    await site.rig.until(lambda: not site.rig.gateway.tunnels and not site.daemon.tunnels.open)


async def test_the_end_of_either_side_ends_the_other(site):
    tunnel = await site.open()
    tunnel.call.cancel()
    await site.rig.until(lambda: not site.daemon.tunnels.open)
    tunnel = await site.open()
    tunnel_ends = asyncio.create_task(tunnel.call.wait_closed())
    site.daemon.hang_up()
    await tunnel_ends
    await site.rig.until(lambda: not site.rig.gateway.tunnels)


async def test_refusals_arrive_as_the_gateway_made_them(site):
    site.daemon.levers.tunnel = refusing(TunnelReason.NOT_ALLOWED, "tcp is not allowed")
    assert (await (await site.open()).read()).closed.message == "tcp is not allowed"
    stranger = TunnelCaller(site.relay, worker_key=generate_key(), world=site.rig.world)
    with pytest.raises(Refused, match="a key that this node's spec does not list") as refused:
        await stranger.open(NODE, node_key=site.rig.node_key.public_key())
    assert refused.value.reason == "bad-proof"


@pytest.fixture
def nowhere():
    """An address on which nobody listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"https://127.0.0.1:{bound.getsockname()[1]}"


async def test_a_gateway_that_cannot_be_reached_is_named(site, nowhere):
    await seed.add_lease(site.rig.database)
    await site.rig.database.query("UPDATE node_sessions SET gateway_id = $1", seed.LEASE.gateway_id)
    with pytest.raises(Refused, match="set internal_url") as refused:
        await site.open()
    assert refused.value.reason == TunnelReason.NO_TUNNELS
    await site.rig.database.query("UPDATE leases SET internal_url = $1 WHERE name = $2", nowhere, seed.LEASE.gateway_id)
    with pytest.raises(Refused, match=f"cannot reach {seed.LEASE.gateway_id}") as refused:
        await site.open()
    assert refused.value.reason == TunnelReason.NOT_CONNECTED
    await site.rig.database.query("UPDATE node_sessions SET gateway_id = NULL")
    with pytest.raises(Refused, match="n1 is not connected"):
        await site.open()


async def test_a_node_that_has_just_moved_is_looked_up_once_more(site, nowhere, monkeypatch):
    left = [SessionHolder(gateway_id="left", advertise_url="https://gw.example.com", internal_url=nowhere)]
    look_up = leases.session_holder

    async def behind(queries, *, node_id):
        return left.pop() if left else await look_up(queries, node_id=node_id)

    monkeypatch.setattr(leases, "session_holder", behind)
    assert await site.open()
    assert not left
