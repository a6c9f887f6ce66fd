"""Use netlink for what `ip` and `nft` cannot do: edit conntrack entries, and receive events without a subprocess.

A conntrack entry is handled as a dict of its raw netlink attributes by type, and `Flow` is its parsed form. Nested
attributes appear by their numbers in <linux/netfilter/nfnetlink_conntrack.h>. A `Step` is one event of an nftables
trace.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from itertools import islice
from typing import Final, NamedTuple

from bettercompute.daemon.instances.network.cards import Address, Port, Prefix
from bettercompute.protocol import messages

__all__ = [
    "Step",
    "changes_of_routing",
    "changes_of_rules",
    "connections_from",
    "forget_connections",
    "forget_connections_to",
    "heard",
    "steps",
    "traces",
    "track_connections",
    "track_datagrams",
]

ADMITTED_LABEL: Final = 93
"""The label of the connections that our rules have let through. Unlike marks, hardly any other program uses labels."""

# From <linux/netlink.h>, <linux/rtnetlink.h> and <linux/netfilter/nfnetlink*.h>.
_NETFILTER: Final = 12
_MESSAGE: Final = struct.Struct("=IHHII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_ERROR, _DONE, _NEW, _GET, _DELETE = 2, 3, 0x100, 0x101, 0x102  # message types
_REQUEST, _ACKNOWLEDGE, _DUMP, _CREATE = 0x1, 0x4, 0x300, 0x400  # message flags
_NESTED: Final = 0x8000  # a flag in an attribute's type
# The attributes of a conntrack entry.
_ORIGINAL, _REPLY, _STATUS, _PROTOCOL_STATE, _SOURCE_NAT, _TIMEOUT, _ZONE, _LABELS = 1, 2, 3, 4, 6, 7, 18, 22
_ADDRESSES, _PROTOCOL = 1, 2  # within `_ORIGINAL` and `_REPLY`
_PROTOCOL_NUMBER, _SOURCE_PORT, _TARGET_PORT = 1, 2, 3  # within `_PROTOCOL`
_NAT_IPV4_ADDRESS: Final = 1  # within `_SOURCE_NAT`
_SEEN_REPLY, _ASSURED, _CONFIRMED = 2, 4, 8  # bits of `_STATUS`
_TCP_INFO, _TCP_STATE = 1, 1
_TCP_ESTABLISHED: Final = b"\3"
# The (type, value) attributes of an established TCP connection: its state, and for each direction the flag
# BE_LIBERAL with its mask. That flag turns off window checks, because this kernel has not seen the handshake.
_ESTABLISHED: Final = ((_TCP_STATE, _TCP_ESTABLISHED), (4, b"\x08\x08"), (5, b"\x08\x08"))
_PROTOCOLS: Final[dict[int, str]] = {
    socket.IPPROTO_TCP: "tcp",
    socket.IPPROTO_UDP: "udp",
    socket.IPPROTO_ICMP: "icmp",
    socket.IPPROTO_ICMPV6: "icmp",
}
_CONNECTIONS_MAX: Final = 100_000
_TIMEOUT_MS_MAX: Final = 2**32 - 1
_GROUP_NFTABLES: Final = 7
_GROUP_TRACES: Final = 9
# From <linux/netfilter/nf_tables.h> and <linux/netfilter.h>.
_TABLE, _CHAIN, _VERDICT, _PACKET, _OUTPUT, _POLICY = 1, 2, 5, 6, 12, 16
_DROP, _ACCEPT = 0, 1
_FAMILIES: Final = {1: "inet", 2: "ip", 3: "arp", 5: "netdev", 7: "bridge", 10: "ip6"}
# Links, IPv4 routes, IPv6 routes, and the settings of both.
_GROUPS_ROUTING: Final = (1, 7, 11, 24, 25)
_DATAGRAM_BYTES: Final = 1 << 16
_MESSAGES_PER_READ_MAX: Final = 1000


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


class FlowEndpoint(NamedTuple):
    """One end of a connection. A protocol without ports has port 0."""

    address: Address
    port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Flow:
    """A tracked connection."""

    protocol: str
    """`tcp`, `udp`, `icmp`, or the number of any other protocol."""
    source: FlowEndpoint
    target: FlowEndpoint
    translated_source: FlowEndpoint
    """The source after NAT. `translated_target` is the target after NAT."""
    translated_target: FlowEndpoint
    is_admitted: bool
    """It has the label `ADMITTED_LABEL`."""


def find_flows(is_wanted: Callable[[Flow], bool], *, at_most: int) -> list[Flow]:
    """Return the first tracked connections for which a test holds. It blocks."""
    return list(islice(filter(is_wanted, (_parse_flow(found) for _, found in _all_connections())), at_most))


def delete_flows(is_stale: Callable[[Flow], bool]) -> None:
    """Delete the tracked connections for which a test holds. It blocks."""
    with _open(_NETFILTER) as deleting:
        for version, attributes in _all_connections():
            if is_stale(_parse_flow(attributes)):
                deleting.send(_deletion(version, attributes))


def forget_connections(prefixes: Sequence[Prefix]) -> None:
    """Delete the tracked connections of these addresses, which would pass the rules of their next holder. It blocks."""
    with _open(_NETFILTER) as deleting:
        for prefix, attributes in _candidate_connections(prefixes):
            addresses = [
                address
                for direction in (_ORIGINAL, _REPLY)
                for address in _attributes(_attributes(attributes[direction])[_ADDRESSES]).values()
            ]
            if any(ip_address(end) in prefix for end in addresses):
                deleting.send(_deletion(prefix.version, attributes))


def forget_connections_to(ports: Collection[Port]) -> None:
    """Delete the connections to these published ports, and those whose source NAT uses one of them. It blocks."""
    published = {(port.protocol, FlowEndpoint(port.address, port.port)) for port in ports}
    prefixes = [ip_network(address) for address in {port.address for port in ports}]
    with _open(_NETFILTER) as deleting:
        for _, attributes in _candidate_connections(prefixes):
            flow = _parse_flow(attributes)
            leaves_by_port = (
                flow.translated_source != flow.source and (flow.protocol, flow.translated_source) in published
            )
            if leaves_by_port or (flow.protocol, flow.target) in published:
                deleting.send(_deletion(4, attributes))


def connections_from(prefixes: Sequence[Prefix], *, also_accepted: bool = False) -> list[messages.TrackedConnection]:
    """Return the answered TCP and UDP connections that addresses in `prefixes` have opened. It blocks.

    With `also_accepted`, inbound connections to these addresses are returned too, with source and target swapped.
    """
    opened = []
    for prefix, attributes in _candidate_connections(prefixes):
        flow, tcp_state = _parse_flow(attributes), _tcp_state(attributes)
        source, target = flow.translated_source, flow.target
        if also_accepted and target.address in prefix:
            source, target = target, source
        is_open = flow.protocol == "udp" or (flow.protocol == "tcp" and tcp_state == _TCP_ESTABLISHED)
        if is_open and source.address in prefix and int.from_bytes(attributes[_STATUS]) & _SEEN_REPLY:
            opened.append(
                messages.TrackedConnection(
                    protocol=socket.IPPROTO_TCP if flow.protocol == "tcp" else socket.IPPROTO_UDP,
                    source=source.address.packed,
                    source_port=source.port,
                    target=target.address.packed,
                    target_port=target.port,
                    timeout_ms=min(1000 * int.from_bytes(attributes[_TIMEOUT]), _TIMEOUT_MS_MAX),
                )
            )
        if len(opened) == _CONNECTIONS_MAX:
            break
    return opened


def track_connections(
    connections: Iterable[messages.TrackedConnection],
    prefixes: Sequence[Prefix],
    translation: Mapping[Address, Address] | None = None,
) -> None:
    """Add conntrack entries for the connections, reported by the old host, whose source is in `prefixes`.

    `translation` maps a one-to-one NAT address to the guest's own address. This function blocks.
    """
    with _open(_NETFILTER) as sock:
        for connection in islice(connections, _CONNECTIONS_MAX):
            with contextlib.suppress(ValueError, OverflowError):
                source = FlowEndpoint(ip_address(connection.source), connection.source_port)
                target = FlowEndpoint(ip_address(connection.target), connection.target_port)
                is_same_version = source.address.version == target.address.version
                is_own = is_same_version and any(source.address in prefix for prefix in prefixes)
                if is_own and connection.protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP):
                    body = _migrated_connection(connection, source, target, translation or {})
                    sock.send(_message(_NEW, _REQUEST | _CREATE, body))


def _migrated_connection(
    connection: messages.TrackedConnection,
    source: FlowEndpoint,
    target: FlowEndpoint,
    translation: Mapping[Address, Address],
) -> bytes:
    """Return the body of the message that recreates a connection as answered, and as admitted by our rules."""
    before_nat = FlowEndpoint(translation.get(source.address, source.address), source.port)
    body = _connection(connection.protocol, before_nat, target, timeout_s=connection.timeout_ms // 1000)
    if before_nat != source:
        body += _attribute(_SOURCE_NAT | _NESTED, _attribute(_NAT_IPV4_ADDRESS, connection.source))
    body += _attribute(_STATUS, (_SEEN_REPLY | _ASSURED | _CONFIRMED).to_bytes(4))
    body += _attribute(_LABELS, (1 << ADMITTED_LABEL).to_bytes(16, sys.byteorder))
    if connection.protocol == socket.IPPROTO_TCP:
        established = _attribute(_TCP_INFO | _NESTED, b"".join(_attribute(*attribute) for attribute in _ESTABLISHED))
        body += _attribute(_PROTOCOL_STATE | _NESTED, established)
    return body


def track_datagrams(source: tuple[Address, int], target: tuple[Address, int]) -> None:
    """Track a flow of UDP for a few seconds, as if its first datagram had passed."""
    body = _connection(socket.IPPROTO_UDP, source, target, timeout_s=10)
    with _open(_NETFILTER) as sock:
        sock.send(_message(_NEW, _REQUEST | _CREATE | _ACKNOWLEDGE, body))
        # The acknowledgement has a negated errno, or 0.
        if error := -struct.unpack_from("=i", sock.recv(_DATAGRAM_BYTES), _MESSAGE.size)[0]:
            raise OSError(error, "the kernel does not track a connection: load the module nf_conntrack_netlink")


def _parse_flow(attributes: dict[int, bytes]) -> Flow:
    protocol, source, target = _parse_tuple(attributes[_ORIGINAL])
    _, translated_target, translated_source = _parse_tuple(attributes[_REPLY])
    return Flow(
        protocol=protocol,
        source=source,
        target=target,
        translated_source=translated_source,
        translated_target=translated_target,
        is_admitted=bool(int.from_bytes(attributes.get(_LABELS, b""), sys.byteorder) >> ADMITTED_LABEL & 1),
    )


def _tcp_state(attributes: dict[int, bytes]) -> bytes | None:
    protocol_state = _attributes(attributes.get(_PROTOCOL_STATE, b""))
    return _attributes(protocol_state.get(_TCP_INFO, b"")).get(_TCP_STATE)


def _parse_tuple(data: bytes) -> tuple[str, FlowEndpoint, FlowEndpoint]:
    """Return the protocol, the source and the target of one direction of a connection."""
    parts = _attributes(data)
    source, target = _attributes(parts[_ADDRESSES]).values()
    numbers = _attributes(parts[_PROTOCOL])
    protocol_number = numbers[_PROTOCOL_NUMBER][0]
    protocol = _PROTOCOLS.get(protocol_number, str(protocol_number))
    source_port = target_port = 0
    if protocol in ("tcp", "udp"):
        source_port, target_port = int.from_bytes(numbers[_SOURCE_PORT]), int.from_bytes(numbers[_TARGET_PORT])
    return protocol, FlowEndpoint(ip_address(source), source_port), FlowEndpoint(ip_address(target), target_port)


def _family(version: int) -> bytes:
    """Return the header with which the body of each conntrack message starts (`struct nfgenmsg`)."""
    return bytes([socket.AF_INET if version == 4 else socket.AF_INET6, 0, 0, 0])


def _deletion(version: int, attributes: dict[int, bytes]) -> bytes:
    zone = _attribute(_ZONE, attributes[_ZONE]) if _ZONE in attributes else b""
    return _message(_DELETE, _REQUEST, _family(version) + _attribute(_ORIGINAL | _NESTED, attributes[_ORIGINAL]) + zone)


def _all_connections() -> Iterator[tuple[int, dict[int, bytes]]]:
    """Yield each connection with its IP version."""
    with _open(_NETFILTER) as listing:
        for version in (4, 6):
            family = _family(version)
            listing.send(_message(_GET, _REQUEST | _DUMP, family))
            for message in _dump(listing):
                # In a zone of another program, the same addresses are those of other machines.
                if _ZONE not in (attributes := _attributes(message[len(family) :])):
                    yield version, attributes


def _candidate_connections(prefixes: Sequence[Prefix]) -> Iterator[tuple[Prefix, dict[int, bytes]]]:
    """Yield each prefix with the conntrack entries that may involve it.

    A search for the prefix's bytes saves parsing most other entries. It has false matches, which the caller must skip.
    """
    with _open(_NETFILTER) as listing:
        for prefix in prefixes:
            family = _family(prefix.version)
            prefix_bytes = prefix.network_address.packed[: prefix.prefixlen // 8]
            listing.send(_message(_GET, _REQUEST | _DUMP, family))
            yield from (
                (prefix, _attributes(message[len(family) :])) for message in _dump(listing) if prefix_bytes in message
            )


def _connection(protocol: int, source: tuple[Address, int], target: tuple[Address, int], *, timeout_s: int) -> bytes:
    """Return the body of the message that creates a conntrack entry. Each endpoint is an address and a port."""
    version = source[0].version
    body = _family(version) + _attribute(_TIMEOUT, timeout_s.to_bytes(4))
    source_type, target_type = (1, 2) if version == 4 else (3, 4)  # within `_ADDRESSES`
    directions = {_ORIGINAL: (source, target), _REPLY: (target, source)}
    for direction, ((sender, sender_port), (receiver, receiver_port)) in directions.items():
        addresses = _attribute(source_type, sender.packed) + _attribute(target_type, receiver.packed)
        ports = _attribute(_SOURCE_PORT, sender_port.to_bytes(2)) + _attribute(_TARGET_PORT, receiver_port.to_bytes(2))
        protocol_attribute = _attribute(_PROTOCOL | _NESTED, _attribute(_PROTOCOL_NUMBER, bytes([protocol])) + ports)
        body += _attribute(direction | _NESTED, _attribute(_ADDRESSES | _NESTED, addresses) + protocol_attribute)
    return body


def traces() -> socket.socket:
    """Return a socket that receives nftables traces. Read them with `steps`."""
    return _subscribe(_NETFILTER, [_GROUP_TRACES])


def steps(traced: socket.socket) -> Iterator[Step]:
    """Yield the steps of traced packets that have come so far."""
    for _ in range(_MESSAGES_PER_READ_MAX):
        try:
            message = traced.recv(_DATAGRAM_BYTES)[_MESSAGE.size :]
        except BlockingIOError:
            return
        attributes = _attributes(message[4:])  # after the header, whose first byte is the family
        # A rule's verdict nests its code as attribute 1. A chain's policy is such a code itself.
        code = _attributes(attributes[_VERDICT])[1] if _VERDICT in attributes else attributes.get(_POLICY)
        verdict = None if code is None else code[-1]
        yield Step(
            packet=attributes[_PACKET],
            family=_FAMILIES.get(message[0], ""),
            table=attributes.get(_TABLE, b"").rstrip(b"\0").decode(errors="replace"),
            chain=attributes.get(_CHAIN, b"").rstrip(b"\0").decode(errors="replace"),
            routed=_OUTPUT in attributes,
            accepted=verdict == _ACCEPT,
            dropped=verdict == _DROP,
        )


def changes_of_rules() -> socket.socket:
    """Return a socket for `heard` that receives changes to nftables."""
    return _subscribe(_NETFILTER, [_GROUP_NFTABLES])


def changes_of_routing() -> socket.socket:
    """Return a socket for `heard` that receives changes to interfaces, routes and forwarding."""
    return _subscribe(socket.NETLINK_ROUTE, _GROUPS_ROUTING)


async def heard(changes: socket.socket, *, about: bytes = b"") -> None:
    """Wait for a message that contains `about`, and drain all that have arrived with it."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(changes, readable.set)
    try:
        while not _drain_and_match(changes, about):
            await readable.wait()
            readable.clear()
    finally:
        loop.remove_reader(changes)


def _drain_and_match(changes: socket.socket, about: bytes) -> bool:
    has_match = False
    for _ in range(_MESSAGES_PER_READ_MAX):
        try:
            has_match |= about in changes.recv(_DATAGRAM_BYTES)
        except BlockingIOError:
            break
        except OSError:
            has_match = True  # The socket's queue has overflowed, and messages are lost.
    return has_match


def _open(protocol: int) -> socket.socket:
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
    opened.settimeout(30)
    return opened


def _subscribe(protocol: int, groups: Sequence[int]) -> socket.socket:
    changes = _open(protocol)
    changes.setblocking(False)
    changes.bind((0, sum(1 << (group - 1) for group in groups)))
    return changes


def _message(kind: int, flags: int, body: bytes) -> bytes:
    return _MESSAGE.pack(_MESSAGE.size + len(body), kind, flags, 0, 0) + body


def _attribute(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)


def _dump(listing: socket.socket) -> Iterator[bytes]:
    """Yield the body of each message in the reply to a `_DUMP` request. Messages are padded to four bytes."""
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
