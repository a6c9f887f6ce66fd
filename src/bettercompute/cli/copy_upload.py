"""Copy files to a node.

Large files are sent first, one at a time, without the bytes that the node already has. The rest follows in one tar
archive, whose last member is the SHA-256 of its files. `copy_upload_script` receives both.

On the node, a large file is written to a *part*, a partial file from which an interrupted copy resumes. It is sent as
*extents*, the stretches of data between its holes.
"""

from __future__ import annotations

import errno
import hashlib
import io
import os
import stat
import tarfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Final, cast

from bettercompute.cli import copy_upload_script
from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_checksums import Checksum, negotiate_checksum
from bettercompute.cli.copy_dialogue import Dialogue, converse, escaped
from bettercompute.cli.copy_exchange import CopyFailed, CopyProgress, copied_name, script_request
from bettercompute.cli.copy_resuming import LARGE_BYTES, begins_alike, hint_on_interrupt, key_of
from bettercompute.cli.light_command import STANDARD_ERROR, say
from bettercompute.cli.tunnel_streams import write_all
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.limits import KIB, MIB
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_requests import ExecRequest
from bettercompute.session.tunnels import DATA_BYTES_MAX

__all__ = ["SCRIPT", "Delivery", "Upload", "plan_upload", "upload"]

SCRIPT: Final = copy_upload_script.SCRIPT

# The node notices a full disk only at the end of an extent, so extents are limited in size.
_EXTENT_BYTES_MAX: Final = 64 * MIB
# Each extent costs the node several processes, so smaller holes are sent as zeros.
_HOLE_BYTES_MIN: Final = 64 * KIB
# One round trip asks about this many files. Their answers fit into a pipe, so the node never waits for us to read.
_FILES_PER_ROUND_TRIP: Final = 256


@dataclass(frozen=True, slots=True)
class _Entry:
    path: Path
    name: str
    """The path below the target folder."""
    mode: int
    size: int
    """0 for all but regular files."""
    modified_at_s: int

    @property
    def is_large(self) -> bool:
        return self.size >= LARGE_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class Upload:
    """What is copied, and how. It is the same for every node."""

    title: str
    entries: Sequence[_Entry]
    """A folder comes before its contents."""
    request: ExecRequest
    preserve: bool

    @property
    def size(self) -> int:
        """The bytes of all files."""
        return sum(entry.size for entry in self.entries)

    @property
    def resumes(self) -> bool:
        """Whether the copy can be resumed after an interruption, which only large files allow."""
        return any(entry.is_large for entry in self.entries)


class Delivery:
    """An upload to one node."""

    def __init__(self, plan: Upload, progress: CopyProgress) -> None:
        self._plan, self._progress = plan, progress
        self.sent_bytes = self.found_bytes = 0
        """The bytes of files that were sent, and that the node already had."""
        self.done_bytes = 0
        """The sum of those two, plus the holes that were skipped."""
        self.is_sent = False
        """Everything was sent, although the node may not have finished the copy."""

    def run(self, api: ApiClient, node: str, on_errors: Callable[[bytes], None]) -> None:
        """Copy. Raises as `converse` does."""
        try:
            converse(api, node, self._plan.request, self._send, on_errors)
        except CopyFailed as error:
            if error.exit_code is None:
                raise
            raise CopyFailed(_describe_failure(error.exit_code, node=node)) from None

    def _send(self, dialogue: Dialogue) -> None:
        """Send each large file that the node lacks, and then the archive."""
        large = [entry for entry in self._plan.entries if entry.is_large]
        sent_as_parts: list[_Entry] = []
        new_checksum: Callable[[], Checksum] = negotiate_checksum(dialogue) if large else hashlib.sha256
        for first in range(0, len(large), _FILES_PER_ROUND_TRIP):
            batch = large[first : first + _FILES_PER_ROUND_TRIP]
            for entry in batch:
                dialogue.request("sizes", 0, _subject(entry))  # this verb ignores the number
            answers = [dialogue.answer(r"(\d+) (\d+)") for _ in batch]
            for entry, (target_bytes, part_bytes) in zip(batch, answers, strict=True):
                start = _resume_offset(dialogue, entry, target_bytes=int(target_bytes), part_bytes=int(part_bytes))
                if start is None:  # the node's target is identical
                    self._count_found(entry.size)
                else:
                    self._send_part(dialogue, entry, new_checksum(), start=start)
                    sent_as_parts.append(entry)
        dialogue.request("archive")
        self._send_archive(dialogue, sent_as_parts)
        dialogue.flush(last=True)
        self.is_sent = True

    def _send_part(self, dialogue: Dialogue, entry: _Entry, checksum: Checksum, *, start: int) -> None:
        """Send each extent from `start` on as a line `OFFSET LENGTH` and its data, and then the checksum of it all."""
        self._count_found(start)
        dialogue.request("write", start, _subject(entry))
        position = start
        with entry.path.open("rb", buffering=0) as file:
            for offset, length in _extents(file.fileno(), start, entry.size):
                self._count_skipped(offset - position)
                position = offset
                extent_end = offset + length
                line = b"%d %d\n" % (offset, length)
                checksum.update(line)
                dialogue.write(line)
                while position < extent_end:
                    chunk = os.pread(file.fileno(), min(extent_end - position, MIB), position)
                    if not chunk:
                        raise _shrank_error(entry)
                    checksum.update(chunk)
                    dialogue.write(chunk)
                    self._count_sent(len(chunk))
                    position += len(chunk)
            if os.fstat(file.fileno()).st_size < entry.size:
                raise _shrank_error(entry)
        dialogue.request(checksum.hexdigest())

    def _send_archive(self, dialogue: Dialogue, parts: Sequence[_Entry]) -> None:
        """Send everything but the large files as a tar archive, followed by the lists that the node's script needs.

        `names` lists the files that the checksum covers, `large` the parts to move into place, and `stamps` the modes
        and times to preserve. If anything fails, the last member, `sum`, is missing, so the node discards the copy.
        """
        digest = hashlib.sha256()
        archive = tarfile.TarFile(
            mode="w",
            fileobj=cast("IO[bytes]", dialogue),
            format=tarfile.GNU_FORMAT,
            encoding="utf-8",
            errors="surrogateescape",
            copybufsize=DATA_BYTES_MAX,
        )
        small = [entry for entry in self._plan.entries if not entry.is_large]
        for entry in small:
            # On the node, the files belong to the user who unpacks them. Each name of a file with hard links gets a
            # file of its own: otherwise a later copy into one of them would change the other too.
            member = tarfile.TarInfo(f"data/{entry.name}")
            member.mode = entry.mode & 0o777
            if stat.S_ISREG(entry.mode):
                with entry.path.open("rb") as file:
                    member.size = os.fstat(file.fileno()).st_size
                    archive.addfile(member, _HashedFile(file, digest, self._count_sent))
                continue
            if stat.S_ISDIR(entry.mode):
                member.type, member.mode = tarfile.DIRTYPE, member.mode | 0o700
            else:
                member.type, member.linkname = tarfile.SYMTYPE, os.readlink(entry.path)  # noqa: PTH115 - Path tidies it
            archive.addfile(member)
        _add_list(archive, "names", [f"data/{entry.name}" for entry in small if stat.S_ISREG(entry.mode)])
        _add_list(archive, "large", [f"{entry.mode & 0o777:o} {key_of(entry.name)} {entry.name}" for entry in parts])
        if self._plan.preserve:
            _add_list(archive, "stamps", [_stamp(entry) for entry in reversed(self._plan.entries)])
        _add_text(archive, "sum", digest.hexdigest().encode())
        archive.close()

    def _count_sent(self, count: int) -> None:
        self.sent_bytes += count
        self.done_bytes += count
        self._progress.add(count)

    def _count_found(self, count: int) -> None:
        self.found_bytes += count
        self._count_skipped(count)

    def _count_skipped(self, count: int) -> None:
        self.done_bytes += count
        self._progress.skip(count)


def plan_upload(
    sources: Sequence[str], target: str, *, recursive: bool, preserve: bool, root: bool, user: str, why: str
) -> Upload:
    """List the files to copy. Raises `Refused` unless each source is a file or, with `recursive`, a folder."""
    tops = [top for source in sources for top in _top_level_paths(source, recursive=recursive)]
    entries = [entry for path, name in tops for entry in _walk(path, name)]
    copies_folder_contents = not copied_name(sources[0])  # as for `folder/.`
    needs_directory = len(sources) > 1 or copies_folder_contents
    # The key names the node's scratch folder, so that a repeated copy finds its parts. Empty: no file is large.
    key = key_of(*sorted(map(copied_name, sources))) if any(entry.is_large for entry in entries) else ""
    request = script_request(SCRIPT, target, "several" if needs_directory else "", key, root=root, why=why, user=user)
    title = sources[0] if len(sources) == 1 else f"{len(sources)} files"
    return Upload(title=title, entries=entries, request=request, preserve=preserve)


def upload(
    api: ApiClient,
    node: str,
    sources: Sequence[str],
    target: str,
    *,
    recursive: bool,
    root: bool,
    why: str,
    preserve: bool = False,
    user: str = "",
) -> None:
    """Copy files, and folders if `recursive`. Raises as `plan_upload` and `converse` do."""
    plan = plan_upload(sources, target, recursive=recursive, preserve=preserve, root=root, user=user, why=why)
    progress = CopyProgress(plan.title, plan.size)
    delivery = Delivery(plan, progress)

    def show_errors(data: bytes) -> None:
        progress.clear()
        write_all(STANDARD_ERROR, data)

    try:
        with hint_on_interrupt(resumes=plan.resumes):
            delivery.run(api, node, show_errors)
    except (BetterComputeError, OSError) as error:
        progress.clear()
        if isinstance(error, CopyFailed | OSError):
            raise
        # The tunnel was refused or lost, so say what the node may have kept.
        if delivery.is_sent:
            say(f"all was sent, so {node} may still complete the copy: copy again to be sure")
        elif delivery.sent_bytes and plan.resumes:
            say(f"{node} keeps what has arrived of large files: the same command sends the rest")
        raise
    progress.end()


def _describe_failure(exit_code: int, *, node: str) -> str:
    if exit_code == copy_upload_script.EXIT_UNCHANGED:
        return f"nothing was copied to {node}"
    if exit_code == copy_upload_script.EXIT_SOME_FAILED:
        return f"the copy to {node} is incomplete: the files named above failed, and all others were copied"
    return f"the copy was stopped on {node} with exit code {exit_code}, and some files may have changed: copy again"


def _top_level_paths(source: str, *, recursive: bool) -> list[tuple[Path, str]]:
    """Return an argument's top-level paths and target names. A link is followed only if it is the argument."""
    path = Path(source)
    if path.is_dir():
        if not recursive:
            raise refuse(Reason.BAD_REQUEST, f"{source} is a directory: copy it with -r")
        if not copied_name(source):  # `folder/.` stands for the folder's contents
            return [(child, child.name) for child in sorted(path.iterdir())]
    elif not path.exists():
        raise refuse(Reason.BAD_REQUEST, f"there is no {source} here")
    elif not path.is_file():
        raise _not_a_regular_file(source)
    return [(path.resolve() if path.is_symlink() else path, path.name)]


def _not_a_regular_file(source: str) -> Refused:
    return refuse(
        Reason.BAD_REQUEST,
        f"{source} is not a regular file; `better-compute exec NODE -- tee FILE < {source}` can send it",
    )


def _shrank_error(entry: _Entry) -> OSError:
    return OSError(errno.EIO, "it shrank while it was read: copy it again", str(entry.path))


def _walk(path: Path, name: str) -> Iterator[_Entry]:
    status = path.lstat()
    is_file = stat.S_ISREG(status.st_mode)
    if not (is_file or stat.S_ISDIR(status.st_mode) or stat.S_ISLNK(status.st_mode)):
        say(f"{path} is neither a file, a directory nor a link: it was left out")
        return
    if is_file and not os.access(path, os.R_OK):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
    yield _Entry(path, name, status.st_mode, status.st_size if is_file else 0, status.st_mtime_ns // 10**9)
    if stat.S_ISDIR(status.st_mode):
        for child in sorted(path.iterdir()):
            yield from _walk(child, f"{name}/{child.name}")


def _resume_offset(dialogue: Dialogue, entry: _Entry, *, target_bytes: int, part_bytes: int) -> int | None:
    """Return the offset from which a large file must be sent. None: the target on the node is identical already.

    `target_bytes` and `part_bytes` are the sizes of the target and of its part on the node.
    """
    has_same_prefix = partial(begins_alike, dialogue, subject=_subject(entry), local=entry.path)
    # If a part exists, an earlier attempt found that the target differs: skip the comparison.
    if not part_bytes and target_bytes == entry.size and has_same_prefix("target", length=entry.size):
        return None
    if 0 < part_bytes <= entry.size and has_same_prefix("part", length=part_bytes):
        return part_bytes
    return 0


def _subject(entry: _Entry) -> str:
    """Return the words that identify a large file in a request: the name of its part, and its escaped path."""
    return f"{key_of(entry.name)} {escaped(entry.name)}"


def _stamp(entry: _Entry) -> str:
    mode = "link" if stat.S_ISLNK(entry.mode) else f"{entry.mode & 0o777:o}"
    return f"{mode} {entry.modified_at_s} {entry.name}"


def _extents(descriptor: int, start: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each extent from `start` on, and finally `(size, 0)` as an end marker."""

    def next_data(offset: int) -> int:
        try:
            return min(os.lseek(descriptor, offset, os.SEEK_DATA), size)
        except OSError as error:  # ENXIO: only a hole follows. Otherwise the file system cannot tell.
            return size if error.errno == errno.ENXIO else offset

    def next_hole(offset: int) -> int:
        try:
            return max(os.lseek(descriptor, offset, os.SEEK_HOLE), offset + 1)
        except OSError:
            return size

    while (start := next_data(start)) < size:
        limit = min(start + _EXTENT_BYTES_MAX, size)
        end = next_hole(start)
        # Extend the extent across holes that are too small to be worth skipping.
        while end < limit and (hole_end := next_data(end)) < min(end + _HOLE_BYTES_MIN, size):
            end = next_hole(hole_end)
        yield start, min(end, limit) - start
        start = min(end, limit)
    yield size, 0


def _add_list(archive: tarfile.TarFile, name: str, records: Sequence[str]) -> None:
    _add_text(archive, name, b"".join(os.fsencode(record) + b"\0" for record in records))


def _add_text(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size = len(content)
    archive.addfile(member, io.BytesIO(content))


class _HashedFile(io.RawIOBase):
    """A file whose bytes are hashed and counted as they are read."""

    def __init__(self, file: IO[bytes], digest: hashlib._Hash, count: Callable[[int], None]) -> None:
        self._file, self._digest, self._count = file, digest, count

    def read(self, size: int = -1) -> bytes:
        data = self._file.read(size)
        self._digest.update(data)
        self._count(len(data))
        return data
