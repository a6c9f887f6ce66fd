"""The rules that translate addresses: guests behind NAT leave from their ports, and published ports lead to them.

A floating address with one-to-one NAT does both. Only the first packet of a tracked connection meets these rules.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from bettercompute.daemon.instances.network.cards import Card
from bettercompute.daemon.instances.network.nft_syntax import (
    HEADER,
    TAPS,
    braces,
    chain,
    named_set,
    on_addresses,
    verdict_map,
)
from bettercompute.daemon.instances.network.strangers import neighbourhoods
from bettercompute.daemon.instances.network.surroundings import Outlet, Surroundings

__all__: list[str] = []

# The identifier of a ping counts as its port.
_WITH_PORTS: Final = "meta l4proto { tcp, udp, sctp, icmp, ipv6-icmp }"


def inet_table(cards: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the sets and chains. A chain for NAT slows every packet down, so a host that needs none has none."""
    for version in HEADER:
        taps = [f'"{card.tap}"' for card in cards if card.is_behind_nat(version)]
        yield from named_set(f"nat{version}", "ifname", taps)
    if any(card.ports for card in cards):
        yield from _targets(cards)
    if any(card.translation for card in cards):
        yield from _floating_targets(cards)
    if any(card.nat or card.translated for card in cards):
        yield from _sources(cards, around)


def _targets(cards: Sequence[Card]) -> Iterator[str]:
    targets = [
        f"{port.address} . {port.protocol} . {port.port} : {card.address(4)} . {port.guest_port}"
        for card in cards
        for port in card.ports
    ]
    yield from named_set(
        "ports", "ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service", targets, word="map"
    )
    leading = "meta l4proto { tcp, udp } dnat ip to ip daddr . meta l4proto . th dport map @ports"
    for hook in ("prerouting", "output"):
        yield from chain(f"ports_{hook}", [leading], hook=f"nat hook {hook} priority -100")


def _floating_targets(cards: Sequence[Card]) -> Iterator[str]:
    pairs = [f"{public} : {own}" for card in cards for public, own in card.translation.items()]
    yield from named_set("own_of", "ipv4_addr : ipv4_addr", pairs, word="map")
    # During a live migration both hosts have these rules, and the route says which of them has the guest.
    for hook, route in (("prerouting", "fib daddr oifname"), ("output", "oifname")):
        leading = f"{route} {TAPS} dnat ip to ip daddr map @own_of"
        yield from chain(f"floating_{hook}", [leading], hook=f"nat hook {hook} priority -100")


def _floating_source(card: Card) -> list[str]:
    """Return the rules for what a guest with a translated address opens, also to its neighbours and to itself."""
    rules = [f"ip saddr != {card.address(4)} return"]
    if not card.nat:
        # This connection is older than the translation, and was not tracked. Its peer knows the guest's own address.
        rules.append("tcp flags & syn == 0 accept")
    return [*rules, "drop" if card.is_translated_blocked else f"snat ip to {card.translated}"]


def _sources(cards: Sequence[Card], around: Surroundings) -> Iterator[str]:
    rules = on_addresses("saddr", [prefix for card in cards for prefix in card.floating_behind_nat], "accept")
    # A guest that reaches its own public port would answer itself, past the host.
    if to_itself := sorted({f"{card.address(4)} . {card.address(4)}" for card in cards if card.ports}):
        rules.append(f"ip saddr . ip daddr {braces(to_itself)} snat ip to ct original ip daddr")
    if translated := [card for card in cards if card.translated]:
        yield from verdict_map("floating", {card.tap: f"jump floating_{card.tap}" for card in translated})
        for card in translated:
            yield from chain(f"floating_{card.tap}", _floating_source(card))
        rules.append("meta nfproto ipv4 iifname vmap @floating")
    # A peer, such as a game's master server, takes the port that a datagram comes from for the service's.
    public = {
        f"{card.address(4)} . {port.guest_port}": f"{port.address} . {port.port}"
        for card in cards
        for port in card.ports
        if port.protocol == "udp"
    }
    elements = [f"{own} : {published}" for own, published in public.items()]
    yield from named_set("udp_ports", "ipv4_addr . inet_service : ipv4_addr . inet_service", elements, word="map")
    neighbours, behind_nat = neighbourhoods(cards), [card for card in cards if card.nat]
    yield from verdict_map("outbound", {card.tap: f"goto outbound_{card.tap}" for card in behind_nat})
    for card in behind_nat:
        its = [f"oifname @{neighbours[card.tap]} accept"] if card.tap in neighbours else []
        yield from chain(f"outbound_{card.tap}", [*its, *_outbound(card, around.outlets.get(card.tap)), "drop"])
    yield from chain("nat_guests", [*rules, "iifname vmap @outbound"], hook="nat hook postrouting priority srcnat")


def _outbound(card: Card, outlet: Outlet | None) -> Iterator[str]:
    """Yield the rules for what a guest behind NAT opens to the uplink and to strangers."""
    if card.public_ipv6:
        yield "meta nfproto ipv6 accept"
    # An address that guests share cannot be null-routed, so it must not be the way around a null route.
    if outlet is None or card.carries_block:
        return
    if card.is_private_only:
        # One spammer would get the address blocklisted, and a plan with public addresses may well allow mail.
        yield "tcp dport 25 drop"
    if card.ports:
        yield "meta l4proto udp snat ip to ip saddr . udp sport map @udp_ports"
    ports = f":{outlet.ports[0]}-{outlet.ports[-1]}"
    for version in card.hidden_versions:
        family = f"meta nfproto ipv{version}"
        if version == 6 or outlet.is_masqueraded:
            # Towards a tap it would take the address of any interface, such as that of a management network.
            yield f"{family} oifname != {TAPS} {_WITH_PORTS} masquerade to {ports}"
            yield f"{family} oifname != {TAPS} masquerade"
        if address := outlet.addresses.get(version):
            bracketed = address if version == 4 else f"[{address}]"
            yield f"{family} {_WITH_PORTS} snat {HEADER[version]} to {bracketed}{ports}"
            yield f"{family} snat {HEADER[version]} to {address}"
