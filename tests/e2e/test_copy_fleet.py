"""`cp` to many real nodes, of which one is killed on the way."""

import contextlib
import hashlib
import os
import random
import threading

import psutil
import pytest

from bettercompute.cli.provisioning import write_identity
from bettercompute.protocol.limits import MIB
from tests.e2e.conftest import BCD, until
from tests.e2e.fleet import NODE
from tests.e2e.fleet import fleet as fleet  # noqa: PLC0414 - a fixture
from tests.e2e.installing import skip_unless_it_runs
from tests.e2e.test_roles import connected

GROWTH_BYTES_MAX = 50_000_000
COPY_S = 900
# Each node sees a folder of its own at the same path.
OWN_DISK = ("unshare", "--mount", "sh", "-c", 'mount -n --bind "$0" "$1" && shift && exec "$@"')


def digest(path):
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


@contextlib.contextmanager
def watched_memory():
    """Yield how much each process of this test has grown. One that starts later counts from its first socket."""
    growth, first, ended = {}, {}, threading.Event()

    def watch():
        while not ended.wait(0.2):
            for process in psutil.Process().children(recursive=True):
                with contextlib.suppress(psutil.Error):
                    if process in first or ("python" in process.exe() and process.net_connections()):
                        size = process.memory_info().rss
                        name = f"{process.pid} {' '.join(process.cmdline()[2:5])}"
                        growth[name] = max(growth.get(name, 0), size - first.setdefault(process, size))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield growth
    finally:
        ended.set()
        watcher.join()


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give each node a disk")
@pytest.mark.parametrize(
    ("count", "size_mib"), [(2, 64), pytest.param(5, 1024, marks=[pytest.mark.long, pytest.mark.timeout(2 * COPY_S)])]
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

    def outcome(process):
        printed, said = process.communicate(timeout=COPY_S)
        return process.returncode, printed.decode(), said.decode()

    daemons = {node: start(node) for node in nodes}
    for node in nodes:
        await_tunnels(node)
    command = ("cp", str(image), "--selector", f"site={site}:{srv}/")
    assert fleet.run(*command, "--dry-run").stdout.decode().split() == nodes
    with watched_memory() as growth:
        with fleet.started(*command) as first:
            for share in range(1, size_mib // 32 + 1):
                until(lambda share=share: arrived_mib() >= 16 * share, what="more of the file", pause_s_max=0.02)
            programs = psutil.Process(daemons[victim].pid).children(recursive=True)
            daemons[victim].kill()
            code, _, said = outcome(first)
        assert (code, f"{count - 1} of {count} succeeded\n{victim}: " in said) == (1, True), said
        start(victim)
        await_tunnels(victim)
        psutil.wait_procs(programs, timeout=5)
        kept_mib = arrived_mib()
        assert size_mib / 2 <= kept_mib < size_mib
        with fleet.started(*command) as second:
            code, printed, said = outcome(second)
    assert (code, said) == (0, f"{count} of {count} succeeded\n")
    whole, resumed = printed.splitlines()
    assert whole.startswith(f"{others[0]}: sent nothing;" if count == 2 else "gpu5-[1-4]: sent nothing;")
    assert resumed == f"{victim}: sent {size_mib - kept_mib:.1f} MiB; {kept_mib:.1f} MiB were already there"
    assert {digest(path) for node in nodes for path in (tmp_path / node).iterdir()} == {digest(image)}
    assert sum(" cp " in name for name in growth) >= 1, growth
    assert max(growth.values()) < GROWTH_BYTES_MAX, growth
    print(printed, growth)  # noqa: T201 - the figures of a run with -s
    for path in (image, *tmp_path.glob("gpu*/image")):
        path.unlink()


def test_the_summary_says_why_each_node_failed(fleet, tmp_path):
    (tmp_path / "a").write_text("a")
    failed = fleet.run("cp", f"{tmp_path}/a", f"{NODE},away:{tmp_path}/none/")
    assert failed.returncode == 1
    assert f"{NODE}: there is no directory {tmp_path}/none/ on the node\n" in failed.stderr.decode()
    assert b"away: there is no node away" in failed.stderr
    assert fleet.run("cp", f"{tmp_path}/a", "--node", "away", ":").returncode == 3
    assert b"no node matches site=nowhere" in fleet.run("cp", f"{tmp_path}/a", "--selector", "site=nowhere:").stderr
