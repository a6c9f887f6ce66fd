"""A run as a whole: what it ran and where, its nodes by reason and by output, and its place in a node's history."""

import pytest

from bettercompute.api import run_groups
from bettercompute.api.programs import program_of
from bettercompute.protocol import messages
from bettercompute.store import outbox
from bettercompute.store.api_tokens import Login

SCRIPT = {"kind": "script.run", "payload": {"script": "#!/bin/sh\nset -e\nuname -r\n"}, "all": True}


async def end(database, node_id, *, wrote, code=0):
    result = messages.ScriptResult(exit_code=code, stdout={"data": wrote}).SerializeToString()
    await database.query(
        "UPDATE commands SET state = $2, result = $3, message = $4, finished_at = compute_now() WHERE node_id = $1",
        *(node_id, 6 if code else 5, result, f"exit code {code}" if code else ""),
    )


async def test_reasons_are_counted_over_all_nodes_of_a_rollout(clients, database):
    await database.query(
        "WITH made AS (INSERT INTO nodes (node_id, site, role, attestor, state) SELECT 'n' || i, 'lab', 'node', "
        "'join-token', CASE WHEN i % 10 = 9 THEN 'disconnected' ELSE 'connected' END FROM generate_series(1, 600) i "
        "RETURNING node_id) INSERT INTO node_sessions (node_id) SELECT node_id FROM made"
    )
    operator = clients["operator"]
    path = f"/v1/batches/{(await operator.post('/v1/rollouts', json=SCRIPT)).json()['rollout_id']}"
    await operator.post("/v1/nodes/n1/lock", json={})
    reasons = (await operator.get(f"{path}/groups")).json()["reasons"]
    assert [(one["reason"], one["count"]) for one in reasons] == [("room", 539), ("away", 60), ("locked", 1)]
    away = (await operator.get(f"{path}/nodes", params={"group": reasons[1]["group"]})).json()["nodes"]
    assert away == sorted(f"n{number}" for number in range(9, 600, 10))


async def test_equal_outputs_are_one_group_for_tokens_that_may_see_them(clients, database, four_nodes, monkeypatch):
    operator = clients["operator"]
    path = f"/v1/batches/{(await operator.post('/v1/commands', json=SCRIPT)).json()['batch_id']}"
    for node_id, wrote, code in (("n1", b"6.8", 0), ("n2", b"6.1", 0), ("n3", b"6.8", 0), ("n4", b"6.8", 1)):
        await end(database, node_id, wrote=wrote, code=code)
    monkeypatch.setattr(run_groups, "HASHED_BYTES_MAX", 20)
    assert (await operator.get(f"{path}/groups")).json()["not_compared"] == 2
    run = (await operator.get(f"{path}/groups", params={"limit": 2})).json()
    assert [one["first_nodes"] for one in run["outputs"]] == [["n4"], ["n1", "n3"]]
    assert (run["more_outputs"], run["not_compared"]) == (1, 0)
    same = {"group": run["outputs"][1]["group"]}
    assert (await operator.get(f"{path}/nodes", params=same)).json()["nodes"] == ["n1", "n3"]
    assert (await operator.get(f"{path}/nodes", params={"state": "failed"})).json()["nodes"] == ["n4"]
    hidden = (await clients["viewer"].get(f"{path}/groups")).json()
    assert (hidden["program"], hidden["outputs"], len(hidden["reasons"])) == ("", [], 2)
    assert (await clients["viewer"].get(f"{path}/nodes", params=same)).json()["nodes"] == []


async def test_lists_timeline_and_audit_say_what_ran_only_to_who_may_run_it(
    clients, database, two_nodes, bettercompute
):
    await clients["operator"].post("/v1/commands", json=SCRIPT)
    await clients["operator"].post("/v1/rollouts", json=SCRIPT)
    for path in ("/v1/batches", "/v1/rollouts", "/v1/nodes/n1/timeline", "/v1/audit?target=node/n1"):
        assert "uname -r" in (await clients["operator"].get(path)).text, path
        assert "uname" not in (await clients["viewer"].get(path)).text, path
    for path in ("/v1/batches", "/v1/rollouts"):
        [run] = (await clients["operator"].get(path)).json()["items"]
        assert (run["program"], run["first_nodes"]) == ("uname -r", ["n1", "n2"])
    assert "script.run" in (await bettercompute("audit", "--node", "N2", "--since", "1h")).stdout
    assert "script.run" not in (await bettercompute("audit", "--node", "n2", "--until", "1h")).stdout


async def test_a_command_that_has_ended_is_one_line_of_the_timeline(clients, context, two_nodes):
    operator = clients["operator"]
    made = (await operator.post("/v1/commands", json={"kind": "inventory.refresh", "nodes": ["n1"]})).json()
    await operator.post(f"/v1/commands/{made['commands'][0]['id']}/cancel", json={})
    await outbox.assign_positions(context.database)
    timeline = (await operator.get("/v1/nodes/n1/timeline")).json()["items"]
    assert [entry["type"] for entry in timeline if "inventory.refresh" in entry["text"]] == ["inventory.refresh"]


async def test_a_rollout_that_waits_has_no_commands_and_tells_of_its_pause(clients, context, two_nodes):
    operator = clients["operator"]
    run = (await operator.post("/v1/rollouts", json=SCRIPT | {"not_before_ms": 3_600_000})).json()["rollout_id"]
    assert (await operator.get("/v1/commands", params={"batch_id": run})).json() == {"items": [], "next": None}
    for verb in ("pause", "resume"):
        await operator.post(f"/v1/rollouts/{run}/{verb}", json={})
    await outbox.assign_positions(context.database)
    events = (await operator.get("/v1/events", params={"newest_first": True})).json()["items"]
    assert [event["text"].partition(" was ")[2] for event in reversed(events)] == [
        f"{verb} by a-operator" for verb in ("started", "paused", "resumed")
    ]


@pytest.mark.parametrize(
    ("payload", "line"),
    [
        ({"argv": ["echo", "a b"]}, "echo 'a b'"),
        ({"script": "# why\r\ncd /\r\nls\r\n"}, "cd / …"),
        ({"script": "echo \x1b[2J" + "x" * 99}, "echo [2J" + "x" * 72 + " …"),
    ],
)
def test_a_program_is_one_short_printable_line(payload, line):
    assert program_of("script.run", payload, login=Login.USER) == line
    assert program_of("script.root", payload, login=Login.USER) == ""
