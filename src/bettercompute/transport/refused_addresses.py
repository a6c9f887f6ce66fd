"""The addresses that nobody may reach through us: by a webhook, by a node's upload or download, or from a guest."""

from __future__ import annotations

from enum import Enum, auto
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

__all__ = ["CLOUD_NAME_SERVERS", "LINK_LOCAL", "METADATA", "THIS_NETWORK", "Refusal", "refusal_of"]

LINK_LOCAL: Final = (ip_network("169.254.0.0/16"), ip_network("fe80::/10"))
METADATA: Final = (
    ip_network("fd00:ec2::/32"),  # AWS
    ip_network("fd20:ce::254"),  # Google
    ip_network("fd00:c1::a9fe:a9fe"),  # Oracle
    ip_network("168.63.129.16"),  # Azure's WireServer
    ip_network("100.100.100.200"),  # Alibaba
    ip_network("192.0.0.192"),  # Oracle
)
"""The clouds' metadata services that are not link-local. They hand out the credentials of the machine that asks."""
CLOUD_NAME_SERVERS: Final = tuple(map(ip_address, ("168.63.129.16", "fd20:ce::254", "fd00:c1::a9fe:a9fe")))
"""Those of `METADATA` that guests may have as their name server."""
THIS_NETWORK: Final = ip_network("0.0.0.0/8")
"""Never the address of another host (RFC 6890). Linux takes the unspecified address for its own."""
_NAT64: Final = ip_network("64:ff9b::/96")  # RFC 6052


class Refusal(Enum):
    """Why an address is refused."""

    LOOPBACK = auto()
    METADATA = auto()
    """It is link-local, or a cloud's metadata service."""
    NO_HOST = auto()


def refusal_of(address: IPv4Address | IPv6Address) -> Refusal | None:
    """Return why no request may go to an address. One that carries an IPv4 address is judged by that."""
    if address in _NAT64:
        address = IPv4Address(address.packed[-4:])
    elif isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address.sixtofour or address
    if address.is_loopback:
        return Refusal.LOOPBACK
    if any(address in network for network in (*LINK_LOCAL, *METADATA)):
        return Refusal.METADATA
    if address.is_unspecified or address.is_multicast or address.is_reserved or address in THIS_NETWORK:
        return Refusal.NO_HOST
    return None
