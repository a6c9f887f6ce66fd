"""What admins add to the ledger: credits, and their word on what only a host has said."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute import telemetry
from bettercompute.billing import charges
from bettercompute.billing.amounts import format_amount
from bettercompute.billing.charges import Charge, Line
from bettercompute.billing.meters import Kind
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import owners
from bettercompute.services.context import ServiceContext
from bettercompute.store import customers, intervals, ledger
from bettercompute.store.database import Transaction
from bettercompute.store.intervals import Adopted
from bettercompute.text.quoting import shown

__all__ = ["credit", "decide"]


async def credit(
    context: ServiceContext, transaction: Transaction, owner: str, amount: int, *, why: str, asked_by: str
) -> Line:
    """Append a line to today. A negative amount gives money back."""
    if not amount or not why:
        raise refuse(Reason.BAD_REQUEST, "a credit needs an amount above 0, and --why, which the customer reads")
    state = await ledger.lock(transaction)
    # A removed customer may still be owed something.
    if (customer := await customers.find(transaction, owner)) is None:
        raise refuse(
            Reason.NOT_FOUND, f"there is no customer {shown(owner)}: `better-compute customers list` shows them"
        )
    if customer.name != owner:
        raise owners.other_case(owner, customer.name)
    day = max(charges.day_at(state.now_ms), state.open_day)
    charge = Charge(context.world.ids.uuid7(), owner, "", "", day.replace(day=1), Kind.CREDIT, why)
    line = Line(charge.charge_id, day, charge, quantity=0, amount=amount)
    await ledger.add(transaction, [line], {})
    money = {"amount": format_amount(amount), "currency": state.currency}
    await context.record(
        transaction, actor=asked_by, action="ledger.credit", target=f"customer/{owner}", why=why, details=money
    )
    await context.announce(
        transaction, telemetry.EVENT_LEDGER_CREDITED, {"owner": owner, "by": asked_by, "why": why, **money}
    )
    return line


async def decide(
    context: ServiceContext, transaction: Transaction, resource_ids: Sequence[str], *, waive: bool, asked_by: str
) -> list[Adopted]:
    """Bill adopted instances and bookings as their hosts say. With `waive`, only from now on."""
    state = await ledger.lock(transaction)
    decided = await intervals.decide_doubts(transaction, resource_ids, accepted_on=None if waive else state.open_day)
    if unknown := sorted(set(resource_ids) - {one.resource_id for one in decided}):
        cure = "`better-compute ledger adopted` shows the ids of those that do"
        raise refuse(Reason.NOT_FOUND, f"{shown(unknown[0])} does not wait for the ledger: {cure}")
    for one in decided:
        await context.record(
            transaction,
            actor=asked_by,
            action="ledger.waive" if waive else "ledger.accept",
            target=f"{one.kind}/{one.name or one.resource_id}",
            details={f"{one.kind}_id": one.resource_id, "owner": one.owner},
        )
    return decided
