"""`better-compute install-units`: install systemd units for the control plane."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Annotated

import typer

from bettercompute.cli import output
from bettercompute.errors import Refused

NAME = "better-compute"
PACKAGED_UNIT = Path(f"/usr/lib/systemd/system/{NAME}.service")
ROLES = ("api", "gateway", "worker")


def install_units(
    config: Annotated[
        Path | None,
        typer.Option("--config", help="The configuration file. Default: /etc/better-compute/config.toml."),
    ] = None,
    role: Annotated[
        list[str] | None, typer.Option("--role", help="A separate unit for api, gateway or worker; may be repeated.")
    ] = None,
    user: Annotated[bool, typer.Option("--user", help="Install a user service, for `systemctl --user`.")] = False,
    backups: Annotated[
        Path | None,
        typer.Option(
            "--backups", metavar="DIR", help="Add a timer that backs up to DIR nightly and keeps the newest 14."
        ),
    ] = None,
) -> None:
    """Write systemd units for this installation, and the files they need. An existing configuration is kept."""
    if unknown := sorted(set(role or ()) - set(ROLES)):
        output.fail(f"--role {unknown[0]}: one of {', '.join(ROLES)}", code=output.EXIT_USAGE)
    output.run(lambda: _install(config, role or [], per_user=user, backups=backups and backups.absolute()))


def _install(config: Path | None, roles: list[str], *, per_user: bool, backups: Path | None) -> None:
    """Write the units and print the next steps. `per_user` installs a user service instead of a system service."""
    from bettercompute.cli import backup_timer, units
    from bettercompute.system import environment

    paths = units.service_paths(NAME, per_user=per_user, config=config, variables=environment())
    module = "bettercompute.cli.better_compute"
    commands = _service_commands(roles)
    unit_texts = {
        name: units.unit(NAME, paths, command=[module, *words], unit_name=name) for name, words in commands.items()
    }
    existing = units.installed(NAME, paths)  # the unit files from an earlier run, by service name
    system_user = "" if per_user else NAME
    was_installed_before = bool(existing) or (not per_user and PACKAGED_UNIT.exists())
    if backups is not None:
        backup_timer.check_folder(backups, user=system_user)
        if was_installed_before and not roles and NAME not in existing:
            unit_texts = {}  # add only the timer: per-role units or the packaged unit already run the service
    written = units.install(NAME, paths, unit_texts, user=system_user)
    if backups is not None:
        written += backup_timer.install(NAME, paths, module=module, folder=backups, user=system_user)
    for path in written:
        output.console.print(str(path), markup=False)
    units.compile_byte_code()

    # Everything is installed. The rest prints the steps that are left to the operator.
    program = _program_command(per_user=per_user)
    config_option = f"--config {shlex.quote(str(paths.config))}"
    # A server that runs only a gateway needs no setup: it uses the database and the keys of another server.
    gateway_only = set(roles) == {"gateway"}
    needs_migration = bool(unit_texts) and _has_external_database(paths.config) and not gateway_only
    is_first_install = not was_installed_before and not gateway_only
    may_be_upgrade = bool(existing and unit_texts) and not gateway_only
    setup = ["db migrate"] if needs_migration else []
    if may_be_upgrade:
        output.note(f"if this is an upgrade, back up first: {program} db backup FILE {config_option}")
    elif is_first_install:
        setup += ["pki init", "pki issue-gateway --san NAME_THAT_NODES_DIAL"]
    steps = [f"{program} {subcommand} {config_option}" for subcommand in setup]
    steps += units.start_steps(paths, unit_texts, existing=existing)
    if backups is not None:
        steps += _timer_steps(paths.systemctl, earlier_steps=steps)
    output.note("\n  ".join(["next:", *steps]))
    if is_first_install and not needs_migration:
        output.note(f"if you set database.dsn in {paths.config}, run `{NAME} db migrate` first")
    if backups is not None:
        output.note(
            f"each backup holds the database, the key folder and {paths.config.name}, so encrypt the copies that you "
            f"take off this host. A restore also needs {paths.config.with_name('environment')}, the files that the "
            "configuration names, such as the API's certificate, and CA keys that you keep offline: save those yourself"
        )


def _program_command(*, per_user: bool) -> str:
    """Return the shell words that run this program under the service's account."""
    program = shlex.quote(str(Path(sys.executable).with_name(NAME)))
    return program if per_user else f"runuser -u {NAME} -- {program}"


def _timer_steps(systemctl: str, *, earlier_steps: list[str]) -> list[str]:
    """Return the commands that start the backup timer, with a reload unless an earlier step has one."""
    from bettercompute.cli import backup_timer

    reload, enable = f"{systemctl} daemon-reload", f"{systemctl} enable --now {backup_timer.SERVICE}.timer"
    return [enable] if reload in earlier_steps else [reload, enable]


def _service_commands(roles: list[str]) -> dict[str, list[str]]:
    """Return each service's arguments by its name: one service per role, or a single one for all roles."""
    return {f"{NAME}-{role}": ["serve", "--role", role] for role in roles} or {NAME: ["serve"]}


def _has_external_database(config: Path) -> bool:
    from bettercompute.server.config import load

    try:
        return bool(load(config).database.dsn)
    except Refused as refused:  # the units are written, and valid once the file is corrected
        output.note(f"warning: {refused.message}")
        return False
