"""Store daemons' facts in batches, and make the command transitions that need a session: dispatch, put-back, cancel.

These are typed wrappers of `queries/delivery.sql`. Facts are what nodes report, and are stored whichever session
brought them. Dispatch and put-back (requeueing a command that a busy node refused) compare epoch, session and gateway.

A command is *acked* once its node has acknowledged it. A *lane* is one of a session's command queues, and `seq` orders
commands or events. A *journal* is a node's own log of its events. An *outbox id* is the id for an event that a
statement writes if it ends a command.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, repeat
from operator import itemgetter
from typing import NamedTuple

from google.protobuf.message import DecodeError

from bettercompute.delivery.commands import CommandState, OutgoingCommand
from bettercompute.delivery.facts import EventRecord
from bettercompute.delivery.pauses import PASSING_KINDS
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_OUTPUT_BYTES
from bettercompute.session.gateway.hello_records import HeldCommand
from bettercompute.session.gateway.state_machine import DispatchDemand
from bettercompute.store import channels
from bettercompute.store.columns import columns
from bettercompute.store.database import Queries, Row
from bettercompute.store.errors import StatementFailed
from bettercompute.store.sessions import FencingToken, SessionKey

CONDITION_STATUSES: Mapping[int, str] = {1: "true", 2: "false", 3: "unknown"}
# The unit separator: no id, type, number or JSON text holds one.
COLUMN_SEPARATOR = "\x1f"
# A shorter chunk of output counts as this long, so that at most 4,096 chunks of a command are kept.
OUTPUT_PIECE_BYTES_MIN = 16
# The keys are numbers of `CommandState`: dispatched (the node has reported nothing yet), acked and running.
SEEN: Mapping[int, CommandState | None] = {2: None, 3: CommandState.ACKED, 4: CommandState.RUNNING}
"""Maps a command's stored state to the state that its node has already reported. Each delivery includes the latter."""


class MergedCommand(NamedTuple):
    """All reports on one command in a batch, merged: the highest state, and the states that the command passed.

    A tuple, because one is made for each update. The fields are the columns of the statement, in its order.
    """

    command_id: str
    node_id: str
    state: CommandState
    saw_acked: bool
    saw_running: bool
    reason: str
    """Never empty for a failure."""
    message: str
    result: bytes | None
    """Set only with a final state."""
    signature: bytes | None
    unauthenticated: bool
    """It came over a WebSocket session, whose TLS a proxy may terminate."""
    progress: bytes | None
    started_at_ms: int | None
    """When the effect began, by the node's report."""
    outbox_id: str
    """The id of its `command.finished` event, used only when this batch ends the command."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FactCounts:
    """The outcome of a batch, for metrics and notifications."""

    moved: int
    """Commands whose rows were updated."""
    backwards: int
    """Reports of an earlier state than the stored one."""
    late: int
    """Results for commands that had already ended, or that are unknown."""
    kinds: frozenset[str] = frozenset()
    """The kinds of the batch's commands, also of those that had ended before."""


class MergedStatus(NamedTuple):
    """The last status of a node in one batch. The fields are the columns of the statement, in its order."""

    node_id: str
    observed_generation: int
    applied_generation: int
    report: bytes | None = None
    """None: the node reported only an applied generation."""
    trust_version: int = 0
    approver_set_epoch: int | None = None
    approver_set_sha256: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ReceivedOutput:
    """A chunk of a running command's output."""

    node_id: str
    command_id: str
    offset: int
    data: bytes
    dropped_bytes: int
    attempt: int = 1

    @property
    def begins_run(self) -> bool:
        """Return whether this is the first chunk of a repeated run: all bytes before it, if any, were dropped."""
        return self.attempt > 1 and self.offset == self.dropped_bytes


class BusyCommand(NamedTuple):
    """A command that the daemon refused with the status BUSY, and how long to wait before it is sent again."""

    key: SessionKey
    command_id: str
    attempt: int
    back_off_ms: int
    outbox_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PutBackRow:
    """The outcome for a command that was refused BUSY."""

    state: CommandState
    """Pending or cancelled. A command that was acked or running stays so, and its session sends it again."""
    command: HeldCommand


async def store_command_facts(queries: Queries, commands: Sequence[MergedCommand], *, event_type: str) -> FactCounts:
    """Write a batch of facts, each command once."""
    row = await queries.fetch_one(
        "delivery.store_command_facts",
        event_type=event_type,
        **columns(
            commands,
            "command_ids",
            "node_ids",
            "states",
            "saw_acked",
            "saw_running",
            "reasons",
            "messages",
            "results",
            "signatures",
            "unauthenticated",
            "progresses",
            "started_at_ms",
            "outbox_ids",
        ),
    )
    assert row is not None
    return FactCounts(moved=row["moved"], backwards=row["backwards"], late=row["late"], kinds=frozenset(row["kinds"]))


@dataclass(frozen=True, slots=True, kw_only=True)
class MergedEvents:
    """A batch's events of one node and journal, ordered by seq. They have no gap up to `contiguous_seq`."""

    node_id: str
    journal_id: str
    events: tuple[EventRecord, ...]
    contiguous_seq: int


async def store_events(queries: Queries, batches: Sequence[MergedEvents]) -> dict[tuple[str, str], int]:
    """Write events, and return the highest acked seq by (node id, journal id).

    `batches` has one item per node and journal. Only a node's current journal gets an ack. In that journal, events
    after a gap are neither written nor acked.
    """
    events = chain.from_iterable(batch.events for batch in batches)
    # `recovered`: the event has survived a rollback of the journal, and is sent again under a new journal id.
    seqs, event_ids, types, occurred_at_ms, payloads, recovered = zip(*events, strict=True)
    # For each event, the number of its batch, counted from 1.
    batch_numbers = chain.from_iterable(
        repeat(str(number), len(batch.events)) for number, batch in enumerate(batches, 1)
    )
    rows = await queries.fetch(
        "delivery.store_events",
        **columns(
            [(batch.node_id, batch.journal_id, batch.events[0].seq, batch.contiguous_seq) for batch in batches],
            "node_ids",
            "journal_ids",
            "first_seqs",
            "last_seqs",
        ),
        batch_numbers=_joined_column(list(batch_numbers)),
        seqs=_joined_column(list(map(str, seqs))),
        event_ids=_joined_column(event_ids),
        types=_joined_column(types),
        occurred_at_ms=_joined_column(list(map(str, occurred_at_ms))),
        recovered=_joined_column(list(map(str, recovered))),
        payloads=_joined_column(payloads),
    )
    return {
        (row["node_id"], row["journal_id"]): row["acked_event_seq"]
        for row in rows
        if row["acked_event_seq"] is not None
    }


def _joined_column(values: Sequence[str]) -> str:
    """Join the values of one event column into a single string, to avoid passing an array.

    The driver checks whether each array element is itself an array, which would cost 3.5 µs per event.
    """
    joined = COLUMN_SEPARATOR.join(values)
    if joined.count(COLUMN_SEPARATOR) != len(values) - 1:
        raise StatementFailed("an event value contains the column separator", sqlstate="22023", constraint=None)
    return joined


async def store_statuses(queries: Queries, statuses: Sequence[MergedStatus]) -> None:
    """Write the last status of each node; generations and trust versions only rise."""
    reports = {
        status.node_id: decode_message(messages.StatusReport, status.report) for status in statuses if status.report
    }
    conditions = [
        (
            node_id,
            condition.type,
            CONDITION_STATUSES.get(condition.status, "unknown"),
            condition.reason,
            condition.message,
        )
        for node_id, report in reports.items()
        for condition in report.conditions
    ]
    await queries.execute(
        "delivery.store_statuses",
        **columns(
            statuses,
            "node_ids",
            "observed",
            "applied",
            "reports",
            "trust_versions",
            "approver_epochs",
            "approver_sha256s",
        ),
        **columns(
            conditions,
            "condition_node_ids",
            "condition_types",
            "condition_statuses",
            "condition_reasons",
            "condition_messages",
        ),
    )
    # Have a host's report verified at once, because somebody may be waiting for an instance or a GPU.
    # Other nodes' reports are verified in batches, at the next interval.
    if any(map(_comes_from_host, reports.values())):
        await queries.execute("outbox.notify", channel=channels.HOST_REPORTS, payload="")


def _comes_from_host(report: messages.StatusReport) -> bool:
    """Return whether a report comes from a host. It is only a hint, so its signature need not be verified."""
    if report.instances or report.HasField("volume_storage"):
        return True
    try:
        capacity = messages.AttestedReportBody.FromString(report.attested.body).room
        return bool(capacity.devices)  # a host without instances may still offer GPUs
    except DecodeError:
        return False


async def store_output(queries: Queries, pieces: Sequence[ReceivedOutput]) -> None:
    """Write chunks of live output. About the last 64 KiB of each command's latest run are kept."""
    # If a command has started over, drop the output of its earlier runs: first the stored chunks, then this batch's.
    run_start_indexes = {
        (chunk.command_id, chunk.node_id): index for index, chunk in enumerate(pieces) if chunk.begins_run
    }
    if run_start_indexes:
        await queries.execute("delivery.drop_output", **columns(sorted(run_start_indexes), "command_ids", "node_ids"))
    latest_run = [
        chunk
        for index, chunk in enumerate(pieces)
        if index >= run_start_indexes.get((chunk.command_id, chunk.node_id), 0)
    ]
    await queries.execute(
        "delivery.store_output",
        **columns(
            [(chunk.command_id, chunk.node_id, chunk.offset, chunk.data, chunk.dropped_bytes) for chunk in latest_run],
            "command_ids",
            "node_ids",
            "offsets",
            "pieces",
            "dropped",
        ),
    )
    await queries.execute(
        "delivery.trim_output",
        command_ids=sorted({chunk.command_id for chunk in latest_run}),
        kept_bytes=MAX_OUTPUT_BYTES,
        piece_bytes_min=OUTPUT_PIECE_BYTES_MIN,
    )


async def dispatch(
    queries: Queries, demands: Sequence[DispatchDemand], *, lease: FencingToken
) -> dict[str, list[OutgoingCommand]]:
    """Claim as many commands as the sessions can take, in one statement. Return them by node, in seq order."""
    # Each demand has the set of command kinds that its session may get (None: all). A fleet has few different sets,
    # so each is sent once, and the lanes name it by its number.
    kind_sets = dict.fromkeys(demand.kinds for demand in demands if demand.kinds is not None)
    kind_set_numbers = {kinds: number for number, kinds in enumerate(kind_sets, 1)}
    lane_demands = [
        (
            demand.node_id,
            demand.session_id,
            demand.epoch,
            lane.lane,
            lane.pending,  # how many pending commands the lane can take
            None if demand.kinds is None else kind_set_numbers[demand.kinds],
            demand.signed_only,  # a WebSocket session gets only signed commands
        )
        for demand in demands
        for lane in demand.lanes
    ]
    # Commands that a session has held back earlier, and that go out before the pending ones.
    held = [(demand.node_id, command_id) for demand in demands for lane in demand.lanes for command_id in lane.held]
    rows = await queries.fetch(
        "delivery.dispatch",
        **columns(
            lane_demands,
            "node_ids",
            "session_ids",
            "session_epochs",
            "lanes",
            "pending_limits",
            "kind_set_numbers",
            "signed_only",
        ),
        kind_sets=[",".join(sorted(kinds)) for kinds in kind_sets],
        **columns(held, "held_node_ids", "held_ids"),
        passing_kinds=list(PASSING_KINDS),  # these are sent even while all dispatch is paused
        gateway_id=lease.gateway_id,
        lease_token=lease.token,
    )
    claimed: dict[str, list[OutgoingCommand]] = {}
    for row in sorted(rows, key=itemgetter("seq")):
        claimed.setdefault(row["node_id"], []).append(
            OutgoingCommand(
                command_id=row["id"],
                kind=row["kind"],
                lane=row["lane"],
                seq=row["seq"],
                attempt=row["attempt"],
                seen=SEEN[row["state"]],
                body=row["body"],
                signature=row["signature"] or b"",
                batch_approval=row["batch_approval"] or b"",
                batch_proof=row["batch_proof"] or b"",
            )
        )
    return claimed


async def marked(queries: Queries, keys: Sequence[SessionKey]) -> dict[str, list[HeldCommand]]:
    """Return the commands that were dispatched to these sessions and not acked yet, by node and in seq order."""
    rows = await queries.fetch(
        "delivery.marked",
        **columns(keys, "node_ids", "session_ids", "session_epochs"),
    )
    found: dict[str, list[HeldCommand]] = {}
    for row in rows:
        found.setdefault(row["node_id"], []).append(_held(row))
    return found


async def put_back(
    queries: Queries, busy: Sequence[BusyCommand], *, lease: FencingToken, event_type: str
) -> dict[str, PutBackRow]:
    """Requeue commands that were refused BUSY, or end them if a cancel was requested. Return the changed ones by id."""
    rows = await queries.fetch(
        "delivery.put_back",
        **columns(
            [(item.command_id, *item.key, item.attempt, item.back_off_ms, item.outbox_id) for item in busy],
            "command_ids",
            "node_ids",
            "session_ids",
            "session_epochs",
            "attempts",
            "back_offs_ms",
            "outbox_ids",
        ),
        event_type=event_type,
        gateway_id=lease.gateway_id,
        lease_token=lease.token,
    )
    return {row["id"]: PutBackRow(state=CommandState(row["state"]), command=_held(row)) for row in rows}


def _held(row: Row) -> HeldCommand:
    return HeldCommand(command_id=row["id"], kind=row["kind"], lane=row["lane"], seq=row["seq"], signed=row["signed"])


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingWork:
    """Work that waits for nodes, apart from commands that can be sent now: cancellations and scheduled commands."""

    cancels: tuple[tuple[str, str, str], ...]
    """Node id, command id and reason of each cancel of a command in flight."""
    due_in_ms: Mapping[str, int]
    """How soon the next pending command of a node falls due."""


async def pending_work(queries: Queries, node_ids: Sequence[str], *, ahead_ms: int) -> PendingWork:
    """Return the cancellations for these nodes, and when their next command is due if that is within `ahead_ms`."""
    rows = await queries.fetch("delivery.pending_work", node_ids=list(node_ids), ahead_ms=ahead_ms)
    return PendingWork(
        cancels=tuple(
            (row["node_id"], row["cancelled_id"], row["cancel_reason"] or "")
            for row in rows
            if row["cancelled_id"] is not None
        ),
        due_in_ms={row["node_id"]: row["due_in_ms"] for row in rows if row["due_in_ms"] is not None},
    )


async def nodes_with_work(queries: Queries, *, gateway_id: str, ahead_ms: int) -> list[str]:
    """Return this gateway's nodes for which a command or a cancellation is due now or within `ahead_ms`.

    This poll covers lost notifications.
    """
    rows = await queries.fetch("delivery.nodes_with_work", gateway_id=gateway_id, ahead_ms=ahead_ms)
    return [row["node_id"] for row in rows]


async def expire(
    queries: Queries, *, outbox_ids: Sequence[str], event_type: str, message: str, message_unsure: str
) -> list[tuple[str, str]]:
    """End pending commands whose deadline has passed, at most one per outbox id; return (node id, command id).

    `message_unsure` is for commands that may have started, because one of their deliveries was never answered.
    """
    rows = await queries.fetch(
        "delivery.expire",
        batch=len(outbox_ids),
        outbox_ids=list(outbox_ids),
        event_type=event_type,
        message=message,
        message_unsure=message_unsure,
    )
    return [(row["node_id"], row["id"]) for row in rows]
