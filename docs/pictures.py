"""Take the picture of the web console for the README and the quickstart, over a made-up fleet: `make pictures`."""

from __future__ import annotations

import asyncio
from pathlib import Path

from bench.made_up_fleet import ROLES, add_fleet, add_sales, chromium, console_link
from bench.stack import BenchStack, stack

PICTURE = Path(__file__).with_name("console.png")


async def take(running: BenchStack) -> None:
    """Write the picture of the front page, with one dark rack."""
    async with running.database() as database, chromium() as browser:
        await add_fleet(database, nodes=3_072)
        await add_sales(database, instances=15_000)
        page = await browser.new_page(viewport={"width": 1280, "height": 728}, locale="en-GB", timezone_id="UTC")
        await page.goto(console_link(running, ""))
        await page.locator(".attention li").nth(1).wait_for()
        await page.screenshot(path=PICTURE)


if __name__ == "__main__":
    with stack(roles=ROLES) as started:
        asyncio.run(take(started))
