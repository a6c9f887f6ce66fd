"""Write one series: the log every few seconds, the keys when they change, and a base backup each day.

A series is the continuous backup that one run of a server writes to the target (a folder or a bucket). The log is
PostgreSQL's write-ahead log, which waits in the local spool folder for its upload. The keys are the server's key files.
Each uploaded file is a chunk, and the series' head names the newest ones. The origin lists the earlier series
that the database contains or has abandoned. See `catalog`.

A mark is a log position with its time and keys; each upload goes up to a mark. A rival is another server's series in
the same target, which means that the backup has forked. An operator settles that with a take-over, which abandons the
rivals.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shutil
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar

import structlog

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous import catalog, lineage, packing, recorded_settings, retention, settings
from bettercompute.server.continuous.catalog import Chunk, ChunkKind, Head, Series
from bettercompute.server.continuous.heads import ConcurrentWriterError, HeadWriter, write_empty_last_head, write_origin
from bettercompute.server.continuous.histories import History
from bettercompute.server.continuous.marks import WalMark, WalMarkQueue
from bettercompute.server.continuous.reading import fetch, find_file_faults, read_catalog
from bettercompute.server.continuous.settings import Settings
from bettercompute.server.continuous.target import RESERVE_BYTES, open_target
from bettercompute.server.continuous.target_monitor import TargetMonitor
from bettercompute.server.continuous.unreadable import DamageDetectingTarget
from bettercompute.services.doctor.dates import DAY_MS
from bettercompute.services.doctor.finding import ArchiveStatus
from bettercompute.store import backup_lineage, embedded_log
from bettercompute.store.embedded_log import SEGMENT_BYTES, Receiver
from bettercompute.system import SystemClock

__all__: list[str] = []

BASE_EVERY_S: Final = 86_400
# If more of the log waits for the target, the series ends. The next one begins when the target is back.
SPOOL_BYTES_MAX: Final = 1 << 30
# A listing finds missing files. Only reading them finds one that was damaged after its upload.
_LIST_PAUSE_S_MAX: Final = 15 * 60
_READ_PAUSE_S_MAX: Final = 4 * 3600
# For the interval between checks, reading a part of a base backup counts as much as this many chunks of the log.
_PART_WEIGHT: Final = 10
# The server looks for other writers after this many uploads.
_UPLOADS_PER_RIVAL_CHECK: Final = 3
_KEY_HINT_LENGTH: Final = 8
_BASE_RETRY_S: Final = 15

T = TypeVar("T")

_log = structlog.get_logger("bettercompute.server.continuous")
_now_ms = SystemClock().now_ms


class SeriesWriter:
    """Writes one series. It retries while the target fails. Any other failure ends the series."""

    def __init__(
        self, config: ServerConfig, chosen: Settings, *, dsn: str, stopping: asyncio.Event, role_files: Sequence[str]
    ) -> None:
        self._config = config
        self._settings = chosen
        self._dsn = dsn
        self._stopping = stopping
        self._open(chosen)
        self._server = settings.server_name(config)
        self._signing_key = settings.signing_key(config)
        self._spool = settings.folder_of(config) / "spool"
        status = ArchiveStatus()
        with contextlib.suppress(BetterComputeError):  # it is only a report, so a damaged one is written again
            status = settings.read_status(config) or status
        self._status = replace(status, enabled_ms=chosen.enabled_ms, base_bytes=0, base_problem="", outdated="")
        # A random number of 13 digits, above the millisecond timestamps that named series in older formats.
        self._series = f"{self._server}/{2 * 10**12 + secrets.randbelow(7 * 10**12)}"
        self._head = HeadWriter(self._series)
        self._monitor = TargetMonitor(self._series, dsn=dsn, report=self.report)
        self._position = 0
        """The log position up to which the log is uploaded."""
        self._marked_ms = 0
        """The time of the last mark that the upload has reached."""
        self._marks = WalMarkQueue(config, series=self._series, dsn=dsn, role_files=role_files)
        self._keys_number = 0
        """The number of the last `KEYS` chunk, which each chunk of the log names."""
        self._base: Chunk | None = None
        """The newest complete base backup, which may be inherited."""
        self._inherited_chunks: tuple[Chunk, ...] = ()
        """The base backup of an earlier series, and then the last chunk of the log of each series since."""
        self._upload_lock = asyncio.Lock()
        self._failures: dict[object, str] = {}
        """The last error of each request that is being repeated. Log uploads may succeed while a base backup fails."""
        self.has_dropped_log = False

    def _open(self, chosen: Settings) -> None:
        self._target = open_target(
            chosen.target, region=chosen.region, login=chosen.login, mount_point=chosen.mount_point
        )
        # Only the monitor and the checks use this reader. Uploads must not wait for its retries, nor mistake another
        # writer's head for a damaged file.
        self._reader = DamageDetectingTarget(
            self._target, note=lambda message: _log.warning("a read of the backup fails", error=message)
        )

    def adopt(self, chosen: Settings) -> None:
        """Continue with other credentials or intervals, for the same target and recovery key."""
        self._settings = chosen
        self._open(chosen)
        self.report(enabled_ms=chosen.enabled_ms, saved_ms=0, problem="", upkeep_problem="", outdated="")

    async def run(self, *, may_follow: bool) -> None:
        """Write until `stopping` is set, and then the rest of the log. After a take-over it returns earlier.

        With `may_follow`, the series continues the previous series' log if it can, and inherits its base backup.
        """
        await self._retry_forever(lambda: self._target.names(catalog.HEADS))  # waits until the target answers
        signer = settings.signer(self._config)
        key_hint = self._settings.recovery_key[-_KEY_HINT_LENGTH:]
        await self._monitor.begin(self._reader, signer=signer, recovery_key=key_hint, now_ms=_now_ms())
        if self._status.saved_series and self._monitor.was_missing_at_start(self._status.saved_series):
            self.report(fault=f"the target has lost {self._status.saved_series}, or is not mounted", fault_ms=_now_ms())
        self.report(series=self._series)
        await self._retry_forever(lambda: self._head.write(self._target, Head()))
        await self._retry_forever(lambda: write_origin(self._target, self._series, self._monitor.origin))
        with contextlib.suppress(BetterComputeError, OSError):  # the checks report it
            await self._record_or_check_settings()
        previous_head = self._monitor.head_to_follow(enabled_ms=self._settings.enabled_ms) if may_follow else Head()
        try:
            await self._write(previous_head)
        except* ConcurrentWriterError:
            # From the last head that we wrote, the series belongs to the other copy, and this database lacks the rest.
            await self._monitor.record_fork(position=self._head.confirmed.end)
            raise Unavailable(f"another copy of this server has continued {self._series}") from None

    async def _write(self, previous_head: Head) -> None:
        """Upload the log at each interval, and once more after a stop or a take-over.

        `previous_head` is the head of the series whose log this one tries to continue. Base backups and checks run as
        tasks.
        """
        receiving = embedded_log.receiving(
            self._dsn, self._spool, since=previous_head.end, fingerprint=previous_head.fingerprint
        )
        async with receiving as receiver, asyncio.TaskGroup() as group:
            if receiver.is_resumed:
                base, tail = previous_head.newest
                # A previous series without a base backup of its own passes on all that it has inherited.
                self._inherited_chunks = (base, tail) if base.series == tail.series else (*previous_head.follows, tail)
                self._base, self._position, self._marked_ms = base, tail.end, tail.at_ms
            else:
                self._position = await receiver.mark(self._series)
            taken_over = group.create_task(self._watch_for_rivals())
            stopped = group.create_task(self._stopping.wait())
            jobs = (self._guard_disk(), self._keep_restorable(receiver), self._mark_while_waiting(receiver))
            tasks = [group.create_task(job) for job in jobs]
            done: set[Any] = set()
            while not done:
                done, _ = await asyncio.wait(
                    [taken_over, stopped], timeout=self._settings.interval_s, return_when=asyncio.FIRST_COMPLETED
                )
                await self._upload_log(receiver)
            for task in (*tasks, taken_over, stopped):
                task.cancel()

    async def _record_or_check_settings(self) -> bool:
        """Return whether the settings match the target's record, and report it if not. Write a missing record.

        An old disk image brings back old settings. The backup continues anyway, because a clone of this server may be
        what changed the record.
        """
        chosen = self._settings
        recorded = await recorded_settings.read(self._reader, self._server)
        if chosen is not self._settings:  # `enable` has run meanwhile
            return False
        if recorded is None:
            await recorded_settings.write(self._target, self._server, chosen)
        self.report(outdated=recorded.describe_unsafe_change(chosen) if recorded else "")
        return not self._status.outdated

    async def _watch_for_rivals(self) -> None:
        """Return after a take-over."""
        while True:
            for _ in range(_UPLOADS_PER_RIVAL_CHECK * self._settings.interval_s):
                await asyncio.sleep(1)
                if await self._monitor.has_taken_over():
                    return
            with contextlib.suppress(BetterComputeError, OSError):  # the uploads and the checks report it
                self._head.check_listing(await self._monitor.check_for_rivals(self._reader))

    def report(self, **changes: Any) -> None:
        """Change the status. If the disk is full it stays as it was, and `doctor` reports its age."""
        before, self._status = self._status, replace(self._status, **changes)
        if self._status.problem and self._status.problem != before.problem:
            _log.warning("the continuous backup fails", error=self._status.problem)
        with contextlib.suppress(OSError):
            if self._status != before:
                settings.write_status(self._config, self._status)

    async def _mark(self, receiver: Receiver) -> None:
        config_path = Path(self._settings.config_path) if self._settings.config_path else None
        await self._marks.add(receiver, config_path=config_path, now_ms=_now_ms())
        self.report(unreadable=", ".join(map(str, self._marks.unreadable)), lost_keys=", ".join(self._marks.lost))

    async def _mark_while_waiting(self, receiver: Receiver) -> None:
        """Add marks while an upload hangs, so that a restore to a time within the outage gets that time's keys."""
        while True:
            await asyncio.sleep(self._settings.interval_s)
            if self._upload_lock.locked():
                await self._mark(receiver)

    async def _upload_log(self, receiver: Receiver) -> None:
        """Save all that is committed by now."""
        async with self._upload_lock:
            base = self._base  # read before the mark: a head may name only a base backup whose end its log has reached
            await self._mark(receiver)
            *_, last_chunk = [await self._save_log(receiver, mark) for mark in self._marks.take()]
            if base is not None:
                head = Head(
                    newest=(base, last_chunk),
                    follows=self._inherited_chunks,
                    fingerprint=await receiver.fingerprint(last_chunk.end),
                )
                await self._retry_forever(lambda: self._head.write(self._target, head))
                problem = next(iter(self._failures.values()), "")
                self.report(saved_ms=last_chunk.at_ms, saved_series=self._series, problem=problem)

    async def _save_log(self, receiver: Receiver, mark: WalMark) -> Chunk:
        """Return the last chunk up to the mark. There is one, because the mark is itself in the log."""
        if mark.keys is not None:
            self._keys_number += 1
            await self._put(ChunkKind.KEYS, mark.keys, number=self._keys_number, at_ms=mark.at_ms)
        await receiver.wait_until_received(mark.end)
        while True:
            data = receiver.read(self._position, mark.end)
            start, stop = self._position, self._position + len(data)
            at_ms = mark.at_ms if stop == mark.end else self._marked_ms
            # A chunk that stops short of the mark ends at a WAL segment boundary, and repeats the previous mark's time.
            # A copy of this server would write a chunk with the same end, and a restore could mix up the two. So first
            # check that no other process has written this series' head.
            if stop != mark.end:
                await self._retry_forever(lambda: self._head.check(self._target))
            chunk = await self._put(ChunkKind.LOG, data, start=start, end=stop, number=self._keys_number, at_ms=at_ms)
            self._position, self._marked_ms = stop, at_ms
            receiver.discard(before=stop)
            if stop == mark.end:
                return chunk

    async def _keep_restorable(self, receiver: Receiver) -> None:
        """Make a base backup each day, and whenever the newest one or its log has a fault.

        In between, check the backup repeatedly. A quick check only lists the files. A full one (`reads_contents`) also
        reads them, and deletes what has expired.
        """
        awaits_full_check = False  # a listing alone cannot show that reading and deleting work again
        while True:
            await self._save_base(receiver)
            base_due_s = time.monotonic() + BASE_EVERY_S
            is_intact, weighted_chunks = True, 0
            last_read_s = time.monotonic()
            while is_intact and time.monotonic() < base_due_s:
                # A check costs requests and traffic for each chunk, so a larger backup is checked less often.
                pause_s = min(_READ_PAUSE_S_MAX, self._settings.interval_s * (3 + weighted_chunks / 10))
                read_due_s = last_read_s + pause_s
                await self._await_check(min(time.monotonic() + _LIST_PAUSE_S_MAX, read_due_s, base_due_s))
                reads_contents = self._status.is_broken or time.monotonic() >= read_due_s
                try:
                    is_intact, weighted_chunks = await self._check_and_prune(reads_contents=reads_contents)
                except (BetterComputeError, OSError) as error:
                    self.report(upkeep_problem=str(error))
                    # `weighted_chunks` sets the next pause. If uploads fail too, this is an outage: check again soon,
                    # so that the warning clears with it. Otherwise back off.
                    weighted_chunks = 0 if self._status.problem else 2 * weighted_chunks + 1
                    if reads_contents:
                        awaits_full_check = True
                else:
                    if reads_contents:
                        awaits_full_check = False
                    if not awaits_full_check:
                        self.report(upkeep_problem="")
                if reads_contents:
                    last_read_s = time.monotonic()

    async def _await_check(self, due_s: float) -> None:
        """Wait until the next check is due, or `db continuous status` has found a fault."""
        while time.monotonic() < due_s:
            await asyncio.sleep(1)
            if fault := settings.pop_fault(self._config):
                self.report(fault=fault, fault_ms=_now_ms(), is_broken=True)
                return

    async def _save_base(self, receiver: Receiver) -> None:
        """Retry a base backup until it succeeds.

        Log uploads continue meanwhile. If a damaged page makes it fail, the last base backup plus the log can still
        restore.
        """
        pause_s = _BASE_RETRY_S
        while (base := await self._upload_base(receiver)) is None:
            await asyncio.sleep(pause_s)
            pause_s = min(4 * pause_s, _READ_PAUSE_S_MAX)
        self._base = base
        self._marks.include_keys_in_next_mark()  # in case the damaged chunk was the one with the keys
        await self._upload_log(receiver)
        self.report(is_broken=False, base_bytes=0, base_problem="")

    async def _upload_base(self, receiver: Receiver) -> Chunk | None:
        """Upload a base backup, and return the chunk that marks it as complete. None: it has failed."""
        start = await receiver.mark(self._series)
        parts: list[Chunk] = []
        size_bytes = 0
        try:
            async with contextlib.aclosing(embedded_log.base_backup(self._dsn)) as contents:
                async for data in contents:
                    parts.append(await self._put(ChunkKind.PART, data, start=start, number=len(parts), at_ms=_now_ms()))
                    size_bytes += len(data)
                    self.report(base_bytes=size_bytes)
        except Unavailable as error:
            _log.error("the base backup has failed", error=str(error))
            self.report(base_bytes=0, base_problem=str(error))
            with contextlib.suppress(BetterComputeError, OSError):  # parts that cannot be deleted now expire later
                for part in parts:
                    await self._target.delete(part.name)
            return None
        end = await receiver.mark(self._series)
        return await self._put(ChunkKind.BASE, b"", start=start, end=end, number=len(parts), at_ms=_now_ms())

    async def _check_and_prune(self, *, reads_contents: bool) -> tuple[bool, int]:
        """Check the files that a restore needs: list them, or with `reads_contents` also read them and prune.

        Return whether the backup is intact, and its size as a weighted count of chunks (see `_PART_WEIGHT`).
        """
        base = self._base
        own = await read_catalog(self._reader, server=self._server)
        series = next((series for series in own if series.name == self._series), None)
        if base is None or series is None or base not in series.bases:
            faults = [f"the files of {self._series} are missing"]
        else:
            plan = series.plan(base)
            faults = [gap.sentence for gap in plan.gaps()]
            async with contextlib.aclosing(fetch(self._reader, plan.chunks if reads_contents else ())) as fetched:
                async for fetched_chunk, _, state in fetched:
                    if state:  # missing or damaged; stop, as each further bad chunk could take a minute
                        faults.append(f"{fetched_chunk.name} is {state}")
                        break
        if faults or series is None:
            _log.error("the continuous backup is damaged: making a new base backup", faults=faults[:10])
            self.report(fault=faults[0], fault_ms=_now_ms(), is_broken=True)
            return False, 0
        origin = self._monitor.origin
        if series.origin != origin:  # the origin's file is missing or damaged
            await write_origin(self._target, self._series, origin)
        history = History.of(replace(series, origin=origin), own)
        self.report(is_broken=False, latest_file_ms=max(chunk.at_ms for chunk in history.log))
        await self._monitor.check_for_rivals(self._reader, is_thorough=True)
        # Do not prune during a fork, because this database may be the wrong one. Nor while keys are lost, because only
        # the older files have them.
        has_pruned = False
        if reads_contents:
            has_latest_settings = await self._record_or_check_settings()
            if has_latest_settings and not (self._monitor.has_rivals or self._marks.lost):
                has_pruned = await self._prune(history, own)
        if not has_pruned:  # otherwise `history` lists files that were just deleted
            history_faults = await find_file_faults(self._reader, history.series, reads_all=False)
            if history_faults:
                self.report(fault=history_faults[-1], fault_ms=_now_ms())
        weighted_chunks = sum(len(saved.chunks) + _PART_WEIGHT * len(saved.of(ChunkKind.PART)) for saved in own)
        return True, weighted_chunks

    async def _prune(self, history: History, own: Sequence[Series]) -> bool:
        """Delete what has expired. Return whether anything was deleted."""
        now_ms, days = _now_ms(), self._settings.keep_days
        oldest_needed_base = retention.find_oldest_needed_base(
            history, before_ms=now_ms - days * DAY_MS, now_ms=now_ms, spare=days
        )
        if retention.has_abandoned_without_head(own, history, oldest_needed_base):
            return False
        known = {*self._monitor.origin.contains, *self._monitor.origin.abandons}
        ended = retention.expired_series(own, history, oldest_needed_base, known=known)
        # Empty the heads first. Otherwise an interruption would leave heads that name deleted files.
        ended = [await write_empty_last_head(self._target, series) for series in ended]
        for name in retention.list_files_in_deletion_order(ended):
            await self._target.delete(name)
        for series in ended:
            async with lineage.connected(self._dsn) as connection:
                await backup_lineage.forget(connection, series.name)
        expired_files = retention.list_expired_chunks(own, history, oldest_needed_base)
        for name in expired_files:
            await self._target.delete(name)
        return bool(ended or expired_files)

    async def _guard_disk(self) -> None:
        """End the series if too much log waits in the spool folder."""
        while True:
            await asyncio.sleep(1)
            full_segments = len(list(self._spool.iterdir())) - 1  # one file is the segment that is being received
            waiting_bytes = SEGMENT_BYTES * full_segments
            is_disk_low = shutil.disk_usage(self._spool).free < RESERVE_BYTES
            if waiting_bytes > (4 * SEGMENT_BYTES if is_disk_low else SPOOL_BYTES_MAX):
                self.has_dropped_log = True
                raise Unavailable(f"{waiting_bytes >> 20} MiB of the log waited for the target, and were dropped")

    async def _put(
        self, kind: ChunkKind, data: bytes, *, start: int = 0, end: int = 0, number: int, at_ms: int
    ) -> Chunk:
        chunk = Chunk(
            series=self._series,
            kind=kind,
            start=start,
            end=end,
            number=number,
            at_ms=at_ms,
            digest="",
            is_encrypted=bool(self._settings.recovery_key),
        )
        stored = packing.pack(chunk, data, key=self._signing_key, recovery_key=self._settings.recovery_key)
        chunk = replace(chunk, digest=catalog.digest_of(stored))
        await self._retry_forever(lambda: self._upload(chunk.name, stored))
        return chunk

    async def _upload(self, name: str, stored: bytes) -> None:
        await self._target.write(name, stored)
        try:
            found = await self._target.read(name, bytes_max=len(stored) + 1)
        except (BetterComputeError, OSError) as error:  # an unchecked backup is better than none
            self.report(upkeep_problem=str(error))
        else:
            if found != stored:
                raise Unavailable(f"the target does not return {name} as it was written")

    async def _retry_forever(self, request: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request to the target until it succeeds."""
        with contextlib.suppress(BetterComputeError, OSError):  # one failure is not reported, so it raises no alert
            return await request()
        try:
            while True:
                try:
                    return await request()
                except (BetterComputeError, OSError) as error:
                    self._failures[request] = str(error)
                    self.report(problem=str(error))
                await asyncio.sleep(self._settings.interval_s)
        finally:
            self._failures.pop(request, None)
