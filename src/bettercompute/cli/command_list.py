"""The commands of `better-compute`, and the help that lists them.

`better-compute --help` is printed without typer, whose import would take most of its run time.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple


class _MoreCommands(NamedTuple):
    """`where` is the `module:name` of a dictionary that has a command for each of the `names`."""

    where: str
    names: tuple[str, ...]


class LazyCommand(NamedTuple):
    """A lazily imported command. `where` is the `module:name` of a function or a `typer.Typer`."""

    where: str
    summary: str
    takes_program: bool = False
    """The words after `--` are a program and its arguments: see `program_words`."""
    light: bool = False
    """It is a `LightCommand`, which starts without typer."""
    more: _MoreCommands | None = None
    """Subcommands in a separate module, which is slow to import and so is not loaded for the rest of the group."""
    hidden: bool = False
    """It is the spelling of an earlier release, which works but is not listed."""


ABOUT = "Sell virtual machines, GPUs and bare metal, and run the fleet behind them."
API_HELP: Final = "The API's address. Default: BETTER_COMPUTE_API, or the profile."

_CLI = "bettercompute.cli"

# The commands by the heading of `--help` under which they are listed, in that order. A heading names a user's job.
_JOBS: Final = {
    "Sell": {
        "instances": LazyCommand(
            f"{_CLI}.instances.commands:app",
            "Virtual machines (VMs): create, migrate and back up.",
            more=_MoreCommands(f"{_CLI}.instance_tunnels:COMMANDS", ("ssh", "forward", "console", "vnc")),
        ),
        "bookings": LazyCommand(f"{_CLI}.instances.bookings:app", "GPU bookings: reserve GPUs for a period of time."),
        "machines": LazyCommand(f"{_CLI}.machines.commands:app", "Bare metal: inspect, deploy, rent out and wipe it."),
        "capacity": LazyCommand(
            f"{_CLI}.instances.capacity:app", "The hosts of instances and GPUs, and their free capacity."
        ),
        "images": LazyCommand(f"{_CLI}.instances.images:app", "Disk images for instances, and backups."),
        "spread-groups": LazyCommand(
            f"{_CLI}.instances.spread_groups:app", "Groups of instances that are kept on different hosts."
        ),
        "ssh-keys": LazyCommand(f"{_CLI}.instances.ssh_keys:app", "Saved SSH keys, for new and rebuilt instances."),
        "networks": LazyCommand(f"{_CLI}.instances.networks:app", "IP address pools, and private networks."),
        "routers": LazyCommand(f"{_CLI}.instances.routers:app", "Outbound NAT for private-only instances."),
        "reserved-addresses": LazyCommand(
            f"{_CLI}.instances.reserved_addresses:app", "Private IP addresses that outlive instances."
        ),
        "firewalls": LazyCommand(f"{_CLI}.instances.firewalls:app", "Named firewalls: rules that several VMs share."),
        "volumes": LazyCommand(f"{_CLI}.instances.volumes:app", "Volumes: disks in a storage pool that outlive VMs."),
        "addresses": LazyCommand(
            f"{_CLI}.instances.addresses:app", "Floating IP addresses, null routes, and who had an address."
        ),
        "mac-addresses": LazyCommand(
            f"{_CLI}.instances.mac_addresses:app", "MAC addresses that the upstream has bound to public IPv4 addresses."
        ),
        "reverse-dns": LazyCommand(
            f"{_CLI}.instances.reverse_dns:app", "Reverse DNS (PTR) records, and their zone files."
        ),
        "backup-plans": LazyCommand(f"{_CLI}.instances.backup_plans:app", "Backup schedules and retention."),
        "pools": LazyCommand(f"{_CLI}.instances.pools:app", "Storage pools: shared disks on Ceph."),
        "stores": LazyCommand(f"{_CLI}.instances.stores:app", "Backup storage: S3 buckets and web servers."),
    },
    "Bill": {
        "customers": LazyCommand(f"{_CLI}.customers.commands:app", "Customers, their quotas and suspensions."),
        "plans": LazyCommand(f"{_CLI}.customers.plans:app", "The sizes and prices at which instances are sold."),
        "prices": LazyCommand(f"{_CLI}.customers.prices:app", "The prices of everything that no plan includes."),
        "locations": LazyCommand(f"{_CLI}.customers.locations:app", "The sites in which instances are sold."),
        "quotes": LazyCommand(f"{_CLI}.customers.quotes:app", "What an order or a change would cost."),
        "ledger": LazyCommand(f"{_CLI}.customers.ledger:app", "What customers owe, and for what."),
        "account": LazyCommand(
            f"{_CLI}.customers.commands:account_app", "For a customer: your quotas, and your cost so far."
        ),
        "servers": LazyCommand(f"{_CLI}.customers.servers:app", "For a customer: the servers that you rent."),
    },
    "Work on nodes": {
        "nodes": LazyCommand(f"{_CLI}.nodes:app", "The fleet's nodes."),
        "script": LazyCommand(f"{_CLI}.script:script", "Run a program or a script on nodes.", takes_program=True),
        "run": LazyCommand(f"{_CLI}.run:run", "Run a command on nodes and wait for the results."),
        "exec": LazyCommand(f"{_CLI}.exec:COMMAND", "Run a program on a node, or open a shell.", light=True),
        "ssh": LazyCommand(f"{_CLI}.ssh:COMMAND", "SSH into a node through a tunnel.", light=True),
        "forward": LazyCommand(f"{_CLI}.forward:COMMAND", "Forward local ports to a node.", light=True),
        "cp": LazyCommand(f"{_CLI}.copy:COMMAND", "Copy files to nodes, or from one.", light=True),
        "logs": LazyCommand(f"{_CLI}.logs:logs", "Print the logs of a node, or follow them."),
    },
    "Change many nodes": {
        "rollouts": LazyCommand(f"{_CLI}.rollouts:app", "Apply changes to many nodes, a few at a time."),
        "specs": LazyCommand(f"{_CLI}.spec:app", "Desired state of nodes."),
        "commands": LazyCommand(f"{_CLI}.commands:app", "Commands and their results."),
        "approve": LazyCommand(f"{_CLI}.approve:approve", "Review and approve destructive runs."),
        "secrets": LazyCommand(f"{_CLI}.secrets:app", "Secrets that commands refer to."),
        "releases": LazyCommand(f"{_CLI}.releases:app", "Signed releases of bcd."),
    },
    "Add nodes": {
        "join-tokens": LazyCommand(f"{_CLI}.tokens:app", "Join tokens for machines."),
        "daemon": LazyCommand(f"{_CLI}.install_script:app", "Install bcd on machines."),
    },
    "Watch": {
        "doctor": LazyCommand(f"{_CLI}.doctor:doctor", "Check database, gateways, keys and nodes."),
        "events": LazyCommand(f"{_CLI}.events:events", "List what happened in the fleet, or follow it."),
        "audit": LazyCommand(f"{_CLI}.audit:audit", "List who changed what, and why."),
        "tunnels": LazyCommand(f"{_CLI}.tunnels:app", "Tunnels into nodes: terminals, programs and ports."),
        "webhooks": LazyCommand(f"{_CLI}.webhooks:app", "Send events to a program or a chat."),
    },
    "Give access": {
        "login": LazyCommand(f"{_CLI}.login:login", "Sign in with your company account."),
        "logout": LazyCommand(f"{_CLI}.login:logout", "End the session that login has saved."),
        "api-tokens": LazyCommand(f"{_CLI}.api_tokens:app", "API tokens: who may do what, on which nodes."),
        "users": LazyCommand(f"{_CLI}.users:app", "People who sign in with a company account."),
    },
    "In an incident": {
        "dispatch": LazyCommand(f"{_CLI}.dispatch:app", "The kill switch: stop sending commands to nodes."),
        "recovery": LazyCommand(f"{_CLI}.recovery:app", "After a database restore: decide which work resumes."),
        "support-bundle": LazyCommand(f"{_CLI}.support_bundle:support_bundle", "Write an archive for a bug report."),
    },
    "Run the control plane": {
        "serve": LazyCommand(f"{_CLI}.serve:serve", "Run the control plane until it is stopped."),
        "install-units": LazyCommand(
            f"{_CLI}.install_units:install_units", "Install systemd units for the control plane."
        ),
        "gateways": LazyCommand(f"{_CLI}.gateways:app", "The gateways that hold the nodes' sessions."),
        "db": LazyCommand(f"{_CLI}.database:app", "The database: schema, roles, backup and restore."),
        "pki": LazyCommand(f"{_CLI}.pki:app", "The control plane's keys and the gateways' certificates."),
    },
    "Try it out": {
        "dev": LazyCommand(f"{_CLI}.dev:dev", "Run database, control plane and nodes on this machine."),
        "sim": LazyCommand(f"{_CLI}.sim:app", "Simulate a fleet on virtual time."),
    },
}
_SHOWN: Final = {name: command for job in _JOBS.values() for name, command in job.items()}
FORMER_NAMES: Final = {"token": "join-tokens", "api-token": "api-tokens", "gateway": "gateways", "spec": "specs"}

COMMANDS: Final = {
    **_SHOWN,
    **{former: _SHOWN[name]._replace(hidden=True) for former, name in FORMER_NAMES.items()},
    "resume": LazyCommand(f"{_CLI}.run:resume", "Resume a run that was paused or has halted.", hidden=True),
}

# Matches the layout of typer's help pages.
_COLUMNS_MIN: Final = 50
_COLUMNS_MAX: Final = 78

_OPTIONS: Final = {
    "--version": "Print the version.",
    "--install-completion": "Install completion for the current shell.",
    "--show-completion": "Show completion for the current shell, to copy it or customize the installation.",
    "-h, --help": "Show this message and exit.",
}


def help_text() -> str:
    """Return the list of commands, as wide as the terminal."""
    import shutil  # lazy, like textwrap: every command imports this module, and only the help needs them
    import textwrap

    columns = max(min(shutil.get_terminal_size().columns - 2, _COLUMNS_MAX), _COLUMNS_MIN)
    lines = [
        "Usage: better-compute [OPTIONS] COMMAND [ARGS]...",
        "",
        *textwrap.wrap(ABOUT, columns, initial_indent="  ", subsequent_indent="  "),
        "",
        "Options:",
        *_definitions(_OPTIONS.items(), columns),
        *help_sections(columns),
    ]
    return "\n".join(lines) + "\n"


def help_sections(columns: int) -> list[str]:
    """Return the lines that list the commands by job."""
    lines = []
    width = max(map(len, _SHOWN))  # the same in every section, so that all summaries line up
    for title, job in _JOBS.items():
        rows = [(name.ljust(width), command.summary) for name, command in job.items()]
        lines += ["", f"{title}:", *_definitions(rows, columns)]
    return lines


def _definitions(rows: Iterable[tuple[str, str]], columns: int) -> list[str]:
    """Lay out (name, text) rows in two columns, with the texts wrapped to a line of `columns` characters."""
    import textwrap

    rows = list(rows)
    width = max(len(name) for name, _ in rows) + 2
    lines = []
    for name, text in rows:
        first, *more = textwrap.wrap(text, columns - width - 2)
        lines += [f"  {name:<{width}}{first}", *(f"  {'':<{width}}{line}" for line in more)]
    return lines
