"""A dead host's pooled VMs restart elsewhere, and a living host's do not, as docs/storage/failover.md promises."""

import shutil

import pytest

from bettercompute.controllers import failover as controller
from bettercompute.errors import Unavailable
from bettercompute.protocol import messages
from bettercompute.services.secrets import pool_keys
from bettercompute.services.secrets.errors import NoSecret
from bettercompute.services.storage import failover, fencing
from bettercompute.session import liveness
from bettercompute.store import fences
from bettercompute.workflows import fence
from bettercompute.workflows.fence import NO_OPEN_DISK_MESSAGE, Answer, LastAgentRequest, Request
from tests.instances.hosting_site import until
from tests.storage.failing_over import fence_is, finding, has_no_fence, leaves, running_vm


@pytest.fixture(autouse=True)
def _a_busy_machine_is_no_outage(monkeypatch):
    monkeypatch.setattr(liveness, "OUTAGE_MS", 10**9)


async def test_a_cut_off_host_is_fenced_its_vms_restart_and_it_writes_nothing_when_it_returns(storage):
    web = await running_vm(storage)
    await storage.do(web, "set", "running", {"protected": True})
    idle = await storage.create("idle", pool="fast", node_id="h1")
    await storage.do(idle, "stop", "stopped")
    billed = await storage.database.query("SELECT * FROM intervals ORDER BY 1")
    await storage.isolate("h1")
    assert storage.write(web, b"late\n") == "waits"

    moved, still_idle = await leaves(storage, web), await leaves(storage, idle, "stopped")
    assert (moved["node_id"], still_idle["node_id"], moved["addresses"]) == ("h2", "h2", web["addresses"])
    assert storage.write(moved, b"after\n") == "acknowledged"
    shown = await fence_is(storage, state="fenced", pools=["fast"], forced_by="")
    assert (await storage.ask("GET", "pools/fast"))["hosts"][0]["fenced"]
    assert (await finding(storage, "hosts.connected"))["level"] == "ok"
    assert {one["name"]: one["node_id"] for one in shown["instances"]} == {"web": "h2", "idle": "h2"}
    assert (await finding(storage, "pools.fences"))["level"] == "warning"
    assert (await storage.listed()).keys() == {"web", "idle"}
    assert [(await storage.host(node_id))["instances"] for node_id in ("h1", "h2")] == [0, 2]

    await storage.bring_back("h1")
    await fence_is(storage, state="lifted")
    await storage.is_tidy()
    assert storage.content(moved).endswith(b"boot\nbefore\nboot\nafter\n")
    assert not storage.hosts["h1"].running()
    assert not storage.ceph.state.blocklist
    assert (await storage.host("h1"))["reason"] == "disabled"
    assert await storage.database.query("SELECT * FROM intervals ORDER BY 1") == billed
    events = await storage.database.query("SELECT type FROM outbox WHERE type LIKE 'node.%fenced' ORDER BY id")
    assert [row["type"] for row in events] == ["node.fenced", "node.unfenced"]
    activity = (await storage.ask("GET", f"instances/{web['instance_id']}/activity"))["items"]
    assert ("Restarted it on another host with its disks, because its host had failed", "system") in [
        (one["text"], one["by"]) for one in activity
    ]
    [outage] = await storage.database.query("SELECT instance_id, cause, node_id, until > since FROM outages")
    assert tuple(outage) == (web["instance_id"], "failover", "h1", True)


@pytest.mark.long
async def test_a_host_that_has_only_lost_its_daemon_keeps_its_vms(storage):
    web = await running_vm(storage)
    await storage.cut_off("h1")
    for _ in range(3):
        await fence_is(storage, state="looking", reason="watched")
        storage.pass_time(300)
    assert not (await storage.ask("GET", "pools/fast"))["hosts"][0]["fenced"]
    assert "pools fences" in str(await finding(storage, "hosts.connected"))
    assert storage.write(web, b"still\n") == "acknowledged"
    await storage.bring_back("h1")
    await has_no_fence(storage)
    assert (await storage.ask("GET", "fences"))["items"] == []
    assert (await storage.get(web))["allocation_id"] == web["allocation_id"]
    assert storage.content(web).endswith(b"boot\nbefore\nstill\n")
    await storage.host_is("h1", "")


@pytest.mark.long
async def test_every_step_may_be_lost_before_its_commit_and_taken_by_a_new_controller(storage, monkeypatch):
    lost = []

    def once_lost(step, key_of):
        async def wrapped(context, transaction, *arguments, **named):
            result = await step(context, transaction, *arguments, **named)
            if (key := await key_of(transaction)) not in lost:
                lost.append(key)
                raise Unavailable("the controller was killed")
            return result

        return wrapped

    async def progress(transaction):
        workflow = await fences.find_running_workflow(transaction, "h1")
        return workflow and (workflow.step, *map(workflow.data.get, ("request", "answer", "restarted")))

    reconcile, ticking = controller.FailoverController.reconcile, controller.FailoverController
    monkeypatch.setattr(fencing, "take_step", once_lost(fencing.take_step, progress))
    monkeypatch.setattr(failover, "restart", once_lost(failover.restart, progress))
    monkeypatch.setattr(ticking, "reconcile", lambda self: reconcile(ticking(self._context)))
    web = await running_vm(storage)
    await storage.kill("h1")
    moved = await leaves(storage, web)
    await storage.bring_back("h1")
    await fence_is(storage, state="lifted")
    await storage.is_tidy()
    assert storage.content(moved).endswith(b"boot\nbefore\nboot\n")
    assert {key and key[0] for key in lost} == {"looking", "fenced", "lifting", None}


@pytest.mark.long
async def test_a_failover_waits_for_dispatch_an_agent_and_ceph(storage):
    web = await running_vm(storage)
    await storage.ask("POST", "dispatch/pause", {"reason": "incident"})
    await storage.kill("h1")
    await fence_is(storage, state="looking", reason="dispatch-paused")
    await storage.cut_off("s1")
    await storage.ask("POST", "dispatch/resume", {})
    await fence_is(storage, state="looking", reason="no-agent")
    assert (await finding(storage, "pools.fences"))["level"] == "failed"
    assert not storage.ceph.state.blocklist
    storage.ceph.state.stalled = True
    await storage.bring_back("s1")
    await fence_is(storage, state="looking", reason="no-answer")
    assert not storage.ceph.state.blocklist
    storage.ceph.state.stalled = False
    assert storage.content(await leaves(storage, web)).endswith(b"before\nboot\n")


@pytest.mark.long
async def test_hosts_get_time_after_an_outage_of_the_control_plane(storage, monkeypatch):
    web = await running_vm(storage)
    monkeypatch.setattr(liveness, "GRACE_MS", 1)
    monkeypatch.setattr(liveness, "OUTAGE_MS", -1)
    await storage.kill("h1")
    await fence_is(storage, state="looking", reason="own-outage")
    monkeypatch.setattr(liveness, "OUTAGE_MS", 10**9)
    await leaves(storage, web)


@pytest.mark.long
async def test_an_announced_reboot_gets_a_quarter_of_an_hour(storage):
    web = await running_vm(storage)
    await storage.ask("POST", "dispatch/pause", {"reason": "the bench cannot reboot"})
    await storage.kill("h1")
    await storage.ask("POST", "commands", {"kind": "node.reboot", "nodes": ["h1"]})
    await storage.database.query("UPDATE commands SET state = 4 WHERE kind = 'node.reboot'")
    await storage.ask("POST", "dispatch/resume", {})
    await fence_is(storage, state="looking", reason="rebooting")
    await storage.database.query("UPDATE workflows SET started_at = started_at - interval '15 minutes'")
    await leaves(storage, web)


@pytest.mark.long
async def test_many_offline_hosts_are_fenced_only_by_an_admin(storage):
    web = await running_vm(storage, hosts=("h1", "h2", "h3"))
    await storage.cut_off("h3")
    await storage.kill("h1")
    await fence_is(storage, state="looking", reason="many-offline")
    await storage.ask("POST", "capacity/h1/lost", {"why": "it has burnt"})
    assert (await leaves(storage, web))["node_id"] == "h2"
    assert (await fence_is(storage, state="fenced", why="it has burnt"))["forced_by"]


@pytest.mark.long
async def test_capacity_lost_fences_a_living_host_in_a_pool_without_failover(storage):
    web = await running_vm(storage, failover=False)
    await storage.cut_off("h1")
    await storage.ask("POST", "capacity/h1/lost", {"why": "a mistake"})
    moved = await leaves(storage, web)
    assert storage.write(web, b"old\n") == "refused"
    assert not await storage.database.query("SELECT FROM outbox WHERE type = 'instance.failed'")
    await storage.bring_back("h1")
    await fence_is(storage, state="lifted")
    await storage.is_tidy()
    assert storage.content(moved).endswith(b"boot\nbefore\nboot\n")
    assert (await storage.get(web))["node_id"] == "h2"


@pytest.mark.long
async def test_capacity_lost_counts_while_the_fence_of_an_earlier_outage_is_withdrawn(storage, monkeypatch):
    next_step, withdrawn = fence.next_step, []

    def late_for_the_withdrawal(facts):
        if facts.asked == LastAgentRequest("fast", Request.WITHDRAW, Answer.LIFTED) and not facts.is_forced:
            return withdrawn.append(facts)
        return next_step(facts)

    async def is_withdrawn():
        return withdrawn

    web = await running_vm(storage)
    await storage.cut_off("h1")
    await fence_is(storage, state="looking", reason="watched")
    monkeypatch.setattr(fence, "next_step", late_for_the_withdrawal)
    await storage.bring_back("h1")
    await until(is_withdrawn)
    await storage.cut_off("h1")
    await storage.ask("POST", "capacity/h1/lost", {"why": "it burns"})
    await fence_is(storage, state="fenced", forced_by="operator", why="it burns")
    await leaves(storage, web)
    assert storage.write(web, b"old\n") == "refused"


async def forget_h1(storage):
    await storage.ask("POST", "capacity/h1/lost", {"why": "it has burnt"})

    async def is_forgotten():
        return (await storage.send("DELETE", "nodes/h1")).is_success

    await until(is_forgotten)


@pytest.mark.long
async def test_a_forgotten_hosts_fence_is_lifted_only_for_a_machine_with_its_name_and_address(storage):
    web = await running_vm(storage)
    await storage.kill("h1")
    moved = await leaves(storage, web)
    await forget_h1(storage)
    assert (await finding(storage, "pools.fences"))["level"] == "ok"
    assert storage.write(moved, b"after\n") == "acknowledged"

    same = {"pool": "fast", "address": storage.address("h1")}
    await storage.add_hosts("h3")
    assert "under the name h1" in await storage.refused("POST", "capacity/h3/pools", same)
    shutil.rmtree(storage.site.nodes.pop("h1").config.state_dir.parent)
    await storage.add_hosts("h1")
    storage.hosts["h1"].pools.address = same["address"]
    assert "another name" in await storage.refused("POST", "capacity/h1/pools", same | {"address": "192.0.2.99"})
    assert same["address"] in storage.ceph.state.blocklist
    await storage.ask("POST", "capacity/h1/pools", same)
    await has_no_fence(storage)
    await storage.create("new", pool="fast", node_id="h1")


@pytest.mark.long
@pytest.mark.parametrize("relief", ["another host", "its own host"])
async def test_a_vm_without_a_free_host_waits_for_one(storage, relief):
    web = await running_vm(storage)
    assert (await finding(storage, "pools.spare"))["level"] == "ok"
    await storage.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    assert (await finding(storage, "pools.spare"))["nodes"][0]["node_id"] == "h1"
    await storage.isolate("h1")
    assert storage.write(web, b"late\n") == "waits"

    async def waits():
        return (await fence_is(storage, state="fenced"))["instances"]

    [waiting] = await until(waits)
    assert (waiting["name"], waiting["node_id"]) == ("web", None)
    assert (await finding(storage, "pools.fences"))["level"] == "failed"
    if relief == "another host":
        await storage.enable("h2")
        web = await leaves(storage, web)
    else:
        await storage.bring_back("h1")
        await fence_is(storage, state="lifted")
        await storage.becomes(web, "running")
    assert storage.write(web, b"after\n") == "acknowledged"
    assert storage.content(web).endswith(b"boot\nbefore\nboot\nafter\n")


@pytest.mark.long
async def test_a_host_with_only_stopped_vms_is_fenced_when_one_is_started(storage):
    web = await running_vm(storage)
    await storage.do(web, "stop", "stopped")
    await storage.kill("h1")
    assert await fences.list_hosts_to_fence(storage.database, offline_ms=0) == []
    await storage.ask("POST", f"instances/{web['instance_id']}/start", {})
    assert (await leaves(storage, web))["node_id"] == "h2"


async def host_dies_in_a_cold_migration(storage, vm, step="stopping", **destination):
    """Kill `h1` after the migration has stopped the guest, and before the VM has its new host."""
    storage.held_at = step
    await storage.move(vm, live=False, node_id="h2", **destination)
    await storage.in_phase(vm, step)
    await storage.becomes(vm, "stopped")
    await storage.kill("h1")
    storage.held_at = None


@pytest.mark.long
@pytest.mark.parametrize(
    ("step", "destination"),
    [("stopping", {}), ("copying", {"pool": "slow"}), ("copying", {"no_pool": True}), ("arriving", {"no_pool": True})],
)
async def test_a_hosts_only_vm_fails_over_although_its_migration_has_stopped_it(storage, step, destination):
    web = await running_vm(storage)
    await storage.add_pool("slow")
    await host_dies_in_a_cold_migration(storage, web, step, **destination)
    back = await leaves(storage, web)
    assert (back["node_id"], back["pool"], back["workflow"]["reason"]) == ("h2", "fast", "host-fenced")
    assert b"before\n" in storage.content(back)


@pytest.mark.long
async def test_the_migration_of_a_stopped_vm_ends_when_its_host_dies(storage):
    web = await running_vm(storage)
    await storage.do(web, "stop", "stopped")
    await host_dies_in_a_cold_migration(storage, web)
    await leaves(storage, web, "stopped")
    await storage.do(web, "start", "running")


@pytest.mark.long
async def test_doctor_names_a_vm_that_a_migration_has_stopped_on_a_dead_host(storage):
    web = await running_vm(storage, failover=False)
    await host_dies_in_a_cold_migration(storage, web)
    assert "no-failover" in (await finding(storage, "pools.fences"))["sentence"]
    await storage.ask("POST", f"instances/{web['instance_id']}/stop", {})
    assert (await finding(storage, "pools.fences"))["level"] == "ok"


@pytest.mark.long
async def test_the_vms_of_two_pools_leave_together(storage):
    web = await running_vm(storage)
    await storage.add_pool("slow", failover=True)
    other = await storage.create("other", pool="slow", node_id="h1")
    await storage.kill("h1")
    assert [(await leaves(storage, one))["node_id"] for one in (web, other)] == ["h2", "h2"]
    await storage.bring_back("h1")
    await fence_is(storage, state="lifted", pools=["fast", "slow"])
    await has_no_fence(storage)


async def run(storage, *arguments):
    code, _, told = await storage.site.run(*map(str, arguments))
    assert code == 0, told
    return told


async def force_with_approvers(storage, folder):
    """Cut h1's daemon off, and declare it lost. Return the batch that waits, and the keys that have to sign it."""
    keys = [folder / "first.key", folder / "second.key"]
    for key in keys:
        await run(storage, "pki", "approvers", "keygen", "--out", key)
    named = [f"--approver={key.stem}={key}.pub" for key in keys]
    await run(storage, "pki", "approvers", "propose", *named, "--threshold", "2", "--tier", "fleet")

    async def are_enforced():
        return all(one["approver_set_epoch"] == 1 for one in (await storage.ask("GET", "pki/trust/nodes"))["items"])

    await until(are_enforced)
    await storage.cut_off("h1")
    await storage.ask("POST", "capacity/h1/lost", {"why": "it burns"})
    await fence_is(storage, state="looking", reason="forced")
    [batch] = await storage.ask("GET", "approvals")
    assert (batch["kind"], batch["state"]) == ("storage.fence.force", "waiting")
    return batch["batch_id"], keys


@pytest.mark.long
@pytest.mark.parametrize("has_failover", [True, False])
async def test_a_living_host_is_fenced_by_force_once_its_approvers_have_signed(storage, tmp_path, has_failover):
    web = await running_vm(storage, failover=has_failover)
    batch_id, keys = await force_with_approvers(storage, tmp_path)
    for key in keys:
        await fence_is(storage, state="looking", reason="forced")
        assert storage.write(web, b"still\n") == "acknowledged"
        assert '"node_id": "h1"' in await run(storage, "approve", batch_id, "--key", key, "--yes")
    moved = await leaves(storage, web)
    assert storage.write(web, b"old\n") == "refused"
    assert storage.content(moved).endswith(b"still\nstill\nboot\n")
    await fence_is(storage, state="fenced", forced_by="operator", why="it burns")


@pytest.mark.long
async def test_a_dead_host_is_fenced_automatically_while_a_forced_fence_waits_for_approvers(storage, tmp_path):
    web = await running_vm(storage)
    await force_with_approvers(storage, tmp_path)
    storage.hosts["h1"].reboot()
    await leaves(storage, web)
    await fence_is(storage, state="fenced", forced_by="", why=NO_OPEN_DISK_MESSAGE)
    assert not [one for one in await storage.ask("GET", "approvals") if one["state"] == "waiting"]


@pytest.mark.long
async def test_the_agent_refuses_a_forced_fence_that_no_approver_has_signed(storage, tmp_path):
    web = await running_vm(storage)
    await force_with_approvers(storage, tmp_path)
    await storage.database.query("UPDATE commands SET not_before = NULL WHERE kind = 'storage.fence.force'")
    await storage.database.query("SELECT pg_notify('bc_dispatch', 's1')")
    await fence_is(storage, state="looking", forced_by="", reason="watched")
    [forced] = await storage.database.query("SELECT reason FROM commands WHERE kind = 'storage.fence.force'")
    assert (forced["reason"], storage.write(web, b"still\n")) == ("rejected-approval-required", "acknowledged")


@pytest.mark.long
async def test_a_forced_fence_waits_for_approvers_and_is_withdrawn_when_the_host_returns(storage, tmp_path):
    web = await running_vm(storage, failover=False)
    await force_with_approvers(storage, tmp_path)
    assert not await storage.database.query("SELECT FROM commands WHERE kind = 'storage.fence'")
    assert storage.write(web, b"still\n") == "acknowledged"
    await storage.bring_back("h1")
    await has_no_fence(storage)
    assert (await storage.becomes(web, "running"))["allocation_id"] == web["allocation_id"]


@pytest.mark.long
async def test_a_running_backup_does_not_hold_a_failover_up(storage):
    web = await running_vm(storage)
    await storage.ask("POST", "dispatch/pause", {"reason": "keep the backup running", "kind": "instance.snapshot"})
    await storage.ask("POST", f"instances/{web['instance_id']}/backup", {})
    await storage.kill("h1")
    await leaves(storage, web)
    await storage.ask("POST", "dispatch/resume", {"kind": "instance.snapshot"})
    await storage.ends(web, "cancelled")


async def scan(storage):
    async def is_scanned():
        return (await storage.ask("POST", "pools/fast/scan"))["scanned"]

    await until(is_scanned)


@pytest.mark.long
async def test_a_restored_database_starts_no_second_copy_of_a_vm_that_has_failed_over(storage):
    web = await running_vm(storage, hosts=("h1", "h2", "h3"))
    put_back = await storage.copy_database()
    await storage.kill("h1")
    moved = await leaves(storage, web)
    await put_back(finish=True)
    await storage.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h1'")
    assert await fences.list_hosts_to_fence(storage.database, offline_ms=0) == []
    await scan(storage)
    assert (await leaves(storage, web))["allocation_id"] == moved["allocation_id"]
    assert storage.write(moved, b"after\n") == "acknowledged"
    assert storage.content(moved).endswith(b"boot\nbefore\nboot\nafter\n")


@pytest.mark.long
async def test_a_restored_database_keeps_a_vm_whose_new_host_never_heard_of_its_failover(storage):
    web = await running_vm(storage, hosts=("h1", "h2", "h3"))
    await storage.ask("POST", "capacity/disable", {"node_ids": ["h3"]})
    put_back = await storage.copy_database()
    await storage.kill("h1")
    await storage.site.nodes["h2"].stop()  # its session still counts as open
    await storage.database.query("UPDATE nodes SET state = 'connected' WHERE node_id = 'h2'")
    await leaves(storage, web, "starting")
    await storage.bring_back("h1")
    await fence_is(storage, reason="migrating")
    assert await storage.database.query("SELECT FROM instances WHERE part_of IS NOT NULL AND state = 'deleting'")
    await put_back(finish=True)
    await scan(storage)
    await storage.bring_back("h2")
    await has_no_fence(storage)
    assert storage.content(await storage.becomes(web, "running")).endswith(b"boot\nbefore\nboot\n")


@pytest.mark.long
async def test_the_disk_of_a_vm_that_nobody_knows_after_a_restore_becomes_a_volume(storage):
    await storage.add_pool(hosts=("h1",))
    put_back = await storage.copy_database()
    await storage.site.nodes["h1"].stop()  # its session still counts as open
    await storage.database.query("UPDATE nodes SET state = 'connected' WHERE node_id = 'h1'")
    await storage.ask("POST", "instances", {"name": "web", "image": "demo", "pool": "fast", "node_id": "h1"})

    async def has_key():
        return storage.ceph.state.users

    await until(has_key)
    await put_back(finish=True)
    await scan(storage)
    await storage.bring_back("h1")

    async def detached():
        return [one for one in (await storage.ask("GET", "volumes"))["items"] if one["state"] == "detached"]

    [volume] = await until(detached)
    assert volume["name"].startswith("recovered-")
    assert (storage.ceph.state.users, await storage.listed()) == ({}, {})
    assert volume["volume_id"] in [one["id"] for one in (await storage.ask("GET", "recovery"))["decisions"]]


@pytest.mark.long
async def test_deleting_what_a_restored_database_has_of_a_vm_that_has_failed_over_keeps_its_disks(storage):
    web = await running_vm(storage, hosts=("h1", "h2", "h3"))
    put_back = await storage.copy_database()
    await storage.kill("h1")
    moved = await leaves(storage, web)
    await put_back(finish=True)
    assert "h1 has not reported" in await storage.refused("DELETE", "instances/web")
    await storage.database.query("UPDATE capacity SET unreported_after_ms = NULL")  # as if nobody had marked it
    await storage.ask("DELETE", f"instances/{web['instance_id']}")
    await scan(storage)
    await storage.bring_back("h1")
    await storage.becomes(web, "deleted")
    assert [row["deleted"] for row in await storage.database.query("SELECT deleted FROM pool_disks")] == [False]
    assert storage.write(moved, b"after\n") == "acknowledged"


@pytest.mark.long
async def test_a_restored_fence_that_was_lifted_since_moves_no_vm(storage):
    web = await running_vm(storage)
    await storage.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await storage.kill("h1")
    await fence_is(storage, state="fenced")
    put_back = await storage.copy_database()
    await storage.bring_back("h1")
    await fence_is(storage, state="lifted")
    await storage.becomes(web, "running")
    await put_back(finish=True)
    await storage.ask("POST", "capacity/enable", {"node_ids": ["h2"]})
    await fence_is(storage, state="fenced", reason="restored")
    await scan(storage)
    await fence_is(storage, state="lifted")
    assert (await storage.becomes(web, "running"))["allocation_id"] == web["allocation_id"]
    assert storage.write(web, b"after\n") == "acknowledged"


@pytest.mark.long
async def test_a_forgotten_hosts_fence_outlasts_a_scan(storage):
    web = await running_vm(storage)
    await storage.kill("h1")
    await leaves(storage, web)
    await forget_h1(storage)
    put_back = await storage.copy_database()
    await put_back(finish=True)
    await scan(storage)
    assert [one.address for one in await fences.list_unlifted(storage.database)] == list(storage.ceph.state.blocklist)
    await fence_is(storage, state="fenced", reason="not-cleared")
    await storage.add_hosts("h3")
    same = {"pool": "fast", "address": storage.address("h1")}
    assert "under the name h1" in await storage.refused("POST", "capacity/h3/pools", same)


def wipe(host):
    """Lose the folder of instances. The guests live on."""
    for kept in (host.records, host.secrets, host._folders):
        kept.clear()


async def hand_over_unreported(storage, web):
    """Let two hosts finish a live migration while the control plane takes no step."""
    storage.block("h1", "send")
    await storage.move(web, live=True)
    await storage.reaches("h1", "send")
    storage.held_at = "copying"
    storage.release("h1", "send")

    async def is_taken():
        return storage.hosts["h2"].running() and not storage.hosts["h1"].guests

    await until(is_taken)
    there = {**web, "node_id": "h2", "allocation_id": storage.hosts["h2"].running().pop()}
    assert storage.write(there, b"moved\n") == "acknowledged"


@pytest.mark.long
@pytest.mark.parametrize("wiped", ["h1", "h2"])
async def test_a_host_that_forgets_a_live_migration_starts_no_second_guest(storage, wiped):
    web = await running_vm(storage, failover=False)
    await hand_over_unreported(storage, web)
    await storage.cut_off(wiped)
    wipe(storage.hosts[wiped])
    await storage.bring_back(wiped)

    async def has_decided():
        records = storage.hosts["h2"].records.values()
        is_dropped = any(one.move.stage == messages.LIVE_MOVE_STAGE_DROPPED for one in records)
        return is_dropped or storage.hosts["h1"].running() or (await storage.get(web))["state"] == "lost"

    await until(has_decided)
    assert not storage.hosts["h1"].running()
    storage.held_at = None
    moved = await storage.ends(web, "succeeded")
    assert (moved["node_id"], storage.write(moved, b"after\n")) == ("h2", "acknowledged")
    assert storage.content(moved).endswith(b"moved\nafter\n" if wiped == "h1" else b"moved\nboot\nafter\n")
    await storage.is_tidy()


@pytest.mark.long
async def test_an_old_host_that_forgets_an_unfinished_live_migration_boots_the_guest_when_the_copy_is_gone(storage):
    web = await running_vm(storage, failover=False)
    storage.block("h1", "paused_ms")
    await storage.move(web, live=True)
    await storage.reaches("h1", "paused_ms")
    storage.held_at = "copying"
    await storage.cut_off("h1")
    storage.release("h1", "paused_ms")
    wipe(storage.hosts["h1"])
    await storage.bring_back("h1")
    await storage.becomes(web, "lost")
    storage.held_at = None
    back = await storage.ends(web, "failed")
    assert (back["node_id"], storage.write(back, b"after\n")) == ("h1", "acknowledged")
    assert storage.content(back).endswith(b"before\nboot\nafter\n")
    await storage.is_tidy()


@pytest.mark.long
async def test_a_database_from_before_a_live_migration_starts_no_second_guest(storage):
    web = await running_vm(storage, failover=False)
    put_back = await storage.copy_database()
    await hand_over_unreported(storage, web)
    await put_back(finish=True)
    storage.held_at = None
    moved = await leaves(storage, web)
    await scan(storage)
    await storage.ends(web, "succeeded")
    assert storage.write(moved, b"after\n") == "acknowledged"
    assert storage.content(moved).endswith(b"moved\nafter\n")


@pytest.mark.long
@pytest.mark.parametrize("promoted", [False, True])
async def test_a_wiped_old_host_gets_no_key_from_a_database_that_has_forgotten_a_live_migration(
    storage, monkeypatch, promoted
):
    open_for, refusals = pool_keys.decrypt_disk_key, []

    async def noting_refusals(*arguments, **named):
        try:
            return await open_for(*arguments, **named)
        except NoSecret as refusal:
            refusals.append(refusal.why)
            raise

    monkeypatch.setattr(pool_keys, "decrypt_disk_key", noting_refusals)
    web = await running_vm(storage, failover=False)
    put_back = await storage.copy_database()
    await hand_over_unreported(storage, web)
    for node_id in ("h1", "h2"):
        await storage.cut_off(node_id)
    wipe(storage.hosts["h1"])
    await put_back(finish=not promoted, promoted=promoted)
    # If the database knew the link of h2, h1 would wait for that host, and request no key.
    await storage.database.query("UPDATE capacity SET room = '' WHERE node_id = 'h2'")
    storage.held_at = None
    await storage.bring_back("h1")

    async def is_refused(words):
        async def has_asked():
            return storage.hosts["h1"].running() or any(words in why for why in refusals)

        await until(has_asked)
        assert not storage.hosts["h1"].running()

    if not promoted:  # a new timeline scans by itself
        await is_refused("pools scan")
        await scan(storage)
    await is_refused("h2 may still")
    await storage.bring_back("h2")
    back = await storage.becomes(web, "running")
    assert storage.write(back, b"after\n") == "acknowledged"
    assert storage.content(back).endswith(b"moved\nboot\nafter\n")


@pytest.mark.long
async def test_a_migration_waits_for_both_hosts_after_a_promotion_and_then_ends_by_itself(storage):
    web = await running_vm(storage, failover=False)
    storage.held_at = "preparing"
    await storage.move(web, live=False)
    put_back = await storage.copy_database()
    await storage.cut_off("h2")
    await put_back(promoted=True)
    storage.held_at = None

    async def waits_only_for_the_host():
        found = (await storage.ask("GET", "recovery"))["decisions"]
        return [one["kind"] for one in found] == ["topic", "topic", "move"] and "orders on h2." in found[0]["text"]

    await until(waits_only_for_the_host)
    await storage.bring_back("h2")
    moved = await storage.ends(web, "succeeded")
    assert (moved["node_id"], storage.write(moved, b"after\n")) == ("h2", "acknowledged")
