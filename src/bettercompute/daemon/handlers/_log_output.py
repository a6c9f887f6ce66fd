"""`logs.collect` without an upload address: the last log lines (with `follow`, new ones too) are its live output."""

from __future__ import annotations

import asyncio
import contextlib
import io
import tempfile
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import BinaryIO

from bettercompute.daemon import log_sources
from bettercompute.daemon.handlers import HandlerCancelled, HandlerContext, HandlerFailed, _journalctl
from bettercompute.daemon.inventory.host import Unreadable
from bettercompute.daemon.log_sources import LINE_MAX_BYTES, LastLines
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_OUTPUT_BYTES

# The most journal lines to read. No more can fit into a command's output, since each line starts with a timestamp and a
# host name.
JOURNAL_LINES_MAX = 4_096
FOLLOW_EVERY_S = 0.5

Reading = Callable[[LastLines, Callable[[], None]], Coroutine[None, None, None]]
"""Takes the line buffer and a blocking function that fills it, and runs that function in a thread."""


async def write(
    context: HandlerContext, payload: messages.LogsCollectPayload, *, reading: Reading
) -> messages.LogsCollectResult:
    """Write the requested lines as the command's output. `reading` runs a blocking read in a cancellable thread."""
    if payload.follow and payload.units and payload.files:
        raise HandlerFailed("invalid-payload", "follow either the journal or files")
    lines_max = payload.lines_max or MAX_OUTPUT_BYTES  # no limit: the output cannot have more lines than bytes
    if payload.follow and not payload.files:
        # This streams until the command is cancelled, and then raises. The code below is for all other requests.
        await _journalctl.follow(context, payload, lines_max=min(lines_max, JOURNAL_LINES_MAX))
    lines = LastLines(MAX_OUTPUT_BYTES, lines_max, payload.contains.encode())
    journal_problems = []
    # The journal is read if units are named, and by default if no files are.
    if payload.units or not payload.files:
        journal_problems = await _add_journal(context, payload, lines)
    files = await asyncio.to_thread(log_sources.open_together, context.config.value.logs.folders, payload.files)
    try:
        result = messages.LogsCollectResult()
        for path, file in zip(payload.files, files, strict=True):
            if isinstance(file, Unreadable):
                result.unreadable.add(what=path, reason=file.stated)
            else:
                await reading(lines, lambda file=file: lines.add(file))  # type: ignore[misc] # mypy: no defaults
        no_file_is_readable = bool(payload.files) and len(result.unreadable) == len(payload.files)
        if no_file_is_readable and not lines.kept:
            first = result.unreadable[0]
            raise HandlerFailed("nothing-readable", f"{first.what}: {first.reason}")
        result.unreadable.extend(journal_problems)
        text = b"".join(lines.kept)
        if text:
            await context.output(text)
        if payload.follow:
            await _follow(context, payload, files)
    finally:
        log_sources.close_all(files)
    result.lines, result.read_bytes, result.truncated = len(lines.kept), len(text), lines.truncated
    return result


async def _add_journal(
    context: HandlerContext, payload: messages.LogsCollectPayload, lines: LastLines
) -> list[messages.Unreadable]:
    """Add the journal's last matching lines to `lines`, and return what could not be read."""
    with tempfile.TemporaryFile(dir=context.state_dir) as raw:
        read = partial(_journalctl.read, context, payload, raw, limit_bytes=lines.limit_bytes)
        if not payload.contains:
            problems = await read(options=(f"--lines={min(lines.lines_max, JOURNAL_LINES_MAX)}",), end="tail")
            lines.add(raw)
            return problems
        # Read newest first, so that a search for a common text does not scan the whole journal.
        problems = await read(options=("--reverse",))
        raw.seek(0)
        newest_first = raw.read().removesuffix(b"\n").split(b"\n")
        lines.add(io.BytesIO(b"\n".join(reversed(newest_first))))
        return problems


@dataclass(slots=True)
class _FollowedFile:
    path: str
    file: BinaryIO
    rest: bytes = b""
    """The start of an incomplete line."""


async def _follow(
    context: HandlerContext, payload: messages.LogsCollectPayload, files: Sequence[BinaryIO | Unreadable]
) -> None:
    """Follow files across rotations and write their new lines, until the command is cancelled."""
    folders, contains = context.config.value.logs.folders, payload.contains.encode()
    followed = [
        _FollowedFile(path, file)
        for path, file in zip(payload.files, files, strict=True)
        if not isinstance(file, Unreadable)
    ]
    with contextlib.ExitStack() as stack:  # it closes the files that are opened after a rotation
        while not context.cancelled.is_set():
            for tail in followed:
                data = await asyncio.to_thread(_read_new_data, tail, folders, stack)
                *complete_lines, tail.rest = (tail.rest + data).split(b"\n")
                if len(tail.rest) >= LINE_MAX_BYTES:  # do not wait for the end of an overlong line
                    complete_lines, tail.rest = [*complete_lines, tail.rest], b""
                text = b"".join(line + b"\n" for line in complete_lines if contains in line)
                if text:
                    await context.output(text)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FOLLOW_EVERY_S):
                    await context.cancelled.wait()
    raise HandlerCancelled


def _read_new_data(tail: _FollowedFile, folders: Sequence[str], stack: contextlib.ExitStack) -> bytes:
    """Return the data added since the last read. At the end of a rotated file, continue with its successor."""
    if log_sources.was_truncated(tail.file):
        tail.file.seek(0)
    data = tail.file.read(MAX_OUTPUT_BYTES)
    if not data:
        [reopened] = log_sources.open_together(folders, [tail.path])
        if not isinstance(reopened, Unreadable):
            if log_sources.same_file(reopened, tail.file):
                reopened.close()
            else:
                tail.file.close()  # a deleted log takes up disk space for as long as it is open
                tail.file = stack.enter_context(reopened)
                data = tail.file.read(MAX_OUTPUT_BYTES)
    return data
