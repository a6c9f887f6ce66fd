"""The controller that advances each running backup, migration, paid change and drain by one step.

See docs/vms/backups.md and docs/vms/moves.md.

A *workflow* is a long operation whose state is stored in the database, and that advances in short transactions called
*steps*. A *paid change* (`orders`) is a change of a VM that a shop has sold.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.services import termination
from bettercompute.services.backups import backups
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import engine, hosts, orders
from bettercompute.services.migration import drains, live_moves, moves
from bettercompute.store import drains as stored_drains
from bettercompute.store import instance_workflows
from bettercompute.store.database import Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.workflows.data import MoveData

__all__ = ["NAME", "InstanceWorkflowsController"]

NAME: Final = "instance-workflows"
# Also runs after each event, such as the end of a command or an instance's change of state.
_IDLE_INTERVAL_MS: Final = 10_000
_BUSY_INTERVAL_MS: Final = 1_000


async def _move(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> bool:
    take_step = live_moves.take_step if MoveData.of(workflow.data).live else moves.take_step
    return await take_step(context, transaction, workflow)


_TYPES: Final[Mapping[str, engine.TakeStep]] = {backups.TYPE: backups.take_step, moves.TYPE: _move}


class WorkflowLoop:
    """Advances the running workflows of the given types, independently of the workflows in other loops."""

    def __init__(
        self,
        controller: str,
        context: ServiceContext,
        types: Mapping[str, engine.TakeStep],
        lock_subject: engine.LockSubject | None = None,
    ) -> None:
        self._database = context.database
        self._types = types
        self.is_busy = False
        """Whether the last run found a running workflow."""
        self._take_step = partial(engine.take_step, context, types=types, lock_subject=lock_subject)
        self._loop = SubjectLoop(controller, step=self._step, report=self._report, world=context.world)

    async def run(self) -> bool:
        """Take a step in each workflow. Return whether one can take another at once."""
        running = await instance_workflows.open_ids(self._database, types=list(self._types))
        self.is_busy = bool(running)
        return await self._loop.run(running)

    async def _step(self, workflow_id: str) -> bool:
        return await self._database.retrying(partial(self._take_step, workflow_id=workflow_id))

    async def _report(self, workflow_id: str, error: str) -> None:
        await self._database.retrying(partial(engine.note_failure, workflow_id=workflow_id, error=error))


class InstanceWorkflowsController:
    """Steps each running workflow by its type."""

    name = NAME

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._backups_and_migrations = WorkflowLoop(NAME, context, _TYPES)
        self._orders = WorkflowLoop(NAME, context, {orders.TYPE: orders.take_step}, orders.lock)
        self._terminations = WorkflowLoop(NAME, context, {termination.TYPE: termination.take_step}, termination.lock)
        self._drains = SubjectLoop(
            NAME,
            step=partial(drains.take_step, context),
            report=partial(hosts.report_failure, context.database),
            world=context.world,
        )
        self.interval_ms = _IDLE_INTERVAL_MS

    async def reconcile(self) -> bool:
        """Take a step in each running workflow. Return whether one can take another at once."""
        has_more = await self._backups_and_migrations.run()
        has_more |= await self._orders.run()
        has_more |= await self._terminations.run()
        self.interval_ms = _BUSY_INTERVAL_MS if self._backups_and_migrations.is_busy else _IDLE_INTERVAL_MS
        return has_more or await self._drains.run(await stored_drains.due(self._context.database))
