"""The web console's calendar of 1,000 nodes with 8 GPUs each, among 100,000 bookings.

Nodes and bookings are rows. The page is a real Chromium with an empty cache, timed until the frame after the result.
`month_read_ms` is what the API takes for all pages of a month; an open page pauses ten times as long between two reads.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from pathlib import Path

import httpx
from playwright.async_api import Browser

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.made_up_fleet import ROLES, chromium, console_link, operator_token
from bench.measure import Figures, options, report
from bench.stack import BenchStack, stack
from bettercompute.protocol import capabilities, messages
from bettercompute.store.database import Database

WAIT_S = 120.0
MONTH_MS = 30 * 86_400_000
MODEL = "NVIDIA H100"
DEVICE_IDS = [f"0000:{bus:02x}:00.0" for bus in range(0x18, 0x98, 0x10)]

_NODES = """
WITH made AS (
  SELECT i, 'gpu-' || lpad(i::text, length($1::int::text), '0') AS node_id FROM generate_series(1, $1::int) AS i
), new_nodes AS (
  INSERT INTO nodes (node_id, site, role, attestor, state)
  SELECT node_id, 'default', 'node', 'bench', 'connected' FROM made
), new_sessions AS (
  INSERT INTO node_sessions (node_id, session_id) SELECT node_id, 'session' FROM made
), new_labels AS (
  INSERT INTO node_labels (node_id, source, key, value)
  SELECT node_id, 'operator', 'rack', (1 + (i - 1) / 8)::text FROM made
   UNION ALL SELECT node_id, 'system', key, '1' FROM made, unnest($3::text[]) AS key
)
INSERT INTO capacity (node_id, enabled, vcpu_factor, keep_memory_bytes, keep_disk_bytes, room, reported_session_id)
SELECT node_id, true, 4, 0, 0, $2, 'session' FROM made
"""
# Each node has a booking every two days, for one or two days, and the nodes are out of step.
_BOOKINGS = """
WITH made AS (
  SELECT md5(node_id || n)::uuid::text AS id, node_id, 'customer-' || abs(hashtext(node_id || n) % 40) AS owner,
         starts_at, starts_at + (24 + abs(hashtext(n || node_id) % 25)) * interval '1 h' AS ends_at
    FROM capacity, generate_series(0, $1::int - 1) AS n, LATERAL (
         SELECT date_trunc('hour', compute_now())
                + (48 * n - abs(hashtext(node_id) % 24)) * interval '1 h') AS t (starts_at)
), new_bookings AS (
  INSERT INTO bookings (booking_id, owner, starts_at, ends_at, gpus, model, created_by)
  SELECT id, owner, starts_at, ends_at, 8, $3, 'bench' FROM made
), new_allocations AS (
  INSERT INTO allocations
         (allocation_id, booking_id, node_id, state, vcpus, memory_bytes, disk_bytes, starts_at, ends_at, device_list)
  SELECT id, id, node_id, 'booked', 0, 0, 0, starts_at, ends_at, array_to_string($2::text[], ' ,') || ' ' FROM made
)
INSERT INTO allocation_devices (allocation_id, node_id, device_id, model)
SELECT id, node_id, device_id, $3 FROM made, unnest($2::text[]) AS device_id
"""
TIMERS = """
const shown = async (isThere) => {
  do await new Promise(requestAnimationFrame); while (!isThere());
  await new Promise((resolve) => setTimeout(resolve));
  return performance.now();
};
const timed = async (act, seen) => {
  const before = seen(), began_ms = performance.now();
  act();
  return await shown(() => seen() !== before) - began_ms;
};
window.first_bars_ms = shown(() => document.querySelector(".hold"));
window.timeScroll = () =>
  timed(() => document.querySelector(".calendar").scrollTo(0, 1e6), () => document.querySelector(".node").dataset.id);
window.timeFilter = () => {
  const box = Object.assign(document.getElementById("find"), { value: "owner=customer-7" });
  return timed(() => box.dispatchEvent(new Event("input")), () => document.querySelector(".lead").textContent);
};
"""


async def add_gpu_nodes(database: Database, *, nodes: int) -> None:
    """Insert enabled nodes with 8 GPUs each."""
    devices = [messages.HostDevice(device_id=one, model=MODEL, uuid=f"GPU-{one[5:7]}") for one in DEVICE_IDS]
    processors = [messages.NumaProcessors(cpus="0-127")]
    room = messages.HostRoom(processors=processors, memory_bytes=2 << 40, devices=devices, takes_assignments=True)
    labels = capabilities.labels([capabilities.CDI, capabilities.DEVICES_LIMITS])
    await database.query(_NODES, nodes, room.SerializeToString(), list(labels))


async def measure(running: BenchStack, *, nodes: int, bookings_each: int, repeats: int) -> None:
    """Print the row. Without Chromium it has only the API's time."""
    async with running.database() as database:
        await add_gpu_nodes(database, nodes=nodes)
        await database.query(_BOOKINGS, bookings_each, DEVICE_IDS, MODEL)
        await database.query("VACUUM ANALYZE")
    runs = [await _time_reading(running) for _ in range(repeats)]
    if shutil.which("chromium"):
        async with chromium() as browser:
            runs = [{**run, **await _time_page(running, browser)} for run in runs]
    report("gpu_calendar", runs, nodes=nodes, bookings=nodes * bookings_each)


async def _time_reading(running: BenchStack) -> Figures:
    headers = {"authorization": f"Bearer {operator_token(running)}"}
    now_ms = running.world.clock.now_ms()
    asked, rows, began_s = {"from_ms": now_ms, "until_ms": now_ms + MONTH_MS}, 0, time.monotonic()
    async with httpx.AsyncClient(base_url=running.api_url, headers=headers, timeout=WAIT_S, trust_env=False) as client:
        while True:
            page = (await client.get("/v1/booking-table", params=asked)).raise_for_status().json()
            rows, asked["after"] = rows + len(page["rows"]), page["next"]
            if page["next"] is None:
                return {"month_read_ms": 1000 * (time.monotonic() - began_s), "month_rows": rows}


async def _time_page(running: BenchStack, browser: Browser) -> Figures:
    async with asyncio.timeout(WAIT_S), await browser.new_page(viewport={"width": 1440, "height": 900}) as page:
        await page.add_init_script(TIMERS)
        await page.goto(console_link(running, "gpus"))
        return {
            "first_bars_ms": await page.evaluate("() => first_bars_ms"),
            "scroll_ms": await page.evaluate("() => timeScroll()"),
            "filter_ms": await page.evaluate("() => timeFilter()"),
        }


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    nodes, bookings_each, repeats = (60, 3, 1) if wanted.quick else (1_000, 100, 3)
    with stack(roles=ROLES) as running:
        asyncio.run(measure(running, nodes=nodes, bookings_each=bookings_each, repeats=wanted.repeats or repeats))


if __name__ == "__main__":
    main()
