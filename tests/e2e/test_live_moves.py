"""Live moves of pretended guests, through a real control plane and real daemons."""

import json
import subprocess
import time

import pytest

from tests.e2e.conftest import BETTER_COMPUTE, dev_stack, until

WAIT = ("--wait", "2m")


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--runtime", "files", "--nodes", "2", "--gpus", "1") as running:
        running.run("plans", "add", "small", "--hourly", "3600")
        yield running


def create(stack, name, *options):
    return json.loads(stack.run("instances", "create", name, "--image", "demo", *options, *WAIT, "--json").stdout)


def test_a_guest_moves_without_a_boot_and_is_billed_and_backed_up_as_before(stack):
    before = create(stack, "web", "--plan", "small", "--owner", "acme", "--volume", "1GiB", "--node", "node-1")
    stack.run("instances", "backup", "web", *WAIT)
    for node_id in ("node-2", "node-1"):
        done = stack.run("instances", "move", "web", "--live", *WAIT)
        assert done.stdout == f"web: running on {node_id}, {before['addresses'][0]}\n"
        log = [*BETTER_COMPUTE, "instances", "console", "web", "--log"]
        assert b"booted" not in subprocess.check_output(log, env=stack.environment)
    assert "live, with a pause of" in " ".join(stack.run("instances", "show", "web").stdout.split())
    stack.run("instances", "backup", "web", *WAIT)
    assert [one["name"] for one in stack.client.get("/v1/instances", all=True)["items"]] == ["web"]
    items = stack.client.get("/v1/ledger/costs", owner="acme")["items"]
    hours = {one["kind"]: one["quantity"] for one in items if one["kind"] != "backup"}
    assert hours["instance"] == hours["volume"]
    assert not stack.client.get("/v1/events", type="instance.failed")["items"]


@pytest.mark.long
def test_snapshots_follow_a_drain_and_a_cold_migration_unless_they_are_dropped():
    def shown():
        return json.loads(stack.run("instances", "show", "web", "--json").stdout)

    with dev_stack("--runtime", "files", "--nodes", "2") as stack:
        create(stack, "web", "--volume", "1GiB", "--node", "node-1")
        stack.run("instances", "snapshot", "web", "--name", "first", *WAIT)
        taken = shown()["snapshots"]
        assert "without a restart: web" in " ".join(
            stack.run("capacity", "drain", "node-1", "--live", *WAIT).stdout.split()
        )
        stack.run("capacity", "enable", "node-1")
        stack.run("instances", "move", "web", "--no-live", *WAIT)
        assert (shown()["node_id"], shown()["snapshots"]) == ("node-1", taken)
        stack.run("instances", "revert", "web", "first", "--yes", *WAIT)
        stack.run("instances", "move", "web", "--drop-snapshots", *WAIT)
        assert (shown()["node_id"], shown()["snapshots"]) == ("node-2", [])


@pytest.mark.parametrize(
    ("request_line", "state", "ends"),
    [
        ("move NAME --cancel", "running", "cancelled"),
        ("stop NAME", "stopped", "cancelled"),
        ("delete NAME", "deleted", "cancelled"),
    ],
)
def test_a_request_during_the_copy_ends_the_move(stack, request_line, state, ends):
    on_target = stack.client.get("/v1/capacity/node-2")["instances"]
    path = "/v1/instances/" + create(stack, state, "--node", "node-1")["instance_id"]
    stack.run("instances", "move", state, "--live", "--bandwidth", "100Mbit")
    until(lambda: stack.client.get(path)["workflow"]["percent"], what="the copy")
    assert "% copied" in stack.run("instances", "show", state).stdout
    stack.run("instances", *request_line.replace("NAME", state).split(), *WAIT)
    until(lambda: stack.client.get(path)["workflow"]["state"] != "running", what="the end")
    until(lambda: stack.client.get(path)["state"] == state, what=state)
    assert (stack.client.get(path)["node_id"], stack.client.get(path)["workflow"]["state"]) == ("node-1", ends)
    until(lambda: stack.client.get("/v1/capacity/node-2")["instances"] == on_target, what="the room")


def test_what_cannot_move_live_is_refused_with_its_fix(stack):
    def refusal(name, *options):
        done = stack.run("instances", "move", name, "--live", *options, check=False)
        assert done.returncode == 2
        return " ".join(done.stderr.split())

    create(stack, "gpu", "--gpus", "1", "--node", "node-1")
    assert "it has GPUs; or migrate it with --no-live" in refusal("gpu")
    create(stack, "large", "--memory", "40GiB", "--node", "node-1")
    assert "10Mbit or more" in refusal("large", "--bandwidth", "1Mbit")
    create(stack, "filler", "--memory", "40GiB", "--node", "node-2")
    assert "no-memory" in refusal("large")
    assert "drops no snapshots" in refusal("large", "--drop-snapshots")
    assert "contradict" in refusal("large", "--no-live")
    stack.run("instances", "stop", "filler", *WAIT)
    assert "it is stopped" in refusal("filler")


@pytest.mark.long
def test_a_live_drain_restarts_no_guest_and_says_which_stays():
    with dev_stack("--runtime", "files", "--nodes", "2", "--gpus", "1") as stack:
        for name, *options in (("runs",), ("rests",), ("gpu", "--gpus", "1")):
            create(stack, name, "--node", "node-1", *options)
        stack.run("instances", "stop", "rests", *WAIT)
        done = stack.run("capacity", "drain", "node-1", "--live", *WAIT, check=False)
        plan = " ".join(done.stdout.split())
        assert all(part in plan for part in ("without a restart: runs.", "restarts 0 guests", "it has GPUs")), plan
        found = {one["name"]: one for one in stack.client.get("/v1/instances")["items"]}
        assert (done.returncode, found["runs"]["workflow"]["live"]) == (1, True)
        assert {name: (one["node_id"], one["state"]) for name, one in found.items()} == {
            "runs": ("node-2", "running"),
            "rests": ("node-2", "stopped"),
            "gpu": ("node-1", "running"),
        }


@pytest.mark.long
def test_hosts_reboot_in_turn_and_no_guest_boots_or_is_billed_twice():
    with dev_stack("--runtime", "files", "--nodes", "2") as stack:
        stack.run("plans", "add", "small", "--hourly", "3600")
        began_s = time.time()
        for number in (1, 2):
            create(stack, f"web-{number}", "--plan", "small", "--owner", "acme", "--node", f"node-{number}")
        plan = stack.run("run", "inventory.refresh", "--all", "--drain", "--dry-run").stdout
        assert all(f"without a restart: web-{number}." in plan for number in (1, 2))
        stack.run("run", "inventory.refresh", "--all", "--drain", "--yes")
        for one in stack.client.get("/v1/instances")["items"]:
            log = [*BETTER_COMPUTE, "instances", "console", one["name"], "--log"]
            assert (one["state"], b"booted" in subprocess.check_output(log, env=stack.environment)) == (
                "running",
                False,
            )
        assert [one["enabled"] for one in stack.client.get("/v1/capacity")["items"]] == [True, True]
        costs = stack.client.get("/v1/ledger/costs", owner="acme")["items"]
        seconds = int(time.time()) - int(began_s)  # the ledger rounds both ends down
        assert [0 < float(one["amount"]) <= seconds for one in costs] == [True, True], (seconds, costs)


def test_hosts_get_only_a_cpu_model_that_all_can_run(stack):
    both = ("capacity", "cpu-model", "--node", "node-[1-2]")
    assert "Nehalem, Skylake-Server" in stack.run(*both).stdout
    assert "(similar: Skylake-Server)" in " ".join(stack.run(*both, "Skylake", check=False).stderr.split())
    for given, stored in (("nehalem", "Nehalem"), ("host", "")):
        stack.run(*both, given)
        assert stack.client.get("/v1/capacity/node-2")["cpu_model"] == stored
