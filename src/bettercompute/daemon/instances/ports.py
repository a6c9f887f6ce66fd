"""The interfaces through which the worker, which manages a host's VMs, uses disks, networks and its own records.

Every method may be repeated, and raises `InstanceFailed`. `entry` is always an instance's spec. An *allocation* is an
instance's place on one host, and a *pool* is a Ceph storage pool. A *reference* names a secret that the host fetches
from the control plane. The *trash* keeps the disks of deleted and rebuilt instances for a while.
"""

from __future__ import annotations

import asyncio
import io
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Protocol, TypeAlias

from bettercompute.daemon.instances.disks.disk_usage import DiskUsage
from bettercompute.daemon.instances.migration.ports import Moving
from bettercompute.daemon.instances.rules import Record
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed, PoolImage, Runtime, Seed, Tap
from bettercompute.daemon.instances.storage.pool_ports import Pools
from bettercompute.protocol import messages
from bettercompute.transport.disks.devices import Device

__all__ = [
    "Chains",
    "Copy",
    "Destination",
    "DiskSnapshots",
    "Disks",
    "Network",
    "Ports",
    "Progress",
    "Records",
    "Secret",
    "Seed",
    "Segments",
    "Store",
    "Traffic",
]

Progress: TypeAlias = Callable[[str, int | None], Awaitable[None]]
"""Takes a stage and its percentage."""
Secret: TypeAlias = Callable[[str], Awaitable[bytes]]
"""Takes a reference from a spec or a command, and returns the secret that it names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """Bytes as the guest counts them, since its tap was made."""

    received_bytes: int
    sent_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Copy:
    """A disk as it was at one moment, in an open file."""

    file: BinaryIO
    size_bytes: int
    """The size of the file."""
    format: str
    disk_bytes: int
    """The size of the disk, as the guest sees it."""
    in_place: bool = False
    """There was no space for a copy, so the file is the stopped guest's own disk, which must not change."""

    async def close(self) -> None:
        """Free its space. A file system takes seconds for a large file."""
        if isinstance(self.file, io.BytesIO):
            self.file.close()  # a simulated disk: the simulator's virtual time cannot wait for a thread
        else:
            await asyncio.to_thread(self.file.close)


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """A place in the backup store."""

    url: str
    authorization: bytes = field(repr=False)


class Store(Protocol):
    """The server that takes plain copies of disks."""

    async def check(self, destination: Destination) -> None:
        """Fail if an upload would certainly fail, as far as that can be checked without one."""
        ...

    async def upload(self, copy: Copy, destination: Destination, progress: Progress) -> bytes:
        """Store the copy, and return its SHA-256."""
        ...


class Chains(Protocol):
    """Makes and verifies streamed backups. `Disks.fetch` restores them."""

    async def back_up(
        self,
        entry: messages.InstanceSpec,
        order: messages.BackupOrder,
        *,
        running: bool,
        secret: Secret,
        progress: Progress,
        tracked_ids: Sequence[str] = (),
    ) -> messages.BackupManifest:
        """Back up all disks as they are at one moment.

        An unfinished copy remains until `Disks.remove_copies`, also after a success. Changed-block tracking is kept
        for the backups `tracked_ids`, and may be dropped for all others.
        """
        ...

    async def verify(
        self, payload: messages.InstanceVerifyPayload, *, secret: Secret, progress: Progress
    ) -> messages.InstanceVerifyResult:
        """Say whether a backup can be restored."""
        ...


class DiskSnapshots(Protocol):
    """The snapshots within the disks of instances."""

    async def settle(self, entry: messages.InstanceSpec, *, running: bool) -> None:
        """Make the snapshots match the spec: remove `deleted` ones, take new ones, and revert a stopped guest."""
        ...


class Disks(Protocol):
    """The images, the disks and the trash of a host."""

    async def rebuilds_of(self, allocation_id: str) -> int | None:
        """Return the spec's counter `rebuilds` as it was when the root disk was made. None: there is no root disk."""
        ...

    async def fetch(self, entry: messages.InstanceSpec, secret: Secret) -> None:
        """Download the images that `prepare` would need and the host lacks. No value of `secret` is kept."""
        ...

    async def prepare(self, entry: messages.InstanceSpec, seed: Seed) -> tuple[Disk, ...]:
        """Make the disks of a stopped guest as its spec says, and return them in boot order.

        `fetch` precedes it. A root disk of an earlier rebuild goes to the trash once the new one is complete. Disks
        only grow.
        """
        ...

    def attached(self, entry: messages.InstanceSpec) -> tuple[Disk, ...]:
        """Return what `prepare` returns, and touch nothing."""
        ...

    async def snapshot(
        self, entry: messages.InstanceSpec, volume_id: str, *, write: Callable[[Disk, Path], Awaitable[None]] | None
    ) -> Copy:
        """Copy a volume, or the root disk if `volume_id` is empty.

        For a running guest, the caller passes `write`, which copies a disk to the given path.
        After a failure, the copy is unfinished until `remove_copies`.
        """
        ...

    async def unfinished_copies(self) -> list[str]:
        """Return the allocations that have an unfinished copy of a disk."""
        ...

    async def remove_copies(self, allocation_id: str) -> None:
        """Remove an allocation's unfinished copies."""
        ...

    async def discard(self, allocation_id: str) -> None:
        """Move the disks of an allocation to the trash, and remove its other files."""
        ...

    async def tidy(self) -> None:
        """Remove what has been in the trash for long enough, and images that nobody has used for long."""
        ...

    async def usage(self) -> DiskUsage:
        """Return the space that the disks really occupy."""
        ...

    async def storage(self) -> messages.VolumeStorage:
        """Return the space of the file system that holds the disks."""
        ...


class Isos(Protocol):
    """The ISO files of a host. A file stays until every allocation that fetched it has released it."""

    def has(self, allocation_id: str, iso: messages.InstanceImage) -> bool:
        """Return whether the file has been fetched for the allocation."""
        ...

    async def fetch(self, allocation_id: str, iso: messages.InstanceImage, secret: Secret) -> None:
        """Give the allocation the file, and download it unless the host has it."""
        ...

    async def keep_only(self, allocation_id: str, isos: Collection[messages.InstanceImage]) -> None:
        """Release the allocation's ISO files other than these."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class CdDrives:
    """The host's interfaces for CD drives. `Runtime.start` finds their files by the spec."""

    isos: Isos
    change_media: Callable[[str, Sequence[messages.InstanceImage | None]], Awaitable[None]]
    """Takes an allocation id and each drive's ISO (None: empty). Changes the media, even if a tray is locked."""


class Imports(Protocol):
    """The disks of instances that are being imported, named as in a `DiskRequest`. The methods also raise `OSError`."""

    async def prepare(self, entry: messages.InstanceSpec, root: PoolImage | None) -> None:
        """Create each missing disk, empty. With `root`, the disks are in a pool, where the storage agent makes them."""
        ...

    def open(
        self, entry: messages.InstanceSpec, disk: str, image: PoolImage | None
    ) -> AbstractAsyncContextManager[Device]:
        """Yield a disk for writing. What earlier writers left is flushed. Afterwards nothing has it open."""
        ...

    async def verified(self, entry: messages.InstanceSpec) -> set[str]:
        """Return the disks whose final copy pass has completed."""
        ...

    async def set_verified(self, entry: messages.InstanceSpec, disks: Collection[str], *, verified: bool) -> None:
        """Record durably whether the final copy pass of these disks has completed."""
        ...


class Network(Protocol):
    """The taps, routes and rules of a host."""

    async def apply(self, entries: Sequence[messages.InstanceSpec]) -> None:
        """Make the rules match `entries`, the specs of all the host's undeleted instances. Call it before `attach`."""
        ...

    def trouble_of(self, allocation_id: str) -> InstanceFailed | None:
        """Return why a guest lacks a floating address, a published port, DHCP or new connections."""
        ...

    def set_sources(self, sources: Sequence[messages.FirewallSource]) -> None:
        """Give the next `apply` the IP addresses behind each firewall that a rule names as its source."""
        ...

    def announce(self, blocks: Sequence[messages.AddressBlock]) -> None:
        """Let the next `apply` null-route exactly these addresses, besides those of its specs."""
        ...

    def announced(self) -> Sequence[messages.AddressBlock]:
        """Return the blocks from `announce` whose blackhole routes are in place."""
        ...

    def null_routed(self, allocation_id: str) -> Sequence[str]:
        """Return an allocation's blocked prefixes (its spec's `blocks`) whose blackhole routes are in place."""
        ...

    async def attach(self, entry: messages.InstanceSpec) -> Tap:
        """Give a guest that starts or runs its tap and routes, and answer for its addresses on the uplink."""
        ...

    async def detach(self, entry: messages.InstanceSpec) -> None:
        """Undo `attach`."""
        ...

    async def traffic(self, allocation_ids: Sequence[str]) -> Mapping[str, Traffic]:
        """Return the traffic counters of the allocations that have a tap."""
        ...

    async def nameservers(self) -> tuple[str, ...]:
        """Return the host's upstream name servers."""
        ...

    async def forwarding_blocked(self) -> str:
        """Return a sentence with the fix if another firewall drops what guests send, or else an empty text."""
        ...

    async def watch(self) -> None:
        """Restore rules and routes that other programs remove, and adapt to uplink changes, until cancelled."""
        ...


class Nat(Protocol):
    """The source ports of a host's guests behind NAT, which `Network.apply` gives out."""

    def leases(self) -> Sequence[messages.NatLease]:
        """Return the leases for the signed report."""
        ...

    def problem(self) -> str:
        """Return a sentence with the fix if NAT lacks an IP address or blocks of ports, or else an empty text."""
        ...


class Segments(Protocol):
    """The private networks of a host."""

    async def apply(self, entries: Sequence[messages.InstanceSpec], section: messages.InstancesSection) -> None:
        """Give each private NIC of these specs its tap, and connect it if `section` admits it to its network."""
        ...

    def trouble_of(self, allocation_id: str) -> InstanceFailed | None:
        """Return why a guest gets no answers in a private network."""
        ...

    async def watch(self, report: Callable[[str], None]) -> None:
        """Restore removed rules and devices, until cancelled. `report` takes the problem, or an empty text."""
        ...


class Records(Protocol):
    """What the worker keeps on disk. A write is atomic and durable. The methods raise `OSError`."""

    async def allocation_ids(self) -> list[str]:
        """Return the allocations that have not been discarded."""
        ...

    async def read(self, allocation_id: str) -> Record | None:
        """Return the record, also of a deleted allocation. None: there is none, or it is damaged."""
        ...

    async def write(self, record: Record) -> None:
        """Store a record. The record of a deleted allocation outlives `Disks.discard`."""
        ...

    async def secret(self, allocation_id: str, ref: str) -> bytes | None:
        """Return the value that was kept for a reference."""
        ...

    async def keep_secrets(self, allocation_id: str, values: Mapping[str, bytes]) -> None:
        """Keep these values by their references, and no others, until `Disks.discard`."""
        ...

    async def forget_deleted(self, *, before_ms: int) -> None:
        """Remove the records of allocations that were deleted before this time."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Ports:
    """The interfaces through which the worker uses its host. An optional one is None if the host lacks the feature."""

    runtime: Runtime
    disks: Disks
    network: Network
    records: Records
    connect: Callable[[messages.InstanceSpec, int], Awaitable[socket.socket]]
    """Returns a non-blocking socket that is connected to a port of the guest. It also raises `OSError`."""
    store: Store
    other_runtimes: tuple[str, ...] = ()
    """The names of the runtimes that `runtime` supports besides the host's default one."""
    chains: Chains | None = None
    """For streamed backups. `store` takes plain copies."""
    snapshots: DiskSnapshots | None = None
    moving: Moving | None = None
    """For live migrations."""
    segments: Segments | None = None
    imports: Imports | None = None
    cd_drives: CdDrives | None = None
    pools: Pools | None = None
    begin_probe: Callable[[messages.InstanceSpec], None] | None = None
    """Begins to probe whether a guest's addresses are free, so that `Network.attach` takes less time."""
    probe_addresses: Callable[[messages.InstanceSpec], Awaitable[Mapping[str, bool]]] | None = None
    """Returns for each IP address whether the guest answers there. During an import, the source VM is probed."""
    nat: Nat | None = None
    grow_disks: Callable[[messages.InstanceSpec], Awaitable[None]] | None = None
    """Makes the local disks of a running guest as large as its spec says."""
    reserve_tap: Callable[[messages.InstanceSpec], Awaitable[Tap | None]] | None = None
    """Returns a tap that carries no traffic until `Network.attach` has probed its addresses, or None for no tap."""
    resume: Callable[[str], Awaitable[None]] | None = None
    """Starts the CPUs of a libvirt guest whose plan was `paused`, unless they run."""
