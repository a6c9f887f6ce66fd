"""Floating IPs, as Neutron and Nova show them. Each is a floating IPv4 address, assigned with one-to-one NAT.

Neutron sees one external network, whose subnets are our IP pools. A view is a resource as the JSON that OpenStack
clients get. Ports are passed around as views, and a port's `device_id` is the id of its server or router, if any.
An address's label `PORT_LABEL` names its port, so that it can be associated with a port that has no server yet.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Final

from fastapi import APIRouter, Response

from bettercompute.models.addresses import AddressShape
from bettercompute.models.instances import InstanceShape
from bettercompute.openstack import (
    associations,
    external_network,
    networks,
    pins,
    ports,
    refusals,
    routers,
    shared_addresses,
    tags,
)
from bettercompute.openstack.bodies import RequestBody, Resource
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.listing import Listing
from bettercompute.openstack.refusals import Refusal
from bettercompute.text.uuids import is_uuid

__all__: list[str] = []

router = APIRouter()

_NEUTRON: Final = "/network/v2.0/floatingips"
_NOVA: Final = "/compute/v2.1/os-floating-ips"
_STATUSES: Final = {"assigned": "ACTIVE", "failed": "ERROR"}
_ONLY_EXTERNAL: Final = f"floating IPs come only from the network {external_network.NAME}: give that one"


class _Fields(Resource):
    port_id: str | None = None
    fixed_ip_address: str | None = None
    description: str | None = None


class _Order(_Fields):
    floating_network_id: str
    subnet_id: str | None = None


class _New(RequestBody):
    floatingip: _Order


class _Change(RequestBody):
    floatingip: _Fields


class _NovaOrder(RequestBody):
    pool: str | list[str] | None = None
    """Ansible sends a list, of which any pool is acceptable."""


@router.get(_NEUTRON)
async def list_floating_ips(cloud: Caller, listing: Listing, floating_ip_address: str = "") -> Response:
    """List floating IPs. Terraform searches by address to learn whether one is gone."""
    found = await associations.list_floating_ips(cloud)
    if floating_ip_address and all(address.address != floating_ip_address for address in found):
        _check_hosts_reported(cloud)
    return listing.answer("floatingips", await _views(cloud, found))


@router.post(_NEUTRON, status_code=201)
async def create_floating_ip(body: _New, cloud: Caller) -> Json:
    """Add an address. It is billed from now on."""
    body.floatingip.check(cloud)
    if body.floatingip.floating_network_id != external_network.ID:
        raise refusals.invalid(_ONLY_EXTERNAL)
    return {"floatingip": await _view(cloud, await _allocate(cloud, body.floatingip))}


@router.get(f"{_NEUTRON}/{{key}}")
async def show_floating_ip(key: str, cloud: Caller, listing: Listing) -> Json:
    """Show a floating IP."""
    return {"floatingip": listing.narrowed(await _view(cloud, await _require_address(cloud, key)))}


@router.put(f"{_NEUTRON}/{{key}}")
async def change_floating_ip(key: str, body: _Change, cloud: Caller) -> Json:
    """Change the description or the port. As in Neutron, an empty change disassociates it."""
    sent = body.floatingip
    addresses = await associations.list_floating_ips(cloud)
    address = _require_among(cloud, addresses, key)
    every_port = await _check_port_and_list_all(cloud, sent.port_id)
    # Undeclared fields may only repeat their current values. Building the view costs requests, so skip it without them.
    sent.check(cloud, await _view(cloud, address) if sent.model_extra else None)
    port = _port_for(sent, every_port, others=[other for other in addresses if other is not address])
    if sent.description is not None:
        address = await associations.relabel(cloud, address, {pins.DESCRIPTION: sent.description})
    disassociates = not sent.model_fields_set or (not sent.port_id and "port_id" in sent.model_fields_set)
    if port is not None:
        address = await _associate(cloud, address, port)
        # Reuse `every_port` only if the port had a server. Otherwise `_associate` may have found that it has one now.
        if port["device_id"]:
            return {"floatingip": _neutron_view(cloud, address, every_port)}
    elif disassociates:
        address = await associations.disassociate(cloud, address)
    return {"floatingip": await _view(cloud, address)}


@router.delete(f"{_NEUTRON}/{{key}}", status_code=204)
async def delete_floating_ip(key: str, cloud: Caller) -> None:
    """Give an address back."""
    await cloud.api.send("DELETE", f"addresses/{(await _require_address(cloud, key)).name}")


@router.get("/compute/v2.1/os-floating-ip-pools")
async def list_pools() -> Json:
    """Name the external network."""
    return {"floating_ip_pools": [{"name": external_network.NAME}]}


@router.get(_NOVA)
async def list_nova_floating_ips(cloud: Caller, listing: Listing) -> Response:
    """List floating IPs."""
    return listing.answer(
        "floating_ips", map(_nova_view, await _views(cloud, await associations.list_floating_ips(cloud)))
    )


@router.post(_NOVA)
async def create_nova_floating_ip(body: _NovaOrder, cloud: Caller) -> Json:
    """Add an address. It is billed from now on."""
    pools = body.pool if isinstance(body.pool, list) else [body.pool]
    if body.pool and {external_network.NAME, external_network.ID}.isdisjoint(pools):
        raise refusals.invalid(_ONLY_EXTERNAL)
    address = await _allocate(cloud, _Order(floating_network_id=external_network.ID))
    return {"floating_ip": _nova_view(await _view(cloud, address))}


@router.get(f"{_NOVA}/{{key}}")
async def show_nova_floating_ip(key: str, cloud: Caller) -> Json:
    """Show a floating IP."""
    return {"floating_ip": _nova_view(await _view(cloud, await _require_address(cloud, key)))}


@router.delete(f"{_NOVA}/{{key}}")
async def delete_nova_floating_ip(key: str, cloud: Caller) -> Response:
    """Give an address back."""
    await delete_floating_ip(key, cloud)
    return Response(status_code=202)


async def _require_address(cloud: Cloud, key: str) -> AddressShape:
    return _require_among(cloud, await associations.list_floating_ips(cloud), key)


def _require_among(cloud: Cloud, addresses: Sequence[AddressShape], key: str) -> AddressShape:
    for address in addresses:
        if address.address_id == key:
            return address
    if is_uuid(key):
        _check_hosts_reported(cloud)
    raise refusals.not_found("floating IP", key)


def _check_hosts_reported(cloud: Cloud) -> None:
    """Refuse while hosts have not reported: after a database restore, a report may bring an address back."""
    if cloud.me.hosts_unreported:
        raise refusals.host_unreported()


async def _allocate(cloud: Cloud, order: _Order) -> AddressShape:
    """Check an order, and take an address from the first pool that has one and reaches the port's server."""
    every_port = await _check_port_and_list_all(cloud, order.port_id)
    others = await associations.list_floating_ips(cloud) if order.port_id else []
    pools = await external_network.pools(cloud)
    port = _port_for(order, every_port, others=others)
    if order.subnet_id and order.subnet_id not in pools:
        raise refusals.unknown_reference("external subnet", order.subnet_id)
    # Recognise a request from Ansible's `auto_ip`. In a playbook's second run, it overlooks that the server has a
    # public address, and would buy a floating IP that nobody asked for. For a customer without a router,
    # `networks.list_networks` already prevents that, by not marking any network as external.
    may_be_auto_ip = cloud.is_sdk and order.fixed_ip_address and port and port["network_id"] == networks.SHARED_ID
    if may_be_auto_ip and await external_network.has_router(cloud):
        problem = f"the server is in the network {networks.SHARED}, so it gets no floating IP automatically"
        raise refusals.invalid(f"{problem}: set `auto_ip: false`, or create a floating IP first and then associate it")
    pool_names = [pools[order.subnet_id].name] if order.subnet_id else [pool.name for pool in pools.values()]
    return await _allocate_from_any_pool(cloud, pool_names, order, port)


async def _allocate_from_any_pool(
    cloud: Cloud, pool_names: Sequence[str], order: _Order, port: Json | None
) -> AddressShape:
    """Take an address from one of the candidate pools."""
    has_server = port is not None and bool(port["device_id"])
    if len(pool_names) > 1 and not has_server:
        # There are several pools, and no server to choose by. Let the native API pick the pool that reaches the
        # customer's servers. It refuses if that does not single out one pool.
        try:
            return await _allocate_from_pool(cloud, None, order, port)
        except Refusal as refusal:
            if refusal.status not in (HTTPStatus.BAD_REQUEST, HTTPStatus.CONFLICT):
                raise
    # Try each pool in turn. Only the last one's conflict reaches the client.
    for name in pool_names[:-1]:
        try:
            return await _allocate_from_pool(cloud, name, order, port)
        except Refusal as refusal:
            if refusal.status != HTTPStatus.CONFLICT:
                raise
    return await _allocate_from_pool(cloud, pool_names[-1] if pool_names else None, order, port)


async def _allocate_from_pool(cloud: Cloud, pool: str | None, order: _Order, port: Json | None) -> AddressShape:
    """Take an address and associate it with `port`, if any. With `pool` None, the native API chooses the pool."""
    labels = {pins.DESCRIPTION: order.description} if order.description else {}
    body = {"name": f"floating-{secrets.token_hex(4)}", "network": pool, "nat": True, "labels": labels}
    if port is not None and port["device_id"]:  # the upstream may accept each address from only one host
        body["for_instance"] = port["device_id"]
    address = await cloud.api.call(AddressShape, "POST", "addresses", body)
    try:
        return address if port is None else await _associate(cloud, address, port)
    except Refusal:
        with contextlib.suppress(Refusal):  # report why the association failed, not why the cleanup did
            await cloud.api.send("DELETE", f"addresses/{address.name}")
        raise


async def _check_port_and_list_all(cloud: Cloud, port_id: str | None) -> list[Json]:
    """Return all ports if a request names one. Refuse a port at which a floating IP would not work."""
    if not port_id:
        return []
    servers = {candidate.instance_id: candidate for candidate in await cloud.api.every(InstanceShape, "instances")}
    every_port = await ports.list_all_ports(cloud, list(servers.values()))
    for port in (candidate for candidate in every_port if candidate["id"] == port_id):
        shared_addresses.check_target(port, every_port)
        if server := servers.get(port["device_id"]):
            associations.check_port_has_default_route(server, port)
    return every_port


def _port_for(sent: _Fields, every_port: Sequence[Json], *, others: Sequence[AddressShape]) -> Json | None:
    """Return the port that a body names, or None if it names none.

    Refuse a port that cannot have a floating IP, or that already has one of the floating IPs in `others`.
    """
    if not sent.port_id:
        if sent.fixed_ip_address:
            raise refusals.invalid("fixed_ip_address needs a port: give port_id too")
        return None
    if not (named := [candidate for candidate in every_port if candidate["id"] == sent.port_id]):
        raise refusals.unknown_reference("port", sent.port_id)
    port = associations.find_port_by_fixed_ip(named, sent.fixed_ip_address)
    for other in others:
        if other.nat and associations.port_of(other, every_port) is port:
            raise refusals.conflict(f"the port has the floating IP {other.address}: disassociate that first")
    return port


async def _associate(cloud: Cloud, address: AddressShape, port: Json) -> AddressShape:
    """Associate an address with a port, and assign it to the port's server, even one that is just being created."""
    address = await associations.associate(cloud, address, port)
    if not port["device_id"]:
        # Terraform creates the port's server and the other ports concurrently. Those requests may have run before our
        # label was set, so check again whether the port has a server now.
        try:
            for current in await _check_port_and_list_all(cloud, port["id"]):
                if current["id"] == port["id"] and current["device_id"]:
                    return await associations.associate(cloud, address, current)
        except Refusal as refusal:
            # Undo the association, except after a 5xx: the assignment may then have succeeded.
            if refusal.status < HTTPStatus.INTERNAL_SERVER_ERROR:
                await associations.relabel(cloud, address, {associations.PORT_LABEL: ""})
            raise
    return address


async def _view(cloud: Cloud, address: AddressShape) -> Json:
    return (await _views(cloud, [address]))[0]


async def _views(cloud: Cloud, addresses: Sequence[AddressShape]) -> list[Json]:
    needs_ports = any(address.instance_id or associations.PORT_LABEL in address.labels for address in addresses)
    every_port = await ports.list_all_ports(cloud) if needs_ports else []
    return [_neutron_view(cloud, address, every_port) for address in addresses]


def _neutron_view(cloud: Cloud, address: AddressShape, every_port: Sequence[Json]) -> Json:
    port = associations.port_of(address, every_port)
    router_by_network = {
        candidate["network_id"]: candidate["device_id"]
        for candidate in every_port
        if candidate["device_owner"] == routers.DEVICE_OWNER
    }
    details = ("name", "network_id", "mac_address", "admin_state_up", "status", "device_id", "device_owner")
    return {
        **cloud.owner_fields,
        "id": address.address_id,
        "floating_ip_address": address.address,
        "floating_network_id": external_network.ID,
        "description": address.labels.get(pins.DESCRIPTION, ""),
        "status": _STATUSES.get(address.state, "DOWN"),
        "port_id": port["id"] if port else None,
        "port_details": {name: port[name] for name in details} if port else None,
        "fixed_ip_address": associations.fixed_ip_of(port) if port else None,
        "router_id": router_by_network.get(port["network_id"]) if port else None,  # a floating IP works without one
        "tags": tags.from_labels(address.labels),
    }


def _nova_view(view: Json) -> Json:
    return {
        "id": view["id"],
        "ip": view["floating_ip_address"],
        "pool": external_network.NAME,
        "fixed_ip": view["fixed_ip_address"],
        "instance_id": (view["port_details"] or {}).get("device_id") or None,
    }


async def _labels(cloud: Cloud, key: str) -> Mapping[str, str]:
    return (await _require_address(cloud, key)).labels


async def _set_labels(cloud: Cloud, key: str, labels: Mapping[str, str]) -> None:
    await associations.relabel(cloud, await _require_address(cloud, key), labels)


tags.add_routes(router, f"{_NEUTRON}/{{key}}", _labels, _set_labels)
