"""Checks of the database and of the worker. Without a worker, events are not streamed and lost nodes go unnoticed.

The continuous backup (the archive) uploads the embedded database's base backups and write-ahead log to a target, which
is a folder or a bucket. It has forked if two servers of this installation have written different histories there.
Expand migrations are applied before an upgrade, and contract migrations once every process runs the new release.
"""

from __future__ import annotations

from collections.abc import Mapping

from bettercompute.services import recovery
from bettercompute.services.doctor.dates import DAY_MS
from bettercompute.services.doctor.finding import ArchiveStatus, DoctorContext, Finding, failed, ok, warning
from bettercompute.services.ledger.lost_time import format_span
from bettercompute.store import controller_runs, database_rollbacks, doctor, dsn, lost_tail, migrations, standbys
from bettercompute.store.migrations import MigrationPhase
from bettercompute.store.standbys import HostState
from bettercompute.text.quantities import describe_time_left

# Limits for the skew of the database's clock, which certificates, proofs and lock expiry all use. A proof of possession
# allows 60 s.
CLOCK_WARNS_MS = 2_000
CLOCK_FAILS_MS = 30_000
# Limits for the used fraction of PostgreSQL's NOTIFY queue.
QUEUE_WARNS, QUEUE_FAILS = 0.25, 0.75
# Limits for the time since the controllers last ran. They run every 5 s, and the one that orders events every second.
RAN_WARNS_MS, RAN_FAILS_MS = 30_000, 120_000
# Limits for how long an outbox event waits for its position in the stream.
UNNUMBERED_WARNS_MS, UNNUMBERED_FAILS_MS = 30_000, 300_000
# The limit for the age of the last backup. It tolerates one failed nightly backup.
UNSAVED_WARNS_MS = 2 * DAY_MS + DAY_MS // 4
# Limits for the age of the newest change in the continuous backup.
ARCHIVE_WARNS_MS, ARCHIVE_FAILS_MS = 60_000, 600_000
# The limit for how far a standby's data may be behind the primary's.
_STANDBY_WARNS_MS = 60_000
_STANDBYS_UNCHECKED = "standbys are not checked, because `database.dsn` leads to one server"
_STANDBY_FIX = (
    "read that host's PostgreSQL log. A standby that lacks WAL which the primary has removed must be copied again, "
    "under Patroni with `patronictl reinit`. Remove a host that is gone for good from `database.dsn`"
)
_FORK_FIX = (
    "`better-compute db continuous list TARGET` shows the histories. If this server is an old image or a copy, stop it "
    "or restore the right one. If it is the right one, stop the other and run `better-compute db continuous take-over`"
)
_FOREIGN_FIX = "give each installation a target of its own, and move the other's folder and heads away"
# This controller's last run shows whether a worker runs, and how recent the data of a standby is.
WATCHED_CONTROLLER = "liveness"
START_WORKER = "start a worker (`better-compute serve --role worker`), or see its log"


async def check_migrations(context: DoctorContext) -> Finding:
    """Whether the schema is the one that this release needs."""
    return evaluate_migrations(await migrations.status(context.dsn))


def evaluate_migrations(status: migrations.SchemaStatus) -> Finding:
    """Fail for a changed or missing migration. Warn of a newer schema or pending contract migrations."""
    missing = [migration for migration in status.pending if migration.phase is MigrationPhase.EXPAND]
    if status.changed:
        return failed(
            f"migration {status.changed[0].version:04d} was changed after it was applied",
            cure="restore the file as released; put schema changes in a new file",
        )
    if missing:
        return failed(f"{len(missing)} migrations are missing", cure="run `better-compute db migrate`")
    if status.newer:
        return warning(
            f"a newer release has upgraded the schema to migration {status.newer[-1].version:04d}",
            cure="upgrade this process",
        )
    if status.pending:
        return warning(
            f"{len(status.pending)} contract migrations are pending",
            cure="when every process runs this release: `better-compute db migrate --contract`",
        )
    return ok(f"all {len(status.applied)} migrations are applied")


async def check_clock(context: DoctorContext) -> Finding:
    """Whether the database's clock and this process's agree."""
    before_ms = context.world.clock.now_ms()
    server = await doctor.server(context.database)
    # Take the middle of the round trip, so that latency does not count as clock skew.
    middle_ms = (before_ms + context.world.clock.now_ms()) // 2
    return evaluate_clock(server.now_ms - middle_ms, ahead_ms=server.clock_ahead_ms)


def evaluate_clock(offset_ms: int, *, ahead_ms: int = 0) -> Finding:
    """Rate the clock skew.

    Server time (`compute_now()`) is normally the database's clock, but follows the control plane's hosts if that clock
    is wrong (`store.clock`). `offset_ms` is how far server time is ahead of the API's clock. `ahead_ms` is how far the
    database's clock is ahead of server time.
    """
    if abs(ahead_ms) > CLOCK_FAILS_MS:
        return failed(
            f"the database's clock is wrong: {abs(ahead_ms) // 1000} s {'ahead of' if ahead_ms > 0 else 'behind'} the "
            "control plane's hosts, whose time is used instead",
            cure="set the clock of the database's host, and run a time service (chrony, systemd-timesyncd) on it",
        )
    sentence = f"the database's clock is {abs(offset_ms)} ms {'ahead of' if offset_ms > 0 else 'behind'} the API's"
    fix = "run a time service (chrony, systemd-timesyncd) on both hosts"
    if abs(offset_ms) > CLOCK_FAILS_MS:
        return failed(sentence, cure=fix)
    return warning(sentence, cure=fix) if abs(offset_ms) > CLOCK_WARNS_MS else ok(sentence)


async def check_notify_queue(context: DoctorContext) -> Finding:
    """Whether all listeners keep up with their notifications."""
    return evaluate_notify_queue((await doctor.server(context.database)).notify_queue_share)


def evaluate_notify_queue(share: float) -> Finding:
    """Rate how full the NOTIFY queue is. A full queue makes every commit that notifies fail."""
    sentence = f"the notification queue is {share:.0%} full"
    fix = (
        "a listening session holds a transaction open: find it in pg_stat_activity (state 'idle in transaction', "
        "the oldest xact_start) and end it"
    )
    if share > QUEUE_FAILS:
        return failed(sentence, cure=fix)
    return warning(sentence, cure=fix) if share > QUEUE_WARNS else ok(sentence)


async def check_outbox(context: DoctorContext) -> Finding:
    """Whether published events get their position in the stream."""
    return evaluate_outbox(await doctor.oldest_unnumbered_ms(context.database))


def evaluate_outbox(waits_ms: int) -> Finding:
    """Judge how long the oldest event has waited."""
    if waits_ms <= UNNUMBERED_WARNS_MS:
        return ok("published events are numbered without delay")
    sentence = f"an event has waited {waits_ms // 1000} s for its position in the stream"
    return (failed if waits_ms > UNNUMBERED_FAILS_MS else warning)(sentence, cure=START_WORKER)


async def check_controllers(context: DoctorContext) -> Finding:
    """Whether a worker runs."""
    run = await controller_runs.get(context.database, name=WATCHED_CONTROLLER)
    return evaluate_controllers(
        None if run is None else run.now_ms - run.ran_at_ms, holder="" if run is None else run.holder
    )


def evaluate_controllers(since_ms: int | None, *, holder: str) -> Finding:
    """Judge how long ago the controllers last ran; None: never."""
    if since_ms is None:
        return failed("no worker has ever run", cure=START_WORKER)
    sentence = f"{holder} last checked the fleet {max(0, since_ms) // 1000} s ago"
    if since_ms > RAN_FAILS_MS:
        return failed(sentence, cure=START_WORKER)
    return warning(sentence, cure=START_WORKER) if since_ms > RAN_WARNS_MS else ok(sentence)


async def check_recovery(context: DoctorContext) -> Finding:
    """Whether a database restore has left decisions that an admin must still make."""
    if not (decisions := await recovery.decisions(context.database, at_most=1)):
        return ok("nothing waits after a restore")
    first = decisions[0]
    # A decision of kind `topic` asks an admin to confirm a whole class of data, not a single resource.
    if first.kind == "topic" and first.id == recovery.ROLLBACK:
        problem = "hosts know changes that the database lacks, as after the rollback of a snapshot"
        if await database_rollbacks.list_unconfirmed_evidence(context.database):
            problem = "the database was rolled back, as by a snapshot: shops and open work wait for an admin"
        return failed(problem, cure="see `better-compute recovery list` now")
    if first.kind == "pool":
        problem = f"the database was restored, and the pool {first.id} has no failover and no new disks"
        return warning(problem, cure=f"run `{first.choices[0].command}`, and see `better-compute recovery list`")
    if (lost_period := await lost_tail.get_unconfirmed_period(context.database)) is not None:
        problem = f"the database was recovered or has failed over, and may lack changes made {format_span(lost_period)}"
        # A hold pauses sales that could conflict with the lost changes.
        if (await lost_tail.get_active_holds(context.database)).topics:
            problem += "; sales wait for the hosts' reports"
        return warning(problem, cure="see `better-compute recovery list`")
    return warning("the database was restored, and decisions are open", cure="see `better-compute recovery list`")


async def check_standbys(context: DoctorContext) -> Finding:
    """Whether the other hosts in `database.dsn` accept this server's login, and are up-to-date standbys."""
    address = dsn.read(context.dsn)
    if len(address.servers) == 1:
        return ok(_STANDBYS_UNCHECKED)
    # Ask the primary first, so that the time between the questions does not count as lag.
    primary = await standbys.get_state(context.database, controller=WATCHED_CONTROLLER)
    return evaluate_standbys(primary, await standbys.ask_hosts(address, controller=WATCHED_CONTROLLER))


def evaluate_standbys(primary: HostState, hosts: Mapping[str, HostState | str]) -> Finding:
    """Warn of each host that could not replace the primary. A text in `hosts` says why that host gave no state."""
    problems, up_to_date = [], []
    for name, state in hosts.items():
        if isinstance(state, str):
            problems.append(f"the database host {name} could not take over: {state}")
        elif not state.is_standby:
            if state.started_us != primary.started_us:  # with the same start time, it is the primary itself
                problems.append(f"the database host {name} is a second primary, and follows no changes")
        elif (behind_ms := primary.known_until_ms - state.known_until_ms) > _STANDBY_WARNS_MS:
            problems.append(f"the standby {name} is {behind_ms // 1000} s behind the primary")
        else:
            up_to_date.append(name)
    if problems:
        return warning("; ".join(problems), cure=_STANDBY_FIX)
    return ok(f"every standby is up to date: {', '.join(up_to_date)}" if up_to_date else _STANDBYS_UNCHECKED)


async def check_backup(context: DoctorContext) -> Finding:
    """Whether the embedded database has a recent backup."""
    if (unsaved := context.unsaved()) is None:  # the database is not the embedded one
        return ok("the backups of your own PostgreSQL are not checked")
    age_ms = max(0, context.world.clock.now_ms() - unsaved.since_ms)
    sentence = (
        f"the last backup is {describe_time_left(age_ms)} old" if unsaved.has_backup else "there is no backup yet"
    )
    if age_ms < UNSAVED_WARNS_MS:
        return ok(sentence)
    return warning(
        sentence, cure="run `better-compute db backup FILE`; `install-units --backups FOLDER` does it nightly"
    )


async def check_continuous_backup(context: DoctorContext) -> Finding:
    """Whether the continuous backup is current, has not forked, and has no missing or damaged piece."""
    return evaluate_archive(context.archive(), now_ms=context.world.clock.now_ms())


def evaluate_archive(status: ArchiveStatus | None, *, now_ms: int) -> Finding:
    """Judge the continuous backup: first its target and settings, then its uploads, and last its stored files."""
    if status is None:
        return ok("the continuous backup of the embedded database is off")
    if status.is_off_since_restore:
        fix = "run `better-compute db continuous enable TARGET`, or `db continuous disable` to do without it"
        return warning("the continuous backup has been off since the restore", cure=fix)
    # `conflict` describes another writer's data in the target, and `is_foreign` means that it is another installation.
    # `outdated` says why the server's settings may be stale, as after a start from an old disk image.
    if status.conflict:
        sentence = f"{status.conflict}; also, {status.outdated}" if status.outdated else status.conflict
        return failed(sentence, cure=_FOREIGN_FIX if status.is_foreign else _FORK_FIX)
    if status.outdated:
        fix = "run `better-compute db continuous enable` with the options that you want; until then nothing expires"
        return failed(status.outdated, cure=fix)
    # All commits before `saved_ms` are in the target. It is 0 until the first base backup is complete.
    age_ms = max(0, now_ms - (status.saved_ms or status.enabled_ms))
    sentence = f"saved until {describe_time_left(age_ms)} ago" if status.saved_ms else "nothing is saved yet"
    if status.base_bytes:  # a base backup is being uploaded
        sentence += f", and a base backup has got to {status.base_bytes / 1e6:,.0f} MB"
    if status.base_problem:
        fix = "if pages of the database are damaged, check the disk, and restore the continuous backup"
        return failed(f"{sentence}, but the base backup fails: {status.base_problem}", cure=fix)
    if status.problem or age_ms >= ARCHIVE_WARNS_MS:
        finding = failed if status.problem or age_ms >= ARCHIVE_FAILS_MS else warning
        fix = "check the target and the log of `serve`; the backup catches up by itself"
        return finding(f"{sentence}: {status.problem}" if status.problem else sentence, cure=fix)
    return _evaluate_archived_files(status, sentence, now_ms=now_ms)


def _evaluate_archived_files(status: ArchiveStatus, sentence: str, *, now_ms: int) -> Finding:
    """Judge the files of a continuous backup whose uploads are current.

    `status.fault` names a missing or damaged piece, and `is_broken` means that no base backup has been made since.
    `lost_keys` names the key files that only the backup still has, and `unreadable` those that cannot be saved.
    """
    fix = "find out what changes the target's files; `better-compute db continuous status --verify` lists all faults"
    if status.is_broken:
        return failed(f"{status.fault}; a new base backup is being made", cure=fix)
    if status.lost_keys:
        fix = "they are missing or damaged: copy them from a restore into another state_dir"
        return failed(f"{sentence}, but the key folder has lost {status.lost_keys}", cure=fix)
    if status.fault and now_ms - status.fault_ms < DAY_MS:
        return warning(f"{status.fault}; the newest base backup does not need it", cure=fix)
    if status.unreadable:
        return warning(f"{sentence}, but without {status.unreadable}", cure="let `serve` read that, or move it away")
    if status.upkeep_problem:
        problem = f"{sentence}, but the files cannot be checked or pruned: {status.upkeep_problem}"
        return warning(problem, cure="let the server list, read and delete in the target")
    if (ahead_ms := max(status.latest_file_ms, status.saved_ms) - now_ms) > ARCHIVE_WARNS_MS:
        problem = f"{sentence}, but some files are dated {describe_time_left(ahead_ms)} in the future"
        return warning(
            problem, cure="check the server's clock; a restore to a time when it was wrong needs that wrong time"
        )
    return ok(sentence)
