"""What a host needs for its private networks, and their firewall. These are pure functions.

`ip`, `nft` and `wg` get only what is printed from parsed values, never a text of the spec.

A *segment* is a private network. It has a bridge on each of its hosts, and its *number* is its VXLAN id. The *signed
section* is the part of the host's spec that lists the segments, and which instances may join each one. A *mark* is a
script's hash, which is loaded as a comment to tell whether those rules are in place. A *link* is a host's WireGuard
endpoint and public key.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from bettercompute.daemon.instance_settings import parse_endpoint
from bettercompute.daemon.instances.migration.ports import VXLAN_PORT, address_of
from bettercompute.daemon.instances.network import nftables, private_filter
from bettercompute.daemon.instances.network.cards import BRIDGE_PREFIX, PRIVATE_PREFIXES, VXLAN_PREFIX
from bettercompute.daemon.instances.network.nftables import Ruleset
from bettercompute.daemon.instances.network.policy_rules import member_sets
from bettercompute.daemon.instances.network.sources import parse_sources
from bettercompute.protocol import messages
from bettercompute.protocol.limits import LINK_KEY_BYTES
from bettercompute.vms.network import private_cards

__all__ = ["PREFIXES", "REMOVAL", "TABLE", "Port", "Wiring", "bridge_name", "ruleset", "vxlan_name", "wiring_of"]

TABLE: Final = "bettercompute_private"
REMOVAL: Final = "".join(f"table {family} {TABLE}\ndelete table {family} {TABLE}\n" for family in ("inet", "bridge"))
PREFIXES: Final = PRIVATE_PREFIXES
_FLOOD_LIMIT: Final = "limit rate over 200/second burst 400 packets drop"
_BROADCAST: Final = "ff:ff:ff:ff:ff:ff"
_GROUP_BIT: Final = "01:00:00:00:00:00"
# As long as a bridge and a VXLAN device remember where a MAC address is.
_AGEING: Final = "5m"
# The kernel's size limit for a set that rules fill dynamically.
_REMOTE_MAX: Final = 65_535


@dataclass(frozen=True, slots=True, kw_only=True)
class Port:
    """The host's end of a private NIC."""

    mac_address: str
    number: int | None
    """The number of its network. None: the signed section does not admit the NIC, so it stays unconnected."""
    bandwidth_bits_per_second: int
    mtu: int = private_cards.MTU
    filter: private_filter.Filter | None = None
    allocation_id: str = ""


@dataclass(frozen=True, slots=True)
class Wiring:
    """The ports by their taps, and the other hosts of each network by its number."""

    ports: Mapping[str, Port]
    peers: Mapping[int, Sequence[messages.PrivatePeer]]

    def mtu(self, number: int) -> int:
        """Return a network's MTU."""
        return max(port.mtu for port in self.ports.values() if port.number == number)


def bridge_name(number: int) -> str:
    """Return the name of a network's bridge."""
    return f"{BRIDGE_PREFIX}{number:06x}"


def vxlan_name(number: int) -> str:
    """Return the name of the device that leads from a network's bridge to the other hosts."""
    return f"{VXLAN_PREFIX}{number:06x}"


def wiring_of(entries: Iterable[messages.InstanceSpec], section: messages.InstancesSection) -> Wiring:
    """Return the ports and peers that these specs need, as far as the signed section admits them."""
    segments = [segment for segment in section.segments if 0 < segment.number < 1 << 24]  # a VXLAN id has 24 bits
    numbers = {
        (segment.network_id, allocation_id): segment.number
        for segment in segments
        for allocation_id in segment.allocation_ids
    }
    sources = parse_sources(source for source in section.firewall_sources if source.network_id)
    ports = {
        private_cards.tap_name(spec.allocation_id, nic): Port(
            mac_address=private_cards.mac_address(nic),
            number=numbers.get((nic.network_id, spec.allocation_id)),
            bandwidth_bits_per_second=spec.limits.bandwidth_bits_per_second,
            mtu=private_cards.mtu_of(nic),
            filter=private_filter.parse_filter(spec, nic, sources) if nic.filtered else None,
            allocation_id=spec.allocation_id,
        )
        for spec in entries
        for nic in spec.private_cards
    }
    # A segment names its peers by their indexes in `section.peers`.
    usable = {index: peer for index, peer in enumerate(section.peers) if _is_usable(peer.link)}
    used = {port.number for port in ports.values()}
    peers = {
        segment.number: [usable[index] for index in segment.peers if index in usable]
        for segment in segments
        if segment.number in used
    }
    return Wiring(ports, peers)


def ruleset(wiring: Wiring) -> Ruleset:
    """Return the script that replaces the rules. They name devices, so they hold before those exist."""
    script = REMOVAL + _table("inet", _between_hosts(wiring)) + _table("bridge", _on_bridges(wiring))
    mark = hashlib.sha256(script.encode()).hexdigest()[:32]
    return Ruleset(script=script.replace('comment "MARK"', f'comment "{mark}"'), mark=mark)


def reload_script_keeping_flows(rules: Ruleset, wiring: Wiring, present: Sequence[tuple[str, str]]) -> str:
    """Return a script that replaces the rules, but keeps the flow sets of filtered NICs.

    `present` lists the kind and name of each object in the current table.
    """
    filters = {tap: port.filter for tap, port in wiring.ports.items() if port.filter}
    kept = {name for tap, nic in filters.items() for name in private_filter.flow_sets(tap, nic)}
    kept.add(private_filter.LIMITED)  # the set of the taps that recently failed to record a flow
    deletion_order = ("map", "set", "chain")  # maps refer to chains
    unwanted = [(kind, name) for kind, name in present if name not in kept]
    stale = [(kind, name) for next_kind in deletion_order for kind, name in unwanted if kind == next_kind]
    # Where the script would delete the whole table, empty its chains and delete all but the kept sets instead.
    emptying = [f"flush table bridge {TABLE}", *(f"delete {kind} bridge {TABLE} {name}" for kind, name in stale)]
    return rules.script.replace(f"delete table bridge {TABLE}", "\n".join(emptying))


def remote_macs_script(number: int, mac_addresses: Sequence[str]) -> str:
    """Return the script that tells new rules which MAC addresses the kernel has learnt from other hosts."""
    listed = ", ".join(mac_addresses[:_REMOTE_MAX])
    return f"add element bridge {TABLE} remote_{number} {{ {listed} }}\n" if listed else ""


def _between_hosts(wiring: Wiring) -> Iterable[str]:
    """Yield the host-to-host rules. VXLAN listens everywhere and trusts any sender; only WireGuard authenticates."""
    linked = {number: peers for number, peers in wiring.peers.items() if peers}
    for number, peers in linked.items():
        senders = ", ".join(sorted({str(address_of(peer.link.public_key)) for peer in peers}))
        yield from nftables.chain(f"from_{number}", [f"ip6 saddr {{ {senders} }} accept"])
    by_number = ", ".join(f"{number} : jump from_{number}" for number in linked)
    # `bclink` is the WireGuard interface, and `@th,96,24` is the VXLAN id.
    admitted = [f'iifname "bclink" @th,96,24 vmap {{ {by_number} }}'] if linked else []
    rules = [
        'meta l4proto != udp accept comment "MARK"',
        f"udp dport != {VXLAN_PORT} accept",
        "meta nfproto ipv4 accept",
    ]
    yield from nftables.chain("to_host", [*rules, *admitted, "drop"], hook="filter hook input priority filter")


def _members(wiring: Wiring, number: int) -> Iterable[str]:
    """Yield a network's sets of MAC addresses, of local guests and learnt from other hosts, and its VXLAN chains."""
    local = ", ".join(sorted({port.mac_address for port in wiring.ports.values() if port.number == number}))
    yield f"  set local_{number} {{ type ether_addr; elements = {{ {local} }}; }}"
    yield f"  set remote_{number} {{ type ether_addr; flags dynamic, timeout; timeout {_AGEING}; }}"
    yield from nftables.chain(f"from_{vxlan_name(number)}", [f"update @remote_{number} {{ ether saddr }}"])
    # The bridge does not know a guest of this host that is stopped, and floods the frames to it.
    limit_floods_to_stopped = f"ether daddr @local_{number} ether daddr != @remote_{number} {_FLOOD_LIMIT}"
    yield from nftables.chain(f"to_{vxlan_name(number)}", [limit_floods_to_stopped])


def _floods(number: int) -> list[str]:
    """Limit the frames that are copied to every host. Each kind has its own limit, so that no stream starves ARP."""
    unknown = f"ether daddr != @local_{number} ether daddr != @remote_{number}"
    return [
        f"ether daddr {_BROADCAST} {_FLOOD_LIMIT}",
        f"ether daddr & {_GROUP_BIT} == {_GROUP_BIT} ether daddr != {_BROADCAST} {_FLOOD_LIMIT}",
        f"ether daddr & {_GROUP_BIT} != {_GROUP_BIT} {unknown} {_FLOOD_LIMIT}",
    ]


def _on_bridges(wiring: Wiring) -> Iterable[str]:
    """Yield the bridge table: each network's sets, each port's checks and limits, and the chains that call them."""
    for number in wiring.peers:
        yield from _members(wiring, number)
    filters = [port.filter for port in wiring.ports.values() if port.filter]
    if filters:
        yield from private_filter.limited_set()
    yield from member_sets(rule for nic_filter in filters for rule in (*nic_filter.ingress, *nic_filter.egress))
    for tap, port in wiring.ports.items():
        limit = [nftables.bandwidth_limit(port.bandwidth_bits_per_second)] if port.bandwidth_bits_per_second else []
        floods = [] if port.number is None else _floods(port.number)
        sent, received = limit, limit
        if port.filter:
            yield from private_filter.chains(tap, port.filter, mac_address=port.mac_address)
            sent, received = [f"jump filter_from_{tap}", *limit], [f"jump filter_to_{tap}", *limit]
        yield from nftables.chain(f"from_{tap}", [f"ether saddr != {port.mac_address} drop", *floods, *sent, "accept"])
        yield from nftables.chain(f"to_{tap}", received)
    yield from _base_chains(wiring)


def _base_chains(wiring: Wiring) -> Iterable[str]:
    """Yield the hooked chains, which hand each frame to the chains of its ports, and keep the host itself out."""
    taps, tunnels = f'"{private_cards.TAP_PREFIX}*"', f'"{VXLAN_PREFIX}*"'
    ports = [*wiring.ports, *map(vxlan_name, wiring.peers)]
    for way in ("from", "to"):
        yield from nftables.verdict_map(f"{way}_ports", {name: f"jump {way}_{name}" for name in ports})
    # Two networks may use the same IP range, so br_netfilter must neither track nor translate these packets.
    entering = [f"iifname {tunnels} notrack", f"iifname {taps} notrack", "iifname vmap @from_ports"]
    yield from nftables.chain(
        "entering", [*entering, f"iifname {taps} drop"], hook="filter hook prerouting priority -300"
    )
    yield from nftables.chain("crossing", ["oifname vmap @to_ports"], hook="filter hook forward priority filter")
    # A bridge without an address still hands frames to its host.
    to_host = [f'iifname {taps} drop comment "MARK"', f"iifname {tunnels} drop"]
    yield from nftables.chain("to_host", to_host, hook="filter hook input priority filter")
    from_host = [f"oifname {taps} drop", f"oifname {tunnels} drop"]
    yield from nftables.chain("from_host", from_host, hook="filter hook output priority filter")


def _table(family: str, lines: Iterable[str]) -> str:
    return "\n".join([f"table {family} {TABLE} {{", *lines, "}", ""])


def _is_usable(link: messages.HostLink) -> bool:
    """Validate a link that another host has reported. A bad one must not break the link to all hosts."""
    with contextlib.suppress(ValueError):
        return bool(parse_endpoint(link.endpoint)) and len(link.public_key) == LINK_KEY_BYTES
    return False
