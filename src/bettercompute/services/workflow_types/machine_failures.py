"""Announce each machine whose inspection, deployment or wipe fails. Its rollout may well go on without it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bettercompute import telemetry
from bettercompute.services.context import ServiceContext
from bettercompute.store import machine_workflows, outbox
from bettercompute.store.database import Transaction
from bettercompute.store.rollouts import StoredRollout

__all__ = ["announced"]


@asynccontextmanager
async def announced(context: ServiceContext, transaction: Transaction, rollout: StoredRollout) -> AsyncIterator[None]:
    """Publish an event for each machine failure that the `with` block records in a locked rollout."""
    known = await machine_workflows.failures(transaction, rollout_id=rollout.rollout_id)
    yield
    new = await machine_workflows.failures(
        transaction, rollout_id=rollout.rollout_id, except_names=[failure.name for failure in known]
    )
    events = [
        outbox.NewEvent(
            id=context.world.ids.uuid7(),
            type=telemetry.EVENT_MACHINE_FAILED,
            node_id=None,
            payload={
                "name": failure.name,
                "type": rollout.type,
                "rolloutId": rollout.rollout_id,
                "reason": failure.reason,
                "message": failure.message,
            },
        )
        for failure in new
    ]
    await outbox.publish(transaction, events)
