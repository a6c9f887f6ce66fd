"""Let an admin say whose data a machine holds, when a restored database cannot know. See docs/metal/tenants.md.

No approver signs a confirmation. It can therefore only add to the data that must be erased, never reduce it.

After a restore each machine is *unconfirmed*, because its stored tenant and state may be out of date. A machine is
*reassigned* if the admin names another party than the stored one: a tenant, or the provider itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.workflows import ON_MACHINES
from bettercompute.services import nodes as node_services
from bettercompute.services import owners
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import bmc_passwords, lookup, occupants, rentals, tenants, write_offs
from bettercompute.services.machines.lookup import MACHINES_MAX, refuse_each
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import audit, machine_workflows, machines, nodes
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machines import MachineState, MachineSummary

__all__ = ["Confirmed", "confirm"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Confirmed:
    """What holds for a machine after a confirmation."""

    name: str
    state: MachineState
    tenant: str
    former_tenant: str
    changed: bool
    """False: it was confirmed as this already."""


async def confirm(
    context: ServiceContext,
    transaction: Transaction,
    names: Sequence[str],
    *,
    asked_by: str,
    secrets: SecretStore | None,
    tenant: str = "",
    own: bool = False,
    why: str = "",
    dry_run: bool = False,
) -> list[Confirmed]:
    """Confirm all of the machines or none: as stored, as rented to `tenant`, or as running our `own` system."""
    if not 0 < len(names) <= MACHINES_MAX:
        raise refuse(Reason.BAD_REQUEST, f"there are {len(names):,} machines: confirm 1 to {MACHINES_MAX:,} at a time")
    if tenant and own:
        raise refuse(Reason.BAD_REQUEST, "a machine is a customer's or your own: give --owner or --no-owner, not both")
    tenants.check_name(tenant)
    await owners.admit(transaction, tenant, also_suspended=True)
    await machines.lock(transaction)
    found = await machines.summaries(transaction, names=names)
    if unknown := sorted(set(names) - {machine.name for machine in found}):
        raise lookup.no_machine(unknown)
    reassigned = {machine.name: machine for machine in found if _is_reassigned(machine, tenant=tenant, own=own)}
    await _check_reassigned(transaction, list(reassigned.values()), tenant=tenant)
    confirmed = [
        Confirmed(
            name=machine.name,
            state=MachineState.DEPLOYED if machine.name in reassigned else machine.state,
            tenant=tenant or machine.tenant,
            former_tenant=machine.tenant,
            changed=machine.unconfirmed or machine.name in reassigned,
        )
        for machine in found
    ]
    if dry_run:
        return confirmed
    await machines.confirm(transaction, names=names)
    await _record_reassigned(transaction, list(reassigned), tenant=tenant, asked_by=asked_by)
    if tenant:
        await _revoke_old_nodes(context, transaction, list(reassigned), tenant=tenant, asked_by=asked_by)
    for machine in reassigned.values():
        await rentals.begin(context, transaction, machine, tenant=tenant)
    # Workflows log in to BMCs too, and the processes that run them have no key to derive a password with.
    await bmc_passwords.offer_candidates(context, transaction, secrets, found)
    details = {
        f"machine/{result.name}": {
            "state": result.state,
            "tenant": result.tenant,
            "former_tenant": result.former_tenant,
        }
        for result in confirmed
        if result.changed
    }
    await audit.record_each(
        transaction, details, actor=asked_by, action="machine.confirm", why=why, draw_id=context.world.ids.uuid7
    )
    return confirmed


def _is_reassigned(machine: MachineSummary, *, tenant: str, own: bool) -> bool:
    if own:
        return bool(machine.tenant) or machine.state is not MachineState.DEPLOYED
    return bool(tenant) and machine.tenant != tenant


def _may_replace_tenant(machine: MachineSummary, *, new_tenant: str) -> bool:
    """Only another tenant can replace a stored one without a wipe, and only while the machine is unconfirmed."""
    return bool(new_tenant) and machine.unconfirmed


async def _check_reassigned(queries: Queries, reassigned: Sequence[MachineSummary], *, tenant: str) -> None:
    """Check the machines that have gone to another party than the stored one."""
    refuse_each(
        "not-wiped",
        {
            machine.name: f"its disks may hold data of {machine.tenant}, and only a wipe ends that"
            for machine in reassigned
            if machine.tenant and not _may_replace_tenant(machine, new_tenant=tenant)
        },
        cure="leave it as it is listed, and wipe it only when nobody uses it; to correct a wrong confirmation, see "
        'docs/reference/after-a-restore.md, "Machines"',
    )
    names = [machine.name for machine in reassigned]
    # Open work was planned, and perhaps signed, for the former party.
    await lookup.check_idle(queries, names)
    if tenant:  # a machine from which one of the provider's own nodes is connected cannot be a customer's
        machine_by_node = {
            occupant.node_id: occupant.name
            for occupant in await machines.occupants(queries, names=names)
            if occupant.connected
        }
        refuse_each(
            "in-use",
            {
                machine_by_node[node.node_id]: f"your node {node.node_id} is connected from it"
                for node in await nodes.get_many(queries, node_ids=list(machine_by_node))
                if not node.tenant_controlled
            },
            cure="confirm it without --owner, or first revoke that node",
        )


async def _revoke_old_nodes(
    context: ServiceContext, transaction: Transaction, names: Sequence[str], *, tenant: str, asked_by: str
) -> None:
    """Revoke the former party's nodes: the tenant may have their keys, and would get their scripts and secrets.

    They are not forgotten, because a restored database may still list instances on them.
    """
    reason = f"its machine went to {tenant}"
    for node in await occupants.nodes_on(transaction, await machines.named(transaction, names=names)):
        if node.revoked_at_ms is None and await nodes.lock_session(transaction, node_id=node.node_id):
            await node_services.revoke_counted(
                context, transaction, node_id=node.node_id, revoked_by=asked_by, reason=reason
            )


async def _record_reassigned(transaction: Transaction, names: Sequence[str], *, tenant: str, asked_by: str) -> None:
    message = f"{asked_by} has confirmed that the machine has another system by now"
    await machine_workflows.supersede(transaction, names=names, types=sorted(ON_MACHINES), message=message)
    found = await machines.named(transaction, names=names)
    in_use = await occupants.in_use(transaction, found)
    for machine in found:
        # Any record of a wipe between the two parties is lost, so record that the disks may hold the former's data.
        if machine.tenant:
            await write_offs.remember(transaction, machine)
        elif tenant:
            await tenants.remember_our_data(transaction, machine, in_use=machine.name in in_use)
        await machine_workflows.revoke_credentials(transaction, name=machine.name, revoked_by=asked_by)
        await machines.set_tenant(transaction, name=machine.name, tenant=tenant)
        await machines.set_state(transaction, name=machine.name, state=MachineState.DEPLOYED)
