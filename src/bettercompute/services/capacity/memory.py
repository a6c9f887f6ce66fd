"""Watch the hosts whose memory is overcommitted. See docs/vms/memory-overcommit.md.

Such a host is backed if it has the swap to cover the memory that it has sold beyond its RAM.

Memory is granted to a VM when its start or import is accepted. `held` is an instance's row, and `entry` is its spec.
`host.room.lacks` lists the missing requirements that a host reports.
"""

from __future__ import annotations

from typing import Final

from bettercompute import telemetry
from bettercompute.capacity import placement
from bettercompute.capacity.room import Host
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.store import capacity, outbox
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable
from bettercompute.vms import lacks
from bettercompute.vms.states import State

__all__: list[str] = []

# A stop and a start within this time are a restart, which must not leave a customer's VM down.
_POWER_CYCLE_MS: Final = 120_000
_NAMED_MAX: Final = 3


def is_granted(held: Instance) -> bool:
    """Return whether a guest's memory was granted at its start or import, and no stop has given it up since.

    Any other guest's boot needs `check_start`. The state alone would not tell: a resize makes a stopped VM `stopping`.
    """
    should_run = held.entry.state == messages.INSTANCE_STATE_RUNNING
    return held.state is State.IMPORTING or (should_run and held.state is not State.OFF)


async def check_start(queries: Queries, held: Instance, entry: messages.InstanceSpec) -> None:
    """Refuse to boot a stopped guest if its overcommitted host has too little physical memory free."""
    host = next(iter(await capacity.hosts(queries, node_ids=[held.node_id])), None)
    if host is None or host.terms.memory_factor == 1:  # an overcommit ratio of 1: not overcommitted
        return
    # Check whether this start completes a restart. The age of the instance's state cannot show that, because a stopped
    # VM that was just migrated or reinstalled has a recent state too.
    completes_restart = await capacity.may_start_without_free_memory(
        queries, allocation_id=entry.allocation_id, within_ms=_POWER_CYCLE_MS
    )
    if host.has_enough_ram_and_swap and completes_restart:  # with swap, the worst case is a slow host
        return
    needed_bytes = placement.share_of(entry).memory_bytes
    free_bytes = host.memory_headroom_bytes(reserve_bytes=0)
    # `steady_state` is the state, except that a change without a restart does not count as starting or stopping.
    if held.steady_state not in (State.STOPPED, State.OFF):  # the host's figures include this guest
        free_bytes += needed_bytes
    if free_bytes < needed_bytes:
        fix = f"first run `better-compute instances move {entry.name}`, or migrate others away"
        raise refuse(
            Reason.NO_ROOM,
            f"instance {entry.name} needs {format_size(needed_bytes)} to start, and its overcommitted host "
            f"{host.node_id} can really give it {format_size(max(free_bytes, 0))}",
            fix=_backing_fix(host) or fix,
            for_customer=f"there is too little free memory to start {entry.name} now: try later, or {ASK_PROVIDER}",
        )


async def check_import_cutover(queries: Queries, held: Instance) -> None:
    """Refuse to shut an import's source down if its host has lost the backing for the memory that it granted."""
    for host in await capacity.hosts(queries, node_ids=[held.node_id]):
        # The host's figures include this guest, so a negative headroom means that it does not fit.
        if (fix := _backing_fix(host)) and host.memory_headroom_bytes() < 0:
            problem = f"the overcommitted host {host.node_id} cannot safely start instance {held.entry.name}"
            raise refuse(Reason.NO_ROOM, problem, fix=fix)


def _backing_fix(host: Host) -> str:
    """Return why an overcommitted host can count only its RAM, with the fix. Empty: backed, or not reported."""
    for missing in host.room.lacks:
        if missing.reason == lacks.MEMORY_UNBACKED and host.is_overcommitted:
            return f"it goes by its RAM alone while it reports {missing.reason}: {printable(missing.message)}"
    return ""


async def record_usage_report(
    context: ServiceContext, transaction: Transaction, body: messages.AttestedReportBody
) -> None:
    """Store the memory usage of a locked host's guests, and announce new problems.

    Call it before `take_room` stores the reported capacity, because it compares that with the previous report.
    """
    await capacity.set_memory_usage(transaction, body.instances, node_id=body.node_id)
    if (trouble := find_worst_problem(body.room)) is None:
        return
    [before] = await capacity.hosts(transaction, node_ids=[body.node_id])
    is_new = all(missing.reason != trouble.reason for missing in before.room.lacks)
    if is_new:
        payload = {"nodeId": body.node_id, "reason": trouble.reason, "message": printable(trouble.message)}
        event = outbox.NewEvent(
            id=context.world.ids.uuid7(), type=telemetry.EVENT_NODE_MEMORY_LOW, node_id=body.node_id, payload=payload
        )
        await outbox.publish(transaction, [event])


def find_worst_problem(room: messages.HostRoom) -> messages.HostLack | None:
    """Return the most severe memory problem that a host reports."""
    by_reason = {missing.reason: missing for missing in room.lacks}
    return by_reason.get(lacks.MEMORY_UNBACKED) or by_reason.get(lacks.MEMORY_LOW)


async def suggest_migrations(queries: Queries, node_id: str) -> str:
    """Return advice that names the VMs whose migration would free the most memory on a host."""
    largest = await capacity.largest_guests(queries, node_id=node_id, count=_NAMED_MAX)
    named = ", ".join(f"{name} takes {format_size(used_bytes)}" for name, used_bytes in largest)
    return "migrate a VM away with `instances move NAME --live`" + (f": on {node_id}, {named}" if named else "")
