"""Reserve and free capacity on hosts, under one lock: the node's row in `capacity`. See docs/vms/capacity.md.

Every function runs in the caller's transaction, which keeps the lock until it ends. The lock comes before all others:
take it before an instance's row is changed, a spec is published or an address is leased.

Room is a host's free capacity. A `Demand` is what an instance needs, and an allocation is the share of a host that it
has reserved. To mark a host is to queue it for the controller, which then updates its spec. `entry` is an
instance's spec, and `room.lacks` lists a host's missing requirements.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.capacity import placement
from bettercompute.capacity.placement import Demand, Fit, Outcome
from bettercompute.capacity.room import CAPACITY_SHORT, Host, Share
from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Bug
from bettercompute.protocol import capabilities, gpu_models, messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, conflict
from bettercompute.services.unknown_node import no_node
from bettercompute.store import backups, capacity, capacity_gpus, conditions, nodes, spread_groups
from bettercompute.store.capacity import Locked
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms import lacks
from bettercompute.vms.backups import backup_chains

__all__ = [
    "CAPACITY_SHORT",
    "Placed",
    "add_sold_devices",
    "adopt",
    "candidates",
    "check_firmware",
    "demand_like",
    "lock_host",
    "mark",
    "marked",
    "place",
    "preview",
    "resize",
    "set_state",
    "settle",
    "take_room",
    "unmark",
]

# How many hosts a placement reads before it reads all.
SHORTLIST_SIZE: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Placed:
    """The result of placement, for the instance's spec."""

    node_id: str
    runtime: str
    placement: messages.InstancePlacement | None
    """None: the spec has none."""
    device_ids: tuple[str, ...] = ()
    """The PCI addresses of its GPUs. A resize leaves them as they are, and names none."""


async def place(transaction: Transaction, demand: Demand, *, allocation_id: str) -> Placed:
    """Choose a host, insert the allocation, and mark the host. The transaction must hold no host's lock yet.

    Raises:
        Refused: NO_ROOM with the reasons; NOT_FOUND if the demand names a node that does not exist.
    """
    # A `Fit` is the locked host. An `Outcome` has the reasons why no host fits.
    found: Fit | Outcome | None = None
    if shortlist := await list_hosts_with_most_memory(transaction, demand):
        found = await _lock_best(transaction, shortlist, demand, seed=allocation_id)
    if not isinstance(found, Fit):
        all_hosts = await _candidates_for_demand(transaction, demand)
        found = await _lock_best(transaction, all_hosts, demand, seed=allocation_id)
    if not isinstance(found, Fit):
        raise found.refusal()
    await capacity.put_allocation(
        transaction,
        allocation_id=allocation_id,
        node_id=found.node_id,
        share=found.share,
        expected_bytes=demand.incoming_bytes,
    )
    if found.devices:
        await capacity_gpus.put_devices(transaction, {allocation_id: found.devices}, take=True)
    await _lend_booked_capacity(transaction, found.node_id, demand, found.share)
    await settle(transaction, [found.node_id], with_gpus=False)
    await mark(transaction, [found.node_id])
    return Placed(
        node_id=found.node_id,
        runtime=found.runtime,
        placement=found.share.placement,
        device_ids=tuple(device.device_id for device in found.devices),
    )


async def _lend_booked_capacity(transaction: Transaction, node_id: str, demand: Demand, share: Share) -> None:
    """Deduct an instance's share from what its booking reserves on the host, so that it is not counted twice."""
    if demand.booking_id:
        await capacity_gpus.lend_room(transaction, node_id, {demand.booking_id: share}, only_these=True)


async def credit_own_booking(queries: Queries, hosts: Sequence[Host], demand: Demand) -> None:
    """Fill in `Host.booked_by_others` for a booking's instance. Its demand names the booking's node, if one is free."""
    if not demand.booking_id:
        return
    for host in hosts:
        if host.node_id == demand.node_id:
            host.booked_by_others[demand.booking_id] = await capacity.peak_of_other_bookings(
                queries, node_id=host.node_id, booking_id=demand.booking_id
            )


async def list_hosts_with_most_memory(queries: Queries, demand: Demand) -> list[Host]:
    """Return the hosts with most free memory. One of them usually fits, and then the fleet need not be read."""
    if demand.node_id is not None or demand.gpus:  # free memory says nothing about where GPUs fit best
        return []
    node_ids = await capacity.roomiest(
        queries, demand.requirements, dedicated=demand.dedicated, page_size=SHORTLIST_SIZE
    )
    hosts = await capacity.hosts(queries, node_ids=node_ids, label_keys=demand.label_keys)
    # A drawback is a member of the instance's spread group on the host, or a preference that the host misses.
    return [host for host in hosts if not any(demand.drawbacks(host))]


async def refresh_demand_if_group_changed(queries: Queries, demand: Demand, node_id: str) -> Demand | None:
    """Return the demand as it is now, if a member of its spread group has come to a locked host since it was read."""
    if (spread := demand.spread) is None:
        return None
    taken = await spread_groups.hosts(queries, spread.group_id, without=spread.instance_id)
    has_more = taken.count(node_id) > spread.taken.count(node_id)
    return replace(demand, spread=spread._replace(taken=taken)) if has_more else None


async def demand_like(queries: Queries, entry: messages.InstanceSpec) -> Demand:
    """Return what an instance needs of another host: the size in its spec, space for its data, and the same GPUs."""
    demand = placement.demand_of(entry)
    model = await capacity_gpus.model_of(queries, allocation_id=entry.allocation_id) if demand.gpus else ""
    needs_allocation = demand.disk_bytes or model
    allocation = await capacity.allocation(queries, allocation_id=entry.allocation_id) if needs_allocation else None
    if allocation is not None and gpu_models.is_unidentified(model):
        # The name `nvidia` would mean any of NVIDIA's GPUs, and the host may know the model by now.
        reported_devices = await capacity_gpus.get_reported_devices(queries, node_id=allocation.node_id)
        model = next((reported_devices[key].model for key in entry.device_ids if key in reported_devices), model)
    # Assume full disks unless the host has reported how much data they hold.
    data_bytes = demand.disk_bytes if allocation is None or allocation.data_bytes is None else allocation.data_bytes
    # How much memory it can really use on the new host. None: all that it is sold.
    touched_bytes = 0 if entry.state == messages.INSTANCE_STATE_STOPPED else None
    return replace(demand, model=model, data_bytes=data_bytes, touched_bytes=touched_bytes)


async def demand_with_image_size(queries: Queries, demand: Demand, image: messages.InstanceImage) -> Demand:
    """Return the demand of an instance whose disks are made from this image or backup."""
    backup_id = backup_chains.id_in(image.url)
    if backup_id and (backup := await backups.get(queries, backup_id)):
        return replace(demand, data_bytes=sum(file.used_bytes for file in backup.manifest.files))
    # An image with an `authorization_ref` is in backup storage. Here it is a plain (not streamed) backup, which does
    # not record how much data it has, so assume a full disk.
    return replace(demand, data_bytes=demand.disk_bytes if image.authorization_ref else None)


async def preview(queries: Queries, demand: Demand) -> Outcome:
    """Return where an instance would go now, and the reason against every other node. It locks nothing."""
    hosts = await _candidates_for_demand(queries, demand)
    return placement.choose(hosts, demand)


async def resize(
    transaction: Transaction,
    *,
    allocation_id: str,
    node_id: str,
    demand: Demand,
    before: Demand | None = None,
    may_run: bool = False,
) -> Placed:
    """Change an allocation where it is, and mark its host. Raises NO_ROOM if it grows by more than is free there.

    With `may_run`, the guest may still run at its former size, so the allocation does not shrink. `before` is the
    instance's demand until now.
    """
    await lock_host(transaction, node_id)
    allocation = await capacity.allocation(transaction, allocation_id=allocation_id)
    hosts = await capacity.hosts(transaction, node_ids=[node_id], label_keys=demand.label_keys)
    if not hosts or (allocation is not None and allocation.state == "ended"):
        problem = "the instance's host is lost"
        fix = "first recover the instance with `better-compute instances repair`"
        raise conflict(Code.WRONG_STATE, problem, fix, customer_fix=f"{ASK_PROVIDER} to recover it")
    if allocation is None or allocation.node_id != node_id:
        raise Bug(f"allocation {allocation_id} is resized, but it does not count on {node_id}")
    await credit_own_booking(transaction, hosts, replace(demand, node_id=node_id))
    share = placement.refit(hosts[0], allocation.share, demand, before)
    reserved = share.covering(allocation.share) if may_run else share
    if reserved != allocation.share:
        await capacity.put_allocation(transaction, allocation_id=allocation_id, node_id=node_id, share=reserved)
        await _lend_booked_capacity(transaction, node_id, demand, reserved)
        await settle(transaction, [node_id])
    return Placed(node_id=node_id, runtime=demand.runtime, placement=share.placement)


async def claims(queries: Queries, node_id: str, capability: str) -> bool:
    """Return whether a host's daemon had a capability when it last connected."""
    hosts = await capacity.hosts(queries, node_ids=[node_id], label_keys=[capabilities.LABEL_PREFIX + capability])
    return any(not placement.missing_capability(host, [capability]) for host in hosts)


async def check_firmware(queries: Queries, *, node_id: str, runtime: str, image: messages.InstanceImage) -> None:
    """Refuse an image that the host of an instance could not boot, before a rebuild or a rescue stops its guest."""
    if image.firmware != "uefi":
        return
    for host in await capacity.hosts(queries, node_ids=[node_id]):
        # `closes` names the feature that a missing requirement makes unavailable.
        firmware = (missing for missing in host.room.lacks if missing.closes == lacks.UEFI)
        if lacks.in_the_way(firmware, runtime=runtime, needs=[lacks.UEFI]):
            problem = f"image {image.name} boots by UEFI, and the instance's host has no such firmware"
            raise conflict(Code.IMAGE_UNUSABLE, problem, "choose an image for BIOS, or have ovmf installed on the host")


async def check_cpu(
    queries: Queries, entry: messages.InstanceSpec, *, node_id: str, image: messages.InstanceImage
) -> None:
    """Refuse an image that needs a newer CPU than an instance gets on its host."""
    demand = replace(placement.demand_of(entry), x86_level=image.x86_level)
    if not image.x86_level:
        return
    for host in await capacity.hosts(queries, node_ids=[node_id]):
        if level := placement.insufficient_cpu_level(host, demand):
            problem = f"image {image.name} needs a CPU of x86-64-v{image.x86_level}, and the instance gets v{level}"
            fix = "choose another image, or migrate the instance to a newer host"
            raise conflict(Code.IMAGE_UNUSABLE, problem, fix, customer_fix="choose another image")


async def lock_host(transaction: Transaction, node_id: str, *, mark: bool = True) -> Locked | None:
    """Take the node's lock and return its row as it was. None: it was never enabled, or does not exist.

    `mark` also queues the node for the controller, which then updates its spec.
    """
    rows = await capacity.lock(transaction, node_ids=[node_id])
    if rows and mark:
        await capacity.mark(transaction, node_ids=[node_id])
    return rows[0] if rows else None


async def adopt(transaction: Transaction, node_id: str, entry: messages.InstanceSpec) -> bool:
    """Count an instance that the host reports, whether it fits or not. The caller holds the node's lock.

    A new allocation is active, and a known one keeps its state. False: it is another node's, and stays as it is.
    """
    share = placement.share_of(entry)
    if not await capacity.put_allocation(transaction, allocation_id=entry.allocation_id, node_id=node_id, share=share):
        return False
    # The GPUs of an instance in a booking are counted under the booking's allocation.
    own = () if entry.booking_id else entry.device_ids
    await capacity_gpus.adopt_devices(transaction, node_id=node_id, allocation_id=entry.allocation_id, device_ids=own)
    await settle(transaction, [node_id])
    return True


async def set_state(transaction: Transaction, allocation_id: str, state: str) -> None:
    """Make an allocation `active`, `ending` or `ended`. Only `ended` frees its capacity. The caller holds the lock."""
    node_id = await capacity.set_state(transaction, allocation_id=allocation_id, state=state)
    if node_id is not None:
        await capacity_gpus.follow_states(transaction, node_id=node_id, allocation_id=allocation_id)
        await settle(transaction, [node_id])


async def take_room(
    transaction: Transaction, node_id: str, room: messages.HostRoom | None, *, at_ms: int, session_id: str
) -> None:
    """Store the capacity in a signed report. The caller holds the lock, and adopts the report's instances too.

    None stands for a report without `room`: the host gets nothing new until it states one.
    """
    await capacity.set_room(
        transaction, node_id=node_id, room=room, at_ms=at_ms, session_id=None if room is None else session_id
    )
    await settle(transaction, [node_id])


async def mark(transaction: Transaction, node_ids: Sequence[str]) -> None:
    """Queue these nodes for the controller, if they are or were enabled. It takes their locks, in order."""
    await capacity.mark(transaction, node_ids=node_ids)


async def marked(queries: Queries, *, limit: int = 500) -> list[str]:
    """Return nodes that the controller must look at, by id."""
    return await capacity.marked(queries, page_size=limit)


async def unmark(transaction: Transaction, node_id: str) -> None:
    """Remove a node from the controller's queue. The caller must have locked it before reading the node's rows."""
    await capacity.unmark(transaction, node_ids=[node_id])


async def settle(transaction: Transaction, node_ids: Sequence[str], *, with_gpus: bool = True) -> None:
    """Update the hosts' ranking by free memory and the condition `CapacityShort`. The caller holds the locks.

    `with_gpus` also looks for GPUs that have gone or come back. A caller that has only sold something can skip that.
    """
    hosts = await capacity.hosts(transaction, node_ids=node_ids, with_gpus=with_gpus)
    if with_gpus:
        await _update_lacking_devices(transaction, hosts)
    free_memory_by_node = {host.node_id: host.placeable_memory_bytes for host in hosts}
    # One statement stores the ranking, and returns the hosts that have had the condition until now.
    were_short = await capacity.set_hints(transaction, free_memory_by_node, condition=CAPACITY_SHORT)
    changes = []
    for host in hosts:
        shortage = host.shortage()
        not_short = conditions.NewCondition(
            node_id=host.node_id, type=CAPACITY_SHORT, source="controller", status=conditions.FALSE
        )
        if shortage:
            message = f"it lacks {shortage} for its instances, and gets no new one: repair it, or delete instances"
            if host.bookings:
                message = (
                    f"it lacks {shortage} for its bookings or instances, and gets nothing new: repair it, or move "
                    "bookings away with `better-compute bookings repair`"
                )
            changes.append(replace(not_short, status=conditions.TRUE, reason="oversold", message=message))
        elif host.node_id in were_short:
            changes.append(not_short)
    await conditions.set_all(transaction, changes)


async def candidates(
    queries: Queries,
    named: Sequence[str],
    *,
    scope: Sequence[Requirement],
    label_keys: set[str],
    with_gpus: bool,
    with_peaks: bool = True,
) -> list[Host]:
    """Read the named nodes, or else all candidates for a request. A node that was never enabled has only its id."""
    node_ids, never_enabled = (list(named), []) if named else await capacity.node_ids(queries, with_others=True)
    if scope and never_enabled:
        # A scope is matched against labels, which a `Host` with only an id lacks. So read the nodes within it in full.
        outside = set(await nodes.outside(queries, scope, node_ids=never_enabled))
        node_ids += [node_id for node_id in never_enabled if node_id not in outside]
        never_enabled = []
    hosts = await capacity.hosts(
        queries, node_ids=node_ids, label_keys=label_keys, with_gpus=with_gpus, with_peaks=with_peaks
    )
    # A token with a label scope does not learn which nodes exist.
    if named and not scope and (unknown := set(named) - {host.node_id for host in hosts}):
        raise await no_node(queries, sorted(unknown))
    return hosts + [Host(node_id=node_id, enabled=False) for node_id in never_enabled]


async def add_sold_devices(queries: Queries, hosts: Sequence[Host]) -> None:
    """Fill in `Host.sold_devices`, which placing an instance with GPUs needs."""
    node_ids = [host.node_id for host in hosts if host.devices and host.room.runtimes]
    sold = await capacity_gpus.sold(queries, node_ids=node_ids, with_ending=True)
    for host in hosts:
        host.sold_devices = sold.get(host.node_id, ())


async def _update_lacking_devices(transaction: Transaction, hosts: Sequence[Host]) -> None:
    """Update each host's `lacking_devices`: the GPUs that are sold, but that the node no longer lists."""
    in_use = [host for host in hosts if host.lacking_devices or host.bookings or host.allocations]
    sold = await capacity_gpus.sold(transaction, node_ids=[host.node_id for host in in_use], with_ending=False)
    for host in in_use:
        needed = {device.device_id for device in sold.get(host.node_id, ())}
        if host.knows_devices:
            lacking = tuple(sorted(needed - {device.device_id for device in host.devices}))
        else:  # the list is not from the node itself, so it cannot show that a further GPU is gone
            lacking = tuple(device_id for device_id in host.lacking_devices if device_id in needed)
        if lacking != host.lacking_devices:
            host.lacking_devices = lacking
            await capacity_gpus.set_lacking(transaction, node_id=host.node_id, device_ids=lacking)


async def _candidates_for_demand(queries: Queries, demand: Demand) -> list[Host]:
    named = [] if demand.node_id is None else [demand.node_id]
    with_gpus = demand.gpus > 0
    hosts = await candidates(queries, named, scope=demand.scope, label_keys=demand.label_keys, with_gpus=with_gpus)
    if with_gpus:
        await add_sold_devices(queries, hosts)
    await credit_own_booking(queries, hosts, demand)
    return hosts


async def _lock_best(transaction: Transaction, hosts: Sequence[Host], demand: Demand, *, seed: str) -> Fit | Outcome:
    """Lock the best host that still has free capacity under its lock, or return why none has.

    At most one lock is held at a time, so placements cannot deadlock, whatever order they try hosts in.

    Each host is read again under its lock. If the first one still fits but is no longer the best, a better one is tried
    instead. From the second attempt on, any host that fits is taken.
    """
    outcome = placement.choose(hosts, demand)
    waiting = list(reversed(outcome.fits))  # a stack, whose last host is tried next
    tried: dict[str, Host] = {}
    while waiting:
        node_id = waiting.pop().node_id
        await capacity.begin_attempt(transaction)  # a savepoint, whose rollback releases the lock
        locked = await capacity.lock(transaction, node_ids=[node_id])
        if refreshed := await refresh_demand_if_group_changed(transaction, demand, node_id):
            await capacity.end_attempt(transaction, keep=False)
            return await _lock_best(transaction, hosts, refreshed, seed=seed)
        fresh = await capacity.hosts(transaction, node_ids=[node_id], label_keys=demand.label_keys)
        if demand.gpus:
            await add_sold_devices(transaction, fresh)
        await credit_own_booking(transaction, fresh, demand)
        host = fresh[0] if locked else Host(node_id=node_id, enabled=False)
        found = placement.fit(host, demand, outcome.models)
        if isinstance(found, Fit):
            # The last item of `order` is the node id, which only breaks ties.
            better = [fit for fit in waiting if fit.order[:-1] < found.order[:-1]]
            is_later_attempt = bool(tried)
            if is_later_attempt or not better:
                await capacity.end_attempt(transaction, keep=True)
                return found
            # Requests that come together all see the same best host. If all went on to the second best, they would
            # queue there too. So each picks, by its seed, one of the hosts that are now better, and tries it next.
            drawn = better[zlib.crc32(seed.encode()) % len(better)]
            waiting = sorted([*waiting, found], key=lambda fit: fit.order, reverse=True)
            waiting.remove(drawn)
            waiting.append(drawn)
        tried[node_id] = host
        await capacity.end_attempt(transaction, keep=False)
    # No host fits. Choose once more from what was read under the locks, so that the refusal has the current reasons.
    return placement.choose([tried.get(host.node_id, host) for host in hosts], demand) if tried else outcome
