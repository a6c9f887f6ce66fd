"""An operator ends a rollout's wait for Ceph in the console. The nodes of a dev stack cannot reboot their machine."""

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import dev_stack
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, execute, page_head, submit

pytestmark = [pytest.mark.foreign, pytest.mark.long]


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "1") as started:
        # No agent reports this pool's servers, so any node may be one.
        execute(
            started,
            "INSERT INTO pools (name, ceph_pool, agents, size_bytes, seal_to, fsid, fullness, created_by)"
            " VALUES ('fast', 'guests', '{s1}', 1e13, '', 'cluster', 'ok', 'test')",
        )
        yield started


def test_a_run_that_waits_for_ceph_goes_on_when_an_operator_ignores_ceph(stack, page):
    body = {"kind": "node.reboot", "nodes": ["node-1"], "max_concurrency": "1"}
    sign_in(page, stack, view=f"runs/{stack.client.post('/v1/rollouts', body)['rollout_id']}")
    expect(page.get_by_text("when Ceph can spare a server (pool fast: ")).to_be_visible()
    button(page, "Ignore Ceph…").click()
    expect(page.get_by_role("dialog")).to_contain_text("VMs may hang")
    assert_accessible(page)
    submit(page, "Ignore Ceph")
    expect(page.get_by_role("row", name="capability-missing")).to_contain_text("node-1")
    expect(button(page, "Ignore Ceph…")).to_have_count(0)

    def answer_with(changes):
        return lambda route: route.fulfill(json=route.fetch().json() | changes)

    drained = {"node_id": "node-1", "message": "the host is empty, and waits for Ceph: pool fast: osd.7 is down"}
    page.route("**/v1/rollouts/*", answer_with({"state": "running", "drain": True, "waits_for": "nodes"}))
    page.route("**/v1/rollouts/*/nodes?state=running", answer_with({"items": [drained]}))
    expect(button(page_head(page), "Ignore Ceph…")).to_be_visible()
    page.unroute_all(behavior="ignoreErrors")
