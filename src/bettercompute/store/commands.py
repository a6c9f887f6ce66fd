"""Enqueue, list and cancel commands. `store.delivery` has the gateways' side.

A *batch*, or *run*, is the commands that one request has created. A command is *in flight* from when it is sent to its
node until it ends. A *lane* is one of a node's queues, whose commands are delivered in the order of their `seq`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from bettercompute.delivery.commands import IN_FLIGHT, CommandState
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import channels, json_columns, notifications
from bettercompute.store.database import Queries, Row, Transaction

CANCELLED_REASON = "cancelled"
# A page of a listing ends once the results on it have this many bytes: the API holds the whole page in memory.
PAGE_BYTES_MAX = 8 << 20
# Sorts after every id.
NEWEST = "\uffff"


@dataclass(frozen=True, slots=True, kw_only=True)
class NewCommand:
    """A command to enqueue. `body` repeats `command_id`, `node_id`, `seq` and other fields in signed form."""

    command_id: str
    """UUIDv7. Lists are ordered by it."""
    node_id: str
    kind: str
    lane: int
    seq: int
    """From `allocate_seqs`."""
    body: bytes
    created_by: str
    not_after_ms: int
    timeout_ms: int
    not_before_ms: int | None = None
    """The earliest time at which dispatch may send the command. Never before `asked_not_before_ms`."""
    asked_not_before_ms: int | None = None
    """The earliest time in the signed body. None: at once."""
    payload: Mapping[str, Any] = field(default_factory=dict)
    """The payload to show to users."""
    signature: bytes | None = None
    signed_under: str | None = None
    """Identifies the root of trust for commands under which the signature was made."""
    batch_id: str | None = None
    batch_approval: bytes | None = None
    """For a destructive kind: the serialized approval of its batch."""
    batch_proof: bytes | None = None
    """The serialized proof that the command belongs to the approved batch."""
    attested: bool = False
    """The node must sign the result."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """A command without its signed bytes. `overdue`: it is in flight past its deadline, and its result is unknown."""

    command_id: str
    node_id: str
    kind: str
    lane: int
    seq: int
    batch_id: str | None
    payload: Mapping[str, Any]
    state: CommandState
    created_at_ms: int
    created_by: str
    not_before_ms: int | None
    """The earliest time at which dispatch may send it. A back-off moves it, and so does a pending approval."""
    asked_not_before_ms: int | None
    """The earliest time that the operator asked for, as in the signed body. None: at once."""
    not_after_ms: int
    timeout_ms: int
    session_epoch: int | None
    session_id: str | None
    attempt: int
    busy_count: int
    """How often the node has refused it as BUSY."""
    sent_boot_id: str | None
    """The node's boot id when it was last sent."""
    cancel_requested_at_ms: int | None
    cancel_requested_by: str | None
    cancel_reason: str | None
    dispatched_at_ms: int | None
    acked_at_ms: int | None
    running_at_ms: int | None
    started_at_ms: int | None
    finished_at_ms: int | None
    progress: bytes | None
    """A serialized CommandProgress."""
    reason: str
    message: str
    result: bytes | None
    """The serialized result message of the kind."""
    unauthenticated: bool
    """The node's last update came over a WebSocket. Only `attestation` can then vouch for it."""
    attestation: str
    """The status of the node's signature on the result: a `pki.attestation.Attestation`."""
    attestation_reason: str
    overdue: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandStatus:
    """The state of one command, for waiting clients."""

    command_id: str
    node_id: str
    state: CommandState
    reason: str
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedBody:
    """A command's body with the control plane's signature, and its result with the node's signature."""

    node_id: str
    body: bytes
    signature: bytes | None
    result: bytes | None
    update_signature: bytes | None


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputPiece:
    """A chunk of live output. `dropped_bytes` is the number of bytes that were lost just before it."""

    output_offset: int
    data: bytes
    dropped_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputUpdate:
    """New output chunks of a command, and its serialized CommandProgress."""

    command_id: str
    kind: str
    progress: bytes | None
    pieces: tuple[OutputPiece, ...]


class CancelOutcome(StrEnum):
    """The result of a request to cancel."""

    CANCELLED = "cancelled"
    """The command was pending and has ended."""
    REQUESTED = "requested"
    """The command is in flight. The daemon gets the request and decides."""
    TOO_LATE = "too-late"
    """The command had ended before."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchCounts:
    """The commands of one run, counted by state. Kind and creator are those of its first command."""

    batch_id: str
    kind: str
    created_by: str
    created_at_ms: int
    counts: Mapping[CommandState, int]
    purpose: str = ""
    is_step: bool = False
    """The batch is an inner step of a rollout. Lists normally show the rollout instead."""
    ends_page: bool = False
    """Older batches may follow."""


async def allocate_seqs(queries: Queries, *, count: int) -> list[int]:
    """Return new sequence numbers in rising order. The signed bodies contain them."""
    return sorted(row["seq"] for row in await queries.fetch("commands.allocate_seqs", count=count))


async def enqueue(transaction: Transaction, commands: Sequence[NewCommand]) -> None:
    """Insert commands, and notify the gateways of their nodes after the commit.

    Refuses with NOT_FOUND if one of the nodes does not exist.
    """
    if not commands:
        return
    rows = await transaction.fetch("commands.insert", **_columns(commands))
    missing = sorted({command.node_id for command in commands} - {row["node_id"] for row in rows})
    if missing:
        raise refuse(Reason.NOT_FOUND, f"no node {', '.join(missing[:10])}: `nodes list` shows all nodes")
    nodes_by_channel: dict[str, list[str]] = {}
    for command in commands:
        can_be_sent_now = command.not_before_ms is None
        channel = channels.COMMANDS if can_be_sent_now else channels.DISPATCH
        nodes_by_channel.setdefault(channel, []).append(command.node_id)
    notifications.notify_after_commit(transaction, nodes_by_channel)


async def notify_dispatch(queries: Queries, *, node_ids: Sequence[str]) -> None:
    """Notify the gateways that a command or a cancellation is waiting for these nodes."""
    payloads = channels.payloads(node_ids)
    if payloads:
        await queries.execute("commands.notify", channel=channels.DISPATCH, payloads=payloads)


async def notify_finished(queries: Queries, *, command_ids: Sequence[str]) -> None:
    """Notify waiting clients that these commands have ended."""
    payloads = channels.payloads(command_ids)
    if payloads:
        await queries.execute("commands.notify", channel=channels.FINISHED, payloads=payloads)


async def get(queries: Queries, *, command_id: str) -> Command | None:
    """Return one command."""
    found = await get_many(queries, command_ids=[command_id])
    return found[0] if found else None


async def delete_finished(queries: Queries, *, command_id: str) -> None:
    """Delete a command that has ended, and that has no live output."""
    await queries.execute("commands.delete_finished", command_id=command_id)


async def get_many(queries: Queries, *, command_ids: Sequence[str]) -> list[Command]:
    """Return those of these commands that exist, ordered by id."""
    return [_command(row) for row in await queries.fetch("commands.get", command_ids=list(command_ids))]


async def list_page(
    queries: Queries,
    *,
    before: str = NEWEST,
    page_size: int,
    node_ids: Sequence[str] | None = None,
    kind: str | None = None,
    states: Sequence[CommandState] | None = None,
) -> list[Command]:
    """Return the next older commands before the id `before`, newest first. `node_ids` None: of any node."""
    filters: dict[str, Any] = {
        "before": before,
        "page_size": page_size,
        "page_bytes": PAGE_BYTES_MAX,
        "kind": kind,
        "states": None if states is None else [int(state) for state in states],
    }
    if node_ids is None:
        rows = await queries.fetch("commands.list", **filters)
    else:
        rows = await queries.fetch("commands.list_of_nodes", node_ids=list(node_ids), **filters)
    return [_command(row) for row in rows]


async def list_batch(
    queries: Queries,
    *,
    batch_id: str,
    after: str = "",
    page_size: int,
    node_id: str | None = None,
    kind: str | None = None,
    states: Sequence[CommandState] | None = None,
) -> list[Command]:
    """Return the next commands of a batch after the id `after`, ordered by id."""
    rows = await queries.fetch(
        "commands.list_of_batch",
        batch_id=batch_id,
        after=after,
        page_size=page_size,
        page_bytes=PAGE_BYTES_MAX,
        node_id=node_id,
        kind=kind,
        states=None if states is None else [int(state) for state in states],
    )
    return [_command(row) for row in rows]


def may_have_next(page: Sequence[Command], *, page_size: int) -> bool:
    """Return whether more commands may follow a page of `list_page` or `list_batch`."""
    return len(page) == page_size or sum(len(command.result or b"") for command in page) >= PAGE_BYTES_MAX


async def states(queries: Queries, *, command_ids: Sequence[str]) -> list[CommandStatus]:
    """Return the states of these commands, ordered by id."""
    return [_state(row) for row in await queries.fetch("commands.states", command_ids=list(command_ids))]


async def nodes_of_batch(queries: Queries, *, batch_id: str) -> list[str]:
    """Return the nodes of a batch."""
    return [row["node_id"] for row in await queries.fetch("commands.nodes_of_batch", batch_id=batch_id)]


async def newest_batches(
    queries: Queries, *, before: str = NEWEST, page_size: int, with_steps: bool = True
) -> list[BatchCounts]:
    """Return the next older batches before the id `before`, newest first.

    Without `with_steps`, the inner steps of rollouts are skipped. The query visits a limited number of batches. The
    last one that it visits is returned with `ends_page` even if it is such a step, as the cursor for the next page.
    """
    rows = await queries.fetch(
        "commands.newest_batches", before=before, page_size=page_size, with_steps=with_steps, visits_max=40 * page_size
    )
    return [
        BatchCounts(
            batch_id=row["batch_id"],
            kind=row["kind"],
            created_by=row["created_by"],
            created_at_ms=row["created_at_ms"],
            counts={CommandState(int(state)): count for state, count in json_columns.decode(row["counts"]).items()},
            purpose=row["purpose"],
            is_step=row["is_step"],
            ends_page=row["ends_page"],
        )
        for row in rows
    ]


async def states_of_batch(
    queries: Queries, *, batch_id: str, after: str = "", page_size: int | None = None
) -> list[CommandStatus]:
    """Return the states of a batch's commands after the id `after`, ordered by id. `page_size` None: all."""
    rows = await queries.fetch("commands.states_of_batch", batch_id=batch_id, after=after, page_size=page_size)
    return [_state(row) for row in rows]


def _state(row: Row) -> CommandStatus:
    return CommandStatus(
        command_id=row["command_id"],
        node_id=row["node_id"],
        state=CommandState(row["state"]),
        reason=row["reason"],
        message=row["message"],
    )


async def signed_body(queries: Queries, *, command_id: str) -> SignedBody | None:
    """Return a command's body and result, each with its signature."""
    return (await signed_bodies(queries, command_ids=[command_id])).get(command_id)


async def signed_bodies(queries: Queries, *, command_ids: Sequence[str]) -> dict[str, SignedBody]:
    """Return `signed_body` for those of these commands that exist."""
    rows = await queries.fetch("commands.signed_body", command_ids=list(command_ids))
    return {row["id"]: SignedBody(**{name: row[name] for name in SignedBody.__dataclass_fields__}) for row in rows}


async def output(queries: Queries, *, command_id: str, from_offset: int = 0, page_size: int = 100) -> list[OutputPiece]:
    """Return the next chunks of a command's output."""
    rows = await queries.fetch("commands.output", command_id=command_id, from_offset=from_offset, page_size=page_size)
    return [OutputPiece(**{name: row[name] for name in OutputPiece.__dataclass_fields__}) for row in rows]


async def output_of_batch(
    queries: Queries, *, batch_id: str, from_offsets: Mapping[str, int], page_size: int = 20
) -> list[OutputUpdate]:
    """Return the progress and the next output chunks of these commands of a batch, ordered by id."""
    rows = await queries.fetch(
        "commands.output_of_batch",
        batch_id=batch_id,
        command_ids=list(from_offsets),
        from_offsets=list(from_offsets.values()),
        page_size=page_size,
    )
    # (kind, progress, chunks) by command id.
    found: dict[str, tuple[str, bytes | None, list[OutputPiece]]] = {}
    for row in rows:
        *_, chunks = found.setdefault(row["command_id"], (row["kind"], row["progress"], []))
        if row["output_offset"] is not None:
            chunks.append(OutputPiece(**{name: row[name] for name in OutputPiece.__dataclass_fields__}))
    return [
        OutputUpdate(command_id=command_id, kind=kind, progress=progress, pieces=tuple(chunks))
        for command_id, (kind, progress, chunks) in found.items()
    ]


async def request_cancel(
    transaction: Transaction,
    *,
    command_ids: Sequence[str],
    requested_by: str,
    reason: str = "",
    draw_id: Callable[[], str],
    event_type: str,
    only_unacked: bool = False,
) -> Mapping[str, CancelOutcome]:
    """Cancel pending commands, and ask the daemons to stop those in flight. Return the outcome for each.

    With `only_unacked`, commands that their nodes have acknowledged keep running, and their outcome is `TOO_LATE`.
    `draw_id` returns ids for the events of type `event_type` that announce the cancelled commands.
    """
    rows = await transaction.fetch("commands.lock", command_ids=list(command_ids))
    pending = [row["command_id"] for row in rows if row["state"] == CommandState.PENDING]
    cancellable_states = {CommandState.DISPATCHED} if only_unacked else IN_FLIGHT
    in_flight = [row["command_id"] for row in rows if row["state"] in cancellable_states]
    request = {"requested_by": requested_by, "cancel_reason": reason}
    if pending:
        await transaction.execute(
            "commands.cancel_pending",
            command_ids=pending,
            outbox_ids=[draw_id() for _ in pending],
            event_type=event_type,
            end_reason=CANCELLED_REASON,
            message=f"cancelled by {requested_by} before it was sent",
            **request,
        )
        await notify_finished(transaction, command_ids=pending)
        await transaction.execute("outbox.notify", channel=channels.OUTBOX, payload="")
    if in_flight:
        await transaction.execute("commands.request_cancel", command_ids=in_flight, **request)
        nodes = {row["command_id"]: row["node_id"] for row in rows}
        await notify_dispatch(transaction, node_ids=[nodes[command_id] for command_id in in_flight])
    return {
        **dict.fromkeys(command_ids, CancelOutcome.UNKNOWN),  # each later line overrides the earlier ones
        **{row["command_id"]: CancelOutcome.TOO_LATE for row in rows},
        **dict.fromkeys(pending, CancelOutcome.CANCELLED),
        **dict.fromkeys(in_flight, CancelOutcome.REQUESTED),
    }


def _columns(commands: Sequence[NewCommand]) -> dict[str, list[Any]]:
    return {
        "ids": [command.command_id for command in commands],
        "node_ids": [command.node_id for command in commands],
        "kinds": [command.kind for command in commands],
        "lanes": [command.lane for command in commands],
        "seqs": [command.seq for command in commands],
        "batch_ids": [command.batch_id for command in commands],
        "bodies": [command.body for command in commands],
        "signatures": [command.signature for command in commands],
        "signed_unders": [command.signed_under for command in commands],
        "batch_approvals": [command.batch_approval for command in commands],
        "batch_proofs": [command.batch_proof for command in commands],
        "payloads": [json_columns.encode(command.payload) for command in commands],
        "created_bys": [command.created_by for command in commands],
        "not_befores_ms": [command.not_before_ms for command in commands],
        "asked_not_befores_ms": [command.asked_not_before_ms for command in commands],
        "not_afters_ms": [command.not_after_ms for command in commands],
        "timeouts_ms": [command.timeout_ms for command in commands],
        "attestations": ["expected" if command.attested else "none" for command in commands],
    }


def _command(row: Row) -> Command:
    plain = {name: row[name] for name in Command.__dataclass_fields__ if name not in {"payload", "state"}}
    return Command(**plain, payload=json_columns.decode(row["payload"]), state=CommandState(row["state"]))
