"""Create, attach and delete the disks of a pool. This only writes rows, which the controller sends to an agent.

Every function runs in the caller's transaction. Locks are taken in the order host, pool, disks.
See docs/internals/storage-design.md.

An *allocation* is one placement of an instance on a host. An *attachment* gives an allocation a Ceph key to a disk, and
the allocation *holds* the disk until the attachment is released.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from bettercompute.capacity import placement
from bettercompute.capacity.placement import Demand
from bettercompute.pki.identity import is_name
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.secrets import pool_keys
from bettercompute.services.storage import probes
from bettercompute.store import pool_disks as stored
from bettercompute.store import pools
from bettercompute.store.customers import Customer
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.pool_disks import Attachment
from bettercompute.store.pools import Pool
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown
from bettercompute.vms.storage import pool_disks

__all__: list[str] = []

ALREADY_REMOVED_MESSAGE: Final = (
    "the pool had already removed this disk, so its data is lost: delete the volume, which costs nothing"
)
"""The `problem` of a disk that was undeleted too late."""
# A customer's recently deleted disks may add up to this many times its disk quota. So a customer whose one instance
# fills the quota can reinstall it five times a day.
_DELETED_QUOTAS_MAX: Final = 4
# The same limit for a customer without a quota, as a percentage of the pool's size.
_DELETED_PERCENT_MAX: Final = 10
_DELETED_DISKS_MAX: Final = 500
_NO_SPACE: Final = f"there is not enough free disk space at the moment: {ASK_PROVIDER}"


async def find(queries: Queries, name: str) -> Pool:
    """Return a pool, or refuse."""
    pool = await pools.get(queries, name) if is_name(name) else None
    if pool is None:
        problem, fix = f"there is no pool {shown(name)}", "`better-compute pools list` shows them"
        raise refuse(Reason.NOT_FOUND, problem, fix=fix, for_customer=f"this storage is not available: {ASK_PROVIDER}")
    return pool


async def check_space(queries: Queries, name: str, more_bytes: int) -> None:
    """Refuse unless a pool has `more_bytes` of free space. It locks nothing."""
    pool = await find(queries, name)
    if pool.unscanned:
        problem = f"the database was restored, and may lack disks of the pool {name}"
        customer_message = f"no disk can be made at the moment: {ASK_PROVIDER}"
        raise conflict(
            Code.DATABASE_RESTORED, problem, f"run `better-compute pools scan {name}`", for_customer=customer_message
        )
    provisioned = await pools.get_provisioned(queries, name)
    free_bytes = max(pool.size_bytes - provisioned.taken_bytes, 0)
    if not pool.fsid:  # the Ceph cluster's id, which is empty until an agent has reported the pool's status
        problem, fix = f"no agent has reached the pool {name} yet", f"run `better-compute pools check {name}`"
    elif pool.fullness != "ok":
        problem = f"Ceph reports the pool {name} as {pool.fullness}"
        fix = "add OSDs, or raise the Ceph pool's quota if it has one, or delete disks"
    elif more_bytes > free_bytes:
        problem = f"the pool {name} has {format_size(free_bytes)} free, and {format_size(more_bytes)} are needed"
        fix = f"ask for less, or raise its size with `better-compute pools set {name} --size`"
        if provisioned.deleted_bytes:
            fix += f"; {format_size(provisioned.deleted_bytes)} of deleted disks become free within a day"
    else:
        return
    raise refuse(Reason.NO_ROOM, problem, code=Code.NO_FREE_CAPACITY, fix=fix, for_customer=_NO_SPACE)


async def reserve(transaction: Transaction, pool: str, more_bytes: int) -> None:
    """Lock a pool, so that the caller can write the rows, and refuse unless it has `more_bytes` of free space."""
    await pools.lock(transaction, pool)
    await check_space(transaction, pool, more_bytes)


async def check_recent_deletion_limit(queries: Queries, pool: str, customer: Customer | None) -> None:
    """Refuse a new disk to a customer who has recently deleted too many.

    Deleted disks are not billed, but take up space in the pool for a day.
    """
    if customer is None:
        return
    count, deleted_bytes = await stored.count_deleted_of_owner(queries, customer.name)
    quota_bytes = customer.quotas["disk_bytes"]
    if quota_bytes is None:
        bytes_max = (await find(queries, pool)).size_bytes * _DELETED_PERCENT_MAX // 100
    else:
        bytes_max = quota_bytes * _DELETED_QUOTAS_MAX
    if count >= _DELETED_DISKS_MAX or deleted_bytes > bytes_max:
        problem = (
            f"disks of {format_size(deleted_bytes)} in all were deleted or reinstalled in the last day, and an account "
            f"gets no new disk beyond {format_size(bytes_max)} or {_DELETED_DISKS_MAX} of those"
        )
        raise refuse(Reason.OVER_QUOTA, problem, fix=f"try again tomorrow, or {ASK_PROVIDER}")


async def restrict_placement(queries: Queries, needed: Demand, pool: str) -> Demand:
    """Restrict a placement request to the hosts that may use a pool, and drop its need for local disk space."""
    hosts = await pools.hosts(queries, pool=pool)
    members = frozenset(host.node_id for host in hosts)
    unfenced = frozenset(host.node_id for host in hosts if not host.fence_state)
    required_capabilities = tuple(dict.fromkeys((*needed.capabilities, capabilities.INSTANCE_POOLS)))
    # Pairs of a reason and a set of hosts. Placement rejects a host outside a set with that reason.
    only = (
        *needed.only,
        (placement.NO_POOL, members),
        (placement.FENCED, unfenced),
        (placement.POOL_UNUSABLE, probes.usable_host_ids(hosts)),
    )
    return replace(needed, pool=pool, disk_bytes=0, capabilities=required_capabilities, only=only)


async def add(
    context: ServiceContext,
    transaction: Transaction,
    pool: str,
    *,
    size_bytes: int,
    owner: str,
    instance_id: str = "",
    volume_id: str = "",
    volume_name: str = "",
) -> str:
    """Request an empty disk, and return its id. The caller has reserved its size."""
    disk_id = context.world.ids.uuid7()
    await stored.insert(
        transaction,
        disk_id,
        pool=pool,
        size_bytes=size_bytes,
        owner=owner,
        instance_id=instance_id,
        volume_id=volume_id,
        volume_name=volume_name,
    )
    return disk_id


async def add_empty_disks_to_spec(
    context: ServiceContext,
    transaction: Transaction,
    entry: messages.InstanceSpec,
    *,
    pool: str,
    node_id: str,
    root: messages.PoolDisk | None = None,
) -> None:
    """Give a spec new, empty disks in a pool. Pass `root` to use an existing root disk."""
    # The root disk has an empty volume id. It is left out if it exists already.
    sizes = {volume_id: size for volume_id, size in pool_disks.sizes(entry).items() if volume_id or root is None}
    await reserve(transaction, pool, sum(sizes.values()))
    entry.pool.CopyFrom(messages.InstancePool(name=pool, disks=[] if root is None else [root]))
    for volume_id, size_bytes in sizes.items():
        disk_id = await add(
            context,
            transaction,
            pool,
            size_bytes=size_bytes,
            owner=entry.owner,
            instance_id=entry.instance_id,
            volume_id=volume_id,
        )
        port = pool_disks.free_port(entry) if volume_id else 0
        entry.pool.disks.add(disk_id=disk_id, volume_id=volume_id, rebuilds=entry.rebuilds, port=port)
    await attach(context, transaction, entry, node_id=node_id)


async def attach(
    context: ServiceContext,
    transaction: Transaction,
    entry: messages.InstanceSpec,
    *,
    node_id: str,
    beside: str = "",
    disk_ids: Collection[str] | None = None,
) -> None:
    """Give a spec's allocation a key to each listed disk, or to those of `disk_ids`, unless it has one.

    No other allocation may hold such a disk, except the one that it migrates from, which is `beside`.
    """
    address = await _address_of(transaction, entry, node_id)
    listed = {disk.disk_id: disk for disk in entry.pool.disks if disk_ids is None or disk.disk_id in disk_ids}
    rows = {disk.disk_id: disk for disk in await stored.lock(transaction, listed)}
    attachments = unreleased_attachments(await stored.attachments(transaction, disk_ids=listed))
    for disk_id, disk in listed.items():
        holders = [candidate for candidate in attachments if candidate.disk_id == disk_id]
        if any(holder.allocation_id == entry.allocation_id for holder in holders):
            continue
        row = rows.get(disk_id)
        customer_message = f"a disk of instance {entry.name} is not available yet: try again later"
        # A spec may have been adopted from a host's report, and so may list anybody's disk.
        if row is None or row.deleted or (row.pool, row.owner) != (entry.pool.name, entry.owner):
            problem = f"instance {entry.name} lists the disk {disk_id}, which is deleted, unknown or another owner's"
            fix = f"if the database was restored, run `better-compute pools scan {entry.pool.name}`"
            raise conflict(Code.WRONG_STATE, problem, fix, for_customer=customer_message)
        if other := next((holder for holder in holders if holder.allocation_id != beside), None):
            problem = f"{other.node_id} may still have a disk of instance {entry.name} open"
            raise conflict(
                Code.IN_USE, problem, "wait until it has closed the disk, or is fenced", for_customer=customer_message
            )
        # This changes no field, but makes the controller send the disk, with its new attachment, to an agent.
        await stored.change(transaction, [disk_id])
        attachment = Attachment(
            ceph_user=f"bc-{context.world.ids.random_bytes(16).hex()}",
            disk_id=disk_id,
            allocation_id=entry.allocation_id,
            node_id=node_id,
            address=address,
        )
        await stored.put_attachment(transaction, attachment)
        # `specs_with_signed_disks` fills these in once an agent has made the key.
        disk.user = disk.key_ref = ""


async def release_attachments(
    transaction: Transaction, allocation_id: str, *, disk_ids: Collection[str] | None = None
) -> None:
    """Request the deletion of an allocation's keys. Its host must have confirmed closing the disks, or be fenced."""
    attachments = unreleased_attachments(await stored.attachments(transaction, allocation_ids=[allocation_id]))
    await stored.release_attachments(
        transaction, [attachment for attachment in attachments if disk_ids is None or attachment.disk_id in disk_ids]
    )


async def mark_deleted(transaction: Transaction, disk_ids: Collection[str]) -> None:
    """Mark disks for deletion as soon as no allocation holds them."""
    await stored.change(transaction, disk_ids, deleted=True)


async def specs_with_signed_disks(
    queries: Queries, entries: Sequence[messages.InstanceSpec]
) -> list[messages.InstanceSpec]:
    """Return copies of these specs with the images, sizes and keys that agents have signed for their allocations."""
    attachments = unreleased_attachments(
        await stored.attachments(queries, allocation_ids=[spec.allocation_id for spec in entries])
    )
    with_key = [attachment for attachment in attachments if attachment.sealed_key]  # an agent has made their keys
    ceph_users = {(attachment.allocation_id, attachment.disk_id): attachment.ceph_user for attachment in with_key}
    disk_ids = {attachment.disk_id for attachment in attachments}
    rows = {disk.disk_id: disk for disk in await stored.get_many(queries, disk_ids)}
    copies = [messages.InstanceSpec.FromString(spec.SerializeToString()) for spec in entries]
    for spec in copies:
        for disk in spec.pool.disks:
            if user := ceph_users.get((spec.allocation_id, disk.disk_id)):
                row = rows[disk.disk_id]
                # The rows of a restored database may be older than the spec.
                disk.image_id, disk.size_bytes = row.image_id, max(row.made_bytes, disk.size_bytes)
                disk.user, disk.key_ref = user, pool_keys.reference(user)
    return copies


def unreleased_attachments(attachments: Sequence[Attachment]) -> list[Attachment]:
    """Return the attachments that are not released."""
    return [attachment for attachment in attachments if not attachment.released]


async def _address_of(queries: Queries, spec: messages.InstanceSpec, node_id: str) -> str:
    """Return the address from which a host reaches the spec's pool. Refuse a host that is fenced or lacks the pool."""
    name = spec.pool.name
    customer_message = f"the host of instance {spec.name} cannot reach its storage: {ASK_PROVIDER}"
    for host in await pools.hosts(queries, pool=name, node_id=node_id):
        if host.fence_state:
            problem = f"{node_id} is fenced from the pool {name}, or about to be"
            raise conflict(Code.HOST_UNSUITABLE, problem, "wait until it is back", for_customer=customer_message)
        return host.address
    fix = f"run `better-compute capacity pool {node_id} {name} --address ADDRESS`"
    raise conflict(Code.HOST_UNSUITABLE, f"{node_id} does not have the pool {name}", fix, for_customer=customer_message)
