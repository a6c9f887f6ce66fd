"""The normal work during a simulation: commands, cancels, specs, events.

Each `every_s` is a mean interval from the scenario. If it is 0, the scenario has no such work, and the loop never runs.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from bettercompute.delivery.spec_values import TUNNELS_MAX
from bettercompute.errors import BetterComputeError
from bettercompute.protocol import messages
from bettercompute.protocol.limits import (
    MAX_COMMAND_BODY_BYTES,
    MAX_EVENT_PAYLOAD_BYTES,
    MAX_SPEC_BODY_BYTES,
)
from bettercompute.services import specs
from bettercompute.services.commands.cancel import abandon, cancel
from bettercompute.services.commands.enqueue import EnqueueRequest, enqueue_in
from bettercompute.services.commands.targets import Targets
from bettercompute.store.api_tokens import Login
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.testing.sim.node import DURATIONS_S
from bettercompute.testing.sim.padding import MARGIN_BYTES, padding

PAYLOADS: Mapping[str, dict[str, Any]] = {"script.run": {"argv": ["true"]}}
# The range of the time within which a command must start.
NOT_AFTER_MS = (60_000, 600_000)
# The share of commands that are scheduled for later, and the range of their delay.
LATER_SHARE = 0.15
LATER_S = (1, 120)
# How many commands are enqueued at once: one entry is drawn each time.
BURSTS = (1, 1, 1, 1, 1, 1, 4, 12)
# The command states DISPATCHED, ACKED and RUNNING.
IN_FLIGHT = (2, 3, 4)
# How often the operator looks for expired certificates.
REJOIN_CHECK_EVERY_S = 60
# The share of specs that change only one section, and so are sent as a patch.
PATCH_SHARE = 0.7


async def enqueue_for_ever(context: SimulationContext) -> None:
    """Enqueue commands, and cancel some of them a while later."""
    every_s = context.scenario.work.command_every_s
    while every_s:
        await asyncio.sleep(context.rng.expovariate(1 / every_s))
        node = context.rng.choice(context.nodes)
        kind = context.rng.choice(sorted(DURATIONS_S))
        # A burst may exceed the number of commands that a node accepts at once in one queue (its lane's credits).
        for _ in range(context.rng.choice(BURSTS)):
            is_scheduled = context.rng.random() < LATER_SHARE
            later_ms = int(1000 * context.rng.uniform(*LATER_S)) if is_scheduled else 0
            try:
                command_id = await enqueue(context, node.node_id, kind=kind, later_ms=later_ms)
            except BetterComputeError as error:
                context.log(f"{kind} was not enqueued for {node.node_id}: {error.message}")
                break
            if context.rng.random() < context.scenario.work.cancel_share:
                context.operator_process.spawn(_cancel_later(context, command_id))


async def enqueue(
    context: SimulationContext,
    node_id: str,
    *,
    kind: str,
    forged: bool = False,
    within_ms: tuple[int, int] = NOT_AFTER_MS,
    later_ms: int = 0,
) -> str:
    """Enqueue a command and return its id. With `forged` it has no signature.

    It may start after `later_ms`, and must then start within a time that is drawn from the range `within_ms`.
    """
    payload = PAYLOADS.get(kind, {})
    if kind == "script.run" and context.scenario.work.largest_messages:
        payload = {"script": "#" * (MAX_COMMAND_BODY_BYTES - MARGIN_BYTES)}
    request = EnqueueRequest(
        kind=kind,
        payload=payload,
        targets=Targets(node_ids=[node_id]),
        asked_by=OPERATOR,
        login=Login.USER,
        not_before_in_ms=later_ms,
        not_after_in_ms=later_ms + int(context.rng.uniform(*within_ms)),
    )
    services = replace(context.services, signing=None) if forged else context.services
    async with context.operator.transaction() as transaction:
        [command] = (await enqueue_in(services, transaction, request)).commands
        if forged:
            # Record it before the commit: a gateway may send the command before the COMMIT's answer arrives here.
            context.frames.forged.add(command.id)
    return command.id


async def _cancel_later(context: SimulationContext, command_id: str) -> None:
    await asyncio.sleep(context.rng.uniform(0, 30))
    try:
        await cancel(context.services, command_id=command_id, cancelled_by=OPERATOR)
    except BetterComputeError as error:
        context.log(f"{command_id} was not cancelled: {error.message}")


async def abandon_for_ever(context: SimulationContext) -> None:
    """Sometimes abandon a command that is in flight."""
    every_s = context.scenario.work.abandon_every_s
    while every_s:
        await asyncio.sleep(context.rng.expovariate(1 / every_s))
        commands = sorted(context.ledger.rows["commands"].items())
        in_flight = [command_id for (command_id,), row in commands if row["state"] in IN_FLIGHT]
        if not in_flight:
            continue
        command_id = context.rng.choice(in_flight)
        try:
            await abandon(context.services, command_id=command_id, abandoned_by=OPERATOR, reason="a simulation")
        except BetterComputeError as error:
            context.log(f"{command_id} was not abandoned: {error.message}")


async def rejoin_expired_for_ever(context: SimulationContext) -> None:
    """Regularly give nodes with an expired certificate a new identity."""
    while True:
        await asyncio.sleep(REJOIN_CHECK_EVERY_S)
        for node in context.nodes:
            await context.restore_identity(node, why="has expired")


async def specs_for_ever(context: SimulationContext) -> None:
    """Change the specs of nodes repeatedly."""
    every_s = context.scenario.work.spec_every_s
    while every_s:
        await asyncio.sleep(context.rng.expovariate(1 / every_s))
        node_id = context.rng.choice(context.nodes).node_id
        try:
            await set_spec(context, node_id=node_id)
        except BetterComputeError as error:
            context.log(f"the spec of {node_id} was not set: {error.message}")


async def set_spec(context: SimulationContext, *, node_id: str) -> None:
    """Change the spec of a node."""

    def edit(current: messages.NodeSpec) -> messages.NodeSpec:
        spec = messages.NodeSpec()
        keeps_other_sections = context.rng.random() < PATCH_SHARE
        if keeps_other_sections:
            spec.CopyFrom(current)
        # A second, independent draw chooses the section to change.
        if context.rng.random() < PATCH_SHARE:
            spec.daemon.status_interval_ms = context.rng.randrange(60_000, 600_000)
        else:
            spec.access.tunnels_max = context.rng.randrange(1, TUNNELS_MAX)
        # A spec that was copied from the current one may be padded already.
        if context.scenario.work.largest_messages and spec.ByteSize() < MARGIN_BYTES:
            spec.daemon.MergeFromString(padding(MAX_SPEC_BODY_BYTES))
        return spec

    await specs.set_spec(context.services, node_id=node_id, edit=edit, issued_by=OPERATOR, why="a simulation")


async def events_for_ever(context: SimulationContext) -> None:
    """Record events on nodes repeatedly."""
    every_s = context.scenario.work.event_every_s
    number = 0
    filler = {"filler": "." * (MAX_EVENT_PAYLOAD_BYTES - 64)} if context.scenario.work.largest_messages else {}
    while every_s:
        await asyncio.sleep(context.rng.expovariate(1 / every_s))
        burst_size = context.rng.choice([1, 1, 1, 30])
        for _ in range(burst_size):
            number += 1
            context.rng.choice(context.nodes).record_event(json.dumps({"number": number, **filler}))
