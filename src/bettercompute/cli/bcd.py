"""`bcd`: the node daemon, and the commands that operators run on the node itself.

It uses argparse and imports each command lazily: typer and rich together cost more memory than the daemon's whole
session, and `bcd status` must answer at once. Results go to standard output, everything else to standard error; a
failure is one sentence and an exit code. See docs/install/daemon.md, "Commands".
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Callable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from bettercompute import __version__
from bettercompute.cli.plain_parser import PlainParser
from bettercompute.daemon import footprint, launcher
from bettercompute.daemon.launcher import DEFAULT_CONFIG, Launch
from bettercompute.errors import BetterComputeError, Bug, Refused
from bettercompute.logs import stream
from bettercompute.text import files
from bettercompute.text.redaction import redacted
from bettercompute.text.terminal import json_line, replace_unencodable_characters

if TYPE_CHECKING:
    from bettercompute.daemon.config import DaemonConfig
    from bettercompute.daemon.status.server import DaemonStatus

# Exit codes as in `cli.exit_codes`: 1 the work failed, 2 you must change something, 3 try again later.
EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_UNAVAILABLE = 3
# From `bcd status`: the node needs a new join token.
EXIT_NEEDS_REJOIN = 4

_TRANSIENT_STATUSES = frozenset({4, 8, 14})  # DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, UNAVAILABLE

TOKEN_BYTES_MAX = 64 * 1024


def main() -> None:
    """Run the command line, or hand over to the release that an upgrade has installed."""
    started = launcher.launch(sys.argv[1:])
    # structlog imports these if they are installed, which would waste a tenth of an idle daemon's memory.
    for unused in ("rich", "greenlet"):
        sys.modules[unused] = None  # type: ignore[assignment]  # None makes the import fail
    footprint.import_shutil()
    stream.standard_error()
    replace_unencodable_characters()
    if not started.trial:
        sys.exit(run(sys.argv[1:], started))
    # This release is on trial: an upgrade has just installed it, and is rolled back unless it is confirmed.
    code: object = EXIT_FAILED
    try:
        code = run(sys.argv[1:], started)
    except SystemExit as end:  # raised by argparse
        code = end.code
    except Exception as error:
        launcher.note_error(started, redacted(f"{type(error).__name__}: {error}"))
        raise
    # systemd does not restart after exit code 2, but an unconfirmed upgrade needs a restart to roll back.
    # `on_trial` looks again, because the upgrade may have been confirmed while the daemon ran.
    sys.exit(EXIT_FAILED if code == EXIT_USAGE and launcher.on_trial(started) else code)


def run(arguments: list[str], started: Launch | None = None) -> int:
    """Run one command and return its exit code. `started` says how this process was started."""
    try:
        options = _parser().parse_all(arguments)
        options.started = started
        command: Callable[[argparse.Namespace], int] = options.command
        return command(options)
    except Bug:
        raise
    except BetterComputeError as error:
        sentence = error.message
        code = EXIT_UNAVAILABLE if error.status in _TRANSIENT_STATUSES else EXIT_USAGE
    except OSError as error:
        # An OS error, such as a full disk. Avoid EXIT_USAGE, because systemd would not restart the daemon.
        file_prefix = f"{error.filename}: " if error.filename else ""
        sentence, code = f"{file_prefix}{error.strerror or error}", EXIT_FAILED
    except KeyboardInterrupt:
        return 130  # as a shell reports SIGINT
    if started is not None:
        launcher.note_error(started, redacted(sentence))
    return _fail(sentence, code=code)


def node(options: argparse.Namespace) -> int:
    """Run the daemon until it is stopped."""
    footprint.make_imports_lean()

    import asyncio

    from bettercompute.daemon.agent import Agent
    from bettercompute.daemon.identity.store import IdentityStore
    from bettercompute.daemon.identity.tpm import Tpm
    from bettercompute.daemon.logs import set_up
    from bettercompute.daemon.node import CurrentConfig, NodeParts
    from bettercompute.daemon.releases import Releases
    from bettercompute.daemon.status.systemd import SystemdNotifier
    from bettercompute.system import environment, system_world

    config = _config(options)
    world = system_world()
    started = options.started
    set_up(config.log)
    releases = None  # without a launcher, the daemon cannot switch to another release
    if started is not None:
        releases = Releases(config.state_dir, started, config_path=options.config, clock=world.clock)
    parts = NodeParts(
        world=world,
        config=CurrentConfig(config),
        environment=environment(),
        identities=IdentityStore(config.state_dir, tpm=Tpm(config.tpm_device)),
        notifier=SystemdNotifier(environment()),
        releases=releases,
    )

    async def run_agent() -> bool:
        """Return True if the agent ended to switch to another release, and False if it was stopped."""
        agent = Agent(parts, config_path=options.config, adopt=options.adopt)
        await agent.run()
        return not agent.stop.is_set()

    switches_release = asyncio.run(run_agent())
    if switches_release:
        parts.notifier.switching_release()
        launcher.restart(started)
    return 0


def site(options: argparse.Namespace) -> int:
    """Run the daemon as a site agent, or say at once why this host cannot be one."""
    from bettercompute.daemon.identity.store import IdentityStore
    from bettercompute.daemon.identity.tpm import Tpm
    from bettercompute.daemon.site.host import check_host
    from bettercompute.pki.identity import ROLE_SITE

    config = _config(options)
    identity = IdentityStore(config.state_dir, tpm=Tpm(config.tpm_device)).load()
    # Without an identity, assume the right role: the daemon will import an identity, or say how to get one.
    check_host(config.boot, role=ROLE_SITE if identity is None else identity.record.role)
    return node(options)


def ramdisk(options: argparse.Namespace) -> int:
    """Run the daemon in a machine that a site agent has booted."""
    from bettercompute.daemon.ramdisk_process import run_ramdisk

    run_ramdisk(options.root)
    return 0


def check(options: argparse.Namespace) -> int:
    """Say whether this bcd can run on this host."""
    from bettercompute.daemon.agent import Agent
    from bettercompute.daemon.handlers import handler_modules
    from bettercompute.daemon.identity import tpm_tls
    from bettercompute.daemon.identity.store import IdentityStore
    from bettercompute.daemon.identity.tpm import Tpm
    from bettercompute.protocol.statuses import Reason, refuse

    config = _config(options)
    identity = IdentityStore(config.state_dir, tpm=Tpm(config.tpm_device)).load()
    if identity is None and config.identity_import is None:
        raise refuse(Reason.NOT_JOINED, f"this node has no identity in {config.state_dir}: join it with `bcd join`")
    if identity is not None:
        tpm_tls.prepare(identity.key)  # not every OpenSSL can use a key in a TPM
    site_facts = {}
    if identity is not None and config.boot.configured:
        from bettercompute.daemon.site.host import IPMITOOL_MISSING, check_host, find_ipmitool

        check_host(config.boot, role=identity.record.role)
        site_facts["ipmitool"] = find_ipmitool() or IPMITOOL_MISSING
        site_facts["passwords"] = (
            "kept from operators: their programs run neither as root nor as bcd's own user"
            if config.access.guards_bmc_passwords
            else "operators' programs may read those of BMCs, because of `reveal_bmc_passwords` under [boot]"
        )
    # Import these modules to detect an incomplete installation.
    loaded_modules = {Agent.__module__, *(name for name, _ in handler_modules())}
    facts = {
        "version": __version__,
        "node": "" if identity is None else identity.record.node_id,
        "configuration": str(options.config),
        "parts": len(loaded_modules),
        **site_facts,
    }
    if options.json:
        _print_json(facts)
    else:
        _print_facts(facts)
    return 0


def status(options: argparse.Namespace) -> int:
    """Print the daemon's status. Exit code 0 only if it is connected."""
    from bettercompute.daemon.status.server import ask

    config = _config(options)
    report = ask(config.state_dir, identity_import=config.identity_import)
    if options.json:
        _print_json({**asdict(report), "connected": report.connected, "needs_rejoin": report.needs_rejoin})
    else:
        _print_facts(_status_facts(report))
    if report.connected:
        return 0
    return EXIT_NEEDS_REJOIN if report.needs_rejoin else EXIT_FAILED


def join(options: argparse.Namespace) -> int:
    """Get this machine an identity, or replace the one it has."""
    import asyncio

    from bettercompute.cli import units
    from bettercompute.daemon.identity.machine import volatile_state_warning
    from bettercompute.daemon.logs import set_up
    from bettercompute.daemon.maintenance import JoinedBefore, JoinRequest, join_here
    from bettercompute.system import environment, system_world

    config = _config(options)
    set_up(config.log)
    request = JoinRequest(
        config=config,
        token=_token(options),
        role=options.role.strip().lower(),
        # Users may type a host name with capitals, but node ids are lower case.
        node_id=options.node_id.strip().lower(),
        attestor=options.attestor,
        evidence=_evidence(options),
        rejoin=options.rejoin,
        environment=environment(),
        world=system_world(),
    )
    joined = asyncio.run(join_here(request))
    if warning := volatile_state_warning(config, role=joined.role):
        _note(f"warning: {warning}")
    if options.json:
        _print_json(asdict(joined))
    elif isinstance(joined, JoinedBefore):
        _note(
            f"this machine has joined already, as {joined.node_id}, and the token was not used; "
            "`bcd rejoin` would give it a new identity"
        )
    else:
        daemon = "site" if joined.role == "site" else "node"
        start = units.start_command("bcd", options.config) or f"bcd {daemon}{_config_option(options.config)}"
        _note(f"joined as {joined.node_id} (site {joined.site}, role {joined.role}); run `{start}` if it is not up")
    return 0


def _config_option(path: Path | None) -> str:
    """Return the option that a suggested command needs to find this configuration."""
    if path in {None, DEFAULT_CONFIG, launcher.default_config()}:
        return ""
    return f" --config {shlex.quote(str(path))}"


def install_unit(options: argparse.Namespace) -> int:
    """Install a systemd unit for the daemon of this installation."""
    from bettercompute.cli import units
    from bettercompute.cli.host_choices import HostChoices
    from bettercompute.system import environment

    config_path = None if options.config == DEFAULT_CONFIG else options.config
    paths = units.service_paths("bcd", per_user=options.user, config=config_path, variables=environment())
    choices = HostChoices(
        paths.config,
        allow_root=options.allow_root,
        release_keys=options.release_key,
        websocket_url=options.websocket_url,
        proxy_ca_file=options.proxy_ca_file,
    )
    text = units.unit("bcd", paths, command=["bettercompute.cli.bcd", "node"])
    existing = units.installed("bcd", paths)  # before this run: a first installation still has to join
    written = units.install("bcd", paths, {"bcd": text})
    if unwritten_settings := choices.write():
        _note(f"warning: {paths.config} has settings and is kept: write into it {'; '.join(unwritten_settings)}")
    if not paths.per_user:
        try:
            written.append(units.install_accounts("bcd"))
        except Refused as refused:  # the node must be able to run without these accounts
            _note(f"{refused.message}. Until then operators' programs run as `nobody`")
    units.compile_byte_code()
    if options.quiet:
        return 0
    _write("".join(f"{path}\n" for path in written))
    program = shlex.quote(str(units.program("bcd")))
    join_step = [] if "bcd" in existing else [f"{program} join{_config_option(paths.config)}"]
    _note("\n  ".join(["next:", *join_step, *units.start_steps(paths, ["bcd"], existing=existing)]))
    return 0


def tpm_show(options: argparse.Namespace) -> int:
    """Print the digest that an operator needs to register this machine's TPM."""
    from bettercompute.daemon.identity.tpm import Tpm
    from bettercompute.daemon.identity.tpm_endorsement import read_certificate_file, read_endorsement
    from bettercompute.pki.tpm import endorsement_sha256

    config = _config(options)
    tpm = Tpm(config.tpm_device)
    endorsement = read_endorsement(tpm, configured=read_certificate_file(config.tpm_certificate))
    digest = endorsement_sha256(endorsement.key)
    facts = {"device": str(tpm.device), "ek_sha256": digest, "certificate_issuer": endorsement.issuer}
    if endorsement.problem:
        _note(
            f"{endorsement.problem}: get this TPM's from the manufacturer and set `certificate` under [tpm], or set "
            "`require_certificate = false` under [tpm] on the control plane"
        )
    if options.json:
        _print_json(facts)
        return 0
    _print_facts(facts)
    _note(f"to register it:  better-compute join-tokens create --attestor tpm --ek-sha256 {digest} --node-id NODE")
    return 0


def journal_check(options: argparse.Namespace) -> int:
    """Read every row of the journal and report whether it is intact."""
    from bettercompute.daemon.maintenance import check_journal

    report = check_journal(_config(options).state_dir)
    if options.json:
        _print_json(report)
    else:
        _print_facts(report)
    if report["sound"]:
        return 0
    return _fail("the journal is damaged: `bcd node` will set it aside and begin a new one", code=EXIT_FAILED)


def clock_reset(options: argparse.Namespace) -> int:
    """Reset the node's stored estimate of server time to this host's clock."""
    from bettercompute.daemon.maintenance import reset_clock
    from bettercompute.system import system_world

    was_ms, now_ms = reset_clock(_config(options).state_dir, world=system_world())
    _note(f"the node's server time is now {_time(now_ms)}; it was {_time(was_ms)}")
    return 0


class _PrintVersion(argparse.Action):
    """Prints the version. The commit is looked up only then, because in a checkout the lookup runs git."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        from bettercompute.commit import describe_version, own_commit

        _write(describe_version(__version__, commit=own_commit()) + "\n")
        parser.exit()


def _parser() -> PlainParser:
    parser = PlainParser(prog="bcd", description="The node daemon of better-compute.")
    parser.add_argument("--version", action=_PrintVersion, nargs=0, help="print the version")
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    for name, rejoin, help_ in (
        ("join", False, "join the fleet, with a token from `better-compute join-tokens add`"),
        ("rejoin", True, "replace this machine's identity, even while the daemon runs; the journal is kept"),
    ):
        join_parser = _command(commands, name, join, help_)
        join_parser.set_defaults(rejoin=rejoin)
        token = join_parser.add_mutually_exclusive_group()
        # A token copied across line breaks arrives as several words, which are joined again.
        token.add_argument(
            "word", nargs="*", default="", metavar="TOKEN", help="the join token (visible in the process list)"
        )
        token.add_argument("--token", metavar="TOKEN", help="the join token, as an option")
        token.add_argument(
            "--token-file", metavar="FILE", help="read the token from this file (default: standard input)"
        )
        join_parser.add_argument("--role", default="node", help="the node's role (default: node)")
        join_parser.add_argument(
            "--node-id", default="", metavar="ID", help="the node id to request (default: the token's, else the host's)"
        )
        join_parser.add_argument(
            "--attestor", default="", metavar="NAME", help="how this machine proves its identity (default: the token's)"
        )
        join_parser.add_argument(
            "--evidence-file",
            metavar="FILE",
            help="with --attestor discovery: the assertion that the site agent signed",
        )
        join_parser.add_argument("--json", action="store_true", help="print JSON")

    for daemon_parser in (
        _command(commands, "node", node, "run the daemon until it is stopped"),
        _command(commands, "site", site, "run the daemon as a site agent, which answers machines that boot by PXE"),
    ):
        daemon_parser.add_argument(
            "--adopt", action="store_true", help="run although the identity belongs to another machine"
        )
    ramdisk_help = "run the daemon in the ramdisk that a site agent boots, to inspect, wipe and write disks"
    ramdisk_parser = commands.add_parser("ramdisk", help=ramdisk_help, description=ramdisk_help)
    ramdisk_parser.set_defaults(command=ramdisk, parser=ramdisk_parser)
    ramdisk_parser.add_argument(
        "--root", type=Path, metavar="FOLDER", help="simulate a machine in this folder, with files as its disks"
    )
    status_parser = _command(commands, "status", status, "show the daemon's status; exits 0 only when it is connected")
    status_parser.add_argument("--json", action="store_true", help="print JSON")

    check_parser = _command(commands, "check", check, "check this installation, its configuration and its identity")
    check_parser.add_argument("--json", action="store_true", help="print JSON")

    install_parser = _command(commands, "install-unit", install_unit, "install a systemd unit for this daemon")
    install_parser.set_defaults(config=DEFAULT_CONFIG)
    install_parser.add_argument("--user", action="store_true", help="install a user service, for `systemctl --user`")
    install_parser.add_argument("--allow-root", action="store_true", help="let operators run programs as root")
    install_parser.add_argument(
        "--release-key",
        action="append",
        type=Path,
        default=[],
        metavar="FILE",
        help="trust releases signed with this public key; may be repeated",
    )
    install_parser.add_argument(
        "--websocket-url", default="", metavar="URL", help="wss://HOST:PORT, behind a proxy that intercepts TLS"
    )
    install_parser.add_argument("--proxy-ca-file", default="", metavar="FILE", help="the CA of that proxy")
    install_parser.add_argument("--quiet", action="store_true", help="print only warnings")

    journal = _group(commands, "journal", "the node's record of commands, and of undelivered results and events")
    check_parser = _command(journal, "check", journal_check, "read the whole journal; the daemon must be stopped")
    check_parser.add_argument("--json", action="store_true", help="print JSON")
    tpm = _group(commands, "tpm", "the TPM of this machine")
    show_parser = _command(
        tpm, "show", tpm_show, "print the digest for `better-compute join-tokens add --attestor tpm`"
    )
    show_parser.add_argument("--json", action="store_true", help="print JSON")
    clock = _group(commands, "clock", "the node's estimate of the control plane's time")
    _command(
        clock,
        "reset",
        clock_reset,
        "trust this host's clock after a gateway reported a time far in the future; stop the daemon first",
    )
    return parser


def _group(
    commands: argparse._SubParsersAction[PlainParser], name: str, help_: str
) -> argparse._SubParsersAction[PlainParser]:
    parser = commands.add_parser(name, help=help_, description=help_)
    return parser.add_subparsers(title="commands", metavar="COMMAND", required=True)


def _command(
    commands: argparse._SubParsersAction[PlainParser],
    name: str,
    command: Callable[[argparse.Namespace], int],
    help_: str,
) -> argparse.ArgumentParser:
    parser = commands.add_parser(name, help=help_, description=help_)
    parser.set_defaults(command=command, parser=parser)
    parser.add_argument(
        "--config",
        type=Path,
        default=launcher.default_config(),
        metavar="FILE",
        help=f"the configuration (default: {DEFAULT_CONFIG}, else ~/.config/bcd/config.toml, else the defaults)",
    )
    return parser


def _config(options: argparse.Namespace) -> DaemonConfig:
    from bettercompute.daemon import config

    return config.load(options.config)


def _token(options: argparse.Namespace) -> str:
    """Return the join token from the arguments, else from --token-file, else from standard input."""
    from bettercompute.protocol.statuses import Reason, refuse

    token = "".join(options.word) if options.word else options.token
    if token is not None:
        if os.path.lexists(token):
            raise refuse(Reason.BAD_REQUEST, f"{token} is a file, not a token: use --token-file {shlex.quote(token)}")
        return str(token).strip()
    if options.token_file is None:
        if sys.stdin.isatty():
            _note("paste the token that `better-compute join-tokens create` printed, then press Enter")
            return _read_pasted_token()
        try:
            return files.decode(sys.stdin.buffer.read(TOKEN_BYTES_MAX)).strip()
        except ValueError as error:
            raise refuse(Reason.BAD_REQUEST, f"the token on standard input cannot be read: {error}") from None
    path = Path(options.token_file)
    try:
        return files.read(path, limit_bytes=TOKEN_BYTES_MAX).strip()
    except (OSError, ValueError) as error:
        why = files.missing(path) if isinstance(error, FileNotFoundError) else error
        raise refuse(Reason.BAD_REQUEST, f"--token-file {path} cannot be read: {why}") from None


def _read_pasted_token() -> str:
    """Read pasted lines until they form a token. A token copied from a terminal may span several lines."""
    from bettercompute.errors import Refused
    from bettercompute.pki.join_token import PREFIX, parse_token

    text = ""
    while (line := sys.stdin.readline(TOKEN_BYTES_MAX)).strip():
        text += line
        try:
            parse_token(text)
        except Refused:
            if text.strip().startswith(PREFIX) and len(text) < TOKEN_BYTES_MAX:
                continue  # its end may be in the next line
        break
    return text


def _evidence(options: argparse.Namespace) -> bytes:
    from bettercompute.protocol.statuses import Reason, refuse

    if options.evidence_file is None:
        return b""
    try:
        with Path(options.evidence_file).open("rb") as file:
            return file.read(TOKEN_BYTES_MAX)
    except OSError as error:
        raise refuse(Reason.BAD_REQUEST, f"--evidence-file {options.evidence_file} cannot be read: {error}") from None


def _status_facts(report: DaemonStatus) -> dict[str, object]:
    return {
        "state": report.state,
        "why": report.reason,
        "since": _time(report.since_ms),
        "next dial in": f"{report.next_dial_in_ms / 1000:.0f} s" if report.next_dial_in_ms else "",
        "node": report.node_id,
        "site": report.site,
        "role": report.role,
        "version": report.version,
        "gateway": f"{report.gateway_url} ({report.gateway_id})" if report.connected else report.gateway_url,
        "epoch": report.epoch or "",
        "certificate until": _time(report.certificate_not_after_ms),
        "running": ", ".join(report.running_commands),
        "unacked": f"{report.unacked_results} results, {report.unacked_events} events",
        "journal": f"{report.journal_id}, {report.journal_bytes / 1024:.0f} KiB",
        **{f"condition {condition.type}": condition.message or condition.reason for condition in report.conditions},
        **{f"refused {name}": f"{count} times" for name, count in report.refusals.items()},
    }


def _print_json(value: object) -> None:
    _write(json_line(value) + "\n")


def _print_facts(facts: Mapping[str, object]) -> None:
    shown = {name: str(value) for name, value in facts.items() if value not in (None, "")}
    width = max(map(len, shown), default=0)
    _write("".join(f"{name:<{width}}  {value}\n" for name, value in shown.items()))


def _write(text: str) -> None:
    """Print a result. If that fails, exit with an error message, or silently for a closed pipe."""
    if sys.stdout is None:  # the caller closed it and wants no output
        return
    try:
        sys.stdout.write(text)
        sys.stdout.flush()
    except OSError as error:
        # Otherwise the flush at exit would fail again, and Python would print an error.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if not isinstance(error, BrokenPipeError):
            _note(f"error: the results cannot be written: {error.strerror}")
        sys.exit(EXIT_FAILED)


def _note(sentence: str) -> None:
    sys.stderr.write(sentence + "\n")


def _fail(sentence: str, *, code: int) -> int:
    sys.stderr.write(f"error: {redacted(sentence)}\n")
    return code


def _time(time_ms: int) -> str:
    from datetime import UTC, datetime

    if not time_ms:
        return ""
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(sep=" ", timespec="seconds")


if __name__ == "__main__":
    main()
