"""A simulated BMC's HTTPS server on loopback.

It runs in threads, so that a test can use it with or without an event loop, and hold a request for as long as it likes.
"""

from __future__ import annotations

import base64
import contextlib
import datetime as dt
import hashlib
import json
import socket
import ssl
import tempfile
import threading
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.testing.rack.redfish import Answer, Redfish, Request

__all__ = ["BmcServer", "new_certificate"]


def new_certificate() -> bytes:
    """Return a certificate and its key as PEM. Like many a BMC's, it is self-signed, expired and for another name."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=bmc.invalid")
    begin, end = (dt.datetime(year, 1, 1, tzinfo=dt.UTC) for year in (2010, 2020))
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), serial_number=1, not_valid_before=begin, not_valid_after=end
    )
    certificate = builder.sign(key, hashes.SHA256())
    return certificate.public_bytes(serialization.Encoding.PEM) + key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


class BmcServer:
    """Serves a Redfish service while its `with` block lasts. The public attributes may be changed at any time."""

    def __init__(
        self, redfish: Redfish, *, certificate: bytes | None = None, listener: socket.socket | None = None
    ) -> None:
        self.redfish = redfish
        # The delay of each answer.
        self.delay_s = 0.0
        # It accepts connections and never responds.
        self.silent = False
        # It closes each connection after one answer, without sending `Connection: close`.
        self.closes_connections = False
        # This many of the next requests are neither executed nor answered: their connection is closed.
        self.dropped_requests = 0
        # Hooks: `before` runs before a request is executed, and `after` between execution and the answer. They may
        # block. A hook that raises ConnectionError closes the connection.
        self.before: Callable[[Request], object] = lambda _: None
        self.after: Callable[[Request], object] = lambda _: None
        # For assertions: the connections accepted so far, and the peak number of concurrent requests.
        self.connections = 0
        self.most_at_once = 0
        self._at_once = 0
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._listener = listener or socket.create_server(("127.0.0.1", 0))
        self._listener.settimeout(None)
        self.port: int = self._listener.getsockname()[1]
        self.url = f"redfish+https://127.0.0.1:{self.port}"
        self._accepting = threading.Thread(target=self._accept, name=f"bmc-{self.port}", daemon=True)
        self.show_certificate(certificate or new_certificate())

    def __enter__(self) -> Self:
        self._accepting.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        # Closing alone would not wake the thread that accepts.
        socket.create_connection(("127.0.0.1", self.port)).close()
        self._accepting.join()
        self._listener.close()

    def show_certificate(self, pem: bytes) -> None:
        """Show this certificate from now on. Its pin is `certificate_sha256`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        with tempfile.NamedTemporaryFile() as file:
            file.write(pem)
            file.flush()
            context.load_cert_chain(file.name)
        der = x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER)
        self._context, self.certificate_sha256 = context, hashlib.sha256(der).digest()

    def answer(self, request: Request) -> Answer:
        """Return the service's answer after the configured delays. Raises ConnectionError if there is to be none."""
        with self._lock:
            if self.dropped_requests:
                self.dropped_requests -= 1
                raise ConnectionAbortedError
            self._at_once += 1
            self.most_at_once = max(self.most_at_once, self._at_once)
        try:
            self._stopped.wait(self.delay_s)
            self.before(request)
            with self._lock:
                answer = self.redfish.answer(request)
            self.after(request)
            self._stopped.wait(answer.delay_s)
            return answer
        finally:
            with self._lock:
                self._at_once -= 1

    def _accept(self) -> None:
        while True:
            connection, _ = self._listener.accept()
            if self._stopped.is_set():
                connection.close()
                return
            self.connections += 1
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        # Clients hang up on a wrong certificate and on a huge answer.
        with connection, contextlib.suppress(OSError):
            if self.silent:
                self._stopped.wait()
                return
            with self._context.wrap_socket(connection, server_side=True) as secured:
                _Exchange(secured, self)  # the constructor serves requests until the connection closes


class _Exchange(BaseHTTPRequestHandler):
    """The requests of one connection."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def __init__(self, connection: socket.socket, bmc: BmcServer) -> None:
        self._bmc = bmc
        super().__init__(connection, ("127.0.0.1", 0), None)  # type: ignore[arg-type]

    def log_message(self, *_: object, **__: object) -> None:
        pass

    def _respond(self) -> None:
        answer = self._bmc.answer(self._read())
        self.send_response(answer.status)
        for name, value in {"Content-Length": str(len(answer.body) * answer.repeat), **answer.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        for _ in range(answer.repeat):
            self.wfile.write(answer.body)
        self.close_connection |= self._bmc.closes_connections

    do_GET = do_POST = do_PATCH = do_PUT = do_DELETE = _respond  # noqa: N815 - the names that http.server calls

    def _read(self) -> Request:
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        return parse_request(self.command, self.path, headers=headers, content=content)


def parse_request(method: str, path: str, *, headers: Mapping[str, str], content: bytes) -> Request:
    """Return a request for the service. The names of `headers` are in lower case."""
    body, login = {}, None
    with contextlib.suppress(ValueError, TypeError):
        body = dict(json.loads(content))
    with contextlib.suppress(ValueError):
        basic = headers.get("authorization", "").removeprefix("Basic ")
        user, password = base64.b64decode(basic).decode().split(":", 1)
        login = user, password
    token = headers.get("x-auth-token", "")
    return Request(method=method, path=path, body=body, login=login, if_match=headers.get("if-match"), token=token)
