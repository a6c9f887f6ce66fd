"""Support `Idempotency-Key` on the mutating routes that do not handle it themselves.

A route with `idempotent.Once` records the key in its own transaction. For all other routes, `api.gate` claims the key
after authorizing the caller, and the middleware here stores the response after the route has run. If the process dies
between the two, the key has no response, and requests that repeat it are refused. So the work is never done twice.

Requests and responses may hold secrets. What is stored of them is encrypted with a key that is derived from the
caller's bearer token, which the database does not have.

A key's stored record is `{"running": True}` during the first request, `{"sealed": ...}` with the encrypted response
after a success, or `{"running": False}` after an error that leaves it unknown whether the change was committed.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final

import structlog
from cryptography.fernet import Fernet, InvalidToken
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import HTTPConnection, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from bettercompute.api.auth import authenticated
from bettercompute.api.bounds import SIGN_IN_ROUTES
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import idempotency
from bettercompute.store.database import Database, Transaction

__all__ = ["HEADER", "KEY_BYTES_MAX", "RepeatedRequestsMiddleware", "claim", "takes_key"]

HEADER: Final = "idempotency-key"
REPLAYED_HEADER: Final = "idempotent-replayed"
KEY_BYTES_MAX: Final = 255
_READ_ONLY_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
# Previews ignore the key, because a program may send the same key with a preview and then with the change itself.
_PREVIEWS: Final = ("/v1/commands/preview", "/v1/specs/preview", "/v1/capacity/preview", "/v1/machine-lists")
_WHY_IGNORED: Final = {
    **{("POST", path): "this request changes nothing" for path in _PREVIEWS},
    **dict.fromkeys(SIGN_IN_ROUTES, "a key belongs to a token, and this request has none"),
}
# How long a repetition waits for the answer of the first request.
_WAIT_S: Final = 20.0
_POLL_S: Final = 0.2
_ASGI_SCOPE_KEY: Final = "bettercompute.keyed_request"

_log = structlog.get_logger(__name__)


def takes_key(method: str, path: str) -> bool:
    """Return whether a route honours a key. Other non-GET routes say in a header that they ignored the key."""
    return method not in _READ_ONLY_METHODS and (method, path) not in _WHY_IGNORED


async def claim(request: HTTPConnection) -> None:
    """Claim the key of an authorized caller. For a repeated request, raise the response for the middleware to send."""
    if isinstance(request, Request) and _ASGI_SCOPE_KEY in request.scope:
        await request.scope[_ASGI_SCOPE_KEY].claim(request)


class _Replay(Exception):
    """Stops a repeated request before its route runs, and carries the first response to the middleware."""

    def __init__(self, response: Response) -> None:
        self.response = response


class RepeatedRequestsMiddleware:
    """Stores the answers of requests whose key the gate has claimed, and sends them again. Marks every replay."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the application."""
        if scope["type"] != "http" or scope["method"] in _READ_ONLY_METHODS or HEADER not in Headers(scope=scope):
            await self._app(scope, receive, send)
            return

        async def send_and_mark_replay(message: Message) -> None:
            starts_success = message["type"] == "http.response.start" and message["status"] < HTTPStatus.BAD_REQUEST
            if starts_success and claims.replayed:  # `claims` is bound below, before anything is sent
                MutableHeaders(scope=message)[REPLAYED_HEADER] = "true"
            await send(message)

        keyed = _KeyedRequest(scope["app"].state.context.database, scope, receive, send_and_mark_replay)
        scope[_ASGI_SCOPE_KEY] = keyed
        # `idempotency.claim` sets `claims.replayed` through a context variable, also when `Once` calls it.
        with idempotency.watching_claims() as claims:
            try:
                await self._app(scope, keyed.receive, keyed.send)
            except _Replay as repeated:
                await repeated.response(scope, receive, send_and_mark_replay)


class _KeyedRequest:
    """One request with a key. It wraps `receive` to hash the body, and `send` to store the response."""

    def __init__(self, database: Database, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(scope=scope)
        self._database = database
        self._receive = receive
        self._send = send
        self._key = headers[HEADER]
        # Combine the key with the method, path and query, because programs written for earlier releases may send
        # one key, such as an order's number, to several routes.
        target = json.dumps([self._key, scope["method"], scope["path"], scope["query_string"].hex()])
        self._digest = hashlib.sha256(target.encode()).digest()
        self._why_ignored = _WHY_IGNORED.get((scope["method"], scope["path"]))
        bearer = headers.get("authorization", "").partition(" ")[2].strip().encode()
        self._cipher = Fernet(base64.urlsafe_b64encode(hmac.digest(b"repeated request", bearer, "sha256")))
        # The body is hashed as it passes, because a release is too large to be read ahead of its route.
        self._body_sha256 = hashlib.sha256()
        self._body_is_read = False
        self._claimed_by: str | None = None  # the caller's name, once this request has turned out to be the first
        self._held_messages: list[Message] = []

    async def claim(self, request: Request) -> None:
        """Return if the route is to run. For a repetition, wait for the first response and raise it as `_Replay`."""
        if self._why_ignored:
            return
        if not 0 < len(self._key.encode()) <= KEY_BYTES_MAX or not self._key.isprintable():
            raise refuse(
                Reason.BAD_REQUEST, f"an Idempotency-Key has 1 to {KEY_BYTES_MAX} printable characters: send another"
            )
        principal = authenticated(request).name
        digest = self._digest

        async def claim_or_read(transaction: Transaction) -> Mapping[str, Any] | None:
            stored = await idempotency.claim(transaction, principal=principal, key=digest.hex(), request_sha256=digest)
            if stored is None:  # `complete` only stores a record: here the one that makes repetitions wait
                await idempotency.complete(
                    transaction, principal=principal, key=digest.hex(), response={"running": True}
                )
            return stored

        for _ in range(round(_WAIT_S / _POLL_S)):
            stored = await self._database.retrying(claim_or_read)
            if stored is None:  # this is the first request
                self._claimed_by = principal
                return
            if "sealed" in stored:
                raise _Replay(await self._first_answer(request, stored["sealed"]))
            if not stored["running"]:  # the first request has failed, perhaps after its commit
                break
            await asyncio.sleep(_POLL_S)
        raise self._conflict(
            "has no answer, because its first request was interrupted or is still running: look whether the change "
            "was made, and use a new key if not"
        )

    async def _first_answer(self, request: Request, sealed: str) -> Response:
        try:
            first = json.loads(self._cipher.decrypt(sealed))
        except InvalidToken:
            raise self._conflict(
                "was used in another session, and only that one gets the answer again: use a new key for each request"
            ) from None
        if first["request_body_sha256"] is not None:  # None: the route did not read its whole body
            # Read the body only so that `receive` hashes it.
            async for _ in request.stream():
                pass
            if first["request_body_sha256"] != self._body_sha256.hexdigest():
                raise self._conflict("was used for another request: use a new key for each request")
        return Response(first["body"].encode("latin-1"), first["status"], first["headers"])

    def _conflict(self, what: str) -> Refused:
        return refuse(Reason.CONFLICT, f"Idempotency-Key {self._key} {what}")

    async def receive(self) -> Message:
        message = await self._receive()
        if message["type"] == "http.request":
            self._body_sha256.update(message.get("body", b""))
            self._body_is_read = not message.get("more_body", False)
        return message

    async def send(self, message: Message) -> None:
        is_start = message["type"] == "http.response.start"
        if is_start and self._why_ignored:
            MutableHeaders(scope=message)["idempotency-key-ignored"] = self._why_ignored
        if self._claimed_by is None:
            await self._send(message)
            return
        # Hold the response back until it is complete and stored.
        self._held_messages.append(message)
        if is_start or message.get("more_body", False):
            return
        try:
            await self._database.retrying(self._store_outcome)
        except BetterComputeError as error:
            _log.warning("the answer to a request with an idempotency key was not stored", error=str(error))
        for part in self._held_messages:
            await self._send(part)

    async def _store_outcome(self, transaction: Transaction) -> None:
        assert self._claimed_by is not None, "only the answer of a claim is kept"
        start, *parts = self._held_messages
        body = b"".join(part.get("body", b"") for part in parts)
        stored: dict[str, Any]
        if start["status"] < HTTPStatus.BAD_REQUEST:
            first = {
                "request_body_sha256": self._body_sha256.hexdigest() if self._body_is_read else None,
                "status": start["status"],
                "headers": dict(Headers(raw=start["headers"])),
                "body": body.decode("latin-1"),
            }
            stored = {"sealed": self._cipher.encrypt(json.dumps(first).encode()).decode()}
        elif json.loads(body)["reason"] in {Reason.DATABASE, "bug"}:
            stored = {"running": False}  # the work may have been committed
        else:
            # The request was refused, so the key may be used again.
            await idempotency.release(transaction, principal=self._claimed_by, key=self._digest.hex())
            return
        await idempotency.complete(transaction, principal=self._claimed_by, key=self._digest.hex(), response=stored)
