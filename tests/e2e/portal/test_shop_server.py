"""A server that a shop bills, in the same portal as any other."""

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import until
from tests.e2e.console.steps import row, submit
from tests.e2e.portal.conftest import assert_presentable

pytestmark = pytest.mark.foreign


def test_its_customer_uses_what_the_order_includes_and_is_sent_to_the_shop_for_more(stack, customer, page):
    key, main = customer.order("vps-1")["instance_id"], page.locator("main")
    stack.run("instances", "set", key, "--shop-billed", "--included-snapshots", "1", "--included-backups", "2")
    stack.run("instances", "set", key, "--traffic-reset-day", "28", "--extra-traffic", "500GB")
    stack.client.patch(f"/v1/customers/{customer.name}", {"plans": [], "quotas": {"snapshots": 0, "backups": 0}})
    customer.sign_in(page)
    for view, shown, hidden in (
        ("create", "Order servers in the client area", "No plan"),
        ("account/cost", "View your invoices in the client area", "€"),
        (f"servers/{key}", " of 2.5 TB included", "so far"),
        (f"servers/{key}", "It resets on 28 ", "Shared traffic"),
        (f"servers/{key}/resize", "go to the client area", "Add a disk"),
        (f"servers/{key}/delete", "go to the client area", "under Account"),
        (f"servers/{key}/backups", "Back up now", "Turn on"),
    ):
        page.goto(f"{stack.ready['api']}/portal/{view}")
        expect(main).to_contain_text(shown)
        expect(main).not_to_contain_text(hidden)
    page.get_by_role("button", name="Take a snapshot…").click()
    page.get_by_role("button", name="Take the snapshot").click()
    expect(page.get_by_role("button", name="Revert…")).to_be_visible()
    expect(page.get_by_role("button", name="Take a snapshot…")).to_have_count(0)
    assert_presentable(page)


@pytest.mark.long
def test_an_extra_ip_address_can_be_deleted_once_no_shop_bills_it(stack, customer, page):
    key = customer.order("vps-1")["instance_id"]
    stack.run("instances", "set", key, "--shop-billed")
    stack.client.patch(f"/v1/instances/{key}/order", {"extra_addresses": 1})
    [extra] = until(lambda: stack.client.get(f"/v1/instances/{key}")["floating_addresses"], what="the extra address")
    customer.sign_in(page, f"servers/{key}/networking")
    listed = row(page, "Extra public IPv4")
    expect(listed).to_contain_text(extra["address"])
    expect(listed.get_by_role("button", name="Delete")).to_have_count(0)
    stack.run("instances", "set", key, "--no-shop-billed")
    listed.get_by_role("button", name="Delete").click()
    submit(page, "Delete IP address")
    expect(listed).to_have_count(0)
