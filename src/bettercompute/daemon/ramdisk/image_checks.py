"""The reasons to refuse an image before a byte of it is written. Each raises `HandlerFailed`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.ramdisk.machine import FoundDisk
from bettercompute.daemon.ramdisk.mirror import usable_bytes
from bettercompute.metal.image_manifest import ImageManifest
from bettercompute.metal.partitions import DiskFull, Layout, Table, TableFull, lay_out, read_table
from bettercompute.metal.volumes import CIDATA, EFI_LOADER
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown

__all__ = ["bootable_table", "check_sectors", "check_unique", "fitting_layout"]


def bootable_table(head: bytes, manifest: ImageManifest, *, uefi: bool) -> Table:
    """Return the table in an image's first MiB, if this firmware can boot the image."""
    table = read_table(lambda offset, length: head[offset : offset + length])
    if table is None or not table.partitions:
        problem = "it has no partition table: add the image of a whole disk, such as a cloud image"
    elif max(partition.start_bytes + partition.size_bytes for partition in table.partitions) > manifest.raw_bytes:
        problem = "it ends before its last partition does: add the whole file"
    elif uefi and not manifest.efi_loader:
        problem = f"this machine boots by UEFI, and no EFI system partition has {EFI_LOADER}: take an image for UEFI"
    elif not uefi and not table.has_boot_code:
        problem = "this machine boots by BIOS, and the first sector has no boot code: switch the machine to UEFI"
    else:
        return table
    raise HandlerFailed("not-bootable", f"the image would not boot, because {problem}")


def check_sectors(table: Table, disks: Sequence[FoundDisk]) -> None:
    """A table counts in sectors, so it means other places on a disk with another size of them."""
    for disk in disks:
        if (sector_bytes := disk.facts.logical_block_bytes or 512) != table.sector_bytes:
            raise HandlerFailed(
                "sector-size",
                f"the disk {disk} has sectors of {sector_bytes} bytes, and the image is made for {table.sector_bytes}: "
                "choose another disk or image, or format the disk with that size",
            )


def check_unique(manifest: ImageManifest, other_disks: Mapping[str, Collection[str]]) -> None:
    """Linux takes the first volume with the name that it seeks, so the old system could boot in place of the new."""
    for disk, volumes in other_disks.items():
        if shared := sorted({*manifest.volumes, f"LABEL={CIDATA}"}.intersection(volumes)):
            raise HandlerFailed(
                "duplicate-root",
                f"the disk {disk} has {shown(shared[0])} too, so the new system could start from it: deploy onto that "
                "disk, or clean it with `machines wipe --disk SERIAL --level signatures`",
            )


def fitting_layout(
    head: bytes, manifest: ImageManifest, disks: Sequence[FoundDisk], *, cidata_bytes: int, guid: bytes
) -> Layout:
    """Return the tables for the image and CIDATA, if both fit."""
    try:
        return lay_out(
            head,
            image_bytes=manifest.raw_bytes,
            disk_bytes=usable_bytes(disks),
            added_bytes=cidata_bytes,
            name=CIDATA,
            guid=guid,
        )
    except TableFull:
        raise HandlerFailed(
            "not-bootable", f"the image's partition table has no free entry for {CIDATA}: take an image with a GPT"
        ) from None
    except DiskFull as full:
        raise HandlerFailed(
            "too-small",
            f"the image and its first boot need {format_size(full.needed_bytes)}, and {' with '.join(map(str, disks))} "
            f"can hold {format_size(max(usable_bytes(disks), 0))}: choose a larger disk",
        ) from None
