"""Lock, revoke and forget nodes, and end their commands.

See docs/operate/operations.md, "Lock, revoke or forget a node".

A lock ends the node's session and blocks new ones until it is removed or expires. A revocation ends the identity: it
revokes all certificates, even expired ones, because the node could still re-join with those. Of a forgotten node, only
its revoked certificates, its history and the audit log remain. Each function that writes runs under the lock on the
node's session row (`nodes.lock_session`), so that the node cannot open a session (Hello), renew its certificate or join
at the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from bettercompute.delivery.commands import IN_FLIGHT, CommandState
from bettercompute.session.node_locks import BY_OPERATOR, FORGOTTEN, Lock, Revocation
from bettercompute.store import certificates, channels, commands
from bettercompute.store.database import Queries, Row, Transaction

REVOKED_REASON = "node-revoked"
FORGOTTEN_REASON = "node-forgotten"
# One statement ends this many commands. All statements for a node run in one transaction.
END_BATCH = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStanding:
    """A node's lock and revocation at the time of reading. Both are None if neither is in force."""

    node_id: str
    changed_at_ms: int
    lock: Lock | None
    revocation: Revocation | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RevokedWork:
    """What a revocation or a removal has ended."""

    serials: tuple[str, ...]
    """Serials of the revoked certificates."""
    commands: Mapping[CommandState, int]
    """Number of ended commands, by their final state."""


async def lock(transaction: Transaction, *, node_id: str, ttl_ms: int | None, locked_by: str, reason: str) -> None:
    """Lock a node for `ttl_ms`, or until `unlock`, and notify the gateways."""
    await lock_many(transaction, node_ids=[node_id], ttl_ms=ttl_ms, locked_by=locked_by, reason=reason)


async def lock_many(
    transaction: Transaction, *, node_ids: Sequence[str], ttl_ms: int | None, locked_by: str, reason: str
) -> None:
    """Like `lock`, for many nodes in one statement."""
    await transaction.execute(
        "node_locks.lock", node_ids=list(node_ids), ttl_ms=ttl_ms, locked_by=locked_by, reason=reason
    )
    await _notify_gateways(transaction, *node_ids)


async def unlock(transaction: Transaction, *, node_id: str) -> bool:
    """Remove a lock and notify the gateways. False: no lock was in force."""
    return bool(await unlock_many(transaction, node_ids=[node_id]))


async def unlock_many(transaction: Transaction, *, node_ids: Sequence[str]) -> list[str]:
    """Like `unlock`, for many nodes in one statement. Return those whose lock was in force."""
    rows = await transaction.fetch("node_locks.unlock", node_ids=list(node_ids))
    if rows:
        await _notify_gateways(transaction, *(row["node_id"] for row in rows))
    # `holds`: the removed lock had not expired yet.
    return sorted(row["node_id"] for row in rows if row["holds"])


async def revoke(
    transaction: Transaction,
    *,
    node_id: str,
    revoked_by: str,
    reason: str,
    notice: bytes,
    draw_id: Callable[[], str],
    event_type: str,
) -> RevokedWork:
    """Revoke the node's identity, cancel its unsent commands and notify the gateways.

    `notice` is the serialized `RevocationNotice`. `_end_commands` explains `draw_id` and `event_type`.

    Commands in flight stay open: the machine may join again with its journal and then report their results.
    """
    [row] = await transaction.fetch("node_locks.revoke", node_id=node_id, revoked_by=revoked_by, reason=reason)
    serials = await certificates.revoke_generation(
        transaction,
        node_id=node_id,
        identity_generation=row["identity_generation"],
        reason=BY_OPERATOR,
        notice=notice,
    )
    ended = await _end_commands(
        transaction,
        node_id=node_id,
        states=[CommandState.PENDING],
        reason=REVOKED_REASON,
        pending_message=f"the node was revoked by {revoked_by} before it was sent",
        draw_id=draw_id,
        event_type=event_type,
    )
    await _notify_gateways(transaction, node_id)
    return RevokedWork(serials=serials, commands=ended)


async def holder(transaction: Transaction, *, node_id: str) -> str | None:
    """Return the gateway that has the node's session, or None. Take a database lock on the node's row.

    This row lock lasts until the transaction ends, and is no node lock. The caller has locked the node's session row.
    """
    [row] = await transaction.fetch("node_locks.lock_node", node_id=node_id)
    gateway_id: str | None = row["gateway_id"]
    return gateway_id


async def forget(
    transaction: Transaction,
    *,
    node_id: str,
    forgotten_by: str,
    notice: bytes,
    draw_id: Callable[[], str],
    event_type: str,
) -> RevokedWork:
    """Remove a node. The caller has checked with `holder`, in this transaction, that no gateway has its session."""
    [row] = await transaction.fetch("node_locks.lock_node", node_id=node_id)
    serials = await certificates.revoke_generation(
        transaction,
        node_id=node_id,
        identity_generation=row["identity_generation"],
        reason=FORGOTTEN,
        notice=notice,
    )
    ended = await _end_commands(
        transaction,
        node_id=node_id,
        states=[CommandState.PENDING, *sorted(IN_FLIGHT)],
        reason=FORGOTTEN_REASON,
        pending_message=f"the node was forgotten by {forgotten_by} before it was sent",
        in_flight_message=f"the node was forgotten by {forgotten_by}; the command's outcome is not known",
        draw_id=draw_id,
        event_type=event_type,
    )
    await transaction.execute("node_locks.forget", node_id=node_id)
    return RevokedWork(serials=serials, commands=ended)


async def changed_since(queries: Queries, *, since_ms: int) -> list[NodeStanding]:
    """Return the nodes that were locked, unlocked, revoked or rejoined since a time of the database's clock."""
    return [_standing(row) for row in await queries.fetch("node_locks.changed_since", since_ms=since_ms)]


async def barred(queries: Queries) -> list[NodeStanding]:
    """Return every locked or revoked node."""
    return [_standing(row) for row in await queries.fetch("node_locks.barred")]


async def in_force(queries: Queries, *, node_ids: Sequence[str]) -> dict[str, Lock]:
    """Return the locks of those of the nodes that have one, by node id."""
    return {row["node_id"]: _lock(row) for row in await queries.fetch("node_locks.in_force", node_ids=list(node_ids))}


async def _notify_gateways(transaction: Transaction, *node_ids: str) -> None:
    await transaction.execute("node_locks.notify", channel=channels.REVOCATIONS, payloads=channels.payloads(node_ids))


async def _end_commands(
    transaction: Transaction,
    *,
    node_id: str,
    states: list[CommandState],
    reason: str,
    pending_message: str,
    in_flight_message: str = "",
    draw_id: Callable[[], str],
    event_type: str,
) -> Mapping[CommandState, int]:
    """End the node's commands in `states`: cancel pending ones, and fail those in flight.

    Each ended command gets an event of `event_type`, with a new id from `draw_id`.
    """
    counts: dict[CommandState, int] = {}
    ended: list[str] = []
    while True:
        rows = await transaction.fetch(
            "node_locks.end_commands",
            node_id=node_id,
            states=[int(state) for state in states],
            reason=reason,
            pending_message=pending_message,
            in_flight_message=in_flight_message,
            outbox_ids=[draw_id() for _ in range(END_BATCH)],
            event_type=event_type,
            batch=END_BATCH,
        )
        for row in rows:
            final_state = CommandState(row["state"])
            counts[final_state] = counts.get(final_state, 0) + 1
            ended.append(row["command_id"])
        if len(rows) < END_BATCH:
            break
    if ended:
        await commands.notify_finished(transaction, command_ids=ended)
        await transaction.execute("outbox.notify", channel=channels.OUTBOX, payload="")
    return counts


def _lock(row: Row) -> Lock:
    return Lock(by=row["locked_by"], reason=row["lock_reason"], until_ms=row["locked_until_ms"])


def _standing(row: Row) -> NodeStanding:
    revoked = row["revoked_by"] is not None
    return NodeStanding(
        node_id=row["node_id"],
        changed_at_ms=row["changed_at_ms"],
        lock=_lock(row) if row["locked"] else None,
        revocation=Revocation(by=row["revoked_by"], reason=row["revoked_reason"]) if revoked else None,
    )
