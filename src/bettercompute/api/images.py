"""`/v1/images`: the files that instances are made from. See docs/vms/images.md.

Backups and templates are images too. A backup's `backup_of` is the id of its source instance. A template is a former
backup that was published for new instances. The image `ramdisk` is the system that bare-metal machines boot for
inspection.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Annotated, Final, Literal

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers, label_scopes
from bettercompute.api.auth import Principal, Role
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, scope_of
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.models.fields import Id
from bettercompute.models.images import (
    BackupShape,
    ImageCheckRequest,
    ImageRequest,
    ImageShape,
    ImageSourceShape,
    PublishRequest,
    VerifyRequest,
)
from bettercompute.models.instances import VolumeShape
from bettercompute.models.labels import LabelChangeRequest
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.backups import restorable, verification
from bettercompute.services.images import image_retries, images, templates
from bettercompute.services.instances import labelling, lookup
from bettercompute.services.machines.requests import RAMDISK_IMAGE
from bettercompute.store import api_tokens, backups
from bettercompute.store import images as stored_images
from bettercompute.store.backups import Backup
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import Image, NewImage
from bettercompute.store.instances import Instance
from bettercompute.vms.images import iso_files
from bettercompute.vms.images.images import without_query
from bettercompute.vms.labels import LabelChange
from bettercompute.workflows import operations

__all__ = ["router"]

_SHA256 = re.compile("[0-9a-f]{64}")
# The store's filter for each `kind`. True: only ISO files. False: no ISO files. None: both.
_ISOS: Final = {"disk": False, "iso": True, "all": None}

_Name = Annotated[Id, Path(description="The name of an image or a backup.")]

router = APIRouter(prefix="/v1/images", tags=["images"])


@router.get("")
async def list_images(
    context: Context,
    caller: callers.AnyViewerOrCustomer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
    backup_of: Annotated[Id | None, Query(description="Only the backups of this instance.")] = None,
    kind: Annotated[
        Literal["disk", "iso", "all"], Query(description="`iso` lists only ISO files, and `disk` everything else.")
    ] = "disk",
    backups: Annotated[bool | None, Query(description="True lists only backups, and false everything else.")] = None,
    owner: OwnerQuery = None,
) -> Page[ImageShape]:
    """List images by name. A customer sees its own, and those without an owner that are no backups.

    ISO files are listed only on request, so that no program offers one as a disk.
    """
    database, scope = context.database, scope_of(caller)
    if backup_of is None:
        # None shows all images. "" is for a caller who is neither staff nor a customer: only images without an owner.
        visible_to = None if caller.is_staff else (caller.owner or "")
        page = await stored_images.list_page(
            database,
            owner=visible_to,
            after=after or "",
            page_size=limit,
            isos=_ISOS[kind],
            backups=backups,
            owned_by=owner,
        )
    else:
        instance = await lookup.find(database, backup_of, scope)
        found = await stored_images.backups(database, instance.instance_id, of_any_owner=True)
        if kind == "iso" or backups is False:  # these filters exclude every backup
            page = []
        else:
            after_cursor = [image for image in found if image.name > (after or "")]
            owned = [
                image
                for image in after_cursor
                if _passes_owner_filter(image, caller.owner) and _passes_owner_filter(image, owner)
            ]
            page = sorted(owned, key=lambda image: image.name)[:limit]
    # The source instances of the backups, by id. Those on hosts outside the caller's label scope are left out.
    sources = await images.sources(database, page, labels=scope.labels)
    backup_shapes = await _backup_shapes(
        database, [image.name for image in page if image.backup_of or image.is_template], caller
    )
    customer_tokens = await _customer_token_names(database, page)
    # A label-scoped caller sees a backup only if its source instance is within the scope.
    visible = [image for image in page if not image.backup_of or not scope.labels or image.backup_of in sources]
    return Page(
        items=[
            _shape(
                image.in_store(context.backup_store),
                caller,
                source=sources.get(image.backup_of or ""),
                backup=backup_shapes.get(image.name),
                customer_tokens=customer_tokens,
            )
            for image in visible
        ],
        next=next_cursor(page, limit, lambda last: last.name),
    )


@router.post("", status_code=201)
async def add_image(request: ImageRequest, context: Context, caller: callers.Operator, once: Once) -> ImageShape:
    """Add an image. Adding the same one again changes nothing."""
    if not _SHA256.fullmatch(request.sha256):
        raise refuse(Reason.BAD_REQUEST, "sha256 is not 64 hexadecimal digits: `sha256sum FILE` prints them")
    if request.name == RAMDISK_IMAGE:  # `ramdisk` is both the name of that image and its format
        await _check_may_change_ramdisk(context.database, caller, adds_ramdisk=request.format == RAMDISK_IMAGE)
    fields = request.model_dump(exclude={"sha256", "replace", "source", "if_sha256"})
    fields |= {"licences": sorted(set(request.licences)), "cloud_init": request.format != iso_files.FORMAT}
    if request.source is not None:
        fields |= request.source.model_dump(exclude={"url"}) | {"source_url": request.source.url}
    image = NewImage(**fields, sha256=bytes.fromhex(request.sha256), created_by=caller.name)
    expected_sha256 = bytes.fromhex(request.if_sha256 or "")
    # Fields that the request omits keep their stored values. Otherwise a forgotten option, or a refresh by an
    # older CLI, would drop the image's licences, and customers would get them free.
    omitted_fields = {"title", "default_user", "x86_level", "os", "licences"} - request.model_fields_set

    async def work(transaction: Transaction) -> ImageShape:
        was_rolled_back = await stored_images.was_rolled_back(transaction, image)
        added = await images.add(
            context, transaction, image, replace=request.replace, if_sha256=expected_sha256, kept=omitted_fields
        )
        return _shape(added, caller).model_copy(update={"was_rolled_back": was_rolled_back})

    shape = await once(ImageShape, work)
    # Instances whose download of this file has failed get its new URL.
    await image_retries.retry_failed(context, image.sha256, asked_by=caller.name)
    return shape


@router.get("/{name}")
async def get_image(
    name: _Name,
    context: Context,
    caller: callers.AnyViewerOrCustomer,
) -> ImageShape:
    """Show an image or a backup. One that the list does not show to the caller is `not-found`."""
    return await _read_image(context, context.database, name, caller)


@router.patch("/{name}/labels")
async def label_backup(
    name: _Name,
    request: LabelChangeRequest,
    context: Context,
    caller: callers.FilteredOperatorOrCustomer,
    once: Once,
) -> ImageShape:
    """Change the title or the labels of a backup."""

    async def work(transaction: Transaction) -> ImageShape:
        await labelling.label_backup(asker_of(context, caller), transaction, name, LabelChange(**request.model_dump()))
        return await _read_image(context, transaction, name, caller)

    return await once(ImageShape, work)


@router.post("/{name}/verify", status_code=202)
async def verify_image(
    name: _Name,
    context: Context,
    caller: callers.FilteredOperator,
    once: Once,
    request: VerifyRequest | None = None,
) -> ImageShape:
    """Let a host restore a backup into scratch space. Its `backup.state` is `verifying` until that has ended."""
    node_id = None if request is None else request.node_id
    await label_scopes.check_nodes(context.database, caller, [node_id] if node_id else [])

    async def work(transaction: Transaction) -> ImageShape:
        await images.find(transaction, name, scope_of(caller))  # refuses an image that the caller may not see
        await verification.begin(context, transaction, name, asked_by=caller.name, node_id=node_id)
        backup = (await backups.of_images(transaction, [name]))[name]
        operation_id = operations.id_for_verification(name, verified_at_ms=backup.verified_at_ms)
        return (await _read_image(context, transaction, name, caller)).model_copy(update={"operation_id": operation_id})

    return await once(ImageShape, work)


@router.post("/{name}/publish", status_code=201)
async def publish_image(
    name: _Name,
    request: PublishRequest,
    context: Context,
    caller: callers.Operator,
    once: Once,
) -> ImageShape:
    """Turn a full backup into a template of its root disk. It is no backup of its instance after that."""
    options = templates.PublishOptions(**request.model_dump(exclude_unset=True))
    is_admin = caller.role >= Role.ADMIN
    if options.name == RAMDISK_IMAGE:
        raise refuse(Reason.BAD_REQUEST, "`ramdisk` names the system that machines boot: choose another name")

    async def work(transaction: Transaction) -> ImageShape:
        await templates.publish(context, transaction, name, options, asked_by=caller.name, is_admin=is_admin)
        return await _read_image(context, transaction, options.name, caller)

    return await once(ImageShape, work)


@router.post("/{name}/checked")
async def mark_image_checked(
    name: _Name,
    request: ImageCheckRequest,
    context: Context,
    caller: callers.Operator,
    once: Once,
) -> ImageShape:
    """Record that the publisher of an image has no newer build. `doctor` warns after 60 days without that."""

    async def work(transaction: Transaction) -> ImageShape:
        await images.mark_checked(transaction, name, published_hash=request.published_hash)
        return await _read_image(context, transaction, name, caller)

    return await once(ImageShape, work)


@router.post("/{name}/rollback")
async def roll_back_image(name: _Name, context: Context, caller: callers.Operator, once: Once) -> ImageShape:
    """Return to the previous build of an image. Later refreshes skip the current one, and instances keep theirs."""
    if name == RAMDISK_IMAGE:
        await _check_may_change_ramdisk(context.database, caller, adds_ramdisk=True)

    async def work(transaction: Transaction) -> ImageShape:
        await images.roll_back(context, transaction, name, asked_by=caller.name)
        return await _read_image(context, transaction, name, caller)

    return await once(ImageShape, work)


@router.delete("/{name}", status_code=204)
async def remove_image(
    name: _Name,
    context: Context,
    caller: callers.OperatorOrSelfServiceEvenAtLimit,
) -> None:
    """Remove an image, or delete a backup from its storage. Instances that were made from it are not affected."""
    if name == RAMDISK_IMAGE and caller.owner is None:
        await _check_may_change_ramdisk(context.database, caller, adds_ramdisk=False)
    await images.remove(context, name, removed_by=caller.name, customer=caller.owner)


def _passes_owner_filter(image: Image, owner: str | None) -> bool:
    return owner is None or image.owner == owner


async def _check_may_change_ramdisk(queries: Queries, caller: Principal, *, adds_ramdisk: bool) -> None:
    """Let only an admin change the ramdisk: a modified one could read and write every inspected disk."""
    stored = await stored_images.get(queries, RAMDISK_IMAGE)
    is_ramdisk_stored = stored is not None and stored.format == RAMDISK_IMAGE  # a disk image may have the name too
    if caller.role < Role.ADMIN and (adds_ramdisk or is_ramdisk_stored):
        raise refuse(
            Reason.ACCESS_DENIED,
            f"the ramdisk runs as root on every machine, so {caller.name} may not change it: use an admin's token",
        )


async def _read_image(context: ApiContext, queries: Queries, name: str, caller: Principal) -> ImageShape:
    image, source = await images.find(queries, name, scope_of(caller))
    backup = (await _backup_shapes(queries, [name], caller)).get(name)
    return _shape(
        image.in_store(context.backup_store), caller, source, backup, await _customer_token_names(queries, [image])
    )


async def _customer_token_names(queries: Queries, found: Sequence[Image]) -> set[str]:
    """Return the names of the customer tokens that created any of these backups."""
    creators = {image.created_by for image in found if image.backup_of}
    return await api_tokens.of_customers(queries, creators) if creators else set()


def _shape(
    image: Image,
    caller: Principal,
    source: Instance | None = None,
    backup: BackupShape | None = None,
    customer_tokens: Collection[str] = (),
) -> ImageShape:
    is_staff = caller.is_staff
    shows_backup_details = is_staff or not image.is_template  # to a customer, a template is an ordinary image
    return ImageShape(
        name=image.name,
        url=without_query(image.url) if is_staff else None,
        sha256=image.sha256.hex(),
        format=image.format,
        firmware=image.firmware,
        owner=image.owner,
        disk_bytes=image.disk_bytes,
        created_at=rfc3339(image.created_at_ms),
        created_by=image.created_by if is_staff else None,
        backup_of=image.backup_of,
        backup_of_name=None if source is None else source.entry.name,
        backup_of_title=source.entry.title if source is not None and source.entry.owner == image.owner else "",
        size_bytes=image.size_bytes if shows_backup_details else None,
        volumes=[VolumeShape(volume_id=volume.volume_id, size_bytes=volume.size_bytes) for volume in image.volumes],
        mdadm=image.mdadm,
        backup=backup if shows_backup_details else None,
        title=image.title,
        default_user=image.default_user,
        x86_level=image.x86_level,
        source=_source_shape(image) if is_staff and image.source_url else None,
        previous_sha256=image.previous.sha256.hex() if is_staff and image.previous else None,
        os=image.os,
        licences=list(image.licences),
        template=image.is_template,
        cloud_init=image.cloud_init,
        labels=dict(image.labels),
        by_customer=image.created_by in customer_tokens,
        system_image=image.origin_name if image.backup_of else "",
    )


def _source_shape(image: Image) -> ImageSourceShape:
    return ImageSourceShape(
        url=image.source_url,
        checksums_url=image.checksums_url,
        published_hash=image.published_hash,
        catalog=image.catalog,
        checked_at=rfc3339(image.checked_at_ms),
        rejected_hash=image.rejected_hash or None,
    )


async def _backup_shapes(queries: Queries, names: Sequence[str], caller: Principal) -> dict[str, BackupShape]:
    found = await backups.of_images(queries, names)
    statuses = await restorable.assess_chains(queries, found)
    return {name: _backup_shape(backup, statuses[name], is_staff=caller.is_staff) for name, backup in found.items()}


def _backup_shape(backup: Backup, chain_status: restorable.ChainStatus, *, is_staff: bool) -> BackupShape:
    if chain_status.damage:
        state = "damaged"
    elif backup.verified_at_ms:
        state = "verified"
    else:
        state = "stored"
    return BackupShape(
        state="verifying" if backup.verify_command_id else state,
        restorable=chain_status.is_restorable,
        message="; ".join(filter(None, (chain_status.problem, backup.verify_message))) if is_staff else "",
        incremental=backup.manifest.incremental,
        why_whole=backup.manifest.why_whole,
        consistency="quiesced" if backup.manifest.quiesced else "crash-consistent",
        encrypted=bool(backup.manifest.recipient),
        plan=backup.order.plan or None,
        store=backup.store if is_staff else None,
        backup_id=backup.backup_id if is_staff else None,
        verified_at=rfc3339(backup.verified_at_ms),
    )
