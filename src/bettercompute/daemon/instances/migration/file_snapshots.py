"""Copy the snapshots inside qcow2 files during a live migration. This implements `ports.MigrationSnapshots`.

The old host sends the space that its disks occupy, then the snapshots' firmware files, and then each disk's snapshots
in the format of `snapshot_stream`. Afterwards QEMU mirrors each disk's current content over NBD, through a relay that
drops writes which change nothing. Disks are keyed by volume id, which is empty for the root disk.

`FileDisks.own` returns the files of an instance's disks under those keys, and `entry` is the instance's spec.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.backups.pipes import in_thread
from bettercompute.daemon.instances.disks import snapshot_stream
from bettercompute.daemon.instances.disks.file_system import uncompressed_bytes
from bettercompute.daemon.instances.disks.local import FileDisks
from bettercompute.daemon.instances.disks.qcow2 import check_tables
from bettercompute.daemon.instances.disks.snapshot_names import snapshot_times_by_name
from bettercompute.daemon.instances.disks.space import size_of
from bettercompute.daemon.instances.folders import file_errors, move, partial_file, run_writeback_loop
from bettercompute.daemon.instances.guest import firmware_state
from bettercompute.daemon.instances.migration.mirror_relay import relay
from bettercompute.daemon.instances.migration.ports import SNAPSHOTS_PORT, Ends, Read
from bettercompute.daemon.instances.migration.wireguard import WireGuardLink
from bettercompute.daemon.tasks import cancel_all, run_with_background
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_VOLUMES
from bettercompute.vms.backups import snapshots

__all__: list[str] = []

# The space that the disks occupy, and the length of the packed firmware files.
_HEADER: Final = struct.Struct(">QI")
# Relays are limited because each holds an NBD request in memory. There is one for each volume, one for the root disk,
# and one for the old host's test of the port.
_RELAYS_MAX: Final = MAX_VOLUMES + 2


class FileSnapshots:
    """The snapshots of `FileDisks`."""

    def __init__(self, disks: FileDisks, link: WireGuardLink) -> None:
        self._disks = disks
        self._link = link

    async def export(self, entry: messages.InstanceSpec, progress: Callable[[int], None]) -> AsyncGenerator[bytes]:
        """Yield what `take` reads. It only reads, so it works on a full host too."""
        disks = await self._disks.own(entry, running=True)
        sent_bytes = 0
        with file_errors():
            used_bytes = sum(map(uncompressed_bytes, disks.values()))
            firmware = await asyncio.to_thread(
                firmware_state.pack_snapshots, disks[""], snapshots.list_local_snapshots(entry)
            )
            yield _HEADER.pack(used_bytes, len(firmware)) + firmware
            for volume_id, disk in disks.items():
                if not (names := list(snapshot_times_by_name(entry, volume_id))):
                    continue
                with disk.open("rb", buffering=0) as file:
                    chunks = snapshot_stream.export(file, names)
                    while chunk := await in_thread(partial(next, chunks, b"")):
                        yield chunk
                        sent_bytes += len(chunk)
                        progress(min(100 * sent_bytes // max(used_bytes, 1), 99))

    async def take(self, entry: messages.InstanceSpec, read: Read) -> None:
        """Replace each empty disk by one with its snapshots."""
        disks = await self._disks.own(entry, running=False)
        used_bytes, firmware_bytes = _HEADER.unpack(await read(_HEADER.size))
        if firmware_bytes > firmware_state.PACKED_BYTES_MAX:
            raise snapshot_stream.invalid_stream_error()
        firmware = await read(firmware_bytes)
        with file_errors():
            await asyncio.to_thread(
                firmware_state.unpack_snapshots, disks[""], snapshots.list_local_snapshots(entry), firmware
            )
            # Reserving the space empties the trash if needed, and fails now instead of after hours of copying.
            async with self._disks.space.borrow(min(used_bytes, snapshots.reserved_bytes(entry))):
                for volume_id, disk in disks.items():
                    if names := snapshot_times_by_name(entry, volume_id):
                        with partial_file(disk) as built:
                            await run_with_background(
                                _build(built, names, size_of(disk) or 0, read), run_writeback_loop(built)
                            )
                            await check_tables(built)
                            await asyncio.to_thread(move, built, disk)

    @contextlib.asynccontextmanager
    async def keep_shared(self, disk_port: int, ends: Ends) -> AsyncIterator[int]:
        """Yield a port that relays QEMU's mirrors to `disk_port`, so that clusters stay shared with the snapshots."""
        relays: list[asyncio.Task[None]] = []

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            # Errors need no report here: the old host's QEMU sees its connection close, and fails the migration.
            with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
                # `ends` has both hosts' addresses in the tunnel. `disk_port` is on this host, so it dials itself.
                from_qemu, to_qemu = await self._link.dial(Ends(own=ends.own, peer=ends.own), disk_port)
                with contextlib.closing(to_qemu):
                    await relay((reader, writer), (from_qemu, to_qemu))

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            relays[:] = [task for task in relays if not task.done()]
            if len(relays) < _RELAYS_MAX:
                relays.append(asyncio.create_task(serve(reader, writer)))
            else:
                writer.close()

        await self._link.allow_mirror_relay(ends)
        try:
            with contextlib.closing(await self._link.listen(ends, SNAPSHOTS_PORT, accept)):
                yield SNAPSHOTS_PORT
        finally:
            await cancel_all(*relays)


async def _build(path: Path, names: dict[str, int], disk_bytes: int, read: Read) -> None:
    with path.open("wb") as file:
        builder = snapshot_stream.Qcow2Builder(file, names, disk_bytes=disk_bytes)
        while builder.wanted_bytes:
            await in_thread(partial(builder.feed, await read(builder.wanted_bytes)))
