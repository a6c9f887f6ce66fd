"""The nftables rules for NAT: source NAT for guests behind NAT, and destination NAT for published ports.

A floating address with one-to-one NAT gets both. Only the first packet of a tracked connection meets these rules.

`Card.translated` is that floating address. An *outlet* is the source addresses and port range of a guest behind NAT.
Guests that may reach each other's addresses behind NAT are *neighbours*, and all others are *strangers*: see
guest_isolation.py.

A `Card` is a guest's NIC, and its `ports` are its published ports. `around` describes the host.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from bettercompute.daemon.instances.network.cards import Card
from bettercompute.daemon.instances.network.guest_isolation import neighbour_set_names_by_tap
from bettercompute.daemon.instances.network.nft_syntax import (
    HEADER,
    TAPS,
    anonymous_set,
    chain,
    named_set,
    rules_for_addresses,
    verdict_map,
)
from bettercompute.daemon.instances.network.surroundings import SnatMapping, Surroundings

__all__: list[str] = []

# The identifier of a ping counts as its port.
_WITH_PORTS: Final = "meta l4proto { tcp, udp, sctp, icmp, ipv6-icmp }"


def inet_table(cards: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the sets and chains. A chain for NAT slows every packet down, so a host that needs none has none."""
    for version in HEADER:
        taps = [f'"{nic.tap}"' for nic in cards if nic.is_behind_nat(version)]
        yield from named_set(f"nat{version}", "ifname", taps)
    if any(nic.ports for nic in cards):
        yield from _dnat_for_ports(cards)
    if any(nic.translation for nic in cards):
        yield from _dnat_for_floating(cards)
    if any(nic.nat or nic.translated for nic in cards):
        yield from _snat(cards, around)


def _dnat_for_ports(nics: Sequence[Card]) -> Iterator[str]:
    targets = [
        f"{port.address} . {port.protocol} . {port.port} : {nic.address(4)} . {port.guest_port}"
        for nic in nics
        for port in nic.ports
    ]
    yield from named_set(
        "ports", "ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service", targets, word="map"
    )
    dnat = "meta l4proto { tcp, udp } dnat ip to ip daddr . meta l4proto . th dport map @ports"
    for hook in ("prerouting", "output"):
        yield from chain(f"ports_{hook}", [dnat], hook=f"nat hook {hook} priority -100")


def _dnat_for_floating(nics: Sequence[Card]) -> Iterator[str]:
    pairs = [f"{public} : {own}" for nic in nics for public, own in nic.translation.items()]
    yield from named_set("own_of", "ipv4_addr : ipv4_addr", pairs, word="map")
    # During a live migration both hosts have these rules, and the route says which of them has the guest.
    for hook, route in (("prerouting", "fib daddr oifname"), ("output", "oifname")):
        dnat = f"{route} {TAPS} dnat ip to ip daddr map @own_of"
        yield from chain(f"floating_{hook}", [dnat], hook=f"nat hook {hook} priority -100")


def _snat_for_floating(nic: Card) -> list[str]:
    """Return the rules for what a guest with a translated address opens, also to its neighbours and to itself."""
    rules = [f"ip saddr != {nic.address(4)} return"]
    if not nic.nat:
        # A first packet without SYN belongs to an untracked connection that is older than the translation. Its peer
        # knows the guest's own address, so do not translate it.
        rules.append("tcp flags & syn == 0 accept")
    return [*rules, "drop" if nic.is_translated_blocked else f"snat ip to {nic.translated}"]


def _udp_source_map(nics: Sequence[Card]) -> Iterator[str]:
    """Yield the map `udp_ports`, by which `_outbound` sends UDP from a guest's published port.

    A peer, such as a game's master server, assumes that a datagram's source port is the port of the service.
    """
    published_by_own = {
        f"{nic.address(4)} . {port.guest_port}": f"{port.address} . {port.port}"
        for nic in nics
        for port in nic.ports
        if port.protocol == "udp"
    }
    elements = [f"{own} : {published}" for own, published in published_by_own.items()]
    yield from named_set("udp_ports", "ipv4_addr . inet_service : ipv4_addr . inet_service", elements, word="map")


def _snat(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the chain `nat_guests`, which chooses each connection's source address, and the chains that it calls."""
    # A floating address is public, so packets from it need no NAT.
    rules = rules_for_addresses("saddr", [prefix for nic in nics for prefix in nic.floating_behind_nat], "accept")
    # Hairpin NAT. Without it, a guest that connects to its own published port would reply to itself directly,
    # bypassing the host.
    if to_itself := sorted({f"{nic.address(4)} . {nic.address(4)}" for nic in nics if nic.ports}):
        rules.append(f"ip saddr . ip daddr {anonymous_set(to_itself)} snat ip to ct original ip daddr")
    if translated := [nic for nic in nics if nic.translated]:
        yield from verdict_map("floating", {nic.tap: f"jump floating_{nic.tap}" for nic in translated})
        for nic in translated:
            yield from chain(f"floating_{nic.tap}", _snat_for_floating(nic))
        rules.append("meta nfproto ipv4 iifname vmap @floating")
    yield from _udp_source_map(nics)
    neighbours = neighbour_set_names_by_tap(nics)
    behind_nat = [nic for nic in nics if nic.nat]
    yield from verdict_map("outbound", {nic.tap: f"goto outbound_{nic.tap}" for nic in behind_nat})
    for nic in behind_nat:
        to_neighbours = [f"oifname @{neighbours[nic.tap]} accept"] if nic.tap in neighbours else []
        yield from chain(f"outbound_{nic.tap}", [*to_neighbours, *_outbound(nic, around.outlets.get(nic.tap)), "drop"])
    yield from chain("nat_guests", [*rules, "iifname vmap @outbound"], hook="nat hook postrouting priority srcnat")


def _outbound(nic: Card, outlet: SnatMapping | None) -> Iterator[str]:
    """Yield the rules for what a guest behind NAT opens to the uplink and to strangers."""
    if nic.public_ipv6:
        yield "meta nfproto ipv6 accept"
    # Give a guest with a null-routed address no NAT. The shared NAT address cannot be null-routed, so the guest
    # could use it to evade the block. Without rules from here, the caller's `drop` applies.
    if outlet is None or nic.carries_block:
        return
    if nic.is_private_only:
        # The customer cannot see this guest's NAT address. One spammer would get the shared address blocklisted, and
        # the guest's own rules might let mail through, because its plan may allow mail for public addresses.
        yield "tcp dport 25 drop"
    if nic.ports:
        yield "meta l4proto udp snat ip to ip saddr . udp sport map @udp_ports"
    port_range = f":{outlet.ports[0]}-{outlet.ports[-1]}"
    for version in nic.nat_ip_versions:
        family = f"meta nfproto ipv{version}"
        if version == 6 or outlet.is_masqueraded:
            # Exclude taps: there, masquerading would pick the address of any interface, even a management network's.
            yield f"{family} oifname != {TAPS} {_WITH_PORTS} masquerade to {port_range}"
            yield f"{family} oifname != {TAPS} masquerade"
        # These rules get what was not masqueraded: all traffic of a dedicated NAT address, or else that to strangers.
        if address := outlet.addresses.get(version):
            bracketed = address if version == 4 else f"[{address}]"
            yield f"{family} {_WITH_PORTS} snat {HEADER[version]} to {bracketed}{port_range}"
            yield f"{family} snat {HEADER[version]} to {address}"
