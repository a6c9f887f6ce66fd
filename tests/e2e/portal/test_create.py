"""Creating a server in the portal. tests/instances/test_portal_totals.py compares its totals with the ledger."""

import hashlib
import re

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import until
from tests.e2e.console.steps import button, enter, headline, link, submit
from tests.e2e.portal.conftest import SHOP_URL, assert_presentable

pytestmark = pytest.mark.foreign

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8g laptop"
MARKUP = "<img src=x onerror=alert(1)> Büro"
QUOTES, ORDERS = "**/v1/quotes/order?*", "**/v1/instances"


def tile(page, group, text):
    return page.get_by_role("radiogroup", name=group).get_by_role("radio", name=re.compile(f"^{text}"))


def section(page, name):
    return page.locator(f"#order-{name}")


def total(page):
    return page.locator(".total")


def create(page):
    button(page, "Create server").click()


def servers(customer):
    return customer.client.get("/v1/instances")["items"]


def ordered(page, customer):
    """Wait for the page of the new server, and return that server."""
    page.wait_for_url("**/portal/servers/*")
    return customer.client.get(f"/v1/instances/{page.url.rpartition('/')[2]}")


def with_key(customer):
    customer.client.post("/v1/ssh-keys", {"public_key": KEY})
    return customer


def add_image(customer, name, **fields):
    """Only this customer sees it. A simulated host does not fetch its URL."""
    source = {"url": f"https://images.invalid/{name}", "sha256": hashlib.sha256(name.encode()).hexdigest()}
    name = f"{name}-{customer.name}"
    customer.stack.client.post("/v1/images", {"name": name, "owner": customer.name, "format": "raw"} | source | fields)
    return name


def test_a_first_order_needs_a_login_and_shows_its_whole_price(customer, page):
    customer.sign_in(page, "create")
    expect(total(page)).to_contain_text("€6.50 a month")
    expect(page.locator(".charges > div")).to_have_text(["Plan small€5.00", "Public IPv4 address€1.50"])
    expect(section(page, "firewall").get_by_text("all ports are open")).to_be_visible()
    create(page)
    expect(section(page, "login").get_by_role("alert")).to_be_focused()
    assert servers(customer) == []
    assert_presentable(page)

    button(page, "Add an SSH key…").click()
    submit(page, "Add key", {"Public key": KEY})
    expect(page.get_by_role("checkbox", name="laptop")).to_be_checked()
    button(page, "Create server").dblclick()
    server = ordered(page, customer)
    assert (server["name"], server["ssh_key_names"], server["ordered_site"]) == ("debian-1", ["laptop"], "default")
    assert len(servers(customer)) == 1


@pytest.mark.long
def test_every_section_reaches_the_server_and_the_next_order_takes_its_choices(customer, page):
    with_key(customer).sign_in(page, "create")
    tile(page, "System", "Ubuntu").check()
    tile(page, "Plan", "large").check()
    button(page, "Create a firewall…").click()
    submit(page, "Create firewall", {"Name": "ssh-only"})
    expect(section(page, "firewall")).not_to_contain_text("all ports are open")
    button(page, "Create a network…").click()
    submit(page, "Create network", {"Name": "backend"})
    page.get_by_label("Back up automatically, for €1.00 a month").check()
    button(page, "Add a disk").click()
    page.keyboard.type("x")
    create(page)
    expect(section(page, "volumes").get_by_role("alert")).to_contain_text("whole GiB")
    page.get_by_label("Size of disk 1").fill("25")
    page.get_by_text("Add user data").click()
    page.get_by_label("User data").fill("#cloud-config\npackages: [nginx]")
    page.get_by_label("Name", exact=True).fill(MARKUP)
    button(page, "Add a label").click()
    page.get_by_label("Key of label 1").fill("no=key")
    page.get_by_label("Value of label 1").fill(MARKUP)
    page.get_by_label("Value of label 1").press("Enter")
    expect(total(page)).to_contain_text("€13.50")
    create(page)
    expect(section(page, "name").get_by_role("alert")).to_contain_text("cannot be the key of a label")
    assert_presentable(page)
    page.get_by_label("Key of label 1").fill("team")
    with page.expect_request(ORDERS) as sent:
        create(page)
    server = ordered(page, customer)
    assert sent.value.post_data_json["user_data"]
    wanted = {"title": MARKUP, "labels": {"team": MARKUP}, "plan": "large", "image": "ubuntu-24.04", "backups": True}
    assert server.items() >= (wanted | {"allow": ["tcp/22"], "name": "img-src-x-onerror-alert-1-buro"}).items()
    assert [one["name"] for one in server["private_networks"]] == ["backend"]
    assert [one["size_bytes"] for one in server["volumes"]] == [25 << 30]

    page.goto(page.url.partition("servers/")[0] + "create")
    expect(total(page)).to_contain_text("€11.50")
    enter(button(page, "Create server"))
    second = ordered(page, customer)
    assert (second["name"], second["plan"], second["allow"]) == ("ubuntu-1", "large", ["tcp/22"])


@pytest.mark.long
def test_only_the_current_price_is_shown_and_ordered(stack, customer, page):
    plan = f"own-{customer.name}"
    stack.client.post("/v1/plans", {"name": plan, "monthly": "3", "memory_bytes": 2 << 30})
    stack.client.patch(f"/v1/customers/{customer.name}", {"plans": ["small", plan], "quotas": {"ports": 0}})
    with_key(customer).sign_in(page, "create")
    page.route(QUOTES, lambda _: None)  # no answer comes until the route is removed
    with page.expect_request(QUOTES):
        tile(page, "Plan", plan).check()
    expect(total(page)).not_to_contain_text("€")
    expect(button(page, "Create server")).to_be_disabled()
    expect(section(page, "firewall")).not_to_contain_text("all ports are open")  # it is behind NAT
    page.unroute(QUOTES)
    expect(total(page)).to_contain_text("€3.00")

    stack.client.patch(f"/v1/plans/{plan}", {"monthly": "4"})
    create(page)
    expect(page.get_by_role("alert")).to_contain_text("The price has just changed")
    expect(total(page)).to_contain_text("€4.00")
    assert servers(customer) == []
    create(page)
    assert ordered(page, customer)["plan"] == plan


@pytest.mark.long
def test_a_lost_answer_orders_once_also_over_a_reload(customer, page):
    with_key(customer).sign_in(page, "create")
    tile(page, "Log in with", "Password").check()
    page.get_by_label("Password of root").fill("correct horse")
    page.route(ORDERS, lambda route: route.abort())
    with page.expect_request(ORDERS) as first:
        create(page)
    expect(page.get_by_role("alert")).to_contain_text("got no answer")
    assert first.value.post_data_json["ssh_password"]
    assert "horse" not in page.evaluate("JSON.stringify([sessionStorage, localStorage])")
    page.unroute(ORDERS)
    page.reload()
    expect(page.get_by_role("alert")).to_contain_text("Your order of debian-1 got no answer")

    def overtaken(route):
        """The first request arrives after all, just before this one."""
        page.request.post(first.value.url, headers=first.value.headers, data=first.value.post_data)
        route.continue_()

    page.route(ORDERS, overtaken)
    page.get_by_label("Name", exact=True).fill("other")
    create(page)
    assert [ordered(page, customer)["name"]] == [one["name"] for one in servers(customer)] == ["debian-1"]

    page.unroute(ORDERS)
    page.route(ORDERS, lambda route: (route.fetch(), route.abort()))
    page.go_back()
    expect(page.get_by_label("Name", exact=True)).to_have_value("debian-2")
    create(page)
    expect(page.get_by_role("main")).to_contain_text("debian-2 has been created")
    page.reload()
    expect(link(page, "Open the server")).to_be_visible()
    assert_presentable(page)
    link(page, "Open the server").click()
    assert (ordered(page, customer)["name"], len(servers(customer))) == ("debian-2", 2)


@pytest.mark.long
def test_plans_say_why_they_cannot_be_ordered_and_a_phone_keeps_the_total_in_sight(stack, new_customer, page):
    customer = with_key(new_customer("--quota", "vcpus=3"))
    huge = f"huge-{customer.name}"
    stack.client.post("/v1/plans", {"name": huge, "memory_bytes": 1 << 40, "monthly": "900"})
    stack.client.patch(f"/v1/customers/{customer.name}", {"plans": ["small", "large", huge]})
    template = add_image(customer, "fat", disk_bytes=15 << 30)
    customer.sign_in(page, f"create?image={template}").set_viewport_size({"width": 390, "height": 844})
    expect(tile(page, "Plan", "small.*Too small: this system needs 15 GiB")).to_be_disabled()
    expect(tile(page, "Plan", "huge.*Sold out in Frankfurt")).to_be_disabled()
    expect(tile(page, "Plan", "large")).to_be_checked()
    expect(total(page)).to_be_in_viewport(ratio=1)
    assert_presentable(page)

    customer.order("web", plan="large")
    page.get_by_label("Name", exact=True).fill("web")
    create(page)
    expect(section(page, "name").get_by_role("alert")).to_contain_text("already have a server named web")
    expect(section(page, "plan").get_by_role("alert")).to_contain_text("Over your quota of vCPUs: 1 left")
    expect(total(page)).to_have_count(0)


@pytest.mark.long
def test_windows_is_ordered_from_an_iso_or_an_image_at_the_price_of_its_licence(stack, customer, page):
    licence = f"windows-{customer.name}"
    stack.client.patch("/v1/prices", {"licences": {licence: "20"}})
    windows = {"os": "windows", "firmware": "uefi", "licences": [licence]}
    installer = add_image(customer, "win", format="iso", title="Windows Server 2025", **windows)
    drivers, prepared = add_image(customer, "virtio-win", format="iso"), add_image(customer, "prepared", **windows)
    customer.sign_in(page, f"create?image={installer}")
    expect(total(page)).to_contain_text("€26.50")
    expect(page.locator(".charges")).to_contain_text(f"Licence {licence}€20.00")
    expect(page.get_by_label("Second CD drive")).to_have_value(drivers)
    expect(page.get_by_role("radiogroup", name="Log in with")).to_have_count(0)
    page.get_by_label("Time zone").fill("Berlin")
    create(page)
    expect(section(page, "system").get_by_role("alert")).to_contain_text("is no time zone")
    assert_presentable(page)
    page.get_by_label("Time zone").fill("Europe/Berlin")
    create(page)
    wanted = {"isos": [installer, drivers], "tpm": True, "timezone": "Europe/Berlin", "licences": [licence]}
    assert ordered(page, customer).items() >= wanted.items()

    page.go_back()
    tile(page, "Start from", "Your templates").check()
    tile(page, "System", prepared).check()
    page.get_by_label("Password of Administrator").fill("onlysmallletters")
    create(page)
    expect(section(page, "login").get_by_role("alert")).to_contain_text("Windows refuses a password that is simple")
    button(page, "Generate").click()
    create(page)
    assert ordered(page, customer)["image"] == prepared


@pytest.mark.long
def test_a_server_is_made_from_a_backup_and_in_a_booking(new_customer, page):
    customer = with_key(new_customer("--quota", "gpus=1"))
    web = customer.order("web", volumes=[25 << 30])
    customer.client.post(f"/v1/instances/{web['instance_id']}/backup", {})
    [backup] = until(lambda: customer.client.get("/v1/images", backup_of="web")["items"], what="the backup")
    customer.sign_in(page, f"create?backup={backup['name']}&plan=large")
    expect(total(page)).to_contain_text("€12.50")
    expect(tile(page, "Log in with", "As in the backup")).to_be_checked()
    assert_presentable(page)
    create(page)
    copy = ordered(page, customer)
    assert (copy["name"], copy["image"], copy["plan"]) == ("web-copy-1", backup["name"], "large")

    address = page.url.partition("servers/")[0] + "create"
    page.goto(f"{address}?backup=gone")
    expect(section(page, "system").get_by_role("alert")).to_contain_text("no longer available")
    booking = customer.client.post("/v1/bookings", {"gpus": 1, "duration_ms": 3_600_000})["booking_id"]
    page.goto(f"{address}?booking={booking}")
    create(page)
    assert ordered(page, customer)["booking_id"] == booking
    customer.stack.run("bookings", "cancel", booking, "--yes")


@pytest.mark.long
def test_who_may_not_order_reads_why(stack, customer, new_page):
    viewer = customer.sign_in(new_page(), "create", role="viewer")
    expect(viewer.get_by_role("main")).to_contain_text("you may not order")
    expect(button(viewer, "Create server")).to_be_disabled()
    viewer.close()
    plain = customer.sign_in(new_page(), "create", self_service=False)
    expect(link(plain, "Go to the client area")).to_have_attribute("href", SHOP_URL)
    assert_presentable(plain)
    plain.close()
    stack.run("customers", "suspend", customer.name, "--why", "unpaid")
    suspended = customer.sign_in(new_page(), "create")
    expect(headline(suspended)).to_have_text("Create a server")
    expect(button(suspended, "Create server")).to_be_disabled()


def test_a_spread_group_is_added_in_an_order_then_left_and_removed(customer, page):
    with_key(customer).sign_in(page, "create")
    button(page, "Add a spread group…").click()
    submit(page, "Add group", {"Group name": "<b>db"})
    expect(page.get_by_role("combobox", name="Spread group")).to_have_value("<b>db")
    create(page)
    assert ordered(page, customer)["spread_group"] == "<b>db"
    button(page, "Change group…").click()
    page.get_by_role("combobox", name="Spread group").select_option(label="None")
    submit(page, "Save")
    customer.sign_in(page, "account/spread")
    button(page, "Delete…").click()
    submit(page, "Delete group")
    assert list(customer.client.pages("/v1/spread-groups")) == []
