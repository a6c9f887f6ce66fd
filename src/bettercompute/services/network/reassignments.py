"""The workflow that passes a resource, such as a floating address, from the instances that have it to another.

It takes the resource out of the holders' specs, waits until their hosts have confirmed that, and only then adds it to
the target's spec. An empty `target_id` means that no instance gets it. With `removing`, the resource is deleted once
no host has it.

A workflow's *subject* is what it works on, written `KIND/ID`, and a subject runs one workflow at a time. Here the
subject is the resource and not an instance, so these instances can be backed up meanwhile. A *use* is the period in
which an instance has the resource on one host.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Protocol

from bettercompute.errors import Refused, StaleRead
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import engine
from bettercompute.services.migration import moves
from bettercompute.store import capacity, instance_workflows, instances
from bettercompute.store.address_uses import Use
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.workflows.data import ReassignmentData

__all__: list[str] = []

_DROPPING: Final = "dropping"
_WAITING: Final = "waiting"


class Resource(Protocol):
    """Something that one instance has at a time. The caller has locked it."""

    def is_in(self, instance: Instance) -> bool:
        """Return whether an instance's spec has it."""

    async def uses(self, queries: Queries) -> Sequence[Use]:
        """Return the uses whose end no host has confirmed yet."""

    async def edit(self, transaction: Transaction, instance: Instance, *, keeps: bool) -> None:
        """Add it to an instance's spec if `keeps`, or else take it out. May refuse."""


async def begin(
    context: ServiceContext, transaction: Transaction, subject: str, data: ReassignmentData, *, asked_by: str
) -> Workflow:
    """Store a request in place of any earlier one. Its type is the kind of its subject."""
    await instance_workflows.supersede(transaction, subject)
    workflow = Workflow(
        workflow_id=context.world.ids.uuid7(),
        type=subject.partition("/")[0],
        subject=subject,
        asked_by=asked_by,
        step=_DROPPING,
        data=data.stored(),
    )
    stored = await instance_workflows.begin(transaction, workflow)
    assert stored is not None, "the resource is locked"
    return stored


async def resume(transaction: Transaction, workflow: Workflow, resource: Resource) -> Workflow:
    """Like `advance`, but drop the target if the caller's token was revoked, or the target cannot take the resource."""
    data = ReassignmentData.of(workflow.data)
    objection = None
    if data.target_id:
        _, objection = await engine.check_may_proceed(transaction, workflow)
    if objection is not None:
        reason, message = objection.reason, objection.message
    else:
        # Set a savepoint, so that a refused attempt can be rolled back.
        await capacity.begin_attempt(transaction)
        try:
            return await advance(transaction, workflow, resource)
        except StaleRead:
            raise  # the target can still take the resource, in a new transaction
        except Refused as refused:
            await capacity.end_attempt(transaction, keep=False)
            reason, message = refused.code, refused.message
    # The former holders must still give the resource up. The reason then makes the workflow end as failed.
    without_target = replace(workflow, reason=reason, message=message).with_data(replace(data, target_id=""))
    return await advance(transaction, without_target, resource)


async def advance(transaction: Transaction, workflow: Workflow, resource: Resource) -> Workflow:
    """Carry out as much of a request as is possible now, and return its workflow as it is stored."""
    data = ReassignmentData.of(workflow.data)
    blocked_step = ""  # if it stays empty, the workflow is finished
    awaited_use_id: int | None = None
    # Only the owner's instances are edited. A former owner's use can only be awaited.
    holder_ids = {use.instance_id for use in await resource.uses(transaction) if use.owner == data.owner}
    involved = await instances.get_many(transaction, sorted({*holder_ids, data.target_id}))
    await capacity.lock(transaction, node_ids=sorted({instance.node_id for instance in involved}))
    target = next((instance for instance in involved if instance.instance_id == data.target_id), None)

    # Take the resource from the instances that have it.
    for holder in involved:
        if holder is not target and resource.is_in(holder):
            if await find_running_migration(transaction, holder) is None:
                await resource.edit(transaction, holder, keeps=False)
            else:
                # Try again later: the migration would mistake a change of the spec for a database restore.
                blocked_step = _DROPPING

    # Wait until their hosts have confirmed that, and until the target is not migrating. Then give it to the target.
    target_needs_it = target is not None and not resource.is_in(target)
    if target_needs_it or data.removing:
        blocker = next((use for use in await resource.uses(transaction) if _is_blocking(use, data)), None)
        if blocker is None and target is not None and await find_running_migration(transaction, target) is None:
            await resource.edit(transaction, target, keeps=True)
        elif not blocked_step and (blocker is not None or target_needs_it):
            blocked_step = _WAITING
            awaited_use_id = None if blocker is None else blocker.use_id

    if blocked_step:
        workflow = replace(workflow, step=blocked_step)
    else:
        workflow = replace(workflow, state=WorkflowState.FAILED if workflow.reason else WorkflowState.SUCCEEDED)
    return await instance_workflows.update(
        transaction, workflow.with_data(replace(data, awaited_use_id=awaited_use_id))
    )


async def find_running_migration(queries: Queries, instance: Instance) -> Workflow | None:
    """Return the running migration of an instance."""
    workflow = await instance_workflows.running(queries, instance.instance_id)
    return workflow if workflow is not None and workflow.type == moves.TYPE else None


def _is_blocking(use: Use, data: ReassignmentData) -> bool:
    """Return whether the request must wait for this use to end.

    A forced request does not wait for the owner's own instances. A removal does not wait for other owners' instances.
    """
    if use.instance_id == data.target_id:
        return False
    if use.owner == data.owner:
        return not data.forced
    return not data.removing
