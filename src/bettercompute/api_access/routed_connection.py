"""An HTTP connection to the API. It has its own module so that tunnels start without importing `http.client`."""

from __future__ import annotations

import http.client

from bettercompute.api_access.connection import ApiEndpoint

__all__ = ["RoutedConnection"]


class RoutedConnection(http.client.HTTPConnection):
    """An `http.client` connection that connects through an `ApiEndpoint`."""

    def __init__(self, route: ApiEndpoint, *, timeout_s: float) -> None:
        super().__init__(route.host, route.port)
        # The Host header omits the default port.
        self.default_port = route.default_port
        self._route = route
        self._timeout_s = timeout_s
        self.has_connected = False

    def connect(self) -> None:
        """Open the socket. `http.client` calls this when it sends the first request."""
        self.sock = self._route.connect(self._timeout_s)
        self.has_connected = True
