"""Copy files to a node.

They travel as one tar archive, whose last member is the SHA-256 of their contents. `copy_upload_script` receives it.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import os
import tarfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, cast

from bettercompute.cli import copy_upload_script
from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_exchange import CopyFailed, CopyProgress, copied_name, exchange, script_request
from bettercompute.cli.light_command import say
from bettercompute.cli.tunnel_streams import LocalStreams
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.session.tunnels import DATA_BYTES_MAX

SCRIPT: Final = copy_upload_script.SCRIPT


def upload(
    api: ApiClient, node: str, sources: Sequence[str], target: str, *, recursive: bool, root: bool, why: str
) -> None:
    """Copy files, and folders if `recursive`.

    Raises as `exchange` does, and `Refused` for a source that is not a file.
    """
    entries = [entry for source in sources for entry in _entries(source, recursive=recursive)]
    total = sum(_size(path) for path, _ in entries)
    progress = CopyProgress(sources[0] if len(sources) == 1 else f"{len(sources)} files", total)
    several = len(sources) > 1 or not copied_name(sources[0])
    request = script_request(SCRIPT, target, "several" if several else "", root=root, why=why)
    read_fd, write_fd = os.pipe()
    sink = os.fdopen(write_fd, "wb")
    try:
        streams = LocalStreams(input=read_fd)
        asyncio.run(exchange(api, node, request, streams, lambda: _pack(entries, sink, progress), end=read_fd))
    except CopyFailed as error:
        raise CopyFailed(_describe_failure(error.exit_code, node=node)) from None
    except BetterComputeError:
        if sink.closed:
            say(f"all was sent, so {node} may still complete the copy: copy again to be sure")
        raise
    finally:
        # Close only after the tunnel has ended, or the node would report a truncated archive besides the real error.
        with suppress(BrokenPipeError):
            sink.close()
    progress.end()


def _describe_failure(exit_code: int | None, *, node: str) -> str:
    if exit_code == copy_upload_script.EXIT_UNCHANGED:
        return f"nothing was copied to {node}"
    if exit_code == copy_upload_script.EXIT_SOME_FAILED:
        return f"the copy to {node} is incomplete: the files named above failed, and all others were copied"
    return f"the copy was stopped on {node} with exit code {exit_code}, and some files may have changed: copy again"


def _entries(source: str, *, recursive: bool) -> list[tuple[Path, str]]:
    """Return the entries to copy for an argument, with their target names."""
    path = Path(source)
    if path.is_dir():
        if not recursive:
            raise refuse(Reason.BAD_REQUEST, f"{source} is a directory: copy it with -r")
        if not copied_name(source):
            return [(child, child.name) for child in sorted(path.iterdir())]
    elif not path.exists():
        raise refuse(Reason.BAD_REQUEST, f"there is no {source} here")
    elif not path.is_file():
        raise _not_a_regular_file(source)
    return [(path, path.name)]


def _not_a_regular_file(source: str) -> Refused:
    return refuse(
        Reason.BAD_REQUEST,
        f"{source} is not a regular file; `better-compute exec NODE -- tee FILE < {source}` can send it",
    )


def _size(path: Path) -> int:
    if path.is_dir():
        return sum(file.lstat().st_size for file in path.rglob("*") if file.is_file() and not file.is_symlink())
    return path.stat().st_size


def _pack(entries: Sequence[tuple[Path, str]], sink: IO[bytes], progress: CopyProgress) -> None:
    """Write the archive. If anything fails, the last member, `sum`, is missing, so the node discards the copy."""
    names: list[bytes] = []
    digest = hashlib.sha256()
    archive = tarfile.TarFile(
        mode="w",
        fileobj=cast("IO[bytes]", _CountedSink(sink)),
        format=tarfile.GNU_FORMAT,
        encoding="utf-8",
        errors="surrogateescape",
        copybufsize=DATA_BYTES_MAX,
    )

    def add(path: Path, name: str, *, follow: bool) -> None:
        if not (path.is_symlink() or path.is_file() or path.is_dir()):
            say(f"{path} is neither a file, a directory nor a link: it was left out")
            return
        member = archive.gettarinfo(str(path.resolve() if follow else path), arcname=name)
        if member.islnk():
            # Each name gets a file of its own. Otherwise a later copy into one of them would change the other too.
            member.type, member.linkname, member.size = tarfile.REGTYPE, "", path.stat().st_size
        # On the node, the files belong to the user who unpacks them.
        member.uid = member.gid = 0
        member.uname = member.gname = "root"
        member.mode = member.mode & 0o777 | (0o700 if member.isdir() else 0)
        if member.isfile():
            names.append(os.fsencode(name))
            with path.open("rb") as file:
                archive.addfile(member, _HashedFile(file, digest, progress))
            return
        archive.addfile(member)
        if member.isdir():
            for child in sorted(path.iterdir()):
                add(child, f"{name}/{child.name}", follow=False)

    for path, name in entries:
        add(path, f"data/{name}", follow=True)
    _add_text(archive, "names", b"".join(name + b"\0" for name in names))
    _add_text(archive, "sum", digest.hexdigest().encode())
    archive.close()
    sink.close()


def _add_text(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size = len(content)
    archive.addfile(member, io.BytesIO(content))


class _CountedSink:
    """Adds `tell` to a pipe, because `tarfile` needs it for writing."""

    def __init__(self, sink: IO[bytes]) -> None:
        self._sink, self._written = sink, 0

    def write(self, data: bytes) -> int:
        self._written += len(data)
        return self._sink.write(data)

    def tell(self) -> int:
        return self._written


class _HashedFile(io.RawIOBase):
    """A file whose bytes are hashed and counted as they are read."""

    def __init__(self, file: IO[bytes], digest: hashlib._Hash, progress: CopyProgress) -> None:
        self._file, self._digest, self._progress = file, digest, progress

    def read(self, size: int = -1) -> bytes:
        data = self._file.read(size)
        self._digest.update(data)
        self._progress.add(len(data))
        return data
