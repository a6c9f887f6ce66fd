"""The histories that the series of a target make up.

The *target* is the folder or bucket that holds the backup. A *series* is the unbroken write-ahead log (WAL) that one
run of the server uploads, with its base backups. A *chunk* is one uploaded file. A series *contains* an earlier one if
its database began with that one's data, and a *history* is a chain of such series. A series' *head* records how far
its log goes. Its *origin* records up to which log position it contains each earlier series, and up to which position
an operator has *abandoned* others.

A series that no other contains to its end is the tip of a history. A healthy target has one tip that nobody has
abandoned. An old image of the server, a copy of its disk or another installation makes a second: a *fork*.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from bettercompute.server.continuous.catalog import Chunk, Origin, Series, time_text

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class History:
    """The series that one database has gone through."""

    series: Sequence[Series]
    """The series that can be restored, the oldest first."""
    ends: Mapping[str, int]
    """For each series, the log position up to which it belongs to this history."""
    is_abandoned: bool = False

    @classmethod
    def of(cls, tip: Series, all_series: Sequence[Series], *, is_abandoned: bool = False) -> History:
        """Return the history that leads to `tip`."""
        by_name = {series.name: series for series in all_series if has_data(series)} | {tip.name: tip}
        ends = {**(tip.origin or Origin()).contains, tip.name: tip.end}  # the oldest series first
        return cls(series=[by_name[name] for name in ends if name in by_name], ends=ends, is_abandoned=is_abandoned)

    @property
    def tip(self) -> Series:
        """Its last series. The history is named after that series."""
        return self.series[-1]

    @cached_property
    def log(self) -> list[Chunk]:
        """The chunks of its log, in their order."""
        return [chunk for series in self.series for chunk in self.own(series, series.log)]

    @property
    def bases(self) -> list[Chunk]:
        """Its base backups, in their order."""
        return [base for series in self.series for base in self.own(series, series.bases)]

    def own(self, series: Series, chunks: Sequence[Chunk]) -> list[Chunk]:
        """Return the chunks of a series that it has not inherited, and that belong to this history."""
        return [chunk for chunk in chunks if chunk.series == series.name and chunk.end <= self.ends[series.name]]

    def spans(self) -> list[tuple[int, int]]:
        """Return the first and the last time of each unbroken period that can be restored."""
        spans: list[tuple[int, int]] = []
        for series in self.series:
            log = self.own(series, series.log)
            # A series can be restored from the end of its first base backup on, if this history reaches that far.
            if log and series.bases and series.bases[0].end <= log[-1].end:
                first_base = series.bases[0]
                to_ms = log[-1].at_ms - 1  # a chunk has only the commits before its time
                if spans and first_base.series != series.name:  # an inherited base backup: extend the previous span
                    from_ms, _ = spans[-1]
                    spans[-1] = (from_ms, to_ms)
                else:
                    spans.append((first_base.at_ms, to_ms))
        return spans

    def unshared_time_span(self, histories: Sequence[History]) -> tuple[int, int]:
        """Return the first and the last time of the log that this history shares with no other, or (0, 0)."""
        other_ends = [other.ends for other in histories if other.tip is not self.tip]
        # A chunk that ends on a WAL segment boundary repeats the time of the previous chunk, which may be shared. So
        # take only the first chunk with each time.
        by_time = itertools.groupby(self.log, key=lambda chunk: chunk.at_ms)
        timed_chunks = (next(chunks) for at_ms, chunks in by_time if at_ms)  # 0: there was no time to repeat yet
        unshared = [
            chunk for chunk in timed_chunks if all(ends.get(chunk.series, 0) < chunk.end for ends in other_ends)
        ]
        return (unshared[0].at_ms, unshared[-1].at_ms) if unshared else (0, 0)


def has_data(series: Series) -> bool:
    """Return whether a series can be restored, or might if it had its head."""
    return bool(series.bases or (series.head is None and series.chunks))


def may_share_installation(series: Series, other: Series) -> bool:
    """Return whether two series may be of one installation. Only then can one replace the other."""
    installations = {series.installation, other.installation}  # an empty id means unknown
    return series.server == other.server or "" in installations or len(installations) == 1


def histories_of(all_series: Sequence[Series]) -> list[History]:
    """Return the histories, those that are not abandoned first."""
    saved = [series for series in all_series if has_data(series)]
    found = []
    for series in saved:
        other_origins = [
            other.origin
            for other in saved
            if other is not series and other.origin and may_share_installation(other, series)
        ]
        is_tip = not any(origin.contains.get(series.name, -1) >= series.end for origin in other_origins)
        if is_tip:
            # No other series contains a tip, so one that covers it must have abandoned it.
            is_abandoned = any(origin.covers(series.name, series.end) for origin in other_origins)
            found.append(History.of(series, saved, is_abandoned=is_abandoned))
    return sorted(found, key=lambda history: history.is_abandoned)


def describe(histories: Sequence[History]) -> list[dict[str, Any]]:
    """Return what `db continuous list` shows of each."""
    state = "current" if sum(not history.is_abandoned for history in histories) == 1 else "forked"
    return [
        {
            "id": history.tip.name,
            "state": "abandoned" if history.is_abandoned else state,
            **_describe_writer(history.tip),
            "spans": [format_time_span(*span) for span in history.spans()],
            "unshared": format_time_span(*history.unshared_time_span(histories)) if len(histories) > 1 else None,
            "servers": list({series.server: _describe_writer(series) for series in history.series}.values()),
        }
        for history in histories
    ]


def format_time_span(from_ms: int, to_ms: int) -> dict[str, str]:
    """Return a span of time as the commands print it."""
    return {"from": time_text(from_ms), "to": time_text(to_ms)}


def _describe_writer(series: Series) -> dict[str, Any]:
    origin = series.origin or Origin()
    return {
        "installation": origin.installation or None,
        "server": series.server,
        "signer": origin.signer or None,
        "encrypted": any(chunk.is_encrypted for chunk in series.chunks),
        "recovery_key_ends_with": origin.recovery_key or None,
    }
