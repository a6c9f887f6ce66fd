"""Copy a VM's local snapshots over the link, before the new host's QEMU opens the disks.

The link is the hosts' WireGuard tunnel, and `line` is their control connection. Each host decides from its own spec
whether there are snapshots to copy. A host with an older bcd skips this copy, and the other then fails the migration.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from bettercompute.daemon.instances.migration.line import Line
from bettercompute.daemon.instances.migration.ports import SNAPSHOTS_PORT, Link, MigrationSnapshots, Streams
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages

__all__: list[str] = []

_DIAL_S: Final = 12
_REDIAL_S: Final = 0.1
# How long the new host waits for the connection. The old host is already dialling when the new one listens.
_CALL_S: Final = 60


async def send(
    snapshots: MigrationSnapshots, spec: messages.InstanceSpec, link: Link, line: Line, progress: Callable[[int], None]
) -> None:
    """On the old host: send the snapshots within the migration's bandwidth. `progress` takes a percentage."""
    _, writer = await _dial(link, line)
    clock = asyncio.get_running_loop().time
    bits_per_second = spec.move.bandwidth_bits_per_second  # 0: no limit
    due_at = clock()
    with contextlib.closing(writer):
        async with contextlib.aclosing(snapshots.export(spec, progress)) as chunks:
            async for chunk in chunks:
                try:
                    writer.write(chunk)
                    await writer.drain()
                except OSError, RuntimeError:
                    raise await _link_lost_failure() from None
                if bits_per_second:
                    due_at = max(due_at + 8 * len(chunk) / bits_per_second, clock())
                    await asyncio.sleep(due_at - clock())


async def receive(snapshots: MigrationSnapshots, spec: messages.InstanceSpec, link: Link, line: Line) -> None:
    """On the new host: put the snapshots into the empty disks."""
    accepted: asyncio.Future[Streams] = asyncio.get_running_loop().create_future()

    async def accept_first(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if accepted.done():
            writer.close()
        else:
            accepted.set_result((reader, writer))

    with contextlib.closing(await link.listen(line.ends, SNAPSHOTS_PORT, accept_first)):
        try:
            reader, writer = await asyncio.wait_for(accepted, _CALL_S)
        except TimeoutError:
            fix = "upgrade its bcd, and let this host's firewall pass all TCP on the interface bclink"
            raise InstanceFailed("no-link", f"the old host has not sent the snapshots: {fix}") from None

    async def read(size_bytes: int) -> bytes:
        try:
            return await reader.readexactly(size_bytes)
        except OSError, EOFError:
            raise await _link_lost_failure() from None

    with contextlib.closing(writer):
        await snapshots.take(spec, read)


async def _dial(link: Link, line: Line) -> Streams:
    # The new host sends `target` when it is ready for the disks. If that comes now, it has skipped the snapshots.
    while not line.heard.HasField("target"):
        with contextlib.suppress(OSError):
            async with asyncio.timeout(_DIAL_S):
                return await link.dial(line.ends, SNAPSHOTS_PORT)
        await asyncio.sleep(_REDIAL_S)
    raise InstanceFailed("unsupported", "the new host does not take the VM's snapshots: upgrade its bcd")


async def _link_lost_failure() -> InstanceFailed:
    """Wait briefly, and then return a generic failure.

    The other host is about to send the real reason, which ends the copy during the wait.
    """
    await asyncio.sleep(2)
    return InstanceFailed("link-lost", "the copy of the snapshots has broken off: try again")
