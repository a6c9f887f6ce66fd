"""Block and unblock public IP addresses, and report their hosts' progress. See docs/vms/null-routes.md.

A *block* null-routes one IPv4 address or IPv6 prefix. The *holder* is the instance that has the address now. A
*carrier* is any instance whose spec contains the block, such as a former holder. An *announcer* is a host that
announces the null route independently of any instance. A *detector* is an attack detector with a restricted API token.

A *lease* is the IPv4 address or IPv6 prefix that an instance gets as a unit. An `Asker` is the caller of a request. An
instance is *given up* if its host was declared lost. A row with `part_of` is only a migration's hidden copy of an
instance.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, Literal

from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.limits import MAX_ADDRESS_BLOCKS
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import editing, guards
from bettercompute.services.instances.editing import Asker
from bettercompute.services.migration import relocation
from bettercompute.services.network import block_announcers, block_entries, networks
from bettercompute.store import address_blocks as stored
from bettercompute.store import (
    capacity,
    controller_runs,
    floating_addresses,
    instance_workflows,
    instances,
    recovery,
)
from bettercompute.store import networks as pools
from bettercompute.store.address_blocks import Block
from bettercompute.store.block_announcers import Announcer
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import handover
from bettercompute.vms.network import addresses, blocks
from bettercompute.vms.network.addresses import Lease
from bettercompute.vms.states import State

__all__: list[str] = []

_CONTROLLER: Final = "the instances controller"
# A detector calls again within seconds when it has the attack's details. That is the same request.
_SAME_END_TOLERANCE_MS: Final = 60_000
# These limit how many addresses a stolen detector token can block, and for how long after its revocation.
_DETECTOR_BLOCKS_MAX: Final = 32
_DETECTOR_HOURS_MAX: Final = 24
_HOSTS_MAX: Final = 100_000
_GONE: Final = (State.DELETING, State.DELETED)


class Stage(StrEnum):
    """The hosts' progress with the last block or unblock request of an address."""

    BLOCKING = "blocking"
    BLOCKED = "blocked"
    FAILED = "failed"
    WITHHELD = "withheld"
    """No host has to null-route the address. It is only withheld from new instances."""
    UNBLOCKING = "unblocking"
    UNBLOCKED = "unblocked"


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockStatus:
    """An IP address with its block, if any, and its holder."""

    prefix: Lease
    block: Block | None
    stage: Stage
    message: str
    holder: Instance | None
    owner: str


async def block(
    caller: Asker, transaction: Transaction, text: str, *, duration_ms: int | None, is_detector: bool = False
) -> Lease:
    """Block an address, with the caller's reason. An existing block that lasts longer keeps its reason and end."""
    prefix = await _public_lease(transaction, text)
    if is_detector:
        await _check_detector(transaction, caller.name, prefix, duration_ms=duration_ms)
    now_ms = await stored.lock(transaction, prefix)
    present = (await stored.get(transaction, [prefix])).get(prefix)
    wanted = Block(
        prefix=prefix,
        reason=caller.why,
        blocked_by=_join_caller_names(present, caller.name, now_ms=now_ms),
        since_ms=now_ms if present is None else present.since_ms,
        changed_at_ms=now_ms if present is None else max(now_ms, present.changed_at_ms + 1),
        until_ms=None if duration_ms is None else now_ms + duration_ms,
    )
    is_shared = wanted.blocked_by != caller.name
    if is_detector and present is not None and is_shared:  # a detector must not overwrite another caller's reason
        wanted = replace(wanted, reason=present.reason)
    if present is not None and not _replaces(wanted, present, now_ms=now_ms):
        # The present reason and end stay. The block is stored again only to add this caller, or to clear `origin`,
        # which marks a block that a recovery has copied from another address.
        if wanted.blocked_by == present.blocked_by and present.origin is None:
            return prefix
        wanted = replace(wanted, reason=present.reason, until_ms=present.until_ms)
    await stored.put(transaction, wanted)
    await _propagate(caller, transaction, prefix)
    await _record(caller, transaction, wanted, "block")
    return prefix


async def _check_detector(transaction: Transaction, name: str, prefix: Lease, *, duration_ms: int | None) -> None:
    if duration_ms is None or duration_ms > _DETECTOR_HOURS_MAX * 3_600_000:
        problem = f"a detector's token blocks an address for at most {_DETECTOR_HOURS_MAX} hours"
        raise refuse(
            Reason.ACCESS_DENIED, problem, fix="give a time such as --for 2h, and repeat the block to extend it"
        )
    own = await stored.lock_caller(transaction, name)
    if prefix not in own and len(own) >= _DETECTOR_BLOCKS_MAX:
        problem = f"{name} has blocked {len(own)} addresses, and a detector's token may block {_DETECTOR_BLOCKS_MAX}"
        raise conflict(Code.LIMIT_REACHED, problem, "lift one, or let an admin block this address")


def _join_caller_names(present: Block | None, name: str, *, now_ms: int) -> str:
    """Return the names of all callers that requested a block, joined by commas.

    The joined text equals no single caller's name, so `only_own` never lifts a shared block.
    """
    if present is None or _end_ms(present) <= now_ms:
        return name
    return present.blocked_by if name in present.blocked_by.split(", ") else f"{present.blocked_by}, {name}"


def _end_ms(block: Block) -> float:
    return block.until_ms or math.inf  # a block without `until_ms` lasts until it is lifted


def _replaces(wanted: Block, present: Block, *, now_ms: int) -> bool:
    """Return whether a requested block replaces the present one.

    A shorter block never does: a detector's block of an hour must not cut short one from the abuse desk.
    """
    end_ms, present_end_ms = _end_ms(wanted), _end_ms(present)
    is_repeat = (wanted.reason, wanted.blocked_by) == (present.reason, present.blocked_by)
    if is_repeat and present_end_ms > now_ms:
        return end_ms > present_end_ms + _SAME_END_TOLERANCE_MS
    return end_ms >= present_end_ms


async def unblock(caller: Asker, transaction: Transaction, text: str, *, only_own: bool = False) -> Lease:
    """Lift an address's block, if it has one.

    With `only_own`, a block that another caller has also requested stays. If a recovery has copied the caller's block
    to a replacement address, that copy is lifted too, because a detector knows only the address that it has blocked.
    """
    prefix = await find(transaction, text)
    copies = await stored.list_copied_addresses(transaction, prefix) if only_own else []
    for lease in sorted([prefix, *copies], key=str):
        await stored.lock(transaction, lease)
    for present in (await stored.get(transaction, [prefix, *copies])).values():
        is_block_or_copy = prefix in (present.prefix, present.origin)  # a copy may have changed before it was locked
        if is_block_or_copy and (present.blocked_by == caller.name or not only_own):
            await _lift(caller, transaction, present)
    return prefix


async def take_step(context: ServiceContext, transaction: Transaction, *, prefix: Lease) -> None:
    """Lift an expired block, and update the specs that the request could not change."""
    now_ms = await stored.lock(transaction, prefix)
    present = (await stored.get(transaction, [prefix])).get(prefix)
    if present is not None and _end_ms(present) <= now_ms:
        await _lift(Asker(context=context, name=_CONTROLLER, why="the block has expired"), transaction, present)
    else:
        await _propagate(Asker(context=context, name=_CONTROLLER), transaction, prefix)


async def find(queries: Queries, text: str) -> Lease:
    """Return the lease that an address names.

    Look at the existing blocks first, because a block remains after its address's range was removed from the network.
    """
    around = addresses.leases_around(text)  # the leases of any size that could contain the address
    known = [
        *await stored.get(queries, around),
        *(use.prefix for use in await stored.list_affected_allocations(queries, around)),
    ]
    known += await block_announcers.plan_announcers(queries, around)
    return known[0] if known else await _public_lease(queries, text)


async def check_host_enforces_block(queries: Queries, instance: Instance, prefix: Lease) -> None:
    """Refuse to give a blocked address to an instance whose host would let it pass."""
    if await stored.get(queries, [prefix]):
        missing_requirement = f"cannot null-route {blocks.format_prefix(prefix)}, which is blocked"
        await relocation.check_claims(queries, instance, capabilities.INSTANCE_NULL_ROUTES, missing_requirement)


async def check_may_release(queries: Queries, prefix: Lease) -> None:
    """Refuse to release a blocked address, because it would then count against no customer's quota."""
    if await stored.get(queries, [prefix]):
        raise blocks.release_blocked_error(prefix)


async def check_not_evaded(queries: Queries, entry: messages.InstanceSpec, prefix: Lease) -> None:
    """Refuse another floating address for a blocked instance, which would let its customer evade the block."""
    leases, carried = blocks.public_leases(entry), blocks.enforced_blocks(entry)
    if not carried or prefix in leases or prefix in carried:
        return
    # A blocked floating address counts even after it was unassigned. One that the provider has replaced does not.
    owned = await floating_addresses.get(queries, [*carried])
    for blocked in carried:
        if blocked in leases or (blocked in owned and owned[blocked].owner == entry.owner):
            raise blocks.address_blocked_error(blocked, f"instance {entry.name} gets no further address")


async def list_block_statuses(queries: Queries, prefixes: Sequence[Lease]) -> list[BlockStatus]:
    """Return the block status of each address."""
    blocked = await stored.get(queries, prefixes)
    floating = await floating_addresses.get(queries, prefixes)
    allocations = await stored.list_affected_allocations(queries, prefixes)
    by_id = {instance.instance_id: instance for instance in await _instances(queries, allocations)}
    announcers = await block_announcers.plan_announcers(queries, prefixes)
    hosts = await _Hosts.of(queries, by_id.values())
    result = []
    for prefix in prefixes:
        uses = {use.instance_id: use for use in allocations if use.prefix == prefix and use.instance_id}
        affected = [by_id[instance_id] for instance_id in uses if instance_id in by_id]
        living = [instance for instance in affected if instance.state not in _GONE]
        holder = _holder(living, prefix)
        not_lost = [instance for instance in living if not instance.given_up]
        has_active_holder = holder in not_lost
        if prefix in blocked:
            # Traffic goes to the holder's host. Any other carrier's host only announces the null route too.
            stage, message = _stage_of_block(hosts, [holder] if has_active_holder else not_lost, prefix)
        else:
            carriers = [instance for instance in not_lost if uses[instance.instance_id].is_carrier]
            stage, message = _stage_of_unblock(hosts, carriers, prefix)
        # The holder's host must also drop what the guest sends, which no announcer can do for it.
        if prefix not in blocked or not has_active_holder:
            stage, message = _with_announcers(stage, message, announcers.get(prefix, ()))
        elif stage is Stage.BLOCKING and any(announcer.confirmed for announcer in announcers.get(prefix, ())):
            message += ", but the null route is announced"
        if prefix in floating:
            owner = floating[prefix].owner
        elif holder is not None:
            owner = holder.entry.owner
        else:
            owner = ""
        result.append(
            BlockStatus(
                prefix=prefix, block=blocked.get(prefix), stage=stage, message=message, holder=holder, owner=owner
            )
        )
    return result


@dataclass(frozen=True, slots=True)
class _Hosts:
    """The reported statuses of some instances, by host and allocation, and the hosts that can null-route."""

    statuses: Mapping[tuple[str, str], messages.InstanceStatus]
    capable: Collection[str]

    @classmethod
    async def of(cls, queries: Queries, found: Iterable[Instance]) -> _Hosts:
        label = capabilities.LABEL_PREFIX + capabilities.INSTANCE_NULL_ROUTES
        return cls(*await stored.get_host_statuses(queries, {instance.node_id for instance in found}, label=label))

    def status_of(self, instance: Instance) -> messages.InstanceStatus:
        return self.statuses.get((instance.node_id, instance.entry.allocation_id), messages.InstanceStatus())

    def has_dropped(self, instance: Instance, prefix: Lease) -> bool:
        """Return whether the block has left an instance's spec, and its host has confirmed that."""
        status = self.status_of(instance)
        is_current = status.changed_at_ms >= instance.entry.changed_at_ms
        return (
            prefix not in blocks.enforced_blocks(instance.entry)
            and is_current
            and str(prefix) not in status.null_routed
        )


def _stage_of_block(hosts: _Hosts, carriers: Sequence[Instance | None], prefix: Lease) -> tuple[Stage, str]:
    """Return the stage of a block and its message. One carrier's confirmation is enough."""
    verdict = (Stage.WITHHELD, "it was never in use, or no host can announce it; it is given to nobody new")
    for carrier in filter(None, carriers):
        if carrier.state is State.IMPORTING:
            verdict = (
                Stage.WITHHELD,
                f"{carrier.entry.name} is being imported, so no host null-routes it until it starts",
            )
        elif carrier.node_id not in hosts.capable:
            verdict = (Stage.FAILED, f"the bcd of {carrier.node_id} is too old to null-route it: upgrade that")
        elif prefix in blocks.enforced_blocks(carrier.entry) and str(prefix) in hosts.status_of(carrier).null_routed:
            return (
                Stage.BLOCKED,
                "" if carrier.host_away_since_ms is None else f"{carrier.node_id} has gone offline since",
            )
        else:
            verdict = (Stage.BLOCKING, _why_unconfirmed(carrier))
    return verdict


def _stage_of_unblock(hosts: _Hosts, carriers: Sequence[Instance], prefix: Lease) -> tuple[Stage, str]:
    for carrier in carriers:
        if not hosts.has_dropped(carrier, prefix):
            if carrier.entry.HasField("move"):
                return Stage.UNBLOCKING, "it is lifted when the live migration has ended"
            return Stage.UNBLOCKING, _why_unconfirmed(carrier)
    return Stage.UNBLOCKED, ""


def _with_announcers(stage: Stage, message: str, announcers: Sequence[Announcer]) -> tuple[Stage, str]:
    """Combine the stage on the instances' hosts with the state of the announcers."""
    if stage is Stage.UNBLOCKED and announcers:
        return Stage.UNBLOCKING, f"{announcers[0].node_id} has not confirmed it"
    active = [announcer for announcer in announcers if announcer.block is not None]
    if confirmed := [announcer.node_id for announcer in active if announcer.confirmed]:
        return Stage.BLOCKED, f"it is announced by {' and '.join(confirmed)}"
    if active and stage is not Stage.BLOCKED:
        return Stage.BLOCKING, f"{active[0].node_id} has not confirmed it"
    return stage, message


def _why_unconfirmed(instance: Instance) -> str:
    return f"{instance.node_id} {'has not confirmed it' if instance.host_away_since_ms is None else 'is offline'}"


def _holder(found: Sequence[Instance], prefix: Lease) -> Instance | None:
    holders = (
        instance for instance in found if instance.part_of is None and prefix in blocks.public_leases(instance.entry)
    )
    return max(holders, key=lambda instance: instance.entry.changed_at_ms, default=None)


async def _instances(queries: Queries, involved: Sequence[stored.AffectedAllocation]) -> list[Instance]:
    return await instances.get_many(queries, sorted({use.instance_id for use in involved if use.instance_id}))


async def _public_lease(queries: Queries, text: str) -> Lease:
    """Return the lease of a public network in which an address lies, or refuse."""
    address, _, length = text.strip().partition("/")
    # A detector writes /128 for the one address that is attacked, also if an instance has the whole prefix.
    located = await networks.locate(queries, await pools.page(queries), address)
    if located is None:
        await _check_not_a_node(queries, address)
        fix = "only addresses of the ranges in `better-compute networks list` can be blocked, and never a host's own"
        raise refuse(Reason.NOT_FOUND, f"{address} is in none of the networks: {fix}")
    network, prefix = located
    if network.is_behind_nat(prefix.version):
        problem = f"{address} is in the network {network.name}, which is behind NAT"
        raise conflict(Code.NETWORK_MISMATCH, problem, "block a public address, or suspend the instance")
    # An instance's address can be blocked even if that instance is a node itself.
    if not await stored.list_affected_allocations(queries, [prefix]):
        await _check_not_a_node(queries, address)
    is_number = length.isascii() and length.isdigit() and len(length) <= 3
    if length and (not is_number or int(length) < prefix.prefixlen):
        fix = f"write {blocks.format_prefix(prefix)}, and block each further one by itself"
        raise refuse(Reason.BAD_REQUEST, f"a block covers one IPv4 address or one instance's IPv6 prefix: {fix}")
    return prefix


async def _check_not_a_node(queries: Queries, address: str) -> None:
    if node_id := await stored.host_at(queries, address):
        problem = f"{address} is the address of the node {node_id}, which a null route would cut off"
        raise conflict(Code.NETWORK_MISMATCH, problem, "only the addresses of instances can be blocked")


async def _lift(caller: Asker, transaction: Transaction, present: Block) -> None:
    await stored.delete(transaction, present.prefix)
    await _propagate(caller, transaction, present.prefix)
    await _record(caller, transaction, present, "unblock")


async def _propagate(caller: Asker, transaction: Transaction, prefix: Lease) -> None:
    """Update the specs that an address affects, and forget the hosts that have dropped its block."""
    present = (await stored.get(transaction, [prefix])).get(prefix)
    involved = await stored.list_affected_allocations(transaction, [prefix])
    found = [vm for vm in await _instances(transaction, involved) if vm.state not in _GONE]
    if stale := [instance for instance in found if _is_stale(instance, prefix, present)]:
        # Skip hosts that have not reported since a database restore. The newer spec wins, so an edit would overwrite
        # the changes that only the host knows.
        unreported = await recovery.unaccounted_hosts(transaction, at_most=_HOSTS_MAX)
        node_ids = sorted({instance.node_id for instance in stale}.difference(unreported))
        await capacity.lock(transaction, node_ids=node_ids)
        for locked in await instances.get_many(transaction, [instance.instance_id for instance in stale]):
            if locked.node_id in node_ids and _is_stale(locked, prefix, present):
                await _update_spec_blocks(caller, transaction, locked, present)
    hosts = await _Hosts.of(transaction, found)

    def may_still_block(instance: Instance) -> bool:
        if instance in stale or prefix in blocks.enforced_blocks(instance.entry):
            return True
        return not instance.given_up and not hosts.has_dropped(instance, prefix)

    remaining = {instance.entry.allocation_id for instance in found if may_still_block(instance)}
    done = [use.allocation_id for use in involved if use.is_carrier and use.allocation_id not in remaining]
    await stored.clear_spec_blocks(transaction, prefix, done)


def _is_stale(instance: Instance, prefix: Lease, present: Block | None) -> bool:
    """Return whether an instance's spec disagrees with the address's block `present`, and may be changed now."""
    spec = instance.entry
    carried = blocks.enforced_blocks(spec).get(prefix)
    if instance.state in (*_GONE, State.IMPORTING):
        return False
    # A block's `message` is its protobuf form, as specs contain it.
    wanted = None if present is None else present.message
    if carried == wanted:
        return False
    is_new = carried is None and prefix in blocks.public_leases(spec)
    # A host cancels a live migration whose spec changes. Only a new block is worth that.
    if spec.HasField("move"):
        return is_new and not spec.move.incoming
    if is_new or carried is not None:
        return True
    # The block is of a former address, and is added only if the spec has space for it.
    return len(spec.blocks) < MAX_ADDRESS_BLOCKS


async def _update_spec_blocks(caller: Asker, transaction: Transaction, locked: Instance, present: Block | None) -> None:
    # A guest that has turned itself off would otherwise show `starting` until its host answers.
    state = messages.INSTANCE_STATE_STOPPED if locked.state is State.OFF else locked.entry.state
    spec = handover.later(locked.entry, now_ms=await controller_runs.now_ms(transaction), state=state)
    # `rows.write` adds the blocks of the spec's current addresses. Add this one here, because it may be for a former
    # address that the host has not released yet.
    if present is not None and present.prefix not in blocks.enforced_blocks(spec):
        spec.blocks.append(present.message)
    if spec.HasField("move") and (workflow := await instance_workflows.running(transaction, locked.instance_id)):
        # The cancelled live migration must not be followed by a cold one.
        await instance_workflows.update(transaction, replace(workflow, data={**workflow.data, "may_restart": False}))
    caller = editing.make_system_caller(caller.context, caller.name, overrules=guards.CANNOT_WAIT)
    if changed := await editing.write(caller, transaction, spec, before=locked):
        await editing.record(caller, transaction, spec, node_id=locked.node_id, verb="set", details=changed)


async def _record(caller: Asker, transaction: Transaction, block: Block, verb: Literal["block", "unblock"]) -> None:
    [status] = await list_block_statuses(transaction, [block.prefix])
    holder = status.holder
    await block_entries.publish_and_audit(
        caller.context,
        transaction,
        block,
        verb,
        owner=status.owner,
        holder=None if holder is None else holder.entry,
        node_id=None if holder is None else holder.node_id,
        by=caller.name,
        why=caller.why,
    )
