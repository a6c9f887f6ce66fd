"""Notice that a guest's packets would leave by the wrong interface, as when public addresses are in a VLAN.

No other check finds this fault. Our own rules or the wrong router drop such packets silently.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import Final, TypeAlias

from bettercompute.daemon.instances.network.cards import TAP_PREFIX, Address, Card
from bettercompute.daemon.instances.network.claims import uplinks_of
from bettercompute.daemon.instances.network.probe import FAR
from bettercompute.daemon.instances.network.routing import Interface, Routing, read_reachable_exits, run_ip
from bettercompute.daemon.instances.network.surroundings import SnatMapping
from bettercompute.daemon.instances.programs import ProgramFailed

__all__: list[str] = []

_Sender: TypeAlias = tuple[Address, Card]

_SEE_MANUAL: Final = "the manual's page on upstream networks has the commands"
_PRIVATE: Final = tuple(
    map(ip_network, ("10.0.0.0/8", "100.64.0.0/10", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16"))
)
# A longer prefix holds only the host and its router.
_SUBNET_PREFIX_MAX: Final = 29


async def describe_lost_uplink(uplink: str | Sequence[str], routing: Routing) -> str:
    """Return a sentence about the first configured uplink that cannot carry guests' packets, or an empty text.

    This needs no guest, so it finds a set-up that a reboot has lost before the first guest arrives.
    """
    names = uplink.split() if isinstance(uplink, str) else uplink
    for name in names:
        if name not in routing.interfaces or not routing.interfaces[name].up:
            return f"the uplink {name} is missing or down: bring it up, or remove it from `uplink` under [instances]"
    public = [name for name in names if _has_public_subnet(routing.interfaces[name])]
    # A host without any default route may route by a full BGP table.
    if public and routing.default_exits[4]:
        exits = await read_reachable_exits()
        if lost := [name for name in public if name not in exits]:
            return (
                f"the uplink {lost[0]} has a public subnet, but no default route that its guests' packets could take: "
                f"add one, and a routing rule that leads to its table; {_SEE_MANUAL}"
            )
    return ""


def _has_public_subnet(interface: Interface) -> bool:
    return any(
        own.version == 4
        and own.network.prefixlen <= _SUBNET_PREFIX_MAX
        and not any(own.ip in private for private in _PRIVATE)
        for own in interface.addresses
    )


async def describe_wrong_egress(cards: Iterable[Card], routing: Routing) -> str:
    """Return a sentence about the first public address that cannot leave these guests' host, or an empty text."""
    senders = [(address, nic) for nic in cards for address in nic.public_addresses]
    exits = await _exits(senders)
    problems = (_describe_wrong_exit(address, nic, leaves_by, routing) for (address, nic), leaves_by in exits)
    return next(filter(None, problems), "")


async def describe_wrong_nat_egress(cards: Sequence[Card], routing: Routing, outlets: Mapping[str, SnatMapping]) -> str:
    """Return a sentence about the first address that NAT would send out by the wrong uplink, or an empty text.

    The kernel routes a packet before NAT changes its source, so a routing rule for the public address does not match.
    """
    if len(routing.uplinks[4]) < 2:
        return ""
    # `outlets` has each tap's source NAT mapping, and `nic.translation` maps a floating address to the guest's own.
    sources = {nic.tap: list(_nat_sources(nic, outlets.get(nic.tap))) for nic in cards}
    senders = [(nic.address(4), nic) for nic in cards if sources[nic.tap]]
    translated = [(address, nic) for nic in cards for address in nic.translation]
    exits_by_rule = {address: name for (address, _), name in await _exits(translated)}
    for (own, nic), leaves_by in await _exits(senders):
        for address in sources[nic.tap]:
            # An address belongs on the uplinks whose subnet has it. Without one, a floating address belongs where the
            # routing rules send it, and any other address may leave by any uplink.
            expected = _uplinks_in_subnet(address, routing) or {exits_by_rule.get(address, leaves_by)}
            # Default routes of equal metric lead to the same upstream.
            is_multipath = {leaves_by, *expected} <= set(routing.default_exits[4])
            if leaves_by not in expected and not is_multipath:
                name = min(expected)
                return (
                    f"{address} belongs on {name}, but NAT gives it to packets from {own}, which would leave by "
                    f"{leaves_by}: add a routing rule from {own} or its range to a table with the router of {name}, "
                    f"or use an address of {leaves_by}; {_SEE_MANUAL}"
                )
    return ""


def _nat_sources(nic: Card, outlet: SnatMapping | None) -> Iterator[Address]:
    """Yield the fixed source addresses that NAT gives to a guest's packets. Masquerading follows the route."""
    yield from nic.translation
    # Behind a NAT router, a port is published at the addresses of all uplinks, and only one of them is in use.
    if len(port_addresses := {port.address for port in nic.ports}) == 1:
        yield from port_addresses
    if outlet and not outlet.is_masqueraded and not nic.translated and 4 in nic.nat_ip_versions:
        yield outlet.addresses[4]


def _uplinks_in_subnet(address: Address, routing: Routing) -> set[str]:
    return {
        name
        for name in routing.uplinks[address.version]
        if any(address in own.network for own in routing.interfaces[name].addresses)
    }


async def _exits(senders: Sequence[_Sender]) -> list[tuple[_Sender, str]]:
    """Return each sender with the interface by which its packets leave for the internet."""
    # `FAR` has an address for each IP version that stands for the internet.
    queries = (f"route get {FAR[address.version]} from {address} iif {nic.tap}" for address, nic in senders)
    try:
        answers = (await run_ip(queries, "-json")).splitlines()
    except ProgramFailed:
        # A tap has just gone, or there is no default route. The failed start of a guest reports the latter.
        return []
    return [(sender, json.loads(answer)[0]["dev"]) for sender, answer in zip(senders, answers, strict=True)]


def _describe_wrong_exit(address: Address, nic: Card, leaves_by: str, routing: Routing) -> str:
    # The host's subnets that contain the address, by interface.
    subnets = {
        name: own.network
        for name, interface in routing.interfaces.items()
        for own in interface.addresses
        if address in own.network and not name.startswith(TAP_PREFIX)
    }
    if subnets and leaves_by not in subnets:
        name, subnet = min(subnets.items())
        return (
            f"{address} is in the subnet of {name}, but its packets would leave by {leaves_by}: "
            f"add a routing rule from {subnet} to a table with the router of {name}; {_SEE_MANUAL}"
        )
    if leaves_by not in routing.uplinks[address.version]:
        return (
            f"packets from {address} would leave by {leaves_by}, which is no uplink: add {leaves_by} to `uplink` "
            f"under [instances], or add a routing rule that leads them to an uplink; {_SEE_MANUAL}"
        )
    if leaves_by not in uplinks_of(address, nic, routing):
        return (
            f"packets from {address} would leave by {leaves_by}, which lacks their MAC address: give the host an "
            f"address of the same subnet on {leaves_by}, or remove the routing rule that leads them there"
        )
    return ""
