"""The target of a continuous backup: the local folder, or the folder in an S3 bucket, that stores its files."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Final, Protocol, TypeVar

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.object_storage import Store, StoreKind
from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.server.continuous.catalog import FOLDER_NAME
from bettercompute.services.backups.stores import check_address
from bettercompute.services.store_client import Answer, StoreClient, TlsFailed
from bettercompute.vms.backups.store_faults import fault_of

__all__: list[str] = []

# What the backup leaves free on a disk, which may be the database's.
RESERVE_BYTES: Final = 1 << 30
# No backup file holds more than one segment of the write-ahead log, which has 16 MiB.
FILE_BYTES_MAX: Final = 32 << 20
RETRY_TIMEOUT_S: Final = 600
# A target that has never answered more likely has a wrong address than an outage.
FIRST_RETRY_TIMEOUT_S: Final = 30
_PAUSE_S_MAX: Final = 15
_REQUEST_S: Final = 30
_SLOWEST_BYTES_PER_S: Final = 16 << 10
# What a network file system reports while its server is offline.
_TRANSIENT_ERRORS: Final = (errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EAGAIN, errno.EHOSTDOWN, errno.ENOTCONN)

T = TypeVar("T")


class Source(Protocol):
    """Files that can be read by their paths."""

    async def read(self, file: str, *, bytes_max: int) -> bytes | None:
        """Return the beginning of a file. None: it does not exist."""


class Target(Source, Protocol):
    """Files that can be listed, read, written and deleted by their paths."""

    async def names(self, folder: str) -> list[str]:
        """Return the paths of all files below `folder`, which is empty or ends with a slash."""

    async def write(self, file: str, content: bytes) -> None:
        """Create or replace a file, durably and in one step."""

    async def delete(self, file: str) -> None:
        """Delete a file, if it exists."""


async def _in_thread(work: Callable[[], T]) -> T:
    """Run blocking work in a daemon thread.

    A network file system may hang. The event loop's own threads would then keep the loop and the process from exiting.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 - the caller gets it
            future.set_exception(error)

    threading.Thread(target=run, name="backup-folder", daemon=True).start()
    return await asyncio.wrap_future(future)


class _Folder:
    """A `Target` in a folder that exists, on the file system that is mounted at `mount_point`, if one is given."""

    def __init__(self, root: Path, *, mount_point: str) -> None:
        self._root = root
        self._mount_point = mount_point

    async def names(self, folder: str) -> list[str]:
        return await _in_thread(lambda: self._names(folder))

    async def read(self, file: str, *, bytes_max: int) -> bytes | None:
        return await _in_thread(lambda: self._read(self._root / file, bytes_max))

    async def write(self, file: str, content: bytes) -> None:
        await _in_thread(lambda: self._write(self._root / file, content))

    async def delete(self, file: str) -> None:
        await _in_thread(lambda: self._delete(self._root / file))

    def _names(self, folder: str) -> list[str]:
        self._require_mounted()
        next(self._root.iterdir(), None)  # raises if the root is missing; a missing subfolder counts as empty
        walk = os.walk(self._root / folder, onerror=self._on_listing_error)
        return [str(Path(path, name).relative_to(self._root)) for path, _, names in walk for name in names]

    def _require_mounted(self) -> None:
        """Raise if the folder's file system is not mounted. What is left at its path lies on the server's own disk."""
        if self._mount_point and not os.path.ismount(self._mount_point):
            problem = "not mounted (if that is intended, run `db continuous enable` again)"
            raise OSError(errno.ENODEV, problem, self._mount_point)

    def _on_listing_error(self, error: OSError) -> None:
        """Raise if a backup folder cannot be listed, so it never looks empty. Ignore others, such as `lost+found`."""
        path = Path(error.filename or self._root).relative_to(self._root)
        is_backup_folder = not path.parts or FOLDER_NAME.fullmatch(path.parts[0])  # the root, `heads`, or a server's
        if is_backup_folder and not isinstance(error, FileNotFoundError):
            raise error

    def _read(self, path: Path, bytes_max: int) -> bytes | None:
        try:
            with path.open("rb") as file:
                return file.read(bytes_max)
        except FileNotFoundError:
            return None

    def _write(self, path: Path, content: bytes) -> None:
        self._require_mounted()
        # This also fails if the root is gone. It is not made again, because its disk may only be unmounted.
        if shutil.disk_usage(self._root).free < RESERVE_BYTES:
            raise OSError(errno.ENOSPC, "less than 1 GiB is free", str(self._root))
        durable_files.make_folders(LocalFiles(), path.parent)
        durable_files.replace_file(LocalFiles(), path, content)

    def _delete(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        if path.parent != self._root:
            with contextlib.suppress(OSError):  # the folder is not empty yet
                path.parent.rmdir()


class _Bucket(StoreClient):
    """A `Target` in an S3 bucket, with long timeouts and with error messages that name `--login-file`."""

    def timeout_s(self, sent_bytes: int) -> float:
        return _REQUEST_S + sent_bytes / _SLOWEST_BYTES_PER_S

    def failure(self, answer: Answer) -> BetterComputeError:
        fault = fault_of(answer.method, answer.status, answer.body)
        if fault.reason != "store-unauthorized":
            return super().failure(answer)
        fix = "check the bucket's policy, or give other keys with --login-file (the server's by `db continuous enable`)"
        # The message ends with its own fix after the last colon. Replace that fix with ours.
        return conflict(Code.BACKUP_STORAGE_UNUSABLE, fault.message.rpartition(": ")[0], fix)


class RetryingTarget:
    """A target that retries requests for minutes after a transient error. `note` gets a message about it."""

    def __init__(self, target: Target, *, note: Callable[[str], None], has_answered: bool = False) -> None:
        self._target = target
        self._note = note
        self._has_answered = has_answered
        self._is_failing = False

    async def names(self, folder: str) -> list[str]:
        """See `Target`."""
        return await self._retry(lambda: self._target.names(folder))

    async def read(self, file: str, *, bytes_max: int) -> bytes | None:
        """See `Target`."""
        return await self._retry(lambda: self._target.read(file, bytes_max=bytes_max))

    async def write(self, file: str, content: bytes) -> None:
        """See `Target`."""
        await self._retry(lambda: self._target.write(file, content))

    async def delete(self, file: str) -> None:
        """See `Target`."""
        await self._retry(lambda: self._target.delete(file))

    async def _retry(self, request: Callable[[], Awaitable[T]]) -> T:
        timeout_s = RETRY_TIMEOUT_S if self._has_answered else FIRST_RETRY_TIMEOUT_S
        pause_s = 1
        until_s = time.monotonic() + timeout_s
        while True:
            try:
                result = await request()
            except (Unavailable, OSError) as error:
                if not may_be_transient(error) or time.monotonic() + pause_s > until_s:
                    raise
                if not self._is_failing:
                    self._note(f"retrying for up to {timeout_s} seconds: {error}")
                self._is_failing = True
            else:
                self._has_answered, self._is_failing = True, False
                return result
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_S_MAX)


def may_be_transient(error: BetterComputeError | OSError) -> bool:
    """Return whether an error may be transient."""
    if isinstance(error, OSError):
        return error.errno in _TRANSIENT_ERRORS
    return isinstance(error, Unavailable) and not isinstance(error, TlsFailed)


def is_bucket(address: str) -> bool:
    """Return whether an address is a URL."""
    return "://" in address


def mount_point_of(folder: Path) -> str:
    """Return where a folder's file system is mounted, or "" for the root file system."""
    real = folder.resolve()
    paths_below_root = (real, *real.parents)[:-1]
    return next((str(path) for path in paths_below_root if os.path.ismount(path)), "")


def open_target(address: str, *, region: str = "", login: str = "", mount_point: str = "") -> Target:
    """Return the target at a path or URL. `login` holds S3's keys. A folder fails while `mount_point` is unmounted."""
    if not is_bucket(address):
        return _Folder(Path(address), mount_point=mount_point)
    # `name` and `authorization` only appear in error messages. The function below supplies the keys.
    store = Store(url=address, kind=StoreKind.S3, region=region, name="`db continuous`", authorization="--login-file")
    check_address(store)
    if not login:
        raise refuse(Reason.BAD_REQUEST, "a bucket needs its keys: give --login-file, with ACCESS_KEY:SECRET_KEY in it")

    async def authorization() -> bytes:
        return login.encode()

    return _Bucket(store, authorization)
