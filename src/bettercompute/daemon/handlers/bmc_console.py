"""`bmc.console`: a site agent shows a machine's serial console as live output."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerDependencies
from bettercompute.daemon.handlers._bmc import BmcHandler
from bettercompute.protocol.kinds import BMC_CONSOLE_KIND

__all__ = ["create_handler"]


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return BmcHandler(BMC_CONSOLE_KIND, dependencies.site, lambda bmcs: bmcs.console)
