"""Tell which keys are in use as labels."""

from __future__ import annotations

from collections.abc import Collection

from bettercompute.store.database import Queries

__all__ = ["of_machines", "of_nodes"]


async def of_nodes(queries: Queries, keys: Collection[str]) -> set[str]:
    """Return those of the keys that some node has."""
    return {row["key"] for row in await queries.fetch("label_keys.of_nodes", keys=list(keys))}


async def of_machines(queries: Queries, keys: Collection[str]) -> set[str]:
    """Return those of the keys that some machine has."""
    return {row["key"] for row in await queries.fetch("label_keys.of_machines", keys=list(keys))}
