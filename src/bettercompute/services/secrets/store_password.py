"""Give the control plane's client of the backup store its password."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from bettercompute.capacity.backup_store import Store
from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.services.secrets.errors import NoSecret
from bettercompute.services.store_client import StoreClient

__all__ = ["client_of"]


def client_of(store: Store, authorization: Callable[[], Awaitable[bytes]]) -> StoreClient:
    """Return a client that reads the secret for each request. `authorization` is the broker's `store_authorization`."""

    async def header() -> bytes:
        try:
            return await authorization()
        except (NoSecret, BetterComputeError) as error:
            raise Unavailable(f"the store's secret cannot be read: {error}") from None

    return StoreClient(store, header)
