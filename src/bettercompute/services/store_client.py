"""The control plane's requests to the backup store. No message shows an address or the password."""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable
from functools import cached_property
from http import HTTPStatus
from typing import Final

import httpx

from bettercompute.capacity.backup_store import Store, length_of, no_store
from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.pki.web_trust import as_lenient_as_curl
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.transport.proxy import is_this_machine

__all__ = ["StoreClient"]

_REQUEST_S: Final = 10.0
_GONE: Final = (HTTPStatus.NOT_FOUND, HTTPStatus.GONE)


class StoreClient:
    """Its methods raise `Refused` if the store is set up wrongly, and `Unavailable` if it cannot be asked."""

    def __init__(self, store: Store, authorization: Callable[[], Awaitable[bytes]]) -> None:
        self._store = store
        self._authorization = authorization

    async def length(self, file: str) -> int | None:
        """Return the length of a file, or None if the store lacks it. It asks with GET: some stores forbid HEAD."""
        response = await self._request("GET", file, {b"range": b"bytes=0-0", b"accept-encoding": b"identity"})
        if response.status_code in _GONE:
            return None
        if (length := length_of(response.status_code, response.headers)) is None:
            raise _failure(response)
        return length

    async def check_lacks(self, file: str) -> None:
        """Fail unless the store takes the password, and denies that it has a file which was never uploaded."""
        response = await self._request("GET", file, {})
        if response.is_success:
            raise refuse(Reason.CONFLICT, no_store(response.status_code))
        if response.status_code == HTTPStatus.FORBIDDEN:  # a store that hides its listing may say so for 404
            await self.delete(file)
        elif response.status_code not in _GONE:
            raise _failure(response)

    async def delete(self, file: str) -> None:
        """Delete a file, if it exists."""
        response = await self._request("DELETE", file, {})
        if not (response.is_success or response.status_code in _GONE):
            raise _failure(response)

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        return as_lenient_as_curl(ssl.create_default_context())

    async def _request(self, method: str, file: str, headers: dict[bytes, bytes]) -> httpx.Response:
        """Return the answer without its body, which may be a whole disk."""
        if header := await self._authorization():
            headers = {**headers, b"authorization": header}
        url = self._store.url_of(file)
        try:
            async with (
                httpx.AsyncClient(
                    verify=self._tls, timeout=_REQUEST_S, trust_env=not is_this_machine(httpx.URL(url).host)
                ) as client,
                # Hosts follow the redirects of a download too. httpx gives the password to no other server.
                client.stream(method, url, headers=headers, follow_redirects=method == "GET") as response,
            ):
                return response
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            why = str(error) or type(error).__name__
            raise Unavailable(f"the backup store does not answer ({why}): start it, or correct `store_url`") from None


def _failure(response: httpx.Response) -> BetterComputeError:
    answer = f"the backup store answers {response.request.method} with {response.status_code}"
    if response.status_code in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return refuse(Reason.CONFLICT, f"{answer}: correct the password in the secret that `store_authorization` names")
    if response.is_server_error or response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
        return Unavailable(f"{answer}: see its log, and try again")
    if response.is_success:
        return refuse(Reason.CONFLICT, f"{answer}, but without the file's length: let it send Content-Length")
    return refuse(Reason.CONFLICT, f"{answer}: let it take PUT, GET and DELETE at `store_url`")
