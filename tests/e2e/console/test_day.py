"""A provider's first day in the browser alone, with two hosts that have libvirt and a real guest."""

import pytest
from playwright.sync_api import expect

from bettercompute.console.app import WEB
from tests.e2e.conftest import until
from tests.e2e.console.conftest import assert_accessible, launch, sign_in
from tests.e2e.console.steps import button, expect_vm, link, more, page_head, show, submit
from tests.hosts.conftest import images, machine, machine_site, store  # noqa: F401 - fixtures
from tests.hosts.provider import Provider, providing
from tests.hosts.sector import TYPIST

pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif(not (WEB / "terminal/novnc").is_dir(), reason="needs noVNC: make terminal"),
]
HAS_TEXT = """() => {
  const canvas = document.querySelector("canvas");
  return canvas.getContext("2d").getImageData(0, 0, canvas.width, 64).data.some((value, at) => at % 4 < 3 && value);
}"""
NOTE_STATUSES = """() => {
  window.statuses = new Set();
  const look = () => statuses.add(document.querySelector("[role=status]").textContent);
  new MutationObserver(look).observe(document.body, { subtree: true, childList: true, characterData: true });
}"""
NOTE_TUNNELS = """
  window.tunnels = [];
  window.WebSocket = class extends WebSocket {
    constructor(...parts) {
      super(...parts);
      tunnels.push(this);
    }
  };
"""


class Newcomer(Provider):
    """Its nodes have only joined."""

    enable = Provider.join


@pytest.fixture(scope="module")
def browser(machine):  # noqa: F811 - the fixture
    with machine.network.entered():
        yield from launch()


@pytest.fixture
def provider(machine, machine_site, store, tmp_path):  # noqa: F811 - the fixtures
    with providing(machine, tmp_path, store, kind=Newcomer) as running, running.second_host(machine_site):
        yield running


def enable(page, fields):
    page.get_by_text("How much is sold").click()
    submit(page, "Enable", fields | {"Memory that the host keeps": "0", "Disk that the host keeps": "0"})


@pytest.mark.long
def test_from_a_joined_node_to_a_guests_screen_and_through_a_drain(provider, images, page, new_page):  # noqa: F811 - the fixture
    stack, image = provider.stack, images.add(TYPIST)
    sign_in(page, stack, view="")
    expect(page.get_by_role("main")).to_contain_text("Nothing is sold yet.")
    button(page, "Enable a host…").click()
    enable(page, {"Nodes": "host-1"})
    button(page, "Add an image…").click()
    button(page, "Add by URL…").click()
    page.get_by_label("Format").select_option("raw")
    submit(page, "Add", {"Name": "typist", "URL": image.url, "SHA-256": f"{image.sha256.hex()}  typist.raw"})
    button(page, "Add a network…").click()
    page.get_by_label("The addresses are private").check()
    submit(page, "Add", {"Name": "lab", "IP ranges": "10.77.0.10 - 10.77.0.20"})
    button(page, "Create…").click()
    form = page.get_by_role("complementary")
    form.get_by_label("Network").select_option("lab")
    for label, text in {"Name": "shop", "Customer": "acme", "Memory": "32MiB", "Disk": "1MiB"}.items():
        form.get_by_label(label, exact=True).fill(text)
    button(form, "Create").click()
    expect_vm(page, "shop", "Running")
    expect(page.get_by_role("main")).to_contain_text("10.77.0.10")

    def has_shown(text):
        with provider.started("instances", "console", "shop", "--log") as log:
            return text.encode() in log.stdout.read()

    with page.context.expect_page() as opened:
        link(page, "Screen").click()
    screen = opened.value
    expect(screen.get_by_role("status")).to_have_text("live")
    until(lambda: has_shown("boot 1") and screen.evaluate(HAS_TEXT), what="the BIOS on the screen")
    screen.keyboard.type("hello")
    button(screen, "Type text…").click()
    assert_accessible(screen)
    screen.get_by_role("textbox").fill("Pa$s_w?rd")
    button(screen, "Type").click()
    until(lambda: has_shown("helloPa$s_w?rd"), what="the keys")

    token = stack.client.post("/v1/api-tokens", {"name": "acme", "role": "operator", "owner": "acme"})["token"]
    portal = new_page()
    portal.add_init_script(NOTE_TUNNELS)
    portal.goto(f"{stack.ready['api']}/portal/servers/shop/console#token={token}")
    expect(button(portal, "Ctrl-Alt-Del")).to_be_enabled()
    until(lambda: portal.evaluate(HAS_TEXT), what="the customer's screen")
    portal.locator("canvas").press("Control+.")
    expect(button(portal, "Ctrl-Alt-Del")).to_be_focused()
    # The customer's tunnel does not end, as when the old host is slow to remove its paused guest.
    portal.evaluate("() => { tunnels[0].onmessage = tunnels[0].onclose = null }")

    screen.evaluate(NOTE_STATUSES)
    show(page, "nodes/host-2")
    more(page, "Enable…")
    enable(page, {})
    until(lambda: not stack.client.get("/v1/capacity/host-2")["reason"], what="the second host")
    show(page, "nodes/host-1")
    more(page, "Drain…")
    submit(page, "Drain", {"Type host-1 to confirm": "host-1"})
    until(lambda: stack.client.get("/v1/instances/shop")["node_id"] == "host-2", what="the move")
    until(lambda: stack.client.get("/v1/instances/shop")["workflow"]["state"] == "succeeded", what="its end")
    assert (stack.client.get("/v1/instances/shop")["workflow"]["live"], has_shown("boot 2")) == (True, False)
    # It reads "ended" in between only if its tunnel ends before the page sees the guest run on the new host.
    screen.wait_for_function("() => statuses.has('connecting')")
    expect(screen.get_by_role("status")).to_have_text("live")
    screen.keyboard.type("again")
    until(lambda: has_shown("again"), what="the keys on the new host")
    portal.wait_for_function("() => tunnels.length > 1")
    expect(button(portal, "Ctrl-Alt-Del")).to_be_enabled()
    portal.locator("canvas").press_sequentially("mine")
    until(lambda: has_shown("againmine"), what="the customer's keys on the new host")
    portal.close()
    expect(page_head(page)).to_contain_text("Drained")
    button(page, "Enable the host…").click()
    submit(page, "Enable")
    assert stack.client.get("/v1/capacity/host-1")["enabled"]
    show(page, "")
    expect(page.get_by_role("main")).to_contain_text("Sold: 1 instance.")
    screen.evaluate("() => statuses.clear()")
    stack.client.post("/v1/instances/shop/move", {"live": False})
    screen.wait_for_function("() => statuses.has('ended')", timeout=300_000)  # the guest ignores the power button
    until(lambda: stack.client.get("/v1/instances/shop")["node_id"] == "host-1", what="the move back")
    until(lambda: stack.client.get("/v1/instances/shop")["state"] == "running" and has_shown("boot 2"), what="the boot")
    show(page, "runs")
    expect(link(page, "migration of instance shop")).to_be_visible()
