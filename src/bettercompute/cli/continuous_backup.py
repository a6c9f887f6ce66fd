"""`better-compute db continuous`: the continuous backup of the embedded database.

The *target* is the folder or bucket that holds the backup. A *history* is one line of saved changes in it. A target has
*forked* if it has several live histories, as when an old image of the server also writes to it. The *signer* is the
public key that verifies a server's files. The *recovery key* is the age key pair for which the files are encrypted.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import re
import sys
import time
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from bettercompute.cli import confirmation, output, recovery_keys
from bettercompute.cli.config_file import ConfigFile
from bettercompute.cli.confirmation import Yes
from bettercompute.cli.host_choices import read_option_file
from bettercompute.cli.options import Json
from bettercompute.cli.restore_report import has_same_settings, print_next_step, print_restored
from bettercompute.cli.signals import interrupt_by_signals
from bettercompute.cli.times import parse_past
from bettercompute.errors import Refused

if TYPE_CHECKING:
    from bettercompute.server.continuous.replaying import Job
    from bettercompute.server.continuous.restore_selection import RestoreOptions
    from bettercompute.server.continuous.target import Target

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="Continuous backup of the embedded database, and point-in-time recovery.")

_DEFAULT_REGION: Final = "us-east-1"
_Target = Annotated[str, typer.Argument(help="A folder, or one in an S3 bucket: https://SERVER/BUCKET/FOLDER.")]
_Region = Annotated[str, typer.Option(help="The bucket's region.")]
_LoginFile = Annotated[
    Path | None, typer.Option(metavar="FILE", help="The bucket's ACCESS_KEY:SECRET_KEY, or AWS's credentials file.")
]
_SecretKeys = Annotated[
    list[Path] | None, typer.Option(metavar="FILE", help="The file of `age-keygen`; may be repeated.")
]
_Until = Annotated[
    str | None, typer.Option(metavar="TIME", help="Drop what came after this time, such as 14:05 or 10m.")
]
_Occurrence = Annotated[
    int | None, typer.Option(min=1, metavar="N", help="Which one, if the server's clock showed that time repeatedly.")
]
_History = Annotated[str | None, typer.Option(metavar="ID", help="Which one, if the backup has forked; see `list`.")]


@app.command()
def enable(
    target: _Target,
    recovery_key: Annotated[
        str | None, typer.Option(metavar="KEY", help="Encrypt for this age public key, age1.... A bucket needs it.")
    ] = None,
    login_file: _LoginFile = None,
    region: _Region = _DEFAULT_REGION,
    keep_days: Annotated[
        int | None,
        typer.Option(min=1, max=60, metavar="N", help="How far back a restore can go. Default: as before, or 7."),
    ] = None,
    interval: Annotated[
        int | None,
        typer.Option(min=1, max=30, metavar="SECONDS", help="The pause between uploads. Default: as before, or 10."),
    ] = None,
    config: ConfigFile = None,
    json: Json = False,
) -> None:
    """Save every change of the database and the keys within seconds. Run it again to change the settings.

    \b
    Example:
      better-compute db continuous enable https://s3.example.com/backups/db --login-file s3.keys --recovery-key age1...
    """
    from bettercompute.server.config import load
    from bettercompute.server.continuous import enabling, settings
    from bettercompute.server.continuous.settings import Settings

    days_before, interval_before_s = output.run(lambda: settings.last_retention_and_interval(load(config)))
    chosen = Settings(
        target=_absolute_target(target),
        enabled_ms=time.time_ns() // 1_000_000,
        keep_days=keep_days or days_before,
        interval_s=interval or interval_before_s,
        region=region,
        login=_read_login(login_file),
        recovery_key="" if recovery_key is None else recovery_keys.parse_public_key(recovery_key),
        config_path=str(config.absolute()) if config else "",
    )
    if recovery_key == "":
        raise typer.BadParameter("--recovery-key is empty: give the public key, age1...")
    has_base_backup = output.run(
        lambda: enabling.enable(load(config), chosen, days_given=bool(keep_days), note=output.note)
    )
    # Read the retention again: without --keep-days, `enable` may have adopted a longer one from the target.
    days, _ = output.run(lambda: settings.last_retention_and_interval(load(config)))
    signer = output.run(lambda: settings.signer(load(config)))
    backup_status = output.run(lambda: settings.read_status(load(config)))
    if backup_status and backup_status.conflict:
        output.note(f"warning: {backup_status.conflict}: see `better-compute doctor db.continuous-backup`")
    if backup_status and backup_status.lost_keys:
        output.note(f"warning: the key folder has lost {backup_status.lost_keys}, so no old backup expires")
    if json:
        output.print_json({"target": chosen.target, "enabled": True, "saved": has_base_backup, "signer": signer})
        return
    state = "the first base backup is complete" if has_base_backup else "`serve` has yet to make the first base backup"
    output.console.print(f"the continuous backup to {chosen.target} is on, and {state}", markup=False)
    output.console.print(f"keep this away from the server, for a restore: --signer {signer}", markup=False)
    output.note(f"it keeps {output.pluralize(days, 'day')}, and uploads every {chosen.interval_s} s")
    if not chosen.recovery_key:
        output.note("it is not encrypted: anybody who reads it can command the fleet")


@app.command()
def disable(config: ConfigFile = None, json: Json = False) -> None:
    """Stop the continuous backup. What it has saved stays."""
    from bettercompute.server.config import load
    from bettercompute.server.continuous import settings

    output.run(lambda: settings.remove(load(config)))
    output.print_done("name", "continuous backup", "disabled", json=json)


@app.command()
def status(
    verify: Annotated[bool, typer.Option("--verify", help="Also read every file, and check its checksum.")] = False,
    config: ConfigFile = None,
    json: Json = False,
) -> None:
    """Show the times that can be restored. Exits with 1 if the backup is off, is behind, or lacks a file."""
    from bettercompute.server.config import load
    from bettercompute.server.continuous import settings
    from bettercompute.server.continuous.histories import format_time_span, histories_of
    from bettercompute.server.continuous.reading import find_file_faults, read_catalog
    from bettercompute.server.continuous.target import RetryingTarget, open_target
    from bettercompute.server.continuous.unreadable import DamageDetectingTarget
    from bettercompute.services.doctor.database import evaluate_archive
    from bettercompute.services.doctor.finding import Level

    server_config = output.run(lambda: load(config))
    if (chosen := output.run(lambda: settings.read(server_config))) is None:
        output.fail("the continuous backup is off: `better-compute db continuous enable TARGET` turns it on")
    finding = evaluate_archive(
        output.run(lambda: settings.read_status(server_config)), now_ms=time.time_ns() // 1_000_000
    )
    target = DamageDetectingTarget(
        open_target(chosen.target, region=chosen.region, login=chosen.login), note=output.note
    )
    server = settings.server_name(server_config)
    facts = {
        "target": chosen.target,
        "server": server,
        "signer": settings.signer(server_config),
        "state": finding.sentence,
    }
    if not json:  # print these before reading the target, which may be down
        kept = output.pluralize(chosen.keep_days, "day")
        output.print_facts({**facts, "recovery key": chosen.recovery_key or "none", "kept for": kept})
    catalog = output.run(lambda: asyncio.run(read_catalog(target, server=server)))
    # The target has just served the catalog, so it is reachable, and a later failure is retried for longer.
    reader = RetryingTarget(target, note=output.note, has_answered=True)
    faults = output.run(lambda: asyncio.run(find_file_faults(reader, catalog, reads_all=verify, note=output.note)))
    live = [history for history in histories_of(catalog) if not history.is_abandoned]
    spans = [format_time_span(*span) for history in live for span in history.spans()]
    if json:
        key_and_retention = {"recovery_key": chosen.recovery_key, "keep_days": chosen.keep_days}
        output.print_json({**facts, **key_and_retention, "restorable": spans, "faults": faults})
    else:
        exception = ", except for the times that need the files below" if faults else ""
        for span in spans:
            output.console.print(f"covers {span['from']} to {span['to']}{exception}", markup=False)
    for fault in faults:
        output.print_error(fault)
    if faults:
        output.run(lambda: settings.record_fault(server_config, faults[-1]))
        output.note("`serve` now makes a new base backup if the newest needs such a file: find out what changed it")
    if finding.level is Level.FAILED and not json:
        output.note(finding.cure)
    if faults or finding.level is Level.FAILED:
        raise typer.Exit(output.EXIT_FAILED)


@app.command("take-over")
def take_over(yes: Yes = False, config: ConfigFile = None, json: Json = False) -> None:
    """Declare this server's history the right one, after the backup has forked. Stop the other server first."""
    from bettercompute.server.config import load
    from bettercompute.server.continuous import enabling

    # Without a prompt, the sentence that says what will be lost is only printed.
    confirm = confirmation.confirm if confirmation.should_prompt(yes=yes) else output.note
    with contextlib.redirect_stdout(sys.stderr):  # the database's code logs, which would spoil --json
        abandoned = output.run(lambda: enabling.take_over(load(config), confirm=confirm, note=output.note))
    if json:
        output.print_json({"abandoned": abandoned})
    else:
        summary = f"abandoned {', '.join(abandoned)}" if abandoned else "there is no other history"
        output.console.print(summary, markup=False)


@app.command("list")
def list_histories(
    target: _Target,
    login_file: _LoginFile = None,
    region: _Region = _DEFAULT_REGION,
    config: ConfigFile = None,  # noqa: ARG001 - scripts give it to each `db` command
    json: Json = False,
) -> None:
    """Show what a target holds: its histories, with their times, servers and signers. It needs no installation.

    \b
    Example:
      better-compute db continuous list https://s3.example.com/backups/db --login-file s3.keys
    """
    from bettercompute.server.continuous import recorded_settings
    from bettercompute.server.continuous.histories import describe, histories_of
    from bettercompute.server.continuous.reading import describe_missing_files
    from bettercompute.server.continuous.replaying import catalog_of

    reader = output.run(lambda: _retrying_target(target, region=region, login_file=login_file))
    catalog = output.run(lambda: catalog_of(reader))
    histories = describe(histories_of(catalog))
    faults = describe_missing_files(catalog)

    # Warn if a server has since switched to another target, which then has the newer data.
    async def warn_of_switched_targets() -> None:
        for server in sorted({history["server"] for history in histories if history["state"] != "abandoned"}):
            await recorded_settings.read_and_warn(reader, server, note=output.note)

    output.run(lambda: asyncio.run(warn_of_switched_targets()))
    if json:
        output.print_json({"histories": histories, "faults": faults})
        return
    for history in histories:
        output.print_facts(_facts_of(history), title=f"history {history['id']}")
    for fault in faults:
        output.note(f"warning: {fault}")
    if not histories:
        output.note("there is no continuous backup: give the target that `db continuous enable` had")
    elif histories[0]["state"] == "forked":
        output.note("the backup has forked, so a restore needs --history; the latest may be an old image or a copy")


def _facts_of(history: dict[str, Any]) -> dict[str, object]:
    """Return the labelled lines that `list` prints for one result of `histories.describe`."""

    def span(times: dict[str, str]) -> str:
        return f"{times['from']} to {times['to']}"

    key = f"ends with {history['recovery_key_ends_with']}" if history["recovery_key_ends_with"] else "not recorded"
    return {
        "state": history["state"],
        "installation": history["installation"],
        "covers": "\n".join(map(span, history["spans"])),
        "only this one has": history["unshared"] and span(history["unshared"]),
        "recovery key": key if history["encrypted"] else "none",
        **{
            f"server {server['server']}": f"signer {server['signer'] or 'not recorded'}"
            for server in history["servers"]
        },
    }


@app.command()
def verify(
    target: _Target,
    recovery_key: _SecretKeys = None,
    login_file: _LoginFile = None,
    region: _Region = _DEFAULT_REGION,
    signer: Annotated[str | None, typer.Option(metavar="KEY", help="As `enable` printed it.")] = None,
    until: _Until = None,
    occurrence: _Occurrence = None,
    history: _History = None,
    config: ConfigFile = None,  # noqa: ARG001 - scripts give it to each `db` command
    json: Json = False,
) -> None:
    """Check every file, then decrypt and replay the backup in TMPDIR. It needs no installation.

    \b
    Example:
      better-compute db continuous verify /mnt/backups/db --recovery-key recovery.key --signer 5c1e...
    """
    from bettercompute.server.continuous import restoring
    from bettercompute.server.continuous.restore_selection import RestoreOptions

    interrupt_by_signals()
    until_ms = _parse_time_ms(until, now=datetime.now().astimezone())
    signer_key = _parse_signer(signer or "any", target=target)
    restore_options = RestoreOptions(
        until_ms=until_ms, occurrence=_checked_occurrence(occurrence, until), history=history or "", signer=signer_key
    )
    job = _restore_job(target, restore_options, region=region, login_file=login_file, key_files=recovery_key)
    with contextlib.redirect_stdout(sys.stderr):
        report = output.run(lambda: restoring.verify(job))
    if json:
        output.print_json(dataclasses.asdict(report))
    else:
        output.print_facts({"history": report.history, "files read": report.files, "replayed to": report.replayed_to})
    for fault in report.faults:
        output.print_error(fault)
    if report.faults:
        raise typer.Exit(output.EXIT_FAILED)
    if report.replayed_to is None:
        output.note("only the checksums were checked: give --recovery-key FILE to decrypt and replay")


@app.command()
def restore(
    target: _Target,
    recovery_key: _SecretKeys = None,
    login_file: _LoginFile = None,
    region: _Region = _DEFAULT_REGION,
    signer: Annotated[
        str | None, typer.Option(metavar="KEY", help="As `enable` printed it, or `any`. A bucket needs it.")
    ] = None,
    until: _Until = None,
    occurrence: _Occurrence = None,
    failed_at: Annotated[
        str | None, typer.Option(metavar="TIME", help="The old server was down by then, which leaves less to check.")
    ] = None,
    history: _History = None,
    server: Annotated[str | None, typer.Option(metavar="ID", help="Take only what this server has saved.")] = None,
    replace: Annotated[bool, typer.Option("--replace", help="Replace the existing database and keys.")] = False,
    config: ConfigFile = None,
    json: Json = False,
) -> None:
    """Restore the keys and the database, to the last saved moment or to a time. The control plane must be stopped.

    \b
    Example:
      better-compute db continuous restore /mnt/backups/db --until 14:05 --replace
    """
    from bettercompute.server.config import load
    from bettercompute.server.continuous import restoring, settings
    from bettercompute.server.continuous.restore_selection import RestoreOptions

    if until is not None and failed_at is not None:
        raise typer.BadParameter("--failed-at is for a restore to the end: leave it or --until out")
    interrupt_by_signals()
    now = datetime.now().astimezone()
    server_config = output.run(lambda: load(config))
    restore_options = RestoreOptions(
        until_ms=_parse_time_ms(until, now=now),
        occurrence=_checked_occurrence(occurrence, until),
        history=history or "",
        server=server or "",
        signer=_parse_signer(signer, target=target),
    )
    job = _restore_job(target, restore_options, region=region, login_file=login_file, key_files=recovery_key)
    failed_ms = _parse_time_ms(failed_at, now=now)
    now_ms = round(now.timestamp() * 1000)
    with contextlib.redirect_stdout(sys.stderr):
        restored = output.run(
            lambda: restoring.restore(server_config, job, failed_ms=failed_ms, replace=replace, now_ms=now_ms)
        )
    print_restored(restored, json=json, is_latest=until is None)
    old_config_file = server_config.state_path / restoring.SAVED_CONFIGURATION
    if old_config_file.exists() and not has_same_settings(old_config_file, config):
        output.note(f"the old server had another configuration, which is in {old_config_file}")
        with contextlib.suppress(Refused):  # it may name files that are not here yet
            old_config = load(old_config_file)
            if old_config.state_path != server_config.state_path or old_config.pki_path != server_config.pki_path:
                fix = "unless this is a drill, run this restore again with that file as --config"
                output.note(f"warning: its state_dir or pki.dir is not where this restore has put the data: {fix}")
    if output.run(lambda: settings.read(server_config)) is None:
        output.note("the continuous backup is off here: unless this is a drill, run `db continuous enable` again")
    if not json:
        print_next_step(config)


def _retrying_target(target: str, *, region: str, login_file: Path | None) -> Target:
    from bettercompute.server.continuous.target import RetryingTarget, open_target
    from bettercompute.server.continuous.unreadable import DamageDetectingTarget

    opened = open_target(_absolute_target(target), region=region, login=_read_login(login_file))
    return RetryingTarget(DamageDetectingTarget(opened, note=output.note), note=output.note)


def _restore_job(
    target: str, options: RestoreOptions, *, region: str, login_file: Path | None, key_files: list[Path] | None
) -> Job:
    """Return the inputs of a restore or a verification."""
    from bettercompute.server.continuous.replaying import Job

    return output.run(
        lambda: Job(
            target=_retrying_target(target, region=region, login_file=login_file),
            options=options,
            identities=[identity for path in key_files or () for identity in recovery_keys.read_secret_keys(path)],
            note=output.note,
        )
    )


def _checked_occurrence(number: int | None, until: str | None) -> int | None:
    if number is not None and until is None:
        raise typer.BadParameter("--occurrence counts the times of --until: give that too, or leave it out")
    return number


def _parse_signer(text: str | None, *, target: str) -> bytes | None:
    """Parse --signer. None: signatures are not checked, which is the default for a local folder."""
    if text == "any" or (text is None and "://" not in target):
        output.note(f"no signature is checked, so this trusts everybody who can write to {target}")
        return None
    if text is None or not re.fullmatch(r"[0-9a-fA-F]{64}", text.strip()):
        raise typer.BadParameter(
            "--signer needs the 64 characters that `db continuous enable` printed: if they are lost, `--signer any` "
            "trusts everybody who can write to the target"
        )
    return bytes.fromhex(text)


def _parse_time_ms(text: str | None, *, now: datetime) -> int | None:
    if text is None:
        return None
    if text.isdecimal() and len(text) <= len("HHMM"):
        output.note(f"warning: {text} means {text} seconds ago: a time of day has a colon, as in 14:05")
    return round(parse_past(text, now=now).timestamp() * 1000)


def _absolute_target(target: str) -> str:
    if not target:
        raise typer.BadParameter("the target is empty: give a folder, or https://SERVER/BUCKET/FOLDER")
    return target if "://" in target else str(Path(target).absolute())


def _read_login(file: Path | None) -> str:
    return "" if file is None else output.run(lambda: read_option_file(file, option="--login-file"))
