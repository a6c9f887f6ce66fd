"""Verify a backup of real disks by restoring it into scratch space."""

from __future__ import annotations

from bettercompute.daemon.instances.backups import restoring
from bettercompute.daemon.instances.backups.transfer import Chain, Damaged, Transfer
from bettercompute.daemon.instances.disks.local import FileDisks
from bettercompute.daemon.instances.disks.qcow2 import check_tables
from bettercompute.daemon.instances.folders import COPY_PREFIX, SCRATCH, file_errors, make_folder
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.vms.backups.backup_chains import disks_of

__all__: list[str] = []


async def verify(disks: FileDisks, transfer: Transfer, backup_id: str) -> messages.InstanceVerifyResult:
    """Restore each disk of a backup into scratch space. Without enough free space, only read the backup."""
    chain = await transfer.chain(backup_id)
    try:
        try:
            with file_errors():
                for volume_id in disks_of(chain.manifests[-1]):
                    await _make_in_scratch(disks, transfer, chain, volume_id)
            # Downloading the small files is enough to check them.
            await restoring.variables_of(transfer, chain)
            await restoring.tpm_of(transfer, chain)
            await restoring.seed_of(transfer, chain)
        except InstanceFailed as failure:
            if failure.reason != "no-disk":
                raise
            await transfer.read_through(chain)
            return messages.InstanceVerifyResult()  # intact, but not restored
    except Damaged as damage:
        return messages.InstanceVerifyResult(damaged_id=damage.backup_id, message=damage.problem)
    return messages.InstanceVerifyResult(restored=True)


async def _make_in_scratch(disks: FileDisks, transfer: Transfer, chain: Chain, volume_id: str) -> None:
    folder, space = disks.folder / SCRATCH, disks.space
    async with (
        space.borrow_for_disk_copy(restoring.room_for(chain, [volume_id])),
        # With extra space, all incremental backups are downloaded at once, which is faster.
        restoring.try_reserve_extra_space(space, chain, [volume_id]) as at_once,
    ):
        make_folder(folder, 0o700)
        target = folder / f"{COPY_PREFIX}disk"
        target.touch(0o600)
        try:
            # `give_way` fails with `no-disk` as soon as guests need the space.
            await run_with_background(
                restoring.make_disk(transfer, chain, volume_id, target, at_once=at_once), space.give_way(folder.iterdir)
            )
            await check_tables(target)
        finally:
            await disks.remove_copies(SCRATCH)
