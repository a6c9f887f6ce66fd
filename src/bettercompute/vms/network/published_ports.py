"""The ports by which a guest behind NAT is reached from outside. See docs/vms/ports.md.

A published port is a public port of the host that is forwarded to a port of the guest. A wish is a request for one.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_PUBLISHED_PORTS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.network import addresses

__all__ = ["PortRange", "Wish", "are_valid", "choose", "parse_port_range", "parse_wish", "text_of"]

_PORTS: Final = range(1, 1 << 16)
_WISH: Final = re.compile(r"(tcp|udp)/([0-9]{1,5})(?:=([0-9]{1,5}))?")
_RANGE: Final = re.compile(r"([0-9]{1,5})(?: ?[-\N{EN DASH}] ?([0-9]{1,5}))?")


class PortRange(NamedTuple):
    """The public ports that a host allocates, and their IP address."""

    address: str
    first: int
    last: int

    def __str__(self) -> str:
        return f"{self.address}:{self.first}-{self.last}"


class Wish(NamedTuple):
    """A port of a guest that is to be published."""

    protocol: str
    guest_port: int
    port: int = 0
    """The public port on the host. 0: any."""

    def __str__(self) -> str:
        return f"{self.protocol}/{self.guest_port}"


def parse_wish(text: str) -> Wish:
    """Return what `tcp/22` or `tcp/22=20022` asks for, or refuse the text."""
    parts = _WISH.fullmatch(text.strip().lower())
    if parts is None or any(int(number) not in _PORTS for number in parts.groups()[1:] if number is not None):
        fix = "write tcp/22 or udp/53, or tcp/22=20022 to choose the public port too; ports go from 1 to 65535"
        raise refuse(Reason.BAD_REQUEST, f"{shown(text)} is no port of a guest: {fix}")
    return Wish(parts[1], int(parts[2]), int(parts[3] or 0))


def parse_port_range(address: str, ports: str) -> PortRange:
    """Return a host's range, or refuse it."""
    if not _is_routable_ipv4(address.strip()):
        fix = "give the IPv4 address at which clients reach the host, such as 192.0.2.10"
        raise refuse(Reason.BAD_REQUEST, f"{shown(address)} is no address for public ports: {fix}")
    parts = _RANGE.fullmatch(ports.strip())
    first, last = (int(parts[1]), int(parts[2] or parts[1])) if parts else (0, 0)
    if first not in _PORTS or last not in _PORTS or last < first:
        fix = "write FIRST-LAST within 1 and 65535, such as 20000-29999"
        raise refuse(Reason.BAD_REQUEST, f"{shown(ports)} is no range of ports: {fix}")
    return PortRange(address.strip(), first, last)


def choose(within: PortRange, *, taken: Collection[int], freed_at_ms: Mapping[int, int]) -> int | None:
    """Return an unused port, or else the one that has been free for longest, since old clients may still connect."""
    free = (port for port in range(within.first, within.last + 1) if port not in taken)
    return min(free, key=lambda port: freed_at_ms.get(port, 0), default=None)


def text_of(port: messages.PublishedPort) -> str:
    """Return `192.0.2.10:20000 to tcp/22`."""
    return f"{port.address}:{port.port} to {port.protocol}/{port.guest_port}"


def are_valid(entry: messages.InstanceSpec) -> bool:
    """Return whether a spec's ports are as the control plane writes them."""
    ports = entry.ports
    # Ports are forwarded only to an IPv4 address behind NAT.
    is_reachable = any(
        network.nat and ":" not in address for network in entry.networks for address in network.addresses
    )
    are_distinct = len({(port.protocol, port.port) for port in ports}) == len(ports)
    if not are_distinct or len(ports) > MAX_PUBLISHED_PORTS:
        return False
    return all(
        is_reachable
        and port.protocol in ("tcp", "udp")
        and port.guest_port in _PORTS
        and port.port in _PORTS
        and _is_routable_ipv4(port.address)
        for port in ports
    )


def _is_routable_ipv4(text: str) -> bool:
    try:
        addresses.parse_range(str(IPv4Address(text)))
    except ValueError, Refused:
        return False
    return True
