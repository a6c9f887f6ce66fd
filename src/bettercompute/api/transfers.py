"""The transfer of an instance to another customer. See docs/customers/transfers.md."""

from __future__ import annotations

from fastapi import APIRouter

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import VisibleInstance, asker_of, following_migration, shape_of
from bettercompute.api.parameters import WhyQuery
from bettercompute.models.instances import TransferRequest, TransferShape
from bettercompute.services.instances import transfers
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance

__all__: list[str] = []

router = APIRouter(prefix="/v1/instances", tags=["instances"])

_KEYS_STAY = (
    "SSH keys and passwords inside the guest are unchanged: the former owner can log in until the new one replaces "
    "them, or rebuilds the instance"
)


@router.post("/{instance_id}/transfer")
async def transfer_instance(
    request: TransferRequest,
    context: Context,
    caller: callers.Admin,
    instance: VisibleInstance,
    once: Once,
    why: WhyQuery = "",
) -> TransferShape:
    """Give an instance to another customer, with its volumes and snapshots. The bill changes at once."""
    # A dry run makes the transfer and rolls it back. Its answer shows the instance as it was before.
    dry_run_shape = await shape_of(context.database, instance, caller) if request.dry_run else None

    async def work(transaction: Transaction, instance: Instance) -> TransferShape:
        result = await transfers.transfer(
            asker_of(context, caller, why=why, over_quota=request.over_quota),
            transaction,
            instance,
            owner=request.owner,
            with_backups=request.with_backups,
            keep_keys=request.keep_keys,
            reference=request.reference or "",
        )
        return TransferShape(
            instance=dry_run_shape or await shape_of(transaction, result.instance, caller),
            former_owner=result.former_owner,
            backups_given=list(result.backups_given),
            backups_left=list(result.backups_left),
            warning=_KEYS_STAY,
            dry_run=request.dry_run,
            loses=list(result.loses),
        )

    bound = following_migration(instance, work, caller)
    return await context.database.rolling_back(bound) if request.dry_run else await once(TransferShape, bound)
