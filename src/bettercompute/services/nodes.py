"""Lock, unlock, revoke, forget and label nodes. See docs/operate/operations.md, "Lock, revoke or forget a node"."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from typing import Any

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import identities, node_groups
from bettercompute.services.bookings import hosts as bookings
from bettercompute.services.capacity import hosts
from bettercompute.services.context import ServiceContext
from bettercompute.services.unknown_node import no_node
from bettercompute.session import node_locks as rules
from bettercompute.session.node_locks import Revocation
from bettercompute.store import followers, node_locks, nodes, outbox, private_networks, rollouts
from bettercompute.store.database import Transaction
from bettercompute.store.node_locks import RevokedWork
from bettercompute.store.nodes import Node


async def lock(context: ServiceContext, *, node_id: str, ttl_ms: int | None, locked_by: str, reason: str = "") -> Node:
    """End the node's session and refuse new ones for `ttl_ms`, or until `unlock`. A second lock replaces the first."""
    async with context.database.transaction() as transaction:
        await node_groups.lock(context, transaction, [node_id], ttl_ms=ttl_ms, locked_by=locked_by, reason=reason)
        return await _read(transaction, node_id)


async def unlock(context: ServiceContext, *, node_id: str, unlocked_by: str) -> Node:
    """Let the node's sessions begin again. A node that is not locked stays as it is."""
    async with context.database.transaction() as transaction:
        await node_groups.unlock(context, transaction, [node_id], unlocked_by=unlocked_by)
        return await _read(transaction, node_id)


async def revoke(context: ServiceContext, *, node_id: str, revoked_by: str, reason: str = "") -> RevokedWork:
    """End the node's identity: its session, its certificates and its unsent commands. The machine may join again."""
    async with _node_transaction(context, node_id) as transaction:
        return await revoke_counted(context, transaction, node_id=node_id, revoked_by=revoked_by, reason=reason)


async def revoke_counted(
    context: ServiceContext, transaction: Transaction, *, node_id: str, revoked_by: str, reason: str
) -> RevokedWork:
    """Do all that `revoke` does, in the transaction of a caller who has locked the node's session."""
    # Refuses above the hourly limit on revoking, forgetting and replacing nodes.
    await identities.count_ending(transaction, node_id=node_id)
    # Remove the node from the peers of all private networks.
    await private_networks.set_host(transaction, node_id, network_ids=())
    return await revoke_in(context, transaction, node_id=node_id, revoked_by=revoked_by, reason=reason)


async def revoke_in(
    context: ServiceContext, transaction: Transaction, *, node_id: str, revoked_by: str, reason: str
) -> RevokedWork:
    """Like `revoke`, but in the transaction of a caller who has locked the node's session.

    The hourly limit on revocations does not apply.
    """
    notice = rules.revoked_notice(node_id, Revocation(by=revoked_by, reason=reason))
    ended = await node_locks.revoke(
        transaction,
        node_id=node_id,
        revoked_by=revoked_by,
        reason=reason,
        notice=notice.SerializeToString(),
        draw_id=context.world.ids.uuid7,
        event_type=telemetry.EVENT_COMMAND_FINISHED,
    )
    event = {"by": revoked_by, "reason": reason, "serials": list(ended.serials)}
    await _publish(context, transaction, telemetry.EVENT_NODE_REVOKED, node_id, event)
    await context.record(
        transaction,
        actor=revoked_by,
        action="node.revoke",
        target=f"node/{node_id}",
        why=reason,
        details=summary(ended),
    )
    return ended


async def forget(context: ServiceContext, *, node_id: str, forgotten_by: str, reason: str = "") -> RevokedWork:
    """Remove a node with its labels, spec and inventory, and end its commands.

    Refuses a node that has a session or instances.
    """
    # A rollout's step locks the node's turn before its command, and this does the reverse, so they can deadlock.
    return await context.database.retrying(
        partial(forget_in, context, node_id=node_id, forgotten_by=forgotten_by, reason=reason)
    )


async def forget_in(
    context: ServiceContext,
    transaction: Transaction,
    *,
    node_id: str,
    forgotten_by: str,
    reason: str = "",
    wiped: bool = False,
) -> RevokedWork:
    """Like `forget`, but in the caller's transaction. `wiped`: its disks are empty, so its identity is gone already."""
    notice = rules.forgotten_notice(node_id, by=forgotten_by)
    await hosts.check_empty(transaction, node_id, wiped=wiped)
    if not await nodes.lock_session(transaction, node_id=node_id):
        raise await no_node(transaction, [node_id])
    gateway_id = await node_locks.holder(transaction, node_id=node_id)
    if gateway_id is not None:
        raise refuse(
            Reason.CONFLICT,
            f"node {node_id} has a session on {gateway_id}: stop its daemon, or `nodes revoke {node_id}`, and "
            "forget it when `nodes show` says that it is disconnected",
        )
    if not wiped:  # the hourly limit applies, as in `revoke`
        await identities.count_ending(transaction, node_id=node_id)
    await bookings.forget(transaction, node_id)
    ended = await node_locks.forget(
        transaction,
        node_id=node_id,
        forgotten_by=forgotten_by,
        notice=notice.SerializeToString(),
        draw_id=context.world.ids.uuid7,
        event_type=telemetry.EVENT_COMMAND_FINISHED,
    )
    await followers.forget_node(transaction, node_id=node_id)
    await rollouts.forget_node(transaction, node_id=node_id)
    event = {"by": forgotten_by, "reason": reason}
    await _publish(context, transaction, telemetry.EVENT_NODE_FORGOTTEN, node_id, event)
    await context.record(
        transaction,
        actor=forgotten_by,
        action="node.forget",
        target=f"node/{node_id}",
        why=reason,
        details=summary(ended),
    )
    return ended


async def change_labels(
    context: ServiceContext, *, node_id: str, wanted: Mapping[str, str], removed: Sequence[str], changed_by: str
) -> Node:
    """Set and remove labels of a node. Refuses keys with the reserved prefix `bc.dev/`."""
    async with context.database.transaction() as transaction:
        await node_groups.change_labels(
            context, transaction, [node_id], wanted=wanted, removed=removed, changed_by=changed_by
        )
        return await _read(transaction, node_id)


def summary(ended: RevokedWork) -> dict[str, Any]:
    """Return what a revocation or a removal has ended, as the API and the audit log show it."""
    return {
        "revoked_serials": list(ended.serials),
        "commands_cancelled": ended.commands.get(CommandState.CANCELLED, 0),
        "commands_failed": ended.commands.get(CommandState.FAILED, 0),
    }


@contextlib.asynccontextmanager
async def _node_transaction(context: ServiceContext, node_id: str) -> AsyncIterator[Transaction]:
    """Open a transaction whose row lock blocks the node's new sessions, renewals and joins. Refuses unknown ids."""
    async with context.database.transaction() as transaction:
        if not await nodes.lock_session(transaction, node_id=node_id):
            raise await no_node(transaction, [node_id])
        yield transaction


async def _read(transaction: Transaction, node_id: str) -> Node:
    node = await nodes.get(transaction, node_id=node_id)
    assert node is not None, "its row is locked"
    return node


async def _publish(
    context: ServiceContext, transaction: Transaction, name: str, node_id: str, payload: Mapping[str, Any]
) -> None:
    event = outbox.NewEvent(
        id=context.world.ids.uuid7(), type=name, node_id=node_id, payload={"nodeId": node_id, **payload}
    )
    await outbox.publish(transaction, [event])
