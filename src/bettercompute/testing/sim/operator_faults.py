"""Interventions of operators (lock, revoke, forget, drain), and one of an intruder: an unsigned command.

To *forget* a node is to delete it from the database. `context.ledger` is the simulator's in-memory copy of the tables.
Each fault gets its duration as `for_s`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from bettercompute.errors import BetterComputeError
from bettercompute.protocol.statuses import Reason
from bettercompute.services import gateways, nodes
from bettercompute.testing.sim import work
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.testing.sim.node import DURATIONS_S, SimulatedNode

# The pause before a failed request is repeated.
RETRY_DELAY_S = 5.0
# How long a revoked node may take to lose its session. Only then can it be forgotten.
GONE_WITHIN_S = 300.0


async def node_locked(context: SimulationContext, for_s: float) -> None:
    """Lock a node, for a fixed time or until it is unlocked."""
    node = context.rng.choice(context.nodes)
    ttl_ms = int(for_s * 1000) if context.rng.random() < 0.5 else None
    # Ignore the result, because the lock may be committed although the answer was lost.
    await lock(context, node, ttl_ms=ttl_ms)
    context.log(
        f"{node.node_id} is locked, {'until it is unlocked' if ttl_ms is None else 'with a TTL'}: {for_s:.1f} s"
    )
    await asyncio.sleep(for_s)
    if ttl_ms is None and await _unlock(context, node):
        context.log(f"{node.node_id} is unlocked")


async def lock(context: SimulationContext, node: SimulatedNode, *, ttl_ms: int | None) -> bool:
    """Lock a node, and return whether that was confirmed."""
    return await _request(
        partial(
            nodes.lock, context.services, node_id=node.node_id, ttl_ms=ttl_ms, locked_by=OPERATOR, reason="a simulation"
        ),
        retry=False,
    )


async def _unlock(context: SimulationContext, node: SimulatedNode) -> bool:
    return await _request(partial(nodes.unlock, context.services, node_id=node.node_id, unlocked_by=OPERATOR))


async def undo_drain(context: SimulationContext, name: str) -> None:
    """Undo the drain of a gateway. Repeat the request until it is answered."""
    await _request(partial(gateways.undo_drain, context.services, gateway_id=name, requested_by=OPERATOR))


async def undo_drains(context: SimulationContext) -> None:
    """Undo every drain. A database restore may bring back one that was already undone."""
    # Each gateway has a lease under its name.
    for (name,), row in sorted(context.ledger.rows["leases"].items()):
        if row["retired_at"] is None:
            await undo_drain(context, name)


async def unlock_all(context: SimulationContext) -> None:
    """Remove every indefinite lock. A database restore may bring back one that was already removed."""
    for node in context.nodes:
        row = context.ledger.row("nodes", node.node_id)
        if row is not None and row["locked_at"] is not None and row["locked_until"] is None:
            await _unlock(context, node)


async def node_revoked(context: SimulationContext, for_s: float) -> None:
    """Revoke a node. It joins again later."""
    node = context.rng.choice(context.nodes)
    if not await revoke(context, node):
        return
    context.log(f"{node.node_id} is revoked as a node, and joins again after {for_s:.1f} s")
    await asyncio.sleep(for_s)
    await context.restore_identity(node)


async def node_forgotten(context: SimulationContext, for_s: float) -> None:
    """Revoke a node, and forget it once it has no session. Later it joins as a new node, with its old disk."""
    node = context.rng.choice(context.nodes)
    if not await revoke(context, node):
        return
    context.log(f"{node.node_id} is revoked, to be forgotten")
    forget = partial(nodes.forget, context.services, node_id=node.node_id, forgotten_by=OPERATOR)
    for _ in range(int(GONE_WITHIN_S / RETRY_DELAY_S)):
        await asyncio.sleep(RETRY_DELAY_S)
        row = context.ledger.row("nodes", node.node_id)
        if row is None or row["revoked_at"] is None:
            return  # it has joined again meanwhile
        # The request is refused while the node has a session. It is also refused if `_request` repeats it after a
        # commit whose answer was lost, so look at the row too.
        is_forgotten = await _request(forget) or context.ledger.row("nodes", node.node_id) is None
        if is_forgotten:
            # `context.frames` checks the protocol's frames. Its `met` counts the rare situations of a run.
            context.frames.met["forgotten"] += 1
            context.frames.forgotten(node.node_id)
            context.log(f"{node.node_id} is forgotten, and joins as a new node after {for_s:.1f} s")
            break
    await asyncio.sleep(for_s)
    await context.restore_identity(node)


async def unsigned_intent(context: SimulationContext, for_s: float) -> None:
    """Put an unsigned command into the database, as an intruder would."""
    del for_s
    if context.signing is None:
        return
    node = context.rng.choice(context.nodes)
    try:
        command_id = await work.enqueue(
            context, node.node_id, kind=context.rng.choice(sorted(DURATIONS_S)), forged=True
        )
    except BetterComputeError:
        return
    context.log(f"{command_id} for {node.node_id} is unsigned")


async def revoke(context: SimulationContext, node: SimulatedNode) -> bool:
    """Revoke a node, and return whether that was confirmed."""
    return await _request(
        partial(nodes.revoke, context.services, node_id=node.node_id, revoked_by=OPERATOR, reason="a simulation"),
        retry=False,
    )


async def _request(action: Callable[[], Awaitable[object]], *, retry: bool = True) -> bool:
    """Send a request. With `retry`, repeat it until it is answered. False: refused, or the outcome is unknown."""
    while True:
        try:
            await action()
        except BetterComputeError as error:
            is_refused_for_good = error.reason in {Reason.NOT_FOUND, Reason.CONFLICT}
            if is_refused_for_good or not retry:
                return False
            await asyncio.sleep(RETRY_DELAY_S)
        else:
            return True
