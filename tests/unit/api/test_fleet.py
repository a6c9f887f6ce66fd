"""The fleet in one answer, followed by its tags."""

import gzip
import json
import random
from pathlib import Path

import pytest

from bettercompute.api import fleet
from bettercompute.store import nodes
from bettercompute.store.nodes import JoinedNode
from tests.unit.api.conftest import warm_app

SELECTORS = Path(__file__).parents[2] / "vectors/selectors.json"
SITES = ("ams1", "fra2")
RACKS = ("7", "8", "<b>")


@pytest.fixture(autouse=True)
def always_fresh(monkeypatch):
    monkeypatch.setattr(fleet, "AGE_MS_MIN", 0)
    monkeypatch.setattr(fleet, "AGE_PER_READ", 0)


class Follower:
    """Holds what a page holds: everything once, then the changes."""

    def __init__(self):
        self.tag = ""
        self.nodes = {}

    async def read(self, client):
        told = (await client.get("/v1/fleet", params={"since": self.tag})).raise_for_status().json()
        self.tag = told["tag"]
        if told["whole"]:
            self.nodes.clear()
        for node_id in told["gone"]:
            del self.nodes[node_id]
        for node_id, *fields, place in told["nodes"]:
            self.nodes[node_id] = (*fields, told["labels"][place])
        return self.nodes


async def change(database, dice):
    """Let something happen to a node."""
    node_id = f"n{dice.randrange(6)}"
    act = dice.choice(("join", "forget", "state", "lock", "label", "label"))
    async with database.transaction() as transaction:
        if act == "join":
            node = JoinedNode(
                node_id=node_id, site=dice.choice(SITES), role="node", tenant_controlled=False, attestor="test"
            )
            await nodes.insert_joined(transaction, node)
        elif act == "forget":
            await transaction.query("DELETE FROM nodes WHERE node_id = $1", node_id)
        elif act == "state":
            await transaction.query("UPDATE nodes SET state = 'connected' WHERE node_id = $1", node_id)
        elif act == "lock":
            await transaction.query(
                "UPDATE nodes SET locked_at = compute_now(), locked_by = 'ops', lock_reason = '' WHERE node_id = $1",
                node_id,
            )
        elif await nodes.existing(transaction, node_ids=[node_id]):
            rack = {"rack": dice.choice(RACKS)}
            await nodes.change_labels(transaction, node_id=node_id, source="operator", wanted=rack)


async def test_who_follows_the_tags_holds_the_fleet(clients, context, database, monkeypatch):
    monkeypatch.setattr(fleet, "GONE_MAX", 2)
    other = warm_app(context)  # a second api process
    dice = random.Random(1)
    viewer, follower = clients["viewer"], Follower()
    own = viewer._transport.app
    for _ in range(60):
        for _ in range(dice.randrange(3)):
            await change(database, dice)
        viewer._transport.app = dice.choice((own, own, other))
        held = dict(await follower.read(viewer))
        assert held == await Follower().read(viewer)


@pytest.mark.parametrize("seed", range(2))
async def test_a_scoped_follower_never_hears_of_another_node(clients, context, database, seed):
    dice = random.Random(seed)
    scope = {"rack": dice.choice(RACKS[:2])}
    token = (await clients["admin"].post("/v1/api-tokens", json={"name": "scoped", "labels": scope})).json()["token"]
    scoped, follower, sizes = clients["nobody"], Follower(), set()
    scoped.headers["authorization"] = f"Bearer {token}"
    for app in [scoped._transport.app, warm_app(context)] * 15:
        for _ in range(dice.randrange(8)):
            await change(database, dice)
        scoped._transport.app = app
        everything = await Follower().read(clients["admin"])
        within = {node_id: node for node_id, node in everything.items() if scope.items() <= node[-1].items()}
        # A follower fails if `gone` names a node that it does not hold.
        assert await follower.read(scoped) == within
        sizes.add(len(within))
    assert len(sizes) > 1


async def test_the_server_passes_the_cases_of_the_consoles_selector(clients, database):
    vectors = json.loads(SELECTORS.read_text())
    async with database.transaction() as transaction:
        for one in vectors["nodes"]:
            node = JoinedNode(
                node_id=one["id"], site=one["site"], role="node", tenant_controlled=False, attestor="test"
            )
            await nodes.insert_joined(transaction, node)
            await nodes.change_labels(transaction, node_id=one["id"], source="operator", wanted=one["labels"])
    for selector, node_ids in vectors["cases"].items():
        found = (await clients["viewer"].get("/v1/nodes", params={"selector": selector})).json()["items"]
        assert [node["node_id"] for node in found] == node_ids, selector


async def test_a_label_scope_bounds_the_fleet(clients, context, database, two_nodes):
    admin = clients["admin"]
    for node_id, rack in (("n1", "7"), ("n2", "8")):
        await admin.patch(f"/v1/nodes/{node_id}/labels", json={"set": {"rack": rack}})
    body = {"name": "rack-7", "labels": {"rack": "7"}}
    token = (await admin.post("/v1/api-tokens", json=body)).json()["token"]
    clients["nobody"].headers["authorization"] = f"Bearer {token}"
    scoped, follower = clients["nobody"], Follower()
    assert set(await follower.read(scoped)) == {"n1"}
    follower.tag = (await admin.get("/v1/fleet")).json()["tag"]
    await admin.patch("/v1/nodes/n1/labels", json={"set": {"rack": "9"}})
    answer = await scoped.get("/v1/fleet", params={"since": follower.tag})
    assert answer.json()["nodes"] == []
    assert "n1" not in answer.text
    for path in ("/v1/audit", "/v1/batches", "/v1/nodes/n1/timeline"):
        assert (await scoped.get(path)).status_code == 403
    for path in ("/v1/kinds", "/v1/me"):
        assert (await scoped.get(path)).status_code == 200


async def test_an_answer_is_plain_for_who_takes_no_gzip(clients, two_nodes):
    answer = await clients["viewer"].get("/v1/fleet", headers={"accept-encoding": "identity"})
    assert "content-encoding" not in answer.headers
    assert [node[0] for node in answer.json()["nodes"]] == ["n1", "n2"]


async def test_made_up_versions_do_not_fill_the_cache(context):
    copy = fleet.FleetCopy(context)
    tag = json.loads(gzip.decompress(await copy.answer("")))["tag"]
    for number in range(40):
        await copy.answer(f"{tag}{number}")
    assert len(copy._answers) < 40
