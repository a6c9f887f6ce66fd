"""Ask an Ethernet segment who has an address, and announce one: by ARP (RFC 826) or neighbour discovery (RFC 4861)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from bettercompute.daemon.instances.network.cards import Address
from bettercompute.daemon.instances.network.routing import Interface

__all__ = ["announce", "holder_of"]

_PROBE_COUNT: Final = 3
_ANSWER_WAIT_S: Final = 0.3
_PACKETS_PER_READ_MAX: Final = 1000

_BROADCAST: Final = b"\xff" * 6
_UNUSED_MAC_ADDRESS: Final = bytes.fromhex("02bc00000000")
_ETHERTYPE_ARP, ETHERTYPE_IPV6 = 0x0806, 0x86DD
# Hardware and protocol with their lengths, the operation, and MAC and IP address of the sender and of the target.
_ARP: Final = struct.Struct("!6sH6s4s6s4s")
_ETHERNET_AND_IPV4: Final = bytes.fromhex("000108000604")
_REQUEST, _REPLY = 1, 2
# Type, code, checksum, flags, the target, and one option with a MAC address. The kernel fills in the checksum.
_DISCOVERY: Final = struct.Struct("!B3xB3x16sBB6s")
SOLICITATION, _ADVERTISEMENT = 135, 136
_OPTION_SOURCE_MAC, _OPTION_TARGET_MAC = 1, 2
_OVERRIDE: Final = 0x20
_OPTION_BYTES: Final = 8
# Version, length of the payload, next header, hop limit, source and destination.
_IPV6: Final = struct.Struct("!B3xHBB16s16s")
# By IP version: the socket's family and protocol, the types of echo request and reply, and the hop limit's option.
_PING: Final = {
    4: (socket.AF_INET, socket.IPPROTO_ICMP, (8, 0), (socket.IPPROTO_IP, socket.IP_TTL)),
    6: (socket.AF_INET6, socket.IPPROTO_ICMPV6, (128, 129), (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)),
}


async def holder_of(
    address: Address, interface: Interface, *, routers: Collection[Address], goes_on: Callable[[], bool] = lambda: False
) -> str | None:
    """Return the MAC address of a live machine that answers for an address.

    Some routers answer for all addresses, so a router counts only if it answers a ping too. A switch that answers from
    its table, as with EVPN, does not count.
    The probe is repeated while `goes_on` returns true, and only the replies to the last probes count.
    """
    with _Prober(interface, address.version) as prober:
        recent_replies = deque[set[bytes]](maxlen=_PROBE_COUNT)
        while len(recent_replies) < _PROBE_COUNT or goes_on():
            recent_replies.append(await prober.probe([address]))
        # `b""` stands for an IPv6 reply without a MAC address.
        responders = set[bytes]().union(*recent_replies) - {interface.mac_address, b""}
        router_macs = set[bytes]()
        if responders and (same_version_routers := [router for router in routers if router.version == address.version]):
            router_macs = responders & await prober.probe_with_retries(same_version_routers)
        # A live machine answers a unicast probe too. If a probe to an unused MAC address is answered as well, the
        # replies come from the switch.
        for mac_address in sorted(responders - router_macs):
            if await prober.probe_with_retries([address], to=mac_address) and not await prober.is_intercepted(address):
                return mac_address.hex(":")
    if router_macs and await _is_pinged_in_one_hop(address, interface):
        return min(router_macs).hex(":")
    return None


async def _is_pinged_in_one_hop(address: Address, interface: Interface) -> bool:
    """Return whether an address answers a ping that no router may forward. A router answers only for its own."""
    family, protocol, (request, reply), hop_limit = _PING[address.version]
    # The identifier, the sequence number and the payload.
    body = os.urandom(12)
    checksum = _checksum(int.from_bytes(bytes([request, 0]) + body))  # for IPv6 the kernel replaces it
    # An error, such as that of a firewall, and an empty queue both mean that there is no answer.
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.name.encode())
        sock.setsockopt(*hop_limit, 1)
        sock.connect((str(address), 0))
        for _ in range(_PROBE_COUNT):
            sock.send(bytes([request, 0]) + checksum.to_bytes(2) + body)
        await asyncio.sleep(_ANSWER_WAIT_S)
        for _ in range(_PACKETS_PER_READ_MAX):
            packet = sock.recv(128)
            # An IPv4 socket gets the IP header too, whose length is in its first byte.
            message = packet[(packet[0] & 0xF) * 4 :] if address.version == 4 else packet
            if message[:1] + message[4:] == bytes([reply]) + body:  # all but the code and the checksum
                return True
    return False


async def is_answered(address: Address, interface: Interface) -> bool:
    """Return whether anything on an interface answers for an address."""
    with _Prober(interface, address.version) as prober:
        return bool(await prober.probe_with_retries([address]))


class _Prober(contextlib.ExitStack):
    """Sends ARP or NDP probes on one interface, and collects the replies."""

    def __init__(self, interface: Interface, version: int) -> None:
        super().__init__()
        self._interface, self._version = interface, version
        # By probed IP address: the MAC addresses that have replied.
        self._replies: dict[bytes, set[bytes]] = {}
        self._socket = self.enter_context(_open_socket(interface, version))
        loop = asyncio.get_running_loop()
        loop.add_reader(self._socket, self._receive)
        self.callback(loop.remove_reader, self._socket)

    async def probe(self, addresses: Sequence[Address], *, to: bytes = _BROADCAST) -> set[bytes]:
        """Send one probe for each address, to all machines or to one. Return the MAC addresses in the replies."""
        self._replies = {address.packed: set() for address in addresses}
        for address in addresses:
            _send_probe(self._socket, self._interface, address, to=to)
        await asyncio.sleep(_ANSWER_WAIT_S)
        # A busy loop may not have read all that came in time.
        for _ in range(_PACKETS_PER_READ_MAX):
            if not self._receive():
                break
        return set[bytes]().union(*self._replies.values())

    async def probe_with_retries(self, addresses: Sequence[Address], *, to: bytes = _BROADCAST) -> set[bytes]:
        """Like `probe`, but retry if there is no reply."""
        for _ in range(_PROBE_COUNT):
            if responders := await self.probe(addresses, to=to):
                return responders
        return set()

    async def is_intercepted(self, address: Address) -> bool:
        """Return whether the switch also answers unicast probes. It should pass them on (RFC 9161, 3.3)."""
        for _ in range(_PROBE_COUNT):
            if not await self.probe([address], to=_UNUSED_MAC_ADDRESS):
                return False
        return True

    def _receive(self) -> bool:
        """Read one packet, and record it if it is an awaited reply. False: there was none to read."""
        try:
            packet = self._socket.recv(128)
        except OSError:
            return False
        if reply := _parse_reply(packet, self._version):
            address, mac_address = reply
            if address in self._replies:
                self._replies[address].add(mac_address)
        return True


def announce(address: Address, interface: Interface) -> None:
    """Send a gratuitous ARP or neighbour advertisement, so that the address's traffic comes to this host."""
    with contextlib.suppress(OSError), _open_socket(interface, address.version) as sock:
        if address.version == 4:
            # Some routers learn only from a request, others only from a reply.
            _send_arp(sock, interface, _REQUEST, sender=address, target=address)
            _send_arp(sock, interface, _REPLY, sender=address, target=address)
        else:
            packet = _DISCOVERY.pack(
                _ADVERTISEMENT, _OVERRIDE, address.packed, _OPTION_TARGET_MAC, 1, interface.mac_address
            )
            sock.sendto(packet, ("ff02::1", 0, 0, interface.index))


@contextlib.contextmanager
def _open_socket(interface: Interface, version: int) -> Iterator[socket.socket]:
    if version == 4:
        with packet_socket() as sock:
            sock.bind((interface.name, _ETHERTYPE_ARP))
            yield sock
    else:
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMPV6) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.name.encode())
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
            yield sock


@contextlib.contextmanager
def packet_socket() -> Iterator[socket.socket]:
    """Open a socket for frames, which receives none until it is bound."""
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, 0)
    try:
        yield sock
    finally:
        # The kernel takes 10 ms or more to close one, for which the event loop would stand still.
        threading.Thread(target=sock.close, name="close packet socket").start()


def _send_probe(sock: socket.socket, interface: Interface, address: Address, *, to: bytes) -> None:
    if address.version == 4:
        # From the host's own address: a kernel that answers for a guest ignores a probe from 0.0.0.0.
        own = [local for local in interface.addresses if local.version == 4]
        own.sort(key=lambda local: address not in local.network)  # first those in the target's subnet
        _send_arp(sock, interface, _REQUEST, sender=own[0].ip if own else IPv4Address(0), target=address, to=to)
        return
    packet = _DISCOVERY.pack(SOLICITATION, 0, address.packed, _OPTION_SOURCE_MAC, 1, interface.mac_address)
    if to == _BROADCAST:
        # The address's solicited-node multicast group.
        group = IPv6Address("ff02::1:ff00:0") + (int(address) & 0xFFFFFF)
        sock.sendto(packet, (str(group), 0, 0, interface.index))
    else:
        _send_icmpv6(interface, packet, target=address, to=to)


def _send_icmpv6(interface: Interface, message: bytes, *, target: Address, to: bytes) -> None:
    """Send a message to a MAC address of our choice, which an IPv6 socket cannot."""
    own = [local.ip for local in interface.addresses if local.version == 6]
    source = min(own, key=lambda local: not local.is_link_local, default=IPv6Address(0))
    header = _IPV6.pack(6 << 4, len(message), socket.IPPROTO_ICMPV6, 255, source.packed, target.packed)
    # The checksum also covers a pseudo-header: both addresses, the length and the protocol.
    total = int.from_bytes(source.packed + target.packed + message) + len(message) + socket.IPPROTO_ICMPV6
    packet = header + message[:2] + _checksum(total).to_bytes(2) + message[4:]
    with packet_socket() as sock:
        sock.sendto(packet, (interface.name, ETHERTYPE_IPV6, 0, 0, to))


def _checksum(data: int) -> int:
    """Return the checksum of RFC 1071 for bytes read as one integer, which modulo 0xFFFF is the sum of its words."""
    return -data % 0xFFFF


def _send_arp(
    sock: socket.socket,
    interface: Interface,
    operation: int,
    *,
    sender: Address,
    target: Address,
    to: bytes = _BROADCAST,
) -> None:
    target_mac = interface.mac_address if operation == _REPLY else bytes(6)
    packet = _ARP.pack(_ETHERNET_AND_IPV4, operation, interface.mac_address, sender.packed, target_mac, target.packed)
    sock.sendto(packet, (interface.name, _ETHERTYPE_ARP, 0, 0, to))


def _parse_reply(packet: bytes, version: int) -> tuple[bytes, bytes] | None:
    """Return the IP address and the MAC address that a packet gives, if it is a reply."""
    if version == 4 and len(packet) >= _ARP.size:
        kinds, operation, mac_address, address, _, _ = _ARP.unpack_from(packet)
        return (address, mac_address) if (kinds, operation) == (_ETHERNET_AND_IPV4, _REPLY) else None
    if version == 6 and len(packet) >= _DISCOVERY.size - _OPTION_BYTES:
        # The reply to a unicast probe may leave the MAC address out.
        kind, _, address, option, _, mac_address = _DISCOVERY.unpack_from(packet + bytes(_OPTION_BYTES))
        return (address, mac_address if option == _OPTION_TARGET_MAC else b"") if kind == _ADVERTISEMENT else None
    return None
