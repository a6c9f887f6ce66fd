"""Opens tunnels for valid tickets, and ends them.

A ticket is the API's signed permission to open one tunnel. The gateway only relays tickets, so each is verified here
again: its signature against the keys in the signed `access` section, and its expiry against session time (the
gateway's clock). An invalid ticket is logged and counted, and gets no answer. If the ticket is valid but the host
denies the request, the tunnel opens and then closes with the reason.
See docs/internals/fleet-design.md, "Tunnels".
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeAlias

import structlog

from bettercompute.daemon.identity.store import LoadedIdentity
from bettercompute.daemon.tunnels.optional_writes import WriteOverdue
from bettercompute.daemon.tunnels.stream import TunnelStream
from bettercompute.daemon.tunnels.used_tickets import UsedTickets, unrecorded_until_ms
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki.tickets import Ticket, TicketFault, TicketRefused, verify_ticket
from bettercompute.pki.tunnel_cipher import KEY_BYTES, offer_key
from bettercompute.protocol import messages, service
from bettercompute.protocol.tunnel_requests import instance_of
from bettercompute.session.node import clock as session_clock
from bettercompute.session.node.state import DaemonSession
from bettercompute.session.tunnels import (
    FAILED_EXIT_CODE,
    INPUT_BYTES_MAX,
    INSTANCE_TUNNELS_PER_NODE_MAX,
    OPEN_S,
    OWNER_TUNNELS_PER_NODE_MAX,
    SHELL_EXIT_CODES,
    TUNNELS_PER_INSTANCE_MAX,
    TUNNELS_PER_NODE_MAX,
    TunnelReason,
    places_for,
    refuse_tunnel,
)
from bettercompute.transport.calls import CallEnded, Connection
from bettercompute.world import World

log = structlog.get_logger("bcd.tunnels")

# How long the other end may take to read the remaining data after bcd aborts a tunnel. A normal end has no time limit.
CLOSE_TIMEOUT_S: Final = 2.0

OpenRequest: TypeAlias = Callable[[TunnelStream, Ticket], Coroutine[None, None, messages.TunnelClosed]]
"""Runs the request in a ticket and relays its bytes. Raises a `refuse_tunnel` error if the host denies it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelParts:
    """The parts of the daemon that tunnels need."""

    world: World
    used: UsedTickets
    session: Callable[[], DaemonSession]
    identity: Callable[[], LoadedIdentity]
    access: Callable[[], messages.AccessSection]
    """Returns the section `access` of the spec; an empty one unless the control plane has signed the spec."""
    open_request: OpenRequest
    refused: Callable[[str], None]
    """Counts a refused ticket, by reason."""
    owner_of: Callable[[str], str] = lambda _: ""
    """Returns the customer of an instance."""


class Tunnels:
    """The tunnels of this node."""

    def __init__(self, parts: TunnelParts) -> None:
        self._parts = parts
        self._tunnels: dict[asyncio.Task[None], _Tunnel] = {}
        self._started_at_ms = parts.world.clock.monotonic_ms()

    def open(self, request: messages.OpenTunnel, connection: Connection) -> None:
        """Open the tunnel for a valid ticket, as a call on `connection`. Any other ticket is only counted."""
        try:
            ticket = self._verify(request)
        except _TicketRejected as refusal:
            self._record_refusal(request.tunnel_id, refusal.reason, refusal.message)
            return
        tunnel = _Tunnel(ticket)
        task = asyncio.create_task(self._serve(tunnel, request.ticket, connection), name="tunnel")
        self._tunnels[task] = tunnel
        task.add_done_callback(self._tunnels.pop)

    def names(self) -> list[str]:
        """Name each open tunnel for an operator."""
        tickets = [tunnel.ticket for tunnel in self._tunnels.values()]
        return [f"tunnel {ticket.tunnel_id} ({ticket.request.op} by {ticket.opened_by})" for ticket in tickets]

    def end_all(self, reason: TunnelReason) -> None:
        """End the programs and connections of all tunnels, and tell the other ends why."""
        for tunnel in self._tunnels.values():
            tunnel.end(reason)

    async def close(self) -> None:
        """End all tunnels, because bcd stops."""
        self.end_all(TunnelReason.STOPPING)
        await asyncio.gather(*self._tunnels, return_exceptions=True)

    def _verify(self, request: messages.OpenTunnel) -> Ticket:
        parts = self._parts
        state, access = parts.session(), parts.access()
        if not state.authority.command_roots:
            raise _TicketRejected(
                TunnelReason.SIGNING_OFF, "the trust bundle lists no command root, so the ticket could be forged"
            )
        if not access.ticket_jwks:
            raise _TicketRejected(
                TunnelReason.ACCESS_PENDING, "this node has no signed spec with the keys that sign tickets"
            )
        try:
            ticket = verify_ticket(
                request.ticket,
                key_set=access.ticket_jwks,
                issuer=access.ticket_issuer,
                node_id=state.facts.node_id,
                now_ms=self._session_time_ms(),
            )
            if ticket.tunnel_id != request.tunnel_id:
                raise TicketRefused(TicketFault.MALFORMED, "its tunnel id differs from the gateway's")
        except TicketRefused as refusal:
            raise _TicketRejected(refusal.fault, refusal.message) from refusal
        return ticket

    def _record_refusal(self, tunnel_id: str, reason: str, why: str) -> None:
        log.warning("a tunnel was not opened", why=why, reason=reason, tunnel_id=tunnel_id[:100])
        self._parts.refused(reason)

    async def _serve(self, tunnel: _Tunnel, compact_ticket: str, connection: Connection) -> None:
        """Use up the ticket, open the call, and run the tunnel to its end."""
        parts, ticket = self._parts, tunnel.ticket
        key = parts.world.ids.random_bytes(KEY_BYTES)
        # What a timeout is blamed on depends on the step that is running.
        timeout_reason, timeout_cause = "journal-full", "the journal did not record it"
        try:
            async with asyncio.timeout(OPEN_S):  # the gateway stops waiting after this time
                await self._use_up(ticket)
                timeout_reason, timeout_cause = TunnelReason.OPEN_TIMEOUT, "the gateway accepted no call for it"
                call = await connection.call(service.TUNNEL)
            opened = offer_key(
                key,
                ticket=ticket,
                compact_ticket=compact_ticket,
                node_key=parts.identity().key,
                now_ms=self._session_time_ms(),
            )
            opened.input_bytes_max = INPUT_BYTES_MAX
            call.send(messages.TunnelFrame(opened=opened).SerializeToString())
        except TicketRefused as refusal:
            self._record_refusal(ticket.tunnel_id, refusal.fault, refusal.message)
            return
        except TimeoutError:
            self._record_refusal(ticket.tunnel_id, timeout_reason, f"{timeout_cause} within {OPEN_S:.0f} s")
            return
        except BetterComputeError as error:
            self._record_refusal(ticket.tunnel_id, error.reason, error.message)
            return
        tunnel.owner = parts.owner_of(tunnel.instance) if tunnel.instance else ""
        exceeded = self._exceeded_limit(tunnel)
        tunnel.holds_slot = tunnel.holds_stream = not exceeded
        # A tunnel over a limit runs too, but only to send the client its refusal.
        open_request = partial(_refuse_over_limit, exceeded) if exceeded else parts.open_request
        try:
            await tunnel.run(TunnelStream(call, key), open_request, gone=call.wait_closed())
        finally:
            call.cancel()

    async def _use_up(self, ticket: Ticket) -> None:
        """Return when neither this process nor a later one would accept the ticket again."""
        running_ms = self._parts.world.clock.monotonic_ms() - self._started_at_ms
        try:
            await self._parts.used.use(ticket, started_at_ms=self._session_time_ms() - running_ms)
        except WriteOverdue as overdue:
            log.warning("a tunnel opens without a record", why=overdue.message, tunnel_id=ticket.tunnel_id)
            # The journal lacks the ticket. Wait until a restarted bcd would refuse it as issued before its start.
            await asyncio.sleep(max(0, unrecorded_until_ms(ticket) - self._session_time_ms()) / 1000)

    def _exceeded_limit(self, tunnel: _Tunnel) -> str:
        """Return the sentence for the limit that one more tunnel would exceed. Empty: no limit is reached."""
        others = self._tunnels.values()  # includes `tunnel`, which holds no slot or stream yet
        # The node itself and each of its instances have separate slots.
        open_count = sum(other.holds_slot and other.instance == tunnel.instance for other in others)
        if tunnel.instance:
            slots = TUNNELS_PER_INSTANCE_MAX
        else:
            slots = min(self._parts.access().tunnels_max or TUNNELS_PER_NODE_MAX, TUNNELS_PER_NODE_MAX)
        # Some kinds of tunnel may use only a part of the slots. The rest is reserved for shells.
        if places_for(tunnel.ticket.request.op, slots) <= open_count < slots:
            return f"{open_count} tunnels are open, and the rest of the {slots} places are kept for shells"
        if open_count >= slots:
            scope = "instance" if tunnel.instance else "node"
            return f"this {scope} has reached its limit of open tunnels ({slots} at most)"
        if not tunnel.instance:
            return ""
        into_instances = [other for other in others if other.holds_stream and other.instance]
        owner_count = sum(other.owner == tunnel.owner for other in into_instances) if tunnel.owner else 0
        if owner_count >= OWNER_TUNNELS_PER_NODE_MAX:
            return (
                f"this owner has reached its limit of open tunnels on the node ({OWNER_TUNNELS_PER_NODE_MAX} at most)"
            )
        if len(into_instances) >= INSTANCE_TUNNELS_PER_NODE_MAX:
            return (
                f"this node has reached its limit of tunnels into instances ({INSTANCE_TUNNELS_PER_NODE_MAX} at most)"
            )
        return ""

    def _session_time_ms(self) -> int:
        now_ms = self._parts.world.clock.monotonic_ms()
        return session_clock.session_time(self._parts.session().clock, now_ms=now_ms)


class _TicketRejected(Exception):
    """A ticket that opens no tunnel. Unlike `TicketRefused`, it also covers a node that cannot verify any ticket."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message


async def _refuse_over_limit(exceeded: str, _: TunnelStream, __: Ticket) -> messages.TunnelClosed:
    raise refuse_tunnel(TunnelReason.TOO_MANY, f"{exceeded}: close one, or wait")


class _Tunnel:
    """One tunnel."""

    def __init__(self, ticket: Ticket) -> None:
        self.ticket = ticket
        self.instance = instance_of(ticket.request)
        """The id of the instance. This and `owner`, its customer, are empty for a tunnel into the node itself."""
        self.owner = ""
        self.holds_slot = False
        """Whether it counts towards the limit of concurrent tunnels."""
        self.holds_stream = False
        """Whether it counts towards the limits of tunnels into instances, per customer and per node.

        Unlike `holds_slot`, this stays set while the client reads the last frame, because the tunnel still uses a
        stream of the node's connection.
        """
        self._end_requested: asyncio.Future[TunnelReason] = asyncio.get_running_loop().create_future()
        self._log = log.bind(tunnel_id=ticket.tunnel_id, op=ticket.request.op, by=ticket.opened_by)

    def end(self, reason: TunnelReason) -> None:
        """End it from this side."""
        if not self._end_requested.done():
            self._end_requested.set_result(reason)

    async def run(self, stream: TunnelStream, open_request: OpenRequest, *, gone: Coroutine[None, None, None]) -> None:
        """Run until the request ends, `gone` returns (the client has left), or `end` is called. No task remains."""
        self._log.info("a tunnel begins")
        work = asyncio.ensure_future(open_request(stream, self.ticket))
        client_gone = asyncio.ensure_future(gone)
        waiters: set[asyncio.Future[Any]] = {work, client_gone, self._end_requested}
        try:
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
            if not work.done():
                work.cancel()
                await asyncio.wait({work})
            self.holds_slot = False  # the API frees the tunnel's slot as soon as it has the last frame
            closed = self._last_frame(work)
            self._log.info("a tunnel ended", exit_code=closed.exit_code, reason=closed.reason or None)
            if not client_gone.done():
                await self._close(stream, closed)
        except TimeoutError:
            self._log.info("the client did not read the last frame of a tunnel in time")
        except CallEnded as end:
            self._log.info("the other end of a tunnel is gone", why=end.message)
        finally:
            work.cancel()
            client_gone.cancel()
            await asyncio.gather(work, client_gone, return_exceptions=True)

    async def _close(self, stream: TunnelStream, last_frame: messages.TunnelClosed) -> None:
        """Send the last frame and wait for the client to read it. After `end`, wait at most `CLOSE_TIMEOUT_S`."""
        closing = asyncio.create_task(stream.close(last_frame))
        waiters: set[asyncio.Future[Any]] = {closing, self._end_requested}
        try:
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await closing
        finally:
            closing.cancel()

    def _last_frame(self, work: asyncio.Future[messages.TunnelClosed]) -> messages.TunnelClosed:
        if work.cancelled():
            reason = self._end_requested.result() if self._end_requested.done() else TunnelReason.CLIENT_GONE
            return _failure_frame(reason, _END_TEXTS[reason])
        error = work.exception()
        if error is None:
            return work.result()
        if isinstance(error, CallEnded):
            raise error
        if isinstance(error, Refused) and isinstance(error.reason, TunnelReason):
            return _failure_frame(error.reason, error.message)
        if isinstance(error, Refused):
            return _failure_frame(TunnelReason.BAD_FRAME, error.message)
        self._log.error("unexpected error in a tunnel", exc_info=error)
        return _failure_frame(TunnelReason.LOST, "internal error in bcd: check its log")


_END_TEXTS: Final = {
    TunnelReason.STOPPING: "bcd on the node is stopping or restarting: try again",
    TunnelReason.REVOKED: "the identity of the node was revoked",
    TunnelReason.CLIENT_GONE: "the other end is gone",
}


def _failure_frame(reason: TunnelReason, message: str) -> messages.TunnelClosed:
    return messages.TunnelClosed(
        exit_code=SHELL_EXIT_CODES.get(reason, FAILED_EXIT_CODE), reason=reason.value, message=message
    )
