"""Relay Join and Renew to the join service, one request and one response each.

The gateway can neither read nor forge them. See docs/internals/protocol.md, "Transport".
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from bettercompute.gateway.admission import GatewayAdmission
from bettercompute.gateway.client_certificate import read_certificate
from bettercompute.gateway.places import Places
from bettercompute.gateway.services import GatewayServices
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message, encode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason, Status, refuse
from bettercompute.transport.streams import ServerCall

REQUEST_TIMEOUT_S = 10.0
RELAY_S = 20.0
# More than a pool has connections, because a join may also wait for its attestor.
RELAYS_AT_ONCE = 32


class JoinRelay:
    """Serves the unary calls of the gateway."""

    def __init__(self, services: GatewayServices, *, admission: GatewayAdmission, trust_domain: str) -> None:
        self._services = services
        self._admission = admission
        self._trust_domain = trust_domain
        self._places = Places(RELAYS_AT_ONCE, what="joins and renewals")

    async def join(self, call: ServerCall) -> None:
        """Relay a machine's request for an identity."""
        self._admission.admit_join(call.peer.address)
        request = decode_message(messages.JoinRequest, await _read_request(call), limit=MAX_JOIN_BYTES)
        async with _deadline(), self._places:
            response = await self._services.join(request, source=call.peer.address)
        _respond(call, response)

    async def renew(self, call: ServerCall) -> None:
        """Relay a node's request for its next certificate."""
        read_certificate(call.peer.certificate_chain, self._trust_domain)
        self._admission.admit_join(call.peer.address)
        request = decode_message(messages.RenewRequest, await _read_request(call), limit=MAX_JOIN_BYTES)
        async with _deadline(), self._places:
            response = await self._services.renew(request, peer_chain=call.peer.certificate_chain)
        _respond(call, response)


async def _read_request(call: ServerCall) -> bytes:
    """Return the only message of a call, once the client has half-closed it."""
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            request = await call.receive()
            another = None if request is None else await call.receive()
    except TimeoutError:
        raise refuse(
            Reason.BAD_REQUEST, f"no complete request within {REQUEST_TIMEOUT_S:g} s: send one message and half-close"
        ) from None
    if request is None:
        raise refuse(Reason.BAD_REQUEST, "the call was half-closed without a request")
    if another is not None:
        raise refuse(
            Reason.BAD_REQUEST, "the call has a second request message, one is the limit: make a call for each"
        )
    return request


@contextlib.asynccontextmanager
async def _deadline() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(RELAY_S):
            yield
    except TimeoutError:
        raise refuse(Reason.UNAVAILABLE, f"the join service did not answer within {RELAY_S:g} s; try again") from None


def _respond(call: ServerCall, response: messages.JoinResponse | messages.RenewResponse) -> None:
    call.send(encode_message(response))
    call.finish(Status.OK)
