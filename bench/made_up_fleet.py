"""A fleet that exists only as rows, and a browser to look at it: for the console's bench and its pictures."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import AsyncIterator

from playwright.async_api import Browser, async_playwright

from bench.stack import BenchStack
from bettercompute.server.keys import OPERATOR_TOKEN_FILE
from bettercompute.store.database import Database

ROLES = ("gateway", "api")
"""Without a worker, which would notice that no daemon is behind these nodes."""

# Four sites with racks of 32. One rack is dark, and a few other nodes are away.
_FLEET = """
WITH placed AS (
  SELECT i, (ARRAY['ams1', 'fra2', 'hel1', 'nyc3'])[1 + i % 4] AS site, 'r' || to_char(1 + i / 128, 'FM99900') AS rack,
         (ARRAY['h100', 'h100', 'a100', 'l40s'])[1 + i / 7 % 4] AS gpu
    FROM generate_series(0, $1::int - 1) AS i
), made AS (
  SELECT *, concat_ws('-', site, rack, to_char(1 + i / 4 % 32, 'FM00')) AS node_id,
         (site, rack) = ('fra2', 'r07') AS dark
    FROM placed
), new_nodes AS (
  INSERT INTO nodes (node_id, site, role, attestor, state, state_changed_at)
  SELECT node_id, site, 'node', 'bench',
         CASE WHEN dark OR i % 397 = 5 THEN 'disconnected' WHEN i % 611 = 300 THEN 'unreachable' ELSE 'connected' END,
         compute_now() - CASE WHEN dark THEN 190 WHEN i % 397 = 5 THEN 20 + i % 270 ELSE 17 * i END * interval '1 s'
    FROM made
), new_sessions AS (
  INSERT INTO node_sessions (node_id, peer_address) SELECT node_id, host('10.0.0.1'::inet + i) FROM made
)
INSERT INTO node_labels (node_id, source, key, value)
SELECT node_id, label.* FROM made, LATERAL (VALUES
  ('operator', 'rack', rack), ('operator', 'gpu', gpu),
  ('operator', 'env', CASE WHEN i / 11 % 4 = 3 THEN 'stage' ELSE 'prod' END),
  ('system', 'bc.dev/os', 'ubuntu-24.04'), ('system', 'bc.dev/cpus', '128'), ('system', 'bc.dev/gpus', '8'),
  ('system', 'bc.dev/memory-gib', CASE gpu WHEN 'h100' THEN '2048' ELSE '1024' END)
) AS label
"""


async def add_fleet(database: Database, *, nodes: int) -> list[str]:
    """Insert the nodes, and return their ids."""
    await database.query(_FLEET, nodes)
    await database.query("ANALYZE nodes, node_sessions, node_labels")
    return [row["node_id"] for row in await database.query("SELECT node_id FROM nodes")]


def operator_token(running: BenchStack) -> str:
    """Return the administrator's API token."""
    return (running.folder / OPERATOR_TOKEN_FILE).read_text(encoding="utf-8").strip()


def console_link(running: BenchStack, view: str = "nodes") -> str:
    """Return the link that signs in and opens a view."""
    return f"{running.api_url}/console/{view}#token={operator_token(running)}"


@contextlib.asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    """Run the Chromium on the PATH. It resolves no name, so it reaches only this host."""
    program = shutil.which("chromium")
    if program is None:
        raise SystemExit("there is no chromium on the PATH: install it")
    arguments = (
        "--disable-gpu",
        "--disable-lcd-text",
        "--no-proxy-server",
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    )
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=program, args=arguments) as browser,
    ):
        yield browser
