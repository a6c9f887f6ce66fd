"""What the continuous backup costs: the rate of commands with it and without, and what an idle day stores.

The target is an encrypted folder on the database's disk. For the rate it is written every second instead of every ten,
so that no turn ends before its upload. The idle time spans one checkpoint, after which PostgreSQL logs whole pages.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import pyrage
import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.commands import WAIT_S, Acks, saturated
from bench.fakes import connected_fleet
from bench.measure import allow_many_files, options, report
from bench.stack import BenchStack, add_nodes, stack
from bettercompute.pki.identity import DEFAULT_TRUST_DOMAIN
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous import enabling, settings
from bettercompute.server.keys import worker_signing
from bettercompute.services.context import ServiceContext


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    """How much is measured."""

    daemons: int
    commands: int
    repeats: int
    idle_daemons: int
    idle_s: int
    idle_interval_s: int


FULL = Sizes(daemons=500, commands=16_000, repeats=6, idle_daemons=20, idle_s=300, idle_interval_s=10)
QUICK = Sizes(daemons=5, commands=40, repeats=1, idle_daemons=2, idle_s=2, idle_interval_s=1)


@contextlib.asynccontextmanager
async def _backed_up(running: BenchStack, *, interval_s: int) -> AsyncIterator[Path]:
    config = ServerConfig(state_dir=str(running.folder))
    with tempfile.TemporaryDirectory(prefix="better-compute-bench-") as target:
        chosen = settings.Settings(
            target=target,
            enabled_ms=running.world.clock.now_ms(),
            keep_days=1,
            interval_s=interval_s,
            recovery_key=str(pyrage.x25519.Identity.generate().to_public()),
        )
        assert await asyncio.to_thread(enabling.enable, config, chosen)
        yield Path(target)
        status = settings.read_status(config)
        assert status is not None
        assert not status.problem, status.problem
        settings.remove(config)
        async with asyncio.timeout(WAIT_S):
            while (settings.folder_of(config) / "spool").exists():  # noqa: ASYNC110 - another process removes it
                await asyncio.sleep(0.1)


async def measure_rate(running: BenchStack, sizes: Sizes) -> None:
    """Send signed commands with the backup and without. Each goes first in every other turn, as the tables grow."""
    world, turns = running.world, []
    async with running.database() as database:
        joined = await add_nodes(running, database, prefix="backed-up", count=sizes.daemons)
        signing = worker_signing(running.keys, world=world)
        services = ServiceContext(database=database, world=world, trust_domain=DEFAULT_TRUST_DOMAIN, signing=signing)
        async with connected_fleet(joined, world=world) as daemons:
            acks, shares = Acks(daemons), running.shares()

            async def rate(*, is_on: bool) -> float:
                async with _backed_up(running, interval_s=1) if is_on else contextlib.nullcontext():
                    await database.query("CHECKPOINT")  # as the base backup has just made one
                    return (await saturated(services, daemons, count=sizes.commands, shares=shares, acks=acks))["per_s"]

            await rate(is_on=False)
            for turn in range(sizes.repeats):
                per_s = {is_on: await rate(is_on=is_on) for is_on in (turn % 2 == 0, turn % 2 == 1)}
                turns.append({"on_to_off": per_s[True] / per_s[False], "per_s": per_s[True], "off_per_s": per_s[False]})
    report("continuous_backup_rate", turns, nodes=sizes.daemons, commands=sizes.commands)


async def measure_idle(running: BenchStack, sizes: Sizes) -> None:
    """Count what is stored while nodes are connected and nobody asks for anything."""
    async with running.database() as database:
        joined = await add_nodes(running, database, prefix="idle", count=sizes.idle_daemons)
        async with (
            connected_fleet(joined, world=running.world),
            _backed_up(running, interval_s=sizes.idle_interval_s) as target,
        ):
            await asyncio.sleep(sizes.idle_s / 3)  # autovacuum's first pass over a new database
            before_mb = _megabytes(target, "log")
            await asyncio.sleep(sizes.idle_s)
            log_mb = (_megabytes(target, "log") - before_mb) * 86_400 / sizes.idle_s
            figures = {"log_mb_per_day": log_mb, "base_mb": _megabytes(target, "part")}
    report("continuous_backup_idle", [figures], nodes=sizes.idle_daemons)


def _megabytes(target: Path, kind: str) -> float:
    return sum(path.stat().st_size for path in target.rglob(f"{kind}-*.age")) / 1e6


def main() -> None:
    """Run the bench."""
    parser = options(__doc__)
    parser.add_argument("--idle", action="store_true", help="measure an idle day instead of the rate; takes 7 minutes")
    wanted = parser.parse_args()
    sizes = QUICK if wanted.quick else FULL
    sizes = replace(sizes, repeats=wanted.repeats or sizes.repeats)
    allow_many_files()
    with stack(roles=("api", "gateway", "worker") if wanted.idle else ("gateway",)) as running:
        uvloop.run((measure_idle if wanted.idle else measure_rate)(running, sizes))


if __name__ == "__main__":
    main()
