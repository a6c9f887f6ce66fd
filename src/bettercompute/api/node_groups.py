"""`/v1/nodes/label`, `/lock` and `/unlock`: change many nodes in one transaction.

A request chooses its nodes as `better-compute run` does: by id, by selector, or all. A locked node may not connect.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

from fastapi import APIRouter
from pydantic import Field

from bettercompute.api import callers, label_scopes
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.secret_labels import check_labels
from bettercompute.models.fields import Body, NodeId
from bettercompute.models.model import Model
from bettercompute.models.nodes import LabelsRequest, LockRequest, Selector
from bettercompute.pki.identity import ROLES
from bettercompute.services import node_groups, selector_keys
from bettercompute.services.commands.targets import Targets, check_one_choice, choose_by_role
from bettercompute.session.node_locks import Lock
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.slices import slices

__all__ = ["router"]

# The limit per request. Its transaction locks the rows of all its nodes, whose sessions cannot begin or end meanwhile.
_NODES_MAX: Final = 100_000
_NAMES_PER_SLICE: Final = 1_000

router = APIRouter(prefix="/v1/nodes", tags=["nodes"])


class GroupRequest(Body):
    """Named nodes, those that match a selector, or all."""

    nodes: Annotated[list[NodeId], Field(max_length=_NODES_MAX)] | None = None
    """The ids of the nodes. Give exactly one of `nodes`, `selector` and `all`."""
    selector: Selector | None = None
    """The nodes whose labels and fields match, as in `gpu=h100,site!=x`."""
    all: bool = False
    """Every node in the caller's scope."""
    dry_run: bool = False
    """Check the request and return its nodes, without changing them."""


class GroupLabelsRequest(GroupRequest, LabelsRequest):
    """The labels to set or remove, and on which nodes."""


class GroupLockRequest(GroupRequest, LockRequest):
    """The nodes to lock, for how long, and why."""


class GroupAnswer(Model):
    """The nodes of the request, in the order of their ids."""

    nodes: list[str]
    """The ids of all nodes that the request chose."""
    unchanged: list[str] = Field(default_factory=list)
    """Those of them that kept a lock that lasts at least as long or, for an unlock, that were not locked."""
    nodes_by_reason: dict[str, list[str]] = Field(default_factory=dict)
    """The locks that a lock keeps, or that an unlock lifts."""


@router.post("/label")
async def label_nodes(
    request: GroupLabelsRequest,
    context: Context,
    once: Once,
    caller: callers.Operator,
) -> GroupAnswer:
    """Set and remove labels of many nodes. If one node cannot take them, none is changed."""
    await check_labels(context.database, caller, request.set)

    async def work(transaction: Transaction) -> GroupAnswer:
        node_ids = await _selected_node_ids(transaction, request, caller)
        if request.dry_run:
            node_groups.check_label_changes(wanted=request.set, removed=request.remove, nodes_count=len(node_ids))
        else:
            await node_groups.change_labels(
                context, transaction, node_ids, wanted=request.set, removed=request.remove, changed_by=caller.name
            )
        return GroupAnswer(nodes=node_ids)

    return await once(GroupAnswer, work)


@router.post("/lock")
async def lock_nodes(
    request: GroupLockRequest,
    context: Context,
    once: Once,
    caller: callers.FilteredOperator,
) -> GroupAnswer:
    """End the sessions of many nodes, and refuse new ones for a time or until they are unlocked.

    No lock is shortened: one that lasts at least as long stays, with its reason.
    """

    async def work(transaction: Transaction) -> GroupAnswer:
        node_ids = await _selected_node_ids(transaction, request, caller)
        longer_locks = await node_groups.outlasting(transaction, node_ids, ttl_ms=request.ttl_ms)
        to_lock = [node_id for node_id in node_ids if node_id not in longer_locks]
        if to_lock and not request.dry_run:
            await node_groups.lock(
                context, transaction, to_lock, ttl_ms=request.ttl_ms, locked_by=caller.name, reason=request.reason
            )
        return GroupAnswer(nodes=node_ids, unchanged=list(longer_locks), nodes_by_reason=_by_reason(longer_locks))

    return await once(GroupAnswer, work)


@router.post("/unlock")
async def unlock_nodes(
    request: GroupRequest,
    context: Context,
    once: Once,
    caller: callers.FilteredOperator,
) -> GroupAnswer:
    """Let many nodes connect again. A node that is not locked stays as it is."""

    async def work(transaction: Transaction) -> GroupAnswer:
        node_ids = await _selected_node_ids(transaction, request, caller)
        lifted = _by_reason(await node_groups.locks_in_force(transaction, node_ids))
        if request.dry_run:
            return GroupAnswer(nodes=node_ids, nodes_by_reason=lifted)
        unlocked = await node_groups.unlock(context, transaction, node_ids, unlocked_by=caller.name)
        return GroupAnswer(nodes=node_ids, unchanged=sorted(set(node_ids) - set(unlocked)), nodes_by_reason=lifted)

    return await once(GroupAnswer, work)


def _by_reason(locks: Mapping[str, Lock]) -> dict[str, list[str]]:
    nodes_by_reason: dict[str, list[str]] = {}
    for node_id, lock in locks.items():
        nodes_by_reason.setdefault(lock.reason, []).append(node_id)
    return nodes_by_reason


async def _selected_node_ids(queries: Queries, request: GroupRequest, caller: Principal) -> list[str]:
    check_one_choice(node_ids=request.nodes, selector=request.selector, all_nodes=request.all)
    # With all roles and an empty `work`, `choose_by_role` excludes no node for its role.
    if request.nodes:
        node_ids = sorted(set(request.nodes))
        await label_scopes.check_nodes(queries, caller, node_ids)
        for chunk in slices(node_ids, _NAMES_PER_SLICE):  # refuses unknown names
            await choose_by_role(queries, Targets(node_ids=chunk), roles=set(ROLES), work="")
        return node_ids
    selector = await selector_keys.parse_for_nodes(queries, request.selector)
    targets = Targets(node_ids=None, requirements=(*label_scopes.requirements(caller), *selector), nodes_max=_NODES_MAX)
    return [node.node_id for node in await choose_by_role(queries, targets, roles=set(ROLES), work="")]
