"""Bring back the private networks, ranges and members that hosts report and a restored database has forgotten.

Root on a host can report any NIC, so a report is only a claim until the provider accepts it.

To *admit* a NIC is to store its instance as a member of the private network. A *claimant* is an instance with a
reported NIC (`card`) that is not admitted yet. An instance's `entry` is its spec.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from ipaddress import IPv4Interface

from bettercompute.models.labels import network_title_key
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.network import private_networks
from bettercompute.services.network_claims import UnadmittedNic, list_unadmitted_nics
from bettercompute.store import firewall_sources, reserved_addresses, routers
from bettercompute.store import private_networks as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.private_networks import PrivateNetwork
from bettercompute.text.quoting import shown
from bettercompute.vms import labels
from bettercompute.vms.network import private_cards, subnets
from bettercompute.vms.network.subnets import Subnet

__all__: list[str] = []


async def check_complete(queries: Queries, *, owner: str | None) -> None:
    """Refuse while an owner's instance is in a network, or in a range, that the database lacks."""
    if not all(claim.is_range_known for claim in await stored.list_unadmitted_nics(queries, owner=owner)):
        raise private_networks.lost_in_restore_refusal("a private network that instances are in, or its range")


async def recover(
    context: ServiceContext, transaction: Transaction, network_id: str, *, owner: str | None, asked_by: str
) -> PrivateNetwork:
    """Store a network under its old id as its instances have it, and admit them. No guest notices a change."""
    before_locks = await list_unadmitted_nics(transaction, network_id=network_id, owner=owner)
    if not before_locks:
        problem = f"no instance waits for a private network with the id {shown(network_id)}"
        raise refuse(Reason.NOT_FOUND, problem, fix="`better-compute recovery list` shows those to recover")
    owner = before_locks[0].instance.entry.owner
    hosts = {claimant.instance.node_id for claimant in before_locks}
    if any(claimant.instance.entry.owner != owner for claimant in before_locks):
        raise conflict(Code.NAME_AMBIGUOUS, f"instances of several owners are in network {network_id}", "add --owner")
    await owners.hold(transaction, owner)
    await routers.lock_owner(transaction, owner)
    # Lock the hosts, and queue them for a new spec.
    await room.mark(transaction, sorted(hosts))
    stored_network = await stored.lock_network(transaction, network_id)
    # The claims may have changed before the locks were taken. Admit only claimants whose hosts are locked.
    current = await list_unadmitted_nics(transaction, network_id=network_id, owner=owner)
    waiting = [claimant for claimant in current if claimant.instance.node_id in hosts]
    # Remove each claimant's claim and any old membership. It joins below, with its reported address.
    for claimant in waiting:
        await stored.leave(transaction, claimant.instance.instance_id, network_id=network_id)
    network = stored_network or await _add_again(context, transaction, waiting or before_locks, asked_by=asked_by)
    taken = {member.address for member in await stored.members(transaction, network_id)}
    if waiting:
        network = network.with_subnets(_subnets_for(network, waiting, has_members=bool(taken)))
        await stored.set_range(transaction, network)
    for claimant in waiting:
        address = _checked_address(claimant, network, taken=taken)
        taken.add(address)
        await stored.join(transaction, network_id, instance_id=claimant.instance.instance_id, address=address)
        await _reserve_again(transaction, network, claimant.card.reservation_id, address=address)
        await _attach_again(transaction, network, claimant.card)
    admitted = [claimant.instance.instance_id for claimant in waiting]
    await firewall_sources.record_member_changes(transaction, admitted)
    await private_networks.record_audit_entry(
        context, transaction, network, actor=asked_by, verb="recover", members=admitted
    )
    return network


async def _add_again(
    context: ServiceContext, transaction: Transaction, members: Sequence[UnadmittedNic], *, asked_by: str
) -> PrivateNetwork:
    # The newest instance comes last, and was ordered with the latest title.
    instance, nic = members[-1]
    titles = [labels.labels_of(member.instance.entry).get(network_title_key(nic.name)) for member in members]
    network = PrivateNetwork(
        network_id=nic.network_id,
        owner=instance.entry.owner,
        name=nic.name,
        range=None,
        number=private_networks.draw_vxlan_number(context),
        mtu=private_cards.mtu_of(nic),
        filtered=any(member.card.filtered for member in members),
        title=next(filter(None, reversed(titles)), ""),
    )
    if not await stored.insert(transaction, network, created_by=asked_by):
        fix = "remove that one, or let each instance `--join` it"
        raise conflict(Code.NAME_TAKEN, f"there is another private network {nic.name}", fix)
    await private_networks.start_billing(transaction, network)
    return network


async def _reserve_again(
    transaction: Transaction, network: PrivateNetwork, reservation_id: str, *, address: str
) -> None:
    """Make the stored reservation of an address match the one that its NIC names, if any."""
    stored_id = (await reserved_addresses.of_network(transaction, network.network_id)).get(address, "")
    if stored_id and stored_id != reservation_id:
        await reserved_addresses.delete(transaction, stored_id)
    if reservation_id and stored_id != reservation_id:
        reservation = reserved_addresses.Reservation(
            reservation_id=reservation_id,
            owner=network.owner,
            network_id=network.network_id,
            network=network.name,
            address=address,
        )
        await reserved_addresses.put(transaction, reservation)


async def _attach_again(transaction: Transaction, network: PrivateNetwork, nic: messages.PrivateCard) -> None:
    """Attach a NIC's subnet to the router that the NIC names, and recreate that router if it is forgotten.

    Do nothing if the network has another router, or the router has another network.
    """
    if not (router_id := nic.router_id):
        return
    found = await routers.named(transaction, router_id, owner=network.owner)
    router = found[0] if found else routers.Router(router_id=router_id, owner=network.owner, name=router_id)
    network_router = await routers.of_network(transaction, network.network_id)
    may_attach = (router == network_router) if network_router else router.network_id is None
    if may_attach and not router.serves(nic.address):
        ranges = [*router.ranges, str(IPv4Interface(nic.address).network)]
        await routers.put(transaction, replace(router, network_id=network.network_id, ranges=ranges, nat=True))


def _subnets_for(network: PrivateNetwork, waiting: Sequence[UnadmittedNic], *, has_members: bool) -> list[Subnet]:
    """Return the network's stored subnets, updated with the subnets that the waiting NICs are in.

    A NIC lists the other subnets of its network in `other_ranges`. If no NIC lists any, the network had only one
    subnet.
    """
    claimed = [IPv4Interface(claimant.card.address).network for claimant in waiting]
    other_ranges = {text for claimant in waiting for text in claimant.card.other_ranges}
    known = network.subnets
    # The network's range may have been replaced since the backup. If no member uses the stored subnets, keep only those
    # that a NIC still lists.
    if not has_members and all(subnet.range != claimed[0] for subnet in known):
        still_listed = [subnet for subnet in known if str(subnet.range) in other_ranges]
        known = subnets.with_added_subnet(still_listed, claimed[0])
    if not other_ranges:  # add no second subnet, so that `_checked_address` refuses a NIC outside the only one
        return known
    for claimed_range in claimed:
        if not any(subnet.range.overlaps(claimed_range) for subnet in known):
            known = subnets.with_added_subnet(known, claimed_range)
    return known


def _checked_address(claimant: UnadmittedNic, network: PrivateNetwork, *, taken: set[str]) -> str:
    """Return a claimant's IP address. Refuse another owner's instance, and an address that is taken or in no subnet."""
    spec, interface = claimant.instance.entry, IPv4Interface(claimant.card.address)
    if (
        spec.owner != network.owner
        or all(subnet.range != interface.network for subnet in network.subnets)
        or str(interface.ip) in taken
    ):
        problem = f"{spec.name} has {interface}, which does not fit the owner, range or other members of {network.name}"
        fix = f"first run `better-compute instances set {spec.instance_id} --leave {claimant.card.name} --restart`"
        raise conflict(Code.NETWORK_MISMATCH, problem, fix)
    return str(interface.ip)
