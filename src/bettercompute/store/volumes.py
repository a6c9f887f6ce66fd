"""Volumes that outlive instances, deleted disks, and the scan of a storage pool: typed wrappers of `volumes.sql`.

A *volume* is a named disk in a Ceph storage pool. A *storage agent* is a node that runs the pool's Ceph commands. After
a restore of the database, a *scan* reads the agents' records of the disks and *adopts* them into the database.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from bettercompute.protocol import messages
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.vms.labels import TitleAndLabels

__all__: list[str] = []

DELETED_RETENTION_MS: Final = 86_400_000
"""How long a storage agent keeps a deleted disk."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Volume:
    """A named disk in a storage pool."""

    disk_id: str
    volume_id: str
    name: str
    owner: str
    pool: str
    size_bytes: int
    made_bytes: int
    """The size that the storage agent has confirmed."""
    instance_id: str
    """Its last instance. Only its attachments say whether a host still has it."""
    problem: str
    is_returning: bool
    """It was undeleted, and the storage agent has not confirmed that it still has the image."""
    created_at_ms: int
    title: str
    labels: Mapping[str, str]
    system_image: str
    """The name of the image whose system it boots. Empty: none is known."""
    licences: Sequence[str]
    awaits_image: bool
    """It is still empty. The first host that boots it copies that image in."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BootedSystem:
    """The image and the virtual hardware with which a boot volume was last used."""

    image: messages.InstanceImage
    guest: messages.KeptGuest


@dataclass(frozen=True, slots=True, kw_only=True)
class DeletedDisk:
    """A root disk or a volume that can still be brought back."""

    disk_id: str
    pool: str
    owner: str
    instance_id: str
    volume: str
    """Its name or its id. Empty: a root disk."""
    size_bytes: int
    deleted_at_ms: int | None
    """None: the storage agent has not confirmed the deletion yet."""


async def lock_pools(transaction: Transaction) -> None:
    """Serialize requests about volumes. Lock the customer and the host first."""
    await transaction.fetch("volumes.lock_pools")


async def named(queries: Queries, name: str, *, owner: str | None) -> list[Volume]:
    """Return an owner's volume with this name or id. Without an owner, return up to two, to detect ambiguity."""
    return list(map(_volume, await queries.fetch("volumes.named", name=name, owner=owner)))


async def get(queries: Queries, volume_id: str) -> Volume | None:
    """Return a volume by its id."""
    by_id_or_name = await named(queries, volume_id, owner=None)
    return next((volume for volume in by_id_or_name if volume.volume_id == volume_id), None)


async def page(queries: Queries, *, owner: str | None, after: str, page_size: int) -> list[Volume]:
    """Return the next volumes by id."""
    return list(map(_volume, await queries.fetch("volumes.page", owner=owner, after=after, page_size=page_size)))


async def set_labels(transaction: Transaction, volume_id: str, labelled: TitleAndLabels) -> None:
    """Replace the title and the labels of a volume."""
    labels = json_columns.encode(dict(labelled.labels))
    await transaction.execute("volumes.set_labels", volume_id=volume_id, title=labelled.title, labels=labels)


async def delete_labels(transaction: Transaction, volume_id: str) -> None:
    """Forget the title and the labels of a deleted volume."""
    await transaction.execute("volumes.delete_labels", volume_id=volume_id)


async def delete_stale_labels(transaction: Transaction) -> None:
    """Delete the title and the labels of every volume that no longer exists."""
    await transaction.execute("volumes.delete_stale_labels")


async def set_boot_image(
    transaction: Transaction,
    disk_id: str,
    *,
    image: str,
    licences: Sequence[str] = (),
    awaits_image: bool = False,
    instance_id: str = "",
) -> None:
    """Record the image that a volume boots, unless the volume belongs to an instance other than `instance_id`."""
    values = {"image": image, "licences": list(licences), "awaits_image": awaits_image}
    await transaction.execute("volumes.set_system", disk_id=disk_id, instance_id=instance_id, **values)


async def set_booted_system(transaction: Transaction, disk_id: str, system: BootedSystem, *, instance_id: str) -> None:
    """Record how an instance boots a volume, unless the volume belongs to another one."""
    image, guest = (part.SerializeToString(deterministic=True) for part in (system.image, system.guest))
    await transaction.execute("volumes.set_booted", disk_id=disk_id, instance_id=instance_id, image=image, guest=guest)


async def get_booted_system(queries: Queries, disk_id: str) -> BootedSystem | None:
    """Return what `set_booted_system` has recorded."""
    if (row := await queries.fetch_one("volumes.booted", disk_id=disk_id)) is None:
        return None
    return BootedSystem(
        image=messages.InstanceImage.FromString(row["booted_image"]),
        guest=messages.KeptGuest.FromString(row["booted_guest"]),
    )


async def prevent_image_copy(transaction: Transaction, disk_id: str) -> None:
    """Prevent instances that are created later from copying an image into a volume."""
    await transaction.execute("volumes.keep_content", disk_id=disk_id)


async def count(queries: Queries, owner: str) -> int:
    """Return how many volumes an owner has."""
    [row] = await queries.fetch("volumes.count", owner=owner)
    return int(row["volumes"])


async def deleted(
    queries: Queries, *, owner: str | None = None, disk_id: str | None = None, after: str = "", page_size: int = 1
) -> list[DeletedDisk]:
    """Return the next disks that were deleted within a day, by id."""
    values = {
        "owner": owner,
        "disk_id": disk_id,
        "after": after,
        "page_size": page_size,
        "kept_ms": DELETED_RETENTION_MS,
    }
    return [DeletedDisk(**row) for row in await queries.fetch("volumes.deleted", **values)]


async def set_id(transaction: Transaction, disk_id: str, *, volume_id: str) -> None:
    """Give a deleted disk the id of the volume that it becomes."""
    await transaction.execute("volumes.set_id", disk_id=disk_id, volume_id=volume_id)


async def half_replaced(queries: Queries, pool: str) -> list[tuple[str, str]]:
    """Return the old and the new disk id of each half-finished replacement of a volume's disk.

    A replacement is half finished if the volume has both disks or neither.
    """
    return [(row["old_disk_id"], row["new_disk_id"]) for row in await queries.fetch("volumes.half_replaced", pool=pool)]


async def require_scan_of_all_pools(queries: Queries) -> None:
    """Make every pool wait for a scan from its beginning."""
    await queries.execute("volumes.mark_unscanned")


async def get_scan_progress(queries: Queries, pool: str) -> tuple[str, str]:
    """Return the command for which a scan waits, if any, and the id of the last disk that it has adopted."""
    [row] = await queries.fetch("volumes.scan_of", name=pool)
    return row["scan_command_id"], row["scan_after"]


async def set_scan_progress(transaction: Transaction, pool: str, *, command_id: str, after: str) -> None:
    """Store what `get_scan_progress` returns."""
    await transaction.execute("volumes.set_scan", name=pool, command_id=command_id, after=after)


def _volume(row: Row) -> Volume:
    return Volume(**dict[str, Any](row, labels=json_columns.decode(row["labels"])))
