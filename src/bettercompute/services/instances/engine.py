"""The workflow engine: it runs each step of a workflow under its locks, and handles pauses and cancellations.

A *workflow* is a long operation in stored steps, such as a backup or a migration. Its *subject* is what it acts on.

A step commits its state together with its effects, so a controller may stop between any two steps. A subject, such as
`instance/ID`, has one running workflow at most. See docs/internals/extending.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from bettercompute.delivery.interruptions import PAUSED, RESTORED, Verdict, Wait
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.context import ServiceContext
from bettercompute.store import capacity, instance_workflows, lost_tail
from bettercompute.store.database import Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.interruptions import may_continue

__all__: list[str] = []

TakeStep: TypeAlias = Callable[[ServiceContext, Transaction, Workflow], Awaitable[bool]]
"""One step of a running workflow, under its locks. It returns whether another can follow at once."""
LockSubject: TypeAlias = Callable[[Transaction, Workflow], Awaitable[object]]
"""Locks a subject that the locks of the workflow's hosts do not cover."""

_STUCK: Final = "controller-failed"


async def take_step(
    context: ServiceContext,
    transaction: Transaction,
    *,
    workflow_id: str,
    types: Mapping[str, TakeStep],
    lock_subject: LockSubject | None = None,
) -> bool:
    """Take one step of a workflow, unless it has ended. Return whether another can follow at once."""
    workflow = await lock(transaction, workflow_id, lock_subject)
    if workflow is None:
        return False
    if workflow.reason == _STUCK:  # clear the last failure; the transaction undoes this if the step fails again
        workflow = await instance_workflows.update(transaction, replace(workflow, reason="", message=""))
    return await types[workflow.type](context, transaction, workflow)


async def check_may_proceed(
    transaction: Transaction,
    workflow: Workflow,
    *,
    node_ids: Sequence[str] = (),
    kinds: Sequence[str] = (),
    is_irreversible: bool = False,
) -> tuple[Workflow, Verdict]:
    """Return the workflow, and the verdict on whether it continues, waits or is cancelled.

    `node_ids` and `kinds` are the hosts and the kinds of commands that it still needs. If it must wait, the reason is
    stored in the returned workflow. With `is_irreversible`, it also waits while `may_have_been_undone`.
    """
    verdict = None
    if not workflow.cancelled_by:  # a cancelled workflow may always clean up, and the verdict None means "continue"
        verdict = await may_continue(
            transaction,
            # `kept`: the workflow continues even though its requester was revoked.
            actor=None if workflow.kept else workflow.asked_by,
            kinds=kinds,
            # It was running in a database backup that has been restored, and nobody has resumed it since.
            restored=workflow.restored or (is_irreversible and await may_have_been_undone(transaction, workflow)),
            node_ids=node_ids,
            begun_at_ms=workflow.started_at_ms or 0,
            # Continue when the requester's token expires: a workflow may take hours, and a token may last minutes.
            outlives_expiry=True,
        )
    updated = workflow
    if isinstance(verdict, Wait):
        updated = replace(workflow, reason=verdict.reason, message=verdict.message)
    elif workflow.reason in (PAUSED, RESTORED):
        updated = replace(workflow, reason="", message="")
    if updated == workflow:
        return workflow, verdict
    return await instance_workflows.update(transaction, updated), verdict


async def may_have_been_undone(transaction: Transaction, workflow: Workflow) -> bool:
    """Return whether a database failover may have lost a request that took the workflow back."""
    return await lost_tail.may_have_lost_undoing(transaction, begun_at_ms=workflow.started_at_ms or 0)


async def note_failure(transaction: Transaction, *, workflow_id: str, error: str) -> None:
    """Show operators why the steps of a workflow keep failing. The next success clears it."""
    workflow = await lock(transaction, workflow_id)
    if workflow is not None and workflow.reason in ("", _STUCK):
        await instance_workflows.update(transaction, replace(workflow, reason=_STUCK, message=error))


async def lock(transaction: Transaction, workflow_id: str, lock_subject: LockSubject | None = None) -> Workflow | None:
    """Lock a workflow's subject, its hosts and its row, in that order. Return it if it is running."""
    # The workflow's hosts can change until they are locked, so read it again until the locks cover all of them.
    locked: set[str] | None = None
    while (workflow := await instance_workflows.get(transaction, workflow_id)) is not None:
        if workflow.state is not WorkflowState.RUNNING:
            break
        if locked is not None and locked.issuperset(workflow.node_ids):
            return workflow
        if lock_subject is not None:
            await lock_subject(transaction, workflow)
        locked = {*(locked or ()), *workflow.node_ids}
        await capacity.lock(transaction, node_ids=sorted(locked))
        # The hosts' locks are not enough, because a host that was removed has no row to lock.
        await instance_workflows.lock(transaction, workflow_id)
    return None
