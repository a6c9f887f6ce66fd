"""Decide which files of a continuous backup have expired.

Each run of a server writes a series: base backups and write-ahead log, in files called chunks. A series' head
names its newest chunks. Its origin lists the earlier series that the database contains or that an operator has
abandoned (see `catalog`). A history is the sequence of series that one database has gone through, and its tip is the
last one. `own` is always the list of this server's series.

The anchor is the oldest base backup that must be kept. Files that are needed only to restore earlier times have
expired.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from bettercompute.server.continuous.catalog import Chunk, ChunkKind, Head, Origin, Series
from bettercompute.server.continuous.histories import History, has_data

__all__: list[str] = []


def find_oldest_needed_base(history: History, *, before_ms: int, now_ms: int, spare: int) -> Chunk | None:
    """Return the anchor: the base backup that a restore to `before_ms` needs, if there is one.

    A clock that is far ahead makes every base backup look old, so the newest `spare` ones are never the result.
    """
    bases = history.bases
    candidates = bases[: max(0, len(bases) - spare)]
    anchor = None
    for base in candidates:
        if base.at_ms <= before_ms:
            anchor = base
        elif base.at_ms <= now_ms:
            # This is the first base backup within the retention. One with a time in the future, from a wrong clock,
            # does not end the search, or it would block all removal until then.
            break
    return anchor


def has_abandoned_without_head(own: Sequence[Series], history: History, anchor: Chunk | None) -> bool:
    """Return whether an abandoned series that has not expired has lost its head.

    Such a series has no base backup of its own, and only the head says which inherited one it needs.
    """
    origin = _origin_at(history, anchor)
    headless = [
        candidate
        for candidate in own
        # `history.ends` has a key for each series of the history, so the others were abandoned.
        if candidate.head is None and candidate.log and not candidate.bases and candidate.name not in history.ends
    ]
    return any(not origin.covers(series.name, series.end) for series in headless)


def _origin_at(history: History, anchor: Chunk | None) -> Origin:
    """Return the origin of the anchor's series, or an empty origin if it is unknown."""
    origin = next((series.origin for series in history.series if anchor and series.name == anchor.series), None)
    return origin or Origin()


def expired_series(
    own: Sequence[Series], history: History, anchor: Chunk | None, *, known: Collection[str]
) -> list[Series]:
    """Return the series that end or were abandoned before the anchor, and the `known` ones without data.

    `known` names the series that the database contains or has abandoned. A series stays while an unexpired one needs
    its chunks.
    """
    origin = _origin_at(history, anchor)

    def has_expired(series: Series) -> bool:
        # The anchor's series began after every series that its origin covers.
        ends_before_anchor = origin.covers(series.name, series.end)
        return ends_before_anchor or (series.name in known and not has_data(series))

    expired = {series.name for series in own if series is not history.tip and has_expired(series)}
    needed = {chunk.series for series in own if series.name not in expired for chunk in _borrowed(series)}
    return [series for series in own if series.name in expired - needed]


def _borrowed(series: Series) -> Sequence[Chunk]:
    """Return the inherited chunks that a series still needs, because it has no base backup of its own."""
    head = series.head or Head()
    # `follows` is the inherited base backup, and then the last chunk of log of each series since. That base backup
    # stays in `newest` until the series has its own.
    return head.follows if head.follows and head.follows[0] in head.newest else ()


def list_files_in_deletion_order(ended: Sequence[Series]) -> list[str]:
    """Return all files of the series, in an order in which deleting them may be interrupted.

    All base backups go first. While a base backup exists, a later series may inherit it, and then needs all the log
    that was written since.
    """
    chunks = sorted(
        (chunk for series in ended for chunk in series.own_chunks), key=lambda chunk: chunk.kind != ChunkKind.BASE
    )
    return [*(chunk.name for chunk in chunks), *(file for series in ended for file in series.files)]


def list_expired_chunks(own: Sequence[Series], history: History, anchor: Chunk | None) -> list[str]:
    """Return the files of the anchor's series that predate the anchor, in an order that is safe to interrupt."""
    if anchor is None:
        return []
    [series] = [other for other in history.series if other.name == anchor.series]
    borrowed = [chunk for other in own for chunk in _borrowed(other) if chunk in series.of(ChunkKind.BASE)]
    # A base backup that another series still borrows must stay, even if it is older than the anchor.
    oldest = min([anchor, *borrowed], key=lambda base: base.start)
    if oldest.series != series.name:
        # `series` has inherited it, so all its own files are newer. The comparison of key numbers below would be wrong,
        # because each series numbers its keys from 1.
        return []
    first_needed_log = series.plan(oldest).log[0]
    # A PART belongs to the base backup with the same `start`, which is a log position. KEYS chunks hold the key
    # files, and a log chunk's `number` names the one that it needs.
    old = [chunk for chunk in (*series.of(ChunkKind.BASE), *series.of(ChunkKind.PART)) if chunk.start < oldest.start]
    old += [chunk for chunk in series.of(ChunkKind.LOG) if chunk.end <= first_needed_log.start]
    old += [chunk for chunk in series.of(ChunkKind.KEYS) if chunk.number < first_needed_log.number]
    return [chunk.name for chunk in old if chunk.series == series.name]
