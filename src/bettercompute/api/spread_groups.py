"""`/v1/spread-groups`: instances that are kept on different hosts. See docs/vms/spread-groups.md."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from typing import Annotated, Any

from fastapi import APIRouter, Path

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, narrowed, owner_for, owner_named
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery
from bettercompute.models.fields import Text
from bettercompute.models.spread_groups import SpreadGroupRequest, SpreadGroupShape, SpreadMemberShape
from bettercompute.services.instances import spread_groups
from bettercompute.store import spread_groups as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.spread_groups import SpreadGroup

__all__: list[str] = []

router = APIRouter(prefix="/v1/spread-groups", tags=["instances"])

_Name = Annotated[Text, Path(description="The group's name or id.")]


@router.get("")
async def list_spread_groups(
    context: Context,
    caller: callers.ViewerOrCustomer,
    owner: OwnerQuery = None,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[SpreadGroupShape]:
    """List spread groups, the oldest first."""
    # `narrowed` returns None if the caller may not see the customer `owner`.
    if (scope := narrowed(caller, owner)) is None:
        return Page(items=[], next=None)
    page = await stored.page(context.database, owner=scope.owner, after=after or "", page_size=limit)
    cursor = next_cursor(page, limit, lambda last: last.group_id)
    return Page(items=await _shapes(context.database, page, caller), next=cursor)


@router.post("", status_code=201)
async def add_spread_group(
    request: SpreadGroupRequest, context: Context, caller: callers.OperatorOrSelfService, once: Once
) -> SpreadGroupShape:
    """Add an empty spread group. An instance joins it by `spread_group`."""
    fields: dict[str, Any] = request.model_dump() | {"owner": owner_for(caller, request.owner or None)}

    async def work(transaction: Transaction) -> SpreadGroupShape:
        return _shape(await spread_groups.add(asker_of(context, caller), transaction, **fields), [])

    # `once` runs `work` in a transaction. A repeated request with the same `Idempotency-Key` gets the first answer.
    return await once(SpreadGroupShape, work)


@router.get("/{name}")
async def get_spread_group(
    name: _Name, context: Context, caller: callers.ViewerOrCustomer, owner: OwnerQuery = None
) -> SpreadGroupShape:
    """Show a spread group, and which of its members share a host."""
    group = await spread_groups.find(context.database, name, owner=owner_named(caller, owner))
    return (await _shapes(context.database, [group], caller))[0]


@router.delete("/{name}", status_code=204)
async def remove_spread_group(
    name: _Name, context: Context, caller: callers.OperatorOrSelfService, owner: OwnerQuery = None
) -> None:
    """Remove an empty spread group."""
    group = await spread_groups.find(context.database, name, owner=owner_named(caller, owner))
    async with context.database.transaction() as transaction:
        await spread_groups.remove(asker_of(context, caller), transaction, group)


async def _shapes(queries: Queries, groups: Sequence[SpreadGroup], caller: Principal) -> list[SpreadGroupShape]:
    found = await stored.members(queries, [group.group_id for group in groups])
    member_count_by_group_and_host = Counter((member.group_id, member.node_id) for member in found)
    members_by_group: defaultdict[str, list[SpreadMemberShape]] = defaultdict(list)
    for member in found:
        shares_host = member_count_by_group_and_host[member.group_id, member.node_id] > 1
        node_id = member.node_id if caller.is_staff else None
        members_by_group[member.group_id].append(
            SpreadMemberShape(
                instance_id=member.instance_id, name=member.name, shares_host=shares_host, node_id=node_id
            )
        )
    return [_shape(group, members_by_group[group.group_id]) for group in groups]


def _shape(group: SpreadGroup, members: list[SpreadMemberShape]) -> SpreadGroupShape:
    return SpreadGroupShape(**asdict(group), spread=not any(member.shares_host for member in members), members=members)
