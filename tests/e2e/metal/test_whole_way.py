"""From a supplier's list to connected nodes, and on through a restart of the stack and a redeployment with approval."""

import os
import shutil

import pytest

from bettercompute.cli import better_compute
from tests.e2e.conftest import dev_stack, run_here, until
from tests.e2e.metal.rack import AGENT, Machine, lines_of, require_programs

DEPLOY_ALL = ("machines", "deploy", "--all", "--image", "demo", "--disk", "smallest", "--yes")


@pytest.mark.parametrize("restart", ["bmc.power", pytest.param("node.reboot", marks=pytest.mark.long)])
def test_two_machines_become_nodes_outlive_their_stack_and_are_deployed_again_with_one_approval(tmp_path, restart):
    require_programs()
    options = ("--machines", "2", "--dir", str(tmp_path / "dev"))
    with dev_stack(*options) as stack:
        machines = [Machine(stack, listed) for listed in stack.ready["machines"]]
        assert [[disk.stat().st_size >> 20 for disk in machine.disks] for machine in machines] == [[256, 512]] * 2
        for machine in machines:
            with machine.disks[1].open("r+b") as other:
                other.write(os.urandom(256))
        before = [machine.digests() for machine in machines]
        assert not stack.run("machines", "list", "--json").stdout
        if restart == "bmc.power":
            inspect_from_off(stack, machines)
        else:
            for machine in machines:
                stack.run("machines", "add", machine.name, "--mac", machine.listed["mac"])
            stack.run("machines", "inspect", "--all")
        assert [machine.digests() for machine in machines] == before

        stack.run(*DEPLOY_ALL)
        nodes = {node["node_id"]: node["state"] for node in lines_of(stack.run("nodes", "list", "--json"))}
        assert nodes == dict.fromkeys(("machine-1", "machine-2", AGENT), "connected")
        assert [machine["state"] for machine in lines_of(stack.run("machines", "list", "--json"))] == ["deployed"] * 2
        assert [machine.digests()[1] for machine in machines] == [digests[1] for digests in before]
        assert [machine.ask_bmc() for machine in machines] == [("On", "no override")] * 2
        installations = [machine.installation() for machine in machines]

    with dev_stack(*options) as stack:
        machines = [Machine(stack, listed) for listed in stack.ready["machines"]]
        until(lambda: all(machine.node()["session"]["epoch"] > 1 for machine in machines), what="both nodes")
        assert [machine.installation() for machine in machines] == installations
        redeploy_with_one_approval(stack, machines, key=tmp_path / "approver.key", restart=restart)
        assert {machine.installation() for machine in machines}.isdisjoint(installations)
        if restart == "bmc.power":
            cycle_with_approval(stack, machines[0], key=tmp_path / "approver.key")


def inspect_from_off(stack, machines):
    stack.run("machines", "add", "--file", stack.ready["machines_file"])
    for machine in machines:
        (machine.folder / "disk-first").touch()
        machine.power("off")
        assert machine.ask_bmc() == ("Off", "no override")
    stack.run("machines", "inspect", "--all")
    for machine in machines:
        until(lambda machine=machine: machine.ask_bmc() == ("Off", "no override"), what="the machine's power-off")
        assert machine.power().stdout == "off\n"


def cycle_with_approval(stack, machine, *, key):
    before = machine.pid()
    asked = stack.client.post(f"/v1/machines/{machine.name}/power", {"action": "cycle"})
    assert asked["approvals_required"] == 1
    # A later command for the same BMC has ended.
    assert machine.power().stdout == "on\n"
    assert machine.pid() == before
    review = stack.run("approve", asked["batch_id"], "--key", str(key), "--yes").stderr
    assert machine.name in review
    assert "cycle" in review.lower()
    until(lambda: machine.pid() not in {before, None}, what="the next boot")


def redeploy_with_one_approval(stack, machines, *, key, restart):
    stack.run("pki", "approvers", "keygen", "--out", str(key))
    tiers = ("--tier", "node", "--tier", "disk")
    stack.run("pki", "approvers", "propose", "--approver", f"first={key}.pub", "--threshold", "1", *tiers)
    until(
        lambda: {node["approver_set_epoch"] for node in stack.client.pages("/v1/pki/trust/nodes")} == {1},
        what="the approvers on every node",
    )
    before = [(machine.pid(), machine.digests()) for machine in machines]
    begun = stack.run(*DEPLOY_ALL, "--wipe", "signatures", "--interrupt", "--detach")
    rollout_id = begun.stdout.strip()
    assert "APPROVAL_REQUIRED" in begun.stderr

    # A later rollout has run to its end, so the worker has had this one before it.
    stack.run("run", "inventory.refresh", "--node", AGENT, "--max-concurrency", "1")
    assert [(machine.pid(), machine.digests()) for machine in machines] == before
    assert [machine.shown()["step"] for machine in machines] == ["", ""]

    assert [batch["batch_id"] for batch in stack.client.get("/v1/approvals")] == [rollout_id]
    review = stack.run("approve", rollout_id, "--key", str(key), "--yes").stderr
    named = (
        restart,
        "disk.wipe",
        "deploy.image",
        *(machine.listed["disks"][0]["serial"] for machine in machines),
    )
    assert [word for word in named if word not in review] == []
    stack.run("rollouts", "watch", rollout_id)
    for machine in machines:
        [erasure] = lines_of(stack.run("machines", "erasures", machine.name, "--json"))
        assert erasure["level"] == "signatures"


def test_missing_programs_are_named_before_anything_starts(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda name, **_: None if name in {"mcopy", "zstd"} else f"/bin/{name}")
    arguments = ("dev", "--machines", "1", "--dir", str(tmp_path / "dev"))
    done = run_here(better_compute.main, "better-compute", *arguments, check=False)
    assert done.returncode == 2
    assert "--machines needs mcopy, zstd: on Debian, `apt install mtools zstd`" in done.stderr
    assert not (tmp_path / "dev").exists()
