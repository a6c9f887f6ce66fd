"""A destroyed host can never sign that its instances are gone, so an admin may say it instead.

That holds until the node signs another report. It deletes nothing: if the machine returns, its instances are what it
says they are. See docs/capacity.md, "Remove a host".
"""

from __future__ import annotations

from typing import Final

from bettercompute.capacity.sections import Learned
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import identities
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import rows
from bettercompute.services.unknown_node import no_node
from bettercompute.store import capacity, instances, nodes
from bettercompute.store.database import Transaction

__all__ = ["declare", "take"]

_REASON: Final = "host-lost"
_MESSAGE: Final = "its host was declared lost, and its disks with it"


async def declare(context: ServiceContext, transaction: Transaction, node_id: str, *, asked_by: str, why: str) -> None:
    """Declare a host lost and disable it. Refuses one that is connected, and one that was never enabled."""
    locked = await room.lock_host(transaction, node_id)
    await nodes.lock_session(transaction, node_id=node_id)
    node = await nodes.get(transaction, node_id=node_id)
    if node is None:
        raise await no_node(transaction, [node_id])
    if locked is None:
        raise refuse(
            Reason.CONFLICT, f"node {node_id} has never hosted instances: `better-compute nodes forget` removes it"
        )
    if node.state == "connected":
        raise refuse(
            Reason.CONFLICT,
            f"node {node_id} is connected, so it is not lost: delete its instances, and the host will confirm it",
        )
    if not await capacity.is_lost(transaction, node_id=node_id):
        await identities.count_ending(transaction, node_id=node_id)
        await capacity.set_lost(transaction, node_id=node_id)
    live = await take(context, transaction, node_id)
    await context.record(
        transaction,
        actor=asked_by,
        action="capacity.lost",
        target=f"node/{node_id}",
        why=why,
        details={"instances": len(live or ())},
    )


async def take(context: ServiceContext, transaction: Transaction, node_id: str) -> list[messages.InstanceSpec] | None:
    """Write the rows as if a lost host had signed that all its instances are gone. The caller holds its lock.

    Return the entries that still count, because nobody has deleted them. None: the host is not lost.
    """
    if not await capacity.is_lost(transaction, node_id=node_id):
        return None
    before = {one.instance_id: one for one in await instances.of_host(transaction, node_id, statuses=())}
    gone = [
        Learned(entry=one.entry, reported=messages.INSTANCE_STATE_DELETED, reason=_REASON, message=_MESSAGE)
        for one in before.values()
    ]
    await rows.write(context, transaction, gone, node_id=node_id, before=before, created_by=f"node/{node_id}")
    return [item.entry for item in gone if item.entry.state != messages.INSTANCE_STATE_DELETED]
