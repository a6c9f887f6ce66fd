"""Copy files to a node.

They travel as one tar archive, whose last member is the SHA-256 of their contents. The node unpacks them into a scratch
folder beside the target, verifies the checksum and then renames them. So an interrupted copy leaves nothing under the
target name. The script uses only tools that even busybox has, such as tar, xargs, sha256sum and stat.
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

from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_exchange import CopyProgress, copied_name, exchange, script_request
from bettercompute.cli.light_command import say
from bettercompute.cli.tunnel_streams import LocalStreams
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.session.tunnels import DATA_BYTES_MAX

# $1 is the target; $2 is not empty if it must be a directory.
SCRIPT: Final = r"""
target=$1 several=$2
fail() { printf 'error: %s\n' "$*" >&2; exit 1; }
[ "$(id -u)" = 0 ] && cure= || cure=': try --root'
case $target in '') target=. ;; -*) target=./$target ;; esac
if [ -d "$target" ]; then
  folder=${target%/}/ name=
else
  [ -z "$several" ] || fail "$target is not a directory on the node"
  case $target in
    */) fail "there is no directory $target on the node" ;;
    */*) folder=${target%/*}/ name=${target##*/} ;;
    *) folder=./ name=$target ;;
  esac
  [ -d "$folder" ] || fail "there is no directory $folder on the node"
fi
scratch=$(mktemp -d "${folder}.better-compute.XXXXXX" 2>&1) || {
  case $folder in /*) ;; *) folder=${PWD%/}/${folder#./} ;; esac
  fail "user $(id -un) cannot write into $folder (${scratch##*: })$cure"
}
trap 'rm -rf -- "$scratch"' EXIT
# PIPE: once bcd is gone, the first message would end this shell before it has cleaned up.
trap 'exit 1' HUP INT TERM PIPE

tar -xf - -C "$scratch" || fail "the copy could not be stored; nothing has changed in $folder"
[ -f "$scratch/sum" ] || fail "the copy is incomplete; nothing has changed in $folder"
sum=$(cd "$scratch" && xargs -0 -r cat -- < names | sha256sum)
[ "${sum%% *}" = "$(cat "$scratch/sum")" ] || fail "the copy failed its checksum on the node and was removed"

# Move $1 to $2. Directories are merged. A new file inherits the owner and mode of the file that it replaces.
place() {
  if [ -d "$2" ] && [ -d "$1" ] && [ ! -L "$1" ]; then
    for entry in "$1"/* "$1"/.[!.]* "$1"/..?*; do
      if [ -e "$entry" ] || [ -L "$entry" ]; then place "$entry" "$2/${entry##*/}"; fi
    done
    return
  fi
  [ ! -d "$2" ] || fail "$2 is a directory on the node"
  if [ -L "$2" ] && [ ! -L "$1" ]; then
    # The slash keeps line breaks at the end of the name.
    real=$(readlink -f -- "$2" && echo /) || fail "the link $2 is broken"
    set -- "$1" "${real%?/}"
  fi
  if [ -e "$2" ]; then
    [ -f "$2" ] || fail "$2 is not a regular file on the node"
    [ -w "$2" ] || fail "user $(id -un) may not write $2$cure"
    if [ -f "$1" ] && [ ! -L "$1" ]; then
      kept=$(stat -c '%u:%g %a' -- "$2")
      # Only root can give a file away. Others keep the owner by writing into the file itself.
      if ! chown -- "${kept% *}" "$1" 2>/dev/null; then
        cat -- "$1" > "$2" || fail "$2 could not be written completely"
        return
      fi
      chmod -- "${kept#* }" "$1"
    fi
  fi
  mv -f -- "$1" "$2" || fail "$2 could not be replaced"
}
for entry in "$scratch"/data/* "$scratch"/data/.[!.]* "$scratch"/data/..?*; do
  if [ -e "$entry" ] || [ -L "$entry" ]; then place "$entry" "$folder${name:-${entry##*/}}"; fi
done
"""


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
    finally:
        # Close only after the tunnel has ended, or the node would report a truncated archive besides the real error.
        with suppress(BrokenPipeError):
            sink.close()
    progress.end()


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
