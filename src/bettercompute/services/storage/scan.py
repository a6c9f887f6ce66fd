"""Adopt the storage agents' records after a restore of the database. See docs/reference/after-a-restore.md.

Until that has finished, the pool is `unscanned`, and nothing in it is attached, deleted or fenced. Each request takes
one step and stores how far it got, so a scan survives any interruption, and no caller can skip a page.

The agents keep a signed *record* of each disk in Ceph, which may be newer than the restored rows. To *adopt* a record
is to overwrite the row with it. A disk with a `volume_name` is a standalone volume, which outlives instances.
A record's `serial` is the time of its last change, and a row's `signed_serial` is the last one that an agent confirmed.
"""

from __future__ import annotations

from bettercompute.billing.meters import Kind
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import STORAGE_STATUS_KIND
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import agents, disks, fences, volume_bills
from bettercompute.store import instances, intervals, pool_disks, pools
from bettercompute.store import volumes as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.intervals import Adopted
from bettercompute.store.pool_disks import Disk

__all__: list[str] = []


async def take_step(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> str | None:
    """Adopt the page of records that has arrived, and request the next.

    Return None if the scan has finished, an empty text if it goes on normally, or else the problem that delays it.
    """
    pool = await disks.find(transaction, name)
    if not pool.unscanned:
        return None
    progress = await stored.get_scan_progress(transaction, name)
    command_id, after_disk_id = progress
    # `page` stays None at the first step, and if the agent has failed or is offline or overdue.
    page = None
    problem = agent = ""  # `agent` is the one that was asked for the page
    if command_id:
        outcome = await agents.outcome(transaction, command_id, messages.StorageStatusResult)
        if not outcome.ended and not outcome.is_stranded:
            return ""  # the agent is still working on the page
        page, agent = outcome.result, outcome.node_id
        if page is None:
            problem = outcome.problem if outcome.ended else f"{agent} has not answered"
    # Adopting fences locks hosts, and hosts must be locked before pools.
    if page is not None and not page.has_more:
        await fences.restore_from_agent_records(context, transaction, name, page.fences)
    await stored.lock_pools(transaction)
    if await stored.get_scan_progress(transaction, name) != progress:
        raise conflict(Code.CHANGED_MEANWHILE, f"another scan of the pool {name} is running", "let that one finish")
    if page is not None:
        await adopt_page(transaction, name, page, agent=agent)
        if page.disks:
            after_disk_id = page.disks[-1].disk_id
        if not page.has_more:
            await context.record(transaction, actor=asked_by, action="pool.scan", target=f"pool/{name}")
            return None
    failed_agent = agent if page is None else ""
    payload = messages.StorageStatusPayload(pool=pool.message, lists_disks=True, after_disk_id=after_disk_id)
    next_command_id = await agents.send(
        context,
        transaction,
        pool,
        STORAGE_STATUS_KIND,
        payload,
        asked_by=asked_by,
        purpose=f"scan of pool {name}",
        avoid=failed_agent,
    )
    await stored.set_scan_progress(transaction, name, command_id=next_command_id or "", after=after_disk_id)
    return problem if next_command_id else agents.describe_no_agent_connected(pool)


async def adopt_page(transaction: Transaction, pool: str, page: messages.StorageStatusResult, *, agent: str) -> None:
    """Adopt signed records of disks, under the pool's lock. The last page ends the scan."""
    for record in page.disks:
        await _adopt(transaction, pool, record, agent=agent)
    if not page.has_more:
        await _finish_replacements(transaction, pool)
        await stored.delete_stale_labels(transaction)
        await pools.set_needs_scan(transaction, pool, unscanned=False)
        await stored.set_scan_progress(transaction, pool, command_id="", after="")


async def _finish_replacements(transaction: Transaction, pool: str) -> None:
    """Finish interrupted disk replacements, so that each volume has exactly one disk.

    Restoring a backup into a volume deletes its old disk, and gives the volume's name to a new disk. The agents record
    these two changes separately, so the scan may have adopted only one of them.
    """
    for disk_ids in await stored.half_replaced(transaction, pool):
        old, new = await pool_disks.lock(transaction, disk_ids)
        # The new disk has the name, but the old one is not deleted: the volume has two disks.
        if new.volume_name:
            await disks.mark_deleted(transaction, [old.disk_id])
        # The old disk is deleted, but the new one lacks the name: the volume has no disk.
        elif await _is_listed_as_volume(transaction, new) and await stored.get(transaction, new.volume_id) is None:
            await pool_disks.change(transaction, [new.disk_id], volume_name=old.volume_name)
        await volume_bills.sync_ledger(transaction, new.volume_id)


async def _is_listed_as_volume(queries: Queries, disk: Disk) -> bool:
    """Return whether its instance lists a disk as a standalone volume. Otherwise it is a clone's own copy."""
    instance = await instances.get(queries, disk.instance_id) if disk.instance_id else None
    return instance is not None and any(
        listed.standalone for listed in instance.entry.pool.disks if listed.disk_id == disk.disk_id
    )


async def _adopt(transaction: Transaction, pool: str, record: messages.StorageDisk, *, agent: str) -> None:
    """Overwrite a disk's row with its record if the record has changed, and correct the bills of its volume."""
    known = await pool_disks.get(transaction, record.disk_id)
    is_record_unchanged = known is not None and known.signed_serial == record.serial
    if known is not None and known.volume_name and (known.instance_id or not is_record_unchanged):
        # The restored row may say that the volume still awaits its image, although a guest has written to it since the
        # database's backup. The next instance would then copy the image over that data.
        await stored.prevent_image_copy(transaction, known.disk_id)
    if is_record_unchanged:  # since the backup, so a pending change in the row is still valid
        return
    if known is None and record.removed:
        return
    await pool_disks.overwrite_from_agent_record(transaction, pool, record)
    if known is not None and known.volume_name and known.owner != record.owner:  # it was transferred
        await stored.delete_labels(transaction, known.volume_id)
    at_ms = record.deleted_at_ms or record.serial  # the serial is the time of the last change
    # The row and the record may name different volumes, and the bills of both must follow.
    volume_ids = {source.volume_id for source in (known, record) if source is not None and source.volume_name}
    for volume_id in sorted(volume_ids):
        if newly_billed := await volume_bills.sync_ledger(transaction, volume_id, at_ms=at_ms):
            adopted = Adopted(volume_id, Kind.VOLUME, newly_billed.owner, newly_billed.name, agent, at_ms)
            await intervals.doubt(transaction, adopted)  # suspends the charge until an admin decides
