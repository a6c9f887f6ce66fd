"""Backups that hosts stream to backup storage, and the temporary copies that migrations make in the same way.

A *chain* is a full backup and the incremental backups that build on it, each on its *parent*. A backup that users see
is also an image, whose name is the backup's *name*. Its files are uploaded in *parts*. A *verification* is a command
that checks whether a backup is intact. An *audit* only checks that backup storage still has its parts and its manifest.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from bettercompute.protocol import messages
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.store_files import Backlog
from bettercompute.vms.backups import backup_chains

__all__ = [
    "Backup",
    "add",
    "add_reader",
    "backlog",
    "claim_unwanted",
    "damaged",
    "forget",
    "get",
    "get_many",
    "give_to_image",
    "grant_parts",
    "lineage",
    "listed_between",
    "lock",
    "mark_damaged",
    "mark_verified",
    "of_images",
    "sample",
    "set_error",
    "set_parts_left",
    "set_result",
    "set_sealed_key",
    "set_verification",
    "verified_lately",
]

# How `damage` begins in a backup that is damaged only because an ancestor is.
_INHERITED: Final = "it needs an earlier backup, of which this is known: "
SUSPECTED_DAMAGE_MESSAGE: Final = "a restore has found wrong bytes in its chain, so it counts only after a verification"
"""The `damage` of a backup whose chain has corrupt data, while it is unknown which backup of the chain has it."""
NOT_VERIFIED: Final = "the last verification could not be done: "
"""How `verify_message` begins if a verification has ended without a result."""
REQUESTED: Final = "requested"
"""The `verify_command_id` of a backup whose verification the controller has yet to begin."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Backup:
    """A row of `backups`."""

    backup_id: str
    store: str
    parent_id: str | None
    image: str | None
    node_id: str
    command_id: str
    order: messages.BackupOrder
    """The backup that the host was requested to make."""
    result: bytes
    signature: bytes
    """The host's signature over `result`, which is its serialized `InstanceSnapshotResult`."""
    manifest: messages.BackupManifest
    """It has no files until the host has answered."""
    parts: Sequence[int]
    """For each file, how many of its parts the backup storage may have."""
    readers: Sequence[str]
    """The nodes that were told to restore it."""
    sealed_key: str
    """The chain's key, encrypted to the recovery key."""
    damage: str
    """Why it counts as damaged. Empty: no damage is known."""
    verify_command_id: str | None
    verified_at_ms: int | None
    verify_message: str
    doomed: bool
    """Its deletion has begun."""
    # The audit fields are left out of comparisons, so an audit does not make two rows of a backup differ.
    confirmed_at_ms: int | None = field(default=None, compare=False)
    """When an audit last found all of it. None: none has yet, or the last one did not."""
    audited_parts: int | None = field(default=None, compare=False)
    """How many parts the unfinished audit has found so far. None: there is no such audit."""
    audit_error: str = field(default="", compare=False)
    damaged_by: str | None = None
    """The id of the backup whose missing files are the cause of `damage`, if that is the cause."""
    is_template: bool = False


async def add(
    queries: Queries, order: messages.BackupOrder, *, store: str, node_id: str, workflow_id: str, command_id: str
) -> None:
    """Record a backup before a host may upload it, unless it is known. It keeps its parent from being deleted."""
    await queries.execute(
        "backups.add",
        backup_id=order.backup_id,
        store=store,
        parent_id=order.parent_id or None,
        node_id=node_id,
        workflow_id=workflow_id,
        command_id=command_id,
        asked=order.SerializeToString(),
    )


async def get(queries: Queries, backup_id: str) -> Backup | None:
    """Return a backup."""
    return (await get_many(queries, [backup_id])).get(backup_id)


async def get_many(queries: Queries, backup_ids: Sequence[str]) -> dict[str, Backup]:
    """Return backups by id, omitting unknown ids."""
    return {
        row["backup_id"]: _backup(row) for row in await queries.fetch("backups.get_many", backup_ids=list(backup_ids))
    }


async def of_images(queries: Queries, names: Sequence[str]) -> dict[str, Backup]:
    """Return, by name, those of these images that are streamed backups."""
    rows = await queries.fetch("backups.of_images", names=list(names)) if names else []
    return {row["image"]: _backup(row) for row in rows}


async def lineage(queries: Queries, backup_id: str) -> list[Backup]:
    """Return a backup and its ancestors, the full backup first. Empty: it is not known."""
    ids = [row["backup_id"] for row in await queries.fetch("backups.lineage", backup_id=backup_id)]
    found = await get_many(queries, ids)
    if len(found) != len(ids):  # one of them was deleted between the two reads
        return []
    return [found[ancestor_id] for ancestor_id in ids]


async def lineages(queries: Queries, backups: Sequence[Backup]) -> list[list[Backup]]:
    """Return the `lineage` of each backup. Ancestors that several chains share are read once."""
    parent_ids = [backup.parent_id for backup in backups if backup.parent_id]
    rows = await queries.fetch("backups.ancestors", backup_ids=parent_ids) if parent_ids else []
    ancestors = await get_many(queries, [row["backup_id"] for row in rows]) if rows else {}
    chains = [[backup] for backup in backups]
    for chain in chains:
        while parent := ancestors.get(chain[0].parent_id or ""):
            chain.insert(0, parent)
    return chains


async def dependants(queries: Queries, backup_id: str) -> list[str]:
    """Return the names of the backups that need this one, including its own name."""
    return sorted(row["image"] for row in await queries.fetch("backups.dependants", backup_id=backup_id))


async def lock(transaction: Transaction, backup_id: str) -> Backup | None:
    """Lock a backup, and return it."""
    await transaction.execute("backups.lock", backup_id=backup_id)
    return await get(transaction, backup_id)


async def grant_parts(queries: Queries, backup_id: str, *, number: int, count: int) -> None:
    """Record that the store may get `count` parts of the file with this `number`."""
    await queries.execute("backups.grant_parts", backup_id=backup_id, number=number, count=count)


async def set_result(queries: Queries, manifest: messages.BackupManifest, *, result: bytes, signature: bytes) -> None:
    """Record what a host has signed about a backup."""
    await queries.execute(
        "backups.set_result",
        backup_id=manifest.order.backup_id,
        result=result,
        signature=signature,
        size_bytes=backup_chains.size_of(manifest),
        parts=[backup_chains.part_count(file) for file in manifest.files],
        parent_id=manifest.order.parent_id if manifest.incremental else None,
    )


async def set_sealed_key(queries: Queries, backup_id: str, sealed_key: str) -> None:
    """Record a chain's key, encrypted to the recovery key."""
    await queries.execute("backups.set_sealed_key", backup_id=backup_id, sealed_key=sealed_key)


async def give_to_image(queries: Queries, backup_id: str, *, image: str) -> bool:
    """Keep a backup for as long as an image exists. False: its deletion has begun."""
    return await queries.fetch_one("backups.give_to_image", backup_id=backup_id, image=image) is not None


async def assign_to_template(transaction: Transaction, backup_id: str, *, image: str) -> None:
    """Keep a backup for as long as a template exists, and bill nobody for it."""
    await transaction.execute("backups.give_to_template", backup_id=backup_id, image=image)


async def add_reader(queries: Queries, backup_id: str, *, node_id: str) -> None:
    """Let a host read a backup while its spec names it."""
    await queries.execute("backups.add_reader", backup_id=backup_id, node_id=node_id)


async def mark_damaged(queries: Queries, backup_id: str, damage: str, *, is_missing: bool = False) -> list[str]:
    """Mark a backup and its descendants as damaged. Return the names of the newly marked backups.

    `is_missing`: the store lacks a file, so `clear_damage` can remove the marks if the file comes back.
    """
    rows = await queries.fetch(
        "backups.mark_damaged",
        backup_id=backup_id,
        damage=damage,
        inherited=_INHERITED + damage,
        damaged_by=backup_id if is_missing else None,
        # The earlier `damage` that may be overwritten. A missing file must not overwrite a suspicion of corrupt data,
        # because the suspicion would then be lost when the file comes back.
        replaced="" if is_missing else SUSPECTED_DAMAGE_MESSAGE,
    )
    return sorted(row["image"] for row in rows if row["image"])


async def mark_suspected(queries: Queries, backup_ids: Sequence[str]) -> None:
    """Let these backups count as damaged until a verification has cleared them, or has found the cause."""
    await queries.execute("backups.mark_suspected", backup_ids=list(backup_ids), damage=SUSPECTED_DAMAGE_MESSAGE)


async def clear_damage(queries: Queries, backup_id: str) -> bool:
    """Take back the marks that a backup's missing files have caused. False: its parent is still damaged."""
    return bool(await queries.fetch("backups.clear_damage", backup_id=backup_id))


async def mark_verified(queries: Queries, backup_ids: Sequence[str], *, message: str) -> None:
    """Record that these backups are intact, and clear the damage that later backups had only inherited from them."""
    await queries.execute("backups.mark_verified", backup_ids=list(backup_ids), message=message)
    await queries.execute("backups.clear_inherited", backup_ids=list(backup_ids), inherited=_INHERITED)


async def set_verification(queries: Queries, backup_id: str, *, command_id: str | None, message: str = "") -> None:
    """Record the command that verifies a backup, or that none does."""
    await queries.execute("backups.set_verification", backup_id=backup_id, command_id=command_id, message=message)


async def request_verification(queries: Queries, backup_id: str) -> None:
    """Let the controller begin a verification, unless one is under way."""
    await queries.execute("backups.request_verification", backup_id=backup_id, requested=REQUESTED)


async def verified_lately(queries: Queries, *, page_size: int) -> list[str]:
    """Return backups whose verification is requested, or has ended and is not recorded yet."""
    return [row["backup_id"] for row in await queries.fetch("backups.verified_lately", page_size=page_size)]


async def listed_between(queries: Queries, *, store: str, after: str, last: str) -> list[str]:
    """Return the ids above `after`, up to and including `last`, of the backups that have a name and are not damaged."""
    rows = await queries.fetch("backups.listed_between", store=store, after=after, last=last)
    return [row["backup_id"] for row in rows]


async def sample(queries: Queries, *, start: str, count: int) -> list[Backup]:
    """Return up to `count` backups that have a name or a child. Begin at the id `start`, and wrap around at the end."""
    ids = [row["backup_id"] for row in await queries.fetch("backups.sample", start=start, count=count)]
    return list((await get_many(queries, ids)).values())


async def damaged(queries: Queries, *, page_size: int) -> list[str]:
    """Return the names of damaged backups."""
    return [row["image"] for row in await queries.fetch("backups.damaged", page_size=page_size)]


async def list_failed_verifications(queries: Queries, *, page_size: int) -> dict[str, str]:
    """Return why verifications could not be done, by backup name.

    It covers the instances whose backup plan has a verification due, and of each only the newest such backup.
    """
    rows = await queries.fetch("backups.list_failed_verifications", prefix=NOT_VERIFIED, page_size=page_size)
    return {row["image"]: row["verify_message"].removeprefix(NOT_VERIFIED) for row in rows}


async def claim_unwanted(queries: Queries, *, page_size: int) -> list[Backup]:
    """Claim backups that nothing needs, for deletion.

    Until `forget` is called for a backup, it is returned again after a growing pause.
    """
    await queries.execute("backups.postpone_parents")  # a backup that has a child is still needed
    ids = [row["backup_id"] for row in await queries.fetch("backups.claim_unwanted", page_size=page_size)]
    return list((await get_many(queries, ids)).values()) if ids else []


async def set_parts_left(queries: Queries, backup_id: str, parts: Sequence[int]) -> None:
    """Record the progress of a deletion, which is due again at once."""
    await queries.execute("backups.set_parts_left", backup_id=backup_id, parts=list(parts))


async def set_error(queries: Queries, backup_id: str, error: str) -> None:
    """Record why a backup could not be deleted."""
    await queries.execute("backups.set_error", backup_id=backup_id, error=error)


async def forget(queries: Queries, backup_id: str) -> None:
    """Record that the files of a backup are gone."""
    await queries.execute("backups.forget", backup_id=backup_id)


async def backlog(queries: Queries) -> Backlog:
    """Return how many backups could not be deleted, and one of the reasons."""
    [row] = await queries.fetch("backups.backlog")
    return Backlog(**dict(row))


def _backup(row: Row) -> Backup:
    values = dict(row)
    order = messages.BackupOrder.FromString(values.pop("asked"))
    manifest = messages.InstanceSnapshotResult.FromString(row["result"]).manifest
    return Backup(**values, order=order, manifest=messages.BackupManifest.FromString(manifest))
