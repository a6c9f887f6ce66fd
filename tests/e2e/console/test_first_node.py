"""A new installation in the console: empty views, the first node, the first approval."""

from __future__ import annotations

import re
import subprocess

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import BCD, dev_stack
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, link, show, submit

pytestmark = pytest.mark.foreign

EMPTY = {
    "runs": "Select nodes in the fleet",
    "runs/01234567-0000-7000-8000-000000000000": "no batch 01234567",
    "nodes/web-7": "no node",
    "approvals": "Nothing waits for approval",
    "events?node=web-7": "No event is about web-7",
    "health": "Gateways",
    "audit?actor=nobody": "No entry matches",
    "settings?tab=join-tokens": "There is no join token",
    "constructor": "There is no such page",
    "": "Nothing is sold yet",
}


@pytest.mark.long
def test_from_nothing_to_a_run_that_needs_approval(page, tmp_path):
    with dev_stack() as stack:
        sign_in(page, stack)
        for view, says in EMPTY.items():
            show(page, view)
            expect(page.get_by_role("main")).to_contain_text(says)
            assert_accessible(page)
        add_node(page, tmp_path)
        refuse_run(page, stack, tmp_path)
        page.set_viewport_size({"width": 380, "height": 700})
        show(page, "health")
        # Only downwards: a button beyond the right edge stays out of sight.
        button(page, "Drain…").evaluate(
            "(button) => button.closest('main').scrollBy(0, button.getBoundingClientRect().top - 300)"
        )
        for needed in (page.get_by_role("status"), button(page, "Menu"), button(page, "Drain…")):
            expect(needed).to_be_in_viewport()
        button(page, "Drain…").click()
        expect(page.get_by_text("No other gateway")).to_be_visible()
        submit(page, "Drain")
        button(page, "End drain").click()
        expect(button(page, "Drain…")).to_be_visible()


def add_node(page, folder):
    button(page, "Add a node").click()
    page.get_by_label("Name").fill("rack7-3")
    page.get_by_label("Labels").fill("rack")
    button(page, "Create a join token").click()
    expect(page.get_by_role("main").get_by_role("alert")).to_contain_text("is no label")
    page.get_by_label("Labels").fill("rack=7")
    button(page, "Create a join token").click()
    expect(page.get_by_text("No other machine can reach that address")).to_be_visible()
    progress = page.get_by_role("heading", level=2)
    expect(progress).to_contain_text("Waiting")
    [token] = re.findall(r"printf %s (\S+) \| bcd join", page.get_by_role("main").inner_text())
    config = folder / "bcd.toml"
    config.write_text(f'state_dir = "{folder}/node"\n[reboot]\nallowed = false\n')
    subprocess.run([*BCD, "join", "--config", config], input=token, text=True, check=True)
    with subprocess.Popen([*BCD, "node", "--config", config]) as node:
        try:
            expect(progress).to_have_text("Joined as rack7-3, connected")
        finally:
            node.terminate()


def refuse_run(page, stack, folder):
    approvers = []
    for name in ("day", "night"):
        stack.run("pki", "approvers", "keygen", "--out", str(folder / name))
        approvers += ["--approver", f"{name}={folder / name}.pub"]
    stack.run("pki", "approvers", "propose", *approvers, "--threshold", "2", "--tier", "node")
    link(page, "rack7-3").click()
    button(page, "Reboot…").click()
    expect(page.get_by_text("2 approvers must agree.")).to_be_visible()
    expect(button(page, "Run")).to_be_disabled()
    submit(page, "Run", {"reason": "<img src=x>", "Type 1 to confirm": "1"})
    link(page, "2 approvers must agree").click()
    expect(page.get_by_text('"reason": "<img src=x>"')).to_be_visible()
    assert_accessible(page)
    _, *arguments = page.get_by_text("better-compute approve").inner_text().split()
    stack.run(*arguments, "--key", str(folder / "day"), "--yes")
    page.reload()
    expect(page.get_by_text("1 of 2: day")).to_be_visible()
    button(page, "Refuse…").click()
    submit(page, "Refuse", {"Reason": "not today"})
    expect(page.get_by_role("heading", name="Nothing waits for approval")).to_be_visible()
