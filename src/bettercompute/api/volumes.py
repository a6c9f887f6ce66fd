"""Volumes that outlive instances, deleted disks, and the scan of a storage pool. See docs/storage/volumes.md."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Annotated

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, narrowed, owner_for, owner_named, scope_of
from bettercompute.api.networks import check_name
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.models.fields import Id
from bettercompute.models.labels import LabelChangeRequest
from bettercompute.models.times import rfc3339
from bettercompute.models.volumes import (
    AttachRequest,
    DeletedDiskShape,
    GrowRequest,
    PoolScanShape,
    PoolVolumeShape,
    UndeleteRequest,
    VolumeRequest,
    VolumeTransferRequest,
)
from bettercompute.services.instances import lookup
from bettercompute.services.storage import scan, volume_states, volumes
from bettercompute.store import instances
from bettercompute.store import volumes as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance, Scope
from bettercompute.store.volumes import Volume
from bettercompute.vms.labels import LabelChange, TitleAndLabels
from bettercompute.vms.storage.volumes import guest_device_path

__all__: list[str] = []

router = APIRouter(prefix="/v1", tags=["volumes"])

_Name = Annotated[Id, Path(description="The volume's name or id.")]
_After = Annotated[Id | None, Query(description="The previous page's `next`.")]


@router.get("/volumes")
async def list_volumes(
    context: Context,
    caller: callers.ViewerOrCustomer,
    owner: OwnerQuery = None,
    after: _After = None,
    limit: Limit = PAGE_ROWS,
) -> Page[PoolVolumeShape]:
    """List the volumes that outlive instances, by id."""
    scope = narrowed(caller, owner)  # None: the caller may not see this customer's volumes
    page = []
    if scope is not None:
        page = await stored.page(context.database, owner=scope.owner, after=after or "", page_size=limit)
    cursor = next_cursor(page, limit, lambda last: last.volume_id)
    return Page(items=await _shapes(context.database, page, caller), next=cursor)


@router.post("/volumes", status_code=201)
async def create_volume(
    request: VolumeRequest, context: Context, caller: callers.OperatorOrSelfService, once: Once
) -> PoolVolumeShape:
    """Create a volume. It costs money from now on, also while no instance has it."""
    if request.name:
        check_name(request.name, what="a volume")
    requester = asker_of(context, caller, over_quota=request.over_quota)
    owner = owner_for(caller, request.owner)

    async def work(transaction: Transaction) -> Volume:
        instance = None
        if request.instance is not None:
            instance = await _find_instance(transaction, request.instance, caller, owner=request.owner)
        return await volumes.create(
            requester,
            transaction,
            request.name,
            size_bytes=request.size_bytes,
            # Without an explicit owner, the volume belongs to the owner of its instance.
            owner=instance.entry.owner if instance is not None and request.owner is None else owner,
            pool=request.pool,
            instance=instance,
            plan=request.plan,
            image=request.image,
            labelled=TitleAndLabels(title=request.title, labels=request.labels),
        )

    return await once(PoolVolumeShape, _returning_shape(work, caller))


@router.get("/volumes/{name}")
async def get_volume(
    name: _Name, context: Context, caller: callers.ViewerOrCustomer, owner: OwnerQuery = None
) -> PoolVolumeShape:
    """Show a volume."""
    volume = await volumes.find(context.database, name, owner=owner_named(caller, owner))
    return (await _shapes(context.database, [volume], caller))[0]


@router.delete("/volumes/{name}", status_code=204)
async def delete_volume(
    name: _Name, context: Context, caller: callers.OperatorOrSelfServiceEvenAtLimit, owner: OwnerQuery = None
) -> None:
    """Delete a detached volume with its data."""
    volume = await volumes.find(context.database, name, owner=owner_named(caller, owner))
    await context.database.retrying(partial(volumes.delete, asker_of(context, caller), volume=volume))


@router.patch("/volumes/{name}/labels")
async def label_volume(
    name: _Name,
    request: LabelChangeRequest,
    context: Context,
    caller: callers.OperatorOrCustomer,
    once: Once,
    owner: OwnerQuery = None,
) -> PoolVolumeShape:
    """Change the title or the labels of a volume."""
    volume = await volumes.find(context.database, name, owner=owner_named(caller, owner))
    work = partial(volumes.label, asker_of(context, caller), volume=volume, change=LabelChange(**request.model_dump()))
    return await once(PoolVolumeShape, _returning_shape(work, caller))


@router.post("/volumes/{name}/attach", status_code=202)
async def attach_volume(
    name: _Name,
    request: AttachRequest,
    context: Context,
    caller: callers.OperatorOrCustomer,
    once: Once,
    owner: OwnerQuery = None,
) -> PoolVolumeShape:
    """Attach a detached volume to an instance of its owner and its storage pool. No guest is restarted."""
    volume = await volumes.find(context.database, name, owner=owner_named(caller, owner))

    async def work(transaction: Transaction) -> Volume:
        instance = await _find_instance(transaction, request.instance, caller, owner=volume.owner)
        return await volumes.attach(asker_of(context, caller), transaction, volume, instance)

    return await once(PoolVolumeShape, _returning_shape(work, caller))


@router.post("/volumes/{name}/detach", status_code=202)
async def detach_volume(
    name: _Name, context: Context, caller: callers.OperatorOrCustomerEvenAtLimit, once: Once, owner: OwnerQuery = None
) -> PoolVolumeShape:
    """Take a volume from its instance. It is `detaching` until the host has confirmed that, or is fenced."""
    volume = await volumes.find(context.database, name, owner=owner_named(caller, owner))
    work = partial(volumes.detach, asker_of(context, caller), volume=volume)
    return await once(PoolVolumeShape, _returning_shape(work, caller))


@router.post("/volumes/{name}/grow", status_code=202)
async def grow_volume(
    name: _Name,
    request: GrowRequest,
    context: Context,
    caller: callers.OperatorOrSelfService,
    once: Once,
    owner: OwnerQuery = None,
) -> PoolVolumeShape:
    """Give a volume a larger size, also while it is attached. No guest is restarted."""
    volume = await volumes.find(context.database, name, owner=owner_named(caller, owner))
    requester = asker_of(context, caller, over_quota=request.over_quota)
    work = partial(volumes.grow, requester, volume=volume, size_bytes=request.size_bytes)
    return await once(PoolVolumeShape, _returning_shape(work, caller))


@router.post("/volumes/{name}/transfer")
async def transfer_volume(
    name: _Name,
    request: VolumeTransferRequest,
    context: Context,
    caller: callers.Admin,
    once: Once,
    owner: OwnerQuery = None,
) -> PoolVolumeShape:
    """Give a detached volume with its data to another customer. The bill changes at once."""
    requester = asker_of(context, caller, over_quota=request.over_quota)

    async def work(transaction: Transaction) -> Volume:
        # Look the volume up inside `work`: a repeated request would no longer find it under its former owner.
        volume = await volumes.find(transaction, name, owner=owner_named(caller, owner))
        return await volumes.transfer(requester, transaction, volume, owner=request.owner)

    return await once(PoolVolumeShape, _returning_shape(work, caller))


@router.get("/deleted-disks")
async def list_deleted_disks(
    context: Context, _: callers.Admin, owner: OwnerQuery = None, after: _After = None, limit: Limit = PAGE_ROWS
) -> Page[DeletedDiskShape]:
    """List the deleted volumes and root disks that storage pools keep for a day."""
    page = await stored.deleted(context.database, owner=owner, after=after or "", page_size=limit)
    former_instances = await instances.get_many(context.database, sorted({disk.instance_id for disk in page}))
    instance_names = {instance.instance_id: instance.entry.name for instance in former_instances}
    items = [
        DeletedDiskShape(
            disk_id=disk.disk_id,
            pool=disk.pool,
            owner=disk.owner,
            instance_name=instance_names.get(disk.instance_id),
            volume=disk.volume or None,
            size_bytes=disk.size_bytes,
            deleted_at=rfc3339(disk.deleted_at_ms),
        )
        for disk in page
    ]
    return Page(items=items, next=next_cursor(page, limit, lambda last: last.disk_id))


@router.post("/deleted-disks/{disk_id}/undelete", status_code=201)
async def undelete_disk(
    disk_id: Annotated[Id, Path(description="As `GET /v1/deleted-disks` lists it.")],
    request: UndeleteRequest,
    context: Context,
    caller: callers.Admin,
    once: Once,
) -> PoolVolumeShape:
    """Bring a deleted disk back as a detached volume of its last owner, who pays once it is `detached`."""
    check_name(request.name, what="a volume")
    requester = asker_of(context, caller, over_quota=request.over_quota)
    work = partial(volumes.undelete, requester, disk_id=disk_id, name=request.name)
    return await once(PoolVolumeShape, _returning_shape(work, caller))


@router.post("/pools/{name}/scan")
async def scan_pool(
    name: Annotated[Id, Path(description="The storage pool.")], context: Context, caller: callers.Admin, once: Once
) -> PoolScanShape:
    """Take one step of the scan that a pool needs after a restore of the database. Repeat it until `scanned`."""

    async def work(transaction: Transaction) -> PoolScanShape:
        problem = await scan.take_step(context, transaction, name, asked_by=caller.name)
        is_finished = problem is None  # an empty text means that the scan goes on without a problem
        return PoolScanShape(pool=name, scanned=is_finished, message=problem or "")

    return await once(PoolScanShape, work)


async def _find_instance(queries: Queries, text: str, caller: Principal, *, owner: str | None) -> Instance:
    """Return the named instance. If several owners use that name, prefer the volume's owner."""
    owner_has_that_name = owner is not None and await instances.named(queries, text.lower(), owner=owner)
    return await lookup.find(queries, text, Scope(owner=owner) if owner_has_that_name else scope_of(caller))


def _returning_shape(
    work: Callable[[Transaction], Awaitable[Volume]], caller: Principal
) -> Callable[[Transaction], Awaitable[PoolVolumeShape]]:
    """Wrap `work` so that it returns the API's model of the volume, read in the same transaction."""

    async def shaped(transaction: Transaction) -> PoolVolumeShape:
        return (await _shapes(transaction, [await work(transaction)], caller))[0]

    return shaped


def _device_path(volume: Volume, instance: Instance | None) -> str:
    """Return the volume's path in the guest, which names its boot volume `root`, and any other by its id."""
    is_boot_volume = instance is not None and instance.entry.pool.boot_volume_id == volume.volume_id
    return guest_device_path("root" if is_boot_volume else volume.volume_id)


async def _shapes(queries: Queries, page: Sequence[Volume], caller: Principal) -> list[PoolVolumeShape]:
    statuses = await volume_states.list_statuses(queries, page, for_customer=not caller.is_staff)
    return [
        PoolVolumeShape(
            volume_id=volume.volume_id,
            name=volume.name,
            owner=volume.owner,
            pool=volume.pool if caller.is_staff else None,
            size_bytes=volume.size_bytes,
            state=state,
            message=message,
            instance_id=None if instance is None else instance.instance_id,
            instance_name=None if instance is None else instance.entry.name,
            device=_device_path(volume, instance),
            created_at=rfc3339(volume.created_at_ms),
            title=volume.title,
            image=volume.system_image or None,
            awaits_image=volume.awaits_image,
            labels=dict(volume.labels),
        )
        for volume, (state, instance, message) in zip(page, statuses, strict=True)
    ]
