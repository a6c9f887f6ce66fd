"""`cp` to many real nodes, of which one is killed on the way."""

import contextlib
import hashlib
import os
import random
import re
import subprocess
from pathlib import Path

import psutil
import pytest

from bettercompute.cli.provisioning import write_identity
from bettercompute.protocol.limits import MIB
from tests.e2e.conftest import BCD, until
from tests.e2e.fleet import NODE
from tests.e2e.fleet import fleet as fleet  # noqa: PLC0414 - a fixture
from tests.e2e.installing import skip_unless_it_runs
from tests.e2e.role_processes import connected

GROWTH_BYTES_MAX = 50_000_000
# Each node sees a folder of its own at the same path.
OWN_DISK = ("unshare", "--mount", "sh", "-c", 'mount -n --bind "$0" "$1" && shift && exec "$@"')


def digest(path):
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def peak_bytes(process):
    """Return the most memory that a process has had, or 0 if it has ended."""
    peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    return int(peak[1]) * 1024 if peak else 0


def outcome(process):
    """Wait for `cp`, and return its exit code, its two outputs and its peak of memory."""
    peak = 0
    while process.poll() is None:
        peak = max(peak, peak_bytes(process))
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(0.02)
    return process.returncode, process.stdout.read().decode(), process.stderr.read().decode(), peak


@pytest.mark.long
@pytest.mark.skipif(os.getuid() != 0, reason="only root can give each node a disk")
@pytest.mark.parametrize(
    ("count", "size_mib"), [(2, 64), pytest.param(5, 1024, marks=[pytest.mark.long, pytest.mark.timeout(3_600)])]
)
def test_a_killed_node_gets_only_what_it_lacks(fleet, tmp_path, count, size_mib):
    skip_unless_it_runs("unshare", "--mount", "true")
    site, image, srv = f"site-{count}", tmp_path / "image", tmp_path / "srv"
    *others, victim = nodes = [f"gpu{count}-{number}" for number in range(1, count + 1)]
    srv.mkdir()
    block = random.Random(1).randbytes(MIB - 8)
    with image.open("wb") as file:
        file.writelines(b"%8d" % number + block for number in range(size_mib))

    def start(node):
        identity = fleet.site.folder / f"{node}.identity"
        if not identity.exists():
            (tmp_path / node).mkdir()
            write_identity(fleet.client, node_id=node, site=site, role="node", out=identity)
        config = fleet.site.node_config(node, f'identity_import = "{identity}"\n[access]\nuser = "root"\n')
        return fleet.site.spawn(*OWN_DISK, tmp_path / node, srv, *BCD, "node", "--config", config, log=f"{node}.log")

    def await_tunnels(node):
        connected(fleet.client, node)
        until(lambda: fleet.run("exec", node, "true").returncode == 0, what=f"a way into {node}")

    def arrived_mib():
        return sum(part.stat().st_size for part in (tmp_path / victim).glob(".better-compute.*/parts/*")) / MIB

    daemons = {node: start(node) for node in nodes}
    for node in nodes:
        await_tunnels(node)
    command = ("cp", str(image), "--selector", f"site={site}:{srv}/")
    with fleet.started(*command, "--dry-run") as dry_run:
        _, printed, _, idle_bytes = outcome(dry_run)
    assert printed.split() == nodes
    servers = fleet.processes | daemons
    before = {name: psutil.Process(process.pid).memory_info().rss for name, process in servers.items()}
    with fleet.started(*command) as first:
        for mib in range(16, size_mib // 2 + 1, 16):
            until(lambda mib=mib: arrived_mib() >= mib, what="more of the file", pause_s_max=0.02)
        peaks = {victim: peak_bytes(servers.pop(victim))}
        daemons[victim].kill()
        code, _, said, first_bytes = outcome(first)
    assert (code, f"{count - 1} of {count} succeeded\n{victim}: " in said) == (1, True), said
    servers[victim] = start(victim)
    await_tunnels(victim)
    kept_mib = arrived_mib()
    assert size_mib / 2 <= kept_mib < size_mib
    with fleet.started(*command) as second:
        code, printed, said, second_bytes = outcome(second)
    assert (code, said) == (0, f"{count} of {count} succeeded\n")
    whole, resumed = printed.splitlines()
    assert whole.startswith(f"{others[0]}: sent nothing;" if count == 2 else "gpu5-[1-4]: sent nothing;")
    assert resumed == f"{victim}: sent {size_mib - kept_mib:.1f} MiB; {kept_mib:.1f} MiB were already there"
    assert {digest(path) for node in nodes for path in (tmp_path / node).iterdir()} == {digest(image)}
    growth = {name: max(peak_bytes(servers[name]), peaks.get(name, 0)) - before[name] for name in servers}
    growth["cp"] = max(first_bytes, second_bytes) - idle_bytes
    assert max(growth.values()) < GROWTH_BYTES_MAX, growth
    print(printed, growth)  # noqa: T201 - the figures of a run with -s
    for path in (image, *tmp_path.glob("gpu*/image")):
        path.unlink()


@pytest.mark.long
def test_the_summary_says_why_each_node_failed(fleet, tmp_path):
    (tmp_path / "a").write_text("a")
    failed = fleet.run("cp", f"{tmp_path}/a", f"{NODE},away:{tmp_path}/none/")
    assert failed.returncode == 1
    assert f"{NODE}: there is no directory {tmp_path}/none/ on the node\n" in failed.stderr.decode()
    assert b"away: no node away" in failed.stderr
    assert fleet.run("cp", f"{tmp_path}/a", "--node", "away", ":").returncode == 3
    assert (
        b"no node that matches the selector" in fleet.run("cp", f"{tmp_path}/a", "--selector", "site=nowhere:").stderr
    )
