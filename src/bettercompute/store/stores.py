"""The backup stores. The parameter `configured` is the store from the configuration file, which has no row.

A *store* is a storage location for backups, such as an S3 bucket. A *scan* compares its files with the database after a
restore of the database.
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.object_storage import Store, StoreKind
from bettercompute.store.database import Queries, Row

__all__ = [
    "Contents",
    "contents",
    "delete",
    "due_for_scan",
    "every",
    "insert",
    "mark_restored",
    "mark_scanned",
    "named",
    "prefer",
    "update",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents:
    """The number and the total size of the backups in a store."""

    backups: int = 0
    copies: int = 0
    """`backups` plus the unnamed ones: parents of incremental backups, and backups being made or deleted."""
    size_bytes: int = 0


async def every(queries: Queries, *, configured: Store | None) -> list[Store]:
    """Return all stores, the default first: the preferred one, or else the configured one, or the oldest."""
    rows = await queries.fetch("stores.all")
    found = [_store(row) for row in rows]
    if configured is not None:
        has_preferred = bool(rows) and rows[0]["is_preferred"]
        found.insert(1 if has_preferred else 0, configured)
    return found


async def named(queries: Queries, name: str, *, configured: Store | None) -> Store | None:
    """Return the store of this name."""
    return next((store for store in await every(queries, configured=configured) if store.name == name), None)


async def insert(queries: Queries, store: Store) -> bool:
    """Add a store. Return False, and change nothing, if its name is taken."""
    return await queries.fetch_one("stores.insert", **_values(store)) is not None


async def update(queries: Queries, store: Store) -> None:
    """Replace a store's settings."""
    await queries.execute("stores.update", **_values(store))


async def prefer(queries: Queries, name: str) -> None:
    """Make a store the default."""
    await queries.execute("stores.prefer", name=name)


async def delete(queries: Queries, name: str) -> None:
    """Forget a store that nothing refers to."""
    await queries.execute("stores.delete", name=name)


async def mark_restored(queries: Queries) -> None:
    """Block deletions from every backup store until it has been scanned."""
    await queries.execute("stores.mark_restored")


async def mark_scanned(queries: Queries, name: str) -> None:
    """Undo `mark_restored`."""
    await queries.execute("stores.mark_scanned", name=name)


async def due_for_scan(queries: Queries) -> list[str]:
    """Return the names of the stores that were not scanned since the database was restored."""
    return [row["name"] for row in await queries.fetch("stores.all") if row["scan_due"]]


async def contents(queries: Queries) -> dict[str, Contents]:
    """Return what the stores hold, by their names."""
    rows = await queries.fetch("stores.contents")
    return {row["store"]: Contents(**{name: row[name] for name in Contents.__dataclass_fields__}) for row in rows}


def _values(store: Store) -> dict[str, object]:
    # `conditional`: the store refuses a PUT for a file that exists.
    values = {name: getattr(store, name) for name in ("name", "url", "region", "recovery_key", "conditional")}
    return values | {"kind": store.kind.value, "login": store.authorization}


def _store(row: Row) -> Store:
    values = {name: row[name] for name in ("name", "url", "region", "recovery_key", "conditional")}
    return Store(**values, kind=StoreKind(row["kind"]), authorization=row["login"])
