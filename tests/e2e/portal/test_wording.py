"""The portal writes money and dates as its reader's browser does, and the API's refusals in its own words."""

import re

import pytest
from playwright.sync_api import expect

from tests.e2e.console.steps import button, link

pytestmark = [pytest.mark.foreign, pytest.mark.long]


@pytest.mark.parametrize(
    ("locale", "prices", "created"),
    [
        ("de-DE", "5,00 € a month or 0,008 € an hour IPv4: + 1,50 € a month", r" \d{1,2}\. \S+ \d\d:\d\d$"),
        (
            "en-US",
            "€5.00 a month or €0.008 an hour IPv4: + €1.50 a month",
            r" [A-Z][a-z]{2} \d{1,2} \d{1,2}:\d\d\s[AP]M$",
        ),
    ],
)
def test_money_and_dates_follow_the_browsers_locale(customer, new_page, locale, prices, created):
    customer.order("web")
    page = customer.sign_in(new_page(locale), "create")
    expect(page.locator(".plans .price").first).to_have_text(prices)
    customer.sign_in(page, "servers/web")
    expect(page.locator("dt:text-is('Created') + dd")).to_have_text(re.compile(created))


def test_a_refusal_is_a_sentence_about_servers_in_which_names_stay(customer, page):
    customer.sign_in(page, "networks")
    button(page, "Create a private network…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Name").fill("backend")
    detail = "an instance has 'my instance': instance instance, instance-2 and 3 instances use it"
    page.route("**/v1/private-networks", lambda route: route.fulfill(status=409, json={"detail": detail}))
    button(dialog, "Create network").click()
    expect(dialog.get_by_role("alert")).to_have_text(
        "A server has 'my instance': server instance, instance-2 and 3 servers use it."
    )


def test_a_view_whose_script_does_not_arrive_offers_a_reload(signed_in):
    signed_in.route("**/firewalls_page.js", lambda route: route.abort(), times=1)
    link(signed_in, "Firewalls").click()
    button(signed_in, "Reload").click()
    expect(signed_in.get_by_role("main")).to_contain_text("No firewalls yet")
