"""Store a change that a shop has sold, and retry it until the instance has it. See docs/customers/shop.md.

A shop charges its customer first and calls the API only once, so a refused change stays pending. It is *waiting* if the
cause is transient, and *blocked* if staff must act. A pending change is stored as a workflow. Its subject is the
order, not the instance, so it can exist while a backup or a migration of the instance runs.

The latest request or manual change wins: it replaces the stored fields that it contradicts. If the shop got a response
that it treats as a failure, the customer may go on paying, so nothing irreversible may happen afterwards. Therefore a
termination is never stored, and a blocked change never releases an IP address.

A *part* is a function of `order_parts` that applies some of the fields. A *prefix* identifies a shop: the names of all
its customers begin with it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeVar

from bettercompute.billing.plans import NO_PLAN
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services import owners
from bettercompute.services.context import ServiceContext
from bettercompute.services.customers import wording
from bettercompute.services.instances import editing, engine, order_parts, workflows
from bettercompute.services.instances.order_parts import PARTS, SIZE_FIELDS, TERMINATION_FIELDS, Part, RequestedState
from bettercompute.services.instances.rights import Asker
from bettercompute.store import capacity, catalog, controller_runs, instance_workflows, instances
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.vms import changes
from bettercompute.vms.images import licences
from bettercompute.vms.states import State
from bettercompute.workflows.data import WorkflowData

__all__: list[str] = []

TYPE: Final = "order"
WAITING: Final = "waiting"
BLOCKED: Final = "blocked"
RETRY_MS: Final = 30_000
"""How often a blocked change is tried. One that waits is tried after each event."""
OVERDUE_MS: Final = 6 * 3_600_000
# A migration reserves only the present size, so the new host may be full too when the VM arrives.
_MIGRATIONS_MAX: Final = 3
_TRANSIENT_CODES: Final = (Code.INSTANCE_BUSY, Code.INSTANCE_RUNNING, Code.HOST_OFFLINE, Code.CHANGED_MEANWHILE)
_GONE: Final = (State.DELETING, State.DELETED)
_ORDERABLE_FIELDS: Final = frozenset(name for names in PARTS.values() for name in names)
_Result = TypeVar("_Result")


@dataclass(frozen=True, kw_only=True)
class OrderData(WorkflowData):
    """What the workflow remembers."""

    pending: Mapping[str, Any] = field(default_factory=dict)
    """The fields of `RequestedState` that are not carried out yet."""
    owner: str = ""
    customer_prefix: str | None = None
    """The prefix of the requesting shop. None: the provider made the request."""
    earlier_prefixes: Mapping[str, str | None] = field(default_factory=dict)
    """For each pending field that an earlier request has left: the `customer_prefix` of that request."""
    why: str = ""
    for_shop: str = ""
    """The workflow's message without the names of hosts."""
    retry_at_ms: int = 0
    """0: it is tried after each event."""
    migrations: int = 0
    """How many migrations it has begun because the host was too full for the resize."""
    migration_id: str = ""
    """The workflow of the last of them."""
    may_release: bool = False
    """Whether addresses may be released: the shop has got no `blocked` response since it ordered fewer."""
    formerly_sold: Sequence[str] = ()
    """The licences that the order has had since its pending change of the image began."""
    former_image: str = ""
    """The ordered image before that change. It is not checked again: staff have accepted it as it is."""
    unsold_disk_bytes: int = 0
    """By how much the disk exceeded its order before the pending change of its size. Staff have accepted that."""


async def request(asker: Asker, transaction: Transaction, vm: Instance, fields: Mapping[str, Any]) -> None:
    """Store fields of `RequestedState` over those that are pending, and carry out at once what is possible.

    A refused termination raises. The rollback then also restores the earlier pending change.
    """
    if fields.get("plan") in ("", NO_PLAN) or (fields.get("keep_disk") and "plan" not in fields):
        raise refuse(Reason.BAD_REQUEST, "this change needs a plan", fix="name one")
    if vm.state in _GONE and not fields.get("terminated"):
        changes.check_usable(vm.entry, vm.state)  # always refuses in these states
    earlier = await _supersede(transaction, vm)
    if fields.get("terminated"):
        if vm.state not in _GONE:
            await order_parts.terminate(asker, transaction, vm, RequestedState(**fields))
        return
    still_pending = await _uncontradicted(transaction, earlier.pending, fields)
    # If an earlier change of the size or the image is still pending, keep comparing with the instance before it.
    is_resizing = _has_pending_field(earlier, SIZE_FIELDS)
    is_changing_image = "ordered_image" in earlier.pending
    unsold_bytes = (
        earlier.unsold_disk_bytes if is_resizing else await order_parts.unsold_disk_bytes(transaction, vm.entry)
    )
    data = OrderData(
        pending={**still_pending, **fields},
        owner=vm.entry.owner,
        customer_prefix=asker.owner_prefix,
        earlier_prefixes={name: _shop_that_ordered(earlier, name) for name in still_pending},
        why=asker.why,
        may_release="extra_addresses" in fields or earlier.may_release,
        formerly_sold=earlier.formerly_sold if is_changing_image else (),
        former_image=earlier.former_image if is_changing_image else vm.entry.shop.ordered_image,
        unsold_disk_bytes=unsold_bytes,
    )
    new = Workflow(workflow_id=asker.context.world.ids.uuid7(), type=TYPE, subject=_subject_of(vm), asked_by=asker.name)
    if (workflow := await instance_workflows.begin(transaction, new.with_data(data))) is None:
        raise Unavailable(f"another change of instance {vm.entry.name} is being stored: try again")
    workflow = await _advance(asker.context, transaction, workflow, shop_awaits_response=True)
    is_blocked = workflow.state is WorkflowState.RUNNING and workflow.reason not in _TRANSIENT_CODES
    if is_blocked:  # the shop treats that response as a failure, so no later retry may release an IP address
        workflow = workflow.with_data(replace(OrderData.of(workflow.data), may_release=False))
    workflow = await instance_workflows.update(transaction, workflow)
    if workflow.state is WorkflowState.RUNNING:
        await editing.record(asker, transaction, vm.entry, node_id=vm.node_id, verb="order", details={"values": fields})


async def drop_conflicting_fields(
    asker: Asker, transaction: Transaction, vm: Instance, fields: Mapping[str, Any]
) -> None:
    """Drop the pending fields that would undo a direct change of the instance.

    `fields` are the values of the direct change. Those that are None are ignored.
    """
    given = {name: value for name, value in fields.items() if name in _ORDERABLE_FIELDS and value is not None}
    if asker.is_customer or not given or (workflow := await _lock_pending_change(transaction, vm)) is None:
        return
    data = OrderData.of(workflow.data)
    pending = await _uncontradicted(transaction, data.pending, given)
    # Keep pending extra disk space: the customer has paid for it, and a direct change of plan cannot include it.
    if extra_bytes := data.pending.get("extra_disk_bytes"):
        pending["extra_disk_bytes"] = extra_bytes
    if dropped := {name: value for name, value in data.pending.items() if name not in pending}:
        rest = workflow.with_data(replace(data, pending=pending, retry_at_ms=0))
        await instance_workflows.update(transaction, rest if pending else _ended(workflow, WorkflowState.CANCELLED))
        details = {"values": dropped}
        await editing.record(asker, transaction, vm.entry, node_id=vm.node_id, verb="order-cancel", details=details)


async def _uncontradicted(queries: Queries, pending: Mapping[str, Any], fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `pending` fields that the later request's `fields` neither replace nor contradict."""
    replaced = {*fields, *TERMINATION_FIELDS}
    if "plan" in fields:
        replaced.update(SIZE_FIELDS)
        # Drop pending backups if the new plan offers none. That plan would also have ended them if they were already
        # on.
        plan = await catalog.plan(queries, fields["plan"]) if pending.get("backups") else None
        if plan is not None and not plan.optional_backup_plan:
            replaced.add("backups")
    return {name: value for name, value in pending.items() if name not in replaced}


async def _supersede(transaction: Transaction, vm: Instance) -> OrderData:
    """End the earlier change, and return what a new one may take over from it."""
    if (earlier := await _lock_pending_change(transaction, vm)) is None:
        return OrderData()
    data = OrderData.of(earlier.data)
    # Take over no fields that were requested with a stolen token, or that a database restore has brought back.
    _, objection = await engine.check_may_proceed(transaction, earlier)
    is_valid = objection is None and data.owner == vm.entry.owner
    if await engine.may_have_been_undone(transaction, earlier):  # the new change would not wait with the release
        data = replace(data, may_release=False)
    await instance_workflows.supersede(transaction, earlier.subject)
    return data if is_valid else OrderData()


async def cancel(asker: Asker, transaction: Transaction, vm: Instance) -> None:
    """Drop what is pending. A migration that the change has begun goes on."""
    if (workflow := await _lock_pending_change(transaction, vm)) is not None:
        await instance_workflows.update(transaction, _ended(workflow, WorkflowState.CANCELLED))
        details = {"values": OrderData.of(workflow.data).pending}
        await editing.record(asker, transaction, vm.entry, node_id=vm.node_id, verb="order-cancel", details=details)


async def find_pending_change(queries: Queries, vm: Instance) -> Workflow | None:
    """Return the change that an instance waits for."""
    return (await find_pending_changes(queries, [vm])).get(vm.instance_id)


async def find_pending_changes(queries: Queries, vms: Sequence[Instance]) -> dict[str, Workflow]:
    """Return the changes that these instances wait for, by instance id."""
    found = await instance_workflows.latest_of(queries, [_subject_of(vm) for vm in vms])
    return {
        instance_id_of(workflow): workflow for workflow in found.values() if workflow.state is WorkflowState.RUNNING
    }


def is_shown(workflow: Workflow, *, to_customer: str | None) -> bool:
    """Return whether a pending change is visible to a caller.

    Customers do not see a pending suspension or termination, because they have not ordered it.
    """
    data = OrderData.of(workflow.data)
    hidden_fields = set(TERMINATION_FIELDS)
    if data.pending.get("suspended"):
        hidden_fields.add("suspended")
    has_visible_fields = bool(data.pending.keys() - hidden_fields)
    return to_customer is None or (to_customer == data.owner and has_visible_fields)


def may_restart(workflow: Workflow, vm: Instance) -> bool:
    """Return whether a pending change can still restart its instance.

    Size fields may stay pending after the resize, only to report a mismatch. Those cause no restart.
    """
    pending = OrderData.of(workflow.data).pending
    has_new_plan = pending.get("plan", vm.entry.plan) != vm.entry.plan
    grows = pending.get("extra_disk_bytes", 0) > vm.entry.disk_beyond_plan_bytes
    return vm.state in (State.RUNNING, State.STARTING) and (has_new_plan or grows)


def instance_id_of(workflow: Workflow) -> str:
    """Return the instance that a change is for."""
    return workflow.subject.partition("/")[2]


def state_of(workflow: Workflow, *, now_ms: int) -> str:
    """Return `WAITING` if a pending change will arrive by itself, or `BLOCKED` if it needs the provider."""
    is_overdue = now_ms - (workflow.started_at_ms or now_ms) >= OVERDUE_MS
    return WAITING if workflow.reason in _TRANSIENT_CODES and not is_overdue else BLOCKED


async def states(queries: Queries) -> list[str]:
    """Return the state of each pending change."""
    now_ms = await controller_runs.now_ms(queries)
    return [state_of(workflow, now_ms=now_ms) for workflow in await instance_workflows.running_of_type(queries, TYPE)]


async def lock(transaction: Transaction, workflow: Workflow) -> None:
    """Lock the customer. See `engine.LockSubject`."""
    await owners.hold(transaction, OrderData.of(workflow.data).owner)


async def take_step(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> bool:
    """Retry the pending fields. See `engine.TakeStep`.

    The workflow names no host, so none is locked yet, and a migration can lock the hosts that it needs.
    """
    # Every path returns False, because no further step follows at once.
    if OrderData.of(workflow.data).retry_at_ms > await controller_runs.now_ms(transaction):
        return False
    workflow, objection = await engine.check_may_proceed(transaction, workflow)
    if objection is None:
        after = await _advance(context, transaction, workflow)
    else:  # keep the change for the provider to see, because somebody may have paid for it
        problem = objection.message.partition(": ")[0]  # without the objection's own fix
        fix = "repeat the change in the shop, or cancel it"
        refusal = conflict(Code.WRONG_STATE, problem, fix, for_customer=f"the change is held: {ASK_PROVIDER}")
        after = replace(await _postponed(transaction, workflow, [refusal]), reason=objection.reason)
    if after != workflow:
        await instance_workflows.update(transaction, after)
    return False


async def _advance(
    context: ServiceContext, transaction: Transaction, workflow: Workflow, *, shop_awaits_response: bool = False
) -> Workflow:
    """Try each part separately, so that an impossible upgrade does not delay a suspension.

    1. Try each part that has a pending field, except a release of IP addresses.
    2. If the resize has found the host full, begin a migration.
    3. Release IP addresses. That is irreversible, so it is refused if the shop is about to get the response `blocked`.
    4. Keep only the fields of the refused parts pending. If no part was refused, the workflow has succeeded.

    `shop_awaits_response` is True if a shop is waiting for the response to this attempt.
    """
    data = OrderData.of(workflow.data)
    caller = Asker(context=context, name=workflow.asked_by, owner_prefix=data.customer_prefix, why=data.why)
    refusals: dict[Part, Refused] = {}
    vm = vm_at_start = await instances.get(transaction, instance_id_of(workflow))
    if vm is None or vm.entry.owner != data.owner:
        return _ended(workflow, WorkflowState.CANCELLED)
    if "ordered_image" in data.pending:
        data = replace(data, formerly_sold=sorted({*data.formerly_sold, *licences.list_sold(vm.entry)}))
    must_release = vm.state not in _GONE and order_parts.releases_addresses(vm, data.pending.get("extra_addresses"))
    for part, names in PARTS.items():
        if must_release and part is order_parts.set_addresses:
            continue  # release addresses last, when it is known whether another part is blocked
        if vm.state not in _GONE and _has_pending_field(data, names):
            if refused := await _attempt(part, caller, transaction, vm, data):
                refusals[part] = refused
            vm = await instances.get(transaction, vm.instance_id) or vm
    if (no_capacity := refusals.get(order_parts.resize)) and no_capacity.reason == Reason.NO_ROOM:
        if vm == vm_at_start:  # no part has changed the instance
            data, refusals[order_parts.resize] = await _migrate_for_capacity(caller, transaction, vm, data, no_capacity)
        else:  # another part has locked the host, and a migration must lock its two hosts in order
            refusals[order_parts.resize] = conflict(Code.INSTANCE_BUSY, f"instance {vm.entry.name} must migrate first")
    if must_release:
        if shop_awaits_response and any(refusal.code not in _TRANSIENT_CODES for refusal in refusals.values()):
            data = replace(data, may_release=False)
        if refused := await _release_addresses(caller, transaction, vm, workflow.with_data(data)):
            refusals[order_parts.set_addresses] = refused
    if not refusals:
        return _ended(workflow, WorkflowState.SUCCEEDED)
    refused_fields = {name for part in refusals for name in PARTS[part]}
    data = replace(data, pending={name: value for name, value in data.pending.items() if name in refused_fields})
    return await _postponed(transaction, workflow.with_data(data), list(refusals.values()))


async def _release_addresses(
    caller: Asker, transaction: Transaction, vm: Instance, workflow: Workflow
) -> Refused | None:
    """Attempt the release, unless the customer may have ordered the addresses again in a time that is lost."""
    if not await engine.may_have_been_undone(transaction, workflow):
        return await _attempt(order_parts.set_addresses, caller, transaction, vm, OrderData.of(workflow.data))
    problem = "the database may have lost a later change, so no extra IP address is released"
    fix = "repeat the latest change in the shop, or run `better-compute recovery confirm changes`"
    return conflict(Code.WRONG_STATE, problem, fix, for_customer=f"the change is held: {ASK_PROVIDER}")


async def _migrate_for_capacity(
    caller: Asker, transaction: Transaction, vm: Instance, data: OrderData, no_capacity: Refused
) -> tuple[OrderData, Refused]:
    """Migrate an instance whose host is full. Return the new data, and what its resize now waits for."""
    last_migration = await instance_workflows.get(transaction, data.migration_id) if data.migration_id else None
    was_cancelled = last_migration is not None and last_migration.cancelled_by
    if data.migrations >= _MIGRATIONS_MAX or was_cancelled:
        return data, no_capacity
    outcome = await _attempt(order_parts.migrate, caller, transaction, vm, data)
    if isinstance(outcome, Workflow):  # the migration has begun
        data = replace(data, migrations=data.migrations + 1, migration_id=outcome.workflow_id)
        return data, workflows.busy(vm, outcome)
    if outcome.code in _TRANSIENT_CODES:
        return data, outcome
    return data, refuse(Reason.NO_ROOM, f"{no_capacity.message}. It cannot migrate: {outcome.message}")


async def _attempt(
    work: Callable[[Asker, Transaction, Instance, RequestedState], Awaitable[_Result]],
    caller: Asker,
    transaction: Transaction,
    vm: Instance,
    data: OrderData,
) -> _Result | Refused:
    """Return the result of some work, or undo it and return its refusal."""
    await capacity.begin_attempt(transaction)  # a savepoint
    outcome: _Result | Refused
    try:
        outcome = await work(
            _caller_of_part(caller, data, work),
            transaction,
            vm,
            RequestedState(
                **data.pending,
                may_release=data.may_release,
                formerly_sold=data.formerly_sold,
                former_image=data.former_image,
                unsold_disk_bytes=data.unsold_disk_bytes,
            ),
        )
    except Refused as refused:
        outcome = refused
    await capacity.end_attempt(transaction, keep=not isinstance(outcome, Refused))
    return outcome


def _caller_of_part(caller: Asker, data: OrderData, part: Callable[..., Any]) -> Asker:
    """Return the caller who ordered a part: the provider if it set any of the part's fields, or else the shop.

    The extras that the part adds are recorded as that caller's.
    """
    prefixes = [_shop_that_ordered(data, name) for name in PARTS.get(part, ()) if name in data.pending]
    if not prefixes:
        return caller
    is_from_provider = None in prefixes
    return replace(caller, owner_prefix=None if is_from_provider else prefixes[0])


def _has_pending_field(data: OrderData, names: Iterable[str]) -> bool:
    return any(name in data.pending for name in names)


def _shop_that_ordered(data: OrderData, name: str) -> str | None:
    """Return the prefix of the shop that has ordered the pending field `name`. None: the provider has."""
    return data.earlier_prefixes.get(name, data.customer_prefix)


async def _postponed(queries: Queries, workflow: Workflow, refusals: list[Refused]) -> Workflow:
    """Schedule a retry, and record the first refusal that needs staff, or else the first transient one."""
    needing_staff = [refusal for refusal in refusals if refusal.code not in _TRANSIENT_CODES]
    shown = needing_staff[0] if needing_staff else refusals[0]
    any_transient = any(refusal.code in _TRANSIENT_CODES for refusal in refusals)
    data = replace(
        OrderData.of(workflow.data),
        for_shop=wording.for_shop(shown).message,
        retry_at_ms=0 if any_transient else await controller_runs.now_ms(queries) + RETRY_MS,
    )
    return replace(workflow, reason=shown.code, message=shown.message).with_data(data)


async def _lock_pending_change(transaction: Transaction, vm: Instance) -> Workflow | None:
    await owners.hold(transaction, vm.entry.owner)
    found = await find_pending_change(transaction, vm)
    return None if found is None else await engine.lock(transaction, found.workflow_id)


def _ended(workflow: Workflow, state: WorkflowState) -> Workflow:
    return replace(workflow, state=state, reason="", message="")


def _subject_of(vm: Instance) -> str:
    return f"{TYPE}/{vm.instance_id}"
