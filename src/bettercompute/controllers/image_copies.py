"""The controller that deletes unreferenced copies of images, and unfinished uploads.

It runs in the api role, which alone can read the logins of stores. See docs/vms/stores.md, "Copies of images".

A *copy* is an OS image that was uploaded to backup storage, as a series of objects called *parts*. To *review* a copy
is to check whether anything still needs it.
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.services.backups import chains
from bettercompute.services.backups.stores import client_of
from bettercompute.services.context import ServiceContext
from bettercompute.store import image_copies
from bettercompute.store.image_copies import Copy

__all__: list[str] = []

_log = structlog.get_logger("bettercompute.controllers.image_copies")

# Few, because checking whether an old image build is in use reads the specs of all instances.
_REVIEWS_PER_RUN: Final = 8
# The deletions are concurrent, so a run ends within its time limit even if the store answers nothing.
_PARTS_PER_RUN: Final = 32


class ImageCopiesController:
    """Reviews some copies and deletes some parts of one in each run."""

    name = "image-copies"
    interval_ms = 60_000

    def __init__(self, context: ServiceContext) -> None:
        self._context = context

    async def reconcile(self) -> bool:
        """Do a batch. Return whether there may be more."""
        database = self._context.database
        reviewed = await image_copies.review_retention(database, page_size=_REVIEWS_PER_RUN)
        if (copy := await image_copies.claim_next_to_delete(database)) is None:
            return reviewed == _REVIEWS_PER_RUN
        try:
            await self._delete_some(copy)
        except BetterComputeError as error:
            _log.warning("the copy of an image cannot be deleted", store=copy.store, error=error.message)
            await image_copies.set_error(database, copy.upload_id, error.message)
        return True

    async def _delete_some(self, copy: Copy) -> None:
        database = self._context.database
        store = await chains.store_named(self._context, database, copy.store)
        client = client_of(self._context, store)
        parts = range(copy.deleted_parts, copy.part_count)[:_PARTS_PER_RUN]
        deletions = (client.delete(copy.part_name(store, part)) for part in parts)
        for error in await asyncio.gather(*deletions, return_exceptions=True):
            if error is not None:
                raise error
        if parts:
            await image_copies.set_deleted_parts(database, copy.upload_id, parts.stop)
            return
        # The marker is the object by which a scan of the storage finds the copy. Delete it last, so that the remaining
        # parts are found if the database is restored meanwhile. `is_signed` means that the storage can be scanned.
        if store.is_signed:
            await client.delete(copy.marker)
        await image_copies.forget(database, copy.upload_id)
