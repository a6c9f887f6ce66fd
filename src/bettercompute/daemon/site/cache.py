"""The site agent's cache: a folder for each ramdisk and image, named by the SHA-256 of the file that was added.

Such a folder is an *entry*. It gets its name only when it is complete, so a kill leaves nothing but a `.part` folder,
which the next start removes. Apart from these and evicted entries, nothing below `cache_dir` is ever removed.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import tempfile
import weakref
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Final

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.instances.images.downloads import download
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.journal.files import sync_folder
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.site.unpacking import MANIFEST, convert_image, read_facts, unpack_ramdisk
from bettercompute.metal.image_manifest import ImageManifest
from bettercompute.protocol import messages
from bettercompute.protocol.limits import SHA256_BYTES
from bettercompute.text.quantities import format_size
from bettercompute.world import Clock

__all__ = ["BootCache"]

_ENTRY: Final = re.compile(r"(ramdisk|image)-(?P<sha256>[0-9a-f]{64})")
_PARTIAL: Final = re.compile(rf"{_ENTRY.pattern}\.\w+\.part")
_ENTRIES_MAX: Final = 32
# This much space is left free, because the daemon's journal may be on the same file system.
_RESERVE_BYTES: Final = 256 << 20
# A prepared file is kept at least this long, to protect it until the boot lease that names it arrives in the spec. The
# lease arrives at once, unless the control plane is offline.
_MIN_RETENTION_MS: Final = 3_600_000


class BootCache:
    """Downloads and keeps ramdisks and images, from the URLs that the settings under `[logs]` allow.

    A *boot lease* in the agent's spec says which files a machine may boot. `leased` returns the SHA-256 of these files,
    which are never evicted.
    """

    def __init__(
        self,
        root: Path,
        *,
        downloads: Callable[[], LogsSettings],
        leased: Callable[[], Collection[bytes]],
        clock: Clock,
    ) -> None:
        self.root = root
        self._downloads = downloads
        self._leased = leased
        self._clock = clock
        # A folder is a key here only while a task prepares it or waits to.
        self._locks = weakref.WeakValueDictionary[Path, asyncio.Lock]()

    def open(self) -> None:
        """Make the folder, and remove what a killed agent has left. Raises OSError."""
        self.root.mkdir(0o700, parents=True, exist_ok=True)
        for path in self.root.iterdir():
            if _PARTIAL.fullmatch(path.name):
                entry = self.root / path.name.partition(".")[0]
                if entry not in self._locks:  # otherwise a task of this process is still filling the folder
                    shutil.rmtree(path, ignore_errors=True)

    def ramdisk(self, sha256: bytes) -> Path:
        """Return the folder of a ramdisk, which exists once it is prepared."""
        return self.root / f"ramdisk-{sha256.hex()}"

    def image(self, sha256: bytes) -> Path:
        """Return the folder of an image, which exists once it is prepared."""
        return self.root / f"image-{sha256.hex()}"

    async def prepare_ramdisk(self, source: messages.site.ImageSource) -> None:
        """Fetch, verify and unpack a ramdisk, unless it is here. Raises `HandlerFailed`."""

        async def unpack(file: Path, folder: Path) -> None:
            await self._free_space((await asyncio.to_thread(file.stat)).st_size)
            await asyncio.to_thread(unpack_ramdisk, file, folder)

        await self._prepare(source, self.ramdisk(source.sha256), unpack, name="the ramdisk")

    async def prepare_image(self, source: messages.site.ImageSource) -> int:
        """Fetch, verify and convert an image, unless it is here. Return the size of its disk."""

        async def convert(file: Path, folder: Path) -> None:
            await convert_image(source, file, folder, make_room=self._free_space)

        entry = self.image(source.sha256)
        await self._prepare(source, entry, convert, name="the image")
        return ImageManifest.decode(await asyncio.to_thread((entry / MANIFEST).read_bytes)).raw_bytes

    async def image_facts(self, sha256: bytes) -> messages.site.ImageFacts:
        """Return what a prepared image needs of a machine. Raises `HandlerFailed`."""
        try:
            return await asyncio.to_thread(read_facts, self.image(sha256))
        except InstanceFailed as failure:
            raise HandlerFailed(failure.reason, failure.message) from None

    async def _prepare(
        self,
        source: messages.site.ImageSource,
        entry: Path,
        unpack: Callable[[Path, Path], Awaitable[None]],
        *,
        name: str,
    ) -> None:
        if len(source.sha256) != SHA256_BYTES:
            raise HandlerFailed("image-mismatch", f"{name} has no SHA-256: add it again with `--sha256`")
        try:
            async with self._locks.setdefault(entry, asyncio.Lock()):
                if not await asyncio.to_thread(entry.exists):
                    await self._fetch(source, entry, unpack)
                now_s = self._clock.now_ms() / 1000
                os.utime(entry, (now_s, now_s))  # the time of last use, for eviction
        except InstanceFailed as failure:  # the code for downloading and converting is shared with VMs
            reason = "image-mismatch" if failure.reason == "image-hash" else failure.reason
            cause = failure.__context__
            if reason == "host-error" and isinstance(cause, OSError):
                raise self._unwritable(cause) from None
            raise HandlerFailed(reason, f"the site agent cannot prepare {name}: {failure.message}") from None
        except OSError as error:
            raise self._unwritable(error) from None

    async def _fetch(
        self, source: messages.site.ImageSource, entry: Path, unpack: Callable[[Path, Path], Awaitable[None]]
    ) -> None:
        await asyncio.to_thread(self.open)
        partial = self._make_partial_folder(entry)
        try:
            file = partial / "download"
            await download(
                messages.InstanceImage(url=source.url, sha256=source.sha256),
                file,
                settings=self._downloads(),
                bytes_max=1 << 62,  # free space is the limit
                make_room=self._free_space,
            )
            await unpack(file, partial)
            await asyncio.to_thread(file.unlink)
            await asyncio.to_thread(_sync_and_rename, partial, entry)
        finally:
            await asyncio.to_thread(shutil.rmtree, partial, ignore_errors=True)

    async def _free_space(self, wanted_bytes: int) -> None:
        """Evict the least recently used entries, until `wanted_bytes` are free and few enough entries are left."""
        entries = [path for path in self.root.iterdir() if _ENTRY.fullmatch(path.name)]
        excess = len(entries) + 1 - _ENTRIES_MAX  # counts the entry that is being prepared
        for entry in sorted(entries, key=lambda path: path.stat().st_mtime):
            if excess <= 0 and self._free_bytes() >= wanted_bytes:
                return
            if self._may_evict(entry):
                # Renamed first, so that a half-deleted folder is never taken for a complete one.
                evicted = entry.rename(self._make_partial_folder(entry))
                await asyncio.to_thread(shutil.rmtree, evicted, ignore_errors=True)
                excess -= 1
        if (free_bytes := self._free_bytes()) < wanted_bytes:
            raise InstanceFailed(
                "no-disk",
                f"it needs {format_size(wanted_bytes)} in {self.root}, and {format_size(free_bytes)} are free: free "
                "space there, or set `cache_dir` under [boot]",
            )

    def _may_evict(self, entry: Path) -> bool:
        sha256 = bytes.fromhex(entry.name.partition("-")[2])
        # The entry may be gone: another download may have evicted it since `_free_space` listed it.
        if entry in self._locks or not entry.exists() or sha256 in self._leased():
            return False
        return self._clock.now_ms() - entry.stat().st_mtime * 1000 >= _MIN_RETENTION_MS

    def _free_bytes(self) -> int:
        return max(shutil.disk_usage(self.root).free - _RESERVE_BYTES, 0)

    def _make_partial_folder(self, entry: Path) -> Path:
        # Its name is new each time, because a program may outlive a killed agent and go on writing.
        return Path(tempfile.mkdtemp(prefix=f"{entry.name}.", suffix=".part", dir=self.root))

    def _unwritable(self, error: OSError) -> HandlerFailed:
        problem = f"the site agent cannot write to {self.root}: {error.strerror}"
        return HandlerFailed("no-disk", f"{problem}; free space there, or set `cache_dir` under [boot]")


def _sync_and_rename(partial: Path, entry: Path) -> None:
    for path in partial.iterdir():
        with path.open("rb") as file:
            os.fsync(file.fileno())
    sync_folder(partial)
    partial.rename(entry)
    sync_folder(entry.parent)
