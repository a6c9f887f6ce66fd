"""Replace the IP addresses that belong to an instance. See docs/vms/networks.md."""

from __future__ import annotations

from fastapi import APIRouter

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import VisibleInstance, asker_of, following_migration, shape_of
from bettercompute.api.parameters import WhyQuery
from bettercompute.models.instances import AddressChangeRequest, InstanceShape
from bettercompute.services.network import address_changes
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance

__all__: list[str] = []

router = APIRouter(prefix="/v1/instances", tags=["instances"])


@router.post("/{instance_id}/change-address")
async def change_instance_address(
    request: AddressChangeRequest,
    context: Context,
    caller: callers.ScopedOperator,
    instance: VisibleInstance,
    once: Once,
    why: WhyQuery = "",
) -> InstanceShape:
    """Give an instance other addresses. The former ones are free when its host has confirmed the change."""
    requester = asker_of(context, caller, why=why, over_quota=request.over_quota)

    async def work(transaction: Transaction, instance: Instance) -> InstanceShape:
        changed = await address_changes.change(
            requester,
            transaction,
            instance,
            addresses=request.addresses,
            network=request.network,
            next_versions=request.next_versions,
            restart=request.restart,
            retire=request.retire,
        )
        return await shape_of(transaction, changed, caller)

    return await once(InstanceShape, following_migration(instance, work, caller))
