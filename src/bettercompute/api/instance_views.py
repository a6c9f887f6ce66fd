"""The web console's views of instances: `/v1/instance-table`, and an instance's activity, timeline and metrics.

A caller reads the table whole once, and then only what has changed. Its tag is a transaction id of the database, so the
API keeps nothing and any of its processes can answer.

`caller.owner` is the customer whose token made the request, and None for the provider's tokens. A self-service customer
must not learn node ids. `instance.entry` and `row.entry` are the instance's spec.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

from fastapi import APIRouter, Query
from pydantic import Field

from bettercompute.api import callers, label_scopes
from bettercompute.api.audit import actor_of, describe_entry, details_for
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.instances import VisibleInstance
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.delivery.differences import describe_instance
from bettercompute.models.fields import Id
from bettercompute.models.instances import MetricsShape
from bettercompute.models.model import Model
from bettercompute.models.timeline import ActivityEntry, TimelineEntry
from bettercompute.models.times import rfc3339
from bettercompute.protocol import messages
from bettercompute.services.instances import activity, activity_texts, orders
from bettercompute.store import audit, controller_runs, instance_samples, instance_views, transfers
from bettercompute.store.database import Queries
from bettercompute.store.instance_views import Change, Listed
from bettercompute.telemetry import EVENT_INSTANCE_CHANGED, EVENT_INSTANCE_SETTINGS_CHANGED
from bettercompute.vms import entries, samples
from bettercompute.vms.guest import agent_use
from bettercompute.vms.network import blocks
from bettercompute.vms.states import State

__all__ = ["router"]

# A page is decoded on the event loop, in about 20 ms.
_PAGE_ROWS: Final = 2_000

_TRANSITIONAL_STATES: Final = (State.STARTING, State.STOPPING, State.DELETING)
# The timeline's text for each audit action.
_TEXT_BY_ACTION: Final = {
    **{f"instance.{verb}": f"asked to {verb} it" for verb in ("start", "stop", "restart", "rebuild", "delete")},
    "instance.create": "created it",
    "instance.import": "began to import it",
    "instance.import-change": "changed the options of its import",
    "instance.import-finish": "finished its import",
    "instance.set": "changed its settings",
    "instance.label": "changed its title or labels",
    "instance.set-reference": "changed its order reference",
    "instance.password": "set a new password",
    "instance.backup": "began a backup",
    "instance.backup-cancel": "cancelled a backup",
    "instance.move-cancel": "cancelled a migration",
    "instance.snapshot": "took a snapshot",
    "instance.snapshot-remove": "removed a snapshot",
    "instance.revert": "reverted it to a snapshot",
}

# `InstanceTable.instances` names the columns.
_Row = tuple[str, str, str, str, str, str, list[str], str, int, int, int, bool]

router = APIRouter(prefix="/v1", tags=["instances"])


class InstanceTable(Model):
    """The instances, or those that have changed since a tag. One may come again although it has not changed."""

    tag: str
    """Pass the first page's as `since` to get only later changes."""
    whole: bool
    """True: the pages list every instance, not just changes."""
    next: str | None
    """Pass it as `after`, with the same `since`, for the next page."""
    gone: list[str]
    """The ids of instances that were deleted, or transferred from this customer to another."""
    instances: list[_Row]
    """Id, name, owner, state, reason, node, addresses, image, vCPUs, memory in bytes, all disks in bytes, suspended."""
    hosts_away: dict[str, str | None]
    """For a customer's token without self-service: since when each of its hosts that is offline has been."""
    gpus: dict[str, int] = Field(default_factory=dict)
    """How many GPUs those of `instances` have that have some, by id."""
    titles: dict[str, str] = Field(default_factory=dict)
    """The titles of those of `instances` that have one, by id."""
    null_routed: dict[str, list[str]] = Field(default_factory=dict)
    """The null-routed prefixes of those of `instances` that have some, by id."""
    freeze_failed: list[str] = Field(default_factory=list)
    """The ids of those of `instances` that have `freeze_failed`."""
    pending_changes: dict[str, str] = Field(default_factory=dict)
    """The state of each `pending_change`, by id. The first page has all of them, whatever `since` is."""


@router.get("/instance-table")
async def get_instance_table(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    since: Annotated[str, Query(max_length=64, description="An earlier `tag`. Returns only later changes.")] = "",
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
) -> InstanceTable:
    """Return every instance that the caller may see in a few columns, or what has changed."""
    database, owner = context.database, caller.owner
    # The tag is the id of the oldest open transaction. Every change that this response misses has that id or a higher.
    horizon = await instance_views.horizon(database)
    # Changes cannot say that an instance has left a label scope without naming instances outside it.
    has_label_scope = caller.labels is not None and not owner
    since_transaction = None if has_label_scope else _parse_tag(since, horizon=horizon)
    page = await instance_views.page(
        database, since=since_transaction, owner=owner, after=after or "", page_size=_PAGE_ROWS
    )
    visible = await _visible_rows(database, caller, page)
    offline_hosts = await instance_views.hosts_away(database, owner=owner) if owner and not caller.self_service else {}
    existing = [(row, messages.InstanceSpec.FromString(row.entry)) for row in visible if row.state != "deleted"]
    gone = [row.instance_id for row in visible if row.state == "deleted"]
    if owner and since_transaction is not None:  # the page lacks an instance that now belongs to another customer
        gone += await transfers.list_transferred_from(database, owner, since=since_transaction)
    return InstanceTable(
        tag=str(horizon),
        whole=since_transaction is None,
        next=next_cursor(page, _PAGE_ROWS, lambda last: last.instance_id),
        gone=gone,
        instances=[_row(row._replace(node_id="") if caller.self_service else row, spec) for row, spec in existing],
        gpus={row.instance_id: len(spec.device_ids) for row, spec in existing if spec.device_ids},
        titles={row.instance_id: spec.title for row, spec in existing if spec.title},
        hosts_away={node_id: rfc3339(since_ms) for node_id, since_ms in offline_hosts.items()},
        null_routed={
            row.instance_id: [block.prefix for block in own_blocks]
            for row, spec in existing
            if (own_blocks := blocks.blocks_of_own_addresses(spec))
        },
        freeze_failed=[row.instance_id for row, spec in existing if spec.freeze == agent_use.FAILED],
        pending_changes={} if after else await _pending_changes(database, caller),
    )


def _parse_tag(tag: str, *, horizon: int) -> int | None:
    """Return the transaction id in a tag, or None if the tag is invalid.

    `horizon` is the tag that this database would issue now, so a higher tag comes from another database.
    """
    return int(tag) if tag.isascii() and tag.isdigit() and int(tag) <= horizon else None


async def _visible_rows(queries: Queries, caller: Principal, page: list[Listed]) -> list[Listed]:
    """Return the rows on hosts within the caller's labels. A customer's page is already filtered by its owner."""
    in_scope = None if caller.owner else await label_scopes.within(queries, caller, {row.node_id for row in page})
    return [row for row in page if in_scope is None or row.node_id in in_scope]


async def _pending_changes(queries: Queries, caller: Principal) -> dict[str, str]:
    """Return all pending changes, because they begin, become overdue and end without a write to the instance."""
    if not (found := await instance_views.pending_changes(queries, owner=caller.owner)):
        return {}
    in_scope = None if caller.owner else await label_scopes.within(queries, caller, {node_id for _, node_id in found})
    now_ms = await controller_runs.now_ms(queries)
    return {
        orders.instance_id_of(change): orders.state_of(change, now_ms=now_ms)
        for change, node_id in found
        if (in_scope is None or node_id in in_scope) and orders.is_shown(change, to_customer=caller.owner)
    }


@router.get("/instances/{instance_id}/timeline")
async def list_instance_timeline(
    context: Context,
    caller: callers.ScopedViewerOrCustomer,
    instance: VisibleInstance,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[TimelineEntry]:
    """List an instance's changes of state and settings, and the requests for them, the newest first."""
    database, instance_id = context.database, instance.instance_id
    before = after or audit.NEWEST  # the list runs backwards in time
    changes = await instance_views.events(database, instance_id=instance_id, before=before, page_size=limit)
    # Events and audit entries both have time-ordered UUIDv7 ids, so one id is the cursor of both.
    # None marks a hidden item, which still counts towards the page size and the cursor.
    found: dict[str, TimelineEntry | None] = {}
    if caller.owner is None:  # the provider sees the whole history
        for change in changes:
            found[change.id] = None if _duplicates_audit_entry(change) else _event_entry(change, caller)
        audit_entries = await audit.of_instance(
            database, instance_id, name=instance.entry.name, before=before, page_size=limit
        )
        found |= {entry.id: _audit_entry(entry, caller) for entry in audit_entries}
    else:  # a customer sees nothing from the time of a former owner
        for change in changes:
            if activity.is_since_last_transfer(instance, change.at_ms, change.payload):
                found[change.id] = _event_entry(change, caller)
        items = await activity.read_audit_page(database, instance, for_customer=True, before=before, page_size=limit)
        found |= {key: _audit_entry_for_customer(item, owner=caller.owner) for key, item in items.items()}
    newest_ids = sorted(found, reverse=True)[:limit]
    shown = [item for item_id in newest_ids if (item := found[item_id])]
    return Page(items=shown, next=next_cursor(newest_ids, limit, str))


@router.get("/instances/{instance_id}/activity")
async def list_instance_activity(
    context: Context,
    caller: callers.ScopedViewerOrCustomer,
    instance: VisibleInstance,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[ActivityEntry]:
    """List in words what has happened to an instance and who asked for it, the newest first. A page may be short."""
    items, cursor = await activity.page(
        context.database, instance, for_customer=not caller.is_staff, before=after or audit.NEWEST, page_size=limit
    )
    shapes = [
        ActivityEntry(
            id=item.id,
            at=rfc3339(item.at_ms),
            type=item.type,
            text=item.text,
            by=item.by,
            actor=item.actor,
            failed=item.failed,
        )
        for item in items
    ]
    return Page(items=shapes, next=cursor)


@router.get("/instances/{instance_id}/metrics")
async def list_instance_metrics(
    context: Context,
    _: callers.ScopedViewerOrCustomer,
    instance: VisibleInstance,
    period: Annotated[Literal["hour", "day", "month"], Query(description="How far back, from now.")] = "hour",
) -> Page[MetricsShape]:
    """List what an instance has used, the oldest first, in steps of 5 minutes, 30 minutes or 6 hours."""
    found = await instance_samples.of_instance(context.database, instance_id=instance.instance_id)
    # Hide the samples from before the instance was transferred to its present owner.
    found = [sample for sample in found if sample.at_ms >= instance.entry.transferred_at_ms]
    steps = samples.differences(found, samples.PERIODS[period], now_ms=context.world.clock.now_ms())
    # The first field of `used` is `at_ms`, and the other fields are the metrics.
    items = [
        MetricsShape(
            since=rfc3339(since_ms), until=rfc3339(used.at_ms), **dict(zip(used._fields[1:], used[1:], strict=True))
        )
        for since_ms, used in steps
    ]
    return Page(items=items, next=None)


def _duplicates_audit_entry(change: Change) -> bool:
    """Return whether the event is a change of settings or a transitional state. The request's audit entry says more."""
    state = change.payload.get("state")
    is_settings_change = state is None
    return is_settings_change or state in _TRANSITIONAL_STATES


def _event_entry(change: Change, caller: Principal) -> TimelineEntry:
    payload = change.payload
    is_state_change = "state" in payload
    if is_state_change:
        text = f"{payload['state']}: {payload['reason']}" if payload.get("reason") else payload["state"]
    else:
        text = describe_instance(payload, name="it")
    hidden: tuple[str, ...] = ()
    if caller.owner is not None:
        hidden = ("by", "why", "nodeId") if caller.self_service else ("by", "why")
    return TimelineEntry(
        at=rfc3339(change.at_ms),
        source="event",
        type=EVENT_INSTANCE_CHANGED if is_state_change else EVENT_INSTANCE_SETTINGS_CHANGED,
        text=text,
        details={key: value for key, value in payload.items() if key not in hidden},
    )


def _audit_entry(entry: audit.Entry, caller: Principal) -> TimelineEntry:
    details = details_for(entry, caller) or {}
    phrase = _action_phrase(entry, details)
    text = f"{actor_of(entry)} {phrase}" if phrase and entry.outcome == "done" else describe_entry(entry)
    return TimelineEntry(at=rfc3339(entry.at_ms), source="audit", type=entry.action, text=text, details=details)


def _action_phrase(entry: audit.Entry, details: Mapping[str, Any]) -> str | None:
    """Return what the actor did, such as "took a snapshot", or None if the timeline has no wording for the action."""
    if entry.action == "instance.rescue":
        return "ended the rescue" if details.get("off") else f"began a rescue with {details.get('image')}"
    if entry.action in ("instance.set", "instance.change-address") and details.get("after"):
        return describe_instance(details, name="it") + (f" ({entry.why})" if entry.why else "")
    if entry.action == "instance.move":
        return f"began a migration from {details.get('from')} to {details.get('to')}"
    if entry.action == "instance.repair":
        return f"recovered it on {details.get('to')}, from {details.get('image')}"
    if entry.action == "instance.transfer":
        former, new = (details.get(key) or "no owner" for key in ("former_owner", "owner"))
        return f"transferred it from {former} to {new}"
    if entry.action == "tunnel.open":
        kind = details.get("name") or details.get("op")
        return f"opened a tunnel ({kind})" if kind else "opened a tunnel"
    return _TEXT_BY_ACTION.get(entry.action)


def _audit_entry_for_customer(item: activity.Item | None, *, owner: str) -> TimelineEntry | None:
    if item is None or item.type in activity_texts.CHANGES_OF_SETTINGS:  # events already list changes of settings
        return None
    text = f"{item.actor or 'support'} {item.text[0].lower()}{item.text[1:]}"
    return TimelineEntry(at=rfc3339(item.at_ms), source="audit", type=item.type, text=text, details={"owner": owner})


def _row(row: Listed, spec: messages.InstanceSpec) -> _Row:
    return (
        row.instance_id,
        spec.name,
        spec.owner,
        row.state,
        row.reason,
        row.node_id,
        entries.default_route_nic_addresses(spec),
        spec.image.name,
        spec.vcpus,
        spec.memory_bytes,
        spec.root_disk_bytes + sum(volume.size_bytes for volume in spec.volumes if not volume.deleted),
        spec.suspended,
    )
