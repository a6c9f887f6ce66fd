"""`driver.invoke`: run a method of a driver, a third-party plug-in. See docs/integrate/drivers.md."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from bettercompute.daemon.handlers import Handler, HandlerContext, HandlerDependencies, HandlerFailed, InvocableDriver
from bettercompute.protocol import messages
from bettercompute.text.quoting import shown
from bettercompute.text.spelling import hint


class DriverInvoke:
    """The handler for `driver.invoke` and `driver.invoke.destructive`."""

    def __init__(self, kind: str, *, drivers: Callable[[], Mapping[str, InvocableDriver]]) -> None:
        self.kind = kind
        self._drivers = drivers

    async def run(self, context: HandlerContext) -> bytes:
        """Return the serialized `DriverInvokeResult`."""
        payload, drivers = context.payload, self._drivers()
        assert isinstance(payload, messages.DriverInvokePayload), "the kind table names the payload"
        if payload.driver not in drivers:
            if drivers:
                fix = hint(payload.driver, sorted(drivers), what="drivers")
            else:
                fix = "name its socket under [drivers.NAME] in the configuration of bcd"
            raise HandlerFailed("no-driver", f"this node has no driver {shown(payload.driver)}; {fix}")
        output = await drivers[payload.driver].invoke(payload, context)
        return messages.DriverInvokeResult(output_json=output).SerializeToString()


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return DriverInvoke("driver.invoke", drivers=dependencies.drivers)
