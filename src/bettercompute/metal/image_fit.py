"""Whether a machine could boot an image. Each check raises `DiskRefused`.

The control plane checks the last inspection before the machine goes down. The ramdisk checks again before it changes
a disk.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from bettercompute.metal.disk_choice import DiskRefused, describe
from bettercompute.metal.image_manifest import ImageManifest
from bettercompute.metal.partitions import LARGE_SECTOR_BYTES, has_free_entry, read_table
from bettercompute.metal.volumes import CIDATA, EFI_LOADER
from bettercompute.protocol import messages
from bettercompute.text.quoting import printable, shown

__all__ = ["check_bootable", "check_sectors", "check_unique", "facts_of", "must_adapt"]

_PARTITIONS_MAX: Final = 128


def facts_of(head: bytes, manifest: ImageManifest) -> messages.site.ImageFacts:
    """Describe an image by its first MiB."""
    table = read_table(lambda offset, length: head[offset : offset + length])
    if table is None or not table.partitions:
        flaw = "it has no partition table: add the image of a whole disk, such as a cloud image"
    elif max(partition.start_bytes + partition.size_bytes for partition in table.partitions) > manifest.raw_bytes:
        flaw = "it ends before its last partition does: add the whole file"
    # A deployment adds a partition with cloud-init's seed, labelled `CIDATA`.
    elif not has_free_entry(head):
        flaw = f"its partition table has no free entry for {CIDATA}: take an image with a GPT"
    else:
        is_known_to_adapt = manifest.why_small_sectors == ""  # None: the site agent has not checked that
        return messages.site.ImageFacts(
            sector_bytes=table.sector_bytes,
            boots_by_bios=table.has_boot_code,
            boots_by_uefi=manifest.efi_loader,
            adapts_to_large_sectors=is_known_to_adapt,
            why_not_adapted=manifest.why_small_sectors or "",
            partition_uuids=[partition.uuid for partition in table.partitions[:_PARTITIONS_MAX] if partition.uuid],
        )
    return messages.site.ImageFacts(flaw=flaw)


def check_bootable(image: messages.site.ImageFacts, *, uefi: bool) -> None:
    """Refuse an image that this firmware would not start."""
    if image.flaw:
        problem = printable(image.flaw)
    elif uefi and not image.boots_by_uefi:
        problem = f"this machine boots by UEFI, and no EFI system partition has {EFI_LOADER}: take an image for UEFI"
    elif not uefi and not image.boots_by_bios:
        problem = "this machine boots by BIOS, and the first sector has no boot code: switch the machine to UEFI"
    else:
        return
    raise DiskRefused("not-bootable", f"the image would not boot, because {problem}")


def must_adapt(image: messages.site.ImageFacts, disks: Sequence[messages.Disk], *, uefi: bool) -> bool:
    """Return whether the image must be converted to 4,096-byte sectors for these disks.

    Raises `DiskRefused` if the sector sizes differ and the image cannot be converted.
    """
    all_disks_have_large_sectors = {disk.logical_block_bytes for disk in disks} == {LARGE_SECTOR_BYTES}
    if image.sector_bytes == LARGE_SECTOR_BYTES or not all_disks_have_large_sectors:
        check_sectors(image.sector_bytes, disks)
        return False
    if uefi and image.adapts_to_large_sectors:
        return True
    # An image has no `why_not_adapted` if its site agent was too old to check that.
    unknown = "an older site agent has prepared it (upgrade that, and empty its `[boot] cache_dir`)"
    why = (printable(image.why_not_adapted) or unknown) if uefi else "a BIOS does not boot from such a disk"
    raise DiskRefused(
        "sector-size",
        f"the disk {describe(disks[0])} has sectors of 4096 bytes, and the image cannot be adapted to them, because "
        f"{why}: choose another disk or image, or format the disk with sectors of 512 bytes",
    )


def check_sectors(image_sector_bytes: int, disks: Iterable[messages.Disk]) -> None:
    """Refuse disks with another sector size than the image's, because a partition table counts in sectors."""
    for disk in disks:
        if (sector_bytes := disk.logical_block_bytes or 512) != image_sector_bytes:
            raise DiskRefused(
                "sector-size",
                f"the disk {describe(disk)} has sectors of {sector_bytes} bytes, and the image is made for "
                f"{image_sector_bytes}: choose another disk or image, or format the disk with that size",
            )


def check_unique(image_volumes: Collection[str], other_disks: Mapping[str, Collection[str]]) -> None:
    """Refuse volume names that another disk has too: Linux takes the first match, so the old system could boot."""
    for disk, volumes in other_disks.items():
        if shared := sorted({*image_volumes, f"LABEL={CIDATA}"}.intersection(volumes)):
            raise DiskRefused(
                "duplicate-root",
                f"the disk {disk} has {shown(shared[0])} too, so the new system could start from it: deploy onto that "
                "disk, or clean it with `machines wipe --disk SERIAL --level signatures`",
            )
