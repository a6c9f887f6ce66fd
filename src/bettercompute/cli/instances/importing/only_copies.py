"""Keep a rollback from deleting a disk of the instance for which the original VM (the source) has no counterpart.

A name and a size do not identify a disk: Proxmox gives a new volume the name of a deleted one, and renames a volume
that is moved to other storage. So the switch records a fingerprint of each disk's contents. The source is off from
then on, and a rollback must find the same fingerprints.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from bettercompute.cli.disk_sources import SourceDisk, open_source_disk, refuse_unreadable_source
from bettercompute.cli.instances.importing.review import Review
from bettercompute.cli.instances.importing.source import refuse_source
from bettercompute.errors import Refused
from bettercompute.transport.disks.devices import Extent

__all__: list[str] = []

_MIB: Final = 1 << 20
_SAMPLES: Final = 64
_SAMPLE_BYTES: Final = 4096
_BOOT_DISK: Final = ""
_DELETE_IT_YOURSELF: Final = "delete the instance yourself, and then repeat this command"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Sample:
    size_bytes: int
    fingerprint: str
    is_blank: bool


def _disk_ids(instance: Mapping[str, Any]) -> list[str]:
    """Return the volume id of each disk that is deleted with an instance. The boot disk is first, with an empty id."""
    return [_BOOT_DISK, *(volume["volume_id"] for volume in _own_volumes(instance))]


def take_fingerprints(disks: Sequence[SourceDisk], instance: Mapping[str, Any]) -> dict[str, str]:
    """Return the fingerprints of a source that is off, by the id of each disk's copy."""
    ids = _disk_ids(instance)
    return {disk_id: asyncio.run(_sample(disk)).fingerprint for disk_id, disk in zip(ids, disks, strict=True)}


def check_source_has_all_disks(review: Review, instance: Mapping[str, Any], fingerprints: Mapping[str, str]) -> None:
    """Refuse to delete an instance with a disk or a snapshot that the source lacks.

    Only what the guest has written to its imported disks may be lost, because that is the meaning of a rollback.
    """
    if additions := list(_additions(instance, fingerprints)):
        problem = f"{' and '.join(additions)}, so the instance may be the only copy"
        raise refuse_source(problem, f"save what you need, {_DELETE_IT_YOURSELF}")
    samples = _sample_source(review)
    missing = _missing_by_fingerprint(fingerprints, samples) if fingerprints else _missing_by_size(instance, samples)
    if names := [f"volume {disk_id}" if disk_id else "boot disk" for disk_id in missing]:
        raise refuse_source(
            f"the original of the instance's {' and '.join(names)} is gone or has changed since the switch, "
            "so the instance may be the only copy",
            f"bring the disk back, or save what you need, {_DELETE_IT_YOURSELF}",
        )


def _own_volumes(instance: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return [volume for volume in instance["volumes"] if not volume.get("standalone")]


def _additions(instance: Mapping[str, Any], fingerprints: Mapping[str, str]) -> Iterator[str]:
    """Yield a clause for each thing that holds data and was never a part of the source."""
    if instance["rebuilds"]:
        yield "the instance was rebuilt after the switch"
    if instance["snapshots"]:
        yield "the instance has snapshots"
    for disk_id in _disk_ids(instance):
        if fingerprints and disk_id not in fingerprints:
            yield f"volume {disk_id} was added after the switch"


def _missing_by_fingerprint(fingerprints: Mapping[str, str], samples: Sequence[_Sample]) -> Iterator[str]:
    """Yield the ids of the imported disks that the source no longer has. Each source disk can match only once."""
    unused = [sample.fingerprint for sample in samples]
    for disk_id, fingerprint in fingerprints.items():
        if fingerprint in unused:
            unused.remove(fingerprint)
        else:
            yield disk_id


def _missing_by_size(instance: Mapping[str, Any], samples: Sequence[_Sample]) -> Iterator[str]:
    """Yield the ids of the disks that the source seems to lack. This is for a switch that recorded no fingerprints."""
    # The boot disk's size says nothing, because a plan or `--disk` may have grown it.
    if not samples or samples[0].is_blank:
        yield _BOOT_DISK
    # A volume has the size of its original, rounded up to whole MiB.
    unused = [-(-sample.size_bytes // _MIB) * _MIB for sample in samples[1:]]
    for volume in _own_volumes(instance):
        if volume["size_bytes"] in unused:
            unused.remove(volume["size_bytes"])
        else:
            yield volume["volume_id"]


def _sample_source(review: Review) -> list[_Sample]:
    """Sample each disk, or refuse a source that cannot open one, as when its storage was cleared or retired."""
    samples = []
    # A drive with a `fault` cannot have been imported.
    for drive in (drive for drive in review.vm.hardware.disks if not drive.fault):
        try:
            with review.opened(drive) as disk:
                samples.append(asyncio.run(_sample(disk)))
        except Refused as refusal:
            raise refuse_source(
                f"{drive.key} cannot be opened ({refusal.problem}), so the instance may be the only copy",
                f"bring the disk back, repeat the import's --skip-disk and --backing-file, or {_DELETE_IT_YOURSELF}",
            ) from None
    return samples


async def _sample(disk: SourceDisk) -> _Sample:
    """Hash a disk's size, its first MiB with the ids of its partitions or file system, and blocks from all over it."""
    try:
        async with open_source_disk(disk) as device:
            size_bytes = device.size_bytes
            if not size_bytes:
                raise refuse_unreadable_source(disk, "it is empty")
            step_bytes = max(size_bytes // _SAMPLES // _MIB, 1) * _MIB
            first_mib = Extent(0, min(_MIB, size_bytes))
            blocks = (Extent(at, min(_SAMPLE_BYTES, size_bytes - at)) for at in range(_MIB, size_bytes, step_bytes))
            data = b"".join(await asyncio.to_thread(device.read, [first_mib, *blocks]))
    except OSError as error:
        raise refuse_unreadable_source(disk, error.strerror or str(error)) from None
    fingerprint = hashlib.sha256(size_bytes.to_bytes(8) + data).hexdigest()
    return _Sample(size_bytes=size_bytes, fingerprint=fingerprint, is_blank=not data.strip(b"\0"))
