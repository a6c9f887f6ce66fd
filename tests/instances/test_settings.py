"""An instance's plain settings, its shutdown, and its machine, from the request to a real daemon and back."""

import re

import pytest

from bettercompute.client import AsyncClient
from bettercompute.console.app import WEB
from bettercompute.models.instances import InstanceShape, SettingsRequest
from bettercompute.protocol import capabilities
from bettercompute.vms.guest import hardware
from bettercompute.vms.settings import SETTINGS
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture
from tests.instances.hosting_site import KEY, until
from tests.instances.moving_site import moving as moving  # noqa: PLC0414 - a fixture
from tests.instances.moving_site import store as store  # noqa: PLC0414 - a fixture

NEW = {"cpu_percent": 50, "connections": 2_000, "shutdown_timeout_ms": 1_800_000}
FORCE = {"force": True}


def guest(moving, instance):
    return moving.hosts[instance["node_id"]].guests[instance["allocation_id"]]


def uuid_of(moving, instance):
    return hardware.machine_uuid(guest(moving, instance).plan.entry)


async def make_old(moving, node_id):
    """Let a host claim only what the daemon of 0.2.0 did."""
    newer = {
        capabilities.INSTANCE_CPU_LIMIT,
        capabilities.INSTANCE_CONNECTION_LIMIT,
        capabilities.INSTANCE_SHUTDOWN,
    }
    await moving.cut_off(node_id)
    moving.hosts[node_id].claims = [name for name in moving.hosts[node_id].claims if name not in newer]
    moving.site.nodes[node_id].start()
    await moving.host_is(node_id, "")


async def customer_token(moving, owner):
    request = {"name": owner, "role": "operator", "owner": owner}
    return (await moving.ask("POST", "api-tokens", request))["token"]


async def said(moving, line):
    """Run a command, and return what it prints beside its result."""
    code, _, notes = await moving.site.run(*line.split())
    return code, " ".join(notes.split())


def test_the_api_and_the_console_have_every_setting_of_the_table():
    assert SETTINGS.keys() <= SettingsRequest.model_fields.keys() & InstanceShape.model_fields.keys()
    in_console = re.findall(r'(\w+): \{\s+option: "(.+)"', (WEB / "instance_request.js").read_text())
    assert dict(in_console) == {name: row.option for name, row in SETTINGS.items() if row.number}


async def test_settings_reach_only_a_host_that_knows_them_and_no_customer_lifts_them(moving):
    await moving.add_hosts("h1", "old")
    await make_old(moving, "old")
    web = await moving.create("web", owner="acme", **NEW)
    entry = guest(moving, web).plan.entry
    assert (entry.limits.cpu_percent, entry.limits.connections, entry.shutdown_timeout_ms) == tuple(NEW.values())
    assert (web["node_id"], {name: web[name] for name in NEW}) == ("h1", NEW)
    assert "upgrade the bcd" in await moving.refused("POST", "instances/web/move", {})

    plain, token = await moving.create("plain", node_id="old"), await customer_token(moving, "acme")
    for name, value in NEW.items():
        lacking = SETTINGS[name].capability
        there = {"name": "more", "image": "demo", "node_id": "old", name: value}
        assert lacking in await moving.refused("POST", "instances", there)
        assert lacking in await moving.refused("PATCH", "instances/plain", {name: value})
        assert (await moving.send("PATCH", "instances/web", {name: 0}, token=token)).status_code == 403
        for wrong in (-1, 1, SETTINGS[name].number.most + 1):
            assert f"{SETTINGS[name].option} cannot be" in await moving.refused("PATCH", "instances/web", {name: wrong})
    assert "upgrade the bcd of old" in await moving.refused("POST", "instances/plain/stop", FORCE)
    assert (await moving.get(plain))["state"] == "running"

    await moving.do(web, "set", "running", {"cpu_percent": 0})
    limits = guest(moving, web).plan.entry.limits
    assert (limits.cpu_percent, limits.connections) == (0, 2_000)
    assert moving.hosts["h1"].starts[web["allocation_id"]] == 1

    # An old daemon shows the UUID of the allocation, and the guest must keep that when the daemon is upgraded.
    await moving.do(web, "set", "running", dict.fromkeys(NEW, 0))
    await moving.move(web)
    assert guest(moving, await moving.ends(web, "succeeded")).plan.entry.machine_uuid == ""


@pytest.mark.long
async def test_a_deaf_guest_is_cut_off_by_force_or_after_its_time_and_that_is_said(moving):
    await moving.add_hosts("h1", "h2")
    web = await moving.create("web", node_id="h1", owner="acme", shutdown_timeout_ms=1_800_000)
    host, key, token = moving.hosts["h1"], web["allocation_id"], await customer_token(moving, "acme")
    host.deaf.add(key)

    await moving.ask("POST", "instances/web/restart", FORCE, token=token)
    assert ((await moving.becomes(web, "running"))["reason"], host.starts[key]) == ("", 2)
    assert (await moving.ask("GET", "audit", action="instance.restart"))["items"][0]["details"]["force"]

    # Force ends a shutdown that a move waits for, and the move goes on.
    moving.block("h1", "stop")
    await moving.move(web)
    await moving.reaches("h1", "stop")
    moving.release("h1", "stop")
    await moving.ask("POST", "instances/web/stop", FORCE)
    web = await moving.ends(web, "succeeded", "stopped")
    assert (await moving.ask("POST", "instances/web/stop", FORCE))["state"] == "stopped"

    await moving.do(web, "set", "stopped", {"shutdown_timeout_ms": 1_000})
    await moving.do(web, "start", "running")
    moving.hosts["h2"].deaf.add(web["allocation_id"])
    await moving.do(web, "restart", "running")
    seen = await moving.ask("GET", "instances/web", token=token)
    assert (seen["reason"], "support can give it more time" in seen["message"]) == ("power-cut", True)
    await moving.move(web)
    assert "its power was cut" in (await moving.ends(web, "succeeded"))["workflow"]["message"]


@pytest.mark.long
async def test_commands_and_the_client_force_a_stop_and_tell_of_a_power_cut(moving):
    await moving.add_hosts("h1", "h2")
    web = await moving.create("web", node_id="h1")
    moving.hosts["h1"].deaf.add(web["allocation_id"])
    async with AsyncClient(moving.site.plane.api_url, token=moving.site.plane.operator_token) as cloud:
        assert (await cloud.instances.update("web", shutdown_timeout="30m")).shutdown_timeout_ms == 1_800_000
        assert (await cloud.instances.restart("web", force=True, wait="30s")).reason == ""
    code, notes = await said(moving, "instances restart web --wait 1s")
    assert (code, "may take 30m" in notes) == (1, True)
    assert await said(moving, "instances restart web --force --wait 30s") == (0, "")

    await said(moving, "instances set web --shutdown-timeout 1s --cpu-limit 150% --connections 500")
    assert [(await moving.get(web))[name] for name in NEW] == [150, 500, 1_000]
    for line in ("instances restart web", "capacity drain h1", "instances move web"):
        web = await moving.becomes(web, "running")
        moving.hosts[web["node_id"]].deaf.add(web["allocation_id"])
        await moving.enable("h1")
        code, notes = await said(moving, f"{line} --wait 30s")
        assert (code, "within 1 s, so its power was cut" in notes) == (0, True), line


@pytest.mark.parametrize(
    ("verb", "body", "state"),
    [("stop", None, "stopped"), ("set", {"suspended": True}, "stopped"), ("delete", None, "deleted")],
    ids=["stop", "suspend", "delete"],
)
async def test_a_guest_that_waits_for_space_is_left_alone_and_takes_requests(moving, verb, body, state):
    await moving.add_hosts("h1")
    web = await moving.create("web")
    host = moving.hosts["h1"]
    host.stall(web["allocation_id"])
    paused = await moving.becomes(web, "failed")
    assert (paused["reason"], "disk is full" in paused["message"]) == ("disk-full", True)

    assert (await moving.ask("POST", "instances/web/start"))["changed_at"] == paused["changed_at"]
    assert "needs no recovery" in await moving.refused("POST", "instances/web/repair", {})
    await moving.do(web, "set", "failed", {"allow": ["tcp/80"]})
    assert host.rules[web["allocation_id"]].network_policy.ingress
    await moving.do(web, verb, state, body)
    assert host.starts[web["allocation_id"]] == 1


async def test_a_move_keeps_what_the_guest_has_written_before_it_met_a_full_disk(moving):
    await moving.add_hosts("h1", "h2")
    web = await moving.create("web", node_id="h1")
    moving.held_at = "starting"
    await moving.move(web)
    await moving.in_phase(web, "starting")
    there = await moving.becomes(web, "running")
    moving.hosts["h2"].stall(there["allocation_id"])
    await moving.becomes(web, "failed")
    moving.held_at = None
    assert (await moving.ends(web, "succeeded", "failed"))["node_id"] == "h2"


@pytest.mark.long
async def test_a_machine_and_the_origin_of_its_disk_outlast_a_move_and_a_repair_but_a_clone_is_another(moving):
    await moving.add_hosts("h1", "h2")
    moving.hosts["h1"].machine_type, moving.hosts["h2"].machine_type = "pc-q35-7.2", "pc-q35-10.0"
    web = await moving.create("web", node_id="h1")
    machine = (hardware.first_uuid(web["allocation_id"]), "pc-q35-7.2")

    async def is_learnt():
        return (await moving.section("h1"))["web"].machine_type

    await until(is_learnt)
    await moving.move(web)
    web = await moving.ends(web, "succeeded")
    assert (uuid_of(moving, web), guest(moving, web).machine_type) == machine

    await moving.ask("POST", "instances/web/backup", {"name": "first"})
    await moving.ends(web, "succeeded")
    clone = await moving.create("clone", image="first", node_id="h1")
    assert uuid_of(moving, clone) != machine[0]
    await moving.ask("POST", "instances/clone/backup", {"name": "second"})
    await moving.ends(clone, "succeeded")
    await moving.do(clone, "rebuild", "running", {"image": "second"})

    await moving.cut_off("h2")
    moving.hosts["h2"].reboot()
    moving.hosts["h1"].machine_type = "pc-q35-10.0"
    await moving.ask("POST", "instances/web/repair", {"host_is_off": True})
    web = await moving.becomes(web, "running")
    assert (web["node_id"], uuid_of(moving, web), guest(moving, web).machine_type) == ("h1", *machine)

    async def left_behind():
        return (await moving.section("h2")).get("web-old")

    assert hardware.machine_uuid(await until(left_behind)) != machine[0]

    await moving.add_image("other")
    for name in ("web", "clone"):
        assert "equal ids" in await moving.refused("POST", f"instances/{name}/rescue", {"image": "demo"})
    await moving.do(clone, "rebuild", "running", {"image": "other"})
    await moving.do(clone, "rescue", "running", {"image": "demo"})


async def test_a_restore_refuses_a_key_that_would_not_reach_the_guest(moving):
    await moving.add_hosts("h1")
    web = await moving.create("web")
    await moving.ask("POST", "instances/web/backup", {"name": "saved"})
    await moving.ends(web, "succeeded")
    for new in ({"ssh_keys": [KEY]}, {"user_data": "IyEvYmluL3No"}):
        assert "installs no key" in await moving.refused("POST", "instances/web/rebuild", {"image": "saved", **new})
    await moving.do(web, "rebuild", "running", {"image": "saved"})
    assert "installs no key" in await moving.refused("POST", "instances/web/rebuild", {"ssh_keys": [KEY]})
    await moving.do(await moving.create("other"), "rebuild", "running", {"image": "saved", "ssh_keys": [KEY]})


async def test_an_instance_of_0_2_0_keeps_its_smaller_overhead_until_it_grows(moving):
    await moving.add_hosts("h1")
    await moving.create("web", vcpus=12, memory_bytes=1 << 30)
    await moving.database.query("UPDATE allocations SET memory_bytes = (1024 + 128) * 1048576")
    await moving.ask("PATCH", "instances/web", {"cpu_percent": 50})
    [row] = await moving.database.query("SELECT memory_bytes FROM allocations")
    assert row["memory_bytes"] == (1024 + 128) << 20
