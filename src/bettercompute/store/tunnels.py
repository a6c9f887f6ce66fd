"""The record of tunnels into nodes: who opened each, for what purpose, and how it ended.

A *tunnel* is an interactive connection, such as a shell or a console, from an API process into a node or an instance.
`op` names its kind. Its *recording* is a file with a transcript.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_NAME_CHARS, MAX_SENTENCE_CHARS
from bettercompute.session.tunnels import TunnelReason
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row

# Sorts after every id.
NEWEST: Final = "\uffff"
LOST_AFTER_MS: Final = 60_000
"""A tunnel that is not marked alive for this long is lost: the API process that served it was killed."""
_LOST_MESSAGE = "the api process that served it exited unexpectedly: see its log"


@dataclass(frozen=True, slots=True, kw_only=True)
class NewTunnel:
    """A requested tunnel."""

    tunnel_id: str
    """UUIDv7. Lists are ordered by it."""
    node_id: str
    opened_by: str
    """The name of the API token."""
    why: str
    op: str
    root: bool
    request: Mapping[str, Any]
    """The rest of the request, without the values of environment variables."""
    session_id: str | None = None
    """The console session that opens it. The tunnel ends with that session."""
    instance_id: str | None = None
    """None: it leads into the node."""
    owner: str | None = None
    """The customer of that instance."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelBytes:
    """How much a tunnel has carried."""

    tunnel_id: str
    input_bytes: int
    output_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelEnd:
    """How a tunnel ended. `exit_code` None: it ended without one."""

    exit_code: int | None
    reason: str
    message: str
    recording: str = ""
    """The path of the recording."""
    recording_problem: str = ""
    """Why the recording is incomplete."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EndRequest:
    """A tunnel that must end, and the cause. `by` is the operator who locked the node or ended the tunnel."""

    tunnel_id: str
    reason: TunnelReason
    by: str
    why: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Tunnel:
    """A tunnel on record. `ended_at_ms` None: it is open."""

    tunnel_id: str
    node_id: str
    opened_by: str
    why: str
    op: str
    root: bool
    request: Mapping[str, Any]
    started_at_ms: int
    ended_at_ms: int | None
    end_asked_by: str | None
    input_bytes: int
    output_bytes: int
    exit_code: int | None
    reason: str
    message: str
    recording: str
    recording_problem: str
    instance_id: str | None = None
    owner: str | None = None


async def insert(queries: Queries, tunnel: NewTunnel) -> None:
    """Record a tunnel that is about to be opened."""
    await queries.execute(
        "tunnels.insert",
        tunnel_id=tunnel.tunnel_id,
        node_id=tunnel.node_id,
        opened_by=tunnel.opened_by,
        session_id=tunnel.session_id,
        why=tunnel.why,
        op=tunnel.op,
        root=tunnel.root,
        request=json_columns.encode(tunnel.request),
        instance_id=tunnel.instance_id,
        owner=tunnel.owner,
    )


async def entries(queries: Queries, *, instance_ids: Collection[str]) -> dict[str, messages.InstanceSpec]:
    """Return the specs of the instances that tunnels lead into, by instance id."""
    rows = await queries.fetch("tunnels.entries", instance_ids=list(instance_ids)) if instance_ids else []
    return {row["instance_id"]: messages.InstanceSpec.FromString(row["entry"]) for row in rows}


async def keep(queries: Queries, byte_counts: Sequence[TunnelBytes]) -> list[EndRequest]:
    """Mark the tunnels of this process as alive. Return those that must end."""
    rows = await queries.fetch(
        "tunnels.keep",
        tunnel_ids=[counts.tunnel_id for counts in byte_counts],
        input_bytes=[counts.input_bytes for counts in byte_counts],
        output_bytes=[counts.output_bytes for counts in byte_counts],
    )
    return [_end_request(row) for row in rows]


def _end_request(row: Row) -> EndRequest:
    if row["reason"] == TunnelReason.NODE_LOCKED:
        by, why = row["locked_by"], row["lock_reason"]
    else:
        by, why = row["end_asked_by"], ""
    return EndRequest(tunnel_id=row["tunnel_id"], reason=TunnelReason(row["reason"]), by=by or "", why=why or "")


async def finish(queries: Queries, byte_counts: TunnelBytes, end: TunnelEnd) -> None:
    """Record the end of a tunnel. Reason and message may come from a node, so they are truncated to fit."""
    await queries.execute(
        "tunnels.finish",
        tunnel_id=byte_counts.tunnel_id,
        input_bytes=byte_counts.input_bytes,
        output_bytes=byte_counts.output_bytes,
        exit_code=end.exit_code,
        reason=end.reason.replace("\0", "")[:MAX_NAME_CHARS],
        message=end.message.replace("\0", "")[:MAX_SENTENCE_CHARS],
        recording=end.recording,
        recording_problem=end.recording_problem,
    )


async def ask_to_end(queries: Queries, *, tunnel_id: str, asked_by: str) -> bool:
    """Have the process that serves a tunnel end it. False: no open tunnel has this id."""
    return await queries.fetch_one("tunnels.ask_to_end", tunnel_id=tunnel_id, asked_by=asked_by) is not None


async def get(queries: Queries, *, tunnel_id: str) -> Tunnel | None:
    """Return one tunnel."""
    row = await queries.fetch_one("tunnels.get", tunnel_id=tunnel_id)
    return None if row is None else _tunnel(row)


async def list_page(
    queries: Queries, *, before: str = NEWEST, page_size: int, node_id: str | None = None, open_only: bool = False
) -> list[Tunnel]:
    """Return the next older tunnels before the id `before`, newest first."""
    paging = {"before": before, "page_size": page_size}
    if open_only:
        rows = await queries.fetch("tunnels.list_open", node_id=node_id, lost_after_ms=LOST_AFTER_MS, **paging)
    elif node_id is not None:
        rows = await queries.fetch("tunnels.list_of_node", node_id=node_id, **paging)
    else:
        rows = await queries.fetch("tunnels.list", **paging)
    return [_tunnel(row) for row in rows]


def _tunnel(row: Row) -> Tunnel:
    plain = {name: row[name] for name in Tunnel.__dataclass_fields__ if name != "request"}
    is_lost = row["ended_at_ms"] is None and row["now_ms"] - row["alive_at_ms"] >= LOST_AFTER_MS
    if is_lost:
        plain |= {"ended_at_ms": row["alive_at_ms"], "reason": TunnelReason.LOST.value, "message": _LOST_MESSAGE}
    return Tunnel(**plain, request=json_columns.decode(row["request"]))


async def ramdisk_instead(queries: Queries, *, node_id: str) -> str | None:
    """Return the node id of the ramdisk that the bare-metal machine named `node_id` runs now, or None.

    A ramdisk is a network-booted system that connects as a node of its own, instead of the installed system.
    """
    row = await queries.fetch_one("tunnels.ramdisk_instead", node_id=node_id)
    return None if row is None else str(row["ramdisk_id"])
