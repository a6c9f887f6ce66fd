"""Find the VMs that have crashed or failed after a rollout's change of their host, or after a migration."""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from bettercompute.rollouts.failing_vms import (
    ARRIVAL_MS,
    HISTORY_MS,
    HUNG_MS,
    RECENT_MS,
    TARGET_MS,
    FailingVm,
    awaits_storage,
)
from bettercompute.rollouts.pace import return_within_ms
from bettercompute.store.database import Queries, Row
from bettercompute.store.rollouts import StoredRollout

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangedHost:
    """A host that a rollout has changed, with its failing and its awaited VMs."""

    workflow_id: str
    subject: str
    """The node that has had the turn: the host, or another node on its machine."""
    node_id: str
    changed_for_ms: int
    running: int
    """How many VMs run on it now."""
    vms: list[FailingVm] = field(default_factory=list)
    awaited: list[FailingVm] = field(default_factory=list)
    """The VMs that still have time to come back from a reboot or a migration, as they will count if they do not."""


async def on_changed_hosts(queries: Queries, rollout: StoredRollout) -> list[ChangedHost]:
    """Return the hosts that a rollout watches, and whose VMs have crashed or failed, or are not back yet."""
    if not rollout.watches_hosts:
        return []
    rows = await queries.fetch(
        "failing_vms.on_changed_hosts",
        rollout_id=rollout.rollout_id,
        since_ms=rollout.created_at_ms,
        watch_ms=rollout.watch_ms,
        soak_ms=rollout.soak_ms,
        recent_ms=RECENT_MS,
        hung_ms=HUNG_MS,
        return_ms=return_within_ms(rollout.watch_ms),
        history_ms=HISTORY_MS,
    )
    hosts: dict[tuple[str, str], ChangedHost] = {}
    for row in rows:
        host = ChangedHost(
            workflow_id=row["workflow_id"],
            subject=row["subject"],
            node_id=row["node_id"],
            changed_for_ms=rollout.now_ms - row["ended_at_ms"],
            running=row["running"],
        )
        host = hosts.setdefault((host.workflow_id, host.node_id), host)
        vm = _vm(row)
        back_for_ms = rollout.now_ms - (row["back_at_ms"] or 0)
        is_awaited = row["is_awaited"] or awaits_storage(vm, host_back_for_ms=back_for_ms)
        (host.awaited if is_awaited else host.vms).append(vm)
    return list(hosts.values())


async def after_leaving(queries: Queries, node_id: str, *, since_ms: int) -> dict[str, list[FailingVm]]:
    """Return, by new host, the VMs that have left a host since `since_ms`, and have crashed or failed on arrival."""
    by_target: dict[str, list[FailingVm]] = {}
    for row in await _failed_arrivals(queries, source_id=node_id, since_ms=since_ms):
        by_target.setdefault(row["node_id"], []).append(_vm(row))
    return by_target


async def on_target(queries: Queries, node_id: str, *, since_ms: int) -> tuple[int, list[FailingVm]]:
    """Return how many VMs have migrated to a host since `since_ms`, and those that have failed. (0, []): none has."""
    rows = await _failed_arrivals(queries, target_id=node_id, since_ms=since_ms)
    return (rows[0]["arrived"] if rows else 0), list(map(_vm, rows))


async def describe_broken_target(queries: Queries, rollout: StoredRollout) -> str:
    """Return the message of an enabled host that has got a rollout's VMs, and then `ArrivalsFail`. Empty: none has.

    Only what has happened since the rollout's last retry counts.
    """
    row = await queries.fetch_one(
        "failing_vms.broken_target", rollout_id=rollout.rollout_id, since_ms=rollout.created_at_ms, target_ms=TARGET_MS
    )
    return "" if row is None else row["message"]


async def _failed_arrivals(
    queries: Queries, *, source_id: str | None = None, target_id: str | None = None, since_ms: int
) -> list[Row]:
    rows = await queries.fetch(
        "failing_vms.on_arrival",
        source_id=source_id,
        target_id=target_id,
        since_ms=since_ms,
        arrival_ms=ARRIVAL_MS,
        history_ms=HISTORY_MS,
    )
    return list(rows)


def _vm(row: Row) -> FailingVm:
    return FailingVm(**{column.name: row[column.name] for column in fields(FailingVm)})
