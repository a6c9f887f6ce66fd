"""The staff connects a customer's instances, and the customer's script fails an address over."""

import json
import re

import pytest
from playwright.sync_api import expect

from bettercompute.client import ApiError, Client
from tests.e2e.conftest import dev_stack
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, close_button, link, run_as_command, show, submit, tab

pytestmark = pytest.mark.foreign

SETUP = """
networks add public --range 203.0.113.10-203.0.113.50
plans add small --vcpus 1 --memory 1GiB --network public
customers add acme --plans small --quota networks=2,floating=1,ports=2
capacity ports node-1 --address 192.0.2.10 --range 20000-29999
instances create web --image demo --owner acme --plan small --node node-2 --wait 1m
instances create db --image demo --owner acme --node node-1 --wait 1m
"""


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--runtime", "files", "--nodes", "2") as running:
        for line in SETUP.strip().splitlines():
            running.run(*line.split())
        yield running


@pytest.mark.long
def test_the_staff_connects_instances_and_a_script_moves_an_address(stack, page):
    made = stack.run(
        "api-tokens", "create", "acme", "--role", "operator", "--owner", "acme", "--self-service", "--json"
    )
    token = json.loads(made.stdout)["token"]
    sign_in(page, stack, view="networks?owner=acme")
    picture, dialog = page.get_by_role("table", name="networks of the instances"), page.get_by_role("dialog")
    web, db = (picture.get_by_role("row").filter(has=page.get_by_role("link", name=name)) for name in ("web", "db"))

    button(page, "Add a private network…").click()
    submit(page, "Add", {"Name": "backend"})
    expect(picture).to_contain_text("10.0.0.0/24")
    for row, ports, address in ((web, "", "10.0.0.1/24"), (db, "tcp/22", "10.0.0.2/24")):
        button(row, "Connect…").click()
        dialog.get_by_label("Connected to backend").check()
        expect(dialog).to_contain_text("The VM is restarted")
        submit(page, "Save", {"Forwarded ports, for a VM behind NAT": ports})
        expect(dialog).to_contain_text(
            re.compile(rf"in the guest, give the NIC [0-9a-f:]{{17}} the IP address {address}")
        )
        close_button(dialog).click()
    expect(web).to_contain_text("10.0.0.1")
    expect(db).to_contain_text("192.0.2.10:20000 to tcp/22")
    button(page, "Add a floating IP…").click()
    dialog.get_by_role("combobox", name="Must work on the host of").select_option(label="web")
    with page.expect_request(lambda request: request.method == "POST" and request.url.endswith("/addresses")) as sent:
        submit(page, "Add", {"Name": "shop-ip"})
    assert sent.value.post_data_json["for_instance"]
    button(page, "Assign…").click()
    dialog.get_by_role("combobox").select_option(label="web")
    submit(page, "Assign")
    expect(web).to_contain_text("203.0.113.12 floating")
    names = page.get_by_role("row").filter(has=button(page, "Reverse DNS…")).filter(has_text="203.0.113.12")
    button(names, "Reverse DNS…").click()
    submit(page, "Save", {"Name": "Shop.example.com."})
    expect(names).to_contain_text("shop.example.com")
    assert_accessible(page)
    page.set_viewport_size({"width": 390, "height": 800})
    assert picture.evaluate("({ parentElement: box }) => box.scrollWidth <= box.clientWidth")
    page.set_viewport_size({"width": 1440, "height": 900})

    with Client(stack.ready["api"], token=token) as client:
        assert client.addresses.assign("shop-ip", "db", wait="1m").instance_name == "db"
        with pytest.raises(ApiError, match="quota floating"):
            client.addresses.add("more")
    expect(db).to_contain_text("203.0.113.12 floating")
    with Client(stack.ready["api"], token=stack.ready["operator_token"]) as client:
        assert [one.instance_name for one in client.addresses.history("203.0.113.12")] == ["db", "web"]
        assert client.capacity.ports("node-1").ports_used == 1

    show(page, "networks")
    link(page, "acme").click()
    button(page, "Unassign…").click()
    run_as_command(stack, page.get_by_role("dialog"))
    expect(page.get_by_text("unassigned")).to_be_visible()
    link(page, "web").click()
    tab(page, "Networking")
    button(page, "Reverse DNS…").click()
    submit(page, "Save", {"Name": "web.example.com"})
    expect(page.get_by_text("web.example.com")).to_be_visible()
    show(page, "networks")
    assert_accessible(page)


@pytest.mark.long
def test_a_virtual_mac_address_is_shown_and_so_is_a_vm_on_the_wrong_host(stack, page):
    address, mac_address = "198.51.100.7", "02:00:00:a1:b2:c3"
    stack.run("mac-addresses", "set", address, mac_address, "--node", "node-1", "--network", "rented")
    stack.run("instances", "create", "mail", "--image", "demo", "--network", "rented", "--wait", "1m")
    sign_in(page, stack, view="networks")
    row = page.get_by_role("row").filter(has_text=mac_address)
    link(row, "mail").click()
    tab(page, "Networking")
    expect(page.get_by_role("row", name=address)).to_contain_text(f"Virtual MAC {mac_address} on node-1")
    stack.run("mac-addresses", "set", address, "--node", "node-2", check=False)
    expect(page.get_by_text(f"The upstream may drop the packets of {address}")).to_be_visible()
    show(page, "networks")
    expect(row).to_contain_text("on node-2, and instance mail is on node-1")
    assert_accessible(page)
