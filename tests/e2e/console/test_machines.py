"""The console's machines, from a pasted list to a deployment, on pretend machines."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from playwright.sync_api import expect

from bettercompute.store import machines
from bettercompute.store.database import DedicatedConnection
from tests.e2e.conftest import dev_stack
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, close_button, link, page_head, show, submit
from tests.e2e.metal.rack import require_programs

pytestmark = pytest.mark.foreign

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def stack():
    require_programs()
    with dev_stack("--machines", "1") as running:
        yield running


@pytest.mark.long
def test_a_pasted_machine_is_inspected_and_deployed_onto_the_disk_that_was_shown(stack, page):
    [machine] = stack.ready["machines"]
    sign_in(page, stack)
    link(page, "Machines").click()
    dialog = page.get_by_role("dialog")

    button(page, "Import…").click()
    dialog.get_by_label("List").fill(f"name\tmac\nu1.rack7\t{machine['mac']}\nu2\t5.254E+11\n")
    expect(dialog).to_contain_text("line 3: ")
    expect(button(dialog, "Add")).to_be_disabled()
    row = machine | {"name": "u1.rack7", "label.rack": "7", "var.note": MARKUP}
    row = {title: value for title, value in row.items() if isinstance(value, str)}
    submit(page, "Add", {"List": "\n".join(map("\t".join, (row.keys(), row.values())))})

    button(page, "Inspect…").click()
    submit(page, "Inspect 1 machine")
    racks = page.get_by_role("region", name="racks")
    expect(racks).to_contain_text("rack 7")
    expect(racks.get_by_role("link")).to_contain_text("inspected")

    racks.get_by_role("link").click()
    page.reload()
    expect(page.get_by_role("main")).to_contain_text(MARKUP)
    Path(machine["folder"], "dev/sda.smart").write_text('{"smart_status": {"passed": false}}')
    button(page, "Check…").click()
    submit(page, "Check 1 machine")
    expect(page_head(page)).to_contain_text("Failed")
    show(page, "machines")
    expect(page.get_by_role("row", name="u1.rack7")).to_contain_text("Check failed")
    link(page.locator(".notice"), "u1.rack7").click()
    expect(page.get_by_role("main")).to_contain_text("It is not rented out until")
    expect(page.get_by_role("row").filter(has_text="replace the disk")).to_contain_text(machine["disks"][0]["serial"])
    assert_accessible(page)
    expect(button(page, "Check again…")).to_be_visible()
    button(page, "Clear the failure…").click()
    submit(page, "Clear the failure", {"Reason": "sold as it is"})
    expect(page.get_by_role("main")).to_contain_text("and cleared by")
    button(page, "Power…").click()
    dialog.get_by_label("Action").select_option("off")
    submit(page, "Send", {"Type u1.rack7 to confirm": "u1.rack7"})
    expect(dialog).to_contain_text("The machine is off.")
    close_button(dialog).click()

    button(page, "Deploy…").click()
    expect(dialog).to_contain_text("which-disk")
    dialog.get_by_label("Disks").select_option("smallest")
    expect(dialog.locator(".ticks")).to_contain_text(f"{machine['disks'][0]['serial']} (256 MiB); leaves out ")
    expect(button(dialog, "Deploy 1 machine")).to_be_disabled()
    assert_accessible(page)
    submit(page, "Deploy 1 machine", {"Type u1.rack7 to confirm": "u1.rack7"})
    expect(racks.get_by_role("link")).to_contain_text("deployed")

    show(page, "machines")
    expect(page_head(page)).to_contain_text("1 of 1 machine is deployed")
    expect(racks.locator("i")).to_have_class(["done", "done", "none", "done", "done"])
    assert_accessible(page)
    button(page, "Wipe…").click()
    expect(dialog).to_contain_text("In use")
    expect(dialog.get_by_role("checkbox", name="u1.rack7")).not_to_be_checked()
    expect(button(dialog, "Wipe 0 machines")).to_be_disabled()

    def as_rented(route):
        answer = route.fetch().json()
        route.fulfill(json=answer | {"items": [one | {"tenant": "acme"} for one in answer["items"]]})

    page.route("**/v1/machines?*", as_rented)
    page.reload()
    button(page, "Wipe…").click()
    expect(dialog).to_contain_text("u1.rack7 (rented to acme)")
    page.unroute_all(behavior="ignoreErrors")

    with ThreadPoolExecutor(1) as thread:  # the browser's event loop has this one
        thread.submit(asyncio.run, mark_as_restored(stack.ready["database"])).result()
    page.reload()
    expect(page.get_by_role("main")).to_contain_text("Unconfirmed")
    show(page, "machines/u1.rack7")
    button(page, "Confirm…").click()
    assert_accessible(page)
    submit(page, "Confirm")
    expect(button(page, "Wipe…")).to_be_visible()


async def mark_as_restored(dsn):
    connection = await DedicatedConnection.open(dsn, application_name="tests")
    try:
        await machines.mark_unconfirmed(connection)
    finally:
        await connection.close()
