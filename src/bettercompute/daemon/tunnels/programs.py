"""Tunnels to a program on this host, with a terminal or with pipes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Final

from bettercompute.daemon.access import AccessSettings, HostUser, base_environment, user_for
from bettercompute.daemon.commands.programs import (
    HANG_UP,
    Program,
    ProgramOutput,
    ProgramStarter,
    RunningProgram,
)
from bettercompute.daemon.program_ends import exit_status, explain_start_failure
from bettercompute.daemon.tunnels.stream import TunnelStream
from bettercompute.daemon.tunnels.tasks import run_all, run_with_background
from bettercompute.delivery.access_section import EXEC_ENVIRONMENT
from bettercompute.protocol import messages
from bettercompute.protocol.tunnel_requests import TERMINAL_SIZE_MAX, ExecRequest, TerminalSize
from bettercompute.session.tunnels import DATA_BYTES_MAX, TunnelReason, refuse_tunnel
from bettercompute.text.left_running import describe_left_running
from bettercompute.transport.pacing import BURST_BYTES

STDOUT, STDERR = 0, 1
"""Channels of `TunnelData`."""
# A pipe holds two bursts (batches of data), so the program can work on one while bcd transfers the next.
_PIPE_BYTES: Final = 2 * BURST_BYTES


async def find_user(settings: AccessSettings, request: ExecRequest, *, approvers: bool) -> HostUser:
    """Return the user of a request's program. Refuse root if destructive commands need approval."""
    user = await asyncio.to_thread(user_for, settings, root=request.root, name=request.user)
    if user.uid == 0 and approvers:
        raise refuse_tunnel(
            TunnelReason.APPROVAL_REQUIRED,
            "running as root on this node needs approvers, who cannot approve input to a tunnel: use "
            "`better-compute script --root`, or leave out --root",
        )
    return user


async def tunnel_exec(
    stream: TunnelStream,
    request: ExecRequest,
    *,
    user: HostUser,
    allowed_environment: Iterable[str],
    starter: ProgramStarter,
    tunnel_id: str,
) -> messages.TunnelClosed:
    """Run a program until it has ended and all of its output is sent. Without `argv` it is the user's login shell."""
    allowed = set(allowed_environment) or EXEC_ENVIRONMENT
    # Clients always send the variables in `EXEC_ENVIRONMENT`, so these are silently dropped if they are not allowed.
    # Any other variable that is not allowed causes a refusal.
    if refused := request.environment.keys() - allowed - set(EXEC_ENVIRONMENT):
        name = min(refused)
        raise refuse_tunnel(
            TunnelReason.NOT_ALLOWED,
            f"this node's spec does not allow the variable {name}: an operator can add it to `exec_environment` of "
            f"its `access` section; `-- env {name}=VALUE PROGRAM` needs no permission",
        )
    requested = {name: value for name, value in request.environment.items() if name in allowed}
    program = Program(
        argv=request.argv or (user.shell,),
        environment=base_environment(user, requested),
        user=user,
        directory=request.directory,
        login=not request.argv,
        terminal=request.terminal,
    )
    async with contextlib.AsyncExitStack() as stack:
        try:
            running = await stack.enter_async_context(starter.run(program, owner_id=tunnel_id, ending=HANG_UP))
        except OSError as error:
            raise refuse_tunnel(*explain_start_failure(error)) from error
        running.input.widen(_PIPE_BYTES)
        running.output.widen(_PIPE_BYTES)
        await run_with_background(_send_output(stream, running), _receive_input(stream, running))
        note = describe_left_running(len(running.left_running), running.left_running)
        return messages.TunnelClosed(exit_code=exit_status(running.returncode), message=note)


async def _send_output(stream: TunnelStream, running: RunningProgram) -> None:
    """Return when the program has ended and its last byte is sent."""
    # `errors` is None on a terminal. Read less at a time there, because queued output delays the effect of Ctrl-C.
    read_bytes = DATA_BYTES_MAX if running.errors is None else BURST_BYTES

    async def send(output: ProgramOutput, channel: int) -> None:
        while data := await output.read(read_bytes):
            frame_bytes = stream.output_bytes_max
            chunks = (data[start : start + frame_bytes] for start in range(0, len(data), frame_bytes))
            contents = (messages.TunnelData(channel=channel, data=chunk) for chunk in chunks)
            await stream.send(*(messages.TunnelFrame(data=content) for content in contents))

    senders = [send(running.output, STDOUT)]
    if running.errors is not None:
        senders.append(send(running.errors, STDERR))
    await run_all(running.finish(), *senders)


async def _receive_input(stream: TunnelStream, running: RunningProgram) -> None:
    """Pass on what the client sends, until cancelled."""
    while True:
        frame = await stream.receive()
        match frame.WhichOneof("frame"):
            case "data":
                with contextlib.suppress(BrokenPipeError):  # the program has closed its input, but may still write
                    await running.input.write(frame.data.data)
            case "input_end":
                await running.input.end()
            case "resize":
                rows, columns = min(frame.resize.rows, TERMINAL_SIZE_MAX), min(frame.resize.columns, TERMINAL_SIZE_MAX)
                running.resize(TerminalSize(rows=rows, columns=columns))
