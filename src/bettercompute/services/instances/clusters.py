"""Turn a booking into a cluster: an instance on each of its nodes, and a private network between them.

A *booking* reserves GPUs for a period, and has one *allocation* on each of its nodes. A cluster's instances are its
*members*. Their SSH keys are derived from one random secret, the *seed*. `within` is the private network's IP range.

Either all members are created or none. The request is one transaction. The instances controller then waits for the
hosts, and either starts billing or deletes everything. See docs/gpus/clusters.md.

`owners.hold` locks a customer's record, which comes before the locks of hosts. `owners.admit` does too, and also
refuses a customer who may get nothing new. An instance's `entry` is its spec.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network
from typing import Final

from bettercompute import telemetry
from bettercompute.capacity.booking_states import Allocation
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners, specs
from bettercompute.services.bookings import lifecycle as bookings
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import booked, creation, editing, lifecycle, metering, rights
from bettercompute.services.instances.creation import Placing
from bettercompute.services.instances.editing import Asker
from bettercompute.services.instances.sales import Order
from bettercompute.services.network import private_networks
from bettercompute.services.secrets.references import OWN_PREFIX
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import clusters, instances, lost_time, secrets
from bettercompute.store import private_networks as stored_networks
from bettercompute.store.bookings import Booking
from bettercompute.store.clusters import Cluster
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import cluster_states, entries
from bettercompute.vms.changes import Settings
from bettercompute.vms.cluster_states import Member, Outcome, State
from bettercompute.vms.guest import cluster_seed
from bettercompute.vms.network.private_cards import HOSTS_MAX
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import State as InstanceState

__all__: list[str] = []

# A host name has at most 63 characters, and a member's name is the cluster's name plus a hyphen and a number.
_NAME_CHARS_MAX: Final = 63 - len(f"-{HOSTS_MAX}")
_SEED_PREFIX: Final = f"{OWN_PREFIX}cluster."  # also in the statement `bookings.delete_ended`


@dataclass(frozen=True, slots=True, kw_only=True)
class Template:
    """What each instance of a cluster is created with."""

    image: str
    settings: Settings
    network: str
    order: Order
    ssh_keys: Sequence[str]
    user_data: bytes = field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Layout:
    """What all guests of a cluster know about it."""

    name: str
    within: IPv4Network
    peers: Sequence[cluster_seed.Peer]
    login_key: cluster_seed.SshKey


async def create(
    asker: Asker,
    transaction: Transaction,
    booking: Booking,
    *,
    name: str,
    within: IPv4Network,
    template: Template,
    end_booking_on_failure: bool = False,
) -> Cluster:
    """Store the network `name`, and the instances `name-1` and so on. Refuses if any of them would be refused.

    If the booking has that cluster already, only the members that were deleted are created again.
    """
    if asker.is_customer:
        rights.check_has_plan(template.order.plan)
    entries.check_name(name)
    if len(name) > _NAME_CHARS_MAX:
        raise refuse(Reason.BAD_REQUEST, f"a cluster's name has up to {_NAME_CHARS_MAX} characters: shorten {name}")
    context, booking_id, owner = asker.context, booking.booking_id, booking.owner
    await owners.admit(transaction, owner)
    await clusters.lock(transaction, booking_id)
    allocations = await booked.lock_hosts_and_list_allocations(transaction, booking_id)
    # Read the cluster only now. If two requests create it at once, `clusters.lock` finds no row for either of them, and
    # only the hosts' locks make the second wait for the first.
    if (existing := await clusters.get(transaction, booking_id)) is not None:
        if existing.state is not State.FAILED:
            return await _recreate_deleted_members(
                asker, transaction, booking, existing, allocations, name=name, template=template
            )
        await clusters.delete(transaction, booking_id)  # a failed cluster is torn down already, but for its row
    for allocation in allocations:
        if others := await instances.of_booking(transaction, booking_id, node_id=allocation.node_id):
            problem = f"instance {others[0].entry.name} has the GPUs of booking {booking_id} on one of its nodes"
            raise conflict(Code.IN_USE, problem, "delete it first")

    seed = context.world.ids.random_bytes(cluster_seed.SEED_BYTES)
    layout = _layout(name, allocations, within, seed)
    network = await private_networks.add(
        context,
        transaction,
        name,
        owner=owner,
        within=within,
        added_by=asker.name,
        over_quota=asker.over_quota,
        is_billed=False,
    )
    nodes = {peer: allocation.node_id for peer, allocation in zip(layout.peers, allocations, strict=True)}
    instance_ids = await _create_members(asker, transaction, booking, layout, template, nodes)
    await _secrets(asker).put_internal(transaction, name=_SEED_PREFIX + booking_id, value=seed)
    await clusters.insert(
        transaction,
        booking_id,
        name=name,
        owner=owner,
        network_id=network.network_id,
        instance_ids=instance_ids,
        end_booking_on_failure=end_booking_on_failure,
    )
    cluster = await find(transaction, booking_id)
    await _record(asker, transaction, cluster, "create")
    await _announce(context, transaction, cluster)
    return cluster


async def find(queries: Queries, booking_id: str) -> Cluster:
    """Return a booking's cluster, or refuse."""
    if (cluster := await clusters.get(queries, booking_id)) is None:
        raise _no_cluster(booking_id)
    return cluster


async def members(queries: Queries, cluster: Cluster) -> list[Instance]:
    """Return a cluster's instances by number, even deleted ones. Those transferred to another owner are left out."""
    listed = await instances.get_many(queries, cluster.instance_ids)
    found = {instance.instance_id: instance for instance in listed if instance.entry.owner == cluster.owner}
    return [found[instance_id] for instance_id in cluster.instance_ids if instance_id in found]


async def delete(asker: Asker, transaction: Transaction, booking: Booking) -> Cluster:
    """Delete a booking's cluster with its instances and its network. Refuses if any instance cannot be deleted."""
    await owners.hold(transaction, booking.owner)
    if (cluster := await clusters.lock(transaction, booking.booking_id)) is None:
        raise _no_cluster(booking.booking_id)
    await clusters.delete(transaction, booking.booking_id)
    if cluster.state is not State.FAILED:
        await _tear_down(asker, transaction, cluster, await _lock_members(transaction, cluster))
    deleted = replace(cluster, state=State.DELETED, reason="", message="")
    await _record(asker, transaction, deleted, "delete")
    await _announce(asker.context, transaction, deleted)
    return deleted


async def mark_ready_or_roll_back(context: ServiceContext, transaction: Transaction, booking_id: str) -> None:
    """Mark a new cluster as ready, or roll it back, depending on the states of its instances."""
    # The first read takes no lock, because it is repeated each second while the hosts download the image.
    unlocked = await clusters.get(transaction, booking_id)
    if unlocked is None or await _outcome(transaction, unlocked, await members(transaction, unlocked)) is None:
        return
    await owners.hold(transaction, unlocked.owner)
    cluster = await clusters.lock(transaction, booking_id)
    if cluster is None or cluster.state not in {State.WAITING, State.CREATING}:
        return
    locked_members = await _lock_members(transaction, cluster)
    if (outcome := await _outcome(transaction, cluster, locked_members)) is None:
        return
    cluster = replace(cluster, state=outcome.state, reason=outcome.reason, message=outcome.message)
    await clusters.set_state(transaction, cluster)
    if outcome.state is State.READY:
        await _begin_billing(transaction, cluster, locked_members)
    else:
        caller = editing.make_system_caller(
            context, specs.CONTROLLER, why=f"cluster {cluster.name} could not be created"
        )
        await _tear_down(caller, transaction, cluster, locked_members)
        if cluster.end_booking_on_failure:
            await bookings.end(context, transaction, booking_id, asked_by=specs.CONTROLLER)
    await _announce(context, transaction, cluster)


async def _recreate_deleted_members(
    caller: Asker,
    transaction: Transaction,
    booking: Booking,
    cluster: Cluster,
    allocations: Sequence[Allocation],
    *,
    name: str,
    template: Template,
) -> Cluster:
    """Create deleted members again, with the names, IP addresses and host keys that the other members know."""
    booking_id = booking.booking_id
    present = {
        member.instance_id
        for member in await members(transaction, cluster)
        if member.state is not InstanceState.DELETED
    }
    missing = [position for position, member_id in enumerate(cluster.instance_ids) if member_id not in present]
    network = await _lock_network(transaction, cluster)
    seed = await _secrets(caller).value(transaction, name=_SEED_PREFIX + booking_id)  # 0.4.0 stored no seed
    asks_for_missing_members = name == cluster.name and cluster.state is State.READY and bool(missing)
    # The seed and the network's range are needed to derive the same keys and IP addresses again.
    if not (asks_for_missing_members and seed and network and network.range):
        problem = f"booking {booking_id} has the cluster {cluster.name} already"
        fix = f"use it, or first run `better-compute bookings delete-cluster {booking_id}`"
        raise conflict(Code.IN_USE, problem, fix, customer_fix="use it, or delete it first")
    free_allocations = [
        allocation
        for allocation in allocations
        if not await instances.of_booking(transaction, booking_id, node_id=allocation.node_id)
    ]
    if len(free_allocations) < len(missing) or len(allocations) != len(cluster.instance_ids):
        problem = f"booking {booking_id} has too few free nodes for the deleted instances of cluster {name}"
        raise conflict(Code.IN_USE, problem, "first delete its instances that are not in the cluster")
    layout = _layout(name, allocations, network.range, seed)
    missing_peers = [layout.peers[position] for position in missing]
    nodes = {peer: allocation.node_id for peer, allocation in zip(missing_peers, free_allocations, strict=False)}
    new_ids = iter(await _create_members(caller, transaction, booking, layout, template, nodes))
    member_ids = [member_id if member_id in present else next(new_ids) for member_id in cluster.instance_ids]
    cluster = replace(cluster, instance_ids=member_ids)
    await clusters.set_members(transaction, booking_id, cluster.instance_ids)
    await _record(caller, transaction, cluster, "create")
    await _announce(caller.context, transaction, cluster)
    return cluster


async def _create_members(
    caller: Asker,
    transaction: Transaction,
    booking: Booking,
    layout: _Layout,
    template: Template,
    nodes: Mapping[cluster_seed.Peer, str],
) -> list[str]:
    """Create an instance for each peer in `nodes`, on the node that it maps to. Return their ids in that order."""
    instance_ids: list[str] = []
    for peer, node_id in nodes.items():
        try:
            instance = await creation.create(
                caller,
                transaction,
                name=peer.name,
                image=template.image,
                ssh_keys=template.ssh_keys,
                user_data=template.user_data,
                settings=template.settings if template.order.plan else _with_booked_size(booking, template.settings),
                placing=Placing(network=template.network, booking_id=booking.booking_id),
                order=template.order,
                join=[f"{layout.name}={peer.address}"],
                vendor_data=cluster_seed.vendor_data(
                    peer, layout.peers, login_key=layout.login_key, within=layout.within
                ),
                cluster_node_id=node_id,
            )
        except Refused as refusal:
            if refusal.reason == Reason.OVER_QUOTA and instance_ids:
                included = f"{len(instance_ids)} of the cluster's {len(layout.peers)} instances"
                problem = f'{refusal.problem} ("in use" includes {included})'
                raise refuse(Reason.OVER_QUOTA, problem, fix=refusal.fix, customer_fix=refusal.customer_fix) from None
            if refusal.reason != Reason.NO_ROOM:
                raise
            # Name the node, because the refusal from placement only counts the nodes that it has tried. That leaks
            # nothing: customers never see the message of a NO_ROOM refusal.
            problem = f"{peer.name} cannot be created on {node_id}, so nothing was: {refusal.message}"
            raise refuse(Reason.NO_ROOM, problem, code=Code(refusal.code), for_customer=refusal.for_customer) from None
        instance_ids.append(instance.instance_id)
    return instance_ids


def _layout(name: str, allocations: Sequence[Allocation], within: IPv4Network, seed: bytes) -> _Layout:
    count = len(allocations)
    if count > HOSTS_MAX:
        problem = f"the booking has {count} nodes, and a private network spans up to {HOSTS_MAX}"
        raise refuse(Reason.BAD_REQUEST, f"{problem}: book fewer for a cluster")
    if count > within.num_addresses - 2:
        problem = f"the range {within} is too small for {count} nodes"
        raise refuse(Reason.BAD_REQUEST, problem, fix="give a larger --range", customer_fix="choose a larger one")
    peers = [
        cluster_seed.Peer(
            name=f"{name}-{number}",
            address=within[number],
            slots=len(allocation.devices),
            host_key=cluster_seed.derive_cluster_key(f"host {number}", seed=seed),
        )
        for number, allocation in enumerate(allocations, start=1)
    ]
    return _Layout(name=name, within=within, peers=peers, login_key=cluster_seed.derive_cluster_key("login", seed=seed))


def _secrets(caller: Asker) -> SecretStore:
    if caller.secrets is None:
        raise Unavailable("this api process stores no secrets, which a cluster's SSH keys are: use another")
    return caller.secrets


def _with_booked_size(booking: Booking, requested: Settings) -> Settings:
    """Give an instance the CPUs and the memory that are booked on its node, unless the request names others."""
    return replace(
        requested,
        vcpus=(booking.vcpus or None) if requested.vcpus is None else requested.vcpus,
        memory_bytes=(booking.memory_bytes or None) if requested.memory_bytes is None else requested.memory_bytes,
    )


async def _lock_members(transaction: Transaction, cluster: Cluster) -> list[Instance]:
    """Lock the members' hosts, and return the members as they are under those locks."""
    # `room.mark` locks the hosts as it queues them for the controller.
    await room.mark(transaction, sorted({member.node_id for member in await members(transaction, cluster)}))
    return await members(transaction, cluster)


async def _outcome(queries: Queries, cluster: Cluster, found: Sequence[Instance]) -> Outcome | None:
    """Return whether a new cluster is ready or has failed, or None while that is undecided."""
    lost_period = await lost_time.get(queries)  # from a database backup until its restore, if there was one
    # Never roll back in these two cases. A restored database may show a cluster as new although it has been in use for
    # weeks. And a protected instance cannot be deleted.
    predates_restore = lost_period is not None and cluster.created_at_ms < lost_period.until_ms
    has_protected_member = any(instance.entry.protected for instance in found)
    if predates_restore or has_protected_member:
        return Outcome(State.READY)
    member_states = [
        Member(
            name=instance.entry.name,
            node_id=instance.node_id,
            state=instance.state,
            state_since_ms=instance.state_since_ms,
            has_disk=instance.entry.made,
            offline_since_ms=instance.host_away_since_ms,
            reason=instance.reason,
            message=instance.message,
        )
        for instance in found
    ]
    return cluster_states.decide_next_state(
        member_states, begins_at_ms=cluster.begins_at_ms, ends_at_ms=cluster.ends_at_ms, now_ms=cluster.now_ms
    )


async def _begin_billing(transaction: Transaction, cluster: Cluster, locked_members: Sequence[Instance]) -> None:
    for instance in locked_members:
        item = Learned(
            entry=instance.entry, reported=instance.reported, reason=instance.reason, message=instance.message
        )
        # Open the billing intervals that the instance's spec calls for.
        await metering.follow(transaction, [item], node_id=instance.node_id, before={instance.instance_id: instance})
    if (network := await _lock_network(transaction, cluster)) is not None:
        await private_networks.start_billing(transaction, network)


async def _tear_down(
    caller: Asker, transaction: Transaction, cluster: Cluster, locked_members: Sequence[Instance]
) -> None:
    """Delete the instances, and the network unless others have joined it. It does not wait for any host."""
    await secrets.delete(transaction, name=_SEED_PREFIX + cluster.booking_id)
    for instance in locked_members:
        await lifecycle.change(caller, transaction, instance, "delete")
        # Leave the network now, without waiting for the host. Otherwise an offline host would block the network's
        # removal.
        await stored_networks.leave(transaction, instance.instance_id, network_id=cluster.network_id)
    if (network := await _lock_network(transaction, cluster)) is None:
        return
    # These are NICs that hosts report in this network, but whose membership the database has lost in a restore.
    unadmitted_nics = await stored_networks.list_unadmitted_nics(
        transaction, network_id=network.network_id, owner=network.owner
    )
    if unadmitted_nics or await stored_networks.members(transaction, network.network_id):
        await private_networks.start_billing(transaction, network)  # it stays, as an ordinary private network
    else:
        await private_networks.remove(caller.context, transaction, network, removed_by=caller.name)


async def _lock_network(transaction: Transaction, cluster: Cluster) -> stored_networks.PrivateNetwork | None:
    """Lock and return a cluster's network. None: its owner has removed it, and may have used its name again."""
    if not await stored_networks.lock(transaction, [cluster.network_id]):
        return None
    return await private_networks.find(transaction, cluster.name, owner=cluster.owner)


def _no_cluster(booking_id: str) -> Refused:
    fix = f"`better-compute bookings create-cluster {booking_id}` makes one"
    return refuse(Reason.NOT_FOUND, f"booking {booking_id} has no cluster: {fix}")


async def _record(caller: Asker, transaction: Transaction, cluster: Cluster, verb: str) -> None:
    await caller.context.record(
        transaction,
        actor=caller.name,
        action=f"cluster.{verb}",
        target=f"cluster/{cluster.name}",
        why=caller.why,
        details={"booking_id": cluster.booking_id, "owner": cluster.owner, "instance_ids": list(cluster.instance_ids)},
    )


async def _announce(context: ServiceContext, transaction: Transaction, cluster: Cluster) -> None:
    payload = {
        "bookingId": cluster.booking_id,
        "name": cluster.name,
        "owner": cluster.owner,
        "state": cluster.state.value,
        "instanceIds": list(cluster.instance_ids),
        "reason": cluster.reason,
        "message": cluster.message,
    }
    await context.announce(transaction, telemetry.EVENT_CLUSTER_CHANGED, payload)
