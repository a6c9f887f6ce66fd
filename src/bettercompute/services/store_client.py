"""The control plane's requests to backup storage (a *store*): an S3 bucket, or a web server such as nginx.

A *manifest* is the file that describes one backup. A *marker* is a file beside the manifests that records the upload of
an image. A large file is stored in numbered *parts*. No error message shows a URL or the login.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final

import httpx

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.object_storage import CONFIGURED, MANIFESTS, Store, StoreKind, length_of, md5_of, no_store
from bettercompute.pki.web_trust import as_lenient_as_curl
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.store_addresses import PAGE_KEYS, Signer
from bettercompute.system import SystemClock
from bettercompute.transport.proxy import is_this_machine
from bettercompute.transport.refused_addresses import Refusal, refusal_of
from bettercompute.vms.backups import buckets
from bettercompute.vms.backups.backup_chains import ID_FORM
from bettercompute.vms.backups.buckets import Bucket, Listing
from bettercompute.vms.backups.store_faults import BODY_BYTES_MAX, MISSING, fault_of
from bettercompute.vms.images.image_copies import PREFIX, Upload

__all__ = ["Answer", "StoreClient"]

_REQUEST_S: Final = 10.0
# The pauses before the further tries of a request. They are short, because a caller may be waiting.
_PAUSES_S: Final = (0.0, 0.25, 1.0)
# No retry begins later than this after the first try, so a store that never answers costs only one timeout.
_RETRY_WITHIN_S: Final = 2.0
# A bucket answers with empty pages while it passes over delete markers. This bounds one that never stops.
_PAGES_MAX: Final = 1_000
# A continuous backup of one server may need `_PAGES_MAX` pages, and the files of replaced servers remain too.
_FOLDER_PAGES_MAX: Final = 10 * _PAGES_MAX
_SETTING_BYTES_MAX: Final = 1 << 20
# nginx lists a whole folder at once, with about 100 bytes for each file.
_LISTING_BYTES_MAX: Final = 128 << 20
# An *index* is nginx's JSON listing of a folder.
_MANIFEST_IN_INDEX: Final = re.compile(rf'"({ID_FORM})\.json"'.encode())
_MARKER_IN_INDEX: Final = re.compile(rf'"({PREFIX}[0-9a-f-]+)"'.encode())
_MANIFEST_IN_BUCKET: Final = re.compile(rf"(?:.*/)?{MANIFESTS}({ID_FORM})\.json")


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

    @property
    def is_transient(self) -> bool:
        """Whether the request failed, but may succeed if it is retried."""
        return not self.is_success and fault_of(self.method, self.status, self.body).passes


class _ConnectionBroke(Unavailable):
    """The connection was refused or cut, which is not a timeout."""


class TlsFailed(_ConnectionBroke):
    """The store has no TLS, or a certificate that is not trusted. Waiting does not help."""


class StoreClient:
    """The client of one store.

    Its methods raise `Refused` if the store is set up wrongly, and `Unavailable` if it cannot be reached.
    After a transient fault, each request is tried again for up to two seconds.
    `authorization` returns the store's login, and is called for each request.
    """

    def __init__(self, store: Store, authorization: Callable[[], Awaitable[bytes]]) -> None:
        self.store = store
        self._authorization = authorization

    async def signer(self) -> Signer:
        """Return the signer of URLs for this backup storage."""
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
        """Create a file. If it exists, the store may keep the old content, which is not an error."""
        answer = await self.request("PUT", file, content=content)
        if not (answer.is_success or answer.status == HTTPStatus.PRECONDITION_FAILED):
            raise self.failure(answer)

    async def check_lacks(self, file: str) -> None:
        """Check that the store accepts the login, and reports a file that was never uploaded as missing."""
        answer = await self.request("GET", file)
        if answer.is_success:  # a server that serves a nonexistent file is no backup storage
            raise conflict(Code.BACKUP_STORAGE_UNUSABLE, no_store(answer.status))
        # A store that hides its listing may answer 403 instead of 404. A DELETE then tests the login.
        if answer.status == HTTPStatus.FORBIDDEN:
            await self.delete(file)
        elif not answer.is_missing:
            raise self.failure(answer)

    async def delete(self, file: str) -> None:
        """Delete a file, if it exists."""
        answer = await self.request("DELETE", file)
        if not (answer.is_success or answer.is_missing):
            raise self.failure(answer)

    async def manifests(self, *, after: str, page_keys: int = PAGE_KEYS, at_least: int = 1) -> tuple[list[str], bool]:
        """Return the sorted ids after `after` of the backups that have a manifest, and whether there may be more.

        The list has `at_least` ids or more, unless it is the end of the listing.
        """
        if self.store.kind is not StoreKind.S3:
            all_ids = await self._search_index(_MANIFEST_IN_INDEX)
            return sorted(backup_id for backup_id in all_ids if backup_id > after), False
        ids: set[str] = set()
        token = ""
        for _ in range(_PAGES_MAX):
            _, page = await self._page(after=after, continuation_token=token, page_keys=page_keys)
            listed_ids = {match[1] for key in page.keys if (match := _MANIFEST_IN_BUCKET.fullmatch(key))}
            ids |= {backup_id for backup_id in listed_ids if backup_id > after}
            if len(ids) >= at_least or not page.is_truncated:
                return sorted(ids), page.is_truncated
            if _is_stuck(page, sent_token=token):
                break
            token = page.continuation_token
        raise _endless_listing()

    async def image_uploads(self) -> list[Upload]:
        """Return the uploads of images that have a marker, complete or not."""
        is_bucket = self.store.kind is StoreKind.S3
        names = await self._list_bucket(after=PREFIX) if is_bucket else await self._search_index(_MARKER_IN_INDEX)
        return [upload for name in sorted(names) if (upload := Upload.of_marker(name.rpartition("/")[2]))]

    async def names(self, folder: str) -> list[str]:
        """Return the paths of all files below a folder of a store on S3. `folder` is empty or ends with a slash."""
        return sorted(await self._list_bucket(after="", folder=folder, pages_max=_FOLDER_PAGES_MAX))

    async def _list_bucket(self, *, after: str, folder: str = MANIFESTS, pages_max: int = _PAGES_MAX) -> set[str]:
        names: set[str] = set()
        token = ""
        for _ in range(pages_max):
            bucket, page = await self._page(after=after, continuation_token=token, page_keys=PAGE_KEYS, folder=folder)
            names |= {key.removeprefix(bucket.prefix) for key in page.keys}
            if not page.is_truncated:
                return names
            if _is_stuck(page, sent_token=token):
                break
            token = page.continuation_token
        raise _endless_listing()

    async def listed_lengths(self, first: str) -> dict[str, int]:
        """Return by name the lengths of the part `first` and of its file's later parts, from one page of a listing.

        The result is empty except on S3, because only S3 can list a range of files. A listing may lag behind, so it
        never proves that a part is missing.
        """
        if self.store.kind is not StoreKind.S3:
            return {}
        signer = await self.signer()
        shared_by_parts = first.rpartition("-")[0]  # a file's parts differ only after the last hyphen
        just_before_first = first[:-1]  # `start-after` is exclusive
        for bucket in buckets.list_candidate_buckets(self.store.url):
            query = {"prefix": bucket.prefix + shared_by_parts, "start-after": bucket.prefix + just_before_first}
            address = signer.bucket_address(bucket, {"list-type": "2", "max-keys": str(PAGE_KEYS), **query})
            answer = await self.send("GET", address, bytes_max=_LISTING_BYTES_MAX)
            if answer.is_success and (listing := buckets.parse_listing(answer.body)):
                return {key.removeprefix(bucket.prefix): length for key, length in listing.lengths.items()}
        return {}

    async def bucket(self) -> Bucket:
        """Return the bucket of a store on S3."""
        bucket, _ = await self._page(after="", continuation_token="", page_keys=1)
        return bucket

    async def setting(self, bucket: Bucket, name: str) -> Answer:
        """Ask for a setting of the bucket, such as `versioning`. The store may not know it, or may refuse."""
        address = (await self.signer()).bucket_address(bucket, {name: ""})
        answer = await self.send("GET", address, bytes_max=_SETTING_BYTES_MAX)
        if answer.is_transient:
            raise self.failure(answer)
        return answer

    async def _search_index(self, form: re.Pattern[bytes]) -> set[str]:
        answer = await self.send("GET", (await self.signer()).listing(after=""), bytes_max=_LISTING_BYTES_MAX)
        if answer.is_missing:  # nginx makes the folder with its first file
            return set()
        if not answer.is_success:
            raise self.failure(answer)
        if not answer.body.rstrip().endswith(b"]"):
            raise _no_listing("in nginx, set `autoindex_format json`")
        return {found.decode() for found in form.findall(answer.body)}

    async def _page(
        self, *, after: str, continuation_token: str, page_keys: int, folder: str = MANIFESTS
    ) -> tuple[Bucket, Listing]:
        """Return one page of an S3 listing, from the first of the URL's candidate buckets that answers with one."""
        signer = await self.signer()
        failures = []
        for bucket in buckets.list_candidate_buckets(self.store.url):
            url = signer.listing(
                after=after, bucket=bucket, continuation_token=continuation_token, page_keys=page_keys, folder=folder
            )
            answer = await self.send("GET", url, bytes_max=_LISTING_BYTES_MAX)
            if answer.is_transient:
                raise self.failure(answer)
            if not answer.is_success:
                failures.append(self.failure(answer))
            elif listing := buckets.parse_listing(answer.body):
                return bucket, listing
        raise failures[0] if failures else _no_listing("write its address as https://SERVER/BUCKET")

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
        signer = await self.signer()
        sent = dict(headers or {})
        if signer.header:
            sent["authorization"] = signer.header.decode()
        md5 = md5_of(content) if method == "PUT" else b""
        if md5:
            sent |= signer.upload_headers(md5)
        address = signer.address(method, file, md5=md5)
        return await self.send(method, address, headers=sent, content=content, bytes_max=bytes_max)

    async def send(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str] | None = None,
        content: bytes = b"",
        bytes_max: int = 0,
        retries: bool = True,
    ) -> Answer:
        """Send a request unchanged. Read at most `bytes_max` of the response body, which may be a whole disk."""
        sent = {"accept-encoding": "identity", **(headers or {})}
        pauses_s = list(_PAUSES_S if retries else ())
        until_s = time.monotonic() + _RETRY_WITHIN_S

        def may_retry() -> bool:
            return bool(pauses_s) and time.monotonic() + pauses_s[0] < until_s

        while True:
            try:
                answer = await self._send_once(method, url, sent, content=content, bytes_max=bytes_max)
            except _ConnectionBroke:
                if not may_retry():
                    raise
            else:
                if not (answer.is_transient and may_retry()):
                    return answer
            await asyncio.sleep(pauses_s.pop(0))

    async def _send_once(
        self, method: str, url: str, sent: Mapping[str, str], *, content: bytes, bytes_max: int
    ) -> Answer:
        try:
            async with (
                httpx.AsyncClient(
                    verify=self._tls,
                    timeout=self.timeout_s(len(content)),
                    trust_env=not is_this_machine(httpx.URL(url).host),
                    event_hooks={"request": [] if self._is_from_config_file else [_refuse_metadata]},
                ) as client,
                # Hosts follow the redirects of a download too. httpx gives the password to no other server.
                client.stream(
                    method, url, headers=sent, content=content or None, follow_redirects=method == "GET"
                ) as response,
            ):
                body = bytearray()
                wanted_bytes = bytes_max if response.is_success else BODY_BYTES_MAX
                chunks = response.aiter_raw()
                async with contextlib.aclosing(chunks):  # type: ignore[type-var]  # httpx types it as an iterator
                    while len(body) < wanted_bytes and (chunk := await anext(chunks, b"")):
                        body += chunk
                return Answer(
                    method=method,
                    status=response.status_code,
                    headers=response.headers,
                    body=bytes(body[:wanted_bytes]),
                )
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            raise self._no_answer(error) from None

    def timeout_s(self, sent_bytes: int) -> float:  # noqa: ARG002 - for subclasses
        """Return how long a request with so large a body may stall."""
        return _REQUEST_S

    def _no_answer(self, error: Exception) -> Unavailable:
        why = str(error) or type(error).__name__
        summary = f"the backup storage does not answer ({why})"
        address = "`store_url`" if self._is_from_config_file else f"the address of backup storage {self.store.name}"
        if "WRONG_VERSION_NUMBER" in why:
            return TlsFailed(f"{summary}: it has no TLS, so write http:// in {address}")
        if "CERTIFICATE_VERIFY_FAILED" in why:
            return TlsFailed(f"{summary}: name its CA's file in SSL_CERT_FILE, or correct its certificate or {address}")
        kind = _ConnectionBroke if isinstance(error, httpx.NetworkError | httpx.RemoteProtocolError) else Unavailable
        return kind(f"{summary}: start it, or correct {address}")

    def failure(self, answer: Answer) -> BetterComputeError:
        """Return the error for an answer that was not wanted."""
        summary = f"the backup storage answers {answer.method} with {answer.status}"
        if answer.is_success:
            problem = f"{summary}, but without the file's length"
            return conflict(Code.BACKUP_STORAGE_UNUSABLE, problem, "let it send Content-Length")
        fault = fault_of(answer.method, answer.status, answer.body)
        is_transient = fault.passes
        # The fixes for a store from the configuration file name the settings there.
        if not self._is_from_config_file or fault.reason == "store-full":
            message = fault.message
        elif fault.reason == "store-unauthorized":
            message = f"{summary}: correct the password in the secret that `store_authorization` names"
        elif is_transient:
            message = f"{summary}: see its log, and try again"
        else:
            message = f"{summary}: let it take PUT, GET and DELETE at `store_url`"
        return Unavailable(message) if is_transient else conflict(Code.BACKUP_STORAGE_UNUSABLE, message)

    @property
    def _is_from_config_file(self) -> bool:
        return self.store.name == CONFIGURED

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        return as_lenient_as_curl(ssl.create_default_context())


def _is_stuck(page: Listing, *, sent_token: str) -> bool:
    """Return whether a truncated page lacks a new continuation token, so that the next page cannot be requested."""
    return page.continuation_token in ("", sent_token)


def _endless_listing() -> BetterComputeError:
    return conflict(
        Code.BACKUP_STORAGE_UNUSABLE,
        "the backup storage does not get to the end of its listing",
        "it must support the continuation tokens of ListObjectsV2, and a lifecycle rule should remove expired "
        "delete markers",
    )


def _no_listing(fix: str) -> BetterComputeError:
    return conflict(Code.BACKUP_STORAGE_UNUSABLE, "the backup storage answers with no complete list of its files", fix)


async def _refuse_metadata(request: httpx.Request) -> None:
    """Refuse a request to a cloud metadata address, or to another address that cannot be backup storage.

    Storage that was added through the API must not expose the credentials of the control plane's machine.
    """
    try:
        infos = await asyncio.get_running_loop().getaddrinfo(request.url.host, None)
    except OSError, UnicodeError:
        return  # a proxy may know the name
    for *_, address in infos:
        without_zone = str(address[0]).partition("%")[0]
        if refusal_of(ip_address(without_zone)) not in (None, Refusal.LOOPBACK):
            raise refuse(Reason.BAD_REQUEST, f"{request.url.host} is no address of backup storage: give its own")
