"""Parse the address of a BMC into a canonical form, so that two machines with the same BMC are noticed."""

from __future__ import annotations

import re
from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import Final

from bettercompute.protocol.addresses import PORT_MAX, authority_of, is_host, plain_host
from bettercompute.text.quoting import shown

__all__ = ["IPMI", "IPMI_PORT", "REDFISH", "BmcAddress", "parse"]

REDFISH: Final = "redfish+https"
IPMI: Final = "ipmi"
IPMI_PORT: Final = 623
_PORTS: Final = {REDFISH: 443, IPMI: IPMI_PORT}
# The protocol for each scheme. `https` means Redfish, because suppliers list the URL of the BMC's web page.
_PROTOCOLS: Final = {"": REDFISH, "https": REDFISH, "redfish": REDFISH, REDFISH: REDFISH, IPMI: IPMI}
# Metal3 puts the vendor and the boot method into the scheme. The system path in its URLs is ignored, because we
# discover the system ourselves.
_METAL3_SCHEME: Final = re.compile(r"(redfish|idrac|ilo5)-(redfish|virtualmedia|uefihttp)(\+https)?")
# [SCHEME://]HOST[:PORT][/redfish/v1[/systems[/ID]]], where an IPv6 host is in brackets.
_ADDRESS: Final = re.compile(
    r"(?:(?P<scheme>[a-z0-9+-]+)://)?"
    r"(?:\[(?P<ipv6>[0-9a-f.]*:[0-9a-f:.]+)\]|(?P<host>[a-z0-9._-]+))(?::(?P<port>[0-9]{1,5}))?"
    r"(?:/redfish/v1(?:/systems(?:/[a-z0-9._:-]+)?)?)?/?"
)


@dataclass(frozen=True, slots=True)
class BmcAddress:
    """Where a BMC listens. An IPv6 address has no brackets."""

    protocol: str
    host: str
    port: int

    @property
    def url(self) -> str:
        """The canonical URL, which omits the protocol's default port."""
        return f"{self.protocol}://{authority_of(self.host, self.port).removesuffix(f':{_PORTS[self.protocol]}')}"


def parse(text: str) -> BmcAddress:
    """Read an address; a bare host means Redfish. Raises ValueError with a sentence for the user."""
    plain = text.strip().lower() if text.isascii() else ""
    # A bare IPv6 address gets the brackets that the pattern requires.
    parts = _ADDRESS.fullmatch(f"[{plain}]" if ":" in plain and is_host(plain) else plain)
    if parts and (protocol := _protocol(parts["scheme"] or "")) and is_host(parts["ipv6"] or parts["host"]):
        port = int(parts["port"] or _PORTS[protocol])
        if 1 <= port <= PORT_MAX:
            host = _canonical_ip(parts["ipv6"]) if parts["ipv6"] else plain_host(parts["host"])
            return BmcAddress(protocol, host, port)
    # The error does not quote a text with an @, because it may contain a password.
    named = "an address with a login" if "@" in text else shown(text)
    raise ValueError(f"{named} is no address of a BMC: write HOST, {REDFISH}://HOST[:PORT] or {IPMI}://HOST[:PORT]")


def _protocol(scheme: str) -> str | None:
    return REDFISH if _METAL3_SCHEME.fullmatch(scheme) else _PROTOCOLS.get(scheme)


def _canonical_ip(text: str) -> str:
    address = IPv6Address(text)
    return str(address.ipv4_mapped or address)
