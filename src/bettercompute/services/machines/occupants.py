"""The nodes that a workflow would disturb: the one with a machine's name, and those with its hardware.

A *machine* is a physical server that can be deployed or wiped. A *node* is a joined system that runs bcd; deploying a
machine makes a node of the same name.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from bettercompute.pki.identity import ROLE_NODE, ROLE_RAMDISK
from bettercompute.protocol import messages
from bettercompute.services import occupancy
from bettercompute.services.machines.lookup import refuse_each
from bettercompute.store import machines as stored_machines
from bettercompute.store import nodes
from bettercompute.store.database import Queries
from bettercompute.store.machines import Machine, MachineSummary, NewMachine
from bettercompute.store.nodes import Node

__all__ = ["check_names", "in_use", "named_node", "nodes_on"]


async def check_names(
    queries: Queries, machines: Sequence[NewMachine], *, inspections: Mapping[str, messages.NodeInventory]
) -> None:
    """Refuse a machine with the name of a node on other hardware, which a workflow would restart and replace.

    `inspections` has the hardware inventories of the machines that were inspected, by name.
    """
    by_name = {machine.name: machine for machine in machines}
    rented = {
        summary.name for summary in await stored_machines.summaries(queries, names=list(by_name)) if summary.tenant
    }
    problems = {}
    for node in await nodes.get_many(queries, node_ids=list(by_name)):
        if node.role != ROLE_NODE:
            problems[node.node_id] = f"the node of this name has the role {node.role}"
        # A tenant's node can report any hardware. That must not stop the provider from reclaiming the machine.
        elif node.tenant_controlled and node.node_id in rented:
            continue
        elif not _is_on(node, by_name[node.node_id], inspections.get(node.node_id)):
            problems[node.node_id] = "the node of this name joined from other hardware"
    refuse_each(
        "name-taken",
        problems,
        cure="check the MAC address, or choose another name; if that node is gone for good, first run "
        "`better-compute nodes forget NAME`",
    )


async def in_use(queries: Queries, machines: Sequence[MachineSummary]) -> dict[str, str]:
    """Return the reason for each machine that is in use, by name."""
    found = await occupancy.of_machines(queries, machines)
    return {name: usage.describe() for name, usage in found.items() if usage.is_in_use}


async def named_node(queries: Queries, machine: Machine) -> Node | None:
    """Return the node with the machine's name, unless it is ours and joined from other hardware."""
    node = await nodes.get(queries, node_id=machine.name)
    if node is not None and (node.tenant_controlled or _is_on(node, machine, machine.hardware)):
        return node
    return None


async def nodes_on(queries: Queries, machines: Sequence[Machine]) -> list[Node]:
    """Return the nodes that were installed on these machines, under the machine's name or another, sorted by id."""
    claimants = await stored_machines.claimants(queries, mac_addresses=[machine.mac_address for machine in machines])
    found = await nodes.get_many(queries, node_ids=sorted({claimant.node_id for claimant in claimants}))
    by_id = {node.node_id: node for node in found if node.role != ROLE_RAMDISK}
    for machine in machines:
        if (node := await named_node(queries, machine)) is not None:
            by_id[node.node_id] = node
    return [by_id[node_id] for node_id in sorted(by_id)]


def _is_on(node: Node, machine: NewMachine, inspection: messages.NodeInventory | None) -> bool:
    """Return whether the node joined from this machine, by the hardware identifiers that it reported then.

    One match is enough, because a NIC may be replaced, and a bond hides a MAC address.
    """
    claims = node.hardware_claims
    uuid = "" if inspection is None else inspection.system.uuid
    return (
        machine.mac_address in (str(address).lower() for address in claims.get("mac_addresses", ()))
        or (machine.serial != "" and machine.serial.casefold() == str(claims.get("serial", "")).strip().casefold())
        or (uuid != "" and uuid == str(claims.get("dmi_uuid", "")).lower())
    )
