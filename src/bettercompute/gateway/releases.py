"""Send the file of a release to a node that is being upgraded.

The call needs no session here: behind a load balancer, a node's second WebSocket may reach another gateway.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import Final

from bettercompute.gateway.client_certificate import read_certificate
from bettercompute.gateway.revocation import RevocationFeed
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message, encode_message
from bettercompute.protocol.limits import KIB, MIB, MIN_LINK_BYTES_PER_S
from bettercompute.protocol.statuses import Reason, Status, refuse
from bettercompute.session.gateway.hello_records import CertificateFacts
from bettercompute.store import releases
from bettercompute.store.database import Database
from bettercompute.transport.streams import ServerCall

# Concurrent downloads. Further nodes wait, so that an upgrade leaves time and bandwidth to the sessions.
AT_ONCE_MAX: Final = 8
REQUEST_TIMEOUT_S: Final = 10.0
# A node that takes longer for one piece loses its download slot. Over WebSocket, a piece may have to wait until
# a MiB of buffers has drained.
PIECE_S: Final = float(MIB // MIN_LINK_BYTES_PER_S)


class GatewayReleases:
    """The `FetchRelease` calls of one gateway process."""

    def __init__(self, database: Database, *, revocations: RevocationFeed, trust_domain: str) -> None:
        self._database = database
        self._revocations = revocations
        self._trust_domain = trust_domain
        self._slots = asyncio.Semaphore(AT_ONCE_MAX)
        self._reading = asyncio.Lock()
        """Limits all downloads together to one database connection, because sessions need the same pool."""
        self._fetching: set[str] = set()
        """Nodes that have a download slot or wait for one."""

    async def serve(self, call: ServerCall) -> None:
        """Serve a node's call to its end."""
        certificate = read_certificate(call.peer.certificate_chain, self._trust_domain)
        node_id = certificate.node_id
        self._check_access(certificate)
        if node_id in self._fetching:
            raise refuse(Reason.RATE_LIMITED, f"{node_id} is fetching a release already: try again after that")
        self._fetching.add(node_id)
        try:
            async with self._reading:
                if not await releases.is_upgrading(self._database, node_id=node_id):
                    raise refuse(
                        Reason.ACCESS_DENIED, f"{node_id} may not fetch a release: it has no upgrade in flight"
                    )
            request = await _read_request(call)
            async with self._slots:
                await self._send(call, certificate, sha256=request.sha256)
        finally:
            self._fetching.discard(node_id)

    def _check_access(self, certificate: CertificateFacts) -> None:
        if not self._revocations.first_read.is_set():
            raise refuse(Reason.STARTING, "the gateway is starting: try again")
        if (refusal := self._revocations.access_refusal(certificate.node_id, serial=certificate.serial)) is not None:
            raise refuse(Reason.ACCESS_DENIED, refusal.message)

    async def _send(self, call: ServerCall, certificate: CertificateFacts, *, sha256: bytes) -> None:
        for number in itertools.count():
            self._check_access(certificate)
            async with self._reading:
                chunk = await releases.piece(self._database, sha256=sha256, number=number)
            if chunk is None:
                raise refuse(Reason.NOT_FOUND, "no release has this SHA-256: add it with `better-compute releases add`")
            call.send(encode_message(messages.ReleasePiece(data=chunk.data)))
            try:
                async with asyncio.timeout(PIECE_S):
                    await call.drained()
            except TimeoutError:
                call.abort(refuse(Reason.SLOW_CONSUMER, f"the download stalled for {PIECE_S:g} s: fetch again"))
                return
            if chunk.last:
                call.finish(Status.OK)
                return


async def _read_request(call: ServerCall) -> messages.ReleaseRequest:
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            request = await call.receive()
    except TimeoutError:
        raise refuse(Reason.UNAVAILABLE, f"no ReleaseRequest came within {REQUEST_TIMEOUT_S:g} s: try again") from None
    if request is None:
        raise refuse(Reason.BAD_REQUEST, "the call was half-closed without a request")
    return decode_message(messages.ReleaseRequest, request, limit=KIB)
