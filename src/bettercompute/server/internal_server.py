"""The join service's end of the internal HTTP, for gateways on other hosts without the installation's keys.

A caller must have a certificate of the serving CA, as every gateway has. `[internal] gateway_names` can limit this to
certificates with a listed name, so that a stolen certificate can be blocked at once. JoinService's refusals are sent as
`Refusal`. A call that no gateway would make gets a plain HTTP error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from http import HTTPStatus
from typing import TypeVar

import structlog
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from uvicorn.protocols.http.h11_impl import H11Protocol

from bettercompute.errors import BetterComputeError, Bug, Unavailable
from bettercompute.gateway.node_requests import NO_REQUESTS, NodeRequests
from bettercompute.gateway.services import GatewayServices
from bettercompute.pki.identity import is_node_id
from bettercompute.protocol import messages
from bettercompute.protocol.frames import ProtocolError, decode_message, encode_message, refuse_oversize
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason, Status, refuse
from bettercompute.server.internal_rpc import (
    ANSWER_BYTES_MAX,
    ANSWER_S,
    JOIN_PATH,
    MESSAGE_TYPE,
    NODE_HEADER,
    REFUSAL_TYPE,
    RENEW_PATH,
    SECRET_PATH,
    SOURCE_CHARACTERS_MAX,
    SOURCE_HEADER,
    TRUST_PATH,
    TRUST_VERSION_HEADER,
    WORKLOAD_TOKEN_PATH,
    Refusal,
    parse_peer_chain,
)
from bettercompute.server.internal_tls import caller_names, canonical_name

# The limit of open connections. Each gateway needs only a few.
CONNECTIONS_MAX = 512

_log = structlog.get_logger("bettercompute.server.internal")

M = TypeVar("M", bound=messages.ProtoMessage)
Work = Callable[[Request], Awaitable[Response]]


class CallerProtocol(H11Protocol):
    """uvicorn's HTTP/1.1 protocol, extended to put the names in the client certificate into `request.state`."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as in its superclass
        """Read the certificate once for each connection."""
        super().connection_made(transport)
        tls = transport.get_extra_info("ssl_object")
        names = () if tls is None else caller_names(tls.getpeercert(binary_form=True))
        self.app_state = {**self.app_state, "caller_names": names}


def create_internal_app(
    services: GatewayServices, *, requests: NodeRequests = NO_REQUESTS, gateway_names: Iterable[str] = ()
) -> Starlette:
    """Return the application. Serve it over mutual TLS with `CallerProtocol`.

    `gateway_names` are the accepted names in callers' certificates. Empty: any name.
    """
    allowed = frozenset(map(canonical_name, gateway_names))

    async def join(request: Request) -> Response:
        source = request.headers.get(SOURCE_HEADER, "")
        if not 0 < len(source) <= SOURCE_CHARACTERS_MAX or not source.isprintable():
            raise HTTPException(HTTPStatus.BAD_REQUEST, f"{SOURCE_HEADER} must contain the address of the joining node")
        message = await _message(request, messages.JoinRequest)
        return _answer(await services.join(message, source=source))

    async def renew(request: Request) -> Response:
        try:
            chain = parse_peer_chain(request.headers)
        except ValueError as error:
            raise HTTPException(HTTPStatus.BAD_REQUEST, str(error)) from error
        message = await _message(request, messages.RenewRequest)
        return _answer(await services.renew(message, peer_chain=chain))

    async def trust_bundle(_: Request) -> Response:
        published = await services.trust_bundle()
        if published is None:
            return Response(status_code=HTTPStatus.NO_CONTENT)
        version, bundle = published
        return Response(bundle, media_type=MESSAGE_TYPE, headers={TRUST_VERSION_HEADER: str(version)})

    async def secret(request: Request) -> Response:
        return _answer(await requests.secret(await _message(request, messages.SecretRequest), _node_id(request)))

    async def workload_token(request: Request) -> Response:
        message = await _message(request, messages.WorkloadTokenRequest)
        return _answer(await requests.workload_token(message, _node_id(request)))

    def endpoint_for(work: Work) -> Work:
        async def endpoint(request: Request) -> Response:
            _check_caller(request.state.caller_names, allowed=allowed)
            try:
                async with asyncio.timeout(ANSWER_S):
                    return await work(request)
            except TimeoutError:
                return _refusal(Unavailable(f"the join service did not answer within {ANSWER_S:g} s: try again"))
            except HTTPException:
                raise
            except Bug:
                return _internal_error(request)
            except BetterComputeError as error:
                return _refusal(error)
            except Exception:  # noqa: BLE001 - logged, and reported to the gateway as an internal error
                return _internal_error(request)

        return endpoint

    return Starlette(
        routes=[
            Route(JOIN_PATH, endpoint_for(join), methods=["POST"]),
            Route(RENEW_PATH, endpoint_for(renew), methods=["POST"]),
            Route(SECRET_PATH, endpoint_for(secret), methods=["POST"]),
            Route(WORKLOAD_TOKEN_PATH, endpoint_for(workload_token), methods=["POST"]),
            Route(TRUST_PATH, endpoint_for(trust_bundle), methods=["GET"]),
        ]
    )


def _check_caller(names: tuple[str, ...], *, allowed: frozenset[str]) -> None:
    if allowed and allowed.isdisjoint(map(canonical_name, names)):
        why = f"the caller's certificate names {', '.join(names)}, none of which is in [internal] gateway_names"
        _log.warning("caller refused", why=why)
        raise HTTPException(HTTPStatus.FORBIDDEN, why)


def _node_id(request: Request) -> str:
    node_id = request.headers.get(NODE_HEADER, "")
    if not is_node_id(node_id):
        raise HTTPException(HTTPStatus.BAD_REQUEST, f"{NODE_HEADER} must contain the id of the requesting node")
    return node_id


async def _message(request: Request, cls: type[M]) -> M:
    """Read a message of limited size. The gateway has already checked it, so a bad one gets a plain HTTP error."""
    if request.headers.get("content-type") != MESSAGE_TYPE:
        raise HTTPException(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, f"the body must be {MESSAGE_TYPE}")
    body = bytearray()
    try:
        async for chunk in request.stream():
            body += chunk
            refuse_oversize(cls.DESCRIPTOR.name, size_bytes=len(body), limit=MAX_JOIN_BYTES)
        return decode_message(cls, bytes(body), limit=MAX_JOIN_BYTES)
    except ProtocolError as error:
        raise HTTPException(HTTPStatus.BAD_REQUEST, error.message) from error
    except ClientDisconnect as error:
        raise HTTPException(HTTPStatus.BAD_REQUEST, "the body ended early") from error


def _answer(message: messages.ProtoMessage) -> Response:
    return Response(encode_message(message, limit=ANSWER_BYTES_MAX), media_type=MESSAGE_TYPE)


def _refusal(error: BetterComputeError) -> Response:
    transient = error.status == Status.UNAVAILABLE
    status = HTTPStatus.SERVICE_UNAVAILABLE if transient else HTTPStatus.UNPROCESSABLE_ENTITY
    return Response(Refusal.of(error).model_dump_json(), status_code=status, media_type=REFUSAL_TYPE)


def _internal_error(request: Request) -> Response:
    _log.exception("call failed", path=request.url.path)
    return _refusal(refuse(Reason.BUG, "internal error; the log of the join service has the details"))
