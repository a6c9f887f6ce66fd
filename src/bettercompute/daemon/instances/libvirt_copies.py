"""Copy the disk of a running guest with a backup job of libvirt."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from xml.sax.saxutils import quoteattr

from bettercompute.daemon.instances.folders import disk_full
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed
from bettercompute.daemon.instances.virsh import NOT_RUNNING, plain, virsh

__all__ = ["abort_copy", "copy_disk", "interrupted"]

# The pause between two questions about a copy doubles.
_JOB_POLL_S_MIN, _JOB_POLL_S_MAX = 0.05, 2.0
_ABORT_POLLS = 200
# Two values of virDomainJobType.
_NO_JOB, _JOB_COMPLETED = "0", "3"
_GONE = f"{NOT_RUNNING}|no longer running|(read from|write to|file from qemu) monitor"
_IDLE = f"{_GONE}|no domain backup job|no job is active"


async def copy_disk(domain: str, disk: Disk, target: Path, progress: Callable[[int], Awaitable[None]]) -> None:
    """Let QEMU copy the disk while the guest goes on writing to it."""
    if await _backup_job(domain):
        raise InstanceFailed("busy", "another program on the host is backing the guest up: try again after that")
    try:
        await _begin_backup(domain, disk, target)
        pause_s = _JOB_POLL_S_MIN
        while (job := await _job(domain)).get("Job type", _NO_JOB) != _NO_JOB:
            await progress(100 * int(job.get("disk_processed", 0)) // max(1, int(job.get("disk_total", 0))))
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _JOB_POLL_S_MAX)
        job = await _job(domain, "--completed", "--anystats")
    except ProgramFailed as failure:
        job = {"errmsg": plain(failure.problem)}
    if job.get("Job type") == _JOB_COMPLETED:
        return
    problem = job.get("errmsg", "")
    if "No space left on device" in problem:
        raise disk_full()
    if not problem or re.search(_GONE, problem):
        raise interrupted()
    raise InstanceFailed("copy-failed", f"{problem}: see the domain's log in /var/log/libvirt/qemu on the host")


async def abort_copy(domain: str, *, into: str) -> None:
    """Abort the domain's backup job, if the path of its target contains this text."""
    if into not in await _backup_job(domain):
        return
    await virsh("domjobabort", domain, unless=_IDLE)
    for _ in range(_ABORT_POLLS):  # the call returns before the job has ended
        if into not in await _backup_job(domain):
            return
        await asyncio.sleep(_JOB_POLL_S_MIN)
    raise InstanceFailed("copy-failed", "libvirt does not end a copy of the disk: restart the instance")


def interrupted() -> InstanceFailed:
    """Return the failure of a copy whose guest has ended."""
    return InstanceFailed("interrupted", "the guest has stopped while its disk was copied: try again")


async def _backup_job(domain: str) -> str:
    """Return the XML of the domain's backup job, or an empty text."""
    # libvirt logs an error for each question about a backup that does not exist.
    if (await _job(domain, unless=_IDLE)).get("Job type", _NO_JOB) == _NO_JOB:
        return ""
    return (await virsh("backup-dumpxml", domain, unless=_IDLE)).strip()


async def _begin_backup(domain: str, disk: Disk, target: Path) -> None:
    rows = [line.split(maxsplit=1) for line in (await virsh("domblklist", domain)).splitlines()]
    name = next((row[0] for row in rows if row[1:] == [os.fspath(disk.path)]), None)
    if name is None:
        raise InstanceFailed("not-made", "the guest does not have this disk yet: restart the instance, and try again")
    xml = (
        f"<domainbackup mode='push'><disks><disk name={quoteattr(name)} type='file'><driver type='qcow2'/>"
        f"<target file={quoteattr(os.fspath(target))}/></disk></disks></domainbackup>"
    )
    # libvirtd goes on when virsh is killed, and `abort_copy` would come too early to find the job.
    begin = asyncio.ensure_future(virsh("backup-begin", domain, "/dev/stdin", stdin=xml.encode()))
    try:
        await asyncio.shield(begin)
    finally:
        await asyncio.gather(begin, return_exceptions=True)


async def _job(domain: str, *options: str, unless: str = "") -> dict[str, str]:
    """Return libvirt's own names and numbers of a job."""
    text = await virsh("domjobinfo", domain, "--rawstats", *options, unless=unless)
    return dict(re.findall(r"^([^:=\n]+)[:=] *(.*)$", text, re.MULTILINE))
