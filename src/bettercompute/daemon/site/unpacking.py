"""Turn a verified download into the files that machines fetch. Every function raises `InstanceFailed`."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import os
import shutil
import subprocess
import tarfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.disks.local import checked_header, convert_to_raw
from bettercompute.daemon.instances.folders import disk_full
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.metal import image_fit
from bettercompute.metal.image_manifest import ImageManifest
from bettercompute.metal.partitions import MIB
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size

__all__ = [
    "BIOS_LOADER",
    "IMAGE",
    "MANIFEST",
    "SHIM",
    "SIGNED_LOADERS",
    "UEFI_LOADER",
    "convert_image",
    "read_facts",
    "unpack_ramdisk",
]

BIOS_LOADER: Final = "undionly.kpxe"
UEFI_LOADER: Final = "ipxe.efi"
SHIM: Final = "shimx64.efi"
SIGNED_LOADERS: Final = (SHIM, "grubx64.efi")
"""For Secure Boot. Older archives lack them."""
IMAGE: Final = "image.zst"
MANIFEST: Final = "manifest"

_RAMDISK_FILES: Final = ("kernel", "ramdisk", BIOS_LOADER, UEFI_LOADER)
_MEMBERS_MAX: Final = 64
# Every byte of the disk is hashed and compressed, also its holes. A larger disk would exceed the command's timeout of
# one hour.
_DISK_BYTES_MAX: Final = 512 << 30
# A compressed qcow2 seldom grows by more than this factor when converted to raw. If it does and the disk fills up, the
# conversion fails with `no-disk`.
_GROWTH: Final = 4
_CHUNK_BYTES: Final = 4 << 20
_COMPRESS_TIMEOUT_S: Final = 3600


def unpack_ramdisk(archive: Path, folder: Path) -> None:
    """Copy the known files of a ramdisk's archive. No name or link in the archive chooses where anything is written."""
    missing = [*_RAMDISK_FILES, *SIGNED_LOADERS]
    try:
        with tarfile.open(archive, "r:") as members:
            for member in itertools.islice(members, _MEMBERS_MAX):
                name = member.name.removeprefix("./")
                if name in missing and member.isreg() and not member.issparse():
                    source = members.extractfile(member)
                    assert source is not None, "it is a regular file"
                    with (folder / name).open("wb") as file:
                        shutil.copyfileobj(source, file)
                    missing.remove(name)
    except tarfile.TarError:
        raise _not_a_ramdisk("is not a whole, uncompressed tar archive") from None
    if needed := [name for name in missing if name in _RAMDISK_FILES]:
        raise _not_a_ramdisk(f"lacks {', '.join(needed)}")


async def convert_image(
    source: messages.site.ImageSource, file: Path, folder: Path, *, make_room: Callable[[int], Awaitable[None]]
) -> None:
    """Write the raw image as zstd, and its manifest. `file` may be overwritten.

    `make_room` frees the given number of bytes in the cache.
    """
    header = await asyncio.to_thread(checked_header, file, source.format)
    if header.disk_bytes > _DISK_BYTES_MAX:
        raise InstanceFailed(
            "image-too-large",
            f"the image is a disk of {format_size(header.disk_bytes)}, and the limit is "
            f"{format_size(_DISK_BYTES_MAX)}: shrink it, because its root grows at the first boot",
        )
    file_bytes = (await asyncio.to_thread(file.stat)).st_size
    if header.format == "qcow2":
        await make_room(min(header.disk_bytes, _GROWTH * file_bytes))
        raw = folder / "raw"
        await convert_to_raw(file, raw)
        await asyncio.to_thread(raw.replace, file)
    os.truncate(file, header.disk_bytes)  # pads a raw file to whole sectors
    # The download's size is the estimate for the compressed image.
    await make_room(file_bytes)
    try:
        await run_program("zstd", "-q", "-3", "-T0", file, "-o", folder / IMAGE, timeout_s=_COMPRESS_TIMEOUT_S)
    except ProgramFailed as failure:
        raise (disk_full() if "No space left on device" in failure.problem else failure) from None
    with file.open("rb", buffering=0) as disk:
        digest = hashlib.sha256()

        def hash_next_chunk() -> bool:
            """Return False at the end of the file."""
            digest.update(chunk := disk.read(_CHUNK_BYTES))
            return bool(chunk)

        while await asyncio.to_thread(hash_next_chunk):  # in chunks, so that a cancel ends it
            pass
        manifest = await asyncio.to_thread(
            ImageManifest.of,
            lambda at, length: os.pread(disk.fileno(), length, at),
            sha256=source.sha256.hex(),
            raw_sha256=digest.hexdigest(),
            raw_bytes=header.disk_bytes,
        )
    await asyncio.to_thread((folder / MANIFEST).write_bytes, manifest.encode())


def read_facts(folder: Path) -> messages.site.ImageFacts:
    """Return what a converted image needs of a machine.

    Only the first MiB is decompressed: zstd exits when its pipe is closed.
    """
    manifest = ImageManifest.decode((folder / MANIFEST).read_bytes())
    command = ("zstd", "-d", "-c", folder / IMAGE)
    try:
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as zstd:
            assert zstd.stdout is not None, "it was started with a pipe"
            head = zstd.stdout.read(MIB)
    except OSError as error:
        raise InstanceFailed("program-failed", f"the site agent cannot run zstd: {error.strerror}") from None
    if len(head) < min(MIB, manifest.raw_bytes):
        raise InstanceFailed("image-damaged", f"the site agent's copy of the image is damaged: remove {folder}")
    return image_fit.facts_of(head.ljust(MIB, b"\0"), manifest)


def _not_a_ramdisk(predicate: str) -> InstanceFailed:
    return InstanceFailed("image-unreadable", f"the image `ramdisk` {predicate}: add the file of `build-ramdisk`")
