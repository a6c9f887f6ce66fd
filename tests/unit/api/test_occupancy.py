"""Every act that takes a node down or changes its disks, against a guest, a booking and a tenant."""

import json
from datetime import datetime
from typing import get_args

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from bettercompute.capacity.occupancy import Occupancy, Sold, summarize
from bettercompute.cli import confirmation
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.metal.actions import Action
from bettercompute.models.machines import PowerRequest
from bettercompute.protocol.kinds import KINDS
from bettercompute.store import recovery
from tests.unit.api.approvers import ALICE, BOB, api, found
from tests.unit.api.occupied_rack import TENANT, context, rack
from tests.unit.api.rollout_requests import reasons

__all__ = ["api", "context", "rack"]

GUEST = """
WITH a AS (INSERT INTO allocations (allocation_id, node_id, vcpus, memory_bytes, disk_bytes) VALUES ($1, $1, 1, 1, 1))
INSERT INTO instances (instance_id, allocation_id, entry, name, owner, state, created_by)
VALUES ($1, $1, '', 'shop', 'acme', 'running', 'test')
"""
BOOKING = """
WITH b AS (INSERT INTO bookings (booking_id, owner, starts_at, ends_at, gpus, created_by)
           VALUES ('b', 'globex', now(), now() + interval '1 day', 1, 'test') ON CONFLICT DO NOTHING)
INSERT INTO allocations (allocation_id, node_id, vcpus, memory_bytes, disk_bytes, booking_id, starts_at, ends_at)
VALUES ('b-' || $1, $1, 0, 0, 0, 'b', now(), now() + interval '1 day')
"""
CUSTOMERS = {
    "guest": (GUEST, "1 instance (shop) of acme"),
    "booking": (BOOKING, "1 booking of globex"),
    "tenant": (TENANT, "initech"),
    "unknown": ("UPDATE machines SET unconfirmed = true WHERE name = $1", "restore"),
}


def run(kind, **payload):
    words = ("run", kind, "--node", "a", "--payload", json.dumps(payload))
    return [(*words, "--dry-run"), words]


def workflow(*words):
    words = ("machines", *words, "a")
    return [words, (*words, "--interrupt", "--dry-run"), (*words, "--interrupt")]


def power(action):
    words = ("machines", "power", "a", action, "--detach")
    return [words, (*words, "--yes"), (*words, "--yes", "--interrupt")]


# Each act has the command lines that must name the customer, or the reason why it takes nothing down.
WORKFLOWS = {
    "inspect": workflow("inspect", "--stay"),
    "check": [("machines", "check", "a"), ("machines", "check", "a", "--dry-run")],
    "deploy": workflow("deploy", "--image", "os", "--disk", "a0"),
    "wipe": workflow("wipe"),
}
POWER = {"status": "reads", "on": "starts", **{action: power(action) for action in ("off", "soft-off", "cycle")}}
ROOT_SCRIPT = ("script", "--selector", "rack=7", "--root")
COMMANDS = {
    "node.reboot": [
        *run("node.reboot"),
        ("run", "node.reboot", "--all", "--yes", "--detach"),
        ("run", "node.reboot", "--selector", "rack=7", "--max-concurrency", "1", "--yes", "--detach"),
    ],
    "gpu.reset": run("gpu.reset"),
    "diag.dcgm": run("diag.dcgm"),
    "driver.invoke.destructive": run("driver.invoke.destructive", driver="raid", method="erase"),
    "script.root": [(*ROOT_SCRIPT, "--dry-run", "--", "true"), (*ROOT_SCRIPT, "--", "true")],
    "disk.wipe": WORKFLOWS["wipe"],
    "deploy.image": WORKFLOWS["deploy"],
    "bmc.power": POWER["off"],
    **dict.fromkeys(("diag.nvml", "inventory.refresh", "logs.collect", "script.output"), "reads"),
    **dict.fromkeys(("bmc.status", "bmc.console", "instance.probe", "instance.snapshot", "instance.verify"), "reads"),
    "instance.password": "changes only the guest that its caller has named",
    **dict.fromkeys(("script.run", "script.user"), "is not root"),
    **dict.fromkeys(("daemon.upgrade", "daemon.downgrade"), "restarts bcd, which guests outlive"),
    **dict.fromkeys(("boot.prepareRamdisk", "boot.cleanUp", "boot.kexec"), "is a step of a planned workflow"),
    "machine.check": "runs only on a free machine",
    "driver.invoke": "calls what its driver declares harmless",
    "capacity.check": "boots a guest of its own beside the others",
    **dict.fromkeys(("storage.disk", "storage.status", "storage.check"), "takes no disk from a guest that runs"),
    **dict.fromkeys(("storage.fence", "storage.fence.force", "storage.unfence"), "is a step of a failover"),
    "spec.allow": "only permits a setting",
    "bmc.rotate": "changes a password",
    "site.httpProxy": "acts on a device whose cables the control plane does not know",
}


async def token(rack, **rights):
    return (await rack.admin.post("/v1/api-tokens", json={"name": "other", **rights})).json()["token"]


@pytest.mark.parametrize("customer", CUSTOMERS)
async def test_the_plan_or_the_refusal_of_every_act_names_the_customer(rack, bettercompute, monkeypatch, customer):
    assert {name: isinstance(row, list) for name, row in COMMANDS.items()} == {
        name: kind.disturbs for name, kind in KINDS.items()
    }
    assert set(WORKFLOWS) == set(Action)
    assert set(POWER) == set(get_args(PowerRequest.model_fields["action"].annotation))
    # Nobody answers a prompt, so what is printed was printed before it.
    monkeypatch.setattr(confirmation, "should_prompt", lambda *, yes: not yes)
    statement, words = CUSTOMERS[customer]
    await rack.database.query(statement, "a")
    root = await token(rack, role="admin", login="root")
    rows = [row for row in (WORKFLOWS | POWER | COMMANDS).values() if isinstance(row, list)]
    printed = {line: "" for row in rows for line in row}
    for line in printed:
        printed[line] = (await bettercompute(*line, token=root)).output
    assert {line: text for line, text in printed.items() if words not in text} == {}


@pytest.mark.parametrize("customer", CUSTOMERS)
async def test_only_a_known_tenants_machine_is_switched_without_interrupt(rack, customer):
    await rack.database.query(CUSTOMERS[customer][0], "a")
    answer = await rack.admin.post("/v1/machines/a/power", json={"action": "cycle"})
    assert answer.json().get("reason") == (None if customer == "tenant" else "in-use")


async def test_the_guests_of_a_revoked_node_keep_its_machine_in_use(rack):
    await rack.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'a'")
    assert (await rack.admin.post("/v1/nodes/a/revoke", json={"reason": "stolen"})).is_success
    assert not (await rack.ask("inspect", "a"))["machines"][0]["in_use"]
    await rack.database.query(GUEST, "a")
    assert (await rack.ask("inspect", "a"))["reason"] == "in-use"


async def test_a_host_is_occupied_after_a_restore_until_it_has_reported(rack, database):
    async def said():
        preview = await rack.admin.post("/v1/commands/preview", json={"kind": "node.reboot", "nodes": ["b", "c"]})
        return {name: (one["occupied"], one["message"]) for name, one in preview.json()["occupancy"].items()}

    await database.query(
        "INSERT INTO capacity (node_id, enabled, vcpu_factor, keep_memory_bytes, keep_disk_bytes, room, "
        "reported_session_id) VALUES ('b', true, 1, 0, 0, '', 's')"
    )
    await recovery.mark(database)
    assert await said() == {"b": (True, "it is enabled as a host; its use is unknown since a restore")}
    await database.query("UPDATE node_sessions SET session_id = 's', connected_at = compute_now() WHERE node_id = 'b'")
    assert await said() == {"b": (False, "it is enabled as a host")}


async def test_approvers_see_the_customers_of_the_moment(api, rack, bettercompute, tmp_path):
    await found(api, ALICE, BOB)
    key = tmp_path / "key"
    key.touch(mode=0o600)
    key.write_bytes(ALICE.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    wipe = await rack.ask("wipe", "a", interrupt=True, dry_run=False)
    batches = [
        (await api.post("/v1/commands", json={"kind": "node.reboot", "all": True})).json()["batch_id"],
        (await api.post("/v1/machines/a/power", json={"action": "off"})).json()["batch_id"],
        wipe["rollout"]["rollout_id"],
    ]
    for statement in (GUEST, BOOKING, TENANT):
        await rack.database.query(statement, "a")
    for batch in batches:
        review = (await bettercompute("approve", batch, "--key", str(key))).output
        assert "affects    1 instance (shop) of acme; 1 booking of globex; 1 rented machine of initech (on a)" in review


async def test_a_token_with_a_scope_gets_numbers_and_no_names(rack):
    for statement, node_id in ((GUEST, "a"), (BOOKING, "a"), (BOOKING, "b"), (TENANT, "a")):
        await rack.database.query(statement, node_id)
    headers = {"authorization": f"Bearer {await token(rack, role='operator', labels={'rack': '7'})}"}
    for path in ("/v1/commands/preview", "/v1/commands", "/v1/rollouts"):
        answer = await rack.admin.post(path, json={"kind": "node.reboot", "all": True}, headers=headers)
        assert answer.json()["affects"] == "1 instance; 1 booking; 1 rented machine (on a, b)"
        assert not [name for name in ("shop", "acme", "globex", "initech") if name in answer.text]
    assert (await rack.admin.get("/v1/machines/a/occupancy", headers=headers)).status_code == 403


SKIPPING = ("run", "gpu.reset", "--selector", "rack=7", "--skip-occupied")


async def test_occupied_nodes_are_skipped_at_the_start_and_at_their_turn(rack, bettercompute, clients, context):
    await rack.database.query(TENANT, "a")
    plan = (await bettercompute(*SKIPPING, "--dry-run")).output
    assert "skipped: it is rented to initech" in plan
    assert "would run on 2 nodes" in plan
    rollout_id = (await bettercompute(*SKIPPING, "--canary", "1", "--detach")).stdout.strip()
    await rack.database.query(GUEST, "b")
    for _ in range(3):
        await RolloutController(context).reconcile()
    skipped = ("skipped", "in-use")
    assert await reasons(clients, rollout_id) == {"a": skipped, "b": skipped, "c": ("running", "")}
    assert [row["node_id"] for row in await rack.database.query("SELECT node_id FROM commands")] == ["c"]
    assert "acme" not in (await rack.admin.get(f"/v1/rollouts/{rollout_id}/nodes")).text


async def test_approvers_sign_nothing_for_skipped_nodes(api, rack, bettercompute, leading):
    await found(api, ALICE, BOB)
    await rack.database.query(GUEST, "a")
    await bettercompute(*SKIPPING, "--detach")
    assert {row["node_id"] for row in await rack.database.query("SELECT node_id FROM commands")} == {"b", "c"}
    root, only_a = await token(rack, role="admin", login="root"), ("--node", "a", "--skip-occupied")
    for line in (("run", "gpu.reset", *only_a), ("script", *only_a, "--", "true")):
        done = await bettercompute(*line, token=root)
        assert (done.exit_code, "skipped, in use: a" in done.stderr) == (0, True), done.output


def test_the_line_about_a_large_fleet_is_short():
    fleet = {
        f"n{number}": Occupancy(instances=Sold(count=2, names=(f"i{number}",), owners=(f"o{number}",)))
        for number in range(1000)
    }
    assert summarize(fleet | {"empty": Occupancy(enabled=True)}) == (
        "2,000 instances (i0, i1, i10, ...) of o0, o1, o10 and others (on n0, n1, n10 and 997 more)"
    )


async def test_a_rolling_root_script_leaves_approvers_time_to_sign(api, rack, bettercompute):
    root = await token(rack, role="admin", login="root")

    async def lifetime_s(*options):
        done = await bettercompute("script", "b", "c", "--canary", "1", *options, "--detach", "--", "true", token=root)
        assert done.exit_code == 0, done.output
        rollout = (await rack.admin.get(f"/v1/rollouts/{done.stdout.strip()}")).json()
        begins, ends = (datetime.fromisoformat(rollout[name]) for name in ("created_at", "not_after"))
        return round((ends - begins).total_seconds())

    assert await lifetime_s("--root") == 10
    await found(api, ALICE, BOB)
    assert await lifetime_s("--root") == 86_400
    assert await lifetime_s() == 10, "an ordinary user's script needs no approval"
