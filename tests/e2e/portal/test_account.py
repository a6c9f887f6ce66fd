"""The portal's Account: SSH keys, API tokens, backups, quotas and the cost."""

import csv
import re
from datetime import UTC, datetime
from decimal import Decimal

import httpx
import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import until
from tests.e2e.console.steps import button, close_button, enter, link, submit
from tests.e2e.portal.conftest import FORBIDDEN, assert_presentable
from tests.unit.cli.ssh_key_samples import KEY, PRIVATE, RFC_4716

pytestmark = pytest.mark.foreign

MARKUP = "<img src=x onerror=alert(1)>"


def choose_file(dialog, content):
    dialog.get_by_label("Or choose its .pub file").set_input_files({"name": "id", "mimeType": "", "buffer": content})


@pytest.mark.long
def test_keys_are_pasted_or_chosen_and_a_private_one_is_never_sent(customer, page):
    sent = []
    page.on("request", lambda request: request.url.endswith("/v1/ssh-keys") and sent.append(request.post_data_json))
    customer.sign_in(page, "account", self_service=False)
    expect(page.get_by_role("navigation", name="tabs").get_by_role("link")).to_have_text(["SSH keys"])
    enter(button(page, "Add an SSH key…"))
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Public key").fill(PRIVATE)
    expect(dialog.get_by_role("alert")).to_contain_text("This is a private key")
    expect(dialog.get_by_label("Public key")).to_have_value("")
    dialog.get_by_label("Public key").fill(PRIVATE.splitlines()[3])
    button(dialog, "Add key").click()
    expect(dialog.get_by_role("alert")).to_contain_text("This is not a public key")
    choose_file(dialog, PRIVATE.encode("utf-16"))
    expect(dialog).to_contain_text("This is a private key")
    assert sent == []

    submit(page, "Add key", {"Public key": KEY, "Key name": MARKUP})
    button(page, "Add an SSH key…").click()
    choose_file(dialog, RFC_4716.encode("utf-16"))
    dialog.get_by_text("How to make a key").click()
    assert_presentable(page)
    submit(page, "Add key")
    expect(page.locator("tbody b")).to_have_text([MARKUP, "my laptop"])
    assert_presentable(page)
    button(page.get_by_role("row", name=MARKUP), "Remove…").click()
    submit(page, "Remove key")
    assert [one["name"] for one in customer.client.pages("/v1/ssh-keys")] == ["my laptop"]


@pytest.mark.long
def test_a_token_works_until_it_is_revoked_and_links_are_signed_out(stack, customer, page, new_page):
    viewer = customer.sign_in(new_page(), "account", role="viewer")
    expect(viewer.get_by_role("navigation", name="tabs").get_by_role("link")).to_have_text(
        ["SSH keys", "Spread groups", "Backups", "Quotas", "Cost"]
    )
    expect(viewer.get_by_role("main").get_by_role("button")).to_have_count(0)
    customer.sign_in(page, "account/tokens")
    button(page, "Create a token…").click()
    page.get_by_role("radio", name="Read only").check()
    assert_presentable(page)
    submit(page, "Create token", {"Name": "deploy"})
    headers = {"authorization": "Bearer " + page.get_by_role("dialog").locator("code").first.inner_text()}
    assert_presentable(page)
    close_button(page).click()
    assert httpx.get(f"{stack.ready['api']}/v1/me", headers=headers).json()["role"] == "viewer"
    expect(page.locator("tbody b")).to_have_text([f"{customer.name}-ops", "deploy"])
    assert_presentable(page)

    button(page.get_by_role("row", name="deploy"), "Revoke…").click()
    submit(page, "Revoke token")
    assert httpx.get(f"{stack.ready['api']}/v1/me", headers=headers).status_code == 401
    button(page, "Sign out everywhere…").click()
    submit(page, "Sign out everywhere")
    for one in (page, viewer):
        expect(one.locator(".over")).to_be_visible()
    assert customer.client.get("/v1/account")["name"] == customer.name


@pytest.mark.long
def test_a_clouds_yaml_is_downloaded_and_its_token_ends_with_the_links(stack, customer, page):
    customer.sign_in(page, "account/tokens")
    button(page, "Download clouds.yaml…").click()
    expect(page.get_by_role("dialog")).to_contain_text("also ends if you sign out everywhere")
    page.get_by_label("Valid for").select_option(label="30 days")
    assert_presentable(page)
    with page.expect_download() as download:
        button(page, "Create and download").click()
    text = download.value.path().read_text()
    assert download.value.suggested_filename == "clouds.yaml"
    assert f'auth_url: "{stack.ready["api"]}/openstack/identity/v3"' in text
    assert not FORBIDDEN.search(text)
    expires_at = datetime.fromisoformat(re.search(r"expires at (\S+Z)", text)[1])
    assert (expires_at - datetime.now(UTC)).days == 29
    headers = {"x-auth-token": re.search(r'secret: "(.*)"', text)[1]}
    servers = f"{stack.ready['api']}/openstack/compute/v2.1/servers"
    assert httpx.get(servers, headers=headers).json() == {"servers": []}
    expect(page.get_by_role("dialog")).to_contain_text(f"export OS_CLOUD='{customer.name}'")
    assert_presentable(page)
    close_button(page).click()

    expect(page.locator("tbody b")).to_have_text([f"{customer.name}-ops", "openstack"])
    button(page, "Sign out everywhere…").click()
    expect(page.get_by_role("dialog")).to_contain_text("revoked too: openstack")
    assert_presentable(page)
    submit(page, "Sign out everywhere")
    expect(page.locator(".over")).to_be_visible()
    assert httpx.get(servers, headers=headers).status_code == 401


@pytest.mark.long
def test_quotas_and_the_cost_by_server_which_is_also_a_csv_file(stack, customer, page):
    title = '=HYPERLINK("x"), Zürich'
    server = customer.order("web", title=title)
    stack.client.post("/v1/ledger/credits", {"owner": customer.name, "amount": "2.50", "why": "outage"})
    stack.client.patch(f"/v1/customers/{customer.name}", {"title": "Acme Ltd"})
    customer.client.post("/v1/addresses", {"name": "ip-1", "title": "Shop's IP"})
    customer.sign_in(page, "account/quotas")
    expect(page.locator(".page-head")).to_contain_text("Acme Ltd")
    expect(page.locator(".usage").first).to_have_text("Servers1 of 10")
    assert_presentable(page)

    link(page, "Cost").click()
    row = page.get_by_role("listitem").filter(has_text=title)
    row.locator("summary").click()
    expect(row).to_contain_text("€0.008 per hour, at most €5.00 a month")
    expect(link(row, f"Go to {title}")).to_have_attribute("href", f"/portal/servers/{server['instance_id']}")
    expect(page.get_by_role("listitem").filter(has_text="outage")).to_contain_text("-€2.50")
    expect(page.get_by_role("listitem").filter(has_text="Floating IP")).to_contain_text("Shop's IP")
    expect(page.get_by_role("main")).to_contain_text("Included traffic")
    expect(page.get_by_role("main")).not_to_contain_text("rounded")
    assert_presentable(page)
    with page.expect_download() as download:
        button(page, "Download CSV").click()
    assert re.fullmatch(r"cost-\d{4}-\d\d\.csv", download.value.suggested_filename)
    rows = list(csv.DictReader(download.value.path().read_text("utf-8-sig").splitlines()))
    assert {one["for"]: one["title"] for one in rows if one["name"] == "web"}["Plan small"] == f"'{title}"
    assert Decimal("-2.50") < sum(Decimal(one["amount"]) for one in rows) < Decimal("-2.49")
    link(page, "Previous month").click()
    expect(page.get_by_role("main")).to_contain_text("No charges in this month")


@pytest.mark.long
def test_the_backup_of_a_deleted_server_is_found_and_deleted(customer, page):
    server = customer.order("web")
    path = f"/v1/instances/{server['instance_id']}"
    customer.client.post(f"{path}/backup", {"title": MARKUP})
    until(lambda: customer.client.get(path)["workflow"]["state"] == "succeeded", what="the backup")
    customer.client.delete(path)
    customer.sign_in(page, "account/backups")
    page.locator("summary").filter(has_text="web").click()
    expect(page.get_by_role("row", name=MARKUP)).to_be_visible()
    assert_presentable(page)
    button(page, "Delete…").click()
    submit(page, "Delete")
    expect(page.get_by_role("main")).to_contain_text("No backups")
