"""Download the copy of an image from backup storage, in parts that are retried separately.

The control plane can keep copies of an image in backup storage. One hash may have several, which are numbered from 0,
the newest.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from pathlib import Path

from bettercompute.daemon.instances.backups.pipes import in_thread
from bettercompute.daemon.instances.backups.transfer import Transfer
from bettercompute.daemon.instances.backups.unpacking import Damaged, part_buffer
from bettercompute.daemon.instances.folders import file_errors
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.vms.images.image_copies import part_lengths

__all__: list[str] = []

_FIX = "run `better-compute images add` with `--replace`"


async def download_copy(
    transfer: Transfer, sha256: bytes, path: Path, *, reserve: Callable[[int], Awaitable[None]]
) -> None:
    """Fill a file from the newest copy that has the hash. `reserve` gets the copy's size, and may raise.

    Uploads are not verified beforehand, so a bad one must not hide an older copy.
    """
    failure = InstanceFailed("download-failed", f"the backup storage has no copy of the image: {_FIX}")
    for number in count():
        if not (size_bytes := await transfer.image_size(sha256, number)):  # there is no further copy
            raise failure
        try:
            await in_thread(partial(_write, path, b"", mode="wb"))  # drops what a bad copy has left
            await reserve(size_bytes)
            if await _receive(transfer, sha256, number, path, size_bytes=size_bytes) == sha256:
                return
            failure = InstanceFailed("image-hash", f"the image's copy in backup storage has other bytes: {_FIX}")
        except Damaged:
            failure = InstanceFailed("download-failed", f"the image's copy in backup storage lacks a part: {_FIX}")
        except InstanceFailed as error:
            failure = error


async def _receive(transfer: Transfer, sha256: bytes, number: int, path: Path, *, size_bytes: int) -> bytes:
    """Append the copy with this number to the file, and return the SHA-256 of its bytes."""
    digest, buffer = hashlib.sha256(), part_buffer()

    def append(part: memoryview) -> None:
        digest.update(part)
        _write(path, part, mode="ab")

    for index, length in enumerate(part_lengths(size_bytes)):
        # `image_part` requires a buffer that is one byte longer than the part.
        part = await transfer.image_part(sha256, number, index, buffer[: length + 1])
        await in_thread(partial(append, part))
    return digest.digest()


def _write(path: Path, content: bytes | memoryview, *, mode: str) -> None:
    with file_errors(), path.open(mode) as file:
        file.write(content)
