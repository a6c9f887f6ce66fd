"""The disks of imports as files, or as images in a storage pool. See `Imports`.

An empty file `verified-DISK` in the allocation's folder says that the disk has had a last pass (a verified copy while
the source was off), and no writer since.

`entry` is the instance's spec. A `PoolImage` argument is the disk's image in a pool, or None for a local file.
"""

from __future__ import annotations

import contextlib
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Collection
from functools import partial
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.backups.pipes import in_thread
from bettercompute.daemon.instances.disks.local import FileDisks
from bettercompute.daemon.instances.folders import folder_of
from bettercompute.daemon.instances.guest import uefi_variables
from bettercompute.daemon.instances.importing import pool_images
from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX
from bettercompute.daemon.instances.libvirt.virsh import NOT_RUNNING, virsh
from bettercompute.daemon.instances.migration.ports import MigrationDisks
from bettercompute.daemon.instances.runtime import InstanceFailed, PoolImage
from bettercompute.daemon.instances.storage.disks import CephDisks
from bettercompute.pki.durable_files import LocalFiles, replace_file
from bettercompute.protocol import messages
from bettercompute.protocol.tunnel_requests import ROOT_DISK, UEFI_VARIABLES
from bettercompute.transport.disks.devices import Device, MemoryDevice
from bettercompute.transport.disks.qemu_nbd import has_direct_io, serve_disk
from bettercompute.vms.guest import uefi_stores
from bettercompute.vms.guest.hardware import machine_uuid

__all__: list[str] = []

_VERIFIED: Final = "verified-"
_SECTOR_BYTES: Final = 512


class FileImports(ABC):
    """The part of `Imports` that real and simulated hosts share."""

    _FORMAT: str

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._files = LocalFiles()

    @contextlib.asynccontextmanager
    async def open(self, entry: messages.InstanceSpec, disk: str, image: PoolImage | None) -> AsyncIterator[Device]:
        """Yield a disk as a block device. The UEFI variables are also presented as a disk."""
        path = await self._path(entry, "" if disk in {ROOT_DISK, UEFI_VARIABLES} else disk, image)
        if disk == UEFI_VARIABLES:
            variables = await in_thread(partial(uefi_variables.of_disk, path))
            yield _Variables(variables, install=partial(self._install, disk=path))
        else:
            async with self._served(path, image) as device:
                yield device

    @contextlib.asynccontextmanager
    async def _served(self, path: Path, _image: PoolImage | None, /) -> AsyncIterator[Device]:
        # Sync first: a killed writer may have left unflushed blocks. They compare as equal, so this pass would not
        # flush them.
        await in_thread(partial(_sync, path))
        cache = "none" if has_direct_io(path) else "writeback"
        async with serve_disk(
            f"--format={self._FORMAT}", f"--cache={cache}", "--discard=unmap", os.fspath(path)
        ) as device:
            yield device

    async def verified(self, entry: messages.InstanceSpec) -> set[str]:
        """Return the disks that have had a last pass."""
        names = await in_thread(partial(self._files.names, folder_of(self._folder, entry.allocation_id)))
        return {name.removeprefix(_VERIFIED) for name in names if name.startswith(_VERIFIED)}

    async def set_verified(self, entry: messages.InstanceSpec, disks: Collection[str], *, verified: bool) -> None:
        """Record durably whether these disks have had a last pass."""
        folder = folder_of(self._folder, entry.allocation_id)

        def mark() -> None:
            for disk in disks:
                if verified:
                    replace_file(self._files, folder / f"{_VERIFIED}{disk}", b"")
                else:
                    (folder / f"{_VERIFIED}{disk}").unlink(missing_ok=True)
            self._files.sync_folder(folder)

        await in_thread(mark)

    @abstractmethod
    async def _path(self, entry: messages.InstanceSpec, volume_id: str, image: PoolImage | None, /) -> Path:
        """Return the file of a volume, or without `volume_id` of the root disk."""

    @abstractmethod
    def _install(self, variables: bytes, *, disk: Path) -> None:
        """Store the UEFI variables of a root disk. It blocks."""


class LibvirtImports(FileImports):
    """Imports into the qcow2 files or the pools of a host with libvirt."""

    _FORMAT = "qcow2"

    def __init__(self, disks: FileDisks, pooled: CephDisks) -> None:
        super().__init__(disks.folder)
        self._pooled = pooled
        self._disks = disks

    async def prepare(self, entry: messages.InstanceSpec, root: PoolImage | None) -> None:
        """Make the empty disks. A UUID that libvirt would refuse at the start is refused before the copy."""
        uuid = machine_uuid(entry)
        existing_domain = (await virsh("domname", uuid, unless=NOT_RUNNING)).strip()
        if existing_domain not in {"", NAME_PREFIX + entry.allocation_id}:
            fix = "undefine that domain, or delete the instance and import it to another host"
            raise InstanceFailed(
                "uuid-in-use", f"the host's domain {existing_domain} already has the UUID {uuid}: {fix}"
            )
        if root:  # the storage agent has made the images
            await self._pooled.initialize_firmware(entry, root)
        else:
            await self._disks.make_empty(entry, seed=b"")

    @contextlib.asynccontextmanager
    async def _served(self, path: Path, image: PoolImage | None, /) -> AsyncIterator[Device]:
        opened = pool_images.open_exclusively(self._pooled.ceph, image) if image else super()._served(path, None)
        async with opened as device:
            yield device

    async def _path(self, spec: messages.InstanceSpec, volume_id: str, image: PoolImage | None, /) -> Path:
        if image is not None:
            return self._pooled.path_of(spec, image)
        # `own` returns the files of the root disk and the volumes, by volume id.
        return (await self._disks.own(spec, running=False))[volume_id]

    def _install(self, variables: bytes, *, disk: Path) -> None:
        uefi_variables.install(variables, disk=disk)
        if not variables or uefi_variables.of_disk(disk) != variables:
            problem = "the source's UEFI variables do not fit the host's firmware"
            raise InstanceFailed("variables-unfit", f"{problem}: install the 4 MiB build of OVMF on the host")


class SimulatedImports(FileImports):
    """Imports of the runtime `files`. The bytes are really copied, into sparse raw files that no guest reads."""

    _FORMAT = "raw"

    def __init__(self, folder: Path, disks: MigrationDisks) -> None:
        super().__init__(folder)
        self._disks = disks

    async def prepare(self, entry: messages.InstanceSpec, root: PoolImage | None) -> None:
        """Make the empty disks."""
        await self._disks.make_empty(entry, seed=b"")
        sizes = {"": entry.root_disk_bytes} | {volume.volume_id: volume.size_bytes for volume in entry.volumes}
        for volume_id, size_bytes in sizes.items():
            with (await self._path(entry, volume_id, root)).open("ab") as file:
                # Round up to whole sectors.
                file.truncate(size_bytes + -size_bytes % _SECTOR_BYTES)

    async def _path(self, spec: messages.InstanceSpec, volume_id: str, _image: PoolImage | None, /) -> Path:
        name = f"volume-{volume_id}" if volume_id else "root"
        return folder_of(self._folder, spec.allocation_id) / f"{name}.imported"

    def _install(self, variables: bytes, *, disk: Path) -> None:
        replace_file(self._files, disk.with_suffix(".vars"), variables)


class _Variables(MemoryDevice):
    """UEFI variables as a disk of one block. Their header says where they end."""

    def __init__(self, variables: bytes, install: Callable[[bytes], None]) -> None:
        super().__init__(variables.ljust(uefi_variables.BYTES_MAX, b"\0"))
        self._install = install

    def flush(self) -> None:
        self._install(uefi_stores.extract_store(bytes(self.content)))


def _sync(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())
