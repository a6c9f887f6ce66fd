"""Choose the source address and ports of each guest behind NAT, and claim the addresses in `nat_addresses`.

Such an address is routed to a device of its own, which is named like a tap. So the host answers ARP for it and BGP
daemons announce it, as with a guest's address, and the rules drop every packet for it that is not a reply.

A *block* is the range of source ports that one guest uses, and an *outlet* is that range with its source addresses.
A `Card` is a guest's NIC. Its `ports` are *published*: the host forwards them to the guest, so no outlet includes them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Final

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.network import claims, netlink
from bettercompute.daemon.instances.network.cards import STAND_IN, TAP_PREFIX, Address, Card
from bettercompute.daemon.instances.network.routing import Route, Routing, route_removal, routes_of, run_ip
from bettercompute.daemon.instances.network.surroundings import SnatMapping
from bettercompute.daemon.instances.port_blocks import PortBlocks, Sender
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_NAT_HOST_ADDRESSES

__all__: list[str] = []

_DEVICE: Final = f"{TAP_PREFIX}nat"


class OutboundNat:
    """The source addresses and ports of a host's guests. The caller holds the network's lock."""

    def __init__(self, settings: InstancesSettings) -> None:
        self._configured = tuple(dict.fromkeys(map(ip_address, settings.nat_addresses)))
        self._mac_addresses = tuple((ip_address(address), mac) for address, mac in settings.nat_mac_addresses)
        self._blocks = PortBlocks(
            settings.folder, size=settings.nat_ports_per_instance, nat_addresses=list(map(str, self._configured))
        )
        # The configured addresses that the host cannot claim, each with the reason.
        self._refused: dict[Address, str] = {}
        self.holder = _dummy_nic(())
        """A dummy NIC with the addresses that the host answers for, so that they are handled like a guest's."""

    @property
    def has_addresses(self) -> bool:
        """Whether `claim` and `route_claimed_addresses` have anything to do."""
        return bool(self._configured)

    def leases(self) -> list[messages.NatLease]:
        """Return which guest has or had which block, for the host's signed report."""
        return self._blocks.reported()

    def problem(self) -> str:
        """Return a sentence with the fix if a NAT address is unusable or blocks have run out, or else an empty text."""
        if self._refused:
            address, why = next(iter(self._refused.items()))
            return (
                f"the instances that have ports of {address} reach nothing by NAT, because {why}: free the address, "
                "or correct `nat_addresses` under [instances]"
            )
        return self._blocks.shortage()

    async def claim(self, cards: Collection[Card], routing: Routing) -> bool:
        """Decide which addresses the host holds, and give up all others. Return whether the routing has changed."""
        if not (self._configured or _DEVICE in routing.interfaces):
            return False
        # An address that an interface of the host has needs no claim: the host answers for it anyway.
        own = {address.ip for interface in routing.interfaces.values() for address in interface.addresses}
        has_nat_guests = any(nic.nat for nic in cards)
        wanted = [address for address in self._configured if address not in own] if has_nat_guests else []
        refusals = await asyncio.gather(*(_refusal(address, routing) for address in wanted))
        self._refused = {address: why for address, why in zip(wanted, refusals, strict=True) if why}
        free = [address for address in wanted if address not in self._refused]
        self.holder = replace(_dummy_nic(free), upstream_macs=self._mac_addresses)
        stale = [
            prefix for prefix, tap in routing.routes.items() if tap == _DEVICE and prefix not in self.holder.prefixes
        ]
        commands = [route_removal(prefix, _DEVICE) for prefix in stale]
        if _DEVICE in routing.interfaces and not self.holder.addresses:
            commands.append(f"link delete {_DEVICE}")
        await run_ip(commands)
        if stale:
            await run_blocking(lambda: netlink.forget_connections(stale))
        return bool(commands)

    async def route_claimed_addresses(self, routing: Routing) -> set[tuple[Address, str]]:
        """Route the addresses that `claim` has taken. Return them with the uplinks on which to answer for them."""
        if not self.holder.addresses:
            return set()
        device = routing.interfaces.get(_DEVICE)
        # A bridge without ports has a carrier, which BGP daemons want, and needs no module that hosts may lack.
        commands = [] if device else [f"link add {_DEVICE} type bridge", f"link set {_DEVICE} arp off addrgenmode none"]
        commands += [] if device and device.up else [f"link set {_DEVICE} up"]
        commands += [
            f"route add {route}" for route in _routes(self.holder) if routing.routes.get(route.prefix) != _DEVICE
        ]
        await run_ip(commands)
        return claims.proxies_of(self.holder, routing)

    async def outlets(self, cards: Collection[Card], routing: Routing) -> dict[str, SnatMapping]:
        """Give each guest behind NAT its block, and return the outlets by tap."""
        behind_nat = [nic for nic in cards if nic.nat]
        if not (behind_nat or self._blocks.held):
            return {}
        senders = {nic.allocation_id: Sender(nic.owner, nic.nat_ip_versions) for nic in behind_nat}
        published = {port.port for nic in cards for port in nic.ports}
        own = {version: _own_addresses(routing, version) for version in (4, 6)}
        own_texts = [str(address) for found in own.values() for address in found]
        now_ms = time.time_ns() // 1_000_000
        # `follow` gives each sender a block, and ends the leases of the guests that are gone.
        await run_blocking(
            lambda: self._blocks.follow(senders, own_addresses=own_texts, published=published, now_ms=now_ms)
        )
        block_by_allocation = self._blocks.held
        outlets = {}
        for nic in behind_nat:
            block = block_by_allocation[nic.allocation_id]
            addresses = {version: found[0] for version, found in own.items() if found}
            # A block without an address uses the host's own address, by masquerading.
            if block.address:
                addresses[4] = ip_address(block.address)
            ports = block.without(published)
            if ports and addresses.get(4) not in self._refused:  # a guest without an outlet reaches nothing by NAT
                outlets[nic.tap] = SnatMapping(ports=ports, addresses=addresses, is_masqueraded=not block.address)
        return outlets


def _dummy_nic(addresses: Collection[Address]) -> Card:
    """Return a dummy NIC on the NAT device, with these addresses."""
    return replace(STAND_IN, tap=_DEVICE, addresses=tuple(addresses), prefixes=tuple(map(ip_network, addresses)))


def _routes(holder: Card) -> list[Route]:
    return [route for address in holder.addresses for route in routes_of(_dummy_nic([address]))]


async def _refusal(address: Address, routing: Routing) -> str:
    """Return why the host must not take an address, or an empty text."""
    if routing.routes.get(ip_network(address)) == _DEVICE:  # the host has it already
        return ""
    try:
        # `imported` restricts the check to this address, without the other one of its /31.
        await claims.check_addresses(replace(_dummy_nic([address]), imported=True), routing)
    except claims.AddressInUse as refusal:
        return refusal.problem
    except InstanceFailed:
        return "the host has no uplink"
    return ""


def _own_addresses(routing: Routing, version: int) -> list[Address]:
    """Return the addresses that masquerading may use: the uplinks', or if they have none, other interfaces'."""
    all_but_taps = [name for name in routing.interfaces if not name.startswith(TAP_PREFIX)]
    if not routing.uplinks[version]:
        return []
    for names in (routing.uplinks[version], all_but_taps):
        found = (
            address.ip for name in names for address in routing.interfaces[name].addresses if address.version == version
        )
        if usable := [address for address in found if not (address.is_loopback or address.is_link_local)]:
            return list(dict.fromkeys(usable))[: MAX_NAT_HOST_ADDRESSES // 2]  # half for each IP version
    return []
