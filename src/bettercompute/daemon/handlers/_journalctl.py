"""Reads the system's journal into a file with journalctl, and checks that it was read to its end."""

from __future__ import annotations

import os
import shutil
from typing import BinaryIO

from bettercompute.daemon.handlers import HandlerContext, HandlerFailed, ProgramOutcome
from bettercompute.daemon.inventory.host import NOT_FOUND, READ_FAILED
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.limits import MAX_TIMEOUT_MS

ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
_STDERR_BYTES = 4_096
_NO_FILES = "No journal files"

# The last program in the pipeline keeps the first or the last bytes, plus one to detect truncation. A failure of any
# program fails the script, as with `pipefail`, which not every /bin/sh has. Two exit codes are not failures: 141
# (SIGPIPE, the output exceeded the limit), and grep's 1 (no match). Each program reports its failure on descriptor 3,
# and the script exits with the first code that was reported.
_READ_SCRIPT = """
spool=$1 end=$2 limit=$3 text=$4; shift 4
report() { [ "$1" = 141 ] || echo "$1" >&3; }
failed=$({
  { "$@" 3>&- || report $?; } |
  { grep -aF -e "$text" 3>&-; code=$?; [ $code -le 1 ] || report $code; } |
  { "$end" -c "$limit" >"$spool" 3>&- || report $?; }
} 3>&1)
set -- $failed; exit "${1:-0}"
"""
_FOLLOW_SCRIPT = 'text=$1; shift; "$@" | grep --line-buffered -aF -e "$text"'


async def read(
    context: HandlerContext,
    payload: messages.LogsCollectPayload,
    raw: BinaryIO,
    *,
    limit_bytes: int,
    options: tuple[str, ...] = (),
    end: str = "head",
) -> list[messages.Unreadable]:
    """Write the requested lines into `raw`: the first `limit_bytes` + 1 bytes, or the last ones if `end` is "tail".

    Return the problems that journalctl reported, such as a damaged journal file that it skipped.
    """
    # The file has no name; the program opens it through our descriptor.
    spool = f"/proc/{os.getpid()}/fd/{raw.fileno()}"
    outcome = await context.run_program(
        [
            "/bin/sh",
            "-c",
            _READ_SCRIPT,
            "sh",
            spool,
            end,
            str(limit_bytes + 1),
            payload.contains,
            *_argv(payload, *options),
        ],
        environment=ENVIRONMENT,
        timeout_ms=KINDS["logs.collect"].timeout_ms,
        limit_bytes=_STDERR_BYTES,
    )
    stderr = _stderr_of(outcome)
    if outcome.timed_out or outcome.exit_code or (stderr and _is_empty(raw)):
        raise _journal_error(stderr)
    if not stderr and _is_empty(raw) and (notice := await _explain_empty_journal(context)):
        return [messages.Unreadable(what="the journal", reason=f"{NOT_FOUND}: {notice}")]
    return [messages.Unreadable(what="the journal", reason=f"{READ_FAILED}: {stderr}")] if stderr else []


async def follow(context: HandlerContext, payload: messages.LogsCollectPayload, *, lines_max: int) -> None:
    """Stream the last lines, then all new ones, as the command's output until it is cancelled."""
    if (notice := await _explain_empty_journal(context)).startswith(_NO_FILES):
        raise HandlerFailed("no-journal", f"journalctl says: {notice} Request log files instead")
    argv = _argv(payload, f"--lines={lines_max}", "--follow")
    if payload.contains:
        argv = ["/bin/sh", "-c", _FOLLOW_SCRIPT, "sh", payload.contains, *argv]
    outcome = await context.run_program(
        argv, environment=ENVIRONMENT, timeout_ms=MAX_TIMEOUT_MS, limit_bytes=_STDERR_BYTES, live=True
    )
    raise _journal_error(_stderr_of(outcome))  # a cancel raises in `run_program`, so journalctl has ended by itself


async def _explain_empty_journal(context: HandlerContext) -> str:
    """Return why journalctl may find nothing: the host has no journal, or this user may not read it.

    This runs journalctl a second time, without `--quiet`, because that option hides the explanation. The run that reads
    the logs needs `--quiet`, or journalctl would add lines of its own to them.
    """
    outcome = await context.run_program(
        [_program(), "--no-pager", "--lines=0"],
        environment=ENVIRONMENT,
        timeout_ms=KINDS["logs.collect"].timeout_ms,
        limit_bytes=_STDERR_BYTES,
    )
    return _stderr_of(outcome).partition("\n")[0]


def _stderr_of(outcome: ProgramOutcome) -> str:
    return outcome.stderr.decode(errors="replace").replace("\0", " ").strip()


def _is_empty(file: BinaryIO) -> bool:
    return os.fstat(file.fileno()).st_size == 0


def _program() -> str:
    program = shutil.which("journalctl", path=ENVIRONMENT["PATH"])
    if program is None:
        raise HandlerFailed("no-journal", "there is no journalctl on this host; request log files instead")
    return program


def _argv(payload: messages.LogsCollectPayload, *options: str) -> list[str]:
    argv = [_program(), "--no-pager", "--quiet", "--output=short-iso", *(f"--unit={unit}" for unit in payload.units)]
    argv += [f"--since=@{payload.since_ms / 1000:.3f}"] if payload.since_ms else []
    argv += [f"--until=@{payload.until_ms / 1000:.3f}"] if payload.until_ms else []
    argv += [f"--priority={payload.priority_max}"] if payload.HasField("priority_max") else []
    return [*argv, *options]


def _journal_error(stderr: str) -> HandlerFailed:
    return HandlerFailed("journal-failed", f"journalctl failed: {stderr or 'no error message'}")
