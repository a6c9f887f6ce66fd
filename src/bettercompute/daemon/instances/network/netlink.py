"""What `ip` and `nft` cannot do: change tracked connections, and hear of changes and traces without a process."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from bettercompute.daemon.instances.network.cards import Address, Prefix

__all__ = [
    "Step",
    "changes_of_routing",
    "changes_of_rules",
    "forget_connections",
    "heard",
    "steps",
    "traces",
    "track_datagrams",
]

# From <linux/netlink.h>, <linux/rtnetlink.h> and <linux/netfilter/nfnetlink*.h>.
_NETFILTER: Final = 12
_MESSAGE: Final = struct.Struct("=IHHII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_REQUEST, _DUMP, _NESTED = 0x1, 0x300, 0x8000
_ERROR, _DONE, _GET, _DELETE = 2, 3, 0x101, 0x102
_ORIGINAL, _REPLY, _ZONE = 1, 2, 18
_ADDRESSES: Final = 1
_NEW, _CREATE, _ACKNOWLEDGE = 0x100, 0x400, 0x4
_PROTOCOL, _TIMEOUT = 2, 7
_GROUP_NFTABLES: Final = 7
_GROUP_TRACES: Final = 9
# From <linux/netfilter/nf_tables.h> and <linux/netfilter.h>.
_TABLE, _CHAIN, _VERDICT, _PACKET, _OUTPUT, _POLICY = 1, 2, 5, 6, 12, 16
_DROP, _ACCEPT = 0, 1
_FAMILIES: Final = {1: "inet", 2: "ip", 3: "arp", 5: "netdev", 7: "bridge", 10: "ip6"}
# Links, IPv4 routes, IPv6 routes, and the settings of both.
_GROUPS_ROUTING: Final = (1, 7, 11, 24, 25)
_DATAGRAM_BYTES: Final = 1 << 16
_TAKEN_MAX: Final = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """A rule or a policy that a traced packet has met."""

    packet: bytes
    """The same in all steps of one packet."""
    family: str
    table: str
    chain: str
    routed: bool
    """The packet's outgoing interface is known. Only the first step in a base chain says so."""
    accepted: bool
    dropped: bool


def forget_connections(prefixes: Sequence[Prefix]) -> None:
    """Delete the tracked connections of these addresses, which would pass the rules of their next holder. It blocks."""
    with _open(_NETFILTER) as listing, _open(_NETFILTER) as deleting:
        for prefix in prefixes:
            family = bytes([socket.AF_INET if prefix.version == 4 else socket.AF_INET6, 0, 0, 0])
            start = prefix.network_address.packed[: prefix.prefixlen // 8]
            listing.send(_message(_GET, _REQUEST | _DUMP, family))
            for connection in _dump(listing):
                # Searching the bytes first saves parsing the connections of all others.
                if start not in connection:
                    continue
                found = _attributes(connection[len(family) :])
                ends = [
                    each
                    for way in (_ORIGINAL, _REPLY)
                    for each in _attributes(_attributes(found[way])[_ADDRESSES]).values()
                ]
                if any(ip_address(end) in prefix for end in ends):
                    zone = _attribute(_ZONE, found[_ZONE]) if _ZONE in found else b""
                    deleting.send(
                        _message(_DELETE, _REQUEST, family + _attribute(_ORIGINAL | _NESTED, found[_ORIGINAL]) + zone)
                    )


def track_datagrams(source: tuple[Address, int], target: tuple[Address, int]) -> None:
    """Track a flow of UDP for a few seconds, as if its first datagram had passed."""
    family, first = (socket.AF_INET, 1) if source[0].version == 4 else (socket.AF_INET6, 3)
    body = bytes([family, 0, 0, 0]) + _attribute(_TIMEOUT, (10).to_bytes(4))
    for way, ends in ((_ORIGINAL, (source, target)), (_REPLY, (target, source))):
        addresses = b"".join(_attribute(first + side, end[0].packed) for side, end in enumerate(ends))
        ports = b"".join(_attribute(2 + side, end[1].to_bytes(2)) for side, end in enumerate(ends))
        protocol = _attribute(_PROTOCOL | _NESTED, _attribute(1, bytes([socket.IPPROTO_UDP])) + ports)
        body += _attribute(way | _NESTED, _attribute(_ADDRESSES | _NESTED, addresses) + protocol)
    with _open(_NETFILTER) as line:
        line.send(_message(_NEW, _REQUEST | _CREATE | _ACKNOWLEDGE, body))
        if error := -struct.unpack_from("=i", line.recv(_DATAGRAM_BYTES), _MESSAGE.size)[0]:
            raise OSError(error, "the kernel does not track a connection: load the module nf_conntrack_netlink")


def traces() -> socket.socket:
    """Return a socket for `steps`."""
    return _subscribe(_NETFILTER, [_GROUP_TRACES])


def steps(traced: socket.socket) -> Iterator[Step]:
    """Yield the steps of traced packets that have come so far."""
    for _ in range(_TAKEN_MAX):
        try:
            message = traced.recv(_DATAGRAM_BYTES)[_MESSAGE.size :]
        except BlockingIOError:
            return
        found = _attributes(message[4:])
        code = _attributes(found[_VERDICT])[1] if _VERDICT in found else found.get(_POLICY)
        verdict = None if code is None else code[-1]
        yield Step(
            packet=found[_PACKET],
            family=_FAMILIES.get(message[0], ""),
            table=found.get(_TABLE, b"").rstrip(b"\0").decode(errors="replace"),
            chain=found.get(_CHAIN, b"").rstrip(b"\0").decode(errors="replace"),
            routed=_OUTPUT in found,
            accepted=verdict == _ACCEPT,
            dropped=verdict == _DROP,
        )


def changes_of_rules() -> socket.socket:
    """Return a socket for `heard` that tells of changes to nftables."""
    return _subscribe(_NETFILTER, [_GROUP_NFTABLES])


def changes_of_routing() -> socket.socket:
    """Return a socket for `heard` that tells of changes to interfaces, routes and forwarding."""
    return _subscribe(socket.NETLINK_ROUTE, _GROUPS_ROUTING)


async def heard(changes: socket.socket, *, about: bytes = b"") -> None:
    """Wait for a message that contains `about`, and take all that have come with it."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(changes, readable.set)
    try:
        while not _take(changes, about):
            await readable.wait()
            readable.clear()
    finally:
        loop.remove_reader(changes)


def _take(changes: socket.socket, about: bytes) -> bool:
    news = False
    for _ in range(_TAKEN_MAX):
        try:
            news |= about in changes.recv(_DATAGRAM_BYTES)
        except BlockingIOError:
            break
        except OSError:
            news = True  # The socket's queue has overflowed, and messages are lost.
    return news


def _open(protocol: int) -> socket.socket:
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
    opened.settimeout(30)
    return opened


def _subscribe(protocol: int, groups: Sequence[int]) -> socket.socket:
    changes = _open(protocol)
    changes.setblocking(False)
    changes.bind((0, sum(1 << group - 1 for group in groups)))
    return changes


def _message(kind: int, flags: int, body: bytes) -> bytes:
    return _MESSAGE.pack(_MESSAGE.size + len(body), kind, flags, 0, 0) + body


def _attribute(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)


def _dump(listing: socket.socket) -> Iterator[bytes]:
    while True:
        datagram, at = listing.recv(_DATAGRAM_BYTES), 0
        while at < len(datagram):
            length, kind, *_ = _MESSAGE.unpack_from(datagram, at)
            if kind == _DONE:
                return
            if kind == _ERROR:
                raise OSError("the kernel does not list its connections: load the module nf_conntrack_netlink")
            yield datagram[at + _MESSAGE.size : at + length]
            at += length + -length % 4


def _attributes(data: bytes) -> dict[int, bytes]:
    found, at = {}, 0
    while at < len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, at)
        found[kind & ~_NESTED] = data[at + _ATTRIBUTE.size : at + length]
        at += length + -length % 4
    return found
