"""The portal's reinstall and rescue give a system the login that the customer has chosen, and no other."""

import pytest
from playwright.sync_api import expect

from tests.e2e.console.steps import button, close_button, link, submit
from tests.e2e.portal.conftest import assert_presentable
from tests.unit.cli.ssh_key_samples import KEY, OTHER

pytestmark = [pytest.mark.foreign, pytest.mark.long]


def test_a_password_replaces_the_key_unless_the_server_is_protected(customer, page):
    server = customer.order("web", ssh_keys=[KEY], delete_protection=True)
    main = customer.sign_in(page, f"servers/{server['instance_id']}/reinstall").get_by_role("main")
    expect(main).to_contain_text("first turn off its delete protection")
    expect(button(page, "Reinstall…")).to_have_count(0)

    customer.client.patch("/v1/instances/web", {"delete_protection": False})
    page.reload()
    page.get_by_role("radio", name="Password").check()
    button(page, "Generate").click()
    button(page, "Reinstall…").click()
    expect(page.get_by_role("dialog")).to_contain_text("No earlier SSH key")
    assert_presentable(page)
    submit(page, "Reinstall", {"Type web to confirm": "web"})
    link(main, "Overview").click()
    expect(main).to_contain_text(f"ssh root@{server['addresses'][0]}")
    assert not customer.client.get("/v1/instances/web")["has_ssh_keys"]


def test_a_rescue_takes_a_key_and_says_how_to_mount_the_disk(stack, customer, page):
    image = {"url": "https://images.invalid/tools", "sha256": "c" * 64, "format": "raw", "default_user": "alma"}
    stack.client.post("/v1/images", image | {"name": f"tools-{customer.name}", "owner": customer.name})
    server, dialog = customer.order("web"), page.get_by_role("dialog")
    main = customer.sign_in(page, f"servers/{server['instance_id']}/rescue").get_by_role("main")
    button(page, "Boot a rescue system…").click()
    dialog.get_by_role("combobox", name="Rescue system").select_option(f"tools-{customer.name}")
    dialog.get_by_role("combobox", name="SSH key").select_option(label="Paste another key")
    expect(dialog).to_contain_text("The monthly price stays the same")
    expect(dialog).not_to_contain_text("€")
    assert_presentable(page)
    submit(page, "Boot the rescue system", {"Public key": OTHER})
    expect(dialog).to_contain_text("Your SSH key logs in as alma")
    close_button(dialog).click()
    link(main, "Overview").click()
    for line in ("ssh alma@", "mount /dev/vdb1"):
        expect(main).to_contain_text(line)
    assert_presentable(page)
