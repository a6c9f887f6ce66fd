"""Read an image from a URL or a file, check its hash, and find its format. Memory does not grow with the image.

The functions raise `Refused` as soon as they find that no host would accept the file, and `Unavailable` if a download
fails. The ramdisk is a special image: the tar archive that packaging/build-ramdisk makes for bare-metal machines.
"""

from __future__ import annotations

import hashlib
import http.client
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, Literal

from bettercompute.cli.instances.checksum_files import Checksum
from bettercompute.cli.instances.image_download import PlainHttp, is_url, open_url
from bettercompute.cli.instances.image_firmware import detect_required_firmware
from bettercompute.cli.instances.image_progress import progress
from bettercompute.cli.instances.image_unpacking import CHUNK_BYTES, unpacker_for
from bettercompute.errors import Refused, Unavailable
from bettercompute.metal.partitions import Read
from bettercompute.protocol.limits import MAX_IMAGE_COPY_BYTES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.system import environment
from bettercompute.text.quantities import format_size
from bettercompute.vms.images import iso_files
from bettercompute.vms.images.image_header import (
    HEADER_BYTES,
    QCOW2_MAGIC,
    Header,
    check_qcow2_is_complete,
    read_header,
)

__all__: list[str] = []

FILE_BYTES_MAX: Final = 1 << 40
# How much of a file's start is kept in memory. In a qcow2 from `qemu-img convert`, this includes the partition table.
_START_BYTES: Final = 8 << 20
# The idle timeout for reading only a header. It is short, because a server meant only for hosts may drop our packets.
_HEADER_IDLE_TIMEOUT_S: Final = 10.0
# Space to leave free: the temporary folder may share its disk with the control plane's database.
_KEPT_FREE_BYTES: Final = 256 << 20
_RAMDISK: Final = "ramdisk"
_WEB_PAGE: Final = re.compile(rb"(\xef\xbb\xbf)?\s*<(!doctype|!--|html|head|\?xml)", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageFile:
    """The properties detected in an image file."""

    sha256: str
    """In hex."""
    format: str
    disk_bytes: int | None = None
    """None: it is not known, or the file holds no disk."""
    only_firmware: Literal["bios", "uefi"] | None = None
    """None: both boot it, or it is not known."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpectedProperties:
    """The properties of a file that the user has specified. An empty field was not specified."""

    name: str = ""
    """The name of the image."""
    format: str = ""
    checksums: Sequence[Checksum] = ()
    """Of the file as it is published, which may be compressed."""


def inspect_remote_image(url: str, expected: ExpectedProperties) -> ImageFile:
    """Read a file that hosts will download themselves. Nothing is written to disk."""
    scan = _Scan(expected, bytes_max=FILE_BYTES_MAX)
    with open_url(url, plain_http=PlainHttp.AS_GIVEN, is_for_hosts=True) as response:
        scan.consume(_body_chunks(response), label="reading", total_bytes=response.length)
    return scan.result(_in_memory_reader(scan.start))


def check_image_header(url: str, expected: ExpectedProperties, *, sha256: str) -> ImageFile | str:
    """Check only the start of a file whose hash and format are known. If it cannot be fetched, return why."""
    try:
        with open_url(
            url, plain_http=PlainHttp.AS_GIVEN, silence_s_max=_HEADER_IDLE_TIMEOUT_S, is_for_hosts=True
        ) as response:
            file_bytes = response.length
            start = response.read(_START_BYTES)
    except (Refused, Unavailable) as error:
        return error.message
    if file_bytes is None and len(start) < _START_BYTES:  # the server has stated no size, but the whole file was read
        file_bytes = len(start)
    return _describe(_in_memory_reader(start), expected, file_bytes=file_bytes, sha256=sha256)


@contextmanager
def fetch_image(location: str, expected: ExpectedProperties) -> Iterator[tuple[ImageFile, IO[bytes]]]:
    """Yield the properties of the image at a URL or a path, and its open, unpacked file.

    An uncompressed local file is used in place. Anything else is written to a temporary file. A compressed file is
    scanned twice: as published, for the expected hashes, and then unpacked, for the properties of the image.
    """
    with ExitStack() as files:
        scan = _Scan(expected, bytes_max=MAX_IMAGE_COPY_BYTES, may_be_compressed=True)
        if is_url(location):
            file = files.enter_context(_temporary_file())
            # `AS_GIVEN` forbids a redirect from HTTPS to HTTP. With a checksum, such a redirect is safe.
            plain_http = PlainHttp.ANYWHERE if expected.checksums else PlainHttp.AS_GIVEN
            with open_url(location, plain_http=plain_http) as body:
                scan.consume(_saving_to(_body_chunks(body), file), label="downloading", total_bytes=body.length)
        else:
            file = files.enter_context(Path(location).open("rb", buffering=0))
            chunks: Iterable[bytes] = _chunks(file)
            is_in_place = file.seekable()
            if not is_in_place:  # a pipe can be read only once
                file = files.enter_context(_temporary_file())
                chunks = _saving_to(chunks, file)
            scan.consume(chunks, label="reading", total_bytes=_size_of(file) if is_in_place else None)
        # Unpack only after the hash check, so that no decompressor sees unverified bytes.
        if unpack := unpacker_for(scan.start):
            file.seek(0)
            compressed, file = file, files.enter_context(_temporary_file())
            scan = _Scan(ExpectedProperties(name=expected.name, format=expected.format), bytes_max=MAX_IMAGE_COPY_BYTES)
            with closing(compressed), closing(unpack(compressed)) as unpacked:
                scan.consume(_saving_to(unpacked, file), label="unpacking", total_bytes=None)
        yield scan.result(lambda offset, length: os.pread(file.fileno(), length, offset)), file


class _Scan:
    """Hashes a file, and keeps its start."""

    def __init__(self, expected: ExpectedProperties, *, bytes_max: int, may_be_compressed: bool = False) -> None:
        self.start = b""
        self._expected = expected
        self._bytes_max = bytes_max
        self._may_be_compressed = may_be_compressed
        self._file_bytes = 0
        self._digests = {
            name: hashlib.new(name) for name in ("sha256", *(checksum.algorithm for checksum in expected.checksums))
        }

    def consume(self, chunks: Iterable[bytes], *, label: str, total_bytes: int | None) -> None:
        """Read the whole file, and compare its hashes."""
        with progress(f"{label} {self._expected.name}", total_bytes) as advance:
            for chunk in chunks:
                completes_header = self._file_bytes < HEADER_BYTES <= self._file_bytes + len(chunk)
                self._file_bytes += len(chunk)
                self.start += chunk[: _START_BYTES - len(self.start)]
                if max(self._file_bytes, total_bytes or 0) > self._bytes_max:
                    raise _refuse(f"the image is larger than {format_size(self._bytes_max)}, the limit: shrink it")
                # Refuse a bad header before the rest is downloaded. A compressed file's is checked when it is unpacked.
                if completes_header and not (self._may_be_compressed and unpacker_for(self.start)):
                    _check_header(self.start, self._expected, file_bytes=total_bytes)
                for digest in self._digests.values():
                    digest.update(chunk)
                advance(len(chunk))
        _check_no_web_page(self.start)
        for checksum in self._expected.checksums:
            if (found := self._digests[checksum.algorithm].hexdigest()) != checksum.hex:
                raise _wrong_hash(found, checksum, is_compressed=bool(unpacker_for(self.start)))

    def result(self, read_file: Read) -> ImageFile:
        """Return the properties of the consumed file. `read_file` may be able to read only the file's start."""
        sha256 = self._digests["sha256"].hexdigest()
        return _describe(read_file, self._expected, file_bytes=self._file_bytes, sha256=sha256)


def _wrong_hash(found: str, expected: Checksum, *, is_compressed: bool) -> Refused:
    # The unpacked image is not hashed to make sure, because no decompressor may see unverified bytes.
    if_unpacked = (
        "The file is compressed, so if you have the hash of the unpacked image, unpack it and add that with --file. "
    )
    return _refuse(
        f"the file's hash is {found}, not {expected.hex}: take the hash and the file from the same build. "
        f"{if_unpacked if is_compressed else ''}"
        "If a mirror is just being updated, try again later; otherwise the file was damaged or altered"
    )


def _in_memory_reader(start: bytes) -> Read:
    return lambda offset, length: start[offset : offset + length]


def _describe(read_file: Read, expected: ExpectedProperties, *, file_bytes: int | None, sha256: str) -> ImageFile:
    header = _check_header(read_file(0, HEADER_BYTES), expected, file_bytes=file_bytes)
    if isinstance(header, str):  # an ISO file or the ramdisk, which hold no disk
        format_name = header
        firmware = iso_files.detect_required_firmware(read_file) if format_name == iso_files.FORMAT else None
        return ImageFile(sha256=sha256, format=format_name, only_firmware=firmware)
    if header.format == "qcow2" and file_bytes is not None:
        check_qcow2_is_complete(read_file, file_bytes=file_bytes)
    return ImageFile(
        sha256=sha256,
        format=header.format,
        # A qcow2 header states the disk's size. A raw disk's size is that of its file, which may be unknown.
        disk_bytes=header.disk_bytes if file_bytes or header.format == "qcow2" else None,
        only_firmware=detect_required_firmware(read_file, header),
    )


def _check_header(start: bytes, expected: ExpectedProperties, *, file_bytes: int | None) -> Header | str:
    """Refuse a bad file. Return a disk image's header, or only the format's name for an ISO file or the ramdisk."""
    _check_no_web_page(start)
    is_tar = start.startswith(b"ustar", 257)  # tar's signature, at its offset
    if expected.format == _RAMDISK and not is_tar:
        raise _refuse("the file is no tar archive: serve what packaging/build-ramdisk has made, without compressing it")
    if is_tar and (expected.format or expected.name) == _RAMDISK:
        return _RAMDISK
    known_bytes = sys.maxsize if file_bytes is None else file_bytes  # a file of unknown size never counts as truncated
    # A qcow2 file with small clusters that contains an ISO image can have the ISO signature at its usual offset.
    is_iso = not expected.format and iso_files.is_iso(start) and not start.startswith(QCOW2_MAGIC)
    if is_iso or expected.format == iso_files.FORMAT:
        iso_files.check(start, file_bytes=known_bytes)
        return iso_files.FORMAT
    return read_header(start[:HEADER_BYTES], file_bytes=known_bytes, stated_format=expected.format)


def _check_no_web_page(start: bytes) -> None:
    if _WEB_PAGE.match(start):
        raise _refuse("the file is a web page, not an image: use the link to the .qcow2, .raw or .iso file itself")


def _chunks(file: IO[bytes] | http.client.HTTPResponse) -> Iterator[bytes]:
    while chunk := file.read(CHUNK_BYTES):
        yield chunk


def _body_chunks(response: http.client.HTTPResponse) -> Iterator[bytes]:
    announced = response.length
    yield from _chunks(response)
    # `length` counts down as the body is read, so any remainder was never received.
    if announced and (missing := response.length):
        raise Unavailable(f"the download broke off after {announced - missing:,} of {announced:,} bytes: try again")


def _size_of(file: IO[bytes]) -> int:
    """Return the size by seeking, because `stat` gives no size for a block device."""
    size_bytes = file.seek(0, os.SEEK_END)
    file.seek(0)
    return size_bytes


def _temporary_folder() -> str:
    """Return TMPDIR or /var/tmp. Python's default, /tmp, is in memory on many systems."""
    return environment().get("TMPDIR") or "/var/tmp"  # noqa: S108 - the files there have no name


def _temporary_file() -> IO[bytes]:
    """Return an unnamed file, so that even a killed command leaves nothing behind."""
    try:
        return tempfile.TemporaryFile(dir=_temporary_folder(), buffering=0)
    except OSError as error:
        raise _no_temporary_file(error.strerror) from None


def _saving_to(chunks: Iterable[bytes], file: IO[bytes]) -> Iterator[bytes]:
    """Yield each chunk, and write it to a sparse file once the caller has checked it and requests the next."""
    for chunk in chunks:
        yield chunk
        try:
            _append_sparsely(file, chunk)
        except OSError as error:
            raise _no_temporary_file(error.strerror) from None


def _append_sparsely(file: IO[bytes], chunk: bytes) -> None:
    """Append a chunk, as a hole if it is all zeros. Refuse if the disk is nearly full."""
    if chunk == bytes(len(chunk)):
        end = file.seek(len(chunk), os.SEEK_CUR)
        file.truncate(end)
        return
    if shutil.disk_usage(_temporary_folder()).free >= _KEPT_FREE_BYTES:
        written_bytes = file.write(chunk)
        if written_bytes >= len(chunk):
            return
    raise _no_temporary_file(f"less than {format_size(_KEPT_FREE_BYTES)} would be left")


def _no_temporary_file(cause: str | None) -> Refused:
    return refuse(
        Reason.INVALID_CONFIG,
        f"the image cannot be kept in {_temporary_folder()} for its upload ({cause}): set TMPDIR to a folder with "
        "enough free space",
    )


def _refuse(sentence: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, sentence)
