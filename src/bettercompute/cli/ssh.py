"""`better-compute ssh`: run the local ssh client through a tunnel to a node's SSH server.

A tunnel is a byte stream through the control plane to a node. ssh reaches it by running this program again, with
--stdio, as its ProxyCommand. The host key is stored under the node's id, so changed or reused addresses do not matter.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NoReturn

from bettercompute.cli.client import ApiClient
from bettercompute.cli.light_command import Argument, LightCommand, TrailingArguments, say
from bettercompute.cli.tunnel_client import open_tunnel
from bettercompute.cli.tunnel_ends import finish
from bettercompute.cli.tunnel_streams import LocalStreams, attach
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import SshRequest
from bettercompute.session.tunnels import FAILED_EXIT_CODE, TunnelReason

SUFFIX: Final = ".bc"
"""Appended to a node id, it forms a host name that ssh, scp and similar tools route through a tunnel."""

# The control plane has authenticated the node behind the tunnel, so its host key can be trusted on first use.
HOST_KEY_CHECKING: Final = "accept-new"

CONFIG: Final = """\
# Nodes by their ids, as in web-7{suffix}, for ssh, scp, rsync, git and ansible.
Host *{suffix}
    ProxyCommand {proxy} %n
    StrictHostKeyChecking {host_key_checking}
"""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of `ssh`."""
    parser.add_argument(
        "--config",
        action="store_true",
        help=f"Print what ~/.ssh/config needs, so that ssh, scp, rsync, git and ansible reach NODE{SUFFIX}.",
    )
    parser.add_argument(
        "--stdio", action="store_true", help="Act as ssh's ProxyCommand: relay stdin and stdout to the node's sshd."
    )
    parser.add_argument("--why", metavar="TEXT", default="", help="The reason, for the audit log.")


def run(options: argparse.Namespace) -> int:
    """Print the configuration, act as ssh's ProxyCommand, or start ssh."""
    proxy = proxy_command(options, "ssh")
    if options.config:
        sys.stdout.write(CONFIG.format(suffix=SUFFIX, proxy=proxy, host_key_checking=HOST_KEY_CHECKING))
        sys.stdout.flush()
        return 0
    if not options.words:
        raise refuse(Reason.BAD_REQUEST, "NODE is missing; `better-compute nodes list` shows them")
    destination, *arguments = options.words  # `LightCommand` puts the positional arguments there
    node = destination.rpartition("@")[2].removesuffix(SUFFIX)
    if options.stdio:
        return asyncio.run(_connect(ApiClient.from_environment(options.api), node, SshRequest(why=options.why)))
    settings = settings_for(node, proxy=proxy, host_key_alias=f"{node}{SUFFIX}")
    return execute(destination, arguments, settings, instead=f"exec -it {node}")


def settings_for(target: str, *, proxy: str, host_key_alias: str) -> dict[str, str]:
    """Return the settings with which ssh reaches a node or an instance through a tunnel."""
    return {
        "ProxyCommand": f"{proxy} {shlex.quote(target).replace('%', '%%')}",
        "HostKeyAlias": host_key_alias,
        "StrictHostKeyChecking": HOST_KEY_CHECKING,
    }


def execute(destination: str, arguments: Sequence[str], settings: Mapping[str, str], *, instead: str) -> NoReturn:
    """Replace this process with ssh. `instead` is the command to suggest where ssh is missing."""
    ssh_options = [word for name, value in settings.items() for word in ("-o", f"{name}={value}")]
    try:
        os.execvp("ssh", ["ssh", *ssh_options, destination, *arguments])  # noqa: S606 - no shell is wanted
    except FileNotFoundError:
        raise refuse(
            Reason.INVALID_CONFIG, f"ssh is not installed here; `better-compute {instead}` opens a shell without it"
        ) from None


def proxy_command(options: argparse.Namespace, *command: str) -> str:
    """Return ssh's ProxyCommand, without its last argument: the node or the instance."""
    program = Path(sys.executable).with_name("better-compute")
    words = [str(program)] if program.exists() else [sys.executable, "-m", "bettercompute.cli.better_compute"]
    words += [*command, "--stdio"]
    if options.api:
        words += ["--api", options.api]
    if options.ca_file:
        words += ["--ca-file", str(Path(options.ca_file).absolute())]
    if options.why:
        words += ["--why", options.why]
    # ssh expands % sequences in a ProxyCommand, so a literal % is doubled.
    return shlex.join(words).replace("%", "%%")


async def _connect(api: ApiClient, node: str, request: SshRequest) -> int:
    tunnel = await open_tunnel(api, node, request)
    if isinstance(tunnel, Closed):
        return finish(tunnel, node=node)
    try:
        closed = await attach(tunnel, LocalStreams())
    finally:
        tunnel.close()
    exit_code = finish(closed, node=node)
    if closed.reason == TunnelReason.CONNECT_REFUSED:
        say(f"`better-compute exec {node}` opens a shell without an SSH server")
    return exit_code


COMMAND = LightCommand(
    name="ssh",
    description="SSH into a node through a tunnel.",
    arguments=(
        Argument("NODE", "The node's id, or USER@ID.", required=False),
        Argument("ARGUMENTS", "Extra arguments for ssh: options or a command.", required=False, several=True),
    ),
    add_options=add_options,
    run=run,
    rest=TrailingArguments.EVERYTHING,
    failed_exit_code=FAILED_EXIT_CODE,
)
