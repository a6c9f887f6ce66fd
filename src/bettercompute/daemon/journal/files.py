"""The journal's files beside its database: the seal, the ballast (reserved space), and damaged journals.

One flipped bit in the write-ahead log can cut off the last commits. To SQLite that looks like a crash before those
commits: both lead to an older, valid state. The *seal* shows the difference. It is a counter of commits, fsynced after
each commit and before the caller is answered. A database with fewer commits than its seal has lost some.
See docs/internals/delivery.md, "On the node"; docs/install/daemon.md, "The state folder".
"""

from __future__ import annotations

import contextlib
import os
import shutil
import struct
import sys
import zlib
from dataclasses import dataclass
from pathlib import Path

# Damaged journals help with diagnosis, but each can take 256 MiB, so only two are kept.
DAMAGED_JOURNALS_MAX = 2

_SEAL = struct.Struct(">8s16sQI")
_SEAL_MAGIC = b"bcdseal1"
# Two slots in different sectors, written in turn: a torn write leaves the other slot intact.
_SEAL_SLOT_BYTES = 4096


class Seal:
    """The file that counts the commits which were confirmed to their callers."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor = -1

    def read(self) -> tuple[bytes, int] | None:
        """Return the file id (`JournalMeta.birth`) and the commit count, or None if no slot is valid."""
        try:
            data = self.path.read_bytes()
        except FileNotFoundError:
            return None
        valid_slots: list[tuple[int, bytes]] = []
        for offset in (0, _SEAL_SLOT_BYTES):
            record = data[offset : offset + _SEAL.size]
            if len(record) < _SEAL.size:
                continue
            magic, file_id, commits, crc = _SEAL.unpack(record)
            if magic == _SEAL_MAGIC and crc == zlib.crc32(record[:-4]):
                valid_slots.append((commits, file_id))
        if not valid_slots:
            return None
        commits, file_id = max(valid_slots)
        return file_id, commits

    def create(self, file_id: bytes, commits: int) -> None:
        """Create the file with both slots, so that later writes need no space. A crash leaves no partial file."""
        self.close()
        temporary = self.path.with_name(self.path.name + ".new")
        self._descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        os.pwrite(self._descriptor, bytes(2 * _SEAL_SLOT_BYTES), 0)
        for slot in (commits, commits + 1):
            os.pwrite(self._descriptor, self._record(file_id, commits), slot % 2 * _SEAL_SLOT_BYTES)
        os.fsync(self._descriptor)
        temporary.rename(self.path)
        sync_folder(self.path.parent)

    def write(self, file_id: bytes, commits: int) -> None:
        """Store the number of commits durably."""
        if self._descriptor < 0:
            self._descriptor = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)
        os.pwrite(self._descriptor, self._record(file_id, commits), commits % 2 * _SEAL_SLOT_BYTES)
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        """Close the file."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    @staticmethod
    def _record(file_id: bytes, commits: int) -> bytes:
        head = _SEAL.pack(_SEAL_MAGIC, file_id, commits, 0)[:-4]
        return head + struct.pack(">I", zlib.crc32(head))


@dataclass(frozen=True, slots=True)
class Ballast:
    """Reserved disk space. On a full disk even a DELETE fails; with this space freed, results can still be written."""

    path: Path
    size_bytes: int

    def held(self) -> bool:
        """Return whether the space is reserved."""
        return self._held_bytes() >= self.size_bytes

    def take(self) -> bool:
        """Reserve the space unless the disk would be nearly full then. Return whether it is reserved."""
        if self.room_bytes() < 2 * (self.size_bytes - self._held_bytes()):
            return False
        try:
            descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError:
            return False
        try:
            os.posix_fallocate(descriptor, 0, self.size_bytes)
        except OSError:
            self.free()
            return False
        finally:
            os.close(descriptor)
        return True

    def give(self, size_bytes: int) -> bool:
        """Free a part of the space. Return whether it did: a quarter stays for the results of accepted commands."""
        left_bytes = self._held_bytes() - size_bytes
        if left_bytes < self.size_bytes // 4:
            return False
        try:
            os.truncate(self.path, left_bytes)
        except OSError:
            return False
        return True

    def room_bytes(self) -> int:
        """Return the free space on the ballast's disk, or a very large number if it is unknown."""
        try:
            free = os.statvfs(self.path.parent)
        except OSError:
            return sys.maxsize
        return free.f_bavail * free.f_frsize

    def free(self) -> bool:
        """Free the space. Return whether any was reserved."""
        try:
            self.path.unlink()
        except OSError:
            return False
        return True

    def _held_bytes(self) -> int:
        try:
            return self.path.stat().st_size
        except OSError:
            return 0


def reserve(path: Path, size_bytes: int) -> None:
    """Allocate the whole size of a file in advance if the disk has room. Its content stays."""
    with contextlib.suppress(OSError):
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            os.posix_fallocate(descriptor, 0, size_bytes)
        finally:
            os.close(descriptor)


def occupied_bytes(path: Path) -> int:
    """Return the size of a journal's files, the WAL included."""
    size_bytes = 0
    for file in companion_files(path):
        with contextlib.suppress(OSError):
            size_bytes += file.stat().st_size
    return size_bytes


def keep_aside(database: Path, *, stamp: str) -> list[Path]:
    """Keep the journal's files as `<name>.damaged-<stamp>`, and return these paths. Older such files are pruned.

    Call this before SQLite closes the database. Closing then writes only to the file under the old name, and cannot
    remove the preserved WAL, which has a new name.
    """
    preserved = []
    for path in companion_files(database):
        if path.exists():
            target = path.with_name(f"{path.name}.damaged-{stamp}")
            if path != database or not _try_copy(path, target):
                path.rename(target)
            preserved.append(target)
    for path in companion_files(database):
        old = sorted(path.parent.glob(f"{path.name}.damaged-*"))
        for extra in old[:-DAMAGED_JOURNALS_MAX]:
            extra.unlink()
    sync_folder(database.parent)
    return preserved


def _try_copy(path: Path, target: Path) -> bool:
    """Copy a file, or leave no copy if the disk is full. In that case the WAL still holds every change."""
    try:
        _copy(path, target)
    except OSError:
        target.unlink(missing_ok=True)
        return False
    return True


def _copy(path: Path, target: Path) -> None:
    descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with path.open("rb") as source, os.fdopen(descriptor, "wb") as copy:
        shutil.copyfileobj(source, copy, 1 << 20)
        copy.flush()
        os.fsync(copy.fileno())


def companion_files(database: Path) -> tuple[Path, ...]:
    """Return the files that make up one journal."""
    return (
        database,
        database.with_name(database.name + "-wal"),
        database.with_name(database.name + "-shm"),
        database.with_name(database.name + "-seal"),
    )


def remove(database: Path) -> None:
    """Remove the files of a failed or interrupted creation, including SQLite's rollback journal."""
    seal = database.with_name(database.name + "-seal.new")
    for path in (*companion_files(database), database.with_name(database.name + "-journal"), seal):
        with contextlib.suppress(OSError):
            path.unlink()


def sync_folder(folder: Path) -> None:
    """Make renames and new names in `folder` durable."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def is_permanently_unwritable(database: Path) -> bool:
    """Return whether opening needs a person's help: one of the journal's files is a folder or is not writable.

    A read-only file system is not permanent: the daemon waits for it to be remounted read-write.
    """
    if os.statvfs(database.parent).f_flag & os.ST_RDONLY:
        return False
    found = [path for path in (database.parent, *companion_files(database)) if path.exists()]
    return any(path.is_dir() for path in found[1:]) or not all(os.access(path, os.W_OK) for path in found)
