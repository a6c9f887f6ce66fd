"""Which addresses of an issuer may be used."""

from __future__ import annotations

from urllib.parse import urlsplit

from bettercompute.transport.proxy import is_this_machine

__all__ = ["is_safe_url"]


def is_safe_url(url: object) -> bool:
    """Return whether secrets may go to an address: it has HTTPS, or is on this machine."""
    if not (isinstance(url, str) and url.isascii() and url.isprintable() and " " not in url):
        return False
    try:
        parts = urlsplit(url)
        if not parts.hostname or parts.port == 0 or "@" in parts.netloc:
            return False
    except ValueError:
        return False
    return parts.scheme == "https" or (parts.scheme == "http" and is_this_machine(parts.hostname))
