"""Refuse a floating IP on an address that servers pass between them, as with keepalived.

No host can know for certain which guest holds such an address, so no packet would arrive. In Neutron, the setup
has three parts: a port without a server reserves the address, the servers' ports list it in their
`allowed_address_pairs`, and the first port has a floating IP. Whichever request would complete this setup is refused.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv4Network

from bettercompute.models.networks import PrivateNetworkShape
from bettercompute.models.reserved_addresses import ReservedAddressShape
from bettercompute.openstack import associations, networks, port_views, refusals
from bettercompute.openstack.cloud import Cloud, Json

__all__: list[str] = []


def check_target(port: Json, every_port: Sequence[Json]) -> None:
    """Refuse a floating IP for the port of a shared address."""
    for other in every_port:
        if _shares(other, port):
            raise _refusal(port, "another port allows it")


async def check_pairs(cloud: Cloud, port: Json, network: PrivateNetworkShape | None = None) -> None:
    """Refuse a port whose allowed address pairs share an address that has a floating IP.

    `network` is the port's network, if the caller has already read it.
    """
    if not port["allowed_address_pairs"]:
        return
    unassigned = (address for address in await associations.list_floating_ips(cloud) if address.instance_id is None)
    # By port id: the floating IPs that are associated with a port, but reach no server yet.
    waiting = {
        address.labels[associations.PORT_LABEL]: address.address
        for address in unassigned
        if associations.PORT_LABEL in address.labels
    }
    if not waiting:
        return
    for reserved in await cloud.api.every(ReservedAddressShape, port_views.RESERVED):
        is_waiting = reserved.reservation_id in waiting and not reserved.instance_id
        if is_waiting and reserved.network_id == port["network_id"]:
            network = network or await networks.require_network_from_body(cloud, reserved.network_id)
            target = port_views.build_reserved_port(cloud, reserved, network, nic=None)
            if _shares(port, target):
                raise _refusal(target, f"its port has the floating IP {waiting[reserved.reservation_id]}")


async def check_change(cloud: Cloud, port: Json, pairs: Sequence[Json]) -> None:
    """Apply `check_pairs` only to the pairs that a change adds.

    Release 0.5.0 accepted any pairs, and pairs from that time must not block other changes of the port.
    """
    current = set(_ranges(port["allowed_address_pairs"]))
    added = [{"ip_address": str(prefix)} for prefix in _ranges(pairs) if prefix not in current]
    await check_pairs(cloud, port | {"allowed_address_pairs": added})


def _ranges(pairs: Sequence[Json]) -> Iterator[IPv4Network]:
    for pair in pairs:
        with contextlib.suppress(ValueError):  # the customer can write anything into the label that keeps them
            yield IPv4Network(pair["ip_address"])


def _shares(server_port: Json, target: Json) -> bool:
    """Return whether `target` only reserves an address for the server of `server_port`.

    Two kinds of `target` count as ordinary ports that wait for their own server. The first has address pairs itself.
    The second merely lies within a wide range that `server_port` allows, as routers and cluster nodes do. A range
    is wide if it has several addresses, and covers the server's own address or reaches `target` in another subnet.
    """
    if target["device_id"] or target["allowed_address_pairs"] or server_port["network_id"] != target["network_id"]:
        return False
    for allowed in _ranges(server_port["allowed_address_pairs"]):
        [own], [shared] = server_port["fixed_ips"], target["fixed_ips"]
        reaches_widely = own["subnet_id"] != shared["subnet_id"] or IPv4Address(own["ip_address"]) in allowed
        is_wide = allowed.num_addresses > 1 and reaches_widely
        if IPv4Address(shared["ip_address"]) in allowed and not is_wide:
            return True
    return False


def _refusal(target: Json, reason: str) -> refusals.Refusal:
    problem = f"a floating IP cannot follow the shared address {associations.fixed_ip_of(target)}, and {reason}"
    fix = "associate the floating IP with the active server's own port, as from keepalived's notify script"
    return refusals.invalid(f"{problem}: {fix}")
