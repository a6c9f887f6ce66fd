"""Corrections of the ledger by admins: credits, and decisions on charges that a restore has left unconfirmed.

Such a charge is a *doubt*: it waits until an admin accepts or waives it. The ledger's `open_day` is the first day whose
closing has not begun, and so the earliest that can get new lines.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute import telemetry
from bettercompute.billing import charges
from bettercompute.billing.amounts import format_amount
from bettercompute.billing.charges import Charge, Line
from bettercompute.billing.meters import Kind
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.context import ServiceContext
from bettercompute.services.ledger.lost_time import check_time, describe_unpriced_instances, fix_for
from bettercompute.store import instances, intervals, ledger, lost_time
from bettercompute.store.database import Transaction
from bettercompute.store.intervals import Adopted
from bettercompute.store.lost_time import Cost
from bettercompute.text.quoting import shown

__all__ = ["credit", "decide", "end"]


async def credit(
    context: ServiceContext, transaction: Transaction, owner: str, amount: int, *, why: str, asked_by: str
) -> Line:
    """Add a ledger line to today. A negative amount gives money back."""
    if not amount or not why:
        raise refuse(Reason.BAD_REQUEST, "a credit needs an amount above 0, and --why, which the customer reads")
    state = await ledger.lock(transaction)
    if not owner:
        raise refuse(Reason.BAD_REQUEST, "a credit needs a customer: `better-compute customers list` shows them")
    # Require only a known name, not an account: a removed customer may still be owed something, and an owner without
    # an account is billed too.
    await owners.check_known(transaction, owner)
    day = max(charges.day_at(state.now_ms), state.open_day)
    # A credit belongs to no resource, so it gets a new id, and neither a name nor an order reference.
    charge = Charge(context.world.ids.uuid7(), owner, "", "", day.replace(day=1), Kind.CREDIT, why)
    line = Line(charge.charge_id, day, charge, quantity=0, amount=amount)
    await ledger.add(transaction, [line], changed={})  # a credit changes no charge's running total
    money = {"amount": format_amount(amount), "currency": state.currency}
    await context.record(
        transaction, actor=asked_by, action="ledger.credit", target=f"customer/{owner}", why=why, details=money
    )
    await context.announce(
        transaction, telemetry.EVENT_LEDGER_CREDITED, {"owner": owner, "by": asked_by, "why": why, **money}
    )
    return line


async def decide(
    context: ServiceContext,
    transaction: Transaction,
    resource_ids: Sequence[str],
    *,
    waive: bool,
    asked_by: str,
    since_ms: int | None = None,
) -> list[Adopted]:
    """Bill adopted instances and bookings from the time that their hosts report, or with `waive` only from now.

    *Adopted* means that a restored database has learned of them from a host. `since_ms` is the true time of the order
    or change, for when the host knows only the time of a later change.
    """
    state = await ledger.lock(transaction)
    if not waive:
        await _check_reported(transaction, resource_ids)
    details = {}
    if since_ms is not None:
        if waive:
            raise refuse(Reason.BAD_REQUEST, "--waive bills nothing of the past: leave out --since or --waive")
        await check_time(transaction, state, since_ms)
        backdated = await lost_time.backdate_change(transaction, resource_ids, at_ms=since_ms)
        if not_backdated := sorted(set(resource_ids) - backdated):
            fix = "give a time before the one in `better-compute ledger adopted`, or leave out --since"
            raise conflict(
                Code.WRONG_STATE, f"{shown(not_backdated[0])} is no instance or address that waits since then", fix
            )
        details["since"] = rfc3339(since_ms)
    decided = await intervals.decide_doubts(transaction, resource_ids, accepted_on=None if waive else state.open_day)
    if unknown := sorted(set(resource_ids) - {adopted.resource_id for adopted in decided}):
        hint = "`better-compute ledger adopted` shows the ids of those that do"
        raise refuse(Reason.NOT_FOUND, f"{shown(unknown[0])} does not wait for the ledger: {hint}")
    # Refuse instances with a plan version whose terms the restored database lacks. Raising rolls the decision back.
    if forgotten := await lost_time.forgotten_versions(transaction, resource_ids):
        raise conflict(Code.WRONG_STATE, describe_unpriced_instances(forgotten[0]), f"first {fix_for(forgotten[0])}")
    for adopted in decided:
        await context.record(
            transaction,
            actor=asked_by,
            action="ledger.waive" if waive else "ledger.accept",
            target=f"{adopted.kind}/{adopted.name or adopted.resource_id}",
            details={f"{adopted.kind}_id": adopted.resource_id, "owner": adopted.owner, **details},
        )
    return decided


async def _check_reported(transaction: Transaction, resource_ids: Sequence[str]) -> None:
    """Refuse to bill an instance whose host a restored database does not know."""
    for vm in await instances.get_many(transaction, resource_ids):
        if vm.awaits_host:
            problem = f"no host has reported instance {vm.entry.name}, so it may have been deleted before the restore"
            fix = f"wait for all hosts, or first run `better-compute ledger accept {vm.instance_id} --waive`"
            raise conflict(Code.WRONG_STATE, problem, fix)


async def end(context: ServiceContext, transaction: Transaction, cost_id: str, *, at_ms: int, asked_by: str) -> Cost:
    """Stop billing something at the time when its customer removed it, which a restore has forgotten."""
    await check_time(transaction, await ledger.lock(transaction), at_ms)
    ended = await lost_time.end_cost_at(transaction, cost_id, at_ms=at_ms)
    if not ended:
        fix = "`better-compute recovery list` shows the ids"
        raise refuse(Reason.NOT_FOUND, f"{shown(cost_id)} is not billed after {rfc3339(at_ms)}: {fix}")
    cost = ended[0]
    # `is_held`: the customer still has it. Raising rolls the change back.
    if any(ended_cost.is_held for ended_cost in ended):
        raise conflict(Code.IN_USE, f"{cost.name} still exists, and would cost nothing", "remove it first")
    details = {"id": cost_id, "owner": cost.owner, "at": rfc3339(at_ms)}
    target = f"{cost.kind}/{cost.name}"
    await context.record(transaction, actor=asked_by, action="ledger.end", target=target, details=details)
    return cost
