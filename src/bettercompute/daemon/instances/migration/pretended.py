"""Simulated live migrations, for the runtime `files`, whose guests are simulated and whose disks are small files.

Its hosts are processes of one user on one machine, and need no root. The classes implement the protocols of
`migration.ports`. `Ends` are the addresses of the two hosts on the private link between them.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import socket
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final, Protocol

from bettercompute.daemon.instances.migration.ports import MEMORY_PORT, Ends, Link, Read, Streams, User
from bettercompute.daemon.instances.runtime import InstanceFailed, Plan
from bettercompute.protocol import messages

__all__ = ["LocalLink", "PretendedMigration"]

# `struct ucred`: pid, uid and gid.
_CREDENTIALS: Final = struct.Struct("3i")
_COPY_BYTES_MAX: Final = 4 << 20


class Guests(Protocol):
    """The simulated guests of a host."""

    async def open_images(self, plan: Plan) -> None:
        """Connect a guest to its disks in a storage pool."""
        ...

    def arrive(self, allocation_id: str) -> None:
        """Make a paused guest."""
        ...

    def set_paused(self, allocation_id: str, *, paused: bool) -> None:
        """Pause or resume a guest."""
        ...


class LocalLink:
    """Abstract Unix sockets, named by the addresses that a real link would have."""

    @contextlib.asynccontextmanager
    async def to_peer(self, move: messages.LiveMove) -> AsyncIterator[None]:  # noqa: ARG002 - nothing is set up
        """Do nothing."""
        yield

    async def listen(
        self, ends: Ends, port: int, serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
    ) -> asyncio.Server:
        """Accept connections, but only from processes of the same user."""

        async def serve_own(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if _keep_if_own_user(writer):
                await serve(reader, writer)

        return await asyncio.start_unix_server(serve_own, f"\0bclink-{ends.own}-{port}", limit=_COPY_BYTES_MAX)

    async def dial(self, ends: Ends, port: int) -> Streams:
        """Connect to another process of this user."""
        with socket.socket(socket.AF_UNIX) as client:  # uvloop cannot connect to an abstract name itself
            client.setblocking(False)
            client.connect(f"\0bclink-{ends.peer}-{port}")
            connected = socket.socket(fileno=client.detach())
        reader, writer = await asyncio.open_unix_connection(sock=connected)
        if not _keep_if_own_user(writer):
            raise ConnectionRefusedError
        return reader, writer

    async def admit(self, ends: Ends, port: int, user: User) -> None:
        """Do nothing, because there is only one user."""

    async def watch(self, ends: Ends) -> None:  # noqa: ARG002 - Unix sockets lose no packets
        """Wait for ever."""
        await asyncio.Event().wait()


def _keep_if_own_user(writer: asyncio.StreamWriter) -> bool:
    """Return whether the peer runs as our user, and disconnect it if not. An abstract socket has no permissions."""
    credentials = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, user_id, _ = _CREDENTIALS.unpack(credentials)
    if user_id != os.geteuid():
        writer.close()
        return False
    return True


def _files(plan: Plan) -> list[Path]:
    """Return the disks that a migration copies. Those in a storage pool stay there."""
    return [disk.path for disk in plan.disks if disk.image is None]


class SimulatedMigrationSnapshots:
    """Implements `MigrationSnapshots` for snapshots that fit into one chunk."""

    def __init__(
        self,
        pack: Callable[[messages.InstanceSpec], bytes],
        unpack: Callable[[messages.InstanceSpec, bytes], None],
    ) -> None:
        self._pack = pack
        self._unpack = unpack

    async def export(self, entry: messages.InstanceSpec, progress: Callable[[int], None]) -> AsyncGenerator[bytes]:
        """Yield the packed snapshots, prefixed with their length."""
        packed = self._pack(entry)
        yield len(packed).to_bytes(4) + packed
        progress(99)

    async def take(self, entry: messages.InstanceSpec, read: Read) -> None:
        """Store the snapshots."""
        self._unpack(entry, await read(int.from_bytes(await read(4))))

    @contextlib.asynccontextmanager
    async def keep_shared(self, disk_port: int, ends: Ends) -> AsyncIterator[int]:  # noqa: ARG002 - nothing is shared
        """Yield the same port."""
        yield disk_port


class PretendedMigration:
    """Copies the simulated disks. With a bandwidth limit, it waits as long as copying the guest's memory takes."""

    def __init__(self, runtime: Guests, link: Link) -> None:
        self._runtime = runtime
        self._link = link
        self._servers: dict[str, asyncio.Server] = {}

    async def offer(self, plan: Plan) -> messages.GuestHardware:  # noqa: ARG002 - all simulated guests are alike
        """On the old host: describe the guest's hardware. A simulated guest has none."""
        return messages.GuestHardware(emulated=True)

    async def expect(
        self,
        plan: Plan,
        hardware: messages.GuestHardware,  # noqa: ARG002 - as in `offer`
        ends: Ends,
    ) -> messages.MigrationTarget:
        """On the new host: listen for the disks. They arrive on `MEMORY_PORT`, the only port used here."""

        async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
                for path, content in zip(_files(plan), json.loads(await reader.readline()), strict=True):
                    path.write_bytes(base64.b64decode(content))
                writer.write(b"\n")
                await writer.drain()

        self._servers[plan.entry.allocation_id] = await self._link.listen(ends, MEMORY_PORT, take)
        return messages.MigrationTarget()

    async def user_of(self, allocation_id: str) -> User:  # noqa: ARG002 - this process sends all disks
        """Return this process's user."""
        return User(user_id=os.geteuid(), group_id=os.getegid())

    async def send(
        self,
        plan: Plan,
        target: messages.MigrationTarget,  # noqa: ARG002 - there is only one port
        ends: Ends,
        progress: Callable[[int], None],
    ) -> None:
        """Pause the guest, and send its disks."""
        if bits_per_second := plan.entry.move.bandwidth_bits_per_second:
            for percent in range(100):
                progress(percent)
                await asyncio.sleep(plan.entry.memory_bytes * 8 / bits_per_second / 100)
        self._runtime.set_paused(plan.entry.allocation_id, paused=True)
        contents = [base64.b64encode(path.read_bytes()).decode() for path in _files(plan)]
        reader, writer = await self._link.dial(ends, MEMORY_PORT)
        with contextlib.closing(writer):
            writer.write(json.dumps(contents).encode() + b"\n")
            if not await reader.readline():
                raise InstanceFailed("migration-failed", "the new host has not taken the disks: try again")

    async def paused_ms(self, allocation_id: str) -> int:  # noqa: ARG002 - it takes no time
        """Return 0."""
        return 0

    def may_be_frozen(self, plan: Plan) -> bool:  # noqa: ARG002 - no guest has an agent
        """Return False."""
        return False

    async def finish(self, plan: Plan, hardware: messages.GuestHardware | None = None) -> None:  # noqa: ARG002 - no agent
        """On the new host: create the guest, paused."""
        await self._runtime.open_images(plan)
        self._runtime.arrive(plan.entry.allocation_id)

    async def end(self, allocation_id: str, ends: Ends) -> None:  # noqa: ARG002 - no connection outlives `send`
        """End the migration on this host, which only needs to stop listening."""
        self.hang_up(allocation_id)

    def hang_up(self, allocation_id: str) -> None:
        """Stop listening."""
        if (server := self._servers.pop(allocation_id, None)) is not None:
            server.close()

    async def resume(self, allocation_id: str) -> None:
        """Let the guest run."""
        self._runtime.set_paused(allocation_id, paused=False)
