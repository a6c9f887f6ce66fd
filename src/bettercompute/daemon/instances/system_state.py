"""Ask systemd whether the host is about to shut down, or has yet to finish its boot."""

from __future__ import annotations

from typing import Final

from bettercompute.daemon import shutdowns
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.protocol import messages
from bettercompute.vms import lacks

__all__: list[str] = []

SHUTDOWN_MESSAGE: Final = "a shutdown or reboot is scheduled or has begun: wait for it, or cancel it with `shutdown -c`"
BOOT_MESSAGE: Final = "the host is still booting: `systemctl list-jobs` shows what it waits for"


async def is_shutting_down(root: HostRoot) -> bool:
    """Return whether a shutdown or reboot is scheduled or has begun. The checks are in the order of its stages."""
    return await shutdowns.is_scheduled(root) or await shutdowns.has_begun(root)


async def is_booting(root: HostRoot) -> bool:
    """Return whether services are still to start, such as Docker with its firewall."""
    return await shutdowns.read_system_state(root) in ("initializing", "starting")


async def find_unfinished_reboot(root: HostRoot) -> messages.HostCheck | None:
    """Return a warning if the machine is about to shut down, or is still booting."""
    if await is_shutting_down(root):
        return messages.HostCheck(
            name="shutdown", outcome="warning", reason=lacks.SHUTTING_DOWN, message=SHUTDOWN_MESSAGE
        )
    if await is_booting(root):
        return messages.HostCheck(name="boot", outcome="warning", reason=lacks.BOOTING, message=BOOT_MESSAGE)
    return None
