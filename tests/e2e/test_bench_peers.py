"""`make bench-peers` runs each real peer, at sizes that mean nothing, and leaves no process and no file behind."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from bench.measure import ROOT
from bench.peers.sandbox import Missing, program

RATIOS = {
    "cp": {"cp_to_scp"},
    "download": {"cp_to_scp"},
    "import": {"import_to_scp", "second_sent_percent", "command_memory_growth", "servers_memory_growth"},
    "one-node": {"exec_to_ssh", "script_to_ssh"},
    "fleet": {"script_to_salt", "script_to_clustershell", "script_to_ansible"},
    "commands": {"commands_to_jetstream"},
    "backups": {
        "first_to_restic",
        "runs_to_restic",
        "scattered_to_restic",
        "restore_to_restic",
        "restore_with_restart_s",
    },
    "large-backups": {"backup_memory_mb", "restore_memory_mb"},
    "live-moves": {"move_to_virsh", "pause_ms"},
}


@pytest.fixture
def folder():
    """A short path, for the sockets in it, which the nodes' ordinary user can reach."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
def python(folder):
    def run(*arguments):
        environment = {"PATH": f"/usr/bin:/bin:{os.environ['PATH']}", "TMPDIR": str(folder)}
        command = [sys.executable, *arguments]
        ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        if "cannot make namespaces" in ended.stderr:
            pytest.skip(ended.stderr)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    return run


def running_in(folder):
    return [found.info for found in psutil.process_iter(["cwd", "name"]) if str(folder) in (found.info["cwd"] or "")]


@pytest.mark.long
@pytest.mark.parametrize("part", RATIOS)
def test_a_part_prints_its_ratios_and_leaves_nothing(part, python, folder):
    row = json.loads(python("-m", "bench.peers", "--quick", "--only", part))
    assert all(row[ratio] > 0 for ratio in RATIOS[part])
    assert (running_in(folder), list(folder.iterdir())) == ([], [])


@pytest.mark.long
def test_two_commits_take_turns_and_leave_nothing(folder, tmp_path):
    for name, target in {".venv": sys.prefix, "bench": ROOT / "bench", "tests": ROOT / "tests"}.items():
        (tmp_path / name).symlink_to(target)
    command = [sys.executable, "-m", "bench.peers", "--quick", "--only", "cp", "--against", tmp_path]
    environment = {"PATH": os.environ["PATH"], "TMPDIR": str(folder)}
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if "cannot make namespaces" in ended.stderr:
        pytest.skip(ended.stderr)
    assert ended.stdout, ended.stderr
    assert json.loads(ended.stdout)["cp_s_ratio"] > 0
    assert ended.returncode == ("WORSE" in ended.stderr), "one turn may go either way"
    assert (running_in(folder), list(folder.iterdir())) == ([], [])


def test_the_peers_have_a_network_of_their_own_without_routes(python):
    shown = "print(os.readlink('/proc/self/ns/net'), *open('/proc/net/route').readlines()[1:])"
    [network] = python("-c", f"import os; from bench.peers.sandbox import isolate; isolate(); {shown}").split()
    assert network != str(Path("/proc/self/ns/net").readlink())


def test_a_missing_peer_is_named_with_its_fix():
    with pytest.raises(Missing, match="absent-server is not installed: run `apt-get install absent`"):
        program("absent-server", debian="absent")
