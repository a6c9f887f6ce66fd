"""The operator of a simulation's rollouts: begins them, pauses some, and resumes those that have stopped."""

from __future__ import annotations

import asyncio

from bettercompute.errors import BetterComputeError
from bettercompute.services import rollouts
from bettercompute.services.commands.targets import Targets
from bettercompute.testing.sim.context import OPERATOR, SimulationContext

# One command kind that is safe to retry after a crash, and one that is not.
KINDS = ("inventory.refresh", "gpu.reset")
PAUSE_SHARE = 0.3
RESUME_EVERY_S = 15


async def begin_for_ever(context: SimulationContext) -> None:
    """Begin rollouts over all nodes. They overlap, and so compete for nodes."""
    every_s, rng = context.scenario.work.rollout_every_s, context.rng
    while every_s:
        request = rollouts.RolloutRequest(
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
