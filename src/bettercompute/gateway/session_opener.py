"""Open sessions: certificate, admission, first frame, Hello transaction, Welcome.

See docs/internals/sessions.md, "Admission"; docs/internals/gateway.md, "A call".
"""

from __future__ import annotations

import contextlib

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.gateway.admission import GatewayAdmission
from bettercompute.gateway.client_certificate import read_certificate
from bettercompute.gateway.hello import RefusedHello
from bettercompute.gateway.incarnation import GatewayIncarnation
from bettercompute.gateway.pending_streams import PendingStreams
from bettercompute.gateway.revocation import RevocationFeed
from bettercompute.gateway.server_time import ServerTime
from bettercompute.gateway.session import LiveSession
from bettercompute.gateway.trust import PublishedTrust
from bettercompute.protocol import messages, service
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_HELLO_BYTES, MIN_LINK_BYTES_PER_S
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.validation import validate_for_store
from bettercompute.session.gateway import admission as admission_rules
from bettercompute.session.gateway import state_machine
from bettercompute.session.gateway.hello_records import CertificateFacts, HelloPlan
from bettercompute.session.gateway.inputs import GatewayStopping, LeaseLost, NodeRevoked, StampMade, StreamEndedByNode
from bettercompute.store import sessions
from bettercompute.store.database import Database
from bettercompute.transport.pacing import transfer_timeout
from bettercompute.transport.streams import ServerCall
from bettercompute.world import World

log = structlog.get_logger("bettercompute.gateway.session_opener")

FIRST_FRAME_S = 10.0
# The largest Hello on the slowest link, which a tunnel may share.
_FIRST_FRAME_S_MAX = 2 * MAX_HELLO_BYTES / MIN_LINK_BYTES_PER_S


class SessionOpener:
    """Turns Session streams into live sessions."""

    def __init__(
        self,
        *,
        admission: GatewayAdmission,
        database: Database,
        revocations: RevocationFeed,
        trust: PublishedTrust,
        trust_domain: str,
        server_time: ServerTime,
        world: World,
    ) -> None:
        self._admission = admission
        self._database = database
        self._revocations = revocations
        self._trust = trust
        self._trust_domain = trust_domain
        self._server_time = server_time
        self._world = world
        self._pending = PendingStreams(world)

    async def serve(self, call: ServerCall) -> None:
        """Serve a Session stream to its end."""
        certificate = read_certificate(call.peer.certificate_chain, self._trust_domain)
        with contextlib.ExitStack() as pending:
            pending.enter_context(self._pending.add(call, certificate.node_id))
            incarnation = await self._admission.admit_session(call, certificate)
            incarnation.streams += 1
            try:
                session = await self._open(call, incarnation, certificate)
                pending.close()
                await session.run()
            finally:
                incarnation.streams -= 1

    async def _open(
        self, call: ServerCall, incarnation: GatewayIncarnation, certificate: CertificateFacts
    ) -> LiveSession:
        """Read the stream's Hello, commit it, and return the new session."""
        lease_term = incarnation.fence.lease_term
        hello = await _first_frame(call, certificate)
        async with self._pending.turn(call, certificate.node_id):
            result = await incarnation.hellos.run(
                hello,
                certificate=certificate,
                gateway=incarnation.gateway_facts(peer=call.peer, trust_version=self._trust.version),
            )
            if isinstance(result, RefusedHello):
                _notify_clone(incarnation, certificate.node_id, result)
                raise result.refused
            return await self._begin(call, incarnation, result, lease_term=lease_term)

    async def _begin(
        self, call: ServerCall, incarnation: GatewayIncarnation, plan: HelloPlan, *, lease_term: int
    ) -> LiveSession:
        spec = None
        if plan.send_spec:
            # A database failure must not hold up Welcome. The dispatcher then delivers the spec later.
            with contextlib.suppress(BetterComputeError):
                found = await sessions.newer_specs(self._database, generations={plan.node_id: 0})
                spec = found.get(plan.node_id)
        state, effects = state_machine.open_session(
            plan,
            spec=spec,
            trust=self._trust.bundle if plan.send_trust else None,
            server_time_ms=self._server_time.now_ms(),
            now_ms=self._world.clock.monotonic_ms(),
            trust_version=self._trust.version,
            gateway_urls=incarnation.peers.urls,
        )
        session = LiveSession(state, call, incarnation.session_host, lease_term=lease_term)
        incarnation.registry.add(session)
        if not incarnation.fence.holds(lease_term):
            session.handle(LeaseLost())
        elif call.ended:
            session.handle(StreamEndedByNode("the daemon left during its Hello"))
        else:
            # Exempt tunnels from the HTTP/2 abuse limits: resetting their streams is normal.
            call.never_bill(service.TUNNEL)
            session.carry_out(effects)
            session.handle(StampMade(incarnation.lease_row.stamp))
            if incarnation.stopping:
                session.handle(GatewayStopping())
            # The feed may have read a revocation while this Hello was being committed.
            self._revocations.check(session)
            incarnation.dispatcher.notified([session.node_id])
            log.info("session open", node_id=plan.node_id, session_id=state.session_id, epoch=state.epoch)
        return session


async def _first_frame(call: ServerCall, certificate: CertificateFacts) -> messages.Hello:
    try:
        async with transfer_timeout(call.progress, FIRST_FRAME_S, longest_s=_FIRST_FRAME_S_MAX):
            first = await call.receive()
    except TimeoutError:
        problem = f"no first frame within {FIRST_FRAME_S:g} s: it must be hello"
        if call.progress.last_step_ms is not None:
            problem = "the first frame has stalled, or comes too slowly: the link needs 64 kbit/s"
        raise refuse(Reason.NOT_HELLO, problem) from None
    if first is None:
        raise refuse(Reason.NOT_HELLO, "the stream was half-closed before its first frame: it must be hello")
    frame = decode_message(messages.AgentFrame, first)
    hello = admission_rules.check_first_frame(frame)
    admission_rules.check_hello(hello, certificate_node_id=certificate.node_id, certificate_role=certificate.role)
    validate_for_store(frame)
    return hello


def _notify_clone(incarnation: GatewayIncarnation, node_id: str, refused: RefusedHello) -> None:
    """If this Hello exposed two machines with one identity, tell the one that is connected here why it is revoked."""
    writes = refused.writes
    clone = incarnation.registry.get(node_id)
    if writes is None or writes.notice is None or clone is None:
        return
    notice = messages.RevocationNotice(serials=refused.serials)
    notice.MergeFrom(writes.notice)
    clone.handle(NodeRevoked(notice))
