"""`better-compute serve`: run the control plane, all of it or some roles."""

from __future__ import annotations

import contextlib
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bettercompute.cli import output
from bettercompute.cli.config_file import ConfigFile
from bettercompute.cli.key_folder import key_folder_options
from bettercompute.cli.signals import interrupt_by_signals, stop_event

if TYPE_CHECKING:
    from bettercompute.server.app import ServerRole
    from bettercompute.server.config import ServerConfig


def serve(
    config: ConfigFile = None,
    role: Annotated[
        list[str] | None, typer.Option("--role", help="api, gateway or worker; may be repeated. Default: all.")
    ] = None,
    log_level: Annotated[str, typer.Option(help="debug, info, warning or error.")] = "info",
    check: Annotated[
        bool, typer.Option("--check", help="Only check the configuration, the files that it names and the keys.")
    ] = False,
) -> None:
    """Run the control plane until SIGTERM or Ctrl-C."""
    output.run(lambda: _serve(config, role, log_level=log_level, check=check))


def _serve(config_path: Path | None, role_names: list[str] | None, *, log_level: str, check: bool) -> None:
    import structlog
    import uvloop

    from bettercompute.daemon.status.systemd import SystemdNotifier
    from bettercompute.pki.keyfiles import KeyFolder
    from bettercompute.server.app import ALL_ROLES, needs_service_keys
    from bettercompute.server.app import ServerRole as Role
    from bettercompute.server.config import load
    from bettercompute.server.gateway_port import with_gateway_port
    from bettercompute.server.keys import check_installation
    from bettercompute.server.logs import configure
    from bettercompute.server.postgres import database, refuse_lost_database, require_shared
    from bettercompute.system import environment, system_world

    if log_level not in {"debug", "info", "warning", "error"}:
        output.fail(f"--log-level {log_level}: one of debug, info, warning, error", code=output.EXIT_USAGE)
    unknown = sorted(set(role_names or ()) - {role.value for role in Role})
    if unknown:
        output.fail(f"--role {unknown[0]}: one of {', '.join(role.value for role in Role)}", code=output.EXIT_USAGE)
    roles = frozenset(Role(name) for name in role_names) if role_names else ALL_ROLES
    config = load(config_path)
    configure(level=log_level)
    if Role.API not in roles:
        # A process without the API must use the API's database, and not start an empty embedded one.
        require_shared(config, has_gateway=Role.GATEWAY in roles)
    if needs_service_keys(roles, config):
        # Check the keys before creating the database, so that the user learns at once which command to run.
        # Without `advertise_url`, the URL that nodes dial is derived from the gateway's certificate.
        needs_certificate = Role.GATEWAY in roles or not config.gateway.advertise_url
        check_installation(
            KeyFolder(config.pki_path), with_gateway=needs_certificate, options=key_folder_options(config_path)
        )
    # If this installation's embedded database has gone missing, do not start an empty one in its place.
    refuse_lost_database(config)
    if check:
        from bettercompute.server.config_check import check_keys, check_start

        check_start(config, roles=roles)
        check_keys(config, roles=roles, world=system_world())
        output.console.print(f"{config_path or 'the default configuration'} is valid", markup=False)
        return
    structlog.get_logger("bettercompute.server").info("configuration", file=str(config_path or "none: using defaults"))
    interrupt_by_signals()
    with contextlib.ExitStack() as stack:
        # Keep systemd from timing out: an embedded database may need crash recovery, or a copy for a newer PostgreSQL.
        with SystemdNotifier(environment()).extending_start():
            dsn = stack.enter_context(database(config))
        if Role.GATEWAY in roles:
            config = with_gateway_port(config)
        uvloop.run(_run(config, dsn=dsn, roles=roles, log_level=log_level))


async def _run(config: ServerConfig, *, dsn: str, roles: frozenset[ServerRole], log_level: str) -> None:
    from bettercompute.daemon.status.systemd import SystemdNotifier
    from bettercompute.server.app import control_plane
    from bettercompute.server.keys import OPERATOR_TOKEN_FILE
    from bettercompute.store import migrations
    from bettercompute.system import environment, system_world
    from bettercompute.transport.streams import tune_garbage_collector

    stop = stop_event()
    if not config.database.dsn:
        # Migrate an embedded database automatically: it has no administrator to run the migrations.
        with SystemdNotifier(environment()).extending_start():
            await migrations.migrate(dsn)
    async with control_plane(
        config, dsn=dsn, roles=roles, world=system_world(), may_supervise=True, log_level=log_level
    ) as running:
        tune_garbage_collector()
        SystemdNotifier(environment()).ready()
        if running.operator_token and sys.stderr.isatty():
            token_file = shlex.quote(str(config.state_path.absolute() / OPERATOR_TOKEN_FILE))
            output.note(
                "to use it, in another terminal:\n"
                f"  export BETTER_COMPUTE_API={running.api_url} BETTER_COMPUTE_TOKEN=$(cat {token_file})\n"
                "  better-compute join-tokens create"
            )
        await stop.wait()
