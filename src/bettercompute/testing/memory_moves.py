"""Live migrations between hosts in memory. Like those hosts, they run on virtual time.

The link is the connection between the two hosts of a migration. `Ends` holds their addresses on it, and `entry` is an
instance's spec. The classes implement the protocols of daemon/instances/migration/ports.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from ipaddress import IPv6Address
from typing import Any, TypeAlias, cast

from bettercompute.daemon.instances.migration.ports import Ends, Moving, Streams, User
from bettercompute.daemon.instances.migration.pretended import SimulatedMigrationSnapshots
from bettercompute.daemon.instances.runtime import Disk, GuestState, InstanceFailed, Plan, Tap
from bettercompute.protocol import messages
from bettercompute.testing.memory_host import MemoryHost

__all__ = ["MemoryLink"]

_Serve: TypeAlias = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class MemoryLink:
    """A `Link` that several hosts share, in place of the WireGuard tunnels between them."""

    def __init__(self) -> None:
        self.cuts = 0
        """The number of active link faults. While above 0, dials fail, and a connection that is written to dies."""
        self.expected: dict[IPv6Address, tuple[MemoryHost, str]] = {}
        """The host and the allocation that wait for a guest at each address."""
        self.resumed: Callable[[], None] = lambda: None
        """Called whenever a paused guest has resumed."""
        self._servers: dict[tuple[IPv6Address, int], _Server] = {}
        self._serving: set[asyncio.Future[None]] = set()

    def ports_of(self, host: MemoryHost) -> Moving:
        """Return the interfaces (not TCP ports) through which bcd runs live migrations on a host."""
        migration = MemoryMigration(host, self)
        return Moving(
            link=self,
            migration=migration,
            disks=migration,
            network=MemoryMigrationNetwork(host),
            snapshots=SimulatedMigrationSnapshots(host.pack_snapshots, host.unpack_snapshots),
        )

    @contextlib.asynccontextmanager
    async def to_peer(self, move: messages.LiveMove) -> AsyncIterator[None]:  # noqa: ARG002 - nothing is set up
        """Do nothing. A real link keeps the tunnel to the other host open within the block."""
        yield

    async def listen(self, ends: Ends, port: int, serve: _Serve) -> asyncio.Server:
        """Accept connections. Each is served in the caller's context, and so in the caller's simulated process."""
        server = self._servers[ends.own, port] = _Server(serve)
        return cast("asyncio.Server", server)

    async def dial(self, ends: Ends, port: int) -> Streams:
        """Connect to the other host's listener on a TCP port."""
        server = self._servers.get((ends.peer, port))
        if self.cuts or server is None or server.is_closed:
            raise ConnectionRefusedError
        client_reader, server_reader = asyncio.StreamReader(), asyncio.StreamReader()
        server_writer = _Writer.towards(client_reader, self)
        serving = server.context.run(asyncio.ensure_future, server.serve(server_reader, server_writer))
        self._serving.add(serving)
        serving.add_done_callback(self._serving.discard)
        return client_reader, _Writer.towards(server_reader, self)

    async def admit(self, ends: Ends, port: int, user: User) -> None:
        """Do nothing. A real link lets `user` connect to this TCP port, but these hosts have no users."""

    async def watch(self, ends: Ends) -> None:  # noqa: ARG002 - a copy has no connections of its own
        """Wait for ever. A real link raises when a connection of the copy stalls."""
        await asyncio.Event().wait()


class _Server:
    """A stand-in for `asyncio.Server`."""

    def __init__(self, serve: _Serve) -> None:
        self.serve = serve
        self.context = contextvars.copy_context()
        self.is_closed = False

    def close(self) -> None:
        self.is_closed = True


class _Writer:
    """A stand-in for `StreamWriter` that feeds the peer's reader. Once dead, it silently drops all data."""

    def __init__(self, reader: asyncio.StreamReader, link: MemoryLink) -> None:
        self._reader = reader
        self._link = link
        self._is_dead = False
        self.transport = self  # for `writer.transport.abort()`

    @classmethod
    def towards(cls, reader: asyncio.StreamReader, link: MemoryLink) -> Any:
        """Return a writer, untyped so that it passes for a `StreamWriter`."""
        return cls(reader, link)

    def write(self, data: bytes) -> None:
        self._is_dead |= bool(self._link.cuts)
        if not self._is_dead:
            self._reader.feed_data(data)

    async def drain(self) -> None:
        pass

    def close(self) -> None:
        if not (self._is_dead or self._link.cuts):
            self._reader.feed_eof()
        self._is_dead = True

    abort = close


class MemoryMigration:
    """The `Migration` and `MigrationDisks` of one host. `runtime_call` applies its injected faults and delays."""

    def __init__(self, host: MemoryHost, link: MemoryLink) -> None:
        self._host = host
        self._link = link

    async def offer(self, plan: Plan) -> messages.GuestHardware:
        """On the source: begin the migration. The guest's hardware is empty, because all guests are alike."""
        await self._host.runtime_call("offer", plan.entry.allocation_id)
        return messages.GuestHardware()

    async def expect(self, plan: Plan, hardware: messages.GuestHardware, ends: Ends) -> messages.MigrationTarget:  # noqa: ARG002 - all guests are alike
        """On the target: make a paused guest without memory."""
        await self._host.runtime_call("expect", plan.entry.allocation_id)
        if self._host.pools is not None:
            await self._host.pools.open(plan.entry.allocation_id, plan.disks)
        self._host.await_guest(plan)
        self._link.expected[ends.own] = (self._host, plan.entry.allocation_id)
        return messages.MigrationTarget()

    async def user_of(self, allocation_id: str) -> User:  # noqa: ARG002 - these hosts have no users
        """Return root as the user that connects to the target's disks."""
        return User(user_id=0, group_id=0)

    async def send(
        self,
        plan: Plan,
        target: messages.MigrationTarget,  # noqa: ARG002 - no TCP port is needed for the copy
        ends: Ends,
        progress: Callable[[int], None],
    ) -> None:
        """On the source: take a while, then pause the guest and copy it into the one that `expect` has made."""
        source_allocation_id = plan.entry.allocation_id
        target_host, target_allocation_id = self._link.expected[ends.peer]
        progress(50)
        await self._host.runtime_call("send", source_allocation_id)
        arriving = target_host.guests.get(target_allocation_id)
        has_source_ended = source_allocation_id not in self._host.running()
        if self._link.cuts or has_source_ended or arriving is None or arriving.state != GuestState.RUNNING:
            raise InstanceFailed("migration-failed", "a guest has ended, or the link has broken")
        if self._host.pools is not None and self._host.pools.has_pending_write(source_allocation_id):
            raise InstanceFailed("migration-failed", "the guest's writes have not reached its storage pool")
        leaving = self._host.guests[source_allocation_id]
        leaving.paused = True
        arriving.instance_id = leaving.instance_id
        if target_host.pools is not None and plan.entry.HasField("pool"):
            target_host.pools.adopt_migrated_guest(target_allocation_id)
        else:
            target_host.contents[target_allocation_id] = dict(self._host.contents[source_allocation_id])

    async def paused_ms(self, allocation_id: str) -> int:
        """Return 0 as the time for which the guest was paused during `send`."""
        await self._host.runtime_call("paused_ms", allocation_id)
        return 0

    def may_be_frozen(self, plan: Plan) -> bool:  # noqa: ARG002 - no guest has an agent
        """Return False, because no guest agent can have frozen the guest's file systems."""
        return False

    async def finish(self, plan: Plan, hardware: messages.GuestHardware | None = None) -> None:  # noqa: ARG002 - no agent
        """On the target: fail unless the guest has arrived."""
        allocation_id = plan.entry.allocation_id
        await self._host.runtime_call("finish", allocation_id)
        guest = self._host.guests.get(allocation_id)
        # A guest gets its instance id only when `send` has copied it here.
        if guest is None or guest.state is not GuestState.RUNNING or not guest.instance_id:
            raise InstanceFailed("migration-failed", "the guest has not arrived")

    def hang_up(self, allocation_id: str) -> None:
        """Do nothing. A real host closes the copy's connections. The worker must not rely on that to end a guest."""

    async def end(self, allocation_id: str, ends: Ends) -> None:  # noqa: ARG002 - no copy outlives `send`
        """Only apply the injected faults and delays. A real host aborts a copy that is under way."""
        await self._host.runtime_call("end", allocation_id)

    async def resume(self, allocation_id: str) -> None:
        """Let the guest execute, if there is one."""
        await self._host.runtime_call("resume", allocation_id)
        if (guest := self._host.guests.get(allocation_id)) is not None:
            guest.paused = False
            self._link.resumed()

    async def make_empty(self, entry: messages.InstanceSpec, *, seed: bytes) -> tuple[Disk, ...]:  # noqa: ARG002 - guests read none
        """Make empty disks."""
        self._host.make_empty(entry)
        return self._host.attached(entry)

    async def seed_of(self, entry: messages.InstanceSpec) -> bytes:  # noqa: ARG002 - as in `make_empty`
        """Return an empty content for cloud-init's disk."""
        return b""


class MemoryMigrationNetwork:
    """The `MigrationNetwork` of one host. It only creates the tap device for an incoming guest."""

    def __init__(self, host: MemoryHost) -> None:
        self._host = host

    async def expect(self, entry: messages.InstanceSpec, *, queues: int) -> Tap:  # noqa: ARG002 - taps have no queues
        """Make the tap."""
        return await self._host.attach(entry)

    async def take_over(self, entry: messages.InstanceSpec, connections: Sequence[messages.TrackedConnection]) -> None:
        """Do nothing. A real host routes the guest's addresses here, and restores its conntrack entries."""

    async def connections(self, entry: messages.InstanceSpec) -> list[messages.TrackedConnection]:  # noqa: ARG002 - guests open none
        """Return no conntrack entries for the target to restore."""
        return []
