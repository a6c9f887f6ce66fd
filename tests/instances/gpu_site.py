"""Two hosts that take bookings and VMs. The test plays the hosts."""

from bettercompute.daemon.devices.files import pretended_gpus
from bettercompute.daemon.instances.guest.cloud_init import cidata_files
from bettercompute.daemon.instances.ports import Seed
from bettercompute.models.times import rfc3339
from bettercompute.protocol import capabilities, messages
from bettercompute.services.secrets.references import STORED_SCHEME
from bettercompute.store import instances, nodes, specs
from tests.instances.made_up_hosts import host_room
from tests.instances.reporting_plane import status
from tests.instances.shop import CLAIMS, DAY_MS

ORDER = {"name": "train", "image": "demo", "plan": "small"}
BEFORE_CLUSTERS = (*CLAIMS, capabilities.DEVICES_INSTANCES, capabilities.DEVICES_LIMITS)
BEFORE_CLUSTERS += (capabilities.INSTANCE_PRIVATE_NETWORKS,)
CLAIMED = (*BEFORE_CLUSTERS, capabilities.INSTANCE_VENDOR_DATA)


class Site:
    """Two hosts with four GPUs each, and one booking of acme."""

    def __init__(self, shop):
        self.shop, self.disks = shop, set()

    async def claim(self, node_id, *names):
        async with self.shop.database.transaction() as transaction:
            labels = {"wanted": capabilities.labels(names), "removed": list(capabilities.labels(CLAIMED))}
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, **labels)

    async def book(self, *, in_ms=0, **fields):
        times = {"starts_at": rfc3339(self.shop.now_ms + in_ms), "duration_ms": DAY_MS}
        booking = await self.shop.ask("POST", "bookings", {"gpus": 2, "nodes": 2, "owner": "acme", **times, **fields})
        self.booking = f"bookings/{booking['booking_id']}"
        self.path = f"{self.booking}/cluster"
        await self.obey()

    async def create(self, who="acme", **fields):
        return await self.shop.ask("POST", self.path, ORDER | fields, who=who)

    async def sign(self, node_id, *, fails=""):
        """Carry the spec out as a host does, which makes an instance's disk for its first start."""
        room, statuses = host_room(), []
        room.takes_assignments = True
        room.devices.extend(pretended_gpus(4, seed=node_id))
        room.link.CopyFrom(messages.HostLink(public_key=node_id.encode() * 16, endpoint="192.0.2.1:51871"))
        await self.shop.controller.reconcile()
        spec = await self.spec(node_id)
        for entry in spec.instances.instances:
            if entry.state == messages.INSTANCE_STATE_RUNNING and fails:
                statuses.append(status(entry, messages.INSTANCE_STATE_FAILED, reason=fails, message="it is broken"))
                continue
            if entry.state == messages.INSTANCE_STATE_RUNNING:
                self.disks.add(entry.allocation_id)
            statuses.append(status(entry, entry.state, made=entry.allocation_id in self.disks))
        assignments = [
            messages.AssignmentStatus(
                allocation_id=one.allocation_id,
                changed_at_ms=one.changed_at_ms,
                state=messages.ASSIGNMENT_STATE_DELETED if one.deleted else messages.ASSIGNMENT_STATE_ACTIVE,
            )
            for one in spec.devices.assignments
        ]
        fields = {"room": room, "assignments": assignments, "knows_assignments": True}
        await self.shop.signs(node_id, *statuses, at_ms=self.shop.now_ms, **fields)

    async def obey(self):
        for node_id in ("h1", "h2"):
            await self.sign(node_id)

    async def spec(self, node_id):
        newest = await specs.newest(self.shop.database, node_id=node_id)
        return messages.DesiredStateBody.FromString(newest.body or b"").full

    async def later(self, by_ms):
        await self.shop.turn_to(self.shop.now_ms + by_ms)
        await self.shop.controller.reconcile()

    async def vanish(self, node_id):
        gone = "UPDATE nodes SET state = 'disconnected', state_changed_at = compute_now() WHERE node_id = $1"
        await self.shop.database.query(gone, node_id)

    async def state(self):
        found = await self.shop.ask("GET", self.path, who="acme")
        return f"{found['state']} {found['reason']}".strip()

    async def left(self, *, also_ended=True):
        """Return the names of what exists, and of what is or was billed."""
        billed = "SELECT DISTINCT name FROM intervals WHERE until IS NULL OR $1 ORDER BY name"
        listed = (await self.shop.ask("GET", "instances"))["items"]
        return {
            "instances": sorted(one["name"] for one in listed if one["state"] != "deleting"),
            "networks": [one["name"] for one in (await self.shop.ask("GET", "private-networks"))["items"]],
            "billed": [row["name"] for row in await self.shop.database.query(billed, also_ended)],
        }

    async def seed(self, instance):
        """Return the files that an instance's host gives to cloud-init."""
        entry = (await instances.get(self.shop.database, instance["instance_id"])).entry
        values = {
            name: await self.shop.secrets.value(self.shop.database, name=ref.removeprefix(STORED_SCHEME))
            for name in ("user_data", "vendor_data")
            if (ref := getattr(entry, f"{name}_ref"))
        }
        return cidata_files(entry, Seed(**values))
