"""`storage.status`: a storage agent describes a pool, and removes the disks whose retention has ended."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerDependencies
from bettercompute.daemon.handlers._storage import StorageHandler
from bettercompute.protocol.kinds import STORAGE_STATUS_KIND

__all__: list[str] = []


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return StorageHandler(STORAGE_STATUS_KIND, dependencies.storage)
