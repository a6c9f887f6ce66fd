"""The console's boxes misread no column, and its dialogs name the customers whom they disturb."""

import re

import pytest
from playwright.sync_api import expect

from bettercompute.console.app import WEB
from tests.e2e.conftest import dev_stack
from tests.e2e.console.steps import button, running, show, submit

pytestmark = pytest.mark.foreign

TABLES = {"fleet_page.js": "nodes", "machines_page.js": "machines", "instances_page.js": "instances"}


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "1", "--runtime", "files") as started:
        running(started, "shop", owner="acme")
        machine = {"name": "u1", "mac": "52:54:00:00:00:01", "labels": {"step": "mine"}}
        started.client.post("/v1/machines", {"machines": [machine]})
        yield started


@pytest.mark.long
def test_every_column_is_understood_or_refused(signed_in):
    page = signed_in
    with_box = {path.name for path in WEB.glob("*.js") if re.search(r"parse.*selector\.js", path.read_text())}
    assert with_box == {*TABLES, "gpus_page.js"}

    def as_rented(route):
        answer = route.fetch().json()
        route.fulfill(json=answer | {"items": [one | {"tenant": "acme", "image": "os"} for one in answer["items"]]})

    page.route("**/v1/machines?*", as_rented)
    page.reload()
    box, refusal = page.get_by_label("find", exact=True), page.get_by_text("The box cannot select by")
    for view, name in zip(TABLES.values(), ("node-1", "u1", "shop"), strict=True):
        show(page, view)
        table = page.get_by_role("grid")
        row = table.get_by_role("link", name=name, exact=True)
        expect(row).to_be_visible()
        for column in table.locator("button.head").all_text_contents():
            key = column.lower().replace(" ", "-")
            # The row has a value in each column that is understood. Only a misread key finds it without one.
            box.fill(f"!{key}")
            expect(row).to_have_count(0)
            is_refused = refusal.count() > 0
            assert not (is_refused and view == "machines" and key in {"customer", "step"})
            box.fill("" if is_refused else f"{key}!=other")
            expect(row).to_be_visible()
    show(page, "gpus?find=node!=x")  # a calendar, whose rows are nodes
    expect(refusal).to_be_visible()
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.long
def test_a_reboot_names_the_guest_and_can_skip_its_host(stack, signed_in):
    page, dialog = signed_in, signed_in.get_by_role("dialog")
    show(page, "nodes/node-1")
    button(page, "Reboot…").click()
    expect(dialog).to_contain_text("This affects 1 instance (shop) of acme")
    dialog.get_by_label("Skip the nodes that customers use").check()
    submit(page, "Run", {"Type 1 to confirm": "1"})
    assert stack.client.get("/v1/rollouts")["items"][0]["nodes"]["skipped"] == 1
