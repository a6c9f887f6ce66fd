"""Move a complete download from its scratch folder to its target.

The result must match that of scp, which creates new files in their final folder and overwrites existing files in
place. A rename is atomic, so it is used wherever owner, mode and other attributes end up the same as with scp.
`copy_upload_script` does the same on nodes.

A symlink at the target is replaced, never followed: it may come from an earlier copy, in which case the node chose
where it leads.
"""

from __future__ import annotations

import errno
import filecmp
import os
import shutil
import signal
import stat
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final, NamedTuple

from bettercompute.cli.copy_exchange import SCRATCH_PREFIX, CopyFailed
from bettercompute.cli.light_command import say_error
from bettercompute.errors import Refused
from bettercompute.protocol.limits import MIB
from bettercompute.protocol.statuses import Reason, refuse

__all__ = ["Stamp", "apply_stamps", "create_file", "place"]

_INHERITED_ATTRIBUTES: Final = ("system.posix_acl_default", "security.selinux")
# Where Python cannot read extended attributes and ACLs, as on macOS, a file is overwritten in place to keep them.
_SEES_ATTRIBUTES: Final = hasattr(os, "listxattr")


class _PartlyWrittenError(OSError):
    """A file has lost its old content without getting all of the new."""


class Stamp(NamedTuple):
    """The mode and modification time that `-p` preserves for a file or directory."""

    name: str
    """The path below the target."""
    mode: int
    modified_at_s: int


def create_file(path: Path, mode: int) -> IO[bytes]:
    """Create a file with its mode restricted by the umask, or by its folder's default access list."""
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode & 0o777), "wb")


def place(copy: Path, target: Path, *, modes: Mapping[Path, int]) -> None:
    """Move `copy`, which is directly in its scratch folder, to `target`. `modes` has the sources' modes by path.

    Raises:
        Refused: a target is in the way, and nothing has changed.
        CopyFailed: some files failed, and were named on standard error.
    """
    moves = list(_checked_moves(copy, target))
    # The copy's files have the group and ACL that the scratch folder has inherited from its parent.
    scratch_folder = copy.parent
    scratch_inheritance = _inheritance(scratch_folder.parent)
    failures, changed = 0, False
    with _signals_deferred():
        for source, final in moves:
            try:
                if _is_file(source) and _is_file(final):
                    _replace(source, final)
                elif _inheritance(final.parent) == scratch_inheritance:
                    # The file got the same attributes in the scratch folder as it would get in its final folder.
                    _rename(source, final)
                else:  # the final folder passes on another group or ACL, or is on another file system
                    with _temporary_path_beside(final) as staged:
                        _recreate(source, staged, modes)
                        _rename(staged, final)
                changed = True
            except OSError as error:
                failures += 1
                is_damaged = isinstance(error, _PartlyWrittenError)
                changed = changed or is_damaged
                outcome = "is only partly written" if is_damaged else "could not be written"
                say_error(f"{final} {outcome}: {error.strerror}")
    if failures:
        rest = "the files named above failed, and all others were copied" if changed else "it has not changed"
        raise CopyFailed(f"the copy to {target} is incomplete: {rest}")


def apply_stamps(target: Path, stamps: Sequence[Stamp]) -> None:
    """Set modes and times, following no link. Raises `CopyFailed` after naming the files for which that failed."""
    failures = 0
    # Reverse order puts a folder after its contents, because its new mode may deny us access to them.
    for path, stamp in sorted(((target / stamp.name, stamp) for stamp in stamps), reverse=True):
        if os.path.realpath(path.parent) != str(path.parent):  # the path leads through a symlink
            continue
        try:
            if not path.is_symlink():
                path.chmod(stamp.mode)
            os.utime(path, (stamp.modified_at_s, stamp.modified_at_s), follow_symlinks=False)
        except (OSError, OverflowError) as error:
            failures += 1
            say_error(f"{path} was copied without its mode and time: {getattr(error, 'strerror', error)}")
    if failures:
        raise CopyFailed(f"the copy to {target} is incomplete: only a file's owner can set its mode and time")


def _checked_moves(source: Path, final: Path) -> Iterator[tuple[Path, Path]]:
    """Yield each entry to move, with its target. Directories are merged."""
    if _is_folder(final):
        if not _is_folder(source):
            raise _in_the_way(f"{final} is a directory here")
        for child in sorted(source.iterdir()):
            yield from _checked_moves(child, final / child.name)
        return
    if final.exists() and not final.is_symlink():
        if _is_folder(source) or not final.is_file():
            raise _in_the_way(f"{final} is not a {'directory' if _is_folder(source) else 'file'}")
        if not os.access(final, os.W_OK):
            # Read-only files that are already right, such as the objects of git, need no change.
            if _is_file(source) and os.access(final, os.R_OK) and filecmp.cmp(source, final, shallow=False):
                return
            raise _in_the_way(f"you may not write {final}: remove it, or choose another target")
    # Only overwriting one regular file with another works without write access to the folder.
    overwrites_file = _is_file(source) and _is_file(final)
    if not overwrites_file and not os.access(final.parent, os.W_OK | os.X_OK):
        raise _in_the_way(f"you may not write into {final.parent}")
    yield source, final


def _in_the_way(sentence: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"{sentence}; nothing of this source was copied")


def _is_file(path: Path) -> bool:
    return not path.is_symlink() and path.is_file()


def _is_folder(path: Path) -> bool:
    return not path.is_symlink() and path.is_dir()


def _attributes(path: Path) -> dict[str, bytes]:
    try:
        names = os.listxattr(path) if _SEES_ATTRIBUTES else []
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        names = []
    return {name: os.getxattr(path, name) for name in names}


def _inheritance(folder: Path) -> tuple[object, ...]:
    """Return a value that is equal for two folders if new files get the same device, group, ACL and label in both."""
    status = folder.stat()
    inherited: list[object] = [status.st_dev, status.st_gid, status.st_mode & stat.S_ISGID]
    for name in _INHERITED_ATTRIBUTES if _SEES_ATTRIBUTES else ():
        with suppress(OSError):
            inherited.append(os.getxattr(folder, name))
    return tuple(inherited)


@contextmanager
def _temporary_path_beside(final: Path) -> Iterator[Path]:
    """Yield an unused path in a temporary folder next to `final`."""
    with tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=final.parent) as folder:
        yield Path(folder, "new")


def _recreate(source: Path, new: Path, modes: Mapping[Path, int]) -> None:
    """Create an entry again, so that the kernel applies the attributes that it inherits from its folder."""
    if source.is_symlink():
        new.symlink_to(source.readlink())
    elif source.is_dir():
        new.mkdir(modes.get(source, 0o777))
        for child in source.iterdir():
            _recreate(child, new / child.name, modes)
    else:
        with source.open("rb") as content, create_file(new, modes.get(source, 0o600)) as file:
            shutil.copyfileobj(content, file, MIB)


def _rename(source: Path, final: Path) -> None:
    if _is_folder(source) and final.is_symlink():
        final.unlink()  # a rename cannot replace a symlink with a directory
    source.replace(final)


def _replace(source: Path, final: Path) -> None:
    """Replace the content of the file `final`: by a rename if that keeps its attributes, else in place."""
    old = final.stat()
    # After a rename, other hard links would keep the old content.
    if _SEES_ATTRIBUTES and old.st_nlink == 1:
        with suppress(OSError):  # on any failure, overwrite in place
            if old.st_dev == source.stat().st_dev:
                _rename_keeping_attributes(source, final)
                return
            # A rename cannot cross file systems, so copy to the target's first.
            with _temporary_path_beside(final) as staged:
                _recreate(source, staged, {})
                _rename_keeping_attributes(staged, final)
                return
    _overwrite(source, final)


def _rename_keeping_attributes(source: Path, final: Path) -> None:
    """Rename over a file. Raises `OSError` if the new file cannot get the old one's owner, mode and attributes."""
    old = final.stat()
    wanted = _attributes(final)
    # Do not carry file capabilities over, because overwriting the file, as scp does, would remove them too.
    wanted.pop("security.capability", None)
    os.chown(source, old.st_uid, old.st_gid)
    present = _attributes(source)
    for name in present.keys() - wanted.keys():
        os.removexattr(source, name)
    for name, value in wanted.items() - present.items():
        os.setxattr(source, name, value)
    source.chmod(old.st_mode & 0o777)
    source.replace(final)


def _overwrite(source: Path, final: Path) -> None:
    """Write over a file in place, in two steps, so that a full disk is found while the old content is still there.

    First append what lies beyond the old size, which can be undone. Then write all the content from the start.
    """
    source.chmod(0o600)  # its mode from the node may forbid us to read it
    with (
        source.open("rb") as content,
        os.fdopen(os.open(final, os.O_WRONLY | os.O_NOFOLLOW), "wb", buffering=0) as file,
    ):
        old_size = file.seek(0, os.SEEK_END)
        content.seek(old_size)
        try:
            _write_rest(content, file)
        except OSError:
            file.truncate(old_size)
            raise
        try:
            content.seek(0)
            file.seek(0)
            _write_rest(content, file)
            file.truncate()
        except OSError as error:
            raise _PartlyWrittenError(error.errno, error.strerror) from None


def _write_rest(content: IO[bytes], file: IO[bytes]) -> None:
    while chunk := content.read(MIB):
        while chunk:
            written_bytes = file.write(chunk)  # an unbuffered file may take only a part
            chunk = chunk[written_bytes:]


@contextmanager
def _signals_deferred() -> Iterator[None]:
    """Let Ctrl-C and the like take effect only afterwards, so that they leave no file half written."""
    received: list[int] = []
    before = {
        number: signal.signal(number, lambda number, _: received.append(number))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        for pending in received:
            signal.raise_signal(pending)
