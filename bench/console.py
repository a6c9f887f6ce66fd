"""The web console over a large fleet that keeps changing: what open pages cost the server, and how fast a page is.

For the row `console`, each page is an HTTP client with a session that follows `/v1/fleet` as the page does. The server
is API and an idle gateway in one process. `shared_rss_mb` is what the first page adds to it, the copy of the fleet;
`rss_mb_per_page` is what each further page adds. The row `console_page` is a real Chromium with an empty cache beside
those clients, timed until the frame after the result. The row `node_groups` labels, locks and unlocks the whole fleet,
with one request each. The row `console_front_page` times the front page, with five instances on each node.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path

import httpx
from playwright.async_api import Browser

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.made_up_fleet import ROLES, add_fleet, add_sales, chromium, console_link, operator_token
from bench.measure import Figures, Meter, TreeMeter, options, report
from bench.stack import BenchStack, stack
from bettercompute.store.database import Database

ASK_S = 2.0
WAIT_S = 120.0
# Each changes the headline.
FILTERS = ("gpu=h100,site!=ams1", "fra2-r01", "prod", "")

CHANGE = """
UPDATE nodes SET state = CASE state WHEN 'connected' THEN 'disconnected' ELSE 'connected' END,
                 state_changed_at = compute_now()
 WHERE node_id = ANY($1::text[])
"""
TIMERS = """
const shown = async (isThere) => {
  do await new Promise(requestAnimationFrame); while (!isThere());
  await new Promise((resolve) => setTimeout(resolve));
  return performance.now();
};
window.first_nodes_ms = shown(() => document.querySelector("[role=grid] tbody a"));
window.sales_ms = shown(() => document.querySelector(".usage"));
window.findings_ms = shown(() => document.querySelector(".usage") && !document.querySelector("[aria-busy=true]"));
window.timeFilter = async (text) => {
  const headline = () => document.querySelector(".page-head .titles").textContent;
  const box = document.getElementById("find");
  const before = headline(), began_ms = performance.now();
  box.value = text;
  box.dispatchEvent(new Event("input"));
  return await shown(() => headline() !== before) - began_ms;
};
"""


@dataclass(frozen=True, slots=True)
class Sizes:
    """How large the fleet is, and how long it is watched."""

    nodes: int
    pages: int
    changes_per_s: int
    window_s: float
    repeats: int


FULL = Sizes(nodes=20_000, pages=20, changes_per_s=80, window_s=15, repeats=3)
QUICK = Sizes(nodes=300, pages=3, changes_per_s=5, window_s=0.5, repeats=1)


async def measure(running: BenchStack, sizes: Sizes) -> None:
    """Print the rows. That of the page needs Chromium."""
    facts = {"nodes": sizes.nodes, "pages": sizes.pages, "changes_per_s": sizes.changes_per_s}
    server = Meter(running.process_id)
    async with running.database() as database, asyncio.TaskGroup() as group:
        node_ids = await add_fleet(database, nodes=sizes.nodes)
        load = [group.create_task(_change(database, node_ids, per_s=sizes.changes_per_s))]

        async def open_pages(count: int) -> None:
            for _ in range(count):
                has_fleet = asyncio.Event()
                load.append(group.create_task(_follow(running, has_fleet)))
                await has_fleet.wait()

        unwatched_kb = server.read().rss_kb
        await open_pages(1)
        await asyncio.sleep(sizes.window_s)
        watched_kb = server.read().rss_kb
        await open_pages(sizes.pages - 1)
        runs = [
            {
                **await _processor_shares(running, window_s=sizes.window_s),
                "shared_rss_mb": (watched_kb - unwatched_kb) / 1024,
                "rss_mb_per_page": (server.read().rss_kb - watched_kb) / 1024 / (sizes.pages - 1),
            }
            for _ in range(sizes.repeats)
        ]
        report("console", runs, **facts)
        if shutil.which("chromium"):
            async with chromium() as browser:
                report("console_page", [await time_page(running, browser) for _ in range(sizes.repeats)], **facts)
        else:
            print("console_page is left out: there is no chromium on the PATH", file=sys.stderr)
        for task in load:
            task.cancel()
    report("node_groups", [await _time_acts(running, node_ids) for _ in range(sizes.repeats)], nodes=sizes.nodes)
    if shutil.which("chromium"):
        async with running.database() as database, chromium() as browser:
            await add_sales(database, instances=5 * sizes.nodes)
            # Only the first finds nothing kept in the server.
            runs = [await _time_front_page(running, browser)]
        report("console_front_page", runs, nodes=sizes.nodes, instances=5 * sizes.nodes)


async def _time_front_page(running: BenchStack, browser: Browser) -> Figures:
    """Return the time from the link to what is sold and free, and to the doctor's findings."""
    async with asyncio.timeout(WAIT_S), await browser.new_page(viewport={"width": 1440, "height": 900}) as page:
        await page.add_init_script(TIMERS)
        await page.goto(console_link(running, ""))
        return {name: await page.evaluate(f"() => {name}") for name in ("sales_ms", "findings_ms")}


async def _time_acts(running: BenchStack, node_ids: list[str]) -> Figures:
    """Return how long each act on all nodes takes. They are named, as the page names them."""
    acts: dict[str, dict[str, object]] = {
        "label": {"set": {"round": str(time.monotonic_ns())}},
        "lock": {"reason": "bench"},
        "unlock": {},
    }
    headers = {"authorization": f"Bearer {operator_token(running)}"}
    figures = {}
    async with httpx.AsyncClient(base_url=running.api_url, headers=headers, timeout=WAIT_S, trust_env=False) as client:
        for verb, body in acts.items():
            began_s = time.monotonic()
            (await client.post(f"/v1/nodes/{verb}", json=body | {"nodes": node_ids})).raise_for_status()
            figures[f"{verb}_s"] = time.monotonic() - began_s
    return figures


async def _change(database: Database, node_ids: list[str], *, per_s: int) -> None:
    """Connect or disconnect so many nodes each second."""
    dice = random.Random(1)
    while True:
        await asyncio.gather(database.query(CHANGE, dice.sample(node_ids, per_s)), asyncio.sleep(1))


async def _follow(running: BenchStack, has_fleet: asyncio.Event) -> None:
    """Sign in, and ask what an open page asks."""
    async with httpx.AsyncClient(base_url=running.api_url, timeout=WAIT_S, trust_env=False) as client:
        session = await client.post("/v1/sessions", headers={"authorization": f"Bearer {operator_token(running)}"})
        client.headers["authorization"] = f"Bearer {session.raise_for_status().json()['token']}"
        tag = ""
        while True:
            tag = (await client.get("/v1/fleet", params={"since": tag})).raise_for_status().json()["tag"]
            has_fleet.set()
            await asyncio.sleep(ASK_S)


async def _processor_shares(running: BenchStack, *, window_s: float) -> Figures:
    """Return the percent of a core that server and database use. The database's includes making the changes."""
    server, database = Meter(running.process_id), TreeMeter(running.database_process_id)
    began_s, server_s, database_s = time.monotonic(), server.read().cpu_s, database.cpu_s()
    await asyncio.sleep(window_s)
    took_s = time.monotonic() - began_s
    return {
        "cpu_percent": 100 * (server.read().cpu_s - server_s) / took_s,
        "database_cpu_percent": 100 * (database.cpu_s() - database_s) / took_s,
    }


async def time_page(running: BenchStack, browser: Browser) -> Figures:
    """Return the time from the link to the first nodes, and that of the slowest filter."""
    async with asyncio.timeout(WAIT_S), await browser.new_page(viewport={"width": 1440, "height": 900}) as page:
        await page.add_init_script(TIMERS)
        await page.goto(console_link(running))
        return {
            "first_nodes_ms": await page.evaluate("() => first_nodes_ms"),
            "filter_ms": max([await page.evaluate("(text) => timeFilter(text)", text) for text in FILTERS]),
        }


def main() -> None:
    """Print the rows."""
    wanted = options(__doc__).parse_args()
    sizes = QUICK if wanted.quick else FULL
    with stack(roles=ROLES) as running:
        asyncio.run(measure(running, replace(sizes, repeats=wanted.repeats or sizes.repeats)))


if __name__ == "__main__":
    main()
