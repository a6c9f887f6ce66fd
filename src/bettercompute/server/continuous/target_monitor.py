"""Track the origin of a running server's series, and detect other writers in its target.

Each run of a server writes its continuous backup as a new series to the target (a folder or a bucket). Its head names
its newest files, which are called chunks. Its origin lists the earlier series that the database contains or that an
operator has abandoned. A rival is a series with data that is neither contained nor abandoned, so another server has
written it: the backup has forked. See `catalog` and `lineage`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.server.continuous import lineage
from bettercompute.server.continuous.catalog import Head, Origin, Series
from bettercompute.server.continuous.heads import HeadReader
from bettercompute.server.continuous.histories import may_share_installation
from bettercompute.server.continuous.target import RetryingTarget, Target
from bettercompute.store import backup_lineage

__all__: list[str] = []

_log = structlog.get_logger("bettercompute.server.continuous")


class TargetMonitor:
    """Watches the target for one series. `report` takes changed fields of `ArchiveStatus` as keywords."""

    def __init__(self, series: str, *, dsn: str, report: Callable[..., None]) -> None:
        self.origin = Origin()
        self.has_rivals = False
        self._series = series
        self._server = series.partition("/")[0]
        self._dsn = dsn
        self._report = report
        self._head_reader = HeadReader()
        self._series_at_start: Sequence[Series] | None = None
        """The series that `begin` found in the target. None: it could not read them."""

    async def begin(self, target: Target, *, signer: str, recovery_key: str, now_ms: int) -> None:
        """Read the origin from the database, compare it with the target, and record the series in the database."""
        retrying_target = RetryingTarget(target, note=lambda problem: self._report(problem=problem))
        async with lineage.connected(self._dsn) as connection:
            with contextlib.suppress(BetterComputeError, OSError):  # a target that cannot be read still gets a backup
                self._series_at_start = await self._head_reader.read(retrying_target)
                own = [series for series in self._series_at_start if series.server == self._server]
                await lineage.backfill_after_upgrade(connection, retrying_target, own)
            db_lineage = await backup_lineage.read(connection)
            self.origin = Origin(
                installation=db_lineage.installation,
                signer=signer,
                recovery_key=recovery_key,
                began_ms=now_ms,
                contains=db_lineage.contains,
                abandons=db_lineage.abandons,
            )
            rivals = self._find_and_report_rivals(self._series_at_start or ())
            await lineage.put_database_on_hold_if_behind(self._dsn, db_lineage, rivals)
            # Add this series to those that the database contains, with log position 0 for now.
            await backup_lineage.record_contained_positions(connection, {self._series: 0})

    def was_missing_at_start(self, name: str) -> bool:
        """Return whether the target lacked this series at the beginning."""
        return self._series_at_start is not None and all(series.name != name for series in self._series_at_start)

    def head_to_follow(self, *, enabled_ms: int) -> Head:
        """Return the head of the newest earlier series with a log, so that this series can continue that log.

        The head is empty if there is no such series, or if its chunks need another signer or recovery key.
        """
        series_with_log = {series.name: series for series in self._series_at_start or () if series.end}
        contained = [series_with_log[name] for name in self.origin.contains if name in series_with_log]
        last = contained[-1] if contained else None
        if last is None or last.head is None or last.origin is None or last.server != self._server:
            return Head()
        if last.installation:  # empty in older formats
            fits = (last.origin.signer, last.origin.recovery_key) == (self.origin.signer, self.origin.recovery_key)
        else:  # older formats record no keys, but the keys are the same if `enable` has not run since
            fits = last.origin.began_ms >= enabled_ms
        return last.head if fits else Head()

    async def check_for_rivals(self, target: Target, *, is_thorough: bool = False) -> list[Series]:
        """Report whether another server has written to the target. Return the series that were found."""
        all_series = await self._head_reader.read(target, is_thorough=is_thorough)
        self._find_and_report_rivals(all_series)
        return all_series

    async def has_taken_over(self) -> bool:
        """Return whether `db continuous take-over` has abandoned more series since this one began.

        Only the origin of a new series can record that in the target.
        """
        if not self.has_rivals:
            return False
        async with lineage.connected(self._dsn) as connection:
            abandons = (await backup_lineage.read(connection)).abandons
        return not abandons.items() <= self.origin.abandons.items()

    async def record_fork(self, *, position: int) -> None:
        """Record that the database has the series only up to `position`: another process has continued it."""
        async with lineage.connected(self._dsn) as connection:
            await backup_lineage.record_contained_positions(connection, {self._series: position})

    def _own(self) -> Series:
        return Series(name=self._series, chunks=(), head=None, origin=self.origin)

    def _find_and_report_rivals(self, all_series: Sequence[Series]) -> list[Series]:
        own = self._own()
        rivals = lineage.find_conflicting_series(own, all_series)
        conflict = lineage.describe_conflict(own, rivals)
        if rivals and not self.has_rivals:
            _log.error("the continuous backup has forked: see `better-compute doctor`", error=conflict)
        self.has_rivals = bool(rivals)
        self._report(conflict=conflict, is_foreign=not all(may_share_installation(own, rival) for rival in rivals))
        return rivals
