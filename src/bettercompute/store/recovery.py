"""The holds that wait for an admin after a restore of the database: typed wrappers of `recovery.sql`.

A restored database may lack recent changes. A hold pauses work, or blocks a resource, that such a change could affect.
A doubt is a `Topic` that nobody has confirmed since the restore. A host is ahead if it has reported a change that the
database lacks. To *mark* a restore is to set its holds, with `mark`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from bettercompute.delivery.interruptions import RESTORED, RESTORED_SENTENCE
from bettercompute.protocol.kinds import BMC_STATUS_KIND, OUTPUT_KIND, PREPARE_KIND
from bettercompute.protocol.messages import HostRoom
from bettercompute.store import channels, machines, stores, volumes, webhooks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.notifications import notify_after_commit

__all__ = [
    "WEBHOOKS_PAUSED",
    "Topic",
    "WaitingWork",
    "commands_of",
    "confirm",
    "doubts",
    "mark",
    "release",
    "release_rollout",
    "unaccounted_hosts",
    "waiting_work",
]

WEBHOOKS_PAUSED: Final = "the database was restored"
# These command kinds are not paused: they only read or fill a cache, and new work may wait for such an open command.
_HARMLESS_KINDS: Final = [BMC_STATUS_KIND, OUTPUT_KIND, PREPARE_KIND]


class Topic(StrEnum):
    """A kind of data that only the database had, so that an admin must confirm it after a restore."""

    CHANGES = "changes"
    ADDRESSES = "addresses"
    BOOKINGS = "bookings"
    LEDGER = "ledger"
    HOSTS = "hosts"
    """Stands for the doubts that are set automatically when PostgreSQL is on a new timeline, as after a failover.

    These doubts also end without an admin, once the hosts have reported. This topic is never stored.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitingWork:
    """A run, command, rollout, backup, move or drain that was open in the backup."""

    kind: str
    id: str
    what: str
    """The kind of its commands, or the type of its workflows."""
    asked_by: str
    cancel_id: str
    """The argument of the command line that cancels it."""
    subject: str
    """The first node, machine or instance that it has yet to finish."""
    subjects: int
    """How many nodes, machines or instances it has yet to finish."""
    details: str
    """What else a person needs in order to decide, such as the customer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DuplicateName:
    """Instances of one owner that have the same name, the oldest first."""

    owner: str
    name: str
    instance_ids: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class LostSuspension:
    """An account whose state contradicts what hosts report of its instances."""

    owner: str
    is_suspended: bool
    example: str
    """The name of one such instance."""
    instances: int


async def mark(queries: Queries) -> None:
    """Set the holds of a restore: make all open work wait, and mark the topics as unconfirmed.

    If gateways are running, call `end_all_sessions` next.
    """
    # Record in the continuous backup's history that the holds were set.
    await queries.execute("backup_lineage.note_holds")
    await hold_until_hosts_report(queries, automatic=False)
    # These holds replace those that `lost_tail` sets by itself when it suspects lost commits.
    await queries.execute("lost_tail.clear")
    await clear_hosts_ahead_of_database(queries)
    await hold_until_admin_confirms(queries, [Topic.BOOKINGS, Topic.LEDGER])
    # The restore may be a drill, or the backup may contain a webhook that was removed since. So pause all webhooks.
    await webhooks.pause_all(queries, paused_reason=WEBHOOKS_PAUSED)
    # Record the current cluster and timeline, so that `lost_tail` does not detect this restore again.
    await queries.execute("lost_tail.store_identity")


async def hold_until_hosts_report(queries: Queries, *, automatic: bool, except_hosts: Sequence[str] = ()) -> None:
    """Hold the addresses and pools about which hosts and storage agents may know more than the database.

    `automatic`: the control plane has detected the loss itself, and no admin has marked a restore.
    """
    # Gateways and nodes keep stamps of the database's history (see `history_stamps`). Some of those may be lost, so
    # begin a new generation, whose stamps rank above them.
    await queries.execute("history_stamps.next_generation", above=0)
    # Record for the billing ledger which period may have been lost.
    await queries.execute("lost_time.mark")
    # A report from before the restore would pass for a new one if it were verified afterwards.
    await queries.execute("recovery.skip_unverified_reports")
    # Make each host count as unreported until it sends a report newer than its last stored one.
    await queries.execute("recovery.mark_hosts", except_hosts=list(except_hosts))
    # An unfinished request for a floating address would take it from an instance that has got it since. Fail those.
    await queries.execute("recovery.mark_addresses")
    await queries.execute("recovery.mark_doubts", topics=[Topic.CHANGES, Topic.ADDRESSES], automatic=automatic)
    await volumes.require_scan_of_all_pools(queries)


async def hold_until_admin_confirms(queries: Queries, topics: Sequence[Topic]) -> None:
    """Pause what only an admin can confirm: open work, machines, backup storage and these topics."""
    await queries.execute("recovery.mark_commands", harmless_kinds=_HARMLESS_KINDS)
    await queries.execute("recovery.mark_rollouts", reason=RESTORED, message=RESTORED_SENTENCE)
    await queries.execute("recovery.mark_workflows")
    await queries.execute("recovery.mark_drains")
    await queries.execute("recovery.mark_doubts", topics=list(topics), automatic=False)
    # A machine may have been rented out after the backup, and it runs no node that could report its tenant.
    await machines.mark_unconfirmed(queries)
    await stores.mark_restored(queries)


async def end_all_sessions(queries: Queries) -> None:
    """End every node's session, after the holds are set. A host's capacity is then not sold until its next report."""
    await queries.execute("recovery.retire_leases")  # a gateway that finds its lease retired ends its sessions


async def doubts(queries: Queries) -> list[Topic]:
    """Return the topics that nobody has confirmed since the last restore."""
    found = {row["topic"] for row in await queries.fetch("recovery.doubts")}
    return [topic for topic in Topic if topic in found]


async def confirm(transaction: Transaction, topic: Topic) -> bool:
    """Confirm a topic. False: it needed no confirmation."""
    return await transaction.fetch_one("recovery.confirm", topic=topic.value) is not None


async def unaccounted_hosts(queries: Queries, *, at_most: int, topic: Topic = Topic.ADDRESSES) -> list[str]:
    """Return the hosts whose instances are still unknown to the database since the restore."""
    return [
        row["node_id"] for row in await queries.fetch("recovery.unaccounted_hosts", at_most=at_most, topic=topic.value)
    ]


async def has_unreported_host(queries: Queries) -> bool:
    """Return whether a host has neither reported all its instances since the restore, nor been declared lost."""
    return await queries.fetch_one("recovery.unreported_host") is not None


async def find_host_without_report(queries: Queries, *, besides: Sequence[str] = ()) -> str:
    """Return a host of VMs that has sent no report at all since the restore, and is not lost. Empty: there is none."""
    rows = [row for row in await queries.fetch("recovery.silent_hosts") if row["node_id"] not in besides]
    for row in rows:
        last_capacity = HostRoom.FromString(row["room"])
        if last_capacity.runtimes:  # a host without a runtime (a hypervisor) can run no VM
            return str(row["node_id"])
    return ""


async def get_arrival_signing_key(queries: Queries) -> bytes:
    """Return the HMAC key that proves that an instance was given to a new host. See `vms.arrivals`."""
    [row] = await queries.fetch("recovery.arrival_key")
    return bytes(row["secret"])


async def record_host_ahead_of_database(transaction: Transaction, node_id: str, *, changed_at_ms: int) -> None:
    """Record that a locked host reported a change that the database lacks, unless a known restore explains it."""
    await transaction.execute("recovery.note_ahead", node_id=node_id, changed_at_ms=changed_at_ms)


async def list_hosts_ahead_of_database(queries: Queries, *, at_most: int) -> list[str]:
    """Return the hosts whose reports suggest a restore that nobody has marked."""
    return [row["node_id"] for row in await queries.fetch("recovery.hosts_ahead", at_most=at_most)]


async def clear_hosts_ahead_of_database(queries: Queries) -> bool:
    """Forget which hosts were ahead. False: none was."""
    return bool(await queries.fetch("recovery.clear_ahead"))


async def list_duplicate_names(queries: Queries, *, at_most: int) -> list[DuplicateName]:
    """Return the names that an owner has more than once."""
    return [DuplicateName(**row) for row in await queries.fetch("recovery.shared_names", at_most=at_most)]


async def lost_suspensions(queries: Queries, *, at_most: int) -> list[LostSuspension]:
    """Return the accounts whose suspension, or its end, the database seems to have lost."""
    return [LostSuspension(**row) for row in await queries.fetch("recovery.lost_suspensions", at_most=at_most)]


async def waiting_work(
    queries: Queries, *, kind: str = "", work_id: str = "", at_most: int | None
) -> list[WaitingWork]:
    """Return the work that waits, by kind and id. An empty `kind` or `work_id` matches all."""
    rows = await queries.fetch("recovery.waiting_work", kind=kind, id=work_id, at_most=at_most)
    return [WaitingWork(**{name: row[name] for name in WaitingWork.__dataclass_fields__}) for row in rows]


async def release(transaction: Transaction, ids: Sequence[str]) -> None:
    """Let these runs, commands, backups, moves and drains go on."""
    await transaction.execute("recovery.release_drains", ids=list(ids))
    await transaction.execute("recovery.release_workflows", ids=list(ids))
    await _release_commands(transaction, ids)


async def release_rollout(transaction: Transaction, rollout_id: str) -> None:
    """Let a locked rollout and its commands go on."""
    await transaction.execute("recovery.release_rollout", rollout_id=rollout_id)
    await _release_commands(transaction, [rollout_id])


async def commands_of(queries: Queries, work_id: str) -> list[str]:
    """Return the commands that wait with a piece of work."""
    return [row["id"] for row in await queries.fetch("recovery.commands_of", id=work_id)]


async def _release_commands(transaction: Transaction, ids: Sequence[str]) -> None:
    await transaction.execute("recovery.release_commands", ids=list(ids))
    notify_after_commit(transaction, {channels.DISPATCH: [channels.ANY], channels.OUTBOX: [""]})
