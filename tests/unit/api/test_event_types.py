"""Events are filtered by type as webhooks are, in pages and in the stream."""

import asyncio
import json

import pytest

from bettercompute.client import Client
from bettercompute.store import outbox


@pytest.fixture
async def happened(clients, database, two_nodes):
    for verb in ("lock", "unlock"):
        (await clients["operator"].post(f"/v1/nodes/{verb}", json={"all": True})).raise_for_status()
    assert await outbox.assign_positions(database) == 4


@pytest.mark.parametrize(
    ("query", "positions"),
    [
        ("type=node.unlocked&limit=1", [3]),
        ("type=Node.Locked&newest_first=true&limit=1", [2]),
        ("type=node.*&node_id=n2", [2, 4]),
        ("type=instance.*&type=*.unlocked", [3, 4]),
    ],
)
async def test_a_page_is_filled_with_events_of_the_types(clients, happened, query, positions):
    page = (await clients["viewer"].get(f"/v1/events?{query}")).json()
    assert [event["position"] for event in page["items"]] == positions


async def test_the_command_line_takes_types_and_a_misspelled_one_is_refused(bettercompute, happened):
    run = await bettercompute("events", "--type", "node.unlocked", "--json")
    assert [json.loads(line)["position"] for line in run.stdout.splitlines()] == [3, 4]
    run = await bettercompute("events", "--type", "node.lockd")
    assert (run.exit_code, "node.locked" in run.stderr) == (2, True)


async def test_the_client_lists_and_follows_types(served, happened):
    def read():
        with Client(served.url, token="secret-operator") as client:
            followed = next(iter(client.events.follow(after=0, types=["node.unlocked"])))
            return followed.position, [event.position for event in client.events.list(types="node.locked")]

    assert await asyncio.to_thread(read) == (3, [1, 2])
