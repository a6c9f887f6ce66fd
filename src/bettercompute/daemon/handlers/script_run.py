"""`script.run`: run an operator's program or script as the host's ordinary user."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerDependencies
from bettercompute.daemon.handlers._script import Script


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return Script("script.run", authority=dependencies.authority, root=dependencies.root)
