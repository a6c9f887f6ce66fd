"""Limit who may end the identity of a node that is in use. Only a visit to the machine undoes that."""

from __future__ import annotations

from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import approvers, identities, nodes
from bettercompute.store.database import Transaction

__all__ = ["ENDINGS_PER_HOUR_MAX", "check_replacement", "count_ending"]

ENDINGS_PER_HOUR_MAX: Final = 10
_HOUR_MS: Final = 3_600_000


async def check_replacement(transaction: Transaction, *, node_id: str, granted_by: str) -> None:
    """Refuse a join in the place of a connected or locked node, unless an administrator made its join token.

    The same holds for the nodes that deployments rely on. `granted_by` is that of the attestor's `Grant`. A node that
    proves its own identity replaces nobody.
    """
    if granted_by == f"node/{node_id}" or not await nodes.lock_session(transaction, node_id=node_id):
        return
    standing = await identities.standing(transaction, node_id=node_id, window_ms=_HOUR_MS)
    assert standing is not None, "its session's row is locked"
    if standing.discovered and granted_by.startswith("node/"):
        return  # the machine has booted again, and its last ramdisk is gone, even if the session has not ended yet
    state = await _protected_state(transaction, standing, node_id=node_id)
    if state and not await identities.made_by_admin(transaction, token_id=granted_by.removeprefix("token/")):
        raise refuse(
            Reason.ACCESS_DENIED,
            f"node {node_id} {state}, and joining in its place revokes its certificate: use a join token that an "
            f"administrator made with `better-compute token create --node-id {node_id}`, or another node id",
        )
    await count_ending(transaction, node_id=node_id)


async def _protected_state(transaction: Transaction, standing: identities.Standing, *, node_id: str) -> str:
    """Return why only an administrator may replace the node, or an empty text."""
    if standing.locked:
        return "is locked, or was within the last hour"
    if standing.connected and not standing.revoked:
        return "is connected"
    # In their place, an operator would get the user data of deployments, and could then join as the deployed nodes.
    if standing.discovered:
        return "is the ramdisk of a machine"
    if await identities.boots_machines(transaction, node_id=node_id):
        return "is the agent of a site with machines"
    return ""


async def count_ending(transaction: Transaction, *, node_id: str) -> None:
    """Count a node that is about to be revoked, forgotten or replaced, and refuse one too many.

    The limit holds where approvers cover the tier `fleet`, for nodes that are locked or were connected within the hour.
    """
    current = await approvers.current(transaction)
    if current is None or not current.approvers.keys or messages.DESTRUCTIVE_TIER_FLEET not in current.approvers.tiers:
        return
    await nodes.lock_session(transaction, node_id=node_id)
    standing = await identities.standing(transaction, node_id=node_id, window_ms=_HOUR_MS)
    if standing is None or standing.revoked or not (standing.connected or standing.seen_lately or standing.locked):
        return
    if standing.overwritten:
        return  # a refusal would not bring the old system back, and would strand the new one
    if not await identities.take_slot(transaction, slots=ENDINGS_PER_HOUR_MAX, window_ms=_HOUR_MS):
        raise refuse(
            Reason.ACCESS_DENIED,
            f"{ENDINGS_PER_HOUR_MAX} nodes in use were revoked, forgotten or replaced within an hour, which is the "
            f"limit where approvers cover the tier fleet: `better-compute nodes lock {node_id}` shuts the node out at "
            "once and can be undone; try again later",
        )
