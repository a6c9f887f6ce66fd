"""Session rows (node_sessions): the reads and writes of the Hello transaction, liveness and disconnects.

These are typed wrappers of `queries/sessions.sql`. They read facts for the pure rules and write the resulting plans.
They decide nothing.

A *Hello* is the message with which a node opens a session on a gateway. Its *plan* is the set of writes that the rules
have decided on. A gateway's *lease* is its expiring right to serve sessions. A *fenced* write has no effect once the
lease is lost or the session is replaced. `draw_id` returns a new id for an outbox event.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.desired_state import StoredSpec
from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason
from bettercompute.session.gateway.hello_records import (
    CertificateFacts,
    ConditionChange,
    GatewayFacts,
    HelloEvent,
    HelloFacts,
    HelloPlan,
    KnownBoot,
    NodeFacts,
    RefusalWrites,
    RowValues,
    SessionRow,
)
from bettercompute.session.in_flight import CommandInFlight
from bettercompute.session.liveness import FlushRow
from bettercompute.session.node_locks import Lock, Revocation
from bettercompute.store import channels
from bettercompute.store.columns import columns
from bettercompute.store.database import Queries, Row

# Maps the protocol's AgentRole to its name in the database.
ROLE_NAMES: Mapping[int, str] = {1: "node", 2: "site", 3: "ramdisk", 4: "storage"}
ROLE_NUMBERS: Mapping[str, int] = {name: number for number, name in ROLE_NAMES.items()}


HELLO_STATEMENTS = (
    "sessions.try_lock_for_hellos",
    "sessions.hello_facts",
    "sessions.apply_hello",
    "sessions.newer_specs",
)
"""The statements that open a session. With all arguments NULL they write nothing, so they can warm up a connection."""


@dataclass(frozen=True, slots=True)
class FencingToken:
    """A gateway's id and its lease token. A fenced statement writes only while that lease is valid."""

    gateway_id: str
    token: str


class SessionKey(NamedTuple):
    """Identifies one session of a node. Every fenced write compares it with the node's row."""

    node_id: str
    session_id: str
    epoch: int


class Disconnect(NamedTuple):
    """One session's end."""

    key: SessionKey
    reason: str
    outbox_id: str
    """The id of its event."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HelloLookup:
    """What to read for one Hello."""

    certificate: CertificateFacts
    """The parsed client certificate."""
    gateway: GatewayFacts
    reported_ids: Sequence[str]
    """The commands whose results the Hello brings. They are locked together with those in flight."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HelloWrites:
    """What to write for one accepted Hello."""

    plan: HelloPlan
    events: Sequence[HelloEvent]
    """The plan's own events, and one for each command that it ends."""
    finished: Sequence[str]
    """The ids of the commands that this Hello ends."""


class _CommandChange(NamedTuple):
    """What a Hello writes for one command that was in flight. `_plan_arguments` relies on the order of the fields."""

    command_id: str
    new_attempt: int | None = None
    end_state: CommandState | None = None
    end_reason: str | None = None
    end_message: str | None = None
    is_held_back: bool = False


def lease_lost() -> Unavailable:
    """Return the error for a write that was rejected because the gateway has lost its lease."""
    return Unavailable("the gateway's lease is not held any more: nothing was written", reason=Reason.FENCED)


async def lock_for_hello(transaction: Queries, *, lease: FencingToken, node_id: str) -> bool:
    """Lock the node's session row; return whether there is one. Raises Unavailable when the lease is not held."""
    row = await transaction.fetch_one(
        "sessions.lock_for_hello", node_id=node_id, gateway_id=lease.gateway_id, lease_token=lease.token
    )
    if row is not None and not row["lease_held"]:
        raise lease_lost()
    return row is not None


async def try_lock_for_hellos(transaction: Queries, *, node_ids: Sequence[str], lock_timeout_ms: int) -> frozenset[str]:
    """Lock sessions, nodes and commands in flight without waiting. Return the nodes that got all their locks.

    The rest of the transaction waits `lock_timeout_ms` for any other lock, and then raises `LockNotAvailable`.
    """
    [row] = await transaction.fetch("sessions.try_lock_for_hellos", node_ids=node_ids, lock_timeout_ms=lock_timeout_ms)
    return frozenset(row["node_ids"])


async def read_hello(
    transaction: Queries,
    *,
    lease: FencingToken,
    certificate: CertificateFacts,
    gateway: GatewayFacts,
    reported_ids: Sequence[str],
) -> HelloFacts:
    """Like `read_hellos`, for one Hello."""
    lookup = HelloLookup(certificate=certificate, gateway=gateway, reported_ids=reported_ids)
    [facts] = await read_hellos(transaction, [lookup], lease=lease)
    return facts


async def read_hellos(transaction: Queries, lookups: Sequence[HelloLookup], *, lease: FencingToken) -> list[HelloFacts]:
    """Read everything that decides each Hello. The caller has locked the session rows.

    Raises Unavailable when the lease is not held.
    """
    arguments = [
        {
            "node_id": lookup.certificate.node_id,
            "cert_serial": lookup.certificate.serial,
            "reported_ids": lookup.reported_ids,
            "gateway_id": lease.gateway_id,
            "lease_token": lease.token,
        }
        for lookup in lookups
    ]
    rows = await transaction.fetch_each("sessions.hello_facts", arguments)
    if not all(row["lease_held"] for row in rows):
        raise lease_lost()
    return [_hello_facts(row, lookup) for row, lookup in zip(rows, lookups, strict=True)]


def _hello_facts(row: Row, lookup: HelloLookup) -> HelloFacts:
    allowed_kinds = row["allowed_kinds"]
    lock = revocation = None
    if row["locked_by"] is not None:
        lock = Lock(by=row["locked_by"], reason=row["lock_reason"], until_ms=row["locked_until_ms"])
    if row["revoked_by"] is not None:
        revocation = Revocation(by=row["revoked_by"], reason=row["revoked_reason"])
    return HelloFacts(
        now_ms=row["now_ms"],
        certificate=replace(
            lookup.certificate,
            recorded=row["certificate_recorded"],
            revocation_reason=row["revocation_reason"],
            generation=row["certificate_generation"] or 0,
            superseded=row["certificate_superseded"],
            used=row["certificate_used"],
            allowed_kinds=None if allowed_kinds is None else frozenset(allowed_kinds),
        ),
        gateway=lookup.gateway,
        row=_session_row(row) if row["joined"] else None,
        node=NodeFacts(
            identity_generation=row["identity_generation"] or 0,
            spec_generation=row["spec_generation"] or 0,
            spec_sha256=row["spec_sha256"] or b"",
            conditions=frozenset(row["conditions"]),
            lock=lock,
            revocation=revocation,
            tenant_controlled=bool(row["tenant_controlled"]),
        ),
        commands=tuple(map(_command_in_flight, row["commands"])),
        inventory_hashes=dict(row["sections"]),
        paused_kinds=frozenset(row["paused_kinds"]),
        restored_ids=frozenset(row["restored_ids"]),  # commands that wait for a person after a database restore
    )


def _session_row(row: Row) -> SessionRow:
    return SessionRow(
        gateway_id=row["gateway_id"] or "",
        session_id=row["session_id"] or "",
        session_epoch=row["session_epoch"],
        boot_id=row["boot_id"] or "",
        # `forked`: that boot's Hello showed that the machine was cloned, or its disk restored.
        recent_boots=tuple(
            KnownBoot(boot_id=boot["boot_id"], seen_at_ms=boot["seen_ms"], forked=boot["forked"])
            for boot in json.loads(row["recent_boots"])
        ),
        journal_id=row["journal_id"] or "",
        hello_nonce=row["hello_nonce"] or b"",
        role=ROLE_NUMBERS.get(row["role"] or "", 0),
        daemon_version=row["daemon_version"] or "",
        trust_version=row["trust_version"],
        acked_event_seq=row["acked_event_seq"],
        heartbeat_interval_ms=row["heartbeat_interval_ms"],
        duplicate_hellos=row["duplicate_hellos"],
        duplicate_since_ms=row["duplicate_since_ms"],
        last_seen_ms=row["last_seen_ms"],
        disconnected_at_ms=row["disconnected_at_ms"],
        peer_address=row["peer_address"] or "",
    )


def _command_in_flight(command: tuple[Any, ...]) -> CommandInFlight:
    command_id, kind, lane, seq, state, attempt, sent_boot_id, cancel_requested, body, signature, *approval = command
    batch_approval, batch_proof = approval
    return CommandInFlight(
        command_id=command_id,
        kind=kind,
        lane=lane,
        seq=seq,
        state=CommandState(state),
        attempt=attempt,
        sent_boot_id=sent_boot_id or "",
        cancel_requested=cancel_requested,
        body=body,
        signature=signature or b"",
        batch_approval=batch_approval or b"",
        batch_proof=batch_proof or b"",
    )


async def apply_hello(
    transaction: Queries,
    plan: HelloPlan,
    *,
    lease: FencingToken,
    events: Sequence[HelloEvent],
    finished: Sequence[str],
    draw_id: Callable[[], str],
) -> None:
    """Like `apply_hellos`, for one Hello."""
    writes = HelloWrites(plan=plan, events=events, finished=finished)
    await apply_hellos(transaction, [writes], lease=lease, draw_id=draw_id)


async def apply_hellos(
    transaction: Queries, hellos: Sequence[HelloWrites], *, lease: FencingToken, draw_id: Callable[[], str]
) -> None:
    """Write plans in one round trip. `delivery.store_command_facts` writes the command results that Hellos bring.

    Raises Unavailable when the lease is not held any more: the transaction must be rolled back.
    """
    arguments = [_plan_arguments(writes, lease=lease, draw_id=draw_id) for writes in hellos]
    # The statement returns no row if the lease is lost.
    if len(await transaction.fetch_each("sessions.apply_hello", arguments)) < len(hellos):
        raise lease_lost()


def _plan_arguments(writes: HelloWrites, *, lease: FencingToken, draw_id: Callable[[], str]) -> dict[str, Any]:
    plan = writes.plan
    notices = [(channels.FINISHED, payload) for payload in channels.payloads(writes.finished)]
    if writes.finished:
        notices.append((channels.OUTBOX, telemetry.EVENT_COMMAND_FINISHED))
    if plan.wake_nodes:  # the controllers of specs and inventories have work for this node
        notices.append((channels.NODES, plan.node_id))
    commands = _command_changes(plan)
    return dict(
        node_id=plan.node_id,
        lease_token=lease.token,
        **_row_arguments(plan.row),
        **columns(commands, "command_ids", "attempts", "end_states", "end_reasons", "end_messages", "held_back"),
        **_announcement_arguments(plan.conditions, writes.events, notices, draw_id=draw_id),
        observed_generation=plan.observed_generation,
        applied_generation=plan.applied_generation,
        first_use=plan.first_use,  # of the node's certificate, which supersedes the older ones of its generation
        **columns(plan.capability_labels.items(), "capability_labels", "label_values"),
        **columns(plan.inventory_hashes.items(), "sections", "section_hashes"),
        gap_first_seq=None if plan.event_gap is None else plan.event_gap.first_seq,
        gap_last_seq=None if plan.event_gap is None else plan.event_gap.last_seq,
    )


def _command_changes(plan: HelloPlan) -> list[_CommandChange]:
    """Return what becomes of the commands that were in flight: they end, are resent, or are held back."""
    resent_attempts = {command.command_id: command.attempt for command in plan.replay.resent}
    held_back_ids = {command.command_id for command in plan.replay.held}
    ended = [
        _CommandChange(end.command_id, end_state=end.state, end_reason=end.reason, end_message=end.message)
        for end in plan.replay.ends
    ]
    still_in_flight = [
        _CommandChange(
            command_id, new_attempt=resent_attempts.get(command_id), is_held_back=command_id in held_back_ids
        )
        for command_id in plan.replay.in_flight
    ]
    return ended + still_in_flight


def _row_arguments(values: RowValues) -> dict[str, Any]:
    """Return the statement's arguments for the node_sessions row, named like the fields of `RowValues`."""
    boots = [
        {"boot_id": boot.boot_id, "seen_ms": boot.seen_at_ms, "forked": boot.forked} for boot in values.recent_boots
    ]
    return {
        **{name: getattr(values, name) for name in RowValues.__slots__},
        "recent_boots": json.dumps(boots),
        "driver_methods": json.dumps(values.driver_methods) if values.driver_methods else None,
        "hello_nonce": values.hello_nonce or None,
        "role": ROLE_NAMES.get(values.role),
    }


def _announcement_arguments(
    conditions: Sequence[ConditionChange],
    events: Sequence[HelloEvent],
    notices: Sequence[tuple[str, str]],
    *,
    draw_id: Callable[[], str],
) -> dict[str, Any]:
    """Return the arguments for the node's conditions, outbox events and `notices` (pairs of channel and payload)."""
    event_notices = [(channels.OUTBOX, event.name) for event in events]
    condition_rows = [
        (condition.type, "true" if condition.holds else "false", condition.reason, condition.message)
        for condition in conditions
    ]
    outbox_rows = [(draw_id(), event.name, json.dumps(event.attributes)) for event in events]
    return {
        **columns(condition_rows, "condition_types", "condition_statuses", "condition_reasons", "condition_messages"),
        **columns(outbox_rows, "outbox_ids", "outbox_types", "outbox_payloads"),
        **columns([*event_notices, *notices], "notify_channels", "notify_payloads"),
    }


async def refuse_hello(
    transaction: Queries, *, lease: FencingToken, node_id: str, writes: RefusalWrites, draw_id: Callable[[], str]
) -> tuple[str, ...]:
    """Write the changes that a refused Hello still commits; return the serials that it revoked."""
    revoke = writes.revoke
    notices = [] if revoke is None else [(channels.REVOCATIONS, node_id)]
    row = await transaction.fetch_one(
        "sessions.refuse_hello",
        node_id=node_id,
        gateway_id=lease.gateway_id,
        lease_token=lease.token,
        reset_duplicates=writes.reset_duplicates,
        revocation_reason=None if revoke is None else revoke.reason,
        revocation_notice=None if writes.notice is None else writes.notice.SerializeToString(),
        quarantine_event=telemetry.EVENT_NODE_QUARANTINED,
        revoked_generation=0 if revoke is None else revoke.generation,
        **_announcement_arguments(writes.conditions, writes.events, notices, draw_id=draw_id),
    )
    if row is None:
        raise lease_lost()
    return tuple(row["serials"])


async def flush_last_seen(queries: Queries, *, lease: FencingToken, rows: Sequence[FlushRow]) -> frozenset[str]:
    """Write last-seen times and loads, sorted by node id. Return the nodes whose sessions are still current."""
    row = await queries.fetch_one(
        "sessions.flush_last_seen",
        **columns(
            [(seen.node_id, seen.session_id, seen.epoch, seen.age_ms, seen.load) for seen in rows],
            "node_ids",
            "session_ids",
            "session_epochs",
            "ages_ms",
            "loads",
        ),
        gateway_id=lease.gateway_id,
        lease_token=lease.token,
    )
    if row is None or not row["lease_held"]:
        raise lease_lost()
    return frozenset(row["node_ids"])


async def disconnect(
    queries: Queries, *, lease: FencingToken, ends: Sequence[Disconnect], event_type: str
) -> frozenset[str]:
    """Record disconnects, except for sessions that were already replaced or ended. Return the affected nodes."""
    row = await queries.fetch_one(
        "sessions.disconnect",
        **columns(
            [(*end.key, end.reason, end.outbox_id, _disconnect_payload(end, lease)) for end in ends],
            "node_ids",
            "session_ids",
            "session_epochs",
            "reasons",
            "outbox_ids",
            "outbox_payloads",
        ),
        event_type=event_type,
        outbox_channel=channels.OUTBOX,
        gateway_id=lease.gateway_id,
        lease_token=lease.token,
    )
    if row is None or not row["lease_held"]:
        raise lease_lost()
    return frozenset(row["node_ids"])


def _disconnect_payload(end: Disconnect, lease: FencingToken) -> str:
    return json.dumps(
        {
            "nodeId": end.key.node_id,
            "gatewayId": lease.gateway_id,
            "sessionId": end.key.session_id,
            "epoch": end.key.epoch,
            "reason": end.reason,
        }
    )


async def newer_specs(queries: Queries, *, generations: Mapping[str, int]) -> dict[str, StoredSpec]:
    """Return the specs of these nodes that are newer than the given generations."""
    rows = await queries.fetch(
        "sessions.newer_specs", node_ids=list(generations), generations=list(generations.values())
    )
    return {
        row["node_id"]: StoredSpec(
            generation=row["spec_generation"],
            body=row["spec_body"],
            signature=row["spec_signature"] or b"",
            patch_base_generation=row["patch_base"],
            patch_body=row["patch_body"] or b"",
            patch_signature=row["patch_signature"] or b"",
        )
        for row in rows
    }


async def recently_published_specs(queries: Queries, *, gateway_id: str, window_ms: int) -> dict[str, int]:
    """Return this gateway's nodes whose spec changed within the window, each with the spec's generation."""
    rows = await queries.fetch("sessions.recently_published_specs", gateway_id=gateway_id, window_ms=window_ms)
    return {row["node_id"]: row["spec_generation"] for row in rows}


async def server_time_ms(queries: Queries) -> int:
    """Return the time of the database's clock."""
    row = await queries.fetch_one("sessions.server_time")
    assert row is not None
    return int(row["now_ms"])
