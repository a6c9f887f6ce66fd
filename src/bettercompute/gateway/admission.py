"""Admit or refuse calls: sessions, joins and renewals share one token bucket that limits the handshake rate.

The rules are in `session.gateway.admission`. The bucket belongs to the process: it outlives a lease. See
docs/internals/sessions.md, "Admission".
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from bettercompute.gateway.incarnation import GatewayIncarnation
from bettercompute.gateway.peers import GatewayPeers
from bettercompute.gateway.revocation import RevocationFeed
from bettercompute.protocol.statuses import ATTEMPT_METADATA, parse_decimal
from bettercompute.session.gateway import admission
from bettercompute.session.gateway.admission import GatewayCondition, GatewayState
from bettercompute.session.gateway.hello_records import CertificateFacts
from bettercompute.transport.handshake_order import source_of
from bettercompute.transport.streams import CallEnded, EndKind, ServerCall
from bettercompute.world import World


class GatewayAdmission:
    """The token bucket for handshakes, and the streams that wait for their turn."""

    def __init__(
        self,
        *,
        incarnation: Callable[[], GatewayIncarnation | None],
        peers: GatewayPeers,
        revocations: RevocationFeed,
        handshakes_per_s: float,
        world: World,
    ) -> None:
        """`incarnation` returns the gateway's current incarnation. While it returns None, all calls are refused."""
        self._incarnation = incarnation
        self._peers = peers
        self._revocations = revocations
        self._world = world
        self._bucket = admission.open_admission(now_ms=world.clock.monotonic_ms(), rate_per_s=handshakes_per_s)
        self._queued_streams = 0
        self._queue_lock = asyncio.Lock()

    async def admit_session(self, call: ServerCall, certificate: CertificateFacts) -> GatewayIncarnation:
        """Return the incarnation that serves the stream. Raises the refusal, or `CallEnded` if the node disconnects."""
        attempt = parse_decimal(call.metadata.get(ATTEMPT_METADATA))
        condition = self._condition()
        if admission.may_be_held(self._bucket, condition, attempt=attempt):
            await self._wait_in_queue(call)
            condition = self._condition()
        incarnation = self._incarnation()
        self._bucket, refused = admission.admit_session(
            self._bucket,
            condition,
            attempt=attempt,
            revocation=self._revocations.notice(certificate.serial),
            locked=self._revocations.locked(certificate.node_id),
            now_ms=self._world.clock.monotonic_ms(),
            drawn=self._world.dice.uniform(0, 1),
        )
        if refused is not None:
            raise refused
        assert incarnation is not None, "a gateway between two leases is starting, and admits no session"
        return incarnation

    async def _wait_in_queue(self, call: ServerCall) -> None:
        """Hold the stream of a daemon that was refused before, until its turn comes. First come, first served."""
        self._queued_streams += 1
        try:
            async with self._queue_lock:
                while not call.ended and (wait_ms := self._hold_ms()):  # noqa: ASYNC110 - no event signals a refill
                    await asyncio.sleep(wait_ms / 1000)
        finally:
            self._queued_streams -= 1
        if call.ended:
            raise CallEnded(EndKind.CANCELLED, "the node left before its turn")

    def queue_ms(self) -> float:
        """Return how long the gateway needs for the nodes that it has put off."""
        return admission.queue_length_ms(self._bucket, self._condition(), now_ms=self._world.clock.monotonic_ms())

    def _hold_ms(self) -> int:
        return admission.hold_ms(self._bucket, self._condition(), now_ms=self._world.clock.monotonic_ms())

    def admit_join(self, address: str) -> None:
        """Raise the refusal if a join or a renewal from this address cannot be admitted."""
        self._bucket, refused = admission.admit_join(
            self._bucket,
            self._condition(),
            source=source_of(address),
            now_ms=self._world.clock.monotonic_ms(),
            drawn=self._world.dice.uniform(0, 1),
        )
        if refused is not None:
            raise refused

    def _condition(self) -> GatewayCondition:
        incarnation = self._incarnation()
        if incarnation is None or not self._revocations.first_read.is_set():
            return GatewayCondition(state=GatewayState.STARTING)
        return incarnation.condition(room_elsewhere=self._peers.room_elsewhere, held=self._queued_streams)
