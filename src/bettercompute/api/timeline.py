"""`/v1/nodes/ID/timeline`: a node's history from all sources, newest first.

There are four sources: the control plane's events about the node (`event`), the commands sent to it (`command`), the
audit log (`audit`), and the events that the node itself has reported (`node`).
"""

from __future__ import annotations

import json
import re
from heapq import merge
from itertools import islice
from typing import Annotated, Any, Final, NamedTuple

from fastapi import APIRouter, Query
from pydantic import StringConstraints

from bettercompute import telemetry
from bettercompute.api import callers
from bettercompute.api.audit import details_for, sentence_for
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.id_prefixes import ScopedNodeId
from bettercompute.api.paging import Limit, Page
from bettercompute.api.programs import program_of
from bettercompute.api.schemas import rfc3339
from bettercompute.delivery.event_sentences import describe_event
from bettercompute.models.fields import Storable
from bettercompute.models.timeline import Source, TimelineEntry
from bettercompute.protocol.limits import MAX_BIGINT, MAX_NAME_CHARS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.unknown_node import no_node
from bettercompute.store import audit, commands, node_events, nodes, outbox
from bettercompute.store.audit import Entry
from bettercompute.store.commands import Command
from bettercompute.store.node_events import EventPosition, NodeEvent
from bettercompute.store.outbox import PublishedEvent
from bettercompute.text.quoting import describe_fields

DEFAULT_PAGE_SIZE: Final = 50
# These audit actions are left out, because each has a more detailed event.
COVERED_BY_EVENTS: Final = frozenset({"node.join", "node.lock", "node.unlock", "node.revoke"})

# `EVENT_ID~COMMAND_ID~AUDIT_ID~SEQ:JOURNAL_ID`: the last entry read from each source. The fourth part is the position
# in the node's own event journal. An empty part means that the source is read from its newest entry.
_CURSOR = re.compile(r"([0-9a-f-]{0,36})~([0-9a-f-]{0,36})~([0-9a-f-]{0,36})~(?:(?P<seq>[0-9]{1,19}):(.*))?", re.DOTALL)


router = APIRouter(prefix="/v1/nodes", tags=["nodes"])


class _Cursor(NamedTuple):
    """How far each source has been read. The fields are named after the values of `Source`."""

    event: str = outbox.NEWEST
    command: str = commands.NEWEST
    audit: str = audit.NEWEST
    node: EventPosition = node_events.NEWEST


class _PositionedEntry(NamedTuple):
    """An entry with its position in its source."""

    at_ms: int
    source: Source
    position: Any
    entry: TimelineEntry


@router.get("/{node_id}/timeline")
async def list_timeline(
    node_id: ScopedNodeId,
    context: Context,
    caller: callers.ScopedViewer,
    after: Annotated[
        # The journal id is a name. The other parts of a cursor fit in 140 characters.
        Annotated[str, StringConstraints(max_length=MAX_NAME_CHARS + 140), Storable] | None,
        Query(description="The previous page's `next`."),
    ] = None,
    limit: Limit = DEFAULT_PAGE_SIZE,
) -> Page[TimelineEntry]:
    """List the events, commands and audit entries of a node, the newest first."""
    database = context.database
    cursor = _Cursor() if after is None else _parse_cursor(after)
    if await nodes.get(database, node_id=node_id) is None:
        raise await no_node(database, [node_id])
    events = await outbox.of_node(database, node_id=node_id, before=cursor.event, page_size=limit)
    node_commands = await commands.list_page(database, node_ids=[node_id], before=cursor.command, page_size=limit)
    audit_entries = await audit.list_page(database, target=f"node/{node_id}", before=cursor.audit, page_size=limit)
    reported = await node_events.page(database, node_id=node_id, before=cursor.node, page_size=limit)
    # Merge instead of sorting: each source must keep its order, or its cursor could skip an entry with a wrong time.
    newest_first = merge(
        map(_event_entry, events),
        (_command_entry(command, caller) for command in node_commands),
        (_audit_entry(entry, caller) for entry in audit_entries),
        map(_node_event_entry, reported),
        key=lambda item: item.at_ms,
        reverse=True,
    )
    merged = list(islice(newest_first, limit))
    more_commands = commands.may_have_next(node_commands, page_size=limit)
    positions = [item.position for item in merged]
    if more_commands and (last_command_id := node_commands[-1].command_id) in positions:
        # A page of commands ends early if their results are large. The unread commands may be newer than the other
        # entries that follow, so end this page at the last command read.
        merged = merged[: positions.index(last_command_id) + 1]
    last_position_by_source = {item.source: item.position for item in merged}
    has_next_page = len(merged) == limit or more_commands
    return Page(
        items=[item.entry for item in merged if not _is_covered_elsewhere(item.entry)],
        next=_format_cursor(cursor._replace(**last_position_by_source)) if merged and has_next_page else None,
    )


def _is_covered_elsewhere(entry: TimelineEntry) -> bool:
    if entry.source == "event":
        return entry.type == telemetry.EVENT_COMMAND_FINISHED  # the command's own entry says how it ended
    return entry.source == "audit" and entry.type in COVERED_BY_EVENTS


def _event_entry(event: PublishedEvent) -> _PositionedEntry:
    text = describe_event({"type": event.type, "node_id": event.node_id, "payload": event.payload})
    return _positioned(event.created_at_ms, "event", event.id, type=event.type, text=text, details=dict(event.payload))


def _command_entry(command: Command, caller: Principal) -> _PositionedEntry:
    program = program_of(command.kind, command.payload, login=caller.login)
    state = command.state.name.lower()
    why = f" ({command.reason})" if command.reason not in {"", state} else ""
    details = {"command_id": command.command_id, "batch_id": command.batch_id, "message": command.message}
    return _positioned(
        command.created_at_ms,
        "command",
        command.command_id,
        type=command.kind,
        text=f"{command.created_by} ran {command.kind}{f' `{program}`' if program else ''}: {state}{why}",
        details={name: value for name, value in details.items() if value},
    )


def _audit_entry(entry: Entry, caller: Principal) -> _PositionedEntry:
    return _positioned(
        entry.at_ms,
        "audit",
        entry.id,
        type=entry.action,
        text=sentence_for(entry, caller),
        details=details_for(entry, caller) or {},
    )


def _node_event_entry(event: NodeEvent) -> _PositionedEntry:
    payload = json.loads(event.payload_json or b"{}")
    fields = describe_fields(payload)
    text = event.type + (f" ({fields})" if fields else "")
    return _positioned(event.occurred_at_ms, "node", event.place, type=event.type, text=text, details=payload)


def _positioned(at_ms: int, source: Source, position: Any, **fields: Any) -> _PositionedEntry:
    return _PositionedEntry(at_ms, source, position, TimelineEntry(at=rfc3339(at_ms), source=source, **fields))


def _parse_cursor(text: str) -> _Cursor:
    match = _CURSOR.fullmatch(text)
    if match is None or int(match["seq"] or 0) > MAX_BIGINT:
        raise refuse(Reason.BAD_REQUEST, "after: invalid cursor; pass the previous page's `next`")
    event_id, command_id, audit_id, seq, journal_id = match.groups()
    return _Cursor(
        event=event_id or outbox.NEWEST,
        command=command_id or outbox.NEWEST,
        audit=audit_id or outbox.NEWEST,
        node=EventPosition(journal_id=journal_id, seq=int(seq)) if seq else node_events.NEWEST,
    )


def _format_cursor(cursor: _Cursor) -> str:
    # `outbox.NEWEST` equals `commands.NEWEST` and `audit.NEWEST`: it sorts after every id.
    ids = "~".join("" if text == outbox.NEWEST else text for text in (cursor.event, cursor.command, cursor.audit))
    return f"{ids}~" if cursor.node == node_events.NEWEST else f"{ids}~{cursor.node.seq}:{cursor.node.journal_id}"
