"""What migration and recovery share: reserve capacity on another host, and set the old allocation aside.

An *allocation* is an instance's place on one host. In this module, `entry` is an instance's spec, and `held` is an
instance whose host is locked. `RECORDS` has the hooks of the things that are attached to instances: `steer`
narrows the choice of hosts, `reserve` reserves resources on the chosen one, and `arrive` adapts the spec to it.
`claims` returns whether a host reports a capability. A *hidden copy* is an instance that is `part_of` another.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from itertools import count

from bettercompute.capacity import placement
from bettercompute.capacity.placement import Demand, Destination
from bettercompute.delivery import selectors
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse, stale_read
from bettercompute.services.capacity import room
from bettercompute.services.capacity.room import claims
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import editing, guards, rows
from bettercompute.services.instances.attachment_records import RECORDS
from bettercompute.services.network import networks
from bettercompute.services.secrets import instances as instance_secrets
from bettercompute.services.storage import fences
from bettercompute.store import capacity, catalog, instances, recovery
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import arrivals, handover, sections
from bettercompute.vms.attachments import FieldCopyScope

__all__ = [
    "Destination",
    "check_claims",
    "choose",
    "claims",
    "demand",
    "free_name",
    "hold",
    "is_old",
    "keep_uuid",
    "set_aside",
    "take_room",
    "too_old",
]


async def demand(
    queries: Queries,
    entry: messages.InstanceSpec,
    destination: Destination,
    *,
    avoid: Sequence[str],
    is_off: bool = False,
) -> Demand:
    """Return what an instance needs of its next host. `is_off`: its guest has powered off, and will arrive stopped."""
    plan = await catalog.plan(queries, entry.plan, version=entry.plan_version) if entry.plan else None
    # The plan's selector says what was sold, such as a site. An explicit `node_id` overrides it.
    plan_selector = () if plan is None or destination.node_id else plan.requirements
    will_run = entry.state == messages.INSTANCE_STATE_RUNNING and not is_off
    may_stay = not (destination.is_down or destination.node_id)
    needed = replace(
        await room.demand_like(queries, entry),
        node_id=destination.node_id,
        selector=(*destination.selector, *plan_selector),
        scope=destination.scope,
        avoid=tuple(avoid),
        preferred=selectors.parse(entry.selector) if entry.selector else (),
        # These two exclude hosts with a known fault. An explicit `node_id` skips that check, because the fault may not
        # affect this guest.
        is_served=will_run and may_stay,
        may_stay=may_stay,
        is_down=destination.is_down,
    )
    # Release 0.5.0 pinned instances to CPUs without recording that they share them, so the plan decides.
    if plan is not None and not plan.dedicated:
        needed = replace(needed, dedicated=False)
    if is_off:
        needed = replace(needed, touched_bytes=0)  # a stopped guest uses none of the host's memory
    for kind in RECORDS:
        if kind.steer:
            needed = await kind.steer(queries, entry, needed, destination)
    # `is_down`: the instance is down until it is placed, so it may use the capacity that is reserved for failover.
    return needed if destination.is_down else await fences.exclude_reserved_hosts(queries, needed)


async def choose(queries: Queries, entry: messages.InstanceSpec, needed: Demand) -> str:
    """Return the best host that can take an instance from another, or refuse. It locks nothing."""
    # Try the few hosts with the most memory first, and search all hosts only if none of those fits.
    with contextlib.suppress(Refused):
        likely_hosts = await room.list_hosts_with_most_memory(queries, needed)
        return await _best_of(queries, entry, placement.choose(likely_hosts, needed))
    return await _best_of(queries, entry, await room.preview(queries, needed))


async def _best_of(queries: Queries, spec: messages.InstanceSpec, outcome: placement.Outcome) -> str:
    """Return the first host that placement has found and that can also take this spec, or refuse."""
    refusal = outcome.refusal()
    for fit in outcome.fits:
        # An old bcd can neither receive existing disks (`made`) nor restore a backup (`authorization_ref`).
        if (spec.made or spec.image.authorization_ref) and await is_old(queries, fit.node_id):
            refusal = too_old(fit.node_id)
            continue
        host_specs_bytes = await instances.weight_of_host(queries, fit.node_id)
        if host_specs_bytes + spec.ByteSize() <= sections.HOST_BYTES_MAX:
            return fit.node_id
        refusal = refuse(Reason.NO_ROOM, f"the spec of node {fit.node_id} holds no more instances: enable another host")
    if not outcome.fits and not outcome.against:  # `against` has the rejected hosts
        raise refuse(Reason.NO_ROOM, "there is no other host: `better-compute capacity enable NODE` adds one")
    raise refusal


async def is_old(queries: Queries, node_id: str) -> bool:
    """Return whether a host's daemon is too old for backups and migrations.

    These came in the same release as assignments, so `knows_assignments` shows both.
    """
    host = await instances.host(queries, node_id, condition="")
    return host is not None and host.statement is not None and not host.statement.knows_assignments


def too_old(node_id: str) -> Refused:
    """Return the refusal for a host that `is_old`."""
    return conflict(Code.HOST_UNSUITABLE, f"the bcd of {node_id} is too old for backups and migrations", "upgrade it")


def fence_required_error(instance: Instance) -> Refused:
    """Return the refusal to take a pooled instance from a host that is offline, and may still write to its disks."""
    name, node_id = instance.entry.name, instance.node_id
    problem = f"the disks of {name} are safe in pool {instance.entry.pool.name}, but {node_id} may still write to them"
    fix = f"wait for it, or run `better-compute capacity lost {node_id}`, which fences it and restarts {name} elsewhere"
    return conflict(Code.HOST_OFFLINE, problem, fix)


async def check_claims(queries: Queries, held: Instance, capability: str, lack: str, *, package: str = "") -> None:
    """Refuse a request if an instance's host lacks a capability.

    `lack` completes the message "the host of instance NAME ...", as in `serves no DHCP`.
    """
    if not await claims(queries, held.node_id, capability):
        problem = f"the host of instance {held.entry.name} {lack}"
        install = f"install {package}, and " if package else ""
        fix = f"on {held.node_id}, {install}upgrade or restart bcd, and look at `deny` under [access]"
        raise conflict(Code.HOST_UNSUITABLE, problem, fix, customer_fix=ASK_PROVIDER)


async def keep_uuid(queries: Queries, entry: messages.InstanceSpec, machine_uuid: str, *, node_id: str) -> None:
    """Keep the UUID that the guest sees, if the new host supports that.

    A daemon without `instance.shutdown` derives the UUID from the allocation. The spec then names none, because
    otherwise the UUID would change a second time when that daemon is upgraded.
    """
    entry.machine_uuid = machine_uuid if await claims(queries, node_id, capabilities.INSTANCE_SHUTDOWN) else ""


async def hold(transaction: Transaction, instance: Instance, node_id: str) -> Instance:
    """Lock an instance's host and another in the order of their ids, and return the instance as it is then.

    Refuse if the instance has changed since it was read.
    """
    await capacity.lock(transaction, node_ids=sorted({instance.node_id, node_id}))
    locked = await rows.hold(transaction, instance)
    before, current = instance.entry, locked.entry
    if (current.allocation_id, current.changed_at_ms) != (before.allocation_id, before.changed_at_ms):
        raise conflict(Code.CHANGED_MEANWHILE, f"instance {instance.entry.name} has just been changed", "try again")
    return locked


async def take_room(
    transaction: Transaction, entry: messages.InstanceSpec, needed: Demand, *, node_id: str, allocation_id: str
) -> messages.InstanceSpec:
    """Insert an allocation on a host whose lock is held, and return the spec for that host."""
    # The host was chosen without a lock, so a concurrent request may have placed a member of the same group there.
    if await room.refresh_demand_if_group_changed(transaction, needed, node_id):
        raise stale_read(f"the host chosen for {entry.name} has just got a member of its spread group")
    placed = await room.place(transaction, replace(needed, node_id=node_id), allocation_id=allocation_id)
    for kind in RECORDS:
        if kind.reserve:
            await kind.reserve(transaction, entry, node_id)
    target_spec = messages.InstanceSpec(
        allocation_id=allocation_id, placement=placed.placement, device_ids=placed.device_ids
    )
    # Copy the spec, with the allocation's fields taken from `target_spec`.
    return handover.housed(entry, like=target_spec)


async def adapt_spec_to_new_host(
    transaction: Transaction, entry: messages.InstanceSpec, machine_uuid: str, *, node_id: str, lost_at_ms: int = 0
) -> None:
    """Adapt a spec to the locked host that takes its instance over.

    `lost_at_ms` is when the instance was lost and its billing stopped, or 0.
    """
    arrivals.sign(entry, await recovery.get_arrival_signing_key(transaction), node_id=node_id, lost_at_ms=lost_at_ms)
    await keep_uuid(transaction, entry, machine_uuid, node_id=node_id)
    await instance_secrets.clear_dangling_references(transaction, entry)
    for kind in RECORDS:
        if kind.arrive:
            await kind.arrive(transaction, entry, node_id)


async def free_name(queries: Queries, entry: messages.InstanceSpec, suffix: str) -> str:
    """Return `NAME-SUFFIX`, with a number if the owner has an instance of that name."""
    name = handover.suffixed(entry.name, suffix)
    numbers = count(2)
    while await instances.named(queries, name, owner=entry.owner):
        name = handover.suffixed(entry.name, f"{suffix}-{next(numbers)}")
    return name


async def discard_old_allocation(
    context: ServiceContext, transaction: Transaction, held: Instance, *, now_ms: int, created_by: str
) -> None:
    """Delete the allocation that `held` has left, as a hidden copy. Its pooled disks stay."""
    name = handover.suffixed(held.entry.name, "old")
    spec = handover.aside(held.entry, instance_id=context.world.ids.uuid7(), name=name, now_ms=now_ms)
    spec.state = messages.INSTANCE_STATE_DELETED
    caller = editing.make_system_caller(context, created_by, overrules=guards.RELOCATION)
    await editing.write(caller, transaction, spec, before=held, part_of=held.instance_id)


async def set_aside(
    context: ServiceContext,
    transaction: Transaction,
    held: Instance,
    *,
    name: str,
    takes_addresses: bool,
    now_ms: int,
    created_by: str,
) -> None:
    """Keep the old disks of `held` as a new, stopped instance.

    With `takes_addresses` it gets the IP addresses of `held`, which the caller has released, and otherwise spare ones.
    """
    spec = handover.aside(
        held.entry, instance_id=context.world.ids.uuid7(), name=name, now_ms=now_ms, role=FieldCopyScope.LEFTOVER
    )
    handover.drop_rebuild(spec)
    # Keep the firewalls attached: unlike a hidden copy, this instance can be started later, and must then have current
    # rules.
    spec.firewalls.extend(held.entry.firewalls)
    if takes_addresses:
        await networks.adopt(transaction, spec)
    else:
        spec.networks[0].CopyFrom(await networks.lease_spare(transaction, spec, node_id=held.node_id))
    caller = editing.make_system_caller(context, created_by, overrules=guards.RELOCATION)
    await editing.write(caller, transaction, spec, before=replace(held, part_of=None))
