"""A copy of the important tables in memory, and the changes of each transaction.

Triggers report every changed row by NOTIFY. PostgreSQL delivers these with the COMMIT, so the copy always equals the
tables, and each transaction can be checked by its changes.

The simulator's checks read this copy, the `Ledger`. It is unrelated to the billing table `ledger_state`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from bettercompute.testing.sim.postgres import Notification, SimulatedServer

CHANNEL = "sim_changes"
# An SQL expression that is reported like a column: whether a workflow's migration is live.
IS_LIVE = "data -> 'live'"
Values: TypeAlias = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class WatchedTable:
    """A table whose changes are reported, with its key and the reported columns."""

    table: str
    key: tuple[str, ...]
    columns: tuple[str, ...]
    times: tuple[str, ...] = ()
    """Timestamps, reported in milliseconds."""
    newest_by: tuple[str, ...] = ()
    """Sort columns. If rows share a key, as the workflows of one instance do, `reload` keeps the last row."""

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of all reported values."""
        return (*self.key, *self.columns, *self.times)


WATCHED = (
    WatchedTable(
        "node_sessions",
        ("node_id",),
        ("gateway_id", "session_id", "session_epoch", "journal_id", "acked_event_seq", "cert_serial"),
        ("disconnected_at",),
    ),
    WatchedTable(
        "nodes",
        ("node_id",),
        (
            "state",
            "state_reason",
            "identity_generation",
            "spec_generation",
            "observed_generation",
            "applied_generation",
        ),
        ("locked_at", "locked_until", "revoked_at", "quarantined_at"),
    ),
    WatchedTable(
        "commands",
        ("id",),
        ("node_id", "kind", "lane", "seq", "state", "session_id", "session_epoch", "attempt", "reason", "batch_id"),
        ("cancel_requested_at", "not_after", "asked_not_before"),
    ),
    WatchedTable("node_events", ("node_id", "journal_id", "seq"), ("event_id", "recovered")),
    WatchedTable("node_event_gaps", ("node_id", "journal_id", "first_seq"), ("last_seq",)),
    WatchedTable("leases", ("name",), ("draining",), ("expires_at", "retired_at")),
    WatchedTable("node_certs", ("serial",), ("node_id",), ("revoked_at", "superseded_at", "not_after")),
    WatchedTable("rollouts", ("rollout_id",), ("type", "state", "at_once", "failures_max"), ("ended_at",)),
    WatchedTable(
        "workflows",
        ("rollout_id", "subject"),
        ("type", "state", "reason", "command_id", "forgiven", IS_LIVE),
        newest_by=("workflow_id",),
    ),
    WatchedTable("node_specs", ("node_id", "generation"), ("why",)),
    WatchedTable(
        "allocations", ("allocation_id",), ("node_id", "state", "memory_bytes", "booking_id"), ("starts_at", "ends_at")
    ),
    WatchedTable("bookings", ("booking_id",), ("state",)),
    WatchedTable("floating_addresses", ("address_id",), ("name",)),
    WatchedTable("instances", ("instance_id",), ("allocation_id", "state", "reason", "part_of")),
)
_BY_TABLE = {watched.table: watched for watched in WATCHED}


@dataclass(frozen=True, slots=True)
class RowChange:
    """A row before and after a transaction. None: it did not exist."""

    table: str
    key: tuple[Any, ...]
    old: Values | None
    new: Values | None

    def became(self, name: str) -> bool:
        """Return whether this value changed to something that is not NULL."""
        return self.new is not None and self.new[name] is not None and self.moved(name)

    def moved(self, name: str) -> bool:
        """Return whether this value changed."""
        before = None if self.old is None else self.old[name]
        after = None if self.new is None else self.new[name]
        return bool(before != after)


@dataclass(slots=True)
class Ledger:
    """The watched tables."""

    rows: dict[str, dict[tuple[Any, ...], Values]] = field(
        default_factory=lambda: {watched.table: {} for watched in WATCHED}
    )
    ended_sessions: dict[str, Values] = field(default_factory=dict)
    """The last row of `node_sessions` of each node that an operator has removed (`nodes.forget`)."""

    def row(self, table: str, *key: Any) -> Values | None:
        """Return a row."""
        return self.rows[table].get(key)

    def take(self, heard: Iterable[Notification]) -> list[RowChange]:
        """Apply the changes of one transaction, and return them: one for each row, however often it was written."""
        changes: dict[tuple[str, tuple[Any, ...]], RowChange] = {}
        for notification in heard:
            if notification.channel != CHANNEL:
                continue
            # `_trigger_sql` writes the payload.
            _serial_number, table, old, new = json.loads(notification.payload)
            change = _decode_change(table, old, new)
            if (earlier := changes.get((table, change.key))) is not None:
                change = RowChange(table, change.key, earlier.old, change.new)
            changes[table, change.key] = change
        for change in changes.values():
            if change.new is None:
                removed = self.rows[change.table].pop(change.key, None)
                if removed is not None and change.table == "node_sessions":
                    self.ended_sessions[change.key[0]] = removed
            else:
                self.rows[change.table][change.key] = change.new
        return list(changes.values())


def reload(ledger: Ledger, server: SimulatedServer) -> None:
    """Read all watched tables again, after a restore."""
    for watched in WATCHED:
        rows = server.query(
            f"SELECT {_values_sql(watched, 't')}::text AS reported FROM {watched.table} t"  # noqa: S608 - names of our own
            f" ORDER BY {', '.join((*watched.key, *watched.newest_by))}"
        )
        decoded = [dict(zip(watched.names, json.loads(row["reported"]), strict=True)) for row in rows]
        ledger.rows[watched.table] = {tuple(row[name] for name in watched.key): row for row in decoded}


def begin_billing(server: SimulatedServer) -> None:
    """Start billing at the simulated time.

    The database was created by the real clock, so billing would otherwise close every day from then until now.
    """
    server.script(f"UPDATE ledger_state SET began_at = at_ms({server.now_ms()})")  # noqa: S608 - a number


def called_for(server: SimulatedServer) -> set[str]:
    """Return the ids of the instances with an `instance.failed` event, which alerts an operator."""
    failures = server.query("SELECT payload ->> 'instanceId' AS id FROM outbox WHERE type = 'instance.failed'")
    return {row["id"] for row in failures}


def _decode_change(table: str, old: Sequence[Any] | None, new: Sequence[Any] | None) -> RowChange:
    names = _BY_TABLE[table].names
    before = None if old is None else dict(zip(names, old, strict=True))
    after = None if new is None else dict(zip(names, new, strict=True))
    row = after or before
    assert row is not None
    return RowChange(table, tuple(row[name] for name in _BY_TABLE[table].key), before, after)


def install(server: SimulatedServer) -> None:
    """Create the triggers."""
    server.script("CREATE SEQUENCE sim_changes_seq;" + "".join(_trigger_sql(watched) for watched in WATCHED))


def _values_sql(watched: WatchedTable, row: str) -> str:
    """Return SQL for a JSON array of a row's values, in the order of `watched.names`. `row` is its alias in SQL."""
    plain = [f"{row}.{name}" for name in (*watched.key, *watched.columns)]
    times_ms = [f"to_ms({row}.{name})" for name in watched.times]
    return f"jsonb_build_array({', '.join([*plain, *times_ms])})"


def _trigger_sql(watched: WatchedTable) -> str:
    table = watched.table
    # PostgreSQL drops equal notifications of one transaction, so each gets a number.
    return f"""
CREATE FUNCTION sim_note_{table}() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE old_row jsonb; new_row jsonb;
BEGIN
  IF TG_OP <> 'INSERT' THEN old_row := {_values_sql(watched, "OLD")}; END IF;
  IF TG_OP <> 'DELETE' THEN new_row := {_values_sql(watched, "NEW")}; END IF;
  IF old_row IS DISTINCT FROM new_row THEN
    PERFORM pg_notify('{CHANNEL}', jsonb_build_array(nextval('sim_changes_seq'), '{table}', old_row, new_row)::text);
  END IF;
  RETURN NULL;
END $$;
CREATE TRIGGER sim_note AFTER INSERT OR UPDATE OR DELETE ON {table}
  FOR EACH ROW EXECUTE FUNCTION sim_note_{table}();
"""
