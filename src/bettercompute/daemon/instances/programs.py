"""Run the host's own tools, such as virsh, qemu-img and nft, each within a time limit."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
from asyncio.subprocess import PIPE
from pathlib import Path

from bettercompute.daemon.instances.runtime import InstanceFailed

__all__ = ["ProgramFailed", "run_program", "yield_memory_first"]

_SHOWN_CHARS_MAX = 500
_HOST_ERRORS = (errno.ENOMEM, errno.EAGAIN, errno.EIO, errno.EMFILE, errno.ENFILE, errno.EACCES, errno.EROFS)


class ProgramFailed(InstanceFailed):
    """A tool is missing, took too long, or ended with an error.

    `status` is its exit status, or minus the signal that killed it. None: it did not run to its end.
    """

    def __init__(self, program: str, problem: str, status: int | None = None) -> None:
        super().__init__("program-failed", f"{program}: {problem}")
        self.problem = problem
        self.status = status

    @classmethod
    def of_exit(cls, program: str, status: int, errors: bytes) -> ProgramFailed:
        """Return the failure of a program that has ended, with the end of its standard error."""
        stderr = " ".join(errors.decode(errors="replace").split())[-_SHOWN_CHARS_MAX:]
        if status == -signal.SIGKILL:
            return cls(program, "it was killed: check whether the host is short of memory, and try again", status)
        return cls(program, stderr or f"it ended with the status {status}", status)

    @property
    def is_disk_full(self) -> bool:
        """Whether the program found no space to write."""
        return self._mentions_errno(errno.ENOSPC, errno.EDQUOT)

    @property
    def is_hosts_fault(self) -> bool:
        """Whether the host caused the failure, for example by a lack of memory. Then the input may well be valid."""
        was_stopped = self.status is None or self.status < 0
        return was_stopped or self.is_disk_full or self._mentions_errno(*_HOST_ERRORS)

    def _mentions_errno(self, *numbers: int) -> bool:
        """Return whether the error output contains the text of one of these errno values."""
        # Go's programs write these texts in lower case.
        return any(os.strerror(number).lower() in self.problem.lower() for number in numbers)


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
        raise ProgramFailed.of_exit(program, process.returncode, errors)
    return output.decode(errors="replace")


def yield_memory_first(pid: int) -> None:
    """Make the OOM killer choose this tool before any guest.

    The tool may read a customer's disk, and would otherwise inherit bcd's protection from the OOM killer.
    """
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_bytes(b"0")
