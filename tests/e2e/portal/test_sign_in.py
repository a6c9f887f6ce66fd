"""The ways into the portal and out of it, and the brand on them."""

import pytest
from playwright.sync_api import expect

from tests.e2e.console.steps import button, close_button, headline, link
from tests.e2e.portal.conftest import BRAND, SHOP_URL, assert_presentable

pytestmark = pytest.mark.foreign


def test_a_link_works_once_and_signing_out_leads_back_to_the_shop(stack, customer, page):
    # Behind a proxy that publishes only the portal and the API.
    page.route("**/console/**", lambda route: route.abort())
    address = customer.link(person="Kim")
    page.goto(address)
    expect(page).to_have_title(f"Servers · {BRAND}")
    assert "link=" not in page.url
    expect(page.get_by_role("banner")).to_contain_text("Kim")

    button(page, "Sign out").click()
    expect(headline(page)).to_have_text("You are signed out")
    expect(link(page, "Go to the client area")).to_have_attribute("href", SHOP_URL)
    page.goto(address)
    expect(page.get_by_role("alert")).to_contain_text("used already")
    assert "admin" not in page.locator("body").text_content()
    assert_presentable(page)

    page.goto(f"{stack.ready['api']}/portal/logo")
    page.goto(f"{stack.ready['api']}/portal/")
    assert page.evaluate("localStorage.getItem('logo')") is None


@pytest.mark.long
def test_a_token_signs_in_again_when_a_session_has_ended(stack, customer, signed_in):
    page = signed_in
    stack.run("api-tokens", "revoke", f"link+operator+self-service:{customer.name}")
    expect(page.get_by_role("dialog")).to_contain_text("Your session has ended")
    page.get_by_text("Use an API token").click()
    page.get_by_label("API token").fill("wrong")
    button(page, "Sign in").click()
    expect(page.get_by_role("alert")).to_contain_text("not known")
    assert_presentable(page)
    page.get_by_label("API token").fill(customer.token)
    button(page, "Sign in").click()
    expect(page.get_by_role("dialog")).to_have_count(0)
    expect(headline(page)).to_have_text("Servers")


@pytest.mark.long
def test_only_a_link_to_another_account_asks_first(customer, new_customer, signed_in):
    page, other = signed_in, new_customer()
    used = customer.link(person="Kim")
    page.goto(used)
    expect(page.get_by_role("banner")).to_contain_text("Kim")
    page.goto(used)
    expect(page.get_by_role("dialog")).to_contain_text("You are still signed in")

    page.goto(other.link())
    expect(page.get_by_role("dialog")).to_contain_text(f"This link is for the account {other.name}")
    assert_presentable(page)
    close_button(page).click()
    page.reload()
    expect(page.get_by_role("banner")).to_contain_text("Kim")
    page.goto(other.link())
    button(page, "Switch").click()
    expect(page.get_by_role("banner")).to_contain_text(other.name)


@pytest.mark.long
def test_customers_are_led_from_the_console_to_the_portal_and_staff_the_other_way(stack, customer, new_page):
    api, server = stack.ready["api"], customer.order("web")["instance_id"]
    page = new_page()
    page.goto(customer.link().replace("/portal/", "/console/"))
    expect(page).to_have_title(f"Servers · {BRAND}")
    for bookmark, view in (
        (f"instances/{server}?tab=backups", f"servers/{server}"),
        (f"screen?instance={server}", f"servers/{server}/console"),
    ):
        page.goto(f"{api}/console/{bookmark}", wait_until="commit")
        expect(page).to_have_url(f"{api}/portal/{view}")

    # Staff who have looked at a customer's portal can still sign in, and keep both sessions.
    page.goto(f"{api}/console/")
    page.get_by_label("API token").fill(stack.ready["operator_token"])
    button(page, "Sign in").click()
    expect(button(page, "Sign out")).to_be_visible()
    page.goto(f"{api}/portal/")
    expect(link(page, "web")).to_be_visible()

    for token, begin, end in (
        (customer.token, f"console/instances/{server}", f"portal/servers/{server}"),
        (stack.ready["operator_token"], "portal/", "console/"),
    ):
        fresh = new_page()
        fresh.goto(f"{api}/{begin}#token={token}", wait_until="commit")
        expect(fresh).to_have_url(f"{api}/{end}")
        expect(button(fresh, "Sign out")).to_be_visible()
        fresh.close()
