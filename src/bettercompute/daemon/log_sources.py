"""The log files that `logs.collect` may read: only below configured folders, without symlinks, up to a size limit.

Each part of a path is opened relative to the folder before it, and a link is never followed. Otherwise a user who may
write below an allowed folder could direct the daemon, which may run as root, to any other file. See
docs/fleet/commands.md, "Kinds".
"""

from __future__ import annotations

import errno
import hashlib
import os
import stat
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import BinaryIO

from bettercompute.daemon.inventory.host import MALFORMED, PERMISSION_DENIED, Unreadable, unreadable

FILES_MAX = 64
# The default size limit of a collection. A day of a busy host's journal compresses to a tenth of this; more belongs in
# a log pipeline.
SIZE_DEFAULT_BYTES = 64 << 20
SIZE_LIMIT_BYTES = 1 << 30
# A longer line is read in chunks of this size, so that a file without line ends costs no more memory.
LINE_MAX_BYTES = 1 << 20
# How many times files are opened again if a rotation happens at the same moment.
ROTATIONS_MAX = 5

_GZIP_WBITS = 16 + zlib.MAX_WBITS
_IS_FOLDER = "a folder: name the files in it"


@dataclass(frozen=True, slots=True)
class LogsSettings:
    """What `logs.collect` may do on this node: the `[logs]` table."""

    folders: tuple[str, ...] = ()
    """Absolute paths below which files may be read. If empty, only the system's journal may be read."""
    size_max_bytes: int = SIZE_DEFAULT_BYTES
    allow_http: bool = False
    """Whether an upload may go over plain HTTP."""
    allow_networks: tuple[str, ...] = ()
    """Networks that uploads may go to even if they are loopback, link-local or a cloud's metadata service."""
    ca_file: Path | None = None
    """The CA bundle that verifies the upload server, instead of the host's CAs."""


@dataclass(slots=True)
class LogSpool:
    """Writes lines into `target`, optionally compressed, up to a limit. Its counters go into the command's result."""

    target: BinaryIO
    limit_bytes: int
    compress: bool
    contains: bytes = b""
    """Only lines that contain these bytes are written."""
    lines: int = 0
    read_bytes: int = 0
    """The size of the written lines before compression. `limit_bytes` applies to it."""
    truncated: bool = False
    stopped: bool = False
    """Set by another thread to stop the reading."""
    _compressor: zlib._Compress | None = field(init=False)
    _missing_newline: bool = False
    """Whether the last line had no newline."""

    def __post_init__(self) -> None:
        # Unlike a GzipFile, this compressor need not be closed when the collection fails. Its header has no name and no
        # timestamp, so the same lines give the same upload.
        self._compressor = zlib.compressobj(zlib.Z_BEST_COMPRESSION, wbits=_GZIP_WBITS) if self.compress else None

    def add(self, source: BinaryIO) -> None:
        """Add the matching lines of a file, up to the size limit. The file may never stop growing."""
        while not (self.truncated or self.stopped) and (line := source.readline(LINE_MAX_BYTES)):
            if len(line) == LINE_MAX_BYTES and not line.endswith(b"\n"):
                self._add_long(source, line)
            elif self.contains in line:
                self._write_line(len(line), (line,))

    def _add_long(self, source: BinaryIO, chunk: bytes) -> None:
        """Add a line that is too long for memory: search it in chunks, then read it again if it matches."""
        size = len(chunk)
        start = source.tell() - size
        matches = self.contains in chunk
        while chunk and not chunk.endswith(b"\n"):
            if self.stopped:
                return
            if matches and self.read_bytes + size > self.limit_bytes:
                self.truncated = True
                return
            overlap = chunk[len(chunk) - len(self.contains) :]  # a match may span two chunks
            chunk = source.readline(LINE_MAX_BYTES)
            matches = matches or self.contains in overlap + chunk
            size += len(chunk)
        if matches:
            source.seek(start)
            remaining_sizes = range(size, 0, -LINE_MAX_BYTES)
            self._write_line(size, (source.read(min(LINE_MAX_BYTES, rest)) for rest in remaining_sizes))

    def _write_line(self, size: int, chunks: Iterable[bytes]) -> None:
        separator = b"\n" if self._missing_newline else b""  # the previous file may have ended in mid-line
        if self.read_bytes + len(separator) + size > self.limit_bytes:
            self.truncated = True
            return
        self._write(separator)
        chunk = b""
        for chunk in chunks:
            self._write(chunk)
        self._missing_newline = not chunk.endswith(b"\n")
        self.read_bytes += len(separator) + size
        self.lines += 1

    def _write(self, data: bytes) -> None:
        self.target.write(data if self._compressor is None else self._compressor.compress(data))

    def finish(self) -> int:
        """End the stream and return the size of what `target` holds."""
        if self._compressor is not None:
            self.target.write(self._compressor.flush())
        self.target.flush()
        return self.target.seek(0, os.SEEK_END)


@dataclass(slots=True)
class LastLines:
    """Keeps the last lines, limited in number and in bytes. Each ends with a newline."""

    limit_bytes: int
    lines_max: int
    contains: bytes = b""
    kept: deque[bytes] = field(default_factory=deque)
    stopped: bool = False
    """Set by another thread to stop the reading."""
    _size_bytes: int = 0
    _line_cut: bool = False
    """Whether a single line was longer than `limit_bytes`."""
    _lines_left_out: bool = False
    """Whether `limit_bytes` has excluded older lines. That matters only if fewer than `lines_max` are kept."""

    @property
    def truncated(self) -> bool:
        """Whether the byte limit cut off requested lines."""
        return self._line_cut or (self._lines_left_out and len(self.kept) < self.lines_max)

    def add(self, source: BinaryIO) -> None:
        """Add the lines of a file that contain `contains`."""
        if not self.contains:  # with a filter, the last matching lines may be anywhere in the file
            self._seek_to_tail(source)
        while not self.stopped and (line := source.readline(LINE_MAX_BYTES)):
            # Of an overlong line only the first chunk is kept, but all chunks are searched.
            matches = self.contains in line
            chunk = line
            while len(chunk) == LINE_MAX_BYTES and not chunk.endswith(b"\n") and not self.stopped:
                overlap = chunk[len(chunk) - len(self.contains) :]
                chunk = source.readline(LINE_MAX_BYTES)
                matches = matches or self.contains in overlap + chunk
            if matches:
                self._keep(line.removesuffix(b"\n"))

    def _seek_to_tail(self, source: BinaryIO) -> None:
        """Go to the first whole line in the last `limit_bytes` of the file."""
        file_bytes = source.seek(0, os.SEEK_END)
        if file_bytes > self.limit_bytes:
            # Begin one byte early, so that a line that starts exactly at the limit is not taken for a partial one.
            source.seek(-self.limit_bytes - 1, os.SEEK_END)
            source.readline(self.limit_bytes)  # drops the partial line
            self._lines_left_out = True
        else:
            source.seek(0)

    def _keep(self, line: bytes) -> None:
        self._line_cut = self._line_cut or len(line) >= self.limit_bytes
        line = line[: self.limit_bytes - 1] + b"\n"
        self.kept.append(line)
        self._size_bytes += len(line)
        while self._size_bytes > self.limit_bytes or len(self.kept) > self.lines_max:
            self._lines_left_out = self._lines_left_out or self._size_bytes > self.limit_bytes
            self._size_bytes -= len(self.kept.popleft())


def open_together(folders: Sequence[str], paths: Sequence[str]) -> list[BinaryIO | Unreadable]:
    """Open a consistent set of files: a log rotation between two opens would hide a file, or show one twice."""
    opened = [_try_open(folders, path) for path in paths]
    for _ in range(ROTATIONS_MAX):
        reopened = [_try_open(folders, path) for path in paths]
        unchanged = [_device_and_inode(file) for file in opened] == [_device_and_inode(file) for file in reopened]
        close_all(reopened if unchanged else opened)
        if unchanged:
            break
        opened = reopened
    return opened


def close_all(files: Iterable[BinaryIO | Unreadable]) -> None:
    """Close the files that could be opened."""
    for file in files:
        if not isinstance(file, Unreadable):
            file.close()


def was_truncated(file: BinaryIO) -> bool:
    """Return whether a file was truncated below the read position, as logrotate's `copytruncate` does."""
    return os.fstat(file.fileno()).st_size < file.tell()


def same_file(one: BinaryIO, other: BinaryIO) -> bool:
    """Return whether two open files are the same one, whatever their names are."""
    return _device_and_inode(one) == _device_and_inode(other)


def _try_open(folders: Sequence[str], path: str) -> BinaryIO | Unreadable:
    try:
        return open_below(folders, path)
    except Unreadable as error:
        return error


def _device_and_inode(file: BinaryIO | Unreadable) -> tuple[int, int] | None:
    if isinstance(file, Unreadable):
        return None
    status = os.fstat(file.fileno())
    return status.st_dev, status.st_ino


def open_below(folders: Sequence[str], path: str) -> BinaryIO:
    """Open a regular file below one of the folders; raises `Unreadable` with the reason for any other."""
    requested = PurePosixPath(path)
    if not requested.is_absolute() or ".." in requested.parts or "\0" in path:
        raise Unreadable(path, MALFORMED, "an absolute path without `..` is needed")
    for folder in folders:
        if requested == PurePosixPath(folder):
            raise Unreadable(path, MALFORMED, _IS_FOLDER)
        if requested.is_relative_to(folder):
            return _open_without_symlinks(folder, requested.relative_to(folder).parts, shown=path)
    raise Unreadable(path, PERMISSION_DENIED, "outside the `folders` under [logs] in bcd's configuration")


def _open_without_symlinks(folder: str, names: Sequence[str], *, shown: str) -> BinaryIO:
    flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NOCTTY | os.O_NONBLOCK
    descriptor = -1
    try:
        # The operator configured the folder itself, so it may be a symlink.
        descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC | os.O_DIRECTORY)
        for step, name in enumerate(names, start=1):
            directory_flag = os.O_DIRECTORY if step < len(names) else 0
            opened = os.open(name, flags | directory_flag, dir_fd=descriptor)
            os.close(descriptor)
            descriptor = opened
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISDIR(mode):
            raise Unreadable(shown, MALFORMED, _IS_FOLDER)
        if not stat.S_ISREG(mode):
            raise Unreadable(shown, MALFORMED, "not a regular file")
        file = os.fdopen(descriptor, "rb")
        descriptor = -1  # the file owns it now
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise Unreadable(shown, MALFORMED, "a symbolic link, which is not followed") from None
        raise unreadable(shown, error) from None
    else:
        return file
    finally:
        if descriptor >= 0:
            os.close(descriptor)


def pieces(file: BinaryIO, *, size: int = 64 << 10) -> Iterator[bytes]:
    """Return a file's content from its beginning in chunks."""
    file.seek(0)
    while chunk := file.read(size):
        yield chunk


def sha256_of(file: BinaryIO) -> bytes:
    """Return the SHA-256 of a file's content."""
    digest = hashlib.sha256()
    for chunk in pieces(file):
        digest.update(chunk)
    return digest.digest()
