"""A guest's NICs in version 1 of cloud-init's network configuration.

Version 2 is not used, because most renderers lose or garble its IPv6 default route.

The first NIC carries the address of `spec.networks[0]`. `private_cards` are the NICs in private networks. A guest with
`single_nic` has only those, and one of them, the primary NIC, takes the first NIC's role.
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, ip_address, ip_interface
from typing import Any

from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from bettercompute.vms.guest.guest_options import boots_windows
from bettercompute.vms.network import floating, private_cards

__all__: list[str] = []


def network_config(spec: messages.InstanceSpec, seed: Seed, *, leases_ipv4: bool = False) -> dict[str, object]:
    """Return the document. With `leases_ipv4`, the first NIC uses DHCP."""
    if not spec.networks or (spec.single_nic and not spec.private_cards):
        return {"config": "disabled"}
    network = spec.networks[0]
    try:
        private_by_slot = {nic.slot: _private_nic(spec, nic) for nic in spec.private_cards}
        primary = private_cards.find_primary_nic(spec)
        default_nic = private_by_slot[primary.slot] if primary else _first_nic(network, leases_ipv4=leases_ipv4)
        for slot, server in _nameservers_by_nic(spec, network.nameservers or seed.nameservers):
            subnets = (default_nic if slot is None else private_by_slot[slot])["subnets"]
            if subnets and subnets[0]["type"] != "dhcp":  # a DHCP lease brings its own name servers
                subnets[0].setdefault("dns_nameservers", []).append(server)
        if not boots_windows(spec):  # see `cloudbase_init.address_commands`
            # The extra addresses come first, because the BSDs keep only a NIC's last address. Linux sends from the
            # address that has the gateway.
            extra_subnets = [
                {"type": "static", "address": str(ip_interface(address))}
                for address in floating.configured_at_install(spec)
            ]
            default_nic["subnets"] = [*extra_subnets, *default_nic["subnets"]]
    except ValueError as error:
        raise InstanceFailed("invalid-network", f"{error}: delete the instance") from None
    private_nics = list(private_by_slot.values())
    return {"version": 1, "config": private_nics if primary else [default_nic, *private_nics]}


def _first_nic(network: messages.InstanceNetwork, *, leases_ipv4: bool) -> dict[str, Any]:
    addresses = [ip_interface(address) for address in network.addresses]
    subnets = []
    for address in addresses:
        if address.version == 6:
            subnets.append({"type": "static6", "address": str(address), "gateway": "fe80::1"})
        elif not leases_ipv4:
            gateway = IPv4Address(int(address.ip) ^ 1)  # the other address of the guest's /31
            subnets.append({"type": "static", "address": str(address), "gateway": str(gateway)})
    if leases_ipv4 and any(address.version == 4 for address in addresses):
        subnets.insert(0, {"type": "dhcp"})
    return {"type": "physical", "name": "eth0", "mac_address": network.mac_address.lower(), "subnets": subnets}


def _private_nic(spec: messages.InstanceSpec, nic: messages.PrivateCard) -> dict[str, Any]:
    subnet: dict[str, object] = {"type": "static", "address": nic.address}
    if nic.gateway:
        subnet["gateway"] = nic.gateway
    on_link = list(nic.other_ranges)
    if nic == private_cards.find_primary_nic(spec):
        # The link-local range in which the guest reaches its host's tunnels, DHCP and metadata.
        on_link.append(private_cards.HOST_LINK)
    if on_link:
        # Most renderers fail on a route without a gateway, and all read the gateway 0.0.0.0 as on-link.
        subnet["routes"] = [{"network": network, "gateway": str(IPv4Address(0))} for network in on_link]
    return {
        "type": "physical",
        "name": f"eth{nic.slot if spec.single_nic else nic.slot + 1}",
        "mac_address": private_cards.mac_address(nic),
        "mtu": private_cards.mtu_of(nic),
        "subnets": [subnet],
    }


def _nameservers_by_nic(spec: messages.InstanceSpec, servers: Sequence[str]) -> list[tuple[int | None, str]]:
    """Return each server with the slot of its private NIC, or None for the NIC with the default route.

    systemd-resolved queries a server through the NIC on which it is configured, so a server in a private network goes
    on that network's NIC. The remaining servers go on the same NIC as the first server. If they were on the default
    route's NIC, other resolvers would query them before the first server.
    """
    ranges = [(nic.slot, network) for nic in spec.private_cards for network in private_cards.ranges_of(nic)]

    def find_slot(server: str) -> int | None:
        return next((slot for slot, network in ranges if ip_address(server) in network), None)

    slots = [find_slot(server) for server in servers]
    return [(slots[0] if slot is None else slot, server) for slot, server in zip(slots, servers, strict=True)]
