"""A webhook's URL, and the addresses to which no request may go.

The path and the password of a URL may be secret, so no message here quotes more than its host.
"""

from __future__ import annotations

import base64
import re
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address
from typing import Final
from urllib.parse import unquote_to_bytes, urlsplit

from bettercompute.protocol.addresses import authority_of, is_host
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.transport.proxy import is_this_machine

__all__ = ["Destination", "parse_url", "why_refused"]

_URL_CHARACTERS_MAX: Final = 2_048
_PORTS: Final = {"http": 80, "https": 443}
# Metadata services that are not link-local: those of AWS and Google over IPv6, of Alibaba, and Azure's WireServer.
_METADATA: Final = frozenset(map(ip_address, ("fd00:ec2::254", "fd20:ce::254", "100.100.100.200", "168.63.129.16")))
# Their last 32 bits are an IPv4 address: IPv4-mapped, and NAT64 (RFC 6052).
_WITH_IPV4: Final = (IPv6Network("::ffff:0:0/96"), IPv6Network("64:ff9b::/96"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """A parsed URL."""

    scheme: str
    host: str
    port: int
    target: str = field(repr=False)
    """The path and the query."""
    authorization: str | None = field(repr=False)

    @property
    def authority(self) -> str:
        """Return the value of the `Host` header."""
        return authority_of(self.host, self.port).removesuffix(f":{_PORTS[self.scheme]}")

    @property
    def origin(self) -> str:
        """Return the part of the URL that may be shown."""
        return f"{self.scheme}://{self.authority}"


def parse_url(url: str) -> Destination:
    """Parse an http or https URL. Refuses anything else."""
    url = url.strip()
    if len(url) > _URL_CHARACTERS_MAX:
        raise refuse(Reason.BAD_REQUEST, f"the URL has {len(url)} characters, the limit is {_URL_CHARACTERS_MAX}")
    if re.search(r"[^!-~]", url):
        raise refuse(
            Reason.BAD_REQUEST,
            "the URL has a space or a character outside ASCII: write it as %XX, and a host name in its xn-- form",
        )
    malformed = refuse(Reason.BAD_REQUEST, "the URL is not of the form https://HOST[:PORT]/PATH, or the same with http")
    try:
        parts = urlsplit(url)
        host, port = parts.hostname or "", parts.port
    except ValueError:
        raise malformed from None
    if parts.scheme not in _PORTS or port == 0 or "%" in host or not is_host(host):
        raise malformed
    authorization = None
    if parts.username is not None:
        pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        authorization = f"Basic {base64.b64encode(pair).decode()}"
    return Destination(
        scheme=parts.scheme,
        host=host,
        port=port or _PORTS[parts.scheme],
        target=(parts.path or "/") + (f"?{parts.query}" if parts.query else ""),
        authorization=authorization,
    )


def why_refused(host: str, *, allow_loopback: bool) -> str | None:
    """Return why no request may go to an address or a name, as words that follow "it is". None: it may.

    A name says little, so the addresses that it resolves to must be checked as well.
    """
    address = _plain_address(host)
    if is_this_machine(host if address is None else str(address)):
        cure = "set allow_loopback = true in [webhooks] of its configuration"
        return None if allow_loopback else f"the control plane's own machine: to permit that, {cure}"
    if address is None:
        return None
    if address.is_link_local or address in _METADATA:
        return "link-local, or a cloud's metadata service: name another receiver"
    # Linux takes the unspecified address for this machine.
    if address.is_unspecified or address.is_multicast or address.is_reserved:
        return "not the address of a host: name another receiver"
    return None


def _plain_address(host: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return IPv4Address(address.packed[-4:]) if any(address in network for network in _WITH_IPV4) else address
