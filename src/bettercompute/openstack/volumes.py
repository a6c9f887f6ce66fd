"""Cinder's volumes are the volumes of storage pools.

Terraform replaces a volume, and so deletes its data, if its type or its zone changes. A restore of the database can
forget a volume's labels. So all volumes have one type, and the zone is encoded in the volume's native name. The
storage agent stores that name too, so it survives a restore.

Cinder's metadata is stored as labels. The module `pins` defines our reserved labels, which are not shown as metadata.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, ClassVar, Final

from fastapi import APIRouter, Depends, Request, Response
from pydantic import AliasChoices, Field, TypeAdapter, ValidationError

from bettercompute.models.billing import PlanShape
from bettercompute.models.locations import LocationShape
from bettercompute.models.volumes import PoolVolumeShape
from bettercompute.openstack import images, pins, refusals
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import GIB, Caller, Cloud, Json
from bettercompute.openstack.image_views import image_id
from bettercompute.openstack.listing import Listing
from bettercompute.protocol.statuses import Code
from bettercompute.text.quoting import shown

__all__: list[str] = []

_ID: Final = re.compile(r"vol-[0-9a-f]{16}")
_ZONED_NAME: Final = re.compile(r"volume-[0-9a-f]{8}-in-(?P<zone>[a-z0-9-]{0,44}[a-z0-9])")
TYPE: Final = "__DEFAULT__"
# A metadata key with the effect of the `flavor` scheduler hint. Terraform can add metadata in place, whereas a new hint
# makes it replace the volume.
_FOR_FLAVOR: Final = "for_flavor"
_TEXTS: Final = TypeAdapter(dict[str, str])
_STATUSES: Final = {"detached": "available", "attached": "in-use", "growing": "extending", "failed": "error"}


async def check_scanned(cloud: Caller) -> None:
    """Refuse while the records of volumes are incomplete: after a 404, Terraform would order an empty volume."""
    if cloud.me.volumes_incomplete:
        raise refusals.unavailable("we are checking our records of volumes after an outage: try again later")


router = APIRouter(prefix="/volume/v3/volumes", dependencies=[Depends(check_scanned)])


class _Described(RequestBody):
    name: str | None = Field(default=None, validation_alias=AliasChoices("name", "display_name"))
    description: str | None = Field(default=None, validation_alias=AliasChoices("description", "display_description"))
    metadata: dict[str, str] | None = None


class _Order(_Described):
    # `fixed` has the only values that these request fields may have.
    # Older versions of the `openstack` command send both statuses.
    fixed: ClassVar[dict[str, tuple[Any, ...]]] = {
        "volume_type": ("", TYPE),
        "status": ("creating",),
        "attach_status": ("detached",),
    }

    size: int = Field(ge=1)
    availability_zone: str | None = None
    image: str | None = Field(default=None, alias="imageRef")


class _Hints(RequestBody):
    flavor: str | None = None
    """Selects the storage pool if there are several. No client reads a hint back, so it is not stored."""


class _NewVolume(RequestBody):
    volume: _Order
    hints: _Hints | None = Field(default=None, alias="OS-SCH-HNT:scheduler_hints")


class _VolumeChange(RequestBody):
    volume: _Described


class _Metadata(RequestBody):
    metadata: dict[str, str]


class _Item(RequestBody):
    meta: dict[str, str]


class _NewSize(RequestBody):
    new_size: int = Field(ge=1)


class _Action(RequestBody):
    extend: _NewSize | None = Field(default=None, alias="os-extend")


async def find(cloud: Cloud, key: str) -> PoolVolumeShape | None:
    """Return the volume with this id."""
    volume = await cloud.api.find(PoolVolumeShape, "volumes", key, is_id=_ID.fullmatch)
    return volume if volume is not None and volume.volume_id == key else None  # a name may look like an id


async def _volume(key: str, cloud: Caller) -> PoolVolumeShape:
    if (volume := await find(cloud, key)) is None:
        raise refusals.not_found("volume", key)
    return volume


Volume = Annotated[PoolVolumeShape, Depends(_volume)]


@router.get("")
@router.get("/detail")
async def list_volumes(cloud: Caller, listing: Listing) -> Response:
    """List volumes."""
    required_metadata = _metadata_filter(listing.take("metadata") or "{}").items()
    found = (
        _view(cloud, volume)
        for volume in await cloud.api.every(PoolVolumeShape, "volumes")
        if required_metadata <= volume.labels.items()
    )
    return listing.brief_or_detailed("volumes", found)


@router.post("", status_code=202)
async def create_volume(body: _NewVolume, cloud: Caller) -> Json:
    """Order an empty volume, or one that a server can boot from."""
    order = body.volume
    # The client's name becomes the title, and `name` is the native one. If that is empty, our API chooses it.
    name = "" if order.name else f"volume-{secrets.token_hex(4)}"
    flavor = (body.hints or _Hints()).flavor or (order.metadata or {}).get(_FOR_FLAVOR)
    if order.availability_zone and order.availability_zone != cloud.region:
        name = await _name_in_zone(cloud, order.availability_zone, flavor=flavor)
    # A missing name is passed on as an empty one, so that `_labels_for` marks the volume as unnamed.
    named_order = order.model_copy(update={"name": order.name or ""})
    payload = {
        "name": name,
        "title": order.name or "",
        "labels": _labels_for(named_order, current={}),
        "size_bytes": order.size * GIB,
        "plan": flavor,
        "image": (await images.resolve_image(cloud, order.image)).name if order.image else "",
    }
    try:
        return {"volume": _brief_view(cloud, await cloud.api.call(PoolVolumeShape, "POST", "volumes", payload))}
    except refusals.Refusal as refusal:
        if refusal.code != Code.NAME_AMBIGUOUS:
            raise
    # The native API found several storage pools. Its own message would name a field that these clients cannot send.
    fix = f"give the metadata {_FOR_FLAVOR}=NAME, with the flavor of the server that the volume is for"
    raise refusals.invalid(f"your flavors have several kinds of storage: {fix}")


@router.get("/{key}")
async def show_volume(cloud: Caller, volume: Volume) -> Json:
    """Show a volume."""
    return {"volume": _view(cloud, volume)}


@router.put("/{key}")
async def change_volume(body: _VolumeChange, cloud: Caller, volume: Volume) -> Json:
    """Replace the name, the description or all metadata."""
    labels = _labels_for(body.volume, volume.labels)
    changed = await _relabel(cloud, volume, labels, remove=volume.labels, title=body.volume.name)
    return {"volume": _brief_view(cloud, changed)}


@router.delete("/{key}")
async def delete_volume(cloud: Caller, volume: Volume) -> Response:
    """Delete a detached volume with its data."""
    await cloud.api.send("DELETE", f"volumes/{volume.volume_id}")
    return Response(status_code=202)


@router.post("/{key}/action")
async def act(body: _Action, cloud: Caller, volume: Volume) -> Response:
    """Grow a volume, which may be attached."""
    if body.extend is None:
        raise refusals.unsupported("this action on a volume", "it has os-extend")
    await cloud.api.send("POST", f"volumes/{volume.volume_id}/grow", {"size_bytes": body.extend.new_size * GIB})
    return Response(status_code=202)


@router.get("/{key}/metadata")
async def list_metadata(volume: Volume) -> Json:
    """Show all metadata."""
    return {"metadata": pins.metadata_in(volume.labels)}


@router.post("/{key}/metadata")
@router.put("/{key}/metadata")
async def set_metadata(body: _Metadata, cloud: Caller, volume: Volume, request: Request) -> Json:
    """Set some items. PUT removes the others."""
    others = pins.metadata_in(volume.labels) if request.method == "PUT" else {}
    return await list_metadata(await _relabel(cloud, volume, pins.validate_metadata(body.metadata), remove=others))


@router.get("/{key}/metadata/{name:path}")
async def show_item(name: str, volume: Volume) -> Json:
    """Show one item."""
    if name not in pins.metadata_in(volume.labels):
        raise refusals.not_found("item of metadata", name)
    return {"meta": {name: volume.labels[name]}}


@router.put("/{key}/metadata/{name:path}")
async def set_item(name: str, body: _Item, cloud: Caller, volume: Volume) -> Json:
    """Set one item."""
    if list(body.meta) != [name]:
        raise refusals.invalid("the body has other keys than the address: send that one item")
    return await show_item(name, await _relabel(cloud, volume, pins.validate_metadata(body.meta), remove=()))


@router.delete("/{key}/metadata/{name:path}")
async def remove_item(name: str, cloud: Caller, volume: Volume) -> Response:
    """Remove one item."""
    await show_item(name, volume)  # refuses an unknown item
    await _relabel(cloud, volume, {}, remove=[name])
    return Response()


async def _name_in_zone(cloud: Cloud, zone: str, *, flavor: str | None) -> str:
    """Return our name for a new volume, or refuse a zone in which no server could attach it."""
    plans = await cloud.api.every(PlanShape, "plans")
    suitable_plans = {plan.name for plan in plans if plan.takes_volumes and flavor in {None, "", plan.name}}
    sites = [
        location.site
        for location in await cloud.api.every(LocationShape, "locations")
        if suitable_plans.intersection(location.plans)
    ]
    name = f"volume-{secrets.token_hex(4)}-in-{zone}"
    if zone not in sites or not _ZONED_NAME.fullmatch(name):
        raise refusals.unsupported(f"such a volume in the zone {shown(zone)}", "choose another zone, or leave it out")
    return name


def _metadata_filter(text: str) -> dict[str, str]:
    """Parse the `metadata` filter, which Cinder's clients write as Python prints a dictionary."""
    try:
        return _TEXTS.validate_json(text if '"' in text else text.replace("'", '"'))
    except ValidationError:
        raise refusals.invalid('the filter metadata cannot be read: write it as {"key": "value"}') from None


def _labels_for(sent: _Described, current: Mapping[str, str]) -> dict[str, str]:
    """Return all labels of a volume after a request."""
    reserved = {key: value for key, value in current.items() if key not in pins.metadata_in(current)}
    if sent.name is not None:
        # `UNNAMED` hides our generated name from a client that gave none. An empty value removes a reserved label.
        reserved[pins.UNNAMED] = "" if sent.name else "true"
    if sent.description is not None:
        reserved[pins.DESCRIPTION] = sent.description
    metadata = pins.metadata_in(current) if sent.metadata is None else pins.validate_metadata(sent.metadata)
    return metadata | {key: value for key, value in reserved.items() if value}


async def _relabel(
    cloud: Cloud, volume: PoolVolumeShape, labels: Mapping[str, str], *, remove: Iterable[str], title: str | None = None
) -> PoolVolumeShape:
    """Set `labels`, and remove the keys in `remove`, except those that are also in `labels`."""
    change = {"title": title, "set": labels, "remove": [name for name in remove if name not in labels]}
    return await cloud.api.call(PoolVolumeShape, "PATCH", f"volumes/{volume.volume_id}/labels", change)


def _view(cloud: Cloud, volume: PoolVolumeShape) -> Json:
    source = {"volume_image_metadata": {"image_id": image_id(volume.image)}} if volume.image else {}
    return _brief_view(cloud, volume) | source | {"os-vol-tenant-attr:tenant_id": cloud.project_id}


def _brief_view(cloud: Cloud, volume: PoolVolumeShape) -> Json:
    """Return the shorter view of a volume that answers a creation or an update."""
    key = volume.volume_id
    attachment = {"id": key, "attachment_id": key, "volume_id": key, "server_id": volume.instance_id}
    return {
        "id": key,
        "name": volume.title or ("" if pins.UNNAMED in volume.labels else volume.name),
        "description": volume.labels.get(pins.DESCRIPTION, ""),
        "metadata": pins.metadata_in(volume.labels),
        "size": -(-volume.size_bytes // GIB),  # rounded up
        "status": _STATUSES.get(volume.state, volume.state),
        "attachments": [{**attachment, "device": volume.device, "host_name": None}] if volume.instance_id else [],
        "availability_zone": zoned["zone"] if (zoned := _ZONED_NAME.fullmatch(volume.name)) else cloud.region,
        "volume_type": TYPE,
        "bootable": "true" if volume.image else "false",
        "encrypted": False,
        "multiattach": False,
        **dict.fromkeys(("snapshot_id", "source_volid", "consistencygroup_id", "replication_status", "updated_at")),
        "user_id": cloud.project_id,
        "created_at": volume.created_at.removesuffix("Z"),  # Terraform fails on a time zone
        "links": cloud.links(f"/volume/v3/volumes/{key}"),
    }
