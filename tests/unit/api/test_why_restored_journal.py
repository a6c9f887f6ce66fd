"""`commands why` names a journal that was restored from an older disk."""

from bettercompute.session.gateway.hello import ROLLED_BACK


async def test_it_says_that_the_node_needs_a_new_journal(clients, two_nodes, database):
    await database.query("UPDATE node_sessions SET journal_id = $1", f"{ROLLED_BACK}j")
    made = await clients["operator"].post("/v1/commands", json={"kind": "inventory.refresh", "nodes": ["n1"]})
    why = await clients["viewer"].get(f"/v1/commands/{made.json()['commands'][0]['id']}/why")
    assert "with a new journal id" in why.json()["reasons"][0]["sentence"]
