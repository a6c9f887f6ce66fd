"""`bmc.status`: a site agent asks a BMC whether its machine is on."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerDependencies
from bettercompute.daemon.handlers._bmc import BmcHandler
from bettercompute.protocol.kinds import BMC_STATUS_KIND

__all__ = ["create_handler"]


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return BmcHandler(BMC_STATUS_KIND, dependencies.site, lambda bmcs: bmcs.status)
