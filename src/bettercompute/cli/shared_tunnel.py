"""Carry all connections to one local port of `better-compute forward` through a single tunnel.

A tunnel is a byte stream through the control plane to a node's daemon, bcd. Each connection is one multiplexed stream
in it. A `Closed` frame says why a tunnel was refused or has ended; its `reason` is empty after a normal end.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Final

from bettercompute.cli.tunnel_client import ClientTunnel
from bettercompute.cli.tunnel_streams import both_ways
from bettercompute.errors import BetterComputeError
from bettercompute.protocol.tunnel_frames import Closed, Data
from bettercompute.session.tunnels import TunnelReason
from bettercompute.transport.multiplexer import Multiplexer, WindowReserve

__all__ = ["SharedTunnel"]

# How long an idle tunnel stays open. It must close eventually, because it counts against the limit on open tunnels and
# delays upgrades of bcd.
_IDLE_S: Final = 10.0


class SharedTunnel:
    """One tunnel, from the first connection that needs it until it is lost or idle."""

    def __init__(
        self,
        open_tunnel: Callable[[], Awaitable[ClientTunnel | Closed]],
        *,
        reserve: WindowReserve,
        report: Callable[[Closed], None],
    ) -> None:
        """`report` is called for each failed connection, and once if the open tunnel fails.

        `reserve` is the memory from which busy streams get larger flow-control windows.
        """
        self.usable = True
        """Whether it takes more connections."""
        self._report = report
        self._multiplexer = Multiplexer(reserve)
        self._refusal: Closed | None = None
        self._opened_or_refused = asyncio.Event()
        self._idle_timer: asyncio.TimerHandle | None = None
        self.task = asyncio.create_task(self._run(open_tunnel))

    async def refusal(self) -> Closed | None:
        """Wait until the tunnel is open. If it was refused, return why."""
        await self._opened_or_refused.wait()
        return self._refusal

    async def carry(self, connection: socket.socket) -> None:
        """Relay a connection to its end, and close it. The tunnel must be open and usable."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        stream = self._multiplexer.open()
        stream.attach(connection)
        reason, message = await stream.ended
        if reason:
            self._report(Closed(reason=reason, message=message))
        self._restart_idle_timer()

    def _restart_idle_timer(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        has_open_streams = bool(self._multiplexer)
        if self.usable and not has_open_streams:
            self._idle_timer = asyncio.get_running_loop().call_later(_IDLE_S, self._finish)

    def _finish(self) -> None:
        self.usable = False
        self._multiplexer.finish()

    async def _run(self, open_tunnel: Callable[[], Awaitable[ClientTunnel | Closed]]) -> None:
        try:
            try:
                tunnel = await open_tunnel()
            except BetterComputeError as error:
                tunnel = _failure(error)
            if isinstance(tunnel, Closed):
                self._refusal = tunnel
                return
            self._opened_or_refused.set()
            self._restart_idle_timer()
            try:
                closed = await both_ways(self._receive(tunnel), self._send(tunnel))
            except BetterComputeError as error:
                closed = _failure(error)
            finally:
                tunnel.close()
            if closed.reason:
                self._report(closed)
        finally:
            self.usable = False
            self._opened_or_refused.set()
            self._multiplexer.abort()

    async def _receive(self, tunnel: ClientTunnel) -> Closed:
        while not isinstance(frame := await tunnel.receive(), Closed):
            if isinstance(frame, Data):
                self._multiplexer.receive(frame.data)
        return frame

    async def _send(self, tunnel: ClientTunnel) -> None:
        await self._multiplexer.send_with(tunnel.send)
        tunnel.end_input()


def _failure(error: BetterComputeError) -> Closed:
    return Closed(reason=TunnelReason.LOST, message=error.message)
