"""The host's image cache. Each file is named by its SHA-256, and appears only after that hash was verified.

`SHA256` is a download. `SHA256.from-FORMAT` replaces it once it is unpacked. FORMAT is the format that the image
was declared to have. It is in the name so that an image with the same hash but a wrong format misses the cache, and is
refused. After a downgrade, an earlier release takes an unpacked file for an abandoned download, and removes it.

To unpack is to convert the download into a qcow2 file. A caller uses an image while it is inside `ImageCache.use`.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from bettercompute.daemon.instances.folders import IMAGES, make_folder
from bettercompute.daemon.instances.images.downloads import download
from bettercompute.daemon.instances.ports import Secret
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.journal.files import sync_folder
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.protocol import messages
from bettercompute.world import Clock

__all__ = ["ImageCache"]

_UNPACKED = ".from-"


def is_unpacked(path: Path) -> bool:
    """Return whether a file of the cache is a qcow2 file that this host has written."""
    return path.suffix.startswith(_UNPACKED)


def _is_partial_download(path: Path) -> bool:
    """Return whether a file of the cache is unfinished. A finished download has no suffix."""
    return bool(path.suffix) and not is_unpacked(path)


@dataclass(slots=True)
class _Use:
    """The instances that want one image at the moment."""

    count: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    failures: dict[str, InstanceFailed] = field(default_factory=dict)
    """The download failures by URL. Instances that have waited for a download share its failure."""


class ImageCache:
    """Downloads images on demand, and tracks which are in use.

    `downloads` returns the `[logs]` section of bcd's configuration, which also limits the addresses of downloads.
    `make_room(n)` frees n bytes, or fails with `no-disk`.
    """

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
        """The images in use, by their SHA-256 in hex, which is the stem of their files' names."""

    @contextlib.asynccontextmanager
    async def use(
        self,
        image: messages.InstanceImage,
        *,
        file_bytes_max: int,
        secret: Secret | None = None,
        make_room: Callable[[int], Awaitable[None]] | None = None,
    ) -> AsyncIterator[Path]:
        """Yield the file of an image, the unpacked one if there is one. It is not removed meanwhile.

        `make_room` replaces the cache's own for this download.
        """
        if len(image.sha256) != hashlib.sha256().digest_size:
            raise InstanceFailed("image-hash", "the image has no SHA-256: add it again with `--sha256`")
        path = self._folder / image.sha256.hex()
        unpacked = self._unpacked_file(image)
        use = self._uses.setdefault(path.name, _Use())
        use.count += 1
        try:
            async with use.lock:
                if not (unpacked.exists() or path.exists()):
                    await self._download_once(image, path, use, file_bytes_max, secret, make_room or self._make_room)
            yield self._mark_used(unpacked if unpacked.exists() else path)
            # The unpacked file replaces the download. Only the last user removes it, because others may still read it.
            if use.count == 1 and unpacked.exists() and path.exists():
                await asyncio.to_thread(path.unlink, missing_ok=True)
        finally:
            use.count -= 1
            if not use.count:
                del self._uses[path.name]

    async def unpacked(self, image: messages.InstanceImage, unpack: Callable[[Path], Awaitable[None]]) -> Path | None:
        """Return the unpacked file of an image that the caller uses. None: it was missing, and `unpack` made none."""
        path = self._unpacked_file(image)
        async with self._uses[path.stem].lock:
            if not path.exists():
                await unpack(path)
        return self._mark_used(path) if path.exists() else None

    def give_up(self, path: Path, *, to: Path) -> bool:
        """Move a file that the caller uses out of the cache. False: others use it too, so it stays."""
        if self._uses[path.stem].count > 1:
            return False
        path.rename(to)
        sync_folder(self._folder)  # after a power cut, the cache must not name a file that a guest has written to
        return True

    def is_used(self, path: Path) -> bool:
        """Return whether a file is an image that is being downloaded or copied, or that is in a CD drive."""
        with contextlib.suppress(FileNotFoundError):
            # An ISO in a CD drive has a second hard link, in its allocation's folder. See `iso_files`.
            if path.parent == self._folder and path.stat().st_nlink > 1:
                return True
        return path.name.partition(".")[0] in self._uses

    def unused(self, *, for_s: int | None = None) -> list[Path]:
        """Return the files that may be removed, the longest unused first.

        With `for_s`, a file must have been unused for that many seconds, unless it is an abandoned partial download.
        """
        now_s = self._clock.now_ms() / 1000
        idle = [path for path in self._folder.glob("*") if not self.is_used(path)]
        by_last_use = sorted((path.stat().st_mtime, path) for path in idle)
        return [
            path
            for used_s, path in by_last_use
            if for_s is None or _is_partial_download(path) or now_s - used_s >= for_s
        ]

    def _unpacked_file(self, image: messages.InstanceImage) -> Path:
        stated_format = image.format if image.format in ("qcow2", "raw") else "unknown"
        return self._folder / f"{image.sha256.hex()}{_UNPACKED}{stated_format}"

    def _mark_used(self, path: Path) -> Path:
        now_s = self._clock.now_ms() / 1000
        os.utime(path, (now_s, now_s))
        return path

    async def _download_once(
        self,
        image: messages.InstanceImage,
        path: Path,
        use: _Use,
        bytes_max: int,
        secret: Secret | None,
        make_room: Callable[[int], Awaitable[None]],
    ) -> None:
        """Download an image, or raise the failure that a concurrent user has just had with the same URL."""
        if image.url in use.failures:
            raise use.failures[image.url]
        await asyncio.to_thread(make_folder, self._folder, 0o700)
        try:
            await download(
                image, path, settings=self._downloads(), bytes_max=bytes_max, make_room=make_room, secret=secret
            )
        except InstanceFailed as failure:
            if failure.reason != "image-too-large":  # The next instance may have a larger disk.
                use.failures[image.url] = failure
            raise
