"""The name servers that the host itself uses. This is outside `network`, which a host without guests need not load."""

from __future__ import annotations

import contextlib
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Final

__all__: list[str] = []

# With a local DNS cache, /etc/resolv.conf has only a loopback address. systemd-resolved, NetworkManager and dnsmasq
# keep the real name servers in the other files.
RESOLVER_FILES: Final = tuple(
    map(
        Path,
        (
            "/etc/resolv.conf",
            "/run/systemd/resolve/resolv.conf",
            "/run/NetworkManager/no-stub-resolv.conf",
            "/run/dnsmasq/resolv.conf",
        ),
    )
)


def upstream_nameservers() -> list[str]:
    """Return the IPv4 name servers from which `HostNetwork.nameservers` chooses. It blocks."""
    return sorted({str(server) for path in RESOLVER_FILES for server in nameservers_in(path) if server.version == 4})


def nameservers_in(path: Path) -> list[IPv4Address | IPv6Address]:
    """Return the name servers in a resolver file that a guest could reach."""
    try:
        lines = path.read_text(encoding="utf-8-sig", errors="replace").splitlines()
    except OSError:
        return []
    found = []
    for words in map(str.split, lines):
        # An address with a zone, such as fe80::1%eth0, is valid only on the host's own link.
        if words[:1] == ["nameserver"] and len(words) > 1 and "%" not in words[1]:
            with contextlib.suppress(ValueError):
                found.append(ip_address(words[1]))
    return [server for server in dict.fromkeys(found) if not server.is_loopback and not server.is_unspecified]
