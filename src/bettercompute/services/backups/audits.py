"""Audit streamed backups: ask the store for every part and the manifest, and record what it has.

A streamed backup is stored as many files (parts), and a manifest that describes them. Its chain is the backup itself
and the backups that it builds on. The store is the backup storage.

An audit checks that the parts exist and have the right lengths. Reading the disk data is the job of a verification. An
audit runs in steps, because a backup can have tens of thousands of parts. While it is open, `Backup.audited_parts`
counts the parts checked so far; otherwise that field is None. Call these functions outside of transactions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import Final, TypeVar

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.object_storage import Store
from bettercompute.services.backups import damage, store_checks
from bettercompute.services.context import ServiceContext
from bettercompute.services.store_addresses import PAGE_KEYS
from bettercompute.services.store_client import StoreClient
from bettercompute.store import backup_audits, backups
from bettercompute.store.backups import Backup
from bettercompute.vms.backups import backup_chains, backup_manifests
from bettercompute.vms.backups.backup_store import not_kept

__all__ = []

_T = TypeVar("_T")

BACKUPS_AT_ONCE: Final = 8
_REQUESTS_PER_STEP: Final = 64
_REQUESTS_AT_ONCE: Final = 16
# The timeout of one step, and how long `audit_chain` keeps starting new steps. Their sum is less than the time that a
# controller allows for one item of work.
_STEP_TIMEOUT_S: Final = 12.0
_MORE_STEPS_FOR_MS: Final = 5_000
_AUDIT_EVERY_MS: Final = 86_400_000
# Files that were missing may be back soon, as when a store's disk was not mounted.
_RECHECK_DAMAGED_MS: Final = 3_600_000


async def audit_chain(context: ServiceContext, client: StoreClient, backup_id: str) -> list[Backup] | None:
    """Continue the open audits of a backup's chain. Return the chain when none is open, or None if more remain.

    It raises `Unavailable` or `Refused` if the store cannot be asked.
    """
    clock = context.world.clock
    until_ms = clock.monotonic_ms() + _MORE_STEPS_FOR_MS
    chain = await backups.lineage(context.database, backup_id)
    while open_audits := [link for link in chain if link.audited_parts is not None]:
        await advance_audits(context, client, open_audits[:BACKUPS_AT_ONCE])
        if clock.monotonic_ms() > until_ms:
            return None
        chain = await backups.lineage(context.database, backup_id)
    return chain


async def advance_audits(context: ServiceContext, client: StoreClient, audited: Sequence[Backup]) -> None:
    """Take one step in the audit of each of these backups. It raises like `audit_chain`, after all steps have ended."""
    semaphore = asyncio.Semaphore(_REQUESTS_AT_ONCE)
    await _gather_all(_try_step(context, client, backup, semaphore) for backup in audited)


async def _try_step(context: ServiceContext, client: StoreClient, backup: Backup, semaphore: asyncio.Semaphore) -> None:
    try:
        try:
            async with asyncio.timeout(_STEP_TIMEOUT_S):
                await _take_step(context, client, backup, semaphore)
        except TimeoutError:
            raise Unavailable(
                f"the backup storage does not answer within {_STEP_TIMEOUT_S:g} s: see whether it runs"
            ) from None
    except BetterComputeError as error:
        await backup_audits.set_error(context.database, backup.backup_id, error.message)
        raise


async def _take_step(
    context: ServiceContext, client: StoreClient, backup: Backup, semaphore: asyncio.Semaphore
) -> None:
    """Check the next parts. A missing or wrong part ends the audit; after the last part, the backup is confirmed."""
    database, backup_id = context.database, backup.backup_id
    audited_count = backup.audited_parts or 0
    wanted = dict(islice(_parts(client.store, backup), audited_count, audited_count + PAGE_KEYS))
    found = await _next_lengths(client, wanted, semaphore)
    checked_count = audited_count + len(found)
    if bad_part := next((name for name, length in found.items() if length != wanted[name]), ""):
        fault = store_checks.describe_length_mismatch(found[bad_part], wanted[bad_part])
        # Name the file only if the store uses signed URLs. With a shared password, only its secret name protects it.
        if client.store.is_signed:
            fault += f": {bad_part}"
        await database.retrying(partial(damage.mark_missing, context, backup=backup, fault=fault))
        await backup_audits.record_outcome(database, backup_id, is_confirmed=False, next_in_ms=_RECHECK_DAMAGED_MS)
    elif checked_count < sum(map(backup_chains.part_count, backup.manifest.files)):  # more parts remain
        await backup_audits.record_progress(database, backup_id, parts=checked_count)
    else:  # every part is there
        await _ensure_manifest(context, client, backup)
        is_parent_damaged = False
        if backup.damaged_by == backup_id:  # the damage is from its own missing files, which are back
            # `clear_damage` keeps the mark while the backup's parent is damaged. A later audit then tries again.
            is_cleared = await backups.clear_damage(database, backup_id)
            is_parent_damaged = not is_cleared
        next_in_ms = _RECHECK_DAMAGED_MS if is_parent_damaged else _AUDIT_EVERY_MS
        await backup_audits.record_outcome(database, backup_id, is_confirmed=True, next_in_ms=next_in_ms)


async def _next_lengths(
    client: StoreClient, wanted: Mapping[str, int], semaphore: asyncio.Semaphore
) -> dict[str, int | None]:
    """Return the lengths in the store of as many of these parts as one step gets to. None: the part is missing.

    One listing can confirm many parts, but it may lag behind, so it never proves a fault. If it does not confirm the
    first part, the parts are requested individually.
    """
    names = list(wanted)
    listed = await client.listed_lengths(names[0]) if len(names) > 1 else {}
    if matching := list(takewhile(lambda name: listed.get(name) == wanted[name], names)):
        return {name: listed[name] for name in matching}

    async def ask(name: str) -> tuple[str, int | None]:
        async with semaphore:
            return name, await client.length(name)

    return dict(await _gather_all(map(ask, names[:_REQUESTS_PER_STEP])))


async def _gather_all(awaitables: Iterable[Awaitable[_T]]) -> list[_T]:
    """Like `asyncio.gather`, but leave nothing running when one fails."""
    results = []
    for outcome in await asyncio.gather(*awaitables, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


def _parts(store: Store, backup: Backup) -> Iterator[tuple[str, int]]:
    """Yield the name of each part, and the length that it must have according to the signed manifest."""
    for number, file in enumerate(backup.manifest.files):
        for part, offset in enumerate(range(0, file.size_bytes, backup_chains.PART_BYTES)):
            length = min(backup_chains.PART_BYTES, file.size_bytes - offset)
            yield store.part_name(backup.backup_id, number, part), length


async def _ensure_manifest(context: ServiceContext, client: StoreClient, backup: Backup) -> None:
    """Write a backup's manifest, unless the store has the right one."""
    database = context.database
    name = client.store.manifest_name(backup.backup_id)
    wanted = await store_checks.manifest_of(database, backup)
    content = backup_manifests.write(wanted)
    found = await client.read(name, bytes_max=backup_manifests.BYTES_MAX)
    # A restored database may have forgotten the chain's key. The manifest in the store is then its only copy.
    is_encrypted = bool(backup.manifest.recipient)
    lacks_key = is_encrypted and not wanted.sealed_key
    if found == content or (found is not None and lacks_key):
        return
    if backup.confirmed_at_ms is not None:
        await backup_audits.withdraw_confirmation(database, backup.backup_id)
    if found is not None:
        await client.delete(name)  # a store may refuse to overwrite
    await client.write(name, content)
    # The backup's deletion may have begun meanwhile (`doomed`). It removes the manifest first, so that a scan of the
    # store never imports half a backup. Do not leave the manifest that we have just written.
    if (current := await backups.get(database, backup.backup_id)) is None or current.doomed:
        await client.delete(name)
    elif await client.read(name, bytes_max=backup_manifests.BYTES_MAX) != content:
        raise Unavailable(not_kept("a manifest"))
