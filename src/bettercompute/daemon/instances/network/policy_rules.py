"""Render a guest's firewall rules as lines for `nft`, for its first NIC and for filtered private NICs.

A rule may name a firewall as its peer. Its `members` are then the addresses of the VMs that have that firewall.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from bettercompute.daemon.instances.network.cards import Rule
from bettercompute.daemon.instances.network.nft_syntax import HEADER, merge_prefixes, named_set, rules_for_addresses

__all__: list[str] = []

ICMP: Final = "meta l4proto { icmp, ipv6-icmp }"
_PROTOCOLS: Final = {"": "", "icmp": ICMP}


def member_sets(rules: Iterable[Rule]) -> Iterator[str]:
    """Yield the sets that the lines of these rules name."""
    members_by_set = {member.set_name: member for rule in rules for member in rule.members}
    for name, members in members_by_set.items():
        yield from named_set(
            name, f"ipv{members.version}_addr; flags interval", merge_prefixes(members.prefixes, members.version)
        )


def rule_lines(rules: Sequence[Rule], *, peer: str) -> Iterator[str]:
    """Yield lines with the verdict `return` to allow, or `drop` to deny. `peer` is `saddr` or `daddr`."""
    for rule in rules:
        match = _PROTOCOLS.get(rule.protocol, f"meta l4proto {rule.protocol}")
        # `rule.icmp` is the type and perhaps the code, which are the first two bytes of the ICMP header.
        match += "".join(f" @th,{8 * byte_index},8 {value}" for byte_index, value in enumerate(rule.icmp))
        if rule.ports:
            first, last = rule.ports
            protocols = match or "meta l4proto { tcp, udp }"
            port_range = first if first == last else f"{first}-{last}"
            match = f"{protocols} th dport {port_range}"
        verdict = f"{match} {'return' if rule.allow else 'drop'}".strip()
        if rule.members:
            yield from (f"{HEADER[member.version]} {peer} @{member.set_name} {verdict}" for member in rule.members)
        elif rule.peers:
            yield from rules_for_addresses(peer, rule.peers, verdict)
        else:
            yield verdict
