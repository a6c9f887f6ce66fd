"""Detect that the database may have lost its last commits, and block sales that could conflict with them.

The *span* is the period whose commits may be lost. A *hold* pauses sales or work meanwhile. A *doubt* is a topic, such
as `changes`, on which the database may be out of date. A *witness* is a process or a node that can tell whether commits
that it has seen are missing. *Sales* are orders for new resources, such as instances and bookings. A span is *brief*
if it is short, or if the only running process was idle in it.

One row stores the cluster and the timeline on which the data was last served. A promotion or a restore breaks every
connection, so each new connection compares that row before its first use. No process can then sell before the holds are
set, even one that has kept running.

A synchronous failover also begins a timeline, but loses nothing and runs unattended. So the holds on sales end
automatically (`controllers.lost_tail`), and so do the other holds if all witnesses agree that nothing was lost
(`controllers.lost_commit_detector`). See docs/operate/recovery.md.

The hosts' reports end the doubt `changes`, so that doubt may guard only data that hosts know: instances with their
addresses, firewalls and volumes. Work that depends on other data, and that cannot be undone or harms a customer, checks
`is_unconfirmed` instead: closing a day, reaching a spending limit, beginning a throttle, and removing a backup. A
termination and the release of ordered addresses check `may_have_lost_undoing`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from bettercompute.protocol.capabilities import HISTORY_STAMP
from bettercompute.protocol.kinds import KINDS
from bettercompute.rollouts.workflows import ON_MACHINES
from bettercompute.store import bmc_passwords, history_stamps, recovery, stores
from bettercompute.store.database import DedicatedConnection, Queries, Transaction
from bettercompute.store.lost_time import LostTime
from bettercompute.store.recovery import Topic

__all__: list[str] = []

_log = structlog.get_logger("bettercompute.store.lost_tail")

# In a longer span a machine can be deployed and handed to a customer, which no host would report.
_SHORT_SPAN_MS: Final = 10 * 60_000
# A large fleet always has a host in repair, which must not stop sales after each failover. So if a host was offline for
# `_OFFLINE_BEFORE_MS` before a short span, sales wait for it only for `_OFFLINE_WAIT_MS`. Had it returned within the
# span and taken an order, it would reconnect in that time like any other host.
_OFFLINE_BEFORE_MS: Final = 5 * 60_000
_OFFLINE_WAIT_MS: Final = 2 * 60_000
# Disruptive commands count too: a reboot is safe to retry only under its original id, which the node recognizes.
_UNREPEATABLE_KINDS: Final = [kind.name for kind in KINDS.values() if kind.disturbs or not kind.retry_safe]


@dataclass(frozen=True, slots=True, kw_only=True)
class Holds:
    """The holds of a new timeline that are still in force and can end without an admin."""

    topics: Sequence[str] = ()
    """The doubts that end when the hosts have reported."""
    pools: Sequence[str] = ()
    """The storage pools that have yet to be scanned."""
    moves: Sequence[str] = ()
    """The workflow ids of the held migrations."""
    excused_hosts: Sequence[str] = ()
    """Sales no longer wait for these hosts, which were offline before the span."""
    may_be_lossless: bool = False
    """All processes have found their commits, and no node has shown a loss so far."""
    rollouts: Sequence[str] = ()
    """These rollouts resume if `may_be_lossless` stays true."""


async def detect_and_set_holds(
    connection: DedicatedConnection, *, recovered: bool = False, failed_ms: int | None = None, intact_process: str = ""
) -> None:
    """Set the holds if the data was last served on another timeline, or has been loaded into another cluster.

    `recovered`: the caller has restored a backup and replayed its WAL. Set the holds even if no new timeline shows,
        as after a major upgrade of PostgreSQL.
    `failed_ms`: when the old server failed. Without it, that server may have taken orders until now.
    `intact_process`: the calling process, if it has found all its commits.
    """
    [identity] = await connection.fetch("lost_tail.identity")
    if not (recovered or identity["is_other_cluster"] or identity["is_other_timeline"]):
        return
    async with connection.transaction() as transaction:
        await transaction.execute("lost_tail.lock")
        [identity] = await transaction.fetch("lost_tail.identity")  # another connection may have got the lock first
        # Loading a dump writes the row again (`is_reloaded`). pg_upgrade makes a new cluster too, but it takes the rows
        # over as they are, and loses nothing.
        is_from_dump = identity["is_other_cluster"] and identity["is_reloaded"]
        is_new_timeline = identity["is_other_timeline"] and not identity["is_other_cluster"]
        if is_from_dump:
            _log.warning("the database was loaded from a dump: see `better-compute recovery list`")
            await recovery.mark(transaction)  # sets all holds of a restore
            await recovery.end_all_sessions(transaction)
        elif recovered or is_new_timeline:
            if not recovered:  # the command that restores says so itself
                _log.warning("the database is on a new timeline: see `better-compute recovery list`")
            since_ms = identity["known_until_ms"]  # the last run of a worker that the database still records
            lost = LostTime(since_ms, max(since_ms, failed_ms or identity["now_ms"]))
            # After a replay, no process can confirm that nothing was lost: a backup always lags, and its restore stops
            # every process.
            processes = None if recovered else await history_stamps.running_processes(transaction)
            # If the only process has found all its commits, it committed nothing in the span.
            is_idle = processes == [intact_process]
            await _hold_new_timeline(transaction, lost, processes=processes, is_idle=is_idle)
        await transaction.execute("lost_tail.store_identity")


async def _hold_new_timeline(
    transaction: Transaction, lost: LostTime, *, processes: list[str] | None, is_idle: bool
) -> None:
    """Set the holds of a new timeline. `is_idle`: the only process has done nothing in the span, however long.

    `processes` are the witnesses that must each find their commits. None: no process can confirm that.
    """
    is_brief_span = is_idle or lost.until_ms - lost.since_ms <= _SHORT_SPAN_MS
    long_offline_hosts = []
    if is_brief_span:
        rows = await transaction.fetch("lost_tail.offline_hosts", before_ms=lost.since_ms - _OFFLINE_BEFORE_MS)
        long_offline_hosts = [row["node_id"] for row in rows]
    await transaction.execute(
        "lost_tail.begin",
        since_ms=lost.since_ms,
        failed_ms=lost.until_ms,
        offline_hosts=long_offline_hosts,
        processes=processes,
        is_brief=is_brief_span,
    )
    await recovery.hold_until_hosts_report(transaction, automatic=True, except_hosts=long_offline_hosts)
    if is_brief_span:
        # A password rotation may be lost, so search for the current BMC password of every machine.
        await bmc_passwords.begin_searches(transaction, names=None)
        # A backup can complete within any span, so block deletions from backup storage until it has been scanned.
        await stores.mark_restored(transaction)
        await _hold_rollouts(transaction, lost)
    else:
        await _hold_long_span(transaction)
    await recovery.end_all_sessions(transaction)


async def _hold_long_span(transaction: Transaction) -> None:
    """Set the holds that only an admin can end, as after a restore."""
    # An earlier restore may have left a doubt about the ledger. Setting it again would give it today's date, and
    # `end_holds_if_lossless` would then take it for this span's doubt and end it.
    has_ledger_doubt = Topic.LEDGER in await recovery.doubts(transaction)
    topics = [Topic.BOOKINGS] if has_ledger_doubt else [Topic.BOOKINGS, Topic.LEDGER]
    await recovery.hold_until_admin_confirms(transaction, topics)


async def _hold_rollouts(transaction: Transaction, lost: LostTime) -> None:
    """Hold the rollouts that might repeat a lost command which is unsafe to run twice.

    A rollout creates a new command when it starts a node. So the node's journal cannot recognize that command as the
    repetition of a lost one.
    """
    await transaction.execute(
        "lost_tail.hold_rollouts",
        since_ms=lost.since_ms,
        failed_ms=lost.until_ms,
        on_machines=sorted(ON_MACHINES),
        unrepeatable_kinds=_UNREPEATABLE_KINDS,
    )


async def record_commits_intact(queries: Queries, process: str) -> None:
    """Record that a process has found all its commits, if a new timeline waits for that."""
    await queries.execute("lost_tail.vouch", process=process)


async def record_missing_commit(transaction: Transaction) -> None:
    """Record that a witness has found a commit missing. Only an admin can then end the remaining holds."""
    await transaction.execute("lost_tail.lock")
    row = await transaction.fetch_one("lost_tail.note_loss", short_ms=_SHORT_SPAN_MS)
    # A long span counted as brief only because it seemed idle. The missing commit disproves that.
    if row is not None and row["was_taken_for_idle"]:
        await _hold_long_span(transaction)


async def end_holds_if_lossless(transaction: Transaction) -> bool:
    """End the holds that would wait for a person, if nothing was lost. Return whether they ended."""
    row = await transaction.fetch_one("lost_tail.end_if_lossless", capability=HISTORY_STAMP)
    if row is None:
        return False
    await transaction.execute("lost_tail.end_ledger_doubt")
    for rollout in await transaction.fetch("lost_tail.lock_rollouts", ids=row["rollouts"]):
        await recovery.release_rollout(transaction, rollout["rollout_id"])
    for name in row["stores"]:
        await stores.mark_scanned(transaction, name)
    return True


async def is_brief(queries: Queries) -> bool:
    """Return whether the span comes only from a new timeline, and is too short or idle for much to be lost."""
    return await queries.fetch_one("lost_tail.is_brief") is not None


async def get_unconfirmed_period(queries: Queries) -> LostTime | None:
    """Return the time whose commits may be lost. None: there is none, or an admin has confirmed it."""
    row = await queries.fetch_one("lost_tail.span")
    return None if row is None else LostTime(**row)


async def is_unconfirmed(queries: Queries) -> bool:
    """Return whether an admin has yet to repeat the changes that a restore or a new timeline has lost."""
    return Topic.CHANGES in await recovery.doubts(queries) or await get_unconfirmed_period(queries) is not None


async def may_host_know_more(queries: Queries, node_id: str) -> bool:
    """Return whether a host is trusted with changes that only a restored database can lack, such as a transfer.

    Root on a host can report anything. So once the doubt `changes` has ended without an admin, only a host that has
    yet to report all its instances is trusted, and only until the span is confirmed.
    """
    if Topic.CHANGES in await recovery.doubts(queries):
        return True
    if await get_unconfirmed_period(queries) is None:
        return False
    return await queries.fetch_one("lost_tail.is_host_unreported", node_id=node_id) is not None


async def may_have_lost_undoing(queries: Queries, *, begun_at_ms: int) -> bool:
    """Return whether a request of that time may have been taken back in a span that nobody has confirmed."""
    period = await get_unconfirmed_period(queries)
    return period is not None and begun_at_ms <= period.until_ms


async def is_long_and_unconfirmed(queries: Queries) -> bool:
    """Return whether an unconfirmed span is long enough that a machine may have been rented out in it."""
    return await get_unconfirmed_period(queries) is not None and not await is_brief(queries)


async def confirm(transaction: Transaction) -> bool:
    """Record that the changes of the span were repeated. False: none was open."""
    return await transaction.fetch_one("lost_tail.confirm") is not None


async def get_active_holds(queries: Queries) -> Holds:
    """Return the holds that are still in force."""
    row = await queries.fetch_one("lost_tail.holds", offline_wait_ms=_OFFLINE_WAIT_MS)
    return Holds() if row is None else Holds(**row)


async def awaited_hosts(queries: Queries, held: Holds, *, at_most: int) -> list[str]:
    """Return the first hosts that must report before sales resume."""
    if not held.topics:
        return []
    excused = set(held.excused_hosts)
    topic = Topic(held.topics[0])  # any of them will do, because they were set together
    unreported = await recovery.unaccounted_hosts(queries, at_most=at_most + len(excused), topic=topic)
    return [node_id for node_id in unreported if node_id not in excused][:at_most]


async def list_resumable_migrations(queries: Queries, held: Holds) -> list[str]:
    """Return the held migrations whose hosts have reported. While sales wait, migrations also wait for all hosts."""
    rows = await queries.fetch("lost_tail.reported_moves", ids=list(held.moves), sales_wait=bool(held.topics))
    return [row["workflow_id"] for row in rows]


async def resume_sales(transaction: Transaction) -> bool:
    """Stop waiting for hosts. False: nothing waited. A host that has not reported still gets no new instance."""
    return bool(await transaction.fetch("lost_tail.resume_sales"))
