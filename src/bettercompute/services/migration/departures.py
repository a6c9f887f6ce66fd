"""Change the host of an instance whose migration or recovery a restored database has forgotten.

The old host reports that the instance has left, and the new host reports that it has the instance. Each report is
applied under its own host's lock, perhaps days apart. In between, the instance is `lost` on a placeholder allocation
that is sent to no host, and keeps its addresses, memberships and plans.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from bettercompute.protocol import messages
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import metering
from bettercompute.services.instances.attachment_records import RECORDS
from bettercompute.store import instances, intervals, lost_time, networks, recovery
from bettercompute.store.database import Transaction
from bettercompute.store.instances import OUT_OF_STEP, Instance
from bettercompute.vms import arrivals, handover
from bettercompute.vms.network import floating
from bettercompute.vms.sections import Learned, Reading
from bettercompute.vms.states import HOST_UNKNOWN

__all__: list[str] = []

_MESSAGE: Final = "the database was restored: it has left this host, and no other host has reported it yet"


async def reconcile_moved_instances(
    context: ServiceContext, transaction: Transaction, reading: Reading, before: Mapping[str, Instance], *, node_id: str
) -> dict[str, Instance]:
    """Prepare the rows of instances that have left the reporting host or arrived on it.

    `reading` has the changes from the host's report, and `before` has the stored instances by id. Return an updated
    copy of `before`.
    """
    found = dict(before)
    departed = [found.pop(instance_id) for instance_id in reading.departed]
    if departed:
        await metering.mark_billing_unconfirmed(transaction, departed, reading.learned)
        # End their billing intervals, because no host is known to have them.
        await metering.forget(transaction, reading.departed)
        for instance in departed:
            # `left_over` marks a copy that a migration or a recovery has left behind.
            if instance.entry.left_over or instance.entry.state == messages.INSTANCE_STATE_DELETED:
                await remove(transaction, instance.instance_id)
            else:
                await _detach(context, transaction, instance)
        # Read the detached instances again. The removed ones are gone.
        found |= {
            instance.instance_id: instance for instance in await instances.get_many(transaction, reading.departed)
        }
    waiting = {key for key, instance in found.items() if instance.awaits_host}
    arrived = [item.entry for item in reading.learned if item.entry.instance_id in waiting]
    for spec in arrived:
        await prepare_hostless_for_adoption(transaction, found[spec.instance_id], spec)
        await waive_outage(transaction, found[spec.instance_id], spec, node_id=node_id)
    if departed or arrived:
        # Process the reports of out-of-sync hosts again: they may have been refused for naming these instances, or
        # their former addresses.
        await instances.mark_out_of_step(transaction, condition=OUT_OF_STEP)
    return found


async def _detach(context: ServiceContext, transaction: Transaction, instance: Instance) -> None:
    """Move the instance to a placeholder allocation, so that the copy it has left behind can use the real one.

    No event is sent, because the guest is unharmed.
    """
    placeholder = messages.InstanceSpec(allocation_id=context.world.ids.uuid7())
    # Record the placeholder as an allocation that has already ended. `housed` copies the spec onto it.
    await room.adopt(transaction, instance.node_id, handover.housed(instance.entry, like=placeholder))
    await room.set_state(transaction, placeholder.allocation_id, "ended")
    spec = messages.InstanceSpec.FromString(instance.entry.SerializeToString())
    spec.allocation_id = placeholder.allocation_id
    # `given_up` and the reason `HOST_UNKNOWN` together mark the instance as waiting for its new host (`awaits_host`).
    await instances.set_given_up(transaction, [spec.allocation_id], given_up=True)
    item = Learned(entry=spec, reported=messages.INSTANCE_STATE_DELETED, reason=HOST_UNKNOWN, message=_MESSAGE)
    await instances.put(transaction, [item], created_by=instance.created_by)


async def prepare_hostless_for_adoption(
    transaction: Transaction, instance: Instance, entry: messages.InstanceSpec
) -> None:
    """Prepare the rows of an instance on a placeholder allocation for `entry`, the spec that its new host reports."""
    await instances.set_given_up(transaction, [instance.entry.allocation_id], given_up=False)
    await room.set_state(transaction, entry.allocation_id, "active")
    await intervals.clear_unconfirmed_existence(transaction, instance.instance_id)
    if entry.networks != instance.entry.networks:  # a recovery gives the old IP addresses to the copy NAME-old
        await networks.release_others(transaction, instance_id=entry.instance_id, kept=floating.first_leases(entry))


async def waive_outage(
    transaction: Transaction, instance: Instance, entry: messages.InstanceSpec, *, node_id: str
) -> None:
    """Waive the charges for the time that an instance was lost, before a recovery that the database has forgotten."""
    arrival = entry.arrival
    key = await recovery.get_arrival_signing_key(transaction)
    # The host reports `arrival`, so trust it only if its HMAC is valid and it is later than the stored one.
    if arrival.lost_at_ms and arrivals.is_proven(entry, key, node_id=node_id, after=instance.entry):
        await lost_time.remove_billed_period(
            transaction, entry.instance_id, since_ms=arrival.lost_at_ms, until_ms=arrival.at_ms
        )


async def remove(transaction: Transaction, instance_id: str) -> None:
    """Remove a deleted instance, or a copy (`NAME-new`, `NAME-old`) that existed only to hold an allocation."""
    await instances.remove(transaction, [instance_id])
    # Also remove the records of what was attached to it.
    for kind in RECORDS:
        if kind.forget:
            await kind.forget(transaction, instance_id)
