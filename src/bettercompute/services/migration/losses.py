"""Let an admin declare a host lost, because a destroyed host can never confirm that its instances are gone.

The declaration ends the host's allocations until the node signs another report. It deletes nothing: if the host
returns, its report decides the state of its instances. See docs/vms/lost-hosts.md.

A *pooled* VM has its disks in a Ceph pool. To *fence* a host is to make Ceph refuse its writes. An allocation is *given
up* if it has ended only because its host was declared lost. A VM's `entry` is its spec.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services import identities
from bettercompute.services.bookings import hosts as bookings
from bettercompute.services.capacity import hosts, room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import editing
from bettercompute.services.storage import fences
from bettercompute.services.unknown_node import no_node
from bettercompute.session.liveness import GRACE_MS
from bettercompute.store import capacity, contests, instances, nodes
from bettercompute.store.database import Transaction
from bettercompute.store.fences import list_unreachable_pool_hosts
from bettercompute.store.instances import Instance
from bettercompute.vms.sections import Learned
from bettercompute.vms.storage.pool_disks import is_pooled

__all__ = ["declare", "take", "take_back"]

# After a start of the control plane, no node counts as offline during a grace period.
HOST_DOWN_HINT: Final = f"a host that is down shows as offline within {GRACE_MS // 60_000} minutes"


async def declare(context: ServiceContext, transaction: Transaction, node_id: str, *, asked_by: str, why: str) -> None:
    """Declare a host lost and disable it.

    A connected host is accepted only if it cannot reach Ceph, and then loses only its pooled VMs.
    """
    host = await room.lock_host(transaction, node_id)
    await nodes.lock_session(transaction, node_id=node_id)
    node = await nodes.get(transaction, node_id=node_id)
    if node is None:
        raise await no_node(transaction, [node_id])
    if host is None:
        problem = f"node {node_id} has never had instances or bookings"
        raise conflict(Code.NOTHING_TO_DO, problem, "`better-compute nodes forget` removes it")
    is_connected = node.state == "connected"
    if is_connected:
        if not await _has_lost_ceph(transaction, node_id):
            problem = f"node {node_id} is connected, so it is not lost"
            raise conflict(
                Code.WRONG_STATE, problem, f"`better-compute capacity drain {node_id}` empties it; {HOST_DOWN_HINT}"
            )
        await hosts.disable(context, transaction, [node_id], asked_by=asked_by)
        details: dict[str, int] = {"only_pools": True}
    else:
        if not await capacity.is_lost(transaction, node_id=node_id):
            # This counts against the hourly limit on removing nodes, and refuses above it.
            await identities.count_ending(transaction, node_id=node_id)
            await capacity.set_lost(transaction, node_id=node_id)
        booking_ids = await bookings.give_up(context, transaction, node_id)
        lost_specs = await take(context, transaction, node_id) or ()  # ends the allocations of its local VMs
        details = {"instances": len(lost_specs), "bookings": len(booking_ids)}
    await fences.force_fence(context, transaction, node_id, asked_by=asked_by, why=why, evicts=is_connected)
    await context.record(
        transaction,
        actor=asked_by,
        action="capacity.lost",
        target=f"node/{node_id}",
        why=why,
        details=details,
    )


async def _has_lost_ceph(transaction: Transaction, node_id: str) -> bool:
    found = await instances.of_host(transaction, node_id, statuses=())
    has_stalled_vm = any(vm.reason == "pool-unreachable" for vm in found)
    return has_stalled_vm or node_id in await list_unreachable_pool_hosts(transaction)


async def take(context: ServiceContext, transaction: Transaction, node_id: str) -> list[messages.InstanceSpec] | None:
    """Update the rows as if a lost host had confirmed that all its instances are gone. The caller holds its lock.

    Return the specs of the instances that nobody has deleted. None: the host is not lost.
    """
    if not await capacity.is_lost(transaction, node_id=node_id):
        return None
    found = await instances.of_host(transaction, node_id, statuses=())
    # The disks of a pooled instance outlive its host, so its allocation stays until the host is fenced.
    pooled = [vm.entry for vm in found if is_pooled(vm.entry) and not _is_deleted(vm)]
    gone = [vm for vm in found if vm.entry not in pooled]
    allocation_ids = [vm.entry.allocation_id for vm in gone if not vm.given_up]
    for allocation_id in allocation_ids:
        await room.set_state(transaction, allocation_id, "ended")
    await instances.set_given_up(transaction, allocation_ids, given_up=True)
    # The host may still announce the IP addresses of these allocations.
    await contests.mark_unreleased(transaction, allocation_ids)
    before = {vm.instance_id: replace(vm, given_up=True) for vm in gone}
    # Store each instance as if a report of the host had no status for it.
    items = [Learned(entry=vm.entry) for vm in gone]
    await editing.store_reported_instances(
        context, transaction, items, node_id=node_id, before=before, by=f"node/{node_id}"
    )
    return [*pooled, *(vm.entry for vm in gone if not _is_deleted(vm))]


def _is_deleted(vm: Instance) -> bool:
    """Return whether somebody has requested the VM's deletion. Its host may not have confirmed that."""
    return vm.entry.state == messages.INSTANCE_STATE_DELETED


async def take_back(transaction: Transaction, found: Sequence[Instance]) -> dict[str, Instance]:
    """Reactivate the allocations of a host that is no longer lost. Return their instances by id."""
    # `awaits_host`: it has left for a host that a restored database does not know yet, so it stays given up.
    returned = {vm.instance_id: replace(vm, given_up=False) for vm in found if vm.given_up and not vm.awaits_host}
    if returned:
        allocation_ids = [vm.entry.allocation_id for vm in returned.values()]
        await instances.set_given_up(transaction, allocation_ids, given_up=False)
        for allocation_id in allocation_ids:
            await room.set_state(transaction, allocation_id, "active")
    return returned
