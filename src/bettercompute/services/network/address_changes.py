"""Give an instance other addresses of its own. See docs/vms/networks.md.

The new addresses are leased at once. The instance also keeps its former addresses until the host has confirmed the new
spec, so no other instance can get either while the host is offline or rejects the spec.

A *lease* is an IP address or prefix from a network's pool. `first_leases` are those that an instance has from its own
network, without floating addresses.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import IPv4Interface, ip_network

from bettercompute.capacity import placement
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.instances import editing, rights
from bettercompute.services.instances.editing import Asker
from bettercompute.services.migration import relocation
from bettercompute.services.network import networks, private_networks
from bettercompute.store import capacity
from bettercompute.store import networks as pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.private_networks import nameservers_of
from bettercompute.vms import changes
from bettercompute.vms.network import floating, private_cards
from bettercompute.vms.network.addresses import Lease

__all__: list[str] = []


async def change(
    caller: Asker,
    transaction: Transaction,
    instance: Instance,
    *,
    addresses: Sequence[str] = (),
    network: str | None = None,
    next_versions: Collection[int] = (),
    restart: bool = False,
    retire: bool = False,
) -> Instance:
    """Give an instance these `addresses`, and the next free address of each IP version in `next_versions`.

    If `network` is not its current one, all its addresses change. With `retire`, its former public IPv4 address is
    removed from the network, so that no other instance gets it.
    """
    if caller.is_customer:  # otherwise a spammer could cycle through all addresses of the pool
        raise rights.provider_only_error(["addresses"])
    if not (addresses or next_versions or network):
        raise refuse(Reason.BAD_REQUEST, "nothing to change", fix="give `addresses`, `next_versions` or `network`")
    # `caller.labels` are the labels to which the token is limited.
    if retire and (not caller.is_admin or caller.labels):
        problem = "--retire changes a network, which takes an admin's token without labels"
        raise refuse(Reason.ACCESS_DENIED, problem, fix="leave it out, or ask an admin")

    async def edit(transaction: Transaction, spec: messages.InstanceSpec, locked: Instance) -> None:
        changes.check_usable(spec, locked.state)
        if retire:
            await pools.lock_all(transaction)
        former_nic = locked.entry.networks[0]
        former_leases = floating.first_leases(locked.entry)
        default_network = None if addresses else former_nic.name  # named addresses imply their network
        name, chosen = await networks.find_network_and_leases(transaction, addresses, name=network or default_network)
        await _check_next_versions(transaction, name, next_versions, chosen=chosen)
        is_same_network = name == former_nic.name
        kept = [lease for lease in former_leases if lease.version not in next_versions] if is_same_network else []
        chosen = [lease for lease in chosen if lease not in kept]
        if kept == former_leases and not next_versions and not chosen:  # it already has what was requested
            return

        await _check_host(transaction, locked, name, chosen)
        # This restarts a running guest, or refuses without `restart`.
        changes.change_cards(spec, locked.state, may_restart=restart, change="takes another address")
        await networks.replace_nic_addresses(transaction, spec, name, chosen=chosen, kept=kept, node_id=locked.node_id)
        # Make cloud-init configure the network again, but keep its instance id, which derives from the first addresses.
        spec.addresses_changed_at_ms = spec.changed_at_ms
        spec.original_addresses[:] = locked.entry.original_addresses or former_nic.addresses
        check_rest_fits(spec, await nameservers_of(transaction, locked.node_id))
        await private_networks.set_spec_nameservers(transaction, spec)
        if retire and not former_nic.nat:
            await _retire_former_ipv4(caller, transaction, spec, former=former_leases)

    # The audit log gets `verb`. The checks that may block a change treat this one like `set`.
    return await editing.change(caller, transaction, instance, edit, verb="change-address", counts_as="set")


async def _check_next_versions(
    transaction: Transaction, network: str, next_versions: Collection[int], *, chosen: Collection[Lease]
) -> None:
    """Refuse to pick the next free address of an IP version that was also named, or that the network lacks."""
    if both := {lease.version for lease in chosen}.intersection(next_versions):
        raise refuse(Reason.BAD_REQUEST, f"an IPv{min(both)} address was named: leave --ipv{min(both)} out")
    offered = {ip_range.version for ip_range in (await networks.find(transaction, network)).ranges}
    if missing := set(next_versions) - offered:
        fix = f"leave --ipv{min(missing)} out, or choose another network"
        raise conflict(Code.NETWORK_MISMATCH, f"the network {network} has no IPv{min(missing)} addresses", fix)


async def _retire_former_ipv4(
    caller: Asker, transaction: Transaction, spec: messages.InstanceSpec, *, former: Sequence[Lease]
) -> None:
    for lease in former:
        if lease.version == 4 and lease not in floating.first_leases(spec):
            await networks.retire(caller.context, transaction, lease, retired_by=caller.name)


async def _check_host(queries: Queries, instance: Instance, network: str, chosen: Collection[Lease]) -> None:
    """Refuse unless the instance's host has the needed capabilities, and meets the network's selector."""
    await relocation.check_claims(queries, instance, capabilities.INSTANCE_ADDRESS_CHANGE, "cannot change an address")
    for capability in await networks.capabilities_for(queries, network, chosen=chosen):
        await relocation.check_claims(queries, instance, capability, f"cannot use the network {network}")
    needed = await networks.requirements(queries, network)
    hosts = await capacity.hosts(
        queries, node_ids=[instance.node_id], label_keys={requirement.key for requirement in needed}
    )
    if not all(placement.meets(host, needed) for host in hosts):
        problem = f"the network {network} does not reach {instance.node_id}, the host of instance {instance.entry.name}"
        fix = "migrate the instance to a host that meets the network's selector, or choose another network"
        raise conflict(Code.NETWORK_MISMATCH, problem, fix)


def check_rest_fits(spec: messages.InstanceSpec, host_nameservers: Sequence[str]) -> None:
    """Refuse new addresses with which a public port, a floating address or a private network would stop working."""
    check_network_fits(spec, host_nameservers)
    for address in spec.floating_addresses:
        if floating.is_gateway(spec, ip_network(address.prefix)):
            problem = f"would have its floating address {address.name} as its gateway"
            raise _floating_address_error(spec, address, problem)


def check_network_fits(spec: messages.InstanceSpec, host_nameservers: Sequence[str]) -> None:
    """Like `check_rest_fits`, but accept a floating address as the gateway, which `networks.lease` avoids if it can."""
    name, leases = spec.name, floating.first_leases(spec)
    if spec.ports and not (spec.networks[0].nat and any(lease.version == 4 for lease in leases)):
        ports = ",".join(f"{port.protocol}/{port.guest_port}" for port in spec.ports)
        fix = f"first run `better-compute instances set {name} --unpublish {ports}`"
        problem = f"instance {name} has public ports, which need an IPv4 address behind NAT"
        raise conflict(Code.NETWORK_MISMATCH, problem, fix)
    for address in spec.floating_addresses:
        prefix = ip_network(address.prefix)
        if all(lease.version != prefix.version for lease in leases):
            problem = (
                f"would have no IPv{prefix.version} address to which its floating address {address.name} is routed"
            )
            raise _floating_address_error(spec, address, problem)
    # Compare each private NIC only with the public side, or it would overlap with itself.
    without_private_nics = messages.InstanceSpec(name=name, networks=spec.networks)
    for nic in spec.private_cards:
        try:
            subnet = IPv4Interface(nic.address).network
            private_cards.check_apart(without_private_nics, subnet, name=nic.name)
            private_cards.check_nameservers(without_private_nics, subnet, name=nic.name, of_host=host_nameservers)
        except Refused:
            fix = f"choose another network, or first run `better-compute instances set {name} --leave {nic.name}`"
            problem = f"the private network {nic.name} contains the new address or name server of instance {name}"
            raise conflict(Code.NETWORK_MISMATCH, problem, fix) from None


def _floating_address_error(spec: messages.InstanceSpec, address: messages.FloatingAddress, problem: str) -> Refused:
    fix = f"choose other addresses, or first run `better-compute addresses unassign {address.name}`"
    return conflict(Code.NETWORK_MISMATCH, f"instance {spec.name} {problem}", fix)
