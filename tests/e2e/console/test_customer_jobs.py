"""Support explains a bill, credits an outage, manages volumes and networks and closes an account, in the console."""

from urllib.parse import urljoin

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import dev_stack, until
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, execute, headline, link, more, run_as_command, running, show, submit

pytestmark = [pytest.mark.foreign, pytest.mark.long]

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--runtime", "files", "--pool", "fast") as started:
        started.run("plans", "add", "small", "--hourly", "36")
        started.run("plans", "add", "shared", "--hourly", "72", "--pool", "fast")
        yield started


def add_customer(stack, name, **fields):
    stack.client.post("/v1/customers", {"name": name, "quotas": {"networks": 2}, **fields})


def row(page, name):
    return page.get_by_role("row", name=name)


def test_a_customer_is_found_its_bill_explained_and_its_outage_credited(stack, page):
    add_customer(stack, "shop1-7", title=f"Müller {MARKUP}")
    add_customer(stack, "other")
    made = running(stack, "vps-1", title="Web shop", plan="small", owner="shop1-7", reference="order-1")
    stack.client.post("/v1/volumes", {"name": "data", "title": "Invoices", "size_bytes": 1 << 30, "owner": "shop1-7"})
    outage = (
        "INSERT INTO outages VALUES ('o', $1, 'shop1-7', '', 'node-1', 'host-reboot', now() - interval '1s', now())"
    )
    execute(stack, outage, made["instance_id"])

    main = sign_in(page, stack, view="customers").get_by_role("main")
    main.get_by_role("textbox").fill("müller")
    expect(link(page, "other")).to_have_count(0)
    link(page, f"Müller {MARKUP}").click()
    expect(headline(page)).to_have_text(f"Müller {MARKUP}")
    expect(row(page, "Web shop")).to_contain_text("Running")
    stack.client.patch("/v1/instances/vps-1/order", {"plan": "not-added-yet"})
    expect(main).to_contain_text("A paid change of vps-1 is blocked")
    expect(link(page, "Review the change")).to_have_attribute("href", f"/console/instances/{made['instance_id']}")
    assert_accessible(page)

    link(page, "Cost").click()
    expect(link(page, "Web shop")).to_have_attribute("href", f"/console/instances/{made['instance_id']}")
    expect(row(page, "Plan small")).to_contain_text("Covered by order-1")
    expect(row(page, "Plan small")).to_contain_text("€36.00 per hour")
    expect(row(page, "Invoices")).to_be_visible()
    expect(row(page, "Volume")).to_contain_text("Not invoiced")
    assert_accessible(page)
    link(page, "Previous month").click()
    expect(main).to_contain_text("No charges in this month")
    link(page, "Next month").click()

    link(page, "Outages").click()
    button(row(page, "Host crashed or rebooted"), "Credit…").click()
    expect(page.get_by_role("dialog")).to_contain_text("Web shop was down for 1 s")
    submit(page, "Credit", {"Amount in EUR": "2.50"})
    expect(row(page, "Outage of vps-1")).to_contain_text("-€2.50")
    assert_accessible(page)


def test_a_volume_is_created_attached_grown_detached_and_deleted(stack, page):
    add_customer(stack, "stores", title="Stores Ltd")
    running(stack, "db", plan="shared", owner="stores")
    dialog, volume = sign_in(page, stack, view="customers?name=stores").get_by_role("dialog"), row(page, "archive")
    button(page, "Create a volume…").click()
    assert_accessible(page)
    submit(page, "Create", {"Name": "archive", "Size": "1GiB"})
    expect(volume).to_contain_text("Detached")
    button(volume, "Attach…").click()
    submit(page, "Attach")
    expect(volume).to_contain_text("Attached")
    button(volume, "Grow…").click()
    dialog.get_by_label("New size").fill("2GiB")
    run_as_command(stack, dialog)
    expect(volume).to_contain_text("2 GiBAttached")

    show(page, "storage?tab=volumes")
    expect(volume).to_contain_text("Stores Ltd")
    button(volume, "Detach…").click()
    submit(page, "Detach")
    button(volume, "Delete…").click()
    submit(page, "Delete volume")
    expect(button(volume, "Undelete…")).to_be_visible()
    assert_accessible(page)


def test_a_pool_is_added_and_changed_and_a_plan_gets_limits(stack, page):
    dialog = sign_in(page, stack, view="storage").get_by_role("dialog")
    agent = stack.client.get("/v1/pools/fast")["agents"][0]["node_id"]
    button(page, "Add a pool…").click()
    assert_accessible(page)
    fields = {"Name": "cold", "Existing RBD pool in Ceph": "cold", "Storage agents": agent, "Size to sell": "1TiB"}
    submit(page, "Add", fields)
    button(row(page, "cold"), "Change…").click()
    submit(page, "Save", {"Size to sell": "2TiB"})
    expect(row(page, "cold")).to_contain_text("of 2 TiB")
    stack.client.delete("/v1/pools/cold")

    show(page, "plans")
    button(page, "Add a plan…").click()
    dialog.get_by_text("GPUs and limits").click()
    submit(page, "Add", {"Name": "capped", "Bandwidth": "100Mbit", "Disk IOPS": "500"})
    assert stack.client.get("/v1/plans/capped")["bandwidth_bits_per_second"] == 10**8
    button(row(page, "capped"), "Change…").click()
    dialog.get_by_text("GPUs and limits").click()
    for label, text in {"Bandwidth": "", "Disk IOPS": "", "CPU limit": "50%"}.items():
        dialog.get_by_label(label).fill(text)
    run_as_command(stack, dialog)
    plan = stack.client.get("/v1/plans/capped")
    assert (plan["bandwidth_bits_per_second"], plan["disk_iops"], plan["cpu_percent"]) == (0, 0, 50)


def test_a_network_shows_what_holds_it_and_is_deleted(stack, page):
    add_customer(stack, "wired")
    for noun, fields in (
        ("private-networks", {"name": "backend", "range": "10.0.0.0/24"}),
        ("routers", {"name": "way-out", "network": "backend"}),
        ("reserved-addresses", {"network": "backend", "address": "10.0.0.9"}),
    ):
        stack.client.post(f"/v1/{noun}", {**fields, "owner": "wired"})
    running(stack, "app", owner="wired", join=["backend"])
    dialog = sign_in(page, stack, view="customers?name=wired&tab=networks").get_by_role("dialog")
    button(row(page, "way-out"), "Detach…").click()
    submit(page, "Detach router")
    button(row(page, "way-out Detached"), "Delete…").click()
    submit(page, "Delete router")
    expect(row(page, "way-out")).to_have_count(0)

    button(row(page, "backend 10.0.0.0/24 1"), "Delete…").click()
    expect(dialog).to_contain_text("10.0.0.9")
    expect(button(dialog, "Delete network")).to_be_disabled()
    assert_accessible(page)
    button(dialog, "Disconnect…").click()
    submit(page, "Disconnect")
    until(lambda: stack.client.get("/v1/instances/app")["confirmed"], what="the host's confirmation")
    submit(page, "Delete network")
    expect(page.get_by_text("No private networks.")).to_be_visible()
    assert stack.client.get("/v1/reserved-addresses?owner=wired")["items"] == []


def test_an_account_with_a_protected_vm_and_a_backup_is_closed(stack, page):
    add_customer(stack, "leaving")
    running(stack, "precious", plan="small", owner="leaving", protected=True)
    stack.run("instances", "backup", "precious", "--name", "last", "--over-quota", "--wait")
    main, confirmed = (
        sign_in(page, stack, view="customers?name=leaving").get_by_role("main"),
        {"Type leaving to confirm": "leaving"},
    )
    more(page, "Close the account")
    expect(main).to_contain_text("precious is protected from deletion")
    assert_accessible(page)
    button(page, "Remove protection…").click()
    submit(page, "Remove protection")
    button(page, "Terminate…").click()
    submit(page, "Terminate", confirmed)
    expect(row(page, "precious")).to_have_count(0)
    expect(main).to_contain_text("Not empty yet")
    button(row(page, "Backups"), "Delete all backups…").click()
    submit(page, "Delete backups", confirmed)
    button(page, "Remove…").click()
    submit(page, "Remove")
    expect(headline(page)).to_have_text("Customers")
    assert stack.client.get("/v1/customers?name=leaving")["items"] == []


def test_a_suspended_account_with_only_backups_is_terminated_and_then_reopened_in_two_steps(stack, page):
    token = stack.client.post("/v1/api-tokens", {"name": "web", "role": "shop", "customer_prefix": "web-"})["token"]
    add_customer(stack, "web-1", reference="cloud-1")
    running(stack, "gone", plan="small", owner="web-1")
    stack.run("instances", "backup", "gone", "--name", "kept", "--over-quota", "--wait")
    stack.run("instances", "delete", "gone", "--yes", "--wait")
    stack.run("customers", "suspend", "web-1")
    main = sign_in(page, stack, view="customers?name=web-1&tab=close-account").get_by_role("main")
    expect(row(page, "Backups")).to_be_visible()
    button(page, "Terminate…").click()
    submit(page, "Terminate", {"Type web-1 to confirm": "web-1"})
    expect(main).to_contain_text("Next backups expire")
    expect(button(page, "Terminate…")).to_be_visible()

    as_shop = {"authorization": f"Bearer {token}"}
    assert page.request.post(urljoin(page.url, "/v1/customers/web-1/terminate"), headers=as_shop).ok
    expect(main).to_contain_text("Its shop has terminated it too")
    button(main, "Resume…").first.click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("resume the account a second time")
    expect(dialog).not_to_contain_text("start again")
    submit(page, "Resume")
    expect(main).to_contain_text("lift that in the shop")
    button(main, "Resume…").first.click()
    expect(dialog).to_contain_text("start again")
    submit(page, "Resume")
    expect(main).not_to_contain_text("Next backups expire")
