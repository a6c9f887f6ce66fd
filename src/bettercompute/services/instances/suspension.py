"""Suspend or resume a customer's instances along with the customer. See docs/customers/accounts.md."""

from __future__ import annotations

from typing import Final

from bettercompute.services import owners
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import editing, guards, lifecycle, outages, unreported
from bettercompute.store import capacity, customers, instances
from bettercompute.store.customers import CustomerState
from bettercompute.store.database import Transaction

__all__ = ["take_step"]

# The most instances per step. It is small, because their hosts stay locked for the whole step.
_INSTANCES_MAX: Final = 20


async def take_step(context: ServiceContext, transaction: Transaction, *, name: str) -> bool:
    """Suspend or resume some instances of a customer. Return whether more can follow at once."""
    customer = await owners.hold(transaction, name)
    # `unsettled`: some of the customer's instances may not match its state yet.
    if customer is None or not customer.unsettled:
        return False
    suspended = customer.state is CustomerState.SUSPENDED
    # The ids of the instances that do not match the customer's state, each with whether it is migrating.
    mismatched = await customers.out_of_step(transaction, name, suspended=suspended, page_size=_INSTANCES_MAX)
    # A resume waits for a migration; a suspension does not.
    due_ids = [instance_id for instance_id, is_migrating in mismatched.items() if suspended or not is_migrating]
    to_change = await instances.get_many(transaction, due_ids)
    # After a database restore, skip an instance until its host has reported it.
    to_change = [instance for instance in to_change if not await unreported.find_unreported_host(transaction, instance)]
    await capacity.lock(transaction, node_ids=sorted({instance.node_id for instance in to_change}))
    # Act as whoever changed the customer's state, and skip the limit on the size of a host's spec.
    caller = editing.make_system_caller(context, customer.state_by, why=customer.why, overrules=[guards.spec_size])
    for instance in to_change:
        changed = await lifecycle.follow_owner(caller, transaction, instance, suspended=suspended)
        if not suspended:
            await outages.begin_if_resume_delayed(context, transaction, changed, wanted_at_ms=customer.state_since_ms)
    has_skipped_any = len(to_change) != len(mismatched)
    is_last_page = len(mismatched) < _INSTANCES_MAX
    if is_last_page and not has_skipped_any:
        await customers.settle(transaction, name)
    return len(to_change) == _INSTANCES_MAX
