"""Restrict who may revoke, forget or replace a node that is in use, and how often.

These three actions *end* a node's identity. Restoring it requires access to the machine itself. To *replace* a node is
to join another machine under its node id, which inherits all that was granted to that id. A *locked* node is
temporarily denied sessions. A *ramdisk* is the network-booted system that inspects or deploys a bare-metal machine.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from bettercompute.pki.identity import ROLE_NODE
from bettercompute.protocol import messages
from bettercompute.protocol.references import references_in
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import approvers, identities, machines, nodes, secrets, specs
from bettercompute.store.database import Transaction
from bettercompute.store.nodes import JoinedNode

__all__ = ["ENDINGS_PER_HOUR_MAX", "check_replacement", "count_ending"]

ENDINGS_PER_HOUR_MAX: Final = 10
_HOUR_MS: Final = 3_600_000


async def check_replacement(transaction: Transaction, *, node_id: str, granted_by: str, role: str = ROLE_NODE) -> None:
    """Refuse a join in the place of a connected or locked node, unless an administrator made its join token.

    An administrator's token is also required if the joining machine would inherit, with the node id, something that the
    token's creator could not grant: guests, machines or secrets. A node that proves its own identity is not a
    replacement.

    `granted_by` comes from the attestor's `Grant`, and names what authorized the join: `token/ID` for a join token, or
    `node/ID` for the node itself or for the site agent that vouches for a ramdisk.
    """
    if granted_by == f"node/{node_id}":
        return
    token_id = granted_by.removeprefix("token/")
    admin_only_reason = ""
    exists = await nodes.lock_session(transaction, node_id=node_id)
    if exists:
        standing = await identities.standing(transaction, node_id=node_id, window_ms=_HOUR_MS)
        assert standing is not None, "its session's row is locked"
        is_ramdisk, is_vouched_for_by_agent = standing.discovered, granted_by.startswith("node/")
        if is_ramdisk and is_vouched_for_by_agent:
            return  # the machine has booted again, and its last ramdisk is gone, even if the session has not ended yet
        admin_only_reason = await _protected_state(transaction, standing, node_id=node_id)
        if not admin_only_reason:
            admin_only_reason = await _inherited_secrets(transaction, node_id=node_id, token_id=token_id)
    if not admin_only_reason:
        admin_only_reason = await _inherited_duty(transaction, node_id=node_id, role=role)
    if admin_only_reason and not await identities.made_by_admin(transaction, token_id=token_id):
        raise refuse(
            Reason.ACCESS_DENIED,
            f"node {node_id} {admin_only_reason}, and this machine would take its place: use a join token that an "
            f"administrator made with `better-compute join-tokens create --node-id {node_id}`, or another node id",
        )
    if exists:
        await count_ending(transaction, node_id=node_id)


async def with_customer_control(transaction: Transaction, node: JoinedNode) -> JoinedNode:
    """Mark a joining node as a customer's if its machine is rented. Refuse it in the place of another party's node.

    Whoever made its token, it would inherit that node's spec, its open commands and its turns in rollouts. A revoked
    node may be an earlier customer's, so it must be forgotten too.
    """
    is_rented = any(machine.tenant for machine in await machines.summaries(transaction, names=[node.node_id]))
    if not (is_rented or node.tenant_controlled):
        return node
    await nodes.lock_session(transaction, node_id=node.node_id)
    old = await nodes.get(transaction, node_id=node.node_id)
    if old is not None and (not old.tenant_controlled or old.revoked_at_ms is not None):
        raise refuse(
            Reason.ACCESS_DENIED,
            f"a customer controls this machine, and it would get what was meant for the old node {node.node_id}: run "
            f"`better-compute nodes forget {node.node_id}`, and join again",
        )
    return replace(node, tenant_controlled=True)


async def _inherited_duty(transaction: Transaction, *, node_id: str, role: str) -> str:
    """Describe the duty that an administrator has assigned to the node id. Empty: there is none."""
    reliance = await identities.reliance(transaction, node_id=node_id, role=role)
    # A disabled host counts: it keeps its guests, and the instances in its reports are adopted, for any owner.
    if reliance.host:
        return "is or was enabled for instances and bookings"
    if reliance.storage:
        return "is or would be a storage agent"
    return "is the agent of machines" if reliance.agent else ""


async def _inherited_secrets(transaction: Transaction, *, node_id: str, token_id: str) -> str:
    """Describe how taking over the node id would expose a secret to the token's creator. Empty: it would not."""
    creator_may_run_programs = await identities.made_with_login(transaction, token_id=token_id)
    if creator_may_run_programs:
        current = await approvers.current(transaction)
        if current is None or not current.approvers.keys:
            # Without approvers, the creator can read every secret anyway: label a node, and run a program there.
            return ""
        node = await nodes.get(transaction, node_id=node_id)
        assert node is not None, "its session's row is locked"
        if await secrets.limited_to_any(transaction, labels={**node.system_labels, **node.operator_labels}) is not None:
            return "has a label that a secret is limited to"
    newest = await specs.newest(transaction, node_id=node_id)
    if newest is not None:
        spec = messages.DesiredStateBody.FromString(newest.body).full
        if references_in(spec.host):
            return "gets a secret through its spec"
    if await identities.awaits_secret(transaction, node_id=node_id):
        return "gets a secret through an open command"
    if await identities.rollout_has_secret_for(transaction, node_id=node_id):
        return "gets a secret through a rollout"
    return ""


async def _protected_state(transaction: Transaction, standing: identities.Standing, *, node_id: str) -> str:
    """Return why only an administrator may replace the node, or an empty text."""
    if standing.locked:
        return "is locked, or was within the last hour"
    if standing.connected and not standing.revoked:
        return "is connected"
    # By replacing a ramdisk or a site agent, an operator would get the user data of deployments, and could then join as
    # the deployed nodes.
    if standing.discovered:
        return "is the ramdisk of a machine"
    if await identities.boots_machines(transaction, node_id=node_id):
        return "is the agent of a site with machines"
    return ""


async def count_ending(transaction: Transaction, *, node_id: str) -> None:
    """Count a node that is about to be revoked, forgotten or replaced, and refuse above the hourly limit.

    The limit applies only if approvers must sign fleet-wide destructive actions (the tier `fleet`), and only to nodes
    that are locked or were connected within the last hour.
    """
    current = await approvers.current(transaction)
    if current is None or not current.approvers.keys or messages.DESTRUCTIVE_TIER_FLEET not in current.approvers.tiers:
        return
    await nodes.lock_session(transaction, node_id=node_id)
    standing = await identities.standing(transaction, node_id=node_id, window_ms=_HOUR_MS)
    if standing is None or standing.revoked:
        return
    is_in_use = standing.connected or standing.seen_lately or standing.locked
    if not is_in_use:
        return
    if standing.overwritten:
        # An image was written over the node's system. A refusal would not bring the old system back, and would keep
        # the new one from joining.
        return
    if not await identities.take_slot(transaction, slots=ENDINGS_PER_HOUR_MAX, window_ms=_HOUR_MS):
        raise refuse(
            Reason.ACCESS_DENIED,
            f"{ENDINGS_PER_HOUR_MAX} nodes in use were revoked, forgotten or replaced within an hour, which is the "
            f"limit where approvers cover the tier fleet: `better-compute nodes lock {node_id}` shuts the node out at "
            "once and can be undone; try again later",
        )
