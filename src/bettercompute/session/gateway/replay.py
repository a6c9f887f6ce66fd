"""Decide which in-flight commands end, move to the new epoch, or are sent again when a node reconnects.

The resume rules settle each command. Then the session's limits decide what is sent now, in seq order. A command is held
back if its lane has no free credit, if it is unsigned on a WebSocket session, if an upgrade-only session cannot take
it, or if dispatch is paused. It stays in flight, uses no credit, and is sent before any pending command. See
docs/internals/sessions.md, "Resume rules".
"""

from __future__ import annotations

from collections import Counter
from operator import attrgetter

from bettercompute.delivery.commands import CommandState, OutgoingCommand
from bettercompute.delivery.pauses import is_paused
from bettercompute.protocol.versions import RELEASE_KINDS
from bettercompute.session import resume
from bettercompute.session.gateway.hello_records import HeldCommand, HelloFacts, Replay
from bettercompute.session.in_flight import CommandEnd, CommandInFlight


def replay(
    facts: HelloFacts, reconnect: resume.Reconnect, *, stored: frozenset[str], upgrade_only: bool, withheld: bool
) -> Replay:
    """Return the replay set of a Hello.

    `stored` are the ids of commands whose results came with this Hello. With `withheld`, nothing is sent.
    """
    ends: list[CommandEnd] = []
    in_flight: list[str] = []
    to_send: list[CommandInFlight] = []
    running: dict[str, int] = {}
    cancels: list[str] = []
    for command in sorted(facts.commands, key=attrgetter("seq")):
        outcome = resume.settle(command, reconnect)
        if outcome.end is not None:
            ends.append(outcome.end)
        elif command.command_id not in stored:
            in_flight.append(command.command_id)
        if outcome.resend:
            to_send.append(command)
        if outcome.keeps_credit:
            running[command.command_id] = command.lane
        if outcome.cancel_frame and not withheld:
            cancels.append(command.command_id)
    resent: list[OutgoingCommand] = []
    held: list[HeldCommand] = []
    free_credits = Counter(facts.gateway.lane_credits)
    free_credits.subtract(running.values())
    for command in to_send:
        restricted = (upgrade_only and command.kind not in RELEASE_KINDS) or (
            facts.gateway.signed_only and not command.signature
        )
        waits = is_paused(command.kind, facts.paused_kinds) or command.command_id in facts.restored_ids
        if withheld or restricted or waits or free_credits[command.lane] <= 0:
            held.append(HeldCommand.of(command))
        else:
            free_credits[command.lane] -= 1
            resent.append(_sent_again(command))
    return Replay(
        ends=tuple(ends),
        in_flight=tuple(in_flight),
        resent=tuple(resent),
        held=tuple(held),
        running=running,
        cancels=tuple(cancels),
    )


def _sent_again(command: CommandInFlight) -> OutgoingCommand:
    return OutgoingCommand(
        command_id=command.command_id,
        kind=command.kind,
        lane=command.lane,
        seq=command.seq,
        attempt=command.attempt + 1,
        seen=None if command.state is CommandState.DISPATCHED else command.state,
        body=command.body,
        signature=command.signature,
        batch_approval=command.batch_approval,
        batch_proof=command.batch_proof,
    )
