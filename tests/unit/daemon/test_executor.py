"""The executor: every ending of a command is told once, with its reason, after its processes are gone."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path

import pytest

from bettercompute.daemon.commands import progress
from bettercompute.daemon.commands.execution import CommandReport
from bettercompute.daemon.commands.process_groups import session_is_alive
from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.inventory.canonical import section_of_body
from bettercompute.delivery.commands import CommandState
from bettercompute.protocol import messages
from bettercompute.session.node.inputs import HandlerFinished, HandlerProgressed
from tests.polling import poll_async
from tests.unit.daemon.executor_bench import Bench, bench

__all__ = ["bench"]  # fixtures


async def test_a_result_is_told_with_its_signature(bench: Bench) -> None:
    async def act(context: HandlerContext) -> bytes:
        assert (context.command_id, context.kind, context.attempt) == ("c1", "inventory.refresh", 2)
        assert isinstance(context.payload, messages.InventoryRefreshPayload)
        assert list(context.payload.sections) == ["cpu"]
        assert bench.executor.running_ids == ("c1",)
        return b"result"

    bench.start(act, payload=messages.InventoryRefreshPayload(sections=["cpu"]))
    ending = await bench.ending()
    assert (ending.command_id, ending.state, ending.result) == ("c1", CommandState.SUCCEEDED, b"result")
    assert ending.signature is not None
    assert ending.signature.kid == "inventory.refresh c1 5"
    assert bench.executor.running_ids == ()


async def test_a_handlers_own_failure_keeps_its_reason(bench: Bench) -> None:
    async def act(context: HandlerContext) -> bytes:
        raise HandlerFailed("no-driver", "there is no driver")

    bench.start(act)
    ending = await bench.ending()
    assert (ending.state, ending.reason, ending.message) == (CommandState.FAILED, "no-driver", "there is no driver")


async def test_a_handlers_fault_costs_one_command(bench: Bench) -> None:
    async def act(context: HandlerContext) -> bytes:
        raise ZeroDivisionError("by design")

    bench.start(act)
    ending = await bench.ending()
    assert (ending.reason, ending.message) == ("handler-fault", "ZeroDivisionError: by design")


async def test_an_end_that_cannot_be_signed_is_an_end_all_the_same(bench: Bench) -> None:
    async def act(context: HandlerContext) -> bytes:
        return b"result"

    def cannot_sign(*_: object) -> messages.Signature:
        raise OSError("the key is gone")

    bench.executor._parts = replace(bench.executor._parts, sign=cannot_sign)
    bench.start(act)
    ending = await bench.ending()
    assert (ending.state, ending.reason, ending.message) == (
        CommandState.FAILED,
        "handler-fault",
        "OSError: the key is gone",
    )
    assert ending.signature is None
    assert bench.executor.running_ids == ()


async def test_bad_deliveries_fail_with_a_reason(bench: Bench) -> None:
    bench.start(None, payload=messages.NodeRebootPayload())
    assert (await bench.ending()).reason == "invalid-payload"
    bench.start(None, kind="logs.collect")
    assert (await bench.ending()).reason == "unsupported"


async def test_a_result_over_its_bound_is_a_failure(bench: Bench) -> None:
    async def act(context: HandlerContext) -> bytes:
        return bytes(1024 * 1024 + 1)

    bench.start(act)
    assert (await bench.ending()).reason == "result-too-large"


async def test_a_timeout_ends_the_programs_first(bench: Bench) -> None:
    async def act(context: HandlerContext) -> bytes:
        await context.run_program(
            ["sleep", "600"], environment={"PATH": os.defpath}, timeout_ms=600_000, limit_bytes=10
        )
        return b""

    bench.start(act, timeout_ms=100)
    ending = await bench.ending()
    assert (ending.state, ending.reason) == (CommandState.FAILED, "timeout")
    assert "100 ms" in ending.message


async def test_a_cancel_is_told_as_cancelled_or_with_the_real_outcome(bench: Bench) -> None:
    async def sleeps(context: HandlerContext) -> bytes:
        await context.run_program(
            ["sleep", "600"], environment={"PATH": os.defpath}, timeout_ms=600_000, limit_bytes=10
        )
        return b""

    bench.start(sleeps)
    await bench.handler.began.wait()
    bench.executor.stop("c1", "changed my mind")
    bench.executor.stop("unknown", "")
    assert (await bench.ending()).state is CommandState.CANCELLED

    async def too_late(context: HandlerContext) -> bytes:
        await context.cancelled.wait()
        return b"done already"

    bench.handler.began.clear()
    bench.start(too_late)
    await bench.handler.began.wait()
    bench.executor.stop("c1", "too late")
    assert (await bench.ending()).result == b"done already"


async def test_a_stopping_daemon_ends_processes_and_tells_nothing(bench: Bench, tmp_path: Path) -> None:
    id_file = tmp_path / "id"
    id_file.touch()

    async def act(context: HandlerContext) -> bytes:
        script = f"sleep 600 & echo $$ > {id_file}; sleep 600"
        await context.run_program(
            ["sh", "-c", script], environment={"PATH": os.defpath}, timeout_ms=600_000, limit_bytes=10
        )
        return b""

    bench.start(act, timeout_ms=600_000)
    session_id = os.getsid(int(await poll_async(id_file.read_text)))
    assert session_is_alive(session_id)
    await bench.executor.close()
    assert not session_is_alive(session_id)
    assert bench.told.empty()
    assert bench.executor.running_ids == ("c1",)


async def test_a_program_is_heard_while_it_runs(bench: Bench, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    os.mkfifo(gate)

    async def act(context: HandlerContext) -> bytes:
        script = f"echo begun; read -r _ < {gate}; echo oops >&2; head -c 100000 /dev/zero"
        outcome = await context.run_program(
            ["sh", "-c", script], environment={"PATH": os.defpath}, timeout_ms=60_000, limit_bytes=5, live=True
        )
        assert (outcome.stdout, outcome.truncated) == (b"begun", True)
        await context.run_program(
            ["echo", "a value"], environment={"PATH": os.defpath}, timeout_ms=60_000, limit_bytes=5
        )
        return b""

    bench.start(act)
    heard = await asyncio.wait_for(bench.told.get(), 30)
    assert isinstance(heard, HandlerProgressed)
    assert heard.output == messages.CommandOutput(offset=0, data=b"begun\n")
    await asyncio.to_thread(gate.write_text, "go\n")
    pieces: list[messages.CommandOutput] = []
    while isinstance(told := await asyncio.wait_for(bench.told.get(), 30), HandlerProgressed):
        assert told.output is not None
        pieces.append(told.output)
    assert sum(len(piece.data) + piece.dropped_bytes for piece in pieces) == len(b"oops\n") + 100_000
    assert max(len(piece.data) for piece in pieces) <= 65_536
    assert not any(b"value" in piece.data for piece in pieces)


async def test_reports_are_joined_and_the_last_output_is_kept(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "PROGRESS_INTERVAL_S", 0.01)
    seen = asyncio.Event()

    async def act(context: HandlerContext) -> bytes:
        await context.progress("first", 10)
        await context.output(b"hello ")
        await context.output(b"world")
        await asyncio.wait_for(seen.wait(), 30)
        await context.output(b"x" * 100_000)
        await context.progress("last", 200)
        return b""

    bench.start(act)
    first = await asyncio.wait_for(bench.told.get(), 30)
    seen.set()
    second = await asyncio.wait_for(bench.told.get(), 30)
    assert isinstance(first, HandlerProgressed)
    assert first.progress == messages.CommandProgress(stage="first", done=10, total=100, unit="percent")
    assert first.output == messages.CommandOutput(offset=0, data=b"hello world")
    assert isinstance(second, HandlerProgressed)
    assert second.progress is not None
    assert (second.progress.stage, second.progress.done) == ("last", 100)
    assert second.output is not None
    assert len(second.output.data) == 65_536
    assert (second.output.offset, second.output.dropped_bytes) == (11 + 100_000 - 65_536, 100_000 - 65_536)
    assert isinstance(await bench.told.get(), HandlerFinished)


async def test_progress_waits_while_the_session_is_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "PROGRESS_INTERVAL_S", 0.001)
    told: asyncio.Queue[CommandReport] = asyncio.Queue()
    looks: list[bool] = []

    def busy() -> bool:
        looks.append(told.empty())
        reporter.add_output(b"x" * 40_000)
        return len(looks) < 4

    reporter = progress.ProgressReporter("c1", told.put_nowait, busy=busy)
    reporter.add_output(b"begin")
    first = await asyncio.wait_for(told.get(), 30)
    assert looks == [True] * 4
    assert isinstance(first, HandlerProgressed)
    assert first.output is not None
    assert (len(first.output.data), first.output.dropped_bytes) == (65_536, 5 + 4 * 40_000 - 65_536)


async def test_sections_that_a_handler_hands_on_are_held(bench: Bench) -> None:
    changes: list[tuple[str, ...]] = []
    bench.inventory.on_change = changes.append

    async def act(context: HandlerContext) -> bytes:
        assert context.held_sections() == {}
        await context.send_sections({"cpu": section_of_body("cpu", b"cores")})
        await context.send_sections({})
        return b""

    bench.start(act)
    await bench.ending()
    assert changes == [("cpu",)]
    frames = bench.inventory.frames(["memory", "cpu"], now_ms=7)
    assert [frame.inventory.name for frame in frames] == ["cpu"]
    assert frames[0].inventory.sha256 == bench.inventory.hashes["cpu"]
