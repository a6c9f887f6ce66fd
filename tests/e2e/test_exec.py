"""`exec`, `cp`, `forward` and `ssh` through an API, a gateway and a node that are processes of their own."""

from __future__ import annotations

import asyncio
import getpass
import hashlib
import os
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import psutil
import pytest

from bettercompute.protocol.limits import MIB
from bettercompute.session.tunnels import TUNNELS_PER_NODE_MAX
from bettercompute.store.embedded_binaries import installed
from tests.e2e.conftest import BETTER_COMPUTE, WAIT_S, until
from tests.e2e.fleet import NODE, Fleet, all_ended, running_fleet
from tests.e2e.fleet import fleet as fleet  # noqa: PLC0414 - a fixture
from tests.e2e.sshd import running_sshd

LARGE_MIB = 200
CONNECTIONS = 20
CLEANUP_S = 10


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


def test_vim_edits_a_file(fleet: Fleet, tmp_path: Path) -> None:
    with fleet.terminal("vim", "-u", "NONE", "-i", "NONE", f"{tmp_path}/motd") as window:
        window.wait_for("motd")
        window.type("ihello\x1b:wq\r")
        assert window.ended() == 0
        assert window.as_before()
    assert (tmp_path / "motd").read_text() == "hello\n"


def test_top_is_drawn_again_for_a_larger_window(fleet: Fleet) -> None:
    with fleet.terminal("top") as window:
        window.wait_for("PID")
        window.resize(50, 140)
        until(lambda: len([line for line in window.text.splitlines() if line.strip()]) > 24, what="more lines")
        window.type("q")
        assert window.ended() == 0


def test_ctrl_c_ends_a_loop(fleet: Fleet) -> None:
    with fleet.terminal("sh", "-c", "while :; do echo on; sleep 0.1; done") as window:
        window.wait_for("on")
        window.type("\x03")
        assert window.ended() == 130
        assert window.as_before()


def test_everything_arrives(fleet: Fleet) -> None:
    lines = fleet.run("exec", NODE, "--", "seq", "1", "2000000")
    assert lines.stdout == b"".join(b"%d\n" % number for number in range(1, 2_000_001))
    zeros = fleet.run("exec", "-t", NODE, "--", "head", "-c", f"{LARGE_MIB}M", "/dev/zero")
    assert len(zeros.stdout) == LARGE_MIB << 20


def test_a_variable_that_the_node_does_not_take_is_named(fleet: Fleet) -> None:
    assert fleet.run("exec", "--env", "TZ=Asia/Tokyo", NODE, "--", "printenv", "TZ").stdout == b"Asia/Tokyo\n"
    refused = fleet.run("exec", "--env", "FOO=1", NODE, "--", "env")
    assert refused.returncode == 255
    assert b"does not allow the variable FOO" in refused.stderr


def test_a_file_there_and_back(fleet: Fleet, tmp_path: Path) -> None:
    content = os.urandom(1 << 20) * 20
    (tmp_path / "a b").write_bytes(content)
    assert fleet.run("cp", f"{tmp_path}/a b", f"{NODE}:{tmp_path}/there").stderr == b""
    assert fleet.run("cp", f"{NODE}:{tmp_path}/there", f"{tmp_path}/back").stderr == b""
    assert hashlib.sha256((tmp_path / "back").read_bytes()).digest() == hashlib.sha256(content).digest()
    listed = fleet.run("tunnels", "list", "--limit", "2").stdout.decode()
    assert f"\tcp to {tmp_path}/there\t" in listed
    assert f"\tcp from {tmp_path}/there\t" in listed


@pytest.mark.parametrize(
    ("program", "code"),
    [
        (["true"], 0),
        (["sh", "-c", "exit 3"], 3),
        (["/etc/passwd"], 126),
        (["none"], 127),
        (["sh", "-c", "kill -9 $$"], 137),
    ],
)
def test_the_exit_code_arrives_while_input_is_on_its_way(fleet: Fleet, program, code) -> None:
    with fleet.started("exec", NODE, "--", *program, stdin="/dev/zero") as client:
        assert client.wait(WAIT_S) == code, client.stderr.read()


def test_a_script_fails_with_output_and_exit_code_of_each_node(fleet: Fleet) -> None:
    failed = fleet.run("script", "--all", "--", "bash", "-c", "exec > >(sleep 0.1; cat); echo late; exit 3")
    assert (failed.returncode, failed.stdout) == (1, b"node-1 (exit code 3): late\n")


def test_a_mistyped_node_is_no_error_of_the_api(fleet: Fleet) -> None:
    assert b"did you mean node-1" in fleet.run("exec", "nod-1", "true").stderr
    assert not fleet.site.said("api.log", "handshake")


@pytest.mark.parametrize(("number", "trap"), [(signal.SIGTERM, "-"), (signal.SIGKILL, "-"), long(signal.SIGKILL, "''")])
def test_nothing_of_a_session_outlives_its_client(fleet: Fleet, number, trap) -> None:
    with fleet.terminal("bash", "-c", f"set -m; trap {trap} HUP; sleep 600 & echo ready; wait") as window:
        window.wait_for("ready")
        session = fleet.programs()
        assert len(session) >= 2
        window.process.send_signal(number)
        assert window.ended() == -number
        assert window.as_before() or number == signal.SIGKILL
        until(lambda: all_ended(session), what="the end of the session", timeout_s=CLEANUP_S)


def test_a_program_that_leaves_its_input_unread_ends_with_its_client(fleet: Fleet) -> None:
    """Every buffer on the way is full, so no process learns of the end by reading."""
    with fleet.started("exec", NODE, "--", "sh", "-c", "echo; exec sleep 600", stdin="/dev/zero") as client:
        client.stdout.readline()
        session, read = fleet.programs(), []

        def stands_still() -> bool:
            read.append(psutil.Process(client.pid).io_counters().read_chars)
            return read.count(read[-1]) > 7

        until(stands_still, what="full buffers")
    until(lambda: all_ended(session), what="the end of the program", timeout_s=CLEANUP_S)


@pytest.mark.parametrize("victim", ["bcd", long("gateway"), long("api")])
def test_a_process_killed_on_the_way_is_exit_code_255(fleet: Fleet, victim: str) -> None:
    with fleet.terminal("sh", "-c", "echo ready; sleep 600") as window, fleet.started("exec", NODE, "yes") as piped:
        window.wait_for("ready")
        piped.stdout.read(MIB)
        session = fleet.programs()
        fleet.processes[victim].kill()
        try:
            _, told = piped.communicate(timeout=WAIT_S)
            assert (piped.returncode, window.ended()) == (255, 255)
            assert b"was lost" in told
            assert window.as_before()
        finally:
            fleet.start(victim)
        until(lambda: all_ended(session), what="the end of the programs")


@pytest.mark.parametrize("pause_s", [2, long(90)])
def test_a_paused_reader_gets_every_byte_and_fills_no_memory(fleet: Fleet, pause_s: int) -> None:
    with fleet.started("exec", NODE, "--", "head", "-c", "64M", "/dev/zero") as client:
        first = client.stdout.read(1)
        processes = [psutil.Process(process.pid) for process in (client, *fleet.processes.values())]
        before = [process.memory_info().rss for process in processes]
        time.sleep(pause_s)  # the pause is what is tested
        growth = [process.memory_info().rss - was for process, was in zip(processes, before, strict=True)]
        assert (len(first + client.stdout.read()), client.wait(WAIT_S)) == (64 * MIB, 0)
    assert max(growth) < 16 * MIB


@pytest.mark.long
def test_a_terminal_and_a_copy_outlive_renewal_new_trust_and_drain(tmp_path: Path, dsn: str) -> None:
    content = os.urandom(MIB)
    slow = tmp_path / "slow"
    os.mkfifo(slow)
    with (
        running_fleet(tmp_path, dsn=dsn, of_api="[pki]\nnode_certificate_s = 30\n") as own,
        own.terminal("tr", "a-z", "A-Z") as window,
        own.started("cp", f"{NODE}:{slow}", f"{tmp_path}/copy") as copy,
    ):

        def node():
            return own.client.get(f"/v1/nodes/{NODE}")

        def succeeds(*arguments: str) -> bytes:
            done = own.run(*arguments)
            assert done.returncode == 0, done.stderr
            return done.stdout + done.stderr

        with slow.open("wb") as source:

            def both_work(word: str) -> None:
                source.write(content)
                window.type(f"{word}\r")
                window.wait_for(word.upper())

            both_work("opened")
            epoch = node()["session"]["epoch"]
            until(lambda: node()["session"]["epoch"] > epoch + 1, what="two renewals")
            both_work("renewed")
            succeeds("pki", "rotate-command-root", "--stage", "prepare", "--config", own.site.api_config)
            until(lambda: NODE.encode() not in own.run("pki", "trust-version").stdout, what="the new bundle")
            both_work("trusted")
            gateway = until(lambda: node()["session"]["gateway_id"], what="a session")
            assert b"2 open tunnels" in succeeds("gateway", "drain", gateway, "--force")
            both_work("drained")
        assert copy.wait(WAIT_S) == 0, copy.stderr.read()
    assert (tmp_path / "copy").read_bytes() == 4 * content


async def test_forwarded_connections_share_one_tunnel(fleet: Fleet) -> None:
    full, served = asyncio.Event(), []

    async def echo(reader, writer) -> None:
        served.append(writer)
        if len(served) == 3 * TUNNELS_PER_NODE_MAX:
            full.set()
        await full.wait()
        writer.write(await reader.read())
        writer.close()

    async def ask(port: int, text: bytes) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(text)
        writer.write_eof()
        try:
            return await reader.read()
        finally:
            writer.close()

    async with await asyncio.start_server(echo, "127.0.0.1", 0) as server, asyncio.timeout(WAIT_S):
        with fleet.started("forward", NODE, f"0:{server.sockets[0].getsockname()[1]}") as client:
            port = int(client.stdout.readline().split()[0].partition(b":")[2])
            texts = [b"%d" % number for number in range(3 * TUNNELS_PER_NODE_MAX)]
            assert await asyncio.gather(*(ask(port, text) for text in texts)) == texts
            assert [one["op"] for one in fleet.client.get("/v1/tunnels", open=True)["items"]].count("tcp") == 1


@pytest.mark.long
async def test_pgbench_runs_through_one_forward_beside_eight_shells(fleet: Fleet, dsn: str) -> None:
    url = urlsplit(dsn)

    async def copy(reader, writer) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(MIB):
                writer.write(data)

    async def to_postgres(reader, writer) -> None:
        """The database of the tests has only a UNIX socket."""
        far = await asyncio.open_unix_connection(f"{parse_qs(url.query)['host'][0]}/.s.PGSQL.5432")
        await asyncio.gather(copy(reader, far[1]), copy(far[0], writer))

    with closing(await asyncio.start_server(to_postgres, "127.0.0.1", 0)) as server, ExitStack() as held:
        shells = [held.enter_context(fleet.terminal("sh", "-c", "echo ready; tr a-z A-Z")) for _ in range(8)]
        for shell in shells:
            shell.wait_for("ready")
        client = held.enter_context(fleet.started("forward", NODE, f"0:{server.sockets[0].getsockname()[1]}"))
        target = f"postgresql://{url.username}@{client.stdout.readline().split()[0].decode()}{url.path}"
        for options in (["-i"], ["-c", "64", "-t", "20"]):
            printed = await asyncio.to_thread(subprocess.check_output, [installed() / "pgbench", *options, target])
        assert b"processed: 1280/1280" in printed
        assert fleet.run("exec", NODE, "true").returncode == 0
        for shell in shells:
            shell.type("still here\r")
            shell.wait_for("STILL HERE")


@pytest.fixture
def with_sshd(fleet: Fleet, tmp_path: Path):
    """Runs a command in a folder whose file `config` leads ssh to the node."""

    def run(*command: str) -> subprocess.CompletedProcess[bytes]:
        options = {"env": fleet.environment, "cwd": tmp_path, "stdin": subprocess.DEVNULL}
        return subprocess.run(command, capture_output=True, timeout=WAIT_S, check=False, **options)

    with running_sshd(tmp_path, port=fleet.ssh_port) as keys:
        (tmp_path / "config").write_text(fleet.run("ssh", "--config").stdout.decode() + keys)
        yield run


def test_ssh_keeps_the_host_key_by_the_id_of_the_node(with_sshd, tmp_path: Path) -> None:
    options = ("-F", "config", "-i", "user", "-o", "UserKnownHostsFile=known")
    ended = with_sshd(*BETTER_COMPUTE, "ssh", f"{getpass.getuser()}@{NODE}", *options, "exit 3")
    assert (ended.returncode, ended.stdout) == (3, b""), ended.stderr
    assert (tmp_path / "known").read_text().startswith(f"{NODE}.bc ")


def test_more_ssh_connections_than_a_node_takes_at_once(fleet: Fleet, with_sshd, tmp_path: Path) -> None:
    def connect(number: int) -> bytes:
        held = f"until [ -e {tmp_path}/go ]; do sleep 0.3; done; echo {number}"
        return with_sshd("ssh", "-F", "config", f"{NODE}.bc", held).stdout

    def all_asked() -> bool:
        return sum(one["op"] == "ssh" for one in fleet.client.get("/v1/tunnels", open=True)["items"]) >= CONNECTIONS

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        answers = pool.map(connect, range(CONNECTIONS))
        try:
            until(all_asked, what="a full node")
        finally:
            (tmp_path / "go").touch()
        assert list(answers) == [b"%d\n" % number for number in range(CONNECTIONS)]


@pytest.mark.parametrize("tool", [("scp", "-F", "config"), ("rsync", "-e", "ssh -F config")], ids=["scp", "rsync"])
def test_files_are_copied_over_ssh(with_sshd, tmp_path: Path, tool) -> None:
    if shutil.which(tool[0]) is None:
        pytest.skip(f"{tool[0]} is not installed")
    content = os.urandom(3 * MIB)
    (tmp_path / "sent").write_bytes(content)
    copied = with_sshd(*tool, "sent", f"{NODE}.bc:{tmp_path}/arrived")
    assert (copied.returncode, b"error" in copied.stderr) == (0, False), copied.stderr
    assert (tmp_path / "arrived").read_bytes() == content


def test_a_node_without_sshd_names_the_other_way(fleet: Fleet) -> None:
    ended = fleet.run("ssh", "--stdio", f"{NODE}.bc")
    assert ended.returncode == 255
    assert b"`better-compute exec node-1` opens a shell without an SSH server" in ended.stderr
