"""Chromium for the tests of the console. A test fails if a script of its pages fails or breaks the page's policy."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, BrowserContext, Page, expect, sync_playwright

from tests.e2e.conftest import Stack

WAIT_MS = 60_000
# For the browser this name is not loopback, so its pages count as not encrypted.
PLAIN_HOST = "cp.internal"
ARGUMENTS = (
    "--disable-gpu",
    "--no-proxy-server",
    # No other name resolves, so Chromium cannot reach its maker's hosts.
    f"--host-resolver-rules=MAP {PLAIN_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)
# A terminal asks for the login shell, which would run the profile of the person who runs the tests. Cut in the middle,
# that leaves locks behind, such as pyenv's.
PLAIN_SHELL = """{
  const { send } = WebSocket.prototype;
  WebSocket.prototype.send = function (message) {
    send.call(this, typeof message === "string" ? message.replace('"argv":[]', '"argv":["sh"]') : message);
  };
}"""


# Not for the session: Playwright keeps an event loop running in this thread, and asyncio tests need the thread.
@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    yield from launch()


def find_chromium() -> str:
    """Prefer the headless shell: the whole browser spends two seconds of CPU on the toolbar of each new profile."""
    found = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    return found or pytest.skip("needs chromium on the PATH")


def launch() -> Iterator[Browser]:
    """Run Chromium in the network namespace of this thread."""
    chromium = find_chromium()
    expect.set_options(timeout=WAIT_MS)
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=chromium, args=ARGUMENTS)
        yield launched
        launched.close()


@pytest.fixture
def new_page(browser: Browser) -> Iterator[Callable[..., Page]]:
    """Opens a page in a fresh profile. Further tabs of the profile are watched for faults too."""
    profiles: list[BrowserContext] = []
    faults: list[str] = []

    def opened(locale: str = "en-GB") -> Page:
        profile = browser.new_context(viewport={"width": 1440, "height": 900}, locale=locale)
        profile.add_init_script(PLAIN_SHELL)
        profile.set_default_timeout(WAIT_MS)
        profile.on("weberror", lambda failed: faults.append(f"{failed.error}\n{failed.error.stack}"))
        profile.on("console", lambda said: "Content Security" in said.text and faults.append(said.text))
        profiles.append(profile)
        return profile.new_page()

    yield opened
    for profile in profiles:
        profile.close()
    assert faults == []


@pytest.fixture
def page(new_page: Callable[[], Page]) -> Page:
    """A blank page of a fresh profile."""
    return new_page()


@pytest.fixture
def signed_in(stack: Stack, page: Page) -> Page:
    """The fleet of `stack`, as its administrator sees it."""
    return sign_in(page, stack)


def sign_in(page: Page, stack: Stack, *, token: str = "", view: str = "nodes") -> Page:
    """Open a view with an API token, by default the administrator's, and wait until it is live."""
    page.goto(f"{stack.ready['api']}/console/{view}#token={token or stack.ready['operator_token']}")
    expect(page.get_by_role("status")).to_have_text("live")
    return page


def assert_accessible(page: Page) -> None:
    """Fail if axe finds a barrier in what the page shows now."""
    # After a change of theme, buttons fade through colours that have too little contrast.
    page.evaluate("document.getAnimations().forEach((one) => one instanceof CSSTransition && one.finish())")
    # With `preload`, axe fetches style sheets and inlines them, which the policy refuses.
    found = Axe().run(page, options={"resultTypes": ["violations"], "preload": False}).response["violations"]
    assert [(one["id"], node["html"]) for one in found for node in one["nodes"]] == [], page.url
