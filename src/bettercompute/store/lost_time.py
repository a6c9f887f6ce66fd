"""The time between a database backup and its restore, and the corrections of the ledger for that time.

A restored database lacks the changes of that time. It bills resources that were removed, and misses new ones.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final, NamedTuple

from bettercompute.store.database import Queries, Transaction

__all__ = []

_BACKUP_ID: Final = re.compile(r"backup-([0-9]{1,18})")


class LostTime(NamedTuple):
    """From the last moment that the backup knew of, until its restore."""

    since_ms: int
    until_ms: int


class Cost(NamedTuple):
    """Something that a restored database bills, although its customer may have removed it."""

    cost_id: str
    kind: str
    owner: str
    name: str
    is_held: bool
    """The customer still has it: it has not been removed since the restore."""


class ForgottenVersion(NamedTuple):
    """A version of a plan that instances have, and whose terms the database lacks."""

    plan: str
    version: int
    instances: int
    example: str
    """The name of one of them."""
    is_on_sale: bool
    """Another version of the plan is on sale."""


async def get(queries: Queries) -> LostTime | None:
    """Return the time that the last restore has lost. None: there was no restore."""
    row = await queries.fetch_one("lost_time.get")
    return None if row is None else LostTime(**row)


async def list_restored_costs(queries: Queries, *, at_most: int) -> list[Cost]:
    """Return the private networks, floating addresses and backups that a restore has brought back into billing."""
    return [Cost(**row) for row in await queries.fetch("lost_time.returned", at_most=at_most)]


async def end_cost_at(transaction: Transaction, cost_id: str, *, at_ms: int) -> list[Cost]:
    """Stop billing a cost at the past time `at_ms`. Return a `Cost` for each affected interval, before the change."""
    # The id of a backup's cost is `backup-NUMBER`. Other costs have no number.
    number = int(found[1]) if (found := _BACKUP_ID.fullmatch(cost_id)) else None
    rows = await transaction.fetch("lost_time.end", cost_id=cost_id, backup_number=number, at_ms=at_ms)
    return [Cost(**row) for row in rows]


async def backdate_change(transaction: Transaction, resource_ids: Collection[str], *, at_ms: int) -> set[str]:
    """Backdate the changes that hosts have reported for these resources. Return the resources that were changed."""
    rows = await transaction.fetch("lost_time.backdate_change", resource_ids=list(resource_ids), at_ms=at_ms)
    return {row["resource_id"] for row in rows}


async def remove_billed_period(transaction: Transaction, resource_id: str, *, since_ms: int, until_ms: int) -> None:
    """Remove a period from an instance's bill, because it was free before the restore."""
    await transaction.execute("lost_time.cut_out", resource_id=resource_id, since_ms=since_ms, until_ms=until_ms)


async def bill_backup_from_creation(transaction: Transaction, image: str) -> None:
    """Bill an instance's backup from the time of its creation, after a database restore had lost its record."""
    await transaction.execute("lost_time.backdate_backup", image=image)


async def forgotten_versions(queries: Queries, resource_ids: Collection[str] | None = None) -> list[ForgottenVersion]:
    """Return the plan versions with unknown terms that these instances use. None means all instances."""
    ids = None if resource_ids is None else list(resource_ids)
    return [ForgottenVersion(**row) for row in await queries.fetch("lost_time.forgotten_versions", resource_ids=ids)]
