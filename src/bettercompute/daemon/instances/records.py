"""The worker's records and the secrets of instances, as files that are independent of bcd's command journal.

An *allocation* is an instance's place on this host. Its *record* holds its accepted spec (`entry`) and its state.
`FOLDER/ALLOCATION/record.json` belongs to a living allocation, and `FOLDER/deleted/ALLOCATION.json` to a deleted one.

The *ballast* is a file that reserves disk space. On a full disk it shrinks, so that urgent records can be written.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import errno
import hashlib
import json
import shutil
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, TypeVar

import structlog
from google.protobuf.message import DecodeError

from bettercompute.daemon.instances.checks import is_id
from bettercompute.daemon.instances.rules import Phase, Record
from bettercompute.daemon.instances.usage import Meter
from bettercompute.daemon.journal.files import Ballast
from bettercompute.pki.durable_files import LocalFiles, replace_file
from bettercompute.protocol import messages

__all__ = ["FileRecords"]

_log = structlog.get_logger("bcd.instances")

_RECORD: Final = "record.json"
_SECRET_PREFIX: Final = "secret-"  # noqa: S105 - the start of a file name
# The emulator runs as another user, and must reach its disks by their names.
_FOLDER_MODE: Final = 0o711
# The ballast has this size, but at most 1 % of the file system. It is freed in slices, because the disks of running
# guests soon consume any freed space.
_BALLAST_BYTES: Final = 16 << 20
_BALLAST_SLICES: Final = 256
_DAMAGED: Final = (ValueError, TypeError, KeyError, DecodeError)

_T = TypeVar("_T")


class FileRecords:
    """Implements `ports.Records` with files below a folder, which it makes with the first write."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._deleted = folder / "deleted"
        self._files = LocalFiles()
        self._ballast_lock = threading.Lock()

    async def allocation_ids(self) -> list[str]:
        """Return the allocations that have a folder."""
        return [name for name in await asyncio.to_thread(self._files.names, self._folder) if is_id(name)]

    async def read(self, allocation_id: str) -> Record | None:
        """Return the record, also of a deleted allocation. None: there is none, or it is damaged."""
        for path in (self._deleted / f"{allocation_id}.json", self._folder / allocation_id / _RECORD):
            if (data := await asyncio.to_thread(self._files.read, path)) is None:
                continue
            try:
                record = _decode(data)
            except _DAMAGED as error:
                _log.warning("the record of an instance is damaged: its spec counts", file=str(path), why=repr(error))
            else:
                return record if record.entry.allocation_id == allocation_id else None
        return None

    async def write(self, record: Record) -> None:
        """Store a record. On a full disk a ballast file shrinks, so that guests can be stopped and deleted."""
        allocation_id = record.entry.allocation_id
        path = self._deleted / f"{allocation_id}.json" if record.deleted else self._folder / allocation_id / _RECORD
        await _write_uninterrupted(lambda: self._write(path, record))

    async def secret(self, allocation_id: str, ref: str) -> bytes | None:
        """Return the value that was kept for a reference."""
        return await asyncio.to_thread(self._files.read, self._folder / allocation_id / _secret_name(ref))

    async def keep_secrets(self, allocation_id: str, values: Mapping[str, bytes]) -> None:
        """Keep these values by their references, and no others."""
        folder = self._folder / allocation_id
        by_name = {_secret_name(ref): value for ref, value in values.items()}

        def keep() -> None:
            present = {name for name in self._files.names(folder) if name.startswith(_SECRET_PREFIX)}
            for name, value in by_name.items():
                if name not in present or self._files.read(folder / name) != value:
                    self._replace(folder / name, value)
            for name in present - by_name.keys():
                self._files.remove(folder / name)

        await _write_uninterrupted(keep)

    async def forget_deleted(self, *, before_ms: int) -> None:
        """Remove the records of allocations that were deleted before this time and have left nothing behind."""

        def forget() -> None:
            for path in self._deleted.glob("*.json"):
                if path.stat().st_mtime * 1000 < before_ms and not (self._folder / path.stem).exists():
                    path.unlink()

        await asyncio.to_thread(forget)

    def _write(self, path: Path, record: Record) -> None:
        while True:
            try:
                self._replace(path, _encode(record))
                break
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not self._is_urgent(path, record):
                    raise
                with self._ballast_lock:
                    ballast = self._ballast()
                    # Free one slice and try again. `give` returns False once the ballast cannot shrink further.
                    if not ballast.give(ballast.size_bytes // _BALLAST_SLICES):
                        raise
        with self._ballast_lock:
            # Grow the ballast back to its full size, if the disk has the space.
            if not (ballast := self._ballast()).held():
                ballast.take()

    def _is_urgent(self, path: Path, record: Record) -> bool:
        """Return whether a write may use the ballast's space.

        The record of a new instance can wait. So can a write that only updates a running guest's usage (`meter`):
        such writes are frequent, and would use the ballast up.
        """
        if (data := self._files.read(path)) is None:
            return record.deleted  # a new file: either a new instance, or a deletion, which has its own path
        with contextlib.suppress(*_DAMAGED):
            if record.phase is not Phase.UP:
                return True
            stored_with_new_usage = dataclasses.replace(_decode(data), meter=record.meter)
            return stored_with_new_usage != record
        return True  # the stored record is damaged

    def _ballast(self) -> Ballast:
        return Ballast(self._folder / "ballast", min(_BALLAST_BYTES, shutil.disk_usage(self._folder).total // 100))

    def _replace(self, path: Path, data: bytes) -> None:
        missing_folders = [folder for folder in path.parents if not folder.is_dir()]
        for folder in reversed(missing_folders):
            folder.mkdir(exist_ok=True)
            folder.chmod(_FOLDER_MODE)  # the unit's umask is 0077
            self._files.sync_folder(folder.parent)
        if path.parent.stat().st_mode & _FOLDER_MODE != _FOLDER_MODE:
            path.parent.chmod(_FOLDER_MODE)  # an earlier bcd was killed between `mkdir` and `chmod`
        replace_file(self._files, path, data)


async def _write_uninterrupted(write: Callable[[], _T]) -> _T:
    """Write in a thread. If cancelled, wait for the thread, or its write could replace a later one."""
    future = asyncio.get_running_loop().run_in_executor(None, write)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.gather(future, return_exceptions=True)
        raise


def _secret_name(ref: str) -> str:
    return _SECRET_PREFIX + hashlib.sha256(ref.encode()).hexdigest()[:32]


def _encode(record: Record) -> bytes:
    values = {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
    # As bytes, the spec keeps the fields of a newer control plane.
    values |= {"entry": base64.b64encode(record.entry.SerializeToString()).decode()}
    values |= {"move": base64.b64encode(record.move.SerializeToString()).decode()}
    return json.dumps(values | {"meter": dataclasses.asdict(record.meter)}).encode() + b"\n"


def _decode(data: bytes) -> Record:
    values = json.loads(data)
    values["entry"] = messages.InstanceSpec.FromString(base64.b64decode(values["entry"], validate=True))
    values["move"] = messages.LiveMoveStatus.FromString(base64.b64decode(values.get("move", ""), validate=True))
    for name in ("held_disks", "filled_disks"):
        values[name] = tuple(map(str, values.get(name, ())))
    values["phase"] = Phase(values["phase"])
    values["meter"] = _of_known_fields(Meter, values["meter"])
    record = _of_known_fields(Record, values)
    # Build a status only to validate the values. One of a wrong type or size would otherwise break every status report.
    messages.InstanceStatus(
        usage=record.meter.usage(),
        since_ms=record.since_ms,
        changed_at_ms=record.done_ms,
        machine_type=record.machine_type,
    )
    return record


def _of_known_fields(kind: Callable[..., _T], values: Mapping[str, object]) -> _T:
    """Build a dataclass and ignore unknown fields, so that a newer release's records can be read after a downgrade."""
    names = {field.name for field in dataclasses.fields(kind)}  # type: ignore[arg-type]  # both callers pass one
    return kind(**{name: values[name] for name in names if name in values})
