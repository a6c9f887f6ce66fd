"""The console says how old it is, finds what people paste, and loses neither their place nor what they typed."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from bettercompute.console.app import WEB
from tests.e2e.conftest import dev_stack
from tests.e2e.console.conftest import sign_in
from tests.e2e.console.steps import button, close_button, execute, headline, link, show

pytestmark = pytest.mark.foreign

# Read every 10 to 60 s on purpose, so they are late only that much later.
RARE = re.compile(
    r"/v1/(doctor|kinds|usage|commands|stores|backup-plans|plans|prices|locations|ledger|pools|outages)\b"
)
# Stands between the page and the API. It breaks one path, and knows when all others are answered.
NETWORK = """{
  const real = fetch, pending = new Set();
  window.network = {
    asked: new Set(),
    fault: null,
    release: [],
    setFault(fault) {
      this.fault = fault;
      this.asked.clear();
      for (const go of this.release.splice(0)) go();
    },
    async settle() {
      while (pending.size) {
        await Promise.allSettled(pending);
        await new Promise((resolve) => {
          const { port1, port2 } = new MessageChannel();
          port1.onmessage = resolve;
          port2.postMessage(null);
        });
      }
      return { asked: [...this.asked], isGrey: getComputedStyle(document.querySelector("main")).filter !== "none" };
    },
  };
  window.fetch = async (address, options) => {
    const path = address.split("?")[0], { fault } = network;
    network.asked.add(path);
    if (fault?.path === path) {
      if (fault.kind === "slow") await new Promise((resolve) => network.release.push(resolve));
      return { ok: false, status: 504, headers: new Headers(), json: async () => ({}) };
    }
    const work = real(address, options).then(async (answer) => {
      const text = await answer.text();
      return Object.assign(answer, { json: async () => JSON.parse(text) });
    });
    pending.add(work);
    return work.finally(() => pending.delete(work));
  };
}"""


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "1", "--runtime", "files", "--gpus", "2") as running:
        execute(
            running,
            "WITH made AS (INSERT INTO nodes (node_id, site, role, attestor) "
            "SELECT 'spare-' || number, 'lab', 'node', 'join-token' FROM generate_series(10, 99) AS number "
            "RETURNING node_id), labelled AS (INSERT INTO node_labels (node_id, source, key, value) "
            "SELECT node_id, 'system', 'bc.dev/memory-gib', CASE node_id WHEN 'spare-50' THEN '512' ELSE '1024' END "
            "FROM made) INSERT INTO node_sessions (node_id) SELECT node_id FROM made",
        )
        yield running


@pytest.fixture(scope="module")
def views(stack):
    """Addresses of each entry of the console's table of views."""
    post = stack.client.post
    post("/v1/instances", {"name": "web", "image": "demo"})
    post("/v1/customers", {"name": "acme"})
    post("/v1/machines", {"machines": [{"name": "u1", "mac": "52:54:00:00:00:01"}]})
    booking = post("/v1/bookings", {"gpus": 1, "ends_at": (datetime.now(UTC) + timedelta(days=1)).isoformat()})
    rollout = post("/v1/rollouts", {"kind": "inventory.refresh", "nodes": ["spare-10"]})
    plain = ("", "join", "instances", "machines", "runs", "approvals", "events", "health", "audit", "settings")
    return {view: [view] for view in (*plain, "nodes", "images", "networks", "storage", "backups")} | {
        "plans": ["plans", "plans?tab=locations"],
        "customers": ["customers", "customers?name=acme"],
        "nodes/ID": ["nodes/node-1", "nodes/spare-10?tab=spec"],
        "instances/ID": ["instances/web?tab=timeline"],
        "gpus": [f"gpus?booking={booking['booking_id']}"],
        "machines/ID": ["machines/u1"],
        "runs/ID": [f"runs/{rollout['rollout_id']}"],
    }


def rows(page):
    return page.get_by_role("grid").locator("tr[data-id]")


def find(page, text):
    page.get_by_label("find", exact=True).fill(text)


@pytest.mark.long
def test_each_failed_or_slow_read_greys_its_view_within_15_s(stack, views, page):
    assert set(views) == set(re.findall(r'^  "?([\w/]*)"?: \{ name:', (WEB / "main.js").read_text(), re.MULTILINE))
    page.add_init_script(NETWORK)
    page.clock.install()
    sign_in(page, stack)
    page.clock.pause_at(datetime.now(UTC) + timedelta(minutes=2))

    def after(seconds):
        page.clock.fast_forward(seconds * 1_000)
        return page.evaluate("network.settle()")

    def set_fault(fault):
        page.evaluate("(fault) => network.setFault(fault)", fault)

    for number, address in enumerate(address for addresses in views.values() for address in addresses):
        show(page, address)
        after(1)
        set_fault(None)
        paths = set(after(60)["asked"])
        assert "/v1/fleet" in paths
        # All views share the read of the fleet, so they take turns with its faults.
        cases = [(path, kind) for path in sorted(paths - {"/v1/fleet"}) for kind in ("failed", "slow")]
        for path, kind in [*cases, ("/v1/fleet", ("failed", "slow")[number % 2])]:
            set_fault({"path": path, "kind": kind})
            if path not in after(5)["asked"]:
                assert RARE.match(path), (address, path)
                after(55)
            assert after(9)["isGrey"], (address, path, kind)
            assert re.fullmatch(r"no connection: this is \d+ s old", page.get_by_role("status").text_content())
            set_fault(None)
            assert not after(5)["isGrey"], (address, path, kind)

    # Without a first answer, an empty list is not to be believed either.
    set_fault({"path": "/v1/nodes/spare-11", "kind": "slow"})
    page.evaluate("history.pushState(null, '', '/console/nodes/spare-11')")
    after(1)
    assert after(9)["isGrey"]
    # A refusal is an answer.
    show(page, "nodes/nobody")
    after(1)
    assert not after(14)["isGrey"]


def test_a_reload_waits_for_a_control_plane_that_is_offline(signed_in):
    page = signed_in
    page.route("**/v1/**", lambda route: route.fulfill(status=503))
    page.reload()
    expect(page.get_by_text("The control plane does not answer.")).to_be_visible()
    page.unroute_all()
    expect(link(page, "node-1")).to_be_visible()


def test_the_table_shows_conditions_takes_lists_and_ranges_and_keeps_its_order_and_place(stack, signed_in):
    page = signed_in
    execute(
        stack,
        "INSERT INTO node_conditions (node_id, type, source, status) VALUES ('spare-77', 'Hot', 'daemon', 'true')",
    )
    link(page, "1 node with a condition").click()
    expect(rows(page)).to_have_text([re.compile("^spare-77.*Hot")])

    find(page, "spare-[11-17,100]")
    expect(page.get_by_text("Not in the fleet: spare-100")).to_be_visible()
    page.get_by_label("select spare-11").click()
    page.get_by_label("select spare-16").click(modifiers=["Shift"])
    expect(page.get_by_text("6 selected")).to_be_visible()
    button(page, "Clear").click()

    find(page, "spare")
    button(page, "Hardware").click()
    page.reload()
    expect(rows(page).first).to_contain_text("512 GiB")
    link(page, "spare-10").focus()
    page.keyboard.press("End")
    link(page, "spare-99").click()
    expect(headline(page)).to_contain_text("spare-99")
    page.go_back()
    expect(link(page, "spare-99")).to_be_in_viewport()


def test_what_was_typed_is_not_dropped_without_a_question(stack, page):
    questions = []
    page.on("dialog", lambda question: (questions.append(question.type), question.dismiss()))
    sign_in(page, stack, view="nodes/spare-12?tab=spec")
    button(page, "Lock…").click()
    page.keyboard.type("the disk")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog").get_by_role("textbox").first).to_have_value("the disk")
    close_button(page).click()
    page.get_by_label("Spec as JSON").fill('{"daemon": {}}')
    page.evaluate("location.reload()")
    expect(page.get_by_label("Spec as JSON")).to_have_value('{"daemon": {}}')
    assert questions == ["confirm", "beforeunload"]


def test_times_are_in_the_zone_that_the_bar_names(stack, page):
    event = {"id": "1", "at": "2020-12-25T22:49:07Z", "type": "a", "text": "b", "node_id": None, "payload": {}}
    page.route("**/v1/events?*", lambda route: route.fulfill(json={"items": [event], "next": None}))
    page.context.new_cdp_session(page).send("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Tokyo"})
    sign_in(page, stack, view="events")
    expect(page.locator("time")).to_have_text("26 Dec 2020 07:49:07")
    button(page, "Asia/Tokyo").click()
    page.reload()
    expect(button(page, "UTC")).to_be_visible()
    expect(page.locator("time")).to_have_text("25 Dec 2020 22:49:07")
