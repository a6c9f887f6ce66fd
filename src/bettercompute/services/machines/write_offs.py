"""Account for every disk that a tenant has had: it is erased, or an admin writes it off. See docs/metal/tenants.md.

The disks of a rented machine are those of its last inspection, and those that `remember` has kept of earlier ones.
A tenant can change the WWN and size of NVMe namespaces, so those are accounted for by erasing their whole drive.

To *write off* a disk is to accept that it keeps a tenant's data, for example because it was destroyed or replaced.
A remembered disk is *owed* until it is erased or written off. A `Target` lists the disks and drives that a wipe covers.

`left_out` finds the unwiped disks of the last inspection, and `unreached` adds the owed ones. `check_reached` is about
something else: whether the wipe's ramdisk is new enough to erase an NVMe drive whole.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from bettercompute.metal import disk_choice
from bettercompute.metal.disk_choice import UNNAMED
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines.lookup import refuse_each
from bettercompute.store import machines, tenant_disks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machine_workflows import Target
from bettercompute.store.machines import Machine
from bettercompute.text.quoting import printable, shown

__all__ = [
    "check_named",
    "check_reached",
    "described",
    "erased_of",
    "is_named",
    "left_out",
    "note_wipe",
    "remember",
    "unreached",
    "whole_drives",
    "write_off_rest",
]

# The minimum capacity of an NVMe drive that has lost no namespace. Any other minimum means that it has lost one.
_NO_MINIMUM: Final = 0


async def remember(transaction: Transaction, machine: Machine) -> None:
    """Store the disks that a rented machine's inspection lists, before that inspection is replaced or deleted."""
    if machine.tenant and machine.hardware is not None:
        present = machine.hardware.disks.disks
        # Skip removable disks without a serial or WWN, because no wipe can address them. If such a disk is present
        # again, it blocks the machine's wipe.
        built_in = disk_choice.built_in(present)
        disks = [disk for disk in disk_choice.local(present) if not _is_unnamed_removable(disk, built_in)]
        await tenant_disks.add(transaction, disks, machine=machine.name, tenant=machine.tenant)


def left_out(machine: Machine, wiped: Sequence[messages.Disk]) -> list[messages.Disk]:
    """Return the last inspection's local disks that are not among `wiped`.

    A removable disk without a serial or WWN is always returned, because no wipe can address it.
    """
    present = _present(machine)
    built_in = disk_choice.built_in(present)
    local = disk_choice.local(present)
    uncovered = _uncovered(local, wiped)
    return [disk for disk in local if disk in uncovered or _is_unnamed_removable(disk, built_in)]


def erased_of(machine: Machine) -> list[messages.Disk]:
    """Return the disks that are still erased: no installed system can have run and written to them since their wipe."""
    return [messages.Disk(**disk) for disk in machine.erased_disks]


async def unreached(queries: Queries, machine: Machine, wiped: Sequence[messages.Disk]) -> list[messages.Disk]:
    """Return the disks of `left_out`, and the owed disks of earlier inspections that are not among `wiped` either."""
    present_unwiped = left_out(machine, wiped)
    remembered = await tenant_disks.owed(queries, machine=machine.name)
    return [*present_unwiped, *_uncovered(remembered, by=[*wiped, *present_unwiped])]


async def whole_drives(
    queries: Queries, machine: Machine, wiped: Sequence[messages.Disk], *, write_off: Sequence[str]
) -> dict[str, int]:
    """Return the NVMe drives that a wipe must erase whole: by serial, the minimum capacity that each must have.

    The result becomes `Target.whole_drives`. It omits a drive that no tenant has had, which keeps the namespaces that
    its operator has given it. A drive has `_NO_MINIMUM` unless a remembered namespace is missing and not written off.
    """
    fully_wiped_serials = disk_choice.whole_drives(_present(machine), wiped)  # all their namespaces are in `wiped`
    earlier = await tenant_disks.of_drives(queries, fully_wiped_serials, machine=machine.name)
    # Drives that a tenant may have changed: they have remembered namespaces, or a namespace of size 0.
    suspect = {remembered.disk.serial for remembered in earlier}
    suspect |= {disk.serial for disk in wiped if not disk.size_bytes}
    minimum_by_serial = {serial: _NO_MINIMUM for serial in fully_wiped_serials if machine.tenant or serial in suspect}
    for remembered in earlier:
        is_missing = bool(_uncovered([remembered.disk], wiped))
        is_written_off = remembered.written_off or is_named(remembered.disk, write_off)
        if is_missing and not is_written_off:
            serial = remembered.disk.serial
            minimum_bytes = max(remembered.drive_bytes, 1)  # a capacity of 0 must not read as `_NO_MINIMUM`
            minimum_by_serial[serial] = max(minimum_by_serial[serial], minimum_bytes)
    return minimum_by_serial


def check_reached(drives: Mapping[str, int], *, namespaces: Sequence[messages.Disk]) -> None:
    """Refuse unless each drive that has lost a namespace is among those that a ramdisk erases whole.

    `drives` is a result of `whole_drives`. `namespaces` are the ones that the ramdisk reports.
    """
    for serial, minimum_bytes in drives.items():
        has_lost_namespace = minimum_bytes != _NO_MINIMUM
        if has_lost_namespace and not disk_choice.namespaces(namespaces, serial):
            raise refuse(
                Reason.CONFLICT,
                f"the namespaces of the NVMe drive {printable(serial)} have changed, and this ramdisk is too old to "
                "restore them: build the ramdisk again, add it with --replace, and wipe again",
            )


async def note_wipe(
    transaction: Transaction, machine: Machine, target: Target, *, namespaces: Sequence[messages.Disk]
) -> list[Mapping[str, Any]]:
    """Store what an erasing wipe has done to NVMe drives, and return the disks that count as erased.

    `namespaces` are those of the signed result. Raises `Refused` if a drive that had to be erased whole was not.
    """
    check_reached(target.whole_drives, namespaces=namespaces)
    erased_whole = {
        serial: size for serial, size in target.whole_drives.items() if disk_choice.namespaces(namespaces, serial)
    }
    await tenant_disks.erased_drives(transaction, erased_whole, machine=machine.name)
    present = _present(machine)
    # Erasing a whole drive deletes the namespaces that the inspection lists, and creates `namespaces` instead.
    replaced = [disk for serial in erased_whole for disk in disk_choice.namespaces(present, serial)]
    await tenant_disks.erased(transaction, replaced, machine=machine.name)
    if machine.hardware is not None and replaced:
        # Put the new namespaces into the inspection, or the next deployment would find other hardware than that lists.
        hardware = messages.NodeInventory()
        hardware.CopyFrom(machine.hardware)
        hardware.disks.ClearField("disks")
        hardware.disks.disks.extend([*(disk for disk in present if disk not in replaced), *namespaces])
        await machines.amend_hardware(transaction, name=machine.name, hardware=hardware)
    # Wiping NVMe namespaces one by one does not count as erasing the drive, because a tenant may have hidden others.
    is_partial_tenant_wipe = bool(machine.tenant) and not target.all_disks
    of_partly_wiped_drives = _namespaces_of_partly_wiped_drives(present, target) if is_partial_tenant_wipe else []
    # The `replaced` namespaces were erased, but no longer exist. The result lists the new ones in their place.
    uncounted = [_as_record(disk) for disk in (*replaced, *of_partly_wiped_drives)]
    counted = [disk for disk in target.disks if disk not in uncounted]
    return [*counted, *map(_as_record, namespaces)]


def is_named(disk: messages.Disk, names: Sequence[str]) -> bool:
    """Return whether `names` has the disk's serial or WWN, or `UNNAMED` for a disk that has neither."""
    return any(name.strip().casefold() in _names(disk) for name in names)


def check_named(machine: Machine, disks: Sequence[messages.Disk], names: Sequence[str], *, cure: str) -> None:
    """Refuse unless the serials and WWNs that an admin writes off are just those of the disks that stay unerased."""
    if stray := [name for name in names if not any(is_named(disk, [name]) for disk in disks)]:
        problem = f"{shown(stray[0])} is no disk that would keep a customer's data"
        fix = f"those are {described(disks)}" if disks else "leave --write-off out"
        refuse_each("wrong-disk", {machine.name: problem}, cure=fix)
    if not_written_off := [disk for disk in disks if not is_named(disk, names)]:
        problem = f"data of {machine.tenant} would stay on {described(not_written_off)}"
        if any(UNNAMED in _names(disk) for disk in not_written_off):
            cure += f"; a disk without a serial cannot be erased: take it out, or add --write-off {UNNAMED}"
        refuse_each("not-wiped", {machine.name: problem}, cure=cure)


async def write_off_rest(context: ServiceContext, transaction: Transaction, machine: Machine, *, actor: str) -> None:
    """Write off the remembered disks that were not erased.

    The caller must have verified with `check_named` that the admin has named these disks.
    """
    if disks := await tenant_disks.write_off(transaction, machine=machine.name):
        await context.record(
            transaction,
            actor=actor,
            action="machine.write-off",
            target=f"machine/{machine.name}",
            details={
                "tenant": machine.tenant,
                "disks": sorted({disk.serial or disk.wwn or UNNAMED for disk in disks}),
            },
        )


def described(disks: Sequence[messages.Disk]) -> str:
    """Return the names and sizes of disks."""
    return ", ".join(map(disk_choice.describe, disks))


def _present(machine: Machine) -> Sequence[messages.Disk]:
    return [] if machine.hardware is None else machine.hardware.disks.disks


def _is_unnamed_removable(disk: messages.Disk, built_in: Sequence[messages.Disk]) -> bool:
    return not (disk.serial or disk.wwn) and disk not in built_in


def _namespaces_of_partly_wiped_drives(present: Sequence[messages.Disk], target: Target) -> list[messages.Disk]:
    """Return the wiped NVMe namespaces whose drive also has a namespace that is not wiped."""
    named = [disk for disk in present if _as_record(disk) in target.disks]
    serials = {disk.serial for disk in named} - set(disk_choice.whole_drives(present, named))
    return [disk for serial in serials for disk in disk_choice.namespaces(named, serial)]


def _as_record(disk: messages.Disk) -> dict[str, Any]:
    return {"serial": disk.serial, "wwn": disk.wwn, "size_bytes": disk.size_bytes}


def _names(disk: messages.Disk) -> set[str]:
    names = {name.casefold() for name in (disk.serial, disk.wwn) if name}
    return names or {UNNAMED}


def _uncovered(disks: Sequence[messages.Disk], by: Sequence[messages.Disk]) -> list[messages.Disk]:
    """Return the disks that are not in `by` with at least the same size.

    A disk that has shrunk hides its end, so it does not cover its former size. Disks without a serial or WWN are
    identified by their size.
    """

    def covers(other: messages.Disk, disk: messages.Disk) -> bool:
        if (other.serial, other.wwn) != (disk.serial, disk.wwn):
            return False
        if disk.serial or disk.wwn:
            return other.size_bytes >= disk.size_bytes
        return other.size_bytes == disk.size_bytes

    return [disk for disk in disks if not any(covers(other, disk) for other in by)]
