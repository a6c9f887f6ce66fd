"""`bmc.rotate`: a site agent gives a BMC the password that the control plane has stored for it."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerDependencies
from bettercompute.daemon.handlers._bmc import BmcHandler
from bettercompute.protocol.kinds import BMC_ROTATE_KIND

__all__ = ["create_handler"]


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return BmcHandler(BMC_ROTATE_KIND, dependencies.site, lambda bmcs: bmcs.rotate)
