"""The portal's dedicated servers. This stack has no BMC; tests/unit/api/test_machine_bmcs.py has the API's side."""

import base64

import pytest
from playwright.sync_api import expect

from tests.e2e.console.steps import button, link, submit
from tests.e2e.portal.conftest import assert_presentable

pytestmark = [pytest.mark.foreign, pytest.mark.long]

OUTPUT = ["\x1b[2JBooting <b>", "\r\nlogin:"]


def answer_as_with_a_bmc(route):
    """A console's output comes in two pages."""
    offset = int(route.request.url.partition("from_offset=")[2] or 0)
    pieces = [{"data_base64": base64.b64encode(one.encode()).decode()} for one in OUTPUT[offset : offset + 1]]
    route.fulfill(json={"request_id": "1", "state": "succeeded", "output": pieces, "next_offset": offset + len(pieces)})


def test_a_rented_server_shows_its_price_power_and_console(stack, customer, page):
    stack.client.patch("/v1/prices", {"machines": {"epyc": "199"}})
    machine = {"name": "r7-01", "mac": "02:00:00:00:00:01", "labels": {"plan": "epyc"}}
    stack.client.post("/v1/machines", {"machines": [machine]})
    stack.client.post("/v1/machine-confirmations", {"machines": ["r7-01"], "tenant": customer.name})
    customer.sign_in(page)
    link(page, "Dedicated servers").click()
    expect(link(page, "GPUs")).to_have_count(0)
    expect(page.get_by_role("row", name="r7-01")).to_contain_text("Frankfurt")
    assert_presentable(page)
    link(page, "r7-01").click()
    main, dialog = page.get_by_role("main"), page.get_by_role("dialog")
    expect(main).to_contain_text("€199.00 a month")
    button(page, "Restart…").click()
    button(dialog, "Restart").click()
    expect(dialog.get_by_role("alert")).to_contain_text("under maintenance or unreachable")
    assert_presentable(page)

    for path in ("power", "console", "requests/*"):
        page.route(f"**/v1/servers/r7-01/{path}", answer_as_with_a_bmc)
    with page.expect_request("**/power") as sent:
        submit(page, "Restart")
    assert sent.value.post_data_json == {"action": "cycle"}
    button(page, "Watch").click()
    expect(main).to_contain_text("The console is closed")
    page.reload()
    expect(main).to_contain_text("Your request is done")
    expect(main.locator("pre")).to_have_text("Booting <b>\nlogin:")
    assert_presentable(page)
