"""A customer creates, grows, moves and deletes a volume in the portal, and sees each charge first."""

import pytest
from playwright.sync_api import expect

from tests.e2e.console.steps import button, link, submit
from tests.e2e.portal.conftest import assert_presentable, branded_stack

pytestmark = [pytest.mark.foreign, pytest.mark.long]


@pytest.fixture(scope="module")
def stack(tmp_path_factory):
    with branded_stack(tmp_path_factory.mktemp("volumes"), "--pool", "fast") as running:
        running.run("plans", "add", "shared", "--vcpus", "1", "--memory", "1GiB", "--disk", "10GiB", "--pool", "fast")
        yield running


def test_a_volume_is_offered_only_with_a_pooled_plan_and_outlives_its_server(customer, page):
    customer.sign_in(page)
    expect(page.locator(".sidebar")).not_to_contain_text("Volumes")
    customer.stack.run("customers", "set", customer.name, "--plans", "shared")
    customer.order("web", plan="shared")
    page.reload()
    link(page, "Volumes").click()
    dialog, row = page.get_by_role("dialog"), page.get_by_role("row").filter(has_text="data")

    button(page, "Create a volume…").click()
    expect(dialog).to_contain_text("€0.40 a month")
    assert_presentable(page)
    submit(page, "Create volume", {"Name": "data"})
    expect(row).to_contain_text("Attached")
    expect(row).to_contain_text(customer.client.get("/v1/volumes/data")["device"])
    assert_presentable(page)

    button(row, "Rename…").click()
    submit(page, "Rename", {"Name": "Shop's data"})
    button(row, "Labels…").click()
    submit(page, "Save", {"Key": "env", "Value": "prod"})
    expect(row).to_contain_text("Shop's dataenv=prod")

    button(row, "Grow…").click()
    dialog.get_by_label("Size in GiB").fill("30")
    expect(dialog).to_contain_text("€0.80 a month more")
    submit(page, "Grow")
    expect(row).to_contain_text("30 GiB")
    button(row, "Detach…").click()
    submit(page, "Detach")
    expect(row).to_contain_text("Not backed up while detached.")
    button(row, "Attach…").click()
    submit(page, "Attach")
    expect(row).to_contain_text("Attached")

    customer.client.delete("/v1/instances/web")
    expect(row).to_contain_text("Detached")
    button(row, "Delete…").click()
    submit(page, "Delete volume")
    expect(page.get_by_text("No volumes yet")).to_be_visible()


def test_the_portal_says_which_servers_take_volumes_and_offers_only_plans_that_fit(customer, page):
    customer.stack.run("plans", "add", "local", "--vcpus", "2", "--memory", "2GiB", "--disk", "20GiB")
    customer.stack.run("customers", "set", customer.name, "--plans", "shared,local")
    main = customer.sign_in(page, "create").get_by_role("main")
    expect(main.get_by_text("Supports volumes")).to_have_count(1)
    customer.order("local", plan="local")
    link(page, "Volumes").click()
    button(page, "Create a volume…").click()
    expect(page.get_by_role("dialog")).to_contain_text("None of your servers supports volumes")
    assert_presentable(page)

    customer.sign_in(page, f"servers/{customer.order('web', plan='shared')['instance_id']}/resize")
    expect(main).to_contain_text("It now has")
    expect(main.get_by_role("radio", name="local")).to_have_count(0)
    assert_presentable(page)


def test_the_page_for_deleting_a_server_says_which_of_its_ordered_volumes_stay(customer, page):
    customer.stack.run("customers", "set", customer.name, "--plans", "shared")
    attach = [{"size_bytes": 12 << 30, "boot": True}, {"size_bytes": 1 << 30, "delete_with_instance": True}]
    key = customer.order("web", plan="shared", attach=attach)["instance_id"]
    main = customer.sign_in(page, f"servers/{key}/delete").get_by_role("main")
    expect(main).to_contain_text("Everything on its 1 extra disk is lost")
    expect(main).to_contain_text("Its boot volume stays")
    assert_presentable(page)
