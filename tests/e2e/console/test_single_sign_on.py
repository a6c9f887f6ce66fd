"""Signing in with a company account, in a real browser, at an issuer that others wrote."""

import json
import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import expect

from bettercompute.console.app import WEB
from tests.e2e.conftest import WAIT_S, dev_stack, until
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.ports import free_port

pytestmark = [
    pytest.mark.foreign,
    pytest.mark.long,
    pytest.mark.skipif(not (WEB / "terminal").is_dir(), reason="needs xterm.js: make terminal"),
]

NAME = "user/ops@example.com"
ACCOUNTS = (
    {"sub": "ops", "email": "ops@example.com", "email_verified": True, "groups": ["staff", "web"]},
    {"sub": "sales", "email": "sales@example.com", "groups": ["<b>sales</b>"]},
)
CONFIG = """
[oidc]
issuer = "http://127.0.0.1:{port}"
client_id = "compute"
client_secret_file = "{folder}/secret"

[[oidc.roles]]
group = "web"
role = "operator"
labels = {{ team = "web" }}
login = "root"
"""


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def stack(port, tmp_path):
    (tmp_path / "secret").write_text("secret\n")
    (tmp_path / "config.toml").write_text(CONFIG.format(port=port, folder=tmp_path))
    with dev_stack("--nodes", "1", "--config", str(tmp_path / "config.toml")) as running:
        yield running


@pytest.fixture
def start_issuer(port):
    started = []

    def is_up():
        try:
            return httpx.get(f"http://127.0.0.1:{port}/jwks", trust_env=False, timeout=WAIT_S)
        except httpx.ConnectError:
            return False

    def start():
        accounts = [f"--user-claims={json.dumps(account)}" for account in ACCOUNTS]
        program = Path(sys.executable).with_name("oidc-provider-mock")
        started.append(subprocess.Popen([program, f"--port={port}", *accounts]))
        until(is_up, what="the issuer")

    yield start
    for process in started:
        process.terminate()
        process.wait(WAIT_S)


def test_a_group_gives_rights_and_a_terminal_until_its_member_is_revoked(stack, start_issuer, page, new_page):
    console, company = f"{stack.ready['api']}/console/", page.get_by_role("button", name="company account")
    [node] = until(lambda: list(stack.client.pages("/v1/nodes", selector="state=connected")), what="a node")
    stack.client.patch(f"/v1/nodes/{node['node_id']}/labels", {"set": {"team": "web"}})

    # The control plane has started without its issuer, and tokens work.
    admin = sign_in(new_page(), stack, view="settings")
    page.goto(console)
    company.click()
    expect(page.get_by_role("alert")).to_contain_text("use an API token")
    assert_accessible(page)

    start_issuer()
    company.click()
    page.get_by_role("button", name="sales").click()
    expect(page.get_by_role("alert")).to_contain_text("the issuer sent '<b>sales</b>'")

    company.click()
    page.wait_for_url(re.compile("state="))
    page.goto(re.sub(r"state=[^&]+", "state=another", page.url))
    page.get_by_role("button", name="ops").click()
    expect(page.get_by_role("alert")).to_contain_text("did not begin in this tab")
    assert stack.client.get("/v1/users") == []

    page.goto(f"{console}runs")
    company.click()
    page.get_by_role("button", name="ops").click()
    expect(page.get_by_text(NAME)).to_have_attribute("title", "operator, nodes with team=web")
    expect(page).to_have_url(f"{console}runs")
    assert [user["login"] for user in stack.client.get("/v1/users")] == ["root"]

    page.goto(f"{console}terminal?node={node['node_id']}")
    expect(page.get_by_role("status")).to_have_text("live")
    # The statement that counts a tunnel's bytes also decides whether it may stay open.
    until(lambda: any(one["output_bytes"] for one in stack.client.pages("/v1/tunnels")), what="the tunnel's check")
    page.keyboard.type("unset HISTFILE; echo sum$((20+22))\n")
    expect(page.locator(".xterm-rows")).to_contain_text("sum42")
    assert NAME in stack.run("audit", "--action", "tunnel.open").stdout

    admin.get_by_text("Users", exact=True).click()
    admin.get_by_role("button", name="Revoke…").click()
    admin.get_by_role("dialog").get_by_role("button", name="Revoke", exact=True).click()
    expect(page.get_by_role("alert")).to_contain_text(re.compile("may no longer access|session has ended"))
