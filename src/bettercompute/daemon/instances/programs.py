"""Run the host's own tools, such as virsh, qemu-img and nft, each within a time limit."""

from __future__ import annotations

import asyncio
import contextlib
import os
from asyncio.subprocess import PIPE
from pathlib import Path

from bettercompute.daemon.instances.runtime import InstanceFailed

__all__ = ["ProgramFailed", "run_program", "yield_memory_first"]

_SHOWN_CHARS_MAX = 500


class ProgramFailed(InstanceFailed):
    """A tool is missing, took too long, or ended with an error."""

    def __init__(self, program: str, problem: str) -> None:
        super().__init__("program-failed", f"{program}: {problem}")
        self.problem = problem


async def run_program(*argv: str | os.PathLike[str], stdin: bytes = b"", timeout_s: float = 60) -> str:
    """Return the standard output of a program. Its messages are in English, so that callers can recognize them."""
    program = os.fspath(argv[0])
    try:
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=PIPE, stdout=PIPE, stderr=PIPE, env={**os.environ, "LC_ALL": "C"}
        )
    except FileNotFoundError:
        raise ProgramFailed(program, "it is not installed on the host: install it") from None
    try:
        yield_memory_first(process.pid)
        async with asyncio.timeout(timeout_s):
            output, errors = await process.communicate(stdin)
    except TimeoutError:
        raise ProgramFailed(program, f"it did not end within {timeout_s:g} s") from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    if process.returncode:
        said = " ".join(errors.decode(errors="replace").split())[-_SHOWN_CHARS_MAX:]
        raise ProgramFailed(program, said or f"it ended with the status {process.returncode}")
    return output.decode(errors="replace")


def yield_memory_first(pid: int) -> None:
    """Let a tool that reads a customer's disk go before any guest when memory is short. bcd itself is protected."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_bytes(b"0")
