"""Copy the disks of a running guest with a backup job of libvirt."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from xml.sax.saxutils import quoteattr

from bettercompute.daemon.instances.folders import disk_full
from bettercompute.daemon.instances.libvirt.virsh import NOT_RUNNING, plain, virsh
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed

__all__ = [
    "abort_copy",
    "begin_job",
    "copy_disk",
    "devices_of",
    "finish_job",
    "guest_ended",
    "interrupted",
    "is_idle",
    "require_idle",
]

# The interval between two polls of a backup job doubles.
_JOB_POLL_S_MIN, _JOB_POLL_S_MAX = 0.05, 2.0
_ABORT_POLLS = 200
# Two values of virDomainJobType.
_NO_JOB, _JOB_COMPLETED = "0", "3"
# libvirt's errors for a guest that has ended. `_IDLE` adds those for a guest without a job.
_GONE = f"{NOT_RUNNING}|no longer running|(read from|write to|file from qemu) monitor"
_IDLE = f"{_GONE}|no domain backup job|no job is active"


async def copy_disk(domain: str, disk: Disk, target: Path, progress: Callable[[int], Awaitable[None]]) -> None:
    """Let QEMU copy the disk while the guest goes on writing to it."""
    await require_idle(domain)
    with guest_ended():
        [name] = await devices_of(domain, [disk.path])
        await begin_job(
            domain,
            f"<domainbackup mode='push'><disks><disk name={quoteattr(name)} type='file'><driver type='qcow2'/>"
            f"<target file={quoteattr(os.fspath(target))}/></disk></disks></domainbackup>",
        )
        await finish_job(domain, progress)


async def is_idle(domain: str) -> bool:
    """Return whether a domain has no backup job."""
    return not await _backup_xml(domain)


async def require_idle(domain: str) -> None:
    """Fail if the domain has a backup job, of which libvirt runs one at a time."""
    if not await is_idle(domain):
        raise InstanceFailed("busy", "another program on the host is backing the guest up: try again after that")


async def devices_of(domain: str, disks: Sequence[Path]) -> list[str]:
    """Return libvirt's name of each disk."""
    rows = [line.split(maxsplit=1) for line in (await virsh("domblklist", domain)).splitlines()]
    names = {row[-1]: row[0] for row in rows if row}  # by path: a row is "vda /path/to/disk"
    if not names.keys() >= set(map(os.fspath, disks)):
        raise InstanceFailed("not-made", "the guest does not have this disk yet: restart the instance, and try again")
    return [names[os.fspath(path)] for path in disks]


async def begin_job(domain: str, xml: str, *, checkpoint: Path | None = None) -> None:
    """Begin a backup job, and at the same moment the checkpoint that a file describes."""
    files = ("/dev/stdin",) if checkpoint is None else ("/dev/stdin", os.fspath(checkpoint))
    # Do not cancel this call: libvirtd continues when virsh is killed, and `abort_copy` would run before the job
    # exists.
    begin = asyncio.ensure_future(virsh("backup-begin", domain, *files, stdin=xml.encode()))
    try:
        await asyncio.shield(begin)
    finally:
        await asyncio.gather(begin, return_exceptions=True)


async def finish_job(domain: str, progress: Callable[[int], Awaitable[None]]) -> None:
    """Wait until a job has written its files."""
    pause_s = _JOB_POLL_S_MIN
    while (job := await _job_info(domain)).get("Job type", _NO_JOB) != _NO_JOB:
        await progress(100 * int(job.get("disk_processed", 0)) // max(1, int(job.get("disk_total", 0))))
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, _JOB_POLL_S_MAX)
    job = await _job_info(domain, "--completed", "--anystats")
    if job.get("Job type") != _JOB_COMPLETED:
        raise _failure(job.get("errmsg", ""))


@contextlib.contextmanager
def guest_ended() -> Iterator[None]:
    """Turn a failure of virsh into `InstanceFailed`, with the reason `interrupted` if the guest has stopped."""
    try:
        yield
    except ProgramFailed as failure:
        raise _failure(plain(failure.problem)) from None


async def abort_copy(domain: str, *, into: str) -> None:
    """Abort the domain's backup job, if the path of its target contains the text `into`."""
    if into not in await _backup_xml(domain):
        return
    await virsh("domjobabort", domain, unless=_IDLE)
    for _ in range(_ABORT_POLLS):  # the call returns before the job has ended
        if into not in await _backup_xml(domain):
            return
        await asyncio.sleep(_JOB_POLL_S_MIN)
    raise InstanceFailed("copy-failed", "libvirt does not end a copy of the disk: restart the instance")


def interrupted() -> InstanceFailed:
    """Return the failure of a copy whose guest has ended."""
    return InstanceFailed("interrupted", "the guest has stopped while its disk was copied: try again")


async def _backup_xml(domain: str) -> str:
    """Return the XML of the domain's backup job, or an empty text."""
    # libvirt logs an error for each question about a backup that does not exist.
    if (await _job_info(domain, unless=_IDLE)).get("Job type", _NO_JOB) == _NO_JOB:
        return ""
    return (await virsh("backup-dumpxml", domain, unless=_IDLE)).strip()


def _failure(problem: str) -> InstanceFailed:
    if "No space left on device" in problem:
        return disk_full()
    if not problem or re.search(_GONE, problem):
        return interrupted()
    return InstanceFailed("copy-failed", f"{problem}: see the domain's log in /var/log/libvirt/qemu on the host")


async def _job_info(domain: str, *options: str, unless: str = "") -> dict[str, str]:
    """Return the fields of `virsh domjobinfo`, which prints `name: value` and `name=value` lines.

    An error that matches the pattern `unless` is ignored.
    """
    text = await virsh("domjobinfo", domain, "--rawstats", *options, unless=unless)
    return dict(re.findall(r"^([^:=\n]+)[:=] *(.*)$", text, re.MULTILINE))
