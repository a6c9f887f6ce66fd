"""`storage.check`: a storage agent tests a pool, and the permissions of a host's Ceph key in it."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerDependencies
from bettercompute.daemon.handlers._storage import StorageHandler
from bettercompute.protocol.kinds import STORAGE_CHECK_KIND

__all__: list[str] = []


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler of this module's kind."""
    return StorageHandler(STORAGE_CHECK_KIND, dependencies.storage)
