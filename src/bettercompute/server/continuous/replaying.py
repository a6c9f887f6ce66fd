"""Download what a restore needs, and replay it in a scratch folder.

The *target* is the folder or bucket that holds the backup. A *chunk* is one uploaded file. A *plan* lists the chunks
for one way to restore: a base backup, the write-ahead log after it, and the key files. A *series* is the log of one run
of the server, and a *history* is the chain of series that one database has gone through. The target is only read.

A chunk of the kind `PART` is a slice of a base backup. A *head* is a series' JSON file in `heads/`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server import key_validation
from bettercompute.server.continuous import catalog, key_files, lineage, packing
from bettercompute.server.continuous.catalog import Chunk, ChunkKind, Fault, RestorePlan, Series, time_text
from bettercompute.server.continuous.key_files import KeyFiles
from bettercompute.server.continuous.progress import Progress
from bettercompute.server.continuous.reading import drop_log_added_during_listing, fetch, read_catalog
from bettercompute.server.continuous.restore_selection import RestoreOptions, RestoreSelection
from bettercompute.server.continuous.target import FILE_BYTES_MAX, Source, Target
from bettercompute.server.key_validation import Files, KeyRequirements
from bettercompute.store import embedded_replay
from bettercompute.store.embedded_replay import ReplayTarget

__all__: list[str] = []

KEYS: Final = "keys.backup"


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """The inputs of a restore or a verification."""

    target: Target
    options: RestoreOptions
    """The operator's options, such as the time to restore to."""
    identities: Sequence[Any]
    """The age private keys that decrypt the chunks."""
    note: Callable[[str], None]
    """Prints progress or a warning for the operator."""


class _Cache:
    """A `Source` that caches chunks in a folder, so that a second attempt need not download them again."""

    def __init__(self, target: Source, folder: Path) -> None:
        self._target = target
        self._folder = folder

    async def read(self, file: str, *, bytes_max: int) -> bytes | None:
        path = self._folder / cached_file_name(file)
        chunk = Chunk.named(file)
        with contextlib.suppress(FileNotFoundError):
            if chunk and catalog.digest_of(stored := path.read_bytes()) == chunk.digest:
                return stored
        if (downloaded := await self._target.read(file, bytes_max=bytes_max)) is not None:
            path.write_bytes(downloaded)
        return downloaded


def cached_file_name(file: str) -> str:
    """Return the name under which a download is kept."""
    return file.replace("/", "-")


def catalog_of(target: Target) -> list[Series]:
    """Return the target's series. Refuse if the backup is in a subfolder of the target."""
    all_series = asyncio.run(read_catalog(target))
    if not all_series:
        folders = _subfolders_with_heads(asyncio.run(target.names("")))
        if folders:
            raise refuse(Reason.CONFLICT, f"the backup is in a folder below the target: add /{' or /'.join(folders)}")
    return asyncio.run(drop_log_added_during_listing(target, all_series))


def _subfolders_with_heads(paths: Sequence[str]) -> list[str]:
    """Return the subfolders that hold a backup, such as `a/b` for the path `a/b/heads/SERVER-SERIES.json`."""
    folders = set()
    for path in paths:
        head = catalog.HEAD_NAME.search(path)
        if head and head.start() > 0:
            folders.add(path[: head.start() - 1])
    return sorted(folders)


def download(job: Job, choice: RestoreSelection, scratch: Path, *, cache_folder: Path | None = None) -> RestorePlan:
    """Unpack the first intact plan into `scratch`, and return it. The downloads are cached in `cache_folder`."""
    faults: list[Fault] = []
    for plan in choice.plans:
        gaps = plan.gaps()  # the chunks that the listing already shows to be missing
        fault = gaps[0] if gaps else asyncio.run(_download(job, plan, scratch, cache_folder))
        if fault is None:
            older = [f"{skipped.sentence}: an older base backup is used, and nothing is lost" for skipped in faults]
            for warning in (*older, *choice.warnings):
                job.note(f"warning: {warning}")
            return plan
        faults.append(fault)
        if fault.intact_until_ms:  # the fault is after the base backup, so an older base backup would not help
            break
    raise _incomplete_backup_error(choice, faults)


def prepare_matching_keys(job: Job, choice: RestoreSelection, plan: RestorePlan, scratch: Path, *, dsn: str) -> str:
    """Give `scratch` the keys that the replayed database needs. Return a sentence about any that the backup lacks."""
    keys = KeyFiles.read(scratch / KEYS)
    [planned_keys] = plan.keys
    # `keys.lost` names the key files that the server had found missing or damaged.
    needs = asyncio.run(_needs_of(dsn, files=keys.lost))
    # Start from one snapshot of the key folder. Each faulty file in it is taken from the first fallback that fixes it.
    chosen = keys.folder
    fallbacks = _earlier_key_snapshots(job, choice, plan, scratch)
    if job.options.until_ms is not None and job.options.until_ms < planned_keys.at_ms:
        # The plan's keys were saved after the restore time, so the previous snapshot of the key folder may fit better.
        previous = next(fallbacks, None)
        if previous:
            chosen = key_files.choose_best_snapshot(previous, keys.folder, needs)
            # The snapshot that was not chosen may still fix a file, so both become fallbacks, ahead of the older ones.
            fallbacks = itertools.chain([previous, keys.folder], fallbacks)
    faulty = key_validation.find_faulty_files(chosen, needs)
    files = key_files.replace_faulty_files(chosen, fallbacks, needs)
    still_faulty = key_validation.find_faulty_files(files, needs)
    fixed = faulty - still_faulty
    added = files.keys() - chosen.keys()
    if recovered := ", ".join(sorted(fixed | added)):
        job.note(f"warning: the server had lost {recovered}, and an earlier copy is used")
    (scratch / KEYS).write_bytes(keys.with_folder(files).packed(now_ms=planned_keys.at_ms))
    names = ", ".join(sorted(still_faulty))
    if not names:
        return ""
    return f"the server had lost {names}, and this backup has no copy: take one from a dump"


async def _needs_of(dsn: str, *, files: Sequence[str]) -> KeyRequirements:
    async with lineage.connected(dsn) as connection:
        return await KeyRequirements.of(connection, files=files)


def _earlier_key_snapshots(job: Job, choice: RestoreSelection, plan: RestorePlan, scratch: Path) -> Iterator[Files]:
    """Yield the history's snapshots of the key folder that precede the plan's snapshot, the latest first."""
    [planned_keys] = plan.keys
    history = choice.history
    last_chunk = plan.log[-1]
    # A series without log of its own ends on an inherited chunk, which the history lacks if the series that wrote it is
    # gone. Then no snapshot is known to precede the plan's, and the caller reports faulty files instead of fixing them.
    if last_chunk not in history.log:
        return
    earlier_log = history.log[: history.log.index(last_chunk)]
    # In a `LOG` or `KEYS` chunk, (series, number) identifies a version of the key files.
    with_other_keys = (chunk for chunk in earlier_log if not chunk.shares_keys(planned_keys))
    used_versions = dict.fromkeys((chunk.series, chunk.number) for chunk in with_other_keys)
    chunk_by_version = {
        (chunk.series, chunk.number): chunk for series in history.series for chunk in series.of(ChunkKind.KEYS)
    }
    for version in reversed(used_versions):
        if version in chunk_by_version and (found := _saved_keys(job, chunk_by_version[version], scratch)):
            yield found.folder


def _saved_keys(job: Job, chunk: Chunk, scratch: Path) -> KeyFiles | None:
    """Return the key files in a chunk. None: the chunk is damaged, or has another signer or recovery key.

    This overwrites `scratch / KEYS`, which `prepare_matching_keys` writes again at its end.
    """
    stored = asyncio.run(job.target.read(chunk.name, bytes_max=FILE_BYTES_MAX))
    with contextlib.suppress(Refused):
        if stored and catalog.digest_of(stored) == chunk.digest:
            data = packing.unpack(chunk, stored, identities=job.identities, signer=job.options.signer)
            (scratch / KEYS).write_bytes(data)
            return KeyFiles.read(scratch / KEYS)
    return None


def _incomplete_backup_error(choice: RestoreSelection, faults: Sequence[Fault]) -> BetterComputeError:
    """Return the refusal, with the latest time that can still be restored from this series or an earlier one."""
    intact_ms = max(fault.intact_until_ms for fault in faults) or _end_of_earlier_series_ms(choice)
    return refuse(
        Reason.CONFLICT,
        f"{faults[0].sentence}, so nothing was restored: put it back, or {_suggest_alternative(intact_ms)}",
    )


def _end_of_earlier_series_ms(choice: RestoreSelection) -> int:
    """Return the latest end of an earlier series that needs none of the plans' base backups. 0: there is none."""
    history = choice.history
    earlier = history.series[: history.series.index(choice.series)]
    # `history.own` leaves out the chunks that a series has inherited, or that are not part of this history.
    logs = [history.own(series, series.log) for series in earlier if series.bases]
    ends_ms = [log[-1].at_ms - 1 for log in logs if log]  # a chunk covers only the commits before its `at_ms`
    # Every plan has failed. The last plan has the oldest base backup, which may be inherited from an earlier series.
    # A restore to a later time of that series would start from the same base backup.
    oldest_failed_base_ms = choice.plans[-1].base.at_ms
    return max((end_ms for end_ms in ends_ms if end_ms < oldest_failed_base_ms), default=0)


def _suggest_alternative(intact_ms: int) -> str:
    return f"give --until {time_text(intact_ms)} and lose what came later" if intact_ms else "restore a dump"


async def _download(job: Job, plan: RestorePlan, scratch: Path, cache_folder: Path | None) -> Fault | None:
    """Unpack a plan's chunks into `scratch`. Return the first fault, or None if all are intact."""
    source = _Cache(job.target, cache_folder) if cache_folder else job.target
    chunks = plan.chunks
    progress = Progress(job.note)
    count = size_bytes = 0
    with (scratch / embedded_replay.BASE).open("wb") as base:
        async with contextlib.aclosing(fetch(source, chunks)) as fetched:
            async for chunk, stored, fault_state in fetched:
                if fault_state:
                    return plan.fault(chunk, fault_state)
                data = packing.unpack(chunk, stored, identities=job.identities, signer=job.options.signer)
                if chunk.kind is ChunkKind.LOG:
                    embedded_replay.add_log(scratch, data, start=chunk.start)
                elif chunk.kind is ChunkKind.PART:
                    base.write(data)
                else:
                    (scratch / KEYS).write_bytes(data)
                count += 1
                size_bytes += len(stored)
                progress.say(f"downloaded {count:,} of {len(chunks):,} files, {size_bytes / 1e6:,.0f} MB")
    return None


def replay(job: Job, plan: RestorePlan, scratch: Path) -> tuple[int, int]:
    """Build a PostgreSQL cluster from the downloads. Return the log position that it has reached, and its time."""
    end = plan.log[-1].end
    until = None
    # No commit before the log position `stops_after` is later than the requested time.
    if plan.stops_after is not None and job.options.until_ms is not None:
        until = ReplayTarget(position=plan.stops_after, time_ms=job.options.until_ms)
    job.note(f"replaying the log since the base backup of {time_text(plan.base.at_ms)}")
    replayed = embedded_replay.replay(scratch, end=end, until=until)
    if replayed.is_cut:
        problem = f"the log is damaged at {replayed.position:016X}, before its end at {end:016X}"
        raise refuse(
            Reason.CONFLICT,
            f"{problem}, so nothing was restored: {_suggest_alternative(plan.time_before(replayed.position))}",
        )
    # Cap the time so that --until accepts it: a chunk covers only the commits before its `at_ms`.
    return replayed.position, min(replayed.commit_ms or plan.base.at_ms, plan.log[-1].at_ms - 1)
