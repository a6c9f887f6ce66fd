"""The backup file: a tar archive with everything that cannot be recreated.

It contains `config.toml`, `operator-token` and `pki/NAME` if they exist, then `database.dump` from pg_dump, and finally
`manifest.json` with the sizes and digests of all parts. So a truncated or altered file is detected before a restore.
The file is written in one pass, whatever its size, and is renamed into place only when it is complete.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import tarfile
import tempfile
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse

FORMAT = 1
MANIFEST = "manifest.json"
DATABASE = "database.dump"
CONFIGURATION = "config.toml"
OPERATOR_TOKEN = "operator-token"  # noqa: S105 - a file's name
KEYS = "pki/"

CHUNK_BYTES = 1 << 20
# The limit for parts that are read into memory: all but the database dump.
SMALL_BYTES_MAX = 4 << 20
MODE = 0o600


class BackupWriter:
    """Writes parts in sequence. Each may be a stream of unknown length."""

    def __init__(self, file: IO[bytes], *, now_s: int) -> None:
        self._file = file
        self._now_s = now_s
        self._parts: dict[str, dict[str, object]] = {}

    def add(self, name: str, data: bytes) -> None:
        """Write a small part."""
        self._write_part(name, iter([data]))

    def add_stream(self, name: str, source: IO[bytes]) -> None:
        """Write a part from a stream."""
        self._write_part(name, iter(lambda: source.read(CHUNK_BYTES), b""))

    def finish(self, facts: Mapping[str, object]) -> None:
        """Write the manifest with these properties, and finish the archive."""
        manifest = {"format": FORMAT, **facts, "parts": self._parts}
        self.add(MANIFEST, json.dumps(manifest, indent=2).encode() + b"\n")
        self._file.write(bytes(2 * tarfile.BLOCKSIZE))  # a tar archive ends with two empty blocks

    def _write_part(self, name: str, chunks: Iterator[bytes]) -> None:
        start = self._file.tell()
        self._file.write(self._header(name, 0))
        size, digest = 0, hashlib.sha256()
        for chunk in chunks:
            self._file.write(chunk)
            digest.update(chunk)
            size += len(chunk)
        self._file.write(bytes(-size % tarfile.BLOCKSIZE))  # pads the part to a whole block
        end = self._file.tell()
        self._file.seek(start)
        self._file.write(self._header(name, size))
        self._file.seek(end)
        self._parts[name] = {"bytes": size, "sha256": digest.hexdigest()}

    def _header(self, name: str, size: int) -> bytes:
        member = tarfile.TarInfo(name)
        member.size, member.mode, member.mtime = size, MODE, self._now_s
        # A GNU header has the same length for any file size, so `_write_part` can overwrite it once the size is known.
        return member.tobuf(tarfile.GNU_FORMAT)


@dataclass(frozen=True, slots=True)
class Backup:
    """An opened backup whose parts are verified."""

    manifest: Mapping[str, Any]
    _archive: tarfile.TarFile
    _members: Mapping[str, tarfile.TarInfo]

    def names(self) -> list[str]:
        """Return the names of the parts."""
        return list(self._members)

    def read(self, name: str) -> bytes:
        """Return a small part."""
        with self.stream(name) as part:
            return part.read(SMALL_BYTES_MAX)

    def stream(self, name: str) -> IO[bytes]:
        """Return a part as a stream."""
        part = self._archive.extractfile(self._members[name])
        assert part is not None
        return part


@contextlib.contextmanager
def new_file(path: Path) -> Iterator[IO[bytes]]:
    """Yield a private temporary file, and rename it to `path` if the block succeeds. Never replaces a file."""
    _refuse_existing(path)
    try:
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".partial", dir=path.parent)
    except OSError as error:
        cause = f"{error.strerror}: name a folder that this user may write to"
        raise OSError(error.errno, cause, str(path.absolute().parent)) from error
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        _refuse_existing(path)
        Path(name).rename(path)
    except BaseException as error:
        Path(name).unlink(missing_ok=True)
        if isinstance(error, OSError) and error.filename is None:
            raise OSError(error.errno, error.strerror, str(path)) from error  # an error while writing names no file
        raise
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


@contextlib.contextmanager
def open_backup(path: Path) -> Iterator[Backup]:
    """Verify a backup and yield it. Refuses a damaged one with the reason."""
    with _opened(path) as backup:
        for name, expected in backup.manifest["parts"].items():
            if name not in backup.names() or _size_and_digest(backup, name) != expected:
                raise _refused(path, f"its part {name} is damaged: copy it again, or use another backup")
        yield backup


def read_manifest(path: Path) -> Mapping[str, Any]:
    """Return a backup's manifest, without reading its parts."""
    with _opened(path) as backup:
        return backup.manifest


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[Backup]:
    try:
        with tarfile.open(path, mode="r:*") as archive:
            # An archive that was unpacked and packed again has another order, and its names begin with "./".
            members = {member.name.removeprefix("./"): member for member in archive if member.isfile()}
            if MANIFEST not in members:
                raise _refused(path, "it is incomplete, or is not a backup of better-compute: copy it again")
            manifest = _manifest(path, archive.extractfile(members[MANIFEST]))
            yield Backup(manifest, archive, {name: members[name] for name in manifest["parts"] if name in members})
    except tarfile.TarError, EOFError, zlib.error:
        raise _refused(path, "it is damaged, or is not a backup of better-compute: copy it again") from None


def _manifest(path: Path, file: IO[bytes] | None) -> dict[str, Any]:
    try:
        manifest = json.loads(file.read(SMALL_BYTES_MAX) if file else b"")
        version = int(manifest["format"])
        parts = dict(manifest["parts"])
    except ValueError, TypeError, KeyError:
        raise _refused(path, f"its {MANIFEST} is damaged: copy it again, or use another backup") from None
    if version > FORMAT:
        raise _refused(path, f"it was made by better-compute {manifest.get('release')}: restore it with that release")
    return {**manifest, "parts": parts}


def _size_and_digest(backup: Backup, name: str) -> dict[str, object]:
    size, digest = 0, hashlib.sha256()
    with backup.stream(name) as part:
        while chunk := part.read(CHUNK_BYTES):
            digest.update(chunk)
            size += len(chunk)
    return {"bytes": size, "sha256": digest.hexdigest()}


def _refuse_existing(path: Path) -> None:
    if path.exists() or path.is_symlink():
        raise refuse(Reason.CONFLICT, f"{path} exists, and a backup never replaces a file: choose a new name")


def _refused(path: Path, why: str) -> Refused:
    return refuse(Reason.INVALID_CONFIG, f"{path} cannot be restored: {why}")
