"""Reserve the ports that the gateway processes of one `serve` share.

The processes bind with SO_REUSEPORT, and the kernel would let a second `serve`'s processes bind the same port. So a
supervisor first binds the port without that option, which fails if the port is in use. It keeps the port bound while it
runs, even if none of its processes listens.
"""

from __future__ import annotations

import contextlib
import socket

from bettercompute.server.config import ServerConfig
from bettercompute.server.http import listen

__all__: list[str] = []


def reserve_ports(stack: contextlib.ExitStack, config: ServerConfig) -> ServerConfig:
    """Hold the ports until `stack` closes. Return `config` with a free port for each 0. Refuses a port in use."""
    for name, section in (("gateway", config.gateway), ("websocket", config.websocket)):
        # The WebSocket listener is off if it has no host.
        if section.host or name == "gateway":
            # A socket that stops listening keeps its port only if it was bound by number.
            port = section.port or _free_port(section.host, purpose=name)
            listener = stack.enter_context(listen(section.host, port, purpose=name))
            _share(listener)
            config = config.model_copy(update={name: section.model_copy(update={"port": port})})
    return config


def _free_port(host: str, *, purpose: str) -> int:
    with listen(host, 0, purpose=purpose) as probe:
        return int(probe.getsockname()[1])


def _share(listener: socket.socket) -> None:
    """Stop listening, and let only sockets with SO_REUSEPORT bind the port."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    listener.shutdown(socket.SHUT_RD)
