"""`better-compute exec` as a process, with pipes and in a terminal."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from bettercompute.protocol.tunnel_requests import ExecRequest
from tests.unit.cli.tunnel_api import PROGRAM, TunnelApi, closed, tunnel_api
from tests.unit.cli.window import BOUND_S, Window, until


@pytest.fixture(scope="module")
def served() -> Iterator[TunnelApi]:
    with tunnel_api() as api:
        yield api


@pytest.fixture
def api(served: TunnelApi) -> Iterator[TunnelApi]:
    served.refusal = served.cut_after = None
    served.requests.clear()
    yield served
    served.refusal = served.cut_after = None


def run(api: TunnelApi, *arguments: str, **options) -> subprocess.CompletedProcess[bytes]:
    given = {"input": b"", **options} if "stdin" not in options else options
    return subprocess.run(
        [*PROGRAM, "exec", *arguments], capture_output=True, env=api.environment, timeout=BOUND_S, check=False, **given
    )


@pytest.mark.parametrize(
    ("argv", "code"),
    [(["true"], 0), (["sh", "-c", "exit 3"], 3), (["sh", "-c", "kill -9 $$"], 137), (["no-such"], 127)],
)
def test_the_program_s_exit_code_arrives(api: TunnelApi, argv: list[str], code: int) -> None:
    assert run(api, "web-7", "--", *argv).returncode == code


def test_the_three_streams_are_the_program_s(api: TunnelApi) -> None:
    ended = run(api, "web-7", "sh", "-c", "tr a-z A-Z; echo oops >&2", input=b"abc")
    assert (ended.stdout, ended.stderr, ended.returncode) == (b"ABC", b"oops\n", 0)


def test_options_stand_before_the_program(api: TunnelApi) -> None:
    arguments = ("--why", "disk full", "web-7", "--root", "-e", "A=b", "--directory=/tmp", "--", "env", "--root", "-x")
    run(api, *arguments)
    assert api.requests == [
        ExecRequest(argv=("env", "--root", "-x"), root=True, directory="/tmp", environment={"A": "b"}, why="disk full")
    ]


def test_a_loop_keeps_its_input(api: TunnelApi) -> None:
    loop = f'while read -r line; do {" ".join(PROGRAM)} exec -n web-7 -- echo "$line"; done'
    ended = subprocess.run(
        ["sh", "-c", loop], input=b"1\n2\n3\n", capture_output=True, env=api.environment, timeout=BOUND_S, check=True
    )
    assert ended.stdout == b"1\n2\n3\n"


def test_everything_arrives(api: TunnelApi) -> None:
    ended = run(api, "web-7", "seq", "1", "2000000")
    assert ended.stdout == b"".join(b"%d\n" % number for number in range(1, 2_000_001))


def test_a_large_input_arrives_and_may_be_left_unread(api: TunnelApi) -> None:
    large = os.urandom(1 << 20) * 20
    assert (
        run(api, "web-7", "sha256sum", input=large).stdout
        == subprocess.run(["sha256sum"], input=large, capture_output=True, check=True).stdout
    )
    assert run(api, "web-7", "head", "-c", "3", input=large).stdout == large[:3]


def test_a_reader_that_has_enough_ends_it_quietly(api: TunnelApi) -> None:
    line = f"{' '.join(PROGRAM)} exec web-7 -- seq 1 100000000 | head -2; echo ${{PIPESTATUS[0]}}"
    ended = subprocess.run(["bash", "-c", line], capture_output=True, env=api.environment, timeout=BOUND_S, check=True)
    assert (ended.stdout, ended.stderr) == (b"1\n2\n141\n", b"")


def test_a_paused_reader_loses_nothing_and_the_api_hears_of_it(api: TunnelApi) -> None:
    signs = api.signs_of_life
    script = (
        "from bettercompute.session import tunnels; tunnels.ALIVE_INTERVAL_S = 0.1;"
        "from bettercompute.cli.better_compute import main; main()"
    )
    command = [sys.executable, "-c", script, "exec", "-n", "web-7", "--", "seq", "1", "3000000"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=api.environment) as process:
        assert process.stdout is not None
        first = process.stdout.read(10)
        until(lambda: api.signs_of_life > signs + 1)
        assert first + process.stdout.read() == b"".join(b"%d\n" % number for number in range(1, 3_000_001))
    assert process.returncode == 0


def test_a_full_disk_is_named(api: TunnelApi) -> None:
    with Path("/dev/full").open("wb") as full:
        ended = subprocess.run(
            [*PROGRAM, "exec", "web-7", "--", "seq", "9"],
            stdin=subprocess.DEVNULL,
            stdout=full,
            stderr=subprocess.PIPE,
            env=api.environment,
            timeout=BOUND_S,
            check=False,
        )
    assert (ended.returncode, ended.stderr) == (255, b"error: the output cannot be written: No space left on device\n")


@pytest.mark.parametrize("messages", [1, 3])
def test_a_lost_connection_is_never_a_success(api: TunnelApi, messages: int) -> None:
    api.cut_after = messages
    ended = run(api, "web-7", "seq", "1", "1000000")
    assert ended.returncode == 255
    assert b"was lost" in ended.stderr


def test_refusals_name_the_next_step(api: TunnelApi) -> None:
    unknown = run(api, "web-8", "ls")
    assert (unknown.returncode, unknown.stderr) == (255, b"error: there is no node web-8\n")
    api.refusal = closed(reason="not-connected")
    away = run(api, "web-7", "ls")
    assert away.returncode == 255
    assert b"`better-compute nodes show web-7`" in away.stderr
    api.refusal = closed(reason="login-denied", message="ask \x1b[2Jan admin")
    assert run(api, "web-7", "ls").stderr == "error: ask \ufffd[2Jan admin\n".encode()


def test_closed_streams_stay_closed(api: TunnelApi) -> None:
    line = f"{' '.join(PROGRAM)} exec web-7 -- sh -c 'echo 1; exit 4' <&- >&- 2>&-"
    assert subprocess.run(["sh", "-c", line], env=api.environment, timeout=BOUND_S, check=False).returncode == 4


def test_an_ended_client_ends_the_program(api: TunnelApi) -> None:
    with subprocess.Popen(
        [*PROGRAM, "exec", "-n", "web-7", "--", "sh", "-c", "echo on; sleep 600"],
        stdout=subprocess.PIPE,
        env=api.environment,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.read(3) == b"on\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(BOUND_S) == -signal.SIGINT
    until(lambda: api.programs[-1].poll() is not None)


@pytest.fixture
def window(api: TunnelApi) -> Iterator[Callable[..., Window]]:
    opened: list[Window] = []

    def open_window(*arguments: str, **options: int) -> Window:
        opened.append(Window(api.environment, *arguments, **options))
        return opened[-1]

    yield open_window
    for one in opened:
        if one.process.poll() is None:
            one.process.kill()
        one.process.wait()
        os.close(one.master)
        os.close(one.slave)


def test_a_shell_in_a_terminal(window: Callable[..., Window]) -> None:
    shell = window("exec", "web-7", rows=31, columns=97)
    shell.type("PS1='> '; stty size; tty\n")
    shell.wait_for("31 97")
    shell.wait_for("/dev/pts/")
    shell.resize(20, 60)
    until(lambda: (shell.type("stty size\n"), time.sleep(0.1), "20 60" in shell.text)[2])
    shell.type("sh -c 'while :; do echo on; sleep 0.1; done'\n")
    shell.wait_for("on\non")  # the echo of the command has the word too
    shell.type("\x03")
    shell.type("echo code $?\n")
    shell.wait_for("code 130")
    shell.type("exit 7\n")
    assert shell.ended() == 7
    assert shell.as_before()


def test_vim_edits_a_file_and_a_cut_restores_the_window(
    window: Callable[..., Window], tmp_path: Path, api: TunnelApi
) -> None:
    path = tmp_path / "motd"
    editor = window("exec", "-it", "web-7", "--", "vim", "-u", "NONE", str(path))
    editor.wait_for("motd")
    editor.type("ihello\x1b:w\r")
    until(lambda: path.exists() and path.read_text() == "hello\n")
    editor.read()
    switched_on = b"\x1b[?1h" in editor.written
    editor.process.send_signal(signal.SIGTERM)
    assert editor.ended() == -signal.SIGTERM
    assert editor.as_before()
    assert (b"\x1b[?1l" in editor.written) == switched_on
    until(lambda: api.programs[-1].poll() is not None)


def test_the_keys_that_leave(window: Callable[..., Window]) -> None:
    away = window("exec", "-it", "web-7", "--", "cat")
    until(lambda: not away.as_before())  # until then, the window itself would echo the keys too
    away.type("a~.b\r")
    away.wait_for_lines("a~.b", "a~.b")
    away.type("~~.\r")
    away.wait_for_lines("a~.b", "a~.b", "~.", "~.")
    away.type("~.")
    assert away.ended() == 255
    assert "~.\n\nerror: disconnected with `~.`" in away.text
    assert away.as_before()


@pytest.mark.parametrize("messages", [2])
def test_a_lost_connection_restores_the_terminal(window: Callable[..., Window], api: TunnelApi, messages: int) -> None:
    api.cut_after = messages
    program = r"printf '\033[?25l\033[?1049h'; while sleep 0.2; do echo x; done"
    lost = window("exec", "-it", "web-7", "--", "sh", "-c", program)
    assert lost.ended() == 255
    assert lost.as_before()
    assert lost.written.index(b"\x1b[?1049l") < lost.written.index(b"\x1b[?25h") < lost.written.index(b"was lost")
