"""Enforce label scopes: a scoped token reaches only the nodes that have its labels, and their commands.

A scope never widens a role. A route refuses scoped tokens unless it declares another `auth.LabelScope`. Ids in paths
and queries are checked by `id_prefixes`; a route calls this module only for its lists and for ids in its body. Scoped
tokens cannot set labels, so a caller cannot move a node into its own scope. See docs/operate/access.md.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from bettercompute.api.auth import Principal, refuse_customer
from bettercompute.delivery.selectors import Requirement
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.following import stays_within
from bettercompute.rollouts.workflows import ON_MACHINES
from bettercompute.services import node_scope
from bettercompute.store import commands, nodes, rollouts, tunnels
from bettercompute.store.database import Queries


def requirements(caller: Principal) -> tuple[Requirement, ...]:
    """Return the requirements that a node must meet to be visible to the caller. Empty without a scope."""
    return tuple(Requirement(key=key, values=(value,)) for key, value in sorted((caller.labels or {}).items()))


async def check_nodes(queries: Queries, caller: Principal, node_ids: Sequence[str]) -> None:
    """Refuse nodes outside the caller's scope. Unknown node ids get the same refusal."""
    if caller.labels is None:
        return
    # A customer's token is one whose scope has the owner label. It may name no node at all.
    if caller.owner is not None:
        raise refuse_customer(caller)
    await node_scope.check(queries, node_ids, labels=requirements(caller), token_name=caller.name)


async def within(queries: Queries, caller: Principal, node_ids: Collection[str]) -> set[str] | None:
    """Return the given nodes that are in scope. None: the caller sees everything, even records without a node."""
    if caller.labels is None:
        return None
    if not node_ids:
        return set()
    outside = await nodes.outside(queries, requirements(caller), node_ids=list(node_ids))
    return set(node_ids) - set(outside)


async def check_batch(queries: Queries, caller: Principal, batch_id: str) -> None:
    """Refuse a batch with a node outside the caller's scope. For a rollout, nodes not yet started count too."""
    # A rollout's id is also the id of its batch of commands, and `check_rollout` covers plain batches too.
    await check_rollout(queries, caller, batch_id)


async def rollouts_within(
    queries: Queries, caller: Principal, found: Sequence[rollouts.StoredRollout]
) -> list[rollouts.StoredRollout]:
    """Return the rollouts that `check_rollout` would allow for a staff token."""
    if caller.labels is None:
        return list(found)
    scope = requirements(caller)
    # A rollout on physical machines is outside every scope.
    ids_on_nodes = [rollout.rollout_id for rollout in found if rollout.type not in ON_MACHINES]
    ids_in_scope = await rollouts.within(queries, scope, ids_on_nodes)

    def is_in_scope(rollout: rollouts.StoredRollout) -> bool:
        if rollout.follows is None:
            return rollout.rollout_id in ids_in_scope
        # A rollout that follows a selector gains nodes later, so its selector must be in scope, not just its nodes.
        return stays_within(rollout.follows, scope)

    return list(filter(is_in_scope, found))


async def check_rollout(queries: Queries, caller: Principal, rollout_id: str) -> None:
    """Refuse a rollout that includes a node outside the caller's scope. Machines are outside every scope."""
    if caller.labels is None:
        return
    found = await rollouts.get(queries, rollout_ids=[rollout_id])
    rollout = found[0] if found else None
    is_staff = caller.owner is None  # a customer falls through to `check_nodes`, which refuses it
    if rollout is not None and rollout.follows is not None and is_staff:
        # This rollout follows a selector, so nodes that match later join it. Check the selector, not the nodes.
        if not stays_within(rollout.follows, requirements(caller)):
            raise refuse(
                Reason.ACCESS_DENIED,
                f"the token of {caller.name} is for nodes with {caller.scope_text} only, and this rollout follows "
                "other nodes too: an administrator can create another with `better-compute api-tokens create`",
            )
        return
    if rollout is not None and rollout.type in ON_MACHINES:
        raise refuse(Reason.ACCESS_DENIED, f"the token of {caller.name} is limited to labels, and sees no machines")
    node_ids = await rollouts.subjects(queries, rollout_id=rollout_id)
    # Retention deletes a rollout's nodes before the rollout. With no nodes left to check, any scope would pass.
    if rollout is not None and not node_ids and is_staff:
        raise refuse(Reason.ACCESS_DENIED, f"rollout {rollout_id} ended long ago, and is being deleted")
    # The id may still be a plain batch's: a run begun by an older CLI becomes a rollout only when it is resumed.
    if not node_ids:
        node_ids = await commands.nodes_of_batch(queries, batch_id=rollout_id)
    await check_nodes(queries, caller, node_ids)


async def check_command(queries: Queries, caller: Principal, command_id: str) -> None:
    """Refuse a command for a node outside the caller's scope. The route itself refuses an unknown command."""
    if caller.labels is None:
        return
    command = await commands.get(queries, command_id=command_id)
    if command is not None:
        await check_nodes(queries, caller, [command.node_id])


async def check_tunnel(queries: Queries, caller: Principal, tunnel_id: str) -> None:
    """Refuse a tunnel into a node outside of the caller's scope. The route refuses one that does not exist."""
    if caller.labels is None:
        return
    tunnel = await tunnels.get(queries, tunnel_id=tunnel_id)
    if tunnel is not None:
        await check_nodes(queries, caller, [tunnel.node_id])
