"""The runtime `files`: guests, disks and a network that are only simulated, for demonstrations and tests.

A guest is a small file, so it outlives bcd as a real one does, and ends when its host reboots. A disk is a few
lines of text, one for each boot. The backup storage is the only real service that is used, and nothing needs root.
Pooled disks are images in a simulated Ceph. A guest counts as their watcher (Ceph's record of a client that has an
image open) for as long as its bcd runs.

The private classes implement the interfaces in `Ports`, where their methods are documented. The root disk has the
volume id "". `entry` and `spec` both name an instance's spec. Its `rebuilds` rises when the root disk is to be made
again. Each instance has a folder, named after its `allocation_id`: the id of its placement on this host.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import io
import json
import os
import shutil
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, Literal

from bettercompute.daemon.instance_settings import LIBVIRT_KVM, LINK_PORT, InstancesSettings
from bettercompute.daemon.instances.backups.pretended import (
    PretendedBackups,
    forget_checkpoints,
    pack_snapshots,
    unpack_snapshots,
)
from bettercompute.daemon.instances.backups.restoring import snapshot_files_of
from bettercompute.daemon.instances.backups.store import HttpStore
from bettercompute.daemon.instances.backups.transfer import Transfer
from bettercompute.daemon.instances.checks import is_backup
from bettercompute.daemon.instances.disks.disk_usage import DiskUsage
from bettercompute.daemon.instances.folders import ISO_FILES, checked_id, iso_file
from bettercompute.daemon.instances.images.downloads import download
from bettercompute.daemon.instances.images.image_copies import download_copy
from bettercompute.daemon.instances.importing.file_imports import SimulatedImports
from bettercompute.daemon.instances.migration.ports import Moving
from bettercompute.daemon.instances.migration.pretended import (
    LocalLink,
    PretendedMigration,
    SimulatedMigrationSnapshots,
)
from bettercompute.daemon.instances.port_blocks import PortBlocks, Sender
from bettercompute.daemon.instances.ports import CdDrives, Copy, Ports, Secret, Seed, Traffic
from bettercompute.daemon.instances.records import FileRecords
from bettercompute.daemon.instances.runtime import Disk, Guest, GuestState, InstanceFailed, Plan, Tap, no_such_disk
from bettercompute.daemon.instances.storage.simulated import SimulatedPools
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.simulated_ceph import FolderCeph
from bettercompute.protocol import messages
from bettercompute.protocol.limits import LINK_KEY_BYTES
from bettercompute.protocol.simulated import SIMULATED_GUEST
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.images import image_copies
from bettercompute.world import Clock

__all__ = ["FilesRuntime", "pretended_ports", "pretended_room"]

_NOTICE: Final = f"This guest is {SIMULATED_GUEST}: it runs nothing, and echoes your keys.\r\n".encode()
_LOG_BYTES_MAX: Final = 64 << 10
_DISK_BYTES_MAX: Final = 64 << 10
# What a simulated guest uses: a share of one CPU, and bytes in each millisecond.
_CPU_DIVISOR: Final = 20
_RECEIVED_PER_MS: Final = 2
_SENT_PER_MS: Final = 1
_RENEW_WATCHERS_S: Final = 5.0


def pretended_room() -> tuple[messages.HostRoom, messages.VolumeStorage]:
    """Return the capacity of a simulated host: 16 CPUs, 64 GiB and 1 TiB."""
    room = messages.HostRoom(
        runtimes=[LIBVIRT_KVM],
        processors=[messages.NumaProcessors(numa_node=0, cpus="0-15")],
        memory_bytes=64 << 30,
        disk_bytes=1 << 40,
        link=messages.HostLink(public_key=bytes(LINK_KEY_BYTES), endpoint=f"127.0.0.1:{LINK_PORT}"),
    )
    return room, messages.VolumeStorage(total_bytes=room.disk_bytes, available_bytes=room.disk_bytes)


def pretended_ports(
    folder: Path,
    *,
    clock: Clock,
    boot_id: str,
    downloads: Callable[[], LogsSettings] = LogsSettings,
    ceph_folder: Path | None = None,
    settings: InstancesSettings | None = None,
) -> Ports:
    """Return a simulated host that keeps everything below a folder. `downloads` limits the addresses it may reach."""
    disks = _Disks(folder, downloads)
    pools = None
    if ceph_folder is not None:
        pools = SimulatedPools(FolderCeph(clock, ceph_folder), address="", download=disks.download)
    runtime = FilesRuntime(folder, clock=clock, boot_id=boot_id, pools=pools)
    nat = _Nat(folder, settings or InstancesSettings(), clock)
    network = _Network(runtime, nat)
    backups, link = PretendedBackups(disks.by_volume, downloads), LocalLink()
    return Ports(
        runtime=runtime,
        disks=disks,
        chains=backups,
        snapshots=backups,
        pools=None if pools is None else pools.ports(backups.upload),
        imports=SimulatedImports(folder, disks),
        cd_drives=CdDrives(isos=_Isos(folder, downloads), change_media=runtime.change_media),
        network=network,
        nat=nat,
        records=FileRecords(folder),
        connect=_connect,
        store=HttpStore(downloads),
        moving=Moving(
            link=link,
            migration=PretendedMigration(runtime, link),
            disks=disks,
            network=network,
            snapshots=SimulatedMigrationSnapshots(disks.pack_snapshots, disks.unpack_snapshots),
        ),
    )


class FilesRuntime:
    """A `Runtime` that keeps each guest in `ALLOCATION/guest.json`. The files are tiny, so only `look` uses threads."""

    def __init__(self, folder: Path, *, clock: Clock, boot_id: str, pools: SimulatedPools | None = None) -> None:
        self.running_ms: dict[str, int] = {}
        """How long each guest had run at the last call of `look`."""
        self._folder = folder
        self._clock = clock
        self._boot_id = boot_id
        self._pools = pools
        self._changed: Callable[[], None] = lambda: None
        # By (allocation id, "serial" or "vnc").
        self._consoles: dict[tuple[str, str], asyncio.Task[None]] = {}

    async def start(self, plan: Plan) -> None:
        """Start the guest, unless it runs."""
        allocation_id = plan.entry.allocation_id
        if not self._runs(allocation_id):
            await self.open_images(plan)
            self.running_ms.pop(allocation_id, None)
            self._write(allocation_id, GuestState.RUNNING)
            log = self._read_log(allocation_id) + f"{plan.entry.name} has booted.\r\n".encode() + _NOTICE
            _replace(self._folder / allocation_id / "serial.log", log[-_LOG_BYTES_MAX:])
            line = f"{plan.entry.name} has booted.\n".encode()
            local_paths = [disk.path for disk in plan.disks if disk.image is None]  # the others are in a pool
            for path in local_paths:
                _replace(path, (_content(path) + line)[-_DISK_BYTES_MAX:])
            if self._pools is not None:
                self._pools.write(allocation_id, line)

    async def stop(self, allocation_id: str, *, force: bool) -> None:
        """End the guest: it obeys the power button at once."""
        if force:
            (self._folder / allocation_id / "guest.json").unlink(missing_ok=True)
        elif self._runs(allocation_id):
            self._write(allocation_id, GuestState.SHUT_DOWN)
        self._end_consoles(allocation_id, "serial", "vnc")
        if self._pools is not None:
            self._pools.close(allocation_id)

    def arrive(self, allocation_id: str) -> None:
        """Make a paused guest without a boot, as a live migration does."""
        self._write(allocation_id, GuestState.RUNNING, paused=True)

    def set_paused(self, allocation_id: str, *, paused: bool) -> None:
        """Pause or resume the guest, if there is one. As with libvirt, `look` counts a paused guest as running."""
        if self._runs(allocation_id):
            path = self._folder / allocation_id / "guest.json"
            _replace(path, json.dumps(json.loads(path.read_bytes()) | {"paused": paused}).encode())

    async def change_media(self, allocation_id: str, isos: Sequence[messages.InstanceImage | None]) -> None:
        """Do nothing: the guest does not read its CD drives."""

    async def limit(self, plan: Plan) -> None:
        """Do nothing: the guest does not use its disks."""

    async def copy(
        self,
        allocation_id: str,  # noqa: ARG002
        disk: Disk,
        target: Path,
        progress: Callable[[int], Awaitable[None]],  # noqa: ARG002
    ) -> None:
        """Copy the disk at once."""
        _replace(target, _content(disk.path))

    async def end_copy(self, allocation_id: str) -> None:
        """Do nothing: no copy takes time."""

    async def set_password(self, allocation_id: str, *, user: str, password: str) -> None:
        """Do nothing: the guest has no accounts."""

    async def look(self) -> Mapping[str, Guest]:
        """Return the guests that were started since the host's last boot."""

        def read_all() -> dict[str, tuple[GuestState, int]]:
            names = [path.name for path in self._folder.glob("*")]
            return {name: guest for name in names if (guest := self._read(name)) is not None}

        guests = await asyncio.to_thread(read_all)
        self.running_ms = {key: for_ms for key, (state, for_ms) in guests.items() if state is GuestState.RUNNING}
        return {key: Guest(state=state, cpu_ms=for_ms // _CPU_DIVISOR) for key, (state, for_ms) in guests.items()}

    async def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` when a guest starts or ends, until cancelled."""
        self._changed = changed
        try:
            while self._pools is not None:
                self._pools.renew(self.running_ms)
                await asyncio.sleep(_RENEW_WATCHERS_S)
            await asyncio.Event().wait()
        finally:
            for allocation_id, name in list(self._consoles):
                self._end_consoles(allocation_id, name)

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        """Return a serial line that says what it is and echoes keys, or a screen that refuses viewers."""
        if not self._runs(allocation_id):
            raise InstanceFailed("not-running", "the guest does not run: start it")
        self._end_consoles(allocation_id, name)
        client, server = socket.socketpair()
        client.setblocking(False)
        server.setblocking(False)
        serve = _echo if name == "serial" else _refuse_viewer
        task = self._consoles[allocation_id, name] = asyncio.create_task(serve(server), name="pretended console")
        task.add_done_callback(lambda _: server.close())
        return client

    async def read_log(self, allocation_id: str, *, last_bytes: int) -> bytes:
        """Return the lines of the guest's boots."""
        return self._read_log(allocation_id)[-last_bytes:]

    async def open_images(self, plan: Plan) -> None:
        """Connect a guest to its disks in a storage pool."""
        if self._pools is not None:
            await self._pools.open(plan.entry.allocation_id, plan.disks)
            self._pools.renew([plan.entry.allocation_id])

    def _end_consoles(self, allocation_id: str, *names: str) -> None:
        for name in names:
            if (task := self._consoles.pop((allocation_id, name), None)) is not None:
                task.cancel()

    def _runs(self, allocation_id: str) -> bool:
        return (guest := self._read(allocation_id)) is not None and guest[0] is GuestState.RUNNING

    def _read(self, allocation_id: str) -> tuple[GuestState, int] | None:
        """Return the guest's state, and for how many milliseconds it has had it."""
        try:
            guest = json.loads((self._folder / allocation_id / "guest.json").read_bytes())
            if guest["boot_id"] == self._boot_id:
                return GuestState(guest["state"]), max(0, self._clock.monotonic_ms() - guest["since_ms"])
        except FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError:
            pass
        return None

    def _write(self, allocation_id: str, state: GuestState, *, paused: bool = False) -> None:
        guest = {"state": state, "boot_id": self._boot_id, "since_ms": self._clock.monotonic_ms(), "paused": paused}
        _replace(self._folder / allocation_id / "guest.json", json.dumps(guest).encode())
        self._changed()

    def _read_log(self, allocation_id: str) -> bytes:
        return _content(self._folder / allocation_id / "serial.log")


class _Disks:
    """`root.disk` holds the `rebuilds` that the disk was made for, and is written last. The content is in `*.data`."""

    def __init__(self, folder: Path, downloads: Callable[[], LogsSettings]) -> None:
        self._folder = folder
        self._downloads = downloads

    async def rebuilds_of(self, allocation_id: str) -> int | None:
        try:
            return int((self._folder / allocation_id / "root.disk").read_bytes())
        except FileNotFoundError, ValueError:
            return None

    async def fetch(self, entry: messages.InstanceSpec, secret: Secret) -> None:
        """Download backups. Check an image that is in the backup storage, but discard it. Simulate other images."""
        for image, _ in await self._disks_to_make(entry):
            await self._fetch(entry, image, secret)

    async def download(self, entry: messages.InstanceSpec, image: messages.InstanceImage, secret: Secret) -> bytes:
        """Return the first content of a pooled disk."""
        await self._fetch(entry, image, secret)
        content = self._first_content(entry, image)
        self._download_path(entry, image).unlink(missing_ok=True)
        return content

    async def _fetch(self, spec: messages.InstanceSpec, image: messages.InstanceImage, secret: Secret) -> None:
        """Fetch a streamed backup, an image's copy in backup storage, or a backup that is one file."""
        path = self._download_path(spec, image)
        if (backup_id := backup_chains.id_in(image.url)) and not path.exists():
            transfer = Transfer(secret, self._downloads())
            chain = await transfer.chain(backup_id)
            volume_id = backup_chains.volume_in(image.url)
            disks = filter(backup_chains.is_disk, chain.manifests[0].files)
            # A real disk that was stored raw has no `unpacked_bytes`, so that counts as too large.
            largest_disk_bytes = max(file.unpacked_bytes or _DISK_BYTES_MAX + 1 for file in disks)
            if largest_disk_bytes > _DISK_BYTES_MAX:
                raise InstanceFailed("image-too-large", "a simulated host restores no real disk: choose another host")
            contents = [
                await transfer.read(chain, manifest, chain.number_of(manifest, volume_id))
                for manifest in chain.manifests
            ]
            is_root_disk = not volume_id
            if chain.manifests[-1].order.with_snapshots and is_root_disk:  # one restore covers all disks' snapshots
                path.parent.mkdir(parents=True, exist_ok=True)
                self.unpack_snapshots(spec, await snapshot_files_of(transfer, chain))
            _replace(path, contents[-1])  # each simulated backup holds the whole disk
        elif image_copies.hash_from_url(image.url):
            await _check_copy(Transfer(secret, self._downloads()), image)
        elif is_backup(image) and not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            await download(
                image,
                path,
                settings=self._downloads(),
                bytes_max=_DISK_BYTES_MAX,
                make_room=lambda _: asyncio.sleep(0),
                authorization=await secret(image.authorization_ref),
            )

    def _first_content(self, spec: messages.InstanceSpec, image: messages.InstanceImage) -> bytes:
        made_from = f"A pretended disk, made from {image.name or 'an image'}.\n".encode()
        return self._download_path(spec, image).read_bytes() if is_backup(image) else made_from

    async def prepare(self, entry: messages.InstanceSpec, seed: Seed) -> tuple[Disk, ...]:  # noqa: ARG002
        folder = self._folder / entry.allocation_id
        needs_root_disk = await self._needs_root_disk(entry)
        for image, path in await self._disks_to_make(entry):
            _replace(path, self._first_content(entry, image))
        if needs_root_disk:
            forget_checkpoints(folder)
            _replace(folder / "root.disk", b"%d\n" % entry.rebuilds)
        deleted = [self._data_path(entry, volume.volume_id) for volume in entry.volumes if volume.deleted]
        for path in (*folder.glob("backup-*"), *deleted):
            path.unlink(missing_ok=True)
        return self.attached(entry)

    async def make_empty(self, entry: messages.InstanceSpec, *, seed: bytes) -> tuple[Disk, ...]:  # noqa: ARG002 - it has none
        _replace(self._folder / entry.allocation_id / "root.disk", b"%d\n" % entry.rebuilds)
        return self.attached(entry)

    def pack_snapshots(self, entry: messages.InstanceSpec) -> bytes:
        return pack_snapshots(self.by_volume(entry), entry)

    def unpack_snapshots(self, entry: messages.InstanceSpec, packed: bytes) -> None:
        unpack_snapshots(self.by_volume(entry), entry, packed)

    async def seed_of(self, entry: messages.InstanceSpec) -> bytes:  # noqa: ARG002 - as above
        return b""

    def attached(self, entry: messages.InstanceSpec) -> tuple[Disk, ...]:
        disks = self.by_volume(entry).items()
        return tuple(Disk(path=path, format="raw", serial=volume_id[-20:] or "root") for volume_id, path in disks)

    def by_volume(self, entry: messages.InstanceSpec) -> dict[str, Path]:
        volume_ids = ["", *(volume.volume_id for volume in entry.volumes if not volume.deleted)]
        return {volume_id: self._data_path(entry, volume_id) for volume_id in volume_ids}

    async def snapshot(
        self, entry: messages.InstanceSpec, volume_id: str, *, write: Callable[[Disk, Path], Awaitable[None]] | None
    ) -> Copy:
        sizes = {volume.volume_id: volume.size_bytes for volume in entry.volumes if not volume.deleted}
        sizes[""] = entry.root_disk_bytes
        if volume_id not in sizes or await self.rebuilds_of(entry.allocation_id) is None:
            raise no_such_disk(volume_id)
        path = source = self._data_path(entry, volume_id)
        if write is not None:  # the guest runs, so its runtime makes the copy
            path = source.with_name("copy")
            await write(Disk(path=source, format="raw", serial=volume_id[-20:]), path)
        content = _content(path) or b"A pretended disk.\n"
        await self.remove_copies(entry.allocation_id)
        return Copy(file=io.BytesIO(content), size_bytes=len(content), format="raw", disk_bytes=sizes[volume_id])

    async def unfinished_copies(self) -> list[str]:
        return [path.parent.name for path in self._folder.glob("*/copy")]

    async def remove_copies(self, allocation_id: str) -> None:
        (self._folder / allocation_id / "copy").unlink(missing_ok=True)

    async def _needs_root_disk(self, spec: messages.InstanceSpec) -> bool:
        """Return whether the root disk is missing, or dates from before the last rebuild."""
        rebuilds = await self.rebuilds_of(spec.allocation_id)
        return rebuilds is None or rebuilds < spec.rebuilds

    async def _disks_to_make(self, spec: messages.InstanceSpec) -> list[tuple[messages.InstanceImage, Path]]:
        """Return the image and the path of each disk that still has to be made from an image."""
        needs_root_disk = await self._needs_root_disk(spec)
        volumes = [volume for volume in spec.volumes if volume.HasField("image") and not volume.deleted]
        wanted = [(volume.image, self._data_path(spec, volume.volume_id)) for volume in volumes]
        if needs_root_disk:
            return [*wanted, (spec.image, self._data_path(spec, ""))]
        return [(image, path) for image, path in wanted if not path.exists()]

    def _data_path(self, spec: messages.InstanceSpec, volume_id: str) -> Path:
        return (
            self._folder / spec.allocation_id / (f"volume-{checked_id(volume_id)}.data" if volume_id else "root.data")
        )

    def _download_path(self, spec: messages.InstanceSpec, image: messages.InstanceImage) -> Path:
        volume_id = backup_chains.volume_in(image.url) if backup_chains.id_in(image.url) else ""
        return self._folder / spec.allocation_id / f"backup-{image.sha256.hex()}{volume_id}"

    async def discard(self, allocation_id: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self._folder / allocation_id)

    async def tidy(self) -> None:
        pass

    async def usage(self) -> DiskUsage:
        return DiskUsage()

    async def storage(self) -> messages.VolumeStorage:
        _, storage = pretended_room()
        return storage


class _Isos:
    """An ISO file is one line of text. As with other images, only a copy in backup storage is downloaded."""

    def __init__(self, folder: Path, downloads: Callable[[], LogsSettings]) -> None:
        self._folder = folder
        self._downloads = downloads

    def has(self, allocation_id: str, iso: messages.InstanceImage) -> bool:
        return iso_file(self._folder / allocation_id, iso).exists()

    async def fetch(self, allocation_id: str, iso: messages.InstanceImage, secret: Secret) -> None:
        if image_copies.hash_from_url(iso.url):
            await _check_copy(Transfer(secret, self._downloads()), iso)
        _replace(iso_file(self._folder / allocation_id, iso), f"A simulated disc, made from {iso.name}.\n".encode())

    async def keep_only(self, allocation_id: str, isos: Collection[messages.InstanceImage]) -> None:
        folder = self._folder / allocation_id
        for path in set(folder.glob(ISO_FILES)) - {iso_file(folder, iso) for iso in isos}:
            path.unlink()


class _Nat:
    """Leases NAT source ports as a real host does, at a made-up address in the benchmarking range (RFC 2544)."""

    def __init__(self, folder: Path, settings: InstancesSettings, clock: Clock) -> None:
        self._blocks = PortBlocks(folder, size=settings.nat_ports_per_instance, nat_addresses=settings.nat_addresses)
        digest = hashlib.sha256(bytes(folder)).digest()
        self._address = f"198.18.{digest[0]}.{digest[1]}"
        self._clock = clock

    def follow(self, entries: Sequence[messages.InstanceSpec]) -> None:
        senders = {
            spec.allocation_id: Sender(spec.owner) for spec in entries if any(network.nat for network in spec.networks)
        }
        published = {port.port for spec in entries for port in spec.ports}
        self._blocks.follow(senders, own_addresses=[self._address], published=published, now_ms=self._clock.now_ms())

    def leases(self) -> list[messages.NatLease]:
        return self._blocks.reported()

    def problem(self) -> str:
        return self._blocks.shortage()


class _Network:
    """Its counters grow with the time for which a guest has run."""

    def __init__(self, runtime: FilesRuntime, nat: _Nat) -> None:
        self._runtime = runtime
        self._nat = nat
        self._blocked: dict[str, list[str]] = {}
        self._announced: Sequence[messages.AddressBlock] = ()

    async def apply(self, entries: Sequence[messages.InstanceSpec]) -> None:
        self._blocked = {entry.allocation_id: [block.prefix for block in entry.blocks] for entry in entries}
        self._nat.follow(entries)

    def set_sources(self, sources: Sequence[messages.FirewallSource]) -> None:
        """Simulated guests send no packets."""

    def announce(self, blocks: Sequence[messages.AddressBlock]) -> None:
        self._announced = blocks

    def announced(self) -> Sequence[messages.AddressBlock]:
        return self._announced

    def null_routed(self, allocation_id: str) -> Sequence[str]:
        return self._blocked.get(allocation_id, ())

    def trouble_of(self, allocation_id: str) -> InstanceFailed | None:  # noqa: ARG002 - it has none
        return None

    async def attach(self, entry: messages.InstanceSpec) -> Tap:
        return Tap(name="pretended", mac_address=entry.networks[0].mac_address)

    async def expect(self, entry: messages.InstanceSpec, *, queues: int) -> Tap:  # noqa: ARG002 - it has one
        return await self.attach(entry)

    async def take_over(self, entry: messages.InstanceSpec, connections: Sequence[messages.TrackedConnection]) -> None:
        pass

    async def connections(self, entry: messages.InstanceSpec) -> list[messages.TrackedConnection]:  # noqa: ARG002 - it opens none
        return []

    async def detach(self, entry: messages.InstanceSpec) -> None:
        self._runtime.running_ms.pop(entry.allocation_id, None)

    async def traffic(self, allocation_ids: Sequence[str]) -> Mapping[str, Traffic]:
        return {
            key: Traffic(received_bytes=for_ms * _RECEIVED_PER_MS, sent_bytes=for_ms * _SENT_PER_MS)
            for key in allocation_ids
            if (for_ms := self._runtime.running_ms.get(key)) is not None
        }

    async def watch(self) -> None:
        await asyncio.Event().wait()

    async def nameservers(self) -> tuple[str, ...]:
        return ()

    async def forwarding_blocked(self) -> str:
        return ""


async def _check_copy(transfer: Transfer, image: messages.InstanceImage) -> None:
    await download_copy(transfer, image.sha256, Path(os.devnull), reserve=lambda _: asyncio.sleep(0))


async def _connect(spec: messages.InstanceSpec, port: int) -> socket.socket:
    message = f"{spec.name} is {SIMULATED_GUEST} and has no port {port}: use `instances console`"
    raise InstanceFailed("no-guest", message)


async def _refuse_viewer(connection: socket.socket) -> None:
    """Refuse a VNC client: offer no security type, and give the reason (RFC 6143, section 7.1.2)."""
    loop = asyncio.get_running_loop()
    why = b"This guest is only simulated, and has no screen."
    with contextlib.suppress(ConnectionError):
        await loop.sock_sendall(connection, b"RFB 003.008\n")
        await loop.sock_recv(connection, 4096)
        await loop.sock_sendall(connection, b"\0" + len(why).to_bytes(4) + why)


async def _echo(connection: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    with contextlib.suppress(ConnectionError):
        await loop.sock_sendall(connection, _NOTICE)
        while keys := await loop.sock_recv(connection, 4096):
            await loop.sock_sendall(connection, keys.replace(b"\r", b"\r\n").replace(b"\x7f", b"\b \b"))


def _content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def _replace(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".new")
    temporary.write_bytes(data)
    temporary.replace(path)
