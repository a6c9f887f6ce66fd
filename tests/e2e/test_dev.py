"""`better-compute dev --dir` over a restart, with machines that joined it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from bettercompute.errors import Refused
from bettercompute.server.dev_instances import hosting_of
from tests.e2e.conftest import BCD, READY_S, Stack, dev_stack, until


@pytest.mark.long
def test_a_folder_taken_up_again_has_its_ports_and_waits_for_its_own_nodes_only(tmp_path: Path) -> None:
    folder = tmp_path / "dev"
    config = tmp_path / "mine.toml"
    config.write_text(f'state_dir = "{tmp_path}/mine"\n')
    with dev_stack("--dir", str(folder)) as first:
        token = json.loads(first.run("token", "create", "--node-id", "mine", "--json").stdout)["token"]
        subprocess.run([*BCD, "join", "--config", str(config)], input=token, text=True, check=True, timeout=READY_S)
    with dev_stack("--dir", str(folder), "--nodes", "1") as second:
        assert (second.ready["api"], second.ready["gateway"]) == (first.ready["api"], first.ready["gateway"])
        # `mine` is off: a first round that asked it as well would wait for a minute, and fail.
        asked = until(lambda: second.client.get("/v1/commands")["items"], what="the first round")
        assert {command["node_id"] for command in asked} == {"node-1"}
        mine = subprocess.Popen([*BCD, "node", "--config", str(config)], stderr=subprocess.DEVNULL)
        try:
            until(lambda: second.client.get("/v1/nodes/mine")["state"] == "connected", what="the machine that joined")
        finally:
            mine.terminate()
            mine.wait(READY_S)
        # And a node of its own that is killed comes back.
        before = second.client.get("/v1/nodes/node-1")["session"]["epoch"]
        status = [*BCD, "status", "--json", "--config", str(folder / "nodes" / "node-1" / "config.toml")]
        pid = json.loads(subprocess.run(status, capture_output=True, text=True, check=False).stdout)["pid"]
        os.kill(pid, signal.SIGKILL)
        until(
            lambda: (
                (node := second.client.get("/v1/nodes/node-1"))["state"] == "connected"
                and node["session"]["epoch"] > before
            ),
            what="the node that was killed",
        )
        second.run("nodes", "lock", "node-1")
    # It is ready without a node that an operator has locked.
    with dev_stack("--dir", str(folder), "--nodes", "1") as third:
        assert third.client.get("/v1/nodes/node-1")["lock"]


def test_a_killed_database_is_started_again() -> None:
    with dev_stack() as running:
        postmaster = Path(running.ready["state_dir"]) / "postgres" / "cluster" / "postmaster.pid"
        killed = postmaster.read_text().split()[0]
        os.kill(int(killed), signal.SIGKILL)
        until(lambda: postmaster.exists() and killed not in postmaster.read_text().split()[:1], what="another server")
        until(lambda: running.run("token", "create", check=False).returncode == 0, what="a token from it")


def test_a_token_that_only_this_machine_can_use_says_what_gives_others_a_way(stack: Stack) -> None:
    told = stack.run("token", "create").stderr
    assert "only this machine can reach that address" in told
    assert "pki issue-gateway --san NAME" in told


@pytest.mark.skipif(signal.getsignal(signal.SIGHUP) is signal.SIG_IGN, reason="run under nohup")
def test_a_closed_terminal_ends_the_stack_in_order() -> None:
    with dev_stack() as running:
        running.process.send_signal(signal.SIGHUP)
        assert running.process.wait(READY_S) == 0
        assert not Path(running.ready["state_dir"]).exists()


@pytest.mark.long
def test_a_folder_keeps_its_instances_and_its_runtime(tmp_path: Path) -> None:
    options = ("--dir", str(tmp_path / "dev"), "--nodes", "2", "--runtime", "files", "--instances", "2")
    with dev_stack(*options) as first:
        first.run("instances", "delete", "demo-2", "--wait", "2m")
        first.run("capacity", "disable", "node-2")
    with dev_stack(*options) as second:
        assert [host["reason"] for host in second.client.get("/v1/capacity")["items"]] == ["", "disabled"]
        assert [instance["name"] for instance in second.client.pages("/v1/instances")] == ["demo-1"]
        second.run("instances", "restart", "demo-1", "--wait", "2m")
    with pytest.raises(Refused, match="give --runtime files, or another --dir"):
        hosting_of(tmp_path / "dev", runtime="libvirt-kvm", accelerator=None)
