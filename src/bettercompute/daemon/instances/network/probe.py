"""Send packets through the host's forward path, to find firewalls that would drop guests' traffic.

A packet is written to a tap of the probe's own, from where `tc` hands it to a guest's tap or to the uplink as if it had
arrived there. nftables traces it, and drops it behind the last firewall, so none leaves the host or reaches a guest.

A `Way` is one path to test: a guest's address and a direction. `STAND_IN` is the dummy guest of the probe's tap.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import socket
import struct
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_address, ip_network
from typing import Final

from bettercompute.daemon.instances.network import kernel_settings, netlink, nftables
from bettercompute.daemon.instances.network.cards import BRIDGE_PREFIX, STAND_IN, Address, Card
from bettercompute.daemon.instances.network.routing import Routing, interface_towards, run_ip
from bettercompute.daemon.instances.programs import run_program

__all__ = ["BRIDGE", "FAR", "Drop", "Way", "find_drops", "find_drops_on_bridge", "tracing", "ways_of"]

# They stand for the internet. No machine has them (RFC 7526, RFC 9637), and few lists of bogus addresses name them.
FAR: Final = {4: ip_address("192.88.99.200"), 6: ip_address("3fff:bc::200")}
BRIDGE: Final = f"{BRIDGE_PREFIX}probe"

_FAR_PORT, _GUEST_PORT = 443, 61_443
# The first five bytes of the probe's source MAC addresses. The last byte numbers the way, so that `tc` can redirect it.
_SENDER_MAC_PREFIX: Final = bytes.fromhex("02bc000000")
# From <linux/if_tun.h>: a tap whose frames have no header of their own.
_TUNSETIFF, _PLAIN_TAP = 0x400454CA, 0x1002
_SIOCGIFHWADDR, _ADDRESS_IN_REQUEST = 0x8927, slice(18, 24)
# A packet's fate is nearly always known when its write returns. Only a drop outside nftables takes this long.
_WAIT_S: Final = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Way:
    """One direction of one address of a guest."""

    address: Address
    outwards: bool
    arrives_by: str
    """The interface on which the packet seems to arrive."""
    as_reply: bool = False
    """The packet answers one that the guest has sent."""
    is_behind_nat: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Drop:
    """Where a packet was lost."""

    way: Way
    chain: netlink.Step | None
    """The packet's first step in the base chain that dropped it. None: it was lost outside nftables."""


async def ways_of(card: Card, version: int, uplinks: Sequence[str]) -> list[Way]:
    """Return both directions of a guest's address. Empty: the host has no way out for this IP version."""
    towards = await interface_towards(FAR[version])
    if not uplinks or towards is None:
        return []
    [address] = (own for own in card.addresses if own.version == version)
    if len(uplinks) > 1 and card.tap != STAND_IN.tap:
        # A routing rule may send this guest another way, and a strict `rp_filter` expects its replies from there.
        towards = await interface_towards(FAR[version], sender=card) or towards
    uplink = towards if towards in uplinks else uplinks[0]
    nat = card.is_behind_nat(version)
    # Behind NAT a guest receives replies only, so the inward packet is one.
    return [
        Way(address=address, outwards=True, arrives_by=card.tap, is_behind_nat=nat),
        Way(address=address, outwards=False, arrives_by=uplink, as_reply=nat, is_behind_nat=nat),
    ]


async def choose_probe_paths(cards: Iterable[Card], routing: Routing, *, held: Container[str]) -> list[Way]:
    """Return the ways of one guest for each IP version, with and without NAT.

    `held` are the taps that a process has open, as that of a running guest.
    """
    # A firewall may admit guests by their addresses, so use a running guest's address for each IP version, with and
    # without NAT. The dummy guest serves only for an IP version that no running guest has.
    senders: dict[tuple[int, bool], Card] = {}  # by IP version and NAT
    for card in sorted(cards, key=lambda card: card.tap not in held):  # running guests first
        for address in card.addresses:
            nat = card.is_behind_nat(address.version)
            is_running_here = card.tap in held and routing.routes.get(ip_network(address)) == card.tap
            if is_running_here:
                senders.setdefault((address.version, nat), card)
            elif not any(version == address.version for version, _ in senders):
                senders[address.version, nat] = replace(STAND_IN, nat=nat)
    return [
        way
        for (version, _), card in sorted(senders.items())
        if version == 4 or kernel_settings.ipv6_is_on()
        for way in await ways_of(card, version, routing.uplinks[version])
    ]


@contextlib.asynccontextmanager
async def tracing(guard: Sequence[str] = (), *, untracked: bool = False) -> AsyncIterator[None]:
    """Trace and catch the probe's packets. `guard` are further rules for all that the host forwards meanwhile."""
    try:
        await run_program("nft", "-f", "-", stdin=nftables.probe_table(FAR, guard, untracked=untracked).encode())
        yield
    finally:
        await run_program("nft", "-f", "-", stdin=nftables.removal(nftables.PROBE_TABLE).encode())


async def find_drops(ways: Sequence[Way]) -> list[Drop]:
    """Send one packet each way, and return those that other firewalls have dropped. Call it within `tracing`."""
    with _tap(STAND_IN.tap) as tap:
        await _wire(ways)
        return await _drops(tap, ways)


async def find_drops_on_bridge() -> list[Drop]:
    """Like `find_drops`, for a frame between two ports of a bridge, as in a private network."""
    ports = (STAND_IN.tap, f"{STAND_IN.tap}2")
    with _tap(ports[0]) as tap, _tap(ports[1]):
        if BRIDGE not in dict(socket.if_nameindex()).values():
            await run_ip([f"link add {BRIDGE} type bridge"])
        try:
            await run_ip(f"link set {name} addrgenmode none" for name in (BRIDGE, *ports))
            await run_ip([f"link set {BRIDGE} up", *(f"link set {name} master {BRIDGE} up" for name in ports)])
            return await _drops(tap, [Way(address=STAND_IN.address(4), outwards=True, arrives_by=BRIDGE)])
        finally:
            await run_ip([f"link delete {BRIDGE}"])


@contextlib.contextmanager
def _tap(name: str) -> Iterator[int]:
    """Create a tap and yield its descriptor. Closing that removes the tap with its routes and filters."""
    tap = os.open("/dev/net/tun", os.O_RDWR)
    try:
        fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _PLAIN_TAP))
        yield tap
    finally:
        os.close(tap)


async def _drops(tap: int, ways: Sequence[Way]) -> list[Drop]:
    """Send a packet each way, and return those that did not get as far as a drop in our own tables."""
    drops = []
    for number, way in enumerate(ways):
        chain = await _send(tap, way, number)
        if chain is None:  # one packet may be lost by chance, as when udev changes the tap's MAC address meanwhile
            chain = await _send(tap, way, number)
        # A drop in our own tables is not a fault. They run after other firewalls, and drop only what an instance's
        # rules demand, or the probe's packet at the end of its path.
        if chain is None or chain.table not in nftables.OWN_TABLES:
            drops.append(Drop(way=way, chain=chain))
    return drops


async def _send(tap: int, way: Way, number: int) -> netlink.Step | None:
    """Send one packet, and return where nftables has dropped it. None: it was lost outside nftables."""
    with netlink.traces() as traces:
        if way.as_reply:
            netlink.track_datagrams((way.address, _GUEST_PORT), (FAR[way.address.version], _FAR_PORT))
        # Read the tap's MAC address just before sending. udev may change it at any time, and the host does not route
        # frames that are sent to the old one.
        receiver = fcntl.ioctl(tap, _SIOCGIFHWADDR, bytes(40))[_ADDRESS_IN_REQUEST]
        if way.arrives_by == BRIDGE:
            receiver = _sender_mac(number + 1)  # an unknown destination, which the bridge floods to its other port
        os.write(tap, receiver + _frame(way, number))
        return await _dropping_chain(traces)


async def _wire(ways: Sequence[Way]) -> None:
    """Bring the probe's tap up, and have `tc` redirect each way's packet to the interface it should arrive on."""
    name = STAND_IN.tap
    kernel_settings.configure_tap(STAND_IN)
    routes = {f"route add {way.address} dev {name}" for way in ways if way.address in STAND_IN.addresses}
    await run_ip([f"link set {name} up", *routes])
    filters = [
        f"filter add dev {name} ingress protocol all u32 match ether src {_sender_mac(number).hex(':')} "
        f"action mirred ingress redirect dev {way.arrives_by}\n"
        for number, way in enumerate(ways)
        if way.arrives_by != name
    ]
    await run_program("tc", "-batch", "-", stdin="".join([f"qdisc add dev {name} ingress\n", *filters]).encode())


async def _dropping_chain(traces: socket.socket) -> netlink.Step | None:
    """Return the first step in the base chain that has dropped the packet, or None if none has."""
    loop = asyncio.get_running_loop()
    packet_id: bytes | None = None
    chain_start: netlink.Step | None = None
    deadline = loop.time() + _WAIT_S
    # The last turn begins after the deadline, so a busy loop misses nothing that came in time.
    while True:
        is_last = loop.time() > deadline
        for step in netlink.steps(traces):
            # The operator may be tracing other packets. Ours is the first that shows up in the probe's table.
            if packet_id is None and step.table == nftables.PROBE_TABLE:
                packet_id = step.packet
            if step.packet == packet_id:
                # An accept ends a base chain, so the next step is the first of another one.
                if step.accepted:
                    chain_start = None
                elif chain_start is None:
                    chain_start = step
                if step.dropped:
                    return chain_start
        if is_last:
            return None
        await asyncio.sleep(_WAIT_S / 20)


def _sender_mac(number: int) -> bytes:
    return _SENDER_MAC_PREFIX + bytes([number + 1])


def _frame(way: Way, number: int) -> bytes:
    """Return the SYN of a TCP connection, or the datagram that is a reply, as a frame without its destination MAC."""
    far = FAR[way.address.version]
    source, target = (way.address, far) if way.outwards else (far, way.address)
    addresses = source.packed + target.packed
    if way.as_reply:
        protocol, checksum_at = socket.IPPROTO_UDP, 6
        segment = struct.pack("!4H", _FAR_PORT, _GUEST_PORT, 8, 0)
    else:
        protocol, checksum_at = socket.IPPROTO_TCP, 16
        # Ports, sequence and acknowledgement numbers, header length, SYN, window, checksum and urgent pointer.
        segment = struct.pack("!HHIIBBHHH", _GUEST_PORT, _FAR_PORT, 1, 0, 5 << 4, 0x02, 64_240, 0, 0)
    pseudo_header = addresses + struct.pack("!HH", protocol, len(segment))
    segment = _with_checksum(segment, checksum_at, pseudo_header=pseudo_header)
    if far.version == 4:
        # Version and header length, TOS, total length, id, don't fragment, TTL, protocol and checksum.
        header = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(segment), 0, 0x4000, 64, protocol, 0) + addresses
        header = b"\x08\x00" + _with_checksum(header, 10)
    else:
        # The EtherType, then version, payload length, next header and hop limit.
        header = b"\x86\xdd" + struct.pack("!IHBB", 6 << 28, len(segment), protocol, 64) + addresses
    return _sender_mac(number) + header + segment


def _with_checksum(data: bytes, at: int, *, pseudo_header: bytes = b"") -> bytes:
    """Fill in the checksum of RFC 1071. The ones' complement sum is the bytes as one integer, modulo 0xFFFF."""
    checksum = 0xFFFF - int.from_bytes(pseudo_header + data) % 0xFFFF
    return data[:at] + checksum.to_bytes(2) + data[at + 2 :]
