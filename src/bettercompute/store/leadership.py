"""Elect the one worker that runs a controller. It leads for as long as it renews its lease."""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.store.database import Queries

__all__ = ["Renewal", "renew", "resign"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Renewal:
    """The time since the last renewal by any worker. These periods follow each other without gap or overlap."""

    previous_ms: int
    now_ms: int


async def renew(queries: Queries, *, name: str, holder: str, lease_ms: int) -> Renewal | None:
    """Take or keep the lead. None: another worker has renewed it within `lease_ms`."""
    await queries.execute("leadership.create", name=name)
    row = await queries.fetch_one("leadership.renew", name=name, holder=holder, lease_ms=lease_ms)
    return None if row is None else Renewal(previous_ms=row["previous_ms"], now_ms=row["now_ms"])


async def resign(queries: Queries, *, name: str, holder: str) -> None:
    """Let another worker lead at once, if this one leads."""
    await queries.execute("leadership.resign", name=name, holder=holder)
