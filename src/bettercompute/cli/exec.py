"""`better-compute exec`: run a program on a node as if it ran here, or open a shell."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal

from bettercompute.cli.client import ApiClient
from bettercompute.cli.light_command import Argument, LightCommand, TrailingArguments, say
from bettercompute.cli.raw_terminal import EscapeKeys, RawTerminal, window_size
from bettercompute.cli.tunnel_client import ClientTunnel, open_tunnel
from bettercompute.cli.tunnel_ends import finish
from bettercompute.cli.tunnel_streams import LocalStreams, attach
from bettercompute.cli.user_option import USER_HELP, choose_user
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import ExecRequest, TerminalSize, parse_request, request_fields
from bettercompute.session.tunnels import FAILED_EXIT_CODE
from bettercompute.system import environment

# These variables describe the local terminal and locale to the remote program.
TERMINAL_VARIABLES = ("TERM", "COLORTERM", "LANG", "LC_ALL", "LC_CTYPE")


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of `exec`."""
    parser.add_argument(
        "--tty", "-t", action="store_true", help="Give the program a terminal. A shell gets one by default."
    )
    parser.add_argument(
        "--interactive", "-i", action="store_true", help="Accepted so that `-it` works; input is forwarded by default."
    )
    parser.add_argument(
        "--no-input", "-n", action="store_true", help="Do not read standard input, for example in a loop that reads it."
    )
    parser.add_argument("--root", action="store_true", help="Run as root, not as the node's ordinary user.")
    parser.add_argument("--user", "-u", metavar="NAME", help=USER_HELP)
    parser.add_argument("--why", metavar="TEXT", default="", help="The reason, for the audit log.")
    parser.add_argument(
        "--env",
        "-e",
        metavar="NAME=VALUE",
        action="append",
        default=[],
        help="Set a variable; NAME alone forwards its local value.",
    )
    parser.add_argument(
        "--directory", metavar="PATH", default="", help="The working directory. Default: the user's home."
    )


def run(options: argparse.Namespace) -> int:
    """Run the program and return its exit code."""
    node, *argv = options.words
    if "@" in node:
        account, _, name = node.rpartition("@")
        raise refuse(Reason.BAD_REQUEST, f"exec takes no user, as in {node}: write `exec --user {account} {name}`")
    on_terminal = os.isatty(0) and not options.no_input
    variables = _variables(options.env)
    terminal_size = None  # None: the program gets no terminal
    if options.tty or (not argv and on_terminal):
        terminal_size = TerminalSize(*window_size())
        local_variables = {name: environment()[name] for name in TERMINAL_VARIABLES if environment().get(name)}
        variables = {**local_variables, **variables}
    root, user = choose_user(options.user, root=options.root)
    request = ExecRequest(
        argv=tuple(argv),
        root=root,
        user=user,
        directory=options.directory,
        environment=variables,
        terminal=terminal_size,
        why=options.why,
    )
    parse_request(request_fields(request))  # validate locally, without a round trip to the API
    api = ApiClient.from_environment(options.api)
    uses_raw_terminal = terminal_size is not None and on_terminal
    return asyncio.run(_run(api, node, request, with_input=not options.no_input, raw=uses_raw_terminal))


async def _run(api: ApiClient, node: str, request: ExecRequest, *, with_input: bool, raw: bool) -> int:
    tunnel = await open_tunnel(api, node, request)
    if isinstance(tunnel, Closed):
        return finish(tunnel, node=node)
    try:
        if raw:
            closed = await _in_terminal(tunnel)
        else:
            closed = await attach(tunnel, LocalStreams(input=0 if with_input else None))
        # `closed.reason` is set only if the tunnel ended before the program did.
        if closed.message and not closed.reason:
            say(f"{node}: {closed.message}")
        return finish(closed, node=node)
    finally:
        tunnel.close()


async def _in_terminal(tunnel: ClientTunnel) -> Closed:
    loop = asyncio.get_running_loop()
    with RawTerminal(keyboard=0, window=1 if os.isatty(1) else None) as terminal:

        def sync_size() -> None:
            tunnel.resize(*window_size())

        def on_resume() -> None:  # the shell may have changed the terminal's mode while this process was stopped
            terminal.apply()
            sync_size()

        loop.add_signal_handler(signal.SIGWINCH, sync_size)
        loop.add_signal_handler(signal.SIGCONT, on_resume)
        # The window may have changed since the request was made.
        sync_size()
        closed = await attach(tunnel, LocalStreams(edit_input=EscapeKeys().filter, watch_output=terminal.modes.watch))
        # If the tunnel ended before the program did, the terminal adds a newline when it is restored.
        terminal.cut_off = bool(closed.reason)
        return closed


def _variables(assignments: list[str]) -> dict[str, str]:
    variables = {}
    for assignment in assignments:
        name, equals, value = assignment.partition("=")
        if not equals:
            if name not in environment():
                raise refuse(Reason.BAD_REQUEST, f"--env {name}: it is not set here; write {name}=VALUE")
            value = environment()[name]
        variables[name] = value
    return variables


COMMAND = LightCommand(
    name="exec",
    description="Run a program on a node, or open a shell.",
    arguments=(
        Argument("NODE", "The node's id."),
        Argument(
            "PROGRAM", "The program and its arguments, after `--`. Default: a shell.", required=False, several=True
        ),
    ),
    add_options=add_options,
    run=run,
    rest=TrailingArguments.PROGRAM,
    failed_exit_code=FAILED_EXIT_CODE,
)
