"""Account for the space of the disks' file system, and evict files when it runs short.

Disks are sparse, so free space is not enough to go by: the part of each disk that its guest has not written yet is
reserved. Cached images and the trash may use only what is left after that. A thin host is overcommitted, so
there at most an eighth of the file system is reserved.

A block that a disk shares with another file counts as unwritten, because overwriting it takes a new block. Removing
one of the files does not free it. See `reflinks`.

`needed_bytes` must be available, or the request fails. `owed_bytes` also includes what guests may write later; files
are evicted to reach it. `claim` reserves space for a disk, and the `borrow` methods for a temporary file.

The trash holds deleted disks for a while. It is guarded while `keeps_trash` is true: then nothing is evicted from it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from pathlib import Path
from typing import Protocol

from bettercompute.daemon.instances.disks.disk_usage import DiskUsage
from bettercompute.daemon.instances.disks.file_system import space_at, uncompressed_bytes
from bettercompute.daemon.instances.disks.reflinks import private_bytes, shared_bytes
from bettercompute.daemon.instances.disks.trash import Trash
from bettercompute.daemon.instances.folders import COPY_PREFIX, TRASH
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size

__all__ = ["Space", "size_of"]

# A copy leaves this much free, or a twentieth of a small file system, so that running guests can go on writing.
_HEADROOM_BYTES = 1 << 30
_THIN_RESERVE_DIVISOR = 8
_KEEP_IMAGES_S = 7 * 86_400
_WATCH_S = 0.25
# Temporary files up to this size may use the guests' reserve, and are not aborted when space runs short. So a full host
# can still back up its guests, and be drained.
_NEGLIGIBLE_BYTES = 4 << 20


def size_of(disk: Path) -> int | None:
    """Return the virtual size from the header of one of our qcow2 files. None: it does not exist."""
    try:
        with disk.open("rb") as file:
            return int.from_bytes(file.read(32)[24:])
    except FileNotFoundError:
        return None


def _growth_of(disk: Path) -> int:
    """Return the space that a guest needs to overwrite all of a disk, at most."""
    try:
        with disk.open("rb") as file:
            header = file.read(64)
    except FileNotFoundError:
        return 0
    size_bytes = int.from_bytes(header[24:32])  # these offsets are those of the qcow2 header
    snapshot_count = int.from_bytes(header[60:])
    # To overwrite a block that a snapshot also has, the guest needs a new block. So the file can take the disk's size
    # once for the disk and once for each snapshot. One complete overwrite adds no more than the disk's size.
    file_bytes_max = (1 + snapshot_count) * size_bytes
    return min(max(file_bytes_max - private_bytes(disk), 0), size_bytes)


class _Cache(Protocol):
    """What is needed of `ImageCache`, whose downloads depend on this module."""

    def is_used(self, path: Path) -> bool: ...

    def unused(self, *, for_s: int | None = None) -> list[Path]: ...


class Space:
    """Frees space by evicting unused images first, and then disks in the trash."""

    def __init__(
        self,
        root: Path,
        *,
        images: _Cache,
        trash: Trash,
        keeps_trash: Callable[[], bool],
        is_thin: Callable[[], bool] = lambda: False,
    ) -> None:
        self._root = root
        self._images = images
        self._trash = trash
        self._keeps_trash = keeps_trash
        self._is_thin = is_thin
        self._lock = asyncio.Lock()
        self._writing_bytes = 0
        """The space that is reserved for writes in progress."""
        self._promised_bytes = 0
        """The sizes of the disks that are being created."""

    @contextlib.asynccontextmanager
    async def claim(self, *, write_bytes: int, disk_bytes: int, counted: bool = True) -> AsyncIterator[None]:
        """Reserve `write_bytes` now and `disk_bytes` for later writes, or fail with `no-disk`.

        `counted` is false for a disk that does not count toward its instance's capacity, such as a rescue disk. It
        must fit without using the space that is reserved for other disks.
        """
        async with self._lock:
            unwritten_bytes = await asyncio.to_thread(self._unwritten_bytes)
            full_disk_bytes = max(disk_bytes, write_bytes)
            owed_bytes = unwritten_bytes + self._promised_bytes + full_disk_bytes
            if self._is_thin():
                # A thin host owes at most its fixed reserve, the writes in progress, and what this disk must have.
                own_bytes = write_bytes if counted else full_disk_bytes
                owed_bytes = min(owed_bytes, self._thin_reserve_max_bytes() + self._writing_bytes + own_bytes)
            # Placement has set space aside for a counted disk, so only its first write must fit now.
            needed_bytes = (self._writing_bytes + write_bytes) if counted else owed_bytes
            await self._make_room(needed_bytes=needed_bytes, owed_bytes=owed_bytes)
            self._writing_bytes += write_bytes
            self._promised_bytes += disk_bytes
        try:
            yield
        finally:
            self._writing_bytes -= write_bytes
            self._promised_bytes -= disk_bytes

    async def expect(self, disk_bytes: int) -> None:
        """Evict files for a disk that grows. It never fails, because a larger sparse file takes no space yet."""
        with contextlib.suppress(InstanceFailed):
            async with self.claim(write_bytes=0, disk_bytes=disk_bytes):
                return

    @contextlib.asynccontextmanager
    async def borrow(self, write_bytes: int) -> AsyncIterator[None]:
        """Reserve space for a temporary file, or fail with `no-disk`. It may use what guests have not written."""
        async with self._lock:
            needed_bytes = self._writing_bytes + write_bytes
            await self._make_room(needed_bytes=needed_bytes, owed_bytes=needed_bytes)
        with self._holding(write_bytes):
            yield

    @contextlib.asynccontextmanager
    async def borrow_for_disk_copy(self, write_bytes: int) -> AsyncIterator[None]:
        """Like `borrow`, for a copy of whole disks. On a thin host it leaves the guests' reserve free."""
        async with self._lock:
            reserve_bytes = await self._thin_reserve_bytes() if write_bytes > _NEGLIGIBLE_BYTES else 0
            needed_bytes = self._writing_bytes + write_bytes + reserve_bytes
            await self._make_room(needed_bytes=needed_bytes, owed_bytes=needed_bytes)
        with self._holding(write_bytes):
            yield

    @contextlib.asynccontextmanager
    async def borrow_if_free(self, write_bytes: int) -> AsyncIterator[bool]:
        """Reserve space for an optional speedup, if that needs no eviction. Yield whether it is reserved."""
        async with self._lock:
            reserve_bytes = await self._thin_reserve_bytes()
            is_free = self._free_bytes() >= self._writing_bytes + write_bytes + reserve_bytes
        with self._holding(write_bytes if is_free else 0):
            yield is_free

    @contextlib.asynccontextmanager
    async def take(self, write_bytes: int) -> AsyncIterator[None]:
        """Reserve space that the caller has checked with `spare_bytes`. It evicts files, and never fails."""
        async with self._lock:
            await self._evict_until_free(self._writing_bytes + write_bytes)
        with self._holding(write_bytes):
            yield

    async def give_way(self, files: Callable[[], Iterable[Path]]) -> None:
        """Fail with `no-disk` as soon as guests need the space that these temporary files take."""
        while True:
            await asyncio.sleep(_WATCH_S)
            if self._free_bytes() < 0:
                async with self._lock:
                    is_headroom_free = await self._evict_until_free(0)
                if not is_headroom_free and sum(map(private_bytes, files())) > _NEGLIGIBLE_BYTES:
                    problem = "guests need the space that the copy took on the host's disk"
                    raise InstanceFailed("no-disk", f"{problem}: free space on it, or stop the instance")

    def spare_bytes(self) -> int:
        """Return the most bytes that can be written besides the running work, without keeping any reserve."""
        removable_bytes = sum(map(private_bytes, self._removable()))
        return space_at(self._root).available_bytes + removable_bytes - self._writing_bytes

    @contextlib.contextmanager
    def _holding(self, write_bytes: int) -> Iterator[None]:
        self._writing_bytes += write_bytes
        try:
            yield
        finally:
            self._writing_bytes -= write_bytes

    async def _make_room(self, *, needed_bytes: int, owed_bytes: int) -> None:
        """Evict files until both amounts are free. Fail without evicting any if the required amount is out of reach."""
        wanted_bytes = max(owed_bytes, needed_bytes)
        if self._free_bytes() >= wanted_bytes:
            return
        removable = self._removable()
        guarded = set(self._trash.disks()) - set(removable)  # the disks in the trash that may not be evicted
        free_after_eviction_bytes = self._free_bytes() + await asyncio.to_thread(sum, map(private_bytes, removable))
        # A guarded trash cannot be evicted when guests later write what they are owed, so that space must exist now.
        # Files that are not ours may occupy it too, but the operator sets space aside for those with `--keep-disk`.
        required_bytes = wanted_bytes if guarded else needed_bytes
        if free_after_eviction_bytes < required_bytes:
            fix = f"approve a `script --root` that empties {self._trash.folder}" if guarded else "free space on it"
            raise InstanceFailed(
                "no-disk",
                f"the host's disk has {format_size(max(free_after_eviction_bytes, 0))} to spare, "
                f"and {format_size(required_bytes)} are needed: {fix}",
            )
        await self._evict_until_free(wanted_bytes)

    async def tidy(self, *, keep_deleted_s: int) -> None:
        """Remove what has expired, and more if running guests are about to find the disk full."""
        async with self._lock:
            for path in (*self._images.unused(for_s=_KEEP_IMAGES_S), *self._trash.disks(older_than_s=keep_deleted_s)):
                await self._remove(path)
            await self._evict_until_free(await self._thin_reserve_bytes())

    async def usage(self) -> DiskUsage:
        """Return what the disks really take."""
        return DiskUsage(
            used_bytes=await asyncio.to_thread(self._used_bytes),
            removable_bytes=await asyncio.to_thread(_total_private_bytes, self._removable()),
            growth_bytes=await self._unwritten_bytes_if_thin(),
            copy_bytes=await asyncio.to_thread(_total_private_bytes, self._root.glob(f"*/{COPY_PREFIX}*")),
        )

    def storage(self) -> messages.VolumeStorage:
        """Return the file system's size and the sum of all disks. It blocks."""
        space = space_at(self._root)
        return messages.VolumeStorage(
            total_bytes=space.total_bytes,
            available_bytes=space.available_bytes,
            provisioned_bytes=sum(size_of(disk) or 0 for disk in self._disks()),
        )

    def _removable(self) -> list[Path]:
        """Return the files that may be evicted, in the order of eviction."""
        unused_images = self._images.unused()
        evictable_trash = [] if self._keeps_trash() else self._trash.giving_way()
        return unused_images + evictable_trash

    async def _evict_until_free(self, wanted_bytes: int) -> bool:
        """Evict files until `wanted_bytes` are free. Return whether they are."""
        # Add up the freed bytes instead of measuring again, because XFS and Btrfs show freed space only later.
        free_bytes = self._free_bytes()
        if free_bytes >= wanted_bytes:
            return True
        for path in self._removable():
            free_bytes += await self._remove(path)
            if free_bytes >= wanted_bytes:
                return True
        return False

    async def _remove(self, path: Path) -> int:
        if self._images.is_used(path):
            return 0
        # Unlink at once, before an instance can begin to use the file. The slow part, freeing the blocks, happens when
        # the descriptor is closed in a thread.
        try:
            descriptor = os.open(path, os.O_PATH)
        except FileNotFoundError:
            return 0
        try:
            freed_bytes = private_bytes(path)
            path.unlink()  # noqa: ASYNC240 - see above
            return freed_bytes
        finally:
            await asyncio.to_thread(os.close, descriptor)

    def _disks(self) -> list[Path]:
        """Return the disks of all allocations."""
        paths = self._root.glob("*/*.qcow2")
        return [path for path in paths if path.parent.name != TRASH and not path.name.startswith(COPY_PREFIX)]

    def _used_bytes(self) -> Counter[str]:
        used = Counter[str]()
        for disk in self._disks():
            with contextlib.suppress(FileNotFoundError):
                used[disk.parent.name] += uncompressed_bytes(disk)
        return used

    async def _unwritten_bytes_if_thin(self) -> int:
        return await asyncio.to_thread(self._unwritten_bytes) if self._is_thin() else 0

    async def _thin_reserve_bytes(self) -> int:
        """Return the guests' reserve: the space that a thin host keeps free for their writes. 0 on other hosts."""
        return min(await self._unwritten_bytes_if_thin(), self._thin_reserve_max_bytes())

    def _thin_reserve_max_bytes(self) -> int:
        return space_at(self._root).total_bytes // _THIN_RESERVE_DIVISOR

    def _unwritten_bytes(self) -> int:
        """Return the space that guests need to overwrite all their disks. It blocks."""
        unwritten_bytes = sum(map(_growth_of, self._disks()))
        # A copy in the trash shares blocks with a disk in use, but only the copy has the reflink mark. So count the
        # shared blocks here.
        return unwritten_bytes + sum(map(shared_bytes, self._trash.copies()))

    def _free_bytes(self) -> int:
        """Return the available space minus the headroom. It is negative once the headroom is being used."""
        space = space_at(self._root)
        return space.available_bytes - min(_HEADROOM_BYTES, space.total_bytes // 20)


def _total_private_bytes(paths: Iterable[Path]) -> int:
    return sum(map(private_bytes, paths))
