"""Read the specs of many nodes, to show what a rollout would change."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol import messages
from bettercompute.store.database import Queries

__all__ = ["current_specs"]


async def current_specs(queries: Queries, *, node_ids: Sequence[str]) -> dict[str, messages.NodeSpec]:
    """Return the newest spec of each of these nodes. It is empty for a node that has none."""
    rows = await queries.fetch("spec_previews.bodies", node_ids=list(node_ids))
    return {row["node_id"]: messages.DesiredStateBody.FromString(row["spec_body"] or b"").full for row in rows}
