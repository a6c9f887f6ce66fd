"""Uploads with a single PUT to a presigned URL, after checking the URL and its IP addresses.

The control plane names the URL. Without checks, anyone who can send commands could make a node connect to
addresses that only the node can reach (SSRF). So the upload uses https, and refuses addresses of the host itself,
link-local addresses and metadata services of clouds; the configuration can allow them. It connects to the address that
was checked, follows no redirect, uses no proxy and reports only the status of the answer. See docs/fleet/commands.md,
"Kinds". Downloads of images follow the same rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import re
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from socket import SOCK_STREAM
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.errors import Refused
from bettercompute.protocol.addresses import authority_of, plain_host
from bettercompute.system import environment
from bettercompute.transport import https, refused_addresses
from bettercompute.transport.tcp import AllAddressesFailed, connect_first

if TYPE_CHECKING:
    import httpx

URL_MAX_CHARS = 8_192
HEADERS_MAX = 32
HEADER_VALUE_MAX_CHARS = 4_096
# The timeout for each step of the upload. The command's timeout limits the upload as a whole.
STEP_TIMEOUT_S = 30.0
# The fix that messages name for a certificate from an untrusted CA.
CURE = "set ca_file under [logs]"

METADATA = refused_addresses.METADATA
THIS_NETWORK = refused_addresses.THIS_NETWORK
# A command may not set these headers, because they control the routing and framing of a request.
_RESERVED_HEADERS = frozenset({"host", "content-length", "transfer-encoding", "connection", "te", "trailer", "upgrade"})
_HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A checked upload URL: the IP addresses to connect to, and the parts of the request."""

    scheme: str
    host: str
    port: int
    authority: str
    path: str
    addresses: tuple[str, ...]
    headers: Mapping[str, str]


async def resolve_target(
    url: str,
    headers: Sequence[tuple[str, str]],
    *,
    settings: LogsSettings,
    name: str = "upload_url",
    purpose: str = "uploads",
) -> Target:
    """Validate and resolve a URL; raises `HandlerFailed` `upload-not-allowed` or `upload-failed`.

    Messages call the URL `name`, and the transfers `purpose`.
    """
    try:
        split = urlsplit(url)
        host, port = split.hostname, split.port
    except ValueError:
        raise _not_allowed(f"{name} is not a URL") from None
    if len(url) > URL_MAX_CHARS or not url.isascii() or not url.isprintable() or " " in url:
        raise _not_allowed(f"{name} must be printable ASCII of at most {URL_MAX_CHARS} characters")
    if split.scheme != "https" and not (split.scheme == "http" and settings.allow_http):
        raise _not_allowed(
            f"{name} has the scheme {split.scheme!r}; use https, or set `allow_http` under [logs] for http"
        )
    if not host or split.username is not None or split.password is not None:
        raise _not_allowed(f"{name} must name a host, and no user")
    port = port if port is not None else (443 if split.scheme == "https" else 80)
    if port == 0:
        raise _not_allowed(f"{name} names port 0, which nothing listens on")
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=SOCK_STREAM)
    except OSError as error:
        raise HandlerFailed("upload-failed", f"the name {host} cannot be looked up: {error.strerror}") from None
    except UnicodeError:  # a DNS label is empty or longer than 63 characters
        raise _not_allowed(f"{name} names {host[:64]!r}, which is not a valid host name") from None
    addresses = [str(socket_address[0]) for _, _, _, _, socket_address in address_infos]
    for address in addresses:
        # Refuse the name if any of its addresses is forbidden, even if others are allowed.
        if is_forbidden(address, settings.allow_networks):
            raise _not_allowed(f"{host} is {address}, which is not allowed for {purpose}; see `allow_networks`")
    return Target(
        scheme=split.scheme,
        host=host,
        port=port,
        authority=split.netloc,
        path=(split.path or "/") + (f"?{split.query}" if split.query else ""),
        addresses=tuple(dict.fromkeys(addresses)),
        headers=checked_headers(headers),
    )


def is_forbidden(address: str, allow_networks: Sequence[str]) -> bool:
    """Return whether an address is this host's, link-local, a metadata service's, or not a host address."""
    ip: Address = ipaddress.ip_address(address.partition("%")[0])  # without an IPv6 zone, such as `%eth0`
    if isinstance(ip, ipaddress.IPv6Address):
        # Judge an embedded IPv4 address as such, or `::ffff:127.0.0.1` would pass.
        ip = ip.ipv4_mapped or ip.sixtofour or ip
    if any(ip in ipaddress.ip_network(network) for network in allow_networks):
        return False
    return refused_addresses.refusal_of(ip) is not None


async def put(target: Target, body: AsyncIterator[bytes], *, size_bytes: int, settings: LogsSettings) -> int:
    """Send the body and return the answer's status, which is a success; raises `HandlerFailed`."""
    status = await send("PUT", target, body, size_bytes=size_bytes, ca_file=settings.ca_file, cure=CURE)
    if not 200 <= status < 300:
        raise HandlerFailed("upload-refused", f"{target.host}:{target.port} answered the upload with status {status}")
    return status


async def send(
    method: str, target: Target, body: bytes | AsyncIterator[bytes], *, size_bytes: int, ca_file: Path | None, cure: str
) -> int:
    """Return the status of one request; raises `HandlerFailed`. `cure` is the advice for an untrusted CA."""
    sized = replace(target, headers={**target.headers, "content-length": str(size_bytes)})
    async with request(method, sized, body, ca_file=ca_file, cure=cure, transfer="upload to") as response:
        return response.status_code


@contextlib.asynccontextmanager
async def request(
    method: str,
    target: Target,
    body: bytes | AsyncIterator[bytes] | None,
    *,
    ca_file: Path | None,
    cure: str,
    transfer: str,
    step_timeout_s: float | None = None,
) -> AsyncIterator[httpx.Response]:
    """Yield the answer before its body is read; raises `HandlerFailed`.

    For error messages, `transfer` names the action, such as "upload to". `cure` is the advice for an untrusted CA.
    """
    # Imported late to keep an idle daemon small.
    import httpx

    context: ssl.SSLContext | bool = False  # httpx's `verify`; it stays False only for plain http
    try:
        if target.scheme == "https":  # skip it for http: reading the host's CAs is slow
            context = await asyncio.to_thread(https.context_for, ca_file, environment())
    except Refused as refusal:
        raise HandlerFailed("upload-failed", refusal.message) from None
    # The URL has a checked IP address, so that httpx does not resolve the name again. `Host` and SNI have the name.
    address = await _first_reachable(target)
    url = f"{target.scheme}://{authority_of(address, target.port)}{target.path}"
    headers = {**target.headers, "host": target.authority}
    timeout = httpx.Timeout(step_timeout_s or STEP_TIMEOUT_S, connect=STEP_TIMEOUT_S)
    client = httpx.AsyncClient(verify=context, trust_env=False, follow_redirects=False, timeout=timeout)
    try:
        async with (
            client,
            client.stream(
                method, url, content=body, headers=headers, extensions={"sni_hostname": plain_host(target.host)}
            ) as response,
        ):
            yield response
    except (httpx.HTTPError, OSError) as error:
        reason = https.explain(error, cure=cure) or str(error) or type(error).__name__
        raise HandlerFailed("upload-failed", f"the {transfer} {target.host}:{target.port} failed: {reason}") from None


async def _first_reachable(target: Target) -> str:
    """Return the checked address that answers first. The test connection is closed, and httpx opens its own."""
    if len(target.addresses) == 1:
        return target.addresses[0]
    loop = asyncio.get_running_loop()
    address_infos = [
        info for address in target.addresses for info in await loop.getaddrinfo(address, target.port, type=SOCK_STREAM)
    ]
    try:
        async with asyncio.timeout(STEP_TIMEOUT_S):
            with await connect_first(address_infos) as connection:
                return str(connection.getpeername()[0])
    except (AllAddressesFailed, TimeoutError) as error:
        why = str(error) or "no answer"
        raise HandlerFailed("upload-failed", f"cannot connect to {target.host}:{target.port}: {why}") from None


def checked_headers(headers: Sequence[tuple[str, str]]) -> Mapping[str, str]:
    """Return the headers by their names in lower case; raises `HandlerFailed` `upload-not-allowed`."""
    if len(headers) > HEADERS_MAX:
        raise _not_allowed(f"{len(headers)} upload_headers, at most {HEADERS_MAX} are allowed")
    for name, value in headers:
        if _HEADER_NAME.fullmatch(name) is None or name.lower() in _RESERVED_HEADERS:
            raise _not_allowed(f"the upload header {name[:64]!r} is not allowed")
        fits = len(value) <= HEADER_VALUE_MAX_CHARS and value.isascii() and (value.isprintable() or not value)
        if not fits:
            raise _not_allowed(f"the value of the upload header {name[:64]} is not printable ASCII, or too long")
    return {name.lower(): value for name, value in headers}


def _not_allowed(message: str) -> HandlerFailed:
    return HandlerFailed("upload-not-allowed", message)
