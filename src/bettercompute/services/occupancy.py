"""Find what depends on nodes, on machines, and on the targets of a batch. See docs/fleet/in-use.md.

A *machine* is a physical server in the inventory, and a *node* is a system that runs bcd. Their *occupancy* is what a
disruptive command would affect: instances, GPU bookings, a rental, or an installed operating system. A *batch* is the
commands of one run.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from bettercompute.capacity.occupancy import Occupancy, Sold
from bettercompute.protocol.kinds import KINDS
from bettercompute.store import capacity
from bettercompute.store import machines as stored_machines
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machines import MachineState, MachineSummary
from bettercompute.store.occupancy import hosts_beside, of_nodes, subjects_of_batch

__all__ = ["of_batch", "of_machines", "of_nodes"]


async def disturbed_through(queries: Queries, node_ids: Sequence[str]) -> dict[str, Occupancy]:
    """Return the occupancy of these nodes, each with the occupied hosts that run on the same machine.

    One machine can run several nodes. A reboot through any of them also takes down the VMs of a host there.
    """
    found = await of_nodes(queries, node_ids)
    hosts_on_same_machine = await hosts_beside(queries, node_ids)
    hosts = await of_nodes(queries, sorted({host_id for ids in hosts_on_same_machine.values() for host_id in ids}))
    occupied = {host_id: host for host_id, host in hosts.items() if host.is_occupied}
    for node_id, host_ids in hosts_on_same_machine.items():
        if shared := tuple((host_id, occupied[host_id]) for host_id in host_ids if host_id in occupied):
            found[node_id] = replace(found.get(node_id, Occupancy()), shares_machine=True, hosts_beside=shared)
    return found


async def lock_disturbed_hosts(transaction: Transaction, node_ids: Sequence[str]) -> None:
    """Lock these nodes' capacity, and that of the hosts on their machines, before a rollout looks at their occupancy.

    Placement takes the same lock. So either the rollout sees a new VM, or placement sees `Host.rebooting_rollout_id`.
    """
    beside = await hosts_beside(transaction, node_ids)
    await capacity.lock(transaction, node_ids=sorted(set(node_ids).union(*beside.values())))


async def of_machines(queries: Queries, machines: Sequence[MachineSummary]) -> dict[str, Occupancy]:
    """Return the occupancy of each machine, by name."""
    if not machines:
        return {}
    # Match by MAC address too: a node that was installed by hand may have another name than its machine. Revoked nodes
    # count, because their guests keep running.
    node_ids_by_mac = {machine.mac_address: {machine.name} for machine in machines}
    for node in await stored_machines.claimants(queries, mac_addresses=list(node_ids_by_mac)):
        node_ids_by_mac[node.mac_address].add(node.node_id)
    by_node = await of_nodes(queries, [node_id for ids in node_ids_by_mac.values() for node_id in ids])
    systems = await _find_evidence_of_systems(queries, machines)
    found = {}
    for machine in machines:
        node_ids = sorted(node_ids_by_mac[machine.mac_address])
        by_own_node = {node_id: by_node.get(node_id, Occupancy()) for node_id in node_ids}
        found[machine.name] = Occupancy(
            instances=Sold.total([occupancy.instances for occupancy in by_own_node.values()]),
            bookings=Sold.total([occupancy.bookings for occupancy in by_own_node.values()]),
            rented=bool(machine.tenant),
            tenant=machine.tenant,
            # A node is enabled as a host, so it may get instances at any moment.
            enabled=any(occupancy.enabled for occupancy in by_own_node.values()),
            # The database was restored, and may have forgotten a node's customers.
            unconfirmed=any(occupancy.unconfirmed for occupancy in by_own_node.values()),
            node_ids=tuple(by_own_node),
            host=next((node_id for node_id, occupancy in by_own_node.items() if occupancy.is_hosting), ""),
            system=systems.get(machine.name, ""),
        )
    return found


async def of_batch(queries: Queries, batch_id: str) -> dict[str, Occupancy]:
    """Return the occupancy of the nodes and machines that a batch's commands disturb."""
    kinds = [kind.name for kind in KINDS.values() if kind.disturbs]
    node_ids, machine_names = await subjects_of_batch(queries, batch_id=batch_id, kinds=kinds)
    found = await of_machines(queries, await stored_machines.summaries(queries, names=sorted(machine_names)))
    counted_with_machines = {node_id for occupancy in found.values() for node_id in occupancy.node_ids}
    return found | await disturbed_through(queries, sorted(node_ids - counted_with_machines))


async def _find_evidence_of_systems(queries: Queries, machines: Sequence[MachineSummary]) -> dict[str, str]:
    """Return, by machine name, a clause with the evidence that the machine has an operating system."""
    found = {}
    # The machine's state does not show whether it has an operating system: it may have been installed by hand, or
    # removed and added again.
    for node in await stored_machines.occupants(queries, names=[machine.name for machine in machines]):
        machine_name = node.name
        which = "connected node" if node.connected else "deployed machine" if node.deployed else "disconnected node"
        evidence = f"the {which} {node.node_id} has its MAC address"
        found[machine_name] = "it is a node" if node.node_id == machine_name else evidence
    return found | {machine.name: "it is deployed" for machine in machines if machine.state is MachineState.DEPLOYED}
