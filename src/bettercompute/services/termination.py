"""Delete all resources of a customer's account. See docs/customers/accounts.md.

A refused request changes nothing. An accepted request stores a workflow that finishes the job, because a volume or a
network can be deleted only after the hosts have released it. Resuming the account ends that workflow.

A *shop* is an external ordering system. Its token reaches only the customers whose names begin with its prefix.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import IPv4Network
from typing import Final, NamedTuple

from bettercompute.errors import Refused, Unavailable
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services import owners, rollouts
from bettercompute.services.bookings import lifecycle as bookings
from bettercompute.services.commands.targets import Targets
from bettercompute.services.context import ServiceContext
from bettercompute.services.customers import accounts
from bettercompute.services.images import images
from bettercompute.services.instances import clusters, engine, lifecycle, unreported
from bettercompute.services.instances.rights import Asker
from bettercompute.services.machines.lookup import MACHINES_MAX
from bettercompute.services.machines.requests import Action, MachineRequest, WipeLevel
from bettercompute.services.network import floating_addresses, private_networks, reserved_addresses, routers
from bettercompute.services.storage import volumes
from bettercompute.services.workflow_types.work import ACTOR, RolloutRequest
from bettercompute.store import bookings as stored_bookings
from bettercompute.store import capacity, controller_runs, customers, instance_workflows, instances, machines
from bettercompute.store import clusters as stored_clusters
from bettercompute.store import floating_addresses as stored_floating
from bettercompute.store import images as stored_images
from bettercompute.store import private_networks as stored_networks
from bettercompute.store import reserved_addresses as stored_reserved
from bettercompute.store import routers as stored_routers
from bettercompute.store import volumes as stored_volumes
from bettercompute.store.bookings import Booking
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.vms import changes
from bettercompute.workflows.data import WorkflowData

__all__: list[str] = []

TYPE: Final = "termination"
_OVERDUE_MS: Final = 6 * 3_600_000
# The size of a batch. A step deletes at most one batch of each kind of resource, because their hosts stay locked until
# the step ends.
_THINGS_MAX: Final = 20
# How many resources of one kind a step searches for one that it can delete.
_LISTED_MAX: Final = 10_000
_BEFORE_FIRST_ADDRESS: Final = IPv4Network("0.0.0.0/32")
_WHY: Final = "the account was terminated"


class _Deletion(NamedTuple):
    run: Callable[[Transaction], Awaitable[object]]
    node_id: str = ""
    """The host to lock before any deletion of its batch runs. Empty: none."""


@dataclass(frozen=True, kw_only=True)
class TerminationData(WorkflowData):
    """What the workflow remembers."""

    customer_prefix: str | None = None
    """The prefix of the shop that requested it. None: the provider did."""
    wipe_id: str = ""
    """The rollout that wipes the rented machines. Empty: there is none."""


async def request(asker: Asker, transaction: Transaction, name: str, *, keep_backups_days: int) -> None:
    """Suspend an account and begin to delete its resources, or refuse.

    Repeating the request also resumes a termination that is on hold.
    """
    context = asker.context
    await _suspend(asker, transaction, name)
    for vm in await instances.get_many(transaction, await customers.live_instances(transaction, name)):
        await _check_deletable(transaction, vm)
    earlier = await _supersede_unfinished(transaction, name)
    if await rollouts.is_open(transaction, earlier.wipe_id):
        wipe_id = earlier.wipe_id
    else:
        # Only the latest wipe is remembered, so resuming the account could not stop a retry of an earlier one.
        await rollouts.cancel_if_resumable(context, transaction, earlier.wipe_id, asked_by=asker.name)
        wipe_id = await _wipe_machines(asker, transaction, name)
    data = TerminationData(customer_prefix=asker.owner_prefix, wipe_id=wipe_id)
    await customers.expire_backups(transaction, name, days=keep_backups_days)
    details = {"keep_backups_days": keep_backups_days}
    await context.record(
        transaction,
        actor=asker.name,
        action="customer.terminate",
        target=_subject(name),
        why=asker.why,
        details=details,
    )
    new = Workflow(workflow_id=context.world.ids.uuid7(), type=TYPE, subject=_subject(name), asked_by=asker.name)
    if (workflow := await instance_workflows.begin(transaction, new.with_data(data))) is None:
        raise Unavailable(f"another termination of {name} is being stored: try again")
    await _advance(context, transaction, workflow)


async def cancel(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Stop a termination, so that the account keeps what is left. The caller has locked the customer.

    The wipe of the rented machines is cancelled too, even if it has failed, because a retry would erase a paying
    customer's data. A machine whose wipe has begun is still wiped.
    """
    earlier = await _supersede_unfinished(transaction, name)
    await rollouts.cancel_if_resumable(context, transaction, earlier.wipe_id, asked_by=asked_by)


async def find_unfinished(queries: Queries, names: Sequence[str]) -> dict[str, Workflow]:
    """Return the unfinished terminations of these customers."""
    found = await instance_workflows.latest_of(queries, list(map(_subject, names)), workflow_type=TYPE)
    return {
        customer_name_of(workflow): workflow for workflow in found.values() if workflow.state is WorkflowState.RUNNING
    }


async def list_overdue_customers(queries: Queries) -> list[str]:
    """Return the customers whose termination is held, or takes so long that it needs a person."""
    now_ms = await controller_runs.now_ms(queries)
    running = await instance_workflows.running_of_type(queries, TYPE)
    return [
        customer_name_of(workflow)
        for workflow in running
        # Only a termination that is on hold has a `reason`.
        if workflow.reason or now_ms - (workflow.started_at_ms or now_ms) >= _OVERDUE_MS
    ]


def customer_name_of(workflow: Workflow) -> str:
    """Return the customer that a termination is for."""
    return workflow.subject.partition("/")[2]


async def lock(transaction: Transaction, workflow: Workflow) -> None:
    """Lock the customer. See `engine.LockSubject`."""
    await owners.hold(transaction, customer_name_of(workflow))


async def take_step(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> bool:
    """Delete the resources that can be deleted now. Return whether another step can follow (`engine.TakeStep`)."""
    # An older release of the control plane may have resumed the account without cancelling this workflow.
    if not await customers.is_suspended(transaction, customer_name_of(workflow)):
        await cancel(context, transaction, customer_name_of(workflow), asked_by=ACTOR)
        return False
    # There is an objection if, for example, the request's token was revoked or the database was restored.
    current, objection = await engine.check_may_proceed(transaction, workflow, is_irreversible=True)
    if objection is None:
        return await _advance(context, transaction, current)
    await _put_on_hold(transaction, current, reason=objection.reason, explanation=objection.message)
    return False


async def _suspend(asker: Asker, transaction: Transaction, name: str) -> None:
    is_shop = asker.owner_prefix is not None
    # `TERMINATOR` marks a termination by staff. Unlike a mere suspension, it lets the account's backups expire.
    asked_by = asker.name if is_shop else customers.TERMINATOR + asker.name
    await accounts.suspend(
        asker.context, transaction, name, why=asker.why or _WHY, asked_by=asked_by, is_shop=is_shop, terminates=True
    )


async def _put_on_hold(transaction: Transaction, workflow: Workflow, *, reason: str, explanation: str) -> None:
    """Delete nothing more until a person decides.

    If the request's token was revoked, it may have come from a thief. If the database was restored, the customer may
    have paid since the backup.
    """
    cause, _, _general_fix = explanation.partition(": ")
    message = f"it is held, because {cause}: terminate the account again, or resume it"
    if (on_hold := replace(workflow, reason=reason, message=message)) != workflow:
        await instance_workflows.update(transaction, on_hold)


async def _advance(context: ServiceContext, transaction: Transaction, workflow: Workflow) -> bool:
    """Delete each resource separately, so that an offline host blocks no other. Return whether any was deleted."""
    name = customer_name_of(workflow)
    data = TerminationData.of(workflow.data)
    caller = Asker(context=context, name=workflow.asked_by, owner_prefix=data.customer_prefix, why=_WHY)
    obstacles: list[str] = []
    has_deleted = False
    async for deletions in _deletions_by_kind(caller, transaction, name):
        while batch := deletions[:_THINGS_MAX]:
            del deletions[:_THINGS_MAX]
            refusals = await _attempt_batch(transaction, batch)
            obstacles += [refused.problem for refused in refusals]
            has_deleted |= len(refusals) < len(batch)
            # A step that has deleted something holds locks, so it leaves further batches to the next step.
            if has_deleted:
                break
    owned = await customers.belongings(transaction, name)
    if remainder := _describe_remainder(owned, obstacles=obstacles, wipe_id=data.wipe_id):
        after = replace(workflow, reason="", message=remainder)
    else:
        after = replace(workflow, state=WorkflowState.SUCCEEDED, reason="", message="")
        await accounts.publish_termination(context, transaction, name, asked_by=workflow.asked_by)
    if after != workflow:
        await instance_workflows.update(transaction, after)
    return has_deleted


def _describe_remainder(counts: dict[str, int], *, obstacles: Sequence[str], wipe_id: str) -> str:
    """Return what the customer still owns, and why. Empty: at most backups are left, which expire by themselves."""
    left = [f"{kind} ({count:,})" for kind, count in counts.items() if count and kind != "backups"]
    if not left:
        return ""
    wipe = [f"rollout {wipe_id} wipes the machines"] if counts["machines"] and wipe_id else []
    return "; ".join([f"left: {', '.join(left)}", *obstacles[:1], *wipe])


async def _deletions_by_kind(caller: Asker, transaction: Transaction, name: str) -> AsyncIterator[list[_Deletion]]:
    """Yield the deletions of each kind of resource, dependents first. Each kind is read after the earlier ones ran."""
    context = caller.context
    size = _LISTED_MAX
    vms = await instances.get_many(transaction, (await customers.live_instances(transaction, name))[:size])
    yield [_Deletion(partial(lifecycle.change, caller, instance=vm, verb="delete"), vm.node_id) for vm in vms]

    booked = await stored_bookings.get_many(
        transaction, await customers.live_bookings(transaction, name, page_size=size)
    )
    yield [_Deletion(partial(_end_booking, caller, booking=booking)) for booking in booked]

    addresses = await stored_floating.page(transaction, owner=name, after=_BEFORE_FIRST_ADDRESS, page_size=size)
    yield [_Deletion(partial(floating_addresses.remove, caller, address=one)) for one in addresses if not one.removing]

    own_routers = await stored_routers.page(transaction, owner=name, page_size=size)
    yield [_Deletion(partial(routers.detach_and_remove, caller, router=router)) for router in own_routers]

    reservations = await stored_reserved.page(transaction, owner=name, after="", page_size=size)
    yield [_Deletion(partial(reserved_addresses.remove, caller, reservation=one)) for one in reservations]

    networks = await stored_networks.page(transaction, owner=name, after="", page_size=size)
    yield [
        _Deletion(partial(private_networks.remove, context, network=one, removed_by=caller.name)) for one in networks
    ]

    own_volumes = await stored_volumes.page(transaction, owner=name, after="", page_size=size)
    yield [_Deletion(partial(volumes.delete, caller, volume=volume)) for volume in own_volumes]

    own_images = await stored_images.list_page(
        transaction, owner=name, owned_by=name, after="", page_size=size, isos=None, backups=False
    )
    yield [_Deletion(partial(images.delete, context, name=image.name, removed_by=caller.name)) for image in own_images]


async def _attempt_batch(transaction: Transaction, batch: Sequence[_Deletion]) -> list[Refused]:
    """Attempt each deletion, and return the refusals. If all are refused, release the hosts' locks again."""
    await capacity.begin_attempt(transaction)  # sets an SQL savepoint: rolling back to it releases the locks
    if node_ids := sorted({deletion.node_id for deletion in batch if deletion.node_id}):
        await capacity.lock(transaction, node_ids=node_ids)
    refusals = [refused for deletion in batch if (refused := await _attempt(transaction, deletion))]
    await capacity.end_attempt(transaction, keep=len(refusals) < len(batch))
    return refusals


async def _attempt(transaction: Transaction, deletion: _Deletion) -> Refused | None:
    """Run a deletion. If it is refused, undo only that deletion and return the refusal."""
    await capacity.begin_attempt(transaction)  # sets an SQL savepoint
    refusal = None
    try:
        await deletion.run(transaction)
    except Refused as refused:
        refusal = refused
    await capacity.end_attempt(transaction, keep=refusal is None)
    return refusal


async def _check_deletable(queries: Queries, vm: Instance) -> None:
    """Refuse what would make a deletion wait for a person."""
    # A trial on a copy of the spec: it raises `Refused` if the VM may not be deleted.
    changes.delete(copy(vm.entry), vm.state)
    await unreported.check_hosts_have_reported(queries, vm)


async def _end_booking(caller: Asker, transaction: Transaction, booking: Booking) -> None:
    if await stored_clusters.lock(transaction, booking.booking_id) is not None:
        await clusters.delete(caller, transaction, booking)
    await bookings.end(caller.context, transaction, booking.booking_id, asked_by=caller.name)


async def _wipe_machines(caller: Asker, transaction: Transaction, name: str) -> str:
    """Begin to wipe the machines that a customer rents, which ends their bill. Return the rollout, if there is one."""
    if not (names := await machines.list_to_take_back(transaction, tenant=name, page_size=MACHINES_MAX)):
        return ""
    wipe = RolloutRequest(
        machines=MachineRequest(action=Action.WIPE, names=names, wipe_level=WipeLevel.CLEAR, interrupt=True),
        targets=Targets(node_ids=None),
        asked_by=caller.name,
        secret_store=caller.secrets,
        max_concurrency="10",
        max_failures="100%",
        why=_WHY,
    )
    return await rollouts.begin_within(caller.context, transaction, wipe)


async def _supersede_unfinished(transaction: Transaction, name: str) -> TerminationData:
    """End a locked customer's unfinished termination, and return its data."""
    if (earlier := (await find_unfinished(transaction, [name])).get(name)) is None:
        return TerminationData()
    await instance_workflows.supersede(transaction, earlier.subject)
    return TerminationData.of(earlier.data)


def _subject(name: str) -> str:
    return f"customer/{name}"
