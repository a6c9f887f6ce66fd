"""Support staff handle a dead host and a failed check with the console alone."""

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import dev_stack, until
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, link, running, show, submit

pytestmark = [pytest.mark.foreign, pytest.mark.long]

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "2", "--runtime", "files") as started:
        yield started


def finish_check(stack, node_id, outcome):
    path = f"/v1/capacity/{node_id}/checks"
    finding = {"name": "login", "outcome": outcome, "message": f"install an SSH server {MARKUP}"}
    stack.client.patch(f"{path}/{stack.client.post(path, {})['check_id']}", {"checks": [finding]})


def test_a_failed_check_shows_in_the_fleet_until_one_passes(stack, page):
    row, main = sign_in(page, stack).get_by_role("row", name="node-2"), page.get_by_role("main")
    expect(row).to_contain_text("Connected")
    finish_check(stack, "node-2", "failed")
    expect(row).to_contain_text("Check failed")
    expect(page.get_by_role("row", name="node-1")).not_to_contain_text("Check failed")
    link(row, "node-2").click()
    expect(main).to_contain_text(f"Login: install an SSH server {MARKUP}")
    link(page, "Show the results").click()
    expect(page.get_by_role("row", name="login Failed")).to_be_visible()
    assert_accessible(page)
    button(page, "Disable…").click()
    submit(page, "Disable")

    finish_check(stack, "node-2", "ok")
    expect(page.get_by_role("row", name="login Passed")).to_be_visible()
    expect(main).not_to_contain_text("Check failed")
    button(page, "Enable the host…").click()
    submit(page, "Enable")
    button(page, "Run quick check…").click()
    submit(page, "Run")
    link(page, "node-2").click()
    link(page, "Checks").click()
    expect(page.locator(".panel", has_text="Quick check").get_by_role("cell").first).to_be_visible()


def test_a_dead_host_is_declared_lost_and_its_vms_are_recovered(stack, page):
    stack.client.post("/v1/customers", {"name": "shop1-7", "title": "Acme Ltd", "quotas": {"backups": 2}})
    made = {name: running(stack, name, node_id="node-1", owner="shop1-7") for name in ("db", "web", "scratch")}
    for name in ("db", "web"):
        stack.run("instances", "backup", name, "--wait", "60s")
    stack.client.post("/v1/nodes/node-1/lock", {"reason": "it stands in for a dead power supply"})
    main, dialog = sign_in(page, stack).get_by_role("main"), page.get_by_role("dialog")
    link(page.locator(".notice", has_text="node-1 is offline"), "node-1").click()
    expect(main).to_contain_text("This affects 3 VMs of 1 customer.")
    expect(main).to_contain_text("Offline does not mean dead.")
    show(page, "")
    expect(main).to_contain_text("Those on offline hosts may be down.")
    link(page, "Open the host").click()
    affected = page.locator(".panel", has_text="Affected customers")
    expect(affected.get_by_role("link")).to_have_text(["Acme Ltd", "db", "web", "scratch"])
    assert_accessible(page)

    button(page, "Declare lost…").click()
    submit(page, "Declare lost", {"Reason": "power supply", "Type node-1 to confirm": "node-1"})
    expect(main).to_contain_text("node-1 was declared lost.")
    button(page, "Recover VMs…").click()
    expect(dialog.get_by_text("To node-2, from the backup of")).to_have_count(2)
    expect(dialog).to_contain_text("No backup")
    expect(dialog.get_by_role("checkbox", name="scratch")).not_to_be_checked()
    dialog.get_by_label("is switched off").check()
    expect(dialog.get_by_text("It keeps its IP address.")).to_have_count(3)
    assert_accessible(page)

    # A refusal of one VM does not hold up the next, and only that one is tried again.
    refused = f"**/v1/instances/{made['db']['instance_id']}/repair"
    page.route(refused, lambda route: route.fulfill(status=409, json={"detail": "no host has capacity"}), times=1)
    dialog.get_by_label("Type node-1 to confirm").fill("node-1")
    button(dialog, "Recover 2 VMs").click()
    expect(dialog.get_by_role("alert")).to_have_text("This has not worked for db.")
    expect(dialog).to_contain_text("No host has capacity")
    submit(page, "Recover 1 VM")
    for name in ("db", "web"):
        recovered = stack.client.get(f"/v1/instances/{name}")
        assert (recovered["node_id"], recovered["addresses"]) == ("node-2", made[name]["addresses"])

    expect(main).to_contain_text("This affects 1 VM of 1 customer.")
    button(page, "Recover VMs…").click()
    dialog.get_by_role("checkbox", name="scratch").check()
    submit(page, "Recover 1 VM", {"Type node-1 to confirm": "node-1"})
    expect(main).to_contain_text("No VM is left to recover.")
    button(page, "Delete old copies…").click()
    submit(page, "Delete", {"Type node-1 to confirm": "node-1"})
    button(page, "Remove from the fleet…").click()
    submit(page, "Forget", {"Type node-1 to confirm": "node-1"})
    expect(page.get_by_role("grid").get_by_role("link", name="node-")).to_have_text(["node-2"])
    until(lambda: [one["state"] for one in stack.client.pages("/v1/instances")] == ["running"] * 3, what="the VMs")
