"""The error for an unknown node id, with a suggestion of the likely one."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import nodes
from bettercompute.store.database import Queries
from bettercompute.text.spelling import nearest

NAMED_MAX: Final = 10
# The minimum similarity for a suggestion. It is high, because node names resemble each other anyway.
NEAR: Final = 0.8


async def no_node(queries: Queries, node_ids: Sequence[str]) -> Refused:
    """Return the error for unknown node ids.

    The suggestion reveals no hidden node: a token that is limited to nodes with certain labels is refused earlier.
    """
    more = f" and {len(node_ids) - NAMED_MAX} more" if len(node_ids) > NAMED_MAX else ""
    fix = "`nodes list` shows all nodes"
    if len(node_ids) == 1:
        # Another number is not a typing mistake: gpu-8 does not mean gpu-7.
        digits = re.sub("[^0-9]", "", node_ids[0])
        suggestion = nearest(node_ids[0], await nodes.with_digits(queries, digits), near=NEAR)
        fix = f"did you mean {suggestion}? {fix}" if suggestion else fix
    return refuse(Reason.NOT_FOUND, f"no node {', '.join(node_ids[:NAMED_MAX])}{more}: {fix}")
