"""Read a guest's NIC from its spec.

`ip` and `nft` get only what is printed from these parsed values, never a raw text of the spec.

A `Card` is a NIC. The guest's own addresses are those of its NIC, as opposed to its floating addresses. An old
gateway is the gateway that an imported guest had on its previous platform.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from bettercompute.daemon.instance_settings import LIBVIRT_KVM
from bettercompute.daemon.instances.network.sources import ByFirewall, Members, Sources
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.text.quoting import shown
from bettercompute.vms.guest.kept_devices import has_virtio_nic
from bettercompute.vms.network import floating, private_cards, published_ports
from bettercompute.vms.network.addresses import Gateway, lease_of, parse_gateways, parse_span
from bettercompute.vms.network.rules import has_valid_protocol, icmp_type_and_code

__all__ = [
    "ANY_GATEWAY",
    "BRIDGE_PREFIX",
    "DHCP_SERVER",
    "STAND_IN",
    "TAP_PREFIX",
    "Address",
    "Card",
    "Port",
    "Prefix",
    "Rule",
    "card_of",
    "tap_name",
]

Address = IPv4Address | IPv6Address
Prefix = IPv4Network | IPv6Network

TAP_PREFIX: Final = "bcvm"
BRIDGE_PREFIX: Final = "bcbr"
"""The name prefix of the bridges of private networks."""
VXLAN_PREFIX: Final = "bcvx"
PEER_PREFIX: Final = "bcgw"
"""The name prefix of the far end of the veth that replaces the tap of a guest with only private NICs."""
PRIVATE_PREFIXES: Final = (private_cards.TAP_PREFIX, BRIDGE_PREFIX, VXLAN_PREFIX)
# Each tap has this address. The nftables rules rewrite a guest's ARP request for its gateway into a request for this
# address. The kernel's proxy ARP would answer only while the host has a route to the gateway's address, and not if that
# route is a blackhole.
ANY_GATEWAY: Final = IPv4Address("169.254.213.1")
# Like `ANY_GATEWAY`, but for an imported guest's old gateway. It needs its own address, because the rules can tell
# only from an ARP reply's address which of the two gateways the guest asked for.
OLD_GATEWAY: Final = IPv4Address("169.254.213.2")
# The taps of guests with DHCP or a private network have this address. The addresses above cannot serve, because the
# rules rewrite their ARP replies.
DHCP_SERVER: Final = IPv4Address("169.254.0.1")
# The MAC address of every tap. It is fixed, because a guest caches its gateway's MAC address across a migration, and
# because udev replaces a MAC address that the kernel has chosen.
GATEWAY_MAC_ADDRESS: Final = "fe:ff:ff:ff:ff:ff"
_INTERFACE_CHARS_MAX: Final = 15
# Each queue takes a thread of the host and two interrupts of the guest.
_QUEUES_MAX: Final = 8
# A unicast MAC address: the first byte is even.
_MAC_ADDRESS: Final = re.compile(r"[0-9a-f][02468ace](:[0-9a-f]{2}){5}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """One firewall rule. An empty field matches every packet."""

    peers: tuple[Prefix, ...] = ()
    protocol: str = ""
    ports: tuple[int, int] | None = None
    allow: bool
    icmp: tuple[int, ...] = ()
    """The type of an ICMP message, and perhaps its code."""
    members: tuple[Members, ...] = ()
    """If the rule names a firewall as its peer: the addresses of that firewall's VMs. `peers` then matches nobody."""

    def names(self, peer: Address) -> bool:
        """Return whether the rule matches this peer."""
        listed = (self.peers, *(member.prefixes for member in self.members))
        return not self.peers or any(peer in prefix for prefixes in listed for prefix in prefixes)

    def covers(self, protocol: str, port: int) -> bool:
        """Return whether the rule matches this protocol and port, for any peer. A protocol without ports has port 0."""
        first, last = self.ports or (port, port)  # a rule without ports matches every port
        return self.protocol in ("", protocol) and first <= port <= last


@dataclass(frozen=True, slots=True, kw_only=True)
class Port:
    """A port of the host that leads to a guest."""

    protocol: str
    address: IPv4Address
    port: int
    guest_port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PrimaryPrivateNic:
    """The primary private NIC of a guest that has only private NICs. See gateways.py."""

    tap: str
    mac_address: str
    address: IPv4Address
    gateway: IPv4Address | None
    ranges: tuple[IPv4Network, ...]
    further_ranges: tuple[IPv4Network, ...]
    """The IP ranges of the guest's other private networks."""
    mtu: int
    is_routed: bool
    """It has a router, a floating address or a published port."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Card:
    """A guest's NIC, with all that the host's network needs to know about the guest."""

    tap: str
    mac_address: str
    addresses: tuple[Address, ...]
    prefixes: tuple[Prefix, ...]
    """For each address, what is routed to the guest: the IPv4 address alone, or the whole IPv6 prefix."""
    nat: bool
    ingress: tuple[Rule, ...]
    egress: tuple[Rule, ...]
    ssh_host_only: bool
    bandwidth_bits_per_second: int
    queues: int = 1
    connections: int = 0
    """The limit of its tracked connections. 0: the host's default."""
    is_elsewhere: bool = False
    """The guest is migrating to this host, and its addresses are still routed to the old host."""
    floating: tuple[Prefix, ...] = ()
    """The floating addresses, which are routed to its own address of the same IP version."""
    ports: tuple[Port, ...] = ()
    dhcp: bool = False
    nameservers: tuple[Address, ...] = ()
    """For DHCP. Empty: the host's."""
    has_private_networks: bool = False
    public_ipv6: bool = False
    """With `nat`: only its IPv4 address is behind NAT."""
    contested: frozenset[Prefix] = frozenset()
    """Of its prefixes and floating addresses, those that an earlier host may still announce."""
    old_gateways: tuple[Gateway, ...] = ()
    """Limited to the IP versions in which the guest has an address."""
    imported: bool = False
    """It has kept the network settings of another platform, so the other address of its /31 is not its gateway."""
    needs_subnet: bool = False
    """It runs Windows or a system from an ISO file, which may refuse a DHCP lease with a /31."""
    translated: Address | None = None
    """Of its floating addresses, the one that the host translates one-to-one to its own IPv4 address."""
    is_translated_blocked: bool = False
    """The address in `translated` is null-routed."""
    is_private_only: bool = False
    """The customer cannot see the guest's address behind NAT, so no rule is meant for other guests in the NAT range."""
    allocation_id: str = ""
    owner: str = ""
    carries_block: bool = False
    """Its spec has a block: a null route for an address that it has or had."""
    private_side: PrimaryPrivateNic | None = None
    """Set if the guest has only private NICs. Then `tap` is a veth, which the guest's process does not open."""
    upstream_macs: tuple[tuple[Address, str], ...] = ()
    """Pairs of a public IPv4 address and the MAC address that it must use on the uplink."""

    @property
    def peer(self) -> str:
        """The other end of the veth `tap`, for a guest with a `private_side`."""
        return PEER_PREFIX + self.tap.removeprefix(TAP_PREFIX)

    @property
    def attached_tap(self) -> str:
        """The tap that the guest's process holds."""
        return self.private_side.tap if self.private_side else self.tap

    def is_behind_nat(self, version: int) -> bool:
        """Return whether its own address of an IP version is private, and NAT translates it to the host's."""
        return self.nat and not (version == 6 and self.public_ipv6)

    @property
    def nat_ip_versions(self) -> tuple[int, ...]:
        """The IP versions of its addresses behind NAT."""
        return tuple(address.version for address in self.addresses if self.is_behind_nat(address.version))

    @property
    def needs_link_address(self) -> bool:
        """Whether its tap has `DHCP_SERVER`, which the kernel then takes as the source of ARP, ICMP and tunnels.

        Without it, the kernel would use an address of the host, which may lie in the range of a private network.
        """
        return self.dhcp or self.has_private_networks

    @property
    def has_extras(self) -> bool:
        """Whether it has optional features: floating addresses, published ports or DHCP."""
        return bool(self.floating or self.ports or self.dhcp)

    @property
    def without_extras(self) -> Card:
        """The same NIC without those optional features."""
        return replace(self, floating=(), translated=None, ports=(), dhcp=False) if self.has_extras else self

    @property
    def public_addresses(self) -> tuple[Address, ...]:
        """The IP addresses for which the host answers on its uplink."""
        own = (address for address in self.addresses if not self.is_behind_nat(address.version))
        return (*own, *map(floating.address_in, self.floating))

    @property
    def all_addresses(self) -> tuple[Address, ...]:
        """Its own and its floating IP addresses."""
        return (*self.addresses, *map(floating.address_in, self.floating))

    @property
    def all_prefixes(self) -> tuple[Prefix, ...]:
        """All prefixes that are routed to it."""
        return (*self.prefixes, *self.floating)

    @property
    def floating_behind_nat(self) -> tuple[Prefix, ...]:
        """Its floating addresses of the IP versions that it has behind NAT. They are public all the same."""
        return tuple(prefix for prefix in self.floating if self.is_behind_nat(prefix.version))

    @property
    def translation(self) -> dict[Address, Address]:
        """Maps its translated address to its own. NAT would bypass a null route, so a blocked one is left out."""
        return {} if self.translated is None or self.is_translated_blocked else {self.translated: self.address(4)}

    @property
    def gateway(self) -> IPv4Address:
        """The other address of the guest's /31. The guest must have an IPv4 address."""
        return IPv4Address(int(self.address(4)) ^ 1)

    @property
    def has_rules(self) -> bool:
        """Whether it has a firewall rule of any kind."""
        return bool(self.ingress or self.egress or self.ssh_host_only)

    @property
    def open_ports(self) -> tuple[Port, ...]:
        """Its published ports that no inbound rule covers, and that are therefore open to everybody."""
        return tuple(
            port for port in self.ports if not any(rule.covers(port.protocol, port.guest_port) for rule in self.ingress)
        )

    @property
    def public_prefixes(self) -> tuple[Prefix, ...]:
        """The prefixes that are routed to it without NAT."""
        return (*(prefix for prefix in self.prefixes if not self.is_behind_nat(prefix.version)), *self.floating)

    @property
    def has_ndp_proxy(self) -> bool:
        """Whether the guest may treat other IPv6 addresses as on-link, so that its tap must proxy NDP."""
        has_ipv6 = any(address.version == 6 for address in self.addresses)
        return has_ipv6 and (self.imported or self.old_gateway(6) is not None)

    def excludes_nat(self, rule: Rule) -> bool:
        """Return whether an inbound rule's range includes the guest's NAT neighbours by accident.

        No current code calls this method. It was part of release 0.5.0.
        """
        ranges = (peer for peer in rule.peers if peer.version == 4 and 8 <= peer.prefixlen < 32)
        return self.is_private_only and rule.allow and any(own in peer for peer in ranges for own in self.addresses)

    def is_neighbour(self, address: Address) -> bool:
        """Return whether its tap proxies NDP for an IPv6 address on demand. Its gateways are always answered."""
        is_routed = not (address.is_link_local or address.is_multicast or address.is_loopback or address.is_unspecified)
        is_own = any(address in prefix for prefix in self.all_prefixes)
        is_old_gateway = any(address == old_gateway.ip for old_gateway in self.old_gateways)
        return self.has_ndp_proxy and is_routed and not is_own and not is_old_gateway

    def upstream_mac(self, address: Address) -> str | None:
        """Return the MAC address of one of its public addresses. None: the uplink's."""
        return dict(self.upstream_macs).get(address)

    def old_gateway(self, version: int) -> Gateway | None:
        """Return its network's old gateway of an IP version."""
        return next((gateway for gateway in self.old_gateways if gateway.version == version), None)

    def address(self, version: int) -> Address:
        """Return its own address of an IP version that it has."""
        return next(address for address in self.addresses if address.version == version)


_STAND_IN_ADDRESSES: Final = (ip_address("192.88.99.201"), ip_address("3fff:bc:1::1"))
# The dummy guest that the probe uses where none runs. No allocation's tap has this name.
STAND_IN: Final = Card(
    tap=f"{TAP_PREFIX}probe",
    mac_address="",
    addresses=_STAND_IN_ADDRESSES,
    prefixes=tuple(map(ip_network, _STAND_IN_ADDRESSES)),
    nat=False,
    ingress=(),
    egress=(),
    ssh_host_only=False,
    bandwidth_bits_per_second=0,
)


def tap_name(allocation_id: str) -> str:
    """Return the name of an allocation's tap."""
    return (TAP_PREFIX + hashlib.sha256(allocation_id.encode()).hexdigest())[:_INTERFACE_CHARS_MAX]


def card_of(entry: messages.InstanceSpec, sources: Sources | None = None) -> Card:
    """Parse the network of a spec. Raises `InstanceFailed` with the reason `invalid-network`."""
    try:
        if len(entry.networks) != 1:
            raise ValueError(f"it has {len(entry.networks)} networks, and needs exactly one")
        network = entry.networks[0]
        routed = _routed_prefixes(network.addresses)
        if not (floating.are_valid(entry) and published_ports.are_valid(entry)):
            raise ValueError("a floating address or a published port is malformed")
        has_dhcp = entry.dhcp and bool(network.mac_address) and any(address.version == 4 for address in routed)
        floating_prefixes = tuple(ip_network(address.prefix) for address in entry.floating_addresses)
        versions = {address.version for address in routed}
        translated = floating.find_nat_address(entry)
        # `sources` has the members of each firewall, by owner and private network id. "" is the public or NAT network.
        members = (sources or {}).get((entry.owner, ""), {})
        egress = tuple(parse_rule(rule, members) for rule in entry.network_policy.egress)
        return Card(
            tap=tap_name(entry.allocation_id),
            mac_address=network.mac_address and _mac_address(network.mac_address),
            addresses=tuple(routed),
            prefixes=tuple(routed.values()),
            nat=network.nat,
            public_ipv6=network.nat and network.public_ipv6,
            ingress=tuple(parse_rule(rule, members) for rule in entry.network_policy.ingress),
            egress=(Rule(allow=False),) if private_cards.is_isolated(entry) else egress,
            ssh_host_only=entry.ssh_host_only,
            bandwidth_bits_per_second=entry.limits.bandwidth_bits_per_second,
            queues=_queue_count(entry),
            connections=entry.limits.connections,
            is_elsewhere=entry.move.incoming,
            floating=floating_prefixes,
            allocation_id=entry.allocation_id,
            owner=entry.owner,
            carries_block=bool(entry.blocks),
            private_side=_private_side(entry),
            is_private_only=entry.private_only and network.nat,
            translated=None if translated is None else translated.network_address,
            is_translated_blocked=any(block.prefix == str(translated) for block in entry.blocks),
            contested=frozenset(
                prefix for prefix in (*routed.values(), *floating_prefixes) if str(prefix) in entry.contested_prefixes
            ),
            ports=tuple(map(_parse_port, entry.ports)),
            dhcp=has_dhcp,
            has_private_networks=bool(entry.private_cards),
            nameservers=tuple(map(ip_address, network.nameservers)) if has_dhcp else (),
            old_gateways=tuple(
                gateway for gateway in parse_gateways(network.old_gateways) if gateway.version in versions
            ),
            imported=network.imported,
            needs_subnet=_needs_subnet(entry),
            upstream_macs=_upstream_macs(entry),
        )
    except (ValueError, Refused) as error:
        raise InstanceFailed(
            "invalid-network", f"the host cannot use the instance's network: {error}; correct it, or create it again"
        ) from None


def _routed_prefixes(addresses: Sequence[str]) -> dict[Address, Prefix]:
    """Return the prefix that is routed to each of a guest's own addresses. Raises `ValueError` or `Refused`."""
    routed = dict(map(_parse_own_address, addresses))
    if not routed or len({address.version for address in routed}) != len(addresses):
        raise ValueError("it needs one IPv4 address, one IPv6 address, or one of each")
    return routed


def _queue_count(spec: messages.InstanceSpec) -> int:
    # Only QEMU is configured for several queues, and a multi-queue tap refuses a program that expects one queue.
    if spec.runtime == LIBVIRT_KVM and has_virtio_nic(spec) and not spec.single_nic:
        return min(max(spec.vcpus, 1), _QUEUES_MAX)
    return 1


def _needs_subnet(spec: messages.InstanceSpec) -> bool:
    return spec.from_iso or spec.boots_iso or spec.os == "windows"


def _upstream_macs(spec: messages.InstanceSpec) -> tuple[tuple[Address, str], ...]:
    return tuple((IPv4Address(pair.address), _mac_address(pair.mac_address)) for pair in spec.upstream_macs)


def _mac_address(text: str) -> str:
    if not _MAC_ADDRESS.fullmatch(text.lower()):
        raise ValueError(f"{shown(text)} is not a unicast MAC address")
    return text.lower()


def _private_side(spec: messages.InstanceSpec) -> PrimaryPrivateNic | None:
    if (nic := private_cards.find_primary_nic(spec)) is None:
        return None
    has_only_ipv6 = all(":" in address for address in spec.networks[0].addresses)
    if not private_cards.are_valid(spec) or has_only_ipv6:
        raise ValueError("a private NIC is malformed, or has no IPv4 address behind NAT")
    return PrimaryPrivateNic(
        tap=private_cards.tap_name(spec.allocation_id, nic),
        mac_address=private_cards.mac_address(nic),
        address=IPv4Address(nic.address.partition("/")[0]),
        gateway=IPv4Address(nic.gateway) if nic.gateway else None,
        ranges=tuple(private_cards.ranges_of(nic)),
        further_ranges=tuple(
            prefix for other in spec.private_cards if other != nic for prefix in private_cards.ranges_of(other)
        ),
        mtu=private_cards.mtu_of(nic),
        is_routed=bool(spec.ports) or not private_cards.is_isolated(spec),
    )


# Cached, because each change of one spec makes the host parse all specs again.
@functools.lru_cache(maxsize=2048)
def _parse_own_address(text: str) -> tuple[Address, Prefix]:
    lease = lease_of(text)
    if lease is None:
        raise ValueError(f"{shown(text)} is not an IPv4 address with /31, nor an IPv6 address with /64, /112 or /128")
    parse_span(str(lease))  # Refuses what no router forwards.
    return ip_address(text.partition("/")[0]), lease


def _parse_port(port: messages.PublishedPort) -> Port:
    return Port(protocol=port.protocol, address=IPv4Address(port.address), port=port.port, guest_port=port.guest_port)


def parse_rule(rule: messages.NetworkRule, known: ByFirewall) -> Rule:
    """Parse a rule. `known` has the members of the firewalls that the rule may name. Raises `ValueError`."""
    if not has_valid_protocol(rule):
        raise ValueError(f"the protocol {shown(rule.protocol)} is not tcp, udp or icmp with a valid type, nor a number")
    has_ports = rule.port_min or rule.port_max
    ports = (rule.port_min, rule.port_max or rule.port_min) if has_ports else None
    if ports and (rule.protocol not in ("", "tcp", "udp") or not 1 <= ports[0] <= ports[1] <= 0xFFFF):
        raise ValueError(f"{ports[0]}-{ports[1]} is not a range of TCP or UDP ports")
    # Python takes any text after `%` as the zone of an IPv6 address, and prints it again.
    if any("%" in text for text in rule.cidrs):
        raise ValueError("an address of a rule has a zone")
    peers = tuple(ip_network(text, strict=False) for text in rule.cidrs)
    members = tuple(member for member in known.get(rule.firewall, ()) if rule.ip_version in (0, member.version))
    return Rule(
        peers=peers,
        members=members,
        protocol=rule.protocol,
        ports=ports,
        allow=rule.allow,
        icmp=icmp_type_and_code(rule),
    )
