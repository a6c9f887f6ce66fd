"""The control plane's requests to a backup store. No message shows an address or the login."""

from __future__ import annotations

import asyncio
import contextlib
import re
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final

import httpx

from bettercompute.capacity.backup_chains import ID_FORM
from bettercompute.capacity.backup_store import CONFIGURED, Store, length_of, no_store
from bettercompute.capacity.store_faults import BODY_BYTES_MAX, MISSING, fault_of
from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.pki.web_trust import as_lenient_as_curl
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.store_addresses import CONDITION, Signer
from bettercompute.system import SystemClock
from bettercompute.transport.proxy import is_this_machine
from bettercompute.transport.refused_addresses import Refusal, refusal_of

__all__ = ["Answer", "StoreClient"]

_REQUEST_S: Final = 10.0
# nginx lists a whole folder at once, with about 100 bytes for each file.
_LISTING_BYTES_MAX: Final = 128 << 20
_LISTED: Final = re.compile(rf'[/"]({ID_FORM})\.json["<]'.encode())


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """What a store has answered, with as much of the body as was asked for."""

    method: str
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def is_success(self) -> bool:
        """Whether the status is one of success."""
        return 200 <= self.status < 300

    @property
    def is_missing(self) -> bool:
        """Whether the store works, and lacks the file. A missing bucket has the same status."""
        return fault_of(self.method, self.status, self.body).reason == MISSING


class StoreClient:
    """Its methods raise `Refused` if the store is set up wrongly, and `Unavailable` if it cannot be asked.

    `authorization` returns the store's login, and is called for each request.
    """

    def __init__(self, store: Store, authorization: Callable[[], Awaitable[bytes]]) -> None:
        self.store = store
        self._authorization = authorization

    async def signer(self) -> Signer:
        """Return what makes addresses in the store."""
        return Signer(self.store, await self._authorization(), now_ms=SystemClock().now_ms())

    async def length(self, file: str) -> int | None:
        """Return the length of a file, or None if the store lacks it. It asks with GET: some stores forbid HEAD."""
        answer = await self.request("GET", file, headers={"range": "bytes=0-0"})
        if answer.is_missing:
            return None
        if (length := length_of(answer.status, answer.headers)) is None:
            raise self.failure(answer)
        return length

    async def read(self, file: str, *, bytes_max: int) -> bytes | None:
        """Return the beginning of a file, or None if the store lacks it."""
        answer = await self.request("GET", file, bytes_max=bytes_max)
        if not (answer.is_success or answer.is_missing):
            raise self.failure(answer)
        return answer.body if answer.is_success else None

    async def write(self, file: str, content: bytes) -> None:
        """Create a file. One that exists may stay as it is."""
        answer = await self.request("PUT", file, content=content)
        if not (answer.is_success or answer.status == HTTPStatus.PRECONDITION_FAILED):
            raise self.failure(answer)

    async def check_lacks(self, file: str) -> None:
        """Fail unless the store takes the login, and denies that it has a file which was never uploaded."""
        answer = await self.request("GET", file)
        if answer.is_success:
            raise refuse(Reason.CONFLICT, no_store(answer.status))
        if answer.status == HTTPStatus.FORBIDDEN:  # a store that hides its listing may say so for 404
            await self.delete(file)
        elif not answer.is_missing:
            raise self.failure(answer)

    async def delete(self, file: str) -> None:
        """Delete a file, if it exists."""
        answer = await self.request("DELETE", file)
        if not (answer.is_success or answer.is_missing):
            raise self.failure(answer)

    async def manifests(self, *, after: str) -> tuple[list[str], bool]:
        """Return the ids after this one of backups that have a manifest, in their order, and whether there are more."""
        answer = await self.send("GET", (await self.signer()).listing(after=after), bytes_max=_LISTING_BYTES_MAX)
        if answer.is_missing:  # nginx makes the folder with its first file
            return [], False
        if not answer.is_success:
            raise self.failure(answer)
        if not answer.body.rstrip().endswith((b"]", b"</ListBucketResult>")):
            cure = "write an address on S3 as https://SERVER/BUCKET, and in nginx set `autoindex_format json`"
            raise refuse(Reason.CONFLICT, f"the backup store answers with no whole list of its files: {cure}")
        ids = {found.decode() for found in _LISTED.findall(answer.body)}
        return sorted(one for one in ids if one > after), b"<IsTruncated>true<" in answer.body

    async def request(
        self,
        method: str,
        file: str,
        *,
        headers: Mapping[str, str] | None = None,
        content: bytes = b"",
        bytes_max: int = 0,
    ) -> Answer:
        """Send a request about a file, with the store's login."""
        signer, sent = await self.signer(), dict(headers or {})
        sent |= {"authorization": signer.header.decode()} if signer.header else {}
        sent |= CONDITION if method == "PUT" and self.store.conditional else {}
        return await self.send(method, signer.address(method, file), headers=sent, content=content, bytes_max=bytes_max)

    async def send(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str] | None = None,
        content: bytes = b"",
        bytes_max: int = 0,
    ) -> Answer:
        """Send a request as it is. Of a body, which may be a whole disk, `bytes_max` are read."""
        sent = {"accept-encoding": "identity", **(headers or {})}
        try:
            async with (
                httpx.AsyncClient(
                    verify=self._tls,
                    timeout=_REQUEST_S,
                    trust_env=not is_this_machine(httpx.URL(url).host),
                    event_hooks={"request": [] if self.store.name == CONFIGURED else [_refuse_metadata]},
                ) as client,
                # Hosts follow the redirects of a download too. httpx gives the password to no other server.
                client.stream(
                    method, url, headers=sent, content=content or None, follow_redirects=method == "GET"
                ) as got,
            ):
                body, wanted_bytes = bytearray(), bytes_max if got.is_success else BODY_BYTES_MAX
                pieces = got.aiter_raw()
                async with contextlib.aclosing(pieces):  # type: ignore[type-var]  # httpx types it as an iterator
                    while len(body) < wanted_bytes and (piece := await anext(pieces, b"")):
                        body += piece
                return Answer(
                    method=method, status=got.status_code, headers=got.headers, body=bytes(body[:wanted_bytes])
                )
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            why = str(error) or type(error).__name__
            address = "`store_url`" if self.store.name == CONFIGURED else f"the address of store {self.store.name}"
            cure = "it has no TLS, so write http:// in" if "WRONG_VERSION_NUMBER" in why else "start it, or correct"
            raise Unavailable(f"the backup store does not answer ({why}): {cure} {address}") from None

    def failure(self, answer: Answer) -> BetterComputeError:
        """Return the error for an answer that was not wanted."""
        said = f"the backup store answers {answer.method} with {answer.status}"
        if answer.is_success:
            return refuse(Reason.CONFLICT, f"{said}, but without the file's length: let it send Content-Length")
        fault = fault_of(answer.method, answer.status, answer.body)
        message = fault.message
        if self.store.name == CONFIGURED:
            cure = "see its log, and try again" if fault.passes else "let it take PUT, GET and DELETE at `store_url`"
            if fault.reason == "store-unauthorized":
                cure = "correct the password in the secret that `store_authorization` names"
            message = message if fault.reason == "store-full" else f"{said}: {cure}"
        return Unavailable(message) if fault.passes else refuse(Reason.CONFLICT, message)

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        return as_lenient_as_curl(ssl.create_default_context())


async def _refuse_metadata(request: httpx.Request) -> None:
    """A store that a token has added must not be a way to the credentials of the control plane's machine."""
    try:
        infos = await asyncio.get_running_loop().getaddrinfo(request.url.host, None)
    except (OSError, UnicodeError):
        return  # a proxy may know the name
    for *_, address in infos:
        if refusal_of(ip_address(str(address[0]).partition("%")[0])) not in (None, Refusal.LOOPBACK):
            raise refuse(Reason.BAD_REQUEST, f"{request.url.host} is no address of a store: give the store's own")
