"""Empty a host: disable it, and migrate its instances away one after another. See docs/vms/patching-hosts.md.

Each step reads what is still on the host, so a drain resumes after any interruption. A step normally places only the
next instance. Only if that instance cannot migrate does it plan all of them, and later steps skip those that must stay.

The parameter `live` has three values. True: running guests migrate only live. False: all migrate cold. None: live where
possible, and otherwise cold; `restartable` then limits which instances may be restarted.

A *restart* is a cold migration of a running guest. The *plan* is the forecast of where and how each instance would
migrate; `restartable` lists the restarts in the plan with which the drain began.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from bettercompute.capacity.placement import LABEL_KEYS, Demand
from bettercompute.capacity.rehearsal import Rehearsal
from bettercompute.delivery import selectors
from bettercompute.delivery.interruptions import CALLER_REVOKED, PAUSED, Cancel, Verdict
from bettercompute.delivery.pauses import ALL_KINDS
from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.protocol.kinds import SNAPSHOT_KIND
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.rollouts import failing_vms
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.services.backups import chains
from bettercompute.services.capacity import hosts, room
from bettercompute.services.context import ServiceContext
from bettercompute.services.migration import live_moves, moves, pool_moves, relocation
from bettercompute.services.migration.relocation import Destination
from bettercompute.services.unknown_node import no_node
from bettercompute.store import capacity, controller_runs, drains, instance_workflows, instances
from bettercompute.store import failing_vms as stored_failing_vms
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.drains import Drain
from bettercompute.store.instance_workflows import Workflow
from bettercompute.store.instances import Instance
from bettercompute.store.interruptions import may_continue
from bettercompute.vms.states import State
from bettercompute.vms.storage import pool_disks
from bettercompute.workflows.data import MoveData

__all__ = [
    "Leaving",
    "ask",
    "begin",
    "check_host",
    "forecast",
    "foresee",
    "residents_of",
    "selector_within",
    "take_step",
]

# The polling interval of a blocked drain. No event announces the end of an obstacle, such as a lack of capacity.
_LOOK_AGAIN_MS: Final = 15_000
# The prefixes of the failure reasons with which the next migration would fail too.
_STORE_FAULTS: Final = ("store-", "upload-", "download-", "secret-", "no-store", "no-keys")
# The drain halts after this many other failures. One may be specific to its instance, but two hardly are.
_FAILURES_MAX: Final = 2
# A host has refused one guest's hardware, or that guest is too busy. It runs on, and the next one may well migrate.
_GUEST_SPECIFIC_REASONS: Final = ("poorer-cpu", "no-firmware", "other-layout", "too-busy")
# Longer than Windows is given to shut down, and than the download of an ordinary image.
_SETTLING_MS: Final = 900_000
# How long to wait after a guest has powered off. Its host may be shutting down, and would then start the guest again
# when it boots, whereas a migration would leave it stopped.
_POWERED_OFF_MS: Final = 300_000
_NOT_RUNNING: Final = (State.STOPPED, State.OFF)


@dataclass(frozen=True, slots=True, kw_only=True)
class Leaving:
    """An instance on a host that is drained."""

    instance: Instance
    node_id: str | None = None
    """Where it goes. None: it cannot move."""
    reason: str = ""
    """Why it cannot move."""
    is_moving: bool = False
    """Its migration is running now."""
    is_restarting: bool = False
    """Its migration was rolled back, and its guest does not run again yet, but still has time to."""
    is_hung: bool = False
    """That time is over, and its guest is still starting."""
    is_live: bool = False
    why_not_live: str = ""


class _OptionKey(NamedTuple):
    """One way for one instance to leave."""

    position: int
    """The instance's index in the list that is being planned."""
    is_live: bool


class _MigrationOption(NamedTuple):
    """How an instance could leave, live or cold."""

    demands: Sequence[Demand]
    """The alternative requirements on the target host. Placement tries them in order."""
    obstacle: str = ""
    """The reason to report if none fits. Empty: placement's own reason."""


async def check_host(queries: Queries, node_id: str) -> None:
    """Refuse a node that does not exist, or has never had instances or bookings."""
    # Only the host's existence matters here, so no condition is looked up.
    if await instances.host(queries, node_id, condition="") is None:
        if not await capacity.hosts(queries, node_ids=[node_id]):
            raise await no_node(queries, [node_id])
        problem = f"node {node_id} was never enabled, so it is empty"
        raise conflict(Code.HOST_UNSUITABLE, problem, "`better-compute capacity list` lists hosts")


async def begin(
    context: ServiceContext,
    transaction: Transaction,
    node_id: str,
    *,
    asked_by: str,
    selector: str = "",
    scope: Sequence[Requirement] = (),
    live: bool | None = False,
    leaves_stopped: bool = False,
    new_ports: bool = False,
    restartable: Collection[str] | None = None,
) -> None:
    """Disable a host and let the controller empty it. `Drain` explains the options from `live` on."""
    await check_host(transaction, node_id)
    scoped_selector = selector_within(selector, scope)
    await hosts.disable(context, transaction, [node_id], asked_by=asked_by)
    residents = await residents_of(transaction, node_id, leaves_stopped=leaves_stopped)
    with_local_disks = [
        instance
        for instance in residents
        if instance.state is not State.IMPORTING and not pool_disks.is_pooled(instance.entry)
    ]
    if live is not None and not all(_goes_live(instance, live=live) for instance in with_local_disks):
        # Refuse if there is no backup storage, through which a cold migration copies local disks.
        await chains.store_named(context, transaction, None)
    await drains.begin(
        transaction,
        node_id,
        asked_by=asked_by,
        selector=scoped_selector,
        live=live,
        leaves_stopped=leaves_stopped,
        new_ports=new_ports,
        restartable=restartable,
    )
    await context.record(
        transaction,
        actor=asked_by,
        action="capacity.drain",
        target=f"node/{node_id}",
        details={"instances": len(residents), "selector": selector} | ({"live": True} if live else {}),
    )


def selector_within(selector: str, scope: Sequence[Requirement]) -> str:
    """Return a selector with a token's scope added, each of whose requirements has a single value."""
    scope_terms = [f"{requirement.key}={''.join(requirement.values or ())}" for requirement in scope]
    text = ",".join(filter(None, (selector, *scope_terms)))
    _requirements(text)  # refuses an invalid selector
    return text


async def forecast(
    context: ServiceContext,
    node_id: str,
    *,
    selector: str = "",
    scope: Sequence[Requirement] = (),
    since_ms: int | None = None,
    live: bool | None = False,
    leaves_stopped: bool = False,
    new_ports: bool = False,
    restartable: Collection[str] | None = None,
) -> list[Leaving]:
    """Return a host's instances in the order in which they move, each with where it would go.

    An instance whose migration has failed or was cancelled since `since_ms` is not tried again. After a failure that
    would recur, no instance is tried.
    """
    found = await _remaining(context.database, node_id, since_ms=since_ms, leaves_stopped=leaves_stopped)
    destination = Destination(selector=_requirements(selector), scope=tuple(scope), new_ports=new_ports)
    return await foresee(context, found, destination, live=live, restartable=restartable)


async def progress(queries: Queries, node_id: str, drain: Drain | None) -> list[Leaving]:
    """Return a host's remaining instances as `forecast` does, but from the drain's stored state, without placement.

    Only an instance that is migrating now has a `node_id`.
    """
    if drain is None:
        return await _remaining(queries, node_id, since_ms=None, leaves_stopped=False)
    remaining = await _remaining(queries, node_id, since_ms=drain.since_ms, leaves_stopped=drain.leaves_stopped)
    return [
        leaving
        if leaving.is_moving or leaving.reason
        else replace(leaving, reason=drain.skipped.get(leaving.instance.instance_id, ""))
        for leaving in remaining
    ]


async def needs_retry(queries: Queries, node_id: str, drain: Drain) -> bool:
    """Return whether a failure keeps an instance on the host, so that no free capacity would let the drain finish."""
    remaining = await _remaining(queries, node_id, since_ms=drain.since_ms, leaves_stopped=drain.leaves_stopped)
    return any(leaving.reason for leaving in remaining)


async def foresee(
    context: ServiceContext,
    leaving: Sequence[Leaving],
    destination: Destination,
    *,
    live: bool | None,
    drop_snapshots: bool = False,
    restartable: Collection[str] | None = None,
) -> list[Leaving]:
    """Predict where and how instances would migrate, in order. Those that are migrating or must stay are skipped.

    A guest that can migrate live gets its capacity before one that cannot, but instances with GPUs come first of all.

    First list each instance's options: a live migration, a cold one, or both. Then place the options in that order on
    simulated hosts. An instance's cold option is tried only if it has no live option that has found a host.
    """
    queries = context.database
    modes = [_live_mode(candidate.instance, live=live, restartable=restartable) for candidate in leaving]
    found = [
        await _choose_live_or_cold(queries, candidate, live=mode, drop_snapshots=drop_snapshots)
        for candidate, mode in zip(leaving, modes, strict=True)
    ]
    options: dict[_OptionKey, _MigrationOption] = {}
    for position, (candidate, mode) in enumerate(zip(found, modes, strict=True)):
        if candidate.is_moving or candidate.reason:
            continue
        if candidate.is_live:
            options[_OptionKey(position, is_live=True)] = await _live_option(
                queries, candidate.instance, destination, may_restart=mode is None
            )
        if live is None or not candidate.is_live:
            options[_OptionKey(position, is_live=False)] = await _cold_option(
                context, candidate.instance, destination, drop_snapshots=drop_snapshots
            )
    rehearsal = await _rehearsal(
        queries, [demand for option in options.values() for demand in option.demands], scope=destination.scope
    )
    in_order = sorted(options, key=lambda key: _migration_order(found[key.position].instance, is_live=key.is_live))
    for position, is_live in in_order:
        candidate, option = found[position], options[_OptionKey(position, is_live)]
        if candidate.node_id is not None:  # its live option has found a host
            continue
        candidate = replace(candidate, is_live=is_live, why_not_live=candidate.why_not_live or candidate.reason)
        has_live_option_failed = not is_live and _OptionKey(position, is_live=True) in options
        # `_live_mode` overrides `live` only for an instance that is not `restartable`.
        is_restart_forbidden = modes[position] is not live
        if has_live_option_failed and is_restart_forbidden:
            found[position] = _with_restart_not_allowed(candidate, option, rehearsal)
        else:
            found[position] = _placed(candidate, option, rehearsal)
        await asyncio.sleep(0)  # one placement among thousands of hosts takes tens of milliseconds
    return sorted(found, key=lambda candidate: _migration_order(candidate.instance, is_live=candidate.is_live))


async def ask(queries: Queries, node_id: str, drain: Drain | None) -> Verdict:
    """Ask whether a drain may begin its next migration. None stands for a drain that would begin now.

    The verdict is to wait, to cancel the drain, or None to go on.
    """
    # No user has requested this particular migration, so a pause of all command kinds blocks it too.
    kinds = (ALL_KINDS, SNAPSHOT_KIND)
    if drain is None:
        return await may_continue(queries, actor=None, kinds=kinds, restored=False)
    return await may_continue(
        queries,
        actor=drain.asked_by,
        kinds=kinds,
        restored=drain.restored,
        node_ids=[node_id],
        begun_at_ms=drain.since_ms,
    )


async def take_step(context: ServiceContext, node_id: str) -> bool:
    """Begin the next migration of a host's drain, unless one is running. Return whether one was begun."""
    database = context.database
    drain = await drains.get(database, node_id)
    if drain is None:
        return False
    verdict = await ask(database, node_id, drain)
    if isinstance(verdict, Cancel):
        await drains.end(database, node_id, drain)
    if verdict is not None or await drains.count_moves(database, node_id):  # it must not go on, or a migration runs
        return False
    if not all(host.is_reported for host in await capacity.hosts(database, node_ids=[node_id])):
        # The host has yet to report, as after a database restore. A migration would stop its guest, and then wait for
        # that report.
        return False
    remaining = await _remaining(database, node_id, since_ms=drain.since_ms, leaves_stopped=drain.leaves_stopped)
    if any(leaving.is_restarting for leaving in remaining):
        return False
    now_ms = await controller_runs.now_ms(database)
    just_off = [leaving for leaving in remaining if _has_just_powered_off(leaving.instance, drain, now_ms=now_ms)]
    candidates = [leaving for leaving in remaining if leaving not in just_off]
    # Planning every instance is slow, so first try the next one alone.
    first = _next_without_plan(candidates, drain)
    if first is not None and await _try_move(context, first, drain):
        return True
    foreseen = await foresee(context, candidates, _destination(drain), live=drain.live, restartable=drain.restartable)
    # What keeps a booting or stopping guest here may be temporary, so drop its reason.
    planned = [
        replace(leaving, reason="") if _is_settling(leaving.instance, now_ms=now_ms) else leaving
        for leaving in foreseen
    ]
    drain = replace(drain, skipped=_skip_reasons(planned, drain))
    for leaving in planned:
        if leaving.node_id is None:
            continue
        if await _try_move(context, leaving, drain):
            return True
        # An empty reason marks a temporary refusal, such as a running backup or capacity that has just been taken.
        drain = replace(drain, skipped={**drain.skipped, leaving.instance.instance_id: ""})
    await _postpone(database, node_id, drain, planned, any_just_off=bool(just_off))
    return False


def _skip_reasons(remaining: Sequence[Leaving], drain: Drain) -> dict[str, str]:
    """Return, by instance id, why instances are skipped: they have no new host, or cannot migrate live after all."""
    waiting = [
        leaving
        for leaving in remaining
        if leaving.node_id is None or (_may_go_live(leaving.instance, drain) and not leaving.is_live)
    ]
    return {leaving.instance.instance_id: leaving.reason for leaving in waiting}


async def _postpone(
    queries: Queries, node_id: str, drain: Drain, remaining: Sequence[Leaving], *, any_just_off: bool
) -> None:
    """Record when to look at the host again, and the obstacle if no instance can leave."""
    is_stuck = remaining and not any_just_off and all(leaving.reason for leaving in remaining)
    await drains.postpone(
        queries,
        node_id,
        drain,
        # With `leaves_stopped`, keep polling: a stopped guest that stays here may be started later.
        after_ms=_LOOK_AGAIN_MS if remaining or any_just_off or drain.leaves_stopped else None,
        obstacle=f"{remaining[0].instance.entry.name} stays: {remaining[0].reason}" if is_stuck else "",
    )


async def _remaining(queries: Queries, node_id: str, *, since_ms: int | None, leaves_stopped: bool) -> list[Leaving]:
    """Return the instances on the host, with the failures since `since_ms` as their reasons to stay."""
    residents = await residents_of(queries, node_id, leaves_stopped=leaves_stopped)
    latest = await instance_workflows.latest(
        queries, [resident.instance_id for resident in residents], workflow_type=moves.TYPE
    )
    halt = "" if since_ms is None else await _why_halted(queries, node_id, latest.values(), since_ms=since_ms)
    now_ms = await controller_runs.now_ms(queries)
    found = [
        _status_from_last_migration(resident, latest.get(resident.instance_id), since_ms=since_ms, now_ms=now_ms)
        for resident in residents
    ]
    why_hung = _why_hung(found)
    return [
        leaving if leaving.is_moving else replace(leaving, reason=why_hung or leaving.reason or halt)
        for leaving in found
    ]


def _why_hung(remaining: Sequence[Leaving]) -> str:
    """Return why a guest that hangs after a rollback halts its drain, as the next could hang too. Empty: none does."""
    hung = next((leaving.instance for leaving in remaining if leaving.is_hung), None)
    if hung is None:
        return ""
    problem = f"{hung.entry.name} has not started again after its migration was rolled back"
    return f"the drain has halted, because {problem}: fix or stop it, and {_retry_hint(hung.node_id)}"


def _destination(drain: Drain) -> Destination:
    return Destination(selector=_requirements(drain.selector), new_ports=drain.new_ports)


def _live_mode(instance: Instance, *, live: bool | None, restartable: Collection[str] | None) -> bool | None:
    """Return the `live` value for one instance: True (live only) if `restartable` excludes it, else the drain's."""
    is_excluded = restartable is not None and instance.instance_id not in restartable
    return True if live is None and is_excluded else live


def _is_settling(instance: Instance, *, now_ms: int) -> bool:
    """Return whether a guest is still booting or shutting down, after which it may leave or stay."""
    is_changing = instance.state in (State.STARTING, State.STOPPING)
    return is_changing and now_ms - instance.state_since_ms < _patience_ms(instance)


def _patience_ms(instance: Instance) -> int:
    return _SETTLING_MS + instance.entry.shutdown_timeout_ms


def _has_just_powered_off(instance: Instance, drain: Drain, *, now_ms: int) -> bool:
    return instance.state is State.OFF and instance.state_since_ms > max(drain.since_ms, now_ms - _POWERED_OFF_MS)


def _migration_order(instance: Instance, *, is_live: bool) -> tuple[bool, bool]:
    """Return the sort key of the migration order: instances with GPUs first, then live migrations."""
    return not instance.entry.device_ids, not is_live


def _may_go_live(instance: Instance, drain: Drain) -> bool:
    """Guess without a query whether an instance can migrate live. `live_moves.obstacle` has the full rules."""
    return drain.live is not False and instance.state not in _NOT_RUNNING and not instance.entry.device_ids


def _next_without_plan(remaining: Sequence[Leaving], drain: Drain) -> Leaving | None:
    """Return the instance to migrate next, without planning all of them.

    None: there is no such instance, or its cold migration could take the capacity that a live one needs.
    """
    # `drain.skipped` has a reason for an instance that must stay, and an empty text for one that is only deferred.
    movable = [
        candidate.instance
        for candidate in remaining
        if not (candidate.reason or drain.skipped.get(candidate.instance.instance_id))
    ]
    not_deferred = (instance for instance in movable if instance.instance_id not in drain.skipped)
    first = min(
        not_deferred,
        key=lambda instance: _migration_order(instance, is_live=_may_go_live(instance, drain)),
        default=None,
    )
    if first is None:
        return None
    is_live_only = _live_mode(first, live=drain.live, restartable=drain.restartable) is True
    if _may_go_live(first, drain) or _goes_live(first, live=is_live_only):
        return Leaving(instance=first, is_live=True)
    # A cold migration waits for all live ones, unless its instance has GPUs.
    is_its_turn = first.entry.device_ids or not any(_may_go_live(instance, drain) for instance in movable)
    return Leaving(instance=first) if is_its_turn else None


async def _try_move(context: ServiceContext, leaving: Leaving, drain: Drain) -> bool:
    try:
        await context.database.retrying(partial(_move, context, leaving=leaving, drain=drain))
    except Refused:
        return False
    return True


async def _move(context: ServiceContext, transaction: Transaction, *, leaving: Leaving, drain: Drain) -> None:
    instance = leaving.instance
    destination = _destination(drain)
    if leaving.is_live:
        mode = _live_mode(instance, live=drain.live, restartable=drain.restartable)
        begin_move = partial(live_moves.begin, may_restart=mode is None)
    elif drain.live is None:  # planned as cold, but it still migrates live if that has become possible
        begin_move = partial(live_moves.begin_either, cold_node_id=leaving.node_id)
    else:
        begin_move = partial(moves.begin)
        destination = replace(destination, node_id=leaving.node_id)
    await begin_move(context, transaction, instance, destination, asked_by=drain.asked_by)
    # `begin_move` has locked the host, so only now can a concurrent change or migration be ruled out.
    node_id = instance.node_id
    has_changed = await drains.get(transaction, node_id) != drain or await drains.count_moves(transaction, node_id) > 1
    if has_changed or await ask(transaction, node_id, drain) is not None:
        raise conflict(Code.CHANGED_MEANWHILE, f"the drain of {node_id} has changed")
    await drains.postpone(transaction, node_id, drain, after_ms=0)


def _goes_live(instance: Instance, *, live: bool) -> bool:
    """Return whether an instance migrates live. A stopped guest always migrates cold, which restarts nothing."""
    return live and instance.state not in _NOT_RUNNING


async def _choose_live_or_cold(
    queries: Queries, leaving: Leaving, *, live: bool | None, drop_snapshots: bool
) -> Leaving:
    """Decide whether an instance tries a live migration, and note why it cannot, or cannot migrate at all."""
    if leaving.is_moving:
        return leaving
    if leaving.instance.state is State.IMPORTING:
        return replace(leaving, reason="it is being imported: finish that, or delete it")
    if live is not None:
        return replace(leaving, is_live=_goes_live(leaving.instance, live=live))
    why = await live_moves.obstacle(queries, leaving.instance, drop_snapshots=drop_snapshots)
    return replace(leaving, is_live=not why, why_not_live=why)


async def _cold_demand(
    context: ServiceContext, queries: Queries, instance: Instance, destination: Destination, *, drop_snapshots: bool
) -> Demand:
    spec = pool_moves.spec_after_migration(instance.entry, destination, drop_snapshots=drop_snapshots)
    if not pool_moves.stays_in_pool(instance.entry, destination):
        store = await chains.choose_store(context, queries, [instance.node_id])
        if instance.entry.made:  # the host has created its disks, so there is data to copy
            moves.check_encrypts(spec, store)
    await moves.check_movable(queries, instance, drop_snapshots=drop_snapshots, destination=destination)
    return await relocation.demand(
        queries, spec, destination, avoid=[instance.node_id], is_off=instance.state is State.OFF
    )


async def _cold_option(
    context: ServiceContext, instance: Instance, destination: Destination, *, drop_snapshots: bool
) -> _MigrationOption:
    try:
        return _MigrationOption(
            [await _cold_demand(context, context.database, instance, destination, drop_snapshots=drop_snapshots)]
        )
    except Refused as refused:
        return _MigrationOption([], refused.message)


async def _live_option(
    queries: Queries, instance: Instance, destination: Destination, *, may_restart: bool
) -> _MigrationOption:
    try:
        found = await live_moves.build_host_criteria(queries, instance, destination)
    except Refused as refused:
        return _MigrationOption([], refused.message)
    # Hosts that have refused this guest before are tried again only if a restart is not allowed.
    return _MigrationOption(found.demands(with_refusers=not may_restart), found.why_refused if may_restart else "")


def _placed(leaving: Leaving, option: _MigrationOption, rehearsal: Rehearsal) -> Leaving:
    """Give an instance the first simulated host that meets one of the option's demands, or else the reason to stay."""
    reason = option.obstacle
    for demand in option.demands:
        try:
            return replace(leaving, node_id=rehearsal.place(demand), reason="")
        except Refused as refused:
            reason = reason or refused.message
    return replace(leaving, reason=reason)


def _with_restart_not_allowed(leaving: Leaving, option: _MigrationOption, rehearsal: Rehearsal) -> Leaving:
    """Explain why a guest stays: it could leave only by a restart, which the drain's plan has not named."""
    if not any(map(rehearsal.fits, option.demands)):
        return replace(_placed(leaving, option, rehearsal), node_id=None)
    advice = "its plan has named no restart: repeat the drain to allow a restart"
    return replace(leaving, reason=f"{leaving.why_not_live}; {advice}")


async def residents_of(queries: Queries, node_id: str, *, leaves_stopped: bool) -> list[Instance]:
    """Return a host's instances, the largest first: they are the hardest to place."""
    found = await instances.of_host(queries, node_id, statuses=())
    ignored = (State.DELETING, State.LOST, State.IMPORTING, *_NOT_RUNNING) if leaves_stopped else (State.DELETING,)
    # A row with `part_of` is the hidden second instance of a migration.
    residents = [instance for instance in found if instance.part_of is None and instance.state not in ignored]
    if leaves_stopped:
        down_ids = await _failed_without_guest(queries, node_id, residents)
        residents = [instance for instance in residents if instance.instance_id not in down_ids]
    return sorted(
        residents,
        key=lambda instance: (-len(instance.entry.device_ids), -instance.entry.memory_bytes, instance.instance_id),
    )


async def _failed_without_guest(queries: Queries, node_id: str, residents: Sequence[Instance]) -> set[str]:
    """Return the ids of the failed instances whose guest surely does not run. That of another may run, or be paused."""
    failed = [instance for instance in residents if instance.state is State.FAILED]
    host = await instances.host(queries, node_id, condition="") if failed else None
    statuses = () if host is None or host.statement is None else host.statement.instances
    down = {status.allocation_id for status in statuses if status.guest_down}
    # An older bcd does not report `guest_down`, but no guest runs before its host has made its root disk.
    return {
        instance.instance_id for instance in failed if instance.entry.allocation_id in down or not instance.entry.made
    }


def _status_from_last_migration(
    instance: Instance, last: Workflow | None, *, since_ms: int | None, now_ms: int
) -> Leaving:
    """Return an instance's status according to its last migration, whose `node_ids` are the source and the target."""
    if last is None or last.state is WorkflowState.SUCCEEDED:
        return Leaving(instance=instance)
    if last.state is WorkflowState.RUNNING:
        if last.node_ids[0] != instance.node_id:
            return Leaving(instance=instance)  # it is arriving, and leaves afterwards
        return Leaving(instance=instance, node_id=last.node_ids[1], is_moving=True, is_live=MoveData.of(last.data).live)
    if since_ms is None or (last.ended_at_ms or 0) < since_ms:  # a failure before this drain does not count
        return Leaving(instance=instance)
    stayed = Leaving(instance=instance)
    if instance.state is State.STARTING:
        is_hung = now_ms - max(instance.state_since_ms, last.ended_at_ms or 0) >= _patience_ms(instance)
        stayed = replace(stayed, is_restarting=not is_hung, is_hung=is_hung)
    if last.reason in (PAUSED, CALLER_REVOKED):  # an interruption is no failure, so the drain tries again
        return stayed
    return replace(stayed, reason=f"its migration did not succeed ({last.message}): {_retry_hint(instance.node_id)}")


async def _why_halted(queries: Queries, node_id: str, latest: Iterable[Workflow], *, since_ms: int) -> str:
    """Return why failed migrations, or VMs that fail on their new hosts, halt a drain. Empty: they do not."""
    failed = [
        workflow
        for workflow in latest
        if workflow.state is WorkflowState.FAILED and (workflow.ended_at_ms or 0) >= since_ms
    ]
    failed = [workflow for workflow in failed if workflow.reason not in _GUEST_SPECIFIC_REASONS]
    departed = await stored_failing_vms.after_leaving(queries, node_id, since_ms=since_ms)
    failed_on_arrival = failing_vms.count_failures([vm for vms in departed.values() for vm in vms])
    if failed_on_arrival and failed_on_arrival + len(failed) >= _FAILURES_MAX:
        by_host = [
            f"{target}: {text}" for target in sorted(departed) if (text := failing_vms.describe(departed[target]))
        ]
        problem = f"VMs have failed on their new hosts ({'; '.join(by_host)})"
        return f"the drain has halted, because {problem}: repair or disable those hosts, and {_retry_hint(node_id)}"
    if len(failed) < _FAILURES_MAX and not any(workflow.reason.startswith(_STORE_FAULTS) for workflow in failed):
        return ""
    reasons = " and ".join(sorted({workflow.reason for workflow in failed}))
    return f"the drain has halted at {reasons}, so that no guest is restarted for nothing: {_retry_hint(node_id)}"


def _retry_hint(node_id: str) -> str:
    return f"repeat `better-compute capacity drain {node_id}` as before, or resume its rollout with --retry-failed"


async def _rehearsal(queries: Queries, demands: Sequence[Demand], *, scope: Sequence[Requirement]) -> Rehearsal:
    """Return a simulation of placement on the hosts that these demands could use."""
    if not demands:
        return Rehearsal(())
    label_keys = set(LABEL_KEYS).union(*(demand.label_keys for demand in demands))
    with_gpus = any(demand.gpus for demand in demands)
    candidates = await room.candidates(queries, [], scope=scope, label_keys=label_keys, with_gpus=with_gpus)
    if with_gpus:
        await room.add_sold_devices(queries, candidates)
    for demand in demands:
        await room.credit_own_booking(queries, candidates, demand)
    return Rehearsal(candidates)


def _requirements(selector: str) -> tuple[Requirement, ...]:
    return selectors.parse(selector) if selector else ()
