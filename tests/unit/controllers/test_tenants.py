"""Workflows on machines with a BMC, and a tenant's stay, over a real database."""

import json
from importlib import resources

import pytest

from bettercompute.errors import Refused
from bettercompute.services import rollouts as rollout_requests
from bettercompute.services import termination
from bettercompute.services.customers import accounts
from bettercompute.services.instances.rights import Asker
from bettercompute.services.machines import planning, registry
from bettercompute.services.machines.requests import Action, MachineRequest, WipeLevel
from bettercompute.store import approvers, erasures, machine_workflows, machines, nodes, rollouts, tokens
from tests.unit.controllers.tenant_rack import DEPLOYMENT, rack, stored, written_off

__all__ = ["rack"]  # fixtures
CLEARED_FIRST = ["bmc.power", "disk.wipe", "deploy.image", "boot.cleanUp", "boot.kexec"]


async def warning(rack, action, **asked):
    request = MachineRequest(action=action, names=["m1"], interrupt=True, **asked)
    async with rack.database.transaction() as transaction:
        return (await planning.plan(rack.context, transaction, request))[0].warning


async def test_an_inspection_leaves_the_power_as_it_was_and_a_failure_leaves_no_override(rack):
    machine = rack.machines["m1"]
    await rack.do("inspect")
    assert machine.story == ["bmc.power", "boot.cleanUp", "boot.kexec", "bmc.status"]
    row = await stored(rack)
    assert (machine.on, row.power, row.bmc_certificate_sha256) == (False, "off", bytes(32))
    machine.on, machine.disks[1] = True, "replaced"
    await rack.do("deploy")
    assert (await rack.outcome(), machine.story) == (("inspected", "hardware-changed"), ["bmc.power", "boot.cleanUp"])
    await rack.do("inspect")
    assert (await rack.outcome(), machine.on) == (("inspected", "succeeded"), True)
    rack.fails["bmc.power"] = "bmc-auth"
    await rack.do("inspect")
    assert (await rack.outcome(), machine.story, await rack.open_commands()) == (("inspected", "bmc-auth"), [], [])


@pytest.mark.parametrize("pays", [False, True])
async def test_terminating_an_account_wipes_its_machine_unless_it_returns_first(rack, pays):
    await rack.do("deploy", "m1", tenant="a")
    async with rack.database.transaction() as transaction:
        await accounts.add(rack.context, transaction, "a", plans=[], limits={}, asked_by="admin")
        for _ in range(2):
            await termination.request(Asker(context=rack.context, name="admin"), transaction, "a", keep_backups_days=7)
        if pays:
            await termination.cancel(rack.context, transaction, "a", asked_by="admin")
    await rack.play()
    assert (await stored(rack)).tenant == ("a" if pays else "")
    assert len(await rack.database.query("SELECT FROM intervals WHERE until IS NULL")) == pays


async def terminate(rack):
    async with rack.database.transaction() as transaction:
        await accounts.add(rack.context, transaction, "a", plans=[], limits={}, asked_by="admin")
        await termination.request(Asker(context=rack.context, name="admin"), transaction, "a", keep_backups_days=7)
    await rack.play()


async def test_terminating_again_repeats_a_wipe_that_has_failed(rack):
    await rack.do("deploy", "m1", tenant="a")
    rack.fails["disk.wipe"] = "erase-failed"
    for tenant in ("a", ""):
        await terminate(rack)
        assert (await stored(rack)).tenant == tenant


async def retry(rack, rollout_id):
    await rollout_requests.resume(rack.context, rollout_id=rollout_id, asked_by="anna", admin=True, retry_failed=True)
    await rack.play()


async def fail_termination(rack):
    """Return the rollout of a termination's wipe that has failed before it wrote anything."""
    await rack.do("deploy", "m1", tenant="a")
    rack.fails["bmc.power"] = "bmc-auth"
    await terminate(rack)
    assert await rack.outcome() == ("deployed", "bmc-auth")
    return (await rack.latest()).rollout_id


async def reopen(rack, *, cancels=True):
    async with rack.database.transaction() as transaction:
        await accounts.resume(rack.context, transaction, "a", why="", asked_by="admin")
        if cancels:
            await termination.cancel(rack.context, transaction, "a", asked_by="admin")
        for workflow in (await termination.find_unfinished(transaction, ["a"])).values():
            await termination.take_step(rack.context, transaction, workflow)
    await rack.play()


async def test_a_failed_wipe_can_be_retried_while_the_account_is_terminated(rack):
    await retry(rack, await fail_termination(rack))
    assert (await stored(rack)).tenant == ""


@pytest.mark.parametrize("by_older_release", [False, True])
async def test_a_failed_wipe_cannot_be_retried_once_the_account_is_reopened(rack, by_older_release):
    wipe_id = await fail_termination(rack)
    await reopen(rack, cancels=not by_older_release)
    with pytest.raises(Refused, match="it is cancelled"):
        await retry(rack, wipe_id)
    assert (await rollout_requests.find(rack.database, wipe_id)).ended_at_ms
    assert await rack.outcome() == ("deployed", "bmc-auth")


async def test_a_failed_wipe_that_a_repeated_termination_has_not_replaced_cannot_be_retried(rack):
    await rack.do("deploy", "m1", tenant="a")
    rack.fails["disk.wipe"] = "erase-failed"
    await terminate(rack)
    wipe_id = (await rack.latest()).rollout_id
    await rack.begin("inspect", "m1", interrupt=True)  # the next termination leaves out a busy machine
    await terminate(rack)
    await reopen(rack)
    with pytest.raises(Refused, match="it is cancelled"):
        await retry(rack, wipe_id)


@pytest.mark.parametrize("action", ["wipe", "deploy"])
async def test_a_retry_leaves_a_machine_alone_that_has_gone_to_another_tenant(rack, action):
    await rack.do("deploy", "m1", tenant="a")
    rack.fails["bmc.power"] = "bmc-auth"
    asked = {"wipe": {"wipe_level": WipeLevel.CLEAR}, "deploy": {"tenant": "a"}}[action]
    failed_id = await rack.do(action, "m1", interrupt=True, **asked)
    await rack.do("wipe", "m1", interrupt=True, wipe_level=WipeLevel.CLEAR)
    await rack.do("deploy", "m1", tenant="b")
    await retry(rack, failed_id)
    assert (rack.machines["m1"].story, (await stored(rack)).tenant) == (DEPLOYMENT, "b")


async def test_a_termination_wipes_a_machine_whose_deployment_has_failed(rack):
    rack.fails["deploy.image"] = "write-failed"
    await rack.do("deploy", "m1", tenant="a")
    await terminate(rack)
    assert (await stored(rack)).tenant == ""


async def test_a_wipe_that_staff_have_begun_does_not_refuse_a_termination(rack):
    await rack.do("deploy", "m1", tenant="a")
    rack.fails["disk.wipe"] = "erase-failed"
    await terminate(rack)
    await rack.begin("wipe", "m1", interrupt=True, wipe_level=WipeLevel.CLEAR)
    await terminate(rack)
    assert (await stored(rack)).tenant == ""


async def test_only_a_wipe_that_erases_all_disks_frees_a_machine(rack):
    machine = rack.machines["m1"]
    await rack.do("deploy", "m1", tenant="a")
    assert (await rack.outcome(), machine.story) == (("deployed", "succeeded"), DEPLOYMENT)
    assert not rack.payloads["deploy.image"].with_bcd
    assert await tokens.list_page(rack.database, page_size=9) == []
    for part in ({"disks": ["small-1"], "wipe_level": WipeLevel.PURGE}, {"wipe_level": WipeLevel.SIGNATURES}):
        assert "stays rented to a" in await warning(rack, Action.WIPE, **part)
        await rack.do("wipe", "m1", interrupt=True, **part)
        for tenant in ("b", ""):
            with pytest.raises(Refused, match="not-wiped: m1: its disks may hold data of a"):
                await rack.begin("deploy", "m1", tenant=tenant)
    with pytest.raises(Refused, match="in-use: m1: it is rented to a"):
        await rack.begin("wipe", "m1", wipe_level=WipeLevel.CLEAR)
    await rack.do("wipe", "m1", wipe_level=WipeLevel.CLEAR, interrupt=True)
    assert (await rack.outcome(), machine.on, (await stored(rack)).tenant) == (("wiped", "succeeded"), False, "")
    assert [one.tenant for one in await erasures.page(rack.database, machine="m1", before=None, page_size=9)] == [
        *"aaa"
    ]
    await rack.do("deploy", "m1", tenant="b")
    assert (machine.story, (await stored(rack)).tenant) == (DEPLOYMENT, "b")


async def test_a_rental_lasts_from_the_written_system_until_its_wipe_begins(rack):
    async def rentals():
        return [
            tuple(row) for row in await rack.database.query("SELECT owner, until IS NULL FROM intervals ORDER BY since")
        ]

    rack.fails["deploy.image"] = "write-failed"
    await rack.do("deploy", "m1", tenant="a")
    assert ((await stored(rack)).tenant, await rentals()) == ("a", [])
    for _ in range(2):
        await rack.do("deploy", "m1", tenant="a", interrupt=True)
    await rack.do("wipe", "m1", interrupt=True, disks=["large-1"], wipe_level=WipeLevel.CLEAR)
    assert await rentals() == [("a", True)]
    rack.fails["disk.wipe"] = "erase-failed"
    await rack.do("wipe", "m1", interrupt=True, wipe_level=WipeLevel.CLEAR)
    assert ((await stored(rack)).tenant, await rentals()) == ("a", [("a", False)])
    events = await rack.database.query("SELECT type FROM outbox WHERE payload ->> 'owner' = 'a' ORDER BY id")
    assert [row["type"] for row in events] == ["machine.handed-over", "machine.taken-back"]


async def test_a_hidden_disk_keeps_a_machine_rented_until_it_is_erased_or_written_off(rack):
    machine, wipe = rack.machines["m1"], {"wipe_level": WipeLevel.CLEAR, "interrupt": True}
    await rack.do("deploy", "m1", tenant="a")
    for disks in (["small-1", "large-1", "added"], ["small-1"]):
        machine.disks = disks
        await rack.do("inspect", "m1", interrupt=True)
    for asked, says in (
        ({}, r"not-wiped: m1: data of a would stay on added \(3 GiB\), large-1 .*--write-off"),
        ({"write_off": ["added"]}, "would stay on large-1"),
        ({"write_off": ["added", "large-1", "small-1"]}, "wrong-disk: m1: .small-1. is no disk"),
        ({"write_off": ["added", "large-1"], "wipe_level": WipeLevel.SIGNATURES}, "only that takes --write-off"),
    ):
        with pytest.raises(Refused, match=says):
            await rack.begin("wipe", "m1", **wipe | asked)
    machine.disks = ["small-1", "large-1"]
    await rack.do("inspect", "m1", interrupt=True)
    assert "writes off added" in await warning(rack, Action.WIPE, wipe_level=WipeLevel.CLEAR, write_off=["ADDED"])
    await rack.do("wipe", "m1", write_off=["added"], **wipe)
    assert ((await stored(rack)).tenant, await written_off(rack)) == (
        "",
        [("anna", {"tenant": "a", "disks": ["added"]})],
    )

    machine.disks.append("added")
    await rack.do("inspect", "m1")
    with pytest.raises(Refused, match=r"not-wiped: m1: it has added \(3 GiB\) again"):
        await rack.begin("deploy", "m1", tenant="b")
    await rack.do("wipe", "m1", **wipe)
    assert await warning(rack, Action.DEPLOY, image="demo", disks=["smallest"], tenant="b") == ""


async def test_a_dead_machine_goes_with_its_disks_written_off_and_they_reach_no_other_tenant(rack):
    await rack.do("deploy", "m1", tenant="a")
    row = await stored(rack)
    with pytest.raises(Refused, match="not-wiped: m1: data of a would stay on large-1"):
        await registry.remove(rack.context, "m1", asked_by="ben", write_off=["small-1"])
    await registry.remove(rack.context, "m1", asked_by="ben", write_off=["small-1", "large-1"])
    assert await written_off(rack) == [("ben", {"tenant": "a", "disks": ["large-1", "small-1"]})]

    async with rack.database.transaction() as transaction:
        await machines.put(transaction, [row], created_by="ben")
    await rack.assume_inspected()
    with pytest.raises(Refused, match="written off with another customer's data"):
        await rack.begin("deploy", "m1", tenant="b")


async def test_a_disk_with_a_tenants_image_that_went_before_the_upgrade_is_missed(rack):
    gone = json.dumps([{"serial": "gone", "wwn": "", "size_bytes": 1}])
    await rack.database.query("UPDATE machines SET tenant = 'a', image_disks = $1::text::jsonb", gone)
    migration = resources.files("bettercompute.store") / "migrations/0049_tenant_disks.expand.sql"
    await rack.database.query("INSERT" + migration.read_text().partition("INSERT")[2])
    with pytest.raises(Refused, match="data of a would stay on gone"):
        await warning(rack, Action.WIPE, wipe_level=WipeLevel.CLEAR)


async def test_our_data_is_cleared_before_a_tenant_comes_even_at_the_second_try(rack):
    await rack.do("deploy", "m1")
    with pytest.raises(Refused, match="a could read what your system has left on large-1"):
        await rack.do("deploy", "m1", tenant="a", interrupt=True)
    # From here on it has only the disk that gets the image.
    rack.machines["m1"].disks.remove("large-1")
    await rack.do("inspect", "m1", interrupt=True)
    assert "first cleared from small-1" in await warning(rack, Action.DEPLOY, image="demo", tenant="a")
    rack.fails["disk.wipe"] = "erase-failed"
    await rack.do("deploy", "m1", tenant="a", interrupt=True)
    assert (await rack.outcome(), (await stored(rack)).tenant) == (("failed", "erase-failed"), "")
    await rack.do("wipe", "m1", wipe_level=WipeLevel.SIGNATURES, interrupt=True)
    await rack.do("deploy", "m1", tenant="a")
    assert (await rack.outcome(), rack.machines["m1"].story) == (("deployed", "succeeded"), CLEARED_FIRST)
    await rack.do("deploy", "m1", tenant="a", interrupt=True)
    assert rack.machines["m1"].story == DEPLOYMENT


async def test_a_tenants_node_cannot_keep_its_machine_from_being_taken_back(rack):
    await rack.do("deploy", "m1", tenant="a", with_bcd=True)
    [token] = await tokens.list_page(rack.database, page_size=9)
    assert (await rack.outcome(), token.tenant_controlled, token.labels) == (("deployed", "succeeded"), True, {})
    await rack.database.query("UPDATE nodes SET hardware_claims = '{}' WHERE node_id = 'm1'")
    rack.stalls.add("disk.wipe")
    await rack.do("wipe", "m1", wipe_level=WipeLevel.CLEAR, interrupt=True)
    await rack.connect("m1", machine=rack.machines["m1"])  # a copy of it, from elsewhere
    await rack.play()
    rack.stalls = {"boot.kexec"}
    await rack.play()
    assert await rack.database.query("SELECT 1 FROM nodes WHERE node_id = 'm1' AND revoked_at IS NOT NULL")
    rack.stalls.clear()
    await rack.disconnect("m1")  # as the gateway does with a revoked node
    await rack.play()
    assert (await rack.outcome(), await nodes.get(rack.database, node_id="m1")) == (("wiped", "succeeded"), None)


async def test_approvers_sign_the_cycle_with_the_rest_and_the_old_node_is_forgotten(rack):
    rack.machines["m1"].disks.remove("large-1")
    await rack.assume_inspected()
    await rack.do("deploy", "m1")
    await rack.database.query(
        "INSERT INTO approver_sets (epoch, approver_keys, threshold, tiers, unbatched_per_hour, state, proposed_by) "
        "VALUES (1, $1, 1, '{2}', 0, 'current', 'anna')",
        [bytes(91)],
    )
    rollout_id = await rack.do("deploy", "m1", tenant="a", interrupt=True)
    assert (sorted(await rack.open_commands()), rack.leases) == (["bmc.power", "deploy.image", "disk.wipe"], {})
    async with rack.database.transaction() as transaction:
        await approvers.decide_batch(transaction, batch_id=rollout_id, state=approvers.APPROVED, decided_by="ben")
    await rack.play()
    assert (await rack.outcome(), rack.machines["m1"].story) == (("deployed", "succeeded"), CLEARED_FIRST)
    assert await nodes.get(rack.database, node_id="m1") is None


async def test_secure_boot_needs_a_ramdisk_with_signed_loaders_before_the_power_is_cut(rack):
    await rack.database.query("UPDATE machines SET secure_boot = true, tagged_vlan = 70")
    await rack.do("inspect")
    assert (await rack.outcome(), rack.machines["m1"].story) == (("inspected", "no-signed-loaders"), [])
    rack.signed_loaders = True
    rack.stalls.add("bmc.power")
    await rack.do("inspect")
    assert "bcd.vlan=70" in rack.leases[rack.machines["m1"].mac].grub_script


async def test_a_tenant_needs_a_name_and_a_bmc(rack):
    await rack.database.query("UPDATE machines SET bmc_user = ''")
    for asked, says in (
        ({"tenant": "a"}, "no-bmc: m1"),
        ({"tenant": "a b"}, "cannot name a customer"),
        ({"with_bcd": True}, "needs --owner"),
    ):
        with pytest.raises(Refused, match=says):
            await rack.begin("deploy", "m1", **asked)


async def test_a_plan_for_a_tenant_is_void_after_a_newer_inspection(rack):
    await rack.database.query("UPDATE machines SET inspected_at = inspected_at + interval '1 day'")
    await rack.do("deploy", "m1", tenant="a")
    assert ((await rack.outcome())[1], (await stored(rack)).tenant) == ("hardware-changed", "")


@pytest.mark.parametrize("level", [None, WipeLevel.CLEAR])
async def test_a_deployment_says_whether_it_wipes(rack, level):
    await rack.do("deploy", "m1", tenant="a", wipe_level=level)
    latest = (await machine_workflows.latest(rack.database, names=["m1"]))["m1"]
    [node] = await rollouts.nodes(rack.database, rollout_id=latest.rollout_id, page_size=9)
    assert latest.wipes == node.wipes == bool(level)


async def test_a_bmc_that_has_switched_the_machine_on_for_its_ramdisk_is_known_by_its_guid(rack):
    machine = rack.machines["m1"]
    machine.bmc_guid = "12" * 16
    for is_on, known in ((True, ""), (False, machine.bmc_guid)):
        machine.on = is_on
        await rack.do("inspect", "m1", interrupt=True)
        assert (await stored(rack)).bmc_guid == known
    await rack.do("inspect", "m1", interrupt=True)
    assert rack.payloads["bmc.power"].bmc.guid == machine.bmc_guid


async def test_a_plain_refusal_of_the_bmc_costs_no_second_power_cut(rack):
    rack.fails["bmc.power"] = "bmc-refused"
    await rack.do("inspect", "m1", interrupt=True)
    assert (await rack.outcome())[1] == "bmc-refused"
