"""Copy files from a node.

Large files come first, one by one. Each resumes from its *part*, the partial file that an earlier attempt has left.
The node sends the rest of a directory with `tar`, but a single file with `cat`: tar needs the size in advance, while
logs grow and /proc files have none. So data ends at a *boundary*, a random string that this side chooses, followed
by an exit code and a checksum. A scratch folder next to the target holds the copy until all checksums match.
"""

from __future__ import annotations

import hashlib
import io
import os
import re
import secrets
import shutil
import tarfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO, Final, TypeVar

from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_checksums import CHECKSUM, CHECKSUM_FUNCTIONS, Checksum, negotiate_checksum
from bettercompute.cli.copy_dialogue import Dialogue, Messages, converse, escaped
from bettercompute.cli.copy_exchange import CopyFailed, CopyProgress, copied_name, script_request
from bettercompute.cli.copy_placing import Stamp, apply_stamps, create_file, place
from bettercompute.cli.copy_resuming import LARGE_BYTES, begins_alike, key_of
from bettercompute.cli.copy_scratch import PARTS, scratch_folder
from bettercompute.cli.light_command import say
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.limits import KIB, MIB
from bettercompute.protocol.statuses import Reason, refuse

__all__ = ["SCRIPT", "Buffer", "download", "scratch_folder"]

# $1 is the path; $2 is not empty if a directory is allowed. The first line of the input is the boundary.
SCRIPT: Final = (
    f"{CHECKSUM_FUNCTIONS}large_bytes={LARGE_BYTES}"
    r"""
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
read -r boundary || exit
exec 3>&1
send() { { { "$@"; echo "$boundary $?"; } | tee /proc/self/fd/4 >&3; } 4>&1 | $checksum; }
rest() { if [ "$1" = 0 ]; then cat -- "$2"; else tail -c "+$(($1 + 1))" -- "$2"; fi; }
# Only GNU tar is sure to leave files out exactly as it is told. It also names what cannot be read.
has_gnu_tar() { tar --version 2>&1 | grep -q GNU; }
large() { has_gnu_tar && find . -type f -size "+$((large_bytes - 1))c" -print0 2>/dev/null; }
# The rest of the input lists the files to leave out. The exit code 1 of GNU tar says that a file has changed.
archive() { if has_gnu_tar; then tar -cf - --anchored -X - . || [ $? = 1 ]; else tar -cf - .; fi; }

if [ -d "$path" ]; then
  case $path in /*) ;; *) path=./$path ;; esac
  cd -P "$path" || fail "user $(id -un) may not enter $path$cure"
  echo directory
  send large
else
  echo file
fi
while read -r verb number name; do
  file=$(printf '%b/' "$name") && file=${file%/}
  file=${file:-$path}
  case $verb in
    agree) agree ;;
    status) [ -r "$file" ] && stat -L -c '%a %s %Y %b %B' -- "$file" 2>/dev/null || echo ;;
    hash) head -c "$number" -- "$file" | digest ;;
    read) send rest "$number" "$file" ;;
    archive) send archive ;;
  esac
done
"""
)
# Matches names with a newline, a wildcard, a backslash or trailing space. In tar's exclude list, such a name would
# match other files too. So these files are not fetched one by one, and come in the archive even if they are large.
_UNSAFE_TO_EXCLUDE: Final = re.compile(r"[\n*?\[\\]|\s\Z")
_LISTING_BYTES_MAX: Final = 16 * MIB
_ZEROS: Final = bytes(4 * KIB)

Buffer = TypeVar("Buffer", bytearray, memoryview)


def download(
    api: ApiClient,
    node: str,
    source: str,
    target: str,
    *,
    recursive: bool,
    root: bool,
    why: str,
    preserve: bool = False,
    user: str = "",
) -> None:
    """Copy a file, or a directory if `recursive`. Raises as `converse` does, and for an invalid `target`."""
    resolved = Path(os.path.realpath(target))
    if target.endswith("/") and not resolved.is_dir():
        raise refuse(Reason.BAD_REQUEST, f"there is no directory {target} here")
    if resolved.is_dir():
        folder, name = resolved, copied_name(source)
    else:
        folder, name = resolved.parent, resolved.name
    if not folder.is_dir():
        raise refuse(Reason.BAD_REQUEST, f"there is no directory {folder} here")
    request = script_request(SCRIPT, source, "recursive" if recursive else "", root=root, why=why, user=user)
    progress, messages = CopyProgress(source), Messages()
    with scratch_folder(folder, key=key_of(node, source, name)) as scratch:
        receiver = _Receiver(source, scratch=scratch, target=folder / name, progress=progress)
        try:
            converse(api, node, request, receiver.receive, messages.add)
            progress.end()
        except CopyFailed as error:
            # With an exit code, the script has printed its own reason, so only name the source.
            raise error if error.exit_code is None else CopyFailed(f"{source} was not copied from {node}") from None
        except Unavailable:
            if any((scratch / PARTS).iterdir()):
                receiver.notes.append(f"{scratch} keeps what has arrived: the same command fetches the rest")
            raise
        finally:
            progress.clear()
            for line in [*messages.lines(), *receiver.notes]:
                say(line)
        if (scratch / "data").exists():  # it is missing if the source is one file, which the target already has
            place(scratch / "data", folder / name, modes=receiver.modes)
        if preserve:
            apply_stamps(folder / name, receiver.stamps)
        if receiver.is_incomplete:
            raise CopyFailed(f"some files of {source} could not be read: all others were copied")


@dataclass(frozen=True, slots=True)
class _RemoteFile:
    name: str
    """The path below the source. Empty: the source itself."""
    mode: int
    size: int
    modified_at_s: int
    has_holes: bool


class _Receiver:
    """Writes a source to `data` in the scratch folder, without the large files that the target already has."""

    def __init__(self, source: str, *, scratch: Path, target: Path, progress: CopyProgress) -> None:
        self._source, self._target, self._progress = source, target, progress
        self._data, self._parts = scratch / "data", scratch / PARTS
        self._boundary = secrets.token_hex(16)
        self._new_checksum: Callable[[], Checksum] = hashlib.sha256
        self._arrived: list[_RemoteFile] = []
        self.modes: dict[Path, int] = {}
        """The mode of each path under `data` before the umask, in case `place` must create it again."""
        self.stamps: list[Stamp] = []
        """The mode and modification time of each file on the node, for `preserve`."""
        self.notes: list[str] = []
        self.is_incomplete = False
        """The node could not read some files of a directory."""

    def receive(self, dialogue: Dialogue) -> None:
        dialogue.request(self._boundary)
        if dialogue.answer("(file|directory)") == ("directory",):
            self._receive_directory(dialogue)
            return
        file = self._status(dialogue, "")  # the source itself
        self._progress.total = file.size if file else None
        if file is not None and file.size >= LARGE_BYTES:
            self._new_checksum = negotiate_checksum(dialogue)
        if file is None or not self._receive_file(dialogue, file):
            raise CopyFailed(f"{self._source} could not be read completely and was not copied")
        dialogue.flush(last=True)
        self._move_parts_into_data()

    def _receive_directory(self, dialogue: Dialogue) -> None:
        # The script first lists the directory's large files. The listing does not count as progress.
        section = self._section(dialogue, count=lambda _: None)
        listing = io.BufferedReader(section).read(_LISTING_BYTES_MAX)
        section.finish()
        self._new_checksum = negotiate_checksum(dialogue)
        large_names = map(os.fsdecode, listing.split(b"\0")[:-1])
        names = [name for name in large_names if not _UNSAFE_TO_EXCLUDE.search(name)]
        received: list[str] = []
        for name in names:
            file = self._status(dialogue, name)
            if file is None:  # gone or unreadable: leave it to tar, which reports what it cannot read
                continue
            was_read = self._receive_file(dialogue, file)
            if was_read:
                received.append(name)
        # Then it sends the rest as an archive, leaving out the files that are listed after the request.
        dialogue.request("archive")
        dialogue.write(b"".join(os.fsencode(name) + b"\n" for name in received))
        dialogue.flush(last=True)
        section = self._section(dialogue, self._progress.add)
        try:
            links = self._unpack(io.BufferedReader(section, MIB))
        except tarfile.TarError as error:
            raise CopyFailed(f"{self._source} was not copied: tar on the node has failed ({error})") from None
        has_tar_succeeded = section.finish()
        self.is_incomplete = not has_tar_succeeded
        self._data.mkdir(exist_ok=True)
        self._move_parts_into_data()
        # Links come last, so that nothing is written through them: a node must not write outside of the folder.
        for path, destination in links.items():
            path.symlink_to(destination)

    def _status(self, dialogue: Dialogue, name: str) -> _RemoteFile | None:
        dialogue.request("status", 0, escaped(name))
        # The answer is mode, size, modification time, block count and block size, or empty for an unreadable file.
        mode, *numbers = dialogue.answer(r"(?:([0-7]+) (\d+) (-?\d{1,12}) (\d+) (\d+))?")
        if not mode:
            return None
        size, modified_at_s, blocks, block_bytes = map(int, numbers)
        return _RemoteFile(name, int(mode, 8) & 0o777, size, modified_at_s, has_holes=blocks * block_bytes < size)

    def _receive_file(self, dialogue: Dialogue, file: _RemoteFile) -> bool:
        """Download a file into its part, unless the target already has the same content.

        Return False if the node cannot read the file.
        """
        part = self._parts / key_of(file.name)
        existing = _safe_path(self._target, file.name)
        stamp = Stamp(file.name, file.mode, file.modified_at_s)

        def has_same_prefix(local: Path, length: int) -> bool:
            return begins_alike(dialogue, "hash", escaped(file.name), local=local, length=length)

        part_bytes = part.stat().st_size if part.exists() else 0
        is_target_worth_comparing = (
            not part_bytes and file.size >= LARGE_BYTES and _readable_size(existing) == file.size
        )
        if is_target_worth_comparing and has_same_prefix(existing, file.size):
            self._progress.skip(file.size)
            self.stamps.append(stamp)
            return True
        can_resume = 0 < part_bytes <= file.size and has_same_prefix(part, part_bytes)
        start = part_bytes if can_resume else 0
        self._progress.skip(start)
        dialogue.request("read", start, escaped(file.name))
        section = self._section(dialogue, self._progress.add)
        with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as written:
            written.seek(start)
            written.truncate(start)
            while chunk := section.next_piece():
                if file.has_holes:
                    _write_with_holes(written, chunk)
                else:
                    written.write(chunk)
            size = written.truncate()  # this extends a file that ends in a hole
        if not section.finish():
            part.unlink()
            return False
        if file.size >= LARGE_BYTES and size != file.size:
            self.notes.append(f"{file.name or self._source} changed while it was read")
        self._arrived.append(file)
        self.stamps.append(stamp)
        return True

    def _move_parts_into_data(self) -> None:
        """Move each completed part to its path under `data`."""
        for file in self._arrived:
            part = self._parts / key_of(file.name)
            path = _safe_path(self._data, file.name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            # Create an empty file so that the kernel applies the umask or default ACL, then copy its mode to the part.
            create_file(path, file.mode).close()
            shutil.copymode(path, part)
            part.replace(path)
            self.modes[path] = file.mode

    def _unpack(self, stream: IO[bytes]) -> dict[Path, str]:
        """Unpack an archive, except for its symlinks, which are returned with their destinations."""
        links: dict[Path, str] = {}
        with tarfile.open(fileobj=stream, mode="r|", encoding="utf-8", errors="surrogateescape") as archive:
            for member in archive:
                path = _safe_path(self._data, member.name)
                path.parent.mkdir(parents=True, exist_ok=True)
                self.modes[path] = member.mode & 0o777 | (0o700 if member.isdir() else 0)
                link_source = _safe_path(self._data, member.linkname) if member.islnk() else None
                if member.isdir():
                    path.mkdir(self.modes[path], exist_ok=True)
                elif member.issym():
                    links[path] = member.linkname
                elif link_source is not None and link_source in links:  # a hard link to a symlink
                    links[path] = links[link_source]
                elif link_source is not None:
                    # Each name gets a file of its own. Otherwise a later copy into one would change the other too.
                    with link_source.open("rb") as original, create_file(path, member.mode) as file:
                        shutil.copyfileobj(original, file, MIB)
                elif member.isfile() and (content := archive.extractfile(member)) is not None:
                    with create_file(path, member.mode) as file:
                        shutil.copyfileobj(content, file, MIB)
                else:
                    self.notes.append(f"{member.name} is neither a file, a directory nor a link: it was left out")
                    continue
                self.stamps.append(Stamp(member.name, member.mode & 0o777, int(member.mtime)))
        return links

    def _section(self, dialogue: Dialogue, count: Callable[[int], None]) -> _Section:
        return _Section(dialogue, self._boundary.encode(), count, self._new_checksum(), source=self._source)


class _Section(io.RawIOBase):
    """The output of one program on the node, up to the boundary. `count` is called with the size of each chunk."""

    def __init__(
        self, dialogue: Dialogue, boundary: bytes, count: Callable[[int], None], checksum: Checksum, *, source: str
    ) -> None:
        self._dialogue, self._boundary, self._count, self._source = dialogue, boundary, count, source
        self._checksum = checksum
        self._held_back = b""  # the end of the last chunk, if it may be the start of the boundary
        self._unread = memoryview(b"")
        self._has_ended = False

    def next_piece(self) -> bytes:
        """Return more data, or nothing at the end."""
        chunk = b""
        while not chunk and not self._has_ended:
            chunk, boundary, after = (self._held_back + self._dialogue.read()).partition(self._boundary)
            if boundary:
                self._has_ended = True
                self._dialogue.unread(after)
            else:
                # The chunk may end with the start of the boundary. That is rare, and only then are bytes copied.
                longest_first = reversed(range(len(self._boundary)))
                overlap = next(length for length in longest_first if chunk.endswith(self._boundary[:length]))
                self._held_back = self._boundary[:overlap]
                chunk = chunk[: len(chunk) - overlap]
        self._checksum.update(chunk)
        self._count(len(chunk))
        return chunk

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:  # type: ignore[override]
        self._unread = self._unread or memoryview(self.next_piece())
        count = min(len(buffer), len(self._unread))
        buffer[:count], self._unread = self._unread[:count], self._unread[count:]
        return count

    def finish(self) -> bool:
        """Read to the end, and return whether the program succeeded. Raises `CopyFailed` for a wrong checksum."""
        while self.next_piece():
            pass
        # The script's `send` writes `BOUNDARY EXIT_CODE` after the data, and then the checksum of data and that line.
        [exit_code] = self._dialogue.answer(r" (\d+)")
        self._checksum.update(b"%s %s\n" % (self._boundary, exit_code.encode()))
        if self._dialogue.answer(CHECKSUM) != (self._checksum.hexdigest(),):
            raise CopyFailed(f"{self._source} failed its checksum and was not copied: try again")
        return exit_code == "0"


def _readable_size(path: Path) -> int | None:
    """Return the size of a readable regular file, else None.

    A path through a symlink also gives None, because the copy replaces symlinks instead of following them.
    """
    is_plain = os.path.realpath(path) == str(path) and os.access(path, os.R_OK) and path.is_file()
    return path.stat().st_size if is_plain else None


def _write_with_holes(file: IO[bytes], data: bytes) -> None:
    """Write data, but seek over blocks of zeros, because a shell on the node cannot say where the holes are."""
    position = file.tell()
    # `data` may begin in the middle of one of the file's blocks. The loop then starts with the rest of that block.
    first_aligned_offset = -position % len(_ZEROS)
    for start in range(first_aligned_offset - len(_ZEROS), len(data), len(_ZEROS)):
        block = data[max(start, 0) : start + len(_ZEROS)]
        is_all_zeros = _ZEROS.startswith(block)
        if not is_all_zeros:
            file.seek(position + max(start, 0))
            file.write(block)
    file.seek(position + len(data))


def _safe_path(folder: Path, name: str) -> Path:
    components = PurePosixPath(name).parts
    if ".." in components or name.startswith("/"):
        raise _unsafe_path_error(name)
    return folder.joinpath(*components)


def _unsafe_path_error(name: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"the node sent {name!a}, which is outside the target directory")
