"""The steps of a backup plan for one instance: begin its backup, then apply retention and verification.

A plan belongs to no token, so no revocation ends it. See docs/vms/backups.md.

A member is the row that ties an instance to its plan. Its `due_at_ms` is when the next backup is due, and `try_at_ms`
is when the controller next looks at it. `instance.entry` is the instance's spec.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from functools import partial
from typing import Final

from bettercompute import telemetry
from bettercompute.delivery.pauses import ALL_KINDS
from bettercompute.errors import Refused
from bettercompute.protocol.kinds import SNAPSHOT_KIND
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.backups import backups, chains, last_verified, plans, restorable, verification
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import workflows
from bettercompute.store import (
    backup_plans,
    controller_runs,
    customers,
    images,
    instance_workflows,
    instances,
    lost_tail,
    outbox,
)
from bettercompute.store import backups as streamed
from bettercompute.store.database import Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.interruptions import may_continue
from bettercompute.vms.states import State
from bettercompute.workflows import backup_plans as rules
from bettercompute.workflows.backup_plans import Made, Plan
from bettercompute.workflows.data import BackupData

__all__ = ["announce_overdue", "begin", "finish"]

# A refusal costs nothing, while a backup that fails may have read and sent much.
_AFTER_REFUSAL_MS: Final = 300_000
_AFTER_FAILURE_MS: Final = 3_600_000
# So that a verification which is due at about this time of day does not slip by a day each time.
_VERIFY_SLACK_MS: Final = 12 * 3_600_000
_GONE: Final = (State.DELETING, State.DELETED)


async def begin(context: ServiceContext, instance_id: str) -> None:
    """Begin the backup of an instance whose time has come, or note why that is refused."""

    async def postpone(transaction: Transaction, problem: str) -> None:
        if (member := await backup_plans.lock_member(transaction, instance_id)) is not None:
            try_at_ms = await controller_runs.now_ms(transaction) + _AFTER_REFUSAL_MS
            await backup_plans.set_member(transaction, replace(member, problem=problem), try_at_ms=try_at_ms)

    try:
        await context.database.retrying(partial(_begin, context, instance_id=instance_id))
    except Refused as refused:
        await context.database.retrying(partial(postpone, problem=refused.message))


async def finish(context: ServiceContext, transaction: Transaction, *, instance_id: str) -> None:
    """Handle the end of an instance's scheduled backup. Only a restorable one causes older ones to be removed."""
    member = await backup_plans.lock_member(transaction, instance_id)
    if member is None or member.workflow_id is None:
        return
    plan = await plans.find(transaction, member.plan)
    now_ms = await controller_runs.now_ms(transaction)
    workflow = await instance_workflows.get(transaction, member.workflow_id)
    if workflow is not None and workflow.state is WorkflowState.RUNNING:
        # After a database restore, cancel the backup without asking an operator, because the plan makes another.
        if workflow.restored and (instance := await instances.get(transaction, instance_id)) is not None:
            await workflows.cancel(context, transaction, instance, workflow_type=backups.TYPE, asked_by=_actor(plan))
        return
    member = replace(member, workflow_id=None)
    if workflow is None or workflow.state is not WorkflowState.SUCCEEDED:
        problem = "" if workflow is None else workflow.message
        # The next try follows at once if the backup was lost in a database restore, and did not fail by itself.
        pause_ms = 0 if workflow is None or workflow.restored else _AFTER_FAILURE_MS
        await backup_plans.set_member(transaction, replace(member, problem=problem), try_at_ms=now_ms + pause_ms)
        return
    due_at_ms = rules.next_due_ms(plan, instance_id, after_ms=max(workflow.started_at_ms or 0, member.due_at_ms))
    done = replace(member, due_at_ms=due_at_ms, overdue=False, problem="")
    await backup_plans.set_member(transaction, done, try_at_ms=due_at_ms)
    await _prune_and_verify(context, transaction, plan, workflow, now_ms=now_ms, verified_at_ms=member.verified_at_ms)


async def announce_overdue(context: ServiceContext, transaction: Transaction, *, page_size: int) -> int:
    """Publish `backup.overdue` once for each instance that has become overdue. Return how many there were."""
    late = await backup_plans.mark_overdue(transaction, after_ms=rules.OVERDUE_MS, page_size=page_size)
    if not late:
        return 0
    found = {row.instance_id: row for row in await instances.get_many(transaction, [row.instance_id for row in late])}
    events = [
        outbox.NewEvent(
            id=context.world.ids.uuid7(),
            type=telemetry.EVENT_BACKUP_OVERDUE,
            node_id=instance.node_id,
            payload={
                "instanceId": member.instance_id,
                "name": instance.entry.name,
                "owner": instance.entry.owner,
                "reason": "overdue",
                "plan": member.plan,
                "message": member.problem,
            },
        )
        for member in late
        if (instance := found.get(member.instance_id)) is not None and instance.state not in _GONE
    ]
    await outbox.publish(transaction, events)
    return len(late)


async def _begin(context: ServiceContext, transaction: Transaction, *, instance_id: str) -> None:
    member = await backup_plans.lock_member(transaction, instance_id)
    now_ms = await controller_runs.now_ms(transaction)
    if member is None or member.workflow_id is not None or member.due_at_ms > now_ms:
        return
    instance = await instances.get(transaction, instance_id)
    plan = await plans.find(transaction, member.plan)
    if instance is None or instance.state in _GONE:
        await backup_plans.leave(transaction, instance_id)
        return
    # Without disks there is nothing to lose yet. `made` means that the host has created the root disk.
    has_disks = instance.entry.made and instance.state is not State.IMPORTING
    if not has_disks or await _is_suspended(transaction, instance):  # skip this backup
        due_at_ms = rules.next_due_ms(plan, instance_id, after_ms=now_ms)
        await backup_plans.set_member(
            transaction, replace(member, due_at_ms=due_at_ms, overdue=False), try_at_ms=due_at_ms
        )
        return
    # No person requested this particular backup, so a dispatch pause of all command kinds blocks it too.
    # `may_continue` returns the reason why the work may not go on, if there is one.
    if blocker := await may_continue(transaction, actor=None, kinds=(ALL_KINDS, SNAPSHOT_KIND), restored=False):
        raise conflict(Code.WRONG_STATE, blocker.message)
    await chains.check_streams(transaction, instance.node_id)
    workflow = await backups.begin(context, transaction, instance, asked_by=_actor(plan), store=plan.store, plan=plan)
    await backup_plans.set_member(transaction, replace(member, workflow_id=workflow.workflow_id), try_at_ms=now_ms)


async def _prune_and_verify(
    context: ServiceContext,
    transaction: Transaction,
    plan: Plan,
    workflow: Workflow,
    *,
    now_ms: int,
    verified_at_ms: int,
) -> None:
    """If the new backup is restorable, remove those that the plan no longer keeps, and verify it if that is due."""
    new_name = BackupData.of(workflow.data).image
    listed = await images.backups(transaction, workflow.instance_id)
    known = await streamed.of_images(transaction, [image.name for image in listed])
    plan_backups = {name: backup for name, backup in known.items() if backup.order.plan == plan.name}
    verdicts = await restorable.assess_chains(transaction, plan_backups)
    if (newest := verdicts.get(new_name)) is None or not newest.is_restorable:
        return
    candidates = [
        Made(name=name, asked_at_ms=backup.order.asked_at_ms, is_damaged=not verdicts[name].is_restorable)
        for name, backup in plan_backups.items()
    ]
    instance = await instances.get(transaction, workflow.instance_id)
    keeps_all = instance is None or await _is_suspended(transaction, instance)
    surplus = [] if keeps_all else rules.surplus(plan, candidates)
    if surplus and await lost_tail.is_unconfirmed(transaction):
        # The database may have lost its last changes, which could have turned one of these backups into a template or
        # raised the plan's retention.
        surplus = []
    # The last verified backup stays until a newer one is verified.
    name_to_verify = new_name if plan.verify_every_ms else None
    spared = await last_verified.select_backups_to_keep(
        transaction, workflow.instance_id, surplus, verify=name_to_verify
    )
    surplus = [name for name in surplus if name not in spared]
    await backups.remove_surplus(context, transaction, surplus, asked_by=_actor(plan), why="the plan does not keep it")
    if plan.verify_every_ms and now_ms - verified_at_ms >= plan.verify_every_ms - _VERIFY_SLACK_MS:
        with contextlib.suppress(Refused):  # the backup or its instance has just been removed
            await verification.begin(context, transaction, new_name, asked_by=_actor(plan), plan=plan)


async def _is_suspended(transaction: Transaction, instance: instances.Instance) -> bool:
    """Return whether the instance or its customer is suspended.

    New backups of a suspended instance would make retention delete the earlier ones. The customer is checked too,
    because an account's suspension reaches the specs with a delay.
    """
    return instance.entry.suspended or await customers.is_suspended(transaction, instance.entry.owner)


def _actor(plan: Plan) -> str:
    return rules.ACTOR_PREFIX + plan.name
