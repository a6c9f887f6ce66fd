"""The fork server: one serves many programs, none stays without work, and its end costs no later program."""

import asyncio
import errno
import os
import signal
import socket
import subprocess
import sys
from dataclasses import replace

import psutil
import pytest
from structlog.testing import capture_logs

from bettercompute.daemon.commands import forkserver
from bettercompute.daemon.commands.forkserver import ForkServer
from bettercompute.daemon.commands.process_groups import session_is_alive
from tests.node_programs import FORKSERVER
from tests.pidfds import pidfd_open
from tests.unit.daemon.program_bench import ENVIRONMENT, Line, Marks, exited, group_of, programs, run


async def parent(runner):
    return int((await run(runner, "sh", "-c", "echo $PPID")).stdout)


async def test_programs_that_run_at_once_share_a_server_and_keep_their_own_exit_codes():
    runner = programs(Marks())
    outcomes = await asyncio.gather(*(run(runner, "sh", "-c", f"echo $PPID; exit {code}") for code in range(40)))
    assert [outcome.exit_code for outcome in outcomes] == list(range(40))
    [server] = {int(outcome.stdout) for outcome in outcomes}
    assert psutil.Process(server).name() == FORKSERVER
    assert FORKSERVER in psutil.Process(server).cmdline()
    assert psutil.Process(server).children() == []


async def test_an_idle_server_ends_but_not_below_a_program():
    runner = replace(programs(Marks()), forkserver=ForkServer(idle_s=0.05))
    outcome = await run(runner, "sh", "-c", "sleep 0.3; echo $PPID; exit 5")
    assert outcome.exit_code == 5
    server = int(outcome.stdout)
    async with asyncio.timeout(30):
        while psutil.pid_exists(server):  # noqa: ASYNC110 - a zombie exists too
            await asyncio.sleep(0.02)
    assert await parent(runner) != server


async def test_a_request_that_an_ending_server_has_not_read_goes_to_the_next():
    runner = programs(Marks())
    server = await parent(runner)
    os.kill(server, signal.SIGSTOP)
    waiting = asyncio.gather(parent(runner), parent(runner))
    await asyncio.sleep(0)
    os.kill(server, signal.SIGKILL)
    first, second = await waiting
    assert first == second != server


async def test_a_program_whose_server_is_killed_is_ended_and_counts_as_killed():
    marks = Marks()
    runner = programs(marks)
    with capture_logs() as logs:
        outcome = await run(runner, "sh", "-c", "kill -9 $PPID; exec sleep 600")
    assert (outcome.exit_code, outcome.timed_out, outcome.left_running) == (-signal.SIGKILL, False, ())
    assert [line["log_level"] for line in logs if FORKSERVER in line["event"]] == ["warning"]
    assert not session_is_alive(group_of(marks))
    assert (await run(runner, "true")).exit_code == 0


async def test_signals_that_ask_do_not_end_the_server():
    outcome = await run(programs(Marks()), "sh", "-c", "kill -TERM $PPID; kill -HUP $PPID; kill -INT $PPID; exit 4")
    assert outcome.exit_code == 4


async def test_the_server_ends_with_its_owner():
    runner = programs(Marks())
    server = pidfd_open(await parent(runner))
    del runner
    await exited(server)


async def test_a_program_gets_its_own_descriptors_and_none_of_another(tmp_path):
    runner, line = programs(Marks()), Line(tmp_path / "line")
    other = asyncio.create_task(run(runner, "sh", "-c", f"echo > {line.path}; sleep 600"))
    await line.read()
    files = [os.open(tmp_path / f"file-{number}", os.O_CREAT) for number in range(12)]
    paths = "(f'/dev/fd/{number}' for number in range(3, 1000))"
    script = f"import os; print([(path, os.readlink(path)) for path in {paths} if os.path.exists(path)])"
    try:
        argv = (sys.executable, "-c", script)
        outcome = await runner(argv, environment=ENVIRONMENT, timeout_ms=30_000, limit_bytes=9999, inherited=(*files,))
    finally:
        runner.cancelled.set()
        await asyncio.gather(other, return_exceptions=True)
        for file in files:
            os.close(file)
    expected = [(f"/dev/fd/{file}", f"{tmp_path}/file-{number}") for number, file in enumerate(files)]
    assert outcome.stdout.decode() == f"{expected}\n"


def change_server(monkeypatch, statement):
    *options, code, name, folder = forkserver._ARGUMENTS
    monkeypatch.setattr(forkserver, "_ARGUMENTS", (*options, f"{statement}\n{code}", name, folder))


async def test_a_fork_that_fails_is_the_error_of_its_program(monkeypatch):
    change_server(monkeypatch, f"import posix\ndef fail(): raise OSError({errno.EAGAIN}, '')\nposix.fork = fail")
    marks = Marks()
    with pytest.raises(BlockingIOError):
        await run(programs(marks), "true")
    assert marks.writes == []


async def test_a_server_that_cannot_start_is_an_error_with_its_fix(monkeypatch):
    change_server(monkeypatch, "raise SystemExit(1)")
    with pytest.raises(OSError, match="install bcd again"):
        await run(programs(Marks()), "true")


def test_the_server_loads_no_module_that_is_written_in_python():
    def loaded(*arguments):
        command = [sys.executable, "-X", "importtime", *arguments]
        # Without a socket the server would fail, and Python 3.13 imports many modules to print a traceback.
        ours, its = socket.socketpair(type=socket.SOCK_SEQPACKET)
        ours.close()
        with its:
            ended = subprocess.run(command, stdin=its, capture_output=True, text=True, timeout=30, check=True)
        return {line.split()[-1] for line in ended.stderr.splitlines() if line.startswith("import time")}

    written_in_c = {"_socket", "errno", "fcntl", "resource", "select"}
    assert loaded(*forkserver._ARGUMENTS, "0") - loaded("-I", "-S", "-c", "") - written_in_c == {"gate"}
