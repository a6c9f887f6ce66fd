"""Pooled VMs migrate without a copy, and no failure or request gives their disks to a second writer."""

import pytest

from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.errors import Unavailable
from bettercompute.protocol import messages
from bettercompute.services.migration import moves
from bettercompute.services.secrets import pool_keys
from bettercompute.services.secrets.errors import NoSecret
from bettercompute.services.secrets.sealing import SecretKeyFile
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import instances, pool_disks, pools
from bettercompute.vms.sections import Learned
from bettercompute.workflows import fence
from tests.instances.hosting_site import GIB, until
from tests.storage.failing_over import leaves

BOOT = b"boot\n"
NO_START = {"attach": InstanceFailed("address-in-use", "another guest answers")}


async def holders(storage):
    return sorted(row["node_id"] for row in await storage.database.query("SELECT node_id FROM pool_attachments"))


async def is_held_by(storage, *node_ids):
    """Wait until only these hosts have keys, and nothing else is left of a migration."""

    async def has_holders():
        return await holders(storage) == list(node_ids)

    await until(has_holders)
    await storage.is_tidy()


async def sold_bytes(storage, pool="fast"):
    return (await pools.get_provisioned(storage.database, pool)).sold_bytes


async def declare_lost(storage, node_id):
    await storage.ask("POST", f"capacity/{node_id}/lost", {"why": "it burns"})


async def runs_on(storage, vm, *node_ids):
    async def has_come_back():
        storage.pass_time(40)  # Ceph forgets the watchers of guests that are gone
        found = await storage.get(vm)
        return found["state"] == "running" and found["node_id"] in node_ids and found

    return await until(has_come_back)


async def ledger(storage):
    """Return every interval that was ever billed. A volume's goes on if only its pool changes, without a gap."""
    joined = []
    for row in await storage.database.query("SELECT * FROM intervals ORDER BY kind, name, since"):
        item = "" if row["kind"] == "volume" else row["item"]
        what = dict(row, interval_id=None, item=item, since=None, until=None)
        goes_on = row["kind"] == "volume" and joined and joined[-1][:2] == (what, row["since"])
        joined.append((what, row["until"], joined.pop()[2] if goes_on else row["since"]))
    return joined


async def quota_in_use(storage):
    return (await storage.ask("GET", "customers/acme"))["held"]


async def use_up_quota(storage):
    held = await quota_in_use(storage)
    quotas = {name: held[name] for name in ("instances", "vcpus", "memory_bytes", "disk_bytes")}
    await storage.ask("PATCH", "customers/acme", {"quotas": quotas})
    return held


@pytest.fixture
async def web(storage, monkeypatch):
    monkeypatch.setattr(fence, "CHECK_INTERVAL_MS", 0)
    await storage.add_pool()
    made = await storage.create("web", pool="fast", node_id="h1")
    assert storage.write(made, b"one\n") == "acknowledged"
    return made


async def test_a_vm_migrates_live_and_cold_with_the_same_disk(storage, web):
    before = storage.content(web)
    assert (await storage.move(web, live=True))["workflow"]["step"] == "preparing"
    moved = await storage.ends(web, "succeeded")
    assert (moved["node_id"], storage.write(moved, b"two\n")) == ("h2", "acknowledged")
    await is_held_by(storage, "h2")

    await storage.move(web, live=False)
    moved = await storage.ends(web, "succeeded")
    assert (moved["node_id"], storage.content(moved)) == ("h1", before + b"two\n" + BOOT)
    await is_held_by(storage, "h1")
    assert (len(storage.ceph.state.images), storage.store.files) == (1, {})


@pytest.mark.parametrize("way", ["cold", pytest.param("failover", marks=pytest.mark.long)])
async def test_the_request_for_a_new_tpm_follows_the_disks(storage, web, way):
    await storage.do(web, "stop", "stopped")
    async with storage.database.transaction() as transaction:  # simulated guests have no firmware
        held = await instances.get(transaction, web["instance_id"])
        held.entry.new_tpm_at_ms = held.entry.changed_at_ms
        await instances.put(transaction, [Learned(entry=held.entry, reported=held.reported)], created_by="test")
    if way == "cold":
        await storage.move(web, live=False)
    else:
        await storage.kill("h1")
        await declare_lost(storage, "h1")
    await leaves(storage, web, "stopped")
    moved = await instances.get(storage.database, web["instance_id"])
    assert (moved.node_id, moved.entry.new_tpm_at_ms) == ("h2", held.entry.new_tpm_at_ms)


@pytest.mark.long
@pytest.mark.parametrize("live", [True, False])
async def test_without_an_agent_the_guest_runs_on_and_a_cancel_frees_the_new_host(storage, web, live):
    before = storage.content(web)
    await storage.cut_off("s1")
    await storage.move(web, live=live)
    await storage.settled()
    assert (await storage.get(web))["workflow"]["step"] == "preparing"
    await storage.ask("POST", "instances/web/move/cancel")
    await storage.ends(web, "cancelled")
    await storage.bring_back("s1")
    await is_held_by(storage, "h1")
    assert storage.content(web) == before, "it has not booted"


@pytest.mark.long
async def test_a_cold_migration_returns_after_a_cancel_in_each_step_and_after_a_failed_start(storage, web):
    storage.held_at = "stopping"
    await storage.move(web, live=False)
    await storage.becomes(web, "stopped")
    await storage.ask("POST", "instances/web/move/cancel")
    storage.held_at = None
    assert (await storage.ends(web, "cancelled"))["node_id"] == "h1"
    await is_held_by(storage, "h1")

    storage.block("h2", "attach")
    await storage.move(web, live=False)
    await storage.reaches("h2", "attach")
    await storage.ask("POST", "instances/web/move/cancel")
    await storage.in_phase(web, "returning")
    assert not storage.running(web["instance_id"])
    storage.release("h2", "attach")
    assert (await storage.ends(web, "cancelled"))["node_id"] == "h1"
    await is_held_by(storage, "h1")

    storage.hosts["h2"].failures = NO_START
    await storage.move(web, live=False)
    back = await storage.ends(web, "failed")
    assert (back["node_id"], back["workflow"]["reason"]) == ("h1", "address-in-use")
    await is_held_by(storage, "h1")
    assert (list(await storage.listed()), b"one\n" in storage.content(back)) == (["web"], True)


@pytest.mark.long
async def test_a_live_migration_that_fails_again_goes_on_cold_and_a_drain_needs_no_backup_storage(storage, web):
    storage.hosts["h2"].failures = {"expect": InstanceFailed("poorer-cpu", "avx512f")}
    await storage.move(web)
    await storage.ends(web, "failed")
    await is_held_by(storage, "h1")
    plan = await storage.ask("POST", "capacity/drain", {"node_id": "h1"})
    assert [(one["node_id"], one["copies_disks"], one["disk_bytes"]) for one in plan["instances"]] == [("h2", False, 0)]
    moved = await runs_on(storage, web, "h2")
    assert "avx512f" in moved["workflow"]["why_not_live"]
    await is_held_by(storage, "h2")
    assert storage.store.files == {}


async def test_after_a_refusal_the_next_host_gets_the_keys_and_the_running_guest(storage, web):
    await storage.add_hosts("h3")
    await storage.ask("POST", "capacity/h3/pools", {"pool": "fast", "address": storage.address("h3")})
    await storage.settled()
    storage.hosts["h2"].failures = {"expect": InstanceFailed("poorer-cpu", "avx512f")}
    before = storage.content(web)
    assert (await storage.ask("POST", "instances/web/move/preview"))["node_id"] == "h2"
    await storage.move(web, live=True)
    moved = await storage.ends(web, "succeeded")
    assert (moved["node_id"], moved["workflow"]["live"], storage.content(moved)) == ("h3", True, before)
    await is_held_by(storage, "h3")


@pytest.mark.long
async def test_nobodys_word_takes_a_disk_from_a_silent_host(storage, web):
    storage.held_at = "starting"
    await storage.move(web, live=False)
    there = await runs_on(storage, web, "h2")
    await storage.cut_off("s1")
    await storage.cut_off("h2")
    assert "capacity lost h2" in await storage.refused("POST", "instances/web/move/cancel", {"host_is_off": True})
    await storage.ask("POST", "instances/web/move/cancel")
    storage.held_at = None
    await storage.in_phase(web, "returning")
    await declare_lost(storage, "h2")
    await storage.settled()
    assert (storage.running(web["instance_id"]), storage.write(there, b"two\n")) == (["h2"], "acknowledged")

    await storage.bring_back("s1")  # it fences h2
    back = await storage.ends(web, "cancelled")
    assert (back["node_id"], storage.write(there, b"late\n")) == ("h1", "refused")
    assert storage.content(back).endswith(b"two\n" + BOOT)
    assert list(await storage.listed()) == ["web"]


@pytest.mark.long
async def test_a_pooled_vm_is_not_repaired(storage, web):
    assert "needs no recovery" in await storage.refused("POST", "instances/web/repair")
    await storage.cut_off("h1")
    for path, body in (("repair", {"host_is_off": True}), ("repair", {"image": "demo"}), ("move", {})):
        assert "capacity lost h1" in await storage.refused("POST", f"instances/web/{path}", body)
    await storage.cut_off("s1")  # so no fence follows
    await declare_lost(storage, "h1")
    await storage.ask("DELETE", "instances/web")
    await storage.settled()
    assert "may still write" in await storage.refused("DELETE", "nodes/h1")
    assert await holders(storage) == ["h1"]


@pytest.mark.long
async def test_a_paused_copy_is_never_resumed_when_its_old_host_is_fenced(storage, web):
    storage.block("h1", "paused_ms")
    await storage.move(web, live=True)
    await storage.reaches("h1", "paused_ms")
    [copy] = storage.hosts["h2"].guests

    async def is_received():
        return storage.hosts["h2"].records[copy].made

    await until(is_received)
    await storage.cut_off("h1")
    # The old host has kept the guest, which writes on.
    storage.hosts["h1"].guests[web["allocation_id"]].paused = False
    assert storage.write(web, b"two\n") == "acknowledged"
    await declare_lost(storage, "h1")
    back = await runs_on(storage, web, "h2")
    assert back["allocation_id"] != copy
    assert storage.content(back).endswith(b"two\n" + BOOT)
    assert list(await storage.listed()) == ["web"]


@pytest.mark.long
@pytest.mark.parametrize("step", ["preparing", "stopping", "starting"])
@pytest.mark.parametrize(("dead", "alive"), [("h1", "h2"), ("h2", "h1")])
async def test_the_vm_runs_again_whichever_host_is_fenced_in_a_cold_migration(storage, web, step, dead, alive):
    storage.held_at = step
    await storage.move(web, live=False)
    await storage.in_phase(web, step)
    await storage.kill(dead)
    await declare_lost(storage, dead)
    storage.held_at = None

    async def has_ended():
        return (await storage.get(web))["workflow"]["state"] != "running"

    await until(has_ended)
    assert b"one\n" in storage.content(await runs_on(storage, web, alive))
    assert list(await storage.listed()) == ["web"]


@pytest.mark.long
async def test_a_vm_moves_into_a_pool_and_out_again_and_keeps_its_disks_until_then(storage):
    await storage.add_pool()
    web = await storage.create("web", node_id="h1", volumes=[GIB])
    local, size_bytes = dict(storage.disks(web)), web["disk_bytes"] + GIB
    assert "leave out --live" in await storage.refused("POST", "instances/web/move", {"pool": "fast", "live": True})
    assert "local already" in await storage.refused("POST", "instances/web/move", {"no_pool": True})
    assert "no pool" in await storage.refused("POST", "instances/web/move", {"pool": "slow"})

    storage.hosts["h2"].failures = NO_START
    await storage.move(web, pool="fast")
    assert await sold_bytes(storage) == size_bytes
    back = await storage.ends(web, "failed")
    await is_held_by(storage)
    assert (back["node_id"], back["pool"], await sold_bytes(storage)) == ("h1", None, 0)

    storage.hosts["h2"].failures = {}
    await storage.move(web, pool="fast")
    pooled = await storage.ends(web, "succeeded")
    await is_held_by(storage, "h2", "h2")
    assert (pooled["pool"], storage.content(pooled)) == ("fast", local[""] + 2 * BOOT)
    assert storage.write(pooled, b"one\n") == "acknowledged"

    storage.hosts["h1"].failures = NO_START
    await storage.move(web, no_pool=True)
    assert (await storage.ends(web, "failed"))["pool"] == "fast"
    await is_held_by(storage, "h2", "h2")
    assert await sold_bytes(storage) == size_bytes

    storage.hosts["h1"].failures = {}
    await storage.move(web, no_pool=True)
    out = await storage.ends(web, "succeeded")
    await is_held_by(storage)
    assert (out["pool"], await sold_bytes(storage)) == (None, 0)
    assert storage.disks(out)[""].endswith(b"one\n" + 2 * BOOT)


@pytest.mark.long
async def test_no_step_into_between_or_out_of_pools_changes_the_bill_or_needs_quota(storage):
    await storage.add_pool()
    await storage.add_pool("slow")
    await storage.ask("POST", "customers", {"name": "acme"})
    web = await storage.create("web", node_id="h1", owner="acme", volumes=[GIB, 2 * GIB])
    held, billed = await use_up_quota(storage), await ledger(storage)
    assert (held["disk_bytes"], len(billed)) == (web["disk_bytes"] + 3 * GIB, 2)
    volume_ids = [volume["volume_id"] for volume in web["volumes"]]
    for volume_id in volume_ids:
        storage.disks(web)[volume_id] = volume_id.encode()

    for body, pool in (
        ({"pool": "fast"}, "fast"),
        ({"live": False}, "fast"),
        ({"pool": "slow"}, "slow"),
        ({"no_pool": True}, None),
    ):
        for outcome, failures in (("failed", NO_START), ("succeeded", {})):
            storage.hosts["h2" if web["node_id"] == "h1" else "h1"].failures = failures
            storage.held_at = "starting"  # both allocations have rows
            await storage.move(web, **body)
            await storage.in_phase(web, "starting")
            assert (await quota_in_use(storage), await ledger(storage)) == (held, billed)
            storage.held_at = None
            web = await storage.ends(web, outcome)
            await is_held_by(storage, *[web["node_id"]] * (3 if web["pool"] else 0))
            assert (await quota_in_use(storage), await ledger(storage)) == (held, billed)
            [priced] = await storage.database.query("SELECT * FROM intervals WHERE kind = 'volume' AND until IS NULL")
            assert priced["item"] == (web["pool"] or "")
            for name in ("fast", "slow"):
                assert await sold_bytes(storage, name) == (held["disk_bytes"] if name == web["pool"] else 0)
        assert web["pool"] == pool
        for volume_id in volume_ids:
            content = storage.content(web, volume_id=volume_id) if pool else storage.disks(web)[volume_id]
            assert content.replace(BOOT, b"") == volume_id.encode()


@pytest.mark.long
async def test_an_attached_volume_follows_its_vm_within_the_pool_and_does_not_leave_it(storage):
    async def is_attached():
        found = await storage.ask("GET", "volumes/data")
        return found["state"] == "attached" and found

    await storage.add_pool()
    await storage.add_pool("slow")
    await storage.ask("POST", "customers", {"name": "acme"})
    web = await storage.create("web", pool="fast", node_id="h1", owner="acme")
    await storage.ask("POST", "volumes", {"name": "data", "size_bytes": GIB, "instance": "web"})
    volume_id = (await until(is_attached))["volume_id"]
    await storage.ask("POST", "volumes", {"name": "spare", "size_bytes": GIB, "pool": "fast", "owner": "acme"})
    held, billed = await use_up_quota(storage), await ledger(storage)

    for body in ({"pool": "slow"}, {"no_pool": True}):
        assert "volumes detach" in await storage.refused("POST", "instances/web/move", body)
    for live in (True, False):
        assert storage.write(web, b"one\n", volume_id=volume_id) == "acknowledged"
        storage.held_at = "preparing"
        await storage.move(web, live=live)
        for path, body in (
            ("data/detach", None),
            ("data/grow", {"size_bytes": 2 * GIB, "over_quota": True}),
            ("spare/attach", {"instance": "web"}),
        ):
            assert "move" in await storage.refused("POST", f"volumes/{path}", body)
        storage.held_at = None
        web = await storage.ends(web, "succeeded")
        await is_held_by(storage, web["node_id"], web["node_id"])
        assert (await until(is_attached))["instance_id"] == web["instance_id"]
        assert (await quota_in_use(storage), await ledger(storage)) == (held, billed)
    assert storage.content(web, volume_id=volume_id).count(b"one\n") == 2

    await storage.ask("POST", "volumes/data/detach")
    await is_held_by(storage, "h1")
    await storage.move(web, no_pool=True)
    await storage.ends(web, "succeeded")
    await is_held_by(storage)
    assert (await sold_bytes(storage), await quota_in_use(storage), await ledger(storage)) == (2 * GIB, held, billed)


@pytest.mark.long
async def test_a_vm_that_does_not_fit_into_the_pool_is_not_stopped(storage):
    await storage.add_pool(size_bytes=GIB)
    web = await storage.create("web", node_id="h1")
    assert "free" in await storage.refused("POST", "instances/web/move", {"pool": "fast"})
    assert ((await storage.get(web))["state"], await holders(storage)) == ("running", [])


@pytest.mark.long
async def test_a_restored_database_makes_no_second_instance_on_the_disk(storage, web):
    restore = await storage.copy_database()
    storage.held_at = "starting"
    await storage.move(web, live=False)
    there = await runs_on(storage, web, "h2")
    await restore()

    async def knows_only_the_new_allocation():
        return [(one["name"], one["node_id"]) for one in (await storage.listed()).values()] == [("web", "h2")]

    await until(knows_only_the_new_allocation)
    assert storage.write(there, b"two\n") == "acknowledged"
    assert not await storage.database.query("SELECT FROM pool_disks WHERE deleted")


@pytest.mark.long
async def test_a_restored_database_keeps_a_vm_whose_new_host_never_heard_of_its_migration(storage, web, monkeypatch):
    switch = moves.Move.switch

    async def unheard(*arguments, **options):
        await storage.site.nodes["h2"].stop()
        await switch(*arguments, **options)

    async def has_its_spec():
        return await storage.database.query(
            "SELECT FROM nodes n JOIN capacity c ON c.node_id = 'h1'"
            " WHERE n.node_id = 'h1' AND NOT marked AND applied_generation = spec_generation"
        )

    async def is_scanned():
        return (await storage.ask("POST", "pools/fast/scan"))["scanned"]

    restore = await storage.copy_database()
    monkeypatch.setattr(moves.Move, "switch", unheard)
    await storage.move(web, live=False)
    await storage.in_phase(web, "starting")
    await until(has_its_spec)
    await restore(finish=True)
    await until(is_scanned)
    await storage.bring_back("h2")
    await storage.becomes(web, "stopped")
    await is_held_by(storage, "h1")
    await storage.do(web, "start", "running")
    assert storage.content(web).endswith(b"one\n" + BOOT)


@pytest.mark.long
async def test_a_repair_adopts_a_forgotten_migration_only_when_the_agents_records_agree(storage, web):
    async def is_scanned():
        return (await storage.ask("POST", "pools/fast/scan"))["scanned"]

    async def is_adopted():
        return (await storage.send("POST", "instances/web/repair", {"node_id": "h2"})).is_success

    restore = await storage.copy_database()
    await storage.move(web, live=True)
    there = await storage.ends(web, "succeeded")
    await is_held_by(storage, "h2")
    await storage.cut_off("h1")  # or it would report the migration
    await restore(finish=True)
    assert not await is_adopted()
    await until(is_scanned)
    await until(is_adopted)
    assert (await runs_on(storage, web, "h2"))["allocation_id"] == there["allocation_id"]
    assert (storage.write(there, b"two\n"), list(await storage.listed())) == ("acknowledged", ["web"])
    assert not await storage.database.query("SELECT FROM pool_disks WHERE deleted")


@pytest.mark.long
async def test_the_keys_of_a_migration_forgotten_while_preparing_go_on_the_new_hosts_word(storage, web):
    async def is_scanned():
        return (await storage.ask("POST", "pools/fast/scan"))["scanned"]

    async def new_key():
        return next(
            (one for one in await pool_disks.attachments(storage.database, node_id="h2") if one.sealed_key), None
        )

    restore = await storage.copy_database()
    storage.held_at = "preparing"
    await storage.move(web, live=True)
    await until(new_key)
    await storage.cut_off("h2")
    await restore(finish=True)
    storage.held_at = None
    await until(is_scanned)
    held = await until(new_key)
    await storage.settled()
    assert await new_key() == held, "the backup's report of h2 proves nothing"

    # This is what h2 would ask if a spec from before the restore reached it.
    request = messages.SecretRequest(ref=pool_keys.reference(held.ceph_user), allocation_id=held.allocation_id)
    with pytest.raises(NoSecret, match="has not adopted"):
        await pool_keys.decrypt_disk_key(
            storage.database, SecretStore(SecretKeyFile(storage.site.keys)), request, node_id="h2"
        )

    await storage.bring_back("h2")
    await is_held_by(storage, "h1")
    assert held.ceph_user not in storage.ceph.state.users
    assert storage.write(web, b"two\n") == "acknowledged"
    await storage.move(web, live=True)
    assert (await storage.ends(web, "succeeded"))["node_id"] == "h2"


@pytest.mark.long
async def test_a_boot_volume_that_ends_with_its_vm_survives_migrations(storage):
    await storage.add_pool()
    await storage.ask("POST", "customers", {"name": "acme"})
    root = {"size_bytes": 10 * GIB, "boot": True, "delete_with_instance": True}
    web = await storage.create("web", pool="fast", node_id="h1", owner="acme", attach=[root])
    held, billed = await use_up_quota(storage), await ledger(storage)
    for live in (True, False):
        assert storage.write(web, b"one\n") == "acknowledged"
        await storage.move(web, live=live)
        web = await storage.ends(web, "succeeded")
        await is_held_by(storage, web["node_id"])
        assert (await storage.ask("GET", "volumes/web-boot"))["instance_id"] == web["instance_id"]
        assert (await quota_in_use(storage), await ledger(storage)) == (held, billed)
    assert storage.content(web).count(b"one\n") == 2


@pytest.mark.parametrize("is_stopped", [True, False])
async def test_a_cold_pooled_vm_does_not_hold_up_a_drain_while_the_backup_storage_is_down(
    storage, web, monkeypatch, is_stopped
):
    async def is_down(_context):
        raise Unavailable("the backup storage does not answer")

    local = await storage.create("local", node_id="h1")
    if is_stopped:
        await storage.do(web, "stop", "stopped")
    else:  # after a failed live migration, a drain plans a cold one
        storage.hosts["h2"].failures = {"expect": InstanceFailed("poorer-cpu", "avx512f")}
        await storage.move(web)
        await storage.ends(web, "failed")
        await is_held_by(storage, "h1")
        storage.hosts["h2"].failures = {}
    monkeypatch.setattr("bettercompute.api.moves.check_store", is_down)
    plan = await storage.ask("POST", "capacity/drain", {"node_id": "h1"})
    assert {one["name"]: one["live"] for one in plan["instances"]} == {"local": True, "web": False}
    await runs_on(storage, local, "h2")
    await is_held_by(storage, "h2")
    assert storage.store.files == {}
