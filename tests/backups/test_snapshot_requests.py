"""What the control plane makes of snapshots. tests/hosts/backups/test_chains.py has real disks."""

import pytest

from bettercompute.errors import Refused
from bettercompute.object_storage import Store
from bettercompute.protocol import capabilities, messages
from bettercompute.services.instances import creation, lifecycle, reinstalls
from bettercompute.services.migration import live_moves, moves
from bettercompute.services.migration.relocation import Destination
from bettercompute.store import instance_workflows, instances
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.changes import Settings
from tests.instances.made_up_hosts import GIB, host_room
from tests.instances.reporting_plane import status
from tests.instances.streaming_site import Streaming
from tests.unit.services.signing_site import context, folder, store  # noqa: F401 - fixtures


@pytest.fixture
async def site(context, folder, store):  # noqa: F811
    return await Streaming.open(context, folder, store)


async def carry_out(site, function, *arguments, **options):
    site.web = await site.runs(await site.do(function, site.web, *arguments, **options))


async def test_a_snapshot_reserves_its_disks_until_the_host_has_signed_its_removal(site):
    async def reserved_gib():
        return (await site.host("h1")).sold.disk_bytes // GIB

    for name in "abc":
        await carry_out(site, lifecycle.snapshot, name=name)
    assert await reserved_gib() == 40
    with pytest.raises(Refused, match="has 3 snapshots, which is the limit"):
        await site.do(lifecycle.snapshot, site.web, name="d")
    removing = await site.do(lifecycle.remove_snapshot, site.web, name="a")
    assert await reserved_gib() == 40
    site.web = await site.runs(removing)
    assert await reserved_gib() == 30
    await carry_out(site, reinstalls.rebuild)
    assert (await reserved_gib(), [one.deleted for one in site.web.entry.snapshots]) == (30, [True, True])
    site.web = await site.runs(site.web)
    assert (await reserved_gib(), list(site.web.entry.snapshots)) == (10, [])

    large = await site.do(
        creation.create,
        name="large",
        image="demo",
        settings=Settings(disk_bytes=600 * GIB),
        placing=creation.Placing(node_id="h2"),
    )
    with pytest.raises(Refused, match="disk"):
        await site.do(lifecycle.snapshot, await site.runs(large), name="a")


async def test_protection_refuses_a_revert_and_a_move_needs_leave_to_drop_snapshots(site):
    await carry_out(site, lifecycle.snapshot, name="a")
    await carry_out(site, lifecycle.update, Settings(protected=True))
    with pytest.raises(Refused, match="protected"):
        await site.do(lifecycle.revert, site.web, name="a")
    with pytest.raises(Refused, match="cannot take snapshots: install age"):
        await site.do(lifecycle.snapshot, await site.runs(await site.create("elder", "old")), name="a")

    await site.signs("h1", status(site.web.entry, made=True), knows_assignments=True)

    async def move(**options):
        async with site.database.transaction() as transaction:
            await moves.begin(site.context, transaction, site.web, Destination(), asked_by="test", **options)

    with pytest.raises(Refused, match="--drop-snapshots"):
        await move()
    await move(drop_snapshots=True)
    with pytest.raises(Refused, match="a migration of instance web is running"):
        await site.do(lifecycle.snapshot, await instances.get(site.database, site.web.instance_id), name="b")


async def report(site, node_id, *, takes_snapshots=True):
    room = host_room()
    room.capabilities[:] = [capabilities.INSTANCE_SNAPSHOT_MOVE] * takes_snapshots
    held = await instances.of_host(site.database, node_id, statuses=())
    statuses = [status(one.entry, one.entry.state, made=True) for one in held]
    await site.signs(node_id, *statuses, room=room, knows_assignments=True)


async def begin_move(site):
    web = await instances.get(site.database, site.web.instance_id)
    async with site.database.transaction() as transaction:
        return await live_moves.begin_either(site.context, transaction, web, Destination(), asked_by="test")


async def test_snapshots_migrate_only_between_hosts_that_both_claim_it_and_are_reserved_there(site):
    await carry_out(site, lifecycle.snapshot, name="a")
    for older, refusal in (
        ("h1", "the bcd of h1 cannot migrate.*--drop-snapshots"),
        ("h2", "snapshot-move.*--drop-snap"),
    ):
        for node_id in ("h1", "h2"):
            await report(site, node_id, takes_snapshots=node_id != older)
        with pytest.raises(Refused, match=refusal):
            await begin_move(site)
    await report(site, "h2")
    await begin_move(site)
    assert (await site.host("h2")).sold.disk_bytes == 20 * GIB


@pytest.mark.parametrize(("downgraded", "reason"), [("h1", "bad-result"), ("h2", "unsupported")])
async def test_a_cold_migration_turns_back_if_a_host_was_downgraded_meanwhile(site, downgraded, reason):
    async def stream_as_h1_can(backup_id):
        manifest = messages.BackupManifest.FromString((await stream(backup_id)).manifest)
        if downgraded == "h1":
            assert manifest.files.pop().format == backup_chains.SNAPSHOTS
        return backup_chains.result_of(manifest)

    stream, site.stream = site.stream, stream_as_h1_can
    await carry_out(site, lifecycle.snapshot, name="a")
    for node_id in ("h1", "h2"):
        await report(site, node_id)
    begun = await begin_move(site)
    for _ in range(4):
        for node_id in ("h1", "h2"):
            await report(site, node_id, takes_snapshots=node_id != downgraded)
        await site.work()
    ended = await instance_workflows.get(site.database, begun.workflow_id)
    web = await instances.get(site.database, site.web.instance_id)
    assert (ended.reason, web.node_id, [one.name for one in web.entry.snapshots]) == (reason, "h1", ["a"])


def test_the_tpm_of_a_snapshot_is_not_copied_unencrypted():
    entry = messages.InstanceSpec(name="web", snapshots=[messages.InstanceSnapshot(tpm=True)])
    with pytest.raises(Refused, match="does not encrypt"):
        moves.check_encrypts(entry, Store(url="https://store.invalid"))
