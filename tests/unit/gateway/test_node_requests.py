"""How many secrets a node may ask for."""

import asyncio
from types import SimpleNamespace

import pytest

from bettercompute.gateway.node_requests import NodeRequestRelay, NodeRequests
from bettercompute.protocol import messages


class Session:
    node_id = "n1"

    def __init__(self, *, site_agent):
        self.state = SimpleNamespace(site_agent=site_agent)
        self.inputs = asyncio.Queue()
        self.handle = self.inputs.put_nowait


@pytest.mark.parametrize(("site_agent", "limit"), [(False, 60), (True, 1_200)])
async def test_a_site_agent_may_ask_for_more_in_a_minute(site_agent, limit):
    granted = []

    async def grant(request, _):
        granted.append(request)
        return messages.SecretResponse()

    relay = NodeRequestRelay(NodeRequests(secret=grant), clock=SimpleNamespace(monotonic_ms=lambda: 0))
    session = Session(site_agent=site_agent)
    for _ in range(limit + 1):
        relay.secret(session, messages.SecretRequest())
        await session.inputs.get()
    assert len(granted) == limit
