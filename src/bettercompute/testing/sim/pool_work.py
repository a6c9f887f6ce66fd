"""The operator of a storage pool, who changes and migrates its instances, and follows the manual after faults.

A *restore* is that of the database from a backup, which loses the latest changes. `context.pools` holds the state of
the checks: the operator records there what it has requested, so that they allow for the effects. Its `touched`
instances were asked to change, and its `given_up` ones to be deleted or rebuilt, so they may lose their data.
"""

from __future__ import annotations

import asyncio
import itertools
from functools import partial
from typing import Final

from bettercompute.errors import BetterComputeError
from bettercompute.services.capacity import hosts
from bettercompute.services.instances import creation, lifecycle, lookup, reinstalls
from bettercompute.services.migration import live_moves, losses, moves
from bettercompute.services.migration.relocation import Destination
from bettercompute.services.storage import scan, settings, volumes
from bettercompute.store import pools, recovery
from bettercompute.store import volumes as stored_volumes
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.testing.sim.instance_work import IMAGE
from bettercompute.testing.sim.relocation_work import take_forgotten
from bettercompute.vms.changes import Settings

__all__: list[str] = []

POOL: Final = "fast"
_VOLUME: Final = "data"
# The requests to draw from, repeated by weight. "lost" declares a host lost; all others act on an instance.
_VERBS: Final = (*["move-live", "volume"] * 4, "move", "move", "restart", "stop", "start", "rebuild", "delete", "lost")
_BUSY_INSTANCES: Final = 2
_REPAIR_EVERY_S: Final = 10.0
# The instances whose disks are attached only to another allocation, because a restore has lost their migration.
_ATTACHED_ELSEWHERE: Final = """
SELECT DISTINCT i.instance_id, a.node_id
  FROM instances i JOIN pool_disks d USING (instance_id) JOIN pool_attachments a USING (disk_id)
 WHERE NOT a.released AND NOT d.deleted AND i.state <> 'deleted'
   AND NOT EXISTS (SELECT FROM pool_attachments own WHERE own.allocation_id = i.allocation_id AND NOT own.released)
 ORDER BY 1, 2
"""


async def add_pool(context: SimulationContext) -> None:
    """Add the pool with failover, and give it to every host."""
    if not context.pools.hosts:
        return
    agents = [node.node_id for node in context.nodes if node.node_id not in context.pools.hosts]
    async with context.operator.transaction() as transaction:
        await settings.add(
            context.services,
            transaction,
            POOL,
            ceph_pool=POOL,
            agents=agents,
            size_bytes=1 << 50,
            failover=True,
            secrets=context.registrar.secrets,
            asked_by=OPERATOR,
        )
        for node_id in context.pools.hosts:
            address = context.pools.address_of(node_id)
            await settings.set_host(context.services, transaction, node_id, POOL, address=address, asked_by=OPERATOR)


async def change_for_ever(context: SimulationContext) -> None:
    """Give each host a "quiet" instance that only a fault may restart, and keep changing a few "busy" ones."""
    if not context.scenario.work.pool_every_s:  # the scenario has no work on pooled instances
        return
    rng = context.rng
    # Wait until an agent has reported the id of the Ceph cluster.
    while not context.server.query("SELECT FROM pools WHERE fsid <> ''"):  # noqa: ASYNC110 - a row
        await asyncio.sleep(1)
    for node_id in context.pools.hosts:
        while not _instance_ids_named(context, f"quiet-{node_id}"):
            await asyncio.sleep(1)
            await _send_request(context, "create", f"quiet-{node_id}", node_id=node_id)
    for number in itertools.count(1):
        busy = _instance_ids_named(context, "busy-%")
        if len(busy) < _BUSY_INSTANCES:
            await _send_request(context, "create", f"busy-{number}")
        else:
            verb = rng.choice(_VERBS)
            # To declare lost, prefer a host that a fault has struck, even one that is only frozen or cut off.
            subjects = sorted(context.pools.struck or context.pools.hosts) if verb == "lost" else busy
            await _send_request(context, verb, rng.choice(subjects))
        await asyncio.sleep(rng.expovariate(1 / context.scenario.work.pool_every_s) if busy else 1)


async def write_and_repair_for_ever(context: SimulationContext) -> None:
    """Let the guests write each second. Repair what a restore has forgotten, and enable the hosts that return."""
    if context.pools.hosts:
        await asyncio.gather(_write_and_check_for_ever(context), _repair_for_ever(context))


async def _write_and_check_for_ever(context: SimulationContext) -> None:
    while True:
        await asyncio.sleep(1)
        context.pools.look()  # each guest writes a line, and then the checks run


async def _repair_for_ever(context: SimulationContext) -> None:
    while True:
        await asyncio.sleep(_REPAIR_EVERY_S)
        disabled = {row["node_id"] for row in context.server.query("SELECT node_id FROM capacity WHERE NOT enabled")}
        try:
            returned = disabled - context.pools.struck  # `struck` has the hosts that are failing now
            await context.operator.retrying(partial(_recover, context, returned))
        except BetterComputeError as error:
            context.log(f"the operator's care is refused: {error.message}")
        for row in context.server.query(_ATTACHED_ELSEWHERE):
            # `take_forgotten` records the instance on the host that has its disks attached.
            await context.ask("pooled-repair", row["instance_id"], partial(take_forgotten, context, **dict(row)))


async def _recover(context: SimulationContext, returned: set[str], transaction: Transaction) -> None:
    """Scan the pool and release the work that waits after a restore, and enable the hosts that have `returned`."""
    services = context.services
    if any(pool.unscanned for pool in await pools.list_all(transaction)):
        is_scanned = await scan.take_step(services, transaction, POOL, asked_by=OPERATOR) is None
        if is_scanned:
            context.log("the pool is scanned")
            context.pools.met["pool-scanned"] += 1
        return
    if waiting := await recovery.waiting_work(transaction, at_most=None):
        await recovery.release(transaction, [work_item.id for work_item in waiting])
    for host in await pools.hosts(transaction, pool=POOL):
        if host.node_id in returned and host.connected and not host.fence_state:
            await hosts.enable(services, transaction, [host.node_id], terms={}, asked_by=OPERATOR)


def _instance_ids_named(context: SimulationContext, pattern: str) -> list[str]:
    # `part_of` marks the hidden row of a migration's second allocation.
    sql = "SELECT instance_id FROM instances WHERE name LIKE $1 AND state <> 'deleted' AND part_of IS NULL ORDER BY 1"
    return [row["instance_id"] for row in context.server.query(sql, pattern)]


async def _send_request(context: SimulationContext, verb: str, subject: str, *, node_id: str | None = None) -> None:
    await context.ask(f"pooled-{verb}", subject, partial(_request, context, verb, subject, node_id))


async def _request(
    context: SimulationContext, verb: str, subject: str, node_id: str | None, transaction: Transaction
) -> None:
    """Make one request. `subject` is a new name for "create", a node id for "lost", and otherwise an instance id."""
    services, caller = context.services, lifecycle.Asker(context=context.services, name=OPERATOR)
    if verb == "create":
        placing = creation.Placing(pool=POOL, node_id=node_id)
        await creation.create(caller, transaction, name=subject, image=IMAGE.name, settings=Settings(), placing=placing)
        return
    if verb == "lost":
        await losses.declare(services, transaction, subject, asked_by=OPERATOR, why="it is silent")
        context.pools.declared_lost.add(subject)
        return
    instance = await lookup.find(transaction, subject)
    context.pools.touched.add(subject)
    if verb in {"rebuild", "delete"}:
        context.pools.given_up.add(subject)
    if verb in {"move", "move-live"}:
        begin = moves.begin if verb == "move" else live_moves.begin_either
        await begin(services, transaction, instance, Destination(), asked_by=OPERATOR)
    elif verb == "volume":
        await _cycle_volume(caller, transaction, instance)
    elif verb == "rebuild":
        await reinstalls.rebuild(caller, transaction, instance)
    else:
        await lifecycle.change(caller, transaction, instance, verb)


async def _cycle_volume(caller: lifecycle.Asker, transaction: Transaction, instance: Instance) -> None:
    """Create, detach or attach the one volume that all instances share in turn."""
    if not (found := await stored_volumes.named(transaction, _VOLUME, owner=None)):
        await volumes.create(caller, transaction, _VOLUME, size_bytes=1 << 30, owner="", instance=instance)
    elif found[0].instance_id:
        await volumes.detach(caller, transaction, found[0])
    else:
        await volumes.attach(caller, transaction, found[0], instance)
