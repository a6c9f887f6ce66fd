"""Unpack an xz, gzip or zstd file in chunks, in bounded memory. The caller bounds the total."""

from __future__ import annotations

import lzma
import shutil
import subprocess
import tempfile
import zlib
from collections.abc import Callable, Generator
from typing import IO, Final, TypeAlias

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown

__all__: list[str] = []

Unpack: TypeAlias = Callable[[IO[bytes]], Generator[bytes]]
"""Yields what a file holds, from its position on. Raises `Refused` if the file is damaged."""

CHUNK_BYTES: Final = 1 << 20
# `xz -9` needs 65 MiB, and `zstd --ultra -22` needs 128 MiB. A file may ask for gigabytes.
_MEMORY_MIB_MAX: Final = 256
_GZIP_MAGIC: Final = b"\x1f\x8b"


def unpacker_for(first_bytes: bytes) -> Unpack | None:
    """Return the function that unpacks a file with this beginning. None: it is not compressed."""
    if first_bytes.startswith(b"\xfd7zXZ\0"):
        return _xz
    if first_bytes.startswith(b"\x1f\x8b\x08"):
        return _gzip
    # The second signature is that of a skippable frame, with which the files of pzstd begin.
    return _zstd if first_bytes.startswith((b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")) else None


def _xz(file: IO[bytes]) -> Generator[bytes]:
    """Unpack an xz file, which is one or more streams with zero padding between them.

    This does not use `lzma.open`, which has no memory limit.
    """
    while unread := file.read(CHUNK_BYTES):
        # Each pass skips the padding, and unpacks the stream that begins in what has been read so far.
        while unread := unread.lstrip(b"\0"):
            unread = yield from _xz_stream(file, unread)


def _xz_stream(file: IO[bytes], data: bytes) -> Generator[bytes, None, bytes]:
    """Unpack one stream, which begins with `data` and continues in `file`. Return what was read beyond its end."""
    stream = lzma.LZMADecompressor(lzma.FORMAT_XZ, memlimit=_MEMORY_MIB_MAX << 20)
    while not stream.eof:
        if stream.needs_input and not data:
            data = file.read(CHUNK_BYTES)
            if not data:
                raise _damaged("xz", "it is truncated")
        try:
            yield stream.decompress(data, CHUNK_BYTES)
        except lzma.LZMAError as error:
            raise _damaged("xz", str(error)) from None
        data = b""  # the decompressor keeps the input that it has not used yet
    return stream.unused_data


def _gzip(file: IO[bytes]) -> Generator[bytes]:
    """Unpack a gzip file, which is one or more members, with or without zero padding.

    Like `gzip -d`, and unlike `gzip.open`, this ignores other data after a member. OpenWrt appends a signature.
    """
    unread = b""
    while True:
        while len(unread := unread.lstrip(b"\0")) < len(_GZIP_MAGIC) and (more := file.read(CHUNK_BYTES)):
            unread += more
        # A file that ends within the magic number is truncated.
        if not (unread and _GZIP_MAGIC.startswith(unread[: len(_GZIP_MAGIC)])):
            return
        unread = yield from _gzip_member(file, unread)


def _gzip_member(file: IO[bytes], data: bytes) -> Generator[bytes, None, bytes]:
    """Unpack one member, which begins with `data` and continues in `file`. Return what was read beyond its end."""
    member = zlib.decompressobj(wbits=31)  # the gzip format, whose checksum and length zlib verifies
    while not member.eof:
        if not (data := data or file.read(CHUNK_BYTES)):
            raise _damaged("gzip", "it is truncated")
        try:
            yield member.decompress(data, CHUNK_BYTES)
        except zlib.error as error:
            raise _damaged("gzip", str(error)) from None
        data = member.unconsumed_tail
    return member.unused_data


def _zstd(file: IO[bytes]) -> Generator[bytes]:
    if shutil.which("zstd") is None:
        raise refuse(Reason.INVALID_CONFIG, "the image is compressed with zstd: install the package zstd here")
    command = ("zstd", "--decompress", "--stdout", "--quiet", f"--memory={_MEMORY_MIB_MAX}MB")
    with (
        tempfile.TemporaryFile() as errors,
        # If the caller stops early, the closed pipe ends zstd.
        subprocess.Popen(command, stdin=file, stdout=subprocess.PIPE, stderr=errors) as zstd,
    ):
        assert zstd.stdout is not None, "it was started with a pipe"
        while chunk := zstd.stdout.read(CHUNK_BYTES):
            yield chunk
        if zstd.wait() != 0:
            errors.seek(0)
            raise _damaged("zstd", errors.readline().decode(errors="replace").rpartition(": ")[2].strip())


def _damaged(program: str, cause: str) -> Refused:
    return refuse(
        Reason.BAD_REQUEST,
        f"the image cannot be unpacked with {program} in {_MEMORY_MIB_MAX} MiB of memory ({shown(cause)}): download or "
        "compress it again",
    )
