"""A customer opens and closes ports in the portal, and no port changes without a word."""

import pytest
from playwright.sync_api import expect

from tests.e2e.console.steps import button, enter, headline, link, submit
from tests.e2e.portal.conftest import assert_presentable

pytestmark = pytest.mark.foreign


def open_on(customer, name):
    return set(customer.client.get(f"/v1/instances/{name}")["inbound"]["open"]) - {"icmp"}


def add_firewall(customer, name, *rules):
    return customer.client.post("/v1/firewalls", {"name": name, "rules": [{"rule": rule} for rule in rules]})


def rule(page, number):
    return page.get_by_role("dialog").get_by_role("group", name=f"Rule {number}", exact=True)


def test_opening_a_port_closes_no_other_and_opens_it_on_no_other_server(customer, page):
    customer.order("web")
    customer.sign_in(page, "servers/web/networking")
    dialog = page.get_by_role("dialog")
    assert_presentable(page)

    button(page, "Open a port…").click()
    expect(dialog).to_contain_text("All ports of web are open already")
    button(dialog, "Close unused ports…").click()
    expect(dialog).to_contain_text("All other ports close.")
    button(dialog, "Add HTTPS").click()
    submit(page, "Create and apply")
    assert open_on(customer, "web") == {"tcp/22", "tcp/443"}

    customer.order("twin", firewalls=["web-firewall"])
    page.reload()
    button(page, "Open a port…").click()
    dialog.get_by_label("Port", exact=True).fill("443")
    expect(dialog).to_contain_text("That port is open already.")
    dialog.get_by_label("Port", exact=True).fill("8080")
    expect(dialog.get_by_role("radio", name="Only this server")).to_be_checked()
    expect(button(dialog, "Open port")).to_be_enabled()
    assert_presentable(page)
    submit(page, "Open port")
    assert open_on(customer, "web") == {"tcp/22", "tcp/443", "tcp/8080"}
    assert open_on(customer, "twin") == {"tcp/22", "tcp/443"}

    expect(link(page, "web-firewall-2")).to_be_visible()
    assert_presentable(page)
    button(page, "Open a port…").click()
    dialog.get_by_role("radio", name="All 2 servers").check()
    submit(page, "Open port", {"Port": "5432", "Sources": "198.51.100.7, firewall:web-firewall"})
    assert open_on(customer, "twin") == {
        "tcp/22",
        "tcp/443",
        "tcp/5432@198.51.100.7/32",
        "tcp/5432@firewall:web-firewall",
    }


@pytest.mark.long
def test_own_rules_warn_before_ssh_closes_and_before_everything_opens(customer, page):
    customer.order("old", allow=["tcp/22"])
    customer.sign_in(page, "servers/old/networking")
    dialog, save = page.get_by_role("dialog"), button(page, "Save rules")

    button(page, "Open a port…").click()
    dialog.get_by_label("Port", exact=True).fill("80")
    # Somebody else opens a port while the dialog is open.
    customer.client.patch("/v1/instances/old", {"allow": ["tcp/22", "udp/53"]})
    expect(dialog.get_by_text("UDP 53", exact=True)).to_have_count(2)  # now and afterwards
    submit(page, "Open port")
    assert open_on(customer, "old") == {"tcp/22", "udp/53", "tcp/80"}

    expect(page.get_by_role("cell", name="80 HTTP")).to_be_visible()
    button(page, "Edit rules…").click()
    for _ in range(3):
        button(dialog, "Remove rule 1").click()
    expect(dialog.get_by_role("alert")).to_contain_text("This closes port 22 of old.")
    expect(save).to_be_disabled()
    dialog.get_by_label("Close SSH anyway").check()
    submit(page, "Save rules")
    assert open_on(customer, "old") == set()

    expect(page.get_by_text("No ports")).to_be_visible()
    button(page, "Edit rules…").click()
    button(dialog, "Add a rule").click()
    expect(dialog).to_contain_text("Enter a port such as 8080")
    rule(page, 1).get_by_role("combobox").select_option("all")
    expect(dialog.get_by_role("alert")).to_contain_text("This opens all ports of old")
    expect(save).to_be_disabled()
    dialog.get_by_label("Open all ports anyway").check()
    submit(page, "Save rules")
    assert customer.client.get("/v1/instances/old")["allow"] == []


@pytest.mark.long
def test_a_firewall_from_its_creation_to_its_deletion(customer, page):
    customer.order("web")
    customer.order("db", allow=["tcp/5432"])
    customer.sign_in(page, "firewalls")
    dialog = page.get_by_role("dialog")
    assert_presentable(page)

    enter(button(page, "Create a firewall…"))
    expect(dialog.get_by_label("Name")).to_be_focused()
    page.keyboard.type("office")
    enter(button(dialog, "Add a rule"))
    expect(rule(page, 2).get_by_label("Ports")).to_be_focused()
    for text in ("8000 - 8100", "198.51.100.0/24, 2001:db8::1", "<b>Staff</b>"):
        page.keyboard.type(text)
        page.keyboard.press("Tab")
    enter(button(dialog, "Create firewall"))
    expect(headline(page)).to_have_text("office")
    expect(page.get_by_role("row").filter(has_text="<b>Staff</b>")).to_contain_text("198.51.100.0/24, 2001:db8::1")

    button(page, "Apply to servers…").click()
    for name in ("web", "db"):
        dialog.get_by_label(name, exact=True).check()
    expect(dialog.get_by_text("Afterwards")).to_have_count(2)
    expect(dialog).to_contain_text("No longer open: TCP 5432.")
    assert_presentable(page)
    submit(page, "Apply firewall")
    staff = {"tcp/8000-8100@198.51.100.0/24", "tcp/8000-8100@2001:db8::1/128"}
    assert open_on(customer, "web") == open_on(customer, "db") == {"tcp/22", *staff}
    expect(button(page, "Remove…")).to_have_count(2)
    assert_presentable(page)

    button(page, "Edit rules…").click()
    customer.client.patch("/v1/firewalls/office", {"add_rules": [{"rule": "udp/53"}]})
    rule(page, 1).get_by_label("Ports").fill("2222")
    expect(dialog.get_by_role("alert")).to_contain_text("This closes port 22 of")
    expect(button(dialog, "Save rules")).to_be_disabled()
    assert_presentable(page)
    dialog.get_by_label("Close SSH anyway").check()
    submit(page, "Save rules")
    assert open_on(customer, "db") == {"tcp/2222", "udp/53", *staff}

    link(page, "Firewalls").click()
    expect(page.get_by_role("row").filter(has_text="office")).to_contain_text("2 servers")
    assert_presentable(page)
    link(page, "office").click()
    button(page, "Remove…").first.click()
    submit(page, "Remove firewall")
    assert open_on(customer, "db") == {"tcp/2222", "udp/53", *staff}
    expect(button(page, "Remove…")).to_have_count(1)
    button(page, "Remove…").click()
    dialog.get_by_label("Remove these rules too").check()
    dialog.get_by_label("Open all ports anyway").check()
    assert_presentable(page)
    submit(page, "Remove firewall")
    assert open_on(customer, "web") == {"all"}

    button(page, "Rename…").click()
    submit(page, "Save", {"Name": "unused"})
    expect(headline(page)).to_have_text("unused")
    button(page, "Delete…").click()
    submit(page, "Delete firewall")
    expect(page.get_by_text("No firewalls yet")).to_be_visible()


@pytest.mark.long
@pytest.mark.parametrize("session", [{"role": "viewer"}, {"self_service": False}], ids=["viewer", "no self-service"])
def test_without_the_right_the_rules_can_only_be_read(customer, page, session):
    add_firewall(customer, "ssh", "tcp/22")
    customer.order("web", firewalls=["ssh"])
    customer.sign_in(page, "servers/web/networking", **session)
    expect(page.get_by_text("SSH (22)").first).to_be_visible()
    expect(button(page, "Open a port…")).to_have_count(0)
    link(page, "ssh").click()
    expect(link(page, "web")).to_be_visible()
    expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)


@pytest.mark.long
def test_outbound_rules_are_edited_and_other_protocols_stay(customer, page):
    add_firewall(customer, "vpn", "ip/47", "out:all", "out:icmp/8@192.0.2.0/24")
    customer.sign_in(page, "firewalls/vpn")
    expect(page.get_by_role("cell", name="IP 47")).to_be_visible()
    button(page, "Edit outbound rules…").click()
    button(page, "Remove rule 1").click()
    button(page, "Add HTTPS").click()
    assert_presentable(page)
    submit(page, "Save rules")
    outbound = customer.client.get("/v1/firewalls/vpn")["outbound_rules"]
    assert [one["rule"] for one in outbound] == ["out:icmp/8@192.0.2.0/24", "out:tcp/443"]
