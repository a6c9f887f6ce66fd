"""Checks of backups, migrations and recoveries. See docs/vms/backups.md and docs/vms/moves.md.

An audit checks that a backup's files exist in backup storage (a store), and a verification lets a host read their
contents. A streamed backup consists of parts and a manifest that describes them. A plain backup has one file per disk.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from bettercompute.errors import BetterComputeError
from bettercompute.object_storage import CONFIGURED, NAME_BYTES, StoreKind, file_name
from bettercompute.services.backups import bucket_settings, lost_memberships, restorable, store_checks
from bettercompute.services.doctor.finding import DoctorContext, Finding, count_of, failed, ok, warning
from bettercompute.services.store_client import StoreClient
from bettercompute.store import backup_audits, backup_plans, backups, doctor, image_copies, images, store_files, stores
from bettercompute.store.backups import Backup
from bettercompute.text.quoting import printable
from bettercompute.transport.proxy import is_this_machine

__all__ = [
    "check_backups",
    "check_buckets",
    "check_damaged",
    "check_deletions",
    "check_drains",
    "check_left_over",
    "check_moves",
    "check_overdue",
    "check_protection",
    "check_stored",
]

_DAY_MS: Final = 86_400_000
# A failed migration leaves the instance as it was, so it matters only while somebody may be waiting for it.
_MOVES_WITHIN_MS: Final = _DAY_MS
_BACKUPS_WITHIN_MS: Final = 90 * _DAY_MS
# A drain begins its next migration within seconds.
_DRAIN_IDLE_MS: Final = 2 * 60_000
_SAMPLED_FILES: Final = 20
_NAMED_MAX: Final = 5


async def check_backups(context: DoctorContext) -> Finding:
    """Whether the last backup of each instance has succeeded."""
    hosts = await doctor.failed_workflows(context.database, workflow_type="backup", within_ms=_BACKUPS_WITHIN_MS)
    if not hosts:
        return ok("no instance's last backup has failed")
    return warning(
        f"{count_of(hosts)} with instances whose last backup has failed",
        cure="fix what the reason names (see docs/reference/failures.md), and run `instances backup NAME` again",
        nodes=hosts,
    )


async def check_overdue(context: DoctorContext) -> Finding:
    """Whether the plans have backed up each of their instances within six hours of its time."""
    if not (hosts := await backup_plans.overdue(context.database)):
        return ok("no planned backup is overdue")
    return warning(
        f"{count_of(hosts)} with instances whose planned backup is overdue",
        cure="fix what the reason names (see docs/reference/failures.md); the plan tries again within an hour",
        nodes=hosts,
    )


async def check_unplanned(context: DoctorContext) -> Finding:
    """Whether each instance follows the backup plan that it was sold with."""
    mismatches = lost_memberships.find_mismatches(context.database)
    if not (names := [f"{one.spec.name} ({one.implied})" async for one in mismatches if one.implied]):
        return ok("each instance follows the backup plan that it was sold with")
    return warning(
        f"these instances do not follow the backup plan that they were sold with: {_first_few(names)}",
        cure="compare them with your orders, and run `instances set NAME --from-plan backup-plan`, or give "
        "`--backup-plan PLAN` if the instance had its own",
    )


async def check_damaged(context: DoctorContext) -> Finding:
    """Whether an audit or a verification has found backups that cannot be restored."""
    if not (names := await backups.damaged(context.database, page_size=_NAMED_MAX + 1)):
        return ok("no backup is known to be damaged")
    return warning(
        f"these backups are damaged: {_first_few(names)}",
        cure="put their files back and run `images verify NAME`, or make new backups and run `images remove NAME`",
    )


async def check_verified(context: DoctorContext) -> Finding:
    """Whether the hosts could carry out the verifications that backup plans have requested."""
    if not (problems := await backups.list_failed_verifications(context.database, page_size=_NAMED_MAX + 1)):
        return ok("no planned verification has failed")
    named = [f"{name} ({problem})" for name, problem in problems.items()]
    return warning(
        f"these backups could not be verified: {_first_few(named)}",
        cure="fix what the reason names (see docs/reference/failures.md), and run `images verify NAME`",
    )


async def check_restorable(context: DoctorContext) -> Finding:
    """Whether each instance that has backups has at least one that is restorable."""
    database = context.database
    newest_names = await backup_audits.list_newest_without_good_backup(database, page_size=_NAMED_MAX + 1)
    found = await backups.of_images(database, newest_names)
    verdicts = await restorable.assess_chains(database, found)
    unrestorable = {name: verdict for name, verdict in verdicts.items() if not verdict.is_restorable}
    # The other unrestorable backups only wait for an audit to confirm them.
    broken = {name: verdict for name, verdict in unrestorable.items() if verdict.damage or verdict.audit_error}
    if not unrestorable:
        return ok("each instance that has backups has a restorable one")
    named = [
        f"{found[name].order.instance_name} ({printable(verdict.problem)})"
        for name, verdict in (broken or unrestorable).items()
    ]
    sentence = f"no backup is restorable of: {_first_few(named)}"
    if broken:
        return failed(
            sentence, cure="fix the backup storage or put its files back, or run `instances backup NAME --wait 1h`"
        )
    return warning(sentence, cure="wait for the audits, which a process with the role api runs by itself")


def _first_few(names: Sequence[str]) -> str:
    return ", ".join(names[:_NAMED_MAX]) + (" and more" if len(names) > _NAMED_MAX else "")


async def check_protection(context: DoctorContext) -> Finding:
    """Whether the stores that get new backups hide them from other hosts and from the storage's operator."""
    found = await stores.every(context.database, configured=context.backup_store)
    planned = {plan.store for plan in (await backup_plans.every(context.database)).values()}
    for store in found:
        is_default = store is found[0]
        # Skip storage on this machine: it is only for a trial, such as `dev`.
        if (is_default or store.name in planned) and not is_this_machine(urlsplit(store.url).hostname or ""):
            if not store.recovery_key:
                return warning(
                    f"backup storage {store.name} has no recovery key, so its backups are not encrypted",
                    cure="set `store_recovery_key` under [instances], or run `stores add NAME --default`",
                )
            if not store.is_signed:
                return warning(
                    f"hosts share the password of backup storage {store.name}, and only secret names keep them apart",
                    cure="add backup storage on S3 or with signed URLs (see docs/vms/stores.md), and give it --default",
                )
    return ok("no backup storage in use has a shared password or lacks a recovery key")


async def check_buckets(context: DoctorContext) -> Finding:
    """Whether the lifecycle rules of buckets on S3 free the space of removed backups, and keep current ones."""
    found = [store for store in await stores.every(context.database, configured=None) if store.kind is StoreKind.S3]
    if not found or context.open_store is None:
        return ok("this process has no bucket to ask")
    lookups = [bucket_settings.find_warnings(context.open_store(store)) for store in found]
    concerns: list[bucket_settings.BucketWarning] = []
    for store, warnings in zip(found, await asyncio.gather(*lookups, return_exceptions=True), strict=True):
        if isinstance(warnings, BetterComputeError):
            problem = f"the settings of backup storage {store.name} cannot be read: {printable(warnings.message)}"
            concerns.append(bucket_settings.BucketWarning(problem, "see docs/vms/stores.md"))
        elif isinstance(warnings, BaseException):
            raise warnings
        else:
            concerns += warnings[:1]  # the gravest one
    if not concerns:
        return ok("no bucket is known to delete current backups, or to keep removed ones forever")
    named = concerns[:_NAMED_MAX]
    more = f"; and {len(concerns) - len(named)} more" if concerns[_NAMED_MAX:] else ""
    fixes = dict.fromkeys(concern.fix for concern in named)
    return warning("; ".join(concern.problem for concern in named) + more, cure="; ".join(fixes))


async def check_moves(context: DoctorContext) -> Finding:
    """Whether recent migrations have succeeded."""
    hosts = await doctor.failed_workflows(context.database, workflow_type="move", within_ms=_MOVES_WITHIN_MS)
    if not hosts:
        return ok("no instance's last migration has failed within a day")
    return warning(
        f"{count_of(hosts)} with instances whose last migration has failed within a day",
        cure="`instances show NAME` says why; `instances move NAME` tries again",
        nodes=hosts,
    )


async def check_drains(context: DoctorContext) -> Finding:
    """Whether the hosts that are being drained get emptier."""
    hosts = await doctor.drains_stuck(context.database, idle_ms=_DRAIN_IDLE_MS)
    if not hosts:
        return ok("no drain of a host is stuck")
    return warning(
        f"{count_of(hosts)} with a drain that is stuck: instances are left, and none is migrating",
        cure="`capacity drain NODE --dry-run` says why; run it again without `--dry-run` when that is fixed, or end "
        "the drain with `capacity enable NODE`",
        nodes=hosts,
    )


async def check_left_over(context: DoctorContext) -> Finding:
    """Whether recoveries have left old guests on their former hosts."""
    hosts = await doctor.instances_left_over(context.database)
    if not hosts:
        return ok("no recovery has left an old guest behind")
    return warning(
        f"{count_of(hosts)} with the old guests of recovered instances, which still take capacity",
        cure="save what you need with `instances backup NAME-old`, then `instances delete NAME-old`",
        nodes=hosts,
    )


async def check_stored(context: DoctorContext) -> Finding:
    """Whether backup storage works, and has the last parts and the manifests of a random sample of backups."""
    database = context.database
    clients: dict[str, StoreClient] = {}
    if context.open_store is not None:
        clients = {store.name: context.open_store(store) for store in await stores.every(database, configured=None)}
    if context.store_client is not None:
        clients[CONFIGURED] = context.store_client
    if not clients:
        return ok("this process has no backup storage to ask")
    # The samples begin at a random name.
    start = file_name(context.world.ids.random_bytes(NAME_BYTES))
    plain_names = (
        await store_files.sample_backups(database, start=start, files=_SAMPLED_FILES) if CONFIGURED in clients else []
    )
    plain = [image for name in plain_names if (image := await images.get(database, name))]
    streamed = [
        backup
        for backup in await backups.sample(database, start=start, count=_SAMPLED_FILES)
        if backup.store in clients
    ]
    sample = [*plain, *streamed]
    answers = await asyncio.gather(
        *(store_checks.probe(client, world=context.world) for client in clients.values()),
        *(_plain_damage(context, clients[CONFIGURED], image) for image in plain),
        *(_streamed_damage(context, clients[backup.store], backup) for backup in streamed),
        return_exceptions=True,
    )
    for answer in answers:
        if isinstance(answer, BaseException) and not isinstance(answer, BetterComputeError):
            raise answer
    if errors := sorted({printable(error.message) for error in answers if isinstance(error, BetterComputeError)}):
        return failed(
            "; ".join(errors[:_NAMED_MAX]), cure="backups, restores and migrations need it: see docs/vms/stores.md"
        )
    # What is left is None from a probe, "" for an intact backup, or the text of a fault.
    if damaged := [str(answer) for answer in answers if answer]:
        return failed(
            f"the backup storage lacks {len(damaged)} of {len(sample)} sampled backups: {', '.join(damaged)}",
            cure="an audit follows, which writes manifests again; put other files back, or make new backups",
        )
    return ok(
        f"the backup storage has each backup in a sample of {len(sample)}" if sample else "the backup storage answers"
    )


async def _plain_damage(context: DoctorContext, client: StoreClient, image: images.Image) -> str:
    """Return the name and the fault of a damaged plain backup. Empty: it is intact, or was removed."""
    urls = [image.url, *(volume.image.url for volume in image.volumes)]
    fault = await store_checks.fault_of(client, urls, size_bytes=image.size_bytes or 0)
    # It may have been removed meanwhile.
    return f"{image.name} ({fault})" if fault and await images.get(context.database, image.name) == image else ""


async def _streamed_damage(context: DoctorContext, client: StoreClient, backup: Backup) -> str:
    """Like `_plain_damage`, for a streamed backup."""
    fault = await store_checks.damage_of(client, backup)
    if not fault and await store_checks.lacks_manifest(client, backup):
        fault = "a manifest is missing"
    # It may have been removed meanwhile.
    if not fault or not (names := await backups.dependants(context.database, backup.backup_id)):
        return ""
    # The next random sample would probably miss this backup, so request an audit. It rewrites the manifest or records
    # the damage.
    await backup_audits.request(context.database, [backup.backup_id], is_due=True)
    return f"{backup.image or f'one that {names[0]} needs'} ({fault})"


async def check_deletions(context: DoctorContext) -> Finding:
    """Whether the backup stores delete what nothing needs."""
    if names := await stores.due_for_scan(context.database):
        return warning(
            f"the database was restored, so nothing is deleted from backup storage {names[0]} until it was scanned",
            cure=f"`stores scan {names[0]} --recovery-key FILE` adopts the backups that the database has forgotten",
        )
    # Report the first kind whose deletion has failed: plain backups, streamed backups, or copies of images.
    backlog = await store_files.backlog(context.database)
    if not backlog.files:
        backlog = await backups.backlog(context.database)
    if not backlog.files:
        if errors := [copy.error for copy in await image_copies.list_all(context.database) if copy.error]:
            return warning(
                f"the copy of an image could not be deleted from the backup storage: {printable(errors[0])}",
                cure="let the backup storage take DELETE with its login; it is tried again by itself",
            )
        return ok("no file waits to be deleted from the backup storage")
    files = "1 file" if backlog.files == 1 else f"{backlog.files} files"
    return warning(
        f"{files} with customers' disks could not be deleted from the backup storage: {printable(backlog.error)}",
        cure="let the backup storage take DELETE with its login; it is tried again by itself",
    )
