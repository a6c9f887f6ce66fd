"""What moves, drains and repairs refuse and wait for. No daemon is needed: statements are stored as if verified."""

from dataclasses import replace

import pytest

from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.object_storage import Store
from bettercompute.protocol import messages
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.instances import reinstalls, workflows
from bettercompute.services.migration import drains, moves, repairs
from bettercompute.services.migration.relocation import Destination
from bettercompute.store import drains as stored_drains
from bettercompute.store import images, instances, nodes
from bettercompute.vms import handover
from tests.instances.reporting_plane import RUNNING, status
from tests.instances.reporting_plane import plane as plane  # noqa: PLC0414 - a fixture

STORE = Store(url="https://store.invalid/b")


async def plan(plane, instance, destination, **options):
    async with plane.database.transaction() as transaction:
        fresh = await instances.get(transaction, instance.instance_id)
        return await repairs.plan(
            replace(plane.context, backup_store=STORE), transaction, fresh, destination, **options
        )


async def disconnect(plane, node_id):
    await plane.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = $1", node_id)


async def test_a_host_that_claims_an_instance_gets_it_only_when_its_own_host_is_offline(plane):
    web = await plane.create("web", "h1")
    claimed = handover.later(web.entry, now_ms=0, state=RUNNING)
    claimed.allocation_id = plane.context.world.ids.uuid7()
    await plane.signs("h2", status(claimed, carried=True))
    with pytest.raises(Refused, match="needs no recovery"):
        await plan(plane, web, Destination(node_id="h2"))
    await disconnect(plane, "h1")
    [warning] = (await plan(plane, web, Destination(node_id="h2"))).loses
    assert "that host gets its user data and password" in warning


async def test_a_limited_token_repairs_from_no_backup_outside_its_scope(plane):
    web, other = await plane.create("web", "h1"), await plane.create("other", "h2")
    url = STORE.url_of(f"{0:032x}.img")
    backup = images.NewImage(name="theirs", url=url, sha256=bytes(32), format="raw", created_by="t")
    await images.insert(plane.database, replace(backup, backup_of=other.instance_id))
    async with plane.database.transaction() as transaction:
        await nodes.change_labels(transaction, node_id="h1", source=nodes.OPERATOR, wanted={"rack": "1"})
    await disconnect(plane, "h1")
    with pytest.raises(Refused, match="there is no image"):
        await plan(plane, web, Destination(scope=(Requirement(key="rack", values=("1",)),)), image="theirs")
    assert (await plan(plane, web, Destination(), image="theirs")).entry.image.url == url


async def test_a_backup_from_before_a_rebuild_is_no_default_and_a_failed_rebuild_is_not_moved(plane):
    context = replace(plane.context, backup_store=STORE)
    web = await plane.create("web", "h1")
    await plane.signs("h1", status(web.entry, made=True), knows_assignments=True)
    url = STORE.url_of(f"{0:032x}.img")
    backup = images.NewImage(name="before", url=url, sha256=b"1" * 32, format="raw", created_by="t")
    await images.insert(plane.database, replace(backup, backup_of=web.instance_id))
    await plane.database.query("UPDATE images SET created_at = created_at - interval '1 hour'")
    async with plane.database.transaction() as transaction:
        rebuilt = await reinstalls.rebuild(plane.asker, transaction, web, image="demo")
    failed = status(rebuilt.entry, messages.INSTANCE_STATE_FAILED, reason="image-hash")
    await plane.signs("h1", failed, knows_assignments=True)
    [left] = await drains.forecast(context, "h1")
    assert (left.node_id, "instances rebuild web --cancel" in left.reason) == (None, True)

    await disconnect(plane, "h1")
    with pytest.raises(Refused, match="choose with --image before or --image demo"):
        await plan(plane, web, Destination())
    assert (await plan(plane, web, Destination(), image="before")).entry.image.url == url


async def test_a_drain_waits_for_a_move_onto_its_host_and_remembers_a_failed_one_after_a_backup(plane):
    context, database = replace(plane.context, backup_store=STORE), plane.database
    web = await plane.create("web", "h1")
    async with database.transaction() as transaction:
        with pytest.raises(Refused, match="need backup storage"):
            await moves.begin(plane.context, transaction, web, Destination(), asked_by="test")
        move = await moves.begin(context, transaction, web, Destination(), asked_by="test")
        await drains.begin(context, transaction, "h2", asked_by="test")
    assert not await drains.take_step(context, "h2")
    assert (await stored_drains.count_moves(database, "h2"), await stored_drains.due(database)) == (1, ["h2"])

    async with database.transaction() as transaction:
        await workflows.end(context, transaction, move, WorkflowState.FAILED, message="it broke")
    async with database.transaction() as transaction:
        backup = await workflows.begin(
            context, transaction, web, workflow_type="backup", asked_by="t", step="", data={}
        )
        await workflows.end(context, transaction, backup, WorkflowState.SUCCEEDED)
    [left] = await drains.forecast(context, "h1", since_ms=move.started_at_ms)
    assert (left.node_id, "it broke" in left.reason) == (None, True)


async def test_a_daemon_from_before_moves_is_neither_source_nor_target(plane):
    context = replace(plane.context, backup_store=STORE)
    web = await plane.create("web", "h1")
    for old, new in (("h1", "h2"), ("h2", "h1")):
        for node_id in (old, new):
            statuses = [status(web.entry, made=True)] if node_id == "h1" else []
            await plane.signs(node_id, *statuses, knows_assignments=node_id == new)
        async with plane.database.transaction() as transaction:
            made = await instances.get(transaction, web.instance_id)
            with pytest.raises(Refused, match=f"the bcd of {old} is too old"):
                await moves.begin(context, transaction, made, Destination(), asked_by="test")
