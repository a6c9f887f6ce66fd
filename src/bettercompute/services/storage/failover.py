"""Restart the pooled VMs of a fenced host elsewhere, each with its own disks. See docs/storage/failover.md.

A *pooled* VM has its disks in a Ceph pool, and a *fence* makes Ceph refuse a host. An *allocation* is one placement of
a VM on a host. The old allocation stays behind as a hidden, deleted spec, so that the host cleans up when it returns.
The `part_of` of such a hidden copy names the real VM. A *brake* is a reason why a VM's restart waits.
A pool is `unscanned` after a database restore, until the storage agents' records of its disks have been adopted.
A VM's `entry` is its spec, and `handover.later` copies a spec with a newer time of change.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from bettercompute.capacity import placement
from bettercompute.capacity.placement import NO_PORTS, Demand, Destination
from bettercompute.delivery.interruptions import Wait
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.services.backups import chains
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import image_urls
from bettercompute.services.instances import editing, guards, rows, workflows
from bettercompute.services.migration import relocation, repairs
from bettercompute.services.network import contests, reassignments
from bettercompute.services.storage import disks, left_behind, restarts
from bettercompute.services.storage.fences import ACTOR, exclude_reserved_hosts, pool_statuses
from bettercompute.store import capacity, controller_runs, fences, instance_workflows, instances, pool_disks, pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.pools import Pool
from bettercompute.vms import handover, imports
from bettercompute.vms.guest import hardware
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import HOST_FENCED, State
from bettercompute.vms.storage import pool_disks as pooled
from bettercompute.workflows import fence
from bettercompute.workflows.fence import FenceData, RestartBlocker, Stage

__all__: list[str] = []

# The reason of a wait that ends by itself, and so is not shown as a `RestartBlocker`.
_NO_BLOCKER: Final = ""


async def list_pooled_vms(queries: Queries, node_id: str) -> list[Instance]:
    """Return a host's pooled VMs that are not deleted, by `restart_sort_key`."""
    found = [
        vm
        for vm in await instances.of_host(queries, node_id, statuses=())
        if pooled.is_pooled(vm.entry) and vm.part_of is None and vm.entry.state != messages.INSTANCE_STATE_DELETED
    ]
    return sorted(found, key=restart_sort_key)


def restart_sort_key(instance: Instance) -> tuple[bool, int, str]:
    """Return a key that sorts VMs that should run first, and among them the largest, which are hardest to place."""
    return not should_run(instance), -instance.entry.memory_bytes, instance.instance_id


def should_run(instance: Instance) -> bool:
    """Return whether a VM is neither stopped nor powered off by its guest."""
    return instance.entry.state == messages.INSTANCE_STATE_RUNNING and instance.state is not State.OFF


async def select_vms_to_run(queries: Queries, vms: Iterable[Instance]) -> list[Instance]:
    """Return the VMs that should run now, or as soon as the migration that has stopped them ends."""
    return [vm for vm in vms if await workflows.is_meant_to_run(queries, vm)]


async def list_fenced_vms(queries: Queries, node_id: str) -> list[Instance]:
    """Return the VMs that a fence has cut off from their disks."""
    if not (fenced_pools := await _fenced_pools(queries, node_id)):
        return []
    return [vm for vm in await list_pooled_vms(queries, node_id) if vm.entry.pool.name in fenced_pools]


async def list_unconfirmed_deletions(queries: Queries, node_id: str) -> list[str]:
    """Return the ids of the pooled VMs whose deletion an offline host has not confirmed."""
    return [vm.instance_id for vm in await instances.of_host(queries, node_id, statuses=()) if _awaits_deletion(vm)]


async def has_migration(queries: Queries, node_id: str) -> bool:
    """Return whether a pooled VM of this host, or one that has a hidden copy there, is being migrated."""
    if await left_behind.find_allocations_to_keep(queries, node_id):  # a failover that the new host has not reported
        return True
    found = await instances.of_host(queries, node_id, statuses=())
    instance_ids = [instance.part_of or instance.instance_id for instance in found if pooled.is_pooled(instance.entry)]
    latest = await instance_workflows.latest(queries, instance_ids, workflow_type="move")
    return any(workflow.ended_at_ms is None and node_id in workflow.node_ids for workflow in latest.values())


async def placement_demand(queries: Queries, instance: Instance) -> Demand:
    """Return what a VM needs of the host on which it would restart."""
    anywhere = Destination(new_ports=True, is_down=True)
    needed = await relocation.demand(
        queries, instance.entry, anywhere, avoid=[instance.node_id], is_off=instance.state is State.OFF
    )
    # Running without its public ports is better than not running.
    if instance.entry.ports and not (await room.preview(queries, needed)).fits:
        # Each item of `only` is (reason for a rejection, the hosts that are allowed).
        return replace(needed, only=tuple(condition for condition in needed.only if condition[0] != NO_PORTS))
    return needed


async def restart(context: ServiceContext, transaction: Transaction, *, instance_id: str) -> None:
    """Give a VM of a fenced host another allocation, or note why it waits. The transaction must hold no lock yet."""
    instance = await instances.get(transaction, instance_id)
    if instance is None or instance.entry.state == messages.INSTANCE_STATE_DELETED:
        return
    # A savepoint, so that a refused restart is undone and releases its locks.
    await capacity.begin_attempt(transaction)
    try:
        wait = await _restart_or_say_why_not(context, transaction, instance)
    except Refused as refused:
        await capacity.end_attempt(transaction, keep=False)
        wait = Wait(RestartBlocker.NO_CAPACITY, refused.message)
    await capacity.lock(transaction, node_ids=[instance.node_id])
    if (workflow := await fences.find_running_workflow(transaction, instance.node_id)) is None:
        return
    data = FenceData.of(workflow.data)
    if wait:
        updated = replace(data, waiting={**data.waiting, instance_id: wait.message})
        updated = replace(updated, brakes={**data.brakes, instance_id: wait.reason})
        # A restored database may have forgotten that the VM has failed over, or that the fence was lifted.
        may_be_running = wait.reason in (RestartBlocker.HELD_ELSEWHERE, RestartBlocker.RESTORED)
        if not may_be_running:
            await _show_as_starting(context, transaction, instance)
    else:
        [moved] = await instances.get_many(transaction, [instance_id])
        waiting = {key: why for key, why in data.waiting.items() if key != instance_id}
        updated = replace(data, waiting=waiting, restarted={**data.restarted, instance_id: moved.node_id})
    if updated != data:
        await instance_workflows.update(transaction, workflow.with_data(updated))


async def finish_deletion(context: ServiceContext, transaction: Transaction, *, instance_id: str) -> None:
    """End a deleted VM whose offline host cannot confirm that, if the VM could have failed over.

    This frees its owner's quota, its IP addresses and its disks. The transaction must hold no lock yet.
    """
    if (instance := await instances.get(transaction, instance_id)) is None:
        return
    locked = await rows.hold(transaction, instance)
    now_ms = await controller_runs.now_ms(transaction)
    if not await _may_finish_deletion(transaction, locked, now_ms=now_ms):
        return
    # A VM ends only when its host reports the deletion, so we make up that report. It must not free the real
    # allocation, which the host has yet to clean up. So first register a placeholder allocation, without the VM's
    # pinned CPUs, GPUs and disks.
    placeholder = messages.InstanceSpec(allocation_id=context.world.ids.uuid7())
    spec_on_placeholder = handover.housed(locked.entry, like=placeholder)
    await room.adopt(transaction, locked.node_id, spec_on_placeholder)
    # Move the VM to the placeholder, and report it as deleted there. A `Learned` is what a host reports about one VM.
    spec = handover.later(locked.entry, now_ms=now_ms, state=messages.INSTANCE_STATE_DELETED)
    spec.allocation_id = placeholder.allocation_id
    made_up_report = Learned(entry=spec, reported=messages.INSTANCE_STATE_DELETED)
    await editing.store_reported_instances(
        context, transaction, [made_up_report], node_id=locked.node_id, before={instance_id: locked}, by=ACTOR
    )
    # The real allocation passes to a hidden copy, which the host deletes when it returns.
    await relocation.discard_old_allocation(context, transaction, locked, now_ms=now_ms, created_by=ACTOR)


async def reserve_candidate_hosts(transaction: Transaction, *, node_id: str) -> None:
    """Reserve the hosts that could take a running VM of this fenced host, now or once their capacity is freed.

    `exclude_reserved_hosts` then keeps other VMs off them.
    """
    await capacity.lock(transaction, node_ids=[node_id])
    if (workflow := await fences.find_running_workflow(transaction, node_id)) is None:
        return
    data = FenceData.of(workflow.data)
    reserved: set[str] = set()
    for instance in await select_vms_to_run(transaction, await list_fenced_vms(transaction, node_id)):
        if data.brakes.get(instance.instance_id) in (RestartBlocker.NO_FAILOVER, RestartBlocker.HELD_ELSEWHERE):
            continue
        with suppress(Refused):  # no host has its model of GPU
            outcome = await room.preview(transaction, await placement_demand(transaction, instance))
            if outcome.fits:
                reserved.add(outcome.fits[0].node_id)
                continue
            # No host fits. Reserve those that lack only memory or vCPUs and would fit without their instances.
            for reason in (placement.NO_MEMORY, placement.MEMORY_IN_USE, placement.NO_VCPUS):
                for host in outcome.against.get(reason, ()):
                    emptied = host.emptied()
                    if placement.fits_on_any_host([emptied], outcome.demand):
                        reserved.add(emptied.node_id)
    if reserved != set(data.reserved_hosts):
        await instance_workflows.update(transaction, workflow.with_data(replace(data, reserved_hosts=sorted(reserved))))


async def attach_again(context: ServiceContext, transaction: Transaction, node_id: str) -> None:
    """Give new keys to the VMs that are still on a locked host whose fence has been lifted."""
    now_ms = await controller_runs.now_ms(transaction)
    for instance in await list_pooled_vms(transaction, node_id):
        spec = handover.later(instance.entry, now_ms=now_ms, state=instance.entry.state)
        # After a restore, another host may hold the disks. That must not keep the other VMs down.
        with suppress(Refused):
            await disks.attach(context, transaction, spec, node_id=node_id)
        # `attach` has changed the spec only if it has requested new keys.
        if spec.pool != instance.entry.pool:
            # The VM needs its keys now, so skip the guards that would refuse a change, such as a running workflow.
            caller = editing.make_system_caller(context, ACTOR, overrules=guards.CANNOT_WAIT)
            await editing.write(caller, transaction, spec, before=instance)
            if should_run(instance) and (await disks.find(transaction, spec.pool.name)).failover:
                await restarts.begin(context, transaction, spec.instance_id, source=node_id, now_ms=now_ms)


async def _restart_or_say_why_not(context: ServiceContext, transaction: Transaction, instance: Instance) -> Wait | None:
    """Restart a VM on another host. Return the reason if it must wait, or None on success."""
    pool, source = await disks.find(transaction, instance.entry.pool.name), instance.node_id
    if not pool.unscanned and await _adopt_forgotten_failover(context, transaction, instance):
        return None
    now_ms = await controller_runs.now_ms(transaction)
    if imports.may_have_incomplete_pool_disks(instance.entry):
        return Wait(
            RestartBlocker.NO_FAILOVER,
            f"its import is incomplete: wait, or {imports.fix_for_unfinished_import(instance.entry)}",
        )
    if (wait := await _why_guest_may_keep_its_addresses(transaction, instance, pool, now_ms=now_ms)) is not None:
        return wait
    needed = await placement_demand(transaction, instance)
    if not await workflows.is_meant_to_run(transaction, instance):
        needed = await exclude_reserved_hosts(transaction, needed)
    target = await relocation.choose(transaction, instance.entry, needed)
    locked = await relocation.hold(transaction, instance, target)
    if (wait := await _why_restart_is_unsafe(transaction, locked, source=source, pool=pool.name)) is not None:
        return wait
    state = messages.INSTANCE_STATE_RUNNING if should_run(locked) else messages.INSTANCE_STATE_STOPPED
    spec = await relocation.take_room(
        transaction,
        handover.later(locked.entry, now_ms=now_ms, state=state),
        needed,
        node_id=target,
        allocation_id=context.world.ids.uuid7(),
    )
    # `made` says that the root disk exists, so that the new host makes no new one.
    spec.made = locked.entry.made
    handover.share_disks(locked.entry, to=spec)
    # These two fields describe a live migration of the old allocation.
    spec.ClearField("move")
    spec.ClearField("took_over")
    await disks.attach(context, transaction, spec, node_id=target)
    await relocation.adapt_spec_to_new_host(transaction, spec, hardware.machine_uuid(locked.entry), node_id=target)
    await image_urls.refresh_urls(transaction, spec, None)
    if not all(disk.filled for disk in spec.pool.disks):  # the new host copies the image in
        # If the image is a backup, add the target to its readers, provided that the source is one of them.
        await chains.admit_like(transaction, spec.image, node_id=target, like=source)
    await contests.flag_new_contested_addresses(transaction, spec, node_id=target)
    caller = editing.make_system_caller(context, ACTOR, overrules=guards.RELOCATION)
    await editing.write(caller, transaction, spec, before=locked, node_id=target)
    await relocation.discard_old_allocation(context, transaction, locked, now_ms=now_ms, created_by=ACTOR)
    await context.record(
        transaction,
        actor=ACTOR,
        action="instance.failover",
        target=f"instance/{spec.name}",
        details={"instance_id": spec.instance_id, "owner": spec.owner, "from": source, "to": target}
        | {"stopped": not should_run(locked)},
        node_ids=sorted({source, target}),
    )
    if should_run(locked):
        await restarts.begin(context, transaction, spec.instance_id, source=source, now_ms=now_ms)
    return None


async def _why_guest_may_keep_its_addresses(
    queries: Queries, instance: Instance, pool: Pool, *, now_ms: int
) -> Wait | None:
    """Return why the old guest on a fenced host may still be on the network, or None if its addresses are free."""
    source = instance.node_id
    workflow = await fences.find_running_workflow(queries, source)
    data = FenceData.of(workflow.data if workflow else {})
    # `evicts`: an admin has declared the host lost while it was still connected.
    if not (pool.failover or data.evicts or await capacity.is_lost(queries, node_id=source)):
        fix = f"`better-compute capacity lost {source}` restarts it elsewhere"
        return Wait(RestartBlocker.NO_FAILOVER, f"pool {pool.name} has no failover: {fix}")
    # `isolates`: the host disconnects its guests by itself once it has lost both Ceph and its gateway.
    isolates = any(status.isolates for status in await pool_statuses(queries, source) if status.name == pool.name)
    if fence.needs_time_to_isolate_guests(
        data, now_ms=now_ms, offline_since_ms=instance.host_away_since_ms, isolates=isolates
    ):
        return Wait(_NO_BLOCKER, f"{source} gets a minute or two to take it off the network")
    return None


async def _why_restart_is_unsafe(transaction: Transaction, locked: Instance, *, source: str, pool: str) -> Wait | None:
    """Return why a locked VM may not restart without the confirmation of its host `source`, or None if it may."""
    stage_by_pool = {
        open_fence.pool: open_fence.state for open_fence in await fences.list_unlifted(transaction, node_id=source)
    }
    holder = await _other_host_with_key(transaction, locked)
    is_migrating = await reassignments.find_running_migration(transaction, locked) is not None
    is_restored = any(other.unscanned for other in await pools.list_all(transaction) if other.name in stage_by_pool)
    if fence.may_restart(
        stage_by_pool.get(pool), is_restored=is_restored, is_migrating=is_migrating, is_held_elsewhere=bool(holder)
    ):
        return None
    if is_migrating:
        return Wait(RestartBlocker.MIGRATING, "its migration has to end first")
    if holder:
        repair = f"better-compute instances repair {locked.instance_id} --node {holder}"
        fix = f"if a restored database has forgotten that it runs there, run `{repair}`"
        return Wait(RestartBlocker.HELD_ELSEWHERE, f"{holder} has its disks; {fix}")
    return Wait(
        RestartBlocker.RESTORED,
        "the fence is being lifted, or a restored database waits for `better-compute pools scan`",
    )


async def _may_finish_deletion(transaction: Transaction, locked: Instance, *, now_ms: int) -> bool:
    """Return whether no guest of a locked, deleted VM can use its disks or its IP addresses."""
    if not _awaits_deletion(locked):
        return False
    pool = await disks.find(transaction, locked.entry.pool.name)
    if pool.unscanned or pool.name not in await _fenced_pools(transaction, locked.node_id):
        return False
    # The spec may list a volume that another VM has taken since the fence, so the rows say which disks are its own.
    own_ids = [disk.disk_id for disk in await pool_disks.of_instance(transaction, locked.instance_id)]
    return not (
        disks.unreleased_attachments(await pool_disks.attachments(transaction, disk_ids=own_ids))
        or await reassignments.find_running_migration(transaction, locked)
        or await _why_guest_may_keep_its_addresses(transaction, locked, pool, now_ms=now_ms)
    )


def _awaits_deletion(instance: Instance) -> bool:
    """Return whether a pooled VM waits for an offline host to confirm its deletion."""
    is_deleting = instance.state is State.DELETING and instance.host_away_since_ms is not None
    return is_deleting and pooled.is_pooled(instance.entry) and instance.part_of is None


async def _fenced_pools(queries: Queries, node_id: str) -> set[str]:
    found = await fences.list_unlifted(queries, node_id=node_id)
    return {open_fence.pool for open_fence in found if open_fence.state is Stage.FENCED}


async def _show_as_starting(context: ServiceContext, transaction: Transaction, instance: Instance) -> None:
    """Set a VM's state to `starting`, because its host is offline and cannot report that the guest lost its disks.

    The caller has locked the host.
    """
    if instance.host_away_since_ms is None or instance.state not in (State.RUNNING, State.STARTING):
        return
    instance_id = instance.instance_id
    has_changed = instance != await instances.get(transaction, instance_id)  # it was read without the lock
    if has_changed or await reassignments.find_running_migration(transaction, instance):
        return
    message = "its host is fenced, and it waits for another: see `better-compute pools fences`"
    now_ms = await controller_runs.now_ms(transaction)
    # Make up a report of the host that has no state. A VM that should run and has no reported state is `starting`.
    made_up_report = Learned(entry=instance.entry, reason=HOST_FENCED, message=message, since_ms=now_ms)
    await editing.store_reported_instances(
        context, transaction, [made_up_report], node_id=instance.node_id, before={instance_id: instance}, by=ACTOR
    )


async def _adopt_forgotten_failover(context: ServiceContext, transaction: Transaction, instance: Instance) -> bool:
    """Record a failover that a restored database has forgotten, and return whether there was one.

    The storage agents' records and the new host must agree that the VM is there.
    """
    if not (holder := await _other_host_with_key(transaction, instance)):
        return False
    try:
        planned = await repairs.plan(context, transaction, instance, Destination(node_id=holder))
    except Refused:
        return False
    # A failover never changes the IP address, so leave a plan that would change it to an operator.
    if planned.keeps_address:
        await repairs.carry_out(context, transaction, instance, planned, asked_by=ACTOR)
    return planned.keeps_address


async def _other_host_with_key(queries: Queries, instance: Instance) -> str:
    """Return the host on which another allocation has a key to one of the VM's disks, or an empty string."""
    found = await pool_disks.attachments(queries, disk_ids=[disk.disk_id for disk in instance.entry.pool.disks])
    for attachment in disks.unreleased_attachments(found):
        if attachment.allocation_id != instance.entry.allocation_id:
            return attachment.node_id
    return ""
