"""The folders below `[instances] folder`: one for each allocation, the cache of images, and the trash.

An allocation is one placement of an instance on a host. Its folder is named after its id, and holds its disks.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
from collections.abc import Iterator
from pathlib import Path

from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.journal.files import sync_folder
from bettercompute.protocol import messages

__all__ = [
    "COPY_PREFIX",
    "IMAGES",
    "SCRATCH",
    "TRASH",
    "TRIAL",
    "checked_id",
    "disk_full",
    "file_errors",
    "folder_of",
    "make_folder",
    "move",
    "partial_file",
]

IMAGES = "images"
TRASH = "trash"
TRIAL = "check"
"""Used in place of an allocation id for the test guest of `capacity check`."""
SCRATCH = "verify"
"""Used in place of an allocation id for the disks of a backup that is being verified."""
NULL_ROUTES = "null-routes"
"""A marker file: the host has announced null routes, so a restarted bcd looks for them even without instances."""
COPY_PREFIX = "copy-"
"""The name prefix of a backup's temporary copy, in the folder of its allocation."""
ISO_FILES = "cd-*.iso"
"""The pattern of `iso_file`. libvirt's AppArmor helper may read a file here only if its name ends in `.iso`."""

_WRITE_BACK_S = 0.25
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]{0,63}")


def checked_id(text: str) -> str:
    """Return the id of an allocation or a volume if it is safe in the name of a file or a domain."""
    if _ID.fullmatch(text) is None or text in (IMAGES, TRASH):
        raise InstanceFailed("bad-entry", f"{text[:80]!r} is not a valid id: delete the instance")
    return text


def folder_of(root: Path, allocation_id: str) -> Path:
    """Return the folder of an allocation."""
    return root / checked_id(allocation_id)


def iso_file(folder: Path, iso: messages.InstanceImage) -> Path:
    """Return the path of an inserted ISO file in the folder of an allocation."""
    return folder / ISO_FILES.replace("*", iso.sha256.hex())


def inserted_iso_bytes(root: Path) -> int:
    """Return the space that inserted ISO files take. One that several guests share counts once. It blocks."""
    sizes = {}
    for path in root.glob(f"*/{ISO_FILES}"):
        with contextlib.suppress(FileNotFoundError):
            status = path.stat()
            sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


def make_folder(folder: Path, mode: int = 0o711) -> None:
    """Create a folder and its parents, whatever the umask. QEMU runs as another user and must pass through them."""
    if not folder.parent.exists():
        make_folder(folder.parent)
    folder.mkdir(mode, exist_ok=True)
    folder.chmod(mode)
    sync_folder(folder.parent)


def move(source: Path, destination: Path) -> None:
    """Rename a file, so that a power cut leaves it whole under one of the two names."""
    with source.open("rb") as file:
        os.fsync(file.fileno())
    source.rename(destination)
    sync_folder(destination.parent)


@contextlib.contextmanager
def partial_file(path: Path) -> Iterator[Path]:
    """Yield an empty private file, which the caller fills and moves to `path`. Otherwise it is removed.

    Its name is new each time, because a qemu-img may outlive a killed daemon and go on writing.
    """
    for abandoned in path.parent.glob(f"{path.name}.*.part"):
        abandoned.unlink(missing_ok=True)
    partial = path.with_name(f"{path.name}.{os.urandom(4).hex()}.part")
    partial.touch(0o600, exist_ok=False)
    try:
        yield partial
    finally:
        partial.unlink(missing_ok=True)


async def run_writeback_loop(path: Path) -> None:
    """Start write-back regularly while a file is filled, so that its final fsync is quick. It never returns."""

    def start() -> None:
        # DONTNEED starts the write-back and does not wait for it, so a write error is left for the fsync to report.
        with contextlib.suppress(OSError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    while True:
        await asyncio.sleep(_WRITE_BACK_S)
        await asyncio.to_thread(start)


def disk_full() -> InstanceFailed:
    """Return the failure of a write that found no space."""
    return InstanceFailed("no-disk", "the host's disk is full: free space on it")


@contextlib.contextmanager
def file_errors() -> Iterator[None]:
    """Turn an error of the host's file system into the failure of one instance."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise disk_full() from None
        raise InstanceFailed("host-error", f"{error}: check the `folder` under [instances] on the host") from None
