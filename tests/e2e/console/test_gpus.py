"""The console's calendar, and backups, moves and repairs, on nodes with pretended GPUs and the runtime `files`."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import dev_stack, until
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import (
    button,
    close_button,
    enter,
    expect_vm,
    headline,
    link,
    more,
    page_head,
    run_as_command,
    show,
    submit,
    tab,
)

pytestmark = pytest.mark.foreign

# Not the server's zone, and one without summer time.
ZONE = "Asia/Tokyo"
MIDNIGHT = datetime.now(timezone(timedelta(hours=9))).replace(hour=0, minute=0, second=0, microsecond=0)
MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "2", "--runtime", "files", "--gpus", "8") as running:
        yield running


@pytest.fixture(autouse=True)
def _free_gpus(stack):
    yield
    for booking in bookings(stack):
        stack.client.post(f"/v1/bookings/{booking['booking_id']}/end", {})
    until(lambda: not bookings(stack), what="the end of all bookings")


def day(number):
    """The start of a day of the week after the next, which the clock does not reach during a test."""
    return MIDNIGHT + timedelta(days=14 + number)


def week():
    return f"gpus?from={day(0).astimezone(UTC):%FT%TZ}"


def in_tokyo(page):
    page.context.new_cdp_session(page).send("Emulation.setTimezoneOverride", {"timezoneId": ZONE})
    return page


def bookings(stack, **query):
    return stack.client.get("/v1/bookings", **query)["items"]


def times_of(booking):
    return datetime.fromisoformat(booking["starts_at"]), datetime.fromisoformat(booking["ends_at"])


def book(stack, first, last, **fields):
    times = {"starts_at": None if first is None else day(first).isoformat(), "ends_at": day(last).isoformat()}
    return stack.client.post("/v1/bookings", {"gpus": 8, **times, **fields})


def row(page, node_id):
    return page.locator(f".node[data-id={node_id}]")


def panel(page):
    return page.get_by_role("complementary")


def drag(page, start, end):
    """Drag from one (node, day) to another."""
    expect(page.get_by_role("region", name="calendar")).to_have_attribute("aria-busy", "false")
    boxes = [(row(page, node_id).locator(".lanes").bounding_box(), days) for node_id, days in (start, end)]
    first, last = [(box["x"] + box["width"] * days / 7, box["y"] + box["height"] / 2) for box, days in boxes]
    page.mouse.move(*first)
    page.mouse.down()
    page.mouse.move(*last, steps=3)
    page.mouse.up()


def test_a_drag_books_gpus_and_one_that_does_not_fit_moves_to_the_next_free_time(stack, page):
    sign_in(in_tokyo(page), stack, view=week())
    expect(page.get_by_role("region", name="calendar")).to_contain_text(ZONE)
    drag(page, ("node-1", 2), ("node-2", 4))
    expect(panel(page)).to_contain_text("Fits on node-1, node-2")
    expect(row(page, "node-1").locator(".outline")).to_have_text("new: 2 \N{MULTIPLICATION SIGN} 8")
    page.keyboard.type("acme\n")
    expect(panel(page).get_by_role("heading", level=2)).to_have_text("16 GPUs of acme")
    [first] = bookings(stack, owner="acme")
    assert (first["node_ids"], first["gpus"], times_of(first)) == (["node-1", "node-2"], 8, (day(2), day(4)))
    expect(panel(page)).to_contain_text(first["allocations"][0]["docker_run"])
    close_button(panel(page)).click()

    # Three days do not fit before it.
    drag(page, ("node-2", 0.5), ("node-2", 3.5))
    expect(panel(page)).to_contain_text("Does not fit: too few free GPUs on 1 node")
    bar = row(page, "node-2").get_by_role("link", name="acme: 8 GPUs").bounding_box()
    moved = row(page, "node-2").locator(".outline:not(.refused)").bounding_box()
    assert moved["x"] == pytest.approx(bar["x"] + bar["width"], abs=1)
    page.keyboard.type("globex")
    panel(page).get_by_role("button", name=f"Book for {day(4):%a} {day(4).day} {day(4):%b}").click()
    expect(row(page, "node-2").get_by_role("link", name="globex: 8 GPUs")).to_be_visible()
    [second] = bookings(stack, owner="globex")
    assert (second["node_ids"], times_of(second)) == (["node-2"], (day(4), day(7)))

    row(page, "node-2").get_by_role("link", name="acme: 8 GPUs").click()
    expect(panel(page).get_by_role("heading", level=2)).to_have_text("16 GPUs of acme")
    button(page, "Extend…").click()
    dialog = page.get_by_role("dialog")
    button(dialog, "+ 1 day").click()
    button(dialog, "Extend").click()
    expect(dialog.get_by_role("alert")).to_contain_text("node-2")
    close_button(dialog).click()
    button(page, "End…").click()
    expect(button(dialog, "End")).to_be_disabled()
    submit(page, "End", {"Type 16, the number of its GPUs, to confirm": "16"})
    expect(page.get_by_role("link", name="acme: 8 GPUs")).to_have_count(0)
    assert [one["owner"] for one in bookings(stack)] == ["globex"]


def test_few_nodes_get_high_lanes_with_owners_and_a_list_below_them(stack, page):
    book(stack, None, 1, gpus=1, node_ids=["node-1"], owner="initech")
    page.set_viewport_size({"width": 1440, "height": 950})
    sign_in(page, stack, view="gpus")
    bar, entry = row(page, "node-1").locator(".hold:not(.ended)"), page.locator(".agenda a")
    expect(bar).to_have_text("initech")
    assert bar.bounding_box()["height"] == 24
    entry.focus()
    page.set_viewport_size({"width": 1440, "height": 750})
    expect(bar).to_have_css("height", "13px")
    page.keyboard.press("Enter")
    expect(panel(page).get_by_role("heading", level=2)).to_have_text("1 GPU of initech")

    # Rows that need the whole page leave the list to its tab.
    page.set_viewport_size({"width": 1440, "height": 500})
    expect(entry).to_have_count(0)
    link(page, "List").click()
    expect(entry).to_contain_text("initech: 1 GPU")
    expect(page.get_by_role("region", name="calendar")).to_have_count(0)


def test_a_gpu_with_a_fault_is_not_free_until_it_is_put_on_sale(stack, page):
    first, second = [gpu["device_id"] for gpu in stack.client.get("/v1/capacity/node-1")["gpus"][:2]]
    fault = Path(stack.ready["state_dir"], "nodes/node-1/state/pretended-gpus/gpus", first, "remap-failed")
    fault.touch()
    sign_in(in_tokyo(page), stack, view="nodes/node-1?tab=gpus")
    gpus = [page.get_by_role("row").filter(has_text=address) for address in (first, second)]
    button(gpus[1], "Take out of service…").click()
    submit(page, "Take out of service", {"Reason": "fan rattles"})
    expect(gpus[0]).to_contain_text("remap-failed")
    expect(gpus[1]).to_contain_text("fan rattles")

    show(page, week())
    expect(row(page, "node-1")).to_contain_text(f"{second} is out of service (disabled): fan rattles")
    expect(page.get_by_role("img", name="14 to 14 of 16 GPUs are free")).to_be_visible()
    marked, lanes = (row(page, "node-1").locator(part).bounding_box() for part in (".fault", ".lanes"))
    assert marked == pytest.approx(lanes | {"height": lanes["height"] / 4}, abs=1)
    drag(page, ("node-1", 2), ("node-1", 4))
    expect(panel(page).get_by_label("GPUs on each")).to_have_value("6")
    close_button(panel(page)).click()

    fault.unlink()
    show(page, "nodes/node-1?tab=gpus")
    button(gpus[0], "Return to service…").click()
    submit(page, "Return to service")
    button(gpus[1], "Return to service…").click()
    run_as_command(stack, page.get_by_role("dialog"))
    expect(button(page, "Take out of service…")).to_have_count(8)


def test_a_booking_shows_what_it_delivers_and_takes_an_instance(stack, page):
    booking = book(stack, None, 1, gpus=2, node_ids=["node-2"], owner="initech")
    address = booking["allocations"][0]["device_ids"][0]
    sign_in(page, stack, view=f"gpus?booking={booking['booking_id']}")
    expect(panel(page)).to_contain_text(re.compile(r"Delivered[\d.]+ of [\d.]+ GPU-hours so far.*Handover\d"))
    button(page, "Create instance…").click()
    panel(page).get_by_label("Name").fill("train")
    expect(panel(page)).to_contain_text("Gets the booking's 2 GPUs on node-2")
    button(panel(page), "Create").click()
    expect_vm(page, "train", "Running")

    stack.client.post("/v1/capacity/node-2/gpus/disable", {"gpus": [address], "why": "fan rattles"})
    link(page, "Show the booking").click()
    expect(panel(page)).to_contain_text(f"Faulty{address}")
    stack.client.post("/v1/capacity/node-2/gpus/enable", {"gpus": [address]})
    stack.run("instances", "delete", "train", "--wait", "60s")


def test_texts_of_nodes_and_people_stay_text(stack, page):
    booking = book(stack, 0, 7, node_ids=["node-1"], owner="acme")

    # The API refuses such an owner, but the page must not depend on that. A node may say anything.
    def with_markup(route):
        text = route.fetch().text().replace('"acme"', f'"{MARKUP}"')
        route.fulfill(
            body=re.sub(r'"(not_clean|fault|fault_message|model|message)":"[^"]*"', rf'"\1":"{MARKUP}"', text)
        )

    page.route(re.compile(r"/v1/(booking-table|bookings/|capacity\?|capacity$)"), with_markup)
    sign_in(page, stack, view=f"{week()}&booking={booking['booking_id']}")
    expect(row(page, "node-1").locator(".hold")).to_have_text(MARKUP)
    expect(row(page, "node-1")).to_contain_text(f"not clean: {MARKUP}")
    expect(row(page, "node-1")).to_contain_text(f"out of service ({MARKUP}): {MARKUP}")
    expect(page.get_by_role("link", name="16 GPUs are not clean")).to_be_visible()
    expect(panel(page).get_by_role("heading", level=2)).to_have_text(f"8 GPUs of {MARKUP}")
    expect(page.locator("img")).to_have_count(0)
    page.set_viewport_size({"width": 390, "height": 800})
    close_button(panel(page)).click()
    expect(page.locator(".agenda")).to_contain_text(MARKUP)
    expect(page.locator("img")).to_have_count(0)
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.long
def test_copied_commands_book_extend_repair_and_end(stack, page):
    sign_in(in_tokyo(page), stack, view=week())
    drag(page, ("node-1", 1), ("node-1", 2))
    panel(page).locator("summary").click()
    for label, text in {"GPUs on each": "2", "Customer": "lab", "vCPUs on each": "2", "Memory on each": "1.5"}.items():
        panel(page).get_by_label(label).fill(text)
    run_as_command(stack, panel(page))
    [made] = bookings(stack)
    assert (made["gpus"], made["vcpus"], made["memory_bytes"], times_of(made)) == (2, 2, 3 << 29, (day(1), day(2)))

    dialog = page.get_by_role("dialog")
    row(page, "node-1").get_by_role("link", name="lab: 2 GPUs").click()
    button(page, "Extend…").click()
    button(dialog, "+ 1 day").click()
    run_as_command(stack, dialog)
    assert times_of(bookings(stack)[0]) == (day(1), day(3))

    button(page, "Repair…").click()
    expect(dialog.get_by_role("cell")).to_have_text(["node-1", "node-2", "2 GPUs"])
    assert bookings(stack)[0]["node_ids"] == ["node-1"]
    submit(page, "Repair", {"Type 2, the number of GPUs that it leaves, to confirm": "2"})
    row(page, "node-2").get_by_role("link", name="lab: 2 GPUs").click()
    expect(panel(page).get_by_role("heading", level=3)).to_have_text("On node-2")
    button(page, "Repair…").click()
    run_as_command(stack, dialog)
    assert bookings(stack)[0]["node_ids"] == ["node-1"]
    button(page, "End…").click()
    run_as_command(stack, dialog)
    assert bookings(stack) == []


@pytest.mark.long
def test_a_booking_shows_its_cluster_and_leads_to_the_instances(stack, page):
    booking_id = book(stack, None, 1, nodes=2, owner="research")["booking_id"]
    sign_in(page, stack, view=f"gpus?booking={booking_id}")
    expect(panel(page)).to_contain_text("2 nodes")
    expect(panel(page)).not_to_contain_text("Cluster")

    stack.run("bookings", "create-cluster", booking_id, "--name", "train", "--image", "demo", "--wait", "2m")
    expect(panel(page)).to_contain_text("train, ready")
    assert_accessible(page)
    link(panel(page), "train-2").click()
    expect(headline(page)).to_contain_text("train-2")
    stack.run("bookings", "delete-cluster", booking_id, "--yes", "--wait", "2m")


@pytest.mark.long
def test_a_viewer_sees_bookings_and_changes_none(stack, page):
    book(stack, None, 1, node_ids=["node-1"], owner="acme")
    book(stack, None, 1, node_ids=["node-2"], owner="globex")
    token = stack.client.post("/v1/api-tokens", {"name": "looks", "role": "viewer"})["token"]
    viewer = sign_in(page, stack, token=token, view=week())
    drag(viewer, ("node-1", 3), ("node-1", 4))
    show(viewer, "nodes/node-2?tab=bookings")
    viewer.get_by_role("row").filter(has_text="globex").get_by_role("link").first.click()
    expect(page_head(viewer)).to_contain_text("16 of 16")
    expect(viewer.get_by_role("main").get_by_role("button")).to_have_text(["Close", "Copy", "Copy"])
    close_button(viewer).click()
    expect(panel(viewer)).to_have_count(0)


@pytest.mark.long
def test_the_calendar_works_by_keyboard_and_on_a_phone_and_says_when_it_is_stale(stack, page):
    book(stack, 1, 2, node_ids=["node-2"], owner="acme")
    book(stack, 2, 30, node_ids=["node-2"], owner="globex")
    sign_in(in_tokyo(page), stack, view=week())
    expect(row(page, "node-1")).to_be_visible()
    page.keyboard.press("/")
    page.keyboard.type("owner=globex\n")
    expect(row(page, "node-1")).to_have_count(0)
    assert "find=owner%3Dglobex" in page.url
    for key in ("ArrowRight", "ArrowRight", "Enter"):
        page.keyboard.press(key)
    expect(panel(page).get_by_role("heading", name="8 GPUs of globex")).to_be_focused()
    assert_accessible(page)
    page.keyboard.press("Escape")
    expect(page.locator(".hold.found")).to_be_focused()

    # The calendar follows an outline that leaves the week.
    enter(button(page, "Book…"), key="Shift+Tab")
    panel(page).get_by_label("Only on").fill("node-2")
    panel(page).get_by_label("Until").fill(f"{day(3):%FT%R}")
    expect(panel(page)).to_contain_text("Next free on")
    expect(page.locator(".outline:not(.refused)")).to_be_visible()
    assert f"from={day(30).astimezone(UTC):%F}" in page.url
    assert_accessible(page)
    button(page, "Try any node").click()
    expect(panel(page)).to_contain_text("Fits on node-1")
    close_button(panel(page)).click()

    page.set_viewport_size({"width": 390, "height": 800})
    show(page, week())
    expect(page.locator(".agenda h2")).to_contain_text([f"{day(1):%A}", f"{day(2):%A}"])
    assert_accessible(page)
    assert page.get_by_role("main").evaluate("(main) => main.scrollWidth <= main.clientWidth")
    page.route("**/v1/booking-table*", lambda route: route.abort())
    expect(page.get_by_role("status")).to_contain_text("no connection")
    page.unroute_all()
    expect(page.get_by_role("status")).to_have_text("live")


@pytest.mark.long
def test_an_instance_with_a_gpu_is_backed_up_restored_cloned_moved_and_drained(stack, signed_in):
    page, dialog = signed_in, signed_in.get_by_role("dialog")

    def settled(name, **wanted):
        def is_there():
            one = stack.client.get(f"/v1/instances/{name}")
            is_idle = one["state"] == "running" and (one["workflow"] or {}).get("state") != "running"
            return is_idle and wanted.items() <= one.items() and one

        return until(is_there, what=f"{name} with {wanted}")

    show(page, "instances")
    button(page, "Create…").click()
    for label, text in {"Name": "web", "Host": "node-1", "GPUs": "1"}.items():
        panel(page).get_by_role("textbox", name=label, exact=True).fill(text)
    panel(page).get_by_label("GPU model").select_option(index=1)
    expect(panel(page)).to_contain_text("Will be created on node-1")
    run_as_command(stack, panel(page))
    show(page, "gpus")
    row(page, "node-1").get_by_role("link", name="instance web").click()
    expect(page.get_by_role("main")).to_contain_text(settled("web")["device_ids"][0])

    link(page.get_by_role("main"), "Backups").click()
    more(page, "Back up…")
    submit(page, "Back up", {"Name of the backup": "monday"})
    button(page, "Restore…").click()
    expect(button(dialog, "Restore")).to_be_disabled()
    submit(page, "Restore", {"Type web to confirm": "web"})
    settled("web", image="monday")
    page.reload()  # the dialog goes by the state that the page shows, which may still be that of the restore
    expect_vm(page, "web", "Running")
    more(page, "Migrate…")
    expect(dialog).to_contain_text("Live migration is not possible: it has GPUs")
    run_as_command(stack, dialog)
    tab(page, "Overview")
    expect(link(page, "node-2")).to_be_visible()
    settled("web", node_id="node-2")

    tab(page, "Backups")
    button(page, "Clone…").click()
    panel(page).get_by_label("Name").fill("twin")
    panel(page).get_by_label("Host", exact=True).fill("node-2")
    expect(panel(page).get_by_label("Image")).to_have_value("monday")
    button(panel(page), "Create").click()
    expect_vm(page, "twin", "Running")

    show(page, "nodes/node-2")
    more(page, "Drain…")
    expect(dialog).to_contain_text("This interrupts 1 instance and copies up to 20 GiB. 1 VM will migrate live.")
    assert_accessible(page)
    submit(page, "Drain", {"Type node-2 to confirm": "node-2"})
    for name in ("web", "twin"):
        settled(name, node_id="node-1")
        stack.run("instances", "delete", name, "--wait", "60s")
    stack.run("capacity", "enable", "node-2")


@pytest.mark.long
def test_a_repair_first_shows_what_is_lost(page):
    with dev_stack("--nodes", "2", "--runtime", "files") as stack:
        stack.run("instances", "create", "db", "--image", "demo", "--node", "node-1", "--wait", "60s")
        stack.run("instances", "backup", "db", "--name", "monday", "--wait", "60s")
        stack.client.post("/v1/nodes/node-1/lock", {"reason": "its power supply"})
        sign_in(page, stack, view="instances/db")
        expect(page.get_by_role("main")).to_contain_text("Its host has been offline")
        button(page.locator(".notice"), "Recover…").click()
        dialog = page.get_by_role("dialog")
        expect(dialog.get_by_role("definition")).to_contain_text(["node-2", "monday", "Changes"])
        expect(dialog).to_contain_text("What is lost")
        dialog.get_by_label("is switched off").check()
        expect(dialog.get_by_role("definition")).to_contain_text(["node-2", "monday", "Stays the same"])
        before = stack.client.get("/v1/instances/db")
        assert before["node_id"] == "node-1"
        expect(button(dialog, "Recover")).to_be_disabled()
        submit(page, "Recover", {"Type db to confirm": "db"})
        expect(link(page, "node-2")).to_be_visible()
        assert stack.client.get("/v1/instances/db")["addresses"] == before["addresses"]

        failed = before["workflow"] | {"state": "failed", "reason": "store-full", "message": MARKUP}
        page.route("**/v1/instances/db", lambda route: route.fulfill(json=before | {"workflow": failed}))
        expect(page.locator(".notice", has_text="The backup failed")).to_contain_text(MARKUP)
        page.close()


@pytest.mark.long
def test_a_guest_moves_live_from_its_page_and_in_a_drain(page):
    with dev_stack("--nodes", "2", "--runtime", "files") as stack:
        stack.run("instances", "create", "db", "--image", "demo", "--node", "node-1", "--wait", "60s")
        sign_in(page, stack, view="instances/db")
        dialog = page.get_by_role("dialog")
        more(page, "Migrate…")
        expect(dialog).to_contain_text("is paused only for a moment on its way to node-2")
        submit(page, "Migrate")
        expect(page.get_by_role("main")).to_contain_text("Last migrationLive at")

        show(page, "nodes/node-2")
        more(page, "Drain…")
        dialog.get_by_label("Restart no VM").check()
        expect(dialog).to_contain_text("1 VM will migrate live.")
        assert_accessible(page)
        submit(page, "Drain", {"Type node-2 to confirm": "node-2"})
        until(lambda: stack.client.get("/v1/instances/db")["node_id"] == "node-1", what="the drain")
        assert stack.client.get("/v1/instances/db")["workflow"]["live"]
        page.close()


@pytest.mark.long
def test_a_drain_says_why_it_waits_and_a_moving_instance_can_be_suspended(page):
    with dev_stack("--nodes", "2", "--runtime", "files") as stack:
        stack.run("instances", "create", "db", "--image", "demo", "--node", "node-1", "--wait", "60s")
        stack.run("dispatch", "pause", "--reason", MARKUP)
        stack.run("capacity", "drain", "node-1")
        sign_in(page, stack, view="nodes/node-1")
        expect(page.get_by_role("main")).to_contain_text(
            f"The drain is waiting: dispatch is paused by operator ({MARKUP})"
        )

        moving = stack.client.post("/v1/instances/db/move", {})
        page.route("**/v1/instances/db", lambda route: route.fulfill(json=moving))  # a pretended move is too quick
        show(page, "instances/db")
        more(page, "Suspend…")
        submit(page, "Suspend")
        until(lambda: stack.client.get("/v1/instances/db")["suspended"], what="the suspension")
        page.close()
