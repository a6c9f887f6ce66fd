"""The two ways to do I/O. All other code of the client is written once, as coroutines.

`Blocking` blocks inside its coroutines and never suspends them. So a single `coroutine.send(None)` runs a call to its
end, without an event loop or a thread, and `Client` also works where a loop is running, as in a notebook.
"""

from __future__ import annotations

import ssl
import time
from collections.abc import AsyncGenerator, Coroutine, Generator, Iterator, Mapping
from contextlib import contextmanager
from email.message import Message
from typing import TYPE_CHECKING, Any, TypeVar

from bettercompute.api_access.connection import explain_failure
from bettercompute.api_access.http_client import HttpClient, HttpError, HttpResponse
from bettercompute.errors import Bug, Refused, Unavailable
from bettercompute.protocol.addresses import authority_of
from bettercompute.protocol.statuses import Reason, Status

if TYPE_CHECKING:
    import httpx

__all__ = ["TIMEOUT_S", "Asyncio", "Blocking"]

# How long to wait for the next bytes. An idle event stream sends something every 30 s at the latest.
TIMEOUT_S = 60.0

_T = TypeVar("_T")


class Blocking:
    """I/O on the command line's HTTP client. A missing answer raises `Unavailable`, or `Refused` if TLS is at fault.

    `waits_for_limit=False` makes that client return a 429 at once, because `Session` does the waiting and retrying.
    """

    def __init__(self, address: str, http: HttpClient) -> None:
        self.address = address
        self._http = http

    async def send(self, method: str, target: str, headers: Mapping[str, str], body: bytes | None) -> HttpResponse:
        """Send a request once, and return the whole response."""
        with self._translating_errors():
            return self._http.request(method, target, headers=headers, file=body, waits_for_limit=False)

    async def lines(self, target: str, headers: Mapping[str, str]) -> AsyncGenerator[str | HttpResponse]:
        """Yield the lines of a stream without line endings, or the error response if the status is not 200."""
        with (
            self._translating_errors(),
            self._http.stream("GET", target, headers=headers, waits_for_limit=False) as response,
        ):
            if response.status != 200:
                yield HttpResponse(response.status, response.read(), response.headers)
            for line in response:
                yield line.decode(errors="replace").rstrip("\r\n")

    async def sleep(self, duration_s: float) -> None:
        """Block the thread for `duration_s`."""
        time.sleep(duration_s)  # noqa: ASYNC251 - see the module's docstring

    async def close(self) -> None:
        """Close the connections."""
        self._http.close()

    @staticmethod
    def finish(call: Coroutine[Any, Any, _T]) -> _T:
        """Run a call, and return its result."""
        try:
            call.send(None)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return] # StopIteration is not generic
        raise Bug("a call of the synchronous client has waited for an event loop")

    @staticmethod
    def iterate(items: AsyncGenerator[_T]) -> Generator[_T]:
        """Yield the items of a listing."""
        try:
            while True:
                yield Blocking.finish(items.asend(None))
        except StopAsyncIteration:
            return
        finally:
            Blocking.finish(items.aclose())

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except HttpError as error:
            raise explain_failure(error, address=self.address) from None


class Asyncio:
    """I/O on httpx, with the CAs and the proxy that the command line's client has found. Its methods are as above."""

    def __init__(self, address: str, http: HttpClient) -> None:
        import httpx  # slow to import, and only this transport needs it

        self.address = address
        self._loop: object = None
        proxy = None
        if configured := http.route.proxy:
            headers = {"proxy-authorization": configured.authorization} if configured.authorization else {}
            proxy = httpx.Proxy(f"http://{authority_of(configured.host, configured.port)}", headers=headers)
        # Without TLS the context is not used, and the default one would take long to load its CAs.
        context = http.route.context or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._http = httpx.AsyncClient(
            headers=http.headers, verify=context, proxy=proxy, trust_env=False, timeout=TIMEOUT_S
        )

    async def send(self, method: str, target: str, headers: Mapping[str, str], body: bytes | None) -> HttpResponse:
        """Send a request once, and return the whole response."""
        with self._translating_errors():
            return await _read_response(
                await self._http.request(method, self.address + target, headers=headers, content=body)
            )

    async def lines(self, target: str, headers: Mapping[str, str]) -> AsyncGenerator[str | HttpResponse]:
        """Yield the lines of a stream without line endings, or the error response if the status is not 200."""
        with self._translating_errors():
            async with self._http.stream("GET", self.address + target, headers=headers) as response:
                if response.status_code != 200:
                    yield await _read_response(response)
                async for line in response.aiter_lines():
                    yield line

    async def sleep(self, duration_s: float) -> None:
        """Let other tasks run for a while."""
        import asyncio

        await asyncio.sleep(duration_s)

    async def close(self) -> None:
        """Close the connections."""
        await self._http.aclose()

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Refuse a closed client or another event loop, and turn the errors of httpx into ours."""
        import asyncio

        import httpx

        # A keep-alive connection belongs to the loop that has opened it.
        self._loop = self._loop or asyncio.get_running_loop()
        if self._http.is_closed or self._loop is not asyncio.get_running_loop():
            raise Refused(
                "this AsyncClient is closed, or belongs to another event loop: make one in each loop, or use Client",
                status=Status.FAILED_PRECONDITION,
                reason=Reason.INVALID_CONFIG,
            )
        try:
            yield
        except (httpx.InvalidURL, httpx.LocalProtocolError) as error:
            raise ValueError(str(error)) from None
        except httpx.ConnectError as error:
            raise explain_failure(error, address=self.address) from None
        except httpx.RequestError as error:
            # Not `explain_failure`: under TLS, any failed read has an `ssl` error among its causes, so that function
            # would wrongly report a TLS problem.
            cause = str(error) or type(error).__name__
            raise Unavailable(f"the API at {self.address} did not answer: {cause}") from None


async def _read_response(response: httpx.Response) -> HttpResponse:
    headers = Message()
    for name, value in response.headers.items():
        headers[name] = value
    return HttpResponse(response.status_code, await response.aread(), headers)
