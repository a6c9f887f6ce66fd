"""The web console in Chromium, on a development stack: what people see, and what never becomes markup."""

from __future__ import annotations

import os
from itertools import count
from typing import Any

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import Stack
from tests.e2e.console.conftest import assert_accessible

pytestmark = pytest.mark.foreign

MARKUP = '<img src="x" onerror="document.title=1">'
SELECTORS = ("rack=7", "rack!=7", "rack in (7,8)", "rack notin (7, 9)", "!rack", "site==default,rack=8", "state=joined")
_names = count(1)


@pytest.fixture
def nodes(stack: Stack, tmp_path: Any) -> tuple[str, str]:
    """Two nodes in racks 7 and 8."""
    made = f"c{os.getpid()}-{next(_names)}-a", f"c{os.getpid()}-{next(_names)}-b"
    for node_id, rack in zip(made, "78", strict=True):
        stack.run("nodes", "provision", node_id, "--out", str(tmp_path / node_id))
        stack.client.patch(f"/v1/nodes/{node_id}/labels", {"set": {"rack": rack}})
    return made


def test_the_link_of_dev_opens_the_fleet_and_leaves_no_token(stack: Stack, nodes: Any, page: Any) -> None:
    page.goto(stack.ready["console"])
    expect(page.get_by_role("status")).to_have_text("live")
    page.get_by_role("textbox", name="find").or_(page.get_by_role("combobox", name="find")).fill(nodes[0])
    expect(page.get_by_role("grid").get_by_role("link")).to_have_text([nodes[0]])
    assert page.url.endswith(f"/console/?find={nodes[0]}")
    assert stack.ready["operator_token"] not in page.evaluate("() => JSON.stringify(localStorage)")
    page.get_by_role("link", name=nodes[0]).click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(f"{nodes[0]} joined")
    assert_accessible(page)
    page.go_back()
    expect(page.get_by_role("grid").get_by_role("link")).to_have_text([nodes[0]])


def test_what_others_wrote_is_shown_as_text(stack: Stack, nodes: Any, page: Any) -> None:
    stack.client.post(f"/v1/nodes/{nodes[0]}/lock", {"reason": MARKUP})
    page.goto(stack.ready["console"])
    expect(page.get_by_text(f"({MARKUP})").first).to_be_visible()
    page.goto(f"{stack.ready['api']}/console/nodes/{nodes[0]}")
    expect(page.get_by_text(f"Locked by operator: {MARKUP}")).to_be_visible()
    page.get_by_text(f"was locked by operator ({MARKUP})").click()
    expect(page.locator("pre")).to_contain_text("onerror=")
    assert page.locator("img").count() == 0


def test_a_viewer_has_no_act_that_is_refused(stack: Stack, nodes: Any, page: Any) -> None:
    name = f"viewer-{nodes[0]}"
    token = stack.client.post("/v1/api-tokens", {"name": name, "role": "viewer"})["token"]
    page.goto(f"{stack.ready['api']}/")
    page.get_by_label("API token").fill(token)
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("checkbox", name=f"select {nodes[0]}").click()
    expect(page.get_by_role("button", name="Lock…")).to_be_disabled()
    page.get_by_role("link", name=nodes[0]).click()
    expect(page.get_by_role("button", name="Lock…")).to_have_attribute(
        "title", "This needs the role operator. Your token is viewer."
    )
    # Its rights end with the API token, and the page goes on with another one.
    stack.run("api-token", "revoke", name)
    expect(page.get_by_role("heading", name="Your session has ended")).to_be_visible()
    page.get_by_label("API token").fill(stack.ready["operator_token"])
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("button", name="Lock…").click()
    page.get_by_label("Reason").fill("disk")
    page.get_by_role("button", name="Lock", exact=True).click()
    expect(page.get_by_text("Locked by operator: disk")).to_be_visible()
    assert stack.client.get(f"/v1/nodes/{nodes[0]}")["lock"]["reason"] == "disk"


def test_the_page_says_when_it_has_no_connection(stack: Stack, nodes: Any, page: Any) -> None:
    page.goto(stack.ready["console"])
    page.get_by_role("checkbox", name=f"select {nodes[0]}").click()
    page.context.set_offline(True)
    expect(page.get_by_role("status")).to_contain_text("no connection: this is")
    page.context.set_offline(False)
    expect(page.get_by_role("status")).to_have_text("live")
    expect(page.get_by_role("checkbox", name=f"select {nodes[0]}")).to_be_checked()


def test_the_box_knows_selectors_as_the_api_does(stack: Stack, nodes: Any, page: Any) -> None:
    page.goto(stack.ready["console"])
    expect(page.get_by_role("link", name=nodes[1])).to_be_visible()
    found = page.evaluate(
        """async (texts) => {
          const { meets, parse } = await import("/console/selector.js"), { fleet } = await import("/console/fleet.js");
          const nodes = [...fleet.nodes.values()];
          return texts.map((text) => nodes.filter((node) => meets(node, parse(text))).map((node) => node.id));
        }""",
        list(SELECTORS),
    )
    told = [[node["node_id"] for node in stack.client.pages("/v1/nodes", selector=text)] for text in SELECTORS]
    assert found == told
    assert len({tuple(ids) for ids in told}) > 3
