"""Staff block and replace IP addresses, transfer a VM, undelete a disk and set up a shop, without the command line."""

from contextlib import closing

import pytest
from playwright.sync_api import expect

from bettercompute.cli.client import ApiClient
from tests.e2e.conftest import until
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, close_button, expect_vm, link, more, run_as_command, running, show, submit
from tests.e2e.portal.conftest import branded_stack

pytestmark = [pytest.mark.foreign, pytest.mark.long]


@pytest.fixture(scope="module")
def stack(tmp_path_factory):
    with branded_stack(tmp_path_factory.mktemp("urgent"), "--pool", "fast") as started:
        for name in ("acme", "whmcs-7"):
            started.client.post("/v1/customers", {"name": name})
        yield started


def test_an_address_is_blocked_unblocked_and_replaced(stack, page):
    made = running(stack, "mail", plan="small", owner="acme")
    (ipv4, ipv6), view = made["addresses"], f"instances/{made['instance_id']}?tab=networking"
    sign_in(page, stack, view=view)
    dialog, rows = page.get_by_role("dialog"), {one: page.get_by_role("row", name=one) for one in (ipv4, ipv6)}
    for address, row in rows.items():
        button(row, "Null-route…").click()
        submit(page, "Null-route", {"Reason": "UDP flood", "Duration": "2h"})
        expect(button(row, "Lift null route…")).to_be_visible()
        assert stack.client.get(f"/v1/address-blocks/{address}")["until"]
    assert_accessible(page)
    expect_vm(page, "mail", "Null-routed")
    button(page.locator(".notice", has_text=ipv6.partition("::")[0]), "Lift null route…").click()
    run_as_command(stack, dialog)
    show(page, "networks")
    row = page.get_by_role("row", name=f"{ipv4} Null-routed mail UDP flood")
    expect(row).to_be_visible()
    assert_accessible(page)
    button(row, "Lift null route…").click()
    submit(page, "Lift")
    expect(page.get_by_text("Null routes", exact=True)).to_have_count(0)

    show(page, view)
    button(rows[ipv4], "Replace…").click()
    dialog.get_by_label("Retire").check()
    button(dialog, "Copy as command").click()
    expect(dialog).to_contain_text("--retire --ipv4 --restart")
    assert_accessible(page)
    submit(page, "Replace")
    new_ipv4, same_ipv6 = stack.client.get("/v1/instances/mail")["addresses"]
    assert new_ipv4 != ipv4
    assert same_ipv6 == ipv6


def test_a_shop_gets_a_token_and_adopts_a_vm(stack, page):
    made = running(stack, "web", plan="small", owner="acme")
    dialog = sign_in(page, stack, view="settings").get_by_role("dialog")
    button(page, "New token…").click()
    dialog.get_by_label("Role").select_option("shop")
    assert_accessible(page)
    submit(page, "Create", {"Name": "whmcs", "Its customers' names begin with": "whmcs-"})
    close_button(dialog).click()
    expect(page.get_by_role("row", name="whmcs shop")).to_contain_text("The customers whmcs-*")

    show(page, f"instances/{made['instance_id']}")
    more(page, "Transfer…")
    dialog.get_by_label("To the customer").fill("whmcs-7")
    button(dialog, "Copy as command").click()
    expect(dialog).to_contain_text("--to whmcs-7")
    assert_accessible(page)
    submit(page, "Transfer", {"Order reference": "vps-1042"})
    assert stack.client.get("/v1/instances/web")["reference"] == "vps-1042"
    expect(link(page, "whmcs-7")).to_have_attribute("href", "/console/customers?name=whmcs-7")


def test_a_plan_in_a_pool_is_sold_by_its_title_and_its_disk_is_undeleted(stack, page):
    dialog = sign_in(page, stack, view="plans").get_by_role("dialog")
    button(page, "Add a plan…").click()
    dialog.get_by_label("Storage pool").select_option("fast")
    assert_accessible(page)
    submit(page, "Add", {"Name": "ha-1", "Title": "Always on"})
    button(page.get_by_role("row", name="in the pool fast"), "Change…").click()
    dialog.get_by_label("Description").fill("Survives a <host's> failure")
    run_as_command(stack, dialog)
    stack.client.patch("/v1/customers/acme", {"plans": ["small", "ha-1"]})
    made = running(stack, "db", plan="ha-1", owner="acme")

    url = stack.client.post("/v1/customers/acme/links", {"self_service": True})["url"]
    page.goto(url.replace("/portal/#", "/portal/create#"))
    page.get_by_role("radio", name="Always on Survives a <host's> failure").check()
    assert_accessible(page)
    page.goto(f"{stack.ready['api']}/portal/servers/{made['instance_id']}")
    expect(page.get_by_text("Plan Always on")).to_be_visible()
    page.goto(f"{stack.ready['api']}/console/events")
    session = page.evaluate("localStorage.getItem('portal.session')")
    with closing(ApiClient(address=stack.ready["api"], token=session)) as customer:
        customer.post("/v1/volumes", {"name": "data", "size_bytes": 1 << 30, "instance": "db"})
    expect(page.get_by_role("main")).to_contain_text("acme (in the portal) asked to")

    show(page, "customers?name=acme")
    button(page, "Change…").click()
    submit(page, "Save", {"Title": "Acme Ltd"})
    show(page, "customers")
    expect(page.get_by_role("row", name="Acme Ltd acme")).to_be_visible()

    stack.client.delete("/v1/instances/db")
    until(lambda: any(one["deleted_at"] for one in stack.client.pages("/v1/deleted-disks")), what="a deleted disk")
    show(page, "storage?tab=volumes")
    button(page, "Undelete…").click()
    assert_accessible(page)
    submit(page, "Undelete", {"Name of the volume": "rescued"})
    expect(page.get_by_role("row", name="rescued Acme Ltd")).to_contain_text("Detached")
