"""An instance's activity: its audit entries, reported states and outages, in words for its customer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from bettercompute import telemetry
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.backups import backups
from bettercompute.services.customers import tokens
from bettercompute.services.instances import activity_texts
from bettercompute.store import api_tokens, audit, instance_views, instance_workflows, outages
from bettercompute.store.database import Queries
from bettercompute.store.instances import Instance
from bettercompute.vms.outages import Cause
from bettercompute.vms.states import State
from bettercompute.workflows.backup_plans import ACTOR_PREFIX
from bettercompute.workflows.data import BackupData

__all__: list[str] = []

# The prefixes of the actor names of controllers and backup plans. No token's name has a space or a slash.
_SYSTEM_ACTOR_PREFIXES: Final = ("the ", "controller/", ACTOR_PREFIX)


@dataclass(frozen=True, slots=True, kw_only=True)
class Item:
    """A request for an instance, or an event that has happened to it."""

    id: str
    at_ms: int
    type: str
    text: str
    by: Literal["customer", "provider", "system"] = "system"
    actor: str = ""
    failed: bool = False


async def page(
    queries: Queries, instance: Instance, *, for_customer: bool, before: str, page_size: int
) -> tuple[list[Item], str | None]:
    """Return a page of the items older than the id `before`, newest first, and the cursor for the next page.

    The cursor is None after the last page.
    """
    # Audit entries, events and outages all have time-ordered UUIDv7 ids, so one cursor pages through all three.
    # Items that are not shown are None in `found`. They count toward the page size, so that the cursor moves past them.
    found = await read_audit_page(queries, instance, for_customer=for_customer, before=before, page_size=page_size)
    for event in await instance_views.events(
        queries, instance_id=instance.instance_id, before=before, page_size=page_size
    ):
        if not for_customer or is_since_last_transfer(instance, event.at_ms, event.payload):
            text = activity_texts.of_state(event.payload)
            failed = event.payload.get("state") in (State.FAILED, State.LOST)
            item = Item(id=event.id, at_ms=event.at_ms, type=telemetry.EVENT_INSTANCE_CHANGED, text=text, failed=failed)
            found[event.id] = item if text else None
    for outage in await outages.of_instance(queries, instance.instance_id, before=before, page_size=page_size):
        text = activity_texts.of_outage(outage)
        failed = outage.cause != Cause.COLD_MIGRATION  # a cold migration's downtime is intended
        item = Item(id=outage.outage_id, at_ms=outage.since_ms, type="instance.outage", text=text, failed=failed)
        is_shown = not for_customer or is_since_last_transfer(instance, outage.since_ms, {"owner": outage.owner})
        found[item.id] = item if is_shown else None
    ids = sorted(found, reverse=True)[:page_size]
    cursor = ids[-1] if len(ids) == page_size else None
    return [shown for item_id in ids if (shown := found[item_id])], cursor


async def read_audit_page(
    queries: Queries, instance: Instance, *, for_customer: bool, before: str, page_size: int
) -> dict[str, Item | None]:
    """Return a page of an instance's audit entries by id. None stands for an entry that is not shown."""
    instance_id, owner = instance.instance_id, instance.entry.owner
    entries = await audit.of_instance(
        queries, instance_id, name=instance.entry.name, before=before, page_size=page_size
    )
    entries = [
        entry for entry in entries if not for_customer or is_since_last_transfer(instance, entry.at_ms, entry.details)
    ]
    customer_actors = await api_tokens.of_customers(queries, {entry.actor for entry in entries})
    # A workflow's id is generated just before the id of its request's audit entry, so read one more workflow.
    workflows = await instance_workflows.list_page(queries, instance_id, before=before, page_size=page_size + 1)
    # The states of backups, by name. Both lists are newest first. If a deleted backup's name was used again, the dict
    # keeps the newest workflow's state. The newest request pops it, so that the older request gets no state.
    backup_states = {
        BackupData.of(workflow.data).image: workflow.state
        for workflow in reversed(workflows)
        if workflow.type == backups.TYPE
    }
    found: dict[str, Item | None] = {}
    for entry in entries:
        backup_state = None
        if entry.action == "instance.backup":
            backup_state = backup_states.pop(entry.details.get("image", ""), None)
        text = activity_texts.of_request(entry.action, entry.details, outcome=backup_state)
        is_by_system = entry.actor.startswith(_SYSTEM_ACTOR_PREFIXES)
        by: Literal["customer", "provider", "system"] = "system" if is_by_system else "provider"
        actor = "" if for_customer else entry.actor
        if entry.actor in customer_actors:
            by = "customer"
            actor = tokens.display_name(entry.actor, owner=owner, person=entry.details.get("person", ""))
        failed = backup_state is WorkflowState.FAILED
        item = Item(id=entry.id, at_ms=entry.at_ms, type=entry.action, text=text, by=by, actor=actor, failed=failed)
        found[entry.id] = item if text and entry.outcome == "done" else None
    return found


def is_since_last_transfer(instance: Instance, at_ms: int, facts: Mapping[str, Any]) -> bool:
    """Return whether an event or audit entry is from after the instance last changed its owner.

    The earlier history is private to the former owner. `facts` is the event's payload or the audit entry's details.
    """
    since_ms = instance.entry.transferred_at_ms
    if "owner" in facts:  # the owner decides for an item from the very millisecond of the transfer
        return at_ms >= since_ms and facts["owner"] == instance.entry.owner
    return at_ms > since_ms
