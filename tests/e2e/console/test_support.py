"""Support's first steps, with only the console: what needs attention, which VM is in trouble, and an abuse report."""

from __future__ import annotations

import re
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import dev_stack, until
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, execute, headline, link, running, show, submit

pytestmark = [pytest.mark.foreign, pytest.mark.long]

TITLE = "<b>Wayne</b> Enterprises"


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "1", "--runtime", "files") as made:
        made.client.post("/v1/networks", {"name": "public", "ranges": ["203.0.113.10-203.0.113.50"]})
        made.client.post("/v1/customers", {"name": "shop1-7", "title": TITLE})
        yield made


def test_an_open_list_learns_of_a_null_route_and_a_blocked_change_and_the_overview_leads_there(stack, page):
    vm = running(stack, "cave", owner="shop1-7", network="public")
    running(stack, "other")
    sign_in(page, stack, view="instances")
    page.get_by_label("find").fill("wayne</b> enter")
    row = page.get_by_role("row", name="cave")
    expect(row).to_contain_text(f"Running{TITLE}")
    expect(page.get_by_role("row", name="other")).to_have_count(0)

    stack.client.post("/v1/address-blocks", {"address": vm["addresses"][0], "reason": "spam"})
    expect(row.locator(".badge")).to_have_text(["Null-routed"])
    stack.client.patch("/v1/instances/cave/order", {"extra_disk_bytes": 1 << 30})  # it has no plan
    expect(row.locator(".badge")).to_have_text(["Null-routed", "Change blocked"])
    page.get_by_label("find").fill("")
    link(page, "Change blocked: 1").click()
    expect(page.get_by_role("main")).to_contain_text("1 of 2 instances")
    assert_accessible(page)

    button(page, "Search").click()
    page.keyboard.type("Wayne")
    expect(page.get_by_role("dialog").get_by_role("link")).to_contain_text(["Null-routed", TITLE])
    page.keyboard.press("Escape")

    for view in ("health", ""):
        show(page, view)
        line = page.get_by_role("listitem").filter(has_text=f"A paid change of cave of {TITLE} is blocked")
        expect(line).to_contain_text("has no plan")
        assert_accessible(page)
    link(line, "Open the instance").click()
    expect(headline(page)).to_contain_text("cave")

    show(page, "instances")
    expect(row).to_contain_text("Change blocked")
    stack.client.post("/v1/instances/cave/order/cancel", {})
    expect(row.locator(".badge")).to_have_text(["Null-routed"])


def test_the_overview_leads_to_a_customer_at_its_limit_and_to_a_host_that_has_failed_its_check(stack, page):
    stack.client.post("/v1/customers", {"name": "shop1-8", "title": "Big Spender"})
    execute(stack, "UPDATE customers SET spending_percent = 100 WHERE name = 'shop1-8'")
    execute(
        stack,
        "INSERT INTO host_checks VALUES ('node-1', 'c', 'me', now(), $1, now())",
        '{"checks": [{"name": "boot", "outcome": "failed", "message": "no boot"}]}',
    )
    sign_in(page, stack, view="")
    lines = page.get_by_role("listitem")
    host = link(lines.filter(has_text="Host node-1 has failed its last check"), "Open the host")
    expect(host).to_have_attribute("href", re.compile("^/console/nodes/node-1"))
    link(lines.filter(has_text="Big Spender has reached its spending limit"), "Open the customer").click()
    expect(page).to_have_url(re.compile("customers.name=shop1-8"))


def test_an_abuse_report_leads_to_who_had_the_address_then(stack, page):
    sender = running(stack, "sender", owner="shop1-7", network="public")
    address, reported_at = sender["addresses"][0], datetime.now(UTC).isoformat(timespec="seconds")
    stack.client.delete(f"/v1/instances/{sender['instance_id']}")
    until(lambda: stack.client.get("/v1/address-history", address=address)["items"][0]["until"], what="the release")
    mailer = running(stack, "mailer", owner="shop1-7", network="public")
    execute(
        stack,
        "INSERT INTO nat_uses VALUES "
        "(DEFAULT, 'a', 1, '192.0.2.10', true, 32768, 33279, $1, 'mailer', 'shop1-7', 'node-9', now())",
        mailer["instance_id"],
    )
    sign_in(page, stack, view="")
    button(page, "Trace an abuse report…").click()
    dialog = page.get_by_role("dialog")
    box, uses = dialog.get_by_label("IP address"), dialog.get_by_role("listitem")
    expect(dialog).to_contain_text("For an abuse report")

    box.fill(f"{address}:25")
    for time, says in (("2020-01-01 10:00 +0100", "No VM is known"), ("01/02/2020", "is not a time")):
        dialog.get_by_label("Time of the report").fill(time)
        expect(dialog).to_contain_text(says)
    dialog.get_by_label("Time of the report").fill("")
    box.fill(f"{address}:25 {reported_at}")
    expect(uses).to_have_text([re.compile(f"^senderDeletedCustomer: {TITLE}")])
    expect(link(uses, TITLE)).to_have_attribute("href", "/console/customers?name=shop1-7")

    for text, says in (("[2001:db8::1]:25", "No VM is known"), ("192.0.2.10:70000", "A port is from 1 to 65535")):
        box.fill(text)
        expect(dialog).to_contain_text(says)
    box.fill("192.0.2.10:33012")
    expect(uses).to_contain_text(["the host itself may be the sender"])
    expect(uses).not_to_contain_text("Null-route")
    assert_accessible(page)
    box.fill(f"{mailer['addresses'][0]}:25")
    button(uses, "Null-route…").click()
    submit(page, "Null-route", {"Reason": "spam"})
    page.keyboard.press("Control+k")
    box.fill(mailer["addresses"][0])
    expect(uses.locator(".badge").first).to_have_text("Null-routed")
    button(uses, "Block outbound ports…").click()
    submit(page, "Save", {"Blocked outbound": "tcp/25", "Reason": "spam"})
    assert stack.client.get("/v1/instances/mailer")["deny_out"] == ["tcp/25"]

    show(page, "nodes")
    page.keyboard.press("Control+k")
    box.fill(f"{stack.client.get('/v1/nodes/node-1')['host']['address']}:33012")
    expect(dialog).to_contain_text("It is the address of a host")
    link(dialog, "node-1 Node").click()
    expect(headline(page)).to_contain_text("node-1")
