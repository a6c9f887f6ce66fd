"""Reserve IP addresses of private networks for instances that come later. See docs/vms/routers.md."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from bettercompute.protocol.limits import MAX_RESERVED_ADDRESSES
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.instances.rights import Asker
from bettercompute.services.network import firewall_members, private_networks
from bettercompute.store import firewalls as stored_firewalls
from bettercompute.store import instances
from bettercompute.store import private_networks as stored_networks
from bettercompute.store import reserved_addresses as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.private_networks import PrivateNetwork
from bettercompute.store.reserved_addresses import Reservation
from bettercompute.text.quoting import shown
from bettercompute.vms.labels import LabelChange, TitleAndLabels

__all__: list[str] = []

RESERVED_MAX: Final = MAX_RESERVED_ADDRESSES


async def add(
    asker: Asker,
    transaction: Transaction,
    network: PrivateNetwork,
    labelled: TitleAndLabels,
    *,
    address: str,
    firewalls: Sequence[str],
) -> Reservation:
    """Reserve `address`, which must be free. If it is empty, reserve the lowest free address."""
    await owners.admit(transaction, network.owner)  # refuses a customer who may get nothing new
    firewall_ids = await _lock_firewalls(transaction, firewalls, owner=network.owner)
    network = await private_networks.lock_network(transaction, network)
    reserved = await stored.of_network(transaction, network.network_id)
    if len(reserved) >= RESERVED_MAX:
        problem = f"the private network {network.name} has {RESERVED_MAX} reserved addresses, which is the limit"
        raise conflict(Code.LIMIT_REACHED, problem, "remove one first")
    if address in reserved:
        raise conflict(Code.ADDRESS_TAKEN, f"{address} is reserved already in {network.name}", "give none, or another")
    subnet, address = await private_networks.find_free_address(transaction, network, address, reserved=reserved)
    # The subnet's configured gateway and its first host address may always be reserved.
    first_host_address = str(subnet.range[1])
    if address not in (subnet.gateway, first_host_address):
        await _check_no_gateway(transaction, network, address)
    reservation = Reservation(
        reservation_id=asker.context.world.ids.uuid7(),
        owner=network.owner,
        network_id=network.network_id,
        network=network.name,
        address=address,
        firewalls=firewall_ids,
        title=labelled.title,
        labels=labelled.labels,
    )
    await stored.put(transaction, reservation)
    await _record(asker, transaction, reservation, "reserved-address.add")
    return reservation


async def _check_no_gateway(queries: Queries, network: PrivateNetwork, address: str) -> None:
    """Refuse an address that a member uses as its gateway to a router.

    A VM that got this address would receive the outbound traffic of those members.
    """
    members = await stored_networks.members(queries, network.network_id)
    for member in await instances.get_many(queries, [membership.instance_id for membership in members]):
        nics = (nic for nic in member.entry.private_cards if nic.network_id == network.network_id)
        if any(nic.gateway == address and nic.router_id for nic in nics):
            problem = f"{address} is the gateway of instance {member.entry.name} in {network.name}"
            raise conflict(Code.ADDRESS_TAKEN, problem, "give another")


async def change(
    asker: Asker,
    transaction: Transaction,
    reservation: Reservation,
    relabel: LabelChange,
    *,
    firewalls: Sequence[str] | None,
) -> Reservation:
    """Change the title, the labels or the firewalls. An instance that already has the address is not changed."""
    firewall_ids = await _lock_firewalls(transaction, firewalls or (), owner=reservation.owner)
    current = await _lock_and_reread(transaction, reservation)
    labelled = relabel.applied_to(title=current.title, labels=current.labels)
    changed = replace(
        current,
        firewalls=current.firewalls if firewalls is None else firewall_ids,
        title=labelled.title,
        labels=labelled.labels,
    )
    await stored.put(transaction, changed)
    await _record(asker, transaction, changed, "reserved-address.set")
    return changed


async def remove(asker: Asker, transaction: Transaction, reservation: Reservation) -> None:
    """Free an address that no instance has."""
    current = await _lock_and_reread(transaction, reservation)
    if current.instance_id and (holder := await instances.get(transaction, current.instance_id)):
        problem = f"instance {holder.entry.name} has the reserved address {current.address}"
        raise conflict(Code.IN_USE, problem, f"let it leave {current.network}, or delete it")
    await stored.delete(transaction, current.reservation_id)
    await _record(asker, transaction, current, "reserved-address.remove")


async def find(queries: Queries, reservation_id: str, *, owner: str | None) -> Reservation:
    """Return an owner's reservation, or without an owner anybody's."""
    found = await stored.get(queries, reservation_id)
    if found is None or owner not in (None, found.owner):
        problem = f"no reserved address has the id {shown(reservation_id)}"
        fix = "`better-compute reserved-addresses list` shows them"
        raise refuse(Reason.NOT_FOUND, problem, fix=fix, customer_fix="choose one from the list")
    return found


async def firewalls_for(queries: Queries, join: Sequence[str], *, owner: str) -> list[str]:
    """Return the firewall ids of the reserved addresses among a new instance's `NETWORK=ADDRESS` requests."""
    found: set[str] = set()
    with_address = [request for request in join if "=" in request]
    networks_and_addresses = await private_networks.wished(queries, with_address, owner=owner)
    for network, address in networks_and_addresses:
        if reservation_id := (await stored.of_network(queries, network.network_id)).get(address):
            found.update((await find(queries, reservation_id, owner=owner)).firewalls)
    return sorted(found)


async def _lock_and_reread(transaction: Transaction, reservation: Reservation) -> Reservation:
    await stored_networks.lock(transaction, [reservation.network_id])
    return await find(transaction, reservation.reservation_id, owner=None)


async def _lock_firewalls(transaction: Transaction, names: Sequence[str], *, owner: str) -> list[str]:
    """Return the ids of the named firewalls, and lock them so that nobody removes them during the transaction."""
    await firewall_members.lock_owner_and_firewalls(transaction, owner)
    ids = set()
    for name in names:
        if not (found := await stored_firewalls.named(transaction, name.lower(), owner=owner)):
            raise firewall_members.not_found_error(name, owner=owner)
        ids.add(found[0].firewall_id)
    return sorted(ids)


async def _record(caller: Asker, queries: Queries, reservation: Reservation, action: str) -> None:
    details = {name: getattr(reservation, name) for name in ("owner", "address", "firewalls", "title")}
    target = f"network/{reservation.network}"
    await caller.context.record(queries, actor=caller.name, action=action, target=target, details=details)
