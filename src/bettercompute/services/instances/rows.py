"""Write instances together with what follows from their states: the allocation's state, and the events."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from bettercompute import telemetry
from bettercompute.capacity.sections import Learned
from bettercompute.capacity.states import State, state_of
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import networks
from bettercompute.services.secrets import instances as instance_secrets
from bettercompute.store import instances, outbox
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance

__all__ = ["write"]

_ALLOCATION_STATES: Final = {State.DELETING: "ending", State.DELETED: "ended"}


async def write(
    context: ServiceContext,
    transaction: Transaction,
    items: Sequence[Learned],
    *,
    node_id: str,
    before: Mapping[str, Instance],
    created_by: str,
) -> None:
    """Store those of a host's instances that differ from `before`. The caller holds the host's lock."""
    changed = [item for item in items if not _is_stored(item, before.get(item.entry.instance_id))]
    if not changed:
        return
    await instances.put(transaction, changed, created_by=created_by)
    events = []
    for item in changed:
        entry, old = item.entry, before.get(item.entry.instance_id)
        state, old_state = state_of(wanted=entry.state, reported=item.reported), None if old is None else old.state
        if state is old_state:
            continue
        if state in _ALLOCATION_STATES or old_state in _ALLOCATION_STATES:
            await room.set_state(transaction, entry.allocation_id, _ALLOCATION_STATES.get(state, "active"))
        if state is State.DELETED:
            await networks.release(transaction, entry.instance_id)
            await instance_secrets.delete(transaction, instance_id=entry.instance_id)
        payload = {
            "instanceId": entry.instance_id,
            "name": entry.name,
            "owner": entry.owner,
            "nodeId": node_id,
            "state": state.value,
            "before": None if old_state is None else old_state.value,
            "reason": item.reason,
            "adopted": item.adopted,
        }
        events.append(
            outbox.NewEvent(
                id=context.world.ids.uuid7(), type=telemetry.EVENT_INSTANCE_CHANGED, node_id=node_id, payload=payload
            )
        )
    await outbox.publish(transaction, events)


def _is_stored(item: Learned, stored: Instance | None) -> bool:
    return stored is not None and (
        (item.entry, item.reported, item.reason, item.message)
        == (stored.entry, stored.reported, stored.reason, stored.message)
    )
