"""Two hosts that the test plays through a live migration."""

import pytest

from bettercompute.daemon.instances.migration.handover import RECEIVING, SENDING
from bettercompute.protocol import capabilities, messages
from bettercompute.store import instances, nodes
from tests.instances.made_up_hosts import host_room
from tests.instances.reporting_plane import status
from tests.instances.shop import CLAIMS


def linked_room(node_id):
    room = host_room()
    room.link.CopyFrom(messages.HostLink(public_key=node_id.encode() * 16, endpoint="192.0.2.1:51871"))
    return room


class Hosts:
    def __init__(self, shop):
        self.shop = shop

    async def entries(self, node_id):
        return [one.entry for one in await instances.of_host(self.shop.database, node_id, statuses=())]

    async def sign(self, node_id, stage=None, *, layout=1, link=True, entries=None, **said):
        room, statuses = linked_room(node_id) if link else host_room(), []
        for entry in entries or await self.entries(node_id):
            move = stage and messages.LiveMoveStatus(move=entry.move, stage=stage, **said)
            statuses.append(status(entry, entry.state, made=True, layout=layout, move=move, carried=bool(entries)))
        await self.shop.signs(node_id, *statuses, at_ms=self.shop.now_ms, room=room, knows_assignments=True)
        for _ in range(2):
            await self.shop.work()

    async def begin(self):
        await self.shop.ask("POST", "instances/web/move", {"live": True})
        await self.sign("h1", SENDING, percent=40)
        await self.sign("h2", RECEIVING)

    async def vanish(self, node_id):
        await self.shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = $1", node_id)

    async def shown(self):
        found = await self.shop.ask("GET", "instances/web")
        return found["node_id"], found["workflow"]["state"], found["workflow"]["reason"]


@pytest.fixture
async def hosts(shop):
    async with shop.database.transaction() as transaction:
        for node_id in ("h1", "h2"):
            wanted = capabilities.labels([*CLAIMS, capabilities.INSTANCE_LIVE_MOVE])
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
    await shop.order("web")
    made = Hosts(shop)
    for node_id in ("h1", "h2"):
        await made.sign(node_id)
    return made
