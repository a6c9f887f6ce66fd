"""Let an instance join and leave private networks, and publish and unpublish its ports.

In this module, `entry` is the spec that is being edited, and `held` is the locked instance before the edit. A spec's
`private_cards` are its NICs in private networks. `claims` and `check_claims` test whether a host has a capability.
`steer` restricts a demand to the hosts that can provide the networks or ports.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from bettercompute.capacity.placement import Demand
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.capacity import room
from bettercompute.services.instances import editing
from bettercompute.services.instances.editing import Asker
from bettercompute.services.migration import relocation
from bettercompute.services.network import ports, private_networks
from bettercompute.store import firewall_sources
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.private_networks import PrivateNetwork
from bettercompute.vms import changes
from bettercompute.vms.network import floating, private_cards
from bettercompute.vms.states import State

__all__ = ["connect", "demand", "publish"]


async def demand(
    asker: Asker, queries: Queries, needed: Demand, *, owner: str, join: Sequence[str], publish: Sequence[str]
) -> Demand:
    """Return what a new instance needs with these networks and ports."""
    if join:
        _check_unscoped(asker)
        networks_and_addresses = await private_networks.wished(queries, join, owner=owner)
        wanted = [network for network, _ in networks_and_addresses]
        required = _capabilities_to_join(join, wanted)
        needed = replace(
            await private_networks.steer(queries, needed, [network.network_id for network in wanted]),
            runtime=needed.runtime or private_networks.RUNTIME,
            capabilities=(*needed.capabilities, *required),
        )
    return await ports.steer(queries, needed, count=len(publish)) if publish else needed


def _capabilities_to_join(requests: Sequence[str], networks: Sequence[PrivateNetwork]) -> list[str]:
    """Return the capabilities that a host needs for these requests to join, each of which names one of `networks`."""
    required = [capabilities.INSTANCE_PRIVATE_NETWORKS]
    if any(network.mtu != private_cards.MTU for network in networks):
        required.append(capabilities.INSTANCE_PRIVATE_MTU)
    if any(_is_filtered(request, network) for request, network in zip(requests, networks, strict=True)):
        required.append(capabilities.INSTANCE_PRIVATE_FILTER)
    if any(network.further_subnets for network in networks):  # this capability also covers several subnets
        required.append(capabilities.INSTANCE_PRIVATE_ONLY)
    return required


def _is_filtered(request: str, network: PrivateNetwork) -> bool:
    """Return whether a new NIC is filtered. A request's own options take precedence over the network's default."""
    options = private_cards.parse_filtering_options(request)
    return network.filtered if options is None else options.filtered


async def may_have_single_nic(queries: Queries, entry: messages.InstanceSpec, *, node_id: str) -> bool:
    """Return whether a new instance can do without a NIC behind NAT. An imported one keeps its devices."""
    is_imported = entry.HasField("kept_devices") or entry.networks[0].imported
    has_ipv4 = any(lease.version == 4 for lease in floating.first_leases(entry))
    if not entry.private_only or is_imported or not has_ipv4:
        return False
    return await room.claims(queries, node_id, capabilities.INSTANCE_SINGLE_NIC)


async def publish(
    asker: Asker, transaction: Transaction, instance: Instance, *, add: Sequence[str], remove: Sequence[str]
) -> Instance:
    """Unpublish some ports, and publish others. No guest is restarted for it."""

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        ports.unpublish(entry, remove)
        if add:
            await relocation.check_claims(transaction, held, capabilities.INSTANCE_PORTS, "publishes no ports")
            await ports.publish(transaction, entry, add, node_id=held.node_id)
        if entry.ports != held.entry.ports or held.state in (State.DELETING, State.DELETED):
            changes.rewire(entry, held.state)  # keeps the power state, and refuses a deleted instance

    values = {name: list(texts) for name, texts in (("publish", add), ("unpublish", remove)) if texts}
    return await editing.change(asker, transaction, instance, edit, verb="set", details={"values": values})


async def connect(
    asker: Asker,
    transaction: Transaction,
    instance: Instance,
    *,
    join: Sequence[str],
    leave: Sequence[str],
    restart: bool,
) -> Instance:
    """Join and leave private networks. The NICs of a running guest change only with `restart`."""
    details = {"values": {name: list(names) for name, names in (("join", join), ("leave", leave)) if names}}

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        await private_networks.leave(transaction, entry, leave)
        if join:
            _check_unscoped(asker)
            capability, missing_requirement = capabilities.INSTANCE_PRIVATE_NETWORKS, "has no private networks"
            await relocation.check_claims(transaction, held, capability, missing_requirement, package="wireguard-tools")
            await private_networks.join(transaction, entry, join, node_id=held.node_id)
            await _check_host_supports_nics(transaction, held, entry.private_cards)
        await _update_default_route(transaction, entry, held)
        if _have_nics_changed(held.entry, entry) or held.state in (State.DELETING, State.DELETED):
            # This restarts a running guest. It refuses without `restart`, and refuses a deleted instance.
            changes.change_cards(entry, held.state, may_restart=restart)
            await private_networks.set_spec_nameservers(transaction, entry, had=held.entry.private_cards)
        elif entry.private_cards == held.entry.private_cards:
            # The instance has left and rejoined the same networks. Its spec is unchanged and will not be written, so
            # queue the host and write the audit record here.
            await room.mark(transaction, [held.node_id])
            await firewall_sources.record_member_changes(transaction, [held.instance_id])
            await editing.record(asker, transaction, entry, node_id=held.node_id, verb="set", details=details)
        else:
            changes.rewire(entry, held.state)  # keeps the power state: the NICs' other settings need no restart

    return await editing.change(asker, transaction, instance, edit, verb="set", details=details)


async def _check_host_supports_nics(queries: Queries, instance: Instance, nics: Sequence[messages.PrivateCard]) -> None:
    """Refuse private NICs with a feature that the instance's host lacks."""
    if any(nic.mtu for nic in nics):  # 0 stands for the default MTU
        problem = f"has only private networks with the MTU {private_cards.MTU}"
        await relocation.check_claims(queries, instance, capabilities.INSTANCE_PRIVATE_MTU, problem)
    if any(nic.other_ranges for nic in nics):
        problem = "has only private networks with one subnet"
        await relocation.check_claims(queries, instance, capabilities.INSTANCE_PRIVATE_ONLY, problem)
    if any(nic.filtered for nic in nics):
        problem = "cannot filter private NICs"
        await relocation.check_claims(queries, instance, capabilities.INSTANCE_PRIVATE_FILTER, problem)


def _have_nics_changed(before: messages.InstanceSpec, after: messages.InstanceSpec) -> bool:
    """Return whether the private NICs differ in a way for which a running guest must restart."""
    old = [(_addressing(nic), nic.slot, nic.mtu, nic.mac_address) for nic in before.private_cards]
    new = [(_addressing(nic), nic.slot, nic.mtu, nic.mac_address) for nic in after.private_cards]
    return old != new


def _addressing(nic: messages.PrivateCard) -> tuple[str, str, str]:
    """Return a NIC's network, IP address and gateway. The address alone is ambiguous, as networks may share a range."""
    # By name: a network that a restored database has forgotten may have been added again under another id.
    return nic.name, nic.address, nic.gateway


async def _update_default_route(queries: Queries, spec: messages.InstanceSpec, held: Instance) -> None:
    """Update the gateway after a change of private networks.

    If the primary NIC changes, cloud-init must configure the network again, or the guest would be unreachable.
    """
    if list(map(_addressing, spec.private_cards)) == list(map(_addressing, held.entry.private_cards)):
        return
    await private_networks.set_spec_default_route(queries, spec)
    before, after = (private_cards.find_primary_nic(version) for version in (held.entry, spec))
    if after is not None and (before is None or _addressing(before) != _addressing(after)):
        # This timestamp makes cloud-init configure the network again.
        spec.addresses_changed_at_ms = spec.changed_at_ms


def _check_unscoped(caller: Asker) -> None:
    if caller.labels:
        problem = "a token that is limited by labels joins no private network, because that may reach beyond them"
        raise refuse(Reason.ACCESS_DENIED, f"{problem}: use one without labels")
