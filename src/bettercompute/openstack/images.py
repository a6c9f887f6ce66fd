"""Glance's images, and Nova's older view of them. They are the provider's images and the customer's backups.

An id is derived from our name of the image, so it stays when the provider replaces the file.

An image with `backup_of` is a backup. Its title is the name that clients see. A view is an image as the JSON that
clients get. Terraform replaces a server whose image seems to have changed. So a server that was created from a backup
records that backup in its own labels (see `pins`), and goes on showing it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

from fastapi import APIRouter, Request, Response

from bettercompute.models.api_tokens import MeShape
from bettercompute.models.billing import PlanShape, PricesShape
from bettercompute.models.images import ImageShape
from bettercompute.models.instances import InstanceShape, WorkflowShape
from bettercompute.models.labels import RESCANNED_KEY
from bettercompute.models.volumes import PoolVolumeShape
from bettercompute.openstack import image_views, pins, refusals, tags
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import GIB, Caller, Cloud, Json
from bettercompute.openstack.image_views import image_id
from bettercompute.openstack.listing import Listing
from bettercompute.protocol.limits import MIB
from bettercompute.text.quoting import shown
from bettercompute.text.uuids import is_uuid

__all__: list[str] = []

router = APIRouter()

# For a server that was imported or installed from an ISO file. No image can have this name.
_WITHOUT_IMAGE: Final = "+custom"


class _Change(RequestBody):
    op: Literal["add", "replace", "remove"]
    path: str
    value: Any = ""


def image_of(instance: InstanceShape) -> tuple[str, str]:
    """Return our name of a server's image, and the name that clients see. Restoring a backup changes neither."""
    backup = instance.labels.get(pins.BACKUP)
    # `image` is what the disk was last written from, which a restore changes. `system_image` is what the system was
    # installed from. If neither matches the recorded backup, the server has been reinstalled since.
    has_system_of_backup = instance.system_image == instance.labels.get(pins.BACKUP_SYSTEM)
    if backup and (instance.image == backup or has_system_of_backup):
        return backup, instance.labels.get(pins.BACKUP_TITLE, backup)
    name = instance.system_image or _WITHOUT_IMAGE
    return name, name


def source_image_labels(image: ImageShape) -> dict[str, str]:
    """Return the labels which record that a server was created from this image."""
    if not image.backup_of:
        return {}
    hidden = {pins.BACKUP_HIDDEN: ""} if image_views.is_hidden(image) else {}
    return {pins.BACKUP: image.name, pins.BACKUP_TITLE: image.title, pins.BACKUP_SYSTEM: image.system_image} | hidden


def is_saving(workflow: WorkflowShape) -> bool:
    """Return whether a workflow is a running backup that will be listed as an image.

    That is a backup which the customer has requested and given a title.
    """
    return workflow.by_customer and bool(workflow.image_title) and not workflow.ended_at


def check_fits(image: ImageShape, sizes: PlanShape | InstanceShape) -> None:
    """Refuse a flavor below the minimum that a client has set for an image."""
    disk_gib = -(-sizes.disk_bytes // GIB)  # rounded up
    for field, flavor_size in (("min_disk", disk_gib), ("min_ram", sizes.memory_bytes // MIB)):
        if flavor_size < (minimum := image_views.minimum(image, field)):
            raise refusals.invalid(
                f"the image's {field} is {minimum}, and the flavor has {flavor_size}: choose a larger flavor"
            )


async def resolve_image(cloud: Cloud, reference: str) -> ImageShape:
    """Return the image that a request names by its id or address."""
    key = reference.rpartition("/")[2]
    if (image := await _find_stored(cloud, key)) is None:
        raise refusals.unknown_reference("image", key)
    return image


@router.get("/image/v2/images")
async def list_images(cloud: Caller, listing: Listing, request: Request) -> Json:
    """List the images that a server can be made from."""
    listing.take("member_status")  # nothing is shared, so it selects nothing
    listing.rename(tag="tags")
    hidden = listing.take("os_hidden").lower() == "true"
    by_tag = bool(request.query_params.get("tag"))
    found = [view for view, _ in await _list_views_and_labels(cloud, hidden=hidden, by_tag=by_tag)]
    visibility = listing.take("visibility")
    page, next_url = listing.page(image for image in found if visibility in {"", "all", image["visibility"]})
    next_link = {"next": next_url.removeprefix(f"{cloud.url}/image")} if next_url else {}
    return {"images": page, "first": "/v2/images", "schema": "/v2/schemas/images", **next_link}


@router.get("/image/v2/images/{key}")
async def show_image(key: str, cloud: Caller) -> Json:
    """Show an image. It may also be a backup in progress, or a removed image that a server still has."""
    if (image := await _find_stored(cloud, key)) is not None:
        return await _view(cloud, image)
    if is_uuid(key):
        async for instance in cloud.api.each(InstanceShape, "instances"):
            if (view := await _unstored_image_view(cloud, instance, key)) is not None:
                return view
    raise refusals.not_found("image", key)


@router.patch("/image/v2/images/{key}")
async def update_image(key: str, changes: list[_Change], cloud: Caller) -> Json:
    """Change the name, the tags or the properties of a backup."""
    image = await _require_own_backup(cloud, key)
    title, labels = image.title, dict(image.labels)
    glance_fields = image_views.fields_of(cloud, image)  # any other name in a change is a customer's property
    for change in changes:
        # The path is a JSON Pointer, which escapes `/` as `~1` and `~` as `~0`.
        name = change.path.removeprefix("/").replace("~1", "/").replace("~0", "~")
        if change.path.count("/") > 1:
            raise refusals.unsupported("changing a part of a field", "replace the whole field")
        if name == "name":
            title = change.value
        elif name in glance_fields:
            if change.value != glance_fields[name]:
                labels = image_views.with_field(labels, name, change.value)
                glance_fields[name] = change.value
        elif change.op == "remove":
            labels.pop(name, None)
        else:
            labels |= pins.validate_metadata({name: change.value})
    if title != image.title and await _oldest_server(cloud, image):
        raise refusals.conflict("a server was made from this image, and Terraform would replace it: keep the name")
    await _relabel(cloud, image, labels, title=None if title == image.title else title)
    return await show_image(key, cloud)


@router.put("/image/v2/images/{key}/tags/{tag}", status_code=204)
async def add_tag(key: str, tag: str, cloud: Caller) -> None:
    """Add a tag to a backup."""
    image = await _require_own_backup(cloud, key)
    await _relabel(cloud, image, image_views.with_field(image.labels, "tags", [*tags.from_labels(image.labels), tag]))


@router.delete("/image/v2/images/{key}/tags/{tag}", status_code=204)
async def remove_tag(key: str, tag: str, cloud: Caller) -> None:
    """Remove a tag from a backup."""
    image = await _require_own_backup(cloud, key)
    if tag not in (present := tags.from_labels(image.labels)):
        raise refusals.not_found("tag", tag)
    await _relabel(
        cloud, image, image_views.with_field(image.labels, "tags", [other for other in present if other != tag])
    )


@router.delete("/image/v2/images/{key}", status_code=204)
@router.delete("/compute/v2.1/images/{key}", status_code=204)
async def delete_image(key: str, cloud: Caller) -> None:
    """Delete a backup. Cinder's volumes outlive their image, whereas ours read it at their first boot."""
    image = await _require_own_backup(cloud, key)
    async for volume in cloud.api.each(PoolVolumeShape, "volumes"):
        if volume.awaits_image and volume.image == image.name:
            problem = f"volume {volume.volume_id} gets its content from this image at its first boot"
            raise refusals.conflict(f"{problem}: first boot a server from it, or delete it")
    await cloud.api.send("DELETE", f"images/{image.name}")


@router.get("/compute/v2.1/images")
@router.get("/compute/v2.1/images/detail")
async def list_images_as_nova(cloud: Caller, listing: Listing) -> Response:
    """List images for clients that do not ask Glance."""
    found = (image_views.as_nova(cloud, view, labels) for view, labels in await _list_views_and_labels(cloud))
    return listing.brief_or_detailed("images", found)


@router.get("/compute/v2.1/images/{key}")
async def show_image_as_nova(key: str, cloud: Caller) -> Json:
    """Show an image for clients that do not ask Glance."""
    if (image := await _find_stored(cloud, key)) is not None:
        return {"image": image_views.as_nova(cloud, image_views.fields_of(cloud, image), image.labels)}
    return {"image": image_views.as_nova(cloud, await show_image(key, cloud), {})}


async def _list_views_and_labels(
    cloud: Cloud, *, hidden: bool = False, by_tag: bool = False
) -> list[tuple[Json, Mapping[str, str]]]:
    """Return the view and the labels of each image, also of those that are being saved.

    `hidden` selects only the hidden images. `by_tag` says that the caller will filter the result by tag.
    """
    # Read the servers before the images. A backup that finishes in between then appears in both, not in neither.
    servers = await cloud.api.every(InstanceShape, "instances")
    # The list has the oldest server first. Reverse it, so that an older server overwrites a newer one.
    oldest_server_by_image = {
        image_of(server)[0]: server for server in reversed(servers) if pins.BACKUP in server.labels
    }
    stored = [
        _as_known(image, oldest_server_by_image.get(image.name))
        for image in await cloud.api.every(ImageShape, "images")
    ]
    prices = await _prices(cloud, stored)
    stored_names = {image.name for image in stored}
    # A server's backup may be missing only because a restored database has forgotten it. Terraform's `most_recent`
    # would then pick an older image, and erase the server. So refuse until backup storage has been scanned.
    backups_in_use = {name for name, server in oldest_server_by_image.items() if name == server.labels[pins.BACKUP]}
    if backups_in_use - stored_names:
        await _check_scanned(cloud)
    if by_tag:
        _check_no_tags_lost([image for image in stored if image.name in oldest_server_by_image])
    found = [(image_views.view(cloud, image, prices), image.labels) for image in stored]
    found += [
        (_unfinished_backup_view(cloud, server, workflow), {})
        for server in servers
        if (workflow := server.workflow) and is_saving(workflow) and workflow.image not in stored_names
    ]
    return [(view, labels) for view, labels in found if view["os_hidden"] == hidden]


def _check_no_tags_lost(images_in_use: list[ImageShape]) -> None:
    """Refuse a search by tag that could miss a server's image: a backup that a scan has recovered may lack tags."""
    for image in images_in_use:
        if RESCANNED_KEY in image.labels:
            fix = f"give it one or more with `openstack image set --tag TAG {image_id(image.name)}`"
            raise refusals.conflict(f"your server's image {shown(image.title)} may have lost tags in an outage: {fix}")


async def _check_scanned(cloud: Cloud) -> None:
    """Refuse while a restored database may lack backups, because backup storage has not been scanned yet."""
    if MeShape.model_validate_json(await cloud.api.send("GET", "me", check_backups="true")).backups_incomplete:
        raise refusals.unavailable("we are checking our records of images after an outage: try again later")


async def _find_stored(cloud: Cloud, key: str) -> ImageShape | None:
    """Return the existing image with this id, as clients see it."""
    if is_uuid(key):
        async for image in cloud.api.each(ImageShape, "images"):
            if image_id(image.name) == key:
                return _as_known(image, await _oldest_server(cloud, image))
    return None


async def _oldest_server(cloud: Cloud, image: ImageShape) -> InstanceShape | None:
    """Return the first server that was made from a backup, and still has its system."""
    label = f"{pins.BACKUP}={image.name}"
    return await cloud.api.first(
        InstanceShape, "instances", lambda server: image_of(server)[0] == image.name, label=label
    )


def _as_known(image: ImageShape, server: InstanceShape | None) -> ImageShape:
    """Return a copy of an image as clients know it: with their name for it, and with a label for `os_hidden`.

    `server` is the oldest server that was created from the image, if any. While it exists, the image keeps the name
    that it had at that server's creation. If the image was listed then, it stays listed.

    The provider's images go by their names, because a title such as `Debian 13.2` changes.
    """
    title = image.title if image.backup_of and image.title else image.name
    is_hidden = image_views.is_hidden(image)
    if server is not None:
        _, title = image_of(server)
        is_hidden = is_hidden and pins.BACKUP_HIDDEN in server.labels
    # A label by which the customer has hidden or shown the image comes last, so it wins.
    hidden_label = image_views.with_field({}, "os_hidden", is_hidden)
    labels = hidden_label | image.labels
    return image.model_copy(update={"title": title, "labels": labels})


async def _view(cloud: Cloud, image: ImageShape) -> Json:
    return image_views.view(cloud, image, await _prices(cloud, [image]))


async def _prices(cloud: Cloud, found: list[ImageShape]) -> PricesShape | None:
    """Return the price list, if one of these images needs it and the caller may read it."""
    is_needed = cloud.me.self_service and any(image.licences for image in found)
    return await cloud.api.call(PricesShape, "GET", "prices") if is_needed else None


async def _relabel(cloud: Cloud, image: ImageShape, labels: Mapping[str, str], *, title: str | None = None) -> None:
    changed = {name: value for name, value in labels.items() if image.labels.get(name) != value}
    body = {"title": title, "set": changed, "remove": [name for name in image.labels if name not in labels]}
    await cloud.api.send("PATCH", f"images/{image.name}/labels", body)


async def _require_own_backup(cloud: Cloud, key: str) -> ImageShape:
    """Return the customer's own backup with this id, or refuse: no other image can be changed."""
    image = await _find_stored(cloud, key)
    if image is None:
        unstored_view = await show_image(key, cloud)  # of a backup in progress, or of a server's removed image
        if unstored_view["status"] == "saving":
            raise refusals.conflict("this image is still being saved: wait until it is active")
        raise refusals.not_found("image", key)
    if not image.backup_of:
        raise refusals.Refusal(403, f"the image {shown(image.name)} is public: you can change only your own")
    return image


async def _unstored_image_view(cloud: Cloud, instance: InstanceShape, key: str) -> Json | None:
    """Return the view of an image that is not stored, if this server was made from it or is creating it."""
    name, title = image_of(instance)
    if image_id(name) == key:
        return image_views.minimal_view(cloud, name, title=title, status="deactivated", created_at=instance.created_at)
    workflow = instance.workflow
    if workflow is None or workflow.image is None or image_id(workflow.image) != key:
        return None
    # The caller did not find the image. Either the backup has finished since then, or the image has been deleted.
    if workflow.state == "succeeded":
        image = await _find_stored(cloud, key)
        return None if image is None else await _view(cloud, image)
    return _unfinished_backup_view(cloud, instance, workflow)


def _unfinished_backup_view(cloud: Cloud, instance: InstanceShape, workflow: WorkflowShape) -> Json:
    """Return the view of a backup that is still running or has failed."""
    name = workflow.image or ""
    status = "killed" if workflow.ended_at else "saving"
    created_at = workflow.started_at or instance.changed_at
    return image_views.minimal_view(
        cloud, name, title=workflow.image_title or name, status=status, created_at=created_at
    )
