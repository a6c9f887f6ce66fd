"""Counts for the fleet's metrics. A state that nothing is in may be missing from a result."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.store.database import Queries

__all__ = ["EventCounts", "events", "instances", "machines", "open_commands", "open_rollouts"]


@dataclass(frozen=True, slots=True, kw_only=True)
class EventCounts:
    """The events of a period."""

    by_type: Counter[str] = field(default_factory=Counter)
    finished_commands: Counter[int] = field(default_factory=Counter)
    """By the number of the state in which they ended."""


async def open_commands(queries: Queries) -> dict[str, int]:
    """Count the commands that have not ended, by the name of their state."""
    rows = await queries.fetch("fleet_metrics.open_commands")
    return {CommandState(row["state"]).name.lower(): row["count"] for row in rows}


async def open_rollouts(queries: Queries) -> dict[str, int]:
    """Count the rollouts that have not ended, by state."""
    return {row["state"]: row["count"] for row in await queries.fetch("fleet_metrics.open_rollouts")}


async def instances(queries: Queries) -> dict[str, int]:
    """Count the instances that are not deleted, by state. One that is being moved counts once."""
    return {row["state"]: row["count"] for row in await queries.fetch("fleet_metrics.instances")}


async def machines(queries: Queries) -> dict[str, int]:
    """Count the machines by state."""
    return {row["state"]: row["count"] for row in await queries.fetch("fleet_metrics.machines")}


async def events(queries: Queries, *, after_ms: int, until_ms: int) -> EventCounts:
    """Count the events of a period, by the database's clock."""
    counts = EventCounts()
    for row in await queries.fetch(
        "fleet_metrics.events", after_ms=after_ms, until_ms=until_ms, command_finished=telemetry.EVENT_COMMAND_FINISHED
    ):
        counts.by_type[row["type"]] += row["count"]
        if row["state"] is not None:
            counts.finished_commands[row["state"]] += row["count"]
    return counts
