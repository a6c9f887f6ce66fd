"""What has happened: a node's timeline, the audit log, and the newest runs."""

import asyncio
import json

from bettercompute.store import commands, outbox


async def test_a_timeline_has_everything_once_in_pages(clients, context, two_nodes):
    operator, admin = clients["operator"], clients["admin"]
    for number in range(3):
        await operator.post("/v1/commands", json={"kind": "inventory.refresh", "nodes": ["n1", "n2"]})
        await operator.post("/v1/nodes/n1/lock", json={"reason": f"disk {number}"})
        await admin.patch("/v1/nodes/n1/labels", json={"set": {"rack": str(number)}})
    await outbox.assign_positions(context.database)
    await context.database.query(
        "INSERT INTO node_events (node_id, journal_id, seq, event_id, type, occurred_at, payload)"
        " SELECT 'n1', 'j', i, 'e' || i, 'daemon.started', compute_now() - interval '1 day', $1"
        " FROM generate_series(1, 3) i",
        json.dumps({"version": "1.0"}).encode(),
    )
    whole = (await clients["viewer"].get("/v1/nodes/n1/timeline")).json()
    assert whole["next"] is None
    texts = [entry["text"] for entry in whole["items"]]
    assert texts.count("a-operator ran inventory.refresh: pending") == 3
    assert texts[-1] == "daemon.started (version 1.0)"
    assert "n1 was locked by a-operator (disk 2)" in texts
    assert not any("node.lock" in text for text in texts)
    found, after = [], None
    while True:
        query = {"limit": 2} | ({} if after is None else {"after": after})
        page = (await clients["viewer"].get("/v1/nodes/n1/timeline", params=query)).json()
        found += page["items"]
        after = page["next"]
        if after is None:
            break
    assert found == whole["items"]
    assert (await clients["viewer"].get("/v1/nodes/n1/timeline", params={"after": "x"})).status_code == 400
    assert (await clients["viewer"].get("/v1/nodes/n9/timeline")).status_code == 404


async def test_the_audit_log_is_filtered_and_keeps_what_was_run_from_viewers(
    clients, context, two_nodes, bettercompute
):
    await clients["operator"].post("/v1/nodes/n1/lock", json={"reason": "=cmd()"})
    await clients["admin"].post("/v1/nodes/n2/lock", json={})
    await context.record(
        context.database, actor="ops", action="tunnel.open", target="node/n1", details={"argv": ["secret"]}
    )
    listed = (await clients["viewer"].get("/v1/audit", params={"target": "node/n1"})).json()["items"]
    assert [(item["action"], item["details"]) for item in listed] == [
        ("tunnel.open", None),
        ("node.lock", {"ttl_ms": None}),
    ]
    told = (await clients["admin"].get("/v1/audit", params={"target": "node/n1", "actor": "ops"})).json()["items"]
    assert [item["details"] for item in told] == [{"argv": ["secret"]}]
    run = await asyncio.wait_for(bettercompute("audit", "--target", "N1", "--action", "node.lock"), 30)
    assert (run.exit_code, run.stdout.splitlines()[1].split("\t")[1:]) == (
        0,
        ["a-operator", "node.lock", "node/n1", "'=cmd()", "done", "locked node n1 (=cmd())"],
    ), run.output


async def test_the_newest_runs_are_counted_by_state(clients, database, two_nodes):
    made = []
    for _ in range(3):
        answer = await clients["operator"].post("/v1/commands", json={"kind": "inventory.refresh", "all": True})
        made.append(answer.json()["batch_id"])
    await database.query(
        "UPDATE commands SET state = 5, finished_at = compute_now() WHERE batch_id = $1 AND node_id = 'n1'", made[2]
    )
    first = (await clients["viewer"].get("/v1/batches", params={"limit": 2})).json()
    assert [item["batch_id"] for item in first["items"]] == [made[2], made[1]]
    assert [item["counts"] for item in first["items"]] == [{"pending": 1, "succeeded": 1}, {"pending": 2}]
    rest = (await clients["viewer"].get("/v1/batches", params={"after": first["next"]})).json()
    assert ([item["batch_id"] for item in rest["items"]], rest["next"]) == ([made[0]], None)


async def test_kinds_say_what_they_take(clients):
    kinds = {kind["kind"]: kind for kind in (await clients["viewer"].get("/v1/kinds")).json()}
    assert kinds["node.reboot"]["destructive"]
    assert kinds["script.run"]["login"] == "user"
    assert {field["name"]: field["choices"] for field in kinds["node.reboot"]["fields"]}["force"] == ["false", "true"]


async def test_large_results_keep_a_timeline_in_order(clients, context, two_nodes, monkeypatch):
    await clients["admin"].patch("/v1/nodes/n1/labels", json={"set": {"rack": "7"}})
    for _ in range(3):
        await clients["operator"].post("/v1/commands", json={"kind": "inventory.refresh", "nodes": ["n1"]})
    await context.database.query("UPDATE commands SET state = 5, finished_at = compute_now(), result = 'large'")
    whole = (await clients["viewer"].get("/v1/nodes/n1/timeline")).json()
    monkeypatch.setattr(commands, "PAGE_BYTES_MAX", 1)
    pages = [(await clients["viewer"].get("/v1/nodes/n1/timeline")).json()]
    while after := pages[-1]["next"]:
        pages.append((await clients["viewer"].get("/v1/nodes/n1/timeline", params={"after": after})).json())
    assert len(pages) > 1
    assert [entry for page in pages for entry in page["items"]] == whole["items"]
