"""Ports for servers that must know theirs before they start, or keep it over a restart."""

import atexit
import socket


def free_port() -> int:
    """Reserve a port on 127.0.0.1 until this process ends. Connections are refused while no server listens on it.

    The kernel gives a bound port to nobody who asks for any port. A server that names it and sets SO_REUSEADDR, as
    servers do, can still listen on it.
    """
    reservation = socket.socket()
    atexit.register(reservation.close)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return reservation.getsockname()[1]
