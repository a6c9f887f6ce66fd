"""`better-compute db`: migrations, database roles, backup and restore."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from bettercompute.cli import continuous_backup, output
from bettercompute.cli.config_file import ConfigFile
from bettercompute.cli.hardware import describe_bytes
from bettercompute.cli.options import Json
from bettercompute.cli.restore_report import print_next_step, print_recovery_notes, print_restored
from bettercompute.cli.service_environment import adopt_database_variables
from bettercompute.cli.signals import interrupt_by_signals

app = typer.Typer(no_args_is_help=True, help="The database: its schema and roles, backup and restore.")
app.add_typer(continuous_backup.app, name="continuous")

T = TypeVar("T")


@app.command()
def migrate(
    config: ConfigFile = None,
    contract: Annotated[bool, typer.Option(help="Also apply migrations that break older releases.")] = False,
    json: Json = False,
) -> None:
    """Bring the schema up to this release. Safe to run twice, and while the control plane is running."""
    from bettercompute.store import migrations

    database_label, applied = output.run(
        lambda: with_dsn(config, lambda dsn: migrations.migrate(dsn, contract=contract), make=True)
    )
    if json:
        output.print_json({"applied": [migration.name for migration in applied], "database": database_label})
    elif applied:
        names = ", ".join(migration.name for migration in applied)
        output.console.print(f"applied {names} to {database_label}", markup=False)
    else:
        output.console.print(f"the schema is current in {database_label}", markup=False)


@app.command()
def status(config: ConfigFile = None, json: Json = False) -> None:
    """Show which migrations are applied and which are pending. Exit code 1 when the schema is not current."""
    from bettercompute.store import migrations

    database_label, schema = output.run(lambda: with_dsn(config, migrations.status))
    pending = [migration.name for migration in schema.pending]
    version = max((item.version for item in schema.applied), default=0)
    if json:
        output.print_json(
            {
                "applied": [item.name for item in schema.applied],
                "pending": pending,
                "database": database_label,
                "schema": version,
            }
        )
    else:
        output.print_facts(
            {
                "database": database_label,
                "schema": f"{version:04}" if version else "none",
                "applied": ", ".join(item.name for item in schema.applied) or "none",
                "pending": ", ".join(pending) or "none",
            }
        )
    if pending:
        raise typer.Exit(output.EXIT_FAILED)


@app.command()
def roles(
    config: ConfigFile = None,
    show: Annotated[bool, typer.Option("--print", help="Print the SQL instead of running it.")] = False,
) -> None:
    """Create the database role for gateways. It cannot create or change commands, or read keys and tokens.

    Give each gateway a login that is a member of it. Migrations keep its privileges up to date.
    """
    from bettercompute.store import roles as store_roles

    if show:
        typer.echo(store_roles.script(), nl=False)
        return
    database_label, _ = output.run(lambda: with_dsn(config, store_roles.grant))
    output.console.print(
        f"role {store_roles.GATEWAY} has a gateway's privileges in {database_label}; for each gateway: "
        f"CREATE ROLE name LOGIN PASSWORD '...' IN ROLE {store_roles.GATEWAY}",
        markup=False,
    )


@app.command()
def backup(
    file: Annotated[Path, typer.Argument(help="The file to create. With --keep, the folder for it.")],
    config: ConfigFile = None,
    json: Json = False,
    keep: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Name the file by its time, and remove those that N newer ones replace."),
    ] = None,
) -> None:
    """Save a consistent snapshot of database, keys and configuration to one file. The control plane may be running.

    The file holds every key of the control plane: anybody who reads it can command the fleet. Its mode is 0600.
    """
    from bettercompute.server import backup_series
    from bettercompute.server.backup import save
    from bettercompute.server.config import load
    from bettercompute.server.continuous import settings

    interrupt_by_signals()
    adopt_database_variables(config)  # sets the service's PG* variables, such as PGPASSWORD, in this process
    now_ms = time.time_ns() // 1_000_000
    if keep is not None:
        file = backup_series.next_file(file, now_ms=now_ms)
    is_continuous = output.run(lambda: settings.is_on(load(config)))
    saved = output.run(lambda: save(load(config), file, config_path=config, now_ms=now_ms, is_continuous=is_continuous))
    # Only after a success, so that a series of failures never removes the last good backups.
    removed = [] if keep is None else output.run(lambda: backup_series.prune(file, keep=keep))
    for path in removed:
        output.note(f"removed {path}")
    if json:
        output.print_json(
            {
                "file": str(file.absolute()),
                "bytes": saved.size,
                "made_at": saved.made_at,
                "keys": saved.keys,
                "database": saved.database,
                "lost": list(saved.lost),
            }
        )
    else:
        output.console.print(
            f"saved {saved.database} and {saved.keys} key files to {file} ({describe_bytes(saved.size)})", markup=False
        )
    # `lost` names the key files that are missing from the key folder, and so from this backup.
    if saved.lost:
        output.fail(
            f"the key folder has lost {', '.join(saved.lost)}, so this backup replaces none that has them: "
            "copy them from an older backup, as with `tar -xf FILE pki/NAME`, and back up again"
        )
    # If the server has started anew with an empty database, the folder still has the old one's backups.
    if keep is not None and (others := output.run(lambda: backup_series.list_other_database_backups(file))):
        output.fail(
            f"{others[0]} is a backup of another database, and all such files stay: if this database is new by "
            "accident, restore that file; otherwise move those files to another folder"
        )


@app.command()
def restore(
    file: Annotated[Path, typer.Argument(help="A file made by `db backup`.")],
    config: ConfigFile = None,
    replace: Annotated[bool, typer.Option("--replace", help="Replace the existing database and keys.")] = False,
    json: Json = False,
) -> None:
    """Restore a backup into the configured database and key folder. The control plane must be stopped."""
    from bettercompute.server.backup import RestoreResult
    from bettercompute.server.backup import restore as restore_backup
    from bettercompute.server.config import load
    from bettercompute.server.continuous import settings

    interrupt_by_signals()
    adopt_database_variables(config)

    def restore_or_warn() -> RestoreResult:
        try:
            return restore_backup(load(config), file, replace=replace, now_ms=time.time_ns() // 1_000_000)
        except KeyboardInterrupt:
            output.note("the restore was interrupted: run it again with --replace before you start `serve`")
            raise

    restored = output.run(restore_or_warn)
    if restored.was_continuous and output.run(lambda: settings.record_off_after_restore(load(config))):
        output.note("the continuous backup is off: turn it on again with `db continuous enable TARGET`")
    print_restored(restored, json=json)
    if not json:
        print_next_step(config)


@app.command("mark-restored")
def mark_restored(config: ConfigFile = None, json: Json = False) -> None:
    """Hold unfinished work after another tool has restored the database. The control plane must be stopped.

    Run it after a point-in-time recovery or the rollback of a snapshot. `db restore` does the same by itself.
    """
    from bettercompute.server import backup as backups

    database_label, held_work = output.run(lambda: with_dsn(config, backups.mark_restored))
    if json:
        output.print_json({"database": database_label, "waiting": dict(held_work)})
        return
    output.console.print(f"marked {database_label} as restored", markup=False)
    print_recovery_notes(held_work)
    print_next_step(config)


def with_dsn(config_path: Path | None, work: Callable[[str], Awaitable[T]], *, make: bool = False) -> tuple[str, T]:
    """Run `work` with the configured database's DSN, and return that database's description and the result.

    With `make`, an embedded database is created if it does not exist yet.
    """
    from bettercompute.server.config import load
    from bettercompute.server.postgres import database, describe
    from bettercompute.store import dumps

    config = load(config_path)
    adopt_database_variables(config_path)

    async def run_and_describe(dsn: str) -> tuple[str, T]:
        result = await work(dsn)
        return describe(config, await dumps.inspect(dsn)), result

    with database(config, make=make) as dsn:
        return asyncio.run(run_and_describe(dsn))
