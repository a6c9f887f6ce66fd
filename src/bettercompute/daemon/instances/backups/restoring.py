"""Make disks from a chain of backups. Another host has written its files, so each is checked before QEMU opens it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection
from pathlib import Path
from typing import Final

from bettercompute.capacity.backup_chains import UEFI
from bettercompute.daemon.instances import uefi_variables
from bettercompute.daemon.instances.backups.transfer import Chain, Damaged, Transfer
from bettercompute.daemon.instances.qcow2 import check_tables, checked_header, file_bytes_max, qemu_img
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages

__all__ = ["make_disk", "room_for", "variables_of"]

# Where a qcow2 header has the place and the length of its backing file's name.
_BACKING_AT: Final = 8
_BACKING_BYTES: Final = 12


def room_for(chain: Chain, volume_ids: Collection[str]) -> int:
    """Return the bytes that these disks take while they are made: their data, and the largest increment."""

    def files(manifest: messages.BackupManifest) -> list[messages.BackupFile]:
        return [file for file in manifest.files if file.format != UEFI and file.volume_id in volume_ids]

    increments = [file.unpacked_bytes for manifest in chain.manifests[1:] for file in files(manifest)]
    return sum(file.used_bytes for file in files(chain.manifests[-1])) + max(increments, default=0)


async def make_disk(transfer: Transfer, chain: Chain, volume_id: str, target: Path) -> None:
    """Fill an empty file with a volume of the backup, or without `volume_id` with its root disk, as qcow2."""
    whole, *increments = chain.manifests
    number = chain.number_of(whole, volume_id)
    if whole.files[number].format == "raw":
        await qemu_img("create", "-f", "qcow2", target, str(whole.files[number].disk_bytes))
        server = ("qemu-nbd", "--format=qcow2", "--discard=unmap", "--detect-zeroes=unmap", "--cache=writeback", target)
        await transfer.download(chain, whole, number, ("nbdcopy", "--flush", "--", "-", "[", *server, "]"))
    else:
        await _unpack_qcow2(transfer, chain, whole, number, target)
    changes = target.with_name(f"{target.name}.changes.part")
    try:
        for manifest in increments:
            await _unpack_qcow2(transfer, chain, manifest, chain.number_of(manifest, volume_id), changes)
            await qemu_img("rebase", "-u", "-f", "qcow2", "-F", "qcow2", "-b", target, changes)
            await qemu_img("commit", "-q", "-d", "-f", "qcow2", changes)
    finally:
        changes.unlink(missing_ok=True)


async def variables_of(transfer: Transfer, chain: Chain) -> bytes:
    """Return the UEFI variables of the backup. Empty: it has none."""
    newest = chain.manifests[-1]
    if newest.files[-1].format != UEFI or newest.files[-1].unpacked_bytes > uefi_variables.BYTES_MAX:
        return b""
    return await transfer.read(chain, newest, len(newest.files) - 1)


async def _unpack_qcow2(
    transfer: Transfer, chain: Chain, manifest: messages.BackupManifest, number: int, target: Path
) -> None:
    file = manifest.files[number]
    try:
        if not 0 < file.unpacked_bytes <= file_bytes_max(file.disk_bytes):
            raise InstanceFailed("image-too-large", "it is larger than its disk")
        with os.fdopen(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as sink:
            await transfer.download(chain, manifest, number, sink)
        await asyncio.to_thread(_check_header, target, file)
        await check_tables(target)
    except InstanceFailed as failure:
        if isinstance(failure, Damaged) or not failure.reason.startswith("image-"):
            raise
        problem = f"a disk of the backup cannot be used ({failure.reason})"
        raise Damaged(manifest.order.backup_id, "image-unreadable", problem) from None


def _check_header(path: Path, file: messages.BackupFile) -> None:
    """An increment names a backing file on the host that made it, which must never be opened."""
    with path.open("r+b") as opened:
        opened.seek(_BACKING_AT)
        opened.write(bytes(_BACKING_BYTES))
    checked_header(path, "qcow2", file.disk_bytes)
