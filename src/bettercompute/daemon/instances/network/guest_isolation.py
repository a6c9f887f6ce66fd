"""How the guests of one host see each other: as neighbours at their addresses behind NAT, or as strangers.

A stranger is treated as if it were on another host. It arrives from its public address, the receiver's rules judge it
by that, and it reaches no address behind NAT. forward_rules.py, nat_rules.py and tracking.py all follow this.

Two guests are *neighbours* if they have the same owner and neither has only private NICs. All other pairs are
*strangers*.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_network
from typing import Final

from bettercompute.daemon.instances.network.cards import Address, Card
from bettercompute.daemon.instances.network.nft_syntax import named_set
from bettercompute.daemon.instances.network.surroundings import SnatMapping

__all__: list[str] = []

PRIVATE: Final = tuple(map(ip_network, ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))
# The dummy addresses of RFC 7600 and RFC 9780. Only a rule that matches every address matches them.
_DUMMY_ADDRESS: Final = {4: ip_address("192.0.0.8"), 6: ip_address("100:0:0:1::")}


def are_neighbours(sender: Card, receiver: Card) -> bool:
    """Return whether two guests may reach each other's addresses behind NAT. A private-only guest's is hidden."""
    return sender.owner == receiver.owner and not (sender.is_private_only or receiver.is_private_only)


def neighbour_set_names_by_tap(cards: Sequence[Card]) -> dict[str, str]:
    """Return the name of each tap's nftables set of neighbours. Only owners with a guest behind NAT have a set."""
    visible = [nic for nic in cards if not nic.is_private_only]
    owners = dict.fromkeys(nic.owner for nic in visible if nic.nat)
    names = {owner: f"neighbours_{number}" for number, owner in enumerate(owners)}
    return {nic.tap: names[nic.owner] for nic in visible if nic.owner in names}


def neighbour_sets(cards: Sequence[Card]) -> Iterator[str]:
    """Yield the nftables sets that `neighbour_set_names_by_tap` names."""
    members: dict[str, list[str]] = {}
    for tap, name in neighbour_set_names_by_tap(cards).items():
        members.setdefault(name, []).append(f'"{tap}"')
    for name, taps in members.items():
        yield from named_set(name, "ifname", taps)


def source_address_for_rules(card: Card, version: int, outlet: SnatMapping | None) -> Address:
    """Return the address by which the rules of strangers judge what a guest sends from behind NAT.

    That is its floating address with one-to-one NAT (`translated`), or else its shared NAT address from `outlet`.
    """
    if version == 4 and card.translated is not None:
        return card.translated
    address = outlet.addresses.get(version) if outlet else None
    # Behind a NAT router the host's own address is private. A rule that allows a private range is not meant for
    # strangers, so they are judged by a dummy address.
    if address is None or any(address in private for private in PRIVATE):
        return _DUMMY_ADDRESS[version]
    return address
