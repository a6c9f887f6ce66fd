"""Choose the HTTP proxy for a server from environment variables, and open a tunnel through it with CONNECT.

HTTPS_PROXY comes first, then ALL_PROXY, in lower or upper case. NO_PROXY has curl's and Go's meaning: `*`, a host with
its subdomains, an address or a network, each with an optional port, separated by commas or blanks. Loopback addresses
never use a proxy, because the proxy would connect to itself. The proxy sees only the server's name and port, then
TLS.
"""

from __future__ import annotations

import asyncio
import base64
import ipaddress
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import unquote, urlsplit

from bettercompute.protocol.addresses import authority_of, plain_host
from bettercompute.transport.dialing import PROXY_REPLY_BYTES_MAX, DialFailed, DialKind

HTTPS_PORT = 443
_SEPARATORS = re.compile(r"[,\s]+")
_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]{0,15}")


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy."""

    host: str
    port: int
    authorization: str | None = field(default=None, repr=False)


def proxy_for(host: str, port: int, environment: Mapping[str, str], *, scheme: str = "https") -> Proxy | None:
    """Return the proxy for a server.

    None: connect directly. Raises `DialFailed` with BAD_TARGET for an invalid proxy.
    """
    if is_this_machine(host):
        return None
    # curl also ignores HTTP_PROXY in upper case, because CGI servers set it from a client's `Proxy:` header.
    scheme_proxy = _variable(environment, "https_proxy") if scheme == "https" else environment.get("http_proxy")
    url = (scheme_proxy or _variable(environment, "all_proxy")).strip()
    if not url or _exempt(host, port, _variable(environment, "no_proxy")):
        return None
    return parse_proxy(url)


def is_this_machine(host: str) -> bool:
    """Return whether a host is a loopback address or `localhost`."""
    name = plain_host(host)
    address = _address(name)
    return name == "localhost" or name.endswith(".localhost") if address is None else address.is_loopback


def parse_proxy(url: str) -> Proxy:
    """Parse a proxy URL. `http://` is optional.

    Errors do not quote the URL. If its password contains `/`, `#` or `?`, any part of the URL may contain the password.
    """
    scheme, separator, rest = url.partition("://")
    if not separator:
        scheme, rest = "http", url
    if scheme.lower() != "http":
        shown = f"{scheme.lower()}://" if _SCHEME.fullmatch(scheme) else "of another kind"
        raise _bad_proxy(
            f"the proxy in the environment is {shown}; only proxies of the form http://host:port are supported"
        )
    try:
        parts = urlsplit(f"http://{rest}")
        host, port = parts.hostname, parts.port
    except ValueError:
        host, port = None, None
        parts = urlsplit("http://")
    if not host or port == 0 or parts.path not in {"", "/"} or parts.query or parts.fragment:
        raise _bad_proxy(
            "the proxy in the environment is not of the form http://host:port or http://name:password@host:port; "
            "write special characters of a password as %XX"
        )
    authorization = None
    if parts.username is not None:
        pair = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        try:
            authorization = "Basic " + base64.b64encode(pair.encode()).decode("ascii")
        except UnicodeEncodeError:
            # Do not quote the value, because it contains a password.
            raise _bad_proxy(
                f"the name or password of the proxy {host} in the environment is not UTF-8: write its bytes as %XX"
            ) from None
    return Proxy(host, port or 80, authorization)


def _bad_proxy(text: str) -> DialFailed:
    """Return an error that a retry cannot fix, because the environment stays the same."""
    return DialFailed(DialKind.BAD_TARGET, text)


def _variable(environment: Mapping[str, str], name: str) -> str:
    return environment.get(name) or environment.get(name.upper()) or ""


def _exempt(host: str, port: int, no_proxy: str) -> bool:
    name = plain_host(host)
    return any(_matches(entry.lower(), name, port) for entry in _SEPARATORS.split(no_proxy))


def _matches(entry: str, host: str, port: int) -> bool:
    if entry == "*":
        return True
    entry, only_port = _split_port(entry)
    if not entry or (only_port is not None and only_port != port):
        return False
    address = _address(host)
    if address is None:
        name = entry.removeprefix("*").removeprefix(".").removesuffix(".")
        return bool(name) and (host == name or host.endswith("." + name))
    try:
        return address in ipaddress.ip_network(entry, strict=False)
    except ValueError:
        return False


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return mapped or address


def _split_port(entry: str) -> tuple[str, int | None]:
    if entry.startswith("["):
        inside, _, rest = entry[1:].partition("]")
        return inside, int(rest[1:]) if rest.startswith(":") and rest[1:].isdigit() else None
    name, colon, port = entry.rpartition(":")
    if colon and port.isdigit() and ":" not in name:
        return name, int(port)
    return entry, None


async def connect_through(sock: socket.socket, *, proxy: Proxy, host: str, port: int) -> None:
    """Open a tunnel to the gateway through the proxy that `sock` is connected to. Raises `DialFailed` with PROXY."""
    loop = asyncio.get_running_loop()
    authority = authority_of(host, port)
    lines = [f"CONNECT {authority} HTTP/1.1", f"Host: {authority}", "User-Agent: better-compute"]
    if proxy.authorization is not None:
        lines.append(f"Proxy-Authorization: {proxy.authorization}")
    await loop.sock_sendall(sock, "\r\n".join([*lines, "", ""]).encode("ascii"))
    where = authority_of(proxy.host, proxy.port)
    reply = bytearray()
    while b"\r\n\r\n" not in reply:
        # This cannot swallow TLS data, because a gateway sends nothing before its client does.
        chunk = await loop.sock_recv(sock, PROXY_REPLY_BYTES_MAX + 1 - len(reply))
        reply += chunk
        if not chunk or len(reply) > PROXY_REPLY_BYTES_MAX:
            raise DialFailed(DialKind.PROXY, f"the proxy {where} sent an incomplete reply to CONNECT {authority}")
    status_line = reply.partition(b"\r\n")[0].decode("latin-1")
    version, _, status = status_line.partition(" ")
    if not version.startswith("HTTP/1.") or not status.startswith("2"):
        fix = _advice(status[:3], bytes(reply), port=port, authorized=proxy.authorization is not None)
        raise DialFailed(DialKind.PROXY, f"the proxy {where} refused CONNECT {authority}: {status_line[:200]}{fix}")
    if not reply.endswith(b"\r\n\r\n"):
        raise DialFailed(
            DialKind.PROXY, f"the proxy {where} sent data before the gateway could: it is not a plain tunnel"
        )


def _advice(status: str, reply: bytes, *, port: int, authorized: bool) -> str:
    """Return advice to append to the message about a proxy's refusal, or an empty string."""
    if status in {"407", "401"}:  # tinyproxy answers a wrong password with 401
        schemes = {
            value.strip().partition(b" ")[0].lower()
            for name, _, value in (line.partition(b":") for line in reply.split(b"\r\n"))
            if name.lower() == b"proxy-authenticate"
        }
        if schemes and b"basic" not in schemes:
            return "; it does not accept a name and password (Basic), and nothing else is supported"
        if authorized:
            return "; check the name and password in the environment"
        return "; it requires a name and password: write http://name:password@host:port"
    if status == "403" and port != HTTPS_PORT:
        return f"; many proxies allow port {HTTPS_PORT} only"
    return ""
