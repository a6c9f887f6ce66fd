"""Add, attach and remove routers. See docs/vms/routers.md.

A router is only a database record, and no packet passes through it. Each host does NAT for those of its guests whose
specs name a router. So a router cannot fail, and keeps working if a restored database has forgotten it.

Locks are taken in this order: the customer, its routers, the hosts, and the network.

An `entry` is an instance's spec, and its `private_cards` are its NICs in private networks. Only *private-only*
instances, which have no other way to the internet, use a router.
"""

from __future__ import annotations

from dataclasses import replace

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_ROUTERS
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.capacity import room
from bettercompute.services.instances import editing
from bettercompute.services.instances.rights import Asker
from bettercompute.services.network import private_networks, reserved_addresses
from bettercompute.store import instances
from bettercompute.store import private_networks as stored_networks
from bettercompute.store import reserved_addresses as stored_reserved
from bettercompute.store import routers as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.private_networks import PrivateNetwork
from bettercompute.store.routers import Router
from bettercompute.text.quoting import shown
from bettercompute.vms import changes, entries, labels
from bettercompute.vms.labels import LabelChange, TitleAndLabels
from bettercompute.vms.network import subnets

__all__: list[str] = []


async def add(
    asker: Asker, transaction: Transaction, labelled: TitleAndLabels, *, owner: str, name: str, network: str, nat: bool
) -> Router:
    """Add a router. An empty `name` is derived from the title."""
    entries.check_owner(owner)
    await owners.admit(transaction, owner)
    await stored.lock_owner(transaction, owner)
    taken = {other.name for other in await stored.page(transaction, owner=owner, page_size=MAX_ROUTERS)}
    if name in taken:
        raise conflict(Code.NAME_TAKEN, f"a router is already named {name}", "choose another name")
    if len(taken) >= MAX_ROUTERS:
        raise conflict(Code.LIMIT_REACHED, f"{MAX_ROUTERS} routers exist, which is the limit", "remove one first")
    ids = asker.context.world.ids
    derived = labels.generate_candidate_names(labelled.title or "router", noun="router", random_bytes=ids.random_bytes)
    name = name or next(candidate for candidate in derived if candidate not in taken)
    router = Router(
        router_id=ids.uuid7(), owner=owner, name=name, nat=nat, title=labelled.title, labels=labelled.labels
    )
    router = await _attach_or_detach(asker, transaction, router, network)
    await stored.put(transaction, router)
    await _record(asker, transaction, router, "router.add")
    return router


async def change(
    asker: Asker,
    transaction: Transaction,
    router: Router,
    relabel: LabelChange,
    *,
    network: str | None,
    nat: bool | None,
    subnet: str = "",
) -> Router:
    """Change what is not None. An empty `network` detaches the router."""
    router = await _lock_router(transaction, router)
    labelled = relabel.applied_to(title=router.title, labels=router.labels)
    router = replace(router, nat=router.nat if nat is None else nat, title=labelled.title, labels=labelled.labels)
    # A change of `nat` alone attaches the router to its own network again, which updates the members' specs.
    if network is not None or nat is not None or subnet:
        network_name = router.network if network is None else network
        router = await _attach_or_detach(asker, transaction, router, network_name, subnet=subnet)
    await stored.put(transaction, router)
    await _record(asker, transaction, router, "router.set")
    return router


async def remove(asker: Asker, transaction: Transaction, router: Router) -> None:
    """Remove a router that has no network."""
    router = await _lock_router(transaction, router)
    if router.network:
        problem = f"router {router.name} still has the network {router.network}"
        fix = f"first run `better-compute routers set {router.name} --network none`"
        raise conflict(Code.IN_USE, problem, fix, customer_fix="detach that first")
    await stored.delete(transaction, owner=router.owner, router_id=router.router_id)
    await _record(asker, transaction, router, "router.remove")


async def detach_and_remove(asker: Asker, transaction: Transaction, router: Router) -> None:
    """Remove a router, also if it has a network."""
    locked = await _lock_router(transaction, router)
    await stored.put(transaction, await _detach(asker, transaction, locked))
    await remove(asker, transaction, router)


async def remove_network(asker: Asker, transaction: Transaction, network: PrivateNetwork) -> None:
    """Remove a network that has no member, with its router and its reserved addresses."""
    await owners.hold(transaction, network.owner)
    if router := await stored.of_network(transaction, network.network_id):
        await detach_and_remove(asker, transaction, router)
    for reservation_id in (await stored_reserved.of_network(transaction, network.network_id)).values():
        if reservation := await stored_reserved.get(transaction, reservation_id):
            await reserved_addresses.remove(asker, transaction, reservation)
    await private_networks.remove(asker.context, transaction, network, removed_by=asker.name)


async def find(queries: Queries, name: str, *, owner: str | None) -> Router:
    """Return the router with this id, or the only one of this name."""
    found = await stored.named(queries, name.lower(), owner=owner)
    if not found:
        problem, fix = f"there is no router {shown(name)}", "`better-compute routers list` shows them"
        raise refuse(Reason.NOT_FOUND, problem, fix=fix, customer_fix="check its name")
    if len(found) > 1 and found[0].router_id != name:
        raise conflict(Code.NAME_AMBIGUOUS, f"several owners have a router {shown(name)}", "add --owner")
    return found[0]


async def _lock_router(transaction: Transaction, router: Router) -> Router:
    await owners.hold(transaction, router.owner)
    await stored.lock_owner(transaction, router.owner)
    return await find(transaction, router.router_id, owner=router.owner)


async def _attach_or_detach(
    caller: Asker, transaction: Transaction, router: Router, name: str | None, *, subnet: str = ""
) -> Router:
    """Attach a router to the network `name`, or only to its `subnet`, and return the changed router.

    Without a name, detach the router from `subnet`, or else from its whole network.
    """
    if not name:
        return await _detach(caller, transaction, router, subnet)
    network = await private_networks.find(transaction, name.lower(), owner=router.owner)
    if router.network_id not in (None, network.network_id):
        problem = f"router {router.name} has the network {router.network}, and cannot route between networks"
        raise conflict(Code.LIMIT_REACHED, problem, "give each network a router of its own")
    if (other := await stored.of_network(transaction, network.network_id)) and other.router_id != router.router_id:
        raise conflict(Code.IN_USE, f"the network {network.name} has the router {other.name}", "detach that first")
    network = await _lock_hosts_and_network(transaction, network)
    private_networks.range_of(network)  # refuses a network without a range
    # A router with empty `ranges` serves all subnets of its network.
    ranges = router.ranges if router.network_id else ()
    if subnet:
        added = str(subnets.get_by_cidr(network.subnets, subnet).range)
        if not router.serves(added):
            ranges = [*ranges, added]
    router = replace(router, network_id=network.network_id, network=network.name, ranges=ranges)
    await _update_members(caller, transaction, router, network.network_id)
    return router


async def _detach(caller: Asker, transaction: Transaction, router: Router, subnet: str = "") -> Router:
    """Detach a router from `subnet`, or else from all subnets. Without a subnet left, it leaves the network."""
    if router.network is None:
        return router
    network = await private_networks.find(transaction, router.network, owner=router.owner)
    all_subnets = (await _lock_hosts_and_network(transaction, network)).subnets
    leaving = [subnets.get_by_cidr(all_subnets, subnet)] if subnet else all_subnets
    other_ranges = [str(other.range) for other in all_subnets if other not in leaving]
    router = replace(router, ranges=[cidr for cidr in other_ranges if router.serves(cidr)])
    if not router.ranges:
        router = replace(router, network_id=None, network=None)
    await _update_members(caller, transaction, router, network.network_id)
    return router


async def _lock_hosts_and_network(transaction: Transaction, network: PrivateNetwork) -> PrivateNetwork:
    # `mark` locks the hosts, and queues them for the controller.
    await room.mark(transaction, sorted(await stored_networks.member_hosts(transaction, network.network_id)))
    await private_networks.check_no_lost_members(transaction, network)  # lost in a database restore
    return await private_networks.lock_network(transaction, network)


async def _update_members(caller: Asker, transaction: Transaction, router: Router, network_id: str) -> None:
    """Set or clear the router's id in the NICs of a locked network's private-only members."""

    def outdated_nics(entry: messages.InstanceSpec) -> list[messages.PrivateCard]:
        nics = (nic for nic in entry.private_cards if nic.network_id == network_id)
        return [nic for nic in nics if nic.router_id != router.id_for(nic.address)]

    async def edit(_: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        changes.rewire(entry, held.state)  # refuses an unusable instance, and keeps a shut-down guest stopped
        for nic in outdated_nics(entry):
            nic.router_id = router.id_for(nic.address)

    members = await stored_networks.members(transaction, network_id)
    for member in await instances.get_many(transaction, [membership.instance_id for membership in members]):
        nics = outdated_nics(member.entry)
        if nics and member.entry.private_only and member.entry.state != messages.INSTANCE_STATE_DELETED:
            details = {"values": {"routed": bool(router.id_for(nics[0].address))}}
            await editing.change(caller, transaction, member, edit, verb="set", details=details)


async def _record(caller: Asker, queries: Queries, router: Router, action: str) -> None:
    details = {name: getattr(router, name) for name in ("owner", "network", "ranges", "nat", "title")}
    await caller.context.record(
        queries, actor=caller.name, action=action, target=f"router/{router.name}", details=details
    )
