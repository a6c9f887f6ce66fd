"""A customer connects its servers in the portal, and is shown the step that is needed inside them."""

import pytest
from playwright.sync_api import expect

from tests.e2e.console.steps import PHONE, button, close_button, link, row, submit
from tests.e2e.portal.conftest import SHOP_URL, assert_presentable

pytestmark = pytest.mark.foreign


@pytest.mark.long
def test_joining_a_private_network_shows_the_step_inside_the_server(customer, page):
    customer.order("web")
    customer.sign_in(page, "networks")
    page.set_viewport_size(PHONE)
    dialog = page.get_by_role("dialog")

    button(page, "Create a private network…").click()
    expect(dialog).to_contain_text("€")
    dialog.get_by_label("firewalls inside this network").check()
    submit(page, "Create network", {"Name": "backend"})
    button(page, "Connect a server…").click()
    expect(dialog).to_contain_text("web restarts now")
    submit(page, "Connect and restart", {"IP address": "10.0.0.5"})
    [nic] = customer.client.get("/v1/instances/web")["private_networks"]
    for text in (nic["mac_address"], "ip address add 10.0.0.5/24", "mtu 1350"):
        expect(dialog).to_contain_text(text)
    assert_presentable(page)
    close_button(dialog).click()
    expect(row(page, "web")).to_contain_text("10.0.0.5")
    assert_presentable(page)
    assert page.get_by_role("main").evaluate("(main) => main.scrollWidth <= main.clientWidth")

    link(page, "web").click()
    button(row(page, "backend"), "Set up…").click()
    expect(dialog).to_contain_text("ip address add 10.0.0.5/24")
    close_button(dialog).click()
    button(page, "Firewall…").click()
    submit(page, "Save", {"Additional IP addresses": "10.0.0.100"})
    [nic] = customer.client.get("/v1/instances/web")["private_networks"]
    assert (nic["filtered"], nic["allowed_addresses"]) == (True, ["10.0.0.100/32"])
    button(page, "Disconnect…").click()
    submit(page, "Disconnect and restart")
    link(page.get_by_role("main"), "Networks").click()
    button(page, "Remove IP range…").click()
    submit(page, "Remove IP range")
    expect(page.get_by_text("No IP range yet")).to_be_visible()
    expect(button(page, "Connect a server…")).to_have_count(0)
    button(page, "Set IP range…").click()
    submit(page, "Set IP range", {"IP range": "10.7.0.0/24"})
    expect(page.get_by_text("10.7.0.0/24 · 0 servers")).to_be_visible()
    button(page, "Delete network…").click()
    submit(page, "Delete network")
    expect(page.get_by_text("No private networks yet")).to_be_visible()


@pytest.mark.long
def test_a_floating_ip_is_ordered_at_its_price_and_moves_between_servers(customer, page):
    customer.order("db")
    own_address = customer.order("web")["addresses"][0]
    customer.sign_in(page, "networks/floating-ips")
    dialog = page.get_by_role("dialog")

    button(page, "Order a floating IP…").click()
    expect(dialog).to_contain_text("€1.50 a month")
    assert_presentable(page)
    dialog.get_by_role("combobox", name="For server").select_option(label="web")
    with page.expect_request(lambda request: request.method == "POST" and request.url.endswith("/addresses")) as sent:
        submit(page, "Order floating IP", {"Name": "shop-ip"})
    assert sent.value.post_data_json["for_instance"] == customer.client.get("/v1/instances/web")["instance_id"]
    address = customer.client.get("/v1/addresses/shop-ip")["address"]
    for name in ("db", "web"):
        button(page, "Assign…").click()
        expect(dialog.get_by_role("combobox", name="Server").locator(":checked")).to_have_text(name)
        assert_presentable(page)
        submit(page, "Assign")
        expect(dialog).to_contain_text(f"ip address add {address}/32 dev eth0")
        close_button(dialog).click()
        expect(row(page, "shop-ip")).to_contain_text(f"Assigned{name}")
    button(page, "Edit…").click()
    submit(page, "Save", {"Name": "Shop.example.com."})
    expect(row(page, "shop-ip")).to_contain_text("shop.example.com")
    assert_presentable(page)

    link(page, "web").click()
    button(page.get_by_role("row").filter(has=button(page, f"Copy {own_address}")), "Edit…").click()
    submit(page, "Save", {"Name": "web.example.com"})
    assert customer.client.get(f"/v1/reverse-dns/{own_address}")["name"] == "web.example.com"
    button(row(page, "shop-ip"), "Set up…").click()
    dialog.get_by_role("combobox").select_option("netplan")
    expect(dialog).to_contain_text(f'addresses: ["{address}/32"]')
    assert_presentable(page)
    close_button(dialog).click()
    assert_presentable(page)
    button(page, "Unassign…").click()
    submit(page, "Unassign")
    button(page, "Assign…").click()
    dialog.get_by_role("checkbox", name="one-to-one NAT").check()
    assert_presentable(page)
    submit(page, "Assign")
    expect(row(page, "shop-ip")).to_contain_text("nothing to set up")
    expect(dialog).to_have_count(0)
    button(page, "Unassign…").click()
    submit(page, "Unassign")
    link(page, "Floating IPs").click()
    button(page, "Delete…").click()
    submit(page, "Delete floating IP")
    expect(page.get_by_text("No floating IPs yet")).to_be_visible()


@pytest.mark.long
def test_the_extra_addresses_of_a_shops_server_are_its_own(stack, customer, page):
    path = f"/v1/instances/{customer.order('web')['instance_id']}"
    stack.client.patch(path, {"shop_billed": True})
    stack.client.patch(f"{path}/order", {"extra_addresses": 2})
    address = customer.client.get(path)["floating_addresses"][0]["address"]
    main, dialog = customer.sign_in(page, "servers/web/networking").get_by_role("main"), page.get_by_role("dialog")
    extra = page.get_by_role("row").filter(has=button(page, f"Copy {address}"))
    expect(extra).to_contain_text("Extra public IPv4")
    button(extra, "Edit…").click()
    submit(page, "Save", {"Name": "mail.example.com"})
    expect(extra).to_contain_text("mail.example.com")
    page.get_by_text("If you add or cancel").click()
    expect(main).not_to_contain_text("order-")
    expect(button(page, "Unassign…")).to_have_count(0)
    assert_presentable(page)
    button(extra, "Set up…").click()
    dialog.get_by_role("combobox").select_option("netplan")
    expect(dialog).to_contain_text(f"60-extra-{address}.yaml")
    close_button(dialog).click()
    link(page, "Floating IPs").click()
    expect(main).to_contain_text("No floating IPs yet")

    customer.sign_in(page, "servers/web")
    expect(main).to_contain_text("This system was given no SSH key")
    expect(main).not_to_contain_text("ssh ")
    stack.client.patch(f"{path}/order", {"suspended": True})
    expect(main).to_contain_text("Check for an unpaid invoice")
    expect(link(main, "the client area").first).to_have_attribute("href", SHOP_URL)


@pytest.mark.long
def test_behind_nat_a_port_is_forwarded(stack, new_customer, page):
    stack.run("capacity", "ports", "node-1", "--address", "192.0.2.10", "--range", "20000-29999")
    stack.run("plans", "add", "nat", "--vcpus", "1", "--memory", "1GiB", "--monthly", "2")
    customer = new_customer("--plans", "nat", "--quota", "ports=2")
    customer.order("db", plan="nat")
    customer.sign_in(page, "servers/db/networking")
    dialog = page.get_by_role("dialog")

    button(page, "Open a port…").click()
    dialog.get_by_label("Port", exact=True).fill("22")
    expect(dialog).to_contain_text("Forwarded port")
    assert_presentable(page)
    submit(page, "Forward port", {"Public port": "20022"})
    expect(row(page, "192.0.2.10:20022")).to_contain_text("SSH (22)")
    assert_presentable(page)

    button(page, "Turn on…").click()
    submit(page, "Turn DHCP on")
    button(page, "Block…").click()
    dialog.get_by_label("Close SSH anyway").check()
    submit(page, "Block SSH")
    expect(page.get_by_role("main").get_by_text("No ports")).to_be_visible()
    button(page, "Remove…").click()
    submit(page, "Stop forwarding")
    server = customer.client.get("/v1/instances/db")
    assert (server["ports"], server["dhcp"], server["ssh_host_only"]) == ([], True, True)


@pytest.mark.long
def test_a_name_may_be_any_text(customer, page):
    main = customer.sign_in(page, "firewalls").get_by_role("main")
    button(page, "Create a firewall…").click()
    submit(page, "Create firewall", {"Name": "Web Server"})
    expect(main).to_contain_text("Web Server")
    link(page, "Networks").click()
    button(page, "Create a private network…").click()
    submit(page, "Create network", {"Name": "My Network"})
    expect(main).to_contain_text("My Network")

    customer.sign_in(page, "account/tokens")
    button(page, "Create a token…").click()
    page.get_by_role("dialog").get_by_label("Name").fill("My CI token für Bücher")
    expect(page.get_by_role("dialog")).to_contain_text("It will be called my-ci-token-fur-bucher")
    assert_presentable(page)
    submit(page, "Create token")
    expect(main).to_contain_text("my-ci-token-fur-bucher")


@pytest.mark.long
def test_staff_create_a_server_with_an_extra_address_which_its_activity_names(stack, customer):
    order = ("--image", "demo", "--plan", "small", "--owner", customer.name)
    stack.run("instances", "create", "extra", *order, "--extra-addresses", "1")
    [extra] = customer.client.get("/v1/instances/extra")["floating_addresses"]
    assert f"extra IP address {extra['address']}" in str(customer.client.get("/v1/instances/extra/activity"))
