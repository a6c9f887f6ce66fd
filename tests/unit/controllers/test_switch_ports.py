"""The switch port of a rented machine, through every way in which a workflow can end."""

import pytest

from bettercompute.api.auth import Principal, Role
from bettercompute.errors import Refused
from bettercompute.metal import port_steps
from bettercompute.metal.port_requests import Header, PortRequest
from bettercompute.services import rollouts
from bettercompute.services.machines import bmc_commands, planning, port_profiles, registry
from bettercompute.services.machines.requests import Action, MachineRequest, WipeLevel
from bettercompute.services.workflow_types.machine_steps import cancel_machine
from bettercompute.store import approvers, commands
from bettercompute.store.port_profiles import PortProfile
from tests.unit.controllers.made_up_rack import MadeUpRack

URL = "https://switch.test/${name}"
RENTING = ["port to boot", "bmc.power", "deploy.image", "boot.cleanUp", "boot.kexec", "bmc.status"]
RENTING += ["port to a-7", "bmc.power"]
MOVED = (200, "moved")


@pytest.fixture
async def rack(database, tmp_path, monkeypatch):
    """One inspected machine with a BMC and a port profile."""
    monkeypatch.setattr(port_steps, "_PAUSE_MS", 0)
    rack = await MadeUpRack.build(database, tmp_path, count=1)
    await rack.assume_inspected()
    await rack.give_bmcs()
    await add_profile(rack)
    await database.query("""UPDATE machines SET port_profile = 'leaf', variables = '{"vlan": "7"}'""")
    return rack


@pytest.fixture
async def rented(rack):
    await rack.do("deploy", "m1", tenant="a")
    return rack


async def add_profile(rack, **to_tenant):
    to_tenant = {"url": URL, "body": "${tenant}-${VLAN}", "expect": "moved"} | to_tenant
    profile = PortProfile(
        name="leaf", to_boot=[PortRequest(url=URL, body="boot")], to_tenant=[PortRequest(**to_tenant)]
    )
    async with rack.database.transaction() as transaction:
        caller = Principal(name="anna", role=Role.ADMIN)
        await port_profiles.add(rack.context, transaction, profile, caller=caller, replacing=True)


async def found(rack):
    machine = rack.machines["m1"]
    assert not machine.met_boot_network
    assert await rack.open_commands() == []
    return *await rack.outcome(), machine.network, "on" if machine.on else "off"


async def with_approvers(rack, action, **asked):
    await rack.database.query(
        "INSERT INTO approver_sets (epoch, approver_keys, threshold, tiers, unbatched_per_hour, state, proposed_by) "
        "VALUES (1, $1, 1, '{1,2}', 0, 'current', 'anna') ON CONFLICT DO NOTHING",
        [bytes(91)],
    )
    rollout_id = await rack.do(action, "m1", **asked)
    assert rack.machines["m1"].story == []
    async with rack.database.transaction() as transaction:
        await approvers.decide_batch(transaction, batch_id=rollout_id, state=approvers.APPROVED, decided_by="ben")
    await rack.play()
    return rollout_id


async def test_a_tenants_system_runs_only_in_its_own_network(rented):
    machine = rented.machines["m1"]
    assert (machine.story, await found(rented)) == (RENTING, ("deployed", "succeeded", "a-7", "on"))
    await rented.do("deploy", "m1", tenant="a", with_bcd=True, interrupt=True)
    assert (machine.story, machine.runs) == (["bmc.power", *RENTING], "node")
    assert await found(rented) == ("deployed", "succeeded", "a-7", "on")
    await rented.do("wipe", "m1", wipe_level=WipeLevel.SIGNATURES, interrupt=True)
    assert await found(rented) == ("wiped", "succeeded", "a-7", "off")
    await rented.do("wipe", "m1", wipe_level=WipeLevel.CLEAR, interrupt=True)
    assert await found(rented) == ("wiped", "succeeded", "boot", "off")
    await rented.do("deploy", "m1")
    assert not [kind for kind in machine.story if kind.startswith("port")]


@pytest.mark.parametrize("power", ["on", "off"])
async def test_an_inspection_leaves_port_and_power_as_they_were(rented, power):
    rented.machines["m1"].on = power == "on"
    await rented.do("inspect", "m1", interrupt=True)
    assert await found(rented) == ("deployed", "succeeded", "a-7", power)


async def test_a_rescue_keeps_the_port_until_the_next_inspection(rented):
    await rented.do("inspect", "m1", interrupt=True, stay=True)
    assert await found(rented) == ("deployed", "succeeded", "boot", "on")
    assert "stays in the boot network" in (await rented.latest()).message
    with pytest.raises(Refused, match="where the system of a would start"):
        await cycle(rented)
    await rented.do("inspect", "m1", interrupt=True)
    assert await found(rented) == ("deployed", "succeeded", "a-7", "on")
    await cycle(rented)


async def cycle(rack):
    async with rack.database.transaction() as transaction:
        asked = {"action": "cycle", "accept_certificate": False, "interrupt": False, "asked_by": "anna"}
        await bmc_commands.power(rack.context, transaction, "m1", **asked)


async def test_a_plan_says_whose_network_a_new_tenant_would_share(rack):
    request = MachineRequest(action=Action.DEPLOY, names=["m1"], image="demo", disks=["smallest"], tenant="b")

    async def warning():
        async with rack.database.transaction() as transaction:
            [planned] = await planning.plan(rack.context, transaction, request)
        return planned.warning

    assert await warning() == "its port gets vlan=7"
    await rack.database.query(
        "INSERT INTO machines (name, mac_address, ramdisk_id, site, created_by, tenant, port_profile, variables) "
        "SELECT 'm2', '52:54:00:00:00:99', 'm-2', site, 'anna', 'a', port_profile, variables FROM machines"
    )
    assert await warning() == "its port gets vlan=7, and so may share a network with a"


@pytest.mark.parametrize(
    ("answers", "says"),
    [
        ([(401, "who are you")], "status 401: who are you"),
        ([(302, "")], "status 302"),
        ([(200, '{"error": "invalid command"}')], 'lacks \'moved\': {"error": "invalid command'),
        ([(503, "")] * 3, "status 503"),
    ],
)
async def test_a_machine_whose_port_stays_behind_is_not_handed_over(rack, answers, says):
    rack.switch_answers = [MOVED, *answers]
    await rack.do("deploy", "m1", tenant="a")
    assert await found(rack) == ("failed", "switch-failed", "boot", "off")
    message = (await rack.latest()).message
    assert ("not handed over" in message, says in message) == (True, True), message
    await rack.do("deploy", "m1", tenant="a", interrupt=True)
    assert await found(rack) == ("deployed", "succeeded", "a-7", "on")


async def test_a_busy_switch_is_asked_again_and_one_that_refuses_stops_all_before_the_power_is_cut(rack):
    rack.switch_answers = [(403, "")]
    await rack.do("deploy", "m1", tenant="a")
    assert (rack.machines["m1"].story, await rack.outcome()) == (["port to boot"], ("inspected", "switch-failed"))
    rack.switch_answers, rack.fails["site.httpProxy"] = [(409, "locked"), MOVED, (500, ""), (429, "")], "request-failed"
    await rack.do("deploy", "m1", tenant="a")
    assert await found(rack) == ("deployed", "succeeded", "a-7", "on")


@pytest.mark.parametrize(
    ("kind", "reason", "state"), [("bmc.power", "bmc-auth", "deployed"), ("disk.wipe", "erase-failed", "failed")]
)
async def test_a_take_back_that_fails_leaves_the_port_to_the_tenant(rented, kind, reason, state):
    rented.fails[kind] = reason
    await rented.do("wipe", "m1", wipe_level=WipeLevel.CLEAR, interrupt=True)
    assert await found(rented) == (state, reason, "a-7", "on" if kind == "bmc.power" else "off")


@pytest.mark.parametrize("signed", [False, True])
@pytest.mark.parametrize("whole", [False, True])
async def test_a_cancelled_take_back_returns_the_machine(rented, whole, signed):
    rented.stalls.add("inventory")
    rented.machines["m1"].root = "/dev/other"  # so that the last inventory does not do
    asked = {"wipe_level": WipeLevel.CLEAR, "interrupt": True}
    rollout_id = await (with_approvers(rented, "wipe", **asked) if signed else rented.do("wipe", "m1", **asked))
    assert rented.machines["m1"].network == "boot"
    if whole:
        await rollouts.cancel(rented.context, rollout_id=rollout_id, asked_by="ben")
    else:
        await cancel_machine(rented.context, name="m1", asked_by="ben")
    await rented.play()
    assert await found(rented) == ("deployed", "cancelled", "a-7", "on")


async def test_one_approval_covers_the_port_too(rack):
    await with_approvers(rack, "deploy", tenant="a")
    assert (rack.machines["m1"].story, await found(rack)) == (RENTING, ("deployed", "succeeded", "a-7", "on"))
    await with_approvers(rack, "wipe", wipe_level=WipeLevel.CLEAR, interrupt=True)
    assert await found(rack) == ("wiped", "succeeded", "boot", "off")


async def test_an_agent_that_leaves_at_the_last_moment_leaves_the_machine_off(rack):
    rack.stalls.add("bmc.status")
    await rack.do("deploy", "m1", tenant="a")
    await rack.agent_leaves()
    await rack.play()
    for _ in ("its BMC", "the switch"):
        await rack.later(31)
    assert (await rack.outcome(), rack.machines["m1"].on) == (("failed", "no-answer"), False)
    assert "may be in the boot network" in (await rack.latest()).message


async def test_what_cannot_work_is_refused_before_anything_moves(rack):
    for variables, says in (("{}", "needs a value for vlan"), ('{"vlan": "7\\", \\"reload"}', "needs vlan in letters")):
        await rack.database.query("UPDATE machines SET variables = $1::text::jsonb", variables)
        with pytest.raises(Refused, match=f"missing-variable: m1: the port profile leaf {says}"):
            await rack.begin("deploy", "m1", tenant="a")
    for bad, says in (
        ({"url": "https://admin:pw@switch.test/"}, "without a login"),
        ({"body": "${ vlan }"}, "begins no variable"),
        ({"headers": [Header(name="Authorization", value="Basic eDp5")]}, "viewers could read"),
        ({"headers": [Header(name="Authorization", value_ref="secret://${name}")]}, "take no variables"),
        ({"headers": [Header(name="Authorization", value_ref="secret://login")]}, "login"),
    ):
        with pytest.raises(Refused, match=says):
            await add_profile(rack, **bad)
    with pytest.raises(Refused, match="machines such as m1 have"):
        await port_profiles.remove(rack.context, "leaf", removed_by="anna")
    async with rack.database.transaction() as transaction:
        with pytest.raises(Refused, match="there is no port profile 'spine'"):
            await port_profiles.check_known(transaction, [registry.Entry(name="m1", port_profile="spine")])


def test_a_value_stays_in_its_part_of_a_request():
    request = PortRequest(url="https://${switch}/if=${port}?a=${Port}", body='{"port": "${port}"}')
    filled = request.filled({"switch": "x@y/z:8443", "port": "Ethernet1/1"})
    assert filled.url == "https://x%40y%2Fz:8443/if=Ethernet1%2F1?a=Ethernet1%2F1"
    assert filled.body == '{"port": "Ethernet1/1"}'


async def test_the_list_of_runs_names_a_machines_steps_and_can_leave_them_out(rented):
    runs = await commands.newest_batches(rented.database, page_size=100)
    assert {(run.is_step, run.purpose) for run in runs} == {
        (True, "deploy of machine m1"),
        (True, "deploy of machines"),
    }
    assert await commands.newest_batches(rented.database, page_size=100, with_steps=False) == []
