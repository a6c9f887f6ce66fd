"""Apply a plan and an order to an instance's spec, and announce changes that may cost money.

The *provider's part* of an instance is `spec.overrides`: the settings that staff have set in place of the plan's.

`entry` is the spec that is being edited, `held` the stored instance, and `asked` the settings in the request.
`ordered_by` is the customer who makes the request, or None for the provider. A *shop* is an external billing system.
An instance is `left_over` if a migration or a recovery has left it behind, and nobody has started it since.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from bettercompute import telemetry
from bettercompute.billing import overrides, plans
from bettercompute.billing.plans import NO_PLAN, Plan
from bettercompute.capacity import gpus, placement
from bettercompute.delivery.differences import differences
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.customers import catalog
from bettercompute.services.instances import locations, shop_orders
from bettercompute.services.ledger.traffic import throttle_for
from bettercompute.services.network import plan_networks
from bettercompute.store import backup_plans, capacity, instances
from bettercompute.store import catalog as stored_catalog
from bettercompute.store.customers import Customer
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import attachments, entries
from bettercompute.vms.changes import Settings
from bettercompute.vms.network import rules
from bettercompute.vms.settings import LIMITS, values_of
from bettercompute.vms.storage.volumes import OrderedVolume

__all__ = ["NO_ORDER", "Order", "enter", "switch_plan", "terms_of"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """What a shop or a customer says about a new instance, besides its settings."""

    plan: str = ""
    hostname: str = ""
    reference: str = ""
    shadow_hash: str = field(default="", repr=False)
    """The hash of root's password."""
    ssh_password: bool = False
    backup_plan: str | None = None
    """Overrides the backup plan of its plan."""
    password: str = field(default="", repr=False)
    """The password itself, for Windows, which takes no hash."""
    site: str = ""
    """The location. Empty: any in which its plan is sold."""
    boot_disk_bytes: int | None = None
    """The size of the root disk, in place of its plan's."""
    attach: Sequence[OrderedVolume] = ()
    extra_addresses: int = 0
    extra_disk_bytes: int = 0
    """What a shop has sold on top of its plan's disk."""


NO_ORDER = Order()


def with_extra_disk(order: Order, plan: Plan | None) -> Order:
    """Return an order whose root disk has its extra space, which counts for the image and the choice of a host."""
    if not order.extra_disk_bytes:
        return order
    if plan is None or order.boot_disk_bytes is not None:
        problem = "extra disk space is added to the disk of a plan"
        raise refuse(Reason.BAD_REQUEST, problem, fix="name a plan, and no other size")
    return replace(order, boot_disk_bytes=plan.disk_bytes + order.extra_disk_bytes)


def note_who_ordered_backups(
    entry: messages.InstanceSpec, *, had_backups: bool, is_shop: bool, is_provider: bool
) -> None:
    """Record whether a shop or the provider has switched the backups on.

    Backups that the provider has switched on must stay on when the shop changes the product.
    """
    if entry.backups == had_backups:
        return
    by_shop, by_provider = entry.backups and is_shop, entry.backups and is_provider
    # Assign only on a change: even assigning False would make `shop` present in the protobuf message.
    if entry.shop.ordered_backups != by_shop or entry.shop.provider_backups != by_provider:
        entry.shop.ordered_backups, entry.shop.provider_backups = by_shop, by_provider


def enter(entry: messages.InstanceSpec, order: Order, plan: Plan | None) -> None:
    """Write an order into the spec of a new instance, or refuse it."""
    if order.ssh_password and not order.shadow_hash:
        problem = "--ssh-password lets SSH take root's password"
        customer_message = "logging in to SSH with a password needs one: give a password"
        raise refuse(Reason.BAD_REQUEST, problem, fix="add --password-file", for_customer=customer_message)
    entry.hostname, entry.reference = order.hostname.removesuffix("."), order.reference
    entry.ssh_password, entry.site = order.ssh_password, order.site
    if plan is not None:
        entry.plan, entry.plan_version = plan.name, plan.version
        if order.boot_disk_bytes:
            bill_disk_beyond_plan(entry, plan)
        if order.extra_disk_bytes:
            entry.shop.extra_disk_bytes = order.extra_disk_bytes
    if entry.backups:
        _check_offers_backups(plan, is_overridden=order.backup_plan is not None)
    entries.check_order(entry)


def bill_disk_beyond_plan(entry: messages.InstanceSpec, plan: Plan) -> None:
    """Bill the part of the root disk that a plan does not include. A boot volume has a bill of its own."""
    if not entry.pool.boot_volume_id:
        entry.disk_beyond_plan_bytes = max(entry.root_disk_bytes - plan.disk_bytes, 0)


async def initialize_settings(
    queries: Queries, entry: messages.InstanceSpec, plan: Plan, asked: Settings, order: Order, *, clone_of: str | None
) -> Settings:
    """Record the provider's part of a new instance. Return the limits and rules that follow from it and the plan."""
    # A clone inherits the limits that staff have tightened on its original, but none that they have relaxed.
    if clone_of and (original := await instances.get(queries, clone_of)) is not None:
        entry.overrides.CopyFrom(
            overrides.overrides_stricter_than_plan(await overrides_of(queries, original.entry), plan)
        )
    overrides.record_overrides(entry.overrides, asked, backup_plan=order.backup_plan)
    entry.throttle_bits_per_second = await throttle_for(queries, entry, plan)
    return overrides.effective_settings(entry, plan, Settings())


async def plan_of(queries: Queries, entry: messages.InstanceSpec) -> Plan | None:
    """Return the version of the plan that an instance has. None: it has none, or a restored database lacks it."""
    return await stored_catalog.plan(queries, entry.plan, version=entry.plan_version) if entry.plan else None


async def overrides_of(queries: Queries, entry: messages.InstanceSpec) -> messages.InstanceOverrides:
    """Return the provider's part of an instance's settings, inferring it if the spec has no record."""
    member = (await backup_plans.members(queries, [entry.instance_id])).get(entry.instance_id)
    return overrides.infer_overrides(entry, await plan_of(queries, entry), backup_plan=member.plan if member else "")


async def switch_plan(
    queries: Queries,
    entry: messages.InstanceSpec,
    held: Instance,
    name: str | None,
    asked: Settings,
    *,
    ordered_by: Customer | None,
    backup_plan: str | None = None,
    from_plan: Collection[str] = (),
    keep_disk: bool = False,
    nat_with_public_plans: bool = False,
) -> Settings:
    """Give a spec another plan, unless `name` is None, and record what the request sets in place of the plan.

    `from_plan` names the settings that follow the plan again. Return the settings that the instance must have.
    `nat_with_public_plans` lets a private-only instance have a plan that is sold with public IP addresses.
    """
    overridden = {key for key in (*LIMITS, "deny_out") if getattr(asked, key) is not None}
    if backup_plan is not None:
        overridden.add("backup_plan")
    if both := sorted(overridden.intersection(from_plan)):
        raise refuse(Reason.BAD_REQUEST, f"{both[0]} cannot both get a value and follow the plan: leave one out")
    drops_plan = name in ("", NO_PLAN)
    has_new_plan = name is not None and not drops_plan
    if name is None:
        plans.check_sizes_kept(entry, asked)
    elif drops_plan and ordered_by is not None:
        raise refuse(Reason.ACCESS_DENIED, "only support may leave an instance with no plan: choose a plan")
    # Until an instance gets its first plan, all its settings are the provider's, and `overrides` stays unset.
    has_had_plan = entry.plan or entry.HasField("overrides")
    must_update_overrides = has_new_plan or from_plan or (has_had_plan and (overridden or drops_plan))
    if not must_update_overrides:
        return asked
    entry.overrides.CopyFrom(await overrides_of(queries, entry))
    new_plan = None
    if name and has_new_plan:
        new_plan = await _assign_plan(
            queries, entry, held, name, ordered_by, keep_disk=keep_disk, nat_with_public_plans=nat_with_public_plans
        )
    plan = new_plan or await plan_of(queries, entry)
    if plan is None and from_plan:
        problem = f"instance {entry.name} has no plan to take settings from"
        raise conflict(Code.PLAN_MISMATCH, problem, "add --plan PLAN")
    overrides.remove_overrides(entry.overrides, from_plan)
    # With a new plan, the request's rules add to the plan's. Without a plan change, they replace the plan's rules.
    replaced_rules = () if plan is None or has_new_plan else plan.deny_out
    overrides.record_overrides(entry.overrides, asked, backup_plan=backup_plan, replaced=replaced_rules)
    if drops_plan:
        entry.plan, entry.plan_version, entry.throttle_bits_per_second = "", 0, 0
        entry.disk_beyond_plan_bytes = 0
    if plan is None:
        return asked
    settings = plans.settings_for(plan, asked) if has_new_plan else asked  # a new plan also brings its sizes
    return overrides.effective_settings(entry, plan, settings)


async def check_or_end_optional_backups(
    queries: Queries, entry: messages.InstanceSpec, before: messages.InstanceSpec, *, is_asked: bool, is_customer: bool
) -> None:
    """Refuse optional backups that an instance cannot have, or end them when a change has replaced them.

    `is_asked` means that this request switches the backups on.
    """
    current = (entry.backups, entry.plan, entry.plan_version, entry.overrides)
    former = (before.backups, before.plan, before.plan_version, before.overrides)
    if not entry.backups or current == former:
        return
    if entry.left_over:
        problem = f"instance {entry.name} is left over from a recovery, and gets no backups"
        raise conflict(Code.WRONG_STATE, problem, "first start it")
    if not entry.HasField("overrides"):
        entry.overrides.CopyFrom(await overrides_of(queries, before))
    plan = await plan_of(queries, entry)
    is_overridden = entry.overrides.HasField("backup_plan")
    if is_asked:
        await _check_version_offers_backups(queries, entry, plan)
        _check_offers_backups(plan, is_overridden=is_overridden)
    elif plan is None or is_overridden or not plan.optional_backup_plan:
        # The optional backups end. A customer must say so itself, unless the new plan includes backups anyway.
        if is_customer and plan is not None and not plan.backup_plan:
            problem = f"plan {plan.name} offers no backups, and instance {entry.name} has them"
            raise conflict(Code.PLAN_MISMATCH, problem, "switch them off too, or choose another plan")
        entry.backups = False


async def _check_version_offers_backups(queries: Queries, spec: messages.InstanceSpec, plan: Plan | None) -> None:
    """Refuse backups that only a newer version of an instance's plan offers. That version may have another price."""
    if plan is None or plan.optional_backup_plan:
        return
    if (on_sale := await stored_catalog.plan(queries, plan.name)) and on_sale.optional_backup_plan:
        offer = "includes its backups" if plan.backup_plan else "offers no backups"
        problem = f"instance {spec.name} has an older version of plan {plan.name}, which {offer}"
        fix = f"run `better-compute instances set {spec.name} --plan {plan.name}` for the current version and price"
        customer_fix = f"change to the current version and its price, or {ASK_PROVIDER}"
        raise conflict(Code.PLAN_MISMATCH, problem, fix, customer_fix=customer_fix)


def _check_offers_backups(plan: Plan | None, *, is_overridden: bool) -> None:
    if plan is None:
        problem, fix = "only a plan offers backups to switch on", "give --backup-plan instead"
        raise conflict(Code.PLAN_MISMATCH, problem, fix, customer_fix=f"choose one, or {ASK_PROVIDER}")
    if not plan.optional_backup_plan:
        problem = f"plan {plan.name} {'includes its backups' if plan.backup_plan else 'offers no backups'}"
        raise conflict(Code.PLAN_MISMATCH, problem, "leave them out, or choose another plan")
    if is_overridden:
        raise conflict(
            Code.PLAN_MISMATCH,
            "the instance's own --backup-plan overrides the backups of its plan",
            "leave that out, or add --from-plan backup-plan",
            for_customer=f"support has set the backups of this instance: {ASK_PROVIDER}",
        )


async def _assign_plan(
    queries: Queries,
    spec: messages.InstanceSpec,
    held: Instance,
    name: str,
    ordered_by: Customer | None,
    *,
    keep_disk: bool,
    nat_with_public_plans: bool,
) -> Plan:
    """Give a spec the version of a plan that is on sale, or refuse. The returned plan has this instance's disk size."""
    plan = await catalog.find_plan(queries, name, ordered_by=ordered_by)
    disk_bytes = await _settle_disk(queries, spec, plan, keep_disk=keep_disk, is_customer=ordered_by is not None)
    plan = replace(plan, disk_bytes=disk_bytes)
    current_plan = await plan_of(queries, spec)
    plans.check_switch(spec, plan, present=current_plan)
    locations.check_sold_in(plan, held.site)
    await plan_networks.check_plan_change(
        queries, held, plan, present=current_plan, nat_with_public_plans=nat_with_public_plans
    )
    label_keys = {requirement.key for requirement in plan.requirements}
    hosts = await capacity.hosts(queries, node_ids=[held.node_id], label_keys=label_keys) if label_keys else []
    gpu_model_matches = not plan.gpu_model or gpus.closest_name(held.gpu_model, [plan.gpu_model])
    if not (gpu_model_matches and all(placement.meets(host, plan.requirements) for host in hosts)):
        raise refuse(
            Reason.NO_ROOM,
            f"plan {name} is for other hosts or GPUs than instance {spec.name} has on {held.node_id}: choose another "
            "plan, or first migrate the instance",
        )
    spec.plan, spec.plan_version = plan.name, plan.version
    spec.throttle_bits_per_second = await throttle_for(queries, spec, plan)
    return plan


async def _settle_disk(
    queries: Queries, spec: messages.InstanceSpec, plan: Plan, *, keep_disk: bool, is_customer: bool
) -> int:
    """Return the size of the root disk under a new plan, and bill the part that this plan does not include."""
    if spec.pool.boot_volume_id:
        return spec.root_disk_bytes
    extra_bytes = spec.shop.extra_disk_bytes
    sold_bytes = plan.disk_bytes + extra_bytes
    gets_sold_size = not keep_disk and sold_bytes >= spec.root_disk_bytes
    # A shop goes on invoicing its extra disk space, so that stays on top of the plan's disk.
    if extra_bytes and gets_sold_size and await shop_orders.is_billed(queries, spec):
        spec.disk_beyond_plan_bytes = extra_bytes
        return sold_bytes
    if spec.disk_beyond_plan_bytes:  # it already pays for space beyond its plan, so recompute that for the new plan
        bill_disk_beyond_plan(spec, plan)
    # A customer cannot keep a larger disk than it pays for. Otherwise it could upgrade for an hour, downgrade, and keep
    # the larger disk free.
    may_keep_disk = not is_customer or spec.root_disk_bytes < plan.disk_bytes
    pays_for_larger_disk = bool(spec.disk_beyond_plan_bytes)
    if pays_for_larger_disk or (keep_disk and may_keep_disk):
        return spec.root_disk_bytes
    return plan.disk_bytes


async def publish_changed_terms(
    context: ServiceContext,
    transaction: Transaction,
    entry: messages.InstanceSpec,
    *,
    before: messages.InstanceSpec,
    node_id: str,
    by: str,
    why: str,
) -> Mapping[str, Any]:
    """Publish the old and the new values of the terms that have changed, and return them."""
    former, present = terms_of(before), terms_of(entry)
    if entry.owner != before.owner:  # the new owner reads this event, and must not learn the former one's notes
        former |= {key: present[key] for key in ("title", "labels")}
    changed = differences(former, present)
    if not changed["after"]:
        return {}
    subject = {"instanceId": entry.instance_id, "name": entry.name, "owner": entry.owner, "reference": entry.reference}
    payload = {**subject, "nodeId": node_id, "by": by, "why": why, **changed}
    await context.announce(transaction, telemetry.EVENT_INSTANCE_SETTINGS_CHANGED, payload, node_id=node_id)
    return changed


def terms_of(entry: messages.InstanceSpec) -> dict[str, Any]:
    """Return the values whose changes the event `instance.settings-changed` reports."""
    attached = [kind.terms(entry) for kind in attachments.KINDS.values() if kind.terms]
    return {
        "plan": entry.plan or None,
        "plan_version": entry.plan_version or None,
        "traffic_reset_day": entry.shop.traffic_reset_day or None,
        "extra_traffic_bytes": entry.shop.extra_traffic_bytes or None,
        "vcpus": entry.vcpus,
        "memory_bytes": entry.memory_bytes,
        "allow": rules.allow_texts(entry.network_policy),
        "deny_out": rules.deny_out_texts(entry.network_policy),
        **{key: value for kind_terms in attached for key, value in kind_terms.items()},
        "left_over": entry.left_over,
        "throttle_bits_per_second": entry.throttle_bits_per_second,
        **values_of(entry),
    }
