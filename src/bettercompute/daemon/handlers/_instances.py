"""The common handler of the `instance.*` commands. `InstanceHost`, which manages the node's VMs, does the work."""

from __future__ import annotations

from collections.abc import Callable, Coroutine

from bettercompute.daemon.handlers import HandlerCancelled, HandlerContext, HandlerFailed, InstanceHost
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, encode_result

__all__ = ["InstanceHandler"]

_Work = Callable[[InstanceHost, HandlerContext], Coroutine[None, None, messages.ProtoMessage]]


class InstanceHandler:
    """Runs `work` on the host until it ends or the command is cancelled."""

    def __init__(self, kind: str, instances: Callable[[], InstanceHost | None], work: _Work) -> None:
        self.kind = kind
        self._instances = instances
        self._work = work

    async def run(self, context: HandlerContext) -> bytes:
        """Return the serialized result."""

        async def until_cancelled() -> None:
            await context.cancelled.wait()
            raise HandlerCancelled

        if (host := self._instances()) is None:
            raise HandlerFailed("no-runtime", "this node has no runtime: set `[instances] runtime`")
        # If `until_cancelled` raises first, `run_with_background` cancels the work and passes the error on.
        return encode_result(KINDS[self.kind], await run_with_background(self._work(host, context), until_cancelled()))
