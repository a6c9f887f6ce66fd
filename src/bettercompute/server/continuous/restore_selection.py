"""Choose what a restore reads: first the history, and then the position in it. Refuse if either is ambiguous.

A *series* is the unbroken write-ahead log (WAL) that one run of the server uploads, with its base backups. A *chunk* is
one uploaded file. Each chunk of the log has the time of its upload, `at_ms`, and covers the commits before that time. A
*history* is the chain of series that one database has gone through, and its *tip* is the last of them. A history is
*live* unless an operator has abandoned it. A *crossing* is a chunk during which the server's clock passed the requested
time. A clock that was set back causes several.

The *target* is the folder or bucket that holds the backup. A series' *head* is the file that says how far its log
goes. Its *origin* says who signs it, and which earlier series it contains or has abandoned. A chunk's `end` is a log
position (LSN), and `history.ends` has the position up to which each series belongs to the history.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.errors import BetterComputeError
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.continuous.catalog import HEADS, Chunk, RestorePlan, Series, time_text
from bettercompute.server.continuous.histories import History, has_data, histories_of, may_share_installation
from bettercompute.server.continuous.reading import describe_missing_head

__all__: list[str] = []

# Uploads are at most 30 seconds apart, so a longer step is a pause or a jump of the clock.
_STEP_MS_MAX: Final = 120_000


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreOptions:
    """The operator's options for a restore. Empty and None mean no preference."""

    until_ms: int | None = None
    occurrence: int | None = None
    """Which crossing of `until_ms` to restore, counted from 1."""
    history: str = ""
    server: str = ""
    signer: bytes | None = None
    """Identifies the key that must have signed the chunks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreSelection:
    """The history, series and plans that were chosen for a `RestoreOptions`."""

    history: History
    series: Series
    plans: Sequence[RestorePlan]
    """The ways to restore it, the shortest first."""
    warnings: Sequence[str] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class _Crossing:
    """A chunk of the log during which the server's clock passed the wanted time."""

    series: Series
    chunk: Chunk
    from_ms: int
    """The time of the previous chunk."""
    stops_after: int
    """The log position from which the replay looks for the first commit after the wanted time."""
    bases: Sequence[Chunk]
    """The base backups that are early enough to restore this crossing from."""

    @property
    def is_jump(self) -> bool:
        return self.chunk.at_ms - self.from_ms > _STEP_MS_MAX


def select_restore(all_series: Sequence[Series], options: RestoreOptions) -> RestoreSelection:
    """Return how to restore, or refuse with the option that is needed."""
    histories = _matching_histories(all_series, options)
    # If the options match only abandoned histories, as after `--history ID`, those count as live.
    live = [history for history in histories if not history.is_abandoned] or histories
    if options.until_ms is None:
        choice = _select_end(_only_history(live), all_series)
    else:
        history = _history_covering(options.until_ms, live, histories)
        choice = _select_time(history, options.until_ms, options.occurrence)
        passes_over_live_history = history.is_abandoned and not live[0].is_abandoned
        if passes_over_live_history:
            choice = _accept_abandoned(live, choice, options.until_ms)
    if options.signer is not None:
        _check_signer(choice.series, all_series, options.signer.hex())
    return choice


def _matching_histories(all_series: Sequence[Series], options: RestoreOptions) -> list[History]:
    """Return the histories that match the options."""
    if not any(has_data(series) for series in all_series):
        raise refuse(Reason.CONFLICT, "there is no continuous backup: give the target that `db continuous enable` had")
    histories = histories_of([series for series in all_series if options.server in ("", series.server)])
    # A history is named after its tip, which changes at each restart. So the name of any of its series selects it.
    if options.history:
        end = max((series.end for series in all_series if series.name == options.history), default=0)
        histories = [history for history in histories if history.ends.get(options.history, -1) >= end]
    if not histories:
        problem = (
            f"the target has no history {options.history}" if options.history else f"{options.server} has saved nothing"
        )
        raise refuse(Reason.BAD_REQUEST, f"{problem}: `db continuous list TARGET` shows its histories and servers")
    signed = _signed_by(all_series, options.signer.hex()) if options.signer else []
    # Prefer the histories of the signer's installation, if there are any.
    of_signer = [
        history for history in histories if any(may_share_installation(history.tip, series) for series in signed)
    ]
    return of_signer or histories


def _signed_by(all_series: Sequence[Series], signer: str) -> list[Series]:
    return [series for series in all_series if series.origin and series.origin.signer == signer]


def _only_history(histories: Sequence[History]) -> History:
    """Return the only history, or refuse and list the candidates."""
    if len(histories) == 1:
        return histories[0]
    lines = []
    for history in histories:
        from_ms, to_ms = history.unshared_time_span(histories)
        installation = f" of installation {history.tip.installation}" if history.tip.installation else ""
        span = f"saved from {time_text(from_ms)} to {time_text(to_ms)}"
        lines.append(f"{history.tip.name}, which server {history.tip.server}{installation} {span}")
    problem = f"the backup has {len(histories)} histories, and the latest may be that of an old image or a copy"
    fix = "choose one with --history ID, or give an --until from before they part"
    raise refuse(Reason.CONFLICT, f"{problem} ({'; '.join(lines)}): {fix}")


def _select_end(history: History, all_series: Sequence[Series]) -> RestoreSelection:
    tip = history.tip
    if tip.head is None:
        spans = history.spans()
        fix = f"--until {time_text(spans[-1][1])} restores what is there" if spans else "restore a dump"
        raise refuse(Reason.CONFLICT, f"{describe_missing_head(tip)}, so the end of the log is unknown: {fix}")
    # Later series that began, but never uploaded anything restorable.
    unsaved = [
        item.origin
        for item in all_series
        if not has_data(item) and item.origin and item.origin.covers(tip.name, tip.end)
    ]
    warnings = [
        f"the server saved nothing after {time_text(item.began_ms)}, so later changes are lost" for item in unsaved
    ]
    plans = [tip.plan(base) for base in reversed(tip.bases)]
    return RestoreSelection(
        history=history, series=tip, plans=plans, warnings=[*warnings[:1], *_stale_head_warnings(tip)]
    )


def _stale_head_warnings(series: Series) -> list[str]:
    """Warn if the log continues past the head. One such chunk is normal, because it is uploaded before the head."""
    after_head = series.unconfirmed
    if len({chunk.at_ms for chunk in after_head}) < 2:
        return []
    problem = (
        f"the log goes on until {time_text(after_head[-1].at_ms)}, but its head ends earlier, and so does a restore"
    )
    return [f"{problem}: if this target is a copy, copy {HEADS} again, and compare by content"]


def _history_covering(until_ms: int, live: Sequence[History], histories: Sequence[History]) -> History:
    """Return the history from which to restore `until_ms`, an abandoned one only if no live one covers that time."""
    candidates = live
    if not any(_crossings(history, until_ms) for history in live):
        candidates = [history for history in histories if _crossings(history, until_ms)] or live
    places = {tuple(crossing.chunk for crossing in _crossings(history, until_ms)) for history in candidates}
    # If all histories cross the time in the same chunks, they fork later, and any of them will do.
    return candidates[0] if len(places) == 1 else _only_history(candidates)


def _accept_abandoned(live: Sequence[History], choice: RestoreSelection, until_ms: int) -> RestoreSelection:
    """Accept an abandoned history only if it has all that the live histories had saved by `until_ms`.

    That is the case after a restore that went too far back.
    """
    abandoned = choice.history
    problem = f"only the abandoned history {abandoned.tip.name} has {time_text(until_ms)}"
    for history in live:
        earlier = [chunk for chunk in history.log if 0 < chunk.at_ms <= until_ms]
        if any(abandoned.ends.get(chunk.series, 0) < chunk.end for chunk in earlier):
            problem += f", and it lacks what {history.tip.name} had saved by then"
            fix = f"give --until {time_text(earlier[-1].at_ms - 1)}, or choose it with --history {abandoned.tip.name}"
            raise refuse(Reason.CONFLICT, f"{problem}: {fix}")
    return replace(choice, warnings=[*choice.warnings, f"{problem}, so that is restored"])


def _crossings(history: History, until_ms: int) -> list[_Crossing]:
    """Return the chunks in which the clock passed `until_ms`, in log order. Several mean that it went back."""
    found: list[_Crossing] = []
    for series in history.series:
        own = set(history.own(series, series.log))
        new = [crossing for crossing in _crossings_in(series, until_ms) if crossing.bases and crossing.chunk in own]
        found += [crossing for crossing in new if not any(_repeats(crossing, earlier) for earlier in found)]
    return found


def _repeats(crossing: _Crossing, earlier: _Crossing) -> bool:
    """Return whether a crossing is a duplicate of one in an earlier series.

    After the target has moved, a series may continue an earlier one from before that one's end, and so save the same
    log again. It is a duplicate if the point from which it continues lies within the stretch of the crossing.
    """
    # `follows` is the inherited base backup, and then the last chunk of each series since.
    tails = crossing.series.head.follows[1:] if crossing.series.head else ()
    return any(
        tail.series == earlier.series.name and crossing.stops_after <= tail.end < earlier.chunk.end for tail in tails
    )


def _crossings_in(series: Series, until_ms: int) -> Iterator[_Crossing]:
    """Yield each chunk whose time is after `until_ms`, while that of the previous chunk is not.

    A chunk's time is read just before its end position, so the chunk may hold a commit after that time. The replay's
    search therefore begins one chunk earlier. With chunks at 10:00, 10:01 and 10:02 and a wanted time of 10:01:30, the
    third is the crossing, and the search begins where the first ends.
    """
    recent_ends = [0]  # of the last two chunks that were not after `until_ms`; 0 stands for the start of the log
    previous_ms = until_ms  # so that the first chunk can be a crossing
    # A chunk that ends on a WAL segment boundary repeats the previous chunk's time, or has none. Skip such chunks.
    timed_log = [chunk for chunk in series.log if chunk.at_ms]
    for at_ms, chunks in itertools.groupby(timed_log, key=lambda log_chunk: log_chunk.at_ms):
        chunk = next(chunks)
        if at_ms <= until_ms:
            recent_ends = [*recent_ends[-1:], chunk.end]
        elif previous_ms <= until_ms:
            start = recent_ends[0]
            bases = [
                base for base in series.bases if _is_base_early_enough(base, chunk, start=start, until_ms=until_ms)
            ]
            yield _Crossing(series=series, chunk=chunk, from_ms=previous_ms, stops_after=start, bases=bases)
            recent_ends = []  # if the clock goes back and passes the time again, that search begins after this crossing
        previous_ms = at_ms


def _is_base_early_enough(base: Chunk, chunk: Chunk, *, start: int, until_ms: int) -> bool:
    """Return whether a base backup is early enough for the crossing `chunk`, whose search begins at `start`."""
    ends_before_search = base.end <= start
    was_complete_in_time = base.end <= chunk.end and base.at_ms <= until_ms
    return ends_before_search or was_complete_in_time


def _select_time(history: History, until_ms: int, occurrence: int | None) -> RestoreSelection:
    crossings = _crossings(history, until_ms)
    warnings = []
    if not crossings:
        raise _out_of_reach_error(history, until_ms)
    if occurrence is not None and occurrence <= len(crossings):
        crossing = crossings[occurrence - 1]
    elif occurrence is None and history.log[-1].at_ms > until_ms and _is_unambiguous(crossings):
        crossing = crossings[-1]
        if len(crossings) > 1:
            warnings.append("the server's clock had jumped over that time and back: this is when it passed it again")
    else:
        # `occurrence` is too high, or the clock was set back: the log passes the time again, or ends before it.
        raise _ambiguous_time_error(history, crossings, until_ms)
    series = crossing.series
    plans = [
        replace(series.plan(base, end=crossing.chunk.end), stops_after=max(crossing.stops_after, base.end))
        for base in reversed(crossing.bases)
    ]
    return RestoreSelection(history=history, series=series, plans=plans, warnings=warnings)


def _is_unambiguous(crossings: Sequence[_Crossing]) -> bool:
    """Return whether the last crossing is meant, because the earlier ones were only jumps of a fast clock."""
    return len(crossings) == 1 or (all(crossing.is_jump for crossing in crossings[:-1]) and not crossings[-1].is_jump)


def _ambiguous_time_error(history: History, crossings: Sequence[_Crossing], until_ms: int) -> BetterComputeError:
    places = "; ".join(
        f"{number}: between {time_text(crossing.from_ms)} and {time_text(crossing.chunk.at_ms)}"
        for number, crossing in enumerate(crossings, start=1)
    )
    problem = (
        f"the log ends at {time_text(history.log[-1].at_ms - 1)}, and passes {time_text(until_ms)} at these places"
    )
    fix = "choose with --occurrence N, where 1 is the oldest data, or leave --until out"
    return refuse(Reason.CONFLICT, f"{problem}, as the server's clock had it ({places}): {fix}")


def _out_of_reach_error(history: History, until_ms: int) -> BetterComputeError:
    spans = history.spans()
    wanted = time_text(until_ms)
    if not spans:
        return refuse(Reason.CONFLICT, f"{history.tip.name} has no complete base backup: restore a dump")
    if before := [to_ms for _, to_ms in spans if to_ms < until_ms]:
        fix = f"give --until {time_text(before[-1])}, or leave it out"
        fix = "; ".join([fix, *_stale_head_warnings(history.tip)])
        return refuse(Reason.CONFLICT, f"the log ends before {wanted}: {fix}")
    return refuse(
        Reason.CONFLICT, f"the backup begins at {time_text(spans[0][0])}, after {wanted}: give a later --until"
    )


def _check_signer(series: Series, all_series: Sequence[Series], signer: str) -> None:
    """Give a helpful error if `signer` belongs to another server. The real check is the signature on each chunk."""
    if series.origin and series.origin.signer not in ("", signer) and (signed := _signed_by(all_series, signer)):
        problem = f"this signer is that of server {signed[0].server}, but server {series.server} saved that time"
        fix = f"give the signer that you kept of {series.server}, or restore the other's data with --server"
        raise refuse(Reason.CONFLICT, f"{problem}: {fix} {signed[0].server}")
