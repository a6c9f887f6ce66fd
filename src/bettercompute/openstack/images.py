"""Glance's images, and Nova's older view of them. They are the provider's images and the customer's backups.

An id is derived from our name of the image, so it stays when the provider replaces the file.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

from fastapi import APIRouter, Response

from bettercompute.models.images import ImageShape
from bettercompute.models.instances import InstanceShape
from bettercompute.openstack import pins, refusals
from bettercompute.openstack.bodies import Sent
from bettercompute.openstack.cloud import GIB, Caller, Cloud, Json, derived_id, is_uuid
from bettercompute.openstack.listing import Listing
from bettercompute.text.quoting import shown

__all__: list[str] = []

router = APIRouter()

# For a server that was imported or installed from an ISO file. No image can have this name.
_WITHOUT_IMAGE: Final = "+custom"
_NOVA_STATUSES: Final = {"killed": "ERROR", "deactivated": "DELETED"}


class _Change(Sent):
    op: Literal["add", "replace", "remove"]
    path: str
    value: Any = ""


def image_id(name: str) -> str:
    """Return the id of the image that we know by this name."""
    return derived_id("image", name)


def image_of(instance: InstanceShape) -> tuple[str, str]:
    """Return our name of a server's image, and the name that clients see. Restoring a backup changes neither."""
    backup = instance.labels.get(pins.BACKUP)
    if backup and (instance.image == backup or instance.system_image == instance.labels.get(pins.BACKUP_SYSTEM)):
        return backup, instance.labels.get(pins.BACKUP_TITLE, backup)
    name = instance.system_image or _WITHOUT_IMAGE
    return name, name


def pins_for(image: ImageShape) -> dict[str, str]:
    """Return the labels by which a server remembers that it was made from this image."""
    values = (image.name, image.title, image.system_image)
    return dict(zip(pins.OF_BACKUP, values, strict=True)) if image.backup_of else {}


async def image_to_order(cloud: Cloud, reference: str) -> ImageShape:
    """Return the image that a request names by its id or address."""
    key = reference.rpartition("/")[2]
    if (image := await _stored(cloud, key)) is None:
        raise refusals.unknown("image", key)
    return image


@router.get("/image/v2/images")
async def list_images(cloud: Caller, listing: Listing) -> Json:
    """List the images that a server can be made from."""
    listing.take("member_status")  # nothing is shared, so it selects nothing
    listing.rename(tag="tags")
    found = [_view(cloud, image) for image in await _listed(cloud)]
    visibility = listing.take("visibility")
    page, following = listing.page(one for one in found if visibility in {"", "all", one["visibility"]})
    more = {"next": following.removeprefix(f"{cloud.url}/image")} if following else {}
    return {"images": page, "first": "/v2/images", "schema": "/v2/schemas/images", **more}


@router.get("/image/v2/images/{key}")
async def show_image(key: str, cloud: Caller) -> Json:
    """Show an image. It may also be a backup in progress, or a removed image that a server still has."""
    if (image := await _stored(cloud, key)) is not None:
        return _view(cloud, image)
    if is_uuid(key):
        async for instance in cloud.api.each(InstanceShape, "instances"):
            if (view := await _known_by(cloud, instance, key)) is not None:
                return view
    raise refusals.missing("image", key)


@router.patch("/image/v2/images/{key}")
async def update_image(key: str, changes: list[_Change], cloud: Caller) -> Json:
    """Change the name or the properties of a backup."""
    image = await _own(cloud, key)
    title, labels, fields = image.title, dict(image.labels), _view(cloud, image.model_copy(update={"labels": {}}))
    for change in changes:
        name = change.path.removeprefix("/").replace("~1", "/").replace("~0", "~")
        if name == "name":
            title = change.value
        elif name in fields:
            if change.value != fields[name]:
                raise refusals.unsupported(f"changing an image's {name}")
        elif change.op == "remove":
            labels.pop(name, None)
        else:
            labels[name] = change.value
    if title != image.title and image.name in await _pinned_titles(cloud, f"{pins.BACKUP}={image.name}"):
        raise refusals.conflict("a server was made from this image, and Terraform would replace it: keep the name")
    removed = [name for name in image.labels if name not in labels]
    body = {"title": None if title == image.title else title, "set": labels, "remove": removed}
    await cloud.api.send("PATCH", f"images/{image.name}/labels", body)
    return await show_image(key, cloud)


@router.delete("/image/v2/images/{key}", status_code=204)
@router.delete("/compute/v2.1/images/{key}", status_code=204)
async def delete_image(key: str, cloud: Caller) -> None:
    """Delete a backup."""
    await cloud.api.send("DELETE", f"images/{(await _own(cloud, key)).name}")


@router.get("/compute/v2.1/images")
@router.get("/compute/v2.1/images/detail")
async def list_images_as_nova(cloud: Caller, listing: Listing) -> Response:
    """List images for clients that do not ask Glance."""
    found = (_as_nova(cloud, _view(cloud, image), image.labels) for image in await _listed(cloud))
    return listing.brief_or_detailed("images", found)


@router.get("/compute/v2.1/images/{key}")
async def show_image_as_nova(key: str, cloud: Caller) -> Json:
    """Show an image for clients that do not ask Glance."""
    if (image := await _stored(cloud, key)) is not None:
        return {"image": _as_nova(cloud, _view(cloud, image), image.labels)}
    return {"image": _as_nova(cloud, await show_image(key, cloud), {})}


async def _listed(cloud: Cloud) -> list[ImageShape]:
    pinned = await _pinned_titles(cloud, pins.BACKUP)
    return [_titled(image, pinned) for image in await cloud.api.every(ImageShape, "images")]


async def _stored(cloud: Cloud, key: str) -> ImageShape | None:
    if is_uuid(key):
        async for image in cloud.api.each(ImageShape, "images"):
            if image_id(image.name) == key:
                return _titled(image, await _pinned_titles(cloud, f"{pins.BACKUP}={image.name}"))
    return None


async def _pinned_titles(cloud: Cloud, label: str) -> dict[str, str]:
    """Return the names by which servers with this label know their images. The oldest server counts."""
    return dict(map(image_of, reversed(await cloud.api.every(InstanceShape, "instances", label=label))))


def _titled(image: ImageShape, pinned: Mapping[str, str]) -> ImageShape:
    """Give an image the name that clients see, which stays while a server has the image.

    The provider's images go by their names, because a title such as `Debian 13.2` changes.
    """
    title = image.title if image.backup_of and image.title else image.name
    return image.model_copy(update={"title": pinned.get(image.name, title)})


async def _own(cloud: Cloud, key: str) -> ImageShape:
    image = await _stored(cloud, key)
    if image is None:
        if (await show_image(key, cloud))["status"] == "saving":
            raise refusals.conflict("this image is still being saved: wait until it is active")
        raise refusals.missing("image", key)
    if not image.backup_of:
        raise refusals.Refusal(403, f"the image {shown(image.name)} is your provider's: you can change only your own")
    return image


async def _known_by(cloud: Cloud, instance: InstanceShape, key: str) -> Json | None:
    """Return the image with this id that the list has lacked, if this server has it or is making it."""
    name, title = image_of(instance)
    if image_id(name) == key:
        return _outline(cloud, name, title=title, status="deactivated", created_at=instance.created_at)
    work = instance.workflow
    if work is None or work.image is None or image_id(work.image) != key:
        return None
    if work.state == "succeeded":  # since the list was read, or it has been deleted
        image = await _stored(cloud, key)
        return None if image is None else _view(cloud, image)
    status, created_at = "killed" if work.ended_at else "saving", work.started_at or instance.changed_at
    return _outline(cloud, work.image, title=work.image_title or work.image, status=status, created_at=created_at)


def _outline(cloud: Cloud, name: str, *, title: str, status: str, created_at: str) -> Json:
    key, created_at = image_id(name), f"{created_at[:19]}Z"
    return {
        "id": key,
        "name": title,
        "status": status,
        "visibility": "private",
        "owner": cloud.project_id,
        "protected": False,
        "os_hidden": False,
        "container_format": "bare",
        "disk_format": "qcow2",
        "checksum": None,
        "size": None,
        "min_disk": 0,
        "min_ram": 0,
        "tags": [],
        "created_at": created_at,
        "updated_at": created_at,
        "self": f"/v2/images/{key}",
        "file": f"/v2/images/{key}/file",
        "schema": "/v2/schemas/image",
    }


def _view(cloud: Cloud, image: ImageShape) -> Json:
    view = _outline(cloud, image.name, title=image.title, status="active", created_at=image.created_at)
    view |= {"disk_format": image.format, "size": image.size_bytes, "min_disk": -(-(image.disk_bytes or 0) // GIB)}
    if not image.owner:
        view |= {"visibility": "public", "owner": derived_id("provider").replace("-", "")}
    properties = {"os_admin_user": image.default_user, "instance_uuid": image.backup_of}
    return image.labels | {name: value for name, value in properties.items() if value} | view


def _as_nova(cloud: Cloud, view: Json, labels: Mapping[str, str]) -> Json:
    return {
        "id": view["id"],
        "name": view["name"],
        "status": _NOVA_STATUSES.get(view["status"], view["status"].upper()),
        "progress": 100 if view["status"] == "active" else 0,
        "minDisk": view["min_disk"],
        "minRam": 0,
        "metadata": labels,
        "created": view["created_at"],
        "updated": view["updated_at"],
        "links": cloud.links(f"/compute/v2.1/images/{view['id']}"),
    }
