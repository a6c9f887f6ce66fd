"""Find MTU black holes: hosts that receive small packets through the WireGuard link, but not full-size ones.

A handshake of WireGuard is small, so it proves nothing about a path that has a small MTU and drops fragments.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import Mapping
from ipaddress import IPv6Address
from typing import Final

__all__: list[str] = []

_ROUNDS: Final = 5
_ROUND_S: Final = 0.5
_IPV6_HEADER_BYTES: Final = 40
# The headers of ICMPv6's echo. The kernel fills in the checksum.
_REQUEST: Final = bytes.fromhex("8000 0000 bcbc 0000")
_REPLY_TYPE: Final = 129


async def find_mtu_black_holes(sizes: Mapping[IPv6Address, int], *, own: IPv6Address) -> set[IPv6Address]:
    """Ping each address with a packet of its size in bytes, and with a small one. Raises `OSError`.

    Returns the addresses that answer most small pings and no large one. So a host that is offline, or whose daemon is
    too old to admit pings, is not returned.
    """
    loop = asyncio.get_running_loop()
    unproven = set(sizes)  # the addresses that have answered no large ping yet
    small_replies = Counter[IPv6Address]()
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sock:
        sock.setblocking(False)
        sock.bind((str(own), 0))
        for _ in range(_ROUNDS):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_ROUND_S):
                    for address in unproven:
                        # The large one first, so that a slow host does not answer only the small one in time.
                        for request in (_REQUEST.ljust(sizes[address] - _IPV6_HEADER_BYTES, b"\0"), _REQUEST):
                            with contextlib.suppress(OSError):
                                await loop.sock_sendto(sock, request, (str(address), 0))
                    while unproven:
                        # Reading one byte more than a small ping is enough to recognize the reply to a large one.
                        reply, (sender, *_) = await loop.sock_recvfrom(sock, len(_REQUEST) + 1)
                        if reply[0] != _REPLY_TYPE:
                            continue
                        if len(reply) > len(_REQUEST):
                            unproven.discard(IPv6Address(sender))
                        else:
                            small_replies[IPv6Address(sender)] += 1
    return {address for address in unproven if small_replies[address] > _ROUNDS // 2}
