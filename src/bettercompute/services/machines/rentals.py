"""Record the rental of a machine as an interval of the ledger. See docs/metal/tenants.md.

The *rental* is the billed period. The *tenancy* lasts longer: as long as the disks may hold the customer's data.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from bettercompute import telemetry
from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.services.commands.cancel import cancel_commands
from bettercompute.services.context import ServiceContext
from bettercompute.store import bmcs, intervals
from bettercompute.store.database import Transaction
from bettercompute.store.intervals import Change
from bettercompute.store.machines import NewMachine

__all__ = ["begin", "end", "follow_labels"]

_PLAN_LABEL: Final = "plan"


async def begin(context: ServiceContext, transaction: Transaction, machine: NewMachine, *, tenant: str) -> None:
    """Begin a rental, unless this tenant already rents the machine.

    Any other tenant's rental ends first. With an empty `tenant`, no new rental begins.
    """
    open_rentals = (await intervals.open_of(transaction, [machine.name])).get(machine.name, [])
    if [interval.owner for interval in open_rentals] == [tenant]:
        return
    await end(context, transaction, machine.name)
    if tenant:
        # The name is also the resource id. The empty field is the reference to a shop's order, which a rental lacks.
        rental = Interval(machine.name, tenant, machine.name, "", _meter(machine))
        await intervals.change(transaction, begun=[Change(rental)])
        await _announce(context, transaction, telemetry.EVENT_MACHINE_HANDED_OVER, rental)


async def end(context: ServiceContext, transaction: Transaction, name: str) -> None:
    """End a machine's rental, if any. Cancel open BMC commands, so that they cannot affect the next tenant."""
    for rental in (await intervals.open_of(transaction, [name])).get(name, []):
        await intervals.change(transaction, ended=[Change(rental)])
        # A watched command was requested outside a workflow, and has no stored result yet.
        waiting = [watch.command_id for watch in await bmcs.watched(transaction, names=[name])]
        await cancel_commands(context, transaction, waiting, asked_by="better-compute", why="the rental has ended")
        await _announce(context, transaction, telemetry.EVENT_MACHINE_TAKEN_BACK, rental)


async def follow_labels(transaction: Transaction, changed: Sequence[NewMachine]) -> None:
    """Bill rented machines from now on by the plan that their `plan` label names."""
    meters = {machine.name: _meter(machine) for machine in changed}
    rentals_by_name = await intervals.open_of(transaction, meters)
    open_rentals = [rental for rentals in rentals_by_name.values() for rental in rentals]
    outdated = [rental for rental in open_rentals if rental.meter != meters[rental.resource_id]]
    begun = [Change(rental._replace(meter=meters[rental.resource_id])) for rental in outdated]
    await intervals.change(transaction, ended=list(map(Change, outdated)), begun=begun)


def _meter(machine: NewMachine) -> Meter:
    return Meter(Kind.MACHINE, machine.labels.get(_PLAN_LABEL, ""))


async def _announce(context: ServiceContext, transaction: Transaction, event_type: str, rental: Interval) -> None:
    await context.announce(
        transaction, event_type, {"name": rental.name, "owner": rental.owner, "plan": rental.meter.item}
    )
