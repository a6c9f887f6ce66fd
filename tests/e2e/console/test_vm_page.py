"""Support staff find on a VM's page why it lacks an upgrade or was down, and fix that there."""

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import dev_stack, until
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, expect_vm, link, more, running, submit, tab

pytestmark = [pytest.mark.foreign, pytest.mark.long]


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "2", "--runtime", "files") as started:
        started.client.post("/v1/plans", {"name": "small", "monthly": "5", "memory_bytes": 1 << 30})
        started.client.post("/v1/plans", {"name": "large", "title": "Pro", "monthly": "9", "memory_bytes": 2 << 30})
        account = {"name": "acme", "title": "Acme Ltd", "plans": ["small", "large"], "quotas": {"ports": 1}}
        started.client.post("/v1/customers", account)
        for number in (1, 2):
            started.run("capacity", "ports", f"node-{number}", f"--address=192.0.2.{number}", "--range=20000-20099")
        yield started


def test_a_blocked_upgrade_arrives_after_a_migration_and_another_is_cancelled(stack, page):
    # With a forwarded port, it does not migrate by itself.
    running(stack, "web", plan="small", owner="acme", node_id="node-1", publish=["tcp/22"], shop_billed=True)
    free_bytes = stack.client.get("/v1/capacity/node-1")["free"]["memory_bytes"]
    running(stack, "filler", node_id="node-1", memory_bytes=free_bytes - (512 << 20))
    stack.client.patch("/v1/instances/web/order", {"plan": "large"})
    sign_in(page, stack, view="instances/web")
    dialog, change = page.get_by_role("dialog"), page.locator(".notice", has_text="A paid change")
    expect_vm(page, "web", "Change blocked")
    expect(link(page, "Acme Ltd")).to_be_visible()
    expect(change).to_contain_text("The plan Pro (1 vCPU, 2 GiB")
    assert_accessible(page)
    for name, warning in {"Suspend…": "next Unsuspend lifts", "Change plan…": "replaces the paid change"}.items():
        more(page, name)
        expect(dialog).to_contain_text(warning)
        page.keyboard.press("Escape")

    expect(change).not_to_contain_text("--new-ports")
    button(change, "Migrate…").click()
    expect(dialog).to_contain_text("migrate it with other public ports")
    expect(button(dialog, "Migrate")).to_be_disabled()
    dialog.get_by_label("other public ports").check()
    expect(dialog).to_contain_text("The pending plan Pro fits on node-2")
    submit(page, "Migrate")
    expect(change).to_have_count(0)
    assert stack.client.get("/v1/instances/web")["plan"] == "large"
    stack.run("instances", "delete", "filler", "--wait")

    stack.client.patch("/v1/instances/web/order", {"plan": "huge"})
    expect(link(change, "Open the plans")).to_be_visible()
    button(change, "Cancel the change…").click()
    assert_accessible(page)
    dialog.get_by_role("textbox", name="Reason").fill("sold by mistake")
    button(dialog, "Copy as command").click()
    expect(dialog).to_contain_text("--why 'sold by mistake'")
    submit(page, "Drop the change")
    expect(change).to_have_count(0)
    assert stack.client.get("/v1/instances/web/order")["state"] == "done"


def test_a_frozen_guest_is_restarted_and_a_cold_migration_is_an_outage(stack, page):
    running(stack, "db", node_id="node-2")
    frozen = stack.client.get("/v1/instances/db") | {"reason": "guest-frozen"}
    page.route("**/v1/instances/db", lambda route: route.fulfill(json=frozen))
    sign_in(page, stack, view="instances/db")
    expect_vm(page, "db", "Frozen")
    button(page, "Force a restart…").click()
    submit(page, "Restart")
    assert stack.client.get("/v1/audit", action="instance.restart")["items"][0]["details"]["force"]
    page.unroute_all(behavior="wait")

    tab(page, "Activity")
    expect(page.get_by_role("main")).to_contain_text("No outage in")
    until(lambda: stack.client.get("/v1/instances/db")["state"] == "running", what="the restart")
    stack.client.post("/v1/instances/db/move", {"live": False})
    expect(page.get_by_role("row", name="Cold migration")).to_contain_text("node-2")
    assert_accessible(page)
