"""The total that the portal shows for an order is what a month of the ledger charges for it.

Chromium's requests go to the API in this process, whose calendar the test turns.
"""

import random
import re
from decimal import ROUND_HALF_UP, Decimal

import httpx
import pytest
from playwright.async_api import async_playwright, expect
from starlette.applications import Starlette

from bettercompute.console.app import portal_routes
from bettercompute.console.brand import Brand
from tests.e2e.console.conftest import ARGUMENTS, WAIT_MS, find_chromium
from tests.instances.priced_orders import PLANS, billed, confirm, generated_order, put_on_sale
from tests.instances.shop import GIB, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures

pytestmark = [pytest.mark.long, pytest.mark.foreign]

BRAND = Brand(name="Example Cloud", color="#0b6b57", logo=None, shop_url="", support_url="")


@pytest.fixture
async def page(shop):
    chromium = find_chromium()
    files = httpx.AsyncClient(transport=httpx.ASGITransport(app=Starlette(routes=portal_routes(BRAND))))

    async def answer(route):
        asked = route.request
        client = shop.http if "/v1/" in asked.url else files
        given = await client.request(asked.method, asked.url, headers=asked.headers, content=asked.post_data_buffer)
        await route.fulfill(status=given.status_code, content_type=given.headers["content-type"], body=given.content)

    async with files, async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=chromium, args=ARGUMENTS)
        opened = await browser.new_page(viewport={"width": 1440, "height": 900})
        opened.set_default_timeout(WAIT_MS)
        await opened.route("**/*", answer)
        await opened.add_init_script(f"localStorage.setItem('portal.session', '{shop.tokens['acme']}')")
        yield opened
        await opened.unroute_all(behavior="wait")
        await browser.close()


async def fill_in(page, name, order):
    """The page takes whole GiB, an ISO only in place of an image, and forwards only the port of the login."""

    def radio(group, text):
        return page.get_by_role("radiogroup", name=group).get_by_role(
            "radio", name=re.compile(f"^{text}", re.IGNORECASE)
        )

    await radio("Start from", "ISO files" if "isos" in order else "Images").check()
    await radio("System", order.get("isos", [order["image"]])[0]).check()
    await radio("Plan", order["plan"]).check()
    if "isos" not in order:
        await radio("Log in with", "Password").check()
        await page.get_by_role("button", name="Generate").click()
    if "publish" in order:
        await page.get_by_label("Forward a public port").set_checked(bool(order["publish"]))
    if order["backups"]:
        await page.get_by_label("Back up automatically").check()
    for number, size_bytes in enumerate(order["volumes"], 1):
        await page.get_by_role("button", name="Add a disk").click()
        await page.get_by_label(f"Size of disk {number}").fill(str(size_bytes // GIB))
    await page.get_by_label("Name", exact=True).fill(name)


async def test_twenty_generated_orders_show_what_a_month_of_the_ledger_charges(shop, page):
    await put_on_sale(shop)
    await shop.turn_to(at(1, month=2))
    dice, shown = random.Random(3), {}
    orders = [order for order in (generated_order(dice) for _ in range(40)) if "plan" in order][:20]
    assert {order["plan"] for order in orders} == set(PLANS)
    await page.goto("http://api.test/portal/create")
    for number, order in enumerate(orders):
        await fill_in(page, f"vm-{number}", order)
        total = page.locator(".total b")
        await expect(total).to_contain_text("€", timeout=WAIT_MS)
        shown[f"vm-{number}"] = Decimal((await total.inner_text()).removeprefix("€").replace(",", ""))
        await page.get_by_role("button", name="Create server").click()
        await page.wait_for_url("**/portal/servers/*")
        await page.go_back()
    await page.goto("about:blank")
    await confirm(shop)

    charged = await billed(shop, month=2)
    assert {name: its.total().quantize(Decimal("0.01"), ROUND_HALF_UP) for name, its in charged.items()} == shown
    assert len(shown) == 20
    kinds = {kind for amounts in charged.values() for kind in amounts}
    assert kinds >= {"instance", "address", "volume", "port", "licence", "backup-plan"}
