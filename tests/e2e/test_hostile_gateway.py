"""A real gateway whose relay was altered, between a real API and a real node: it can cut a terminal, and no more."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from bettercompute.cli.tunnel_client import Tunnel, open_tunnel
from bettercompute.gateway.tunnels import GatewayTunnels, NodeTunnel
from bettercompute.protocol import messages, tunnel_frames
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import ExecRequest, TerminalSize
from bettercompute.session.gateway.inputs import TunnelRequested
from tests.e2e.gateways import until
from tests.e2e.in_process import WAIT_S, Site
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture

SHOUT = ExecRequest(argv=("tr", "a-z", "A-Z"), terminal=TerminalSize(24, 80))


class Tap:
    """Keeps everything that the gateway has in its hands for the newest tunnel."""

    def __init__(self, monkeypatch) -> None:
        self.to_node, self.from_node = [], []
        open_, send, receive = GatewayTunnels.open, NodeTunnel.send, NodeTunnel.receive

        async def opened(gateway, node_id, opening):
            self.gateway, self.opening = gateway, opening
            self.tunnel = await open_(gateway, node_id, opening)
            return self.tunnel

        def sent(tunnel, message):
            self.to_node.append(message)
            send(tunnel, message)

        async def received(tunnel):
            message = await receive(tunnel)
            self.from_node.append(message or b"")
            return message

        monkeypatch.setattr(GatewayTunnels, "open", opened)
        monkeypatch.setattr(NodeTunnel, "send", sent)
        monkeypatch.setattr(NodeTunnel, "receive", received)

    def show_ticket(self, node_id: str) -> None:
        self.gateway._session_of(node_id).handle(TunnelRequested(self.opening.tunnel_id, self.opening.ticket))


async def typed_into(site: Site, node_id: str) -> Tunnel:
    with site.api() as api:
        tunnel = await open_tunnel(api, node_id, SHOUT)
    await tunnel.send(b"password\n")
    shown = b""
    while not shown.endswith(b"PASSWORD\r\n"):
        shown += (await tunnel.receive()).data
    return tunnel


async def counted(site: Site, node_id: str, reason: str) -> None:
    async def reported() -> bool:
        return reason in {one["reason"] for one in (await site.ask("get", f"/v1/nodes/{node_id}"))["refusals"]}

    await until(reported, what=f"the refusal {reason}")
    assert f"{reason}, 1 time" in (await site.run("nodes", "show", node_id))[1]


async def test_it_reads_nothing_types_nothing_and_repeats_nothing(in_process_site: Site, monkeypatch) -> None:
    site, tap = in_process_site, Tap(monkeypatch)
    await site.join("n1")
    await site.all_run()
    forgeries = {
        "plain": lambda: tunnel_frames.encode_data(b"forged\n"),
        "made up": lambda: messages.TunnelFrame(sealed=bytes(40)).SerializeToString(),
        "repeated": lambda: tap.to_node[-1],
        "of another tunnel": lambda: tap.to_node[0],
        "reflected": lambda: tap.from_node[-1],
    }
    async with asyncio.timeout(WAIT_S):
        for name, forge in forgeries.items():
            with contextlib.closing(await typed_into(site, "n1")) as tunnel:
                tap.tunnel.send(forge())
                answer = await tunnel.receive()  # a terminal would echo what was typed
                assert isinstance(answer, Closed), name
                assert (answer.exit_code, answer.reason) == (255, "bad-frame"), name
    assert b"password" not in b"".join(tap.to_node + tap.from_node).lower()


@pytest.mark.long
async def test_a_ticket_that_it_has_kept_opens_nothing_and_is_counted(in_process_site: Site, monkeypatch) -> None:
    site, tap = in_process_site, Tap(monkeypatch)
    for node_id in ("n2", "n1"):
        await site.join(node_id)
        await site.all_run()
        (await typed_into(site, node_id)).close()
    expiry = asyncio.create_task(asyncio.sleep(61))
    await site.restart_nodes(["n1"])
    await site.all_run()
    tap.show_ticket("n1")
    tap.show_ticket("n2")
    await counted(site, "n1", "used")
    await counted(site, "n2", "wrong-node")
    await expiry
    tap.show_ticket("n1")
    await counted(site, "n1", "expired")
