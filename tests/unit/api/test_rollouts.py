"""Rollouts over the API and from the command line, with a controller that leads them."""

import asyncio
import json

import pytest

from bettercompute.store import nodes
from tests.unit.api.node_answers import end
from tests.unit.api.rollout_requests import REFRESH, begun, reasons


async def until(clients, rollout_id, wanted):
    """Wait for the news of a rollout until it is as wanted."""
    shown = (await clients["viewer"].get(f"/v1/rollouts/{rollout_id}")).json()
    async with asyncio.timeout(30):
        while not wanted(shown):
            query = {"since": shown["revision"], "wait_ms": 20_000}
            shown = (await clients["viewer"].get(f"/v1/rollouts/{rollout_id}", params=query)).json()
    return shown


async def test_it_goes_over_the_nodes_and_says_why_each_waits(clients, connected_nodes, database, asked, leading):
    await database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'n1'")
    rollout = await begun(clients, max_concurrency=1)
    assert rollout["nodes"] | {"running": 0} == {
        "total": 4, "waiting": 4, "away": 1, "running": 0, "succeeded": 0, "failed": 0, "cancelled": 0, "skipped": 0,
    }  # fmt: skip
    assert await asked() == ["n2"]
    rollout_id = rollout["rollout_id"]
    assert await reasons(clients, rollout_id) == {
        "n1": ("waiting", "away"),
        "n2": ("running", ""),
        "n3": ("waiting", "room"),
        "n4": ("waiting", "room"),
    }
    for node_id in ("n2", "n3", "n4"):
        await end(database, node_id)
        await until(
            clients, rollout_id, lambda shown, number=int(node_id[1]): shown["nodes"]["succeeded"] == number - 1
        )
    shown = await until(clients, rollout_id, lambda shown: shown["waits_for"] == "nodes")
    assert await reasons(clients, rollout_id, state="waiting") == {"n1": ("waiting", "away")}
    changed = await reasons(clients, rollout_id, since=shown["revision"] - 1)
    assert "n2" not in changed


async def test_people_pause_resume_and_cancel_it(clients, connected_nodes, database, leading):
    rollout_id = (await begun(clients, not_before_ms=60_000))["rollout_id"]
    await until(clients, rollout_id, lambda shown: shown["waits_for"] == "not-before")
    assert (await reasons(clients, rollout_id))["n1"] == ("waiting", "not-before")
    for action, state, reason in (("pause", "paused", "paused"), ("resume", "running", "not-before")):
        answer = await clients["operator"].post(f"/v1/rollouts/{rollout_id}/{action}", json={})
        assert (answer.status_code, answer.json()["state"]) == (200, state)
        await until(clients, rollout_id, lambda shown: shown["state"] == "paused" or shown["waits_for"])
        assert (await reasons(clients, rollout_id))["n1"] == ("waiting", reason)
    again = await clients["operator"].post(f"/v1/rollouts/{rollout_id[:13]}/cancel", json={})
    assert (again.json()["state"], again.json()["nodes"]["cancelled"]) == ("cancelled", 4)
    late = await clients["operator"].post(f"/v1/rollouts/{rollout_id}/pause", json={})
    assert (late.status_code, "only a running one can be paused" in late.json()["detail"]) == (409, True)
    listed = (await clients["viewer"].get("/v1/rollouts")).json()["items"]
    assert [one["rollout_id"] for one in listed] == [rollout_id]
    rows = await database.query("SELECT action FROM audit_log ORDER BY id")
    assert [row["action"] for row in rows] == [f"rollout.{name}" for name in ("begin", "pause", "resume", "cancel")]


async def test_a_repeated_request_begins_no_second_one(clients, connected_nodes):
    headers = {"idempotency-key": "k"}
    ids = [
        (await clients["operator"].post("/v1/rollouts", json=REFRESH, headers=headers)).json()["rollout_id"]
        for _ in range(2)
    ]
    assert ids[0] == ids[1]


async def test_a_key_is_not_taken_for_a_whole_section_after_one_of_its_units(clients, connected_nodes):
    telemetry = {"otlp_endpoint": "https://collector.example"}
    statuses = []
    for sections in ({"host.telemetry": telemetry}, {"host": {"telemetry": telemetry}}):
        request = {**REFRESH, "kind": None, "sections": sections}
        answer = await clients["operator"].post("/v1/rollouts", json=request, headers={"idempotency-key": "k"})
        statuses.append(answer.status_code)
    assert statuses == [201, 409]


async def test_only_operators_begin_and_lead(clients, connected_nodes):
    rollout_id = (await begun(clients))["rollout_id"]
    for path in ("", f"/{rollout_id}/pause", f"/{rollout_id}/resume", f"/{rollout_id}/cancel"):
        assert (await clients["viewer"].post(f"/v1/rollouts{path}", json=REFRESH)).status_code == 403
    assert (await clients["nobody"].get("/v1/rollouts")).status_code == 401


async def test_a_scoped_token_sees_what_goes_over_its_nodes_only(clients, connected_nodes, database):
    async with database.transaction() as transaction:
        for node_id in ("n1", "n2"):
            await nodes.change_labels(
                transaction, node_id=node_id, source=nodes.OPERATOR, wanted={"rack": "7"}, removed=[]
            )
    body = {"name": "rack", "role": "operator", "labels": {"rack": "7"}}
    made = (await clients["admin"].post("/v1/api-tokens", json=body)).json()
    headers = {"authorization": f"Bearer {made['token']}"}
    everywhere = (await begun(clients))["rollout_id"]
    own = (await clients["nobody"].post("/v1/rollouts", json=REFRESH, headers=headers)).json()
    assert own["nodes"]["total"] == 2
    listed = (await clients["nobody"].get("/v1/rollouts", headers=headers)).json()["items"]
    assert [one["rollout_id"] for one in listed] == [own["rollout_id"]]
    for path in (f"/{everywhere}", f"/{everywhere}/nodes"):
        assert (await clients["nobody"].get(f"/v1/rollouts{path}", headers=headers)).status_code == 403
    assert (await clients["nobody"].post(f"/v1/rollouts/{everywhere}/cancel", headers=headers)).status_code == 403


@pytest.mark.parametrize(
    ("request_json", "status", "says"),
    [
        ({"all": True}, 400, "name what to do"),
        ({"kind": "inventory.refresh"}, 400, "one of the three"),
        ({"kind": "inventory.refresh", "sections": {}, "all": True}, 400, "one of the three"),
        ({"sections": {"host": None}, "all": True}, 400, "host is null"),
        ({"sections": {"hots": {}}, "all": True}, 400, "there is no section 'hots'"),
        ({"sections": {}, "all": True}, 400, "at least one section"),
        ({**REFRESH, "max_concurrency": "half"}, 400, "write a number, such as 10"),
        ({**REFRESH, "max_failures": -1}, 400, "write a number, such as 10"),
        ({**REFRESH, "window": "Sat 02:00-05:00 Europe/Berln"}, 400, "is not a time zone"),
        ({**REFRESH, "soak": "5m"}, 422, "soak is not a field"),
    ],
)
async def test_bad_requests_say_what_is_wrong(clients, connected_nodes, request_json, status, says):
    answer = await clients["operator"].post("/v1/rollouts", json=request_json)
    assert (answer.status_code, says in answer.json()["detail"]) == (status, True), answer.text
    assert (await clients["viewer"].get("/v1/rollouts")).json()["items"] == []


async def test_an_older_command_line_cannot_take_steps_in_it(clients, connected_nodes, asked, leading):
    rollout_id = (await begun(clients))["rollout_id"]
    await asked()
    for path, body in (
        ("/v1/commands", {"kind": "inventory.refresh", "nodes": ["n4"], "batch_id": rollout_id}),
        (f"/v1/batches/{rollout_id}/stop", {}),
    ):
        answer = await clients["operator"].post(path, json=body)
        assert (answer.status_code, "managed as a rollout" in answer.json()["detail"]) == (409, True)
    # Cancelling the batch means the whole run.
    await clients["operator"].post(f"/v1/batches/{rollout_id}/cancel", json={})
    assert (await clients["viewer"].get(f"/v1/rollouts/{rollout_id}")).json()["state"] == "cancelled"


async def test_the_command_line_shows_and_leads_a_rollout(bettercompute, connected_nodes, database, asked, leading):
    detached = await bettercompute("run", "inventory.refresh", "--all", "--canary", "1", "--soak", "5m", "--detach")
    assert detached.exit_code == 0, detached.output
    rollout_id = detached.stdout.strip()
    assert await asked() == ["n1"]
    shown = await bettercompute("rollouts", "show", rollout_id)
    assert shown.stdout.splitlines() == [
        "inventory.refresh by a-operator, running: 0 of 4 succeeded, 1 running, 3 waiting",
        "next node: when n1 has ended; halts at the 1st failure",
    ]
    watching = bettercompute("rollouts", "watch", rollout_id)
    await end(database, "n1", state=6)
    watched = await asyncio.wait_for(watching, 30)
    assert (watched.exit_code, "halted: 0 of 4 succeeded, 1 failed" in watched.stdout) == (1, True), watched.output
    assert "n1: broken" in watched.stdout
    halted = (await bettercompute("rollouts", "show", rollout_id)).stdout
    assert "n1: broken" in halted
    assert "continues with the 3 other nodes (--retry-failed" in halted
    listed = await bettercompute("rollouts", "nodes", rollout_id, "--state", "waiting")
    assert "n2\twaiting\thalted: 1 canary failed" in listed.stdout
    resumed = await bettercompute("rollouts", "resume", rollout_id, "--retry-failed", "--max-concurrency", "4")
    assert resumed.exit_code == 0, resumed.output
    assert await asked() == ["n1"]
    assert "soak" not in (await bettercompute("rollouts", "list")).stderr
    ended = await bettercompute("rollouts", "cancel", rollout_id, "--json")
    assert json.loads(ended.stdout)["state"] == "cancelled"


async def test_resume_leads_on_what_has_halted(bettercompute, connected_nodes, database, asked, leading):
    run = bettercompute("run", "inventory.refresh", "--node", "n1,n2", "--max-concurrency", "1", "--json")
    await asked()
    await end(database, "n1", state=6)
    halted = await asyncio.wait_for(run, 30)
    assert (halted.exit_code, [json.loads(line)["state"] for line in halted.stdout.splitlines()]) == (1, ["failed"])
    rollout_id = json.loads(halted.stdout)["batch_id"]
    again = bettercompute("resume", rollout_id, "--max-concurrency", "1")
    assert await asked() == ["n2"]
    await end(database, "n2")
    done = await asyncio.wait_for(again, 30)
    assert (done.exit_code, "1 of 2 succeeded" in done.stdout) == (1, True), done.output


async def test_a_section_goes_over_the_nodes(bettercompute, connected_nodes, database, leading):
    first = await bettercompute(
        "rollouts", "spec", "--section", "daemon", '{"log_level": "debug"}', "--all", "--canary", "", "--detach"
    )
    assert first.exit_code == 0, first.output
    shown = await bettercompute("rollouts", "show", first.stdout.strip())
    assert shown.stdout.startswith("spec daemon by a-operator, running")


async def test_a_unit_of_the_host_leaves_the_others(bettercompute, clients, connected_nodes, leading):
    node, pages = "n1", [{"size_bytes": "2097152", "count": "4"}]
    telemetry = {"otlp_endpoint": "https://collector.test"}

    async def host():
        return (await clients["viewer"].get(f"/v1/nodes/{node}/spec")).json()["spec"]["host"]

    done = await bettercompute("spec", "set", node, "--section", "host.huge_pages", json.dumps(pages))
    assert done.exit_code == 0, done.output
    unit = ("--section", "host.telemetry")
    done = await bettercompute("rollouts", "spec", *unit, json.dumps(telemetry), "--node", node, "--detach")
    assert done.exit_code == 0, done.output
    await until(clients, done.stdout.strip(), lambda shown: shown["nodes"]["running"])
    assert await host() == {"huge_pages": pages, "telemetry": telemetry}
    await bettercompute("spec", "set", node, *unit, "null")
    assert await host() == {"huge_pages": pages}
    refused = await bettercompute("spec", "set", node, "--section", "host.telemetri", "{}")
    assert refused.exit_code == 2
    assert "one of host.k8s_join, host.telemetry" in refused.output


async def test_a_cancel_says_how_to_stop_running_commands(bettercompute, connected_nodes, database, asked, leading):
    detached = await bettercompute("run", "inventory.refresh", "--all", "--canary", "1", "--detach")
    rollout_id = detached.stdout.strip()
    assert await asked() == ["n1"]
    await database.query("UPDATE commands SET state = 4")
    assert (await bettercompute("dispatch", "pause", "--why", "wrong script")).exit_code == 0
    cancelled = await bettercompute("rollouts", "cancel", rollout_id)
    assert f"better-compute commands cancel --batch {rollout_id}" in cancelled.output
    assert (await bettercompute("commands", "cancel", "--batch", rollout_id)).exit_code == 0
    assert len(await database.query("SELECT FROM commands WHERE cancel_requested_at IS NOT NULL")) == 1
