"""Download an image or a backup, from an address that `[logs]` allows.

No message shows the URL, which may hold a signature that customers must not see.

`[logs]` is the section of bcd's configuration whose address rules apply to both log uploads and downloads.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from bettercompute.daemon.download_progress import DownloadProgress
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.instances.backups.store import authorization_headers, password_refused
from bettercompute.daemon.instances.backups.transfer import Transfer
from bettercompute.daemon.instances.checks import is_backup
from bettercompute.daemon.instances.folders import file_errors, move, partial_file
from bettercompute.daemon.instances.images import redirects
from bettercompute.daemon.instances.images.image_copies import download_copy
from bettercompute.daemon.instances.ports import Secret
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size
from bettercompute.vms.images import image_copies

if TYPE_CHECKING:
    import httpx

__all__ = ["download", "wrong_hash"]

_DOWNLOAD_TIMEOUT_S = 2 * 3600
# A backup's download may take as long as its upload may.
_BACKUP_TIMEOUT_S = 6 * 3600
# How long a broken download is retried while no new byte arrives. This is enough for the server to restart.
_PATIENCE_S = 180.0
_RETRY_S = 2.0
_PIECE_BYTES = 1 << 20
# A download of unknown size reserves disk space in steps of this size.
_STEP_BYTES = 64 << 20


async def download(
    image: messages.InstanceImage,
    path: Path,
    *,
    settings: LogsSettings,
    bytes_max: int,
    make_room: Callable[[int], Awaitable[None]],
    authorization: bytes = b"",
    secret: Secret | None = None,
) -> None:
    """Create `path`, but only if the hash is right. `make_room` frees so many bytes, or fails with `no-disk`.

    The image's URL may refer to a copy of the image in backup storage. That needs `secret`, which fetches the URLs
    of the copy's parts from the control plane.
    """

    async def reserve(size_bytes: int) -> None:
        if size_bytes > bytes_max:
            raise _too_large(bytes_max)
        await make_room(size_bytes)

    with partial_file(path) as partial:
        http = _HttpDownload(image=image, path=partial, settings=settings, bytes_max=bytes_max, make_room=make_room)
        if image_copies.hash_from_url(image.url):
            # The URL names a copy in backup storage by its hash, and not a web server.
            if secret is None:  # the caller expected the image to be in the cache
                raise InstanceFailed("download-failed", "the image has just left the cache: the host tries again")
            await download_copy(Transfer(secret, settings), image.sha256, partial, reserve=reserve)
        elif (found := await http.run(authorization)) != image.sha256:
            raise wrong_hash(image, found)
        await asyncio.to_thread(move, partial, path)


def wrong_hash(image: messages.InstanceImage, found: bytes) -> InstanceFailed:
    """Return the failure for a file that is not the image."""
    if is_backup(image):
        what, fix = "backup", "its file was changed in the backup storage, so put the file back or use another backup"
    else:
        what, fix = "image", "add the image again from a URL whose content does not change"
    return InstanceFailed("image-hash", f"the {what}'s SHA-256 is {found.hex()}, not {image.sha256.hex()}: {fix}")


def _too_large(bytes_max: int) -> InstanceFailed:
    problem = f"the image's file has more than {format_size(bytes_max)}"
    return InstanceFailed("image-too-large", f"{problem}: give the instance a larger `--disk`")


@dataclass(slots=True, kw_only=True)
class _HttpDownload:
    """One HTTP download that resumes after errors."""

    image: messages.InstanceImage
    path: Path
    settings: LogsSettings
    bytes_max: int
    make_room: Callable[[int], Awaitable[None]]
    _progress: DownloadProgress = field(default_factory=DownloadProgress)
    _digest: hashlib._Hash = field(default_factory=hashlib.sha256)
    _reserved_bytes: int = 0

    async def run(self, authorization: bytes) -> bytes:
        """Download the file, and return its SHA-256."""
        timeout_s = _BACKUP_TIMEOUT_S if is_backup(self.image) else _DOWNLOAD_TIMEOUT_S
        try:
            async with asyncio.timeout(timeout_s):
                while failure := await self._attempt(authorization):
                    # With nothing to resume, a wrong URL is reported at once.
                    if not self._progress.offset or self._progress.stalled_s >= _PATIENCE_S:
                        raise failure
                    await asyncio.sleep(_RETRY_S)
        except TimeoutError:
            raise self._failed(f"the download took more than {timeout_s // 3600} hours") from None
        except redirects.BadRedirect as error:
            raise self._failed(str(error)) from None
        return self._digest.digest()

    async def _attempt(self, authorization: bytes) -> InstanceFailed | None:
        """Fetch the rest of the file. Return a failure that may be temporary, and raise any other."""
        url = self.image.url
        headers = [*authorization_headers(authorization), *self._progress.headers.items()]
        try:
            async with redirects.get(url, headers, settings=self.settings, name="the image's URL") as (target, answer):
                # Check the range: a different one would give a wrong hash, and an intact backup would be reported as
                # damaged.
                is_rest = answer.headers.get("content-range", "").startswith(f"bytes {self._progress.offset}-")
                if answer.status_code == 200 or (answer.status_code == 206 and is_rest):
                    await self._receive(answer)
                    return None
                if answer.status_code in {401, 403} and "authorization" in target.headers:
                    raise password_refused(answer.status_code)
                failure = self._failed(f"{target.host} answered with status {answer.status_code}")
                is_temporary = answer.is_server_error or answer.status_code == 429
        except HandlerFailed as error:
            # The HTTP code is shared with uploads, so `upload-failed` is its reason for any network error.
            is_temporary = error.reason == "upload-failed"
            failure = InstanceFailed("download-failed", error.message)
        if not is_temporary:
            raise failure
        return failure

    async def _receive(self, response: httpx.Response) -> None:
        """Append the body's new bytes to the file. Status 200 repeats the file from its start, and 206 resumes it."""
        received_bytes = self._progress.offset
        announced_bytes = int(response.headers.get("content-length", 0))
        if response.status_code == 206:
            announced_bytes += received_bytes

        def store(chunk: bytes) -> None:
            self._digest.update(chunk)
            with file_errors(), self.path.open("r+b") as file:
                file.seek(0, os.SEEK_END)
                file.write(chunk)

        async for chunk in self._progress.iter_new_chunks(response, _PIECE_BYTES):
            received_bytes += len(chunk)
            if max(received_bytes, announced_bytes) > self.bytes_max:
                raise _too_large(self.bytes_max)
            if received_bytes > self._reserved_bytes:
                # Reserve the rest of the file at once if its size is known.
                unreserved_bytes = announced_bytes - self._reserved_bytes
                wanted_bytes = unreserved_bytes if unreserved_bytes > 0 else _STEP_BYTES
                await self.make_room(wanted_bytes)
                self._reserved_bytes += wanted_bytes
            await asyncio.to_thread(store, chunk)

    def _failed(self, problem: str) -> InstanceFailed:
        fix = "check that the backup storage has the backup" if is_backup(self.image) else "check the image's URL"
        return InstanceFailed("download-failed", f"{problem}: {fix}")
