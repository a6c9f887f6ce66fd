"""Relay tunnels between the API and the nodes of this gateway, without reading their content.

The API asks for a tunnel with a ticket, a signed permission to open it. The gateway checks the ticket and forwards the
request over the node's session. The node then opens a call, which the gateway connects to the API's call. An open
tunnel belongs to the node's connection, not to its session: a drain, a renewed certificate and a new trust bundle leave
it open. See docs/internals/fleet-design.md, "Tunnels".

If the session ends, only tunnels that the node has not opened yet fail. At most one burst of messages is queued, so
that a slow reader slows the writer.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from bettercompute.errors import BetterComputeError
from bettercompute.gateway.client_certificate import read_certificate
from bettercompute.gateway.metrics import GatewayMetrics
from bettercompute.gateway.revocation import RevocationFeed
from bettercompute.gateway.server_time import ServerTime
from bettercompute.gateway.session import LiveSession
from bettercompute.pki.tickets import Ticket, verify_ticket
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.statuses import Reason, Status, refuse
from bettercompute.protocol.tunnel_requests import instance_of
from bettercompute.session.gateway.inputs import TunnelRequested
from bettercompute.session.tunnels import BUSY_OPEN_S, OPEN_S, TunnelReason, refuse_tunnel
from bettercompute.store import sessions
from bettercompute.store.database import Database
from bettercompute.transport.limits import HOST_LIMITS
from bettercompute.transport.pacing import send_paced, transfer_timeout
from bettercompute.transport.streams import (
    NO_METADATA,
    CallEnded,
    ClientCall,
    EndKind,
    ServerCall,
    refusal_trailers,
    refuse_unknown_method,
)

RELAY = "/bettercompute.internal.v1.TunnelRelay/Open"
"""The method of the internal listener. The request begins with an OpenTunnel, the answer with `ACCEPTED`."""
NODE_METADATA = "x-bc-node"
ACCEPTED = b""


class NodeTunnel:
    """The Tunnel call that a node has opened, as the API sees it: a `ClientCall` whose first message is `opened`."""

    def __init__(self, call: ServerCall, *, opened: bytes, node_id: str, serial: str) -> None:
        self.node_id = node_id
        self.serial = serial
        self.status: int | None = None
        self.status_message = ""
        self.trailers: Mapping[str, str] = NO_METADATA
        self._call = call
        self._opened: bytes | None = opened

    @property
    def queued_bytes(self) -> int:
        """Return the bytes that are queued and not sent yet."""
        return self._call.queued_bytes

    async def receive(self) -> bytes | None:
        """Return the node's next message. None: the tunnel has ended. Raises `CallEnded` if it was cut."""
        if self._opened is not None:
            opened, self._opened = self._opened, None
            return opened
        try:
            message = await self._call.receive()
        except CallEnded:
            if self.status is None:
                raise
            return None
        if message is None and self.status is None:
            self.status = Status.OK
            self._call.finish(Status.OK)
        return message

    def send(self, message: bytes) -> None:
        """Queue a message for the node. A full queue ends the tunnel: wait for `drained` after each message."""
        if self.status is not None:
            raise CallEnded(EndKind.FINISHED, "the tunnel has ended: nothing more can be sent")
        self._call.send(message)

    def half_close(self) -> None:
        """Do nothing: a gRPC server cannot half-close a call. A tunnel frame signals the end of input instead."""

    def cancel(self) -> None:
        """Abort the node's side of the tunnel."""
        self._call.abort(refuse_tunnel(TunnelReason.CLIENT_GONE, "the other end of the tunnel has gone"))

    async def drained(self) -> None:
        """Wait until all queued messages are sent. Raises `CallEnded` if the tunnel is cut first."""
        await self._call.drained()

    async def wait_closed(self) -> None:
        """Wait until the tunnel has ended for any reason."""
        await self._call.wait_closed()

    def end(self, error: BetterComputeError) -> None:
        """End the tunnel, and report `error` to both the API and the node."""
        if self.status is None:
            self.status, self.status_message, self.trailers = error.status, error.message, refusal_trailers(error)
        self._call.abort(error)


class GatewayTunnels:
    """The tunnels of one gateway process."""

    def __init__(
        self,
        database: Database,
        *,
        session_of: Callable[[str], LiveSession | None],
        revocations: RevocationFeed,
        trust_domain: str,
        server_time: ServerTime,
        metrics: GatewayMetrics,
        ended: Callable[[], None],
    ) -> None:
        """`session_of` returns a node's live session, if this gateway holds it. `ended` runs when a tunnel ends."""
        self._database = database
        self._session_of = session_of
        self._revocations = revocations
        self._trust_domain = trust_domain
        self._server_time = server_time
        self._metrics = metrics
        self._on_tunnel_ended = ended
        self._pending: dict[tuple[str, str], asyncio.Future[NodeTunnel]] = {}
        """The tunnels that the API is waiting for, by node id and tunnel id."""
        self._open: set[NodeTunnel] = set()

    def __len__(self) -> int:
        return len(self._open)

    async def open(self, node_id: str, opening: messages.OpenTunnel) -> NodeTunnel:
        """Ask the node to open a tunnel for this ticket, and return it. See `services.tunnel_relay`."""
        ticket = await self._check_ticket(node_id, opening)
        session = self._session_of(node_id)
        if session is None or session.ending is not None:
            raise refuse_tunnel(TunnelReason.NOT_CONNECTED, f"{node_id} is not connected to this gateway: try again")
        if not session.state.opens_tunnels:
            raise refuse_tunnel(TunnelReason.NO_TUNNELS, f"the daemon of {node_id} cannot open tunnels: upgrade it")
        if instance_of(ticket.request):
            # Only now, so that no node can claim the memory for so many streams by itself.
            session.allow_streams(HOST_LIMITS.streams_max)
        return await self._request_tunnel(session, opening)

    async def _check_ticket(self, node_id: str, opening: messages.OpenTunnel) -> Ticket:
        """Refuse a ticket that the node would refuse. Verify it with the keys in the node's spec."""
        spec = (await sessions.newer_specs(self._database, generations={node_id: 0})).get(node_id)
        access = messages.AccessSection()
        if spec is not None:
            access = decode_message(messages.DesiredStateBody, spec.body).full.access
        if not access.ticket_jwks:
            raise refuse_tunnel(
                TunnelReason.ACCESS_PENDING, f"the spec of {node_id} has no key for tickets yet: try again"
            )
        ticket = verify_ticket(
            opening.ticket,
            key_set=access.ticket_jwks,
            issuer=access.ticket_issuer,
            node_id=node_id,
            now_ms=self._server_time.now_ms(),
        )
        if ticket.tunnel_id != opening.tunnel_id:
            raise refuse(Reason.BAD_PROOF, "the ticket is for another tunnel")
        return ticket

    async def _request_tunnel(self, session: LiveSession, opening: messages.OpenTunnel) -> NodeTunnel:
        """Ask the node, and wait for its call for as long as the session lives, at most `BUSY_OPEN_S`."""
        node_id = session.node_id
        key = (node_id, opening.tunnel_id)
        if key in self._pending:
            raise refuse(Reason.CONFLICT, f"{node_id} has been asked for this tunnel already")
        answer: asyncio.Future[NodeTunnel] = asyncio.get_running_loop().create_future()
        self._pending[key] = answer
        was_busy = session.progress.stalls_in_ms() > 0
        session.handle(TunnelRequested(opening.tunnel_id, opening.ticket))
        session_end = asyncio.create_task(session.wait_ended())
        waits: set[asyncio.Future[Any]] = {answer, session_end}
        try:
            with contextlib.suppress(TimeoutError):
                async with transfer_timeout(session.progress, OPEN_S, longest_s=BUSY_OPEN_S):
                    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            if answer.done():
                answer.result().cancel()
            raise
        finally:
            del self._pending[key]
            session_end.cancel()
        if answer.done():
            return answer.result()
        if session.ending is not None:
            why = f"the session of {node_id} ended before the node had opened the tunnel: try again"
        elif session.progress.stalls_in_ms():
            why = f"other transfers have filled the link of {node_id} for {BUSY_OPEN_S:g} s: try again after them"
        elif was_busy:
            why = f"the link of {node_id} was busy, and the tunnel did not open in time: check the link, and try again"
        else:
            why = (
                f"{node_id} did not open the tunnel within {OPEN_S:g} s; `nodes show {node_id}` counts refused tickets"
            )
        raise refuse_tunnel(TunnelReason.OPEN_TIMEOUT, why)

    async def serve(self, call: ServerCall) -> None:
        """Serve a node's Tunnel call to its end."""
        certificate = read_certificate(call.peer.certificate_chain, self._trust_domain)
        opened = await _first_message(call, what="`opened`")
        tunnel_id = decode_message(messages.TunnelFrame, opened).opened.tunnel_id
        answer = self._pending.get((certificate.node_id, tunnel_id))
        if answer is None or answer.done():
            raise refuse(Reason.NOT_FOUND, f"no tunnel {tunnel_id[:100]!a} is pending for this node")
        tunnel = NodeTunnel(call, opened=opened, node_id=certificate.node_id, serial=certificate.serial)
        self._open.add(tunnel)
        self._metrics.tunnels.inc()
        answer.set_result(tunnel)
        try:
            await call.wait_closed()
        except asyncio.CancelledError:
            tunnel.end(refuse_tunnel(TunnelReason.STOPPING, "the gateway is stopping: open the tunnel again"))
            raise
        finally:
            self._open.discard(tunnel)
            self._metrics.tunnels.dec()
            self._on_tunnel_ended()

    def end_barred(self) -> None:
        """End the tunnels of nodes that are revoked or locked."""
        for tunnel in list(self._open):
            refusal = self._revocations.access_refusal(tunnel.node_id, serial=tunnel.serial)
            if refusal is not None:
                tunnel.end(refusal)

    async def relay(self, call: ServerCall) -> None:
        """Serve a call on the internal listener."""
        await relay_tunnel(call, self.open)


async def relay_tunnel(
    call: ServerCall, open_tunnel: Callable[[str, messages.OpenTunnel], Awaitable[ClientCall]]
) -> None:
    """Serve a call of an API process on the internal listener: open a tunnel, and relay until either side ends.

    Any process with a certificate of the serving CA may ask: the ticket is the permission.
    """
    if not call.peer.certificate_chain:
        raise refuse(Reason.NO_CERTIFICATE, "present a certificate from the serving CA, as the api role does")
    if call.path != RELAY:
        refuse_unknown_method(call)
        return
    call.never_bill(RELAY)  # the API opens many tunnels, so exempt them from the abuse limit
    opening = decode_message(messages.OpenTunnel, await _first_message(call, what="an OpenTunnel"))
    tunnel = await open_tunnel(call.metadata.get(NODE_METADATA, ""), opening)
    try:
        call.send(ACCEPTED)
        await _relay_both_ways(call, tunnel)
    finally:
        tunnel.cancel()
    call.finish(tunnel.status or Status.OK, tunnel.status_message, tunnel.trailers)


async def _first_message(call: ServerCall, *, what: str) -> bytes:
    try:
        async with transfer_timeout(call.progress, OPEN_S, longest_s=BUSY_OPEN_S):
            first = await call.receive()
    except TimeoutError:
        first = None
    if first is None:
        raise refuse(Reason.INVALID_FRAME, f"no first message within {OPEN_S:g} s: it must be {what}")
    return first


async def _relay_both_ways(call: ServerCall, tunnel: ClientCall) -> None:
    """Relay both ways until the node ends the tunnel. Raises `CallEnded` if either side is aborted."""

    async def to_node() -> None:
        await _copy(call, tunnel)
        await call.wait_closed()  # the API sends nothing more, and may still read

    # Watch for the API's disconnect separately: if the program neither reads nor writes, both copies block on the node.
    tasks = {asyncio.create_task(work) for work in (to_node(), _copy(tunnel, call), call.wait_closed())}
    try:
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in ended:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _copy(source: ServerCall | ClientCall, sink: ServerCall | ClientCall) -> None:
    """Relay one way. A slow reader slows the writer."""
    while (message := await source.receive()) is not None:
        await send_paced(sink, message)
    await sink.drained()
