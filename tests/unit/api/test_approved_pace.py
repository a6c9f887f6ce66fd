"""Approvers see the pace of a rollout, and no single operator can get around it."""

import pytest

from bettercompute.cli import approver_keys
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.store import audit
from tests.unit.api.approvers import ALICE, BOB, REBOOT, found, sign_batch
from tests.unit.api.approvers import api as api  # noqa: PLC0414 - a fixture

FAILED = 6


@pytest.fixture(autouse=True)
async def _approvers(api, database):
    await found(api, ALICE, BOB)
    await database.query("UPDATE nodes SET state = 'connected'")
    await database.query("UPDATE node_sessions SET capabilities = '{reboot}'")


async def begin(api, *signers, **limits):
    rollout_id = (await api.post("/v1/rollouts", json=REBOOT | limits)).json()["rollout_id"]
    await sign(api, rollout_id, *signers)
    return rollout_id


async def sign(api, batch_id, *signers):
    for signer in signers:
        assert (await sign_batch(api, signer, batch_id)).status_code == 201


async def released(context):
    """Let the controller work, and return the nodes whose command may be sent."""
    while await RolloutController(context).reconcile():
        pass
    rows = await context.database.query("SELECT node_id FROM commands WHERE state = 1 AND not_before IS NULL")
    return sorted(row["node_id"] for row in rows)


async def fail(database, node_id):
    await database.query(
        "UPDATE commands SET state = $1, finished_at = compute_now() WHERE node_id = $2", FAILED, node_id
    )


async def test_approvers_see_every_limit_and_their_deadline(api, bettercompute, tmp_path):
    approver_keys.make(tmp_path / "key")
    limits = ["--max-concurrency", "2", "--max-failures", "1", "--canary", "1", "--soak", "10m"]
    begun = await bettercompute("run", "node.reboot", "--all", *limits, "--window", "Sat 01:00-05:00", "--detach")
    assert "within 1d" in begun.stderr
    shown = await bettercompute("approve", begun.stdout.strip(), "--key", str(tmp_path / "key"))
    for line in ("to 2 nodes at once", "after more than 1 failure", "1 first, then a soak of 10m", "Sat 01:00-05:00"):
        assert line in shown.stderr
    [waiting] = (await api.get("/v1/approvals")).json()
    assert (waiting["pace"]["max_concurrency"], waiting["expires_at"] < waiting["not_after"]) == (2, True)


async def test_signing_the_current_set_does_not_claim_that_nothing_changes(bettercompute, tmp_path):
    approver_keys.make(tmp_path / "key")
    shown = (await bettercompute("pki", "approvers", "sign", "--current", "--key", str(tmp_path / "key"))).stderr
    for text in ("approvers: ", "alice", "bob", "2 of 2 must approve", "replaces the earlier set"):
        assert text in shown
    assert "nobody" not in shown


@pytest.mark.parametrize("signers", [(), (ALICE, BOB)])
async def test_limits_are_never_raised(api, context, signers):
    rollout_id = await begin(api, *signers)
    for wider in ({"max_concurrency": "100%"}, {"max_failures": 1}):
        refused = await api.post(f"/v1/rollouts/{rollout_id}/resume", json=wider)
        assert (refused.status_code, "can only be lowered" in refused.text) == (409, True)
    assert await released(context) == (["n1"] if signers else [])


async def test_limits_are_lowered_and_the_audit_log_has_them(api, context):
    rollout_id = await begin(api, ALICE, BOB, max_concurrency=2, max_failures=2)
    await api.post(f"/v1/rollouts/{rollout_id}/resume", json={"max_concurrency": "50%", "max_failures": 1})
    [entry] = await audit.list_page(context.database, page_size=1)
    assert (entry.details["max_concurrency"], entry.details["max_failures"]) == (1, 1)
    assert await released(context) == ["n1"]


@pytest.mark.parametrize("limits", [{}, {"canary": 1, "max_failures": 2}])
async def test_a_change_that_has_failed_does_not_reach_the_other_nodes(api, context, limits):
    rollout_id = await begin(api, ALICE, BOB, **limits)
    path = f"/v1/rollouts/{rollout_id}"
    assert await released(context) == ["n1"]
    # A failure that is recorded during a pause has halted nothing yet.
    await api.post(f"{path}/pause")
    await fail(context.database, "n1")
    assert await released(context) == []
    assert (await api.post(f"{path}/resume", json={})).status_code == 200
    assert await released(context) == []
    refused = await api.post(f"{path}/resume", json={})
    assert (refused.status_code, "need a new approval" in refused.text) == (409, True)
    commands = [one["id"] for one in (await api.get("/v1/commands")).json()["items"]]
    assert (await api.post(f"/v1/batches/{rollout_id}/steps", json={"commands": commands})).status_code == 409


async def test_no_resume_does_without_the_canary_that_approvers_have_signed_for(api, context):
    await api.patch("/v1/nodes/n1/labels", json={"set": {"ring": "0"}})
    path = f"/v1/rollouts/{await begin(api, ALICE, BOB, canary='ring=0')}"
    assert (await api.post(f"{path}/exclude", json={"node_id": "n1"})).status_code == 200
    assert (await released(context), (await api.get(path)).json()["reason"]) == ([], "no-canary")
    refused = await api.post(f"{path}/resume", json={})
    assert (refused.status_code, "need a new approval" in refused.text) == (409, True)


async def test_only_its_creator_sets_the_pace_of_a_stepwise_batch(api, clients, context):
    batch_id = (await api.post("/v1/commands", json=REBOOT | {"stepwise": True})).json()["batch_id"]
    await sign(api, batch_id, ALICE, BOB)
    path, both = f"/v1/rollouts/{batch_id}/resume", {"max_concurrency": 2}
    assert (await clients["operator"].post(path, json=both)).status_code == 409
    assert (await api.post(path, json=both)).status_code == 200
    assert await released(context) == ["n1", "n2"]


async def test_the_wait_for_offline_nodes_counts_from_the_approval(api, context):
    await context.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'n2'")
    rollout_id = await begin(api, not_after_ms=600_000)
    await context.database.query(
        "UPDATE rollouts SET created_at = created_at - interval '5 h', not_after = not_after - interval '5 h', "
        "first_not_after = first_not_after - interval '5 h'"
    )
    assert await released(context) == []
    await sign(api, rollout_id, ALICE, BOB)
    assert await released(context) == ["n1"]
    [row] = await context.database.query(
        "SELECT round(extract(epoch FROM r.not_after - a.decided_at) / 60) AS minutes "
        "FROM rollouts r, approval_batches a"
    )
    assert row["minutes"] == 10


async def test_a_signature_after_the_deadline_is_refused(api, database):
    rollout_id = await begin(api, ALICE)
    await database.query("UPDATE rollouts SET not_after = compute_now()")
    assert (await sign_batch(api, BOB, rollout_id)).status_code == 409


async def test_more_nodes_than_one_approval_covers_are_refused(api, monkeypatch):
    monkeypatch.setattr("bettercompute.services.approvals.pace.BATCH_NODES_MAX", 1)
    refused = await api.post("/v1/rollouts", json=REBOOT)
    assert (refused.status_code, "one approval covers at most 1 nodes, not 2" in refused.text) == (400, True)
