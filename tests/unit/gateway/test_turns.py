"""A turn of the event loop serves a bounded number of sessions."""

import asyncio
from collections import Counter

import pytest

from bettercompute.gateway.turns import SESSIONS_PER_TURN, TurnGate, in_turns

MANY = range(SESSIONS_PER_TURN * 5 + 1)


@pytest.fixture
async def turn():
    """Return a function that tells the number of the loop's current turn."""
    number = 0

    async def count():
        nonlocal number
        while True:
            number += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(count())
    yield lambda: number
    counting.cancel()
    await asyncio.gather(counting, return_exceptions=True)


async def test_a_sweep_gives_way_and_misses_nothing(turn):
    turns = {item: turn() async for item in in_turns(MANY)}
    assert list(turns) == list(MANY)
    assert max(Counter(turns.values()).values()) == SESSIONS_PER_TURN


async def test_a_burst_passes_the_gate_in_order_over_several_turns(turn):
    gate, turns = TurnGate(), {}

    async def arrive(item):
        await gate.enter()
        turns[item] = turn()

    await asyncio.gather(*map(arrive, MANY))
    assert list(turns) == list(MANY)
    assert max(Counter(turns.values()).values()) == SESSIONS_PER_TURN


async def test_sessions_that_end_while_they_wait_take_no_place_with_them(turn):
    gate = TurnGate()
    tasks = [asyncio.create_task(gate.enter()) for _ in MANY]
    await asyncio.sleep(0)
    for task in tasks[::2]:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert not any(task.cancelled() for task in tasks[1::2])
    await asyncio.sleep(0)
    before = turn()
    for _ in range(SESSIONS_PER_TURN):
        await gate.enter()
    assert turn() == before
