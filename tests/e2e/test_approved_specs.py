"""Values of a spec that act as root, from the request through the approvers to the node."""

import pytest

from bettercompute.daemon import node as node_module
from bettercompute.daemon.access import AccessSettings
from tests.e2e.guarded_fleet import PAGES_FILE, eventually, guarded_fleet
from tests.e2e.in_process import in_process_site
from tests.unit.daemon.unit_peers import receiving

__all__ = ["in_process_site"]


@pytest.fixture
async def fleet(in_process_site, monkeypatch):
    async with guarded_fleet(in_process_site, monkeypatch) as made:
        yield made


def pages(count):
    return {"sections": {"host.huge_pages": [{"size_bytes": 2**21, "count": count}]}}


def reserved(node):
    return int((node.root / PAGES_FILE).read_text())


async def reaches(fleet, path, state):
    async def probe():
        found = await fleet.ask("GET", path)
        assert found["state"] not in {"failed", "halted"}, found
        return found["state"] == state

    await eventually(probe)


async def test_a_new_value_is_parked_until_it_is_approved_and_a_newer_one_withdraws_the_request(fleet):
    node, path = await fleet.start("n1"), "/v1/nodes/n1/spec"
    mistaken = (await fleet.ask("PATCH", path, pages(1)))["approval_batch_id"]
    refused = (await fleet.ask("PATCH", path, pages(2)))["approval_batch_id"]
    assert (await fleet.ask("PATCH", path, pages(2)))["approval_batch_id"] == refused
    assert (await fleet.ask("GET", f"/v1/approvals/{mistaken}"))["state"] == "refused"
    spec = await fleet.settled("n1")
    assert (spec["state"], spec["sections"][0]["reason"], reserved(node)) == ("parked", "approval-required", 0)

    await fleet.ask("POST", f"/v1/approvals/{refused}/refusal", {"reason": "not today"})
    await fleet.sign((await fleet.ask("PATCH", path, pages(2)))["approval_batch_id"])
    await reaches(fleet, path, "applied")
    assert reserved(node) == 2
    assert (await fleet.ask("PATCH", path, pages(2)))["approval_batch_id"] is None


async def test_a_rollout_waits_for_approvers_and_is_judged_by_its_own_unit(fleet):
    nodes = [await fleet.start("n1")]
    with receiving() as receiver:
        receiver.status = 503
        await fleet.ask("PATCH", "/v1/nodes/n1/spec", {"sections": {"host.telemetry": {"otlp_endpoint": receiver.url}}})
        await reaches(fleet, "/v1/nodes/n1/spec", "parked")
        nodes.append(await fleet.start("n2"))
        overtaken = (await fleet.ask("PATCH", "/v1/nodes/n1/spec", pages(4)))["approval_batch_id"]
        rollout = await fleet.ask("POST", "/v1/rollouts", pages(3) | {"nodes": ["n1", "n2"], "watch_ms": 0})
        assert (rollout["approvals_required"], (await fleet.ask("GET", "/v1/nodes/n2/spec"))["generation"]) == (2, 0)
        await fleet.sign(rollout["rollout_id"])
        await reaches(fleet, f"/v1/rollouts/{rollout['rollout_id']}", "succeeded")
        await nodes[0].stop()
    assert [reserved(node) for node in nodes] == [3, 3]
    assert (await fleet.ask("GET", f"/v1/approvals/{overtaken}"))["state"] == "refused"


async def test_a_daemon_that_would_not_wait_gets_new_values_only_by_a_rollout(fleet, monkeypatch):
    monkeypatch.setattr(node_module, "SPEC_ALLOW", "something-else")
    await fleet.start("old")
    refusal = await fleet.call("PATCH", "/v1/nodes/old/spec", pages(1))
    assert (refusal.status_code, "rollouts spec --node old" in refusal.text) == (409, True)
    assert (await fleet.ask("GET", "/v1/nodes/old/spec"))["generation"] == 0


async def test_a_host_denies_the_journal_and_telemetry_and_keeps_its_other_powers(fleet):
    await fleet.start("n1", AccessSettings(deny=("logs.collect.journal", "host.telemetry")))
    reasons = []
    for payload in ({"units": ["not-there.service"]}, {"files": ["/not-there.log"]}):
        made = await fleet.ask("POST", "/v1/commands", {"kind": "logs.collect", "payload": payload, "nodes": ["n1"]})

        async def reason(path=f"/v1/commands/{made['commands'][0]['id']}"):
            return (await fleet.ask("GET", path))["reason"]

        reasons.append(await eventually(reason))
    assert reasons == ["not-allowed", "nothing-readable"]
    with receiving() as receiver:
        await fleet.ask("PATCH", "/v1/nodes/n1/spec", {"sections": {"host.telemetry": {"otlp_endpoint": receiver.url}}})
        assert (await fleet.settled("n1"))["sections"][0]["reason"] == "not-allowed"
    assert receiver.exports.empty()


async def test_a_token_that_could_read_a_secret_cannot_hand_out_its_label(fleet):
    await fleet.join("n1")
    await fleet.ask("PUT", "/v1/secrets/vault", {"value": "c2VjcmV0", "labels": {"team": "a"}})
    for login, team, allowed in (("user", "a", False), ("user", "b", True), ("none", "a", True)):
        made = await fleet.ask("POST", "/v1/api-tokens", {"name": login + team, "role": "operator", "login": login})
        labelled = await fleet.call("PATCH", "/v1/nodes/n1/labels", {"set": {"team": team}}, token=made["token"])
        invited = await fleet.call("POST", "/v1/tokens", {"labels": {"team": team}}, token=made["token"])
        assert (labelled.is_success, invited.is_success) == (allowed, allowed)


async def test_one_token_drains_no_host_for_a_reboot_before_approvers_have_signed(fleet):
    await fleet.start_guest("old")
    await fleet.start("new", runtime="files")
    await fleet.sign((await fleet.ask("POST", "/v1/capacity/enable", {"node_ids": ["new"]}))["approval_batch_id"])
    rollout = await fleet.ask("POST", "/v1/rollouts", {"kind": "node.reboot", "nodes": ["old"], "drain": True})
    path = f"/v1/rollouts/{rollout['rollout_id']}"

    async def waits():
        return (await fleet.ask("GET", path))["waits_for"] == "approval"

    await eventually(waits)
    assert (await fleet.ask("GET", "/v1/capacity/old"))["enabled"]
    assert (await fleet.ask("GET", "/v1/instances/guest"))["workflow"] is None
    await fleet.sign(rollout["rollout_id"])

    async def has_ended():
        return [one for one in (await fleet.ask("GET", f"{path}/nodes"))["items"] if one["ended_at"]]

    [turn] = await eventually(has_ended)
    assert (turn["reason"], (await fleet.ask("GET", "/v1/instances/guest"))["node_id"]) == ("reached", "new")
