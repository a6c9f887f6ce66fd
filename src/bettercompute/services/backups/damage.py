"""Record that a backup cannot be restored, and publish the event.

A chain is a full backup with its incremental backups, so damage to one backup also ruins the later ones. An audit
checks that a backup's files exist in backup storage, and a verification lets a host read their contents. A backup is
suspected if wrong bytes were found in its chain, but it is not known in which backup. A backup's `order` is the request
that its host was sent, and its `damage` is a message, which is empty if no damage is known.
"""

from __future__ import annotations

from typing import Final

from bettercompute import telemetry
from bettercompute.services.context import ServiceContext
from bettercompute.store import backup_audits, backups, images, outbox
from bettercompute.store.backups import Backup
from bettercompute.store.database import Transaction
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.sections import Learned

__all__ = ["mark"]

# The reasons that a host reports when it could not make a disk from an image.
_NOT_FETCHED: Final = "download-failed"
_BAD_BYTES: Final = ("image-hash", "image-unreadable")


async def mark_missing(context: ServiceContext, transaction: Transaction, backup: Backup, fault: str) -> list[str]:
    """Like `mark`, for a file that the store lacks. The audit that finds the file again takes the marks back."""
    return await mark(context, transaction, backup, f"in the backup storage, {fault}", is_missing=True)


async def mark(
    context: ServiceContext, transaction: Transaction, backup: Backup, problem: str, *, is_missing: bool = False
) -> list[str]:
    """Mark a backup and its dependants as damaged, and return the newly marked names.

    The next backup then begins a new chain.
    """
    if names := await backups.mark_damaged(transaction, backup.backup_id, problem, is_missing=is_missing):
        image = await images.get(transaction, names[0])  # it may have been transferred since it was made
        payload = {
            "instanceId": backup.order.instance_id,
            "name": backup.order.instance_name,
            "owner": backup.order.owner if image is None or image.is_template else image.owner,
            "reason": "damaged",
            "backups": names,
            "message": problem,
        }
        event = outbox.NewEvent(
            id=context.world.ids.uuid7(), type=telemetry.EVENT_BACKUP_DAMAGED, node_id=backup.node_id, payload=payload
        )
        await outbox.publish(transaction, [event])
    return names


async def record_restore_damage(
    context: ServiceContext, transaction: Transaction, item: Learned, *, node_id: str, reason_before: str
) -> None:
    """Record the damage that a failed restore or clone reveals, so that no later backup builds on a damaged one.

    `reason_before` is the failure reason from the host's previous report, so that each failure is handled once.
    """
    spec = item.entry  # `item` is the instance as its host has just reported it
    if item.reason == reason_before or item.reason not in (_NOT_FETCHED, *_BAD_BYTES):
        return
    # `made` is false until the host has created the root disk, so a new clone counts as a restore too.
    is_restoring = (spec.rebuilding or not spec.made) and not spec.HasField("rescue_image")
    chain = await backups.lineage(transaction, backup_chains.id_in(spec.image.url)) if is_restoring else []
    # A host can write any backup into a spec, so trust the failure only if the host was allowed to read this backup.
    if not chain or node_id not in chain[-1].readers:
        return
    if item.reason == _NOT_FETCHED:
        await backup_audits.request(transaction, [link.backup_id for link in chain], is_due=True)
    elif chain[-1].damage in ("", backups.SUSPECTED_DAMAGE_MESSAGE):
        await mark(context, transaction, chain[-1], f"a restore has found wrong bytes in its chain ({item.reason})")
        # The host does not report which backup of the chain had the wrong bytes.
        await backups.mark_suspected(transaction, [link.backup_id for link in chain[:-1]])
        await verify_suspects(transaction, chain[-1].backup_id)


async def verify_suspects(transaction: Transaction, damaged_id: str) -> None:
    """Request verification of the newest suspected backup before a damaged one. That also reads all earlier backups."""
    for link in reversed(await backups.lineage(transaction, damaged_id)):
        if link.image is not None and link.damage == backups.SUSPECTED_DAMAGE_MESSAGE:
            await backups.request_verification(transaction, link.backup_id)
            return
