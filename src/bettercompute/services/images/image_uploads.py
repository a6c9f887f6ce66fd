"""Let an operator copy an image to backup storage. See docs/internals/backup-format.md, "Copies of images".

The client uploads the file in parts, directly to a *store* (one backup storage). The control plane never sees the
bytes, so it cannot verify the stated hash. Hosts do that. A *copy* is the record of one such upload.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Final

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.object_storage import Store
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.backups import chains
from bettercompute.services.backups.stores import client_of
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import copy_checks
from bettercompute.services.store_client import StoreClient
from bettercompute.store import controller_runs, image_copies, stores
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.image_copies import Copy
from bettercompute.text.quoting import shown
from bettercompute.vms.backups.backup_chains import ADDRESS_LIFETIME_S, ID_BYTES
from bettercompute.vms.images.image_copies import Upload, accepts_image_uploads, part_lengths

__all__: list[str] = []

UNFINISHED_MAX: Final = 100


async def reuse_complete_copy(context: ServiceContext, sha256: bytes, *, size_bytes: int) -> Copy | None:
    """Return a complete copy of a file, and postpone its deletion so that a new image can refer to it."""
    for copy in await image_copies.list_complete(context.database, sha256):
        with contextlib.suppress(BetterComputeError):  # another store may work
            if copy.size_bytes == size_bytes and not await _length_mismatch(context, copy):
                still_exists = await image_copies.extend_retention(context.database, sha256)
                return copy if still_exists else None
    return None


async def begin(
    context: ServiceContext, transaction: Transaction, sha256: bytes, *, size_bytes: int, asked_by: str
) -> Copy:
    """Record an upload. The caller must then call `write_marker`."""
    store = await _choose_store(context, transaction)
    unfinished_count = sum(not copy.is_complete for copy in await image_copies.list_all(transaction))
    if unfinished_count >= UNFINISHED_MAX:
        problem = f"{UNFINISHED_MAX} uploads of images are unfinished, which is the limit"
        raise conflict(Code.LIMIT_REACHED, problem, "wait until they are deleted, a day after their start")
    upload = Upload(upload_id=context.world.ids.random_bytes(ID_BYTES).hex(), sha256=sha256, size_bytes=size_bytes)
    await image_copies.add(transaction, upload, store=store.name)
    details = {"upload_id": upload.upload_id, "sha256": sha256.hex(), "size_bytes": size_bytes}
    await context.record(
        transaction, actor=asked_by, action="image.upload", target=f"store/{store.name}", details=details
    )
    return await _find(transaction, upload.upload_id)


async def write_marker(context: ServiceContext, upload_id: str) -> None:
    """Write a marker file, so that a scan of backup storage finds the upload even if the database loses it."""
    copy = await _find(context.database, upload_id)
    client = await _client(context, copy)
    # Only a store with signed URLs can be listed, so a marker in any other would never be found.
    if client.store.is_signed:
        await client.write(copy.marker, b"A copy of an image is in disks/, under the start of this name.\n")


async def sign_part(context: ServiceContext, upload_id: str, part: int, *, md5: bytes) -> tuple[str, dict[str, str]]:
    """Return the URL and the headers with which one part of an unfinished upload is written."""
    copy = await _find(context.database, upload_id)
    if copy.is_complete:
        raise conflict(Code.NOTHING_TO_DO, f"upload {upload_id} is complete, and its parts cannot change")
    # Sign no URL that could outlive the upload: a part written after the upload's deletion would never be removed.
    margin_ms = 2 * ADDRESS_LIFETIME_S * 1000  # twice a signed URL's lifetime
    if await controller_runs.now_ms(context.database) + margin_ms > copy.kept_until_ms:
        raise _expired(upload_id)
    if part >= copy.part_count:
        raise refuse(Reason.BAD_REQUEST, f"upload {upload_id} has the parts 0 to {copy.part_count - 1}, not {part}")
    client = await _client(context, copy)
    signer = await client.signer()
    size_bytes = part_lengths(copy.size_bytes)[part]
    url = signer.address("PUT", copy.part_name(client.store, part), md5=md5, size_bytes=size_bytes)
    return url, signer.upload_headers(md5)


async def check_parts(context: ServiceContext, upload_id: str) -> list[str]:
    """Refuse an upload whose store lacks a part. Return the ids of the copies that it will replace."""
    copy = await _find(context.database, upload_id)
    if copy.is_complete:
        return []
    if fault := await _length_mismatch(context, copy):
        raise conflict(Code.WRONG_STATE, f"upload {upload_id} is incomplete, because {fault}", "upload the file again")
    return await _replaced_copy_ids(context, copy)


async def complete(transaction: Transaction, upload_id: str, *, replaced: Sequence[str]) -> Copy:
    """Let hosts use a copy that has passed `check_parts`."""
    if not await image_copies.mark_complete(transaction, upload_id):
        raise _expired(upload_id)
    await image_copies.mark_for_deletion(transaction, replaced)
    return await _find(transaction, upload_id)


async def _replaced_copy_ids(context: ServiceContext, newest: Copy) -> list[str]:
    """Return the ids of the copies that `newest` replaces: all other copies of the file but one.

    The oldest copy in which no fault is found stays. So a stolen token cannot displace a good copy by uploading other
    bytes under its hash.
    """
    others = [
        copy
        for copy in await image_copies.list_complete(context.database, newest.sha256)
        if copy.upload_id != newest.upload_id
    ]
    for copy in reversed(others):  # the oldest first
        fault = ""
        with contextlib.suppress(BetterComputeError):  # a store that is down now may still hold a good copy
            fault = await _length_mismatch(context, copy)
        if not fault:
            others.remove(copy)
            break
    return [copy.upload_id for copy in others]


async def _choose_store(context: ServiceContext, queries: Queries) -> Store:
    found = [
        store for store in await stores.every(queries, configured=context.backup_store) if accepts_image_uploads(store)
    ]
    if not found:
        raise conflict(
            Code.BACKUP_STORAGE_UNUSABLE,
            "the copy of an image needs backup storage with signed URLs, and this installation has none",
            "add a bucket or an nginx with `better-compute stores add`, or give --no-copy",
        )
    # Prefer signed URLs. A store without them accepts uploads only if it has no password, as in `dev`.
    return next((store for store in found if store.is_signed), found[0])


async def _find(queries: Queries, upload_id: str) -> Copy:
    if (copy := await image_copies.get(queries, upload_id)) is None:
        raise refuse(Reason.NOT_FOUND, f"there is no upload {shown(upload_id)}: begin another")
    if copy.doomed:  # it is being deleted
        raise _expired(upload_id)
    return copy


async def _client(context: ServiceContext, copy: Copy) -> StoreClient:
    return client_of(context, await chains.store_named(context, context.database, copy.store))


async def _length_mismatch(context: ServiceContext, copy: Copy) -> str:
    """Return how the stored parts differ from their expected lengths. Empty: they match."""
    return await copy_checks.describe_length_mismatch(await _client(context, copy), copy)


def _expired(upload_id: str) -> Refused:
    return conflict(Code.WRONG_STATE, f"upload {upload_id} has expired", "begin another")
