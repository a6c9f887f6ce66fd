"""Store the workflows of instances and their resources: the rows of `workflows` that have no rollout.

A row changes only under the locks that `services.instances.engine.lock` takes. A subject has at most one running
workflow.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.workflows.data import WorkflowData

__all__ = [
    "Workflow",
    "begin",
    "delete_ended",
    "get",
    "latest",
    "list_page",
    "lock",
    "of_caller",
    "open_ids",
    "running",
    "set_kept",
    "update",
]

_INSTANCE_PREFIX: Final = "instance/"
_AFTER_EVERY_ID: Final = "g"  # ids are hexadecimal
# The fields that have no column, and are stored in the `data` column beside the workflow type's own fields.
_IN_DATA: Final = ("node_ids", "asked_by", "step", "cancelled_by", "stays_stopped")


@dataclass(frozen=True, slots=True, kw_only=True)
class Workflow:
    """Work on one subject that takes several steps."""

    workflow_id: str
    type: str
    subject: str = ""
    """What it works on, as `KIND/ID`. Default: the instance `instance_id`."""
    instance_id: str = ""
    """Empty: the subject is no instance."""
    node_ids: Sequence[str] = ()
    """The hosts that are locked for each step. For an instance's workflow, they include the instance's host."""
    asked_by: str
    state: WorkflowState = WorkflowState.RUNNING
    step: str = ""
    """A word for what it does or did last."""
    data: Mapping[str, Any] = field(default_factory=dict)
    """What its type remembers, as JSON. `workflows.data` reads it."""
    cancelled_by: str = ""
    """Who has asked to cancel it. Its next step acts on that."""
    stays_stopped: bool = False
    """Somebody has stopped or suspended the instance meanwhile, so the workflow must not start it."""
    reason: str = ""
    message: str = ""
    started_at_ms: int | None = None
    ended_at_ms: int | None = None
    restored: bool = False
    """It was running in a restored database backup, and nobody has resumed it since."""
    kept: bool = False
    """It continues although the token or user in `asked_by` was revoked."""

    def with_data(self, data: WorkflowData) -> Workflow:
        """Return the workflow with this data, ready to be stored."""
        return replace(self, data=data.stored(over=self.data))


async def begin(transaction: Transaction, workflow: Workflow) -> Workflow | None:
    """Insert a workflow and return it as it is stored. None: its subject has a running one."""
    subject = workflow.subject or _INSTANCE_PREFIX + workflow.instance_id
    row = await transaction.fetch_one(
        "instance_workflows.begin", type=workflow.type, subject=subject, **_arguments(workflow)
    )
    return None if row is None else from_row(row)


async def update(transaction: Transaction, workflow: Workflow) -> Workflow:
    """Store a workflow and return it. Its times follow from its state."""
    [row] = await transaction.fetch("instance_workflows.update", **_arguments(workflow))
    return from_row(row)


async def supersede(transaction: Transaction, subject: str) -> None:
    """Cancel the running workflow of a locked subject, if it has one, because a later request replaces it."""
    newest = (await latest_of(transaction, [subject])).get(subject)
    if newest is not None and newest.state is WorkflowState.RUNNING:
        await update(transaction, replace(newest, state=WorkflowState.CANCELLED, reason="superseded", message=""))


async def get(queries: Queries, workflow_id: str) -> Workflow | None:
    """Return a workflow, also one that has ended."""
    row = await queries.fetch_one("instance_workflows.get", workflow_id=workflow_id)
    return None if row is None else from_row(row)


async def predates_restore(queries: Queries, workflow: Workflow) -> bool:
    """Return whether the database has lost commits since a workflow began, even if the workflow was resumed."""
    return bool(await queries.fetch("instance_workflows.restores_since", since_ms=workflow.started_at_ms or 0))


async def lock(transaction: Transaction, workflow_id: str) -> None:
    """Lock the row of a workflow."""
    await transaction.execute("instance_workflows.lock", workflow_id=workflow_id)


async def running(queries: Queries, instance_id: str) -> Workflow | None:
    """Return the workflow that runs on an instance."""
    return (await running_on(queries, [instance_id])).get(instance_id)


async def running_on(queries: Queries, instance_ids: Sequence[str]) -> dict[str, Workflow]:
    """Return the workflows that run on these instances, by instance id."""
    found = await latest(queries, instance_ids)
    return {key: workflow for key, workflow in found.items() if workflow.state is WorkflowState.RUNNING}


async def latest(
    queries: Queries, instance_ids: Sequence[str], *, workflow_type: str | None = None
) -> dict[str, Workflow]:
    """Return, by instance id, the running workflow or else the newest. `workflow_type=None` means any type."""
    found = await latest_of(
        queries, [_INSTANCE_PREFIX + instance_id for instance_id in instance_ids], workflow_type=workflow_type
    )
    return {workflow.instance_id: workflow for workflow in found.values()}


async def latest_of(
    queries: Queries, subjects: Sequence[str], *, workflow_type: str | None = None
) -> dict[str, Workflow]:
    """Return, by subject, the running workflow or else the newest."""
    rows = await queries.fetch("instance_workflows.latest", subjects=subjects, type=workflow_type) if subjects else []
    return {workflow.subject: workflow for workflow in map(from_row, rows)}


async def list_page(queries: Queries, instance_id: str, *, before: str | None, page_size: int) -> list[Workflow]:
    """Return an instance's workflows, the newest first."""
    rows = await queries.fetch(
        "instance_workflows.list_page",
        subject=_INSTANCE_PREFIX + instance_id,
        before=before or _AFTER_EVERY_ID,
        page_size=page_size,
    )
    return [from_row(row) for row in rows]


async def open_ids(queries: Queries, *, types: Sequence[str]) -> list[str]:
    """Return the ids of the running workflows of these types that may need a step.

    This leaves out a backup while its host works on it, and the reassignment of an IP address that a host still uses.
    """
    return [row["workflow_id"] for row in await queries.fetch("instance_workflows.open", types=list(types))]


async def running_of_type(queries: Queries, workflow_type: str) -> list[Workflow]:
    """Return the running workflows of a type, the oldest first, except those that `open_ids` leaves out."""
    workflow_ids = await open_ids(queries, types=[workflow_type])
    rows = await queries.fetch("instance_workflows.get_many", workflow_ids=workflow_ids) if workflow_ids else []
    return [from_row(row) for row in rows]


async def arriving_on_booked_host(queries: Queries, node_id: str) -> list[str]:
    """Return the ids of the instances that migrate to a host with bookings, and have no spec there yet."""
    rows = await queries.fetch("instance_workflows.arriving", node_id=node_id)
    return [row["subject"].removeprefix(_INSTANCE_PREFIX) for row in rows]


async def of_caller(queries: Queries, name: str) -> list[Workflow]:
    """Return the running workflows that a token or user has asked for."""
    return [from_row(row) for row in await queries.fetch("instance_workflows.of_caller", name=name)]


async def set_kept(transaction: Transaction, name: str, *, kept: bool) -> None:
    """Say whether the running workflows of a token or user outlive its revocation."""
    await transaction.execute("instance_workflows.set_kept", name=name, kept=kept)


async def delete_ended(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete workflows that ended long ago. Return their number."""
    rows = await queries.fetch("instance_workflows.delete_ended", older_than_ms=older_than_ms, batch_size=batch_size)
    return len(rows)


def _arguments(workflow: Workflow) -> dict[str, Any]:
    return {
        "workflow_id": workflow.workflow_id,
        "state": workflow.state.value,
        "data": json_columns.encode({**workflow.data, **{name: getattr(workflow, name) for name in _IN_DATA}}),
        "reason": workflow.reason,
        "message": workflow.message,
    }


def from_row(row: Row) -> Workflow:
    """Return the workflow in a row."""
    subject = row["subject"]
    data = json_columns.decode(row["data"])
    common_fields = {name: data.pop(name) for name in _IN_DATA}  # leaves only the type's own fields in `data`
    return Workflow(
        **common_fields,
        **{name: row[name] for name in ("workflow_id", "type", "reason", "message", "started_at_ms", "ended_at_ms")},
        subject=subject,
        instance_id=subject.removeprefix(_INSTANCE_PREFIX) if subject.startswith(_INSTANCE_PREFIX) else "",
        state=WorkflowState(row["state"]),
        data=data,
        restored=row["restored"],
        kept=row["kept"],
    )
