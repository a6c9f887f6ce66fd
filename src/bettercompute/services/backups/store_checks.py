"""Ask the backup store whether it works, and whether it has a backup. Call these outside of transactions.

A plain backup has one file per disk. A streamed backup splits each file into parts, and has a manifest that describes
them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Final

from bettercompute.errors import Unavailable
from bettercompute.object_storage import file_of
from bettercompute.services.context import ServiceContext
from bettercompute.services.store_client import StoreClient
from bettercompute.store import backups, stores
from bettercompute.store.backups import Backup
from bettercompute.store.database import Database
from bettercompute.vms.backups import backup_chains, backup_manifests
from bettercompute.world import World

__all__ = ["check_store", "damage_of", "fault_of", "probe", "write_manifest"]

# Less than a check of `doctor` may take.
_ANSWER_S: Final = 8.0


async def check_store(context: ServiceContext) -> None:
    """Raise `Unavailable` if the default store is down, and `Refused` if it refuses the password or is no store.

    It does nothing without a store, and in a process that cannot read secrets, such as a worker on its own.
    """
    # This client is for the store in the configuration file. A store added through the API may be the default instead.
    client = context.store_client
    if context.open_store is not None:
        default_first = await stores.every(context.database, configured=context.backup_store)
        if default_first:
            client = context.open_store(default_first[0])
    if client is not None:
        await probe(client, world=context.world)


async def probe(client: StoreClient, *, world: World) -> None:
    """Ask for a file that cannot exist. It raises like `check_store`."""
    unused_id = world.ids.random_bytes(backup_chains.ID_BYTES).hex()
    async with _store_timeout():
        await client.check_lacks(client.store.part_name(unused_id, 0, 0))


async def fault_of(client: StoreClient, urls: Sequence[str], *, size_bytes: int) -> str:
    """Return what is wrong with the files of a plain backup, which have `size_bytes` together. Empty: nothing.

    It raises like `check_store` if the store gives no usable answer.
    """
    found_bytes = 0
    async with _store_timeout():
        for url in urls:
            if (length := await client.length(file_of(url))) is None:
                return "a file is missing"
            found_bytes += length
    return describe_length_mismatch(found_bytes, size_bytes)


async def damage_of(client: StoreClient, backup: Backup) -> str:
    """Like `fault_of`, for a streamed backup. It asks for the last part of each file, which is deleted first."""
    for number, file in enumerate(backup.manifest.files):
        last_part = backup_chains.part_count(file) - 1
        async with _store_timeout():
            length = await client.length(client.store.part_name(backup.backup_id, number, last_part))
        if fault := describe_length_mismatch(length, file.size_bytes - last_part * backup_chains.PART_BYTES):
            return fault
    return ""


def describe_length_mismatch(found_bytes: int | None, wanted_bytes: int) -> str:
    """Return what is wrong with a file for which the store has given this length. Empty: nothing."""
    if found_bytes == wanted_bytes:
        return ""
    return "a file is missing" if found_bytes is None else f"{found_bytes:,} bytes instead of {wanted_bytes:,}"


async def lacks_manifest(client: StoreClient, backup: Backup) -> bool:
    """Return whether the store lacks a backup's manifest. It raises like `check_store`."""
    async with _store_timeout():
        return await client.length(client.store.manifest_name(backup.backup_id)) is None


async def manifest_of(database: Database, backup: Backup) -> backup_manifests.Stored:
    """Return what a scan, or a person, needs in order to restore a backup without the database."""
    # The full backup that begins the chain has the chain's key, encrypted to the recovery key (`sealed_key`).
    full = await backups.get(database, backup_chains.chain_of(backup.manifest))
    return backup_manifests.Stored(
        node_id=backup.node_id,
        command_id=backup.command_id,
        result=backup.result,
        signature=backup.signature,
        sealed_key="" if full is None else full.sealed_key,
    )


async def write_manifest(database: Database, client: StoreClient, backup: Backup) -> None:
    """Put a backup's manifest beside it."""
    content = backup_manifests.write(await manifest_of(database, backup))
    async with _store_timeout():
        await client.write(client.store.manifest_name(backup.backup_id), content)


@contextlib.asynccontextmanager
async def _store_timeout() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(_ANSWER_S):
            yield
    except TimeoutError:
        raise Unavailable(f"the backup storage does not answer within {_ANSWER_S:g} s: see whether it runs") from None
