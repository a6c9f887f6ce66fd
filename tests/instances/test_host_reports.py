"""Rare reports, which no real daemon is needed for: the statement is stored as if it had been verified."""

import asyncio

import pytest

from bettercompute.controllers import subjects
from bettercompute.daemon.instances import rules
from bettercompute.errors import Refused, Unavailable
from bettercompute.pki.quorum import ApproverSet
from bettercompute.protocol import messages
from bettercompute.services import identities
from bettercompute.services import specs as spec_services
from bettercompute.services.instances import lifecycle
from bettercompute.services.migration import losses
from bettercompute.store import approvers, channels, delivery, instances
from tests.instances.reporting_plane import DELETED, plane, status

__all__ = ["plane"]  # fixtures


async def test_a_returning_instance_displaces_nobody_and_gets_its_address_when_that_is_free(plane):
    holder = await plane.create("web", "h1")
    forgotten = messages.InstanceSpec()
    forgotten.CopyFrom(holder.entry)
    forgotten.instance_id, forgotten.allocation_id = (plane.context.world.ids.uuid7() for _ in range(2))

    await plane.signs("h2", status(forgotten))
    assert not (await plane.host("h2")).is_reported
    await plane.signs("h2", status(forgotten, carried=True), status(holder.entry, DELETED, carried=True))
    assert (await instances.get(plane.database, holder.instance_id)) == holder
    assert "as another has: delete one of them" in await plane.problem("h2")
    assert (await plane.host("h2")).allocations == 1

    await plane.delete(holder)
    await plane.signs("h2", status(forgotten))
    assert await instances.count_addresses(plane.database, [forgotten.instance_id]) == {forgotten.instance_id: 1}
    assert (await plane.problem("h2"), (await plane.host("h2")).is_reported) == ("", True)


async def test_a_deleted_guest_that_returns_with_its_host_counts_until_it_is_deleted_again(plane):
    web = await plane.create("web", "h1")
    deleted = await plane.delete(web)
    assert (await plane.host("h1")).allocations == 0
    await plane.signs("h1", status(web.entry, carried=True))
    assert list((await plane.spec("h1")).full.instances.instances) == [deleted]
    assert (await plane.host("h1")).allocations == 1
    await plane.signs("h1", status(deleted, DELETED))
    assert (await plane.host("h1")).allocations == 0


async def test_a_report_that_cannot_be_stored_closes_only_its_host(plane):
    web = await plane.create("web", "h1")
    await plane.signs("h1", status(web.entry, usage=messages.InstanceUsage(sent_bytes=(1 << 64) - 1)))
    assert "entry-refused: its report is invalid" in await plane.problem("h1")
    assert [(await plane.host(node_id)).is_reported for node_id in ("h1", "h2")] == [False, True]
    assert list((await plane.spec("h1")).full.instances.instances) == [web.entry]


async def test_a_generation_is_published_only_for_a_change_or_a_host_with_another_spec(plane):
    await plane.signs("h1")
    first = await plane.spec("h1")
    assert first.full.HasField("instances")
    await plane.signs("h1", applied_generation=1, spec_sha256=first.spec_sha256)
    assert await plane.spec("h1") == first
    # After a restore, the database has reached the host's number with another spec. No gateway would offer it.
    await plane.signs("h1", applied_generation=1, spec_sha256=bytes(32))
    assert (await plane.spec("h1")).generation == 2


async def test_a_host_that_cannot_be_served_is_shown_and_holds_no_other_back(plane, monkeypatch):
    publish = spec_services.publish

    async def fails_for_the_first(*arguments, node_id, **named):
        if node_id == "h1":
            raise Unavailable("no key")
        return await publish(*arguments, node_id=node_id, **named)

    monkeypatch.setattr(subjects, "FIRST_BACKOFF_MS", 0)
    with monkeypatch.context() as patch:
        patch.setattr(spec_services, "publish", fails_for_the_first)
        for _ in range(subjects.REPORTED_AFTER_FAILURES):
            await plane.controller.reconcile()
    assert await plane.problem("h1") == "controller-failed: no key"
    assert (await plane.spec("h2")).generation == 1
    await plane.controller.reconcile()
    assert await plane.problem("h1") == ""


async def test_where_approvers_cover_the_fleet_only_so_many_hosts_are_declared_lost_in_an_hour(plane, monkeypatch):
    async def declare(node_id):
        async with plane.database.transaction() as transaction:
            await losses.declare(plane.context, transaction, node_id, asked_by="test", why="burnt")

    monkeypatch.setattr(identities, "ENDINGS_PER_HOUR_MAX", 1)
    web = await plane.create("web", "h2")
    async with plane.database.transaction() as transaction:
        fleet = ApproverSet(epoch=1, keys=(b"key",), threshold=1, tiers=(messages.DESTRUCTIVE_TIER_FLEET,))
        await approvers.propose(transaction, fleet, names={}, proposed_by="test", why="")
        await approvers.put_in_force(transaction, epoch=1)
        await transaction.query("UPDATE node_sessions SET disconnected_at = compute_now()")
        await transaction.query("UPDATE nodes SET state = 'disconnected'")
    await declare("h1")
    await declare("h1")  # the same host counts once
    with pytest.raises(Refused, match="within an hour"):
        await declare("h2")
    assert (await instances.get(plane.database, web.instance_id)).state == web.state

    await plane.database.query("UPDATE identity_allowance SET taken_at = taken_at - interval '61 minutes'")
    await declare("h2")
    assert (await instances.get(plane.database, web.instance_id)).state == "lost"


async def test_a_room_without_runtimes_says_nothing_about_instances(plane):
    web = await plane.create("web", "h1")
    await plane.signs("h1", status(web.entry))
    await plane.signs("h1", status(web.entry, DELETED), room=messages.HostRoom(takes_assignments=True))
    assert (await instances.get(plane.database, web.instance_id)).state == "running"
    assert list((await plane.spec("h1")).full.instances.instances) == [web.entry]


async def test_only_the_report_of_a_host_wakes_the_workers(plane):
    listener, heard = await plane.database.dedicated(application_name="tests"), asyncio.Queue()
    try:
        await listener.listen(channels.HOST_REPORTS, heard.put_nowait)
        for report in (messages.StatusReport(applied_generation=1), messages.StatusReport(volume_storage={})):
            await delivery.store_statuses(
                plane.database, [delivery.MergedStatus("h1", 0, 0, report.SerializeToString())]
            )
            await plane.database.query("SELECT pg_notify($1, 'stored')", channels.HOST_REPORTS)
        async with asyncio.timeout(30):
            assert [await heard.get() for _ in range(3)] == ["stored", "", "stored"]
    finally:
        await listener.close()


async def test_starting_a_failed_instance_does_not_end_a_guest_that_has_just_come_up(plane):
    web = await plane.create("web", "h1")
    await plane.signs("h1", status(web.entry, messages.INSTANCE_STATE_FAILED, reason="start-failed"))
    async with plane.database.transaction() as transaction:
        started = await lifecycle.change(plane.asker, transaction, web, "start")
    assert started.state == "starting"
    assert started.entry.changed_at_ms > web.entry.changed_at_ms
    up = rules.Record(entry=web.entry, boot_id="first", phase=rules.Phase.UP)
    assert rules.accept(up, started.entry).phase is rules.Phase.UP
