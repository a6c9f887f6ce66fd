"""A control plane to which the test sends its hosts' signed reports."""

import pytest

from bettercompute.controllers.instances import InstancesController
from bettercompute.protocol import messages
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import creation, hosts, lifecycle
from bettercompute.store import capacity, conditions, images, specs
from bettercompute.system import system_world
from bettercompute.vms.changes import Settings
from tests.instances.made_up_hosts import add_host, host_room

RUNNING, DELETED = messages.INSTANCE_STATE_RUNNING, messages.INSTANCE_STATE_DELETED


class Plane:
    def __init__(self, database):
        self.database = database
        self.context = ServiceContext(database=database, world=system_world(), trust_domain="test")
        self.asker = lifecycle.Asker(context=self.context, name="test")
        self.controller = InstancesController(self.context)

    async def create(self, name, node_id, owner="", **wishes):
        async with self.database.transaction() as transaction:
            placing = creation.Placing(node_id=node_id, **wishes)
            return await creation.create(
                self.asker, transaction, name=name, owner=owner, image="demo", settings=Settings(), placing=placing
            )

    async def delete(self, instance):
        async with self.database.transaction() as transaction:
            entry = (await lifecycle.change(self.asker, transaction, instance, "delete")).entry
        await self.signs(instance.node_id, status(entry, DELETED))
        return entry

    async def signs(self, node_id, *statuses, **fields):
        body = messages.AttestedReportBody(
            node_id=node_id, session_id="first", instances=statuses, **{"at_ms": 1, "room": host_room()} | fields
        )
        async with self.database.transaction() as transaction:
            await hosts.note_reports(transaction, [body])
            await transaction.query(
                "INSERT INTO node_status (node_id, report, attested_body) VALUES ($1, '', $2)"
                " ON CONFLICT (node_id) DO UPDATE SET attested_body = $2",
                *(node_id, body.SerializeToString()),
            )
        await self.controller.reconcile()

    async def problem(self, node_id):
        found = await conditions.of_node(self.database, node_id=node_id)
        return " ".join(f"{one.reason}: {one.message}" for one in found if one.status == "true")

    async def host(self, node_id):
        return (await capacity.hosts(self.database, node_ids=[node_id]))[0]

    async def spec(self, node_id):
        return messages.DesiredStateBody.FromString((await specs.newest(self.database, node_id=node_id)).body)


def status(entry, state=RUNNING, *, carried=False, **fields):
    ids = {"instance_id": entry.instance_id, "allocation_id": entry.allocation_id, "changed_at_ms": entry.changed_at_ms}
    return messages.InstanceStatus(**ids, state=state, spec=entry if carried else None, **fields)


@pytest.fixture
async def plane(database):
    for node_id in ("h1", "h2"):
        await add_host(database, node_id)
    url = "https://images.invalid/demo"
    await images.insert(database, images.NewImage(name="demo", url=url, sha256=bytes(32), format="raw", created_by="t"))
    return Plane(database)
