"""Write an image, and a CIDATA partition with the files for its first boot, to one disk or a mirror.

All checks, and all steps that need no write to the disks, come first. After the first write, every failure has the
reason `write-failed`, and leaves disks that do not boot. An image's *head* is its first MiB, which holds the partition
table and is written last. A *volume name* identifies a file system, as `LABEL=root` does.
"""

from __future__ import annotations

import contextlib
import hashlib
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.handlers import HandlerCancelled, HandlerContext, HandlerFailed
from bettercompute.daemon.ramdisk import efi_partition, image_checks, kexec
from bettercompute.daemon.ramdisk.boot_entries import set_boot_entries
from bettercompute.daemon.ramdisk.disk_writer import DiskWriter, reading
from bettercompute.daemon.ramdisk.first_boot import first_boot_files, largest_file_system_bytes, make_file_system
from bettercompute.daemon.ramdisk.image_stream import ImageStream, fetch_manifest, open_image
from bettercompute.daemon.ramdisk.machine import FoundDisk, Machine
from bettercompute.daemon.ramdisk.mirror import make_mirror, usable_bytes
from bettercompute.metal.image_manifest import ImageManifest
from bettercompute.metal.partitions import MIB, Layout, Partition, Table, read_table
from bettercompute.metal.volumes import loader_partition, volume_names
from bettercompute.pki.join_token import SECRET_BYTES
from bettercompute.protocol import messages

__all__ = ["check_image", "deploy"]

log = structlog.get_logger("bcd.deploy")

_COPY_CHUNK_BYTES: Final = 2 * MIB


@dataclass(frozen=True, slots=True, kw_only=True)
class _Plan:
    disks: Sequence[FoundDisk]
    image: ImageStream
    """Its first MiB has been read."""
    image_bytes: int
    sector_bytes: int
    layout: Layout
    cidata: Path
    remade: Sequence[Partition] = ()
    """The EFI system partitions that are recreated for the disks' sector size."""


async def deploy(
    context: HandlerContext, machine: Machine, payload: messages.DeployImagePayload
) -> messages.DeployImageResult:
    """Carry out `deploy.image`. Raises `HandlerFailed` or `HandlerCancelled`."""
    machine.check(payload.machine)
    disks = await run_blocking(lambda: machine.disks(payload.disks))
    manifest = await _manifest(machine, payload)
    ids = context.world.ids
    credential = ids.random_bytes(SECRET_BYTES)
    user_data = await context.secret(payload.user_data_ref) if payload.user_data_ref else b""
    files = first_boot_files(machine, payload, instance_id=ids.uuid7(), user_data=user_data, credential=credential)
    volumes_by_other_disk = await _other_volumes(machine, disks)
    with tempfile.TemporaryDirectory(dir=context.state_dir) as scratch:
        async with open_image(machine.boot.image_url, manifest) as image:
            original_head = bytes(await image.read(MIB)).ljust(MIB, b"\0")
            head, table = _checked_head_and_table(machine, original_head, manifest, disks, volumes_by_other_disk)
            cidata = Path(scratch, "cidata")
            cidata_bytes = await make_file_system(context, files, sector_bytes=table.sector_bytes, to=cidata)
            layout = image_checks.fitting_layout(
                head, manifest, disks, cidata_bytes=cidata_bytes, guid=ids.random_bytes(16)
            )
            sector_size_converted = head != original_head
            plan = _Plan(
                disks=disks,
                image=image,
                image_bytes=manifest.raw_bytes,
                sector_bytes=table.sector_bytes,
                layout=layout,
                cidata=cidata,
                remade=[partition for partition in table.partitions if partition.efi_system and sector_size_converted],
            )
            await _write(context, machine, plan)
    kexec.note_deployed(context.state_dir, payload.disks[0])  # `kexec.load_kernel` looks for the kernel on this disk
    if machine.uefi and not machine.pretend:  # a simulated machine must not touch the host's firmware
        await _set_boot_entries(
            context, disks, label=payload.hostname, kept_volumes=set().union(*volumes_by_other_disk.values())
        )
    return messages.DeployImageResult(
        credential_sha256=hashlib.sha256(credential).digest() if payload.with_bcd else b"",
        written_bytes=manifest.raw_bytes,
    )


async def check_image(machine: Machine, targets: Sequence[messages.DiskTarget]) -> None:
    """Run the checks of `deploy` for this boot's image on these disks, and raise its errors. Nothing is written."""
    disks = await run_blocking(lambda: machine.disks(targets))
    manifest = await fetch_manifest(machine.boot.image_url)
    async with open_image(machine.boot.image_url, manifest) as image:
        head = bytes(await image.read(MIB)).ljust(MIB, b"\0")
    head, _ = _checked_head_and_table(machine, head, manifest, disks, await _other_volumes(machine, disks))
    # This raises unless the image and the largest possible CIDATA fit on the disks.
    image_checks.fitting_layout(head, manifest, disks, cidata_bytes=largest_file_system_bytes(machine), guid=bytes(16))


def _checked_head_and_table(
    machine: Machine,
    head: bytes,
    manifest: ImageManifest,
    disks: Sequence[FoundDisk],
    volumes_by_other_disk: Mapping[str, set[str]],
) -> tuple[bytes, Table]:
    """Return the first MiB converted to the sector size of these disks if necessary, and its partition table."""
    image_checks.bootable_table(head, manifest, uefi=machine.uefi)  # raises unless this firmware can boot the image
    head = image_checks.adapted_head(head, manifest, disks, uefi=machine.uefi)
    image_checks.check_unique(manifest, volumes_by_other_disk)
    table = read_table(lambda offset, length: head[offset : offset + length])
    assert table is not None, "the image is bootable"
    return head, table


async def _other_volumes(machine: Machine, disks: Sequence[FoundDisk]) -> dict[str, set[str]]:
    """Return the volume names, such as `LABEL=root`, on each disk that is not among `disks`."""
    return await run_blocking(lambda: {str(disk): _volumes(disk) for disk in machine.other_disks(disks)})


async def _manifest(machine: Machine, payload: messages.DeployImagePayload) -> ImageManifest:
    if not machine.boot.image_url:
        raise HandlerFailed("image-unavailable", "the site agent offers this boot no image: deploy again")
    manifest = await fetch_manifest(machine.boot.image_url)
    if manifest.sha256 != payload.image_sha256.hex():
        raise HandlerFailed(
            "image-mismatch",
            f"the command names the image {payload.image_sha256.hex()}, and the site agent offers "
            f"{manifest.sha256[:64]!a}: deploy again",
        )
    return manifest


def _volumes(disk: FoundDisk) -> set[str]:
    """Return the names of a disk's volumes. An unreadable disk has none: no system boots from it either."""
    with contextlib.suppress(OSError), reading(disk) as read:
        return volume_names(read)
    return set()


async def _write(context: HandlerContext, machine: Machine, plan: _Plan) -> None:
    if read_only := [disk for disk in plan.disks if disk.facts.read_only]:
        raise HandlerFailed("wrong-disk", f"the disk {read_only[0]} is read-only: choose another")
    _check_cancelled(context)
    await machine.release(context, plan.disks)  # stops RAID arrays and device mappings on the disks
    try:
        writer = await run_blocking(lambda: DiskWriter(plan.disks))
    except OSError as error:
        raise HandlerFailed("wrong-disk", f"{error.strerror}: boot the machine again") from None
    try:
        with writer:
            await run_blocking(writer.make_unbootable)
        # The disks are closed here, because mdadm needs to open them itself.
        if len(plan.disks) > 1:
            await make_mirror(context, machine, plan.disks)
        with await run_blocking(lambda: DiskWriter(plan.disks)) as writer:
            await _write_contents(context, writer, plan)
    except HandlerFailed as failure:
        raise HandlerFailed("write-failed", f"the old system is gone, and {failure.message}") from None
    except OSError as error:
        raise HandlerFailed(
            "write-failed", f"the old system is gone, and writing failed: {error.strerror}; check the disk"
        ) from None


async def _write_contents(context: HandlerContext, writer: DiskWriter, plan: _Plan) -> None:
    offset = MIB  # the head has been read already, and `make_bootable` writes it last
    percent = -1
    while chunk := await plan.image.read():
        _check_cancelled(context)
        await run_blocking(partial(writer.write, offset, chunk))
        offset += len(chunk)
        previous_percent, percent = percent, 100 * offset // plan.image_bytes
        if percent != previous_percent:
            await context.progress("writing the image", percent)
    for partition in plan.remade:
        file = plan.cidata.with_name("efi")
        await efi_partition.remake(context, plan.disks[0], partition, sector_bytes=plan.sector_bytes, to=file)
        await _copy(file, writer, to=partition.start_bytes)
        file.unlink()
    await _copy(plan.cidata, writer, to=plan.layout.added_start_bytes)
    _check_cancelled(context)
    await run_blocking(
        lambda: writer.make_bootable(plan.layout, sector_bytes=plan.sector_bytes, end_bytes=usable_bytes(plan.disks))
    )


async def _copy(path: Path, writer: DiskWriter, *, to: int) -> None:
    with await run_blocking(lambda: path.open("rb")) as file:
        while data := file.read(_COPY_CHUNK_BYTES):
            offset = to + file.tell() - len(data)
            await run_blocking(partial(writer.write_checked, offset, data))


async def _set_boot_entries(
    context: HandlerContext, disks: Sequence[FoundDisk], *, label: str, kept_volumes: set[str]
) -> None:
    """Set the UEFI boot entries. A refusal is only a warning, because most firmware finds the loader without one."""
    with reading(disks[0]) as read:
        partition = await run_blocking(lambda: loader_partition(read))
    if partition is None:
        raise HandlerFailed(
            "write-failed", f"the disk {disks[0]} does not give back the image's loader: check the disk"
        )
    try:
        await set_boot_entries(context, disks, partition=partition, label=label, kept_volumes=kept_volumes)
    except HandlerFailed as failure:
        log.warning("the firmware's boot order was not set", why=failure.message)
        await context.output(f"warning: the firmware's boot order was not set: {failure.message}\n".encode())


def _check_cancelled(context: HandlerContext) -> None:
    if context.cancelled.is_set():
        raise HandlerCancelled
