"""Restore the keys and the database from a continuous backup, or prove that this would work.

Everything is downloaded, checked and replayed in a scratch folder, so a failure leaves an existing installation intact.

The *target* is the folder or bucket that holds the backup. A *history* is the chain of log uploads of one database. A
target has several if, for example, an old image of the server was booted. *Recovery holds* pause work that the lost
changes may affect.

Each run of a server writes one *series* of uploaded files, which are called *chunks*. A history is named after its last
series, the `tip`. A chunk of the log has only the commits before its `at_ms`, hence `at_ms - 1`. `choice.plans` are the
ways to restore a series, the shortest first. `job.options` has the operator's options.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.errors import Refused
from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server import backup, backup_file
from bettercompute.server.backup import RestoreResult
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous import lineage, recorded_settings, replaying, settings
from bettercompute.server.continuous.catalog import Series, time_text
from bettercompute.server.continuous.enabling import require_embedded
from bettercompute.server.continuous.histories import has_data, histories_of
from bettercompute.server.continuous.reading import find_file_faults
from bettercompute.server.continuous.recorded_settings import RecordedSettings
from bettercompute.server.continuous.replaying import Job
from bettercompute.server.continuous.restore_selection import RestoreSelection, select_restore
from bettercompute.services.doctor.finding import ArchiveStatus
from bettercompute.store import dumps, embedded, embedded_keeper, lost_tail, migrations, recovery
from bettercompute.store.database import DedicatedConnection

__all__: list[str] = []

SAVED_CONFIGURATION: Final = "config.restored.toml"


@dataclass(frozen=True, slots=True, kw_only=True)
class VerificationResult:
    """The result of a verification."""

    history: str
    files: int
    faults: list[str]
    replayed_to: str | None
    """The time of the last commit. None: the recovery key is needed for that."""


def restore(config: ServerConfig, job: Job, *, failed_ms: int | None, replace: bool, now_ms: int) -> RestoreResult:
    """Restore the state that the job requests. Call it in the main thread, outside an event loop.

    `failed_ms` is the time at which the old server failed, if the operator has given it with --failed-at.
    """
    require_embedded(config)
    backup.check_embedded_stopped(config)
    data_dir = config.state_path.absolute() / "postgres"
    if embedded.exists(data_dir) and not replace:
        raise backup.would_replace("the database holds an installation")
    all_series = replaying.catalog_of(job.target)
    choice = select_restore(all_series, job.options)
    lost_until_ms = None
    if failed_ms is not None:
        _check_failure_time(choice, failed_ms=failed_ms, now_ms=now_ms)
        lost_until_ms = _end_of_lost_changes(job, choice, all_series, failed_ms, now_ms)
    recorded = asyncio.run(recorded_settings.read_and_warn(job.target, choice.history.tip.server, note=job.note))
    durable_files.make_folders(LocalFiles(), data_dir)
    # Keep the previous database, because it may have changes that never reached the target.
    previous = data_dir / f"cluster.replaced-{now_ms}"
    with (
        embedded.replacing(data_dir, keep_as=previous) as scratch,
        _downloads(data_dir / "downloads", choice, job) as cache_folder,
    ):
        plan = replaying.download(job, choice, scratch, cache_folder=cache_folder)
        with backup_file.open_backup(scratch / replaying.KEYS) as saved:
            _check_not_within_upgrade(saved, choice, until_ms=job.options.until_ms)
            # Refuse an unusable backup before the replay. `replace=True` leaves the comparison with the local keys to
            # the second call below, because `prepare_matching_keys` may choose other keys.
            backup.checked_keys(config, saved, source="the backup", replace=True)
        position, last_commit_ms = replaying.replay(job, plan, scratch)
        with embedded_keeper.running(scratch) as dsn:  # this start upgrades an older major version
            # A restore to the end loses only the changes since the last upload. A restore to a time is treated like
            # that of a dump.
            if job.options.until_ms is None:
                waiting = asyncio.run(_hold_lost_tail(dsn, lost_until_ms))
            else:
                waiting = asyncio.run(backup.mark_restored(dsn))
            asyncio.run(
                lineage.record_restore(dsn, choice.history, choice.series, position=position, all_series=all_series)
            )
            if missing_keys := replaying.prepare_matching_keys(job, choice, plan, scratch, dsn=dsn):
                job.note(f"warning: {missing_keys}")
        with backup_file.open_backup(scratch / replaying.KEYS) as saved:
            keys = backup.checked_keys(config, saved, source="the backup", replace=replace)
            _drop_outdated_settings(config, recorded, note=job.note)
            replaced_keys = backup.install_keys(config, saved, backup.stage_keys(config.pki_path, keys), now_ms=now_ms)
            if backup_file.CONFIGURATION in saved.names():
                path = config.state_path / SAVED_CONFIGURATION
                durable_files.replace_file(LocalFiles(), path, saved.read(backup_file.CONFIGURATION))
    settings.write_status(config, ArchiveStatus(is_off_since_restore=True))
    return RestoreResult(
        made_at=time_text(last_commit_ms),
        release=saved.manifest["release"],
        database=f"the embedded database in {data_dir}",
        keys=tuple(sorted(keys)),
        replaced_keys=replaced_keys,
        waiting=waiting,
        history=choice.history.tip.name,
        replaced_database=previous if previous.exists() else None,
    )


def _check_failure_time(choice: RestoreSelection, *, failed_ms: int, now_ms: int) -> None:
    last_upload_ms = choice.plans[0].log[-1].at_ms - 1
    if not last_upload_ms <= failed_ms <= now_ms:
        fix = f"give a time between the server's last upload, {time_text(last_upload_ms)}, and now"
        raise refuse(Reason.BAD_REQUEST, f"--failed-at {time_text(failed_ms)} cannot be right: {fix}")


def _drop_outdated_settings(config: ServerConfig, recorded: RecordedSettings, *, note: Callable[[str], None]) -> None:
    """Turn the continuous backup off if the local settings conflict with the settings recorded in the target.

    The local disk may be older than the restored history, and its settings outdated.
    """
    with contextlib.suppress(Refused):  # with damaged settings, `serve` writes nowhere
        if (chosen := settings.read(config)) and (objection := recorded.describe_unsafe_change(chosen)):
            settings.remove(config)
            note(f"warning: {objection}, so the continuous backup is turned off")
    settings.extend_keep_days(config, recorded.keep_days)


def _check_not_within_upgrade(saved: backup_file.Backup, choice: RestoreSelection, *, until_ms: int | None) -> None:
    """Refuse a restore time that needs a newer release.

    A time within the downtime of an upgrade is restored from the first upload of the newer release.
    """
    if until_ms is None or saved.manifest["schema"] <= migrations.read()[-1].version:
        return
    if earlier_ms := [chunk.at_ms - 1 for chunk in choice.history.log if chunk.at_ms <= until_ms]:
        problem = f"that time needs an upload of better-compute {saved.manifest['release']}, whose schema is newer"
        fix = f"install that version, or if the upgrade came after it, give --until {time_text(max(earlier_ms))}"
        raise refuse(Reason.CONFLICT, f"{problem} than that of this release: {fix}")


def _end_of_lost_changes(
    job: Job, choice: RestoreSelection, all_series: Sequence[Series], failed_ms: int, now_ms: int
) -> int:
    """Return until when changes count as lost: `failed_ms`, unless another history has a later upload."""
    other_ms = min(_last_upload_of_other_histories(choice, all_series), now_ms)
    if other_ms <= failed_ms:
        return failed_ms
    job.note(f"warning: another history went on until {time_text(other_ms)}, so changes until then count as lost")
    return other_ms


def _last_upload_of_other_histories(choice: RestoreSelection, all_series: Sequence[Series]) -> int:
    """Return the time of the last upload of any other history that is not abandoned.

    An old disk image that was booted after the failure may have taken orders, or revoked something.
    """
    others = (
        other
        for other in histories_of(all_series)
        if other.tip.name != choice.history.tip.name and not other.is_abandoned
    )
    return max((chunk.at_ms for history in others for chunk in history.log[-1:]), default=0)


@contextlib.contextmanager
def _downloads(folder: Path, choice: RestoreSelection, job: Job) -> Iterator[Path]:
    """Yield a download folder that survives a failure. Files of an earlier attempt stay only if they are usable."""
    folder.mkdir(mode=0o700, exist_ok=True)
    wanted = {replaying.cached_file_name(chunk.name) for chunk in choice.series.chunks}
    for path in folder.iterdir():
        if path.name not in wanted:
            path.unlink()
    try:
        yield folder
    except BaseException:
        if any(folder.iterdir()):
            job.note(f"the downloaded files stay in {folder} for the next try")
        raise
    shutil.rmtree(folder)


async def _hold_lost_tail(dsn: str, failed_ms: int | None) -> Mapping[str, int]:
    """Set the recovery holds for the changes lost since the last upload. Return the waiting work, by kind."""
    await migrations.migrate(dsn)
    connection = await DedicatedConnection.open(dsn, application_name=dumps.APPLICATION)
    try:
        await lost_tail.detect_and_set_holds(connection, recovered=True, failed_ms=failed_ms)
        return Counter(work.kind for work in await recovery.waiting_work(connection, at_most=None))
    finally:
        await connection.close()


def verify(job: Job) -> VerificationResult:
    """Check the files of all histories or of the named one, and replay what a restore would use.

    Call it in the main thread, outside an event loop.
    """
    all_series = replaying.catalog_of(job.target)
    choice = select_restore(all_series, job.options)
    replayed_to = None
    # This call is made only for its warning.
    asyncio.run(recorded_settings.read_and_warn(job.target, choice.history.tip.server, note=job.note))
    checked_series = (
        choice.history.series if job.options.history else [candidate for candidate in all_series if has_data(candidate)]
    )
    faults = asyncio.run(find_file_faults(job.target, checked_series, reads_all=True, note=job.note))
    can_read_chunks = job.identities or not choice.plans[0].base.is_encrypted  # an identity is a private recovery key
    if can_read_chunks:
        with tempfile.TemporaryDirectory(prefix="better-compute-verify-") as folder:
            try:
                plan = replaying.download(job, choice, Path(folder))
                _, last_commit_ms = replaying.replay(job, plan, Path(folder))
                replayed_to = time_text(last_commit_ms)
                with embedded_keeper.running(Path(folder)) as dsn:
                    missing_keys = replaying.prepare_matching_keys(job, choice, plan, Path(folder), dsn=dsn)
                    if missing_keys:
                        faults.append(missing_keys)
            except Refused as refusal:
                faults.append(str(refusal))
    files = sum(len(series.own_chunks) for series in checked_series)
    return VerificationResult(history=choice.history.tip.name, files=files, faults=faults, replayed_to=replayed_to)
