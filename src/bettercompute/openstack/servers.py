"""Create, list, rename and delete servers.

Each Nova server is an instance of our native API. Values that only OpenStack has, such as the name of the key pair, are
stored in the instance's labels, whose keys `pins` defines.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Literal

from fastapi import APIRouter, Response
from pydantic import AliasChoices, Field
from starlette.responses import JSONResponse

from bettercompute.models.instances import InstanceShape
from bettercompute.openstack import (
    associations,
    block_devices,
    flavors,
    images,
    name_patterns,
    nics,
    pins,
    port_views,
    refusals,
    server_groups,
    server_views,
    tags,
)
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.listing import Listing
from bettercompute.openstack.nics import Nic
from bettercompute.openstack.server_fields import ServerFields
from bettercompute.openstack.server_views import Server
from bettercompute.vms.labels import hostname_from_title

__all__: list[str] = []

router = APIRouter(prefix="/compute/v2.1/servers")


class _Named(RequestBody):
    name: str


class _Order(ServerFields):
    # `fixed` lists the accepted values of fields that have no effect here. Any value of `config_drive` is accepted,
    # because cloud-init always reads from a drive.
    fixed: ClassVar[dict[str, tuple[Any, ...]]] = ServerFields.fixed | {
        "config_drive": (True, False, "", "true", "True", "false", "False")
    }

    name: str = Field(min_length=1)
    flavor: str = Field(alias="flavorRef")
    image: str | None = Field(default=None, alias="imageRef")
    password: str | None = Field(default=None, alias="adminPass")
    key_name: str | None = None
    user_data: str | None = None
    metadata: dict[str, str] | None = None
    availability_zone: str | None = None
    networks: list[Nic] | Literal["auto"] | None = None
    security_groups: list[_Named] | None = None
    block_device_mapping_v2: list[block_devices.Device] | None = None
    tag_list: tags.Tags | None = Field(default=None, alias="tags")
    min_count: int = 1
    max_count: int = 1


class _NewServer(RequestBody):
    server: _Order
    hints: server_groups.Hints | None = Field(
        default=None, validation_alias=AliasChoices("os:scheduler_hints", "OS-SCH-HNT:scheduler_hints")
    )


class _Renamed(ServerFields):
    name: str | None = Field(default=None, min_length=1)


class _ServerChange(RequestBody):
    server: _Renamed


@router.get("")
@router.get("/detail")
async def list_servers(cloud: Caller, listing: Listing) -> Response:
    """List servers, the oldest first."""
    # `take` returns a query parameter that this route applies itself, or an empty string.
    name = listing.take("name")
    address = listing.take("ip") or listing.take("ip6")
    flavor, image, status = listing.take("flavor"), listing.take("image"), listing.take("status").upper()
    required_tags = set(filter(None, listing.take("tags").split(",")))
    name_patterns.check(f"{name} {address}")  # refuses unsupported syntax in either pattern
    listing.rename(availability_zone="OS-EXT-AZ:availability_zone", uuid="id", project_id="tenant_id")
    after_id, rows_min = listing.take_window()

    def is_wanted(server: Json) -> bool:
        addresses = (item["addr"] for network in server["addresses"].values() for item in network)
        return (
            name_patterns.is_like(server["name"], name)
            and required_tags.issubset(server.get("tags", ()))
            and status in {"", server["status"]}
            # A flavor or an image may be given as a URL that ends with its id.
            and flavor.rpartition("/")[2] in {"", server["flavor"]["id"]}
            and image.rpartition("/")[2] in {"", server["image"]["id"]}
            and (not address or any(name_patterns.is_like(item, address) for item in addresses))
        )

    found: list[Json] = []
    query = {"after": after_id} if after_id else {}
    async for page in cloud.api.pages(InstanceShape, "instances", query, first_rows=rows_min):
        found += filter(is_wanted, (server_views.view(cloud, item) for item in page))
        if listing.is_full(found):
            break
    return listing.brief_or_detailed("servers", found)


@router.post("")
async def create_server(body: _NewServer, cloud: Caller) -> Response:
    """Order an instance."""
    order = body.server
    if (order.min_count, order.max_count) != (1, 1):
        raise refusals.unsupported("several servers in one request", "create them one by one")
    plan = await flavors.resolve_plan(cloud, order.flavor)
    image, disks = await block_devices.resolve_image_and_disks(
        cloud, order.block_device_mapping_v2 or (), plan, image_id=order.image
    )
    wanted = order.networks if isinstance(order.networks, list) else []
    groups = [group.name for group in order.security_groups or ()]
    networking, network_labels = await nics.build_order_fields(cloud, wanted, groups, is_nat=plan.nat)
    # The zone that is named like the region stands for any site.
    site = None if order.availability_zone in {None, "", cloud.region} else order.availability_zone
    payload = {
        "title": order.name,
        "hostname": hostname_from_title(order.name),  # not the instance's name, which gets a suffix if it is taken
        "plan": plan.name,
        "root_only": True,  # if the image is a backup, restore its root disk without its volumes
        **disks,
        "spread_group": await server_groups.resolve_group_id(cloud, body.hints),
        "site": site,
        **networking,
        "password": order.password or None,
        "ssh_key_names": [order.key_name] if order.key_name else [],
        "user_data": order.user_data or None,
        "labels": pins.validate_metadata(order.metadata or {})
        | (images.source_image_labels(image) if image else {})
        | block_devices.volume_backed_labels(order.block_device_mapping_v2 or ())
        | network_labels
        | {pins.KEY: order.key_name or ""}  # even if empty: it also marks a server that this API has created
        | pins.drop_empty_labels({pins.ZONE: order.availability_zone, **order.access_labels()})
        | tags.replace_in_labels({}, order.tag_list or ()),
    }
    server = await cloud.api.call(InstanceShape, "POST", "instances", payload)
    await associations.sync_floating_ips_with_ports(cloud, server)
    key = server.instance_id
    created = {"id": key, "links": cloud.links(f"/compute/v2.1/servers/{key}"), "OS-DCF:diskConfig": "AUTO"}
    return JSONResponse({"server": created}, 202, headers={"location": f"{cloud.url}/compute/v2.1/servers/{key}"})


@router.get("/{key}")
async def show_server(cloud: Caller, server: Server) -> Json:
    """Show a server until its host has confirmed its deletion."""
    return {"server": server_views.view(cloud, server)}


@router.put("/{key}")
async def rename_server(body: _ServerChange, cloud: Caller, server: Server) -> Json:
    """Change the title or the access addresses. The guest keeps its host name."""
    change = pins.build_label_request(body.server.access_labels(), title=body.server.name)
    renamed = await cloud.api.call(InstanceShape, "PATCH", f"instances/{server.instance_id}/labels", change)
    return {"server": server_views.brief_view(cloud, renamed)}


@router.delete("/{key}", status_code=204)
async def delete_server(cloud: Caller, server: Server) -> None:
    """Delete a server with its disks. Its volumes stay, unless its order says otherwise."""
    await cloud.api.send("DELETE", f"instances/{server.instance_id}")


@router.get("/{key}/ips")
async def list_addresses(server: Server) -> Json:
    """List a server's IP addresses by network."""
    return {"addresses": port_views.brief_addresses_of(server)}


@router.get("/{key}/ips/{network}")
async def list_addresses_in(network: str, server: Server) -> Json:
    """List a server's IP addresses in one network."""
    if (found := port_views.brief_addresses_of(server).get(network)) is None:
        raise refusals.not_found("network of this server", network)
    return {network: found}


async def _labels(cloud: Cloud, key: str) -> Mapping[str, str]:
    return (await server_views.get(key, cloud)).labels


async def _set_labels(cloud: Cloud, key: str, labels: Mapping[str, str]) -> None:
    await cloud.api.send("PATCH", f"instances/{key}/labels", pins.build_label_request(labels))


tags.add_routes(router, "/{key}", _labels, _set_labels)
