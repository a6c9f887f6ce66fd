"""Which customers belong to shops, and when the backups of terminated services expire.

A *shop* is an external billing system that orders instances for its customers, whose names share a prefix. A *service*
is the shop's term for one instance.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.billing.spending import SUSPENDER
from bettercompute.store.database import Queries, Transaction

__all__: list[str] = []


async def list_customer_name_prefixes(queries: Queries) -> tuple[str, ...]:
    """Return the name prefixes of the shops' customers."""
    return tuple(row["customer_prefix"] for row in await queries.fetch("shop_orders.prefixes"))


async def expire_backups(transaction: Transaction, instance_id: str, *, days: int) -> None:
    """Let an instance's backups expire in `days` days, but not before the instance is deleted."""
    await transaction.execute("shop_orders.expire_backups", instance_id=instance_id, days=days)


async def cancel_backup_expiry(transaction: Transaction, owner: str, *, also_of_services: bool) -> None:
    """Cancel the expiry of backups that the termination of a whole account has set.

    `also_of_services`: also cancel the expiries that the termination of individual services has set.
    """
    await transaction.execute("shop_orders.keep_backups", owner=owner, also_of_services=also_of_services)


async def postpone_backup_expiry(transaction: Transaction, owner: str, *, days: int) -> None:
    """Let none of a customer's backups expire within `days` days."""
    await transaction.execute("shop_orders.postpone_expiry", owner=owner, days=days)


async def next_backup_expiries_ms(queries: Queries, owners: Sequence[str]) -> dict[str, int]:
    """Return the earliest expiry of each of these customers that has expiring backups."""
    rows = await queries.fetch("shop_orders.next_expiries", owners=list(owners))
    return {row["owner"]: row["expires_at_ms"] for row in rows}


async def list_with_expired_backups(queries: Queries, *, page_size: int, instance_id: str | None = None) -> list[str]:
    """Return the ids of the deleted instances whose backups have expired. `instance_id` narrows that to one."""
    # Backups may be evidence while the provider has suspended their account, so those are left out. A suspension by a
    # shop, a termination or the spending limit (`SUSPENDER`) does not keep them.
    rows = await queries.fetch(
        "shop_orders.expired", page_size=page_size, instance_id=instance_id, limit_suspender=SUSPENDER
    )
    return [row["instance_id"] for row in rows]


async def end_backup_expiry(transaction: Transaction, instance_id: str) -> None:
    """Forget an instance's expiry, because its backups are removed or it has another customer."""
    await transaction.execute("shop_orders.end_expiry", instance_id=instance_id)
