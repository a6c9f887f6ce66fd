"""Wipe disks, and verify that by reading back: random marks are written first, and must be gone afterwards.

A *mark* is a block of random bytes at a known offset. A *label* is the signature of a file system, an array or the
like. A device with the serial and WWN of another is usually a further *path* to the same disk (multipath). If it turns
out to be a separate disk, it is a *lookalike*, and is wiped too. An NVMe drive is *altered* if it does not have exactly
one namespace of its full capacity.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from bettercompute.daemon.blocking import BlockingCalls, run_blocking
from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.ramdisk import nvme_drives
from bettercompute.daemon.ramdisk.erase_methods import Method, choose_method, clearing
from bettercompute.daemon.ramdisk.machine import FoundDisk, Machine
from bettercompute.daemon.ramdisk.tools import run_tool
from bettercompute.daemon.tasks import run_all
from bettercompute.metal import disk_choice
from bettercompute.protocol import messages
from bettercompute.world import Ids

__all__ = ["wipe"]

_LEVELS: Final = (
    messages.WIPE_LEVEL_SIGNATURES,
    messages.WIPE_LEVEL_CLEAR,
    messages.WIPE_LEVEL_PURGE,
    messages.WIPE_LEVEL_BEST,
)
_MARKS: Final = 64
_MARK_BYTES: Final = 4_096
# How much is zeroed at each end of a disk or partition. The label furthest from an end is the last spare header of
# LUKS2, 4 MiB from the start.
_END_BYTES: Final = 5 << 20
# Ceph keeps copies of its label at these offsets in a volume.
_CEPH_OFFSETS: Final = tuple(gib << 30 for gib in (1, 10, 100, 1_000))

_T = TypeVar("_T")
# A disk, and a device that claims to be a further path to it.
_FurtherPath = tuple[FoundDisk, FoundDisk]


async def wipe(context: HandlerContext, machine: Machine, payload: messages.DiskWipePayload) -> messages.DiskWipeResult:
    """Wipe all disks of the payload at once. None is changed unless each has a method for the level."""
    machine.check(payload.machine)  # fails if the command is for another machine or another boot
    if payload.level not in _LEVELS:
        raise HandlerFailed("erase-not-supported", f"this ramdisk does not know the level {payload.level}: rebuild it")
    disks = await run_blocking(lambda: machine.disks(payload.disks))
    spared = await run_blocking(lambda: machine.other_disks(disks))
    if payload.level == messages.WIPE_LEVEL_SIGNATURES:  # an NVMe drive without a namespace has no signatures
        disks = [disk for disk in disks if disk.facts.size_bytes]
    altered = await _drives_to_restore(context, machine, payload, disks)
    further_paths = machine.other_paths(disks)
    working_paths = await _paths_taking_io(context, further_paths)
    choose = partial(choose_method, context, machine, level=payload.level, spared=spared)
    # A further path gets a method too: it may turn out to be a lookalike, but only a write can show that.
    methods = {disk.path: await choose(disk) for disk in (*disks, *(other for _, other in working_paths))}

    # The changes begin here. First stop the arrays and mappings that use these disks.
    await machine.release(context, [*disks, *(other for _, other in further_paths)])
    disks += await _lookalikes(working_paths, context.world.ids)

    failures: list[str] = []
    # Give each altered drive one full namespace, which replaces its old ones among `disks`.
    for altered_drive in altered:
        await context.progress(f"restoring the namespace of {altered_drive}")
        disks = [disk for disk in disks if not altered_drive.has(disk.facts)]
        try:
            namespace = await nvme_drives.reset_namespaces(context, machine, altered_drive)
            await machine.release(context, [namespace])  # its old labels may have started an array
            methods[namespace.path] = await choose(namespace)
            disks.append(namespace)
        except HandlerFailed as error:
            failures.append(f"{altered_drive} was not restored to one namespace: {error.message}")

    drives = _by_drive(disks, methods)
    wiped: dict[str, messages.WipedDisk] = {}
    levels: set[messages.WipeLevel.ValueType] = set()

    async def wipe_drive(method: Method, members: Sequence[FoundDisk]) -> None:
        began_ms = context.world.clock.monotonic_ms()
        # One bad disk does not stop the others: an interrupted erase may leave its disk locked.
        try:
            await _erase(context, method, members, verify_with_marks=payload.level != messages.WIPE_LEVEL_SIGNATURES)
        except (HandlerFailed, OSError) as error:
            why = error.message if isinstance(error, HandlerFailed) else error.strerror
            failure = f"{members[0]} was not erased by {method.name}: {why}"
            if payload.level == messages.WIPE_LEVEL_BEST and method.level == messages.WIPE_LEVEL_PURGE:
                await context.output(f"warning: {failure}; it is cleared instead\n".encode())
                await run_all(*(wipe_drive(clearing(context, machine, disk), [disk]) for disk in members))
            else:
                failures.append(failure)
            return
        levels.add(method.level)
        for disk in members:
            wiped[disk.facts.name] = _record(disk, method, context.world.clock.monotonic_ms() - began_ms)
        await context.progress(f"{len(wiped)} of {len(disks)} disks are wiped")

    await context.progress(f"0 of {len(disks)} disks are wiped")
    await run_all(*(wipe_drive(methods[members[0].path], members) for members in drives.values()))
    if failures:
        again = "inspect the machine and wipe again" if altered else "wipe again"
        raise HandlerFailed("erase-failed", f"{'; '.join(sorted(failures))}; {again}, or destroy the disk")
    weakest_level = min(levels, default=payload.level)
    return _result(machine, payload, disks, wiped, level=weakest_level)


def _by_drive(disks: Sequence[FoundDisk], methods: Mapping[Path, Method]) -> dict[str, list[FoundDisk]]:
    """Group the disks that one erase covers: by serial if the method erases a whole drive, and otherwise each alone."""
    drives: dict[str, list[FoundDisk]] = {}
    for disk in disks:
        drive = disk.facts.serial if methods[disk.path].whole_drive and disk.facts.serial else str(disk.path)
        drives.setdefault(drive, []).append(disk)
    return drives


def _result(
    machine: Machine,
    payload: messages.DiskWipePayload,
    disks: Sequence[FoundDisk],
    wiped: Mapping[str, messages.WipedDisk],
    *,
    level: messages.WipeLevel.ValueType,
) -> messages.DiskWipeResult:
    """Return the record of each wiped disk, and the namespaces of the drives that were erased whole."""
    facts = [disk.facts for disk in disks]
    result = messages.DiskWipeResult(
        # The identifiers that the hardware reports.
        machine=machine.claims(),
        level=level,
        disks=[wiped[disk.name] for disk in facts],
        namespaces=[disk for drive in payload.whole_drives for disk in disk_choice.namespaces(facts, drive.serial)],
    )
    for erased in result.namespaces:
        erased.ClearField("partitions")
    return result


async def _drives_to_restore(
    context: HandlerContext, machine: Machine, payload: messages.DiskWipePayload, disks: Sequence[FoundDisk]
) -> list[nvme_drives.Drive]:
    """Return the NVMe drives that need a new namespace before they are erased."""
    named = [disk.facts for disk in disks]
    altered = [
        drive
        for target in payload.whole_drives
        for drive in await nvme_drives.find_drives_to_reset(context, machine, target, named)
    ]
    for disk in disks:
        if not disk.facts.size_bytes and not any(drive.has(disk.facts) for drive in altered):
            raise HandlerFailed(
                "erase-not-supported",
                f"no disk was changed, because no namespace can be created on {disk}: create one with the vendor's "
                "tool or take the drive out, and inspect the machine",
            )
    return altered


async def _paths_taking_io(context: HandlerContext, paths: Sequence[_FurtherPath]) -> list[_FurtherPath]:
    """Return the further paths that take I/O. The others are passive paths, not separate disks."""
    working = []
    for disk, other in paths:
        if await _in_thread(other.takes_io):
            working.append((disk, other))
        else:
            await context.output(f"{other.facts.name} takes no I/O, and counts as a passive path to {disk}\n".encode())
    return working


async def _lookalikes(paths: Sequence[_FurtherPath], ids: Ids) -> list[FoundDisk]:
    """Return the distinct disks that merely share another's serial and WWN, each by one of its paths."""
    found: list[_FurtherPath] = []
    for disk, other in paths:
        # A lookalike may have several paths of its own, so compare with those that were found already, too.
        known = [disk, *(lookalike for original, lookalike in found if original == disk)]
        if not any([await _in_thread(_is_same_disk, known_disk, other, ids) for known_disk in known]):
            found.append((disk, other))
    return [other for _, other in found]


def _is_same_disk(disk: FoundDisk, other: FoundDisk, ids: Ids) -> bool:
    """Return whether two paths lead to one disk: write a mark through one, and read it through the other."""
    mark = {0: ids.random_bytes(_MARK_BYTES)}
    try:
        with _opened(disk, os.O_WRONLY) as descriptor:
            _write(descriptor, mark[0], 0)
            os.fsync(descriptor)
        return _read_at_marks(other, mark) == mark
    except HandlerFailed, OSError:
        return False


async def _erase(
    context: HandlerContext, method: Method, disks: Sequence[FoundDisk], *, verify_with_marks: bool
) -> None:
    if method.unlock is not None:
        await method.unlock()
    marks = [_draw_marks(disk.facts.size_bytes, context.world.ids) if verify_with_marks else {} for disk in disks]
    for disk, disk_marks in zip(disks, marks, strict=True):
        await _in_thread(_zero_ends_and_mark, disk, disk_marks)
    await method.run()
    for disk, disk_marks in zip(disks, marks, strict=True):
        if left := await _in_thread(_count_remaining_marks, disk, disk_marks, method.leaves_zeroes):
            raise HandlerFailed("erase-failed", f"it reports success, but {left} of {len(disk_marks)} marks are left")
        if not verify_with_marks:  # the level `signatures` leaves the data, so check only that no label is left
            labels = await run_tool(context, "wipefs", "--noheadings", "--output", "TYPE", disk.path)
            if labels:
                raise HandlerFailed("erase-failed", f"it still has the label of {labels.split()[0]}")


def _draw_marks(size_bytes: int, ids: Ids) -> dict[int, bytes]:
    """Return random blocks by their offsets: one in each 64th of the disk, so that no large part goes unchecked."""
    blocks = size_bytes // _MARK_BYTES
    blocks_per_mark = max(blocks // _MARKS, 1)
    marks = {}
    for first in range(0, blocks, blocks_per_mark)[:_MARKS]:
        block = first + int.from_bytes(ids.random_bytes(8)) % blocks_per_mark
        marks[block * _MARK_BYTES] = ids.random_bytes(_MARK_BYTES)
    return marks


def _zero_ends_and_mark(disk: FoundDisk, marks: Mapping[int, bytes]) -> None:
    """Zero both ends and Ceph's label copies of the disk and of each partition, and write the marks.

    The zeroes ensure that an interrupted wipe leaves nothing that boots.
    """
    extents = [(0, disk.facts.size_bytes), *((part.start_bytes, part.size_bytes) for part in disk.facts.partitions)]
    with _opened(disk, os.O_WRONLY) as descriptor:
        for start, size in extents:
            end = min(start + size, disk.facts.size_bytes)
            zeroes = bytes(max(min(_END_BYTES, end - start), 0))
            _write(descriptor, zeroes, start)
            _write(descriptor, zeroes, end - len(zeroes))
            for label_offset in _CEPH_OFFSETS:
                if start + label_offset + len(zeroes) <= end:
                    _write(descriptor, zeroes, start + label_offset)
        for offset, mark in marks.items():
            _write(descriptor, mark, offset)
        os.fsync(descriptor)
    # On a disk that drops writes, missing marks would prove nothing.
    if _read_at_marks(disk, marks) != marks:
        raise HandlerFailed("erase-failed", "it does not keep what is written to it")


def _count_remaining_marks(disk: FoundDisk, marks: Mapping[int, bytes], expect_zeroes: bool) -> int:
    found = _read_at_marks(disk, marks)
    if expect_zeroes:  # any byte other than zero counts as a remaining mark
        return sum(any(block) for block in found.values())
    return sum(found[offset] == mark for offset, mark in marks.items())


def _read_at_marks(disk: FoundDisk, marks: Mapping[int, bytes]) -> dict[int, bytes]:
    with _opened(disk, os.O_RDONLY) as descriptor:
        # The disk must answer, not the kernel's cache.
        os.fsync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        found = {offset: os.pread(descriptor, _MARK_BYTES, offset) for offset in marks}
    if any(len(block) < _MARK_BYTES for block in found.values()):
        raise HandlerFailed("erase-failed", "it has become smaller")
    return found


def _write(descriptor: int, data: bytes, offset: int) -> None:
    view, written = memoryview(data), 0
    while written < len(data):
        written += os.pwrite(descriptor, view[written:], offset + written)


@contextlib.contextmanager
def _opened(disk: FoundDisk, mode: int) -> Iterator[int]:
    # With O_EXCL, the kernel refuses a block device that is mounted or part of an array.
    descriptor = os.open(disk.path, mode | os.O_EXCL | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


async def _in_thread(work: Callable[..., _T], *arguments: object) -> _T:
    """Run `work` in a thread of its own: a machine may have more disks than the daemon's pool has threads."""
    return await asyncio.get_running_loop().run_in_executor(BlockingCalls(1), work, *arguments)


def _record(disk: FoundDisk, method: Method, duration_ms: int) -> messages.WipedDisk:
    facts = disk.facts
    return messages.WipedDisk(
        serial=facts.serial,
        wwn=facts.wwn,
        size_bytes=facts.size_bytes,
        model=facts.model,
        method=method.name,
        duration_ms=duration_ms,
    )
