"""Keep a private-only instance on the hosts of its plan's network. See docs/customers/locations.md.

Such an instance has no address of that network, but any floating IPs that it gets later come from there.

A *private-only* instance has no public address of its own. A network's selector says which hosts the network reaches.
`needed` lists what an instance requires of its host, and `entry` is the instance's spec.
"""

from __future__ import annotations

from dataclasses import replace

from bettercompute.billing.plans import Plan
from bettercompute.capacity.placement import Demand, Destination
from bettercompute.protocol.messages import InstanceSpec
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.network import networks
from bettercompute.store import catalog, instances
from bettercompute.store import networks as pools
from bettercompute.store.database import Queries
from bettercompute.store.instances import Instance
from bettercompute.store.networks import Network

__all__: list[str] = []


async def restrict_order_placement(queries: Queries, entry: InstanceSpec, needed: Demand) -> Demand:
    """Limit the hosts of a new instance."""
    if (network := await _plan_network(queries, entry)) is None:
        return needed
    needed = await _prefer_hosts_with_free_ips(queries, needed, network)
    return replace(needed, network=(*needed.network, *network.requirements))


async def _prefer_hosts_with_free_ips(queries: Queries, needed: Demand, network: Network) -> Demand:
    """Prefer the hosts on which the instance can get a floating IP, if the upstream binds addresses to hosts.

    A host whose addresses are sold out takes no public instances, so it tends to have the most room. It is not
    excluded, because many private-only instances never need an address.
    """
    restricted = await networks.restrict_to_hosts_with_free_ips(queries, replace(needed, only=()), network.name)
    return replace(needed, preferred_nodes=frozenset().union(*(node_ids for _, node_ids in restricted.only)))


async def restrict_migration_placement(
    queries: Queries, entry: InstanceSpec, needed: Demand, destination: Destination
) -> Demand:
    """Limit the target hosts of a migration or a recovery, unless the operator names one.

    If the network does not reach the instance's present host, the network's hosts are only preferred, not required. The
    instance's floating IPs or disks may be tied to hosts outside the network.
    """
    if destination.node_id or (network := await _network_of(queries, entry)) is None:
        return needed
    if await _is_outside(queries, entry.instance_id, network):
        return replace(needed, preferred=needed.preferred or network.requirements)
    return replace(needed, network=(*needed.network, *network.requirements))


async def check_plan_change(
    queries: Queries, held: Instance, plan: Plan, *, present: Plan | None, nat_with_public_plans: bool
) -> None:
    """Refuse to switch a private-only instance to a plan that could not be ordered for it on its present host.

    `held` is the instance, and `present` is its plan so far. A plan with the same network is always allowed.
    """
    name = held.entry.name
    if not held.entry.private_only or (present is not None and present.network == plan.network):
        return
    if (network := await pools.get(queries, plan.network)) is None:
        problem = f"the network {plan.network} of plan {plan.name} does not exist"
        customer_message = f"plan {plan.name} is not available at the moment: choose another plan"
        raise conflict(Code.PLAN_MISMATCH, problem, "add it, or choose another plan", for_customer=customer_message)
    if not nat_with_public_plans and (network.public_ipv6 or not network.nat):
        problem = f"instance {name} is private-only, and plan {plan.name} is only sold with public addresses"
        fix = "choose a plan behind NAT, or set `nat_with_public_plans` under [instances]"
        raise conflict(Code.PLAN_MISMATCH, problem, fix, customer_fix="choose another plan")
    if not await networks.list_hosts_with_access(queries, network, [held.node_id]):
        raise refuse(
            Reason.NO_ROOM,
            f"the network {network.name} of plan {plan.name} does not reach {held.node_id}, the host of {name}",
            fix="choose another plan, or first migrate the instance with --node",
            for_customer=f"plan {plan.name} is not sold where instance {name} is: choose another plan",
        )


async def _network_of(queries: Queries, spec: InstanceSpec) -> Network | None:
    """Return the network of a private-only instance's plan, if it exists and has a selector."""
    network = await _plan_network(queries, spec)
    return network if network is not None and network.selector else None


async def _plan_network(queries: Queries, spec: InstanceSpec) -> Network | None:
    if not (spec.private_only and spec.plan):
        return None
    plan = await catalog.plan(queries, spec.plan, version=spec.plan_version)
    return None if plan is None else await pools.get(queries, plan.network)


async def _is_outside(queries: Queries, instance_id: str, network: Network) -> bool:
    """Return whether `network` is that of the instance's stored plan, and does not reach the instance's host.

    A migration for a change of plan passes the new plan's network. If that differs from the stored plan's network, the
    result is False, so the new network is required.
    """
    instance = await instances.get(queries, instance_id)
    if instance is None or await _network_of(queries, instance.entry) != network:
        return False
    return not await networks.list_hosts_with_access(queries, network, [instance.node_id])
