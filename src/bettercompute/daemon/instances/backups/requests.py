"""Send the HTTP request that uploads or downloads one part of a backup's file.

The `[logs]` table of bcd's configuration limits which addresses log uploads may reach. Its rules apply here too.

Each request blocks a thread. The asyncio client is several times slower for bodies of this size, and loses the reply of
a server that refuses an upload early and closes the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import socket
import ssl
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import urljoin, urlsplit

from bettercompute.daemon.handlers import HandlerFailed, _upload
from bettercompute.daemon.instances.backups.pipes import in_thread
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.errors import Refused
from bettercompute.protocol.addresses import plain_host
from bettercompute.system import environment
from bettercompute.transport import https
from bettercompute.transport.tcp import AllAddressesFailed, connect_first
from bettercompute.vms.backups.store_faults import BODY_BYTES_MAX

__all__ = ["Answer", "ConnectionFailed", "Pace", "Requests"]

_IDLE_TIMEOUT_S: Final = 120.0
_SLICE_BYTES: Final = 256 << 10
_REDIRECTS_MAX: Final = 5
_REDIRECTS: Final = (301, 302, 303, 307, 308)


class ConnectionFailed(InstanceFailed):
    """The backup storage was not reached, or the connection broke."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The backup storage's HTTP response."""

    status: int
    headers: dict[str, str]
    body: memoryview

    @property
    def is_success(self) -> bool:
        """Whether the status is one of success."""
        return 200 <= self.status < 300


class Pace:
    """A bandwidth limit that several threads share. A rate of 0 means no limit."""

    def __init__(self, bits_per_second: int = 0) -> None:
        self.bits_per_second = bits_per_second
        self._lock = threading.Lock()
        self._free_at_s = 0.0
        """When all bytes admitted so far will have passed at this rate."""

    def wait(self, size_bytes: int) -> None:
        """Block a request's thread, never the event loop, until so many bytes may pass."""
        if rate := self.bits_per_second:
            with self._lock:
                now_s = time.monotonic()
                begins_s = max(now_s, self._free_at_s)
                self._free_at_s = begins_s + 8 * size_bytes / rate
            time.sleep(begins_s - now_s)


class Requests:
    """Sends the requests of one transfer. Its methods raise `InstanceFailed`."""

    def __init__(self, settings: LogsSettings, pace: Pace) -> None:
        self._settings = settings
        self._pace = pace
        self._tls: ssl.SSLContext | None = None

    async def put(self, url: str, headers: Sequence[tuple[str, str]], body: memoryview) -> Answer:
        """Upload a part."""
        return await self._send("PUT", url, headers, body, into=memoryview(bytearray()))

    async def get(self, url: str, headers: Sequence[tuple[str, str]], *, into: memoryview) -> Answer:
        """Download as much as fits into a buffer. Follow redirects, but send no password to another origin."""
        origin = urlsplit(url)[:2]  # the scheme, and the host with its port
        answer = await self._send("GET", url, headers, None, into=into)
        for _ in range(_REDIRECTS_MAX):
            if answer.status not in _REDIRECTS or "location" not in answer.headers:
                break
            try:
                url = urljoin(url, answer.headers["location"])
            except ValueError:
                break
            if urlsplit(url)[:2] != origin:
                headers = [header for header in headers if header[0] != "authorization"]
            answer = await self._send("GET", url, headers, None, into=into)
        return answer

    async def _send(
        self, method: str, url: str, headers: Sequence[tuple[str, str]], body: memoryview | None, *, into: memoryview
    ) -> Answer:
        reason = "upload-failed" if method == "PUT" else "download-failed"
        try:
            target = await _upload.resolve_target(
                url, headers, settings=self._settings, name="the backup storage's address"
            )
            if target.scheme == "https" and self._tls is None:
                self._tls = await asyncio.to_thread(https.context_for, self._settings.ca_file, environment())
        except (HandlerFailed, Refused) as error:
            if error.reason == "upload-failed":  # DNS could not resolve the host name
                raise ConnectionFailed(reason, error.message) from None
            raise InstanceFailed("upload-not-allowed" if method == "PUT" else reason, error.message) from None
        try:
            with await _connect(target) as connection:

                def interrupt() -> None:
                    with contextlib.suppress(OSError):
                        connection.shutdown(socket.SHUT_RDWR)

                # The thread gets a duplicate: TLS takes over its socket, and `interrupt` still needs the original.
                return await in_thread(
                    lambda: self._exchange(connection.dup(), method, target, body, into), interrupt=interrupt
                )
        except (OSError, http.client.HTTPException, AllAddressesFailed) as error:
            # Omit the text of an HTTPException, which may quote the URL.
            plain = str(error) if isinstance(error, OSError | AllAddressesFailed) else ""
            why = https.explain(error, cure=_upload.CURE) or plain or type(error).__name__
            raise ConnectionFailed(reason, f"the connection to {target.host}:{target.port} failed: {why}") from None

    def _exchange(
        self, stream: socket.socket, method: str, target: _upload.Target, body: memoryview | None, into: memoryview
    ) -> Answer:
        with stream, contextlib.closing(http.client.HTTPConnection(target.host, target.port)) as client:
            stream.settimeout(_IDLE_TIMEOUT_S)
            client.sock = stream  # so http.client uses the checked address, and does not connect by itself
            if target.scheme == "https" and self._tls is not None:
                client.sock = self._tls.wrap_socket(stream, server_hostname=plain_host(target.host))
            length = {} if body is None else {"content-length": str(len(body))}
            client.request(method, target.path, headers={**target.headers, "host": target.authority, **length})
            is_fully_sent = self._send_body(client, body or memoryview(b""))
            with client.getresponse() as response:
                headers = {name.lower(): value for name, value in response.getheaders()}
                if not 200 <= response.status < 300:
                    return Answer(status=response.status, headers=headers, body=_read_error_body(response))
                if not is_fully_sent:
                    raise ConnectionError("the backup storage has answered before it had the file")
                return Answer(status=response.status, headers=headers, body=self._receive(response, into))

    def _send_body(self, client: http.client.HTTPConnection, body: memoryview) -> bool:
        """Send the body at the allowed rate, and return whether all of it was sent."""
        try:
            for start in range(0, len(body), _SLICE_BYTES):
                chunk = body[start : start + _SLICE_BYTES]
                self._pace.wait(len(chunk))
                client.send(chunk)
        except ConnectionError, ssl.SSLError:
            return False  # the server's response may say why
        return True

    def _receive(self, response: http.client.HTTPResponse, into: memoryview) -> memoryview:
        filled_bytes = 0
        while filled_bytes < len(into) and (count := response.readinto(into[filled_bytes:][:_SLICE_BYTES])):
            filled_bytes += count
            self._pace.wait(count)
        if response.length and filled_bytes < len(into):  # `length` is what remains of the announced body
            raise ConnectionError("the answer was cut off")
        return into[:filled_bytes]


async def _connect(target: _upload.Target) -> socket.socket:
    loop = asyncio.get_running_loop()
    infos = [
        info
        for address in target.addresses
        for info in await loop.getaddrinfo(address, target.port, type=socket.SOCK_STREAM)
    ]
    async with asyncio.timeout(_upload.STEP_TIMEOUT_S):
        return await connect_first(infos)


def _read_error_body(response: http.client.HTTPResponse) -> memoryview:
    with contextlib.suppress(OSError, http.client.HTTPException):
        return memoryview(response.read(BODY_BYTES_MAX))
    return memoryview(b"")
