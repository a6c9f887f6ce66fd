"""`/v1/recovery`: the decisions that an operator must make after a database restore. See docs/operate/recovery.md.

A restore loses what happened after the backup was taken. Work that was unfinished in the backup waits until an operator
resumes it. A topic is an area of data, such as bookings, that may be incomplete (in doubt) until an operator confirms
that the lost records were entered again.
"""

from __future__ import annotations

from typing import Literal

from fastapi import APIRouter

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.models.fields import Body, Id
from bettercompute.models.model import Model
from bettercompute.services import recovery
from bettercompute.store.database import Transaction
from bettercompute.store.recovery import Topic

__all__ = ["router"]

router = APIRouter(prefix="/v1/recovery", tags=["recovery"])


class RecoveryChoice(Model):
    """One way to decide."""

    label: str
    """When to choose it, such as `go on`."""
    command: str
    """The command line that does it."""


class RecoveryDecision(Model):
    """Something that waits for a person."""

    kind: str
    """`pool`, `host`, `topic`, `webhook`, `backup`, `command`, `drain`, `move`, `rollout`, `run`, `machine`,
    `firewall`, `network`, `plan`, `adopted` or `cost`."""
    id: str
    """Its id or name. A drain has that of its host."""
    text: str
    """What it is about, in sentences."""
    choices: list[RecoveryChoice]
    """Each of these takes it off the list. A `host` has none, because its text names the fix."""


class RecoveryShape(Model):
    """What is left to decide."""

    decisions: list[RecoveryDecision]
    """The first 1,000. Empty: the recovery is complete, or there was no restore."""
    more: bool
    """Others are listed when these are decided."""


class ResumeRestoredWork(Body):
    """Which work goes on. A rollout is resumed by its own route."""

    kind: Literal["backup", "command", "drain", "move", "run"]
    """As in the list of decisions."""
    id: Id | None
    """As in the list of decisions. Null: all of that kind."""


class ResumedWork(Model):
    """The work that goes on."""

    ids: list[str]
    """Empty: none of that kind was waiting."""


class ConfirmTopic(Body):
    """What the database knows completely again."""

    topic: Literal["addresses", "bookings", "changes", "hosts", "ledger"]
    """The id of a decision of the kind `topic`."""


class ConfirmedTopic(Model):
    """The outcome of a confirmation."""

    was_in_doubt: bool
    """False: nothing has changed."""


@router.get("")
async def show_recovery(context: Context, _: callers.Admin) -> RecoveryShape:
    """List what a person must decide after a restore of the database, with the commands for each."""
    found = await recovery.decisions(context.database, at_most=recovery.LISTED_MAX + 1, configured=context.backup_store)
    listed = [
        RecoveryDecision.model_validate(decision, from_attributes=True) for decision in found[: recovery.LISTED_MAX]
    ]
    return RecoveryShape(decisions=listed, more=len(found) > len(listed))


@router.post("/resume")
async def resume_restored_work(
    request: ResumeRestoredWork, context: Context, caller: callers.Admin, once: Once
) -> ResumedWork:
    """Let work go on that was open in the restored backup."""

    async def work(transaction: Transaction) -> ResumedWork:
        work_id = request.id or ""
        ids = await recovery.resume(context, transaction, kind=request.kind, work_id=work_id, asked_by=caller.name)
        return ResumedWork(ids=ids)

    return await once(ResumedWork, work)


@router.post("/confirm")
async def confirm_recovery_topic(
    request: ConfirmTopic, context: Context, caller: callers.Admin, once: Once
) -> ConfirmedTopic:
    """Vouch that what the restore has lost of a topic was entered again."""

    async def work(transaction: Transaction) -> ConfirmedTopic:
        was_in_doubt = await recovery.confirm(context, transaction, Topic(request.topic), asked_by=caller.name)
        return ConfirmedTopic(was_in_doubt=was_in_doubt)

    return await once(ConfirmedTopic, work)
