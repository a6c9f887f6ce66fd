"""Disks that may hold a tenant's data, even if their machine no longer lists them.

A disk is *owed* while its bare-metal machine must still erase it. To *write off* a disk is to give up erasing it. It is
then no longer owed, but stays on record, so that `returned` recognizes it if it appears in any machine again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bettercompute.metal import disk_choice
from bettercompute.protocol import messages
from bettercompute.store.database import Queries, Row, Transaction

__all__ = ["Namespace", "add", "erased", "erased_drives", "of_drives", "owed", "returned", "write_off"]

_Disks = Sequence[messages.Disk]


@dataclass(frozen=True, slots=True, kw_only=True)
class Namespace:
    """A namespace that an NVMe drive has had."""

    disk: messages.Disk
    drive_bytes: int
    """A lower bound of its drive's capacity."""
    written_off: bool


async def add(transaction: Transaction, disks: _Disks, *, machine: str, tenant: str) -> None:
    """Record that the tenant could write to these disks. An empty `tenant` means one of our own systems."""
    # For each NVMe namespace, the total of its drive's namespaces. Other disks get 0.
    totals = [sum(part.size_bytes for part in disk_choice.namespaces(disks, disk.serial)) for disk in disks]
    await transaction.execute("tenant_disks.add", machine=machine, tenant=tenant, drive_sizes=totals, **_columns(disks))


async def of_drives(queries: Queries, serials: Sequence[str], *, machine: str) -> list[Namespace]:
    """Return these NVMe drives' namespaces that this machine must still erase, or that were written off anywhere."""
    return [
        Namespace(
            disk=messages.Disk(serial=row["serial"], wwn=row["wwn"], size_bytes=row["size_bytes"]),
            drive_bytes=row["drive_bytes"],
            written_off=row["written_off"],
        )
        for row in await queries.fetch("tenant_disks.of_drives", machine=machine, serials=list(serials))
    ]


async def owed(queries: Queries, *, machine: str, except_tenant: str | None = None) -> list[messages.Disk]:
    """Return a machine's stored disks that are neither erased nor written off, except those of `except_tenant`."""
    return _disks(await queries.fetch("tenant_disks.owed", machine=machine, except_tenant=except_tenant))


async def write_off(transaction: Transaction, *, machine: str) -> list[messages.Disk]:
    """Write off all disks that a machine must still erase, and return them."""
    return _disks(await transaction.fetch("tenant_disks.write_off", machine=machine))


async def returned(queries: Queries, disks: _Disks, *, tenant: str) -> list[messages.Disk]:
    """Return the given disks that any machine has written off, and that may hold data of someone besides `tenant`."""
    # An NVMe drive is recognized by its serial alone, whatever namespaces it has now.
    nvme_serials = disk_choice.whole_drives(disks, chosen=disks)
    return _disks(await queries.fetch("tenant_disks.returned", tenant=tenant, drives=nvme_serials, **_columns(disks)))


async def erased(transaction: Transaction, disks: _Disks, *, machine: str) -> None:
    """Forget disks that a wipe of this machine has erased."""
    await transaction.execute("tenant_disks.erased", machine=machine, **_columns(disks))


async def erased_drives(transaction: Transaction, drives: Mapping[str, int], *, machine: str) -> None:
    """Forget the namespaces of NVMe drives that were erased whole.

    `drives` maps each drive's serial number to a lower bound of its capacity.
    """
    await transaction.execute(
        "tenant_disks.erased_drives", machine=machine, serials=list(drives), sizes=list(drives.values())
    )


def _columns(disks: _Disks) -> dict[str, Any]:
    return {
        "serials": [disk.serial for disk in disks],
        "wwns": [disk.wwn for disk in disks],
        "sizes": [disk.size_bytes for disk in disks],
    }


def _disks(rows: Iterable[Row]) -> list[messages.Disk]:
    return [messages.Disk(**dict(row)) for row in rows]
