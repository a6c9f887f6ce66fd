"""What a customer may do with the backups that it owns. See docs/customers/self-service.md, "Backups".

The suspension and the protection of an instance cover its backups. A manual backup by the provider may be
evidence, so only the provider removes it.

A backup is an `Image` whose `backup_of` names its instance. `instance.entry` is the instance's spec. A backup plan
makes scheduled backups, under an actor name that begins with `ACTOR_PREFIX`.
"""

from __future__ import annotations

from collections.abc import Collection

from bettercompute.protocol.messages import InstanceSpec
from bettercompute.protocol.statuses import Code, Reason, refuse
from bettercompute.services.instances import rights
from bettercompute.store import api_tokens, customers, instances
from bettercompute.store.database import Queries
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance
from bettercompute.vms.states import State
from bettercompute.workflows.backup_plans import ACTOR_PREFIX

__all__: list[str] = []


def quota_used(backups: Collection[Image]) -> int:
    """Return how many of these backups count against a quota, or against the number included with an instance.

    Scheduled backups do not count, nor do those that staff have made over the quota (`quota_exempt`). It matches the
    query `customers.backups`.
    """
    return sum(not backup.quota_exempt and not backup.created_by.startswith(ACTOR_PREFIX) for backup in backups)


async def find_staff_actors(queries: Queries, actors: Collection[str]) -> set[str]:
    """Return the actors that are the provider's staff: neither a customer's token nor a backup plan."""
    names = {actor for actor in actors if not actor.startswith(ACTOR_PREFIX)}
    return names - await api_tokens.of_customers(queries, names)


def find_removal_blocker(instance: Instance, *, is_owner_at_limit: bool = False) -> str:
    """Return the flag that keeps a customer from removing the instance's backups: "suspended", "protected" or "".

    With `is_owner_at_limit`, the customer is suspended only for reaching the spending limit. A suspension that the
    instance has inherited from the customer then does not block the removal.
    """
    if instance.state is State.DELETED:  # nobody could clear the flag, and the backups would be billed for ever
        return ""
    is_suspended = instance.entry.suspended and not (is_owner_at_limit and instance.entry.suspended_with_owner)
    if is_suspended:
        return "suspended"
    return "protected" if instance.entry.protected else ""


async def check_source_not_suspended(queries: Queries, image: Image) -> None:
    """Refuse to let a customer run the disk of a suspended instance again, even if the instance has been deleted."""
    source = await _source(queries, image)
    if source is None:
        return
    if _is_still_suspended(source):
        problem = f"{image.name} is a backup of instance {source.entry.name}, which is suspended"
        raise refuse(Reason.ACCESS_DENIED, f"{problem}: contact support to learn why")
    await check_leftover_disk_access(queries, source.entry)


async def check_leftover_disk_access(queries: Queries, entry: InstanceSpec, *, only_deletes: bool = False) -> None:
    """Refuse a customer access to the old disks that were left over when a suspended instance was recovered."""
    # `left_over`: the spec stands for such old disks. `left_by` is the id of the instance that they came from.
    origin = await instances.get(queries, entry.left_by) if entry.left_over and entry.left_by else None
    if origin is not None and origin.entry.owner == entry.owner and _is_still_suspended(origin):
        rights.check_not_suspended(origin.entry, only_deletes=only_deletes)


async def check_removal(queries: Queries, image: Image) -> None:
    """Refuse an image that a customer may not remove."""
    if not image.backup_of:
        problem = "the token of a customer may not remove images other than its backups"
        raise refuse(Reason.ACCESS_DENIED, problem, fix="contact support")
    source = await _source(queries, image)
    owner = await customers.find(queries, image.owner)
    is_at_limit = owner is not None and owner.is_suspended_by_limit
    if source is not None and (blocker := find_removal_blocker(source, is_owner_at_limit=is_at_limit)):
        problem = f"{image.name} is a backup of instance {source.entry.name}, which is {blocker}"
        raise refuse(Reason.ACCESS_DENIED, f"{problem}: contact support to remove it")
    if await find_staff_actors(queries, [image.created_by]):
        raise refuse(Reason.ACCESS_DENIED, f"support has made backup {image.name}: contact support to remove it")


def check_begin(instance: Instance, *, keep: int | None) -> None:
    """Refuse a backup that a customer may not begin. With `keep`, it would replace older backups."""
    rights.check_not_suspended(instance.entry)
    if instance.entry.protected and keep is not None:
        problem = f"instance {instance.entry.name} is protected, so its backups stay"
        fix = "make the backup without replacing older ones, or contact support to remove some"
        raise refuse(Reason.ACCESS_DENIED, problem, code=Code.INSTANCE_PROTECTED, fix=fix)


async def check_cancel(queries: Queries, instance: Instance, *, begun_by: str) -> None:
    """Refuse to let a customer cancel a backup of a suspended instance, or one that staff have begun."""
    name = instance.entry.name
    rights.check_not_suspended(instance.entry)
    if await find_staff_actors(queries, [begun_by]):
        raise refuse(Reason.ACCESS_DENIED, f"support is backing up instance {name}: wait until that has ended")


def _is_still_suspended(instance: Instance) -> bool:
    """Return whether an instance's suspension covers its backups and old disks.

    A deleted instance that was suspended only along with its account does not count: resuming the account skips
    deleted instances, so that flag would stay for ever. A suspended account's requests are refused anyway.
    """
    is_deleted = instance.state in (State.DELETING, State.DELETED)
    return instance.entry.suspended and not (is_deleted and instance.entry.suspended_with_owner)


async def _source(queries: Queries, image: Image) -> Instance | None:
    """Return the instance of a backup, unless the instance was transferred to another customer."""
    source = await instances.get(queries, image.backup_of) if image.backup_of else None
    return source if source is not None and source.entry.owner == image.owner else None
