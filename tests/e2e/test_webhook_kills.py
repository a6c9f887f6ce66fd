"""The process that sends is killed, and the receiver is away for a while: every event arrives, in order."""

import asyncio
import threading

import pytest

from bench.stack import stack
from bettercompute.cli.client import ApiClient
from tests.e2e.conftest import WAIT_S, until
from tests.ports import free_port
from tests.webhook_receiver import Receiver, publish

KILLED_AT = 150


@pytest.mark.long
def test_every_event_arrives_in_order():
    reached, killed = threading.Event(), threading.Event()

    def hold_one(request, _):
        if request.json["position"] == KILLED_AT:
            reached.set()
            killed.wait(WAIT_S)
        return 200

    async def add_events(count):
        async with running.database() as database:
            await publish(database, count)

    with stack(roles=("api", "gateway", "worker")) as running:
        asyncio.run(add_events(0))
        client = ApiClient(address=running.api_url, token=(running.folder / "operator-token").read_text().strip())
        port = free_port()
        webhook = client.post("/v1/webhooks", {"name": "panel", "url": f"http://127.0.0.1:{port}", "events": ["*"]})
        with Receiver(hold_one, port=port) as before:
            asyncio.run(add_events(300))
            assert reached.wait(WAIT_S)
            running.stop(kill=True)
            killed.set()
        running.start()
        asyncio.run(add_events(100))
        failure = until(lambda: client.get("/v1/webhooks/panel")["failure"], what="a failed attempt")
        assert "Connection refused" in failure["error"]
        with Receiver(port=port) as after:
            until(lambda: client.get("/v1/webhooks/panel")["position"] == 400, what="the last event")
        client.close()
    assert before.positions == list(range(1, KILLED_AT + 1))
    assert after.positions[0] <= KILLED_AT
    assert after.positions == list(range(after.positions[0], 401))
    assert len({request.verify(webhook["secret"])["id"] for request in before.requests + after.requests}) == 400
