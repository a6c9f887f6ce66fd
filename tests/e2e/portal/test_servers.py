"""The list of a customer's servers."""

import pytest
from playwright.sync_api import expect

from tests.e2e.console.steps import enter, link
from tests.e2e.portal.conftest import assert_presentable

pytestmark = pytest.mark.foreign

MARKUP = "<img src=x onerror=alert(1)>"


def test_an_empty_account_leads_to_an_order_and_the_list_follows_its_servers(customer, signed_in):
    page, names = signed_in, signed_in.locator("tbody .name")
    expect(link(page, "Create your first server")).to_have_attribute("href", "/portal/create")

    web = customer.order("web", labels={"env": "live"})
    customer.order("db", title=MARKUP, labels={"env": "test", "note": MARKUP})
    expect(names).to_have_text([MARKUP, "web"])
    row = page.get_by_role("row", name="web")
    for text in ("Running", web["addresses"][0], "Debian 13", "Frankfurt", "small"):
        expect(row).to_contain_text(text)
    assert_presentable(page)

    page.get_by_role("searchbox").fill(f"DEBIAN {web['addresses'][1]}")
    expect(names).to_have_text(["web"])
    page.get_by_label("Label", exact=True).select_option("env=test")
    enter(link(page, "Show all servers"))
    link(page, f"note={MARKUP}").click()
    page.reload()
    expect(names).to_have_text([MARKUP])
    expect(page.get_by_role("search")).to_contain_text("1 of 2 servers")


@pytest.mark.long
def test_the_list_reads_every_page_and_fits_a_phone(customer, page):
    servers = [customer.order(name, title=name * 200, labels={"k" * 100: "v" * 200}) for name in "abc"]
    page.route("**/v1/instances?*", lambda route: route.continue_(url=route.request.url.replace("=500", "=2")))
    page.set_viewport_size({"width": 390, "height": 800})
    page.emulate_media(color_scheme="dark")
    page.goto(customer.link())
    expect(page.locator("tbody tr")).to_have_count(3)
    customer.client.post(f"/v1/instances/{servers[2]['instance_id']}/stop", {})
    expect(page.locator("tbody .badge").first).to_have_text("Off")
    assert_presentable(page)


@pytest.mark.long
@pytest.mark.parametrize(
    ("rights", "links"), [({"role": "viewer"}, []), ({"self_service": False}, ["Go to the client area"])]
)
def test_a_customer_who_may_not_order_here_is_offered_no_order(customer, page, rights, links):
    customer.sign_in(page, **rights)
    expect(page.get_by_role("main")).to_contain_text("will appear here")
    expect(page.get_by_role("main").get_by_role("link")).to_have_text(links)
    assert_presentable(page)


def test_an_idle_page_hardly_polls_and_a_hidden_one_not_at_all(customer, page):
    server = customer.order("web")
    page.clock.install()
    customer.sign_in(page, f"servers/{server['instance_id']}/delete")
    # The answers come at once, so that only the page's clock decides how many requests there are.
    page.evaluate(
        """async () => {
          const { read } = await import(new URL("../api.js", document.scripts[0].src)), real = fetch;
          window.polls = 0;
          window.fetch = (path, options) => path === "/probe"
            ? (polls++, { ok: true, status: 204, headers: new Headers() })
            : real(path, options);
          setInterval(() => read("/probe", 1_000), 1_000);
        }"""
    )

    def polls_in(duration):
        page.evaluate("polls = 0")
        page.clock.run_for(duration)
        return page.evaluate("polls")

    page.clock.pause_at(page.evaluate("Date.now() / 1000 + 600"))
    assert polls_in("01:00") == 2
    page.keyboard.press("Shift")
    assert polls_in("05") == 5
    page.evaluate("void Object.defineProperty(document, 'hidden', { value: true })")
    assert polls_in("01:00") == 0
