"""The portal's GPUs: booking with the charge first, using, extending and ending."""

import re

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import until
from tests.e2e.console.steps import button, headline, link, submit
from tests.e2e.portal.conftest import assert_presentable

pytestmark = [pytest.mark.foreign, pytest.mark.long]

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def _free_gpus(stack):
    yield
    for booking in list(stack.client.pages("/v1/bookings")):
        stack.client.post(f"/v1/bookings/{booking['booking_id']}/end", {})
    until(lambda: not stack.client.get("/v1/bookings")["items"], what="all bookings ended")


def test_a_customer_books_at_the_price_shown_extends_and_ends(new_customer, page):
    customer = new_customer("--quota", "gpus=8")
    customer.sign_in(page)
    link(page, "GPUs").click()
    button(page, "Book GPUs…").click()
    dialog = page.get_by_role("dialog")
    count, total = dialog.get_by_label("GPUs per machine"), dialog.locator(".total b")
    count.fill("5")
    expect(dialog.get_by_role("alert")).to_contain_text("sold out")
    expect(button(dialog, "Book")).to_be_disabled()
    count.fill("3")
    expect(total).to_have_text("€30.00")
    expect(dialog).to_contain_text("Free at that time")
    assert_presentable(page)
    submit(page, "Book")
    main = page.get_by_role("main")
    expect(main).to_contain_text("Active")
    [booking] = customer.client.pages("/v1/bookings")
    expect(link(main, "Create a server")).to_have_attribute("href", f"/portal/create?booking={booking['booking_id']}")
    expect(main).not_to_contain_text(re.compile("docker|systemd|slice"))
    assert_presentable(page)

    button(page, "Extend…").click()
    expect(total).to_have_text(re.compile(r"€7\.[3-5]\d"))  # an hour, to the whole minute
    button(dialog, "By 1 day").click()
    expect(total).to_have_text(re.compile(r"€(179\.[89]\d|180\.00)"))
    assert_presentable(page)
    submit(page, "Extend")
    ends_at = customer.client.get(f"/v1/bookings/{booking['booking_id']}")["ends_at"]
    assert ends_at > booking["ends_at"]

    link(main, "GPUs").click()
    button(page, "Book GPUs…").click()
    count.fill("2")
    expect(dialog).to_contain_text("These GPUs are taken at that time")
    expect(total).to_have_text("€20.00")
    assert_presentable(page)
    dialog.get_by_role("button", name="Book from").click()
    expect(headline(page)).to_contain_text("2 \N{MULTIPLICATION SIGN} ")
    assert customer.client.get("/v1/bookings", state="booked")["items"][0]["starts_at"] == ends_at
    button(page, "Cancel booking…").click()
    submit(page, "Cancel booking", {"Type 2, the number of its GPUs, to confirm": "2"})
    expect(main).to_contain_text("Cancelled")

    link(main, "GPUs").click()
    expect(page.locator("tbody tr")).to_have_count(1)
    assert_presentable(page)
    page.locator("tbody a").click()
    button(page, "End booking…").click()
    submit(page, "End booking", {"Type 3, the number of its GPUs, to confirm": "3"})
    expect(main).to_contain_text("This booking is over")


def test_without_self_service_a_customer_only_sees_its_own_bookings(stack, new_customer, page):
    customer, other = new_customer(), new_customer()
    _, foreign = (
        stack.client.post("/v1/bookings", {"gpus": 1, "duration_ms": HOUR_MS, "owner": one.name, "over_quota": True})
        for one in (customer, other)
    )
    refused = []
    page.on("response", lambda answer: answer.status >= 400 and "/v1/" in answer.url and refused.append(answer.url))
    customer.sign_in(page, self_service=False)
    link(page, "GPUs").click()
    page.locator("tbody a").click()
    expect(page.get_by_role("main")).to_contain_text("We set these GPUs up for you")
    expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)
    assert_presentable(page)
    assert refused == []
    page.goto(f"{stack.ready['api']}/portal/gpus/{foreign['booking_id']}")
    expect(page.get_by_role("main")).to_contain_text("This booking does not exist")
    assert_presentable(page)


def test_the_form_opens_on_a_location_with_free_gpus(new_customer, page):
    customer = new_customer("--quota", "gpus=8")
    [site] = customer.client.get("/v1/booking-sites")["items"]
    sites = {"items": [site | {"site": "empty", "title": "Empty"}, site], "next": None}
    page.route("**/v1/booking-sites*", lambda route: route.fulfill(json=sites))
    button(customer.sign_in(page, "gpus"), "Book GPUs…").click()
    expect(page.get_by_role("dialog").get_by_label("Location")).to_have_value(site["site"])
