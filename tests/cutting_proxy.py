"""A TCP proxy in front of a store, which counts bytes and breaks connections off."""

import contextlib
import socket
import struct
import threading
from dataclasses import dataclass, field


@dataclass
class Proxy:
    port: int = 0
    cuts_every: int = 0
    """Each so many connections one is reset. 0: none."""
    cuts_after_bytes: int = 0
    """A connection that carries less is cut in place of its answer."""
    connections: int = 0
    cuts: int = 0
    carried_bytes: int = 0
    flowing: threading.Event = field(default_factory=threading.Event)
    """While it is clear, nothing is passed on beyond the first MiB of a connection."""
    waiting: int = 0


@contextlib.contextmanager
def cutting_proxy(address, port, *, new_socket=socket.socket):
    """Listen on `address`, and pass connections on to `port` there."""
    proxy = Proxy()
    proxy.flowing.set()

    def pump(source, sink, *, is_doomed, is_answer):
        passed_bytes = 0
        with contextlib.suppress(OSError):
            while piece := source.recv(256 << 10):
                is_short_answer = is_answer and (len(piece) < 400 or piece.startswith(b"HTTP/1.1 206"))
                if is_doomed and (passed_bytes >= proxy.cuts_after_bytes or (is_short_answer and not passed_bytes)):
                    proxy.cuts += 1
                    break
                if passed_bytes > 1 << 20 and not proxy.flowing.is_set():
                    proxy.waiting += 1
                    proxy.flowing.wait()
                    proxy.waiting -= 1
                passed_bytes += len(piece)
                proxy.carried_bytes += len(piece)
                sink.sendall(piece)
        for one in (source, sink):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def carry(client, is_doomed):
        with client, new_socket() as server, contextlib.suppress(OSError):
            if is_doomed:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            server.connect((address, port))
            options = {"is_doomed": is_doomed, "is_answer": True}
            back = threading.Thread(target=pump, args=(server, client), kwargs=options, daemon=True)
            back.start()
            pump(client, server, is_doomed=is_doomed, is_answer=False)
            back.join()

    def serve():
        with contextlib.suppress(OSError):
            while True:
                client, _ = listener.accept()
                proxy.connections += 1
                is_doomed = proxy.cuts_every and proxy.connections % proxy.cuts_every == 0
                threading.Thread(target=carry, args=(client, is_doomed), daemon=True).start()

    with new_socket() as listener:
        listener.bind((address, 0))
        listener.listen()
        proxy.port = listener.getsockname()[1]
        threading.Thread(target=serve, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.flowing.set()
            listener.shutdown(socket.SHUT_RDWR)
