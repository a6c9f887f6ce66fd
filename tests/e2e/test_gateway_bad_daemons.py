"""What a daemon that stops reading with 1,000 commands queued, and one that never acks, cost the others: their p99.

Turns with the two and turns without them alternate in one run, and the medians of the turns' p99 are compared: whatever
else the machine does falls on both alike. `bench/timings.py` judges the ratio.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

import pytest

from bettercompute.protocol.limits import CONTROL_CREDITS
from bettercompute.testing.fake_daemon import FakeDaemon
from bettercompute.testing.profiles import NEVER_ACKED
from tests.e2e.gateways import Site, open_site, until

QUEUED = 1_000
NOISE_MS = 5
# After the two have come or gone, and with them thousands of rows: not measured.
SETTLING_ROUNDS = 3


@dataclass
class BadDaemons:
    """One that stops reading and one that never acks; both come and go, and what is queued for them with them."""

    site: Site
    deaf: FakeDaemon
    mute: FakeDaemon
    tasks: list[asyncio.Task[None]] = field(default_factory=list)

    @property
    def node_ids(self) -> list[str]:
        return [self.deaf.node_id, self.mute.node_id]

    async def come(self) -> None:
        """Connect, take what credits allow of a thousand commands each, and be of no use."""
        await self.site.enqueue(self.node_ids, per_node=QUEUED, prefix="queued")
        for daemon in (self.deaf, self.mute):
            daemon.levers.answer, daemon.levers.redials = NEVER_ACKED, True
            self.tasks.append(asyncio.create_task(daemon.run()))
        await asyncio.wait_for(self.deaf.connected(), 30)
        self.deaf.stop_reading()
        await asyncio.wait_for(self.mute.connected(), 30)

    async def go(self) -> None:
        """Hang up, until the gateway has seen it."""
        for daemon in (self.deaf, self.mute):
            daemon.levers.redials = False
            daemon.read_on()
            daemon.hang_up()
        await asyncio.wait_for(asyncio.gather(*self.tasks), 30)
        self.tasks.clear()
        await until(self._gone, what="the end of their sessions")
        [open_] = await self.site.database.query("SELECT count(*) AS commands FROM commands WHERE state < 5")
        # What the deaf one was reading when it stopped, it may have done.
        assert open_["commands"] >= 2 * QUEUED - CONTROL_CREDITS
        await self.site.database.query("DELETE FROM commands WHERE node_id = ANY ($1::text[])", self.node_ids)
        await self.site.database.query("VACUUM commands")

    async def _gone(self) -> bool:
        rows = await self.site.rows()
        return all(rows[node_id]["gateway_id"] is None for node_id in self.node_ids)


async def p99_ms(site: Site, node_ids: Sequence[str], *, rounds: int, prefix: str) -> float:
    """Return the p99 of how long commands took from their row to their end, by the database's clock."""
    ids: list[str] = []
    for number in range(SETTLING_ROUNDS + rounds):
        made = await site.enqueue(node_ids, per_node=1, prefix=f"{prefix}-{number}")
        await site.until_ended(made)
        ids += made if number >= SETTLING_ROUNDS else []
    rows = await site.database.query(
        "SELECT extract(epoch FROM finished_at - created_at)::float8 * 1000 AS took_ms FROM commands"
        " WHERE id = ANY ($1::text[])",
        ids,
    )
    took_ms = sorted(row["took_ms"] for row in rows)
    return float(took_ms[int(len(took_ms) * 0.99)])


@pytest.mark.parametrize(
    ("turns", "rounds"),
    [(1, 3), pytest.param(12, 10, marks=[pytest.mark.long, pytest.mark.timeout(900)])],
    ids=["short", "long"],
)
async def test_the_others_are_served(tmp_path: Path, dsn: str, turns: int, rounds: int, record_property) -> None:
    async with open_site(tmp_path, dsn) as site:
        gateway = site.add_gateway("one")
        await gateway.start()
        daemons = await site.join(22, dial=site.dial_to(gateway))
        bad = BadDaemons(site, daemons[0], daemons[1])
        others = daemons[2:]
        site.run(others)
        for daemon in others:
            await asyncio.wait_for(daemon.connected(), 30)
        node_ids = [daemon.node_id for daemon in others]
        without, beside = [], []
        for turn in range(turns):
            without.append(await p99_ms(site, node_ids, rounds=rounds, prefix=f"without-{turn}"))
            await bad.come()
            beside.append(await p99_ms(site, node_ids, rounds=rounds, prefix=f"beside-{turn}"))
            await bad.go()
        calm_ms, beside_ms = median(without), median(beside)
        print(f"p99 {calm_ms:.1f} ms, beside a deaf and a mute daemon {beside_ms:.1f} ms")  # noqa: T201
        record_property("p99_beside_bad_daemons_to_calm", (beside_ms - NOISE_MS) / calm_ms)
        assert {daemon.welcomes for daemon in others} == {1}, "none of the others lost its session"
