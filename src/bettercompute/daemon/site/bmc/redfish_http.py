"""Exchange JSON with one Redfish BMC, and never follow its links or redirects to another host.

Each request has a connection of its own, because reused connections break. Basic authentication is preferred, because a
BMC has few sessions, and a killed agent's sessions stay open until they expire.

The *pin* is the SHA-256 of the only TLS certificate that is accepted from the BMC.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import json
import os
import re
import ssl
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import httpx

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.handlers._record_replay import query_or_replay
from bettercompute.daemon.recording.privacy import without_location
from bettercompute.daemon.recording.query_recorder import CURRENT, decode_bytes, encode_bytes
from bettercompute.daemon.site.bmc.port import (
    AUTH,
    BAD_ANSWER,
    BUSY,
    NEW_PASSWORD_NEEDED,
    REFUSED,
    RESPONSE_TIMEOUT_S,
    SILENCE_S,
    UNREACHABLE,
    BmcTimeout,
)
from bettercompute.metal.bmc_address import BmcAddress
from bettercompute.protocol.addresses import authority_of
from bettercompute.text.quoting import printable, shown

__all__ = ["BodyRefused", "PasswordExpired", "RedfishHttp", "Resource"]

_ANSWER_BYTES_MAX: Final = 1 << 20
_EXPLANATION_CHARACTERS_MAX: Final = 200
_LINK_CHARACTERS_MAX: Final = 1024
_REDIRECTS_MAX: Final = 3
_REDIRECTS: Final = frozenset({301, 302, 307, 308})
_READ_TRIES: Final = 3
# A read is retried only within this time, so a slow failure, such as a DNS timeout, is not repeated.
_RETRIES_WITHIN_S: Final = 3.0
_STALE_ETAG_STATUSES: Final = frozenset({HTTPStatus.PRECONDITION_FAILED, HTTPStatus.PRECONDITION_REQUIRED})
_READ_PAUSE_S: Final = 0.2
_TRANSIENT_STATUSES: Final = frozenset({409, 429, 500, 502, 503, 504})
_BAD_BODY: Final = frozenset({HTTPStatus.BAD_REQUEST, HTTPStatus.UNPROCESSABLE_ENTITY})
# Without one of these messages, the status 400 may only mean that the machine is in its self-test.
_PERMANENT_MESSAGE_IDS: Final = frozenset(
    {"PropertyMissing", "PropertyNotWritable", "PropertyUnknown", "PropertyValueNotInList", "UnsupportedOperation"}
)
_PASSWORD_EXPIRED: Final = "PasswordChangeRequired"  # noqa: S105 - a message's name
# An iDRAC sends this message instead of `_PASSWORD_EXPIRED`, and then lets nobody read the account.
_FACTORY_PASSWORD: Final = "SWC1908"  # noqa: S105 - a message's name
_NO_FREE_SESSION: Final = frozenset({"SessionLimitExceeded", "RAC0218"})
# Only after these is a login repeated. With any other status, the BMC may have counted a wrong password.
_LOGIN_RETRY_STATUSES: Final = frozenset({HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE})
_RECORDED_HEADERS: Final = ("etag", "location", "server", "www-authenticate", "x-auth-token")


@dataclass(frozen=True, slots=True)
class Resource:
    """A JSON object. Any field may be missing, null or of another type, and then reads as empty."""

    body: Mapping[str, Any]
    path: str = ""
    etag: str = ""

    def part(self, name: str) -> Resource:
        """Return a nested object."""
        value = self.body.get(name)
        return Resource(value if isinstance(value, dict) else {})

    def parts(self, name: str) -> list[Resource]:
        """Return the objects of a list."""
        return [Resource(item) for item in self._list(name) if isinstance(item, dict)]

    def text(self, name: str) -> str:
        """Return a string."""
        value = self.body.get(name)
        return value if isinstance(value, str) else ""

    def texts(self, name: str) -> list[str]:
        """Return the strings of a list."""
        return [item for item in self._list(name) if isinstance(item, str)]

    def link(self, name: str) -> str:
        """Return where a field points."""
        return self.part(name).text("@odata.id")

    def _list(self, name: str) -> list[Any]:
        value = self.body.get(name)
        return value if isinstance(value, list) else []


@dataclass(frozen=True, slots=True)
class _Answer:
    status: int
    headers: httpx.Headers
    content: bytes

    @property
    def details(self) -> list[Resource]:
        """Return the messages of an error. Some BMCs put them at the top level of the body, not under `error`."""
        body = Resource(_json_object(self.content) or {})
        return [each for holder in (body.part("error"), body) for each in holder.parts("@Message.ExtendedInfo")]

    def detail(self, names: Collection[str]) -> Resource | None:
        """Return the first message with one of these names, in any version of its registry."""
        return next((each for each in self.details if each.text("MessageId").rpartition(".")[2] in names), None)


class BodyRefused(HandlerFailed):
    """A write was refused because of its body. A body with other fields may succeed."""


class PasswordExpired(HandlerFailed):
    """The BMC demands a new password."""

    account = ""
    """The link to the account, if the BMC has given one."""


class _Dropped(HandlerFailed):
    """The connection ended before the answer did."""


class RedfishHttp:
    """An HTTP client whose methods raise `HandlerFailed`. Without a pin, it pins the first certificate."""

    def __init__(self, address: BmcAddress, *, pin: bytes) -> None:
        self.certificate_sha256 = b""
        """Of the certificate that the BMC has last shown, even if it was rejected. Empty: none yet."""
        self.asks_for_basic = False
        """Whether a refusal has named Basic authentication as a way to log in."""
        self._origin = httpx.URL(scheme="https", host=address.host, port=address.port, path="/")
        self._name = authority_of(address.host, address.port)
        self._pin = pin
        self._authorization: dict[str, str] = {}
        self._session_link = ""
        self._reopen_session: Callable[[], Awaitable[None]] | None = None  # None until a session login was tried
        self._secrets: list[str] = []
        self._tls = self._pinned_context()

    def authorize(self, user: str, password: bytes) -> None:
        """Send this login with every request from now on."""
        token = base64.b64encode(user.encode() + b":" + password).decode()
        self._authorization = {"authorization": f"Basic {token}"}
        self.conceal(token)
        self.conceal(password.decode(errors="replace"))

    async def open_session(self, link: str, user: str, password: bytes) -> None:
        """Close the present session, open one in the collection at `link`, and use it from now on."""
        await self.close_session()
        self._authorization = {}
        self._reopen_session = partial(self.open_session, link, user, password)
        text = password.decode(errors="replace")
        self.conceal(text)
        answer = await self._follow_redirects("POST", link, {"UserName": user, "Password": text})
        if answer.detail(_NO_FREE_SESSION):
            raise HandlerFailed(
                BUSY,
                f"{self._name} has refused Basic authentication and has no free session: close some on its web page, "
                "or wait until they expire",
            )
        if answer.status in _LOGIN_RETRY_STATUSES:
            raise HandlerFailed(BUSY, self._describe_response(answer, f"POST {shown(link)}"))
        token = answer.headers.get("x-auth-token", "")
        if not (httpx.codes.is_success(answer.status) and token and token.isascii() and token.isprintable()):
            raise self._login_refused(answer)
        self.conceal(token)
        self._authorization = {"x-auth-token": token}
        # The location may name the BMC by a host name that the agent does not use.
        location = re.sub(r"^https?://[^/]*", "", answer.headers.get("location", ""))
        self._session_link = location or Resource(_json_object(answer.content) or {}).text("@odata.id")

    async def close_session(self) -> None:
        """Close the session, if one is open. After a failure its link is kept, so that the call can be repeated."""
        if self._session_link:
            answer = await self._follow_redirects("DELETE", self._session_link)
            if answer.status in _TRANSIENT_STATUSES:
                raise HandlerFailed(BUSY, self._describe_response(answer, "the logout"))
            self._session_link = ""

    def conceal(self, secret: str) -> None:
        """Keep a value out of messages. A BMC's error may quote the value that it refuses."""
        self._secrets.append(secret)

    async def get(self, link: str, *, logging_in: bool = False) -> Resource:
        """Read a resource.

        With `logging_in`, the status 403 counts as a refused login, as some BMCs use it. After the login, 403 only
        means a missing privilege.
        """
        answer = await self._read(link)
        if logging_in and answer.status == HTTPStatus.FORBIDDEN:
            raise self._login_refused(answer)
        self._raise_for_status(answer, f"GET {shown(link)}")
        body = _json_object(answer.content)
        if body is None:
            raise HandlerFailed(
                BAD_ANSWER, f"the answer of {self._name} for {shown(link)} is no JSON object: is it a Redfish BMC?"
            )
        etag = (answer.headers.get("etag") or Resource(body).text("@odata.etag")).strip()
        return Resource(body, link, etag if etag.isascii() and etag.isprintable() else "")

    async def patch(self, resource: Resource, changes: Mapping[str, Any]) -> None:
        """Change fields of a resource."""
        await self._write("PATCH", resource.path, changes, etag=resource.etag, owner=resource.path)

    async def post(self, link: str, parameters: Mapping[str, Any], *, owner: Resource) -> None:
        """Run an action of a resource."""
        await self._write("POST", link, parameters, etag="", owner=owner.path)

    async def _read(self, link: str) -> _Answer:
        """GET a link. Retry at once after a transient fault, so that callers can skip a resource that keeps failing."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + _RETRIES_WITHIN_S
        for _ in range(_READ_TRIES - 1):
            try:
                answer = await self._request("GET", link)
            except _Dropped:
                if clock() > deadline:
                    raise
            else:
                is_empty = httpx.codes.is_success(answer.status) and answer.content.strip() in {b"", b"{}", b"null"}
                is_transient = is_empty or answer.status in _TRANSIENT_STATUSES
                if not is_transient or clock() > deadline:
                    return answer
            await asyncio.sleep(_READ_PAUSE_S)
        return await self._request("GET", link)

    async def _write(self, method: str, link: str, body: Mapping[str, Any], *, etag: str, owner: str) -> None:
        """Send a write. If the BMC rejects the ETag, retry with a fresh one from the resource at the link `owner`."""
        try:
            answer = await self._request(method, link, body, etag)
            if answer.status in _STALE_ETAG_STATUSES:
                fresh = (await self.get(owner)).etag
                for retry_etag in _etags_to_retry(fresh, rejected=etag):
                    answer = await self._request(method, link, body, retry_etag)
                    if answer.status not in _STALE_ETAG_STATUSES:
                        break
        except _Dropped as dropped:  # the BMC may have applied the write, so the caller must read before a retry
            raise HandlerFailed(BUSY, dropped.message) from None
        request = f"{method} {shown(link)}"
        if answer.status == HTTPStatus.PRECONDITION_FAILED:  # the ETag keeps changing, as during a self-test
            raise HandlerFailed(BUSY, self._describe_response(answer, request))
        if answer.status in _BAD_BODY:
            is_transient = answer.status == HTTPStatus.BAD_REQUEST and not answer.detail(_PERMANENT_MESSAGE_IDS)
            raise BodyRefused(BUSY if is_transient else REFUSED, self._describe_response(answer, request))
        self._raise_for_status(answer, request)

    def _raise_for_status(self, answer: _Answer, request: str) -> None:
        if answer.status == HTTPStatus.UNAUTHORIZED:
            raise self._login_refused(answer)
        if not httpx.codes.is_success(answer.status):
            raise HandlerFailed(
                BUSY if answer.status in _TRANSIENT_STATUSES else REFUSED, self._describe_response(answer, request)
            )

    def _describe_response(self, answer: _Answer, request: str) -> str:
        return f"{self._name} has answered {request} with status {answer.status}{self._explanation(answer)}"

    def _login_refused(self, answer: _Answer) -> HandlerFailed:
        has_sent_password = bool(self._authorization or self._reopen_session)
        if has_sent_password and answer.detail({_FACTORY_PASSWORD}):
            return PasswordExpired(
                NEW_PASSWORD_NEEDED,
                f"{self._name} still has its factory password, and demands a new one: set one on its web page, and "
                "store it with `machines add NAME --bmc-password-file FILE --replace-passwords`",
            )
        if has_sent_password and (detail := answer.detail({_PASSWORD_EXPIRED})):
            expired = PasswordExpired(
                NEW_PASSWORD_NEEDED,
                f"{self._name} demands a new password, and does not say before that whose BMC it is: check the "
                "address, and run `machines rotate NAME --factory-password`",
            )
            expired.account = next(iter(detail.texts("MessageArgs")), "")
            return expired
        return HandlerFailed(
            AUTH,
            f"{self._name} has refused the login{self._explanation(answer)}: correct user and password with "
            "`machines add --replace-passwords` first, because more wrong logins may lock the account",
        )

    def _explanation(self, answer: _Answer) -> str:
        error = Resource(_json_object(answer.content) or {}).part("error")
        details = [each.text("Message") or each.text("MessageId") for each in answer.details]
        text = self._redacted(" ".join(details).strip() or error.text("message"))
        return f" ({text})" if text else ""

    def _redacted(self, text: str) -> str:
        for secret in sorted(filter(None, self._secrets), key=len, reverse=True):  # one may contain a shorter one
            text = text.replace(secret, "***")
        return printable(text[:_EXPLANATION_CHARACTERS_MAX])

    async def _request(self, method: str, link: str, body: Mapping[str, Any] | None = None, etag: str = "") -> _Answer:
        """Send a request. Reopen the session if the BMC has lost it, as it does when it restarts."""
        answer = await self._follow_redirects(method, link, body, etag)
        if answer.status != HTTPStatus.UNAUTHORIZED:
            return answer
        self.asks_for_basic |= "basic" in answer.headers.get("www-authenticate", "").lower()
        if self._reopen_session is None or answer.detail({_PASSWORD_EXPIRED, _FACTORY_PASSWORD}):
            return answer
        await self._reopen_session()
        return await self._follow_redirects(method, link, body, etag)

    async def _follow_redirects(
        self, method: str, link: str, body: Mapping[str, Any] | None = None, etag: str = ""
    ) -> _Answer:
        url = self._origin
        for _ in range(_REDIRECTS_MAX + 1):
            url = self._resolve(url, link)
            answer = await self._taped_exchange(method, url, body, etag)
            if answer.status not in _REDIRECTS:
                return answer
            link = answer.headers.get("location", "")
        raise HandlerFailed(BAD_ANSWER, f"{self._name} redirects more than {_REDIRECTS_MAX} times")

    def _resolve(self, base: httpx.URL, link: str) -> httpx.URL:
        """Return the URL of a link. Refuse one that leaves this BMC, because the request would carry the login."""
        origin = self._origin
        try:
            url = base.join(link) if 0 < len(link) <= _LINK_CHARACTERS_MAX else None
            if url and (url.scheme, url.raw_host, url.port) == (origin.scheme, origin.raw_host, origin.port):
                return origin.copy_with(raw_path=url.raw_path)
        except httpx.InvalidURL, ValueError:
            pass
        raise HandlerFailed(
            BAD_ANSWER, f"{self._name} points to {shown(self._redacted(link))}, which is not on it and is not followed"
        )

    async def _taped_exchange(self, method: str, url: httpx.URL, body: Mapping[str, Any] | None, etag: str) -> _Answer:
        """Send one request, and add it to the current recording (`tape`), if any. A replay answers from the tape."""

        def store(answer: _Answer) -> dict[str, Any]:
            headers = {name: answer.headers[name] for name in _RECORDED_HEADERS if name in answer.headers}
            if tape := CURRENT.get():
                for secret in (*self._secrets, headers.get("x-auth-token", "")):
                    tape.secrets.add_secret(secret)
            return {"status": answer.status, "headers": headers, "body": without_location(encode_bytes(answer.content))}

        def load(stored: Mapping[str, Any]) -> _Answer:
            headers = httpx.Headers(stored.get("headers"), encoding="utf-8")
            return _Answer(stored["status"], headers, decode_bytes(stored.get("body", "")))

        sent = {name: "..." if "Password" in name else value for name, value in (body or {}).items()}
        question = f"{method} {url.raw_path.decode()}" + (f" {json.dumps(sent)}" if sent else "")
        send = partial(self._exchange, method, url, body, etag)
        return await query_or_replay(question, send, store=store, load=load, absent={"status": HTTPStatus.NOT_FOUND})

    async def _exchange(self, method: str, url: httpx.URL, body: Mapping[str, Any] | None, etag: str) -> _Answer:
        headers = {
            "accept": "application/json",
            "accept-encoding": "identity",
            "connection": "close",
            "odata-version": "4.0",
            **self._authorization,
            **({"if-match": etag} if etag else {}),
        }
        sockets = contextlib.AsyncExitStack()
        limit = asyncio.timeout(SILENCE_S)  # for connecting; after the TLS handshake, `trace` sets the response's limit
        is_connected = False

        async def trace(event: str, details: Mapping[str, Any]) -> None:
            nonlocal is_connected
            # httpx leaves its socket open if it is cancelled during the handshake, which is where a silent BMC stops.
            if event == "connection.connect_tcp.complete":
                sockets.push_async_callback(details["return_value"].aclose)
            elif event == "connection.start_tls.complete" and not limit.expired():
                is_connected = True
                limit.reschedule(asyncio.get_running_loop().time() + RESPONSE_TIMEOUT_S)

        request = httpx.Request(method, url, headers=headers, json=body, extensions={"trace": trace})
        try:
            # A bare transport knows no proxy, cookie or redirect.
            async with sockets, limit, httpx.AsyncHTTPTransport(verify=self._tls) as transport:
                response = await transport.handle_async_request(request)
                return _Answer(response.status_code, response.headers, await self._content(response))
        except TimeoutError:
            if is_connected:
                raise BmcTimeout(
                    f"{self._name} has not answered {method} {shown(self._redacted(url.path))} "
                    f"in {RESPONSE_TIMEOUT_S:.0f} s: try again, or restart the BMC"
                ) from None
            raise HandlerFailed(
                UNREACHABLE, f"{self._name} has not answered in {SILENCE_S:.0f} s: check its address and its cable"
            ) from None
        except (httpx.HTTPError, OSError) as error:
            raise self._failure(error) from None

    async def _content(self, response: httpx.Response) -> bytes:
        content = bytearray()
        try:
            async for chunk in response.aiter_raw():
                content += chunk
                if len(content) > _ANSWER_BYTES_MAX:
                    raise HandlerFailed(BAD_ANSWER, f"an answer of {self._name} is longer than 1 MiB")
        except httpx.TransportError:
            if response.is_success:  # otherwise the status says enough, and a refused login must not be repeated
                raise _Dropped(BAD_ANSWER, f"an answer of {self._name} was cut off") from None
        finally:
            await response.aclose()
        return bytes(content)

    def _failure(self, error: Exception) -> HandlerFailed:
        has_shown_other_certificate = self.certificate_sha256 not in {b"", self._pin}
        if has_shown_other_certificate:
            return HandlerFailed(
                "bmc-certificate-changed",
                f"{self._name} shows another certificate (SHA-256 {self.certificate_sha256.hex()}), and got no "
                "password: if you expect that, run `machines power NAME status --accept-certificate`",
            )
        cause = _root_cause(error)
        why = os.strerror(cause.errno) if isinstance(cause, ConnectionError) and cause.errno else str(cause)
        message = f"the connection to {self._name} failed: {self._redacted(why) or 'it was closed'}"
        if isinstance(cause, ConnectionRefusedError):  # nothing was sent, and an immediate retry would not help
            return HandlerFailed(UNREACHABLE, message)
        return _Dropped(UNREACHABLE, message)

    def _pinned_context(self) -> ssl.SSLContext:
        """Return a TLS context that checks the pin during the handshake, so before a password is sent."""
        check = self._check_certificate

        class Pinned(ssl.SSLObject):
            def do_handshake(self) -> None:
                super().do_handshake()
                check(self.getpeercert(binary_form=True) or b"")

        # BMCs sign their own certificates, with any name and dates, and many never get newer ciphers.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
        context.set_ciphers("DEFAULT:!aNULL:!eNULL:@SECLEVEL=0")
        context.options |= ssl.OP_LEGACY_SERVER_CONNECT
        context.sslobject_class = Pinned
        return context

    def _check_certificate(self, certificate: bytes) -> None:
        self.certificate_sha256 = hashlib.sha256(certificate).digest()
        self._pin = self._pin or self.certificate_sha256
        if self.certificate_sha256 != self._pin:
            raise ssl.SSLCertVerificationError("the certificate is not the pinned one")


def _etags_to_retry(fresh: str, *, rejected: str) -> list[str]:
    """Return the values of `If-Match` to try, in order. An empty one stands for a request without that header."""
    # A weak ETag never matches by the rules of HTTP, so some BMCs want it without the prefix `W/`.
    etags = [etag for etag in dict.fromkeys([fresh, fresh.removeprefix("W/"), "*"]) if etag]
    if rejected:  # otherwise the first request has already gone without the header
        etags.append("")
    return etags


def _root_cause(error: BaseException) -> BaseException:
    """Follow the chain of causes to the first `OSError` with an error number, or else to its end."""
    cause = error
    while earlier := cause.__cause__ or cause.__context__:
        if isinstance(cause, OSError) and cause.errno:
            break
        cause = earlier
    return cause


def _json_object(content: bytes) -> dict[str, Any] | None:
    try:
        value = json.loads(content.decode("utf-8-sig", errors="replace"), strict=False)
    except ValueError, RecursionError:
        return None
    return value if isinstance(value, dict) else None
