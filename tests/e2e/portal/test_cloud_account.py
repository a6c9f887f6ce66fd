"""A cloud account in the portal and the console: its spending limit, Terraform's network, and its end."""

import pytest
from playwright.sync_api import expect

from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, link, more, submit
from tests.e2e.portal.conftest import assert_presentable

pytestmark = [pytest.mark.foreign, pytest.mark.long]


def test_a_network_is_deleted_with_its_router(customer, page):
    customer.client.post("/v1/private-networks", {"name": "backend", "range": "10.0.0.0/24"})
    customer.client.post("/v1/routers", {"name": "tf", "network": "backend"})
    customer.client.post("/v1/reserved-addresses", {"network": "backend", "address": "10.0.0.9"})
    main = customer.sign_in(page, "networks").get_by_role("main")
    page.get_by_role("button", name="Delete network…").click()
    expect(page.get_by_role("dialog")).to_contain_text("Its router tf is deleted too.")
    submit(page, "Delete network")
    expect(main).not_to_contain_text("backend")
    assert customer.client.get("/v1/routers")["items"] == []


def test_one_banner_says_what_the_limit_does_and_no_server_is_offered_at_it(stack, new_customer, page):
    customer = new_customer("--spending-limit", "100", "--suspend-at-limit")
    banner = page.locator(".banners p")
    stack.run("ledger", "credit", customer.name, "82", "--why", "setup", "--charge")
    customer.sign_in(page, "account/cost")
    expect(banner).to_contain_text("80 % of this month's spending limit. At the limit, your servers are stopped.")
    expect(page.locator(".gauge.warn")).to_be_visible()
    assert_presentable(page)

    stack.run("ledger", "credit", customer.name, "18", "--why", "support", "--charge")
    page.reload()
    expect(banner).to_have_count(1)
    expect(banner).to_contain_text("spending limit, so your account is suspended")

    stack.run("customers", "set", customer.name, "--no-suspend-at-limit")
    customer.sign_in(page, "create")
    expect(banner).to_contain_text("so you cannot order more")
    expect(page.locator(".checkout")).to_contain_text("€")
    expect(page.get_by_role("button", name="Create server")).to_be_disabled()
    link(page, "Servers").first.click()
    expect(page.get_by_role("main")).to_contain_text("Your servers will appear here.")


def test_staff_set_a_limit_that_the_customer_sees_and_terminate_the_account(stack, customer, page):
    customer.order("web")
    stack.run("ledger", "credit", customer.name, "120", "--why", "setup", "--charge")
    sign_in(page, stack, view=f"customers?name={customer.name}")
    main, console = page.get_by_role("main"), page.url
    button(page, "Set a limit…").click()
    assert_accessible(page)
    submit(page, "Save", {"Limit in EUR a month": "100"})
    expect(main).to_contain_text("The spending limit is reached.")
    assert "100.00 EUR a month; reached" in stack.run("customers", "show", customer.name).stdout

    customer.sign_in(page)
    expect(page.get_by_role("status").first).to_contain_text("You have reached this month's spending limit")
    link(page, "View your costs").click()
    expect(main).to_contain_text("of €100.00")
    assert_presentable(page)

    page.goto(console)
    more(page, "Close the account")
    button(page, "Terminate…").click()
    submit(page, "Terminate", {f"Type {customer.name} to confirm": customer.name})
    expect(main).to_contain_text("the account was terminated")
    stack.run("customers", "terminate", customer.name, "--yes", "--wait")
    assert stack.client.get(f"/v1/customers/{customer.name}")["held"]["instances"] == 0
    expect(main).to_contain_text("The account is terminated.")
    expect(customer.sign_in(page).locator(".banners")).to_contain_text("Your account is terminated")
