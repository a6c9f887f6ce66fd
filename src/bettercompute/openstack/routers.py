"""Serve Neutron's routers.

Each Neutron router is a router of our native API. Setting its external gateway turns on that router's `nat` flag. Its
interfaces are the subnets that it serves, which all belong to one private network. Fields that only Neutron
has are stored in the router's labels, whose keys are in `pins`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final

from fastapi import APIRouter, Response

from bettercompute.models.networks import PrivateNetworkShape
from bettercompute.models.routers import RouterShape
from bettercompute.openstack import (
    external_network,
    networks,
    pins,
    port_views,
    refusals,
    subnets,
    tags,
)
from bettercompute.openstack.bodies import RequestBody, Resource
from bettercompute.openstack.cloud import Caller, Cloud, Json, derived_id
from bettercompute.openstack.listing import Listing
from bettercompute.openstack.subnets import Subnet

__all__: list[str] = []

router = APIRouter(prefix="/network/v2.0/routers")

DEVICE_OWNER: Final = "network:router_interface"
_PATH: Final = "routers"
_GATEWAY: Final = "openstack/gateway"
"""The label that stores which network id the client gave as the external gateway."""
# Each host does NAT for its own servers, so a router has no external IP address. But Terraform configurations index
# this list, so it holds a placeholder.
_EXTERNAL_IPS: Final = [{"subnet_id": networks.SHARED_SUBNETS[4], "ip_address": "0.0.0.0"}]  # noqa: S104 - not bound


class _Gateway(RequestBody):
    # `fixed` has the fields that cannot be changed, each with its accepted values.
    fixed: ClassVar[dict[str, tuple[Any, ...]]] = {"enable_snat": (True,), "external_fixed_ips": ([], _EXTERNAL_IPS)}

    network_id: str | None = None


class _Fields(Resource):
    fixed: ClassVar[dict[str, tuple[Any, ...]]] = {"admin_state_up": (True,)}

    name: str | None = None
    description: str | None = None
    external_gateway_info: _Gateway | None = None

    def labels(self) -> dict[str, str | None]:
        """Return the labels that the request sets. None leaves a label unchanged, and an empty text removes it."""
        gateway = (self.external_gateway_info or _Gateway()).network_id or ""
        if gateway not in ("", external_network.ID, networks.SHARED_ID):
            raise refusals.unknown_reference("external network", gateway)
        return {
            pins.DESCRIPTION: self.description,
            pins.UNNAMED: "true" if self.name == "" else None,
            _GATEWAY: gateway if "external_gateway_info" in self.model_fields_set else None,
        }


class _Body(RequestBody):
    router: _Fields


class _Interface(RequestBody):
    subnet_id: str | None = None
    port_id: str | None = None


async def interfaces(cloud: Cloud) -> list[Json]:
    """Return the ports of the customer's routers."""
    attached = [candidate for candidate in await cloud.api.every(RouterShape, _PATH) if candidate.network_id]
    all_networks = await cloud.api.every(PrivateNetworkShape, networks.PATH) if attached else []
    return [
        _port(cloud, native_router, subnet)
        for native_router in attached
        for subnet in _subnets_of(native_router, all_networks)
    ]


@router.get("")
async def list_routers(cloud: Caller, listing: Listing) -> Response:
    """List routers."""
    # This call refuses while a restored database lacks a network, because that network's router may be missing too.
    await networks.list_private_networks(cloud)
    return listing.answer(
        "routers", [_view(cloud, native_router) for native_router in await cloud.api.every(RouterShape, _PATH)]
    )


@router.post("", status_code=201)
async def create_router(body: _Body, cloud: Caller) -> Json:
    """Add a router without a network."""
    body.router.check(cloud)
    labels = pins.drop_empty_labels(body.router.labels() | {pins.UNNAMED: None if body.router.name else "true"})
    payload = {"title": body.router.name or "", "labels": labels, "nat": _GATEWAY in labels}
    return {"router": _view(cloud, await cloud.api.call(RouterShape, "POST", _PATH, payload))}


@router.get("/{key}")
async def show_router(key: str, cloud: Caller, listing: Listing) -> Json:
    """Show a router."""
    return {"router": listing.narrowed(_view(cloud, await _get_router(cloud, key)))}


@router.put("/{key}")
async def change_router(key: str, body: _Body, cloud: Caller) -> Json:
    """Change the name or the description, or set or clear the gateway."""
    native_router = await _get_router(cloud, key)
    labels = body.router.labels()
    body.router.check(cloud, _view(cloud, native_router))
    # None: the request does not mention the gateway. An empty label: it clears the gateway.
    nat = None if labels[_GATEWAY] is None else bool(labels[_GATEWAY])
    change = {**pins.build_label_request(labels, title=body.router.name), "nat": nat}
    return {"router": _view(cloud, await _change(cloud, native_router, change))}


@router.delete("/{key}", status_code=204)
async def delete_router(key: str, cloud: Caller) -> None:
    """Remove a router that has no interface."""
    await cloud.api.send("DELETE", f"{_PATH}/{(await _get_router(cloud, key)).router_id}")


@router.put("/{key}/add_router_interface")
async def add_interface(key: str, body: _Interface, cloud: Caller) -> Json:
    """Attach a subnet. Its servers get their way out, also those that run already."""
    native_router = await _get_router(cloud, key)
    if body.port_id or not body.subnet_id:
        raise refusals.unsupported("a router's interface without a subnet_id, or with a port", "give only subnet_id")
    if (subnet := await subnets.find(cloud, body.subnet_id)) is None:
        raise refusals.unknown_reference("subnet of your own", body.subnet_id)
    if subnet.shape.gateway == "":
        raise refusals.invalid("a router's subnet must have a gateway: give the subnet a gateway_ip")
    await _change(cloud, native_router, {"network": subnet.network.name, "subnet": subnet.shape.range})
    return _interface_view(cloud, native_router, subnet)


@router.put("/{key}/remove_router_interface")
async def remove_interface(key: str, body: _Interface, cloud: Caller) -> Json:
    """Detach a subnet, also one that has servers."""
    native_router = await _get_router(cloud, key)
    if not (given_ids := pins.drop_empty_labels(body.model_dump())):
        raise refusals.invalid("the interface is not named: give subnet_id or port_id")
    for subnet in _subnets_of(native_router, await cloud.api.every(PrivateNetworkShape, networks.PATH)):
        interface = _interface_view(cloud, native_router, subnet)
        if given_ids.items() <= interface.items():  # the interface matches each id that the client gave
            # An empty network detaches the subnet.
            await _change(cloud, native_router, {"network": "", "subnet": subnet.shape.range})
            return interface
    raise refusals.not_found("interface of this router", min(given_ids.values()))


async def _labels(cloud: Cloud, key: str) -> Mapping[str, str]:
    return (await _get_router(cloud, key)).labels


async def _set_labels(cloud: Cloud, key: str, labels: Mapping[str, str]) -> None:
    await _change(cloud, await _get_router(cloud, key), pins.build_label_request(labels))


tags.add_routes(router, "/{key}", _labels, _set_labels)


async def _get_router(cloud: Cloud, key: str) -> RouterShape:
    if (native_router := await cloud.api.find(RouterShape, _PATH, key)) is None:
        await networks.check_none_lost_in_restore(cloud, key)
        raise refusals.not_found("router", key)
    return native_router


async def _change(cloud: Cloud, native_router: RouterShape, change: Json) -> RouterShape:
    return await cloud.api.call(RouterShape, "PATCH", f"{_PATH}/{native_router.router_id}", change)


def _subnets_of(native_router: RouterShape, all_networks: Sequence[PrivateNetworkShape]) -> list[Subnet]:
    network_subnets = (
        Subnet(network, subnet)
        for network in all_networks
        if network.network_id == native_router.network_id
        for subnet in network.subnets
    )
    # A router without `ranges` serves all subnets of its network.
    return [
        subnet for subnet in network_subnets if not native_router.ranges or subnet.shape.range in native_router.ranges
    ]


def _interface_view(cloud: Cloud, native_router: RouterShape, subnet: Subnet) -> Json:
    return {
        **cloud.owner_fields,
        "id": native_router.router_id,
        "port_id": derived_id("port", native_router.router_id, subnet.id),
        "network_id": subnet.network.network_id,
        "subnet_id": subnet.id,
        "subnet_ids": [subnet.id],
    }


def _port(cloud: Cloud, native_router: RouterShape, subnet: Subnet) -> Json:
    interface = _interface_view(cloud, native_router, subnet)
    # The port has no MAC address, and its only IP address is the subnet's gateway.
    port = port_views.build_base_port(
        cloud, interface["port_id"], interface["network_id"], "", {subnet.gateway or "": subnet.id}
    )
    return port | {"device_id": native_router.router_id, "device_owner": DEVICE_OWNER, "status": "ACTIVE"}


def _view(cloud: Cloud, native_router: RouterShape) -> Json:
    gateway = {
        "network_id": native_router.labels.get(_GATEWAY, external_network.ID),
        "enable_snat": True,
        "external_fixed_ips": _EXTERNAL_IPS,
    }
    return {
        **cloud.owner_fields,
        "id": native_router.router_id,
        "name": native_router.title or ("" if pins.UNNAMED in native_router.labels else native_router.name),
        "description": native_router.labels.get(pins.DESCRIPTION, ""),
        "status": "ACTIVE",
        "admin_state_up": True,
        "external_gateway_info": gateway if native_router.nat else None,
        "routes": [],
        "availability_zone_hints": [],
        "tags": tags.from_labels(native_router.labels),
    }
