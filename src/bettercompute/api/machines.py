"""`/v1/machines`: physical machines, from the supplier's list to the records of their wipes.

An erasure is the signed record of a wipe. A check is a test of a machine's hardware. A site agent is the daemon that
boots a site's machines over the network. A tenant is the customer who rents a machine. See docs/metal/metal.md.
"""

from __future__ import annotations

import base64
import ssl
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from typing import Annotated, Any, Final

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.paging import PAGE_ROWS, AfterId, AfterNode, Limit, Page, next_cursor
from bettercompute.delivery import selectors
from bettercompute.delivery.selectors import Requirement
from bettercompute.metal import disk_choice, machine_list
from bettercompute.models.fields import Id, LowerText, NodeId, Text
from bettercompute.models.machines import (
    AddAnswer,
    AddRequest,
    CheckResultShape,
    ClearRequest,
    ConfirmAnswer,
    ConfirmedShape,
    ConfirmRequest,
    DiskShape,
    ErasedDisk,
    ErasureShape,
    FaultShape,
    HardwareSummary,
    ListAnswer,
    ListedShape,
    ListRequest,
    MachineDetails,
    MachineShape,
    MachineWorkflow,
    UnknownMachineShape,
    VerdictShape,
)
from bettercompute.models.model import OneOf
from bettercompute.models.nodes import Selector
from bettercompute.models.times import rfc3339
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.machines import agents, bmc_passwords, checking, confirmations, erasures, lookup, registry
from bettercompute.services.machines.registry import Entry
from bettercompute.services.workflow_types.machine_steps import cancel_work
from bettercompute.store import erasures as stored_erasures
from bettercompute.store import intervals, machine_workflows, machines, nodes
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.erasures import Erasure
from bettercompute.store.machines import LastCheck, Machine, MachineState, MachineSummary

__all__ = ["MachineName", "disk_shapes", "router"]

_FAULTS_MAX: Final = 50
# DHCP's client architectures (RFC 4578). Machines send 7 or 9 for x86-64.
_FIRMWARE: Final = {0: "bios", 7: "uefi", 9: "uefi"}
# The year 9999. Later times are not shown: they come from a site agent whose clock is wrong.
_TIME_MS_MAX: Final = 253_370_764_800_000

MachineName = Annotated[NodeId, Path(description="The name that the machine was added with, in any case.")]
# `OneOf` only documents the values. `lookup.choose` refuses an unknown state, as it does in a selector.
_State = Annotated[LowerText, OneOf(MachineState, also=[""])]

router = APIRouter(prefix="/v1", tags=["machines"])


@router.post("/machines")
async def add_machines(request: AddRequest, context: Context, caller: callers.Admin, once: Once) -> AddAnswer:
    """Add machines, and update those whose names are known. No machine is started."""
    entries = _entries(request)

    async def work(transaction: Transaction) -> AddAnswer:
        added = await registry.add(
            context,
            transaction,
            entries,
            asked_by=caller.name,
            default_site=context.site,
            secrets=context.secrets,
            replace_passwords=request.replace_passwords,
            dry_run=request.dry_run,
            forget_password=request.forget_password,
        )
        return AddAnswer(**asdict(added))

    return await once(AddAnswer, work)


@router.post("/machine-confirmations")
async def confirm_machines(
    request: ConfirmRequest, context: Context, caller: callers.Admin, once: Once
) -> ConfirmAnswer:
    """Record whose data machines hold, after a restore of the database. No disk is written, and no machine is freed."""

    async def work(transaction: Transaction) -> ConfirmAnswer:
        confirmed = await confirmations.confirm(
            context,
            transaction,
            request.machines,
            asked_by=caller.name,
            secrets=context.secrets,
            tenant=request.tenant or "",
            own=request.own,
            why=request.why,
            dry_run=request.dry_run,
        )
        shapes = []
        for machine in confirmed:
            fields = asdict(machine)
            fields.update(tenant=machine.tenant or None, former_tenant=machine.former_tenant or None)
            shapes.append(ConfirmedShape(**fields))
        return ConfirmAnswer(machines=shapes)

    return await once(ConfirmAnswer, work)


@router.post("/machine-lists")
async def read_machine_list(request: ListRequest, caller: callers.Admin) -> ListAnswer:
    """Show how a list reads. Nothing is stored."""
    listed = _parse_list(request.text, request.columns)
    return ListAnswer(
        machines=[ListedShape(**asdict(row), has_password=bool(row.bmc_password)) for row in listed.rows],
        faults=[FaultShape(**asdict(fault)) for fault in listed.faults[: lookup.MACHINES_MAX]],
        ignored_columns=list(listed.ignored_columns),
    )


@router.get("/machines")
async def list_machines(
    context: Context,
    caller: callers.Viewer,
    after: AfterNode = None,
    limit: Limit = PAGE_ROWS,
    selector: Annotated[Selector | None, Query(description="Only those with these labels, such as `rack=r7`.")] = None,
    site: Annotated[LowerText | None, Query(description="Only those of this site.")] = None,
    state: Annotated[_State | None, Query(description="Only those in this state.")] = None,
    owner: Annotated[Text | None, Query(description="Only those with this customer.")] = None,
) -> Page[MachineShape]:
    """List machines by name. In a selector, `state` is the machine's."""
    requirements = [] if selector is None else list(selectors.parse(selector))
    requirements += [
        Requirement(key=key, values=(value,))
        for key, value in (("site", site), ("state", state), ("tenant", owner))
        if value
    ]
    names = await lookup.choose(context.database, requirements, after=after or "", limit=limit)
    found = await machines.summaries(context.database, names=names)
    return Page(items=await _shapes(context.database, found), next=next_cursor(names, limit, str))


@router.get("/machines/{name}")
async def get_machine(name: MachineName, context: Context, caller: callers.Viewer) -> MachineDetails:
    """Return a machine with its hardware."""
    return await _read_details(context.database, name)


@router.delete("/machines/{name}", status_code=204)
async def remove_machine(
    name: MachineName,
    context: Context,
    caller: callers.Admin,
    write_off: Annotated[
        list[Text] | None, Query(max_length=256, description="For a rented machine: the serial or WWN of each disk.")
    ] = None,
    forget_password: Annotated[bool, Query(description="Also delete a BMC password that nobody knows.")] = False,
) -> None:
    """Remove a machine from the list. Its disks, its node and its erasures stay."""
    await registry.remove(
        context, name, asked_by=caller.name, write_off=write_off or (), forget_password=forget_password
    )


@router.post("/machines/{name}/cancel")
async def cancel_machine_workflow(
    name: MachineName, context: Context, caller: callers.Operator, once: Once
) -> MachineDetails:
    """Cancel a machine's workflow, unless writing has begun. Its old system boots again."""

    async def work(transaction: Transaction) -> MachineDetails:
        await lookup.find(transaction, name)  # refuses an unknown machine
        await cancel_work(context, transaction, name=name, asked_by=caller.name)
        return await _read_details(transaction, name)

    return await once(MachineDetails, work)


@router.post("/machines/{name}/clear-failure")
async def clear_machine_failure(
    name: MachineName, request: ClearRequest, context: Context, caller: callers.Admin, once: Once
) -> MachineDetails:
    """Let a machine be rented out although it has failed its check."""

    async def work(transaction: Transaction) -> MachineDetails:
        await checking.override_failed_check(context, transaction, name, asked_by=caller.name, why=request.why)
        return await _read_details(transaction, name)

    return await once(MachineDetails, work)


@router.get("/machines/{name}/erasures")
async def list_erasures(
    name: MachineName, context: Context, caller: callers.Viewer, after: AfterId = None, limit: Limit = PAGE_ROWS
) -> Page[ErasureShape]:
    """List the wipes of a machine, the newest first. They stay when the machine is removed."""
    page = await stored_erasures.page(context.database, machine=name, before=after, page_size=limit)
    if not page and after is None:
        await lookup.find(context.database, name)  # refuses an unknown machine
    return Page(
        items=[_erasure_shape(erasure) for erasure in page], next=next_cursor(page, limit, lambda last: last.command_id)
    )


@router.get("/unknown-machines")
async def list_unknown_machines(
    context: Context,
    caller: callers.Viewer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[UnknownMachineShape]:
    """List, by MAC address, the machines that site agents have heard and that nobody has added."""
    # `machine.heard` is what the site agent has learned from the machine's DHCP requests.
    found = await agents.unknown_machines(context.database)
    page = [machine for machine in found if machine.heard.mac_address > (after or "")][:limit]
    items = [
        UnknownMachineShape(
            mac=machine.heard.mac_address,
            uuid=machine.heard.uuid,
            site=machine.agent.site,
            agent=machine.agent.node_id,
            firmware=_FIRMWARE.get(machine.heard.architecture, ""),
            first_seen_at=_reported_time(machine.heard.first_seen_ms),
            last_seen_at=_reported_time(machine.heard.last_seen_ms),
        )
        for machine in page
    ]
    return Page(items=items, next=next_cursor(items, limit, lambda last: last.mac))


def disk_shapes(machine: Machine, disks: Iterable[messages.Disk]) -> list[DiskShape]:
    """Return what the API shows of these disks of a machine."""
    present = disk_choice.physical((machine.hardware or messages.NodeInventory()).disks.disks)
    serial_counts = Counter(disk.serial.casefold() for disk in present)

    def id_of(disk: messages.Disk) -> str:
        has_unique_serial = bool(disk.serial) and serial_counts[disk.serial.casefold()] <= 1
        return disk.serial if has_unique_serial else (disk.wwn or disk.serial)

    return [
        DiskShape(
            id=id_of(disk),
            **{name: getattr(disk, name) for name in DiskShape.model_fields.keys() - {"id"}},
        )
        for disk in disk_choice.physical(list(disks))
    ]


def _parse_list(text: str, columns: dict[str, str]) -> machine_list.MachineList:
    listed = machine_list.read(text, columns=columns)
    if len(listed.rows) > lookup.MACHINES_MAX:
        raise refuse(
            Reason.BAD_REQUEST, f"the list has {len(listed.rows):,} machines: add {lookup.MACHINES_MAX:,} at a time"
        )
    return listed


def _entries(request: AddRequest) -> list[Entry]:
    """Return the machines to add, which the request gives either as objects or as the text of a supplier's list."""
    if (request.machines is None) == (request.text is None):
        raise refuse(Reason.BAD_REQUEST, "give `machines`, or the `text` of a list; one of the two")
    if request.machines is not None:
        return [Entry(**machine.model_dump()) for machine in request.machines]
    listed = _parse_list(request.text or "", request.columns)
    if listed.faults:
        lines = [str(fault) for fault in listed.faults[:_FAULTS_MAX]]
        more = [f"and {len(listed.faults) - _FAULTS_MAX:,} more"] if len(listed.faults) > _FAULTS_MAX else []
        raise refuse(Reason.BAD_REQUEST, "\n".join(["nothing was added, because the list has faults:", *lines, *more]))
    # An empty cell leaves its field at the default. `line` is only the row's line number, for messages.
    return [
        Entry(**{key: value for key, value in asdict(row).items() if value not in ("", None) and key != "line"})
        for row in listed.rows
    ]


async def _shapes(queries: Queries, found: Sequence[MachineSummary]) -> list[MachineShape]:
    names = [machine.name for machine in found]
    workflows = await machine_workflows.latest(queries, names=names)
    # A machine has up to two nodes: its installed system, which has the machine's name, and its ramdisk.
    node_ids = names + [machine.ramdisk_id for machine in found]
    node_states = {node.node_id: node.state for node in await nodes.existing(queries, node_ids=node_ids)}
    open_rentals = await intervals.open_of(queries, names)  # the billing intervals that have not ended
    rented_since_ms = {name: rentals[0].since_ms for name, rentals in open_rentals.items()}
    shapes = []
    for machine in found:
        latest = workflows.get(machine.name)
        is_running = latest is not None and latest.state == "running"
        boot_failed = latest is not None and (latest.state, latest.step) == ("failed", "boot")
        shapes.append(
            MachineShape(
                name=machine.name,
                mac=machine.mac_address,
                site=machine.site,
                agent=machine.agent_id,
                serial=machine.serial,
                labels=dict(machine.labels),
                state=machine.state,
                image=machine.image,
                tenant=machine.tenant or None,
                power=machine.power,
                power_at=rfc3339(machine.power_at_ms),
                node_state=node_states.get(machine.name),
                in_ramdisk=node_states.get(machine.ramdisk_id) == "connected",
                step=latest.step if latest and is_running else "",
                boot_step=latest.boot_step if latest and (is_running or boot_failed) else "",
                workflow=None if latest is None else _workflow_shape(latest),
                unconfirmed=machine.unconfirmed,
                rented_since=rfc3339(rented_since_ms.get(machine.name)),
                check_failed=machine.check_failed,
            )
        )
    return shapes


def _workflow_shape(latest: machine_workflows.LatestWorkflow) -> MachineWorkflow:
    return MachineWorkflow(**asdict(latest), step_started_at=rfc3339(latest.step_started_at_ms))


async def _read_details(queries: Queries, name: str) -> MachineDetails:
    machine = await lookup.find(queries, name)
    [shape] = await _shapes(queries, [machine])
    inspected: dict[str, Any] = {"uuid": "", "firmware": "", "disks": [], "hardware": None}
    if (hardware := machine.hardware) is not None:
        inspected = {
            "uuid": hardware.system.uuid,
            "firmware": "uefi" if hardware.system.uefi else "bios",
            "disks": disk_shapes(machine, hardware.disks.disks),
            "hardware": _hardware_summary(hardware),
        }
    return MachineDetails(
        **dict(shape),
        **inspected,
        variables=dict(machine.variables),
        bmc=machine.bmc,
        bmc_user=machine.bmc_user,
        kernel_args=machine.kernel_args,
        tagged_vlan=machine.tagged_vlan,
        secure_boot=machine.secure_boot,
        port_profile=machine.port_profile,
        port_at_boot=machine.port_at_boot,
        has_password=bool(machine.bmc_password_ref),
        bmc_certificate_sha256=machine.bmc_certificate_sha256.hex(),
        # Whether a change of the BMC's password is unfinished.
        rotation_open=bool(machine.bmc_next_password_ref),
        # Whether a search for the BMC's current password is unfinished.
        password_sought=bool(await bmc_passwords.sought(queries, [machine])),
        ramdisk_node=machine.ramdisk_id,
        created_at=rfc3339(machine.created_at_ms),
        created_by=machine.created_by,
        inspected_at=rfc3339(machine.inspected_at_ms),
        check=None if machine.last_check is None else _check_result_shape(machine.last_check),
    )


def _check_result_shape(last: LastCheck) -> CheckResultShape:
    return CheckResultShape(
        # `blocks`: the check has failed, and no admin has cleared the failure.
        outcome="failed" if last.blocks else ("cleared" if last.cleared_by else "passed"),
        checked_at=rfc3339(last.at_ms),
        rollout_id=last.rollout_id,
        burn_in_ms=last.burn_in_ms,
        cleared_by=last.cleared_by or None,
        checks=[VerdictShape(**check._asdict()) for check in last.checks],
    )


def _hardware_summary(hardware: messages.NodeInventory) -> HardwareSummary:
    addresses = {port.permanent_mac_address or port.mac_address for port in hardware.network.interfaces}
    return HardwareSummary(
        vendor=hardware.system.vendor,
        product=hardware.system.product,
        serial=hardware.system.serial,
        processors=[socket.model_name for socket in hardware.cpu.sockets],
        cores=hardware.cpu.cores,
        memory_bytes=sum(module.size_bytes for module in hardware.memory.modules) or hardware.memory.total_bytes,
        gpus=[gpu.name for gpu in hardware.gpus.gpus],
        mac_addresses=sorted(addresses - {"", "00:00:00:00:00:00"}),
    )


def _erasure_shape(erasure: Erasure) -> ErasureShape:
    reading = erasures.read(erasure)
    result = reading.result
    return ErasureShape(
        command_id=erasure.command_id,
        machine=erasure.machine,
        uuid=result.machine.uuid,
        serial=result.machine.serial,
        mac_addresses=list(result.machine.mac_addresses),
        level=reading.level,
        disks=[ErasedDisk(**{name: getattr(disk, name) for name in ErasedDisk.model_fields}) for disk in result.disks],
        tenant=erasure.tenant or None,
        asked_by=erasure.asked_by,
        started_at=rfc3339(erasure.started_at_ms),
        ended_at=rfc3339(erasure.ended_at_ms),
        verified=reading.verified,
        signed_update=base64.b64encode(erasure.signed_update).decode(),
        certificate=ssl.DER_cert_to_PEM_cert(erasure.certificate),
    )


def _reported_time(at_ms: int) -> str | None:
    return rfc3339(at_ms) if 0 < at_ms < _TIME_MS_MAX else None
