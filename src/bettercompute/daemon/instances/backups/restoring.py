"""Make disks from a chain of backups. Another host wrote the backups, so each file is checked before QEMU opens it.

A chain is a full backup and the incremental backups on top of it. Normally these are downloaded and committed into the
disk one by one. With `at_once` they are all downloaded first, which is faster but needs more space.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import AsyncIterator, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from bettercompute.daemon.instances.backups.pipes import in_thread
from bettercompute.daemon.instances.backups.transfer import Chain, Damaged, Transfer
from bettercompute.daemon.instances.disks.qcow2 import check_tables, checked_header, file_bytes_max, qemu_img
from bettercompute.daemon.instances.disks.space import Space
from bettercompute.daemon.instances.folders import run_writeback_loop
from bettercompute.daemon.instances.guest import firmware_state, tpm_state, uefi_variables
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.tasks import run_all, run_with_background
from bettercompute.protocol import messages
from bettercompute.vms.backups import snapshots
from bettercompute.vms.backups.backup_chains import SEED, SNAPSHOTS, TPM, UEFI, max_file_size_factor
from bettercompute.vms.guest import kept_seeds, uefi_entries

__all__ = ["make_disk", "room_for", "variables_of"]

# Where a qcow2 header has the offset and the length of its backing file's name.
_BACKING_AT: Final = 8
_BACKING_BYTES: Final = 12
# Each download keeps two parts in memory. Two downloads suffice, because the incremental backups together are hardly
# larger than their full backup.
_FILES_AT_ONCE: Final = 2

_T = TypeVar("_T")


def room_for(chain: Chain, volume_ids: Collection[str], at_once: bool = False) -> int:
    """Return the peak disk space that `make_disk` needs to restore these volumes, one after the other.

    That is the largest size that each disk reaches, plus the largest batch of downloaded changes. Only one batch
    exists at a time, because it is removed once it is committed.
    """
    disks_bytes = largest_batch_bytes = 0
    for volume_id in volume_ids:
        full, *increments = (manifest.files[chain.number_of(manifest, volume_id)] for manifest in chain.manifests)
        # `used_bytes` is what the disk took at a backup, and `unpacked_bytes` the length of the backup's file (0 if it
        # is raw). Holes stay holes, so a qcow2 file may take less than its length.
        data_bytes = peak_bytes = min(full.used_bytes, full.unpacked_bytes or full.used_bytes)
        for batch in _batches(increments, at_once=at_once):
            changed_bytes = sum(file.unpacked_bytes for file in batch)
            after_batch_bytes = batch[-1].used_bytes
            # A commit may write all its new blocks before it frees any block that the guest has trimmed.
            mid_commit_bytes = min(data_bytes + min(changed_bytes, after_batch_bytes), file_bytes_max(full.disk_bytes))
            peak_bytes = max(peak_bytes, mid_commit_bytes)
            data_bytes = min(mid_commit_bytes, after_batch_bytes)
            largest_batch_bytes = max(largest_batch_bytes, changed_bytes)
        disks_bytes += peak_bytes
    return disks_bytes + largest_batch_bytes


@contextlib.asynccontextmanager
async def try_reserve_extra_space(space: Space, chain: Chain, volume_ids: Collection[str]) -> AsyncIterator[bool]:
    """Reserve the extra space that a restore with `at_once` needs, if it is free. Yield whether it is reserved."""
    more_bytes = room_for(chain, volume_ids, at_once=True) - room_for(chain, volume_ids)
    async with space.borrow_if_free(max(more_bytes, 0)) as is_free:
        yield is_free


async def make_disk(transfer: Transfer, chain: Chain, volume_id: str, target: Path, at_once: bool = False) -> None:
    """Fill an empty file with a volume of the backup, or without `volume_id` with its root disk, as qcow2.

    `at_once` fetches the incremental backups in parallel with the full backup, and commits them in one pass.
    The caller flushes the file.
    """
    full, *increments = chain.manifests
    slots = asyncio.Semaphore(_FILES_AT_ONCE)

    async def fetch(manifest: messages.BackupManifest, path: Path) -> None:
        file_index = chain.number_of(manifest, volume_id)
        unpack = _unpack_raw if manifest is full and manifest.files[file_index].format == "raw" else _unpack_qcow2
        async with slots:
            await unpack(transfer, chain, manifest, file_index, path)

    async def apply(batch: Sequence[messages.BackupManifest], *, with_full: bool) -> None:
        layers = [target.with_name(f"{target.name}.changes-{position}.part") for position in range(len(batch))]
        try:
            full_download = [fetch(full, target)] if with_full else []
            await run_all(*full_download, *map(fetch, batch, layers, strict=True))
            if layers:
                await _commit(layers, target)
        finally:
            await in_thread(partial(_remove, layers))

    async def apply_all() -> None:
        # Without incremental backups, one empty batch still fetches the full backup.
        for position, batch in enumerate(_batches(increments, at_once=at_once) or [[]]):
            await apply(batch, with_full=position == 0)

    await run_with_background(apply_all(), run_writeback_loop(target))


async def restore_firmware_state(transfer: Transfer, chain: Chain, spec: messages.InstanceSpec, *, root: Path) -> None:
    """Give a root disk the UEFI variables and the TPM of the backup. A template passes on no keys or TPM."""
    variables = await variables_of(transfer, chain)
    tpm = b"" if chain.is_template else await tpm_of(transfer, chain)
    if variables and chain.is_template:  # keep only its boot entries
        fresh_variables = await asyncio.to_thread(uefi_variables.template, with_keys=spec.secure_boot)
        variables = uefi_entries.with_boot_entries(fresh_variables, of=variables)
    # A restore may switch Secure Boot off, and must then remove its keys.
    # `kept_guest` describes the guest as it was at the time of the backup.
    had_secure_boot = chain.manifests[-1].order.kept_guest.platform.secure_boot
    await asyncio.to_thread(
        firmware_state.initialize_for_new_disk,
        root,
        spec,
        variables=variables,
        tpm=tpm,
        had_secure_boot=had_secure_boot,
    )
    if chain.manifests[-1].order.with_snapshots:
        packed = await snapshot_files_of(transfer, chain)
        await asyncio.to_thread(firmware_state.unpack_snapshots, root, snapshots.list_local_snapshots(spec), packed)


async def snapshot_files_of(transfer: Transfer, chain: Chain) -> bytes:
    """Return the firmware files of the snapshots in a migration's backup."""
    return await _small_file(transfer, chain, SNAPSHOTS, bytes_max=firmware_state.PACKED_BYTES_MAX)


async def tpm_of(transfer: Transfer, chain: Chain) -> bytes:
    """Return the state of the backup's TPM. Empty: it has none."""
    return await _small_file(transfer, chain, TPM, bytes_max=tpm_state.BYTES_MAX)


async def variables_of(transfer: Transfer, chain: Chain) -> bytes:
    """Return the UEFI variables of the backup. Empty: it has none."""
    return await _small_file(transfer, chain, UEFI, bytes_max=uefi_variables.BYTES_MAX)


async def seed_of(transfer: Transfer, chain: Chain) -> bytes:
    """Return the packed files of the guest's former cloud-init drive. Empty: the backup has none."""
    return await _small_file(transfer, chain, SEED, bytes_max=kept_seeds.BYTES_MAX)


async def _small_file(transfer: Transfer, chain: Chain, kind: str, *, bytes_max: int) -> bytes:
    """Return the newest backup's file of this format. Empty: it has none within `bytes_max`."""
    newest = chain.manifests[-1]
    for number, file in enumerate(newest.files):
        if file.format == kind and file.unpacked_bytes <= bytes_max:
            return await transfer.read(chain, newest, number)
    return b""


def _batches(increments: Sequence[_T], *, at_once: bool) -> list[Sequence[_T]]:
    """Group the incremental backups into batches that are downloaded together."""
    return [increments] if at_once and increments else [[increment] for increment in increments]


async def _commit(layers: Sequence[Path], target: Path) -> None:
    """Write the newest state of each block into `target`, and free the blocks that the guest has trimmed."""

    def node(path: Path, backing: object) -> dict[str, object]:
        return {"driver": "qcow2", "file": {"driver": "file", "filename": str(path)}, "backing": backing}

    # The layers' headers name no backing files, so describe the whole chain to QEMU in JSON, from `target` upwards.
    top = node(target, None) | {"discard": "unmap"}
    for layer in layers:
        top = node(layer, top)
    # With flushes, QEMU would also wait for the layers to reach the disk, only for them to be removed.
    await qemu_img("commit", "-q", "-t", "unsafe", "-b", target, f"json:{json.dumps(top)}")


def _remove(paths: Sequence[Path]) -> None:
    for path in paths:
        path.unlink(missing_ok=True)


async def _unpack_raw(
    transfer: Transfer, chain: Chain, manifest: messages.BackupManifest, number: int, target: Path
) -> None:
    await qemu_img("create", "-f", "qcow2", target, str(manifest.files[number].disk_bytes))
    # nbdcopy reads the raw disk from stdin, and writes it into `target` through this server, which it starts itself.
    server = ("qemu-nbd", "--format=qcow2", "--discard=unmap", "--detect-zeroes=unmap", "--cache=writeback", target)
    # Only with the flush does a failed write of the qcow2 tables fail the copy.
    await transfer.download(chain, manifest, number, ("nbdcopy", "--flush", "--", "-", "[", *server, "]"))


async def _unpack_qcow2(
    transfer: Transfer, chain: Chain, manifest: messages.BackupManifest, number: int, target: Path
) -> None:
    file = manifest.files[number]
    try:
        if not 0 < file.unpacked_bytes <= max_file_size_factor(manifest.order) * file_bytes_max(file.disk_bytes):
            raise InstanceFailed("image-too-large", "it is larger than its disk")
        with os.fdopen(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as sink:
            await transfer.download(chain, manifest, number, sink)
        await asyncio.to_thread(_check_header, target, file)
        await check_tables(target)
    except InstanceFailed as failure:
        # A reason `image-…` blames the file, so report the backup as damaged. Others are the host's or the storage's.
        if isinstance(failure, Damaged) or not failure.reason.startswith("image-"):
            raise
        problem = f"a disk of the backup cannot be used ({failure.reason})"
        raise Damaged(manifest.order.backup_id, "image-unreadable", problem) from None


def _check_header(path: Path, file: messages.BackupFile) -> None:
    """Erase the backing file's name, and check the header.

    An incremental backup names a backing file on the host that made it, which must never be opened.
    """
    with path.open("r+b") as opened:
        opened.seek(_BACKING_AT)
        opened.write(bytes(_BACKING_BYTES))
    checked_header(path, "qcow2", file.disk_bytes)
