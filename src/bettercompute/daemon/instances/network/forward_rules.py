"""The rules for the packets that the host forwards from and to its guests.

All rules are reached from one base chain, because each further base chain slows every packet. So a guest's allow
rule is a `return`, not an `accept`. tracking.py applies the same rules to connections that began while these
rules were not loaded.

A `Card` is a guest's NIC, and `Surroundings` are the facts about the host. Two guests are *neighbours* if they may
reach each other's addresses behind NAT, and otherwise *strangers*: see guest_isolation.py. The function `strangers` is
unrelated, and handles traffic of no guest at all.

A NIC's `ingress` and `egress` are its firewall rules, and its `ports` are the ports that the host publishes for it by
DNAT. Its `translation` maps a floating address to the guest's own address, by one-to-one NAT. The host's
`closed_networks` are those that the operator forbids guests to reach. An `untracked` address bypasses conntrack, and a
`lately_untracked` one did so until recently.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from bettercompute.daemon.instances.network.cards import Address, Card, Prefix
from bettercompute.daemon.instances.network.guest_isolation import neighbour_set_names_by_tap, source_address_for_rules
from bettercompute.daemon.instances.network.netlink import ADMITTED_LABEL
from bettercompute.daemon.instances.network.nft_syntax import (
    HEADER,
    TAPS,
    bandwidth_limit,
    chain,
    merge_prefixes,
    named_set,
    rules_for_addresses,
    rules_for_interfaces,
    verdict_map,
)
from bettercompute.daemon.instances.network.policy_rules import ICMP, member_sets, rule_lines
from bettercompute.daemon.instances.network.surroundings import Surroundings
from bettercompute.transport.refused_addresses import CLOUD_NAME_SERVERS, LINK_LOCAL, METADATA

__all__: list[str] = []

NEVER_REACHED: Final = (*LINK_LOCAL, *METADATA)
# Our forward chain runs after the chains of other firewalls. So the test packets of probe.py reach those chains even if
# a guest's own rules would drop them.
FORWARD_PRIORITY: Final = 10_000
# A guest assumes an MTU of 1500, which the uplink may not have.
_CLAMP: Final = "tcp flags syn tcp option maxseg size set rt mtu"
# A TCP segment with ACK and without SYN. It cannot open a connection: a receiver that does not know the connection
# answers with a reset. So it may pass for guests whose open connections conntrack has not picked up yet.
_MID_STREAM: Final = "tcp flags & (syn | ack) == ack"
# Labels a connection that has passed these rules, so that tracking.py need not judge it.
_ADMIT: Final = f"ct state new ct label set {ADMITTED_LABEL}"


def inet_table(cards: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the sets and chains."""
    yield from member_sets(rule for nic in cards for rule in (*nic.ingress, *nic.egress))
    yield from _crossing(cards, around)
    yield from _from_tap(around)
    yield from _between_taps(cards, around)
    yield from _to_tap(cards, around)
    yield from _egress(cards, around)
    yield from _ingress(cards, around)
    yield from _bandwidth(cards, around)


def strangers(around: Surroundings) -> list[str]:
    """Return the rules for traffic that is not a guest's, so that enabling forwarding does not route it too."""
    # `guests_only_*`: forwarding is on only for the guests, from these interfaces (IPv4) or everywhere (IPv6).
    drops = [f'meta nfproto ipv4 iifname "{name}" drop' for name in around.guests_only_from]
    if around.guests_only_ipv6:
        drops.append("meta nfproto ipv6 drop")
    return ["ct status dnat accept", _bridged(around), *drops]


def _bridged(around: Surroundings) -> str:
    """Return the rule that accepts bridged frames, which br_netfilter shows to the forward hook too.

    A frame for the bridge's own MAC address is routed, not bridged, so the rule does not match it.
    """
    routed = "".join(f" ether daddr != {address}" for address in around.bridges)
    return f'meta iifkind "bridge" meta oifkind "bridge"{routed} accept'


def may_resolve_at(server: Address, closed_networks: Sequence[Prefix]) -> bool:
    """Return whether the rules let guests ask a name server beyond the uplink."""
    closed = closed_networks if server in CLOUD_NAME_SERVERS else (*NEVER_REACHED, *closed_networks)
    return not any(server in network for network in closed)


def _crossing(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the base chain, which every forwarded packet enters."""
    # Drop packets for stopped guests. Such a guest has no route, so they would loop between the host and the router.
    # `withheld` are the floating addresses of stopped guests, and `is_elsewhere` marks a guest that is migrating here.
    local_prefixes = [
        *around.withheld,
        *(prefix for nic in nics if not nic.is_elsewhere for prefix in nic.all_prefixes),
    ]
    # Bridged frames pass first: an import's source VM may run on the uplink's bridge, with a stopped guest's address.
    rules = [f"iifname {TAPS} goto from_tap", f"oifname {TAPS} goto to_tap", _bridged(around)]
    for version, header in HEADER.items():
        yield from named_set(
            f"guests{version}", f"ipv{version}_addr; flags interval", merge_prefixes(local_prefixes, version)
        )
        rules += rules_for_interfaces("iifname", _entrances(around, version), f"{header} daddr @guests{version} drop")
        rules.append(f"ct status dnat {header} daddr @guests{version} drop")
    rules += [rule for rule in strangers(around) if rule not in rules]
    yield from chain("crossing", rules, hook=f"filter hook forward priority {FORWARD_PRIORITY}")


def _entrances(around: Surroundings, version: int) -> list[str]:
    """Return the interfaces from which guests may receive outside traffic: the uplinks and any further ones."""
    return [*around.uplinks[version], *around.entrances.get(version, ())]


def _from_tap(around: Surroundings) -> Iterator[str]:
    """Yield the rules that limit where a guest may send at all, and then apply its own rules."""
    # A bond, VLAN or bridge that was recreated has a new index and has lost the rules of upstream_macs.py. It would
    # send with the host's MAC address until those rules are loaded again.
    # `pinned_uplinks` has the index that each such uplink had when they were loaded.
    rules = [f'meta oif != {index} oifname "{name}" drop' for name, index in around.pinned_uplinks.items()]
    rules.append(_CLAMP)
    for version, header in HEADER.items():
        closed = merge_prefixes([*NEVER_REACHED, *around.closed_networks], version)
        yield from named_set(f"closed{version}", f"ipv{version}_addr; flags interval", closed)
        rules += rules_for_interfaces(
            "oifname", around.uplinks[version], f"{header} daddr != @closed{version} goto outwards"
        )
    rules.append(f"oifname {TAPS} goto between_taps")
    for server in CLOUD_NAME_SERVERS:
        if may_resolve_at(server, around.closed_networks):
            dns_query = f"{HEADER[server.version]} daddr {server} meta l4proto {{ tcp, udp }} th dport 53"
            rules += rules_for_interfaces("oifname", around.uplinks[server.version], f"{dns_query} goto outwards")
    yield from chain("from_tap", [*rules, "drop"])
    # `_bandwidth` defines the maps `sent`, `received`, `only_sent` and `only_received`.
    yield from chain("outwards", ["iifname vmap @only_sent", "jump egress", "iifname vmap @sent", _ADMIT])


def _between_taps(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Apply the rules of both guests. See guest_isolation.py."""
    has_nat = any(nic.nat for nic in nics)
    receiver_rule = "jump from_guest" if has_nat else "jump ingress"
    sender_rules = ["jump egress"]
    if any(nic.translation or nic.ports for nic in nics):
        # The sender's rules must see the original destination, which DNAT has already replaced. So restore it while
        # they run.
        set_daddr = "ct state new ct status dnat meta nfproto ipv4 ip daddr set"
        sender_rules = [f"{set_daddr} ct original ip daddr", *sender_rules, f"{set_daddr} ct reply ip saddr"]
    yield from chain(
        "between_taps", [*sender_rules, receiver_rule, "iifname vmap @sent", "oifname vmap @received", _ADMIT]
    )
    if has_nat:
        yield from _from_guest(nics, around)


def _from_guest(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Apply the receiver's rules to a packet from another guest. A stranger is treated like a sender from outside."""
    neighbours = neighbour_set_names_by_tap(nics)
    yield from verdict_map("neighbours", {tap: f"goto from_{name}" for tap, name in neighbours.items()})
    for name in sorted(set(neighbours.values())):
        yield from chain(f"from_{name}", [f"oifname @{name} goto ingress", "goto from_stranger"])
    rules = ["ct state established, related return", "ct state untracked goto ingress", "iifname vmap @neighbours"]
    yield from chain("from_guest", [*rules, "goto from_stranger"])
    # NAT changes the source only after this hook. So the source is set to the public one for the receiver's rules.
    rewrites, restores = [], []
    for version, header in HEADER.items():
        # An outlet is the source NAT mapping by which a guest gets out.
        public = [
            f'"{nic.tap}" . {prefix} : {source_address_for_rules(nic, version, around.outlets.get(nic.tap))}'
            for nic in nics
            for prefix in nic.prefixes
            if prefix.version == version and nic.is_behind_nat(version)
        ]
        if public:
            kind = f"ifname . ipv{version}_addr : ipv{version}_addr; flags interval"
            yield from named_set(f"judged_as{version}", kind, public, word="map")
            rewrites.append(f"ct state new {header} saddr set iifname . {header} saddr map @judged_as{version}")
            restores.append(f"ct state new meta nfproto ipv{version} {header} saddr set ct original {header} saddr")
    yield from chain("from_stranger", ["jump unasked", *rewrites, "jump ingress", *restores])


def _to_tap(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the rules that limit from where a guest may receive at all, and then apply its own rules."""
    # Drop outside packets with the spoofed address of a guest of this host, which another guest's rules may trust.
    rules = [_CLAMP, f"fib saddr oifname {TAPS} drop"]
    for version in HEADER:
        rules += rules_for_interfaces("iifname", _entrances(around, version), f"meta nfproto ipv{version} goto inwards")
    yield from chain("to_tap", [*rules, "drop"])
    yield from chain(
        "inwards",
        ["oifname vmap @only_received", "jump unasked", "jump ingress", "oifname vmap @received", _ADMIT],
    )
    # From outside and from strangers, a private address gets only replies and what comes by a published port.
    unasked = rules_for_addresses("daddr", [prefix for nic in nics for prefix in nic.floating_behind_nat], "return")
    for version in HEADER:
        for state in ("invalid, untracked", "new ct status ! dnat"):
            unasked.append(f"ct state {state} meta nfproto ipv{version} oifname @nat{version} drop")
    yield from chain("unasked", unasked)


def _egress(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    nics_with_rules = [nic for nic in nics if nic.egress]
    yield from verdict_map("egress", {nic.tap: f"goto egress_{nic.tap}" for nic in nics_with_rules})
    yield from chain(
        "egress",
        [
            "ct state established, related return",
            *rules_for_addresses("saddr", around.lately_untracked, f"{_MID_STREAM} return"),
            # An invalid packet passes NAT unchanged, and would leave with a private address.
            "ct state invalid drop",
            "iifname vmap @egress",
        ],
    )
    for nic in nics_with_rules:
        yield from chain(f"egress_{nic.tap}", [*rule_lines(nic.egress, peer="daddr"), "drop"])


def _ingress(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the chains of the guests' inbound rules. A tap without a verdict gets only established connections."""
    verdicts = {}
    for nic in nics:
        rules = ["tcp dport 22 drop"] if nic.ssh_host_only else []
        # A public address is open if the guest has no inbound rules. Otherwise only ICMP is always allowed.
        public_rule = f"{ICMP} return" if nic.ingress else "return"
        public_versions = [version for version in HEADER if not nic.is_behind_nat(version)]
        if len(public_versions) == 2:  # neither IPv4 nor IPv6 is behind NAT
            rules.append(public_rule)
        elif public_versions:
            rules.append(f"meta nfproto ipv{public_versions[0]} {public_rule}")
        rules += rules_for_addresses("daddr", nic.floating_behind_nat, public_rule)
        floating_matches = [f"ct original ip daddr {address}" for address in nic.translation if nic.nat]
        rules += [f"{match} {public_rule}" for match in floating_matches]
        rules += rule_lines(nic.ingress, peer="saddr")
        # `open_ports` are the published ports that no inbound rule covers, and that are therefore open to everybody.
        # A published port is open only at the host's address.
        rules += [f"{match} drop" for match in floating_matches if nic.open_ports]
        rules += sorted({f"ct status dnat {port.protocol} dport {port.guest_port} return" for port in nic.open_ports})
        if rules == ["return"]:  # the guest is open to all, so it needs no chain of its own
            verdicts[nic.tap] = "return"
        elif rules:
            verdicts[nic.tap] = f"goto ingress_{nic.tap}"
            yield from chain(f"ingress_{nic.tap}", [*rules, "drop"])
    yield from verdict_map("ingress", verdicts)
    yield from chain(
        "ingress",
        [
            "ct state established, related return",
            *rules_for_addresses("daddr", around.lately_untracked, f"{_MID_STREAM} return"),
            "oifname vmap @ingress",
            "drop",
        ],
    )


def _bandwidth(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Limit what the rules have let through, so that packets to a closed port cost a guest nothing."""
    limited = [nic for nic in nics if nic.bandwidth_bits_per_second]
    untracked = set(around.untracked)
    for direction in ("sent", "received"):
        yield from verdict_map(direction, {nic.tap: f"jump {direction}_{nic.tap}" for nic in limited})
        # The short path: nothing but its limit applies to a guest that is not tracked.
        short_path = {
            nic.tap: f"goto {direction}_{nic.tap}" if nic.bandwidth_bits_per_second else "accept"
            for nic in nics
            if untracked.issuperset(nic.all_prefixes)
        }
        yield from verdict_map(f"only_{direction}", short_path)
        for nic in limited:
            yield from chain(f"{direction}_{nic.tap}", [bandwidth_limit(nic.bandwidth_bits_per_second)])
