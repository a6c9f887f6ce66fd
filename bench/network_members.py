"""Whose specs change when an instance joins one of 10,000 private networks, and how long that takes.

`better-compute dev` runs the control plane and four pretended hosts. The other networks exist only as rows: each has
three of 1,000 made-up hosts, which the controller would serve like any other if it were told to.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import asyncpg
import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.instances import DEV, WAIT_S, ask, until_none_is
from bench.measure import Figures, options, report

OTHERS = """
INSERT INTO nodes (node_id, site, role, tenant_controlled, attestor)
SELECT 'other-' || i, 'default', 'node', false, 'bench' FROM generate_series(0, 999) i;
INSERT INTO capacity SELECT (jsonb_populate_record(c, jsonb_build_object('node_id', 'other-' || i, 'marked', false))).*
  FROM capacity c, generate_series(0, 999) i WHERE c.node_id = 'node-4';
INSERT INTO private_networks (network_id, owner, name, range, number, created_by)
SELECT 'n' || i, 'o' || i, 'backend', '10.0.0.0/24', i, 'bench' FROM generate_series(1, {networks}) i;
INSERT INTO private_members SELECT 'n' || i, '10.0.0.0'::inet + k, i || '-' || k
  FROM generate_series(1, {networks}) i, generate_series(1, 3) k;
INSERT INTO private_hosts SELECT 'n' || i, 'other-' || (i + k) % 1000, ''
  FROM generate_series(1, {networks}) i, generate_series(1, 3) k;
ANALYZE;
"""
# Marking a host writes its row, even if its spec then stays as it is.
STANDING = "SELECT node_id, spec_generation, c.xmin::text AS version FROM nodes JOIN capacity c USING (node_id)"
SETTLE_S = 3


async def join(api: httpx.AsyncClient, database: asyncpg.Connection, name: str, node_id: str) -> tuple[int, int, float]:
    """Create a member. Return how many specs have changed, how many hosts were looked at, and how long it took."""
    before, began = {row[0]: row for row in await database.fetch(STANDING)}, time.perf_counter()
    await ask(api, "POST", "instances", {"name": name, "image": "demo", "node_id": node_id, "join": ["ours"]})
    await until_none_is(api, "starting", pause_s=0.01)
    took_s = time.perf_counter() - began
    await asyncio.sleep(SETTLE_S)
    after = await database.fetch(STANDING)
    changed, touched = (sum(row[column] != before[row[0]][column] for row in after) for column in (1, 2))
    return changed, touched, took_s


async def figures(ready: dict[str, Any], *, networks: int) -> Figures:
    """Let the network span two hosts. Then add a member on a third, and one more there."""
    headers = {"authorization": f"Bearer {ready['operator_token']}"}
    database = await asyncpg.connect(ready["database"])
    try:
        async with httpx.AsyncClient(base_url=ready["api"], headers=headers, trust_env=False, timeout=WAIT_S) as api:
            await database.execute(OTHERS.format(networks=networks - 1))
            await ask(api, "POST", "private-networks", {"name": "ours", "range": "10.0.0.0/24"})
            *_, new, known = [await join(api, database, f"vm-{n}", f"node-{min(n, 3)}") for n in range(1, 5)]
    finally:
        await database.close()
    return {
        "specs_for_a_third_host": new[0],
        "hosts_looked_at": new[1],
        "specs_for_a_known_host": known[0],
        "create_to_running_ms": 1000 * new[2],
    }


def main() -> None:
    """Print the row."""
    networks = 100 if options(__doc__).parse_args().quick else 10_000
    with subprocess.Popen([*DEV, "--nodes", "4"], stdout=subprocess.PIPE, text=True) as stack:
        try:
            assert stack.stdout is not None
            ready = json.loads(stack.stdout.readline() or sys.exit("`better-compute dev` did not become ready"))
            report("network_members", [asyncio.run(figures(ready, networks=networks))], networks=networks)
        finally:
            stack.terminate()


if __name__ == "__main__":
    main()
