"""Last runs of controllers. With them a controller does not mistake its own downtime for silent nodes."""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.store.database import Queries


@dataclass(frozen=True, slots=True, kw_only=True)
class LastRun:
    """A controller's last run and the current time, both by the database's clock."""

    name: str
    holder: str
    """The process that ran the controller."""
    ran_at_ms: int
    grace_until_ms: int | None
    now_ms: int


async def record(queries: Queries, *, name: str, holder: str, grace_until_ms: int | None = None) -> None:
    """Record a run. The controller changes no states until `grace_until_ms`."""
    await queries.execute("controller_runs.record", name=name, holder=holder, grace_until_ms=grace_until_ms)


async def get(queries: Queries, *, name: str) -> LastRun | None:
    """Return the controller's last run."""
    row = await queries.fetch_one("controller_runs.get", name=name)
    return None if row is None else LastRun(**{field: row[field] for field in LastRun.__dataclass_fields__})


async def now_ms(queries: Queries) -> int:
    """Return the database's time in Unix milliseconds."""
    [row] = await queries.fetch("controller_runs.now")
    return int(row["now_ms"])
