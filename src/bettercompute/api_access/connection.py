"""Connect a client to the API: trusted CAs, proxies and the choice of address.

The behaviour follows curl. See docs/install/proxies.md, "Outbound proxies".
"""

from __future__ import annotations

import errno
import os
import socket
import ssl
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path, PosixPath
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.protocol.addresses import authority_of, host_of_url, plain_host
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.system import environment
from bettercompute.transport import https
from bettercompute.transport.dialing import NEXT_ADDRESS_S, DialFailed

if TYPE_CHECKING:
    import asyncio

    from bettercompute.transport.proxy import Proxy

# The advice given when the API's certificate comes from an unknown CA.
CURE = "specify it with --ca-file, ca_file in the profile, or SSL_CERT_FILE"
# The default of `api.port`.
API_PORT = 8420
# The timeout for checking whether a failed address is a gateway's port.
PROBE_S = 3.0
_PROXY_VARIABLES = frozenset({"http_proxy", "https_proxy", "all_proxy"})


class PinnedCertificate(PosixPath):
    """A `ca_file` that is the certificate of this machine's own API. The server must present exactly it."""


class ApiEndpoint:
    """The connection settings for one API."""

    def __init__(
        self, host: str, port: int | None, *, secure: bool, ca_file: Path | None, environment: Mapping[str, str]
    ) -> None:
        """Raises `Refused` for an unusable CA file or proxy."""
        self.host = host_of_url(host)
        self.secure = secure
        self.default_port = 443 if secure else 80
        self.port = port or self.default_port
        self.pinned = ca_file if isinstance(ca_file, PinnedCertificate) else None
        # The quick context reads CAs on demand from the system's CA folder. The full context also parses the CA bundle,
        # which is slow, so it is built only if there is no quick context or that one rejects the server's certificate.
        self._quick_context = https.quick_context(environment) if secure and ca_file is None else None
        self._full_context = cache(lambda: https.context_for(ca_file, environment))
        if secure and self._quick_context is None:
            self._full_context()  # build it now, so that an unusable CA file is refused at once
        self.proxy = None if self.pinned else self._find_proxy(environment)
        # HTTPS goes through a CONNECT tunnel. Plain HTTP is sent to the proxy itself, with an absolute URL.
        self.absolute_url_prefix = ""
        self.headers: Mapping[str, str] = {}
        if self.proxy is not None and not secure:
            self.absolute_url_prefix = f"http://{authority_of(self.host, self.port)}"
            if self.proxy.authorization is not None:
                self.headers = {"proxy-authorization": self.proxy.authorization}

    @property
    def context(self) -> ssl.SSLContext | None:
        """The TLS context with all trusted CAs. None: the address is plain HTTP."""
        if self.pinned:  # read for each connection, because a renewal replaces the file
            return https.pinned_context(self.pinned)
        return self._full_context() if self.secure else None

    def connect(self, timeout_s: float) -> socket.socket:
        """Return a connected socket, wrapped in TLS for an https address. Raises `OSError` and `Refused`."""
        if (quick := self._quick_context) is not None:
            with suppress(ssl.SSLCertVerificationError):  # the CA may be only in the bundle: try the full context
                return self._connect(timeout_s, quick)
            self._quick_context = None
        try:
            return self._connect(timeout_s, self.context)
        except ssl.SSLCertVerificationError:
            if self.pinned is None:
                raise
            problem = f"the certificate on port {self.port} is not the one in {self.pinned}"
            fix = "check the file and its key with `better-compute serve --check`, and restart the server"
            raise refuse(Reason.INVALID_CONFIG, f"{problem}: {fix}") from None

    def _connect(self, timeout_s: float, context: ssl.SSLContext | None) -> socket.socket:
        sock = self._open_tcp(timeout_s)
        try:
            sock.settimeout(timeout_s)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if context is None:
                return sock
            return context.wrap_socket(sock, server_hostname=plain_host(self.host))
        except BaseException:
            sock.close()
            raise

    async def connect_protocol(self, protocol: asyncio.Protocol) -> None:
        """Connect an asyncio protocol, for a WebSocket. Raises `DialFailed` and `OSError`.

        A proxy is asked for a tunnel, even without TLS: it cannot relay a WebSocket otherwise.
        """
        if (quick := self._quick_context) is not None:
            with suppress(ssl.SSLCertVerificationError):
                return await self._connect_protocol(protocol, quick)
            self._quick_context = None
        return await self._connect_protocol(protocol, self.context)

    async def _connect_protocol(self, protocol: asyncio.Protocol, context: ssl.SSLContext | None) -> None:
        import asyncio

        from bettercompute.transport import tcp

        sock = await tcp.connect(self.host, self.port, proxy=self.proxy)
        server_name = plain_host(self.host) if context is not None else None
        await asyncio.get_running_loop().create_connection(
            lambda: protocol, sock=sock, ssl=context, server_hostname=server_name
        )

    def _find_proxy(self, environment: Mapping[str, str]) -> Proxy | None:
        if not any(value and name.lower() in _PROXY_VARIABLES for name, value in environment.items()):
            return None
        # Imported lazily, as below: it pulls in asyncio, which takes as long to import as a short command takes to run.
        from bettercompute.transport.proxy import proxy_for

        try:
            return proxy_for(self.host, self.port, environment, scheme="https" if self.secure else "http")
        except DialFailed as failure:
            raise refuse(Reason.INVALID_CONFIG, failure.message) from None

    def _open_tcp(self, timeout_s: float) -> socket.socket:
        if self.proxy is None:
            # A blocking attempt comes first, because it needs no import of asyncio.
            try:
                return socket.create_connection((self.host, self.port), timeout=NEXT_ADDRESS_S)
            except (socket.gaierror, UnicodeError) as error:
                raise ConnectionError(f"{self.host} has no address: {error}") from None
            except OSError:
                # The timeout was short, and only the last address's error is known: retry below with the full timeout.
                pass
        import asyncio

        from bettercompute.transport import tcp

        async def connect() -> socket.socket:
            async with asyncio.timeout(timeout_s):
                if self.proxy is not None and not self.secure:
                    return await tcp.connect_to(self.proxy.host, self.proxy.port, what="the proxy ")
                return await tcp.connect(self.host, self.port, proxy=self.proxy)

        try:
            return _run_blocking(connect())
        except TimeoutError:
            raise TimeoutError(f"no connection within {timeout_s:g} s") from None
        except DialFailed as failure:
            raise ConnectionError(failure.message) from None


def _run_blocking(connect: Coroutine[Any, Any, socket.socket]) -> socket.socket:
    """Run `connect` to completion. If the caller's thread already runs an event loop, use another thread."""
    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        with ThreadPoolExecutor(max_workers=1) as thread:
            return thread.submit(asyncio.run, connect).result()
    # In the caller's own thread, Ctrl-C interrupts the attempt at once.
    return asyncio.run(connect)


def explain_failure(error: Exception, *, address: str) -> BetterComputeError:
    """Return the error for a failed request: Refused if the user must change something, else Unavailable."""
    tls_problem = https.explain(error, cure=CURE)
    certificate = _probe_certificate(error, address=address)
    # A gateway is the server that nodes connect to, and users mistake its port for the API's.
    # Check the port too, because the API itself may be configured with the gateway's certificate.
    if certificate and _is_gateway_certificate(certificate) and urlsplit(address).port != API_PORT:
        host = authority_of(urlsplit(address).hostname or "", API_PORT)
        is_ca_unknown = tls_problem is not None and CURE in tls_problem
        proxy_hint = f". If an API proxy uses this certificate: {CURE}" if is_ca_unknown else ""
        return refuse(
            Reason.INVALID_CONFIG,
            f"{address} is a gateway's port, for nodes: use the API's port, such as http://{host}{proxy_hint}",
        )
    if certificate and address.startswith("http://") and urlsplit(address).port:
        return refuse(Reason.INVALID_CONFIG, f"the API at {address} speaks TLS: begin its address with https://")
    if tls_problem is not None:
        return refuse(Reason.INVALID_CONFIG, f"the API at {address}: {tls_problem}")
    cause = str(error) or type(error).__name__
    # Match the text: errno is lost when the errors for a host's addresses are merged into one message.
    if os.strerror(errno.ECONNREFUSED) in cause and "the proxy " not in cause:
        cause += "; check that the control plane runs there (`systemctl status better-compute`)"
    return Unavailable(f"the API at {address} did not answer: {cause}")


def _is_gateway_certificate(certificate_der: bytes) -> bool:
    from bettercompute.pki.certificates import SERVING_COMMON_NAME

    return SERVING_COMMON_NAME.encode() in certificate_der


def _probe_certificate(error: Exception, *, address: str) -> bytes | None:
    """Connect again to a server that dropped the connection, and return its certificate.

    None: it does not speak TLS, or is not probed because the error is of another kind or a proxy is configured.
    """
    import http.client

    was_dropped = isinstance(error.__cause__, ssl.SSLError | ConnectionResetError | http.client.HTTPException)
    if not was_dropped or any(name.lower() in _PROXY_VARIABLES for name in environment()):
        return None
    from bettercompute.transport.tls import probe_context

    url = urlsplit(address)
    try:
        with socket.create_connection((url.hostname, url.port or 443), timeout=PROBE_S) as link:
            family, peer = link.family, link.getpeername()
        # Wrap a new socket, then connect: `wrap_socket` leaks a connected one that the server has already reset.
        with probe_context().wrap_socket(socket.socket(family), server_hostname=url.hostname) as secure:
            secure.settimeout(PROBE_S)
            secure.connect(peer)
            return secure.getpeercert(binary_form=True)
    except OSError, ValueError:
        return None
