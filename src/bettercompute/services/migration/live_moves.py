"""Begin a live migration, and carry out the steps of `workflows.live_move`. See docs/vms/moves.md.

A host's *link* is its WireGuard endpoint, over which the guest is copied. During a migration, a hidden *second*
instance (the copy) represents the allocation on the other host. `Words` are the two hosts' reported statuses.

A workflow's `node_ids` are the source host and the target host. A *refusal* is a failed attempt with one target host,
after which another host may be tried. A migration is *overtaken* if the instance's row no longer fits it, and
*forgotten* if a database restore has lost its workflow.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from bettercompute.capacity.placement import Demand
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import image_urls
from bettercompute.services.instances import editing, guards, outages, workflows
from bettercompute.services.migration import forgotten_moves, live_hosts, moves, pool_moves, relocation, restart_checks
from bettercompute.services.migration.forgotten_moves import move_id_of
from bettercompute.services.migration.relocation import Destination
from bettercompute.store import capacity, controller_runs, instance_workflows, instances
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.text.quoting import printable
from bettercompute.vms import attachments, handover, imports
from bettercompute.vms.attachments import FieldCopyScope
from bettercompute.vms.backups import snapshots
from bettercompute.vms.guest import hardware
from bettercompute.vms.states import State, is_only_paused
from bettercompute.vms.storage import pool_disks
from bettercompute.workflows import live_move, move
from bettercompute.workflows.data import MoveData
from bettercompute.workflows.live_migration_attempts import MigrationAttempts, Refusal
from bettercompute.workflows.live_move import Words
from bettercompute.workflows.move import Phase

__all__ = ["begin", "begin_either", "demand", "end_forgotten", "obstacle", "take_step"]

_LIBVIRT: Final = "libvirt-kvm"


async def obstacle(queries: Queries, instance: Instance, *, drop_snapshots: bool = False) -> str:
    """Return the lasting reason why a guest cannot leave its host live, as a clause. Empty: it can, now or soon."""
    spec, node_id = instance.entry, instance.node_id
    report = await live_hosts.read_last_report(queries, node_id)
    status = live_hosts.status_in(report, spec.allocation_id)
    why_attached = attachments.why_no_live_migration(spec)
    # `room` has the host's capacity and link. A bcd that has just started does not report it yet.
    is_reported = report.HasField("room")
    # A host pauses a guest when its disk is full, and a cold migration would cut that guest's power. So it migrates
    # live, unless the bcd is too old to send a paused guest; such a bcd reports no `disk_free_bytes`.
    can_send_paused = (report.room.HasField("disk_free_bytes") or not is_reported) and not spec.pool.name
    # `made`: the host has created the disks.
    will_run = instance.steady_state is State.RUNNING or (instance.state is State.STARTING and spec.made)
    is_sendable_while_paused = can_send_paused and is_only_paused(instance.state, reason=instance.reason)
    if not (will_run or is_sendable_while_paused):
        return f"it is {instance.steady_state}, not running"
    if spec.runtime != _LIBVIRT:
        return f"its runtime is {spec.runtime}"
    if why_attached:
        return why_attached
    if drop_snapshots and snapshots.list_local_snapshots(spec):
        return "only a cold migration drops snapshots"
    if is_reported and not report.room.HasField("link"):
        return f"{node_id} has no link: upgrade its bcd, and install wireguard-tools"
    # `layout` is the version of bcd's choice of virtual devices. 0: an older bcd has booted the guest.
    if status.HasField("layout") and not status.layout and instance.steady_state is not State.STARTING:
        return "an older bcd has booted it: restart it once"
    return ""


async def demand(queries: Queries, instance: Instance, destination: Destination) -> Demand:
    """Return what a running guest needs of its next host, or refuse one that cannot move live."""
    return (await build_host_criteria(queries, instance, destination)).needed


async def build_host_criteria(
    queries: Queries, instance: Instance, destination: Destination
) -> live_hosts.HostCriteria:
    """Return how to look for a running guest's next host, or refuse one that cannot move live."""
    spec, node_id = instance.entry, instance.node_id
    if destination.pool is not None:
        raise conflict(Code.CANNOT_MIGRATE, "it cannot migrate live, because its disks move into or out of a pool")
    if why := await obstacle(queries, instance):
        raise conflict(Code.CANNOT_MIGRATE, f"it cannot migrate live, because {why}")
    if destination.node_id == node_id:
        raise conflict(Code.NOTHING_TO_DO, f"instance {spec.name} is on {node_id} already", "choose another host")
    await moves.check_movable(queries, instance, live=True)
    needed = await relocation.demand(queries, spec, destination, avoid=[node_id])
    return await live_hosts.build_host_criteria(queries, instance, needed)


async def begin(
    context: ServiceContext,
    transaction: Transaction,
    instance: Instance,
    destination: Destination,
    *,
    asked_by: str,
    bits_per_second: int = 0,
    may_restart: bool = False,
) -> Workflow:
    """Reserve capacity on another host, and give each host its peer's link as soon as both are ready.

    The transaction must hold no host's lock yet.
    """
    spec = instance.entry
    imports.check_finished(spec)
    if (other := await instance_workflows.running(transaction, instance.instance_id)) is not None:
        raise workflows.busy(instance, other)
    if why := await obstacle(transaction, instance):
        await restart_checks.check_can_restart(transaction, instance, live=True)  # --no-live would be refused too
        raise conflict(
            Code.CANNOT_MIGRATE, f"{spec.name} cannot migrate live, because {why}; or migrate it with --no-live"
        )
    criteria = await build_host_criteria(transaction, instance, destination)
    needed, target = await live_hosts.choose(transaction, spec, criteria)
    options = MoveData(may_restart=may_restart, bits_per_second=bits_per_second)
    attempts = MigrationAttempts.first(destination, boots=spec.boots, earlier=criteria.earlier)
    return await _try_host(context, transaction, instance, needed, target, options, attempts, asked_by=asked_by)


async def begin_either(
    context: ServiceContext,
    transaction: Transaction,
    instance: Instance,
    destination: Destination,
    *,
    asked_by: str,
    drop_snapshots: bool = False,
    cold_node_id: str | None = None,
) -> Workflow:
    """Begin a live migration, unless it has a lasting obstacle. Then begin a cold one, to `cold_node_id` if given."""
    if not (why := await obstacle(transaction, instance, drop_snapshots=drop_snapshots)):
        criteria = None
        try:
            criteria = await build_host_criteria(transaction, instance, destination)
            # This only tests that a host exists. `begin` chooses again.
            await live_hosts.choose(transaction, instance.entry, criteria)
        except Refused as refused:
            why = refused.message
        else:
            return await begin(context, transaction, instance, destination, asked_by=asked_by, may_restart=True)
        if criteria is not None:
            await live_hosts.check_no_capacity_being_freed(transaction, instance.entry, criteria)
    destination = replace(destination, node_id=cold_node_id or destination.node_id)
    return await moves.begin(
        context, transaction, instance, destination, asked_by=asked_by, drop_snapshots=drop_snapshots, why_not_live=why
    )


async def host_for(queries: Queries, instance: Instance, larger: messages.InstanceSpec) -> str:
    """Return a host with capacity for an instance's next size, if possible one to which it migrates live."""
    needed = await relocation.demand(queries, larger, Destination(), avoid=[instance.node_id])
    if not await obstacle(queries, instance):
        criteria = await live_hosts.build_host_criteria(queries, instance, needed)
        with contextlib.suppress(Refused):
            _, node_id = await live_hosts.choose(queries, larger, criteria)
            return node_id
        await live_hosts.check_no_capacity_being_freed(queries, larger, criteria)
    return await relocation.choose(queries, larger, needed)


async def _try_host(
    context: ServiceContext,
    transaction: Transaction,
    instance: Instance,
    needed: Demand,
    target: str,
    options: MoveData,
    attempts: MigrationAttempts,
    *,
    asked_by: str,
    instead_of: Workflow | None = None,
) -> Workflow:
    """Reserve capacity on `target`, and begin an attempt to migrate there, in place of `instead_of` if given.

    Only `may_restart` and `bits_per_second` are read from `options`.
    """
    spec = instance.entry
    locked = await relocation.hold(transaction, instance, target)
    allocation_id = context.world.ids.uuid7()
    await relocation.take_room(transaction, spec, needed, node_id=target, allocation_id=allocation_id)
    data = MoveData(
        live=True,
        source_allocation_id=spec.allocation_id,
        target_allocation_id=allocation_id,
        machine_uuid=hardware.machine_uuid(spec),
        runs=True,
        may_restart=options.may_restart,
        bits_per_second=options.bits_per_second,
        source_pool=spec.pool.name,
        target_pool=spec.pool.name,
        prepared_from_ms=await controller_runs.now_ms(transaction),
    )
    data = await pool_moves.attach(context, transaction, data, spec, node_id=target)
    # Copying waits for the keys of shared disks, for a target that may be offline, and for a guest that is starting.
    must_prepare = data.shares_disks or needed.awaits_since_ms or locked.state is State.STARTING
    is_ready = not must_prepare and await _has_reported_capacity(transaction, locked.node_id)
    workflow = await workflows.begin(
        context,
        transaction,
        locked,
        workflow_type=moves.TYPE,
        asked_by=asked_by,
        step=Phase.COPYING if is_ready else Phase.PREPARING,
        data=attempts.stored(over=data.stored()),
        other_node_ids=[target],
        copies_through_store=False,
        instead_of=instead_of,
    )
    if is_ready:
        migration = await moves.Move.read(context, transaction, workflow)
        await _exchange_links(transaction, migration)
        workflow = migration.workflow
    await context.record(
        transaction,
        actor=asked_by,
        action="instance.move",
        target=f"instance/{spec.name}",
        details={
            "instance_id": spec.instance_id,
            "owner": spec.owner,
            "from": locked.node_id,
            "to": target,
            "live": True,
        },
        node_ids=workflow.node_ids,
    )
    return workflow


async def _has_reported_capacity(queries: Queries, node_id: str) -> bool:
    """Return whether a host's last report has its capacity and link, which a bcd that has just started omits."""
    return (await live_hosts.read_last_report(queries, node_id)).HasField("room")


async def take_step(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> bool:
    """Take a step of a running live migration. See `workflows.TakeStep`."""
    workflow, verdict = await workflows.ask(transaction, workflow, node_ids=workflow.node_ids, uploads=False)
    migration = await moves.Move.read(context, transaction, workflow)
    statuses = await _host_statuses(transaction, migration)
    await _note_progress(transaction, migration, statuses)
    data = migration.data
    match live_move.next_step(await migration.facts(transaction, verdict), statuses):
        case move.Proceed():
            await _proceed(transaction, migration)
        case live_move.DropCopy():
            await migration.discard_second(transaction)
        case live_move.Withdraw(reason, message, is_refusal):
            if is_refusal:
                _add_refusal(migration, reason, message)
            await _end_in_source_spec(transaction, migration, keep_as_cancelled=True)
            await migration.enter(transaction, Phase.RETURNING, replace(data, reason=reason, message=message))
        case live_move.Undecided() if migration.workflow.reason != moves.UNDECIDED:
            await _note_undecided(transaction, migration)
        case live_move.GiveUp(message, reason):
            await _give_up(transaction, migration, reason, message)
        case live_move.StartOver():
            await _start_over(transaction, migration)
        case move.Switch():
            await _switch(transaction, migration, statuses)
        case live_move.LeaveOld():
            await migration.keep_second(transaction)
            kept = f"what {workflow.node_ids[0]} may still have is kept as another instance: delete that"
            await workflows.end(context, transaction, migration.workflow, WorkflowState.SUCCEEDED, message=kept)
        case move.Clean():
            await migration.discard_second(transaction)
            await migration.enter(transaction, Phase.CLEANING)
            return True  # the next step may be possible at once
        case move.Finish():
            await workflows.end(context, transaction, migration.workflow, WorkflowState.SUCCEEDED)
        case move.Abandon(reason, message, keep):
            # The source's spec names the migration from the end of `PREPARING` until the switch.
            is_in_source_spec = workflow.step not in (Phase.PREPARING, Phase.STARTING)
            if reason != move.OVERTAKEN and is_in_source_spec:
                await _end_in_source_spec(transaction, migration, keep_as_cancelled=False)
                if data.reason is not None:  # report why it was withdrawn earlier
                    reason, message = data.reason, data.message or ""
            await migration.abandon(transaction, printable(reason), printable(message), keep=keep)
        case _:
            pass
    return False


async def end_forgotten(
    context: ServiceContext,
    transaction: Transaction,
    node_id: str,
    live: Sequence[messages.InstanceSpec],
    *,
    now_ms: int,
    spared: Collection[str] = (),
) -> Sequence[messages.InstanceSpec]:
    """Return a host's specs `live`, after removing from them the live migrations whose workflow is gone.

    Both hosts still agree on which of them runs the guest; the instance on the host that does not becomes `failed`.
    A forgotten copy with pooled disks is deleted, because two instances must never share those disks. `spared` has the
    ids of the instances whose workflow `forgotten_moves` may still resume.
    """
    caller = editing.make_system_caller(context, "", overrules=guards.RELOCATION)
    result = []
    for spec in live:
        if spec.instance_id in spared:
            result.append(spec)
            continue
        # `left_over`: a migration or a recovery has left this instance behind.
        if spec.left_over and pool_disks.is_pooled(spec):
            result.append(await _delete_if_forgotten(caller, transaction, spec, now_ms=now_ms))
            continue
        workflow = await forgotten_moves.workflow_of(transaction, spec) if spec.HasField("move") else None
        has_running_workflow = workflow is not None and workflow.state is WorkflowState.RUNNING
        if not spec.HasField("move") or has_running_workflow or spec.state == messages.INSTANCE_STATE_DELETED:
            result.append(spec)
            continue
        state = messages.INSTANCE_STATE_RUNNING if spec.move.incoming else spec.state
        ended = handover.later(spec, now_ms=now_ms, state=state)
        ended.ClearField("move")
        result.append(ended)
        before = await instances.get(transaction, spec.instance_id)
        await editing.write(caller, transaction, ended, before=before, node_id=node_id)
    return result


async def _delete_if_forgotten(
    caller: editing.Asker, transaction: Transaction, copy: messages.InstanceSpec, *, now_ms: int
) -> messages.InstanceSpec:
    """Return the spec of a migration's copy, deleted if that migration does not run."""
    if copy.state == messages.INSTANCE_STATE_DELETED:
        return copy
    row = await instances.get(transaction, copy.instance_id)
    # `part_of` is the id of the migrating instance to which this copy belongs.
    if row is None or (row.part_of is not None and await instance_workflows.running(transaction, row.part_of)):
        return copy
    ended = handover.later(copy, now_ms=now_ms, state=messages.INSTANCE_STATE_DELETED)
    await editing.write(caller, transaction, ended, before=row)
    return ended


async def _exchange_links(transaction: Transaction, migration: moves.Move) -> None:
    """Give each host its peer's link, which starts the copy."""
    context, workflow, data, now_ms = migration.context, migration.workflow, migration.data, migration.now_ms
    instance = migration.instance
    move_id = move_id_of(workflow)
    assert instance is not None, "without it, the move is overtaken"
    spec = instance.entry
    source_link, target_link = [
        (await live_hosts.read_last_report(transaction, node_id)).room.link for node_id in workflow.node_ids
    ]
    # The copy gets the instance's spec, with the allocation that was reserved on the target, and its own id and name.
    target_spec = handover.housed(spec, like=await migration.reserved(transaction))
    name = handover.suffixed(spec.name, "new")
    second_id = context.world.ids.uuid7()
    arriving = handover.aside(
        target_spec, instance_id=second_id, name=name, now_ms=now_ms, role=FieldCopyScope.LIVE_TARGET
    )
    arriving.machine_uuid = data.machine_uuid
    await image_urls.refresh_urls(transaction, arriving, None)  # the new host downloads the ISO files
    arriving.move.CopyFrom(messages.LiveMove(move_id=move_id, peer=source_link, incoming=True))
    leaving = handover.later(spec, now_ms=now_ms, state=spec.state)
    leaving.move.CopyFrom(
        messages.LiveMove(move_id=move_id, peer=target_link, bandwidth_bits_per_second=data.bits_per_second)
    )
    await moves.write(context, transaction, workflow, leaving, node_id=instance.node_id, before=instance)
    await moves.write(context, transaction, workflow, arriving, node_id=workflow.node_ids[1], before=None)
    await migration.enter(transaction, Phase.COPYING, second_id=second_id)


async def _proceed(transaction: Transaction, migration: moves.Move) -> None:
    """End the phase `PREPARING`: begin the copy, unless the guest can no longer migrate live."""
    assert migration.instance is not None, "without it, the move is overtaken"
    if why := await obstacle(transaction, migration.instance):
        await migration.abandon(transaction, "not-moved", f"it cannot migrate live, because {why}", keep=False)
    else:
        await _exchange_links(transaction, migration)


def _add_refusal(migration: moves.Move, reason: str, message: str) -> MigrationAttempts:
    """Add the target's refusal to `migration.workflow` in memory. The next `migration.enter` stores it."""
    workflow = migration.workflow
    refusal = Refusal(workflow.node_ids[1], printable(reason), printable(message))
    attempts = MigrationAttempts.of(workflow.data).with_refusal(refusal)
    migration.workflow = workflow.with_data(attempts)
    return attempts


async def _give_up(transaction: Transaction, migration: moves.Move, reason: str, message: str) -> None:
    """End the attempt with this target. Fail unless another host or a cold migration can be tried next."""
    attempts = _add_refusal(migration, reason, message)
    if migration.workflow.step != Phase.PREPARING:
        await _end_in_source_spec(transaction, migration, keep_as_cancelled=False)
    if not (_may_restart(migration) or await _next_host(transaction, migration)):
        await _fail(transaction, migration)
        return
    await migration.discard_second(transaction)
    why = attempts.refusals[-1].message
    await migration.enter(transaction, Phase.RETURNING, why_not_live=why, turned_at_ms=migration.now_ms)


def _may_restart(migration: moves.Move) -> bool:
    """Return whether to fall back to a cold migration.

    The request must allow that, and each refusal must repeat an earlier one, so that a dry run has warned of it.
    """
    return migration.data.may_restart and MigrationAttempts.of(migration.workflow.data).repeats_earlier_refusals


async def _next_host(queries: Queries, migration: moves.Move) -> tuple[Demand, str] | None:
    """Return the demand and the id of another host to try, if there is one."""
    instance = migration.instance
    attempts = MigrationAttempts.of(migration.workflow.data)
    assert instance is not None, "without it, the move is overtaken"
    if attempts.may_try_another:
        with contextlib.suppress(Refused):
            criteria = await build_host_criteria(queries, instance, attempts.destination)
            refusers = [refusal.node_id for refusal in attempts.refusals]
            return await live_hosts.choose(queries, instance.entry, criteria, without=refusers)
    return None


async def _fail(transaction: Transaction, migration: moves.Move, why_no_retry: str = "") -> None:
    """Fail with the last refusal. A migration that release 0.5.0 has abandoned has none.

    `why_no_retry` says why the next attempt, live or cold, could not begin. Empty: none was tried.
    """
    attempts, data = MigrationAttempts.of(migration.workflow.data), migration.data
    refusals = attempts.refusals or [Refusal("", "not-moved", data.why_not_live or "")]
    *earlier, last = refusals
    notes = [f"{refusal.node_id} was tried too ({refusal.reason})" for refusal in earlier]
    if data.may_restart and last in attempts.lasting and not why_no_retry:
        notes.append("the VM was not restarted, but will be if a repeat of the migration fails in the same way")
    # Stay in this phase, and only clear `why_not_live`.
    await migration.enter(transaction, Phase(migration.workflow.step), why_not_live=None)
    reason = "not-moved" if why_no_retry and _may_restart(migration) else last.reason
    message = "; ".join(filter(None, (last.message, *notes, why_no_retry)))
    await migration.abandon(transaction, reason, message, keep=False)


async def _start_over(transaction: Transaction, migration: moves.Move) -> None:
    """Try the next host, or a cold migration.

    The new host is locked outside the usual order of ids, so a rare deadlock makes the transaction retry.
    """
    context, workflow, instance = migration.context, migration.workflow, migration.instance
    assert instance is not None, "without it, the move is overtaken"
    attempts = MigrationAttempts.of(workflow.data)
    next_host = await _next_host(transaction, migration)
    if not (next_host or _may_restart(migration)):
        await _fail(transaction, migration)
        return
    data, asked_by = migration.data, workflow.asked_by
    await capacity.begin_attempt(transaction)  # a savepoint, which is rolled back after a refusal
    try:
        if next_host:
            attempts = replace(attempts, move_id=context.world.ids.uuid7())
            needed, target = next_host
            await _try_host(
                context, transaction, instance, needed, target, data, attempts, asked_by=asked_by, instead_of=workflow
            )
        else:
            destination, why = attempts.destination, data.why_not_live or ""
            await moves.begin(
                context, transaction, instance, destination, asked_by=asked_by, why_not_live=why, instead_of=workflow
            )
    except Refused as refused:
        await capacity.end_attempt(transaction, keep=False)
        # These refusals may be temporary, for example while a storage agent revokes the keys of the host that has
        # refused.
        is_transient = refused.code in (Code.IN_USE, Code.CHANGED_MEANWHILE, Code.HOST_OFFLINE)
        waited_ms = migration.now_ms - (data.turned_at_ms or 0)  # since the rollback began
        if not is_transient or waited_ms >= live_move.WAIT_TIMEOUT_MS:
            how = f"to {next_host[1]}" if next_host else "with a restart"
            await _fail(transaction, migration, f"it cannot migrate {how}: {refused.message}")
    else:
        await capacity.end_attempt(transaction, keep=True)


async def _switch(transaction: Transaction, migration: moves.Move, statuses: Words) -> None:
    """Give the instance its new allocation. The spec also informs the target host of the decision."""
    instance, second, workflow = migration.instance, migration.second, migration.workflow
    assert instance is not None, "without it, the move is overtaken"
    assert second is not None, "only the move removes it"
    instance.entry.ClearField("move")
    instance.entry.took_over = move_id_of(workflow)
    second.entry.made = True
    second_id = await migration.exchange(
        transaction, second.entry, node_id=second.node_id, state=instance.entry.state, suffix="old"
    )
    migration.workflow = replace(workflow, reason="", message="")
    # `overruled`: the switch happens although the source host has not released the guest.
    data = replace(migration.data, second_id=second_id, percent=100, overruled=not statuses.is_released)
    await migration.enter(transaction, Phase.STARTING, data)


async def _end_in_source_spec(transaction: Transaction, migration: moves.Move, *, keep_as_cancelled: bool) -> None:
    """Mark the migration as cancelled in the source host's spec, or remove it from that spec."""
    instance = migration.instance
    if instance is None or instance.state in (State.DELETING, State.DELETED):
        return
    spec = handover.later(instance.entry, now_ms=migration.now_ms, state=instance.entry.state)
    if keep_as_cancelled:
        spec.move.cancelled = True
    else:
        spec.ClearField("move")
    context, workflow = migration.context, migration.workflow
    await moves.write(context, transaction, workflow, spec, node_id=instance.node_id, before=instance)


async def _host_statuses(queries: Queries, migration: moves.Move) -> Words:
    """Return what both hosts have reported about this attempt, ignoring their reports about any other."""
    workflow, data = migration.workflow, migration.data
    spec = migration.instance.entry if migration.instance else messages.InstanceSpec()
    source = live_hosts.status_in(
        await live_hosts.read_last_report(queries, workflow.node_ids[0]), data.source_allocation_id
    )
    target = live_hosts.status_in(
        await live_hosts.read_last_report(queries, workflow.node_ids[1]), data.target_allocation_id
    )
    # `status.move` is the host's progress, and its `move` names the attempt that this progress is about.
    source_move, target_move = [
        status.move if status.move.move.move_id == move_id_of(workflow) else messages.LiveMoveStatus()
        for status in (source, target)
    ]
    return Words(
        source=source_move,
        target=target_move,
        is_withdrawn=spec.move.cancelled,
        source_knows=source.changed_at_ms >= spec.changed_at_ms,
        received_ms=0 if data.received_at_ms is None else migration.now_ms - data.received_at_ms,
        may_restart=data.may_restart,
        is_refused=MigrationAttempts.of(workflow.data).has_refused(workflow.node_ids[1]),
        is_overruled=data.overruled,
        # The source host's spec still names this attempt.
        is_named=spec.move.move_id == move_id_of(workflow),
        has_given_up=data.why_not_live is not None,
        is_deleted_there=target.state == messages.INSTANCE_STATE_DELETED and not target.reason,
    )


async def _note_undecided(transaction: Transaction, migration: moves.Move) -> None:
    """Begin an outage and alert an operator, because the guest stays paused while the source host is silent."""
    context, instance = migration.context, migration.instance
    source, target = migration.workflow.node_ids
    assert instance is not None, "without it, the move is overtaken"
    await outages.begin_pause(
        context, transaction, instance, since_ms=migration.data.received_at_ms or migration.now_ms
    )
    fix = f"start its bcd, or, if the machine is off for good, run `better-compute capacity lost {source}`"
    message = f"the guest is paused on {target} until {source} says whether it has kept it: {fix}"
    await workflows.call_person(context, transaction, migration.workflow, moves.UNDECIDED, message)


async def _note_long_pause(transaction: Transaction, migration: moves.Move, *, pause_ms: int) -> None:
    """Record a long pause of the guest as an outage.

    `_note_undecided` records only the pauses in which the source host is silent, not those that the target causes.
    """
    if pause_ms > live_move.LONG_PAUSE_MS and (instance := migration.instance) is not None:
        since_ms = min(migration.data.received_at_ms or migration.now_ms, migration.now_ms - pause_ms)
        await outages.record_pause(
            migration.context, transaction, instance, since_ms=since_ms, until_ms=since_ms + pause_ms
        )


async def _note_progress(transaction: Transaction, migration: moves.Move, statuses: Words) -> None:
    data = replace(migration.data, percent=max(migration.data.percent, min(statuses.source.percent, 100)))
    if statuses.target.pause_ms > (data.pause_ms or 0):
        data = replace(data, pause_ms=statuses.target.pause_ms)
        await _note_long_pause(transaction, migration, pause_ms=statuses.target.pause_ms)
    if statuses.target.stage == messages.LIVE_MOVE_STAGE_RECEIVED and data.received_at_ms is None:
        data = replace(data, received_at_ms=migration.now_ms)
    if data != migration.data:
        await migration.enter(transaction, Phase(migration.workflow.step), data)
