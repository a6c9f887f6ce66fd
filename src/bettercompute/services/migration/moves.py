"""Begin and cancel a migration, and carry out the steps of `workflows.move`. See docs/vms/moves.md.

A migration has two allocations, one on each host. The instance has one of them, and a hidden *second* instance has the
other; the *switch* exchanges the two. A migration is *overtaken* if the instance's row no longer fits it, as after a
database restore. *Forgotten* means lost in such a restore.

A cold migration stops the guest (`STOPPING`), uploads its disks (`COPYING`), lets the target host download them as the
second instance (`ARRIVING`), switches (`STARTING`), and deletes the old allocation (`CLEANING`). Pooled disks first
need keys (`PREPARING`), and are not copied if they stay in their pool. A rollback is `RETURNING`.

A workflow's `node_ids` are the source (old) host and the target (new) host. *Pooled* disks are in a Ceph pool, and a
host needs *keys* to open them. A spec's `made` means that its host has created the disks.

An instance's `entry` is its spec, and a host's `statement` is its newest verified report. `handover.later` copies a
spec with a newer timestamp and a new desired state. `handover.housed` copies it with the allocation of `like`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final

from bettercompute.capacity.placement import share_of
from bettercompute.delivery.interruptions import CALLER_REVOKED, PAUSED, Verdict
from bettercompute.object_storage import Store
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.kinds import SNAPSHOT_KIND
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.backups import chains, copies
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import image_urls
from bettercompute.services.instances import booked, editing, guards, unreported, workflows
from bettercompute.services.migration import pool_moves, relocation, restart_checks
from bettercompute.services.migration.relocation import Destination
from bettercompute.services.network import contests
from bettercompute.store import capacity, controller_runs, instance_workflows, instances, recovery
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.store.interruptions import may_continue
from bettercompute.vms import attachments, changes, handover, imports
from bettercompute.vms.backups import snapshots
from bettercompute.vms.guest import hardware
from bettercompute.vms.network import firewalls
from bettercompute.vms.states import POWER_CUT, State
from bettercompute.vms.storage import pool_disks
from bettercompute.workflows import move
from bettercompute.workflows.copying import Copied, Failed
from bettercompute.workflows.data import MoveData
from bettercompute.workflows.move import Facts, Phase, Side

__all__ = ["TYPE", "Move", "begin", "cancel", "check_movable", "take_step", "write"]

TYPE: Final = "move"
UNDECIDED: Final = "move-undecided"
"""The reason of a migration that waits for an operator to confirm that one of its hosts is off."""

_RUNNING: Final = messages.INSTANCE_STATE_RUNNING
_STOPPED: Final = messages.INSTANCE_STATE_STOPPED
_BEFORE_ARRIVAL: Final = (Phase.PREPARING, Phase.STOPPING, Phase.COPYING)


async def begin(
    context: ServiceContext,
    transaction: Transaction,
    instance: Instance,
    destination: Destination,
    *,
    asked_by: str,
    drop_snapshots: bool = False,
    why_not_live: str = "",
    instead_of: Workflow | None = None,
) -> Workflow:
    """Begin a cold migration: reserve capacity on another host, and stop the guest.

    For pooled disks, first request the new host's keys; a later step then stops the guest.

    The transaction must hold no host's lock yet, except those of `instead_of`, a failed live migration that this one
    replaces.
    """
    imports.check_finished(instance.entry)
    shares_disks = pool_moves.stays_in_pool(instance.entry, destination)
    if not shares_disks:
        await chains.store_named(context, transaction, None)  # refuses if there is no backup storage
    if instead_of is None and (other := await instance_workflows.running(transaction, instance.instance_id)):
        raise workflows.busy(instance, other)
    await check_movable(transaction, instance, drop_snapshots=drop_snapshots, destination=destination)
    spec = pool_moves.spec_after_migration(instance.entry, destination, drop_snapshots=drop_snapshots)
    kinds = [] if shares_disks else [SNAPSHOT_KIND]
    if objection := await may_continue(transaction, actor=asked_by, kinds=kinds, restored=False):
        problem = f"{spec.name} would stay off, because {objection.message}"
        raise conflict(Code.CANNOT_MIGRATE, problem, "migrate it afterwards")
    if destination.node_id == instance.node_id:
        problem = f"instance {spec.name} is on {instance.node_id} already"
        raise conflict(Code.NOTHING_TO_DO, problem, "choose another host")
    needed = await relocation.demand(
        transaction, spec, destination, avoid=[instance.node_id], is_off=instance.state is State.OFF
    )
    target = await relocation.choose(transaction, spec, needed)
    store = None if shares_disks else await _store_between(context, transaction, instance, spec, node_id=target)
    locked = await relocation.hold(transaction, instance, target)
    target_spec = await relocation.take_room(
        transaction, spec, needed, node_id=target, allocation_id=context.world.ids.uuid7()
    )
    # A stopped guest gets a new spec too, so that the host's confirmation is newer than this request.
    stopped = handover.later(locked.entry, now_ms=await controller_runs.now_ms(transaction), state=_STOPPED)
    data = MoveData(
        source_allocation_id=spec.allocation_id,
        target_allocation_id=target_spec.allocation_id,
        device_ids=list(target_spec.device_ids),
        runs=spec.state == _RUNNING and locked.state is not State.OFF,
        changed_at_ms=stopped.changed_at_ms,
        machine_uuid=hardware.machine_uuid(spec),
        why_not_live=why_not_live,
        keeps_snapshots=bool(snapshots.list_local_snapshots(spec)),
        source_pool=locked.entry.pool.name,
        target_pool=spec.pool.name,
    )
    data = await pool_moves.attach(context, transaction, data, spec, node_id=target)
    workflow = await workflows.begin(
        context,
        transaction,
        locked,
        workflow_type=TYPE,
        asked_by=asked_by,
        step=Phase.PREPARING if data.target_pool else Phase.STOPPING,
        data=data.stored(),
        other_node_ids=[target],
        store=store,
        copies_through_store=not shares_disks,
        instead_of=instead_of,
    )
    if not spec.made:  # the new host makes the disks from the instance's own image
        # If that image is a backup which the old host may read, let the new host read it too.
        await chains.admit_like(transaction, spec.image, node_id=target, like=locked.node_id)
    if not data.target_pool:  # otherwise `Move.stop` stops the guest, once the target has its keys
        await write(context, transaction, workflow, stopped, node_id=locked.node_id, before=locked)
    pools = {} if destination.pool is None else {"from_pool": data.source_pool, "to_pool": data.target_pool}
    await context.record(
        transaction,
        actor=asked_by,
        action="instance.move",
        target=f"instance/{spec.name}",
        details={"instance_id": spec.instance_id, "owner": spec.owner, "from": locked.node_id, "to": target} | pools,
        node_ids=workflow.node_ids,
    )
    return workflow


async def _store_between(
    context: ServiceContext, queries: Queries, instance: Instance, moved: messages.InstanceSpec, *, node_id: str
) -> Store | None:
    """Return the backup storage through which the disks go to a host. None: they go as whole files, not streamed."""
    await chains.check_streaming_if_needed(queries, moved, node_id=instance.node_id)
    store = await chains.choose_store(context, queries, [instance.node_id, node_id])
    if store is None and (pool_disks.is_pooled(instance.entry) or pool_disks.is_pooled(moved)):
        # pooled disks need streaming, because a plain copy works only with files
        for host_id in (instance.node_id, node_id):
            await chains.check_streams(queries, host_id)
    if moved.made:
        check_encrypts(moved, store)
    return store


def check_encrypts(moved: messages.InstanceSpec, store: Store | None) -> None:
    """Refuse to copy TPM state unencrypted, even if only a snapshot still has a TPM.

    `moved` is from `pool_moves.spec_after_migration`.
    """
    has_tpm = moved.tpm or any(snapshot.tpm for snapshot in moved.snapshots)
    chains.check_tpm_encryption(messages.InstanceSpec(name=moved.name, tpm=has_tpm), store)


async def check_movable(
    queries: Queries,
    instance: Instance,
    *,
    live: bool = False,
    drop_snapshots: bool = False,
    destination: Destination | None = None,
) -> None:
    """Refuse an instance whose host cannot hand it over."""
    name = instance.entry.name
    destination = destination or Destination()
    if pool_disks.is_pooled(instance.entry) and instance.host_away_since_ms is not None:
        raise relocation.fence_required_error(instance)
    repair = f"`better-compute instances repair {name} --dry-run`"
    if instance.state in (State.DELETING, State.DELETED):
        raise conflict(Code.WRONG_STATE, f"instance {name} was deleted, so there is nothing to migrate")
    if instance.state is State.LOST:
        raise conflict(Code.WRONG_STATE, f"instance {name} is lost, so it has no disks to migrate", f"see {repair}")
    if instance.host_away_since_ms is not None:
        problem = f"the disks of {name} are on {instance.node_id}, which is offline"
        raise conflict(Code.HOST_OFFLINE, problem, f"wait for it, or see {repair}")
    await unreported.check_hosts_have_reported(queries, instance)
    if instance.entry.made and changes.could_not_rebuild(instance.entry, instance.state, reason=instance.reason):
        problem = f"the last rebuild of {name} has failed ({instance.reason}), and would fail its migration too"
        raise conflict(Code.WRONG_STATE, problem, f"first run `better-compute instances rebuild {name} --cancel`")
    # Finishing such a rebuild changes the spec, which a migration would mistake for a database restore.
    if instance.entry.rebuild_cancelled or (instance.entry.rebuilding and instance.entry.snapshots):
        raise conflict(Code.INSTANCE_BUSY, f"instance {name} is being rebuilt", "migrate it when that has ended")
    if instance.entry.revert_to_ms:
        raise conflict(
            Code.INSTANCE_BUSY, f"instance {name} is returning to a snapshot", "migrate it when that has ended"
        )
    await restart_checks.check_can_restart(queries, instance, live=live)
    await pool_moves.check(queries, instance.entry, destination)
    if not drop_snapshots:
        await _check_snapshots_follow(queries, instance, destination)
    attachments.check_request(instance.entry, "migration")
    if await relocation.is_old(queries, instance.node_id):
        raise relocation.too_old(instance.node_id)


async def _check_snapshots_follow(queries: Queries, instance: Instance, destination: Destination) -> None:
    spec, node_id = instance.entry, instance.node_id
    if not snapshots.kept(spec) or pool_moves.stays_in_pool(spec, destination):
        return
    if destination.pool is not None:
        problem = f"{spec.name} has snapshots, which cannot enter or leave a pool"
        raise conflict(Code.CANNOT_MIGRATE, problem, "add --drop-snapshots, which removes them")
    # `claims` says whether the host's bcd has a capability.
    if not await room.claims(queries, node_id, capabilities.INSTANCE_SNAPSHOT_MOVE):
        problem = f"{spec.name} has snapshots, which the bcd of {node_id} cannot migrate"
        fix = f"upgrade it, or run `better-compute instances move {spec.name} --drop-snapshots`, which removes them"
        raise conflict(Code.CANNOT_MIGRATE, problem, fix)


async def cancel(
    context: ServiceContext, transaction: Transaction, instance: Instance, *, asked_by: str, host_is_off: bool = False
) -> Workflow:
    """Request a rollback. `host_is_off`: the source guest may start without the target host's confirmation."""
    workflow = await workflows.cancel(context, transaction, instance, workflow_type=TYPE, asked_by=asked_by)
    migration = await Move.read(context, transaction, workflow)
    facts = await migration.facts(transaction, verdict=None)
    _check_reported(facts, instance.entry.name, host_is_off=host_is_off)
    if not host_is_off:
        return workflow
    target = workflow.node_ids[1]
    if MoveData.of(workflow.data).shares_disks:
        problem = f"the disks of {instance.entry.name} are shared, so nobody's word can stand in for {target}"
        fix = f"leave out --host-is-off; if the machine is dead, `better-compute capacity lost {target}` fences it"
        raise conflict(Code.WRONG_STATE, problem, fix)
    if any(host.away_since_ms is None for host in await capacity.hosts(transaction, node_ids=[target])):
        problem = f"the new host {target} is connected, so it is not off"
        raise conflict(Code.WRONG_STATE, problem, "leave out --host-is-off")
    await context.record(
        transaction,
        actor=asked_by,
        action="instance.move-cancel",
        target=f"instance/{instance.entry.name}",
        details={"instance_id": instance.instance_id, "workflow_id": workflow.workflow_id, "host_is_off": True},
        node_ids=workflow.node_ids,
    )
    data = replace(MoveData.of(workflow.data), host_is_off=True)
    return await instance_workflows.update(transaction, workflow.with_data(data))


def _check_reported(facts: Facts, name: str, *, host_is_off: bool) -> None:
    """Refuse a rollback after a database restore until the hosts have reported.

    A rollback writes new specs, which would override whatever the hosts have done since the backup.
    """
    source, target = facts.source, facts.target
    if facts.is_overtaken or facts.phase is Phase.CLEANING:
        return
    if facts.is_switch_forgotten:
        problem = f"it is too late to cancel: {target.node_id} has {name} already, which the database had forgotten"
        fix = f"the migration ends when {source.node_id} has reported or is declared lost"
        raise conflict(Code.DATABASE_RESTORED, problem, f"{fix}; resume it if `better-compute recovery list` shows it")
    must_report = [source] if host_is_off or facts.is_target_off else [source, target]
    for side in must_report:
        if side.is_outdated:
            problem = f"the database was restored, and {side.node_id} has not reported how far this migration got"
            accepts_host_is_off = side is target and not facts.shares_disks
            fix = "add --host-is-off" if accepts_host_is_off else f"run `better-compute capacity lost {side.node_id}`"
            raise conflict(Code.DATABASE_RESTORED, problem, f"wait until it has, or, if the machine is off, {fix}")
    if facts.silent_host:
        raise unreported.refusal(name, node_id=facts.silent_host)


async def take_step(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> bool:
    """Take a step of a running move. See `workflows.TakeStep`."""
    is_uploading = workflow.step in _BEFORE_ARRIVAL
    uses_store = not MoveData.of(workflow.data).shares_disks
    workflow, verdict = await workflows.ask(
        transaction,
        workflow,
        # Once the disks are uploaded, the migration no longer needs the old host. It must go on without that host,
        # because the upload may be the only copy left.
        node_ids=workflow.node_ids if is_uploading else workflow.node_ids[1:],
        uploads=is_uploading and uses_store and await copies.needs_dispatch(transaction, workflow),
    )
    migration = await Move.read(context, transaction, workflow)
    facts = await migration.facts(transaction, verdict)
    if workflow.reason == move.HOST_UNREPORTED and not facts.silent_host:  # the awaited host has reported
        await instance_workflows.update(transaction, replace(workflow, reason="", message=""))
        return True
    match move.next_step(facts):
        case move.AwaitHost():
            await migration.await_host(transaction, facts.silent_host)
        case move.Proceed():
            await migration.stop(transaction)
        case move.CopyDisks(may_deliver):
            return await migration.copy(transaction, may_deliver=may_deliver)
        case move.Switch(is_repeated):
            await migration.switch(transaction, is_repeated=is_repeated)
        case move.Clean():
            await migration.discard_second(transaction)
            await migration.enter(transaction, Phase.CLEANING)
            return True
        case move.Finish():
            await workflows.end(context, transaction, workflow, WorkflowState.SUCCEEDED, message=migration.data.remark)
        case move.TurnBack(reason, message):
            if facts.target.is_outdated:  # its disks may be the current ones, so they are kept
                await migration.enter(transaction, facts.phase, was_switched=True, may_have_run=True)
            await migration.turn_back(transaction, reason, message)
            return True
        case move.AlertGuestMayRunOnTarget():
            await migration.ask_if_off(transaction)
        case move.Resume(keep):
            await migration.resume(transaction, keep=keep)
        case move.Abandon(reason, message, keep):
            await migration.abandon(transaction, reason, message, keep=keep)
        case None:
            pass
    return False


@dataclass(slots=True, kw_only=True)
class Move:
    """A migration's rows, read under the locks of both hosts."""

    context: ServiceContext
    workflow: Workflow
    instance: Instance | None
    second: Instance | None
    """The row of the allocation that the instance does not have."""
    now_ms: int

    @classmethod
    async def read(cls, context: ServiceContext, transaction: Transaction, workflow: Workflow) -> Move:
        """Read the rows of a workflow."""
        found = await instances.get_many(transaction, [workflow.instance_id, MoveData.of(workflow.data).second_id])
        return cls(
            context=context,
            workflow=workflow,
            instance=next((row for row in found if row.instance_id == workflow.instance_id), None),
            second=next((row for row in found if row.part_of == workflow.instance_id), None),
            now_ms=await controller_runs.now_ms(transaction),
        )

    @property
    def data(self) -> MoveData:
        """Return what the migration has stored."""
        return MoveData.of(self.workflow.data)

    async def facts(self, transaction: Transaction, verdict: Verdict) -> Facts:
        """Return what decides the next step."""
        workflow, instance, data = self.workflow, self.instance, self.data
        phase = Phase(workflow.step)
        has_moved = phase in (Phase.STARTING, Phase.CLEANING)
        source, target = (self.second, instance) if has_moved else (instance, self.second)
        # The new host has made a copy that a restored database has forgotten, and has since reported it.
        is_allocation_taken = (
            (phase is Phase.PREPARING or not data.live)
            and phase in _BEFORE_ARRIVAL
            and await instances.has_allocation(transaction, data.target_allocation_id)
        )
        is_cold_before_switch = phase in move.BEFORE_SWITCH and not data.live
        # After a restore, the instance may have migrated on without the database knowing.
        may_have_left = is_cold_before_switch and await instance_workflows.predates_restore(transaction, workflow)
        # Find a host that has not reported since the restore before reading which hosts report the instance. In the
        # other order, a report that arrives in between would be missed.
        silent_host = (
            await recovery.find_host_without_report(transaction, besides=workflow.node_ids) if may_have_left else ""
        )
        return Facts(
            silent_host=silent_host,
            phase=phase,
            source=await self._host_facts(transaction, source, is_target=False),
            target=await self._host_facts(transaction, target, is_target=True),
            is_switch_forgotten=is_cold_before_switch and await self._target_reports_instance(transaction),
            is_overtaken=(
                is_allocation_taken
                or await self._is_overtaken(transaction, phase, has_moved=has_moved, may_have_left=may_have_left)
            ),
            cancelled_by=workflow.cancelled_by,
            host_is_off=data.host_is_off,
            may_have_run=data.may_have_run,
            was_switched=data.was_switched,
            returning_ms=0 if data.turned_at_ms is None else self.now_ms - data.turned_at_ms,
            verdict=verdict,
            shares_disks=data.shares_disks,
            has_keys=phase is Phase.PREPARING and await pool_moves.has_keys(transaction, data.target_allocation_id),
            preparing_ms=0 if data.prepared_from_ms is None else self.now_ms - data.prepared_from_ms,
        )

    async def _is_overtaken(self, queries: Queries, phase: Phase, *, has_moved: bool, may_have_left: bool) -> bool:
        """Return whether the rows or the hosts' reports differ from what the migration expects in this phase."""
        instance, data = self.instance, self.data
        if instance is None:
            return True
        if phase is Phase.ARRIVING and self.second is None:  # the new host knows what became of its copy
            return True
        if may_have_left and await self._is_on_third_host(queries):
            return True
        expected_allocation_id = data.target_allocation_id if has_moved else data.source_allocation_id
        if instance.entry.allocation_id != expected_allocation_id:
            return True
        must_stay_stopped = not data.live and not has_moved and phase is not Phase.PREPARING
        return must_stay_stopped and self._was_changed(instance.entry)

    async def _target_reports_instance(self, transaction: Transaction) -> bool:
        """Return whether the target host already reports the instance itself on the new allocation."""
        host = await instances.host(transaction, self.workflow.node_ids[1], condition="")
        statuses = () if host is None or host.statement is None else host.statement.instances
        ids = (self.workflow.instance_id, self.data.target_allocation_id)
        return any((status.instance_id, status.allocation_id) == ids for status in statuses)

    async def _is_on_third_host(self, queries: Queries) -> bool:
        """Return whether a host other than the source and the target reports a newer spec of the instance.

        If the database has forgotten a later migration too, neither of these two hosts may know where the instance
        runs.
        """
        spec = self._instance.entry
        return any(
            status.instance_id == spec.instance_id and status.changed_at_ms > spec.changed_at_ms
            for report in await instances.refused_reports(queries, naming=spec.instance_id)
            if report.node_id not in self.workflow.node_ids
            for status in report.instances
        )

    def _was_changed(self, spec: messages.InstanceSpec) -> bool:
        """Return whether the stopped spec has changed. No request changes it during a migration, except a deletion."""
        # With shared disks, only a start counts. The timestamp also changes when a disk's key is added to the spec, and
        # there is no copy of the disks that could be stale.
        if self.data.shares_disks:
            return spec.state == _RUNNING
        return spec.state != messages.INSTANCE_STATE_DELETED and spec.changed_at_ms != self.data.changed_at_ms

    async def stop(self, transaction: Transaction) -> None:
        """Carry out `move.Proceed`: stop the guest, now that the target host has its keys."""
        instance = self._instance
        runs = instance.entry.state == _RUNNING and instance.state is not State.OFF
        spec = handover.later(instance.entry, now_ms=self.now_ms, state=_STOPPED)
        await write(self.context, transaction, self.workflow, spec, node_id=instance.node_id, before=instance)
        await self.enter(transaction, Phase.STOPPING, runs=runs, changed_at_ms=spec.changed_at_ms)

    async def copy(self, transaction: Transaction, *, may_deliver: bool) -> bool:
        """Carry out `move.CopyDisks`: upload the disks, and with `may_deliver` have the target host download them.

        Return whether another step can follow at once.
        """
        instance = self._instance
        if self.workflow.step != Phase.COPYING:
            # The target's report replaces the source's, so the migration itself must report a power cut.
            remark = instance.message if instance.reason == POWER_CUT else ""
            await self.enter(transaction, Phase.COPYING, replace(self.data, remark=remark))
        self.workflow, outcome = await copies.advance(
            self.context, transaction, self.workflow, node_id=instance.node_id, entry=instance.entry, stopped=True
        )
        if isinstance(outcome, Failed):
            await self.turn_back(transaction, outcome.reason, outcome.message)
            return True
        if isinstance(outcome, Copied) and may_deliver:
            spec = await self._copy_for_target(transaction, instance)
            # The target creates its disks from the uploads. They replace the spec's image, but not its firmware.
            image_name = f"move-{self.workflow.workflow_id}"
            firmware = spec.image.firmware
            handover.make_from(spec, {disk.volume_id: disk.image(name=image_name) for disk in outcome.copies})
            spec.image.firmware = firmware
            target = self.workflow.node_ids[1]
            if self.data.keeps_snapshots:
                if not await room.claims(transaction, target, capabilities.INSTANCE_SNAPSHOT_MOVE):
                    problem = f"the bcd of {target} no longer takes snapshots from other hosts"
                    await self.turn_back(transaction, "unsupported", f"{problem}: upgrade it, and try again")
                    return True
                snapshots.copy_to_target_spec(instance.entry, to=spec)
            await chains.admit(transaction, spec.image, node_id=target)  # lets the target host read the copy
            await write(self.context, transaction, self.workflow, spec, node_id=target, before=None)
            await self.enter(transaction, Phase.ARRIVING, replace(self.data, second_id=spec.instance_id))
        return False

    async def switch(self, transaction: Transaction, *, is_repeated: bool = False) -> None:
        """Carry out `move.Switch`: put the instance on the target host. `is_repeated`: that host has it already."""
        if is_repeated or self.workflow.step == Phase.RETURNING:
            self.workflow = replace(self.workflow, cancelled_by="", reason="", message="")  # a cancel came too late
            await copies.stop(self.context, transaction, self.workflow)
        target_spec = await self.reserved(transaction) if self.second is None else self.second.entry
        old_ports = [[port.protocol, port.guest_port, port.port] for port in self._instance.entry.ports]
        second_id = await self.exchange(
            transaction,
            target_spec,
            node_id=self.workflow.node_ids[1],
            state=self._final_state,
            suffix="old",
            is_backdated=is_repeated,
        )
        data = replace(self.data, second_id=second_id, was_switched=True, old_ports=old_ports)
        await self.enter(transaction, Phase.STARTING, data)

    async def turn_back(self, transaction: Transaction, reason: str, message: str) -> None:
        """Carry out `move.TurnBack`: begin the rollback, with the instance stopped on the source host."""
        instance = self._instance
        data = replace(self.data, turned_at_ms=self.now_ms, reason=reason, message=message)
        await copies.stop(self.context, transaction, self.workflow)
        if self.workflow.step == Phase.STARTING and self.second is not None:  # undo the switch
            source = self.workflow.node_ids[0]
            source_spec = messages.InstanceSpec.FromString(self.second.entry.SerializeToString())
            for protocol, guest_port, port in data.old_ports:
                source_spec.ports.add(protocol=protocol, guest_port=guest_port, port=port)
            if data.shares_disks:  # the new host may have written the disks' initial contents since
                pool_moves.set_disks_in_spec(source_spec, instance.entry, data)
            second_id = await self.exchange(transaction, source_spec, node_id=source, state=_STOPPED, suffix="new")
            data = replace(data, second_id=second_id, may_have_run=data.runs)
        else:
            await self._request_state(transaction, instance, _STOPPED)
        returned = await instances.get(transaction, instance.instance_id)
        assert returned is not None
        await self.enter(transaction, Phase.RETURNING, replace(data, changed_at_ms=returned.entry.changed_at_ms))

    async def ask_if_off(self, transaction: Transaction) -> None:
        """Carry out `move.AlertGuestMayRunOnTarget`: ask an operator, once, whether the target host is off."""
        if self.workflow.reason:
            return
        old, new = self.workflow.node_ids
        command = f"better-compute instances move {self._instance.entry.name} --cancel --host-is-off"
        if self.data.shares_disks:
            command = f"better-compute capacity lost {new}"
        message = f"the VM stays off on {old}, because {new} may still run it: if that machine is off, run `{command}`"
        await workflows.call_person(self.context, transaction, self.workflow, UNDECIDED, message)

    async def await_host(self, transaction: Transaction, node_id: str) -> None:
        """Carry out `move.AwaitHost`. Its event is sent once, and its message follows the hosts' reports."""
        message = unreported.refusal(self._instance.entry.name, node_id=node_id).message
        if self.workflow.reason != move.HOST_UNREPORTED:
            await workflows.call_person(self.context, transaction, self.workflow, move.HOST_UNREPORTED, message)
        elif self.workflow.message != message:
            await instance_workflows.update(transaction, replace(self.workflow, message=message))

    async def resume(self, transaction: Transaction, *, keep: bool) -> None:
        """Carry out `move.Resume`: end a rollback. With `keep`, the target's disks stay as an instance of their own."""
        instance, second, data = self._instance, self.second, self.data
        message = "; ".join(filter(None, (data.message, data.remark)))
        node_id = instance.node_id
        spec = handover.later(instance.entry, now_ms=self.now_ms, state=self._final_state)
        is_fenced = await pool_moves.is_fenced(transaction, pool=data.target_pool, node_id=self.workflow.node_ids[1])
        if (data.host_is_off or is_fenced) and data.was_switched:
            # The target host has not confirmed a stop, so it may still announce the instance's IP addresses.
            await contests.flag_new_contested_addresses(transaction, spec, node_id=node_id)
            contested = contests.list_contested_addresses(spec)
            for warning in await contests.warnings(transaction, contested, node_id=node_id):
                message += f"; {warning}"
        if (spec.state, spec.contested_prefixes) != (instance.entry.state, instance.entry.contested_prefixes):
            await write(self.context, transaction, self.workflow, spec, node_id=node_id, before=instance)
        keep = keep and not data.target_pool  # pooled disks stay in the pool's trash instead
        if keep and second is not None and second.state not in (State.DELETING, State.DELETED):
            name = await relocation.free_name(transaction, instance.entry, "new")
            second.entry.suspended = instance.entry.suspended
            if instance.entry.firewalls:
                firewalls.set_firewalls(second.entry, instance.entry.firewalls)
            await instances.remove(transaction, [second.instance_id])
            await relocation.set_aside(
                self.context,
                transaction,
                second,
                name=name,
                takes_addresses=False,
                now_ms=self.now_ms,
                created_by=self.workflow.asked_by,
            )
            message += f"; what is on {second.node_id} is kept as instance {name}: delete it when you do not need it"
        else:
            await self.discard_second(transaction)
        await self._end(transaction, data.reason or "", message)

    async def abandon(self, transaction: Transaction, reason: str, message: str, *, keep: bool) -> None:
        """Carry out `move.Abandon`: end the migration where it is. With `keep`, the second instance is not deleted."""
        data = self.data
        is_pooled = bool(data.target_pool) if self.second is None else pool_disks.is_pooled(self.second.entry)
        # An overtaken migration leaves a pooled second instance alone, because the hosts may report that it has the
        # guest. If they do not, `live_moves.end_forgotten` deletes it.
        if is_pooled and reason == move.OVERTAKEN:
            if self.second is None:
                await self._free_capacity(transaction)
            else:
                await room.mark(transaction, [self.second.node_id])  # queues the host for the controller
        elif keep and not is_pooled:
            await self.keep_second(transaction)
        else:
            await self.discard_second(transaction)
        await self._end(transaction, reason, message)

    async def keep_second(self, transaction: Transaction) -> None:
        """Make the other allocation an instance of its own, if there is one."""
        if self.second is None or self.second.state in (State.DELETING, State.DELETED):
            await self.discard_second(transaction)
            return
        # Its spec stays unchanged, because a newer one would override its host's more recent state.
        await instances.reveal(transaction, self.second.instance_id)
        await room.mark(transaction, [self.second.node_id])

    async def discard_second(self, transaction: Transaction) -> None:
        """Delete the other allocation, or free it if its host has never heard of it."""
        if self.second is not None:
            if self.second.entry.state != messages.INSTANCE_STATE_DELETED:
                await self._request_state(transaction, self.second, messages.INSTANCE_STATE_DELETED)
                await pool_moves.delete_own_disks(transaction, self.second.entry, self.data)
        elif self.data.target_pool and self.instance and not (self.data.second_id or self.data.was_switched):
            # Send the new host a deleted spec: only its confirmation revokes the allocation's keys, and a restored
            # database cannot know whether the host ever got them.
            spec = await self._copy_for_target(transaction, self.instance)
            spec.state = messages.INSTANCE_STATE_DELETED
            await write(self.context, transaction, self.workflow, spec, node_id=self.workflow.node_ids[1], before=None)
            await pool_moves.delete_own_disks(transaction, spec, self.data)
        else:
            await self._free_capacity(transaction)

    async def _free_capacity(self, transaction: Transaction) -> None:
        allocation_id = self.data.target_allocation_id
        if not await instances.has_allocation(transaction, allocation_id):
            await room.set_state(transaction, allocation_id, "ended")
            await booked.take_back_capacity(transaction, self.workflow.node_ids[1])

    async def enter(self, transaction: Transaction, phase: Phase, data: MoveData | None = None, **noted: Any) -> None:
        """Store the step, and the data if that has changed. `noted` overrides single fields of the data."""
        changed = replace(self.workflow, step=phase).with_data(replace(data or self.data, **noted))
        self.workflow = await instance_workflows.update(transaction, changed)

    @property
    def _instance(self) -> Instance:
        assert self.instance is not None, "without it, the move is overtaken"
        return self.instance

    @property
    def _final_state(self) -> messages.InstanceState.ValueType:
        return _RUNNING if self.data.runs and not self.workflow.stays_stopped else _STOPPED

    async def _host_facts(self, transaction: Transaction, row: Instance | None, *, is_target: bool) -> Side:
        """Return the facts about the source or the target host. `row` is the instance that has its allocation."""
        data = self.data
        source_id, target_id = self.workflow.node_ids
        node_id, pool = (target_id, data.target_pool) if is_target else (source_id, data.source_pool)
        host = next(iter(await capacity.hosts(transaction, node_ids=[node_id])), None)
        away_since_ms = None if host is None else host.away_since_ms
        is_fenced = await pool_moves.is_fenced(transaction, pool=pool, node_id=node_id)
        is_lost = host is None or is_fenced or await capacity.is_lost(transaction, node_id=node_id)
        if is_lost:  # declaring the new host lost does not tell whether it has run the guest
            is_outdated = is_target and await instance_workflows.predates_restore(transaction, self.workflow)
        else:
            is_outdated = await _is_outdated(transaction, node_id, row)
        is_reserved = is_target and self.workflow.step in move.BEFORE_SWITCH
        is_oversold = is_reserved and host is not None and (bool(host.shortage()) or await self._is_resold(transaction))
        side = Side(
            node_id=node_id,
            state=None,
            is_present=host is not None and away_since_ms is None and host.is_reported and bool(host.room.runtimes),
            is_fenced=is_fenced,
            is_oversold=is_oversold,
            is_lost=is_lost,
            is_outdated=is_outdated,
            away_ms=0 if away_since_ms is None else self.now_ms - away_since_ms,
        )
        if row is None:
            return side
        # For a stopped copy with pooled disks, a host only writes the disks' contents (`filled`). It reports `made`
        # only after the switch, so filled disks count as made.
        is_filled = bool(row.entry.pool.disks) and all(disk.filled for disk in row.entry.pool.disks)
        if is_target and data.was_switched:
            side = replace(side, has_run=await _has_run(transaction, row))
        return replace(side, state=row.state, made=row.entry.made or is_filled, reason=row.reason, message=row.message)

    async def _is_resold(self, transaction: Transaction) -> bool:
        """Return whether another instance has one of the reserved GPUs or dedicated CPUs.

        The host's capacity totals would not show that.
        """
        data = self.data
        allocation = await capacity.allocation(transaction, allocation_id=data.target_allocation_id)
        gpus, cpus = set(data.device_ids or ()), set(allocation.share.cpus if allocation else ())
        others = await instances.of_host(transaction, self.workflow.node_ids[1], statuses=()) if gpus or cpus else ()
        return any(
            gpus.intersection(other.entry.device_ids) or cpus.intersection(share_of(other.entry).cpus)
            for other in others
            if other.entry.allocation_id != data.target_allocation_id
        )

    async def reserved(self, transaction: Transaction) -> messages.InstanceSpec:
        """Return a partial spec with the reserved allocation, its placement, its devices and its pooled disks."""
        data = self.data
        allocation = await capacity.allocation(transaction, allocation_id=data.target_allocation_id)
        assert allocation is not None, "only an allocation that has ended is removed"
        target_spec = messages.InstanceSpec(
            allocation_id=data.target_allocation_id, placement=allocation.share.placement, device_ids=data.device_ids
        )
        if data.live or data.keeps_snapshots:
            snapshots.copy_to_target_spec(self._instance.entry, to=target_spec)
        pool_moves.set_disks_in_spec(target_spec, self._instance.entry, data)
        return target_spec

    async def exchange(
        self,
        transaction: Transaction,
        there: messages.InstanceSpec,
        *,
        node_id: str,
        state: messages.InstanceState.ValueType,
        suffix: str,
        is_backdated: bool = False,
    ) -> str:
        """Give the instance the other allocation, and its present one to a new second row. Return that row's id.

        `there` is the spec of the other allocation. If it has public ports, the instance requests those instead of its
        own. With `is_backdated`, the new spec gets the earliest possible timestamp, so that the host's own version
        wins.
        """
        instance = self._instance
        at_ms = max(0 if is_backdated else self.now_ms, there.changed_at_ms + 1)
        spec = handover.later(instance.entry, now_ms=at_ms, state=state)
        spec = handover.housed(spec, like=there)
        spec.made |= self.data.shares_disks and instance.entry.made
        # A migration that an earlier release has begun lacks the UUID.
        machine_uuid = self.data.machine_uuid or hardware.first_uuid(self.data.source_allocation_id)
        if there.ports:
            spec.ClearField("ports")
            spec.ports.extend(there.ports)
        await relocation.adapt_spec_to_new_host(transaction, spec, machine_uuid, node_id=node_id)
        await image_urls.refresh_urls(transaction, spec, None)
        left_behind = self._as_stopped_copy(instance.entry, suffix)
        if self.second is not None:
            await instances.remove(transaction, [self.second.instance_id])
        await write(self.context, transaction, self.workflow, spec, node_id=node_id, before=instance)
        await write(self.context, transaction, self.workflow, left_behind, node_id=instance.node_id, before=instance)
        return left_behind.instance_id

    async def _copy_for_target(self, transaction: Transaction, instance: Instance) -> messages.InstanceSpec:
        """Return the spec of a stopped copy, `NAME-new`, on the allocation that is reserved on the target host."""
        return self._as_stopped_copy(handover.housed(instance.entry, like=await self.reserved(transaction)), "new")

    def _as_stopped_copy(self, spec: messages.InstanceSpec, suffix: str) -> messages.InstanceSpec:
        """Return the spec of a stopped copy, `NAME-SUFFIX`, that holds this spec's allocation under a new id."""
        name, instance_id = handover.suffixed(spec.name, suffix), self.context.world.ids.uuid7()
        return handover.aside(spec, instance_id=instance_id, name=name, now_ms=self.now_ms)

    async def _request_state(
        self, transaction: Transaction, row: Instance, state: messages.InstanceState.ValueType
    ) -> None:
        spec = handover.later(row.entry, now_ms=self.now_ms, state=state)
        await write(self.context, transaction, self.workflow, spec, node_id=row.node_id, before=row)

    async def _end(self, transaction: Transaction, reason: str, message: str) -> None:
        state = WorkflowState.CANCELLED if reason in (move.CANCELLED, CALLER_REVOKED, PAUSED) else WorkflowState.FAILED
        await workflows.end(self.context, transaction, self.workflow, state, reason=reason, message=message)


async def _has_run(queries: Queries, row: Instance) -> bool | None:
    """Return whether the guest has ever run on this row's host, even if it is off now. See `Side.has_run`."""
    host = await instances.host(queries, row.node_id, condition="")
    statuses = () if host is None or host.statement is None else host.statement.instances
    status = next(
        (reported for reported in statuses if reported.allocation_id == row.entry.allocation_id),
        messages.InstanceStatus(),
    )
    if status.HasField("may_have_run"):
        return status.may_have_run
    # An older bcd only shows traces of a run, and a power cut may have taken those.
    traces = (status.usage.running_ms, status.usage.cpu_ms, status.machine_type, row.ran_in_boot)
    return True if any(traces) or status.reason == "crashed" else None


async def _is_outdated(queries: Queries, node_id: str, row: Instance | None) -> bool:
    """Return whether the database was restored, and has not learnt from the host what became of this allocation.

    The host's report counts even if its statuses of other instances were refused.
    """
    host = await instances.host(queries, node_id, condition="")
    # `unreported_after_ms` is the time of the host's last report before a restore, until a later one is fully stored.
    if host is None or host.unreported_after_ms is None:
        return False
    has_reported_since_restore = host.reported_at_ms > host.unreported_after_ms
    if host.statement is None or not host.statement.room.runtimes or not has_reported_since_restore:
        return True
    # The host has reported, but the row is still behind if the host has a newer spec of this allocation.
    return row is not None and any(
        status.allocation_id == row.entry.allocation_id and status.changed_at_ms > row.entry.changed_at_ms
        for status in host.statement.instances
    )


async def write(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    entry: messages.InstanceSpec,
    *,
    node_id: str,
    before: Instance | None,
) -> None:
    """Store a spec of the instance or of its second row."""
    caller = editing.make_system_caller(context, workflow.asked_by, overrules=guards.RELOCATION)
    part_of = None if entry.instance_id == workflow.instance_id else workflow.instance_id
    await editing.write(caller, transaction, entry, before=before, node_id=node_id, part_of=part_of)
