"""Ask the backup store whether it works, and whether it has a backup. Call these outside of transactions."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Final

from bettercompute.capacity.backup_store import NAME_BYTES, file_name, file_of
from bettercompute.errors import Unavailable
from bettercompute.services.context import ServiceContext
from bettercompute.services.store_client import StoreClient
from bettercompute.world import World

__all__ = ["check_store", "fault_of", "probe"]

# Less than a check of `doctor` may take.
_ANSWER_S: Final = 8.0


async def check_store(context: ServiceContext) -> None:
    """Raise `Unavailable` if the store is down, and `Refused` if it refuses the password or is no store.

    It does nothing without a store, and in a process that cannot read secrets, such as a worker on its own.
    """
    if context.store_client is not None:
        await probe(context.store_client, world=context.world)


async def probe(client: StoreClient, *, world: World) -> None:
    """Ask for a file that cannot exist. It raises like `check_store`."""
    async with _in_time():
        await client.check_lacks(file_name(world.ids.random_bytes(NAME_BYTES)))


async def fault_of(client: StoreClient, urls: Sequence[str], *, size_bytes: int) -> str:
    """Return what is wrong with the files of a backup, which have `size_bytes` together. Empty: nothing.

    It raises like `check_store` if the store does not say.
    """
    found_bytes = 0
    async with _in_time():
        for url in urls:
            if (length := await client.length(file_of(url))) is None:
                return "a file is missing"
            found_bytes += length
    return "" if found_bytes == size_bytes else f"{found_bytes:,} bytes instead of {size_bytes:,}"


@contextlib.asynccontextmanager
async def _in_time() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(_ANSWER_S):
            yield
    except TimeoutError:
        raise Unavailable(f"the backup store does not answer within {_ANSWER_S:g} s: see whether it runs") from None
