"""A walk through every page, tab and dialog of the console or the portal.

It follows links, and presses each button that ends in an ellipsis, so it finds a new view by itself. With
BC_TEST_SCREENSHOTS=FOLDER it saves a picture of all that it looks at.
"""

import os
import re
from pathlib import Path
from typing import NamedTuple

from playwright.sync_api import expect

from tests.e2e.console.conftest import assert_accessible


class Look(NamedTuple):
    theme: str
    width: int
    height: int


LIGHT_DESK, DARK_DESK = Look("light", 1440, 900), Look("dark", 1440, 900)
LIGHT_PHONE, DARK_PHONE = Look("light", 390, 844), Look("dark", 390, 844)
# A wide one comes last, because the walk goes on in it.
LOOKS = (LIGHT_PHONE, DARK_PHONE, DARK_DESK, LIGHT_DESK)

# Markup that would leave an element behind, and a word that is wider than a phone.
HOSTILE = f'"><img src=x onerror=alert(1)>{"W" * 32}'
NOWHERE, DEAD_END = "no-such-page", re.compile("no such|not available")

LINKS = """(base) => [...document.querySelectorAll(`a[href^='${base}']:not([download], [target])`)]
  .map((a) => a.getAttribute("href"))"""
BUTTONS = """() => [...document.querySelectorAll("main button:enabled")]
  .map((one) => [one.closest(".panel")?.querySelector("h2")?.textContent ?? "", one.textContent.trim()])"""
GO = """(to) => { history.pushState(null, "", to); dispatchEvent(new Event("popstate")) }"""
PRESS = f"""(wanted) => {{
  const index = ({BUTTONS})().findIndex((found) => String(found) === String(wanted));
  document.querySelectorAll("main button:enabled")[index]?.click();
  return index >= 0;
}}"""
UNFOLD = """() => document.querySelectorAll("details").forEach((one) => one.open = true)"""
# `main` and a dialog scroll by themselves, so they can be too wide inside a document that is not.
TOO_WIDE = """() => [...document.querySelectorAll("html, main, dialog")]
  .filter((one) => one.scrollWidth > one.clientWidth || one.getBoundingClientRect().right > innerWidth)
  .map((one) => one.localName)"""
HIDDEN_HEIGHT = """() => {
  const scrolled = document.querySelector("dialog") ?? document.querySelector("main");
  return scrolled.scrollHeight - scrolled.clientHeight;
}"""
PICTURE_HEIGHT_MAX = 3000


class Walk:
    """Looks at each view, and collects what is wrong.

    A page is measured in all `LOOKS`, and a dialog in this walk's `looks`. axe is slow, so it reads a page in `looks`,
    and a dialog in one of them, by turns.
    """

    base = "/"

    def __init__(self, page, name, *, looks):
        self.page, self.name, self.looks = page, name, looks
        self.pages, self.dialogs, self.faults = set(), set(), []
        self.shows_hostile_text = set()

    def kind_of(self, address):
        """Name a page without what differs between two of its kind."""
        path, _, query = address.removeprefix(self.base).partition("?")
        names = sorted(pair.partition("=")[0] for pair in query.split("&") if pair)
        return "?".join([re.sub(r"[0-9a-f-]{36}", "ID", path), *names])

    def audit(self):
        assert_accessible(self.page)

    def through(self, *addresses, is_wanted=lambda _: True):
        waiting = list(addresses)
        while waiting:
            address = waiting.pop(0)
            kind = self.kind_of(address)
            if kind in self.pages or not is_wanted(kind):
                continue
            self.pages.add(kind)
            self.page.evaluate(GO, address)
            self.look_at(kind, LOOKS, audited=self.looks)
            if kind != NOWHERE and self.page.get_by_role("heading", name=DEAD_END).count():
                self.faults.append(f"a link leads to {address}, which does not exist")
            waiting += self.page.evaluate(LINKS, self.base)
            self.open_dialogs(kind, address)

    def open_dialogs(self, kind, address):
        """Buttons of one name in one panel open the same dialog for each row, so only the first is pressed."""
        pressed = set()
        for panel, name in self.page.evaluate(BUTTONS):
            if not name.endswith("…") or (panel, name) in pressed:
                continue
            pressed.add((panel, name))
            # The page is live, so a button may have moved or gone.
            if not self.page.evaluate(PRESS, [panel, name]):
                continue
            self.page.locator("dialog, aside").first.wait_for()
            # Not by role: a closed dialog loses that before the page has removed it, and would take the next one along.
            dialog = self.page.locator("dialog" if self.page.locator("dialog").count() else "aside")
            title = dialog.get_attribute("aria-label")
            if (name, title) not in self.dialogs:
                self.dialogs.add((name, title))
                audited = self.looks[len(self.dialogs) % len(self.looks)]
                self.look_at(f"{kind} {panel[:20]} {name}", self.looks, audited=[audited])
            dialog.locator("button:enabled").last.focus()
            self.page.keyboard.press("Escape")
            expect(dialog).to_have_count(0)
            self.return_to(address)

    def return_to(self, address):
        """A few buttons open their form on another page."""
        if not self.page.url.endswith(address):
            self.page.evaluate(GO, address)
            expect(self.page.locator("[aria-busy=true]")).to_have_count(0)

    def look_at(self, view, looks, *, audited):
        page = self.page
        expect(page.locator("[aria-busy=true]")).to_have_count(0)
        page.evaluate(UNFOLD)
        expect(page.locator("[aria-busy=true]")).to_have_count(0)
        if HOSTILE in page.locator("body").inner_text():
            self.shows_hostile_text.add(view)
        assert page.locator("img[src=x]").count() == 0, f"{view} takes a customer's text as markup"
        for look in looks:
            page.emulate_media(color_scheme=look.theme)
            page.set_viewport_size({"width": look.width, "height": look.height})
            try:
                assert page.evaluate(TOO_WIDE) == [], "wider than the window"
                if look in audited:
                    self.audit()
            except AssertionError as fault:
                self.faults.append(f"{view}, {look.theme} at {look.width} px: {fault}")
            if folder := os.environ.get("BC_TEST_SCREENSHOTS"):
                self.save_picture(Path(folder), view, look)

    def save_picture(self, folder, view, look):
        name = re.sub(r"\W+", "-", f"{self.name} {view or 'front'} {look.theme} {look.width}").lower()
        height = min(look.height + self.page.evaluate(HIDDEN_HEIGHT), PICTURE_HEIGHT_MAX)
        self.page.set_viewport_size({"width": look.width, "height": height})
        self.page.screenshot(path=folder / f"{name}.png", animations="disabled")
