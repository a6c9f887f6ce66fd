"""`better-compute db continuous`: the continuous backup of the embedded database."""

from __future__ import annotations

import asyncio
import contextlib
import re
import sys
import time
from datetime import datetime
from pathlib import Path
from typing import Annotated, Final

import typer

from bettercompute.cli import output, recovery_keys
from bettercompute.cli.config_file import ConfigFile
from bettercompute.cli.host_choices import read_option_file
from bettercompute.cli.options import Json
from bettercompute.cli.restore_report import print_restored
from bettercompute.cli.signals import interrupt_by_signals
from bettercompute.cli.times import parse_past

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="Continuous backup of the embedded database, and point-in-time recovery.")

_REGION: Final = "us-east-1"
_Target = Annotated[str, typer.Argument(help="A folder, or one in an S3 bucket: https://SERVER/BUCKET/FOLDER.")]
_Region = Annotated[str, typer.Option(help="The bucket's region.")]
_LoginFile = Annotated[
    Path | None, typer.Option(metavar="FILE", help="The bucket's ACCESS_KEY:SECRET_KEY, or AWS's credentials file.")
]


@app.command()
def enable(
    target: _Target,
    recovery_key: Annotated[
        str | None, typer.Option(metavar="KEY", help="Encrypt for this age public key, age1.... A bucket needs it.")
    ] = None,
    login_file: _LoginFile = None,
    region: _Region = _REGION,
    keep_days: Annotated[int, typer.Option(min=1, max=60, metavar="N", help="How far back a restore can go.")] = 7,
    interval: Annotated[int, typer.Option(min=1, max=30, metavar="SECONDS", help="The pause between uploads.")] = 10,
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

    chosen = Settings(
        target=_address(target),
        enabled_ms=time.time_ns() // 1_000_000,
        keep_days=keep_days,
        interval_s=interval,
        region=region,
        login=_login(login_file),
        recovery_key="" if recovery_key is None else recovery_keys.public(recovery_key),
        config_path=str(config.absolute()) if config else "",
    )
    if recovery_key == "":
        raise typer.BadParameter("--recovery-key is empty: give the public key, age1...")
    is_saved = output.run(lambda: enabling.enable(load(config), chosen))
    signer = output.run(lambda: settings.signer(load(config)))
    if json:
        output.print_json({"target": chosen.target, "enabled": True, "saved": is_saved, "signer": signer})
        return
    state = "the first base backup is complete" if is_saved else "`serve` has yet to make the first base backup"
    output.console.print(f"the continuous backup to {chosen.target} is on, and {state}", markup=False)
    output.console.print(f"keep this away from the server, for a restore: --signer {signer}", markup=False)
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
    from bettercompute.server.continuous.catalog import time_text
    from bettercompute.server.continuous.target import faults_of, open_target, read_catalog
    from bettercompute.services.doctor.database import evaluate_archive
    from bettercompute.services.doctor.finding import Level

    loaded = output.run(lambda: load(config))
    if (chosen := output.run(lambda: settings.read(loaded))) is None:
        output.fail("the continuous backup is off: `better-compute db continuous enable TARGET` turns it on")
    finding = evaluate_archive(output.run(lambda: settings.read_status(loaded)), now_ms=time.time_ns() // 1_000_000)
    target, server = open_target(chosen.target, region=chosen.region, login=chosen.login), settings.server_name(loaded)
    facts = {"target": chosen.target, "server": server, "signer": settings.signer(loaded), "state": finding.sentence}
    if not json:  # first, because the target may be down
        kept = output.pluralize(chosen.keep_days, "day")
        output.print_facts({**facts, "recovery key": chosen.recovery_key or "none", "kept for": kept})
    own = output.run(lambda: asyncio.run(read_catalog(target, server=server)))
    faults = output.run(lambda: asyncio.run(faults_of(target, own, reads_all=verify)))
    ends_ms = {one.bases[0].at_ms: one.until_ms for one in own if one.bases}  # a series may continue the one before
    spans = [{"from": time_text(from_ms), "to": time_text(to_ms)} for from_ms, to_ms in ends_ms.items()]
    if json:
        more = {"recovery_key": chosen.recovery_key, "keep_days": chosen.keep_days}
        output.print_json({**facts, **more, "restorable": spans, "faults": faults})
    else:
        but = ", except for the times that need the files below" if faults else ""
        for span in spans:
            output.console.print(f"covers {span['from']} to {span['to']}{but}", markup=False)
    for fault in faults:
        output.print_error(fault)
    if faults:
        output.run(lambda: settings.leave_fault(loaded, faults[-1]))
        output.note("`serve` now makes a new base backup if the newest needs such a file: find out what changed it")
    if faults or finding.level is Level.FAILED:
        raise typer.Exit(output.EXIT_FAILED)


@app.command()
def restore(
    target: _Target,
    recovery_key: Annotated[
        list[Path] | None, typer.Option(metavar="FILE", help="The file of `age-keygen`; may be repeated.")
    ] = None,
    login_file: _LoginFile = None,
    region: _Region = _REGION,
    signer: Annotated[
        str | None, typer.Option(metavar="KEY", help="As `enable` printed it, or `any`. A bucket needs it.")
    ] = None,
    until: Annotated[
        str | None, typer.Option(metavar="TIME", help="Drop what came after this time, such as 14:05 or 10m.")
    ] = None,
    failed_at: Annotated[
        str | None, typer.Option(metavar="TIME", help="The old server was down by then, which leaves less to check.")
    ] = None,
    server: Annotated[str | None, typer.Option(metavar="ID", help="Which one, if several wrote there at once.")] = None,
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
    from bettercompute.server.continuous.target import open_target

    if until is not None and failed_at is not None:
        raise typer.BadParameter("--failed-at is for a restore to the end: leave it or --until out")
    interrupt_by_signals()
    now, loaded = datetime.now().astimezone(), output.run(lambda: load(config))
    with contextlib.redirect_stdout(sys.stderr):  # the database's code logs, which would spoil --json
        restored = output.run(
            lambda: restoring.restore(
                loaded,
                open_target(_address(target), region=region, login=_login(login_file)),
                identities=[identity for path in recovery_key or () for identity in recovery_keys.identities(path)],
                signer=_signer(signer, target=target),
                until_ms=_time_ms(until, now=now),
                failed_ms=_time_ms(failed_at, now=now),
                server=server or "",
                replace=replace,
                now_ms=round(now.timestamp() * 1000),
                warn=lambda sentence: output.note(f"warning: {sentence}"),
            )
        )
    print_restored(restored, config, json=json, is_latest=until is None)
    saved = loaded.state_path / restoring.SAVED_CONFIGURATION
    if saved.exists() and (config is None or saved.read_bytes() != config.read_bytes()):
        output.note(f"the old server had another configuration, which is in {saved}")
    if output.run(lambda: settings.read(loaded)) is None:
        output.note("the continuous backup is off here: unless this is a drill, run `db continuous enable` again")


def _signer(text: str | None, *, target: str) -> bytes | None:
    if text == "any" or (text is None and "://" not in target):
        output.note(f"no signature is checked, so this trusts everybody who can write to {target}")
        return None
    if text is None or not re.fullmatch(r"[0-9a-fA-F]{64}", text.strip()):
        raise typer.BadParameter(
            "--signer needs the 64 characters that `db continuous enable` printed: if they are lost, `--signer any` "
            "trusts everybody who can write to the target"
        )
    return bytes.fromhex(text)


def _time_ms(text: str | None, *, now: datetime) -> int | None:
    return None if text is None else round(parse_past(text, now=now).timestamp() * 1000)


def _address(target: str) -> str:
    if not target:
        raise typer.BadParameter("the target is empty: give a folder, or https://SERVER/BUCKET/FOLDER")
    return target if "://" in target else str(Path(target).absolute())


def _login(file: Path | None) -> str:
    return "" if file is None else output.run(lambda: read_option_file(file, option="--login-file"))
