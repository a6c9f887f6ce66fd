"""`/v1/instances`: virtual machines, and `/v1/usage`: what they have used. See docs/vms/instances.md.

A shape is the model of a response. `instance.entry` is the instance's spec, the desired state that its host is sent. A
shop is a billing system whose token manages the customers with one name prefix. `caller.owner` is set only for a
customer's token. `once` runs a route's transaction at most once per idempotency key, and replays the stored response.
"""

from __future__ import annotations

import base64
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import date
from functools import partial
from ipaddress import ip_network
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, TypeVar

from fastapi import APIRouter, Depends, Path, Query
from starlette.requests import HTTPConnection

from bettercompute.api import callers, label_scopes, shop_access
from bettercompute.api.auth import (
    Principal,
    Role,
    authenticated,
    refuse_customer,
    refuse_suspended,
)
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.idempotent import Once
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery, WhyQuery
from bettercompute.billing import overrides
from bettercompute.billing.charges import start_ms
from bettercompute.billing.meters import Kind
from bettercompute.capacity.deliveries import DAY_MS
from bettercompute.capacity.placement import Demand
from bettercompute.delivery import selectors
from bettercompute.models.address_blocks import BlockShape
from bettercompute.models.fields import AnyCase, Id, LowerText, NodeId, Storable, Text
from bettercompute.models.firewalls import AttachedFirewallShape, InboundShape
from bettercompute.models.instances import (
    FloatingAddressShape,
    GuestRequest,
    ImportShape,
    InstanceRequest,
    InstanceShape,
    LoginShape,
    MediaRequest,
    OverridesShape,
    PasswordRequest,
    PasswordShape,
    PendingChangeShape,
    PlacingRequest,
    PrivateCardShape,
    PublishedPortShape,
    RebuildRequest,
    RescueRequest,
    ReservedShape,
    RestartRequest,
    RevertRequest,
    RulesRequest,
    SettingsRequest,
    SnapshotRequest,
    SnapshotShape,
    StartRequest,
    StopRequest,
    UsageShape,
    VolumeShape,
    WorkflowShape,
)
from bettercompute.models.labels import LabelChangeRequest
from bettercompute.models.times import rfc3339
from bettercompute.pki.passwords import chosen_password, mixed_password, new_password
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_INSTANCE_LABELS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.backups import backups, copies
from bettercompute.services.bookings import lifecycle as bookings
from bettercompute.services.instances import (
    creation,
    labelling,
    lifecycle,
    lookup,
    orders,
    passwords,
    reinstalls,
    shop_orders,
)
from bettercompute.services.instances.creation import Placing
from bettercompute.services.instances.editing import Asker
from bettercompute.services.instances.sales import Order
from bettercompute.store import backup_plans, controller_runs, instance_workflows, instances, intervals, sites
from bettercompute.store import catalog as stored_catalog
from bettercompute.store import images as stored_images
from bettercompute.store.backup_plans import Member
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import DayOfUsage, Instance, Scope
from bettercompute.store.shop_orders import expire_backups
from bettercompute.vms import entries, imports, labels
from bettercompute.vms.backups.backup_store import installed_image_name
from bettercompute.vms.changes import Settings, is_start_of_rebuild
from bettercompute.vms.guest import agent_use, guest_options, kept_devices, logins
from bettercompute.vms.guest.guest_options import NO_OPTIONS, GuestOptions
from bettercompute.vms.guest.hardware import has_dedicated_cpus
from bettercompute.vms.guest.passwords import ROOT, default_user, needs_guest_agent
from bettercompute.vms.images import cd_drives, licences
from bettercompute.vms.labels import LabelChange, TitleAndLabels
from bettercompute.vms.network import blocks, floating, inbound, private_cards, rules
from bettercompute.vms.settings import values_of
from bettercompute.vms.states import (
    CONNECTION_LIMIT,
    DISK_FULL,
    DISK_FULL_PENDING,
    GROW_FAILED,
    HOST_FENCED,
    ISO_FAILED,
    ISO_HASH,
    ISO_PENDING,
    POWER_CUT,
    SNAPSHOT_PAUSE,
    State,
)
from bettercompute.vms.storage.volumes import OrderedVolume, disk_of, standalone_ids
from bettercompute.workflows import operations
from bettercompute.workflows.data import BackupData, MoveData

__all__ = [
    "VisibleInstance",
    "asker_of",
    "instance_demand",
    "instance_shape",
    "narrowed",
    "owner_for",
    "owner_named",
    "router",
    "scope_of",
    "shape_of",
    "usage_router",
    "workflow_shape",
]

_Result = TypeVar("_Result")

router = APIRouter(prefix="/v1/instances", tags=["instances"])
usage_router = APIRouter(prefix="/v1/usage", tags=["instances"])

# By an instance's `reason`: the message that customers and shops see instead of the one for staff.
_CUSTOMER_MESSAGES: Final = {
    POWER_CUT: "the guest did not shut down in time, so its power was cut: support can give it more time",
    DISK_FULL: "the guest is paused, and goes on by itself without losing data when we have freed space",
    DISK_FULL_PENDING: "the guest is paused, and its last change waits: both go on when we have freed space",
    HOST_FENCED: "its host has failed, and it starts with its disks as soon as another can take it",
    "port-in-use": "its host uses one of its public ports: unpublish that, and publish it again",
    CONNECTION_LIMIT: "it has had too many connections, and new ones were refused: support can raise its limit",
    "snapshot-late": "it runs, but its snapshot took too long, and is tried again: wait, or remove the snapshot",
    SNAPSHOT_PAUSE: "the guest is paused while a snapshot is removed, and goes on by itself",
    GROW_FAILED: "it runs, but its disk has not grown yet: wait, restart it, or contact support",
    "pool-key-changed": "its disks may stop answering later: restart it, or contact support to migrate it",
    agent_use.GUEST_FROZEN: "a backup or snapshot may have left its file systems frozen: if it hangs, force a restart",
    agent_use.FREEZE_FAILED: "its guest agent has failed to freeze its file systems, so backups and snapshots now go "
    "without that, and are as after a power cut: support can turn freezing on again",
    agent_use.CLOCK_BEHIND: "its clock may be behind after a pause, because its guest agent has not set it: set it",
    "no-dhcp": "its host cannot serve DHCP at the moment: contact support",
    ISO_PENDING: "its host is downloading an ISO, and inserts it when it has arrived",
    ISO_FAILED: "its host cannot get an ISO, and keeps trying: eject it, or contact support",
    ISO_HASH: "the file of an ISO is damaged: eject it, or contact support",
}


def scope_of(caller: Principal) -> Scope:
    """Return which instances a token may see: a customer's own, a shop's customers', or those of its label scope."""
    if caller.customer_prefix is not None:
        return Scope(owner_prefix=caller.customer_prefix)
    return Scope(labels=label_scopes.requirements(caller)) if caller.owner is None else Scope(owner=caller.owner)


_InstanceId = Annotated[
    Id, Path(description="An instance's id, its name, `NAME.OWNER`, or the first 8 or more characters of its id.")
]


async def _find_visible_instance(instance_id: _InstanceId, context: Context, request: HTTPConnection) -> Instance:
    return await lookup.find(context.database, instance_id, scope_of(authenticated(request)))


VisibleInstance = Annotated[Instance, Depends(_find_visible_instance)]
"""The instance that the path names by id, name or the beginning of its id. Another customer's is `not-found`."""


def following_migration(
    instance: Instance, work: Callable[[Transaction, Instance], Awaitable[_Result]], caller: Principal
) -> Callable[[Transaction], Awaitable[_Result]]:
    """Bind `work` to a `VisibleInstance`. A retried transaction looks it up again, and checks the caller's scope.

    A request thus succeeds on the new host if a migration has switched hosts while it waited for a lock. This is not
    for a request that is about the instance's present host, such as one that says that the host is off.
    """
    is_retry = False

    async def bound(transaction: Transaction) -> _Result:
        nonlocal is_retry
        current = await lookup.find_again(transaction, instance, scope_of(caller)) if is_retry else instance
        is_retry = True
        return await work(transaction, current)

    return bound


# Use a Literal, not the enum: otherwise the OpenAPI document would have two schemas named State.
if TYPE_CHECKING:
    _StateName = str
else:
    _StateName = Literal[tuple(map(str, State))]
_State = Annotated[_StateName, AnyCase]


@router.get("")
async def list_instances(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    owner: OwnerQuery = None,
    node_id: Annotated[NodeId | None, Query(description="Only those on this host.")] = None,
    name: Annotated[LowerText | None, Query(description="Only those with this name. Each owner may have one.")] = None,
    state: Annotated[_State | None, Query(description="Only those in this state.")] = None,
    with_deleted: Annotated[bool, Query(alias="all", description="Deleted ones too.")] = False,
    reference: Annotated[Text | None, Query(description="Only those of this order.")] = None,
    label: Annotated[
        list[Annotated[str, Storable]] | None,
        Query(max_length=MAX_INSTANCE_LABELS, description="Only those with `KEY=VALUE`, or `KEY`. May be repeated."),
    ] = None,
    search: Annotated[
        Text,
        Query(
            description="Only those with this in their name, title, host name or owner, in any case, and those whose "
            "id or IP address begins with it. Floating and private addresses count."
        ),
    ] = "",
) -> Page[InstanceShape]:
    """List instances, the oldest first."""
    scope = narrowed(caller, owner)
    if scope is None:
        return Page(items=[], next=None)
    page = await instances.list_page(
        context.database,
        scope,
        after=after or "",
        page_size=limit,
        name=name,
        reference=reference,
        node_id=node_id,
        state=None if state is None else State(state),
        with_deleted=with_deleted or state == State.DELETED,
        label_terms=list(map(labels.parse_filter, label or ())),
        search=search,
        # Clients up to 0.3.0 (`waits_by_state`) need the raw state. For newer ones, a change that needs no restart does
        # not count as starting or stopping.
        steady=not caller.waits_by_state,
    )
    cursor = next_cursor(page, limit, lambda last: last.instance_id)
    return Page(items=await build_instance_shapes(context.database, page, caller), next=cursor)


@router.post("", status_code=201)
async def create_instance(
    request: InstanceRequest, context: Context, caller: callers.FilteredOperatorOrSelfService, once: Once
) -> InstanceShape:
    """Create an instance and start it. If no host has the capacity, the refusal `no-room` says why."""
    placing = placement_constraints_of(request)
    if request.booking_id is not None:
        booking = await bookings.find(context.database, request.booking_id, scope_of(caller))
        placing = replace(placing, booking_id=booking.booking_id)
    password = chosen_password(request.password, context.world.ids.random_bytes) if request.password else None
    work = partial(
        creation.create,
        asker_of(context, caller, over_quota=request.over_quota),
        name=request.name,
        image=request.image,
        owner=owner_for(caller, request.owner),
        ssh_keys=request.ssh_keys,
        ssh_key_names=request.ssh_key_names,
        spread_group=request.spread_group or "",
        labelled=TitleAndLabels(title=request.title, labels=request.labels),
        user_data=base64.b64decode(request.user_data or ""),
        settings=settings_of(request, sized_by_plan=bool(request.plan)),
        placing=placing,
        join=request.join,
        publish=request.publish,
        chosen_addresses=request.addresses,
        for_addresses=request.for_addresses,
        private_only=request.private_only,
        root_only=request.root_only,
        options=options_of(request),
        order=Order(
            plan=request.plan or "",
            hostname=request.hostname or "",
            reference=request.reference or "",
            shadow_hash=password.shadow_hash if password else "",
            password=request.password or "",
            ssh_password=request.ssh_password,
            backup_plan=request.backup_plan or None,
            site=request.site or "",
            extra_addresses=request.extra_addresses,
            extra_disk_bytes=request.extra_disk_bytes,
            boot_disk_bytes=request.boot_disk_bytes,
            attach=tuple(OrderedVolume(**volume.model_dump()) for volume in request.attach),
        ),
    )
    return await once(InstanceShape, _returning_shape(work, caller))


@router.get("/{instance_id}")
async def get_instance(
    caller: callers.ScopedViewerOrCustomer, instance: VisibleInstance, context: Context
) -> InstanceShape:
    """Show an instance. A deleted one is found by its id for 400 days, and has the state `deleted`."""
    return await shape_of(context.database, instance, caller)


@router.patch("/{instance_id}")
async def update_instance(
    request: SettingsRequest,
    context: Context,
    caller: callers.ScopedOperatorOrSelfServiceEvenAtLimit,
    instance: VisibleInstance,
    once: Once,
    why: WhyQuery = "",
) -> InstanceShape:
    """Change the plan, sizes, volumes, rules, limits, protection, suspension or the backup plan."""
    # The route admits a customer who is suspended at its spending limit, but only to delete.
    if caller.suspended and not _only_deletes(request):
        raise refuse_suspended(caller)
    requester = asker_of(context, caller, why=why, over_quota=request.over_quota)
    update = partial(
        lifecycle.update,
        requester,
        settings=Settings(**request.model_dump(include=set(Settings.__dataclass_fields__))),
        plan=request.plan,
        restart=request.restart,
        restart_if_needed=request.restart_if_needed,
        backup_plan=request.backup_plan,
        from_plan=request.from_plan,
        join=request.join,
        leave=request.leave,
        publish=request.publish,
        unpublish=request.unpublish,
        start=request.start,
        site=request.ordered_site,
        ordered_image=request.ordered_image,
        spread_group=request.spread_group,
        delete_backups=request.delete_backups,
        keep_disk=request.keep_disk,
        options=options_of(request),
    )

    async def work(transaction: Transaction, instance: Instance) -> Instance:
        # This request overrides the same fields in a change that was paid for in a shop and is still pending. Drop
        # them first, because the pending change's workflow must be locked before the host. If the update is then
        # refused, the rollback restores them.
        await orders.drop_conflicting_fields(
            requester, transaction, instance, request.model_dump(exclude_defaults=True)
        )
        return await update(transaction, instance)

    return await once(InstanceShape, _change_and_respond(instance, work, caller))


@router.patch("/{instance_id}/labels")
async def label_instance(
    request: LabelChangeRequest,
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
) -> InstanceShape:
    """Change the title or the labels. Nothing restarts, and the name stays. It needs no self-service."""
    change = LabelChange(**request.model_dump())
    work = partial(labelling.label_instance, asker_of(context, caller), change=change)
    return await once(InstanceShape, _change_and_respond(instance, work, caller))


@router.delete("/{instance_id}")
async def delete_instance(
    context: Context,
    caller: callers.ScopedOperatorOrSelfServiceEvenAtLimit,
    instance: VisibleInstance,
    why: WhyQuery = "",
    keep_backups_days: Annotated[
        int | None, Query(ge=0, le=365, description="Remove its backups after so many days, except the provider's.")
    ] = None,
) -> InstanceShape:
    """Delete an instance with its disks. Its capacity and IP addresses are free once its host confirms that."""

    async def work(transaction: Transaction, instance: Instance) -> Instance:
        deleted = await lifecycle.change(asker_of(context, caller, why=why), transaction, instance, "delete")
        if keep_backups_days is not None:
            await expire_backups(transaction, instance.instance_id, days=keep_backups_days)
        return deleted

    return await context.database.retrying(_change_and_respond(instance, work, caller))


@router.post("/{instance_id}/start")
async def start_instance(
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
    request: StartRequest | None = None,
) -> InstanceShape:
    """Start the guest, unless it runs."""
    return await once(InstanceShape, _lifecycle_work("start", context, caller, instance, request))


@router.post("/{instance_id}/stop")
async def stop_instance(
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
    request: StopRequest | None = None,
) -> InstanceShape:
    """Ask the guest to shut down, and cut its power after its `shutdown_timeout_ms`. It keeps its capacity."""
    return await once(InstanceShape, _lifecycle_work("stop", context, caller, instance, request))


@router.post("/{instance_id}/restart")
async def restart_instance(
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
    request: RestartRequest | None = None,
) -> InstanceShape:
    """Stop the guest if it runs, and start it."""
    return await once(InstanceShape, _lifecycle_work("restart", context, caller, instance, request))


@router.post("/{instance_id}/media")
async def change_instance_media(
    request: MediaRequest,
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
) -> InstanceShape:
    """Insert or eject ISO files. Unlike a PATCH, this is open to customers without self-service."""
    work = partial(
        lifecycle.update,
        asker_of(context, caller),
        settings=Settings(),
        restart=request.restart,
        options=GuestOptions(isos=request.isos),
    )
    return await once(InstanceShape, _change_and_respond(instance, work, caller))


@router.post("/{instance_id}/rules")
async def set_instance_rules(
    request: RulesRequest,
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
) -> InstanceShape:
    """Replace its own inbound rules. Unlike a PATCH, this is open to customers without self-service."""
    settings = Settings(allow=request.allow)
    work = partial(lifecycle.update, asker_of(context, caller), settings=settings, restart=False)
    return await once(InstanceShape, _change_and_respond(instance, work, caller))


@router.post("/{instance_id}/rebuild")
async def rebuild_instance(
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
    request: RebuildRequest | None = None,
) -> InstanceShape:
    """Replace the root disk with a fresh copy of an image, or restore a backup. Addresses stay."""
    body = request or RebuildRequest()
    password = chosen_password(body.password, context.world.ids.random_bytes) if body.password else None
    work = partial(
        reinstalls.rebuild,
        asker_of(context, caller),
        image=body.image,
        ssh_keys=body.ssh_keys,
        ssh_key_names=body.ssh_key_names,
        user_data=None if body.user_data is None else base64.b64decode(body.user_data),
        volumes=body.volumes,
        erase_first=body.erase_first,
        options=options_of(body),
        shadow_hash=password.shadow_hash if password else "",
        ssh_password=body.ssh_password,
        # New SSH keys, or an explicit `ssh_password`, replace the old setting for SSH login by password.
        ends_ssh_password=bool(body.ssh_keys or body.ssh_key_names) or "ssh_password" in body.model_fields_set,
        hostname=body.hostname,
    )
    return await once(InstanceShape, _change_and_respond(instance, work, caller))


@router.post("/{instance_id}/rebuild/cancel")
async def cancel_instance_rebuild(
    context: Context, caller: callers.ScopedOperatorOrCustomer, instance: VisibleInstance, once: Once
) -> InstanceShape:
    """Ask the host to stop a rebuild. It has stopped when `rebuilding` is false and `rebuilds` has decreased."""
    work = partial(reinstalls.cancel_rebuild, asker_of(context, caller))
    return await once(InstanceShape, _change_and_respond(instance, work, caller))


@router.post("/{instance_id}/snapshots")
async def take_instance_snapshot(
    context: Context,
    caller: callers.ScopedOperatorOrSelfService,
    instance: VisibleInstance,
    once: Once,
    request: SnapshotRequest | None = None,
) -> InstanceShape:
    """Take a snapshot of all disks, without memory. It reserves their size on the host."""
    body = request or SnapshotRequest()
    work = partial(lifecycle.snapshot, asker_of(context, caller, over_quota=body.over_quota), name=body.name)
    return await once(InstanceShape, _change_and_respond(instance, work, caller))


@router.delete("/{instance_id}/snapshots/{name}")
async def remove_instance_snapshot(
    name: Annotated[Id, Path(description="The name of one of the instance's `snapshots`.")],
    context: Context,
    caller: callers.ScopedOperatorOrSelfServiceEvenAtLimit,
    instance: VisibleInstance,
) -> InstanceShape:
    """Remove a snapshot. Its disk space is free when the host has confirmed that."""
    work = partial(lifecycle.remove_snapshot, asker_of(context, caller), name=name)
    return await context.database.retrying(_change_and_respond(instance, work, caller))


@router.post("/{instance_id}/revert")
async def revert_instance(
    request: RevertRequest,
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
) -> InstanceShape:
    """Revert the disks to a snapshot, which is kept. A guest that runs is restarted."""
    work = partial(lifecycle.revert, asker_of(context, caller), name=request.snapshot)
    return await once(InstanceShape, _change_and_respond(instance, work, caller))


@router.post("/{instance_id}/revert/cancel")
async def cancel_instance_revert(
    context: Context, caller: callers.ScopedOperatorOrCustomer, instance: VisibleInstance, once: Once
) -> InstanceShape:
    """Give up a revert that has failed. The disks are as they were, and the snapshot stays."""
    work = partial(lifecycle.cancel_revert, asker_of(context, caller))
    return await once(InstanceShape, _change_and_respond(instance, work, caller))


@router.post("/{instance_id}/password")
async def set_instance_password(
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
    request: PasswordRequest | None = None,
) -> PasswordShape:
    """Set a new password, by default a random one. cloud-init sets root's with a restart, and the agent any other."""
    requester = asker_of(context, caller)
    request = request or PasswordRequest()
    user = request.user or default_user(instance.entry)
    if not needs_guest_agent(instance.entry, user):  # cloud-init sets it, from a hash in the spec
        work = partial(lifecycle.set_password, requester)
        return await _with_password(instance, work, context, caller, once, chosen=request.password)
    password = request.password or mixed_password(context.world.ids.random_bytes)

    async def set_by_agent(transaction: Transaction, instance: Instance) -> InstanceShape:
        command_id = await passwords.set_by_agent(requester, transaction, instance, user=user, password=password)
        agent_fields = {
            "operation_id": operations.id_for_password_change(command_id, instance.instance_id),
            "password_by_agent": True,
        }
        return (await shape_of(transaction, instance, caller)).model_copy(update=agent_fields)

    return await _reveal_password_once(
        following_migration(instance, set_by_agent, caller), once, user=user, password=password
    )


@router.post("/{instance_id}/rescue")
async def rescue_instance(
    request: RescueRequest,
    context: Context,
    caller: callers.ScopedOperatorOrCustomer,
    instance: VisibleInstance,
    once: Once,
) -> PasswordShape:
    """Boot another image with SSH keys and a new password, and its own disks behind it; or return."""
    has_image = request.image is not None
    if request.off == has_image:  # both, or neither
        raise refuse(Reason.BAD_REQUEST, "give either an image to boot, or `off` to return to the instance's own")
    work = partial(
        lifecycle.rescue,
        asker_of(context, caller),
        image=request.image,
        ssh_keys=request.ssh_keys,
        ssh_key_names=request.ssh_key_names,
    )
    if request.off:
        return PasswordShape(**dict(await once(InstanceShape, _change_and_respond(instance, work, caller))))
    return await _with_password(instance, work, context, caller, once)


@usage_router.get("")
async def list_usage(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
    instance_id: Annotated[
        Id | None, Query(description="Only this instance's, by id or name. A deleted one needs its id.")
    ] = None,
    owner: OwnerQuery = None,
    from_day: Annotated[date | None, Query(alias="from", description="The first day (UTC).")] = None,
    until: Annotated[date | None, Query(description="The day after the last one.")] = None,
) -> Page[UsageShape]:
    """List usage by instance and day, also of deleted instances. Periods that follow each other count nothing twice."""
    if from_day is not None and until is not None and until <= from_day:
        raise refuse(Reason.BAD_REQUEST, f"until ({until}) is the day after the last one: give one after {from_day}")
    if instance_id is not None:
        instance_id = (await lookup.find(context.database, instance_id, scope_of(caller))).instance_id
    scope = narrowed(caller, owner)
    if scope is None:
        return Page(items=[], next=None)
    page = await instances.usage(
        context.database,
        scope,
        instance_id=instance_id,
        from_day=from_day or date.min,
        until_day=until or date.max,
        after=_parse_usage_cursor(after),
        page_size=limit,
    )
    # A shared row is the day of a transfer. It includes the former owner's usage, so customers do not see it.
    visible = [row for row in page if caller.owner is None or not row.is_shared]
    return Page(
        items=await _usage_shapes(context.database, visible, now_ms=context.world.clock.now_ms()),
        next=next_cursor(page, limit, lambda last: f"{last.instance_id}_{last.day}"),
    )


async def shape_of(queries: Queries, instance: Instance, caller: Principal) -> InstanceShape:
    """Return an instance with its workflow, as the caller sees it."""
    [shape] = await build_instance_shapes(queries, [instance], caller)
    return shape


async def build_instance_shapes(queries: Queries, found: Sequence[Instance], caller: Principal) -> list[InstanceShape]:
    """Return instances with their workflows, as the caller sees them."""
    ids = [instance.instance_id for instance in found]
    workflows = await instance_workflows.latest(queries, ids)
    backup_plan_members = await backup_plans.members(queries, ids)
    # Staff also see where an instance differs from its version of the plan (`overrides`).
    versions = {
        (instance.entry.plan, instance.entry.plan_version)
        for instance in found
        if instance.entry.plan and caller.is_staff
    }
    plan_versions = await stored_catalog.plan_versions(queries, versions)
    site_titles = await sites.titles(queries)
    default_users = await stored_images.default_users(
        queries, {logins.booted_image(instance.entry) for instance in found}
    )
    shop_billed = await shop_orders.billed_among(queries, [instance.entry for instance in found])
    pending = await _pending_changes(queries, found, caller)
    shapes = []
    for instance in found:
        spec = instance.entry
        member = backup_plan_members.get(instance.instance_id)
        shape = instance_shape(instance, caller, workflows.get(instance.instance_id), member)
        shape.location = site_titles.get(instance.site, instance.site)
        shape.pending_change = pending.get(instance.instance_id)
        login = logins.of_instance(spec, image_user=default_users.get(logins.booted_image(spec), ""))
        shape.login = LoginShape.model_validate(login, from_attributes=True)
        if instance.instance_id in shop_billed:
            shape.sold_licences = licences.list_sold(spec)
            shape.shop_billed = True
        if spec.plan and caller.is_staff:
            plan = plan_versions.get((spec.plan, spec.plan_version))
            own_settings = overrides.infer_overrides(spec, plan, backup_plan=member.plan if member else "")
            shape.overrides = OverridesShape(**{field.name: value for field, value in own_settings.ListFields()})
        shapes.append(shape)
    return shapes


async def _pending_changes(
    queries: Queries, listed: Sequence[Instance], caller: Principal
) -> dict[str, PendingChangeShape]:
    pending = await orders.find_pending_changes(queries, listed)
    now_ms = await controller_runs.now_ms(queries) if pending else 0
    return {
        instance.instance_id: PendingChangeShape(
            state=orders.state_of(change, now_ms=now_ms),
            since=rfc3339(change.started_at_ms),
            may_restart=orders.may_restart(change, instance),
        )
        for instance in listed
        if (change := pending.get(instance.instance_id)) and orders.is_shown(change, to_customer=caller.owner)
    }


def may_see_history_at(caller: Principal, instance: Instance, at_ms: int | None) -> bool:
    """Return whether a caller may learn what happened to an instance at a time. A former owner's history is private."""
    return caller.owner is None or at_ms is None or at_ms >= instance.entry.transferred_at_ms


def workflow_shape(workflow: Workflow, caller: Principal) -> WorkflowShape:
    """Return a backup or a migration as the caller sees it."""
    disks = copies.of(workflow)
    move = MoveData.of(workflow.data)  # for a backup, its fields have their defaults
    backup = BackupData.of(workflow.data) if workflow.type == backups.TYPE else None
    return WorkflowShape(
        workflow_id=workflow.workflow_id,
        operation_id=workflow.workflow_id,
        instance_id=workflow.instance_id,
        type=workflow.type,
        state=workflow.state,
        step=workflow.step,
        reason=workflow.reason,
        message=workflow.message if caller.is_staff else "",
        image=None if backup is None else backup.image,
        image_title="" if backup is None else backup.title,
        by_customer=backup is not None and backup.by_customer,
        leaves_running=move.runs and not workflow.stays_stopped,
        disks=len(disks),
        disks_copied=sum(bool(disk.sha256) for disk in disks),
        live=move.live,
        percent=move.percent if move.live else None,
        pause_ms=move.pause_ms,
        why_not_live=(move.why_not_live or "") if caller.is_staff else "",
        started_at=rfc3339(workflow.started_at_ms),
        ended_at=rfc3339(workflow.ended_at_ms),
    )


def instance_shape(
    instance: Instance, caller: Principal, workflow: Workflow | None = None, planned: Member | None = None
) -> InstanceShape:
    """Return an instance as the caller sees it. `planned` is its membership in a backup plan."""
    spec = instance.entry
    # `shown_state` and `steady_state` hide the `starting` or `stopping` of a change that needs no restart. Clients up
    # to 0.3.0 (`waits_by_state`) get the raw state, because they take `running` as the host's confirmation.
    state = instance.state if caller.waits_by_state else instance.shown_state
    # While such a change is hidden, `state_since` must not move either.
    steady_since_ms = instance.steady_since_ms if state is instance.steady_state else None
    boot_volume_id = spec.pool.boot_volume_id
    return InstanceShape(
        instance_id=spec.instance_id,
        name=spec.name,
        owner=spec.owner,
        state=state,
        confirmed=instance.state not in (State.STARTING, State.STOPPING, State.DELETING),
        reason=instance.reason,
        message=instance.message if caller.is_staff else _CUSTOMER_MESSAGES.get(instance.reason, ""),
        state_since=rfc3339(steady_since_ms or instance.state_since_ms),
        node_id="" if caller.sees_no_host else instance.node_id,
        allocation_id=spec.allocation_id,
        addresses=entries.default_route_nic_addresses(spec),
        network=entries.default_route_nic(spec).name,
        host_away_since=rfc3339(instance.host_away_since_ms),
        image=spec.image.name,
        system_image=installed_image_name(spec.image),
        rescue_image=spec.rescue_image.name or None,
        licences=list(spec.licences),
        runtime=spec.runtime,
        vcpus=spec.vcpus,
        memory_bytes=spec.memory_bytes,
        disk_bytes=spec.root_disk_bytes,
        volumes=_volume_shapes(spec),
        boot_volume=_volume_shape(spec, boot_volume_id, spec.root_disk_bytes) if boot_volume_id else None,
        disk_beyond_plan_bytes=spec.disk_beyond_plan_bytes,
        takes_volumes=bool(spec.pool.name),
        allow=rules.allow_texts(spec.network_policy),
        firewalls=[
            AttachedFirewallShape(firewall_id=firewall.firewall_id, name=firewall.name, title=firewall.title)
            for firewall in spec.firewalls
        ],
        inbound=inbound_shape(inbound.of_instance(spec)),
        deny_out=rules.deny_out_texts(spec.network_policy),
        **values_of(spec),
        throttle_bits_per_second=spec.throttle_bits_per_second,
        dedicated=has_dedicated_cpus(spec),
        huge_pages=spec.placement.huge_page_bytes > 0,
        rebuilds=spec.rebuilds,
        rebuilding=spec.rebuilding,
        starting_after_rebuild=state is State.STARTING and is_start_of_rebuild(spec, since_ms=instance.state_since_ms),
        provisioning=instance.provisioning,
        changed_at=rfc3339(spec.changed_at_ms),
        created_at=rfc3339(instance.created_at_ms),
        created_by=instance.created_by if caller.is_staff else None,
        device_ids=list(spec.device_ids),
        booking_id=spec.booking_id or None,
        workflow=_visible_workflow(workflow, instance, caller),
        **_backup_plan_fields(planned, caller),
        snapshots=[_snapshot_shape(snapshot, spec) for snapshot in spec.snapshots],
        plan=spec.plan or None,
        plan_version=spec.plan_version or None,
        hostname=spec.hostname,
        reference=spec.reference,
        ordered_backups=spec.backups and spec.shop.ordered_backups,
        sold_image=_sold_image(spec),
        included_snapshots=spec.shop.included_snapshots,
        included_backups=spec.shop.included_backups,
        traffic_reset_day=spec.shop.traffic_reset_day,
        extra_traffic_bytes=spec.shop.extra_traffic_bytes,
        gpu_model=instance.gpu_model,
        private_only=spec.private_only,
        isolated=private_cards.is_isolated(spec),
        private_networks=_private_nic_shapes(spec),
        floating_addresses=_floating_address_shapes(spec),
        blocks=list(map(block_shape, blocks.blocks_of_own_addresses(spec))),
        ports=[PublishedPortShape.model_validate(port, from_attributes=True) for port in spec.ports],
        # A migration or a recovery has left the instance behind. It is not billed until it is started.
        left_over=spec.left_over,
        operation_id=operations.id_for_spec_change(spec),
        mac_address=entries.default_route_nic(spec).mac_address,
        imported=_import_shape(instance) if imports.is_imported(spec) else None,
        password_by_agent=needs_guest_agent(spec),
        kept_devices=kept_devices.summary(spec) or None,
        isos=cd_drives.list_iso_names(spec),
        boots_iso=spec.boots_iso,
        from_iso=spec.from_iso,
        os=spec.os,
        timezone=spec.timezone,
        secure_boot=spec.secure_boot,
        nested=guest_options.wants_nested_virtualization(spec),
        freeze=spec.freeze == agent_use.ON,
        freeze_failed=spec.freeze == agent_use.FAILED,
        generation_id=spec.generation_id,
        tpm=spec.tpm,
        devices=guest_options.device_kind_of(spec),
        site=instance.site,
        location=instance.site,  # `build_instance_shapes` replaces this with the site's title
        ordered_site=spec.site or None,
        title=spec.title,
        labels=labels.labels_of(spec),
        ssh_key_names=list(spec.ssh_key_names),
        has_ssh_keys=bool(spec.ssh_authorized_keys),
        ssh_password=spec.ssh_password,
        has_password=bool(spec.password_ref),
        outdated=instance.outdated,
        spread_group=spec.spread_group.name or None,
        selector=(spec.selector or None) if caller.is_staff else None,
        pool=(spec.pool.name or None) if caller.is_staff else None,
    )


def _visible_workflow(workflow: Workflow | None, instance: Instance, caller: Principal) -> WorkflowShape | None:
    if workflow is None or not may_see_history_at(caller, instance, workflow.started_at_ms):
        return None
    return workflow_shape(workflow, caller)


def _backup_plan_fields(member: Member | None, caller: Principal) -> dict[str, Any]:
    if member is None:
        return {"backup_plan": None, "backup_due_at": None, "backup_overdue": False, "backup_problem": ""}
    return {
        "backup_plan": member.plan,
        "backup_due_at": rfc3339(member.due_at_ms),
        "backup_overdue": member.overdue,
        "backup_problem": member.problem if caller.is_staff else "",
    }


def _sold_image(spec: messages.InstanceSpec) -> str | None:
    """Return the image that was ordered. If none was recorded, assume the current one until a rebuild."""
    if spec.shop.ordered_image:
        return spec.shop.ordered_image
    if spec.rebuilds:
        return None
    return installed_image_name(spec.image) or None


def _volume_shapes(spec: messages.InstanceSpec) -> list[VolumeShape]:
    return [_volume_shape(spec, volume.volume_id, volume.size_bytes) for volume in spec.volumes if not volume.deleted]


def _private_nic_shapes(spec: messages.InstanceSpec) -> list[PrivateCardShape]:
    return [
        PrivateCardShape(
            name=nic.name,
            address=nic.address,
            mac_address=private_cards.mac_address(nic),
            network_id=nic.network_id,
            reservation_id=nic.reservation_id,
            filtered=nic.filtered,
            allowed_addresses=list(nic.allowed_addresses),
            gateway=nic.gateway,
        )
        for nic in spec.private_cards
    ]


def _floating_address_shapes(spec: messages.InstanceSpec) -> list[FloatingAddressShape]:
    return [
        FloatingAddressShape(
            name=address.name,
            address=str(floating.address_in(ip_network(address.prefix))),
            nat=address.nat,
            ordered=floating.is_ordered(address.name),
        )
        for address in spec.floating_addresses
    ]


def inbound_shape(open_ports: inbound.Inbound) -> InboundShape:
    """Return the ports that are open."""
    return InboundShape.model_validate(open_ports, from_attributes=True)


def _import_shape(instance: Instance) -> ImportShape:
    imported = instance.entry.imported
    ready = imports.is_ready(instance.entry, reported=instance.reported)
    return ImportShape(source_uuid=imported.source_uuid, ready=ready, finished=imported.finished)


def block_shape(block: messages.AddressBlock) -> BlockShape:
    """Return a block (the null route of a public IP address) as the customer sees it."""
    since, until = rfc3339(block.since_ms), rfc3339(block.until_ms or None)
    return BlockShape(prefix=block.prefix, reason=block.reason, since=since, until=until)


def _snapshot_shape(snapshot: messages.InstanceSnapshot, spec: messages.InstanceSpec) -> SnapshotShape:
    if snapshot.deleted:
        state = "removing"
    elif snapshot.taken_at_ms == spec.revert_to_ms:  # a revert names its snapshot by this time
        state = "reverting"
    elif snapshot.taken:
        state = "taken"
    else:
        state = "taking"
    return SnapshotShape(
        name=snapshot.name,
        state=state,
        taken_at=rfc3339(snapshot.taken_at_ms),
        size_bytes=snapshot.size_bytes,
    )


def _volume_shape(spec: messages.InstanceSpec, volume_id: str, size_bytes: int) -> VolumeShape:
    standalone = volume_id in standalone_ids(spec)
    delete_with_instance = not standalone or disk_of(spec, volume_id).delete_with_instance
    return VolumeShape(
        volume_id=volume_id, size_bytes=size_bytes, standalone=standalone, delete_with_instance=delete_with_instance
    )


def settings_of(request: PlacingRequest, *, sized_by_plan: bool = False) -> Settings:
    """Return what the request sets in the spec. With a plan, a size at its default counts as omitted."""
    values = request.model_dump(include=set(Settings.__dataclass_fields__), exclude_defaults=sized_by_plan)
    return Settings(**values, add_volumes=request.volumes)


def options_of(request: GuestRequest) -> GuestOptions:
    """Return the guest options of a request."""
    return GuestOptions(**request.model_dump(include=set(GuestOptions.__dataclass_fields__)))


def placement_constraints_of(request: PlacingRequest) -> Placing:
    """Return the placement constraints of a request."""
    return Placing(
        network=request.network,
        dedicated=request.dedicated,
        huge_pages=request.huge_pages,
        runtime=request.runtime or "",
        node_id=request.node_id,
        selector=selectors.parse(request.selector) if request.selector else (),
        gpus=request.gpus,
        model=request.gpu_model or "",
        pool=request.pool or "",
    )


async def instance_demand(
    request: PlacingRequest,
    context: ApiContext,
    caller: Principal,
    *,
    options: GuestOptions = NO_OPTIONS,
    image: str = "",
    owner: str | None = None,
    site: str | None = None,
) -> Demand:
    """Return what the instance would need, for a preview."""
    placing = replace(
        placement_constraints_of(request), scope=tuple(scope_of(caller).labels), sites=(site,) if site else ()
    )
    return await creation.demand_of_system(
        asker_of(context, caller), context.database, settings_of(request), placing, options, image=image, owner=owner
    )


def narrowed(caller: Principal, owner: str | None) -> Scope | None:
    """Return the caller's scope narrowed to one owner, or None if the caller may not see that owner."""
    scope = scope_of(caller)
    if owner is None:
        return scope
    return Scope(owner=owner, labels=scope.labels) if scope.has_owner(owner) else None


def owner_for(caller: Principal, asked: str | None) -> str:
    """Return the owner of a new resource. A customer can name only itself, and a shop only its own customers."""
    if caller.customer_prefix is not None and not scope_of(caller).has_owner(asked or ""):
        raise shop_access.refuse_customer(asked or "", caller.customer_prefix)
    if caller.owner is not None and asked not in (None, caller.owner):
        raise refuse_customer(caller)
    return caller.owner or asked or ""


def owner_named(caller: Principal, asked: str | None) -> str | None:
    """Return the owner among whose resources a name is looked up. None: any owner."""
    return asked if caller.owner is None else owner_for(caller, asked)


def asker_of(context: ApiContext, caller: Principal, *, why: str = "", over_quota: bool = False) -> Asker:
    """Convert the caller to the `Asker` that the service layer takes."""
    return Asker(
        context=context,
        name=caller.name,
        owner=caller.owner,
        # The customer is suspended only by its spending limit, so it may still delete what it pays for.
        only_deletes=caller.may_delete,
        is_admin=caller.role is Role.ADMIN,
        owner_prefix=caller.customer_prefix,
        secrets=context.secrets,
        labels=scope_of(caller).labels,
        why=why,
        over_quota=over_quota,
    )


def _only_deletes(request: SettingsRequest) -> bool:
    """Return whether a change only removes disks, or clears the way for the deletion of a VM or a network."""
    given = request.model_dump(exclude_defaults=True)
    return given.keys() <= {"remove_volumes", "leave", "delete_protection"} and not request.delete_protection


def _returning_shape(
    work: Callable[[Transaction], Awaitable[Instance]], caller: Principal
) -> Callable[[Transaction], Awaitable[InstanceShape]]:
    """Wrap `work` so that it returns its instance as the caller sees it."""

    async def shaped(transaction: Transaction) -> InstanceShape:
        return await shape_of(transaction, await work(transaction), caller)

    return shaped


def _change_and_respond(
    instance: Instance, work: Callable[[Transaction, Instance], Awaitable[Instance]], caller: Principal
) -> Callable[[Transaction], Awaitable[InstanceShape]]:
    """Return the transaction of a route that changes an instance and answers with it."""
    return _returning_shape(following_migration(instance, work, caller), caller)


def _lifecycle_work(
    verb: str, context: ApiContext, caller: Principal, instance: Instance, request: StartRequest | StopRequest | None
) -> Callable[[Transaction], Awaitable[InstanceShape]]:
    given = {} if request is None else request.model_dump(exclude_none=True)
    requester = asker_of(context, caller, over_quota=given.pop("over_quota", False))
    return _change_and_respond(instance, partial(lifecycle.change, requester, verb=verb, **given), caller)


async def _with_password(
    instance: Instance,
    work: Callable[..., Awaitable[Instance]],
    context: ApiContext,
    caller: Principal,
    once: Once,
    *,
    chosen: str | None = None,
) -> PasswordShape:
    """Call `work` with the `shadow_hash` of a chosen or random root password, and add the password to the response."""
    random_bytes = context.world.ids.random_bytes
    password = new_password(random_bytes) if chosen is None else chosen_password(chosen, random_bytes)
    work_with_hash = _change_and_respond(instance, partial(work, shadow_hash=password.shadow_hash), caller)
    return await _reveal_password_once(work_with_hash, once, user=ROOT, password=password.text)


async def _reveal_password_once(
    work: Callable[[Transaction], Awaitable[InstanceShape]], once: Once, *, user: str, password: str
) -> PasswordShape:
    """Add the password only after the response has been stored, so that a repeated request does not get it."""
    built: InstanceShape | None = None

    async def work_and_remember(transaction: Transaction) -> InstanceShape:
        nonlocal built
        built = await work(transaction)
        return built

    answer = await once(InstanceShape, work_and_remember)
    # For a repeated request, `once` returns the stored response, which is not an object that `work` has just built.
    is_first_request = answer is built
    return PasswordShape(**dict(answer), user=user, password=password if is_first_request else None)


async def _usage_shapes(queries: Queries, page: Sequence[DayOfUsage], *, now_ms: int) -> list[UsageShape]:
    """Return each day's usage, with the sizes and the GPU model that the instance had reserved on that day."""
    starts_ms = [start_ms(row.day) for row in page]
    period = {"from_ms": min(starts_ms, default=0), "until_ms": max(starts_ms, default=0) + DAY_MS}
    history = await intervals.history(queries, {row.instance_id for row in page}, **period)
    shapes = []
    for day, day_start_ms in zip(page, starts_ms, strict=True):
        shape = UsageShape.model_validate(day, from_attributes=True)
        for interval in history.get(day.instance_id, ()):
            # The part of the interval that lies within this day. An open interval lasts until now.
            until_ms = min(interval.until_ms or now_ms, day_start_ms + DAY_MS)
            reserved_ms = until_ms - max(interval.since_ms, day_start_ms)
            if reserved_ms <= 0:
                continue
            meter = interval.meter
            if meter.kind == Kind.GPU:
                shape.gpu_model = meter.item
            elif meter.kind == Kind.INSTANCE:
                sizes = {"vcpus": meter.vcpus, "memory_bytes": meter.memory_bytes, "disk_bytes": meter.disk_bytes}
                shape.reserved.append(ReservedShape(reserved_ms=reserved_ms, plan=meter.item or None, **sizes))
        shapes.append(shape)
    return shapes


def _parse_usage_cursor(text: str | None) -> tuple[str, date]:
    if text is None:
        return "", date.min
    instance_id, _, day = text.partition("_")
    try:
        return instance_id, date.fromisoformat(day)
    except ValueError:
        raise refuse(Reason.BAD_REQUEST, "after: invalid cursor; pass the previous page's `next` unchanged") from None
