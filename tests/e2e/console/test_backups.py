"""The console's backup plans, stores, verification and snapshots, on a node with the runtime `files`."""

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import dev_stack, far_from_now
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, link, more, submit, tab

pytestmark = pytest.mark.foreign


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--runtime", "files") as running:
        running.run("instances", "create", "shop", "--image", "demo", "--wait")
        yield running


@pytest.mark.long
def test_a_plan_is_added_and_changed_and_a_backup_is_verified(stack, page):
    at = far_from_now()
    sign_in(page, stack, view="backups")
    button(page, "Add a plan…").click()
    assert_accessible(page)
    submit(page, "Add", {"Name": "nightly", "Each day at": at.removeprefix("0"), "Keep weekly": "4"})
    expect(page.get_by_role("row", name="nightly")).to_contain_text("7 daily, 4 weekly")
    stack.run("instances", "set", "shop", "--backup-plan", "nightly")
    button(page, "Change…").click()
    submit(page, "Save", {"Bandwidth on each host": "500Mbit"})
    expect(page.get_by_role("row", name="nightly")).to_contain_text("500")
    plan = stack.client.get("/v1/backup-plans/nightly")
    assert (plan["at"], plan["bandwidth_bits_per_second"], plan["instances"]) == (at, 5 * 10**8, 1)
    assert_accessible(page)

    link(page, "Instances").click()
    link(page, "shop").click()
    link(page.get_by_role("main"), "Backups").click()
    more(page, "Back up…")
    submit(page, "Back up", {"Name of the backup": "monday"})
    button(page, "Verify").click()
    expect(page.get_by_role("row", name="monday")).to_contain_text("Verified")
    assert_accessible(page)

    tab(page, "Overview")
    more(page, "Restore a backup")
    button(page.get_by_role("row", name="monday"), "Restore…").click()
    assert_accessible(page)
    submit(page, "Restore", {"Type shop to confirm": "shop"})
    stack.run("instances", "start", "shop", "--wait")
    tab(page, "Activity")
    expect(page.get_by_role("main")).to_contain_text("Restored the backup monday")


@pytest.mark.long
def test_a_snapshot_is_taken_reverted_to_and_removed(stack, page):
    sign_in(page, stack, view="instances")
    link(page, "shop").click()
    link(page, "Snapshots").click()
    button(page, "Take a snapshot…").click()
    submit(page, "Take", {"Name of the snapshot": "before"})
    button(page, "Revert…").click()
    assert_accessible(page)
    submit(page, "Revert", {"Type shop to confirm": "shop"})
    stack.run("instances", "start", "shop", "--wait")
    assert "instance.revert" in stack.run("audit", "--json").stdout
    button(page, "Delete…").click()
    submit(page, "Delete")
    expect(page.get_by_text("No snapshots")).to_be_visible()
