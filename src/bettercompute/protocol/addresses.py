"""Check and convert host names and gateway URLs.

An address stays in a configuration, token or identity for months. An invalid one is refused when it is written, so
that no node keeps dialing it for ever. See docs/install/daemon.md, "When it is not connected".
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address

PORT_MAX = 65_535
GATEWAY_LIST_MAX = 16
"""How many addresses of gateways a node is sent, and accepts."""
_URL_CHARACTERS_MAX = 255
_NAME_CHARACTERS_MAX = 253
# A DNS name. The standard forbids underscores in host names, but real hosts have them.
_NAME = re.compile(
    r"(?:[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?\.)*[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
)
_URL = re.compile(r"https://(?:\[(?P<ipv6>[!-Z^-~]+)\]|(?P<host>[A-Za-z0-9._-]+))(?::(?P<port>[0-9]{1,5}))?/?")


def is_host(text: str) -> bool:
    """Return whether `text` is an ASCII DNS name, an IPv4 address, or an IPv6 address without brackets."""
    if ":" in text:
        return _is_ipv6(text)
    name = text.removesuffix(".")
    if name.rpartition(".")[2].isdigit():  # no top-level domain is a number, so this must be an IPv4 address
        return _is_ipv4(text)
    return len(name) <= _NAME_CHARACTERS_MAX and _NAME.fullmatch(name) is not None


def is_gateway_url(url: str) -> bool:
    """Return whether `url` is `https://HOST[:PORT]`, with an IPv6 address in brackets and a port from 1 to 65535."""
    parts = _URL.fullmatch(url)
    if parts is None:
        return False
    ipv6, port = parts["ipv6"], parts["port"]
    host_valid = is_host(parts["host"]) if ipv6 is None else _is_ipv6(ipv6)
    return host_valid and (port is None or 1 <= int(port) <= PORT_MAX)


def gateway_list(urls: Iterable[str]) -> tuple[str, ...]:
    """Return the first 16 distinct gateway URLs. Invalid ones are skipped, because a gateway may have written them."""
    valid = (url for url in urls if len(url) <= _URL_CHARACTERS_MAX and is_gateway_url(url))
    return tuple(dict.fromkeys(valid))[:GATEWAY_LIST_MAX]


def plain_host(host: str) -> str:
    """Return a host as certificates name it: without a final dot, and an IPv6 address without its interface."""
    return host.lower().partition("%")[0].removesuffix(".")


def is_named(url: str, names: Iterable[str]) -> bool:
    """Return whether a certificate with these names is valid for a gateway URL. `*` stands for one DNS label."""
    parts = _URL.fullmatch(url)
    if parts is None:
        return False
    host = _canonical(parts["ipv6"] or parts["host"])
    matching = {host} if parts["ipv6"] or _is_ipv4(host) else {host, f"*.{host.partition('.')[2]}"}
    return not matching.isdisjoint(map(_canonical, names))


def _canonical(name: str) -> str:
    host = plain_host(name)
    return str(IPv6Address(host)) if _is_ipv6(host) else host


def host_of_url(host: str) -> str:
    """Convert a URL's host for the resolver: `%25` before an IPv6 address's interface becomes `%` (RFC 6874)."""
    return host.replace("%25", "%", 1) if ":" in host else host


def authority_of(host: str, port: int) -> str:
    """Return host and port in HTTP's form, with IPv6 in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _is_ipv4(text: str) -> bool:
    try:
        IPv4Address(text)
    except ValueError:
        return False
    return True


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True
