"""What the web console follows of instances: their table by its tags, and the timeline of one."""

import itertools
import json

import pytest

from bettercompute.api import fleet, instance_views
from tests.unit.api.instance_rows import connection, scoped, seed

__all__ = ["connection"]  # fixtures


class Follower:
    """Holds what a page holds: everything once, then the changes."""

    def __init__(self, client):
        self.client, self.tag, self.states = client, "", {}

    async def read(self):
        pages, after = [], {}
        while not pages or pages[-1]["next"]:
            answer = await self.client.get("/v1/instance-table", params={"since": self.tag, **after})
            pages.append(answer.raise_for_status().json())
            after = {"after": pages[-1]["next"]}
        self.tag, self.away = pages[0]["tag"], pages[0]["hosts_away"]
        self.sent = {row[0]: row[3] for page in pages for row in page["instances"]}
        gone = {instance_id for page in pages for instance_id in page["gone"]}
        held = ({} if pages[0]["whole"] else self.states) | self.sent
        self.states = {instance_id: state for instance_id, state in held.items() if instance_id not in gone}
        return self.states


async def test_a_follower_gets_only_changes_and_misses_no_late_commit(clients, connection, monkeypatch):
    monkeypatch.setattr(instance_views, "_PAGE_ROWS", 2)
    monkeypatch.setattr(fleet, "AGE_MS_MIN", 0)
    monkeypatch.setattr(fleet, "AGE_PER_READ", 0)
    viewer, follower = clients["viewer"], Follower(clients["viewer"])
    assert not (await viewer.get("/v1/fleet")).json()["has_instances"]
    for instance_id in "abc":
        await seed(connection, instance_id)
    assert (await viewer.get("/v1/fleet")).json()["has_instances"]

    async with connection.transaction():
        await connection.execute("UPDATE instances SET state = 'failed' WHERE instance_id = 'a'")
        await connection.execute("UPDATE instances SET state = 'deleted' WHERE instance_id = 'b'")
        # A later transaction commits first.
        await scoped(clients, "later")
        assert await follower.read() == dict.fromkeys("abc", "running")
    assert await follower.read() == {"a": "failed", "c": "running"}
    assert "c" not in follower.sent

    for follower.tag in ("9" * 30, "-1", "²"):
        await follower.read()
        assert follower.sent == {"a": "failed", "c": "running"}


@pytest.mark.usefixtures("two_nodes")
async def test_a_scope_bounds_the_table_and_its_changes(clients, connection):
    await clients["admin"].patch("/v1/nodes/n2/labels", json={"set": {"rack": "7"}})
    await seed(connection, "a", node_id="n1", owner="acme")
    await seed(connection, "b", node_id="n2", owner="globex")
    for name, scope, seen, away in (
        ("rack", {"labels": {"rack": "7"}}, "b", []),
        ("acme", {"owner": "acme"}, "a", ["n1"]),
    ):
        follower = Follower(await scoped(clients, name, **scope))
        assert list(await follower.read()) == [seen]
        await connection.execute("UPDATE instances SET state = 'off'")
        assert await follower.read() == {seen: "off"}
        assert list(follower.away) == away


@pytest.mark.usefixtures("two_nodes")
async def test_an_instance_that_migrates_out_of_a_scope_leaves_the_table(clients, connection):
    await clients["admin"].patch("/v1/nodes/n2/labels", json={"set": {"rack": "7"}})
    await seed(connection, "a", node_id="n2")
    follower = Follower(await scoped(clients, "rack", labels={"rack": "7"}))
    for node_id, seen in (("n2", ["a"]), ("n1", []), ("n2", ["a"])):
        await connection.execute("UPDATE allocations SET node_id = $1", node_id)
        await connection.execute("UPDATE instances SET state = 'off'")
        assert list(await follower.read()) == seen


async def test_a_timeline_is_of_one_instance_and_a_customers_names_no_staff(clients, connection):
    ids = (f"00000000-0000-7000-8000-{number:012}" for number in itertools.count())
    own, other = next(ids), next(ids)
    await seed(connection, own, owner="acme")
    await seed(connection, other, owner="globex")
    for verb, state in (("stop", "stopped"), ("start", "running")):
        for instance_id, owner, actor in ((own, "acme", "for-a"), (other, "globex", "for-b")):
            await connection.execute(
                "INSERT INTO audit_log (id, actor, action, target, outcome, details) "
                "VALUES ($1, $2, $3, 'instance/web', 'done', $4)",
                *(next(ids), actor, f"instance.{verb}", json.dumps({"instance_id": instance_id})),
            )
            await connection.execute(
                "INSERT INTO outbox (id, type, payload) VALUES ($1, 'instance.changed', $2)",
                *(next(ids), json.dumps({"instanceId": instance_id, "owner": owner, "state": state})),
            )

    async def texts(client, limit):
        found, after = [], {}
        while True:
            answer = await client.get(f"/v1/instances/{own}/timeline", params={"limit": limit, **after})
            page = answer.raise_for_status().json()
            found += [item["text"] for item in page["items"]]
            if not page["next"]:
                return found
            after = {"after": page["next"]}

    for limit in (1, 100):
        assert await texts(clients["viewer"], limit) == [
            "running",
            "for-a asked to start it",
            "stopped",
            "for-a asked to stop it",
        ]
    customer = await scoped(clients, "acme", owner="acme")
    assert await texts(customer, 100) == [
        "running",
        "support started it",
        "stopped",
        "support shut it down",
    ]
    assert (await customer.get(f"/v1/instances/{other}/timeline")).status_code == 404
