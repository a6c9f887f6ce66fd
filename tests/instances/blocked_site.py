"""A site with public addresses, whose played hosts confirm null routes. They begin as hosts of 0.4.0."""

import pytest

from bettercompute.controllers.instances import InstancesController
from bettercompute.models.event_payloads import PAYLOADS
from bettercompute.protocol import capabilities, messages
from bettercompute.store import instances, nodes, specs
from tests.instances.made_up_hosts import host_room
from tests.instances.shop import CLAIMS

WEB, WEB6, NEXT = "203.0.113.8", "2001:db8:100:1::/64", "203.0.113.9"
OLD_BCD = (
    *CLAIMS,
    capabilities.INSTANCE_ADDRESSES,
    capabilities.INSTANCE_ADDRESS_CHANGE,
    capabilities.INSTANCE_LIVE_MOVE,
)


class Site:
    """acme's instance `web` runs on h1, with public addresses."""

    def __init__(self, shop):
        self.shop = shop

    async def claims(self, node_id, *claimed):
        async with self.shop.database.transaction() as transaction:
            wanted = capabilities.labels([*OLD_BCD, *claimed])
            removed = list(capabilities.labels([capabilities.INSTANCE_NULL_ROUTES]))
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted, removed=removed)

    async def entries(self, node_id):
        return [one.entry for one in await instances.of_host(self.shop.database, node_id, statuses=())]

    async def carried(self, node_id="h1"):
        living = [one for one in await self.entries(node_id) if one.state != messages.INSTANCE_STATE_DELETED]
        return {one.prefix.removesuffix("/32") for entry in living for one in entry.blocks}

    async def announced(self, node_id):
        newest = await specs.newest(self.shop.database, node_id=node_id)
        return list(messages.DesiredStateBody.FromString((newest and newest.body) or b"").full.instances.blocks)

    async def sign(self, *node_ids, stage=None, enforces=True, reports=None):
        """Let hosts carry out their entries. `reports` is an entry that the host claims to have in place of them."""
        for node_id in node_ids or ("h1", "h2"):
            room = host_room()
            room.link.CopyFrom(messages.HostLink(public_key=node_id.encode() * 16, endpoint="192.0.2.1:51871"))
            statuses = [
                messages.InstanceStatus(
                    instance_id=entry.instance_id,
                    allocation_id=entry.allocation_id,
                    changed_at_ms=entry.changed_at_ms,
                    state=entry.state,
                    made=True,
                    move=stage and messages.LiveMoveStatus(move=entry.move, stage=stage),
                    null_routed=[one.prefix for one in entry.blocks if enforces],
                    spec=reports,
                )
                for entry in ([reports] if reports else await self.entries(node_id))
            ]
            await self.shop.signs(
                node_id,
                *statuses,
                at_ms=self.shop.now_ms,
                room=room,
                knows_assignments=True,
                null_routes=await self.announced(node_id),
            )
            await self.shop.work()
            await self.settle()

    async def settle(self):
        await InstancesController(self.shop.context).reconcile()

    async def order(self, name, node_id="h1", **fields):
        await self.shop.order(name, node_id=node_id, runs=False, plan=None, network="public", **fields)
        await self.sign(node_id)
        return (await self.shop.ask("GET", f"instances/{name}"))["addresses"][0]

    async def block(self, address=WEB, reason="UDP flood", who="admin", **fields):
        return await self.shop.ask("POST", "address-blocks", {"address": address, "reason": reason, **fields}, who=who)

    async def unblock(self, address=WEB, who="admin", **fields):
        return await self.shop.ask("POST", "address-blocks/lift", {"address": address, **fields}, who=who)

    async def states(self):
        listed = (await self.shop.ask("GET", "address-blocks"))["items"]
        return {one["prefix"].removesuffix("/32"): one["state"] for one in listed}

    async def events(self, name):
        return [PAYLOADS[name].model_validate_json(row["payload"]) for row in await self.shop.events(name)]

    async def vanish(self, node_id):
        await self.shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = $1", node_id)


@pytest.fixture
async def site(shop):
    made = Site(shop)
    for node_id in ("h1", "h2"):
        await made.claims(node_id, capabilities.INSTANCE_NULL_ROUTES)
    await made.sign()
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.8/30", "2001:db8:100::/56"]})
    await shop.allow(floating=5, snapshots=1)
    assert await made.order("web") == WEB
    return made
