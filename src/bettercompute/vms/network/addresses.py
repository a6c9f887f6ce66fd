"""The ranges of a network, and the addresses that instances get from them. See docs/vms/networks.md.

A *lease* is what one instance gets of one range: an IPv4 address, or an IPv6 prefix. A guest that comes from
another platform may instead have a single IPv6 address. Ranges are only ever computed with, never listed, so a /32 of
IPv6 costs as little as a /29 of IPv4.

A *span* is a `Range` that need not hold a whole lease. An *old gateway* is the gateway that imported guests had on
their former platform, and still use. A guest's IPv4 address is configured as a /31, whose other address is its gateway.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from itertools import pairwise
from typing import Final, NamedTuple, TypeAlias

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Code, Reason, refuse
from bettercompute.text.quoting import shown

__all__ = [
    "RANGES_MAX",
    "Lease",
    "Range",
    "check_apart",
    "guest_address",
    "lease_of",
    "leases_around",
    "parse_nameserver",
    "parse_range",
]

Lease: TypeAlias = IPv4Network | IPv6Network
Gateway: TypeAlias = IPv4Interface | IPv6Interface
_Address: TypeAlias = IPv4Address | IPv6Address

RANGES_MAX: Final = 256
"""The most ranges in one network. Providers often rent single addresses, each of which is a range."""
RESERVED_MAX: Final = 1_024
"""Reserved ranges of one network, after adjacent ones are joined."""

_FORMS: Final = "write 203.0.113.8/29, 203.0.113.10-203.0.113.20, 2001:db8:1::/56 or one IPv4 address"
# No packet from or to these crosses a router.
_UNUSABLE: Final = {
    ipaddress.ip_network(block): name
    for block, name in (
        ("127.0.0.0/8", "loopback"),
        ("169.254.0.0/16", "link-local"),
        ("224.0.0.0/4", "multicast"),
        ("0.0.0.0/8", "reserved"),
        ("240.0.0.0/4", "reserved"),
        ("::1/128", "loopback"),
        ("fe80::/10", "link-local"),
        ("ff00::/8", "multicast"),
        ("::/16", "reserved"),
    )
}


@dataclass(frozen=True, slots=True)
class Range:
    """The addresses from `first` to `last`, both included and of one family."""

    first: _Address
    last: _Address
    lease_bits: int | None = field(default=None, compare=False, repr=False)
    """The host bits of a lease, if this range was cut from a larger one. None: they follow from its own size."""

    def __str__(self) -> str:
        """Return the range as CIDR if it is one block, otherwise as FIRST-LAST."""
        size = int(self.last) - int(self.first) + 1
        if size.bit_count() == 1 and int(self.first) % size == 0:
            return f"{self.first}/{self.first.max_prefixlen - size.bit_length() + 1}"
        return f"{self.first}-{self.last}"

    @property
    def version(self) -> int:
        """Return 4 or 6."""
        return self.first.version

    @property
    def count(self) -> int:
        """Return how many leases the range has."""
        return max(((int(self.last) + 1) >> self._host_bits) - self._first_lease_number, 0)

    def lease(self, index: int) -> Lease:
        """Return a lease by its index in this range, from 0 to `count - 1`."""
        number = (self._first_lease_number + index) << self._host_bits
        return IPv4Network((number, 32)) if self.version == 4 else IPv6Network((number, 128 - self._host_bits))

    def index(self, lease: Lease) -> int:
        """Return the index of this range's lease in which `lease` begins. It is not checked against `count`."""
        return (int(lease.network_address) >> self._host_bits) - self._first_lease_number

    def gives(self, lease: Lease) -> bool:
        """Return whether a lease is one of this range's."""
        is_within = lease.version == self.version and 0 <= self.index(lease) < self.count
        return is_within and self.lease(self.index(lease)) == lease

    def overlaps(self, other: Range) -> bool:
        """Return whether an address is in both."""
        return (
            self.version == other.version and int(self.first) <= int(other.last) and int(other.first) <= int(self.last)
        )

    def contains(self, other: Range) -> bool:
        """Return whether every address of another range is in this one."""
        return self.overlaps(other) and int(self.first) <= int(other.first) and int(other.last) <= int(self.last)

    def without(self, part: Range) -> list[Range]:
        """Return what is left before and after a part that it contains."""
        before = [Range(self.first, part.first - 1)] if self.first != part.first else []
        return before + ([Range(part.last + 1, self.last)] if self.last != part.last else [])

    def leases_outside(self, spans: Iterable[Range]) -> list[Range]:
        """Return the parts of the range whose leases have no address of these spans."""
        bits, address_type = self._host_bits, type(self.first)
        # All numbers here count leases: they are addresses without their host bits.
        gap_start, end = self._first_lease_number, self._first_lease_number + self.count
        excluded = sorted((int(span.first) >> bits, int(span.last) >> bits) for span in spans if self.overlaps(span))
        parts = []
        # Collect the gap before each excluded span. The pair `(end, end)` adds the gap after the last one.
        for first, last in (*excluded, (end, end)):
            gap_end = min(first, end)  # exclusive, like `end`
            if gap_start < gap_end:
                first_address, last_address = address_type(gap_start << bits), address_type((gap_end << bits) - 1)
                parts.append(Range(first_address, last_address, lease_bits=bits))
            gap_start = max(gap_start, last + 1)
        return parts

    @property
    def _host_bits(self) -> int:
        """Return the host bits of a lease: IPv6 leases are /64s in a range of at least a /56, and otherwise /112s."""
        if self.lease_bits is not None:
            return self.lease_bits
        if self.version == 4:
            return 0
        is_at_least_a_56 = int(self.last) - int(self.first) + 1 >= 1 << (128 - 56)
        return 128 - (64 if is_at_least_a_56 else 112)

    @property
    def _first_lease_number(self) -> int:
        """Return the first lease's address without its host bits, so that consecutive leases differ by 1."""
        first, bits = int(self.first), self._host_bits
        # The router and the host are usually ::1 and ::2 of a provider's prefix, so its first lease is left to them.
        is_uncut_ipv6 = self.lease_bits is None and self.version == 6
        begins_a_64 = first % (1 << 64) == 0
        has_second_lease = int(self.last) - first >= (2 << bits) - 1
        if is_uncut_ipv6 and begins_a_64 and has_second_lease:
            return (first >> bits) + 1
        return -(-first >> bits)  # rounds up to a whole lease


def parse_range(text: str) -> Range:
    """Return the range that CIDR, FIRST-LAST or one address stands for. Refuses one that no guest can use."""
    found = parse_span(text)
    if not found.count:
        raise _bad_request(
            f"the range {found} is too small: each instance gets a whole /112 of IPv6, so give at least one"
        )
    return found


def parse_span(text: str) -> Range:
    """Like `parse_range`, but the addresses need not make up a lease."""
    first_text, dash, last_text = text.replace("\N{EN DASH}", "-").partition("-")
    address_text, slash, length = first_text.strip().partition("/")
    first = _parse_address(address_text)
    last = _parse_address(last_text) if dash else first
    if first is None or last is None or (slash and dash):
        raise _bad_request(f"{shown(text)} is not a range of addresses: {_FORMS}")
    if slash:
        if not (length.isascii() and length.isdigit() and len(length) <= 3 and int(length) <= first.max_prefixlen):
            raise _bad_request(
                f"the range {shown(text)} needs a prefix length from 0 to {first.max_prefixlen} after the slash"
            )
        block = ipaddress.ip_network((first, int(length)), strict=False)
        if block.network_address != first:
            raise _bad_request(
                f"the range {first}/{length} does not begin its subnet: write {block} for all of it, or FIRST-LAST "
                "for a part"
            )
        last = block.broadcast_address
    if first.version != last.version:
        raise _bad_request(f"the range {first}-{last} mixes IPv4 and IPv6: give a range for each")
    if int(first) > int(last):
        raise _bad_request(f"the range {first}-{last} ends before it begins: write {last}-{first}")
    found = Range(first, last)
    if unusable := _describe_unusable(found):
        raise _bad_request(
            f"the range {found} has {unusable}, which no guest can use: give addresses that are routed to hosts"
        )
    return found


def span_of(lease: Lease) -> Range:
    """Return the addresses of a lease."""
    return Range(lease.network_address, lease.broadcast_address)


def merge_ranges(spans: Iterable[Range]) -> tuple[Range, ...]:
    """Return the same addresses in order, in as few ranges as possible."""
    merged: list[Range] = []
    for span in sorted(spans, key=lambda span: (span.version, int(span.first))):
        touches_previous = merged and merged[-1].version == span.version and int(span.first) <= int(merged[-1].last) + 1
        if touches_previous:
            merged[-1] = Range(merged[-1].first, max(merged[-1].last, span.last, key=int))
        else:
            merged.append(span)
    return tuple(merged)


def subtract(spans: Iterable[Range], part: Range) -> list[Range]:
    """Return these addresses without those of `part`."""
    left: list[Range] = []
    for span in spans:
        if span.overlaps(part):
            overlap = Range(max(span.first, part.first, key=int), min(span.last, part.last, key=int))
            left += span.without(overlap)
        else:
            left.append(span)
    return left


def parse_gateways(texts: Iterable[str]) -> tuple[Gateway, ...]:
    """Return a network's old gateways: at most one of each IP version, each with or without its subnet's length."""
    found = sorted(set(map(_parse_gateway, texts)), key=lambda gateway: gateway.version)
    for gateway, other in pairwise(found):
        if gateway.version == other.version:
            raise _bad_request(f"a network has one old IPv{gateway.version} gateway: add a network for each old subnet")
    return tuple(found)


def gateway_text(gateway: Gateway) -> str:
    """Return a gateway with its subnet's length, if that is known."""
    return str(gateway.ip if gateway.network.num_addresses == 1 else gateway)


def _parse_gateway(text: str) -> Gateway:
    problem = f"the gateway {shown(text)} is not an address: write it like 203.0.113.1/24 or fe80::1"
    if _parse_address(text.partition("/")[0]) is None:
        raise _bad_request(problem)
    try:
        gateway = ipaddress.ip_interface(text.strip())
    except ValueError:
        raise _bad_request(problem) from None
    # A link-local gateway is usual in IPv6, and on routed platforms in IPv4 too.
    if not gateway.ip.is_link_local and (unusable := _describe_unusable(Range(gateway.ip, gateway.ip))):
        raise _bad_request(f"the gateway {gateway.ip} is among the {unusable}: give the one that the guests have")
    return gateway


def parse_nameserver(text: str) -> str:
    """Return a name server's address in its usual form. Refuses one that no guest can reach."""
    address = _parse_address(text)
    if address is None:
        raise _bad_request(f"the name server {shown(text)} is not an address: write it like 192.0.2.53 or 2001:db8::53")
    if unusable := _describe_unusable(Range(address, address)):
        raise _bad_request(
            f"the name server {address} is among the {unusable}, which guests do not reach: give another"
        )
    return str(address)


class _NamedRange(NamedTuple):
    span: Range
    network: str
    """Empty: the range is new."""


def check_apart(ranges: Sequence[Range], networks: Mapping[str, Iterable[Range]]) -> None:
    """Refuse ranges that overlap each other or a range of one of the networks."""
    named = [_NamedRange(span, network="") for span in ranges]
    named += [_NamedRange(span, network=name) for name, spans in networks.items() for span in spans]
    named.sort(key=lambda item: (item.span.version, int(item.span.first)))
    # If any two overlap, two neighbours do.
    for neighbours in pairwise(named):
        new, other = sorted(neighbours, key=lambda item: item.network)  # a new range sorts first
        if new.span.overlaps(other.span):
            whose = f" of the network {other.network}" if other.network else ""
            raise refuse(
                Reason.CONFLICT if other.network else Reason.BAD_REQUEST,
                f"the range {new.span} overlaps {other.span}{whose}",
                code=Code.ADDRESS_TAKEN,
                fix="an address can be in one range only, so leave those out",
            )


def count_dot_0_and_255_leases(first: Lease, last: Lease) -> int:
    """Return how many leases from `first` to `last` are IPv4 addresses that end in .0 or .255."""
    if first.version == 6:
        return 0
    low, high = int(first.network_address), int(last.network_address)
    # `(n - octet) // 256` rises by one at each address `n` that ends in `octet`.
    return sum((high - octet) // 256 - (low - 1 - octet) // 256 for octet in (0, 255))


def guest_address(lease: Lease) -> str:
    """Return the guest's own address with its prefix length, as a spec has it."""
    if lease.version == 4:
        return f"{lease.network_address}/31"
    return str(lease) if is_single_ipv6_address(lease) else f"{lease.network_address + 1}/{lease.prefixlen}"


def is_single_ipv6_address(lease: Lease) -> bool:
    """Return whether a lease is one IPv6 address, and not a prefix."""
    return lease.prefixlen == 128


@lru_cache(maxsize=1024)  # one write of an instance asks several times
def lease_of(text: str) -> Lease | None:
    """Return the lease behind an address of a spec. None: no network gives out such an address."""
    address_text, _, length = text.partition("/")
    address = _parse_address(address_text)
    if address is None or length not in (("31",) if address.version == 4 else ("64", "112", "128")):
        return None
    return ipaddress.ip_network((address, 32 if address.version == 4 else int(length)), strict=False)


def leases_around(text: str) -> list[Lease]:
    """Return each lease in which an address could lie, the smallest last, or refuse it. Its length is ignored."""
    address = _parse_address(text.partition("/")[0].strip().strip("[]"))
    if address is None:
        raise _bad_request(f"{shown(text)} is not an address: write it like 203.0.113.9 or 2001:db8:1::1")
    address = getattr(address, "ipv4_mapped", None) or address
    lengths = (32,) if address.version == 4 else (64, 112, 128)
    return [ipaddress.ip_network((address, length), strict=False) for length in lengths]


def _parse_address(text: str) -> _Address | None:
    try:
        # The library would take a zone such as `%eth0`.
        return None if "%" in text else ipaddress.ip_address(text.strip().lstrip("\ufeff"))
    except ValueError:
        return None


def _describe_unusable(span: Range) -> str:
    for block, name in _UNUSABLE.items():
        if span.overlaps(Range(block.network_address, block.broadcast_address)):
            return f"{name} addresses ({block})"
    return ""


def _bad_request(message: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, message)
