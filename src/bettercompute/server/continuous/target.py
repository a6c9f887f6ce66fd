"""Where a continuous backup is kept: a folder, or a folder in an S3 bucket."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import shutil
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.continuous import catalog
from bettercompute.server.continuous.catalog import Head, Piece, Series
from bettercompute.services.backups.stores import check_address
from bettercompute.services.store_client import StoreClient
from bettercompute.vms.backups.backup_store import Store, StoreKind

__all__: list[str] = []

# What the backup leaves free on a disk, which may be the database's.
RESERVE_BYTES: Final = 1 << 30
# No piece holds more than a segment of the log, which has 16 MiB.
_FILE_BYTES_MAX: Final = 32 << 20
_READS_AT_ONCE: Final = 8


class Target(Protocol):
    """Files by their paths."""

    async def names(self, folder: str) -> list[str]:
        """Return the paths of all files below `folder`, which is empty or ends with a slash."""

    async def read(self, file: str, *, bytes_max: int) -> bytes | None:
        """Return the beginning of a file. None: it does not exist."""

    async def write(self, file: str, content: bytes) -> None:
        """Create or replace a file, durably and in one step."""

    async def delete(self, file: str) -> None:
        """Delete a file, if it exists."""


class _Folder:
    """It works in threads, because a network file system may hang."""

    def __init__(self, root: Path) -> None:
        self._root = root

    async def names(self, folder: str) -> list[str]:
        return await asyncio.to_thread(self._names, folder)

    async def read(self, file: str, *, bytes_max: int) -> bytes | None:
        return await asyncio.to_thread(self._read, self._root / file, bytes_max)

    async def write(self, file: str, content: bytes) -> None:
        await asyncio.to_thread(self._write, self._root / file, content)

    async def delete(self, file: str) -> None:
        await asyncio.to_thread(self._delete, self._root / file)

    def _names(self, folder: str) -> list[str]:
        next(self._root.iterdir(), None)  # `rglob` takes a missing or forbidden folder for an empty one
        return [str(path.relative_to(self._root)) for path in (self._root / folder).rglob("*.*")]

    def _read(self, path: Path, bytes_max: int) -> bytes | None:
        try:
            with path.open("rb") as file:
                return file.read(bytes_max)
        except FileNotFoundError:
            return None

    def _write(self, path: Path, content: bytes) -> None:
        # This also fails if the root is gone. It is not made again, because its disk may only be unmounted.
        if shutil.disk_usage(self._root).free < RESERVE_BYTES:
            raise OSError(errno.ENOSPC, "less than 1 GiB is free", str(self._root))
        durable_files.make_folders(LocalFiles(), path.parent)
        durable_files.replace_file(LocalFiles(), path, content)

    def _delete(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        if path.parent != self._root:
            with contextlib.suppress(OSError):  # it has more files
                path.parent.rmdir()


def is_bucket(address: str) -> bool:
    """Return whether an address is a URL."""
    return "://" in address


def open_target(address: str, *, region: str = "", login: str = "") -> Target:
    """Return the target at a path or URL. `login` holds S3's keys."""
    if not is_bucket(address):
        return _Folder(Path(address))
    store = Store(url=address, kind=StoreKind.S3, region=region, name="`db continuous`", authorization="--login-file")
    check_address(store)
    if not login:
        raise refuse(Reason.BAD_REQUEST, "a bucket needs its keys: give --login-file, with ACCESS_KEY:SECRET_KEY in it")

    async def authorization() -> bytes:
        return login.encode()

    return StoreClient(store, authorization)


async def write_head(target: Target, series: str, head: Head) -> None:
    """Record how far a series goes."""
    content = {
        "format": catalog.FORMAT,
        "newest": [piece.name for piece in head.newest],
        "follows": [piece.name for piece in head.follows],
        "fingerprint": head.fingerprint,
    }
    await target.write(catalog.head_name(series), json.dumps(content).encode())


async def read_head(target: Target, series: str) -> Head | None:
    """Return the head of a series. None: it is missing or damaged."""
    content = await target.read(catalog.head_name(series), bytes_max=_FILE_BYTES_MAX)
    try:
        head: dict[str, Any] = {"follows": [], "fingerprint": "", **json.loads(content or b"")}
        if head["format"] > catalog.FORMAT:
            raise refuse(Reason.CONFLICT, "a newer release of better-compute wrote this backup: install that release")
        newest, follows = ([one for name in head[key] if (one := Piece.named(name))] for key in ("newest", "follows"))
        is_whole = len(newest) in (0, 2) and len(newest + follows) == len(head["newest"] + head["follows"])
    except (ValueError, TypeError, KeyError):
        return None
    return Head(newest=newest, follows=follows, fingerprint=head["fingerprint"]) if is_whole else None


async def read_catalog(target: Target, *, server: str = "") -> list[Series]:
    """Return the series of one server or of all, the oldest first."""
    heads: dict[str, Head | None] = {}
    # The heads come first, so that the listing has all that they name, even while a server writes.
    for name in await target.names(catalog.HEADS):
        if (found := catalog.HEAD_NAME.fullmatch(name)) and server in ("", found[1]):
            series = f"{found[1]}/{found[2]}"
            heads[series] = await read_head(target, series)
    pieces = defaultdict(set, {series: set(head.newest if head else ()) for series, head in heads.items()})
    for name in await target.names(f"{server}/" if server else ""):
        if piece := Piece.named(name):
            pieces[piece.series].add(piece)
    every = []
    for name, own in pieces.items():
        head = heads.get(name)
        ordered = sorted(own | (head or Head()).inherited(pieces), key=lambda piece: (piece.start, piece.number))
        every.append(Series(name=name, pieces=ordered, head=head.newest if head else None))
    return sorted(every, key=lambda series: series.began_ms)


async def fetch(target: Target, pieces: Sequence[Piece]) -> AsyncIterator[tuple[Piece, bytes, str]]:
    """Yield each piece with its stored bytes and its fault: `missing`, `damaged` or nothing."""
    for first in range(0, len(pieces), _READS_AT_ONCE):
        some = pieces[first : first + _READS_AT_ONCE]
        contents = await asyncio.gather(*(target.read(piece.name, bytes_max=_FILE_BYTES_MAX) for piece in some))
        for piece, stored in zip(some, contents, strict=True):
            if stored is None:
                yield piece, b"", "missing"
            else:
                yield piece, stored, "" if catalog.digest_of(stored) == piece.digest else "damaged"


async def faults_of(target: Target, every: Sequence[Series], *, reads_all: bool) -> list[str]:
    """Name the files that are missing, and with `reads_all` each that is damaged."""
    faults = []
    for series in every:
        if series.head is None:
            faults.append(f"{catalog.head_name(series.name)} is missing or damaged")
        faults += [gap.sentence for base in series.bases for gap in series.plan(base).gaps()]
        read = [one for one in series.pieces if one.series == series.name] if reads_all else series.head or ()
        faults += [f"{piece.name} is {state}" async for piece, _, state in fetch(target, read) if state]
    return list(dict.fromkeys(faults))
