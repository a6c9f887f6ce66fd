"""The steps of the pool controller: send a disk's whole desired state to an agent, and store what that agent signs.

A command may be repeated, also to another agent, because agents refuse one that is older than their record.

A storage agent keeps a *record* of each disk. A disk's `serial` rises with every change, and `sent_serial` is the
serial in the pending command. A *holder* is one placement of an instance on a host that has a Ceph key to the disk. A
row `is_due` when the controller must look at it. A command is *stranded* if its agent is offline or overdue.

A *probe* is a host's test that it can write to a pool, with a key that comes with the pool's status. A *check* is the
agents' test of their own access to Ceph, as in `pools check`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.kinds import HOUR_MS, MINUTE_MS, STORAGE_DISK_KIND, STORAGE_STATUS_KIND
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import agents, checks, disks, forgotten, probes, snapshots, volume_bills
from bettercompute.store import pool_disks, pool_health, pool_probes, pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.pool_disks import Attachment, Disk
from bettercompute.store.pools import Pool

__all__: list[str] = []

_ASKED_BY: Final = "controller/pools"
STATUS_EVERY_MS: Final = 5 * MINUTE_MS
_STATUS_RETRY_MS: Final = MINUTE_MS
_RETRY_MS: Final = 5_000
# These failures clear up by themselves, and soon. Any other needs a person.
_TRANSIENT_REASONS: Final = frozenset({"still-open", "no-answer", "fenced", "expired"})
_RETRY_LATE_MS: Final = 30_000
# The agent keeps a deleted disk for a day. Send the disk again after that, in case the status that reported its removal
# was lost.
_DELETED_EVERY_MS: Final = 25 * HOUR_MS
# The `sent_serial` of a disk whose command has failed, once its retry is scheduled.
_FAILURE_HANDLED: Final = 0


async def reconcile_disk(context: ServiceContext, transaction: Transaction, disk_id: str) -> None:
    """Take the result of a disk's command, and send another if the agent has not confirmed the desired state.

    * There is no command, or it is stranded: send one, and avoid the agent of the stranded one.
    * The command still runs: wait.
    * It has succeeded: store the agent's record, and send another command if the disk has changed meanwhile.
    * It has failed, or has left a snapshot untaken: schedule a retry, which a later pass sends.
    """
    unlocked = await pool_disks.get(transaction, disk_id)
    if unlocked is None or not unlocked.is_due:
        return
    outcome = None
    if unlocked.command_id:
        outcome = await agents.outcome(transaction, unlocked.command_id, messages.StorageDiskResult)
        if not outcome.ended and not outcome.is_stranded:
            return
        # Lock the holders' hosts and mark their specs for an update with the keys. Hosts are locked before disks.
        if outcome.result is not None:
            await room.mark(transaction, sorted({holder.node_id for holder in outcome.result.disk.holders}))
    locked = await pool_disks.lock(transaction, [disk_id])
    if not locked or not locked[0].is_due or locked[0].command_id != unlocked.command_id:
        return  # another worker was faster
    [disk] = locked
    failure = _failure_in(outcome) if outcome is not None else None
    if outcome is not None and outcome.ended and disk.sent_serial != _FAILURE_HANDLED:
        is_up_to_date = outcome.result is not None and await _store_record(
            transaction, disk, outcome.result.disk, agent=outcome.node_id
        )
        if failure is not None:
            await _schedule_retry(transaction, disk, failure)
        if is_up_to_date or failure is not None:
            return
        [disk] = await pool_disks.get_many(transaction, [disk_id])
    failed_or_stranded_agent = failure.node_id if failure is not None else ""
    await _send_disk(context, transaction, disk, avoid=failed_or_stranded_agent)


async def reconcile_pool(context: ServiceContext, transaction: Transaction, name: str) -> None:
    """Take the result of a pool's last `storage.status`, or send the next."""
    unlocked = await pools.get(transaction, name)
    if unlocked is None or not unlocked.is_due:
        return
    outcome = None
    if unlocked.command_id:
        outcome = await agents.outcome(transaction, unlocked.command_id, messages.StorageStatusResult)
        if not outcome.ended and not outcome.is_stranded:
            return
        if (status := outcome.result) is not None:
            if other := await _find_duplicated_pool(transaction, unlocked, fsid=status.fsid):
                message = (
                    f"the Ceph pool {unlocked.ceph_pool} is already the pool {other}: use that one, and remove this"
                )
                outcome = replace(outcome, result=None, message=message)
            else:
                await record_pool_status(transaction, name, status)
    pool = await pools.lock(transaction, name)
    if pool is None or not pool.is_due or pool.command_id != unlocked.command_id:
        return  # another worker was faster
    if outcome is not None and outcome.ended:
        # Schedule the next status. `unlocked` is the pool as it was before this status, and `pool` as it is now.
        await _record_health(transaction, pool, outcome)
        problem, due_in_ms = ("", STATUS_EVERY_MS) if outcome.result else (outcome.problem, _STATUS_RETRY_MS)
        # Ask again at once if hosts still lack keys for their probes. A new pool's first status asks for no keys if
        # the pool may be a second name for an existing one, because the agent would remove that pool's probes.
        if outcome.result is not None and (
            await probes.needs_more_keys(transaction, name, outcome.result)
            or await probes.list_possible_duplicates(transaction, unlocked)
        ):
            due_in_ms = 0
            pools.wake_controller(transaction)
        await pools.set_progress(transaction, name, problem=problem, due_in_ms=due_in_ms)
        if outcome.result is not None and await checks.is_outdated(
            transaction, unlocked, ceph_version=pool.ceph_version, monitors=pool.monitors
        ):
            await checks.begin(context, transaction, name, asked_by=_ASKED_BY)
        return
    # Do not send a status during a check. Together they would fill the agent's queue for long commands (its bulk
    # lane), and after a stall the agent refuses the second command.
    if await checks.is_running(transaction, pool):
        return
    command_id = await agents.send(
        context,
        transaction,
        pool,
        STORAGE_STATUS_KIND,
        await probes.status_payload(transaction, pool),
        asked_by=_ASKED_BY,
        purpose=f"status of pool {name}",
        # A stored problem begins with the id of the agent that has failed.
        avoid=outcome.node_id if outcome else pool.problem.partition(":")[0],
    )
    if command_id is None:
        await pools.set_progress(
            transaction, name, problem=agents.describe_no_agent_connected(pool), due_in_ms=_RETRY_MS
        )
    else:
        await pools.set_progress(transaction, name, command_id=command_id)


async def record_pool_status(transaction: Transaction, name: str, status: messages.StorageStatusResult) -> None:
    """Store a pool's signed status. It may take the locks of the pool's hosts, whose specs name the monitors."""
    pool = await pools.get(transaction, name)
    # Ignore a status of another Ceph cluster. `fsid` is empty until the first status.
    if pool is None or pool.fsid not in ("", status.fsid):
        return
    if list(pool.monitors) != list(status.monitors) or status.probes:
        await room.mark(transaction, [host.node_id for host in await pools.hosts(transaction, pool=name)])
    for probe in status.probes:
        await pool_probes.put(transaction, name, probe)
    await pools.set_status(transaction, name, status)
    # A change without fields raises the serial, so each removed disk is sent to the agent again. Its row is deleted,
    # and its space freed, when the agent answers.
    await pool_disks.change(transaction, status.removed_disk_ids)


async def _record_health(
    transaction: Transaction, pool: Pool, outcome: agents.Outcome[messages.StorageStatusResult]
) -> None:
    """Store whether a locked pool's cluster can spare a server. An agent that does not say so has not said yes."""
    if (status := outcome.result) is None or status.fsid != pool.fsid:
        return
    too_old = f"the bcd of the storage agent {outcome.node_id} is too old to report Ceph's health: upgrade it"
    await pool_health.put(
        transaction,
        pool.name,
        server_addresses=status.server_addresses,
        degradation=status.degradation if status.server_addresses else too_old,
        asked_at_ms=outcome.asked_at_ms,
        up_osd_addresses=status.up_osd_addresses,
    )


def desired_disk_state(disk: Disk, attachments: Sequence[Attachment]) -> messages.StorageDisk:
    """Return the desired state of a disk."""
    holders = [
        messages.StorageHolder(
            user=attachment.ceph_user,
            node_id=attachment.node_id,
            allocation_id=attachment.allocation_id,
            address=attachment.address,
            released=attachment.released,
        )
        for attachment in attachments
    ]
    return messages.StorageDisk(
        disk_id=disk.disk_id,
        serial=disk.serial,
        size_bytes=disk.size_bytes,
        owner=disk.owner,
        volume_id=disk.volume_id,
        volume_name=disk.volume_name,
        instance_id=disk.instance_id,
        holders=holders,
        deleted=disk.deleted and not disks.unreleased_attachments(attachments),
    )


async def _find_duplicated_pool(queries: Queries, pool: Pool, *, fsid: str) -> str:
    """Return the name of the pool that already uses a new pool's Ceph pool in the cluster `fsid`, or an empty text.

    `pools add` cannot know that, because two clusters may each have a Ceph pool of the same name.
    """
    return next(
        (other.name for other in await probes.list_possible_duplicates(queries, pool) if other.fsid == fsid), ""
    )


def _failure_in(
    outcome: agents.Outcome[messages.StorageDiskResult],
) -> agents.Outcome[messages.StorageDiskResult] | None:
    """Return a command's outcome as a failure, or None if the command has done all that a host may be waiting for.

    There are two kinds of failure:

    * Without a `result`: the command has failed, or is stranded.
    * With a `result`: the agent could not take a snapshot, but reports success so that hosts still get their keys.
      Such a snapshot has no `number`. A host that asks for it again repeats its name, which changes nothing, so only a
      retry helps.
    """
    if (result := outcome.result) is None:
        return outcome
    if result.disk.deleted or all(snapshot.number or snapshot.deleted for snapshot in result.disk.snapshots):
        return None
    why = result.snapshot_problem or "the agent's log says why"  # an older agent does not report it
    return replace(outcome, reason="ceph-failed", message=f"a snapshot could not be taken: {why}")


async def _schedule_retry(
    transaction: Transaction, disk: Disk, failure: agents.Outcome[messages.StorageDiskResult]
) -> None:
    """Store why a disk's command has failed, and when to send the next.

    The command's id stays, so that the retry avoids its agent.
    """
    problem = disks.ALREADY_REMOVED_MESSAGE if _was_undeleted_too_late(disk, failure) else failure.problem
    due_in_ms = await _retry_pause_ms(transaction, disk, failure)
    if not due_in_ms:
        pools.wake_controller(transaction)
    await pool_disks.set_progress(
        transaction,
        disk.disk_id,
        command_id=disk.command_id,
        problem=problem,
        sent_serial=_FAILURE_HANDLED,
        due_in_ms=due_in_ms,
    )


async def _retry_pause_ms(queries: Queries, disk: Disk, failure: agents.Outcome[messages.StorageDiskResult]) -> int:
    """Return the pause before a retry. Short ones matter: a guest stays frozen for its snapshot only for seconds."""
    lacks_snapshot = failure.result is not None
    is_first_failure = not disk.problem
    # A command that has left a snapshot untaken has succeeded, so `agents` does not count it as its agent's failure.
    # Only its first retry is early, or two such agents would pass the disk back and forth without a pause.
    may_hurry = is_first_failure or not lacks_snapshot
    if may_hurry and await agents.may_another_agent_succeed(queries, disk.pool, failure, within_ms=_RETRY_LATE_MS):
        return 0
    if disk.serial != disk.sent_serial:  # the disk has changed since the command was sent
        return 0
    if _was_undeleted_too_late(disk, failure):
        return HOUR_MS  # agents do not sign refusals, so this one may be forged: keep trying, but rarely
    if failure.reason in _TRANSIENT_REASONS or (lacks_snapshot and is_first_failure):
        return _RETRY_MS
    return _RETRY_LATE_MS


def _was_undeleted_too_late(disk: Disk, failure: agents.Outcome[messages.StorageDiskResult]) -> bool:
    """Return whether the agent refuses to bring a deleted disk back, because it has already removed its image."""
    return failure.reason == "removed" and bool(disk.deleted_at_ms)


async def _send_disk(context: ServiceContext, transaction: Transaction, disk: Disk, *, avoid: str) -> None:
    pool = await pools.get(transaction, disk.pool)
    # `unscanned`: the database was restored, and has not adopted the storage agents' records yet.
    if pool is None or pool.unscanned:
        return
    attachments = await pool_disks.attachments(transaction, disk_ids=[disk.disk_id])
    payload = messages.StorageDiskPayload(
        pool=pool.message, disk=desired_disk_state(disk, attachments), seal_to=pool.seal_to
    )
    payload.disk.snapshots.extend(await snapshots.list_desired_snapshots(transaction, disk))
    purpose = f"disk in pool {pool.name}"
    command_id = await agents.send(
        context, transaction, pool, STORAGE_DISK_KIND, payload, asked_by=_ASKED_BY, purpose=purpose, avoid=avoid
    )
    if command_id is None:
        problem = agents.describe_no_agent_connected(pool)
        await pool_disks.set_progress(transaction, disk.disk_id, problem=problem, due_in_ms=_RETRY_MS)
    else:
        await pool_disks.set_progress(
            transaction, disk.disk_id, command_id=command_id, sent_serial=disk.serial, problem=disk.problem, due_in_ms=0
        )


async def _store_record(transaction: Transaction, disk: Disk, record: messages.StorageDisk, *, agent: str) -> bool:
    """Store a signed record. Return whether it matches the desired state."""
    if record.removed and disk.deleted and disk.serial == disk.sent_serial:
        await pool_disks.delete(transaction, disk.disk_id)
        return True
    await pool_disks.set_confirmed_state(transaction, record)
    if disk.volume_name and disk.deleted_at_ms and not record.deleted_at_ms:  # it was undeleted in time
        await volume_bills.sync_ledger(transaction, disk.volume_id)
    await snapshots.sync_from_agent_record(transaction, disk, record)
    attachment_by_user = {
        attachment.ceph_user: attachment
        for attachment in await pool_disks.attachments(transaction, disk_ids=[disk.disk_id])
    }
    holders = [holder for holder in record.holders if holder.user in attachment_by_user]
    released_users = [holder.user for holder in holders if holder.released and attachment_by_user[holder.user].released]
    await pool_disks.delete_attachments(transaction, released_users)
    for holder in holders:
        if holder.sealed_key:
            await pool_disks.set_key(transaction, holder.user, sealed_key=holder.sealed_key)
    if disk.serial != disk.sent_serial:  # the disk has changed since the command was sent
        return False
    # Only another command makes the agent remove a deleted snapshot that it has kept for a day, or failed to remove.
    resend_in_ms = HOUR_MS if any(snapshot.deleted for snapshot in record.snapshots) else None
    # An orphan is a disk of an instance without a known host, to which no host has a key.
    if await forgotten.is_orphan(transaction, disk):
        is_converted = await forgotten.convert_orphan_to_volume(transaction, disk, agent=agent)
        if is_converted:
            return False
        resend_in_ms = STATUS_EVERY_MS
    if record.deleted:
        resend_in_ms = _DELETED_EVERY_MS
    await pool_disks.set_progress(transaction, disk.disk_id, due_in_ms=resend_in_ms)
    return True
