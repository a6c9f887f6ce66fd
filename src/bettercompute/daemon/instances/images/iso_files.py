"""The ISO files that are inserted into the CD drives of a host's guests.

Each is a hard link in an allocation's folder to a file of the image cache. So all guests share one copy, and the file
system itself counts who still needs it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.disks.space import Space
from bettercompute.daemon.instances.folders import ISO_FILES, file_errors, folder_of, iso_file
from bettercompute.daemon.instances.images.cache import ImageCache
from bettercompute.daemon.instances.ports import Secret
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size

__all__: list[str] = []

# A Blu-ray disc with two layers.
_BYTES_MAX: Final = 50 << 30


class IsoFiles:
    """Implements `ports.Isos` with hard links into the image cache."""

    def __init__(self, root: Path, images: ImageCache, space: Space) -> None:
        self._root = root
        self._images = images
        self._space = space

    def has(self, allocation_id: str, iso: messages.InstanceImage) -> bool:
        """Return whether the allocation has the file."""
        return iso_file(folder_of(self._root, allocation_id), iso).exists()

    async def fetch(self, allocation_id: str, iso: messages.InstanceImage, secret: Secret) -> None:
        """Give the allocation the file. It cannot use space that is reserved for disks."""
        try:
            with file_errors():
                await self._fetch(iso_file(folder_of(self._root, allocation_id), iso), iso, secret)
        except InstanceFailed as failure:
            if failure.reason != "image-too-large":
                raise
            raise InstanceFailed(failure.reason, f"it has more than {format_size(_BYTES_MAX)}: use another") from None

    async def keep_only(self, allocation_id: str, isos: Collection[messages.InstanceImage]) -> None:
        """Remove the allocation's links to all other ISO files, so that the cache may evict those files."""
        folder = folder_of(self._root, allocation_id)
        with file_errors():
            for path in set(folder.glob(ISO_FILES)) - {iso_file(folder, iso) for iso in isos}:
                await asyncio.to_thread(path.unlink, missing_ok=True)

    async def _fetch(self, link: Path, iso: messages.InstanceImage, secret: Secret) -> None:
        async with contextlib.AsyncExitStack() as claimed:

            async def claim(size_bytes: int) -> None:
                # Release the previous reservation: the downloaded bytes now occupy that space.
                await claimed.aclose()
                # An ISO file is not `counted` toward the instance's capacity, so it must fit beside all disks.
                await claimed.enter_async_context(
                    self._space.claim(write_bytes=0, disk_bytes=size_bytes, counted=False)
                )

            async with self._images.use(iso, file_bytes_max=_BYTES_MAX, secret=secret, make_room=claim) as cached:
                # Without a link, the cache could evict the file, so its space has counted as available for disks.
                # Claiming 0 bytes checks that the disks still fit now that the file stays.
                if cached.stat().st_nlink == 1:
                    await claim(0)
                # It stays root's. QEMU's user could otherwise change what the guests of other customers boot.
                cached.chmod(0o444)
                with contextlib.suppress(FileExistsError):
                    link.hardlink_to(cached)  # noqa: ASYNC240 - it is quick, and must not outlast a cancellation
