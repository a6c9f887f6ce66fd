"""`/v1/instances/ID/traffic`: an instance's allowance. See docs/customers/traffic.md."""

from __future__ import annotations

from fastapi import APIRouter

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import VisibleInstance, asker_of, following_migration
from bettercompute.api.parameters import WhyQuery
from bettercompute.models.traffic import TrafficResetRequest, TrafficShape
from bettercompute.services.instances import traffic
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance

__all__: list[str] = []

router = APIRouter(prefix="/v1/instances/{instance_id}/traffic", tags=["instances"])


@router.get("")
async def get_traffic(context: Context, _: callers.ViewerOrSelfService, instance: VisibleInstance) -> TrafficShape:
    """Show an instance's traffic allowance, how much of it is used, and when it resets."""
    return _shape(await traffic.read_effective_allowance(context.database, instance))


@router.post("/reset")
async def reset_traffic(
    request: TrafficResetRequest,
    context: Context,
    caller: callers.Operator,
    instance: VisibleInstance,
    once: Once,
    why: WhyQuery = "",
) -> TrafficShape:
    """Give an instance its allowance again. The day of the next reset stays, and so does billed overage."""

    async def work(transaction: Transaction, instance: Instance) -> TrafficShape:
        await traffic.reset(asker_of(context, caller, why=why), transaction, instance, reference=request.reference)
        return _shape(await traffic.read_effective_allowance(transaction, instance))

    return await once(TrafficShape, following_migration(instance, work, caller))


def _shape(found: traffic.EffectiveAllowance) -> TrafficShape:
    return TrafficShape(
        allowance_bytes=found.allowance_bytes,
        sent_bytes=found.sent_bytes,
        overage_bytes=found.overage_bytes,
        shared=found.is_shared,
        first_day=found.period.first_day,
        resets_on=found.period.resets_on,
    )
