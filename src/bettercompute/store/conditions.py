"""Node conditions: one row per type. `changed_at_ms` changes only with the status.

A *condition* is a named fact about a node's health, as in Kubernetes: true, false or unknown, with a reason.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute.store.database import Queries

TRUE = "true"
FALSE = "false"
UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class NewCondition:
    """A current condition. `source`: daemon, inventory, gateway or controller. `status`: true, false or unknown."""

    node_id: str
    type: str
    source: str
    status: str
    reason: str = ""
    message: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """A stored condition. `changed_at_ms` is the time of the last status change."""

    node_id: str
    type: str
    source: str
    status: str
    reason: str
    message: str
    changed_at_ms: int
    updated_at_ms: int


async def set_all(queries: Queries, conditions: Sequence[NewCondition]) -> None:
    """Store conditions of any nodes. If a type occurs twice for a node, the last one counts."""
    by_node_and_type = {(condition.node_id, condition.type): condition for condition in conditions}
    ordered = [by_node_and_type[key] for key in sorted(by_node_and_type)]
    if not ordered:
        return
    await queries.execute(
        "conditions.set",
        node_ids=[condition.node_id for condition in ordered],
        types=[condition.type for condition in ordered],
        sources=[condition.source for condition in ordered],
        statuses=[condition.status for condition in ordered],
        reasons=[condition.reason for condition in ordered],
        messages=[condition.message for condition in ordered],
    )


async def of_node(queries: Queries, *, node_id: str) -> list[Condition]:
    """Return a node's conditions, ordered by type."""
    rows = await queries.fetch("conditions.of_node", node_id=node_id)
    return [Condition(**{name: row[name] for name in Condition.__dataclass_fields__}) for row in rows]
