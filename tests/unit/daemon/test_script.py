"""Scripts under the real executor, with real programs."""

from __future__ import annotations

import asyncio
import getpass
import os
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from bettercompute.daemon.access import AccessSettings
from bettercompute.daemon.commands.process_groups import session_is_alive
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import script_root, script_run
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.delivery.commands import CommandState
from bettercompute.pki import quorum
from bettercompute.pki.trust import CommandRoot
from bettercompute.protocol import messages
from bettercompute.session.node.authority import UNRESTRICTED, CommandAuthority
from bettercompute.session.node.inputs import HandlerFinished
from tests.unit.daemon.handler_bench import HandlerBench, handler_bench

SIGNED = CommandAuthority(command_roots=(CommandRoot(certificate=None),))
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root becomes another user")
ORDINARY = "nobody" if os.geteuid() == 0 else ""


@pytest.fixture
def access() -> AccessSettings:
    return AccessSettings(user="nobody")


@pytest.fixture
def authority() -> CommandAuthority:
    return SIGNED


@pytest.fixture
async def bench(tmp_path: Path, access: AccessSettings, authority: CommandAuthority) -> AsyncIterator[HandlerBench]:
    handlers = (script_run.create_handler, script_root.create_handler)
    async with handler_bench(tmp_path, DaemonConfig(access=access), *handlers, authority=authority) as bench:
        yield bench


def argv(*words: str, **more: object) -> messages.ScriptPayload:
    return messages.ScriptPayload(argv=words, **more)


def result(ended: HandlerFinished) -> messages.ScriptResult:
    return messages.ScriptResult.FromString(ended.result)


async def test_a_program_runs_without_a_shell(bench: HandlerBench) -> None:
    ended = await bench.run("script.run", argv("printf", "%s|", "a b", "$HOME", "*"))
    assert (ended.state, ended.reason) == (CommandState.SUCCEEDED, "")
    assert result(ended).stdout.data == b"a b|$HOME|*|"
    assert result(ended).user == (ORDINARY or result(ended).user)


async def test_an_exit_code_is_a_failure_that_shows_its_output(bench: HandlerBench) -> None:
    ended = await bench.run("script.run", argv("sh", "-c", "echo out; echo err >&2; exit 3"))
    assert (ended.state, ended.reason) == (CommandState.FAILED, "exit-code")
    assert ended.message == "the program ended with exit code 3"
    found = result(ended)
    assert (found.exit_code, found.stdout.data, found.stderr.data) == (3, b"out\n", b"err\n")


def schedule(at_s: int, mode: str = "reboot") -> str:
    return f"printf 'USEC={at_s}000000\\nMODE={mode}\\n' > run/systemd/shutdown/scheduled"


@pytest.mark.parametrize(
    ("before", "script", "expected"),
    [
        ("", "true", None),
        ("", schedule(1_060), 60_000),
        ("", schedule(1_060, "kexec") + "; exit 1", 60_000),
        ("", schedule(999), 0),
        ("", schedule(1_060, "dry-reboot"), None),
        ("", schedule(1_060, "poweroff"), None),
        (schedule(9_000), "true", None),
        (schedule(9_000), schedule(1_060), 60_000),
        ("", "echo 'echo b true' >> busctl", 0),
        ("", "echo 'echo stopping' >> systemctl", 0),
    ],
)
async def test_the_result_says_when_the_script_reboots_the_machine(tmp_path, monkeypatch, before, script, expected):
    for folder in ("system", "shutdown"):
        (tmp_path / "run/systemd" / folder).mkdir(parents=True)
    for name in ("busctl", "systemctl"):
        (tmp_path / name).write_text("#!/bin/sh\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    root = replace(HostRoot.live(), folder=tmp_path)

    def create_handler(dependencies):
        monkeypatch.setattr(type(dependencies.world.clock), "now_ms", lambda _: 1_000_000)
        return script_run.create_handler(replace(dependencies, root=lambda: root))

    config = DaemonConfig(access=AccessSettings(user=getpass.getuser()))
    async with handler_bench(tmp_path, config, create_handler, authority=SIGNED) as bench:
        for text in (before or "true", script):
            found = result(await bench.run("script.run", argv("sh", "-c", text, directory=str(tmp_path))))
    assert (found.reboot_in_ms if found.HasField("reboot_in_ms") else None) == expected


async def test_a_signal_is_an_exit_code_as_a_shell_has_it(bench: HandlerBench) -> None:
    assert result(await bench.run("script.run", argv("sh", "-c", "kill -KILL $$"))).exit_code == 137


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo $1 ${0##*/}\n", b"you script\n"),
        ("#!/bin/bash -e\necho $1 ${BASH_VERSION:+bash}; false; echo no", b"you bash\n"),
        ("\ufeff#!/bin/sh\r\necho $1\r\nexit 1\r\n", b"you\n"),
        ("#!/bin/sh\nprintf 'a\r\n'\n", b"a\r\n"),
        ("#!/usr/bin/env -S python3 -I\nimport sys; print(sys.argv[1], sys.flags.isolated)", b"you 1\n"),
    ],
    ids=["no interpreter", "an interpreter with its option", "saved by Windows", "a return that is meant", "env"],
)
async def test_a_script_is_read_by_its_interpreter(bench: HandlerBench, script: str, expected: bytes) -> None:
    ended = await bench.run("script.run", argv("you", script=script))
    assert result(ended).stdout.data.startswith(expected), result(ended)


async def test_variables_input_and_directory(bench: HandlerBench) -> None:
    payload = argv(
        "sh", "-c", 'pwd >/dev/stdout; echo "$TOKEN"; cat /dev/stdin', directory="/usr", input=b"x" * 500_000
    )
    payload.variables.add(name="TOKEN", value="a b")
    found = result(await bench.run("script.run", payload))
    assert found.stdout.data[-65_536:] == b"x" * 65_536
    assert found.stdout.dropped_bytes == len("/usr\na b\n") + 500_000 - 65_536


async def test_long_output_is_kept_at_its_end_and_shown_live(bench: HandlerBench) -> None:
    found = result(await bench.run("script.run", argv("seq", "1", "2000000")))
    assert found.stdout.data.endswith(b"\n1999999\n2000000\n")
    assert len(found.stdout.data) == 65_536
    assert len(found.stdout.data) + found.stdout.dropped_bytes == 14_888_896
    assert bench.progressed[-1].output.data.endswith(b"2000000\n")


@pytest.mark.parametrize(
    ("payload", "reason", "sentence"),
    [
        (argv(), "invalid-payload", "it names no program"),
        (argv("true", user="nobody"), "invalid-payload", "no other kind takes it"),
        (argv("no-such-program"), "no-program", "no-such-program"),
        (argv("/etc/passwd"), "not-executable", "/etc/passwd: Permission denied"),
        (argv("true", directory="/no/such"), "no-directory", "/no/such"),
        (argv(script="#!/opt/no/such -x\n"), "no-program", "/opt/no/such"),
        (argv("true", variables=[messages.ScriptVariable(name="A=B")]), "invalid-payload", "the variable 'A=B'"),
    ],
)
async def test_what_cannot_run_says_why(
    bench: HandlerBench, payload: messages.ScriptPayload, reason: str, sentence: str
) -> None:
    ended = await bench.run("script.run", payload)
    assert (ended.state, ended.reason) == (CommandState.FAILED, reason)
    assert sentence in ended.message


async def test_a_cancel_ends_all_that_a_script_started(bench: HandlerBench) -> None:
    # With `set -m`, background jobs have process groups of their own.
    bench.start("script.run", argv("bash", "-c", "set -m; sleep 600 & sleep 600 & echo $$; wait"))
    async with asyncio.timeout(30):
        while not (output := (await bench.told.get()).output):
            pass
    session = int(output.data)
    assert session_is_alive(session)
    bench.executor.stop("c1", "an operator's cancel")
    assert (await bench.ending()).state is CommandState.CANCELLED
    assert not session_is_alive(session)


async def test_a_timeout_has_the_output_so_far(bench: HandlerBench) -> None:
    ended = await bench.run("script.run", argv("sh", "-c", "echo stuck >&2; exec sleep 600"), timeout_ms=1_000)
    live = b"".join(told.output.data for told in bench.progressed if told.output)
    assert (ended.reason, result(ended).exit_code, result(ended).stderr.data) == ("timeout", 255, live)


async def test_nobody_is_root_as_it_comes(bench: HandlerBench) -> None:
    ended = await bench.run("script.root", argv("id", "-u"))
    assert (ended.state, ended.reason) == (CommandState.FAILED, "not-allowed")
    assert "set `root = true` in [access]" in ended.message


def approvers() -> CommandAuthority:
    held = quorum.ApproverSet(epoch=1, threshold=1, keys=(b"key",), tiers=(1,), unbatched_per_hour=0)
    return CommandAuthority(command_roots=SIGNED.command_roots, approvers=held)


RULES: Sequence[tuple[str, AccessSettings, CommandAuthority, str]] = [
    ("script.run", AccessSettings(user="nobody"), UNRESTRICTED, "signing-off"),
    ("script.root", AccessSettings(root=True), UNRESTRICTED, "signing-off"),
    ("script.run", AccessSettings(ops=("exec",)), SIGNED, "not-allowed"),
    ("script.run", AccessSettings(user="no-such-user"), SIGNED, "not-allowed"),
    ("script.run", AccessSettings(user="nobody"), approvers(), "nobody"),
    ("script.run", AccessSettings(user="root"), SIGNED, "root"),
    ("script.run", AccessSettings(user="root"), approvers(), "approval-required"),
    ("script.root", AccessSettings(root=True), SIGNED, "root"),
    ("script.root", AccessSettings(root=True), approvers(), "root"),  # approved: the session has checked that
]


@as_root
@pytest.mark.parametrize(("kind", "access", "authority", "outcome"), RULES)
async def test_who_may_be_whom(bench: HandlerBench, kind: str, outcome: str) -> None:
    ended = await bench.run(kind, argv("id", "-un"))
    assert ended.reason or result(ended).stdout.data.decode().strip() == outcome
    assert not ended.reason or ended.reason == outcome


def kept_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


async def test_a_secret_reaches_the_program_and_none_of_what_is_kept(bench: HandlerBench, tmp_path: Path) -> None:
    bench.secrets["secret://ngc"] = b"correct horse"
    variables = [messages.ScriptVariable(name="KEY", value_ref="secret://ngc")]
    ended = await bench.run("script.run", argv("sh", "-c", "echo ${#KEY}; env >&2; exit 3", variables=variables))
    assert result(ended).stdout.data == b"13\n"
    assert b"KEY=***\n" in result(ended).stderr.data
    assert "horse" not in repr((ended, bench.progressed))
    assert "journal" in str(kept_in(tmp_path))
    assert not any(b"correct horse" in content for content in kept_in(tmp_path).values())
