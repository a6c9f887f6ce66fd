"""Put instances on their backup plans when an admin repeats what a database restore has lost.

The database may adopt an instance before it has the instance's product plan or backup plan again, or when it no longer
trusts the host with backup plans. The instance then follows the wrong backup plan, or none.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final, NamedTuple

from bettercompute.billing.plans import Plan
from bettercompute.protocol.messages import InstanceSpec
from bettercompute.services.backups import planned_backups
from bettercompute.services.context import ServiceContext
from bettercompute.services.customers import catalog
from bettercompute.services.instances import sales
from bettercompute.services.ledger import corrections
from bettercompute.store import backup_plans, capacity, instances, lost_tail
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.intervals import Adopted
from bettercompute.vms.states import State

__all__: list[str] = []

_PAGE_SIZE: Final = 1_000


class Mismatch(NamedTuple):
    """An instance that does not follow the backup plan that its spec implies."""

    spec: InstanceSpec
    implied: str
    """Empty: the spec implies no backups."""


async def recreate_lost_plan_version(
    context: ServiceContext, transaction: Transaction, plan: Plan, *, asked_by: str
) -> Plan:
    """Like `catalog.recreate_lost_plan_version`, and give the version's instances their backup plans."""
    added = await catalog.recreate_lost_plan_version(context, transaction, plan, asked_by=asked_by)
    await _correct(transaction, lambda one: (one.spec.plan, one.spec.plan_version) == (added.name, added.version))
    return added


async def restore_members(transaction: Transaction, name: str) -> None:
    """Give a new backup plan the instances that followed it before a restore lost it."""
    await _correct(transaction, lambda one: one.implied == name)


async def accept(
    context: ServiceContext,
    transaction: Transaction,
    resource_ids: Sequence[str],
    *,
    waive: bool,
    asked_by: str,
    since_ms: int | None = None,
) -> list[Adopted]:
    """Like `corrections.decide`, and begin the backups that are billed from now on.

    An instance that has a backup plan keeps it, because the admin does not see what else its host has changed.
    """
    members = await backup_plans.members(transaction, resource_ids)
    adopted = await instances.get_many(transaction, [key for key in resource_ids if key not in members])
    # Hosts are locked before the ledger. If the decision is refused, this is rolled back too.
    await _assign(
        transaction, [vm for vm in adopted if await planned_backups.find_effective_plan(transaction, vm.entry)]
    )
    return await corrections.decide(
        context, transaction, resource_ids, waive=waive, asked_by=asked_by, since_ms=since_ms
    )


async def find_mismatches(queries: Queries) -> AsyncIterator[Mismatch]:
    """Yield the mismatches among all live instances."""
    products: dict[tuple[str, int], Plan | None] = {}
    after = ""
    while page := await backup_plans.list_specs(queries, after=after, page_size=_PAGE_SIZE):
        for spec, followed in page:
            if (version := (spec.plan, spec.plan_version)) not in products:
                products[version] = await sales.plan_of(queries, spec)
            implied = planned_backups.derive_plan(spec, products[version])
            if implied is not None and implied != followed:
                yield Mismatch(spec, implied)
            after = spec.instance_id


async def _correct(transaction: Transaction, is_affected: Callable[[Mismatch], bool]) -> None:
    # At any other time, a mismatch is only a host's word, and waits for `accept`.
    if await lost_tail.is_unconfirmed(transaction):
        ids = [one.spec.instance_id async for one in find_mismatches(transaction) if is_affected(one)]
        await _assign(transaction, await instances.get_many(transaction, ids))


async def _assign(transaction: Transaction, vms: Sequence[Instance]) -> None:
    """Lock the hosts of instances, and apply the backup plans that their specs then imply."""
    if not vms:
        return
    await capacity.lock(transaction, node_ids=sorted({vm.node_id for vm in vms}))
    for vm in await instances.get_many(transaction, [vm.instance_id for vm in vms]):
        if vm.part_of is None and vm.state not in (State.DELETING, State.DELETED):
            await planned_backups.assign_plan_after_db_restore(transaction, vm.entry)
