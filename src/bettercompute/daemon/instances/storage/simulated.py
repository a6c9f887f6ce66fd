"""Implement a host's interfaces for storage pools on a simulated Ceph, and connect simulated guests to it.

Each disk that a guest has open is one Ceph *client*, named `ALLOCATION_ID/DISK_ID`. `entry` is an instance's spec.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from pathlib import Path
from typing import TypeAlias

from bettercompute.daemon.instances.runtime import Disk, InstanceFailed, Plan, PoolImage, Seed
from bettercompute.daemon.instances.storage.pool_ports import PoolReachability, Pools
from bettercompute.daemon.instances.storage.simulated_snapshots import SimulatedSnapshots, Upload
from bettercompute.daemon.simulated_ceph import Answer, CephState, SimulatedCeph, Written
from bettercompute.protocol import messages

__all__: list[str] = []

_Secret: TypeAlias = Callable[[str], Awaitable[bytes]]
Download: TypeAlias = Callable[[messages.InstanceSpec, messages.InstanceImage, _Secret], Awaitable[bytes]]
"""Returns the content of an OS image or a backup."""


class SimulatedPools:
    """Implements `PoolDisks` and `DiskHotplug`. The runtime calls `open`, `write` and `close` for its guests."""

    def __init__(
        self,
        ceph: SimulatedCeph,
        *,
        address: str,
        download: Download,
        call: Callable[[str, str], Awaitable[None]] = lambda _method, _allocation_id: asyncio.sleep(0),
    ) -> None:
        """`address` is the host's IP address. If it is empty, the host has whichever address a key requires.

        `call` gets a method's name and an allocation id before the method runs, so that a test can delay or fail it.
        """
        self.ceph = ceph
        self.address = address
        self.busy: set[str] = set()
        """The guests of these allocations do not release volumes."""
        self.paused: set[str] = set()
        """The guests of these allocations are paused for a snapshot, and begin no write."""
        self._download = download
        self._test_hook = call
        self._content_by_disk_id: dict[str, bytes] = {}

    def ports(self, upload: Upload) -> Pools:
        """Return the host's interfaces for storage pools. Backups go to `upload`."""
        return Pools(disks=self, plugs=self, snapshots=SimulatedSnapshots(self, upload))

    @contextlib.asynccontextmanager
    async def opened(self, image: PoolImage, method: str) -> AsyncIterator[CephState]:
        """Yield the cluster for a call of the host itself, if the image's key works."""
        await self._test_hook(method, "")
        await self._connect([image])
        with self.ceph.now() as state:
            yield state

    # Guests.

    async def open(self, allocation_id: str, disks: Sequence[Disk]) -> None:
        """Open all images among the disks, or none. It hangs while the cluster is silent, as QEMU does."""
        if not (images := [disk.image for disk in disks if disk.image is not None]):
            return
        await self._connect(images)
        with self.ceph.now() as state:
            for image in images:
                state.open(f"{allocation_id}/{image.disk_id}", image.name, address=self._address(state, image))

    def write(self, allocation_id: str, data: bytes, *, disk_id: str = "") -> Written:
        """Append to one image of a guest, or to all. Return the outcome of the last write."""
        if allocation_id in self.paused:
            return "waits"
        written: Written = "refused"
        with self.ceph.now() as state:
            for client in _clients(state, f"{allocation_id}/{disk_id}"):
                written = state.write(client, data)
        return written

    def has_pending_write(self, allocation_id: str) -> bool:
        """Return whether a write of the guest has not landed yet."""
        with self.ceph.now() as state:
            return any(state.clients[client].waiting for client in _clients(state, f"{allocation_id}/"))

    def adopt_migrated_guest(self, allocation_id: str) -> None:
        """Count all earlier writes as a migrated guest's own, so that its next write is not seen as a conflict."""
        with self.ceph.now() as state:
            for name in _clients(state, f"{allocation_id}/"):
                client = state.clients[name]
                client.known_writes = state.images[client.image].writes

    def renew(self, allocation_ids: Collection[str]) -> None:
        """Keep guests listed as RBD watchers for another `WATCH_MS`.

        A guest of the runtime `files` has no process, so only the end of these calls shows that its host has died.
        """
        with self.ceph.now() as state:
            for name, client in state.clients.items():
                if name.partition("/")[0] in allocation_ids:
                    client.renewed_ms = state.now_ms

    def close(self, allocation_id: str, *, notifies_ceph: bool = True) -> None:
        """End a guest's connections. `notifies_ceph=False` simulates a killed guest, which does not notify Ceph."""
        with self.ceph.now() as state:
            for client in _clients(state, f"{allocation_id}/"):
                state.close(client, notifies_ceph=notifies_ceph)

    # PoolDisks.

    async def reach(self, image: PoolImage) -> PoolReachability:
        """Return what the cluster says to the key."""
        await self._test_hook("reach", "")
        with self.ceph.now() as state:
            return PoolReachability[self._answer(state, image).upper()]

    async def probe(self, image: PoolImage, address: str) -> str:
        """Return why a write with a probe's key would fail."""
        with self.ceph.now() as state:
            is_cut_off = address in state.cut
            host_has_address = self.address in ("", address)
            if is_cut_off or state.stalled or state.full or not host_has_address:
                return "the simulated storage pool does not answer the host"
            user = state.probes.get(image.user)
            if user is None or user.key != image.key.decode() or address in state.blocklist:
                return "the simulated storage pool refuses the host's key"
        return ""

    async def fetch(self, entry: messages.InstanceSpec, unfilled: Sequence[PoolImage], secret: _Secret) -> None:
        """Download the content of the images."""
        await self._test_hook("fetch", entry.allocation_id)
        # The root disk has an empty volume id.
        sources = {"": entry.image} | {volume.volume_id: volume.image for volume in entry.volumes}
        for image in unfilled:
            self._content_by_disk_id[image.disk_id] = await self._download(entry, sources[image.volume_id], secret)

    async def fill(self, entry: messages.InstanceSpec, image: PoolImage) -> None:
        """Overwrite an image with what `fetch` has downloaded. The test hook `call` sees this as `copy`."""
        await self._test_hook("copy", entry.allocation_id)
        await self._connect([image], needs_space=True)
        with self.ceph.now() as state:
            state.overwrite(image.name, self._content_by_disk_id.pop(image.disk_id))

    async def ensure_size(self, image: PoolImage) -> None:
        """Grow an image that is smaller than the spec says."""
        await self._connect([image])
        self._grow(image)

    async def prepare(self, entry: messages.InstanceSpec, images: Sequence[PoolImage], seed: Seed) -> tuple[Disk, ...]:  # noqa: ARG002 - guests read none
        """Return the disks."""
        await self._test_hook("prepare", entry.allocation_id)
        return self.attached(entry, images)

    async def expect(self, entry: messages.InstanceSpec, images: Sequence[PoolImage], seed: bytes) -> tuple[Disk, ...]:  # noqa: ARG002 - as in `prepare`
        """Return the disks for an incoming live migration."""
        return self.attached(entry, images)

    def attached(self, entry: messages.InstanceSpec, images: Sequence[PoolImage]) -> tuple[Disk, ...]:
        """Return a disk for each image."""
        return tuple(
            Disk(path=Path(entry.allocation_id), format="raw", serial=image.volume_id[-20:] or "root", image=image)
            for image in images
        )

    async def save_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:  # noqa: ARG002 - guests have none
        """Do nothing, which may still fail or take time."""
        await self._test_hook("save_firmware", entry.allocation_id)

    # DiskHotplug.

    async def plugged(self, allocation_id: str) -> Collection[str]:
        """Return the disks that the guest has open."""
        await self._test_hook("plugged", allocation_id)
        with self.ceph.now() as state:
            return [client.partition("/")[2] for client in _clients(state, f"{allocation_id}/")]

    async def plug(self, plan: Plan, disk: Disk) -> None:
        """Open a volume, if the guest still runs."""
        allocation_id = plan.entry.allocation_id
        await self._test_hook("plug", allocation_id)
        assert disk.image is not None, "only images are plugged in"
        await self._connect([disk.image])
        with self.ceph.now() as state:
            if not (others := _clients(state, f"{allocation_id}/")):
                raise InstanceFailed("not-running", "the guest does not run: start it")
            name = f"{allocation_id}/{disk.image.disk_id}"
            state.open(name, disk.image.name, address=self._address(state, disk.image))
            # The new watcher expires together with the guest's others: see `renew`.
            state.clients[name].renewed_ms = state.clients[others[0]].renewed_ms

    async def unplug(self, allocation_id: str, disk_id: str) -> None:
        """Close a volume, unless the guest is `busy` or waits for a write."""
        await self._test_hook("unplug", allocation_id)
        if allocation_id not in self.busy and not self.has_pending_write(allocation_id):
            with self.ceph.now() as state:
                state.close(f"{allocation_id}/{disk_id}")

    async def grow(self, allocation_id: str, disk: Disk) -> None:
        """Grow an image that is too small, as QEMU does. The guests do not look at sizes."""
        await self._test_hook("grow", allocation_id)
        if disk.image is not None:
            self._grow(disk.image)

    def _grow(self, image: PoolImage) -> None:
        with self.ceph.now() as state:
            if (found := state.images.get(image.name)) is not None:
                found.size_bytes = max(found.size_bytes, image.size_bytes)

    async def _connect(self, images: Sequence[PoolImage], *, needs_space: bool = False) -> None:
        """Wait until the cluster responds, and fail unless it accepts the keys of all these images."""

        def responds(state: CephState) -> bool:
            return all(self._answer(state, image) != "silent" for image in images) and not (needs_space and state.full)

        if not await self.ceph.waits_for(responds):
            raise InstanceFailed("pool-unreachable", "the simulated storage pool does not answer the host: try again")
        with self.ceph.now() as state:
            if any(self._answer(state, image) != "answers" for image in images):
                raise InstanceFailed("pool-refused", "the storage pool refuses the host's key: see `pools show`")

    def _answer(self, state: CephState, image: PoolImage) -> Answer:
        return state.answer(image.name, user=image.user, key=image.key.decode(), address=self._address(state, image))

    def _address(self, state: CephState, image: PoolImage) -> str:
        """Return the host's IP address. A host without a fixed one takes the address that the image's key requires."""
        return self.address or (state.users[image.user].address if image.user in state.users else "")


def _clients(state: CephState, prefix: str) -> list[str]:
    return [client for client in state.clients if client.startswith(prefix)]
