"""The ranges of private networks, and the NICs that guests have in them. See docs/vms/private-networks.md.

A card (`PrivateCard`) is a guest's NIC in a private network. A guest with `single_nic` in its spec has only such NICs,
and no public one. A filtered NIC obeys the guest's firewall rules, and may send only from its allowed IP addresses.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Container, Iterable
from ipaddress import AddressValueError, IPv4Address, IPv4Interface, IPv4Network, IPv6Address, ip_interface
from typing import Final, NamedTuple

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_ALLOWED_ADDRESSES, MAX_PRIVATE_CARDS
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.text.quoting import shown

__all__ = [
    "HOSTS_MAX",
    "MTU",
    "TAP_PREFIX",
    "are_valid",
    "check_apart",
    "choose_address",
    "mac_address",
    "parse_range",
    "tap_name",
]

HOSTS_MAX: Final = 64
"""The most hosts per network, because each broadcast is copied to every host."""
MTU: Final = 1_350
"""The default MTU: 1,500 bytes minus the headers of WireGuard and VXLAN."""
MTU_MIN: Final = 1_000
MTU_MAX: Final = 8_800
VXLAN_BYTES: Final = 70
"""The headers of IPv6, UDP, VXLAN and Ethernet around a guest's packet."""
WIREGUARD_BYTES: Final = 80
"""The headers of IPv6, UDP and WireGuard around the VXLAN packet."""
TAP_PREFIX: Final = "bcpn"
MAC_PREFIX: Final = "52:55:"
HOST_LINK: Final = "169.254.0.0/16"
"""Where a guest with only private NICs finds its host's tunnels, DHCP and metadata, also without a router."""

_ETHERNET_MTU: Final = 1_500
_PRIVATE_RANGES: Final = tuple(map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10")))
_PREFIX_LENGTHS: Final = range(16, 30)
_CIDR: Final = re.compile(r"[0-9.]{7,15}/[0-9]{2}")
_UNICAST: Final = re.compile(r"[0-9a-f][02468ace](?::[0-9a-f]{2}){5}")
_NAME_OR_ID: Final = re.compile(r"[a-z0-9-]{1,63}")


class Filtering(NamedTuple):
    """Whether a NIC is filtered, and from which further prefixes it may then send."""

    filtered: bool
    allowed_addresses: tuple[str, ...] = ()


def parse_filtering_options(text: str) -> Filtering | None:
    """Parse the options after each `+` in `NETWORK[=ADDRESS]+OPTION...`. None: there are no options.

    An option is `filtered`, `unfiltered`, or a further allowed source, as in `backend=10.0.0.5+10.0.0.100`.
    """
    if not (options := [option.strip() for option in text.lower().split("+")[1:]]):
        return None
    if options == ["unfiltered"]:
        return Filtering(filtered=False)
    prefixes = tuple(dict.fromkeys(_normalize_prefix(option) for option in options if option != "filtered"))
    has_invalid_prefix = "" in prefixes
    if has_invalid_prefix or len(prefixes) > MAX_ALLOWED_ADDRESSES:
        fix = f"write +unfiltered, +filtered, or up to {MAX_ALLOWED_ADDRESSES} IPv4 sources such as +10.0.0.64/28"
        raise refuse(Reason.BAD_REQUEST, f"{shown(text)} has options that no private NIC takes: {fix}")
    return Filtering(filtered=True, allowed_addresses=prefixes)


def allowed_source_prefixes(card: messages.PrivateCard) -> list[str]:
    """Return a NIC's own IP address and its allowed ones, in CIDR form."""
    return [f"{card.address.partition('/')[0]}/32", *card.allowed_addresses]


def parse_range(text: str) -> IPv4Network:
    """Return the range of a private network, or refuse the text."""
    found = _parse_private_interface(text.strip())
    if found is None:
        fix = "write one from /16 to /29 within 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 or 100.64.0.0/10"
        raise refuse(Reason.BAD_REQUEST, f"{shown(text)} is no range for a private network: {fix}")
    if found.ip != found.network.network_address:
        raise refuse(Reason.BAD_REQUEST, f"{found} is an address within a range: write {found.network}")
    return found.network


def link_mtu(uplink_mtu: int) -> int:
    """Return the largest packet that WireGuard carries whole over an uplink.

    Jumbo frames count as 1,500 bytes, because an interface that has them says nothing about the switches behind it.
    """
    if uplink_mtu >= _ETHERNET_MTU:
        return _ETHERNET_MTU - WIREGUARD_BYTES
    # WireGuard pads a packet to a multiple of 16 bytes, unless that exceeds the MTU of its interface.
    return (uplink_mtu - WIREGUARD_BYTES) // 16 * 16


def default_mtu(uplink_mtu: int | None) -> int:
    """Return the MTU for a new network on hosts with this uplink. None: no host has reported one."""
    return MTU if uplink_mtu is None else max(link_mtu(uplink_mtu) - VXLAN_BYTES, MTU_MIN)


def check_mtu(mtu: int | None) -> None:
    """Refuse an MTU that a network cannot have."""
    if mtu is not None and not MTU_MIN <= mtu <= MTU_MAX:
        fix = f"give one from {MTU_MIN} to {MTU_MAX}, or none to follow the hosts' uplinks"
        raise refuse(Reason.BAD_REQUEST, f"a private network cannot have the MTU {mtu}: {fix}")


def mtu_of(card: messages.PrivateCard) -> int:
    """Return a NIC's MTU."""
    return card.mtu or MTU


def choose_address(
    within: IPv4Network, asked: str, *, taken: Container[str], name: str, offered: Iterable[IPv4Address] | None = None
) -> str:
    """Return the address `asked`. If that is empty, return the first free address in `offered`, or else in `within`."""
    if not asked:
        candidates = map(str, offered or within.hosts())
        if (free := next((address for address in candidates if address not in taken), None)) is None:
            problem, fix = f"the private network {name} has no free address", "let an instance leave it"
            raise refuse(Reason.NO_ROOM, problem, code=Code.NO_FREE_ADDRESS, fix=fix, customer_fix=fix)
        return free
    found = _parse_private_interface(f"{asked}/{within.prefixlen}")
    if found is None or found.network != within or found.ip in (within[0], within[-1]):
        range_fix = f"give one from {within[1]} to {within[-2]}"
        raise refuse(Reason.BAD_REQUEST, f"{shown(asked)} is no address of the private network {name}: {range_fix}")
    if asked in taken:
        problem = f"another instance has {asked} in the private network {name}"
        raise conflict(Code.ADDRESS_TAKEN, problem, "give none, or another")
    return asked


def check_apart(entry: messages.InstanceSpec, within: IPv4Network, *, name: str) -> None:
    """Refuse a range that overlaps one which the guest has already."""
    # Each is a network's name and an address. A guest with `single_nic` never sees those of `entry.networks`.
    in_use = [
        (network.name, address) for network in entry.networks for address in network.addresses if not entry.single_nic
    ]
    in_use += [(floating.network, floating.prefix) for floating in entry.floating_addresses]
    in_use += [(nic.name, text) for nic in entry.private_cards for text in nic.other_ranges]
    in_use += [(nic.name, nic.address) for nic in entry.private_cards]
    for network_name, address in in_use:
        if (found := ip_interface(address).network).version == 4 and found.overlaps(within):
            problem = (
                f"instance {entry.name} has {address} in {network_name}, which overlaps the range {within} of {name}"
            )
            raise conflict(Code.NETWORK_MISMATCH, problem, "join a network with another range")


def check_nameservers(
    entry: messages.InstanceSpec, within: IPv4Network, *, name: str, of_host: Iterable[str] = ()
) -> None:
    """Refuse a range that contains a guest's name server: the guest would look for it in the private network."""
    of_networks = [server for network in entry.networks for server in network.nameservers]
    # A guest whose networks have no name servers uses those of its host.
    for server in of_networks or of_host:
        with contextlib.suppress(AddressValueError):
            if IPv4Address(server) in within:
                raise conflict(
                    Code.NETWORK_MISMATCH,
                    f"instance {entry.name} has the name server {server}, which is in the range {within} of {name}",
                    "join a network with another range",
                )


def find_nic_covering_address(
    entry: messages.InstanceSpec, address: IPv4Address | IPv6Address
) -> messages.PrivateCard | None:
    """Return the NIC in whose range an address is. The guest cannot reach that address by its first NIC."""
    return next((nic for nic in entry.private_cards if address in ip_interface(nic.address).network), None)


def is_isolated(entry: messages.InstanceSpec) -> bool:
    """Return whether a guest may open connections only within its private networks."""
    has_public_address = bool(entry.floating_addresses) or not all(network.nat for network in entry.networks)
    return entry.private_only and not has_public_address and not any(nic.router_id for nic in entry.private_cards)


def find_primary_nic(entry: messages.InstanceSpec) -> messages.PrivateCard | None:
    """Return the NIC by which a guest with only private NICs reaches its host and receives floating IP traffic."""
    if not (entry.single_nic and entry.private_cards):
        return None
    return next((nic for nic in entry.private_cards if nic.gateway), entry.private_cards[0])


def ranges_of(card: messages.PrivateCard) -> list[IPv4Network]:
    """Return the subnets of a NIC's network."""
    return [IPv4Interface(text).network for text in (card.address, *card.other_ranges)]


def _is_gateway_in_own_subnet(nic: messages.PrivateCard) -> bool:
    own = IPv4Interface(nic.address)
    found = _parse_private_interface(f"{nic.gateway}/{own.network.prefixlen}")
    return found is not None and found.network == own.network and found != own


def are_valid(entry: messages.InstanceSpec) -> bool:
    """Return whether a spec's NICs are as the control plane writes them."""
    nics = entry.private_cards
    gateways_max = 1 if entry.single_nic else 0  # any other guest has its default route on its first NIC
    if sum(1 for nic in nics if nic.gateway) > gateways_max:
        return False
    if entry.single_nic and not entry.private_only:
        return False
    are_distinct = len(nics) == len({nic.slot for nic in nics}) == len({nic.network_id for nic in nics})
    return are_distinct and all(map(_is_valid_nic, nics))


def _is_valid_nic(nic: messages.PrivateCard) -> bool:
    return bool(
        nic.slot < MAX_PRIVATE_CARDS
        and _NAME_OR_ID.fullmatch(nic.network_id)
        and _NAME_OR_ID.fullmatch(nic.name)
        and all(_NAME_OR_ID.fullmatch(key) for key in (nic.router_id, nic.reservation_id) if key)
        and all(map(_parse_private_interface, (nic.address, *nic.other_ranges)))
        and (not nic.gateway or _is_gateway_in_own_subnet(nic))
        and (not nic.mac_address or can_keep_mac_address(nic.mac_address))
        and all(text and _normalize_prefix(text) == text for text in nic.allowed_addresses)
        and MTU_MIN <= mtu_of(nic) <= MTU_MAX
    )


def is_network_name(text: str) -> bool:
    """Return whether a private network could have this name."""
    return _NAME_OR_ID.fullmatch(text) is not None


def can_keep_mac_address(mac: str) -> bool:
    """Return whether a MAC address is unicast, not all zeros, and outside the prefix of the generated ones."""
    return bool(_UNICAST.fullmatch(mac) and mac.strip("0:")) and not mac.startswith(MAC_PREFIX)


def mac_address(card: messages.PrivateCard) -> str:
    """Return a NIC's MAC address: the one that an import has kept, or one that is unique because its IP address is."""
    return card.mac_address or MAC_PREFIX + IPv4Address(card.address.partition("/")[0]).packed.hex(":")


def tap_name(allocation_id: str, card: messages.PrivateCard) -> str:
    """Return the name of the host's end of a NIC."""
    return f"{TAP_PREFIX}{hashlib.sha256(allocation_id.encode()).hexdigest()[:10]}{card.slot}"


def _normalize_prefix(text: str) -> str:
    """Return an IPv4 prefix in CIDR form, or "" if the text is not one."""
    try:
        return str(IPv4Network(text))
    except ValueError:
        return ""


def _parse_private_interface(text: str) -> IPv4Interface | None:
    """Parse `ADDRESS/LENGTH`. None: it is malformed, not private, or not in a range from /16 to /29."""
    if not _CIDR.fullmatch(text):
        return None
    try:
        found = IPv4Interface(text)
    except ValueError:
        return None
    is_private = any(found.ip in block for block in _PRIVATE_RANGES)
    return found if is_private and found.network.prefixlen in _PREFIX_LENGTHS else None
