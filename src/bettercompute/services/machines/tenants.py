"""The rules that keep one party's data from reaching the next on a rented machine. See docs/metal/tenants.md.

A *tenant* is the customer whose data a machine's disks may hold. *Our* data is the provider's, from a time when the
machine was one of its nodes. To *write off* a disk is to accept that it keeps a tenant's data. A machine is
*unconfirmed* after a database restore, until an operator confirms who uses it.

A wipe at a level in `ERASING`, such as clear or purge, destroys the data; any other removes only signatures. In a
`PlannedMachine`, `disks` are those that are written or wiped, and `left_out` the writable ones that stay as they are.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from bettercompute.metal import checks, disk_choice
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.machines import bmcs, erasures, write_offs
from bettercompute.services.machines.lookup import refuse_each
from bettercompute.services.machines.requests import ERASING, Action, MachineRequest, PlannedMachine, WipeLevel
from bettercompute.store import erasures as stored_erasures
from bettercompute.store import tenant_disks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machines import Machine, MachineState
from bettercompute.text.quoting import printable, shown

__all__ = [
    "UNCONFIRMED",
    "amend",
    "check_confirmed",
    "check_machines",
    "check_name",
    "check_request",
    "obstacle",
    "remember_our_data",
    "why_unconfirmed",
]

UNCONFIRMED: Final = "unconfirmed"

_TENANT: Final = re.compile(r"[A-Za-z0-9._:/@+~-]{1,256}")
_NOT_WIPED: Final = "not-wiped"
_NO_BMC: Final = "no-bmc"
_FIXES: Final = {
    _NOT_WIPED: "first erase all its disks with `better-compute machines wipe NAME --interrupt`",
    _NO_BMC: "give it one with `better-compute machines add NAME --bmc HOST --bmc-user USER --bmc-password-file FILE`",
    checks.CHECK_FAILED: (
        "fix what `better-compute machines show NAME` lists, and check it again; `machines check NAME --clear-failure` "
        "accepts it as it is"
    ),
}
_RESTORED: Final = "the database was restored, and does not know who has got it since the backup"
_CONFIRM: Final = (
    "check your records, and run `better-compute machines confirm NAME`, with --owner if it was rented since"
)
_TAKE_OR_WRITE_OFF: Final = "add --disk all to erase USB disks too, or take one out and add --write-off SERIAL"
_FIND_OR_WRITE_OFF: Final = (
    "the last inspection did not find a disk: bring it back and run `better-compute machines "
    "inspect NAME --interrupt`, or, if it was destroyed or replaced, add --write-off SERIAL"
)
_REBUILT_VOLUME: Final = (
    "a RAID volume was deleted, rebuilt or shrunk, so its data may be on member disks that no wipe can reach: erase "
    "them in the controller's setup, create the volumes again, run `better-compute machines inspect NAME --interrupt`, "
    "and add --write-off SERIAL; if only its controller is switched off, switch that on and inspect"
)
# Disks have WWNs of the format NAA 5. Controllers give their volumes the format 6.
_VOLUME_WWN: Final = "naa.6"
_NAMESPACE_WWNS: Final = ("eui.", "nvme.", "uuid.")


class _Problem(NamedTuple):
    reason: str
    description: str


def check_request(request: MachineRequest) -> None:
    """Refuse a bad name, and `with_bcd` without a tenant: that mistake would give a customer one of our nodes."""
    check_name(request.tenant)
    if request.with_bcd and not request.tenant:
        raise refuse(Reason.BAD_REQUEST, "--with-bcd needs --owner; your own machines always get bcd")
    if request.write_off and len(set(request.names or ())) != 1:
        raise refuse(Reason.BAD_REQUEST, "--write-off is for the disks of one machine: name that machine alone")


def check_name(tenant: str) -> None:
    """Refuse a text that is neither empty nor the name of a tenant."""
    if tenant and not _TENANT.fullmatch(tenant):
        raise refuse(
            Reason.BAD_REQUEST,
            f"{shown(tenant)} cannot name a customer: use up to 256 letters, digits and any of . _ : / @ + ~ -",
        )


def check_confirmed(unconfirmed: Iterable[str]) -> None:
    """Refuse unconfirmed machines, even with `--interrupt`: the database does not know who uses them."""
    refuse_each(UNCONFIRMED, dict.fromkeys(unconfirmed, _RESTORED), cure=_CONFIRM)


def why_unconfirmed() -> str:
    """Return why an unconfirmed machine is left alone, with the fix."""
    return f"{_RESTORED}: {_CONFIRM}"


def check_machines(machines: Sequence[Machine], *, tenant: str) -> None:
    """Refuse the deployment if any machine may not go to this tenant, or to the provider if `tenant` is empty."""
    problems = {machine.name: _deployment_problem(machine, tenant) for machine in machines}
    for reason, fix in _FIXES.items():
        refused = {
            name: problem.description for name, problem in problems.items() if problem and problem.reason == reason
        }
        refuse_each(reason, refused, cure=fix)


def obstacle(machine: Machine, *, tenant: str) -> tuple[str, str] | None:
    """Return the reason and the message why one machine may not be deployed for this tenant."""
    if (problem := _deployment_problem(machine, tenant)) is None:
        return None
    fix = _FIXES[problem.reason].replace("NAME", machine.name)
    return problem.reason, f"{problem.description}: {fix}"


async def amend(queries: Queries, request: MachineRequest, planned: PlannedMachine) -> PlannedMachine:
    """Add to a machine's plan what its next tenant needs, or what a wipe means for its present one."""
    machine = planned.machine
    if planned.skipped or machine.hardware is None:
        return planned
    present = machine.hardware.disks.disks
    if request.action is Action.DEPLOY and machine.check_failed:
        planned = _with_warning(planned, f"it has failed its check: see `better-compute machines show {machine.name}`")
    if planned.disks and (left_out := [disk for disk in disk_choice.writable(present) if disk not in planned.disks]):
        planned = replace(planned, left_out=left_out)
    other_disks = [disk for disk in disk_choice.built_in(present) if disk not in planned.disks]
    if request.action is Action.WIPE:
        return await _amend_wipe(queries, request, planned, present=present, other_disks=other_disks)
    gets_new_tenant = bool(request.tenant) and not machine.tenant
    if gets_new_tenant:
        _refuse_read_only_disks(machine, [*planned.disks, *other_disks])
    if request.action is Action.DEPLOY and not machine.hardware.system.uefi:
        planned = _warn_of_bios_boot_order(planned, other_disks)
    if request.tenant:
        await _refuse_written_off_disks(queries, machine, present, tenant=request.tenant)
    if request.tenant and machine.tenant:
        await _refuse_earlier_tenants_data(queries, machine)
    if gets_new_tenant:
        planned = await _clear_or_refuse_our_data(queries, request, planned, other_disks)
    return planned


async def remember_our_data(transaction: Transaction, machine: Machine, *, in_use: bool) -> None:
    """Record which disks may hold our data, for a machine that gets a tenant without a deployment."""
    disks = [] if machine.hardware is None else disk_choice.built_in(machine.hardware.disks.disks)
    with_our_data = await _with_our_data(transaction, PlannedMachine(machine=machine, in_use=in_use), disks)
    await tenant_disks.add(transaction, with_our_data, machine=machine.name, tenant="")  # no tenant: the data is ours


async def _amend_wipe(
    queries: Queries,
    request: MachineRequest,
    planned: PlannedMachine,
    *,
    present: Sequence[messages.Disk],
    other_disks: Sequence[messages.Disk],
) -> PlannedMachine:
    """Decide whether a wipe ends the rental. `other_disks` are the built-in disks that it does not wipe."""
    machine = planned.machine
    is_erasing = request.wipe_level in ERASING
    if is_erasing:
        planned = await _with_whole_drives(queries, planned, write_off=request.write_off)
        if other_disks and _are_still_erased(machine, other_disks):
            planned = replace(planned, erased_before=other_disks)
            other_disks = []
    if machine.tenant and (other_disks or not is_erasing):
        stays = f"it stays rented to {machine.tenant} until all its disks are wiped at clear or purge"
        if request.write_off:
            refuse_each(_NOT_WIPED, {machine.name: stays}, cure="only that takes --write-off")
        return _with_warning(planned, stays)
    return await _require_write_offs(queries, request, planned, present)


async def _with_whole_drives(queries: Queries, planned: PlannedMachine, *, write_off: Sequence[str]) -> PlannedMachine:
    """Add the NVMe drives that are erased whole, and warn of those whose namespaces have changed."""
    drives = await write_offs.whole_drives(queries, planned.machine, planned.disks, write_off=write_off)
    planned = replace(planned, whole_drives=drives)
    # `drives` maps each serial to a minimum capacity, which is 0 unless a namespace that the tenant had is missing.
    if changed := ", ".join(printable(serial) for serial, min_capacity in drives.items() if min_capacity):
        planned = _with_warning(planned, f"the namespaces of {changed} have changed: it gets a single one again")
    return planned


def _are_still_erased(machine: Machine, disks: Sequence[messages.Disk]) -> bool:
    """Return whether earlier wipes have erased all these disks, and no system can have run since."""
    if not _has_stayed_off(machine):
        return False
    unerased = write_offs.left_out(machine, write_offs.erased_of(machine))
    return not any(disk in disks for disk in unerased)


async def _require_write_offs(
    queries: Queries, request: MachineRequest, planned: PlannedMachine, present: Sequence[messages.Disk]
) -> PlannedMachine:
    """Refuse a wipe unless --write-off names each disk that keeps the tenant's data, and warn of these disks."""
    machine = planned.machine
    wiped = [*planned.disks, *(write_offs.erased_of(machine) if planned.erased_before else ())]
    # The disks that this wipe leaves out, including those that a tenant had and that are now missing.
    unreached = await write_offs.unreached(queries, machine, wiped) if machine.tenant else []

    def is_erased_with_its_drive(disk: messages.Disk) -> bool:
        """Return whether this is a missing NVMe namespace whose whole drive is erased. It needs no write-off."""
        return disk not in present and disk.serial in planned.whole_drives

    unerased = [
        disk for disk in unreached if not is_erased_with_its_drive(disk) or write_offs.is_named(disk, request.write_off)
    ]
    fixes = dict.fromkeys(_TAKE_OR_WRITE_OFF if disk in present else _fix_for_missing(disk) for disk in unerased)
    write_offs.check_named(machine, unerased, request.write_off, cure="; ".join(fixes))
    warning = f"writes off {write_offs.described(unerased)}, where data of {machine.tenant} stays"
    return _with_warning(planned, warning) if unerased else planned


def _refuse_read_only_disks(machine: Machine, disks: Sequence[messages.Disk]) -> None:
    if read_only := [disk for disk in disks if disk.read_only]:
        problem = f"{write_offs.described(read_only)} is read-only, so no wipe could take the machine back"
        refuse_each("erase-not-supported", {machine.name: problem}, cure="take that disk out, and inspect the machine")


def _warn_of_bios_boot_order(planned: PlannedMachine, other_disks: Sequence[messages.Disk]) -> PlannedMachine:
    if bootable := _with_partitions(planned.machine, other_disks):
        problem = f"its BIOS starts the first disk that has boot code, and {_names(bootable)} may have some"
        return _with_warning(planned, f"{problem}: wipe that disk at the level signatures, or check the boot order")
    return planned


async def _refuse_written_off_disks(
    queries: Queries, machine: Machine, present: Sequence[messages.Disk], *, tenant: str
) -> None:
    """Refuse a machine that has a disk which was written off with another tenant's data."""
    if returned := await tenant_disks.returned(queries, present, tenant=tenant):
        problem = f"it has {write_offs.described(returned)} again, written off with another customer's data"
        fix = "erase it with `better-compute machines wipe NAME --disk all`, or take it out and inspect the machine"
        refuse_each(_NOT_WIPED, {machine.name: problem}, cure=fix)


async def _refuse_earlier_tenants_data(queries: Queries, machine: Machine) -> None:
    """Refuse a rented machine with a disk that was not provably erased before its present tenant got it."""
    if unerased := await tenant_disks.owed(queries, machine=machine.name, except_tenant=machine.tenant):
        problem = f"no record shows that {write_offs.described(unerased)} was erased before {machine.tenant} got it"
        refuse_each(_NOT_WIPED, {machine.name: problem}, cure=_FIXES[_NOT_WIPED])


async def _clear_or_refuse_our_data(
    queries: Queries, request: MachineRequest, planned: PlannedMachine, other_disks: Sequence[messages.Disk]
) -> PlannedMachine:
    """Erase our data from the disks that get a new tenant's image, and refuse if any other disk holds our data."""
    with_our_data = await _with_our_data(queries, planned, [*planned.disks, *other_disks])
    # A deployment never writes to a disk that the request did not name, so it cannot erase `other_disks`. They
    # matter, because on a former VM host they hold customers' data.
    if readable := [disk for disk in other_disks if disk in with_our_data]:
        problem = f"{request.tenant} could read what your system has left on {_names(readable)}"
        refuse_each(_NOT_WIPED, {planned.machine.name: problem}, cure=_FIXES[_NOT_WIPED])
    if request.wipe_level not in ERASING and any(disk in with_our_data for disk in planned.disks):
        clearing = replace(planned, wipe_level=WipeLevel.CLEAR)
        planned = _with_warning(clearing, f"your system's data is first cleared from {_names(planned.disks)}")
    return planned


def _fix_for_missing(disk: messages.Disk) -> str:
    if disk.wwn.startswith(_VOLUME_WWN):
        return _REBUILT_VOLUME
    if disk.wwn.startswith(_NAMESPACE_WWNS):
        return f"{_FIND_OR_WRITE_OFF}; a ramdisk up to 0.3.0 does not find an NVMe drive without namespaces"
    return _FIND_OR_WRITE_OFF


def _has_stayed_off(machine: Machine) -> bool:
    """Return whether the machine has been off since its last wipe, so that no system can have run on it.

    The next boot through its BMC verifies that the machine was still off.
    """
    return machine.state is not MachineState.WIPED and machine.power == "off" and bmcs.target_of(machine) is not None


def _with_partitions(machine: Machine, disks: Sequence[messages.Disk]) -> list[messages.Disk]:
    """Return the unerased disks among `disks` that have partitions, or to which an image was written."""
    if machine.state is MachineState.WIPED:
        return []
    written = [messages.DiskTarget(**disk) for disk in machine.image_disks]
    unerased = write_offs.left_out(machine, write_offs.erased_of(machine))
    return [disk for disk in disks if disk in unerased and (disk.partitions or disk_choice.target_of(disk) in written)]


def _deployment_problem(machine: Machine, tenant: str) -> _Problem | None:
    """Return what forbids a deployment for this tenant, if anything does."""
    if machine.tenant not in {"", tenant}:
        return _Problem(_NOT_WIPED, f"its disks may hold data of {machine.tenant}")
    if tenant and bmcs.target_of(machine) is None:
        return _Problem(_NO_BMC, "without a BMC, its user and its password, it could not be taken back")
    if tenant and not machine.tenant and machine.check_failed:
        return _Problem(checks.CHECK_FAILED, "it has failed its check")
    return None


async def _with_our_data(
    queries: Queries, planned: PlannedMachine, disks: Sequence[messages.Disk]
) -> Sequence[messages.Disk]:
    """Return the disks among `disks` that a system of ours could write to, and that were not erased afterwards."""
    machine = planned.machine
    if planned.in_use or machine.state is MachineState.FAILED:  # a deployed machine always counts as in use
        return disks
    if machine.state is not MachineState.WIPED:  # it is new or only inspected, so we have never deployed it
        return ()
    # The state `wiped` proves no erasure: it also follows a wipe that has removed only signatures. Release 0.2.0 did
    # not fill `erased_disks`, so read the last wipe's erasure record too.
    newest_records = await stored_erasures.page(queries, machine=machine.name, before=None, page_size=1)
    readings = [reading for reading in map(erasures.read, newest_records) if reading.level in ERASING]
    erased = {(disk.serial, disk.wwn) for reading in readings for disk in reading.result.disks} - {("", "")}
    unerased = write_offs.left_out(machine, write_offs.erased_of(machine))
    return [disk for disk in disks if disk in unerased and (disk.serial, disk.wwn) not in erased]


def _with_warning(planned: PlannedMachine, warning: str) -> PlannedMachine:
    return replace(planned, warning="; ".join(filter(None, (planned.warning, warning))))


def _names(disks: Iterable[messages.Disk]) -> str:
    return ", ".join(disk.serial or disk.wwn or disk_choice.describe(disk) for disk in disks)
