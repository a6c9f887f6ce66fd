"""The IPv4 addresses of this machine, from the kernel by netlink (rtnetlink(7)).

Netlink gives the interface of each address. getifaddrs(3) gives only its label, which need not be an interface's name:
a failover tool may add an address as `eth0:1`.
"""

from __future__ import annotations

import ipaddress
import socket
import struct
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

_MESSAGE = struct.Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence, port
_ADDRESS = struct.Struct("=BBBBI")  # ifaddrmsg: family, prefix length, flags, scope, interface
_ATTRIBUTE = struct.Struct("=HH")  # rtattr: length, type
_DONE, _ERROR, _NEW_ADDRESS, _GET_ADDRESS = 3, 2, 20, 22
_REQUEST_DUMP = 0x301  # NLM_F_REQUEST | NLM_F_DUMP
# On a point-to-point link IFA_ADDRESS is the peer's address, so IFA_LOCAL is preferred.
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_ANSWER_BYTES = 64 * 1024  # more than the kernel puts into one datagram
_ANSWER_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True, order=True)
class InterfaceAddress:
    """One IPv4 address of an interface. `address` includes the prefix length, as in `192.0.2.7/24`."""

    interface: str
    address: str


def ipv4_addresses() -> Sequence[InterfaceAddress]:
    """Return every interface's addresses. Raises OSError if the kernel query fails."""
    names = dict(socket.if_nameindex())
    found: list[InterfaceAddress] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as link:
        link.settimeout(_ANSWER_TIMEOUT_S)
        request = _ADDRESS.pack(socket.AF_INET, 0, 0, 0, 0)
        link.send(_MESSAGE.pack(_MESSAGE.size + len(request), _GET_ADDRESS, _REQUEST_DUMP, 1, 0) + request)
        ended = False
        while not ended:
            addresses, ended = parse_answer(link.recv(_ANSWER_BYTES), names)
            found += addresses
    return found


def parse_answer(datagram: bytes, names: Mapping[int, str]) -> tuple[list[InterfaceAddress], bool]:
    """Return the addresses in one datagram, and whether it was the last one; raises OSError for a refusal."""
    found: list[InterfaceAddress] = []
    for kind, body in _messages(datagram):
        if kind == _DONE:
            return found, True
        if kind == _ERROR:
            code = int.from_bytes(body[:4], sys.byteorder, signed=True)
            raise OSError(-code, "the kernel refused to list the addresses")
        if kind != _NEW_ADDRESS or len(body) < _ADDRESS.size:
            continue
        family, prefix_length, _, _, index = _ADDRESS.unpack_from(body)
        attributes = dict(_attributes(body[_ADDRESS.size :]))
        address = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS, b"")
        if family == socket.AF_INET and len(address) == 4 and prefix_length <= 32 and index in names:
            with_prefix = ipaddress.IPv4Interface((address, prefix_length))
            found.append(InterfaceAddress(interface=names[index], address=str(with_prefix)))
    return found, False


def _messages(datagram: bytes) -> Iterator[tuple[int, bytes]]:
    offset = 0
    while offset + _MESSAGE.size <= len(datagram):
        length, kind, _, _, _ = _MESSAGE.unpack_from(datagram, offset)
        if length < _MESSAGE.size:
            return
        yield kind, datagram[offset + _MESSAGE.size : offset + length]
        offset += _aligned(length)


def _attributes(body: bytes) -> Iterator[tuple[int, bytes]]:
    offset = 0
    while offset + _ATTRIBUTE.size <= len(body):
        length, kind = _ATTRIBUTE.unpack_from(body, offset)
        if length < _ATTRIBUTE.size:
            return
        yield kind, body[offset + _ATTRIBUTE.size : offset + length]
        offset += _aligned(length)


def _aligned(length: int) -> int:
    """Round up to a multiple of four bytes, where the next item begins."""
    return (length + 3) & ~3
