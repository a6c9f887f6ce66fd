"""Find ids by their first characters, because users abbreviate them."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Literal

from bettercompute.store.database import Queries

IdKind = Literal["commands", "batches", "rollouts", "tokens", "tunnels"]

_STATEMENTS: Mapping[IdKind, str] = MappingProxyType(
    {
        "commands": "id_prefixes.commands",
        "batches": "id_prefixes.batches",
        "rollouts": "id_prefixes.rollouts",
        "tokens": "id_prefixes.tokens",
        "tunnels": "id_prefixes.tunnels",
    }
)


async def find(queries: Queries, kind: IdKind, *, beginning: str, page_size: int) -> Mapping[str, str]:
    """Return the first ids with this prefix, each with its node, kind or role to tell them apart."""
    rows = await queries.fetch(_STATEMENTS[kind], beginning=beginning, page_size=page_size)
    return {row["id"]: row["about"] for row in rows}
