"""Restore the keys and the database from a continuous backup. It only reads the target.

All is downloaded, checked and replayed in a scratch folder, so a failure leaves an existing installation as it was.
"""

from __future__ import annotations

import asyncio
import functools
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server import backup, backup_file
from bettercompute.server.backup import RestoreResult
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous import catalog, packing, settings
from bettercompute.server.continuous.catalog import Fault, Kind, Piece, Plan, time_text
from bettercompute.server.continuous.enabling import require_embedded
from bettercompute.server.continuous.target import Target, fetch, read_catalog
from bettercompute.services.doctor.finding import ArchiveStatus
from bettercompute.store import dumps, embedded, embedded_keeper, embedded_replay, lost_tail, migrations, recovery
from bettercompute.store.database import DedicatedConnection

__all__: list[str] = []

SAVED_CONFIGURATION: Final = "config.restored.toml"
_KEYS: Final = "keys.backup"
_Unpack = Callable[[Piece, bytes], bytes]


def restore(
    config: ServerConfig,
    target: Target,
    *,
    identities: Sequence[Any],
    signer: bytes | None,
    until_ms: int | None,
    failed_ms: int | None,
    server: str,
    replace: bool,
    now_ms: int,
    warn: Callable[[str], None],
) -> RestoreResult:
    """Restore to the end of the log, or to `until_ms`. Call it in the main thread, outside an event loop."""
    require_embedded(config)
    backup.check_embedded_stopped(config)
    data_dir = config.state_path.absolute() / "postgres"
    if embedded.exists(data_dir) and not replace:
        raise backup.would_replace("the database holds an installation")
    every = asyncio.run(read_catalog(target, server=server))
    if not every and (folders := asyncio.run(_folders_with_backups(target))):
        raise refuse(Reason.CONFLICT, f"the backup is in a folder below the target: add /{' or /'.join(folders)}")
    plans = catalog.choose(every, until_ms=until_ms)
    saved_ms = plans[0].log[-1].at_ms - 1
    if failed_ms is not None and not saved_ms <= failed_ms <= now_ms:
        fix = f"give a time between the server's last upload, {time_text(saved_ms)}, and now"
        raise refuse(Reason.BAD_REQUEST, f"--failed-at {time_text(failed_ms)} cannot be right: {fix}")
    durable_files.make_folders(LocalFiles(), data_dir)
    with embedded.replacing(data_dir) as scratch:
        unpack = functools.partial(packing.unpack, identities=identities, signer=signer)
        plan, faults = asyncio.run(_download_any(target, plans, scratch, unpack))
        if plan is None:
            earlier_ms = [one.until_ms for one in every if one.bases and one.until_ms < plans[-1].base.at_ms]
            intact_ms = max(*(fault.intact_until_ms for fault in faults), *earlier_ms, 0)
            other = f"give --until {time_text(intact_ms)} and lose what came later" if intact_ms else "restore a dump"
            raise refuse(Reason.CONFLICT, f"{faults[0].sentence}, so nothing was restored: put it back, or {other}")
        for fault in faults:
            warn(f"{fault.sentence}: an older base backup is used, and nothing is lost")
        if until_ms is None and every[-1].name != plan.log[-1].series:
            warn(f"the server saved nothing after {time_text(every[-1].began_ms)}, so later changes are lost")
        with backup_file.open_backup(scratch / _KEYS) as saved:
            keys = backup.checked_keys(config, saved, source="the backup", replace=replace)
            last_commit_ms = embedded_replay.replay(scratch, end=plan.log[-1].end, until_ms=until_ms)
            last_commit_ms = min(last_commit_ms or plan.base.at_ms, saved_ms)  # a time that --until takes
            with embedded_keeper.running(scratch) as dsn:  # this start upgrades an older major version
                hold = _hold_lost_tail(dsn, failed_ms) if until_ms is None else backup.mark_restored(dsn)
                waiting = asyncio.run(hold)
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
    )


async def _folders_with_backups(target: Target) -> list[str]:
    found = ((name, catalog.HEAD_NAME.search(name)) for name in await target.names(""))
    return sorted({name[: head.start() - 1] for name, head in found if head and head.start()})


async def _hold_lost_tail(dsn: str, failed_ms: int | None) -> Mapping[str, int]:
    """Set only the holds that the last moments call for. Return the work that waits, by kind."""
    await migrations.migrate(dsn)
    connection = await DedicatedConnection.open(dsn, application_name=dumps.APPLICATION)
    try:
        await lost_tail.notice(connection, recovered=True, failed_ms=failed_ms)
        return Counter(work.kind for work in await recovery.waiting_work(connection, at_most=None))
    finally:
        await connection.close()


async def _download_any(
    target: Target, plans: Sequence[Plan], scratch: Path, unpack: _Unpack
) -> tuple[Plan | None, list[Fault]]:
    """Return the first plan that could be downloaded, and the faults of those before it."""
    faults: list[Fault] = []
    for plan in plans:
        fault = next(iter(plan.gaps()), None) or await _download(target, plan, scratch, unpack)
        if fault is None:
            return plan, faults
        faults.append(fault)
        if fault.intact_until_ms:  # it is not in the base backup, so an older one would meet it too
            break
    return None, faults


async def _download(target: Target, plan: Plan, scratch: Path, unpack: _Unpack) -> Fault | None:
    with (scratch / embedded_replay.BASE).open("wb") as base:
        async for piece, stored, state in fetch(target, plan.pieces):
            if state:
                return plan.fault(piece, state)
            data = unpack(piece, stored)
            if piece.kind is Kind.LOG:
                embedded_replay.add_log(scratch, data, start=piece.start)
            elif piece.kind is Kind.PART:
                base.write(data)
            else:
                (scratch / _KEYS).write_bytes(data)
    return None
