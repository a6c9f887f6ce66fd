"""Copy files from a node.

The node sends a directory with `tar`, but a single file with `cat`: tar needs the size in advance, while logs grow and
/proc files have none. The SHA-256 of the whole stream follows on standard error. A local scratch folder next to the
target holds the copy until the checksums match.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import os
import re
import shutil
import signal
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path, PurePosixPath
from types import FrameType
from typing import IO, Final, TypeVar

from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_exchange import (
    SCRATCH_PREFIX,
    CopyFailed,
    CopyProgress,
    copied_name,
    exchange,
    script_request,
)
from bettercompute.cli.copy_placing import create_file, place
from bettercompute.cli.light_command import end_by_signal, say
from bettercompute.cli.tunnel_streams import LocalStreams
from bettercompute.errors import Refused
from bettercompute.protocol.limits import KIB, MIB
from bettercompute.protocol.statuses import Reason, refuse

# $1 is the path; $2 is not empty if a directory is allowed. The first line of the output says what follows.
SCRIPT: Final = r"""
path=$1 recursive=$2
fail() { printf 'error: %s\n' "$*" >&2; exit 1; }
[ "$(id -u)" = 0 ] && cure= || cure=': try --root'
case $path in '') path=. ;; -*) path=./$path ;; esac
if [ -d "$path" ]; then
  [ -n "$recursive" ] || fail "$path is a directory: copy it with -r"
elif [ ! -e "$path" ]; then
  case $path in *[*?]*) cure=': patterns are not expanded; copy their directory with -r' ;; esac
  fail "there is no $path that user $(id -un) can see$cure"
fi
[ -r "$path" ] || fail "user $(id -un) may not read $path$cure"
exec 3>&1
{
  {
    if [ -d "$path" ]; then
      echo directory
      tar -cf - -C "$path" .
    else
      stat -L -c 'file %a %s' -- "$path"
      cat -- "$path"
    fi
    echo "exit $?" >&2
  } | tee /proc/self/fd/4 >&3
} 4>&1 | sha256sum >&2
"""
_TRAILER: Final = re.compile(rb"(?:^|(?<=\n))exit (\d+)\n([0-9a-f]{64}) .*\n$")
_HEADER_BYTES_MAX: Final = 100
_MESSAGES_BYTES_MAX: Final = 64 * KIB

Buffer = TypeVar("Buffer", bytearray, memoryview)


def download(api: ApiClient, node: str, source: str, target: str, *, recursive: bool, root: bool, why: str) -> None:
    """Copy a file, or a directory if `recursive`. Raises as `exchange` does, and for an invalid `target`."""
    resolved = Path(os.path.realpath(target))
    if target.endswith("/") and not resolved.is_dir():
        raise refuse(Reason.BAD_REQUEST, f"there is no directory {target} here")
    folder, name = (resolved, copied_name(source)) if resolved.is_dir() else (resolved.parent, resolved.name)
    if not folder.is_dir():
        raise refuse(Reason.BAD_REQUEST, f"there is no directory {folder} here")
    request = script_request(SCRIPT, source, "recursive" if recursive else "", root=root, why=why)
    progress = CopyProgress(source)
    modes: dict[Path, int] = {}
    read_fd, write_fd = os.pipe()
    with scratch_folder(folder) as scratch, tempfile.TemporaryFile() as messages:
        stream = _HashedStream(read_fd, progress)
        streams = LocalStreams(input=None, output=write_fd, errors=messages.fileno())
        try:
            unpack = partial(_unpack, stream, scratch, progress, modes)
            skipped = asyncio.run(exchange(api, node, request, streams, unpack, end=write_fd))
        except CopyFailed:
            _show(_tail(messages))
            raise CopyFailed(f"{source} was not copied from {node}") from None
        finally:
            stream.close()
        stderr = _tail(messages)
        trailer = _TRAILER.search(stderr)
        if trailer is None or trailer[2].decode() != stream.digest.hexdigest():
            raise CopyFailed(f"{source} from {node} failed its checksum and was not copied: try again")
        progress.end()
        _show(stderr[: trailer.start()])
        failed = int(trailer[1]) != 0
        if failed and not (scratch / "data").is_dir():
            raise CopyFailed(f"{source} could not be read completely and was not copied")
        place(scratch / "data", folder / name, modes=modes)
        for special in skipped:
            say(f"{special} is neither a file, a directory nor a link: it was left out")
        if failed:
            raise CopyFailed(f"some files of {source} could not be read: all others were copied")


@contextmanager
def scratch_folder(parent: Path) -> Iterator[Path]:
    """Yield a folder that is removed afterwards, even if a signal ends the process."""
    folder = Path(tempfile.mkdtemp(prefix=SCRATCH_PREFIX, dir=parent))

    def end(number: int, _frame: FrameType | None) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        end_by_signal(signal.Signals(number))

    fatal = [
        number
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        if signal.getsignal(number) is signal.SIG_DFL
    ]
    for number in fatal:
        signal.signal(number, end)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        for number in fatal:
            signal.signal(number, signal.SIG_DFL)


def _tail(messages: IO[bytes]) -> bytes:
    messages.seek(max(0, messages.seek(0, os.SEEK_END) - _MESSAGES_BYTES_MAX))
    return messages.read()


def _show(messages: bytes) -> None:
    for line in messages.decode(errors="replace").splitlines():
        say(line)


class _HashedStream(io.BufferedReader):
    """A pipe whose bytes are hashed and counted as they are read."""

    def __init__(self, descriptor: int, progress: CopyProgress) -> None:
        self.digest = hashlib.sha256()
        super().__init__(_HashedPipe(descriptor, self.digest, progress), MIB)


class _HashedPipe(io.RawIOBase):
    def __init__(self, descriptor: int, digest: hashlib._Hash, progress: CopyProgress) -> None:
        self._descriptor, self._digest, self._progress = descriptor, digest, progress

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:  # type: ignore[override]
        count = os.readv(self._descriptor, [buffer])
        self._digest.update(memoryview(buffer)[:count])
        self._progress.add(count)
        return count

    def close(self) -> None:
        if not self.closed:
            os.close(self._descriptor)
        super().close()


def _unpack(stream: _HashedStream, scratch: Path, progress: CopyProgress, modes: dict[Path, int]) -> list[str]:
    """Write the copy to `data` in the scratch folder and fill `modes`. Return the entries that cannot be copied."""
    kind, *numbers = stream.readline(_HEADER_BYTES_MAX).split() or [b""]
    skipped: list[str] = []
    if kind == b"directory":
        skipped = _unpack_directory(stream, scratch / "data", modes)
    elif kind == b"file" and len(numbers) == 2:
        progress.total = int(numbers[1])
        modes[scratch / "data"] = int(numbers[0], 8)
        with create_file(scratch / "data", modes[scratch / "data"]) as file:
            shutil.copyfileobj(stream, file, MIB)
    while stream.read(MIB):  # the checksum includes the bytes after the archive
        pass
    return skipped


def _unpack_directory(stream: _HashedStream, folder: Path, modes: dict[Path, int]) -> list[str]:
    """Unpack an archive without following any of its links: a node must not write outside of the folder."""
    links: dict[Path, str] = {}
    skipped: list[str] = []
    with tarfile.open(fileobj=stream, mode="r|", bufsize=MIB, encoding="utf-8", errors="surrogateescape") as archive:
        for member in archive:
            path = _safe_path(folder, member.name)
            path.parent.mkdir(parents=True, exist_ok=True)
            modes[path] = member.mode & 0o777 | (0o700 if member.isdir() else 0)
            if member.isdir():
                path.mkdir(modes[path], exist_ok=True)
            elif member.issym():
                links[path] = member.linkname
            elif member.islnk():
                # Each name gets a file of its own. Otherwise a later copy into one of them would change the other too.
                first = _safe_path(folder, member.linkname)
                if first in links:
                    links[path] = links[first]
                    continue
                with first.open("rb") as original, create_file(path, member.mode) as file:
                    shutil.copyfileobj(original, file, MIB)
            elif member.isfile() and (content := archive.extractfile(member)) is not None:
                with create_file(path, member.mode) as file:
                    shutil.copyfileobj(content, file, MIB)
            else:
                skipped.append(member.name)
    folder.mkdir(exist_ok=True)
    for path, destination in links.items():
        path.symlink_to(destination)
    return skipped


def _safe_path(folder: Path, name: str) -> Path:
    parts = PurePosixPath(name).parts
    if ".." in parts or name.startswith("/"):
        raise _unsafe_path_error(name)
    return folder.joinpath(*parts)


def _unsafe_path_error(name: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"the node sent {name!a}, which is outside the target directory")
