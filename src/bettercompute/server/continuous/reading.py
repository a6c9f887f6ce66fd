"""List, read and check the files of the database's continuous backup.

A *chunk* is one uploaded file: a base backup, a part of one, or a stretch of the write-ahead log.
The *target* is the folder or bucket that holds the backup. A *series* is the unbroken write-ahead log (WAL) that one
run of the server uploads, with its base backups. Its *head* is a small file that names its newest chunks, and its
*origin* names the earlier series that it continues. `catalog` describes the layout.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import replace
from typing import Final

from bettercompute.server.continuous import catalog
from bettercompute.server.continuous.catalog import Chunk, Head, Origin, Series
from bettercompute.server.continuous.heads import HeadReader
from bettercompute.server.continuous.histories import has_data
from bettercompute.server.continuous.progress import Progress
from bettercompute.server.continuous.target import FILE_BYTES_MAX, Source, Target

__all__: list[str] = []

_READS_AT_ONCE: Final = 8


async def read_catalog(target: Target, *, server: str = "") -> list[Series]:
    """Return the series of one server or of all, in no meaningful order."""
    # The heads come first, so that the listing has all that they name, even while a server writes.
    from_heads = await HeadReader().read(target)
    known = {series.name: series for series in from_heads if server in ("", series.server)}
    chunks = defaultdict(set, {name: set(series.chunks) for name, series in known.items()})
    for name in await target.names(f"{server}/" if server else ""):
        if chunk := Chunk.named(name):
            chunks[chunk.series].add(chunk)
    all_series = []
    for name, own in chunks.items():
        series = known.get(name) or Series(name=name, chunks=(), head=None)
        found = own | (series.head or Head()).inherited(chunks)
        all_series.append(replace(series, chunks=sorted(found, key=lambda chunk: (chunk.start, chunk.number))))
    return _with_inferred_origins([series for series in all_series if not _is_left_over(series, all_series)])


async def drop_log_added_during_listing(target: Target, all_series: Sequence[Series]) -> list[Series]:
    """Leave out the log that a running server has added during the listing, which would make its head look stale."""
    # `unconfirmed` are the log chunks beyond `end`, the log position that the series' head has recorded.
    if not any(series.unconfirmed for series in all_series):
        return list(all_series)
    ends_now = {series.name: series.end for series in await HeadReader().read(target)}
    still_growing = [series for series in all_series if ends_now.get(series.name, 0) > series.end]
    later = {chunk for series in still_growing for chunk in series.unconfirmed}
    return [replace(series, chunks=[chunk for chunk in series.chunks if chunk not in later]) for series in all_series]


def _is_left_over(series: Series, all_series: Sequence[Series]) -> bool:
    """Return whether `series` has expired and only stray files remain, as when the storage has lost a deletion."""
    # `files` are the paths of its heads and its origin, and `bases` are its base backups.
    if series.files or series.bases:
        return False
    # No restore needs log that ends before the oldest base backup of its server begins.
    base_starts = [base.start for other in all_series if other.server == series.server for base in other.bases]
    return bool(base_starts) and all(chunk.end <= min(base_starts) for chunk in series.chunks)


def _with_inferred_origins(all_series: Sequence[Series]) -> list[Series]:
    """Guess the parent of each series of format 1 or 2, which does not record one.

    The likely parent is the last series whose log ends before this one's log begins.
    """
    done: list[Series] = []
    for series in sorted(all_series, key=lambda other: other.origin.began_ms if other.origin else 0):
        done.append(_with_inferred_origin(series, earlier=done))
    return done


def _with_inferred_origin(series: Series, *, earlier: Sequence[Series]) -> Series:
    if series.origin is None or series.installation:  # only later formats record the installation
        return series
    parent = next((other for other in reversed(earlier) if _may_continue(series, other)), None)
    if parent is None:
        return series
    # `contains` maps each earlier series to the log position up to which this one includes it.
    contains = {**(parent.origin or Origin()).contains, parent.name: parent.end}
    return replace(series, origin=replace(series.origin, contains=contains))


def _may_continue(series: Series, earlier: Series) -> bool:
    """Return whether `earlier` can be the parent of `series`.

    If the head names the series that it follows, that decides. Otherwise the parent needs a base backup, and a log that
    ends where this one begins or before. Another server's series must also have made its last upload by then.
    """
    assert series.origin is not None
    if series.head and series.head.follows:
        return series.head.follows[-1].series == earlier.name
    if not earlier.bases or (series.log and series.log[0].start < earlier.end):
        return False
    return series.server == earlier.server or earlier.log[-1].at_ms <= series.origin.began_ms


async def fetch(target: Source, chunks: Sequence[Chunk]) -> AsyncGenerator[tuple[Chunk, bytes, str]]:
    """Yield each chunk with its stored bytes and its fault: `missing`, `damaged`, or empty if it is intact."""
    reads = (asyncio.create_task(target.read(chunk.name, bytes_max=FILE_BYTES_MAX)) for chunk in chunks)
    # `reads` is lazy: taking a task from it starts that read. Each finished read makes way for one more.
    running = deque(itertools.islice(reads, _READS_AT_ONCE))
    try:
        for chunk in chunks:
            stored = await running.popleft()
            running.extend(itertools.islice(reads, 1))
            if stored is None:
                yield chunk, b"", "missing"
            else:
                yield chunk, stored, "" if catalog.digest_of(stored) == chunk.digest else "damaged"
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


def describe_missing_files(all_series: Sequence[Series]) -> list[str]:
    """Return a message for each file that is missing from the listing."""
    faults = []
    for series in all_series:
        if series.head is None and series.chunks:
            faults.append(describe_missing_head(series))
        elif series.origin is None and series.bases:
            faults.append(f"{catalog.origin_name(series.name)} is missing or damaged")
        faults += [gap.sentence for base in series.bases for gap in series.plan(base).gaps()]
        faults += series.missing_keys()
    return list(dict.fromkeys(faults))


def describe_missing_head(series: Series) -> str:
    """Return the fault of a series without a head."""
    return f"the head of {series.name} in {catalog.HEADS} is missing or damaged"


async def find_file_faults(
    target: Target, all_series: Sequence[Series], *, reads_all: bool, note: Callable[[str], None] = lambda _: None
) -> list[str]:
    """Return a message for each missing or damaged file. Without `reads_all`, read only the chunks that heads name."""
    count = itertools.count(1)
    progress = Progress(note)
    bad: dict[Chunk, str] = {}
    to_read = [
        listed
        for series in all_series
        for listed in (series.own_chunks if reads_all else (series.head or Head()).newest)
    ]
    async for chunk, _, fault in fetch(target, to_read):
        if fault:
            bad[chunk] = fault
        progress.say(f"checked {next(count):,} of {len(to_read):,} files")
    # List the target again before reporting: a running server may have deleted expired files in the meantime.
    if bad or describe_missing_files(all_series):
        names = {series.name for series in all_series}
        all_series = [series for series in await read_catalog(target) if series.name in names]
    wanted = {chunk for series in all_series if has_data(series) for chunk in series.chunks}
    return [
        *describe_missing_files(all_series),
        *(f"{chunk.name} is {fault}" for chunk, fault in bad.items() if chunk in wanted),
    ]
