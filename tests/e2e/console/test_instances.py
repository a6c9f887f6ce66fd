"""The console's views of instances, on hosts with the runtime `files`."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from bettercompute.console.app import WEB
from tests.e2e.conftest import dev_stack, until
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import (
    button,
    enter,
    expect_vm,
    headline,
    link,
    more,
    run_as_command,
    running,
    show,
    submit,
    tab,
)

pytestmark = pytest.mark.foreign

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f it's $mine"
needs_terminal = pytest.mark.skipif(not (WEB / "terminal").is_dir(), reason="needs xterm.js: make terminal")


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "2", "--runtime", "files") as running:
        yield running


def token_of(stack, name, **rights):
    return stack.client.post("/v1/api-tokens", {"name": name, **rights})["token"]


def form(page):
    return page.get_by_role("complementary", name="Create an instance")


def column(page, node_id):
    return page.get_by_role("toolbar", name="hosts").get_by_role("button", name=f"{node_id}:")


@needs_terminal
def test_an_instance_is_created_from_the_picture_and_its_serial_console_takes_a_key_press(stack, signed_in):
    page = signed_in
    link(page, "Instances").click()
    column(page, "node-2").click()
    expect(form(page)).to_contain_text("Will be created on node-2")
    expect(column(page, "node-2").locator(".proposed")).to_be_visible()

    form(page).get_by_label("Memory", exact=True).fill("1TiB")
    expect(form(page)).to_contain_text("No host can take it")
    expect(form(page)).to_contain_text("Most free memory: node-2 has")
    button(form(page), "no-memory (1)").click()
    expect(page.locator(".column.lit")).to_have_accessible_name(re.compile("^node-2:"))
    expect(page.locator(".proposed")).to_have_count(0)

    form(page).get_by_label("Memory", exact=True).fill("2")
    form(page).get_by_label("Name").press_sequentially("first")
    button(form(page), "Create").click()
    expect_vm(page, "first", "Running")
    made = stack.client.get("/v1/instances/first")
    assert (made["node_id"], made["memory_bytes"]) == ("node-2", 2 << 30)

    tab(page, "Console")
    expect(page.get_by_text("Connected.")).to_be_visible()
    page.keyboard.press("%")
    expect(page.locator(".xterm-rows")).to_contain_text("%")

    # The line follows a restart, and leaving the tab gives it back.
    open_tunnels = lambda: {one["tunnel_id"] for one in stack.client.get("/v1/tunnels", open="true")["items"]}  # noqa: E731
    before = open_tunnels()
    button(page, "Restart…").click()
    submit(page, "Restart")
    until(lambda: open_tunnels() - before, what="a new console")
    expect(page.get_by_text("Connected.")).to_be_visible()
    tab(page, "Activity")
    link(page, "Timeline").click()
    expect(page.get_by_role("listitem").filter(has_text="restart")).to_have_count(1)
    expect(page.get_by_text("opened a tunnel (serial)").first).to_be_visible()
    until(lambda: not open_tunnels(), what="the console's end")

    more(page, "Delete…")
    expect(button(page.get_by_role("dialog"), "Delete")).to_be_disabled()
    submit(page, "Delete", {"Type first to confirm": "first"})
    expect_vm(page, "first", "Deleted")


@pytest.mark.long
def test_a_customer_is_led_to_the_portal_and_a_viewer_changes_nothing(stack, page, new_page):
    running(stack, "shop", owner="acme", node_id="node-1")
    running(stack, "theirs", owner="globex", node_id="node-1")
    admin = sign_in(new_page(), stack, view="nodes/node-1")
    expect(link(admin, "theirs")).to_be_visible()
    button(admin, "Reboot…").click()
    expect(admin.get_by_role("dialog")).to_contain_text("affects 2 instances (shop, theirs) of acme, globex")
    show(admin, "settings")
    button(admin, "New token…").click()
    admin.get_by_label("Role").select_option("operator")
    submit(admin, "Create", {"Name": "acme", "Only for the customer": "acme"})
    token = admin.get_by_role("dialog").locator("code").text_content()
    admin.close()

    page.goto(f"{stack.ready['api']}/console/instances#token={token}")
    expect(page).to_have_url(f"{stack.ready['api']}/portal/")
    expect(link(page, "shop")).to_be_visible()
    expect(page.locator("body")).not_to_contain_text("theirs")
    page.close()

    viewer = sign_in(new_page(), stack, token=token_of(stack, "looks", role="viewer"), view="instances")
    column(viewer, "node-1").click()
    expect(viewer.get_by_label("find")).to_have_value("host=node-1")
    expect(button(viewer, "Create…")).to_have_count(0)
    link(viewer, "shop").click()
    expect(headline(viewer)).to_contain_text("shop")
    expect(viewer.get_by_role("main").get_by_role("button")).to_have_accessible_name(re.compile("^Copy "))


@pytest.mark.long
def test_copied_commands_do_what_the_forms_say(stack, signed_in):
    page = signed_in

    def paste(within):
        run_as_command(stack, within)
        return stack.client.get("/v1/instances/copied")

    show(page, "instances")
    button(page, "Create…").click()
    for fold in form(page).locator("summary").all():
        fold.click()
    typed = {"Name": "copied", "Host": "node-2", "Volumes": "1, 2GiB", "Allow in": "tcp/80", "Bandwidth": "1.5Gbit"}
    for label, text in (typed | {"SSH keys": KEY, "User data": "#!/bin/sh\necho 'hi' $HOME\n"}).items():
        form(page).get_by_role("textbox", name=label, exact=True).fill(text)
    for label, text in {"CPU limit": "50", "Connections": "2000", "Shutdown time": "90s"}.items():
        form(page).get_by_role("textbox", name=label, exact=True).fill(text)
    form(page).get_by_label("Protected").check()
    made = paste(form(page))
    assert (made["cpu_percent"], made["connections"], made["shutdown_timeout_ms"]) == (50, 2_000, 90_000)
    assert [volume["size_bytes"] for volume in made["volumes"]] == [1 << 30, 2 << 30]
    assert (made["allow"], made["bandwidth_bits_per_second"], made["protected"]) == (["tcp/80"], 1_500_000_000, True)

    link(page, "copied").click()
    dialog = page.get_by_role("dialog")
    expect(page.get_by_role("main")).to_contain_text("50% of one CPU, 2,000 connections, 90s to shut down")
    button(page, "Stop…").click()
    expect(dialog).to_contain_text("after 90 s, its power is cut")
    dialog.get_by_label("Cut the power at once").check()
    paste(dialog)
    assert stack.client.get("/v1/audit", action="instance.stop")["items"][0]["details"]["force"]
    expect_vm(page, "copied", "Stopped")
    more(page, "Delete…")
    button(dialog, "Remove protection…").click()
    submit(page, "Remove protection")
    expect(page.get_by_role("main")).not_to_contain_text("Protection")
    expect_vm(page, "copied", "Stopped")
    more(page, "Edit settings…")
    for label, text in {"vCPUs": "2", "Bandwidth": "", "CPU limit": "", "Shutdown time": ""}.items():
        dialog.get_by_role("textbox", name=label, exact=True).fill(text)
    paste(dialog)
    tab(page, "Volumes")
    first, second = (page.get_by_role("row", name=volume["volume_id"]) for volume in made["volumes"])
    button(second, "Grow…").click()
    dialog.get_by_label("New size").fill("3")
    paste(dialog)
    button(page, "Add a disk…").click()
    dialog.get_by_label("Size").fill("4")
    paste(dialog)
    button(first, "Delete…").click()
    expect(button(dialog, "Delete")).to_be_disabled()
    changed = paste(dialog)
    assert [volume["size_bytes"] for volume in changed["volumes"]] == [3 << 30, 4 << 30]
    assert (changed["vcpus"], changed["allow"], changed["protected"]) == (2, ["tcp/80"], False)
    assert not changed["bandwidth_bits_per_second"]
    assert (changed["cpu_percent"], changed["connections"], changed["shutdown_timeout_ms"]) == (0, 2_000, 0)


@pytest.mark.long
def test_the_views_work_by_keyboard_and_on_a_phone_and_say_when_they_are_stale(stack, signed_in):
    page = signed_in
    running(stack, "keys", node_id="node-2")
    enter(link(page, "Instances"))
    enter(column(page, "node-1"))
    expect(form(page).get_by_label("Name")).to_be_focused()
    expect(form(page)).to_contain_text("Will be created on node-1")
    assert_accessible(page)
    page.keyboard.press("Escape")
    page.keyboard.press("ArrowRight")
    expect(column(page, "node-2")).to_be_focused()
    page.keyboard.press("/")
    page.keyboard.type("name=keys\n")
    expect(link(page, "keys")).to_be_focused()
    page.keyboard.press("Enter")
    expect_vm(page, "keys", "Running")

    page.set_viewport_size({"width": 390, "height": 800})
    for view in ("instances/keys", "instances/keys?tab=usage", "nodes/node-2", "instances"):
        show(page, view)
        assert_accessible(page)
        assert page.get_by_role("main").evaluate("(main) => main.scrollWidth <= main.clientWidth"), view

    page.route("**/v1/instance-table*", lambda route: route.abort())
    expect(page.get_by_role("status")).to_contain_text("no connection")
    expect(link(page, "keys")).to_be_visible()
    page.unroute_all()
    expect(page.get_by_role("status")).to_have_text("live")


@needs_terminal
def test_support_staff_types_into_a_guest_without_the_login_root(stack, page):
    made = running(stack, "ticket")
    sign_in(page, stack, token=token_of(stack, "support", role="operator"), view=f"instances/{made['instance_id']}")
    tab(page, "Console")
    expect(page.get_by_text("Connected.")).to_be_visible()


def test_graphs_suspension_several_instances_and_the_kill_switch(stack, signed_in):
    page, made = signed_in, [running(stack, name, owner="initech") for name in ("twin-1", "twin-2")]
    now, used = datetime.now(UTC), dict.fromkeys(("received_bytes", "sent_bytes", "read_bytes", "written_bytes"), 3e8)
    step = {
        "since": f"{now - timedelta(minutes=5)}",
        "until": f"{now}",
        "running_ms": 300_000,
        "cpu_ms": 75_000,
        **used,
    }
    page.route("**/metrics?period=day", lambda route: route.fulfill(json={"items": [step], "next": None}))
    show(page, f"instances/{made[0]['instance_id']}?tab=graphs")
    link(page, "Last day").click()
    expect(page.get_by_role("img", name="CPU: Current 25 %, peak 25 %")).to_contain_text("30 %20 %10 %0 %")
    page.get_by_role("img", name="Network out: Current 8 Mbit/s").hover()
    expect(page.locator(".readout b")).to_have_text("8 Mbit/s")
    page.get_by_role("img", name="CPU").press("ArrowLeft")
    expect(page.locator(".readout b")).to_have_text("25 %")
    for event in ("pointerdown", "pointerleave"):
        page.get_by_role("img", name="Disk reads").dispatch_event(event, {"pointerType": "touch"})
    expect(page.locator(".readout b")).to_have_text("1 MB/s")
    assert_accessible(page)

    more(page, "Suspend…")
    page.keyboard.press("Escape")
    expect(button(page, "More")).to_be_focused()
    more(page, "Suspend…")
    submit(page, "Suspend")
    button(page, "Unsuspend…").click()
    submit(page, "Unsuspend")
    expect(button(page, "Start")).to_be_visible()

    show(page, "instances?find=owner=initech")
    button(page, "Start or stop all…").click()
    page.get_by_role("dialog").get_by_label("Action").select_option("stop")
    submit(page, "Shut down", {"Type the number of instances to confirm": "2"})
    expect(page.get_by_role("main")).to_contain_text("instances, 2 not running")

    show(page, "health")
    button(page, "Pause dispatch…").click()
    submit(page, "Pause", {"Reason": "bad script"})
    expect(page.get_by_role("note")).to_contain_text("bad script")
    button(page, "Resume dispatch…").click()
    submit(page, "Resume")
    assert stack.client.get("/v1/dispatch")["pauses"] == []


def test_the_search_finds_a_vm_by_the_title_that_it_was_given(stack, signed_in):
    page, keys, dialog = signed_in, signed_in.keyboard, signed_in.get_by_role("dialog")
    first, second = (running(stack, name, owner="hooli") for name in ("sought-10", "sought-1"))
    keys.press("Control+k")
    keys.type("sought-1\n")
    expect_vm(page, "sought-1", "Running")
    more(page, "Title and labels…")
    submit(page, "Save", {"Title": "<b>Büro</b>", "Labels": "env=prod\nnote=a, b=c"})
    expect(page.get_by_role("main")).to_contain_text("note=a, b=c")
    more(page, "Title and labels…")
    dialog.get_by_role("textbox", name="Labels").fill("env=test")
    run_as_command(stack, dialog)
    assert stack.client.get("/v1/instances/sought-1")["labels"] == {"env": "test"}

    button(page, "Search").click()
    for text, found in (("büro", ["<b>Büro</b>"]), ("nobody", []), (second["addresses"][0], ["sought-1 "])):
        dialog.get_by_label("VM, customer").fill(text)
        expect(dialog.get_by_role("list", include_hidden=True)).to_have_attribute("aria-busy", "false")
        expect(dialog.get_by_role("link")).to_contain_text(found)
    dialog.get_by_label("VM, customer").fill(first["node_id"])
    expect(link(dialog, f"{first['node_id']} Node")).to_have_attribute("href", f"/console/nodes/{first['node_id']}")
    dialog.get_by_label("VM, customer").fill("hooli")
    expect(dialog.get_by_role("link", name="sought")).to_have_count(2)
    assert_accessible(page)
    enter(dialog.get_by_role("link", name=first["name"]), key="ArrowDown")
    expect_vm(page, "sought-10", "Running")
    expect(dialog).to_have_count(0)


def test_a_rule_that_closes_ssh_needs_consent_and_named_firewalls_replace_the_rules(stack, page):
    stack.client.post("/v1/networks", {"name": "public", "ranges": ["203.0.113.10-203.0.113.50"]})
    stack.client.post("/v1/customers", {"name": "umbrella"})
    stack.client.post("/v1/firewalls", {"name": "admins", "owner": "umbrella", "rules": [{"rule": "tcp/22"}]})
    running(stack, "walled", owner="umbrella", network="public")
    sign_in(page, stack, view="instances/walled?tab=firewall")
    dialog, main = page.get_by_role("dialog"), page.get_by_role("main")
    expect(main).to_contain_text("All ports")
    button(page, "Edit rules…").click()
    dialog.get_by_label("Protocol").select_option("tcp")
    dialog.get_by_label("Ports").fill("8080")
    expect(dialog).to_contain_text("This closes port 22 of walled")
    expect(button(dialog, "Save rules")).to_be_disabled()
    dialog.get_by_label("Close SSH anyway").check()
    submit(page, "Save rules")
    expect(main).to_contain_text("Inbound rulestcp/8080")

    button(page, "Choose firewalls…").click()
    dialog.get_by_label("admins").check()
    run_as_command(stack, dialog)
    expect(main).to_contain_text("FirewallsadminsInbound rulestcp/22")
    expect(button(page, "Edit rules…")).to_have_count(0)
    show(page, "customers?name=umbrella&tab=firewalls")
    expect(page.get_by_role("row", name="admins")).to_contain_text("SSH (22)")


@pytest.mark.long
def test_a_drained_host_says_so_until_it_is_enabled(page):
    with dev_stack("--nodes", "1", "--runtime", "files") as stack:
        stack.client.post("/v1/capacity/drain", {"node_id": "node-1"})
        assert "drained" in stack.run("capacity", "list").stdout
        sign_in(page, stack)
        for view in ("nodes", "instances"):
            show(page, view)
            expect(page.locator(".notice")).to_have_text("node-1 is drainedEnable…")
        column(page, "node-1").click()
        badges = page.locator(".page-head .badge")
        expect(badges).to_have_text(["Connected", "Drained"])
        assert_accessible(page)
        button(page, "Enable the host…").click()
        submit(page, "Enable")
        expect(badges).to_have_text(["Connected"])
        more(page, "Disable…")
        submit(page, "Disable")
        expect(badges).to_have_text(["Connected", "Disabled"])


def test_an_importing_instance_says_what_to_run_and_can_only_be_deleted(stack, signed_in):
    page, source = signed_in, {"source_uuid": "3f2b8c1e-7a45-4d09-9c6e-5b1d2e8f0a73", "source_disk_bytes": 1 << 30}
    made = stack.client.post("/v1/imports", {"name": "moving-in", **source})
    page.goto(f"{stack.ready['api']}/console/instances/{made['instance_id']}")
    expect_vm(page, "moving-in", "Importing")
    expect(page.locator(".notice")).to_contain_text("Add --finish")
    for name in ("Start", "More"):
        expect(button(page, name)).to_have_count(0)
    button(page, "Delete…").click()
    submit(page, "Delete", {"Type moving-in to confirm": "moving-in"})
    expect_vm(page, "moving-in", "Deleted")


@pytest.mark.long
def test_a_host_is_overcommitted_on_its_page(stack, signed_in):
    page = signed_in
    page.goto(f"{stack.ready['api']}/console/nodes/node-2")
    more(page, "Capacity settings…")
    page.get_by_text("How much is sold").click()
    submit(page, "Enable", {"Disk overcommit ratio": "1.5", "Memory overcommit ratio": "1.25"})
    expect(page.locator(".room")).to_contain_text("of swap, ratio 1.25")
    expect(page.locator(".room")).to_contain_text("really free, ratio 1.5")
    stack.client.post("/v1/capacity/enable", {"node_ids": ["node-2"], "disk_factor": 1, "memory_factor": 1})
    expect(page.locator(".room")).not_to_contain_text("really free")
