"""What the database grows by for a node, a command, a result, an event and an entry of the audit log.

Each is made the way that users and nodes make it. Sizes are those of the tables' files with their indexes, after a
plain VACUUM, so they include the room that updates leave behind. A first turn is not counted, because it finds no such
room to fill. The FakeDaemons report the inventory that a real `bcd` finds on this machine. `outbox_bytes` is the part
of a figure that lies in the stream of events, which is kept for a shorter time.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import httpx
import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench import bcd_idle, events
from bench.fakes import connected_fleet
from bench.made_up_fleet import operator_token
from bench.measure import allow_many_files, options, report
from bench.scale_fleet import answer_like_bcd
from bench.scale_installation import operator_environment
from bench.scale_meter import CLI
from bench.stack import BenchStack, add_nodes, stack
from bettercompute.store.database import Database
from bettercompute.testing.fake_daemon import FakeDaemon

ROLES = ("api", "gateway", "worker")
WAIT_S = 120.0
SIZES = "SELECT relname, pg_total_relation_size(relid) AS bytes FROM pg_stat_user_tables"
PUBLISHED = "SELECT NOT EXISTS (SELECT FROM outbox WHERE position IS NULL)"
REFRESH = ("run", "inventory.refresh")
SCRIPT = ("script", "--yes", "--", "uname", "-r")


@dataclass(frozen=True, slots=True)
class Sizes:
    """How many nodes join in a turn. Commands go to all that have joined."""

    nodes: int
    repeats: int


FULL = Sizes(nodes=200, repeats=3)
QUICK = Sizes(nodes=5, repeats=1)


class Growth:
    """Makes records, and prints what the tables grew by."""

    def __init__(self, running: BenchStack, database: Database, sizes: Sizes) -> None:
        self.running, self.database, self.sizes = running, database, sizes

    async def row(self, name: str, make: Callable[[], Awaitable[int]], **facts: object) -> None:
        """Print the bytes for each of the records that `make` makes and counts."""
        await make()
        before = after = await self._table_bytes()
        count = 0
        for _ in range(self.sizes.repeats):
            count += await make()
            after = await self._table_bytes()
        grown = {table: (after[table] - before[table]) / count for table in after}
        tables = {table: round(size) for table, size in sorted(grown.items()) if size >= 5}
        figures = {"bytes": sum(grown.values()), "outbox_bytes": grown["outbox"]}
        report(f"growth_{name}", [figures], records=count, tables=tables, **facts)

    async def until(self, condition: str) -> None:
        """Wait until a query says true."""
        async with asyncio.timeout(WAIT_S):
            while True:
                if (await self.database.query(f"SELECT ({condition}) AS holds"))[0]["holds"]:
                    return
                await asyncio.sleep(0.1)

    async def cli(self, *words: str, node_ids: Sequence[str]) -> int:
        """Run a command line on these nodes, and return their number."""
        command = [*CLI, words[0], "--node", ",".join(node_ids), *words[1:]]
        environment = operator_environment(self.running)
        ended = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)
        if ended.returncode:
            raise SystemExit(f"`{' '.join(words)}` ended with {ended.returncode}: {ended.stderr[-400:]}")
        return len(node_ids)

    async def real_inventory(self) -> Mapping[str, bytes]:
        """Return the sections that `bcd` reports for this machine."""
        bcd = await asyncio.to_thread(
            bcd_idle.start_bcd, self.running, self.running.folder / "bcd", url=self.running.url
        )
        try:
            await bcd_idle.connected(self.database)
            await self.cli(*REFRESH, node_ids=[bcd_idle.NODE_ID])
            await self.until("SELECT (SELECT count(*) FROM inventory_hashes) = count(*) FROM inventory_sections")
        finally:
            bcd.terminate()
            bcd.wait()
        return {row["section"]: row["body"] for row in await self.database.query("TABLE inventory_sections")}

    async def _table_bytes(self) -> dict[str, int]:
        await self.until(PUBLISHED)
        await self.database.query("VACUUM")
        return {row["relname"]: row["bytes"] for row in await self.database.query(SIZES)}


async def measure(running: BenchStack, sizes: Sizes) -> None:
    """Print the rows."""
    async with running.database() as database, contextlib.AsyncExitStack() as fleets:
        growth = Growth(running, database, sizes)
        inventory = await growth.real_inventory()
        daemons: list[FakeDaemon] = []

        async def join() -> int:
            nodes = await add_nodes(running, database, count=sizes.nodes, prefix=f"n{len(daemons)}")
            joined = await fleets.enter_async_context(connected_fleet(nodes, world=running.world, inventory=inventory))
            answer_like_bcd(nodes, joined)
            daemons.extend(joined)
            await growth.until(f"SELECT count(*) >= {len(inventory) * (len(daemons) + 1)} FROM inventory_sections")
            return len(nodes)

        async def record_events() -> int:
            await asyncio.gather(*(events.feed(daemon, events.QUICK) for daemon in daemons[:10]))
            return len(daemons[:10]) * events.QUICK.batch * events.QUICK.batches_each

        async def be_audited() -> int:
            headers = {"authorization": f"Bearer {operator_token(running)}"}
            async with httpx.AsyncClient(base_url=running.api_url, headers=headers, trust_env=False) as client:
                for daemon in daemons[: sizes.nodes]:
                    labels = {"set": {"pool": running.world.ids.uuid7()[-8:]}}
                    (await client.patch(f"/v1/nodes/{daemon.node_id}/labels", json=labels)).raise_for_status()
            return sizes.nodes

        await growth.row("node", join, inventory_bytes=sum(map(len, inventory.values())))
        connected = [daemon.node_id for daemon in daemons]
        away = [node.node_id for node in await add_nodes(running, database, count=len(daemons), prefix="away")]
        await growth.row("command_and_result", partial(growth.cli, *REFRESH, node_ids=connected))
        await growth.row("script_and_result", partial(growth.cli, *SCRIPT, node_ids=connected))
        await growth.row("command", partial(growth.cli, *REFRESH, "--detach", node_ids=away))
        await growth.row("event", record_events)
        await growth.row("audit_entry", be_audited)


def main() -> None:
    """Print the rows."""
    wanted = options(__doc__).parse_args()
    sizes = QUICK if wanted.quick else FULL
    allow_many_files()
    with stack(roles=ROLES) as running:
        uvloop.run(measure(running, replace(sizes, repeats=wanted.repeats or sizes.repeats)))


if __name__ == "__main__":
    main()
