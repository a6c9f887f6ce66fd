"""The folder beside a download's target that holds the download until it is complete.

In it, `data` is the copy that is being assembled, and `parts` has the *parts*: partly downloaded large files, from
which a later copy can resume.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import socket
import stat
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Final

from bettercompute.cli.copy_resuming import KEPT_MINUTES, PARTIAL_PREFIX, hint_at_resuming, key_of
from bettercompute.cli.light_command import end_by_signal, say
from bettercompute.errors import BetterComputeError

__all__ = ["PARTS", "scratch_folder"]

PARTS: Final = "parts"
"""The subfolder for partly downloaded large files."""


@contextmanager
def scratch_folder(parent: Path, *, key: str = "") -> Iterator[Path]:
    """Yield a folder that is removed afterwards.

    If a signal or a lost tunnel ends the copy, its parts stay, and the next copy with the same `key` finds them.
    Without a `key`, or if its folder cannot be locked, the folder has a random name, so no later copy resumes from it.
    """
    with ExitStack() as stack:
        resumable_folder = _lock_folder_for_key(parent, key, stack) if key else None
        folder = resumable_folder or Path(tempfile.mkdtemp(prefix=PARTIAL_PREFIX, dir=parent))
        # Remove the `data` of an earlier attempt, which may be a folder or a file.
        shutil.rmtree(folder / "data", ignore_errors=True)
        with suppress(OSError):
            (folder / "data").unlink()
        _prepare_parts(folder / PARTS)
        _remove_abandoned(folder)

        def keep_parts_and_exit(number: int, _frame: FrameType | None) -> None:
            _keep_only_parts(folder)
            if number == signal.SIGINT and folder.exists():
                hint_at_resuming()
            end_by_signal(signal.Signals(number))

        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, keep_parts_and_exit)
                stack.callback(signal.signal, number, signal.SIG_DFL)
        keeps_parts = False
        try:
            yield folder
        except BetterComputeError:  # such as a lost tunnel, after which the same command resumes
            keeps_parts = True
            raise
        finally:
            if keeps_parts:
                _keep_only_parts(folder)
            else:
                shutil.rmtree(folder, ignore_errors=True)


def _lock_folder_for_key(parent: Path, key: str, stack: ExitStack) -> Path | None:
    """Create or find the folder for `key`, and lock it.

    Return None if the folder is not private to this user, or the file system has no locks.
    """
    # The name includes the hostname, because on NFS a lock on a folder is not visible to other hosts.
    folder = parent / f"{PARTIAL_PREFIX}{key_of(key, socket.gethostname(), str(os.geteuid()))}"
    while True:
        with suppress(FileExistsError):
            folder.mkdir(0o700)
        if not _is_ours(folder):
            with suppress(OSError):
                folder.rmdir()  # we may have just made it, on a file system that ignores permissions
            return None
        descriptor = os.open(folder, os.O_RDONLY | os.O_NOFOLLOW)
        stack.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            say(f"waiting for another copy of the same files into {parent}")
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        except OSError:  # the file system has no locks
            _keep_only_parts(folder)
            return None
        # The copy that held the lock may have removed the folder. Then the loop creates it again.
        with suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(descriptor), folder.lstat()):
                os.utime(folder)  # so that `_remove_abandoned` spares it
                return folder


def _is_ours(folder: Path) -> bool:
    try:
        status = folder.lstat()
    except FileNotFoundError:
        return False
    is_shared = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not is_shared


def _prepare_parts(parts: Path) -> None:
    """Create the folder for parts, and remove any symlinks in it.

    A node could have planted them, by including a scratch folder in an earlier download.
    """
    if parts.is_symlink():
        parts.unlink()
    parts.mkdir(exist_ok=True)
    for part in parts.iterdir():
        if part.is_symlink():
            part.unlink()


def _keep_only_parts(folder: Path) -> None:
    """Remove `data`, and the whole scratch folder too if it has no parts."""
    with suppress(OSError):
        if (folder / "data").is_dir():
            shutil.rmtree(folder / "data")
        (folder / "data").unlink(missing_ok=True)
    for empty in (folder / PARTS, folder):
        with suppress(OSError):
            empty.rmdir()


def _remove_abandoned(own_folder: Path) -> None:
    """Remove this user's scratch folders next to `own_folder` in which nothing was written for `KEPT_MINUTES`."""
    cutoff_s = time.time() - KEPT_MINUTES * 60
    for folder in own_folder.parent.glob(f"{PARTIAL_PREFIX}*"):
        with suppress(OSError):
            if _is_ours(folder) and all(path.lstat().st_mtime < cutoff_s for path in (folder, *folder.rglob("*"))):
                shutil.rmtree(folder)
