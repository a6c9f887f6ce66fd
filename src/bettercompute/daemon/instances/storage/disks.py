"""Prepare an instance's disks that are RBD images in a real Ceph cluster.

The instance's folder on the host keeps the downloads, the cloud-init drive (the *seed*) and the *firmware state*: UEFI
variables and TPM. That state is also saved in the pool, so that it follows the disk to other hosts. `entry` is the
instance's spec. `images` begin with the root disk, whose `volume_id` is empty.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from bettercompute.daemon.instances.disks.local import FileDisks
from bettercompute.daemon.instances.folders import checked_id, file_errors, folder_of, make_folder
from bettercompute.daemon.instances.guest import firmware_state, seed_files
from bettercompute.daemon.instances.ports import Secret
from bettercompute.daemon.instances.runtime import Disk, PoolImage, Seed
from bettercompute.daemon.instances.storage import firmware_files, pool_choice
from bettercompute.daemon.instances.storage.ceph import Ceph
from bettercompute.daemon.instances.storage.pool_ports import PoolReachability
from bettercompute.protocol import messages

__all__: list[str] = []


class CephDisks:
    """Implements `PoolDisks` with Ceph. `files` manages the local files, such as the rescue disk and the seed."""

    def __init__(self, files: FileDisks) -> None:
        self._files = files
        self.ceph = Ceph()

    async def reach(self, image: PoolImage) -> PoolReachability:
        """Return how the cluster answers a request for the image."""
        return await self.ceph.reach(image)

    async def probe(self, image: PoolImage, address: str) -> str:
        """Test a write to the pool. Return why it fails, or an empty text."""
        return await self.ceph.probe(image, address)

    async def fetch(self, entry: messages.InstanceSpec, unfilled: Sequence[PoolImage], secret: Secret) -> None:
        """Download what `fill` copies into these images, and the rescue image."""
        wanted = [
            (source, self.path_of(entry, image), image.size_bytes)
            for image in unfilled
            if (source := pool_choice.source_of(entry, image.volume_id)) is not None
        ]
        await self._files.fetch_sources(entry, wanted, secret)

    async def fill(self, entry: messages.InstanceSpec, image: PoolImage) -> None:
        """Copy an OS image or a fetched backup into a new RBD image."""
        path = self.path_of(entry, image)
        source = pool_choice.source_of(entry, image.volume_id)
        assert source is not None, "a disk that starts empty is not filled"
        with file_errors():
            async with self._files.source(entry, source, path, disk_bytes=image.size_bytes) as (file, file_format):
                await self.ceph.write(image, file, file_format)
                if not image.volume_id:  # the root disk also gets its firmware state
                    await self._save_firmware_files(image, path, await asyncio.to_thread(firmware_files.read, path))

    async def ensure_size(self, image: PoolImage) -> None:
        """Grow an image that is smaller than the spec says."""
        await self.ceph.ensure_size(image)

    async def initialize_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Give an imported root disk its first firmware state, unless it has one. `save_firmware` stores it later."""
        path = self.path_of(entry, root)
        with file_errors():
            await asyncio.to_thread(make_folder, path.parent)
            if not await asyncio.to_thread(firmware_files.read, path):
                # Record that the pool has no files, so that the new ones count as unsaved changes.
                await asyncio.to_thread(firmware_files.record_saved, path, {})
                await asyncio.to_thread(firmware_state.initialize_for_new_disk, path, entry)

    async def prepare(self, entry: messages.InstanceSpec, images: Sequence[PoolImage], seed: Seed) -> tuple[Disk, ...]:
        """Make the files for the next boot. A stopped instance usually needs none, and then Ceph is not contacted."""
        path = self.path_of(entry, images[0])
        # `kept_files` is the cloud-init drive that an imported VM had at its source. Write it even if the VM is
        # stopped, because backups must include it.
        is_seed_new = seed.kept_files and not seed_files.read_packed_files(path)
        if entry.state != messages.INSTANCE_STATE_STOPPED or is_seed_new:
            await self.load_firmware(entry, images[0])
            await self._files.prepare_beside(path, entry, seed)
        else:
            with file_errors():
                # Apply a request for new firmware state now, and not at the next start. A backup, a snapshot or a
                # migration would copy the old TPM meanwhile.
                if await asyncio.to_thread(firmware_state.has_pending_reset, path, entry):
                    await self.load_firmware(entry, images[0])
                    await asyncio.to_thread(self._files.follow_firmware, path, entry)
        return self.attached(entry, images)

    async def expect(self, entry: messages.InstanceSpec, images: Sequence[PoolImage], seed: bytes) -> tuple[Disk, ...]:
        """Make the files for an incoming live migration. QEMU itself transfers the newest firmware state."""
        await self.load_firmware(entry, images[0])
        with file_errors():
            await asyncio.to_thread(seed_files.import_from_migration, self.path_of(entry, images[0]), entry, seed)
        return self.attached(entry, images)

    def attached(self, entry: messages.InstanceSpec, images: Sequence[PoolImage]) -> tuple[Disk, ...]:
        """Return the rescue disk if there is one, the images and cloud-init's disk."""
        read_only = {volume.volume_id for volume in entry.volumes if volume.read_only}
        disks = [
            Disk(
                path=self.path_of(entry, image),
                format="raw",
                serial=image.volume_id[-20:] or "root",
                read_only=image.volume_id in read_only,
                image=image,
            )
            for image in images
        ]
        return self._files.around(entry, disks)

    async def load_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Load a stopped guest's firmware state from the pool, unless this host has unsaved changes."""
        path = self.path_of(entry, root)
        with file_errors():
            await asyncio.to_thread(make_folder, path.parent)
            # First collect libvirt's copy of the TPM from the last run, so that it counts among the unsaved changes.
            await asyncio.to_thread(firmware_state.save_tpm, path.parent, has_ended=True)
            if await asyncio.to_thread(firmware_files.read_if_unsaved, path) is None:
                packed = await self.ceph.load(root, firmware_files.OBJECT)
                await asyncio.to_thread(firmware_files.install, path, firmware_files.unpack(packed) if packed else {})

    async def save_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Store the firmware's state in the pool, if it has changed on this host."""
        path = self.path_of(entry, root)
        with file_errors():
            await asyncio.to_thread(firmware_state.save_tpm, path.parent)
            if (files := await asyncio.to_thread(firmware_files.read_if_unsaved, path)) is not None:
                await self._save_firmware_files(root, path, files)

    def path_of(self, entry: messages.InstanceSpec, image: PoolImage) -> Path:
        """Return the path from which the names of an image's local files are derived. No file has this path itself."""
        # `rebuilds` rises with each reinstall, so a new root disk gets new local files.
        stem = f"volume-{checked_id(image.volume_id)}" if image.volume_id else f"root-{image.rebuilds}"
        return folder_of(self._files.folder, entry.allocation_id) / f"{stem}.rbd"

    async def _save_firmware_files(self, root: PoolImage, path: Path, files: firmware_files.Files) -> None:
        await self.ceph.save(root, firmware_files.OBJECT, await asyncio.to_thread(firmware_files.pack, files))
        await asyncio.to_thread(firmware_files.record_saved, path, files)
