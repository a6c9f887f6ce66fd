"""Add and remove floating addresses, and pass them between instances. See docs/vms/addresses.md.

Each request is a workflow of `reassignments`, whose subject is the address.

A *floating address* belongs to a customer rather than to an instance. An *ordered* one (an extra IP address) was sold
by a shop together with an instance. A *pool* is a network that gives out addresses. An `Asker` is the caller of a
request. A `Lease` is an address or a prefix that a network gives out. A `Use` records that an instance has it, and
lasts until the host confirms its release.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_network
from typing import Final

from bettercompute.billing.quotas import Holding
from bettercompute.capacity.placement import Demand
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services import owners, recovery
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import editing, engine, guards, labelling, rights, shop_orders, workflows
from bettercompute.services.instances.editing import Asker
from bettercompute.services.instances.rows import OUT_OF_STEP
from bettercompute.services.migration import relocation
from bettercompute.services.network import address_blocks, mac_specs, networks, reassignments
from bettercompute.services.network.floating_adoption import interval_of
from bettercompute.store import address_uses, catalog, customers, instance_workflows, instances, intervals
from bettercompute.store import floating_addresses as stored
from bettercompute.store import networks as pools
from bettercompute.store import shop_orders as shops
from bettercompute.store.address_uses import Use
from bettercompute.store.customers import Customer
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.floating_addresses import Floating, Step
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.store.intervals import Change
from bettercompute.store.networks import Network
from bettercompute.text.quoting import shown
from bettercompute.vms import changes, entries
from bettercompute.vms.labels import UNLABELLED, LabelChange, TitleAndLabels
from bettercompute.vms.network import addresses, floating
from bettercompute.vms.network.addresses import Lease
from bettercompute.workflows.data import ReassignmentData

__all__ = ["add", "assign", "find", "remove", "take_step"]

TYPE: Final = "address"


async def add(
    asker: Asker,
    transaction: Transaction,
    name: str,
    *,
    owner: str,
    network: str | None,
    version: int,
    asked: str = "",
    nat: bool = False,
    labelled: TitleAndLabels = UNLABELLED,
    node_id: str = "",
) -> Floating:
    """Give an owner an address of a public network: the address `asked`, or a free one for the host `node_id`."""
    address = await _add(
        asker, transaction, name, owner=owner, network=network, version=version, asked=asked, node_id=node_id
    )
    address = replace(_with_nat(address, nat), title=labelled.title, labels=labelled.labels)
    await stored.update(transaction, address)
    await intervals.change(transaction, begun=[Change(interval_of(address))])
    return address


async def reserve(asker: Asker, transaction: Transaction, wanted: messages.FloatingAddress, *, owner: str) -> None:
    """Add an address that is in the spec of a new import. Billing starts when the import finishes."""
    version = ip_network(wanted.prefix).version
    await _add(
        asker, transaction, wanted.name, owner=owner, network=wanted.network, version=version, asked=wanted.prefix
    )


async def _add(
    caller: Asker,
    transaction: Transaction,
    name: str,
    *,
    owner: str,
    network: str | None,
    version: int,
    asked: str,
    node_id: str = "",
) -> Floating:
    entries.check_owner(owner)
    if caller.is_customer and floating.is_ordered(name):
        raise conflict(Code.NAME_TAKEN, f"names like {name} are for addresses that a shop sells", "choose another")
    customer = await owners.admit(transaction, owner)
    requested: list[Lease] = []
    if asked:
        version = _version_of(asked, wants_ipv6=version == 6)
        requested = await _leases_meant_by(transaction, asked)
    if namesakes := await stored.named(transaction, name, owner=owner):
        fix = "wait until its last host has let go of it" if namesakes[0].removing else "remove it first"
        raise conflict(Code.NAME_TAKEN, f"there is an address {name} already", f"choose another name, or {fix}")
    pool = await _choose_pool(
        transaction, network, requested, version, customer=customer, is_customer=caller.is_customer, node_id=node_id
    )
    may_exceed_quota = caller.over_quota
    if not may_exceed_quota:
        await owners.check_quota(transaction, customer, Holding(floating=1, addresses=int(version == 4)))
    id_of = partial(floating.id_of, owner=owner, name=name)
    prefix = await networks.lease_floating(
        transaction,
        pool,
        version=version,
        among=requested,
        owner=owner,
        id_of=id_of,
        is_customer=caller.is_customer,
        node_id=node_id,
    )
    address = Floating(prefix=prefix, address_id=id_of(prefix), owner=owner, name=name, network=pool)
    if not await stored.insert(transaction, address):
        raise conflict(Code.NAME_TAKEN, f"the address {name} has just been added", "choose another name")
    await _record(caller, transaction, address, "add")
    return (await stored.get(transaction, [prefix]))[prefix]


def _version_of(asked: str, *, wants_ipv6: bool) -> int:
    """Return an address's IP version. Refuse an IPv4 address together with --ipv6."""
    version = addresses.leases_around(asked)[0].version
    if wants_ipv6 and version == 4:
        problem, fix = f"{asked} is no IPv6 address", "leave out --ipv6 or --address"
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix, customer_fix="choose IPv4, or name no address")
    return version


async def _leases_meant_by(queries: Queries, asked: str) -> list[Lease]:
    """Return the lease that a network has for an address, or else its /32, or its IPv6 /64 and /112."""
    if located := await networks.locate(queries, await pools.page(queries), asked):
        _, lease = located
        return [lease]
    return [lease for lease in addresses.leases_around(asked) if not addresses.is_single_ipv6_address(lease)]


async def find(queries: Queries, text: str, *, owner: str | None) -> Floating:
    """Return an owner's address by its name or IP address. Without an owner, the match must be unique."""
    found = await stored.named(queries, text.strip().lower(), owner=owner)
    with contextlib.suppress(Refused):  # the text is a name, and no IP address
        around = await stored.get(queries, addresses.leases_around(text))
        found += [address for address in around.values() if owner in (None, address.owner)]
    if len(found) > 1:
        raise conflict(Code.NAME_AMBIGUOUS, f"several owners have an address {text}", "add --owner")
    if not found:
        whose = f"{shown(owner)} has" if owner else "there is"
        raise refuse(Reason.NOT_FOUND, f"{whose} no address {shown(text)}: `better-compute addresses list` shows them")
    return found[0]


async def restrict_placement(queries: Queries, needed: Demand, names: Sequence[str], *, owner: str) -> Demand:
    """Restrict a new instance's demand to the hosts to which these addresses of its owner can be assigned."""
    if not (found := [await find(queries, name, owner=owner) for name in names]):
        return needed
    required = [capabilities.INSTANCE_ADDRESSES]
    if any(address.nat for address in found):
        required.append(capabilities.INSTANCE_FLOATING_NAT)
    needed = replace(needed, capabilities=(*needed.capabilities, *required))
    needed = await networks.restrict_to_reachable_hosts(queries, needed, {address.network for address in found})
    return await mac_specs.restrict_to_accepted_hosts(queries, needed, [address.prefix for address in found])


async def assign(
    asker: Asker,
    transaction: Transaction,
    address: Floating,
    instance: Instance | None,
    *,
    force: bool = False,
    nat: bool | None = None,
) -> None:
    """Assign an address to an instance, or unassign it. With `force`, it does not wait for its former hosts.

    `nat` is stored, and applies to later requests that omit it.
    """
    address = _with_nat(await _lock_for_request(asker, transaction, address), nat)
    if address.removing:
        raise conflict(Code.WRONG_STATE, f"the address {address.name} is being removed", "add another")
    if instance is not None:
        await _check_target(asker, transaction, address, instance)
        if not force:
            await recovery.check_addresses(transaction)
    target_id = "" if instance is None else instance.instance_id
    details = {} if instance is None else {"instance_id": target_id, "instance": instance.entry.name, "force": force}
    if instance is not None and address.nat:
        details["nat"] = True
    await _record(asker, transaction, address, "unassign" if instance is None else "assign", **details)
    await _request(asker, transaction, replace(address, target_id=target_id, forced=force))


async def remove(asker: Asker, transaction: Transaction, address: Floating) -> None:
    """Remove an address. Billing stops now, and it returns to its network when its last host has released it."""
    address = await _lock_for_request(asker, transaction, address, removes=True)
    if not address.removing:
        if asker.is_customer:
            await address_blocks.check_may_release(transaction, address.prefix)
        await intervals.change(transaction, ended=[Change(interval_of(address))])
        await _record(asker, transaction, address, "remove")
        await _request(asker, transaction, replace(address, target_id="", forced=False, removing=True))


async def label(asker: Asker, transaction: Transaction, address: Floating, change: LabelChange) -> None:
    """Change an address's title and labels."""
    address = await _lock(transaction, address)
    after = change.applied_to(title=address.title, labels=address.labels)
    await stored.update(transaction, replace(address, title=after.title, labels=after.labels))
    await labelling.audit_label_change(asker, transaction, TYPE, address, after)


async def pools_for(queries: Queries, customer: Customer | None, *, version: int, is_customer: bool) -> list[Network]:
    """Return the networks from which addresses can be added. A customer has those of its plans."""
    found = [network for network in await pools.page(queries) if not network.is_behind_nat(version)]
    if not is_customer:
        return found
    plan_networks = set() if customer is None else await _networks_of_plans(queries, customer)
    return [network for network in found if network.name in plan_networks]


async def _networks_of_plans(queries: Queries, customer: Customer) -> set[str]:
    """Return the networks of a customer's plans. For a shop's client, the plans of its instances count too."""
    plans = [await catalog.plan(queries, name) for name in customer.plans]
    # A shop's client has the shop's name prefix. With a `reference`, the shop sells the account as a whole instead.
    if not customer.reference and customer.name.startswith(await shops.list_customer_name_prefixes(queries)):
        live_instances = await instances.get_many(queries, await customers.live_instances(queries, customer.name))
        versions = {(instance.entry.plan, instance.entry.plan_version) for instance in live_instances}
        plans += (await catalog.plan_versions(queries, versions)).values()
    return {plan.network for plan in plans if plan is not None}


async def lock(transaction: Transaction, workflow: Workflow) -> Floating | None:
    """Lock the owner and the address of a workflow. See `engine.LockSubject`."""
    data = ReassignmentData.of(workflow.data)
    await owners.hold(transaction, data.owner)
    return await stored.lock(transaction, ip_network(data.resource))


async def resume(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> bool:
    """Take a step of a request, or end it if a newer one replaced it."""
    if (address := await lock(transaction, workflow)) is None or not address.follows(workflow):
        await instance_workflows.supersede(transaction, workflow.subject)
    else:
        wanted = replace(address, target_id=ReassignmentData.of(workflow.data).target_id)
        resource = _Address(editing.make_system_caller(context, workflow.asked_by), wanted)
        await _after_step(transaction, address, await reassignments.resume(transaction, workflow, resource))
    return False  # tells `engine` that no further step follows at once


async def take_step(context: ServiceContext, prefix: Lease) -> None:
    """Continue an address's current request.

    Release 0.3.0 stored requests in the address's row. Such a request is first turned into a workflow.
    """

    async def step(transaction: Transaction) -> None:
        for known in (await stored.get(transaction, [prefix])).values():
            await owners.hold(transaction, known.owner)
        if (address := await stored.lock(transaction, prefix)) is None:
            return
        if address.step is not Step.DONE:
            await _begin(context, transaction, address, asked_by=address.asked_by)
        for workflow in (await instance_workflows.latest_of(transaction, [address.subject])).values():
            await engine.take_step(context, transaction, workflow_id=workflow.workflow_id, types={TYPE: resume})

    await context.database.retrying(step)


async def _choose_pool(
    queries: Queries,
    name: str | None,
    requested: Sequence[Lease],
    version: int,
    *,
    customer: Customer | None,
    is_customer: bool,
    node_id: str,
) -> str:
    """Return the name of the network from which an address is taken, or refuse.

    It is the named one, or else the one with the requested address, the only one that reaches the host `node_id`, the
    best one for a customer, or the only one.
    """
    found = await pools_for(queries, customer, version=version, is_customer=is_customer)
    names = [network.name for network in found]
    containing = (network.name for network in found if any(map(network.contains, requested)))
    name = name or next(containing, None)
    if name is None and node_id:
        reaching = await _list_reaching_names(queries, _with_ip_version(found, version), node_id=node_id)
        name = reaching[0] if len(reaching) == 1 else None
    if name is None and is_customer and customer is not None:
        name = await _best_reaching_network(
            queries, _with_ip_version(found, version), owner=customer.name, version=version
        )
    if name in names or (name is None and len(names) == 1):
        return name or names[0]
    problem = "a floating address needs a public network" if name is None else f"{shown(name)} is no public network"
    problem += " of your plans" if is_customer else ""
    if names:
        among = f"one of {', '.join(names[:10])}"
        raise refuse(Reason.BAD_REQUEST, problem, fix=f"give --network with {among}", customer_fix=f"choose {among}")
    raise conflict(
        Code.NETWORK_MISMATCH,
        problem,
        "`better-compute networks add` adds one",
        for_customer="none of your plans has public addresses: contact support to add the address for you",
    )


def _with_ip_version(among: Sequence[Network], version: int) -> list[Network]:
    return [network for network in among if any(span.version == version for span in network.ranges)]


async def _list_reaching_names(queries: Queries, among: Sequence[Network], *, node_id: str) -> list[str]:
    return [network.name for network in among if await networks.list_hosts_with_access(queries, network, [node_id])]


async def _best_reaching_network(queries: Queries, among: Sequence[Network], *, owner: str, version: int) -> str | None:
    """Return the network that reaches the most of an owner's instances that have no public address.

    A tie is decided by the number of all its instances that a network reaches. None: all networks score the same, so
    the caller must choose.
    """
    if len({network.selector for network in among}) < 2:  # they all reach the same hosts
        return None
    hosts = await stored.count_owner_instances_by_host(queries, owner, version=version)
    scores = {}
    for network in among:
        counts = [hosts[node_id] for node_id in await networks.list_hosts_with_access(queries, network, hosts)]
        scores[network.name] = sum(without_address for without_address, _ in counts), sum(total for _, total in counts)
    return max(scores, key=scores.__getitem__) if len(set(scores.values())) > 1 else None


async def _lock_for_request(
    caller: Asker, transaction: Transaction, address: Floating, *, removes: bool = False
) -> Floating:
    """Lock an address and its owner, and refuse a customer who may not change it."""
    customer = await owners.hold(transaction, address.owner)
    if caller.is_customer:
        owners.check_active(customer, only_deletes=caller.only_deletes)
    held = await _lock(transaction, address)
    if caller.is_customer and floating.is_ordered(held.name):
        await _check_ordered(transaction, held, removes=removes)
    return replace(held, problem="")  # a new request clears the reason why the last one was given up


async def _check_ordered(queries: Queries, address: Floating, *, removes: bool) -> None:
    """Refuse a customer's change of an extra IP address, except the release of one that no shop bills."""
    [with_request] = await stored.fill_in_last_requests(queries, [address])
    uses = await address_uses.lasting(queries, [address.prefix])
    # Check the instance to which the address is being assigned, and those that have it.
    instance_ids = {with_request.target_id, *(use.instance_id for use in uses)}
    for instance in await instances.get_many(queries, sorted(instance_ids - {""})):
        if await shop_orders.is_billed(queries, instance.entry):
            problem = f"the address {address.name} is part of a server's order"
            raise refuse(Reason.ACCESS_DENIED, problem, code=Code.PROVIDER_ONLY, fix="change that in the shop")
    if not removes:
        problem = f"the address {address.name} is an extra IP address, which cannot be reassigned"
        raise refuse(Reason.ACCESS_DENIED, problem, code=Code.PROVIDER_ONLY, fix="release it, and add a floating IP")


async def _lock(transaction: Transaction, address: Floating) -> Floating:
    held = await stored.lock(transaction, address.prefix)
    if held is None or held.address_id != address.address_id:
        raise refuse(Reason.NOT_FOUND, f"the address {address.name} has just been removed: add another")
    return held


def _with_nat(address: Floating, nat: bool | None) -> Floating:
    if nat and address.prefix.version == 6:
        raise refuse(Reason.BAD_REQUEST, "one-to-one NAT is only for IPv4", fix="configure the address in the guest")
    return address if nat is None else replace(address, nat=nat)


async def _check_target(caller: Asker, queries: Queries, address: Floating, instance: Instance) -> None:
    """Refuse an instance that cannot get the address, or whose host lacks a capability or a route for it."""
    spec = instance.entry
    if spec.owner != address.owner:
        whose = f"of {address.owner}" if address.owner else "without an owner"
        problem = f"the address {address.name} is only for instances {whose}"
        raise conflict(Code.NETWORK_MISMATCH, problem, "choose one of those")
    changes.check_usable(spec, instance.state)
    if caller.is_customer:
        rights.check_not_suspended(spec)
        await address_blocks.check_not_evaded(queries, spec, address.prefix)
    if (workflow := await reassignments.find_running_migration(queries, instance)) is not None:
        raise workflows.busy(instance, workflow)
    floating.check_fits(spec, address.prefix, nat=address.nat)
    await relocation.check_claims(queries, instance, capabilities.INSTANCE_ADDRESSES, "takes no floating address")
    if address.nat:
        await relocation.check_claims(queries, instance, capabilities.INSTANCE_FLOATING_NAT, "has no one-to-one NAT")
    if addresses.is_single_ipv6_address(address.prefix):
        await relocation.check_claims(
            queries, instance, capabilities.INSTANCE_OLD_NETWORK, "takes no single IPv6 address"
        )
    await address_blocks.check_host_enforces_block(queries, instance, address.prefix)
    await _check_reached(caller, queries, address, instance)
    instead = f"add an address with --for-instance {spec.name}"
    await mac_specs.check_host(queries, [address.prefix], node_id=instance.node_id, instead=instead)


async def _check_reached(caller: Asker, queries: Queries, address: Floating, instance: Instance) -> None:
    """Refuse an address whose network does not reach an instance's host, and name the networks that do."""
    host, version = [instance.node_id], address.prefix.version
    if await networks.list_hosts_with_access(queries, await networks.find(queries, address.network), host):
        return
    customer = await customers.find(queries, address.owner)
    offered = await pools_for(queries, customer, version=version, is_customer=caller.is_customer)
    names = await _list_reaching_names(queries, _with_ip_version(offered, version), node_id=instance.node_id)
    instead = f"take an address from {' or '.join(names[:10])} instead" if names else "choose another instance"
    raise conflict(
        Code.NETWORK_MISMATCH,
        f"the network {address.network} does not reach the host of instance {instance.entry.name}",
        f"{instead}, or migrate the instance with --node to a host that meets the network's selector",
        customer_fix=instead if names else f"{instead}, or contact support",
    )


@dataclass(frozen=True, slots=True)
class _Address:
    """A locked address as a `reassignments.Resource`."""

    asker: Asker
    address: Floating

    def is_in(self, instance: Instance) -> bool:
        """Return whether an instance has the address. The target must also have the requested NAT mode."""
        address, spec = self.address, instance.entry
        uses_nat = floating.find_nat_address(spec) == address.prefix
        is_target = instance.instance_id == address.target_id
        return floating.has(spec, address.prefix) and (uses_nat == address.nat or not is_target)

    async def uses(self, queries: Queries) -> Sequence[Use]:
        return await address_uses.lasting(queries, [self.address.prefix])

    async def edit(self, transaction: Transaction, instance: Instance, *, keeps: bool) -> None:
        """Put the address into an instance's spec if `keeps`, or else take it out."""
        address = self.address

        async def edit(_: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
            for listed in [item for item in entry.floating_addresses if item.prefix == str(address.prefix)]:
                entry.floating_addresses.remove(listed)
            if keeps:
                floating.check_fits(entry, address.prefix, nat=address.nat)
                entry.floating_addresses.add(
                    name=address.name, network=address.network, prefix=str(address.prefix), nat=address.nat
                )
            changes.rewire(entry, held.state)  # refuses an unusable instance, and keeps a shut-down guest stopped

        if keeps:
            await _check_target(self.asker, transaction, address, instance)
        caller = self.asker
        # A forced request skips the wait for the old host's report after a restore, because that host may have failed
        # together with the database.
        if address.forced and not keeps:
            caller = replace(caller, overrules=[guards.unreported_host])
        await editing.change(caller, transaction, instance, edit, verb="set")


async def _request(caller: Asker, transaction: Transaction, wanted: Floating) -> None:
    """Begin a request, and take its first step at once. A refusal in that step is raised to the caller."""
    workflow = await _begin(caller.context, transaction, wanted, asked_by=caller.name)
    await _after_step(transaction, wanted, await reassignments.advance(transaction, workflow, _Address(caller, wanted)))


async def _begin(context: ServiceContext, transaction: Transaction, wanted: Floating, *, asked_by: str) -> Workflow:
    data = ReassignmentData(
        resource=str(wanted.prefix),
        owner=wanted.owner,
        target_id=wanted.target_id,
        forced=wanted.forced,
        removing=wanted.removing,
    )
    # The workflow has the request, so clear the columns in which release 0.3.0 stored it.
    await stored.update(transaction, replace(wanted, step=Step.DONE, target_id="", forced=False, asked_by=""))
    return await reassignments.begin(context, transaction, wanted.subject, data, asked_by=asked_by)


async def _after_step(transaction: Transaction, address: Floating, workflow: Workflow) -> None:
    # Reconcile the out-of-step hosts again, because a conflict over this address may have been the cause.
    await instances.mark_out_of_step(transaction, condition=OUT_OF_STEP)
    # A removal ends when the last host has released the address. Only then does it return to its network.
    if address.removing and workflow.state is not WorkflowState.RUNNING:
        await stored.delete(transaction, address.prefix)
        await pools.release(transaction, instance_id=address.address_id, released_by=address.owner or None)


async def _record(caller: Asker, queries: Queries, address: Floating, verb: str, **details: object) -> None:
    details |= {"owner": address.owner, "prefix": str(address.prefix), "network": address.network}
    target = f"address/{address.name}"
    await caller.context.record(queries, actor=caller.name, action=f"address.{verb}", target=target, details=details)
