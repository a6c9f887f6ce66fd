"""ISO files, Windows and templates in the console, on a node with the runtime `files`."""

import hashlib
import re

import pytest
from playwright.sync_api import expect

from bettercompute.console.app import WEB
from tests.e2e.conftest import dev_stack, until
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, expect_vm, link, more, run_as_command, running, submit

pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif(not (WEB / "terminal/novnc").is_dir(), reason="needs noVNC: make terminal"),
]

MARKUP = "<img src=x onerror=alert(1)>"


def iso(name):
    """A simulated host does not fetch this URL."""
    sha256 = hashlib.sha256(name.encode()).hexdigest()
    return {"name": name, "url": f"https://images.invalid/{name}.iso", "sha256": sha256, "format": "iso"}


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--runtime", "files") as started:
        client = started.client
        for name, fields in {
            "win": {"os": "windows", "firmware": "uefi", "licences": ["windows"], "title": "Windows Server 2025"},
            "virtio-win": {},
            "rescue-cd": {"title": MARKUP},
            "theirs": {"owner": "globex"},
        }.items():
            client.post("/v1/images", iso(name) | fields)
        client.patch("/v1/prices", {"licences": {"windows": "20"}})
        client.post("/v1/plans", {"name": "small", "monthly": "5"})
        client.post("/v1/customers", {"name": "acme", "plans": ["small"]})
        yield started


def drive(page, number):
    return page.get_by_role("group", name=f"CD drive {number}")


def report(page, instance, **fields):
    """Answer with this instance, and with what a simulated host never reports."""
    page.route(re.compile(r"/v1/instances/[^/?]+$"), lambda route: route.fulfill(json=instance | fields))


def settled(stack, name, **fields):
    def matching():
        instance = stack.client.get(f"/v1/instances/{name}")
        return instance.items() >= ({"state": "running", "reason": ""} | fields).items() and instance

    return until(matching, what=f"{name} with {fields}")


@pytest.mark.long
def test_windows_is_ordered_at_its_price_and_its_media_change_on_the_screen(stack, page):
    sign_in(page, stack, view="customers?name=acme")
    button(page, "Create an instance…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("SSH keys").fill("no key, and the API would refuse any")
    dialog.get_by_label("Image").select_option("win")
    expect(dialog.get_by_label("Image")).not_to_contain_text("theirs")
    expect(dialog).to_contain_text("The licence windows costs €20.00 a month")
    expect(dialog.get_by_label("SSH keys")).to_have_count(0)
    expect(dialog.get_by_label("Second CD drive")).to_have_value("virtio-win")
    dialog.get_by_label("Time zone").fill("Europe/Berlin")
    assert_accessible(page)
    submit(page, "Create", {"Name": "desk"})
    settled(stack, "desk", isos=["win", "virtio-win"], from_iso=True, tpm=True, licences=["windows"])
    for text in ("Windows, Secure Boot, TPM 2.0, clock in Europe/Berlin", "windows (€20.00 a month)"):
        expect(page.get_by_role("main")).to_contain_text(text)
    assert_accessible(page)

    page.goto(stack.ready["api"] + link(page, "Screen").get_attribute("href"))
    expect(page.get_by_role("region", name="CD drives")).to_contain_text(r"amd64\2k25")
    assert_accessible(page)
    # Both at once: the second request must not name the first ISO again.
    button(page, "Eject").evaluate_all("(buttons) => buttons.forEach((one) => one.click())")
    settled(stack, "desk", isos=["", ""])
    button(drive(page, 1), "Insert…").click()
    dialog.get_by_label("ISO file").select_option(label=f"{MARKUP} (rescue-cd)")
    submit(page, "Insert")
    button(page, "Restart from this ISO…").click()
    dialog.get_by_label("Cut the power at once").check()
    assert_accessible(page)
    submit(page, "Restart")
    expect(drive(page, 1)).to_contain_text("rescue-cd, boots first")


@pytest.mark.long
def test_a_vm_gets_drives_and_the_screen_shows_a_download_and_its_failure(stack, page):
    running(stack, "web", owner="initech")
    token = stack.client.post("/v1/api-tokens", {"name": "support", "role": "operator"})["token"]
    refused = []
    page.on("response", lambda answer: answer.status >= 400 and "/v1/" in answer.url and refused.append(answer.url))
    sign_in(page, stack, token=token, view="instances/web")
    more(page, "Insert an ISO…")
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("ISO file").select_option("win")
    expect(dialog).to_contain_text("The licence windows costs €20.00 a month")
    assert_accessible(page)
    dialog.get_by_label("ISO file").select_option("rescue-cd")
    submit(page, "Insert and restart")
    web = settled(stack, "web", isos=["rescue-cd", ""], boots_iso=False)

    page.goto(stack.ready["api"] + link(page, "Screen").get_attribute("href"))
    bar = page.get_by_role("region", name="CD drives")
    report(
        page, web, reason="iso-pending", message="its host is downloading an ISO, and inserts it when it has arrived"
    )
    expect(bar).to_contain_text("is downloading an ISO")
    assert_accessible(page)
    report(page, web, state="failed", reason="iso-failed", message="its host cannot get an ISO, and keeps trying")
    expect(bar).to_contain_text("Eject it, and the VM starts")
    with page.expect_response("**/media"):
        button(drive(page, 1), "Eject").click()
    settled(stack, "web", isos=["", ""])
    assert refused == []


@pytest.mark.long
def test_the_forms_and_their_commands_set_the_platform_and_replace_its_state(stack, page):
    sign_in(page, stack, view="instances")
    button(page, "Create…").click()
    form, dialog = page.get_by_role("complementary"), page.get_by_role("dialog")
    form.get_by_label("Name").fill("office")
    form.get_by_label("Image").select_option("win")
    form.get_by_label("Second CD drive").select_option("")
    expect(form.get_by_role("alert")).to_contain_text("finds no disk")
    assert_accessible(page)
    form.get_by_label("Disks and NIC").select_option("compatible")
    expect(form.get_by_role("alert")).to_have_count(0)
    run_as_command(stack, form)
    settled(stack, "office", isos=["win", ""], devices="compatible", secure_boot=True)

    link(page, "office").click()
    button(drive(page, 1), "Eject").click()
    expect(drive(page, 1)).to_contain_text("empty")
    button(drive(page, 2), "Insert…").click()
    dialog.get_by_label("ISO file").select_option("virtio-win")
    run_as_command(stack, dialog)
    settled(stack, "office", isos=["", "virtio-win"])

    more(page, "Firmware and devices…")
    button(dialog, "New TPM…").click()
    expect(dialog).to_contain_text("BitLocker")
    expect(button(dialog, "Replace the TPM")).to_be_disabled()
    assert_accessible(page)
    with page.expect_request(lambda request: request.method == "PATCH") as sent:
        submit(page, "Replace the TPM", {"Type office to confirm": "office"})
    assert sent.value.post_data_json["new_tpm"]
    office = settled(stack, "office")

    report(page, office, state="failed", reason="variables-unfit", message="its variables do not fit the firmware")
    expect(button(page, "New UEFI variables…")).to_be_visible()
    assert_accessible(page)
    button(page, "New UEFI variables…").click()
    page.unroute_all(behavior="wait")
    assert_accessible(page)
    run_as_command(stack, dialog)
    settled(stack, "office")

    expect_vm(page, "office", "Running")
    more(page, "Firmware and devices…")
    dialog.get_by_label("Secure Boot").select_option("off")
    dialog.get_by_label("Nested virtualization").select_option("on")
    dialog.get_by_label("Time zone").fill("Asia/Tokyo")
    expect(dialog.get_by_role("alert")).to_contain_text("BitLocker")
    assert_accessible(page)
    run_as_command(stack, dialog)
    settled(stack, "office", secure_boot=False, tpm=True, timezone="Asia/Tokyo", nested=True)

    more(page, "Rebuild…")
    dialog.get_by_label("Image").select_option("rescue-cd")
    assert_accessible(page)
    submit(page, "Rebuild", {"Type office to confirm": "office"})
    settled(stack, "office", isos=["rescue-cd", ""], os="", licences=[])


@pytest.mark.long
def test_the_guest_agent_sets_the_password_of_a_named_user(stack, page):
    running(stack, "agent", image="", isos=["win"])
    sign_in(page, stack, view="instances/agent")
    more(page, "Reset password…")
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_label("User")).to_have_value("Administrator")
    assert_accessible(page)
    submit(page, "Set", {"User": "Anna"})
    expect(dialog).to_contain_text("The guest has taken it")
    expect(dialog.get_by_role("heading")).to_have_text("The password of Anna on agent")
    expect(dialog.locator("code")).to_have_text(re.compile(r"^\S{12,}$"))
    assert_accessible(page)

    failure = {"state": "failed", "reason": "no-agent", "message": "no guest agent answers"}
    page.route("**/v1/operations/*", lambda route: route.fulfill(json=failure))
    expect(dialog.get_by_role("alert")).to_have_text("It was not set.")
    expect(dialog.locator("code")).to_have_count(0)
    failure["reason"] = "password-unknown"
    expect(dialog.locator("code")).to_be_visible()


@pytest.mark.long
def test_a_provider_adds_an_iso_with_a_price_and_makes_a_template(stack, page):
    sign_in(page, stack, view="images")
    dialog, added = page.get_by_role("dialog"), iso("firewall")
    button(page, "Add an image…").click()
    assert_accessible(page)
    button(page, "Add by URL…").click()
    dialog.get_by_label("Format").select_option("iso")
    assert_accessible(page)
    fields = {"Name": "firewall", "URL": added["url"], "SHA-256": added["sha256"], "Licences to bill": "support"}
    submit(page, "Add", fields)
    row = page.get_by_role("row", name="firewall ISO")
    button(row, "Price…").click()
    assert_accessible(page)
    submit(page, "Save", {"support, EUR a month": "7.50"})
    expect(row).to_contain_text("support (€7.50 a month)")

    running(stack, "model", image="", isos=["firewall"], owner="umbrella")
    stack.run("instances", "backup", "model", "--name", "installed", "--wait")
    page.get_by_role("navigation", name="tabs").get_by_role("link", name="Backups").click()
    page.get_by_role("row", name="installed").get_by_role("link", name="model").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("model")
    expect(button(page, "Make a template…")).to_be_visible()
    assert_accessible(page)
    button(page, "Make a template…").click()
    dialog.get_by_label("Name", exact=True).fill("for-umbrella")
    run_as_command(stack, dialog)
    assert stack.client.get("/v1/images/for-umbrella")["owner"] == "umbrella"

    stack.run("instances", "backup", "model", "--name", "again", "--whole", "--wait")
    button(page.get_by_role("row", name="again"), "Make a template…").click()
    dialog.get_by_label("Name", exact=True).fill("gateway")
    dialog.get_by_label("Only for the customer").fill("")
    expect(button(dialog, "Make")).to_be_disabled()
    dialog.get_by_label("Give the data of umbrella to others").check()
    assert_accessible(page)
    submit(page, "Make")
    expect(page.get_by_role("row", name="gateway template")).to_contain_text("support (€7.50 a month)Everybody")
    assert_accessible(page)

    link(page, "Instances").click()
    button(page, "Create…").click()
    form = page.get_by_role("complementary")
    form.get_by_label("Image").select_option("gateway")
    for text in ("takes no SSH keys", "The licence support costs €7.50 a month"):
        expect(form).to_contain_text(text)
