"""Record the start and the end of instances' outages, in the transactions that write the instances.

An *outage* is a period in which a guest that should run does not. Each is derived from the instance's row, except the
pause of a live migration, which callers record with `begin_pause` or `record_pause`.
A report that changes no outage therefore needs no SQL statement.

An outage is *unproven* if the provider may not be at fault, as when a guest crashes (`CAUSES_WITHOUT_PROVEN_FAULT`). An
outage with any other cause is *proven*, and replaces it.

`entry.state` is the requested state. `State.OFF` means that the guest has powered itself off. `Instance.ran_in_boot` is
the boot id of the host when the guest last ran: empty if it has not run in any boot yet, and None if it is meant to be
off.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from bettercompute.protocol import messages
from bettercompute.services.context import ServiceContext
from bettercompute.store import instance_samples, instance_workflows, outages, transfers
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms.outages import CAUSE_BY_REASON, CAUSES_WITHOUT_PROVEN_FAULT, Cause, ran_until_ms
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import HOST_FENCED, HOST_LOST, State, derive_state
from bettercompute.vms.storage import pool_disks

__all__: list[str] = []

_RUNNING: Final = messages.INSTANCE_STATE_RUNNING
_MIGRATION: Final = "move"
_LAST_ID: Final = "ffffffff-ffff-ffff-ffff-ffffffffffff"
# A host that shuts down reports its guests as powered off, and then waits for the slowest. A guest that powered off at
# most this long before a reboot therefore counts as down because of the reboot.
_HOST_SHUTDOWN_MS: Final = 600_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """An instance before and after a write."""

    old: Instance
    item: Learned
    """The instance after the write: its spec (`entry`), and what its host has reported."""
    node_id: str
    boot_id: str
    """The host's boot id, if the write comes from its report."""

    @property
    def state(self) -> State:
        """Its state after the write."""
        return derive_state(self.item.entry, reported=self.item.reported)

    @property
    def was_up(self) -> bool:
        """Whether the guest has run, and its host has not confirmed a stop since."""
        # `steady_state` stays RUNNING during a change that needs no restart.
        return self.old.ran_in_boot is not None or self.old.steady_state is State.RUNNING

    @property
    def is_start_blocked_by_host(self) -> bool:
        """Whether a delivered guest is to start, as after a suspension, and its host is lost, fenced or replaced."""
        old = self.old
        is_start_pending = old.state is State.STARTING or old.entry.state != _RUNNING
        is_host_gone = self.item.reason in (HOST_LOST, HOST_FENCED) or self.has_changed_allocation
        return old.entry.made and self.item.entry.state == _RUNNING and is_start_pending and is_host_gone

    @property
    def has_changed_allocation(self) -> bool:
        """Whether the instance leaves its allocation for another, as in a migration or a recovery."""
        return self.item.entry.allocation_id != self.old.entry.allocation_id

    @property
    def has_host_rebooted(self) -> bool:
        """Whether its host has booted since the guest last ran."""
        return bool(self.boot_id and self.old.ran_in_boot) and self.boot_id != self.old.ran_in_boot

    @property
    def is_new_failure(self) -> bool:
        """Whether the guest has crashed or failed, and was not stored with that state and reason before."""
        has_failed = self.state is State.FAILED or CAUSE_BY_REASON.get(self.item.reason) == Cause.CRASHED
        return has_failed and (self.state, self.item.reason) != (self.old.state, self.old.reason)

    @property
    def is_up(self) -> bool:
        """Whether the guest runs, and is neither paused nor frozen."""
        return self.state is State.RUNNING and self.item.reason not in CAUSE_BY_REASON

    @property
    def may_be_up(self) -> bool:
        """Whether the guest runs, although its file systems may still be frozen."""
        return self.state is State.RUNNING and CAUSE_BY_REASON.get(self.item.reason) in (None, Cause.FROZEN)


async def record_changes(context: ServiceContext, transaction: Transaction, changes: list[Change]) -> None:
    """Keep the outages in step with instances whose rows have just been written."""
    boot_ids = {}
    for change in changes:
        is_down = await _update_outage(context, transaction, change)
        if (boot_id := _ran_in_boot(change, is_down=is_down)) != change.old.ran_in_boot:
            boot_ids[change.old.instance_id] = boot_id
    if boot_ids:
        await outages.set_boot_ids(transaction, boot_ids)


async def begin_if_resume_delayed(
    context: ServiceContext, transaction: Transaction, instance: Instance, *, wanted_at_ms: int
) -> None:
    """Begin an outage for a guest that is started only now, because its resume had to wait for a migration."""
    if instance.entry.state != _RUNNING:
        return
    latest = await instance_workflows.latest(transaction, [instance.instance_id], workflow_type=_MIGRATION)
    if (move := latest.get(instance.instance_id)) is not None and (move.ended_at_ms or 0) > wanted_at_ms:
        outage_id, cause = context.world.ids.uuid7(), Cause.COLD_MIGRATION
        await outages.begin(
            transaction, outage_id, instance.entry, cause, node_id=move.node_ids[0], since_ms=wanted_at_ms
        )


async def begin_pause(context: ServiceContext, transaction: Transaction, instance: Instance, *, since_ms: int) -> None:
    """Begin an outage for a guest that a live migration keeps paused. It ends when a host confirms that it runs."""
    await outages.truncate_unproven(transaction, instance.instance_id, at_ms=since_ms)
    outage_id, cause = context.world.ids.uuid7(), Cause.MIGRATION_PAUSE
    await outages.begin(transaction, outage_id, instance.entry, cause, node_id=instance.node_id, since_ms=since_ms)


async def record_pause(
    context: ServiceContext, transaction: Transaction, instance: Instance, *, since_ms: int, until_ms: int
) -> None:
    """Record the pause of a live migration that is known only afterwards, unless an outage has that time already."""
    # `_LAST_ID` sorts after every id, so this reads the newest outage.
    last = await outages.of_instance(transaction, instance.instance_id, before=_LAST_ID, page_size=1)
    if not any(outage.until_ms is None or outage.until_ms > since_ms for outage in last):
        await begin_pause(context, transaction, instance, since_ms=since_ms)
        await outages.end(transaction, instance.instance_id, until_ms=until_ms)


async def _update_outage(context: ServiceContext, transaction: Transaction, change: Change) -> bool:
    """Begin, end or split the instance's outage as the change requires. Return whether one is open afterwards."""
    old, spec = change.old, change.item.entry
    new_cause = None
    if old.outage is None or old.outage in CAUSES_WITHOUT_PROVEN_FAULT:
        new_cause = await _begin_if_down(context, transaction, change)
    if (cause := new_cause or old.outage) is None:
        return False
    # The source host reports the guest as running until the migration's outcome is decided.
    is_undecided = cause == Cause.MIGRATION_PAUSE and spec.HasField("move")
    runs_again = change.is_up or (change.may_be_up and cause != Cause.FROZEN)
    if runs_again and not is_undecided:
        await _end_as_guest_runs(transaction, change)
        if change.is_up:
            return False
        await _begin_frozen(context, transaction, change)  # the former cause is over, but the guest is still frozen
        return True
    if cause == Cause.SNAPSHOT_REMOVAL and CAUSE_BY_REASON.get(change.item.reason) != cause:
        await outages.end(transaction, old.instance_id)  # the guest runs, although the change may have further steps
        return False
    # The guest is no longer meant to run. An outage that was detected only now ends when the stop was requested.
    if change.state is State.OFF or (spec.state != _RUNNING and not await _is_migration_stop(transaction, change)):
        await outages.end(transaction, old.instance_id, until_ms=_stop_requested_at_ms(old) if new_cause else None)
        return False
    if new_cause is None and spec.owner != old.entry.owner:
        await _split_at_transfer(context, transaction, change, Cause(cause))
    return True


async def _end_as_guest_runs(transaction: Transaction, change: Change) -> None:
    """End the outage of a guest that runs. Delete it if the host was only unreachable, and the guest never stopped."""
    old = change.old
    never_stopped = old.outage == Cause.HOST_LOST and old.ran_in_boot and not change.has_host_rebooted
    if never_stopped:
        await outages.delete_open(transaction, old.instance_id)
    else:
        await outages.end(transaction, old.instance_id, until_ms=await _started_while_offline_ms(transaction, change))


async def _begin_frozen(context: ServiceContext, transaction: Transaction, change: Change) -> None:
    """Begin a new outage for a guest that runs again, but whose file systems may still be frozen."""
    spec, outage_id = change.item.entry, context.world.ids.uuid7()
    times = await outages.get_host_timestamps(transaction, change.node_id)
    await outages.begin(transaction, outage_id, spec, Cause.FROZEN, node_id=change.node_id, since_ms=times.now_ms)


async def _begin_if_down(context: ServiceContext, transaction: Transaction, change: Change) -> Cause | None:
    """Begin an outage if the change shows one, and return its cause. A proven outage replaces an unproven one."""
    old, spec = change.old, change.item.entry
    should_run = change.was_up or change.is_start_blocked_by_host
    if not should_run or (cause := await _cause(transaction, change)) is None:
        return None
    if old.outage and cause in CAUSES_WITHOUT_PROVEN_FAULT:  # one unproven outage does not replace another
        return None
    if (since_ms := await _down_since_ms(transaction, change, cause)) is None:
        return None
    if cause not in CAUSES_WITHOUT_PROVEN_FAULT:
        await outages.truncate_unproven(transaction, old.instance_id, at_ms=since_ms)
    spec_with_owner = old.entry
    # If the outage began before a transfer and is detected only now, its first part belongs to the former owner.
    if since_ms < spec.transferred_at_ms and (owner := await transfers.former_owner(transaction, old.instance_id)):
        spec_with_owner = messages.InstanceSpec(instance_id=old.instance_id, owner=owner)
    await outages.begin(
        transaction, context.world.ids.uuid7(), spec_with_owner, cause, node_id=old.node_id, since_ms=since_ms
    )
    if spec_with_owner.owner != spec.owner:
        await _split_at_transfer(context, transaction, change, cause)
    return cause


async def _cause(queries: Queries, change: Change) -> Cause | None:
    """Return why a change shows the guest as down. None: it shows no outage."""
    old, item, spec = change.old, change.item, change.item.entry
    # A restored database cannot know what happened meanwhile. `adopted`: the host's spec has replaced the database's.
    # `awaits_host`: the instance has left for a host that the database does not know yet.
    if item.adopted or old.awaits_host:
        return None
    if change.has_changed_allocation:
        return await _cause_of_leaving(queries, change)
    if change.has_host_rebooted:
        return Cause.HOST_REBOOT
    if old.state is State.OFF:
        return None
    if item.reason in CAUSE_BY_REASON:
        return CAUSE_BY_REASON[item.reason]
    if change.state is State.LOST:
        return Cause.DISK_LOST
    is_stop_requested = old.entry.state == _RUNNING and spec.state != _RUNNING
    return Cause.COLD_MIGRATION if is_stop_requested and await _is_migration_stop(queries, change) else None


async def _cause_of_leaving(queries: Queries, change: Change) -> Cause | None:
    """Distinguish a failover and a recovery from a live migration. A cold migration's outage began with its stop."""
    old = change.old
    workflow = await instance_workflows.running(queries, old.instance_id)
    if old.state is State.OFF or (workflow is not None and workflow.type == _MIGRATION):
        return None
    if pool_disks.is_pooled(old.entry):  # a failover even if the host is online, as it may have lost only Ceph
        return Cause.FAILOVER
    return None if old.host_away_since_ms is None else Cause.HOST_LOST


async def _is_migration_stop(queries: Queries, change: Change) -> bool:
    """Return whether an instance is stopped only for a cold migration, which will start it again."""
    spec = change.item.entry
    if spec.state != messages.INSTANCE_STATE_STOPPED or spec.suspended:
        return False
    workflow = await instance_workflows.running(queries, spec.instance_id)
    return workflow is not None and workflow.type == _MIGRATION and not workflow.stays_stopped


async def _down_since_ms(queries: Queries, change: Change, cause: Cause) -> int | None:
    """Return when the guest went down. None: it was meant to be off by then."""
    old = change.old
    times = await outages.get_host_timestamps(queries, old.node_id)
    since_ms = times.now_ms
    if cause is Cause.HOST_REBOOT:
        since_ms = times.seen_before_boot_ms or times.now_ms
        if old.state is State.OFF:  # the host's shutdown may have powered it off
            return old.state_since_ms if since_ms - old.state_since_ms <= _HOST_SHUTDOWN_MS else None
        since_ms = max(since_ms, await _metered_until_ms(queries, change, now_ms=times.now_ms))
    elif cause in (Cause.HOST_LOST, Cause.FAILOVER) and old.host_away_since_ms is not None:
        since_ms = times.last_seen_ms or old.host_away_since_ms
    if not change.was_up:  # it was meant to be off until its start was requested
        requested_ms = old.state_since_ms if old.state is State.STARTING else times.now_ms
        return max(since_ms, requested_ms)
    since_ms = min(max(since_ms, old.created_at_ms), times.now_ms)
    # A guest that went down only after somebody had asked to stop it has had no outage.
    stop_requested_ms = _stop_requested_at_ms(old)
    return since_ms if stop_requested_ms is None or since_ms < stop_requested_ms else None


async def _metered_until_ms(queries: Queries, change: Change, *, now_ms: int) -> int:
    """Return the last time at which the guest certainly ran before its host's reboot, from its uptime counter."""
    item = change.item
    if item.usage is None:
        return 0
    # If the guest runs again, its counter includes the time since the reboot. Subtract that.
    running_again_ms = max(0, now_ms - item.since_ms) if change.is_up else 0
    samples = await instance_samples.of_instance(queries, instance_id=change.old.instance_id)
    return ran_until_ms(samples, running_ms=item.usage.running_ms - running_again_ms)


def _stop_requested_at_ms(old: Instance) -> int | None:
    """Return when a stop or a deletion was requested. None: the instance was to run."""
    return None if old.entry.state == _RUNNING else old.state_since_ms


async def _started_while_offline_ms(queries: Queries, change: Change) -> int | None:
    """Return when a guest started by its host's clock, if that was before the host connected. None: use now."""
    connected_at_ms = (await outages.get_host_timestamps(queries, change.node_id)).connected_at_ms
    return change.item.since_ms if 0 < change.item.since_ms < (connected_at_ms or 0) else None


async def _split_at_transfer(context: ServiceContext, transaction: Transaction, change: Change, cause: Cause) -> None:
    """End the former owner's outage at the transfer, and begin the new owner's."""
    spec, outage_id = change.item.entry, context.world.ids.uuid7()
    await outages.end(transaction, spec.instance_id, until_ms=spec.transferred_at_ms)
    await outages.begin(
        transaction, outage_id, spec, cause, node_id=change.old.node_id, since_ms=spec.transferred_at_ms
    )


def _ran_in_boot(change: Change, *, is_down: bool) -> str | None:
    """Return `Instance.ran_in_boot` after a change: a boot id, empty if it is yet to run, None if it is to be off."""
    old, state = change.old, change.state
    if state is State.RUNNING and change.boot_id:
        return change.boot_id
    leaves_powered_off = old.state is State.OFF and state is not State.OFF
    was_down = old.outage not in (None, Cause.FROZEN, Cause.SNAPSHOT_REMOVAL)
    # If the guest was down already, a host might never confirm a requested stop, so count it as stopped now.
    may_never_confirm = change.has_changed_allocation or state is State.LOST or was_down
    counts_as_stopped = change.item.entry.state != _RUNNING and may_never_confirm
    is_off = state in (State.STOPPED, State.DELETED) or leaves_powered_off or counts_as_stopped
    if not change.was_up or (is_off and not is_down):
        return None
    if change.has_changed_allocation or change.has_host_rebooted:
        return ""
    return old.ran_in_boot or ""
