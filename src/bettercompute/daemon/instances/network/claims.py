"""Check that a guest's IP addresses are free, and answer ARP and NDP for them on the uplink.

A `Card` is a guest's NIC. A *proxy* is an IP address together with the uplink on which the host answers for it. A
guest's IPv4 gateway is normally the other address of its /31. Some upstream networks bind a public IP address to a
MAC address: `card.upstream_mac` returns that one, or None if the address uses the uplink's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from bettercompute.daemon.instances.network import kernel_settings, neighbours
from bettercompute.daemon.instances.network.cards import TAP_PREFIX, Address, Card, Prefix
from bettercompute.daemon.instances.network.routing import Interface, Routing, proxy_command, run_ip
from bettercompute.daemon.instances.runtime import InstanceFailed

__all__ = ["AddressInUse", "answer_for", "check_addresses", "check_reachable", "check_routes", "proxies_of"]


class AddressInUse(InstanceFailed):
    """Another machine, another guest or the host itself has an IP address."""

    def __init__(self, problem: str) -> None:
        fix = "free the address, or give the instance another with `instances change-address`"
        super().__init__("address-in-use", f"{problem}: {fix}")
        self.problem = problem


async def check_addresses(card: Card, routing: Routing, *, goes_on: Callable[[], bool] = lambda: False) -> None:
    """Raise `InstanceFailed` unless the host can give a guest its addresses without taking them from anybody.

    The ARP and NDP probes are repeated for as long as `goes_on` returns true.
    """
    probes = check_reachable(card, routing)
    answering_macs = await asyncio.gather(
        *(neighbours.holder_of(*probe, routers=routing.routers, goes_on=goes_on) for probe in probes)
    )
    for (address, interface), answering_mac in zip(probes, answering_macs, strict=True):
        if answering_mac:
            has_guests_mac = answering_mac == card.mac_address
            hint = ", as the source of an import does until it is shut down" if has_guests_mac else ""
            raise AddressInUse(f"the machine {answering_mac} on {interface.name} answers for {address}{hint}")


def check_reachable(card: Card, routing: Routing) -> list[tuple[Address, Interface]]:
    """Raise `InstanceFailed` unless this host can route a guest's addresses. Return where to probe for them."""
    check_routes(card, routing)
    host_interfaces = [interface for name, interface in routing.interfaces.items() if not name.startswith(TAP_PREFIX)]
    probes: list[tuple[Address, Interface]] = []
    for address, prefix in zip(card.addresses, card.prefixes, strict=True):
        if address.version == 6 and not kernel_settings.ipv6_is_on():
            raise InstanceFailed(
                "no-ipv6",
                "IPv6 is switched off on the host: set net.ipv6.conf.all.disable_ipv6=0, and boot without "
                "ipv6.disable=1",
            )
        is_public = not card.is_behind_nat(address.version)
        uplinks = routing.uplinks[address.version] if is_public else ()
        if is_public and not any(routing.interfaces[name].carrier for name in uplinks):
            raise InstanceFailed(
                "no-uplink",
                f"the host has no uplink for {address}: give it an IPv{address.version} default route, or correct "
                "`uplink` under [instances]",
            )
        for router in routing.routers:
            if router in prefix:
                raise AddressInUse(f"{router} is the host's router")
        # Probe on each live Ethernet interface whose subnet has the address, and for a public one on the uplinks too.
        for interface in host_interfaces:
            _check_against_host_addresses(card, address, prefix, interface)
            on_segment = any(address in own.network for own in interface.addresses)
            if interface.mac_address and interface.carrier and (on_segment or interface.name in uplinks):
                probes.append((address, interface))
    return probes


def _check_against_host_addresses(card: Card, address: Address, prefix: Prefix, interface: Interface) -> None:
    """Raise `AddressInUse` if a guest's address collides with an interface's own address or its broadcast address."""
    # The gateway is not checked for an imported guest, which keeps its old one. Nor is it checked for an address with
    # its own MAC address, which the upstream has chosen and which needs our rules anyway.
    is_gateway_exempt = card.imported or card.upstream_mac(address) is not None
    gateway = int(address) ^ 1  # the other address of the /31
    used = {int(address)} if is_gateway_exempt else {int(address), gateway}
    for own in interface.addresses:
        if own.ip in prefix:
            raise AddressInUse(f"{own.ip} is the host's own address on {interface.name}")
        # The kernel does not route to a broadcast address. Without our rules, it also does not answer ARP for a gateway
        # that has the broadcast address.
        has_broadcast = address.version == own.version == 4 and own.network.prefixlen < 31
        if has_broadcast and int(own.network.broadcast_address) in used:
            raise AddressInUse(f"{address} or its gateway is the broadcast address of {own.network}")


def check_routes(card: Card, routing: Routing) -> None:
    """Raise `InstanceFailed` if another guest of this host has one of a guest's addresses."""
    for routed, tap in routing.routes.items():
        overlaps = any(routed.network_address in own or own.network_address in routed for own in card.prefixes)
        if tap != card.tap and overlaps:
            raise AddressInUse(f"another guest of this host has {routed}")


def uplinks_of(address: Address, card: Card, routing: Routing) -> Sequence[str]:
    """Return the uplinks on which a public address appears.

    An address with its own MAC address appears only on the uplinks in its subnet, or else on those of the best default
    route. Any other upstream may report the MAC address as unknown.
    """
    names = routing.uplinks[address.version]
    if len(names) < 2 or card.upstream_mac(address) is None:
        return names
    near = [name for name in names if any(address in own.network for own in routing.interfaces[name].addresses)]
    return near or [name for name in names if name in routing.default_exits[address.version]]


def proxies_of(card: Card, routing: Routing) -> set[tuple[Address, str]]:
    """Return the addresses of a guest that the host answers for, each with the uplink."""
    return {
        (address, name)
        for address in card.public_addresses
        for name in uplinks_of(address, card, routing)
        if routing.interfaces[name].mac_address and routing.interfaces[name].carrier
    }


async def answer_for(proxies: set[tuple[Address, str]], routing: Routing) -> None:
    """Add ARP and NDP proxy entries for addresses, and announce them to the neighbours."""
    await run_ip(proxy_command("replace", *proxy) for proxy in proxies)
    for address, name in proxies:
        neighbours.announce(address, routing.interfaces[name])
