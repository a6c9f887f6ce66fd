"""The `[http_proxy]` table of a site agent: the switches and PDUs that `site.httpProxy` may reach."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path
from urllib.parse import urlsplit

from bettercompute.protocol.addresses import is_host

__all__ = ["HttpProxySettings", "is_entry"]


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpProxySettings:
    """The whole table."""

    allow: tuple[str, ...] = ()
    """Each is HOST, HOST:PORT or a network."""
    ca_file: Path | None = None

    def allows(self, host: str, port: int) -> bool:
        """Return whether a URL's host is listed. A name matches only itself, not the network that it resolves to."""
        for entry in self.allow:
            if "/" in entry:
                try:
                    if ip_address(host) in ip_network(entry):
                        return True
                except ValueError:  # `host` is a name
                    continue
            elif (listed := urlsplit(f"//{entry}")).hostname == host and listed.port in {None, port}:
                return True
        return False


def is_entry(text: str) -> bool:
    """Return whether a text may stand in `allow`."""
    try:
        if "/" in text:
            return ip_network(text) is not None
        listed = urlsplit(f"//{text}")
        return listed.netloc == text and "@" not in text and listed.port != 0 and is_host(listed.hostname or "")
    except ValueError:
        return False
