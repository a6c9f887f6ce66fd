"""An operator who backs up and migrates instances, drains hosts, and recovers the instances of a cut-off host.

A *restore* is that of the database from a backup, which loses the latest changes. `context.ledger` is the simulator's
in-memory copy of the tables.
"""

from __future__ import annotations

import asyncio
import re
from functools import partial

from bettercompute.services.backups import backups
from bettercompute.services.capacity import hosts
from bettercompute.services.instances import lookup
from bettercompute.services.instances.hosts import OUT_OF_STEP
from bettercompute.services.migration import drains, live_moves, losses, moves, repairs
from bettercompute.services.migration.relocation import Destination
from bettercompute.store import conditions, doctor
from bettercompute.store.database import Transaction
from bettercompute.testing.sim import booking_work
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.testing.sim.network import Direction

__all__ = ["cancel_stuck_moves", "relocate_for_ever", "take_forgotten"]

# The actions to draw from, repeated by weight.
_VERBS = (*["move"] * 7, "backup", "backup", "cancel", "drain", "outage", "outage")
_STUCK_AFTER_S = 300


async def relocate_for_ever(context: SimulationContext) -> None:
    """Send random backup, migration, cancel and drain requests, and cut hosts off."""
    rng, every_s = context.rng, context.scenario.work.relocation_every_s
    verbs = (*_VERBS, *["move"] * 30) if context.scenario.work.live_moves else _VERBS
    while every_s:  # 0: the scenario has no such work
        await asyncio.sleep(rng.expovariate(1 / every_s))
        verb = rng.choice(verbs)
        node_id = rng.choice(sorted(context.instances.hosts))
        if verb in {"drain", "outage"}:
            # Run as a separate task, so that the drain or outage still ends after this workload is cancelled.
            act_on_host = _drain if verb == "drain" else _outage
            context.operator_process.spawn(act_on_host(context, node_id))
            continue
        subjects = _instances_with_workflow(context) if verb == "cancel" else _smallest_instances(context, node_id)
        if subjects:
            await _send_request(context, verb, rng.choice(subjects))


async def cancel_stuck_moves(context: SimulationContext) -> None:
    """Cancel the migrations that wait while a host's report is refused after a restore."""
    await asyncio.sleep(_STUCK_AFTER_S)
    out_of_sync = await doctor.conditions(context.operator, types=(OUT_OF_STEP,))
    is_a_reported_instance_refused = any("entry-refused" in condition.about for condition in out_of_sync)
    if is_a_reported_instance_refused:
        for instance_id in _instances_with_workflow(context):
            await _send_request(context, "cancel", instance_id)
    if out_of_sync and context.scenario.work.live_moves:
        await _repair_forgotten_migrations(context)


async def _repair_forgotten_migrations(context: SimulationContext) -> None:
    """Run each `instances repair` command that a host's condition names.

    A live migration is so quick that a restored database may have forgotten all of it. The new host's report is then
    refused, and its condition names the fix.
    """
    for node_id in sorted(context.instances.hosts):
        condition_text = " ".join(
            condition.message for condition in await conditions.of_node(context.operator, node_id=node_id)
        )
        for instance_id in re.findall(r"instances repair (\S+) --node", condition_text):
            request = partial(take_forgotten, context, instance_id=instance_id, node_id=node_id)
            await context.ask("instance-repair", instance_id, request)


async def take_forgotten(
    context: SimulationContext, transaction: Transaction, *, instance_id: str, node_id: str
) -> None:
    """Record that an instance is on another host than a restored database says."""
    instance = await lookup.find(transaction, instance_id)
    planned = await repairs.plan(context.services, transaction, instance, Destination(node_id=node_id))
    await repairs.carry_out(context.services, transaction, instance, planned, asked_by=OPERATOR)


def _smallest_instances(context: SimulationContext, node_id: str) -> list[str]:
    """Return the two smallest instances of a host, which have the best chance to fit elsewhere."""
    sizes = []
    for (instance_id,), row in context.ledger.rows["instances"].items():
        allocation = context.ledger.rows["allocations"][row["allocation_id"],]
        # `part_of` marks the hidden row of a migration's second allocation.
        if allocation["node_id"] == node_id and row["state"] in {"running", "stopped", "off"} and not row["part_of"]:
            sizes.append((allocation["memory_bytes"], instance_id))
    return [instance_id for _, instance_id in sorted(sizes)[:2]]


def _instances_with_workflow(context: SimulationContext) -> list[str]:
    rows = context.ledger.rows["workflows"].values()
    running = [row for row in rows if row["subject"].startswith("instance/") and row["state"] == "running"]
    return sorted(row["subject"].removeprefix("instance/") for row in running)


def _leaving_live(context: SimulationContext, node_id: str) -> set[str]:
    """Return the instances that are migrating live away from a host."""
    specs = [record.entry for record in context.instances.hosts[node_id].records.values()]
    return {spec.instance_id for spec in specs if spec.HasField("move") and not spec.move.incoming}


async def _send_request(context: SimulationContext, verb: str, instance_id: str) -> None:
    await context.ask(f"instance-{verb}", instance_id, partial(_request, context, verb=verb, instance_id=instance_id))


async def _request(context: SimulationContext, transaction: Transaction, *, verb: str, instance_id: str) -> None:
    services = context.services
    instance = await lookup.find(transaction, instance_id)
    if verb == "backup":
        await backups.begin(services, transaction, instance, asked_by=OPERATOR, keep=2)
    elif verb == "move" and context.scenario.work.live_moves:
        # `begin_either` falls back to a cold migration if a live one is not possible.
        begin = context.rng.choice((live_moves.begin, live_moves.begin_either))
        await begin(services, transaction, instance, Destination(), asked_by=OPERATOR)
    elif verb == "move":
        await moves.begin(services, transaction, instance, Destination(), asked_by=OPERATOR)
    elif verb == "cancel":
        await moves.cancel(services, transaction, instance, asked_by=OPERATOR)
    else:  # "repair"
        planned = await repairs.plan(services, transaction, instance, Destination())
        context.instances.repaired.add(instance_id)  # tells the checks that its old guest may still run
        await repairs.carry_out(services, transaction, instance, planned, asked_by=OPERATOR)


async def _drain(context: SimulationContext, node_id: str) -> None:
    # None allows live migrations, and False makes all of them cold.
    live = None if context.scenario.work.live_moves else False
    request = partial(drains.begin, context.services, node_id=node_id, asked_by=OPERATOR, live=live)
    await context.ask("drain", node_id, request)
    await asyncio.sleep(context.rng.uniform(2, 15))
    await _enable(context, node_id)


async def _outage(context: SimulationContext, node_id: str) -> None:
    """Cut a host off, perhaps declare it lost, recover some of its instances and bookings, and let it return."""
    rng = context.rng
    directions = [Direction(node_id, host.name, up) for host in context.gateways for up in (True, False)]
    context.log(f"{node_id} is cut off")
    # Reset its open connections, and then block its traffic.
    context.network.cut(host=node_id)
    context.network.block(directions)
    instances_to_recover = _smallest_instances(context, node_id)
    await asyncio.sleep(rng.uniform(2, 5))
    is_declared_lost = rng.random() < 0.25
    if is_declared_lost:
        allocations = [row for row in context.ledger.rows["allocations"].values() if row["node_id"] == node_id]
        # Tell the checks that the host's bookings may end early, and that its migrating VMs may run twice.
        context.bookings.cut_short |= {row["booking_id"] for row in allocations if row["booking_id"] is not None}
        context.instances.repaired |= _leaving_live(context, node_id)
        context.instances.declared_lost.add(node_id)
        request = partial(losses.declare, context.services, node_id=node_id, asked_by=OPERATOR, why="it is silent")
        await context.ask("lost", node_id, request)
    for instance_id in instances_to_recover:
        await _send_request(context, "repair", instance_id)
    await booking_work.repair(context, node_id)
    await asyncio.sleep(rng.uniform(1, 8))
    context.network.unblock(directions)
    if is_declared_lost:
        await _enable(context, node_id)


async def _enable(context: SimulationContext, node_id: str) -> None:
    request = partial(hosts.enable, context.services, node_ids=[node_id], terms={}, asked_by=OPERATOR)
    await context.ask("enable", node_id, request)
