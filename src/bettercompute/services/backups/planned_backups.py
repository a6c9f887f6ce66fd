"""Keep an instance on the backup plan that its spec implies. `services.backups` manages the plans and runs them.

A backup plan is a schedule with retention rules. It differs from the product plan at which an instance is sold
(`spec.plan`), which may include a backup plan and offer an optional one for a fee. `spec.backups` says that the
customer has bought that option, and `spec.overrides` may name another backup plan. An instance is `left_over` if a
migration or a recovery has left it behind: it is not billed until somebody starts it. `entry` is an instance's spec,
and `asker` is the caller.
"""

from __future__ import annotations

from contextlib import suppress

from bettercompute.billing import overrides
from bettercompute.billing.plans import Plan as ProductPlan
from bettercompute.errors import Refused, ToldToCustomers
from bettercompute.protocol.messages import InstanceSpec
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services.backups import backup_rights, backups, chains
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import sales
from bettercompute.services.instances.rights import Asker
from bettercompute.store import backup_plans, controller_runs, images, instance_workflows
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance
from bettercompute.text.quoting import shown
from bettercompute.vms.states import State
from bettercompute.workflows import backup_plans as rules
from bettercompute.workflows.backup_plans import ACTOR_PREFIX, Plan

__all__: list[str] = []


async def find(queries: Queries, name: str) -> Plan:
    """Return a plan, or refuse its name."""
    if (plan := (await backup_plans.every(queries)).get(name)) is None:
        raise refuse(
            Reason.NOT_FOUND, f"there is no backup plan {shown(name)}: `better-compute backup-plans list` shows them"
        )
    return plan


async def assign(
    context: ServiceContext, transaction: Transaction, instance: Instance, name: str, *, asked_by: str, why: str = ""
) -> None:
    """Put an instance on a backup plan, starting at the plan's next time. An empty name or `none` removes it."""
    name = "" if name == "none" else name
    spec, instance_id = instance.entry, instance.instance_id
    if name == await _current_plan_name(transaction, instance_id):
        return
    if instance.state in (State.DELETING, State.DELETED):
        raise conflict(Code.WRONG_STATE, f"instance {spec.name} was deleted, which cannot be undone", "create another")
    if name:
        await find(transaction, name)
        await chains.check_streams(transaction, instance.node_id)  # the host must support streamed backups
        await check_tpm_encryption(context, transaction, spec, name)
    await _set_membership(transaction, instance_id, name)
    await context.record(
        transaction,
        actor=asked_by,
        action="instance.set",
        target=f"instance/{spec.name}",
        why=why,
        details={"instance_id": instance_id, "owner": spec.owner, "values": {"backup_plan": name}},
        node_ids=[instance.node_id],
    )


async def check_tpm_encryption(context: ServiceContext, queries: Queries, entry: InstanceSpec, name: str) -> None:
    """Refuse a plan whose backup storage could not keep the instance's TPM secret."""
    if entry.tpm:
        plan = await find(queries, name)
        chains.check_tpm_encryption(entry, await chains.store_named(context, queries, plan.store))


async def assign_plan(asker: Asker, transaction: Transaction, instance: Instance, name: str | None) -> None:
    """Like `assign`, with a refusal that a customer may read. None changes nothing."""
    if name is not None:
        with ToldToCustomers(f"the backups of this plan cannot be made at the moment: {ASK_PROVIDER}"):
            await assign(asker.context, transaction, instance, name, asked_by=asker.name, why=asker.why)


async def assign_plan_after_db_restore(transaction: Transaction, entry: InstanceSpec) -> None:
    """Apply the backup plan of a spec that a host has reported. The caller has a reason to trust that spec.

    Otherwise a host could stop the backups of its instances, or order backups at a customer's cost.
    """
    name = await _implied_plan(transaction, entry)
    if name is not None and name != await _current_plan_name(transaction, entry.instance_id):
        with suppress(Refused):  # the database has forgotten the backup plan too: see `lost_memberships`
            await _set_membership(transaction, entry.instance_id, name)


async def reassign_implied_plan(asker: Asker, transaction: Transaction, held: Instance, entry: InstanceSpec) -> None:
    """Apply the backup plan of a spec even though a request does not change it. A restore may have left another."""
    if _plan_inputs(entry) == _plan_inputs(held.entry):
        await assign_plan(asker, transaction, held, await _implied_plan(transaction, entry))


async def find_plan_after_change(queries: Queries, entry: InstanceSpec, *, before: InstanceSpec) -> str | None:
    """Return the backup plan after a change of the spec. Empty: no plan. None: the change does not affect the plan."""
    billing_begins = before.left_over and not entry.left_over
    if billing_begins and (product := await sales.plan_of(queries, entry)):
        return overrides.backup_plan_of(entry, product)  # also for a spec of 0.3.0, which records no overrides
    if _plan_inputs(entry) == _plan_inputs(before):
        return None
    return await _implied_plan(queries, entry)


async def find_effective_plan(queries: Queries, entry: InstanceSpec) -> str:
    """Return the plan that an instance follows once it has this spec. Empty: none."""
    name = await _implied_plan(queries, entry)
    return await _current_plan_name(queries, entry.instance_id) if name is None else name


async def list_orphaned_backups(queries: Queries, entry: InstanceSpec, *, before: InstanceSpec) -> list[Image]:
    """Return the scheduled backups that no plan keeps once a change has taken an instance off its backup plan.

    While the instance pays for optional backups, that fee covers all of them, so none is returned. The caller holds the
    host's lock, so no backup begins meanwhile.
    """
    if entry.backups:
        return []
    new_plan = await find_plan_after_change(queries, entry, before=before)
    if new_plan is None:  # the change does not affect the backup plan
        return []
    old_plan = await find_effective_plan(queries, before)
    if not old_plan or old_plan == new_plan:
        return []
    if new_plan and not before.backups and await _is_upgrade(queries, entry, before=before):
        return []  # an upgrade keeps them; a later downgrade deletes those that its plan does not include
    # A scheduled backup and its workflow name `ACTOR_PREFIX` plus the backup plan's name as their creator.
    workflow = await instance_workflows.running(queries, entry.instance_id)
    if workflow is not None and workflow.asked_by.startswith(ACTOR_PREFIX):
        problem = f"a scheduled backup of instance {entry.name} is running"
        raise conflict(Code.INSTANCE_BUSY, problem, "cancel it, or wait until it has ended")
    found = await images.backups(queries, entry.instance_id)
    scheduled = [image for image in found if image.created_by.startswith(ACTOR_PREFIX)]
    return [image for image in scheduled if image.created_by != ACTOR_PREFIX + new_plan]


async def delete_orphaned_backups(
    asker: Asker, transaction: Transaction, entry: InstanceSpec, before: InstanceSpec
) -> None:
    """Delete the backups that `list_orphaned_backups` returns, even those that are in use."""
    scheduled = await list_orphaned_backups(transaction, entry, before=before)
    if scheduled and asker.is_customer:
        await backup_rights.check_removal(transaction, scheduled[0])
    names = [image.name for image in scheduled]
    why = "the instance has left its backup plan"
    await backups.remove_surplus(asker.context, transaction, names, asked_by=asker.name, why=why, also_used=True)
    # The deletion skips a backup whose row another request has locked.
    if locked := await list_orphaned_backups(transaction, entry, before=before):
        raise conflict(Code.CHANGED_MEANWHILE, f"another request is using backup {locked[0].name}", "try again")


async def _is_upgrade(queries: Queries, spec: InstanceSpec, *, before: InstanceSpec) -> bool:
    """Return whether the new product plan has more vCPUs or more memory, and less of neither."""
    if (plan := await sales.plan_of(queries, spec)) is None:
        return False
    gains = (plan.vcpus - before.vcpus, plan.memory_bytes - before.memory_bytes)
    return min(gains) >= 0 and max(gains) > 0


def _plan_inputs(spec: InstanceSpec) -> tuple[object, ...]:
    """Return the fields that decide a spec's backup plan, for comparing two specs."""
    override = spec.overrides.backup_plan if spec.overrides.HasField("backup_plan") else None
    return spec.plan, spec.plan_version, spec.backups, spec.left_over, spec.HasField("overrides"), override


async def _implied_plan(queries: Queries, spec: InstanceSpec) -> str | None:
    return derive_plan(spec, await sales.plan_of(queries, spec))


def derive_plan(spec: InstanceSpec, product: ProductPlan | None) -> str | None:
    """Return the backup plan that a spec implies. None: it was never sold at a product plan, or is not billed yet."""
    if spec.left_over or not spec.HasField("overrides"):
        return None
    if product is not None:
        return overrides.backup_plan_of(spec, product)
    return spec.overrides.backup_plan if spec.overrides.HasField("backup_plan") else None


async def _current_plan_name(queries: Queries, instance_id: str) -> str:
    member = (await backup_plans.members(queries, [instance_id])).get(instance_id)
    return "" if member is None else member.plan


async def _set_membership(transaction: Transaction, instance_id: str, name: str) -> None:
    if name:
        plan = await find(transaction, name)
        now_ms = await controller_runs.now_ms(transaction)
        due_at_ms = rules.next_due_ms(plan, instance_id, after_ms=now_ms)
        await backup_plans.join(transaction, instance_id, plan=name, due_at_ms=due_at_ms)
    else:
        await backup_plans.leave(transaction, instance_id)
