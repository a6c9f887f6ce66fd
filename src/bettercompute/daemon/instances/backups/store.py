"""Upload a disk's copy to the backup storage, an HTTP server that accepts PUT.

The `[logs]` table of bcd's configuration limits which addresses log uploads may reach. Its rules apply here too.

No message shows a URL or the value of `Authorization`, because customers read these messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
from collections.abc import AsyncGenerator, Callable, Iterator
from dataclasses import replace
from typing import Final
from urllib.parse import urljoin

from bettercompute.daemon.handlers import HandlerFailed, _upload
from bettercompute.daemon.instances.images import redirects
from bettercompute.daemon.instances.ports import Copy, Destination, Progress
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.object_storage import NAME_BYTES, checksum_header, file_name, length_of, no_store
from bettercompute.text.quantities import format_size
from bettercompute.vms.backups.backup_store import not_kept

__all__ = ["HttpStore", "authorization_headers", "password_refused", "store_full"]

_CHUNK_BYTES: Final = 1 << 20
_TAIL_BYTES: Final = 64 << 10
# After the last byte, a store may copy the whole file to another file system before it answers.
_STEP_TIMEOUT_S: Final = 900.0


class HttpStore:
    """Implements `ports.Store` over HTTP. `settings` gives the address rules."""

    def __init__(self, settings: Callable[[], LogsSettings]) -> None:
        self._settings = settings

    async def check(self, destination: Destination) -> None:
        """Test the login by requesting a file that cannot exist.

        401 means a wrong password. A success means that the server answers any URL, so it is no backup storage. Other
        statuses are ignored, because some servers forbid HEAD.
        """
        # Use a random name, because the destination itself exists if the daemon was killed after an upload.
        url = urljoin(destination.url, file_name(os.urandom(NAME_BYTES)))
        with _as_instance_failure():
            target = await self._target(replace(destination, url=url))
            async with _upload.request(
                "HEAD", target, None, ca_file=self._settings().ca_file, cure=_upload.CURE, transfer="upload to"
            ) as response:
                if response.status_code == 401:
                    raise password_refused(401)
                if response.is_success:
                    raise InstanceFailed("store-failed", no_store(response.status_code))

    async def upload(self, copy: Copy, destination: Destination, progress: Progress) -> bytes:
        """Send the copy with one PUT, check its length and last bytes by reading them back, and return its SHA-256."""
        digest = hashlib.sha256()
        sent_bytes, tail = 0, b""
        stage = f"uploading {format_size(copy.size_bytes)}"

        def read_and_hash() -> bytes:
            chunk = copy.file.read(_CHUNK_BYTES)
            digest.update(chunk)
            return chunk

        async def chunks() -> AsyncGenerator[bytes]:
            nonlocal sent_bytes, tail
            while chunk := await asyncio.to_thread(read_and_hash):
                sent_bytes += len(chunk)
                tail = _tail_after(tail, chunk)
                yield chunk
                await progress(stage, 100 * sent_bytes // copy.size_bytes)

        # The checksum header goes before the body, so the file is read twice.
        headers = {"content-length": str(copy.size_bytes), **checksum_header(await _md5_of(copy, progress))}
        with _as_instance_failure():
            target = await self._target(destination)
            async with (
                contextlib.aclosing(chunks()) as body,
                _upload.request(
                    "PUT",
                    replace(target, headers={**target.headers, **headers}),
                    body,
                    ca_file=self._settings().ca_file,
                    cure=_upload.CURE,
                    transfer="upload to",
                    step_timeout_s=_STEP_TIMEOUT_S,
                ) as response,
            ):
                status = response.status_code
        if not 200 <= status < 300:
            raise _refusal(status, copy.size_bytes)
        if sent_bytes != copy.size_bytes:
            raise InstanceFailed("store-failed", "the backup storage has answered before it had the file: see its log")
        with _as_instance_failure():
            await self._read_back(destination, size_bytes=sent_bytes, tail=tail)
        return digest.digest()

    async def _read_back(self, destination: Destination, *, size_bytes: int, tail: bytes) -> None:
        """Fail unless the stored file has this length, and ends with `tail`."""
        headers = [("range", f"bytes={size_bytes - len(tail)}-")] if size_bytes > len(tail) else []
        headers += authorization_headers(destination.authorization)
        request = redirects.get(destination.url, headers, settings=self._settings(), name="`store_url`")
        async with request as (_, answer):
            # `length_of` gives the whole file's length, also for a range. It is None if the server does not state it.
            if (length := length_of(answer.status_code, answer.headers)) not in (None, size_bytes):
                raise _not_kept(f"{length:,} bytes instead of {size_bytes:,}")
            if not answer.is_success:
                raise _not_kept(f"status {answer.status_code}")
            # A server may ignore the range, and send the whole file.
            left_bytes = len(tail) if "content-range" in answer.headers else size_bytes
            stored_tail = b""
            async for chunk in answer.aiter_raw():
                left_bytes -= len(chunk)
                stored_tail = _tail_after(stored_tail, chunk)
                if left_bytes < 0:
                    break
        if left_bytes != 0 or stored_tail != tail:
            raise _not_kept("it ends with other bytes")

    async def _target(self, destination: Destination) -> _upload.Target:
        headers = authorization_headers(destination.authorization)
        return await _upload.resolve_target(destination.url, headers, settings=self._settings(), name="`store_url`")


def authorization_headers(value: bytes) -> list[tuple[str, str]]:
    """Return the header for a secret's value, without the byte order mark and line end that editors may add."""
    text = value.removeprefix(b"\xef\xbb\xbf").decode("latin-1").strip()
    return [("authorization", text)] if text else []


def password_refused(status: int) -> InstanceFailed:
    """Return the failure for the status 401 or 403."""
    return InstanceFailed(
        "store-unauthorized",
        f"the backup storage refuses the password (status {status}): "
        "correct the secret that `store_authorization` names",
    )


def store_full(size_bytes: int) -> InstanceFailed:
    """Return the failure for the status 507."""
    return InstanceFailed(
        "store-full",
        f"the backup storage is full, and {format_size(size_bytes)} are needed: remove old backups, or enlarge it",
    )


async def _md5_of(copy: Copy, progress: Progress) -> bytes:
    digest = hashlib.md5(usedforsecurity=False)

    def read() -> int:
        digest.update(chunk := copy.file.read(_CHUNK_BYTES))
        return len(chunk)

    await progress(f"computing the checksum of {format_size(copy.size_bytes)}", None)
    while await asyncio.to_thread(read):
        pass
    copy.file.seek(0)
    return digest.digest()


def _tail_after(tail: bytes, chunk: bytes) -> bytes:
    """Return the last `_TAIL_BYTES` of a stream, given those before `chunk`."""
    return (tail + chunk[-_TAIL_BYTES:])[-_TAIL_BYTES:]


def _not_kept(fault: str) -> InstanceFailed:
    return InstanceFailed("store-failed", not_kept(fault))


def _refusal(status: int, size_bytes: int) -> InstanceFailed:
    if status in {401, 403}:
        return password_refused(status)
    if status == 507:
        return store_full(size_bytes)
    size = format_size(size_bytes)
    fix = "let it take PUT at `store_url` itself, without a redirect"
    if status == 400:
        fix = "the file may have been changed on its way, so see the backup storage's log, and try again"
    elif status == 413:
        fix = f"let it take a file of {size}, in nginx with `client_max_body_size 0`"
    elif status == 500:
        fix = f"nginx does so when its disk is full, so make sure that it has {size} free, and see its log"
    elif status > 500:
        fix = "see its log, and try again"
    return InstanceFailed("store-failed", f"the backup storage has answered the upload with status {status}: {fix}")


@contextlib.contextmanager
def _as_instance_failure() -> Iterator[None]:
    try:
        yield
    except HandlerFailed as failure:
        raise InstanceFailed(failure.reason, failure.message) from None
    except redirects.BadRedirect as error:
        raise _not_kept(str(error)) from None
