"""The rules of a filtered private NIC, for the bridge family of nftables. These are pure functions.

They do not use the kernel's connection tracking. Not every kernel has that for bridges, it would hook into all bridges
of the host, and private traffic would fill the table that public traffic needs. So TCP is judged only by the segment
that opens a connection, and a live migration has no TCP state to copy. For other protocols, each NIC has its own sets
of flows, so equal addresses in different networks cannot collide. A set without a size holds at most 65,535 elements.

A private NIC is *filtered* if the guest's firewall rules apply to it. A *way* is a direction: `from` the guest or `to`
it. A UDP flow is kept in an `unanswered` set until its first reply, and in the `udp` set after that.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Network
from typing import Final, Literal

from bettercompute.daemon.instances.network.cards import Rule, parse_rule
from bettercompute.daemon.instances.network.ledger_rules import LIMITED_MINUTES
from bettercompute.daemon.instances.network.nft_syntax import anonymous_set, chain, merge_prefixes, named_set
from bettercompute.daemon.instances.network.policy_rules import rule_lines
from bettercompute.daemon.instances.network.sources import Sources
from bettercompute.protocol import messages
from bettercompute.vms.network import private_cards

__all__: list[str] = []

_Way = Literal["from", "to"]

LIMITED: Final = "limited"
"""The set of the taps that could not remember a flow within `LIMITED_MINUTES`."""

_OPPOSITE: Final[dict[_Way, _Way]] = {"from": "to", "to": "from"}
_EVERYTHING: Final = Rule(allow=True)
_NO_SSH: Final = Rule(protocol="tcp", ports=(22, 22), allow=False)
_UDP_FLOW: Final = "ipv4_addr . inet_service . ipv4_addr . inet_service"
_IDLE: Final = "3m"
# As in the kernel's connection tracking.
_UNANSWERED_IDLE: Final = "30s"
# Over 4,000 new flows a second. A VM with a higher limit of connections gets more.
_UNANSWERED_MAX: Final = 1 << 17
# Packets that cannot open a connection, and so pass without the guest's rules.
_OPENS_NOTHING: Final = (
    "ether type arp",
    "tcp flags & (ack | rst) != 0",
    "icmp type { echo-reply, destination-unreachable, time-exceeded, parameter-problem }",
    # Later fragments are useless without the first. One at offset 1 could overwrite TCP's flags (RFC 1858).
    "ip frag-off & 0x1fff > 1",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Filter:
    """What may pass a NIC. A direction without rules is open."""

    addresses: tuple[IPv4Network, ...]
    """The source addresses that the NIC may use."""
    ingress: tuple[Rule, ...]
    egress: tuple[Rule, ...]
    unanswered_max: int = _UNANSWERED_MAX
    """How many UDP flows may wait for their first answer, in each direction."""


def parse_filter(spec: messages.InstanceSpec, nic: messages.PrivateCard, sources: Sources) -> Filter:
    """Parse the filter of a NIC."""
    # The addresses of each firewall's VMs in this network, for rules that name a firewall as their peer.
    members_by_firewall = sources.get((spec.owner, nic.network_id), {})
    try:
        ingress = tuple(parse_rule(rule, members_by_firewall) for rule in spec.network_policy.ingress)
        # Skip the outbound deny rules. They are the provider's, such as the one for mail, and protect the internet, not
        # the customer's own servers.
        egress = tuple(parse_rule(rule, members_by_firewall) for rule in spec.network_policy.egress if rule.allow)
    except ValueError:  # `card_of` reports it, and the other guests must get their rules
        ingress = egress = (Rule(allow=False),)
    if spec.ssh_host_only:
        ingress = (_NO_SSH, *(ingress or [_EVERYTHING]))  # a NIC without rules stays open for all else
    return Filter(
        addresses=tuple(map(IPv4Network, private_cards.allowed_source_prefixes(nic))),
        ingress=ingress,
        egress=() if _EVERYTHING in egress else egress,
        unanswered_max=max(spec.limits.connections, _UNANSWERED_MAX),
    )


def flow_sets(tap: str, nic_filter: Filter) -> dict[str, str]:
    """Return the definition of each set of a NIC's flows, by its name. They must outlive a change of the rules.

    The kernel cannot redefine a set, so a changed definition needs another name.
    """
    unanswered = f"{_UDP_FLOW}; flags dynamic, timeout; timeout {_UNANSWERED_IDLE}; size {nic_filter.unanswered_max}"
    return {
        f"udp_{tap}": f"{_UDP_FLOW}; flags dynamic, timeout; timeout {_IDLE}",
        f"other_{tap}": f"ipv4_addr . ipv4_addr . inet_proto; flags dynamic, timeout; timeout {_IDLE}",
        # One for each direction, so that inbound flows cannot use up the space for the VM's outbound ones.
        **{_unanswered_set(tap, way, nic_filter): unanswered for way in _OPPOSITE},
    }


def limited_set() -> Iterator[str]:
    """Yield the set `LIMITED`, which the chains of all NICs share."""
    return named_set(LIMITED, f"ifname; flags dynamic, timeout; timeout {LIMITED_MINUTES}m", [])


def chains(tap: str, nic_filter: Filter, *, mac_address: str) -> Iterator[str]:
    """Yield a NIC's sets and chains. `filter_from_TAP` and `filter_to_TAP` return what may pass."""
    for name, definition in flow_sets(tap, nic_filter).items():
        yield from named_set(name, definition, [])
    own = anonymous_set(merge_prefixes(nic_filter.addresses, 4))
    forged = [
        f"arp saddr ether != {mac_address} drop",
        # A probe for an address conflict has no sender yet.
        f"arp saddr ip != 0.0.0.0 arp saddr ip != {own} drop",
        f"ip saddr != {own} drop",
    ]
    yield from _direction(tap, "from", nic_filter, forged)
    yield from _direction(tap, "to", nic_filter, [])


def _unanswered_set(tap: str, way: _Way, nic_filter: Filter) -> str:
    return f"unanswered_{way}_{tap}_{nic_filter.unanswered_max}"


def _direction(tap: str, way: _Way, nic_filter: Filter, spoofing_rules: list[str]) -> Iterator[str]:
    """Yield one direction's chain. If the opposite direction has rules, record flows so that replies pass.

    An `update` that finds its set full ends only its own rule, and the packet goes on to the next.
    """
    # `own` and `peer` are the first letters of nft's fields, as in `saddr` and `dport`. A flow's key has the guest
    # first, so it is the same in both directions.
    if way == "from":
        rules, opposite_rules = nic_filter.egress, nic_filter.ingress
        own, peer, interface = "s", "d", "iifname"
    else:
        rules, opposite_rules = nic_filter.ingress, nic_filter.egress
        own, peer, interface = "d", "s", "oifname"
    udp, udp_key = "ip protocol udp", f"ip {own}addr . udp {own}port . ip {peer}addr . udp {peer}port"
    other, other_key = "ip protocol != { tcp, udp, icmp }", f"ip {own}addr . ip {peer}addr . ip protocol"
    # IPv6 and VLAN tags would lead past rules that are about IPv4.
    lines = ["ether type != { ip, arp } drop", *spoofing_rules, *(f"{match} return" for match in _OPENS_NOTHING)]
    if rules or opposite_rules:
        lines += [
            f"{udp} {udp_key} @udp_{tap} update @udp_{tap} {{ {udp_key} }} return",
            f"{other} {other_key} @other_{tap} update @other_{tap} {{ {other_key} }} return",
        ]
    if rules:
        unanswered = _unanswered_set(tap, _OPPOSITE[way], nic_filter)
        # A reply adds its flow to the set of answered flows. If that set is full, the second rule refreshes the flow in
        # the unanswered set instead.
        lines += [
            f"{udp} {udp_key} @{unanswered} update @udp_{tap} {{ {udp_key} }} return",
            f"{udp} {udp_key} @{unanswered} update @{unanswered} {{ {udp_key} }} return",
            f"jump rules_{way}_{tap}",
        ]
        yield from chain(f"rules_{way}_{tap}", [*rule_lines(rules, peer=f"{peer}addr"), "drop"])
    if opposite_rules:
        lines += _remember_flow(udp, udp_key, _unanswered_set(tap, way, nic_filter), interface=interface)
        lines += _remember_flow(other, other_key, f"other_{tap}", interface=interface)
    yield from chain(f"filter_{way}_{tap}", lines)


def _remember_flow(match: str, key: str, set_name: str, *, interface: str) -> list[str]:
    """Return the rules that add a packet's flow to a set, so that its replies pass."""
    return [
        f"{match} update @{set_name} {{ {key} }} return",
        # The set is full, so record the tap as limited. The packet still passes, because it may need no reply.
        f"{match} {key} != @{set_name} update @{LIMITED} {{ {interface} }}",
    ]
