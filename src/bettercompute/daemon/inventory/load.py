"""The host's load, as sent in heartbeats (`NodeLoad`). It changes constantly, so it is not part of the inventory."""

from __future__ import annotations

import contextlib

from bettercompute.daemon.inventory.findings import key_values, kilobytes
from bettercompute.daemon.inventory.host import HostRoot, Unreadable
from bettercompute.daemon.kernel_text import fields
from bettercompute.protocol import messages


def node_load(root: HostRoot, *, running_commands: int, pending_events: int, journal_bytes: int) -> messages.NodeLoad:
    """Return the load. Values that the kernel does not report stay 0."""
    load = messages.NodeLoad(
        running_commands=running_commands, pending_events=pending_events, journal_bytes=journal_bytes
    )
    # A heartbeat must go out even if the load cannot be read.
    with contextlib.suppress(Unreadable, ValueError):
        load.load1, load.load5, load.load15 = map(float, fields(root.text("proc/loadavg"))[:3])
    with contextlib.suppress(Unreadable, ValueError, IndexError):
        load.uptime_ms = round(1000 * float(fields(root.text("proc/uptime"))[0]))
    load.available_memory_bytes = _available_memory_bytes(root)
    return load


def _available_memory_bytes(root: HostRoot) -> int:
    try:
        meminfo = key_values(root.text("proc/meminfo"), separator=":")
    except Unreadable:
        return 0
    return kilobytes(meminfo.get("MemAvailable", ""))
