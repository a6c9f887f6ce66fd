"""Rules for every transaction, checked against the rows that it changed.

The checks use only the rows, the process that wrote them, and the time; never the state of production code. The first
violation ends the run. See docs/internals/testing.md, "Simulator".

The ledger is an in-memory copy of the committed rows. For a `RowChange`, `moved(column)` says that the value changed,
and `became(column)` that it changed to something other than NULL. A client is the name of a process. A
gateway's id is the key of its lease. A gap is a range of events that a node can no longer send. A node is
*forgotten* when its row is deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from bettercompute.session.liveness import GRACE_MS, OUTAGE_MS
from bettercompute.testing.sim.ledger import Ledger, RowChange, Values

# Values of `commands.state`. States from `TERMINAL_FROM` upwards are final.
TERMINAL_FROM = 5
PENDING, DISPATCHED = 1, 2
GENERATIONS = ("identity_generation", "spec_generation", "observed_generation", "applied_generation")
# The columns of `node_sessions` that say which gateway holds a node's session.
ROUTING = ("gateway_id", "session_id", "session_epoch", "disconnected_at")


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken rule."""

    rule: str
    text: str
    at_ms: int


@dataclass(slots=True)
class Violations:
    """The violations found so far."""

    now_ms: Callable[[], int]
    found: list[Violation] = field(default_factory=list)

    def add(self, rule: str, text: str) -> None:
        """Record a violation."""
        self.found.append(Violation(rule, text, self.now_ms()))


@dataclass(slots=True)
class Outages:
    """The last outage of the database, timed by a clock that no fault changes."""

    since_ms: int | None = None
    ended_ms: int | None = None
    doubted_ms: int | None = None
    """When the database's clock was last stepped.

    Controllers time their grace period by that clock, so a step may end it early.
    """

    def begins(self, now_ms: int) -> None:
        """Record the start of an outage."""
        self.since_ms = now_ms

    def ends(self, now_ms: int) -> None:
        """Record the end of an outage."""
        # A shorter outage starts no grace period.
        if self.since_ms is not None and now_ms - self.since_ms > OUTAGE_MS:
            self.ended_ms = now_ms
        self.since_ms = None

    def doubted(self, now_ms: int) -> None:
        """Record a step of the database's clock."""
        self.doubted_ms = now_ms

    def in_grace(self, now_ms: int) -> bool:
        """Return whether controllers must still wait before they call a node unreachable."""
        clock_was_stepped = self.doubted_ms is not None and now_ms - self.doubted_ms < 2 * GRACE_MS
        if self.ended_ms is None or clock_was_stepped:
            return False
        return now_ms - self.ended_ms < GRACE_MS - MARGIN_MS


# A controller's grace period starts at its first pass after the outage, slightly later than the outage's end.
MARGIN_MS = 1_000


def _is_gateway(client: str) -> bool:
    return client.startswith("gw")


class TransactionRules:
    """Checks each transaction."""

    def __init__(self, ledger: Ledger, violations: Violations, *, monotonic_ms: Callable[[], int]) -> None:
        self.outages = Outages()
        self._monotonic_ms = monotonic_ms
        self._ledger = ledger
        self._violations = violations
        # The process that created each lease, by gateway id.
        self._owner_of_lease: dict[str, str] = {}
        # The journal id and seq of each stored event, by node id and event id.
        self._event_positions: dict[tuple[str, str], tuple[str, int]] = {}
        # The highest stored seq, by node id and journal id.
        self._last_seq: dict[tuple[str, str], int] = {}
        self._seqs_ever_stored: dict[tuple[str, str], set[int]] = {}
        """By node id and journal id, the seq of every event ever stored, even if a restore has lost it."""
        self.sent_events: Mapping[tuple[str, str], Mapping[int, str]] = {}
        """Ids of the events that nodes have sent, by journal and seq."""
        # The node id and event id of every event that was ever stored.
        self._ids_ever_stored: set[tuple[str, str]] = set()

    def database_restored(self) -> None:
        """Rebuild the record of stored events from the restored database."""
        events = self._ledger.rows["node_events"]
        self._event_positions = {
            (node, row["event_id"]): (journal, seq) for (node, journal, seq), row in events.items()
        }
        self._last_seq = {}
        for node_id, journal_id, seq in events:
            key = (node_id, journal_id)
            self._last_seq[key] = max(seq, self._last_seq.get(key, 0))

    def judge(self, client: str, changes: Sequence[RowChange]) -> None:
        """Check one transaction. `client` is the name of the process."""
        wrote_disconnect = False
        for change in changes:
            match change.table:
                case "leases" if change.old is None:  # `old` is None for an insert, and `new` is None for a delete
                    self._owner_of_lease[str(change.key[0])] = client
                case "node_sessions" if change.old is not None:
                    self._check_session(client, change)
                    wrote_disconnect |= change.became("disconnected_at")
                case "nodes" if change.new is None:
                    self._check_forgotten(str(change.key[0]))
                case "nodes" if change.old is not None:
                    self._check_node(client, change)
                case "commands":
                    self._check_command(client, change)
                case "node_events" if change.new is not None:
                    self._check_event(change)
                case "node_event_gaps" if change.new is not None:
                    self._check_gap(change.key, change.new["last_seq"])
                case "node_certs" if change.old is not None and change.old["revoked_at"] is not None:
                    if change.new is not None and change.moved("revoked_at"):
                        self._violations.add(
                            "revocations are permanent", f"{change.key[0]}: {change.old} -> {change.new}"
                        )
        if wrote_disconnect:
            # A node that is offline may still run its commands, so a disconnect must leave them as they are.
            command_changes = [change for change in changes if change.table == "commands"]
            if command_changes:
                text = f"{client} wrote a disconnect and, with it, {command_changes[0]}"
                self._violations.add("nothing is released by a disconnect", text)

    # One live session for each node, and only its gateway writes it

    def _check_session(self, client: str, change: RowChange) -> None:
        old, new = change.old, change.new
        if old is None or new is None:
            return
        node_id = change.key[0]
        if new["session_epoch"] < old["session_epoch"]:
            self._violations.add("epochs rise", f"{node_id}: {old} -> {new} by {client}")
        new_session = change.became("session_id") or change.became("gateway_id")
        if new_session and new["session_epoch"] <= old["session_epoch"]:
            self._violations.add("one live session per node", f"{node_id}: {old} -> {new} in one epoch, by {client}")
        if new_session:
            self._check_node_admitted(str(node_id), f"{node_id}: {old} -> {new} by {client}")
            self._check_certificate(new["cert_serial"], f"{node_id}: {old} -> {new} by {client}")
        changes_routing = any(change.moved(name) for name in ROUTING)
        if not changes_routing or not _is_gateway(client):
            return
        # The write must come from the new gateway if it starts a session, and otherwise from the session's gateway.
        holder = new["gateway_id"] if new["session_epoch"] > old["session_epoch"] else old["gateway_id"]
        if holder is None or self._owner_of_lease.get(holder) != client:
            text = f"{node_id}: {old} -> {new} was written by {client}, the holder is {holder}"
            self._violations.add("routing writes only by the holder", text)
        else:
            self._check_lease(holder, f"{node_id}: {old} -> {new}")

    def _check_node_admitted(self, node_id: str, detail: str) -> None:
        """Check that the node of a new session is not locked, revoked or forgotten."""
        node = self._ledger.row("nodes", node_id)
        if node is None:
            self._violations.add("a node that was forgotten gets no session", detail)
        elif node["revoked_at"] is not None:
            self._violations.add("a revoked node gets no session", detail)
        elif node["locked_at"] is not None and (
            node["locked_until"] is None or node["locked_until"] > self._violations.now_ms()
        ):
            self._violations.add("a locked node gets no session", detail)

    def _check_certificate(self, serial: str | None, detail: str) -> None:
        """Check the certificate of a new session. It has no row if a restore has lost it."""
        row = None if serial is None else self._ledger.row("node_certs", serial)
        for fault in ("revoked", "superseded"):
            if row is not None and row[f"{fault}_at"] is not None:
                self._violations.add(f"a {fault} certificate gets no session", f"{row}: {detail}")

    def _check_forgotten(self, node_id: str) -> None:
        unfinished = [
            key
            for key, row in self._ledger.rows["commands"].items()
            if row["node_id"] == node_id and row["state"] < TERMINAL_FROM
        ]
        if unfinished:
            self._violations.add("the commands of a forgotten node end with it", f"{node_id}: {unfinished}")

    def _check_lease(self, gateway_id: str, detail: str) -> None:
        lease = self._ledger.row("leases", gateway_id)
        now_ms = self._violations.now_ms()
        if lease is None or lease["retired_at"] is not None or lease["expires_at"] < now_ms:
            self._violations.add("a gateway without a lease routes nothing", f"{gateway_id} ({lease}) wrote {detail}")

    def _check_node(self, client: str, change: RowChange) -> None:
        old, new = change.old, change.new
        if old is None or new is None:
            return
        for name in GENERATIONS:
            if new[name] < old[name]:
                self._violations.add("generations only rise", f"{change.key[0]}: {old} -> {new} by {client}")
        marked_offline = (
            change.moved("state") and new["state"] in ("disconnected", "unreachable") and client.startswith("worker")
        )
        if marked_offline and self.outages.in_grace(self._monotonic_ms()):
            text = f"{client} marked {change.key[0]} {new['state']} ({new['state_reason']})"
            self._violations.add("no node is marked offline in the grace period after an outage", text)

    # A command ends once

    def _check_command(self, client: str, change: RowChange) -> None:
        old, new = change.old, change.new
        if new is None:
            return
        if old is not None and (old["state"], new["state"]) == (PENDING, DISPATCHED):
            now_ms = self._violations.now_ms()
            if new["not_after"] < now_ms:
                text = f"{change.key[0]}: {old} -> {new} by {client}"
                self._violations.add("nothing is sent after its deadline", text)
            # `asked_not_before` is the earliest start that the command's sender has requested.
            if (new["asked_not_before"] or 0) > now_ms:
                text = f"{change.key[0]}: {old} -> {new} by {client}, at {now_ms}"
                self._violations.add("a scheduled command is not sent early", text)
        if old is not None:
            if old["state"] >= TERMINAL_FROM and (change.moved("state") or change.moved("reason")):
                self._violations.add("a command ends once", f"{change.key[0]}: {old} -> {new} by {client}")
            # The one step back that is allowed: for example, a node has refused the command as BUSY.
            is_queued_again = (old["state"], new["state"]) == (DISPATCHED, PENDING)
            if new["state"] < old["state"] and not is_queued_again:
                self._violations.add("commands go forward", f"{change.key[0]}: {old} -> {new} by {client}")
        # Each delivery stores the session in which it is sent, and the number of the attempt.
        is_being_sent = new["session_epoch"] is not None and (change.moved("session_epoch") or change.moved("attempt"))
        if is_being_sent and _is_gateway(client):
            self._check_sender(client, new, f"{change.key[0]}: {old} -> {new}")

    def _check_sender(self, client: str, command: Values, detail: str) -> None:
        """Check that a command is sent in its node's current session, by the gateway that holds that session."""
        session = self._ledger.row("node_sessions", command["node_id"])
        if (
            session is not None
            and session["session_id"] == command["session_id"]
            and session["session_epoch"] == command["session_epoch"]
            and self._owner_of_lease.get(session["gateway_id"] or "") == client
        ):
            self._check_lease(session["gateway_id"], detail)
        else:
            text = f"{detail} by {client} while the row says {session}"
            self._violations.add("routing writes only by the holder", text)

    # Events: once, in order

    def _check_event(self, change: RowChange) -> None:
        node_id, journal_id, seq = change.key
        new = change.new
        assert new is not None
        first_position = self._event_positions.setdefault((node_id, new["event_id"]), (journal_id, seq))
        if first_position != (journal_id, seq):
            text = f"{node_id}: {new['event_id']} is stored as {first_position} and as {(journal_id, seq)}"
            self._violations.add("events are stored once", text)
        last_seq = self._last_seq.get((node_id, journal_id), 0)
        if seq <= last_seq:
            self._violations.add("events are stored in order", f"{node_id} {journal_id}: {seq} after {last_seq}")
        self._last_seq[node_id, journal_id] = max(last_seq, seq)
        self._seqs_ever_stored.setdefault((node_id, journal_id), set()).add(seq)
        self._ids_ever_stored.add((node_id, new["event_id"]))

    def _check_gap(self, key: tuple[str, str, int], last: int) -> None:
        """Check that every event in a gap was once stored.

        Daemons delete only acked events, so only a database restore may cause a gap.
        """
        node_id, journal_id, first = key
        sent = self.sent_events.get((node_id, journal_id), {})
        unstored_seqs = set(range(first, last + 1)) - self._seqs_ever_stored.get((node_id, journal_id), set())
        # The same event may have been stored under an earlier journal, so look for its id too.
        missing = {seq for seq in unstored_seqs if (node_id, sent.get(seq)) not in self._ids_ever_stored}
        if missing:
            text = f"{node_id} {journal_id}: {sorted(missing)} of the gap {first} to {last} were never stored"
            self._violations.add("no event is lost", text)
