"""HTTP for the command line and the Python client, on the standard library's client.

httpx, which the control plane uses, takes 0.2 s to import: as long as a whole command may take.
"""

from __future__ import annotations

import io
import json as json_module
import select
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode, urlsplit

from bettercompute.api_access.connection import ApiEndpoint
from bettercompute.system import environment

if TYPE_CHECKING:
    import http.client
    from email.message import Message

    from bettercompute.api_access.routed_connection import RoutedConnection

# How long an idle connection is reused. Servers up to release 0.4.0 close it after 5 s, and a request sent at that
# moment is lost.
_IDLE_S = 3.0


class HttpError(Exception):
    """The response is missing or incomplete."""


class NotSentError(HttpError):
    """No connection was made, so the server knows nothing of the request."""


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """A complete response."""

    status_code: int
    content: bytes
    headers: Message

    @property
    def is_success(self) -> bool:
        """Whether the status is 2xx."""
        return 200 <= self.status_code < 300

    def json(self) -> Any:
        """Return the body as JSON; raises `ValueError` for anything else."""
        return json_module.loads(self.content)


class HttpClient:
    """A client for one server, which reuses its connection. Threads may share it."""

    def __init__(
        self, address: str, *, headers: Mapping[str, str], timeout_s: float, ca_file: Path | None = None
    ) -> None:
        """Raises `ValueError` for anything but an http(s) URL with a host, and `Refused` as `ApiEndpoint` does."""
        url = urlsplit(address)
        if url.scheme not in {"http", "https"} or not url.hostname:
            raise ValueError("a scheme, http or https, or a host is missing")
        secure = url.scheme == "https"
        self.route = ApiEndpoint(url.hostname, url.port, secure=secure, ca_file=ca_file, environment=environment())
        """How the server is reached: directly or through a proxy."""
        self.folder = url.path.rstrip("/")
        """The URL's path prefix, for an API behind a reverse proxy."""
        self.headers = headers
        self._timeout_s = timeout_s
        # Normally this holds at most one connection. It is a list because `pop` is atomic: no two threads get the same.
        self._idle: list[tuple[RoutedConnection, float]] = []
        """Connections, each with the time until which it may be reused."""

    def close(self) -> None:
        """Close the connection."""
        while (idle := self._take_idle()) is not None:
            connection, _ = idle
            connection.close()

    def request(self, method: str, path: str, **options: Any) -> HttpResponse:
        """Send a request and read the whole response. Options and exceptions are the same as for `stream`."""
        with self.stream(method, path, **options) as response:
            return HttpResponse(response.status, response.read(), response.headers)

    @contextmanager
    def stream(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, object] | None = None,
        json: object = None,
        file: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        waits_for_limit: bool = True,
    ) -> Iterator[http.client.HTTPResponse]:
        """Send a request and yield the response. Raises `HttpError`, and `ValueError` for values invalid in HTTP.

        A 429 with `retry-after` means that nothing was done, so with `waits_for_limit` the request is repeated until
        the client's timeout has passed. `file` is a raw body, sent instead of `json`.
        """
        deadline_s = time.monotonic() + self._timeout_s
        while True:
            with self._exchange(method, path, params=params, json=json, file=file, headers=headers) as response:
                may_retry = response.status == 429 and waits_for_limit
                retry_after = response.headers.get("retry-after", "") if may_retry else ""
                pause_s = max(1, int(retry_after[:9])) if retry_after.isdecimal() else None
                if pause_s is None or time.monotonic() + pause_s > deadline_s:
                    yield response
                    return
            time.sleep(pause_s)

    @contextmanager
    def _exchange(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, object] | None,
        json: object,
        file: bytes | None,
        headers: Mapping[str, str] | None,
    ) -> Iterator[http.client.HTTPResponse]:
        # Imported lazily because it is slow. Tunnel commands use only `route` and `headers`, and never get here.
        import http.client

        query = "?" + urlencode(_query_pairs(params), doseq=True) if params else ""
        target = self.route.absolute_url_prefix + self.folder + path + query
        request_headers = {**self.headers, **self.route.headers, **(headers or {})}
        body: bytes | io.BytesIO | None = None
        if json is not None:
            body = json_module.dumps(json, ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode()
            request_headers["content-type"] = "application/json"
        elif file is not None:
            # Send in blocks, so that the timeout applies per block and uploads over slow links succeed.
            body = io.BytesIO(file)
            request_headers["content-length"] = str(len(file))
        connection = self._idle_or_new_connection()
        reusable = False
        try:
            connection.request(method, target, body=body, headers=request_headers)
            # An unclosed response runs Python code in its finalizer, which silently drops a Ctrl-C that arrives then.
            with connection.getresponse() as response:
                yield response
                # `isclosed` means that the body was read to its end. `sock` is None if the server wants the connection
                # closed.
                reusable = response.isclosed() and connection.sock is not None
        except http.client.InvalidURL as error:
            raise ValueError(str(error)) from None
        except (OSError, http.client.HTTPException) as error:
            failure = HttpError if connection.has_connected else NotSentError
            raise failure(str(error) or type(error).__name__) from error
        finally:
            if reusable and not self._idle:
                self._idle.append((connection, time.monotonic() + _IDLE_S))
            else:
                connection.close()

    def _take_idle(self) -> tuple[RoutedConnection, float] | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _idle_or_new_connection(self) -> RoutedConnection:
        from bettercompute.api_access.routed_connection import RoutedConnection

        if (idle := self._take_idle()) is not None:
            connection, until_s = idle
            # An idle connection becomes readable only when the server closes it, so reuse it only if it is not.
            poll = select.poll()
            poll.register(connection.sock, select.POLLIN)
            if time.monotonic() < until_s and not poll.poll(0):
                return connection
            connection.close()
        return RoutedConnection(self.route, timeout_s=self._timeout_s)


def _query_pairs(params: Mapping[str, object]) -> list[tuple[str, object]]:
    """Return the query's names and values. A list repeats its name, and a boolean becomes `true` or `false`."""
    return [
        (name, str(item).lower() if isinstance(item, bool) else item)
        for name, value in params.items()
        for item in (value if isinstance(value, Sequence) and not isinstance(value, str) else [value])
    ]
