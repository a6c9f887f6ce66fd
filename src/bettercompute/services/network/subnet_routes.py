"""Add a private network's subnets to the specs of its members, so that their hosts know of new subnets.

A guest with only private NICs (`single_nic` in its spec) has no route to a subnet that was added later, so it sends
those packets to its default gateway. Its host would treat them as internet traffic, unless the subnet is in the NIC's
`other_ranges`.

Locks are taken in this order: the customer, the hosts, and the network.
"""

from __future__ import annotations

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services import owners
from bettercompute.services.capacity import room
from bettercompute.services.instances import editing, guards
from bettercompute.services.instances.rights import Asker
from bettercompute.store import instances, private_networks
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.private_networks import PrivateNetwork
from bettercompute.vms.network import private_cards
from bettercompute.vms.states import State

__all__: list[str] = []


async def lock_hosts(transaction: Transaction, network: PrivateNetwork) -> None:
    """Lock the customer and the members' hosts for `add_subnets_to_member_specs`. Lock the network afterwards."""
    await owners.hold(transaction, network.owner)
    # Marking the hosts for the controller takes their locks.
    await room.mark(transaction, sorted(await private_networks.member_hosts(transaction, network.network_id)))


async def add_subnets_to_member_specs(asker: Asker, transaction: Transaction, network: PrivateNetwork) -> None:
    """Add a locked network's subnets to the specs of its single-NIC members.

    Nothing would update a skipped member later. So suspended and busy members are changed too, and the whole request is
    refused if a member is being migrated live or its host's spec is full.
    """
    overruled = (guards.unfinished_import, guards.running_workflow)
    system = editing.make_system_caller(asker.context, asker.name, why=asker.why, overrules=overruled)

    async def edit(_: Transaction, spec: messages.InstanceSpec, locked: Instance) -> None:
        for nic in spec.private_cards:
            if nic.network_id == network.network_id:
                _set_other_ranges(spec, nic, network)
        if spec.private_cards != locked.entry.private_cards:
            _check_not_migrating_live(spec, network)
            if locked.state is State.OFF:  # a guest that has shut itself down stays stopped
                spec.state = messages.INSTANCE_STATE_STOPPED

    members = await private_networks.members(transaction, network.network_id)
    details = {"values": {"subnets": [str(subnet.range) for subnet in network.subnets]}}
    for member in await instances.get_many(transaction, [membership.instance_id for membership in members]):
        if member.entry.single_nic and member.entry.state != messages.INSTANCE_STATE_DELETED:
            await editing.change(system, transaction, member, edit, verb="set", details=details)


def _check_not_migrating_live(spec: messages.InstanceSpec, network: PrivateNetwork) -> None:
    """Refuse to change a member during its live migration, which its host would abort for any newer spec."""
    if spec.HasField("move"):
        problem = f"instance {spec.name} is in the private network {network.name}, and is being migrated live"
        fix = f"wait, or run `better-compute instances move {spec.name} --cancel`"
        raise conflict(Code.INSTANCE_BUSY, problem, fix, customer_fix="try again in a few minutes")


def _set_other_ranges(spec: messages.InstanceSpec, nic: messages.PrivateCard, network: PrivateNetwork) -> None:
    """List the network's subnets in a NIC, except its own and any that overlaps a range of the guest's other NICs."""
    del nic.other_ranges[:]  # first, or its former ranges would count as used
    used_ranges = [ip_range for any_nic in spec.private_cards for ip_range in private_cards.ranges_of(any_nic)]
    for subnet in network.subnets:
        if not any(subnet.range.overlaps(used) for used in used_ranges):
            nic.other_ranges.append(str(subnet.range))
