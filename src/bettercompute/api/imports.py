"""`/v1/imports`: virtual machines from elsewhere that become instances. Customers cannot import.

An import begins by reserving an instance with empty disks, into which the source VM's disks are then copied. The switch
is the cutover, during which the source VM is down. The finish ends the copying and starts the instance.
"""

from __future__ import annotations

from fastapi import APIRouter

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import VisibleInstance, asker_of, placement_constraints_of, settings_of, shape_of
from bettercompute.models.imports import BegunImportShape, FinishImportRequest, ImportRequest, ImportSwitchRequest
from bettercompute.models.instances import InstanceShape
from bettercompute.services.instances import import_options, imports
from bettercompute.services.instances.sales import Order
from bettercompute.services.network import mac_addresses
from bettercompute.store.database import Transaction
from bettercompute.vms.guest import kept_devices, kept_seeds
from bettercompute.vms.guest.guest_options import WINDOWS, GuestOptions
from bettercompute.vms.labels import TitleAndLabels

__all__: list[str] = []

router = APIRouter(prefix="/v1/imports", tags=["instances"])


@router.post("")
async def begin_import(
    request: ImportRequest, context: Context, caller: callers.FilteredOperator, once: Once
) -> BegunImportShape:
    """Reserve an instance with empty disks for a virtual machine. For the same `source_uuid`, return the same one.

    Until the finish, a repeated request can change `allow`, `firewalls`, `dhcp`, `freeze`, `reference`, `licences`
    and `backup_plan`. Any other option that differs is refused, and one that is left out stays as it is.
    """
    source = imports.Source(
        uuid=request.source_uuid,
        disk_bytes=request.source_disk_bytes,
        data_bytes=request.source_data_bytes,
        mac_address=request.mac_address or "",
        firmware=request.firmware,
        generation_id=request.generation_id or "",
        # Windows gets no nested virtualization if the source VM had none. Unless `freeze` is set, backups freeze the
        # guest's file systems only if the source's backups did.
        avoids_nesting=request.os == WINDOWS and not request.source_nested,
        avoids_freezing=request.freeze is None and not request.source_freezes,
        upstream_mac=request.upstream_mac,
        addresses=request.addresses,
        devices=None if request.devices is None else kept_devices.from_request(request.devices.model_dump()),
        seed=b"" if request.seed is None else kept_seeds.from_request(request.seed),
    )

    requester = asker_of(context, caller, over_quota=request.over_quota)

    async def work(transaction: Transaction) -> BegunImportShape:
        instance, existed = await imports.begin(
            requester,
            transaction,
            source,
            name=request.name,
            owner=request.owner or "",
            settings=settings_of(request, sized_by_plan=bool(request.plan)),
            placing=placement_constraints_of(request),
            order=Order(
                plan=request.plan or "",
                reference=request.reference or "",
                backup_plan=request.backup_plan or None,
                site=request.site or "",
            ),
            labelled=TitleAndLabels(title=request.title, labels=request.labels),
            spread_group=request.spread_group or "",
            join=request.join,
            publish=request.publish,
            options=GuestOptions(
                os=request.os,
                timezone=request.timezone,
                secure_boot=request.secure_boot,
                tpm=request.tpm,
                nested=request.nested,
            ),
        )
        if existed:
            repeated = _repeated_request(request)
            instance = await import_options.apply_repeated_request(requester, transaction, instance, repeated)
        warnings = await imports.host_warnings(transaction, instance)
        # Each public IPv4 address, with the MAC address that the upstream provider binds it to, or None.
        bindings = await mac_addresses.of_instance(transaction, instance)
        warnings += await mac_addresses.import_warnings(
            transaction,
            instance,
            bindings,
            choice=request.upstream_mac,
            is_named=bool(request.addresses),
        )
        return BegunImportShape(
            **dict(await shape_of(transaction, instance, caller)),
            existed=existed,
            warnings=warnings,
            upstream_macs={
                str(lease.network_address): binding.mac_address if binding else None
                for lease, binding in bindings.items()
            },
        )

    if request.dry_run:
        return await context.database.rolling_back(work)
    return await once(BegunImportShape, work)


def _repeated_request(request: ImportRequest) -> import_options.RepeatedRequest:
    """Return the options that a repeated request states, for comparison with the existing import."""
    # `from_source` names the fields that were read from the source VM, and not chosen by the user.
    stated = request.model_dump(exclude_unset=True, exclude_none=True, exclude={"seed", *request.from_source})
    # As in a first request, an empty owner or plan counts as omitted.
    # With a plan, `vcpus` and `memory_bytes` also count as omitted if they have their default values.
    omitted = {name for name in ("owner", "plan") if not stated.get(name)}
    if request.plan:
        sizes = settings_of(request, sized_by_plan=True)
        omitted |= {name for name in ("vcpus", "memory_bytes") if getattr(sizes, name) is None}
    return import_options.RepeatedRequest(
        stated={name: value for name, value in stated.items() if name not in omitted},
        placing=placement_constraints_of(request),
        addresses=request.addresses,
    )


@router.post("/{instance_id}/finish")
async def finish_import(
    context: Context,
    caller: callers.ScopedOperator,
    instance: VisibleInstance,
    once: Once,
    request: FinishImportRequest | None = None,
) -> InstanceShape:
    """Close the disks for good, and start the guest. The source must be off. Repeating it changes nothing."""

    async def work(transaction: Transaction) -> InstanceShape:
        start = request is None or request.start
        finished = await imports.finish(asker_of(context, caller), transaction, instance, start=start)
        return await shape_of(transaction, finished, caller)

    return await once(InstanceShape, work)


@router.post("/{instance_id}/switch")
async def note_import_switch(
    request: ImportSwitchRequest, caller: callers.ScopedOperator, instance: VisibleInstance, once: Once
) -> InstanceShape:
    """Say whether a VM is down for its switch. `doctor` names it for as long as it is. Nothing else changes.

    A switch is refused if an overcommitted host could not start the guest.
    """

    async def work(transaction: Transaction) -> InstanceShape:
        await imports.record_cutover(transaction, instance, is_under_way=request.under_way)
        return await shape_of(transaction, instance, caller)

    return await once(InstanceShape, work)
