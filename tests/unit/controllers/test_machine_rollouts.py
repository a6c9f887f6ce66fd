"""Inspecting, deploying and wiping over a real database: what is sent when, and what is left afterwards."""

import pytest

from bettercompute.api import label_scopes
from bettercompute.api.auth import Principal, Role
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.services import nodes as node_services
from bettercompute.services import rollouts as services
from bettercompute.services.machines import erasures as erasure_services
from bettercompute.services.machines import occupants, planning
from bettercompute.services.machines.requests import Action, MachineRequest, Start, WipeLevel
from bettercompute.services.tunnels import TunnelService
from bettercompute.services.workflow_types.machine_steps import cancel_machine
from bettercompute.store import api_tokens, approvers, doctor, erasures, machines, nodes, rollouts, tokens
from tests.event_payloads import documented_events as documented_events  # noqa: PLC0414 - a fixture
from tests.event_payloads import payloads_of
from tests.unit.controllers.made_up_rack import AGENT, MadeUpRack


@pytest.fixture
async def new(database, tmp_path):
    return await MadeUpRack.build(database, tmp_path, count=2)


@pytest.fixture
async def rack(new):
    """Two inspected machines with empty disks."""
    await new.assume_inspected()
    return new


@pytest.fixture
async def deployed(rack):
    """m1 is in production."""
    await rack.do("deploy", "m1")
    return rack


async def state_of(rack, rollout_id):
    return (await services.find(rack.database, rollout_id)).state


async def resume(rack, rollout_id, **options):
    await services.resume(rack.context, rollout_id=rollout_id, asked_by="anna", **{"admin": True} | options)
    await rack.play()


async def secret_names(rack):
    return [row["name"] for row in await rack.database.query("SELECT name FROM secrets WHERE name LIKE '%machine%'")]


async def nothing_is_left(rack):
    return not rack.leases and not await rack.open_commands() and not await secret_names(rack)


async def test_new_machines_are_inspected_and_become_nodes(new):
    await new.do("inspect")
    assert [await new.outcome(name) for name in new.machines] == [("inspected", "succeeded")] * 2
    assert new.machines["m1"].story == ["boot.kexec"]

    rollout_id = await new.do("deploy", user_data=b"#cloud-config\n", network_config="a: ${name}\n", start=Start.KEXEC)
    assert [await new.outcome(name) for name in new.machines] == [("deployed", "succeeded")] * 2
    rollout = await services.find(new.database, rollout_id)
    assert (rollout.state, rollout.image) == ("succeeded", "demo")
    assert new.machines["m2"].story == ["deploy.image", "boot.kexec"]
    written = new.payloads["deploy.image"]
    assert ([disk.serial for disk in written.disks], written.hostname) == (["small-2"], "m2")
    assert "m2" in written.network_config
    assert written.user_data_ref.endswith(rollout_id)
    assert new.payloads["boot.kexec"].method == messages.LEAVE_METHOD_KEXEC
    made = {token.node_id: token for token in await tokens.list_page(new.database, page_size=10)}
    assert (made["m2"].attestor, made["m2"].labels, made["m2"].uses_left) == ("provisioned", {"unit": "m2"}, 0)
    assert await nothing_is_left(new)


async def test_a_deployed_machine_boots_its_disk_with_and_without_an_agent(deployed):
    machine = deployed.machines["m1"]
    for change in (deployed.agent_leaves, deployed.agent_returns):
        await change()
        await deployed.restart(machine)
        await deployed.play()
        assert machine.runs == "node"
    assert await deployed.outcome() == ("deployed", "succeeded")


async def test_a_selection_skips_a_machine_in_use_and_an_inspection_gives_it_back(deployed):
    rollout_id = await deployed.do("inspect")
    rows = await rollouts.nodes(deployed.database, rollout_id=rollout_id, page_size=9)
    assert [(row.state, row.reason) for row in rows] == [("skipped", "in-use"), ("succeeded", "")]
    assert deployed.machines["m1"].story == []

    await deployed.do("inspect", "m1", interrupt=True)
    assert (deployed.machines["m1"].story, deployed.machines["m1"].runs) == (["node.reboot", "boot.kexec"], "node")
    assert await deployed.outcome() == ("deployed", "succeeded")


async def test_no_machine_goes_down_before_its_files_are_there(deployed):
    deployed.fails["boot.prepareRamdisk"] = "image-mismatch"
    await deployed.do("deploy", "m1", interrupt=True)
    assert await deployed.outcome() == ("deployed", "image-mismatch")
    assert deployed.machines["m1"].story == []


async def test_the_site_agent_is_told_which_machines_must_have_an_address(deployed):
    await deployed.do("inspect", "m1", interrupt=True)
    [row] = await deployed.database.query("SELECT mac_address FROM machines WHERE name = 'm1'")
    assert row[0] in deployed.payloads["boot.prepareRamdisk"].deployed_mac_addresses


async def test_changed_hardware_is_not_written_until_an_inspection_accepts_it(rack):
    machine = rack.machines["m1"]
    machine.disks[1] = "replaced"
    rack.stalls.add("inventory")  # the last boot's inventory would show no difference
    failed_id = await rack.do("deploy", "m1")
    assert await rack.outcome() == ("inspected", "boot")
    rack.stalls.clear()
    await rack.restart(machine)
    await rack.play()
    assert await rack.outcome() == ("inspected", "hardware-changed")
    assert (machine.story, machine.runs) == ([], "ramdisk")
    assert await nothing_is_left(rack)

    await rack.do("inspect", "m1")
    assert len((await rack.latest()).differences) == 2
    assert machine.story == ["boot.kexec", "boot.kexec"]  # the first ends the ramdisk of the deployment
    await resume(rack, failed_id, retry_failed=True)
    assert await rack.outcome() == ("deployed", "succeeded")


async def test_an_inspection_refuses_a_machine_with_another_serial_and_may_stay(new):
    await new.database.query("UPDATE machines SET serial = 'SN-M2'")
    await new.do("inspect", max_failures="2", stay=True)
    assert [await new.outcome(name) for name in new.machines] == [("new", "wrong-machine"), ("inspected", "succeeded")]
    assert new.machines["m2"].runs == "ramdisk"
    assert await nothing_is_left(new)


@pytest.mark.parametrize("how", ["machine", "rollout"])
async def test_a_deployment_is_cancelled_before_it_writes_and_the_old_system_returns(deployed, how):
    machine = deployed.machines["m1"]
    machine.disks[1], deployed.stalls = "keeps-it-in-boot", {"inventory"}
    rollout_id = await deployed.do("deploy", "m1", interrupt=True, user_data=b"#cloud-config\n")
    assert (machine.runs, len(await secret_names(deployed))) == ("ramdisk", 1)
    if how == "machine":
        await cancel_machine(deployed.context, name="m1", asked_by="ben")
    else:
        await services.cancel(deployed.context, rollout_id=rollout_id, asked_by="ben")
    await deployed.play()
    assert (machine.story, machine.runs) == (["node.reboot", "boot.kexec"], "node")
    assert await deployed.outcome() == ("deployed", "cancelled")
    assert (await deployed.latest()).message == "cancelled by ben"
    assert await nothing_is_left(deployed)


@pytest.mark.parametrize("revoked", [False, True])
async def test_a_machine_that_is_switched_on_after_a_cancel_or_a_revoked_token_is_not_touched(rack, revoked):
    await api_tokens.create(rack.database, token_id="t", name="anna", sha256=bytes(32), role="admin", created_by="ben")
    rack.machines["m1"].on = False
    rollout_id = await rack.do("wipe", "m1", wipe_level=WipeLevel.CLEAR)
    assert "switch it on" in (await rack.latest()).message
    if revoked:
        await rack.database.query("UPDATE api_tokens SET revoked_at = compute_now()")
    else:
        await services.cancel(rack.context, rollout_id=rollout_id, asked_by="ben")
    await rack.play()
    rack.machines["m1"].on = True
    await rack.play()
    assert (await rack.outcome(), rack.machines["m1"].runs) == (("inspected", "cancelled"), "")


async def test_a_machine_that_writes_goes_on_whatever_becomes_of_its_rollout(rack):
    rack.stalls.add("deploy.image")
    rollout_id = await rack.do("deploy", max_concurrency="1")
    with pytest.raises(Refused, match="too late to cancel"):
        await cancel_machine(rack.context, name="m1", asked_by="ben")
    with pytest.raises(Refused, match="machines cancel m1"):
        await services.exclude(rack.context, rollout_id=rollout_id, node_id="m1", asked_by="ben")
    await services.pause(rack.context, rollout_id=rollout_id, asked_by="ben")
    await cancel_machine(rack.context, name="m2", asked_by="ben")
    with pytest.raises(Refused, match="no work to cancel"):
        await cancel_machine(rack.context, name="m2", asked_by="ben")
    await services.cancel(rack.context, rollout_id=rollout_id, asked_by="ben")
    await rack.play()
    rack.stalls.clear()
    await rack.play()
    assert [await rack.outcome(name) for name in rack.machines] == [
        ("deployed", "succeeded"),
        ("inspected", "cancelled"),
    ]


async def test_a_ramdisk_that_restarts_while_it_writes_begins_again_once(rack):
    rack.stalls.add("deploy.image")
    await rack.do("deploy", wipe_level=WipeLevel.SIGNATURES, max_failures="1")
    for name in ("m1", "m2", "m2"):
        await rack.restart(rack.machines[name])
        await rack.play()
    rack.stalls.clear()
    await rack.play()
    assert [await rack.outcome(name) for name in rack.machines] == [
        ("deployed", "succeeded"),
        ("failed", "journal-lost"),
    ]
    assert rack.machines["m1"].story == ["disk.wipe", "deploy.image", "boot.kexec"]
    assert await nothing_is_left(rack)


@pytest.mark.long
@pytest.mark.parametrize("rounds", range(12))
async def test_a_redeployment_ends_well_wherever_the_machine_restarts(deployed, rounds):
    await deployed.begin("deploy", "m1", interrupt=True, wipe_level=WipeLevel.CLEAR)
    for _ in range(rounds):
        await deployed.control()
        await deployed.daemons_act()
    await deployed.restart(deployed.machines["m1"])
    await deployed.play()
    assert (await deployed.outcome(), deployed.machines["m1"].runs) == (("deployed", "succeeded"), "node")
    assert deployed.machines["m1"].story.count("deploy.image") == 2  # one is the fixture's
    assert await nothing_is_left(deployed)


async def test_a_result_without_the_signature_of_the_ramdisk_makes_no_token(rack):
    rack.signs = False
    await rack.do("deploy", "m1")
    assert await rack.outcome() == ("failed", "not-attested")
    assert await tokens.list_page(rack.database, page_size=10) == []


async def test_a_wipe_leaves_a_record_and_only_one_of_all_disks_forgets_the_node(deployed):
    await deployed.do("wipe", "m1", disks=["large-1"], wipe_level=WipeLevel.PURGE, interrupt=True)
    assert (await deployed.outcome(), deployed.machines["m1"].runs) == (("deployed", "succeeded"), "node")
    await deployed.do("wipe", "m1", wipe_level=WipeLevel.CLEAR, interrupt=True)
    assert await deployed.outcome() == ("wiped", "succeeded")
    assert await nodes.get(deployed.database, node_id="m1") is None
    records = await erasures.page(deployed.database, machine="m1", before=None, page_size=9)
    assert [
        (reading.level, [disk.serial for disk in reading.result.disks], reading.verified)
        for reading in map(erasure_services.read, records)
    ] == [("clear", ["small-1", "large-1"], True), ("purge", ["large-1"], True)]


async def test_a_mirror_must_be_the_root_of_its_node(rack):
    rack.machines["m2"].root = "/dev/nvme1n1p1"
    await rack.do("deploy", disks=["mirror"])
    assert [await rack.outcome(name) for name in rack.machines] == [
        ("deployed", "succeeded"),
        ("deployed", "mirror-not-used"),
    ]


async def test_one_approval_covers_all_and_nothing_goes_down_before_it(deployed):
    await deployed.database.query(
        "INSERT INTO approver_sets (epoch, approver_keys, threshold, tiers, unbatched_per_hour, state, proposed_by) "
        "VALUES (1, $1, 1, '{1,2}', 0, 'current', 'anna')",
        [bytes(91)],
    )
    rollout_id = await deployed.do("deploy", interrupt=True, wipe_level=WipeLevel.CLEAR)
    assert sorted(await deployed.open_commands()) == [*["deploy.image"] * 2, *["disk.wipe"] * 2, "node.reboot"]
    assert (deployed.leases, deployed.machines["m1"].story) == ({}, [])
    [waiting] = await payloads_of(deployed.database, "approval.waiting")
    assert (waiting["batchId"], waiting["commands"]) == (rollout_id, 5)
    async with deployed.database.transaction() as transaction:
        await approvers.decide_batch(transaction, batch_id=rollout_id, state=approvers.APPROVED, decided_by="ben")
    deployed.machines["m2"].disks[1] = "replaced"
    await deployed.play()
    assert deployed.machines["m1"].story == ["node.reboot", "disk.wipe", "deploy.image", "boot.kexec"]
    assert (await deployed.outcome("m2"), deployed.machines["m2"].story) == (("inspected", "hardware-changed"), [])
    assert await nothing_is_left(deployed)


async def test_a_failure_halts_the_rest_and_only_an_admin_goes_on(rack):
    rack.fails["deploy.image"] = "not-bootable"
    rollout_id = await rack.do("deploy", canary="unit=m2", user_data=b"#cloud-config\n")
    assert await state_of(rack, rollout_id) == "halted"
    assert [await rack.outcome(name) for name in rack.machines] == [
        ("inspected", "waiting"),
        ("inspected", "not-bootable"),
    ]
    with pytest.raises(Refused, match="role admin"):
        await resume(rack, rollout_id, admin=False)
    scoped = Principal(name="ben", role=Role.ADMIN, labels={"unit": "m1"})
    with pytest.raises(Refused, match="sees no machines"):
        await label_scopes.check_rollout(rack.database, scoped, rollout_id)
    await resume(rack, rollout_id)
    assert (await rack.outcome(), await state_of(rack, rollout_id)) == (("deployed", "succeeded"), "failed")
    [failure] = await payloads_of(rack.database, "machine.failed")
    assert (failure["name"], failure["type"], failure["reason"]) == ("m2", "deploy", "not-bootable")
    with pytest.raises(Refused, match="user data was deleted"):
        await resume(rack, rollout_id, retry_failed=True)


async def test_retrying_an_old_rollout_does_not_undo_a_newer_one(rack):
    rack.fails["disk.wipe"] = "erase-failed"
    old_id = await rack.do("wipe", "m1", wipe_level=WipeLevel.CLEAR, interrupt=True)
    assert await rack.outcome() == ("failed", "erase-failed")
    await rack.do("deploy", "m1")
    await resume(rack, old_id, retry_failed=True)
    assert (await rack.outcome(), rack.machines["m1"].runs) == (("deployed", "succeeded"), "node")


async def test_a_machine_is_checked_again_when_its_turn_comes(rack):
    await rack.agent_leaves()
    await rack.do("deploy", max_failures="2")
    await rack.connect("by-hand", machine=rack.machines["m1"])
    async with rack.database.transaction() as transaction:
        await machines.delete(transaction, name="m2")
    await rack.agent_returns()
    await rack.play()
    assert [(await rack.latest(name)).reason for name in rack.machines] == ["in-use", "machine-removed"]
    assert await nothing_is_left(rack)


async def test_a_failed_machine_is_in_use_again_once_its_node_has_come_back(deployed):
    deployed.fails["deploy.image"] = "write-failed"
    await deployed.do("deploy", "m1", interrupt=True)
    [machine] = await machines.summaries(deployed.database, names=["m1"])
    assert (machine.state, await occupants.in_use(deployed.database, [machine])) == ("failed", {})
    await deployed.restart(deployed.machines["m1"])
    await deployed.play()
    await deployed.disconnect("m1")
    with pytest.raises(Refused, match="m1: it is a node"):
        await deployed.begin("deploy", "m1")


async def test_an_instance_that_is_placed_while_the_files_are_fetched_keeps_its_host(deployed):
    deployed.stalls.add("boot.prepareRamdisk")
    await deployed.do("deploy", "m1", interrupt=True)
    await deployed.database.query(
        "INSERT INTO allocations (allocation_id, node_id, vcpus, memory_bytes, disk_bytes) VALUES ('x', 'm1', 1, 1, 1)"
    )
    deployed.stalls.clear()
    await deployed.play()
    assert (await deployed.outcome(), deployed.machines["m1"].story) == (("deployed", "has-instances"), [])


async def test_a_ramdisk_that_joined_before_the_workflow_is_not_its_own_whatever_it_says(rack):
    machine = rack.machines["m1"]
    machine.on = False
    await rack.do("deploy", "m1")
    await rack.database.query(
        "WITH n AS (UPDATE nodes SET state = 'connected' WHERE node_id = $1) "
        "UPDATE node_sessions SET connected_at = compute_now(), capabilities = $2 WHERE node_id = $1",
        *(machine.ramdisk_id, [f"boot.{(await rack.latest()).workflow_id}"]),
    )
    await rack.control()
    assert await rack.outcome() == ("inspected", "boot")
    assert "deploy.image" not in await rack.open_commands()


async def test_a_node_that_took_the_name_of_a_waiting_machine_is_not_restarted(rack):
    await rack.agent_leaves()
    await rack.do("deploy", "m1", interrupt=True)
    await rack.connect("m1", capabilities=["reboot"])
    await rack.agent_returns()
    await rack.play()
    assert (await rack.outcome(), rack.machines["m1"].story) == (("inspected", "name-taken"), [])


async def test_machines_of_a_forgotten_agent_end(rack):
    rack.machines["m1"].on = False
    rollout_id = await rack.do("deploy", max_concurrency="1", max_failures="2")
    await rack.agent_leaves()
    await node_services.forget(rack.context, node_id=AGENT, forgotten_by="anna")
    await rack.play()
    assert [await rack.outcome(name) for name in rack.machines] == [("inspected", "agent-forgotten")] * 2
    assert await state_of(rack, rollout_id) == "failed"


async def test_an_agent_that_dies_after_the_image_is_written_holds_no_machine_back(rack):
    rack.stalls.add("deploy.image")
    await rack.do("deploy", "m1")
    await rack.agent_leaves()
    rack.stalls.clear()
    await rack.play()
    assert await rack.outcome() == ("deployed", "start")
    await rack.later(minutes=2)
    assert await rack.outcome() == ("deployed", "succeeded")


async def test_a_machine_that_keeps_booting_its_disk_is_given_up_and_left_running(deployed):
    deployed.machines["m1"].network_first = False
    await deployed.do("deploy", "m1", interrupt=True)
    assert (deployed.machines["m1"].story, deployed.machines["m1"].runs) == (["node.reboot"] * 3, "node")
    assert await deployed.outcome() == ("deployed", "ramdisk-not-joined")
    assert "boot order" in (await deployed.latest()).message
    assert await nothing_is_left(deployed)


async def test_a_restored_database_does_not_do_again_what_was_done_since_its_backup(rack):
    rack.machines["m1"].on = False
    rollout_id = await rack.do("deploy", max_concurrency="1", max_failures="2", interrupt=True)
    # The agent's Hello tells of specs that came after the backup.
    await rack.database.query("UPDATE nodes SET observed_generation = spec_generation + 4 WHERE node_id = $1", AGENT)
    await rack.play()
    rack.machines["m1"].on = True
    await resume(rack, rollout_id, retry_failed=True)
    assert [await rack.outcome(name) for name in rack.machines] == [("inspected", "superseded")] * 2
    assert "restored" in (await rack.latest("m2")).message
    assert [machine.story for machine in rack.machines.values()] == [[], []]
    assert await nothing_is_left(rack)


async def test_two_rollouts_share_an_agent(rack):
    for machine in rack.machines.values():
        machine.on = False
        await rack.do("inspect", machine.name)
    await cancel_machine(rack.context, name="m1", asked_by="ben")
    await rack.play()
    assert list(rack.leases) == [rack.machines["m2"].mac]


async def test_a_paused_rollout_ends_with_its_last_machine(rack):
    rack.stalls.add("deploy.image")
    rollout_id = await rack.do("deploy", "m1", user_data=b"#cloud-config\n")
    await services.pause(rack.context, rollout_id=rollout_id, asked_by="ben")
    rack.stalls.clear()
    await rack.play()
    assert await state_of(rack, rollout_id) == "succeeded"
    assert await nothing_is_left(rack)


@pytest.mark.parametrize("paused", [False, True])
async def test_approvers_are_not_asked_for_a_rollout_without_machines(rack, paused):
    await rack.database.query(
        "INSERT INTO approver_sets (epoch, approver_keys, threshold, tiers, unbatched_per_hour, state, proposed_by) "
        "VALUES (1, $1, 1, '{1,2}', 0, 'current', 'anna')",
        [bytes(91)],
    )
    rollout_id = await rack.do("deploy", "m1")
    if paused:
        await services.pause(rack.context, rollout_id=rollout_id, asked_by="ben")
        await rack.play()
        assert await state_of(rack, rollout_id) == "paused"
    await cancel_machine(rack.context, name="m1", asked_by="ben")
    await rack.play()
    assert await state_of(rack, rollout_id) == "failed"
    assert (await approvers.batch(rack.database, batch_id=rollout_id)).state == approvers.REFUSED


async def test_a_plan_warns_of_wiping_the_system_and_refuses_broken_user_data(deployed):
    async def warning(action, disk, **asked):
        request = MachineRequest(action=action, names=["m1"], disks=[disk], interrupt=True, **asked)
        async with deployed.database.transaction() as transaction:
            return (await planning.plan(deployed.context, transaction, request))[0].warning

    assert "demo was deployed onto small-1" in await warning(Action.WIPE, "small-1")
    assert await warning(Action.WIPE, "large-1") == await warning(Action.DEPLOY, "small-1", image="demo") == ""
    with pytest.raises(Refused, match="nothing closes"):
        await warning(Action.DEPLOY, "small-1", image="demo", user_data=b"#cloud-config\nruncmd: [")


async def test_a_tunnel_to_a_machine_in_its_ramdisk_names_the_ramdisk(deployed):
    tunnels, ramdisk_id = TunnelService(deployed.context, relay=None), deployed.machines["m1"].ramdisk_id
    await deployed.database.query("UPDATE nodes SET state = 'connected'")  # the ramdisk's session has not timed out
    await tunnels.check_node("m1")
    await deployed.disconnect(ramdisk_id)
    await deployed.do("inspect", "m1", interrupt=True, stay=True)
    with pytest.raises(Refused, match=f"m1 is in its ramdisk: use {ramdisk_id}"):
        await tunnels.check_node("m1")


async def test_the_doctor_counts_neither_planned_restarts_nor_forgotten_nodes(deployed):
    async def unsettled():
        found = await doctor.flapping(deployed.database, within_ms=600_000, ends_min=1, event_type="lost")
        return [node.node_id for node in found]

    await deployed.database.query(
        "INSERT INTO outbox (id, type, node_id, payload) VALUES ('1', 'lost', 'm1', '{}'), ('2', 'lost', 'gone', '{}')"
    )
    assert await unsettled() == []
    await deployed.database.query("UPDATE workflows SET ended_at = ended_at - interval '2 minutes'")
    assert await unsettled() == ["m1"]
