"""A host for instances that lives in memory: for tests of the worker, the simulator and the FakeDaemon.

It outlives the daemon that uses it, as a machine does. Each call of a port can fail or take time, and the host
remembers what was done to it. It uses no threads and no files, so it runs on virtual time.

A port is one of the interfaces through which bcd's instance worker reaches a machine (see `Ports`). `MemoryHost`
implements them all. A test injects a fault by a method's name, in `failures`, `delays_s` or `on_call`.

An allocation is one placement of an instance on a host, and `entry` is the instance's spec. A copy is the image of a
disk that is made for a backup. A `Plan` is a spec with the disks that its guest runs with. Methods of a port have short
docstrings here: see the port for their contract.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import json
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from bettercompute.daemon.instance_settings import FILES, LIBVIRT_KVM, RUNTIME_KIND
from bettercompute.daemon.instances.backups.store import password_refused, store_full
from bettercompute.daemon.instances.checks import is_backup
from bettercompute.daemon.instances.disks.disk_usage import DiskUsage
from bettercompute.daemon.instances.disks.snapshot_names import missing_snapshot_error
from bettercompute.daemon.instances.files import pretended_room
from bettercompute.daemon.instances.folders import disk_full
from bettercompute.daemon.instances.guest.agent_faults import AgentFaults
from bettercompute.daemon.instances.hosting import CAPABILITIES
from bettercompute.daemon.instances.images.downloads import wrong_hash
from bettercompute.daemon.instances.migration.ports import Moving
from bettercompute.daemon.instances.ports import CdDrives, Copy, Destination, Ports, Progress, Secret, Seed, Traffic
from bettercompute.daemon.instances.rules import Record, iso_hashes_of
from bettercompute.daemon.instances.runtime import (
    Disk,
    Guest,
    GuestState,
    InstanceFailed,
    Plan,
    RuntimeDown,
    Tap,
    copies_only_stopped,
    no_such_disk,
)
from bettercompute.daemon.instances.storage.simulated import SimulatedPools
from bettercompute.daemon.simulated_ceph import SimulatedCeph
from bettercompute.object_storage import Store
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.references import BACKUP_PREFIX
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.storage import pool_disks
from bettercompute.world import Clock

__all__ = ["MemoryDisk", "MemoryGuest", "MemoryHost", "MemoryStore"]

# Begins each file in the store, so that none is empty.
_HEADER = b"disk\n"
_ROOT_VOLUME_ID = ""


@dataclass(slots=True, kw_only=True)
class MemoryGuest:
    """A guest. It uses a tenth of a CPU."""

    plan: Plan
    started_ms: int
    state: GuestState = GuestState.RUNNING
    stalled: bool = False
    """It waits for space on the host's disk."""
    faults: AgentFaults = field(default_factory=AgentFaults)
    machine_type: str = ""
    paused: bool = False
    """It is paused for a live migration."""
    instance_id: str = ""
    """The instance that it was booted as, perhaps on another host. Empty: it has not arrived yet."""
    media: tuple[bytes, ...] = ()
    """The SHA-256 of the ISO file in each CD drive, or empty bytes for an empty drive."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryDisk:
    """A root disk."""

    allocation_id: str
    rebuilds: int
    """The spec's counter `rebuilds` when the disk was made. A higher one in the spec asks for a new disk."""
    image_sha256: bytes


@dataclass(slots=True, kw_only=True)
class MemoryStore:
    """A backup store, which several hosts share."""

    files: dict[str, bytes] = field(default_factory=dict)
    """The contents of the files, by URL."""
    parts: dict[str, str] = field(default_factory=dict)
    """For streamed backups: maps the control plane's object name of each part to its URL in `files`."""
    authorization: bytes | None = None
    """Its password. None: it accepts any."""
    full: bool = False

    def admit(self, authorization: bytes) -> None:
        """Fail unless this is its password."""
        if self.authorization not in {None, authorization}:
            raise password_refused(401)


@dataclass(frozen=True, slots=True)
class _MemoryIsos:
    """The port `Isos`. To delay or fail a download, use the method name `fetch_iso`."""

    files: dict[str, set[bytes]]
    """The SHA-256 of each downloaded ISO file, by allocation id."""
    inject_faults: Callable[[str, str], Awaitable[None]]
    """`MemoryHost._call`, which takes a method's name and an allocation id."""

    def has(self, allocation_id: str, iso: messages.InstanceImage) -> bool:
        return iso.sha256 in self.files.get(allocation_id, ())

    async def fetch(self, allocation_id: str, iso: messages.InstanceImage, secret: Secret) -> None:  # noqa: ARG002 - nothing is downloaded
        await self.inject_faults("fetch_iso", allocation_id)
        self.files.setdefault(allocation_id, set()).add(iso.sha256)

    async def keep_only(self, allocation_id: str, isos: Collection[messages.InstanceImage]) -> None:
        self.files.get(allocation_id, set()).intersection_update(iso.sha256 for iso in isos)


class MemoryHost:
    """A `Hosting`, and all of its ports."""

    def __init__(
        self,
        clock: Clock,
        store: MemoryStore | None = None,
        moving: Callable[[MemoryHost], Moving] | None = None,
        *,
        ceph: SimulatedCeph | None = None,
        address: str = "",
    ) -> None:
        """With `moving`, such as `MemoryLink.ports_of`, it can migrate live. It reaches `ceph` from `address`."""
        self.pools: SimulatedPools | None = None
        if ceph is not None:
            self.pools = SimulatedPools(ceph, address=address, download=self._download, call=self._call)
        self._moving = moving
        self.store = store or MemoryStore()
        self.runtime_name = LIBVIRT_KVM
        # `room` describes the host's capacity, such as its CPUs and memory.
        self.room, self._storage = pretended_room()
        # The host reports every capability (`claims`), except those whose backend was not passed in.
        backends = {capabilities.INSTANCE_LIVE_MOVE: moving, capabilities.INSTANCE_POOLS: ceph}
        unsupported = {name for name, backend in backends.items() if not backend}
        self.claims = [name for name in CAPABILITIES if name not in unsupported]
        if moving is None:
            self.room.ClearField("link")
        self.machine_type = ""
        """The machine type of a guest whose plan names none."""
        # What the host has, by allocation id.
        self.guests: dict[str, MemoryGuest] = {}
        self.disks: dict[str, MemoryDisk] = {}
        self.contents: dict[str, dict[str, bytes]] = {}
        """The bytes of each disk, by allocation id and volume id. Each start appends the line `boot` to each disk."""
        self.snapshots: dict[str, dict[int, dict[str, bytes]]] = {}
        """The contents at each snapshot, by its time."""
        self.copying: set[str] = set()
        """The allocations that have an unfinished copy."""
        self.isos: dict[str, set[bytes]] = {}
        """The SHA-256 of each ISO file."""
        self.seeds: dict[str, Seed] = {}
        self.taps: dict[str, int] = {}
        """When each tap was made. A tap counts two bytes to the guest and one from it in each millisecond."""
        # The specs whose firewall and routing rules are applied.
        self.rules: dict[str, messages.InstanceSpec] = {}
        self.sources: Sequence[messages.FirewallSource] = ()
        # Addresses to null-route: those set for the next `apply`, and those that the last `apply` has installed.
        self._to_announce: Sequence[messages.AddressBlock] = ()
        self._announced: Sequence[messages.AddressBlock] = ()
        self.records: dict[str, Record] = {}
        self.secrets: dict[str, dict[str, bytes]] = {}
        # History, for assertions.
        self.starts = Counter[str]()
        self.made: list[MemoryDisk] = []
        self.discarded: list[MemoryDisk] = []
        """The disks that a delete or a rebuild has discarded."""
        # Injected faults.
        self.runtime_down = False
        self.deaf: set[str] = set()
        """These guests ignore the power button."""
        self.copies_running = True
        """False: its guests are backed up only while stopped."""
        self.copies_fit = True
        """False: it has no space for a copy."""
        # What `trouble_of` and `forwarding_blocked` report: network problems of a guest, and of the whole host.
        self.troubles: dict[str, InstanceFailed] = {}
        self.blocked = ""
        self.failures: dict[str, Exception] = {}
        """A method of a port raises this, by the method's name."""
        self.delays_s: dict[str, float] = {}
        """The delay before a method has its effect, by the method's name."""
        self.on_call: Callable[[str, str], Awaitable[None]] | None = None
        """Awaited before each method, with its name and the allocation id. It may wait or raise."""
        self._clock = clock
        # The backups that `fetch` has downloaded for the next `prepare`, by allocation id and URL.
        self._downloaded: dict[str, dict[str, bytes]] = {}
        # The allocations that would have a folder on a real host: they have a record and were not discarded.
        self._folders: set[str] = set()
        self._written_ms: dict[str, int] = {}
        self._changed: Callable[[], None] = lambda: None

    # What happens to a host.

    def reboot(self) -> None:
        """End all guests, taps and rules. The next daemon must have another boot id."""
        for allocation_id, guest in self.guests.items():
            guest.state = GuestState.OFF
            self._close_pool_disks(allocation_id, graceful=False)
        self.taps.clear()
        self.rules.clear()
        self._announced = ()

    def crash(self, allocation_id: str) -> None:
        """Let a guest crash, if it runs."""
        self._end(allocation_id, GuestState.CRASHED)

    def turn_off(self, allocation_id: str) -> None:
        """Let a guest turn itself off, if it runs."""
        self._end(allocation_id, GuestState.SHUT_DOWN)

    def stall(self, allocation_id: str) -> None:
        """Stall a guest, as when the host's disk is full."""
        self.guests[allocation_id].stalled = True
        self._changed()

    def running(self) -> set[str]:
        """Return the allocations whose guests run."""
        return {
            allocation_id
            for allocation_id, guest in self.guests.items()
            if guest.state is GuestState.RUNNING and not guest.paused
        }

    def make_empty(self, entry: messages.InstanceSpec) -> None:
        """Make the empty root disk for an incoming live migration."""
        allocation_id = entry.allocation_id
        self.disks[allocation_id] = MemoryDisk(
            allocation_id=allocation_id, rebuilds=entry.rebuilds, image_sha256=entry.image.sha256
        )
        self.made.append(self.disks[allocation_id])
        self.contents[allocation_id] = {_ROOT_VOLUME_ID: b""}

    def await_guest(self, plan: Plan) -> None:
        """Make the paused guest that receives an incoming live migration."""
        self.guests[plan.entry.allocation_id] = MemoryGuest(
            plan=plan, started_ms=self._clock.monotonic_ms(), paused=True, media=self._media(plan)
        )
        self._changed()

    # Hosting.

    def manifests(self) -> list[messages.DriverManifest]:
        """Return the driver manifest with which bcd announces the simulated runtime in its Hello."""
        return [messages.DriverManifest(name=self.runtime_name, version=FILES, kind=RUNTIME_KIND)]

    def capabilities(self) -> list[str]:
        """Return `claims`."""
        return self.claims

    async def measure(self) -> tuple[messages.HostRoom, messages.VolumeStorage]:
        """Return a copy of `room`, and the space for disks."""
        return messages.HostRoom.FromString(self.room.SerializeToString()), self._storage

    async def has_instances(self) -> bool:
        """Return whether it has records."""
        return bool(self.records)

    def open(self) -> Ports:
        """Return itself as each port."""
        return Ports(
            moving=None if self._moving is None else self._moving(self),
            runtime=self,
            disks=self,
            network=self,
            records=self,
            connect=self._connect,
            store=self,
            chains=self,
            snapshots=self,
            pools=None if self.pools is None else self.pools.ports(self._upload_snapshots),
            cd_drives=CdDrives(isos=_MemoryIsos(self.isos, self._call), change_media=self._change_media),
        )

    # Runtime.

    async def start(self, plan: Plan) -> None:
        """Start the guest, unless it runs."""
        allocation_id = plan.entry.allocation_id
        await self.runtime_call("start", allocation_id)
        if allocation_id not in self.guests or self.guests[allocation_id].state is not GuestState.RUNNING:
            if self.pools is not None:
                await self.pools.open(allocation_id, plan.disks)
                self.pools.write(allocation_id, b"boot\n")
            self.guests[allocation_id] = MemoryGuest(
                plan=plan,
                instance_id=plan.entry.instance_id,
                started_ms=self._clock.monotonic_ms(),
                machine_type=plan.entry.machine_type or self.machine_type,
                media=self._media(plan),
            )
            self.starts[allocation_id] += 1
            for volume_id in self.contents.get(allocation_id, {}):
                self.contents[allocation_id][volume_id] += b"boot\n"
            self._changed()

    async def stop(self, allocation_id: str, *, force: bool) -> None:
        """End the guest at once. Without `force`, it runs on if it ignores the power button or waits for its pool."""
        await self.runtime_call("stop", allocation_id)
        if force:
            self.guests.pop(allocation_id, None)
            self._close_pool_disks(allocation_id, graceful=True)
        elif allocation_id not in self.deaf and not self._waits_for_pool(allocation_id):
            self.turn_off(allocation_id)

    async def limit(self, plan: Plan) -> None:
        """Replace the guest's plan."""
        await self.runtime_call("limit", plan.entry.allocation_id)
        if (guest := self.guests.get(plan.entry.allocation_id)) is not None:
            guest.plan = plan

    async def copy(
        self,
        allocation_id: str,
        disk: Disk,  # noqa: ARG002
        target: Path,  # noqa: ARG002
        progress: Callable[[int], Awaitable[None]],  # noqa: ARG002
    ) -> None:
        """Simulate copying a running guest's disk, and fail if it stops. Inject faults as `copy_running`."""
        if not self.copies_running:
            raise copies_only_stopped()
        starts = self.starts[allocation_id]
        await self.runtime_call("copy_running", allocation_id)
        if allocation_id not in self.running() or self.starts[allocation_id] != starts:
            raise InstanceFailed("interrupted", "the guest has stopped while its disk was copied: try again")

    async def end_copy(self, allocation_id: str) -> None:
        """Do nothing, which may still fail or take time."""
        await self.runtime_call("end_copy", allocation_id)

    async def look(self) -> Mapping[str, Guest]:
        """Return the guests as they were when the call began."""
        now_ms = self._clock.monotonic_ms()
        guests = {
            allocation_id: Guest(
                state=guest.state,
                cpu_ms=max(0, now_ms - guest.started_ms) // 10,
                stalled=guest.stalled,
                faults=guest.faults,
                machine_type=guest.machine_type,
            )
            for allocation_id, guest in self.guests.items()
        }
        await self.runtime_call("look")
        return guests

    async def watch(self, changed: Callable[[], None] | None = None) -> None:
        """Call `changed` when a guest starts or ends, until cancelled. The network port passes none, and only waits."""
        self._changed = changed or self._changed
        await asyncio.Event().wait()

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        """Refuse, because an in-memory guest has no console socket."""
        raise InstanceFailed("no-guest", f"the guest {allocation_id} is only pretended and has no {name} console")

    async def read_log(self, allocation_id: str, *, last_bytes: int) -> bytes:
        """Return a line for each boot."""
        return (b"booted\n" * self.starts[allocation_id])[-last_bytes:]

    # Disks.

    async def rebuilds_of(self, allocation_id: str) -> int | None:
        """Return the spec's counter `rebuilds` as it was when the root disk was made. None: there is no root disk."""
        await self._call("rebuilds_of", allocation_id)
        return disk.rebuilds if (disk := self.disks.get(allocation_id)) else None

    async def fetch(self, entry: messages.InstanceSpec, secret: Secret) -> None:
        """Download the backups that are needed from `store`. Other images are only simulated."""
        await self._call("fetch", entry.allocation_id)
        for image in filter(is_backup, self._images_of_missing_disks(entry).values()):
            if image.url not in self._downloaded.get(entry.allocation_id, {}):
                content = await self._download(entry, image, secret)
                self._downloaded.setdefault(entry.allocation_id, {})[image.url] = content

    async def prepare(self, entry: messages.InstanceSpec, seed: Seed) -> tuple[Disk, ...]:
        """Make the disks that are missing or outdated by a rebuild. Inject faults for the root disk as `copy`."""
        allocation_id = entry.allocation_id
        await self._call("prepare", allocation_id)
        missing = self._images_of_missing_disks(entry)
        needs_root_disk = _ROOT_VOLUME_ID in missing
        if needs_root_disk:
            await self._call("copy", allocation_id)
            self._discard_root_disk(allocation_id)
            # If the image is the backup of a cold migration, it brings the instance's snapshots along.
            url = backup_chains.url_of(backup_chains.id_in(entry.image.url), backup_chains.SNAPSHOTS)
            if packed := self.store.files.get(url):
                self.unpack_snapshots(entry, packed)
            self.disks[allocation_id] = MemoryDisk(
                allocation_id=allocation_id, rebuilds=entry.rebuilds, image_sha256=entry.image.sha256
            )
            self.made.append(self.disks[allocation_id])
        self._fill_disks(entry, missing)
        self.seeds[allocation_id] = seed
        return self.attached(entry)

    def _fill_disks(self, spec: messages.InstanceSpec, missing: Mapping[str, messages.InstanceImage]) -> None:
        """Update `contents`. A `missing` disk starts with its downloaded backup, and any other new disk is empty."""
        allocation_id = spec.allocation_id
        downloaded = self._downloaded.pop(allocation_id, {})
        contents = {volume.volume_id: b"" for volume in spec.volumes}
        contents.update(self.contents.get(allocation_id, {}))
        for volume_id, image in missing.items():
            contents[volume_id] = downloaded[image.url] if is_backup(image) else b""
        for volume in spec.volumes:
            if volume.deleted:
                contents.pop(volume.volume_id, None)
        self.contents[allocation_id] = contents

    async def snapshot(
        self, entry: messages.InstanceSpec, volume_id: str, *, write: Callable[[Disk, Path], Awaitable[None]] | None
    ) -> Copy:
        """Return a copy of one disk for a single-file backup. Snapshots that a customer takes are made by `settle`."""
        allocation_id = entry.allocation_id
        if allocation_id not in self.disks or (content := self.contents.get(allocation_id, {}).get(volume_id)) is None:
            raise no_such_disk(volume_id)
        # `write` copies the disk of a running guest. Without it, the guest must stay off during the copy.
        if write is not None and not self.copies_fit:
            raise disk_full()
        self.copying.add(allocation_id)
        version_before = self._disk_version(allocation_id)
        await self._call("snapshot", allocation_id)
        if write is not None:
            await write(self.attached(entry)[0], Path("copy"))
        elif allocation_id in self.disks:  # the instance may have been deleted meanwhile
            assert allocation_id not in self.running(), "the worker copies the file of a guest that runs"
            assert version_before == self._disk_version(allocation_id), "the worker changes a disk while it is copied"
        self.copying.discard(allocation_id)
        bytes_by_volume = {volume.volume_id: volume.size_bytes for volume in entry.volumes}
        disk_bytes = bytes_by_volume.get(volume_id, entry.root_disk_bytes)
        content = _HEADER + content
        return Copy(
            file=io.BytesIO(content),
            size_bytes=len(content),
            format="qcow2",
            disk_bytes=disk_bytes,
            in_place=not self.copies_fit,
        )

    def _disk_version(self, allocation_id: str) -> tuple[int, MemoryDisk]:
        """Return a value that changes when the guest starts, or when its root disk is rebuilt."""
        return self.starts[allocation_id], self.disks[allocation_id]

    async def unfinished_copies(self) -> list[str]:
        """Return `copying`."""
        return sorted(self.copying)

    async def remove_copies(self, allocation_id: str) -> None:
        """Take an allocation out of `copying`."""
        await self._call("remove_copies", allocation_id)
        self.copying.discard(allocation_id)

    def attached(self, entry: messages.InstanceSpec) -> tuple[Disk, ...]:
        """Return the root disk."""
        return (Disk(path=Path(entry.allocation_id), format="qcow2", serial="root"),)

    async def discard(self, allocation_id: str) -> None:
        """Remove all of an allocation but its record."""
        await self._call("discard", allocation_id)
        self._discard_root_disk(allocation_id)
        self._folders.discard(allocation_id)
        self.contents.pop(allocation_id, None)
        self._downloaded.pop(allocation_id, None)
        self.copying.discard(allocation_id)
        self.isos.pop(allocation_id, None)
        self.seeds.pop(allocation_id, None)
        self.secrets.pop(allocation_id, None)

    async def tidy(self) -> None:
        """Do nothing: `discarded` stays for checks."""
        await self._call("tidy")

    async def usage(self) -> DiskUsage:
        """Simulated disks take no space."""
        return DiskUsage()

    async def storage(self) -> messages.VolumeStorage:
        """Return the simulated space."""
        return self._storage

    # Store.

    async def check(self, destination: Destination) -> None:
        """Fail if the password is wrong."""
        await self._call("check")
        self.store.admit(destination.authorization)

    async def upload(self, copy: Copy, destination: Destination, progress: Progress) -> bytes:
        """Put the copy into `store`."""
        await progress("uploading", 0)
        await self._call("upload")
        self.store.admit(destination.authorization)
        if self.store.full:
            raise store_full(copy.size_bytes)
        self.store.files[destination.url] = content = copy.file.read()
        return hashlib.sha256(content).digest()

    # Chains and snapshots.

    async def back_up(
        self,
        entry: messages.InstanceSpec,
        order: messages.BackupOrder,
        *,
        running: bool,
        secret: Secret,
        progress: Progress,
        tracked_ids: Sequence[str] = (),  # noqa: ARG002 - it tracks no changes
    ) -> messages.BackupManifest:
        """Put a full backup of each disk into `store`, under the URL by which a spec would restore it."""
        allocation_id = entry.allocation_id
        manifest = messages.BackupManifest(order=order, quiesced=not running)
        for volume_id in pool_disks.sizes(entry):  # it lists all disks of the spec, local ones too
            if allocation_id not in self.disks or volume_id not in self.contents[allocation_id]:
                raise no_such_disk(volume_id)
        contents = dict(self.contents[allocation_id])
        version_before = self._disk_version(allocation_id)
        self.copying.add(allocation_id)
        if running:
            await self.copy(
                allocation_id, self.attached(entry)[0], Path("copy"), lambda percent: progress("copying", percent)
            )
        await secret(f"{BACKUP_PREFIX}{order.backup_id}/0/0")  # as bcd does, request access to part 0 of file 0
        await self._call("upload", allocation_id)
        if not running and allocation_id in self.disks:
            assert version_before == self._disk_version(allocation_id), "the worker changes a disk while it is copied"
        self._store_disks(entry, manifest, contents)
        if order.with_snapshots:
            packed = self.pack_snapshots(entry)
            self._store_next_file(manifest, backup_chains.SNAPSHOTS, packed)
            digest = hashlib.sha256(packed).digest()
            manifest.files.add(format=backup_chains.SNAPSHOTS, size_bytes=len(packed), sha256=digest)
        return manifest

    def pack_snapshots(self, entry: messages.InstanceSpec) -> bytes:
        """Return an instance's snapshots for a migration, as JSON with each disk's content in hex."""
        snapshots_by_time = self.snapshots.get(entry.allocation_id, {})
        texts = {
            at_ms: {name: content.hex() for name, content in disks.items()}
            for at_ms, disks in snapshots_by_time.items()
        }
        return json.dumps(texts).encode()

    def unpack_snapshots(self, entry: messages.InstanceSpec, packed: bytes) -> None:
        """Keep those snapshots from `pack_snapshots` that the spec lists. Fail if one of them is missing."""
        texts = json.loads(packed)
        snapshots_by_time = self.snapshots[entry.allocation_id] = {}
        for snapshot in entry.snapshots:
            if (disks := texts.get(str(snapshot.taken_at_ms))) is None:
                raise missing_snapshot_error()
            snapshots_by_time[snapshot.taken_at_ms] = {name: bytes.fromhex(text) for name, text in disks.items()}

    async def _upload_snapshots(
        self,
        spec: messages.InstanceSpec,
        manifest: messages.BackupManifest,
        contents: Mapping[str, bytes],
        secret: Secret,
        _progress: Progress,
    ) -> None:
        """Upload the backup of a pooled instance. `contents` has its disks, as the pool's snapshots hold them."""
        await secret(f"{BACKUP_PREFIX}{manifest.order.backup_id}/0/0")
        await self._call("upload", spec.allocation_id)
        self._store_disks(spec, manifest, contents)

    def _store_disks(
        self, spec: messages.InstanceSpec, manifest: messages.BackupManifest, contents: Mapping[str, bytes]
    ) -> None:
        for volume_id, disk_bytes in pool_disks.sizes(spec).items():
            content = _HEADER + contents[volume_id]
            if self.store.full:
                raise store_full(len(content))
            self._store_next_file(manifest, volume_id, content)
            file = manifest.files.add(
                volume_id=volume_id, format="qcow2", disk_bytes=disk_bytes, size_bytes=len(content)
            )
            file.sha256 = hashlib.sha256(content).digest()

    def _store_next_file(self, manifest: messages.BackupManifest, name: str, content: bytes) -> None:
        """Store, in a single part, the file that the caller adds to `manifest` next."""
        backup_id, file_number = manifest.order.backup_id, len(manifest.files)
        url = backup_chains.url_of(backup_id, name)
        self.store.files[url] = content
        first_part_name = Store(url="").part_name(backup_id, file_number, 0)
        self.store.parts[first_part_name] = url

    async def verify(
        self,
        payload: messages.InstanceVerifyPayload,
        *,
        secret: Secret,
        progress: Progress,
    ) -> messages.InstanceVerifyResult:
        """Look whether `store` has the backup's root disk."""
        await self._call("verify")
        await secret(f"{BACKUP_PREFIX}{payload.backup_id}/chain")
        await progress("downloading", None)
        if backup_chains.url_of(payload.backup_id) in self.store.files:
            return messages.InstanceVerifyResult(restored=True)
        return messages.InstanceVerifyResult(damaged_id=payload.backup_id, message="a file is missing")

    async def settle(self, entry: messages.InstanceSpec, *, running: bool) -> None:
        """Take, delete and revert to snapshots, as the spec asks.

        A revert is atomic. Inject its faults as `revert`, which is called once per disk.
        """
        allocation_id = entry.allocation_id
        await self._call("settle", allocation_id)
        snapshots_by_time = self.snapshots.setdefault(allocation_id, {})
        if entry.revert_to_ms and not running:
            for _ in snapshots_by_time[entry.revert_to_ms]:
                await self._call("revert", allocation_id)
            assert allocation_id not in self.running(), "the worker reverts the disk of a guest that runs"
            self.contents[allocation_id] |= snapshots_by_time[entry.revert_to_ms]
        for snapshot in entry.snapshots:
            if snapshot.deleted:
                snapshots_by_time.pop(snapshot.taken_at_ms, None)
            elif not snapshot.taken:
                snapshots_by_time.setdefault(snapshot.taken_at_ms, dict(self.contents[allocation_id]))

    # Network.

    async def apply(self, entries: Sequence[messages.InstanceSpec]) -> None:
        """Replace `rules`."""
        await self._call("apply")
        self.rules = {spec.allocation_id: spec for spec in entries}
        self._announced = self._to_announce

    def set_sources(self, sources: Sequence[messages.FirewallSource]) -> None:
        """Give the next `apply` the members of the firewalls that rules name."""
        self.sources = sources

    def announce(self, blocks: Sequence[messages.AddressBlock]) -> None:
        """Let the next `apply` null-route exactly these addresses, besides those of its specs."""
        self._to_announce = blocks

    def announced(self) -> Sequence[messages.AddressBlock]:
        """Return the blocks from `announce` whose blackhole routes are in place."""
        return self._announced

    def null_routed(self, allocation_id: str) -> Sequence[str]:
        """Return the prefixes that the allocation's applied spec null-routes."""
        return [block.prefix for block in self.rules[allocation_id].blocks] if allocation_id in self.rules else ()

    def trouble_of(self, allocation_id: str) -> InstanceFailed | None:
        """Return what `troubles` has."""
        return self.troubles.get(allocation_id)

    async def attach(self, entry: messages.InstanceSpec) -> Tap:
        """Make the tap."""
        await self._call("attach", entry.allocation_id)
        if entry.allocation_id not in self.rules:
            raise InstanceFailed("invalid-network", "the host has no rules for the instance")
        self.taps.setdefault(entry.allocation_id, self._clock.monotonic_ms())
        return Tap(name="pretended", mac_address=entry.networks[0].mac_address)

    async def detach(self, entry: messages.InstanceSpec) -> None:
        """Remove the tap."""
        await self._call("detach", entry.allocation_id)
        self.taps.pop(entry.allocation_id, None)

    async def traffic(self, allocation_ids: Sequence[str]) -> Mapping[str, Traffic]:
        """Return the counters of the taps."""
        await self._call("traffic")
        now_ms = self._clock.monotonic_ms()
        ages_ms = {
            allocation_id: max(0, now_ms - self.taps[allocation_id])
            for allocation_id in allocation_ids
            if allocation_id in self.taps
        }
        return {
            allocation_id: Traffic(received_bytes=2 * age_ms, sent_bytes=age_ms)
            for allocation_id, age_ms in ages_ms.items()
        }

    async def nameservers(self) -> tuple[str, ...]:
        """Return an address that is reserved for examples."""
        return ("192.0.2.53",)

    async def forwarding_blocked(self) -> str:
        """Return `blocked`."""
        return self.blocked

    # Records.

    async def allocation_ids(self) -> list[str]:
        """Return the allocations that have not been discarded."""
        await self._call("allocation_ids")
        return sorted(self._folders)

    async def read(self, allocation_id: str) -> Record | None:
        """Return the record."""
        await self._call("read", allocation_id)
        return self.records.get(allocation_id)

    async def write(self, record: Record) -> None:
        """Store a record."""
        allocation_id = record.entry.allocation_id
        await self._call("write", allocation_id)
        self.records[allocation_id] = record
        self._written_ms[allocation_id] = self._clock.now_ms()
        if not record.deleted:
            self._folders.add(allocation_id)

    async def secret(self, allocation_id: str, ref: str) -> bytes | None:
        """Return the value that was kept."""
        return self.secrets.get(allocation_id, {}).get(ref)

    async def keep_secrets(self, allocation_id: str, values: Mapping[str, bytes]) -> None:
        """Keep these values and no others."""
        await self._call("keep_secrets", allocation_id)
        self.secrets[allocation_id] = dict(values)

    async def forget_deleted(self, *, before_ms: int) -> None:
        """Remove the records of allocations that were discarded before this time."""
        for allocation_id in self.records.keys() - self._folders:
            if self._written_ms[allocation_id] < before_ms:
                del self.records[allocation_id]

    async def _connect(self, spec: messages.InstanceSpec, port: int) -> socket.socket:
        raise InstanceFailed("no-guest", f"the guest {spec.name} is only pretended and has no port {port}")

    async def _download(self, _entry: messages.InstanceSpec, image: messages.InstanceImage, secret: Secret) -> bytes:
        if not is_backup(image):
            return b""
        # A streamed backup has its id in its URL. Any other backup is a single file behind the store's password.
        if backup_id := backup_chains.id_in(image.url):
            await secret(f"{BACKUP_PREFIX}{backup_id}/chain")
        else:
            self.store.admit(await secret(image.authorization_ref))
        if (content := self.store.files.get(image.url)) is None:
            raise InstanceFailed(
                "download-failed", "the backup storage answered with status 404: check that it has the backup"
            )
        if not backup_id and (found := hashlib.sha256(content).digest()) != image.sha256:
            raise wrong_hash(image, found)
        return content.removeprefix(_HEADER)

    def _waits_for_pool(self, allocation_id: str) -> bool:
        return self.pools is not None and self.pools.has_pending_write(allocation_id)

    def _close_pool_disks(self, allocation_id: str, *, graceful: bool) -> None:
        if self.pools is not None:
            self.pools.close(allocation_id, notifies_ceph=graceful)

    def _media(self, plan: Plan) -> tuple[bytes, ...]:
        media = iso_hashes_of(plan.entry)
        assert set(media) <= {b"", *self.isos.get(plan.entry.allocation_id, ())}, "a drive's file is missing"
        return media

    async def _change_media(self, allocation_id: str, isos: Sequence[messages.InstanceImage | None]) -> None:
        await self.runtime_call("change_media", allocation_id)
        if (guest := self.guests.get(allocation_id)) is not None:
            guest.media = tuple(b"" if iso is None else iso.sha256 for iso in isos)

    def _images_of_missing_disks(self, spec: messages.InstanceSpec) -> dict[str, messages.InstanceImage]:
        """Return the images of the disks that must be made, by volume id."""
        allocation_id = spec.allocation_id
        images = {
            volume.volume_id: volume.image for volume in spec.volumes if volume.HasField("image") and not volume.deleted
        }
        if allocation_id not in self.disks or self.disks[allocation_id].rebuilds < spec.rebuilds:
            return images | {_ROOT_VOLUME_ID: spec.image}
        return {name: image for name, image in images.items() if name not in self.contents.get(allocation_id, {})}

    def _end(self, allocation_id: str, state: GuestState) -> None:
        if allocation_id in self.running():
            self.guests[allocation_id].state = state
            self._close_pool_disks(allocation_id, graceful=state is GuestState.SHUT_DOWN)
            self._changed()

    def _discard_root_disk(self, allocation_id: str) -> None:
        assert allocation_id not in self.running(), "the worker takes the disk from a guest that runs"
        self.snapshots.pop(allocation_id, None)  # they are in the disk's file
        if (disk := self.disks.pop(allocation_id, None)) is not None:
            self.discarded.append(disk)

    async def runtime_call(self, method: str, allocation_id: str = "") -> None:
        """Apply the injected faults to a method of the runtime, which also fails while `runtime_down` is set."""
        await self._call(method, allocation_id)
        if self.runtime_down:
            raise RuntimeDown("the runtime is down")

    async def _call(self, method: str, allocation_id: str = "") -> None:
        """Apply the delay and the failure that the test has set for a method of any port."""
        await asyncio.sleep(self.delays_s.get(method, 0))
        if self.on_call is not None:
            await self.on_call(method, allocation_id)
        if (failure := self.failures.get(method)) is not None:
            raise failure.with_traceback(None)
