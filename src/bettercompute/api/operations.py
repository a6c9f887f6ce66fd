"""`/v1/operations`: one way to poll every request that takes time. See docs/integrate/api.md, "Operations".

Operations are not stored. Each is derived from its workflow, or from its subject: the instance, address, customer or
backup that the request changed. It reveals no more than the subject's own route shows to the caller.

`caller.owner` is the calling customer, or None for the provider's staff. A customer may not see the operations from
before an instance was transferred to it (`may_see_history_at`). An instance's `entry` is its spec.
"""

from __future__ import annotations

import contextlib
import re
from ipaddress import ip_network
from typing import Annotated, Final, NamedTuple

from fastapi import APIRouter, Path, Query, Request

from bettercompute.api import addresses, callers
from bettercompute.api.auth import Principal
from bettercompute.api.batches import WAIT_MS_MAX
from bettercompute.api.context import Context
from bettercompute.api.held_requests import LongPollRequests
from bettercompute.api.instances import instance_shape, may_see_history_at, scope_of, workflow_shape
from bettercompute.errors import Refused
from bettercompute.models.operations import OperationShape
from bettercompute.protocol.kinds import PASSWORD_KIND
from bettercompute.protocol.statuses import Code, Reason, refuse
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.backups import restorable
from bettercompute.services.customers import accounts
from bettercompute.services.images import images
from bettercompute.services.instances import lookup, passwords
from bettercompute.store import backups, commands, customers, floating_addresses, instance_workflows
from bettercompute.store.customers import CustomerState
from bettercompute.store.database import Queries
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.text.quoting import shown
from bettercompute.vms import imports
from bettercompute.vms.network import floating
from bettercompute.vms.states import ISO_FAILED, ISO_HASH, ISO_PENDING, State, is_only_paused
from bettercompute.vms.storage import pool_disks
from bettercompute.workflows import operations
from bettercompute.workflows.data import ReassignmentData

__all__: list[str] = []

router = APIRouter(prefix="/v1/operations", tags=["instances"])

# The id of an operation without a workflow, as `workflows.operations` builds it.
_DERIVED_ID: Final = re.compile(
    r"""
    (?P<kind>spec|password|suspension|verification)
    :(?P<time_ms>[0-9]{1,18})  # 0 for a password
    :(?P<wanted>[^:]*)  # the requested state, or the id of the command that sets a password
    :(?P<subject>.+)
    """,
    re.VERBOSE,
)


class _Progress(NamedTuple):
    subject: str
    state: str
    reason: str = ""
    message: str = ""


def _superseded(subject: str) -> _Progress:
    return _Progress(subject, "cancelled", "superseded", "a later request has replaced it")


@router.get("/{operation_id}")
async def get_operation(
    operation_id: Annotated[str, Path(pattern="^[!-~]{1,400}$", description="The `operation_id` of an answer.")],
    context: Context,
    caller: callers.ScopedViewerOrCustomer,
    request: Request,
    wait_ms: Annotated[
        int, Query(ge=0, le=WAIT_MS_MAX, description="Wait up to this long for its end. A busy API answers at once.")
    ] = 0,
) -> OperationShape:
    """Show the progress of a request. One whose subject the caller may not see is `not-found`."""
    long_polls: LongPollRequests = request.app.state.held_requests
    return await long_polls.until(
        lambda: _read_operation(context.database, caller, operation_id),
        lambda operation: operation.state != "running",
        wait_ms=wait_ms,
    )


async def _read_operation(queries: Queries, caller: Principal, operation_id: str) -> OperationShape:
    found: _Progress | None = None
    with contextlib.suppress(Refused):  # a subject that the caller may not see
        found = await _find_progress(queries, caller, operation_id)
    if found is None:
        raise refuse(Reason.NOT_FOUND, f"there is no operation {shown(operation_id)}")
    return OperationShape(operation_id=operation_id, **found._asdict())


async def _find_progress(queries: Queries, caller: Principal, operation_id: str) -> _Progress | None:
    if derived := _DERIVED_ID.fullmatch(operation_id):
        kind, time_ms, wanted, subject = derived.groups()
        match kind:
            case "spec":
                return await _spec_progress(queries, caller, subject, requested_at_ms=int(time_ms), wanted=wanted)
            case "password":
                return await _password_progress(queries, caller, subject, command_id=wanted)
            case "suspension":
                return await _suspension_progress(queries, caller, subject, since_ms=int(time_ms), wanted=wanted)
            case _:  # "verification"
                return await _verification_progress(queries, caller, subject, last_verified_ms=int(time_ms))
    workflow = await instance_workflows.get(queries, operation_id)
    if workflow is None:
        return None
    if workflow.instance_id:
        return await _workflow_progress(queries, caller, workflow)
    return await _address_progress(queries, caller, workflow)


async def _spec_progress(
    queries: Queries, caller: Principal, instance_id: str, requested_at_ms: int, wanted: str
) -> _Progress | None:
    """Return the progress of a change to an instance's spec.

    A host acts only on the newest spec. That spec includes this change, unless a later request has undone it.
    """
    instance = await lookup.find(queries, instance_id, scope_of(caller))
    subject = f"instance/{instance.instance_id}"
    shape = instance_shape(instance, caller)  # its `reason` and `message` are those that the caller may read
    if not may_see_history_at(caller, instance, requested_at_ms):
        return None
    if instance.entry.changed_at_ms < requested_at_ms:
        return _Progress(subject, "failed", "restored", "the database was restored from before this request")
    if not operations.spec_matches_operation(instance.entry, wanted):
        return _superseded(subject)
    if _is_applied_but_paused(instance):
        return _Progress(subject, "succeeded", shape.reason, shape.message)
    if _has_failed(instance):
        return _Progress(subject, "failed", shape.reason or instance.state, shape.message)
    runs_without_its_iso = instance.state is State.RUNNING and instance.reason in (ISO_FAILED, ISO_HASH)
    if runs_without_its_iso:
        return _Progress(subject, "failed", shape.reason, shape.message)
    if not _awaits_host(instance):
        return _Progress(subject, "succeeded", shape.reason, shape.message)
    if instance.host_away_since_ms is not None:
        return _Progress(subject, "running", Code.HOST_OFFLINE, "the instance's host is offline")
    return _Progress(subject, "running", shape.reason, shape.message)


def _is_applied_but_paused(instance: Instance) -> bool:
    """Return whether the host has applied the spec, and the guest is merely paused because the host's disk is full."""
    # The pause does not show that a first start is over (`provisioning`), or that a pool's volumes are attached.
    may_have_work_left = instance.provisioning or pool_disks.is_pooled(instance.entry)
    return is_only_paused(instance.state, reason=instance.reason) and not may_have_work_left


def _has_failed(instance: Instance) -> bool:
    has_import_failed = _is_preparing_import(instance) and bool(instance.reason)
    return instance.state in (State.FAILED, State.LOST) or has_import_failed


def _awaits_host(instance: Instance) -> bool:
    is_changing_state = instance.state in (State.STARTING, State.STOPPING, State.DELETING)
    return is_changing_state or instance.reason == ISO_PENDING or _is_preparing_import(instance)


def _is_preparing_import(instance: Instance) -> bool:
    """Return whether an import's empty disks are still missing. The state stays IMPORTING after they are created."""
    return instance.state is State.IMPORTING and not imports.is_ready(instance.entry, reported=instance.reported)


async def _password_progress(
    queries: Queries, caller: Principal, instance_id: str, command_id: str
) -> _Progress | None:
    instance = await lookup.find(queries, instance_id, scope_of(caller))
    command = await commands.get(queries, command_id=command_id)
    # The caller supplies the id, so it could name any command, such as one for another customer's instance.
    if command is None or (command.kind, command.payload.get("instance_id")) != (PASSWORD_KIND, instance.instance_id):
        return None
    outcome = passwords.outcome(command, for_customer=caller.owner is not None)
    found = _Progress(f"instance/{instance.instance_id}", *outcome)
    return found if may_see_history_at(caller, instance, command.created_at_ms) else None


async def _workflow_progress(queries: Queries, caller: Principal, workflow: Workflow) -> _Progress | None:
    instance = await lookup.find(queries, workflow.instance_id, scope_of(caller))
    found = _Progress(workflow.subject, workflow.state, workflow.reason, workflow_shape(workflow, caller).message)
    return found if may_see_history_at(caller, instance, workflow.started_at_ms) else None


async def _address_progress(queries: Queries, caller: Principal, workflow: Workflow) -> _Progress | None:
    """Return the progress of a change to a floating address.

    The workflow ends when it has written the specs. The operation also waits for the hosts to confirm the specs.
    """
    # `data.resource` is the floating address as a prefix, and `data.target_id` the instance that is to get it.
    data = ReassignmentData.of(workflow.data)
    if not data.resource or not _may_see_owner(caller, data.owner):
        return None
    prefix = ip_network(data.resource)
    subject = f"address/{floating.address_in(prefix)}"
    if workflow.state is WorkflowState.FAILED:
        is_staff = caller.owner is None
        return _Progress(subject, "failed", workflow.reason, workflow.message if is_staff else "")
    if data.removing and workflow.state is WorkflowState.SUCCEEDED:
        return _Progress(subject, "succeeded")
    stored = await floating_addresses.get(queries, [prefix])
    shapes = await addresses.build_address_shapes(queries, list(stored.values()), caller)
    if not shapes:  # the address was removed since
        return _superseded(subject)
    address = shapes[0]
    has_later_request = address.operation_id != workflow.workflow_id
    was_target_deleted = workflow.state is WorkflowState.SUCCEEDED and (address.instance_id or "") != data.target_id
    if has_later_request or was_target_deleted or workflow.state is WorkflowState.CANCELLED:
        return _superseded(subject)
    if address.state == "failed":  # the address is in the instance's spec, but its host does not route it
        return _Progress(subject, "failed", "withheld", address.message)
    is_settled = address.state in ("assigned", "unassigned")
    return _Progress(subject, "succeeded" if is_settled else "running", "", address.message)


async def _suspension_progress(
    queries: Queries, caller: Principal, name: str, since_ms: int, wanted: str
) -> _Progress | None:
    """Return the progress of a suspension or a resumption, which has put the customer in the state `wanted`."""
    # An id cannot contain a slash, so it has `=` for each slash in the customer's name.
    customer = await accounts.find(queries, name.replace("=", "/"))
    subject = f"customer/{customer.name}"
    if not _may_see_owner(caller, customer.name):
        return None
    if (customer.state_since_ms, customer.state) != (since_ms, wanted):
        return _superseded(subject)
    if customer.state is CustomerState.SUSPENDED:
        still_running = await customers.not_off(queries, customer.name, page_size=1)
        if still_running:
            return _Progress(subject, "running", "", f"instance {still_running[0]} is not off yet")
    # `unsettled`: some of the customer's instances may not have been suspended or resumed yet.
    return _Progress(subject, "running" if customer.unsettled else "succeeded")


async def _verification_progress(
    queries: Queries, caller: Principal, name: str, last_verified_ms: int
) -> _Progress | None:
    """Return the progress of a backup's verification. `last_verified_ms` is the last success before the request."""
    await images.find(queries, name, scope_of(caller))  # refuses a backup that the caller may not see
    if (backup := (await backups.of_images(queries, [name])).get(name)) is None:
        return None
    if backup.verify_command_id is not None:
        return _Progress(f"image/{name}", "running")
    damage = (await restorable.assess_chains(queries, {name: backup}))[name].damage
    message = (damage or backup.verify_message) if caller.owner is None else ""
    if (backup.verified_at_ms or 0) > last_verified_ms and not damage:
        return _Progress(f"image/{name}", "succeeded", "", message)
    return _Progress(f"image/{name}", "failed", "damaged" if damage else "not-verified", message)


def _may_see_owner(caller: Principal, owner: str) -> bool:
    """Return whether the caller may see this customer and its floating addresses.

    Neither is on a node, so a staff token with a label scope sees none.
    """
    if caller.owner is not None:
        return caller.owner == owner
    return caller.labels is None
