"""`node.reboot`: ask the host to reboot, and wait for the shutdown.

The daemon that starts after the reboot completes the command: it sees that the boot id differs from the one in bcd's
command journal. After the request, this process only waits. If it is still running at the command's timeout, the reboot
has failed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from bettercompute.daemon.handlers import (
    Handler,
    HandlerCancelled,
    HandlerContext,
    HandlerDependencies,
    HandlerFailed,
)
from bettercompute.daemon.handlers._waiting import wait_until_idle
from bettercompute.daemon.inventory.capabilities import can_reboot
from bettercompute.protocol import messages

SYSTEMD = ("systemctl", "--no-wall", "reboot")
# systemd returns at once, but an operator's reboot command may first sync the disks.
REQUEST_TIMEOUT_MS = 120_000
REASON_MAX_CHARS = 256
_ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
_STDERR_BYTES = 4_096
# How long to wait for work that a reboot would cut off. It is short, because the waiting command occupies one of the
# few slots for control commands.
_OTHER_WORK_WAIT_S = 30.0


class NodeReboot:
    """Reboots through systemd, or with the configured command.

    `other_work` names what a reboot would cut off, such as open tunnels. By default it returns nothing.
    """

    kind = "node.reboot"

    def __init__(self, other_work: Callable[[], Sequence[str]] = tuple) -> None:
        self._other_work = other_work

    async def run(self, context: HandlerContext) -> bytes:
        """Request the reboot. Never returns normally."""
        payload, settings = context.payload, context.config.value.reboot
        assert isinstance(payload, messages.NodeRebootPayload), "the kind table names the payload"
        inventory = context.held_sections()
        if not can_reboot(inventory, settings):
            raise HandlerFailed(
                "reboot-not-allowed", "this node cannot reboot its host, or [reboot] in bcd's configuration forbids it"
            )
        _check_not_inhibited(context, force=payload.force)
        if payload.delay_ms:
            await context.progress(f"rebooting in {payload.delay_ms} ms")
            await _wait(context, payload.delay_ms)
        if not payload.force:
            half_timeout_s = context.timeout_ms / 2000
            until = asyncio.get_running_loop().time() + min(_OTHER_WORK_WAIT_S, half_timeout_s)
            await wait_until_idle(context, self._other_work, until=until, cure="wait for that, or reboot with force")
        # Check again for commands that have started meanwhile.
        _check_not_inhibited(context, force=payload.force)
        if context.cancelled.is_set():
            raise HandlerCancelled
        await context.progress("rebooting")
        await _request(context, settings.command, reason=_single_line(payload.reason))
        return await asyncio.get_running_loop().create_future()  # type: ignore[no-any-return]  # it is never set


HANDLER: Handler = NodeReboot()


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return NodeReboot(dependencies.other_work)


def _check_not_inhibited(context: HandlerContext, *, force: bool) -> None:
    running = context.unrepeatable_running()
    if running and not force:
        raise HandlerFailed(
            "inhibited", f"command {running[0]} is running and must not be repeated: wait for it, or reboot with force"
        )


async def _wait(context: HandlerContext, delay_ms: int) -> None:
    try:
        async with asyncio.timeout(delay_ms / 1000):
            await context.cancelled.wait()
    except TimeoutError:
        return
    raise HandlerCancelled


async def _request(context: HandlerContext, command: tuple[str, ...], *, reason: str) -> None:
    argv = command or (*SYSTEMD, *([f"--message={reason}"] if reason else []))
    environment = {**_ENVIRONMENT, "BC_COMMAND_ID": context.command_id, "BC_REASON": reason}
    try:
        outcome = await context.run_program(
            argv, environment=environment, timeout_ms=REQUEST_TIMEOUT_MS, limit_bytes=_STDERR_BYTES, live=True
        )
    except OSError as error:
        raise HandlerFailed("reboot-failed", f"{argv[0]} cannot be started: {error.strerror}") from None
    if outcome.timed_out:
        raise HandlerFailed("reboot-failed", f"{argv[0]} timed out after {REQUEST_TIMEOUT_MS} ms and was killed")
    if outcome.exit_code:
        stderr = outcome.stderr.decode(errors="replace").replace("\0", " ").strip()
        raise HandlerFailed("reboot-failed", f"{argv[0]} ended with exit code {outcome.exit_code}: {stderr}")


def _single_line(text: str) -> str:
    """Return a reason as one line that a log can hold."""
    return "".join(character if character.isprintable() else " " for character in text)[:REASON_MAX_CHARS].strip()
