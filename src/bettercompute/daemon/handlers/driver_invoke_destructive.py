"""`driver.invoke.destructive`: run a method that its driver declares destructive."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerDependencies
from bettercompute.daemon.handlers.driver_invoke import DriverInvoke


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return DriverInvoke("driver.invoke.destructive", drivers=dependencies.drivers)
