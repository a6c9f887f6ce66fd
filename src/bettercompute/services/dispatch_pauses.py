"""Pause and resume the dispatch of commands. See docs/operate/kill-switch.md.

The SQL statement that dispatches commands reads the pauses itself. So a pause takes effect when it is committed, and
needs no notification.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from bettercompute import telemetry
from bettercompute.delivery.pauses import ALL_KINDS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.commands.enqueue import kind_named
from bettercompute.services.context import ServiceContext
from bettercompute.store import channels, dispatch_pauses, outbox
from bettercompute.store.database import Transaction
from bettercompute.store.notifications import notify_after_commit
from bettercompute.world import World

__all__ = ["announce_ended", "pause", "resume"]


async def pause(
    context: ServiceContext, *, kind: str | None = None, reason: str, ttl_ms: int | None = None, paused_by: str
) -> None:
    """Hold back the commands of one kind, or of all. A second pause of the same kind replaces the first."""
    name = _name_of(kind)
    if not reason.strip():
        raise refuse(Reason.BAD_REQUEST, "reason is empty: say why, for all whose commands will wait")
    async with context.database.transaction() as transaction:
        await dispatch_pauses.put(transaction, kind=name, paused_by=paused_by, reason=reason, ttl_ms=ttl_ms)
        event = {"kind": name, "by": paused_by, "reason": reason, "ttlMs": ttl_ms}
        await _publish(context.world, transaction, telemetry.EVENT_DISPATCH_PAUSED, event)
        await context.record(
            transaction,
            actor=paused_by,
            action="dispatch.pause",
            target=_target(name),
            why=reason,
            details={"ttl_ms": ttl_ms},
        )


async def resume(context: ServiceContext, *, kind: str | None = None, resumed_by: str) -> bool:
    """Lift one pause: that of `kind`, or without `kind` the global one. False: there is no such pause."""
    name = _name_of(kind)
    async with context.database.transaction() as transaction:
        if not await dispatch_pauses.lift(transaction, kind=name):
            return False
        await _announce_end(context.world, transaction, {"kind": name, "by": resumed_by})
        await context.record(transaction, actor=resumed_by, action="dispatch.resume", target=_target(name))
    return True


async def announce_ended(world: World, transaction: Transaction) -> None:
    """Delete the pauses whose time is over, and publish their end."""
    for kind in await dispatch_pauses.delete_ended(transaction):
        await _announce_end(world, transaction, {"kind": kind, "reason": "its time was over"})


def _name_of(kind: str | None) -> str:
    return ALL_KINDS if kind is None else kind_named(kind).name


def _target(kind: str) -> str:
    return f"dispatch/{kind or 'all'}"  # `ALL_KINDS` is the empty string


async def _announce_end(world: World, transaction: Transaction, event: Mapping[str, Any]) -> None:
    await _publish(world, transaction, telemetry.EVENT_DISPATCH_RESUMED, event)
    notify_after_commit(transaction, {channels.DISPATCH: [channels.ANY]})


async def _publish(world: World, transaction: Transaction, name: str, payload: Mapping[str, Any]) -> None:
    await outbox.publish(transaction, [outbox.NewEvent(id=world.ids.uuid7(), type=name, node_id=None, payload=payload)])
