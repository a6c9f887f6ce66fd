"""Take floating addresses back from hosts' reports after a database restore. See docs/vms/addresses.md.

A *floating address* belongs to a customer, and a *request* assigns, unassigns or removes it. A restored database may
lack an address or its latest request, but the hosts' specs still show which instance has it. An address's `step` says
how far its latest request has got, and `target_id` is the instance to which that request assigns it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_network

from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.protocol import messages
from bettercompute.store import address_uses, instance_workflows, instances, intervals
from bettercompute.store import floating_addresses as stored
from bettercompute.store import networks as pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.floating_addresses import Floating, Step
from bettercompute.store.intervals import Adopted, Change
from bettercompute.vms import imports
from bettercompute.vms.network import floating
from bettercompute.vms.network.addresses import Lease

__all__: list[str] = []


async def adopt(transaction: Transaction, live: Sequence[messages.InstanceSpec], *, node_id: str) -> list[str]:
    """Record the addresses in `live`, a host's specs, that a restore has lost. Return a message for each conflict."""
    living = (spec for spec in live if spec.state != messages.INSTANCE_STATE_DELETED)
    reported_addresses = [
        (spec, reported, ip_network(reported.prefix)) for spec in living for reported in spec.floating_addresses
    ]
    found = await stored.get(transaction, [prefix for *_, prefix in reported_addresses])
    with_requests = await stored.fill_in_last_requests(transaction, [*found.values()])
    known = {requested.prefix: requested for requested in with_requests}
    conflicts = []
    for spec, reported, prefix in reported_addresses:
        address_id = floating.id_of(prefix, owner=spec.owner, name=reported.name)
        address = Floating(
            prefix=prefix,
            address_id=address_id,
            owner=spec.owner,
            name=reported.name,
            network=reported.network,
            nat=reported.nat,
        )
        if prefix in known:  # the database has the address, perhaps with an outdated request or another owner
            if _is_request_superseded(known[prefix], spec):
                await _end_superseded_request(transaction, prefix, spec, node_id=node_id)
            is_available = known[prefix].owner == spec.owner or _was_transferred(known[prefix], reported, spec)
        else:
            # Lease it from its IP pool, with the floating address as the holder in place of an instance.
            is_available = await pools.take(transaction, prefix, network=reported.network, instance_id=address_id)
        if not is_available:
            fix = "remove that address, or delete one of the instances"
            conflicts.append(f"instance {spec.instance_id} has {floating.address_in(prefix)}, as another has: {fix}")
        elif prefix not in known:  # its lease was just taken, so store the address too
            if not await stored.insert(transaction, address):  # its owner has another address with this name
                await pools.release(transaction, instance_id=address_id)
                conflicts.append(
                    f"instance {spec.instance_id} has another address {reported.name}: remove the listed one"
                )
                continue
            known[prefix] = address
            await resume_billing(transaction, address, spec, node_id=node_id)
    # While a request is under way, two instances may rightly have its address.
    settled = {
        prefix: spec for spec, _, prefix in reported_addresses if prefix in known and known[prefix].step is Step.DONE
    }
    return conflicts + await _duplicate_warnings(transaction, settled)


def _was_transferred(address: Floating, reported: messages.FloatingAddress, spec: messages.InstanceSpec) -> bool:
    """Return whether an address sold with its instance has changed owner in a transfer that a restore has lost."""
    return bool(spec.transferred_at_ms) and reported.name == address.name and floating.is_ordered(reported.name)


def _is_request_superseded(address: Floating, spec: messages.InstanceSpec) -> bool:
    """Return whether a later request, which a restore has forgotten, gave the address to this instance.

    A request enters `WAITING` only after it has removed the address from all other specs. If another instance has the
    address now, a later request must have assigned it.
    """
    return address.step is Step.WAITING and address.owner == spec.owner and address.target_id != spec.instance_id


async def _end_superseded_request(
    transaction: Transaction, prefix: Lease, spec: messages.InstanceSpec, *, node_id: str
) -> None:
    """End a request that a later one has replaced. It would otherwise wait forever for this instance's release."""
    address = await stored.lock(transaction, prefix)
    if address is None:
        return
    [with_request] = await stored.fill_in_last_requests(transaction, [address])
    if not _is_request_superseded(with_request, spec):  # a new request may have begun before the lock was taken
        return
    if address.removing:  # the request had stopped the billing
        await resume_billing(transaction, address, spec, node_id=node_id)
    problem = f"the database was restored, and instance {spec.name} has had the address since"
    await instance_workflows.supersede(transaction, address.subject)
    await stored.update(transaction, replace(address, step=Step.DONE, target_id="", removing=False, problem=problem))


async def resume_billing(
    transaction: Transaction, address: Floating, entry: messages.InstanceSpec, *, node_id: str
) -> None:
    """Bill an address from the last change of the spec that has it, unless that is an unfinished import's."""
    if imports.is_unfinished(entry):
        return
    # The start of the billed period is a guess, so the charges are suspended until an admin accepts or waives them.
    unconfirmed = Adopted(address.address_id, Kind.ADDRESS, address.owner, address.name, node_id, entry.changed_at_ms)
    await intervals.doubt(transaction, unconfirmed)
    await intervals.change(transaction, begun=[Change(interval_of(address), entry.changed_at_ms)])


async def _duplicate_warnings(queries: Queries, holders: Mapping[Lease, messages.InstanceSpec]) -> list[str]:
    """Return a sentence for each address that two instances of its owner have, as a restore can bring about."""
    uses = await address_uses.lasting(queries, list(holders)) if holders else []
    other_ids = {use.instance_id for use in uses if use.instance_id != holders[use.prefix].instance_id}
    others = await instances.get_many(queries, sorted(other_ids)) if other_ids else []
    return [
        f"instance {spec.instance_id} has {floating.address_in(prefix)}, as {other.entry.name} has: "
        "`better-compute addresses assign` gives it to one"
        for other in others
        for prefix, spec in holders.items()
        if other.entry.owner == spec.owner
        and other.instance_id != spec.instance_id
        and floating.has(other.entry, prefix)
    ]


def interval_of(address: Floating) -> Interval:
    """Return what the ledger bills for an address."""
    kind = Kind.ADDRESS if address.prefix.version == 4 else Kind.PREFIX
    return Interval(address.address_id, address.owner, address.name, "", Meter(kind))  # "": no shop order sold it
