"""What a tunnel needs of a program: a user, a directory, a terminal, and every byte."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pwd
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import pytest

from bettercompute.daemon.access import HostUser, base_environment
from bettercompute.daemon.commands.process_groups import session_is_alive
from bettercompute.daemon.commands.programs import (
    HANG_UP,
    Program,
    ProgramOutput,
    ProgramStarter,
    RunningProgram,
    StopPolicy,
)
from bettercompute.daemon.journal.records import Write
from bettercompute.daemon.program_ends import DirectoryFailed, exit_status, explain_start_failure
from bettercompute.protocol.tunnel_requests import TerminalSize

ENVIRONMENT = {"PATH": os.defpath, "TERM": "dumb"}
SIZE = TerminalSize(40, 120)
BOUND_S = 60
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root becomes another user")


async def write(_: Write) -> None:
    return None


@contextlib.asynccontextmanager
async def started(
    *argv: str,
    terminal: TerminalSize | None = None,
    user: HostUser | None = None,
    directory: str = "",
    environment: Mapping[str, str] = ENVIRONMENT,
    ending: StopPolicy = HANG_UP,
) -> AsyncIterator[RunningProgram]:
    program = Program(argv=argv, environment=environment, user=user, directory=directory, terminal=terminal)
    async with asyncio.timeout(BOUND_S), ProgramStarter("space", write).run(program, owner_id="t", ending=ending) as it:
        yield it


async def all_of(stream: ProgramOutput) -> bytes:
    pieces = []
    while piece := await stream.read():
        pieces.append(piece)
    return b"".join(pieces)


async def until(stream: ProgramOutput, text: bytes) -> bytes:
    seen = b""
    while text not in seen:
        piece = await stream.read()
        assert piece, seen
        seen += piece
    return seen


def nobody() -> HostUser:
    entry = pwd.getpwnam("nobody")
    return HostUser(
        name="nobody", uid=entry.pw_uid, gid=entry.pw_gid, groups=(entry.pw_gid,), home="/nonexistent", shell="/bin/sh"
    )


async def test_pipes_carry_both_ways_and_the_exit_code() -> None:
    async with started("sh", "-c", "cat /dev/stdin; echo oops >&2; exit 3") as program:
        assert program.errors is not None
        reading = asyncio.create_task(all_of(program.output))
        errors = asyncio.create_task(all_of(program.errors))
        await program.input.write(b"x" * 1_000_000)
        await program.input.end()
        assert exit_status(await program.finish()) == 3
        assert await reading == b"x" * 1_000_000
        assert await errors == b"oops\n"


async def test_a_slow_reader_gets_everything() -> None:
    async with started("seq", "1", "200000") as program:
        finishing = asyncio.create_task(program.finish())
        first = await program.output.read()
        assert not finishing.done()  # the program waits for its reader, and bcd keeps nothing
        rest = await all_of(program.output)
        assert (first + rest).split() == [b"%d" % number for number in range(1, 200001)]
        assert await finishing == 0


async def test_what_a_program_left_in_the_pipe_comes_after_its_end() -> None:
    async with started("echo", "last words") as program:
        assert await program.finish() == 0
        assert await all_of(program.output) == b"last words\n"


async def test_a_terminal_is_one() -> None:
    script = "tty; stty size; exec 3</dev/tty && echo controlling; read -r word; stty size; echo got $word; cat; exit 4"
    async with started("sh", "-c", script, terminal=SIZE) as program:
        said = await until(program.output, b"controlling\r\n")
        assert said.startswith(b"/dev/pts/")
        assert b"\r\n40 120\r\n" in said
        program.resize(TerminalSize(24, 80))
        await program.input.write(b"hello\n")
        assert b"24 80\r\n" in await until(program.output, b"got hello\r\n")
        await program.input.end()
        assert await program.finish() == 4


async def test_ctrl_c_ends_the_program_in_front() -> None:
    async with started("sh", "-c", "echo on; exec sleep 600", terminal=SIZE) as program:
        await until(program.output, b"on\r\n")
        await program.input.write(b"\x03")
        assert exit_status(await program.finish()) == 130


async def test_a_terminal_loses_nothing() -> None:
    async with started("seq", "1", "200000", terminal=SIZE) as program:
        finishing = asyncio.create_task(program.finish())
        assert (await all_of(program.output)).split() == [b"%d" % number for number in range(1, 200001)]
        assert await finishing == 0


async def test_the_end_of_a_shell_ends_its_jobs() -> None:
    """Jobs of an interactive shell have process groups of their own, and the shell ignores TERM."""
    async with started("bash", "--norc", "-i", terminal=SIZE) as program:
        await program.input.write(b"sleep 600 & sleep 601 & echo started $((1 + 1))\n")
        await until(program.output, b"started 2\r\n")
        session = program.process_id
        assert session_is_alive(session)
    assert not session_is_alive(session)


async def test_a_reader_is_woken_by_the_end() -> None:
    async with started("sleep", "600") as program:
        reading = asyncio.create_task(all_of(program.output))
        writing = asyncio.create_task(program.input.write(b"x" * 10_000_000))
        await asyncio.sleep(0)
        await program.end()
        assert await reading == b""
        with pytest.raises(BrokenPipeError):
            await writing


@as_root
@pytest.mark.parametrize("terminal", [None, SIZE], ids=["pipes", "terminal"])
async def test_a_program_is_its_user(terminal: TerminalSize | None) -> None:
    script = "id -un; id -G; umask; cat /proc/self/oom_score_adj; pwd; exec 3<>$(tty) && echo own"
    environment = base_environment(nobody(), {})
    async with started("sh", "-c", script, user=nobody(), terminal=terminal, environment=environment) as program:
        reading = asyncio.create_task(all_of(program.output))
        await program.finish()
        name, groups, umask, score, directory, *own = (await reading).decode().split()
    assert (name, groups, umask, score, directory) == ("nobody", str(nobody().gid), "0022", "0", "/")
    assert own == (["own"] if terminal else [])


@pytest.mark.parametrize(
    ("argv", "directory", "reason", "sentence"),
    [
        (["no-such-program"], "", "no-program", "no-such-program: No such file or directory"),
        (["/etc/passwd"], "", "not-executable", "/etc/passwd: Permission denied"),
        (["true"], "/no/such", "no-directory", "/no/such: No such file or directory"),
    ],
)
async def test_what_cannot_start_says_why(argv: list[str], directory: str, reason: str, sentence: str) -> None:
    with pytest.raises(OSError) as caught:
        async with started(*argv, directory=directory):
            pass
    found, message = explain_start_failure(caught.value)
    assert found == reason
    assert sentence in message


@as_root
async def test_a_directory_is_judged_as_the_user(tmp_path: Path) -> None:  # pytest makes the folder for root alone
    with pytest.raises(DirectoryFailed, match="Permission denied") as caught:
        async with started("true", user=nobody(), directory=str(tmp_path)):
            pass
    assert explain_start_failure(caught.value)[0] == "no-directory"


async def test_a_text_without_interpreter_is_one_for_the_shell(tmp_path: Path) -> None:
    script = tmp_path / "hello"
    script.write_text("echo hello $1\n")
    script.chmod(0o700)
    async with started(str(script), "you") as program:
        assert await program.finish() == 0
        assert await all_of(program.output) == b"hello you\n"
