"""Check that an owner may buy something: its state, its spending limit and its quotas.

An owner without a customer record has no quota, and cannot be suspended.

An *owner* is the name under which resources are billed. Customer records are looked up regardless of case, so each
function compares the name that it finds. A `Holding` is a tuple of resource counts.
"""

from __future__ import annotations

from bettercompute.billing import quotas
from bettercompute.billing.quotas import Holding
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.store import customers
from bettercompute.store.customers import Customer, CustomerState
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quoting import shown

__all__ = ["admit", "check_active", "check_known", "check_quota", "hold", "other_case"]


async def hold(transaction: Transaction, owner: str) -> Customer | None:
    """Lock and return an owner's customer record. Call it before locking any host."""
    found = await customers.lock(transaction, owner) if owner else None
    return found if found is not None and found.name == owner else None


async def admit(transaction: Transaction, owner: str, *, also_suspended: bool = False) -> Customer | None:
    """Like `hold`, but refuse an owner who may get nothing new."""
    found = await customers.lock(transaction, owner) if owner else None
    if found is not None and found.state is CustomerState.REMOVED:
        fix = "choose another, because its history is kept under that name"
        raise conflict(Code.NAME_TAKEN, f"customer {found.name} was removed, and its name is not used again", fix)
    if found is not None and found.name != owner:
        raise other_case(owner, found.name)
    if not also_suspended:
        check_active(found)
    return found


def check_active(customer: Customer | None, *, only_deletes: bool = False) -> None:
    """Refuse a suspended customer.

    With `only_deletes`, allow a customer that is suspended only by its spending limit, so that it can cut its costs.
    """
    if customer is None or (only_deletes and customer.is_suspended_by_limit):
        return
    if customer.state is CustomerState.SUSPENDED:
        raise conflict(
            Code.CUSTOMER_SUSPENDED,
            f"customer {customer.name} is suspended",
            f"first run `better-compute customers resume {customer.name}`",
            for_customer="your account is suspended: contact support to learn why",
        )


def check_spending(customer: Customer | None) -> None:
    """Refuse a customer who has reached its spending limit."""
    if customer is not None and customer.is_at_limit:
        raise refuse(
            Reason.OVER_QUOTA,
            f"{customer.name} has reached its spending limit for this month",
            code=Code.SPENDING_LIMIT_REACHED,
            fix=f"raise it with `better-compute customers set {customer.name} --spending-limit`, or add --over-quota",
            for_customer="your account has reached its spending limit for this month: contact support to raise it",
        )


async def check_quota(
    transaction: Transaction, customer: Customer | None, more: Holding, *, included: Holding | None = None
) -> None:
    """Refuse if adding `more` would exceed a locked customer's quota, or if the customer is at its spending limit.

    Call it before writing the new resources.

    `included` is what a shop has sold with the instance. It only changes the refusal's message.
    """
    adds_anything = max(more) > 0
    if adds_anything:
        check_spending(customer)
    if customer is not None and quotas.is_limited(customer.quotas, more):
        # Zeroing these fields leaves the networking resources. Their usage needs queries of further tables, so it is
        # read only if the request adds one of them.
        networking = more._replace(instances=0, vcpus=0, memory_bytes=0, disk_bytes=0, gpus=0, snapshots=0, backups=0)
        usage = await customers.holding(
            transaction,
            customer.name,
            with_bookings=more.gpus > 0,
            with_backups=more.backups > 0,
            with_networking=max(networking) > 0,
        )
        quotas.check(customer.quotas, usage, more, customer=customer.name, included=included)


async def check_known(queries: Queries, owner: str) -> None:
    """Refuse an owner name that was never used, because a mistyped name would otherwise show an empty bill."""
    found = await customers.find(queries, owner)
    has_account = found is not None and found.name == owner
    if not owner or has_account:
        return
    if await customers.was_counted(queries, owner):  # it is in the ledger, or has had an instance or a booking
        return
    if any((await customers.belongings(queries, owner)).values()):
        return
    if found is not None:
        raise other_case(owner, found.name)
    fix = "`better-compute customers list` shows the accounts, and `ledger list` all that were billed"
    raise refuse(Reason.NOT_FOUND, f"{shown(owner)} has no account, and has never had anything: {fix}")


def other_case(asked: str, existing: str) -> Refused:
    """Return the refusal of a name that would split one customer's bill in two."""
    problem = f"{asked} differs from the owner {existing} only by case"
    return conflict(Code.NAME_TAKEN, problem, f"write {existing}, or another name")
