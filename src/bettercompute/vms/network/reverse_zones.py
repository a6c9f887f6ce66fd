"""Reverse zones: their names, the addresses that each covers, and their files. See docs/vms/reverse-dns.md.

Zones are not stored. The upstream (the provider of the IP addresses) decides by its delegation which zones exist, and a
zone's name says which addresses are in it.
So one range can span many zones, and many networks can share one.

The number of an address is that address as an integer.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, summarize_address_range
from typing import Final, TypeAlias

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.network.addresses import Range
from bettercompute.vms.network.reverse_names import default_name, parse_name

__all__: list[str] = []

Block: TypeAlias = IPv4Network | IPv6Network

TTL_S: Final = 30
"""The TTL of PTR records and of negative answers. If zone files are exported as often as the manual suggests, a change
reaches every cache within a minute."""
HEADER: Final = "; Written by better-compute. Changes to this file are overwritten.\n"
# The refresh, retry and expire times of secondaries. One that has missed a NOTIFY is a minute late at most.
_SECONDARY_TIMES_S: Final = "60 30 1209600"

_OCTET: Final = r"(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])\."
_WHOLE_IPV4: Final = re.compile(rf"((?:{_OCTET}){{2,3}})in-addr\.arpa")
# RFC 2317 leaves the first label to the upstream: 0/26, 0-63 and words are all in use.
_CLASSLESS_IPV4: Final = re.compile(rf"[a-z0-9][a-z0-9/-]{{0,62}}\.((?:{_OCTET}){{3}})in-addr\.arpa")
_IPV6: Final = re.compile(r"((?:[0-9a-f]\.){1,31})ip6\.arpa")
_SERIAL: Final = re.compile(r"^(@ IN SOA \S+ \S+ )([0-9]{1,10})\b", re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Zone:
    """A reverse zone. A classless one covers its whole /24, of which the upstream's CNAMEs point at a part."""

    name: str
    block: Block


@dataclass(frozen=True, slots=True, kw_only=True)
class Authority:
    """What the SOA and NS records say."""

    nameservers: tuple[str, ...]
    mailbox: str
    """As a SOA record has it, with a dot in place of the `@`."""


def parse_zone(text: str) -> Zone:
    """Return the zone of a name, or refuse one that is no reverse zone or is larger than a /16."""
    name = text.strip(" ").removesuffix(".").lower() if text.isascii() else ""
    if found := _WHOLE_IPV4.fullmatch(name) or _CLASSLESS_IPV4.fullmatch(name):
        octets = [int(octet) for octet in reversed(found[1].split(".")[:-1])]
        return Zone(name=name, block=IPv4Network((bytes(octets).ljust(4, b"\0"), 8 * len(octets))))
    if found := _IPV6.fullmatch(name):
        nibbles = found[1].replace(".", "")[::-1]
        return Zone(name=name, block=IPv6Network((int(nibbles.ljust(32, "0"), 16), 4 * len(nibbles))))
    raise refuse(
        Reason.BAD_REQUEST,
        f"{shown(text)} is not a reverse zone of IPv6 or of at most a /16: write it like 113.0.203.in-addr.arpa, "
        "0-63.113.0.203.in-addr.arpa or 8.b.d.0.1.0.0.2.ip6.arpa",
    )


def parse_authority(nameservers: Sequence[str], contact: str) -> Authority:
    """Check the name servers and a mail address, which defaults to hostmaster in the first name server's domain."""
    names = tuple(dict.fromkeys(map(parse_name, nameservers)))
    # ns1.example.net gives example.net, and example.net stays as it is.
    default_domain = names[0].partition(".")[2] if names[0].count(".") > 1 else names[0]
    user, _, domain = (contact or f"hostmaster@{default_domain}").partition("@")
    if not (domain and re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._+-]{0,62}", user)):
        raise refuse(Reason.BAD_REQUEST, f"{shown(contact)} is not a mail address: write it like noc@example.net")
    domain = parse_name(domain)
    parse_name(f"{'x' * len(user)}.{domain}")  # together they must fit into one name
    return Authority(nameservers=names, mailbox=user.replace(".", "\\.") + f".{domain}")


def zones_of(span: Range) -> set[Zone]:
    """Return the zones that cover a range most closely: /24s and whole /16s, or IPv6 at nibble boundaries."""
    zones = set()
    for block in summarize_address_range(span.first, span.last):
        length = _zone_prefix_length(block)
        # A /22 is split into four /24 zones, and a /26 lies in one.
        parts = block.subnets(new_prefix=length) if length >= block.prefixlen else [block.supernet(new_prefix=length)]
        for part in parts:
            labels = part.network_address.reverse_pointer.split(".")
            zones.add(Zone(name=".".join(labels[_count_host_labels(part) :]), block=part))
    return zones


def _zone_prefix_length(block: Block) -> int:
    if block.version == 4:
        return 16 if block.prefixlen <= 16 else 24
    whole_nibbles = -(-block.prefixlen // 4)  # rounds up
    return min(4 * whole_nibbles, 64)  # no zone is smaller than a /64


def default_names_in_zone(zone: Zone, span: Range, pattern: str) -> dict[int, str]:
    """Return the default name of every address that is in both an IPv4 zone and a range, by its number."""
    first = max(int(span.first), int(zone.block.network_address))
    last = min(int(span.last), int(zone.block.broadcast_address))
    return {number: default_name(pattern, number=number, version=4) for number in range(first, last + 1)}


def render(zone: Zone, authority: Authority, names: Mapping[int, str], *, serial: int) -> str:
    """Return a zone file (RFC 1035, section 5). `names` has a checked host name for the number of each address."""
    head = [
        f"$ORIGIN {zone.name}.",
        f"$TTL {TTL_S}",
        f"@ IN SOA {authority.nameservers[0]}. {authority.mailbox}. {serial % 2**32} {_SECONDARY_TIMES_S} {TTL_S}",
        *(f"@ 3600 IN NS {name}." for name in authority.nameservers),
    ]
    numbers = sorted(names)
    labels = _relative_names(zone.block, numbers)
    records = (f"{label} IN PTR {names[number]}." for number, label in zip(numbers, labels, strict=True))
    return HEADER + "\n".join([*head, *_apex_records(zone, names), *records, ""])


def _apex_records(zone: Zone, names: Mapping[int, str]) -> list[str]:
    """Return the PTR record of a zone whose name is the reverse name of one address.

    `64.113.0.203.in-addr.arpa` may be the delegation of 203.0.113.64 alone, which needs a PTR record at the apex, or a
    classless zone that begins at that address. The name does not say which, so the file serves both.
    """
    first_label = zone.name.partition(".")[0]
    is_address = _CLASSLESS_IPV4.fullmatch(zone.name) and re.fullmatch(_OCTET, f"{first_label}.")
    name = names.get(int(zone.block.network_address) + int(first_label)) if is_address else None
    return [f"@ IN PTR {name}."] if name else []


def next_zone_file(old: str, new: str) -> str | None:
    """Return the file that replaces `old`, with a higher serial. None: they differ only in their serials.

    A new file's serial is the current time, so a database restore cannot lower it. If the clock has gone back, the old
    serial plus one is used.
    """
    if _SERIAL.sub(r"\1", old, count=1) == _SERIAL.sub(r"\1", new, count=1):
        return None
    old_serial, new_serial = serial_of(old), serial_of(new)
    if old_serial is None or new_serial is None:
        return new
    is_higher = 0 < (new_serial - old_serial) % 2**32 < 2**31  # serials wrap around (RFC 1982)
    return new if is_higher else _SERIAL.sub(rf"\g<1>{(old_serial + 1) % 2**32}", new, count=1)


def serial_of(text: str) -> int | None:
    """Return the serial of a file that `render` has made."""
    found = _SERIAL.search(text)
    return None if found is None else int(found[2])


def _count_host_labels(block: Block) -> int:
    """Return how many labels of an address's reverse name are below the zone of this block."""
    return (block.max_prefixlen - block.prefixlen) // (8 if block.version == 4 else 4)


def _relative_names(block: Block, numbers: Iterable[int]) -> Iterable[str]:
    """Return the names of addresses relative to their zone."""
    if block.version == 6:
        count = _count_host_labels(block)
        return (".".join(f"{number:032x}"[::-1][:count]) for number in numbers)
    if block.prefixlen == 16:
        return (f"{number & 255}.{number >> 8 & 255}" for number in numbers)
    return (str(number & 255) for number in numbers)
