"""The portal never shows a server as healthier than it is."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from tests.e2e.console.steps import PHONE, execute, link, row
from tests.e2e.portal.conftest import assert_presentable

pytestmark = [pytest.mark.foreign, pytest.mark.long]


def test_a_null_route_shows_in_every_list_of_the_server(stack, customer, page):
    customer.client.post("/v1/private-networks", {"name": "backend", "range": "10.0.0.0/24"})
    customer.client.post("/v1/firewalls", {"name": "front", "rules": [{"rule": "tcp/22"}]})
    address = customer.order("web", join=["backend"], firewalls=["front"])["addresses"][0]
    stack.client.post("/v1/address-blocks", {"address": address, "reason": "spam"})
    page.set_viewport_size(PHONE)
    for view in ("?find=null-routed", "networks", "firewalls/front"):
        customer.sign_in(page, view)
        expect(row(page, "web").locator(".badge.bad")).to_have_text("Null-routed")
        expect(page.locator(".badge.good")).to_have_count(0)
        assert_presentable(page)
    link(page, "web").click()
    expect(page.get_by_role("main")).to_contain_text(f"We have blocked {address}")
    expect(row(page, "Public IPv4")).to_contain_text("Null-routed")
    stack.client.post("/v1/address-blocks/lift", {"address": address})
    expect(page.locator(".page-head .badge")).to_have_text("Running")


def test_a_paid_change_that_waits_is_announced_with_its_restart(stack, customer, page):
    stack.run("plans", "add", "vast", "--vcpus", "2", "--memory", "4TiB", "--disk", "20GiB", "--network", "public")
    path = f"/v1/instances/{customer.order('web')['instance_id']}"
    stack.client.patch(path, {"shop_billed": True})
    stack.client.patch(f"{path}/order", {"plan": "vast"})
    main = customer.sign_in(page).get_by_role("main")
    expect(row(page, "web").locator(".badge")).to_have_text(["Running", "Change delayed"])
    link(page, "web").click()
    expect(main).to_contain_text(re.compile("upgrade or order change is delayed.*may restart once"))
    assert_presentable(page)
    stack.client.post(f"{path}/order/cancel", {})
    expect(main).not_to_contain_text("delayed")


def test_what_a_host_reports_replaces_the_green_state(customer, page):
    server = customer.order("web")
    shown = {}
    page.route("**/v1/instances?*", lambda route: route.fulfill(json={"items": [server | shown], "next": None}))
    customer.sign_in(page)
    waiting = {"state": "waiting", "since": None, "may_restart": False}
    for fields, badges in (
        ({"reason": "guest-frozen"}, ["Frozen"]),
        ({"reason": "pool-unreachable"}, ["Storage offline"]),
        ({"reason": "snapshot-pause"}, ["Paused"]),
        ({"host_away_since": server["created_at"], "pending_change": waiting}, ["Host offline", "Change pending"]),
        ({"state": "stopped", "blocks": [{"prefix": "198.18.0.9/32"}]}, ["Off", "Null-routed"]),
    ):
        shown.clear()
        shown.update(fields)
        expect(page.locator("tbody .badge")).to_have_text(badges)
    page.unroute_all(behavior="wait")


def test_an_outage_that_spans_two_months_shows_once_in_the_activity(stack, customer, page):
    key = customer.order("web")["instance_id"]
    month = datetime.now(UTC).replace(day=1, hour=0, minute=0, second=0, microsecond=0)
    execute(
        stack,
        "INSERT INTO outages VALUES ($1, $1, $2, '', 'node-1', 'host-reboot', $3, $4)",
        *(key, customer.name, month - timedelta(minutes=5), month + timedelta(seconds=1)),
    )
    customer.sign_in(page, "servers/web/activity")
    expect(row(page, "Its host restarted")).to_contain_text("5 minutes")
    assert_presentable(page)
