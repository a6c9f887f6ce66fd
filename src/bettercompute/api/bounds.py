"""Limit the size and number of requests, and authenticate them before their body is read.

A WebSocket is authenticated and counted like a request, before its upgrade.

This is plain ASGI middleware, because FastAPI reads and parses a body before it resolves any dependency. The checks run
in this order: header size, authentication (`admit`), concurrency limit, and finally body size, counted as the body
arrives.

A slot is one of the requests or WebSockets that a process serves at the same time. It is occupied until the response
ends.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from http import HTTPStatus
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.exceptions import HTTPException
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from bettercompute.api.auth import Principal
from bettercompute.api.problems import answer, problem
from bettercompute.errors import BetterComputeError
from bettercompute.protocol.limits import KIB, MIB
from bettercompute.protocol.statuses import Reason
from bettercompute.rollouts.release_file import RELEASE_BYTES_MAX
from bettercompute.text.quoting import shown

# A run names up to 20,000 nodes and carries a payload of up to 1 MiB. A step names up to 20,000 commands.
RUN_BODY_BYTES_MAX: Final = 2 * MIB
RUN_PATHS: Final = frozenset({"/v1/commands", "/v1/commands/preview", "/v1/rollouts"})
# The names of 100,000 nodes, of up to 38 characters each.
GROUP_BODY_BYTES_MAX: Final = 4 * MIB
GROUP_PATHS: Final = frozenset({"/v1/nodes/label", "/v1/nodes/lock", "/v1/nodes/unlock"})
# Up to 5,000 machines: a supplier's list, or the disks of each. An upstream's list of MAC addresses is no larger.
MACHINES_BODY_BYTES_MAX: Final = 2 * MIB
MACHINES_PATHS: Final = frozenset({"/v1/machines", "/v1/machine-lists", "/v1/rollouts/machines", "/v1/mac-addresses"})
# The limit for a spec as JSON. A stored spec may be twice this size, but only the control plane itself writes
# specs that large.
SPEC_BODY_BYTES_MAX: Final = 2 * MIB
# A secret of 64 KiB in base64, and its labels.
SECRET_BODY_BYTES_MAX: Final = 128 * KIB
# All other requests, except the upload of a release. There is ample room for a 16 KiB certificate request.
BODY_BYTES_MAX: Final = 64 * KIB
# Clients send a body in one go. One that pauses for longer is only holding a request slot.
BODY_WAIT_S: Final = 30
# Room for a bearer token, an idempotency key and a dozen proxy headers. Gateways have the same limit.
HEADER_BYTES_MAX: Final = 16 * KIB
HEADERS_MAX: Final = 100
# A percent-encoded id of 256 four-byte characters takes 3 KiB. The rest is for the other path segments.
PATH_BYTES_MAX: Final = 4 * KIB
# Room for two such ids as filters, which is more than real queries need.
QUERY_BYTES_MAX: Final = 8 * KIB
# Each client that waits for commands holds one slot. In the worst case, 512 bodies of 4 MiB take 2 GiB of memory, but
# only authenticated clients can send them.
REQUESTS_MAX: Final = 512
# One caller, such as a runaway script, must leave slots for others.
# A token and its sessions count as one caller.
CALLER_REQUESTS_MAX: Final = 128
# These routes need no token, so they have a limit of their own and take none of the slots above.
SIGN_IN_ROUTES: Final = frozenset(
    {
        ("GET", "/v1/sessions/oidc"),
        ("POST", "/v1/sessions/oidc"),
        ("POST", "/v1/sessions/oidc/device"),
        ("POST", "/v1/sessions/link"),
    }
)
SIGN_INS_MAX: Final = 32
# The timeout of the whole request. Without it, a client could hold a slot for weeks by sending a byte now and then.
SIGN_IN_S: Final = 30
# The OpenStack sign-in only looks a token up, like any unauthenticated request, so it takes no slot. Every OpenStack
# client command begins with it, so if `SIGN_INS_MAX` applied, 32 slow connections would lock all those clients out.
# Its body has the same size limit as headers.
OPENSTACK_SIGN_IN: Final = ("POST", "/openstack/identity/v3/auth/tokens")
# This ASGI scope key marks a call that a route makes to this API. The outer request already holds a slot.
NESTED: Final = "bettercompute.nested"
# Tunnels per process. Each buffers up to 1 MiB while its reader is stalled.
WEBSOCKETS_MAX: Final = 1_000
# All customers together get three quarters of `REQUESTS_MAX` and of `WEBSOCKETS_MAX`, and one customer gets an eighth.
# The rest is reserved for operators.
CUSTOMERS_SHARE: Final = 3 / 4
OWNER_SHARE: Final = 1 / 8
# Browsers cannot set headers on a WebSocket, so they send the token as a subprotocol with this prefix.
TOKEN_PROTOCOL: Final = "bc.token."  # noqa: S105 - a prefix, not a secret
# Read and discard up to this much of a refused body. Closing with unread data resets the connection, and the client
# would not see the response.
LINGER_BYTES_MAX: Final = 4 * MIB
LINGER_S: Final = 1

Admit = Callable[[str], Awaitable[Principal]]
"""Takes the `authorization` header ("" without one) and returns the caller, or raises a `BetterComputeError`."""


def needs_principal(path: str, method: str = "") -> bool:
    """Return whether a request requires a token."""
    return (path == "/v1" or path.startswith("/v1/")) and (method, path) not in SIGN_IN_ROUTES


def body_bytes_max(method: str, path: str) -> int:
    """Return how large this request's body may be."""
    if method == "POST" and path in RUN_PATHS:
        return RUN_BODY_BYTES_MAX
    if method == "POST" and path in GROUP_PATHS:
        return GROUP_BODY_BYTES_MAX
    if method == "POST" and path in MACHINES_PATHS:
        return MACHINES_BODY_BYTES_MAX
    if method == "POST" and path.startswith("/v1/batches/") and path.endswith("/steps"):
        return RUN_BODY_BYTES_MAX
    if method in {"PUT", "PATCH"} and path.startswith("/v1/nodes/") and path.endswith("/spec"):
        return SPEC_BODY_BYTES_MAX
    if method == "PUT" and path.startswith("/v1/secrets/"):
        return SECRET_BODY_BYTES_MAX
    if method == "POST" and path.startswith(("/v1/instances", "/openstack/compute/v2.1/servers")):
        return SECRET_BODY_BYTES_MAX  # user data are a secret
    if (method, path) == OPENSTACK_SIGN_IN:
        return HEADER_BYTES_MAX
    if method == "POST" and path == "/v1/releases":
        return RELEASE_BYTES_MAX
    return BODY_BYTES_MAX


class RequestLimitsMiddleware:
    """The ASGI middleware. It stores the caller in `request.state.principal`."""

    def __init__(self, app: ASGIApp, *, admit: Admit) -> None:
        self._app = app
        self._admit = admit
        self._sign_ins = asyncio.Semaphore(SIGN_INS_MAX)
        self._open_by_kind = {"http": 0, "websocket": 0}
        self._open_by_owner = {kind: Counter[str]() for kind in self._open_by_kind}
        self._requests_by_caller = Counter[str]()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the application, or refuse it."""
        kind = scope["type"]
        if kind not in self._open_by_kind:  # a lifespan event
            await self._app(scope, receive, send)
            return
        exchange = _Exchange(scope, receive, send) if kind == "http" else _Upgrade(scope, receive, send)
        # A refusal is a Starlette `Response`, which is an ASGI application: calling it sends it.
        refusal = _refuse_oversized(scope, body_bytes=exchange.declared_bytes)
        route = (scope.get("method"), scope["path"])
        if refusal is not None:
            await refusal(scope, exchange.receive, exchange.send)
        elif route in SIGN_IN_ROUTES:
            await self._sign_in_within_limit(scope, exchange.receive, exchange.send)
        elif route == OPENSTACK_SIGN_IN:
            await self._sign_in_with_timeout(scope, exchange.receive, exchange.send)
        elif needs_principal(scope["path"]) or _openstack_token(scope):
            await self._authenticate_and_serve(scope, exchange)
        else:  # a path that needs no token, and takes no slot
            await self._app(scope, exchange.receive, exchange.send)

    async def _authenticate_and_serve(self, scope: Scope, exchange: _Exchange | _Upgrade) -> None:
        try:
            principal = await self._admit(_authorization(scope))
        except BetterComputeError as error:
            await answer(error, path=scope["path"])(scope, exchange.receive, exchange.send)
            return
        # Clients up to 0.3.0 take an instance's state `running` as confirmation of their change, so routes must know.
        principal = replace(principal, waits_by_state=_is_legacy_client(scope))
        scope = {**scope, "state": {**scope.get("state", {}), "principal": principal}}
        if scope.get(NESTED):  # refusing a nested call would leave the outer route half done
            await self._app(scope, exchange.receive, exchange.send)
        else:
            await self._serve_in_slot(principal, scope, exchange)

    def _refuse_without_free_slot(self, principal: Principal, kind: str) -> Response | None:
        limit = REQUESTS_MAX if kind == "http" else WEBSOCKETS_MAX
        by_owner = self._open_by_owner[kind]
        is_over_customer_share = principal.owner is not None and (
            by_owner[principal.owner] >= limit * OWNER_SHARE or by_owner.total() >= limit * CUSTOMERS_SHARE
        )
        if is_over_customer_share:
            return _over_customer_share(kind)
        if kind == "http" and self._requests_by_caller[principal.name] >= CALLER_REQUESTS_MAX:
            return _rate_limited(principal)
        if self._open_by_kind[kind] >= limit:
            return _overloaded(kind)
        return None

    async def _serve_in_slot(self, principal: Principal, scope: Scope, exchange: _Exchange | _Upgrade) -> None:
        kind = scope["type"]
        if (refusal := self._refuse_without_free_slot(principal, kind)) is not None:
            await refusal(scope, exchange.receive, exchange.send)
            return
        # What this request adds to the counts while it runs. An empty counter adds nothing.
        customer_slot = Counter(() if principal.owner is None else [principal.owner])
        caller_slot = Counter([principal.name] if kind == "http" else ())
        self._open_by_kind[kind] += 1
        self._open_by_owner[kind] += customer_slot
        self._requests_by_caller += caller_slot
        try:
            await self._app(scope, exchange.receive, exchange.send)
        finally:
            self._open_by_kind[kind] -= 1
            self._open_by_owner[kind] -= customer_slot  # `Counter` deletes a key whose count reaches 0
            self._requests_by_caller -= caller_slot

    async def _sign_in_within_limit(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._sign_ins.locked():
            detail = f"{SIGN_INS_MAX} sign-ins are in progress, which is the limit: try again in a second"
            busy = problem(HTTPStatus.TOO_MANY_REQUESTS, detail, reason="rate-limited", headers={"retry-after": "1"})
            await busy(scope, receive, send)
            return
        async with self._sign_ins:
            await self._sign_in_with_timeout(scope, receive, send)

    async def _sign_in_with_timeout(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            async with asyncio.timeout(SIGN_IN_S):
                await self._app(scope, receive, send)
        except TimeoutError:
            detail = f"the request to sign in took more than {SIGN_IN_S} s: try again"
            late = problem(HTTPStatus.REQUEST_TIMEOUT, detail, reason="http", headers={"connection": "close"})
            await late(scope, receive, send)


def _openstack_token(scope: Scope) -> str:
    """Return the token of a request to OpenStack's API. Without a token, that API reads no body and needs no slot."""
    return Headers(scope=scope).get("x-auth-token", "") if scope["path"].startswith("/openstack/") else ""


def _authorization(scope: Scope) -> str:
    """Return the `authorization` header, or its equivalent in OpenStack's API or a browser's WebSocket."""
    if token := _openstack_token(scope):
        return f"Bearer {token}"
    header = Headers(scope=scope).get("authorization", "")
    if header or scope["type"] == "http":
        return header
    protocols = [name for name in scope["subprotocols"] if name.startswith(TOKEN_PROTOCOL)]
    return f"Bearer {protocols[0].removeprefix(TOKEN_PROTOCOL)}" if protocols else ""


def _is_legacy_client(scope: Scope) -> bool:
    """Return whether the client is of release 0.3.0 or earlier, which sent no User-Agent or the default of httpx."""
    agent = Headers(scope=scope).get("user-agent", "")
    return not agent or agent.startswith("python-httpx/")


def _refuse_oversized(scope: Scope, *, body_bytes: int) -> Response | None:
    header_bytes = sum(len(name) + len(value) for name, value in scope["headers"])
    if header_bytes > HEADER_BYTES_MAX or len(scope["headers"]) > HEADERS_MAX:
        return problem(
            HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE,
            f"{len(scope['headers'])} headers of {header_bytes} bytes: at most {HEADERS_MAX} headers of "
            f"{HEADER_BYTES_MAX} bytes in total are allowed; send fewer",
            reason="headers-too-large",
        )
    path_bytes = len(scope.get("raw_path") or scope["path"].encode("utf-8", "replace"))
    for what, size, limit in (
        ("path", path_bytes, PATH_BYTES_MAX),
        ("query", len(scope["query_string"]), QUERY_BYTES_MAX),
    ):
        if size > limit:
            detail = f"the {what} has {size} bytes: at most {limit} are allowed; shorten it"
            return problem(HTTPStatus.REQUEST_URI_TOO_LONG, detail, reason="uri-too-long")
    limit = body_bytes_max(scope.get("method", "GET"), scope["path"])
    if body_bytes > limit:
        return problem(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, _too_large_message(scope, limit), reason="too-large")
    return None


def _too_large_message(scope: Scope, limit: int) -> str:
    if scope["path"] in RUN_PATHS:
        fix = "split the nodes over several runs"
    elif scope["path"] in GROUP_PATHS:
        fix = "name fewer nodes, or send a selector (`--selector` with `--yes`)"
    elif scope["path"] in MACHINES_PATHS:
        fix = "send a shorter list"
    else:
        fix = "send less"
    return f"the body is larger than the {limit} bytes that a {scope['method']} takes here: {fix}"


def _over_customer_share(kind: str) -> Response:
    return problem(
        HTTPStatus.SERVICE_UNAVAILABLE,
        f"too many {'requests are in progress' if kind == 'http' else 'tunnels are open'}: wait until one has ended",
        reason="overloaded" if kind == "http" else "too-many",
        headers={"retry-after": "1"},
    )


def _rate_limited(caller: Principal) -> Response:
    return problem(
        HTTPStatus.TOO_MANY_REQUESTS,
        f"{caller.name if caller.owner is None else 'this token'} has {CALLER_REQUESTS_MAX} requests in progress, "
        "which is the limit for one caller: wait until one has ended, or give each program a token of its own",
        reason=Reason.RATE_LIMITED,
        headers={"retry-after": "1"},
    )


def _overloaded(kind: str) -> Response:
    if kind == "websocket":
        return problem(
            HTTPStatus.SERVICE_UNAVAILABLE,
            f"{WEBSOCKETS_MAX} tunnels are open in this api process, which is the limit: `tunnels list` shows them and "
            "`tunnels end` ends one; or start another api process",
            reason="too-many",
        )
    return problem(
        HTTPStatus.SERVICE_UNAVAILABLE,
        f"{REQUESTS_MAX} requests are in progress, which is the limit: try again in a second",
        reason="overloaded",
        headers={"retry-after": "1"},
    )


class _Upgrade:
    """A WebSocket handshake. If the application closes it without accepting, the path has no WebSocket route."""

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.declared_bytes = 0
        self.receive = receive
        self._scope = scope
        self._send = send
        self._answered = False

    async def send(self, message: Message) -> None:
        """Send a message, replacing a bare rejection with a problem document."""
        if message["type"] == "websocket.close" and not self._answered:
            detail = f"there is no WebSocket at {shown(self._scope['path'])}: see docs/internals/protocol-tunnels.md"
            await problem(HTTPStatus.NOT_FOUND, detail, reason="http")(self._scope, self.receive, self._send)
            return
        self._answered = True
        await self._send(message)


class _Exchange:
    """One HTTP request and its response. Counts the request body, and discards any unread part at the end."""

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(scope=scope)
        length = headers.get("content-length", "")
        # 20 digits already exceed every limit, and `int` raises on thousands of them.
        self.declared_bytes = int(length[:20]) if length.isascii() and length.isdigit() else 0
        # A client that sent "Expect: 100-continue" sends no body after a refusal.
        self._expects_body = (self.declared_bytes > 0 or "transfer-encoding" in headers) and "expect" not in headers
        self._body_complete = False
        self._received_bytes = 0
        self._scope = scope
        self._receive = receive
        self._send = send

    async def receive(self) -> Message:
        """Return the next message.

        A body that is too large or too slow raises HTTPException, which routes propagate.
        """
        if self._body_complete:
            return await self._receive()
        try:
            async with asyncio.timeout(BODY_WAIT_S):
                message = await self._receive_and_count()
        except TimeoutError:
            detail = f"the request body stalled for {BODY_WAIT_S} s: send it in one go"
            raise HTTPException(HTTPStatus.REQUEST_TIMEOUT, detail, headers={"connection": "close"}) from None
        limit = body_bytes_max(self._scope["method"], self._scope["path"])
        if self._received_bytes > limit:
            raise HTTPException(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, _too_large_message(self._scope, limit))
        return message

    async def send(self, message: Message) -> None:
        """Send a message. Delay the end of the response briefly, so that the client can finish sending its body."""
        if message["type"] == "http.response.start":
            # Responses contain untrusted data, which browsers must not render as HTML.
            MutableHeaders(scope=message).setdefault("x-content-type-options", "nosniff")
        is_last_chunk = message["type"] == "http.response.body" and not message.get("more_body", False)
        if is_last_chunk and self._expects_body and not self._body_complete:
            await self._send({**message, "more_body": True})
            await self._discard_unread_body()
            message = {"type": "http.response.body", "body": b"", "more_body": False}
        await self._send(message)

    async def _receive_and_count(self) -> Message:
        message = await self._receive()
        self._received_bytes += len(message.get("body", b""))
        self._body_complete = message["type"] != "http.request" or not message.get("more_body", False)
        return message

    async def _discard_unread_body(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                while not self._body_complete and self._received_bytes < LINGER_BYTES_MAX:
                    await self._receive_and_count()
