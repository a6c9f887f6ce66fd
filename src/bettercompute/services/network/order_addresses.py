"""The additional IPv4 addresses of an order: floating addresses that stay with one instance, and end with it."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network

from bettercompute.capacity.placement import Demand
from bettercompute.protocol import capabilities
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services.instances import editing
from bettercompute.services.instances.rights import Actor, Asker
from bettercompute.services.network import floating_addresses, networks
from bettercompute.store import catalog
from bettercompute.store import floating_addresses as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms.network import floating

__all__: list[str] = []


def prefixes_of(instance: Instance) -> list[str]:
    """Return the addresses that were sold with an instance, the oldest first."""
    return [one.prefix for one in floating.ordered(instance.entry)]


async def steer(queries: Queries, needed: Demand, *, network: str) -> Demand:
    """Return a demand that only hosts meet on which a new instance in a network can get addresses from `add`."""
    if (await networks.find(queries, network)).nat:
        public = await floating_addresses.pools_for(queries, None, version=4, is_customer=False)
        if len(public) == 1:  # otherwise `add` refuses
            needed = await networks.steer(queries, needed, [public[0].name])
    return replace(needed, capabilities=(*needed.capabilities, capabilities.INSTANCE_ADDRESSES))


async def add(asker: Asker, transaction: Transaction, instance: Instance) -> None:
    """Give an instance one more address of its own network. Behind NAT, it is of the only public network."""
    asker = replace(asker, over_quota=True)  # quotas limit what a customer takes, and this is paid for
    name, nic = floating.ordered_name(asker.context.world.ids.random_bytes), instance.entry.networks[0]
    address = await floating_addresses.add(
        asker, transaction, name, owner=instance.entry.owner, network=None if nic.nat else nic.name, version=4
    )
    # Only a plan opens a network to shops. The provider may keep the others for itself.
    if asker.actor is Actor.SHOP and all(plan.network != address.network for plan in await catalog.plans(transaction)):
        raise conflict(
            Code.NETWORK_MISMATCH,
            f"no plan has the network {address.network}, so a shop cannot sell its addresses",
            f"add a plan with `--network {address.network}`",
            for_customer=f"no extra addresses are on sale for {instance.entry.name}: {ASK_PROVIDER}",
        )
    if floating.is_gateway(instance.entry, address.prefix):  # a network gives that only if it has no other
        problem = f"the network {address.network} has no free address but the gateway of {instance.entry.name}"
        told = f"extra addresses are sold out at the moment: try again later, or {ASK_PROVIDER}"
        raise refuse(Reason.NO_ROOM, problem, code=Code.NO_FREE_ADDRESS, fix="add a range to it", for_customer=told)
    await floating_addresses.assign(asker, transaction, address, instance)


async def release(asker: Asker, transaction: Transaction, instance: Instance, *, keep: int = 0) -> None:
    """Remove all but the oldest `keep` addresses."""
    found = await stored.get(transaction, [ip_network(one) for one in prefixes_of(instance)[keep:]])
    for address in found.values():
        if address.owner == instance.entry.owner:
            await floating_addresses.remove(editing.system(asker.context, asker.name), transaction, address)
