"""Faults of nodes: crashes, pauses, lost or damaged journals, full disks, revocations and clones.

Each fault gets its duration as `for_s`. The calls on `context.frames` tell the protocol checks that a node has lost its
journal or runs from a copied disk, so that they allow for it. `context.faults` counts the faults by kind.
"""

from __future__ import annotations

import asyncio

from bettercompute.errors import BetterComputeError
from bettercompute.store import certificates, nodes
from bettercompute.testing.sim.context import SimulationContext
from bettercompute.testing.sim.node import SimulatedNode


async def node_crash(context: SimulationContext, for_s: float) -> None:
    """Kill a node's daemon and start it again, sometimes after a reboot."""
    del for_s
    node = context.rng.choice(context.nodes)
    if context.scenario.drill and node.process is not None and (node.process.paused or not node.process.alive):
        return  # a failover drill has killed or frozen this host, and a restart would undo that
    reboot = context.rng.random() < 0.5
    context.log(f"{node.node_id} is killed and started again" + (", after a boot" if reboot else ""))
    node.restart(reboot=reboot)


async def node_pause(context: SimulationContext, for_s: float) -> None:
    """Pause a node's daemon by SIGSTOP, and continue it."""
    node = context.rng.choice(context.nodes)
    process = node.process
    if process is None or process.paused:
        return
    context.log(f"{node.node_id} is paused, for {for_s:.1f} s")
    process.pause()
    context.network.refresh()
    await asyncio.sleep(for_s)
    process.resume()
    context.network.refresh()


async def journal_lost(context: SimulationContext, for_s: float) -> None:
    """Lose a node's journal."""
    del for_s
    node = context.rng.choice(context.nodes)
    context.log(f"{node.node_id} loses its journal")
    context.frames.journal_gone(node.node_id)
    node.lose_journal()


async def journal_rollback(context: SimulationContext, for_s: float) -> None:
    """Restore an older copy of a node's disk."""
    node = _choose_node_with_disk(context)
    if node is None:
        return
    node.remember()  # copies its disk
    await asyncio.sleep(for_s)
    context.log(f"{node.node_id} is rolled back to its disk of {for_s:.1f} s ago")
    context.frames.copied_disk(node.node_id)
    node.roll_back()


async def disk_full(context: SimulationContext, for_s: float) -> None:
    """Fill a node's disk."""
    node = _choose_node_with_disk(context)
    if node is None:
        return
    context.log(f"the disk of {node.node_id} is full, for {for_s:.1f} s")
    node.fill_disk(True)
    await asyncio.sleep(for_s)
    node.fill_disk(False)


async def clone(context: SimulationContext, for_s: float) -> None:
    """Run a clone of a node beside it. Afterwards the node rejoins if its certificate is no longer accepted."""
    node = _choose_node_with_disk(context)
    if node is None:
        return
    context.log(f"{node.node_id} is cloned, for {for_s:.1f} s")
    cloned_node = node.clone(f"{node.node_id}-clone{context.faults['clone']}")
    context.frames.copied_disk(node.node_id)
    await asyncio.sleep(for_s)
    cloned_node.end()
    # The checks keep only the time of the last call, so record that the copy ran until now.
    context.frames.copied_disk(node.node_id)
    await context.restore_identity(node)


async def revocation(context: SimulationContext, for_s: float) -> None:
    """Revoke a node's certificates. It joins again later."""
    node = context.rng.choice(context.nodes)
    row = context.ledger.row("nodes", node.node_id)
    if row is None:
        return
    context.log(f"{node.node_id} is revoked, and joins again after {for_s:.1f} s")
    try:
        await _revoke_certificates(context, node.node_id, generation=row["identity_generation"])
    except BetterComputeError:
        return
    await asyncio.sleep(for_s)
    await context.restore_identity(node)


async def _revoke_certificates(context: SimulationContext, node_id: str, *, generation: int) -> None:
    """Revoke the certificates of a node's identity generation."""
    async with context.operator.transaction() as transaction:
        await nodes.lock_session(transaction, node_id=node_id)
        await certificates.revoke_generation(
            transaction, node_id=node_id, identity_generation=generation, reason="operator"
        )


async def journal_damage(context: SimulationContext, for_s: float) -> None:
    """Flip bits in the files of a node's journal."""
    del for_s
    node = _choose_node_with_disk(context)
    if node is None:
        return
    context.log(f"bits of the journal of {node.node_id} are flipped")
    context.frames.journal_gone(node.node_id)
    node.damage_journal()


async def services_away(context: SimulationContext, for_s: float) -> None:
    """Refuse joins and renewals. Nodes whose certificate expires meanwhile need a new identity."""
    if context.registrar.away:
        return
    context.log(f"the services behind the gateways are down, for {for_s:.1f} s")
    context.registrar.away = True
    await asyncio.sleep(for_s)
    context.registrar.away = False


async def second_daemon(context: SimulationContext, for_s: float) -> None:
    """Start a second daemon on a node's state folder: only one of the two may use it at a time."""
    node = _choose_node_with_disk(context)
    if node is None:
        return
    context.log(f"a second daemon is started on the state folder of {node.node_id}, for {for_s:.1f} s")
    end = node.second_daemon(f"{node.node_id}-second{context.faults['second-daemon']}")
    await asyncio.sleep(for_s)
    end()


def _choose_node_with_disk(context: SimulationContext) -> SimulatedNode | None:
    """Return a random node whose journal is on a disk, if there is one."""
    candidates = [node for node in context.nodes if node.has_disk]
    return context.rng.choice(candidates) if candidates else None
