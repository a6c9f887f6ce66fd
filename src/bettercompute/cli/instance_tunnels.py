"""`better-compute instances ssh`, `forward`, `console` and `vnc`: get into an instance without a public address."""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import sys
from collections.abc import Mapping
from typing import Any, Final, NoReturn

from bettercompute.cli import forward, ssh
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.light_command import Argument, LightCommand, TrailingArguments, say
from bettercompute.cli.raw_terminal import RawTerminal
from bettercompute.cli.tunnel_client import ClientTunnel, open_tunnel
from bettercompute.cli.tunnel_ends import finish
from bettercompute.cli.tunnel_streams import LocalStreams, attach
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import PORT_MAX, ConsoleRequest, SshRequest, TcpRequest
from bettercompute.session.tunnels import FAILED_EXIT_CODE

__all__ = ["COMMANDS"]

# The suffix of an instance's host name for ssh. It is not `.bc`, which ~/.ssh/config already matches for nodes.
_SUFFIX: Final = ".instance"
# Ctrl-], as in virsh and telnet.
_ESCAPE: Final = b"\x1d"
# A serial line has no EOF. So once piped input has ended, the console closes after this many seconds without output.
_QUIET_S: Final = 2.0

_INSTANCE: Final = Argument("INSTANCE", "The instance's name or id.")


def _add_why(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--why", metavar="TEXT", default="", help="The reason, for the audit log.")


def _fetch_instance(options: argparse.Namespace, name: str) -> tuple[ApiClient, Mapping[str, Any]]:
    api = ApiClient.from_environment(options.api)
    return api, api.get(path_of("instances", name))


def _single_instance_name(options: argparse.Namespace) -> str:
    if len(options.words) > 1:
        raise refuse(Reason.BAD_REQUEST, f"{options.words[1]!a} is one argument too many: name one instance")
    return str(options.words[0])


def _add_ssh_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--user", "-l", metavar="USER", help="The account in the instance, as in USER@INSTANCE.")
    parser.add_argument(
        "--config",
        action="store_true",
        help=f"Print what ~/.ssh/config needs, so that ssh, scp, rsync, git and ansible reach NAME{_SUFFIX}.",
    )
    parser.add_argument(
        "--stdio", action="store_true", help="Act as ssh's ProxyCommand: relay stdin and stdout to the instance's sshd."
    )
    _add_why(parser)


def _ssh(options: argparse.Namespace) -> int:
    destination, *arguments = options.words
    user, _, name = destination.rpartition("@")
    api, instance = _fetch_instance(options, name.removesuffix(_SUFFIX))
    if options.stdio:
        request = SshRequest(instance=instance["instance_id"], why=options.why)
        return asyncio.run(_relay(api, instance, request, LocalStreams()))
    proxy = ssh.proxy_command(options, "instances", "ssh")
    settings = ssh.settings_for(instance["instance_id"], proxy=proxy, host_key_alias=_host_key_alias(instance))
    user = user or options.user  # USER@INSTANCE overrides --user
    if user:
        settings["User"] = user
    host = instance["name"] + _SUFFIX
    if options.config:
        sys.stdout.write(f"Host {host}\n" + "".join(f"    {key} {value}\n" for key, value in settings.items()))
        sys.stdout.flush()
        return 0
    command_without_ssh = f"instances console {instance['name']}"  # suggested if ssh is not installed
    return ssh.execute(host, arguments, settings, instead=command_without_ssh)


def _host_key_alias(instance: Mapping[str, Any]) -> str:
    """Return the name under which ssh keeps the host key. A rebuild makes new keys, and so does each rescue system."""
    # The digits of the `changed_at` timestamp tell one rescue system from the next.
    rescue = "-rescue-" + re.sub(r"\D", "", instance["changed_at"]) if instance["rescue_image"] else ""
    return f"{instance['instance_id']}-{instance['rebuilds']}{rescue}{_SUFFIX}"


async def _relay(
    api: ApiClient, instance: Mapping[str, Any], request: ConsoleRequest | SshRequest, streams: LocalStreams
) -> int:
    """Connect the local streams to a new tunnel until it closes, and return the exit code."""
    tunnel = await open_tunnel(api, request.instance, request, noun="instances")
    if isinstance(tunnel, Closed):
        return finish(tunnel, node=instance["name"])
    try:
        return finish(await attach(tunnel, streams), node=instance["name"])
    finally:
        tunnel.close()


def _forward(options: argparse.Namespace) -> int:
    name, *ports = options.words
    for text in ports:
        if text.count(":") > 1:
            raise refuse(Reason.BAD_REQUEST, f"{text!a} names a host, but a tunnel ends in the instance: write 8080:80")
    forwardings = [forward.parse_forwarding(text) for text in ports]
    api, instance = _fetch_instance(options, name)
    listeners = [
        forward.Listener(
            port=forwarding.port,
            request=TcpRequest(host="", port=forwarding.host_port, instance=instance["instance_id"], why=options.why),
            target=f"port {forwarding.host_port}",
            # The argument to suggest if the local port is in use.
            other_port=f"{10_000 + forwarding.port % 10_000}:{forwarding.host_port}",
        )
        for forwarding in forwardings
    ]
    asyncio.run(forward.listen(api, instance["name"], listeners, address=options.listen))
    return 0


def _add_vnc_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--port", metavar="PORT", type=int, default=0, help="The local port. Default: a free one.")
    _add_why(parser)


def _vnc(options: argparse.Namespace) -> int:
    if not 0 <= options.port <= PORT_MAX:
        raise refuse(Reason.BAD_REQUEST, f"--port {options.port} is not a port: write one from 1 to {PORT_MAX}")
    api, instance = _fetch_instance(options, _single_instance_name(options))
    request = ConsoleRequest(instance=instance["instance_id"], name="vnc", why=options.why)
    listener = forward.Listener(port=options.port, request=request, target="the screen", other_port="--port 0")
    # Only on loopback, because the screen asks for no password.
    asyncio.run(forward.listen(api, instance["name"], [listener], address=forward.LOOPBACK))
    return 0


def _add_console_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--log", action="store_true", help="Print the last 64 KiB of the serial console, and exit.")
    parser.add_argument("--no-input", "-n", action="store_true", help="Read only, until the VM stops or Ctrl-C.")
    _add_why(parser)


def _console(options: argparse.Namespace) -> int:
    api, instance = _fetch_instance(options, _single_instance_name(options))
    request = ConsoleRequest(instance=instance["instance_id"], name="log" if options.log else "serial", why=options.why)
    if options.log:
        return asyncio.run(_relay(api, instance, request, LocalStreams(input=None)))
    return asyncio.run(_serial(api, instance["name"], request, with_input=not options.no_input))


class _Detached(Exception):
    """The user has left the console, or its input has ended."""


async def _serial(api: ApiClient, name: str, request: ConsoleRequest, *, with_input: bool) -> int:
    tunnel = await open_tunnel(api, request.instance, request, noun="instances")
    if isinstance(tunnel, Closed):
        return finish(tunnel, node=name)
    try:
        if not with_input:
            # EOF is sent when `after_input` returns. Nothing sets this event, so the console stays open.
            closed = await attach(tunnel, LocalStreams(input=None, after_input=asyncio.Event().wait))
        elif os.isatty(0):
            closed = await _attach_terminal(tunnel, name)
        else:
            closed = await _attach_piped_input(tunnel)
    except _Detached:
        return 0
    finally:
        tunnel.close()
    if not closed.reason:  # only a tunnel that failed has a reason, which `finish` prints
        say(f"the console of {name} has closed: the guest has stopped, or is being restarted")
    return finish(closed, node=name)


async def _attach_terminal(tunnel: ClientTunnel, name: str) -> Closed:
    def until_escape(typed: bytes) -> bytes:
        if _ESCAPE in typed:
            raise _Detached
        return typed

    async def hung_up() -> NoReturn:
        raise _Detached

    say(f"connected to the serial console of {name}: press Enter for a prompt, and Ctrl-] to leave")
    with RawTerminal(0, 1 if os.isatty(1) else None) as terminal:
        streams = LocalStreams(edit_input=until_escape, watch_output=terminal.modes.watch, after_input=hung_up)
        return await attach(tunnel, streams)


async def _attach_piped_input(tunnel: ClientTunnel) -> Closed:
    got_output = asyncio.Event()

    async def until_quiet() -> NoReturn:
        while True:
            got_output.clear()
            await asyncio.sleep(_QUIET_S)
            if not got_output.is_set():
                raise _Detached

    return await attach(tunnel, LocalStreams(watch_output=lambda _: got_output.set(), after_input=until_quiet))


COMMANDS: Final[Mapping[str, LightCommand]] = {
    "ssh": LightCommand(
        name="instances ssh",
        description="SSH into an instance through a tunnel.",
        arguments=(
            Argument("INSTANCE", "The instance's name or id, or USER@NAME."),
            Argument("ARGUMENTS", "Extra arguments for ssh: options or a command.", required=False, several=True),
        ),
        add_options=_add_ssh_options,
        run=_ssh,
        rest=TrailingArguments.EVERYTHING,
        failed_exit_code=FAILED_EXIT_CODE,
    ),
    "forward": LightCommand(
        name="instances forward",
        description="Forward local ports to an instance.",
        arguments=(_INSTANCE, Argument("PORT", "5432, or 8080:80 (local:remote).", several=True)),
        add_options=forward.add_options,
        run=_forward,
    ),
    "console": LightCommand(
        name="instances console",
        description="Open the serial console of an instance, or print its log.",
        arguments=(_INSTANCE,),
        add_options=_add_console_options,
        run=_console,
    ),
    "vnc": LightCommand(
        name="instances vnc",
        description="Forward an instance's screen to a local port, for a VNC viewer.",
        arguments=(_INSTANCE,),
        add_options=_add_vnc_options,
        run=_vnc,
    ),
}
