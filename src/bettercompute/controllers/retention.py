"""The retention controller: deletes old rows in batches. See docs/internals/gateway.md, "Controllers"."""

from __future__ import annotations

from dataclasses import dataclass

import structlog

from bettercompute.store import (
    address_uses,
    api_sessions,
    bookings,
    idempotency,
    instance_workflows,
    instances,
    intervals,
    leases,
    ledger,
    nat_port_leases,
    outages,
    replay,
    retention,
    rollouts,
    traffic,
    uptime,
)
from bettercompute.store.database import Database

log = structlog.get_logger("bettercompute.controllers.retention")

NAME = "retention"
INTERVAL_MS = 60_000
BATCH = 1_000
# Small, because a rollout that follows a selector may have a row with an override for each node.
ROLLOUTS_BATCH = 10
# An instance has a row of usage for every day of its life, and a booking has rows for each of its nodes.
INSTANCES_BATCH = 50
DAY_MS = 86_400_000


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionRule:
    """How long each kind of row is kept."""

    commands_ms: int = 30 * DAY_MS
    outbox_ms: int = 30 * DAY_MS
    events_ms: int = 30 * DAY_MS
    certificates_ms: int = 7 * DAY_MS
    """Counted from the expiry, and only while the control plane is up.

    A node can rejoin with an expired certificate for 72 hours. Keeping the row longer keeps its revocation in force.
    """
    join_tokens_ms: int = 30 * DAY_MS
    """Counted from the expiry."""
    leases_ms: int = 7 * DAY_MS
    idempotency_ms: int = DAY_MS
    replay_ms: int = 300_000
    """How long replay-protection records are kept after they expire, to allow for clock skew."""
    instances_ms: int = 400 * DAY_MS
    """Deleted instances, their usage, ended bookings and the ledger: a year's invoices can still be checked."""


DEFAULT_KEEP = RetentionRule()


class RetentionController:
    """Deletes one batch of each kind in each run."""

    name = NAME
    interval_ms = INTERVAL_MS

    def __init__(self, database: Database, *, keep: RetentionRule = DEFAULT_KEEP) -> None:
        self._database = database
        self._keep = keep

    async def reconcile(self) -> bool:
        """Delete one batch of each kind. Return whether any batch was full."""
        keep, database = self._keep, self._database
        workflows_deleted = await retention.delete_rollout_workflows(
            database, older_than_ms=keep.commands_ms, batch_size=BATCH
        )
        removed = {
            "commands": await retention.delete_commands(database, older_than_ms=keep.commands_ms, batch_size=BATCH),
            "output_pieces": await retention.delete_output_pieces(database, batch_size=BATCH),
            "approvals": await retention.delete_approvals(database, older_than_ms=keep.commands_ms, batch_size=BATCH),
            "rollout_workflows": workflows_deleted,
            "workflows": await instance_workflows.delete_ended(
                database, older_than_ms=keep.commands_ms, batch_size=BATCH
            ),
            "outbox": await retention.delete_outbox(database, older_than_ms=keep.outbox_ms, batch_size=BATCH),
            "events": await retention.delete_events(database, older_than_ms=keep.events_ms, batch_size=BATCH),
            "event_gaps": await retention.delete_event_gaps(database, older_than_ms=keep.events_ms, batch_size=BATCH),
            "tunnels": await retention.delete_tunnels(database, older_than_ms=keep.events_ms, batch_size=BATCH),
            "certificates": await retention.delete_certificates(
                database,
                older_than_ms=await uptime.elapsed_ms_for_uptime(database, keep.certificates_ms),
                batch_size=BATCH,
            ),
            "join_tokens": await retention.delete_join_tokens(
                database, older_than_ms=keep.join_tokens_ms, batch_size=BATCH
            ),
            "bookings": await bookings.delete_ended(
                database, older_than_ms=keep.instances_ms, batch_size=INSTANCES_BATCH
            ),
            "instances": await instances.delete_ended(
                database, older_than_ms=keep.instances_ms, batch_size=INSTANCES_BATCH
            ),
            "intervals": await intervals.delete_old(database, older_than_ms=keep.instances_ms, batch_size=BATCH),
            "address_uses": await address_uses.delete_old(database, older_than_ms=keep.instances_ms, batch_size=BATCH),
            "nat_uses": await nat_port_leases.delete_old(database, older_than_ms=keep.instances_ms, batch_size=BATCH),
            "outages": await outages.delete_old(database, older_than_ms=keep.instances_ms, batch_size=BATCH),
            "ledger": await ledger.delete_old(database, older_than_ms=keep.instances_ms, batch_size=BATCH),
            "traffic_notices": await traffic.delete_old_notices(
                database, older_than_ms=keep.instances_ms, batch_size=BATCH
            ),
            "leases": await leases.delete_retired(database, retired_for_ms=keep.leases_ms),
            "sessions": await api_sessions.delete_expired(database),
            "idempotency": await idempotency.delete_old(database, older_than_ms=keep.idempotency_ms, batch_size=BATCH),
            "replay": await replay.delete_expired(database, kept_after_expiry_ms=keep.replay_ms, batch_size=BATCH),
        }
        # Delete old rollouts only once the rows of their workflows are gone.
        if workflows_deleted < BATCH:
            removed["rollouts"] = await rollouts.delete_ended(
                database, older_than_ms=keep.commands_ms, batch_size=ROLLOUTS_BATCH
            )
        if any(removed.values()):
            log.info("removed old rows", **removed)
        batch_sizes = {"rollouts": ROLLOUTS_BATCH, "bookings": INSTANCES_BATCH, "instances": INSTANCES_BATCH}
        return any(count >= batch_sizes.get(kind, BATCH) for kind, count in removed.items())
