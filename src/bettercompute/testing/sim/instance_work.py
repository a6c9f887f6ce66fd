"""A simulated operator who creates and changes more instances than fit, and random failures of their hosts.

`context.instances` holds the simulated hosts and the checks of `check_instances`. The operator records there what it
has requested, so that the checks allow for the effects. `context.ledger` is an in-memory copy of the tables.
"""

from __future__ import annotations

import asyncio
import itertools
from functools import partial

from bettercompute.services.capacity import hosts
from bettercompute.services.images import images
from bettercompute.services.instances import creation, lifecycle, lookup, reinstalls
from bettercompute.store.database import Transaction
from bettercompute.store.images import NewImage
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.vms.changes import Settings

__all__ = ["IMAGE", "change_for_ever", "enable_hosts"]

IMAGE = NewImage(name="sim", url="https://images.invalid/sim", sha256=bytes(32), format="raw", created_by=OPERATOR)
# A host sells 60 GiB, so a few instances of these sizes fill it.
_MEMORY_GIB = (1, 2, 4, 16, 24)
_VERBS = ("start", "stop", "stop", "restart", "rebuild", "resize", "delete", "delete")
_CREATE_SHARE = 0.4
_GUEST_FAILURE_SHARE = 0.75  # the other failures hit a host's runtime
_FIRST_GUESTS = 3


async def enable_hosts(context: SimulationContext) -> None:
    """Enable the nodes that can host instances, and add an image."""
    if context.instances.hosts:
        async with context.operator.transaction() as transaction:
            await hosts.enable(
                context.services, transaction, list(context.instances.hosts), terms={}, asked_by=OPERATOR
            )
            await images.add(context.services, transaction, IMAGE)


async def change_for_ever(context: SimulationContext) -> None:
    """Create, change and delete instances, and check the hosts each second."""
    if context.instances.hosts and context.scenario.work.instance_every_s:
        await asyncio.gather(_send_requests(context), _inject_host_failures(context), _check_for_ever(context))


async def _send_requests(context: SimulationContext) -> None:
    rng = context.rng
    caller = lifecycle.Asker(context=context.services, name=OPERATOR)
    for number in itertools.count(1):
        # Live migrations need running guests that fit on another host, so begin with a few small ones.
        needs_first_guests = context.scenario.work.live_moves and len(context.ledger.rows["instances"]) < _FIRST_GUESTS
        await asyncio.sleep(0.3 if needs_first_guests else rng.expovariate(1 / context.scenario.work.instance_every_s))
        rows = sorted(context.ledger.rows["instances"].items())
        # A row with `part_of` is a migration's hidden second instance.
        instance_ids = [key for (key,), row in rows if row["state"] != "deleted" and not row["part_of"]]
        memory_gib = 1 if needs_first_guests else rng.choice(_MEMORY_GIB)
        size = Settings(memory_bytes=memory_gib << 30)
        should_create = needs_first_guests or not instance_ids or rng.random() < _CREATE_SHARE
        verb = "create" if should_create else rng.choice(_VERBS)
        subject = f"vm{number}" if verb == "create" else rng.choice(instance_ids)
        request = partial(_request, context, caller, verb=verb, subject=subject, size=size)
        await context.ask(f"instance-{verb}", subject, request)


async def _request(
    context: SimulationContext,
    caller: lifecycle.Asker,
    transaction: Transaction,
    *,
    verb: str,
    subject: str,
    size: Settings,
) -> None:
    """Send one request. `subject` is the name of a new instance, or the id of an existing one."""
    if verb == "create":
        await creation.create(
            caller, transaction, name=subject, image=IMAGE.name, settings=size, placing=creation.Placing()
        )
        return
    instance = await lookup.find(transaction, subject)
    if verb in {"rebuild", "delete"}:
        # This instance's disk may now be destroyed.
        context.instances.given_up |= {subject, instance.entry.allocation_id}
    if verb == "resize":
        await lifecycle.update(caller, transaction, instance, size)
    elif verb == "rebuild":
        await reinstalls.rebuild(caller, transaction, instance)
        context.instances.rebuilds[instance.entry.allocation_id] += 1
    else:
        await lifecycle.change(caller, transaction, instance, verb)
        if verb == "delete":
            context.instances.deletes.add(instance.entry.allocation_id)


async def _inject_host_failures(context: SimulationContext) -> None:
    """Let guests crash, turn themselves off or ignore the power button, and let runtimes go away for a while."""
    rng = context.rng
    while True:
        await asyncio.sleep(rng.expovariate(1 / (5 * context.scenario.work.instance_every_s)))
        node_id, host = rng.choice(sorted(context.instances.hosts.items()))
        if host.running() and rng.random() < _GUEST_FAILURE_SHARE:
            # `deaf` is the set of guests that ignore the power button.
            failure = rng.choice([host.crash, host.turn_off, host.deaf.add])
            failure(rng.choice(sorted(host.running())))
            continue
        context.log(f"the runtime of {node_id} is down")
        host.runtime_down = True
        try:
            await asyncio.sleep(rng.uniform(1, 20))
        finally:
            host.runtime_down = False


async def _check_for_ever(context: SimulationContext) -> None:
    while True:
        await asyncio.sleep(1)
        context.instances.write()  # each running guest writes a line to its disk
        context.instances.look()  # runs the checks
