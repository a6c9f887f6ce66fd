"""Checks of backups, moves and repairs. See docs/vms/backups.md and docs/vms/moves.md."""

from __future__ import annotations

import asyncio
from typing import Final

from bettercompute.capacity.backup_store import NAME_BYTES, file_name
from bettercompute.errors import BetterComputeError
from bettercompute.services.doctor.finding import DoctorContext, Finding, count_of, failed, ok, warning
from bettercompute.services.instances import store_checks
from bettercompute.services.store_client import StoreClient
from bettercompute.store import doctor, images, store_files
from bettercompute.text.quoting import printable

__all__ = ["check_backups", "check_deletions", "check_drains", "check_left_over", "check_moves", "check_stored"]

_DAY_MS: Final = 86_400_000
# A failed move leaves the instance as it was, so it matters only while somebody may be waiting for it.
_MOVES_WITHIN_MS: Final = _DAY_MS
_BACKUPS_WITHIN_MS: Final = 90 * _DAY_MS
# A drain begins its next move within seconds.
_DRAIN_IDLE_MS: Final = 2 * 60_000
_SAMPLED_FILES: Final = 20


async def check_backups(context: DoctorContext) -> Finding:
    """Whether the last backup of each instance has succeeded."""
    hosts = await doctor.failed_workflows(context.database, workflow_type="backup", within_ms=_BACKUPS_WITHIN_MS)
    if not hosts:
        return ok("no instance's last backup has failed")
    return warning(
        f"{count_of(hosts)} with instances whose last backup has failed",
        cure="fix what the reason names (see docs/vms/backups.md), and run `instances backup NAME --wait 1h` again",
        nodes=hosts,
    )


async def check_moves(context: DoctorContext) -> Finding:
    """Whether recent moves have succeeded."""
    hosts = await doctor.failed_workflows(context.database, workflow_type="move", within_ms=_MOVES_WITHIN_MS)
    if not hosts:
        return ok("no instance's last move has failed within a day")
    return warning(
        f"{count_of(hosts)} with instances whose last move has failed within a day",
        cure="`instances show NAME` says why; `instances move NAME` tries again",
        nodes=hosts,
    )


async def check_drains(context: DoctorContext) -> Finding:
    """Whether the hosts that are being drained get emptier."""
    hosts = await doctor.drains_stuck(context.database, idle_ms=_DRAIN_IDLE_MS)
    if not hosts:
        return ok("no drain of a host is stuck")
    return warning(
        f"{count_of(hosts)} with a drain that is stuck: instances are left, and none is moving",
        cure="`capacity drain NODE --dry-run` says why; run it again without `--dry-run` when that is fixed, or end "
        "the drain with `capacity enable NODE`",
        nodes=hosts,
    )


async def check_left_over(context: DoctorContext) -> Finding:
    """Whether somebody has decided about the guests that repairs have left on their old hosts."""
    hosts = await doctor.instances_left_over(context.database)
    if not hosts:
        return ok("no repair has left an old guest behind")
    return warning(
        f"{count_of(hosts)} with the old guests of repaired instances, which still take room",
        cure="save what you need with `instances backup NAME-old`, then `instances delete NAME-old`",
        nodes=hosts,
    )


async def check_stored(context: DoctorContext) -> Finding:
    """Whether the backup store works, and has a random sample of the listed backups at their full length."""
    if (client := context.store_client) is None:
        return ok("this process has no backup store to ask")
    start = file_name(context.world.ids.random_bytes(NAME_BYTES))
    names = await store_files.sample_backups(context.database, start=start, files=_SAMPLED_FILES)
    sample = [image for name in names if (image := await images.get(context.database, name))]
    answers = await asyncio.gather(
        store_checks.probe(client, world=context.world),
        *(_damage(context, client, image) for image in sample),
        return_exceptions=True,
    )
    for answer in answers:
        if isinstance(answer, BetterComputeError):
            return failed(
                printable(answer.message), cure="backups, restores and moves need it: see docs/vms/backups.md"
            )
        if isinstance(answer, BaseException):
            raise answer
    if damaged := [str(answer) for answer in answers if answer]:
        return failed(
            f"the store lacks {len(damaged)} of {len(sample)} sampled backups: {', '.join(damaged)}",
            cure="put the files back, or make new backups and remove these with `images remove NAME`",
        )
    return ok(f"the store has each backup in a sample of {len(sample)}" if sample else "the backup store answers")


async def _damage(context: DoctorContext, client: StoreClient, image: images.Image) -> str:
    urls = [image.url, *(volume.image.url for volume in image.volumes)]
    fault = await store_checks.fault_of(client, urls, size_bytes=image.size_bytes or 0)
    # It may have been removed meanwhile.
    return f"{image.name} ({fault})" if fault and await images.get(context.database, image.name) == image else ""


async def check_deletions(context: DoctorContext) -> Finding:
    """Whether the backup store deletes what nothing needs."""
    backlog = await store_files.backlog(context.database)
    if not backlog.files:
        return ok("no file waits to be deleted from the backup store")
    files = "1 file" if backlog.files == 1 else f"{backlog.files} files"
    return warning(
        f"{files} with customers' disks could not be deleted from the backup store: {printable(backlog.error)}",
        cure="let the store take DELETE with `[instances] store_authorization`; it is tried again by itself",
    )
