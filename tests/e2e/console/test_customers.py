"""The console of a provider with customers."""

import sys

import pytest
from playwright.sync_api import expect

from bettercompute.client import ApiError, Client
from tests.e2e.conftest import dev_stack
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, close_button, expect_vm, headline, link, more, run_as_command, show, submit

pytestmark = pytest.mark.foreign

MARKUP = "<img src=x onerror=alert(1)>"
# The product compares traffic with its allowance once a minute.
WATCHFUL = """
from bettercompute.cli.better_compute import main
from bettercompute.controllers.ledger import TrafficController
TrafficController.interval_ms = 2_000
main()
"""


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--runtime", "files", "--gpus", "2", program=(sys.executable, "-c", WATCHFUL)) as running:
        running.run("plans", "add", "large", "--vcpus", "2", "--memory", "2GiB", "--hourly", "72")
        yield running


@pytest.mark.long
def test_a_provider_sets_up_a_customer_orders_for_it_and_opens_its_portal(stack, page):
    sign_in(page, stack, view="plans?tab=prices")
    dialog, main = page.get_by_role("dialog"), page.get_by_role("main")
    button(page, "Change the prices…").click()
    dialog.get_by_label("Backups, GiB a month").fill("1,500")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("write 1500 or 1.500")
    submit(page, "Save", {"Backups, GiB a month": "0.01", "GPUs an hour, by model": "2.50"})
    button(page, "Add a plan…").click()
    assert_accessible(page)
    submit(page, "Add", {"Name": "small", "EUR an hour": "36"})
    expect(page.get_by_role("row", name="small")).to_contain_text("€36.00 an hour")
    link(page, "Customers").click()
    button(page, "Add a customer…").click()
    for plan in ("small", "large"):
        dialog.get_by_label(f"May order {plan}").check()
    assert_accessible(page)
    submit(page, "Add", {"Name": "acme", "Instances": "1"})

    button(page, "Create an instance…").click()
    expect(dialog).to_contain_text("€36.00 an hour")
    submit(page, "Create", {"Name": "web"})
    expect_vm(page, "web", "Running")
    more(page, "Change plan…")
    dialog.get_by_label("Plan").select_option("large")
    submit(page, "Change")
    expect(main).to_contain_text("2 vCPUs")
    stack.run("ledger", "credit", "acme", "2.50", "--why", MARKUP)
    show(page, "customers?name=acme")
    link(page, "Cost").click()
    for text in ("Plan small1 vCPU", "Plan large2 vCPUs", MARKUP):
        expect(page.get_by_role("table")).to_contain_text(text)
    assert_accessible(page)
    more(page, "Create a sign-in link…")
    submit(page, "Create link")
    expect(dialog.locator("code")).to_contain_text("/portal/#link=")
    close_button(dialog).click()

    link(page, "Customers").click()
    button(page.get_by_role("row", name="acme"), "Open the portal…").click()
    with page.context.expect_page() as opened:
        submit(page, "Open")
    expect(headline(opened.value)).to_have_text("Servers")
    session = opened.value.evaluate("localStorage.getItem('portal.session')")
    with Client(stack.ready["api"], token=session) as client, pytest.raises(ApiError, match="only looks"):
        client.instances.stop("web")
    page.reload()
    expect(headline(page)).to_have_text("Customers")


@pytest.mark.long
def test_a_location_gets_a_title_and_a_plan_its_locations_and_optional_backups(stack, page):
    stack.run("backup-plans", "add", "nightly", "--at", "02:00 UTC", "--keep-daily", "7")
    stack.run("plans", "add", "local", "--site", "default")
    sign_in(page, stack, view="plans?tab=locations")
    dialog, row = page.get_by_role("dialog"), page.get_by_role("row", name="local")
    button(page, "Set title…").click()
    submit(page, "Save", {"Title": MARKUP})
    expect(page.get_by_role("row", name="default")).to_contain_text(MARKUP)

    show(page, "plans")
    button(row, "Change…").click()
    dialog.get_by_label("Optional backups").select_option("nightly")
    assert_accessible(page)
    submit(page, "Save", {"Backups, EUR a month": "1.50"})
    expect(row).to_contain_text("defaultnightly for €1.50 a month")
    button(row, "Change…").click()
    dialog.get_by_label(MARKUP).uncheck()
    dialog.get_by_label("Optional backups").select_option("")
    run_as_command(stack, dialog)
    plan = stack.client.get("/v1/plans/local")
    assert (plan["sites"], plan["optional_backup_plan"], plan["backups_monthly"]) == ([], "", None)


def test_a_provider_sees_a_customers_traffic_throttle_and_overrides(stack, page):
    # A simulated guest sends a byte in each millisecond. On the first of a month it gets the whole allowance.
    stack.run("plans", "add", "slow", "--monthly", "5", "--traffic", "1B", "--throttle", "10Mbit")
    stack.run("customers", "add", "busy", "--plans", "slow", "--quota", "gpus=1", "--book-ahead", "7d")
    order = ("--plan", "slow", "--image", "demo", "--owner", "busy", "--cpu-limit", "50%", "--wait")
    stack.run("instances", "create", "talker", *order)
    provider = sign_in(page, stack, view="customers")
    link(provider, "busy").click()
    link(provider, "Quotas").click()
    for text in ("7d", "can hold volumes without a quota or a price"):
        expect(provider.get_by_role("main")).to_contain_text(text)
    assert_accessible(provider)
    link(provider.get_by_role("main"), "Overview").click()
    link(provider, "talker").click()
    expect(provider.get_by_role("main")).to_contain_text("Differs from plan")

    stack.run("instances", "restart", "talker", "--wait")  # the report after a change has the guest's traffic
    expect(provider.get_by_role("main")).to_contain_text("limited to 10 Mbit/s", timeout=180_000)
    expect(provider.get_by_role("main")).to_contain_text("in its customer's pool, resets on 1 ")
    more(provider, "Reset traffic…")
    submit(provider, "Reset")
    assert "traffic-reset" in stack.run("audit", "--json").stdout
    show(provider, "customers?name=busy&tab=cost")
    expect(provider.get_by_role("main")).to_contain_text("Included traffic")


@pytest.mark.long
def test_a_provider_suspends_credits_and_removes_a_customer(stack, page):
    sign_in(page, stack, view="customers")
    button(page, "Add a customer…").click()
    page.get_by_role("dialog").get_by_label("Name").fill("org/zeta")
    run_as_command(stack, page.get_by_role("dialog"))
    link(page, "org/zeta").click()
    more(page, "Suspend…")
    submit(page, "Suspend", {"Reason": MARKUP})
    expect(page.get_by_role("main")).to_contain_text(MARKUP)
    more(page, "Credit…")
    submit(page, "Credit", {"Amount in EUR": "1.005", "Reason": "outage"})
    expect(page.get_by_role("main")).to_contain_text("-€1.01 this month")
    assert_accessible(page)
    link(page, "Close the account").click()
    button(page, "Remove…").click()
    submit(page, "Remove")
    expect(headline(page)).to_have_text("Customers")
