"""`logs.collect`: upload filtered, compressed lines of the system's journal or of files with one HTTP PUT.

Without an upload address the last lines are the command's output (`_log_output`). A presigned PUT needs its length in
advance, so the logs are first written to unnamed temporary files, which vanish if the daemon dies. `log_sources`
decides which files may be read, and `_upload` which addresses may be reached.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from typing import BinaryIO

from bettercompute.daemon import log_sources
from bettercompute.daemon.access import AccessSettings, check_power
from bettercompute.daemon.handlers import (
    Handler,
    HandlerCancelled,
    HandlerContext,
    HandlerFailed,
    _journalctl,
    _log_output,
    _upload,
)
from bettercompute.daemon.inventory.host import READ_FAILED, Unreadable
from bettercompute.daemon.log_sources import LastLines, LogSpool
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, encode_result

UNITS_MAX = 64
THREAD_STOP_TIMEOUT_S = 10.0


class LogsCollect:
    """Collects logs into a temporary file in the state folder."""

    kind = "logs.collect"

    async def run(self, context: HandlerContext) -> bytes:
        """Collect and upload; returns the serialized `LogsCollectResult`."""
        payload = context.payload
        assert isinstance(payload, messages.LogsCollectPayload), "the kind table names the payload"
        _check_payload(payload)
        _check_consent(payload, context.config.value.access)
        if payload.upload_url:
            result = await self._collect_and_upload(context, payload)
        else:
            try:
                result = await _log_output.write(context, payload, reading=partial(_read_in_thread, context))
            except OSError as error:
                raise HandlerFailed("spool-failed", f"the logs cannot be read: {error.strerror}") from None
        await context.progress(_summary(result))
        return encode_result(KINDS[self.kind], result)

    async def _collect_and_upload(
        self, context: HandlerContext, payload: messages.LogsCollectPayload
    ) -> messages.LogsCollectResult:
        settings = context.config.value.logs
        headers = [
            (header.name, await _secret(context, header.value_ref) if header.value_ref else header.value)
            for header in payload.upload_headers
        ]
        target = await _upload.resolve_target(payload.upload_url, headers, settings=settings)
        limit_bytes = min(payload.size_max_bytes or settings.size_max_bytes, settings.size_max_bytes)
        result = messages.LogsCollectResult()
        try:
            with tempfile.TemporaryFile(dir=context.state_dir) as spool:
                log_spool = LogSpool(
                    spool,
                    limit_bytes=limit_bytes,
                    compress=payload.compression != messages.LOG_COMPRESSION_NONE,
                    contains=payload.contains.encode(),
                )
                journal_problems = []
                if _wants_journal(payload):
                    journal_problems = await _add_journal(context, payload, log_spool)
                await _add_files(context, payload, log_spool, result)
                no_file_is_readable = bool(payload.files) and len(result.unreadable) == len(payload.files)
                if no_file_is_readable and not log_spool.lines:
                    first = result.unreadable[0]
                    raise HandlerFailed("nothing-readable", f"{first.what}: {first.reason}")
                result.unreadable.extend(journal_problems)
                size_bytes = await asyncio.to_thread(log_spool.finish)
                result.sha256 = await asyncio.to_thread(log_sources.sha256_of, spool)
                body = _chunks_with_progress(context, spool, size_bytes)
                sending = _upload.put(target, body, size_bytes=size_bytes, settings=settings)
                result.http_status = await _unless_cancelled(context, sending)
        except OSError as error:
            raise HandlerFailed("spool-failed", f"{context.state_dir} cannot hold the logs: {error.strerror}") from None
        result.lines, result.read_bytes, result.truncated = log_spool.lines, log_spool.read_bytes, log_spool.truncated
        result.uploaded_bytes = size_bytes
        return result


HANDLER: Handler = LogsCollect()


def _summary(result: messages.LogsCollectResult) -> str:
    """Return a summary in words, so that the operator notices a success that found no lines."""
    empty = not result.lines and not result.unreadable
    parts = [f"{result.lines} lines" + (": nothing that matches was logged" if empty else "")]
    parts += ["truncated at the size limit"] if result.truncated else []
    parts += [f"{gap.what}: {gap.reason}" for gap in result.unreadable]
    return "; ".join(parts)


def _check_payload(payload: messages.LogsCollectPayload) -> None:
    if len(payload.units) > UNITS_MAX or len(payload.files) > log_sources.FILES_MAX:
        raise _invalid(f"at most {UNITS_MAX} units and {log_sources.FILES_MAX} files can be requested at once")
    if payload.HasField("priority_max") and payload.priority_max > 7:
        raise _invalid(f"priority_max is {payload.priority_max}; it must be from 0 to 7")
    if payload.files and (payload.since_ms or payload.until_ms or payload.HasField("priority_max")):
        raise _invalid("since_ms, until_ms and priority_max apply only to the journal, not to files")
    if any(character in payload.contains for character in "\0\n"):
        raise _invalid("contains must be one line")
    if not all(unit.isprintable() and unit for unit in payload.units):
        raise _invalid("units must be systemd unit names")


def _check_consent(payload: messages.LogsCollectPayload, access: AccessSettings) -> None:
    """Fail unless the host's configuration permits what is requested: reading the journal, or uploading."""
    try:
        if _wants_journal(payload):
            check_power(access, "logs.collect.journal")
        if payload.upload_url:
            check_power(access, "logs.collect.upload")
    except Refused as refusal:
        raise HandlerFailed(refusal.reason, refusal.message) from None


def _wants_journal(payload: messages.LogsCollectPayload) -> bool:
    """The journal is read if units are named, and by default if no files are."""
    return bool(payload.units or not payload.files)


def _invalid(message: str) -> HandlerFailed:
    return HandlerFailed("invalid-payload", message)


async def _add_journal(
    context: HandlerContext, payload: messages.LogsCollectPayload, log_spool: LogSpool
) -> list[messages.Unreadable]:
    await context.progress("reading the journal", 0)
    with tempfile.TemporaryFile(dir=context.state_dir) as raw:
        problems = await _journalctl.read(context, payload, raw, limit_bytes=log_spool.limit_bytes)
        raw.seek(0)
        await _read_in_thread(context, log_spool, lambda: log_spool.add(raw))
    return problems


async def _add_files(
    context: HandlerContext,
    payload: messages.LogsCollectPayload,
    log_spool: LogSpool,
    result: messages.LogsCollectResult,
) -> None:
    folders = context.config.value.logs.folders
    files = await asyncio.to_thread(log_sources.open_together, folders, payload.files)
    try:
        for done, (path, file) in enumerate(zip(payload.files, files, strict=True)):
            if context.cancelled.is_set():
                raise HandlerCancelled
            if isinstance(file, Unreadable):
                result.unreadable.add(what=path, reason=file.stated)
                continue
            # Reading is the first 50% of the progress, and the upload the rest.
            await context.progress(f"reading {path}", 50 * done // len(payload.files))
            await _read_in_thread(context, log_spool, partial(log_spool.add, file))
            if log_sources.was_truncated(file):
                reason = f"{READ_FAILED}: it was truncated while it was read; lines of it may be missing"
                result.unreadable.add(what=path, reason=reason)
    finally:
        log_sources.close_all(files)


async def _read_in_thread(context: HandlerContext, log_spool: LogSpool | LastLines, work: Callable[[], None]) -> None:
    """Read in a thread. A cancel or the command's timeout stops it at the next line."""
    thread = asyncio.ensure_future(asyncio.to_thread(work))
    cancelled = asyncio.ensure_future(context.cancelled.wait())
    try:
        await asyncio.wait({thread, cancelled}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        cancelled.cancel()
        log_spool.stopped = not thread.done()  # the thread checks this flag at each line
        # A hung disk blocks the thread, but not the command.
        await asyncio.wait({thread}, timeout=THREAD_STOP_TIMEOUT_S)
    if log_spool.stopped:
        raise HandlerCancelled
    thread.result()


async def _chunks_with_progress(context: HandlerContext, spool: BinaryIO, size_bytes: int) -> AsyncIterator[bytes]:
    """Yield the content of the temporary file, and report the progress."""
    sent = 0
    for chunk in log_sources.pieces(spool):
        yield chunk
        sent += len(chunk)
        await context.progress("uploading", 50 + 50 * sent // size_bytes)


async def _unless_cancelled(context: HandlerContext, sending: Coroutine[None, None, int]) -> int:
    """Await the upload. A cancel stops it, even if the server has stopped reading."""
    upload_task = asyncio.ensure_future(sending)
    cancelled = asyncio.ensure_future(context.cancelled.wait())
    try:
        await asyncio.wait({upload_task, cancelled}, return_when=asyncio.FIRST_COMPLETED)
        if not upload_task.done():
            raise HandlerCancelled
        return upload_task.result()
    finally:
        upload_task.cancel()
        cancelled.cancel()
        await asyncio.gather(upload_task, cancelled, return_exceptions=True)


async def _secret(context: HandlerContext, ref: str) -> str:
    # Strip the trailing newline that secret files often have, because a header value cannot contain it.
    return (await context.secret(ref)).decode("latin-1").strip()
