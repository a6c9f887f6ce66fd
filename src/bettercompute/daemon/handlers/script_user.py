"""`script.user`: run an operator's program or script as an account that the host's configuration allows."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerDependencies
from bettercompute.daemon.handlers._script import Script


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return Script("script.user", authority=dependencies.authority, root=dependencies.root)
