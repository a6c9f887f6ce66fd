"""One configured driver across its restarts: dials it, watches its health, and invokes its methods.

A driver is a third-party plug-in that serves gRPC on a Unix socket. Its manifest lists its name, version and methods.
A driver of kind `runtime` runs the host's instances.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bettercompute.daemon.drivers.connection import DriverConnection, connect
from bettercompute.daemon.handlers import HandlerCancelled, HandlerContext, HandlerFailed
from bettercompute.daemon.instance_settings import RUNTIME_KIND
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.text.quoting import shown
from bettercompute.text.spelling import hint
from bettercompute.world import World

HEALTH_INTERVAL_S: Final = 30.0
REDIAL_S_MIN: Final = 1.0
REDIAL_S_MAX: Final = 60.0


class DriverLink:
    """The link to one driver. It calls `on_change` when `manifest` or `problem` may have changed."""

    def __init__(self, name: str, socket: Path, *, world: World, on_change: Callable[[], None]) -> None:
        self.socket = socket
        self.manifest: messages.DriverManifest | None = None
        """Kept while the driver is down, because any change of it makes the node reconnect to its gateway."""
        self.problem: HandlerFailed | None = None
        self._name = name
        self._world = world
        self._on_change = on_change
        self._connection: DriverConnection | None = None
        self._dial_lock = asyncio.Lock()
        self._dialed = asyncio.Event()

    async def watch(self) -> None:
        """Keep a connection and ask for the driver's health, until cancelled."""
        redial_s = REDIAL_S_MIN
        try:
            while True:
                try:
                    connection = await self._ensure_connection()
                except HandlerFailed as failure:
                    self._report(failure)
                else:
                    await self._watch_health(connection)
                    redial_s = REDIAL_S_MIN
                # Pause before the next dial, unless a command dials successfully in the meantime.
                self._dialed.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(redial_s):
                        await self._dialed.wait()
                redial_s = min(2 * redial_s, REDIAL_S_MAX)
        finally:
            if self._connection is not None:
                self._connection.transport.close_when_unused()

    async def invoke(self, payload: messages.DriverInvokePayload, context: HandlerContext) -> str:
        """Run a command and return its output. A cancel of the command cancels the call."""
        invocation = asyncio.create_task(self._invoke(payload, context))
        cancelled = asyncio.create_task(context.cancelled.wait())
        try:
            await asyncio.wait({invocation, cancelled}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            invocation.cancel()
            cancelled.cancel()
            await asyncio.gather(invocation, cancelled, return_exceptions=True)
        if invocation.cancelled():
            raise HandlerCancelled
        return invocation.result()

    async def call_runtime(self, method: str, *, input_json: str, timeout_s: float) -> str:
        """Run a method of a driver of kind `runtime` for the worker that manages instances, and return its output."""
        connection = await self._ensure_connection()
        if connection.description.kind != RUNTIME_KIND:
            raise HandlerFailed(
                "no-driver", f"driver {self._name} is not of kind runtime: correct `[instances] runtime`"
            )
        if all(offered.name != method for offered in connection.description.methods):
            raise HandlerFailed("no-method", f"driver {self._name} has no method `{method}`")
        invocation_id = self._world.ids.uuid7()
        return await connection.call(method, input_json=input_json, invocation_id=invocation_id, timeout_s=timeout_s)

    async def _invoke(self, payload: messages.DriverInvokePayload, context: HandlerContext) -> str:
        connection = await self._ensure_connection()
        if connection.description.kind == RUNTIME_KIND:
            # Otherwise a command could start or stop any customer's guest, without the checks of who owns it,
            # and without being recorded as a change of the instance.
            raise HandlerFailed(
                "runtime-driver",
                f"driver {self._name} is a runtime, which only bcd calls: use `better-compute instances`",
            )
        methods = {method.name: method for method in connection.description.methods}
        method = methods.get(payload.method)
        if method is None:
            fix = hint(payload.method, methods, what="methods")
            raise HandlerFailed("no-method", f"driver {self._name} has no method {shown(payload.method)}; {fix}")
        if method.destructive and not KINDS[context.kind].destructive:
            raise HandlerFailed(
                "destructive-method",
                f"{method.name} of driver {self._name} is destructive: run it with driver.invoke.destructive",
            )
        input_json = payload.input or "{}"
        await connection.validate(method.name, input_json=input_json)
        return await connection.invoke(method, context, input_json=input_json)

    async def _ensure_connection(self) -> DriverConnection:
        """Return the connection, or dial now: a command does not wait for `watch` to redial."""
        async with self._dial_lock:
            if self._connection is None or self._connection.transport.end is not None:
                self._connection = await connect(self._name, self.socket, world=self._world)
                self.manifest = self._connection.manifest
                self._dialed.set()
                self._on_change()
            return self._connection

    async def _watch_health(self, connection: DriverConnection) -> None:
        """Return when the connection has ended. An unhealthy driver stays connected: methods may be running."""
        while connection.transport.end is None:  # `end` is set once the connection has closed
            try:
                await connection.check_health()
            except HandlerFailed as failure:
                self._report(failure)
            else:
                self._report(None)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HEALTH_INTERVAL_S):
                    await connection.transport.wait_closed()

    def _report(self, problem: HandlerFailed | None) -> None:
        self.problem = problem
        self._on_change()
