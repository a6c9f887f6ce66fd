"""Back up an installation to one file and restore it: the database and the keys, from the same moment."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import bettercompute
from bettercompute.errors import Refused
from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server import backup_file, key_validation, last_backup
from bettercompute.server.backup_file import CONFIGURATION, DATABASE, KEYS, OPERATOR_TOKEN, Backup
from bettercompute.server.config import ServerConfig
from bettercompute.server.keys import OPERATOR_TOKEN_FILE, check_writable
from bettercompute.server.postgres import database, describe
from bettercompute.store import client_programs, dumps, embedded, embedded_keeper, migrations, recovery
from bettercompute.store.database import DedicatedConnection, Queries

_Read = Callable[[Path], bytes | None]
# A database with an older schema, as a backup before an upgrade may find, cannot be queried for the key files it needs.
_FIRST_SCHEMA_WITH_SECRETS = 27


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupResult:
    """The result of a backup."""

    size: int
    made_at: str
    keys: int
    """Number of files of the key folder."""
    database: str
    """Description of the database."""
    lost: tuple[str, ...] = ()
    """The key files that are needed, and were missing or damaged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreResult:
    """The result of a restore."""

    made_at: str
    release: str
    database: str
    """Description of the database."""
    keys: tuple[str, ...]
    replaced_keys: Path | None
    """The folder to which the previous keys were moved. None: no keys were replaced."""
    waiting: Mapping[str, int] = field(default_factory=dict)
    """By kind: how many operations were unfinished at the time of the backup, and now wait for an operator."""
    history: str = ""
    """For a continuous backup: the history that was restored."""
    lost: tuple[str, ...] = ()
    """The key files that the database needs, and the backup lacks."""
    replaced_database: Path | None = None
    """The folder to which the previous embedded database was moved."""
    was_continuous: bool = False
    """For a dump: whether its server had the continuous backup on."""


def save(
    config: ServerConfig, path: Path, *, config_path: Path | None, now_ms: int, is_continuous: bool = False
) -> BackupResult:
    """Write a backup to a new file, even while the control plane runs. Call it in the main thread, outside asyncio."""
    made_at = datetime.fromtimestamp(now_ms / 1000, UTC).isoformat(timespec="seconds")
    with (
        backup_file.new_file(path) as file,
        database(config, make=False) as dsn,
        asyncio.Runner() as runner,
    ):
        facts = runner.run(dumps.inspect(dsn))
        if not facts.is_ours:
            raise refuse(Reason.CONFLICT, "the database contains no installation yet, so there is nothing to back up")
        programs = client_programs.find(major=facts.major, encrypted=facts.encrypted)
        snapshot, parts = runner.run(
            dumps.take_snapshot(dsn, read=lambda: small_parts(config, config_path=config_path))
        )
        try:
            keys = {name.removeprefix(KEYS): data for name, data in parts.items() if name.startswith(KEYS)}
            can_query_keys = snapshot.schema >= _FIRST_SCHEMA_WITH_SECRETS
            lost = runner.run(_lost_keys(snapshot.queries if can_query_keys else None, keys))
            writer = backup_file.BackupWriter(file, now_s=now_ms // 1000)
            for name, data in parts.items():
                writer.add(name, data)
            with dumps.dump(dsn, programs, snapshot=snapshot) as dump:
                writer.add_stream(DATABASE, dump)
        finally:
            runner.run(snapshot.release())
        writer.finish(
            {
                "release": bettercompute.__version__,
                "made_at": made_at,
                "schema": snapshot.schema,
                "postgresql": programs.major,
                "created_at": snapshot.created_at,
                "lost": lost,
                "continuous": is_continuous,
            }
        )
        size = file.tell()
    if not lost:  # a backup that lacks needed keys does not count as the last good one
        last_backup.note_backup(config)
    return BackupResult(size=size, made_at=made_at, keys=len(keys), database=describe(config, facts), lost=lost)


async def _lost_keys(queries: Queries | None, keys: key_validation.Files) -> tuple[str, ...]:
    """Return the key files that are missing or damaged. Without `queries`, the database's needs are not checked."""
    if queries is None:
        needs = key_validation.KeyRequirements()
    else:
        needs = await key_validation.KeyRequirements.of(queries, files=())
    return tuple(sorted(key_validation.find_faulty_files(keys, needs)))


async def _lost_in_restored(dsn: str, keys: key_validation.Files) -> tuple[str, ...]:
    """Return the key files that the restored database needs and lacks. Older manifests do not list them."""
    connection = await DedicatedConnection.open(dsn, application_name=dumps.APPLICATION)
    try:
        return await _lost_keys(connection, keys)
    finally:
        await connection.close()


def restore(config: ServerConfig, path: Path, *, replace: bool, now_ms: int) -> RestoreResult:
    """Restore a backup to the configured database and folders. They must be empty unless `replace` is true.

    The whole file is checked before anything changes. The previous keys are kept in another folder. Call it in the main
    thread, outside an event loop.
    """
    with backup_file.open_backup(path) as backup:
        manifest = backup.manifest
        check_embedded_stopped(config)
        keys = checked_keys(config, backup, source=str(path), replace=replace)
        embedded_folder = config.state_path.absolute() / "postgres"
        old_database_folder = embedded_folder / f"cluster.replaced-{now_ms}"
        # Check the existing database here, because for an embedded one `_database_to_fill` yields a new, empty cluster.
        if not replace and (config.database.dsn or embedded.exists(embedded_folder)):
            with database(config) as dsn:
                _check_replaceable(asyncio.run(dumps.inspect(dsn)), replace=False)
        with _database_to_fill(config, keep_as=old_database_folder) as dsn, asyncio.Runner() as runner:
            facts = runner.run(dumps.inspect(dsn))
            _check_replaceable(facts, replace=replace)
            staged = stage_keys(config.pki_path, keys)
            with backup.stream(DATABASE) as dump:
                dumps.load(dsn, dump, dumped_by=manifest["postgresql"], into=facts, as_restored=True)
            waiting = runner.run(_finish_restore(dsn, facts))
            lost = runner.run(_lost_in_restored(dsn, keys))
            old_keys_folder = install_keys(config, backup, staged, now_ms=now_ms)
    return RestoreResult(
        made_at=manifest["made_at"],
        release=manifest["release"],
        database=describe(config, facts),
        keys=tuple(sorted(keys)),
        replaced_keys=old_keys_folder,
        waiting=waiting,
        lost=lost,
        was_continuous=bool(manifest.get("continuous")),
        replaced_database=old_database_folder if old_database_folder.exists() else None,
    )


@contextlib.contextmanager
def _database_to_fill(config: ServerConfig, *, keep_as: Path) -> Iterator[str]:
    """Yield the DSN to restore into.

    An embedded database is restored into a new cluster, because the old one may be broken. Only if the block succeeds
    does the old cluster move to `keep_as`, and the new one take its place.
    """
    if config.database.dsn:
        yield config.database.dsn
        return
    check_writable(keep_as.parent)
    durable_files.make_folders(LocalFiles(), keep_as.parent)
    with embedded.replacing(keep_as.parent, keep_as=keep_as) as scratch, embedded_keeper.running(scratch) as dsn:
        yield dsn


def _check_replaceable(facts: dumps.Facts, *, replace: bool) -> None:
    _check_stopped(facts, then="restore the backup")
    has_tables = bool(facts.relations)
    if has_tables and not facts.is_ours:
        raise refuse(
            Reason.CONFLICT,
            "the database holds another application's tables, which are never replaced: give better-compute a "
            "database of its own",
        )
    if has_tables and not replace:
        raise would_replace("the database holds an installation")


async def mark_restored(dsn: str) -> Mapping[str, int]:
    """Treat a database that other tools have restored as `restore` does. Return the work that waits, by kind."""
    facts = await dumps.inspect(dsn)
    if not facts.is_ours:
        raise refuse(Reason.CONFLICT, "the database contains no installation: restore it first")
    _check_stopped(facts, then="run this again")
    return await _finish_restore(dsn, facts)


def small_parts(config: ServerConfig, *, config_path: Path | None, read: _Read | None = None) -> dict[str, bytes]:
    """Return all parts of a backup but the database, by name. `read` returns None for a file to leave out."""
    read = read or LocalFiles().read
    parts = {
        CONFIGURATION: read(config_path) if config_path else None,
        OPERATOR_TOKEN: read(config.state_path / OPERATOR_TOKEN_FILE),
    }
    keys = {f"{KEYS}{name}": data for name, data in _read_key_files(config.pki_path, read).items()}
    return {name: data for name, data in parts.items() if data is not None} | keys


def checked_keys(config: ServerConfig, backup: Backup, *, source: str, replace: bool) -> dict[str, bytes]:
    """Return a backup's key files, or raise `Refused` if the backup cannot be restored here."""
    if backup.manifest["schema"] > migrations.read()[-1].version:
        raise refuse(
            Reason.CONFLICT,
            f"{source} was made by better-compute {backup.manifest['release']}, whose schema is newer than that of "
            "this release: install that version, and restore the backup with it",
        )
    keys = {name.removeprefix(KEYS): backup.read(name) for name in backup.names() if name.startswith(KEYS)}
    if any("/" in name for name in keys):
        raise refuse(Reason.CONFLICT, f"{source} names a key file outside the key folder: use another backup")
    existing_keys = _read_key_files(config.pki_path)
    if existing_keys and existing_keys != keys and not replace:
        raise would_replace(f"{config.pki_path} holds other keys")
    return keys


def check_embedded_stopped(config: ServerConfig) -> None:
    """Refuse a restore while the embedded database runs."""
    if not config.database.dsn and embedded.find_running(config.state_path / "postgres") is not None:
        raise refuse(
            Reason.CONFLICT,
            f"a control plane is running in {config.state_path}: stop it, and then restore the backup",
        )


def _check_stopped(facts: dumps.Facts, *, then: str) -> None:
    if facts.connected_processes:
        raise refuse(
            Reason.CONFLICT,
            f"the control plane is still running ({', '.join(facts.connected_processes)}): stop every "
            f"`better-compute serve` of this database, and then {then}",
        )


async def _finish_restore(dsn: str, facts: dumps.Facts) -> Mapping[str, int]:
    """Finish the restore of the database, and count by kind the operations that wait for an operator."""
    await dumps.finish_restore(dsn, restored=facts.server)
    connection = await DedicatedConnection.open(dsn, application_name=dumps.APPLICATION)
    try:
        return Counter(work.kind for work in await recovery.waiting_work(connection, at_most=None))
    finally:
        await connection.close()


def _read_key_files(folder: Path, read: _Read | None = None) -> dict[str, bytes]:
    """Return the files of a key folder by name."""
    disk = LocalFiles()
    files = {name: (read or disk.read)(folder / name) for name in disk.names(folder) if (folder / name).is_file()}
    return {name: data for name, data in files.items() if data is not None}


def stage_keys(folder: Path, files: Mapping[str, bytes]) -> Path:
    """Write the new content of the key folder to a temporary folder, and return that."""
    disk = LocalFiles()
    staged = folder / ".restored" if _is_own_volume(folder) else folder.with_name(f"{folder.name}.restored")
    durable_files.make_folders(disk, folder.parent)
    durable_files.remove_folder_with_files(disk, staged)
    durable_files.place_folder(disk, staged, files)
    return staged


def install_keys(config: ServerConfig, backup: Backup, staged: Path, *, now_ms: int) -> Path | None:
    """Put the backup's admin token and the new key folder into place.

    Previous keys cannot be recreated, so they are moved aside. Return their new folder, if any.
    """
    suffix = f".before-{datetime.fromtimestamp(now_ms / 1000, UTC):%Y%m%dT%H%M%SZ}"
    _restore_token(backup, config, old_suffix=suffix)
    folder = config.pki_path
    if _read_key_files(folder) == _read_key_files(staged):
        durable_files.remove_folder_with_files(LocalFiles(), staged)
        return None
    if staged.parent == folder:  # the key folder is a volume of its own, and cannot be renamed
        return _replace_files(folder, staged, aside=folder / suffix)
    old_keys_folder = None
    if folder.exists():
        old_keys_folder = folder.with_name(folder.name + suffix)
        folder.rename(old_keys_folder)
    staged.rename(folder)
    LocalFiles().sync_folder(folder.parent)
    return old_keys_folder


def _is_own_volume(folder: Path) -> bool:
    """Return whether the keys have a volume of their own, which they must not leave."""
    return folder.is_dir() and (folder.is_symlink() or folder.is_mount() or _is_bind_mount(folder))


def _is_bind_mount(folder: Path) -> bool:
    """Look a folder up in mountinfo, because a bind mount within one file system has its parent's device number."""
    # mountinfo writes a space, tab, newline or backslash as an octal escape. Its fifth field is the mount point.
    escaped = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % found[0][0], bytes(folder.resolve()))
    mounts = LocalFiles().read(Path("/proc/self/mountinfo")) or b""
    return any(line.split(b" ")[4] == escaped for line in mounts.splitlines())


def _replace_files(folder: Path, staged: Path, *, aside: Path) -> Path | None:
    """Replace the files of `folder` one by one. Return `aside`, which gets the old files, or None if there are none."""
    disk = LocalFiles()
    old, new = _read_key_files(folder), _read_key_files(staged)
    if old:
        durable_files.place_folder(disk, aside, old)
    for name in new:
        disk.rename(staged / name, folder / name)
    for name in old.keys() - new.keys():
        disk.remove(folder / name)
    disk.remove_folder(staged)
    disk.sync_folder(folder)
    return aside if old else None


def _restore_token(backup: Backup, config: ServerConfig, *, old_suffix: str) -> None:
    """Install the backup's admin token. Keep a copy of the previous one, which the replaced database may need."""
    if OPERATOR_TOKEN not in backup.names():
        return
    disk = LocalFiles()
    path = config.state_path / OPERATOR_TOKEN_FILE
    token = backup.read(OPERATOR_TOKEN)
    durable_files.make_folders(disk, config.state_path)
    if (old := disk.read(path)) and old != token:
        durable_files.replace_file(disk, path.with_name(path.name + old_suffix), old)
    durable_files.replace_file(disk, path, token)


def would_replace(what: str) -> Refused:
    """Return the refusal of a restore that lacks --replace."""
    return refuse(
        Reason.CONFLICT,
        f"{what}, and a restore would replace it: back it up first, then add --replace; or name a configuration with "
        "another state_dir and database",
    )
