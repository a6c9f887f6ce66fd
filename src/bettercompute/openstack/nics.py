"""A server's networks and ports, at its creation and later through Nova's `os-interface`.

A port that a client has created is a reserved address in our native API. A join is a server's NIC in one private
network. A NIC is filtered if it has port security. Security groups are our firewalls, which apply to a whole server. A
pin is a label of the server that records a network's name as it was when the server joined (see `pins`).
"""

from __future__ import annotations

from collections.abc import Sequence
from http import HTTPStatus
from ipaddress import IPv4Address
from typing import Literal, NamedTuple

from fastapi import APIRouter, Response
from pydantic import Field

from bettercompute.models.instances import InstanceShape
from bettercompute.models.networks import PrivateNetworkShape
from bettercompute.models.reserved_addresses import ReservedAddressShape
from bettercompute.models.routers import RouterShape
from bettercompute.openstack import (
    associations,
    networks,
    pins,
    port_views,
    refusals,
    security_groups,
    shared_addresses,
)
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.listing import find_by_id_or_404
from bettercompute.openstack.server_views import Server
from bettercompute.protocol.limits import MAX_PRIVATE_CARDS
from bettercompute.protocol.statuses import Code

__all__: list[str] = []

router = APIRouter(prefix="/compute/v2.1/servers/{key}/os-interface")


class Nic(RequestBody):
    """A network or a port in the request that creates a server."""

    uuid: str | None = None
    port: str | None = None
    fixed_ip: IPv4Address | Literal[""] | None = None


class _FixedIp(RequestBody):
    ip_address: IPv4Address


class _Interface(RequestBody):
    net_id: str | None = None
    port_id: str | None = None
    fixed_ips: list[_FixedIp] | None = Field(default=None, max_length=1)


class _Attachment(RequestBody):
    interface: _Interface = Field(alias="interfaceAttachment")


class _Join(NamedTuple):
    network: PrivateNetworkShape
    request_item: str
    """The item for `join` in our native API: NETWORK[=ADDRESS][+OPTIONS]."""
    is_filtered: bool
    groups: list[str] | None = None
    """The security groups of a port with port security."""

    @property
    def labels(self) -> dict[str, str]:
        """Return the pin for the network's name, if clients see another name than the native one."""
        name = networks.name_of(self.network)
        return {} if name == self.network.name else {pins.network(self.network.name): name}


async def build_order_fields(
    cloud: Cloud, wanted: Sequence[Nic], groups: Sequence[str], *, is_nat: bool
) -> tuple[Json, dict[str, str]]:
    """Return the network and firewall fields for a new server, and the labels that pin the networks' names."""
    shared = [nic for nic in wanted if nic.uuid == networks.SHARED_ID and not nic.port]
    if any(nic.fixed_ip for nic in shared):
        raise refusals.unsupported(f"a chosen IP address in the network {networks.SHARED}")
    if len(wanted) - len(shared) > MAX_PRIVATE_CARDS:
        raise refusals.invalid(f"a server can be in {MAX_PRIVATE_CARDS} private networks: give fewer")
    joins = [await _join_for(cloud, nic) for nic in wanted if nic not in shared]
    private_network_ids = {join.network.network_id for join in joins}
    if len(shared) > 1 or len(private_network_ids) < len(joins):
        raise refusals.unsupported("two ports of a server in one network")
    # A server that names only private networks gets no NIC in the shared one. The exception is a flavor behind NAT
    # (`is_nat`) in networks that are set up as in release 0.4.0: such a server keeps that NIC to reach the internet.
    private_only = bool(joins) and not shared
    if private_only and is_nat and await _predate_routers(cloud, joins):
        private_only = False
    nic_groups = [join.groups for join in joins if join.is_filtered]
    if not private_only:
        nic_groups.append(None)  # the NIC in the shared network has no client-created port, and so no groups of its own
    firewalls = await _groups_for(cloud, groups, nic_groups)
    fields: Json = {"join": [join.request_item for join in joins], "private_only": private_only}
    fields |= await associations.build_placement_fields(cloud, [nic.port for nic in wanted if nic.port])
    # Neutron closes a server without groups, whereas ours is open if it has no rule at all. So give it a harmless one.
    fields |= {"firewalls": firewalls} if firewalls else {"allow": ["icmp"]}
    return fields, {key: name for join in joins for key, name in join.labels.items()}


def per_port_groups_error() -> refusals.Refusal:
    """Return the error for per-port security groups. Groups apply to a whole server, so they would open all ports."""
    return refusals.unsupported("different security groups on the ports of one server", "set them on the server")


@router.get("")
async def list_interfaces(cloud: Caller, server: Server) -> Json:
    """List a server's NICs."""
    return {"interfaceAttachments": [_as_nova_interface(port) for port in port_views.list_server_ports(cloud, server)]}


@router.post("")
async def attach_interface(body: _Attachment, cloud: Caller, server: Server) -> Json:
    """Let a stopped server join a network, or take a port."""
    sent = body.interface
    fixed_ip = sent.fixed_ips[0].ip_address if sent.fixed_ips else None
    join = await _join_for(cloud, Nic(uuid=sent.net_id, port=sent.port_id, fixed_ip=fixed_ip))
    if any(network.network_id == join.network.network_id for network in server.private_networks):
        raise refusals.unsupported("two ports of a server in one network")
    server_groups = sorted(firewall.firewall_id for firewall in server.firewalls)
    default_groups = await security_groups.resolve_group_ids(cloud, [])
    # The new NIC gets the server's groups. So its port may name only those, or have the implicit `default`.
    if join.groups not in (None, server_groups, default_groups):
        raise per_port_groups_error()
    labels_path = f"instances/{server.instance_id}/labels"
    if join.labels:  # first, because a pin without its network does no harm
        await cloud.api.send("PATCH", labels_path, {"set": join.labels})
    try:
        joined = await _change_networks(cloud, server, {"join": [join.request_item]})
    except refusals.Refusal as refusal:
        if join.labels and refusal.status < HTTPStatus.INTERNAL_SERVER_ERROR:  # after a 5xx, it may have joined
            await cloud.api.send("PATCH", labels_path, {"remove": list(join.labels)})
        raise
    [port] = (
        candidate
        for candidate in port_views.list_server_ports(cloud, joined)
        if candidate["network_id"] == join.network.network_id
    )
    # Only the native API knows whether an address suits a server, and the answer can depend on the new NIC.
    try:
        await associations.assign_floating_ip_of_port(cloud, joined, port)
    except refusals.Refusal:
        await detach_interface(port["id"], cloud, joined)
        raise
    return {"interfaceAttachment": _as_nova_interface(port)}


@router.get("/{port}")
async def show_interface(port: str, cloud: Caller, server: Server) -> Json:
    """Show a server's NIC."""
    view = find_by_id_or_404(port_views.list_server_ports(cloud, server), port, noun="port")
    return {"interfaceAttachment": _as_nova_interface(view)}


@router.delete("/{port}")
async def detach_interface(port: str, cloud: Caller, server: Server) -> Response:
    """Let a stopped server leave a private network."""
    network_id = find_by_id_or_404(port_views.list_server_ports(cloud, server), port, noun="port")["network_id"]
    nic = next((network for network in server.private_networks if network.network_id == network_id), None)
    if nic is None:  # the port is in the shared network
        raise refusals.unsupported(f"a server without the network {networks.SHARED}")
    changed_server = await _change_networks(cloud, server, {"leave": [nic.name]})
    await associations.sync_floating_ips_with_ports(cloud, changed_server, before=server, detached=port)
    if stale_labels := [
        key for key in server.labels if key == pins.network(nic.name) or key.startswith(pins.port_label_prefix(port))
    ]:
        await cloud.api.send("PATCH", f"instances/{server.instance_id}/labels", {"remove": stale_labels})
    return Response(status_code=202)


async def _change_networks(cloud: Cloud, server: InstanceShape, change: Json) -> InstanceShape:
    try:
        return await cloud.api.call(InstanceShape, "PATCH", f"instances/{server.instance_id}", change)
    except refusals.Refusal as refusal:
        if refusal.code == Code.INSTANCE_RUNNING:
            raise refusals.conflict("a running server cannot join or leave a network: stop it first") from None
        raise


async def _join_for(cloud: Cloud, nic: Nic) -> _Join:
    """Return how a server joins a private network: with the port that `nic` names, or else with a new NIC."""
    return await (_join_with_port(cloud, nic, nic.port) if nic.port else _join_with_new_nic(cloud, nic))


async def _join_with_port(cloud: Cloud, nic: Nic, port_id: str) -> _Join:
    if (port := await cloud.api.find(ReservedAddressShape, port_views.RESERVED, port_id)) is None:
        await networks.check_none_lost_in_restore(cloud, port_id)
        raise refusals.unknown_reference("unused port", port_id)
    if nic.uuid not in (None, "", port.network_id) or str(nic.fixed_ip or port.address) != port.address:
        raise refusals.invalid(f"the port {port_id} has another network or IP address: give only the port")
    network = await networks.require_network_from_body(cloud, port.network_id)
    await shared_addresses.check_pairs(cloud, port_views.build_reserved_port(cloud, port, network, None), network)
    is_filtered = port_views.has_port_security(port, network)
    options = port.labels.get(port_views.OPTIONS, "")
    groups = port.firewalls if is_filtered else None
    return _Join(network, f"{network.name}={port.address}{options}", is_filtered, groups)


async def _join_with_new_nic(cloud: Cloud, nic: Nic) -> _Join:
    network = await networks.require_network_with_subnet(cloud, nic.uuid or "")
    is_filtered = networks.has_port_security(network)
    options = ""
    if is_filtered != network.filtered:  # a client has changed the network's default since its creation
        options = "+filtered" if is_filtered else "+unfiltered"
    if not nic.fixed_ip:
        return _Join(network, network.name + options, is_filtered)
    async for reserved in cloud.api.each(ReservedAddressShape, port_views.RESERVED):
        if (reserved.network_id, reserved.address) == (network.network_id, str(nic.fixed_ip)):
            raise refusals.conflict(
                f"the port {reserved.reservation_id} has {reserved.address}: give that port, or another address"
            )
    return _Join(network, f"{network.name}={nic.fixed_ip}{options}", is_filtered)


async def _predate_routers(cloud: Cloud, joins: Sequence[_Join]) -> bool:
    """Return whether these networks are set up as in release 0.4.0: without port security and without a router.

    In that release, a server with a NAT flavor reached the internet without a router, and it must still do so.
    """
    if any(join.network.filtered for join in joins):
        return False
    routed = {known_router.network_id for known_router in await cloud.api.every(RouterShape, "routers")}
    return routed.isdisjoint(join.network.network_id for join in joins)


async def _groups_for(cloud: Cloud, names: Sequence[str], nic_groups: Sequence[list[str] | None]) -> list[str]:
    """Return the one list of security groups for a server, or refuse if its filtered NICs would need different lists.

    `names` are the groups that the request gives for the server. `nic_groups` has the groups of each filtered NIC's
    port, or None for a NIC that has no client-created port.
    """
    server_groups = await security_groups.resolve_group_ids(cloud, names)
    if all(groups is None for groups in nic_groups):
        return server_groups
    # Match the result that Terraform produces in Neutron: a server's groups apply to all its ports, and replace an
    # implicit `default`.
    default_groups = await security_groups.resolve_group_ids(cloud, [])
    named_groups = server_groups if names else []
    distinct_sets: set[frozenset[str]] = set()
    for port_groups in nic_groups:
        if port_groups is None or port_groups == default_groups:
            distinct_sets.add(frozenset(server_groups))
        else:
            distinct_sets.add(frozenset([*port_groups, *named_groups]))
    if len(distinct_sets) > 1:
        raise per_port_groups_error()
    groups = sorted(distinct_sets.pop())
    security_groups.check_count(groups)
    return groups


def _as_nova_interface(port: Json) -> Json:
    return {
        "fixed_ips": port["fixed_ips"],
        "port_id": port["id"],
        "net_id": port["network_id"],
        "mac_addr": port["mac_address"],
        "port_state": port["status"],
    }
