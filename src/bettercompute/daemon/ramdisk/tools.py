"""Run the ramdisk's tools, such as mdadm and mkfs.vfat, as programs of a command."""

from __future__ import annotations

import os
import re
from typing import Final

from bettercompute.daemon.handlers import HandlerContext, HandlerFailed

__all__ = ["nvme_number", "run_tool"]

_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C"}
_OUTPUT_BYTES_MAX: Final = 256 * 1024
_SHOWN_CHARS_MAX: Final = 500


async def run_tool(context: HandlerContext, *argv: str | os.PathLike[str], timeout_ms: int = 120_000) -> str:
    """Return a tool's standard output. Raises `HandlerFailed` with `program-failed` unless it exits with 0."""
    words = [os.fspath(word) for word in argv]
    try:
        outcome = await context.run_program(
            words, environment=_ENVIRONMENT, timeout_ms=timeout_ms, limit_bytes=_OUTPUT_BYTES_MAX
        )
    except OSError as error:
        raise HandlerFailed(
            "program-failed", f"{words[0]} cannot be started ({error.strerror}): build the ramdisk with it"
        ) from None
    if outcome.timed_out:
        raise HandlerFailed("program-failed", f"{words[0]} did not end within {timeout_ms // 1000} s")
    if outcome.exit_code:
        stderr_tail = " ".join(outcome.stderr.decode(errors="replace").replace("\0", " ").split())[-_SHOWN_CHARS_MAX:]
        raise HandlerFailed("program-failed", f"{words[0]} ended with exit code {outcome.exit_code}: {stderr_tail}")
    return outcome.stdout.decode(errors="replace")


def nvme_number(label: str, text: str) -> int:
    """Return the number after a label in what nvme-cli prints, or 0. Its JSON differs between versions."""
    found = re.search(rf"{label}\s*(?:0x([0-9a-fA-F]+)|([0-9][0-9,]*))\b", text, re.MULTILINE)
    if found is None:
        return 0
    return int(found[1], 16) if found[1] else int(found[2].replace(",", ""))
