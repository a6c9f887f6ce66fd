"""`/v1/capacity`: the capacity of hosts. See docs/vms/capacity.md.

A host is a node that is or was enabled for instances or GPU bookings. Its `room` is its last signed report of its
resources, and `room.lacks` lists its missing requirements, such as KVM. Its `terms` are its overcommit ratios and the
resources that it reserves for itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final, NamedTuple

from fastapi import APIRouter, Query, Request, Response
from pydantic import AwareDatetime, Field, StringConstraints

from bettercompute.api import callers, fleet, label_scopes
from bettercompute.api.auth import Principal
from bettercompute.api.bookings import booking_demand
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.id_prefixes import ScopedNodeId
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import instance_demand, options_of
from bettercompute.api.paging import PAGE_ROWS_MAX, AfterNode
from bettercompute.capacity import calendar, gpus, placement
from bettercompute.capacity.findings import outcome_of
from bettercompute.capacity.gpus import Device
from bettercompute.capacity.room import (
    DISK_FACTOR_MAX,
    MEMORY_FACTOR_MAX,
    SIZE_BYTES_MAX,
    VCPU_FACTOR_MAX,
    Amounts,
    Host,
    Terms,
)
from bettercompute.models.bookings import BookingRequest
from bettercompute.models.capacity import (
    AmountsShape,
    CapacityList,
    CapacityShape,
    ChangedGpus,
    ChangedHosts,
    CpuModels,
    GpuShape,
    HostCheckShape,
    LackShape,
    PlacementPreview,
    RefusedHostsShape,
)
from bettercompute.models.fields import Body, LowerText, NodeId, Storable, Text
from bettercompute.models.instances import GuestRequest, PlacingRequest
from bettercompute.models.nodes import NodeIds, Selector, Why
from bettercompute.models.times import rfc3339
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_BIGINT, MAX_DEVICES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import selector_keys
from bettercompute.services.capacity import cpu_models, hosts, off_sale, room
from bettercompute.services.capacity.calendar import preview_booking
from bettercompute.services.commands.targets import Targets
from bettercompute.services.migration import losses
from bettercompute.services.network import networks
from bettercompute.services.unknown_node import no_node
from bettercompute.store import controller_runs, host_checks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.slices import paced_slices
from bettercompute.vms.lacks import NOT_EXAMINED

__all__ = ["router"]

# A tag names a version of the cache, and a client sends it to get only later changes.
# For requests with a tag, the cache stays fresh this many times as long as reading it took. So polling costs at
# most a twentieth of a core, however many consoles poll.
_AGE_PER_READ: Final = 20

# How many hosts are compared or encoded at a time. One with eight GPUs takes a tenth of a millisecond.
_HOSTS_PER_SLICE: Final = 100

# The tag for callers with a label scope. It names no cache version, so they always receive the full list.
_SCOPED_TAG: Final = "scoped"

# The most nodes that a preview names for one reason.
_NAMED_MAX: Final = 10_000

_Size = Annotated[int, Field(ge=0, le=SIZE_BYTES_MAX)]
# Deliberately wide: `calendar` checks the real range, and its refusal explains the fix.
_Count = Annotated[int, Field(ge=-MAX_BIGINT, le=MAX_BIGINT, strict=True)]

router = APIRouter(prefix="/v1/capacity", tags=["capacity"])


class HostsRequest(Body):
    """Nodes by their ids, or by a selector."""

    node_ids: NodeIds | None = None
    """The ids of the nodes. Give these or `selector`."""
    selector: Selector | None = None
    """The labels of the nodes, such as `site=fra,gpu=h100`."""


class EnableRequest(HostsRequest):
    """Hosts, and how they are sold. What is left out stays as it is, or has its default on a new host."""

    vcpu_factor: Annotated[int, Field(ge=1, le=VCPU_FACTOR_MAX)] | None = None
    """vCPUs for each logical CPU; the default is 4. With 1, each instance has CPUs of its own."""
    keep_memory_bytes: _Size | None = None
    """What the host keeps for itself; the default is 4 GiB."""
    keep_disk_bytes: _Size | None = None
    """The disk space that the host keeps for itself; the default is 20 GiB."""
    disk_factor: Annotated[float, Field(ge=1, le=DISK_FACTOR_MAX)] | None = None
    """Bytes of disk that are sold for each byte of space; the default is 1. More is thin provisioning."""
    memory_factor: Annotated[float, Field(ge=1, le=MEMORY_FACTOR_MAX)] | None = None
    """Bytes of memory that are sold for each byte of RAM; the default is 1. The host needs swap for the excess."""


class CpuModelRequest(HostsRequest):
    """Hosts, and the CPU that their guests get from their next boot."""

    model: Text | None = None
    """As libvirt names it, such as `EPYC-Rome`. Empty: each host's own. Null: change nothing."""


class LostRequest(Body):
    """What happened to the host, for the audit log."""

    why: Annotated[Why, Field(min_length=1)]
    """A few words, such as `burnt with rack r7`."""


class GpusRequest(Body):
    """GPUs of one node."""

    gpus: Annotated[list[Text], Field(min_length=1, max_length=MAX_DEVICES)]
    """Their PCI addresses or their UUIDs."""


class DisableGpusRequest(GpusRequest):
    """GPUs of one node, and what is wrong with them."""

    why: Annotated[Why, Field(min_length=1)]
    """A few words, such as `fan rattles`. They are shown as the message of the fault."""


class PreviewRequest(PlacingRequest, GuestRequest):
    """An instance or, with `ends_at`, a booking. A booking has no vCPUs and no memory unless they are given."""

    gpus: _Count = 0
    """How many GPUs, on each node of a booking."""
    model: Text | None = None
    """Of the GPUs. For an instance it is the same as `gpu_model`."""
    ends_at: AwareDatetime | None = None
    """The booking's end, with a time zone."""
    duration_ms: _Count | None = None
    """In place of `ends_at`: the booking's length."""
    starts_at: AwareDatetime | None = None
    """The booking's start. Null: now."""
    nodes: _Count | None = None
    """How many nodes the booking has. Null: as many as `node_ids` names, or one."""
    binding: LowerText | None = None
    """Of a booking. `node`: the whole machine. `kubernetes`: all its GPUs, for the kubelet."""
    node_ids: Annotated[list[NodeId], Field(max_length=calendar.NODES_MAX)] | None = None
    """Choose the booking's nodes only among these."""
    site: LowerText | None = None
    """The site of its nodes. Null: any site that can hold it."""
    image: Text | None = None
    """The instance's image or backup, which may need UEFI, a TPM, a newer CPU or more disk space."""
    owner: Text | None = None
    """The customer, whose own images and ISO files may then be named."""

    def given(self) -> dict[str, Any]:
        """Return the fields that the caller has set, except those that are empty, zero or null."""
        return {name: value for name in sorted(self.model_fields_set) if (value := getattr(self, name))}


class _CachedHost(NamedTuple):
    changed_in_version: int
    host: Host | None
    """None: the host was deleted."""


_NOT_CACHED: Final = _CachedHost(changed_in_version=0, host=None)


class _HostsCopy:
    """A cache of the hosts. For each host it records the cache version that last changed it.

    A tag is PREFIX.VERSION, such as `5f0c2a9e41b7.12`. The prefix is random, so the tag of another process does not
    match, and its client gets all hosts.
    """

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._tag_prefix = ""  # empty until the first refresh
        self._version = 0
        self._hosts: dict[str, _CachedHost] = {}
        self._failed_check_node_ids: set[str] = set()
        self._stale_at_ms = 0
        self._lock = asyncio.Lock()

    async def answer(self, since: str, *, after: str = "", limit: int | None = None) -> CapacityList:
        """Return the changes since a tag. Without a tag of this process, return all hosts as they are now."""
        async with self._lock:
            # Later pages reuse the cache that the first page has filled. Otherwise each page would read all hosts.
            is_unfilled = not self._tag_prefix
            is_stale = is_unfilled or self._context.world.clock.monotonic_ms() >= self._stale_at_ms
            starts_full_list = not since and not after
            if is_stale or starts_full_list:
                await self._refresh()
            client_version = self._version_of(since)
            is_full_list = client_version is None
            changed = sorted(
                (node_id, host)
                for node_id, (changed_in_version, host) in self._hosts.items()
                if node_id > after and (client_version is None or changed_in_version > client_version)
            )
            page = changed[:limit]
            return CapacityList(
                items=await _paced_shapes([host for _, host in page if host is not None], self._failed_check_node_ids),
                next=page[-1][0] if len(page) < len(changed) else None,
                tag=f"{self._tag_prefix}.{self._version}",
                whole=is_full_list,
                gone=[node_id for node_id, host in page if host is None and not is_full_list],
            )

    def _version_of(self, tag: str) -> int | None:
        """Return the cache version that a tag names, or None if this cache did not issue the tag."""
        prefix, _, version = tag.rpartition(".")
        return int(version) if prefix == self._tag_prefix and version.isascii() and version.isdigit() else None

    async def _refresh(self) -> None:
        """Read all hosts. Those that differ from the cache get the next version."""
        world = self._context.world
        began_ms = world.clock.monotonic_ms()
        found = {host.node_id: host for host in await hosts.read(self._context.database)}
        # If too many deleted hosts have piled up, start with an empty cache. Its new prefix invalidates all tags.
        starts_over = len(self._hosts) > len(found) + fleet.GONE_MAX
        cached = {} if starts_over else self._hosts
        failed_check_node_ids = await host_checks.find_failed_hosts(self._context.database, list(found))
        newly_failed_or_fixed = failed_check_node_ids ^ self._failed_check_node_ids
        changed = list(found.keys() & newly_failed_or_fixed)
        async for chunk in paced_slices(list(found.keys() | cached.keys()), _HOSTS_PER_SLICE):
            changed += [node_id for node_id in chunk if cached.get(node_id, _NOT_CACHED).host != found.get(node_id)]
        if not self._tag_prefix or starts_over:
            self._tag_prefix = world.ids.random_bytes(6).hex()
            self._hosts = cached
        if changed:
            self._version += 1
        self._failed_check_node_ids = failed_check_node_ids
        self._hosts.update({node_id: _CachedHost(self._version, found.get(node_id)) for node_id in changed})
        now_ms = world.clock.monotonic_ms()
        self._stale_at_ms = now_ms + min(fleet.AGE_MS_MAX, _AGE_PER_READ * (now_ms - began_ms))


@router.get("", response_model=CapacityList)
async def list_capacity(
    request: Request,
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    since: Annotated[
        Annotated[str, StringConstraints(max_length=fleet.TAG_CHARACTERS_MAX), Storable],
        Query(description="The previous response's `tag`. Returns only later changes, which may lag by seconds."),
    ] = "",
    after: AfterNode = None,
    limit: Annotated[int | None, Query(ge=1, le=PAGE_ROWS_MAX, description="Hosts per page. Default: all.")] = None,
) -> Response:
    """List the nodes that are or were enabled, by id. A customer's token sees none."""
    if caller.owner is not None:
        return await _encode_page(CapacityList(items=[], next=None))
    if not hasattr(request.app.state, "capacity"):
        request.app.state.capacity = _HostsCopy(context)
    cache: _HostsCopy = request.app.state.capacity
    if caller.labels is None:
        return await _encode_page(await cache.answer(since, after=after or "", limit=limit))
    # A delta would reveal hosts that have left the caller's label scope, so this caller gets the full list.
    # A caller that polls still passes a tag, because a request without one reads all hosts from the database.
    all_hosts = await cache.answer(_SCOPED_TAG if since else "", after=after or "", limit=None)
    in_scope = await label_scopes.within(context.database, caller, [item.node_id for item in all_hosts.items]) or ()
    # The page is cut last, so that its cursor names no host outside the scope.
    visible = [item for item in all_hosts.items if item.node_id in in_scope]
    items = visible[:limit]
    cursor = items[-1].node_id if len(items) < len(visible) else None
    return await _encode_page(CapacityList(items=items, next=cursor, tag=_SCOPED_TAG))


async def _encode_page(page: CapacityList) -> Response:
    """Encode a page in chunks. FastAPI would encode all hosts in one step, which blocks the event loop."""
    chunks = paced_slices(page.items, _HOSTS_PER_SLICE)
    items_json = ",".join([",".join(map(CapacityShape.model_dump_json, chunk)) async for chunk in chunks])
    other_fields = page.model_dump_json(exclude={"items"}).removeprefix("{")
    return Response(f'{{"items":[{items_json}],{other_fields}', media_type="application/json")


@router.post("/enable")
async def enable_hosts(
    request: EnableRequest,
    context: Context,
    caller: callers.FilteredAdmin,
    once: Once,
) -> ChangedHosts:
    """Let nodes host instances, or change how they are sold. A change that would oversell one is refused for all."""
    terms = request.model_dump(include=set(Terms._fields), exclude_none=True)

    async def work(transaction: Transaction) -> ChangedHosts:
        node_ids = await _selected_node_ids(transaction, caller, request)
        batch_id = await hosts.enable(context, transaction, node_ids, terms=terms, asked_by=caller.name)
        return ChangedHosts(items=await _shapes(transaction, node_ids), approval_batch_id=batch_id)

    return await once(ChangedHosts, work)


@router.post("/disable")
async def disable_hosts(
    request: HostsRequest,
    context: Context,
    caller: callers.FilteredOperator,
    once: Once,
) -> ChangedHosts:
    """Sell nothing new on these nodes. Their instances run on, and active bookings still get their instances."""

    async def work(transaction: Transaction) -> ChangedHosts:
        node_ids = await _selected_node_ids(transaction, caller, request)
        await hosts.disable(context, transaction, node_ids, asked_by=caller.name)
        return ChangedHosts(items=await _shapes(transaction, node_ids))

    return await once(ChangedHosts, work)


@router.post("/cpu-model")
async def set_cpu_model(
    request: CpuModelRequest,
    context: Context,
    caller: callers.FilteredAdmin,
    once: Once,
) -> CpuModels:
    """Give the guests of hosts one CPU model, so that they can migrate live between all of them."""

    async def work(transaction: Transaction) -> CpuModels:
        node_ids = await _selected_node_ids(transaction, caller, request)
        if request.model is not None:
            await cpu_models.choose(context, transaction, node_ids, request.model, asked_by=caller.name)
        offered = await cpu_models.offered(transaction, node_ids)
        return CpuModels(
            chosen={host.node_id: host.cpu_model for host in await hosts.read(transaction, list(offered))},
            common=sorted(set.intersection(*map(set, offered.values()))),
        )

    return await once(CpuModels, work)


@router.post("/preview")
async def preview_placement(
    request: PreviewRequest,
    context: Context,
    caller: callers.FilteredViewer,
) -> PlacementPreview:
    """Say where an instance or a booking would go, and why not elsewhere. Nothing is changed or held."""
    await selector_keys.parse_for_nodes(context.database, request.selector or None)  # only refuses a bad selector
    if request.ends_at is not None or request.duration_ms is not None:
        return await _preview_booking(context.database, caller, request)
    if extra := request.given().keys() & {"starts_at", "nodes", "binding", "node_ids"}:
        raise refuse(Reason.BAD_REQUEST, f"only a booking has `{min(extra)}`: give its end too, or leave that out")
    if request.gpus < 0:
        raise refuse(Reason.BAD_REQUEST, f"an instance cannot have {request.gpus} GPUs: ask for 1 or more, or for none")
    request.gpu_model = request.model or request.gpu_model
    await label_scopes.check_nodes(context.database, caller, [request.node_id] if request.node_id else [])
    options = options_of(request)
    demand = await instance_demand(
        request, context, caller, options=options, image=request.image or "", owner=request.owner, site=request.site
    )
    outcome = await room.preview(context.database, demand)
    # `outcome.fits` lists the hosts that fit, the best first. None is chosen if the network has no free IP address.
    no_address_message = await networks.why_exhausted(context.database, request.network) if outcome.fits else ""
    chosen = () if no_address_message else outcome.fits[:1]
    return PlacementPreview(
        node_id=chosen[0].node_id if chosen else None,
        text=no_address_message or outcome.text,
        fits=len(outcome.fits),
        reasons=_reasons(outcome.against),
        node_ids=[fit.node_id for fit in chosen],
        device_ids={fit.node_id: [device.device_id for device in fit.devices] for fit in chosen if fit.devices},
        model=next((device.model for fit in chosen for device in fit.devices), None),
    )


@router.get("/{node_id}")
async def get_capacity(node_id: ScopedNodeId, context: Context, _: callers.ScopedViewer) -> CapacityShape:
    """Return the capacity of one node. One that was never enabled has none."""
    found = await _shapes(context.database, [node_id])
    if not found:
        raise await no_node(context.database, [node_id])
    if (check := await host_checks.get(context.database, node_id)) and check.checked_at_ms:
        outcome = outcome_of(check.result["checks"])
        found[0].last_check = HostCheckShape(checked_at=rfc3339(check.checked_at_ms), outcome=outcome, **check.result)
    return found[0]


@router.post("/{node_id}/gpus/disable")
async def disable_gpus(
    node_id: ScopedNodeId,
    request: DisableGpusRequest,
    context: Context,
    caller: callers.ScopedOperator,
    once: Once,
) -> ChangedGpus:
    """Take GPUs out of service. A booking with one is at risk; later ones get other GPUs of the node if they can."""

    async def work(transaction: Transaction) -> ChangedGpus:
        pci_addresses = await off_sale.disable(
            context, transaction, node_id, request.gpus, why=request.why, asked_by=caller.name
        )
        return await _changed_gpus(transaction, node_id, pci_addresses)

    return await once(ChangedGpus, work)


@router.post("/{node_id}/gpus/enable")
async def enable_gpus(
    node_id: ScopedNodeId,
    request: GpusRequest,
    context: Context,
    caller: callers.ScopedAdmin,
    once: Once,
) -> ChangedGpus:
    """Return GPUs to service. A fault of the node's is shown until that has cleared it, and returns if it persists."""

    async def work(transaction: Transaction) -> ChangedGpus:
        pci_addresses = await off_sale.enable(context, transaction, node_id, request.gpus, asked_by=caller.name)
        return await _changed_gpus(transaction, node_id, pci_addresses)

    return await once(ChangedGpus, work)


@router.post("/{node_id}/lost")
async def declare_lost(
    node_id: ScopedNodeId,
    request: LostRequest,
    context: Context,
    caller: callers.ScopedAdmin,
    once: Once,
) -> CapacityShape:
    """Declare an offline host destroyed. It is disabled, its allocations end, and its instances are `lost`.

    A connected host that has lost Ceph is only disabled and fenced, so that its pooled VMs restart elsewhere.
    """

    async def work(transaction: Transaction) -> CapacityShape:
        await losses.declare(context, transaction, node_id, asked_by=caller.name, why=request.why)
        [shape] = await _shapes(transaction, [node_id])
        return shape

    return await once(CapacityShape, work)


async def _preview_booking(queries: Queries, caller: Principal, request: PreviewRequest) -> PlacementPreview:
    given = request.given()
    if "node_id" in given:
        given["node_ids"] = [given.pop("node_id"), *given.get("node_ids", ())]
    if extra := given.keys() - BookingRequest.model_fields.keys():
        raise refuse(Reason.BAD_REQUEST, f"only an instance has `{min(extra)}`: leave that out, or leave out the end")
    # `given` omits zeros. These two are passed even then, so that they are validated instead of defaulted.
    booking_request = BookingRequest(**dict[str, Any](given, gpus=request.gpus, nodes=request.nodes))
    await label_scopes.check_nodes(queries, caller, booking_request.node_ids)
    demand = calendar.checked(booking_demand(booking_request, caller), now_ms=await controller_runs.now_ms(queries))
    outcome = await preview_booking(queries, demand)
    return PlacementPreview(
        node_id=outcome.chosen[0].node_id if outcome.chosen else None,
        text=outcome.text,
        fits=outcome.fits,
        reasons=_reasons(outcome.against),
        node_ids=[pick.node_id for pick in outcome.chosen],
        device_ids={pick.node_id: list(pick.device_ids) for pick in outcome.chosen},
        model=outcome.chosen[0].model if outcome.chosen else None,
        next_free_at=rfc3339(outcome.next_free_at_ms),
        warnings=outcome.warnings,
    )


def _reasons(hosts_by_reason: Mapping[str, Sequence[Host]]) -> dict[str, RefusedHostsShape]:
    return {
        reason: RefusedHostsShape(count=len(rejected), node_ids=[host.node_id for host in rejected[:_NAMED_MAX]])
        for reason, rejected in hosts_by_reason.items()
    }


async def _selected_node_ids(queries: Queries, caller: Principal, request: HostsRequest) -> list[str]:
    if bool(request.node_ids) == (request.selector is not None):
        raise refuse(Reason.BAD_REQUEST, "name the nodes in `node_ids`, or select them by `selector`; one of the two")
    if request.selector is None:
        await label_scopes.check_nodes(queries, caller, request.node_ids or ())
        return await hosts.choose(queries, Targets(node_ids=request.node_ids))
    requirements = (*await selector_keys.parse_for_nodes(queries, request.selector), *label_scopes.requirements(caller))
    return await hosts.choose(queries, Targets(node_ids=None, requirements=requirements))


async def _shapes(queries: Queries, node_ids: Sequence[str]) -> list[CapacityShape]:
    found = await hosts.read(queries, node_ids)
    failed_check_node_ids = await host_checks.find_failed_hosts(queries, node_ids)
    return [_shape(host, check_failed=host.node_id in failed_check_node_ids) for host in found]


async def _changed_gpus(queries: Queries, node_id: str, pci_addresses: Sequence[str]) -> ChangedGpus:
    [shape] = await _shapes(queries, [node_id])
    # A MIG part has the PCI address of its GPU as `parent_id`.
    device_ids = [gpu.device_id for gpu in shape.gpus if (gpu.parent_id or gpu.device_id) in pci_addresses]
    return ChangedGpus(**dict(shape), changed_device_ids=device_ids)


async def _paced_shapes(found: Sequence[Host], failed_check_node_ids: set[str]) -> list[CapacityShape]:
    slices = paced_slices(found, _HOSTS_PER_SLICE)
    return [
        _shape(host, check_failed=host.node_id in failed_check_node_ids) async for chunk in slices for host in chunk
    ]


def _shape(host: Host, *, check_failed: bool) -> CapacityShape:
    huge_bytes = sum(pages.size_bytes * pages.count for pages in host.room.huge_pages)
    # `why_closed` returns why a host accepts nothing new, or an empty string.
    booking_reason = calendar.why_closed(host)
    # A host with GPUs and no VM runtime takes only bookings, so its `reason` says why it takes no booking.
    has_vm_runtime = bool(host.room.runtimes) or placement.RUNTIME_LABEL in host.labels
    has_only_gpus = (host.devices or host.has_gpus) and not has_vm_runtime
    # `holders` maps devices to their allocations. A device that shares hardware with one of those is not free.
    unavailable_ids = gpus.blocked(host.devices, host.holders) if host.holders else ()
    free_devices = sum(
        not (device.not_clean or device.HasField("fault") or device.device_id in unavailable_ids)
        for device in host.devices
    )
    return CapacityShape(
        node_id=host.node_id,
        enabled=host.enabled,
        reason=booking_reason if has_only_gpus else placement.why_closed(host),
        booking_reason=booking_reason,
        draining=host.is_draining,
        cpu_model=host.cpu_model,
        lost=host.is_lost,
        check_failed=check_failed,
        away_since=rfc3339(host.away_since_ms),
        rack=host.labels.get(hosts.RACK_LABEL),
        runtimes=list(host.room.runtimes),
        **host.terms._asdict(),
        disk_size_bytes=host.room.disk_bytes,
        disk_free_bytes=host.room.disk_free_bytes if host.room.HasField("disk_free_bytes") else None,
        memory_unused_bytes=max(host.unused_memory_bytes, 0) if host.room.HasField("memory") else None,
        swap_bytes=host.room.memory.swap_bytes if host.room.HasField("memory") else None,
        instances=host.allocations,
        bookings=host.bookings,
        shortage=host.shortage(),
        total=_amounts(host.total, huge_bytes, len(host.devices)),
        free=_amounts(host.free, huge_bytes - sum(host.taken_huge_bytes.values()), free_devices),
        gpus=[_gpu_shape(host, device) for device in host.devices],
        lacks=[
            LackShape(
                reason=requirement.reason,
                message=requirement.message,
                runtime=requirement.runtime,
                # What the host cannot take because of it, such as `instances` or `gpus`.
                closes=requirement.closes,
            )
            for requirement in host.room.lacks
            if requirement.reason != NOT_EXAMINED
        ],
    )


def _gpu_shape(host: Host, device: messages.HostDevice) -> GpuShape:
    holder = host.holders.get(Device(device.device_id, device.parent_id))
    # `not_clean` says why a GPU cannot be handed over yet. It is empty if nothing is wrong.
    return GpuShape(
        device_id=device.device_id,
        model=device.model,
        uuid=device.uuid,
        parent_id=device.parent_id,
        not_clean=device.not_clean,
        allocation_id=holder.allocation_id if holder else None,
        booking_id=holder.booking_id if holder else None,
        instance_id=holder.instance_id if holder else None,
        fault=device.fault.reason,
        fault_message=device.fault.message,
        fault_since=rfc3339(device.fault.since_ms or None),
        usable=gpus.is_usable(device),
        numa_node=device.numa_node if device.HasField("numa_node") else None,
    )


def _amounts(amounts: Amounts, huge_bytes: int, devices: int) -> AmountsShape:
    return AmountsShape(
        vcpus=max(amounts.vcpus, 0),
        memory_bytes=max(amounts.memory_bytes, 0),
        huge_bytes=max(huge_bytes, 0),
        disk_bytes=max(amounts.disk_bytes, 0),
        devices=devices,
    )
