"""Chains of programs, such as `nbdcopy | zstd | age`, and the threads that feed or drain them."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import resource
import shutil
import signal
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO, Final, TypeAlias, TypeVar

from bettercompute.daemon.instances.folders import disk_full
from bettercompute.daemon.instances.programs import ProgramFailed, yield_memory_first
from bettercompute.daemon.tasks import run_all

__all__ = ["Argv", "drain", "feed", "in_thread", "launch", "pack", "unpack"]

Argv: TypeAlias = Sequence[str | os.PathLike[str]]

# With the default of 64 KiB, the programs would spend more time on waking each other than on their work.
_PIPE_BYTES: Final = 1 << 20
_END_S: Final = 10

_T = TypeVar("_T")


def pack(*, compressed: bool, recipients: Sequence[str]) -> list[Argv]:
    """Return the programs that turn a disk into a file for the backup storage."""
    programs: list[Argv] = []
    if compressed:
        programs.append(("zstd", "-q", "-1", "--threads=2"))
    if recipients:
        programs.append(("age", "-e", *(f"--recipient={recipient}" for recipient in recipients)))
    return programs


def unpack(*, compressed: bool, identity: Path | None, sparse: bool) -> list[Argv]:
    """Return the programs that undo `pack`. `sparse` leaves holes for zeros, which only a file can have."""
    programs: list[Argv] = []
    if identity is not None:
        programs.append(("age", "-d", "-i", identity))
    if compressed:
        programs.append(("zstd", "-q", "-d", "-c", "--sparse" if sparse else "--no-sparse"))
    return programs


async def drain(programs: Sequence[Argv], take: Callable[[BinaryIO], Awaitable[_T]], *, source: BinaryIO | None) -> _T:
    """Pipe `source` through the programs, and let `take` read the output. `source` None means no input."""
    if not programs and source is not None:
        return await take(source)
    reader, writer = _pipe()
    taken: list[_T] = []  # `run_all` returns no results, so `read` leaves its result here

    async def read() -> None:
        taken.append(await take(reader))

    with reader, writer:
        await run_all(_run(programs, source, writer), read())
    return taken[0]


async def feed(
    programs: Sequence[Argv], give: Callable[[BinaryIO], Awaitable[None]], *, sink: BinaryIO | None, bytes_max: int = 0
) -> None:
    """Let `give` write to programs, whose output goes to `sink`, or is discarded if that is None.

    No file that they write grows past `bytes_max`. 0: there is no limit.
    """
    if not programs and sink is not None:
        return await give(sink)
    reader, writer = _pipe()

    async def write() -> None:
        # Ignore a broken pipe: `_run` raises the error of the program that closed it.
        with contextlib.suppress(BrokenPipeError), writer:
            await give(writer)

    with reader:
        return await run_all(write(), _run(programs, reader, sink, bytes_max=bytes_max))


async def in_thread(work: Callable[[], _T], *, interrupt: Callable[[], None] = lambda: None) -> _T:
    """Run slow blocking work in its own thread. A cancellation calls `interrupt`, and waits for the work to end."""
    threads = ThreadPoolExecutor(1)
    future = asyncio.get_running_loop().run_in_executor(threads, work)
    threads.shutdown(wait=False)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        interrupt()
        await asyncio.gather(future, return_exceptions=True)
        raise


@contextlib.asynccontextmanager
async def launch(argv: Argv, *, stdin: BinaryIO | int, stdout: BinaryIO | int) -> AsyncIterator[Process]:
    """Run a program until the block ends. It ends with bcd too, because its locks would keep a guest from starting."""
    if shutil.which(argv[0]) is None:
        raise ProgramFailed(os.fspath(argv[0]), "it is not installed on the host: install it")
    launcher = ("setpriv", "--pdeathsig", "TERM") if shutil.which("setpriv") else ()
    process = await asyncio.create_subprocess_exec(
        *launcher,
        *argv,
        stdin=stdin,
        stdout=stdout,
        stderr=PIPE,
        env={**os.environ, "LC_ALL": "C"},
        limit=_PIPE_BYTES,
        start_new_session=True,
    )
    try:
        yield_memory_first(process.pid)  # drops bcd's protection from the OOM killer
        yield process
    finally:
        # QEMU's programs store the bitmaps of their disks when they are asked to end.
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            process.terminate()
            await asyncio.wait_for(process.wait(), _END_S)
        # Kill its children too. A qemu-nbd that nbdcopy has started but not yet connected to would lock its disk
        # forever, and qemu-nbd ignores a SIGTERM that arrives while it starts.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def _run(programs: Sequence[Argv], source: BinaryIO | None, sink: BinaryIO | None, *, bytes_max: int = 0) -> None:
    """Run a pipeline. Close our ends of `source` and `sink`, so that each side notices when the other ends."""
    async with contextlib.AsyncExitStack() as stack:
        processes = []
        for position, argv in enumerate(programs, 1):
            # Each program reads `source` and writes to `output`. `next_input` is the reading end of that pipe.
            next_input: BinaryIO | None
            output: BinaryIO | None
            if position == len(programs):
                next_input, output = None, sink
            else:
                next_input, output = _pipe()
            # Close our copies of the program's stdin and stdout as soon as it has started.
            with source or contextlib.nullcontext(), output or contextlib.nullcontext():
                stack.enter_context(next_input or contextlib.nullcontext())  # so that it is closed if the launch fails
                process = await stack.enter_async_context(
                    launch(argv, stdin=source or DEVNULL, stdout=output or DEVNULL)
                )
            if bytes_max:
                with contextlib.suppress(ProcessLookupError):
                    resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (bytes_max, bytes_max))
            processes.append(process)
            source = next_input
        errors = [stderr for _, stderr in await asyncio.gather(*(process.communicate() for process in processes))]
    _raise_root_cause(programs, processes, errors)


def _raise_root_cause(programs: Sequence[Argv], processes: Sequence[Process], errors: Sequence[bytes]) -> None:
    """If programs of a pipeline have failed, raise the failure that has most likely caused the others."""
    failures = [
        ProgramFailed.of_exit(os.fspath(argv[0]), process.returncode, stderr)
        for argv, process, stderr in zip(programs, processes, errors, strict=True)
        if process.returncode
    ]
    if any(failure.is_disk_full for failure in failures):
        raise disk_full()
    if failures:
        root_causes = [failure for failure in failures if not _is_broken_pipe(failure)]
        raise root_causes[0] if root_causes else failures[0]


def _is_broken_pipe(failure: ProgramFailed) -> bool:
    """Return whether a program has failed only because the reader of its output had ended."""
    return failure.status == -signal.SIGPIPE or "broken pipe" in failure.problem.lower()


def _pipe() -> tuple[BinaryIO, BinaryIO]:
    reader, writer = os.pipe()
    with contextlib.suppress(OSError):
        fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
    return os.fdopen(reader, "rb"), os.fdopen(writer, "wb")
