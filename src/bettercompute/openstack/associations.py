"""Associate floating IPs with ports.

Neutron associates a floating IP with a port, whereas our native API assigns it to a server. So the port's id is stored
in a label of the address, because the port may have no server yet, or may move to another server. If the label and the
assignment disagree, as after a change in the customer portal, the assignment wins.

A port's `device_id` is the id of its server, and is empty if it has none.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from bettercompute.models.addresses import AddressShape
from bettercompute.models.instances import InstanceShape
from bettercompute.openstack import pins, port_views, refusals
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import Cloud, Json
from bettercompute.text.quoting import shown

__all__: list[str] = []

PORT_LABEL: Final = "openstack/port"


class Action(RequestBody):
    """The arguments of Nova's `addFloatingIp` and `removeFloatingIp`."""

    address: str
    fixed_address: str | None = None


async def list_floating_ips(cloud: Cloud) -> list[AddressShape]:
    """Return the customer's floating IPv4 addresses, except those that are being removed."""
    found = await cloud.api.every(AddressShape, "addresses")
    return [address for address in found if ":" not in address.address and address.state != "removing"]


def port_of(address: AddressShape, ports: Sequence[Json]) -> Json | None:
    """Return the port that a floating IP is associated with.

    For an assigned address, that is the labelled port if its server has it, or else the server's first port. For an
    unassigned address, it is the labelled port if that has no server.
    """
    server_id = address.instance_id or ""  # "" selects the ports without a server
    candidates = [port for port in ports if port["device_id"] == server_id]
    for port in candidates:
        if port["id"] == address.labels.get(PORT_LABEL):
            return port
    return candidates[0] if candidates and server_id else None


def fixed_ip_of(port: Json) -> str | None:
    """Return a port's IPv4 address."""
    return next((fixed_ip["ip_address"] for fixed_ip in port["fixed_ips"] if ":" not in fixed_ip["ip_address"]), None)


def find_port_by_fixed_ip(ports: Sequence[Json], fixed_ip: str | None) -> Json:
    """Return the first non-router port with this IPv4 address, or with any IPv4 address if `fixed_ip` is empty."""
    for port in ports:
        port_ip = fixed_ip_of(port)
        has_wanted_ip = port_ip and (not fixed_ip or port_ip == fixed_ip)
        if has_wanted_ip and not port["device_owner"].startswith("network:"):  # that prefix marks a router's port
            return port
    required = f"the IPv4 address {shown(fixed_ip)}" if fixed_ip else "an IPv4 address"
    raise refusals.invalid(f"this floating IP needs a server's port with {required}: choose another")


def check_port_has_default_route(server: InstanceShape, port: Json) -> None:
    """Refuse a server's port at which no packet for a floating IP would arrive."""
    if not _receives_floating_ips(server, port):
        [nic] = (network for network in server.private_networks if network.gateway)
        problem = "a floating IP arrives only at the port that has its server's default route"
        raise refusals.invalid(f"{problem}: choose the port with the IP address {nic.address.partition('/')[0]}")


async def associate(cloud: Cloud, address: AddressShape, port: Json) -> AddressShape:
    """Give an address to a port, and take it from any other. If the port has no server, the address is unassigned."""
    await _assign(cloud, address, port["device_id"])
    return await relabel(cloud, address, {PORT_LABEL: port["id"]})


async def disassociate(cloud: Cloud, address: AddressShape) -> AddressShape:
    """Take an address from its port."""
    await _assign(cloud, address, server_id="")
    return await relabel(cloud, address, {PORT_LABEL: ""})


async def relabel(cloud: Cloud, address: AddressShape, labels: Mapping[str, str]) -> AddressShape:
    """Set labels, and remove those with an empty value."""
    return await cloud.api.call(
        AddressShape, "PATCH", f"addresses/{address.name}/labels", pins.build_label_request(labels)
    )


async def build_placement_fields(cloud: Cloud, port_ids: Collection[str]) -> Json:
    """Return the order's fields that put a new server on a host which the floating IP of its ports reaches.

    If several floating IPs wait at the ports, the server gets only one of them, and no host need reach them all.
    """
    found = await list_floating_ips(cloud) if port_ids else []
    names = [address.name for address in found if _waits_at(address, port_ids)]
    return {"for_addresses": names} if len(names) == 1 else {}


async def assign_floating_ip_of_port(cloud: Cloud, server: InstanceShape, port: Json) -> None:
    """Give a server the floating IP of a port that it has just taken, if there is one, or refuse."""
    for address in await list_floating_ips(cloud):
        if not _waits_at(address, [port["id"]]):
            continue
        try:
            check_port_has_default_route(server, port)
            await _assign(cloud, address, server.instance_id)
        except refusals.Refusal as refusal:
            problem = f"the server cannot get the port's floating IP {address.address} ({refusal.message})"
            fix = "create a server with this port, or disassociate the floating IP first"
            raise refusals.Refusal(refusal.status, f"{problem}: {fix}", code=refusal.code) from None


async def sync_floating_ips_with_ports(
    cloud: Cloud, server: InstanceShape, *, before: InstanceShape | None = None, detached: str = ""
) -> None:
    """Update a server's floating IPs after its ports have changed.

    Assign the floating IPs of ports that the server did not have `before`, and unassign that of the `detached` port.

    The server has changed already, so a refusal must not reach the client. The floating IP then shows another port or
    none, and Terraform's next run corrects that or reports why not.
    """
    ports = port_views.list_server_ports(cloud, server)
    new_port_ids = {port["id"] for port in ports if _receives_floating_ips(server, port)}
    if before:
        new_port_ids -= {port["id"] for port in port_views.list_server_ports(cloud, before)}
    with contextlib.suppress(refusals.Refusal):
        for address in await list_floating_ips(cloud):
            if _waits_at(address, new_port_ids):
                await _assign(cloud, address, server.instance_id)
            elif address.instance_id == server.instance_id and address.labels.get(PORT_LABEL) == detached:
                await _assign(cloud, address, server_id="")


async def add_floating_ip(cloud: Cloud, server: InstanceShape, action: Action) -> None:
    """Give an address to a server."""
    port = find_port_by_fixed_ip(port_views.list_server_ports(cloud, server), action.fixed_address)
    check_port_has_default_route(server, port)
    await associate(cloud, await _find_floating_ip(cloud, action.address), port)


async def remove_floating_ip(cloud: Cloud, server: InstanceShape, action: Action) -> None:
    """Take an address from a server."""
    address = await _find_floating_ip(cloud, action.address)
    if address.instance_id != server.instance_id:
        raise refusals.conflict(f"the server does not have the floating IP {address.address}: name one that it has")
    await disassociate(cloud, address)


def _waits_at(address: AddressShape, port_ids: Collection[str]) -> bool:
    return address.instance_id is None and address.labels.get(PORT_LABEL) in port_ids


def _receives_floating_ips(server: InstanceShape, port: Json) -> bool:
    """Return whether floating IPs arrive at a port.

    If a private NIC has the server's default route (`gateway`), they arrive only there. Otherwise they arrive at the
    first NIC, whichever port they are associated with, so every port qualifies.
    """
    return all(network.network_id == port["network_id"] for network in server.private_networks if network.gateway)


async def _find_floating_ip(cloud: Cloud, text: str) -> AddressShape:
    if (address := next((ip for ip in await list_floating_ips(cloud) if ip.address == text), None)) is None:
        raise refusals.unknown_reference("floating IP", text)
    return address


async def _assign(cloud: Cloud, address: AddressShape, server_id: str) -> None:
    """Assign an address to a server, or unassign it if `server_id` is empty."""
    if not server_id:
        if address.instance_id:
            await cloud.api.send("POST", f"addresses/{address.name}/unassign")
        return
    path, body = f"addresses/{address.name}/assign", {"instance": server_id, "nat": True}
    # The first attempt is not forced, so that the native API's safety checks after a database restore apply.
    if server_id != address.instance_id:
        address = await cloud.api.call(AddressShape, "POST", path, body)
    # Neutron moves a floating IP immediately, and failover scripts rely on that when the previous host has just died.
    # So if the address is `waiting` for the previous host to release it, force the move.
    if address.state == "waiting":
        await cloud.api.send("POST", path, body | {"force": True})
