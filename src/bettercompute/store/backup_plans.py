"""Backup plans, and the instances that follow them.

A *plan* is a schedule of automatic backups. An instance that follows a plan is a *member* of it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass

from bettercompute.protocol.messages import InstanceSpec
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.doctor import NAMED_MAX, AffectedNode
from bettercompute.workflows.backup_plans import Plan

__all__ = [
    "Member",
    "counts",
    "delete",
    "every",
    "insert",
    "join",
    "leave",
    "lock",
    "lock_member",
    "mark_overdue",
    "mark_verified",
    "members",
    "overdue",
    "set_due",
    "set_member",
    "to_begin",
    "to_finish",
    "update",
    "waiting_members",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """An instance in its plan."""

    instance_id: str
    plan: str
    due_at_ms: int
    """When the next backup is due. This time does not advance until a backup has succeeded."""
    workflow_id: str | None
    """The backup that the plan has started, until its outcome is recorded."""
    overdue: bool
    problem: str
    """Why the last backup failed or could not start. Empty after a success."""
    verified_at_ms: int
    """When a backup of the instance last passed verification. 0: never."""


async def every(queries: Queries) -> dict[str, Plan]:
    """Return all plans by name."""
    return {row["name"]: Plan(**dict(row)) for row in await queries.fetch("backup_plans.all")}


async def insert(queries: Queries, plan: Plan) -> bool:
    """Add a plan. Return False, and change nothing, if its name is taken."""
    return await queries.fetch_one("backup_plans.insert", **asdict(plan)) is not None


async def update(transaction: Transaction, plan: Plan) -> None:
    """Replace a locked plan."""
    await transaction.execute("backup_plans.update", **asdict(plan))


async def lock(transaction: Transaction, name: str) -> None:
    """Lock a plan, if there is one of this name."""
    await transaction.execute("backup_plans.lock", name=name)


async def delete(transaction: Transaction, name: str) -> None:
    """Delete a locked plan, which its instances leave."""
    await transaction.execute("backup_plans.delete", name=name)


async def counts(queries: Queries) -> dict[str, tuple[int, int]]:
    """Return, by plan, how many instances follow it, and how many of them are overdue."""
    return {row["plan"]: (row["instances"], row["overdue"]) for row in await queries.fetch("backup_plans.counts")}


async def member_ids(queries: Queries, name: str) -> list[str]:
    """Return the instances of a plan, which may include deleted ones."""
    return [row["instance_id"] for row in await queries.fetch("backup_plans.member_ids", name=name)]


async def waiting_members(queries: Queries, name: str) -> list[str]:
    """Return the instances of a plan whose backup is not due yet."""
    return [row["instance_id"] for row in await queries.fetch("backup_plans.waiting_members", name=name)]


async def set_due(transaction: Transaction, due_at_ms: Mapping[str, int]) -> None:
    """Set when the next backup of each instance is due, by instance id."""
    await transaction.execute("backup_plans.set_due", instance_ids=list(due_at_ms), due_at_ms=list(due_at_ms.values()))


async def join(queries: Queries, instance_id: str, *, plan: str, due_at_ms: int) -> None:
    """Let an instance follow a plan, and no other."""
    await queries.execute("backup_plans.join", instance_id=instance_id, plan=plan, due_at_ms=due_at_ms)


async def leave(queries: Queries, instance_id: str) -> None:
    """Let an instance follow no plan."""
    await queries.execute("backup_plans.leave", instance_id=instance_id)


async def members(queries: Queries, instance_ids: Sequence[str]) -> dict[str, Member]:
    """Return the membership of each instance by its id, omitting instances without a plan."""
    rows = await queries.fetch("backup_plans.members", instance_ids=list(instance_ids)) if instance_ids else []
    return {row["instance_id"]: Member(**dict(row)) for row in rows}


async def list_specs(queries: Queries, *, after: str, page_size: int) -> list[tuple[InstanceSpec, str]]:
    """Return the specs of live instances in the order of their ids, each with the plan that it follows. Empty: none."""
    rows = await queries.fetch("backup_plans.specs", after=after, page_size=page_size)
    return [(InstanceSpec.FromString(row["entry"]), row["plan"]) for row in rows]


async def lock_member(transaction: Transaction, instance_id: str) -> Member | None:
    """Lock an instance's membership in its plan, and return it."""
    row = await transaction.fetch_one("backup_plans.lock_member", instance_id=instance_id)
    return None if row is None else Member(**dict(row))


async def set_member(transaction: Transaction, member: Member, *, try_at_ms: int) -> None:
    """Store a locked member, and when to try its backup next."""
    values = {name: value for name, value in asdict(member).items() if name not in ("plan", "verified_at_ms")}
    await transaction.execute("backup_plans.set_member", **values, try_at_ms=try_at_ms)


async def mark_verified(queries: Queries, instance_id: str) -> None:
    """Record that a backup of an instance has passed verification."""
    await queries.execute("backup_plans.mark_verified", instance_id=instance_id)


async def to_begin(queries: Queries, *, places: int, page_size: int) -> list[str]:
    """Return instances whose backup is due, limited so that no host runs more than `places` backups at once."""
    rows = await queries.fetch("backup_plans.to_begin", places=places, page_size=page_size)
    return [row["instance_id"] for row in rows]


async def to_finish(queries: Queries, *, page_size: int) -> list[str]:
    """Return instances whose planned backup has ended, or waits after a restore of the database."""
    return [row["instance_id"] for row in await queries.fetch("backup_plans.to_finish", page_size=page_size)]


async def mark_overdue(transaction: Transaction, *, after_ms: int, page_size: int) -> list[Member]:
    """Mark members as overdue whose backup has been due for `after_ms`, and return the newly marked ones."""
    rows = await transaction.fetch("backup_plans.mark_overdue", after_ms=after_ms, page_size=page_size)
    return [Member(**dict(row)) for row in rows]


async def overdue(queries: Queries) -> list[AffectedNode]:
    """Return hosts with overdue instances, each with one of them and its problem."""
    return [AffectedNode(**dict(row)) for row in await queries.fetch("backup_plans.overdue", page_size=NAMED_MAX + 1)]
