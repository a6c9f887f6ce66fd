"""The rules that every change of an instance's spec must pass. See docs/internals/changing-a-vm.md.

A guard raises a refusal or returns. It may read the database, but never writes. It first compares the old and the new
spec, so that unrelated changes cause no query.

A *host's spec* is the size-limited message that contains the specs of all its instances. A *left-over* copy is what a
migration or recovery leaves on the old host. A *shop* is an external billing system. `only_deletes` marks a request
that ends a cost, which is allowed even to a customer who is suspended by the spending limit. `over_quota` marks one
that the provider lets exceed the quotas. `owners.hold` locks and returns a customer's record.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple

from bettercompute.billing import spending
from bettercompute.billing.meters import grows_unmetered_old_copy, holding_of, quota_usage_increase
from bettercompute.billing.quotas import Holding
from bettercompute.errors import ToldToCustomers
from bettercompute.protocol.messages import INSTANCE_STATE_DELETED, INSTANCE_STATE_RUNNING, InstanceSpec
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.backups import backup_rights, planned_backups
from bettercompute.services.capacity import memory
from bettercompute.services.instances import rights, sales, shop_orders, unreported, workflows
from bettercompute.services.instances.rights import Actor, Asker
from bettercompute.services.network import block_announcers, firewall_sources
from bettercompute.services.storage import disks
from bettercompute.store import clusters, images, instances
from bettercompute.store.database import Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.vms import attachments, imports, sections
from bettercompute.vms.images import licences
from bettercompute.vms.network import blocks, firewalls
from bettercompute.vms.storage import pool_disks
from bettercompute.workflows import sharing

__all__: list[str] = []

# This much of a host's spec is reserved for `_VERBS_THAT_REGAIN_ACCESS`. New instances, keys and rules cannot use it,
# so customers can always regain access to their instances. Only `firewall_updates` may take half, to close a port.
RESERVED_FOR_ACCESS_BYTES: Final = 128 << 10
_VERBS_THAT_REGAIN_ACCESS: Final = ("password", "rescue", "rebuild-cancel", "revert", "snapshot-remove")
_NEVER_TOO_LARGE: Final = ("import-finish", "start", "stop", "restart", "delete")
# A full spec must not keep anybody from protecting or suspending an instance, which adds a few bytes.
_GROWTH_BYTES_FREE: Final = 8


class Change(NamedTuple):
    """A proposed change: the caller, the instance, its new spec and its host."""

    asker: Asker
    held: Instance | None
    """The instance as it is stored. None: it is new."""
    after: InstanceSpec
    node_id: str
    workflow: Workflow | None
    """The backup or migration that is running."""
    verb: str
    """The request's name. A guard may use it only for exemptions, and must find changes by comparing the specs."""

    @property
    def before(self) -> InstanceSpec:
        """Return the stored spec, which is empty for a new instance."""
        return InstanceSpec() if self.held is None else self.held.entry


async def check(transaction: Transaction, change: Change) -> None:
    """Run the guards that apply to the caller, and raise the first refusal."""
    # `overrules` are the guards that the system skips when it acts by itself, such as `CANNOT_WAIT`.
    actor, overruled = change.asker.actor, change.asker.overrules or ()
    for guard, actors in GUARDS.items():
        if actor in actors and guard not in overruled:
            await guard(transaction, change)


def _boots(change: Change) -> bool:
    """Return whether a change starts or restarts the guest. A request raises the counter `boots` to restart it."""
    before, after = change.before, change.after
    return after.state == INSTANCE_STATE_RUNNING and (after.state, after.boots) != (before.state, before.boots)


def _deletes(change: Change) -> bool:
    return change.after.state == INSTANCE_STATE_DELETED and change.before.state != INSTANCE_STATE_DELETED


async def suspension(transaction: Transaction, change: Change) -> None:
    """Refuse any request for a suspended instance, or for the old copy that its recovery has left over."""
    rights.check_not_suspended(change.before, only_deletes=change.asker.only_deletes)
    await backup_rights.check_leftover_disk_access(transaction, change.before, only_deletes=change.asker.only_deletes)


async def unreported_host(transaction: Transaction, change: Change) -> None:
    """Refuse any request until a restored database has learnt what became of the instance."""
    if change.held is not None:
        await unreported.check_hosts_have_reported(transaction, change.held)


async def stale_copy(transaction: Transaction, change: Change) -> None:
    """Refuse to boot or delete a stale copy of an instance that runs on another host.

    After a restore, the database may have forgotten a migration, and still show the instance on its old host.
    """
    # Staff may delete a stale copy with local disks, so that the database can adopt the instance from the other host.
    may_delete = change.asker.actor is Actor.PROVIDER and not pool_disks.is_pooled(change.before)
    if change.held and (_boots(change) or (_deletes(change) and not may_delete)):
        await unreported.check_not_elsewhere(transaction, change.held)


async def suspended_backup(transaction: Transaction, change: Change) -> None:
    """Refuse a disk that is made from the backup of a suspended instance."""
    makes_root_disk = change.held is None or change.after.rebuilds > change.before.rebuilds
    if makes_root_disk:
        image = await images.get(transaction, change.after.image.name)
        if image is not None and image.sha256 == change.after.image.sha256:
            await backup_rights.check_source_not_suspended(transaction, image)


async def unfinished_import(_: Transaction, change: Change) -> None:
    """Refuse all but the import's own requests, and the provider's deletion."""
    if change.asker.is_customer or change.verb not in {"delete", "import-change", "import-finish"}:
        imports.check_finished(change.before)


async def unfinished_cluster(transaction: Transaction, change: Change) -> None:
    """Refuse changes while the instance's cluster is being created, since a delay would extend its unbilled time."""
    spec = change.before
    if await clusters.is_creating(transaction, spec):
        fix = f"wait, or run `better-compute bookings delete-cluster {spec.booking_id}`"
        problem = f"the cluster of instance {spec.name} is still being created"
        raise conflict(Code.INSTANCE_BUSY, problem, fix, customer_fix="wait, or delete the cluster")


async def running_workflow(_: Transaction, change: Change) -> None:
    """Refuse what would disturb a backup or a migration."""
    if change.held is None or change.workflow is None:
        return
    if not sharing.admits(change.workflow.type, change.verb) or sharing.changes_disks(change.before, change.after):
        raise workflows.busy(change.held, change.workflow)


async def deletion(_: Transaction, change: Change) -> None:
    """Refuse a deletion that one of the instance's attachments prevents, such as delete protection."""
    if _deletes(change):
        attachments.check_request(change.before, "delete")


async def null_routes(transaction: Transaction, change: Change) -> None:
    """Refuse a change that would evade a null route.

    That is deleting the last instance whose host announces the route, or starting a left-over copy at another address.
    """
    before, after = change.before, change.after
    if not (enforced := list(blocks.enforced_blocks(before))):
        return
    if _deletes(change):
        await block_announcers.check_announced(transaction, enforced)
    elif before.left_over and after.state == INSTANCE_STATE_RUNNING and not blocks.blocks_of_own_addresses(before):
        raise blocks.address_blocked_error(enforced[0], f"instance {before.name} cannot start at another address")


async def unbilled_growth(_: Transaction, change: Change) -> None:
    """Refuse to give more to an instance that nobody pays for."""
    if grows_unmetered_old_copy(change.before, change.after):
        problem = f"instance {change.after.name} is left over from a recovery, costs nothing, and cannot grow"
        raise conflict(
            Code.WRONG_STATE, problem, "first start it, after which it counts against your quotas and is billed"
        )


async def shop_billing(transaction: Transaction, change: Change) -> None:
    """Refuse to change what an instance costs if a shop bills it.

    Cancelling a reinstall is exempt, because it only brings back what the instance had before.
    """
    before, after = change.before, change.after
    if change.held is None or after == before or change.verb == "rebuild-cancel":
        return
    billable_change = shop_orders.describe_billable_change(before, after)
    if billable_change and await shop_orders.is_billed(transaction, before):
        raise shop_orders.refusal(f"instance {before.name}", billable_change)


async def quota(transaction: Transaction, change: Change) -> None:
    """Refuse to let the owner hold more than its quotas, unless the provider allows that."""
    before, after = change.before, change.after
    if after != before and not change.asker.over_quota:
        # After a transfer, the whole instance is new to its owner. `increase` has one number for each quota.
        increase = quota_usage_increase(before, after) if after.owner == before.owner else holding_of(after)
        increase = await shop_orders.exclude_shop_sold_gpus(
            transaction, after, increase, is_shop=change.asker.actor is Actor.SHOP
        )
        if max(increase) > 0:
            included_in_order = Holding(snapshots=after.shop.included_snapshots)
            customer = await owners.hold(transaction, after.owner)
            await owners.check_quota(transaction, customer, increase, included=included_in_order)


async def spending_limit(transaction: Transaction, change: Change) -> None:
    """Refuse a costlier plan, a new licence or backups if the owner has reached its spending limit.

    These cost more, but no quota counts them, so the guard `quota` does not catch them.
    """
    before, after = change.before, change.after
    if change.asker.over_quota or change.verb == "rebuild-cancel":
        return
    # A reinstall's licence is billed only once the host has confirmed it, when no guard could refuse it any more.
    # `of_backup` lists all of a spec's licences, which during a reinstall cover both the old and the new disk.
    new_licences = set(licences.of_backup(after)).difference(licences.of_backup(before))
    adds_paid_extra = bool(new_licences) or (after.backups and not before.backups)
    changes_plan = (after.plan, after.plan_version) != (before.plan, before.plan_version)
    if change.held is None or not (adds_paid_extra or changes_plan):
        return
    if (customer := await owners.hold(transaction, after.owner)) is not None and customer.is_at_limit:
        old_cost = spending.monthly_cost(await sales.plan_of(transaction, before))
        new_cost = spending.monthly_cost(await sales.plan_of(transaction, after))
        if adds_paid_extra or new_cost > old_cost:
            owners.check_spending(customer)  # refuses, since the customer is at the limit


async def deleted_disks(transaction: Transaction, change: Change) -> None:
    """Refuse a new pooled disk while too many deleted ones fill the pool."""
    after = change.after
    if pool_disks.has_new_disk(after, before=change.before):
        customer = await owners.hold(transaction, after.owner)
        await disks.check_recent_deletion_limit(transaction, after.pool.name, customer)


async def backups_possible(transaction: Transaction, change: Change) -> None:
    """Refuse to add a TPM if the instance's backup plan could then make no more backups."""
    after = change.after
    if after.tpm and not change.before.tpm:
        customer_message = (
            f"the scheduled backups of {after.name} cannot be made with a TPM: leave it out, or {ASK_PROVIDER}"
        )
        if backup_plan := await planned_backups.find_effective_plan(transaction, after):
            with ToldToCustomers(customer_message):  # a customer reads this in place of the refusal's own text
                await planned_backups.check_tpm_encryption(change.asker.context, transaction, after, backup_plan)


async def unpaid_backups(transaction: Transaction, change: Change) -> None:
    """Refuse to leave a backup plan while keeping its backups.

    The plan is billed by the second, so a customer could otherwise join it for one hour each night and pay almost
    nothing.
    """
    if change.held is None:
        return
    if orphaned := await planned_backups.list_orphaned_backups(transaction, change.after, before=change.before):
        await backup_rights.check_removal(transaction, orphaned[0])
        problem = f"leaving its backup plan deletes the scheduled backups of {change.after.name} ({len(orphaned)} now)"
        raise conflict(Code.IN_USE, problem, "agree to delete them, or first remove them yourself")


async def named_sources(transaction: Transaction, change: Change) -> None:
    """Refuse a new rule that names an unknown firewall."""
    if names := firewalls.source_firewall_names(change.after) - firewalls.source_firewall_names(change.before):
        await firewall_sources.check_exist(transaction, names, owner=change.after.owner)


async def free_memory(transaction: Transaction, change: Change) -> None:
    """Refuse to start a stopped guest on an overcommitted host that lacks the memory for it."""
    held = change.held
    # `is_granted`: the guest got its memory at an earlier start, and has not been stopped since.
    if _boots(change) and held and held.node_id == change.node_id and not memory.is_granted(held):
        await memory.check_start(transaction, held, change.after)


async def spec_size(transaction: Transaction, change: Change) -> None:
    """Refuse what would make the host's spec too large to send."""
    verb, node_id = change.verb, change.node_id
    more_bytes = change.after.ByteSize() - change.before.ByteSize()
    # Rebuilds and labels get no free growth, because a customer could add keys or labels a few bytes at a time.
    free_growth_bytes = 0 if verb in {"rebuild", "label"} else _GROWTH_BYTES_FREE
    if verb in _NEVER_TOO_LARGE or more_bytes <= free_growth_bytes:
        return
    bytes_max = sections.HOST_BYTES_MAX - (0 if verb in _VERBS_THAT_REGAIN_ACCESS else RESERVED_FOR_ACCESS_BYTES)
    # The weight of specs is their size in bytes, plus an allowance for each instance's status.
    added = sections.weight(entries_bytes=more_bytes, count=1 if change.held is None else 0)
    if await instances.weight_of_host(transaction, node_id) + added > bytes_max:
        raise refuse(
            Reason.NO_ROOM,
            f"the spec of node {node_id} holds no more instances, keys or rules: use fewer keys or rules, or let new "
            f"instances go elsewhere with `better-compute capacity disable {node_id}`",
        )


Guard = Callable[[Transaction, Change], Awaitable[None]]
# Each guard, and the actors to which it applies. The order decides which of several refusals is reported.
GUARDS: Final[Mapping[Guard, Actor]] = {
    suspension: Actor.CUSTOMER,
    unreported_host: Actor.CUSTOMER | Actor.SHOP | Actor.PROVIDER,
    stale_copy: Actor.CUSTOMER | Actor.SHOP | Actor.PROVIDER,
    suspended_backup: Actor.CUSTOMER,
    unfinished_import: Actor.ANYBODY,
    unfinished_cluster: Actor.CUSTOMER,
    running_workflow: Actor.ANYBODY,
    shop_billing: Actor.CUSTOMER,
    deletion: Actor.CUSTOMER,
    null_routes: Actor.CUSTOMER,
    unbilled_growth: Actor.CUSTOMER,
    quota: Actor.ANYBODY,
    spending_limit: Actor.CUSTOMER | Actor.SHOP | Actor.PROVIDER,
    deleted_disks: Actor.CUSTOMER | Actor.SHOP,
    backups_possible: Actor.ANYBODY,
    unpaid_backups: Actor.CUSTOMER,
    named_sources: Actor.CUSTOMER | Actor.SHOP | Actor.PROVIDER,
    free_memory: Actor.CUSTOMER | Actor.SHOP | Actor.PROVIDER,
    spec_size: Actor.ANYBODY,
}
CANNOT_WAIT: Final = (unfinished_import, running_workflow, spec_size)
"""The guards that the system skips for a small change that must reach every instance, such as a null route."""
RELOCATION: Final = (running_workflow, quota, backups_possible, spec_size)
"""The guards that migration, recovery and failover skip. These sell nothing, and have chosen a host with space."""
