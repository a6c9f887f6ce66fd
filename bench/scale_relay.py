"""A relay between two Unix sockets that holds back what the clients send: a database that is some way off.

`scale_relay.py LISTEN TARGET DELAY_MS` prints a line when it listens. It uses threads, because an event loop rounds its
timers to whole milliseconds.
"""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
import time

PIECE_BYTES = 1 << 20


def _carry(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    with contextlib.suppress(OSError):
        while piece := source.recv(PIECE_BYTES):
            if delay_s:
                time.sleep(delay_s)
            target.sendall(piece)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def main() -> None:
    """Relay until killed."""
    listen, target, delay_ms = sys.argv[1:]
    with socket.create_server(listen, family=socket.AF_UNIX) as listener:
        print("listening", flush=True)
        while True:
            client, server = listener.accept()[0], socket.socket(socket.AF_UNIX)
            server.connect(target)
            threading.Thread(target=_carry, args=(client, server, float(delay_ms) / 1000), daemon=True).start()
            threading.Thread(target=_carry, args=(server, client, 0), daemon=True).start()


if __name__ == "__main__":
    main()
