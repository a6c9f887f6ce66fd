"""Neutron's ports: servers' NICs, routers' interfaces, and the reserved addresses that clients create.

A port that a client creates is a reserved address in our native API. Ports are passed around as the JSON that Neutron
shows, in which `device_id` is the id of the port's server or router. Port security and allowed address pairs are stored
as options of `join`, the native field that puts a server into a private network: `+unfiltered`, or `+filtered` followed
by `+CIDR` for each pair.

`key` is always a port's id. `pins` handles the labels in which OpenStack's own fields are stored.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Any, ClassVar, Literal

from fastapi import APIRouter, Request, Response
from pydantic import Field

from bettercompute.models.instances import InstanceShape
from bettercompute.models.networks import PrivateNetworkShape
from bettercompute.models.reserved_addresses import ReservedAddressShape
from bettercompute.openstack import (
    networks,
    nics,
    pins,
    port_views,
    refusals,
    routers,
    security_groups,
    shared_addresses,
    tags,
)
from bettercompute.openstack.bodies import RequestBody, Resource
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.listing import Listing, find_by_id_or_404
from bettercompute.protocol.limits import MAX_ALLOWED_ADDRESSES

__all__: list[str] = []

router = APIRouter(prefix="/network/v2.0")


class _FixedIp(RequestBody):
    subnet_id: str | None = None
    ip_address: IPv4Address | Literal[""] | None = None


class _Pair(RequestBody):
    ip_address: str
    mac_address: str | None = None


class _Change(Resource):
    # The fields that cannot be changed in this cloud, with their accepted values. Unrelated to `fixed_ips`.
    fixed: ClassVar[dict[str, tuple[Any, ...]]] = {"admin_state_up": (True,), "binding:vnic_type": ("normal", "")}

    name: str | None = None
    description: str | None = None
    fixed_ips: list[_FixedIp] | None = Field(default=None, min_length=1, max_length=1)
    security_groups: list[str] | None = None
    port_security_enabled: bool | None = None
    allowed_address_pairs: list[_Pair] | None = Field(default=None, max_length=MAX_ALLOWED_ADDRESSES)


class _Order(_Change):
    network_id: str


class _NewPort(RequestBody):
    port: _Order


class _PortChange(RequestBody):
    port: _Change


async def list_all_ports(cloud: Cloud, servers: Sequence[InstanceShape] | None = None) -> list[Json]:
    """Return the customer's ports. Pass `servers` if all of the customer's servers have been read already."""
    servers = await cloud.api.every(InstanceShape, "instances") if servers is None else servers
    return [*await routers.interfaces(cloud), *await _views(cloud, servers)]


@router.get("/ports")
async def list_ports(cloud: Caller, listing: Listing, request: Request) -> Response:
    """List ports. Ansible asks for those of each server, so that reads only one."""
    devices = request.query_params.getlist("device_id")
    wanted = request.query_params.getlist("fixed_ips")  # each is `ip_address=...` or `subnet_id=...`
    if listing.take("fixed_ips") and not all(item.startswith(("ip_address=", "subnet_id=")) for item in wanted):
        raise refusals.unsupported("this filter of fixed_ips", "give ip_address or subnet_id")
    if len(devices) == 1 and (server := await cloud.api.find(InstanceShape, "instances", devices[0])):
        found = await _views(cloud, [] if server.state == "deleted" else [server])
    else:
        found = await list_all_ports(cloud)

    def is_wanted(port: Json) -> bool:
        return {f"{name}={value}" for item in port["fixed_ips"] for name, value in item.items()}.issuperset(wanted)

    return listing.answer("ports", filter(is_wanted, found))


@router.post("/ports", status_code=201)
async def create_port(body: _NewPort, cloud: Caller) -> Json:
    """Reserve a private IP address, which a server can then be ordered with."""
    sent = body.port
    sent.check(cloud)
    network = await networks.require_network_with_subnet(cloud, sent.network_id)
    [fixed_ip] = sent.fixed_ips or [_FixedIp()]
    default_port = {"port_security_enabled": networks.has_port_security(network), "allowed_address_pairs": []}
    options = _join_options_after(sent, default_port)
    # A request that leaves `security_groups` out gets the group `default`, whereas an empty list means no groups.
    has_groups = options != "+unfiltered" and sent.security_groups != []
    payload = {
        "network": network.name,
        "address": _address_for(fixed_ip, network),
        "firewalls": await security_groups.resolve_group_ids(cloud, sent.security_groups or []) if has_groups else [],
        "title": sent.name or "",
        "labels": pins.drop_empty_labels({pins.DESCRIPTION: sent.description, port_views.OPTIONS: options}),
    }
    reserved = await cloud.api.call(ReservedAddressShape, "POST", port_views.RESERVED, payload)
    port = port_views.build_reserved_port(cloud, reserved, network, None)
    try:
        await shared_addresses.check_pairs(cloud, port, network)  # only now is its own address known
    except refusals.Refusal:
        await cloud.api.send("DELETE", f"{port_views.RESERVED}/{reserved.reservation_id}")
        raise
    return {"port": port}


@router.get("/ports/{key}")
async def show_port(key: str, cloud: Caller, listing: Listing) -> Json:
    """Show a port."""
    return {"port": listing.narrowed(await _require_port(cloud, key))}


@router.put("/ports/{key}")
async def change_port(key: str, body: _PortChange, cloud: Caller) -> Json:
    """Change a port's name, groups, port security or allowed addresses. No guest is restarted."""
    sent = body.port
    port = await _require_port(cloud, key)
    sent.check(cloud, port)
    _check_fixed_ips_unchanged(sent, port)
    reserved = await cloud.api.find(ReservedAddressShape, port_views.RESERVED, key)
    if port["device_owner"] == routers.DEVICE_OWNER:
        raise _built_in_port_error(key)
    options = _join_options_after(sent, port)
    await shared_addresses.check_change(cloud, port, [item.model_dump() for item in sent.allowed_address_pairs or ()])
    # A server's own firewall rules are shown as a pseudo security group that has the server's id. A client may send
    # that id back, so drop it. `groups` is None if the request leaves the groups unchanged.
    groups: list[str] | None = None
    if sent.security_groups is not None:
        named = [group for group in sent.security_groups if group != port["device_id"]]
        groups = await security_groups.resolve_group_ids(cloud, named) if named else []
    # A port is stored in its server, in its reserved address, or in both. Change each that exists.
    if server := await cloud.api.find(InstanceShape, "instances", port["device_id"]):
        await _change_nic(cloud, server, port, options, groups)
        if reserved is None and (sent.name, sent.description) != (None, None):
            await _store_labels_on_server(cloud, server, key, {"name": sent.name, "description": sent.description})
    if reserved is not None:
        change = pins.build_label_request(
            {pins.DESCRIPTION: sent.description, port_views.OPTIONS: options}, title=sent.name
        )
        await cloud.api.send("PATCH", f"{port_views.RESERVED}/{key}", {**change, "firewalls": groups})
    return {"port": await _require_port(cloud, key)}


@router.delete("/ports/{key}", status_code=204)
async def delete_port(key: str, cloud: Caller) -> None:
    """Free a reserved address that no server has."""
    if not isinstance(holder := await _holder_of(cloud, key), ReservedAddressShape):
        raise _built_in_port_error(key)
    await cloud.api.send("DELETE", f"{port_views.RESERVED}/{holder.reservation_id}")


@router.get("/extensions")
async def list_extensions() -> Json:
    """Answer a list that clients read on their way to something else."""
    return {"extensions": []}


async def _labels(cloud: Cloud, key: str) -> Mapping[str, str]:
    holder = await _holder_of(cloud, key)
    return holder.labels if isinstance(holder, ReservedAddressShape) else port_views.read_port_labels(holder, key)


async def _set_labels(cloud: Cloud, key: str, labels: Mapping[str, str]) -> None:
    if isinstance(holder := await _holder_of(cloud, key), ReservedAddressShape):
        await cloud.api.send("PATCH", f"{port_views.RESERVED}/{key}", pins.build_label_request(labels))
    else:
        await _store_labels_on_server(cloud, holder, key, labels)


async def _store_labels_on_server(
    cloud: Cloud, server: InstanceShape, key: str, labels: Mapping[str, str | None]
) -> None:
    """Store a port's labels among those of its server, under the port's prefix."""
    change = pins.build_label_request({pins.port_label_prefix(key) + name: text for name, text in labels.items()})
    await cloud.api.send("PATCH", f"instances/{server.instance_id}/labels", change)


tags.add_routes(router, "/ports/{key}", _labels, _set_labels)


async def _views(
    cloud: Cloud, servers: Sequence[InstanceShape], reserved: Sequence[ReservedAddressShape] | None = None
) -> list[Json]:
    """Return the ports of `servers` and of the `reserved` addresses. None means all reserved addresses."""
    found = {port["id"]: port for server in servers for port in port_views.list_server_ports(cloud, server)}
    if reserved is None:
        reserved = await cloud.api.every(ReservedAddressShape, port_views.RESERVED)
    if reserved:
        network_by_id = {item.network_id: item for item in await cloud.api.every(PrivateNetworkShape, networks.PATH)}
        for address in reserved:
            if network := network_by_id.get(address.network_id):
                nic_view = found.get(address.reservation_id)  # a NIC with a reserved address has that reservation's id
                found[address.reservation_id] = port_views.build_reserved_port(cloud, address, network, nic_view)
    return list(found.values())


async def _require_port(cloud: Cloud, key: str) -> Json:
    """Return the port with this id, or raise a 404.

    Terraform reads every port that it has created, so reserved addresses are looked up without listing all servers.
    """
    if reserved := await cloud.api.find(ReservedAddressShape, port_views.RESERVED, key):
        server = await cloud.api.find(InstanceShape, "instances", reserved.instance_id or "")
        return find_by_id_or_404(await _views(cloud, [server] if server else [], [reserved]), key, noun="port")
    found = await list_all_ports(cloud)
    if all(port["id"] != key for port in found):
        await networks.check_none_lost_in_restore(cloud, key)
    return find_by_id_or_404(found, key, noun="port")


async def _holder_of(cloud: Cloud, key: str) -> ReservedAddressShape | InstanceShape:
    """Return what stores a port: its reserved address, or else its server."""
    if reserved := await cloud.api.find(ReservedAddressShape, port_views.RESERVED, key):
        return reserved
    if server := await cloud.api.find(InstanceShape, "instances", (await _require_port(cloud, key))["device_id"]):
        return server
    raise _built_in_port_error(key)


def _check_fixed_ips_unchanged(sent: _Change, port: Json) -> None:
    """Refuse another IP address or subnet. A client may repeat the current ones, and may leave either field out."""
    for fixed_ip in sent.fixed_ips or ():
        given_fields = pins.drop_empty_labels(fixed_ip.model_dump(mode="json")).items()
        if not any(given_fields <= current.items() for current in port["fixed_ips"]):
            raise refusals.unsupported("changing the IP address of a port", "create another port")


def _address_for(sent: _FixedIp, network: PrivateNetworkShape) -> str:
    """Return the address to reserve, the range to take it from, or an empty string for any address."""
    if not sent.subnet_id:
        return str(sent.ip_address or "")
    if (subnet := networks.subnets_of(network).get(sent.subnet_id)) is None:
        raise refusals.unknown_reference("subnet of this network", sent.subnet_id)
    if sent.ip_address and sent.ip_address not in IPv4Network(subnet.range):
        raise refusals.invalid(f"{sent.ip_address} is outside the subnet: give an IP address within {subnet.range}")
    return str(sent.ip_address or subnet.range)


def _built_in_port_error(key: str) -> refusals.Refusal:
    """Return the error for a port that no client has created, because it is a part of a server or a router."""
    return refusals.conflict(f"the port {key} is a part of its server or router: change or detach it there")


def _join_options_after(sent: _Change, port: Json) -> str:
    """Return the options of `join` that a port has after a change."""
    pairs = sent.allowed_address_pairs
    if pairs is None:
        pairs = [_Pair(**item) for item in port["allowed_address_pairs"]]
    for pair in pairs:
        if pair.mac_address and pair.mac_address.lower() != port.get("mac_address"):
            raise refusals.unsupported("an allowed address pair with another MAC address", "leave that out")
        try:
            IPv4Network(pair.ip_address)
        except ValueError:
            raise refusals.invalid("an allowed address is not valid: write 10.0.0.9 or 10.0.0.64/28") from None
    is_filtered = port["port_security_enabled"] if sent.port_security_enabled is None else sent.port_security_enabled
    if is_filtered:
        return "+filtered" + "".join(f"+{item.ip_address}" for item in pairs)
    if pairs or sent.security_groups:
        raise refusals.invalid("security groups and allowed address pairs need port security: enable it on the port")
    return "+unfiltered"


async def _change_nic(cloud: Cloud, server: InstanceShape, port: Json, options: str, groups: list[str] | None) -> None:
    """Apply a port's new options and groups to its server. `groups` is None if they are unchanged."""
    change: Json = {}
    current_options = _join_options_after(_Change(), port)  # an empty change leaves them as they are
    if options != current_options:
        nic = next((network for network in server.private_networks if network.network_id == port["network_id"]), None)
        if nic is None:
            raise refusals.unsupported(f"changing port security or allowed addresses in the network {networks.SHARED}")
        change["join"] = [nic.name + options]
    current_groups = {firewall.firewall_id for firewall in server.firewalls}
    if groups is not None and options != "+unfiltered" and set(groups) != current_groups:
        # Groups apply to the whole server, so they may change only if no other port of it would be affected.
        others = (other for other in port_views.list_server_ports(cloud, server) if other["id"] != port["id"])
        if any(other["port_security_enabled"] or other["network_id"] == networks.SHARED_ID for other in others):
            raise nics.per_port_groups_error()
        change["add_firewalls"] = sorted(set(groups) - current_groups)
        change["remove_firewalls"] = sorted(current_groups - set(groups))
    if change:
        await cloud.api.send("PATCH", f"instances/{server.instance_id}", change)
