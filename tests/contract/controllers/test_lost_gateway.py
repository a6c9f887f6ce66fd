"""The cost of a lost gateway grows with its nodes, although the planner's statistics still show them all connected."""

import json

from bettercompute.store.statements import statements

NODES, LOST, PAGE = 4_000, 400, 50


def rows_read(plan):
    removed = plan.get("Rows Removed by Filter", 0) + plan.get("Rows Removed by Join Filter", 0)
    return (plan["Actual Rows"] + removed) * plan["Actual Loops"] + sum(map(rows_read, plan.get("Plans", ())))


async def test_a_page_of_unreachable_nodes_compares_no_node_with_each_of_the_others(database):
    await database.query(
        "WITH made AS (INSERT INTO nodes (node_id, site, role, attestor, state)"
        " SELECT 'n' || i, 'default', 'node', 'test', 'connected' FROM generate_series(1, $1::int) i RETURNING node_id)"
        " INSERT INTO node_sessions (node_id, gateway_id, session_id, session_epoch, boot_id, journal_id, connected_at,"
        " last_seen) SELECT node_id, 'gw', 's', 1, 'b', 'j', compute_now(), compute_now() FROM made",
        NODES,
    )
    await database.query("ANALYZE nodes, node_sessions")
    lost = [f"n{number + 1}" for number in range(LOST)]
    await database.query("UPDATE node_sessions SET gateway_id = NULL WHERE node_id = ANY ($1::text[])", lost)
    await database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = ANY ($1::text[])", lost)
    values = {
        "page_size": PAGE,
        "unreachable_after_ms": 0,
        "node_ids": lost[:PAGE],
        "session_epochs": [1] * PAGE,
        "reasons": ["away"] * PAGE,
        "outbox_ids": lost[:PAGE],
        "outbox_payloads": ["{}"] * PAGE,
        "event_type": "node.unreachable",
    }
    for name in ("liveness.long_disconnected", "liveness.mark_unreachable"):
        statement = statements()[name]
        [row] = await database.query(
            f"EXPLAIN (ANALYZE, FORMAT JSON) {statement.sql}", *(values[one] for one in statement.arguments)
        )
        [explained] = json.loads(row["QUERY PLAN"])
        assert explained["Plan"]["Actual Rows"] == PAGE
        assert rows_read(explained["Plan"]) < PAGE * LOST / 4, name
