"""The host's cache of images: files that are named by their SHA-256, and are there only when it was checked."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urljoin

from bettercompute.daemon.handlers import HandlerFailed, _upload
from bettercompute.daemon.instances.folders import IMAGES, file_errors, make_folder, move, partial_file
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size
from bettercompute.world import Clock

if TYPE_CHECKING:
    import httpx

__all__ = ["ImageCache"]

_REDIRECTS_MAX = 5
_DOWNLOAD_TIMEOUT_S = 2 * 3600
_PIECE_BYTES = 1 << 20
# A download of unknown size asks for room in steps of this size.
_STEP_BYTES = 64 << 20


@dataclass(slots=True)
class _Use:
    """The instances that want one image at the moment."""

    count: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    failures: dict[str, InstanceFailed] = field(default_factory=dict)
    """By URL. Those that have waited for a download share its failure."""


class ImageCache:
    """Downloads by the address rules of `[logs]`. `make_room` frees so many bytes, or fails with `no-disk`."""

    def __init__(
        self,
        root: Path,
        *,
        downloads: Callable[[], LogsSettings],
        make_room: Callable[[int], Awaitable[None]],
        clock: Clock,
    ) -> None:
        self._folder = root / IMAGES
        self._downloads = downloads
        self._make_room = make_room
        self._clock = clock
        self._uses: dict[str, _Use] = {}

    @contextlib.asynccontextmanager
    async def use(self, image: messages.InstanceImage, *, file_bytes_max: int) -> AsyncIterator[Path]:
        """Yield the file of an image. It is not removed meanwhile."""
        if len(image.sha256) != hashlib.sha256().digest_size:
            raise InstanceFailed("image-hash", "the image has no SHA-256: add it again with `--sha256`")
        path = self._folder / image.sha256.hex()
        use = self._uses.setdefault(path.name, _Use())
        use.count += 1
        try:
            async with use.lock:
                if not path.exists():
                    await self._download_once(image, path, use, file_bytes_max)
            os.utime(path, (self._clock.now_ms() / 1000,) * 2)
            yield path
        finally:
            use.count -= 1
            if not use.count:
                del self._uses[path.name]

    def is_used(self, path: Path) -> bool:
        """Return whether a file is an image that is being downloaded or copied."""
        return path.name.partition(".")[0] in self._uses

    def unused(self, *, for_s: int | None = None) -> list[Path]:
        """Return the files that may be removed, the longest unused first. Abandoned downloads are always among them."""
        now_s = self._clock.now_ms() / 1000
        idle = [path for path in self._folder.glob("*") if not self.is_used(path)]
        return [
            path
            for used_s, path in sorted((path.stat().st_mtime, path) for path in idle)
            if for_s is None or path.suffix or now_s - used_s >= for_s
        ]

    async def _download_once(self, image: messages.InstanceImage, path: Path, use: _Use, bytes_max: int) -> None:
        if image.url in use.failures:
            raise use.failures[image.url]
        await asyncio.to_thread(make_folder, self._folder, 0o700)
        try:
            with partial_file(path) as partial:
                found = await self._download(image.url, partial, bytes_max)
                if found != path.name:
                    raise InstanceFailed(
                        "image-hash",
                        f"the image's SHA-256 is {found}, not {path.name}: "
                        "add the image again from a URL whose content does not change",
                    )
                await asyncio.to_thread(move, partial, path)
        except InstanceFailed as failure:
            if failure.reason != "image-too-large":  # The next instance may have a larger disk.
                use.failures[image.url] = failure
            raise

    async def _download(self, url: str, path: Path, bytes_max: int) -> str:
        """Return the SHA-256. No message shows the URL, which may hold a signature that customers must not see."""
        settings = self._downloads()
        try:
            async with asyncio.timeout(_DOWNLOAD_TIMEOUT_S):
                for _ in range(_REDIRECTS_MAX + 1):
                    target = await _upload.resolve_target(
                        url,
                        [("accept-encoding", "identity")],
                        settings=settings,
                        name="the image's URL",
                        purpose="downloads",
                    )
                    async with _upload.request(
                        "GET", target, None, ca_file=settings.ca_file, cure=_upload.CURE, transfer="download from"
                    ) as response:
                        if response.status_code == 200:
                            return await self._receive(response, path, bytes_max)
                        if not response.has_redirect_location:
                            raise _failed(f"{target.host} answered with status {response.status_code}")
                        url = urljoin(url, response.headers["location"])
        except HandlerFailed as failure:
            raise InstanceFailed("download-failed", failure.message) from None
        except TimeoutError:
            raise _failed(f"the download took more than {_DOWNLOAD_TIMEOUT_S // 3600} hours") from None
        except ValueError:
            raise _failed("the server redirects to something that is not a URL") from None
        raise _failed(f"the server redirects more than {_REDIRECTS_MAX} times")

    async def _receive(self, response: httpx.Response, path: Path, bytes_max: int) -> str:
        announced_bytes = int(response.headers.get("content-length", 0))
        digest, received_bytes, granted_bytes = hashlib.sha256(), 0, 0

        def store(piece: bytes) -> None:
            digest.update(piece)
            with file_errors(), path.open("r+b") as file:
                file.seek(0, os.SEEK_END)
                file.write(piece)

        async for piece in response.aiter_raw(_PIECE_BYTES):
            received_bytes += len(piece)
            if max(received_bytes, announced_bytes) > bytes_max:
                raise InstanceFailed(
                    "image-too-large",
                    f"the image's file has more than {format_size(bytes_max)}: give the instance a larger `--disk`",
                )
            if received_bytes > granted_bytes:
                wanted_bytes = max(announced_bytes - granted_bytes, 0) or _STEP_BYTES
                await self._make_room(wanted_bytes)
                granted_bytes += wanted_bytes
            await asyncio.to_thread(store, piece)
        return digest.hexdigest()


def _failed(problem: str) -> InstanceFailed:
    return InstanceFailed("download-failed", f"{problem}: check the image's URL")
