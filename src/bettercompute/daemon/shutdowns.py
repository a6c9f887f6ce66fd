"""Ask systemd whether a shutdown or reboot of the machine is scheduled, or has begun."""

from __future__ import annotations

import asyncio
import contextlib
import re
from asyncio.subprocess import DEVNULL, PIPE
from typing import Final

from bettercompute.daemon.inventory.host import HostRoot, Unreadable

__all__: list[str] = []

_SCHEDULE: Final = "run/systemd/shutdown/scheduled"
_LOGIND: Final = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")
# While a program delays a shutdown, as unattended-upgrades does, the system's state is still `running`.
_PREPARING: Final = ("busctl", "get-property", *_LOGIND, "PreparingForShutdown")
_TIMEOUT_S: Final = 5


async def is_scheduled(root: HostRoot) -> bool:
    """Return whether logind has scheduled a shutdown or reboot."""
    schedule = await _read_schedule(root)
    return schedule is not None and "MODE=dry-" not in schedule  # `shutdown -k` only warns


async def scheduled_reboot_ms(root: HostRoot) -> int | None:
    """Return the time for which logind has scheduled a reboot. None: for none, or the machine is to stay off."""
    schedule = await _read_schedule(root) or ""
    found = re.search(r"^USEC=([0-9]+)$", schedule, re.MULTILINE)
    reboots = re.search(r"^MODE=(reboot|kexec)$", schedule, re.MULTILINE)
    return int(found[1]) // 1000 if found and reboots else None


async def has_begun(root: HostRoot) -> bool:
    """Return whether a shutdown or reboot has begun. The checks are in the order of its stages."""
    return await _query_systemd(root, *_PREPARING) == "b true" or await read_system_state(root) == "stopping"


async def read_system_state(root: HostRoot) -> str:
    """Return systemd's state of the system, such as `starting`. Empty: it is unknown."""
    return await _query_systemd(root, "systemctl", "show", "--property=SystemState", "--value")


async def _read_schedule(root: HostRoot) -> str | None:
    try:
        return await asyncio.to_thread(root.text, _SCHEDULE)
    except Unreadable:
        return None


async def _query_systemd(root: HostRoot, *argv: str) -> str:
    """Return a query's output. Empty: the host does not run systemd, or the query has failed."""
    if not await asyncio.to_thread(root.exists, "run/systemd/system"):
        return ""
    try:
        process = await asyncio.create_subprocess_exec(*argv, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL)
    except OSError:
        return ""  # a host need not have logind or D-Bus
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            output, _ = await process.communicate()
    except TimeoutError:
        return ""
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    return output.decode(errors="replace").strip()
