"""Real processes: a development stack as an operator starts it, and what tests ask of it."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import io
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock
from zoneinfo import ZoneInfo

import asyncpg
import httpx
import pytest
import uvloop

from bettercompute.cli import better_compute
from bettercompute.cli.client import ApiClient
from tests.polling import poll

# Each says only that something will never come: processes start here that share two cores with other tests.
READY_S = 120.0
WAIT_S = 120.0
BETTER_COMPUTE = (sys.executable, "-m", "bettercompute.cli.better_compute")
BCD = (sys.executable, "-m", "bettercompute.cli.bcd")


def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Run on the loop that the product runs on: FakeDaemons share two cores with what they test."""
    return {"uvloop": uvloop.new_event_loop}


def run_here(
    main: Callable[[], None],
    *arguments: str,
    environment: Mapping[str, str] | None = None,
    check: bool = True,
) -> subprocess.CompletedProcess[str]:
    """Run a command line whole, from its arguments to its exit code, without half a second of a new interpreter."""
    # With a buffer below the text, as a real standard output has it: programs write bytes there.
    printed, told = (io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True) for _ in range(2))
    code = 0
    with (
        mock.patch.dict(os.environ, environment or {}),
        mock.patch.object(sys, "argv", list(arguments)),
        mock.patch.object(sys, "stdin", io.StringIO()),
        contextlib.redirect_stdout(printed),
        contextlib.redirect_stderr(told),
    ):
        try:
            main()
        except SystemExit as ended:
            code = ended.code if isinstance(ended.code, int) else int(ended.code is not None)
    texts = []
    for stream in (printed, told):
        stream.seek(0)
        texts.append(stream.read())
    done = subprocess.CompletedProcess(arguments, code, *texts)
    assert not check or code == 0, f"{' '.join(arguments)} exited with {code}: {done.stderr}"
    return done


@dataclass(frozen=True)
class Stack:
    """A running `better-compute dev --json`: its ready line, and a client with its token."""

    ready: dict[str, Any]
    client: ApiClient
    process: subprocess.Popen[str]

    @property
    def environment(self) -> dict[str, str]:
        """What the command line finds the stack by."""
        return {
            **os.environ,
            "BETTER_COMPUTE_API": self.ready["api"],
            "BETTER_COMPUTE_TOKEN": self.ready["operator_token"],
        }

    def run(self, *arguments: str, check: bool = True, token: str = "") -> subprocess.CompletedProcess[str]:
        """Run `better-compute` against the stack, with the operator's token or this one."""
        environment = {**self.environment, **({"BETTER_COMPUTE_TOKEN": token} if token else {})}
        return run_here(better_compute.main, "better-compute", *arguments, environment=environment, check=check)


@contextlib.contextmanager
def dev_stack(*arguments: str, program: tuple[str, ...] = BETTER_COMPUTE, **options: Any) -> Iterator[Stack]:
    """Run a development stack until the block ends. `options` are those of `Popen`."""
    process = subprocess.Popen([*program, "dev", "--json", *arguments], stdout=subprocess.PIPE, text=True, **options)
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, f"the stack ended with {process.wait(READY_S)}: {_last_error_line()}"
        ready = json.loads(line)
        if "--dir" not in arguments:
            with ThreadPoolExecutor(1) as thread:  # the caller may be in an event loop
                thread.submit(asyncio.run, _commit_without_flush(ready["database"])).result()
        client = ApiClient(address=ready["api"], token=ready["operator_token"])
        yield Stack(ready, client, process)
        client.close()
    finally:
        process.terminate()
        process.communicate(timeout=READY_S)


def _last_error_line() -> str:
    """Return what a child wrote last to the standard error that pytest captures, so that pytest's summary shows it."""
    try:
        return os.pread(2, 500, max(0, os.fstat(2).st_size - 500)).decode(errors="replace").strip().rpartition("\n")[2]
    except OSError:
        return "see its standard error"


async def _commit_without_flush(dsn: str) -> None:
    """Other tests write whole disk images. A flush that waits behind them would cost the gateway its lease."""
    connection = await asyncpg.connect(dsn)
    try:
        await connection.execute("ALTER SYSTEM SET synchronous_commit = off")
        await connection.execute("SELECT pg_reload_conf()")
    finally:
        await connection.close()


@pytest.fixture(scope="session")
def stack() -> Iterator[Stack]:
    """One stack without nodes for all tests of this process that only add nodes of their own."""
    with dev_stack() as running:
        # Starting the API blocks the event loop. The gateway refuses sessions until it has measured a short lag again.
        until(lambda: loop_lag_s(running) < 0.1, what="an idle gateway")
        yield running


def loop_lag_s(stack: Stack) -> float:
    headers = {"authorization": f"Bearer {stack.ready['operator_token']}"}
    metrics = httpx.get(f"{stack.ready['api']}/metrics", headers=headers, trust_env=False, timeout=WAIT_S).text
    return float(re.findall(r"(?m)^\w+loop_lag_seconds (.+)", metrics)[0])


until = functools.partial(poll, timeout_s=WAIT_S)


def far_from_now() -> str:
    """Return a time for a backup schedule, such as `13:05 Europe/Berlin`, that is not reached while the tests run."""
    return f"{datetime.now(ZoneInfo('Europe/Berlin')) + timedelta(hours=12):%H:%M} Europe/Berlin"


@pytest.fixture
def provisioned(stack: Stack, tmp_path: Path, request: pytest.FixtureRequest) -> tuple[str, Path]:
    """A node of the session's stack that this test alone uses: its id and the folder of its identity."""
    node_id = f"n{os.getpid()}-{abs(hash(request.node.nodeid)) % 10**9}"
    stack.run("nodes", "provision", node_id, "--out", str(tmp_path / "identity"))
    return node_id, tmp_path / "identity"
