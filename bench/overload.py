"""A gateway under a power-on herd and under floods: how long do good nodes wait? It fails if a target is missed.

Each figure gets a new gateway. Five connected nodes run a command each second beside the load. Each flood runs for a
short and for a long time, while a good node connects over and over: its wait must not grow with the flood's length.
With `--cores`, only that last target applies. The connected nodes share this process with the herd, so the time of
their commands includes its delays.
"""

from __future__ import annotations

import contextlib
import statistics
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, allow_many_files, options, report
from bettercompute.testing import postgres
from bettercompute.transport.streams import tune_garbage_collector
from tests.e2e import overload
from tests.e2e.flooding import FLOODS
from tests.e2e.gateways import GatewayProcess, Site, open_site

HERD_SLACK_S = 5.0
ANSWERED_WITHIN_S = 5.0
# A wait that ends only with the flood grows by all of the added time. This share of it is allowed for chance: the long
# flood has more waits to take the slowest from.
GROWTH_MAX = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    """The load."""

    nodes: int = 1_000
    rate: int = 100
    spreads_s: tuple[float, ...] = (0.0, 5.0)
    floods: tuple[str, ...] = FLOODS
    short_s: float = 5.0
    long_s: float = 20.0
    all_attackers: bool = True
    cores: float | None = None
    apart: bool = False


FULL = Sizes()
QUICK = Sizes(nodes=20, spreads_s=(0.0,), floods=("ping",), short_s=0.5, long_s=2.0, all_attackers=False)


@contextlib.asynccontextmanager
async def _gateway(dsn: str, sizes: Sizes) -> AsyncIterator[tuple[Site, GatewayProcess]]:
    with tempfile.TemporaryDirectory(prefix="better-compute-bench-") as folder:
        async with open_site(Path(folder), dsn) as site:
            gateway = site.add_gateway("bench", handshakes_per_s=sizes.rate)
            await gateway.start()
            yield site, gateway


async def _herd(dsn: str, sizes: Sizes, spread_s: float) -> Figures:
    async with _gateway(dsn, sizes) as (site, gateway):
        daemons = await site.join(sizes.nodes, dial=site.dial_to(gateway))
        async with overload.bystanders(site, gateway) as commands_s:
            before_s = overload.processor_s(gateway)
            with overload.held(gateway, cores=sizes.cores):
                took_s = await overload.power_on(site, daemons, spread_s=spread_s)
            used_s = overload.processor_s(gateway) - before_s
        return {
            "all_connected_s": took_s,
            "cpu_ms": used_s * 1000 / sizes.nodes,
            "refusals_max": max(sum(ended.status is not None for ended in daemon.endings) for daemon in daemons),
            "dials_given_up": sum(ended.status is None for daemon in daemons for ended in daemon.endings),
            "slowest_command_s": max(commands_s),
        }


async def _flood(dsn: str, sizes: Sizes, flood: str, seconds: float) -> Figures:
    async with _gateway(dsn, sizes) as (site, gateway):
        nodes = [daemon.node_id for daemon in await site.join(overload.GOOD_CLIENTS)]
        pems = await overload.hostile_nodes(site, overload.ATTACKERS["zero-window"][sizes.all_attackers])
        count = overload.ATTACKERS.get(flood, overload.ATTACKERS_ELSE)[sizes.all_attackers]
        async with overload.bystanders(site, gateway) as commands_s:
            with overload.held(gateway, cores=sizes.cores):
                good, attack = await overload.attacked(
                    site, gateway, nodes, flood, seconds=seconds, count=count, pems=pems, apart=sizes.apart
                )
        return {
            "hostile_connections": attack["connections"],
            "slowest_s": max(good.answered_s),
            "refused": len(good.refused),
            "slowest_command_s": max(commands_s),
        }


def measure(sizes: Sizes, *, repeats: int, server: postgres.TestServer) -> list[str]:
    """Print the rows, and return the targets that were missed."""

    def row(name: str, load: Callable[..., Coroutine[Any, Any, Figures]], *arguments: object) -> Figures:
        runs = []
        for _ in range(repeats):
            dsn = server.create_database()
            runs.append(uvloop.run(load(dsn, sizes, *arguments)))
            server.drop_database(dsn)
        report(f"overload_{name.replace('-', '_')}", runs, gateway_cores=sizes.cores, apart=sizes.apart)
        return {figure: statistics.median(run[figure] for run in runs) for figure in runs[0]}

    missed = []
    for spread_s in sizes.spreads_s:
        took_s = row(f"herd_within_{spread_s:g}s", _herd, spread_s)["all_connected_s"]
        limit_s = sizes.nodes / sizes.rate + HERD_SLACK_S
        if sizes.cores is None and took_s > limit_s:
            missed.append(
                f"the herd that starts within {spread_s:g} s took {took_s:.1f} s; the target is {limit_s:g} s"
            )
    for flood in sizes.floods:
        short, long = (
            row(f"{flood}_{seconds:g}s", _flood, flood, seconds) for seconds in (sizes.short_s, sizes.long_s)
        )
        waits = f"{flood}: a good node waited {short['slowest_s']:.1f} s, in the long run {long['slowest_s']:.1f} s"
        if short["refused"] or long["refused"]:
            missed.append(f"{flood}: a good node was refused")
        if long["slowest_s"] - short["slowest_s"] > GROWTH_MAX * (sizes.long_s - sizes.short_s):
            missed.append(f"{waits}; the wait must not grow")
        if sizes.cores is None and max(short["slowest_s"], long["slowest_s"]) > ANSWERED_WITHIN_S:
            missed.append(f"{waits}; the target is {ANSWERED_WITHIN_S:g} s")
    return missed


def main() -> None:
    """Print the rows."""
    parser = options(__doc__)
    parser.add_argument("--only", nargs="+", choices=("herd", *FLOODS), help="run only these loads")
    parser.add_argument("--cores", type=float, help="hold the gateway to this share of a core, such as 0.33")
    parser.add_argument("--apart", action="store_true", help="flood from another address than the good node's")
    wanted = parser.parse_args()
    if wanted.cores is not None and not 0 < wanted.cores <= 1:
        parser.error(f"--cores is {wanted.cores:g}: give a share above 0 and up to 1")
    sizes = replace(QUICK if wanted.quick else FULL, cores=wanted.cores, apart=wanted.apart)
    if wanted.only:
        floods = tuple(name for name in wanted.only if name != "herd")
        sizes = replace(sizes, floods=floods, spreads_s=sizes.spreads_s if "herd" in wanted.only else ())
    allow_many_files()
    tune_garbage_collector()
    with (
        tempfile.TemporaryDirectory(prefix="bc-overload-") as fallback,
        postgres.scratch(Path(fallback)) as data_dir,
        postgres.serve(data_dir) as server,
    ):
        missed = measure(sizes, repeats=wanted.repeats or 1, server=server)
    if missed and not wanted.quick:
        raise SystemExit("\n".join(missed))


if __name__ == "__main__":
    main()
