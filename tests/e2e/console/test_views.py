"""The console in Chromium, on a stack with two real nodes and sixty that never connect."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sysconfig
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from playwright.sync_api import expect

from tests.e2e.conftest import BETTER_COMPUTE, dev_stack, until
from tests.e2e.console.conftest import PLAIN_HOST, assert_accessible, sign_in
from tests.e2e.console.steps import (
    BAR,
    button,
    close_button,
    enter,
    execute,
    headline,
    link,
    more,
    page_head,
    run_as_command,
    show,
    submit,
    type_token,
)
from tests.e2e.releases import make_release
from tests.ports import free_port

pytestmark = pytest.mark.foreign

MARKUP = "<img src=x onerror=alert(1)>"
TOLD_WITHIN_MS = 15_000
NO_CHANGE = {"More", "Select in Fleet", "Check again", "Discard", "Open in the editor", "Clear", "End…"}
with_and_without_axe = pytest.mark.parametrize("with_axe", [False, pytest.param(True, marks=pytest.mark.long)])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("console")


@pytest.fixture(scope="module")
def stack(folder):
    with dev_stack("--nodes", "2", "--dir", str(folder)) as running:
        execute(
            running,
            "WITH made AS (INSERT INTO nodes (node_id, site, role, attestor) "
            "SELECT 'spare-' || number, 'lab', 'node', 'join-token' FROM generate_series(10, 69) AS number "
            "RETURNING node_id) INSERT INTO node_sessions (node_id) SELECT node_id FROM made",
        )
        yield running


@pytest.fixture(scope="module")
def views(stack):
    """The address of each view, and something that it shows."""
    stack.client.post("/v1/nodes/spare-10/lock", {"reason": MARKUP})
    script = {"kind": "script.run", "payload": {"script": f"echo 'wrote' '{MARKUP}'"}, "nodes": ["node-1"]}
    batch = stack.client.post("/v1/commands", script)["batch_id"]
    waiting = {"kind": "inventory.refresh", "nodes": ["spare-10"], "why": MARKUP}
    rollout = stack.client.post("/v1/rollouts", waiting)["rollout_id"]
    return {
        "": "Create your first virtual machine",
        "nodes": "node-1",
        "images": "No images yet",
        "networks": "Name servers",
        "storage": "No storage pools",
        "backups": "Backup storage",
        "customers": "No customers yet",
        "plans": "No plans yet",
        "nodes/spare-10": f"Locked by operator: {MARKUP}",
        "nodes/node-1?tab=spec": "Spec as JSON",
        "runs": "on node-1",
        f"runs/{rollout}": MARKUP,
        f"runs/{batch}": "1 succeeded",
        "approvals": "None are set",
        "events?node=spare-10": MARKUP,
        "health": "Last seen",
        "audit?action=node.lock&target=spare-10": MARKUP,
        "settings?tab=sessions": "(this browser)",
        "join": "Add a node",
    }


def token_of(stack, name, **rights):
    return stack.client.post("/v1/api-tokens", {"name": name, **rights})["token"]


def tour(page, views, *, with_axe):
    """Yield once in each view."""
    for view, says in views.items():
        show(page, view)
        expect(page.get_by_role("main")).to_contain_text(says)
        if with_axe:
            assert_accessible(page)
        yield view


def open_run(page, find, what):
    page.get_by_label("find", exact=True).fill(find)
    page.get_by_label("select all that were found").check()
    button(page, "Run…").click()
    page.get_by_label("What").select_option(what)


def test_the_link_of_dev_opens_the_front_page_and_leaves_no_token(stack, page):
    page.goto(stack.ready["console"])
    link(page, "Fleet").click()
    page.get_by_label("find", exact=True).fill("spare-42")
    expect(page.get_by_role("grid").get_by_role("link")).to_have_text(["spare-42"])
    assert page.url.endswith("/console/nodes?find=spare-42")
    assert stack.ready["operator_token"] not in json.dumps(page.context.storage_state())
    link(page, "spare-42").click()
    expect(page_head(page)).to_contain_text("spare-42Joined")
    page.go_back()
    expect(page.get_by_role("grid").get_by_role("link")).to_have_text(["spare-42"])


def test_the_first_steps_say_why_a_host_takes_no_instance(stack, page):
    sign_in(page, stack, view="")
    button(page, "Enable a host…").click()
    submit(page, "Enable", {"Nodes": "node-2"})
    expect(page.get_by_role("alert")).to_contain_text("node-2 takes no instances yet: bcd finds no libvirt")
    show(page, "nodes/node-2")
    more(page, "Disable…")
    submit(page, "Disable")


def test_every_view_is_accessible_and_shows_markup_as_text(stack, views, signed_in):
    page = signed_in
    for _ in tour(page, views, with_axe=True):
        assert page.locator("img").count() == 0

    marked = stack.client.get("/v1/nodes/spare-11") | {"inventory": {"cpu": {"sockets": [{"model_name": MARKUP}]}}}
    page.route("**/v1/nodes/spare-11", lambda route: route.fulfill(json=marked))
    show(page, "nodes/spare-11?tab=inventory")
    expect(page.get_by_role("cell")).to_have_text(MARKUP)
    [script] = [view for view, says in views.items() if says == "1 succeeded"]
    for view in ("events?node=spare-10", script):
        show(page, view)
        page.locator("summary").first.click()
        expect(page.locator("details")).to_contain_text([MARKUP])
        assert page.locator("img").count() == 0
    expect(page.get_by_text(f"wrote {MARKUP}")).to_have_count(2)


@with_and_without_axe
def test_a_viewer_sees_every_view_and_has_no_button_that_is_refused(stack, views, page, with_axe):
    refused = []
    page.on("response", lambda answer: answer.status == 403 and refused.append(answer.url))
    page.emulate_media(color_scheme="dark")
    sign_in(page, stack, token=token_of(stack, f"viewer-{with_axe:d}", role="viewer"))
    page.get_by_label("select node-1").check()
    expect(button(page, "Run…")).to_have_attribute("title", "This needs the role operator. Your token is viewer.")
    closed = {
        f"settings?tab={tab}": "This needs" for tab in ("api-tokens", "join-tokens", "tunnels", "secrets", "webhooks")
    }
    for view in tour(page, views | closed, with_axe=with_axe):
        assert set(page.locator("main button:enabled:visible:not(th .head)").all_text_contents()) <= NO_CHANGE, view
    assert refused == []


def test_a_token_made_on_the_page_sees_its_scope_until_it_is_revoked(stack, signed_in, new_page):
    admin, page = signed_in, new_page()
    admin.get_by_label("select spare-12").check()
    button(admin, "Label…").click()
    submit(admin, "Save", {"Set": "team = red"})
    show(admin, "settings")
    button(admin, "New token…").click()
    submit(admin, "Create", {"Name": "red", "Only nodes with": "team=red", "Valid for": "1H"})
    sign_in(page, stack, token=admin.get_by_role("dialog").get_by_role("code").inner_text())
    expect(page.get_by_role("navigation").get_by_role("link")).to_have_text(["Fleet", "Runs", "Events"])
    expect(page.get_by_role("grid").get_by_role("link")).to_have_text(["spare-12"])
    close_button(admin).click()
    button(admin.get_by_role("row", name="team=red"), "Revoke…").click()
    submit(admin, "Revoke")
    expect(page.get_by_role("heading", name="Your session has ended")).to_be_visible(timeout=TOLD_WITHIN_MS)
    type_token(page, stack.ready["operator_token"])
    expect(link(page, "node-1")).to_be_visible()


def test_the_keyboard_reaches_every_view_and_locks_a_node(stack, signed_in):
    page, keys = signed_in, signed_in.keyboard
    for name in BAR:
        enter(link(page, name), key="Shift+Tab" if name == "Fleet" else "Tab")
        expect(page).to_have_title(f"{name} · better-compute")
    keys.type("/spare-2\n")
    keys.press("ArrowDown")
    keys.press("x")
    enter(button(page, "Lock…"), key="Shift+Tab")
    keys.type("disk\n")
    expect(page.get_by_role("dialog")).to_have_count(0)
    expect(button(page, "Lock…")).to_be_focused()
    enter(link(page, "spare-21"))
    expect(page.get_by_text("Locked by operator: disk")).to_be_visible()


def test_a_rollout_starts_once_outlives_its_browser_and_obeys_another_operator(stack, signed_in, new_page):
    page, before = signed_in, len(stack.client.get("/v1/rollouts")["items"])
    page.get_by_label("select node-1").check()  # the filter hides it, so it is not asked
    open_run(page, "spare-3", "inventory.refresh")
    expect(page.get_by_text("10 are offline and will wait.")).to_be_visible()
    assert_accessible(page)
    held = []
    page.route("**/v1/rollouts", lambda route: held.append(route), times=1)  # noqa: PLW0108 - it needs a signature
    button(page, "Run").dblclick()
    until(lambda: page.title() and held, what="the request")
    rollout = held[0].fetch().json()["rollout_id"]
    held[0].abort()
    expect(page.get_by_role("alert")).to_contain_text("did not answer")
    submit(page, "Run")
    assert page.url.endswith(f"/runs/{rollout}")
    assert stack.client.get(f"/v1/rollouts/{rollout}")["nodes"]["total"] == 10
    assert len(stack.client.get("/v1/rollouts")["items"]) == before + 1
    page.context.close()

    other = sign_in(new_page(), stack, token=token_of(stack, "night", role="operator"), view=f"runs/{rollout}")
    expect(other.get_by_role("row", name="Waiting 10 away")).to_contain_text("spare-30, spare-31")
    button(other, "Pause").click()
    expect(page_head(other)).to_contain_text("inventory.refresh on spare-[30-39]Paused")
    button(other, "Resume…").click()
    submit(other, "Resume", {"At once": "3"})
    expect(page_head(other)).to_contain_text("running")
    expect(other.get_by_text("3 at once · ")).to_be_visible()
    button(other, "Cancel…").click()
    submit(other, "Cancel the run")
    expect(page_head(other)).to_contain_text("cancelled")


def test_a_script_goes_on_without_the_page_and_runs_again_where_it_failed(stack, signed_in, tmp_path):
    page, gate = signed_in, tmp_path / "gate"
    open_run(page, "node-", "script.run")
    submit(page, "Run", {"Script": f"until [ -d {gate} ]; do sleep 0.1; done; mkdir {gate}/once && echo 'gr'üß"})
    address = page.url
    page.goto("about:blank")
    gate.mkdir()
    path = f"/v1/rollouts/{address.rpartition('/')[2]}"
    until(lambda: stack.client.get(path)["nodes"]["failed"], what="the second node's failure")
    page.goto(address)
    expect(page.get_by_text("1 succeeded · 1 failed")).to_be_visible()
    expect(page.get_by_role("figure").get_by_text("grüß")).to_be_visible()
    (gate / "once").rmdir()
    button(page, "Run on those that failed…").click()
    submit(page, "Run")
    expect(page.get_by_text("1 succeeded", exact=True)).to_be_visible()


def test_output_looks_as_on_a_terminal_and_its_nodes_open_in_the_fleet(stack, signed_in):
    page = signed_in
    page.get_by_label("find", exact=True).fill("node-")
    page.get_by_label("select all that were found").check()
    button(page, "Run…").click()
    submit(page, "Run", {"Script": r"seq 20000; printf '10%%\r100%% \033[32mok\033[0m\n'; echo oops >&2"})
    expect(page_head(page)).to_contain_text(re.compile(r"seq 20000; .* on node-1, node-2SucceededStarted by operator"))
    expect(page.locator(".same p:not(.quiet)")).to_have_text("node-1, node-2")
    stdout = page.locator("figure.stdout")
    expect(stdout).to_contain_text("20000\n100% ok")
    stdout.scroll_into_view_if_needed()
    expect(stdout.get_by_text("ok", exact=True)).to_be_in_viewport()
    expect(stdout.get_by_text("ok", exact=True)).to_have_attribute("style", re.compile("color"))
    expect(page.locator("figure.stderr")).to_contain_text(re.compile("stderr.*oops"))
    with page.expect_download() as download:
        button(stdout, "Download").click()
    assert download.value.path().read_bytes().startswith(b"1\n2\n3\n")
    button(page, "Run again…").click()
    expect(page.get_by_role("textbox", name="Script")).to_have_value(re.compile("^seq 20000"))
    close_button(page).click()
    button(page.locator(".same"), "Select in Fleet").click()
    expect(page.get_by_text("2 selected")).to_be_visible()
    show(page, "audit?target=NODE-2")
    page.get_by_role("row").filter(has_text="seq 20000").get_by_role("link", name="run", exact=True).click()
    expect(headline(page)).to_contain_text("seq 20000")


def test_a_run_for_later_says_when_it_begins(stack, page):
    later = {"kind": "inventory.refresh", "nodes": ["node-1"], "not_before_ms": 3_600_000}
    sign_in(page, stack, view=f"runs/{stack.client.post('/v1/rollouts', later)['rollout_id']}")
    expect(page_head(page)).to_contain_text("begins at")
    expect(page.get_by_text("No node has started yet.")).to_be_visible()
    page.set_viewport_size({"width": 390, "height": 800})
    reason, nodes = (page.locator(f"td[data-column={name}]").bounding_box() for name in ("Reason", "Names"))
    assert reason["y"] + reason["height"] <= nodes["y"]


def test_locking_many_nodes_needs_their_number_and_is_one_request(stack, page):
    execute(
        stack,
        "WITH made AS (INSERT INTO nodes (node_id, site, role, attestor) "
        "SELECT 'many-' || number, 'lab', 'node', 'join-token' FROM generate_series(1, 101) AS number "
        "RETURNING node_id) INSERT INTO node_sessions (node_id) SELECT node_id FROM made",
    )
    sign_in(page, stack, view="?find=many-")
    expect(page_head(page)).to_contain_text("101")
    sent = []
    page.on("request", lambda request: request.method == "POST" and sent.append(request.url))
    page.get_by_label("select all that were found").check()
    button(page, "Lock…").click()
    expect(button(page, "Lock")).to_be_disabled()
    submit(page, "Lock", {"Type 101 to confirm": "101"})
    assert len(sent) == 1
    assert stack.client.get("/v1/nodes/many-101")["lock"]
    button(page, "Unlock…").click()
    run_as_command(stack, page.get_by_role("dialog"))
    assert stack.client.get("/v1/nodes/many-101")["lock"] is None
    execute(stack, "DELETE FROM nodes WHERE node_id LIKE 'many-%'")


def test_a_spec_is_not_saved_over_that_of_another_operator(stack, page):
    sign_in(page, stack, view="nodes/spare-13?tab=spec")
    mine = '{"daemon": {"log_level": "debug"}}'
    page.get_by_label("Spec as JSON").fill(mine)
    stack.run("spec", "set", "spare-13", '{"daemon": {"log_level": "error"}, "access": {"ops": ["exec"]}}')
    button(page, "Save…").click()
    button(page, "Save").click()
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("generation 1")
    expect(page.get_by_text("has saved generation 1 meanwhile")).to_be_visible()
    close_button(page).click()
    button(page, "Discard").click()
    page.get_by_label("Spec as JSON").fill(mine)
    expect(page.get_by_role("deletion")).to_have_text('- daemon.log_level = "error"')
    button(page, "Save…").click()
    submit(page, "Save")
    saved = stack.client.get("/v1/nodes/spare-13/spec")["spec"]
    assert saved.pop("access")["ops"] == ["exec"]
    assert saved == json.loads(mine)


@pytest.mark.parametrize(
    ("what", "fields"),
    [
        ("spec", {"Sections": '{"daemon": {"log_level": "debug"}}', "Canaries first": ""}),
        pytest.param("script.run", {"Script": 'echo "it\'s" $HOME\n', "Then wait": "90 min"}, marks=pytest.mark.long),
        pytest.param("inventory.refresh", {"sections": "cpu, memory", "At once": "50 %"}, marks=pytest.mark.long),
    ],
)
def test_over_plain_http_it_warns_and_copies_a_command_that_does_the_same(stack, page, what, fields):
    page.goto(stack.ready["console"].replace("127.0.0.1", PLAIN_HOST))
    type_token(page, stack.ready["operator_token"])
    expect(page.get_by_text("not encrypted")).to_be_visible()
    link(page, "Fleet").click()
    open_run(page, "spare-5", what)
    for label, text in fields.items():
        page.get_by_role("textbox", name=label, exact=True).fill(text)
    button(page, "Copy as command").click()
    expect(button(page, "Copied")).to_be_visible()
    submit(page, "Run")
    show(page, "nodes/spare-50?tab=spec")
    page.get_by_label("Spec as JSON").clear()
    page.keyboard.press("Control+v")
    line = page.get_by_label("Spec as JSON").input_value()
    environment = stack.environment | {"PATH": f"{sysconfig.get_path('scripts')}:{os.defpath}"}
    subprocess.run(["sh", "-c", f"{line} --detach"], env=environment, check=True)
    pasted, pressed = stack.client.get("/v1/rollouts", limit=2)["items"]
    for name in ("kind", "sections", "max_concurrency", "max_failures", "canaries", "soak_ms", "timeout_ms"):
        assert pasted[name] == pressed[name], name
    assert pasted["nodes"]["total"] == pressed["nodes"]["total"] == 10


@pytest.mark.long
def test_the_rarer_acts(stack, signed_in):
    page = signed_in
    stack.client.post("/v1/commands", {"kind": "inventory.refresh", "nodes": ["spare-14"]})
    show(page, "nodes/spare-14?tab=commands")
    page.get_by_text("inventory.refresh by operator: Pending").click()
    button(page, "Cancel…").click()
    submit(page, "Cancel the command")
    expect(page.get_by_text("inventory.refresh by operator: Cancelled")).to_be_visible()
    for verb in ("Lock", "Unlock"):
        button(page, f"{verb}…").click()
        submit(page, verb)
    for verb in ("Revoke", "Forget"):
        button(page, "More").click()
        button(page, f"{verb}…").click()
        submit(page, verb, {"Type spare-14 to confirm": "spare-14"})
    expect(link(page, "spare-14")).to_have_count(0)

    show(page, "settings?tab=secrets")
    button(page, "Set a secret…").click()
    submit(page, "Save", {"Name": "word", "Value": "grüß"})
    stack.run("script", "node-1", "--secret", "WORD=secret://word", "--", "sh", "-c", 'test "$WORD" = grüß')
    button(page, "Delete…").click()
    submit(page, "Delete")
    expect(page.get_by_text("There is no secret.")).to_be_visible()

    # The page goes on where it was after its session has ended.
    show(page, "nodes")
    page.get_by_label("select node-1").check()
    show(page, "settings?tab=sessions")
    button(page.get_by_role("row", name="this browser"), "End…").click()
    submit(page, "End")
    type_token(page, stack.ready["operator_token"])
    show(page, "nodes")
    expect(page.get_by_label("select node-1")).to_be_checked()


@pytest.mark.long
def test_an_upgrade(stack, folder, page):
    archive = folder / "bcd.tar.gz"
    archive.write_bytes(make_release("9.0.0", ec.generate_private_key(ec.SECP256R1())).data)
    stack.run("releases", "add", str(archive), "--key", str(folder / "release.key"))
    open_run(sign_in(page, stack), "node-2", "upgrade")
    submit(page, "Run")
    expect(page_head(page)).to_contain_text("upgrade to 9.0.0 on node-2Succeeded")
    show(page, "nodes/node-2")
    expect(page.get_by_text("9.0.0, connected to dev-")).to_be_visible()
    show(page, "settings?tab=releases")
    button(page, "Remove…").click()
    submit(page, "Remove")
    expect(page.get_by_text("There is no release.")).to_be_visible()


@contextlib.contextmanager
def api_process(stack, folder, port):
    """A second api of the stack, to stop and to kill."""
    config = folder / "api.toml"
    config.write_text(
        f'state_dir = "{folder}"\ndatabase.dsn = "{stack.ready["database"]}"\napi.port = {port}\n'
        f'gateway.advertise_url = "{stack.ready["gateway"]}"\n'
        'console.node_link = "https://graphs.example.com/?host={node}"\n'
    )

    def listens():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([*BETTER_COMPUTE, "serve", "--role", "api", "--config", config]) as process:
        try:
            until(listens, what="the api")
            yield process
        finally:
            process.kill()


@pytest.mark.long
@with_and_without_axe
def test_eight_tabs_outlast_an_api_that_stops_and_is_killed(stack, folder, views, page, with_axe):
    port = free_port()
    second = replace(stack, ready=stack.ready | {"api": f"http://127.0.0.1:{port}"})
    changed = f"spare-4{with_axe:d}"
    with api_process(stack, folder, port) as api:
        sign_in(page, second, view="?find=spare")
        page.get_by_label("select spare-15").check()
        page.locator(".table").evaluate("(table) => table.scrollTop = 640")
        *tabs, touring = [sign_in(page.context.new_page(), second, view="nodes/node-1") for _ in range(7)]
        expect(link(touring, "Dashboard")).to_have_attribute("href", "https://graphs.example.com/?host=node-1")
        expect(link(touring, "Logs")).to_have_attribute("href", "/console/terminal?node=node-1&logs")
        list(tour(touring, views, with_axe=False))
        api.send_signal(signal.SIGSTOP)
        silent = re.compile(r"no connection: this is \d+ s old")
        expect(page.get_by_role("status")).to_have_text(silent, timeout=TOLD_WITHIN_MS)
        for _ in tour(touring, views, with_axe=with_axe):
            expect(touring.get_by_role("main")).to_have_css("filter", "grayscale(1)")
    execute(stack, "UPDATE nodes SET state = 'unreachable' WHERE node_id = $1", changed)
    with api_process(stack, folder, port):
        for tab in (page, touring, *tabs):
            expect(tab.get_by_role("status")).to_have_text("live")
        expect(page.get_by_role("row", name=changed)).to_contain_text("unreachable")
        expect(page.get_by_label("find", exact=True)).to_have_value("spare")
        expect(page.get_by_text("1 selected")).to_be_visible()
        assert page.locator(".table").evaluate("(table) => table.scrollTop") == 640
