"""Route each call by its path, and turn every refusal into a status with its reason, pushback and server time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import structlog

from bettercompute.errors import BetterComputeError, Bug
from bettercompute.gateway.join_relay import JoinRelay
from bettercompute.gateway.metrics import GatewayMetrics
from bettercompute.gateway.releases import GatewayReleases
from bettercompute.gateway.server_time import ServerTime
from bettercompute.gateway.session_opener import SessionOpener
from bettercompute.gateway.tunnels import GatewayTunnels
from bettercompute.protocol import service
from bettercompute.protocol.statuses import SERVER_TIME_TRAILER, Reason, refuse
from bettercompute.transport.streams import CallEnded, ServerCall, refusal_trailers, refuse_unknown_method

log = structlog.get_logger("bettercompute.gateway.router")


class CallRouter:
    """The handler of the gateway's server."""

    def __init__(
        self,
        *,
        sessions: SessionOpener,
        joins: JoinRelay,
        tunnels: GatewayTunnels,
        releases: GatewayReleases,
        server_time: ServerTime,
        metrics: GatewayMetrics,
    ) -> None:
        self._sessions = sessions
        self._joins = joins
        self._tunnels = tunnels
        self._releases = releases
        self._server_time = server_time
        self._metrics = metrics

    async def handle(self, call: ServerCall, *, admit: Callable[[ServerCall], Awaitable[None]] | None = None) -> None:
        """Serve one call to its end. `admit` comes first and may refuse it."""
        try:
            if admit is not None:
                await admit(call)
            match call.path:
                case service.SESSION:
                    await self._sessions.serve(call)
                case service.JOIN:
                    await self._joins.join(call)
                case service.RENEW:
                    await self._joins.renew(call)
                case service.TUNNEL:
                    await self._tunnels.serve(call)
                case service.FETCH_RELEASE:
                    await self._releases.serve(call)
                case _:
                    refuse_unknown_method(call)
        except CallEnded:
            return
        except Bug:
            log.exception("call failed", path=call.path)
            self._refuse(call, refuse(Reason.BUG, "internal error; see the gateway's log"))
        except BetterComputeError as error:
            self._refuse(call, error)

    def _refuse(self, call: ServerCall, error: BetterComputeError) -> None:
        method = call.path.rpartition("/")[2] if call.path in service.PATHS else "unknown"
        self._metrics.refusals.labels(method=method, reason=str(error.reason)).inc()
        log.info(
            "refused",
            method=method,
            peer=call.peer.address,
            reason=str(error.reason),
            message=error.message,
            pushback_ms=error.pushback_ms,
        )
        trailers = {**refusal_trailers(error), SERVER_TIME_TRAILER: str(self._server_time.now_ms())}
        call.finish(error.status, error.message, trailers)
