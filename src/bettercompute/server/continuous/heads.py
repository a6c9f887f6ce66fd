"""Read and write the origins and heads of a continuous backup, the small files in `heads/`.

The *target* is the folder or bucket that holds the backup. A *series* is the unbroken write-ahead log (WAL) that one
run of the server uploads, with its base backups. A *chunk* is one uploaded file. The *origin* of a series is written
once, and names the earlier series that it continues. Its *head* names its newest chunks, and is rewritten after each
upload. A head's file name has a number, which rises after `WRITES_MAX` writes or a failed write. The highest number
counts. A head's `follows` names the chunks that it inherits from earlier series, and its `end` is the WAL position up
to which the log is saved.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any, Final

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.continuous import catalog
from bettercompute.server.continuous.catalog import Chunk, ChunkKind, Head, Origin, Series
from bettercompute.server.continuous.target import FILE_BYTES_MAX, Target

__all__: list[str] = []

# A bucket with versioning keeps each overwritten head, and some allow only 1,000 versions of an object.
WRITES_MAX: Final = 256
# A head that has not changed for this long most likely belongs to a series that has ended.
_QUIET_S: Final = 300
_LISTINGS_MAX: Final = 3
# After this many failed reads in a row, the backup goes on without looking for another process.
_FAILED_CHECKS_MAX: Final = 5
_LAST_NUMBER: Final = 10**8 - 1
_TIME_MS_MAX: Final = 10**13


class ConcurrentWriterError(Exception):
    """Another process has continued this series: this one runs in a cloned or rolled-back VM."""


class HeadWriter:
    """Writes the head of one series."""

    def __init__(self, series: str) -> None:
        self.confirmed = Head()
        """The last head that was written."""
        self._series = series
        self._number = 0
        """The number in the file name of the latest attempt to write."""
        self._confirmed_number = 0
        """The number of the file that holds `confirmed`. 0: no head has been written yet."""
        self._writes_left = 0
        """How often the current file name may still be written. At 0, the next write takes a new number."""
        self._failed_checks = 0

    async def write(self, target: Target, head: Head) -> None:
        """Record how far the series goes. After a failure, call it again with the same head."""
        await self.check(target, head)
        if not self._writes_left:
            self._number, self._writes_left = self._number + 1, WRITES_MAX
        # If this write fails, the next one uses a new file name: the old file may have too many versions, or the failed
        # write may still arrive.
        writes_left_after_success = self._writes_left - 1
        self._writes_left = 0
        await target.write(catalog.head_name(self._series, self._number), _head_bytes(head))
        has_new_name = self._confirmed_number not in (0, self._number)
        self.confirmed, self._confirmed_number = head, self._number
        self._writes_left = writes_left_after_success
        if has_new_name:
            with contextlib.suppress(BetterComputeError, OSError):  # retried when the number next changes
                await self._delete_earlier(target)

    async def check(self, target: Target, head: Head | None = None) -> None:
        """Raise `ConcurrentWriterError` if another process has written a head. After other errors, call it again."""
        try:
            await self._check_alone(target, head)
        except (BetterComputeError, OSError) as error:
            self._failed_checks += 1
            # Skip the check if the target refuses reads, or they keep failing: an unchecked backup is better than none.
            if not isinstance(error, Refused) and self._failed_checks <= _FAILED_CHECKS_MAX:
                raise
        else:
            self._failed_checks = 0

    def check_listing(self, all_series: Sequence[Series]) -> None:
        """Raise `ConcurrentWriterError` if the series has a head with a number that this process has not reached.

        `check` is not enough: a process that was rolled back in the middle of a write overwrites the old file name, and
        from then on reads only its own head there.
        """
        own_head = catalog.head_name(self._series, self._number)
        origin = catalog.origin_name(self._series)
        files = [file for series in all_series if series.name == self._series for file in series.files]
        if any(file > own_head for file in files if file != origin):  # the paths of heads sort by their number
            raise ConcurrentWriterError

    async def _check_alone(self, target: Target, head: Head | None) -> None:
        """Raise `ConcurrentWriterError` if a head that this process did not write is at least as far as its own.

        `head` is the head that is about to be written. An earlier attempt that seemed to fail may have stored it.
        """
        if not self._confirmed_number:
            return
        confirmed_name = catalog.head_name(self._series, self._confirmed_number)
        if parse_head(await target.read(confirmed_name, bytes_max=FILE_BYTES_MAX)) == self.confirmed:
            return
        for name in (await _list_files_by_series(target)).get(self._series, ()):
            found = parse_head(await target.read(name, bytes_max=FILE_BYTES_MAX))
            if found and found not in (head, self.confirmed) and found.end >= self.confirmed.end:
                raise ConcurrentWriterError

    async def _delete_earlier(self, target: Target) -> None:
        for name in (await _list_files_by_series(target)).get(self._series, ()):
            if name < catalog.head_name(self._series, self._number):
                await target.delete(name)


class HeadReader:
    """Reads the origins and heads of a target. On later calls it reads only those that may have changed."""

    def __init__(self) -> None:
        self._origins: dict[str, Origin] = {}
        self._heads: dict[str, tuple[Head, float]] = {}
        """By path, with the time of the last change."""
        self._tails: dict[str, list[Chunk]] = {}
        """The last chunk of the log of each series whose head is missing or damaged."""

    async def read(self, target: Target, *, is_thorough: bool = False) -> list[Series]:
        """Return each series with the chunks that its head names.

        A series of format 1 or 2 gets an origin that names no earlier series. `is_thorough` also rereads the heads that
        have not changed for a long time.
        """
        files = await _list_files_by_series(target)
        all_series = []
        for _ in range(_LISTINGS_MAX):
            all_series = [await self._series(target, name, files[name], is_thorough) for name in sorted(files)]
            if all(series.head for series in all_series):
                break
            # A head that seems missing may have got a new name since the listing.
            again = await _list_files_by_series(target)
            if again == files:
                break
            files = again
        # Forget the cached files that have been deleted.
        listed = {file for names in files.values() for file in names}
        self._origins = {file: origin for file, origin in self._origins.items() if file in listed}
        self._heads = {file: seen for file, seen in self._heads.items() if file in listed}
        self._tails = {
            item.name: await self._tail(target, item.name, is_thorough) for item in all_series if item.head is None
        }
        return [replace(item, chunks=self._tails.get(item.name, item.chunks)) for item in all_series]

    async def _tail(self, target: Target, name: str, is_thorough: bool) -> list[Chunk]:
        """Return the last log chunk of a series without a head, as a list that is empty if there is none."""
        if name in self._tails and not is_thorough:
            return self._tails[name]
        chunks = filter(None, map(Chunk.named, await target.names(f"{name}/")))
        log = sorted((chunk for chunk in chunks if chunk.kind is ChunkKind.LOG), key=lambda chunk: chunk.end)
        return log[-1:]

    async def _series(self, target: Target, name: str, files: list[str], is_thorough: bool) -> Series:
        origin_file = catalog.origin_name(name)
        numbered = [file for file in files if file != origin_file]
        origin = await self._origin(target, origin_file) if origin_file in files else None
        if numbered:
            head = await self._head(target, numbered[-1], is_thorough)
        elif origin:  # format 3, but the head is missing
            head = None
        else:  # in formats 1 and 2, the only file is a head at the origin's path, and the name has the start time
            head = await self._head(target, origin_file, is_thorough)
            if head:
                origin = Origin(began_ms=int(name.partition("/")[2]))
        return Series(name=name, chunks=head.newest if head else (), head=head, origin=origin, files=files)

    async def _origin(self, target: Target, file: str) -> Origin | None:
        # If this path is cached as a head, it is of format 1 or 2 and holds no origin.
        is_known = file in self._origins or file in self._heads
        if not is_known and (origin := parse_origin(await target.read(file, bytes_max=FILE_BYTES_MAX))):
            self._origins[file] = origin
        return self._origins.get(file)

    async def _head(self, target: Target, file: str, is_thorough: bool) -> Head | None:
        """Return a head, from the cache if it has not changed for `_QUIET_S`. None: it is missing or damaged."""
        cached, changed_s = self._heads.pop(file, (None, 0.0))
        uses_cache = cached is not None and not is_thorough and time.monotonic() - changed_s > _QUIET_S
        head = cached if uses_cache else parse_head(await target.read(file, bytes_max=FILE_BYTES_MAX))
        if head is not None:
            self._heads[file] = (head, changed_s if head == cached else time.monotonic())
        return head


async def write_empty_last_head(target: Target, series: Series) -> Series:
    """Give an expired series an empty head that outranks its others, so that its chunks can be deleted.

    Return the series with that file among its `files`.
    """
    if not (series.head and series.end):
        return series
    name = catalog.head_name(series.name, _LAST_NUMBER)
    # Try a deletion first. On a target that forbids deleting, this raises, and the series stays restorable.
    await target.delete(name)
    await target.write(name, _head_bytes(Head()))
    return replace(series, files=sorted([*series.files, name]))


async def write_origin(target: Target, series: str, origin: Origin) -> None:
    """Record where a series comes from."""
    await target.write(catalog.origin_name(series), json.dumps({"format": catalog.FORMAT, **asdict(origin)}).encode())


def parse_head(content: bytes | None) -> Head | None:
    """Read a head of any format. None: it is missing or damaged."""
    try:
        head = {"follows": [], "fingerprint": "", **_fields(content)}
        newest = [chunk for name in head["newest"] if (chunk := Chunk.named(name))]
        follows = [chunk for name in head["follows"] if (chunk := Chunk.named(name))]
        # `newest` is empty, or has a base backup and a chunk of the log. Every name must have parsed.
        is_valid = len(newest) in (0, 2) and len(newest + follows) == len(head["newest"] + head["follows"])
    except ValueError, TypeError, KeyError:
        return None
    if not is_valid:
        return None
    return Head(newest=tuple(newest), follows=tuple(follows), fingerprint=str(head["fingerprint"]))


def parse_origin(content: bytes | None) -> Origin | None:
    """Read an origin. None: it is missing or damaged, or is a head of format 1 or 2."""
    try:
        fields = _fields(content)
        origin = Origin(
            installation=fields["installation"],
            signer=fields["signer"],
            recovery_key=fields["recovery_key"],
            began_ms=int(fields["began_ms"]),
            contains={name: int(position) for name, position in fields["contains"].items()},
            abandons={name: int(position) for name, position in fields["abandons"].items()},
        )
        has_plain_ids = (origin.installation + origin.signer + origin.recovery_key).isalnum()
    except ValueError, TypeError, KeyError, AttributeError, OverflowError:
        return None
    return origin if has_plain_ids and 0 <= origin.began_ms < _TIME_MS_MAX else None


def _fields(content: bytes | None) -> dict[str, Any]:
    try:
        fields: dict[str, Any] = json.loads(content or b"")
    except RecursionError:
        raise ValueError("too deeply nested") from None
    if fields["format"] > catalog.FORMAT:
        raise refuse(Reason.CONFLICT, "a newer release of better-compute wrote this backup: install that release")
    return fields


def _head_bytes(head: Head) -> bytes:
    content = {
        "format": catalog.FORMAT,
        "newest": [chunk.name for chunk in head.newest],
        "follows": [chunk.name for chunk in head.follows],
        "fingerprint": head.fingerprint,
    }
    return json.dumps(content).encode()


async def _list_files_by_series(target: Target) -> dict[str, list[str]]:
    """Return the paths by series: its heads in their order, and then its origin."""
    files = defaultdict(list)
    for name in sorted(await target.names(catalog.HEADS)):
        if found := catalog.HEAD_NAME.fullmatch(name):
            files[f"{found[1]}/{found[2]}"].append(name)
    return dict(files)
