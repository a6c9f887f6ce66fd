"""Decide how many commands a session can take, and send those that were dispatched to it.

The dispatcher first marks commands as dispatched in the database, and sends them after the commit. It asks each session
what it can take: commands held back in this epoch first, then pending ones, both in seq order within a lane. Credits
may shrink before the commit; a marked command without a credit is then held back until one is free. See
docs/internals/delivery.md, "Commands".
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from functools import lru_cache
from operator import attrgetter

from bettercompute.delivery import lanes
from bettercompute.delivery.commands import OutgoingCommand
from bettercompute.delivery.pauses import is_paused
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.versions import RELEASE_KINDS
from bettercompute.session.fast_replace import fast_replace
from bettercompute.session.gateway.effects import GatewayEffect, PokeDispatch, SendFrame
from bettercompute.session.gateway.hello_records import HeldCommand
from bettercompute.session.gateway.inputs import CommandsMarked
from bettercompute.session.gateway.state import DispatchDemand, GatewaySession, LaneDemand, Outcome
from bettercompute.session.gateway.welcome import command_frame


def dispatch_demand(
    state: GatewaySession, *, paused_kinds: frozenset[str] = frozenset(), restored_ids: frozenset[str] = frozenset()
) -> DispatchDemand | None:
    """Return what dispatch may mark for this session now; None when it can take nothing."""
    if state.closed or state.awaits_new_journal or state.drain_at_ms is not None:
        return None
    kinds = kinds_allowed(state)
    sendable: defaultdict[int, list[str]] = defaultdict(list)
    for command in state.held:
        if is_paused(command.kind, paused_kinds) or command.command_id in restored_ids:
            continue
        if (kinds is None or command.kind in kinds) and (command.signed or not state.signed_only):
            sendable[command.lane].append(command.command_id)
    demands = []
    for key, lane in sorted(state.lanes.items()):
        free = lane.free
        if free > 0:
            demands.append(_lane_demand(key, free, tuple(sendable[key][:free])))
    if not demands:
        return None
    return DispatchDemand(
        node_id=state.node_id,
        session_id=state.session_id,
        epoch=state.epoch,
        boot_id=state.boot_id,
        lanes=tuple(demands),
        kinds=kinds,
        signed_only=state.signed_only,
    )


@lru_cache(maxsize=64)
def _lane_demand(lane: int, free: int, held: tuple[str, ...]) -> LaneDemand:
    """Return a lane's demand. Nearly all hold nothing back, so the sessions share a few."""
    return LaneDemand(lane=lane, free=free, held=held, pending=free - len(held))


def kinds_allowed(state: GatewaySession) -> frozenset[str] | None:
    """Return the kinds that this session may be sent; None: all.

    These are the kinds that the certificate allows, minus those that need a capability which the daemon lacks. An
    upgrade-only session gets only the kinds that replace the daemon.
    """
    allowed = state.allowed_kinds
    if state.upgrade_only:
        upgrade = RELEASE_KINDS - state.lacking
        return upgrade if allowed is None else upgrade & allowed
    if not state.lacking:
        return allowed
    return _kinds_without(state.lacking) if allowed is None else allowed - state.lacking


@lru_cache(maxsize=64)
def _kinds_without(lacking: frozenset[str]) -> frozenset[str]:
    return frozenset(KINDS) - lacking


def kinds_lacking(capabilities: Iterable[str]) -> frozenset[str]:
    """Return the command kinds that need a capability which is missing from `capabilities`."""
    advertised = frozenset(capabilities)
    return frozenset(
        kind.name for kind in KINDS.values() if kind.capability is not None and kind.capability not in advertised
    )


def dispatch_outcome(demand: DispatchDemand, marked: Iterable[OutgoingCommand]) -> CommandsMarked:
    """Return the session's input after a dispatch commit. Held commands that were not dispatched count as settled."""
    commands = tuple(marked)
    settled: set[str] = set()
    for lane in demand.lanes:
        settled.update(lane.held)
    settled.difference_update(map(attrgetter("command_id"), commands))
    return CommandsMarked(commands, tuple(sorted(settled)))


def commands_marked(state: GatewaySession, commands: Iterable[OutgoingCommand], settled: Iterable[str] = ()) -> Outcome:
    """Send dispatched commands in seq order while credits last, hold the others back, and forget settled ones.

    `settled` are held commands that turned out to have ended. That happens if the dispatcher reads a command's row just
    before its result is committed, and then hands the command to the session. Without `settled` the session would ask
    for such commands for ever, and enough of them would block a lane.
    """
    effects: list[GatewayEffect] = [PokeDispatch()] if settled else []
    handled_ids = set(settled)
    held: list[HeldCommand] = []
    lane_states, sent = dict(state.lanes), dict(state.sent)
    for command in sorted(commands, key=attrgetter("seq")):
        handled_ids.add(command.command_id)
        lane = lane_states.get(command.lane)
        if lane is None or lane.free <= 0:
            held.append(HeldCommand.of(command))
            continue
        lane_states[command.lane] = lanes.on_sent(lane, command.command_id)
        sent[command.command_id] = command.lane
        effects.append(SendFrame(command_frame(command)))
    held += [command for command in state.held if command.command_id not in handled_ids]
    held.sort(key=attrgetter("seq"))
    return fast_replace(state, lanes=lane_states, sent=sent, held=tuple(held)), tuple(effects)


def marks_found(state: GatewaySession, commands: Iterable[HeldCommand]) -> Outcome:
    """Hold back commands that were marked for this session but never sent. They go out as their next attempt.

    Commands with an uncommitted result are skipped: they were sent, although their rows do not show it yet.
    """
    known = {*state.sent, *state.ending, *(held.command_id for held in state.held)}
    missed = [command for command in commands if command.command_id not in known]
    if not missed:
        return state, ()
    held = sorted((*state.held, *missed), key=attrgetter("seq"))
    return fast_replace(state, held=tuple(held)), (PokeDispatch(),)


def back_off_over(state: GatewaySession, command: HeldCommand) -> Outcome:
    """Queue an acked or running command for resending after its BUSY back-off, unless it was reported since."""
    return marks_found(state, (command,)) if command.command_id in state.busy else (state, ())
