"""Enable and disable hosts, and change how they are sold. See docs/vms/capacity.md.

A host is a node that may run instances. Its `Terms` are the settings by which its capacity is sold, such as the
overcommit ratios. `room.settle` recomputes a host's free capacity, and `room.mark` queues the host for the controller.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from bettercompute.capacity import calendar, locations
from bettercompute.capacity.occupancy import Occupancy
from bettercompute.capacity.placement import LABEL_KEYS
from bettercompute.capacity.room import Host, Terms, check_terms
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import occupancy, spec_decisions
from bettercompute.services.capacity import failed_arrivals, room
from bettercompute.services.commands.targets import Targets, choose_by_role
from bettercompute.services.context import ServiceContext
from bettercompute.store import audit, capacity, pool_disks
from bettercompute.store.database import Queries, Transaction

__all__ = [
    "RACK_LABEL",
    "check_empty",
    "choose",
    "disable",
    "disable_for_rollout",
    "enable",
    "enable_after_rollout",
    "read",
]

RACK_LABEL: Final = locations.RACK_KEY


async def choose(queries: Queries, targets: Targets) -> list[str]:
    """Return the named or selected nodes. Refuses unknown ones, other roles than `node`, and an empty selection."""
    return [node.node_id for node in await choose_by_role(queries, targets, roles={"node"}, work="an instance")]


async def read(queries: Queries, node_ids: Sequence[str] | None = None) -> list[Host]:
    """Return those of the nodes that exist, by id. Without `node_ids`: all that are or were enabled."""
    if node_ids is None:
        node_ids, _ = await capacity.node_ids(queries)
    label_keys = {RACK_LABEL, *LABEL_KEYS, *calendar.LABEL_KEYS}
    return await capacity.hosts(queries, node_ids=node_ids, label_keys=label_keys, with_gpus=True)


async def register_and_lock_hosts(
    context: ServiceContext, transaction: Transaction, node_ids: Sequence[str]
) -> list[Host]:
    """Lock and return nodes that are to run VMs, or refuse. A new host begins disabled."""
    if context.signing is None:
        raise refuse(
            Reason.CONFLICT,
            "this installation does not sign commands, and hosts run instances only from signed specs: set "
            "`command_signing = true` in [pki] of the configuration of every api and worker process, and restart them",
        )
    await capacity.insert(transaction, node_ids=node_ids)
    await capacity.lock(transaction, node_ids=node_ids)
    found = await read(transaction, node_ids)
    for host in found:
        # `barred` is the reason why a node may get no work, if there is one.
        if host.barred == "tenant-controlled":
            raise refuse(
                Reason.CONFLICT,
                f"a customer controls {host.node_id} and could read the disks of its VMs: enable your own nodes only",
            )
    return found


async def enable(
    context: ServiceContext,
    transaction: Transaction,
    node_ids: Sequence[str],
    *,
    terms: Mapping[str, Any],
    asked_by: str,
) -> str | None:
    """Let nodes host instances, all or none. Return the batch that approvers must sign first, if there is one.

    `terms` has the fields of `Terms` that change. The others stay, or have their defaults on a new host.
    """
    new_terms_by_node = {}
    found = await register_and_lock_hosts(context, transaction, node_ids)
    _refuse_rebooting(found)
    # Changing the terms of a host that is in service says nothing about its repair.
    repaired_ids = {host.node_id for host in found if host.fails_arrivals and not (host.enabled and terms)}
    for host in found:
        wanted = Terms(**{**host.terms._asdict(), **terms})
        check_terms(host, replace(host, terms=wanted))
        if not host.enabled or host.node_id in repaired_ids or wanted != host.terms:
            new_terms_by_node[host.node_id] = wanted._asdict()
    await capacity.configure(transaction, node_ids=list(new_terms_by_node), enabled=True, terms=terms)
    await failed_arrivals.clear(transaction, sorted(repaired_ids))
    await room.settle(transaction, list(new_terms_by_node))
    await room.mark(transaction, node_ids)
    await _record(context, transaction, new_terms_by_node, actor=asked_by, action="capacity.enable")
    return await spec_decisions.allow_instances(context, transaction, node_ids, asked_by=asked_by)


def _refuse_rebooting(hosts: Sequence[Host]) -> None:
    """Refuse to enable a host that a rollout may be about to reboot, because it may not come back fit for VMs."""
    for host in hosts:
        if host.rebooting_rollout_id and not host.enabled:
            raise refuse(
                Reason.CONFLICT,
                f"a rollout has sent its command to the machine of {host.node_id}, which may still reboot: leave that "
                f"host out, or wait until `better-compute rollouts nodes {host.rebooting_rollout_id}` shows that its "
                "turn has ended",
            )


async def disable(context: ServiceContext, transaction: Transaction, node_ids: Sequence[str], *, asked_by: str) -> None:
    """Sell nothing new on these nodes. Their instances run on, and active bookings still get their instances."""
    locked = await capacity.lock(transaction, node_ids=node_ids)
    # Include the hosts that a rollout has already disabled, so that the rollout does not enable them again.
    await capacity.configure(transaction, node_ids=[row.node_id for row in locked], enabled=False, terms={})
    changed: dict[str, dict[str, Any]] = {row.node_id: {} for row in locked if row.enabled}
    await room.mark(transaction, list(changed))  # a booking on an unfit host is at risk from now on
    await _record(context, transaction, changed, actor=asked_by, action="capacity.disable")


async def disable_for_rollout(
    context: ServiceContext, transaction: Transaction, node_id: str, *, rollout_id: str, asked_by: str
) -> None:
    """Disable a locked host for its turn in a rollout."""
    if await capacity.disable_for_rollout(transaction, node_id=node_id):
        changed = {node_id: {"rollout_id": rollout_id}}
        await _record(context, transaction, changed, actor=asked_by, action="capacity.disable")


async def enable_after_rollout(
    context: ServiceContext, transaction: Transaction, node_id: str, *, rollout_id: str, asked_by: str
) -> None:
    """Undo `disable_for_rollout`. It needs no admin, so it never enables a host that somebody else disabled."""
    if await capacity.enable_after_rollout(transaction, node_id=node_id):
        await room.settle(transaction, [node_id])
        await room.mark(transaction, [node_id])
        changed = {node_id: {"rollout_id": rollout_id}}
        await _record(context, transaction, changed, actor=asked_by, action="capacity.enable")


async def check_empty(transaction: Transaction, node_id: str, *, wiped: bool = False) -> None:
    """Refuse to forget a node that still has instances or bookings. Lock it first, so that none can be added.

    `wiped`: the node's disks are empty, so it cannot have instances that a restored database has forgotten.
    """
    # Insert a row if there is none, so that it can be locked. Deleting the node, or a rollback, removes it again.
    await capacity.insert(transaction, node_ids=[node_id])
    await room.lock_host(transaction, node_id, mark=False)
    by_node = await occupancy.of_nodes(transaction, [node_id])
    found = by_node.get(node_id, Occupancy()).anonymous()
    for sold, noun, fix in ((found.instances, "instance", "delete"), (found.bookings, "booking", "end or repair")):
        if sold.count:
            raise refuse(
                Reason.CONFLICT,
                f"node {node_id} has {sold.describe(noun)}: {fix} what `better-compute {noun}s list --node {node_id}` "
                f"shows. If the machine is destroyed, first run `better-compute capacity lost {node_id} --why REASON`",
            )
    if any(not attachment.released for attachment in await pool_disks.attachments(transaction, node_id=node_id)):
        raise refuse(
            Reason.CONFLICT,
            f"node {node_id} may still write to disks in a storage pool: wait until it is fenced, which "
            f"`better-compute capacity lost {node_id} --why REASON` requests",
        )
    # `unconfirmed`: the database was restored, and may have forgotten what the host runs.
    if found.enabled and found.unconfirmed and not wiped:
        raise refuse(
            Reason.CONFLICT,
            f"the database was restored, and may not know all instances of {node_id}: wait until it has reported. If "
            f"the machine is destroyed, first run `better-compute capacity lost {node_id} --why REASON`",
        )


async def _record(
    context: ServiceContext, queries: Queries, details: Mapping[str, Mapping[str, Any]], *, actor: str, action: str
) -> None:
    by_target = {f"node/{node_id}": node_details for node_id, node_details in details.items()}
    await audit.record_each(queries, by_target, actor=actor, action=action, why="", draw_id=context.world.ids.uuid7)
