"""A server's page in the portal."""

import hashlib
import re

import pytest
from playwright.sync_api import expect

from bettercompute.errors import BetterComputeError
from tests.e2e.conftest import until
from tests.e2e.console.steps import button, close_button, enter, headline, link, submit
from tests.e2e.portal.conftest import BRAND, SHOP_URL, SUPPORT_URL, assert_presentable

pytestmark = pytest.mark.foreign

MARKUP = "<img src=x onerror=alert(1)>"
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 42 + "B"
TABS = ("Overview", "Console", "Networking", "Backups", "Resize", "Reinstall", "Rescue and ISO", "Activity", "Delete")


def opened(customer, page, server, tab="", **fields):
    return customer.sign_in(page, f"servers/{server['instance_id']}/{tab}", **fields).get_by_role("main")


def choose(page, tab):
    link(page.get_by_role("navigation", name="tabs"), tab).click()
    expect(page.locator("[aria-busy=true]")).to_have_count(0)


def settled(customer, server, **fields):
    def matching():
        found = customer.client.get(f"/v1/instances/{server['instance_id']}")
        return found.items() >= ({"state": "running", "confirmed": True, "reason": ""} | fields).items() and found

    return until(matching, what=f"{server['name']} with {fields}")


def report(page, server, **fields):
    """Answer with this server, and with what a simulated host never reports."""
    page.route(re.compile(r"/v1/instances/[^/?]+$"), lambda route: route.fulfill(json=server | fields))


def add_image(stack, customer, name, **fields):
    """Add one that only this customer sees. A simulated host does not fetch its URL."""
    name = f"{name}-{customer.name}"
    source = {"url": f"https://images.invalid/{name}", "sha256": hashlib.sha256(name.encode()).hexdigest()}
    stack.client.post("/v1/images", {"name": name, "owner": customer.name, "format": "qcow2", **source, **fields})
    return name


def test_a_server_is_resized_and_deleted(stack, customer, page):
    image = add_image(stack, customer, "alma", title="AlmaLinux 10", default_user="alma")
    server = customer.order("web", image=image, ssh_keys=[KEY])
    main, dialog = opened(customer, page, server), page.get_by_role("dialog")
    for text in (f"ssh alma@{server['addresses'][0]}", "AlmaLinux 10", "Frankfurt", "€6.50 for a whole month"):
        expect(main).to_contain_text(text)
    assert_presentable(page)

    choose(page, "Resize")
    expect(page.get_by_role("radio", name="small")).to_be_disabled()
    page.get_by_role("radio", name=re.compile(r"large.*€11\.50 a month")).check()
    button(page, "Change to large…").click()
    for text in ("The server restarts", "€5.00 a month more"):
        expect(dialog).to_contain_text(text)
    submit(page, "Change the plan")
    settled(customer, server, plan="large", vcpus=2)

    choose(page, "Delete")
    button(page, "Delete server…").click()
    expect(button(dialog, "Delete")).to_be_disabled()
    submit(page, "Delete", {"Type web to confirm": "web"})
    expect(headline(page)).to_have_text("Servers")
    settled(customer, server, state="deleted")


@pytest.mark.long
def test_a_server_can_be_deleted_and_not_started_at_the_spending_limit(stack, customer, page):
    server = customer.order("web")
    customer.client.patch("/v1/instances/web", {"delete_protection": True})
    stack.run("customers", "set", customer.name, "--spending-limit", "0", "--suspend-at-limit")
    settled(customer, server, state="stopped", suspended=True)
    customer.sign_in(page, "servers/web/delete")
    expect(page.get_by_text("delete what you no longer want to pay for")).to_be_visible()
    button(page, "Turn off protection").click()
    expect(button(page, "Start")).to_have_count(0)
    button(page, "Delete server…").click()
    submit(page, "Delete", {"Type web to confirm": "web"})
    settled(customer, server, state="deleted")


@pytest.mark.long
def test_a_resize_keeps_the_disk_and_grows_it_later(stack, customer, page):
    server, roomy = customer.order("web"), f"roomy-{customer.name}"
    sizes = {"vcpus": 2, "memory_bytes": server["memory_bytes"], "disk_bytes": 2 * server["disk_bytes"]}
    stack.client.post("/v1/plans", {"name": roomy, "network": server["network"], "monthly": "9", **sizes})
    stack.client.patch(f"/v1/customers/{customer.name}", {"plans": ["small", roomy]})
    main = opened(customer, page, server, "resize")
    page.get_by_role("radio", name=roomy).check()
    button(page, f"Change to {roomy}…").click()
    page.get_by_label("Keep the disk").check()
    expect(page.get_by_role("dialog")).to_contain_text("Its disk stays at")
    submit(page, "Change the plan")
    settled(customer, server, plan=roomy, vcpus=2, disk_bytes=server["disk_bytes"])
    expect(main).to_contain_text("It now has 2 vCPUs")
    expect(page.get_by_role("radio", name="small")).to_be_enabled()
    button(page, f"Change to {roomy}…").click()
    for text in ("The server keeps running", "Extend the partition"):
        expect(page.get_by_role("dialog")).to_contain_text(text)
    submit(page, "Change the plan")
    settled(customer, server, **sizes)


@pytest.mark.long
def test_title_labels_protection_power_and_activity(customer, page):
    server = customer.order("web", labels={"old": "1", "openstack/key": "me"})
    main = opened(customer, page, server, person="Jane Doe")
    enter(button(page, "Rename…"))
    submit(page, "Rename", {"Name": MARKUP})
    expect(headline(page)).to_have_text(MARKUP)
    button(page, "Edit labels…").click()
    button(page, "Remove").click()
    button(page, "Add a label").click()
    expect(page.get_by_label("Key", exact=True)).to_be_focused()
    assert_presentable(page)
    submit(page, "Save", {"Key": "env", "Value": "prod"})
    button(page, "Turn on protection").click()
    settled(customer, server, labels={"env": "prod", "openstack/key": "me"}, delete_protection=True)
    expect(main).not_to_contain_text("openstack/")
    choose(page, "Delete")
    expect(main).to_contain_text("first turn off its delete protection")
    expect(button(page, "Delete server…")).to_have_count(0)
    button(page, "Turn off protection").click()
    expect(button(page, "Delete server…")).to_be_visible()

    button(page, "Shut down…").click()
    submit(page, "Shut down")
    button(page, "Start").click()
    expect(button(page, "Restart…")).to_be_visible()
    choose(page, "Activity")
    expect(page.get_by_role("listitem").filter(has_text="Shut it down")).to_contain_text("Jane Doe")
    customer.stack.run("instances", "restart", server["instance_id"], "--wait")
    expect(page.get_by_role("listitem").filter(has_text="Restarted it")).to_contain_text(BRAND)
    assert_presentable(page)


@pytest.mark.long
def test_backups_and_snapshots_state_their_price_and_backups_outlive_the_server(customer, page):
    server = customer.order("web")
    main, dialog = opened(customer, page, server, "backups"), page.get_by_role("dialog")
    button(page, "Turn on…").click()
    expect(dialog).to_contain_text("€1.00 a month more")
    submit(page, "Turn on")
    expect(main).to_contain_text("The next one is due")
    settled(customer, server, backups=True)
    button(page, "Turn off…").click()
    expect(dialog).to_contain_text("automatic backups are deleted")
    submit(page, "Turn off")

    button(page, "Take a snapshot…").click()
    expect(dialog).to_contain_text("€0.20 a month more")
    submit(page, "Take the snapshot", {"Name": "Before upgrade"})
    snapshot = page.get_by_role("row", name="before-upgrade")
    button(snapshot, "Revert…").click()
    submit(page, "Revert", {"Type web to confirm": "web"})
    settled(customer, server)
    button(snapshot, "Delete…").click()
    submit(page, "Delete")
    expect(main).to_contain_text("No snapshots yet")

    button(page, "Back up now…").click()
    expect(dialog).to_contain_text("€0.01 per GiB")
    submit(page, "Back up", {"Description": MARKUP})
    backup = page.get_by_role("row", name=MARKUP)
    button(backup, "Restore…").click()
    assert_presentable(page)
    submit(page, "Restore", {"Type web to confirm": "web"})
    [image] = customer.client.get("/v1/images", backup_of=server["instance_id"])["items"]
    settled(customer, server, image=image["name"], system_image="debian-13")

    customer.client.delete(f"/v1/instances/{server['instance_id']}")
    expect(main).to_contain_text("This server is deleted")
    expect(link(backup, "New server")).to_have_attribute("href", f"/portal/create?backup={image['name']}&plan=small")
    assert_presentable(page)
    button(backup, "Delete…").click()
    submit(page, "Delete")
    expect(main).to_contain_text("No backups yet")


@pytest.mark.long
def test_a_volume_is_added_grown_and_deleted(customer, page):
    server = customer.order("web")
    opened(customer, page, server, "resize")
    dialog = page.get_by_role("dialog")
    button(page, "Add a disk…").click()
    expect(dialog).to_contain_text("€0.40 a month more")
    submit(page, "Add")
    settled(customer, server)
    button(page, "Grow…").click()
    submit(page, "Grow", {"Size in GiB": "15"})
    assert [one["size_bytes"] for one in settled(customer, server)["volumes"]] == [15 << 30]
    button(page, "Delete…").click()
    expect(dialog).to_contain_text("Shut the server down first")
    page.keyboard.press("Escape")
    customer.client.post(f"/v1/instances/{server['instance_id']}/stop", {})
    expect(button(page, "Start")).to_be_visible()
    button(page, "Delete…").click()
    submit(page, "Delete", {"Type web to confirm": "web"})
    settled(customer, server, state="stopped", volumes=[])


@pytest.mark.long
def test_without_self_service_a_server_is_rescued_and_reinstalled_and_no_request_is_refused(stack, customer, page):
    stack.client.patch("/v1/prices", {"licences": {"server-os": "20"}})
    windows = add_image(stack, customer, "win", format="iso", os="windows", firmware="uefi", licences=["server-os"])
    tool = add_image(stack, customer, "tool", format="iso", title=MARKUP)
    add_image(stack, customer, "rescue")
    server, refused = customer.order("web"), []
    page.on("response", lambda answer: answer.status >= 400 and "/v1/" in answer.url and refused.append(answer.url))
    main, dialog = opened(customer, page, server, self_service=False), page.get_by_role("dialog")
    for tab in TABS:
        choose(page, tab)
        assert_presentable(page)
    expect(main).to_contain_text("To cancel this server, go to the client area")

    choose(page, "Rescue and ISO")
    for opener, verb in (
        ("Reset the password…", "Set and restart"),
        ("Boot a rescue system…", "Boot the rescue system"),
    ):
        button(page, opener).click()
        submit(page, verb)
        expect(dialog).to_contain_text("It is shown only now")
        expect(dialog.locator("code")).to_have_text(re.compile(r"^\S{12,}$"))
        close_button(dialog).click()
        settled(customer, server)
    button(page, "End rescue mode…").click()
    submit(page, "End rescue mode")
    settled(customer, server, rescue_image=None)

    button(page, "Insert an ISO…").click()
    dialog.get_by_label("ISO file").select_option(windows)
    expect(dialog).to_contain_text("The licence server-os costs €20.00 a month")
    dialog.get_by_label("ISO file").select_option(tool)
    submit(page, "Insert and restart")
    settled(customer, server, isos=[tool, ""], licences=[])

    choose(page, "Reinstall")
    page.get_by_role("radio", name=windows).check()
    page.get_by_label("Second CD drive").select_option(tool)
    assert_presentable(page)
    button(page, "Reinstall…").click()
    expect(dialog).to_contain_text("€20.00")
    submit(page, "Reinstall", {"Type web to confirm": "web"})
    settled(customer, server, isos=[windows, tool], os="windows", licences=["server-os"])
    choose(page, "Overview")
    expect(main).to_contain_text("Remote Desktop")

    choose(page, "Console")
    expect(main).to_contain_text(r"amd64\2k25")
    # Both at once: the second request must not name the first ISO again.
    button(page, "Eject").evaluate_all("(buttons) => buttons.forEach((one) => one.click())")
    settled(customer, server, isos=["", ""])
    button(page.get_by_role("group", name="CD drive 1"), "Insert…").click()
    dialog.get_by_label("ISO file").select_option(tool)
    submit(page, "Insert")
    button(page, "Restart from this ISO…").click()
    submit(page, "Restart")
    expect(main).to_contain_text(f"{tool}, boots first")
    assert refused == []


@pytest.mark.long
def test_a_reinstall_takes_saved_keys_and_the_serial_console_takes_a_key_press(customer, page):
    customer.client.post("/v1/ssh-keys", {"name": "laptop", "public_key": KEY})
    image = add_image(customer.stack, customer, "alma", default_user="alma")
    server = customer.order("web", image=image, password="correct horse", ssh_password=True)
    main = opened(customer, page, server)
    expect(main).to_contain_text("ssh root@")
    choose(page, "Reinstall")
    page.get_by_role("radio", name="SSH keys").check()
    expect(main).to_contain_text("It has no SSH key")
    expect(button(page, "Reinstall…")).to_have_count(0)
    page.get_by_role("radio", name=re.compile("ubuntu", re.IGNORECASE)).check()
    page.get_by_label("laptop").check()
    main.get_by_text("Hostname", exact=True).click()
    page.get_by_label("Full hostname").fill("www.example.com")
    button(page, "Reinstall…").click()
    submit(page, "Reinstall", {"Type web to confirm": "web"})
    settled(
        customer, server, image="ubuntu-24.04", ssh_key_names=["laptop"], has_ssh_keys=True, hostname="www.example.com"
    )

    choose(page, "Console")
    link(page, "Serial console").click()
    expect(page.get_by_text("Connected.")).to_be_visible()
    page.keyboard.press("%")
    expect(page.locator(".xterm-rows")).to_contain_text("%")
    choose(page, "Activity")
    tunnels = lambda: customer.stack.client.get("/v1/tunnels", open="true")["items"]  # noqa: E731 - asked repeatedly
    until(lambda: not tunnels(), what="the console's end")


@pytest.mark.long
def test_a_viewer_has_no_button_and_another_customer_no_page(customer, new_customer, page, new_page):
    server = customer.order("web")
    main = opened(customer, page, server, role="viewer")
    for tab in TABS:
        choose(page, tab)
        expect(main.get_by_role("button", name=re.compile("^(?!Copy)"))).to_have_count(0)
    expect(opened(new_customer(), new_page(), server)).to_contain_text("does not exist in your account")


@pytest.mark.long
def test_long_work_and_trouble_are_told_in_words(customer, page):
    server = customer.order("web")
    main, now = opened(customer, page, server), server["created_at"]
    work = {"state": "running", "step": "copying", "started_at": now, "ended_at": None, "disks": 2, "disks_copied": 1}
    for text, fields in {
        "is being created": {"state": "starting"},
        "The backup is being restored": {"state": "starting", "rebuilding": True, "image": "night"},
        "1 of 2 disks are done": {"workflow": work | {"type": "backup"}},
        "It keeps running": {"workflow": work | {"type": "move", "live": True, "percent": 40}},
        "Its disks are being copied": {"state": "stopped", "workflow": work | {"type": "move"}},
        "The last backup failed": {"workflow": work | {"type": "backup", "state": "failed", "ended_at": now}},
        "Keep the old disk": {"state": "failed", "reason": "download-failed", "rebuilding": True},
        "mention the code no-kvm": {"state": "failed", "reason": "no-kvm"},
        "New TPM": {"state": "failed", "reason": "tpm-gone"},
        "starts when you eject it": {"state": "failed", "reason": "iso-failed"},
        "disks cannot be found": {"state": "lost", "reason": "lost"},
        "The server may still be running": {"host_away_since": now},
        "limited to 10 Mbit/s": {"throttle_bits_per_second": 10**7},
        MARKUP: {"blocks": [{"prefix": "198.18.0.9/32", "reason": MARKUP, "until": None}]},
        "This server is suspended": {"state": "stopped", "suspended": True},
        "Forward port 22": {"login": server["login"] | {"address": "", "command": ""}},
    }.items():
        report(page, server, **fields)
        expect(main).to_contain_text(text)
        assert_presentable(page)
    page.unroute_all(behavior="wait")


@pytest.mark.long
def test_a_reinstall_without_keys_needs_a_new_password(customer, page):
    server = customer.order("web", password="correct horse", ssh_password=True)
    customer.client.post(f"/v1/instances/{server['instance_id']}/rebuild", {})
    settled(customer, server, has_password=False, rebuilding=False)
    main = opened(customer, page, server, self_service=False)
    expect(main).to_contain_text("If it has no password yet, reset it")

    choose(page, "Reinstall")
    expect(main).to_contain_text("enter a new password")
    expect(button(page, "Reinstall…")).to_have_count(0)
    page.get_by_label("Password of root").fill("battery staple")
    assert_presentable(page)
    button(page, "Reinstall…").click()
    submit(page, "Reinstall", {"Type web to confirm": "web"})
    settled(customer, server, has_password=True, ssh_password=True)
    choose(page, "Overview")
    expect(main).to_contain_text("Log in with root's password")
    choose(page, "Activity")
    expect(main).to_contain_text("Reinstalled it from Debian 13")


@pytest.mark.long
def test_a_customer_of_a_shop_closes_ports_and_is_sent_to_the_shop_for_backups(customer, page):
    server = customer.order("web")
    main, dialog = opened(customer, page, server, "networking", self_service=False), page.get_by_role("dialog")
    button(page, "Edit rules…").click()
    button(dialog, "Remove rule 1").click()
    button(dialog, "Add SSH").click()
    submit(page, "Save rules")
    settled(customer, server, allow=["tcp/22"])

    choose(page, "Backups")
    expect(main).to_contain_text("Backups are disabled")
    expect(link(main, "the client area")).to_have_attribute("href", SHOP_URL)
    assert_presentable(page)

    path = f"/v1/instances/{server['instance_id']}"
    customer.client.post("/v1/firewalls", {"name": "fixed", "rules": [{"rule": "tcp/443"}]})
    customer.client.patch(path, {"firewalls": ["fixed"]})
    with pytest.raises(BetterComputeError, match="firewall"):
        customer.client.post(f"{path}/rules", {"allow": []})


@pytest.mark.long
def test_what_has_a_quota_of_0_is_not_offered(new_customer, page):
    customer = new_customer("--quota", "backups=0,snapshots=0,floating=0,networks=0")
    main = opened(customer, page, customer.order("web"), "backups")
    for things in ("manual backups", "snapshots"):
        expect(main).to_contain_text(f"Your account does not include {things}")
    expect(main.get_by_role("button", name=re.compile("Back up now|Take a snapshot"))).to_have_count(0)
    expect(link(main, "contact support")).to_have_attribute("href", SUPPORT_URL)
    for opener, things in (("Networks", "private networks"), ("Floating IPs", "floating IPs")):
        link(page, opener).click()
        expect(main).to_contain_text(f"Your account does not include {things}")
        expect(main.get_by_role("button")).to_have_count(0)
