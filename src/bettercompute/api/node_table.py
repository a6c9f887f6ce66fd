"""`/v1/node-table`: a short row for each node, in large pages. A row costs far less than an item of `/v1/nodes`."""

from __future__ import annotations

from typing import Annotated, Any, Final

from fastapi import APIRouter, Query

from bettercompute.api import callers, hosts, label_scopes
from bettercompute.api.context import Context
from bettercompute.api.nodes import NodeFilters
from bettercompute.api.paging import AfterNode, SelectorQuery, next_cursor
from bettercompute.models.model import Model
from bettercompute.services import selector_keys
from bettercompute.store import nodes

__all__ = ["router"]

_ROWS_MAX: Final = 2_000

# The columns are named at `NodeTable.items`. The first is the node's id.
_Row = tuple[str, str, int, str, str, str | None, str | None, int, int | None, str, str, str, str]

router = APIRouter(prefix="/v1", tags=["nodes"])


class NodeTable(Model):
    """A page of nodes, in the order of their ids."""

    items: list[_Row]
    """Id, state, flags, site, role, daemon version, gateway, epoch, `last_seen_age_ms`, and then the host's name,
    address, `os_id` and `os_version`. They mean the same as in `/v1/nodes`.

    Flags are the sum of 1: locked, 2: revoked, 4: quarantined.
    """
    next: str | None
    """Pass it as `after` to get the next page. Null: this is the last one."""


@router.get("/node-table")
async def get_node_table(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    filters: NodeFilters,
    after: AfterNode = None,
    limit: Annotated[int, Query(ge=1, le=_ROWS_MAX, description="Rows per page.")] = _ROWS_MAX,
    selector: SelectorQuery = None,
) -> NodeTable:
    """List nodes in the columns of `nodes list`. It takes the filters of `/v1/nodes`, and is much quicker."""
    requirements = [*label_scopes.requirements(caller), *filters]
    if selector is not None:
        requirements += await selector_keys.parse_for_nodes(context.database, selector)
    chosen = await nodes.choose(context.database, requirements, after=after or "", page_size=limit)
    node_ids = [node.node_id for node in chosen]
    host_by_node = await hosts.read(context.database, node_ids)
    rows: list[Any] = []
    for row in await nodes.table_rows(context.database, node_ids=node_ids):
        host = host_by_node.get(row[0])  # None: the node has not reported an inventory
        host_columns = (host.hostname, host.address, host.os_id, host.os_version) if host else ("", "", "", "")
        rows.append((*row, *host_columns))
    return NodeTable(items=rows, next=next_cursor(node_ids, limit, str))
