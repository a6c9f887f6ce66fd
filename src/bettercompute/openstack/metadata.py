"""A server's metadata are its labels."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from fastapi import APIRouter

from bettercompute.models.instances import InstanceShape
from bettercompute.openstack import pins, refusals
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.server_views import Server

__all__: list[str] = []

router = APIRouter(prefix="/compute/v2.1/servers/{key}/metadata")


class _Metadata(RequestBody):
    metadata: dict[str, str]


class _Item(RequestBody):
    meta: dict[str, str]


async def relabel(
    cloud: Cloud,
    server: InstanceShape,
    labels: Mapping[str, str],
    *,
    remove: Iterable[str] = (),
    title: str | None = None,
) -> InstanceShape:
    """Set `labels`, and remove the keys in `remove`, except those that are also in `labels`."""
    change = {"title": title, "set": labels, "remove": [name for name in remove if name not in labels]}
    return await cloud.api.call(InstanceShape, "PATCH", f"instances/{server.instance_id}/labels", change)


@router.get("")
async def list_metadata(server: Server) -> Json:
    """Show all metadata."""
    return {"metadata": pins.metadata_in(server.labels)}


@router.post("")
async def update_metadata(body: _Metadata, cloud: Caller, server: Server) -> Json:
    """Set some items, and keep the others."""
    return await list_metadata(await relabel(cloud, server, pins.validate_metadata(body.metadata)))


@router.put("")
async def replace_metadata(body: _Metadata, cloud: Caller, server: Server) -> Json:
    """Set some items, and remove the others."""
    changed = await relabel(
        cloud, server, pins.validate_metadata(body.metadata), remove=pins.metadata_in(server.labels)
    )
    return await list_metadata(changed)


@router.get("/{name:path}")
async def show_item(name: str, server: Server) -> Json:
    """Show one item."""
    return {"meta": {name: _require_value(server, name)}}


@router.put("/{name:path}")
async def set_item(name: str, body: _Item, cloud: Caller, server: Server) -> Json:
    """Set one item."""
    if list(body.meta) != [name]:
        raise refusals.invalid("the body and the path name different keys: send only the key of the path")
    return await show_item(name, await relabel(cloud, server, pins.validate_metadata(body.meta)))


@router.delete("/{name:path}", status_code=204)
async def remove_item(name: str, cloud: Caller, server: Server) -> None:
    """Remove one item."""
    _require_value(server, name)
    await relabel(cloud, server, {}, remove=[name])


def _require_value(server: InstanceShape, name: str) -> str:
    if (value := pins.metadata_in(server.labels).get(name)) is None:
        raise refusals.not_found("item of metadata", name)
    return value
