"""Set, remove and show the MAC addresses of public IPv4 addresses. See docs/vms/mac-addresses.md.

Some upstream providers accept an IP address's packets only from one MAC address, and often only from one host. A
*binding* records that MAC address and host for an IP address. The *holder* is the instance that has the IP address.

An *import* copies a VM, its *source*, from another system into a new instance. An `Asker` is the caller of a request.
A `Lease` is one IP address, as a prefix. A host *claims* a capability if its daemon has it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import recovery
from bettercompute.services.capacity import room
from bettercompute.services.instances import editing
from bettercompute.services.instances.editing import Asker
from bettercompute.services.network import mac_specs, networks, reassignments
from bettercompute.services.unknown_node import no_node
from bettercompute.store import address_uses, floating_addresses, instances, nat_port_leases, nodes
from bettercompute.store import mac_addresses as stored
from bettercompute.store import networks as pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.networks import Network
from bettercompute.vms import changes, imports
from bettercompute.vms.network import addresses, blocks, mac_addresses
from bettercompute.vms.network.addresses import Lease
from bettercompute.vms.network.mac_addresses import Binding, BindingRequest
from bettercompute.vms.states import State

__all__: list[str] = []


class BindingDetails(NamedTuple):
    """A binding, with what uses it."""

    binding: Binding
    network: str
    """Empty: the address is in none."""
    holder: Instance | None
    problem: str
    """Why the upstream drops the holder's packets. Empty: it does not."""


async def set_all(
    asker: Asker,
    transaction: Transaction,
    wishes: Sequence[BindingRequest],
    *,
    network: str = "",
    reserve: bool = False,
) -> list[Binding]:
    """Store all bindings or none. The caller must then call `apply_to_instances`.

    A MAC address has one host, so the result also has the other bindings with the same MAC addresses.

    Addresses that are in no network are added to `network`. With `reserve`, none of the addresses is assigned
    automatically; an instance must request it explicitly.
    """
    leases = sorted({request.address for request in wishes})
    await _lock(transaction, leases)
    await _check_public(asker, transaction, leases, network=network)
    if reserve:
        await _reserve(asker, transaction, leases)
    named_hosts = sorted({request.node_id for request in wishes if request.node_id})
    if unknown := set(named_hosts) - {node.node_id for node in await nodes.existing(transaction, node_ids=named_hosts)}:
        raise await no_node(transaction, sorted(unknown))
    known = await stored.get(transaction, leases)
    involved_macs = {request.mac_address for request in wishes if request.mac_address}
    involved_macs |= {binding.mac_address for binding in known.values()}
    known |= {binding.address: binding for binding in await stored.list_by_mac_addresses(transaction, involved_macs)}
    holder_hosts = {lease: holder.node_id for lease, holder in (await _holders(transaction, leases)).items()}
    resolved = mac_addresses.resolve_bindings(wishes, known, holder_hosts)
    incapable_hosts = {
        host for host in set(holder_hosts.values()) if not await room.claims(transaction, host, mac_specs.CAPABILITY)
    }
    for binding in resolved:
        if (node_id := holder_hosts.get(binding.address, "")) in incapable_hosts:
            raise mac_specs.incapable_host_error(binding, node_id)
    changed = [binding for binding in resolved if known.get(binding.address) != binding]
    await _check_migrations(transaction, changed)
    requested = set(leases)
    # Also store unchanged bindings that the operator has named, so that they no longer belong to an import.
    await stored.put(
        transaction,
        [binding for binding in resolved if binding.address in requested or known.get(binding.address) != binding],
    )
    for binding in changed:
        await _record(asker, transaction, "set", binding, before=known.get(binding.address))
    return resolved


async def remove(asker: Asker, lease: Lease) -> None:
    """Remove a binding, so that the address's packets use the host's MAC address again.

    If its instance is busy, the request must be repeated to update the instance.
    """

    async def remove_binding(transaction: Transaction) -> bool:
        """Return whether the address had a binding, in the database or in its instance's spec."""
        await _lock(transaction, [lease])
        if binding := (await stored.get(transaction, [lease])).get(lease):
            await stored.delete(transaction, [lease])
            await _record(asker, transaction, "remove", binding)
            return True
        # A repeated request finds no binding, but may still have to update the instance.
        return any(_is_outdated(holder, lease, None) for holder in (await _holders(transaction, [lease])).values())

    if not await asker.context.database.retrying(remove_binding):
        problem = f"{lease.network_address} has no MAC address of its own"
        raise refuse(Reason.NOT_FOUND, problem, fix="`better-compute mac-addresses list` shows those that have")
    if failures := await apply_to_instances(asker, [lease]):
        why = next(iter(failures.values()))
        raise conflict(
            Code.INSTANCE_BUSY, f"it is removed, but its instance still uses it ({why})", "repeat this later"
        )


async def apply_to_instances(asker: Asker, leases: Collection[Lease]) -> dict[str, str]:
    """Update the instances that have these addresses. Return the reason for each failure, by instance id.

    Each instance gets its own transaction, because hosts must be locked before networks, and so that one failure does
    not block the others.
    """
    database = asker.context.database
    holders, found = await _holders(database, leases), await stored.get(database, leases)
    outdated = {
        holder.instance_id: holder for lease, holder in holders.items() if _is_outdated(holder, lease, found.get(lease))
    }
    failures = {}
    for instance_id, instance in outdated.items():
        try:
            await database.retrying(
                partial(editing.change, asker, instance=instance, edit=_copy_bindings_to_spec, verb="set")
            )
        except Refused as refusal:
            failures[instance_id] = refusal.message
    return failures


async def show(
    queries: Queries, bindings: Sequence[Binding], *, reports_outdated_specs: bool = True
) -> list[BindingDetails]:
    """Return bindings with their networks and their instances.

    Pass `reports_outdated_specs=False` before `apply_to_instances` has run: until then, outdated specs are expected.
    """
    all_networks = await pools.page(queries)
    holders = await _holders(queries, [binding.address for binding in bindings])
    found = []
    for binding in bindings:
        holder = holders.get(binding.address)
        problem = ""
        if holder is not None:
            problem = _wrong_host_warning(binding, holder)
            if not problem and reports_outdated_specs:
                problem = _outdated_spec_warning(binding, holder)
        found.append(BindingDetails(binding, _network_of(binding.address, all_networks), holder, problem))
    return found


async def prepare_import(
    transaction: Transaction, leases: Sequence[Lease], mac_address: str, *, node_id: str | None
) -> list[Lease]:
    """Bind an import's addresses to the source's MAC address, so that placement respects the bindings.

    Return the addresses that had no binding before, and pass them to `bind_import` when the host is known.
    """
    if not (mac_address and leases):
        problem = "--upstream-mac needs the source's MAC address and its public IPv4 address"
        raise refuse(Reason.BAD_REQUEST, problem, fix="give --address with the one that the source has")
    known = await stored.get(transaction, leases)
    for binding in known.values():
        if binding.mac_address != mac_address:
            fix = "leave --upstream-mac out, or correct that with `better-compute mac-addresses set`"
            raise conflict(Code.NETWORK_MISMATCH, f"{binding}, and the source has {mac_address}", fix)
    if new := [lease for lease in leases if lease not in known]:
        others = {
            binding.address: binding for binding in await stored.list_by_mac_addresses(transaction, [mac_address])
        }
        if others:  # a MAC address has one host, so the new bindings must agree with its existing ones
            found = mac_addresses.resolve_bindings(
                [BindingRequest(lease, mac_address, node_id) for lease in new], others, {}
            )
            await stored.put(transaction, [binding for binding in found if binding.address in new])
        else:
            await stored.put(transaction, [Binding(lease, mac_address, node_id or "") for lease in new])
    return new


async def bind_import(asker: Asker, transaction: Transaction, leases: Sequence[Lease], instance: Instance) -> None:
    """Bind the addresses from `prepare_import` to the import's host.

    The instance's spec gets the MAC addresses when the import finishes, at the latest.
    """
    await mac_specs.check_host(transaction, leases, node_id=instance.node_id)
    found = [binding._replace(node_id=instance.node_id) for binding in (await stored.get(transaction, leases)).values()]
    await stored.put(transaction, found, import_id=instance.instance_id)
    for binding in found:
        await _record(asker, transaction, "set", binding)


async def unbind_import(asker: Asker, transaction: Transaction, instance: Instance) -> None:
    """Undo `bind_import`, unless the import is finished."""
    if imports.is_unfinished(instance.entry):
        leases = blocks.public_leases(instance.entry)
        for binding in await stored.delete_imported(transaction, leases, import_id=instance.instance_id):
            await _record(asker, transaction, "remove", binding)


async def of_instance(queries: Queries, instance: Instance) -> dict[Lease, Binding | None]:
    """Return an instance's public IPv4 addresses, each with its binding."""
    leases = [lease for lease in blocks.public_leases(instance.entry) if lease.version == 4]
    found = await stored.get(queries, leases)
    return {lease: found.get(lease) for lease in leases}


async def import_warnings(
    queries: Queries, instance: Instance, found: Mapping[Lease, Binding | None], *, choice: bool | None, is_named: bool
) -> list[str]:
    """Return each sign that the upstream would drop an import's packets.

    `found` is from `of_instance`. `choice` is True for --upstream-mac, False for --no-upstream-mac, and else None.
    `is_named`: the addresses are the source's, and not the next free ones.
    """
    if not imports.is_unfinished(instance.entry):
        return _finished_import_warnings(found) if choice else []
    nic = instance.entry.networks[0]
    warnings = [
        problem for binding in found.values() if binding and (problem := _wrong_host_warning(binding, instance))
    ]
    if choice is not None:  # the operator has decided, so the guesses below are not needed
        return warnings
    # The source's MAC address is bound to IP addresses, and the import has none of them.
    source_bindings = await stored.list_by_mac_addresses(queries, [nic.mac_address])
    if source_bindings and set(source_bindings).isdisjoint(found.values()):
        address = min(source_bindings).address.network_address
        fix = f"if that is the source's, {imports.fix_for_unfinished_import(instance.entry)} with --address {address}"
        return [*warnings, f"{min(source_bindings)}, but the import does not have that address: {fix}"]
    if not is_named:
        return warnings + _free_address_warnings(nic.mac_address, found)
    mismatched = (binding for binding in found.values() if binding and binding.mac_address != nic.mac_address)
    warnings += [
        f"{binding}, and the source has {nic.mac_address}: check that the upstream agrees" for binding in mismatched
    ]
    if not (unbound := [str(lease.network_address) for lease, binding in found.items() if binding is None]):
        return warnings
    # An unbound address is a problem only if something suggests that this upstream filters by MAC address.
    network = await pools.get(queries, nic.name)
    if mac_addresses.is_from_provider(nic.mac_address):
        evidence = f"its MAC address {nic.mac_address} looks like one from the upstream"
    elif network is not None and await stored.list_in_ranges(queries, network.ranges):
        evidence = f"other addresses of the network {nic.name} have their own MAC addresses"
    else:
        return warnings
    fix = "give --upstream-mac to use the source's, or --no-upstream-mac"
    return [*warnings, f"{evidence}, but {' and '.join(unbound)} would leave with the host's MAC address: {fix}"]


def _finished_import_warnings(found: Mapping[Lease, Binding | None]) -> list[str]:
    """Warn that --upstream-mac has no effect on a finished import.

    It binds nothing, because the operator may have changed or removed a MAC address since.
    """
    if not (unbound := [str(lease.network_address) for lease, binding in found.items() if binding is None]):
        return []
    problem = f"the import is finished, so --upstream-mac gives {' and '.join(unbound)} no MAC address"
    return [f"{problem}: if the upstream expects one, use `better-compute mac-addresses set`"]


def _free_address_warnings(mac_address: str, found: Mapping[Lease, Binding | None]) -> list[str]:
    """Warn if the import got a new IP address, although its MAC address seems bound to the source's IP address."""
    is_kept = any(binding and binding.mac_address == mac_address for binding in found.values())
    if is_kept or not (found and mac_addresses.is_from_provider(mac_address)):
        return []
    evidence = (
        f"its MAC address {mac_address} looks like one from the upstream, but the source's IP address is not known"
    )
    return [
        f"{evidence}: to keep both, name that with --address and add --upstream-mac, or else give --no-upstream-mac"
    ]


async def _lock(transaction: Transaction, leases: Sequence[Lease]) -> None:
    """Wait for requests that are assigning these addresses, so that `apply_to_instances` finds their instances."""
    await recovery.check_addresses(transaction)  # refuses after a database restore, until the hosts have reported
    for prefix in sorted(await floating_addresses.get(transaction, leases)):
        await floating_addresses.lock(transaction, prefix)
    await pools.lock_all(transaction)
    all_networks = await pools.page(transaction)
    for name in sorted({_network_of(lease, all_networks) for lease in leases} - {""}):
        await pools.lock(transaction, name)


async def _check_public(caller: Asker, transaction: Transaction, leases: Sequence[Lease], *, network: str) -> None:
    """Refuse an address that no VM can have as a public one. Add the addresses that are in no network to `network`."""
    all_networks = await pools.page(transaction)
    host_by_nat_address = {
        str(prefix): node_id for prefix, node_id in (await nat_port_leases.nat_addresses(transaction)).items()
    }
    behind_nat = {network.name for network in all_networks if network.nat}
    missing = []
    for lease in leases:
        address, name = lease.network_address, _network_of(lease, all_networks)
        if node_id := host_by_nat_address.get(str(lease)):
            fix = "leave it out, and set `nat_mac_addresses` under [instances] in that host's configuration"
            raise conflict(Code.ADDRESS_TAKEN, f"{node_id} uses {address} for NAT", fix)
        if (name or network) in behind_nat:
            problem = f"the network {name or network} is behind NAT, so the upstream would never see {address}"
            raise conflict(Code.NETWORK_MISMATCH, problem, "use a public network")
        if not name:
            missing.append(addresses.span_of(lease))
    if missing and not network:
        more = f" and {len(missing) - 1} more are" if len(missing) > 1 else " is"
        fix = "give --network NAME, which adds such addresses to that network"
        raise conflict(Code.NETWORK_MISMATCH, f"{missing[0].first}{more} in no network", fix)
    if ranges := addresses.merge_ranges(missing):
        await networks.extend(caller.context, transaction, network, ranges, changed_by=caller.name)


async def _reserve(caller: Asker, transaction: Transaction, leases: Sequence[Lease]) -> None:
    all_networks = await pools.page(transaction)
    spans: dict[str, list[addresses.Range]] = {}
    for lease in leases:
        spans.setdefault(_network_of(lease, all_networks), []).append(addresses.span_of(lease))
    for name, reserved in sorted(spans.items()):
        await networks.extend(caller.context, transaction, name, (), reserve=reserved, changed_by=caller.name)


async def _check_migrations(queries: Queries, bindings: Sequence[Binding]) -> None:
    """Refuse a binding that a running migration would break, because the migration has already chosen its host."""
    holders = await _holders(queries, [binding.address for binding in bindings])
    for binding in bindings:
        if (holder := holders.get(binding.address)) is None:
            continue
        move = await reassignments.find_running_migration(queries, holder)
        # A migration's `node_ids` are its source and its target.
        if move is None or move.cancelled_by or (target := move.node_ids[1]) == holder.node_id:
            continue  # no migration will take the instance to another host any more
        if not binding.allows(target):
            name, address = holder.entry.name, binding.address.network_address
            problem = f"instance {name} is migrating to {target}, from which the upstream would not accept {address}"
            raise conflict(Code.INSTANCE_BUSY, problem, f"give --node {target}, or cancel the migration first")
        if not await room.claims(queries, target, mac_specs.CAPABILITY):
            raise mac_specs.incapable_host_error(binding, target)


def _network_of(lease: Lease, among: Sequence[Network]) -> str:
    span = addresses.span_of(lease)
    return next((network.name for network in among if any(map(span.overlaps, network.ranges))), "")


async def _holders(queries: Queries, leases: Collection[Lease]) -> dict[Lease, Instance]:
    uses = await address_uses.lasting(queries, list(leases))
    found = await instances.get_many(queries, sorted({use.instance_id for use in uses}))
    living = (instance for instance in found if instance.state not in {State.DELETING, State.DELETED})
    wanted = set(leases)
    return {lease: instance for instance in living for lease in blocks.public_leases(instance.entry) if lease in wanted}


def _is_outdated(holder: Instance, lease: Lease, binding: Binding | None) -> bool:
    """Return whether the holder's spec differs from the binding.

    An unfinished import does not count: its spec cannot change, and gets its MAC addresses at the finish.
    """
    carried = mac_addresses.mac_addresses_by_lease(holder.entry).get(lease)
    wanted = None if binding is None else binding.mac_address
    return not imports.is_unfinished(holder.entry) and carried != wanted


def _wrong_host_warning(binding: Binding, holder: Instance) -> str:
    """Return a warning if the binding does not allow the holder's host, or else ""."""
    if binding.allows(holder.node_id):
        return ""
    problem = f"{binding}, and instance {holder.entry.name} is on {holder.node_id}"
    return f"{problem}: migrate the instance, or correct the host with `better-compute mac-addresses set`"


def _outdated_spec_warning(binding: Binding, holder: Instance) -> str:
    """Return a warning if the holder's spec lacks the binding's MAC address, or else ""."""
    if not _is_outdated(holder, binding.address, binding):
        return ""
    address = binding.address.network_address
    fix = f"run `better-compute mac-addresses set {address} {binding.mac_address}`"
    return f"instance {holder.entry.name} has not got the MAC address of {address}: {fix}"


async def _copy_bindings_to_spec(transaction: Transaction, spec: messages.InstanceSpec, held: Instance) -> None:
    await mac_specs.refresh(transaction, spec)
    if mac_addresses.mac_addresses_by_lease(spec) != mac_addresses.mac_addresses_by_lease(held.entry):
        changes.rewire(spec, held.state)  # refuses an unusable instance, and keeps a shut-down guest stopped


async def _record(
    caller: Asker, queries: Queries, verb: str, binding: Binding, *, before: Binding | None = None
) -> None:
    details: dict[str, object] = {"mac_address": binding.mac_address, "node_id": binding.node_id}
    if before is not None:
        details["before"] = {"mac_address": before.mac_address, "node_id": before.node_id}
    action, target = f"mac-address.{verb}", f"address/{binding.address.network_address}"
    await caller.context.record(queries, actor=caller.name, action=action, target=target, details=details)
