"""Write instances together with what follows from their states: the allocation's state, intervals and events.

An *item* is an instance's new spec (`entry`) and reported status; `before` has the stored instances by id. During a
migration, a hidden *copy* stands for the second allocation, and its `part_of` is the migrating instance's id. An
instance is *steady* while a change that needs no restart is pending. It is *given up* when its host was declared lost,
and *awaits its host* when a restored database does not know where it is. `RECORDS` has the hooks that keep other tables
in step with a spec.

An *interval* is a period of billed usage. An item is *adopted* if the host's spec has won over the database's.
`steady_state` is the state without the starting or stopping that a steady instance goes through.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from bettercompute import telemetry
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import stale_read
from bettercompute.services.capacity import failed_arrivals, room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import lookup, metering, outages
from bettercompute.services.instances.attachment_records import RECORDS, HostWriteBatch
from bettercompute.store import instances, outbox, traffic_periods, transfers
from bettercompute.store.database import Transaction
from bettercompute.store.instances import OUT_OF_STEP, Instance
from bettercompute.vms.guest import agent_use
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import (
    CONNECTION_LIMIT,
    HOST_LOST,
    State,
    derive_state,
    restarts_nothing,
    state_after_transition,
)
from bettercompute.vms.transfers import keeps_order

__all__ = ["OUT_OF_STEP", "failure_event", "hold", "write"]

_ALLOCATION_STATES: Final = {State.DELETING: "ending", State.DELETED: "ended"}
_LOST_MESSAGE: Final = "its host was declared lost, and its disks with it"


async def hold(transaction: Transaction, instance: Instance) -> Instance:
    """Take the lock of an instance's host, and return the instance as it is under that lock.

    Raises `StaleRead` if the instance has left that host. The caller may hold other hosts' locks, and has made its
    checks for that host, so only a new transaction can follow the instance.
    """
    # If the host has no row to lock, lock the instance itself.
    if await room.lock_host(transaction, instance.node_id, mark=False) is None:
        await instances.lock(transaction, instance.instance_id)
    locked = await instances.get(transaction, instance.instance_id)
    if locked is not None and locked.awaits_host:
        locked = await lock_hostless_instance(transaction, locked.instance_id)
    if locked is not None:
        lookup.check_same_owner(locked, earlier=instance)
    if locked is None or locked.node_id != instance.node_id:
        name = instance.entry.name
        problem = f"instance {name} has just left {instance.node_id}"
        raise stale_read(problem, for_customer=f"instance {name} has just moved: try again")
    return locked


async def lock_hostless_instance(transaction: Transaction, instance_id: str) -> Instance | None:
    """Lock and read an instance that awaits its host. Any host may claim it, so no host's lock protects it."""
    await instances.lock(transaction, instance_id)
    return await instances.get(transaction, instance_id)


async def write(
    context: ServiceContext,
    transaction: Transaction,
    items: Sequence[Learned],
    *,
    node_id: str,
    before: Mapping[str, Instance],
    created_by: str,
    part_of: str | None = None,
    boot_id: str = "",
) -> None:
    """Store the items of one host that differ from `before`. Only `editing` calls this.

    `boot_id` is that of the host, if the items are from its report.
    """
    items = [_lost_if_given_up(item, before.get(item.entry.instance_id)) for item in items]
    changed = [item for item in items if not _is_stored(item, before.get(item.entry.instance_id))]
    # Both map the id of a hidden copy to the id of the migrating instance. With `part_of`, every item is such a copy.
    hidden = {key: old.part_of for key, old in before.items() if old.part_of is not None}
    copy_of = hidden if part_of is None else {item.entry.instance_id: part_of for item in changed}
    batch = HostWriteBatch(context, node_id=node_id, by=created_by, items=changed, before=before, copy_of=copy_of)
    for kind in RECORDS:
        if kind.before_write:
            await kind.before_write(transaction, batch)
    # For each instance that this write neither starts nor stops: since when it has been running or stopped.
    steady = {
        item.entry.instance_id: since_ms
        for item in changed
        if (since_ms := _steady_since_ms(item, before.get(item.entry.instance_id))) is not None
    }
    if changed:
        await instances.put(transaction, changed, created_by=created_by, part_of=part_of, steady_since_ms=steady)
    await _record_transfers(transaction, changed, before)
    for kind in RECORDS:
        if kind.after_write:
            await kind.after_write(transaction, batch)
    if part_of is None:  # a migration's copy is not billed, and has no outages
        await _follow_billing(transaction, batch, items, hidden=hidden)
        changes = _outage_changes(batch, items, hidden=hidden, boot_id=boot_id)
        await outages.record_changes(context, transaction, changes)
        failed_ids = [change.old.instance_id for change in changes if change.is_new_failure]
        await failed_arrivals.judge_host(transaction, node_id, failed_ids=failed_ids)
    events: list[outbox.NewEvent] = []
    for item in changed:
        events += _fault_events(batch, item)
        events += await _follow_state(transaction, batch, item, is_steady=item.entry.instance_id in steady)
    await outbox.publish(transaction, events)


def failure_event(context: ServiceContext, instance: Instance, *, reason: str, message: str) -> outbox.NewEvent:
    """Return the event for an instance that is down, although its host has not reported a failure."""
    change = {"state": State.FAILED.value, "before": instance.steady_state.value, "reason": reason, "adopted": False}
    return _event(context, instance.entry, instance.node_id, telemetry.EVENT_INSTANCE_FAILED, **change, message=message)


async def _record_transfers(
    transaction: Transaction, changed: Sequence[Learned], before: Mapping[str, Instance]
) -> None:
    for item in changed:
        if (old := before.get(item.entry.instance_id)) is not None and old.entry.owner != item.entry.owner:
            await transfers.record(transaction, item.entry, former_owner=old.entry.owner)


async def _follow_billing(
    transaction: Transaction, batch: HostWriteBatch, items: Sequence[Learned], *, hidden: Collection[str]
) -> None:
    """Update traffic terms and intervals. `items` includes unchanged instances; `hidden` are migrations' copies."""
    before = batch.before
    # Besides the changed items, bill the guests that have run although their host has not confirmed their spec.
    running_unconfirmed = [item for item in items if metering.runs_unreported(item)]
    billable = {item.entry.instance_id: item for item in (*running_unconfirmed, *batch.items)}
    visible = [item for key, item in billable.items() if key not in hidden]
    # Store the terms before the intervals. Otherwise an order that a database restore has lost would look like an old
    # order, because its intervals are backdated.
    await traffic_periods.put_terms(transaction, _empty_terms_after_transfers(visible, before))
    await traffic_periods.put_terms(transaction, [item.entry for item in visible if _has_traffic_terms(item, before)])
    await metering.follow(transaction, visible, node_id=batch.node_id, before=before)


def _outage_changes(
    batch: HostWriteBatch, items: Sequence[Learned], *, hidden: Collection[str], boot_id: str
) -> list[outages.Change]:
    changes = []
    for item in items:
        instance_id = item.entry.instance_id
        old = batch.before.get(instance_id)
        # If the ids differ, the item takes over another instance's allocation, and has no earlier state of its own.
        if old and old.instance_id == instance_id and instance_id not in hidden:
            changes.append(outages.Change(old=old, item=item, node_id=batch.node_id, boot_id=boot_id))
    return changes


def _fault_events(batch: HostWriteBatch, item: Learned) -> list[outbox.NewEvent]:
    """Return the events for a connection limit that was just reached, and for a new failure of the guest agent."""
    spec, old = item.entry, batch.before.get(item.entry.instance_id)
    event = partial(_event, batch.context, spec, batch.node_id)
    events: list[outbox.NewEvent] = []
    if item.reason == CONNECTION_LIMIT and (old is None or old.reason != CONNECTION_LIMIT):
        events.append(event(telemetry.EVENT_INSTANCE_CONNECTION_LIMIT_REACHED, reason=CONNECTION_LIMIT))
    if (
        old is not None
        and spec.instance_id not in batch.copy_of
        and (fault := agent_use.new_failure_reason(spec, item.reason, before=old.entry, old_reason=old.reason))
    ):
        events.append(event(telemetry.EVENT_INSTANCE_GUEST_AGENT_FAILED, reason=fault))
    return events


async def _follow_state(
    transaction: Transaction, batch: HostWriteBatch, item: Learned, *, is_steady: bool
) -> list[outbox.NewEvent]:
    """Store what follows from an instance's state if that has changed, and return the events about the state."""
    spec, old = item.entry, batch.before.get(item.entry.instance_id)
    event = partial(_event, batch.context, spec, batch.node_id)
    state = derive_state(spec, reported=item.reported)
    old_state = None if old is None else old.steady_state
    is_copy = spec.instance_id in batch.copy_of
    events: list[outbox.NewEvent] = []
    # An instance that is new, has changed its host, or takes over another's allocation always counts as changed.
    if old is not None and (spec.instance_id, batch.node_id) == (old.instance_id, old.node_id):
        # The host has confirmed a change that needed no restart.
        if state is old_state and state is not old.state and not is_copy:
            events.append(event(telemetry.EVENT_INSTANCE_CONFIRMED, state=state.value, reason=item.reason))
        if state is old_state or is_steady:
            return events
    is_or_was_ending = state in _ALLOCATION_STATES or old_state in _ALLOCATION_STATES
    is_newly_adopted = old is None and item.adopted
    if is_or_was_ending or is_newly_adopted:
        await room.set_state(transaction, spec.allocation_id, _ALLOCATION_STATES.get(state, "active"))
    if state is State.DELETED:
        await _clean_up_deleted(transaction, spec, old)
    if not is_copy:
        states = {"state": state.value, "before": None if old_state is None else old_state.value}
        change = states | {"reason": item.reason, "adopted": item.adopted}
        events.append(event(telemetry.EVENT_INSTANCE_CHANGED, **change))
        if state in {State.FAILED, State.LOST}:
            events.append(event(telemetry.EVENT_INSTANCE_FAILED, **change, message=item.message))
    return events


async def _clean_up_deleted(transaction: Transaction, spec: messages.InstanceSpec, old: Instance | None) -> None:
    for kind in RECORDS:
        if kind.delete:
            await kind.delete(transaction, spec.instance_id)
    if old is not None and old.given_up:
        await instances.set_given_up(transaction, [spec.allocation_id], given_up=False)


def _event(
    context: ServiceContext, spec: messages.InstanceSpec, node_id: str, event_type: str, **details: object
) -> outbox.NewEvent:
    subject = {"instanceId": spec.instance_id, "name": spec.name, "owner": spec.owner, "nodeId": node_id}
    return outbox.NewEvent(id=context.world.ids.uuid7(), type=event_type, node_id=node_id, payload=subject | details)


def _steady_since_ms(item: Learned, old: Instance | None) -> int | None:
    """Return since when a guest has been running, or stopped, if this write does not interrupt that."""
    if old is None or old.steady_state not in (State.RUNNING, State.STOPPED):
        return None
    state = derive_state(item.entry, reported=item.reported)
    if state_after_transition(state) is not old.steady_state or not restarts_nothing(old.entry, item.entry):
        return None
    if _is_restarted_by_host(item, old, state):
        return None
    return old.steady_since_ms or old.state_since_ms


def _is_restarted_by_host(item: Learned, old: Instance, new_state: State) -> bool:
    """Return whether the host starts the guest by itself, as after a crash or its own boot."""
    was_change_pending = old.state is not old.steady_state
    if was_change_pending:  # then only the time tells: the guest has started since the change was requested
        return item.since_ms > old.state_since_ms
    is_change_requested = item.entry.changed_at_ms != old.entry.changed_at_ms
    return new_state is not old.state and not is_change_requested


def _lost_if_given_up(item: Learned, stored: Instance | None) -> Learned:
    """Treat a given-up instance as if its host had confirmed that it is gone, so that a delete finishes at once."""
    if stored is None or not stored.given_up or stored.entry.allocation_id != item.entry.allocation_id:
        return item
    if stored.awaits_host:  # it may still run on an unknown host, so it keeps its stored status
        return replace(item, reported=stored.reported, reason=stored.reason, message=stored.message)
    return replace(item, reported=messages.INSTANCE_STATE_DELETED, reason=HOST_LOST, message=_LOST_MESSAGE)


def _empty_terms_after_transfers(
    items: Sequence[Learned], before: Mapping[str, Instance]
) -> list[messages.InstanceSpec]:
    """Return empty traffic terms for each instance that was transferred without its order, to end that service.

    The spec itself cannot do that: after a database restore, it may already have the new service's reset day.
    """
    return [
        messages.InstanceSpec(instance_id=spec.instance_id, owner=spec.owner)
        for spec in (item.entry for item in items)
        if (old := before.get(spec.instance_id)) is not None
        and old.entry.owner != spec.owner
        and not keeps_order(old.entry, reference=spec.reference)
    ]


def _has_traffic_terms(item: Learned, before: Mapping[str, Instance]) -> bool:
    """Return whether an instance has or had terms for its traffic. False if deleted, so that its last terms stay."""
    old = before.get(item.entry.instance_id)
    terms = [item.entry.shop, *([] if old is None else [old.entry.shop])]
    is_deleted = item.entry.state == messages.INSTANCE_STATE_DELETED
    return not is_deleted and any(shop.traffic_reset_day or shop.extra_traffic_bytes for shop in terms)


def _is_stored(item: Learned, stored: Instance | None) -> bool:
    return stored is not None and (
        (item.entry, item.reported, item.reason, item.message)
        == (stored.entry, stored.reported, stored.reason, stored.message)
    )
