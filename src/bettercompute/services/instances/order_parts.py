"""Apply a shop's order to its instance, one part at a time.

An *order* is what a shop has sold for one instance: a plan, extra disk space, extra IP addresses, and so on. Each
function in `PARTS` applies one part, or raises `Refused`; the module `orders` then keeps that part pending and retries
it. The `_check_*` parts change nothing: they refuse so that staff see a mismatch between the order and the instance.

A part does nothing if the instance already matches the order, because shops repeat their requests. `vm.entry` is
the instance's spec, and `vm.entry.shop` records its present order.

Terms for the root disk: the *sold* size is the plan's disk plus the order's extra disk space. The order *covers* the
space that the shop invoices (`shop.extra_disk_bytes`, on top of the plan's disk). *Unsold* space is what the disk has
beyond its order.

Example: an instance has a plan with 40 GiB and 20 GiB of extra space, so its disk has 60 GiB. The customer reduces the
extra space to 5 GiB. Disks cannot shrink, so `resize` keeps 60 GiB, and the order now covers only 5 of the 20 GiB
beyond the plan. `_check_disk` then refuses, because the disk exceeds the 45 GiB sold. The change stays blocked until
staff sell the difference, or accept it and cancel the change.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from bettercompute.billing.meters import quota_usage_increase
from bettercompute.billing.order_coverage import order_coverage_of
from bettercompute.billing.plans import Plan
from bettercompute.capacity.placement import Destination
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, conflict
from bettercompute.services import owners
from bettercompute.services.customers import catalog
from bettercompute.services.images import guest_systems
from bettercompute.services.instances import drafts, editing, lifecycle, sales, shop_orders, workflows
from bettercompute.services.instances.rights import Asker
from bettercompute.services.migration import live_moves
from bettercompute.services.network import order_addresses
from bettercompute.store import instance_workflows
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.store.shop_orders import expire_backups
from bettercompute.text.quantities import format_size
from bettercompute.vms import changes, entries
from bettercompute.vms.changes import Settings
from bettercompute.vms.guest.guest_options import NO_OPTIONS
from bettercompute.vms.images import licences
from bettercompute.vms.states import State

__all__: list[str] = []

_MIGRATION_ACTOR: Final = "controller/orders"


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestedState:
    """The requested state, with the fields of `OrderChangeRequest`. None: leave that field unchanged."""

    plan: str | None = None
    keep_disk: bool | None = None
    """The root disk does not grow with `plan`, so that a downgrade stays possible."""
    extra_disk_bytes: int | None = None
    extra_addresses: int | None = None
    backups: bool | None = None
    suspended: bool | None = None
    terminated: bool | None = None
    keep_backups_days: int | None = None
    included_snapshots: int | None = None
    included_backups: int | None = None
    traffic_reset_day: int | None = None
    extra_traffic_bytes: int | None = None
    ordered_image: str | None = None
    may_release: bool = False
    """Whether extra IP addresses may be released. This and the next fields come from `orders.OrderData`."""
    formerly_sold: Sequence[str] = ()
    """The licences that the order has included since its pending change of image began."""
    former_image: str = ""
    """The ordered image before the pending change."""
    unsold_disk_bytes: int = 0
    """The unsold space that the disk had before the pending change, which staff have accepted."""


async def terminate(asker: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    """Delete an instance, or refuse. Deletion waits for no workflow and no host, so it is never retried."""
    await lifecycle.change(asker, transaction, vm, "delete")
    if wanted.keep_backups_days is not None:
        await expire_backups(transaction, vm.instance_id, days=wanted.keep_backups_days)


async def _refuse_old_termination(_: Asker, __: Transaction, vm: Instance, wanted: RequestedState) -> None:
    """Refuse a pending termination that release 0.5.0 has stored, so that staff see it.

    It is never carried out, because the customer may have paid since.
    """
    if wanted.terminated:
        problem = f"an earlier termination of instance {vm.entry.name} has failed, and is not tried again"
        fix = "repeat it in the shop if the service has ended, or else cancel this change"
        raise conflict(Code.WRONG_STATE, problem, fix, customer_fix=ASK_PROVIDER)


async def _set_suspended(caller: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    # A suspension that only follows the customer's account does not count as the shop's.
    has_own_suspension = vm.entry.suspended and not vm.entry.suspended_with_owner
    if wanted.suspended != has_own_suspension:
        # Resuming starts the guest, unless it was already stopped when its suspension began.
        starts = not (wanted.suspended or vm.entry.shop.was_stopped)
        await lifecycle.update(caller, transaction, vm, Settings(suspended=wanted.suspended), start=starts)


def releases_addresses(vm: Instance, count: int | None) -> bool:
    """Return whether an order has fewer extra IP addresses than its instance."""
    return count is not None and count < len(order_addresses.prefixes_of(vm))


async def set_addresses(asker: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    """Add or release extra IP addresses."""
    count = wanted.extra_addresses or 0
    present_count = len(order_addresses.prefixes_of(vm))
    if count == present_count:
        return
    if count < present_count and not wanted.may_release:
        problem = f"a change of instance {vm.entry.name} has failed, so its extra IP addresses are not released"
        fix = "repeat the change in the shop, or cancel it"
        raise conflict(Code.WRONG_STATE, problem, fix, customer_fix="repeat the change")
    await _check_idle(transaction, vm)
    await order_addresses.release_all_but_oldest(asker, transaction, vm, keep=count)
    if count > present_count:
        missing = count - present_count
        converted = await order_addresses.convert_floating_addresses(asker, transaction, vm, count=missing)
        for _ in range(missing - converted):
            await order_addresses.add(asker, transaction, vm)
    await _note_who_changed_addresses(asker, transaction, vm)


async def _note_who_changed_addresses(caller: Asker, transaction: Transaction, former: Instance) -> None:
    async def edit(_: Transaction, entry: messages.InstanceSpec, __: Instance) -> None:
        before = shop_orders.extras_of(former.entry)
        shop_orders.note_who_changed_extras(entry, before=before, is_provider=not caller.acts_for_customer)

    await editing.change(caller, transaction, former, edit, verb="set")


async def resize(asker: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    """Give an instance its plan and its disk space, with one restart at most."""
    plan = await _ordered_plan(transaction, vm, wanted)
    disk_bytes = _target_disk_bytes(vm, plan, wanted)
    # Extra space is ordered, but the ledger bills none yet, neither beyond the plan nor as a boot volume.
    is_unbilled = wanted.extra_disk_bytes and not (vm.entry.disk_beyond_plan_bytes or vm.entry.pool.boot_volume_id)
    sells_less = wanted.extra_disk_bytes is not None and wanted.extra_disk_bytes < vm.entry.shop.extra_disk_bytes
    changes_billing = (
        (is_unbilled and disk_bytes > plan.disk_bytes)
        or sells_less
        or _changes_covered_disk(vm.entry, wanted.extra_disk_bytes or 0)
    )
    changes_plan_or_size = plan.name != vm.entry.plan or disk_bytes != vm.entry.root_disk_bytes
    if changes_billing or changes_plan_or_size:
        await _check_idle(transaction, vm)
        new_plan = None if plan.name == vm.entry.plan else plan.name
        await lifecycle.update(
            asker,
            transaction,
            vm,
            Settings(),
            plan=new_plan,
            restart_if_needed=True,
            sold_disk_bytes=disk_bytes,
            extra_disk_bytes=wanted.extra_disk_bytes or 0,
        )


async def _set_backups(caller: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    if wanted.backups != vm.entry.backups:
        if wanted.backups and wanted.plan not in (None, vm.entry.plan):  # the resize to that plan was refused
            raise conflict(Code.INSTANCE_BUSY, f"the backups of {vm.entry.name} wait for its new plan")
        await lifecycle.update(caller, transaction, vm, Settings(backups=wanted.backups))


async def _set_included(caller: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    snapshots, backups, terms = wanted.included_snapshots, wanted.included_backups, vm.entry.shop
    if snapshots not in (None, terms.included_snapshots) or backups not in (None, terms.included_backups):
        await lifecycle.update(
            caller, transaction, vm, Settings(included_snapshots=snapshots, included_backups=backups)
        )


async def _set_traffic(caller: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    day, extra_bytes, terms = wanted.traffic_reset_day, wanted.extra_traffic_bytes, vm.entry.shop
    if day not in (None, terms.traffic_reset_day) or extra_bytes not in (None, terms.extra_traffic_bytes):
        await lifecycle.update(
            caller, transaction, vm, Settings(traffic_reset_day=day, extra_traffic_bytes=extra_bytes)
        )
    plan = await sales.plan_of(transaction, vm.entry) if extra_bytes else None
    # Only plans that release 0.3.0 has stored have a traffic allowance that is not pooled.
    if plan is not None and plan.traffic_bytes is not None and not plan.traffic_pooled:
        problem = f"the plan of instance {vm.entry.name} is of 0.3.0, and takes no extra traffic"
        fix = "set the plan's --traffic again, and give the instance that version"
        raise conflict(Code.PLAN_MISMATCH, problem, fix, customer_fix=ASK_PROVIDER)


async def _set_licences(caller: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    """Record the ordered image and let the shop bill its licences. This reinstalls nothing."""
    installed = vm.entry.image  # read from the spec, because the image may no longer be registered
    changes_ordered_image = vm.entry.shop.ordered_image not in ("", wanted.ordered_image)
    is_installed = wanted.ordered_image == installed.name
    sold_licences_match = set(licences.list_sold(vm.entry)) == set(installed.licences)
    if changes_ordered_image or not (is_installed and sold_licences_match):
        await lifecycle.update(
            caller, transaction, vm, Settings(), ordered_image=wanted.ordered_image, may_end_used_licence=True
        )


async def _check_licences(_: Asker, __: Transaction, vm: Instance, wanted: RequestedState) -> None:
    """Refuse while the instance uses a licence that the order no longer includes.

    The licence counts as an extra until the instance is reinstalled.
    """
    shop_orders.check_licences_ended(vm.entry, formerly_sold=wanted.formerly_sold)


async def _check_image(caller: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    """Refuse a newly ordered image that the customer could not install, because the shop bills it anyway."""
    if not wanted.ordered_image or wanted.ordered_image in (wanted.former_image, vm.entry.image.name):
        return
    image = await lifecycle.usable_image(caller, transaction, wanted.ordered_image, owner=vm.entry.owner)
    disk_bytes = vm.entry.root_disk_bytes
    if wanted.plan or wanted.extra_disk_bytes:  # use the ordered size, because the resize may still be pending
        disk_bytes = _target_disk_bytes(vm, await _ordered_plan(transaction, vm, wanted), wanted)
    fix = "sell a larger disk or another image, or give it"
    entries.check_fits_image(disk_bytes=disk_bytes, image=image.name, image_bytes=image.disk_bytes, cure=fix)
    system = await guest_systems.find(transaction, image, NO_OPTIONS, owner=vm.entry.owner)
    reinstalled = drafts.build_reinstall_spec(vm.entry, system)
    await guest_systems.check_host(transaction, reinstalled, vm)
    await lifecycle.check_host_can_boot_image(transaction, reinstalled, vm, reinstalled.image)


async def unsold_disk_bytes(queries: Queries, entry: messages.InstanceSpec) -> int:
    """Return by how much a root disk is larger than its order."""
    plan = await sales.plan_of(queries, entry)
    extra_bytes = order_coverage_of(entry).extra_disk_bytes
    if plan is None:
        return 0
    # None: the order predates `extra_disk_bytes`, and covers the whole disk.
    covered_bytes = entry.disk_beyond_plan_bytes if extra_bytes is None else extra_bytes
    return max(entry.root_disk_bytes - plan.disk_bytes - covered_bytes, 0)


async def _record_covered_disk(caller: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    """Record how much of the present disk beyond its plan the order pays for, even while the resize is pending."""
    if not (beyond_bytes := vm.entry.disk_beyond_plan_bytes):
        return
    plan_disk_bytes = vm.entry.root_disk_bytes - beyond_bytes
    sold_bytes = _sold_bytes(await _ordered_plan(transaction, vm, wanted), wanted)
    extra_bytes = min(max(sold_bytes - plan_disk_bytes, 0), beyond_bytes)

    async def edit(_: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        entry.shop.extra_disk_bytes = extra_bytes
        # Do not start a guest that has powered itself off.
        changes.rewire(entry, held.state)

    if _changes_covered_disk(vm.entry, extra_bytes):
        details = {"values": {"extra_disk_bytes": extra_bytes}}
        await editing.change(caller, transaction, vm, edit, verb="set", details=details)


async def _check_disk(_: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> None:
    """Refuse while a downgrade has left the disk larger than its order, so that staff see it.

    Otherwise a customer could upgrade for a day, downgrade, and keep the larger disk free.
    """
    sold_bytes = _sold_bytes(await _ordered_plan(transaction, vm, wanted), wanted)
    if vm.entry.root_disk_bytes > sold_bytes + wanted.unsold_disk_bytes:
        sizes = f"from {format_size(vm.entry.root_disk_bytes)} to the {format_size(sold_bytes)} of its order"
        problem = f"the disk of {vm.entry.name} cannot shrink {sizes}"
        fix = "sell the difference as extra disk space, or accept it and cancel this change"
        raise conflict(Code.DISK_LARGER_THAN_SOLD, problem, fix, customer_fix=ASK_PROVIDER)


Part = Callable[[Asker, Transaction, Instance, RequestedState], Awaitable[None]]
SIZE_FIELDS: Final = ("plan", "keep_disk", "extra_disk_bytes")
TERMINATION_FIELDS: Final = ("terminated", "keep_backups_days")
PARTS: Final[Mapping[Part, tuple[str, ...]]] = {
    _refuse_old_termination: TERMINATION_FIELDS,
    _set_suspended: ("suspended",),
    set_addresses: ("extra_addresses",),
    resize: SIZE_FIELDS,
    _record_covered_disk: SIZE_FIELDS,
    _set_backups: ("backups",),
    _set_included: ("included_snapshots", "included_backups"),
    _set_traffic: ("traffic_reset_day", "extra_traffic_bytes"),
    _set_licences: ("ordered_image",),
    _check_licences: ("ordered_image",),
    _check_image: ("ordered_image",),
    _check_disk: SIZE_FIELDS,
}
"""The parts in the sequence in which they are tried, each with the fields of `RequestedState` that trigger it."""


async def migrate(asker: Asker, transaction: Transaction, vm: Instance, wanted: RequestedState) -> Workflow:
    """Begin a migration to a host of the same site that has capacity for the new size. No host may be locked yet."""
    if vm.state in (State.STARTING, State.STOPPING):  # it could not migrate live
        raise conflict(Code.INSTANCE_BUSY, f"instance {vm.entry.name} is {vm.state}")
    plan = await _ordered_plan(transaction, vm, wanted)
    larger = messages.InstanceSpec()  # the spec after the resize, for which the new host must have capacity
    larger.CopyFrom(vm.entry)
    larger.plan, larger.plan_version, larger.site = plan.name, plan.version, vm.site
    larger.vcpus, larger.memory_bytes = max(plan.vcpus, larger.vcpus), max(plan.memory_bytes, larger.memory_bytes)
    larger.root_disk_bytes = _target_disk_bytes(vm, plan, wanted)
    customer = await owners.hold(transaction, larger.owner)
    await owners.check_quota(transaction, customer, quota_usage_increase(vm.entry, larger))
    destination = Destination(node_id=await live_moves.host_for(transaction, vm, larger))
    return await live_moves.begin_either(asker.context, transaction, vm, destination, asked_by=_MIGRATION_ACTOR)


async def _check_idle(queries: Queries, vm: Instance) -> None:
    """Refuse a busy or offline instance. These refusals are transient, so `orders` retries the part soon."""
    if (workflow := await instance_workflows.running(queries, vm.instance_id)) is not None:
        raise workflows.busy(vm, workflow)
    if vm.host_away_since_ms is not None:
        raise conflict(Code.HOST_OFFLINE, f"the host of instance {vm.entry.name} is offline")
    if (vm.entry.rebuilding or vm.entry.revert_to_ms) and vm.state is not State.FAILED:
        raise conflict(Code.INSTANCE_BUSY, f"the disk of instance {vm.entry.name} is being replaced")


async def _ordered_plan(queries: Queries, vm: Instance, wanted: RequestedState) -> Plan:
    if wanted.plan and wanted.plan != vm.entry.plan:
        return await catalog.find_plan(queries, wanted.plan, ordered_by=None)
    if (present := await sales.plan_of(queries, vm.entry)) is None:
        raise conflict(Code.PLAN_MISMATCH, f"instance {vm.entry.name} has no plan to add disk space to", "give it one")
    return present


def _changes_covered_disk(spec: messages.InstanceSpec, extra_bytes: int) -> bool:
    """Return whether selling `extra_bytes` changes how much of the present disk the order pays for."""
    beyond_plan_bytes, former_bytes = spec.disk_beyond_plan_bytes, order_coverage_of(spec).extra_disk_bytes
    # None: the order predates `extra_disk_bytes`, and covers the whole disk.
    covered_bytes = beyond_plan_bytes if former_bytes is None else min(former_bytes, beyond_plan_bytes)
    return covered_bytes != min(extra_bytes, beyond_plan_bytes)


def _sold_bytes(plan: Plan, wanted: RequestedState) -> int:
    return entries.checked_disk(plan.disk_bytes + (wanted.extra_disk_bytes or 0), option="the disk")


def _target_disk_bytes(vm: Instance, plan: Plan, wanted: RequestedState) -> int:
    """Return the size that the root disk gets from an order. It never shrinks."""
    spec, sold_bytes = vm.entry, _sold_bytes(plan, wanted)
    if wanted.keep_disk:  # the disk grows only by the extra space that it does not have yet
        present_extra_bytes = max(spec.shop.extra_disk_bytes, spec.disk_beyond_plan_bytes)
        sold_bytes = min(sold_bytes, spec.root_disk_bytes + (wanted.extra_disk_bytes or 0) - present_extra_bytes)
    return max(spec.root_disk_bytes, sold_bytes)
