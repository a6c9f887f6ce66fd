"""A simulated operator who begins, pauses, overtakes and resumes rollouts.

A *rollout* applies a command or a spec change to many nodes, a few at a time. A newer change of the same spec section
*overtakes* it. A *harmful* rollout cuts each node off from the gateways after that node's step.
"""

from __future__ import annotations

import asyncio

from bettercompute.errors import BetterComputeError
from bettercompute.protocol import messages
from bettercompute.services import rollouts, spec_decisions
from bettercompute.services.commands.targets import Targets
from bettercompute.services.workflow_types.work import RolloutRequest
from bettercompute.testing.sim.check_rollouts import OVERRULED
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.testing.sim.network import Direction

# One command kind that is safe to retry after a crash, and one that is not.
KINDS = ("inventory.refresh", "gpu.reset")
PAUSE_SHARE = 0.3
RESUME_EVERY_S = 15
# The share of the rollouts of `gpu.reset` that cut off each node after its step, and for how long.
_HARMFUL_SHARE = 0.6
_CUT_OFF_S = (20, 60)
# Only two values, so that a newer rollout often finds a node up to date that an older rollout has yet to change.
_STATUS_INTERVALS_MS = (60_000, 70_000)


async def begin_for_ever(context: SimulationContext) -> None:
    """Begin rollouts over all nodes. They overlap, and so compete for nodes."""
    if context.scenario.work.rollout_every_s:
        harmful: set[str] = set()  # the ids of the harmful rollouts
        await asyncio.gather(_begin_commands(context, harmful), _harm(context, harmful), _overtake(context))


async def _overtake(context: SimulationContext) -> None:
    """Set the spec's `daemon` section again and again, by rollouts and on single nodes."""
    rng = context.rng
    while True:
        await asyncio.sleep(rng.uniform(0, context.scenario.work.rollout_every_s))
        spec = messages.NodeSpec(daemon=messages.DaemonSection(status_interval_ms=rng.choice(_STATUS_INTERVALS_MS)))
        request = RolloutRequest(spec=spec, targets=Targets(node_ids=None), asked_by=OPERATOR, pause_ms=5_000)
        try:
            if rng.random() < 0.6:
                context.log(f"rollout {await rollouts.begin(context.services, request)} of a spec begins")
            else:
                await _overrule(context, rng.choice(context.nodes).node_id)
        except BetterComputeError as error:
            context.log(f"a spec was not set: {error.message}")


async def _overrule(context: SimulationContext, node_id: str) -> None:
    """Give one node a value that no rollout uses. Older rollouts must not overwrite it."""
    spec = messages.NodeSpec(daemon=messages.DaemonSection(status_interval_ms=context.rng.randrange(100_000, 600_000)))
    await spec_decisions.decide(
        context.services, node_id=node_id, edit=lambda _: spec, issued_by=OPERATOR, why=OVERRULED, parts=["daemon"]
    )


async def _harm(context: SimulationContext, harmful: set[str]) -> None:
    """Cut off each node of a harmful rollout just after its step has succeeded, as a bad firewall rule does."""
    harmed = set()
    while True:
        await asyncio.sleep(1)
        # Each step of a rollout is a workflow, whose key is the rollout's id and the node's id.
        for key, row in sorted(context.ledger.rows["workflows"].items(), key=lambda item: str(item[0])):
            if row["rollout_id"] in harmful and row["state"] == "succeeded" and key not in harmed:
                harmed.add(key)
                context.operator_process.spawn(_cut_off(context, *key))


async def _cut_off(context: SimulationContext, rollout_id: str, node_id: str) -> None:
    directions = [Direction(node_id, host.name, up) for host in context.gateways for up in (True, False)]
    context.log(f"{node_id} is cut off by rollout {rollout_id}")
    # `met` counts the rare situations that a run has exercised.
    context.frames.met["rollout-cut-off-node"] += 1
    context.rollouts.cut_off.add((rollout_id, node_id))  # for the checks of `check_rollouts`
    context.network.cut(host=node_id)
    context.network.block(directions)
    await asyncio.sleep(context.rng.uniform(*_CUT_OFF_S))
    context.network.unblock(directions)
    context.rollouts.cut_off.remove((rollout_id, node_id))


async def _begin_commands(context: SimulationContext, harmful: set[str]) -> None:
    every_s, rng = context.scenario.work.rollout_every_s, context.rng
    while True:
        request = RolloutRequest(
            kind=rng.choice(KINDS),
            targets=Targets(node_ids=None),
            asked_by=OPERATOR,
            max_concurrency=rng.choice(("1", "2", "50%")),
            max_failures=rng.choice(("0", "1")),
            canary=rng.choice(("", "1", "2")),
        )
        try:
            rollout_id = await rollouts.begin(context.services, request)
            context.log(f"rollout {rollout_id} of {request.kind} begins")
            if request.kind == "gpu.reset" and rng.random() < _HARMFUL_SHARE:
                harmful.add(rollout_id)
            if rng.random() < PAUSE_SHARE:
                await asyncio.sleep(rng.uniform(0, RESUME_EVERY_S))
                await rollouts.pause(context.services, rollout_id=rollout_id, asked_by=OPERATOR)
        except BetterComputeError as error:
            context.log(f"a rollout was not begun or not paused: {error.message}")
        await asyncio.sleep(rng.uniform(0, 2 * every_s))


async def resume_for_ever(context: SimulationContext) -> None:
    """Resume each rollout that is paused or has halted."""
    while context.scenario.work.rollout_every_s:
        await asyncio.sleep(RESUME_EVERY_S)
        for (rollout_id,), row in sorted(context.ledger.rows["rollouts"].items()):
            if row["state"] in {"paused", "halted"}:
                context.frames.met[f"rollout-{row['state']}"] += 1
                try:
                    await rollouts.resume(context.services, rollout_id=rollout_id, asked_by=OPERATOR)
                except BetterComputeError as error:
                    context.log(f"rollout {rollout_id} was not resumed: {error.message}")
