"""The browser's terminal, through a real gateway to a real bcd."""

from __future__ import annotations

import hashlib
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from bettercompute.console.app import WEB
from tests.e2e.conftest import Stack, dev_stack, until
from tests.e2e.console.conftest import assert_accessible

pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif(not (WEB / "terminal").is_dir(), reason="needs xterm.js: make terminal"),
]

MARKUP = '<img src="x">'


@pytest.fixture(scope="module")
def stack() -> Iterator[Stack]:
    with dev_stack("--nodes", "1") as running:
        yield running


@pytest.fixture(scope="module")
def node(stack: Stack) -> str:
    return until(lambda: list(stack.client.pages("/v1/nodes", selector="state=connected")), what="a node")[0]["node_id"]


@pytest.fixture
def shell(stack: Stack, node: str, page: Page, tmp_path: Path) -> Page:
    """A terminal whose shell is at home in `tmp_path`."""
    visit(page, stack, f"node={node}")
    expect(page.get_by_role("status")).to_have_text("live")
    enter(page, f"unset HISTFILE; cd {tmp_path}; HOME=$PWD PS1=ready$((1+1)): exec sh")
    expect(screen(page)).to_contain_text("ready2:")
    return page


def visit(page: Page, stack: Stack, query: str, *, token: str = "") -> None:
    """Open the terminal's page with a session of an API token, by default the administrator's."""
    bearer = {"authorization": f"Bearer {token or stack.ready['operator_token']}"}
    page.goto(f"{stack.ready['api']}/console/icon.svg")
    page.evaluate(
        """async (headers) => {
          const answer = await fetch("/v1/sessions", { method: "POST", headers });
          (await import("/console/api.js")).session.token = (await answer.json()).token;
        }""",
        bearer,
    )
    page.goto(f"{stack.ready['api']}/console/terminal?{query}")


def enter(page: Page, line: str) -> None:
    page.keyboard.insert_text(line)
    page.keyboard.press("Enter")


def screen(page: Page) -> Locator:
    return page.locator(".xterm-rows")


def test_vim_edits_a_file(shell: Page, tmp_path: Path) -> None:
    if shutil.which("vim") is None:
        pytest.skip("needs vim")
    (tmp_path / "notes").write_text("first\nsecond\n")
    enter(shell, "exec vim --clean notes")
    expect(screen(shell)).to_contain_text("second")
    shell.keyboard.press("ArrowDown")
    shell.keyboard.type("ccgrün 木")
    shell.keyboard.press("Escape")
    enter(shell, ":wq")
    expect(shell.get_by_role("alert")).to_have_text("The program ended with exit code 0.")
    assert (tmp_path / "notes").read_text("utf-8") == "first\ngrün 木\n"


def test_colours_size_and_end_of_a_shell(shell: Page) -> None:
    enter(shell, r"printf '\033[38;2;120;200;255;48;2;90;20;90m%s%s\033[0m\n' pain ted")
    expect(screen(shell).get_by_text("painted")).to_have_css("color", "rgb(120, 200, 255)")
    expect(screen(shell).get_by_text("painted")).to_have_css("background-color", "rgb(90, 20, 90)")

    rows = screen(shell).locator("> div")
    before = rows.count()
    shell.set_viewport_size({"width": 800, "height": 500})
    expect(rows).not_to_have_count(before)
    enter(shell, "echo size $(stty size).")
    expect(screen(shell)).to_contain_text(re.compile(rf"size {rows.count()} \d\d\."))

    enter(shell, "exit 3")
    expect(shell.get_by_role("alert")).to_have_text("The program ended with exit code 3.")
    assert_accessible(shell)
    expect(shell.get_by_role("button", name="Reconnect")).to_be_focused()
    shell.keyboard.press("Enter")
    expect(shell.get_by_role("status")).to_have_text("live")
    expect(screen(shell)).to_contain_text("painted")

    for key in ("Control+.", "Tab", "Space"):
        shell.keyboard.press(key)
    expect(shell.get_by_role("list")).to_contain_text("painted")
    with shell.expect_event("dialog") as asked:
        shell.close(run_before_unload=True)
    assert asked.value.type == "beforeunload"
    # Chromium may crash when a profile is closed under an open dialog.
    with shell.expect_event("close"):
        asked.value.accept()


def test_without_timers_it_shows_life_and_ends_with_its_token(stack: Stack, node: str, page: Page) -> None:
    token = stack.client.post("/v1/api-tokens", {"name": "leaver", "role": "operator", "login": "root"})["token"]
    page.add_init_script(
        """window.setTimeout = window.setInterval = () => 0;
        const { send } = WebSocket.prototype;
        WebSocket.prototype.send = function (frame) {
          send.call(this, frame);
          console.log(`sent ${frame.length} bytes`);
        };"""
    )
    # Playwright's own event `framesent` leaves empty frames out.
    with page.expect_console_message(lambda said: said.text == "sent 0 bytes"):
        visit(page, stack, f"node={node}", token=token)
    expect(page.get_by_role("status")).to_have_text("live")
    stack.run("api-token", "revoke", "leaver")
    expect(page.get_by_role("alert")).to_contain_text(re.compile("was revoked|session has ended"), timeout=15_000)


def test_a_refusal_says_why(stack: Stack, node: str, provisioned: tuple[str, Path], page: Page) -> None:
    alert = page.get_by_role("alert")
    page.goto(f"{stack.ready['api']}/console/terminal?node={node}")
    expect(alert).to_contain_text("not signed in")
    viewer = stack.client.post("/v1/api-tokens", {"name": "onlooker", "role": "viewer"})["token"]
    visit(page, stack, f"node={node}", token=viewer)
    expect(alert).to_contain_text("operator")
    visit(page, stack, "node=nowhere")
    expect(alert).to_contain_text("no node nowhere")
    other, _ = provisioned
    stack.client.post(f"/v1/nodes/{other}/lock", {"reason": MARKUP})
    visit(page, stack, f"node={other}")
    expect(alert).to_contain_text(f"locked by operator ({MARKUP})")


def test_logs_follow_the_journal(stack: Stack, node: str, page: Page) -> None:
    visit(page, stack, f"node={node}&logs")
    expect(page.get_by_role("status")).to_have_text(re.compile("live|ended"))
    assert stack.client.get("/v1/tunnels")["items"][0]["request"]["argv"] == ["journalctl", "-n", "500", "-f"]


def test_the_page_of_a_node_with_dots_in_its_id_is_served(stack: Stack, page: Page) -> None:
    assert page.goto(f"{stack.ready['api']}/console/nodes/web-7.example.com").ok


@pytest.mark.long
def test_a_paste_of_several_frames_arrives_whole(shell: Page) -> None:
    text = "".join(f"{number} ü\n" for number in range(30_000))
    enter(shell, "stty -echo; echo go$((1+1)); sha256sum")
    expect(screen(shell)).to_contain_text("go2")
    shell.get_by_role("textbox").evaluate(
        """(box, text) => {
          const clipboardData = new DataTransfer();
          clipboardData.setData("text/plain", text);
          box.dispatchEvent(new ClipboardEvent("paste", { clipboardData }));
        }""",
        text,
    )
    shell.keyboard.press("Control+d")
    expect(screen(shell)).to_contain_text(hashlib.sha256(text.encode()).hexdigest())


@pytest.mark.long
def test_the_end_of_a_flood_is_shown(shell: Page) -> None:
    """xterm.js itself throws when 50 MB wait."""
    enter(shell, "yes $(seq 20) | head -c 70000000; echo over$((1+1))")
    expect(screen(shell)).to_contain_text("over2", timeout=300_000)


@pytest.mark.long
def test_silence_is_shown_and_signing_out_ends_it(stack: Stack, shell: Page) -> None:
    stack.process.send_signal(signal.SIGSTOP)
    try:
        expect(shell.get_by_role("status")).to_have_text("no connection")
    finally:
        stack.process.send_signal(signal.SIGCONT)
    expect(shell.get_by_role("status")).to_have_text("live")
    fleet = shell.context.new_page()
    fleet.goto(f"{stack.ready['api']}/console/")
    fleet.get_by_role("button", name="Sign out").click()
    # The API and the page both notice it, and either may be first.
    expect(shell.get_by_role("alert")).to_contain_text("session has ended")
    expect(shell.get_by_role("alert")).not_to_contain_text("api-token create")
