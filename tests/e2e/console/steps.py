"""What people do on the console's pages. Elements are found by role and name, as a screen reader has them."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sysconfig
from concurrent.futures import ThreadPoolExecutor

import asyncpg
from playwright.sync_api import Locator, Page, expect

from tests.e2e.conftest import Stack, until

BAR = ("Runs", "Approvals", "Events", "Health", "Audit", "Settings", "Fleet")
TAB_STOPS_MAX = 200
PHONE = {"width": 390, "height": 844}


def button(within: Page | Locator, name: str) -> Locator:
    return within.get_by_role("button", name=name, exact=True)


def close_button(within: Page | Locator) -> Locator:
    """The button that leaves a dialog or a form without a change."""
    return within.get_by_role("button", name=re.compile("^(Cancel|Close)$"))


def link(within: Page | Locator, name: str) -> Locator:
    return within.get_by_role("link", name=name, exact=True).first


def row(page: Page, text: str) -> Locator:
    return page.get_by_role("row").filter(has_text=text)


def headline(page: Page) -> Locator:
    return page.get_by_role("heading", level=1)


def expect_vm(page: Page, title: str, status: str) -> None:
    """Wait until the page of a VM shows it with a status."""
    expect(headline(page)).to_have_text(title)
    expect(page.locator(".page-head .statuses")).to_contain_text(status)


def tab(page: Page, name: str) -> None:
    link(page.get_by_role("navigation", name="tabs"), name).click()


def page_head(page: Page) -> Locator:
    """Return the title with its badges, its lead and its buttons."""
    return page.locator(".page-head")


def show(page: Page, view: str) -> None:
    """Go to a view as the browser's history does, without loading the page again, and wait for its data."""
    page.evaluate(
        "(to) => { history.pushState(null, '', to); dispatchEvent(new Event('popstate')) }", f"/console/{view}"
    )
    expect(page.locator("[aria-busy=true]")).to_have_count(0)


def submit(page: Page, name: str, fields: dict[str, str] | None = None) -> None:
    """Fill in the dialog, press its button, and wait until it has succeeded."""
    dialog = page.get_by_role("dialog")
    for label, text in (fields or {}).items():
        dialog.get_by_role("textbox", name=label, exact=True).fill(text)
    button(dialog, name).click()
    expect(button(dialog, name)).to_have_count(0)


def more(page: Page, name: str) -> None:
    button(page, "More").click()
    button(page.locator("#more"), name).click()


def run_as_command(stack: Stack, form: Locator) -> None:
    """Paste a form's `Copy as command` into a shell, and close the form."""
    button(form, "Copy as command").click()
    environment = stack.environment | {"PATH": f"{sysconfig.get_path('scripts')}:{os.defpath}"}
    line = form.locator(".copyable code").text_content()
    subprocess.run(["bash", "-c", line], env=environment, stdin=subprocess.DEVNULL, check=True)
    close_button(form).click()


def enter(target: Locator, *, key: str = "Tab") -> None:
    """Reach an element with the keyboard alone, and press Enter on it."""
    reach(target, key=key)
    target.page.keyboard.press("Enter")


def reach(target: Locator, *, key: str = "Tab") -> None:
    """Press a key until an element has the focus."""
    element = target.element_handle()
    for _ in range(TAB_STOPS_MAX):
        if element.evaluate("(element) => element === document.activeElement"):
            return
        target.page.keyboard.press(key)
    raise AssertionError(f"{key} does not reach {target}")


def type_token(page: Page, token: str) -> None:
    page.get_by_label("API token").fill(token)
    button(page, "Sign in").click()
    expect(page.get_by_role("status")).to_have_text("live")


def running(stack, name, **fields):
    made = stack.client.post("/v1/instances", {"name": name, "image": "demo", **fields})
    until(lambda: stack.client.get(f"/v1/instances/{name}")["state"] == "running", what=f"{name} running")
    return made


def execute(stack, statement, *values):
    async def run():
        connection = await asyncpg.connect(stack.ready["database"])
        await connection.execute(statement, *values)
        await connection.close()

    # Playwright's event loop has this thread.
    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, run()).result()
