"""The additional IPv4 addresses of an order: floating addresses that stay with one instance, and end with it.

An *order* is a sale by a *shop*, which is an external billing system. The spec's `reference` is the shop's name for the
order. A shop *adopts* an instance when it attaches an order to one that already exists. An extra, or *ordered*, address
is recognised by its generated name. An instance's `entry` is its spec.
"""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network

from bettercompute.billing.order_coverage import FOREVER_MS
from bettercompute.capacity.placement import Demand
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services.instances import editing
from bettercompute.services.instances.rights import Actor, Asker
from bettercompute.services.network import floating_addresses, networks
from bettercompute.services.network.floating_adoption import interval_of
from bettercompute.store import catalog, intervals
from bettercompute.store import floating_addresses as stored
from bettercompute.store.controller_runs import now_ms
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.floating_addresses import Floating
from bettercompute.store.instances import Instance
from bettercompute.store.intervals import Change
from bettercompute.vms import changes, imports
from bettercompute.vms.network import floating

__all__: list[str] = []


def prefixes_of(instance: Instance) -> list[str]:
    """Return the addresses that were sold with an instance, the oldest first."""
    return [address.prefix for address in floating.list_ordered_addresses(instance.entry)]


async def restrict_placement(queries: Queries, needed: Demand, *, network: str, count: int) -> Demand:
    """Restrict a demand to the hosts on which a network's new instance can get `count` more addresses."""
    if (await networks.find(queries, network)).nat:  # the extra addresses then come from the only public network
        public = await floating_addresses.pools_for(queries, None, version=4, is_customer=False)
        if len(public) == 1:  # otherwise `add` refuses
            needed = await networks.restrict_to_reachable_hosts(queries, needed, [public[0].name])
            needed = await networks.restrict_to_hosts_with_free_ips(queries, needed, public[0].name, count=count)
    else:  # its own address comes from the same network
        needed = await networks.restrict_to_hosts_with_free_ips(queries, needed, network, count=1 + count)
    return replace(needed, capabilities=(*needed.capabilities, capabilities.INSTANCE_ADDRESSES))


async def add(asker: Asker, transaction: Transaction, instance: Instance) -> None:
    """Give an instance one more address from its own network, or if it is behind NAT from the only public one."""
    asker = replace(asker, over_quota=True)  # quotas do not apply, because the address is paid for
    name = floating.new_ordered_address_name(asker.context.world.ids.random_bytes)
    nic = instance.entry.networks[0]
    address = await floating_addresses.add(
        asker,
        transaction,
        name,
        owner=instance.entry.owner,
        network=None if nic.nat else nic.name,
        version=4,
        node_id=instance.node_id,
    )
    # A shop may sell only addresses of networks that some plan uses. The provider may keep the other networks for
    # itself.
    if asker.actor is Actor.SHOP and all(plan.network != address.network for plan in await catalog.plans(transaction)):
        raise conflict(
            Code.NETWORK_MISMATCH,
            f"no plan has the network {address.network}, so a shop cannot sell its addresses",
            f"add a plan with `--network {address.network}`",
            for_customer=f"no extra addresses are on sale for {instance.entry.name}: {ASK_PROVIDER}",
        )
    if floating.is_gateway(instance.entry, address.prefix):  # leased only if no other address is free
        problem = f"the network {address.network} has no free address but the gateway of {instance.entry.name}"
        customer_message = f"extra addresses are sold out at the moment: try again later, or {ASK_PROVIDER}"
        raise refuse(
            Reason.NO_ROOM, problem, code=Code.NO_FREE_ADDRESS, fix="add a range to it", for_customer=customer_message
        )
    await floating_addresses.assign(asker, transaction, address, instance)


async def convert_floating_addresses(asker: Asker, transaction: Transaction, instance: Instance, *, count: int) -> int:
    """Turn up to `count` of the instance's floating IPv4 addresses into extra addresses of its order.

    Only addresses that it had before a shop adopted it qualify. Return how many were converted.
    """
    older_addresses = (await _addresses_before_adoption(transaction, instance.entry))[:count]
    for address in older_addresses:
        await _make_ordered(asker, transaction, instance, address)
    return len(older_addresses)


async def _addresses_before_adoption(transaction: Transaction, spec: messages.InstanceSpec) -> list[Floating]:
    """Lock and return an adopted instance's floating IPv4 addresses that are older than its order."""
    unordered_prefixes = [
        ip_network(address.prefix) for address in spec.floating_addresses if not floating.is_ordered(address.name)
    ]
    if not (unordered_prefixes and spec.reference):
        return []
    history = await intervals.history(
        transaction, [spec.instance_id], from_ms=0, until_ms=await now_ms(transaction) + 1
    )
    billing_intervals = history.get(spec.instance_id, [])
    # An instance that was not imported and has always been billed under this order was never adopted.
    if not imports.is_imported(spec) and all(interval.reference == spec.reference for interval in billing_intervals):
        return []
    adopted_at_ms = min(
        (interval.since_ms for interval in billing_intervals if interval.reference == spec.reference),
        default=FOREVER_MS,  # nothing is billed under this order yet, so every address is older
    )
    found = [await stored.lock(transaction, prefix) for prefix in unordered_prefixes if prefix.version == 4]
    own = [address for address in found if address is not None and address.owner == spec.owner and not address.removing]
    return [address for address in own if address.created_at_ms <= adopted_at_ms]


async def _make_ordered(caller: Asker, transaction: Transaction, instance: Instance, address: Floating) -> None:
    """Rename a floating address so that it counts as part of the order, in the database, the billing and the spec."""
    name = floating.new_ordered_address_name(caller.context.world.ids.random_bytes)
    renamed = replace(address, name=name, address_id=floating.id_of(address.prefix, owner=address.owner, name=name))
    await stored.rename(transaction, renamed, former_id=address.address_id)
    await intervals.change(transaction, ended=[Change(interval_of(address))], begun=[Change(interval_of(renamed))])

    async def edit(_: Transaction, spec: messages.InstanceSpec, locked: Instance) -> None:
        for listed in spec.floating_addresses:
            if listed.prefix == str(address.prefix):
                listed.name = name
        changes.rewire(spec, locked.state)  # refuses an unusable instance, and keeps a shut-down guest stopped

    await editing.change(caller, transaction, instance, edit, verb="set")


async def release_all_but_oldest(asker: Asker, transaction: Transaction, instance: Instance, *, keep: int = 0) -> None:
    """Remove an instance's extra addresses, except the oldest `keep`."""
    found = await stored.get(transaction, [ip_network(prefix) for prefix in prefixes_of(instance)[keep:]])
    for address in found.values():
        if address.owner == instance.entry.owner:
            await floating_addresses.remove(editing.make_system_caller(asker.context, asker.name), transaction, address)
