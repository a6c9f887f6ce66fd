"""Compare the copies of images with the stored files. See docs/internals/backup-format.md, "Copies of images".

A *copy* is an image's file in backup storage (a *store*), uploaded in numbered parts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from bettercompute.services.store_client import StoreClient
from bettercompute.store import image_copies, stores
from bettercompute.store.database import Database
from bettercompute.vms.images.image_copies import Upload, part_lengths

__all__: list[str] = []

_AT_ONCE: Final = 16
# After a database restore, a copy that seems unused may be needed by an instance that only its host knows. That host
# may be offline for some days, so all copies are kept this long.
_KEPT_AFTER_RESTORE_MS: Final = 7 * 86_400_000


async def describe_length_mismatch(client: StoreClient, upload: Upload, parts: Iterable[int] | None = None) -> str:
    """Return what is wrong with the lengths of these parts, or of all. Empty: nothing."""
    wanted = part_lengths(upload.size_bytes)
    part_numbers = list(range(len(wanted)) if parts is None else parts)
    for start in range(0, len(part_numbers), _AT_ONCE):
        batch = part_numbers[start : start + _AT_ONCE]
        requests = (client.length(upload.part_name(client.store, part)) for part in batch)
        for part, length in zip(batch, await asyncio.gather(*requests, return_exceptions=True), strict=True):
            if isinstance(length, BaseException):
                raise length
            if length is None:
                return f"part {part} is missing"
            if length != wanted[part]:
                return f"part {part} has {length:,} bytes instead of {wanted[part]:,}"
    return ""


async def record_forgotten_uploads(database: Database, client: StoreClient) -> list[str]:
    """Record the uploads that the database has forgotten, and return the hashes of the complete ones.

    Uploads are found by their marker files in backup storage. A marker needs no signature, because no instance gets a
    file whose hash differs from the hash in its signed spec.
    """
    name = client.store.name
    found = []
    for upload in await client.image_uploads():
        await image_copies.add(database, upload, store=name)
        copy = await image_copies.get(database, upload.upload_id)
        if copy is None or copy.is_complete or copy.store != name or await describe_length_mismatch(client, copy):
            continue
        if await image_copies.mark_complete(database, copy.upload_id):
            found.append(copy.sha256.hex())
    # True if this is the store's first scan since the database was restored.
    if name in await stores.due_for_scan(database):
        for sha256 in {copy.sha256 for copy in await image_copies.list_all(database) if copy.store == name}:
            await image_copies.extend_retention(database, sha256, for_ms=_KEPT_AFTER_RESTORE_MS)
    return found
