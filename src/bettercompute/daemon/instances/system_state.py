"""Ask systemd whether the host is about to shut down, or has yet to finish its boot."""

from __future__ import annotations

import asyncio
from typing import Final

from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.inventory.host import HostRoot, Unreadable
from bettercompute.protocol import messages
from bettercompute.vms import lacks

__all__: list[str] = []

SHUTDOWN_MESSAGE: Final = "a shutdown or reboot is scheduled or has begun: wait for it, or cancel it with `shutdown -c`"
BOOT_MESSAGE: Final = "the host is still booting: `systemctl list-jobs` shows what it waits for"

_SCHEDULED: Final = "run/systemd/shutdown/scheduled"
_STATE: Final = ("systemctl", "show", "--property=SystemState", "--value")
_LOGIND: Final = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")
# While a program delays a shutdown, as unattended-upgrades does, the system's state is still `running`.
_PREPARING: Final = ("busctl", "get-property", *_LOGIND, "PreparingForShutdown")
_TIMEOUT_S: Final = 5


async def is_shutting_down(root: HostRoot) -> bool:
    """Return whether a shutdown or reboot is scheduled or has begun. The checks are in the order of its stages."""
    return (
        await asyncio.to_thread(_is_scheduled, root)
        or await _query_systemd(root, *_PREPARING) == "b true"
        or await _query_systemd(root, *_STATE) == "stopping"
    )


async def is_booting(root: HostRoot) -> bool:
    """Return whether services are still to start, such as Docker with its firewall."""
    return await _query_systemd(root, *_STATE) in ("initializing", "starting")


async def find_unfinished_reboot(root: HostRoot) -> messages.HostCheck | None:
    """Return a warning if the machine is about to shut down, or is still booting."""
    if await is_shutting_down(root):
        return messages.HostCheck(
            name="shutdown", outcome="warning", reason=lacks.SHUTTING_DOWN, message=SHUTDOWN_MESSAGE
        )
    if await is_booting(root):
        return messages.HostCheck(name="boot", outcome="warning", reason=lacks.BOOTING, message=BOOT_MESSAGE)
    return None


def _is_scheduled(root: HostRoot) -> bool:
    try:
        return "MODE=dry-" not in root.text(_SCHEDULED)  # `shutdown -k` only warns
    except Unreadable:
        return False


async def _query_systemd(root: HostRoot, *argv: str) -> str:
    """Return a query's output. Empty: the host does not run systemd, or the query has failed."""
    if not await asyncio.to_thread(root.exists, "run/systemd/system"):
        return ""
    try:
        return (await run_program(*argv, timeout_s=_TIMEOUT_S)).strip()
    except ProgramFailed:
        return ""  # a host need not have logind or D-Bus
