"""The rules for what a guest may send at all, what is tracked, and what the host itself answers.

A `Card` is a guest's NIC. A guest's IPv4 gateway is the other address of its /31, which the host does not have. So the
rules rewrite ARP requests and pings for the gateway to `ANY_GATEWAY`, an address of every tap, and rewrite the replies
back. `OLD_GATEWAY` does the same for ARP and the gateway that an imported guest had on its previous platform.

`around` has the host-wide facts, such as the uplinks. Its `untracked` are the guests' addresses whose traffic with the
outside needs no connection tracking.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from bettercompute.daemon.instances.network.cards import ANY_GATEWAY, DHCP_SERVER, OLD_GATEWAY, Address, Card, Prefix
from bettercompute.daemon.instances.network.nft_syntax import (
    HASH_PLACEHOLDER,
    HEADER,
    TAPS,
    chain,
    merge_prefixes,
    named_set,
    rules_for_interfaces,
    verdict_map,
)
from bettercompute.daemon.instances.network.surroundings import Surroundings

__all__: list[str] = []

_SOLICITATIONS_LIMIT: Final = "limit rate over 5/second burst 20 packets"
_DHCP_LIMIT: Final = "limit rate over 2/second burst 20 packets"


def inet_table(cards: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the sets and chains for IPv4 and IPv6."""
    # Leave out imported guests. For them, the other address of the /31 is another machine, which must get their pings.
    yield from _gateways_set([nic for nic in cards if not nic.imported])
    yield from _sources(cards, around)
    yield from _untracked(around)
    yield from _input(cards, around)
    yield from _dhcp(cards)
    yield from _output(cards)


def arp_table(cards: Sequence[Card]) -> Iterator[str]:
    """Yield the sets and chains that answer for gateways, and keep made-up senders out of the neighbour table."""
    yield from named_set("sources4", "ifname . ipv4_addr", [source for source, _ in _sources_of(cards, 4)])
    yield from _gateways_set(cards)
    requests, replies = _old_gateway_rules(cards)
    yield from chain(
        "sources",
        [
            f"iifname != {TAPS} accept",
            "iifname . arp saddr ip != @sources4 drop",
            *requests,
            f"arp operation request arp saddr ip . arp daddr ip @gateways arp daddr ip set {ANY_GATEWAY}",
        ],
        hook="filter hook input priority filter",
    )
    # A reply's sender is normally the requester's address with the last bit flipped (`^ 0.0.0.1`). That is wrong for a
    # request from a floating address, so each floating address has a rule with its guest's gateway.
    of_floating = [
        f"arp daddr ip {prefix.network_address} arp saddr ip set {nic.gateway} accept"
        for nic in cards
        for prefix in nic.floating
        if prefix.version == 4
    ]
    answer = f"oifname {TAPS} arp operation reply arp saddr ip {ANY_GATEWAY}"
    replies += [*(f"{answer} {rule}" for rule in of_floating), f"{answer} arp saddr ip set arp daddr ip ^ 0.0.0.1"]
    yield from _requests_from_gateways(cards)
    yield from chain(
        "gateways", ["arp operation request oifname vmap @ask", *replies], hook="filter hook output priority filter"
    )


def _old_gateway_rules(nics: Sequence[Card]) -> tuple[list[str], list[str]]:
    """Return the rules that rewrite ARP requests for an old gateway, and those that rewrite the replies back."""
    taps_by_old_gateway: dict[Address, list[str]] = {}
    for nic in nics:
        if (gateway := nic.old_gateway(4)) is not None:
            taps_by_old_gateway.setdefault(gateway.ip, []).append(nic.tap)
    requests, replies = list[str](), list[str]()
    for address, taps in taps_by_old_gateway.items():
        requests += rules_for_interfaces(
            "iifname", taps, f"arp operation request arp daddr ip {address} arp daddr ip set {OLD_GATEWAY} accept"
        )
        replies += rules_for_interfaces(
            "oifname", taps, f"arp operation reply arp saddr ip {OLD_GATEWAY} arp saddr ip set {address} accept"
        )
    return requests, replies


def _requests_from_gateways(nics: Sequence[Card]) -> Iterator[str]:
    """Yield the map and chains that give the host's ARP requests the guest's gateway as their sender.

    The kernel sends them from an address of the host. A guest ignores those if it has that address too, or if its
    strict `rp_filter` expects the address from a VPN or a container network. A guest whose subnet was entered by hand
    may take our gateway for its broadcast address, and ignore that instead. So only every second request is changed.
    """
    verdicts = {}
    for nic in nics:
        if all(address.version == 6 for address in nic.addresses):
            continue
        old_gateway = nic.old_gateway(4) if nic.imported else None
        gateway = old_gateway.ip if old_gateway else nic.gateway
        # An imported guest may have both addresses of a /31, and would see an address conflict.
        if gateway not in nic.all_addresses:
            verdicts[nic.tap] = f"goto ask_{nic.tap}"
            # Each rule counts by itself, so that the requests to other guests do not disturb the turns.
            yield from chain(f"ask_{nic.tap}", [f"numgen inc mod 2 0 arp saddr ip set {gateway}"])
    yield from verdict_map("ask", verdicts)


def _gateways_set(nics: Sequence[Card]) -> Iterator[str]:
    pairs = [f"{address} . {gateway}" for address, gateway in _gateway_pairs(nics)]
    return named_set("gateways", "ipv4_addr . ipv4_addr", pairs)


def _gateway_pairs(nics: Sequence[Card]) -> list[tuple[IPv4Address, IPv4Address]]:
    """Return each IPv4 address with its gateway, which is the other address of its guest's /31."""
    routed = ((prefix, nic) for nic in nics for prefix in nic.all_prefixes)
    pairs = {(prefix.network_address, nic.gateway) for prefix, nic in routed if isinstance(prefix, IPv4Network)}
    # An imported guest may have both addresses of a /31. It would take an ARP reply for its own address as a
    # conflict.
    return sorted((address, gateway) for address, gateway in pairs if address != gateway)


def _sources_of(nics: Sequence[Card], version: int) -> list[tuple[str, Prefix]]:
    """Return each allowed source as the nft element `tap . address`, together with its prefix."""
    return [
        (f'"{nic.tap}" . {prefix if version == 6 else prefix.network_address}', prefix)
        for nic in nics
        for prefix in nic.all_prefixes
        if prefix.version == version
    ]


def _sources(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Drop false source addresses before connection tracking sees them."""
    untracked = set(around.untracked)
    for version, flags in ((4, ""), (6, "; flags interval")):
        verdicts = [
            f"{source} : {f'goto from_untracked{version}' if prefix in untracked else 'accept'}"
            for source, prefix in _sources_of(nics, version)
        ]
        yield from named_set(f"sources{version}", f"ifname . ipv{version}_addr : verdict{flags}", verdicts, word="map")
    yield from chain(
        "sources",
        [
            # The placeholder becomes a comment with the hash of the rules, which shows that they are loaded.
            f"iifname {TAPS} goto tap_sources {HASH_PLACEHOLDER}",
            "ip daddr @untracked4 notrack accept",
            "ip6 daddr @untracked6 notrack",
        ],
        hook="filter hook prerouting priority raw",
    )
    accept_dhcp_discovery = "ip saddr 0.0.0.0 ip daddr 255.255.255.255 udp dport 67 accept"
    yield from chain(
        "tap_sources",
        [
            # The host answers a ping for the gateway, whose address may be nobody's or that of a silent guest.
            f"meta l4proto icmp icmp type echo-request ip saddr . ip daddr @gateways ip daddr set {ANY_GATEWAY}",
            "iifname . ip saddr vmap @sources4",
            "iifname . ip6 saddr vmap @sources6",
            "ip6 saddr fe80::/64 icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, echo-request } accept",
            *rules_for_interfaces("iifname", (nic.tap for nic in nics if nic.dhcp), accept_dhcp_discovery),
            "drop",
        ],
    )


def _untracked(around: Surroundings) -> Iterator[str]:
    """Yield the notrack rules. Traffic to the host or to a tracked guest stays tracked, since their rules need it."""
    hosts = [str(prefix.network_address) for prefix in around.untracked if prefix.version == 4]
    yield from named_set("untracked4", "ipv4_addr", hosts)
    yield from named_set("untracked6", "ipv6_addr; flags interval", merge_prefixes(around.untracked, 6))
    for version, header in HEADER.items():
        yield from chain(
            f"from_untracked{version}",
            [
                # The rules below say the same, but this one decides nearly every packet with one route lookup.
                *rules_for_interfaces("fib daddr oifname", around.uplinks[version], "notrack accept"),
                *(["ip6 daddr fe80::/64 accept"] if version == 6 else []),
                "fib daddr type local accept",
                f"{header} daddr != @untracked{version} fib daddr oifname {TAPS} accept",
                "notrack",
            ],
        )


def _input(nics: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the chain that lets guests reach the host only for DHCP, pings, NDP, the metadata service and replies."""
    yield from named_set("solicitations", "ifname; flags dynamic, timeout; timeout 1m", [])
    rules = [
        f"iifname != {TAPS} accept",
        # This comes first, because conntrack would take a DHCP request for a reply to dnsmasq's last packet.
        *(["udp dport 67 iifname vmap @dhcp"] if any(nic.dhcp for nic in nics) else []),
        # The host's own connections, such as tunnels.
        "ct direction reply accept",
        "ct state related accept",
        "icmp type echo-request accept",
        # Each source address takes an entry in the host's neighbour table, and a guest has a whole prefix of addresses.
        f"icmpv6 type nd-neighbor-solicit update @solicitations {{ iifname {_SOLICITATIONS_LIMIT} }} drop",
        "icmpv6 type { echo-request, nd-neighbor-solicit, nd-neighbor-advert } accept",
    ]
    if around.metadata:
        address, port = around.metadata
        address_match = "" if address.is_unspecified else f"{HEADER[address.version]} daddr {address} "
        rules.append(f"{address_match}tcp dport {port} accept")
    yield from chain("to_host", [*rules, "drop"], hook="filter hook input priority filter")


def _dhcp(nics: Sequence[Card]) -> Iterator[str]:
    if not (leased := [nic for nic in nics if nic.dhcp]):
        return
    yield from verdict_map("dhcp", {nic.tap: f"goto dhcp_{nic.tap}" for nic in leased})
    for nic in leased:
        yield from chain(f"dhcp_{nic.tap}", [f"{_DHCP_LIMIT} drop", _accept_own_dhcp_request(nic), "drop"])


def _output(nics: Sequence[Card]) -> Iterator[str]:
    """Yield the chain that rewrites the host's ping replies and DHCP answers to its guests."""
    gateways = [f"{address} : {gateway}" for address, gateway in dict(_gateway_pairs(nics)).items()]
    yield from named_set("gateway_of", "ipv4_addr : ipv4_addr", gateways, word="map")
    ping_reply_from_gateway = f"ip saddr {ANY_GATEWAY} icmp type echo-reply ip saddr set ip daddr map @gateway_of"
    # With checksum offload a DHCP answer has an unfinished checksum, and the clients of the BSDs drop it. Zero means
    # "none". A tap without offload gets its packets with the checksum finished, so nothing overwrites the zero.
    zero_dhcp_checksum = "meta nfproto ipv4 udp sport 67 udp dport 68 udp checksum set 0"
    yield from chain(
        "from_host",
        [f"oifname != {TAPS} accept", ping_reply_from_gateway, zero_dhcp_checksum],
        hook="filter hook output priority filter",
    )


def _accept_own_dhcp_request(nic: Card) -> str:
    """Return the rule that accepts only DHCP requests that name the guest itself.

    dnsmasq answers whichever client or relay a request names in `ciaddr`, `giaddr` and `chaddr`.
    """
    # A guest with only private NICs requests the address of its private NIC.
    side = nic.private_side
    address, mac_address = (side.address, side.mac_address) if side else (nic.address(4), nic.mac_address)
    # In this order: `ciaddr` is zero or the guest's address, `giaddr` is zero, and `chaddr` is its MAC address.
    client = f"@th,160,32 {{ 0, {int(address)} }} @th,256,32 0 @th,288,48 0x{mac_address.replace(':', '')}"
    return f"ip daddr {{ {DHCP_SERVER}, 255.255.255.255 }} {client} accept"
