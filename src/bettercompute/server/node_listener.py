"""The gateway's HTTP/1.1 listener, for nodes behind a proxy that terminates TLS."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Final
from urllib.parse import urlsplit

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

from bettercompute.gateway.gateway import Gateway
from bettercompute.protocol import websocket
from bettercompute.protocol.addresses import authority_of
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import ServerConfig, WebSocketSection
from bettercompute.server.http import HttpServer, listen
from bettercompute.server.web_tls import configured_tls, web_tls
from bettercompute.transport.tls import ServerSecrets

# How long a client may take to send its request. It is short, because anybody may connect. A real node sends its
# request at once.
REQUEST_S: Final = 10.0


class NodeProtocol(H11Protocol):
    """uvicorn's HTTP/1.1 protocol, extended to disconnect a client that does not finish its request."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as in its superclass
        """Start the request timeout."""
        super().connection_made(transport)
        self._timeout = self.loop.call_later(REQUEST_S, transport.abort)

    def handle_events(self) -> None:
        """Process received data, and cancel the timeout after a WebSocket upgrade or a complete request."""
        super().handle_events()
        is_upgraded = self.transport.get_protocol() is not self
        if is_upgraded or self.conn.their_state in (h11.DONE, h11.MUST_CLOSE):
            self._timeout.cancel()

    def on_response_complete(self) -> None:
        """Restart the timeout for the next request."""
        self._timeout.cancel()
        self._timeout = self.loop.call_later(REQUEST_S, self.transport.abort)
        super().on_response_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timeout."""
        self._timeout.cancel()
        super().connection_lost(exc)


def start_node_listener(
    config: ServerConfig, *, gateway: Gateway, secrets: Callable[[], ServerSecrets]
) -> tuple[HttpServer, str]:
    """Listen, and return the running server and the address that nodes dial."""
    section = config.websocket
    tls = _tls(section, secrets=secrets)
    # `gateway.config.server` is set if this gateway is one of a server's supervised processes, which share the port.
    listener = listen(section.host, section.port, purpose="websocket", shared=bool(gateway.config.server))
    advertised = urlsplit(gateway.config.advertise_url).hostname or "localhost"
    url = section.url or f"wss://{authority_of(advertised, int(listener.getsockname()[1]))}"
    server = HttpServer(
        gateway.http_entrance(host=urlsplit(url).hostname or "", secrets=secrets),
        listener=listener,
        tls=tls,
        protocol=NodeProtocol,
        websocket_bytes_max=websocket.MESSAGE_BYTES_MAX,
    )
    return server, url


def _tls(section: WebSocketSection, *, secrets: Callable[[], ServerSecrets]) -> ssl.SSLContext:
    """Return the TLS context: with the certificate under [websocket] if there is one, else the gateway's own."""
    if section.certificate:
        return configured_tls("websocket", certificate=section.certificate, key=section.key)
    try:
        return web_tls(secrets)
    except OSError as error:  # includes ssl.SSLError
        raise refuse(
            Reason.INVALID_CONFIG,
            f"websocket: the gateway's certificate cannot be used: {error.strerror or error}; name a certificate and "
            "its key, both in PEM, as certificate and key under [websocket]",
        ) from None
